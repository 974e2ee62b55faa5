//! Leadership confirmation (ReadIndex): asks a majority whether this node still leads. An answer
//! counts only for reads that arrived before the question was sent.
//!
//! This module does not use openraft's own ReadIndex. That counts the answers to heartbeats, also
//! `Heard`, and those of a follower that has lost entries, and perhaps its vote with them.
//!
//! Why the answers of a majority are enough: a leader of a later term needs the votes of a
//! majority, too, and the two majorities have a voter in common. That voter answered after the read
//! arrived, and had not yet voted in a later term. So no later leader can have committed anything
//! before the read arrived.
//!
//! The proof has two conditions:
//!
//! - The voters, which come from openraft's metrics, lag by at most one step of a change of members
//!   (`SyncNoticeContext::check_lag`). Majorities that are one step apart still have a voter in
//!   common. Two leaders cannot both commit a different step from the same voters, because openraft
//!   takes no step until the leader has committed an entry of its term.
//! - No follower learns of a commit until the leader's own tail has risen (`without_early_commit`
//!   in `network.rs`).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use journal_client::Backoff;
use proto::peer::{self, control_reply, control_request};

use super::acknowledged::AcknowledgedByFollowers;
use super::types::is_majority;
use super::{PeerConnections, ReplicaStatus};
use crate::refusal::{self, Refusal};

/// The leader that asks for confirmation.
pub(super) struct LeaderToConfirm<'a> {
    pub group: u64,
    pub node: u64,
    pub peers: &'a PeerConnections,
    pub acknowledged: &'a AcknowledgedByFollowers,
    /// How long to wait for each answer.
    pub timeout: Duration,
}

/// The result of asking one voter.
struct VoterAnswer {
    id: u64,
    /// Set if the voter was asked before.
    backoff: Option<Backoff>,
    /// The last entry that the voter had acknowledged when it was asked.
    acknowledged: Option<journal_log::LogId>,
    answer: Option<peer::ConfirmReply>,
}

impl LeaderToConfirm<'_> {
    /// Asks the group's other voters whether any of them has voted in a later term. `own_term`
    /// returns the term of this node's own vote, which counts like the votes of the others.
    pub async fn confirm(
        &self,
        status: &ReplicaStatus,
        own_term: impl Fn() -> u64,
    ) -> Result<(), Refusal> {
        let voters: BTreeSet<u64> = status
            .configs
            .iter()
            .flatten()
            .copied()
            .filter(|id| *id != self.node)
            .collect();
        let ask = async |id: u64, mut backoff: Option<Backoff>| {
            if let Some(backoff) = &mut backoff {
                tokio::time::sleep(backoff.next_delay()).await;
            }
            // Below, an answer counts only if the voter's log still holds what the voter has
            // acknowledged. Read the acknowledged position before the request is sent, because
            // entries that the voter acknowledges later may rightly be missing from the answer.
            let acknowledged = self.acknowledged.last_of(id, status.term);
            let answer = self.ask(id, status).await;
            VoterAnswer {
                id,
                backoff,
                acknowledged,
                answer,
            }
        };
        // Do not ask a quarantined voter. It has lost entries, so it may also have lost the record
        // of its vote for a later leader.
        let may_ask = |id: &u64| !self.acknowledged.is_quarantined(*id);
        let mut awaited: BTreeSet<u64> = voters.into_iter().filter(may_ask).collect();
        let mut answers: FuturesUnordered<_> = awaited.iter().map(|id| ask(*id, None)).collect();
        let mut confirmed_by = BTreeSet::from([self.node]);
        while !is_majority(&status.configs, &confirmed_by) {
            if awaited.is_empty() {
                return Err(refusal::no_quorum());
            }
            let Some(VoterAnswer {
                id,
                backoff,
                acknowledged,
                answer,
            }) = answers.next().await
            else {
                return Err(refusal::no_quorum());
            };
            awaited.remove(&id);
            let Some(peer::ConfirmReply { term, last }) = answer else {
                // Ask again while another voter's first answer is awaited, because that voter may
                // be frozen, and this one may have lost only its connection.
                answers.push(ask(id, backoff.or(Some(Backoff::CALL))));
                continue;
            };
            if term > status.term {
                return Err(refusal::not_leader(None));
            }
            let last = last.map(|id| journal_log::LogId {
                term: id.term,
                position: id.position,
            });
            if acknowledged <= last && may_ask(&id) {
                confirmed_by.insert(id);
            }
        }
        if own_term() == status.term {
            Ok(())
        } else {
            Err(refusal::not_leader(None))
        }
    }

    /// `None` if the node gave no valid answer in time.
    async fn ask(&self, id: u64, status: &ReplicaStatus) -> Option<peer::ConfirmReply> {
        let address = &status.nodes.get(&id)?.address;
        let request = control_request::Kind::Confirm(peer::ConfirmRequest {
            group_id: self.group,
        });
        match self
            .peers
            .get(id, address)
            .control(request, self.timeout)
            .await
        {
            Ok(control_reply::Kind::Confirm(reply)) => Some(reply),
            Ok(_) | Err(_) => None,
        }
    }
}

impl super::RaftReplica {
    /// The other nodes that could win an election now. They are those of `is_reachable`, except the
    /// ones whose connection fails within `wait`, because they have just stopped. The result is
    /// empty if no majority is left.
    pub async fn electable(
        &self,
        is_reachable: impl Fn(u64) -> bool,
        wait: Duration,
    ) -> BTreeSet<u64> {
        let status = self.status();
        let mut questions = Vec::new();
        for (&id, member) in &status.nodes {
            if id == self.node || !is_reachable(id) {
                continue;
            }
            let peer = self.peers.get(id, &member.address);
            let request = control_request::Kind::Confirm(peer::ConfirmRequest {
                group_id: self.group,
            });
            questions.push(async move {
                let answer = peer.control(request, journal_client::LONG_DEADLINE);
                let has_failed = matches!(tokio::time::timeout(wait, answer).await, Ok(Err(_)));
                (!has_failed).then_some(id)
            });
        }
        let others: BTreeSet<u64> = join_all(questions).await.into_iter().flatten().collect();
        let running = others.iter().copied().chain([self.node]).collect();
        if is_majority(&status.configs, &running) {
            others
        } else {
            BTreeSet::new()
        }
    }

    /// This node's answer to a leadership confirmation. Reads the end of the log first and the vote
    /// second. In the opposite order, a later leader could truncate the log between the two reads.
    /// The answer would then show the shorter log with the old term, and the old leader would
    /// conclude that this node has lost entries.
    pub fn confirm(&self) -> peer::ConfirmReply {
        let last = self.log.written().map(|id| peer::LogId {
            term: id.term,
            position: id.position,
        });
        peer::ConfirmReply {
            term: self.own_term(),
            last,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::fake_peer::{self, FakePeer};
    use crate::state::GroupMember;

    const TERM: u64 = 5;

    /// A group that node 1 leads. `others` holds the fake nodes 2, 3, and so on.
    struct Scene {
        others: Vec<FakePeer>,
        status: ReplicaStatus,
        peers: PeerConnections,
        acknowledged: Arc<AcknowledgedByFollowers>,
    }

    impl Scene {
        async fn new(others: usize, configs: &[&[u64]]) -> Scene {
            let others: Vec<FakePeer> = (0..others).map(|_| FakePeer::default()).collect();
            let configs = configs
                .iter()
                .map(|voters| voters.iter().copied().collect())
                .collect();
            let mut status = ReplicaStatus {
                term: TERM,
                configs,
                ..ReplicaStatus::default()
            };
            for (id, other) in (2..).zip(&others) {
                let member = GroupMember::standalone(format!("n{id}"), other.serve().await);
                status.nodes.insert(id, member);
            }
            Scene {
                others,
                status,
                peers: fake_peer::peers(),
                acknowledged: Arc::default(),
            }
        }

        /// Node `id` answers that its vote is of this term.
        fn promised(&self, id: usize, term: u64) {
            self.others[id - 2].promise(peer::ConfirmReply { term, last: None });
        }

        async fn confirm(&self) -> Result<(), refusal::RefusalReason> {
            let timeout = Duration::from_millis(300);
            let claim = LeaderToConfirm {
                group: 1,
                node: 1,
                peers: &self.peers,
                acknowledged: &self.acknowledged,
                timeout,
            };
            claim
                .confirm(&self.status, || TERM)
                .await
                .map_err(|refusal| refusal.reason)
        }
    }

    #[tokio::test]
    async fn a_majority_without_a_later_vote_confirms_the_leader() {
        let scene = Scene::new(2, &[&[1, 2, 3]]).await;
        assert_eq!(
            scene.confirm().await,
            Err(refusal::RefusalReason::NoQuorum),
            "no node answers"
        );
        scene.promised(2, TERM);
        assert_eq!(scene.confirm().await, Ok(()));
        // A voter whose vote is of an earlier term has voted for no later leader.
        scene.promised(2, TERM - 2);
        assert_eq!(scene.confirm().await, Ok(()));
        scene.promised(2, TERM + 1);
        assert_eq!(
            scene.confirm().await,
            Err(refusal::RefusalReason::NotLeader)
        );
    }

    #[tokio::test]
    async fn a_late_answer_confirms_no_leadership() {
        let scene = Scene::new(2, &[&[1, 2, 3]]).await;
        scene.promised(2, TERM);
        assert_eq!(scene.confirm().await, Ok(()));
        scene.others[0].fall_silent();
        assert_eq!(scene.confirm().await, Err(refusal::RefusalReason::NoQuorum));
    }

    #[tokio::test]
    async fn a_voter_that_failed_is_asked_again_while_another_is_frozen() {
        let mut scene = Scene::new(2, &[&[1, 2, 3]]).await;
        let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let frozen =
            GroupMember::standalone("n3".to_owned(), frozen.local_addr().unwrap().to_string());
        scene.status.nodes.insert(3, frozen);
        let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxied =
            GroupMember::standalone("n2".to_owned(), proxy.local_addr().unwrap().to_string());
        let behind_proxy = scene.status.nodes.insert(2, proxied).unwrap().address;
        scene.promised(2, TERM);
        let _proxy = tokio::spawn(async move {
            // The first connection to node 2 breaks, and the second one works.
            drop(proxy.accept().await.unwrap());
            let (mut from, _) = proxy.accept().await.unwrap();
            let mut to = tokio::net::TcpStream::connect(behind_proxy).await.unwrap();
            drop(tokio::io::copy_bidirectional(&mut from, &mut to).await);
        });
        let claim = LeaderToConfirm {
            group: 1,
            node: 1,
            peers: &scene.peers,
            acknowledged: &scene.acknowledged,
            timeout: journal_client::LONG_DEADLINE,
        };
        assert_eq!(claim.confirm(&scene.status, || TERM).await, Ok(()));
    }

    #[tokio::test]
    async fn while_members_change_both_configurations_must_confirm() {
        let scene = Scene::new(4, &[&[1, 2, 3], &[1, 4, 5]]).await;
        scene.promised(2, TERM);
        scene.promised(3, TERM);
        assert_eq!(scene.confirm().await, Err(refusal::RefusalReason::NoQuorum));
        scene.promised(5, TERM);
        assert_eq!(scene.confirm().await, Ok(()));
    }

    #[tokio::test]
    async fn a_node_that_lost_entries_confirms_no_leader() {
        let scene = Scene::new(2, &[&[1, 2, 3]]).await;
        scene.promised(2, TERM);
        scene
            .acknowledged
            .matched(2, TERM, journal_log::LogId::new(TERM, 10));
        assert_eq!(
            scene.confirm().await,
            Err(refusal::RefusalReason::NoQuorum),
            "node 2 reports an empty log"
        );
        assert!(
            !scene.acknowledged.is_quarantined(2),
            "only replication quarantines a node"
        );
        scene.others[0].promise(peer::ConfirmReply {
            term: TERM,
            last: Some(peer::LogId {
                term: TERM,
                position: 10,
            }),
        });
        assert_eq!(scene.confirm().await, Ok(()));
        assert!(scene.acknowledged.quarantine(2, TERM));
        assert_eq!(scene.confirm().await, Err(refusal::RefusalReason::NoQuorum));
    }

    #[tokio::test]
    async fn entries_acknowledged_after_the_request_are_not_required() {
        let scene = Scene::new(2, &[&[1, 2, 3]]).await;
        scene.promised(2, TERM);
        // The first poll only queues the request, so there is no answer yet.
        let mut confirmed = std::pin::pin!(scene.confirm());
        assert!(futures::poll!(&mut confirmed).is_pending());
        scene
            .acknowledged
            .matched(2, TERM, journal_log::LogId::new(TERM, 10));
        assert_eq!(confirmed.await, Ok(()));
    }

    #[tokio::test]
    async fn a_node_that_voted_for_a_later_leader_does_not_lead() {
        let scene = Scene::new(0, &[&[1]]).await;
        let timeout = Duration::from_millis(300);
        let claim = LeaderToConfirm {
            group: 1,
            node: 1,
            peers: &scene.peers,
            acknowledged: &scene.acknowledged,
            timeout,
        };
        assert!(claim.confirm(&scene.status, || TERM).await.is_ok());
        assert!(claim.confirm(&scene.status, || TERM + 1).await.is_err());
    }
}
