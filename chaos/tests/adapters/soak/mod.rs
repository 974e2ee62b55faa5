//! One deployment of real processes runs under random faults, for seconds in `make test-all` and
//! for hours in `make soak`.
//!
//! The simulation covers the same faults far more often. This test adds what the simulation lacks:
//! real threads and signals, RocksDB, the supervisor, and the failover of connections to another
//! adapter.
//!
//! The test proceeds in rounds, while a recorder puts, reads and watches without a pause. Each
//! round injects [`faults`] and repairs them, waits until every adapter serves again, and checks
//! the answers so far. `SOAK_SECONDS` sets the duration. `SOAK_SEED` repeats a sequence of faults,
//! but not their timing.

#![expect(
    clippy::disallowed_methods,
    reason = "the plan of a soak says when each fault begins, and how long it lasts"
)]

mod faults;
mod healing;

use std::time::Duration;

use local_cluster::{
    Adapter, Deployment, Node, Options, Recorder, SlowDiskLibrary, Timers, Workload, eventually,
};
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{CompactionRequest, HashKvRequest};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::Instant;

use faults::Faults;

const ADAPTERS: usize = 3;
/// Small segments, a small cache and frequent checkpoints, so that faults often meet trims, uploads
/// and reads from disk.
const NODE_FLAGS: [&str; 3] = [
    "--segment-size=4MiB",
    "--entry-max=2MiB",
    "--ring-size=2MiB",
];
const ADAPTER_FLAG: &str = "--checkpoint-tail-bytes=1000000";

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| {
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name} must be a number"))
    })
}

#[tokio::test]
async fn random_faults_lose_no_write_and_skip_no_event() {
    let duration = Duration::from_secs(setting("SOAK_SECONDS").unwrap_or(20));
    let seed = setting("SOAK_SEED").unwrap_or_else(rand::random);
    println!("    SOAK_SEED={seed}");
    let mut options = Options {
        links: true,
        flags: NODE_FLAGS.map(String::from).into(),
        timers: Timers::Production,
        ..Options::default()
    };
    let Some(disks) = SlowDiskLibrary::preload(&mut options).unwrap() else {
        return local_cluster::skipped("there is no C compiler for the slow disk");
    };
    let deployment = Deployment::separate(ADAPTERS)
        .nodes(options)
        .flags([ADAPTER_FLAG])
        .start()
        .await
        .unwrap();
    let cluster = deployment.cluster();
    let journal = cluster
        .client()
        .unwrap()
        .journal(&"kubernetes".parse().unwrap())
        .await
        .unwrap()
        .id();
    let faults = Faults {
        cluster,
        adapters: &deployment,
        journal,
        disks,
    };
    let workload = Workload {
        clients: 2,
        // The load is light, so that several soaks fit on one machine.
        pause: Duration::from_millis(120),
        // Longer than an adapter's own request timeout, so it applies only if the adapter is
        // frozen.
        timeout: Duration::from_secs(10),
        value_bytes: 2048,
        keys: Some(50),
        readers: deployment.to_vec(),
        watchers: deployment.to_vec(),
        ..Workload::default()
    };
    let recorder = Recorder::start(&deployment, workload);

    let mut random = StdRng::seed_from_u64(seed);
    let began = Instant::now();
    let mut rounds = 0;
    let mut injected = 0;
    while began.elapsed() < duration {
        rounds += 1;
        println!("    round {rounds}, after {:.0?}", began.elapsed());
        injected += faults.inject_and_repair(&mut random).await;
        // These calls fail if a process has exited by itself.
        for node in cluster.nodes() {
            assert!(node.runs(), "{} exited: {:?}", node.name(), node.end());
        }
        deployment.wait_ready().await.unwrap();
        for adapter in deployment.iter() {
            recorder.wait_for_write(adapter).await.unwrap();
        }
        let revision = recorder.check_so_far(&deployment).await.unwrap();
        compare_and_compact(&deployment, revision).await;
    }

    let written = recorder.check(&deployment).await.unwrap().to_string();
    println!(
        "    {:.0?}: {rounds} rounds, {injected} faults, {written}",
        began.elapsed()
    );
    assert_no_panic(&deployment);
    deployment.stop().await.unwrap();
}

/// Checks that all adapters hold the same versions up to `revision`, and then compacts to that
/// revision.
async fn compare_and_compact(deployment: &Deployment, revision: i64) {
    let mut hashes = Vec::new();
    for number in 0..ADAPTERS {
        let mut client = deployment.client(number);
        let mut maintenance = MaintenanceClient::new(client.channel.clone());
        eventually("an adapter returns its hash", async || {
            // A hash covers only the versions since the last compaction. The read waits until that
            // one is applied.
            if client.get("any").await.is_err() {
                return false;
            }
            let answer = maintenance.hash_kv(HashKvRequest { revision }).await;
            answer
                .map(|answer| hashes.push(answer.into_inner().hash))
                .is_ok()
        })
        .await
        .unwrap();
    }
    assert!(
        hashes.iter().all(|hash| *hash == hashes[0]),
        "the adapters differ at revision {revision}: {hashes:?}"
    );

    let mut client = deployment.client(0);
    eventually("a compaction succeeds", async || {
        let answer = client
            .kv
            .compact(CompactionRequest {
                revision,
                physical: true,
            })
            .await;
        // An attempt that timed out may have taken effect.
        answer
            .err()
            .is_none_or(|status| status.message().contains("compacted"))
    })
    .await
    .unwrap();
}

/// A supervisor restarts an adapter that panics, and a node survives a panic in a call. Only the
/// logs show these.
fn assert_no_panic(deployment: &Deployment) {
    let nodes = deployment.cluster().nodes().iter().map(Node::log);
    for log in nodes.chain(deployment.iter().map(Adapter::log)) {
        let text = std::fs::read_to_string(&log).unwrap();
        assert_eq!(
            text.lines().find(|line| line.contains("panicked")),
            None,
            "in {}",
            log.display()
        );
    }
}
