//! The leader of a journal, or an adapter, is killed during writes, and starts again.

use crate::nodes::ClusterTest;
use crate::support::{Deployment, TIMEOUT, wait_until};

#[tokio::test]
async fn a_killed_leader_loses_no_acknowledged_entry() {
    let mut test = ClusterTest::begin().await;
    for _ in 0..2 {
        let leader = test.cluster.node(test.leader().await);
        leader.kill9();
        test.wait_for_appends().await;
        leader.start().unwrap();
        test.cluster.wait_ready().await.unwrap();
    }
    test.end().await;
    for number in 0..3 {
        test.assert_same_entries_on(number).await;
    }
}

#[tokio::test]
async fn a_killed_adapter_loses_no_acknowledged_write() {
    let deployment = Deployment::on_a_journal(1).await;
    for round in 0..3 {
        let mut writers = tokio::task::JoinSet::new();
        for writer in 0..8 {
            let mut client = deployment.client(0);
            writers.spawn(async move {
                let mut last = None;
                for number in 0.. {
                    let key = format!("killed/{round}/{writer}");
                    match client.put(&key, number.to_string()).await {
                        Ok(revision) => last = Some((key, number, revision)),
                        Err(_) => break,
                    }
                }
                last
            });
        }
        let mut client = deployment.client(0);
        for writer in 0..8 {
            // A value of two digits shows that the writer has received answers.
            let key = format!("killed/{round}/{writer}");
            let has_written = async || client.get(&key).await.unwrap().is_some_and(|(value, _)| value.len() > 1);
            wait_until("each writer has written", has_written).await;
        }
        deployment.adapters[0].kill9();
        let mut acknowledged = Vec::new();
        while let Some(last) = writers.join_next().await {
            acknowledged.push(last.unwrap().expect("each writer wrote something"));
        }
        deployment.adapters[0].start().unwrap();
        deployment.adapters[0].wait_ready(TIMEOUT).await.unwrap();
        let mut client = deployment.client(0);
        for (key, number, revision) in acknowledged {
            let (value, mod_revision) = client.get(&key).await.unwrap().expect("an acknowledged key is there");
            let found: i64 = std::str::from_utf8(&value).unwrap().parse().unwrap();
            // The write of `number + 1` was in flight when the adapter was killed, and may have taken effect.
            assert!(found == number || found == number + 1, "{key}: {number} was acknowledged, found {found}");
            assert!(mod_revision >= revision, "{key}: revision {revision} became {mod_revision}");
        }
    }
    deployment.stop().await;
}
