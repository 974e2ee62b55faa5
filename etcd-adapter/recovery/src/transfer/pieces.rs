//! Appends the pieces of a checkpoint, and continues after an election or a broken connection.
//!
//! A checkpoint must hold each piece once, in order. After an unknown outcome, the writer therefore reads which pieces
//! have arrived, and resends only the others. A piece from the broken stream could still arrive after that read, so the
//! writer also counts the pieces at the end. One that arrives even later lies behind the registered end, where no reader
//! looks.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::StreamExt;
use journal_client::{AppendError, Appender, Entry, Error, Journal, TailEntry};
use proto::{JournalId, Position};
use tokio::time::timeout;

/// Attempts for one step. Each waits for a leader, so more failures in a row mean more than an election.
const ATTEMPTS: u32 = 5;
/// Longest wait for the next pieces that are read back.
const READ_MAX: Duration = Duration::from_secs(30);

pub struct Pieces {
    journal: Arc<dyn Journal>,
    stream: Option<Box<dyn Appender>>,
    /// The position after the last piece.
    end: Position,
    /// Where the first stream broke, and the number of pieces from there on.
    doubted: Option<(Position, usize)>,
}

/// Begins a checkpoint of a journal that only this program writes.
pub async fn begin(journal: &dyn Journal, bytes_max: u64) -> anyhow::Result<(JournalId, Pieces)> {
    let (mut attempt, mut replaces) = (1, None);
    loop {
        match journal.begin_checkpoint(replaces, bytes_max).await {
            Ok(id) => return Ok((id, Pieces::new(journal.checkpoint(id)))),
            // A request without an answer may have begun a checkpoint, and the next one is then refused.
            Err(error) if attempt < ATTEMPTS && (attempt > 1 || matches!(error, Error::Unconfirmed(_))) => attempt += 1,
            Err(error) => return Err(error.into()),
        }
        replaces = journal.describe().await?.checkpoints.iter().find(|it| it.registered.is_none()).map(|it| it.id);
    }
}

impl Pieces {
    fn new(journal: Arc<dyn Journal>) -> Pieces {
        Pieces { journal, stream: None, end: Position::NONE, doubted: None }
    }

    pub async fn append(&mut self, pieces: Vec<Bytes>) -> anyhow::Result<()> {
        let (mut rest, mut attempt) = (&pieces[..], 1);
        while !rest.is_empty() {
            let stream = match self.stream.take() {
                Some(stream) => stream,
                None => self.journal.appender().await?,
            };
            let mut failure = None;
            // Wait for all outcomes, so that as few pieces as possible are in flight during the read below.
            for ticket in stream.append(rest.iter().cloned().map(Entry::new).collect()).await {
                match ticket.await {
                    Ok(position) if failure.is_none() => self.on_appended(position, &mut rest),
                    outcome => failure = failure.or(outcome.err()),
                }
            }
            match failure {
                None => self.stream = Some(stream),
                Some(AppendError::Rejected(why)) if !why.reason.is_node_specific() => return Err(why.into()),
                Some(error) if attempt == ATTEMPTS => return Err(error.into()),
                Some(_) => {
                    attempt += 1;
                    self.skip_arrived(&mut rest).await?;
                }
            }
        }
        Ok(())
    }

    fn on_appended(&mut self, position: Position, rest: &mut &[Bytes]) {
        (self.end, *rest) = (position.next(), &rest[1..]);
        self.doubted.iter_mut().for_each(|(_, count)| *count += 1);
    }

    /// Removes from `rest` the pieces that the journal holds although they were not acknowledged.
    async fn skip_arrived(&mut self, rest: &mut &[Bytes]) -> anyhow::Result<()> {
        let (journal, now) = (self.journal.clone(), self.journal.check_tail().await?);
        let from = self.end.max(now.start);
        self.doubted.get_or_insert((from, 0));
        let skip = |entry: TailEntry| {
            ensure!(rest.first() == Some(&entry.payload), "a piece has arrived out of order: run this command again");
            self.on_appended(entry.position, rest);
            Ok(())
        };
        read(&*journal, from, now.tail, skip).await
    }

    /// Returns the position after the last piece.
    pub async fn finish(self) -> anyhow::Result<Position> {
        let Some((from, expected)) = self.doubted else { return Ok(self.end) };
        let mut found = 0;
        let count = |_| {
            found += 1;
            Ok(())
        };
        read(&*self.journal, from, self.end, count).await?;
        ensure!(found == expected, "a piece has arrived twice: run this command again");
        Ok(self.end)
    }
}

/// Calls `visit` with each entry in `[from, to)`.
async fn read(
    journal: &dyn Journal,
    mut from: Position,
    to: Position,
    mut visit: impl FnMut(TailEntry) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut runs = journal.tail(from).await?;
    while from < to {
        let run = timeout(READ_MAX, runs.next()).await.ok().flatten().context("the pieces cannot be read back")??;
        from = run.to;
        run.entries.into_iter().filter(|entry| entry.position < to).try_for_each(&mut visit)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use journal_client::{Fate, MemoryJournal, Reason};

    use super::*;

    /// Writes the pieces a to d in two batches. `late` arrives between them. Returns what the journal holds.
    async fn written(fates: &[Fate], late: Option<&'static str>) -> anyhow::Result<String> {
        let journal = MemoryJournal::new("pieces");
        let mut pieces = Pieces::new(Arc::new(journal.clone()));
        fates.iter().for_each(|fate| journal.next(*fate));
        pieces.append(vec!["a".into(), "b".into()]).await?;
        if let Some(late) = late {
            journal.append(Entry::new(late)).await?;
        }
        pieces.append(vec!["c".into(), "d".into()]).await?;
        let mut held = String::new();
        let add = |entry: TailEntry| {
            held += std::str::from_utf8(&entry.payload)?;
            Ok(())
        };
        read(&journal, Position(1), pieces.finish().await?, add).await?;
        Ok(held)
    }

    #[tokio::test]
    async fn each_piece_is_written_once_despite_elections() {
        let (there, gone, moved) = (Fate::UnknownAndThere, Fate::UnknownAndGone, Fate::Rejected(Reason::NotLeader));
        for fates in [&[there][..], &[gone, gone], &[there, gone], &[moved], &[there, moved, there]] {
            assert_eq!(written(fates, None).await.unwrap(), "abcd", "{fates:?}");
        }
    }

    #[tokio::test]
    async fn a_wrong_checkpoint_or_a_lasting_failure_is_an_error() {
        let gone = Fate::UnknownAndGone;
        let error = async |fates: &[Fate], late| written(fates, late).await.unwrap_err().to_string();
        assert!(error(&[gone], None).await.contains("out of order"));
        assert!(error(&[gone, gone], Some("a")).await.contains("twice"));
        assert!(error(&[gone; 10], None).await.contains("outcome unknown"));
        assert!(error(&[Fate::Rejected(Reason::OutOfSpace)], None).await.contains("set by the test"));
    }
}
