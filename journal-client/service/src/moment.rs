//! Parses a moment (a point in time) as an operator writes it, for all programs.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The forms that [`time_ms`] accepts, for error messages.
pub const FORMS: &str = "`yesterday 14:03` or `2026-12-24 14:03:00` (both UTC), `2 hours ago`";

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Limit on the digits of an age, because `humantime` panics if the seconds add up to exactly 2^64.
/// Eleven digits stay below that in every unit.
const AGE_DIGITS_MAX: usize = 11;

/// Parses an age (`2 hours ago`), or a day followed by a time of day, into milliseconds since 1970.
/// Seconds are optional. All days and times are in UTC, including `today` and `yesterday`.
pub fn time_ms(text: &str, now: SystemTime) -> Option<u64> {
    Some(
        parse(text, now)?
            .duration_since(UNIX_EPOCH)
            .ok()?
            .as_millis() as u64,
    )
}

fn parse(text: &str, now: SystemTime) -> Option<SystemTime> {
    if let Some(age) = text.strip_suffix(" ago") {
        if age.bytes().filter(u8::is_ascii_digit).count() > AGE_DIGITS_MAX {
            return None;
        }
        return now.checked_sub(humantime::parse_duration(age).ok()?);
    }
    // After a fraction of a second, `humantime` would take any time zone for UTC.
    if text.contains('+') && !text.ends_with("+00:00") {
        return None;
    }
    let date = |at: SystemTime| {
        let at = Some(at).filter(|at| *at >= UNIX_EPOCH)?;
        Some(
            humantime::format_rfc3339_seconds(at)
                .to_string()
                .split_once('T')?
                .0
                .to_owned(),
        )
    };
    let text = match text.split_once(' ') {
        Some(("today", clock)) => format!("{} {clock}", date(now)?),
        Some(("yesterday", clock)) => format!("{} {clock}", date(now.checked_sub(DAY)?)?),
        _ => text.to_owned(),
    };
    humantime::parse_rfc3339_weak(&text)
        .or_else(|_| humantime::parse_rfc3339_weak(&format!("{text}:00")))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_age_and_another_time_zone_are_refused() {
        let now = UNIX_EPOCH + DAY;
        assert_eq!(time_ms("23h 59m 59s ago", now), Some(1000));
        assert_eq!(time_ms("18446744073709551615s 1000ms ago", now), None);
        assert_eq!(time_ms("1970-01-01T00:00:01.250Z", now), Some(1250));
        assert_eq!(time_ms("1970-01-01T00:00:01.250+00:00", now), Some(1250));
        assert_eq!(time_ms("1970-01-01T09:00:01.250+09:00", now), None);
    }
}
