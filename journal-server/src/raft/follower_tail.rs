//! Linearizable reads at a follower (ReadIndex): the follower gets the tail in one call to the
//! leader, which answers from memory (ADR 37).
//!
//! The leader needs no confirmation from others, because it and the asking follower are a majority.
//! Each looks at its own vote after the read has arrived, which is all that `confirm.rs` asks of a
//! majority. The two conditions that `confirm.rs` states are needed here, too.
//!
//! `journal-server/model` checks these rules in every order of events. Change it with this file.

use std::collections::BTreeSet;

use journal_client::LONG_DEADLINE;
use journal_client::assert_promise;
use journal_log::LogId;
use proto::peer::{self, control_reply, control_request};

use super::errors::PeerRequestError;
use super::types::is_majority;
use super::{ConfirmedTail, RaftReplica, RaftRole};
use crate::refusal::{self, Refusal};

impl RaftReplica {
    /// The leader's half of the tail check of `follower`.
    pub fn tail_for(&self, follower: u64) -> Result<peer::LeaderTailReply, PeerRequestError> {
        let status = self.status();
        let progress = self.progress.get();
        let both = BTreeSet::from([self.node, follower]);
        if !is_majority(&status.configs, &both)
            || both
                .iter()
                .any(|node| self.acknowledged.is_quarantined(*node))
        {
            return Err(PeerRequestError::NoMajority);
        }
        self.notices.check_lag(&status)?;
        let term = status.term;
        let announced_tail = self.notices.announced_tail(term);
        let acknowledged = self.acknowledged.last_of(follower, term);
        if status.role != RaftRole::Leader
            || progress.applied_term != term
            || self.own_term() != term
        {
            return Err(refusal::not_leader(None).into());
        }
        let acknowledged = acknowledged.map(|id| peer::LogId {
            term: id.term,
            position: id.position,
        });
        Ok(peer::LeaderTailReply {
            term,
            start: progress.start,
            tail: progress.tail,
            announced_tail,
            acknowledged,
        })
    }

    /// Returns the linearizable tail, as a follower. Every failure refers the client to the leader.
    pub async fn check_tail_as_follower(&self) -> Result<ConfirmedTail, Refusal> {
        let leader = self
            .status()
            .leader
            .filter(|(leader, _)| *leader != self.node);
        let Some((leader, member)) = leader else {
            return Err(refusal::not_leader(None));
        };
        let check = tokio::time::timeout(LONG_DEADLINE, self.ask_leader(leader, &member.address));
        let tail = tokio::select! {
            biased;
            tail = check => tail.ok().flatten(),
            // Later checks wait for this one, so a frozen leader must not hold it.
            () = self.stops_following(leader) => None,
        };
        tail.ok_or_else(|| refusal::not_leader(Some(member.address)))
    }

    async fn stops_following(&self, leader: u64) {
        let mut changes = self.watch_status();
        while changes.changed().await {
            if self.status().leader.is_none_or(|(now, _)| now != leader) {
                return;
            }
        }
    }

    async fn ask_leader(&self, leader: u64, address: &str) -> Option<ConfirmedTail> {
        let request = control_request::Kind::LeaderTail(peer::LeaderTailRequest {
            group_id: self.group,
        });
        let reply = self
            .peers
            .get(leader, address)
            .control(request, LONG_DEADLINE)
            .await;
        let Ok(control_reply::Kind::LeaderTail(reply)) = reply else {
            return None;
        };
        // A node that has lost entries may also have lost its vote for a later leader.
        let own = self.confirm();
        let id = |id: peer::LogId| LogId::new(id.term, id.position);
        let has_lost = reply.acknowledged.map(id) > own.last.map(id)
            || self.acknowledged.is_quarantined(self.node);
        if own.term != reply.term || has_lost {
            return None;
        }
        let mut tail = reply.tail;
        // Another follower may have delivered what the leader has announced, so the answer must
        // include it. But it may not be committed yet. Once this node's own tail covers it, it is.
        if reply.announced_tail > tail && !is_planted!(AnnouncedIgnored) {
            tail = reply.announced_tail;
            let progress = *self
                .progress
                .watch()
                .wait_for(|progress| progress.tail >= tail)
                .await
                .ok()?;
            // A later leader may have put anything at these positions, even the entry that closes
            // the journal.
            if progress.tail_term != reply.term {
                return None;
            }
        }
        assert_promise!(
            tail >= reply.announced_tail,
            "the tail {tail} misses entries that were announced"
        );
        assert_promise!(
            tail == reply.tail || tail <= self.progress.get().tail,
            "the tail {tail} is above the commit"
        );
        Some(ConfirmedTail {
            start: reply.start,
            tail,
            term: reply.term,
        })
    }
}
