//! Tests of the simulation. They check that it is deterministic, that it finds planted bugs, and
//! that it finds no violation in scripted scenarios or in random worlds. A world is the cluster,
//! load and faults that one seed generates.
//!
//! Every seed runs in a `chaos sim` process of its own. The environment variable `SIM_SEEDS` sets
//! the number of random worlds, and `SIM_FIRST` sets the first seed. Unless `SIM_ALL` is set, a
//! test runs only a small share of its cases. The slowest scenarios and the tests of the simulation
//! itself are ignored, and `make test-all` runs them.

mod adapters;
mod counter;
mod fatal;
mod liveness;
mod recovery;
mod zones;

use std::process::{Command, Output, Stdio};

/// Runs `chaos sim` with these arguments.
fn sim(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_chaos"));
    // CI runs worlds at the lowest priority, where one may get no CPU time for minutes without
    // being hung.
    let output = command
        .args(["sim", "--timeout=1800"])
        .args(args)
        .stdin(Stdio::null())
        .output();
    output.expect("the chaos program is built")
}

fn text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// The hash of the whole trace, from the last lines of the output.
fn trace_of(output: &Output) -> String {
    let output_text = text(output);
    let line = output_text
        .lines()
        .find(|line| line.contains(": trace "))
        .unwrap_or_else(|| panic!("no trace in\n{output_text}"));
    line.rsplit(' ')
        .next()
        .expect("a line has at least one word")
        .to_owned()
}

fn number(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
        Err(_) => default,
    }
}

/// The part of `count` cases that this run takes.
fn share_of(count: u64) -> u64 {
    if std::env::var_os("SIM_ALL").is_some() {
        count
    } else {
        count.div_ceil(100)
    }
}

/// `SIM_SCENARIO_PERCENT` runs only a part of the worlds, as CI does.
fn run_scenario(scenario: &str, times: u64) {
    let percent = number("SIM_SCENARIO_PERCENT", 100);
    let count = (share_of(times) * percent).div_ceil(100);
    let output = sim(&["--scenario", scenario, "--seeds", &format!("0..{count}")]);
    let output_text = text(&output);
    println!(
        "{scenario}: {}",
        output_text
            .lines()
            .rfind(|line| line.starts_with("simulation:"))
            .unwrap_or_default()
    );
    assert!(output.status.success(), "{output_text}");
}

/// What has noticed a planted bug first.
#[derive(Debug, PartialEq, Eq)]
enum Finder {
    Assertion,
    Checker,
}

/// Plants a bug in one world after the other, until the checker reports an expected violation. A
/// failed assertion is not enough, because the checker must be shown to work, too.
fn assert_found(bug: &str, world: &[&str], worlds: u64, expected_texts: &[&str]) -> Finder {
    let is_expected = |line: &str| {
        !line.contains("an assertion failed") && expected_texts.iter().any(|it| line.contains(it))
    };
    let mut first = Finder::Checker;
    for seed in 0..worlds {
        let seeds = format!("{seed}..{}", seed + 1);
        let output = sim(&[world, &["--seeds", &seeds, "--bug", bug]].concat());
        let output_text = text(&output);
        let assertion = output_text
            .lines()
            .find(|line| line.contains("an assertion failed first"));
        if let Some(line) = assertion {
            println!("{bug}: {line}");
            first = Finder::Assertion;
        }
        if !output.status.success() && output_text.lines().any(is_expected) {
            println!("{bug}: found first by: {first:?}; the checker finds it with seed {seed}");
            return first;
        }
    }
    panic!("{bug} caused none of {expected_texts:?} in {worlds} worlds");
}

#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn a_seed_is_deterministic() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in ["8", "21"] {
        let once = sim(&["--seed", seed]);
        assert!(once.status.success(), "{}", text(&once));
        // Printing the trace must not change the simulation.
        let traced = sim(&["--seed", seed, "--trace", "--log", "info,openraft=off"]);
        assert_eq!(
            trace_of(&once),
            trace_of(&traced),
            "seed {seed}, with its trace printed"
        );
        seen.insert(trace_of(&once));
    }
    assert_eq!(seen.len(), 2, "different seeds must give different worlds");
}

#[test]
fn random_worlds_have_no_violation() {
    let first = number("SIM_FIRST", 0);
    let count = number("SIM_SEEDS", share_of(150));
    let output = sim(&["--seeds", &format!("{first}..{}", first + count)]);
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

/// Each planted bug makes the simulated disks report success falsely, for example for a sync that
/// they skipped. Checks that the simulation reports the expected violation for each bug.
#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn planted_bugs_are_found() {
    for (bug, worlds, expected_texts) in [
        (
            "nothing-synced",
            24,
            &["no append succeeds", "an append gets no answer", "BROKEN"][..],
        ),
        (
            "segments-not-synced",
            24,
            &["was durable there", "was committed"],
        ),
        (
            "names-not-synced",
            24,
            &["no append succeeds", "an append gets no answer"],
        ),
    ] {
        assert_found(bug, &[], worlds, expected_texts);
    }
    // Random worlds hardly ever show this bug, because the peers repair the damage, or the node
    // joins anew.
    assert_found(
        "failures-hidden",
        &["--scenario", "leader-sync-fails"],
        4,
        &["the leader exits because its disk"],
    );
    assert_found(
        "minority-elects",
        &["--scenario", "deaf-follower"],
        4,
        &["one follower has deposed"],
    );
}

/// At startup, a node must sync the files that it finds, because their data may be only in the page
/// cache. The planted bug `cache-trusted` skips these syncs, and the scenario `page-cache` must
/// detect that.
#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn a_start_without_a_sync_is_found() {
    assert_found(
        "cache-trusted",
        &["--scenario", "page-cache"],
        60,
        &["BROKEN", "timed out waiting until"],
    );
}
