//! A point-in-time view of a journal: the entries before a position come from the original, and new
//! entries go to a separate journal in memory.
//!
//! An adapter on such a journal serves the cluster as it was then. Writes are accepted, because a
//! Kubernetes API server must write in order to start. These writes are kept only in this process's
//! memory.

use std::sync::Arc;

use async_trait::async_trait;
use futures::StreamExt;
use journal_client::{
    AppendError, Appender, CheckedTail, Entry, Error, Journal, JournalDescription, MemoryJournal,
    ReadJournal, Refusal, RefusalReason, RegisteredCheckpoint, TailStream,
};
use proto::{JournalId, Position};

use crate::archive::journal::{bounds, up_to};

pub struct JournalAsOf {
    past: Arc<dyn ReadJournal>,
    /// Positions below this are read from `past`, all others from `future`.
    until: Position,
    future: MemoryJournal,
    /// Checkpoints at or above this position are hidden.
    checkpoints_until: Position,
}

impl JournalAsOf {
    /// Cuts `past` off before the position `until`, which must not be beyond the tail of `past`.
    pub async fn new(past: Arc<dyn ReadJournal>, until: Position) -> Result<JournalAsOf, Error> {
        let entry_bytes_max = past.describe().await?.entry_bytes_max;
        let future = MemoryJournal::with_entry_bytes_max(
            "future",
            entry_bytes_max.try_into().unwrap_or(usize::MAX),
        );
        future.begin_at(until);
        Ok(JournalAsOf {
            past,
            until,
            future,
            checkpoints_until: until,
        })
    }

    /// Hides the checkpoints after `base`, so that a replay begins there.
    pub fn with_base(self, base: Position) -> JournalAsOf {
        JournalAsOf {
            checkpoints_until: self.until.min(base.next()),
            ..self
        }
    }
}

fn read_only() -> Refusal {
    Refusal::new(
        RefusalReason::Forbidden,
        "a journal of an earlier moment is read-only",
    )
}

#[async_trait]
impl ReadJournal for JournalAsOf {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        let until = self.until;
        let later = self.future.tail(from.max(until)).await?;
        if from >= until {
            return Ok(later);
        }
        let past = up_to(self.past.tail(from).await?, until);
        Ok(past.chain(later).boxed())
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        let start = bounds(&*self.past).await?.start;
        Ok(CheckedTail {
            start,
            ..self.future.check_tail().await?
        })
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        let mut past = self.past.describe().await?;
        past.checkpoints.retain(|it| {
            it.registered
                .is_some_and(|checkpoint| checkpoint.position < self.checkpoints_until)
        });
        Ok(JournalDescription {
            tail: self.future.check_tail().await?.tail,
            closed: false,
            ..past
        })
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        self.past.read_checkpoint(id)
    }
}

#[async_trait]
impl Journal for JournalAsOf {
    async fn append(&self, entry: Entry) -> Result<Position, AppendError> {
        self.future.append(entry).await
    }

    async fn appender(&self) -> Result<Box<dyn Appender>, Error> {
        self.future.appender().await
    }

    async fn appender_at(&self, _: Position) -> Result<Box<dyn Appender>, Error> {
        Err(read_only().into())
    }

    async fn trim(&self, _: Position) -> Result<Position, Error> {
        Err(read_only().into())
    }

    async fn begin_checkpoint(&self, _: Option<JournalId>, _: u64) -> Result<JournalId, Error> {
        Err(read_only().into())
    }

    async fn finish_checkpoint(&self, _: JournalId, _: RegisteredCheckpoint) -> Result<(), Error> {
        Err(read_only().into())
    }

    fn checkpoint(&self, id: JournalId) -> Arc<dyn Journal> {
        self.future.checkpoint(id)
    }
}
