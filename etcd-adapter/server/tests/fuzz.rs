//! Fuzz tests with five targets: whole conversations over HTTP/2, requests to the JSON gateway, the
//! readers of etcd's files, the decoder of entries, and the reader of Kubernetes' objects. Each
//! target runs on random (but seeded) mutations of sample inputs, and on every input that was ever
//! found to break it. `chaos/fuzz/` has the same targets for libFuzzer.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use etcd_file::fuzz::read;
use etcd_server::gateway;
use prost::Message;
use proto::etcd::{PutRequest, RequestOp, TxnRequest, request_op::Request};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).map_or(otherwise, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a number"))
    })
}

#[test]
fn no_bytes_bring_a_connection_down() {
    run(
        "connection",
        etcd_http2::fuzz::corpus(),
        10,
        etcd_http2::fuzz::session,
    );
}

#[test]
fn no_json_brings_the_gateway_down_or_changes_its_meaning() {
    run(
        "gateway",
        gateway::fuzz::corpus(),
        10,
        gateway::fuzz::request,
    );
}

#[test]
fn no_bytes_bring_a_reader_of_etcds_files_down() {
    let recorded = |file: &[u8]| zstd::stream::decode_all(file).unwrap();
    let mut saved = recorded(include_bytes!("../../tests/oracle/etcd-3.5/snapshot.zst"));
    // Remove the trailing checksum, because any mutation would invalidate it.
    saved.truncate(saved.len() - 32);
    let put = PutRequest {
        key: "k".into(),
        value: "v".into(),
        ..Default::default()
    };
    let success = vec![RequestOp {
        request: Some(Request::RequestPut(put)),
    }];
    let txn = TxnRequest {
        success,
        ..Default::default()
    }
    .encode_to_vec();
    let request = [&[1 << 3, 7, 6 << 3 | 2, txn.len() as u8][..], &txn].concat();
    let database = recorded(include_bytes!("../../tests/oracle/etcd-3.5/database.zst"));
    run(
        "etcd_file",
        vec![
            saved,
            database,
            recorded(include_bytes!("../../tests/oracle/etcd-3.5/log.zst")),
            request,
        ],
        1,
        read,
    );
}

#[test]
fn no_payload_brings_the_decoder_of_entries_down() {
    run(
        "entry",
        etcd_state::command::fuzz::corpus(),
        10,
        etcd_state::command::fuzz::read,
    );
}

#[test]
fn no_value_brings_the_reader_of_objects_down() {
    run(
        "object",
        etcd_state::object::fuzz::corpus(),
        10,
        etcd_state::object::fuzz::read,
    );
}

/// Runs a target on the corpus, on the inputs that broke it in the past, and on
/// `times * FUZZ_CASES` mutations.
fn run(target: &str, mut corpus: Vec<Vec<u8>>, times: u64, run: fn(&[u8]) -> &'static str) {
    let found = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../chaos/fuzz/found")
        .join(target);
    if let Ok(found) = std::fs::read_dir(found) {
        corpus.extend(found.map(|entry| std::fs::read(entry.unwrap().path()).unwrap()));
    }
    let mut ends: BTreeMap<&str, u64> = BTreeMap::new();
    for input in &corpus {
        *ends.entry(run(input)).or_default() += 1;
    }
    let first = number("FUZZ_FIRST", 0);
    for seed in first..first + number("FUZZ_CASES", 1_000) * times {
        let input = mutated(&corpus, seed);
        match catch_unwind(AssertUnwindSafe(|| run(&input))) {
            Ok(end) => *ends.entry(end).or_default() += 1,
            Err(_) => {
                let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{target}-{seed}"));
                std::fs::write(&path, &input).unwrap();
                panic!(
                    "input {} fails; add it to chaos/fuzz/found/{target}/ with the fix",
                    path.display()
                );
            }
        }
    }
    println!("fuzz target {target}: {ends:?}");
    assert!(
        ends.len() > 2,
        "the inputs reached too few different outcomes: {ends:?}"
    );
}

/// One input of the corpus, changed at a few places. The result depends on the seed and the corpus
/// alone.
fn mutated(corpus: &[Vec<u8>], seed: u64) -> Vec<u8> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut input = corpus[rng.random_range(0..corpus.len())].clone();
    for _ in 0..rng.random_range(1..=5) {
        let at = rng.random_range(0..input.len());
        let len = rng.random_range(1..=40).min(input.len() - at);
        match rng.random_range(0..7) {
            0 => input[at] ^= 1 << rng.random_range(0..8),
            1 => input[at] = rng.random(),
            2 => input[at] = [0, 1, 2, 4, 8, 0x7f, 0x80, 0xff][rng.random_range(0..8)],
            3 => input.truncate(at.max(1)),
            4 => {
                let more: Vec<u8> = (0..len).map(|_| rng.random()).collect();
                input.splice(at..at, more);
            }
            // This arm repeats the end of the input. The last arm replaces the end with the end of
            // another input.
            5 => {
                let again = input[at..].to_vec();
                input.extend(again);
            }
            _ => {
                let other = &corpus[rng.random_range(0..corpus.len())];
                input.truncate(at.max(1));
                input.extend_from_slice(&other[at.min(other.len())..]);
            }
        }
    }
    input
}
