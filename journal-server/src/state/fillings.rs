//! Fillings in the catalogue: journals that get their name only once they are complete (ADR 28).
//!
//! Beginning and publishing a filling are compare-and-set on the *holder*, the journal that has the
//! name. A name has at most one filling: a new one deletes the earlier, so that its writer cannot
//! continue. A record keeps its `name` through all stages, so the access rules of that name apply
//! throughout.

use std::borrow::Cow;

use proto::{JournalId, ListedJournalName};

use super::{
    Catalogue, CommandOutcome, CommandRefused, JournalRecord, Retention, SupersededClusters,
};

/// How a journal relates to its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NameStage {
    /// The journal has its name.
    #[default]
    Published,
    /// The journal is being filled.
    Filling,
    /// A replacement has taken the name. The journal was closed before that.
    Replaced,
}

/// The journal was filled with everything that the journal with this key has below this position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilledFrom {
    pub key: u64,
    pub position: u64,
}

impl JournalRecord {
    /// The name that clients see for the journal with this id: `NAME`, `NAME.filling-ID` or
    /// `NAME.closed-ID`.
    pub fn listed_name(&self, id: u64) -> Cow<'_, str> {
        match self.stage {
            NameStage::Published => Cow::Borrowed(&self.name),
            NameStage::Filling => {
                Cow::Owned(ListedJournalName::of_filling(&self.name, JournalId(id)))
            }
            NameStage::Replaced => {
                Cow::Owned(ListedJournalName::of_replaced(&self.name, JournalId(id)))
            }
        }
    }
}

/// The name without the suffix that [`JournalRecord::listed_name`] gives to fillings and closed
/// journals.
pub fn stem(name: &str) -> &str {
    ListedJournalName::parse(name).stem
}

impl Catalogue {
    /// The id of the journal that has this name, or 0.
    pub fn holder(&self, name: &str) -> u64 {
        self.by_name(name).map_or(0, |(id, _)| id)
    }

    pub(super) fn begin_filling(
        &mut self,
        position: u64,
        new: &JournalRecord,
        holder: u64,
    ) -> CommandOutcome {
        if self.holder(&new.name) != holder {
            return CommandOutcome::Refused(CommandRefused::OtherHolder);
        }
        let earlier = self
            .journals
            .iter()
            .find(|(_, it)| it.stage == NameStage::Filling && it.name == new.name);
        let earlier = earlier.map(|(id, _)| *id);
        // A filling has no limit, because a limit by age would delete the entries of an old backup
        // as they arrive.
        let filling = JournalRecord {
            stage: NameStage::Filling,
            retention: Retention::default(),
            ..new.clone()
        };
        let outcome = self.add_named(position, &filling);
        if let (CommandOutcome::Journal { .. }, Some(earlier)) = (&outcome, earlier) {
            self.delete(earlier);
        }
        outcome
    }

    /// Idempotent by id: a repeated request changes nothing.
    pub(super) fn publish(
        &mut self,
        id: u64,
        holder: u64,
        superseded: &SupersededClusters,
    ) -> CommandOutcome {
        let Some(filling) = self.journals.get(&id) else {
            return CommandOutcome::Refused(CommandRefused::NoSuchJournal);
        };
        if filling.stage != NameStage::Filling {
            return CommandOutcome::Done;
        }
        if self.holder(&filling.name) != holder {
            return CommandOutcome::Refused(CommandRefused::OtherHolder);
        }
        let mut inherited = 0;
        if let Some(old) = self.journals.get_mut(&holder) {
            old.stage = NameStage::Replaced;
            old.retention = Retention::default();
            inherited = old.quota_bytes;
            // The writer of an unfinished checkpoint moves on to the replacement, and nothing else
            // would delete it.
            self.remove(|_, it| {
                it.parent == holder
                    && it
                        .checkpoint
                        .as_ref()
                        .is_some_and(|it| it.registered.is_none())
            });
        }
        if let Some(filling) = self.journals.get_mut(&id) {
            filling.stage = NameStage::Published;
            if filling.quota_bytes == 0 {
                filling.quota_bytes = inherited;
            }
        }
        self.supersede(superseded);
        CommandOutcome::Done
    }

    pub(super) fn abandon_filling(&mut self, id: u64) -> CommandOutcome {
        match self.journals.get(&id) {
            Some(record) if record.stage == NameStage::Filling => self.delete(id),
            _ => CommandOutcome::Refused(CommandRefused::NoSuchJournal),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{ControlCommand, GroupMember};

    fn catalogue() -> Catalogue {
        let mut catalogue = Catalogue::default();
        catalogue.apply(
            1,
            &ControlCommand::Found {
                members: [(1, GroupMember::default())].into(),
            },
        );
        catalogue
    }

    fn record(name: &str) -> JournalRecord {
        JournalRecord {
            name: name.into(),
            voters: catalogue().founders(),
            ..JournalRecord::default()
        }
    }

    fn begin(holder: u64) -> ControlCommand {
        ControlCommand::BeginFilling {
            record: record("a"),
            holder,
        }
    }

    fn publish(id: u64, holder: u64) -> ControlCommand {
        ControlCommand::Publish {
            id,
            holder,
            superseded: SupersededClusters::default(),
        }
    }

    fn listed(catalogue: &Catalogue) -> Vec<String> {
        catalogue
            .journals
            .iter()
            .map(|(id, record)| record.listed_name(*id).into_owned())
            .collect()
    }

    #[test]
    fn a_filling_takes_the_name_and_the_quota_when_it_is_published() {
        let mut catalogue = catalogue();
        catalogue.apply(
            5,
            &ControlCommand::CreateJournal(JournalRecord {
                quota_bytes: 99,
                ..record("a")
            }),
        );
        assert_eq!(
            catalogue.apply(6, &begin(0)),
            CommandOutcome::Refused(CommandRefused::OtherHolder)
        );
        catalogue.apply(7, &begin(5));
        catalogue.apply(8, &begin(5));
        assert_eq!(listed(&catalogue), ["a", "a.filling-8"]);
        assert_eq!(
            (catalogue.holder("a"), catalogue.by_name("a.filling-8")),
            (5, None)
        );
        assert_eq!(catalogue.name_for_rules(8), Some("a"));
        assert_eq!(
            catalogue.apply(9, &publish(7, 5)),
            CommandOutcome::Refused(CommandRefused::NoSuchJournal)
        );
        for _ in 0..2 {
            assert_eq!(catalogue.apply(10, &publish(8, 5)), CommandOutcome::Done);
        }
        assert_eq!(
            catalogue.apply(11, &ControlCommand::AbandonFilling { id: 8 }),
            CommandOutcome::Refused(CommandRefused::NoSuchJournal)
        );
        assert_eq!(listed(&catalogue), ["a.closed-5", "a"]);
        assert_eq!(
            (
                catalogue.name_for_rules(5),
                catalogue.journals[&8].quota_bytes
            ),
            (Some("a"), 99)
        );
    }

    #[test]
    fn a_filling_is_not_published_over_another_holder() {
        let mut catalogue = catalogue();
        catalogue.apply(5, &begin(0));
        catalogue.apply(6, &ControlCommand::CreateJournal(record("a")));
        assert_eq!(
            catalogue.apply(7, &publish(5, 0)),
            CommandOutcome::Refused(CommandRefused::OtherHolder)
        );
        assert_eq!(listed(&catalogue), ["a.filling-5", "a"]);
    }

    #[test]
    fn listed_names_are_valid_and_cannot_be_created() {
        for stage in [NameStage::Filling, NameStage::Replaced] {
            let name = JournalRecord {
                stage,
                ..record(&"x".repeat(64))
            }
            .listed_name(u64::MAX)
            .into_owned();
            name.parse::<proto::JournalName>().unwrap();
            let outcome = catalogue().apply(5, &ControlCommand::CreateJournal(record(&name)));
            assert!(
                matches!(outcome, CommandOutcome::Refused(CommandRefused::Invalid(_))),
                "{name}"
            );
        }
        assert_eq!(
            ["a.closed-5", "a.closed-", "closed-5"].map(stem),
            ["a", "a.closed-", "closed-5"]
        );
    }
}
