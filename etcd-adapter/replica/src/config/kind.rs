//! What `--kind` does to the other settings.
//!
//! The adapter of a kind gets the settings of the main adapter on its machine. It derives its own
//! journal, directories and ports from them, so that the operator writes each address only once.

use etcd_state::kind::Kind;
use proto::JournalName;

use super::GivenValues;

/// The flags that hold addresses of adapters.
const URLS: [&str; 7] = [
    "listen-client-urls",
    "listen-client-http-urls",
    "listen-metrics-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
];

pub fn parse(g: &mut GivenValues) -> Option<Kind> {
    g.get("kind", |text| {
        text.parse::<Kind>().map_err(|error| error.to_string())
    })
}

/// The name of a kind's journal, given the name of the main journal.
pub fn journal_of(main: &JournalName, kind: Kind) -> Result<JournalName, String> {
    let name = format!("{main}-{kind}");
    name.parse::<JournalName>()
        .map_err(|error| format!("`{name}` cannot be the name of a journal: {error}"))
}

/// The directory or socket of a kind, given that of the main adapter.
pub fn path_of(main: &str, kind: Kind) -> String {
    format!("{}-{kind}", main.trim_end_matches('/'))
}

/// The address or URL of a kind's adapter, given that of the main adapter. `None` if it has no
/// port, or if the port would be too high.
pub fn address_of(main: &str, kind: Kind) -> Option<String> {
    if main.contains("unix://") || main.contains("unixs://") {
        return Some(path_of(main, kind));
    }
    let (host, port) = main.trim_end_matches('/').rsplit_once(':')?;
    let port = match port.parse::<u16>().ok()? {
        // The kernel chooses the port.
        0 => 0,
        port => port.checked_add(kind.port_offset())?,
    };
    Some(format!("{host}:{port}"))
}

/// Replaces the main adapter's addresses by those of the kind.
pub(super) fn move_ports(g: &mut GivenValues, kind: Kind) {
    let advice = || {
        format!(
            "write a URL to whose port {} can be added",
            kind.port_offset()
        )
    };
    for flag in URLS {
        let moved = g.list(flag, |main| address_of(main, kind).ok_or_else(advice));
        g.replace(flag, moved.join(","));
    }
}
