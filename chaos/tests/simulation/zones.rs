//! Followers that deliver entries and answer tail checks, with latency between zones.

use super::{Finder, assert_found, run_scenario};

#[test]
fn a_tail_check_includes_what_a_follower_has_delivered() {
    run_scenario("late-reply", 4);
}

#[test]
fn a_tail_check_waits_until_an_announced_entry_is_committed() {
    run_scenario("only-announced", 4);
}

#[test]
fn an_entry_that_the_leader_has_not_synced_is_not_delivered() {
    run_scenario("unsynced", 4);
}

#[test]
fn a_follower_that_lost_its_last_batch_answers_no_tail_check() {
    run_scenario("lost-batch", 4);
}

#[test]
fn an_entry_of_an_earlier_term_is_not_delivered() {
    run_scenario("earlier-term", 4);
}

#[test]
fn a_follower_that_is_no_majority_with_its_leader_delivers_nothing_early() {
    run_scenario("new-node", 6);
    run_scenario("five-voters", 2);
    run_scenario("leader-leaves", 4);
}

#[test]
fn reads_go_on_beside_a_full_follower() {
    run_scenario("full-follower", 4);
}

#[test]
fn a_snapshot_over_a_delivered_entry_is_no_data_loss() {
    run_scenario("snapshot-over-delivered", 4);
}

#[test]
fn every_zone_needs_one_round_trip_and_two_beside_a_slow_disk() {
    run_scenario("round-trips", 4);
}

#[test]
fn a_near_follower_does_not_hide_an_unreachable_leader() {
    run_scenario("leader-out-of-reach", 4);
}

#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn bugs_in_early_delivery_are_found() {
    for (bug, scenario, expected) in [
        ("unsynced-announced", "unsynced", "was committed there"),
        ("quorum-read", "lost-batch", "is stale"),
        // The node that has delivered the entries takes their replacement for a fork.
        ("earlier-term", "earlier-term", "a fork was reported"),
        ("announced-answered", "only-announced", "is not committed"),
    ] {
        assert_found(bug, &["--scenario", scenario], 4, &[expected]);
    }
}

#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn an_assertion_finds_a_stale_tail_before_the_checker() {
    let world = ["--scenario", "late-reply"];
    let first = assert_found("announced-ignored", &world, 4, &["is stale"]);
    assert_eq!(first, Finder::Assertion);
}
