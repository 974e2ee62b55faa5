//! What commands learn from this machine: the settings of its package or member, and the status page
//! of its adapter.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_member::place;
use etcd_recovery::undelete::printable;
use etcd_replica::summary::address_of;
use etcd_server::config::{ConfigLoadError, JournalConfig, kind};
use etcd_server::front::status::SystemStatus;
use etcd_state::kind::ObjectKind;
use tokio::time::timeout;

use crate::ask::CertificateFlags;
use crate::flags::JournalFlags;
use crate::port_owner::port_owners;
use crate::rescue::endpoints_of_shell;

/// The settings of the packaged archiver, and of the packaged node and adapter. The later file
/// wins.
const INSTALLED: [&str; 2] = ["/etc/etcd-archiver/environment", "/etc/default/journal"];
/// The data directory in the packaged adapter's unit.
const PACKAGED_STORE: &str = "/run/etcd-adapter";
/// Longest wait for an adapter's report. The clients of an adapter that starts or hangs wait
/// without an answer.
pub const ANSWER_MAX: Duration = Duration::from_secs(5);

/// The variable for the addresses of the nodes.
pub const NODES: &str = "JOURNAL_ENDPOINTS";
/// The variable for the name of the journal.
const JOURNAL: &str = "ETCD_JOURNAL";
/// The client addresses at which commands expect this machine's adapter.
const USUAL_ADDRESSES: [&str; 3] = ["127.0.0.1:2379", "localhost:2379", "[::1]:2379"];

/// If the operator has named no nodes, gives the flags those of this machine's adapter: from its
/// settings, or else from its status page. `adapters` are the client URLs that the command uses.
///
/// The flags stay as they are if these URLs or the shell name an adapter that is not known to be of
/// this cluster. An address proves nothing, though, because a port may be forwarded. So a command
/// that overwrites data also compares the adapter's ids with the journal's.
pub async fn find_nodes(flags: &mut JournalFlags, adapters: &[String]) {
    if flags.names_nodes() {
        return;
    }
    let installed = installed(&[]);
    let mut variables = journal_variables(&installed);
    let mut own = hints(&installed);
    if !variables.contains_key(NODES)
        && let Some(page) = local_page(&installed, None).await
    {
        variables.extend(nodes_on(&page).map(|nodes| (NODES.into(), nodes)));
        variables.insert(JOURNAL.into(), page.journal);
        own.extend(page.adapters.into_iter().map(|it| it.address));
    }
    let Some(nodes) = variables.get(NODES) else {
        return;
    };
    own.extend(USUAL_ADDRESSES.map(str::to_owned));
    let is_unknown = |url: &&String| own.iter().all(|it| address_of(it) != address_of(url));
    if let Some(url) = adapters
        .iter()
        .chain(&endpoints_of_shell())
        .find(is_unknown)
    {
        eprintln!(
            "This machine's nodes are not used, because {url} may belong to another cluster."
        );
        return;
    }
    eprintln!(
        "Using the nodes of this machine's adapter: {}",
        printable(nodes)
    );
    if let Some(journal) = variables.get(JOURNAL) {
        eprintln!("That adapter serves the journal {}.", printable(journal));
    }
    flags.set_defaults(variables);
}

/// The addresses of the nodes on an adapter's page, separated by commas.
pub fn nodes_on(page: &SystemStatus) -> Option<String> {
    let nodes: Vec<_> = page.view.nodes.iter().map(|it| &it.address[..]).collect();
    (!nodes.is_empty()).then(|| nodes.join(","))
}

/// The installed variables that name the journal and its nodes. The certificates are left out,
/// because an operator has other rights than a server.
fn journal_variables(installed: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut variables = installed.clone();
    variables.retain(|name, _| name == NODES || name == JOURNAL);
    variables
}

/// The settings of the package or the member on this machine, or else of a member among the
/// `places`, as variables.
pub fn installed(places: &[String]) -> BTreeMap<String, String> {
    let mut installed = variables(
        INSTALLED
            .iter()
            .filter_map(|file| std::fs::read_to_string(file).ok()),
    );
    if let Some(nodes) = place::nodes(places) {
        installed.entry(NODES.into()).or_insert(nodes);
    }
    installed
}

/// The journal, and the addresses at which its adapters may listen. Flags and variables win over
/// what is `installed`.
pub fn locate(
    flags: &JournalFlags,
    installed: &BTreeMap<String, String>,
) -> Result<(JournalConfig, Vec<String>), ConfigLoadError> {
    let journal = flags.journal_or(journal_variables(installed))?;
    let mut hints = hints(installed);
    hints.extend(
        journal
            .endpoints
            .iter()
            .filter_map(|node| place::client_address(node)),
    );
    Ok((journal, hints))
}

/// The variables in systemd's environment files.
fn variables(files: impl Iterator<Item = String>) -> BTreeMap<String, String> {
    let lines: Vec<String> = files
        .flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>())
        .collect();
    let pairs = lines.iter().filter_map(|line| line.split_once('='));
    pairs
        .map(|(name, value)| {
            (
                name.trim().to_owned(),
                value.trim().trim_matches(['"', '\'']).to_owned(),
            )
        })
        .collect()
}

/// Where adapters may listen: this machine's, and the hosts of its peers with the same port.
fn hints(installed: &BTreeMap<String, String>) -> Vec<String> {
    let urls = |name: &str| {
        installed
            .get(name)
            .into_iter()
            .flat_map(|list| list.split(','))
            .map(address_of)
    };
    let port = urls("ETCD_ADVERTISE_CLIENT_URLS")
        .find_map(|own| Some(own.rsplit_once(':')?.1))
        .unwrap_or("2379");
    let peers = urls("ETCD_INITIAL_CLUSTER")
        .filter_map(|peer| Some(format!("{}:{port}", peer.rsplit_once(':')?.0)));
    urls("ETCD_ADVERTISE_CLIENT_URLS")
        .map(str::to_owned)
        .chain(peers)
        .collect()
}

/// A variable of the shell, or else of the installed settings.
fn setting(installed: &BTreeMap<String, String>, name: &str) -> Option<String> {
    let of_shell = std::env::var(name).ok();
    of_shell.or_else(|| installed.get(name).cloned())
}

/// Where this machine's member, adapter or node keeps its files. An empty directory does not count,
/// because an image may have one on its read-only file system.
pub fn data_dirs(installed: &BTreeMap<String, String>) -> Vec<PathBuf> {
    let dir = |name, usual: &str| PathBuf::from(setting(installed, name).unwrap_or(usual.into()));
    let mut dirs = vec![
        dir("ETCD_DATA_DIR", place::USUAL_DATA_DIR),
        dir("JOURNAL_DATA_DIR", "/var/lib/journal"),
    ];
    dirs.retain(|dir| !dir.read_dir().is_ok_and(|mut files| files.next().is_none()));
    dirs
}

/// The metrics port of this machine's member or adapter.
pub fn metrics_url(installed: &BTreeMap<String, String>) -> String {
    let urls = setting(installed, "ETCD_LISTEN_METRICS_URLS").unwrap_or_default();
    let port = urls.rsplit_once(':').map_or("2381", |(_, port)| port);
    format!("http://127.0.0.1:{port}")
}

/// The status page of the adapter on this machine.
pub async fn local_page(
    installed: &BTreeMap<String, String>,
    kind: Option<ObjectKind>,
) -> Option<SystemStatus> {
    let mut url = metrics_url(installed);
    if let Some(kind) = kind {
        url = kind::address_of(&url, kind)?;
    }
    let page = metrics_page(installed, &url, "/status.json").await;
    serde_json::from_str(&page.ok()?).ok()
}

/// A page of a metrics port on loopback. The port must belong to root, to this user, or to the owner
/// of a data directory. Otherwise any user could direct a command at false nodes.
pub async fn metrics_page(
    installed: &BTreeMap<String, String>,
    url: &str,
    path: &str,
) -> anyhow::Result<String> {
    let mut files = data_dirs(installed);
    files.extend([PACKAGED_STORE, "/proc/self"].map(PathBuf::from));
    let is_trusted = |user: u32| {
        let is_owner = |file: &PathBuf| file.metadata().is_ok_and(|it| it.uid() == user);
        user == 0 || files.iter().any(is_owner)
    };
    let port = url.parse::<http::Uri>()?.port_u16();
    let owners = port.map(port_owners).unwrap_or_default();
    ensure!(!owners.is_empty(), "no program listens there");
    if let Some(user) = owners.into_iter().find(|&user| !is_trusted(user)) {
        eprintln!(
            "{url} is ignored, because it belongs to the user {user}, who owns no data directory."
        );
        bail!("another user listens there");
    }
    let plain = CertificateFlags::default();
    let page = timeout(ANSWER_MAX, plain.page(url, path, None));
    page.await.context("no answer")?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_of_the_package_name_the_adapters() {
        let file = "# cp1\nETCD_ADVERTISE_CLIENT_URLS=\"https://10.0.0.11:2479\"\n\
                    ETCD_INITIAL_CLUSTER=cp1=https://10.0.0.11:2380,cp2=https://[::2]:2380\n";
        assert_eq!(
            hints(&variables([file.to_owned()].into_iter())),
            ["10.0.0.11:2479", "10.0.0.11:2479", "[::2]:2479"]
        );
    }

    #[test]
    fn the_settings_of_the_package_name_the_journal() {
        use clap::{Args as _, FromArgMatches as _};

        let matches = JournalFlags::augment_args(clap::Command::new("x")).get_matches_from(["x"]);
        let flags = JournalFlags::from_arg_matches(&matches).unwrap();
        let file = "JOURNAL_ENDPOINTS=127.0.0.1:7400\nETCD_JOURNAL=events\n";
        let (journal, _) = locate(&flags, &variables([file.to_owned()].into_iter())).unwrap();
        assert_eq!(journal.name.as_str(), "events");
    }
}
