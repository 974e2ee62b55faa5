//! Formats numbers and tables for people.

use std::fmt::Write;

/// Lays out columns as wide as their widest cell.
pub struct TextTable {
    header: Vec<&'static str>,
    right: Vec<bool>,
    rows: Vec<Vec<String>>,
}

impl TextTable {
    /// A header that begins with `>` marks a column that is aligned to the right.
    pub fn new(header: &[&'static str]) -> TextTable {
        TextTable {
            right: header.iter().map(|name| name.starts_with('>')).collect(),
            header: header
                .iter()
                .map(|name| name.trim_start_matches('>'))
                .collect(),
            rows: Vec::new(),
        }
    }

    pub fn row(&mut self, cells: Vec<String>) {
        assert_eq!(
            cells.len(),
            self.header.len(),
            "a row has a cell for every column"
        );
        self.rows.push(cells);
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub fn lines(&self) -> Vec<String> {
        let width_of = |column: usize| {
            let cells = self.rows.iter().map(|row| width(&row[column]));
            cells.chain([width(self.header[column])]).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..self.header.len()).map(width_of).collect();
        let header: Vec<String> = self.header.iter().map(|name| (*name).to_owned()).collect();
        [&header]
            .into_iter()
            .chain(&self.rows)
            .map(|row| self.line(row, &widths))
            .collect()
    }

    fn line(&self, row: &[String], widths: &[usize]) -> String {
        let mut line = String::new();
        for (column, cell) in row.iter().enumerate() {
            let blank = " ".repeat(widths[column] - width(cell));
            let gap = if column == 0 { "" } else { "  " };
            let _ = if self.right[column] {
                write!(line, "{gap}{blank}{cell}")
            } else {
                write!(line, "{gap}{cell}{blank}")
            };
        }
        line.truncate(line.trim_end().len());
        line
    }
}

/// The width in terminal columns. All characters printed here take one column.
pub fn width(text: &str) -> usize {
    text.chars().count()
}

/// Formats as `1.4 GiB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    match unit {
        0 => format!("{bytes} B"),
        _ if value < 10.0 => format!("{value:.1} {}", UNITS[unit]),
        _ => format!("{value:.0} {}", UNITS[unit]),
    }
}

/// Milliseconds since 1970 as `2026-11-03T14:03:07.250Z`.
pub fn time(ms: u64) -> String {
    let days = ms / 86_400_000;
    let ms_of_day = ms % 86_400_000;
    // Count years from March, so that the leap day comes last. Every era of 400 years has the same
    // number of days.
    let days = days + 719_468;
    let era = days / 146_097;
    let day = days % 146_097;
    let year_of_era = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day_of_year = day - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * day_of_year + 2) / 153;
    let day_of_month = day_of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 {
        from_march + 3
    } else {
        from_march - 9
    };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    let seconds = ms_of_day / 1000;
    let ms = ms_of_day % 1000;
    let hour = seconds / 3600;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    format!("{year:04}-{month:02}-{day_of_month:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z")
}

pub fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits
        .map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)]))
        .collect()
}

/// Writes an entry as one line of JSON, for `journal tail --json` and for readers over HTTP.
pub fn write_json_line(
    out: &mut impl std::io::Write,
    position: u64,
    time_ms: u64,
    writer: &str,
    payload: &[u8],
) -> std::io::Result<()> {
    #[derive(serde::Serialize)]
    struct Line<'a> {
        position: u64,
        time: String,
        writer: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        text: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        hex: Option<String>,
    }
    let text = std::str::from_utf8(payload).ok();
    let line = Line {
        position,
        time: time(time_ms),
        writer,
        text,
        hex: text.is_none().then(|| hex(payload)),
    };
    serde_json::to_writer(&mut *out, &line)?;
    out.write_all(b"\n")
}

/// A generation as the time of its restore, to the second. `-` for a journal that was created or
/// imported.
pub fn generation(generation: u64) -> String {
    match generation {
        0 => "-".into(),
        ms => format!("{}Z", time(ms).split('.').next().unwrap_or_default()),
    }
}

/// Formats as `30 days` or `90 minutes`. The unit is a word, so that `30m` is not read as months.
pub fn period(seconds: u64) -> String {
    let units = [(86_400, "day"), (3600, "hour"), (60, "minute")];
    let (length, unit) = units
        .into_iter()
        .find(|(length, _)| seconds.is_multiple_of(*length))
        .unwrap_or((1, "second"));
    format!(
        "{} {unit}{}",
        seconds / length,
        if seconds == length { "" } else { "s" }
    )
}

/// A journal's limits by age and by size, as `30 days, 10 GiB`. `-` if it has none.
pub fn limits(age_seconds: u64, size_bytes: u64) -> String {
    let limits = [
        (age_seconds > 0).then(|| period(age_seconds)),
        (size_bytes > 0).then(|| bytes(size_bytes)),
    ];
    limits
        .into_iter()
        .flatten()
        .reduce(|age, size| format!("{age}, {size}"))
        .unwrap_or_else(|| "-".into())
}

/// Formats microseconds as milliseconds: `0.14`.
pub fn millis(micros: u64) -> String {
    let millis = micros as f64 / 1000.0;
    match millis {
        millis if millis < 10.0 => format!("{millis:.2}"),
        millis if millis < 100.0 => format!("{millis:.1}"),
        millis => format!("{millis:.0}"),
    }
}

/// Formats as `3d 4h` or `12m 5s`.
pub fn age(millis: u64) -> String {
    let seconds = millis / 1000;
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    match () {
        _ if days > 0 => format!("{days}d {}h", hours % 24),
        _ if hours > 0 => format!("{hours}h {}m", minutes % 60),
        _ if minutes > 0 => format!("{minutes}m {}s", seconds % 60),
        _ => format!("{seconds}s"),
    }
}

/// Formats with thousands separators.
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats as `1 node`, `3 nodes` or `2 entries`.
pub fn plural(number: impl std::fmt::Display, one: &str) -> String {
    match (number.to_string().as_str(), one.strip_suffix("ry")) {
        ("1", _) => format!("1 {one}"),
        (number, Some(stem)) => format!("{number} {stem}ries"),
        (number, None) => format!("{number} {one}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fit_their_widest_cell() {
        let mut table = TextTable::new(&["NAME", ">TAIL"]);
        table.row(vec!["a".into(), "7".into()]);
        table.row(vec!["longer".into(), "12345".into()]);
        assert_eq!(
            table.lines(),
            ["NAME     TAIL", "a           7", "longer  12345"]
        );
    }

    #[test]
    fn a_time_is_a_date_of_the_calendar() {
        assert_eq!(time(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(time(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(time(1_798_761_599_999), "2026-12-31T23:59:59.999Z");
        assert_eq!(time(4_107_542_400_000), "2100-03-01T00:00:00.000Z");
        // Any timestamp that a journal may hold can be formatted.
        assert!(time(u64::MAX).ends_with('Z'));
    }

    #[test]
    fn numbers_are_formatted_for_people() {
        assert_eq!(bytes(1_500), "1.5 KiB");
        assert_eq!(bytes(71 << 30), "71 GiB");
        assert_eq!(count(1_234_567), "1,234,567");
        assert_eq!(count(999), "999");
        assert_eq!(age(90_061_000), "1d 1h");
        assert_eq!(millis(140), "0.14");
        assert_eq!(plural(1, "node"), "1 node");
    }
}
