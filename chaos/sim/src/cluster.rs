//! A running cluster with one journal, and clients that append to the journal, read it and query
//! its tail. At the end, the clients' answers are checked against the nodes' logs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use journal_client::{Entry, Journal, ReadJournal, RemoteJournal, TailSourceNode};
use journal_log::{EntryKind, Error as LogError};
use local_cluster::check::history::{Append, EntryId, History, Outcome};
use local_cluster::check::traffic::{Load, Traffic, outcome_of};
use local_cluster::check::{self, Verdict};
use proto::Position;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::operator::Operator;
use super::reader::Reader;
use super::wire::Host;
use super::world::{CLIENTS, World};

pub struct TestCluster {
    pub world: Arc<World>,
    pub operator: Operator,
    /// The journal, one handle per client.
    pub journals: Vec<Arc<RemoteJournal>>,
    traffic: Vec<Traffic>,
    readers: Vec<JoinHandle<Position>>,
    stop_readers: CancellationToken,
    /// The appends that a scenario made through [`TestCluster::append`].
    own: History,
    own_number: u64,
}

/// After all faults ended, the whole cluster has to answer again within this much simulated time.
pub const RECOVERY: Duration = Duration::from_secs(30);
/// Time limit for member changes.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
/// Every append has to be answered within this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The appender number of the entries that a scenario appends.
const OWN: u32 = 900_000;
/// The appender number of appends that only probe whether the cluster works again. Their outcomes
/// are not recorded, so the final check leaves their entries out.
pub const PROBE: u32 = u32::MAX;

impl TestCluster {
    /// Starts all nodes, creates the journal and starts the readers, but no appenders yet.
    pub async fn begin(world: Arc<World>) -> anyhow::Result<TestCluster> {
        let operator = Operator::new(world.clone());
        for host in operator.used() {
            world.node(host).set_enabled(true);
        }
        let mut journals = Vec::new();
        for host in CLIENTS {
            let client = world.client(host);
            journals.push(
                world
                    .journal(&client, RECOVERY)
                    .await
                    .context("the cluster does not start")?,
            );
        }
        let stop_readers = CancellationToken::new();
        let readers = readers(&world, &journals, &stop_readers);
        Ok(TestCluster {
            world,
            operator,
            journals,
            traffic: Vec::new(),
            readers,
            stop_readers,
            own: History::default(),
            own_number: 0,
        })
    }

    /// Starts the appending clients that the profile specifies.
    pub fn load(&mut self) {
        let profile = &self.world.profile;
        let load = Load {
            appenders: profile.appenders,
            think_time: profile.think_time,
            streamers: profile.streamers,
            in_flight: 4,
            entry_bytes: profile.entry_bytes,
            tail_checks: true,
        };
        for (journal, number) in self.journals.iter().zip(0..) {
            self.traffic
                .push(Traffic::start(journal.clone(), load.clone(), 1000 * number));
        }
    }

    /// Appends one entry on behalf of a scenario, and records the outcome.
    pub async fn append(&mut self) -> Outcome {
        let id = EntryId {
            appender: OWN,
            number: self.own_number,
        };
        self.own_number += 1;
        let called = Instant::now();
        let outcome = outcome_of(self.journals[0].append(Entry::new(own_payload(id))).await);
        self.world
            .trace
            .event(format_args!("append {}: {outcome:?}", id.number));
        self.own.appends.push(Append {
            id,
            called,
            answered: Instant::now(),
            outcome: outcome.clone(),
        });
        outcome
    }

    /// Includes the appends of a scenario's own clients in the final check.
    pub fn add_history(&mut self, history: History) {
        self.own.appends.extend(history.appends);
    }

    /// The payload of the scenario's last append.
    pub fn last_own(&self) -> Bytes {
        own_payload(EntryId {
            appender: OWN,
            number: self.own_number.saturating_sub(1),
        })
    }

    /// Waits until the cluster accepts appends again and has finished its member changes. Call this
    /// after all faults have ended.
    pub async fn recovers(&self) -> anyhow::Result<()> {
        let healed = Instant::now();
        wait_for_append(&self.journals[0], healed + RECOVERY).await?;
        self.world.trace.event(format_args!(
            "answers again {:?} after all faults ended",
            healed.elapsed()
        ));
        self.settled(healed + MEMBER_CHANGE_TIMEOUT).await?;
        self.world.trace.event(format_args!(
            "member changes finished {:?} after all faults ended",
            healed.elapsed()
        ));
        Ok(())
    }

    /// Stops the clients and checks what they saw.
    pub async fn end(self) -> anyhow::Result<Verdict> {
        let mut history = self.own;
        for traffic in self.traffic {
            let one = timeout(ANSWER_TIMEOUT, traffic.stop())
                .await
                .context("an append got no answer")?;
            history.appends.extend(one.appends);
            history.tail_checks.extend(one.tail_checks);
        }
        let verdict = compare(&self.world, &self.operator, &self.journals[1], &history).await?;
        self.stop_readers.cancel();
        for reader in self.readers {
            reader.await.context("a reader panicked")?;
        }
        Ok(verdict)
    }

    /// Judges whether a node has recovered from the bit flips on its disk. Like an operator, this
    /// uses only the status that the node reports.
    fn disk_state(&self, host: Host) -> DiskState {
        let Some(groups) = self
            .world
            .node(host)
            .server()
            .and_then(|server| server.groups())
        else {
            return DiskState::Unknown;
        };
        // A node closes a group with this reason if no other node still has the data that a repair
        // needs.
        if groups
            .closed()
            .values()
            .any(|reason| reason.contains("must be replaced"))
        {
            return DiskState::Unrepairable;
        }
        match self.journals[1].id().0 {
            id if groups.get(id).is_ok() => DiskState::Healthy,
            _ => DiskState::Unknown,
        }
    }

    /// Waits until all member changes have finished. If a node had bit flips on its disk
    /// (`World::bad_disk`), also waits until that node is healthy again, and replaces it if it is
    /// quarantined or cannot be repaired.
    async fn settled(&self, deadline: Instant) -> anyhow::Result<()> {
        loop {
            let members = self.world.members();
            if !self.operator.is_busy() && !members.changing {
                // A bit flip can destroy synced data in a way that the node cannot detect. The node
                // then lacks entries that it acknowledged, so the cluster is right to quarantine
                // it. Replace that node, as an operator would. Any other quarantined node fails the
                // run.
                let bad = *self.world.bad_disk.lock();
                let quarantined = |(id, host, _): &&(_, Host, _)| {
                    members.quarantined.contains(id) && bad == Some(*host)
                };
                match members.list.iter().find(quarantined) {
                    Some((_, host, _)) => drop(self.operator.wipe(*host)),
                    None => {
                        ensure!(
                            members.quarantined.is_empty(),
                            "nodes are quarantined: {:?}",
                            members.quarantined
                        );
                        let bad = bad.filter(|host| self.operator.is_used(*host));
                        match bad.map_or(DiskState::Healthy, |host| self.disk_state(host)) {
                            DiskState::Healthy => return Ok(()),
                            DiskState::Unrepairable => {
                                self.operator
                                    .wipe(bad.expect("only a bad disk is unrepairable"));
                            }
                            DiskState::Unknown => {}
                        }
                    }
                }
            }
            ensure!(
                Instant::now() < deadline,
                "a member change did not finish: {members:?}"
            );
            sleep(Duration::from_millis(100)).await;
        }
    }
}

enum DiskState {
    Healthy,
    Unrepairable,
    Unknown,
}

fn own_payload(id: EntryId) -> Bytes {
    id.payload(200)
}

/// Starts three readers, spread over the two client hosts. One reads from the leader and the near
/// node, and the other two each read from a fixed node.
fn readers(
    world: &World,
    journals: &[Arc<RemoteJournal>],
    stop: &CancellationToken,
) -> Vec<JoinHandle<Position>> {
    let from = |host: usize| TailSourceNode::Node(world.nodes[host].host.address());
    let plans = [
        ("r-nearest", 0, TailSourceNode::Nearest),
        ("r-n1", 0, from(0)),
        ("r-n3", 1, from(2)),
    ];
    let readers = plans.into_iter().map(|(name, journal, from)| Reader {
        name: name.to_owned(),
        journal: journals[journal].clone(),
        from,
        invariants: world.invariants.clone(),
        trace: world.trace.clone(),
    });
    readers
        .map(|reader| tokio::spawn(reader.follow(stop.clone())))
        .collect()
}

/// Waits until an append succeeds.
async fn wait_for_append(journal: &RemoteJournal, deadline: Instant) -> anyhow::Result<()> {
    for number in 0.. {
        let entry = Entry::new(
            EntryId {
                appender: PROBE,
                number,
            }
            .payload(16),
        );
        match timeout(Duration::from_secs(5), journal.append(entry)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) if Instant::now() > deadline => {
                bail!("no append succeeds after all faults ended: {error}")
            }
            Err(_) if Instant::now() > deadline => {
                bail!("an append gets no answer after all faults ended")
            }
            _ => sleep(Duration::from_millis(50)).await,
        }
    }
    Ok(())
}

/// Checks that all members hold the same entries, and that the entries match the answers that the
/// clients got.
async fn compare(
    world: &World,
    operator: &Operator,
    journal: &RemoteJournal,
    history: &History,
) -> anyhow::Result<Verdict> {
    let now = timeout(RECOVERY, journal.check_tail())
        .await
        .context("no answer to a tail check")??;
    let id = journal.id().0;
    let tail = now.tail.0;
    let deadline = Instant::now() + RECOVERY;
    let mut all: BTreeMap<u64, (u64, EntryKind, Bytes)> = BTreeMap::new();
    let mut start = 0;
    for host in operator.used() {
        let node = world.node(host);
        let group = loop {
            let group = node
                .server()
                .and_then(|server| server.groups())
                .and_then(|groups| groups.get(id).ok());
            match group {
                Some(group) if group.progress().applied >= tail => break group,
                _ => ensure!(
                    Instant::now() < deadline,
                    "{} does not reach the tail {tail}",
                    node.name
                ),
            }
            sleep(Duration::from_millis(50)).await;
        };
        let log = group.replica().log();
        let mut at = log.first_position();
        while at < tail {
            let entries = match log.read_blocking(at, tail, 1 << 20) {
                Ok(entries) => entries,
                // The node applied a trim after this loop chose `at`. Continue at the log's new
                // first entry.
                Err(LogError::Purged { first }) if first > at => {
                    at = first;
                    continue;
                }
                Err(error) => {
                    ensure!(Instant::now() < deadline, "{} at {at}: {error}", node.name);
                    // The log may be damaged at this position. Read through a tail stream, because
                    // the node then finds the damage and repairs it from peers while the stream
                    // waits.
                    let _ = timeout(RECOVERY / 4, group.tail(at).next()).await;
                    sleep(Duration::from_millis(50)).await;
                    continue;
                }
            };
            ensure!(
                !entries.is_empty(),
                "{} has no entry at {at}, below the tail {tail}",
                node.name
            );
            for entry in entries {
                ensure!(
                    entry.id.position == at,
                    "{} returned {} instead of {at}",
                    node.name,
                    entry.id.position
                );
                at += 1;
                let found = (entry.id.term, entry.kind, entry.body);
                world
                    .invariants
                    .committed(&node.name, id, entry.id.position, found.0);
                match all.get(&entry.id.position) {
                    None => drop(all.insert(entry.id.position, found)),
                    Some(known) => ensure!(
                        *known == found,
                        "{} differs at {}",
                        node.name,
                        entry.id.position
                    ),
                }
            }
        }
        start = start.max(group.progress().start);
    }
    // Merge the logs with the entries that readers received, because only the readers still have
    // the trimmed entries. An entry that appears in both must be the same in both.
    let mut entries: BTreeMap<Position, Bytes> = world.invariants.entries().into_iter().collect();
    for (at, (_, kind, body)) in &all {
        let position = Position(*at);
        match (kind, entries.get(&position)) {
            (EntryKind::Entry, None) => drop(entries.insert(position, body.clone())),
            (EntryKind::Entry, Some(received)) => {
                ensure!(received == body, "at {at} readers received another payload")
            }
            (_, Some(_)) => bail!("at {at} readers received an entry, but the log has {kind:?}"),
            (_, None) => {}
        }
    }
    let is_probe = |payload: &Bytes| EntryId::of(payload).is_some_and(|id| id.appender == PROBE);
    let entries: Vec<(Position, Bytes)> = entries
        .into_iter()
        .filter(|(_, payload)| !is_probe(payload))
        .collect();
    let checked = check::check_from(history, Position(start), &entries);
    checked.map_err(|violations| anyhow::anyhow!("{violations:#?}"))
}

pub async fn eventually(what: &str, done: impl Fn() -> bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + RECOVERY;
    while !done() {
        ensure!(Instant::now() < deadline, "timed out waiting until: {what}");
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Like `eventually`, for a state that lasts less than a round trip.
pub async fn soon(what: &str, done: impl Fn() -> bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + RECOVERY;
    while !done() {
        ensure!(Instant::now() < deadline, "timed out waiting until: {what}");
        sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}
