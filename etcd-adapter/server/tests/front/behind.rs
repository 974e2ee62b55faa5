//! A benchmark of watches that start at a past revision. After a failover, a Kubernetes API server
//! reopens all its watch streams at once in this way.

#![expect(
    clippy::disallowed_methods,
    reason = "a benchmark prints times, and asserts none"
)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etcd_replica::env::AdapterEnv;
use etcd_server::adapter::Adapter;
use etcd_server::auth::Credentials;
use etcd_server::config::Config;
use futures::StreamExt;
use journal_client::MemoryJournal;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest, WatchCreateRequest};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;

use crate::faulty_journal::FaultyJournal;
use crate::world::{Watching, bytes, from};

/// Number of resource kinds of a Kubernetes API server. Each has its own watch stream.
const KINDS: usize = 59;
/// The benchmark ends its writes with a key of this name below the prefix of each kind. So a
/// reopened stream has caught up once it delivers this key.
const MARKER: &[u8] = b"marker";

fn prefix(kind: usize) -> String {
    format!("/registry/kind-{kind:02}/")
}

/// The resource kind that the `change`-th put writes to, chosen pseudo-randomly. The first kinds
/// change most often, as leases and pods do.
fn kind_of(change: usize) -> usize {
    let drawn = (change.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as f64 / (1 << 24) as f64;
    ((KINDS as f64 + 1.0).powf(drawn) - 1.0) as usize
}

fn runtime(name: &str) -> Runtime {
    Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name(name)
        .enable_all()
        .build()
        .unwrap()
}

/// CPU time of this process's threads so far, grouped by thread name without its number.
fn cpu_times() -> BTreeMap<String, Duration> {
    let mut times = BTreeMap::new();
    for thread in std::fs::read_dir("/proc/self/task").unwrap().flatten() {
        let Ok(stat) = std::fs::read_to_string(thread.path().join("schedstat")) else {
            continue;
        };
        let Ok(name) = std::fs::read_to_string(thread.path().join("comm")) else {
            continue;
        };
        let spent = Duration::from_nanos(stat.split(' ').next().unwrap().parse().unwrap());
        let name = name
            .trim()
            .trim_end_matches(|c: char| c.is_ascii_digit() || c == '-' || c == ':')
            .to_owned();
        *times.entry(name).or_default() += spent;
    }
    times
}

/// Repeats `call` until `stop` is cancelled, and returns the sorted durations of the calls.
async fn probe<F: Future<Output = ()>>(
    stop: &CancellationToken,
    call: impl Fn() -> F,
) -> Vec<Duration> {
    let mut took = Vec::new();
    while !stop.is_cancelled() {
        let began = Instant::now();
        call().await;
        took.push(began.elapsed());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    took.sort();
    took
}

fn percentiles(took: &[Duration]) -> String {
    let at = |share: f64| took[((took.len() - 1) as f64 * share) as usize];
    format!(
        "{} calls, p50 {:?}, p99 {:?}, max {:?}",
        took.len(),
        at(0.5),
        at(0.99),
        at(1.0)
    )
}

/// Reopens the stream of one kind at this revision, and reads until the marker. Returns the number
/// of events.
async fn reopen(endpoint: Endpoint, kind: usize, revision: i64) -> usize {
    let mut watching = Watching::open(&endpoint.connect().await.unwrap())
        .await
        .unwrap();
    let request = WatchCreateRequest {
        prev_kv: true,
        progress_notify: true,
        ..from(&prefix(kind), revision)
    };
    watching.create(request).await;
    let mut events = 0;
    loop {
        let response = watching.next().await;
        events += response.events.len();
        if response
            .events
            .last()
            .is_some_and(|event| event.kv.as_ref().unwrap().key.ends_with(MARKER))
        {
            return events;
        }
    }
}

/// Prints the cost of reopening all watch streams of an API server at a past revision.
/// `BEHIND=50000` sets how many revisions behind they start.
#[test]
#[ignore = "a benchmark: make soak runs it"]
fn cost_of_streams_that_reopen_in_the_past() {
    let behind: usize = std::env::var("BEHIND").map_or(50_000, |behind| behind.parse().unwrap());
    let servers = runtime("adapter");
    let clients = runtime("client");
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let data = dir.path().display().to_string();
    let listen = "http://127.0.0.1:0";
    let args = [
        "etcd-adapter",
        "--journal-endpoints=127.0.0.1:1",
        "--data-dir",
        &data,
        "--quota-backend-bytes=-1",
    ];
    let args = args.into_iter().chain([
        "--listen-client-urls",
        listen,
        "--advertise-client-urls",
        listen,
    ]);
    let config = Config::load(args, BTreeMap::new()).unwrap();
    let journal = Arc::new(FaultyJournal::wrap(&MemoryJournal::new("behind")));
    let adapter = servers
        .block_on(Adapter::start_in(
            config,
            AdapterEnv::default(),
            Some(journal),
            None,
        ))
        .unwrap();
    let shared = adapter.shared.clone();
    let put = |key: String, letter: usize| {
        let shared = shared.clone();
        let value = vec![b'a' + (letter % 26) as u8; 400];
        let request = PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        };
        async move { shared.put(&Credentials::default(), request).await }
    };
    servers.block_on(async {
        let key = |number| format!("{}ns/{:05}", prefix(kind_of(number)), number % 20_011);
        let mut puts = futures::stream::iter(0..behind + 20_011)
            .map(|number| put(key(number), number))
            .buffer_unordered(1000);
        while let Some(done) = puts.next().await {
            done.unwrap();
        }
    });
    let first = shared.replica.view.revision() - behind as i64 + 1;
    servers.block_on(async {
        for kind in 0..KINDS {
            put(
                format!("{}{}", prefix(kind), std::str::from_utf8(MARKER).unwrap()),
                kind,
            )
            .await
            .unwrap();
        }
    });

    let endpoint = Endpoint::from_shared(format!("http://{}", adapter.addresses[0]))
        .unwrap()
        .tcp_nodelay(true);
    clients.block_on(async {
        let puts = endpoint.connect().await.unwrap();
        let gets = endpoint.connect().await.unwrap();
        for round in ["idle", "reopening"] {
            let stop = CancellationToken::new();
            let probes = futures::future::join(
                probe(&stop, || async {
                    let request = PutRequest {
                        key: bytes("probe"),
                        value: bytes("v"),
                        ..Default::default()
                    };
                    KvClient::new(puts.clone()).put(request).await.unwrap();
                }),
                probe(&stop, || async {
                    let request = RangeRequest {
                        key: bytes("probe"),
                        ..Default::default()
                    };
                    KvClient::new(gets.clone()).range(request).await.unwrap();
                }),
            );
            let work = async {
                let before = cpu_times();
                let began = Instant::now();
                let streams = if round == "idle" { 0 } else { KINDS };
                let reading =
                    (0..streams).map(|kind| tokio::spawn(reopen(endpoint.clone(), kind, first)));
                let events: usize = futures::future::join_all(reading)
                    .await
                    .into_iter()
                    .map(Result::unwrap)
                    .sum();
                let took = began.elapsed();
                if streams == 0 {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                stop.cancel();
                (before, took, events)
            };
            let ((put, get), (before, took, events)) = futures::future::join(probes, work).await;
            println!(
                "{round}: {events} events in {took:?}\n  puts: {}\n  gets: {}",
                percentiles(&put),
                percentiles(&get)
            );
            for (name, spent) in cpu_times() {
                let spent = spent.saturating_sub(before.get(&name).copied().unwrap_or_default());
                if spent > Duration::from_millis(5) {
                    println!("  {name}: {spent:?}");
                }
            }
        }
    });
    servers.block_on(adapter.shutdown());
}
