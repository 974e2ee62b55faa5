//! Answers CheckTail requests, which ask for the journal's linearizable tail. For each answer, a
//! majority must confirm that the leader still leads (a quorum round; Raft's ReadIndex). All
//! callers that wait when a round begins share it.
//!
//! Within one zone a round is short, and the next begins when it has ended. Between zones, a caller
//! would then wait for up to two round trips, so a few rounds may run at once. That is safe,
//! because each round answers only the callers that arrived before it began, and uses nothing of
//! another round.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::raft::ConfirmedTail;
use crate::refusal::{self, Refusal};

type Answer = oneshot::Sender<Result<ConfirmedTail, Refusal>>;

/// Callers that can be queued for the next round. Further callers wait until the queue has space.
const QUEUE: usize = 4096;
/// Rounds may overlap if the last one took at least this long. Waiting for a shorter one costs a
/// caller little, and saves messages.
const LONG_ROUND: Duration = Duration::from_millis(2);
/// Maximum number of rounds at once. A client has one call in flight, so this is enough for an
/// adapter in each zone.
const ROUNDS_MAX: usize = 4;

pub(super) struct QuorumTailCheckHandle(mpsc::Sender<Answer>);

impl QuorumTailCheckHandle {
    pub async fn check_tail(&self) -> Result<ConfirmedTail, Refusal> {
        let (answer, tail) = oneshot::channel();
        if self.0.send(answer).await.is_err() {
            return Err(refusal::shutting_down());
        }
        tail.await.unwrap_or_else(|_| Err(refusal::shutting_down()))
    }
}

/// `check` runs one round on a clone of `replica`.
pub(super) fn new<R: Clone + Send, F: Future<Output = Result<ConfirmedTail, Refusal>> + Send>(
    replica: R,
    check: impl Fn(R) -> F + Send,
    stop: CancellationToken,
) -> (QuorumTailCheckHandle, impl Future<Output = ()> + Send) {
    let (calls, mut waiting) = mpsc::channel::<Answer>(QUEUE);
    let task = async move {
        let mut rounds = FuturesUnordered::new();
        let mut rounds_max = 1;
        let mut callers = Vec::new();
        loop {
            tokio::select! {
                biased;
                // This drops the callers of all rounds, who then get the refusal `shutting_down`.
                () = stop.cancelled() => return,
                Some(took) = rounds.next() => rounds_max = if took < LONG_ROUND { 1 } else { ROUNDS_MAX },
                count = waiting.recv_many(&mut callers, QUEUE), if rounds.len() < rounds_max => {
                    if count == 0 {
                        return;
                    }
                    rounds.push(confirm_tail_for(check(replica.clone()), std::mem::take(&mut callers)));
                }
            }
        }
    };
    (QuorumTailCheckHandle(calls), task)
}

/// Runs one round, and returns how long it took. All `callers` arrived before it begins, so its
/// answer is linearizable for them.
async fn confirm_tail_for(
    check: impl Future<Output = Result<ConfirmedTail, Refusal>>,
    callers: Vec<Answer>,
) -> Duration {
    let began = Instant::now();
    let tail = check.await;
    for answer in callers {
        // It is not an error if the caller has stopped waiting.
        let _ = answer.send(tail.clone());
    }
    began.elapsed()
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Six callers arrive 1 ms apart. Returns when the round of each began, in milliseconds after
    /// the first arrival.
    async fn rounds_begin(round_trip: Duration) -> Vec<u64> {
        let origin = Instant::now();
        let check = move |()| async move {
            let tail = origin.elapsed().as_millis() as u64;
            sleep(round_trip).await;
            Ok(ConfirmedTail {
                start: 0,
                tail,
                term: 1,
            })
        };
        let (handle, task) = new((), check, CancellationToken::new());
        tokio::spawn(task);
        handle.check_tail().await.unwrap();
        let first = origin.elapsed().as_millis() as u64;
        let handle = &handle;
        let call = |arrival| async move {
            sleep(Duration::from_millis(arrival)).await;
            handle.check_tail().await.unwrap().tail - first
        };
        join_all((0..6).map(call)).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_few_long_rounds_overlap_and_answer_only_earlier_callers() {
        assert_eq!(
            rounds_begin(Duration::from_millis(10)).await,
            [0, 1, 2, 3, 10, 10]
        );
    }
}
