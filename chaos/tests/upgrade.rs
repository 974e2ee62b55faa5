//! A rolling upgrade from the real programs of an earlier commit, and the rolling downgrade back to
//! them. `.ci/test/upgrade` builds those programs, and names their directory in `EARLIER_PROGRAMS`.
//!
//! A *machine* is a member, or a node and the adapter with the same number.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
// These tests run in real time, so they wait for conditions and assert no times. See clippy.toml.
#![warn(clippy::disallowed_methods)]

#[expect(dead_code, reason = "other tests use the rest")]
#[path = "support/adapters.rs"]
mod support;

use std::path::Path;

use bytes::Bytes;
use local_cluster::{Deployment, Recorder, Server, Setup, Workload, sibling_program};
use proto::etcd::compare::{CompareTarget, TargetUnion};
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::request_op::Request;
use proto::etcd::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RequestOp, TxnRequest,
};

use support::{compressible, metric_at, metric_value};

const MACHINES: usize = 3;
/// The variable of `--checkpoint-tail-bytes`, which members read, too. Zero means no checkpoints.
const TAIL_BYTES: &str = "ETCD_CHECKPOINT_TAIL_BYTES";

#[tokio::test]
#[ignore = "it needs the programs of an earlier commit: .ci/test/upgrade runs it"]
async fn both_deployments_roll_to_the_present_programs_and_back() {
    let earlier = std::env::var_os("EARLIER_PROGRAMS").expect("EARLIER_PROGRAMS is set");
    let earlier = std::fs::canonicalize(earlier).unwrap();
    let adapter = sibling_program("etcd-adapter").unwrap();
    for setup in [
        Deployment::standalone(MACHINES),
        Deployment::drop_in(MACHINES),
    ] {
        roll_there_and_back(setup, &earlier, adapter.parent().unwrap()).await;
    }
}

async fn roll_there_and_back(setup: Setup, earlier: &Path, present: &Path) {
    let deployment = setup.variable(TAIL_BYTES, "0").prepare().await.unwrap();
    for machine in 0..MACHINES {
        deployment.install_programs(machine, earlier).unwrap();
    }
    deployment.start().await.unwrap();
    let workload = Workload {
        readers: deployment.to_vec(),
        watchers: deployment.to_vec(),
        ..Workload::default()
    };
    let recorder = Recorder::start(&deployment, workload);
    check(&deployment, &recorder).await;

    for programs in [present, earlier] {
        // Only the first machine writes checkpoints, so that the test knows their release.
        deployment[0].set_variable(TAIL_BYTES, "4096");
        replace(&deployment, &recorder, 0, programs).await;
        let has_registered =
            async || metric_value(&deployment[0], "adapter_checkpoints_registered_total").await > 0;
        deployment[0]
            .wait_until("registering a checkpoint", has_registered)
            .await
            .unwrap();
        // Each kill leaves a majority with one machine of each release, and each release leads
        // once. The first victim loads a checkpoint of the other release.
        deployment.move_leader_to(0).await.unwrap();
        kill_and_refill(&deployment, &recorder, 1).await;
        replace(&deployment, &recorder, 1, programs).await;
        deployment.move_leader_to(2).await.unwrap();
        kill_and_refill(&deployment, &recorder, 0).await;
        replace(&deployment, &recorder, 2, programs).await;
    }
    let written = recorder.check(&deployment).await.unwrap();
    println!("{} puts were acknowledged", written.acknowledged());
    deployment.stop().await.unwrap();
}

/// Restarts a machine with these programs, as the guides say. Its adapter keeps its store.
async fn replace(deployment: &Deployment, recorder: &Recorder, machine: usize, programs: &Path) {
    let server = &deployment[machine];
    println!(
        "{} gets the programs of {}",
        server.name(),
        programs.display()
    );
    deployment.install_programs(machine, programs).unwrap();
    if let Some(node) = deployment.nodes().get(machine) {
        node.terminate();
        assert!(node.wait_end().await.unwrap().success());
        node.start().unwrap();
        deployment.wait_ready().await.unwrap();
        assert_runs(node.pid(), programs);
    }
    server.restart().await.unwrap();
    assert_runs(server.child("child"), programs);
    check(deployment, recorder).await;
}

fn assert_runs(pid: Option<u32>, programs: &Path) {
    let program = std::fs::read_link(format!("/proc/{}/exe", pid.unwrap())).unwrap();
    assert_eq!(program.parent(), Some(programs));
}

/// Kills a machine, and waits until the others take writes. The machine then starts without its
/// adapter's store, as it does with a tmpfs.
async fn kill_and_refill(deployment: &Deployment, recorder: &Recorder, machine: usize) {
    let server = &deployment[machine];
    let node = deployment.nodes().get(machine);
    println!("{} is killed", server.name());
    server.kill9();
    if let Some(node) = node {
        node.kill9();
    }
    for other in deployment.iter().filter(|other| other.runs()) {
        recorder.wait_for_write(other).await.unwrap();
    }

    let store = if node.is_some() {
        "store"
    } else {
        "member/adapter/store"
    };
    std::fs::remove_dir_all(server.data_dir().join(store)).unwrap();
    let logged = server.log_text().len();
    if let Some(node) = node {
        node.start().unwrap();
    }
    server.start().unwrap();
    check(deployment, recorder).await;
    let has_loaded = async || server.log_text()[logged..].contains("the checkpoint is loaded");
    server
        .wait_until("loading a checkpoint", has_loaded)
        .await
        .unwrap();
}

/// Requires that every server is ready, takes writes, agrees with the others, and has all that the
/// clients were told.
async fn check(deployment: &Deployment, recorder: &Recorder) {
    deployment.wait_ready().await.unwrap();
    for server in deployment.iter() {
        recorder.wait_for_write(server).await.unwrap();
        write_like_kubernetes(server, deployment).await;
    }
    for server in deployment.iter() {
        check_state_hash(server).await;
    }
    let revision = recorder.check_so_far(deployment).await.unwrap();
    let compaction = CompactionRequest {
        revision,
        physical: false,
    };
    deployment.client(0).kv.compact(compaction).await.unwrap();
}

/// The recorder sends only small puts. These calls add compressed entries, Txns and leases, and
/// leave one object with a lease for the next checkpoint.
async fn write_like_kubernetes(server: &Server, readers: &[Server]) {
    let (kept, _) = create_object(server).await;
    let (deleted, _) = create_object(server).await;
    let (revoked, id) = create_object(server).await;
    let deletion = DeleteRangeRequest {
        key: deleted.clone().into(),
        ..Default::default()
    };
    server.client().kv.delete_range(deletion).await.unwrap();
    let revocation = LeaseRevokeRequest { id };
    let mut leases = LeaseClient::new(server.channel());
    leases.lease_revoke(revocation).await.unwrap();

    for reader in readers {
        let value = async |key| Some(reader.client().get(key).await.unwrap()?.0);
        assert_eq!(value(&kept).await, Some(compressible().into()));
        assert_eq!(value(&deleted).await, None);
        assert_eq!(value(&revoked).await, None);
    }
}

/// Returns the new key and its lease.
async fn create_object(server: &Server) -> (String, i64) {
    let grant = LeaseGrantRequest { ttl: 86_400, id: 0 };
    let mut leases = LeaseClient::new(server.channel());
    let lease = leases.lease_grant(grant).await.unwrap().into_inner().id;
    let name = format!("objects/{lease}");
    let key = Bytes::from(name.clone());
    let is_absent = Compare {
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(0)),
        ..Default::default()
    };
    let put = PutRequest {
        key,
        value: compressible().into(),
        lease,
        ..Default::default()
    };
    let txn = TxnRequest {
        compare: vec![is_absent],
        success: vec![RequestOp {
            request: Some(Request::RequestPut(put)),
        }],
        failure: Vec::new(),
    };
    server.client().kv.txn(txn).await.unwrap();
    (name, lease)
}

async fn check_state_hash(server: &Server) {
    let comparisons = async || metric_value(server, "adapter_hash_comparisons_total").await;
    let enough = comparisons().await + MACHINES as u64;
    let has_compared = async || comparisons().await >= enough;
    server
        .wait_until("comparing its state", has_compared)
        .await
        .unwrap();
    let disagreements = metric_at(
        server.metrics_endpoint(),
        "adapter_hash_disagreements_total",
    );
    assert_eq!(disagreements.await, Some(0), "{}", server.log_end());
}
