//! Power cuts on a real file system, in both deployments, under writes whose acknowledgements are
//! recorded. Those at the steps of a switch are in `../member/switch/faults.rs`.

use std::convert::Infallible;
use std::time::Duration;

use local_cluster::members::{Program, stock};
use local_cluster::{
    Client, Deployment, Options, Recorder, Setup, Unsynced, Workload, eventually, let_pass,
};
use proto::Trouble;
use proto::etcd::CompactionRequest;
use tonic::Status;

use crate::support::noise;

/// The variable of `--checkpoint-tail-bytes`, which members read, too. Zero means no checkpoints.
const TAIL_BYTES: &str = "ETCD_CHECKPOINT_TAIL_BYTES";
/// The MiB that are written before the first checkpoint. They fill more than one segment of a
/// member, so that the first trim takes a whole file out of the log.
const TRIMMED_MIB: usize = 20;
/// The troubles that would show that a process has taken a power cut for something worse.
const ALARMS: [Trouble; 4] = [
    Trouble::DAMAGED,
    Trouble::FORKED,
    Trouble::NODE_QUARANTINED,
    Trouble::DISAGREES,
];
/// What a single member logs instead of a fork, if its log lacks writes that it has served.
const FROM_COPY: &str = "from a copy of the data directory";

/// What a node logs before the other nodes have answered, and when it has opened a journal.
const FORMING: &str = "forming the cluster";
const OPENED: &str = "journal opened";
/// What an adapter logs before it creates its first store.
const FIRST_STORE: &str = "beginning with the first entry of the journal";

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn power_cuts_lose_no_write_of_three_members() {
    cut_at_each_moment(Deployment::drop_in(3), &[FORMING, OPENED, FIRST_STORE]).await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn power_cuts_lose_no_write_of_one_member() {
    cut_at_each_moment(Deployment::drop_in(1), &[OPENED, FIRST_STORE]).await;
}

/// Each cut also takes the adapters' stores, which are in memory.
#[tokio::test]
#[ignore = "run by `make soak`"]
async fn power_cuts_lose_no_write_of_standalone_nodes() {
    let small_segments = Options {
        flags: vec!["--segment-size=4MiB".into(), "--entry-max=2MiB".into()],
        ..Options::default()
    };
    let setup = Deployment::standalone(2)
        .nodes(small_segments)
        .stores_in_memory();
    cut_at_each_moment(setup, &[FORMING, OPENED, FIRST_STORE]).await;
}

/// The control. If it fails, the cuts keep unsynced data, and the other tests show nothing.
#[tokio::test]
#[ignore = "run by `make soak`"]
async fn power_cuts_lose_the_writes_of_etcd_without_syncs() {
    let Some(stock) = stock("3.6") else { return };
    let setup = Deployment::drop_in(1).stock(stock);
    let Some(members) = setup.prepare_on_disks().await.unwrap() else {
        return;
    };
    let member = &members[0];
    // The first start has syncs, so that etcd can start after the cut.
    member.replace(Program::Stock).await.unwrap();
    member.set_flag("unsafe-no-fsync", "true");
    member.restart().await.unwrap();
    // Each put takes a page of its own, because ext4 may write the first page of the new entries.
    let workload = Workload {
        value_bytes: 4096,
        ..Workload::default()
    };
    let recorder = Recorder::start(&members, workload).comparing_status(&members);
    for _ in 0..20 {
        recorder.wait_for_write(member).await.unwrap();
    }
    let written = recorder.check(&members).await.unwrap();

    members.cut_power(Unsynced::Lost).await.unwrap();
    members.start().await.unwrap();
    let acknowledged = written.acknowledged();
    let lost = written.lost(member).await.unwrap();
    println!("    {lost} of {acknowledged} acknowledged puts are lost");
    assert!(lost > 0);
}

/// Cuts the power at these lines of the first start, and then at each moment of a running cluster.
/// Each put has a key of its own, so the check at the end finds the loss of any cut.
async fn cut_at_each_moment(setup: Setup, first_start: &[&str]) {
    // Checkpoints begin later, because one that a cut interrupts holds the next up for a minute.
    let setup = setup.variable(TAIL_BYTES, "0");
    let Some(deployment) = setup.prepare_on_disks().await.unwrap() else {
        return;
    };
    let workload = Workload {
        clients: 2,
        pause: Duration::from_millis(10),
        ..Workload::default()
    };
    let recorder = Recorder::start(&deployment, workload).comparing_status(&deployment);

    for line in first_start {
        cut_at(&deployment, line).await;
    }
    start_and_write(&deployment, &recorder).await;
    cut(&deployment, "after the first writes").await;

    start_and_write(&deployment, &recorder).await;
    let mut client = deployment.client(0);
    for _ in 0..TRIMMED_MIB {
        let put = async || put_and_compact(&mut client, 1 << 20).await;
        eventually("a large put succeeds", put).await.unwrap();
    }
    recorder.wait_for_write(&deployment[0]).await.unwrap();
    cut(&deployment, "under writes").await;
    cut_at(&deployment, OPENED).await;

    // The new processes read what their predecessors have written, but not synced.
    start_and_write(&deployment, &recorder).await;
    deployment.kill_all();
    start_and_write(&deployment, &recorder).await;
    cut(&deployment, "just after a crash of all processes").await;

    deployment.set_variable(TAIL_BYTES, "100000");
    cut_at(&deployment, "checkpoint registered").await;
    cut_at(&deployment, "journal trimmed up to a checkpoint").await;
    cut_at(&deployment, "checkpoint begun").await;

    deployment.start().await.unwrap();
    let written = recorder.check(&deployment).await.unwrap();
    println!("    {written}");
    assert_no_alarm(&deployment);
}

/// Starts everything, and cuts the power once a process has halted at this line of its log. Fails
/// if no process logs the line.
async fn cut_at(deployment: &Deployment, line: &str) {
    tokio::select! {
        halted = deployment.start_until(line) => halted.unwrap(),
        never = make_checkpoints_due(deployment.client(0)) => match never {},
    }
    cut(deployment, &format!("at `{line}`")).await;
}

async fn cut(deployment: &Deployment, moment: &str) {
    let unsynced = Unsynced::random();
    deployment.cut_power(unsynced).await.unwrap();
    println!("    the power was cut {moment}; unsynced data: {unsynced:?}");
}

/// Starts everything, and returns right after each server has acknowledged a write.
async fn start_and_write(deployment: &Deployment, recorder: &Recorder) {
    deployment.start().await.unwrap();
    for server in deployment.iter() {
        recorder.wait_for_write(server).await.unwrap();
    }
}

async fn make_checkpoints_due(mut client: Client) -> Infallible {
    loop {
        // This fails while the server starts.
        let _ = put_and_compact(&mut client, 128 << 10).await;
        let_pass(Duration::from_millis(100), "the pace of the load").await;
    }
}

/// Makes the journal grow by this many bytes, but not the next checkpoint.
async fn put_and_compact(client: &mut Client, bytes: usize) -> Result<(), Status> {
    let revision = client.put("filler", noise(bytes)).await?;
    let compaction = CompactionRequest {
        revision,
        physical: false,
    };
    client.kv.compact(compaction).await.map(drop)
}

/// A process may heal itself after a false alarm, and a supervisor restarts a child that panics.
/// Only the logs show these.
fn assert_no_alarm(deployment: &Deployment) {
    let is_alarm = |line: &&str| {
        let names = |trouble: &Trouble| line.contains(&trouble.to_string());
        let is_trouble = line.contains("trouble") && ALARMS.iter().any(names);
        is_trouble || line.contains("panicked") || line.contains(FROM_COPY)
    };
    for log in deployment.logs() {
        let text = std::fs::read_to_string(&log).unwrap();
        assert_eq!(text.lines().find(is_alarm), None, "in {}", log.display());
    }
}
