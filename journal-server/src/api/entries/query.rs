//! The parameters of a request's URL. Unknown ones are refused, because a mistyped condition must
//! not become an append without a condition.

use std::num::NonZeroUsize;
use std::time::SystemTime;

use http::{Method, StatusCode};

use super::failure::HttpFailure;
use crate::journal::ReadStartPoint;

const OF_POST: &str = "a POST takes `at=POSITION` and `identity=HEX`";
const OF_GET: &str = "a GET takes `follow`, `limit=COUNT`, `identity=HEX`, and `from=` with a position, \
                      `start`, `tail`, a time in UTC such as `2026-12-24T14:03:00Z`, or an age such as `2h+ago`";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct UrlQuery {
    pub operation: HttpOperation,
    /// The key of the journal that the client means. Without it, any journal of the name serves.
    pub identity: Option<u64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum HttpOperation {
    Append { at: Option<u64> },
    Read(HttpEntriesQuery),
}

/// The entries that a GET asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HttpEntriesQuery {
    pub from: ReadStartPoint,
    /// The answer ends after this many entries.
    pub limit: Option<NonZeroUsize>,
    /// Whether the answer goes on beyond the tail.
    pub follows: bool,
}

impl UrlQuery {
    /// An age in `from` counts back from `now`.
    pub fn parse(method: &Method, text: &str, now: SystemTime) -> Result<UrlQuery, HttpFailure> {
        let appends = method == Method::POST;
        if !appends && method != Method::GET {
            return Err(HttpFailure::invalid(
                StatusCode::METHOD_NOT_ALLOWED,
                "use POST to append, and GET to read",
            ));
        }
        let mut identity = None;
        let mut at = None;
        let mut from = None;
        let mut limit = None;
        let mut follows = false;
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let is_valid = match (name, appends) {
                ("identity", _) => set_once(&mut identity, u64::from_str_radix(value, 16).ok()),
                ("at", true) => set_once(&mut at, value.parse::<u64>().ok()),
                // Kubernetes' audit webhook adds its own time limit to every URL.
                ("timeout", true) => true,
                ("from", false) => {
                    let parsed =
                        decode(value).and_then(|text| ReadStartPoint::parse(&text, now).ok());
                    set_once(&mut from, parsed)
                }
                ("limit", false) => set_once(&mut limit, value.parse::<NonZeroUsize>().ok()),
                ("follow", false) => {
                    follows = true;
                    matches!(value, "" | "true")
                }
                _ => false,
            };
            if !is_valid {
                let known = if appends { OF_POST } else { OF_GET };
                return Err(HttpFailure::invalid(
                    StatusCode::BAD_REQUEST,
                    format!("`{pair:.40}` is unknown, malformed or repeated: {known}"),
                ));
            }
        }
        let operation = if appends {
            HttpOperation::Append { at }
        } else {
            HttpOperation::Read(HttpEntriesQuery {
                from: from.unwrap_or(ReadStartPoint::Start),
                limit,
                follows,
            })
        };
        Ok(UrlQuery {
            operation,
            identity,
        })
    }
}

/// Stores a parameter's value. Returns false if there is none, or if the parameter is repeated.
fn set_once<T>(parameter: &mut Option<T>, value: Option<T>) -> bool {
    value.is_some_and(|value| parameter.replace(value).is_none())
}

/// Undoes the percent-encoding of an ASCII text. A `+` stands for a space, as in a form.
fn decode(value: &str) -> Option<String> {
    let spaced = value.replace('+', " ");
    let mut pieces = spaced.split('%');
    let mut text = pieces.next()?.to_owned();
    for piece in pieces {
        let (hex, rest) = piece.split_at_checked(2)?;
        text.push(char::from(u8::from_str_radix(hex, 16).ok()?));
        text.push_str(rest);
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    /// Parses at three hours past the beginning of 1970.
    fn parse(method: Method, text: &str) -> Option<UrlQuery> {
        UrlQuery::parse(&method, text, UNIX_EPOCH + Duration::from_secs(3 * 3600)).ok()
    }

    #[test]
    fn a_mistyped_parameter_is_refused() {
        assert_eq!(
            parse(Method::POST, "at=7&timeout=30s").unwrap().operation,
            HttpOperation::Append { at: Some(7) }
        );
        for text in [
            "at",
            "at=",
            "at=-1",
            "at=1&at=2",
            "At=1",
            "a%74=1",
            "from=1",
            "follow",
            "limit=1",
            "at=1;x",
            "at=1&identity=",
        ] {
            assert_eq!(parse(Method::POST, text), None, "{text}");
        }
        for text in [
            "at=1",
            "from=now",
            "from=%",
            "from=%zz",
            "from=1&from=tail",
            "follow=false",
            "from=18446744073709551616",
            "limit",
            "limit=0",
            "limit=1&limit=2",
        ] {
            assert_eq!(parse(Method::GET, text), None, "{text}");
        }
    }

    #[test]
    fn a_read_begins_at_a_position_the_tail_or_a_time() {
        let one_hour = ReadStartPoint::Time(3_600_000);
        for (text, from) in [
            ("7", ReadStartPoint::Position(7)),
            ("tail", ReadStartPoint::Tail),
            ("2h+ago", one_hour),
            ("2%20hours%20ago", one_hour),
            ("1970-01-01T01:00:00.000Z", one_hour),
            ("1970-01-01T01%3A00%3a00%2B00%3A00", one_hour),
        ] {
            let query = parse(Method::GET, &format!("follow&from={text}&limit=3")).unwrap();
            let wanted = HttpEntriesQuery {
                from,
                limit: NonZeroUsize::new(3),
                follows: true,
            };
            assert_eq!(query.operation, HttpOperation::Read(wanted), "{text}");
        }
    }
}
