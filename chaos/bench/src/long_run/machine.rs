//! One machine, its faults, and its service manager. A machine runs a member, or a node with the
//! adapter of its number. It has a file system of its own, so that its disk can fill.

use std::cell::Cell;
use std::fs;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, ensure};
use local_cluster::{Deployment, Disk, FileSystem, Node, Server, Signal, eventually, procfs};
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::{MemberAddRequest, MemberListRequest, MemberRemoveRequest};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::faults::{Kind, MACHINES};

/// What the manual asks for in the tier `small`, and room for a history. The image is sparse.
const DISK_BYTES: u64 = 16 << 30;
/// The only setting that is no default. A history would otherwise grow throughout the run.
const HISTORY: &str = "20m";
/// A full disk is filled again at this interval, because a node frees space when it runs short.
const FILL_EVERY: Duration = Duration::from_secs(1);
/// The time after which systemd and the kubelet kill a process that they have asked to stop.
const STOP_MAX: Duration = Duration::from_secs(30);
/// The exit codes after which the units of the separate shape restart no process.
const FINAL_CODES: [Option<i32>; 2] = [Some(2), Some(3)];

pub struct Machine<'a> {
    pub number: usize,
    pub server: &'a Server,
    pub node: Option<&'a Node>,
    pub disk: Disk,
    deployment: &'a Deployment,
    /// Whether a planned stop is under way, whose exits need no restart.
    is_stopping: Cell<bool>,
}

impl<'a> Machine<'a> {
    /// Mounts the disk. Call it before the deployment starts.
    pub fn prepare(deployment: &'a Deployment, number: usize) -> anyhow::Result<Machine<'a>> {
        let server = &deployment[number];
        let node = deployment.nodes().get(number);
        match node {
            Some(node) => node.set_variable("JOURNAL_HISTORY", HISTORY),
            None => server.set_variable("JOURNAL_HISTORY", HISTORY),
        }
        let (dir, flag) = match node {
            Some(node) => (node.home().to_owned(), "record-dir"),
            None => (server.home().join("disk"), "data-dir"),
        };
        let disk = Disk::with_size(dir, FileSystem::Ext4, DISK_BYTES)
            .context("a long run needs root, loop devices and mkfs.ext4")?;
        let machine = Machine {
            number,
            server,
            node,
            disk,
            deployment,
            is_stopping: Cell::new(false),
        };
        fs::create_dir(machine.server_dir())?;
        server.set_flag(flag, &machine.server_dir().to_string_lossy());
        Ok(machine)
    }

    /// What the server keeps on the disk: a member's data, or an adapter's record.
    fn server_dir(&self) -> PathBuf {
        self.disk.dir().join("server")
    }

    /// Injects a fault, and ends it. The machine may not be ready yet when this returns.
    pub async fn inject(&self, kind: Kind, length: Duration) -> anyhow::Result<()> {
        match kind {
            Kind::Kill => {
                self.kill()?;
                sleep(length).await;
                self.start()?;
            }
            Kind::Freeze => {
                self.server.send(Signal::Stop);
                self.node.into_iter().for_each(Node::pause);
                sleep(length).await;
                self.node.into_iter().for_each(Node::resume);
                self.server.send(Signal::Continue);
            }
            Kind::CutLinks => {
                self.deployment.cut_off_zones(&[self.number]);
                sleep(length).await;
                self.deployment.join_zones();
            }
            Kind::Wipe => {
                self.kill()?;
                fs::remove_dir_all(self.server_dir())?;
                fs::create_dir(self.server_dir())?;
                sleep(length).await;
                match self.node {
                    Some(node) => node.wipe()?,
                    None => self.replace_member().await?,
                }
                self.start()?;
            }
            Kind::FillDisk => self.fill_disk(length).await?,
            Kind::RollingRestart => {
                self.stop().await?;
                self.start()?;
            }
        }
        Ok(())
    }

    /// A separate adapter loses its store, because that is in the machine's memory.
    fn kill(&self) -> anyhow::Result<()> {
        self.server.kill9();
        if let Some(node) = self.node {
            node.kill9();
            self.server.wipe()?;
        }
        Ok(())
    }

    async fn stop(&self) -> anyhow::Result<()> {
        self.is_stopping.set(true);
        self.server.stop_within(STOP_MAX).await?;
        if let Some(node) = self.node {
            node.terminate();
            let end = timeout(STOP_MAX, node.wait_end()).await;
            end.with_context(|| format!("{} did not stop in time", node.name()))?;
        }
        Ok(())
    }

    fn start(&self) -> anyhow::Result<()> {
        self.is_stopping.set(false);
        self.node.into_iter().try_for_each(Node::start)?;
        self.deployment.start_server(self.number)
    }

    /// Another program takes every free block, and later deletes its file.
    async fn fill_disk(&self, length: Duration) -> anyhow::Result<()> {
        let file = self.disk.dir().join("neighbour");
        let mut fill = Command::new("fallocate");
        fill.arg(format!("--length={DISK_BYTES}")).arg(&file);
        let until = Instant::now() + length;
        let mut was_full = false;
        while Instant::now() < until {
            // The command fails for lack of space, but ext4 keeps what it has allocated.
            fill.output().await.context("cannot run fallocate")?;
            was_full |= procfs::free_bytes(self.disk.dir())? == 0;
            sleep(FILL_EVERY).await;
        }
        ensure!(was_full, "fallocate has not filled the disk");
        Ok(fs::remove_file(file)?)
    }

    /// Removes the member and adds it again, as etcd requires after the loss of a disk. This is the
    /// only help from an operator in a run.
    async fn replace_member(&self) -> anyhow::Result<()> {
        let other = &self.deployment[(self.number + 1) % MACHINES];
        let cluster = ClusterClient::new(other.channel());
        let urls = vec![self.server.peer_url()];
        let listed_id = async || {
            let request = MemberListRequest { linearizable: true };
            let list = cluster.clone().member_list(request).await?.into_inner();
            let member = list.members.iter().find(|it| it.peer_ur_ls == urls);
            anyhow::Ok(member.map(|member| member.id))
        };
        let remove = async || {
            if let Some(id) = listed_id().await? {
                cluster
                    .clone()
                    .member_remove(MemberRemoveRequest { id })
                    .await?;
            }
            anyhow::Ok(())
        };
        let add = async || {
            if listed_id().await?.is_none() {
                let request = MemberAddRequest {
                    peer_ur_ls: urls.clone(),
                    is_learner: false,
                };
                cluster.clone().member_add(request).await?;
            }
            anyhow::Ok(())
        };
        eventually("the wiped member is removed", remove).await?;
        eventually("the wiped member is added", add).await?;
        self.server.set_flag("initial-cluster-state", "existing");
        Ok(())
    }

    /// Starts the processes that have exited by themselves, and returns their names and statuses.
    /// Fails if a signal has ended one of them, or if systemd would leave it down.
    pub async fn restart_exited(&self) -> anyhow::Result<Vec<(String, ExitStatus)>> {
        let mut exits = Vec::new();
        if self.is_stopping.get() {
            return Ok(exits);
        }
        if let Some(node) = self.node
            && let Some(status) = node.end()
        {
            ensure!(!status.success(), "{} has stopped unasked", node.name());
            exits.push((node.name().to_owned(), status));
            node.start()?;
        }
        if self.server.pid().is_some() && !self.server.runs() {
            let status = self.server.wait_end().await?;
            exits.push((self.server.name().to_owned(), status));
            self.deployment.start_server(self.number)?;
        }
        for (name, status) in &exits {
            ensure!(status.code().is_some(), "{name} has crashed ({status})");
            let is_final = self.node.is_some() && FINAL_CODES.contains(&status.code());
            ensure!(!is_final, "{name} needs an operator ({status})");
        }
        Ok(exits)
    }

    /// The error says why the machine is not ready.
    pub async fn ready(&self) -> anyhow::Result<()> {
        if let Some(node) = self.node {
            node.ready().await.map_err(anyhow::Error::msg)?;
        }
        let page = self.server.page("/readyz").await?;
        ensure!(page.status == 200, "{}", page.body);
        Ok(())
    }
}
