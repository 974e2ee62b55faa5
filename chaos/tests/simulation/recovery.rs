//! The simulation of lost disks. The environment variable `SIM_DISASTER_SEEDS` sets the number of
//! random worlds with an operator, of which a quarter are mixed. `SIM_HEALING_SEEDS` sets the
//! number of those without, `SIM_STORY_SEEDS` the number of worlds for each story,
//! `SIM_IMAGE_SEEDS` that of worlds with old disk images and of those with copies,
//! `SIM_SPLIT_SEEDS` that of worlds with a split, `SIM_RESIZING_SEEDS` that of worlds whose members
//! change, `SIM_DRILL_SEEDS` that of worlds with a drill, and `SIM_FIRST` the first seed.

use super::{assert_found, number, share_of, sim, text, trace_of};

/// Runs the worlds of a scenario, and returns the output.
pub fn run(scenario: &str, count: u64) -> String {
    let first = number("SIM_FIRST", 0);
    let output = sim(&[
        "--scenario",
        scenario,
        "--seeds",
        &format!("{first}..{}", first + count),
    ]);
    let output_text = text(&output);
    let summary: Vec<&str> = output_text
        .lines()
        .filter(|line| !line.starts_with("    "))
        .collect();
    println!("{scenario}: {}", summary.join("; "));
    assert!(output.status.success(), "{output_text}");
    output_text
}

/// Worlds in which these events never happened would pass without testing anything.
pub fn assert_happened(output_text: &str, kinds: &[&str]) {
    for kind in kinds {
        let is_counted = output_text
            .lines()
            .any(|line| line.starts_with(&format!("{kind}: ")));
        assert!(is_counted, "no world had an event of the kind {kind}");
    }
}

fn worlds_with_an_operator() -> u64 {
    number("SIM_DISASTER_SEEDS", share_of(80)).max(4)
}

#[test]
fn no_recovery_loses_a_write_without_saying_so() {
    let count = worlds_with_an_operator() - worlds_with_an_operator() / 4;
    let output_text = run("disasters", count);
    if count >= 50 {
        assert_happened(&output_text, &["rolled", "mistyped-address"]);
    }
}

#[test]
fn a_restore_may_race_a_recovery() {
    let count = worlds_with_an_operator() / 4;
    let output_text = run("mixed", count);
    if count >= 10 {
        assert_happened(&output_text, &["race"]);
    }
    if count >= 100 {
        assert_happened(
            &output_text,
            &["race-restore-published", "race-recovery-published"],
        );
    }
}

#[test]
fn no_revision_has_two_meanings_unless_a_fork_is_reported() {
    let count = number("SIM_IMAGE_SEEDS", share_of(20));
    let output_text = run("images", count);
    if count >= 20 {
        assert_happened(&output_text, &["fork", "ended-fork", "rolled"]);
    }
    if count >= 100 {
        assert_happened(
            &output_text,
            &["healed-by-itself", "trimmed-fork", "mistyped-address"],
        );
    }
}

#[test]
fn two_journals_continue_from_copies_of_running_directories() {
    let count = number("SIM_IMAGE_SEEDS", share_of(20));
    let output_text = run("copies", count);
    if count >= 20 {
        assert_happened(&output_text, &["ended-copy", "second-journal"]);
    }
}

#[test]
fn a_split_cluster_loses_no_write_unnamed() {
    let count = number("SIM_SPLIT_SEEDS", share_of(12));
    let output_text = run("split", count);
    if count >= 12 {
        assert_happened(
            &output_text,
            &[
                "killed-command",
                "rival-split",
                "lost-before-done",
                "named-loss",
                "unaccounted-journal",
            ],
        );
    }
}

#[test]
fn a_machine_may_be_lost_at_any_step_of_a_change_of_members() {
    let count = number("SIM_RESIZING_SEEDS", share_of(30));
    let output_text = run("resizing", count);
    if count >= 30 {
        assert_happened(
            &output_text,
            &["power-cut", "removed-lost-member", "lost-quorum"],
        );
    }
}

#[test]
fn the_backup_survives_drills_and_its_bucket() {
    let count = number("SIM_DRILL_SEEDS", share_of(20));
    let output_text = run("drills", count);
    if count >= 20 {
        assert_happened(&output_text, &["expiry", "unrestorable", "page"]);
    }
}

#[test]
fn every_world_heals_or_pages() {
    let count = number("SIM_HEALING_SEEDS", share_of(50));
    let output_text = run("healing", count);
    if count >= 50 {
        assert_happened(&output_text, &["exchange", "admit", "remove", "recovery"]);
    }
}

/// The long stories take a minute, so they run only if `SIM_STORY_SEEDS` is set, as in `make soak`.
#[test]
fn stories_end_as_designed() {
    let short = [
        "missing-volumes",
        "broken-exchange",
        "zone-fails",
        "only-adapters",
        "only-archive",
    ];
    let long = [
        "voter-killed",
        "rolling-reboot",
        "partitions",
        "always-empty",
        "two-disks-lost",
        "deposed-survivor",
        "twins-fenced",
        "twins-denied",
        "recoverers-killed",
    ];
    let has_time = std::env::var_os("SIM_STORY_SEEDS").is_some();
    let stories = if has_time {
        short.len() + long.len()
    } else {
        share_of(short.len() as u64) as usize
    };
    for story in short.iter().chain(&long).take(stories) {
        run(story, number("SIM_STORY_SEEDS", 1));
    }
}

#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn a_seed_is_deterministic_with_restores_and_recoveries_too() {
    let args = ["--scenario", "mixed", "--seed", "3"];
    let traced = sim(&[&args[..], &["--trace", "--log", "info,openraft=off"]].concat());
    assert_eq!(trace_of(&sim(&args)), trace_of(&traced));
}

#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn planted_bugs_of_recovery_are_found() {
    for (bug, scenario, worlds, expected) in [
        ("archive-spliced", "disasters", 100, "never happened"),
        (
            "loss-unreported",
            "disasters",
            100,
            "misses the acknowledged write",
        ),
        ("clock-stopped", "disasters", 100, "has two meanings"),
        (
            "past-forgotten",
            "disasters",
            100,
            "which is not a later one",
        ),
        ("kept-deleted", "disasters", 100, "destroyed its copy"),
        ("drill-wins", "drills", 100, "never happened"),
        ("archive-unlisted", "drills", 100, "is called restorable"),
        ("catalogue-unsynced", "resizing", 100, "a second time"),
        ("uncommitted-done", "resizing", 100, "has not committed"),
        (
            "readers-uncompared",
            "images",
            30,
            "every holder reports the fork",
        ),
        (
            "survivor-wins",
            "twins-fenced",
            3,
            "a lost write is not in the report",
        ),
        (
            "silence-as-evidence",
            "twins-fenced",
            3,
            "a generation answers after its successor",
        ),
    ] {
        assert_found(bug, &["--scenario", scenario], worlds, &[expected]);
    }
}
