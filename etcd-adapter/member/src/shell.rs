//! Gives the commands of the program `etcd` the addresses and certificates of this machine's
//! member, so that an operator need not set up a shell in an emergency.
//!
//! A member records these settings in its data directory. A command then runs again with the
//! variables that its shell lacks. So every command takes them by its own rules, and a flag or a
//! variable of the operator still wins. The names of the variables never come from the file,
//! because root runs the commands, and the member's user can write the file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use etcd_replica::summary::address_of;
use journal_service::settings::environment;
use serde::{Deserialize, Serialize};

use super::directory::{ACCESS, MemberDirectory};
use super::place;
use super::settings::{GivenFlags, MemberSettings};

const NODES: &str = "JOURNAL_ENDPOINTS";
const ADAPTERS: &str = "ETCDCTL_ENDPOINTS";
/// The flags that take the place of these two variables.
const FLAGS: [&str; 3] = ["journal-endpoints", "endpoints", "endpoint"];
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "[::1]"];
/// Stands in for a client URL that is not recorded.
const USUAL_CLIENT_ADDRESS: &str = "127.0.0.1:2379";

/// Variables that are set together or not at all.
type Group = Vec<(&'static str, String)>;

/// How commands reach a member's cluster. All paths are absolute.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Access {
    /// The node's directory, which has the current list of the nodes.
    node_dir: String,
    /// Where the node listens. The list has another address until `etcdctl member update` follows a
    /// move.
    node_address: Option<String>,
    /// `ETCD_JOURNAL_ENDPOINTS`.
    #[serde(rename = "separate_nodes")]
    standalone_nodes: Vec<String>,
    /// `None` if commands cannot verify the peers, as with `--peer-auto-tls`.
    peer_port: Option<Security>,
    /// The advertised URL. `None` if there is no such URL, or commands cannot verify its server.
    client_port: Option<(String, Security)>,
    archive_key: Option<String>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Security {
    Plain,
    /// The files of the authorities, the certificate, and its key.
    Tls([String; 3]),
}

impl Security {
    /// The settings of a port, from etcd's flags with this prefix. As etcd does, prefers a
    /// certificate for calls to the server's own.
    fn of(given: &GivenFlags, prefix: &str, has_tls: bool) -> Option<Security> {
        if !has_tls {
            return Some(Security::Plain);
        }
        let file = |name: &str| given.text(&format!("{prefix}{name}")).map(absolute);
        Some(Security::Tls([
            file("trusted-ca-file")?,
            file("client-cert-file").or_else(|| file("cert-file"))?,
            file("client-key-file").or_else(|| file("key-file"))?,
        ]))
    }

    /// The variables for the files. `None` if one cannot be read here, for example because it has
    /// its path only in the member's container.
    fn variables(&self, names: [&'static str; 3]) -> Option<Group> {
        match self {
            Security::Plain => Some(Group::new()),
            Security::Tls(files) => {
                let are_readable = files.iter().all(|file| is_readable(file));
                are_readable.then(|| names.into_iter().zip(files.clone()).collect())
            }
        }
    }
}

impl Access {
    fn of(settings: &MemberSettings) -> Access {
        let given = &settings.given;
        let mut urls = settings.config.client_urls.iter();
        let client_port = urls.find(|url| url.starts_with("http")).and_then(|url| {
            let security = Security::of(given, "", url.starts_with("https"))?;
            Some((url.trim_end_matches('/').to_owned(), security))
        });
        Access {
            node_dir: absolute(MemberDirectory::of(settings).node),
            node_address: Some(settings.address.clone()),
            standalone_nodes: settings.journal_endpoints.clone(),
            peer_port: Security::of(given, "peer-", settings.peer_url.tls),
            client_port,
            archive_key: given.text("archive-key-file").map(absolute),
        }
    }

    /// The addresses of the nodes, separated by commas.
    fn nodes(&self) -> Option<String> {
        if self.standalone_nodes.is_empty() {
            let listed = place::nodes(std::slice::from_ref(&self.node_dir))?;
            let is_unlisted = |own: &&String| listed.split(',').all(|it| it != *own);
            Some(match self.node_address.as_ref().filter(is_unlisted) {
                Some(own) => format!("{own},{listed}"),
                None => listed,
            })
        } else {
            Some(self.standalone_nodes.join(","))
        }
    }

    /// Whether a list has an address of this member's cluster. The port counts, too, because a
    /// second cluster may run on the same machines, or be forwarded to this one.
    fn is_named_by(&self, list: &str, nodes: Option<&str>) -> bool {
        let client_port = self.client_port.as_ref();
        let client_url = client_port.map_or(USUAL_CLIENT_ADDRESS, |(url, _)| url.as_str());
        let own = nodes.into_iter().chain([client_url]);
        let (hosts, ports): (Vec<&str>, Vec<&str>) = own.flat_map(hosts_and_ports).unzip();
        hosts_and_ports(list).any(|(host, port)| {
            (hosts.contains(&host) || LOOPBACK.contains(&host)) && ports.contains(&port)
        })
    }

    /// The variables that `shell` lacks. There are none if the shell or the arguments name another
    /// cluster, because a command must not work on a mixture of two.
    fn missing_in(&self, shell: &BTreeMap<String, String>, args: &[OsString]) -> Group {
        let nodes = self.nodes();
        let mut lists = lists_in_flags(args);
        for name in [NODES, ADAPTERS] {
            lists.extend(shell.get(name).cloned());
        }
        let is_own = |list: &String| self.is_named_by(list, nodes.as_deref());
        if !lists.iter().all(is_own) {
            return Group::new();
        }
        let is_unset = |group: &Group| group.iter().all(|(name, _)| !shell.contains_key(*name));
        let groups = self.groups(nodes.as_deref());
        groups.into_iter().filter(is_unset).flatten().collect()
    }

    fn groups(&self, nodes: Option<&str>) -> Vec<Group> {
        let one = |name: &'static str, value: &str| vec![(name, value.to_owned())];
        let mut groups = Vec::new();
        if let Some(security) = &self.peer_port
            && let Some(files) =
                security.variables(["JOURNAL_CA_FILE", "JOURNAL_CERT_FILE", "JOURNAL_KEY_FILE"])
        {
            groups.push(files);
            groups.extend(nodes.map(|nodes| one(NODES, nodes)));
            if *security == Security::Plain {
                groups.push(one("JOURNAL_ALLOW_PLAINTEXT", "true"));
            }
        }
        if let Some((url, security)) = &self.client_port
            && let Some(files) =
                security.variables(["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"])
        {
            groups.push(files);
            groups.push(one(ADAPTERS, url));
        }
        if let Some(file) = self.archive_key.as_ref().filter(|file| is_readable(file)) {
            groups.push(one("ETCD_ARCHIVE_KEY_FILE", file));
        }
        groups
    }
}

/// Records a member's settings for the commands, unless they are unchanged.
pub(crate) fn record(settings: &MemberSettings, directory: &MemberDirectory) -> anyhow::Result<()> {
    let access = Access::of(settings);
    let recorded = directory.read::<Access>(ACCESS).ok().flatten();
    if recorded.as_ref() == Some(&access) {
        return Ok(());
    }
    directory.write(ACCESS, &access)
}

/// Whether a program that was started under this name is a member: `etcd`, also with a suffix such
/// as a version.
pub fn is_named(program: &Path) -> bool {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with("etcd") && !name.contains("adapter")
}

/// Replaces this process by the same command line with the member's variables. Returns if the
/// program is not named `etcd`, if this machine has no member, or if no variable is missing. The
/// last is the case in the new process.
pub fn set_up(args: &[OsString]) {
    let Some((program, args)) = args.split_first() else {
        return;
    };
    if !is_named(Path::new(program)) {
        return;
    }
    let Some(access) = recorded_here() else {
        return;
    };
    let variables = access.missing_in(&environment(), args);
    if variables.is_empty() {
        return;
    }
    let mut again = Command::new("/proc/self/exe");
    let error = again.arg0(program).args(args).envs(variables).exec();
    eprintln!("etcd: cannot take the settings of this machine's member: {error}");
}

fn recorded_here() -> Option<Access> {
    let file = PathBuf::from(place::own_data_dir())
        .join("member")
        .join(ACCESS);
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

/// The values that a command line gives to the [`FLAGS`].
fn lists_in_flags(args: &[OsString]) -> Vec<String> {
    let mut lists = Vec::new();
    let mut words = args.iter().filter_map(|word| word.to_str());
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--").or_else(|| word.strip_prefix('-')) else {
            continue;
        };
        match flag.split_once('=') {
            Some((name, list)) if FLAGS.contains(&name) => lists.push(list.to_owned()),
            None if FLAGS.contains(&flag) => lists.extend(words.next().map(str::to_owned)),
            _ => {}
        }
    }
    lists
}

/// Splits a list of addresses or URLs.
fn hosts_and_ports(list: &str) -> impl Iterator<Item = (&str, &str)> {
    let addresses = list.split(',').map(address_of);
    addresses.map(|address| address.rsplit_once(':').unwrap_or((address, "")))
}

fn absolute(path: impl AsRef<Path>) -> String {
    let path = path.as_ref();
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    absolute.display().to_string()
}

fn is_readable(file: &str) -> bool {
    File::open(file).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::load;

    /// The variables that a shell gets from a member with this file as all its peer certificates.
    fn missing(file: &str, shell: &[(&str, &str)]) -> Vec<&'static str> {
        missing_for("status", file, shell)
    }

    fn missing_for(line: &str, file: &str, shell: &[(&str, &str)]) -> Vec<&'static str> {
        let flags = format!(
            "--advertise-client-urls=http://10.0.0.11:2379 --initial-advertise-peer-urls=https://10.0.0.11:2380 \
             --peer-trusted-ca-file={file} --peer-cert-file={file} --peer-key-file={file}"
        );
        let settings = load(&flags, &[("ETCD_JOURNAL_ENDPOINTS", "10.0.0.1:7400")]).unwrap();
        let shell = shell
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let missing = Access::of(&settings).missing_in(&shell.collect(), &args);
        missing.into_iter().map(|(name, _)| name).collect()
    }

    #[test]
    fn a_shell_gets_only_what_it_lacks_and_can_use() {
        let files = ["JOURNAL_CA_FILE", "JOURNAL_CERT_FILE", "JOURNAL_KEY_FILE"];
        assert_eq!(
            missing("/dev/null", &[]),
            [&files[..], &[NODES, ADAPTERS]].concat()
        );
        let shell = [
            ("JOURNAL_CA_FILE", "mine"),
            (ADAPTERS, "https://127.0.0.1:2379"),
        ];
        assert_eq!(missing("/dev/null", &shell), [NODES]);
        assert_eq!(missing("/no/such/file", &[]), [ADAPTERS]);
    }

    #[test]
    fn a_shell_that_names_another_cluster_gets_nothing() {
        for shell in [
            (ADAPTERS, "https://10.9.9.9:2379"),
            (ADAPTERS, "https://127.0.0.1:12379"),
            (NODES, "10.9.9.9:7400"),
        ] {
            assert!(missing("/dev/null", &[shell]).is_empty(), "{shell:?}");
        }
        assert!(!missing("/dev/null", &[(NODES, "10.9.9.9:7400,10.0.0.1:7400")]).is_empty());
    }

    #[test]
    fn a_flag_that_names_another_cluster_gets_nothing() {
        for (line, is_own) in [
            ("recover --journal-endpoints 10.9.9.9:7400", false),
            ("status --endpoints=https://10.9.9.9:2379", false),
            ("restore --replace --endpoint 10.9.9.9:2379", false),
            ("usage --endpoints 10.0.0.11:2379", true),
            ("restore --from-journal-endpoints 10.9.9.9:7400", true),
        ] {
            let gets_nothing = missing_for(line, "/dev/null", &[]).is_empty();
            assert_eq!(gets_nothing, !is_own, "{line}");
        }
    }
}
