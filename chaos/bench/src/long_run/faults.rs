//! The faults that a seed gives. This module does no I/O.
//!
//! The faults come in shuffled decks, so that the first six have every kind. A restart hides a leak,
//! so one machine is spared after the first decks: it is then only frozen and cut off.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use local_cluster::Fault;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

pub const MACHINES: usize = 3;
/// The spared machine. It also serves the API server, so it has the most work.
pub const SPARED: usize = 0;
/// The number of decks in which no machine is spared.
const UNSPARING_DECKS: usize = 4;
/// One in this many decks has a wipe, and the others have a second kill. More wipes would meet the
/// nodes' backoff, which doubles with each admission of the same name.
const WIPE_ONE_IN: usize = 3;
/// The seconds that a fault lasts: from a few elections to more than a controller's lease.
const SECONDS: RangeInclusive<u64> = 2..=20;

/// `Stop` hits the machines in turn, as a rolling restart does.
pub const DECK: [Fault; 6] = [
    Fault::Kill,
    Fault::Freeze,
    Fault::CutOff,
    Fault::Wipe,
    Fault::FillDisk,
    Fault::Stop,
];

fn may_restart(fault: Fault) -> bool {
    !matches!(fault, Fault::Freeze | Fault::CutOff)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedFault {
    pub kind: Fault,
    /// The machines that it hits, one after the other.
    pub machines: Vec<usize>,
    pub length: Duration,
}

impl PlannedFault {
    fn draw(random: &mut StdRng, deck: usize, kind: Fault) -> PlannedFault {
        let kind = match kind {
            Fault::Wipe if !deck.is_multiple_of(WIPE_ONE_IN) => Fault::Kill,
            kind => kind,
        };
        let mut machines: Vec<usize> = (0..MACHINES).collect();
        if deck >= UNSPARING_DECKS && may_restart(kind) {
            machines.remove(SPARED);
        }
        machines.shuffle(random);
        let mut length = Duration::from_secs(random.random_range(SECONDS));
        if kind == Fault::Stop {
            length = Duration::ZERO;
        } else {
            machines.truncate(1);
        }
        PlannedFault {
            kind,
            machines,
            length,
        }
    }
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.length.as_secs();
        write!(f, "{:?} on {:?} for {seconds} s", self.kind, self.machines)
    }
}

/// The faults of a seed, without end.
pub fn of_seed(seed: u64) -> impl Iterator<Item = PlannedFault> {
    let mut random = StdRng::seed_from_u64(seed);
    (0..).flat_map(move |deck| {
        let mut kinds = DECK;
        kinds.shuffle(&mut random);
        kinds.map(|kind| PlannedFault::draw(&mut random, deck, kind))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_decides_the_faults() {
        assert!(of_seed(1).take(50).eq(of_seed(1).take(50)));
        assert!(of_seed(1).take(50).ne(of_seed(2).take(50)));
    }

    #[test]
    fn the_first_deck_has_every_kind() {
        for kind in DECK {
            assert!(of_seed(7).take(DECK.len()).any(|fault| fault.kind == kind));
        }
    }

    #[test]
    fn no_late_fault_restarts_the_spared_machine() {
        for fault in of_seed(7).skip(UNSPARING_DECKS * DECK.len()).take(200) {
            assert!(!may_restart(fault.kind) || !fault.machines.contains(&SPARED));
        }
    }
}
