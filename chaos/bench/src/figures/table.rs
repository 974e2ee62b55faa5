//! Figures, and the table of all figures.

use std::borrow::Cow;
use std::fmt;

/// How a value relates to its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    AtMost,
    Below,
    AtLeast,
}

impl Comparison {
    fn holds(self, value: f64, target: f64) -> bool {
        match self {
            Comparison::AtMost => value <= target,
            Comparison::Below => value < target,
            Comparison::AtLeast => value >= target,
        }
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Comparison::AtMost => "<=",
            Comparison::Below => "<",
            Comparison::AtLeast => ">=",
        })
    }
}

/// A target, and the measured value.
#[derive(Debug, Clone, PartialEq)]
pub struct Figure {
    pub name: Cow<'static, str>,
    /// A human-readable description.
    pub what: Cow<'static, str>,
    pub unit: &'static str,
    pub comparison: Comparison,
    pub target: f64,
    /// `None` if the figure could not be measured on this machine.
    pub value: Option<f64>,
    /// The individual measurements, or the reason why there are none.
    pub note: String,
}

impl Figure {
    pub fn passes(&self) -> bool {
        self.value.is_some_and(|value| value.is_finite() && self.comparison.holds(value, self.target))
    }

    fn verdict(&self) -> &'static str {
        match self.value {
            None => "skipped",
            Some(_) if self.passes() => "pass",
            Some(_) => "fail",
        }
    }

    /// Formats as `figure NAME VALUE target OP TARGET pass|fail`.
    pub fn line(&self) -> String {
        let value = self.value.map_or("-".into(), number);
        format!("figure {} {value} target {} {} {}", self.name, self.comparison, number(self.target), self.verdict())
    }

    fn row(&self, what: &str) -> String {
        let Figure { name, unit, comparison, note, .. } = self;
        let with_unit = |value| format!("{} {unit}", number(value)).trim_end().to_owned();
        let value = self.value.map_or("skipped".into(), with_unit);
        let missed = if self.value.is_none() || self.passes() { "" } else { " **fails**" };
        format!("| `{name}` | {what} | {value}{missed} | {comparison} {} | {note} |\n", with_unit(self.target))
    }
}

/// All figures of a run, and its additional results.
#[derive(Debug, Default)]
pub struct Table {
    pub figures: Vec<Figure>,
    /// Results without a target: titled lists of lines.
    pub appendix: Vec<(String, Vec<String>)>,
    /// Parts that could not be measured, and why.
    pub missing: Vec<String>,
}

impl Table {
    pub fn push(&mut self, figure: Figure) {
        eprintln!("    {}", figure.line());
        self.figures.push(figure);
    }

    /// If one part of the run has failed, records its error in `missing`. The error does not end the run, because that
    /// would lose the figures of the other parts, which take an hour to measure.
    pub fn record_part(&mut self, part: &str, result: anyhow::Result<()>) {
        if let Err(error) = result {
            eprintln!("    {part}: not measured: {error:#}");
            self.missing.push(format!("{part} ({error:#})"));
        }
    }

    pub fn markdown(&self, machine: &str, commit: &str, lengths: &str) -> String {
        let mut text = format!("Commit {commit}; {machine}; {lengths}.\n\n");
        text.push_str("| Figure | | Value | Target | Single values |\n|---|---|---|---|---|\n");
        // A figure of three adapters stands below the same figure of one adapter, which describes both.
        for figure in self.figures.iter().filter(|figure| self.twin(figure, THREE, ONE).is_none()) {
            text.push_str(&figure.row(&figure.what));
            text.extend(self.twin(figure, ONE, THREE).map(|twin| twin.row("3 adapters")));
        }
        text
    }

    /// The figure whose name is that of `figure` with the prefix `to` in the place of `from`.
    fn twin(&self, figure: &Figure, from: &str, to: &str) -> Option<&Figure> {
        let rest = figure.name.strip_prefix(from)?;
        self.figures.iter().find(|other| other.name.strip_prefix(to) == Some(rest))
    }

    /// The output of every run, as plain text.
    pub fn runs(&self) -> String {
        let mut text = String::new();
        for (title, lines) in &self.appendix {
            text.push_str(&format!("\n{title}:\n\n"));
            lines.iter().for_each(|line| text.push_str(&format!("    {line}\n")));
        }
        text
    }
}

const ONE: &str = "adapter1_";
const THREE: &str = "adapter3_";

/// Formats with up to two decimals, and with fewer for values of 10 or more.
fn number(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 || value == value.trunc() => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(value: Option<f64>) -> Figure {
        Figure {
            name: "failover_gap".into(),
            what: "longest gap".into(),
            unit: "s",
            comparison: Comparison::Below,
            target: 3.0,
            value,
            note: String::new(),
        }
    }

    #[test]
    fn a_line_has_value_target_and_verdict() {
        assert_eq!(figure(Some(1.52)).line(), "figure failover_gap 1.52 target < 3 pass");
        assert_eq!(figure(Some(3.0)).line(), "figure failover_gap 3 target < 3 fail");
        assert_eq!(figure(None).line(), "figure failover_gap - target < 3 skipped");
        assert!(!figure(Some(f64::NAN)).passes());
    }

    #[test]
    fn a_row_of_three_adapters_follows_that_of_one_and_no_row_is_lost() {
        let rows = [("adapter1_a", Some(1.0)), ("adapter3_b", None), ("adapter3_a", Some(4.0))];
        let figures = rows.map(|(name, value)| Figure { name: name.into(), ..figure(value) }).into();
        let text = Table { figures, ..Table::default() }.markdown("", "", "");
        let expected = [
            "| `adapter1_a` | longest gap | 1 s | < 3 s |  |",
            "| `adapter3_a` | 3 adapters | 4 s **fails** | < 3 s |  |",
            "| `adapter3_b` | longest gap | skipped | < 3 s |  |",
        ];
        assert_eq!(text.lines().skip(4).collect::<Vec<_>>(), expected);
    }
}
