//! Nothing commits for a while: every waiting client still gets an answer in bounded time.

use std::time::Duration;

use futures::future::join_all;
use journal_client::{AppendError, ClientSettings, Entry, Journal};
use local_cluster::{Cluster, Options, PATIENCE, Timers, eventually, let_pass};
use tokio::time::timeout;

use crate::support::{append, stall, start_with_proxies};

#[tokio::test]
async fn streams_continue_after_a_full_inflight_budget() {
    let flags = vec!["--inflight-max=96MiB".to_owned()];
    let cluster = Cluster::start(Options {
        links: true,
        flags,
        ..Options::default()
    })
    .await
    .unwrap();
    let id = cluster.journal("full").await.unwrap().id();
    let settings = ClientSettings {
        unanswered_bytes_max: 96 << 20,
        ..Timers::Calm.client_settings()
    };
    let writers = [(); 4].map(|()| {
        cluster
            .client_with(settings.clone())
            .unwrap()
            .journal_with_id(id)
    });
    for writer in &writers {
        append(writer, "first").await.unwrap();
    }
    let leader = cluster.leader_of(id).await.unwrap();
    stall(&cluster, leader);
    // Nothing commits now, so the entries use up the node's inflight budget, which all clients
    // share. Send more than that budget, so that each client still has entries to send when the
    // budget is full.
    let payload = bytes::Bytes::from(vec![7; 2 << 20]);
    let appends = writers
        .iter()
        .flat_map(|writer| [(); 45].map(|()| writer.append(Entry::new(payload.clone()))));
    let healed = async {
        let_pass(Duration::from_secs(2), "the length of the stall").await;
        cluster.heal();
    };
    let answered = timeout(PATIENCE, async {
        tokio::join!(join_all(appends), healed).0
    });
    let answers = answered.await.expect("the streams block each other");
    let failed: Vec<_> = answers.iter().filter(|answer| answer.is_err()).collect();
    assert!(
        failed.is_empty(),
        "{} of {} failed, the first: {:?}",
        failed.len(),
        answers.len(),
        failed[0]
    );
}

#[tokio::test]
async fn an_append_during_a_failed_transfer_is_answered() {
    let (cluster, journal, leader) = start_with_proxies("moving", Timers::Calm).await;
    let (_, offline) = cluster.others(leader).next().unwrap();
    offline.kill9();
    let second = append(&journal, "second").await.unwrap();
    cluster.isolate(leader);
    let admin = cluster.client().unwrap().admin();
    let transfer = async {
        let durable = async || {
            Some(
                cluster
                    .status(leader)
                    .await
                    .ok()?
                    .group(journal.id())?
                    .durable,
            )
        };
        eventually("the leader has the third entry", async || {
            durable().await > Some(second.next().0)
        })
        .await
        .unwrap();
        // A transfer first waits for the entries in flight. The isolated leader cannot commit the
        // entry "third", so the transfer times out.
        admin.transfer_leader(journal.id(), None).await
    };
    let both = timeout(PATIENCE, async {
        tokio::join!(append(&journal, "third"), transfer)
    });
    let (outcome, moved) = both.await.expect("the append was not answered");
    assert!(
        matches!(outcome, Err(AppendError::Unknown(_))),
        "{outcome:?}"
    );
    assert!(moved.is_err(), "{moved:?}");
}
