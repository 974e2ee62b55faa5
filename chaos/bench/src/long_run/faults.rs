//! The faults of a run, what each may cost Kubernetes, and the order that a seed gives them. This
//! module does no I/O.
//!
//! The faults come in shuffled decks, each of which has every row. A restart hides a leak, so one
//! machine is spared after the first decks: it then gets only the faults that end no process.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use local_cluster::Fault;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::figures::Side;

pub const MACHINES: usize = 3;
/// The spared machine. It also serves the API server, so it has the most work.
pub const SPARED: usize = 0;
/// The number of decks in which no machine is spared. They end within the first half of a run.
const UNSPARING_DECKS: usize = 4;
/// Only one in this many decks has a wipe. More wipes would meet the nodes' backoff, which doubles
/// with each admission of the same name.
const WIPE_ONE_IN: usize = 2;
/// The seconds that a drawn fault lasts: from a few elections to more than a controller's lease.
const SECONDS: RangeInclusive<u64> = 2..=20;
/// The length of a lasting fault in a trial. A controller exits after ten seconds without its lease.
const TRIAL_LENGTH: Duration = Duration::from_secs(14);
/// The time after which a kubelet starts a container that has crashed before.
const RESTART_BACKOFF: Duration = Duration::from_secs(10);

/// How the storage is installed.
#[derive(Debug, Clone, Copy)]
pub struct Site {
    pub side: Side,
    /// Whether the stores are on tmpfs.
    pub has_tmpfs: bool,
    /// Whether the API server has the shared name, and not only the address of its own machine.
    pub uses_name: bool,
}

impl Site {
    pub fn name(self) -> String {
        let mut name = self.side.name().to_owned();
        if self.has_tmpfs && self.side == Side::DropIn {
            name.push_str("-tmpfs");
        }
        if !self.uses_name {
            name.push_str("-without-name");
        }
        name
    }

    /// The faults that can happen here.
    pub fn rows(self) -> Vec<Row> {
        let is_possible = |row: &Row| match row {
            Row::TmpfsFull | Row::StoreLost | Row::DiskHangsBesideTmpfs => self.has_tmpfs,
            Row::DiskHangsUnderStore => !self.has_tmpfs,
            Row::AdapterCutOff => self.side == Side::Standalone,
            Row::MemberCutOff => self.side != Side::Standalone,
            _ => true,
        };
        Row::ALL.into_iter().filter(is_possible).collect()
    }
}

/// A row of the benchmarks' table of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Row {
    PackageUpgrade,
    PodUpgrade,
    DiskFull,
    TmpfsFull,
    /// A machine without the API server falls silent.
    OtherMachineLost,
    ContainerKilled,
    StoreLost,
    AdapterFrozen,
    DiskHangsBesideTmpfs,
    DiskHangsUnderStore,
    /// The adapter reaches no node but the one on its machine, which is cut off with it.
    AdapterCutOff,
    MemberCutOff,
    /// The supervisor is frozen with all other processes of the storage on its machine.
    SupervisorFrozen,
    DiskWiped,
}

/// What a fault may cost. No controller may exit, no cache may list again, and no read may fail.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    pub longest: Duration,
    /// Whether the writes that are under way at the fault, or are sent before the failover, may fail.
    pub fails_writes: bool,
}

impl Row {
    pub const ALL: [Row; 14] = [
        Row::PackageUpgrade,
        Row::PodUpgrade,
        Row::DiskFull,
        Row::TmpfsFull,
        Row::OtherMachineLost,
        Row::ContainerKilled,
        Row::StoreLost,
        Row::AdapterFrozen,
        Row::DiskHangsBesideTmpfs,
        Row::DiskHangsUnderStore,
        Row::AdapterCutOff,
        Row::MemberCutOff,
        Row::SupervisorFrozen,
        Row::DiskWiped,
    ];

    /// `None` for a fault about which we promise nothing but safety. A run has those too, so that
    /// its figure does not improve by leaving them out.
    pub fn target(self) -> Option<Target> {
        use Row::*;
        let (seconds, fails_writes) = match self {
            PackageUpgrade | PodUpgrade | DiskFull | TmpfsFull => (1, false),
            OtherMachineLost | DiskHangsBesideTmpfs => (1, false),
            ContainerKilled | StoreLost => (1, true),
            AdapterFrozen => (2, true),
            DiskHangsUnderStore | AdapterCutOff => (8, true),
            MemberCutOff | SupervisorFrozen | DiskWiped => return None,
        };
        Some(Target {
            longest: Duration::from_secs(seconds),
            fails_writes,
        })
    }

    /// This fault at its worst: on the API server's machine, and for longer than a lease.
    pub(super) fn trial(self, site: Site) -> PlannedFault {
        let machine = match self {
            Row::OtherMachineLost => SPARED + 1,
            _ => SPARED,
        };
        self.plan(site, vec![machine], TRIAL_LENGTH)
    }

    fn draw(self, site: Site, random: &mut StdRng, deck: usize) -> PlannedFault {
        let mut machines: Vec<usize> = (0..MACHINES).collect();
        match self {
            Row::OtherMachineLost => machines.retain(|machine| *machine != SPARED),
            // Elsewhere, these would be the loss of another machine.
            Row::SupervisorFrozen | Row::MemberCutOff | Row::AdapterCutOff => {
                machines.retain(|machine| *machine == SPARED);
            }
            _ if deck >= UNSPARING_DECKS => machines.retain(|machine| *machine != SPARED),
            _ => {}
        }
        machines.shuffle(random);
        // An upgrade hits the machines in turn.
        if self.kind(site) != Fault::Stop {
            machines.truncate(1);
        }
        let length = Duration::from_secs(random.random_range(SECONDS));
        self.plan(site, machines, length)
    }

    fn plan(self, site: Site, machines: Vec<usize>, length: Duration) -> PlannedFault {
        PlannedFault {
            row: self,
            kind: self.kind(site),
            machines,
            length: match self {
                Row::PackageUpgrade | Row::PodUpgrade => Duration::ZERO,
                Row::ContainerKilled | Row::StoreLost => RESTART_BACKOFF,
                _ => length,
            },
        }
    }

    fn kind(self, site: Site) -> Fault {
        match self {
            Row::PackageUpgrade | Row::PodUpgrade => Fault::Stop,
            Row::DiskFull => Fault::FillDisk,
            Row::TmpfsFull => Fault::FillTmpfs,
            Row::OtherMachineLost | Row::SupervisorFrozen => Fault::Freeze,
            Row::ContainerKilled => Fault::KillServer,
            Row::StoreLost => Fault::Kill,
            // Stock etcd is only one process.
            Row::AdapterFrozen if site.side == Side::Etcd => Fault::Freeze,
            Row::AdapterFrozen => Fault::FreezeAdapter,
            Row::DiskHangsBesideTmpfs | Row::DiskHangsUnderStore => Fault::FreezeDisk,
            Row::AdapterCutOff | Row::MemberCutOff => Fault::CutOff,
            Row::DiskWiped => Fault::Wipe,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedFault {
    pub row: Row,
    pub kind: Fault,
    /// The machines that it hits, one after the other.
    pub machines: Vec<usize>,
    pub length: Duration,
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.length.as_secs();
        write!(f, "{:?} on {:?} for {seconds} s", self.row, self.machines)
    }
}

/// The faults of a seed, without end.
pub fn of_seed(seed: u64, site: Site) -> impl Iterator<Item = PlannedFault> {
    let mut random = StdRng::seed_from_u64(seed);
    (0..).flat_map(move |deck: usize| {
        let mut rows = site.rows();
        rows.retain(|row| *row != Row::DiskWiped || deck.is_multiple_of(WIPE_ONE_IN));
        rows.shuffle(&mut random);
        let draw = |row: Row| row.draw(site, &mut random, deck);
        Vec::from_iter(rows.into_iter().map(draw))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SITE: Site = Site {
        side: Side::Standalone,
        has_tmpfs: true,
        uses_name: true,
    };

    #[test]
    fn the_seed_decides_the_faults() {
        assert!(of_seed(1, SITE).take(50).eq(of_seed(1, SITE).take(50)));
        assert!(of_seed(1, SITE).take(50).ne(of_seed(2, SITE).take(50)));
    }

    #[test]
    fn the_first_deck_has_every_row() {
        let rows = SITE.rows();
        for row in &rows {
            assert!(of_seed(7, SITE).take(rows.len()).any(|it| it.row == *row));
        }
    }

    #[test]
    fn no_fault_of_the_second_hour_restarts_the_spared_machine() {
        for fault in of_seed(7, SITE).skip(60).take(200) {
            let ends_no_process = matches!(fault.kind, Fault::Freeze | Fault::CutOff);
            assert!(ends_no_process || !fault.machines.contains(&SPARED));
        }
    }
}
