//! The election timer, which replaces openraft's own (ADR 41).
//!
//! After each silence of a random length, a voter asks openraft for a pre-vote. openraft ignores
//! that while the leader's lease holds. So a leader keeps its long lease, and a group without a
//! leader waits only for the short timeout.
//!
//! openraft's timer runs only while this node leads. It then has one effect: it ends a transfer that
//! no successor has completed, during which the leader takes no entries.
//!
//! Safety depends on none of this, because Raft is safe whenever an election begins.

use std::time::Duration;

use journal_client::LONG_DEADLINE;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::runtime::{next_seed, on_grid};
use super::{RaftReplica, RaftRole};

/// An election takes this many saves of a vote, one after the other: the candidate's, the voters',
/// and the winner's.
const SAVES_PER_ELECTION: u32 = 3;
/// This many terms without a leader are ordinary split votes.
const SPLIT_VOTES_MAX: u64 = 3;

/// What the saves of this node's vote say about the election that caused them.
#[derive(Debug, Default)]
pub(super) struct VoteSaves(watch::Sender<Save>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Save {
    #[default]
    None,
    Running,
    /// If the other disks are as slow as this one, the election is decided at this time.
    Done {
        decided_by: Instant,
    },
}

impl VoteSaves {
    /// Runs a save, and notes how long it takes.
    pub async fn time<T>(&self, save: impl Future<Output = T>) -> T {
        let began = Instant::now();
        self.0.send_replace(Save::Running);
        let result = save.await;
        // A single long stall must not keep the group without a leader three times as long.
        let allowance = LONG_DEADLINE.min(SAVES_PER_ELECTION * began.elapsed());
        let decided_by = Instant::now() + allowance;
        self.0.send_replace(Save::Done { decided_by });
        result
    }
}

impl RaftReplica {
    /// Calls elections until Raft stops.
    pub async fn run_election_timer(&self) {
        let mut changes = self.watch_status();
        let mut saves = self.vote_saves.0.subscribe();
        let mut status = self.status();
        let mut last_event = Instant::now();
        let mut lot = Lot::draw();
        let mut led_term = self.log.vote().map_or(0, |vote| vote.term);
        loop {
            self.raft
                .runtime_config()
                .elect(status.role == RaftRole::Leader);
            let heard_term = self.contact.heard().map_or(0, |(term, _)| term);
            let own_term = if status.role == RaftRole::Leader {
                status.term
            } else {
                0
            };
            led_term = led_term.max(heard_term).max(own_term);
            let leaderless_terms = status.term.saturating_sub(led_term);
            let timeout = lot.between(self.election_min, self.election_timeout);
            let backoff = backoff(leaderless_terms, self.election_timeout, lot);
            let save = *saves.borrow_and_update();
            let is_sole_voter = !status.configs.is_empty()
                && status.configs.iter().flatten().all(|it| *it == self.node);
            let due = || {
                let heard = self.contact.heard().map(|(_, at)| at);
                let since = silent_since(last_event, heard, save)?;
                if is_sole_voter {
                    Some(since + self.heartbeat / 4)
                } else {
                    Some(on_grid(since + timeout + backoff))
                }
            };
            let wake = due().filter(|_| status.role != RaftRole::Leader);
            tokio::select! {
                biased;
                runs = changes.changed() => {
                    if !runs {
                        return;
                    }
                    if status.role == RaftRole::Leader {
                        last_event = Instant::now();
                    }
                    status = self.status();
                    continue;
                }
                _ = saves.changed() => continue,
                () = sleep_until(wake.unwrap_or(last_event)), if wake.is_some() => {}
            }
            if due().is_none_or(|due| due > Instant::now()) {
                continue;
            }
            // A sole voter needs no pre-vote, and need not respect the lease of a removed leader.
            let with_pre_vote = !is_sole_voter;
            if self.raft.trigger().elect(with_pre_vote).await.is_err() {
                return;
            }
            last_event = Instant::now();
            lot = Lot::draw();
        }
    }
}

/// Where in its range the next timeout lies.
#[derive(Debug, Clone, Copy)]
struct Lot {
    per_mille: u32,
}

impl Lot {
    fn draw() -> Lot {
        let per_mille = (next_seed() % 1000) as u32;
        Lot { per_mille }
    }

    fn between(self, shortest: Duration, longest: Duration) -> Duration {
        shortest + longest.saturating_sub(shortest) * self.per_mille / 1000
    }
}

/// What is added to the timeout after this many terms without a leader.
///
/// A node's own saves say nothing about slower disks. Two fast candidates would depose each other
/// for ever, each before the slow voters have answered the other.
///
/// The range widens, too. Two candidates split the vote if they begin within a round trip of each
/// other, and a round trip can be longer than the ordinary range.
fn backoff(leaderless_terms: u64, election_timeout: Duration, lot: Lot) -> Duration {
    let steps = leaderless_terms.saturating_sub(SPLIT_VOTES_MAX);
    let steps = u32::try_from(steps).unwrap_or(u32::MAX);
    let mean = election_timeout.saturating_mul(steps).min(LONG_DEADLINE);
    lot.between(mean / 2, mean * 3 / 2)
}

/// When the silence begins: at the timer's own last event, at a leader's last request, or when the
/// last election should be decided, whichever is latest. There is no silence while a vote is being
/// saved, because another call would give up the election that this vote belongs to.
fn silent_since(last_event: Instant, heard: Option<Instant>, save: Save) -> Option<Instant> {
    let since = heard.map_or(last_event, |heard| heard.max(last_event));
    match save {
        Save::None => Some(since),
        Save::Running => None,
        Save::Done { decided_by } => Some(since.max(decided_by)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::{Leadership, test_group};

    /// The successor has left the group, and there is no other voter to take over.
    #[tokio::test(start_paused = true)]
    async fn a_transfer_that_no_node_completes_ends() {
        let (shared, group) = test_group::open().await;
        let before = group.status().term;
        group.replica().transfer_to(99).await.unwrap();
        let mut leadership = group.watch_leadership();
        let leads_again = leadership
            .wait_for(|now| matches!(now, Leadership::Leading { term } if *term > before));
        let led = tokio::time::timeout(Duration::from_secs(15), leads_again).await;
        drop(led.expect("the last voter must lead again"));
        test_group::append(&group, "entry".into()).await;
        shared.stop.cancel();
    }

    #[test]
    fn the_timeout_grows_while_elections_keep_failing() {
        let middle = Lot { per_mille: 500 };
        let added = |terms| backoff(terms, Duration::from_secs(1), middle).as_secs();
        assert_eq!([0, 3, 4, 6, u64::MAX].map(added), [0, 0, 1, 3, 10]);
    }

    #[test]
    fn candidates_drift_apart_while_they_keep_splitting_the_vote() {
        let added = |terms, per_mille| backoff(terms, Duration::from_secs(1), Lot { per_mille });
        let apart = |terms| (added(terms, 750) - added(terms, 250)).as_millis();
        assert_eq!([3, 4, 7].map(apart), [0, 500, 2000]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_save_gives_its_election_time_but_not_without_limit() {
        for (took, allowance) in [(0, 0), (2, 6), (60, 10)] {
            let saves = VoteSaves::default();
            let started = Instant::now();
            let since = || silent_since(started, None, *saves.0.borrow());
            assert_eq!(since(), Some(started));
            let save = async {
                assert_eq!(since(), None, "no election begins during a save");
                tokio::time::sleep(Duration::from_secs(took)).await;
            };
            saves.time(save).await;
            let expected = started + Duration::from_secs(took + allowance);
            assert_eq!(since(), Some(expected));
        }
    }
}
