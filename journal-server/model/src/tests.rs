//! The searches. B and C are alike, so only A and C are ever replaced.

use stateright::{Checker, HasDiscoveries, Model};

use crate::Guard::{self, *};
use crate::properties::{COMMITTED, DURABLE, FRESH, OF_TERM};
use crate::raft::{A, C, NodeId};
use crate::{Change, Journal};

/// The guards that no property needs within the bounds. `docs/internals/testing.md` says why.
const SPARE: &[Guard] = &[NoticeIsOfTerm, NoticeNeedsCurrentMembers, CheckNeedsCommit];

fn within(terms: u8, entries: u8, leaves: Option<NodeId>) -> Journal {
    Journal {
        terms,
        entries,
        leaves,
        change: Change::Joint,
        removed: &[],
        properties: &[DURABLE, FRESH, COMMITTED, OF_TERM],
    }
}

fn in_single_steps(journal: Journal) -> Journal {
    Journal {
        change: Change::SingleSteps,
        ..journal
    }
}

fn among_two(journal: Journal) -> Journal {
    Journal {
        change: Change::AmongTwo,
        ..journal
    }
}

/// Visits every state.
fn assert_safe(journal: Journal) {
    let checker = journal.checker().finish_when(HasDiscoveries::Any);
    let checker = checker.spawn_dfs().join();
    for property in checker.discoveries().into_keys() {
        checker.assert_no_discovery(property);
    }
    let Journal {
        terms,
        entries,
        leaves,
        change,
        ..
    } = journal;
    let states = checker.unique_state_count();
    let leaves = leaves.map_or("none", |node| ["A", "B", "C"][node]);
    println!("terms {terms}, entries {entries}, leaves {leaves}, {change:?}: {states} states");
}

/// Prints a shortest counter-example of an `always` property, or example of a `sometimes` property.
fn assert_found(journal: Journal, properties: &'static [&'static str; 1]) {
    let checker = Journal {
        properties,
        ..journal
    }
    .checker();
    let [property] = properties;
    let steps = checker
        .spawn_bfs()
        .join()
        .assert_any_discovery(property)
        .into_actions();
    println!(
        "{property:?}, {} steps (term, step): {steps:?}",
        steps.len()
    );
}

#[test]
fn two_elections_are_safe() {
    assert_safe(within(3, 1, None));
}

#[test]
fn two_entries_in_flight_are_safe() {
    assert_safe(within(2, 2, None));
}

#[test]
fn a_change_of_members_is_safe() {
    assert_safe(within(1, 1, Some(A)));
    assert_safe(within(1, 1, Some(C)));
    assert_safe(within(2, 0, Some(A)));
}

#[test]
fn adding_or_removing_one_voter_is_safe() {
    assert_safe(in_single_steps(within(1, 1, Some(A))));
    assert_safe(in_single_steps(within(1, 1, Some(C))));
    assert_safe(in_single_steps(within(2, 0, Some(A))));
}

#[test]
fn replacing_one_of_two_voters_in_a_single_step_is_safe() {
    assert_safe(among_two(within(1, 1, Some(C))));
    assert_safe(among_two(within(2, 0, Some(A))));
    assert_safe(among_two(within(2, 0, Some(C))));
    assert_found(among_two(within(1, 0, Some(C))), &["notice, other two"]);
}

#[test]
fn single_steps_need_the_guards_of_a_joint_change() {
    let without = |removed| Journal {
        removed,
        ..in_single_steps(within(2, 0, Some(C)))
    };
    assert_found(without(&[NoticeNeedsMajority]), &[DURABLE]);
    assert_found(without(&[MetricsLagOneStep]), &[FRESH]);
}

#[test]
#[ignore = "takes minutes"]
fn larger_bounds_are_safe() {
    assert_safe(within(2, 0, Some(C)));
    assert_safe(within(2, 1, Some(A)));
    assert_safe(within(3, 2, None));
    assert_safe(in_single_steps(within(2, 0, Some(C))));
}

#[test]
#[ignore = "takes minutes"]
fn the_spare_guards_are_not_needed() {
    let without = |removed, journal| Journal { removed, ..journal };
    assert_safe(without(SPARE, within(3, 1, None)));
    assert_safe(without(SPARE, within(2, 0, Some(A))));
}

#[test]
#[ignore = "takes half a minute"]
fn notices_are_safe_while_the_metrics_lag() {
    assert_safe(Journal {
        removed: &[NoticeNeedsCurrentMembers],
        ..within(2, 0, Some(C))
    });
}

#[test]
fn a_notice_commits_before_the_leader_does() {
    assert_found(within(1, 1, None), &["notice"]);
    assert_found(within(1, 1, Some(C)), &["notice, joint"]);
    assert_found(in_single_steps(within(1, 0, Some(C))), &["notice, two"]);
    assert_found(within(2, 0, Some(A)), &["notice, new and later"]);
}

#[test]
fn checks_are_answered_after_a_wait_for_a_notice() {
    assert_found(within(1, 1, None), &["leader"]);
    assert_found(within(1, 1, None), &["follower"]);
    assert_found(within(1, 1, Some(C)), &["follower, joint"]);
    assert_found(within(2, 0, Some(A)), &["follower, new and later"]);
}

/// A test for each guard: without it, the property breaks within these bounds.
macro_rules! without {
    ($($name:ident: $guard:ident breaks $property:ident within $bounds:tt;)*) => {$(
        #[test]
        fn $name() {
            let journal = Journal { removed: &[$guard], ..within $bounds };
            assert_found(journal, &[$property]);
        }
    )*};
}

without! {
    an_unsynced_notice_loses_an_entry:
        LeaderHasSynced breaks DURABLE within (1, 1, None);
    a_notice_to_a_minority_loses_an_entry:
        NoticeNeedsMajority breaks DURABLE within (1, 0, Some(C));
    a_notice_by_a_later_leaders_members_loses_an_entry:
        NoticeNeedsLeader breaks DURABLE within (2, 0, Some(C));
    a_majority_of_one_configuration_loses_an_entry:
        EveryConfiguration breaks DURABLE within (1, 0, Some(C));
    an_unsynced_delivery_loses_an_entry:
        FollowerHasSynced breaks DURABLE within (1, 1, None);
    a_delivery_by_the_end_of_the_log_loses_an_entry:
        FollowerHasMatched breaks DURABLE within (2, 1, None);
    a_delivery_of_an_earlier_term_loses_an_entry:
        DeliveryIsOfTerm breaks DURABLE within (3, 1, None);
    forgetting_a_broken_stream_is_stale:
        BrokenStreamCounts breaks FRESH within (1, 1, None);
    withdrawing_what_is_acknowledged_is_stale:
        FullKeepsAcknowledged breaks FRESH within (1, 1, None);
    withdrawing_for_another_stream_is_stale:
        FullKeepsOtherStreams breaks FRESH within (1, 1, None);
    leading_after_a_restart_is_stale:
        RestartEndsLeadership breaks FRESH within (1, 1, None);
    an_unconfirmed_check_is_stale:
        CheckNeedsMajority breaks FRESH within (2, 0, None);
    a_confirmation_by_old_answers_is_stale:
        CheckAsksAnew breaks FRESH within (2, 0, None);
    a_check_at_a_deposed_leader_is_stale:
        CheckReadsOwnVote breaks FRESH within (2, 0, None);
    a_leader_that_ignores_notices_is_stale:
        CheckCoversAnnounced breaks FRESH within (1, 1, None);
    a_leader_that_does_not_wait_is_uncommitted:
        CheckWaits breaks COMMITTED within (1, 1, None);
    a_leader_that_uses_a_later_commit_is_wrong:
        CheckEndsInTerm breaks OF_TERM within (2, 1, None);
    a_reply_before_the_first_commit_is_stale:
        ReplyNeedsCommit breaks FRESH within (2, 1, None);
    a_reply_to_a_minority_is_stale:
        ReplyNeedsMajority breaks FRESH within (2, 0, Some(C));
    a_reply_of_a_deposed_leader_is_stale:
        ReplyReadsOwnVote breaks FRESH within (2, 0, None);
    a_follower_of_a_later_term_is_stale:
        FollowerReadsOwnVote breaks FRESH within (2, 0, None);
    a_follower_that_ignores_notices_is_stale:
        FollowerCoversAnnounced breaks FRESH within (1, 1, None);
    a_follower_that_does_not_wait_is_uncommitted:
        FollowerWaits breaks COMMITTED within (1, 1, None);
    a_follower_that_uses_a_later_commit_is_wrong:
        FollowerEndsInTerm breaks OF_TERM within (2, 1, None);
    a_commit_that_followers_learn_first_is_stale:
        TailRisesWithCommit breaks FRESH within (1, 1, None);
    a_lag_of_two_memberships_is_stale:
        MetricsLagOneStep breaks FRESH within (2, 0, Some(C));
}
