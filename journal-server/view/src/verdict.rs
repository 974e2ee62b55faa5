//! The sentence that begins every status: whether writes work, and what to do.
//!
//! Silence alone does not prove an outage, because the observer may be the one that is cut off. So
//! the verdict is "unknown" while a node that answers still reports a leader. Only a ready voter
//! counts as a reserve, because ready means that the next machine may be restarted.
//!
//! The nodes cannot know what the adapters' clients get. So their own verdict never says that writes
//! work, but only that the nodes accept them.

use serde::{Deserialize, Serialize};

use crate::format::plural;
use crate::{ClusterView, JournalState, JournalView, NOT_A_MEMBER, NodeView, OutageCause};

const UNKNOWN: &str = "It is unknown whether writes work";

/// From the best to the worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WriteAvailability {
    Work,
    /// They work, but one more failure would stop them.
    AtRisk,
    #[default]
    Unknown,
    Stopped,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StatusVerdict {
    pub writes: WriteAvailability,
    pub sentence: String,
    /// What to do. Empty if all is well.
    pub advice: String,
}

impl StatusVerdict {
    pub fn at_risk(why: &str, advice: &str) -> StatusVerdict {
        StatusVerdict::new(
            WriteAvailability::AtRisk,
            format!("Writes work, but a failure would stop them: {why}."),
            advice,
        )
    }

    /// Writes work, but something else does not.
    pub fn limited(but: &str, advice: &str) -> StatusVerdict {
        let sentence = format!("Writes work, but {but}.");
        StatusVerdict::new(WriteAvailability::AtRisk, sentence, advice)
    }

    pub fn unknown(why: &str, advice: &str) -> StatusVerdict {
        StatusVerdict::new(
            WriteAvailability::Unknown,
            format!("{UNKNOWN}: {why}."),
            advice,
        )
    }

    /// `which` is `Writes`, or names some of them, as in `Writes to audit`.
    pub fn stopped(which: &str, why: &str, advice: &str) -> StatusVerdict {
        StatusVerdict::new(
            WriteAvailability::Stopped,
            format!("{which} have stopped: {why}."),
            advice,
        )
    }

    /// The first of the worst findings. Without any, the sentence depends on the number of
    /// problems.
    pub fn worst(
        findings: impl IntoIterator<Item = StatusVerdict>,
        problems: usize,
    ) -> StatusVerdict {
        let worst = findings.into_iter().reduce(|worst, next| {
            if next.writes > worst.writes {
                next
            } else {
                worst
            }
        });
        worst.unwrap_or_else(|| match problems {
            0 => StatusVerdict::new(WriteAvailability::Work, "All is well.".into(), ""),
            _ => StatusVerdict::new(
                WriteAvailability::Work,
                format!(
                    "Writes work and would survive a failure, despite {}.",
                    plural(problems, "problem")
                ),
                "Look up the name of each problem in reference/alerts.md.",
            ),
        })
    }

    /// Rewords the verdict "unknown" for a caller that has other proof that writes work.
    #[must_use]
    pub fn despite_writes(self) -> StatusVerdict {
        let sentence = self.sentence.replace(
            UNKNOWN,
            "Writes work, but it is unknown whether they survive a failure",
        );
        StatusVerdict { sentence, ..self }
    }

    /// Adds a cause to the sentence. Its advice replaces the general one.
    #[must_use]
    pub fn with_cause(self, cause: Option<OutageCause>) -> StatusVerdict {
        let Some(OutageCause { fact, advice }) = cause else {
            return self;
        };
        let sentence = format!("{}, and {fact}.", self.sentence.trim_end_matches('.'));
        StatusVerdict::new(self.writes, sentence, &advice)
    }

    /// Turns "stopped" into "unknown", for a caller that has evidence against an outage.
    #[must_use]
    pub fn doubted(self) -> StatusVerdict {
        match self.sentence.split_once(" have stopped: ") {
            Some((_, why)) => StatusVerdict::unknown(why.trim_end_matches('.'), &self.advice),
            None => self,
        }
    }

    /// Rewords a verdict for which only the nodes were asked.
    fn of_nodes(self) -> StatusVerdict {
        let sentence = self
            .sentence
            .replacen("All is well", "All is well with the nodes", 1)
            .replacen("Writes work", "The nodes accept writes", 1);
        StatusVerdict { sentence, ..self }
    }

    fn new(writes: WriteAvailability, sentence: String, advice: &str) -> StatusVerdict {
        StatusVerdict {
            writes,
            sentence,
            advice: advice.to_owned(),
        }
    }
}

impl ClusterView {
    /// Whether a check passes. A cluster that is too small to survive a failure does, because
    /// nothing in it is broken.
    pub fn is_sound(&self) -> bool {
        self.problems.is_empty() && self.verdict.writes <= WriteAvailability::AtRisk
    }

    /// The verdict on all journals that clients can append to, or on the catalogue if there are
    /// none.
    pub(crate) fn judge(&self) -> StatusVerdict {
        let takes_writes = |it: &&JournalView| {
            matches!(
                it.state,
                JournalState::Open | JournalState::AwaitsReplacement
            )
        };
        let named: Vec<&JournalView> = self
            .journals
            .iter()
            .filter(takes_writes)
            .filter(|it| it.id != 0)
            .collect();
        let judged = if named.is_empty() {
            self.journals.iter().take(1).collect()
        } else {
            named
        };
        let has_stopped = |it: &&JournalView| {
            self.finding(it, "")
                .is_some_and(|it| it.writes == WriteAvailability::Stopped)
        };
        let have_all_stopped = judged.iter().all(has_stopped);
        let which = |it: &JournalView| {
            if have_all_stopped {
                "Writes".into()
            } else {
                format!("Writes to {}", it.name)
            }
        };
        let findings = judged.iter().filter_map(|it| self.finding(it, &which(it)));
        let advice = "Start all nodes of `initial-cluster`. The problems below say what each node waits for.";
        let unformed = judged
            .is_empty()
            .then(|| StatusVerdict::stopped("Writes", "the nodes have no cluster", advice));
        StatusVerdict::worst(findings.chain(unformed), self.problems.len()).of_nodes()
    }

    /// What keeps the writes to this journal from working, or from surviving the loss of a node.
    /// `None` if nothing does. `which` is as for [`StatusVerdict::stopped`].
    pub fn finding(&self, journal: &JournalView, which: &str) -> Option<StatusVerdict> {
        let members = || self.nodes.iter().filter(|node| node.role != NOT_A_MEMBER);
        let answering = self.weakest_set(journal, |node| node.answers);
        let ready = self.weakest_set(journal, |node| node.ready);
        let lacks_majority = answering.lacks_majority();
        let voter_names = Vec::from_iter(journal.voters.iter().map(String::as_str));
        let stopped = |why: &str, advice: &str| Some(StatusVerdict::stopped(which, why, advice));

        if journal.state == JournalState::AwaitsReplacement {
            let advice = "Wait for the restore or recovery. If it was interrupted, run it again.";
            return stopped(
                "the journal is closed, and its replacement is not published",
                advice,
            );
        }
        if journal.leader.is_none() || lacks_majority {
            let names = answering.lacking.join(" and ");
            let verdict = match members()
                .find(|node| node.ready)
                .filter(|_| !answering.lacking.is_empty())
            {
                Some(ready) => Some(StatusVerdict::unknown(
                    &format!(
                        "{} still reports a leader, but there is no answer from {names}",
                        ready.name
                    ),
                    &format!(
                        "Look again in a few seconds. If this lasts, check the network from here to {names}."
                    ),
                )),
                None if lacks_majority => stopped(&answering.unreached(), &answering.advice()),
                None => stopped(
                    "the nodes have no leader",
                    "An election takes seconds at most. If this lasts, check the network and the certificates between \
                     the nodes, and follow troubleshooting/quorum-loss.md.",
                ),
            };
            let suspects = if lacks_majority {
                &answering.lacking
            } else {
                &voter_names
            };
            return verdict.map(|it| it.with_cause(self.cause(suspects)));
        }
        if self.is_out_of_space() {
            return stopped(
                "too few nodes have free disk space",
                "Free space, as troubleshooting/disks.md describes.",
            );
        }
        if journal.is_over_quota {
            let advice =
                "Trim the journal or raise its quota, as troubleshooting/disks.md describes.";
            return stopped("the journal's quota is used up", advice);
        }
        if let Some(finding) = self.catalogue_finding() {
            return Some(finding);
        }
        let VoterCount {
            voters,
            lacking: unready,
        } = &ready;
        let votes = |name: &str| voter_names.contains(&name);
        let between_voters = self.network_cause(|caller, callee| votes(caller) && votes(callee));
        if ready.reserve() > 0 {
            return between_voters.map(|it| StatusVerdict::limited(&it.fact, &it.advice));
        }
        if unready.is_empty() {
            let why = format!("the journal has only {}", plural(*voters, "voter"));
            let advice = "To survive a failure, run three nodes or members.";
            return Some(StatusVerdict::at_risk(&why, advice).with_cause(between_voters));
        }
        let names = unready.join(" and ");
        let advice = format!("Start or repair {names}.");
        let verdict = if ready.lacks_majority() {
            // A leader keeps its majority even if the disks of that majority hang.
            let verb = if unready.len() == 1 { "is" } else { "are" };
            StatusVerdict::unknown(&format!("{names} {verb} not ready"), &advice)
        } else {
            let ready = voters - unready.len();
            let verb = if ready == 1 { "is" } else { "are" };
            let why = format!("only {ready} of {voters} voters {verb} ready");
            StatusVerdict::at_risk(&why, &advice)
        };
        let mut verdict = verdict.with_cause(self.cause(unready));
        verdict.advice += " Until then, restart no other machine.";
        Some(verdict)
    }

    /// Whether too few of the journal's voters answer.
    pub fn lacks_majority(&self, journal: &JournalView) -> bool {
        self.weakest_set(journal, |node| node.answers)
            .lacks_majority()
    }

    /// Whether leaders refuse ordinary entries for lack of disk space. Applies the leaders' own rule:
    /// at least one voter reports a shortage, and those that report enough space are no majority.
    pub(crate) fn is_out_of_space(&self) -> bool {
        let Some(catalogue) = self.catalogue() else {
            return false;
        };
        let mut voters = catalogue.voter_sets.iter().flatten();
        let has_space =
            |node: &NodeView| node.disk.as_ref().is_some_and(|it| it.space_level == "ok");
        let is_short = |node: &NodeView| node.disk.is_some() && !has_space(node);
        voters.any(|id| self.member(id).is_some_and(is_short))
            && self.weakest_set(catalogue, has_space).lacks_majority()
    }

    fn catalogue(&self) -> Option<&JournalView> {
        self.journals.iter().find(|it| it.id == 0)
    }

    fn member(&self, id: &str) -> Option<&NodeView> {
        let mut members = self.nodes.iter().filter(|node| node.role != NOT_A_MEMBER);
        members.find(|node| node.id.as_deref() == Some(id))
    }

    /// During a change of members, the catalogue can lose its quorum while a journal keeps its own.
    fn catalogue_finding(&self) -> Option<StatusVerdict> {
        let catalogue = self.catalogue()?;
        let answering = self.weakest_set(catalogue, |node| node.answers);
        if catalogue.leader.is_some() || !answering.lacks_majority() {
            return None;
        }
        let but = format!(
            "the cluster has no quorum for checkpoints or changes of members: {}",
            answering.unreached()
        );
        Some(StatusVerdict::limited(&but, &answering.advice()))
    }

    /// The journal's set of voters in which the nodes with some property are closest to a minority.
    fn weakest_set<'a>(
        &'a self,
        journal: &'a JournalView,
        has: fn(&NodeView) -> bool,
    ) -> VoterCount<'a> {
        let name_if_lacking = |id: &'a String| match self.member(id) {
            Some(node) if has(node) => None,
            Some(node) => Some(node.name.as_str()),
            None => Some(id.as_str()),
        };
        let counts = journal.voter_sets.iter().map(|set| {
            let mut lacking: Vec<&str> = set.iter().filter_map(name_if_lacking).collect();
            lacking.sort_unstable();
            let voters = set.len();
            VoterCount { voters, lacking }
        });
        counts.min_by_key(VoterCount::reserve).unwrap_or_default()
    }
}

/// The size of a set of voters, and the names of those that lack some property.
#[derive(Default)]
struct VoterCount<'a> {
    voters: usize,
    lacking: Vec<&'a str>,
}

impl VoterCount<'_> {
    /// How many more voters may lack it, before the others are no majority.
    fn reserve(&self) -> isize {
        (self.voters - self.lacking.len()) as isize - (self.voters / 2 + 1) as isize
    }

    fn lacks_majority(&self) -> bool {
        !self.lacking.is_empty() && self.reserve() < 0
    }

    fn unreached(&self) -> String {
        let silent = self.lacking.len();
        format!("{silent} of {} voters cannot be reached", self.voters)
    }

    fn advice(&self) -> String {
        format!(
            "Start {}, or repair the network. If their data is lost, follow troubleshooting/quorum-loss.md.",
            self.lacking.join(" and ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a voter: ready, unready or silent.
    fn view(nodes: &str, leaders: &[Option<&str>]) -> ClusterView {
        let node = |(state, name): (char, char)| NodeView {
            id: Some(name.into()),
            name: name.into(),
            role: "voter".into(),
            answers: state != 's',
            ready: state == 'r',
            ..NodeView::default()
        };
        let nodes: Vec<NodeView> = nodes.chars().zip('a'..).map(node).collect();
        let voters: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
        let journal = |(leader, id): (&Option<&str>, u64)| JournalView {
            id,
            name: format!("j{id}"),
            leader: leader.map(Into::into),
            voter_sets: vec![voters.clone()],
            ..JournalView::default()
        };
        ClusterView {
            journals: leaders.iter().zip(1..).map(journal).collect(),
            nodes,
            ..ClusterView::default()
        }
    }

    #[test]
    fn a_lost_voter_does_not_answer_through_its_namesake() {
        let mut view = view("ssu", &[None]);
        let successor = NodeView {
            id: Some("new".into()),
            answers: true,
            ..view.nodes[1].clone()
        };
        view.nodes.push(successor);
        let expected = "Writes have stopped: 2 of 3 voters cannot be reached.";
        assert_eq!(view.judge().sentence, expected);
    }

    /// The third member c is being promoted, and only the journal has completed that.
    #[test]
    fn a_catalogue_without_a_quorum_is_reported_although_writes_work() {
        let mut view = view("suu", &[Some("b")]);
        let sets = ["ab", "abc"].map(|set| set.chars().map(String::from).collect());
        let catalogue = JournalView {
            voter_sets: sets.into(),
            ..JournalView::default()
        };
        view.journals.insert(0, catalogue);
        let verdict = view.judge();
        assert_eq!(
            verdict.sentence,
            "The nodes accept writes, but the cluster has no quorum for checkpoints or changes of members: 1 of 2 \
             voters cannot be reached."
        );
        assert!(verdict.advice.contains("troubleshooting/quorum-loss.md"));
    }

    #[test]
    fn the_sentence_follows_the_ready_voters() {
        let led = Some("a");
        let at_risk = "The nodes accept writes, but a failure would stop them";
        let table = [
            ("rrr", &[led][..], "All is well with the nodes.".to_owned()),
            ("rrrrs", &[led], "All is well with the nodes.".into()),
            ("ruu", &[led], format!("{UNKNOWN}: b and c are not ready.")),
            (
                "rrs",
                &[led],
                format!("{at_risk}: only 2 of 3 voters are ready."),
            ),
            (
                "rru",
                &[led],
                format!("{at_risk}: only 2 of 3 voters are ready."),
            ),
            (
                "rrrs",
                &[led],
                format!("{at_risk}: only 3 of 4 voters are ready."),
            ),
            (
                "r",
                &[led],
                format!("{at_risk}: the journal has only 1 voter."),
            ),
            (
                "uss",
                &[None, None],
                "Writes have stopped: 2 of 3 voters cannot be reached.".into(),
            ),
            (
                "uuu",
                &[led, None],
                "Writes to j2 have stopped: the nodes have no leader.".into(),
            ),
            (
                "uuu",
                &[],
                "Writes have stopped: the nodes have no cluster.".into(),
            ),
            (
                "rss",
                &[led],
                format!(
                    "{UNKNOWN}: a still reports a leader, but there is no answer from b and c."
                ),
            ),
            (
                "rrs",
                &[None],
                format!("{UNKNOWN}: a still reports a leader, but there is no answer from c."),
            ),
        ];
        for (nodes, leaders, expected) in table {
            assert_eq!(view(nodes, leaders).judge().sentence, expected, "{nodes}");
        }
    }
}
