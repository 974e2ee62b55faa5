//! The page of all figures. It has one table for each run that still has the newest value of a
//! figure, so every value stands below the commit and the machine that it was measured on.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Context;

const BEGIN: &str = "<!-- figures: begin -->";
const END: &str = "<!-- figures: end -->";
/// How the text of a run begins.
const RUN: &str = "\nCommit ";

/// Adds the text of a run to a document, and removes the earlier rows of the same figures.
pub fn write_into(document: &Path, run: &str) -> anyhow::Result<()> {
    let old = std::fs::read_to_string(document)
        .with_context(|| format!("cannot read {}", document.display()))?;
    let new = with_run(&old, run)
        .with_context(|| format!("{} has no place for figures", document.display()))?;
    std::fs::write(document, new).with_context(|| format!("cannot write {}", document.display()))
}

/// Returns `None` if a marker is missing.
fn with_run(document: &str, run: &str) -> Option<String> {
    let (before, rest) = document.split_once(BEGIN)?;
    let (earlier, after) = rest.split_once(END)?;
    let measured: BTreeSet<_> = run.lines().filter_map(figure_of).collect();
    let stays = |line: &&str| figure_of(line).is_none_or(|name| !measured.contains(name));
    let mut kept = String::new();
    for earlier_run in earlier.split(RUN) {
        let lines: Vec<_> = earlier_run.lines().filter(stays).collect();
        if lines.iter().any(|line| figure_of(line).is_some()) {
            kept.push_str(&format!("{RUN}{}\n", lines.join("\n")));
        }
    }
    Some(format!("{before}{BEGIN}{kept}\n{run}{END}{after}"))
}

/// The name of the figure whose row this line is.
fn figure_of(line: &str) -> Option<&str> {
    Some(line.strip_prefix("| `")?.split_once('`')?.0)
}

#[cfg(test)]
mod tests {
    use super::super::{Comparison, Figure, Table};
    use super::*;

    fn run(commit: &str, names: &[&'static str]) -> String {
        let figure = |name: &&'static str| Figure {
            name: (*name).into(),
            case: "".into(),
            what: "".into(),
            unit: "s",
            comparison: Comparison::Below,
            target: 3.0,
            value: Some(1.0),
            note: String::new(),
        };
        Table {
            figures: names.iter().map(figure).collect(),
            ..Table::default()
        }
        .markdown("", commit, "")
    }

    fn document(runs: &[String]) -> String {
        format!("head\n{BEGIN}\n{}{END}\nfoot\n", runs.join("\n"))
    }

    #[test]
    fn a_partial_run_leaves_other_figures_below_their_commit() {
        let old = document(&[run("1", &["put", "put_p99"]), run("2", &["get"])]);
        let new = document(&[
            run("1", &["put_p99"]),
            run("2", &["get"]),
            run("3", &["put"]),
        ]);
        assert_eq!(with_run(&old, &run("3", &["put"])), Some(new));
    }

    #[test]
    fn a_whole_run_leaves_one_table() {
        let old = document(&[run("1", &["put"]), run("2", &["get"])]);
        let whole = run("3", &["get", "put"]);
        assert_eq!(with_run("no markers", &whole), None);
        assert_eq!(with_run(&old, &whole), Some(document(&[whole])));
    }
}
