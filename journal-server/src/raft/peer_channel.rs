//! One connection to another node. It belongs to that node, and not to an address (ADR 51).
//!
//! A task asks through the connection who is at its other end, every [`CHECK_INTERVAL`]:
//!
//! - That keeps the connection open, so a failover needs neither DNS nor a valid certificate.
//! - If another node answers, the connection is closed. The next one looks the name up again.
//! - The connection moves to another address only after its node has answered there. So a wrong
//!   address in the member list costs no quorum, and can be corrected.
//!
//! The address in the member list is preferred. If neither that nor the present address works, the
//! task tries the address that the node has announced in its own calls.
//!
//! Only availability depends on this file, because the called node checks the handshake of every
//! call before anything reaches Raft.

use std::sync::Arc;

use journal_client::LONG_DEADLINE;
use journal_client::transport::{CHECK_INTERVAL, Channel};
use proto::peer::ProbeRequest;
use proto::peer::peer_client::PeerClient;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::peers::PeerDialer;
use crate::identity::handshake::PeerHandshake;

/// Where a peer may be.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PeerAddresses {
    /// The address in the member list. The connections to a node that is no member are not checked.
    pub listed: Option<String>,
    /// The address that the peer has last given as its own.
    pub announced: Option<String>,
}

/// A channel, and the address that it connects to.
#[derive(Clone)]
pub(super) struct PeerChannel {
    pub address: String,
    pub channel: Channel,
}

/// Who has answered through a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reached {
    Peer,
    AnotherNode,
    Nothing,
}

/// The task that checks one connection, and replaces it.
struct ChannelKeeper {
    dial: Arc<dyn PeerDialer>,
    handshake: PeerHandshake,
    current: watch::Sender<PeerChannel>,
    /// What the last check of the present address has found.
    reached: Reached,
}

/// Returns the channel to the node `handshake.to`, which begins at `address`. A stream must end when
/// the receiver sees a change, because it would keep the replaced connection open. The task ends
/// with the sender of `addresses`.
pub(super) fn keep(
    dial: &Arc<dyn PeerDialer>,
    handshake: PeerHandshake,
    address: &str,
    addresses: watch::Receiver<PeerAddresses>,
) -> watch::Receiver<PeerChannel> {
    let (current, channel) = watch::channel(PeerChannel::to(&**dial, address));
    let keeper = ChannelKeeper {
        dial: dial.clone(),
        handshake,
        current,
        reached: Reached::Nothing,
    };
    dial.spawn(Box::pin(keeper.run(addresses)));
    channel
}

/// Returns once the channel has been replaced since the receiver last took it.
pub(super) async fn replaced(channel: &mut watch::Receiver<PeerChannel>) {
    if channel.changed().await.is_err() {
        std::future::pending().await
    }
}

impl PeerChannel {
    fn to(dial: &dyn PeerDialer, address: &str) -> PeerChannel {
        PeerChannel {
            address: address.to_owned(),
            channel: dial.channel(address),
        }
    }
}

impl ChannelKeeper {
    async fn run(mut self, mut addresses: watch::Receiver<PeerAddresses>) {
        loop {
            let next = Instant::now() + CHECK_INTERVAL;
            let PeerAddresses { listed, announced } = addresses.borrow_and_update().clone();
            let changed = match listed {
                Some(listed) => {
                    self.check(&listed, announced.as_deref()).await;
                    timeout_at(next, addresses.changed())
                        .await
                        .unwrap_or(Ok(()))
                }
                None => addresses.changed().await,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// A node that is only slow loses nothing here, because silence replaces no connection.
    async fn check(&mut self, listed: &str, announced: Option<&str>) {
        let node = self.handshake.to;
        let PeerChannel { address, channel } = self.current.borrow().clone();
        if listed != address && self.move_to(listed).await {
            return tracing::info!(%node, address = listed, "a peer answers at its new address");
        }
        let reached = self.ask(channel).await;
        let before = std::mem::replace(&mut self.reached, reached);
        if reached == Reached::AnotherNode {
            if before != reached {
                tracing::warn!(%node, address, "another node answers at a peer's address, reconnecting");
            }
            self.current
                .send_replace(PeerChannel::to(&*self.dial, &address));
        }
        if reached != Reached::Peer
            && let Some(announced) = announced.filter(|it| ![listed, &address].contains(it))
            && self.move_to(announced).await
        {
            tracing::warn!(
                %node, listed, address = announced,
                "a peer answers only at an address that the member list lacks: update the list"
            );
        }
    }

    /// Replaces the connection if the peer answers at `address`.
    async fn move_to(&mut self, address: &str) -> bool {
        let new = PeerChannel::to(&*self.dial, address);
        let answers = self.ask(new.channel.clone()).await == Reached::Peer;
        if answers {
            self.current.send_replace(new);
            self.reached = Reached::Peer;
        }
        answers
    }

    async fn ask(&self, channel: Channel) -> Reached {
        let mut peer = PeerClient::new(channel);
        let Ok(Ok(reply)) = timeout(LONG_DEADLINE, peer.probe(ProbeRequest::default())).await
        else {
            return Reached::Nothing;
        };
        let reply = reply.into_inner();
        // A founder may not have accepted the cluster's id yet.
        let is_in_cluster =
            reply.cluster_id.is_empty() || reply.cluster_id.parse() == Ok(self.handshake.cluster);
        if reply.node_id == self.handshake.to.0 && is_in_cluster {
            Reached::Peer
        } else {
            Reached::AnotherNode
        }
    }
}
