//! Adapters of a journal that requires client certificates.

use local_cluster::{Deployment, Options, eventually};

async fn start() -> Deployment {
    Deployment::standalone(1)
        .nodes(Options {
            tls: true,
            ..Options::default()
        })
        .start()
        .await
        .unwrap()
}

#[tokio::test]
async fn an_adapter_uses_renewed_certificates_without_a_restart() {
    let deployment = start().await;
    let cluster = deployment.cluster();
    let mut client = deployment.client(0);
    client.put("certificates", "old").await.unwrap();

    let renewal = cluster.renew_certificates().unwrap();
    renewal.trust_both().unwrap();
    renewal.sign_all().unwrap();
    renewal.trust_new_only().unwrap();
    // Restart each node, so that the adapter has to reconnect. For each new connection, the adapter
    // must use the current content of its certificate files, because the nodes no longer trust the
    // old certificate.
    for node in cluster.nodes() {
        node.kill9();
        node.start().unwrap();
        cluster.wait_ready().await.unwrap();
        client.put("certificates", "new").await.unwrap();
    }
    assert_eq!(
        &client.get("certificates").await.unwrap().unwrap().0[..],
        b"new"
    );
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn an_adapter_without_a_certificate_reports_the_reason() {
    let mut deployment = start().await;
    for (missing, reason) in [
        (
            &["ca", "cert", "key"][..],
            "without TLS (--journal-ca-file)",
        ),
        (
            &["cert", "key"],
            "no client certificate is set (--journal-cert-file)",
        ),
    ] {
        let refused = deployment.add().unwrap();
        missing
            .iter()
            .for_each(|what| refused.remove_flag(&format!("journal-{what}-file")));
        refused.start().unwrap();
        // The adapter waits some seconds for the journal before it reports the reason.
        eventually(reason, async || {
            let page = refused
                .page("/readyz")
                .await
                .map_or(String::new(), |page| page.body);
            let has_reason =
                |text: &str| text.contains("waiting for the journal: ") && text.contains(reason);
            has_reason(&refused.log_text())
                && has_reason(&page)
                && page.contains(" failed: no-journal: ")
        })
        .await
        .unwrap();
        assert!(!refused.is_ready().await, "the adapter became ready");
        refused.kill9();
    }
    deployment.stop().await.unwrap();
}
