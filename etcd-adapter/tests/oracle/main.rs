//! The differential oracle sends the same requests to an adapter and to etcd itself, and compares every answer. The
//! requests come from named cases that cover etcd's API, and from random sequences.
//!
//! The oracle is a separate program, in `chaos/peers/oracle`. It embeds etcd, starts the adapters that it needs, and
//! prints how to reproduce a failure.
//!
//! `files.rs` tests etcd's file formats, with etcd's own programs. `h2spec.rs` runs the conformance suite of HTTP/2.
//! `releases.rs` moves clusters from etcd 3.5, 3.6 and 3.7 to adapters, and back.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]

mod files;
mod h2spec;
mod releases;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use etcd_server::api::status::{ALL, Known};

fn program() -> PathBuf {
    env!("CARGO_BIN_EXE_etcd-adapter").into()
}

fn oracle() -> Option<PathBuf> {
    peer("oracle")
}

/// Returns the path of a program of `chaos/peers`, and builds the program if it is missing. If the build fails, prints
/// the reason and returns `None`.
fn peer(name: &str) -> Option<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("chaos/peers").join(name).join("build");
    let built = Command::new(script).stderr(Stdio::inherit()).output().unwrap();
    let path = String::from_utf8(built.stdout).unwrap().trim().to_owned();
    (!path.is_empty()).then(|| path.into())
}

/// Reports a skipped test, and appends a line to the file from which `make test-all` counts skipped tests.
fn skipped(why: &str) {
    println!("    SKIPPED: {why}");
    if let Some(list) = std::env::var_os("SKIPPED_LIST") {
        let mut list = std::fs::OpenOptions::new().append(true).create(true).open(list).unwrap();
        writeln!(list, "{why}").unwrap();
    }
}

/// An error's text and code must equal etcd's, because clients recognize an error by its text, and act on its code.
#[test]
fn er_1_every_error_has_etcds_text_and_code() {
    let Some(oracle) = oracle() else {
        skipped("there is no etcd to compare with");
        return;
    };
    let mut child = Command::new(oracle).arg("--texts").stdin(Stdio::piped()).spawn().unwrap();
    let mut texts = child.stdin.take().unwrap();
    for (name, Known(code, text)) in ALL {
        writeln!(texts, "{name}\t{}\t{text}", *code as i32).unwrap();
    }
    drop(texts);
    assert!(child.wait().unwrap().success());
}

/// Compares the answers twice: over gRPC, and through the JSON gateways of etcd and the adapter. `ORACLE_SEQUENCES`
/// sets the number of random sequences, of which the gateways get a tenth, and `ORACLE_SEED` sets the first seed.
#[test]
fn an_adapter_answers_exactly_like_etcd() {
    let Some(oracle) = oracle() else {
        skipped("there is no etcd to compare with");
        return;
    };
    let asked = |name: &str, otherwise: &str| std::env::var(name).unwrap_or_else(|_| otherwise.to_owned());
    let sequences: u32 = asked("ORACLE_SEQUENCES", "1000").parse().expect("ORACLE_SEQUENCES must be a number");
    for (calls, sequences) in [("--json=false", sequences), ("--json=true", sequences / 10)] {
        let mut command = Command::new(&oracle);
        command.arg("--adapter").arg(program()).args(["--cases", "--workers", "4", "--steps", "40", calls]).args([
            "--seed",
            &asked("ORACLE_SEED", "1"),
            "--sequences",
            &sequences.to_string(),
        ]);
        assert!(command.status().unwrap().success(), "{command:?}");
    }
}
