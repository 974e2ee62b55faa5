//! The plan, the verdicts, and the check of a log. Tests with real processes and the simulation run
//! the driver.

use std::collections::BTreeMap;
use std::sync::Arc;

use etcd_replica::summary::{BranchMarkJson, StoreSummary};
use etcd_state::command::{Command, EntryBody, Hello, LEVEL, Put, encode};
use journal_client::{
    Entry, Error, Journal, JournalDescription, MemoryJournal, NamedNode, NodeStatus, ReadJournal,
    RetiredDirectory,
};
use proto::journal::{GroupStatus, JournalInfo, Members, SeenLeader, Voters};
use proto::{BranchMark, JournalId, Lineage, NodeKind, Position};

use super::plan::{RecoveryOptions, RecoveryPlan, RecoverySource, RecoveryStep, plan};
use super::read::{SourceError, replay_through};
use super::report::ChosenSource;
use super::*;
use crate::transfer::remote::AdapterSummaryFetchError;

const NAME: &str = "kubernetes";
const PATIENCE: Duration = Duration::from_secs(60);

/// Node 1 and node 11 are both `n1`, before and after the loss of its disk.
fn named(node_id: u64) -> NamedNode {
    let number = node_id % 10;
    NamedNode {
        node_id,
        name: format!("n{number}"),
        address: format!("h:{number}"),
        ..NamedNode::default()
    }
}

fn members(ids: [u64; 3]) -> Option<Members> {
    let voters = vec![Voters {
        node_ids: ids.to_vec(),
    }];
    Some(Members {
        nodes: ids.map(named).to_vec(),
        voters,
        ..Members::default()
    })
}

fn empty(node_id: u64) -> NodeStatus {
    let NamedNode { name, address, .. } = named(node_id);
    let initial_cluster = [1, 2, 3].map(named).to_vec();
    NodeStatus {
        node_id,
        name,
        address,
        initial_cluster,
        list_hash: 7,
        uptime_ms: 9000,
        ..NodeStatus::default()
    }
}

fn survivor() -> NodeStatus {
    let journal = Some(JournalInfo {
        id: 5,
        name: NAME.into(),
        lineage: 1,
        generation: 10,
        ..JournalInfo::default()
    });
    let groups = vec![GroupStatus {
        journal,
        ..GroupStatus::default()
    }];
    NodeStatus {
        cluster_id: "old".into(),
        membership: members([1, 2, 3]),
        groups,
        ..empty(3)
    }
}

fn old() -> JournalIdentity {
    JournalIdentity {
        key: JournalIdentity::key_of("old", JournalId(5)),
        lineage: Lineage(1),
        generation: 10,
    }
}

fn drill() -> JournalIdentity {
    JournalIdentity {
        key: 77,
        generation: 100,
        ..old()
    }
}

fn survey_of(nodes: impl IntoIterator<Item = NodeStatus>) -> RecoverySurvey {
    let nodes = nodes
        .into_iter()
        .map(|node| (node.address.clone(), Ok(node)))
        .collect();
    RecoverySurvey {
        nodes: journal_client::NodeSurvey {
            nodes,
            gone: Vec::new(),
        },
        ..RecoverySurvey::default()
    }
}

/// The new cluster, after the survivor has retired.
fn formed() -> RecoverySurvey {
    let leaders = vec![SeenLeader {
        node_id: 11,
        ago_ms: 0,
    }];
    let membership = members([11, 12, 13]);
    let new = |id| NodeStatus {
        cluster_id: "new".into(),
        membership: membership.clone(),
        leaders: leaders.clone(),
        ..empty(id)
    };
    let retired = RetiredDirectory {
        name: "d".into(),
        cluster_id: "old".into(),
        node_id: 3,
        members: members([1, 2, 3]),
    };
    survey_of([
        new(11),
        new(12),
        NodeStatus {
            retired: vec![retired],
            ..new(13)
        },
    ])
}

fn summary(name: &str, applied: u64) -> StoreSummary {
    let name = name.into();
    let cluster_id = "old".into();
    let key = old().key;
    let served = Some(applied);
    StoreSummary {
        name,
        cluster_id,
        key,
        lineage: 1,
        generation: 10,
        applied,
        served,
        ..StoreSummary::default()
    }
}

fn adapter(name: &str) -> CopyLocation {
    CopyLocation::Adapter {
        name: name.into(),
        address: format!("{name}:1"),
    }
}

fn log_place(term: u64) -> CopyLocation {
    CopyLocation::Log {
        name: "n3".into(),
        address: "h:3".into(),
        directory: term.to_string(),
    }
}

/// Each term is given as its first position, its last position and its nonce.
fn marks<T: From<BranchMark>>(terms: &[(u64, u64, u32)]) -> Vec<T> {
    let mark = |&(since, last, nonce): &(u64, u64, u32)| {
        BranchMark::from(BranchMarkJson(last, since, nonce))
    };
    terms.iter().map(mark).map(T::from).collect()
}

/// An adapter that has served these terms, and whose store ends at `applied`.
fn served(name: &str, applied: u64, terms: &[(u64, u64, u32)]) -> StoreSummary {
    StoreSummary {
        served: terms.last().map(|(_, last, _)| last + 1),
        marks: marks(terms),
        ..summary(name, applied)
    }
}

fn leading() -> NodeStatus {
    NodeStatus {
        leaders: vec![SeenLeader {
            node_id: 3,
            ago_ms: 0,
        }],
        ..survivor()
    }
}

impl RecoverySurvey {
    fn with(mut self, summary: StoreSummary) -> RecoverySurvey {
        self.adapters
            .insert(format!("{}:1", summary.name), Ok(summary));
        self
    }

    fn with_log(mut self, term: u64, start: u64, tail: u64) -> RecoverySurvey {
        let base = futures::executor::block_on(MemoryJournal::new(NAME).describe()).unwrap();
        let id = JournalId(5);
        let cluster_id = "old".into();
        let start = Position(start);
        let tail = Position(tail);
        let description = JournalDescription {
            id,
            cluster_id,
            lineage: Lineage(1),
            generation: 10,
            term,
            start,
            tail,
            ..base
        };
        let location = log_place(term);
        let committed = Position(40);
        self.logs.push(SurveyedLog {
            location,
            is_running: false,
            is_retired: true,
            description,
            committed,
            marks: Vec::new(),
            others: Vec::new(),
        });
        self
    }

    fn with_archive(self, end: u64) -> RecoverySurvey {
        let journal = SurveyedJournal {
            identity: old(),
            cluster_id: "old".into(),
            replaces: Vec::new(),
        };
        let archived = SurveyedTimeline {
            journal,
            end: Position(end),
            is_restorable: true,
            last: None,
            mark: None,
            generations: Vec::new(),
            copied_ms: None,
        };
        RecoverySurvey {
            archive: Ok(vec![archived]),
            ..self
        }
    }

    /// Adds the timeline of a drill that began at the time 100.
    fn with_drill(mut self) -> RecoverySurvey {
        let drill = SurveyedTimeline {
            journal: SurveyedJournal {
                identity: drill(),
                cluster_id: "drill".into(),
                replaces: Vec::new(),
            },
            end: Position(1005),
            is_restorable: true,
            last: None,
            mark: None,
            generations: vec![100],
            copied_ms: None,
        };
        self.archive.as_mut().unwrap().push(drill);
        self
    }

    /// The plan of the archiver.
    fn plan(&self, skipped: &[CopyLocation]) -> Result<RecoveryPlan, RecoveryBlocked> {
        let skipped = &skipped
            .iter()
            .map(|location| (location.clone(), String::new()))
            .collect();
        plan(
            &mut self.clone(),
            &RecoveryOptions {
                name: NAME,
                mode: RecoveryInvocationMode::Watch,
                continues: None,
                skipped,
            },
        )
        .map(Option::unwrap)
    }

    fn step(&self) -> Result<RecoveryStep, BlockedCause> {
        self.plan(&[])
            .map(|plan| plan.step)
            .map_err(|blocked| blocked.cause)
    }

    /// The step and the source of an operator's plan.
    fn by_hand(
        &self,
        continues: Option<&str>,
    ) -> Result<Option<(RecoveryStep, CopyLocation)>, BlockedCause> {
        let plan = plan(
            &mut self.clone(),
            &RecoveryOptions {
                name: NAME,
                mode: RecoveryInvocationMode::Act,
                continues,
                skipped: &BTreeMap::new(),
            },
        );
        Ok(plan
            .map_err(|blocked| blocked.cause)?
            .map(|plan| (plan.step, plan.source.unwrap().location)))
    }

    /// Gives these terms to the log that was added last.
    fn with_terms(mut self, terms: &[(u64, u64, u32)]) -> RecoverySurvey {
        self.logs.last_mut().unwrap().marks = marks(terms);
        self
    }

    /// The report of an operator's plan, if its source is verified to its end.
    fn report(mut self, continues: Option<&str>) -> Result<RecoveryReport, BlockedCause> {
        let skipped = &BTreeMap::new();
        let options = RecoveryOptions {
            name: NAME,
            mode: RecoveryInvocationMode::Act,
            continues,
            skipped,
        };
        let plan = plan(&mut self, &options).map_err(|blocked| blocked.cause)?;
        let source = plan.unwrap().source.unwrap();
        let chosen = ChosenSource {
            verified: source.end,
            source,
            time_ms: 0,
            known: BTreeMap::new(),
            departed: Default::default(),
        };
        Ok(RecoveryReport::new(old(), &chosen, [&self, &self], skipped))
    }

    /// Lets the old journal work, with its tail at 50.
    fn serving(mut self) -> RecoverySurvey {
        self = self.with_log(2, 1, 50);
        let log = self.logs.last_mut().unwrap();
        (log.location, log.is_running, log.is_retired) =
            (CopyLocation::running("h:3", &survivor()), true, false);
        RecoverySurvey {
            serving: Some(log.description.clone()),
            ..self
        }
    }
}

#[test]
fn a_survivor_is_retired_only_on_evidence() {
    let lost = || survey_of([empty(11), empty(12), survivor()]);
    let RecoveryPlan {
        lost: voters, step, ..
    } = lost().plan(&[]).unwrap();
    assert_eq!(
        (voters, step),
        (
            [1, 2].map(named).to_vec(),
            RecoveryStep::Retire(vec![("h:3".into(), "old".into())])
        )
    );

    let mut refusing = RecoverySurvey {
        named: vec!["a:1".into()],
        ..lost()
    };
    refusing.adapters.insert(
        "a:1".into(),
        Err(AdapterSummaryFetchError::Refuses("bad certificate".into())),
    );
    let led = NodeStatus {
        leaders: vec![SeenLeader {
            node_id: 1,
            ago_ms: 50,
        }],
        ..survivor()
    };
    let table = [
        (survey_of([empty(11), survivor()]), BlockedCause::MayReturn),
        (
            survey_of([empty(11), empty(12), led]),
            BlockedCause::HasLeader,
        ),
        (
            lost().with(StoreSummary {
                has_leader: true,
                ..summary("a", 9)
            }),
            BlockedCause::HasLeader,
        ),
        (
            lost().with(StoreSummary {
                lineage: 2,
                key: 2,
                ..summary("a", 9)
            }),
            BlockedCause::Forked,
        ),
        (refusing, BlockedCause::AdapterRefuses),
    ];
    for (survey, cause) in table {
        assert_eq!(survey.step(), Err(cause), "{survey:?}");
    }
}

#[test]
fn without_a_survivor_every_endpoint_must_answer() {
    let mut survey = formed().with_archive(50);
    survey
        .nodes
        .nodes
        .values_mut()
        .flatten()
        .for_each(|node| node.retired.clear());
    assert_eq!(survey.plan(&[]).unwrap().lost.len(), 3);
    survey
        .nodes
        .nodes
        .insert("h:4".into(), Err(Error::Unavailable("no answer".into())));
    assert_eq!(survey.step(), Err(BlockedCause::MayReturn));
}

/// The operator has deleted the journal, and its copies are still there.
#[test]
fn a_journal_of_a_working_cluster_is_not_recovered() {
    assert_eq!(
        formed()
            .with(StoreSummary {
                cluster_id: "new".into(),
                ..summary("a", 9)
            })
            .step(),
        Err(BlockedCause::HasLeader)
    );
}

#[test]
fn the_furthest_copy_of_the_latest_generation_is_the_source() {
    let earlier = StoreSummary {
        key: 2,
        generation: 9,
        ..summary("b", 99)
    };
    let table = [
        (
            formed()
                .with_log(2, 1, 50)
                .with(summary("a", 60))
                .with(summary("b", 55)),
            adapter("a"),
        ),
        (
            formed().with_log(2, 1, 61).with(summary("a", 60)),
            log_place(2),
        ),
        (formed().with_log(2, 1, 90).with_log(3, 1, 70), log_place(3)),
        (
            formed().with_log(2, 30, 90).with(summary("a", 60)),
            adapter("a"),
        ),
        (
            formed()
                .with_log(2, 1, 50)
                .with(summary("a", 60))
                .with_archive(61),
            CopyLocation::Archive(old().into()),
        ),
        (
            formed().with(summary("a", 60)).with(StoreSummary {
                disagrees: true,
                ..summary("b", 70)
            }),
            adapter("a"),
        ),
        (
            formed().with(summary("a", 60)).with(earlier.clone()),
            adapter("a"),
        ),
    ];
    for (survey, location) in table {
        assert_eq!(survey.plan(&[]).unwrap().source.unwrap().location, location);
    }
    let blocked = formed()
        .with_log(2, 30, 90)
        .with(earlier)
        .plan(&[])
        .unwrap_err();
    assert_eq!(blocked.cause, BlockedCause::NoSource);
    assert!(
        blocked
            .why
            .contains("the adapter b (b:1) holds an earlier one"),
        "{blocked}"
    );
    let survey = formed().with_log(2, 1, 61).with(summary("a", 60));
    let source = survey.plan(&[log_place(2)]).unwrap().source;
    assert_eq!(
        source,
        Some(RecoverySource {
            location: adapter("a"),
            end: Position(60),
            term: 0
        })
    );
}

#[test]
fn a_fork_stops_the_plan_until_the_operator_names_a_branch() {
    let working = || survey_of([leading()]).serving().with(summary("a", 50));
    assert_eq!(working().by_hand(None), Ok(None));
    assert_eq!(
        working().by_hand(Some("a")),
        Ok(None),
        "a repeated command changes nothing"
    );
    let replace = RecoveryStep::Fill {
        cluster_id: "old".into(),
        holder: Some(old()),
    };
    let others = [
        StoreSummary {
            fork: Some("from 30 on".into()),
            ..summary("b", 45)
        },
        summary("b", 60),
        StoreSummary {
            key: 2,
            lineage: 2,
            generation: 0,
            ..summary("b", 45)
        },
    ];
    for other in others {
        let forked = working().with(other.clone());
        assert_eq!(forked.by_hand(None), Err(BlockedCause::Forked), "{other:?}");
        assert_eq!(forked.by_hand(Some("typo")), Err(BlockedCause::Forked));
        assert_eq!(
            forked.by_hand(Some("b")),
            Ok(Some((replace.clone(), adapter("b")))),
            "{other:?}"
        );
        assert_eq!(
            forked.by_hand(Some("n3")),
            Ok(Some((RecoveryStep::Close, adapter("a")))),
            "{other:?}"
        );
    }
}

#[test]
fn a_drill_does_not_outrank_a_copy_that_went_on() {
    let lost = || survey_of([empty(11), empty(12), survivor()]);
    let until = |time_ms| StoreSummary {
        time_ms,
        ..summary("a1", 50)
    };
    let source = |survey: &RecoverySurvey, continues| Ok(survey.by_hand(continues)?.unwrap().1);
    let of_drill = CopyLocation::Archive(drill().into());
    let in_the_outage = lost().with(until(99)).with_drill();
    assert_eq!(source(&in_the_outage, None), Err(BlockedCause::Forked));

    let moved = StoreSummary {
        cluster_id: "drill".into(),
        key: drill().key,
        generation: drill().generation,
        ..summary("a2", 1000)
    };
    let mut with_its_disk = lost().with(until(99)).with_drill();
    let disk = (CopyLocation::Given("disk".into()), moved.clone());
    with_its_disk.stores.push(disk);
    assert_eq!(source(&with_its_disk, None), Err(BlockedCause::Forked));

    // An adapter has followed the later journal, so only the times can tell.
    let replaced = || lost().with(moved.clone()).with_drill();
    let has_stopped = replaced().with(until(100));
    assert_eq!(source(&has_stopped, None), Ok(of_drill.clone()));
    let went_on = replaced().with(until(101));
    assert_eq!(source(&went_on, None), Err(BlockedCause::Forked));

    let by_adapter = lost().with(until(101)).with_drill();
    let by_archive = lost().with_archive(50).with_drill();
    let mut by_log = replaced().with_log(2, 1, 50);
    by_log.log_times.insert(log_place(2), 101);
    for survey in [&by_adapter, &by_archive, &by_log] {
        assert_eq!(survey.step(), Err(BlockedCause::Forked));
        assert_eq!(source(survey, None), Err(BlockedCause::Forked));
    }
    assert_eq!(source(&by_adapter, Some("a1")), Ok(adapter("a1")));
    assert_eq!(source(&by_adapter, Some("archive")), Ok(of_drill.clone()));
    assert_eq!(
        source(&by_archive, Some("archive")),
        Err(BlockedCause::Forked)
    );
    let timeline = crate::archive::store::Timeline::from(drill()).to_string();
    assert_eq!(source(&by_archive, Some(&timeline)), Ok(of_drill));
    let why = by_adapter.plan(&[]).unwrap_err().why;
    assert!(why.contains("The original is in the adapter a1"), "{why}");
}

/// A snapshot does not name its nodes, so it may well come from the restored copy.
#[test]
fn a_snapshot_is_never_called_the_original() {
    let of_drill = StoreSummary {
        key: drill().key,
        lineage: drill().lineage.0,
        generation: drill().generation,
        applied: 1000,
        time_ms: 200,
        ..StoreSummary::default()
    };
    let lost = survey_of([empty(11), empty(12), empty(13)]);
    let mut survey = lost.with_archive(50).with_drill();
    let snapshot = (CopyLocation::Given("snapshot.db".into()), of_drill);
    survey.stores.push(snapshot);
    let why = survey.plan(&[]).unwrap_err().why;
    assert!(why.contains("The original is in the archive"), "{why}");
}

#[test]
fn two_branches_that_never_met_stop_the_plan() {
    let marked = |name, end, since, nonce| StoreSummary {
        marks: vec![BranchMarkJson(end - 1, since, nonce)],
        ..summary(name, end)
    };
    let beside = |other| formed().with(marked("a", 400, 100, 7)).with(other);
    let source =
        |survey: RecoverySurvey, continues| survey.by_hand(continues).map(|plan| plan.unwrap().1);
    for same_branch in [marked("b", 200, 100, 7), marked("b", 90, 1, 5)] {
        assert_eq!(source(beside(same_branch), None), Ok(adapter("a")));
    }
    for other in [marked("b", 200, 100, 8), marked("b", 200, 1, 5)] {
        assert_eq!(
            source(beside(other.clone()), None),
            Err(BlockedCause::Forked)
        );
        assert_eq!(source(beside(other), Some("b")), Ok(adapter("b")));
    }
}

#[test]
fn a_log_is_not_listed_under_the_branch_of_a_further_adapter() {
    let beside_adapter = |nonce| {
        let further = StoreSummary {
            marks: vec![BranchMarkJson(399, 30, 7)],
            ..summary("a", 400)
        };
        let mut survey = formed().with(further).with_log(3, 1, 50);
        survey.logs[0].marks = marks(&[(30, 49, nonce)]);
        survey
    };
    let source =
        |survey: RecoverySurvey, continues| survey.by_hand(continues).map(|plan| plan.unwrap().1);
    assert_eq!(source(beside_adapter(7), None), Ok(adapter("a")));
    assert_eq!(source(beside_adapter(8), None), Err(BlockedCause::Forked));
    assert_eq!(source(beside_adapter(8), Some("n3")), Ok(log_place(3)));
}

/// The working journal has had a second branch since position 30. The adapter `b` has served the
/// first one up to 45, but a crash has left its store at 10.
fn forked_beside_a_stale_store() -> RecoverySurvey {
    let second = [(1, 29, 5), (30, 49, 8)];
    let stale = StoreSummary {
        fork: Some("from 30 on".into()),
        ..served("b", 10, &[(1, 44, 5)])
    };
    let working = survey_of([leading()]).serving().with_terms(&second);
    working.with(served("a", 50, &second)).with(stale)
}

#[test]
fn the_furthest_copy_of_the_chosen_branch_is_the_source() {
    let with_log = |nonce| {
        let survey = forked_beside_a_stale_store().with_log(1, 1, 46);
        survey.with_terms(&[(1, 45, nonce)])
    };
    let report = with_log(5).report(Some("b")).unwrap();
    assert_eq!((report.source, report.end), (log_place(1), Position(46)));
    assert_eq!(report.verdict, LossVerdict::NothingLost);
    assert_eq!(report.dropped, Some(Position(30)..Position(50)));

    let report = with_log(5).report(Some("a")).unwrap();
    assert_eq!(report.source, adapter("a"));
    assert_eq!(report.dropped, Some(Position(30)..Position(46)));

    let report = with_log(6).report(Some("b")).unwrap();
    assert_ne!(report.source, log_place(1), "it has a third branch");
}

#[test]
fn a_fork_does_not_end_a_recovery_that_has_published() {
    let forked = BlockedCause::Forked.because("an adapter has not followed yet");
    let mut outage = OutageState::default();
    assert!(outage.is_exhausted(&forked));

    let survey = forked_beside_a_stale_store().with_log(1, 1, 46);
    let report = survey.with_terms(&[(1, 45, 5)]).report(Some("b"));
    outage.published = Some(Box::new(report.unwrap()));
    assert!(!outage.is_exhausted(&forked));
}

#[test]
fn a_stale_store_does_not_lose_what_both_branches_have() {
    let report = forked_beside_a_stale_store().report(Some("b")).unwrap();
    let running = CopyLocation::running("h:3", &survivor());
    assert_eq!((&report.source, report.end), (&running, Position(30)));
    let loss = report.loss();
    for expected in [
        "the other branch are not continued (at the positions 30 to 50)",
        "the positions 30 to 45 are lost",
    ] {
        assert!(loss.contains(expected), "{loss}");
    }

    let mut trimmed = forked_beside_a_stale_store();
    trimmed.logs[0].description.start = Position(35);
    let report = trimmed.report(Some("b")).unwrap();
    assert_eq!(report.source, adapter("b"));
    assert_eq!(report.verdict, LossVerdict::Lost { to: Position(45) });
}

/// `c` has applied the second branch from a checkpoint, and was killed before it read an entry.
#[test]
fn a_store_beyond_its_marks_is_in_no_branch() {
    let survey = formed()
        .with(served("a", 90, &[(1, 29, 5), (30, 89, 8)]))
        .with(served("b", 60, &[(1, 59, 5)]))
        .with(served("c", 80, &[(1, 19, 5)]));
    assert_eq!(survey.report(Some("b")).unwrap().source, adapter("b"));
}

/// The longer branch has had another election since the end of the shorter one.
#[test]
fn a_fork_below_later_elections_is_found_or_not_denied() {
    let second = [(1, 29, 5), (30, 99, 8), (100, 399, 9)];
    let beside = |terms: &[(u64, u64, u32)]| {
        let first = served("b", 60, &[(1, 59, 5)]);
        formed().with(first).with(served("a", 400, terms))
    };
    assert_eq!(beside(&second).report(None), Err(BlockedCause::Forked));
    let log = beside(&second[2..]).with_log(3, 1, 400).with_terms(&second);
    assert_eq!(log.report(None), Err(BlockedCause::Forked));

    let report = beside(&second[2..]).report(None).unwrap();
    assert_eq!(report.uncompared, [adapter("b")]);
    assert!(report.loss().contains("cannot be compared"), "{report}");
    let same = beside(&[(1, 99, 5), (100, 399, 9)]).report(None).unwrap();
    assert_eq!(same.loss(), "Verdict: no known adapter acknowledged more.");
}

/// The log knows only its entries below 40 to be committed.
#[test]
fn marks_tell_a_deposed_leaders_entries_from_committed_ones() {
    let confirmed = |terms: &[(u64, u64, u32)]| {
        let log = formed().with_log(1, 1, 70).with_terms(&[(1, 69, 5)]);
        let survey = log.with(served("a", 10, terms));
        assert!(survey.by_hand(None).is_ok(), "this is no fork");
        branch::confirmed_end(&survey, old(), &log_place(1))
    };
    assert_eq!(confirmed(&[(1, 59, 5)]), Position(60));
    assert_eq!(confirmed(&[(1, 49, 5), (50, 89, 8)]), Position(50));
}

/// `n3` is a standalone node, which has voted beside the members `n1` and `n2`.
#[test]
fn a_small_third_node_that_is_left_alone_gets_steps_that_work() {
    let mut small = survivor();
    let listed = &mut small.membership.as_mut().unwrap().nodes;
    listed[0].set_kind(NodeKind::Managed);
    listed[1].set_kind(NodeKind::Managed);
    let alone = survey_of([small]).with_log(2, 1, 50);
    assert_eq!(
        alone.by_hand(None),
        Ok(Some((RecoveryStep::HandOver, log_place(2))))
    );
    let steps = super::members::steps(&alone, &alone.clone().report(None).unwrap());
    assert!(steps.contains("recover DIR --continue DIR"), "{steps}");
}

#[test]
fn a_report_does_not_name_the_members_internal_journal() {
    let mut member = survivor();
    member.set_kind(NodeKind::Managed);
    let mut alone = survey_of([member]).with_log(2, 1, 50);
    alone.logs[0].others = vec!["audit".into(), "switch".into()];
    let notes = alone.report(None).unwrap().notes.concat();
    assert!(
        notes.contains("`audit`") && !notes.contains("switch"),
        "{notes}"
    );
}

#[test]
fn a_journal_that_outlives_its_catalogue_is_closed_first() {
    let survey = survey_of([empty(11), empty(12), survivor()]).serving();
    let survey = survey.with(StoreSummary {
        has_leader: true,
        ..summary("a", 50)
    });
    assert_eq!(
        survey.by_hand(None),
        Ok(Some((RecoveryStep::Close, adapter("a"))))
    );
}

#[test]
fn only_an_adapter_that_is_stopped_in_every_sense_is_not_awaited() {
    let closed = || {
        Err(AdapterSummaryFetchError::Closed(
            "connection refused".into(),
        ))
    };
    let witness = StoreSummary {
        departed: ["left".into()].into(),
        ..StoreSummary::default()
    };
    let left = || RecoverySurvey {
        expected: [("left".into(), "a:1".into())].into(),
        adapters: [
            ("a:1".into(), closed()),
            ("b:1".into(), Ok(witness.clone())),
        ]
        .into(),
        ..RecoverySurvey::default()
    };
    assert_eq!(left().missing(), []);
    assert_eq!(left().silent().len(), 1, "the report names it");

    let mut runs_in_a_copy = left();
    runs_in_a_copy.running.insert("left".into());
    let mut unreachable = left();
    let silence = Err(AdapterSummaryFetchError::Silent("no answer".into()));
    unreachable.adapters.insert("a:1".into(), silence);
    let mut shares_its_address = left();
    let other = ("other".to_owned(), "a:1".to_owned());
    shares_its_address.expected.extend([other]);
    let mut named = left();
    named.named.push("a:1".into());
    let mut unwitnessed = left();
    unwitnessed.adapters.remove("b:1");
    for survey in [
        runs_in_a_copy,
        unwitnessed,
        unreachable,
        shares_its_address,
        named,
    ] {
        assert!(survey.missing().contains(&("left".into(), "a:1".into())));
    }
}

/// The source is a log that ends at 70, and is verified up to 60.
#[test]
fn nothing_is_lost_only_if_every_known_adapter_says_so() {
    let verdict = |known: &[&str], survey: RecoverySurvey| {
        let known = known
            .iter()
            .map(|name| (name.to_string(), String::new()))
            .collect();
        let source = RecoverySource {
            location: log_place(2),
            end: Position(70),
            term: 2,
        };
        let chosen = ChosenSource {
            source,
            verified: Position(60),
            time_ms: 0,
            known,
            departed: Default::default(),
        };
        let report = RecoveryReport::new(old(), &chosen, [&survey, &survey], &BTreeMap::new());
        assert_eq!(
            report.record().is_lossy,
            report.verdict != LossVerdict::NothingLost
        );
        (report.verdict, report.unheard.join(","))
    };
    let one = || formed().with(summary("a", 60));
    let may = |names: &str| (LossVerdict::MayBeLost, names.to_owned());
    let killed = |served| {
        one().with(StoreSummary {
            served,
            ..summary("b", 50)
        })
    };
    assert_eq!(
        verdict(&["a", "b"], killed(Some(55))),
        (LossVerdict::NothingLost, String::new())
    );
    assert_eq!(verdict(&["a", "b"], one()), may("b"));
    assert_eq!(verdict(&["a", "b"], killed(None)), may("b"));
    assert_eq!(verdict(&["a", "b"], killed(Some(65))), may("b"));
    assert_eq!(
        verdict(
            &["a"],
            RecoverySurvey {
                named: vec!["c:1".into()],
                ..one()
            }
        ),
        may("c:1")
    );
    assert_eq!(verdict(&[], formed()), may(""));
    // The old majority may have returned to an adapter that has fallen silent.
    let source = RecoverySource {
        location: adapter("a"),
        end: Position(60),
        term: 0,
    };
    let chosen = ChosenSource {
        source,
        verified: Position(60),
        time_ms: 0,
        known: BTreeMap::new(),
        departed: Default::default(),
    };
    assert_eq!(
        RecoveryReport::new(old(), &chosen, [&one(), &formed()], &BTreeMap::new()).verdict,
        LossVerdict::MayBeLost
    );
    assert_eq!(
        verdict(&["a"], killed(Some(80))),
        (LossVerdict::Lost { to: Position(80) }, "b".to_owned())
    );
}

/// A log in which two adapters say hello. The second then puts `first`, and the first puts the keys
/// `later`.
async fn log_with(first: &'static str, later: &[&'static str]) -> Arc<dyn ReadJournal> {
    let journal = MemoryJournal::new(NAME);
    let mut producers = Vec::new();
    for nonce in [1, 2] {
        let name = format!("a{nonce}");
        let peer_urls = Vec::new();
        let client_urls = Vec::new();
        let replaces = Position::NONE;
        let hello = Hello {
            name,
            peer_urls,
            client_urls,
            nonce,
            replaces,
            level: LEVEL,
            node: None,
        };
        producers.push(
            journal
                .append(Entry::new(encode(&EntryBody::hello(hello))))
                .await
                .unwrap(),
        );
    }
    let later = later
        .iter()
        .zip(1..)
        .map(|(key, seq)| (producers[0], seq, *key));
    for (producer, seq, key) in std::iter::once((producers[1], 1, first)).chain(later) {
        let commands = vec![Command::Put(Put {
            key: key.into(),
            ..Put::default()
        })];
        let body = EntryBody {
            producer,
            seq,
            status_report: None,
            commands,
            callers: Vec::new(),
        };
        journal.append(Entry::new(encode(&body))).await.unwrap();
    }
    Arc::new(journal)
}

/// Both longer logs have the adapter's last entry at the adapter's position, because that entry was
/// resent.
#[tokio::test]
async fn a_log_with_the_same_entry_after_another_prefix_is_skipped() {
    let replay = async |log: Arc<dyn ReadJournal>, witnesses: &[(CopyLocation, Position, u128)]| {
        let replayed = replay_through(
            log,
            witnesses,
            Position::NONE,
            &WorkSpace::in_memory().env,
            PATIENCE,
        )
        .await;
        replayed.map(|(content, _)| content)
    };
    let adapter = replay(log_with("acknowledged", &["resent"]).await, &[])
        .await
        .unwrap();
    let location = CopyLocation::Adapter {
        name: "a1".into(),
        address: "a1:1".into(),
    };
    let witnesses = [(location, adapter.state().applied(), adapter.state().hash())];
    let further = replay(
        log_with("acknowledged", &["resent", "last"]).await,
        &witnesses,
    )
    .await
    .unwrap();
    assert_eq!(further.state().index().live(), 3);
    let deposed = replay(log_with("deposed", &["resent", "last"]).await, &witnesses).await;
    assert!(matches!(deposed, Err(SourceError::Differs(..))));
}

#[tokio::test]
async fn writes_that_may_be_a_deposed_leaders_are_kept_under_revisions_that_no_client_has_seen() {
    let verified = log_with("verified", &["again"])
        .await
        .check_tail()
        .await
        .unwrap()
        .tail;
    let log = log_with("verified", &["again", "new", "again"]).await;
    let (mut content, revision) =
        replay_through(log, &[], verified, &WorkSpace::in_memory().env, PATIENCE)
            .await
            .unwrap();
    content
        .renumber_after(revision, 1_700_000_000_000)
        .await
        .unwrap();
    let written = |key: &str| {
        content
            .state()
            .index()
            .live_version(key.as_bytes())
            .unwrap()
            .1
            .at
            .main
    };
    assert_eq!(written("verified"), 2);
    assert!(written("new").min(written("again")) > 1_000_000_000);
    assert_eq!(content.state().index().live(), 3);
}

#[test]
fn a_stray_node_with_a_later_journal_of_a_kind_is_ahead() {
    let holder = |name: &str, generation| {
        let mut node = survivor();
        let journal = node.groups[0].journal.as_mut().unwrap();
        journal.name = name.into();
        journal.generation = generation;
        node
    };
    for (held, recovered, generation, expected) in [
        ("kubernetes-pods", NAME, 11, true),
        (NAME, "kubernetes-pods", 11, true),
        ("kubernetes-pods", NAME, 10, false),
        ("audit", NAME, 11, false),
    ] {
        let stray = holder(held, generation);
        let working = holder(held, 10);
        let found = super::survey::is_ahead(&stray, &[&working], recovered);
        assert_eq!(found, expected, "{held}");
        // The recovery of a journal that the working cluster lacks reads the retired directories.
        assert!(!super::survey::is_ahead(&stray, &[], recovered));
    }
}

#[test]
fn only_a_present_member_must_answer_or_be_given_up() {
    let mut survey = survey_of([survivor()]);
    for address in ["h:1", "h:2", "h:9"] {
        let silence = Err(journal_client::Error::Unavailable("no answer".into()));
        survey.nodes.nodes.insert(address.into(), silence);
    }
    let old = SurveyedJournal::on(&survivor(), NAME).unwrap();
    survey.nodes.gone = vec!["h:1".into()];
    assert!(members::check_evidence(&survey, &old).is_err());
    survey.nodes.gone.push("h:2".into());
    assert!(members::check_evidence(&survey, &old).is_ok());
}
