//! The table of settings, and the layers in which they may be given: flag, variable, file, default.

use std::collections::BTreeMap;
use std::path::Path;

use clap::{ArgMatches, Command};
use journal_service::command_line::{completions, version};
use journal_service::settings::{self, FlagDefinition, GivenValues, flag};

const NODE: &str = "Node";
const CLUSTER: &str = "Cluster (read only while the data directory is empty)";
const SECURITY: &str = "Security";
const LOGS: &str = "Logs";
const LIMITS: &str = "Limits";
const DISK: &str = "Disk";
const TIMES: &str = "Times";

/// A setting named `data-dir`, for example, can be given as the flag `--data-dir`, as the variable
/// `JOURNAL_DATA_DIR`, or as the key `data-dir` in the file.
pub const SETTINGS: &[FlagDefinition] = &[
    flag(
        NODE,
        "config",
        "FILE",
        "",
        "A TOML file of settings; each key is a flag without the leading --",
    ),
    flag(NODE, "name", "NAME", "", "Display name of this node"),
    flag(
        NODE,
        "zone",
        "NAME",
        "",
        "Failure domain of this machine; no zone automatically gains a majority of votes",
    ),
    flag(
        NODE,
        "serving-threads",
        "N",
        "",
        "Number of threads that serve connections; 0: use the main thread [default: depends on the number of cores]",
    ),
    flag(
        NODE,
        "lead",
        "any|last",
        "any",
        "With `last`, this node leads only while no other voter can",
    ),
    flag(
        NODE,
        "data-dir",
        "DIR",
        "",
        "Directory for all durable data; two nodes must not share it",
    ),
    flag(
        NODE,
        "listen",
        "IP:PORT,...",
        "127.0.0.1:7400",
        "Addresses to listen on for clients and other nodes",
    ),
    flag(
        NODE,
        "advertise",
        "HOST:PORT",
        "",
        "Where others reach this node [default: its address in \
        --initial-cluster, else the first of --listen]",
    ),
    flag(
        NODE,
        "dial",
        "HOST:PORT=HOST:PORT,...",
        "",
        "Address overrides, for proxies and NAT: connects to the second address instead of the first",
    ),
    flag(
        NODE,
        "metrics-listen",
        "IP:PORT",
        "",
        "A second listener, without TLS, only for the status page, /metrics, /livez and /readyz",
    ),
    flag(
        CLUSTER,
        "initial-cluster",
        "NAME=HOST:PORT,...",
        "",
        "Forms a cluster of exactly these nodes; give each of them the same list",
    ),
    flag(
        CLUSTER,
        "cluster-token",
        "TEXT",
        "",
        "Distinguishes clusters that have the same --initial-cluster",
    ),
    flag(
        CLUSTER,
        "join",
        "",
        "",
        "Waits until this node is added to a running cluster (journal members add)",
    ),
    flag(
        SECURITY,
        "ca-file",
        "FILE",
        "",
        "Certificates of the authorities that sign clients and nodes (PEM)",
    ),
    flag(
        SECURITY,
        "cert-file",
        "FILE",
        "",
        "This node's certificate chain (PEM), used as a server and as a client",
    ),
    flag(
        SECURITY,
        "key-file",
        "FILE",
        "",
        "Private key of --cert-file (PEM)",
    ),
    flag(
        SECURITY,
        "tls-peer-names",
        "NAME,...",
        "",
        "Names in the certificates of this cluster's nodes; `*` \
        stands for any text",
    ),
    flag(
        SECURITY,
        "allow-plaintext",
        "",
        "",
        "Serves without TLS on addresses that are not loopback",
    ),
    flag(
        SECURITY,
        "rules",
        "FILE",
        "",
        "Access rules: who may append to, read, trim and administer which journals [default: no restrictions]",
    ),
    flag(
        LOGS,
        "log-level",
        "LEVEL",
        "info",
        "error, warn, info or debug; or directives for parts of the \
        program, separated by commas. The lines of openraft are off at every level \
        unless a directive names it, such as openraft=warn",
    ),
    flag(
        LOGS,
        "log-format",
        "FORMAT",
        "json",
        "json, or console for plain text",
    ),
    flag(
        LIMITS,
        "entry-max",
        "SIZE",
        "4MiB",
        "The largest entry; 16MiB at most",
    ),
    flag(
        LIMITS,
        "inflight-max",
        "SIZE",
        "8MiB",
        "Limit on unanswered entries per append stream",
    ),
    flag(
        LIMITS,
        "segment-size",
        "SIZE",
        "64MiB",
        "Size of each segment file of a journal",
    ),
    flag(
        LIMITS,
        "ring-size",
        "SIZE",
        "16MiB",
        "Cache of recent entries per journal; all journals together use at most 16 times this size",
    ),
    flag(
        DISK,
        "disk-quota",
        "SIZE",
        "0",
        "Size limit of the data directory; 0 means the whole file system",
    ),
    flag(
        DISK,
        "space-low",
        "SIZE|%",
        "1GiB",
        "Free space below which ordinary entries are refused; below an eighth of it, all entries are",
    ),
    flag(
        DISK,
        "history",
        "TIME",
        "24h",
        "How long the adapters' trimmed entries stay readable while the disk has room; 0 turns it off",
    ),
    flag(
        DISK,
        "disk-slow",
        "TIME",
        "1s",
        "Write latency at which the node transfers its leaderships; it warns at a tenth, and exits at ten times that",
    ),
    flag(
        DISK,
        "scrub-rate",
        "SIZE",
        "1MiB",
        "Bytes of old segments to check for damage per second; 0 turns it off",
    ),
    flag(
        DISK,
        "scrub-interval",
        "TIME",
        "24h",
        "Time between the starts of two checks of all old segments",
    ),
    flag(
        TIMES,
        "heartbeat",
        "TIME",
        "200ms",
        "Interval of a leader's heartbeats; a multiple of 200ms",
    ),
    flag(
        TIMES,
        "election-min",
        "TIME",
        "500ms",
        "Lower bound of the random election timeout",
    ),
    flag(
        TIMES,
        "election-max",
        "TIME",
        "1s",
        "Upper bound of the random election timeout",
    ),
    flag(
        TIMES,
        "replace-after",
        "TIME",
        "30s",
        "Time after which an unready member is replaced; 0 turns it off",
    ),
    flag(
        TIMES,
        "drain-timeout",
        "TIME",
        "10s",
        "How long a stop may take before connections are cut",
    ),
    flag(
        TIMES,
        "reload-interval",
        "TIME",
        "5s",
        "Interval of checks for changed rules and certificates",
    ),
];

const HELP: &str = "\
Exit codes:
  0  stopped on request
  1  could not start, for example on a full disk, or must be restarted
  2  invalid configuration
  3  the data directory is damaged, incomplete, in use, or of another cluster or node
  4  a write or sync failed
  5  the disk hung
  6  a bug, which the log describes; the node may be started again
  7  the node has retired, and could not restart itself

Examples:
  journal-server --config /etc/journal/journal.toml
  journal-server --name a --data-dir data/a --initial-cluster a=127.0.0.1:7400   # a cluster of one
  journal-server --name d --data-dir data/d --listen 127.0.0.1:7410 --join";

pub fn variable(name: &str) -> String {
    settings::variable("JOURNAL_", name)
}

/// The command line of a node.
pub fn command() -> Command {
    Command::new("journal-server")
        .about("A node of a replicated, fsync-batched journal")
        .version(version())
        .after_help(HELP)
        .args(
            SETTINGS
                .iter()
                .map(|setting| setting.arg(Some(variable(setting.name)))),
        )
        .subcommand(completions("journal-server"))
        .args_conflicts_with_subcommands(true)
}

pub fn collect(flags: &ArgMatches, environment: &BTreeMap<String, String>) -> GivenValues {
    let mut given = GivenValues::default();
    for setting in SETTINGS {
        // Unknown JOURNAL_* variables are ignored instead of reported, because a Kubernetes service
        // called `journal` puts JOURNAL_PORT and similar variables into every pod of its namespace.
        let variable = variable(setting.name);
        if let Some(text) = flags.get_one::<String>(setting.name) {
            given.set(setting, text.clone(), format!("flag --{}", setting.name));
        } else if let Some(text) = environment.get(&variable).filter(|text| !text.is_empty()) {
            given.set(setting, text.clone(), variable);
        }
    }
    if let Some(file) = given.path("config") {
        read(&mut given, &file);
    }
    given.set_defaults(SETTINGS);
    given
}

fn read(given: &mut GivenValues, path: &Path) {
    let text = match super::read_file(path) {
        Ok(text) => text,
        Err(problem) => return given.problems.push(problem),
    };
    let table: toml::Table = match text.parse() {
        Ok(table) => table,
        Err(error) => {
            return given
                .problems
                .push(format!("config: {} is not TOML: {error}", path.display()));
        }
    };
    for (key, value) in table {
        let Some(setting) = SETTINGS
            .iter()
            .find(|setting| setting.name == key && key != "config")
        else {
            let known = SETTINGS
                .iter()
                .find(|setting| setting.name == key.replace('_', "-"));
            let advice = match known {
                Some(setting) => format!("did you mean `{}`?", setting.name),
                None => "--help lists them".into(),
            };
            given.problems.push(format!(
                "{}: `{key}` is not a setting; {advice}",
                path.display()
            ));
            continue;
        };
        match text_of(value) {
            Some(text) => given.set(setting, text, path.display().to_string()),
            None => given.problems.push(format!(
                "{}: {key}: write a text, a number, true or false, or a list of texts",
                path.display()
            )),
        }
    }
}

fn text_of(value: toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Boolean(yes) => Some(yes.to_string()),
        toml::Value::Array(list) => {
            let texts: Option<Vec<String>> = list.into_iter().map(text_of).collect();
            texts.map(|texts| texts.join(","))
        }
        toml::Value::Float(_) | toml::Value::Datetime(_) | toml::Value::Table(_) => None,
    }
}
