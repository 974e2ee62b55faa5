//! etcd members on this machine, for comparisons.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::time::{Instant, sleep};

use crate::ports::local;
use crate::zones::Border;
use crate::{Ports, Process, Signal, get};

/// A running etcd cluster. Dropping it kills its members.
pub struct Etcd {
    members: Vec<Process>,
    ports: Ports,
    _borders: Vec<Border>,
}

impl Etcd {
    /// Starts three members with their data in `dir`, and waits until they have a leader.
    pub async fn start(program: &Path, dir: &Path) -> anyhow::Result<Etcd> {
        Etcd::start_in(program, dir, None).await
    }

    /// Like `start`. `zones` is the round trip between the members. Clients are not delayed.
    pub async fn start_in(program: &Path, dir: &Path, zones: Option<Duration>) -> anyhow::Result<Etcd> {
        Etcd::start_members(program, dir, 3, Ports::claim()?, zones).await
    }

    /// Like `start`, with a single member.
    pub async fn alone(program: &Path, dir: &Path) -> anyhow::Result<Etcd> {
        Etcd::alone_at(Ports::claim()?, program, dir).await
    }

    /// Like `alone`, but reuses the ports of a member that was killed. The member is named `m0`, and starts from
    /// `dir/m0/data` if the caller has restored data there.
    pub async fn alone_at(ports: Ports, program: &Path, dir: &Path) -> anyhow::Result<Etcd> {
        Etcd::start_members(program, dir, 1, ports, None).await
    }

    async fn start_members(
        program: &Path,
        dir: &Path,
        count: usize,
        ports: Ports,
        zones: Option<Duration>,
    ) -> anyhow::Result<Etcd> {
        let list: Vec<_> = (0..count).map(|n| format!("m{n}=http://127.0.0.1:{}", ports.of(n, 1))).collect();
        let (mut members, mut borders) = (Vec::new(), Vec::new());
        for number in 0..count {
            let client = format!("http://127.0.0.1:{}", ports.of(number, 0));
            let peer = format!("http://127.0.0.1:{}", ports.of(number, 1));
            let inside = local(ports.of(number, if zones.is_some() { 2 } else { 1 }));
            if let Some(round_trip) = zones {
                borders.push(Border::start(local(ports.of(number, 1)), inside, round_trip)?);
            }
            let home = dir.join(format!("m{number}"));
            std::fs::create_dir_all(&home)?;
            let mut command = Command::new(program);
            command
                .args(["--name", &format!("m{number}"), "--log-level", "error"])
                .arg("--data-dir")
                .arg(home.join("data"))
                .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
                .args(["--listen-peer-urls", &format!("http://{inside}"), "--initial-advertise-peer-urls", &peer])
                .args(["--initial-cluster", &list.join(","), "--initial-cluster-state", "new"])
                // Raise the quota to 8 GiB, because a benchmark's load would use up the default in a few minutes.
                .args(["--quota-backend-bytes", "8589934592"]);
            members.push(Process::spawn(command, &home.join("log"))?);
        }
        let etcd = Etcd { members, ports, _borders: borders };
        etcd.wait_ready().await?;
        Ok(etcd)
    }

    /// The addresses of all members, separated by commas.
    pub fn endpoints(&self) -> String {
        let endpoints = (0..self.members.len()).map(|number| format!("127.0.0.1:{}", self.ports.of(number, 0)));
        endpoints.collect::<Vec<_>>().join(",")
    }

    /// The address of the leader. The other members only forward writes to the leader.
    pub async fn leader(&self) -> anyhow::Result<String> {
        for number in 0..self.members.len() {
            let address = ([127, 0, 0, 1], self.ports.of(number, 0)).into();
            let page = get(address, "/metrics", Duration::from_secs(5)).await?;
            if page.body.lines().any(|line| line == "etcd_server_is_leader 1") {
                return Ok(address.to_string());
            }
        }
        bail!("etcd has no leader")
    }

    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Process::pid).collect()
    }

    /// Kills all members, by dropping their processes. Returns their ports, which stay reserved.
    pub fn kill(self) -> Ports {
        self.ports
    }

    /// Asks all members to stop. Those that have not stopped after ten seconds are killed.
    pub async fn stop(mut self) {
        self.members.iter().for_each(|member| member.signal(Signal::Terminate));
        let deadline = Instant::now() + Duration::from_secs(10);
        while self.members.iter_mut().any(|member| member.ended().is_none()) && Instant::now() < deadline {
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn wait_ready(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + Duration::from_secs(30);
        for number in 0..self.members.len() {
            let address = ([127, 0, 0, 1], self.ports.of(number, 0)).into();
            loop {
                match get(address, "/health", Duration::from_secs(2)).await {
                    Ok(page) if page.status == 200 => break,
                    _ if Instant::now() > deadline => bail!("etcd member {number} is not healthy"),
                    _ => sleep(Duration::from_millis(50)).await,
                }
            }
        }
        Ok(())
    }
}

/// Returns the path of the etcd binary, and builds the binary first if necessary. Returns `None` if etcd cannot be
/// built on this machine; the build script then prints the reason.
pub fn program(repository: &Path) -> anyhow::Result<Option<PathBuf>> {
    run_build_script(&repository.join("chaos/peers/etcd/build"))
}

/// Like `program`, for etcd's command-line client.
pub fn etcdctl(repository: &Path) -> anyhow::Result<Option<PathBuf>> {
    run_build_script(&repository.join("chaos/peers/etcdctl/build"))
}

/// Like `program`, for etcd's tool for snapshot files.
pub fn etcdutl(repository: &Path) -> anyhow::Result<Option<PathBuf>> {
    run_build_script(&repository.join("chaos/peers/etcdutl/build"))
}

/// Like `program`, for etcd's load generator.
pub fn benchmark(repository: &Path) -> anyhow::Result<Option<PathBuf>> {
    run_build_script(&repository.join("chaos/peers/benchmark/build"))
}

/// Like `program`, for a Go test program that uses etcd's Go client and the packages built on top of that client.
pub fn clients(repository: &Path) -> anyhow::Result<Option<PathBuf>> {
    run_build_script(&repository.join("chaos/peers/clients/build"))
}

pub(crate) fn run_build_script(script: &Path) -> anyhow::Result<Option<PathBuf>> {
    let output = Command::new(script)
        .stderr(std::process::Stdio::inherit())
        .output()
        .with_context(|| format!("cannot run {}", script.display()))?;
    let path = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    Ok((!path.is_empty()).then(|| path.into()))
}
