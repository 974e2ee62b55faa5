//! Where a read begins, as a user writes it for `journal tail` or in a URL.

use std::time::SystemTime;

use journal_service::moment;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadStartPoint {
    Start,
    Tail,
    Position(u64),
    /// In milliseconds since 1970.
    Time(u64),
}

impl ReadStartPoint {
    /// An age, such as `2 hours ago`, counts back from `now`.
    pub fn parse(text: &str, now: SystemTime) -> Result<ReadStartPoint, String> {
        match (text, text.parse::<u64>()) {
            ("start", _) | (_, Ok(0)) => Ok(ReadStartPoint::Start),
            ("tail", _) => Ok(ReadStartPoint::Tail),
            (_, Ok(position)) => Ok(ReadStartPoint::Position(position)),
            (_, Err(_)) => moment::time_ms(text, now)
                .map(ReadStartPoint::Time)
                .ok_or_else(|| format!("write a position, `start`, `tail`, {}", moment::FORMS)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn from_is_a_position_a_name_or_a_moment() {
        let parse = |text: &str| ReadStartPoint::parse(text, SystemTime::now());
        assert_eq!(parse("1970-01-01 00:01"), Ok(ReadStartPoint::Time(60_000)));
        assert_eq!(parse("tail"), Ok(ReadStartPoint::Tail));
        assert_eq!(parse("0"), Ok(ReadStartPoint::Start));
        assert_eq!(parse("17"), Ok(ReadStartPoint::Position(17)));
        assert!(parse("-1").is_err());
    }
}
