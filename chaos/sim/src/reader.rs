//! Tail readers. Each follows the journal, at the leader or at a fixed node, and passes every entry
//! to the invariant checks. After an error it resumes at its last position, or at the journal's
//! start if that position was trimmed.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use journal_client::{RemoteJournal, TailError, TailSourceNode};
use proto::Position;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::invariants::Invariants;
use super::trace::Trace;

pub struct Reader {
    pub name: String,
    pub journal: Arc<RemoteJournal>,
    pub from: TailSourceNode,
    pub invariants: Invariants,
    pub trace: Trace,
}

impl Reader {
    pub async fn follow(self, stop: CancellationToken) -> Position {
        let mut at = Position(1);
        while !stop.is_cancelled() {
            let Some(Ok(stream)) = stop
                .run_until_cancelled(self.journal.tail_at(at, self.from.clone()))
                .await
            else {
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            at = self.read(stream, at, &stop).await;
        }
        at
    }

    /// Reads until the stream ends, and returns the position to continue at.
    async fn read(
        &self,
        mut stream: journal_client::TailStream,
        mut at: Position,
        stop: &CancellationToken,
    ) -> Position {
        while let Some(Some(run)) = stop.run_until_cancelled(stream.next()).await {
            match run {
                Ok(run) if run.from != at => {
                    self.invariants.violated(format!(
                        "{} expected {at}, but received {}",
                        self.name, run.from
                    ));
                    return run.to;
                }
                Ok(run) => {
                    self.trace.number("shown", run.to.0);
                    self.invariants.check_run(&self.name, &run);
                    at = run.to;
                }
                Err(TailError::Gap { start }) => {
                    if start <= at {
                        self.invariants.violated(format!(
                            "{}: reported a gap at {at}, but the journal starts at {start}",
                            self.name
                        ));
                    }
                    self.trace.event(format_args!(
                        "{} continues at {start}: earlier entries were trimmed",
                        self.name
                    ));
                    return start;
                }
                Err(TailError::Broken { at, why }) => {
                    self.invariants
                        .violated(format!("{}: the tail is broken at {at}: {why}", self.name));
                    return at;
                }
                Err(_) => break,
            }
        }
        at
    }
}
