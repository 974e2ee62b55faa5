//! Appends the pieces of a checkpoint, pipelined, and continues after an election or a broken
//! connection.
//!
//! A checkpoint must hold each piece once, in order. After an unknown outcome, the writer therefore
//! reads which pieces have arrived, and resends only the others. A piece from the broken stream
//! could still arrive after that read, so the writer also counts the pieces at the end. One that
//! arrives even later lies behind the registered end, where no reader looks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use proto::Position;
use tokio::time::timeout;

use crate::error::{AppendError, Error, TailError};
use crate::journal::{AppendTicket, Appender, Entry, Journal, TailEntry};

/// Attempts for one piece. Each waits for a leader, so more failures in a row mean more than an
/// election.
const ATTEMPTS: u32 = 5;
/// Longest wait for the next pieces that are read back, because a tail stream waits for ever for
/// nodes that are gone.
const READ_MAX: Duration = Duration::from_secs(30);

/// Why the pieces of a checkpoint could not be written. The checkpoint must not be registered.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointWriteError {
    #[error("a piece was not appended: {0}")]
    Append(AppendError),
    #[error(transparent)]
    Journal(#[from] Error),
    #[error("the pieces cannot be read back: {0}")]
    Read(TailError),
    #[error("the pieces cannot be read back: their journal delivers no further piece")]
    Silent,
    #[error("a piece has arrived out of order")]
    OutOfOrder,
    #[error("a piece has arrived twice")]
    Twice,
}

/// The only writer of one checkpoint's journal. After an error or a cancelled call, it must not be
/// used again.
pub struct CheckpointWriter {
    journal: Arc<dyn Journal>,
    stream: Option<Box<dyn Appender>>,
    /// The unanswered pieces, oldest first.
    in_flight: VecDeque<(Bytes, AppendTicket)>,
    /// Bytes of the pieces that the journal is known to hold.
    bytes: u64,
    /// The position after the last of these pieces.
    end: Position,
    /// Number of streams that have broken since the last of these pieces.
    failures: u32,
    /// Where the first stream broke, and the number of pieces from there on.
    doubted: Option<(Position, usize)>,
}

impl CheckpointWriter {
    /// `journal` is the empty journal of an unfinished checkpoint: see [`Journal::checkpoint`].
    pub fn new(journal: Arc<dyn Journal>) -> CheckpointWriter {
        CheckpointWriter {
            journal,
            stream: None,
            in_flight: VecDeque::new(),
            bytes: 0,
            end: Position::NONE,
            failures: 0,
            doubted: None,
        }
    }

    /// Bytes of the pieces that the journal is known to hold.
    pub fn written_bytes(&self) -> u64 {
        self.bytes
    }

    /// Bytes of the pieces whose answers were not taken yet. The writer keeps these pieces in
    /// memory.
    pub fn in_flight_bytes(&self) -> u64 {
        self.in_flight
            .iter()
            .map(|(piece, _)| piece.len() as u64)
            .sum()
    }

    /// Sends pieces, and does not wait for their answers.
    pub async fn send(&mut self, pieces: Vec<Bytes>) -> Result<(), CheckpointWriteError> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            none => none.insert(self.journal.appender().await?),
        };
        let tickets = stream
            .append(pieces.iter().cloned().map(Entry::new).collect())
            .await;
        self.in_flight.extend(pieces.into_iter().zip(tickets));
        Ok(())
    }

    /// Takes the answers that have come. Waits only if a stream has broken.
    pub async fn take_answers(&mut self) -> Result<(), CheckpointWriteError> {
        while let Some(outcome) = self
            .in_flight
            .front_mut()
            .and_then(|(_, ticket)| ticket.now_or_never())
        {
            self.on_answer(outcome).await?;
        }
        Ok(())
    }

    /// Waits until the journal holds all pieces that were sent.
    pub async fn flush(&mut self) -> Result<(), CheckpointWriteError> {
        while let Some((_, ticket)) = self.in_flight.front_mut() {
            let outcome = ticket.await;
            self.on_answer(outcome).await?;
        }
        Ok(())
    }

    /// Waits for all pieces, and checks that each is there once. Returns the position after the
    /// last one.
    pub async fn finish(&mut self) -> Result<Position, CheckpointWriteError> {
        self.flush().await?;
        let Some((from, expected)) = self.doubted else {
            return Ok(self.end);
        };
        let mut found = 0;
        let count = |_| {
            found += 1;
            Ok(())
        };
        read(&*self.journal, from, self.end, count).await?;
        if found == expected {
            Ok(self.end)
        } else {
            Err(CheckpointWriteError::Twice)
        }
    }

    /// Acts on the outcome of the oldest unanswered piece.
    async fn on_answer(
        &mut self,
        outcome: Result<Position, AppendError>,
    ) -> Result<(), CheckpointWriteError> {
        let Some((piece, _)) = self.in_flight.pop_front() else {
            return Ok(());
        };
        let error = match outcome {
            Ok(position) => {
                self.on_written(&piece, position);
                return Ok(());
            }
            Err(error) => error,
        };
        self.failures += 1;
        let is_lasting = match &error {
            AppendError::Rejected(why) => !why.reason.is_node_specific(),
            AppendError::Unknown(_) => false,
        };
        if is_lasting || self.failures == ATTEMPTS {
            return Err(CheckpointWriteError::Append(error));
        }
        tracing::debug!("continuing a checkpoint on a new stream: {error}");
        let mut rest = VecDeque::from([piece]);
        for (piece, ticket) in std::mem::take(&mut self.in_flight) {
            // Wait for all outcomes, so that as few pieces as possible are in flight during the
            // read below.
            let _ = ticket.await;
            rest.push_back(piece);
        }
        self.stream = None;
        self.skip_arrived(&mut rest).await?;
        self.send(rest.into()).await
    }

    fn on_written(&mut self, piece: &Bytes, position: Position) {
        self.bytes += piece.len() as u64;
        self.end = position.next();
        self.failures = 0;
        if let Some((_, count)) = &mut self.doubted {
            *count += 1;
        }
    }

    /// Removes from `rest` the pieces that the journal holds although they were not acknowledged.
    async fn skip_arrived(
        &mut self,
        rest: &mut VecDeque<Bytes>,
    ) -> Result<(), CheckpointWriteError> {
        let journal = self.journal.clone();
        let now = journal.check_tail().await?;
        let from = self.end.max(now.start);
        self.doubted.get_or_insert((from, 0));
        let skip = |entry: TailEntry| {
            if rest.pop_front().as_ref() != Some(&entry.payload) {
                return Err(CheckpointWriteError::OutOfOrder);
            }
            self.on_written(&entry.payload, entry.position);
            Ok(())
        };
        read(&*journal, from, now.tail, skip).await
    }
}

/// Calls `visit` with each entry in `[from, to)`.
async fn read(
    journal: &dyn Journal,
    mut from: Position,
    to: Position,
    mut visit: impl FnMut(TailEntry) -> Result<(), CheckpointWriteError>,
) -> Result<(), CheckpointWriteError> {
    let mut runs = journal.tail(from).await?;
    while from < to {
        let run = timeout(READ_MAX, runs.next()).await.ok().flatten();
        let run = run
            .ok_or(CheckpointWriteError::Silent)?
            .map_err(CheckpointWriteError::Read)?;
        from = run.to;
        run.entries
            .into_iter()
            .filter(|entry| entry.position < to)
            .try_for_each(&mut visit)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemoryJournal, PlannedOutcome, RefusalReason};

    const THERE: PlannedOutcome = PlannedOutcome::UnknownAndThere;
    const GONE: PlannedOutcome = PlannedOutcome::UnknownAndGone;
    const MOVED: PlannedOutcome = PlannedOutcome::Rejected(RefusalReason::NotLeader);

    fn writer(fates: &[PlannedOutcome]) -> (MemoryJournal, CheckpointWriter) {
        let journal = MemoryJournal::new("pieces");
        fates.iter().for_each(|fate| journal.next(*fate));
        (journal.clone(), CheckpointWriter::new(Arc::new(journal)))
    }

    /// Finishes the checkpoint, and returns what a reader finds in it.
    async fn held(
        journal: &MemoryJournal,
        mut writer: CheckpointWriter,
    ) -> Result<String, CheckpointWriteError> {
        let mut held = String::new();
        let add = |entry: TailEntry| {
            held += std::str::from_utf8(&entry.payload).unwrap();
            Ok(())
        };
        read(journal, Position(1), writer.finish().await?, add).await?;
        assert_eq!(writer.written_bytes(), held.len() as u64);
        Ok(held)
    }

    /// Writes the pieces a to d in two batches. `late` arrives between them.
    async fn written(
        fates: &[PlannedOutcome],
        late: Option<&'static str>,
    ) -> Result<String, CheckpointWriteError> {
        let (journal, mut writer) = writer(fates);
        writer.send(vec!["a".into(), "b".into()]).await?;
        writer.flush().await?;
        if let Some(late) = late {
            journal.append(Entry::new(late)).await.unwrap();
        }
        writer.send(vec!["c".into(), "d".into()]).await?;
        held(&journal, writer).await
    }

    #[tokio::test]
    async fn each_piece_is_written_once_despite_elections() {
        for fates in [
            &[THERE][..],
            &[GONE, GONE],
            &[THERE, GONE],
            &[MOVED],
            &[THERE, MOVED, THERE],
        ] {
            assert_eq!(written(fates, None).await.unwrap(), "abcd", "{fates:?}");
        }
    }

    /// Every sequence of three faults meets pieces that are sent one by one, without a wait for
    /// their answers.
    #[tokio::test]
    async fn pipelined_pieces_are_written_once_despite_elections() {
        for case in 0..2 * 27 {
            let fates =
                [case % 3, case / 3 % 3, case / 9 % 3].map(|fate| [THERE, GONE, MOVED][fate]);
            let (journal, mut writer) = writer(&fates);
            for piece in ["a", "b", "c", "d"] {
                if case < 27 {
                    writer.take_answers().await.unwrap();
                }
                writer.send(vec![piece.into()]).await.unwrap();
            }
            match held(&journal, writer).await {
                Ok(held) => assert_eq!(held, "abcd", "{fates:?}"),
                // A piece was lost, and a later one of the same batch has arrived.
                Err(CheckpointWriteError::OutOfOrder) => {
                    assert!(fates.contains(&GONE), "{fates:?}")
                }
                Err(error) => panic!("{fates:?}: {error}"),
            }
        }
    }

    #[tokio::test]
    async fn a_wrong_checkpoint_or_a_lasting_failure_is_an_error() {
        let error = async |fates: &[PlannedOutcome], late| written(fates, late).await.unwrap_err();
        assert!(matches!(
            error(&[GONE], None).await,
            CheckpointWriteError::OutOfOrder
        ));
        assert!(matches!(
            error(&[GONE, GONE], Some("a")).await,
            CheckpointWriteError::Twice
        ));
        assert!(matches!(
            error(&[GONE; 10], None).await,
            CheckpointWriteError::Append(AppendError::Unknown(_))
        ));
        let full = PlannedOutcome::Rejected(RefusalReason::OutOfSpace);
        assert!(matches!(
            error(&[full], None).await,
            CheckpointWriteError::Append(AppendError::Rejected(_))
        ));
    }
}
