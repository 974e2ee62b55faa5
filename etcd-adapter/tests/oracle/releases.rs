//! Moves a cluster from each supported release of etcd into a journal, and back, with the commands that an operator
//! uses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Mutex;
use std::time::Duration;

use etcd_replica::config::Config;
use etcd_server::adapter::Adapter;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::files::{compact, content, hashes_and_leases, put, run, write_all};
use crate::{peer, program, skipped};

const TIMEOUT: Duration = Duration::from_secs(120);
const ATTEMPT: Duration = Duration::from_secs(3);

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// An address that no other call returns. The kernel alone may name a port twice before its process listens on it. Two
/// members would then share a port, and one would answer for both.
fn free_address() -> String {
    static GIVEN: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());
    loop {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        if GIVEN.lock().unwrap().insert(address) {
            return address.to_string();
        }
    }
}

fn connect(address: &str) -> Channel {
    Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy()
}

fn everything() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

/// The programs of one release of etcd, a journal cluster of one node, and a directory for all files.
struct World {
    etcd: PathBuf,
    etcdctl: PathBuf,
    node: String,
    _node: Process,
    dir: tempfile::TempDir,
}

/// One member of an etcd cluster. Dropping it kills the process.
struct Member {
    address: String,
    channel: Channel,
    _process: Process,
}

impl World {
    /// `release` is a folder of `chaos/peers`. `None` if its programs cannot be built.
    async fn new(release: &str) -> Option<World> {
        let Some((etcd, etcdctl)) = peer("etcdutl").and(peer(release)).zip(peer("etcdctl")) else {
            skipped(&format!("there is no {release} to move from"));
            return None;
        };
        let (dir, node) = (tempfile::tempdir().unwrap(), free_address());
        let mut command = Command::new(program().with_file_name("journal-server"));
        command.args(["--name=n", "--log-level=error", "--segment-size=8MiB", "--entry-max=4MiB", "--listen", &node]);
        command.arg(format!("--initial-cluster=n={node}")).arg("--data-dir").arg(dir.path().join("node"));
        let process = Process(command.spawn().unwrap());
        let mut list = Command::new(program().with_file_name("journal"));
        list.env("JOURNAL_ENDPOINTS", &node).arg("list");
        let started = async {
            while !list.output().unwrap().status.success() {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TIMEOUT, started).await.expect("the node answers");
        Some(World { etcd, etcdctl, node, _node: process, dir })
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Starts a cluster. Each member has the data directory of its name.
    async fn cluster(&self, names: &[&str]) -> Vec<Member> {
        let peer_urls: Vec<_> = names.iter().map(|_| format!("http://{}", free_address())).collect();
        let cluster: Vec<_> = names.iter().zip(&peer_urls).map(|(name, url)| format!("{name}={url}")).collect();
        let start = |(name, peer_url): (&&str, &String)| {
            let address = free_address();
            let url = format!("http://{address}");
            let mut command = Command::new(&self.etcd);
            command.args(["--name", name, "--log-level", "fatal", "--data-dir", &self.path(name)]);
            command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
            command.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
            let process = Process(command.args(["--initial-cluster", &cluster.join(",")]).spawn().unwrap());
            Member { channel: connect(&address), address, _process: process }
        };
        let members: Vec<_> = names.iter().zip(&peer_urls).map(start).collect();
        let started = async {
            for member in &members {
                while KvClient::new(member.channel.clone()).range(everything()).await.is_err() {
                    sleep(Duration::from_millis(50)).await;
                }
            }
        };
        timeout(TIMEOUT, started).await.expect("etcd answers");
        members
    }

    async fn etcd(&self, name: &str) -> Member {
        self.cluster(&[name]).await.remove(0)
    }

    fn save(&self, address: &str, file: &str) {
        run(&self.etcdctl, &["--endpoints", address, "--dial-timeout=60s", "snapshot", "save", &self.path(file)]);
    }

    /// Makes a data directory from a snapshot, with the `etcdutl` of this release.
    fn restore(&self, file: &str, name: &str, flags: &[&str]) {
        let args = ["snapshot", "restore", &self.path(file), "--data-dir", &self.path(name)];
        run(&self.etcd.with_file_name("etcdutl"), &[&args[..], flags].concat());
    }

    /// Imports a file or a directory into the journal of the same name. Returns the command's output.
    fn import(&self, name: &str) -> String {
        run(&program(), &["import", &self.path(name), "--journal-endpoints", &self.node, "--journal", name])
    }

    async fn adapter(&self, journal: &str) -> (Adapter, Channel) {
        let (url, dir) = ("http://127.0.0.1:0", self.path(&format!("{journal}.adapter")));
        let args = ["etcd-adapter", "--journal-endpoints", &self.node, "--journal", journal, "--data-dir", &dir];
        let args = args.into_iter().chain(["--listen-client-urls", url, "--advertise-client-urls", url]);
        let adapter = Adapter::start(Config::load(args, BTreeMap::new()).unwrap()).await.unwrap();
        let channel = connect(&adapter.addresses[0]);
        (adapter, channel)
    }
}

/// Asserts that two servers have the same keys, users and leases, and the same hash at every revision. The hash at the
/// compact revision is compared only if both report it; see [`hashes_and_leases`].
async fn assert_same(what: &str, one: &Channel, other: &Channel) {
    let (mut first, mut second) = (hashes_and_leases(one).await, hashes_and_leases(other).await);
    let from = *first.0.keys().next().max(second.0.keys().next()).unwrap();
    (first.0, second.0) = (first.0.split_off(&from), second.0.split_off(&from));
    assert_eq!(first, second, "{what}");
    assert!(content(one).await == content(other).await, "{what}: the content differs");
}

async fn moves_in_and_back(release: &str) {
    let Some(world) = World::new(release).await else { return };
    let source = world.etcd("source").await;
    let latest = write_all(&source.channel).await;
    world.save(&source.address, "saved");
    world.import("saved");
    let (adapter, channel) = world.adapter("saved").await;
    assert_same("the imported snapshot", &source.channel, &channel).await;

    // The way back, with a write that only the adapter has seen. The second start reads what the first one has written.
    assert_eq!(put(&channel, "/on-the-adapter".into(), vec![1], 7).await, latest + 1);
    world.save(&adapter.addresses[0], "back.db");
    world.restore("back.db", "back", &[]);
    for start in ["the first start", "the second start"] {
        let back = world.etcd("back").await;
        assert_same(start, &back.channel, &channel).await;
        let revision = put(&back.channel, "/on-both".into(), vec![2], 0).await;
        assert_eq!(put(&channel, "/on-both".into(), vec![2], 0).await, revision);
    }

    // That etcd was killed. Its directory must lead into a journal again.
    world.import("back");
    let (again, again_channel) = world.adapter("back").await;
    assert_same("the imported directory", &again_channel, &channel).await;
    again.shutdown().await;
    adapter.shutdown().await;
    a_raised_revision_keeps_its_hash(&world, latest).await;
}

/// `etcdutl` raises a revision with an empty row, which etcd keeps through all compactions, and hashes.
async fn a_raised_revision_keeps_its_hash(world: &World, latest: i64) {
    world.restore("saved", "raised", &["--bump-revision", "10000", "--mark-compacted"]);
    let raised = world.etcd("raised").await;
    world.save(&raised.address, "raised.db");
    world.import("raised.db");
    let (adapter, channel) = world.adapter("raised.db").await;
    for server in [&raised.channel, &channel] {
        assert_eq!(put(server, "/next".into(), vec![3], 0).await, latest + 10_001);
    }
    assert_same("a raised revision", &raised.channel, &channel).await;
    for server in [&raised.channel, &channel] {
        compact(server, latest + 10_001).await;
        put(server, "/next".into(), vec![4], 0).await;
    }
    assert_same("a compaction after a raised revision", &raised.channel, &channel).await;
    world.save(&adapter.addresses[0], "raised-back.db");
    world.restore("raised-back.db", "raised-back", &[]);
    assert_same("the way back from a raised revision", &world.etcd("raised-back").await.channel, &channel).await;
    adapter.shutdown().await;
}

/// One member dies early. The two others are killed right after the last acknowledgement, before they record its
/// commit.
async fn the_furthest_member_has_every_write(release: &str) {
    const WRITES: i64 = 40;
    let Some(world) = World::new(release).await else { return };
    let names = ["one", "two", "three"];
    let mut members = world.cluster(&names).await;
    let mut client = KvClient::new(members[0].channel.clone());
    for number in 0..WRITES {
        if number == WRITES / 2 {
            members.pop();
        }
        let request = PutRequest { key: format!("/{number}").into(), ..Default::default() };
        // A put fails, or gets no answer, if the member that died was the leader.
        let began = Instant::now();
        loop {
            let answer = timeout(ATTEMPT, client.put(request.clone())).await;
            if matches!(answer, Ok(Ok(_))) {
                break;
            }
            assert!(began.elapsed() < TIMEOUT, "{release} does not take put {number}: {answer:?}");
            sleep(Duration::from_millis(50)).await;
        }
    }
    drop(members);

    let log_end = |name: &str| {
        let output = world.import(name);
        assert!(output.contains("the highest term, and among those the highest index"), "{output}");
        let number_after = |word: &str| -> u64 {
            let rest = output.split_once(word).unwrap().1;
            rest.split(|it: char| !it.is_ascii_digit()).next().unwrap().parse().unwrap()
        };
        (number_after("ends at term "), number_after(", index "))
    };
    let (_, furthest) = names.map(|name| (log_end(name), name)).into_iter().max().unwrap();
    assert_ne!(furthest, "three");
    let (adapter, channel) = world.adapter(furthest).await;
    assert_eq!(KvClient::new(channel).range(everything()).await.unwrap().into_inner().count, WRITES);
    adapter.shutdown().await;
}

// The tests need worker threads, because they wait for commands that an adapter in this process must answer.

#[tokio::test(flavor = "multi_thread")]
async fn mt_11_a_cluster_moves_from_etcd_3_5_and_back() {
    moves_in_and_back("etcd-3.5").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mt_11_a_cluster_moves_from_etcd_3_6_and_back() {
    moves_in_and_back("etcd-3.6").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mt_11_a_cluster_moves_from_etcd_3_7_and_back() {
    moves_in_and_back("etcd").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_etcds_furthest_member_has_every_acknowledged_write() {
    for release in ["etcd-3.5", "etcd-3.6", "etcd"] {
        the_furthest_member_has_every_write(release).await;
    }
}
