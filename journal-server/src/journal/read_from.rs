//! Where a read begins, as a user writes it for `journal tail` or in a URL.

use std::time::SystemTime;

use journal_service::moment;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFrom {
    Start,
    Tail,
    Position(u64),
    /// In milliseconds since 1970.
    Time(u64),
}

impl ReadFrom {
    /// An age, such as `2 hours ago`, counts back from `now`.
    pub fn parse(text: &str, now: SystemTime) -> Result<ReadFrom, String> {
        match (text, text.parse::<u64>()) {
            ("start", _) | (_, Ok(0)) => Ok(ReadFrom::Start),
            ("tail", _) => Ok(ReadFrom::Tail),
            (_, Ok(position)) => Ok(ReadFrom::Position(position)),
            (_, Err(_)) => moment::time_ms(text, now)
                .map(ReadFrom::Time)
                .ok_or_else(|| format!("write a position, `start`, `tail`, {}", moment::FORMS)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn from_is_a_position_a_name_or_a_moment() {
        let parse = |text: &str| ReadFrom::parse(text, SystemTime::now());
        assert_eq!(parse("1970-01-01 00:01"), Ok(ReadFrom::Time(60_000)));
        assert_eq!(parse("tail"), Ok(ReadFrom::Tail));
        assert_eq!(parse("0"), Ok(ReadFrom::Start));
        assert_eq!(parse("17"), Ok(ReadFrom::Position(17)));
        assert!(parse("-1").is_err());
    }
}
