//! Adapters of a journal that requires client certificates.

use std::time::Duration;

use local_cluster::{Cluster, Options, get};

use crate::support::{Deployment, TIMEOUT, wait_until};

fn flags(cluster: &Cluster) -> Vec<String> {
    flags_of(cluster, "operator")
}

/// The flags to use the certificate issued to `name`.
pub fn flags_of(cluster: &Cluster, name: &str) -> Vec<String> {
    let certificate_files = cluster.certificate_files(name).unwrap();
    [("ca", certificate_files.ca), ("cert", certificate_files.cert), ("key", certificate_files.key)]
        .map(|(what, file)| format!("--journal-{what}-file={}", file.display()))
        .into()
}

#[tokio::test]
async fn an_adapter_uses_renewed_certificates_without_a_restart() {
    let deployment = Deployment::on(Options { tls: true, ..Options::default() }, 1, flags).await;
    let cluster = deployment.cluster.as_ref().unwrap();
    let mut client = deployment.client(0);
    client.put("certificates", "old").await.unwrap();

    let renewal = cluster.renew_certificates().unwrap();
    renewal.trust_both().unwrap();
    renewal.sign_all().unwrap();
    renewal.trust_new_only().unwrap();
    // Restart each node, so that the adapter has to reconnect. For each new connection, the adapter must use the
    // current content of its certificate files, because the nodes no longer trust the old certificate.
    for node in cluster.nodes() {
        node.kill9();
        node.start().unwrap();
        cluster.wait_ready().await.unwrap();
        client.put("certificates", "new").await.unwrap();
    }
    assert_eq!(&client.get("certificates").await.unwrap().unwrap().0[..], b"new");
    deployment.stop().await;
}

#[tokio::test]
async fn an_adapter_without_a_certificate_reports_the_reason() {
    let deployment = Deployment::on(Options { tls: true, ..Options::default() }, 1, flags).await;
    let mut only_the_authority = flags(deployment.cluster.as_ref().unwrap());
    only_the_authority.retain(|flag| flag.starts_with("--journal-ca-file"));
    for (flags, reason) in [
        (Vec::new(), "without TLS (--journal-ca-file)"),
        (only_the_authority, "no client certificate is set (--journal-cert-file)"),
    ] {
        let refused = deployment.another(flags);
        // The adapter waits some seconds for the journal before it reports the reason.
        let log = || std::fs::read_to_string(refused.log()).unwrap();
        wait_until(reason, async || {
            let page =
                get(refused.metrics_endpoint(), "/readyz", TIMEOUT).await.map_or(String::new(), |page| page.body);
            let has_reason = |text: &str| text.contains("waiting for the journal: ") && text.contains(reason);
            has_reason(&log()) && has_reason(&page) && page.contains(" failed: no-journal: ")
        })
        .await;
        assert!(refused.wait_ready(Duration::from_secs(1)).await.is_err(), "the adapter became ready");
        refused.kill9();
    }
    deployment.stop().await;
}
