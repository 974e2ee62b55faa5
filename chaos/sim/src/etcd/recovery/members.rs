//! Watches the catalogues and Raft groups of all nodes: counts exchange steps and recoveries, and
//! checks the voters.
//!
//! In every catalogue and in every voter set of every group, the number of voters is the initial
//! one, unless the story resizes the cluster, and no zone has a majority. The checks of Raft
//! ([`Invariants::check_group`]) apply to each cluster separately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use journal_server::node::catalogue::RaftGroups;
use journal_server::process::fatal::ExitReason;
use journal_server::state::Catalogue;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::ledger::Ledger;
use super::{Story, name};
use crate::invariants::Invariants;
use crate::node::SimNode;
use crate::wire::Host;
use crate::world::World;

/// The interval between two looks. A set of voters that breaks a rule would last much longer.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Clones share their state.
#[derive(Clone)]
pub struct Members {
    world: Arc<World>,
    story: Story,
    /// The zone of each name. Empty if the nodes are not told their zones.
    zones: BTreeMap<String, usize>,
    ledger: Ledger,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    clusters: BTreeMap<u128, Invariants>,
    /// The machine whose node holds another branch than the majority, until that node stops its
    /// groups.
    forked: Option<Host>,
    /// The exchange steps of all clusters: the time in milliseconds, and the text.
    steps: BTreeSet<(u64, String)>,
    checkpoints: BTreeSet<(u128, u64)>,
    /// The voter sets that were reported as wrong, so that each is reported once.
    wrong: BTreeSet<Vec<String>>,
    /// The newest catalogue that has the adapters' journal, as that journal's generation and the
    /// catalogue's position.
    newest: (u64, u64),
    journal: u64,
    voters: Vec<String>,
}

impl Members {
    pub fn watch(
        world: Arc<World>,
        story: Story,
        zones: BTreeMap<String, usize>,
        ledger: Ledger,
    ) -> Members {
        let members = Members {
            world,
            story,
            zones,
            ledger,
            seen: Arc::default(),
        };
        let watcher = members.clone();
        tokio::spawn(async move {
            loop {
                sleep(LOOK_EVERY).await;
                watcher.look();
            }
        });
        members
    }

    /// The names of the voters in the newest catalogue.
    pub fn voters(&self) -> Vec<String> {
        self.seen.lock().voters.clone()
    }

    /// The id of the adapters' journal in the newest catalogue.
    pub fn journal(&self) -> u64 {
        self.seen.lock().journal
    }

    /// The newest generation of the adapters' journal.
    pub fn generation(&self) -> u64 {
        self.seen.lock().newest.0
    }

    /// Whether the node runs, and its catalogue has the newest generation of the adapters' journal.
    pub fn has_newest_journal(&self, node: &SimNode) -> bool {
        let generation =
            |catalogue: &Catalogue| Some(catalogue.by_name(name().as_str())?.1.generation);
        let groups = node.server().and_then(|server| server.groups());
        groups.and_then(|groups| groups.with_catalogue(generation)) == Some(self.generation())
    }

    /// The times of the steps of one kind, such as `admit`, in milliseconds.
    pub fn times_of(&self, kind: &str) -> Vec<u64> {
        self.seen
            .lock()
            .steps
            .iter()
            .filter(|(_, text)| text.starts_with(kind))
            .map(|(at, _)| *at)
            .collect()
    }

    /// Violations of the rules of Raft.
    pub fn violations(&self) -> Vec<String> {
        self.seen
            .lock()
            .clusters
            .values()
            .flat_map(Invariants::violations)
            .collect()
    }

    /// Begins the checks of Raft anew, because a majority has gone back in time.
    pub fn forget_branch(&self, forked: Option<Host>) {
        self.violations()
            .into_iter()
            .for_each(|why| self.world.invariants.violated(why));
        let seen = &mut *self.seen.lock();
        (seen.clusters, seen.forked) = (BTreeMap::new(), forked);
    }

    pub fn look(&self) {
        for node in &self.world.nodes {
            let (Some(server), seen) = (node.server(), &mut *self.seen.lock()) else {
                continue;
            };
            let Some(groups) = server.groups() else {
                seen.forked.take_if(|host| {
                    *host == node.host && node.last_exit() == Some(ExitReason::Retired)
                });
                continue;
            };
            if seen.forked == Some(node.host) {
                continue;
            }
            self.look_at_catalogue(seen, &node.name, &groups);
            for group in groups.all() {
                let raft = seen.clusters.entry(groups.shared().cluster());
                raft.or_insert_with(|| Invariants::new(self.world.trace.clone()))
                    .check_group(&node.name, &group);
                let status = group.status();
                for config in status.configs.iter().filter(|config| !config.is_empty()) {
                    let names = config
                        .iter()
                        .filter_map(|id| status.nodes.get(id))
                        .map(|member| member.name.clone());
                    self.check_voters(
                        seen,
                        format_args!("group {} of {}", group.id(), node.name),
                        names.collect(),
                    );
                }
            }
        }
    }

    fn look_at_catalogue(&self, seen: &mut Seen, node: &str, groups: &RaftGroups) {
        let trace = &self.world.trace;
        let applied = groups.system().progress().applied;
        groups.with_catalogue(|catalogue| {
            for step in &catalogue.steps {
                if seen.steps.insert((step.time_ms, step.text.clone())) {
                    let kind = ["exchange", "admit", "remove"]
                        .into_iter()
                        .find(|kind| step.text.starts_with(kind));
                    trace.counted(
                        kind.expect("a step names its kind"),
                        step.text.split_once(": ").unwrap_or_default().1,
                    );
                }
            }
            let Some((id, journal)) = catalogue.by_name(name().as_str()) else {
                return;
            };
            for (checkpoint, _) in catalogue
                .checkpoints(id)
                .filter(|(_, it)| it.registered.is_some())
            {
                if seen
                    .checkpoints
                    .insert((groups.shared().cluster(), checkpoint))
                {
                    trace.counted("checkpoint", checkpoint);
                }
            }
            let voters = catalogue.members.values().filter(|record| record.voter);
            let voters: Vec<String> = voters.map(|record| record.member.name.clone()).collect();
            self.check_voters(
                seen,
                format_args!("the catalogue of {node}"),
                voters.clone(),
            );
            if journal.generation > seen.newest.0 {
                let kind = if self.ledger.is_restored(journal.generation) {
                    "restore"
                } else {
                    "recovery"
                };
                trace.counted(kind, format_args!("generation {}", journal.generation));
            }
            if (journal.generation, applied) > seen.newest {
                (seen.newest, seen.journal, seen.voters) =
                    ((journal.generation, applied), id, voters);
            }
        });
    }

    fn check_voters(&self, seen: &mut Seen, what: std::fmt::Arguments<'_>, voters: Vec<String>) {
        let zones: Vec<&usize> = voters
            .iter()
            .filter_map(|name| self.zones.get(name))
            .collect();
        let has_majority =
            |zone: &&usize| 2 * zones.iter().filter(|other| *other == zone).count() > voters.len();
        let why = if voters.len() != self.world.profile.nodes && self.story != Story::Resizing {
            "the number of voters has changed"
        } else if zones.iter().any(has_majority) {
            "one zone has a majority of the voters"
        } else {
            return;
        };
        if seen.wrong.insert(voters.clone()) {
            self.world
                .invariants
                .violated(format!("{why}: {what} has {voters:?}"));
        }
    }
}
