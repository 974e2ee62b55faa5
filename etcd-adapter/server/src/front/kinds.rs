//! Adds the kinds that have journals of their own to the [`System`] of the main journal.
//!
//! Each journal is judged by itself, and the worst verdict counts. So the healthy adapters of one
//! journal cannot hide an outage of another.

use std::collections::BTreeMap;

use etcd_replica::fence::Fence;
use etcd_state::kind::Kind;
use futures::future::join_all;
use journal_client::Cluster;
use journal_view::live::{Answer, LiveView};
use journal_view::{Verdict, Writes};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::status::System;

/// Limit on the nodes that the page takes from one fence, because a client can write that key.
const NODES_MAX: usize = 16;

#[derive(Serialize, Deserialize)]
pub struct KindSystem {
    pub name: String,
    pub fence: Fence,
    pub system: System,
}

impl KindSystem {
    pub fn new(kind: Kind, fence: Fence, system: System) -> KindSystem {
        KindSystem {
            name: kind.to_string(),
            fence,
            system,
        }
    }

    pub fn has_own_nodes(&self) -> bool {
        !self.fence.nodes.is_empty()
    }

    /// The kind's verdict, with its name. `None` if its writes work and survive a failure.
    fn finding(&self) -> Option<Verdict> {
        let name = &self.name;
        let which = format!("Writes of {name}");
        if !self.fence.is_done {
            let advice = format!("Unless it still runs, run `etcd-adapter split {name}` again.");
            return Some(Verdict::stopped(&which, "the split is unfinished", &advice));
        }
        let view = &self.system.view;
        let lost = format!("{name} were moved and their journal is lost: run recover");
        let is_missing = !view.nodes.is_empty() && self.system.own_journal().is_none();
        let mut verdict = view.verdict.clone();
        match verdict.writes {
            Writes::Work => return None,
            Writes::Stopped if is_missing => {
                return Some(Verdict::stopped(&which, &lost, "Follow lost-majority.md."));
            }
            // The nodes do not show a journal to a caller that may not use it.
            Writes::Unknown if is_missing => {
                verdict.advice =
                    format!("Unless the access rules hide it, {lost} (lost-majority.md).");
            }
            Writes::AtRisk | Writes::Unknown | Writes::Stopped => {}
        }
        verdict.sentence = verdict
            .sentence
            .replacen(": ", &format!(": for {name}, "), 1);
        Some(verdict)
    }

    /// The kind's problems, with its name. The main journal lists those of shared nodes.
    fn problems(&self) -> impl Iterator<Item = String> {
        let listed = if self.has_own_nodes() {
            0
        } else {
            self.system.node_problems
        };
        let problems = self.system.view.problems.iter().skip(listed);
        problems.map(|it| it.replacen(": ", &format!(": for {}, ", self.name), 1))
    }
}

impl System {
    #[must_use]
    pub fn with_kinds(mut self, kinds: Vec<KindSystem>) -> System {
        let problems = kinds.iter().flat_map(KindSystem::problems);
        self.view.problems.extend(problems);
        self.kinds = kinds;
        let unarchived = self.partly_archived();
        self.view.problems.extend(unarchived);
        let own = Some(self.view.verdict.clone()).filter(|it| it.writes != Writes::Work);
        let of_kinds = self.kinds.iter().filter_map(KindSystem::finding);
        let findings = own.into_iter().chain(of_kinds);
        self.view.verdict = Verdict::worst(findings, self.view.problems.len());
        self
    }

    /// The problem that only some journals have an archiver, so that a restore would lack the others.
    fn partly_archived(&self) -> Option<String> {
        let systems = std::iter::once(self).chain(self.kinds.iter().map(|it| &it.system));
        let (archived, others): (Vec<_>, Vec<_>) = systems
            .filter_map(System::own_journal)
            .partition(|it| it.archived_ms.is_some());
        if archived.is_empty() || others.is_empty() {
            return None;
        }
        let names: Vec<&str> = others.iter().map(|it| it.name.as_str()).collect();
        Some(format!(
            "ArchiverDown: only some journals are archived: no archiver has reported for {}",
            names.join(", ")
        ))
    }
}

/// The nodes that the status page asks: those of the adapter's journal, and those of its kinds.
pub struct PageNodes {
    cluster: Cluster,
    own: LiveView,
    /// Each view has the addresses for which it was made.
    of_kinds: Mutex<BTreeMap<Kind, (Vec<String>, LiveView)>>,
}

impl PageNodes {
    pub fn new(cluster: Cluster) -> PageNodes {
        PageNodes {
            own: LiveView::new(cluster.admin()),
            cluster,
            of_kinds: Mutex::default(),
        }
    }

    pub(super) async fn answers(&self) -> Answer {
        self.own.answers().await
    }

    /// The kinds of the journal `main`, as their nodes show them.
    pub(super) async fn kinds(&self, main: &str, fences: BTreeMap<Kind, Fence>) -> Vec<KindSystem> {
        let systems = fences
            .into_iter()
            .map(|(kind, fence)| self.kind(main, kind, fence));
        join_all(systems).await
    }

    async fn kind(&self, main: &str, kind: Kind, fence: Fence) -> KindSystem {
        let answers = match self.view_of(kind, &fence.nodes) {
            Ok(view) => view.answers().await,
            Err(why) => Err(why),
        };
        // The fence has another name if the main journal was restored under a new one.
        let system = System::of_nodes(&format!("{main}-{kind}"), answers);
        KindSystem::new(kind, fence, system)
    }

    /// Keeps each view, because a view limits the rate at which pages cause requests to the nodes.
    fn view_of(&self, kind: Kind, nodes: &[String]) -> Result<LiveView, String> {
        if nodes.is_empty() {
            return Ok(self.own.clone());
        }
        let nodes: Vec<String> = nodes.iter().take(NODES_MAX).cloned().collect();
        let mut views = self.of_kinds.lock();
        if let Some((_, view)) = views.get(&kind).filter(|(known, _)| *known == nodes) {
            return Ok(view.clone());
        }
        let cluster = self.cluster.with_endpoints(nodes.clone());
        let view = LiveView::new(cluster.map_err(|error| error.to_string())?.admin());
        views.insert(kind, (nodes, view.clone()));
        Ok(view)
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;
    use crate::front::status::AdapterState::{self, Down, Ready, Unknown, Unready};
    use crate::front::status::tests::{nodes, report};

    /// The nodes of these tests have only the journal `k`.
    fn asked(journal: &str, nodes: Answer, own: AdapterState, other: AdapterState) -> System {
        System::of(journal, nodes, &[report(own, &[], other)], &BTreeMap::new())
    }

    fn well(archived_ms: Option<u64>) -> System {
        asked("k", nodes(archived_ms), Ready, Ready)
    }

    fn pods(is_done: bool, system: System) -> Vec<KindSystem> {
        let fence = Fence {
            is_done,
            ..Fence::default()
        };
        vec![KindSystem::new(Kind::Pods, fence, system)]
    }

    #[test]
    fn a_healthy_main_journal_hides_no_outage_of_a_kind() {
        let mut unread = nodes(None);
        for node in unread.iter_mut().flat_map(|it| it.values_mut().flatten()) {
            node.readers.clear();
        }
        let table = [
            (pods(true, well(None)), "All is well."),
            (
                pods(true, System::of_nodes("k", nodes(None))),
                "All is well.",
            ),
            (
                pods(false, well(None)),
                "Writes of pods have stopped: the split is unfinished.",
            ),
            (
                pods(true, asked("k", nodes(None), Unready, Down)),
                "Writes have stopped: for pods, no adapter is ready.",
            ),
            (
                pods(true, System::of_nodes("k", unread)),
                "Writes have stopped: for pods, no adapter is ready.",
            ),
            (
                pods(true, asked("k-pods", nodes(None), Unready, Unknown)),
                "Writes of pods have stopped: pods were moved and their journal is lost: run recover.",
            ),
            (
                pods(true, System::of_nodes("k-pods", nodes(None))),
                "It is unknown whether writes work: for pods, the nodes show no journal `k-pods`.",
            ),
        ];
        for (kinds, expected) in table {
            let view = well(None).with_kinds(kinds).view;
            assert_eq!(view.verdict.sentence, expected);
            assert_eq!(view.is_sound(), expected == "All is well.", "{expected}");
        }
    }

    #[test]
    fn a_check_fails_if_only_some_journals_are_archived() {
        let now = Some(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
        for (main, kind) in [(None, None), (now, None), (None, now), (now, now)] {
            let view = well(main).with_kinds(pods(true, well(kind))).view;
            assert_eq!(view.is_sound(), main == kind, "{:?}", view.problems);
        }
    }

    #[test]
    fn a_problem_of_shared_nodes_is_listed_once() {
        let system = || asked("k", Err("refused".into()), Ready, Down);
        assert_eq!(
            system().with_kinds(pods(true, system())).view.problems,
            [
                "node-down: no node answers: refused",
                "adapter-down: b writes nothing to the journal",
                "adapter-down: for pods, b writes nothing to the journal",
            ]
        );
    }
}
