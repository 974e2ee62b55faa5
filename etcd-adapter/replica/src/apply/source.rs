//! Reads the journal for the apply task, which runs on a thread of its own. The journal's connections stay on the main
//! runtime, because apply's thread could not poll them while it works on a long entry.

use std::sync::Arc;

use async_trait::async_trait;
use futures::StreamExt;
use journal_client::{AppendError, Appender, Description, Entry, Error, Journal, Registered, Tail, TailStream};
use proto::{JournalId, Position};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

/// Number of runs that are read ahead of apply. While apply is busy, the journal's own flow control holds back the rest
/// (backpressure).
const RUNS_AHEAD: usize = 16;

/// Reads the tail on one runtime, for a reader on another.
pub struct JournalSource {
    journal: Arc<dyn Journal>,
    connections: Handle,
}

impl JournalSource {
    /// Call this on the runtime that should run the journal's connections.
    pub fn new(journal: Arc<dyn Journal>) -> JournalSource {
        JournalSource { journal, connections: Handle::current() }
    }
}

#[async_trait]
impl Journal for JournalSource {
    async fn append(&self, entry: Entry) -> Result<Position, AppendError> {
        self.journal.append(entry).await
    }

    async fn appender(&self) -> Result<Box<dyn Appender>, Error> {
        self.journal.appender().await
    }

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

    async fn check_tail(&self) -> Result<Tail, Error> {
        self.journal.check_tail().await
    }

    async fn trim(&self, before: Position) -> Result<Position, Error> {
        self.journal.trim(before).await
    }

    async fn describe(&self) -> Result<Description, Error> {
        self.journal.describe().await
    }

    async fn begin_checkpoint(&self, replaces: Option<JournalId>, bytes_max: u64) -> Result<JournalId, Error> {
        self.journal.begin_checkpoint(replaces, bytes_max).await
    }

    async fn finish_checkpoint(&self, id: JournalId, checkpoint: Registered) -> Result<(), Error> {
        self.journal.finish_checkpoint(id, checkpoint).await
    }

    fn checkpoint(&self, id: JournalId) -> Arc<dyn Journal> {
        self.journal.checkpoint(id)
    }
}
