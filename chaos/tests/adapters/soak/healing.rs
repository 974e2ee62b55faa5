//! Real processes lose disks, machines and zones, and get no command. They run with the waits of production, so a round
//! takes minutes. After each fault the cluster must heal by itself, with every acknowledged write.
//!
//! Adapters fail only with their zone, which the cluster survives. So no rebuild has an excuse for a loss.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use journal_client::Change;
use local_cluster::check::health;
use local_cluster::{Adapter, Cluster, Node, Options, Process, Signal, sibling_program};
use parking_lot::Mutex;
use proto::etcd::RangeRequest;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{ADAPTER_FLAG, KeepLogsOnPanic, NODE_FLAGS, assert_no_panic, setting};
use crate::support::{Client, Deployment, TIMEOUT, wait_until};

/// The zones of the three initial members and the two spares. Adapter `n` is in zone `n`.
const ZONES: [usize; 5] = [0, 1, 2, 0, 3];
const VOTERS: usize = 3;
const ADAPTERS: usize = 2;
/// The pause between two writes of a client. There is one client for each adapter.
const WRITE_EVERY: Duration = Duration::from_millis(200);
/// The hang guard for healing. It covers two rebuilds, and the backoff of a name that is admitted for the fifth time.
const HEALS_WITHIN: Duration = Duration::from_secs(1800);

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillVoter,
    LoseDisk,
    LoseZone,
    Isolate,
    /// Two voters lose their disks, while the third is down. The archiver is killed during the wait.
    LoseMajority,
    LoseAllDisks,
    /// The volumes of two voters are missing, and return before or after the rebuild.
    MissVolumes,
}

/// What the clients were told.
#[derive(Default)]
struct Written {
    keys: BTreeSet<Bytes>,
    revision: i64,
    failed: u64,
}

#[tokio::test]
#[ignore = "it takes an hour: make soak runs it"]
async fn a_cluster_heals_without_a_command() {
    let duration = Duration::from_secs(setting("SOAK_HEALING_SECONDS").unwrap_or(3600));
    let seed = setting("SOAK_SEED").unwrap_or_else(rand::random);
    println!("    SOAK_SEED={seed}");
    let (extra_nodes, flags) = (ZONES.len() - VOTERS, NODE_FLAGS.map(String::from).into());
    let options = Options { extra_nodes, links: true, flags, ..Options::default() };
    let deployment = Deployment::on(options, ADAPTERS, |_| vec![ADAPTER_FLAG.into()]).await;
    let keep_logs = KeepLogsOnPanic { deployment: &deployment, seed };
    let cluster = deployment.cluster.as_ref().unwrap();
    install(cluster).await;
    let archiver = start_archiver(cluster);
    let written = Arc::new(Mutex::new(Written::default()));
    let mut writers = JoinSet::new();
    for number in 0..ADAPTERS {
        writers.spawn(write_forever(number, deployment.client(number), written.clone()));
    }
    let mut site = Site { deployment: &deployment, cluster, archiver, random: StdRng::seed_from_u64(seed) };

    let (began, mut rounds, mut faults) = (Instant::now(), 0, Vec::new());
    site.heals(&written).await;
    while began.elapsed() < duration {
        if faults.is_empty() {
            use Fault::*;
            faults = vec![KillVoter, LoseDisk, LoseZone, Isolate, LoseMajority, LoseAllDisks, MissVolumes];
            faults.shuffle(&mut site.random);
        }
        let fault = faults.pop().unwrap();
        // A spare is fit after a minute. Some faults come earlier.
        site.pause(30, 90).await;
        rounds += 1;
        println!("    round {rounds}, after {:.0?}: {fault:?}", began.elapsed());
        site.inject(fault).await;
        let repaired = Instant::now();
        let keys = site.heals(&written).await;
        assert!(writers.try_join_next().is_none(), "a client has found a violation");
        println!("      healthy {:.0?} after the machines returned, with all {keys} writes", repaired.elapsed());
    }

    writers.shutdown().await;
    let keys = site.heals(&written).await;
    let logs: String = cluster.nodes().iter().map(|node| std::fs::read_to_string(node.log()).unwrap()).collect();
    let steps = logs.lines().filter(|line| line.contains("exchange step taken"));
    let count = |kind| steps.clone().filter(|line| line.contains(kind)).count();
    let (exchanges, admissions, failed) = (count("exchange: "), count("admit: "), written.lock().failed);
    println!("    {:.0?}: {rounds} rounds, {exchanges} exchanges, {admissions} admissions", began.elapsed());
    println!("    {keys} acknowledged writes, none lost; {failed} calls failed");
    assert_no_panic(&deployment);
    drop((site, keep_logs));
    deployment.stop().await;
}

/// Gives the nodes their zones, and adds the spares. These are the last commands.
async fn install(cluster: &Cluster) {
    for (node, zone) in cluster.nodes().iter().zip(ZONES) {
        node.kill9();
        node.set_flags([format!("--zone=z{zone}")]);
        node.start().unwrap();
    }
    let admin = cluster.client().unwrap().admin();
    for spare in &cluster.nodes()[VOTERS..] {
        let add = Change::AddLearner { address: spare.endpoint().to_string() };
        wait_until("a spare is added", async || admin.change_members(add.clone()).await.is_ok()).await;
    }
}

fn addresses(cluster: &Cluster) -> Vec<String> {
    cluster.nodes().iter().map(|node| node.endpoint().to_string()).collect()
}

fn start_archiver(cluster: &Cluster) -> Process {
    let archive = cluster.dir().join("archive");
    std::fs::create_dir_all(&archive).unwrap();
    let mut command = Command::new(sibling_program("etcd-adapter").unwrap());
    // The fence is true, because the machines have fixed addresses.
    command.args(["archive", "run", "--fence=true"]).arg(format!("--to=file://{}", archive.display()));
    command.arg(format!("--journal-endpoints={}", addresses(cluster).join(",")));
    command.arg(format!("--metrics-listen=127.0.0.1:{}", cluster.adapter_port(9, 0)));
    Process::spawn(command, &cluster.dir().join("archiver.log")).unwrap()
}

async fn write_forever(adapter: usize, mut client: Client, written: Arc<Mutex<Written>>) {
    for number in 0u64.. {
        sleep(WRITE_EVERY).await;
        let (key, floor) = (format!("k/{adapter}/{number}"), written.lock().revision);
        let answer = timeout(TIMEOUT, client.put(&key, vec![b'v'; 200])).await;
        let mut written = written.lock();
        let Ok(Ok(revision)) = answer else {
            written.failed += 1;
            continue;
        };
        assert!(revision > floor, "the revision fell from {floor} to {revision}");
        written.revision = written.revision.max(revision);
        written.keys.insert(key.into());
    }
}

struct Site<'a> {
    deployment: &'a Deployment,
    cluster: &'a Cluster,
    archiver: Process,
    random: StdRng,
}

impl Site<'_> {
    async fn pause(&mut self, least_seconds: u64, most_seconds: u64) {
        sleep(Duration::from_secs(self.random.random_range(least_seconds..most_seconds))).await;
    }

    /// The numbers of the nodes that vote, in random order.
    async fn voters(&mut self) -> Vec<usize> {
        let mut members = Vec::new();
        wait_until("a node reports the members", async || {
            self.cluster.status(0).await.map(|status| members = status.members).is_ok()
        })
        .await;
        let votes = |node: &Node| members.iter().any(|member| member.name == node.name() && member.role == "voter");
        let mut voters: Vec<usize> = (0..ZONES.len()).filter(|number| votes(self.cluster.node(*number))).collect();
        assert_eq!(voters.iter().map(|voter| ZONES[*voter]).collect::<BTreeSet<_>>().len(), VOTERS, "{members:?}");
        voters.shuffle(&mut self.random);
        voters
    }

    /// Injects a fault, and returns when all machines are back.
    async fn inject(&mut self, fault: Fault) {
        let (cluster, voters) = (self.cluster, self.voters().await);
        let [first, second, third] = [0, 1, 2].map(|number| cluster.node(voters[number]));
        println!("      the voters are {}, {} and {}", first.name(), second.name(), third.name());
        match fault {
            Fault::KillVoter => {
                first.kill9();
                self.pause(40, 60).await;
            }
            Fault::LoseDisk => wipe([first]),
            Fault::LoseZone => {
                let zone = ZONES[voters[0]];
                let nodes = cluster.nodes().iter().zip(ZONES).filter(|(_, own)| *own == zone).map(|(node, _)| node);
                nodes.for_each(Node::kill9);
                let adapter = self.deployment.adapters.get(zone);
                adapter.into_iter().for_each(Adapter::kill9);
                self.pause(20, 60).await;
                if let Some(adapter) = adapter {
                    std::fs::remove_dir_all(adapter.dir()).unwrap();
                    adapter.start().unwrap();
                }
            }
            Fault::Isolate => {
                cluster.isolate(voters[0]);
                self.pause(20, 60).await;
                cluster.heal();
            }
            Fault::LoseMajority => {
                third.kill9();
                self.pause(1, 4).await;
                wipe([first, second]);
                self.restart_nodes();
                self.pause(1, 30).await;
                self.archiver.signal(Signal::Kill);
                self.archiver = start_archiver(cluster);
            }
            Fault::LoseAllDisks => wipe(cluster.nodes()),
            Fault::MissVolumes => {
                let unmounted = |node: &Node| node.home().join("unmounted");
                let mount = |node: &Node, from: &Path, to: &Path| {
                    std::fs::rename(from, to).unwrap();
                    node.start().unwrap();
                };
                [first, second].into_iter().for_each(Node::kill9);
                [first, second].into_iter().for_each(|node| mount(node, &node.dir(), &unmounted(node)));
                sleep(Duration::from_secs(*[60, 150].choose(&mut self.random).unwrap())).await;
                wipe([first, second]);
                [first, second].into_iter().for_each(|node| mount(node, &unmounted(node), &node.dir()));
            }
        }
        self.restart_nodes();
    }

    /// Starts the nodes that the test has killed. A node that has exited by itself stays down, and fails the test.
    fn restart_nodes(&self) {
        self.cluster.nodes().iter().filter(|node| node.pid().is_none()).for_each(|node| node.start().unwrap());
    }

    /// Waits until the cluster is healthy. Then checks that every adapter has all acknowledged writes, and returns their
    /// number.
    async fn heals(&mut self, written: &Mutex<Written>) -> usize {
        let deadline = Instant::now() + HEALS_WITHIN;
        loop {
            let due = written.lock().keys.clone();
            match self.keys_if_healthy().await {
                Ok(lists) => {
                    let lost: Vec<&Bytes> = lists.iter().flat_map(|keys| due.difference(keys)).collect();
                    assert!(lost.is_empty(), "acknowledged writes are lost: {lost:?}");
                    return due.len();
                }
                Err(error) => assert!(Instant::now() < deadline, "the cluster does not heal: {error:#}"),
            }
            assert_eq!(self.archiver.ended(), None, "the archiver has exited");
            for node in self.cluster.nodes() {
                assert!(node.runs(), "{} exited: {:?}", node.name(), node.end());
            }
            sleep(Duration::from_secs(2)).await;
        }
    }

    /// The keys that each adapter lists.
    async fn keys_if_healthy(&self) -> anyhow::Result<Vec<BTreeSet<Bytes>>> {
        health::check(&self.cluster.client()?.admin(), &addresses(self.cluster), VOTERS).await?;
        let mut lists = Vec::new();
        for number in 0..ADAPTERS {
            self.deployment.adapters[number].wait_ready(Duration::ZERO).await?;
            let range =
                RangeRequest { key: "k/".into(), range_end: "k0".into(), keys_only: true, ..Default::default() };
            let mut kv = self.deployment.client(number).kv.max_decoding_message_size(usize::MAX);
            let answer = timeout(TIMEOUT, kv.range(range)).await??.into_inner();
            lists.push(answer.kvs.into_iter().map(|kv| kv.key).collect());
        }
        Ok(lists)
    }
}

/// Kills the nodes at the same moment, and deletes their data.
fn wipe<'a>(nodes: impl IntoIterator<Item = &'a Node> + Copy) {
    nodes.into_iter().for_each(Node::kill9);
    nodes.into_iter().for_each(|node| node.wipe().unwrap());
}
