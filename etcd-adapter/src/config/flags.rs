//! All flags: etcd's, under etcd's names, and the adapter's own.
//!
//! Each etcd flag is in one of three lists. It is either used; or accepted with a warning, because it has no meaning
//! for an adapter, which has neither Raft nor bbolt; or refused, because pretending that it works would be dangerous.
//! Any other flag is an error.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::{Arg, Command};

/// A flag that has an effect.
pub struct Flag {
    heading: &'static str,
    pub name: &'static str,
    /// The placeholder for the value in the help text; empty for booleans.
    value: &'static str,
    default: &'static str,
    help: &'static str,
}

const fn flag(
    heading: &'static str,
    name: &'static str,
    value: &'static str,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag { heading, name, value, default, help }
}

const IDENTITY: &str = "Who this is";
const CLIENTS: &str = "Clients";
const JOURNAL: &str = "The journal";
const TLS: &str = "TLS towards clients";
const USERS: &str = "Users, once authentication is enabled";
const PEERS: &str = "Adapters of other machines, which serve this one's clients while it cannot";
const LIMITS: &str = "Limits";
const MAINTENANCE: &str = "Upkeep";
const LOGS: &str = "Logs and metrics";

/// The configuration file. If it is given, it replaces all other flags, except for those under [`JOURNAL`].
const FILE: &str = "config-file";

pub const FLAGS: &[Flag] = &[
    flag(IDENTITY, "name", "NAME", "default", "What people call this adapter; two must not have one name"),
    flag(IDENTITY, "data-dir", "DIR", "", "Where the store lives, on tmpfs best [default: NAME.etcd]"),
    flag(
        IDENTITY,
        "config-file",
        "FILE",
        "",
        "Flags by name, in YAML; beside it, only what is said about the journal counts",
    ),
    flag(
        JOURNAL,
        "journal-endpoints",
        "HOST:PORT,..",
        "",
        "Nodes of the journal; some are enough, the others are learnt",
    ),
    flag(JOURNAL, "journal", "NAME", "kubernetes", "The journal that this is a function of; created if absent"),
    flag(JOURNAL, "ephemeral", "", "", "Keep everything in this process and lose it with it: nothing to set up"),
    flag(JOURNAL, "unsafe-no-fsync", "", "", "Only with --ephemeral, which keeps nothing in any case"),
    flag(JOURNAL, "tail-from", "leader|nearest", "leader", "Which node entries are read from"),
    flag(JOURNAL, "journal-ca-file", "FILE", "", "Certificates of the authorities that nodes' certificates come from"),
    flag(JOURNAL, "journal-cert-file", "FILE", "", "This adapter's certificate towards the journal"),
    flag(JOURNAL, "journal-key-file", "FILE", "", "Its key"),
    flag(JOURNAL, "journal-server-name", "NAME", "", "The name that nodes' certificates bear, if not their host's"),
    flag(JOURNAL, "journal-allow-plaintext", "", "", "Talk to nodes on other machines without TLS"),
    flag(CLIENTS, "listen-client-urls", "URL,..", "http://localhost:2379", "http, https, unix or unixs"),
    flag(CLIENTS, "listen-client-http-urls", "URL,..", "", "Further addresses, which serve the same"),
    flag(CLIENTS, "listen-metrics-urls", "URL,..", "", "Further addresses, for health and metrics only"),
    flag(CLIENTS, "advertise-client-urls", "URL,..", "http://localhost:2379", "Where clients reach this adapter"),
    flag(CLIENTS, "max-concurrent-streams", "N", "10000", "Calls of one connection at a time; 0: any number"),
    flag(
        CLIENTS,
        "grpc-keepalive-min-time",
        "TIME",
        "5s",
        "A client that pings more often, and is told nothing meanwhile, is cut off; 0: none is",
    ),
    flag(CLIENTS, "grpc-keepalive-interval", "TIME", "2h", "Between pings of a silent client; 0: the default"),
    flag(CLIENTS, "grpc-keepalive-timeout", "TIME", "20s", "A client that answers no ping for so long is gone"),
    flag(CLIENTS, "enable-grpc-gateway", "", "true", "Serve the API as JSON over HTTP, too, at /v3/"),
    flag(CLIENTS, "cors", "ORIGIN,..", "*", "Origins whose web pages may read HTTP responses"),
    flag(CLIENTS, "host-whitelist", "HOST,..", "*", "Host names that HTTP requests without TLS may be for"),
    flag(
        CLIENTS,
        "serving-threads",
        "N",
        "",
        "Threads that serve connections; 0: the main thread does [default: by cores]",
    ),
    flag(CLIENTS, "watch-progress-notify-interval", "TIME", "5s", "Between progress messages to quiet watchers"),
    flag(
        CLIENTS,
        "prompt-progress",
        "",
        "true",
        "Tell watchers at once that nothing is missing when a list waits for it",
    ),
    flag(TLS, "cert-file", "FILE", "", "The certificate shown to clients"),
    flag(TLS, "key-file", "FILE", "", "Its key"),
    flag(TLS, "client-cert-auth", "", "", "Clients must show a certificate"),
    flag(TLS, "trusted-ca-file", "FILE", "", "Certificates of the authorities that clients' certificates come from"),
    flag(TLS, "client-crl-file", "FILE", "", "What those authorities have revoked: lists in PEM, or one in DER"),
    flag(
        TLS,
        "client-cert-allowed-hostname",
        "NAME,..",
        "",
        "Names and IP addresses, of which a client's certificate must bear one [default: any]",
    ),
    // etcd has the next setting only in its configuration file, not as a flag.
    flag(TLS, "client-cert-allowed-cn", "NAME,..", "", "The same for common names [default: any]"),
    flag(TLS, "tls-min-version", "TLS1.2|TLS1.3", "TLS1.2", "The oldest version that is spoken"),
    flag(TLS, "tls-max-version", "TLS1.2|TLS1.3", "", "The newest [default: all that is known]"),
    flag(TLS, "cipher-suites", "NAME,..", "", "Ciphers of TLS1.2, by etcd's names [default: all]"),
    flag(
        USERS,
        "auth-token",
        "simple|jwt,..",
        "simple",
        "What clients get for their password; jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=10m: signed tokens",
    ),
    flag(USERS, "auth-token-ttl", "SECONDS", "300", "How long a simple token lives that is not used"),
    flag(USERS, "bcrypt-cost", "4..31", "10", "What it takes to guess a password: each step doubles it"),
    flag(
        PEERS,
        "listen-peer-urls",
        "URL,..",
        "",
        "http or https, where this adapter serves clients of others [default: it serves none]",
    ),
    flag(
        PEERS,
        "initial-advertise-peer-urls",
        "URL,..",
        "http://localhost:2380",
        "Where others find that, and what MemberList says of this adapter",
    ),
    flag(
        PEERS,
        "initial-cluster",
        "NAME=URL,..",
        "",
        "Others to ask before the journal has told who there is; it matters where the data directory is empty",
    ),
    flag(PEERS, "peer-cert-file", "FILE", "", "The certificate for connections in both directions"),
    flag(PEERS, "peer-key-file", "FILE", "", "Its key"),
    flag(PEERS, "peer-trusted-ca-file", "FILE", "", "Certificates of the authorities that theirs come from"),
    flag(PEERS, "peer-client-cert-auth", "", "", "It is always so where there is TLS: all show certificates"),
    flag(PEERS, "peer-crl-file", "FILE", "", "What those authorities have revoked"),
    flag(
        PEERS,
        "peer-cert-allowed-hostname",
        "NAME,..",
        "",
        "Names and IP addresses, of which a caller's certificate must bear one [default: any]",
    ),
    flag(PEERS, "peer-cert-allowed-cn", "NAME,..", "", "The same for common names [default: any]"),
    flag(LIMITS, "max-request-bytes", "BYTES", "1572864", "The largest request"),
    flag(
        LIMITS,
        "max-client-memory-bytes",
        "BYTES",
        "0",
        "What requests, answers and watches may hold together; 0: a quarter of the memory",
    ),
    flag(LIMITS, "max-txn-ops", "N", "128", "Operations in one transaction"),
    flag(LIMITS, "quota-backend-bytes", "BYTES", "0", "Logical size at which writes end; 0: 2 GiB, negative: never"),
    flag(LIMITS, "max-learners", "N", "1", "Members that may be learners"),
    flag(LIMITS, "strict-reconfig-check", "", "true", "Add no member that votes while too few of them have begun"),
    flag(
        LIMITS,
        "election-timeout",
        "MS",
        "1000",
        "As etcd derives it: the least TTL of a lease, and how long requests wait",
    ),
    flag(MAINTENANCE, "auto-compaction-mode", "periodic|revision", "periodic", "What auto-compaction-retention counts"),
    flag(MAINTENANCE, "auto-compaction-retention", "TIME|N", "0", "What automatic compaction leaves; 0: it is off"),
    flag(MAINTENANCE, "auto-disarm", "", "", "End a NOSPACE alarm once there is space again"),
    flag(
        MAINTENANCE,
        "checkpoint-tail-bytes",
        "BYTES",
        "67108864",
        "Least growth of the journal between two checkpoints. With less, the journal's disks are written more often; with \
         more, they hold more and starts take longer. 0: this adapter writes none",
    ),
    flag(
        MAINTENANCE,
        "accept-replay",
        "POSITION",
        "",
        "Go on with a replay that differs there from what adapters had; the log names the position",
    ),
    flag(MAINTENANCE, "feature-gates", "NAME=BOOL,..", "", "etcd's names are known; none changes anything here"),
    flag(LOGS, "log-level", "LEVEL", "info", "debug, info, warn, error, panic or fatal"),
    flag(LOGS, "log-format", "json|console", "json", "How lines are written"),
    flag(LOGS, "log-outputs", "PLACE,..", "default", "Where to: stderr, which is the default, stdout, or files"),
    flag(LOGS, "warning-unary-request-duration", "TIME", "300ms", "Requests that take longer are told of"),
    flag(LOGS, "metrics", "basic|extensive", "basic", "extensive: how long each call took, too"),
];

/// Former names of flags, which older manifests still use.
const FORMER: &[(&str, &str)] = &[
    ("experimental-warning-unary-request-duration", "warning-unary-request-duration"),
    ("experimental-watch-progress-notify-interval", "watch-progress-notify-interval"),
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
    // The spelling in configuration files.
    "experimental-snapshot-catch-up-entries",
    "experimental-snapshot-catchup-entries",
    "experimental-warning-apply-duration",
    "heartbeat-interval",
    "initial-cluster-state",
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
    "self-signed-cert-validity",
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
    "peer-auto-tls",
    "peer-election-timeout",
    "peer-heartbeat-interval",
    "peer-skip-client-san-verification",
    "pre-vote",
    "retry-interval",
    // Only in configuration files.
    "skip-client-san-verification",
    "snapshot",
    "socket-reuse-address",
    "socket-reuse-port",
    "v",
    "vv",
];

const DISCOVERED: &str = "name the journal's nodes with --journal-endpoints";

/// Refused flags: the name, whether the flag may be given without a value, and advice on what to do instead.
const REFUSED: &[(&str, bool, &str)] = &[
    ("auto-tls", true, "make a certificate and name it with --cert-file and --key-file"),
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
    ("force-new-cluster", true, "an adapter owns nothing: recovery is the journal's (`journal repair`)"),
];

/// The values that were given, by flag, variable or file.
pub struct GivenValues {
    values: BTreeMap<&'static str, (String, String)>,
    /// Names of flags and variables that have no effect.
    pub ignored: Vec<String>,
    pub problems: Vec<String>,
    /// The text of the configuration file, if there is one.
    pub file: Option<String>,
}

impl Flag {
    pub fn arg(&self) -> Arg {
        let mut help = self.help.to_owned();
        if !self.default.is_empty() {
            help.push_str(&format!(" [default: {}]", self.default));
        }
        let arg = Arg::new(self.name).long(self.name).help(help).help_heading(self.heading);
        match self.value {
            "" => optional(arg).value_name("BOOL"),
            value => arg.value_name(value),
        }
    }
}

fn optional(arg: Arg) -> Arg {
    arg.num_args(0..=1).require_equals(true).default_missing_value("true")
}

fn command() -> Command {
    let hidden = |name: &'static str, alone: bool| {
        let arg = Arg::new(name).long(name).hide(true);
        if alone { optional(arg) } else { arg }
    };
    let ignored = IGNORED.iter().map(|name| hidden(name, false));
    let ignored_yes_or_no = IGNORED_YES_OR_NO.iter().map(|name| hidden(name, true));
    let refused = REFUSED.iter().map(|(name, alone, _)| hidden(name, *alone));
    let former = FORMER.iter().map(|(name, _)| hidden(name, false));
    Command::new("etcd-adapter")
        .about("An etcd that is a function of a journal")
        .after_help(
            "Every flag can also be set by a variable: ETCD_NAME for --name. Further flags of etcd's are accepted \
             and change nothing; a warning names them.",
        )
        .disable_version_flag(true)
        .arg(
            Arg::new("version")
                .long("version")
                .short('V')
                .action(clap::ArgAction::SetTrue)
                .help("Print which etcd this speaks as"),
        )
        .args_override_self(true)
        .args(FLAGS.iter().map(Flag::arg))
        .args(former)
        .args(ignored)
        .args(ignored_yes_or_no)
        .args(refused)
}

/// Turns `-name` into `--name`, because etcd accepts both.
fn with_two_dashes(arg: OsString) -> OsString {
    match arg.to_str() {
        Some(text) if text.len() > 2 && text.starts_with('-') && !text.starts_with("--") => format!("-{text}").into(),
        _ => arg,
    }
}

fn variable(name: &str) -> String {
    format!("ETCD_{}", name.to_uppercase().replace('-', "_"))
}

fn ignored() -> impl Iterator<Item = &'static str> {
    IGNORED.iter().chain(IGNORED_YES_OR_NO).copied()
}

fn known() -> impl Iterator<Item = &'static str> {
    let refused = REFUSED.iter().map(|(name, _, _)| *name);
    let former = FORMER.iter().map(|(name, _)| *name);
    FLAGS.iter().map(|flag| flag.name).chain(former).chain(ignored()).chain(refused)
}

/// The present name of a flag, and its former ones.
fn spellings(name: &'static str) -> impl Iterator<Item = &'static str> {
    let former = FORMER.iter().filter(move |(_, now)| *now == name).map(|(name, _)| *name);
    std::iter::once(name).chain(former)
}

fn is_known(name: &str) -> bool {
    known().any(|known| known == name)
}

impl GivenValues {
    /// Reads the command line (the program's name first) and the environment variables. `None` if the command line asks
    /// for the version.
    pub fn collect(
        args: impl IntoIterator<Item = OsString>,
        environment: &BTreeMap<String, String>,
    ) -> Result<Option<GivenValues>, clap::Error> {
        let matches = command().try_get_matches_from(args.into_iter().map(with_two_dashes))?;
        if matches.get_flag("version") {
            return Ok(None);
        }
        let mut given = GivenValues { values: BTreeMap::new(), ignored: Vec::new(), problems: Vec::new(), file: None };
        let by_flag = |name: &str| matches.try_get_one::<String>(name).ok().flatten().cloned();
        let path = by_flag(FILE).or_else(|| environment.get(&variable(FILE)).cloned()).filter(|path| !path.is_empty());
        let file = path.map(|path| given.read_file(&path));
        for flag in FLAGS {
            // As with etcd, a configuration file replaces flags and variables. Journal settings are the exception: they
            // still apply unless the file sets them, because files written for etcd name no journal.
            let is_replaced = file.as_ref().is_some_and(|file| flag.heading != JOURNAL || file.contains_key(flag.name));
            if is_replaced && flag.name != FILE && by_flag(flag.name).is_some() {
                given.ignored.push(format!("{} (the file counts)", flag.name));
            }
            let mut found = Vec::new();
            for name in spellings(flag.name) {
                let by_file = file.as_ref().and_then(|file| file.get(name));
                found.extend(by_file.map(|text| (text.clone(), format!("the file's {name}"))));
                if !is_replaced {
                    let by_variable = environment.get(&variable(name)).filter(|text| !text.is_empty());
                    found.extend(by_flag(name).map(|text| (text, format!("flag --{name}"))));
                    found.extend(by_variable.map(|text| (text.clone(), variable(name))));
                }
            }
            if let [(_, one), (_, other), ..] = &found[..] {
                given.problems.push(format!("{}: set by {one} and by {other}: drop one of the two", flag.name));
                continue;
            }
            let value = match found.pop() {
                Some(value) => value,
                None if !flag.default.is_empty() => (flag.default.to_owned(), "the default".to_owned()),
                None => continue,
            };
            given.values.insert(flag.name, value);
        }
        let text_of = |name: &str| match &file {
            Some(file) => file.get(name).cloned(),
            None => by_flag(name).or_else(|| environment.get(&variable(name)).cloned()),
        };
        given.ignored.extend(ignored().filter(|name| text_of(name).is_some()).map(str::to_owned));
        for (name, _, instead) in REFUSED {
            // As with etcd, a variable with an empty value counts as not set.
            if text_of(name).is_some_and(|text| !text.is_empty() && text != "false") {
                given.problems.push(format!("{name}: this is no flag of an adapter: {instead}"));
            }
        }
        let unknown = environment
            .keys()
            .filter(|name| name.starts_with("ETCD_") && !known().any(|known| variable(known) == **name));
        given.ignored.extend(unknown.cloned());
        Ok(Some(given))
    }

    fn read_file(&mut self, path: &str) -> BTreeMap<String, String> {
        let read = match std::fs::read_to_string(path) {
            Ok(text) => super::file::parse(self.file.insert(text)),
            Err(error) => Err(vec![format!("{FILE}: {path} cannot be read: {error}")]),
        };
        let values = read.unwrap_or_else(|problems| {
            self.problems.extend(problems);
            BTreeMap::new()
        });
        for name in values.keys().filter(|name| !is_known(name)) {
            self.problems.push(format!("{FILE}: there is no flag `{name}`"));
        }
        values
    }

    /// Whether this setting was given explicitly, rather than taken from the default.
    pub fn is_given(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|(_, place)| place != "the default")
    }

    pub fn text(&self, name: &'static str) -> Option<&str> {
        self.values.get(name).map(|(text, _)| text.trim()).filter(|text| !text.is_empty())
    }

    /// Parses one value. Records a problem if it cannot be parsed; returns `None` if it was not given.
    pub fn get<T>(&mut self, name: &'static str, parse: impl Fn(&str) -> Result<T, String>) -> Option<T> {
        let (text, place) = self.values.get(name)?;
        match parse(text.trim()) {
            Ok(value) => Some(value),
            Err(advice) => {
                self.problems.push(format!("{name}: `{text}` ({place}): {advice}"));
                None
            }
        }
    }

    pub fn list<T>(&mut self, name: &'static str, parse: impl Fn(&str) -> Result<T, String>) -> Vec<T> {
        let Some((text, place)) = self.values.get(name) else { return Vec::new() };
        let mut values = Vec::new();
        for text in text.split(',').map(str::trim).filter(|text| !text.is_empty()) {
            match parse(text) {
                Ok(value) => values.push(value),
                Err(advice) => self.problems.push(format!("{name}: `{text}` ({place}): {advice}")),
            }
        }
        values
    }
}
