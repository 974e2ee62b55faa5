//! Asks the nodes to describe a journal. Any node can answer, so all are asked and the first answer
//! is taken.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto::journal as wire;
use proto::journal::describe_request::Which;
use tokio::sync::watch;
use tokio::time::{Duration, Instant, sleep, timeout_at};

use super::ClientSettings;
use super::leader::{answer_of, no_answer};
use super::nodes::NodeConnections;
use crate::error::{Error, RefusalReason};

/// One question to all nodes. A silent minority gets `attempt_timeout`. If the majority is silent,
/// too, then all machines may be slow, and the calls are kept until `leader_timeout`.
pub(super) struct DescribeRound<'a> {
    nodes: &'a NodeConnections,
    settings: &'a ClientSettings,
    which: Which,
    majority: usize,
    /// Number of calls that have ended.
    ended: watch::Sender<usize>,
}

impl<'a> DescribeRound<'a> {
    /// `asked` is the number of nodes that will be asked.
    pub fn new(
        nodes: &'a NodeConnections,
        settings: &'a ClientSettings,
        which: Which,
        asked: usize,
    ) -> Self {
        DescribeRound {
            nodes,
            settings,
            which,
            majority: asked / 2 + 1,
            ended: watch::Sender::new(0),
        }
    }

    pub async fn ask(&self, address: &str) -> Result<wire::DescribeReply, Error> {
        let began = Instant::now();
        let request = wire::DescribeRequest {
            which: Some(self.which.clone()),
        };
        let call = async { answer_of(self.nodes.writing(address)?.describe(request)).await };
        let given_up = async {
            sleep(self.settings.attempt_timeout).await;
            let mut ended = self.ended.subscribe();
            let by_majority = ended.wait_for(|ended| *ended >= self.majority);
            drop(timeout_at(began + self.settings.leader_timeout, by_majority).await);
        };
        let reply = tokio::select! {
            biased;
            reply = call => reply,
            () = given_up => Err(no_answer(Duration::from_secs(began.elapsed().as_secs()))),
        };
        self.ended.send_modify(|ended| *ended += 1);
        reply
    }
}

/// Asks all nodes, and returns the first description. Fails with "no such journal" only if a
/// majority of the nodes report that, because a single node may not have applied the journal's
/// creation yet.
pub(super) async fn first_to_describe(
    nodes: &NodeConnections,
    which: Which,
    settings: &ClientSettings,
) -> Result<wire::DescribeReply, Error> {
    let addresses = nodes.addresses();
    let round = &DescribeRound::new(nodes, settings, which, addresses.len());
    let mut replies: FuturesUnordered<_> = addresses
        .into_iter()
        .map(|address| async move {
            let reply = round.ask(&address).await;
            let checked = |reply: wire::DescribeReply| {
                nodes.check_cluster(&reply.cluster_id)?;
                Ok(reply)
            };
            (address, reply.and_then(checked))
        })
        .collect();
    let mut errors = Vec::new();
    let mut absent = Vec::new();
    while let Some((address, reply)) = replies.next().await {
        match reply {
            Ok(reply) => {
                nodes.update_members(&reply.nodes);
                return Ok(reply);
            }
            Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::NoSuchJournal => {
                errors.push(format!("{address}: {refusal}"));
                absent.push(refusal);
            }
            Err(Error::Refused(refusal)) if !refusal.reason.is_transient() => {
                return Err(Error::Refused(refusal));
            }
            Err(error) => errors.push(format!("{address}: {error}")),
        }
    }
    match absent.pop() {
        Some(refusal) if absent.len() + 1 >= round.majority => Err(Error::Refused(refusal)),
        _ => Err(Error::Unavailable(errors.join("; "))),
    }
}
