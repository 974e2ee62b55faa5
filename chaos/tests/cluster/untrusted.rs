//! Clients and nodes without a certificate, or with one from an unknown authority.

use std::time::Duration;

use journal_client::{ClientSettings, Error};
use local_cluster::{Cluster, Options};

use crate::support::append;

#[tokio::test]
async fn only_clients_with_a_valid_certificate_are_served() {
    let cluster = Cluster::start(Options {
        tls: true,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal("guarded").await.unwrap();
    append(&journal, "with a valid certificate").await.unwrap();

    let short = || ClientSettings {
        leader_timeout: Duration::from_secs(1),
        ..ClientSettings::default()
    };
    let forged = cluster.forged_certificate("operator").unwrap();
    let anonymous = {
        let mut certificate_files = forged.clone();
        certificate_files.cert = certificate_files.cert.with_extension("absent");
        certificate_files
    };
    for (certificate_files, who) in [
        (Some(forged), "a client with a forged certificate"),
        (Some(anonymous), "a client without a certificate"),
    ] {
        let client = cluster
            .client_with_certificate(certificate_files, short())
            .unwrap();
        let refused = client.admin().list().await;
        assert!(
            matches!(refused, Err(Error::Unavailable(_))),
            "{who} got {refused:?}"
        );
    }
    let plain = cluster.client_with_certificate(None, short()).unwrap();
    let refused = plain.admin().list().await;
    assert!(
        matches!(refused, Err(Error::Unavailable(_))),
        "plaintext got {refused:?}"
    );

    append(&journal, "still at work").await.unwrap();
}

#[tokio::test]
async fn a_node_with_a_forged_certificate_cannot_join() {
    let cluster = Cluster::start(Options {
        tls: true,
        extra_nodes: 1,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal("guarded").await.unwrap();
    let forged = cluster.forged_certificate("n4").unwrap();
    let forger = cluster.node(3);
    forger.set_flags([
        format!("--cert-file={}", forged.cert.display()),
        format!("--key-file={}", forged.key.display()),
    ]);
    forger.start().unwrap();
    let change = journal_client::MembershipChange::AddLearner {
        address: forger.endpoint().to_string(),
    };
    let admitted = cluster
        .client()
        .unwrap()
        .admin()
        .change_members(change)
        .await;
    assert!(
        admitted.is_err(),
        "the cluster admitted the node: {admitted:?}"
    );
    assert!(forger.ready().await.is_err());
    append(&journal, "still at work").await.unwrap();
}
