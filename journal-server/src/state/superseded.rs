//! The catalogue's record of the old clusters that this one has replaced in a disaster recovery, so
//! that their nodes retire if they return. The command that publishes a recovered journal records
//! them, so no cluster counts as superseded before its successor has the data.

use std::collections::BTreeMap;

use super::Catalogue;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SupersededClusters {
    /// The ids of the clusters, the newest last.
    pub clusters: Vec<String>,
    /// The names of their nodes that have not become members yet, by address. A node leaves this
    /// list for good once it is a member, so that it is not added again after an operator has
    /// removed it.
    pub awaited: BTreeMap<String, String>,
}

impl SupersededClusters {
    /// Limit on the recorded clusters. Each recovery adds one or two, and the oldest are forgotten.
    pub const CLUSTERS_MAX: usize = 16;
    /// Limit on the awaited nodes, because each is probed until it answers.
    pub const AWAITED_MAX: usize = 64;
}

impl Catalogue {
    pub(super) fn supersede(&mut self, new: &SupersededClusters) {
        let SupersededClusters { clusters, awaited } = &mut self.superseded;
        // The journals of one cluster are recovered one after the other. Only the first names the
        // nodes to wait for.
        if new
            .clusters
            .iter()
            .all(|cluster| clusters.contains(cluster))
        {
            return;
        }
        clusters.retain(|cluster| !new.clusters.contains(cluster));
        clusters.extend(new.clusters.iter().cloned());
        clusters.drain(
            ..clusters
                .len()
                .saturating_sub(SupersededClusters::CLUSTERS_MAX),
        );
        let room = SupersededClusters::AWAITED_MAX.saturating_sub(awaited.len());
        awaited.extend(new.awaited.clone().into_iter().take(room));
        self.await_no_member();
    }

    pub(super) fn await_no_member(&mut self) {
        for record in self.members.values() {
            self.superseded.awaited.remove(&record.member.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{
        ControlCommand, GroupMember, GroupState, JournalRecord, MemberChange, decode_version,
        encode_version,
    };

    #[test]
    fn only_a_publication_that_takes_effect_supersedes() {
        let member = |name: &str| GroupMember::standalone(name, format!("{name}:1"));
        let awaited = ["a", "b"]
            .map(|name| (format!("{name}:1"), name.to_owned()))
            .into();
        let superseded = SupersededClusters {
            clusters: vec!["old".into()],
            awaited,
        };
        let publish = |id| ControlCommand::Publish {
            id,
            holder: 0,
            superseded: superseded.clone(),
        };
        let mut catalogue = Catalogue::default();
        catalogue.apply(
            1,
            &ControlCommand::Found {
                members: [(1, member("a"))].into(),
            },
        );
        let record = JournalRecord {
            name: "j".into(),
            voters: catalogue.founders(),
            first: 1,
            ..Default::default()
        };
        for position in [2, 3] {
            catalogue.apply(
                position,
                &ControlCommand::BeginFilling {
                    record: record.clone(),
                    holder: 0,
                },
            );
        }
        catalogue.apply(4, &publish(2));
        assert_eq!(
            catalogue.superseded,
            SupersededClusters::default(),
            "filling 2 was deleted by filling 3"
        );

        catalogue.apply(5, &publish(3));
        assert_eq!(catalogue.superseded.clusters, ["old"]);
        assert_eq!(
            catalogue.superseded.awaited.values().collect::<Vec<_>>(),
            ["b"]
        );
        let state = GroupState::Catalogue(catalogue.clone());
        assert_eq!(
            decode_version(&encode_version(&state, Default::default()))
                .unwrap()
                .0,
            state
        );

        catalogue.apply(
            6,
            &ControlCommand::ChangeMembers(MemberChange::AddLearner {
                node: 2,
                member: member("b"),
            }),
        );
        assert!(catalogue.superseded.awaited.is_empty());
    }
}
