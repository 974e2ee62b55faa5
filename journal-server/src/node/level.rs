//! Raises the cluster's feature level: after a day in which all members support it, or at an
//! operator's command.

use journal_service::level::LevelSupportTimer;
use tokio::time::Instant;

use crate::journal::Leadership;
use crate::node::LocalNode;
use crate::node::catalogue::RaftGroups;
use crate::refusal::{Refusal, RefusalReason};
use crate::state::{Catalogue, ControlCommand};

impl LocalNode {
    /// The name and the newest level of each member. The level is `None` if the member has not
    /// reported recently.
    ///
    /// Failed spares are left out. If one returns with an older release, it stays unready, and so
    /// gets no vote.
    fn levels(&self, catalogue: &Catalogue) -> Vec<(String, Option<u32>)> {
        let own = self.identity.node_id().0;
        let level = |node| {
            if node == own {
                Some(self.identity.level())
            } else {
                self.peer_disks.lock().level(node)
            }
        };
        let counts = |node: u64, is_voter: bool| {
            is_voter || node == own || !self.checks.lock().has_failed(node)
        };
        let members = catalogue
            .members
            .iter()
            .filter(|(node, record)| counts(**node, record.voter));
        members
            .map(|(node, record)| (record.member.name.clone(), level(*node)))
            .collect()
    }

    /// Counts for how long all members have supported a level. Returns the command that raises the
    /// level, once that is due and this node leads the catalogue.
    pub(super) fn level_raise(
        &self,
        groups: &RaftGroups,
        support: &mut LevelSupportTimer,
    ) -> Option<ControlCommand> {
        let leads = matches!(groups.system().leadership(), Leadership::Leading { .. });
        groups.with_catalogue(|catalogue| {
            // `None` is the minimum as soon as one member is silent.
            let common = self
                .levels(catalogue)
                .into_iter()
                .map(|(_, level)| level)
                .min()
                .flatten();
            let level = support.check(common, Instant::now(), self.identity.level_wait())?;
            (leads && level > catalogue.level).then(|| raise(catalogue, level))
        })
    }

    /// The command that raises the level to `level` without the wait. `None` if that level is in
    /// force already.
    pub fn level_raise_to(
        &self,
        groups: &RaftGroups,
        level: u32,
    ) -> Result<Option<ControlCommand>, Refusal> {
        groups.with_catalogue(|catalogue| {
            if level <= catalogue.level {
                return Ok(None);
            }
            let obstacle = |(name, supported): (String, Option<u32>)| match supported {
                None => Some(format!("{name} does not answer")),
                Some(supported) => {
                    (supported < level).then(|| format!("{name} supports only level {supported}"))
                }
            };
            let obstacles: Vec<_> = self
                .levels(catalogue)
                .into_iter()
                .filter_map(obstacle)
                .collect();
            if obstacles.is_empty() {
                return Ok(Some(raise(catalogue, level)));
            }
            let why = format!(
                "the level stays at {}, because {}",
                catalogue.level,
                obstacles.join(", ")
            );
            Err(Refusal::new(RefusalReason::Invalid, why))
        })
    }
}

fn raise(catalogue: &Catalogue, level: u32) -> ControlCommand {
    ControlCommand::RaiseLevel {
        level,
        members: catalogue.members.keys().copied().collect(),
    }
}
