//! An archive on a real S3 server.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
#![warn(clippy::disallowed_methods)]

#[expect(dead_code, reason = "the other tests use the rest")]
mod world;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use etcd_recovery::archive::store::Archive;
use local_cluster::{Ports, eventually};
use tempfile::TempDir;
use world::any_moment_is_restored;

/// An S3 server with a bucket.
struct S3 {
    process: Child,
    port: u16,
    _ports: Ports,
    _dir: TempDir,
}

impl S3 {
    async fn start(program: &str) -> S3 {
        let dir = tempfile::tempdir().unwrap();
        let identities = dir.path().join("identities.json");
        let identity = r#"{"identities":[{"name":"t","credentials":[{"accessKey":"tests","secretKey":"secret"}],
            "actions":["Admin","Read","Write","List"]}]}"#;
        std::fs::write(&identities, identity).unwrap();
        let reserved = Ports::claim().unwrap();
        let ports: Vec<u16> = (0..8).map(|which| reserved.of(0, which)).collect();
        let names = ["master", "volume", "filer", "s3"]
            .iter()
            .flat_map(|part| [format!("{part}.port"), format!("{part}.port.grpc")]);
        let process = Command::new(program)
            .args([
                "-logtostderr=true",
                "server",
                "-ip=127.0.0.1",
                "-filer",
                "-s3",
                "-master.volumeSizeLimitMB=64",
            ])
            .args([
                format!("-dir={}", dir.path().display()),
                format!("-s3.config={}", identities.display()),
            ])
            .args(
                names
                    .zip(&ports)
                    .map(|(name, port)| format!("-{name}={port}")),
            )
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let filer = ports[4];
        let port = ports[6];
        eventually("the server starts", async || {
            make_directory(filer, "/buckets/backup/")
        })
        .await
        .unwrap();
        S3 {
            process,
            port,
            _ports: reserved,
            _dir: dir,
        }
    }

    fn archive(&self) -> Archive {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "tests".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "secret".to_owned()),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ENDPOINT", format!("http://127.0.0.1:{}", self.port)),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value));
        Archive::open_with("s3://backup/clusters/one", variables).unwrap()
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

/// Creates a directory through the HTTP API of the SeaweedFS filer. Returns whether that succeeded.
fn make_directory(port: u16, path: &str) -> bool {
    let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) else {
        return false;
    };
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    );
    let mut answer = String::new();
    let done = stream
        .write_all(request.as_bytes())
        .and_then(|()| stream.read_to_string(&mut answer));
    done.is_ok() && answer.starts_with("HTTP/1.1 201")
}

#[tokio::test(flavor = "multi_thread")]
async fn any_moment_is_restored_from_an_s3_server() {
    let found = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../.ci/peers/conda"
    ))
    .arg("weed")
    .stderr(Stdio::inherit())
    .output();
    let program = String::from_utf8(found.unwrap().stdout).unwrap();
    if program.trim().is_empty() {
        println!("    SKIPPED: there is no SeaweedFS");
        if let Some(list) = std::env::var_os("SKIPPED_LIST") {
            let mut list = std::fs::OpenOptions::new().append(true).open(list).unwrap();
            writeln!(list, "the archive on an S3 server: there is no SeaweedFS").unwrap();
        }
        return;
    }
    let server = S3::start(program.trim()).await;
    any_moment_is_restored(&server.archive()).await;
}
