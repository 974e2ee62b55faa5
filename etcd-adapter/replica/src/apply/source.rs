//! Reads the journal for the apply task, which runs on a thread of its own. The journal's
//! connections stay on the main runtime, because apply's thread could not poll them while it works
//! on a long entry.

use std::sync::Arc;

use async_trait::async_trait;
use futures::StreamExt;
use journal_client::{CheckedTail, Error, JournalDescription, ReadJournal, TailStream};
use proto::{JournalId, Position};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

/// Number of runs that are read ahead of apply. While apply is busy, the journal's own flow control
/// holds back the rest (backpressure).
const RUNS_AHEAD: usize = 16;

/// Reads the tail on one runtime, for a reader on another.
pub struct CrossRuntimeJournal {
    journal: Arc<dyn ReadJournal>,
    connections: Handle,
}

impl CrossRuntimeJournal {
    /// Call this on the runtime that should run the journal's connections.
    pub fn new(journal: Arc<dyn ReadJournal>) -> CrossRuntimeJournal {
        CrossRuntimeJournal {
            journal,
            connections: Handle::current(),
        }
    }
}

#[async_trait]
impl ReadJournal for CrossRuntimeJournal {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        let (runs, ahead) = mpsc::channel(RUNS_AHEAD);
        let journal = self.journal.clone();
        let reading = AbortOnDropHandle::new(self.connections.spawn(async move {
            let mut tail = match journal.tail(from).await {
                Ok(tail) => tail,
                Err(error) => return drop(runs.send(Err(error.into())).await),
            };
            while let Some(run) = tail.next().await {
                if runs.send(run).await.is_err() {
                    return;
                }
            }
        }));
        // The stream owns the reading task, so that dropping the stream aborts the task.
        let runs = ReceiverStream::new(ahead).map(move |run| {
            let _owned = &reading;
            run
        });
        Ok(runs.boxed())
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        self.journal.check_tail().await
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        self.journal.describe().await
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        self.journal.read_checkpoint(id)
    }
}
