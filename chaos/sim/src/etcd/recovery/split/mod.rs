//! Worlds in which the pods are split off, merged back, and split off again. The commands are the
//! production code. They are killed at random steps, and two splits race.
//!
//! Unlike an API server, the clients never stop, and call the main adapters and the adapter of the
//! pods alike. Whichever answers, **a list has every acknowledged pod, and no revision falls.** Then
//! the pods' journal is lost, and **no split may make it again.** Last, the clients stop, and the
//! `operator` restores and loses journals at random.

mod operator;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use etcd_recovery::recover::WorkSpace;
use etcd_recovery::restore::{self, LinePrinter};
use etcd_recovery::split::merge::ObjectKindMergeJob;
use etcd_recovery::split::{ObjectKind, ShardedJournals, SplitJob};
use etcd_recovery::transfer::{ClusterContent, DestinationJournal};
use etcd_replica::env::WallClock;
use futures::future::select_all;
use journal_client::{JournalFillingKind, JournalStage, TrimPolicy};
use local_cluster::check::Verdict;
use local_cluster::check::history::Counts;
use proto::JournalName;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use super::adapters::CALL_TIMEOUT;
use super::site::connect;
use super::sources::run_until;
use super::{HEALS, OPERATOR, name};
use crate::etcd::client::Endpoint;
use crate::etcd::history::CallHistory;
use crate::etcd::machine::{End, Machine, MachineOptions};
use crate::profile::Profile;
use crate::wire::{EndOf, Host};
use crate::world::{World, fork};

const MAIN_ADAPTERS: [Host; 2] = [Host(31), Host(32)];
const PODS_ADAPTER: Host = Host(41);
const CLIENTS: Host = Host(111);
/// The machine of the run that races the operator's.
const RIVAL: Host = Host(103);

/// A part of each line that a split or a merge prints between two of its steps.
const SPLIT_LINES: [&str; 5] = [
    "will move",
    "is closed",
    "copying",
    PUBLISHED,
    "all other keys",
];
const MERGE_LINES: [&str; 4] = ["Source:", "is closed", "Merging", "will lack"];
const PUBLISHED: &str = "` is published.";
const KILLED: &str = "the command is killed";

#[derive(Clone, Copy, Debug)]
enum Command {
    Split,
    Merge,
}

/// Kills a command when it has been polled this often after a line with this text.
type Kill = Option<(&'static str, u32)>;

struct Scene {
    world: Arc<World>,
    main: Vec<Endpoint>,
    pods: Endpoint,
    /// The number of puts that were sent.
    sent: Cell<usize>,
    acknowledged: RefCell<BTreeSet<Bytes>>,
    /// The highest revision in an answer.
    revision: Cell<i64>,
}

pub fn set(profile: &mut Profile) {
    // The nodes' clocks are right, and the periodic checks of open journals are off.
    profile.heals = true;
    // The smallest sizes that adapters accept, because each filling fills new segments with zeros.
    profile.sizes.entry_bytes_max = 192 << 10;
    profile.sizes.segment_bytes = 384 << 10;
}

pub async fn simulate(world: &Arc<World>, mut rng: StdRng) -> anyhow::Result<Verdict> {
    let scene = Scene::install(world, &mut rng).await?;
    let adapters = scene.main.iter().chain([&scene.pods]);
    let clients = adapters.map(|adapter| Box::pin(scene.call(adapter, fork(&mut rng))));
    let clients = select_all(clients);
    tokio::select! {
        biased;
        told = scene.tell(&mut rng) => told?,
        _ = clients => {}
    }
    operator::run(&scene, &mut rng).await?;
    let committed = scene.acknowledged.borrow().len();
    Ok(Verdict {
        outcomes: Counts {
            committed,
            rejected: 0,
            unknown: scene.sent.get() - committed,
        },
        unknown_there: 0,
        entries: committed,
    })
}

fn pods_journal() -> JournalName {
    "kubernetes-pods".parse().expect("a valid name")
}

fn work() -> anyhow::Result<WorkSpace> {
    Ok(WorkSpace::in_memory())
}

impl Scene {
    /// Starts the nodes and all adapters, and creates the main journal.
    async fn install(world: &Arc<World>, rng: &mut StdRng) -> anyhow::Result<Scene> {
        for node in &world.nodes[..world.profile.nodes] {
            node.set_enabled(true);
        }
        let admin = world.operator();
        let main_name = name();
        let creates = async || {
            anyhow::Ok(
                admin
                    .create(&main_name, TrimPolicy::Checkpointed, 0)
                    .await?,
            )
        };
        HEALS.until("the journal exists", creates).await?;
        let net = world.wire.boot(CLIENTS);
        let history = CallHistory::new(world.invariants.clone());
        let mut adapter = |name: &str, host: Host| {
            let trace = world.trace.clone();
            let options = MachineOptions {
                name: name.to_owned(),
                host,
                endpoints: world.endpoints(),
                bug: None,
                uploads: Default::default(),
                clock: Some(WallClock::new(move || trace.wall_clock_ms())),
                seed: rng.random(),
            };
            let machine = Machine::new(options, &world.wire, &world.trace, &history);
            Endpoint::new(&net, &machine)
        };
        let main = vec![
            adapter("a1", MAIN_ADAPTERS[0]),
            adapter("a2", MAIN_ADAPTERS[1]),
        ];
        let pods = adapter("p1", PODS_ADAPTER);
        pods.machine.set_kind(ObjectKind::Pods);
        for adapter in main.iter().chain([&pods]) {
            adapter.machine.set_enabled(true);
        }
        Ok(Scene {
            world: world.clone(),
            main,
            pods,
            sent: Cell::new(0),
            acknowledged: RefCell::default(),
            revision: Cell::new(0),
        })
    }

    async fn tell(&self, rng: &mut StdRng) -> anyhow::Result<()> {
        self.main_serves().await?;
        // This adapter's entries are in flight for long, so some arrive after the closing.
        let delay = Duration::from_millis(rng.random_range(0..80));
        self.world.wire.slow(MAIN_ADAPTERS[1], delay);
        for _ in 0..rng.random_range(1..4) {
            self.race(rng).await;
        }
        self.complete(Command::Split).await?;
        self.serves(&self.pods).await?;

        let kill = draw_kill(&MERGE_LINES, rng);
        let _ = self.run(OPERATOR, Command::Merge, kill).await;
        self.complete(Command::Merge).await?;
        self.main_serves().await?;

        // The journal is published and in use, but the main journal is still closed.
        let publishes = async || match self
            .run(OPERATOR, Command::Split, Some((PUBLISHED, 0)))
            .await
        {
            Err(error) if error.to_string() == KILLED => Ok(()),
            ended => ended,
        };
        HEALS.until("a split publishes again", publishes).await?;
        self.serves(&self.pods).await?;
        if rng.random_bool(0.5) {
            self.complete(Command::Split).await?;
            self.serves(&self.pods).await?;
        } else {
            self.world.trace.counted("lost-before-done", "pods");
        }
        self.lose_pods().await
    }

    /// Runs a split that is killed, and perhaps a second one beside it.
    async fn race(&self, rng: &mut StdRng) {
        let kill = draw_kill(&SPLIT_LINES, rng);
        let has_rival = rng.random_bool(0.6);
        let rival_kill = draw_kill(&SPLIT_LINES, rng).filter(|_| rng.random_bool(0.5));
        let later = Duration::from_millis(rng.random_range(0..600));
        let rival = async {
            if has_rival {
                sleep(later).await;
                self.world.trace.counted("rival-split", "begins");
                let _ = self.run(RIVAL, Command::Split, rival_kill).await;
            }
        };
        let _ = futures::join!(self.run(OPERATOR, Command::Split, kill), rival);
    }

    /// Runs a command until it succeeds, as its errors advise.
    async fn complete(&self, command: Command) -> anyhow::Result<()> {
        let succeeds = async || self.run(OPERATOR, command, None).await;
        HEALS
            .until(&format!("{command:?} succeeds"), succeeds)
            .await
    }

    async fn lose_pods(&self) -> anyhow::Result<()> {
        self.pods.machine.set_enabled(false);
        self.pods.machine.end(End::KillEmpty);
        self.world.operator().delete(&pods_journal()).await?;
        let Err(error) = self.run(OPERATOR, Command::Split, None).await else {
            bail!("a split succeeds although the journal of the pods is lost");
        };
        ensure!(format!("{error:#}").contains("is lost"), "{error:#}");
        let journals = self.world.operator().list().await?;
        let has_name = |name: &str| name == pods_journal().as_str();
        ensure!(
            !journals
                .iter()
                .any(|it| it.stage == JournalStage::Published && has_name(&it.name)),
            "a lost journal was made again"
        );
        Ok(())
    }

    async fn run(&self, host: Host, command: Command, kill: Kill) -> anyhow::Result<()> {
        let trace = &self.world.trace;
        trace.event(format_args!("{host} runs {command:?}, killed: {kill:?}"));
        let (cluster, _) = connect(&self.world, host, self.world.endpoints());
        let journals = ShardedJournals {
            main: name(),
            cluster,
        };
        let polls_left = Cell::new(None);
        let print = |line: String| {
            trace.event(format_args!("{host} prints: {line}"));
            if let Some((text, polls)) = kill
                && line.contains(text)
                && polls_left.get().is_none()
            {
                polls_left.set(Some(polls));
            }
        };
        let is_killed = || {
            let left = polls_left.get();
            polls_left.set(left.map(|left: u32| left.saturating_sub(1)));
            left == Some(0)
        };
        let running = async {
            match command {
                Command::Split => self.split(&journals, &print).await,
                Command::Merge => self.merge(&journals, &[], &print).await,
            }
        };
        // The last request of a killed command may or may not arrive.
        let in_flight = Duration::from_millis(trace.now_ms() % 4);
        let ended = timeout(HEALS.within, run_until(is_killed, in_flight, running)).await;
        self.world.wire.end(host, EndOf::Process);
        let Some(ended) = ended.context("the command hangs")? else {
            trace.counted("killed-command", format_args!("{command:?}"));
            bail!(KILLED);
        };
        ended.inspect_err(|error| trace.event(format_args!("{host} gets: {error:#}")))
    }

    async fn split(
        &self,
        journals: &ShardedJournals,
        print: LinePrinter<'_>,
    ) -> anyhow::Result<()> {
        let split = SplitJob {
            journals,
            main: journals.of_main().await?.context("no main journal")?,
            work: work()?,
            now_ms: &|| self.world.trace.wall_clock_ms(),
            print,
        };
        let plan = split.plan(&BTreeSet::from([ObjectKind::Pods])).await?;
        split.carry_out(&plan).await
    }

    fn merger<'a>(
        &self,
        without: &'a [ObjectKind],
        print: LinePrinter<'a>,
    ) -> ObjectKindMergeJob<'a> {
        ObjectKindMergeJob {
            without,
            work: &work,
            now_ms: self.world.trace.wall_clock_ms(),
            print,
        }
    }

    async fn merge(
        &self,
        journals: &ShardedJournals,
        without: &[ObjectKind],
        print: LinePrinter<'_>,
    ) -> anyhow::Result<()> {
        let merged = self.merger(without, print).close_and_read(journals).await?;
        self.replace(journals, merged.content, print).await
    }

    /// The last steps of `restore --replace --yes`, for a main state or for the pods.
    async fn replace(
        &self,
        journals: &ShardedJournals,
        content: ClusterContent,
        print: LinePrinter<'_>,
    ) -> anyhow::Result<()> {
        journals.report_loss(&content, print).await?;
        let name = content
            .state()
            .label()
            .map_or_else(name, |_| pods_journal());
        let publish = async |destination: &DestinationJournal, content: &mut ClusterContent| {
            let now_ms = self.world.trace.wall_clock_ms();
            destination.publish(content, now_ms, &mut |_, _| ()).await
        };
        let cluster = journals.cluster.clone();
        let destination = DestinationJournal::new(cluster, name, JournalFillingKind::Replacement);
        let read = async { Ok(((), content)) };
        restore::run(&destination, read, publish, print)
            .await
            .map(drop)
    }

    async fn main_serves(&self) -> anyhow::Result<()> {
        for adapter in &self.main {
            self.serves(adapter).await?;
        }
        Ok(())
    }

    /// Waits until an adapter takes a pod and lists the pods.
    async fn serves(&self, adapter: &Endpoint) -> anyhow::Result<()> {
        let answers = async || {
            self.put(adapter).await?;
            self.list(adapter).await
        };
        let what = format!("{} serves the pods", adapter.machine.name);
        HEALS.until(&what, answers).await
    }

    async fn call(&self, adapter: &Endpoint, mut rng: StdRng) -> Infallible {
        loop {
            sleep(Duration::from_millis(rng.random_range(10..150))).await;
            // A call may fail at any time. Its answer, if it has one, is checked.
            let _ = if rng.random_bool(0.6) {
                self.put(adapter).await.map(drop)
            } else {
                self.list(adapter).await
            };
        }
    }

    async fn put(&self, adapter: &Endpoint) -> anyhow::Result<Bytes> {
        let number = self.sent.replace(self.sent.get() + 1);
        let key = Bytes::from(format!("{}default/{number}", ObjectKind::Pods.prefix()));
        let request = PutRequest {
            key: key.clone(),
            ..Default::default()
        };
        let before = self.revision.get();
        let mut kv = KvClient::new(adapter.channel.clone());
        let answer = timeout(CALL_TIMEOUT, kv.put(request)).await??.into_inner();
        self.check_revision(answer.header.unwrap_or_default().revision, before + 1);
        self.acknowledged.borrow_mut().insert(key.clone());
        Ok(key)
    }

    async fn list(&self, adapter: &Endpoint) -> anyhow::Result<()> {
        let request = RangeRequest {
            key: ObjectKind::Pods.prefix().into(),
            range_end: ObjectKind::Pods.prefix_end().into(),
            keys_only: true,
            ..Default::default()
        };
        let before = self.revision.get();
        let mut missing = self.acknowledged.borrow().clone();
        let mut kv = KvClient::new(adapter.channel.clone());
        let answer = timeout(CALL_TIMEOUT, kv.range(request))
            .await??
            .into_inner();
        self.check_revision(answer.header.unwrap_or_default().revision, before);
        for listed in &answer.kvs {
            missing.remove(&listed.key);
        }
        if let Some(key) = missing.first() {
            let name = &adapter.machine.name;
            let why = format!("a list at {name} misses the acknowledged write {key:?}");
            self.world.invariants.violated(why);
        }
        Ok(())
    }

    fn check_revision(&self, revision: i64, least: i64) {
        if revision < least {
            let why = format!("an answer has the revision {revision}, which is below {least}");
            self.world.invariants.violated(why);
        }
        self.revision.set(self.revision.get().max(revision));
    }
}

/// Most kills come soon after a line, because the steps there are few, but matter most.
fn draw_kill(lines: &[&'static str], rng: &mut StdRng) -> Kill {
    let line = lines[rng.random_range(0..lines.len())];
    let most = if rng.random_bool(0.6) { 10 } else { 150 };
    Some((line, rng.random_range(0..most)))
}
