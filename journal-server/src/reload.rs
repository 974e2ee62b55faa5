//! Loads the TLS certificates and the access rules of a node, and reloads them when their files
//! change.

use std::sync::Arc;
use std::time::Duration;

use journal_client::TcpConnector;
use journal_client::tls::{
    CertificateRole, PresentsCertificate, Reloading, TlsError, TlsFiles, TlsIdentity,
};
use proto::Trouble;

use crate::api::rules::AccessRules;
use crate::config::Config;
use crate::process::env::NodeEnv;
use crate::process::metrics;

pub(crate) fn acceptor(
    config: &Config,
) -> Result<Option<Arc<Reloading<rustls::ServerConfig>>>, String> {
    let Some(tls) = client_tls(config) else {
        return Ok(None);
    };
    // Install the metrics recorder first, because the expiry of the certificate is recorded right
    // away.
    metrics::handle();
    let tls = Reloading::new(tls, |tls| tls.server_config(&[b"h2", b"http/1.1"]))
        .map_err(|error| error.to_string())?;
    export_expiry(&tls);
    Ok(Some(Arc::new(tls)))
}

/// Exports the expiry time of the certificate in use, so that an alert can fire in advance. The
/// call to `certificate` also reloads the certificate files if they have changed.
fn export_expiry(tls: &Reloading<rustls::ServerConfig>) {
    if let Some(certificate) = tls.certificate() {
        metrics::journal_tls_certificate_expiry_seconds
            .series([])
            .set(certificate.ends as f64);
    }
}

/// Connects to other nodes. A server must be among `tls-peer-names`, as a caller must, because its
/// answers count as votes, and can make this node retire.
pub fn connector(config: &Config) -> Result<TcpConnector, TlsError> {
    let names = config
        .tls
        .iter()
        .flat_map(|tls| tls.peer_names.clone())
        .collect();
    TcpConnector::to(
        CertificateRole::Listed(names),
        client_tls(config),
        config.tls.is_none(),
    )
}

/// The certificates that this node presents, as a server and as a client of the other nodes.
fn client_tls(config: &Config) -> Option<TlsFiles> {
    config.tls.as_ref().map(|tls| TlsFiles {
        ca: tls.ca.clone(),
        identity: Some(TlsIdentity {
            cert: tls.cert.clone(),
            key: tls.key.clone(),
        }),
        server_name: None,
    })
}

pub(crate) fn rules(config: &Config) -> Result<AccessRules, String> {
    let peer_names = config.tls.as_ref().map(|tls| tls.peer_names.clone());
    match &config.rules {
        None => Ok(AccessRules::open(peer_names)),
        Some(path) => {
            let text = std::fs::read_to_string(path)
                .map_err(|error| format!("{}: {error}", path.display()))?;
            AccessRules::parse(path, &text, peer_names)
        }
    }
}

/// Reads changed certificate files even while no client connects, so that mistakes in them are
/// logged soon, and the expiry metric stays current.
pub(crate) async fn reload_certificates(
    tls: Arc<Reloading<rustls::ServerConfig>>,
    every: Duration,
) {
    loop {
        tokio::time::sleep(every).await;
        let tls = tls.clone();
        // `export_expiry` does the reloading. The blocking task's result is ignored, because the
        // task can fail only by panicking, and the panic hook then ends the process.
        let _ = tokio::task::spawn_blocking(move || export_expiry(&tls)).await;
    }
}

pub(crate) async fn reload_rules(
    rules: AccessRules,
    path: std::path::PathBuf,
    every: Duration,
    env: NodeEnv,
) {
    let mut last = None;
    loop {
        tokio::time::sleep(every).await;
        let read = path.clone();
        match env.blocking(move || std::fs::read_to_string(read)).await {
            Ok(text) if last.as_ref() != Some(&text) => {
                if let Err(why) = rules.replace(&path, &text) {
                    metrics::journal_reload_failures_total
                        .series([])
                        .increment(1);
                    tracing::error!(
                        trouble = %Trouble::RELOAD_FAILED,
                        "changed rules cannot be used, the old ones stay: {why}"
                    );
                }
                last = Some(text);
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(
                    trouble = %Trouble::RELOAD_FAILED,
                    path = %path.display(),
                    "the rule file cannot be read, the old rules stay: {error}"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use local_cluster::eventually;

    use super::*;
    use crate::api::caller::CallerIdentity;
    use crate::api::rules::AccessAction;
    use journal_log::disk::real::RealFs;

    #[tokio::test]
    async fn an_emptied_rule_file_denies_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rules.toml");
        let read_for_all = "[[rule]]\nwho = [\"*\"]\nmay = [\"read\"]\njournals = [\"*\"]";
        let rules = AccessRules::parse(&path, read_for_all, None).unwrap();
        std::fs::write(&path, "").unwrap();
        let denied = async || {
            rules
                .decide(&CallerIdentity::Anonymous, AccessAction::Read, "a")
                .is_err()
        };
        let env = NodeEnv::production(Arc::new(RealFs));
        tokio::select! {
            () = reload_rules(rules.clone(), path, Duration::from_millis(1), env) => {}
            denied = eventually("a read is denied", denied) => denied.unwrap(),
        }
    }
}
