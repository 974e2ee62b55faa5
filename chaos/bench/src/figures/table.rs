//! Figures, and the table of all figures.

use std::borrow::Cow;

/// How a value relates to its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    AtMost,
    Below,
    AtLeast,
    /// The figure is worth showing, but has no target, so it never fails. Its field `target` is not
    /// read.
    NoTarget,
}

impl Comparison {
    fn holds(self, value: f64, target: f64) -> bool {
        match self {
            Comparison::AtMost => value <= target,
            Comparison::Below => value < target,
            Comparison::AtLeast => value >= target,
            Comparison::NoTarget => true,
        }
    }

    fn sign(self) -> Option<&'static str> {
        match self {
            Comparison::AtMost => Some("<="),
            Comparison::Below => Some("<"),
            Comparison::AtLeast => Some(">="),
            Comparison::NoTarget => None,
        }
    }
}

/// A target, and the measured value. The cases of one name share a row of the table.
#[derive(Debug, Clone, PartialEq)]
pub struct Figure {
    pub name: Cow<'static, str>,
    /// Which of the row's values this is, such as a side. It is empty if the row has only one.
    pub case: Cow<'static, str>,
    /// A human-readable description of the whole row.
    pub what: Cow<'static, str>,
    pub unit: &'static str,
    pub comparison: Comparison,
    pub target: f64,
    /// `None` if the figure could not be measured on this machine.
    pub value: Option<f64>,
    /// The individual measurements and related results, or the reason why there are none.
    pub note: String,
}

impl Figure {
    pub fn passes(&self) -> bool {
        self.value
            .is_some_and(|value| value.is_finite() && self.comparison.holds(value, self.target))
    }

    fn verdict(&self) -> &'static str {
        match self.value {
            None => "skipped",
            Some(_) if self.passes() => "pass",
            Some(_) => "fail",
        }
    }

    /// Formats as `figure NAME VALUE target OP TARGET pass|fail`, or as `figure NAME VALUE` if
    /// there is no target.
    pub fn line(&self) -> String {
        let value = self.value.map_or("-".into(), number);
        let target = self
            .comparison
            .sign()
            .map(|sign| format!(" target {sign} {} {}", number(self.target), self.verdict()));
        let value = self.with_case(&value);
        format!("figure {} {value}{}", self.name, target.unwrap_or_default())
    }

    fn with_case(&self, text: &str) -> String {
        if self.case.is_empty() {
            text.to_owned()
        } else {
            format!("{}: {text}", self.case)
        }
    }

    fn with_unit(&self, value: f64) -> String {
        format!("{} {}", number(value), self.unit)
            .trim_end()
            .to_owned()
    }

    fn value_text(&self) -> String {
        match self.value {
            None => "skipped".into(),
            Some(value) if self.passes() => self.with_unit(value),
            Some(value) => format!("{} **fails**", self.with_unit(value)),
        }
    }

    fn target_text(&self) -> String {
        match self.comparison.sign() {
            Some(sign) => format!("{sign} {}", self.with_unit(self.target)),
            None => "none".into(),
        }
    }
}

/// The row of the cases of one figure. There is at least one case.
fn row(cases: &[Figure]) -> String {
    let cell = |text_of: fn(&Figure) -> String| {
        let shown = cases.iter().filter(|it| !text_of(it).is_empty());
        let lines: Vec<_> = shown.map(|it| it.with_case(&text_of(it))).collect();
        lines.join("<br>")
    };
    let Figure { name, what, .. } = &cases[0];
    let values = cell(Figure::value_text);
    let mut targets = cases[0].target_text();
    if cases.iter().any(|it| it.target_text() != targets) {
        targets = cell(Figure::target_text);
    }
    let notes = cell(|it| it.note.clone());
    format!("| `{name}` | {what} | {values} | {targets} | {notes} |\n")
}

/// All figures of a run, and its additional results.
#[derive(Debug, Default)]
pub struct Table {
    pub figures: Vec<Figure>,
    /// Results that are no figures: titled lists of lines.
    pub appendix: Vec<(String, Vec<String>)>,
    /// Parts that could not be measured, and why.
    pub missing: Vec<String>,
}

impl Table {
    pub fn push(&mut self, figure: Figure) {
        eprintln!("    {}", figure.line());
        // The cases of a row stay together.
        let last_case = self.figures.iter().rposition(|it| it.name == figure.name);
        let place = last_case.map_or(self.figures.len(), |last| last + 1);
        self.figures.insert(place, figure);
    }

    /// If one part of the run has failed, records its error in `missing`. The error does not end
    /// the run, because that would lose the figures of the other parts, which take an hour to
    /// measure.
    pub fn record_part(&mut self, part: &str, result: anyhow::Result<()>) {
        if let Err(error) = result {
            eprintln!("    {part}: not measured: {error:#}");
            self.missing.push(format!("{part} ({error:#})"));
        }
    }

    pub fn markdown(&self, machine: &str, commit: &str, lengths: &str) -> String {
        let mut text = format!("Commit {commit}; {machine}; {lengths}.\n\n");
        text.push_str("| Figure | | Value | Target | Single values |\n|---|---|---|---|---|\n");
        let rows = self.figures.chunk_by(|a, b| a.name == b.name);
        text.extend(rows.map(row));
        text
    }

    /// The output of every run, as plain text.
    pub fn runs(&self) -> String {
        let mut text = String::new();
        for (title, lines) in &self.appendix {
            text.push_str(&format!("\n{title}:\n\n"));
            lines
                .iter()
                .for_each(|line| text.push_str(&format!("    {line}\n")));
        }
        text
    }
}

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
            case: "".into(),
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
        assert_eq!(
            figure(Some(1.52)).line(),
            "figure failover_gap 1.52 target < 3 pass"
        );
        assert_eq!(
            figure(Some(3.0)).line(),
            "figure failover_gap 3 target < 3 fail"
        );
        assert_eq!(
            figure(None).line(),
            "figure failover_gap - target < 3 skipped"
        );
        assert!(!figure(Some(f64::NAN)).passes());
    }

    #[test]
    fn the_cases_of_a_figure_share_a_row_and_are_judged_apart() {
        let mut table = Table::default();
        for (name, case, value) in [
            ("gap", "drop-in", 1.0),
            ("other", "", 1.0),
            ("gap", "standalone", 4.0),
        ] {
            table.push(Figure {
                name: name.into(),
                case: case.into(),
                ..figure(Some(value))
            });
        }
        let text = table.markdown("", "", "");
        let cells = "| drop-in: 1 s<br>standalone: 4 s **fails** | < 3 s |  |";
        assert!(text.contains(cells), "{text}");
    }

    #[test]
    fn a_figure_without_a_target_has_no_verdict() {
        let missed = figure(Some(4.0));
        assert_eq!(
            row(std::slice::from_ref(&missed)),
            "| `failover_gap` | longest gap | 4 s **fails** | < 3 s |  |\n"
        );
        let shown = Figure {
            comparison: Comparison::NoTarget,
            ..missed
        };
        assert_eq!(
            row(std::slice::from_ref(&shown)),
            "| `failover_gap` | longest gap | 4 s | none |  |\n"
        );
        assert_eq!(shown.line(), "figure failover_gap 4");
    }
}
