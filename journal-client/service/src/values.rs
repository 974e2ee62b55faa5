//! Parsers of the values that all programs have. Each returns a value, or advice on what to write
//! instead.

use std::time::Duration;

/// A duration in Go's notation, as etcd reads it: `5s`, `1m30s`, `100ms`, `1.5h`. Days (`14d`) are
/// accepted, too.
pub fn duration(text: &str) -> Result<Duration, String> {
    const UNITS: [(&str, f64); 8] = [
        ("ns", 1e-9),
        ("us", 1e-6),
        ("µs", 1e-6),
        ("ms", 1e-3),
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
        ("d", 86400.0),
    ];
    let advice = || "write a time, such as 100ms, 5s, 10m or 1h30m".to_owned();
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let mut rest = text;
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let number = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .ok_or_else(advice)?;
        let (value, with_unit) = rest.split_at(number);
        let unit = with_unit
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(with_unit.len());
        let (name, next) = with_unit.split_at(unit);
        let factor = UNITS
            .iter()
            .find(|(unit, _)| *unit == name)
            .ok_or_else(advice)?
            .1;
        seconds += value.parse::<f64>().map_err(|_| advice())? * factor;
        rest = next;
    }
    if text.is_empty() {
        Err(advice())
    } else {
        Duration::try_from_secs_f64(seconds).map_err(|_| advice())
    }
}

const SIZE_UNITS: [(&str, u64); 16] = [
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("Ki", 1 << 10),
    ("Mi", 1 << 20),
    ("Gi", 1 << 30),
    ("Ti", 1 << 40),
    ("KB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("K", 1 << 10),
    ("M", 1 << 20),
    ("G", 1 << 30),
    ("B", 1),
];

/// A number of bytes, with or without a unit: `4096`, `4KiB`, `4Ki`, `4k`, `2 MB`. Case does not
/// matter.
pub fn size<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let text = text.trim();
    let (number, unit) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit())
            .unwrap_or(text.len()),
    );
    let unit = match unit.trim_start() {
        "" => Some(1),
        unit => SIZE_UNITS
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(unit))
            .map(|(_, bytes)| *bytes),
    };
    let bytes = number
        .parse::<u64>()
        .ok()
        .and_then(|number| number.checked_mul(unit?)?.try_into().ok());
    bytes.ok_or_else(|| "write bytes, such as 512KiB, 4MiB or 1GiB".into())
}

/// Formats a size in the largest binary unit that divides it evenly.
pub fn size_text(bytes: u64) -> String {
    let unit = SIZE_UNITS[..4]
        .iter()
        .rev()
        .find(|(_, unit)| bytes > 0 && bytes.is_multiple_of(*unit));
    match unit {
        Some((name, unit)) => format!("{}{name}", bytes / unit),
        None => bytes.to_string(),
    }
}

/// A boolean, in any of Go's spellings.
pub fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("write true or false".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_written_as_go_writes_them() {
        let table = [
            ("5s", 5_000),
            ("1m30s", 90_000),
            ("600ms", 600),
            ("1.5h", 5_400_000),
            ("2d", 172_800_000),
            ("0", 0),
        ];
        for (text, millis) in table {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for bad in ["", "5", "s", "5 s", "1x", "-5s", "1h-"] {
            assert!(duration(bad).is_err(), "{bad} was accepted as a duration");
        }
    }

    #[test]
    fn sizes_may_have_the_units_of_kubernetes() {
        assert_eq!(
            ["4Ki", "4Mi", "4Gi", "4Ti"].map(size),
            [4_u64 << 10, 4 << 20, 4 << 30, 4 << 40].map(Ok)
        );
    }

    #[test]
    fn sizes_read_back_as_they_are_printed() {
        for bytes in [0, 1, 1023, 1024, 1 << 20, 3 << 20, (1 << 30) + 1, 5 << 40] {
            assert_eq!(size(&size_text(bytes)), Ok(bytes));
        }
        assert_eq!(
            ["2 MB", "4k", "10gib"].map(size),
            [2_000_000_u64, 4096, 10 << 30].map(Ok)
        );
        for bad in ["", "MiB", "-1", "1.5GiB", "99999999999TiB", "1 XiB"] {
            assert!(size::<u64>(bad).is_err(), "{bad} was taken for a size");
        }
    }
}
