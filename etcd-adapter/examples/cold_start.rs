//! Benchmark of an adapter's startup with an empty data directory: `cargo run --release -p etcd-adapter --example
//! cold_start -- DIR [OBJECTS]`. DIR should be on a tmpfs. The journal has one checkpoint with objects of 1 KiB,
//! followed by 100,000 entries. Setting `_RJEM_MALLOC_CONF=dirty_decay_ms:0,muzzy_decay_ms:0` makes jemalloc return
//! freed memory at once. The memory figures are then exact, but the times are distorted.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use checkpoint::Checkpoints;
use etcd_adapter::adapter::Adapter;
use etcd_adapter::config::Config;
use etcd_state::command::{Command, EntryBody, Hello, Put, encode};
use journal_client::{Entry, Journal, MemoryJournal};
use proto::Position;

#[path = "../tests/front/checkpoint.rs"]
mod checkpoint;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const TAIL: u64 = 100_000;
const BATCH: u64 = 100;
const VALUE_BYTES: usize = 1024;

/// The key of object `n`. Like a pod's name, it ends in a random-looking suffix, so the order of the keys is unrelated
/// to `n`.
fn key(n: u64) -> Bytes {
    format!("/registry/pods/namespace-{:03}/pod-{:016x}", n % 200, n.wrapping_mul(0x9e3779b97f4a7c15)).into()
}

/// The values compress to about a third, as Kubernetes objects do.
fn value(n: u64) -> Bytes {
    let mut value = Vec::with_capacity(VALUE_BYTES + 100);
    let mut seed = n;
    while value.len() < VALUE_BYTES {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let line = format!("\"uid\":\"{seed:016x}{:016x}\",\"controller\":true,", seed.rotate_left(32) ^ n);
        value.extend_from_slice(line.as_bytes());
    }
    value.truncate(VALUE_BYTES);
    value.into()
}

async fn write(journal: &MemoryJournal, seq: &mut u64, numbers: std::ops::Range<u64>) {
    *seq += 1;
    let put = |n| Command::Put(Put { key: key(n), value: value(n), ..Put::default() });
    let body = EntryBody {
        producer: Position(1),
        seq: *seq,
        level: 1,
        status_report: None,
        commands: numbers.map(put).collect(),
        callers: Vec::new(),
    };
    journal.append(Entry::new(encode(&body))).await.unwrap();
}

/// Processor time of this process, in seconds.
fn processor() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2);
    // A clock tick is 1/100 s.
    fields.map(|ticks| ticks.parse::<f64>().unwrap() / 100.0).sum()
}

/// Resident memory of this process that is not file-backed, in MiB.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    tracing_subscriber::fmt().init();
    let mut args = std::env::args().skip(1);
    let dir = tempfile::tempdir_in(args.next().unwrap()).unwrap();
    let objects: u64 = args.next().map_or(100_000, |objects| objects.parse().unwrap());

    let journal = MemoryJournal::with_entry_bytes_max("cold", 16 << 20);
    let (name, peer_urls, client_urls) = ("gone".into(), Vec::new(), Vec::new());
    let hello = Hello { name, peer_urls, client_urls, nonce: 1, replaces: Position::NONE, level: 1 };
    journal.append(Entry::new(encode(&EntryBody::hello(hello)))).await.unwrap();
    let mut seq = 0;
    for first in (0..objects).step_by(BATCH as usize) {
        write(&journal, &mut seq, first..objects.min(first + BATCH)).await;
    }
    let covered = Checkpoints::of(&journal).await.register().await;
    journal.trim(covered).await.unwrap();
    for n in 0..TAIL {
        write(&journal, &mut seq, n * 7919 % objects..n * 7919 % objects + 1).await;
    }

    let listen = "http://127.0.0.1:0";
    let args = ["etcd-adapter", "--journal-endpoints=127.0.0.1:1", "--data-dir", dir.path().to_str().unwrap()];
    let args = args.into_iter().chain(["--listen-client-urls", listen, "--advertise-client-urls", listen]);
    let config = Config::load(args, Default::default()).unwrap();
    // `Checkpoints` wrote the checkpoint above, and its background work still holds memory. Let that work finish before
    // measuring the baseline.
    tokio::time::sleep(Duration::from_millis(100)).await;
    let before = resident();
    let peak = Arc::new(AtomicU64::new(0));
    let seen = peak.clone();
    std::thread::spawn(move || {
        loop {
            seen.fetch_max(resident(), Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    let (began, used) = (Instant::now(), processor());
    let adapter = Adapter::start_on(config, Some(Arc::new(journal))).await.unwrap();
    let took = began.elapsed();
    let bytes = objects as f64 * VALUE_BYTES as f64 / 1e6;
    println!(
        "{objects} objects of {bytes:.0} MB and {TAIL} entries in {took:.1?}, {:.1} s of processor time; memory: peak +{} \
         MiB, then +{} MiB",
        processor() - used,
        peak.load(Ordering::Relaxed).saturating_sub(before),
        resident().saturating_sub(before)
    );
    adapter.shutdown().await;
}
