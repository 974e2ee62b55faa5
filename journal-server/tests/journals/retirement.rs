//! The nodes' part in a recovery, with real processes: refusals, retiring, retired logs, and
//! superseded clusters.

use std::process::{Child, Command};

use futures::StreamExt;
use journal_client::transport::{ChannelOptions, channel};
use journal_client::{
    Cluster, Entry, Journal, MembershipChange, NodeStatus, ReadJournal, Refusal, RefusalReason,
    Superseded, TrimPolicy,
};
use local_cluster::{NodeThreads, Timers, eventually};
use proto::journal::retirement_client::RetirementClient;
use proto::journal::{DescribeRetiredRequest, RetireRequest};
use proto::peer::peer_client::PeerClient;
use proto::peer::{Generation, ProbeRequest, Supersession};
use proto::{JournalId, NodeId, Position};

use crate::address::free_address;
use crate::fill_and_checkpoint;
use crate::fillings::{connector, entries, name, reason, replacement};

/// The nodes 0 to 2 form a cluster, and node 3 joins.
struct Nodes {
    addresses: Vec<String>,
    processes: [Option<Child>; 4],
    dir: tempfile::TempDir,
}

impl Nodes {
    fn new() -> Nodes {
        let addresses = (0..4).map(|_| free_address()).collect();
        Nodes {
            addresses,
            processes: Default::default(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Kills the node, and starts it on this one of its disks.
    fn start(&mut self, node: usize, disk: &str, flags: &[&str]) {
        self.kill(node);
        let list: Vec<String> = (0..3)
            .map(|it| format!("n{it}={}", self.addresses[it]))
            .collect();
        let mut command = Command::new(env!("CARGO_BIN_EXE_journal-server"));
        command
            .args([
                "--segment-size=1MiB",
                "--entry-max=256KiB",
                "--log-level=error",
            ])
            .args(flags);
        command.envs(Timers::Short.variables());
        command.envs(NodeThreads::Serving.variable());
        command.args([
            format!("--name=n{node}"),
            format!("--listen={}", self.addresses[node]),
        ]);
        command.arg(format!(
            "--data-dir={}/{disk}-{node}",
            self.dir.path().display()
        ));
        command.arg(if node < 3 {
            format!("--initial-cluster={}", list.join(","))
        } else {
            "--join=true".into()
        });
        self.processes[node] = Some(command.spawn().unwrap());
    }

    fn kill(&mut self, node: usize) {
        if let Some(mut process) = self.processes[node].take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    fn client(&self) -> Cluster {
        Cluster::new(
            &self.addresses[..3],
            connector(),
            Timers::Short.client_settings(),
        )
        .unwrap()
    }

    async fn status(&self, node: usize, holds: impl Fn(&NodeStatus) -> bool) -> NodeStatus {
        let admin = self.client().admin();
        let status = async || match admin.status(&self.addresses[node]).await {
            Ok(status) if holds(&status) => Ok(status),
            other => Err(format!("{other:?}")),
        };
        eventually("the node has the status", status).await.unwrap()
    }

    /// Asks the node to retire until it refuses with this text.
    async fn refuses(&self, node: usize, cluster_id: &str, why: &str) {
        let refused = async || {
            let channel = channel(
                &self.addresses[node],
                connector(),
                &ChannelOptions::default(),
            )
            .unwrap();
            let request = RetireRequest {
                cluster_id: cluster_id.into(),
                ..RetireRequest::default()
            };
            let answer = RetirementClient::new(channel).retire(request).await;
            let message = answer
                .expect_err("the node must not retire")
                .message()
                .to_owned();
            if message.contains(why) {
                Ok(())
            } else {
                Err(message)
            }
        };
        eventually(why, refused).await.unwrap();
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        (0..4).for_each(|node| self.kill(node));
    }
}

/// Two of three disks are lost while the spare is down. Later the spare returns, and then the two
/// disks.
#[tokio::test]
#[ignore = "waits 16 s for elections and probes: make test-all runs it"]
async fn a_lost_cluster_retires_and_cannot_return() {
    let mut nodes = Nodes::new();
    (0..4).for_each(|node| nodes.start(node, "old", &[]));
    let client = nodes.client();
    let survivor = nodes.addresses[2].clone();
    let spare = nodes.addresses[3].clone();
    let admin = client.admin();
    let create = async || {
        client
            .journal_or_create(&name(), TrimPolicy::Checkpointed, 0)
            .await
    };
    let journal = eventually("the journal is created", create).await.unwrap();
    nodes.status(3, |_| true).await;
    let add = async || {
        admin
            .change_members(MembershipChange::AddLearner {
                address: spare.clone(),
            })
            .await
    };
    eventually("the spare is added", add).await.unwrap();
    let checkpoint = fill_and_checkpoint(&journal, "state").await;
    let last = journal.append(Entry::new("last")).await.unwrap();
    let has_all = |it: &NodeStatus| {
        let has = |id: JournalId, position: u64| {
            it.group(id).is_some_and(|group| group.applied > position)
        };
        let checkpoints = it
            .group(journal.id())
            .into_iter()
            .flat_map(|group| &group.checkpoints);
        let end = checkpoints
            .filter_map(|it| it.registered.as_ref())
            .map(|it| it.end)
            .max();
        it.change.is_empty()
            && has(journal.id(), last.0)
            && end.is_some_and(|end| has(checkpoint, end - 1))
    };
    let NodeStatus {
        cluster_id: old,
        node_id,
        ..
    } = nodes.status(2, has_all).await;
    nodes.status(3, |it| it.cluster_id == old).await;
    // Any node may tell `entries` where the journal ends, even the spare that is still catching up.
    let read_all = async || {
        let read = entries(&journal).await;
        if read.len() == 31 {
            Ok(read)
        } else {
            Err(read.len())
        }
    };
    let written = eventually("all entries are read", read_all).await.unwrap();
    let identity = journal.describe().await.unwrap().identity();

    nodes.refuses(2, &old, "n0 has its data").await;
    nodes.refuses(2, "another", "no data of that cluster").await;
    [0, 1, 3].into_iter().for_each(|node| nodes.kill(node));
    nodes.start(0, "new", &[]);
    nodes.status(0, |_| true).await;
    nodes
        .refuses(
            2,
            &old,
            &format!("n1 ({}) does not answer", nodes.addresses[1]),
        )
        .await;
    nodes.start(1, "new", &[]);
    for _ in 0..2 {
        eventually("the survivor retires", async || {
            admin.retire(&survivor, &old).await
        })
        .await
        .unwrap();
    }

    let survey = admin.survey().await;
    let directory = format!("{old}-{}", NodeId(node_id));
    assert_eq!(
        survey
            .retired()
            .iter()
            .map(|(_, it)| &it.name)
            .collect::<Vec<_>>(),
        [&directory]
    );
    assert_eq!(
        (survey.survivors(&old).len(), survey.members(&old).len()),
        (0, 4)
    );
    let retired = admin
        .retired_journal(&survivor, &directory, &name())
        .await
        .unwrap();
    assert_eq!(retired.description().identity(), identity);
    assert!(entries(&retired).await == written);
    assert_eq!(retired.description().checkpoints[0].id, checkpoint);
    let pieces = retired
        .read_checkpoint(checkpoint)
        .tail(Position(1))
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .unwrap();
    assert_eq!(pieces.entries[0].payload, "state");
    assert_eq!(
        reason(admin.retired_journal(&survivor, "..", &name()).await),
        Some(RefusalReason::Invalid)
    );
    let mut tool = Command::new(env!("CARGO_BIN_EXE_journal"));
    let shown = String::from_utf8(
        tool.env("JOURNAL_ENDPOINTS", &survivor)
            .arg("status")
            .output()
            .unwrap()
            .stdout,
    );
    assert!(
        shown
            .as_ref()
            .unwrap()
            .contains(&format!("/retired/{directory}")),
        "{shown:?}"
    );

    let admin = nodes.client().admin();
    let new = nodes.status(2, |it| it.ready).await.cluster_id;
    let publish = async |cluster: &str| {
        let filling = eventually("a filling begins", async || {
            admin.begin_filling(replacement()).await
        })
        .await
        .unwrap();
        filling
            .publish_superseding(Superseded {
                clusters: vec![cluster.into()],
                nodes: survey.members(&old),
            })
            .await
    };
    assert_eq!(reason(publish(&new).await), Some(RefusalReason::Invalid));
    publish(&old).await.unwrap();
    assert_eq!(
        reason(publish(&old).await),
        Some(RefusalReason::Exists),
        "a second recovery must not close the first"
    );

    nodes.start(3, "old", &[]);
    nodes
        .status(3, |it| it.cluster_id == new && it.retired.len() == 1)
        .await;
    nodes
        .status(2, |it| {
            it.members
                .iter()
                .any(|member| member.name == "n3" && member.role == "learner")
        })
        .await;

    (0..2).for_each(|node| nodes.start(node, "old", &[]));
    for node in 0..2 {
        nodes
            .status(node, |it| it.cluster_id.is_empty() && it.retired.len() == 1)
            .await;
    }
}

#[tokio::test]
async fn retiring_and_retired_logs_obey_the_access_rules() {
    let mut nodes = Nodes::new();
    let rules = nodes.dir.path().join("rules.toml");
    std::fs::write(
        &rules,
        "[[rule]]\nwho = ['anonymous']\nmay = ['append', 'administer']\njournals = ['*']",
    )
    .unwrap();
    nodes.start(3, "new", &[&format!("--rules={}", rules.display())]);
    nodes
        .refuses(3, "any", "may not administer journal `system`")
        .await;

    let mut node = RetirementClient::new(
        channel(&nodes.addresses[3], connector(), &Default::default()).unwrap(),
    );
    let request = DescribeRetiredRequest {
        directory: "any".into(),
        name: name().to_string(),
    };
    let refused = node.describe_retired(request).await.unwrap_err();
    assert_eq!(
        Refusal::of_status(&refused).map(|it| it.reason),
        Some(RefusalReason::Forbidden)
    );
}

/// A cluster was superseded, returned, and was then restored. Now a node of the cluster that
/// superseded it returns.
#[tokio::test]
async fn a_node_does_not_retire_for_an_older_generation() {
    let node = crate::Node::start().await;
    let admin = node.client.admin();
    let filling = eventually("a filling begins", async || {
        admin.begin_filling(replacement()).await
    })
    .await
    .unwrap();
    let own = filling.publish().await.unwrap().description;
    let probe = async |generation| {
        let generations = vec![Generation {
            name: own.name.clone(),
            generation,
        }];
        let supersession = Some(Supersession {
            clusters: vec![own.cluster_id.clone()],
            generations,
        });
        let mut peer = PeerClient::new(
            channel(&node.address, connector(), &ChannelOptions::default()).unwrap(),
        );
        // A node that retires ends, and may not answer.
        let _ = peer
            .probe(ProbeRequest {
                supersession,
                ..ProbeRequest::default()
            })
            .await;
        node.dir.path().join("retired").exists()
    };
    assert!(!probe(own.generation - 1).await);
    assert!(probe(own.generation + 1).await);
}
