//! The simulation with disasters and an operator who makes mistakes. The environment variable `SIM_DISASTER_SEEDS` sets
//! the number of worlds, and `SIM_FIRST` sets the first seed.

use super::{assert_found, number, share_of, sim, some_of, text, trace_of};

const WORLD: [&str; 2] = ["--scenario", "disasters"];

#[test]
fn no_recovery_loses_a_write_without_saying_so() {
    let (first, count) = (number("SIM_FIRST", 0), number("SIM_DISASTER_SEEDS", share_of(80)));
    let output = sim(&[&WORLD[..], &["--seeds", &format!("{first}..{}", first + count)]].concat());
    let output_text = text(&output);
    println!("{}", output_text.lines().filter(|line| !line.starts_with("    ")).collect::<Vec<_>>().join("\n"));
    assert!(output.status.success(), "{output_text}");
}

#[test]
fn a_seed_is_deterministic_with_disasters_too() {
    let args = [&WORLD[..], &["--seed", "3"]].concat();
    let traced = sim(&[&args[..], &["--trace", "--log", "info,openraft=off"]].concat());
    assert_eq!(trace_of(&sim(&args)), trace_of(&traced));
}

#[test]
fn planted_bugs_of_recovery_are_found() {
    for (bug, expected) in some_of([
        ("archive-spliced", "never happened"),
        ("loss-unreported", "misses the acknowledged write"),
        ("clock-stopped", "has two meanings"),
        ("past-forgotten", "which is not a later one"),
        ("kept-deleted", "destroyed its copy"),
    ]) {
        assert_found(bug, &WORLD, 100, &[expected]);
    }
}
