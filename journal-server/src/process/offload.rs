//! Chooses where blocking work runs. Most of that work reads entries that are no longer in memory
//! from their segments. In production it runs on a pool of threads. In a simulation it runs in the
//! calling task, because the simulated disk is memory and everything runs on one thread.

use std::io;

use crate::process::env::BlockingMode;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockingOffload {
    Pool,
    Inline,
}

impl BlockingOffload {
    pub fn of(blocking_mode: BlockingMode) -> BlockingOffload {
        match blocking_mode {
            BlockingMode::Threads => BlockingOffload::Pool,
            BlockingMode::Tasks => BlockingOffload::Inline,
        }
    }

    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self {
            BlockingOffload::Inline => work(),
            BlockingOffload::Pool => match tokio::task::spawn_blocking(work).await {
                Ok(result) => result,
                Err(error) => Err(io::Error::other(format!("a blocking task died: {error}"))),
            },
        }
    }
}
