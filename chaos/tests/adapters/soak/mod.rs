//! One deployment of real processes runs under random faults, for seconds in `make test-all` and for hours in `make soak`.
//!
//! The simulation covers the same faults far more often. This test adds what the simulation lacks: real threads and
//! signals, RocksDB, the supervisor, and the failover of connections to another adapter.
//!
//! The test proceeds in rounds, while [`clients`] run without a pause. Each round injects [`faults`] and repairs them,
//! waits until every adapter serves again, and checks the [`history`]. `SOAK_SECONDS` sets the duration. `SOAK_SEED`
//! repeats a sequence of faults, but not their timing.

mod clients;
mod faults;
mod healing;
mod history;

use std::path::Path;
use std::time::Duration;

use local_cluster::{Options, SlowDiskLibrary};
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{CompactionRequest, HashKvRequest};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::support::{Deployment, TIMEOUT, wait_until};
use clients::Clients;
use faults::Faults;

const ADAPTERS: usize = 3;
/// Small segments, a small cache and frequent checkpoints, so that faults often meet trims, uploads and reads from disk.
const NODE_FLAGS: [&str; 3] = ["--segment-size=4MiB", "--entry-max=2MiB", "--ring-size=2MiB"];
const ADAPTER_FLAG: &str = "--checkpoint-tail-bytes=1000000";

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

#[tokio::test]
async fn random_faults_lose_no_write_and_skip_no_event() {
    let duration = Duration::from_secs(setting("SOAK_SECONDS").unwrap_or(20));
    let seed = setting("SOAK_SEED").unwrap_or_else(rand::random);
    println!("    SOAK_SEED={seed}");
    let mut options = Options { links: true, flags: NODE_FLAGS.map(String::from).into(), ..Options::default() };
    let Some(disks) = SlowDiskLibrary::preload(&mut options).unwrap() else {
        return local_cluster::skipped("there is no C compiler for the slow disk");
    };
    let deployment = Deployment::on(options, ADAPTERS, |_| vec![ADAPTER_FLAG.into()]).await;
    let keep_logs = KeepLogsOnPanic { deployment: &deployment, seed };
    let cluster = deployment.cluster.as_ref().unwrap();
    let journal = cluster.client().unwrap().journal(&"kubernetes".parse().unwrap()).await.unwrap().id();
    let faults = Faults { cluster, adapters: &deployment.adapters, journal, disks };
    let clients = Clients::start(&deployment).await;

    let mut random = StdRng::seed_from_u64(seed);
    let began = Instant::now();
    let (mut rounds, mut injected) = (0, 0);
    while began.elapsed() < duration {
        rounds += 1;
        println!("    round {rounds}, after {:.0?}", began.elapsed());
        injected += faults.inject_and_repair(&mut random).await;
        // These calls fail if a process has exited by itself.
        for node in cluster.nodes() {
            assert!(node.runs(), "{} exited: {:?}", node.name(), node.end());
        }
        cluster.wait_ready().await.unwrap();
        for adapter in &deployment.adapters {
            adapter.wait_ready(TIMEOUT).await.unwrap();
        }
        let revision = clients.check().await;
        compare_and_compact(&deployment, revision).await;
    }

    println!("    {:.0?}: {rounds} rounds, {injected} faults, {}", began.elapsed(), clients.stop().await);
    assert_no_panic(&deployment);
    drop(keep_logs);
    deployment.stop().await;
}

/// Checks that all adapters hold the same versions up to `revision`, and then compacts to that revision.
async fn compare_and_compact(deployment: &Deployment, revision: i64) {
    let mut hashes = Vec::new();
    for number in 0..ADAPTERS {
        let mut client = deployment.client(number);
        let mut maintenance = MaintenanceClient::new(client.channel.clone());
        wait_until("an adapter returns its hash", async || {
            // A hash covers only the versions since the last compaction. The read waits until that one is applied.
            if client.get("any").await.is_err() {
                return false;
            }
            let answer = maintenance.hash_kv(HashKvRequest { revision }).await;
            answer.map(|answer| hashes.push(answer.into_inner().hash)).is_ok()
        })
        .await;
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "the adapters differ at revision {revision}: {hashes:?}");

    let mut client = deployment.client(0);
    wait_until("a compaction succeeds", async || {
        let answer = client.kv.compact(CompactionRequest { revision, physical: true }).await;
        // An attempt that timed out may have taken effect.
        answer.err().is_none_or(|status| status.message().contains("compacted"))
    })
    .await;
}

/// A supervisor restarts an adapter that panics, and a node survives a panic in a call. Only the logs show these.
fn assert_no_panic(deployment: &Deployment) {
    for (name, log) in logs(deployment) {
        let log = std::fs::read_to_string(log).unwrap();
        assert_eq!(log.lines().find(|line| line.contains("panicked")), None, "in the log of {name}");
    }
}

/// The name and the log file of every node and adapter.
fn logs(deployment: &Deployment) -> impl Iterator<Item = (&str, std::path::PathBuf)> {
    let nodes = deployment.cluster.iter().flat_map(|cluster| cluster.nodes()).map(|node| (node.name(), node.log()));
    nodes.chain(deployment.adapters.iter().map(|adapter| (adapter.name(), adapter.log())))
}

/// Copies the logs out of the temporary directories if the test fails, because a failure may take hours to repeat.
struct KeepLogsOnPanic<'a> {
    deployment: &'a Deployment,
    seed: u64,
}

impl Drop for KeepLogsOnPanic<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("soak-{}", self.seed));
        let copied = std::fs::create_dir_all(&dir).and_then(|()| {
            logs(self.deployment).try_for_each(|(name, log)| std::fs::copy(log, dir.join(name)).map(drop))
        });
        match copied {
            Ok(()) => println!("    the logs are in {}", dir.display()),
            Err(error) => println!("    cannot copy the logs to {}: {error}", dir.display()),
        }
    }
}
