//! A group's log together with its two workers, which run as threads or as tasks. The writer
//! appends and syncs entries. The keeper preallocates segments and deletes trimmed ones.
//!
//! The code that starts an engine must also close it. Nothing may open the directory again before
//! [`LogWithWorkers::close`] has returned, because two writers would destroy the log.

use std::sync::Arc;
use std::thread::JoinHandle;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

use super::SharedGroupResources;
use crate::process::env::{BlockingMode, NodeEnv};
use journal_log::{self, Log, LogWriter, SegmentKeeper, WriteBatch};

pub(super) struct LogWithWorkers {
    env: NodeEnv,
    pub log: Log,
    threads: Mutex<Vec<JoinHandle<()>>>,
    drivers: TaskTracker,
}

impl LogWithWorkers {
    /// Starts the writer and the keeper. After an error neither runs.
    pub async fn start(
        shared: &Arc<SharedGroupResources>,
        id: u64,
        log: Log,
        writer: LogWriter,
        keeper: SegmentKeeper,
    ) -> std::io::Result<LogWithWorkers> {
        let engine = LogWithWorkers {
            env: shared.env.clone(),
            log,
            threads: Mutex::default(),
            drivers: TaskTracker::new(),
        };
        match shared.env.blocking_mode {
            BlockingMode::Threads => {
                let started = journal_log::spawn_writer_thread(writer, format!("journal-{id}"))
                    .map(|writer| engine.threads.lock().push(writer))
                    .and_then(|()| journal_log::spawn_keeper_thread(keeper, format!("keeper-{id}")))
                    .map(|keeper| engine.threads.lock().push(keeper));
                if let Err(error) = started {
                    engine.close().await;
                    return Err(error);
                }
            }
            BlockingMode::Tasks => {
                let pace = shared.env.pace.clone();
                let pause = move |_: &WriteBatch| {
                    let pause: BoxFuture<'static, ()> = Box::pin(tokio::time::sleep(pace.next(id)));
                    pause
                };
                shared.tasks.spawn(
                    engine
                        .drivers
                        .track_future(journal_log::drive_writer(writer, pause)),
                );
                shared.tasks.spawn(
                    engine
                        .drivers
                        .track_future(journal_log::drive_keeper(keeper)),
                );
            }
        }
        Ok(engine)
    }

    /// Ends the writer and the keeper. Once this returns, neither uses the files any more, and the
    /// writer has recorded in the log that it stopped cleanly (unless the disk failed).
    pub async fn close(&self) {
        self.log.close();
        self.drivers.close();
        self.drivers.wait().await;
        let threads = std::mem::take(&mut *self.threads.lock());
        let log = self.log.clone();
        let join = move || {
            log.wait_for_patches_blocking();
            threads
                .into_iter()
                .map(JoinHandle::join)
                .all(|ended| ended.is_ok())
        };
        if !self.env.blocking(join).await {
            tracing::error!(journal = self.log.name(), "a thread of the log panicked");
        }
    }
}
