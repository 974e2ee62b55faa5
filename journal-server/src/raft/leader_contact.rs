//! Leader contact: when a group's leader last contacted this node, and which entries this node
//! should hold by now. A follower needs this to know whether it is up to date. Its own state cannot
//! tell it that, because its stored vote may name a leader that failed long ago, and its log does
//! not reveal which entries are missing.

use std::time::Duration;

use journal_view::format::plural;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use proto::Trouble;
use tokio::time::Instant;

use super::types::{self, TypeConfig};

/// A contact is a series of requests from a leader, each within `LeaderContact::timeout` of the one
/// before. The initial phase of a contact lasts that timeout divided by this number.
///
/// In the initial phase, the follower counts as behind until it has reached the latest commit index
/// that the leader has sent. The index in the first request is not enough, because it may be old:
/// the leader may have built its first requests, and then waited for a retry delay before sending
/// them.
const INITIAL_SHARE: u32 = 4;

/// Contact with the leader of one group, as this node observes it.
#[derive(Debug)]
pub(super) struct LeaderContact {
    /// Without a request for this long, the leader counts as silent. This is also the time that a
    /// follower gets to catch up: it counts as behind if it still lacks entries one to two timeouts
    /// after the leader reported them as committed.
    timeout: Duration,
    last: Mutex<Option<LastContact>>,
    /// The term whose leader this node suspects (`suspicion.rs`), and the time after which a
    /// request ends that.
    suspected: Mutex<Option<(u64, Instant)>>,
}

#[derive(Debug, Clone, Copy)]
struct LastContact {
    /// When this contact began: the time of the first request ever, or of the first request after a
    /// silence.
    since: Instant,
    at: Instant,
    term: u64,
    /// The committed tail, as the leader last reported it.
    tail: u64,
    /// The tail that this node should hold by now. In the initial phase it is the latest tail
    /// reported, afterwards the tail that was reported between one and two timeouts ago.
    due: u64,
    /// The next value of `due`, and when the leader reported that tail.
    next: (u64, Instant),
}

impl LeaderContact {
    pub fn new(timeout: Duration) -> LeaderContact {
        LeaderContact {
            timeout,
            last: Mutex::default(),
            suspected: Mutex::default(),
        }
    }

    /// Records a request from a leader.
    pub fn note(&self, request: &AppendEntriesRequest<TypeConfig>, now: Instant) {
        let term = types::stored_vote(&request.vote).term;
        let tail = request
            .leader_commit
            .as_ref()
            .map_or(0, |last| last.index() + 1);
        let mut last = self.last.lock();
        *last = Some(match *last {
            // Ignore the request, because it comes from a deposed leader.
            Some(before) if before.term > term => before,
            Some(before) if now.duration_since(before.at) <= self.timeout => {
                // Never lower the tail. A new leader may report a lower one, because it does not
                // know yet how much is committed.
                let tail = before.tail.max(tail);
                let (due, next) = if now.duration_since(before.since) < self.timeout / INITIAL_SHARE
                {
                    // In the initial phase, each reported tail is due at once, because the earlier
                    // requests may have carried an old commit index (see `INITIAL_SHARE`).
                    (tail, (tail, now))
                } else if now.duration_since(before.next.1) > self.timeout {
                    (before.next.0, (tail, now))
                } else {
                    (before.due, before.next)
                };
                LastContact {
                    since: before.since,
                    at: now,
                    term,
                    tail,
                    due,
                    next,
                }
            }
            // This is the first request ever, or the first after a silence. The whole reported tail
            // is due at once, because this node does not know how much it has missed.
            _ => LastContact {
                since: now,
                at: now,
                term,
                tail,
                due: tail,
                next: (tail, now),
            },
        });
    }

    /// The term and the time of the last request.
    pub fn heard(&self) -> Option<(u64, Instant)> {
        self.last.lock().map(|last| (last.term, last.at))
    }

    /// Suspects the leader of `term`, until a request arrives after `since`.
    pub fn suspect(&self, term: u64, since: Instant) {
        *self.suspected.lock() = Some((term, since));
    }

    pub fn suspected_term(&self) -> Option<u64> {
        let ((term, since), (heard_term, heard_at)) = (*self.suspected.lock()).zip(self.heard())?;
        (heard_term == term && heard_at <= since).then_some(term)
    }

    /// Why this follower is out of date, given its `term` and its committed `tail`. `None` if it is
    /// up to date.
    pub fn trouble(&self, term: u64, tail: u64, now: Instant) -> Option<(Trouble, String)> {
        let Some(last) = self.last.lock().filter(|last| last.term >= term) else {
            return Some((
                Trouble::NO_LEADER,
                "its leader has not contacted this node yet".to_owned(),
            ));
        };
        let silence = now.duration_since(last.at);
        if silence > self.timeout {
            return Some((
                Trouble::NO_LEADER,
                format!("its leader has not contacted this node for {silence:.1?}"),
            ));
        }
        let lacks = || {
            format!(
                "this node lacks {} of what is committed",
                plural(last.tail - tail, "position")
            )
        };
        (tail < last.due).then(|| (Trouble::FOLLOWER_BEHIND, lacks()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use journal_log::{LogId, Vote};

    const TIMEOUT: Duration = Duration::from_secs(2);
    const HEARTBEAT: Duration = Duration::from_millis(100);

    /// A follower and its clock.
    struct Scene {
        contact: LeaderContact,
        now: Instant,
    }

    impl Scene {
        fn new() -> Scene {
            Scene {
                contact: LeaderContact::new(TIMEOUT),
                now: Instant::now(),
            }
        }

        /// Simulates a request in which the leader of `term` reports `tail` as committed.
        fn receive(&self, term: u64, tail: u64) {
            let request = AppendEntriesRequest {
                vote: types::vote(Vote {
                    term,
                    node: 1,
                    committed: true,
                }),
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: tail
                    .checked_sub(1)
                    .map(|last| types::log_id(LogId::new(term, last))),
            };
            self.contact.note(&request, self.now);
        }

        fn trouble(&self, term: u64, tail: u64) -> String {
            self.contact
                .trouble(term, tail, self.now)
                .map(|(_, why)| why)
                .unwrap_or_default()
        }
    }

    #[test]
    fn a_follower_of_a_silent_leader_is_unready() {
        let mut scene = Scene::new();
        assert!(scene.trouble(5, 10).contains("not contacted this node yet"));
        scene.receive(5, 10);
        assert_eq!(scene.trouble(5, 10), "");
        scene.now += TIMEOUT + HEARTBEAT;
        assert_eq!(
            scene.trouble(5, 10),
            "its leader has not contacted this node for 2.1s"
        );
        // A deposed leader does not count as contact.
        scene.receive(4, 10);
        assert!(scene.trouble(5, 10).contains("not contacted"));
        scene.receive(6, 10);
        assert_eq!(scene.trouble(6, 10), "");
        assert!(
            scene.trouble(7, 10).contains("not contacted this node yet"),
            "no request of term 7 has arrived"
        );
    }

    #[test]
    fn a_returning_follower_is_unready_until_it_caught_up() {
        let mut scene = Scene::new();
        scene.receive(5, 1000);
        assert_eq!(
            scene.trouble(5, 10),
            "this node lacks 990 positions of what is committed"
        );
        // Catching up takes longer than `TIMEOUT`, and new entries arrive all the time.
        for heartbeat in 1..100 {
            scene.now += HEARTBEAT;
            scene.receive(5, 1000 + 10 * heartbeat);
            assert!(scene.trouble(5, 10 * heartbeat).contains("lacks"));
        }
        assert_eq!(scene.trouble(5, 1980), "");
        // The same after a silence.
        scene.now += TIMEOUT + HEARTBEAT;
        scene.receive(5, 5000);
        assert_eq!(
            scene.trouble(5, 1980),
            "this node lacks 3020 positions of what is committed"
        );
        assert_eq!(scene.trouble(5, 5000), "");
    }

    #[test]
    fn the_first_commit_index_may_be_old() {
        let mut scene = Scene::new();
        scene.receive(5, 200);
        scene.now += HEARTBEAT;
        scene.receive(5, 260);
        assert_eq!(
            scene.trouble(5, 200),
            "this node lacks 60 positions of what is committed"
        );
        scene.receive(5, 200);
        assert!(scene.trouble(5, 259).contains("lacks"));
        assert_eq!(scene.trouble(5, 260), "");
    }

    #[test]
    fn a_follower_may_lag_by_a_heartbeat_at_any_write_rate() {
        let mut scene = Scene::new();
        let each = 1_000_000;
        let mut tail = 1u64;
        for heartbeat in 0..100 {
            scene.receive(5, tail);
            // The tails reported in the initial phase are due at once.
            let held = if heartbeat < 5 { tail } else { tail - each };
            assert_eq!(scene.trouble(5, held), "");
            scene.now += HEARTBEAT;
            tail += each;
        }
        // The lag must not grow without limit.
        assert!(scene.trouble(5, tail / 2).contains("lacks"));
    }
}
