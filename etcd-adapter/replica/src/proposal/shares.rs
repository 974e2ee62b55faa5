//! Fair queuing between partitions: each partition's share of the write path.
//!
//! Commands are sent and applied in order, so a command waits for all bytes that are in flight
//! (admitted, and not yet applied or dropped). [`WriteShares`] keeps those few. A partition's
//! further commands wait in its own queue, where they delay no other partition, and are refused if
//! that queue is full (backpressure).
//!
//! Small commands have a queue of their own in each partition, so that a flood of large ones neither
//! refuses nor holds up another client's lock.
//!
//! The essential partitions form one class, and all others a second. Each class has its own limits
//! for bytes in flight and in queues, so no flood of ordinary commands can use the reserve of the
//! essential ones. Within a class, partitions take turns (round robin).
//!
//! A store without partitions has two shares: [`WriteShareId::Renewals`] is essential, and
//! [`WriteShareId::Store`] is ordinary. Below, each [`WriteShareId`] counts as a partition.
//!
//! This module does no I/O, reads no clock, and does not know the table. A partition has state only
//! while it has commands. So a change of the table needs no step here: each command returns its
//! bytes to the share under which it was admitted.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use etcd_memory::requests::SMALL_BYTES;

use crate::partitions::{EVENTS, PARTITION_BYTES_MAX};

/// The same limit for a share that yields, while essential commands are in flight. Their latency
/// grows with the bytes ahead of them.
const YIELDING_BYTES_MAX: usize = 256 << 10;
/// No turn begins while a class has this many bytes in flight. So a class exceeds that amount by at
/// most one turn.
const CLASS_BYTES_MAX: usize = 4 * PARTITION_BYTES_MAX;
/// Bytes that a queued command counts beside its own, for the memory of its call.
const CALL_BYTES: usize = 2 << 10;
/// A command of at most this many bytes is small. That covers locks, leases and deletions.
const SMALL_COMMAND_BYTES: usize = 4 << 10;

/// The share of the write path that a command uses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteShareId {
    /// The lease renewals of a store without partitions.
    Renewals,
    /// All other commands of a store without partitions.
    Store,
    /// The commands of one partition.
    Partition { name: Arc<str>, is_essential: bool },
    /// The grants, renewals and revocations of one user without the role `root`. They need no
    /// permission on a key, so they must not use an essential share.
    TenantLeases { user: Arc<str> },
}

impl WriteShareId {
    fn is_essential(&self) -> bool {
        match self {
            WriteShareId::Renewals => true,
            WriteShareId::Store | WriteShareId::TenantLeases { .. } => false,
            WriteShareId::Partition { is_essential, .. } => *is_essential,
        }
    }

    /// Whether this is one of the two shares of a store without partitions.
    pub(super) fn is_of_store(&self) -> bool {
        matches!(self, WriteShareId::Renewals | WriteShareId::Store)
    }

    /// Bytes that a command of `bytes` counts in a queue. The queues are small, so that a flood
    /// leaves its connection the memory for lease renewals, and other partitions the memory for
    /// large requests. Without partitions a large command need not count, because its request has
    /// waited for a reservation, and takes nothing from its connection.
    pub(super) fn queued_bytes(&self, bytes: usize) -> usize {
        if self.is_of_store() && bytes > SMALL_BYTES {
            0
        } else {
            bytes
        }
    }

    /// Bytes that this partition may have in flight.
    fn limit(&self, has_essential_in_flight: bool) -> usize {
        if has_essential_in_flight && self.yields() {
            YIELDING_BYTES_MAX
        } else {
            PARTITION_BYTES_MAX
        }
    }

    /// Only events yield among partitions, because a large cluster always renews some node's lease,
    /// and would otherwise commit only a few large pods with each sync. A store without partitions
    /// yields, because only the renewals of etcd's own leases are essential there.
    fn yields(&self) -> bool {
        match self {
            WriteShareId::Store => true,
            WriteShareId::Partition { name, is_essential } => !is_essential && &**name == EVENTS,
            WriteShareId::Renewals | WriteShareId::TenantLeases { .. } => false,
        }
    }

    fn held_bytes(&self, bytes: usize) -> usize {
        self.queued_bytes(bytes) + CALL_BYTES
    }
}

/// The outcome of [`WriteShares::offer`].
#[derive(Debug, PartialEq, Eq)]
pub enum ShareAdmission<T> {
    /// The command is in flight until [`WriteShares::release`].
    Admitted(T),
    /// The command waits for [`WriteShares::admit`]. The number is its ticket, for
    /// [`WriteShares::withdraw`].
    Queued(u64),
    Refused(T),
}

/// The bytes in flight and the queued commands of all partitions. `T` is a command.
pub struct WriteShares<T> {
    /// Bytes that the queues of one class may hold together.
    queued_bytes_max: usize,
    /// Indexed by [`WriteShareId::is_essential`].
    classes: [Class<T>; 2],
    tickets: u64,
}

struct Class<T> {
    partitions: BTreeMap<WriteShareId, Partition<T>>,
    /// The partitions that wait for a turn. A partition with queued commands is here, unless it is
    /// at its own limit. It then has bytes in flight, and their release brings it back.
    turns: VecDeque<WriteShareId>,
    in_flight: usize,
    queued: usize,
}

struct Partition<T> {
    in_flight: usize,
    small: Queue<T>,
    large: Queue<T>,
    /// Bytes of small commands that may overtake the next large one. Each large command grants its
    /// own size, so a flood of small ones leaves the large ones half of the bytes.
    may_overtake: usize,
    awaits_turn: bool,
}

struct Queue<T> {
    /// The waiting commands and their bytes, by ticket.
    commands: BTreeMap<u64, (usize, T)>,
    /// The sum of [`WriteShareId::held_bytes`] over the commands.
    held: usize,
}

impl<T> Queue<T> {
    fn new() -> Self {
        Queue {
            commands: BTreeMap::new(),
            held: 0,
        }
    }

    /// The ticket and the bytes of the oldest command.
    fn first(&self) -> Option<(u64, usize)> {
        let (ticket, (bytes, _)) = self.commands.first_key_value()?;
        Some((*ticket, *bytes))
    }

    fn remove(&mut self, share: &WriteShareId, ticket: u64) -> Option<(usize, T)> {
        let (bytes, command) = self.commands.remove(&ticket)?;
        self.held -= share.held_bytes(bytes);
        Some((bytes, command))
    }
}

impl<T> Partition<T> {
    fn new() -> Self {
        Partition {
            in_flight: 0,
            small: Queue::new(),
            large: Queue::new(),
            may_overtake: 0,
            awaits_turn: false,
        }
    }

    fn has_room(&self, bytes: usize, limit: usize) -> bool {
        self.in_flight == 0 || self.in_flight + bytes <= limit
    }

    fn queued_commands(&self) -> usize {
        self.small.commands.len() + self.large.commands.len()
    }

    fn has_queued(&self) -> bool {
        self.queued_commands() > 0
    }

    fn is_idle(&self) -> bool {
        self.in_flight == 0 && !self.has_queued() && !self.awaits_turn
    }

    fn queue_for(&mut self, bytes: usize) -> &mut Queue<T> {
        if bytes <= SMALL_COMMAND_BYTES {
            &mut self.small
        } else {
            &mut self.large
        }
    }

    fn remove(&mut self, share: &WriteShareId, ticket: u64) -> Option<(usize, T)> {
        let small = self.small.remove(share, ticket);
        small.or_else(|| self.large.remove(share, ticket))
    }

    /// Puts the next command in flight, if there is room for it. That is the oldest command, unless
    /// a small one may overtake it.
    fn admit_next(&mut self, share: &WriteShareId, limit: usize) -> Option<(usize, T)> {
        let small = self.small.first();
        let oldest = small.into_iter().chain(self.large.first()).min();
        let overtaking = small.filter(|(_, bytes)| *bytes <= self.may_overtake);
        let (ticket, bytes) = overtaking.or(oldest)?;
        if !self.has_room(bytes, limit) {
            return None;
        }
        let admitted = self.remove(share, ticket)?;
        self.in_flight += bytes;
        self.may_overtake = if self.small.commands.is_empty() {
            // Otherwise a trickle of small commands could hold up one that needs the whole limit.
            0
        } else if bytes <= SMALL_COMMAND_BYTES {
            self.may_overtake.saturating_sub(bytes)
        } else {
            bytes
        };
        Some(admitted)
    }
}

impl<T> Class<T> {
    fn new() -> Self {
        Class {
            partitions: BTreeMap::new(),
            turns: VecDeque::new(),
            in_flight: 0,
            queued: 0,
        }
    }

    fn has_room(&self) -> bool {
        self.in_flight < CLASS_BYTES_MAX
    }

    /// Checks that the sums are right, and that every queued command will get a turn.
    fn assert_invariants(&self) {
        let mut in_flight = 0;
        let mut queued = 0;
        let mut turns = 0;
        for partition in self.partitions.values() {
            debug_assert!(
                partition.awaits_turn || partition.in_flight > 0,
                "a partition is idle, or nothing will give it a turn"
            );
            in_flight += partition.in_flight;
            queued += partition.small.held + partition.large.held;
            turns += usize::from(partition.awaits_turn);
        }
        debug_assert_eq!(self.in_flight, in_flight);
        debug_assert_eq!(self.queued, queued);
        debug_assert_eq!(self.turns.len(), turns);
    }

    /// Changes a partition. Then lines it up for a turn if it has queued commands, or forgets it if
    /// it is idle.
    fn change<R>(
        &mut self,
        share: &WriteShareId,
        change: impl FnOnce(&mut Partition<T>) -> R,
    ) -> Option<R> {
        let partition = self.partitions.get_mut(share)?;
        let result = change(partition);
        if partition.is_idle() {
            self.partitions.remove(share);
        } else if partition.has_queued() && !partition.awaits_turn {
            partition.awaits_turn = true;
            self.turns.push_back(share.clone());
        }
        Some(result)
    }
}

impl<T> WriteShares<T> {
    pub fn new(queued_bytes_max: usize) -> Self {
        WriteShares {
            queued_bytes_max,
            classes: [Class::new(), Class::new()],
            tickets: 0,
        }
    }

    fn has_essential_in_flight(&self) -> bool {
        let [_, essential] = &self.classes;
        essential.in_flight > 0
    }

    /// Admits, queues or refuses a command of `bytes`, which must not be 0.
    ///
    /// A queue may hold as many bytes as its class has left (a dynamic threshold). So one
    /// flood takes half of the space, and any number of floods leave a newcomer as much as each of
    /// them has. An empty queue takes any command.
    pub fn offer(&mut self, share: &WriteShareId, bytes: usize, command: T) -> ShareAdmission<T> {
        debug_assert!(
            bytes > 0,
            "a command of no bytes would leave its partition idle"
        );
        let limit = share.limit(self.has_essential_in_flight());
        let class = &mut self.classes[usize::from(share.is_essential())];
        let has_turn = class.turns.is_empty() && class.has_room();
        let partition = class
            .partitions
            .entry(share.clone())
            .or_insert_with(Partition::new);
        let is_first = !partition.has_queued();
        if has_turn && is_first && partition.has_room(bytes, limit) {
            partition.in_flight += bytes;
            class.in_flight += bytes;
            return ShareAdmission::Admitted(command);
        }
        let held = share.held_bytes(bytes);
        let queue = partition.queue_for(bytes);
        if !queue.commands.is_empty()
            && queue.held + held > self.queued_bytes_max.saturating_sub(class.queued)
        {
            return ShareAdmission::Refused(command);
        }
        self.tickets += 1;
        queue.commands.insert(self.tickets, (bytes, command));
        queue.held += held;
        if is_first && !partition.awaits_turn {
            partition.awaits_turn = true;
            class.turns.push_back(share.clone());
        }
        class.queued += held;
        ShareAdmission::Queued(self.tickets)
    }

    /// Whether [`WriteShares::admit`] has a turn to give.
    pub fn is_due(&self) -> bool {
        self.classes
            .iter()
            .any(|class| !class.turns.is_empty() && class.has_room())
    }

    /// Gives partitions their turns, the essential ones first. Returns the commands that are now in
    /// flight, with their bytes. In its turn, a partition fills its whole limit, so that small
    /// commands get as many bytes as large ones.
    pub fn admit(&mut self) -> Vec<(WriteShareId, usize, T)> {
        let mut admitted = Vec::new();
        for is_essential in [true, false] {
            let has_essential_in_flight = self.has_essential_in_flight();
            let class = &mut self.classes[usize::from(is_essential)];
            while class.has_room()
                && let Some(share) = class.turns.pop_front()
            {
                let partition = class
                    .partitions
                    .get_mut(&share)
                    .expect("a partition that awaits a turn is not idle");
                partition.awaits_turn = false;
                let limit = share.limit(has_essential_in_flight);
                while let Some((bytes, command)) = partition.admit_next(&share, limit) {
                    class.queued -= share.held_bytes(bytes);
                    class.in_flight += bytes;
                    admitted.push((share.clone(), bytes, command));
                }
                if partition.is_idle() {
                    class.partitions.remove(&share);
                }
            }
            if cfg!(debug_assertions) {
                class.assert_invariants();
            }
        }
        admitted
    }

    /// Returns the bytes of an admitted command, because it was applied or dropped.
    pub fn release(&mut self, share: &WriteShareId, bytes: usize) {
        let class = &mut self.classes[usize::from(share.is_essential())];
        class.in_flight -= bytes;
        class
            .change(share, |partition| partition.in_flight -= bytes)
            .expect("it has bytes in flight");
    }

    /// Takes a command out of its queue. Returns `None` if it is no longer there.
    pub fn withdraw(&mut self, share: &WriteShareId, ticket: u64) -> Option<T> {
        let class = &mut self.classes[usize::from(share.is_essential())];
        let take = |partition: &mut Partition<T>| partition.remove(share, ticket);
        let (bytes, command) = class.change(share, take)??;
        class.queued -= share.held_bytes(bytes);
        Some(command)
    }

    /// Takes all commands out of all queues.
    pub fn withdraw_all(&mut self) -> Vec<T> {
        let mut commands = Vec::new();
        for class in &mut self.classes {
            class.turns.clear();
            class.queued = 0;
            class.partitions.retain(|_, partition| {
                for queue in [&mut partition.small, &mut partition.large] {
                    let queue = std::mem::replace(queue, Queue::new());
                    commands.extend(queue.commands.into_values().map(|(_, command)| command));
                }
                partition.awaits_turn = false;
                !partition.is_idle()
            });
        }
        commands
    }

    /// The number of queued commands.
    pub fn queued_commands(&self) -> usize {
        self.classes
            .iter()
            .flat_map(|class| class.partitions.values())
            .map(Partition::queued_commands)
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const KIB: usize = 1 << 10;
    const MIB: usize = 1 << 20;
    const PARTITIONS_AT_ONCE: usize = CLASS_BYTES_MAX / PARTITION_BYTES_MAX;

    fn ordinary(name: impl ToString) -> WriteShareId {
        WriteShareId::Partition {
            name: name.to_string().into(),
            is_essential: false,
        }
    }

    fn essential(name: impl ToString) -> WriteShareId {
        WriteShareId::Partition {
            name: name.to_string().into(),
            is_essential: true,
        }
    }

    /// Offers commands until one is refused. Returns how many were admitted, and how many queued.
    fn flood(shares: &mut WriteShares<()>, share: &WriteShareId, bytes: usize) -> (usize, usize) {
        let mut admitted = 0;
        let mut queued = 0;
        loop {
            match shares.offer(share, bytes, ()) {
                ShareAdmission::Admitted(()) => admitted += 1,
                ShareAdmission::Queued(_) => queued += 1,
                ShareAdmission::Refused(()) => return (admitted, queued),
            }
        }
    }

    #[test]
    fn a_flood_gets_one_mebibyte_and_half_of_the_queue() {
        let mut shares = WriteShares::new(36 * MIB);
        assert_eq!(
            flood(&mut shares, &ordinary("events"), 16 * KIB),
            (64, 1024)
        );
        assert!(shares.admit().is_empty() && !shares.is_due());
        assert_eq!(
            shares.offer(&ordinary("pods"), KIB, ()),
            ShareAdmission::Admitted(())
        );
        shares.release(&ordinary("events"), 16 * KIB);
        assert!(shares.is_due());
        assert_eq!(shares.admit(), [(ordinary("events"), 16 * KIB, ())]);
    }

    #[test]
    fn without_partitions_a_burst_of_large_commands_waits() {
        let mut shares = WriteShares::new(4 * MIB);
        for _ in 0..100 {
            let offer = shares.offer(&WriteShareId::Store, MIB, ());
            assert_ne!(offer, ShareAdmission::Refused(()));
        }
    }

    #[test]
    fn events_yield_to_essential_commands_but_pods_do_not() {
        let admitted_beside_a_lease = |share: WriteShareId| {
            let mut shares = WriteShares::new(MIB);
            let lease = shares.offer(&essential("leases"), KIB, ());
            assert_eq!(lease, ShareAdmission::Admitted(()));
            flood(&mut shares, &share, 16 * KIB).0
        };
        assert_eq!(admitted_beside_a_lease(ordinary("events")), 16);
        assert_eq!(admitted_beside_a_lease(WriteShareId::Store), 16);
        assert_eq!(admitted_beside_a_lease(ordinary("pods")), 64);
        assert_eq!(admitted_beside_a_lease(essential("nodes")), 64);
    }

    #[test]
    fn a_thousand_floods_leave_the_essential_reserve() {
        let mut shares = WriteShares::new(32 * MIB);
        let admitted: usize = (0..1000)
            .map(|name| flood(&mut shares, &ordinary(name), 64 * KIB).0)
            .sum();
        assert!((admitted + shares.admit().len()) * 64 * KIB <= (PARTITIONS_AT_ONCE + 1) * MIB);
        assert_eq!(
            flood(&mut shares, &essential("leases"), 2 * KIB),
            (512, 4096)
        );
    }

    #[test]
    fn each_of_a_thousand_partitions_gets_a_largest_request_in_turn() {
        let mut shares = WriteShares::new(MIB);
        let mut in_flight = VecDeque::new();
        let mut offer = |shares: &mut WriteShares<()>, share: WriteShareId| match shares.offer(
            &share,
            2 * MIB,
            (),
        ) {
            ShareAdmission::Admitted(()) => in_flight.push_back(share),
            offer => assert!(matches!(offer, ShareAdmission::Queued(_))),
        };
        (0..1000).for_each(|name| offer(&mut shares, ordinary(name)));
        // Every partition offers its next command at once, and yet no partition overtakes another.
        for applied in 0..3000 {
            let share = in_flight.pop_front().unwrap();
            assert_eq!(share, ordinary(applied % 1000));
            shares.release(&share, 2 * MIB);
            assert!(matches!(
                shares.offer(&share, 2 * MIB, ()),
                ShareAdmission::Queued(_)
            ));
            in_flight.extend(shares.admit().into_iter().map(|(share, ..)| share));
            assert_eq!(in_flight.len(), 2);
        }
    }

    #[test]
    fn a_turn_gives_small_commands_as_many_bytes_as_large_ones() {
        let mut shares = WriteShares::new(64 * MIB);
        (0..PARTITIONS_AT_ONCE).for_each(|name| {
            assert_eq!(
                shares.offer(&ordinary(name), MIB, ()),
                ShareAdmission::Admitted(())
            )
        });
        assert_eq!(flood(&mut shares, &ordinary("small"), KIB).0, 0);
        shares.release(&ordinary(0), MIB);
        assert_eq!(shares.admit().len(), 1024);
    }

    #[test]
    fn small_commands_do_not_overtake_a_large_one() {
        let mut shares = WriteShares::new(64 * MIB);
        let pods = ordinary("pods");
        assert_eq!(
            shares.offer(&pods, KIB, "first"),
            ShareAdmission::Admitted("first")
        );
        assert_eq!(
            shares.offer(&pods, 2 * MIB, "large"),
            ShareAdmission::Queued(1)
        );
        assert!(shares.admit().is_empty());
        assert_eq!(shares.offer(&pods, KIB, "small"), ShareAdmission::Queued(2));
        assert_eq!(shares.withdraw(&pods, 1), Some("large"));
        assert_eq!(shares.admit(), [(pods, KIB, "small")]);
    }

    #[test]
    fn a_flood_of_large_commands_lets_small_ones_pass() {
        for share in [WriteShareId::Store, ordinary("other")] {
            let mut shares = WriteShares::new(32 * MIB);
            flood(&mut shares, &share, 20 * KIB);
            for _ in 0..100 {
                assert_ne!(shares.offer(&share, KIB, ()), ShareAdmission::Refused(()));
            }
            shares.release(&share, 120 * KIB);
            let admitted = shares.admit();
            let count = |size| admitted.iter().filter(|it| it.1 == size).count();
            assert_eq!((count(KIB), count(20 * KIB)), (60, 3));
        }
    }

    /// The same names occur in both classes, as they do when a new table changes a partition while
    /// its commands wait.
    #[test]
    fn no_order_of_steps_loses_bytes_or_strands_a_command() {
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut shares = WriteShares::new(8 * MIB);
            let mut in_flight = Vec::new();
            let mut tickets = Vec::new();
            let mut queued = 0;
            for step in 0.. {
                let is_ending = step >= 500;
                match rng.random_range(if is_ending { 50..90 } else { 0..100 }) {
                    0..50 => {
                        let is_essential = rng.random_bool(0.3);
                        let share = match rng.random_range(0..8) {
                            0 if is_essential => WriteShareId::Renewals,
                            0 => WriteShareId::Store,
                            1 => WriteShareId::TenantLeases { user: "a".into() },
                            name if is_essential => essential(name),
                            name => ordinary(name),
                        };
                        let bytes = 1usize << rng.random_range(7..22);
                        match shares.offer(&share, bytes, ()) {
                            ShareAdmission::Admitted(()) => in_flight.push((share, bytes, ())),
                            ShareAdmission::Queued(ticket) => {
                                tickets.push((share, ticket));
                                queued += 1;
                            }
                            ShareAdmission::Refused(()) => {}
                        }
                    }
                    50..75 if !in_flight.is_empty() => {
                        let (share, bytes, ()) =
                            in_flight.swap_remove(rng.random_range(0..in_flight.len()));
                        shares.release(&share, bytes);
                    }
                    90..99 if !tickets.is_empty() => {
                        let (share, ticket) =
                            tickets.swap_remove(rng.random_range(0..tickets.len()));
                        queued -= usize::from(shares.withdraw(&share, ticket).is_some());
                    }
                    99 => queued -= shares.withdraw_all().len(),
                    _ => {
                        let admitted = shares.admit();
                        queued -= admitted.len();
                        in_flight.extend(admitted);
                        assert!(!shares.is_due(), "seed {seed}");
                        if is_ending && in_flight.is_empty() {
                            break;
                        }
                    }
                }
                assert_eq!(shares.queued_commands(), queued, "seed {seed}");
            }
            for class in &shares.classes {
                assert_eq!(
                    (class.partitions.len(), class.in_flight, class.queued),
                    (0, 0, 0),
                    "seed {seed}"
                );
            }
        }
    }
}
