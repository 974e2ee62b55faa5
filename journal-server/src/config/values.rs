//! Parsers of single values. Each returns a value, or advice on what to write instead.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use journal_service::values::size_text;
pub use journal_service::values::{boolean, duration, size};

/// An amount of free space: bytes, or a share of the file system.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum SpaceThreshold {
    Bytes(u64),
    Percent(f64),
}

impl Default for SpaceThreshold {
    fn default() -> Self {
        SpaceThreshold::Bytes(0)
    }
}

impl SpaceThreshold {
    pub fn bytes_of(self, total: u64) -> u64 {
        match self {
            SpaceThreshold::Bytes(bytes) => bytes,
            SpaceThreshold::Percent(percent) => (total as f64 * percent / 100.0) as u64,
        }
    }
}

impl fmt::Display for SpaceThreshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SpaceThreshold::Bytes(bytes) => f.write_str(&size_text(*bytes)),
            SpaceThreshold::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

pub fn threshold(text: &str) -> Result<SpaceThreshold, String> {
    let advice = || "write bytes, such as 512MiB, or a share of the disk, such as 5%".to_owned();
    match text.strip_suffix('%') {
        None => size(text).map(SpaceThreshold::Bytes).map_err(|_| advice()),
        Some(number) => match number.trim().parse::<f64>() {
            Ok(percent) if (0.0..100.0).contains(&percent) => Ok(SpaceThreshold::Percent(percent)),
            Ok(_) | Err(_) => Err(advice()),
        },
    }
}

/// The lower limit keeps an election from counting as a failure. The upper limit bounds the memory
/// for checks.
pub fn replace_after(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_secs(2)..=Duration::from_secs(3600);
    let time = duration(text)
        .ok()
        .filter(|time| time.is_zero() || allowed.contains(time));
    time.ok_or_else(|| "write 2s to 1h, or 0 to turn it off".into())
}

/// Whether the node leads only as a last resort.
pub fn leads_last(text: &str) -> Result<bool, String> {
    match text {
        "any" => Ok(false),
        "last" => Ok(true),
        _ => Err("write any or last: a voter cannot refuse to lead, because it may have the newest entries".into()),
    }
}

pub fn thread_count(text: &str) -> Result<usize, String> {
    let count = text.parse::<u8>().map(usize::from);
    count.map_err(|_| "write a number from 0 to 255".into())
}

pub fn text(text: &str) -> Result<String, String> {
    Ok(text.into())
}

pub fn node_name(text: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if (1..=64).contains(&text.len()) && text.chars().all(allowed) {
        Ok(text.into())
    } else {
        Err("use 1 to 64 of a-z A-Z 0-9 - _ .".into())
    }
}

pub fn socket(text: &str) -> Result<SocketAddr, String> {
    text.parse()
        .map_err(|_| "write ip:port, such as 127.0.0.1:7400 or [::1]:7400".into())
}

/// `host:port`, where host is a name or an address. An IPv6 address needs its brackets.
pub fn address(text: &str) -> Result<String, String> {
    let advice = || "write host:port".to_owned();
    let (host, port) = text.rsplit_once(':').ok_or_else(advice)?;
    let bracketed = host.starts_with('[') && host.ends_with(']');
    let plain = !host.contains([':', '[', ']', '/', ' ', '=']);
    match port.parse::<u16>() {
        // DNS allows 253 characters in a name.
        Ok(_) if (1..=253).contains(&host.len()) && (bracketed || plain) => Ok(text.into()),
        Ok(_) | Err(_) => Err(advice()),
    }
}

/// An address override: an address, and the one to connect to instead.
pub fn address_override(text: &str) -> Result<(String, String), String> {
    let advice = || "write host:port=host:port".to_owned();
    let (advertised, actual) = text.split_once('=').ok_or_else(advice)?;
    Ok((
        address(advertised.trim()).map_err(|_| advice())?,
        address(actual.trim()).map_err(|_| advice())?,
    ))
}

pub fn member(text: &str) -> Result<(String, String), String> {
    let advice = || "write name=host:port".to_owned();
    let (name, at) = text.split_once('=').ok_or_else(advice)?;
    Ok((
        node_name(name.trim()).map_err(|_| advice())?,
        address(at.trim()).map_err(|_| advice())?,
    ))
}

/// A name in which `*` stands for any text.
pub fn pattern(text: &str) -> Result<String, String> {
    if text.trim_matches('*').is_empty() {
        Err("give a name: `*` alone would match every certificate".into())
    } else {
        Ok(text.into())
    }
}

/// Checks the log filter directives in `text`, and returns them with the defaults in front. `text`
/// can override the defaults, because a later directive for the same target wins. The defaults turn
/// off openraft's logging, because openraft logs dozens of warnings a second while another node is
/// down, and these hide all other lines.
pub fn log_level(text: &str) -> Result<String, String> {
    match journal_service::log::filter(text) {
        Ok(_) => Ok(format!("info,openraft=off,{text}")),
        Err(error) => Err(format!("write error, warn, info or debug ({error})")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_host_and_a_port() {
        for good in [
            "h:1",
            "10.0.0.1:7400",
            "[::1]:7400",
            "journal-0.journal.svc:65535",
        ] {
            assert_eq!(address(good), Ok(good.into()));
        }
        for bad in [
            "",
            ":1",
            "h",
            "h:",
            "h:65536",
            "::1:7400",
            "a=b:1",
            "http://h:1",
        ] {
            assert!(address(bad).is_err(), "{bad} was taken for an address");
        }
        assert!(address(&format!("{}:1", "h".repeat(254))).is_err());
    }

    #[test]
    fn a_share_of_the_disk_is_taken_of_its_total() {
        assert_eq!(threshold("5%").unwrap().bytes_of(1000), 50);
        assert_eq!(threshold("5MiB").unwrap().bytes_of(1000), 5 << 20);
    }
}
