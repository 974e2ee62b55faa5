//! The race of conditional appends. The environment variable `SIM_COUNTER_SEEDS` sets the number of
//! worlds.

use super::recovery::{assert_happened, run};
use super::{assert_found, number, share_of};

#[test]
fn a_counter_rises_by_exactly_one_under_all_faults() {
    let count = number("SIM_COUNTER_SEEDS", share_of(10));
    let output_text = run("counter", count);
    assert_happened(&output_text, &["increment", "conflict"]);
    if count >= 10 {
        assert_happened(&output_text, &["resent"]);
    }
}

#[test]
#[ignore = "tests the simulation itself: make test-all"]
fn an_incomplete_check_of_the_condition_is_found() {
    for bug in ["queue-ignored", "uncommitted-ignored"] {
        assert_found(
            bug,
            &["--scenario", "counter"],
            12,
            &["the counter goes from", "has the condition"],
        );
    }
}
