//! TLS of client connections and between adapters: certificates, versions and cipher suites.

use std::path::{Path, PathBuf};

use journal_client::tls::{
    CertificateRole, ClientCertRequirements, ServerTlsFiles, ServerTlsOptions, TlsIdentity,
};
use rustls::pki_types::ServerName;
use rustls::version::{TLS12, TLS13};
use rustls::{ALL_VERSIONS, SupportedCipherSuite, SupportedProtocolVersion};

use super::values;
use super::{GivenValues, Url};

/// Cipher suites that etcd supports but that are too weak. Naming one is not an error: it is
/// skipped, so that a configuration that lists both weak and strong suites still works.
const WEAK: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// A certificate that the adapter makes itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelfSignedCertificate {
    pub identity: TlsIdentity,
    pub hosts: Vec<ServerName<'static>>,
    pub years: u16,
}

/// Reads `auto-tls` after this prefix. As with etcd, the flag has no effect if a certificate is
/// given. The certificate is for the hosts of `urls`, and its files are in `dir`.
pub fn self_signed(
    g: &mut GivenValues,
    prefix: &str,
    dir: &Path,
    urls: &[Url],
) -> Option<SelfSignedCertificate> {
    let flag = format!("{prefix}auto-tls");
    if !g.get(&flag, values::boolean).unwrap_or(false) || !urls.iter().any(|url| url.tls) {
        return None;
    }
    if ["cert-file", "key-file"]
        .iter()
        .any(|file| g.text(&format!("{prefix}{file}")).is_some())
    {
        g.ignored.push(format!("{flag} (a certificate is given)"));
        return None;
    }
    let years = g.get("self-signed-cert-validity", |text| {
        text.parse::<u16>()
            .ok()
            .filter(|years| (1..=1000).contains(years))
            .ok_or("write 1 to 1000 years".to_owned())
    });
    let identity = TlsIdentity {
        cert: dir.join("cert.pem"),
        key: dir.join("key.pem"),
    };
    Some(SelfSignedCertificate {
        identity,
        hosts: urls.iter().filter_map(Url::host).collect(),
        years: years.unwrap_or(1),
    })
}

pub fn build(
    g: &mut GivenValues,
    needed: bool,
    self_signed: Option<&SelfSignedCertificate>,
) -> Option<ServerTlsFiles> {
    let cert = g.text("cert-file").map(PathBuf::from);
    let key = g.text("key-file").map(PathBuf::from);
    let clients = build_clients(g, needed && self_signed.is_none());
    let options = build_tls_options(g);
    match (cert, key) {
        (Some(cert), Some(key)) => Some(ServerTlsFiles {
            identity: TlsIdentity { cert, key },
            clients,
            options,
        }),
        (None, None) => {
            if needed && self_signed.is_none() {
                g.problems
                    .push("cert-file: an https or unixs address needs cert-file and key-file, or auto-tls".into());
            }
            self_signed.map(|made| ServerTlsFiles {
                identity: made.identity.clone(),
                clients,
                options,
            })
        }
        _ => {
            g.problems
                .push("cert-file: it must be set together with key-file".into());
            None
        }
    }
}

/// TLS between adapters. With a CA, both sides must present a certificate. Without one, neither
/// side is checked.
pub fn build_peers(
    g: &mut GivenValues,
    needed: bool,
    self_signed: Option<&SelfSignedCertificate>,
    options: ServerTlsOptions,
) -> Option<ServerTlsFiles> {
    let (names, common_names) =
        build_names(g, "peer-cert-allowed-hostname", "peer-cert-allowed-cn");
    let files = [
        "peer-cert-file",
        "peer-key-file",
        "peer-trusted-ca-file",
        "peer-crl-file",
    ];
    let [cert, key, ca, revoked] = files.map(|name| g.text(name).map(PathBuf::from));
    let (Some(cert), Some(key)) = (cert, key) else {
        if needed && self_signed.is_none() {
            g.problems.push(
                "listen-peer-urls: an https address needs peer-cert-file and peer-key-file, or peer-auto-tls".into(),
            );
        }
        // No authority has issued a self-signed certificate, so peers with such certificates cannot
        // check each other.
        return self_signed.map(|made| ServerTlsFiles {
            identity: made.identity.clone(),
            clients: None,
            options,
        });
    };
    // `servers_only` refuses certificates that are valid only for client authentication. Clients
    // must stay out, even if their certificates come from the same CA as those of peers, because a
    // peer is trusted to name the user of each client that it forwards. Clients may have other
    // usages, too, so `ForwardedClientService` also checks the peer's host.
    let clients = ca.map(|ca| ClientCertRequirements {
        ca,
        revoked,
        names,
        common_names,
        servers_only: true,
        role: Some(CertificateRole::Adapter),
    });
    Some(ServerTlsFiles {
        identity: TlsIdentity { cert, key },
        clients,
        options,
    })
}

/// Reads two lists: the allowed subject alternative names (SANs), and the allowed common names. As
/// with etcd, at most one of the two lists may be given. If one is given, a certificate must have a
/// name from it.
fn build_names(
    g: &mut GivenValues,
    names_flag: &'static str,
    common_names_flag: &'static str,
) -> (Vec<ServerName<'static>>, Vec<String>) {
    let names = g.list(names_flag, name);
    let common_names = g.list(common_names_flag, |text| Ok(text.to_owned()));
    if !names.is_empty() && !common_names.is_empty() {
        g.problems.push(format!(
            "{common_names_flag}: cannot be combined with {names_flag}: drop one of the two"
        ));
    }
    (names, common_names)
}

fn name(text: &str) -> Result<ServerName<'static>, String> {
    ServerName::try_from(text.to_owned()).map_err(|_| "write names or IP addresses".into())
}

/// Reads the rules for client certificates. As with etcd, clients must present a certificate as
/// soon as a CA is configured, even without `client-cert-auth`.
///
/// Without a CA, etcd ignores `client-cert-auth` unless it `serves_cert_file`. Then it trusts the
/// system's authorities, which would admit the holder of any public certificate, so that is refused
/// here.
fn build_clients(g: &mut GivenValues, serves_cert_file: bool) -> Option<ClientCertRequirements> {
    let ca = g.text("trusted-ca-file").map(PathBuf::from);
    let revoked = g.text("client-crl-file").map(PathBuf::from);
    let (names, common_names) =
        build_names(g, "client-cert-allowed-hostname", "client-cert-allowed-cn");
    let demanded = g.get("client-cert-auth", values::boolean).unwrap_or(false);
    let has_lists = revoked.is_some() || !names.is_empty() || !common_names.is_empty();
    if ca.is_none() && (has_lists || demanded && serves_cert_file) {
        g.problems
            .push("trusted-ca-file: it is required to verify client certificates".into());
    } else if ca.is_none() && demanded {
        g.ignored.push(
            "client-cert-auth (without trusted-ca-file, no client needs a certificate)".into(),
        );
    }
    ca.map(|ca| ClientCertRequirements {
        ca,
        revoked,
        names,
        common_names,
        servers_only: false,
        role: None,
    })
}

fn build_tls_options(g: &mut GivenValues) -> ServerTlsOptions {
    let least = g
        .get("tls-min-version", version)
        .flatten()
        .unwrap_or(&TLS12);
    let most = g
        .get("tls-max-version", version)
        .flatten()
        .unwrap_or(&TLS13);
    let number = |version: &SupportedProtocolVersion| u16::from(version.version);
    let within = |version: &&&'static SupportedProtocolVersion| {
        (number(least)..=number(most)).contains(&number(version))
    };
    let versions: Vec<_> = ALL_VERSIONS.iter().filter(within).copied().collect();
    if versions.is_empty() {
        g.problems
            .push("tls-min-version: it is greater than tls-max-version".into());
    }
    let named = g.list("cipher-suites", suite);
    if g.text("cipher-suites").is_none() {
        return ServerTlsOptions {
            versions,
            ..ServerTlsOptions::default()
        };
    }
    if least == &TLS13 {
        g.problems
            .push("cipher-suites: TLS1.3 suites cannot be chosen: drop this flag, or lower tls-min-version".into());
    }
    let weak = named.iter().filter_map(|named| named.as_ref().err());
    g.ignored
        .extend(weak.map(|name| format!("cipher-suites: {name} (too weak, not supported)")));
    // As with etcd, the list applies only to TLS 1.2. All cipher suites of TLS 1.3 stay enabled.
    let chosen = named
        .into_iter()
        .filter_map(Result::ok)
        .filter(|suite| suite.tls13().is_none());
    let own = ServerTlsOptions::default()
        .suites
        .into_iter()
        .filter(|suite| suite.tls13().is_some());
    let suites: Vec<_> = own.chain(chosen).collect();
    let is_supported = |version: &&SupportedProtocolVersion| {
        suites.iter().any(|suite| suite.version() == *version)
    };
    if g.problems.is_empty() && !versions.iter().any(is_supported) {
        g.problems
            .push("cipher-suites: none of them is supported, and TLS1.3 is disabled".into());
    }
    ServerTlsOptions { versions, suites }
}

/// Parses a TLS version. `None` for an empty string.
fn version(text: &str) -> Result<Option<&'static SupportedProtocolVersion>, String> {
    match text {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(&TLS12)),
        "TLS1.3" => Ok(Some(&TLS13)),
        _ => Err("write TLS1.2 or TLS1.3".into()),
    }
}

/// Looks up a cipher suite by name. The outer error means that the name is unknown. The inner error
/// holds the name of a suite that is too weak, which the caller skips.
fn suite(text: &str) -> Result<Result<SupportedCipherSuite, String>, String> {
    let all = ServerTlsOptions::default().suites;
    // Names that Go used before the suites were standardized.
    let settled = match text {
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" => "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        other => other,
    };
    match all.iter().find(|suite| cipher(suite) == settled) {
        Some(suite) => Ok(Ok(*suite)),
        None if WEAK.contains(&text) => Ok(Err(text.to_owned())),
        None => Err(format!(
            "write some of {}",
            all.iter().map(cipher).collect::<Vec<_>>().join(", ")
        )),
    }
}

/// etcd's name of a cipher suite.
fn cipher(suite: &SupportedCipherSuite) -> String {
    suite
        .suite()
        .as_str()
        .unwrap_or_default()
        .replacen("TLS13_", "TLS_", 1)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crate::config::{Config, ConfigLoadError};

    fn load(flags: &[&str]) -> Result<Config, ConfigLoadError> {
        let args = [
            "etcd-adapter",
            "--ephemeral",
            "--cert-file=c",
            "--key-file=k",
        ];
        Config::load(args.iter().chain(flags).copied(), BTreeMap::new())
    }

    fn problem(flags: &[&str]) -> String {
        load(flags).unwrap_err().to_string()
    }

    #[test]
    fn both_tls_versions_are_enabled_unless_one_is_excluded() {
        let count = |flags: &[&str]| load(flags).unwrap().tls.unwrap().options.versions.len();
        assert_eq!(count(&[]), 2);
        assert_eq!(count(&["--tls-min-version=", "--tls-max-version="]), 2);
        assert_eq!(count(&["--tls-min-version=TLS1.3"]), 1);
        assert_eq!(count(&["--tls-max-version=TLS1.2"]), 1);
        assert!(
            problem(&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"]).contains("greater")
        );
        assert!(problem(&["--tls-min-version=TLS1.1"]).contains("write TLS1.2 or TLS1.3"));
    }

    #[test]
    fn a_name_list_needs_client_certificates() {
        let lists = [
            "--client-crl-file=r",
            "--client-cert-allowed-hostname=a.example,10.0.0.1",
        ];
        for list in lists {
            assert!(problem(&[list]).contains("trusted-ca-file"), "{list}");
        }
        let tls = load(&[&lists[..], &["--trusted-ca-file=ca"]].concat())
            .unwrap()
            .tls
            .unwrap();
        let clients = tls.clients.unwrap();
        assert_eq!((clients.revoked.is_some(), clients.names.len()), (true, 2));
    }

    #[test]
    fn ciphers_have_etcds_names_and_an_error_lists_them() {
        let config = load(&[
            "--cipher-suites=TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_RC4_128_SHA",
        ])
        .unwrap();
        let suites = config.tls.unwrap().options.suites;
        assert_eq!(
            suites
                .iter()
                .filter(|suite| suite.tls13().is_none())
                .count(),
            1
        );
        assert_eq!(
            suites
                .iter()
                .filter(|suite| suite.tls13().is_some())
                .count(),
            3
        );
        assert!(
            config
                .ignored
                .iter()
                .any(|ignored| ignored.contains("TLS_RSA_WITH_RC4_128_SHA")),
            "{:?}",
            config.ignored
        );
        let error = problem(&["--cipher-suites=TLS_NO_SUCH"]);
        for known in [
            "TLS_AES_128_GCM_SHA256",
            "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        ] {
            assert!(error.contains(known), "{error}");
        }
    }

    #[test]
    fn cipher_suites_can_be_chosen_only_for_tls_1_2() {
        let suite = "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
        assert!(problem(&[suite, "--tls-min-version=TLS1.3"]).contains("cannot be chosen"));
        let weak = "--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA";
        assert!(problem(&[weak, "--tls-max-version=TLS1.2"]).contains("none of them"));
        assert!(load(&[weak]).is_ok(), "TLS 1.3 is still usable");
    }
}
