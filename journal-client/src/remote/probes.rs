//! Finds a node that answers, for an operator's call. Such a call cannot move on to another node
//! once it is sent, because it may have had its effect. So it must not be sent to a frozen node,
//! whose kernel would accept it.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use proto::journal as wire;
use tokio::time::timeout;

use super::ClientSettings;
use super::leader::within;
use super::nodes::NodeConnections;
use crate::error::Error;

/// Yields a node's address and its answer.
type Probe = BoxFuture<'static, (String, Result<wire::DescribeReply, Error>)>;

/// The probes of one call. They outlive its attempts, so that a slow leader gets the call although
/// other nodes always answer sooner.
pub(super) struct LeaderProbes<'a> {
    nodes: &'a NodeConnections,
    settings: &'a ClientSettings,
    under_way: FuturesUnordered<Probe>,
    /// The addresses of `under_way`.
    asked: BTreeSet<String>,
}

impl<'a> LeaderProbes<'a> {
    pub fn new(nodes: &'a NodeConnections, settings: &'a ClientSettings) -> Self {
        LeaderProbes {
            nodes,
            settings,
            under_way: FuturesUnordered::new(),
            asked: BTreeSet::new(),
        }
    }

    /// The first node that answers, even with a refusal. Asks `preferred` first, and one more node
    /// after each failure or `attempt_timeout`. Fails once all nodes have had their turn.
    pub async fn first_to_answer(&mut self, preferred: String) -> Result<String, Error> {
        let mut others = self.nodes.addresses();
        others.retain(|address| *address != preferred);
        let mut errors = Vec::new();
        for address in [preferred].into_iter().chain(others) {
            self.begin(&address);
            match timeout(self.settings.attempt_timeout, self.under_way.next()).await {
                Ok(Some((address, answer))) => {
                    self.asked.remove(&address);
                    match answer {
                        Err(Error::Unavailable(why)) => errors.push(format!("{address}: {why}")),
                        _ => return Ok(address),
                    }
                }
                Ok(None) | Err(_) => errors.push(format!("{address}: no answer yet")),
            }
        }
        Err(Error::Unavailable(errors.join("; ")))
    }

    fn begin(&mut self, address: &str) {
        if !self.asked.insert(address.to_owned()) {
            return;
        }
        let address = address.to_owned();
        let client = self.nodes.writing(&address);
        let limit = self.settings.admin_timeout;
        let probe = async move {
            // A request that names no journal has no effect, and needs no permission.
            let request = wire::DescribeRequest::default();
            let answer = async { within(limit, client?.describe(request)).await };
            (address, answer.await)
        };
        self.under_way.push(probe.boxed());
    }
}
