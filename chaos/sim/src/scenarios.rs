//! Scripted scenarios that each force a dangerous interleaving. The seed decides the rest: how long
//! operations take, and at which disk operation a machine stops.

use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use journal_client::{Journal, ReadJournal, TrimPolicy};
use journal_log::disk::fault::{DiskFault, DiskOpKind};
use journal_log::{EntryKind, EntryStamp};
use journal_server::journal::Leadership;
use journal_server::process::fatal::ExitReason;
use journal_server::raft::outcomes::AppendOutcomeQueue;
use journal_server::raft::{EntryContent, ProposedEntry, RaftRole};
use journal_server::state::{ControlCommand, LEVEL};
use local_cluster::check::history::Outcome;
use prost::Message;
use proto::state::Control;
use proto::{JournalId, JournalName, Position};
use rand::RngExt;
use rand::rngs::StdRng;
use std::sync::Arc;
use tokio::time::{Instant, sleep, timeout};

use super::addresses;
use super::cluster::{RECOVERY, TestCluster, eventually};
use super::counter;
use super::etcd;
use super::etcd::recovery::Story;
use super::failover;
use super::node::End;
use super::profile::{DiskSpeed, Profile};
use super::repair;
use super::retention;
use super::spread;
use super::stage::{cut, cut_off, group, heal, leads, roles};
use super::wire::{Host, Latency};
use super::zones;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// A deposed leader loses power while the new leader overwrites its uncommitted entries. With
    /// some seeds, the power fails during the sync of the new entries and their commit hint (the
    /// last committed position, as recorded in a frame's header). After its restart, the deposed
    /// leader must not take one of its old entries for committed.
    CommitHint,
    /// Only the leader and one other voter hold an acknowledged entry. That voter loses its disk
    /// and restarts with its old flags, while the leader is cut off.
    WipedVoter,
    /// A process is killed between writing an entry and syncing it. The next process finds the
    /// entry in the page cache, and then the power fails.
    PageCache,
    /// All nodes lose power under load, repeatedly, and have to recover by themselves.
    PowerCutOfAll,
    /// The leader's sync of an entry fails. Its followers have stored the entry, but their
    /// acknowledgements do not reach the leader.
    LeaderSyncFails,
    /// The operator replaces the leader's node while one of the two possible successors has a slow
    /// disk.
    ReplacedLeader,
    /// The leadership is transferred to a node that has just been cut off.
    SilentSuccessor,
    /// Among five voters, the leadership is transferred while all disks stall.
    SlowSuccessor,
    /// Under load, one leader after the other is killed, loses power, or is frozen for a moment.
    LeaderGone,
    /// One follower after the other hears nothing from the leader, which the other follower still
    /// hears.
    DeafFollower,
    /// Under load, the leader receives nothing any more, but can still send.
    DeafLeader,
    /// A frozen leader resumes while its followers elect another.
    ResumedLeader,
    /// The cluster is founded, and all its nodes restart at once.
    Starts,
    /// The nodes restart one after the other, while they hold four journals of adapters.
    Spread,
    /// While one node is down, another gets a wrong address, which the operator then corrects.
    MistypedAddress,
    /// While a node is down, its address leads to another node. It returns, and leads.
    ReusedAddress,
    /// Two nodes return from a power cut at new addresses.
    NewAddresses,
    /// Reads from the leader's disk fail until the leader stops retrying them. Then the disk works
    /// again.
    ReadsFail,
    /// A follower restarts with fewer entries than it acknowledged, because an old backup was
    /// restored or an operator cut a damaged log by hand.
    OldBackup,
    /// Like `OldBackup`, and then the leader loses power. Neither remaining node may be elected,
    /// because one was cut off and missed entries, and the other lost entries that it had
    /// acknowledged.
    LostVoter,
    /// The current leader is quarantined, as if it had lost acknowledged entries.
    LostLeader,
    /// The leader loses power while every disk needs longer than an election timeout for a sync.
    SlowDisks,
    /// A follower is unreachable while the journal is trimmed past the end of the follower's log.
    /// When the follower returns, it gets a snapshot. Meanwhile its disk is slow, and its
    /// connections keep breaking.
    BehindATrim,
    /// A process is killed right after it acknowledged an entry, and one bit is flipped at the end
    /// of its log.
    LastFlip,
    /// A node repairs a damaged entry, and meets read errors and more bit flips during the repair.
    FaultsInRepair,
    /// A journal's state machine stops at an entry whose feature level is too high for every node.
    AboveLevel,
    /// The nodes are upgraded one after the other, twice. The feature level rises after a wait, and
    /// then by command. A node that goes back afterwards is not ready.
    Upgrade,
    /// A journal has a limit by age. One clock after the other is wrong, while nodes fail and the
    /// leader changes.
    WrongClock,
    /// Eight writers race with conditional appends. Unlike the other scenarios, it has the random
    /// faults of its seed.
    Counter,
    /// Disks, machines and zones are lost. An operator, the cluster itself, or both must recover
    /// from that.
    Recovery(Story),
    /// The pods are split off and merged back, by commands that are killed and race each other.
    Split,
    Adapters(etcd::Scenario),
    Zones(zones::Story),
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl Scenario {
    pub const ALL: [(&'static str, Scenario); 84] = [
        ("commit-hint", Scenario::CommitHint),
        ("wiped-voter", Scenario::WipedVoter),
        ("page-cache", Scenario::PageCache),
        ("power-cut-of-all", Scenario::PowerCutOfAll),
        ("leader-sync-fails", Scenario::LeaderSyncFails),
        ("replaced-leader", Scenario::ReplacedLeader),
        ("silent-successor", Scenario::SilentSuccessor),
        ("slow-successor", Scenario::SlowSuccessor),
        ("leader-gone", Scenario::LeaderGone),
        ("deaf-follower", Scenario::DeafFollower),
        ("deaf-leader", Scenario::DeafLeader),
        ("resumed-leader", Scenario::ResumedLeader),
        ("starts", Scenario::Starts),
        ("spread", Scenario::Spread),
        ("mistyped-address", Scenario::MistypedAddress),
        ("reused-address", Scenario::ReusedAddress),
        ("new-addresses", Scenario::NewAddresses),
        ("reads-fail", Scenario::ReadsFail),
        ("old-backup", Scenario::OldBackup),
        ("lost-voter", Scenario::LostVoter),
        ("lost-leader", Scenario::LostLeader),
        ("slow-disks", Scenario::SlowDisks),
        ("behind-a-trim", Scenario::BehindATrim),
        ("last-flip", Scenario::LastFlip),
        ("faults-in-repair", Scenario::FaultsInRepair),
        ("above-level", Scenario::AboveLevel),
        ("upgrade", Scenario::Upgrade),
        ("wrong-clock", Scenario::WrongClock),
        ("counter", Scenario::Counter),
        ("split", Scenario::Split),
        ("disasters", Scenario::Recovery(Story::Disasters)),
        ("healing", Scenario::Recovery(Story::Healing)),
        ("mixed", Scenario::Recovery(Story::Mixed)),
        ("images", Scenario::Recovery(Story::Images)),
        ("copies", Scenario::Recovery(Story::Copies)),
        ("resizing", Scenario::Recovery(Story::Resizing)),
        ("drills", Scenario::Recovery(Story::Drills)),
        ("voter-killed", Scenario::Recovery(Story::VoterKilled)),
        ("rolling-reboot", Scenario::Recovery(Story::RollingReboot)),
        ("partitions", Scenario::Recovery(Story::Partitions)),
        ("broken-exchange", Scenario::Recovery(Story::BrokenExchange)),
        ("zone-fails", Scenario::Recovery(Story::ZoneFails)),
        ("always-empty", Scenario::Recovery(Story::AlwaysEmpty)),
        ("missing-volumes", Scenario::Recovery(Story::MissingVolumes)),
        ("two-disks-lost", Scenario::Recovery(Story::TwoDisksLost)),
        (
            "deposed-survivor",
            Scenario::Recovery(Story::DeposedSurvivor),
        ),
        ("only-adapters", Scenario::Recovery(Story::OnlyAdapters)),
        ("only-archive", Scenario::Recovery(Story::OnlyArchive)),
        ("twins-fenced", Scenario::Recovery(Story::TwinsFenced)),
        ("twins-denied", Scenario::Recovery(Story::TwinsDenied)),
        (
            "recoverers-killed",
            Scenario::Recovery(Story::RecoverersKilled),
        ),
        (
            "ride-on-resent",
            Scenario::Adapters(etcd::Scenario::RideOnResent),
        ),
        (
            "late-stream",
            Scenario::Adapters(etcd::Scenario::LateStream),
        ),
        (
            "compaction-under-page",
            Scenario::Adapters(etcd::Scenario::CompactionUnderPage),
        ),
        (
            "renewal-in-outage",
            Scenario::Adapters(etcd::Scenario::RenewalInOutage),
        ),
        ("same-name", Scenario::Adapters(etcd::Scenario::SameName)),
        (
            "dead-uploader",
            Scenario::Adapters(etcd::Scenario::DeadUploader),
        ),
        (
            "two-uploaders",
            Scenario::Adapters(etcd::Scenario::TwoUploaders),
        ),
        (
            "diverged-uploader",
            Scenario::Adapters(etcd::Scenario::DivergedUploader),
        ),
        ("full-disks", Scenario::Adapters(etcd::Scenario::FullDisks)),
        (
            "quorum-loss",
            Scenario::Adapters(etcd::Scenario::QuorumLoss),
        ),
        (
            "full-partition",
            Scenario::Adapters(etcd::Scenario::FullPartition),
        ),
        ("overload", Scenario::Adapters(etcd::Scenario::Overload)),
        (
            "cold-starts",
            Scenario::Adapters(etcd::Scenario::ColdStarts),
        ),
        ("history", Scenario::Adapters(etcd::Scenario::History)),
        ("liveness", Scenario::Adapters(etcd::Scenario::Liveness)),
        (
            "stalled-disks",
            Scenario::Adapters(etcd::Scenario::StalledDisks),
        ),
        (
            "stalled-followers",
            Scenario::Adapters(etcd::Scenario::StalledFollowers),
        ),
        ("far-apart", Scenario::Adapters(etcd::Scenario::FarApart)),
        ("minority", Scenario::Adapters(etcd::Scenario::Minority)),
        ("directions", Scenario::Adapters(etcd::Scenario::Directions)),
        (
            "directions-of-five",
            Scenario::Adapters(etcd::Scenario::DirectionsOfFive),
        ),
        ("late-reply", Scenario::Zones(zones::Story::LateReply)),
        (
            "only-announced",
            Scenario::Zones(zones::Story::OnlyAnnounced),
        ),
        ("unsynced", Scenario::Zones(zones::Story::Unsynced)),
        ("lost-batch", Scenario::Zones(zones::Story::LostBatch)),
        ("earlier-term", Scenario::Zones(zones::Story::EarlierTerm)),
        ("new-node", Scenario::Zones(zones::Story::NewNode)),
        ("five-voters", Scenario::Zones(zones::Story::FiveVoters)),
        ("leader-leaves", Scenario::Zones(zones::Story::LeaderLeaves)),
        ("full-follower", Scenario::Zones(zones::Story::FullFollower)),
        (
            "snapshot-over-delivered",
            Scenario::Zones(zones::Story::Snapshot),
        ),
        ("round-trips", Scenario::Zones(zones::Story::RoundTrips)),
        (
            "leader-out-of-reach",
            Scenario::Zones(zones::Story::LeaderOutOfReach),
        ),
    ];

    /// The number of adapters that the scenario needs.
    pub fn adapters(self) -> Option<usize> {
        matches!(
            self,
            Scenario::Recovery(_) | Scenario::Split | Scenario::Adapters(_)
        )
        .then_some(2)
    }

    /// The adapter scenario, or `None` if this scenario has no adapters.
    pub fn of_adapters(self) -> Option<etcd::Scenario> {
        match self {
            Scenario::Adapters(scenario) => Some(scenario),
            _ => None,
        }
    }

    /// Adjusts the profile for this scenario. Removes the random latency spikes of links and disks,
    /// so that only the scenario's own faults happen.
    pub fn set(self, profile: &mut Profile, rng: &mut StdRng) {
        if self == Scenario::Counter {
            return counter::set(profile);
        }
        if self == Scenario::Adapters(etcd::Scenario::Liveness) {
            return etcd::liveness::set(profile, rng);
        }
        profile.nodes = if self == Scenario::SlowSuccessor {
            5
        } else {
            3
        };
        if let Some(adapters) = &mut profile.adapters {
            adapters.set_for_scenario();
        }
        let is_random = matches!(self, Scenario::Recovery(story) if story.is_random());
        let zones = if is_random {
            profile.latency.zones
        } else {
            Default::default()
        };
        profile.latency = Latency {
            least: ms(0),
            spread: ms(2),
            spike_in: 0,
            spike: ms(0),
            zones,
        };
        profile.disk = DiskSpeed {
            least: ms(0),
            spread: ms(3),
            spike_in: 0,
            spike: ms(0),
        };
        if self == Scenario::Adapters(etcd::Scenario::Directions) {
            etcd::directions::set(profile, 3);
        }
        if self == Scenario::Adapters(etcd::Scenario::DirectionsOfFive) {
            etcd::directions::set(profile, 5);
        }
        if self == Scenario::Adapters(etcd::Scenario::FullDisks) {
            profile.sizes.disk_bytes = 28 << 20;
        }
        if self == Scenario::Adapters(etcd::Scenario::History) {
            profile.sizes.history = crate::profile::DAY;
        }
        if let Scenario::Recovery(story) = self {
            story.set(profile, rng);
        }
        if self == Scenario::Split {
            etcd::recovery::split::set(profile);
        }
        if let Scenario::Zones(story) = self {
            story.set(profile);
        }
        if self == Scenario::FaultsInRepair {
            // Large entries push the damaged entry out of the node's memory quickly, so that a read
            // finds the damage.
            (
                profile.entry_bytes,
                profile.think_time,
                profile.sizes.ring_bytes,
            ) = (3000, ms(20), 64 << 10);
            (profile.appenders, profile.streamers) = (1, 0);
        }
    }

    pub async fn run(self, cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
        // The random latencies of the counter's worlds can cost a leader its term before any fault.
        for _ in 0..if self == Scenario::Counter { 0 } else { 3 } {
            ensure!(
                matches!(cluster.append().await, Outcome::Committed(_)),
                "a healthy cluster refused an entry"
            );
        }
        match self {
            Scenario::Counter => counter::run(cluster, rng).await,
            Scenario::CommitHint => commit_hint(cluster, rng).await,
            Scenario::WipedVoter => wiped_voter(cluster).await,
            Scenario::PageCache => page_cache(cluster, rng).await,
            Scenario::PowerCutOfAll => power_cut_of_all(cluster, rng).await,
            Scenario::LeaderSyncFails => leader_sync_fails(cluster, rng).await,
            Scenario::ReplacedLeader => replaced_leader(cluster).await,
            Scenario::SilentSuccessor => silent_successor(cluster).await,
            Scenario::SlowSuccessor => slow_successor(cluster).await,
            Scenario::LeaderGone => failover::leader_gone(cluster, rng).await,
            Scenario::DeafFollower => failover::deaf_follower(cluster).await,
            Scenario::DeafLeader => failover::deaf_leader(cluster, rng).await,
            Scenario::ResumedLeader => failover::resumed_leader(cluster, rng).await,
            Scenario::Starts => failover::starts(cluster, rng).await,
            Scenario::Spread => spread::after_restarts(cluster, rng).await,
            Scenario::MistypedAddress => addresses::mistyped(cluster, rng).await,
            Scenario::ReusedAddress => addresses::reused(cluster, rng).await,
            Scenario::NewAddresses => addresses::new(cluster, rng).await,
            Scenario::ReadsFail => reads_fail(cluster, rng).await,
            Scenario::OldBackup => old_backup(cluster, rng).await,
            Scenario::LostVoter => lost_voter(cluster, rng).await,
            Scenario::LostLeader => lost_leader(cluster).await,
            Scenario::SlowDisks => slow_disks(cluster).await,
            Scenario::BehindATrim => behind_a_trim(cluster, rng).await,
            Scenario::LastFlip => last_flip(cluster, rng).await,
            Scenario::FaultsInRepair => repair::faults_in_repair(cluster, rng).await,
            Scenario::AboveLevel => above_level(cluster).await,
            Scenario::Upgrade => upgrade(cluster).await,
            Scenario::WrongClock => retention::wrong_clock(cluster, rng).await,
            Scenario::Zones(story) => story.run(cluster, rng).await,
            Scenario::Recovery(_) | Scenario::Split | Scenario::Adapters(_) => {
                anyhow::bail!("{self:?} needs adapters")
            }
        }
    }
}

async fn commit_hint(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let [leader, a, b] = roles(cluster)?;
    // The old leader accepts entries that no other node will receive.
    cut_off(cluster, leader, true);
    for _ in 0..3 {
        let outcome = cluster.append().await;
        if let Outcome::Committed(_) = outcome {
            break;
        }
    }
    eventually("the other nodes elect a leader", || {
        [a, b].iter().any(|host| leads(cluster, *host))
    })
    .await?;
    let mut committed = 0;
    while committed < 5 {
        if let Outcome::Committed(_) = cluster.append().await {
            committed += 1;
        }
    }
    // Reconnect the old leader. It loses power within its next ten disk operations. Some of these
    // operations overwrite its uncommitted entries.
    cluster
        .world
        .node(leader)
        .stop_within(rng.random_range(0..10), End::Power);
    cut_off(cluster, leader, false);
    let node = cluster.world.node(leader).clone();
    let starts = node.starts();
    let until = Instant::now() + ms(2000);
    while node.server().is_some() && node.starts() == starts {
        if Instant::now() > until {
            node.end(End::Power, "it needed fewer disk operations");
        }
        sleep(ms(1)).await;
    }
    // Restart the old leader in isolation, so that no other node corrects its log. If it then
    // reports one of its old, uncommitted entries as committed, the invariant checks fail the run.
    cut_off(cluster, leader, true);
    eventually("the old leader restarts", || {
        node.starts() > starts && node.server().is_some()
    })
    .await?;
    sleep(ms(1000)).await;
    heal(cluster).await
}

async fn wiped_voter(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let [leader, a, b] = roles(cluster)?;
    cut_off(cluster, b, true);
    let outcome = cluster.append().await;
    ensure!(
        matches!(outcome, Outcome::Committed(_)),
        "two of three nodes refused an entry: {outcome:?}"
    );
    let before = server_id(cluster, a).context("node `a` is not running")?;
    // After the wipe of `a`, only the leader has the entry. Cut the leader off, and connect `a` to
    // `b`, which never had the entry. These two must not elect a leader, because the acknowledged
    // entry would then be lost.
    ensure!(cluster.operator.wipe(a), "the disk cannot be wiped now");
    cut_off(cluster, leader, true);
    cut(cluster, a, b, false);
    let until = Instant::now() + Duration::from_secs(15);
    while Instant::now() < until {
        sleep(ms(20)).await;
        for host in [a, b] {
            ensure!(
                !leads(cluster, host),
                "{host} was elected with the vote of a node that lost its entries"
            );
        }
    }
    let now = server_id(cluster, a).context("the wiped node does not run")?;
    ensure!(now != before, "a wiped disk kept its identity");
    cluster.world.wire.restore_all_links();
    cluster.recovers().await
}

async fn page_cache(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let [leader, a, b] = roles(cluster)?;
    cut_off(cluster, b, true);
    sleep(ms(300)).await;
    // Kill node `a` during one of its next disk operations. These are the write and the sync of the
    // entry that is appended below.
    let node = cluster.world.node(a).clone();
    let starts = node.starts();
    node.stop_within(rng.random_range(0..3), End::Kill);
    // The restarted process may find the entry in the page cache, and a buggy one would acknowledge
    // the entry without syncing it. A later sync would save the entry and hide that bug. Slow down
    // the disk after the restart, so that no such sync finishes before the power fails below.
    let slowed = tokio::spawn({
        let node = node.clone();
        async move {
            while node.starts() == starts {
                sleep(ms(1)).await;
            }
            node.set_speed(DiskSpeed {
                least: ms(600),
                spread: ms(0),
                spike_in: 0,
                spike: ms(0),
            });
        }
    });
    let outcome = cluster.append().await;
    slowed.abort();
    node.set_speed(cluster.world.profile.disk);
    let position = match outcome {
        Outcome::Committed(position) => position.0,
        // The entry was not acknowledged, because another node was elected meanwhile. Skip the
        // power failure; the checks at the end of the run still apply.
        _ => return heal(cluster).await,
    };
    cluster.world.trace.event(format_args!(
        "the entry is acknowledged, {} restarts later",
        node.starts() - starts
    ));
    // If node `a` acknowledged the entry, the entry must survive this power failure.
    node.end(End::PowerAll, "power failure");
    cluster.world.node(leader).set_enabled(false);
    cluster
        .world
        .node(leader)
        .end(End::PowerAll, "power failure");
    cut(cluster, a, b, false);
    eventually("the entry is served without the old leader", || {
        [a, b].iter().any(|host| {
            leads(cluster, *host)
                && group(cluster, *host).is_some_and(|g| g.progress().tail > position)
        })
    })
    .await?;
    heal(cluster).await
}

async fn power_cut_of_all(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    cluster.load();
    for _ in 0..rng.random_range(2..6) {
        sleep(ms(rng.random_range(100..1500))).await;
        for node in &cluster.world.nodes[..cluster.world.profile.nodes] {
            let end = if rng.random_bool(0.3) {
                End::PowerAll
            } else {
                End::Power
            };
            if rng.random_bool(0.7) {
                node.stop_within(rng.random_range(0..10), end);
            } else {
                node.end(end, "power failure");
            }
        }
        let stopped = Instant::now();
        // No fault is undone here: the machines restart by themselves.
        cluster.recovers().await?;
        cluster
            .world
            .trace
            .event(format_args!("back after {:?}", stopped.elapsed()));
    }
    Ok(())
}

async fn leader_sync_fails(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let [leader, a, b] = roles(cluster)?;
    let node = cluster.world.node(leader).clone();
    let slow = ms(rng.random_range(20..120));
    node.set_speed(DiskSpeed {
        least: slow,
        spread: ms(0),
        spike_in: 0,
        spike: ms(0),
    });
    sleep(ms(200)).await;
    node.disk().fail(DiskFault::eio(DiskOpKind::Sync, 0));
    // The followers get the entry, but their acknowledgements do not arrive.
    cluster.world.wire.cut(a, leader);
    cluster.world.wire.cut(b, leader);
    let outcome = cluster.append().await;
    ensure!(
        matches!(outcome, Outcome::Unknown(_)),
        "the leader could not know the outcome, but answered {outcome:?}"
    );
    eventually("the leader exits because its disk failed", || {
        node.last_exit() == Some(ExitReason::FailedDisk)
    })
    .await?;
    let entry = cluster.last_own();
    ensure!(
        [a, b].iter().any(|host| has_entry(cluster, *host, &entry)),
        "no follower has the entry, so this run does not test the scenario"
    );
    node.set_speed(cluster.world.profile.disk);
    cluster.world.wire.restore_all_links();
    cluster.recovers().await?;
    // The entry must have been committed, because every possible new leader had it.
    eventually("all nodes have the entry", || {
        [leader, a, b]
            .iter()
            .all(|host| has_entry(cluster, *host, &entry))
    })
    .await
}

async fn replaced_leader(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let [leader, slow, _] = roles(cluster)?;
    // Make one follower's disk count as slow. The simulated disk applies the delay `least` twice
    // per sync, so a sync takes more than a second. After such a sync, the node reports its disk to
    // the leader as slow for ten seconds.
    cluster.world.node(slow).set_speed(DiskSpeed {
        least: ms(600),
        spread: ms(0),
        spike_in: 0,
        spike: ms(0),
    });
    ensure!(
        matches!(cluster.append().await, Outcome::Committed(_)),
        "the two other nodes refused an entry"
    );
    sleep(ms(2500)).await;
    cluster
        .world
        .node(slow)
        .set_speed(cluster.world.profile.disk);

    ensure!(
        cluster.operator.replace_by_spare(leader),
        "the leader cannot be replaced now"
    );
    let serves = |host: Host| {
        group(cluster, host)
            .is_some_and(|group| matches!(group.leadership(), Leadership::Leading { .. }))
    };
    eventually("the leader hands over", || !serves(leader)).await?;
    let stopped = Instant::now();
    eventually("another node leads", || {
        cluster.operator.used().into_iter().any(serves)
    })
    .await?;
    // If the journal was without a leader only briefly, the old leader chose the follower with the
    // healthy disk. The follower with the slow disk would have refused the leadership, and the
    // journal would have stalled until an election.
    ensure!(
        stopped.elapsed() < ms(300),
        "the journal had no leader for {:?}",
        stopped.elapsed()
    );
    cluster.recovers().await
}

async fn silent_successor(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let [leader, silent, other] = roles(cluster)?;
    let leaders_group = group(cluster, leader).context("the leader has no journal")?;
    let [silent_id, other_id] = [silent, other].map(|host| server_id(cluster, host).map(|id| id.0));
    eventually("both followers have acknowledged entries", || {
        leaders_group.status().matched.len() == 3
    })
    .await?;
    cut_off(cluster, silent, true);
    let began = Instant::now();
    let successor = leaders_group.transfer(silent_id, |_| true).await.ok();
    ensure!(
        successor == other_id,
        "{successor:?} leads instead of {other_id:?}"
    );
    ensure!(
        began.elapsed() < ms(400),
        "the journal had no leader for {:?}",
        began.elapsed()
    );
    drop(leaders_group);
    heal(cluster).await
}

/// The successor asks for votes only after its own is synced. If the leader asked the other voters
/// to take over meanwhile, each would vote for itself.
async fn slow_successor(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let [leader, chosen, _] = roles(cluster)?;
    let leaders_group = group(cluster, leader).context("the leader has no journal")?;
    let chosen_id = server_id(cluster, chosen).map(|id| id.0);
    // Let all followers get the last entry.
    sleep(ms(1000)).await;
    let term = leaders_group.status().term;
    for host in cluster.operator.used() {
        cluster.world.node(host).stall_disk(ms(1500));
    }
    let successor = leaders_group.transfer(chosen_id, |_| true).await.ok();
    ensure!(
        successor == chosen_id,
        "{successor:?} leads instead of {chosen_id:?}"
    );
    let elections = leaders_group.status().term - term;
    ensure!(elections == 1, "the transfer took {elections} elections");
    drop(leaders_group);
    heal(cluster).await
}

async fn reads_fail(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let [_, _, behind] = roles(cluster)?;
    cut_off(cluster, behind, true);
    for _ in 0..rng.random_range(5..20) {
        ensure!(
            matches!(cluster.append().await, Outcome::Committed(_)),
            "a healthy cluster refused an entry"
        );
    }
    // Restart the two up-to-date nodes to empty their caches. The leader must then read from its
    // disk to bring the third node up to date.
    let others: Vec<Host> = cluster
        .operator
        .used()
        .into_iter()
        .filter(|host| *host != behind)
        .collect();
    others
        .iter()
        .for_each(|host| cluster.world.node(*host).end(End::Kill, "a fault"));
    let leader = || others.iter().copied().find(|host| leads(cluster, *host));
    eventually("one of the restarted nodes leads", || leader().is_some()).await?;
    let node = cluster
        .world
        .node(leader().context("the leader is gone")?)
        .clone();
    // The catalogue's leader reads from its disk, too, and only a restart reopens the catalogue.
    let led_catalogue = |host: Host| {
        let catalogue = cluster
            .world
            .node(host)
            .server()?
            .groups()?
            .system()
            .clone();
        matches!(catalogue.leadership(), Leadership::Leading { .. }).then_some(catalogue)
    };
    let has_leader = || others.iter().any(|host| led_catalogue(*host).is_some());
    eventually("the catalogue has a leader", has_leader).await?;
    if let Some(catalogue) = led_catalogue(node.host) {
        let other = others.iter().find(|host| **host != node.host);
        let other = other.and_then(|host| server_id(cluster, *host));
        let moved = catalogue.transfer(other.map(|id| id.0), |_| true).await;
        ensure!(moved.is_ok(), "the catalogue keeps its leader: {moved:?}");
    }
    // Its follower reads the entries that it has not applied since the restart.
    sleep(ms(500)).await;
    let starts = node.starts();
    node.disk().fail(DiskFault {
        times: u64::MAX,
        ..DiskFault::eio(DiskOpKind::Read, 0)
    });
    cut_off(cluster, behind, false);
    let runs =
        || group(cluster, node.host).is_some_and(|group| group.status().role != RaftRole::Stopped);
    eventually("the leader's replica stops", || !runs()).await?;
    node.disk().heal();
    eventually("the replica runs again", runs).await?;
    ensure!(
        node.starts() == starts,
        "the replica recovered only through a restart of the process"
    );
    cluster.recovers().await
}

async fn old_backup(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let [_, a, _] = roles(cluster)?;
    let node = cluster.world.node(a).clone();
    let backup = node.disk().durable();
    ensure!(
        matches!(cluster.append().await, Outcome::Committed(_)),
        "a healthy cluster refused an entry"
    );
    let first = cluster.last_own();
    for _ in 0..rng.random_range(1..20) {
        ensure!(
            matches!(cluster.append().await, Outcome::Committed(_)),
            "a healthy cluster refused an entry"
        );
    }
    sleep(ms(300)).await;
    if rng.random_bool(0.5) {
        node.put_disk(backup);
    } else {
        node.set_enabled(false);
        node.end(End::Kill, "a fault");
        node.damage_and_cut(cluster.journals[0].id().0, &first)?;
        node.set_enabled(true);
    }
    eventually("the leader quarantines the node", || {
        !cluster.world.members().quarantined.is_empty()
    })
    .await?;
    // The other nodes must keep committing, but send nothing to the quarantined node, because
    // refilling its log would hide that it lost data.
    let last = group(cluster, a).and_then(|group| group.replica().log().last());
    for _ in 0..10 {
        ensure!(
            matches!(cluster.append().await, Outcome::Committed(_)),
            "the other nodes refused an entry"
        );
    }
    ensure!(
        group(cluster, a).and_then(|group| group.replica().log().last()) == last,
        "the quarantined node received entries"
    );
    ensure!(cluster.operator.wipe(a), "the node cannot be replaced now");
    cluster.recovers().await
}

async fn lost_voter(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let [leader, a, b] = roles(cluster)?;
    let node = cluster.world.node(a).clone();
    let backup = node.disk().durable();
    cut_off(cluster, b, true);
    for _ in 0..rng.random_range(1..20) {
        ensure!(
            matches!(cluster.append().await, Outcome::Committed(_)),
            "two of three nodes refused an entry"
        );
    }
    node.put_disk(backup);
    let knows_it_is_quarantined = || {
        let groups = cluster
            .world
            .node(a)
            .server()
            .and_then(|server| server.groups());
        groups.is_some_and(|groups| {
            groups
                .shared()
                .peers
                .quarantined()
                .contains(groups.shared().node())
        })
    };
    eventually(
        "the node learns that it is quarantined",
        knows_it_is_quarantined,
    )
    .await?;
    // Node `a` lost the new entries and `b` never got them, so only the leader has them. Once the
    // leader is down, `a` and `b` must not elect a new one.
    let holder = cluster.world.node(leader).clone();
    holder.set_enabled(false);
    holder.end(End::Power, "power failure");
    cut(cluster, a, b, false);
    let until = Instant::now() + Duration::from_secs(8);
    while Instant::now() < until {
        sleep(ms(20)).await;
        for host in [a, b] {
            ensure!(
                !leads(cluster, host),
                "{host} was elected with the vote of a node that lost acknowledged entries"
            );
        }
    }
    ensure!(cluster.operator.wipe(a), "the node cannot be replaced now");
    heal(cluster).await
}

async fn lost_leader(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let [leader, ..] = roles(cluster)?;
    let lost = server_id(cluster, leader).context("the leader does not run")?;
    let catalogue = cluster
        .world
        .leader(JournalId::SYSTEM.0)
        .context("the catalogue has no leader")?;
    let catalogue = cluster
        .world
        .node(catalogue)
        .server()
        .and_then(|server| server.groups())
        .context("the catalogue's leader does not run")?;
    catalogue
        .system()
        .command(&ControlCommand::Quarantine { node: lost.0 })
        .await?;
    // The quarantined node must give up its leaderships, because a group cannot commit the exchange
    // of that node while the node leads it.
    let groups = [cluster.journals[0].id(), JournalId::SYSTEM];
    let led_elsewhere = |group: &JournalId| {
        cluster
            .world
            .leader(group.0)
            .is_some_and(|host| host != leader)
    };
    eventually("other nodes lead", || groups.iter().all(led_elsewhere)).await?;
    ensure!(
        cluster.operator.wipe(leader),
        "the node cannot be replaced now"
    );
    cluster.recovers().await
}

async fn slow_disks(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let [leader, a, b] = roles(cluster)?;
    // The simulated disk applies the delay `least` twice per sync, so a sync takes 0.8 s.
    let slow = DiskSpeed {
        least: ms(400),
        spread: ms(0),
        spike_in: 0,
        spike: ms(0),
    };
    for host in [leader, a, b] {
        cluster.world.node(host).set_speed(slow);
    }
    let node = cluster.world.node(leader).clone();
    node.set_enabled(false);
    node.end(End::Power, "power failure");
    let gone = Instant::now();
    eventually("another node is elected", || {
        [a, b].iter().any(|host| leads(cluster, *host))
    })
    .await?;
    ensure!(
        gone.elapsed() < Duration::from_secs(20),
        "the election took {:?}",
        gone.elapsed()
    );
    for host in [leader, a, b] {
        cluster
            .world
            .node(host)
            .set_speed(cluster.world.profile.disk);
    }
    heal(cluster).await
}

async fn behind_a_trim(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let [leader, a, _] = roles(cluster)?;
    let term_before = term(cluster, leader);
    cluster.load();
    sleep(ms(300)).await;
    let node = cluster.world.node(a).clone();
    cut_off(cluster, a, true);
    let powered_off = rng.random_bool(0.5);
    if powered_off {
        node.set_enabled(false);
        node.end(End::Power, "power failure");
    }
    sleep(ms(rng.random_range(500..3000))).await;
    let tail = timeout(RECOVERY, cluster.journals[0].check_tail())
        .await??
        .tail;
    timeout(RECOVERY, cluster.journals[0].trim(Position(tail.0 - 2))).await??;
    let slow = ms(rng.random_range(1..150));
    node.set_speed(DiskSpeed {
        least: slow,
        spread: ms(5),
        spike_in: 0,
        spike: ms(0),
    });
    cut_off(cluster, a, false);
    node.set_enabled(true);
    for _ in 0..10 {
        sleep(ms(rng.random_range(1..120))).await;
        cluster.world.wire.reset(leader, a);
    }
    node.set_speed(cluster.world.profile.disk);
    cluster.recovers().await?;
    ensure!(
        leads(cluster, leader) && term(cluster, leader) == term_before,
        "the returning node deposed the leader"
    );
    Ok(())
}

async fn last_flip(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let [leader, a, _] = roles(cluster)?;
    for _ in 0..rng.random_range(1..5) {
        ensure!(
            matches!(cluster.append().await, Outcome::Committed(_)),
            "a healthy cluster refused an entry"
        );
    }
    let entry = cluster.last_own();
    eventually("the follower has the entry", || {
        has_entry(cluster, a, &entry)
    })
    .await?;
    sleep(ms(rng.random_range(0..30))).await;
    let node = cluster.world.node(a).clone();
    node.set_enabled(false);
    node.end(End::Kill, "a fault");
    eventually("the process has ended", || node.server().is_none()).await?;
    let is_repairable = node.flip_last(cluster.journals[0].id().0)?;
    // In half of the runs, force a new election. The new leader does not know what node `a`
    // acknowledged earlier. So if `a` has lost an entry, that leader sends the entry again instead
    // of quarantining `a`.
    let new_leader = rng.random_bool(0.5);
    if new_leader {
        cluster.world.node(leader).end(End::Kill, "a fault");
        while !matches!(cluster.append().await, Outcome::Committed(_)) {
            sleep(ms(20)).await;
        }
    }
    node.set_enabled(true);
    for _ in 0..rng.random_range(0..5) {
        ensure!(
            matches!(cluster.append().await, Outcome::Committed(_)),
            "the other nodes refused an entry"
        );
    }
    // The node repairs a flipped bit from its peers. A sector of zeros looks like a torn write,
    // unless a later frame proves its sync, so recovery cuts it. The leader then either sends the
    // entry again or, if it remembers the node's acknowledgement, quarantines the node.
    let quarantined = || !cluster.world.members().quarantined.is_empty();
    eventually("the node gets the missing entry or is quarantined", || {
        has_entry(cluster, a, &entry) || quarantined()
    })
    .await?;
    if quarantined() {
        ensure!(
            !is_repairable && !new_leader,
            "the node was quarantined although it could have been repaired"
        );
        ensure!(cluster.operator.wipe(a), "the node cannot be replaced now");
    }
    cluster.recovers().await
}

async fn above_level(cluster: &mut TestCluster) -> anyhow::Result<()> {
    // Append an entry whose feature level is too high for every node. Use a separate journal for
    // it, because the entry makes its journal unusable on these nodes.
    let name: JournalName = "later".parse()?;
    let admin = cluster.operator.admin();
    let (later, _) = admin.create(&name, TrimPolicy::Free, 0).await?;
    let on = |host: Host| {
        cluster
            .world
            .node(host)
            .server()?
            .groups()?
            .get(later.id.0)
            .ok()
    };
    let leader = || cluster.world.leader(later.id.0);
    let group = leader().and_then(on).context("the journal has no leader")?;
    let at = group
        .replica()
        .log()
        .last()
        .map_or(0, |last| last.position + 1);
    let body = Bytes::from(
        Control {
            level: LEVEL + 1,
            command: None,
        }
        .encode_to_vec(),
    );
    let outcomes = Arc::new(AppendOutcomeQueue::default());
    let entry = ProposedEntry {
        slot: outcomes.allocate_slot(0, Arc::new(())),
        data: EntryContent {
            kind: EntryKind::Control,
            crc: crc32fast::hash(&body),
            stamp: EntryStamp::default(),
            body,
        },
    };
    group
        .replica()
        .propose(group.status().term, vec![entry], &outcomes)
        .await;
    let frozen = |host: Host| on(host).is_some_and(|group| group.replica().frozen().is_some());
    eventually("all state machines are frozen", || {
        cluster.operator.used().into_iter().all(frozen)
    })
    .await?;

    // A state machine that has stopped at such an entry is called frozen. A leader whose state
    // machine is frozen transfers its leadership. All state machines are frozen here, so the
    // leadership moves from node to node. The transfers work because Raft keeps running, and each
    // new leader still commits its first entry.
    for host in cluster.operator.used() {
        eventually("every node leads once", || leader() == Some(host)).await?;
    }
    // After a restart, the node must freeze at the same entry again instead of skipping it, so that
    // a newer release could still apply that entry and all later ones.
    let node = cluster.world.node(cluster.operator.used()[0]).clone();
    let starts = node.starts();
    node.end(End::Kill, "a fault");
    eventually("the node reaches the entry again", || {
        node.starts() > starts && frozen(node.host)
    })
    .await?;
    let applied = on(node.host).and_then(|group| group.replica().log().recovered_applied());
    ensure!(
        applied.is_none_or(|applied| applied.position < at),
        "the node would skip the entry at {at}: {applied:?}"
    );
    admin.delete(&name).await?;
    cluster.recovers().await
}

async fn upgrade(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let nodes = cluster.operator.used();
    let admin = cluster.operator.admin();
    let wait = super::node::LEVEL_WAIT;
    let level = |host: Host| {
        Some(
            cluster
                .world
                .node(host)
                .server()?
                .groups()?
                .with_catalogue(|it| it.level),
        )
    };
    for (next, by_command) in [(LEVEL + 1, false), (LEVEL + 2, true)] {
        for host in &nodes {
            ensure!(
                admin.raise_level(next).await.is_err(),
                "the command raised the level before {host} was upgraded"
            );
            let node = cluster.world.node(*host);
            let starts = node.starts();
            node.upgrade();
            node.end(End::Kill, "an upgrade");
            eventually("the node starts again", || {
                node.starts() > starts && level(*host).is_some()
            })
            .await?;
            // Give the level time to rise too early.
            sleep(if Some(host) == nodes.last() || by_command {
                wait / 2
            } else {
                wait * 3 / 2
            })
            .await;
            ensure!(
                nodes.iter().all(|host| level(*host) < Some(next)),
                "the level rose after the upgrade of {host}"
            );
        }
        if by_command {
            ensure!(
                admin.raise_level(next).await? == next
                    && nodes.iter().any(|host| level(*host) == Some(next))
            );
        }
        eventually("the level rises", || {
            nodes.iter().all(|host| level(*host) == Some(next))
        })
        .await?;
    }

    let node = cluster.world.node(nodes[0]);
    node.downgrade();
    node.end(End::Kill, "a late downgrade");
    let deadline = Instant::now() + RECOVERY;
    let is_too_old = |trouble: &String| trouble.starts_with("upgrade-needed");
    loop {
        let status = admin.status(&nodes[0].address()).await;
        if status.is_ok_and(|it| !it.ready && it.troubles.iter().any(is_too_old)) {
            break;
        }
        ensure!(Instant::now() < deadline, "a node hides that it is too old");
        sleep(Duration::from_millis(100)).await;
    }
    node.upgrade();
    node.end(End::Kill, "an upgrade");
    cluster.recovers().await
}

/// Whether the node's log has the entry.
fn has_entry(cluster: &TestCluster, host: Host, payload: &[u8]) -> bool {
    let Some(group) = group(cluster, host) else {
        return false;
    };
    let log = group.replica().log();
    let from = log.first_position();
    let entries = log
        .read_blocking(
            from,
            log.last().map_or(0, |last| last.position + 1),
            1 << 20,
        )
        .unwrap_or_default();
    entries.iter().any(|entry| entry.body == payload)
}

fn term(cluster: &TestCluster, host: Host) -> Option<u64> {
    Some(group(cluster, host)?.status().term)
}

fn server_id(cluster: &TestCluster, host: Host) -> Option<proto::NodeId> {
    Some(cluster.world.node(host).server()?.node_id)
}
