//! The faults of real processes. The soak, the healing test, etcd's robustness tests and the long
//! run all draw from this list. So a new fault needs a variant, a place in [`Fault::ALL`], and its
//! steps in [`Deployment::begin`] and [`Deployment::end`].
//!
//! A fault hits machines. A machine runs a member, or a node with the adapter of its number.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{
    MemberAddRequest, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest, StatusRequest,
};
use proto::journal::GroupStatus;
use proto::{JournalId, NodeId};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::deployment::Deployment;
use crate::eventually::eventually;
use crate::node::Node;
use crate::power::{Disk, FileSystem, FrozenDisk, Tmpfs};
use crate::process::Signal;
use crate::server::Server;
use crate::surroundings::Dns;
use crate::tls::VALID_FOR;

/// What the manual asks for in the tier `small`, and room for a history. The image is sparse.
const DISK_BYTES: u64 = 16 << 30;
/// A third of what the package mounts, because a full tmpfs takes that much memory.
const TMPFS_BYTES: u64 = 1 << 30;
/// The folder of the store on a tmpfs.
const STORE: &str = "data";
/// The delay of each sync on a slow disk. A write that waits for two syncs nearly times out.
const SLOW_SYNC: Duration = Duration::from_millis(450);
/// The delay of each sync on a hanging disk. It is longer than any fault.
const HANGING_SYNC: Duration = Duration::from_secs(3600);
const CLOCK_STEP_SECONDS: i64 = 365 * 24 * 3600;
/// Nothing listens at this port. The ports after it serve as the machines' new addresses.
const CLOSED_PORT: u16 = 1;
/// A full file system is filled again at this interval, because a server frees space when it runs
/// short. The servers measure their free space as often.
const FILL_EVERY: Duration = Duration::from_secs(1);
/// The exit code of a node whose disk has refused a write or a sync. Its unit starts it again.
const FAILED_DISK: i32 = 4;
/// The exit code of a node whose disk has hung for ten seconds. Its unit starts it again.
const HUNG_DISK: i32 = 5;
/// The metric of a node whose disk has hung for that long. It is set before the node exits.
const DISK_HANGS: &str = "journal_disk_health 3";
/// The time after which systemd and the kubelet kill a process that they have asked to stop.
const STOP_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// All processes die. A standalone adapter loses its store, because that is in memory. So does a
    /// member with a tmpfs.
    Kill,
    /// All processes stop as planned.
    Stop,
    Freeze,
    KillNode,
    FreezeNode,
    /// The supervisor dies with its children, and the store stays.
    KillServer,
    /// These two hit only the supervisor's child, so its clients fail over to another adapter.
    KillAdapter,
    FreezeAdapter,
    /// The journal's leadership moves, whichever machines are named.
    TransferLeadership,
    /// Clients still reach the machines that are cut off.
    CutOff,
    /// The machines can call the others, but cannot be called.
    Unreachable,
    SlowSyncs,
    /// A standalone node may exit after ten seconds of this fault or the next, and is then started
    /// again.
    HangDisk,
    /// Every write waits, and not only a sync. That includes a write to a mapped file.
    FreezeDisk,
    /// Each sync fails, until the machine restarts.
    FailSyncs,
    /// Another program takes every free block, and later deletes its file. A node that was writing
    /// at that moment may exit, and is then started again.
    FillDisk,
    /// The same on the tmpfs of a store.
    FillTmpfs,
    /// The machine dies, and returns with an empty disk. An operator replaces a member.
    Wipe,
    /// The same for a standalone node alone.
    WipeNode,
    /// The node or member restarts without its volume, and later with it.
    MissVolume,
    SilentDns,
    /// Each look-up takes as long as if the first of two name servers was down.
    SlowDns,
    /// Each name has an address at which nothing listens.
    WrongDns,
    /// The wall clock goes a year forward, and then back.
    StepClock,
    /// The node or member restarts at an address that the member list lacks, and later at its old
    /// one. Without TLS, the others do not follow it.
    NewAddress,
    /// The node or member is down, and its address leads to the next machine. The connections that
    /// are opened meanwhile stay when it returns.
    ReusedAddress,
    /// The machine takes the certificates of all servers for expired, because its clock has passed
    /// their end. So it can open and accept no connection with another machine, until the renewal.
    ExpiredCertificate,
}

impl Fault {
    pub const ALL: [Fault; 27] = [
        Fault::Kill,
        Fault::Stop,
        Fault::Freeze,
        Fault::KillNode,
        Fault::FreezeNode,
        Fault::KillServer,
        Fault::KillAdapter,
        Fault::FreezeAdapter,
        Fault::TransferLeadership,
        Fault::CutOff,
        Fault::Unreachable,
        Fault::SlowSyncs,
        Fault::HangDisk,
        Fault::FreezeDisk,
        Fault::FailSyncs,
        Fault::FillDisk,
        Fault::FillTmpfs,
        Fault::Wipe,
        Fault::WipeNode,
        Fault::MissVolume,
        Fault::SilentDns,
        Fault::SlowDns,
        Fault::WrongDns,
        Fault::StepClock,
        Fault::NewAddress,
        Fault::ReusedAddress,
        Fault::ExpiredCertificate,
    ];

    /// Whether a node comes back without its data. Each such return is admitted later than the last.
    pub fn loses_data(self) -> bool {
        matches!(self, Fault::Wipe | Fault::WipeNode | Fault::MissVolume)
    }

    /// Whether the machine's node cannot lead during the fault.
    pub fn ends_leadership(self) -> bool {
        use Fault::*;
        let ends_syncs = matches!(self, HangDisk | FreezeDisk | FailSyncs);
        self.loses_data()
            || ends_syncs
            || self.is_partition()
            || matches!(self, Kill | Stop | Freeze)
    }

    /// Whether the fault touches no process and no file, so that the same machine may have another.
    pub fn is_around(self) -> bool {
        use Fault::*;
        let is_other = matches!(self, TransferLeadership | StepClock);
        self.hinders_new_connections() || self.is_partition() || is_other
    }

    /// Whether the fault misses a machine that has only a node.
    pub fn needs_adapter(self) -> bool {
        use Fault::*;
        matches!(self, KillServer | KillAdapter | FreezeAdapter | FillTmpfs)
    }

    /// A deployment can have only one such fault at a time.
    pub fn is_partition(self) -> bool {
        matches!(self, Fault::CutOff | Fault::Unreachable)
    }

    /// Whether the fault spares the connections that are open, so that it shows only in a failover.
    pub fn hinders_new_connections(self) -> bool {
        use Fault::*;
        matches!(self, SilentDns | SlowDns | WrongDns | ExpiredCertificate)
    }
}

impl Deployment {
    /// The numbers of all machines.
    pub fn machines(&self) -> Range<usize> {
        0..self.len().max(self.nodes().len())
    }

    /// The faults that this deployment has the servers and the equipment for: [zones](crate::Setup::zones),
    /// [host names](crate::Setup::host_names), [surroundings](Deployment::add_surroundings) and
    /// [disks](Deployment::add_disks).
    pub fn possible_faults(&self) -> Vec<Fault> {
        use Fault::*;
        let has_surroundings = !self.surroundings.is_empty();
        let is_possible = |fault: &Fault| match fault {
            CutOff | Unreachable => self.has_zones(),
            SlowSyncs | HangDisk | FailSyncs | StepClock => has_surroundings,
            SilentDns | SlowDns | WrongDns => has_surroundings && self.has_host_names(),
            NewAddress | ReusedAddress => has_surroundings,
            ExpiredCertificate => has_surroundings && self.has_tls(),
            FillDisk | FreezeDisk => !self.disks.is_empty(),
            FillTmpfs => !self.tmpfs.is_empty(),
            WipeNode => self.has_nodes(),
            _ => true,
        };
        Fault::ALL.into_iter().filter(is_possible).collect()
    }

    /// Gives each machine a disk of its own, and each standalone adapter a tmpfs, so that they can
    /// fill. A member gets a tmpfs only with [`Setup::stores_in_memory`](crate::Setup::stores_in_memory).
    /// Call it before the start, and use the deployment only on this thread afterwards.
    pub fn add_disks(&mut self) -> anyhow::Result<()> {
        for machine in self.machines() {
            let dir = match self.nodes().get(machine) {
                Some(node) => node.home().to_owned(),
                None => self[machine].home().join("disk"),
            };
            let disk = Disk::with_size(dir, FileSystem::Ext4, DISK_BYTES)
                .context("full disks need root, loop devices and mkfs.ext4")?;
            let on_disk = disk.dir().join("server");
            fs::create_dir(&on_disk)?;
            self.disks.push(disk);
            let Some(server) = self.get(machine).cloned() else {
                continue;
            };
            let flag = if self.has_members() {
                "data-dir"
            } else {
                "record-dir"
            };
            server.set_flag(flag, &on_disk.to_string_lossy());
            if self.has_members() && !self.has_stores_in_memory() {
                continue;
            }
            let tmpfs = Tmpfs::mount(server.home().join("run"), TMPFS_BYTES)?;
            let store = tmpfs.dir().join(STORE);
            if self.has_members() {
                server.set_variable("ETCD_STORE_DIR", &store.to_string_lossy());
            } else {
                server.set_flag("data-dir", &store.to_string_lossy());
            }
            self.tmpfs.push(tmpfs);
        }
        Ok(())
    }

    /// The disk that [`Deployment::add_disks`] has given to a machine.
    pub fn disk(&self, machine: usize) -> &Disk {
        &self.disks[machine]
    }

    /// Injects a fault into these machines, runs `meanwhile`, and ends the fault. The machines may
    /// not be ready yet when this returns.
    pub async fn during<T>(
        &self,
        fault: Fault,
        machines: &[usize],
        meanwhile: impl Future<Output = T>,
    ) -> anyhow::Result<T> {
        let is_possible = self.possible_faults().contains(&fault);
        ensure!(is_possible, "this deployment cannot have {fault:?}");
        let which = || format!("{fault:?} on the machines {machines:?}");
        self.begin(fault, machines).await.with_context(which)?;
        let frozen_disks = self.freeze_disks(fault, machines).with_context(which)?;
        let result = tokio::select! {
            biased;
            Err(error) = self.keep_full(fault, machines) => return Err(error.context(which())),
            result = meanwhile => result,
        };
        drop(frozen_disks);
        self.end(fault, machines).await.with_context(which)?;
        Ok(result)
    }

    /// Waits until one of these machines leads the adapters' journal.
    pub async fn leader_among(&self, machines: &[usize]) -> anyhow::Result<usize> {
        Ok(self.find_leader(machines).await?.0)
    }

    /// Makes this machine the leader of the adapters' journal, or of stock etcd.
    pub async fn move_leader_to(&self, machine: usize) -> anyhow::Result<()> {
        let what = format!("machine {machine} leads");
        if self.iter().any(Server::is_stock) {
            return eventually(&what, async || self.move_stock_leader(machine).await).await;
        }
        let (_, journal) = self.find_leader(&Vec::from_iter(self.machines())).await?;
        let admin = self.admin()?;
        let transfer = async || {
            let status = admin.status(&self.node_address(machine)).await?;
            let mut groups = status.groups.iter();
            if !groups.any(|group| group.id() == journal && group.leads()) {
                let successor = Some(NodeId(status.node_id));
                admin.transfer_leader(journal, successor).await?;
            }
            anyhow::Ok(())
        };
        eventually(&what, transfer).await
    }

    /// Only etcd's leader accepts this call, so every member is asked.
    async fn move_stock_leader(&self, machine: usize) -> anyhow::Result<()> {
        let mut successor = MaintenanceClient::new(self[machine].channel());
        let status = successor.status(StatusRequest {}).await?.into_inner();
        let target_id = status.header.context("the status has no header")?.member_id;
        for member in self.iter() {
            let mut client = MaintenanceClient::new(member.channel());
            let moved = client.move_leader(MoveLeaderRequest { target_id }).await;
            if moved.is_ok() {
                return Ok(());
            }
        }
        bail!("no member hands its leadership over")
    }

    pub(crate) fn node_endpoint(&self, machine: usize) -> SocketAddr {
        let node = self.nodes().get(machine);
        node.map_or_else(|| self[machine].peer_endpoint(), Node::endpoint)
    }

    fn node_address(&self, machine: usize) -> String {
        self.node_endpoint(machine).to_string()
    }

    /// Lets a node or member give this port as its own, from its next start on.
    fn advertise_port(&self, machine: usize, port: u16) {
        let with_port = |address: String| {
            let host = address.trim_end_matches(|it: char| it.is_ascii_digit());
            format!("{host}{port}")
        };
        if let Some(node) = self.nodes().get(machine) {
            node.advertise(&with_port(node.advertised()));
        } else {
            let url = with_port(self[machine].advertised_peer_url());
            self[machine].set_flag("initial-advertise-peer-urls", &url);
        }
    }

    async fn find_leader(&self, machines: &[usize]) -> anyhow::Result<(usize, JournalId)> {
        let leads = |group: &&GroupStatus| {
            let journal = group.journal.as_ref();
            group.leads() && journal.is_some_and(|it| it.name == "kubernetes")
        };
        let admin = self.admin()?;
        let find = async || {
            for &machine in machines {
                if let Ok(status) = admin.status(&self.node_address(machine)).await
                    && let Some(group) = status.groups.iter().find(leads)
                {
                    return Some((machine, group.id()));
                }
            }
            None
        };
        eventually(&format!("one of the machines {machines:?} leads"), find).await
    }

    async fn begin(&self, fault: Fault, machines: &[usize]) -> anyhow::Result<()> {
        let around = || machines.iter().map(|it| &self.surroundings[*it]);
        match fault {
            Fault::Kill => self.kill_machines(machines)?,
            Fault::Stop => self.stop_machines(machines).await?,
            Fault::Freeze => self.signal_machines(machines, Signal::Stop),
            Fault::KillNode if self.has_nodes() => self.nodes_of(machines).for_each(Node::kill9),
            Fault::KillNode => self.hit_children(machines, "node", Signal::Kill).await?,
            Fault::FreezeNode if self.has_nodes() => self.nodes_of(machines).for_each(Node::pause),
            Fault::FreezeNode => self.hit_children(machines, "node", Signal::Stop).await?,
            Fault::KillServer => self.servers_of(machines).for_each(Server::kill9),
            Fault::KillAdapter => self.hit_children(machines, "child", Signal::Kill).await?,
            Fault::FreezeAdapter => self.hit_children(machines, "child", Signal::Stop).await?,
            Fault::TransferLeadership => self.transfer_leadership().await?,
            Fault::CutOff => self.cut_off_zones(machines),
            Fault::Unreachable => self.close_zones(machines),
            Fault::SlowSyncs => around().try_for_each(|it| it.syncs.delay(SLOW_SYNC))?,
            Fault::HangDisk => around().try_for_each(|it| it.syncs.delay(HANGING_SYNC))?,
            Fault::FreezeDisk => {}
            Fault::FailSyncs => around().try_for_each(|it| it.syncs.fail())?,
            Fault::FillDisk | Fault::FillTmpfs => self.fill(fault, machines).await?,
            Fault::Wipe => {
                self.kill_machines(machines)?;
                for &machine in machines {
                    self.wipe_disk(machine)?;
                }
            }
            Fault::WipeNode => {
                self.kill_voters(machines);
                self.nodes_of(machines).try_for_each(Node::wipe)?;
            }
            Fault::MissVolume => {
                self.kill_voters(machines);
                for volume in machines.iter().map(|it| self.volume(*it)) {
                    fs::rename(&volume, volume.with_extension("unmounted"))?;
                }
                self.start_machines(machines)?;
            }
            Fault::SilentDns => around().try_for_each(|it| it.set_dns(Dns::Silent))?,
            Fault::SlowDns => around().try_for_each(|it| it.set_dns(Dns::Slow))?,
            Fault::WrongDns => around().try_for_each(|it| it.set_dns(Dns::Wrong))?,
            Fault::StepClock => {
                around().try_for_each(|it| it.set_clock_step(CLOCK_STEP_SECONDS))?
            }
            Fault::NewAddress => {
                self.kill_voters(machines);
                for &machine in machines {
                    let old = self.node_endpoint(machine).port();
                    let new = CLOSED_PORT + 1 + machine as u16;
                    self.set_routes(machine, [[old, CLOSED_PORT], [new, old]])?;
                    self.advertise_port(machine, new);
                }
                self.start_machines(machines)?;
            }
            Fault::ReusedAddress => {
                for &machine in machines {
                    let next = (machine + 1) % self.machines().len();
                    let route = [machine, next].map(|it| self.node_endpoint(it).port());
                    self.set_routes(machine, [route, [0, 0]])?;
                }
                self.kill_voters(machines);
            }
            Fault::ExpiredCertificate => {
                around().try_for_each(|it| it.set_clock_step(VALID_FOR.as_secs() as i64 + 1))?
            }
        }
        Ok(())
    }

    async fn end(&self, fault: Fault, machines: &[usize]) -> anyhow::Result<()> {
        let around = || machines.iter().map(|it| &self.surroundings[*it]);
        match fault {
            Fault::Kill | Fault::Stop | Fault::KillNode | Fault::KillServer | Fault::WipeNode => {
                self.start_machines(machines)?;
            }
            Fault::Freeze | Fault::FreezeNode | Fault::FreezeAdapter => {
                self.signal_machines(machines, Signal::Continue);
                for word in ["node", "child"] {
                    self.signal_children(machines, word, Signal::Continue);
                }
            }
            Fault::KillAdapter | Fault::TransferLeadership => {}
            Fault::CutOff | Fault::Unreachable => self.join_zones(),
            Fault::SlowSyncs => around().try_for_each(|it| it.syncs.delay(Duration::ZERO))?,
            Fault::HangDisk => {
                around().try_for_each(|it| it.syncs.delay(Duration::ZERO))?;
                self.restart_hung_nodes(machines).await?;
            }
            Fault::FreezeDisk => self.restart_hung_nodes(machines).await?,
            Fault::FailSyncs => {
                for node in self.nodes_of(machines) {
                    let exits = async || has_failed_disk(node);
                    eventually("a node exits after a failed sync", exits).await?;
                }
                self.kill_voters(machines);
                around().try_for_each(|it| it.syncs.delay(Duration::ZERO))?;
                self.start_machines(machines)?;
            }
            Fault::FillDisk => {
                self.fillers(fault, machines)
                    .try_for_each(fs::remove_file)?;
                sleep(FILL_EVERY).await;
                self.nodes_of(machines)
                    .filter(|it| has_failed_disk(it))
                    .try_for_each(Node::start)?;
            }
            Fault::FillTmpfs => {
                self.fillers(fault, machines)
                    .try_for_each(fs::remove_file)?;
            }
            Fault::Wipe => {
                for &machine in machines.iter().filter(|_| self.has_members()) {
                    self.replace_member(machine).await?;
                }
                self.start_machines(machines)?;
            }
            Fault::MissVolume => {
                self.kill_voters(machines);
                for volume in machines.iter().map(|it| self.volume(*it)) {
                    remove_dir(&volume)?;
                    fs::rename(volume.with_extension("unmounted"), &volume)?;
                }
                self.start_machines(machines)?;
            }
            Fault::SilentDns | Fault::SlowDns | Fault::WrongDns => {
                around().try_for_each(|it| it.set_dns(Dns::Works))?;
            }
            Fault::StepClock | Fault::ExpiredCertificate => {
                around().try_for_each(|it| it.set_clock_step(0))?;
            }
            Fault::NewAddress | Fault::ReusedAddress => {
                self.kill_voters(machines);
                for &machine in machines {
                    self.set_routes(machine, [[0, 0]; 2])?;
                    self.advertise_port(machine, self.node_endpoint(machine).port());
                }
                self.start_machines(machines)?;
            }
        }
        Ok(())
    }

    /// Waits for each node's decision, because a node cannot finish its exit while its disk hangs.
    async fn restart_hung_nodes(&self, machines: &[usize]) -> anyhow::Result<()> {
        for node in self.nodes_of(machines) {
            let has_decided = async || {
                let metrics = node.page("/metrics").await;
                !node.runs() || metrics.is_ok_and(|page| !page.body.contains(DISK_HANGS))
            };
            eventually("a node exits, or finds that its disk works", has_decided).await?;
            if node.end().and_then(|status| status.code()) == Some(HUNG_DISK) {
                node.start()?;
            }
        }
        Ok(())
    }

    /// The disks thaw even if the fault is cancelled, because a waiting process cannot be killed.
    fn freeze_disks(&self, fault: Fault, machines: &[usize]) -> anyhow::Result<Vec<FrozenDisk>> {
        let hit = machines.iter().filter(|_| fault == Fault::FreezeDisk);
        hit.map(|machine| self.disks[*machine].freeze()).collect()
    }

    fn servers_of(&self, machines: &[usize]) -> impl Iterator<Item = &Server> {
        machines.iter().filter_map(|it| self.get(*it))
    }

    fn nodes_of(&self, machines: &[usize]) -> impl Iterator<Item = &Node> {
        machines.iter().filter_map(|it| self.nodes().get(*it))
    }

    /// The directory with the machine's log.
    fn volume(&self, machine: usize) -> PathBuf {
        let node = self.nodes().get(machine);
        node.map_or_else(|| self[machine].data_dir(), Node::dir)
    }

    /// Sends `Stop` or `Continue`.
    fn signal_machines(&self, machines: &[usize], signal: Signal) {
        self.servers_of(machines).for_each(|it| it.send(signal));
        self.nodes_of(machines).for_each(|it| it.send(signal));
    }

    /// Waits for a child that its supervisor is just replacing.
    async fn hit_children(
        &self,
        machines: &[usize],
        word: &str,
        signal: Signal,
    ) -> anyhow::Result<()> {
        for server in self.servers_of(machines) {
            let child = server.wait_until("running its child", async || server.child(word));
            signal.send_to(child.await?);
        }
        Ok(())
    }

    /// A child may be gone, because its supervisor replaces one that has died or stays frozen.
    fn signal_children(&self, machines: &[usize], word: &str, signal: Signal) {
        let children = self.servers_of(machines).filter_map(|it| it.child(word));
        children.for_each(|child| signal.send_to(child));
    }

    fn kill_machines(&self, machines: &[usize]) -> io::Result<()> {
        self.signal_machines(machines, Signal::Stop);
        self.nodes_of(machines).for_each(Node::kill9);
        self.servers_of(machines).for_each(Server::kill9);
        for tmpfs in machines.iter().filter_map(|it| self.tmpfs.get(*it)) {
            remove_dir(&tmpfs.dir().join(STORE))?;
        }
        let mut adapters = self.servers_of(machines).filter(|_| self.has_nodes());
        adapters.try_for_each(|adapter| remove_dir(&adapter.data_dir()))
    }

    /// Kills the nodes, or the members. Standalone adapters go on.
    fn kill_voters(&self, machines: &[usize]) {
        self.nodes_of(machines).for_each(Node::kill9);
        let members = self.servers_of(machines).filter(|_| self.has_members());
        members.for_each(Server::kill9);
    }

    async fn stop_machines(&self, machines: &[usize]) -> anyhow::Result<()> {
        for server in self.servers_of(machines) {
            server.stop_within(STOP_MAX).await?;
        }
        for node in self.nodes_of(machines) {
            node.terminate();
            let end = node.wait_end_within(STOP_MAX).await;
            let is_clean = end.is_some_and(|status| status.success());
            ensure!(is_clean, "{} ended with {end:?}", node.name());
            node.kill9();
        }
        Ok(())
    }

    /// Starts the processes that a fault has ended. One that has exited by itself stays down, so
    /// that the test notices.
    fn start_machines(&self, machines: &[usize]) -> anyhow::Result<()> {
        let mut ended = self.nodes_of(machines).filter(|it| it.pid().is_none());
        ended.try_for_each(Node::start)?;
        for &machine in machines {
            if self.get(machine).is_some_and(|it| it.pid().is_none()) {
                self.start_server(machine)?;
            }
        }
        Ok(())
    }

    fn wipe_disk(&self, machine: usize) -> anyhow::Result<()> {
        remove_dir(&self.volume(machine))?;
        // A standalone adapter keeps its record there.
        if let Some(disk) = self.disks.get(machine) {
            let on_disk = disk.dir().join("server");
            remove_dir(&on_disk)?;
            fs::create_dir(on_disk)?;
        }
        Ok(())
    }

    async fn transfer_leadership(&self) -> anyhow::Result<()> {
        let (_, journal) = self.find_leader(&Vec::from_iter(self.machines())).await?;
        // The call may fail, for example while the successor is still catching up.
        let _ = self.admin()?.transfer_leader(journal, None).await;
        Ok(())
    }

    /// The files with which this fault fills file systems.
    fn fillers(&self, fault: Fault, machines: &[usize]) -> impl Iterator<Item = PathBuf> {
        let dir = move |machine: &usize| match fault {
            Fault::FillDisk => self.disks.get(*machine).map(Disk::dir),
            Fault::FillTmpfs => self.tmpfs.get(*machine).map(Tmpfs::dir),
            _ => None,
        };
        let dirs = machines.iter().filter_map(dir);
        dirs.map(|dir| dir.join("neighbour"))
    }

    /// Filling a tmpfs takes long, and must not hold up the clients on this thread. The files are
    /// opened here, because no other thread sees the mounts.
    async fn fill(&self, fault: Fault, machines: &[usize]) -> anyhow::Result<()> {
        for path in self.fillers(fault, machines) {
            let file = File::options().create(true).append(true).open(path)?;
            spawn_blocking(move || fill(&file)).await??;
        }
        Ok(())
    }

    async fn keep_full(&self, fault: Fault, machines: &[usize]) -> anyhow::Result<Infallible> {
        loop {
            sleep(FILL_EVERY).await;
            self.fill(fault, machines).await?;
        }
    }

    /// Removes the member and adds it again, as etcd requires after the loss of a disk.
    async fn replace_member(&self, machine: usize) -> anyhow::Result<()> {
        let other = &self[(machine + 1) % self.len()];
        let cluster = ClusterClient::new(other.channel());
        let urls = vec![self[machine].advertised_peer_url()];
        let listed_id = async || {
            let request = MemberListRequest { linearizable: true };
            let list = cluster.clone().member_list(request).await?.into_inner();
            let member = list.members.iter().find(|it| it.peer_ur_ls == urls);
            anyhow::Ok(member.map(|member| member.id))
        };
        let remove = async || {
            if let Some(id) = listed_id().await? {
                let request = MemberRemoveRequest { id };
                cluster.clone().member_remove(request).await?;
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
        self[machine].set_flag("initial-cluster-state", "existing");
        Ok(())
    }
}

fn has_failed_disk(node: &Node) -> bool {
    node.end().and_then(|status| status.code()) == Some(FAILED_DISK)
}

/// Lets the file grow until its file system has no free block, also none that is kept for root.
fn fill(file: &File) -> anyhow::Result<()> {
    let free_bytes = || fstatvfs(file).map(|space| space.f_bavail * space.f_frsize);
    // A step that fails on a tmpfs costs as much as one that succeeds.
    let mut step = 64 << 20;
    while step >= 4096 {
        let length = file.metadata()?.len();
        if fallocate(file, FallocateFlags::empty(), length, step).is_err() {
            step /= 4;
        }
    }
    // A server may have freed a little since.
    let free = free_bytes()?;
    ensure!(free < TMPFS_BYTES / 4, "{free} bytes are still free");
    Ok(())
}

fn remove_dir(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
