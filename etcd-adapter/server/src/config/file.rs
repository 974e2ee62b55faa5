//! `--config-file`: etcd's configuration file, in YAML or JSON. This module translates it into
//! flags.

use std::collections::BTreeMap;

use yaml_rust2::parser::{Event, EventReceiver, Parser};
use yaml_rust2::scanner::TScalarStyle;
use yaml_rust2::{ScanError, Yaml};

/// The nested blocks of etcd's file. A setting in a block stands for the flag with the same name
/// plus a prefix: `cert-file` in `peer-transport-security` is `peer-cert-file`. Each tuple has the
/// block's name, the prefix for most settings, and the prefix for `allowed-cn` and
/// `allowed-hostname`.
const BLOCKS: [(&str, &str, &str); 3] = [
    ("client-transport-security", "", "client-cert-"),
    ("peer-transport-security", "peer-", "peer-cert-"),
    ("socket-options", "socket-", ""),
];

/// The settings that etcd's file gives in nanoseconds, and that have an effect here.
const DURATIONS: [&str; 5] = [
    "grpc-keepalive-interval",
    "grpc-keepalive-min-time",
    "grpc-keepalive-timeout",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// Reads YAML as etcd does, which `YamlLoader` does not: `yes`, `off` and the like are booleans
/// (YAML 1.1), and a repeated key has its last value. Only the first document counts.
pub fn load(text: &str) -> Result<Yaml, ScanError> {
    let mut loader = Loader::default();
    Parser::new_from_str(text).load(&mut loader, false)?;
    Ok(loader.nodes.pop().unwrap_or(Yaml::Null))
}

#[derive(Default)]
struct Loader {
    /// The finished nodes whose list or block has not ended yet.
    nodes: Vec<Yaml>,
    /// For each open list or block, its first place in `nodes`, and its anchor.
    open: Vec<(usize, usize)>,
    anchors: BTreeMap<usize, Yaml>,
}

impl EventReceiver for Loader {
    fn on_event(&mut self, event: Event) {
        let (node, anchor) = match event {
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                return self.open.push((self.nodes.len(), anchor));
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let (first, anchor) = self.open.pop().unwrap_or_default();
                let mut items = self.nodes.drain(first..);
                if event == Event::SequenceEnd {
                    (Yaml::Array(items.collect()), anchor)
                } else {
                    (
                        Yaml::Hash(std::iter::from_fn(|| items.next().zip(items.next())).collect()),
                        anchor,
                    )
                }
            }
            Event::Scalar(text, style, anchor, tag) => {
                let is_text =
                    style != TScalarStyle::Plain || tag.is_some_and(|tag| tag.suffix == "str");
                let node = match text.as_str() {
                    _ if is_text => Yaml::String(text),
                    "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Yaml::Boolean(true),
                    "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Yaml::Boolean(false),
                    plain => Yaml::from_str(plain),
                };
                (node, anchor)
            }
            Event::Alias(anchor) => (
                self.anchors.get(&anchor).cloned().unwrap_or(Yaml::BadValue),
                0,
            ),
            _ => return,
        };
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        self.nodes.push(node);
    }
}

/// Reads the text into flags and their values, or reports the problems.
pub fn parse(text: &str) -> Result<BTreeMap<String, String>, Vec<String>> {
    let problem = |why: &dyn std::fmt::Display| format!("config-file: {why}");
    let top = load(text).map_err(|error| vec![problem(&error)])?;
    let mut settings = BTreeMap::new();
    let mut problems = Vec::new();
    let mut set = |flag: String, value: &Yaml| match value_of(&flag, value) {
        _ if value.is_null() => {}
        None => problems.push(problem(&format_args!("`{flag}` takes no nested settings"))),
        Some(_) if settings.contains_key(&flag) => {
            problems.push(problem(&format_args!("`{flag}` is set twice")))
        }
        Some(value) => drop(settings.insert(flag, value)),
    };
    for (name, value) in
        entries(&top).ok_or_else(|| vec![problem(&"write one `name: value` for each setting")])?
    {
        match (
            BLOCKS.iter().find(|(block, ..)| *block == name),
            entries(value),
        ) {
            (Some((_, prefix, allowed_prefix)), Some(nested)) => {
                for (name, value) in nested {
                    let prefix = if name.starts_with("allowed-") {
                        allowed_prefix
                    } else {
                        prefix
                    };
                    set(format!("{prefix}{name}"), value);
                }
            }
            _ => set(name, value),
        }
    }
    if problems.is_empty() {
        Ok(settings)
    } else {
        Err(problems)
    }
}

/// The names and values of a block, which may be empty. `None` if this is not a block.
fn entries(block: &Yaml) -> Option<Vec<(String, &Yaml)>> {
    if block.is_null() {
        return Some(Vec::new());
    }
    block
        .as_hash()?
        .iter()
        .map(|(name, value)| Some((scalar(name)?, value)))
        .collect()
}

/// A value as its flag takes it, with commas between the items of a list.
fn value_of(flag: &str, value: &Yaml) -> Option<String> {
    let items: Option<Vec<String>> = match value {
        Yaml::Array(items) => items.iter().map(scalar).collect(),
        Yaml::Hash(_) if flag == "feature-gates" => entries(value)?
            .into_iter()
            .map(|(gate, on)| Some(format!("{gate}={}", scalar(on)?)))
            .collect(),
        Yaml::Integer(nanoseconds)
            if DURATIONS.contains(&flag.trim_start_matches("experimental-")) =>
        {
            return Some(format!("{}ns", (*nanoseconds).max(0)));
        }
        _ => return scalar(value),
    };
    Some(items?.join(","))
}

fn scalar(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(on) => Some(on.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Vec<(String, String)> {
        parse(text).unwrap().into_iter().collect()
    }

    fn pair(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn etcds_sample_file_is_parsed_into_the_equivalent_flags() {
        let text = "# This is the configuration file for the etcd server.\n\
            name: 'default'\n\
            data-dir:\n\
            listen-client-urls: http://localhost:2379,http://localhost:4001 # two\n\
            client-transport-security:\n  \
              cert-file: /etc/c.pem\n  \
              client-cert-auth: true\n  \
              allowed-hostname: [c]\n\
            peer-transport-security:\n  \
              cert-file: /etc/p.pem\n  \
              allowed-hostname:\n  - p1\n  - p2\n  \
              allowed-cn:\n\
            socket-options:\n  \
              reuse-port: true\n\
            quota-backend-bytes: 0\n\
            log-outputs: [stderr, \"a#b\"]\n\
            host-whitelist: [ # of whom\n  a, # one\n\n  'b'\n]\n\
            cipher-suites:\n  - A\n  - B\n";
        let expected = [
            pair("cert-file", "/etc/c.pem"),
            pair("cipher-suites", "A,B"),
            pair("client-cert-allowed-hostname", "c"),
            pair("client-cert-auth", "true"),
            pair("host-whitelist", "a,b"),
            pair(
                "listen-client-urls",
                "http://localhost:2379,http://localhost:4001",
            ),
            pair("log-outputs", "stderr,a#b"),
            pair("name", "default"),
            pair("peer-cert-allowed-hostname", "p1,p2"),
            pair("peer-cert-file", "/etc/p.pem"),
            pair("quota-backend-bytes", "0"),
            pair("socket-reuse-port", "true"),
        ];
        assert_eq!(settings(text), expected);
    }

    #[test]
    fn generated_files_are_read() {
        let expected = [
            pair("cert-file", "c"),
            pair("feature-gates", "A=true"),
            pair("name", "a b"),
        ];
        for text in [
            r#"{"name": "a b", "client-transport-security": {"cert-file": "c"}, "feature-gates": {"A": true}}"#,
            "name: >-\n  a\n  b\npeer-transport-security: {}\ncert-file: \"\\x63\"\nfeature-gates: A=true\n",
        ] {
            assert_eq!(settings(text), expected, "{text}");
        }
        assert_eq!(settings("# nothing\n"), []);
    }

    #[test]
    fn booleans_and_repeated_keys_are_read_as_by_etcd() {
        let text = "name: a\nauto-tls: yes\npre-vote: off\nname: &name 'no'\ndata-dir: *name\n---\nname: b\n";
        let expected = [
            pair("auto-tls", "true"),
            pair("data-dir", "no"),
            pair("name", "no"),
            pair("pre-vote", "false"),
        ];
        assert_eq!(settings(text), expected);
    }

    #[test]
    fn a_mistake_is_reported_with_its_line_or_its_setting() {
        for (text, why) in [
            ("name", "write one `name: value`"),
            ("- a", "write one `name: value`"),
            ("a: 1\nname: 'a", "line 2"),
            (
                "cert-file: a\nclient-transport-security:\n  cert-file: b",
                "`cert-file` is set twice",
            ),
            ("other:\n  name: a", "`other` takes no nested settings"),
        ] {
            let problems = parse(text).unwrap_err();
            assert!(problems[0].contains(why), "{text}: {problems:?}");
        }
    }
}
