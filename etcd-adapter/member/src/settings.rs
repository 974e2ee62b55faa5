//! A member's settings: etcd's flags, variables and configuration file, by etcd's rules, and a few
//! variables of its own.
//!
//! The member's own settings are variables, because stock etcd exits on an unknown flag, but not on
//! an unknown variable. So one manifest runs both programs. The settings are read once. The
//! children get them from the supervisor, so that an edited file takes effect only when the whole
//! member restarts, as with etcd.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use etcd_replica::process::store_space::FileSystemSharing;
use etcd_server::config::{
    self, Config, ConfigLoadError, ETCD_FLAGS, FLAGS, JournalSource, SocketAddress, Url,
};
use journal_client::transport::check_address;
use journal_service::settings::{switch, variable};
use journal_service::values::{boolean, duration};
use serde::{Deserialize, Serialize};

const FILE: &str = "config-file";
const PEER_URL: &str = "http://localhost:2380";

/// The member's own settings. Each is read from its variable, also beside a configuration file.
const OWN: [&str; 9] = [
    "engine",
    "switch-after",
    "switch-pause-max",
    "store-dir",
    "journal-endpoints",
    "archive",
    "archive-every",
    "archive-keep",
    "archive-key-file",
];

/// Flags that the member acts on itself. The adapter does not get them.
const OF_MEMBER: [&str; 10] = [
    "wal-dir",
    "initial-cluster",
    "initial-cluster-state",
    "initial-cluster-token",
    "force-new-cluster",
    "peer-client-cert-file",
    "peer-client-key-file",
    "peer-skip-client-san-verification",
    "experimental-peer-skip-client-san-verification",
    "unsafe-no-fsync",
];

/// The flags that the help describes, each with its value. It only names the others.
const DESCRIBED: [(&str, &str, &str); 11] = [
    ("name", "NAME", "This member's name [default: default]"),
    (
        "data-dir",
        "DIR",
        "Directory of its data [default: NAME.etcd]",
    ),
    (
        "wal-dir",
        "DIR",
        "Directory for the journal, on a disk of its own",
    ),
    ("listen-client-urls", "URLS", "Where it listens for clients"),
    ("advertise-client-urls", "URLS", "Where clients reach it"),
    (
        "listen-peer-urls",
        "URLS",
        "Where it listens for Raft and forwarded clients",
    ),
    (
        "initial-advertise-peer-urls",
        "URLS",
        "Where the other members reach it",
    ),
    (
        "initial-cluster",
        "NAME=URL,..",
        "All members; read only while the directory is empty",
    ),
    (
        "initial-cluster-state",
        "STATE",
        "new forms a cluster, and existing joins one",
    ),
    (
        "force-new-cluster",
        "BOOL",
        "After a quorum loss: continue alone; acts once",
    ),
    (FILE, "FILE", "YAML file that replaces all flags"),
];

/// The beginning of the help.
const ABOUT: &str = "\
An etcd member that keeps its data in a journal (kube-journal)

Commands (`etcd help COMMAND` describes each):
  status                          Show whether writes work, and what to do
  history, undelete               Show what has changed, and bring deleted objects back
  recover                         Make the cluster work again after a quorum loss or a fork
  archive, restore, import        Back up continuously, and restore to a point in time
  usage, partitions               Show what fills the store, and change its quotas
  rehearse, compare, raise-level  Try a new release, and finish an upgrade
  journal                         Look at the journal itself, as in `etcd journal status`";

const HELP: &str = "\
Every flag can also be set by a variable: ETCD_NAME for --name. These settings are variables only:
  ETCD_ENGINE             journal migrates the cluster, and etcd rolls it back, once all members
                          agree [default: keep the engine; a new cluster gets the journal]
  ETCD_SWITCH_AFTER       How long all members must have been healthy before a switch [default: 5m]
  ETCD_SWITCH_PAUSE_MAX   The longest pause that a switch may cause [default: 60s]
  ETCD_STORE_DIR          Directory of the store, such as a tmpfs [default: below --data-dir]
  ETCD_SERVING_THREADS    Threads for connections, in adapter and node [default: by the cores]
  ETCD_JOURNAL_ENDPOINTS  HOST:PORT,..: journal nodes that are not members
  ETCD_ARCHIVE            Archive to s3://BUCKET/PREFIX, gs://..., az://... or a directory
  ETCD_ARCHIVE_EVERY      Longest time until an entry is archived [default: 30s]
  ETCD_ARCHIVE_KEEP       Keep the moments of this period in the archive [default: all]
  ETCD_ARCHIVE_KEY_FILE   File with the key that encrypts the archive [default: no encryption]
The member's node also reads JOURNAL_ELECTION_MIN, JOURNAL_ELECTION_MAX, JOURNAL_DISK_SLOW, JOURNAL_HISTORY and JOURNAL_SERVING_THREADS.

All other flags of etcd are accepted. docs/reference/compatibility.md says which have no effect.";

/// The program that keeps the data and serves the clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServingEngine {
    Journal,
    /// Stock etcd.
    Etcd,
}

impl std::fmt::Display for ServingEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            ServingEngine::Journal => "journal",
            ServingEngine::Etcd => "etcd",
        })
    }
}

/// The values that the operator gave, by the flag's name, whether they came from a flag, a variable
/// or the file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct GivenFlags(pub BTreeMap<String, String>);

#[derive(Debug, Clone)]
pub struct MemberSettings {
    pub given: GivenFlags,
    /// The adapter's settings. Its `data_dir` is the store's directory, not `--data-dir`.
    pub config: Config,
    pub data_dir: PathBuf,
    pub wal_dir: Option<PathBuf>,
    pub listen_peer: Vec<Url>,
    /// The first of `--initial-advertise-peer-urls`.
    pub peer_url: Url,
    /// The address of `peer_url`.
    pub address: String,
    pub force_new_cluster: bool,
    /// Whether a peer's certificate must be valid for the address that the peer connects from.
    pub checks_peer_address: bool,
    /// The engine that the operator has asked for. With `None`, the data keeps its engine.
    pub engine: Option<ServingEngine>,
    pub switch_after: Duration,
    pub switch_pause_max: Duration,
    pub journal_endpoints: Vec<String>,
    /// The archiver's `--to`, `--every` and `--keep`.
    pub archive: Option<String>,
    pub archive_every: Duration,
    pub archive_keep: Option<Duration>,
}

pub fn etcd_flags() -> impl Iterator<Item = (&'static str, bool)> {
    let flags = ETCD_FLAGS.lines().map(|line| {
        line.strip_suffix('?')
            .map_or((line, false), |name| (name, true))
    });
    flags.filter(|(name, _)| *name != "version")
}

/// etcd's command line.
fn command() -> Command {
    let arg = |(name, is_switch): (&'static str, bool)| {
        let arg = Arg::new(name).long(name).allow_hyphen_values(!is_switch);
        let arg = if is_switch { switch(arg) } else { arg };
        match DESCRIBED.iter().find(|it| it.0 == name) {
            Some(&(_, value, help)) => arg.value_name(value).help(help),
            None => arg.hide(true),
        }
    };
    Command::new("etcd")
        .about(ABOUT)
        .override_usage(
            "etcd [flags]\n       etcd COMMAND\n       \
             etcd gateway|grpc-proxy ...    (runs etcd.stock)",
        )
        .disable_version_flag(true)
        .arg(
            Arg::new("version")
                .long("version")
                .action(ArgAction::SetTrue)
                .help("Print the version"),
        )
        .args_override_self(true)
        .args(etcd_flags().map(arg))
        .after_help(HELP)
}

/// Parses the command line, with the program's name first.
pub fn parse(args: impl IntoIterator<Item = OsString>) -> Result<ArgMatches, clap::Error> {
    let args = Vec::from_iter(args.into_iter().map(config::with_two_dashes));
    let is_word = |arg: &OsString| !arg.as_encoded_bytes().starts_with(b"-");
    let mut command = command();
    if args.get(1).is_some_and(is_word) {
        // A correct command never gets here. With their names, the error suggests the nearest one.
        let commands = listed_commands().map(Command::new);
        command = command.subcommands(commands).disable_help_subcommand(true);
    }
    command.try_get_matches_from(args)
}

/// The names of the commands in [`ABOUT`].
fn listed_commands() -> impl Iterator<Item = &'static str> {
    let rows = ABOUT.lines().filter_map(|line| line.strip_prefix("  "));
    rows.filter_map(|row| row.split("  ").next())
        .flat_map(|names| names.split(", "))
}

impl GivenFlags {
    /// Collects the values by etcd's rules: a file replaces all flags and variables, and a flag
    /// must not be set together with its variable.
    pub fn collect(
        matches: &ArgMatches,
        environment: &BTreeMap<String, String>,
    ) -> Result<GivenFlags, ConfigLoadError> {
        let by_flag = |name: &str| matches.try_get_one::<String>(name).ok().flatten().cloned();
        let by_variable = |name: &str| {
            environment
                .get(&variable("ETCD_", name))
                .filter(|it| !it.is_empty())
                .cloned()
        };
        let mut values = BTreeMap::new();
        let mut problems = Vec::new();
        if let Some(path) = by_flag(FILE)
            .or_else(|| by_variable(FILE))
            .filter(|path| !path.is_empty())
        {
            let unreadable = |error| vec![format!("{FILE}: {path} cannot be read: {error}")];
            let text = std::fs::read_to_string(&path)
                .map_err(unreadable)
                .map_err(ConfigLoadError::Invalid)?;
            values = config::parse_file(&text).map_err(ConfigLoadError::Invalid)?;
            values.insert(FILE.to_owned(), text);
            values.retain(|name, _| !OWN.contains(&name.as_str()));
        } else {
            // The adapter's own flags, such as --checkpoint-tail-bytes, can be set by their
            // variables.
            let tuning = FLAGS
                .iter()
                .map(|flag| flag.name)
                .filter(|name| etcd_flags().all(|(etcd, _)| etcd != *name));
            for name in etcd_flags().map(|(name, _)| name).chain(tuning) {
                match (by_flag(name), by_variable(name)) {
                    (Some(_), Some(_)) => problems.push(format!(
                        "{name}: set by flag --{name} and by {}: drop one of the two",
                        variable("ETCD_", name)
                    )),
                    (flag, variable) => {
                        values.extend(flag.or(variable).map(|value| (name.to_owned(), value)))
                    }
                }
            }
        }
        values.extend(
            OWN.iter()
                .filter_map(|name| Some(((*name).to_owned(), by_variable(name)?))),
        );
        values.retain(|_, value| !value.trim().is_empty());
        if problems.is_empty() {
            Ok(GivenFlags(values))
        } else {
            Err(ConfigLoadError::Invalid(problems))
        }
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|text| text.trim())
    }

    /// The text of the configuration file, if there is one.
    pub fn file(&self) -> Option<&str> {
        self.0.get(FILE).map(String::as_str)
    }

    /// The items of a list. `default` stands for a list that was not given.
    pub fn list<'a>(
        &'a self,
        name: &str,
        default: &'a str,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        self.text(name)
            .unwrap_or(default)
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
    }

    /// The adapter's command line. Keys of a file that the adapter does not know are left out, as
    /// etcd ignores them.
    fn adapter_flags(&self, address: &str) -> Vec<String> {
        let adapter = config::command();
        let is_known = |name: &str| {
            adapter
                .get_arguments()
                .any(|arg| arg.get_long() == Some(name))
        };
        let is_members = |name: &str| {
            OF_MEMBER.contains(&name)
                || ["discovery", "journal", "ephemeral", "version", "help", FILE]
                    .iter()
                    .any(|it| name.starts_with(it))
        };
        let flags = self
            .0
            .iter()
            .filter(|(name, _)| is_known(name) && !is_members(name));
        let defaults = [
            "etcd".to_owned(),
            format!("--journal-endpoints={address}"),
            format!("--listen-peer-urls={PEER_URL}"),
        ];
        defaults
            .into_iter()
            .chain(flags.map(|(name, value)| format!("--{name}={value}")))
            .collect()
    }
}

impl MemberSettings {
    pub fn of(given: GivenFlags) -> Result<MemberSettings, ConfigLoadError> {
        let invalid = |name: &str, why: String| {
            let shown = if OWN.contains(&name) {
                variable("ETCD_", name)
            } else {
                name.to_owned()
            };
            ConfigLoadError::Invalid(vec![format!(
                "{shown}: `{}`: {why}",
                given.text(name).unwrap_or_default()
            )])
        };
        let is_on = |name: &str| {
            given
                .text(name)
                .map_or(Ok(false), boolean)
                .map_err(|why| invalid(name, why))
        };
        let time = |name: &str, default: &str| {
            duration(given.text(name).unwrap_or(default)).map_err(|why| invalid(name, why))
        };
        let urls = |name: &str| {
            let urls: Result<Vec<Url>, String> =
                given.list(name, PEER_URL).map(config::url).collect();
            urls.map_err(|why| invalid(name, why))
        };
        if given.text("kind").is_some() {
            let why = "members have no kinds: first grow into standalone (standalone/grow.md)";
            return Err(invalid("kind", why.into()));
        }
        let advertise = "initial-advertise-peer-urls";
        let peer_url = urls(advertise)?
            .into_iter()
            .next()
            .ok_or_else(|| invalid(advertise, "name one".into()))?;
        let address = address_of(&peer_url).map_err(|why| invalid(advertise, why))?;

        let mut config = Config::load(given.adapter_flags(&address), BTreeMap::new())?;
        let data_dir = config.data_dir.clone();
        let store_dir = given.text("store-dir").map(PathBuf::from);
        if let JournalSource::Cluster(journal) = &mut config.source {
            // The member makes the connections, with the peer settings, so no advice may name the
            // adapter's TLS flags.
            journal.allow_plaintext = true;
        }
        let has_store_dir = store_dir.is_some();
        config.file_system = FileSystemSharing::Shared;
        config.data_dir = store_dir.unwrap_or_else(|| data_dir.join("member/adapter"));
        let has_certificates = config.tls.as_ref().is_some_and(|tls| tls.clients.is_some());
        config
            .peers
            .share_with_node(has_certificates && config.listen_client.iter().any(|url| url.tls));
        let listen_peer = urls("listen-peer-urls")?;
        let is_unchecked = |url: &Url| url.tls && !config.peers.authenticates(url);
        if is_on("peer-client-cert-auth")?
            && config.peers.self_signed.is_none()
            && listen_peer.iter().any(is_unchecked)
        {
            return Err(invalid(
                "peer-client-cert-auth",
                "it needs peer-trusted-ca-file".into(),
            ));
        }
        let journal_endpoints: Vec<String> = given
            .list("journal-endpoints", "")
            .map(str::to_owned)
            .collect();
        if journal_endpoints
            .iter()
            .any(|address| check_address(address).is_err())
        {
            return Err(invalid("journal-endpoints", "write host:port,...".into()));
        }
        // The node's directory names the cluster (`own_cluster`). With standalone nodes, only the
        // record does.
        let is_record_volatile = has_store_dir && !journal_endpoints.is_empty();
        config.record_dir = is_record_volatile.then(|| data_dir.join("member/adapter"));
        Ok(MemberSettings {
            wal_dir: given.text("wal-dir").map(PathBuf::from),
            force_new_cluster: is_on("force-new-cluster")?,
            checks_peer_address: !is_on("peer-skip-client-san-verification")?
                && !is_on("experimental-peer-skip-client-san-verification")?,
            engine: match given.text("engine") {
                None => None,
                Some("journal") => Some(ServingEngine::Journal),
                Some("etcd") => Some(ServingEngine::Etcd),
                Some(_) => return Err(invalid("engine", "write journal or etcd".into())),
            },
            switch_after: time("switch-after", "5m")?,
            switch_pause_max: time("switch-pause-max", "60s")?,
            archive: given.text("archive").map(str::to_owned),
            archive_every: time("archive-every", "30s")?,
            archive_keep: given
                .text("archive-keep")
                .map(|keep| time("archive-keep", keep))
                .transpose()?,
            given,
            config,
            data_dir,
            listen_peer,
            peer_url,
            address,
            journal_endpoints,
        })
    }
}

/// The address (`host:port`) of the node at a peer URL. As in etcd, a socket's file name counts as
/// `host:port`.
pub fn address_of(url: &Url) -> Result<String, String> {
    let address = match &url.place {
        SocketAddress::Tcp(address) => address.clone(),
        SocketAddress::Unix(path) => path.display().to_string(),
    };
    check_address(&address)
        .map(|()| address)
        .map_err(|_| "a peer URL needs a host and a port".to_owned())
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn load(
        flags: &str,
        variables: &[(&str, &str)],
    ) -> Result<MemberSettings, ConfigLoadError> {
        let args = ["etcd"]
            .into_iter()
            .chain(flags.split_whitespace())
            .map(OsString::from);
        let environment = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        MemberSettings::of(GivenFlags::collect(
            &parse(args).map_err(ConfigLoadError::Usage)?,
            &environment,
        )?)
    }

    #[test]
    fn a_mistyped_command_gets_a_suggestion() {
        for (typed, meant) in [("staus", "'status'"), ("raise-levl", "'raise-level'")] {
            let error = parse(["etcd", typed].map(OsString::from)).unwrap_err();
            assert!(error.to_string().contains(meant), "{error}");
        }
    }

    #[test]
    fn without_flags_the_defaults_are_etcds() {
        command().debug_assert();
        let settings = load("", &[]).unwrap();
        assert_eq!(settings.data_dir, PathBuf::from("default.etcd"));
        assert_eq!(
            settings.config.data_dir,
            PathBuf::from("default.etcd/member/adapter")
        );
        assert_eq!(
            settings.config.listen_client[0].text,
            "http://localhost:2379"
        );
        assert_eq!(
            (&*settings.address, settings.config.peers.listen.len()),
            ("localhost:2380", 1)
        );
        assert_eq!(
            (settings.engine, settings.switch_after),
            (None, Duration::from_secs(300))
        );
    }

    /// A manifest that works here must work with stock etcd, too.
    #[test]
    fn the_flags_are_exactly_etcds() {
        for flag in ["--ephemeral", "--journal-endpoints=a:1", "--engine=etcd"] {
            assert!(
                matches!(load(flag, &[]), Err(ConfigLoadError::Usage(_))),
                "{flag}"
            );
        }
        assert_eq!(
            load("-name a --quota-backend-bytes -1", &[])
                .unwrap()
                .config
                .limits
                .quota_bytes,
            None
        );
        assert!(
            load("--name=a", &[("ETCD_NAME", "b")])
                .unwrap_err()
                .to_string()
                .contains("ETCD_NAME")
        );
    }

    #[test]
    fn a_member_refuses_a_kind() {
        assert!(matches!(
            load("--kind=pods", &[]),
            Err(ConfigLoadError::Usage(_))
        ));
        let refused = load("", &[("ETCD_KIND", "pods")]).unwrap_err().to_string();
        assert!(refused.contains("standalone/grow.md"), "{refused}");
    }

    #[test]
    fn the_help_fits_two_screens() {
        let help = command().term_width(100).render_help().to_string();
        assert!(help.lines().count() <= 90, "{help}");
        assert!(help.contains("--data-dir") && !help.contains("--max-wals"));
        let mut table = HELP.lines().filter(|line| line.starts_with(' '));
        assert_eq!(table.find(|line| !help.contains(line)), None, "it wraps");
    }

    #[test]
    fn the_help_begins_with_the_commands() {
        let help = command().render_help().to_string();
        let (beginning, _) = help.split_once("Usage:").unwrap();
        assert!(beginning.contains("undelete"), "{beginning}");
    }

    #[test]
    fn a_file_replaces_everything_but_the_members_own_variables() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &file,
            "name: a\nwal-dir: /wal\nforce-new-cluster: false\ndiscovery: ''\nunknown: 1\n",
        )
        .unwrap();
        let variables = [
            ("ETCD_DATA_DIR", "/data"),
            ("ETCD_ENGINE", "etcd"),
            ("ETCD_STORE_DIR", "/run/store"),
        ];
        let settings = load(
            &format!("--name=b --config-file={}", file.path().display()),
            &variables,
        )
        .unwrap();
        assert_eq!(
            (settings.data_dir, settings.wal_dir),
            ("a.etcd".into(), Some("/wal".into()))
        );
        assert_eq!(
            (settings.engine, settings.config.data_dir),
            (Some(ServingEngine::Etcd), "/run/store".into())
        );
    }

    #[test]
    fn failover_is_off_only_if_clients_are_authenticated_and_peers_not() {
        let fails_over = |more: &str| {
            let clients = "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1";
            let settings =
                load(&format!("{clients} --cert-file=c --key-file=k {more}"), &[]).unwrap();
            !settings.config.peers.listen.is_empty()
        };
        let peers = "--trusted-ca-file=ca --listen-peer-urls=https://10.0.0.1:2";
        assert!(fails_over("--listen-peer-urls=http://10.0.0.1:2"));
        assert!(!fails_over("--trusted-ca-file=ca"));
        assert!(!fails_over(&format!("{peers} --peer-auto-tls")));
        assert!(fails_over(&format!(
            "{peers} --peer-cert-file=c --peer-key-file=k --peer-trusted-ca-file=ca"
        )));
    }
}
