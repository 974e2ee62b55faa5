//! The rule that decides a switch: a pure function of the entries of the journal `switch`.
//!
//! An *attempt* begins when every member has said `Ready` on equal terms. Its id is the position of
//! the last of these entries. It commits when all members have said `Checked` with equal hashes,
//! and is aborted by any `Abort` before that, or by a `Withdraw` before all have joined. All members
//! read the same entries in the same order, so they reach the same verdict. A verdict never changes.
//!
//! Any entry may arrive twice or late, because a member repeats an append whose outcome is unknown.
//! A late step names an attempt that has ended, and is ignored. A late `Ready` may begin an
//! attempt, but no engine stops before every member has joined that attempt.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::settings::ServingEngine;

/// The id of a member's journal node. It identifies the member in a switch.
pub type MemberNodeId = u64;

/// What the members must agree on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SwitchTerms {
    pub to: ServingEngine,
    /// All members, each with its peer address.
    pub nodes: BTreeMap<MemberNodeId, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum SwitchEntry {
    Ready {
        node: MemberNodeId,
        terms: SwitchTerms,
    },
    Step {
        attempt: u64,
        node: MemberNodeId,
        step: SwitchStep,
    },
}

/// The part of etcd's history that is imported as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportBase {
    pub revision: i64,
    pub compact_revision: i64,
}

/// The journal that holds the base.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportedJournal {
    pub journal: u64,
    /// The sum of the hashes of the base's rows.
    pub sum: u64,
}

/// How far etcd's writes since the base are in that journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeedProgress {
    /// The position after their last entry.
    pub tail: u64,
    /// The sum of the hashes of their rows in etcd's database.
    pub sum: u64,
}

/// `Base`, `Imported`, `Warm`, `Fed` and `Sealed` occur only on the way to the journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum SwitchStep {
    /// A heartbeat. It is also each member's first step.
    Alive,
    /// The feeder has chosen the base.
    Base(ImportBase),
    /// The feeder has published the journal.
    Imported(ImportedJournal),
    /// The member's copy keeps up with that journal.
    Warm,
    /// The feeder appends no more.
    Fed(FeedProgress),
    /// The member is still ready, and stops its engine once all have joined.
    Joined,
    /// The member's engine has stopped cleanly. `index` is the last Raft entry in etcd's database;
    /// 0 in a rollback.
    Stopped {
        index: u64,
    },
    /// The journal has every write of the stopped etcd.
    Sealed(FeedProgress),
    /// The member holds the new engine's data, and its guard file names the attempt.
    Checked {
        hash: String,
    },
    /// Aborts the attempt unless all have joined, because the others may have stopped by then.
    Withdraw {
        why: String,
    },
    Abort {
        why: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwitchVerdict {
    Committed,
    Aborted(String),
}

/// The last step that a member's process has taken in an attempt. A process that starts has no part
/// in any attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CompletedStep {
    Joined,
    Stopped,
    Sealed,
    Checked,
}

/// What a member does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwitchAction {
    Stop,
    /// Append the last writes of the stopped etcd.
    Seal,
    /// Prepare the new engine's data, set the guard file, and then say `Checked`.
    Check,
    End(SwitchVerdict),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchAttempt {
    pub id: u64,
    pub terms: SwitchTerms,
    /// The members that have taken any step.
    pub begun: BTreeSet<MemberNodeId>,
    pub base: Option<ImportBase>,
    pub import: Option<ImportedJournal>,
    warm: BTreeSet<MemberNodeId>,
    pub fed: Option<FeedProgress>,
    joined: BTreeSet<MemberNodeId>,
    pub stopped: BTreeMap<MemberNodeId, u64>,
    pub sealed: Option<FeedProgress>,
    checked: BTreeMap<MemberNodeId, String>,
    pub verdict: Option<SwitchVerdict>,
}

impl SwitchAttempt {
    /// The next action of a member. `None` while it must wait for the others.
    pub fn next(&self, node: MemberNodeId, done: CompletedStep) -> Option<SwitchAction> {
        if let Some(verdict) = &self.verdict {
            return Some(SwitchAction::End(verdict.clone()));
        }
        match done {
            CompletedStep::Joined => self.have_all_joined().then_some(SwitchAction::Stop),
            CompletedStep::Checked => None,
            _ if self.stopped.len() < self.terms.nodes.len() => None,
            _ if self.terms.to == ServingEngine::Etcd || self.sealed.is_some() => {
                Some(SwitchAction::Check)
            }
            CompletedStep::Stopped if self.sealer() == Some(node) => Some(SwitchAction::Seal),
            CompletedStep::Stopped | CompletedStep::Sealed => None,
        }
    }

    /// The member with the highest index. Its database has every acknowledged write, because etcd
    /// answers only after it has applied a write, and a clean stop writes all that was applied.
    pub fn sealer(&self) -> Option<MemberNodeId> {
        self.stopped
            .iter()
            .max_by_key(|(node, index)| (**index, **node))
            .map(|(node, _)| *node)
    }

    pub fn have_all_begun(&self) -> bool {
        self.begun.len() == self.terms.nodes.len()
    }

    pub fn are_all_warm(&self) -> bool {
        self.warm.len() == self.terms.nodes.len()
    }

    pub fn have_all_joined(&self) -> bool {
        self.joined.len() == self.terms.nodes.len()
    }

    fn apply(&mut self, node: MemberNodeId, step: SwitchStep) {
        let address = self.terms.nodes.get(&node);
        if self.verdict.is_some() {
            return;
        }
        self.begun.extend(address.map(|_| node));
        match step {
            SwitchStep::Withdraw { .. } if self.have_all_joined() => {}
            // Any node may abort, because the members of an old attempt may all have been replaced.
            SwitchStep::Abort { why } | SwitchStep::Withdraw { why } => {
                self.verdict = Some(SwitchVerdict::Aborted(format!(
                    "{}: {why}",
                    address.map_or("a new member", |it| it)
                )));
            }
            _ if address.is_none() => {}
            SwitchStep::Alive => {}
            SwitchStep::Base(base) => self.base = self.base.or(Some(base)),
            SwitchStep::Imported(import) => self.import = self.import.or(Some(import)),
            SwitchStep::Warm => drop(self.warm.insert(node)),
            SwitchStep::Fed(fed) => self.fed = self.fed.or(Some(fed)),
            SwitchStep::Joined => drop(self.joined.insert(node)),
            SwitchStep::Stopped { index } => drop(self.stopped.entry(node).or_insert(index)),
            SwitchStep::Sealed(sealed) => self.sealed = self.sealed.or(Some(sealed)),
            SwitchStep::Checked { hash } if self.checked.values().any(|other| *other != hash) => {
                self.verdict = Some(SwitchVerdict::Aborted("the members' hashes differ".into()));
            }
            SwitchStep::Checked { hash } => {
                self.checked.insert(node, hash);
                if self.checked.len() == self.terms.nodes.len() {
                    // The arms above keep other nodes and other hashes out of `checked`, whatever
                    // the entries are.
                    assert!(
                        self.checked.keys().eq(self.terms.nodes.keys()),
                        "a member has not said `Checked`"
                    );
                    assert!(
                        self.checked
                            .values()
                            .all(|other| *other == self.checked[&node]),
                        "the hashes differ"
                    );
                    self.verdict = Some(SwitchVerdict::Committed);
                }
            }
        }
    }
}

/// The result of the entries so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SwitchRuleState {
    /// The members that have said `Ready` since the last attempt.
    ready: BTreeMap<MemberNodeId, SwitchTerms>,
    /// The last attempt, and the earlier ones that paused the cluster. A guarded member may ask for
    /// those at any time.
    attempts: BTreeMap<u64, SwitchAttempt>,
}

impl SwitchRuleState {
    pub fn apply(&mut self, position: u64, entry: SwitchEntry) {
        match entry {
            SwitchEntry::Ready { .. } if self.open().is_some() => {}
            SwitchEntry::Ready { node, terms } => {
                self.ready.insert(node, terms.clone());
                if terms.nodes.contains_key(&node) && self.not_ready(&terms).is_empty() {
                    self.begin(position, terms);
                }
            }
            SwitchEntry::Step {
                attempt,
                node,
                step,
            } => {
                if let Some(attempt) = self.attempts.get_mut(&attempt) {
                    let before = attempt.verdict.clone();
                    attempt.apply(node, step);
                    // An attempt with a verdict ignores every step, so no entry can make this fail.
                    assert!(
                        before.is_none() || before == attempt.verdict,
                        "the verdict {before:?} has changed"
                    );
                }
            }
        }
    }

    fn begin(&mut self, id: u64, terms: SwitchTerms) {
        // `apply` ignores every `Ready` while an attempt is open.
        assert!(
            self.open().is_none(),
            "the attempt {id} begins while another has no verdict"
        );
        self.ready.clear();
        self.attempts.retain(|_, attempt| attempt.have_all_joined());
        self.attempts.insert(
            id,
            SwitchAttempt {
                id,
                terms,
                begun: BTreeSet::new(),
                base: None,
                import: None,
                warm: BTreeSet::new(),
                fed: None,
                joined: BTreeSet::new(),
                stopped: BTreeMap::new(),
                sealed: None,
                checked: BTreeMap::new(),
                verdict: None,
            },
        );
    }

    /// The members that have not said `Ready` on these terms.
    pub fn not_ready(&self, terms: &SwitchTerms) -> Vec<MemberNodeId> {
        terms
            .nodes
            .keys()
            .copied()
            .filter(|node| self.ready.get(node) != Some(terms))
            .collect()
    }

    /// The attempt that has no verdict yet. There is at most one.
    pub fn open(&self) -> Option<&SwitchAttempt> {
        self.attempts
            .values()
            .next_back()
            .filter(|attempt| attempt.verdict.is_none())
    }

    /// `None` if the attempt has not begun, or was aborted before all members had joined it.
    pub fn attempt(&self, id: u64) -> Option<&SwitchAttempt> {
        self.attempts.get(&id)
    }

    /// Whether these nodes have ever taken over from etcd, or handed back to it.
    pub fn has_committed(&self) -> bool {
        self.attempts
            .values()
            .any(|attempt| attempt.verdict == Some(SwitchVerdict::Committed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(to: ServingEngine) -> SwitchTerms {
        SwitchTerms {
            to,
            nodes: (1..=3).map(|node| (node, format!("m{node}"))).collect(),
        }
    }

    fn step(attempt: u64, node: MemberNodeId, step: SwitchStep) -> SwitchEntry {
        SwitchEntry::Step {
            attempt,
            node,
            step,
        }
    }

    fn ready(node: MemberNodeId) -> SwitchEntry {
        SwitchEntry::Ready {
            node,
            terms: terms(ServingEngine::Journal),
        }
    }

    fn checked(attempt: u64, node: MemberNodeId, hash: &str) -> SwitchEntry {
        step(attempt, node, SwitchStep::Checked { hash: hash.into() })
    }

    fn abort(attempt: u64, node: MemberNodeId) -> SwitchEntry {
        step(attempt, node, SwitchStep::Abort { why: "no".into() })
    }

    /// Begins an attempt, and lets all members join it.
    fn begin(rule: &mut SwitchRuleState, id: u64) {
        (1..=3).for_each(|node| rule.apply(id - 3 + node, ready(node)));
        (1..=3).for_each(|node| rule.apply(id + node, step(id, node, SwitchStep::Joined)));
    }

    /// Applies the entries in every order. `check` gets each prefix of each order, with the rule
    /// before and after it.
    fn in_all_orders(
        rule: &SwitchRuleState,
        done: &mut Vec<SwitchEntry>,
        left: &[SwitchEntry],
        check: &dyn Fn(&[SwitchEntry], &SwitchRuleState, &SwitchRuleState),
    ) {
        for next in 0..left.len() {
            let mut after = rule.clone();
            let mut left = left.to_vec();
            let entry = left.remove(next);
            after.apply(100 + done.len() as u64, entry.clone());
            done.push(entry);
            check(done, rule, &after);
            in_all_orders(&after, done, &left, check);
            done.pop();
        }
    }

    fn verdict(rule: &SwitchRuleState, id: u64) -> Option<SwitchVerdict> {
        rule.attempt(id).unwrap().verdict.clone()
    }

    /// One `Checked` is repeated after an unknown outcome, and two entries of an aborted attempt
    /// arrive late.
    #[test]
    fn only_all_checks_before_any_abort_commit_in_all_orders() {
        let mut rule = SwitchRuleState::default();
        begin(&mut rule, 10);
        [checked(10, 1, "a"), checked(10, 2, "a"), abort(10, 1)]
            .into_iter()
            .for_each(|entry| rule.apply(15, entry));
        begin(&mut rule, 20);
        let all = [
            checked(20, 1, "a"),
            checked(20, 2, "a"),
            checked(20, 3, "a"),
        ];
        let others = [
            checked(20, 1, "a"),
            abort(20, 3),
            checked(10, 3, "a"),
            abort(10, 2),
        ];
        in_all_orders(
            &rule,
            &mut Vec::new(),
            &[&all[..], &others].concat(),
            &|done, before, after| {
                let in_time = done.split(|entry| *entry == abort(20, 3)).next().unwrap();
                let expected = if all.iter().all(|entry| in_time.contains(entry)) {
                    Some(SwitchVerdict::Committed)
                } else {
                    (in_time.len() < done.len()).then(|| SwitchVerdict::Aborted("m3: no".into()))
                };
                assert_eq!(verdict(after, 20), expected, "{done:?}");
                assert_eq!(after.attempt(10), before.attempt(10), "{done:?}");
            },
        );
    }

    #[test]
    fn differing_hashes_and_strangers_commit_in_no_order() {
        let mut rule = SwitchRuleState::default();
        begin(&mut rule, 10);
        let entries = [
            checked(10, 1, "a"),
            checked(10, 2, "a"),
            checked(10, 3, "b"),
            checked(10, 4, "a"),
        ];
        in_all_orders(&rule, &mut Vec::new(), &entries, &|done, _, after| {
            assert!(!after.has_committed(), "{done:?}");
            assert!(
                done.len() < entries.len() || after.open().is_none(),
                "{done:?}"
            );
        });
    }

    #[test]
    fn late_ready_entries_change_no_verdict_in_any_order() {
        let mut rule = SwitchRuleState::default();
        begin(&mut rule, 10);
        (1..=2).for_each(|node| rule.apply(15, checked(10, node, "a")));
        let entries = [
            checked(10, 3, "a"),
            abort(10, 1),
            ready(1),
            ready(2),
            ready(3),
            ready(3),
        ];
        in_all_orders(&rule, &mut Vec::new(), &entries, &|done, before, after| {
            assert!(
                verdict(before, 10).is_none() || verdict(before, 10) == verdict(after, 10),
                "{done:?}"
            );
            let later = after.open().filter(|attempt| attempt.id != 10);
            assert!(
                later.is_none_or(|attempt| attempt.next(1, CompletedStep::Joined).is_none()),
                "{done:?}"
            );
        });
    }

    #[test]
    fn a_withdrawal_stops_no_engine_in_vain_in_any_order() {
        let mut rule = SwitchRuleState::default();
        (1..=3).for_each(|node| rule.apply(7 + node, ready(node)));
        let withdraw = step(10, 1, SwitchStep::Withdraw { why: "no".into() });
        let mut entries: Vec<_> = (1..=3)
            .map(|node| step(10, node, SwitchStep::Joined))
            .collect();
        entries.push(withdraw.clone());
        in_all_orders(&rule, &mut Vec::new(), &entries, &|done, _, after| {
            let expected = if done.iter().take(3).any(|entry| *entry == withdraw) {
                Some(SwitchAction::End(SwitchVerdict::Aborted("m1: no".into())))
            } else {
                (done.len() >= 3).then_some(SwitchAction::Stop)
            };
            let action = after.attempt(10).unwrap().next(2, CompletedStep::Joined);
            assert_eq!(action, expected, "{done:?}");
        });
    }

    #[test]
    fn an_attempt_needs_all_members_on_equal_terms() {
        let mut rule = SwitchRuleState::default();
        rule.apply(1, ready(1));
        rule.apply(2, ready(2));
        rule.apply(
            3,
            SwitchEntry::Ready {
                node: 3,
                terms: terms(ServingEngine::Etcd),
            },
        );
        rule.apply(4, ready(4));
        assert_eq!(
            (rule.open(), rule.not_ready(&terms(ServingEngine::Journal))),
            (None, vec![3])
        );
        rule.apply(5, ready(3));
        assert_eq!(rule.open().map(|attempt| attempt.id), Some(5));
    }

    #[test]
    fn the_furthest_member_seals_once_all_have_stopped() {
        let mut rule = SwitchRuleState::default();
        begin(&mut rule, 10);
        let stops = [(1, 670), (2, 672), (3, 670)]
            .map(|(node, index)| step(10, node, SwitchStep::Stopped { index }));
        in_all_orders(&rule, &mut Vec::new(), &stops, &|done, _, after| {
            let actions = [1, 2, 3].map(|node| {
                after
                    .attempt(10)
                    .unwrap()
                    .next(node, CompletedStep::Stopped)
            });
            assert_eq!(
                actions,
                [None, (done.len() == 3).then_some(SwitchAction::Seal), None]
            );
        });
    }

    /// A member that ignored the field could reach another verdict than the others.
    #[test]
    fn an_entry_with_an_unknown_field_is_refused() {
        let entry = step(1, 1, SwitchStep::Fed(FeedProgress { tail: 2, sum: 3 }));
        for object in ["/Step", "/Step/step/Fed"] {
            let mut json = serde_json::to_value(&entry).unwrap();
            json.pointer_mut(object).unwrap()["later"] = true.into();
            assert!(
                serde_json::from_value::<SwitchEntry>(json).is_err(),
                "{object}"
            );
        }
    }
}
