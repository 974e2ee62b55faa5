//! Read-only inspection of a member's data directory for the operator's commands, such as the
//! status of a switch, and the paths of the node and the store. Nothing here takes a lock, or
//! changes a file.

use std::path::{Path, PathBuf};

use journal_server::identity::NodeFile;
use proto::NodeKind;

use super::directory::SWITCH_STATUS;
use super::peers::nodes_in;

/// The data directory that kubeadm and most other installers choose.
pub const USUAL_DATA_DIR: &str = "/var/lib/etcd";

/// Where commands look for this machine's member.
pub(crate) fn own_data_dir() -> String {
    std::env::var("ETCD_DATA_DIR").unwrap_or_else(|_| USUAL_DATA_DIR.into())
}

/// What this machine's member has last said about a switch.
pub struct Switch {
    pub lines: Vec<String>,
    /// If not, the member has no adapter.
    pub is_on_journal: bool,
}

/// `None` unless this machine has a member that waits for a switch, or takes part in one.
pub fn switch() -> Option<Switch> {
    let member = Path::new(&own_data_dir()).join("member");
    let file = member.join(SWITCH_STATUS);
    let notes = std::fs::read_to_string(&file).ok()?;
    let age = file.metadata().ok()?.modified().ok()?.elapsed();
    let seconds = age.unwrap_or_default().as_secs();
    let mut lines = vec![format!("This machine's member said {seconds} s ago:")];
    lines.extend(notes.lines().map(|line| line.replacen("[+]", "  ", 1)));
    Some(Switch {
        lines,
        is_on_journal: member.join("member.json").is_file(),
    })
}

/// Whether this machine has the data of stock etcd. On the journal, `snap` is the guard file.
pub fn has_stock_data() -> bool {
    Path::new(&own_data_dir()).join("member/snap").is_dir()
}

/// The directories of the node and the store, if the place is a member's data directory, or the
/// `member` in one. Otherwise the place itself. The node comes first, because its lock shows
/// whether the member runs.
pub fn parts(place: String) -> Vec<String> {
    let dirs = [Path::new(&place).join("member"), PathBuf::from(&place)];
    let members = dirs.iter().filter(|dir| dir.join("member.json").is_file());
    let parts = members.flat_map(|dir| {
        [
            (dir.join("journal"), "node"),
            (dir.join("adapter"), "store"),
        ]
    });
    let parts = parts.filter(|(dir, sign)| dir.join(sign).exists());
    let parts: Vec<String> = parts.map(|(dir, _)| dir.display().to_string()).collect();
    if parts.is_empty() { vec![place] } else { parts }
}

/// The addresses of the members' nodes, separated by commas. This machine's member knows them, or
/// else one of the `places`.
pub fn nodes(places: &[String]) -> Option<String> {
    let own = parts(own_data_dir());
    own.iter().chain(places).find_map(|dir| {
        // A node opens its file for writing, too, which fails on a read-only disk.
        let file = NodeFile::decode(&std::fs::read(Path::new(dir).join("node")).ok()?).ok()?;
        let addresses: Vec<&str> = nodes_in(&file)
            .iter()
            .map(|node| node.address.as_str())
            .collect();
        nodes_in(&file)
            .iter()
            .any(|node| node.kind == NodeKind::Managed)
            .then(|| addresses.join(","))
    })
}

/// Where the member with this peer address probably serves clients. Only etcd's standard ports
/// allow a guess, because a member with other ports may share its machine with another cluster.
pub fn client_address(peer_address: &str) -> Option<String> {
    peer_address
        .strip_suffix(":2380")
        .map(|host| format!("{host}:2379"))
}
