//! The adapter's configuration: read once, from flags, environment variables or a file, and checked
//! as a whole.
//!
//! Names, defaults and spellings are etcd's wherever etcd has the flag, so that a command line or
//! manifest for etcd works here, too. All problems are reported together, each with what to change.
//! Nothing outside this module reads the environment.

mod auth;
mod commands;
mod file;
mod flags;
pub mod kind;
mod memory;
mod peers;
mod tls;
mod values;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcd_http2::connection::TransportSettings;
use etcd_replica::config::{
    ABSENCE_MAX, CHECKPOINT_AGE_MAX, CHECKPOINT_EVERY, CHECKPOINT_IDLE, FORGET_AFTER,
    QUOTA_DEFAULT, ReplicaConfig, SILENT_MAX,
};
use etcd_replica::process::store_space::{self, FileSystemSharing};
use etcd_state::kind::ObjectKind;

pub use auth::{AuthConfig, TokenKind};
use clap::ArgMatches;
pub use commands::JournalFlags;
pub use etcd_replica::config::{
    AutoCompaction, JournalConfig, JournalSource, OwnNodeConfig, ReplicaLimits,
};
pub use file::{load as load_yaml, parse as parse_file};
pub use flags::{ETCD_FLAGS, FLAGS, command, with_two_dashes};
use journal_client::tls::{ServerTlsFiles, TlsIdentity};
use journal_service::log::{LogOutput, LoggingConfig};
pub use journal_service::settings::ConfigLoadError;
use journal_service::settings::{GivenValues, environment};
pub use memory::machine_memory;
pub use peers::{PeerConfig, UnsafePeerReason};
use proto::{JournalName, Position};
pub use tls::SelfSignedCertificate;
pub use values::{AddressExposure, SocketAddress, Url, url};

/// How long a guest keeps its connection (`front/guests.rs`). A static pod needs about as long for
/// an upgrade. If the guest's own adapter is still down then, the guest only connects here again.
const GUESTS_STAY: Duration = Duration::from_secs(60);
/// The etcd version that this adapter reports to clients.
pub const VERSION: &str = "3.7.3";
/// The etcd storage version that this adapter reports to clients.
pub const STORAGE_VERSION: &str = "3.7.0";

/// The value of `watch-progress-notify-interval` when the flag is 0.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// gRPC's default keepalive interval and timeout. As in etcd, both defaults are used if either
/// `grpc-keepalive-interval` or `grpc-keepalive-timeout` is 0.
const KEEPALIVE: [Duration; 2] = [Duration::from_secs(2 * 3600), Duration::from_secs(20)];

/// Everything that an operator can configure.
#[derive(Debug, Clone)]
pub struct Config {
    // `ReplicaConfig` explains this first group of fields.
    pub name: String,
    pub data_dir: PathBuf,
    pub record_dir: Option<PathBuf>,
    pub file_system: FileSystemSharing,
    pub source: JournalSource,
    pub joins_existing: bool,
    pub node: Option<OwnNodeConfig>,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    pub limits: ReplicaLimits,
    pub compaction: AutoCompaction,
    pub auto_disarm: bool,
    pub checkpoint_tail_bytes: Option<u64>,
    pub checkpoint_every: Duration,
    pub checkpoint_idle: Duration,
    pub checkpoint_age_max: Duration,
    /// How long a guest keeps its connection. There is no flag for it.
    pub guests_stay: Duration,
    pub accept_replay: Option<Position>,
    pub silence: Duration,
    pub absence: Duration,
    pub forget_after: Duration,
    pub level: u32,
    pub level_wait: Duration,
    pub space: store_space::MeasureSpace,

    pub listen_client: Vec<Url>,
    pub listen_metrics: Vec<Url>,
    /// TLS of client connections.
    pub tls: Option<ServerTlsFiles>,
    /// The certificate of `--auto-tls`.
    pub self_signed: Option<SelfSignedCertificate>,
    /// How clients log in, once authentication is enabled.
    pub auth: AuthConfig,
    pub peers: PeerConfig,
    pub transport: TransportSettings,
    pub http: HttpConfig,
    pub progress_interval: Duration,
    pub prompt_progress: bool,
    /// Number of threads that serve connections. With 0, connections stay on the main thread.
    pub serving_threads: usize,
    pub log: LoggingConfig,
    /// Requests that take at least this long are logged.
    pub slow: Duration,
    /// Budget for memory that the process holds on behalf of clients, in bytes.
    pub memory_bytes: usize,
    /// The socket on which the service manager waits for readiness (systemd's `NOTIFY_SOCKET`).
    pub notify_socket: Option<String>,
    /// Whether the metrics include the duration of gRPC calls.
    pub extensive_metrics: bool,
    /// Flags and variables that were given but have no effect.
    pub ignored: Vec<String>,
    /// The text of the configuration file, if there is one.
    pub file: Option<String>,
}

/// Rules for HTTP requests other than gRPC calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpConfig {
    /// Whether the JSON gateway is served.
    pub gateway: bool,
    /// The allowed CORS origins. `*` allows all.
    pub origins: Vec<String>,
    /// The allowed `Host` values of requests without TLS. `*` allows all.
    pub hosts: Vec<String>,
}

/// The flags that select a journal, for subcommands that operate on one.
pub fn journal_flags() -> impl Iterator<Item = clap::Arg> {
    flags::FLAGS
        .iter()
        .filter(|flag| flag.name.starts_with("journal") || flag.name == "kind")
        .map(flags::arg)
}

impl Config {
    /// The directories to which the adapter writes.
    pub fn dirs(&self) -> Vec<PathBuf> {
        let dirs = [&self.data_dir].into_iter().chain(&self.record_dir);
        dirs.cloned().collect()
    }

    /// The kind whose journal this adapter serves. `None` for the main adapter.
    pub fn kind(&self) -> Option<ObjectKind> {
        self.source.kind()
    }

    /// The settings that the replica needs.
    pub fn replica(&self) -> ReplicaConfig {
        ReplicaConfig {
            name: self.name.clone(),
            data_dir: self.data_dir.clone(),
            record_dir: self.record_dir.clone(),
            file_system: self.file_system,
            source: self.source.clone(),
            joins_existing: self.joins_existing,
            node: self.node,
            client_urls: self.client_urls.clone(),
            peer_urls: self.peer_urls.clone(),
            limits: self.limits,
            compaction: self.compaction,
            auto_disarm: self.auto_disarm,
            checkpoint_tail_bytes: self.checkpoint_tail_bytes,
            checkpoint_every: self.checkpoint_every,
            checkpoint_idle: self.checkpoint_idle,
            checkpoint_age_max: self.checkpoint_age_max,
            accept_replay: self.accept_replay,
            silence: self.silence,
            absence: self.absence,
            forget_after: self.forget_after,
            level: self.level,
            level_wait: self.level_wait,
            space: self.space,
            listens_for_peers: !self.peers.listen.is_empty(),
        }
    }

    /// The configuration of an adapter that connects to no journal cluster, because the caller
    /// supplies the journal.
    pub fn ephemeral(flags: impl IntoIterator<Item = String>) -> Result<Config, ConfigLoadError> {
        let args = ["etcd-adapter", "--ephemeral"]
            .map(String::from)
            .into_iter()
            .chain(flags);
        // Disable checkpoints, because this adapter has nowhere to store them.
        Ok(Config {
            checkpoint_tail_bytes: None,
            ..Config::load(args, BTreeMap::new())?
        })
    }

    /// Loads the configuration from a parsed [`command`] and this process's environment.
    pub fn from_matches(matches: &ArgMatches) -> Result<Config, ConfigLoadError> {
        build(matches, &environment())
    }

    /// Loads the configuration from these arguments (the program's name first) and this process's
    /// environment.
    pub fn from_process(
        args: impl IntoIterator<Item = OsString>,
    ) -> Result<Config, ConfigLoadError> {
        Config::load(args, environment())
    }

    /// Loads the configuration from these arguments (the program's name first) and environment
    /// variables.
    pub fn load(
        args: impl IntoIterator<Item = impl Into<OsString>>,
        environment: BTreeMap<String, String>,
    ) -> Result<Config, ConfigLoadError> {
        let matches =
            command().try_get_matches_from(args.into_iter().map(|arg| with_two_dashes(arg.into())));
        build(&matches.map_err(ConfigLoadError::Usage)?, &environment)
    }
}

/// Finds the path of this program, given the name under which it was started. The supervisor starts
/// each adapter process from this path. Symbolic links stay unresolved, so that the next adapter
/// process runs the new program if an upgrade has changed a link.
pub fn program(name: &Path) -> io::Result<PathBuf> {
    program_in(&std::env::var_os("PATH").unwrap_or_default(), name)
}

/// Skips the relative entries of `path`. An empty `PATH` has one, and another user may have put files
/// into the working directory.
fn program_in(path: &OsStr, name: &Path) -> io::Result<PathBuf> {
    if name.components().count() > 1 {
        return std::path::absolute(name);
    }
    let mut places = std::env::split_paths(path).map(|place| place.join(name));
    places
        .find(|place| place.is_absolute() && place.is_file())
        .map_or_else(std::env::current_exe, Ok)
}

fn build(
    matches: &ArgMatches,
    environment: &BTreeMap<String, String>,
) -> Result<Config, ConfigLoadError> {
    let (mut given, file) = flags::collect(matches, environment);
    let g = &mut given;
    let name = g.text("name").unwrap_or_default().to_owned();
    // An adapter announces its name in a `Hello` entry, and resends that entry until it takes
    // effect. With an empty name it would resend forever, because apply refuses such a `Hello`.
    if name.is_empty() && g.is_given("name") {
        g.problems.push("name: it must not be empty".into());
    }
    let kind = kind::parse(g);
    if let Some(kind) = kind {
        kind::move_ports(g, kind);
    }
    let own_dir = |main: &str| match kind {
        Some(kind) => PathBuf::from(kind::path_of(main, kind)),
        None => PathBuf::from(main),
    };
    let data_dir = own_dir(g.text("data-dir").unwrap_or(&format!("{name}.etcd")));
    let limits = build_limits(g);
    let transport = build_transport(g);
    let any = |text: &str| Ok(text.to_owned());
    let http = HttpConfig {
        gateway: g
            .get("enable-grpc-gateway", values::boolean)
            .unwrap_or(true),
        origins: g.list("cors", any),
        hosts: g.list("host-whitelist", any),
    };
    let progress_interval = match g.get("watch-progress-notify-interval", values::duration) {
        None | Some(Duration::ZERO) => PROGRESS_INTERVAL,
        Some(interval) => interval,
    };
    if progress_interval < Duration::from_millis(100) {
        g.problems
            .push("watch-progress-notify-interval: it must be at least 100ms".into());
    }
    let slow = g.get("warning-unary-request-duration", values::duration);
    let source = build_source(g, kind);
    // Off by default with `--ephemeral`, which serves the tests of Kubernetes. Some of them expect
    // etcd's timing.
    let prompt_progress = g.get("prompt-progress", values::boolean).unwrap_or(true)
        && (g.is_given("prompt-progress") || !matches!(source, JournalSource::Ephemeral));
    let mut listen_client = g.list("listen-client-urls", values::url);
    listen_client.extend(g.list("listen-client-http-urls", values::url));
    if listen_client.is_empty() && g.problems.is_empty() {
        g.problems
            .push("listen-client-urls: name at least one".into());
    }
    let listen_metrics = g.list("listen-metrics-urls", values::url);
    let listeners = [&listen_client[..], &listen_metrics[..]].concat();
    let self_signed = tls::self_signed(g, "", &data_dir.join("fixtures/client"), &listeners);
    let tls = tls::build(g, listeners.iter().any(|url| url.tls), self_signed.as_ref());
    let options = tls
        .as_ref()
        .map(|tls| tls.options.clone())
        .unwrap_or_default();
    let advertised = g.list("initial-advertise-peer-urls", values::url);
    let local_address = build_local_address(g, &advertised);
    let context = peers::PeerConfigContext {
        name: &name,
        data_dir: &data_dir,
        source: &source,
        clients: &listen_client,
        options,
        local_address,
    };
    let peers = peers::build(g, context);
    if g.is_given("listen-client-urls") && !g.is_given("advertise-client-urls") {
        g.problems
            .push("advertise-client-urls: it is required when listen-client-urls is set".into());
    }
    let texts = |urls: Vec<Url>| urls.into_iter().map(|url| url.text).collect();
    let config = Config {
        client_urls: texts(g.list("advertise-client-urls", values::url)),
        peer_urls: texts(advertised),
        auth: auth::build(g),
        compaction: build_compaction(g),
        auto_disarm: g.get("auto-disarm", values::boolean).unwrap_or(false),
        checkpoint_tail_bytes: g
            .get("checkpoint-tail-bytes", values::size)
            .filter(|bytes| *bytes > 0),
        checkpoint_every: CHECKPOINT_EVERY,
        checkpoint_idle: CHECKPOINT_IDLE,
        checkpoint_age_max: CHECKPOINT_AGE_MAX,
        guests_stay: GUESTS_STAY,
        joins_existing: g
            .get("initial-cluster-state", |text| match text {
                "new" | "existing" => Ok(text == "existing"),
                _ => Err("write new or existing".into()),
            })
            .unwrap_or(false),
        node: None,
        accept_replay: g.get("accept-replay", values::number).map(Position),
        prompt_progress,
        serving_threads: g
            .get("serving-threads", values::number)
            .unwrap_or_else(threads_by_cores),
        log: LoggingConfig {
            level: g.get("log-level", log_level).unwrap_or_default(),
            json: g
                .get("log-format", journal_service::log::is_json)
                .unwrap_or_default(),
            outputs: g.list("log-outputs", log_output),
        },
        slow: slow
            .filter(|slow| !slow.is_zero())
            .unwrap_or(etcd_replica::metrics::slow_requests::TOO_LONG),
        silence: SILENT_MAX,
        absence: ABSENCE_MAX,
        forget_after: FORGET_AFTER,
        level: etcd_state::command::LEVEL,
        level_wait: journal_service::level::WAIT,
        memory_bytes: match g
            .get("max-client-memory-bytes", values::size)
            .unwrap_or_default()
        {
            0 => memory::for_clients(),
            bytes => bytes,
        },
        notify_socket: environment.get("NOTIFY_SOCKET").cloned(),
        space: store_space::measure,
        extensive_metrics: g.get("metrics", extensive).unwrap_or(false),
        name,
        data_dir,
        record_dir: g
            .text("record-dir")
            .filter(|dir| !dir.is_empty())
            .map(own_dir),
        file_system: FileSystemSharing::Own,
        source,
        listen_client,
        listen_metrics,
        tls,
        self_signed,
        peers,
        transport,
        http,
        limits,
        progress_interval,
        ignored: std::mem::take(&mut g.ignored),
        file,
    };
    given.finish(config)
}

/// With the gate `SetMemberLocalAddr`, etcd connects to peers from its first advertised IP address
/// that is not loopback.
fn build_local_address(g: &mut GivenValues, advertised: &[Url]) -> Option<IpAddr> {
    let gates: BTreeMap<String, bool> = g.list("feature-gates", feature_gate).into_iter().collect();
    let is_on = gates.get("SetMemberLocalAddr").or(gates.get("AllAlpha")) == Some(&true);
    advertised
        .iter()
        .filter_map(Url::ip)
        .find(|ip| is_on && !ip.is_loopback() && !ip.is_unspecified())
}

fn build_transport(g: &mut GivenValues) -> TransportSettings {
    let keepalive = ["grpc-keepalive-interval", "grpc-keepalive-timeout"]
        .map(|name| g.get(name, values::duration).unwrap_or_default());
    let [keepalive_interval, keepalive_timeout] = if keepalive.contains(&Duration::ZERO) {
        KEEPALIVE
    } else {
        keepalive
    };
    // 0 means no limit, as with etcd. A value of 2^30 or more also means no limit, because a
    // connection cannot exceed 2^30 streams anyway: stream ids have 31 bits, and clients use only
    // the odd ones.
    let concurrent_streams = g
        .get("max-concurrent-streams", values::number)
        .filter(|most| (1..1 << 30).contains(most));
    let keepalive_min_time = g
        .get("grpc-keepalive-min-time", values::duration)
        .unwrap_or_default();
    TransportSettings {
        concurrent_streams,
        keepalive_min_time,
        keepalive_interval,
        keepalive_timeout,
    }
}

fn build_limits(g: &mut GivenValues) -> ReplicaLimits {
    let quota: i64 = g
        .get("quota-backend-bytes", |text| {
            values::number(text).or_else(|_| values::size(text))
        })
        .unwrap_or_default();
    let limits = ReplicaLimits {
        request_bytes: g.get("max-request-bytes", values::size).unwrap_or_default(),
        txn_ops: g.get("max-txn-ops", values::number).unwrap_or_default(),
        quota_bytes: match quota {
            0 => Some(QUOTA_DEFAULT),
            quota => u64::try_from(quota).ok(),
        },
        learners: g.get("max-learners", values::number).unwrap_or_default(),
        strict_members: g
            .get("strict-reconfig-check", values::boolean)
            .unwrap_or(true),
        election_timeout: g
            .get("election-timeout", values::millis)
            .unwrap_or_default(),
    };
    let permitted = Duration::from_millis(10)..=Duration::from_secs(50);
    if g.problems.is_empty() && !permitted.contains(&limits.election_timeout) {
        g.problems
            .push("election-timeout: it must lie between 10 and 50000 milliseconds".into());
    }
    limits
}

fn build_source(g: &mut GivenValues, kind: Option<ObjectKind>) -> JournalSource {
    let ephemeral = g.get("ephemeral", values::boolean).unwrap_or(false);
    let no_fsync = g.get("unsafe-no-fsync", values::boolean).unwrap_or(false);
    if ephemeral {
        // The variable is no conflict, because operators export it for the tool `journal`.
        if g.text("journal-endpoints").is_some()
            && g.place("journal-endpoints") != Some("JOURNAL_ENDPOINTS")
        {
            g.problems.push(
                "ephemeral: cannot be combined with journal-endpoints: drop one of the two".into(),
            );
        }
        if kind.is_some() {
            g.problems
                .push("ephemeral: cannot be combined with kind: drop one of the two".into());
        }
        return JournalSource::Ephemeral;
    }
    if no_fsync {
        g.problems.push(
            "unsafe-no-fsync: the journal decides when to sync: drop this flag, or use --ephemeral, which keeps no data"
                .into(),
        );
    }
    JournalSource::Cluster(build_journal(
        g,
        kind,
        ", or use --ephemeral to run without them",
    ))
}

/// `otherwise` completes the advice that is given if no node is named.
fn build_journal(g: &mut GivenValues, kind: Option<ObjectKind>, otherwise: &str) -> JournalConfig {
    let endpoints = g.list("journal-endpoints", values::address);
    if endpoints.is_empty() {
        g.problems.push(format!(
            "journal-endpoints: list the journal's nodes (host:port,...){otherwise}"
        ));
    }
    let parse = |text: &str| {
        text.parse::<JournalName>()
            .map_err(|error| error.to_string())
    };
    let main_name = g
        .get("journal", parse)
        .unwrap_or_else(|| "kubernetes".parse().expect("a valid journal name"));
    let name = match kind.map(|kind| kind::journal_of(&main_name, kind)) {
        Some(Ok(name)) => name,
        Some(Err(why)) => {
            g.problems.push(format!("kind: {why}"));
            main_name.clone()
        }
        None => main_name.clone(),
    };
    let ca = g.text("journal-ca-file").map(PathBuf::from);
    let cert = g.text("journal-cert-file").map(PathBuf::from);
    let key = g.text("journal-key-file").map(PathBuf::from);
    let identity = match (cert, key) {
        (Some(cert), Some(key)) => Some(TlsIdentity { cert, key }),
        (None, None) => None,
        _ => {
            g.problems
                .push("journal-cert-file: it must be set together with journal-key-file".into());
            None
        }
    };
    if ca.is_none() && identity.is_some() {
        g.problems
            .push("journal-ca-file: it is required when journal-cert-file is set".into());
    }
    let server_name = g.text("journal-server-name").map(str::to_owned);
    JournalConfig {
        name,
        main_name,
        kind,
        endpoints,
        tls: ca.map(|ca| journal_client::TlsFiles {
            ca,
            identity,
            server_name,
        }),
        allow_plaintext: g
            .get("journal-allow-plaintext", values::boolean)
            .unwrap_or(false),
    }
}

fn build_compaction(g: &mut GivenValues) -> AutoCompaction {
    let periodic = g.get("auto-compaction-mode", |text| match text {
        "periodic" => Ok(true),
        "revision" => Ok(false),
        _ => Err("write periodic or revision".into()),
    });
    let retention = g.get("auto-compaction-retention", |text| match periodic {
        Some(false) => values::number(text).map(AutoCompaction::Revisions),
        // A bare number means hours.
        _ => match text.parse::<u64>() {
            Ok(hours) => Ok(AutoCompaction::Periodic(Duration::from_secs(
                hours.saturating_mul(3600),
            ))),
            Err(_) => values::duration(text).map(AutoCompaction::Periodic),
        },
    });
    match retention {
        None | Some(AutoCompaction::Revisions(..=0) | AutoCompaction::Periodic(Duration::ZERO)) => {
            AutoCompaction::Off
        }
        Some(retention) => retention,
    }
}

fn threads_by_cores() -> usize {
    match std::thread::available_parallelism().map_or(1, usize::from) {
        cores @ 0..=2 => cores,
        cores => (cores / 2).min(8),
    }
}

fn log_level(text: &str) -> Result<String, String> {
    match text.to_ascii_lowercase().as_str() {
        level @ ("debug" | "info" | "warn" | "error") => Ok(level.into()),
        "dpanic" | "panic" | "fatal" => Ok("error".into()),
        // Pass on a filter that sets levels for single modules, such as `info,crate::watch=debug`.
        _ if text.contains('=') => Ok(text.into()),
        _ => Err("write debug, info, warn, error, panic or fatal".into()),
    }
}

fn log_output(text: &str) -> Result<LogOutput, String> {
    Ok(match text {
        // `systemd/journal` means stderr too, because systemd sends a unit's stderr to its own log
        // (journald).
        "default" | "stderr" | "systemd/journal" => LogOutput::Stderr,
        "stdout" => LogOutput::Stdout,
        path => LogOutput::File(path.into()),
    })
}

fn extensive(text: &str) -> Result<bool, String> {
    match text {
        "basic" => Ok(false),
        "extensive" => Ok(true),
        _ => Err("write basic or extensive".into()),
    }
}

fn feature_gate(text: &str) -> Result<(String, bool), String> {
    const GATES: [&str; 10] = [
        "AllAlpha",
        "AllBeta",
        "CompactHashCheck",
        "FastLeaseKeepAlive",
        "InitialCorruptCheck",
        "LeaseCheckpoint",
        "LeaseCheckpointPersist",
        "PriorityRequest",
        "SetMemberLocalAddr",
        "StopGRPCServiceOnDefrag",
    ];
    let (name, value) = text
        .split_once('=')
        .ok_or("write NAME=true or NAME=false")?;
    let is_on = values::boolean(value)?;
    if GATES.contains(&name) || name == "TxnModeWriteWithSharedBuffer" {
        Ok((name.to_owned(), is_on))
    } else {
        Err("there is no such feature gate".into())
    }
}

#[cfg(test)]
mod tests;
