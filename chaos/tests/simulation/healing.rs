//! The simulation without an operator. The environment variable `SIM_HEALING_SEEDS` sets the number of random worlds,
//! `SIM_STORY_SEEDS` the number of worlds for each story, and `SIM_FIRST` the first seed.

use super::{assert_found, number, share_of, sim, some_of, text, trace_of};

/// Runs the worlds of a scenario, and returns the output.
fn run(scenario: &str, count: u64) -> String {
    let first = number("SIM_FIRST", 0);
    let output = sim(&["--scenario", scenario, "--seeds", &format!("{first}..{}", first + count)]);
    let output_text = text(&output);
    let summary: Vec<&str> = output_text.lines().filter(|line| !line.starts_with("    ")).collect();
    println!("{scenario}: {}", summary.join("; "));
    assert!(output.status.success(), "{output_text}");
    output_text
}

#[test]
fn every_world_heals_or_pages() {
    let count = number("SIM_HEALING_SEEDS", share_of(50));
    let output_text = run("healing", count);
    // Worlds that never needed these steps would pass without testing anything.
    for kind in ["exchange", "admit", "remove", "rebuild"].into_iter().filter(|_| count >= 50) {
        assert!(output_text.contains(&format!("\n{kind}: ")), "no world had a step of the kind {kind}");
    }
}

#[test]
fn short_stories_end_as_designed() {
    for story in some_of(["missing-volumes", "broken-exchange", "zone-fails", "only-adapters", "only-archive"]) {
        run(story, number("SIM_STORY_SEEDS", 1));
    }
}

#[test]
#[ignore = "it takes a minute: make soak runs it"]
fn long_stories_end_as_designed() {
    for story in [
        "voter-killed",
        "rolling-reboot",
        "partitions",
        "always-empty",
        "two-disks-lost",
        "deposed-survivor",
        "twins-fenced",
        "twins-denied",
        "rebuilders-killed",
    ] {
        run(story, number("SIM_STORY_SEEDS", 1));
    }
}

#[test]
#[ignore = "the short tests have no time for it: make soak runs it"]
fn a_seed_is_deterministic_without_an_operator_too() {
    let args = ["--scenario", "only-adapters", "--seed", "3"];
    let traced = sim(&[&args[..], &["--trace", "--log", "info,openraft=off"]].concat());
    assert_eq!(trace_of(&sim(&args)), trace_of(&traced));
}

#[test]
fn planted_bugs_of_the_rebuild_are_found() {
    for (bug, expected) in some_of([
        ("survivor-wins", "a lost write is not in the report"),
        ("silence-as-evidence", "a generation answers after its successor"),
    ]) {
        assert_found(bug, &["--scenario", "twins-fenced"], 3, &[expected]);
    }
}
