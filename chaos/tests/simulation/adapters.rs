//! The simulation with adapters: random worlds, scenarios and planted bugs. A world is the cluster,
//! load and faults that one seed generates. The environment variable `SIM_ADAPTER_SEEDS` sets the
//! number of random worlds, and `SIM_FIRST` sets the first seed. Half of the worlds have two
//! adapters, half have three.

use super::{assert_found, number, run_scenario, share_of, sim, text, trace_of};

#[test]
fn random_worlds_with_adapters_have_no_violation() {
    let first = number("SIM_FIRST", 0);
    let count = number("SIM_ADAPTER_SEEDS", share_of(100).max(2));
    let middle = first + count / 2;
    for (adapters, first, end) in [("2", first, middle), ("3", middle, first + count)] {
        let output = sim(&[
            "--adapters",
            adapters,
            "--seeds",
            &format!("{first}..{end}"),
        ]);
        let output_text = text(&output);
        println!(
            "{}",
            output_text
                .lines()
                .filter(|line| !line.starts_with("    "))
                .collect::<Vec<_>>()
                .join("\n")
        );
        assert!(output.status.success(), "{output_text}");
    }
}

#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn a_seed_is_deterministic_with_adapters_too() {
    let args = ["--adapters", "2", "--seed", "3"];
    let once = sim(&args);
    assert!(once.status.success(), "{}", text(&once));
    let traced = sim(&[&args[..], &["--trace", "--log", "info,openraft=off"]].concat());
    assert_eq!(trace_of(&once), trace_of(&traced));
}

#[test]
fn a_read_during_a_resend_shows_acknowledged_writes() {
    run_scenario("ride-on-resent", 15);
}

#[test]
fn late_entries_of_a_dead_process_have_no_effect() {
    run_scenario("late-stream", 15);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn a_compaction_between_pages_is_reported() {
    run_scenario("compaction-under-page", 10);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn a_lease_survives_an_outage_of_the_journal() {
    run_scenario("renewal-in-outage", 12);
}

#[test]
fn a_duplicate_name_ends_the_new_adapter_only() {
    run_scenario("same-name", 12);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn a_dead_uploader_is_replaced() {
    run_scenario("dead-uploader", 6);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn concurrent_uploads_leave_no_stray_files() {
    run_scenario("two-uploaders", 4);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn no_checkpoint_holds_a_diverged_state() {
    run_scenario("diverged-uploader", 3);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn disks_that_fill_up_during_an_upload_recover() {
    run_scenario("full-disks", 3);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn one_surviving_node_can_restore_the_state_after_a_trim() {
    run_scenario("quorum-loss", 4);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn cold_starts_succeed_while_the_journal_is_trimmed() {
    run_scenario("cold-starts", 2);
}

#[test]
#[ignore = "one world takes seconds: make test-all"]
fn trimmed_moments_outlast_one_nodes_power_and_space() {
    run_scenario("history", 3);
}

#[test]
fn a_flooded_partition_fills_alone_and_reopens() {
    run_scenario("full-partition", 2);
}

#[test]
fn overload_refuses_late_puts_and_no_renewal() {
    run_scenario("overload", 1);
}

/// Plants bugs in adapters, and checks that the simulation reports the expected violation for each.
#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn planted_bugs_of_adapters_are_found() {
    for (bug, world, worlds, expected_texts) in [
        (
            "unasked-tail",
            ["--scenario", "ride-on-resent"],
            20,
            &["before the call"][..],
        ),
        (
            "renumbered",
            ["--scenario", "ride-on-resent"],
            20,
            &["took effect at"],
        ),
        (
            "lost-entry",
            ["--adapters", "2"],
            20,
            &[
                "differs from the reference",
                "state hashes differ",
                "another state",
            ],
        ),
        (
            "content-unchecked",
            ["--scenario", "diverged-uploader"],
            20,
            &["differs from the journal"],
        ),
    ] {
        assert_found(bug, &world, worlds, expected_texts);
    }
}
