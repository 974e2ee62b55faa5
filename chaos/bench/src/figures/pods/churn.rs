//! Runs the Go program in `chaos/peers/churn`, which sends the requests of three API servers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use local_cluster::kubernetes::{ControlPlane, Intervals, Programs, Storage, TOKEN};
use local_cluster::members::{Program, Stock};
use local_cluster::{Deployment, Server, build_peer};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::super::plan::ADAPTER_WARM_UP;
use super::super::print_step;

/// What went wrong during a run, and how often.
pub type Problems = BTreeMap<String, u64>;

/// The results of a load's measured time.
#[derive(Debug, Deserialize)]
pub struct LoadReport {
    pub seconds: f64,
    /// The acknowledged writes of all kinds.
    pub writes: u64,
    pub pod_writes: u64,
    pub lease_writes: u64,
    /// The keys and values of all those writes.
    pub bytes: u64,
    pub p99_ms: f64,
    pub p999_ms: f64,
    pub longest_ms: f64,
    /// The latencies of the slowest tenth of the writes.
    pub slowest_ms: Vec<f64>,
    pub problems: Problems,
}

/// The results of a list.
#[derive(Debug, Deserialize)]
pub struct ListReport {
    pub seconds: f64,
    pub objects: u64,
}

/// The program, and its recording of real objects.
pub struct Churn {
    program: PathBuf,
    recording: PathBuf,
}

impl Churn {
    /// Builds the program and makes its recording, unless they are cached.
    pub async fn prepare(repository: &Path, stock: &Stock) -> anyhow::Result<Churn> {
        let program =
            build_peer(repository, "churn")?.context("the load could not be built here")?;
        let recording = program.with_file_name("recording");
        let churn = Churn { program, recording };
        if !churn.recording.exists() {
            churn.record(repository, stock).await?;
        }
        Ok(churn)
    }

    async fn record(&self, repository: &Path, stock: &Stock) -> anyhow::Result<()> {
        print_step("a real kube-apiserver encodes the pods (once, a minute or so)");
        let programs = match Programs::prebuilt(repository)? {
            Some(programs) => programs,
            None => Programs::built(repository)?,
        };
        let setup = Deployment::drop_in(1).stock(stock.clone());
        let etcd = setup.start_as(Program::Stock).await?;
        let plane = ControlPlane::prepare(programs)?;
        // The recording reads etcd's history, so nothing may compact it meanwhile.
        let intervals = Intervals {
            compaction: Duration::from_secs(3600),
            comparison: Duration::from_secs(3600),
        };
        let server = plane.api_server(0, &Storage::at(etcd[0].endpoint()), &intervals)?;
        let mut command = self.command("record", &etcd);
        command.arg("--server").arg(server.url()?);
        command.arg("--server-ca").arg(plane.authority());
        command.arg("--token").arg(TOKEN);
        let status = command.status().await?;
        ensure!(
            status.success(),
            "the recording ended with {status}; {}",
            server.log_end()
        );
        Ok(())
    }

    /// Starts a load with these flags, which spaces separate. It prints the lines `begin` and `end`
    /// around its measured time, and then a [`LoadReport`].
    pub fn load(
        &self,
        members: &[Server],
        flags: &str,
        length: Duration,
    ) -> anyhow::Result<Running> {
        let mut command = self.command("load", members);
        command.args(flags.split_whitespace());
        command.arg(format!("--warm-up={}ms", ADAPTER_WARM_UP.as_millis()));
        command.arg(format!("--duration={}ms", length.as_millis()));
        Running::start(command)
    }

    /// Writes objects with these flags, which spaces separate.
    pub async fn fill(&self, servers: &[Server], objects: u64, flags: &str) -> anyhow::Result<()> {
        let mut command = self.command("fill", servers);
        command.arg(format!("--objects={objects}"));
        command.args(flags.split_whitespace());
        let status = command.status().await?;
        ensure!(status.success(), "the filling ended with {status}");
        Ok(())
    }

    /// Lists what [`Churn::fill`] has written, in pages of this many objects.
    pub async fn list(&self, servers: &[Server], page: u32) -> anyhow::Result<ListReport> {
        let mut command = self.command("list", servers);
        command.arg(format!("--page={page}"));
        Running::start(command)?.report().await
    }

    fn command(&self, name: &str, members: &[Server]) -> Command {
        let urls: Vec<_> = members.iter().map(Server::client_url).collect();
        let mut command = Command::new(&self.program);
        command.arg(name).kill_on_drop(true);
        command.arg("--endpoints").arg(urls.join(","));
        command.arg("--recording").arg(&self.recording);
        if let Some(files) = members.first().and_then(Server::client_certificate) {
            command.arg("--cacert").arg(files.ca);
            command.arg("--cert").arg(files.cert);
            command.arg("--key").arg(files.key);
        }
        command
    }
}

/// The running program. It has a timeout for each of its calls, and prints its errors itself.
pub struct Running {
    /// Kills the program when it is dropped.
    _child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn start(mut command: Command) -> anyhow::Result<Running> {
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let output = child.stdout.take().context("the output is piped")?;
        Ok(Running {
            _child: child,
            lines: BufReader::new(output).lines(),
        })
    }

    /// Waits for the next line, which must be this one.
    pub async fn wait_for(&mut self, expected: &str) -> anyhow::Result<()> {
        let line = self.next_line().await?;
        ensure!(
            line == expected,
            "the load printed `{line}` instead of `{expected}`"
        );
        Ok(())
    }

    /// Waits for the last line.
    pub async fn report<Report: DeserializeOwned>(mut self) -> anyhow::Result<Report> {
        let line = self.next_line().await?;
        serde_json::from_str(&line).with_context(|| format!("the load printed `{line}`"))
    }

    async fn next_line(&mut self) -> anyhow::Result<String> {
        let line = self.lines.next_line().await?;
        line.context("the load has failed, and has printed why")
    }
}
