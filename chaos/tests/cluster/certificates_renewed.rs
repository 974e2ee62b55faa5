//! A cluster moves to a new certificate authority while it is in use. First the nodes trust both
//! the old and the new authority, then they get new certificates, and finally they stop trusting
//! the old authority. No process restarts, and no appender is affected.

use std::time::Duration;

use journal_client::{ClientSettings, Error};
use local_cluster::check::history::Outcome;
use local_cluster::check::traffic::Load;
use local_cluster::{Cluster, Options, Page, Timers, eventually, let_pass};

use crate::metrics::metric_value;
use crate::support::{ClusterTest, append};

#[tokio::test]
async fn the_authority_is_replaced_without_a_restart() {
    let load = Load {
        appenders: 4,
        streamers: 1,
        ..Load::default()
    };
    let mut test = ClusterTest::begin_with_load(
        Options {
            tls: true,
            links: true,
            ..Options::default()
        },
        load,
    )
    .await;
    let pids: Vec<_> = test.cluster.nodes().iter().map(|node| node.pid()).collect();
    let expiry = expiry_of(&test.cluster).await;
    let short = || ClientSettings {
        leader_timeout: Duration::from_secs(1),
        ..ClientSettings::default()
    };

    let renewal = test.cluster.renew_certificates().unwrap();
    renewal.trust_both().unwrap();
    // Certificates of both authorities are accepted now.
    let old = test
        .cluster
        .client_with_certificate(Some(renewal.outdated()), Timers::Calm.client_settings())
        .unwrap();
    old.admin().list().await.unwrap();
    renewal.sign_all().unwrap();
    let new = test.cluster.client().unwrap();
    new.admin().list().await.unwrap();
    let old = test
        .cluster
        .client_with_certificate(Some(renewal.outdated()), Timers::Calm.client_settings())
        .unwrap();
    old.admin().list().await.unwrap();

    renewal.trust_new_only().unwrap();
    let fresh = test
        .cluster
        .client_with_certificate(Some(renewal.outdated()), short())
        .unwrap();
    let refused = fresh.admin().list().await;
    assert!(
        matches!(refused, Err(Error::Unavailable(_))),
        "an old certificate was accepted: {refused:?}"
    );
    // These calls trust only the new authority, so they prove that every node presents a new
    // certificate.
    for number in 0..3 {
        test.cluster.status(number).await.unwrap();
    }

    // Briefly cut the links of each node in turn, so that the nodes must reconnect with their new
    // certificates.
    for number in 0..3 {
        for other in (0..3).filter(|other| *other != number) {
            test.cluster.link(number, other).cut();
        }
        let_pass(Duration::from_millis(20), "the length of the cut").await;
        test.cluster.heal();
        test.wait_for_appends().await;
    }
    test.cluster.wait_ready().await.unwrap();

    let (history, _) = test.end().await;
    let lost = history
        .appends
        .iter()
        .filter(|append| matches!(append.outcome, Outcome::Rejected(_)))
        .count();
    assert_eq!(lost, 0, "appends were rejected");
    append(&test.journal, "with new certificates")
        .await
        .unwrap();
    let now: Vec<_> = test.cluster.nodes().iter().map(|node| node.pid()).collect();
    assert_eq!(now, pids, "a node was restarted");
    assert!(
        expiry.is_some() && expiry_of(&test.cluster).await.is_some(),
        "the expiry of certificates is not exported"
    );
    for number in 0..3 {
        test.assert_same_entries_on(number).await;
    }
}

#[tokio::test]
async fn invalid_certificates_are_reported_and_not_used() {
    let cluster = Cluster::start(Options {
        tls: true,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal("guarded").await.unwrap();
    let certificate_files = cluster.certificate_files("n1").unwrap();
    let good = std::fs::read(&certificate_files.cert).unwrap();
    std::fs::write(&certificate_files.cert, "half a certifi").unwrap();

    // The node cannot load the broken file, so it keeps using its previous certificate, also for
    // new connections.
    cluster.status(0).await.unwrap();
    append(&journal, "still at work").await.unwrap();
    // The count may be 1 or 2. The node fails to load the file when it accepts a connection, and
    // fails a second time if it also opens a connection to another node meanwhile.
    eventually("the node reports the failure", async || {
        metric_value(cluster.node(0), "journal_reload_failures_total")
            .await
            .is_some_and(|count| count > 0.0)
    })
    .await
    .unwrap();

    std::fs::write(&certificate_files.cert, good).unwrap();
    cluster.status(0).await.unwrap();
    cluster.wait_ready().await.unwrap();
}

async fn metrics_of(cluster: &Cluster, number: usize) -> String {
    let Page { body, .. } = cluster.node(number).page("/metrics").await.unwrap();
    body
}

async fn expiry_of(cluster: &Cluster) -> Option<String> {
    let page = metrics_of(cluster, 0).await;
    page.lines()
        .find(|line| line.starts_with("journal_tls_certificate_expiry_seconds "))
        .map(str::to_owned)
}
