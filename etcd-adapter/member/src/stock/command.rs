//! The settings of stock etcd: the operator's, except that it listens on private Unix sockets.
//!
//! etcd takes only a bare file name for the socket of a peer or metrics URL. So it runs in the
//! directory of its sockets, and the relative paths in its settings are made absolute here.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;
use etcd_server::config::{Config, Url, load_yaml};
use journal_service::settings::variable;
use yaml_rust2::{Yaml, YamlEmitter};

use crate::settings::{MemberSettings, etcd_flags};

/// The names of the sockets. etcd 3.5 requires the form `host:port`.
pub const PEERS: &str = "peers:0";
pub const PAGES: &str = "pages:0";
/// This process listens here, in the place of etcd's service manager.
pub const NOTIFY: &str = "notify:0";

const HTTP_URLS: &str = "listen-client-http-urls";

/// The socket for the clients of this URL. URLs that differ only in TLS share a socket, as they
/// share a port.
pub fn client_socket(config: &Config, url: &Url) -> String {
    format!(
        "clients-{}:0",
        config
            .listen_client
            .iter()
            .position(|own| own.place == url.place)
            .unwrap_or(0)
    )
}

/// Rewrites the operator's settings.
pub struct SettingsRewriter<'a> {
    pub settings: &'a MemberSettings,
    /// The directory that relative paths begin at.
    pub current_dir: &'a Path,
    /// The operator's settings that etcd does not get.
    pub omitted: &'a [&'a str],
}

impl SettingsRewriter<'_> {
    /// All settings as variables. Unlike a flag, a variable that this version of etcd lacks does
    /// not make it exit.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let given =
            etcd_flags().filter(|(name, _)| *name != HTTP_URLS && !self.omitted.contains(name));
        let given =
            given.filter_map(|(name, _)| Some((name, self.settings.given.text(name)?.to_owned())));
        let all = given.chain(self.replaced());
        all.map(|(name, value)| (variable("ETCD_", name), self.absolute(name, &value)))
            .collect()
    }

    /// The text of a configuration file. A file stays a file, because etcd has some settings only
    /// there.
    pub fn file(&self, text: &str) -> anyhow::Result<String> {
        let mut settings = load_yaml(text)?.into_hash().unwrap_or_default();
        for name in self.omitted {
            settings.remove(&Yaml::String((*name).into()));
        }
        for (name, value) in self.replaced() {
            settings.insert(Yaml::String(name.into()), Yaml::String(value));
        }
        let mut top = Yaml::Hash(settings);
        let mut text = String::new();
        self.make_absolute("", &mut top);
        YamlEmitter::new(&mut text)
            .dump(&top)
            .context("cannot rewrite the configuration file")?;
        Ok(text)
    }

    /// The settings that replace the operator's.
    fn replaced(&self) -> Vec<(&'static str, String)> {
        let MemberSettings {
            config,
            given,
            data_dir,
            ..
        } = self.settings;
        let sockets = |is_for_http: bool| {
            let is_wanted =
                |url: &&Url| given.list(HTTP_URLS, "").any(|text| text == url.text) == is_for_http;
            let socket = |url: &Url| {
                format!(
                    "{}://{}",
                    if url.tls { "unixs" } else { "unix" },
                    client_socket(config, url)
                )
            };
            config
                .listen_client
                .iter()
                .filter(is_wanted)
                .map(socket)
                .collect::<Vec<_>>()
                .join(",")
        };
        let mut replaced = vec![
            ("data-dir", data_dir.to_string_lossy().into_owned()),
            ("listen-client-urls", sockets(false)),
            (HTTP_URLS, sockets(true)),
            // etcd requires this flag beside `--listen-client-urls`, even if the operator has set
            // neither.
            ("advertise-client-urls", config.client_urls.join(",")),
            ("listen-peer-urls", format!("unix://{PEERS}")),
            ("listen-metrics-urls", format!("unix://{PAGES}")),
        ];
        replaced.retain(|(_, value)| !value.is_empty());
        replaced
    }

    fn make_absolute(&self, name: &str, value: &mut Yaml) {
        match value {
            Yaml::String(text) => *text = self.absolute(name, text),
            Yaml::Array(items) => items
                .iter_mut()
                .for_each(|item| self.make_absolute(name, item)),
            Yaml::Hash(block) => {
                block.iter_mut().for_each(|(name, value)| {
                    self.make_absolute(name.as_str().unwrap_or_default(), value)
                });
            }
            _ => {}
        }
    }

    /// The value of a setting, with absolute paths.
    fn absolute(&self, name: &str, value: &str) -> String {
        let path = |path: &str| self.current_dir.join(path).to_string_lossy().into_owned();
        let each = |change: &dyn Fn(&str) -> String| {
            value.split(',').map(change).collect::<Vec<_>>().join(",")
        };
        match name {
            _ if value.is_empty() => String::new(),
            "log-outputs" => each(&|output| match output {
                "default" | "stderr" | "stdout" | "systemd/journal" => output.to_owned(),
                file => path(file),
            }),
            "auth-token" => each(&|option| match option.split_once('=') {
                Some((key @ ("pub-key" | "priv-key"), file)) => format!("{key}={}", path(file)),
                _ => option.to_owned(),
            }),
            "discovery-cert" | "discovery-key" | "discovery-cacert" => path(value),
            _ if name.ends_with("-file") || name.ends_with("-dir") => path(value),
            _ => value.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::load;

    #[test]
    fn stock_etcd_gets_private_sockets_and_absolute_paths() {
        let flags = "-name a --cert-file c.pem --key-file=/k.pem --log-outputs stderr,l \
            --listen-client-http-urls=http://127.0.0.1:2 --advertise-client-urls=http://127.0.0.1:1";
        let listen = (
            "ETCD_LISTEN_CLIENT_URLS",
            "http://127.0.0.1:1,https://127.0.0.1:1",
        );
        let settings = load(
            flags,
            &[listen, ("ETCD_WAL_DIR", "w"), ("ETCD_ENGINE", "etcd")],
        )
        .unwrap();
        let variables = SettingsRewriter {
            settings: &settings,
            current_dir: "/here".as_ref(),
            omitted: &[],
        }
        .variables();
        let expected = [
            "ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:1",
            "ETCD_CERT_FILE=/here/c.pem",
            "ETCD_DATA_DIR=/here/a.etcd",
            "ETCD_KEY_FILE=/k.pem",
            "ETCD_LISTEN_CLIENT_HTTP_URLS=unix://clients-2:0",
            "ETCD_LISTEN_CLIENT_URLS=unix://clients-0:0,unixs://clients-0:0",
            "ETCD_LISTEN_METRICS_URLS=unix://pages:0",
            "ETCD_LISTEN_PEER_URLS=unix://peers:0",
            "ETCD_LOG_OUTPUTS=stderr,/here/l",
            "ETCD_NAME=a",
            "ETCD_WAL_DIR=/here/w",
        ];
        assert_eq!(
            variables
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn a_configuration_file_is_rewritten_in_the_same_way() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "name: '7'\nsnapshot-count: 5\nclient-transport-security:\n  cert-file: c\n  key-file: /k\n";
        std::fs::write(&file, text).unwrap();
        let settings = load(&format!("--config-file {}", file.path().display()), &[]).unwrap();
        let text = SettingsRewriter {
            settings: &settings,
            current_dir: "/here".as_ref(),
            omitted: &[],
        }
        .file(settings.given.file().unwrap());
        let top = load_yaml(&text.unwrap()).unwrap();
        assert_eq!(
            (top["name"].as_str(), top["snapshot-count"].as_i64()),
            (Some("7"), Some(5))
        );
        assert_eq!(
            top["client-transport-security"]["cert-file"].as_str(),
            Some("/here/c")
        );
        assert_eq!(top["listen-peer-urls"].as_str(), Some("unix://peers:0"));
    }
}
