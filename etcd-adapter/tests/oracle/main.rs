//! The differential oracle sends the same requests to an adapter and to etcd itself, and compares
//! every answer. The requests come from named cases that cover etcd's API, and from random
//! sequences.
//!
//! The oracle is a separate program, in `chaos/peers/oracle`. It embeds etcd, starts the adapters
//! that it needs, and prints how to reproduce a failure.
//!
//! `files.rs` tests etcd's file formats, with etcd's own programs. `h2spec.rs` runs the conformance
//! suite of HTTP/2. `releases.rs` moves clusters from etcd 3.5, 3.6 and 3.7 to adapters, and back.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
#![warn(clippy::disallowed_methods)]

mod files;
mod h2spec;
mod releases;

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use etcd_server::api::status::{ALL, EtcdError};
use local_cluster::peer;

fn program() -> PathBuf {
    env!("CARGO_BIN_EXE_etcd-adapter").into()
}

/// An error's text and code must equal etcd's, because clients recognize an error by its text, and
/// act on its code.
#[test]
fn er_1_every_error_has_etcds_text_and_code() {
    let Some(oracle) = peer("oracle") else { return };
    let mut child = Command::new(oracle)
        .arg("--texts")
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let mut texts = child.stdin.take().unwrap();
    for (name, EtcdError(code, text)) in ALL {
        writeln!(texts, "{name}\t{}\t{text}", *code as i32).unwrap();
    }
    drop(texts);
    assert!(child.wait().unwrap().success());
}

/// Compares the answers twice: over gRPC, and through the JSON gateways of etcd and the adapter.
/// `ORACLE_SEQUENCES` sets the number of random sequences, of which the gateways get a tenth, and
/// `ORACLE_SEED` sets the first seed.
#[test]
fn an_adapter_answers_exactly_like_etcd() {
    let Some(oracle) = peer("oracle") else { return };
    let asked =
        |name: &str, otherwise: &str| std::env::var(name).unwrap_or_else(|_| otherwise.to_owned());
    let sequences: u32 = asked("ORACLE_SEQUENCES", "1000")
        .parse()
        .expect("ORACLE_SEQUENCES must be a number");
    for (calls, sequences) in [("--json=false", sequences), ("--json=true", sequences / 10)] {
        let mut command = Command::new(&oracle);
        command
            .arg("--adapter")
            .arg(program())
            .args(["--cases", "--workers", "4", "--steps", "40", calls])
            .args([
                "--seed",
                &asked("ORACLE_SEED", "1"),
                "--sequences",
                &sequences.to_string(),
            ]);
        assert!(command.status().unwrap().success(), "{command:?}");
    }
}
