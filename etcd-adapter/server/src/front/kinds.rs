//! Adds the kinds that have journals of their own to the [`SystemStatus`] of the main journal.
//!
//! Each journal is judged by itself, and the worst verdict counts. So the healthy adapters of one
//! journal cannot hide an outage of another.

use etcd_state::kind::ObjectKind;
use journal_view::{ClusterView, JournalState, StatusVerdict, WriteAvailability};
use proto::Trouble;
use serde::{Deserialize, Serialize};

use super::status::{AdapterReport, SystemStatus};

#[derive(Serialize, Deserialize)]
pub struct KindStatus {
    pub name: String,
    pub system: SystemStatus,
}

impl KindStatus {
    pub fn new(kind: ObjectKind, system: SystemStatus) -> KindStatus {
        KindStatus {
            name: kind.to_string(),
            system,
        }
    }

    /// The kind's verdict, with its name. `None` if its writes work and survive a failure.
    fn finding(&self) -> Option<StatusVerdict> {
        let name = &self.name;
        let which = format!("Writes of {name}");
        let view = &self.system.view;
        let lost = format!("{name} were moved and their journal is lost: run recover");
        let is_missing = !view.nodes.is_empty() && self.system.own_journal().is_none();
        let mut verdict = view.verdict.clone();
        match verdict.writes {
            WriteAvailability::Work => return None,
            WriteAvailability::Stopped if is_missing => {
                return Some(StatusVerdict::stopped(
                    &which,
                    &lost,
                    "Follow standalone/sharding.md.",
                ));
            }
            // The nodes do not show a journal to a caller that may not use it.
            WriteAvailability::Unknown if is_missing => {
                verdict.advice =
                    format!("Unless the access rules hide it, {lost} (standalone/sharding.md).");
            }
            WriteAvailability::AtRisk | WriteAvailability::Unknown | WriteAvailability::Stopped => {
            }
        }
        verdict.sentence = verdict
            .sentence
            .replacen(": ", &format!(": for {name}, "), 1);
        Some(verdict)
    }

    /// The kind's problems, with its name. The main journal lists those of the nodes.
    fn problems(&self) -> impl Iterator<Item = String> {
        let listed = self.system.node_problems;
        let problems = self.system.view.problems.iter().skip(listed);
        problems.map(|it| it.replacen(": ", &format!(": for {}, ", self.name), 1))
    }
}

impl SystemStatus {
    #[must_use]
    pub fn with_kinds(mut self, kinds: Vec<KindStatus>) -> SystemStatus {
        let problems = kinds.iter().flat_map(KindStatus::problems);
        self.view.problems.extend(problems);
        self.kinds = kinds;
        let unarchived = self.partly_archived();
        self.view.problems.extend(unarchived);
        let own = Some(self.view.verdict.clone()).filter(|it| it.writes != WriteAvailability::Work);
        let of_kinds = self.kinds.iter().filter_map(KindStatus::finding);
        let findings = own.into_iter().chain(of_kinds);
        self.view.verdict = StatusVerdict::worst(findings, self.view.problems.len());
        self
    }

    /// The problem that only some journals have an archiver, so that a restore would lack the others.
    fn partly_archived(&self) -> Option<String> {
        let systems = std::iter::once(self).chain(self.kinds.iter().map(|it| &it.system));
        let (archived, others): (Vec<_>, Vec<_>) = systems
            .filter_map(SystemStatus::own_journal)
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

/// Compares the nodes' journals with the markers in the `report` of an adapter of `main`. Returns
/// the kinds that are split off, and a finding if two stores take one kind.
pub(super) fn account_for_kinds(
    view: &mut ClusterView,
    main: &str,
    report: Option<&AdapterReport>,
) -> (Vec<ObjectKind>, Option<StatusVerdict>) {
    let mut split_off = Vec::new();
    let mut finding = None;
    for kind in ObjectKind::ALL {
        let name = format!("{main}-{kind}");
        let is_open = view.journals.iter().any(|it| {
            let is_of_split = it.generation > 0 && it.policy == "checkpointed";
            it.name == name && is_of_split && it.state == JournalState::Open
        });
        let is_moved = report.is_some_and(|it| it.moved.contains(&kind.to_string()));
        if is_open || is_moved {
            split_off.push(kind);
        }
        let is_in_main = !is_moved && report.is_some_and(|it| it.is_current);
        if is_in_main && is_open {
            let why = format!("`{name}` is open, but the main store holds {kind} too");
            finding = Some(StatusVerdict::unknown(
                &why,
                "Merge them (standalone/sharding.md).",
            ));
        } else if is_in_main {
            // A merge has closed this journal, so it awaits no replacement.
            let closed = format!("{}: {name} ", Trouble::UNFINISHED_FILLING);
            view.problems.retain(|it| !it.starts_with(&closed));
        }
    }
    (split_off, finding)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::UNIX_EPOCH;

    use journal_view::live::PollResult;

    use super::*;
    use crate::front::status::AdapterReadiness::{self, Down, Ready, Unknown, Unready};
    use crate::front::status::tests::{nodes, report};

    /// The nodes of these tests have only the journal `k`.
    fn asked(
        journal: &str,
        nodes: PollResult,
        own: AdapterReadiness,
        other: AdapterReadiness,
    ) -> SystemStatus {
        SystemStatus::of(journal, nodes, &[report(own, &[], other)], &BTreeMap::new())
    }

    fn well(archived_ms: Option<u64>) -> SystemStatus {
        asked("k", nodes(archived_ms), Ready, Ready)
    }

    fn pods(system: SystemStatus) -> Vec<KindStatus> {
        vec![KindStatus::new(ObjectKind::Pods, system)]
    }

    #[test]
    fn a_healthy_main_journal_hides_no_outage_of_a_kind() {
        let mut unread = nodes(None);
        for node in unread.iter_mut().flat_map(|it| it.values_mut().flatten()) {
            node.readers.clear();
        }
        let table = [
            (pods(well(None)), "All is well."),
            (
                pods(SystemStatus::of_nodes("k", nodes(None))),
                "All is well.",
            ),
            (
                pods(asked("k", nodes(None), Unready, Down)),
                "Writes have stopped: for pods, no adapter is ready.",
            ),
            (
                pods(SystemStatus::of_nodes("k", unread)),
                "Writes have stopped: for pods, no adapter is ready.",
            ),
            (
                pods(asked("k-pods", nodes(None), Unready, Unknown)),
                "Writes of pods have stopped: pods were moved and their journal is lost: run recover.",
            ),
            (
                pods(SystemStatus::of_nodes("k-pods", nodes(None))),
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
            let view = well(main).with_kinds(pods(well(kind))).view;
            assert_eq!(view.is_sound(), main == kind, "{:?}", view.problems);
        }
    }

    #[test]
    fn a_problem_of_the_nodes_is_listed_once() {
        let system = || asked("k", Err("refused".into()), Ready, Down);
        assert_eq!(
            system().with_kinds(pods(system())).view.problems,
            [
                "node-down: no node answers: refused",
                "adapter-down: b writes nothing to the journal",
                "adapter-down: for pods, b writes nothing to the journal",
            ]
        );
    }
}
