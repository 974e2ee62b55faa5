//! The table of settings, and the layers in which they may be given: flag, variable, file, default.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Arg, Command};

use super::LoadError;

/// One setting. A setting named `data-dir`, for example, can be given as the flag `--data-dir`, as the variable
/// `JOURNAL_DATA_DIR`, or as the key `data-dir` in the file.
pub struct Setting {
    pub name: &'static str,
    /// Placeholder of the value in the help text; empty for a switch.
    value: &'static str,
    /// Empty if the setting has no default.
    pub default: &'static str,
    heading: &'static str,
    help: &'static str,
}

const fn setting(
    heading: &'static str,
    name: &'static str,
    value: &'static str,
    default: &'static str,
    help: &'static str,
) -> Setting {
    Setting { name, value, default, heading, help }
}

const NODE: &str = "Node";
const CLUSTER: &str = "Cluster (read only while the data directory is empty)";
const SECURITY: &str = "Security";
const LOGS: &str = "Logs";
const LIMITS: &str = "Limits";
const DISK: &str = "Disk";
const TIMES: &str = "Times";

pub const SETTINGS: &[Setting] = &[
    setting(NODE, "config", "FILE", "", "A TOML file of settings; each key is a flag without the leading --"),
    setting(NODE, "name", "NAME", "", "Display name of this node"),
    setting(NODE, "data-dir", "DIR", "", "Directory for all durable data; two nodes must not share it"),
    setting(NODE, "listen", "IP:PORT,...", "127.0.0.1:7400", "Addresses to listen on for clients and other nodes"),
    setting(
        NODE,
        "advertise",
        "HOST:PORT",
        "",
        "Where others reach this node [default: its address in \
        --initial-cluster, else the first of --listen]",
    ),
    setting(
        NODE,
        "dial",
        "HOST:PORT=HOST:PORT,...",
        "",
        "Address overrides, for proxies and NAT: connects to the second address instead of the first",
    ),
    setting(
        NODE,
        "metrics-listen",
        "IP:PORT",
        "",
        "A second listener, without TLS, only for the status page, /metrics, /livez and /readyz",
    ),
    setting(
        CLUSTER,
        "initial-cluster",
        "NAME=HOST:PORT,...",
        "",
        "Forms a cluster of exactly these nodes; give each of them the same list",
    ),
    setting(CLUSTER, "cluster-token", "TEXT", "", "Distinguishes clusters that have the same --initial-cluster"),
    setting(CLUSTER, "join", "", "", "Waits until this node is added to a running cluster (journal members add)"),
    setting(SECURITY, "ca-file", "FILE", "", "Certificates of the authorities that sign clients and nodes (PEM)"),
    setting(SECURITY, "cert-file", "FILE", "", "This node's certificate chain (PEM), used as a server and as a client"),
    setting(SECURITY, "key-file", "FILE", "", "Private key of --cert-file (PEM)"),
    setting(
        SECURITY,
        "tls-peer-names",
        "NAME,...",
        "",
        "Names in the certificates of this cluster's nodes; `*` \
        stands for any text",
    ),
    setting(SECURITY, "allow-plaintext", "", "", "Serves without TLS on addresses that are not loopback"),
    setting(
        SECURITY,
        "rules",
        "FILE",
        "",
        "Access rules: who may append to, read, trim and administer which journals [default: no restrictions]",
    ),
    setting(
        LOGS,
        "log-level",
        "LEVEL",
        "info",
        "error, warn, info, debug or trace; or directives for parts of the \
        program, separated by commas. The lines of openraft are off at every level \
        unless a directive names it, such as openraft=warn",
    ),
    setting(LOGS, "log-format", "FORMAT", "text", "text or json"),
    setting(LIMITS, "entry-max", "SIZE", "4MiB", "The largest entry; 16MiB at most"),
    setting(LIMITS, "inflight-max", "SIZE", "8MiB", "Limit on unanswered entries per append stream"),
    setting(LIMITS, "segment-size", "SIZE", "64MiB", "Size of each segment file of a journal"),
    setting(
        LIMITS,
        "ring-size",
        "SIZE",
        "16MiB",
        "Cache of recent entries per journal; all journals together use at most 16 times this size",
    ),
    setting(DISK, "disk-quota", "SIZE", "0", "Size limit of the data directory; 0 means the whole file system"),
    setting(DISK, "space-low", "SIZE|%", "1GiB", "Free space below which ordinary entries are refused"),
    setting(DISK, "space-urgent", "SIZE|%", "768MiB", "Free space below which urgent entries are refused, too"),
    setting(
        DISK,
        "space-reserve",
        "SIZE|%",
        "512MiB",
        "Free space below which entries from the leader are refused, except those that free space",
    ),
    setting(DISK, "space-floor", "SIZE|%", "128MiB", "Free space below which all entries are refused"),
    setting(DISK, "disk-degraded", "TIME", "100ms", "Write latency at which the node logs a warning"),
    setting(DISK, "disk-slow", "TIME", "1s", "Write latency at which the node transfers its leaderships"),
    setting(DISK, "disk-failed", "TIME", "10s", "Write latency at which the node exits, if its peers are healthy"),
    setting(DISK, "scrub-rate", "SIZE", "1MiB", "Bytes of old segments to check for damage per second; 0 turns it off"),
    setting(DISK, "scrub-interval", "TIME", "24h", "Time between the starts of two checks of all old segments"),
    setting(TIMES, "heartbeat", "TIME", "200ms", "Interval of a leader's heartbeats; a multiple of 200ms"),
    setting(TIMES, "election-min", "TIME", "500ms", "Lower bound of the random election timeout"),
    setting(TIMES, "election-max", "TIME", "1s", "Upper bound of the random election timeout"),
    setting(TIMES, "drain-timeout", "TIME", "10s", "How long a stop may take before connections are cut"),
    setting(TIMES, "reload-interval", "TIME", "5s", "Interval of checks for changed rules and certificates"),
];

impl Setting {
    pub fn variable(&self) -> String {
        format!("JOURNAL_{}", self.name.to_uppercase().replace('-', "_"))
    }

    fn arg(&self) -> Arg {
        let mut help = format!("{} [env: {}]", self.help, self.variable());
        if !self.default.is_empty() {
            help.push_str(&format!(" [default: {}]", self.default));
        }
        let arg = Arg::new(self.name).long(self.name).help(help).help_heading(self.heading);
        if self.value.is_empty() {
            arg.num_args(0..=1).require_equals(true).default_missing_value("true").value_name("BOOL")
        } else {
            arg.value_name(self.value)
        }
    }
}

/// The value of one setting as text, and where it was given.
struct GivenValue {
    text: String,
    place: String,
}

/// The given values of all settings by name, and the problems found while reading them.
pub struct GivenValues {
    values: BTreeMap<&'static str, GivenValue>,
    problems: Vec<String>,
}

impl GivenValues {
    pub fn collect<A: Into<OsString> + Clone>(
        args: impl IntoIterator<Item = A>,
        environment: &BTreeMap<String, String>,
    ) -> Result<GivenValues, LoadError> {
        let command = Command::new("journal-server")
            .about("A node of a replicated, fsync-batched journal")
            .version(env!("CARGO_PKG_VERSION"))
            .args(SETTINGS.iter().map(Setting::arg));
        let flags = command.try_get_matches_from(args).map_err(LoadError::Usage)?;

        let mut given = GivenValues { values: BTreeMap::new(), problems: Vec::new() };
        for setting in SETTINGS {
            // Unknown JOURNAL_* variables are ignored instead of reported, because a Kubernetes service called
            // `journal` puts JOURNAL_PORT and similar variables into every pod of its namespace.
            let variable = environment.get(&setting.variable()).filter(|text| !text.is_empty());
            if let Some(text) = flags.get_one::<String>(setting.name) {
                given.set(setting, text.clone(), format!("flag --{}", setting.name));
            } else if let Some(text) = variable {
                given.set(setting, text.clone(), setting.variable());
            }
        }
        if let Some(file) = given.values.get("config").map(|value| PathBuf::from(&value.text)) {
            given.read(&file);
        }
        for setting in SETTINGS.iter().filter(|setting| !setting.default.is_empty()) {
            given.set(setting, setting.default.into(), "the default".into());
        }
        if given.problems.is_empty() { Ok(given) } else { Err(LoadError::Invalid(given.problems)) }
    }

    /// The parsed value of one setting. `None` if the value is invalid or not given. Adds to `problems` if the value is
    /// invalid, or if a required setting is not given.
    pub fn get<T>(
        &self,
        problems: &mut Vec<String>,
        name: &'static str,
        parse: fn(&str) -> Result<T, String>,
    ) -> Option<T> {
        let Some(value) = self.values.get(name) else {
            self.report_if_required(problems, name);
            return None;
        };
        let text = value.text.trim();
        match parse(text) {
            Ok(value) => Some(value),
            Err(advice) => {
                problems.push(format!("{name}: `{text}` ({}): {advice}", value.place));
                None
            }
        }
    }

    pub fn path(&self, problems: &mut Vec<String>, name: &'static str) -> Option<PathBuf> {
        self.get(problems, name, |text| Ok(PathBuf::from(text)))
    }

    /// The parsed values of a comma-separated list.
    pub fn list<T>(
        &self,
        problems: &mut Vec<String>,
        name: &'static str,
        parse: fn(&str) -> Result<T, String>,
    ) -> Vec<T> {
        let Some(value) = self.values.get(name) else { return Vec::new() };
        let mut values = Vec::new();
        for text in value.text.split(',').map(str::trim).filter(|text| !text.is_empty()) {
            match parse(text) {
                Ok(value) => values.push(value),
                Err(advice) => problems.push(format!("{name}: `{text}` ({}): {advice}", value.place)),
            }
        }
        values
    }

    fn report_if_required(&self, problems: &mut Vec<String>, name: &'static str) {
        if matches!(name, "name" | "data-dir") {
            let variable = format!("JOURNAL_{}", name.to_uppercase().replace('-', "_"));
            problems.push(format!("{name}: it is not set: use --{name}, {variable} or `{name}` in the file"));
        }
    }

    /// Stores the value unless the setting already has one. The first value wins, because the sources are read from the
    /// highest precedence to the lowest.
    fn set(&mut self, setting: &Setting, text: String, place: String) {
        self.values.entry(setting.name).or_insert(GivenValue { text, place });
    }

    fn read(&mut self, path: &Path) {
        let text = match super::read_file(path) {
            Ok(text) => text,
            Err(problem) => return self.problems.push(problem),
        };
        let table: toml::Table = match text.parse() {
            Ok(table) => table,
            Err(error) => return self.problems.push(format!("config: {} is not TOML: {error}", path.display())),
        };
        for (key, value) in table {
            let Some(setting) = SETTINGS.iter().find(|setting| setting.name == key && key != "config") else {
                let known = SETTINGS.iter().find(|setting| setting.name == key.replace('_', "-"));
                let advice = match known {
                    Some(setting) => format!("did you mean `{}`?", setting.name),
                    None => "--help lists them".into(),
                };
                self.problems.push(format!("{}: `{key}` is not a setting; {advice}", path.display()));
                continue;
            };
            match text_of(value) {
                Some(text) => self.set(setting, text, path.display().to_string()),
                None => self.problems.push(format!(
                    "{}: {key}: write a text, a number, true or false, or a list of texts",
                    path.display()
                )),
            }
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
