//! Keeps what the other members report of their disks, checkpoints and feature levels, and decides
//! from these reports whether this node may admit entries, trim, transfer leaderships, or exit when
//! its disk hangs. It does no I/O.
//!
//! Decisions about disks and checkpoints ignore the reports of learners and of quarantined nodes,
//! because these nodes do not count towards a majority.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::process::disk::{DiskHealth, SpaceLevel};

/// Age at which a member's last report no longer counts. The member is then called silent. Members
/// report every 500 ms, so a silent member has missed several reports.
pub const SILENCE: Duration = Duration::from_secs(2);

/// The last report of a member.
#[derive(Debug, Clone)]
pub struct PeerStatusReport {
    pub at: Instant,
    pub space_level: SpaceLevel,
    pub disk: DiskHealth,
    /// The newest feature level that the member supports.
    pub level: u32,
    /// The registered checkpoints that the member holds completely.
    pub checkpoints_held: Vec<u64>,
    /// Whether the member leads only as a last resort.
    pub leads_last: bool,
}

#[derive(Debug, Default)]
pub struct PeerDisks {
    own: u64,
    /// The sets of voters that must each have a majority. There are several during a change.
    voter_sets: Vec<BTreeSet<u64>>,
    /// The other voters of all sets.
    voters: BTreeSet<u64>,
    /// Members that lost entries which they had acknowledged. They get no entries and have no vote.
    quarantined: BTreeSet<u64>,
    reports: BTreeMap<u64, PeerStatusReport>,
}

impl PeerDisks {
    pub fn set_voters(&mut self, own: u64, voter_sets: Vec<BTreeSet<u64>>) {
        self.voters = voter_sets.iter().flatten().copied().collect();
        self.voters.remove(&own);
        (self.own, self.voter_sets) = (own, voter_sets);
    }

    /// Whether every set has a majority of voters that count. `counts` judges the other voters.
    fn is_majority(&self, own_counts: bool, counts: impl Fn(u64) -> bool) -> bool {
        // A node that knows no voters yet judges only by itself.
        if self.voter_sets.is_empty() {
            return own_counts;
        }
        let counts = |node: &&u64| {
            if **node == self.own {
                own_counts
            } else {
                counts(**node)
            }
        };
        let has_majority = |set: &BTreeSet<u64>| 2 * set.iter().filter(counts).count() > set.len();
        self.voter_sets.iter().all(has_majority)
    }

    pub fn set_quarantined(&mut self, quarantined: BTreeSet<u64>) {
        self.quarantined = quarantined;
    }

    pub fn on_report(&mut self, node: u64, report: PeerStatusReport) {
        self.reports.insert(node, report);
    }

    fn recent_report(&self, node: u64) -> Option<&PeerStatusReport> {
        self.reports
            .get(&node)
            .filter(|report| report.at.elapsed() < SILENCE)
    }

    /// The last report of a member that is not quarantined. A quarantined member counts as silent,
    /// however healthy its disk is, because no entry can be committed with its help.
    fn counted(&self, node: u64) -> Option<&PeerStatusReport> {
        self.recent_report(node)
            .filter(|_| !self.quarantined.contains(&node))
    }

    pub fn is_reachable(&self, node: u64) -> bool {
        self.recent_report(node).is_some()
    }

    /// The space level of a member, if it has reported recently and is not quarantined.
    pub fn space_level(&self, node: u64) -> Option<SpaceLevel> {
        self.counted(node).map(|report| report.space_level)
    }

    fn disk(&self, node: u64) -> Option<DiskHealth> {
        self.counted(node).map(|report| report.disk)
    }

    /// The newest feature level that a member supports. `None` if it has not reported recently,
    /// because it may now run a release with a lower level.
    pub fn level(&self, node: u64) -> Option<u32> {
        Some(self.recent_report(node)?.level)
    }

    /// The other voters that must receive this checkpoint before the entries that it covers are
    /// trimmed. These are the voters whose recent report lacks the checkpoint. Silent voters are
    /// included, too, until a majority (counting this node) holds the checkpoint. A voter that was
    /// down gets the checkpoint from the others when it returns.
    ///
    /// While this node (whose space level is `own`) or another voter is short of disk space, the
    /// result is empty as soon as a majority holds the checkpoint. A voter with a full disk cannot
    /// store the checkpoint until the trim frees space. If the trim waited for that voter, the
    /// other disks would fill up, too.
    pub fn lack_checkpoint(&self, checkpoint: u64, own: SpaceLevel) -> BTreeSet<u64> {
        let holds = |node: &u64| {
            self.counted(*node)
                .map(|report| report.checkpoints_held.contains(&checkpoint))
        };
        let is_held_by_majority = self.is_majority(true, |node| holds(&node) == Some(true));
        let mut space_levels = self
            .voters
            .iter()
            .filter_map(|node| self.space_level(*node))
            .chain([own]);
        if is_held_by_majority && space_levels.any(|space_level| space_level > SpaceLevel::Ok) {
            return BTreeSet::new();
        }
        let lacks = |node: &&u64| holds(node).map_or(!is_held_by_majority, |holds| !holds);
        self.voters.iter().filter(lacks).copied().collect()
    }

    /// Whether a majority of the voters has disk space for an entry, which is `urgent` or ordinary.
    /// `own` is this node's space level.
    ///
    /// While all reporting members have enough space, silent members count as having enough, too,
    /// because detecting dead members is Raft's job. Once a member is short of space, silent
    /// members count as full. If they are dead, a commit may need the member that is short of
    /// space. An admitted entry that this member cannot store would then wait for ever.
    pub fn admit(&self, own: SpaceLevel, urgent: bool) -> bool {
        let others = self
            .voters
            .iter()
            .filter_map(|node| self.space_level(*node));
        let one_is_short = others.chain([own]).any(|it| !it.admits(urgent));
        let has_space = |node| {
            let space_level = self.space_level(node);
            space_level.map_or(!one_is_short, |it| it.admits(urgent))
        };
        self.is_majority(own.admits(urgent), has_space)
    }

    /// Whether a leadership may be transferred to `node`. It must have reported recently, and its
    /// disk must be better than `Slow`, because with a slow disk it would transfer the leadership
    /// away again.
    pub fn may_lead(&self, node: u64) -> bool {
        self.disk(node).is_some_and(|disk| disk < DiskHealth::Slow)
    }

    /// The members that are quarantined, or that report a disk that hangs.
    pub fn unable_to_vote(&self) -> BTreeSet<u64> {
        let hangs = |node: &u64| self.disk(*node) == Some(DiskHealth::Failed);
        let hanging = self.reports.keys().copied().filter(hangs);
        hanging.chain(self.quarantined.iter().copied()).collect()
    }

    pub fn leads_last(&self, node: u64) -> bool {
        self.reports
            .get(&node)
            .is_some_and(|report| report.leads_last)
    }

    /// The other voters that do not lead only as a last resort.
    pub fn willing(&self) -> BTreeSet<u64> {
        self.voters
            .iter()
            .copied()
            .filter(|node| !self.leads_last(*node))
            .collect()
    }

    pub fn has_other_voters(&self) -> bool {
        !self.voters.is_empty()
    }

    /// Whether `node` can take over from this node when this node's disk is short of space.
    pub fn has_space_to_lead(&self, node: u64) -> bool {
        self.space_level(node) == Some(SpaceLevel::Ok) && self.may_lead(node)
    }

    /// Whether another leader would admit an entry (`urgent` or ordinary) that this node must
    /// refuse. This is true if this node's space level (`own`) refuses the entry, a majority has
    /// space for it, and another voter is fit to lead.
    pub fn can_take_over(&self, own: SpaceLevel, urgent: bool) -> bool {
        !own.admits(urgent)
            && self.admit(own, urgent)
            && self.voters.iter().any(|node| self.has_space_to_lead(*node))
    }

    /// Whether `node` should take over from this node, whose disk (`own`) is slow or hangs. If this
    /// node's disk hangs, the disk of `node` may be `Ok` or `Degraded`. If this node's disk is only
    /// slow, the disk of `node` must be `Ok` and have space, because slow writes are better than
    /// none.
    pub fn is_better(&self, node: u64, own: DiskHealth) -> bool {
        match own {
            DiskHealth::Failed => self.may_lead(node),
            _ => self.is_sound(node),
        }
    }

    /// Whether the disk of `node` is `Ok` and has space.
    pub fn is_sound(&self, node: u64) -> bool {
        self.disk(node) == Some(DiskHealth::Ok) && self.has_space_to_lead(node)
    }

    /// Whether the other voters for which `counts` is true form a majority without this node.
    fn others_form_majority(&self, counts: impl Fn(u64) -> bool) -> bool {
        self.is_majority(false, counts)
    }

    /// Whether this node may exit when its disk hangs. It may if the other voters with usable disks
    /// form a majority. If all nodes share storage that hangs, no such majority exists, and they
    /// all keep running: the cluster is then merely slow, whereas their exit would take it down.
    pub fn may_exit(&self) -> bool {
        self.others_form_majority(|node| self.may_lead(node))
    }

    /// Whether this node, whose disk is slow or worse, should transfer its leaderships to a node
    /// with a better disk. The other voters must form a majority without this node. Otherwise a
    /// transfer is useless, because every entry, and the vote for the next leader, would still have
    /// to be written to this node's disk.
    pub fn should_transfer(&self, own: DiskHealth) -> bool {
        self.others_form_majority(|node| self.counted(node).is_some())
            && self.voters.iter().any(|node| self.is_better(*node, own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The two other voters of a cluster of three. None stands for a report that is too old.
    fn others(report: [Option<(SpaceLevel, DiskHealth)>; 2]) -> PeerDisks {
        let mut others = PeerDisks::default();
        others.set_voters(1, vec![[1, 2, 3].into()]);
        for (node, report) in (2..).zip(report) {
            let (space_level, disk) = report.unwrap_or((SpaceLevel::Ok, DiskHealth::Ok));
            let ago = if report.is_some() {
                Duration::ZERO
            } else {
                SILENCE
            };
            let at = Instant::now() - ago;
            others.on_report(
                node,
                PeerStatusReport {
                    at,
                    space_level,
                    disk,
                    level: node as u32,
                    checkpoints_held: Vec::new(),
                    leads_last: false,
                },
            );
        }
        others
    }

    /// Node 4 replaces node 3. One of the two is silent, and the other one is full.
    #[test]
    fn two_voters_with_space_are_enough_during_a_replacement() {
        let with = |space_level| Some((space_level, DiskHealth::Ok));
        let mut disks = others([with(SpaceLevel::Ok), with(SpaceLevel::Floor)]);
        disks.set_voters(1, vec![[1, 2, 3].into(), [1, 2, 4].into()]);
        assert!(disks.admit(SpaceLevel::Ok, false));
        disks.set_voters(1, vec![[1, 2, 3].into(), [1, 3, 4].into()]);
        assert!(!disks.admit(SpaceLevel::Ok, false));
    }

    #[test]
    fn an_entry_is_admitted_only_if_a_majority_has_space() {
        let space_level = |space_level| Some((space_level, DiskHealth::Ok));
        // This node's space level, those of the others, and whether ordinary and urgent entries are
        // admitted.
        let table = [
            // A new leader has no reports yet.
            (SpaceLevel::Ok, [None, None], true, true),
            (
                SpaceLevel::Ok,
                [space_level(SpaceLevel::Floor), space_level(SpaceLevel::Ok)],
                true,
                true,
            ),
            (
                SpaceLevel::Ok,
                [space_level(SpaceLevel::Low), None],
                false,
                true,
            ),
            (
                SpaceLevel::Ok,
                [space_level(SpaceLevel::Low), space_level(SpaceLevel::Low)],
                false,
                true,
            ),
            (
                SpaceLevel::Ok,
                [space_level(SpaceLevel::Urgent), None],
                false,
                false,
            ),
            (
                SpaceLevel::Ok,
                [
                    space_level(SpaceLevel::Urgent),
                    space_level(SpaceLevel::Reserve),
                ],
                false,
                false,
            ),
            // Only this node is short of space. `admit` asks only whether a majority has space,
            // because another node can then take over.
            (
                SpaceLevel::Low,
                [space_level(SpaceLevel::Ok), space_level(SpaceLevel::Ok)],
                true,
                true,
            ),
            (
                SpaceLevel::Low,
                [space_level(SpaceLevel::Ok), None],
                false,
                true,
            ),
        ];
        for (own, report, ordinary, urgent) in table {
            let others = others(report);
            assert_eq!(
                (others.admit(own, false), others.admit(own, true)),
                (ordinary, urgent),
                "{own}, {report:?}"
            );
        }
    }

    #[test]
    fn leadership_moves_only_to_a_node_that_can_lead() {
        let fit = Some((SpaceLevel::Ok, DiskHealth::Ok));
        let slow = Some((SpaceLevel::Ok, DiskHealth::Slow));
        let table = [
            (SpaceLevel::Ok, [fit, fit], false),
            (SpaceLevel::Low, [fit, fit], true),
            (SpaceLevel::Floor, [fit, fit], true),
            (SpaceLevel::Low, [slow, slow], false),
            (SpaceLevel::Low, [fit, None], false),
            (
                SpaceLevel::Low,
                [fit, Some((SpaceLevel::Low, DiskHealth::Ok))],
                false,
            ),
        ];
        for (own, report, takes_over) in table {
            assert_eq!(
                others(report).can_take_over(own, false),
                takes_over,
                "{own}, {report:?}"
            );
        }
    }

    #[test]
    fn a_slow_leader_does_not_hand_over_to_a_full_disk() {
        let slow = Some((SpaceLevel::Ok, DiskHealth::Slow));
        let fast = |space_level| Some((space_level, DiskHealth::Ok));
        assert!(others([fast(SpaceLevel::Ok), slow]).should_transfer(DiskHealth::Slow));
        assert!(!others([fast(SpaceLevel::Low), slow]).should_transfer(DiskHealth::Slow));
    }

    /// A quarantined node answers, but gets no entries and has no vote.
    #[test]
    fn a_quarantined_node_counts_as_silent() {
        const CHECKPOINT: u64 = 7;
        let fit = Some((SpaceLevel::Ok, DiskHealth::Ok));
        let low = Some((SpaceLevel::Low, DiskHealth::Ok));
        let mut healthy = others([fit, fit]);
        healthy
            .reports
            .get_mut(&2)
            .unwrap()
            .checkpoints_held
            .push(CHECKPOINT);
        let mut one_low = others([low, fit]);
        let decide = |healthy: &PeerDisks, one_low: &PeerDisks| {
            let trims = healthy
                .lack_checkpoint(CHECKPOINT, SpaceLevel::Ok)
                .is_empty();
            (
                healthy.may_exit(),
                healthy.should_transfer(DiskHealth::Failed),
                trims,
                one_low.admit(SpaceLevel::Ok, false),
            )
        };
        assert_eq!(decide(&healthy, &one_low), (true, true, false, true));
        healthy.set_quarantined([3].into());
        one_low.set_quarantined([3].into());
        assert_eq!(decide(&healthy, &one_low), (false, false, true, false));
        assert!(healthy.is_reachable(3));
    }

    #[test]
    fn a_level_is_known_only_from_a_recent_report() {
        let fit = Some((SpaceLevel::Ok, DiskHealth::Ok));
        assert_eq!(others([fit, fit]).level(2), Some(2));
        assert_eq!(others([None, fit]).level(2), None);
        assert_eq!(
            others([fit, fit]).level(4),
            None,
            "node 4 has never reported"
        );
    }

    #[test]
    fn a_trim_waits_until_a_majority_holds_the_checkpoint() {
        const CHECKPOINT: u64 = 7;
        let holds = Some(true);
        let lacks = Some(false);
        let silent = None;
        // Each row: what the other voters (nodes 2, 3, ...) report of the checkpoint, and the
        // voters for which the trim waits.
        let table = [
            (vec![], vec![]),
            (vec![holds, holds], vec![]),
            (vec![holds, lacks], vec![3]),
            (vec![holds, silent], vec![]),
            (vec![silent, silent], vec![2, 3]),
            (vec![lacks, silent], vec![2, 3]),
            (vec![holds, silent, silent, silent], vec![3, 4, 5]),
            (vec![holds, holds, silent, silent], vec![]),
        ];
        for (reports, missing) in table {
            let mut others = PeerDisks::default();
            others.set_voters(1, vec![(1..).take(reports.len() + 1).collect()]);
            for (node, holds) in (2..).zip(&reports) {
                let checkpoints_held = if *holds == Some(true) {
                    vec![3, CHECKPOINT]
                } else {
                    vec![3]
                };
                let at = Instant::now()
                    - if holds.is_some() {
                        Duration::ZERO
                    } else {
                        SILENCE
                    };
                let report = PeerStatusReport {
                    at,
                    space_level: SpaceLevel::Ok,
                    disk: DiskHealth::Ok,
                    level: 1,
                    checkpoints_held,
                    leads_last: false,
                };
                others.on_report(node, report);
            }
            let waits_for = others.lack_checkpoint(CHECKPOINT, SpaceLevel::Ok);
            assert_eq!(waits_for, missing.into_iter().collect(), "{reports:?}");
        }
    }

    #[test]
    fn no_trim_waits_for_a_full_disk_to_hold_the_checkpoint() {
        const CHECKPOINT: u64 = 7;
        // Node 3 never holds the checkpoint. Each row: this node's space level, node 3's space
        // level, whether node 2 holds the checkpoint, and the voters for which the trim waits.
        let table = [
            (SpaceLevel::Ok, SpaceLevel::Ok, true, vec![3]),
            (SpaceLevel::Ok, SpaceLevel::Floor, true, vec![]),
            (SpaceLevel::Low, SpaceLevel::Ok, true, vec![]),
            (SpaceLevel::Low, SpaceLevel::Floor, false, vec![2, 3]),
        ];
        for (own, space_level, is_held, missing) in table {
            let mut others = PeerDisks::default();
            others.set_voters(1, vec![[1, 2, 3].into()]);
            let checkpoints_held = if is_held { vec![CHECKPOINT] } else { vec![] };
            for (node, space_level, checkpoints_held) in [
                (2, SpaceLevel::Ok, checkpoints_held),
                (3, space_level, vec![]),
            ] {
                let at = Instant::now();
                let disk = DiskHealth::Ok;
                others.on_report(
                    node,
                    PeerStatusReport {
                        at,
                        space_level,
                        disk,
                        level: 1,
                        checkpoints_held,
                        leads_last: false,
                    },
                );
            }
            let waits_for = others.lack_checkpoint(CHECKPOINT, own);
            assert_eq!(
                waits_for,
                missing.into_iter().collect(),
                "{own}, {space_level}, {is_held}"
            );
        }
    }

    #[test]
    fn a_node_steps_down_only_if_a_majority_remains() {
        use DiskHealth::{Degraded, Failed, Slow};
        let disk = |disk| Some((SpaceLevel::Ok, disk));
        let fit = disk(DiskHealth::Ok);
        // The disks of the others; whether this node exits if its disk hangs; whether it transfers
        // its leaderships away if its disk hangs; and whether it does so if its disk is slow.
        let table = [
            ([fit, fit], true, true, true),
            // A degraded disk can take over from a disk that hangs, but not from one that is only
            // slow.
            ([disk(Degraded), disk(Degraded)], true, true, false),
            ([fit, disk(Slow)], false, true, true),
            // The disks of the others are slow, too.
            ([disk(Slow), disk(Slow)], false, false, false),
            ([disk(Failed), None], false, false, false),
            // One voter is silent, so each commit needs both this node and the remaining voter.
            ([fit, None], false, false, false),
        ];
        for (report, leaves, hangs, slow) in table {
            let others = others(report);
            let does = (
                others.may_exit(),
                others.should_transfer(Failed),
                others.should_transfer(Slow),
            );
            assert_eq!(does, (leaves, hangs, slow), "{report:?}");
        }
    }
}
