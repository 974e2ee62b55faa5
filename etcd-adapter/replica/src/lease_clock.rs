//! Lease clock: decides when this adapter proposes that a lease has expired, that a silent adapter
//! is gone, or that the leader of the adapters is silent (failure detection).
//!
//! The journal has no clock, and apply reads none. Instead, an adapter may propose that a lease has
//! expired once a full TTL has passed on *its own* lease clock since it applied the last renewal.
//! Apply drops the proposal if the lease was renewed since.
//!
//! # What is promised
//!
//! An **interruption** is either a change of the journal's leader, or two seconds or more in which
//! none of this adapter's entries gets into the journal. It is counted from the moment when this
//! adapter sent the last entry that did get in. It ends when this adapter applies its own next
//! entry, or the new leader's first entry. During an interruption, renewals may be lost at every
//! adapter. So the expiry of a lease is proposed only if
//!
//! 1. a full TTL has passed since the last renewal, not counting the interruptions in between, and
//! 2. the last interruption ended at least [`GRACE`] ago, so that a lease's owner has had time to
//!    repeat a lost renewal.
//!
//! So an interruption delays an expiry by at most the interruption's length plus [`GRACE`]. A lease
//! of an hour still ends if the journal stalls every few minutes. Only a journal that stalls more
//! often than every [`GRACE`] keeps all leases alive.
//!
//! *Proof.* An *own entry* is an entry that this adapter sent. The clock runs while the last
//! applied own entry was sent less than two seconds ago. `confirmed` is the clock's reading at the
//! moment when that entry was sent. An expiry is proposed only for a lease that ends at or before
//! `confirmed`. At an interruption the clock is set back to `confirmed`, so that no part of the
//! interruption counts (condition 1). The clock then proposes nothing until `confirmed` has risen
//! by [`GRACE`] (condition 2). Each lease ends at a fixed reading, so setting the clock back can
//! only make it last longer. A tick advances the clock by at most a second, so a pause of the
//! process does not count, either.
//!
//! An idle adapter writes an entry only once a second, so `confirmed` may lag a second behind the
//! clock. If a proposal is due by the clock's reading, but not yet by `confirmed`, the clock asks
//! for an extra entry, which advances `confirmed`.
//!
//! This module does no I/O. The caller passes in the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proto::Position;
use tokio::time::Instant;

use etcd_state::command::Command;

/// Shortest interval between two ticks.
pub const TICK: Duration = Duration::from_millis(100);
/// The clock stops once the last applied own entry was sent this long ago. If this adapter's
/// entries do not reach the journal, renewals may not reach it either.
const OWN_ENTRY_WITHIN: Duration = Duration::from_secs(2);
/// Time that one tick adds at most, however late it comes.
const TICK_COUNTS_MAX: Duration = Duration::from_secs(1);
/// Time after an interruption in which no lease expires. An owner whose renewal was lost repeats it
/// after half a second, perhaps on a new connection to another adapter.
pub const GRACE: Duration = Duration::from_secs(5);
/// Extra time that an adapter waits before it proposes an expiry, if it is not the leader. So it
/// proposes only the expiries that the leader missed.
const OTHERS_WAIT: Duration = Duration::from_secs(1);
/// Time after which a proposal that had no effect is made again.
const PROPOSE_AGAIN: Duration = Duration::from_secs(3);
/// Maximum number of expiries that one tick proposes: a thousand a second, as in etcd.
const EXPIRE_MAX: usize = 100;
/// Time without an entry of the leader after which another adapter takes its place. The leader has
/// then missed a status report by a whole second. No lease waits for this ([`OTHERS_WAIT`]).
const LEADER_SILENT_MAX: Duration = Duration::from_secs(2);

struct Timer {
    ttl: Duration,
    renewed_at: Position,
    ends: Duration,
    /// The reading at which the expiry is proposed next: first `ends`, and later the time of each
    /// retry. The lease is listed under this reading in `LeaseClock::order`.
    due: Duration,
}

struct Contact {
    last_entry: Position,
    since: Duration,
    /// Whether the producer has written an entry since the last interruption.
    has_written: bool,
}

/// Times the leases, and the silence of producers, by this adapter's own clock.
pub struct LeaseClock {
    /// The clock's reading at the last tick. A reading is the time that this clock has counted
    /// since it was created.
    now: Duration,
    last_tick: Instant,
    /// The reading at the moment when the last applied own entry was sent.
    confirmed: Duration,
    /// The clock is stopped, because this adapter's last applied entry is too old.
    stopped: bool,
    /// The reading before which nothing expires.
    quiet_until: Duration,
    leases: BTreeMap<i64, Timer>,
    /// Leases, ordered by the reading at which their expiry is proposed next.
    order: BTreeSet<(Duration, i64)>,
    contacts: BTreeMap<Position, Contact>,
    silent_max: Duration,
    /// The producer that leads the adapters. `None` if this adapter leads.
    leader: Option<Position>,
}

/// The actions that are due after a tick.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DueActions {
    pub proposals: Vec<Command>,
    /// Another adapter leads, and has written nothing for too long.
    pub leader_is_silent: bool,
    /// More proposals may be due. To find out, the clock needs this adapter to send an entry now
    /// and apply it.
    pub needs_entry: bool,
}

impl LeaseClock {
    /// The clock proposes `Gone` for a producer that writes nothing for `silent_max`.
    pub fn new(now: Instant, silent_max: Duration) -> Self {
        LeaseClock {
            now: Duration::ZERO,
            last_tick: now,
            confirmed: Duration::ZERO,
            stopped: false,
            quiet_until: Duration::ZERO,
            leases: BTreeMap::new(),
            order: BTreeSet::new(),
            contacts: BTreeMap::new(),
            silent_max,
            leader: None,
        }
    }

    /// The lease was granted, or renewed, by the entry at this position, which was applied `now`.
    pub fn on_renewal(&mut self, id: i64, ttl_seconds: i64, renewed_at: Position, now: Instant) {
        self.remove_lease(id);
        let ttl = Duration::from_secs(u64::try_from(ttl_seconds).unwrap_or(0));
        let ends = self.reading(now) + ttl;
        self.order.insert((ends, id));
        self.leases.insert(
            id,
            Timer {
                ttl,
                renewed_at,
                ends,
                due: ends,
            },
        );
    }

    pub fn remove_lease(&mut self, id: i64) {
        if let Some(timer) = self.leases.remove(&id) {
            self.order.remove(&(timer.due, id));
        }
    }

    /// The clock's reading at `now`. Includes the time since the last tick. Otherwise the next tick
    /// would charge that time to a lease that begins only at `now`.
    fn reading(&self, now: Instant) -> Duration {
        self.now
            + now
                .saturating_duration_since(self.last_tick)
                .min(TICK_COUNTS_MAX)
    }

    /// An entry of this producer was applied `now`.
    pub fn on_entry(&mut self, producer: Position, last_entry: Position, now: Instant) {
        self.contacts.insert(
            producer,
            Contact {
                last_entry,
                since: self.reading(now),
                has_written: true,
            },
        );
    }

    /// Starts to time the silence of a producer that the state lists, but from which this clock has
    /// seen no entry yet.
    pub fn expect_producer(&mut self, producer: Position, last_entry: Position) {
        self.contacts.insert(
            producer,
            Contact {
                last_entry,
                since: self.now,
                has_written: false,
            },
        );
    }

    /// This producer is gone.
    pub fn remove_producer(&mut self, producer: Position) {
        self.contacts.remove(&producer);
    }

    /// How long ago the last entry of this producer was applied, in time of this clock. `None` if
    /// no entry of it was applied since the last interruption.
    pub fn silent_for(&self, producer: Position) -> Option<Duration> {
        self.contacts
            .get(&producer)
            .filter(|contact| contact.has_written)
            .map(|contact| self.now.saturating_sub(contact.since))
    }

    /// The remaining time of a lease, in whole seconds. It is zero or negative once a full TTL has
    /// passed.
    pub fn remaining(&self, id: i64, now: Instant) -> Option<i64> {
        let timer = self.leases.get(&id)?;
        let reading = self.reading(now);
        let ends = timer.ends.max(self.quiet_until);
        Some(match ends.checked_sub(reading) {
            Some(left) => left.min(timer.ttl).as_secs() as i64,
            None => -((reading - ends).as_secs() as i64),
        })
    }

    /// Returns up to `most` leases whose ID is at least `from`, each with the clock's reading at
    /// which it ends.
    pub fn ends(&self, from: i64, most: usize) -> Vec<(Duration, i64)> {
        self.leases
            .range(from..)
            .take(most)
            .map(|(id, timer)| (timer.ends, *id))
            .collect()
    }

    /// Advances the clock, and returns what is due. `last_own_entry` is the time at which the last
    /// applied own entry was sent. `leader` is the producer that leads, or `None` if this adapter
    /// does.
    pub fn tick(
        &mut self,
        now: Instant,
        last_own_entry: Option<Instant>,
        leader: Option<Position>,
    ) -> DueActions {
        let elapsed = now
            .saturating_duration_since(self.last_tick)
            .min(TICK_COUNTS_MAX);
        self.last_tick = now;
        // The clock stands still until this adapter has applied one of its own entries, so every
        // lease keeps its full TTL.
        let Some(last_own_entry) = last_own_entry else {
            return DueActions::default();
        };
        let age = now.saturating_duration_since(last_own_entry);
        if age >= OWN_ENTRY_WITHIN {
            self.stopped = true;
            return DueActions::default();
        }
        if std::mem::take(&mut self.stopped) {
            self.on_interruption(now);
            return DueActions::default();
        }
        self.now += elapsed;
        self.confirmed = self.confirmed.max(self.now.saturating_sub(age));
        self.leader = leader;
        let mut proposals = self.expired();
        proposals.extend(self.silent());
        let is_due = |at: Option<Duration>, reading: Duration| at.is_some_and(|at| at <= reading);
        let silent_at = self.leader_silent_at();
        let ends_at = self.next_end();
        let leader_is_silent = is_due(silent_at, self.confirmed);
        let needs_entry = [silent_at, ends_at]
            .into_iter()
            .any(|at| is_due(at, self.now) && !is_due(at, self.confirmed));
        DueActions {
            proposals,
            leader_is_silent,
            needs_entry,
        }
    }

    /// Time from the tick at `now` to the next one: until a proposal is due, or until the clock
    /// would have to stop. It is at most half of what a tick can count, so that a late tick loses
    /// no time. That is less than any TTL, so a new lease cannot end before the next tick.
    pub fn pause(&self, now: Instant, last_own_entry: Option<Instant>) -> Duration {
        let until_due = [self.next_end(), self.leader_silent_at()]
            .into_iter()
            .flatten()
            .map(|due| due.saturating_sub(self.now));
        let until_stop =
            last_own_entry.map(|sent| (sent + OWN_ENTRY_WITHIN).saturating_duration_since(now));
        until_due
            .chain(until_stop)
            .fold(TICK_COUNTS_MAX / 2, Duration::min)
            .max(TICK)
    }

    /// Called when an interruption has ended: an outage is over, or another node leads the journal
    /// now. Sets the clock back instead of extending each lease, because apply waits for this call,
    /// and there may be many leases.
    pub fn on_interruption(&mut self, now: Instant) {
        self.now = self.confirmed;
        self.last_tick = now;
        self.quiet_until = self.now + GRACE;
        self.contacts
            .values_mut()
            .for_each(|contact| (contact.since, contact.has_written) = (self.now, false));
    }

    /// The reading at which this adapter proposes the next expiry.
    fn next_end(&self) -> Option<Duration> {
        let wait = if self.leader.is_none() {
            Duration::ZERO
        } else {
            OTHERS_WAIT
        };
        self.order
            .first()
            .map(|(due, _)| (*due).max(self.quiet_until) + wait)
    }

    fn leader_silent_at(&self) -> Option<Duration> {
        Some(self.contacts.get(&self.leader?)?.since + LEADER_SILENT_MAX)
    }

    fn expired(&mut self) -> Vec<Command> {
        let mut proposals = Vec::new();
        while proposals.len() < EXPIRE_MAX && self.next_end().is_some_and(|at| at <= self.confirmed)
        {
            let Some((_, id)) = self.order.pop_first() else {
                break;
            };
            let again = self.now + PROPOSE_AGAIN;
            self.order.insert((again, id));
            let timer = self
                .leases
                .get_mut(&id)
                .expect("every ID in `order` is in `leases`");
            timer.due = again;
            proposals.push(Command::Expire {
                lease: id,
                renewed_at: timer.renewed_at,
            });
        }
        proposals
    }

    fn silent(&mut self) -> Vec<Command> {
        let confirmed = self.confirmed;
        let silent_max = self.silent_max;
        let mut proposals = Vec::new();
        for (producer, contact) in &mut self.contacts {
            if confirmed.saturating_sub(contact.since) >= silent_max {
                proposals.push(Command::Gone {
                    producer: *producer,
                    last_entry: contact.last_entry,
                });
                // Move `since` so that the silence reaches `silent_max` again after
                // `PROPOSE_AGAIN`. `Gone` is then proposed again, if the producer still exists.
                contact.since = (confirmed + PROPOSE_AGAIN).saturating_sub(silent_max);
            }
        }
        proposals
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::SILENT_MAX;

    const MINUTE: f64 = 60.0;
    const LEADER: Position = Position(3);

    /// The clock of an adapter that leads, and writes an entry once a second and whenever the clock
    /// asks for one.
    struct World {
        clock: LeaseClock,
        time: Instant,
        entry: Instant,
        leader: Option<Position>,
    }

    impl World {
        fn new() -> World {
            let time = Instant::now();
            let mut world = World {
                clock: LeaseClock::new(time, SILENT_MAX),
                time,
                entry: time,
                leader: None,
            };
            world.advance(0.0);
            world
        }

        /// Ticks for this long, while this adapter's entries reach the journal.
        fn advance(&mut self, seconds: f64) -> Vec<Command> {
            self.run(seconds, true)
        }

        fn outage(&mut self, seconds: f64) -> Vec<Command> {
            self.run(seconds, false)
        }

        fn run(&mut self, seconds: f64, entries: bool) -> Vec<Command> {
            let mut proposed = Vec::new();
            let end = self.time + Duration::from_secs_f64(seconds);
            while self.time <= end {
                proposed.extend(self.tick(entries).proposals);
            }
            proposed
        }

        fn tick(&mut self, entries: bool) -> DueActions {
            let due = self.clock.tick(self.time, Some(self.entry), self.leader);
            if entries && (due.needs_entry || self.time - self.entry >= Duration::from_secs(1)) {
                self.entry = self.time;
            }
            self.time += TICK;
            due
        }

        fn renew(&mut self, lease: i64, ttl: i64) -> Instant {
            self.clock.on_renewal(lease, ttl, Position(10), self.time);
            self.time
        }

        /// Ticks until something is proposed, and returns how long after `begun` that is.
        fn lived(&mut self, begun: Instant) -> Duration {
            while self.tick(true).proposals.is_empty() {}
            self.time - TICK - begun
        }
    }

    fn expire(lease: i64, renewed_at: u64) -> Command {
        Command::Expire {
            lease,
            renewed_at: Position(renewed_at),
        }
    }

    fn assert_between(lived: Duration, least: f64, most: f64) {
        assert!(
            (least..most).contains(&lived.as_secs_f64()),
            "it ended after {lived:?}"
        );
    }

    #[tokio::test]
    async fn a_lease_ends_a_full_ttl_after_its_last_renewal_and_names_it() {
        let mut world = World::new();
        world.clock.on_renewal(1, 5, Position(10), world.time);
        assert_eq!(world.advance(4.0), []);
        world.clock.on_renewal(1, 5, Position(20), world.time);
        assert_eq!(world.advance(4.0), []);
        assert_eq!(world.advance(1.5), [expire(1, 20)]);
        assert!(world.clock.remaining(1, world.time).unwrap() <= 0);
    }

    /// The loop varies the moment of the renewal, because the limit must hold wherever the renewal
    /// falls between two ticks, and between two entries of an idle adapter.
    #[tokio::test]
    async fn ls_8_a_lease_of_two_seconds_ends_within_two_and_a_half() {
        let mut world = World::new();
        for millis in (0..1000).step_by(37) {
            world.advance(3.0);
            let renewed =
                world.time - TICK + Duration::from_millis(millis % TICK.as_millis() as u64);
            world.clock.on_renewal(1, 2, Position(10), renewed);
            assert_between(world.lived(renewed), 2.0, 2.5);
            world.clock.remove_lease(1);
        }
    }

    #[tokio::test]
    async fn the_clock_ticks_often_only_while_something_is_due() {
        let mut world = World::new();
        let pause = |world: &World, age: u64| {
            let sent = world.time - Duration::from_millis(age);
            world.clock.pause(world.time, Some(sent)).as_millis()
        };
        world.renew(1, 60);
        assert_eq!(pause(&world, 1000), 500);
        assert_eq!(pause(&world, 1700), 300, "an interruption is not missed");
        world.renew(2, 2);
        world.advance(1.75);
        assert_eq!(pause(&world, 0), 300);
        world.advance(0.25);
        assert_eq!(pause(&world, 0), 100);
    }

    /// The delay lets the leader go first, so that most expiries are proposed only once.
    #[tokio::test]
    async fn followers_propose_an_expiry_a_second_later() {
        let mut world = World::new();
        world.leader = Some(LEADER);
        let renewed = world.renew(1, 5);
        assert_between(world.lived(renewed), 6.0, 6.5);
    }

    #[tokio::test]
    async fn ls_5_the_remaining_time_is_below_the_ttl_at_once() {
        let mut world = World::new();
        let granted = world.renew(1, 60);
        assert_eq!(
            world.clock.remaining(1, granted + Duration::from_micros(1)),
            Some(59)
        );
        world.outage(MINUTE);
        world.advance(1.0);
        world.clock.on_renewal(2, 2, Position(20), world.time);
        world.advance(3.0);
        let left = [1, 2].map(|lease| world.clock.remaining(lease, world.time).unwrap());
        assert!((50..60).contains(&left[0]) && left[1] == 0, "{left:?}");
    }

    #[tokio::test]
    async fn ls_9_no_lease_expires_while_renewals_are_blocked() {
        let mut world = World::new();
        let renewed = world.renew(1, 3);
        assert_eq!(world.advance(1.0), []);
        assert_eq!(world.outage(MINUTE), []);
        assert_between(
            world.lived(renewed),
            MINUTE + 1.0 + GRACE.as_secs_f64(),
            MINUTE + 2.0 + GRACE.as_secs_f64(),
        );
    }

    #[tokio::test]
    async fn an_interruption_delays_a_lease_by_its_own_length() {
        let mut world = World::new();
        let renewed = world.renew(1, 60);
        world.advance(10.0);
        world.outage(MINUTE);
        assert_between(world.lived(renewed), 2.0 * MINUTE, 2.0 * MINUTE + 1.5);
    }

    /// Kubernetes gives its Event objects leases of an hour. If frequent stalls kept these leases
    /// alive, the events would fill the store.
    #[tokio::test]
    async fn a_long_lease_ends_although_the_journal_stalls_often() {
        let mut world = World::new();
        let renewed = world.renew(1, 3600);
        let lived = |world: &World| world.time - renewed;
        while world
            .tick(lived(&world).as_secs() % 600 < 597)
            .proposals
            .is_empty()
        {}
        assert_between(lived(&world), 3600.0, 3630.0);
    }

    /// A failover shorter than two seconds does not stop the clock. It must still count as an
    /// interruption, because it may have held up a renewal at another adapter.
    #[tokio::test]
    async fn no_lease_expires_right_after_a_journal_failover() {
        let mut world = World::new();
        world.renew(1, 2);
        assert_eq!(world.advance(0.5), []);
        assert_eq!(world.outage(1.0), []);
        let led = world.time;
        world.clock.on_interruption(led);
        assert_between(
            world.lived(led),
            GRACE.as_secs_f64(),
            GRACE.as_secs_f64() + 0.5,
        );
    }

    #[tokio::test]
    async fn ls_13_a_stopped_process_counts_one_second_at_most() {
        let mut world = World::new();
        world.renew(1, 10);
        world.advance(1.0);
        world.time += Duration::from_secs(60);
        assert_eq!(world.advance(7.0), []);
    }

    /// Many leases may end at once, for example with all pods of a Kubernetes node. The rate of
    /// expiries is limited, so that other clients can write meanwhile.
    #[tokio::test]
    async fn ls_8_a_thousand_leases_expire_in_a_second() {
        let mut world = World::new();
        (0..1200).for_each(|id| world.clock.on_renewal(id, 2, Position(10), world.time));
        assert_eq!(world.advance(1.9), []);
        while world.tick(true).proposals.is_empty() {}
        let ended = world.advance(0.75).len();
        assert!(
            (700..=900).contains(&ended),
            "{ended} in three quarters of a second"
        );
    }

    #[tokio::test]
    async fn a_proposal_without_effect_is_made_again() {
        let mut world = World::new();
        world.renew(1, 2);
        assert_eq!(world.advance(6.5), [expire(1, 10), expire(1, 10)]);
        world.clock.remove_lease(1);
        assert_eq!(world.advance(10.0), []);
        assert_eq!(world.clock.remaining(1, world.time), None);
    }

    #[tokio::test]
    async fn a_silent_adapter_is_proposed_as_gone() {
        let mut world = World::new();
        world.clock.on_entry(Position(3), Position(7), world.time);
        assert_eq!(world.advance(29.0), []);
        assert_eq!(
            world.advance(2.0),
            [Command::Gone {
                producer: Position(3),
                last_entry: Position(7)
            }]
        );
        world.clock.on_entry(Position(3), Position(9), world.time);
        assert_eq!(world.advance(20.0), []);
        assert_eq!(world.outage(60.0), [], "no entry arrives in an outage");
    }

    /// How long after its last entry the leader counts as silent.
    fn silent_after(world: &mut World) -> Duration {
        let last = world.time;
        while !world.tick(true).leader_is_silent {}
        world.time - TICK - last
    }

    #[tokio::test]
    async fn cl_6_only_a_dead_leader_is_found_silent_after_two_seconds() {
        let mut world = World::new();
        world.leader = Some(LEADER);
        for _ in 0..100 {
            world.clock.on_entry(LEADER, Position(7), world.time);
            for _ in 0..15 {
                assert!(!world.tick(true).leader_is_silent, "it writes often enough");
            }
        }
        world.clock.on_entry(LEADER, Position(7), world.time);
        assert_between(silent_after(&mut world), 2.0, 2.25);
        // The next adapter leads, and has written nothing for a while.
        let next = Position(5);
        world.clock.on_entry(next, Position(8), world.time);
        world.advance(0.9);
        world.leader = Some(next);
        assert_between(silent_after(&mut world), 1.0, 1.25);
    }

    /// After an outage, every adapter needs a moment to write its next entry. The leader must not
    /// count as silent in that moment.
    #[tokio::test]
    async fn a_journal_outage_silences_no_leader() {
        let mut world = World::new();
        world.leader = Some(LEADER);
        world.clock.on_entry(LEADER, Position(7), world.time);
        world.outage(30.0);
        (0..20).for_each(|_| assert!(!world.tick(true).leader_is_silent));
    }
}
