//! The rule for every command that discards data: without `--yes`, it only prints its plan.

use crate::tool::exit::UsageError;

/// Prints the plan, and returns the error with which the command ends.
pub fn needs_yes(plan: &str) -> anyhow::Error {
    println!("{plan}");
    let advice = "nothing was changed: to carry out this plan, run the same command with --yes";
    UsageError(advice.into()).into()
}
