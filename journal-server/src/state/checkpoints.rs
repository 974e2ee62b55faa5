//! Checkpoints in the catalogue: which ones a journal has, which of them are kept, and how far they
//! allow the journal to be trimmed.
//!
//! A checkpoint is a journal of its own, a child of the journal that it belongs to. So replication,
//! repair and changes of members treat a checkpoint like any other journal, and deleting a
//! checkpoint frees its disk space at once. The catalogue alone decides which checkpoints exist.
//! Beginning one is a compare-and-set: a writer must name the unfinished checkpoint that it
//! replaces. The replaced checkpoint is deleted, so its writer cannot continue. No client can trim
//! or delete a checkpoint.
//!
//! The two newest registered checkpoints are kept, and the journal is trimmed only up to the older
//! one. This lets a reader verify the newer one: the reader loads the older checkpoint, replays the
//! journal up to the newer one, and compares the two states. As an exception, only the newest
//! checkpoint is kept while writes are refused for lack of disk space.

use std::collections::BTreeMap;

use super::{
    Catalogue, CommandOutcome, CommandRefused, GroupMember, JournalRecord, NameStage, TrimPolicy,
};

/// Number of registered checkpoints that a journal keeps.
const KEPT: usize = 2;

/// What the catalogue records of a checkpoint, in addition to the fields of every journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointCatalogueRecord {
    /// The maximum size that the writer announced. It is the quota of the checkpoint's own journal.
    pub bytes_max: u64,
    /// Milliseconds since 1970, by the clock of the node that proposed it.
    pub begun_ms: u64,
    /// `None` while the checkpoint is being written.
    pub registered: Option<RegisteredCheckpoint>,
}

/// The metadata of a checkpoint that is written completely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RegisteredCheckpoint {
    /// The position, in the parent journal, of the last entry that the checkpoint covers.
    pub position: u64,
    /// The end of the checkpoint's own journal: the pieces are the entries below this position.
    pub end: u64,
    pub bytes: u64,
    /// The content hash. The catalogue only stores it; the programs that read checkpoints compare
    /// it.
    pub hash: [u8; 16],
    /// Milliseconds since 1970, by the clock of the node that proposed it.
    pub time_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeginCheckpoint {
    /// The journal that the checkpoint belongs to.
    pub journal: u64,
    /// The unfinished checkpoint that the new one replaces, or 0 if there is none.
    pub replaces: u64,
    pub bytes_max: u64,
    /// The first voters of the checkpoint's own journal. As for every new journal, only they
    /// initialise its Raft group.
    pub voters: BTreeMap<u64, GroupMember>,
    pub lineage: u64,
    pub time_ms: u64,
}

impl Catalogue {
    /// The checkpoints of a journal, each with its id: first the registered ones, by position, then
    /// the unfinished one.
    pub fn checkpoints(
        &self,
        journal: u64,
    ) -> impl Iterator<Item = (u64, &CheckpointCatalogueRecord)> {
        // A checkpoint is a child of `journal`. It was created later and so has a higher id, which
        // lets the search begin at `journal`.
        let children = self
            .journals
            .range(journal..)
            .filter(move |(_, record)| record.parent == journal);
        children.filter_map(|(id, record)| Some((*id, record.checkpoint.as_ref()?)))
    }

    /// The position below which a journal may be trimmed, and the id of the checkpoint that
    /// replaces the trimmed entries.
    pub fn trim_point(&self, journal: u64) -> Option<(u64, u64)> {
        let covered = self.journals.get(&journal)?.covered;
        let covers = |it: &CheckpointCatalogueRecord| {
            it.registered
                .is_some_and(|registered| registered.position == covered)
        };
        self.checkpoints(journal)
            .find(|(_, it)| covers(it))
            .map(|(id, _)| (covered, id))
    }

    /// The journals that could be trimmed further if only their newest registered checkpoint were
    /// kept.
    pub fn trimmable_further(&self) -> Vec<u64> {
        let registered = |journal| {
            self.checkpoints(journal)
                .filter_map(|(_, it)| it.registered)
        };
        let newest = |journal| registered(journal).last().map_or(0, |it| it.position);
        let journals = self
            .journals
            .iter()
            .filter(|(_, record)| record.parent == 0 && record.stage != NameStage::Replaced);
        journals
            .filter(|(id, record)| newest(**id) > record.covered)
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn begin_checkpoint(
        &mut self,
        position: u64,
        begin: &BeginCheckpoint,
    ) -> CommandOutcome {
        let Some(parent) = self.journals.get(&begin.journal) else {
            return CommandOutcome::Refused(CommandRefused::NoSuchJournal);
        };
        if parent.stage == NameStage::Replaced {
            return CommandOutcome::Refused(CommandRefused::Closed);
        }
        // The pieces pass the journal's quota and the space level `low`.
        if parent.policy != TrimPolicy::Checkpointed {
            let why = "only a journal with the policy `checkpointed` has checkpoints";
            return CommandOutcome::Refused(CommandRefused::Invalid(why.to_owned()));
        }
        if parent.parent > 0 {
            let why = "a journal that belongs to another one has no checkpoints";
            return CommandOutcome::Refused(CommandRefused::Invalid(why.to_owned()));
        }
        let unfinished = self
            .checkpoints(begin.journal)
            .find(|(_, it)| it.registered.is_none());
        let unfinished = unfinished.map_or(0, |(id, _)| id);
        if unfinished != begin.replaces {
            return CommandOutcome::Refused(CommandRefused::OtherCheckpoint(unfinished));
        }
        let record = JournalRecord {
            name: format!("{}/checkpoint-{position}", parent.name),
            policy: TrimPolicy::Checkpointed,
            voters: begin.voters.clone(),
            lineage: begin.lineage,
            first: 1,
            parent: begin.journal,
            checkpoint: Some(CheckpointCatalogueRecord {
                bytes_max: begin.bytes_max,
                begun_ms: begin.time_ms,
                registered: None,
            }),
            ..JournalRecord::default()
        };
        let outcome = self.add(position, record);
        if let CommandOutcome::Journal { .. } = outcome {
            self.remove(|id, _| id == unfinished);
        }
        outcome
    }

    /// Idempotent by id: a repeated request changes nothing.
    pub(super) fn finish_checkpoint(
        &mut self,
        id: u64,
        registered: &RegisteredCheckpoint,
    ) -> CommandOutcome {
        let record = self.journals.get(&id);
        let Some((parent, checkpoint)) =
            record.and_then(|it| Some((it.parent, it.checkpoint.as_ref()?)))
        else {
            return CommandOutcome::Refused(CommandRefused::NoSuchJournal);
        };
        if checkpoint.registered.is_some() {
            return CommandOutcome::Done;
        }
        let newest = self
            .checkpoints(parent)
            .filter_map(|(_, it)| it.registered)
            .last()
            .map_or(0, |it| it.position);
        if registered.position <= newest {
            let why = format!(
                "a checkpoint at position {} covers no more than the last one, at {newest}",
                registered.position
            );
            return CommandOutcome::Refused(CommandRefused::Invalid(why));
        }
        if let Some(checkpoint) = self
            .journals
            .get_mut(&id)
            .and_then(|record| record.checkpoint.as_mut())
        {
            checkpoint.registered = Some(*registered);
        }
        self.keep_newest(parent, KEPT);
        CommandOutcome::Done
    }

    /// Keeps the `count` newest registered checkpoints of a journal, deletes the older ones, and
    /// allows the journal to be trimmed up to the oldest one that is kept. Does nothing if fewer
    /// than `count` are registered.
    pub(super) fn keep_newest(&mut self, journal: u64, count: usize) {
        let registered = self
            .checkpoints(journal)
            .filter_map(|(id, it)| Some((id, it.registered?.position)));
        let registered: Vec<(u64, u64)> = registered.collect();
        let Some(surplus) = registered.len().checked_sub(count) else {
            return;
        };
        self.remove(|id, _| {
            registered[..surplus]
                .iter()
                .any(|(deleted, _)| *deleted == id)
        });
        if let (Some((_, position)), Some(record)) =
            (registered.get(surplus), self.journals.get_mut(&journal))
        {
            record.covered = *position;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{ControlCommand, MemberChange};

    const JOURNAL: u64 = 5;

    /// A catalogue with a journal. The helpers apply commands to it as if they were log entries.
    struct World(Catalogue);

    impl World {
        fn new() -> World {
            let members = BTreeMap::from([(1, GroupMember::standalone("a", "a:1"))]);
            let mut world = World(Catalogue::default());
            world.0.system.configs = vec![[1].into()];
            world.0.system.nodes = members.clone();
            world.0.apply(1, &ControlCommand::Found { members });
            let voters = world.0.founders();
            let record = JournalRecord {
                name: "k8s".into(),
                policy: TrimPolicy::Checkpointed,
                voters,
                ..JournalRecord::default()
            };
            world
                .0
                .apply(JOURNAL, &ControlCommand::CreateJournal(record));
            world
        }

        fn begin(&mut self, position: u64, replaces: u64) -> CommandOutcome {
            let begin = begin(JOURNAL, replaces, self.0.founders());
            self.0
                .apply(position, &ControlCommand::BeginCheckpoint(begin))
        }

        fn finish(&mut self, id: u64, position: u64) -> CommandOutcome {
            let registered = RegisteredCheckpoint {
                position,
                end: 3,
                bytes: 7,
                hash: [1; 16],
                time_ms: 2000,
            };
            self.0
                .apply(99, &ControlCommand::FinishCheckpoint { id, registered })
        }

        /// The ids of all checkpoints, and the position below which the journal may be trimmed.
        fn kept(&self) -> (Vec<u64>, u64) {
            let covered = self
                .0
                .trim_point(JOURNAL)
                .map_or(0, |(position, _)| position);
            assert_eq!(
                covered, self.0.journals[&JOURNAL].covered,
                "a checkpoint must replace the trimmed entries"
            );
            (
                self.0.checkpoints(JOURNAL).map(|(id, _)| id).collect(),
                covered,
            )
        }
    }

    fn begin(journal: u64, replaces: u64, voters: BTreeMap<u64, GroupMember>) -> BeginCheckpoint {
        BeginCheckpoint {
            journal,
            replaces,
            bytes_max: 1 << 20,
            voters,
            lineage: 9,
            time_ms: 1000,
        }
    }

    #[test]
    fn a_new_checkpoint_must_name_the_unfinished_one() {
        let mut world = World::new();
        assert_eq!(
            world.begin(10, 0),
            CommandOutcome::Journal {
                id: 10,
                created: true
            }
        );
        assert_eq!(world.0.journals[&10].name, "k8s/checkpoint-10");
        assert_eq!(world.0.name_for_rules(10), Some("k8s"));
        for replaces in [0, 9] {
            assert_eq!(
                world.begin(11, replaces),
                CommandOutcome::Refused(CommandRefused::OtherCheckpoint(10))
            );
        }
        assert_eq!(
            world.begin(12, 10),
            CommandOutcome::Journal {
                id: 12,
                created: true
            }
        );
        assert_eq!(world.kept().0, [12]);
        // The writer of the replaced checkpoint 10 can neither finish it nor displace
        // checkpoint 12.
        assert_eq!(
            world.finish(10, 50),
            CommandOutcome::Refused(CommandRefused::NoSuchJournal)
        );
        assert_eq!(
            world.begin(13, 10),
            CommandOutcome::Refused(CommandRefused::OtherCheckpoint(12))
        );
        // A checkpoint that was finished meanwhile cannot be replaced either.
        assert_eq!(world.finish(12, 50), CommandOutcome::Done);
        assert_eq!(
            world.begin(14, 12),
            CommandOutcome::Refused(CommandRefused::OtherCheckpoint(0))
        );
    }

    #[test]
    fn two_checkpoints_are_kept_and_the_older_allows_the_trim() {
        let mut world = World::new();
        // Columns: id and position of the finished checkpoint, the checkpoints kept afterwards, and
        // the trim point.
        let table = [
            (10, 100, vec![10], 0),
            (20, 200, vec![10, 20], 100),
            (30, 300, vec![20, 30], 200),
        ];
        for (id, position, kept, covered) in table {
            world.begin(id, 0);
            for _ in 0..2 {
                assert_eq!(world.finish(id, position), CommandOutcome::Done);
                assert_eq!(world.kept(), (kept.clone(), covered), "after {id}");
            }
        }
        world.begin(40, 0);
        for too_low in [0, 200, 300] {
            assert!(
                matches!(
                    world.finish(40, too_low),
                    CommandOutcome::Refused(CommandRefused::Invalid(_))
                ),
                "{too_low}"
            );
        }
        assert_eq!(world.kept(), (vec![20, 30, 40], 200));
    }

    #[test]
    fn low_space_lets_the_newest_checkpoint_allow_the_trim() {
        let mut world = World::new();
        let keep = |world: &mut World| {
            let further = world.0.trimmable_further();
            let before = world.kept();
            assert_eq!(
                world.0.apply(
                    98,
                    &ControlCommand::KeepNewestCheckpoint { journal: JOURNAL }
                ),
                CommandOutcome::Done
            );
            assert_eq!(further == [JOURNAL], world.kept() != before, "{further:?}");
            world.kept()
        };
        assert_eq!(keep(&mut world), (vec![], 0));
        world.begin(10, 0);
        assert_eq!(
            keep(&mut world),
            (vec![10], 0),
            "an unfinished checkpoint must not allow a trim"
        );
        world.finish(10, 100);
        assert_eq!(keep(&mut world), (vec![10], 100));
        assert_eq!(keep(&mut world), (vec![10], 100));
        world.begin(20, 0);
        world.finish(20, 200);
        assert_eq!(world.kept(), (vec![10, 20], 100));
        world.begin(30, 0);
        assert_eq!(keep(&mut world), (vec![20, 30], 200));
    }

    #[test]
    fn checkpoints_end_with_their_journal_and_have_none_themselves() {
        let mut world = World::new();
        world.begin(10, 0);
        let of_itself = ControlCommand::BeginCheckpoint(begin(10, 0, world.0.founders()));
        assert!(matches!(
            world.0.apply(11, &of_itself),
            CommandOutcome::Refused(CommandRefused::Invalid(_))
        ));
        let of_none = ControlCommand::BeginCheckpoint(begin(4, 0, world.0.founders()));
        assert_eq!(
            world.0.apply(12, &of_none),
            CommandOutcome::Refused(CommandRefused::NoSuchJournal)
        );
        assert_eq!(
            world.0.by_name("k8s/checkpoint-10"),
            None,
            "clients must not find a checkpoint by name"
        );
        world
            .0
            .apply(13, &ControlCommand::DeleteJournal { id: JOURNAL });
        assert!(world.0.journals.is_empty());
    }

    #[test]
    fn a_free_journal_has_no_checkpoints() {
        let mut world = World::new();
        world.0.journals.get_mut(&JOURNAL).unwrap().policy = TrimPolicy::Free;
        assert!(matches!(
            world.begin(10, 0),
            CommandOutcome::Refused(CommandRefused::Invalid(_))
        ));
    }

    #[test]
    fn a_member_change_covers_new_checkpoints_only() {
        let mut world = World::new();
        world.begin(10, 0);
        let member = GroupMember::standalone("b", "b:1");
        world.0.apply(
            11,
            &ControlCommand::ChangeMembers(MemberChange::AddLearner { node: 2, member }),
        );
        world.begin(12, 10);
        assert_eq!(
            world.0.change.as_ref().unwrap().groups,
            [0, JOURNAL, 12].into()
        );
        let stale = begin(JOURNAL, 12, BTreeMap::new());
        assert_eq!(
            world.0.apply(13, &ControlCommand::BeginCheckpoint(stale)),
            CommandOutcome::Refused(CommandRefused::OtherMembers)
        );
        assert_eq!(world.kept().0, [12]);
    }
}
