//! Named scenarios with dangerous interleavings. Each runs many times, and the seed decides the
//! details that the scenario leaves open; `chaos sim --scenario NAME --seed N --trace` prints a
//! single run.

use super::run_scenario;

#[test]
fn a_crash_may_persist_a_commit_hint_without_its_entry() {
    run_scenario("commit-hint", 60);
}

#[test]
fn a_wiped_voter_restarts_with_its_old_flags() {
    run_scenario("wiped-voter", 12);
}

#[test]
fn an_entry_acknowledged_from_the_page_cache_after_kill_9() {
    run_scenario("page-cache", 40);
}

#[test]
fn a_power_failure_of_all_nodes_under_load() {
    run_scenario("power-cut-of-all", 25);
}

#[test]
fn a_leaders_sync_fails_after_followers_have_the_entry() {
    run_scenario("leader-sync-fails", 25);
}

#[test]
fn another_voter_takes_over_from_a_silent_successor() {
    run_scenario("silent-successor", 8);
}

#[test]
fn followers_replace_a_leader_that_is_gone_at_once() {
    run_scenario("leader-gone", 4);
}

#[test]
fn followers_replace_a_deaf_leader_within_a_second() {
    run_scenario("deaf-leader", 4);
}

#[test]
fn a_leader_that_resumes_in_a_campaign_costs_one_lease() {
    run_scenario("resumed-leader", 8);
}

#[test]
fn a_founding_and_a_full_restart_wait_for_no_lease() {
    run_scenario("starts", 4);
}

#[test]
fn leaders_spread_after_a_rolling_restart_and_then_stay() {
    run_scenario("spread", 2);
}

#[test]
fn a_mistyped_address_costs_no_quorum_and_can_be_corrected() {
    run_scenario("mistyped-address", 6);
}

#[test]
fn a_connection_that_reaches_another_node_is_closed() {
    run_scenario("reused-address", 4);
}

#[test]
fn certified_nodes_are_followed_to_their_new_addresses() {
    run_scenario("new-addresses", 4);
}

#[test]
fn no_minority_deposes_a_leader() {
    run_scenario("deaf-follower", 2);
}

#[test]
fn one_wrong_clock_deletes_no_recent_entry() {
    run_scenario("wrong-clock", 8);
}

#[test]
fn a_replica_runs_again_after_its_disk_refused_reads() {
    run_scenario("reads-fail", 10);
}

#[test]
fn a_follower_restored_from_an_old_backup() {
    run_scenario("old-backup", 16);
}

#[test]
fn a_node_that_lost_acknowledged_entries_does_not_vote() {
    run_scenario("lost-voter", 8);
}

#[test]
fn a_quarantined_leader_steps_down_and_can_be_replaced() {
    run_scenario("lost-leader", 4);
}

#[test]
fn an_election_succeeds_with_slow_disks() {
    run_scenario("slow-disks", 6);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn a_follower_behind_a_trim_gets_a_snapshot() {
    run_scenario("behind-a-trim", 40);
}

#[test]
fn a_bit_flip_in_the_last_frame_after_kill_9() {
    run_scenario("last-flip", 40);
}

#[test]
fn a_repair_survives_read_errors_and_bit_flips() {
    run_scenario("faults-in-repair", 30);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn the_feature_level_rises_after_a_wait_or_by_command() {
    run_scenario("upgrade", 8);
}

#[test]
fn an_entry_above_the_level_of_every_node() {
    run_scenario("above-level", 12);
}

#[test]
fn a_replaced_leader_hands_over_to_a_node_with_a_healthy_disk() {
    run_scenario("replaced-leader", 8);
}
