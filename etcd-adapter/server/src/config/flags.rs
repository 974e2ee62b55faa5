//! All flags: etcd's, under etcd's names, and the adapter's own.
//!
//! Each etcd flag is used, ignored or refused. An ignored flag is accepted with a warning: it means
//! nothing here, because an adapter has neither Raft nor bbolt. A flag is refused if pretending
//! that it works would be dangerous. An unknown flag is an error.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::{Arg, ArgMatches, Command};
use journal_service::settings::{self, FlagDefinition, GivenValues, flag, switch};

const IDENTITY: &str = "This adapter";
const CLIENTS: &str = "Clients";
const JOURNAL: &str = "The journal";
const TLS: &str = "TLS for client connections";
const USERS: &str = "Users, once authentication is enabled";
const PEERS: &str =
    "Peers: adapters on other machines, which serve this adapter's clients during a failover";
const LIMITS: &str = "Limits";
const MAINTENANCE: &str = "Maintenance";
const LOGS: &str = "Logs and metrics";

/// The flag that names the configuration file. If a file is given, the file replaces all other
/// flags, except for those under [`JOURNAL`].
const FILE: &str = "config-file";

/// The flags of etcd 3.5.21, 3.6.5 and 3.7.3, one a line. A question mark after a name means that
/// the flag needs no value.
pub const ETCD_FLAGS: &str = include_str!("etcd-flags.txt");

pub const FLAGS: &[FlagDefinition] = &[
    flag(
        IDENTITY,
        "name",
        "NAME",
        "default",
        "The name of this adapter; must be unique among the journal's adapters",
    ),
    flag(
        IDENTITY,
        "data-dir",
        "DIR",
        "",
        "Directory of the local store, ideally on tmpfs [default: NAME.etcd]",
    ),
    flag(
        IDENTITY,
        "record-dir",
        "DIR",
        "",
        "Directory on a disk that remembers the cluster if --data-dir is lost",
    ),
    flag(
        IDENTITY,
        "initial-cluster-state",
        "new|existing",
        "new",
        "existing: never begin an empty cluster",
    ),
    flag(
        IDENTITY,
        "config-file",
        "FILE",
        "",
        "YAML file of settings; if it is given, all other flags are ignored, except those for the journal",
    ),
    flag(
        JOURNAL,
        "journal-endpoints",
        "HOST:PORT,..",
        "",
        "Addresses of the journal's nodes; a subset is enough, because the others are discovered",
    ),
    flag(
        JOURNAL,
        "journal",
        "NAME",
        "kubernetes",
        "The journal that holds the data; an adapter never makes it",
    ),
    flag(
        JOURNAL,
        "kind",
        "events|leases|pods",
        "",
        "Use the journal of this kind, JOURNAL-KIND; an adapter also appends -KIND to its directories, and adds 100, \
         200 or 300 to its ports",
    ),
    flag(
        JOURNAL,
        "ephemeral",
        "",
        "",
        "Run without journal nodes; all data is lost when the process exits",
    ),
    flag(
        JOURNAL,
        "unsafe-no-fsync",
        "",
        "",
        "Accepted only with --ephemeral, which never syncs anyway",
    ),
    flag(
        JOURNAL,
        "journal-ca-file",
        "FILE",
        "",
        "CA certificates for verifying the journal's nodes",
    ),
    flag(
        JOURNAL,
        "journal-cert-file",
        "FILE",
        "",
        "The certificate that this adapter presents to the journal",
    ),
    flag(
        JOURNAL,
        "journal-key-file",
        "FILE",
        "",
        "The private key of --journal-cert-file",
    ),
    flag(
        JOURNAL,
        "journal-server-name",
        "NAME",
        "",
        "Name to expect in the nodes' certificates [default: host name]",
    ),
    flag(
        JOURNAL,
        "journal-allow-plaintext",
        "",
        "",
        "Talk to nodes on other machines without TLS",
    ),
    flag(
        CLIENTS,
        "listen-client-urls",
        "URL,..",
        "http://localhost:2379",
        "http, https, unix or unixs",
    ),
    flag(
        CLIENTS,
        "listen-client-http-urls",
        "URL,..",
        "",
        "Further addresses, treated like --listen-client-urls",
    ),
    flag(
        CLIENTS,
        "listen-metrics-urls",
        "URL,..",
        "",
        "Further addresses, for health and metrics only",
    ),
    flag(
        CLIENTS,
        "advertise-client-urls",
        "URL,..",
        "http://localhost:2379",
        "Where clients reach this adapter",
    ),
    flag(
        CLIENTS,
        "max-concurrent-streams",
        "N",
        "0",
        "Maximum concurrent calls per connection; 0: no limit",
    ),
    flag(
        CLIENTS,
        "grpc-keepalive-min-time",
        "TIME",
        "5s",
        "Minimum interval between a client's pings while it receives nothing; faster clients are disconnected; 0: off",
    ),
    flag(
        CLIENTS,
        "grpc-keepalive-interval",
        "TIME",
        "2h",
        "Interval for pinging a silent client; 0: the default",
    ),
    flag(
        CLIENTS,
        "grpc-keepalive-timeout",
        "TIME",
        "20s",
        "Time for a client to answer a ping, or be disconnected",
    ),
    flag(
        CLIENTS,
        "enable-grpc-gateway",
        "",
        "true",
        "Serve the API as JSON over HTTP, too, at /v3/",
    ),
    flag(
        CLIENTS,
        "cors",
        "ORIGIN,..",
        "*",
        "Origins whose web pages may read HTTP responses",
    ),
    flag(
        CLIENTS,
        "host-whitelist",
        "HOST,..",
        "*",
        "Allowed Host headers of HTTP requests without TLS",
    ),
    flag(
        CLIENTS,
        "serving-threads",
        "N",
        "",
        "Number of threads that serve connections; 0: use the main thread [default: depends on the number of cores]",
    ),
    flag(
        CLIENTS,
        "watch-progress-notify-interval",
        "TIME",
        "5s",
        "Interval of progress notifications to idle watchers",
    ),
    flag(
        CLIENTS,
        "prompt-progress",
        "",
        "true",
        "Send a progress notification at once when a Kubernetes API server waits for its watch cache; \
         off by default with --ephemeral",
    ),
    flag(
        TLS,
        "cert-file",
        "FILE",
        "",
        "The certificate that this adapter presents to clients",
    ),
    flag(
        TLS,
        "key-file",
        "FILE",
        "",
        "The private key of --cert-file",
    ),
    flag(
        TLS,
        "auto-tls",
        "",
        "",
        "Without --cert-file, make a self-signed certificate in the data directory",
    ),
    flag(
        TLS,
        "self-signed-cert-validity",
        "YEARS",
        "1",
        "Lifetime of the certificates of --auto-tls and --peer-auto-tls",
    ),
    flag(
        TLS,
        "client-cert-auth",
        "",
        "",
        "Clients must present a certificate",
    ),
    flag(
        TLS,
        "trusted-ca-file",
        "FILE",
        "",
        "CA certificates for verifying clients",
    ),
    flag(
        TLS,
        "client-crl-file",
        "FILE",
        "",
        "Revocation lists for client certificates: several in PEM, or one in DER",
    ),
    flag(
        TLS,
        "client-cert-allowed-hostname",
        "NAME,..",
        "",
        "A client's certificate must contain one of these host names or IP addresses [default: any]",
    ),
    // etcd has the next setting only in its configuration file, not as a flag.
    flag(
        TLS,
        "client-cert-allowed-cn",
        "NAME,..",
        "",
        "Allowed common names of client certificates [default: any]",
    ),
    flag(
        TLS,
        "tls-min-version",
        "TLS1.2|TLS1.3",
        "TLS1.2",
        "The oldest TLS version to accept",
    ),
    flag(
        TLS,
        "tls-max-version",
        "TLS1.2|TLS1.3",
        "",
        "The newest TLS version to accept [default: TLS1.3]",
    ),
    flag(
        TLS,
        "cipher-suites",
        "NAME,..",
        "",
        "Ciphers of TLS1.2, by etcd's names [default: all]",
    ),
    flag(
        USERS,
        "auth-token",
        "simple|jwt,..",
        "simple",
        "The kind of auth token; for signed tokens: jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=10m",
    ),
    flag(
        USERS,
        "auth-token-ttl",
        "SECONDS",
        "300",
        "Time after which an unused simple token expires",
    ),
    flag(
        USERS,
        "bcrypt-cost",
        "4..31",
        "10",
        "Cost of password hashing; each step doubles the CPU time",
    ),
    flag(
        PEERS,
        "listen-peer-urls",
        "URL,..",
        "",
        "Addresses at which this adapter serves clients that its peers forward [default: none]",
    ),
    flag(
        PEERS,
        "initial-advertise-peer-urls",
        "URL,..",
        "http://localhost:2380",
        "The URLs at which peers reach this adapter; MemberList reports them",
    ),
    flag(
        PEERS,
        "initial-cluster",
        "NAME=URL,..",
        "",
        "Peers to use until the members have been read from the journal; needed only with an empty data directory",
    ),
    flag(
        PEERS,
        "peer-cert-file",
        "FILE",
        "",
        "The certificate for connections to and from peers",
    ),
    flag(
        PEERS,
        "peer-key-file",
        "FILE",
        "",
        "The private key of --peer-cert-file",
    ),
    flag(
        PEERS,
        "peer-auto-tls",
        "",
        "",
        "Without --peer-cert-file, make a self-signed certificate, which no peer checks",
    ),
    flag(
        PEERS,
        "peer-trusted-ca-file",
        "FILE",
        "",
        "CA certificates for verifying peers",
    ),
    flag(
        PEERS,
        "peer-client-cert-auth",
        "",
        "",
        "Use only peers with a certificate; --peer-trusted-ca-file implies it",
    ),
    flag(
        PEERS,
        "peer-crl-file",
        "FILE",
        "",
        "Revocation lists for peer certificates",
    ),
    flag(
        PEERS,
        "peer-cert-allowed-hostname",
        "NAME,..",
        "",
        "A connecting peer's certificate must contain one of these hosts [default: those of the members' peer URLs]",
    ),
    flag(
        PEERS,
        "peer-cert-allowed-cn",
        "NAME,..",
        "",
        "Admit peers by these common names instead of by their hosts",
    ),
    flag(
        LIMITS,
        "max-request-bytes",
        "BYTES",
        "1572864",
        "Maximum size of a request",
    ),
    flag(
        LIMITS,
        "max-client-memory-bytes",
        "BYTES",
        "0",
        "Memory budget for all requests, responses and watches; 0: a quarter of the machine's or container's memory",
    ),
    flag(
        LIMITS,
        "max-txn-ops",
        "N",
        "128",
        "Maximum number of operations in one transaction",
    ),
    flag(
        LIMITS,
        "quota-backend-bytes",
        "BYTES",
        "0",
        "Limit for the data's logical size; 0: 2 GiB, negative: none",
    ),
    flag(
        LIMITS,
        "max-learners",
        "N",
        "1",
        "Maximum number of learners",
    ),
    flag(
        LIMITS,
        "strict-reconfig-check",
        "",
        "true",
        "Refuse to add a voter while too few voters have started",
    ),
    flag(
        LIMITS,
        "election-timeout",
        "MS",
        "1000",
        "Determines the minimum lease TTL and the request timeout, by etcd's formulas",
    ),
    flag(
        MAINTENANCE,
        "auto-compaction-mode",
        "periodic|revision",
        "periodic",
        "The unit of auto-compaction-retention",
    ),
    flag(
        MAINTENANCE,
        "auto-compaction-retention",
        "TIME|N",
        "0",
        "History that automatic compaction keeps; 0: off",
    ),
    flag(
        MAINTENANCE,
        "auto-disarm",
        "",
        "",
        "Disarm a NOSPACE alarm once there is space again",
    ),
    flag(
        MAINTENANCE,
        "checkpoint-tail-bytes",
        "BYTES",
        "67108864",
        "Minimum growth of the journal between two checkpoints. A lower value writes more to the journal's disks; a \
         higher value needs more disk space and slows down starts. 0: this adapter writes no checkpoints",
    ),
    flag(
        MAINTENANCE,
        "accept-replay",
        "POSITION",
        "",
        "Continue a replay whose state hash differs from other adapters' at this position; the log names the position",
    ),
    flag(
        MAINTENANCE,
        "feature-gates",
        "NAME=BOOL,..",
        "",
        "etcd's gates; only SetMemberLocalAddr has an effect",
    ),
    flag(
        LOGS,
        "log-level",
        "LEVEL",
        "info",
        "debug, info, warn, error, panic or fatal",
    ),
    flag(
        LOGS,
        "log-format",
        "json|console",
        "json",
        "The format of log lines",
    ),
    flag(
        LOGS,
        "log-outputs",
        "PLACE,..",
        "default",
        "Where to log: stderr (same as default), stdout, or file paths",
    ),
    flag(
        LOGS,
        "warning-unary-request-duration",
        "TIME",
        "300ms",
        "Requests that take longer are logged",
    ),
    flag(
        LOGS,
        "metrics",
        "basic|extensive",
        "basic",
        "extensive adds histograms of gRPC call durations",
    ),
];

/// Pairs of a flag's former name and its present name. Older manifests still use the former names.
const FORMER: &[(&str, &str)] = &[
    (
        "experimental-warning-unary-request-duration",
        "warning-unary-request-duration",
    ),
    (
        "experimental-watch-progress-notify-interval",
        "watch-progress-notify-interval",
    ),
];

/// Flags that are accepted without effect.
const IGNORED: &[&str] = &[
    "backend-batch-interval",
    "backend-batch-limit",
    "backend-bbolt-freelist-type",
    "bootstrap-defrag-threshold-megabytes",
    "client-cert-file",
    "client-key-file",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "discovery-fallback",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "experimental-bootstrap-defrag-threshold-megabytes",
    "experimental-compact-hash-check-time",
    "experimental-compaction-batch-limit",
    "experimental-compaction-sleep-interval",
    "experimental-corrupt-check-time",
    "experimental-distributed-tracing-address",
    "experimental-distributed-tracing-instance-id",
    "experimental-distributed-tracing-sampling-rate",
    "experimental-distributed-tracing-service-name",
    "experimental-downgrade-check-time",
    "experimental-enable-v2v3",
    // Configuration files write `catch-up` in this name, whereas the flag has `catchup`.
    "experimental-snapshot-catch-up-entries",
    "experimental-snapshot-catchup-entries",
    "experimental-warning-apply-duration",
    "heartbeat-interval",
    "initial-cluster-token",
    "log-rotation-config-json",
    "logger",
    "max-snapshots",
    "max-wals",
    "peer-client-cert-file",
    "peer-client-key-file",
    "proxy",
    "proxy-dial-timeout",
    "proxy-failure-wait",
    "proxy-read-timeout",
    "proxy-refresh-interval",
    "proxy-write-timeout",
    "raft-read-timeout",
    "raft-write-timeout",
    "snapshot-catchup-entries",
    "snapshot-count",
    "v2-deprecation",
    "wal-dir",
    "warning-apply-duration",
];

/// Booleans that are accepted without effect, and may be given without a value.
const IGNORED_YES_OR_NO: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "enable-distributed-tracing",
    "enable-log-rotation",
    "enable-pprof",
    "enable-v2",
    "experimental-compact-hash-check-enabled",
    "experimental-enable-distributed-tracing",
    "experimental-enable-lease-checkpoint",
    "experimental-enable-lease-checkpoint-persist",
    "experimental-initial-corrupt-check",
    "experimental-memory-mlock",
    "experimental-peer-skip-client-san-verification",
    "experimental-stop-grpc-service-on-defrag",
    "experimental-txn-mode-write-with-shared-buffer",
    "force",
    "initial-election-tick-advance",
    "max-result-buffer",
    "max-retry-attempts",
    "memory-mlock",
    "peer-election-timeout",
    "peer-heartbeat-interval",
    "peer-skip-client-san-verification",
    "pre-vote",
    "retry-interval",
    // etcd has the next setting only in its configuration file, not as a flag.
    "skip-client-san-verification",
    "snapshot",
    "socket-reuse-address",
    "socket-reuse-port",
    "v",
    "vv",
];

const DISCOVERED: &str = "name the journal's nodes with --journal-endpoints";

/// Refused flags: the name, whether the flag may be given without a value, and advice on what to do
/// instead.
const REFUSED: &[(&str, bool, &str)] = &[
    ("discovery", false, DISCOVERED),
    ("discovery-cacert", false, DISCOVERED),
    ("discovery-cert", false, DISCOVERED),
    ("discovery-dial-timeout", false, DISCOVERED),
    ("discovery-endpoints", false, DISCOVERED),
    ("discovery-insecure-skip-tls-verify", true, DISCOVERED),
    ("discovery-insecure-transport", true, DISCOVERED),
    ("discovery-keepalive-time", false, DISCOVERED),
    ("discovery-keepalive-timeout", false, DISCOVERED),
    ("discovery-key", false, DISCOVERED),
    ("discovery-password", false, DISCOVERED),
    ("discovery-proxy", false, DISCOVERED),
    ("discovery-request-timeout", false, DISCOVERED),
    ("discovery-srv", false, DISCOVERED),
    ("discovery-srv-name", false, DISCOVERED),
    ("discovery-token", false, DISCOVERED),
    ("discovery-user", false, DISCOVERED),
    (
        "force-new-cluster",
        true,
        "an adapter has no durable state; recover the journal with `etcd-adapter recover`",
    ),
];

/// The flag for clap. The help names only the variables that do not follow etcd's rule.
pub fn arg(flag: &FlagDefinition) -> Arg {
    flag.arg(is_shared(flag.name).then(|| variable(flag.name)))
}

/// The command line of an adapter. Pass the arguments through [`with_two_dashes`].
pub fn command() -> Command {
    let hidden = |name: &'static str, alone: bool| {
        let arg = Arg::new(name).long(name).hide(true);
        if alone { switch(arg) } else { arg }
    };
    let ignored = IGNORED.iter().map(|name| hidden(name, false));
    let ignored_yes_or_no = IGNORED_YES_OR_NO.iter().map(|name| hidden(name, true));
    let refused = REFUSED.iter().map(|(name, alone, _)| hidden(name, *alone));
    let former = FORMER.iter().map(|(name, _)| hidden(name, false));
    Command::new("etcd-adapter")
        .about("An etcd server that computes its state from a journal")
        .disable_version_flag(true)
        .arg(
            Arg::new("version")
                .long("version")
                .short('V')
                .action(clap::ArgAction::SetTrue)
                .help("Print the version, and that of the etcd which it implements"),
        )
        .args_override_self(true)
        .args(FLAGS.iter().map(arg))
        .args(former)
        .args(ignored)
        .args(ignored_yes_or_no)
        .args(refused)
}

/// Turns `-name` into `--name`, because etcd accepts both.
pub fn with_two_dashes(arg: OsString) -> OsString {
    match arg.to_str() {
        Some(text) if text.len() > 2 && text.starts_with('-') && !text.starts_with("--") => {
            format!("-{text}").into()
        }
        _ => arg,
    }
}

/// Whether the tool `journal` has this flag too. Both programs then read the same variable.
fn is_shared(name: &str) -> bool {
    name.starts_with("journal-")
}

fn variable(name: &str) -> String {
    settings::variable(if is_shared(name) { "" } else { "ETCD_" }, name)
}

fn ignored() -> impl Iterator<Item = &'static str> {
    IGNORED.iter().chain(IGNORED_YES_OR_NO).copied()
}

fn known() -> impl Iterator<Item = &'static str> {
    let refused = REFUSED.iter().map(|(name, _, _)| *name);
    let former = FORMER.iter().map(|(name, _)| *name);
    FLAGS
        .iter()
        .map(|flag| flag.name)
        .chain(former)
        .chain(ignored())
        .chain(refused)
}

/// The present name of a flag, and its former ones.
fn spellings(name: &'static str) -> impl Iterator<Item = &'static str> {
    let former = FORMER
        .iter()
        .filter(move |(_, now)| *now == name)
        .map(|(name, _)| *name);
    std::iter::once(name).chain(former)
}

fn is_known(name: &str) -> bool {
    known().any(|known| known == name)
}

/// Reads the command line, the environment variables and the configuration file. Also returns the
/// text of that file.
pub fn collect(
    matches: &ArgMatches,
    environment: &BTreeMap<String, String>,
) -> (GivenValues, Option<String>) {
    let mut given = GivenValues::default();
    let by_flag = |name: &str| matches.try_get_one::<String>(name).ok().flatten().cloned();
    let path = by_flag(FILE)
        .or_else(|| environment.get(&variable(FILE)).cloned())
        .filter(|path| !path.is_empty());
    let (file_text, file) = path.map(|path| read_file(&mut given, &path)).unzip();
    for flag in FLAGS {
        // As with etcd, flags and variables are ignored if there is a configuration file. Journal
        // settings are the exception, because a file that was written for etcd names no journal. So
        // a journal flag or variable still counts, unless the file has the same setting.
        let is_replaced = file
            .as_ref()
            .is_some_and(|file| flag.heading != JOURNAL || file.contains_key(flag.name));
        if is_replaced && flag.name != FILE && by_flag(flag.name).is_some() {
            given
                .ignored
                .push(format!("{} (overridden by config-file)", flag.name));
        }
        let mut found = Vec::new();
        for name in spellings(flag.name) {
            let by_file = file.as_ref().and_then(|file| file.get(name));
            found.extend(by_file.map(|text| (text.clone(), format!("the file's {name}"))));
            if !is_replaced {
                let by_variable = environment
                    .get(&variable(name))
                    .filter(|text| !text.is_empty());
                // etcd refuses a flag beside its variable. For `journal`, the flag wins.
                let by_variable =
                    by_variable.filter(|_| !is_shared(name) || by_flag(name).is_none());
                found.extend(by_flag(name).map(|text| (text, format!("flag --{name}"))));
                found.extend(by_variable.map(|text| (text.clone(), variable(name))));
            }
        }
        if let [(_, one), (_, other), ..] = &found[..] {
            given.problems.push(format!(
                "{}: set by {one} and by {other}: drop one of the two",
                flag.name
            ));
            continue;
        }
        if let Some((text, place)) = found.pop() {
            given.set(flag, text, place);
        }
    }
    given.set_defaults(FLAGS);
    let text_of = |name: &str| match &file {
        Some(file) => file.get(name).cloned(),
        None => by_flag(name).or_else(|| environment.get(&variable(name)).cloned()),
    };
    given.ignored.extend(
        ignored()
            .filter(|name| text_of(name).is_some())
            .map(str::to_owned),
    );
    for (name, _, instead) in REFUSED {
        // As with etcd, a variable with an empty value counts as not set.
        if text_of(name).is_some_and(|text| !text.is_empty() && text != "false") {
            given.problems.push(format!(
                "{name}: an adapter does not support this flag: {instead}"
            ));
        }
    }
    let unknown = environment.keys().filter(|name| {
        name.starts_with("ETCD_") && !known().any(|known| variable(known) == **name)
    });
    given.ignored.extend(
        unknown
            .filter(|name| !is_service_link(name, environment))
            .cloned(),
    );
    (given, file_text)
}

/// Whether Kubernetes has set this variable. A Service named `etcd` puts `ETCD_SERVICE_HOST`,
/// `ETCD_PORT` and more into every pod of its namespace.
fn is_service_link(name: &str, environment: &BTreeMap<String, String>) -> bool {
    let services = environment
        .keys()
        .filter_map(|variable| variable.strip_suffix("_SERVICE_HOST"));
    let mut rests = services.filter_map(|service| name.strip_prefix(service));
    rests.any(|rest| rest.starts_with("_SERVICE_") || rest.starts_with("_PORT"))
}

/// The text of the configuration file, and its values.
fn read_file(given: &mut GivenValues, path: &str) -> (String, BTreeMap<String, String>) {
    let (read, text) = match std::fs::read_to_string(path) {
        Ok(text) => (super::file::parse(&text), text),
        Err(error) => (
            Err(vec![format!("{FILE}: {path} cannot be read: {error}")]),
            String::new(),
        ),
    };
    let values = read.unwrap_or_else(|problems| {
        given.problems.extend(problems);
        BTreeMap::new()
    });
    for name in values.keys().filter(|name| !is_known(name)) {
        given
            .problems
            .push(format!("{FILE}: there is no flag `{name}`"));
    }
    (text, values)
}
