//! One deployment of real processes runs under random faults, for seconds in `make test-all` and
//! for hours in `make soak`.
//!
//! The simulation covers the same faults far more often. This test adds what the simulation lacks:
//! real threads and signals, RocksDB, the supervisor, and the failover of connections to another
//! adapter.
//!
//! The test proceeds in rounds, while a recorder puts, reads and watches without a pause. Each
//! round injects two faults, which may overlap, waits until every adapter serves again, and checks
//! the answers so far. `SOAK_SECONDS` sets the duration. `SOAK_SEED` repeats a sequence of faults,
//! but not their timing.

#![expect(
    clippy::disallowed_methods,
    reason = "the plan of a soak says when each fault begins, and how long it lasts"
)]

mod healing;

use std::time::Duration;

use local_cluster::{Deployment, Fault, Options, Recorder, Setup, Timers, Workload, eventually};
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{CompactionRequest, HashKvRequest};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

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

/// A fault, with the random choices for its injection.
#[derive(Debug)]
struct Plan {
    fault: Fault,
    machines: Vec<usize>,
    delay: Duration,
    length: Duration,
}

impl Plan {
    /// The fault hits one, two or all of `machines`. Half of the time, `leader` is among them.
    fn draw(random: &mut StdRng, faults: &[Fault], machines: &[usize], leader: usize) -> Plan {
        let mut machines = machines.to_vec();
        machines.shuffle(random);
        if random.random_bool(0.5) {
            machines.sort_by_key(|machine| *machine != leader);
        }
        let fault = *faults.choose(random).unwrap();
        // A partition needs a machine on its other side.
        let most = if fault.is_partition() { 2 } else { usize::MAX };
        machines.truncate(*[1, 1, 1, 2, most].choose(random).unwrap());
        // A fault is shorter than an election, longer than an election, or longer than the timeout
        // of a request.
        let longest = *[500, 4_000, 4_000, 12_000].choose(random).unwrap();
        Plan {
            fault,
            machines,
            delay: Duration::from_millis(random.random_range(0..3_000)),
            length: Duration::from_millis(random.random_range(longest / 4..longest)),
        }
    }

    async fn run(&self, deployment: &Deployment) {
        sleep(self.delay).await;
        println!("      {self:?}");
        let meanwhile = async { sleep(self.length).await };
        let injected = deployment.during(self.fault, &self.machines, meanwhile);
        injected.await.unwrap();
    }
}

/// Injects two faults, and ends them. The test of [`healing`] has those that lose data.
async fn run_round(deployment: &Deployment, random: &mut StdRng) {
    let mut faults = deployment.possible_faults();
    faults.retain(|fault| !fault.loses_data());
    let machines = Vec::from_iter(deployment.machines());
    let leader = deployment.leader_among(&machines).await.unwrap();
    let first = Plan::draw(random, &faults, &machines, leader);
    faults.retain(|fault| !(fault.is_partition() && first.fault.is_partition()));
    let is_free = |machine: &usize| first.fault.is_around() || !first.machines.contains(machine);
    let mut free = Vec::from_iter(machines.iter().copied().filter(is_free));
    if free.is_empty() {
        faults.retain(|fault| fault.is_around());
        free = machines;
    }
    let second = Plan::draw(random, &faults, &free, leader);
    tokio::join!(first.run(deployment), second.run(deployment));
}

#[tokio::test]
async fn random_faults_lose_nothing_standalone() {
    let options = Options {
        flags: NODE_FLAGS.map(String::from).into(),
        ..Options::default()
    };
    let setup = Deployment::standalone(ADAPTERS).nodes(options);
    soak(setup.flags([ADAPTER_FLAG])).await;
}

#[tokio::test]
async fn random_faults_lose_nothing_among_members() {
    soak(Deployment::drop_in(ADAPTERS).tls()).await;
}

async fn soak(setup: Setup) {
    let seconds = setting("SOAK_SECONDS");
    let duration = Duration::from_secs(seconds.unwrap_or(20));
    // A short run only shows that the soak works, so it always draws the same faults.
    let seed = setting("SOAK_SEED").unwrap_or_else(|| seconds.map_or(1, |_| rand::random()));
    println!("    SOAK_SEED={seed}");
    let setup = setup.host_names().zones(Duration::ZERO);
    let mut deployment = setup.timers(Timers::Production).prepare().await.unwrap();
    if let Err(why) = deployment.add_surroundings() {
        return local_cluster::skipped(&why.to_string());
    }
    if seconds.is_some() {
        deployment.add_disks().unwrap();
    }
    deployment.start().await.unwrap();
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
    let recorder = Recorder::start(&deployment, workload).comparing_status(&deployment);

    let mut random = StdRng::seed_from_u64(seed);
    let began = Instant::now();
    let mut rounds = 0;
    while began.elapsed() < duration {
        rounds += 1;
        println!("    round {rounds}, after {:.0?}", began.elapsed());
        run_round(&deployment, &mut random).await;
        // These calls fail if a process has exited by itself.
        for node in deployment.nodes() {
            assert!(node.runs(), "{} exited: {:?}", node.name(), node.end());
        }
        deployment.wait_ready().await.unwrap();
        for adapter in deployment.iter() {
            recorder.wait_for_write(adapter).await.unwrap();
        }
        let revision = recorder.check_so_far(&deployment).await.unwrap();
        compare_and_compact(&deployment, revision).await;
    }

    assert!(recorder.has_compared_status());
    let written = recorder.check(&deployment).await.unwrap().to_string();
    println!("    {:.0?}: {rounds} rounds, {written}", began.elapsed());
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
    for log in deployment.logs() {
        let text = std::fs::read_to_string(&log).unwrap();
        assert_eq!(
            text.lines().find(|line| line.contains("panicked")),
            None,
            "in {}",
            log.display()
        );
    }
}
