//! Nodes that are short of disk space: they report it from the start, and a leader transfers its
//! leadership before it refuses an entry.

#![allow(clippy::unwrap_used)]
#![warn(clippy::disallowed_methods)]

mod address;

use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use journal_client::{
    AppendError, Cluster, Entry, Error, Journal, RefusalReason, TcpConnector, TrimPolicy,
};
use local_cluster::{NodeThreads, Timers, eventually};

/// Space thresholds that suit the small quotas of these tests.
const SPACE_FLAGS: [&str; 3] = [
    "--segment-size=1MiB",
    "--entry-max=256KiB",
    "--space-low=20MiB",
];

/// The nodes of a cluster, each with its own `--disk-quota`. They end with the test.
struct Nodes {
    processes: Vec<Child>,
    addresses: Vec<String>,
    client: Cluster,
    _dir: tempfile::TempDir,
}

impl Nodes {
    fn start(quotas: &[&str]) -> Nodes {
        let dir = tempfile::tempdir().unwrap();
        let addresses: Vec<_> = quotas.iter().map(|_| address::free_address()).collect();
        let members: Vec<_> = addresses
            .iter()
            .enumerate()
            .map(|(at, address)| format!("n{at}={address}"))
            .collect();
        let start = |(at, quota): (usize, &&str)| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_journal-server"));
            command.envs(Timers::Calm.variables());
            command.envs(NodeThreads::Serving.variable());
            command
                .args(SPACE_FLAGS)
                .args(["--log-level=error", &format!("--disk-quota={quota}")]);
            command.args([
                format!("--name=n{at}"),
                format!("--listen={}", addresses[at]),
            ]);
            command.arg(format!(
                "--data-dir={}",
                dir.path().join(at.to_string()).display()
            ));
            command
                .arg(format!("--initial-cluster={}", members.join(",")))
                .spawn()
                .unwrap()
        };
        let processes = quotas.iter().enumerate().map(start).collect();
        let connector = Arc::new(TcpConnector::new(None, false).unwrap());
        let client = Cluster::new(&addresses, connector, Timers::Calm.client_settings()).unwrap();
        Nodes {
            processes,
            addresses,
            client,
            _dir: dir,
        }
    }

    async fn journal(&self, policy: TrimPolicy) -> Arc<dyn Journal> {
        let created = async || {
            self.client
                .journal_or_create(&"a".parse().unwrap(), policy, 0)
                .await
        };
        Arc::new(
            eventually("the cluster has started", created)
                .await
                .unwrap(),
        )
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

#[tokio::test]
async fn a_node_short_of_space_reports_it_and_is_not_ready() {
    let nodes = Nodes::start(&["18MiB"]);
    let reported = async || match nodes.client.admin().status(&nodes.addresses[0]).await {
        Ok(status)
            if status
                .troubles
                .iter()
                .map(|it| it.starts_with("disk-low: "))
                .eq([true]) =>
        {
            Ok(status)
        }
        other => Err(other),
    };
    let status = eventually("the only trouble is disk-low", reported)
        .await
        .unwrap();
    assert!(
        status.live && !status.ready,
        "a majority that needs this node refuses entries"
    );
    let mut check = Command::new(env!("CARGO_BIN_EXE_journal"));
    check
        .args([
            "--journal-endpoints",
            &nodes.addresses[0],
            "status",
            "--check",
        ])
        .stdout(Stdio::null());
    assert_eq!(check.status().unwrap().code(), Some(1));
}

/// Only the first node has a disk quota. When it runs short of space, it must transfer its
/// leadership instead of refusing entries, because the other nodes still have space.
#[tokio::test]
async fn a_leader_short_of_space_hands_over_first() {
    let nodes = Nodes::start(&["28MiB", "0", "0"]);
    let journal = nodes.journal(TrimPolicy::Free).await;
    let admin = nodes.client.admin();
    let id = journal.describe().await.unwrap().id;
    let small = admin.status(&nodes.addresses[0]).await.unwrap().node_id;
    let leads = async || {
        let status = admin.status(&nodes.addresses[0]).await.unwrap();
        status.group(id).is_some_and(|group| group.role == "leader")
    };
    eventually("the first node leads", async || {
        // Ignore an error, because the first node may not have opened the journal yet.
        let _ = admin.transfer_leader(id, Some(proto::NodeId(small))).await;
        leads().await
    })
    .await
    .unwrap();
    let mut more = 20;
    while more > 0 {
        journal
            .append(Entry::new(vec![7; 64 << 10]))
            .await
            .expect("the others have space");
        more -= i32::from(!leads().await);
    }
}

/// The writer could fill the disks many times over between two samples of their free space. The
/// space below `low` must remain for the checkpoint that frees the disks.
#[tokio::test]
async fn a_fast_writer_is_stopped_at_the_low_threshold() {
    let nodes = Nodes::start(&["30MiB"; 3]);
    let journal = nodes.journal(TrimPolicy::Free).await;
    let mut written = 0;
    loop {
        match journal.append(Entry::new(vec![7; 250 << 10])).await {
            Ok(_) => written += 250 << 10,
            Err(AppendError::Rejected(why)) if why.reason == RefusalReason::OutOfSpace => break,
            Err(error) => panic!("{error}"),
        }
        // The quota minus `low`, and one segment, because the size of a journal is measured in
        // whole segments.
        assert!(written <= 11 << 20, "{written} bytes were admitted");
    }
    assert!(written > 1 << 20, "only {written} bytes were admitted");
}

#[tokio::test]
async fn no_journal_is_created_where_it_could_take_no_entry() {
    let nodes = Nodes::start(&["30MiB"]);
    let journal = nodes.journal(TrimPolicy::Free).await;
    let large = || Entry::new(vec![7; 250 << 10]);
    while journal.append(large()).await.is_ok() {}
    let admin = nodes.client.admin();
    let create = async |name: &str, policy: TrimPolicy| {
        admin.create(&name.parse().unwrap(), policy, 0).await
    };
    let refused = create("new", TrimPolicy::Free).await.err();
    assert!(
        matches!(&refused, Some(Error::Refused(why)) if why.reason == RefusalReason::OutOfSpace),
        "{refused:?}"
    );
    create("a", TrimPolicy::Free)
        .await
        .expect("a script may repeat a creation");
    create("kubernetes", TrimPolicy::Checkpointed)
        .await
        .expect("urgent entries and checkpoints still fit");
}

/// Deletes are urgent entries. If the pieces kept their space, no data could be deleted, and no
/// checkpoint would ever fit.
#[tokio::test]
async fn a_checkpoint_that_does_not_fit_gives_its_space_back() {
    let nodes = Nodes::start(&["30MiB"]);
    let journal = nodes.journal(TrimPolicy::Checkpointed).await;
    let large = || Entry::new(vec![7; 250 << 10]);
    while journal.append(large()).await.is_ok() {}
    let id = journal.begin_checkpoint(None, 100 << 20).await.unwrap();
    let pieces = journal.checkpoint(id);
    while pieces.append(large()).await.is_ok() {}
    eventually("a delete is accepted", async || {
        journal.append(Entry::urgent("a delete")).await
    })
    .await
    .unwrap();
    let checkpoints = journal.describe().await.unwrap().checkpoints;
    assert!(
        matches!(&checkpoints[..], [empty] if empty.id != id && empty.bytes_max == 0),
        "{checkpoints:?}"
    );
}
