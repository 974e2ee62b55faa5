//! What `--kind` does to the other settings.
//!
//! The adapter of a kind gets the settings of the main adapter on its machine. It derives its own
//! journal, directories and ports from them, so that the operator writes each address only once.

use etcd_state::kind::ObjectKind;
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

pub fn parse(g: &mut GivenValues) -> Option<ObjectKind> {
    g.get("kind", |text| {
        text.parse::<ObjectKind>()
            .map_err(|error| error.to_string())
    })
}

/// The name of a kind's journal, given the name of the main journal.
pub fn journal_of(main: &JournalName, kind: ObjectKind) -> Result<JournalName, String> {
    let name = format!("{main}-{kind}");
    name.parse::<JournalName>()
        .map_err(|error| format!("`{name}` cannot be the name of a journal: {error}"))
}

/// The directory or socket of a kind, given that of the main adapter.
pub fn path_of(main: &str, kind: ObjectKind) -> String {
    format!("{}-{kind}", main.trim_end_matches('/'))
}

/// The address or URL of a kind's adapter, given that of the main adapter. `None` if it has no
/// port, or if the port would be too high.
pub fn address_of(main: &str, kind: ObjectKind) -> Option<String> {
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
pub(super) fn move_ports(g: &mut GivenValues, kind: ObjectKind) {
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use super::*;
    use crate::config::{Config, ConfigLoadError, JournalSource};

    fn load(flags: &str) -> Result<Config, ConfigLoadError> {
        let args = ["etcd-adapter"].into_iter().chain(flags.split_whitespace());
        Config::load(args, BTreeMap::new())
    }

    #[test]
    fn a_kind_has_its_own_journal_directories_and_ports() {
        let config = load(
            "--kind=pods --journal-endpoints=127.0.0.1:7000 --data-dir=/run/a/ --record-dir=/var/a \
             --listen-metrics-urls=http://127.0.0.1:2381",
        )
        .unwrap();
        let JournalSource::Cluster(journal) = &config.source else {
            panic!("the adapter has no journal");
        };
        assert_eq!(journal.name.as_str(), "kubernetes-pods");
        assert_eq!(journal.main_name.as_str(), "kubernetes");
        assert_eq!(journal.endpoints, ["127.0.0.1:7000"]);
        assert_eq!(config.data_dir, Path::new("/run/a-pods"));
        assert_eq!(config.record_dir.as_deref(), Some(Path::new("/var/a-pods")));
        assert_eq!(config.listen_client[0].text, "http://localhost:2679");
        assert_eq!(config.listen_metrics[0].text, "http://127.0.0.1:2681");
        assert_eq!(config.client_urls, ["http://localhost:2679"]);
        assert_eq!(config.peer_urls, ["http://localhost:2680"]);
    }

    #[test]
    fn an_address_gets_the_offset_and_a_socket_the_suffix() {
        for (main, expected) in [
            ("https://[::1]:2379/", Some("https://[::1]:2579")),
            ("a=http://a:2380", Some("a=http://a:2580")),
            ("10.0.0.1:0", Some("10.0.0.1:0")),
            ("unix:///run/etcd", Some("unix:///run/etcd-leases")),
            ("http://a", None),
            ("http://a:65400", None),
        ] {
            assert_eq!(address_of(main, ObjectKind::Leases).as_deref(), expected);
        }
    }

    #[test]
    fn a_kind_that_cannot_work_is_refused() {
        for (flags, why) in [
            (
                "--journal-endpoints=a:1 --kind=secrets",
                "only events, leases and pods",
            ),
            ("--ephemeral --kind=pods", "cannot be combined with kind"),
            (
                "--journal-endpoints=a:1 --kind=pods --listen-metrics-urls=http://a:65400",
                "300 can be added",
            ),
        ] {
            let problems = load(flags).unwrap_err().to_string();
            assert!(problems.contains(why), "{problems}");
        }
    }
}
