//! Asks the nodes to describe a journal. Any node can answer, so all are asked and the first answer
//! is taken.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto::journal as wire;
use proto::journal::describe_request::Which;
use tokio::time::Duration;

use super::nodes::Nodes;
use crate::error::{Error, Reason};
use crate::refusal::error_of_status;

/// Asks all nodes, and returns the first description. Fails with "no such journal" only if a
/// majority of the nodes report that, because a single node may not have applied the journal's
/// creation yet.
pub(super) async fn first_to_describe(
    nodes: &Nodes,
    which: Which,
    attempt_timeout: Duration,
) -> Result<wire::DescribeReply, Error> {
    let addresses = nodes.addresses();
    let majority = addresses.len() / 2 + 1;
    let mut replies: FuturesUnordered<_> = addresses
        .into_iter()
        .map(|address| {
            let request = wire::DescribeRequest {
                which: Some(which.clone()),
            };
            async move {
                let reply = describe(nodes, &address, request, attempt_timeout).await;
                (address, reply)
            }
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
            Err(Error::Refused(refusal)) if refusal.reason == Reason::NoSuchJournal => {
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
        Some(refusal) if absent.len() + 1 >= majority => Err(Error::Refused(refusal)),
        _ => Err(Error::Unavailable(errors.join("; "))),
    }
}

async fn describe(
    nodes: &Nodes,
    address: &str,
    request: wire::DescribeRequest,
    attempt_timeout: Duration,
) -> Result<wire::DescribeReply, Error> {
    let mut client = nodes.writing(address)?;
    match tokio::time::timeout(attempt_timeout, client.describe(request)).await {
        Ok(Ok(reply)) => {
            let reply = reply.into_inner();
            nodes.check_cluster(&reply.cluster_id)?;
            Ok(reply)
        }
        Ok(Err(status)) => Err(error_of_status(&status)),
        Err(_) => Err(Error::Unavailable(format!(
            "no answer in {attempt_timeout:?}"
        ))),
    }
}
