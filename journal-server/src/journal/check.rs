//! Answers CheckTail requests, which ask for the journal's linearizable tail. For each answer, a majority must confirm
//! that the leader still leads (a quorum round; Raft's ReadIndex). All callers that arrive during one round share the
//! next round.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::raft::{ConfirmedTail, Replica};
use crate::refusal::{self, Refusal};

type Answer = oneshot::Sender<Result<ConfirmedTail, Refusal>>;

/// Callers that can be queued for the next round. Further callers wait until the queue has space.
const QUEUE: usize = 4096;

pub(super) struct Handle(mpsc::Sender<Answer>);

impl Handle {
    pub async fn check_tail(&self) -> Result<ConfirmedTail, Refusal> {
        let (answer, tail) = oneshot::channel();
        if self.0.send(answer).await.is_err() {
            return Err(refusal::shutting_down());
        }
        tail.await.unwrap_or_else(|_| Err(refusal::shutting_down()))
    }
}

/// `check` runs one round.
pub(super) fn new<F: Future<Output = Result<ConfirmedTail, Refusal>> + Send>(
    replica: Arc<Replica>,
    check: impl Fn(Arc<Replica>) -> F + Send,
    stop: CancellationToken,
) -> (Handle, impl Future<Output = ()> + Send) {
    let (calls, mut waiting) = mpsc::channel::<Answer>(QUEUE);
    let task = async move {
        let mut round = Vec::new();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                // All these callers arrived before the round below begins, so the round's answer is linearizable for
                // them.
                count = waiting.recv_many(&mut round, QUEUE) => if count == 0 { return },
            }
            let tail = tokio::select! {
                biased;
                () = stop.cancelled() => Err(refusal::shutting_down()),
                tail = check(replica.clone()) => tail,
            };
            for answer in round.drain(..) {
                // It is not an error if the caller has stopped waiting.
                let _ = answer.send(tail.clone());
            }
        }
    };
    (Handle(calls), task)
}
