//! The node's configuration: read once, from flags, environment and a file, and checked as a whole.
//!
//! One table (`settings::SETTINGS`) defines the flags, the variables, the file's keys and the help
//! text, and values from all sources go through the same parsers. All problems are reported
//! together, each with advice on how to fix it. Nothing outside this module reads the environment.

mod settings;
mod values;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ArgMatches;
use journal_service::log::LoggingConfig;
pub use journal_service::settings::ConfigLoadError;
use journal_service::settings::{GivenValues, environment};
use proto::NodeKind;
pub use settings::command;
pub use values::SpaceThreshold;

/// The largest entry that any configuration may allow.
pub const ENTRY_BYTES_CEILING: u64 = 16 << 20;

/// Bytes that a message may have in addition to its entries.
pub const MESSAGE_OVERHEAD_BYTES: usize = 64 << 10;

/// The timers of all Raft groups in the process fire only at multiples of this interval, so that
/// one wake-up serves them all. Heartbeats and election timeouts therefore have this resolution.
pub const TICK: Duration = Duration::from_millis(200);

/// All settings of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// The node's display name. It also selects this node's entry in `--initial-cluster`.
    pub name: String,
    /// No setting changes this. A program that runs a node as a part of itself sets
    /// [`NodeKind::Managed`].
    pub kind: NodeKind,
    /// The failure domain of this machine. Empty if it shares none with another node.
    pub zone: String,
    /// Whether this node leads only as a last resort.
    pub leads_last: bool,
    pub data_dir: PathBuf,
    pub listen: Vec<SocketAddr>,
    /// Where other nodes and clients reach this node: `host:port`. Port 0 stands for the port that
    /// the listener was bound to.
    pub advertise: String,
    /// Address overrides: maps a node's advertised address to the address that this node connects
    /// to instead.
    pub dial: BTreeMap<String, String>,
    /// A second, plaintext listener for health and metrics only.
    pub metrics_listen: Option<SocketAddr>,
    /// The threads for connections. With zero, these run on the main thread.
    pub serving_threads: usize,
    pub start: StartMode,
    pub tls: Option<Tls>,
    pub rules: Option<PathBuf>,
    pub log: LoggingConfig,
    pub limits: Limits,
    /// The free disk space below which ordinary entries are refused. The lower thresholds are
    /// shares of it.
    pub space_low: SpaceThreshold,
    /// Bytes that the data directory may hold. `None` means the whole file system.
    pub disk_quota: Option<u64>,
    /// How long the node keeps history. Zero turns it off.
    pub history: Duration,
    pub slow_disk: SlowDiskThresholds,
    pub scrub: Scrub,
    pub raft: Raft,
    /// How long a member may be unready before this node, as the catalogue's leader, replaces it.
    /// Zero turns automatic exchange off.
    pub replace_after: Duration,
    /// How long a graceful shutdown may take. After that, the process exits without finishing it.
    pub drain: Duration,
    /// Time between two checks of files that may change (certificates, rules).
    pub reload: Duration,
    /// The socket on which the service manager waits for readiness (systemd's `NOTIFY_SOCKET`).
    pub notify_socket: Option<String>,
}

/// How a node with an empty data directory starts. A node that already belongs to a cluster ignores
/// this setting.
#[derive(Debug, Clone, PartialEq)]
pub enum StartMode {
    /// No flag was given: the data directory must belong to a cluster already.
    Resume,
    /// Forms a cluster with exactly these nodes.
    Form(InitialCluster),
    /// Waits until a cluster adds the node.
    Join,
}

/// The nodes that form a cluster together, by name, and a token that distinguishes clusters with
/// the same list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialCluster {
    pub members: BTreeMap<String, String>,
    pub token: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
    /// Names (or patterns with `*`) in the certificates of nodes. Callers with other names may not
    /// call as a node.
    pub peer_names: Vec<String>,
}

/// Size limits in bytes. Each bounds either memory use or the size of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub entry_bytes: u64,
    /// Bytes of unanswered entries that one append stream may have.
    pub inflight_bytes: u64,
    pub segment_bytes: u64,
    /// Each journal keeps its recent entries in memory, in a ring of at most this many bytes. All
    /// rings of a node together may use a fixed multiple of this value.
    pub ring_bytes: u64,
}

impl Limits {
    /// The largest message that carries an entry.
    pub fn message_bytes(&self) -> usize {
        usize::try_from(self.entry_bytes).expect("capped at 16 MiB when parsed")
            + MESSAGE_OVERHEAD_BYTES
    }
}

/// Thresholds for the disk's latency, which is the time that one write takes to reach the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlowDiskThresholds {
    /// From this latency on, the node logs a warning.
    pub degraded: Duration,
    /// From this latency on, the node transfers its leaderships.
    pub slow: Duration,
    /// From this latency on, the node exits, but only if enough other nodes have healthy disks to
    /// form a majority without it.
    pub failed: Duration,
}

impl SlowDiskThresholds {
    /// A disk is degraded at a tenth of `slow`, and has failed at ten times `slow`.
    fn around(slow: Duration) -> SlowDiskThresholds {
        SlowDiskThresholds {
            degraded: slow / 10,
            slow,
            failed: slow.saturating_mul(10),
        }
    }
}

/// The scrubber reads old segments in the background, so that damage is found while other nodes
/// still have the entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scrub {
    /// How many bytes per second the scrubber reads, in all journals together; 0 turns the scrubber
    /// off.
    pub bytes_per_second: u64,
    /// Time from the start of one pass over everything to the start of the next.
    pub every: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Raft {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
}

impl Config {
    /// Loads the configuration from a parsed [`command`] and this process's environment.
    pub fn from_matches(matches: &ArgMatches) -> Result<Config, ConfigLoadError> {
        build(matches, &environment())
    }

    /// Loads the configuration from these arguments (the program's name first) and variables. A
    /// flag wins over a variable, a variable over the file, the file over the default.
    pub fn load<A: Into<OsString> + Clone>(
        args: impl IntoIterator<Item = A>,
        environment: BTreeMap<String, String>,
    ) -> Result<Config, ConfigLoadError> {
        build(
            &command()
                .try_get_matches_from(args)
                .map_err(ConfigLoadError::Usage)?,
            &environment,
        )
    }
}

fn build(
    matches: &ArgMatches,
    environment: &BTreeMap<String, String>,
) -> Result<Config, ConfigLoadError> {
    let mut given = settings::collect(matches, environment);
    // If the file is unusable, do not also report each setting that it would have given.
    if !given.problems.is_empty() {
        return Err(ConfigLoadError::Invalid(given.problems));
    }

    let limits = Limits {
        entry_bytes: given.get("entry-max", values::size).unwrap_or_default(),
        inflight_bytes: given.get("inflight-max", values::size).unwrap_or_default(),
        segment_bytes: given.get("segment-size", values::size).unwrap_or_default(),
        ring_bytes: given.get("ring-size", values::size).unwrap_or_default(),
    };
    let space_low = given
        .get("space-low", values::threshold)
        .unwrap_or_default();
    let slow_disk =
        SlowDiskThresholds::around(given.get("disk-slow", values::duration).unwrap_or_default());
    let scrub = Scrub {
        bytes_per_second: given.get("scrub-rate", values::size).unwrap_or_default(),
        every: given
            .get("scrub-interval", values::duration)
            .unwrap_or_default(),
    };
    let raft = Raft {
        heartbeat: given.get("heartbeat", values::duration).unwrap_or_default(),
        election_min: given
            .get("election-min", values::duration)
            .unwrap_or_default(),
        election_max: given
            .get("election-max", values::duration)
            .unwrap_or_default(),
    };
    let reload = given
        .get("reload-interval", values::duration)
        .unwrap_or_default();
    // Compare the values with each other only if all of them could be parsed.
    if given.problems.is_empty() {
        check_limits(&limits, &mut given.problems);
        check_times(&slow_disk, &raft, reload, &mut given.problems);
    }

    for name in ["name", "data-dir"] {
        if !given.is_given(name) {
            let variable = settings::variable(name);
            given.problems.push(format!(
                "{name}: it is not set: use --{name}, {variable} or `{name}` in the file"
            ));
        }
    }
    let name = given.get("name", values::node_name).unwrap_or_default();
    let data_dir = given.path("data-dir").unwrap_or_default();
    let listen = given.list("listen", values::socket);
    let tls = build_tls(&mut given);
    let start = build_start(&mut given, &name);
    let config = Config {
        advertise: build_advertise(&mut given, &start, &name, &listen),
        dial: given
            .list("dial", values::address_override)
            .into_iter()
            .collect(),
        metrics_listen: given.get("metrics-listen", values::socket),
        serving_threads: given
            .get("serving-threads", values::thread_count)
            .unwrap_or_else(|| threads_for(usable_cores())),
        rules: given.path("rules"),
        log: LoggingConfig {
            level: given
                .get("log-level", values::log_level)
                .unwrap_or_default(),
            json: given
                .get("log-format", journal_service::log::is_json)
                .unwrap_or_default(),
            outputs: Vec::new(),
        },
        disk_quota: given
            .get("disk-quota", values::size::<u64>)
            .filter(|quota| *quota > 0),
        history: given.get("history", values::duration).unwrap_or_default(),
        zone: given.get("zone", values::node_name).unwrap_or_default(),
        leads_last: given.get("lead", values::leads_last).unwrap_or_default(),
        replace_after: given
            .get("replace-after", values::replace_after)
            .unwrap_or_default(),
        drain: given
            .get("drain-timeout", values::duration)
            .unwrap_or_default(),
        notify_socket: environment.get("NOTIFY_SOCKET").cloned(),
        name,
        kind: NodeKind::Standalone,
        data_dir,
        listen,
        start,
        tls,
        limits,
        space_low,
        slow_disk,
        scrub,
        raft,
        reload,
    };
    let allow_plaintext = given
        .get("allow-plaintext", values::boolean)
        .unwrap_or(false);
    check_plaintext(&config, allow_plaintext, &mut given.problems);
    given.finish(config)
}

/// The cores that this process may use. A container's CPU limit lowers their number.
fn usable_cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Two cores gain nothing from serving threads. More than four threads would idle, because a leader
/// has few followers, and all clients together get one thread.
fn threads_for(cores: usize) -> usize {
    if cores <= 2 { 0 } else { (cores / 2).min(4) }
}

fn build_tls(given: &mut GivenValues) -> Option<Tls> {
    let [ca, cert, key] = ["ca-file", "cert-file", "key-file"].map(|name| (name, given.path(name)));
    let peer_names = given.list("tls-peer-names", values::pattern);
    let missing: Vec<_> = [&ca, &cert, &key]
        .iter()
        .filter(|(_, path)| path.is_none())
        .map(|(name, _)| *name)
        .collect();
    if missing.len() == 3 {
        if !peer_names.is_empty() {
            given.problems.push(
                "tls-peer-names: there is no TLS: set ca-file, cert-file and key-file too".into(),
            );
        }
        return None;
    }
    if !missing.is_empty() {
        given.problems.push(format!(
            "{}: TLS needs ca-file, cert-file and key-file together",
            missing.join(", ")
        ));
        return None;
    }
    if peer_names.is_empty() {
        given.problems.push(
            "tls-peer-names: name the certificates of this cluster's nodes (`journal-*.example.org`): without it \
             any client could pose as a node"
                .into(),
        );
    }
    Some(Tls {
        ca: ca.1?,
        cert: cert.1?,
        key: key.1?,
        peer_names,
    })
}

fn build_start(given: &mut GivenValues, name: &str) -> StartMode {
    let join = given.get("join", values::boolean).unwrap_or(false);
    let token = given.get("cluster-token", values::text);
    let listed = given.list("initial-cluster", values::member);
    if listed.is_empty() {
        if token.is_some() {
            given
                .problems
                .push("cluster-token: it belongs to initial-cluster, which is not set".into());
        }
        return if join {
            StartMode::Join
        } else {
            StartMode::Resume
        };
    }
    if join {
        given.problems.push(
            "join: a node either forms a cluster (initial-cluster) or joins a running one (join): set only one of them"
                .into(),
        );
    }
    let mut members = BTreeMap::new();
    let mut addresses = BTreeMap::new();
    for (member, address) in listed {
        if let Some(other) = addresses.insert(address.clone(), member.clone()) {
            given.problems.push(format!(
                "initial-cluster: `{member}` and `{other}` have the same address {address}"
            ));
        }
        if members.insert(member.clone(), address).is_some() {
            given.problems.push(format!(
                "initial-cluster: `{member}` is in it twice: give each node a name of its own"
            ));
        }
    }
    if !name.is_empty() && !members.contains_key(name) {
        let names: Vec<_> = members.keys().map(String::as_str).collect();
        given.problems.push(format!(
            "initial-cluster: this node is called `{name}`, which is not among {}: set name to one of them, or add \
             `{name}=host:port`",
            names.join(", ")
        ));
    }
    match members.len() {
        count @ 8.. => given.problems.push(format!(
            "initial-cluster: {count} nodes: start with 3 or 5 (7 at most), because more voters slow down appends"
        )),
        count @ (2 | 4 | 6) => given.problems.push(format!(
            "initial-cluster: {count} nodes: start with 3 or 5 (or 1, to try it out); an even number of nodes \
             tolerates no more failures than the odd number below it"
        )),
        _ => {}
    }
    StartMode::Form(InitialCluster {
        members,
        token: token.unwrap_or_default(),
    })
}

/// The address to advertise: `--advertise` if it is set, otherwise this node's address in
/// `--initial-cluster`, otherwise the first listen address.
fn build_advertise(
    given: &mut GivenValues,
    start: &StartMode,
    name: &str,
    listen: &[SocketAddr],
) -> String {
    let advertised = given.get("advertise", values::address);
    let listed = match start {
        StartMode::Form(initial) => initial.members.get(name).cloned(),
        StartMode::Resume | StartMode::Join => None,
    };
    match (advertised, listed) {
        (Some(advertised), Some(listed)) if advertised != listed => {
            given.problems.push(format!(
                "advertise: {advertised}, but initial-cluster says {listed} for `{name}`: make them the same (or leave \
                 advertise out)"
            ));
            advertised
        }
        (Some(address), _) | (None, Some(address)) => address,
        (None, None) => match listen.first() {
            Some(first) if first.ip().is_unspecified() => {
                given.problems.push(format!(
                    "advertise: {first} is a wildcard address, which others cannot connect to: set advertise to the \
                     host:port at which other nodes and clients reach this one"
                ));
                String::new()
            }
            Some(first) => first.to_string(),
            None => String::new(),
        },
    }
}

fn check_plaintext(config: &Config, allowed: bool, problems: &mut Vec<String>) {
    if config.tls.is_some() || allowed {
        return;
    }
    for address in config
        .listen
        .iter()
        .filter(|address| !address.ip().is_loopback())
    {
        problems.push(format!(
            "listen: {address} is not loopback and there is no TLS: set ca-file, cert-file and key-file, or set \
             allow-plaintext if you trust the network with all entries"
        ));
    }
}

fn check_limits(limits: &Limits, problems: &mut Vec<String>) {
    if !(1024..=ENTRY_BYTES_CEILING).contains(&limits.entry_bytes) {
        problems.push("entry-max: it must lie between 1KiB and 16MiB".into());
    }
    if limits.inflight_bytes < limits.entry_bytes {
        problems.push(
            "inflight-max: it must hold at least one entry: raise it to entry-max or more".into(),
        );
    }
    if limits.ring_bytes < limits.entry_bytes {
        problems.push(
            "ring-size: it must hold at least one entry: raise it to entry-max or more".into(),
        );
    }
    if limits.segment_bytes < 2 * limits.entry_bytes || limits.segment_bytes > 4 << 30 {
        problems.push("segment-size: it must lie between twice entry-max and 4GiB".into());
    }
}

fn check_times(
    disk: &SlowDiskThresholds,
    raft: &Raft,
    reload: Duration,
    problems: &mut Vec<String>,
) {
    if disk.slow.is_zero() {
        problems.push("disk-slow: it must be above zero".into());
    }
    if raft.heartbeat.is_zero() || !raft.heartbeat.as_micros().is_multiple_of(TICK.as_micros()) {
        let tick = TICK.as_millis();
        problems.push(format!(
            "heartbeat: it must be a multiple of {tick}ms, the resolution of the timers"
        ));
    }
    if raft.election_min < 2 * raft.heartbeat {
        problems.push("election-min: it must be at least twice heartbeat".into());
    }
    if raft.election_max < raft.election_min + TICK {
        let tick = TICK.as_millis();
        problems.push(format!(
            "election-max: it must be at least {tick}ms above election-min, or split votes repeat"
        ));
    }
    if reload.is_zero() {
        problems.push("reload-interval: 0 would cause a busy loop: write 1s or more".into());
    }
}

/// Reads a configuration file; its keys are the settings' names.
fn read_file(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path)
        .map_err(|error| format!("config: cannot read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(args: &[&str]) -> Result<Config, ConfigLoadError> {
        load_with(args, &[])
    }

    fn load_with(args: &[&str], environment: &[(&str, &str)]) -> Result<Config, ConfigLoadError> {
        let environment = environment
            .iter()
            .map(|(k, v)| (k.to_string(), v.to_string()))
            .collect();
        Config::load(["journal-server"].iter().chain(args), environment)
    }

    const REQUIRED: [&str; 4] = ["--name", "a", "--data-dir", "/data"];

    fn with_required<'a>(more: &[&'a str]) -> Vec<&'a str> {
        REQUIRED
            .iter()
            .copied()
            .chain(more.iter().copied())
            .collect()
    }

    #[test]
    fn the_minimal_configuration_has_the_documented_defaults() {
        let config = load(&REQUIRED).unwrap();
        assert_eq!(config.listen, ["127.0.0.1:7400".parse().unwrap()]);
        assert_eq!(config.advertise, "127.0.0.1:7400");
        assert_eq!(config.start, StartMode::Resume);
        assert_eq!(config.tls, None);
        assert_eq!(config.replace_after, Duration::from_secs(30));
        assert_eq!(config.history, Duration::from_secs(24 * 3600));
        assert_eq!(config.log.level, "info,openraft=off,info");
        assert_eq!(config.limits.entry_bytes, 4 << 20);
        assert_eq!(config.limits.message_bytes(), (4 << 20) + (64 << 10));
        assert_eq!(config.slow_disk.degraded, Duration::from_millis(100));
        assert_eq!(config.slow_disk.slow, Duration::from_secs(1));
        assert_eq!(config.slow_disk.failed, Duration::from_secs(10));
        assert_eq!(config.raft.heartbeat, Duration::from_millis(200));
        assert_eq!(config.raft.election_max, Duration::from_secs(1));
    }

    #[test]
    fn serving_threads_follow_the_cores_unless_they_are_set() {
        assert_eq!([1, 2, 3, 4, 8, 96].map(threads_for), [0, 0, 1, 2, 4, 4]);
        let given = |count| load(&with_required(&["--serving-threads", count]));
        assert_eq!(given("0").unwrap().serving_threads, 0);
        assert_eq!(given("7").unwrap().serving_threads, 7);
        let error = given("1000").unwrap_err().to_string();
        assert!(error.contains("a number from 0 to 255"), "{error}");
    }

    #[test]
    fn a_flag_wins_over_a_variable_over_the_file_over_the_default() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("journal.toml");
        std::fs::write(
            &file,
            "heartbeat = \"400ms\"\nelection-min = \"800ms\"\nelection-max = \"900ms\"\n",
        )
        .unwrap();
        let args = with_required(&["--config", file.to_str().unwrap(), "--election-max", "2s"]);
        let variables = [
            ("JOURNAL_ELECTION_MAX", "3s"),
            ("JOURNAL_ELECTION_MIN", "1s"),
        ];
        let config = load_with(&args, &variables).unwrap();
        assert_eq!(config.raft.election_max, Duration::from_secs(2), "the flag");
        assert_eq!(
            config.raft.election_min,
            Duration::from_secs(1),
            "the variable"
        );
        assert_eq!(
            config.raft.heartbeat,
            Duration::from_millis(400),
            "the file"
        );
        assert_eq!(config.limits.ring_bytes, 16 << 20, "the default");
    }

    #[test]
    fn the_file_takes_texts_numbers_switches_and_lists() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("journal.toml");
        let text = "name = \"b\"\ndata-dir = \"/d\"\nentry-max = 65536\njoin = true\n\
                    listen = [\"127.0.0.1:1\", \"127.0.0.2:2\"]\n";
        std::fs::write(&file, text).unwrap();
        let variables = [("JOURNAL_CONFIG", file.to_str().unwrap())];
        let config = load_with(&[], &variables).unwrap();
        assert_eq!(config.name, "b");
        assert_eq!(config.limits.entry_bytes, 65536);
        assert_eq!(config.start, StartMode::Join);
        assert_eq!(config.listen.len(), 2);
    }

    #[test]
    fn variables_of_other_programs_and_empty_ones_are_ignored() {
        let variables = [
            ("JOURNAL_SERVICE_HOST", "10.0.0.1"),
            ("JOURNAL_PORT", "tcp://x"),
            ("JOURNAL_JOIN", ""),
        ];
        assert_eq!(
            load_with(&REQUIRED, &variables).unwrap().start,
            StartMode::Resume
        );
    }

    #[test]
    fn the_advertised_address_comes_from_the_initial_list() {
        let args = with_required(&[
            "--initial-cluster",
            "c=h3:7400,a=h1:7400,b=h2:7400",
            "--listen",
            "0.0.0.0:7400",
            "--allow-plaintext",
            "--cluster-token",
            "t",
        ]);
        let config = load(&args).unwrap();
        assert_eq!(config.advertise, "h1:7400");
        let StartMode::Form(initial) = config.start else {
            panic!("{:?}", config.start)
        };
        assert_eq!(initial.token, "t");
        assert_eq!(initial.members.keys().collect::<Vec<_>>(), ["a", "b", "c"]);
    }

    #[test]
    fn an_invalid_setting_is_refused_with_advice() {
        let tls = ["--ca-file", "ca", "--cert-file", "c", "--key-file", "k"];
        let table: &[(&[&str], &str)] = &[
            (
                &["--name", "a b"],
                "name: `a b` (flag --name): use 1 to 64 of a-z A-Z 0-9 - _ .",
            ),
            (
                &["--listen", "nonsense"],
                "listen: `nonsense` (flag --listen): write ip:port",
            ),
            (
                &["--listen", "10.0.0.1:7400"],
                "10.0.0.1:7400 is not loopback and there is no TLS",
            ),
            (
                &["--listen", "0.0.0.0:1", "--allow-plaintext"],
                "set advertise to the host:port",
            ),
            (
                &["--advertise", "host"],
                "advertise: `host` (flag --advertise): write host:port",
            ),
            (
                &["--entry-max", "5 parsecs"],
                "entry-max: `5 parsecs` (flag --entry-max): write bytes",
            ),
            (
                &["--entry-max", "17MiB", "--inflight-max", "64MiB"],
                "entry-max: it must lie between 1KiB and 16MiB",
            ),
            (
                &["--inflight-max", "1MiB"],
                "inflight-max: it must hold at least one entry",
            ),
            (
                &["--ring-size", "1KiB"],
                "ring-size: it must hold at least one entry",
            ),
            (
                &["--segment-size", "5MiB"],
                "segment-size: it must lie between twice entry-max and 4GiB",
            ),
            (
                &["--space-low", "110%"],
                "space-low: `110%` (flag --space-low): write bytes",
            ),
            (&["--disk-slow", "0s"], "disk-slow: it must be above zero"),
            (
                &["--heartbeat", "150ms"],
                "heartbeat: it must be a multiple of 200ms",
            ),
            (
                &["--heartbeat", "400ms"],
                "election-min: it must be at least twice heartbeat",
            ),
            (
                &["--election-max", "600ms"],
                "election-max: it must be at least 200ms above election-min",
            ),
            (
                &["--heartbeat", "200500us"],
                "heartbeat: it must be a multiple of 200ms",
            ),
            (
                &["--reload-interval", "0s"],
                "reload-interval: 0 would cause a busy loop",
            ),
            (
                &["--replace-after", "30ms"],
                "replace-after: `30ms` (flag --replace-after): write 2s to 1h",
            ),
            (
                &["--heartbeat", "fast"],
                "heartbeat: `fast` (flag --heartbeat): write a time",
            ),
            (
                &["--ca-file", "x"],
                "cert-file, key-file: TLS needs ca-file, cert-file and key-file together",
            ),
            (&tls, "tls-peer-names: name the certificates"),
            (
                &["--tls-peer-names", "x"],
                "tls-peer-names: there is no TLS",
            ),
            (
                &["--initial-cluster", "b=h:1"],
                "this node is called `a`, which is not among b",
            ),
            (&["--initial-cluster", "a=h:1,a=h:2"], "`a` is in it twice"),
            (
                &["--initial-cluster", "a=h:1,b=h:1"],
                "`b` and `a` have the same address h:1",
            ),
            (
                &["--initial-cluster", "a=h:1,b=h:2"],
                "initial-cluster: 2 nodes: start with 3 or 5 (or 1",
            ),
            (
                &["--initial-cluster", "a=h:1,b=h:2,c=h:3,d=h:4"],
                "initial-cluster: 4 nodes",
            ),
            (
                &["--initial-cluster", "a"],
                "initial-cluster: `a` (flag --initial-cluster): write name=host:port",
            ),
            (
                &["--initial-cluster", "a=h:1", "--join"],
                "join: a node either forms a cluster",
            ),
            (
                &["--initial-cluster", "a=h:1", "--advertise", "x:1"],
                "advertise: x:1, but initial-cluster says h:1",
            ),
            (
                &["--cluster-token", "t"],
                "cluster-token: it belongs to initial-cluster",
            ),
            (
                &["--log-format", "xml"],
                "log-format: `xml` (flag --log-format): write json or console",
            ),
            (
                &["--log-level", "inf=o=x"],
                "log-level: `inf=o=x` (flag --log-level)",
            ),
            (
                &["--join=perhaps"],
                "join: `perhaps` (flag --join): write true or false",
            ),
            (
                &["--config", "/nowhere/journal.toml"],
                "config: cannot read /nowhere/journal.toml",
            ),
        ];
        for (args, expected) in table {
            let error = load(&with_required_unless_named(args))
                .expect_err(expected)
                .to_string();
            assert!(error.contains(expected), "{args:?} gave: {error}");
        }
    }

    fn with_required_unless_named<'a>(args: &[&'a str]) -> Vec<&'a str> {
        let named = args.contains(&"--name");
        let required = if named { &REQUIRED[2..] } else { &REQUIRED[..] };
        required.iter().chain(args).copied().collect()
    }

    #[test]
    fn missing_and_invalid_settings_are_reported_together() {
        let error = load(&["--heartbeat", "x", "--ring-size", "y"])
            .unwrap_err()
            .to_string();
        for part in [
            "4 problem(s)",
            "name: it is not set",
            "data-dir: it is not set",
            "heartbeat:",
            "ring-size:",
        ] {
            assert!(error.contains(part), "{part} is not in: {error}");
        }
    }

    #[test]
    fn a_problem_names_the_variable_or_the_file_it_came_from() {
        let error = load_with(&REQUIRED, &[("JOURNAL_ENTRY_MAX", "x")])
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("entry-max: `x` (JOURNAL_ENTRY_MAX)"),
            "{error}"
        );

        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("j.toml");
        let check = |text: &str, expected: &str| {
            std::fs::write(&file, text).unwrap();
            let error = load(&with_required(&["--config", file.to_str().unwrap()]))
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{text} gave: {error}");
        };
        check(
            "entry-max = \"x\"",
            &format!("entry-max: `x` ({})", file.display()),
        );
        check(
            "entry_max = \"1MiB\"",
            "`entry_max` is not a setting; did you mean `entry-max`?",
        );
        check("colour = 1", "`colour` is not a setting; --help lists them");
        check("listen = ", "is not TOML");
        check(
            "name = 1979-05-27",
            "name: write a text, a number, true or false, or a list of texts",
        );
    }

    #[test]
    fn unknown_flags_and_help_are_usage_errors() {
        assert!(matches!(
            load(&["--colour", "red"]),
            Err(ConfigLoadError::Usage(_))
        ));
        let Err(ConfigLoadError::Usage(help)) = load(&["--help"]) else {
            panic!("no help")
        };
        let help = help.to_string();
        for setting in settings::SETTINGS {
            assert!(
                help.contains(&format!("--{}", setting.name)),
                "--{} is not in the help",
                setting.name
            );
            let variable = settings::variable(setting.name);
            assert!(help.contains(&variable), "{variable} is not in the help");
        }
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        assert_eq!(
            journal_service::command_line::help_faults(&command()),
            [""; 0]
        );
    }

    /// The documented file must name every setting, with its default, and be a configuration that
    /// works.
    #[test]
    fn the_example_file_names_every_setting_and_is_valid() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/journal.example.toml");
        let text = std::fs::read_to_string(&path).unwrap();
        let mut uncommented = String::new();
        for line in text.lines() {
            // `#key = value` is a setting that is commented out; `# words` is prose.
            let line = match line.strip_prefix('#') {
                Some(rest) if !rest.starts_with(' ') => rest,
                _ => line,
            };
            uncommented.push_str(line);
            uncommented.push('\n');
        }
        let table: toml::Table = uncommented.parse().unwrap();
        for setting in settings::SETTINGS
            .iter()
            .filter(|setting| setting.name != "config")
        {
            assert!(
                table.contains_key(setting.name),
                "{} is not in {}",
                setting.name,
                path.display()
            );
            if !setting.default.is_empty() && text.contains(&format!("#{} = ", setting.name)) {
                let line = format!("#{} = \"{}\"\n", setting.name, setting.default);
                assert!(text.contains(&line), "{line} is not in {}", path.display());
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("journal.toml");
        // The example shows both `initial-cluster` and `join`, but a node may use only one of them.
        // So turn `join` off.
        std::fs::write(&file, uncommented.replace("join = true", "join = false")).unwrap();
        load(&["--config", file.to_str().unwrap()]).unwrap();
        std::fs::write(&file, &text).unwrap();
        load(&["--config", file.to_str().unwrap()]).expect("the example as it stands");
    }
}
