//! Slow machines and firewalls. The variable `SIM_LIVENESS_SEEDS` sets the number of random worlds
//! with a liveness phase, `SIM_DIRECTION_SEEDS` that of worlds with firewalls, and `SIM_FIRST` the
//! first seed.

use super::recovery::run;
use super::{assert_found, number, run_scenario, share_of};

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn a_slow_majority_keeps_its_leaders_watches_and_writes() {
    run("liveness", number("SIM_LIVENESS_SEEDS", share_of(10)));
}

#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn a_short_deadline_for_heartbeats_is_found() {
    assert_found(
        "short-heartbeat-deadline",
        &["--scenario", "liveness"],
        8,
        &[
            "the term of group",
            "has no leader",
            "etcdserver: no leader",
        ],
    );
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn a_stall_of_all_disks_causes_no_election() {
    run_scenario("stalled-disks", 2);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn round_trips_of_200_ms_cause_no_election() {
    run_scenario("far-apart", 1);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn a_stall_of_the_followers_disks_ends_no_watch() {
    run_scenario("stalled-followers", 2);
}

#[test]
fn a_transfer_among_five_slow_voters_takes_one_election() {
    run_scenario("slow-successor", 3);
}

#[test]
fn a_watch_in_a_minority_ends_within_five_seconds() {
    run_scenario("minority", 4);
}

/// 64 worlds have every set of blocked calls among three nodes, and 256 have each in all four ways.
#[test]
#[ignore = "one world takes seconds: make test-all"]
fn a_majority_of_three_that_can_talk_serves() {
    run("directions", number("SIM_DIRECTION_SEEDS", share_of(64)));
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn a_majority_of_five_that_can_talk_serves() {
    let count = number("SIM_DIRECTION_SEEDS", share_of(64)).div_ceil(8);
    run("directions-of-five", count);
}
