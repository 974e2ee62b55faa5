//! Stories about followers that deliver entries, and answer tail checks, before the leader has
//! committed (ADR 37). Each forces a case in which a simpler rule would lose an entry, return a
//! stale tail, or be slow.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::{FutureExt, StreamExt};
use journal_client::{Entry, Journal, OwnNode, ReadJournal, RemoteJournal, TailSourceNode};
use journal_log::{EntryKind, EntryStamp};
use journal_server::journal::{RaftGroup, TailEnd};
use journal_server::raft::outcomes::AppendOutcomeQueue;
use journal_server::raft::{EntryContent, ProposedEntry};
use local_cluster::check::history::{EntryId, Outcome};
use proto::Position;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{PROBE, RECOVERY, TestCluster, eventually, soon};
use super::node::End;
use super::planted_bugs::PlantedBug;
use super::profile::{DiskSpeed, Profile};
use super::stage::{cut, cut_off, group, heal, leads, roles};
use super::wire::{Host, Latency};

/// L leads, and F and G follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Story {
    /// F delivers an entry, but its reply does not reach L. G confirms L's leadership for a tail
    /// check.
    LateReply,
    /// L has announced an entry that no follower has synced, and is asked for the tail.
    OnlyAnnounced,
    /// Only F has synced an entry. L loses power, and is elected again with G's vote.
    Unsynced,
    /// L has committed an entry with F. F loses it, and is asked for the tail.
    LostBatch,
    /// L and F hold entries of an earlier term, which G overwrites.
    EarlierTerm,
    /// L reaches only a new node: a learner, or a voter of one of two configurations.
    NewNode,
    /// L reaches only one of four followers.
    FiveVoters,
    /// L has removed itself from the voters, or from those of one of two configurations, and
    /// reaches only F.
    LeaderLeaves,
    /// G is down, and F has no space for an entry that L has announced.
    FullFollower,
    /// A snapshot replaces an entry that F has delivered, but that its Raft has not committed.
    Snapshot,
    /// A client in each zone counts round trips. Then F's disk becomes slow.
    RoundTrips,
    /// The client in F's zone cannot reach L.
    LeaderOutOfReach,
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

const ROUND_TRIP: Duration = ms(100);

/// A disk on which a sync takes this long. The simulated disk applies `least` twice per sync.
fn disk(sync: Duration) -> DiskSpeed {
    DiskSpeed {
        least: sync / 2,
        spread: ms(0),
        spike_in: 0,
        spike: ms(0),
    }
}

impl Story {
    pub fn set(self, profile: &mut Profile) {
        // Counting needs a round trip that is long beside a sync and the timers' steps.
        let one_way = if self == Story::RoundTrips {
            ROUND_TRIP / 2
        } else {
            ms(5)
        };
        profile.latency = Latency {
            zones: [one_way; 3],
            ..profile.latency
        };
        profile.nodes = if self == Story::FiveVoters { 5 } else { 3 };
    }

    pub async fn run(self, cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
        let hosts = cluster.operator.used();
        eventually("all nodes run the journal", || {
            hosts.iter().all(|host| group(cluster, *host).is_some())
        })
        .await?;
        let _readers: Vec<_> = hosts
            .iter()
            .filter_map(|host| Some(group(cluster, *host)?.tail(1)))
            .collect();
        // The leader learns of the readers from the replies to this entry.
        commit(cluster).await?;
        sleep(ms(500)).await;
        match self {
            Story::LateReply => late_reply(cluster).await,
            Story::OnlyAnnounced => only_announced(cluster).await,
            Story::Unsynced => unsynced(cluster).await,
            Story::LostBatch => lost_batch(cluster).await,
            Story::EarlierTerm => earlier_term(cluster).await,
            Story::NewNode => new_node(cluster, rng).await,
            Story::FiveVoters => alone_with(cluster, roles(cluster)?[1]).await,
            Story::LeaderLeaves => leader_leaves(cluster).await,
            Story::FullFollower => full_follower(cluster, rng).await,
            Story::Snapshot => snapshot(cluster).await,
            Story::RoundTrips => round_trips(cluster).await,
            Story::LeaderOutOfReach => leader_out_of_reach(cluster).await,
        }?;
        for host in hosts {
            cluster
                .world
                .node(host)
                .set_speed(cluster.world.profile.disk);
            cluster.world.node(host).restore_disk_capacity();
        }
        heal(cluster).await
    }
}

async fn late_reply(cluster: &TestCluster) -> anyhow::Result<()> {
    let [l, f, g] = roles(cluster)?;
    cluster.world.wire.cut(f, l);
    cluster.world.node(g).set_speed(disk(ms(300)));
    let at = propose(cluster, l, 1, 16).await?;
    sleep(ms(50)).await;
    ensure!(
        tail(cluster, f)? > at && tail(cluster, l)? <= at,
        "the follower is not ahead of the leader"
    );
    let answers = tokio::join!(check(cluster, l), check(cluster, g));
    ensure!(
        answers.0.is_some() && answers.1.is_some(),
        "a tail check was refused: {answers:?}"
    );
    Ok(())
}

async fn only_announced(cluster: &TestCluster) -> anyhow::Result<()> {
    let [l, f, g] = roles(cluster)?;
    [f, g]
        .into_iter()
        .for_each(|host| cluster.world.node(host).set_speed(disk(ms(300))));
    propose(cluster, l, 1, 16).await?;
    sleep(ms(50)).await;
    let answers = tokio::join!(check(cluster, l), check(cluster, f));
    ensure!(
        answers.0.is_some() && answers.1.is_some(),
        "a tail check was refused: {answers:?}"
    );
    Ok(())
}

async fn unsynced(cluster: &TestCluster) -> anyhow::Result<()> {
    let [l, f, g] = roles(cluster)?;
    cut_off(cluster, g, true);
    cluster.world.node(l).set_speed(disk(ms(600)));
    let at = propose(cluster, l, 1, 16).await?;
    sleep(ms(150)).await;
    ensure!(
        holds(cluster, f, at),
        "the follower has not synced the entry"
    );
    cut_off(cluster, f, true);
    cluster.world.node(l).end(End::PowerAll, "power failure");
    cluster.world.node(l).set_speed(cluster.world.profile.disk);
    sleep(ms(1500)).await;
    cut(cluster, l, g, false);
    eventually("the other two commit", || {
        tail(cluster, g).is_ok_and(|tail| tail > at)
    })
    .await?;
    cluster
        .world
        .invariants
        .check_group("the new majority", &*running(cluster, g)?);
    Ok(())
}

async fn lost_batch(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let [l, f, g] = roles(cluster)?;
    let before = cluster.world.node(f).disk().durable();
    let starts = cluster.world.node(f).starts();
    cut_off(cluster, g, true);
    commit(cluster).await?;
    cluster.world.node(f).put_disk(before);
    eventually("the follower restarts", || {
        cluster.world.node(f).starts() > starts && group(cluster, f).is_some()
    })
    .await?;
    if cluster.world.bug == Some(PlantedBug::QuorumRead) {
        let ends = [f, g].map(|host| group(cluster, host)?.replica().log().written());
        let answer = ends
            .into_iter()
            .flatten()
            .map(|last| last.position + 1)
            .max();
        cluster
            .world
            .check_tail(cluster.journals[0].id().0, async { answer })
            .await;
    }
    ensure!(
        check(cluster, f).await.is_none(),
        "a follower that has lost entries answered a tail check"
    );
    cut(cluster, l, g, false);
    eventually("the leader quarantines the follower", || {
        !cluster.world.members().quarantined.is_empty()
    })
    .await?;
    ensure!(cluster.operator.wipe(f), "the node cannot be replaced now");
    Ok(())
}

async fn earlier_term(cluster: &TestCluster) -> anyhow::Result<()> {
    const ENTRIES: u64 = 200;
    let [l, a, b] = roles(cluster)?;
    // These entries fill several requests, so that a follower can get some of them without the next
    // term's first entry.
    cut_off(cluster, l, true);
    let at = propose(cluster, l, ENTRIES, 60_000).await?;
    soon("another node is elected", || {
        leads(cluster, a) || leads(cluster, b)
    })
    .await?;
    let (f, g) = if leads(cluster, a) { (b, a) } else { (a, b) };
    // G writes its first entry at `at`, but only locally.
    cut_off(cluster, g, true);
    cut(cluster, l, f, false);
    soon("the follower has some of the old entries", || {
        holds(cluster, f, at + ENTRIES * 2 / 3)
    })
    .await?;
    cut_off(cluster, l, true);
    sleep(ms(100)).await;
    ensure!(
        !holds(cluster, f, at + ENTRIES),
        "the follower has an entry of the new term"
    );
    cluster.world.wire.reset(l, f);
    cut(cluster, f, g, false);
    let is_overwritten = || group(cluster, g).is_some_and(|g| g.progress().tail > at + 1);
    eventually("the third node overwrites the entries", is_overwritten).await
}

async fn new_node(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let [l, f, _] = roles(cluster)?;
    let old = cluster.operator.used();
    ensure!(
        cluster.operator.replace_by_spare(f),
        "the follower cannot be replaced now"
    );
    let new = cluster
        .operator
        .used()
        .into_iter()
        .find(|host| !old.contains(host))
        .context("no new node")?;
    soon("the new node runs the journal", || {
        group(cluster, new).is_some()
    })
    .await?;
    let leader = running(cluster, l)?;
    let _reader = running(cluster, new)?.tail(1);
    if rng.random_bool(0.5) {
        soon("the learner has the log", || {
            holds(cluster, new, leader.progress().tail - 1)
        })
        .await?;
    } else {
        soon("the configuration is joint", || {
            leader.status().configs.len() == 2
        })
        .await?;
    }
    alone_with(cluster, new).await
}

/// A leader takes this step itself only if no successor is healthy. The story takes it for the
/// leader.
async fn leader_leaves(cluster: &TestCluster) -> anyhow::Result<()> {
    let [l, f, g] = roles(cluster)?;
    let leader = running(cluster, l)?;
    let voters = BTreeSet::from([
        running(cluster, f)?.replica().node(),
        running(cluster, g)?.replica().node(),
    ]);
    // One voter leaves without a joint configuration.
    let configs = [voters.clone()];
    let step = journal_server::state::MemberStep::SetVoters(voters);
    tokio::select! {
        biased;
        reached = soon("the leader is no voter", || leader.status().configs == configs) => reached?,
        ended = leader.replica().take_step(leader.status().term, step) => anyhow::bail!("the change has ended too early: {ended:?}"),
    }
    alone_with(cluster, f).await
}

/// Leaves the leader only this follower, which is no majority with it.
async fn alone_with(cluster: &TestCluster, follower: Host) -> anyhow::Result<()> {
    let l = roles(cluster)?[0];
    let others = cluster
        .operator
        .used()
        .into_iter()
        .filter(|host| ![l, follower].contains(host));
    others.for_each(|host| cut(cluster, l, host, true));
    sleep(ms(50)).await;
    let both = BTreeSet::from([
        running(cluster, l)?.replica().node(),
        running(cluster, follower)?.replica().node(),
    ]);
    let is_minority =
        |voters: &BTreeSet<u64>| 2 * voters.intersection(&both).count() <= voters.len();
    ensure!(
        running(cluster, l)?
            .status()
            .configs
            .iter()
            .any(is_minority),
        "the two nodes are a majority"
    );
    let at = propose(cluster, l, 1, 16).await?;
    sleep(ms(200)).await;
    ensure!(
        holds(cluster, follower, at),
        "the follower has not synced the entry"
    );
    ensure!(
        tail(cluster, follower)? <= at,
        "the follower delivers an entry that no majority holds"
    );
    ensure!(
        check(cluster, follower).await.is_none(),
        "a minority has answered a tail check"
    );
    Ok(())
}

async fn full_follower(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let [l, f, g] = roles(cluster)?;
    // The leader must know that G is gone. Otherwise it announces the entry to G, too, and reads
    // rightly wait for G.
    cluster.world.node(g).halt(End::Kill, "a fault").await;
    commit(cluster).await?;
    let full = cluster.world.node(f).disk();
    full.set_capacity(full.used_bytes() + (1 << 18));
    sleep(ms(3000)).await;
    let at = propose(cluster, l, 1, 16).await?;
    for _ in 0..40 {
        sleep(ms(rng.random_range(1..100))).await;
        let answer = timeout(ms(100), check(cluster, l)).await;
        ensure!(
            answer == Ok(Some(at)),
            "beside a full follower, the tail {at} was checked with {answer:?}"
        );
    }
    Ok(())
}

async fn snapshot(cluster: &TestCluster) -> anyhow::Result<()> {
    let [l, f, g] = roles(cluster)?;
    // F delivers the entry at `at`, but its Raft never hears of the commit.
    cut_off(cluster, g, true);
    cluster.world.wire.cut(f, l);
    let at = propose(cluster, l, 1, 16).await?;
    sleep(ms(50)).await;
    ensure!(
        tail(cluster, f)? > at,
        "the follower has not delivered the entry"
    );
    // Only F keeps the entries after it.
    cluster.world.node(l).set_speed(disk(ms(600)));
    propose(cluster, l, 20, 16).await?;
    sleep(ms(100)).await;
    cut_off(cluster, f, true);
    cluster.world.node(l).end(End::PowerAll, "power failure");
    cluster.world.node(l).set_speed(cluster.world.profile.disk);
    cluster.world.wire.reset(l, f);
    cut(cluster, l, g, false);
    eventually("the other two commit", || {
        tail(cluster, g).is_ok_and(|tail| tail > at + 1)
    })
    .await?;
    timeout(RECOVERY, cluster.journals[0].trim(Position(at + 2))).await??;
    sleep(ms(500)).await;
    // A leader keeps the entries that it is sending to F. Its follower has purged them, and must
    // send a snapshot.
    let (leader, purged) = if leads(cluster, l) { (l, g) } else { (g, l) };
    let moved = running(cluster, leader)?
        .transfer(Some(running(cluster, purged)?.replica().node()), |_| true)
        .await;
    ensure!(
        running(cluster, purged)?.replica().log().purged().is_some(),
        "nothing is purged"
    );
    ensure!(moved.is_ok(), "the leadership has not moved: {moved:?}");
    cluster.world.node(f).set_speed(disk(ms(50)));
    cut_off(cluster, f, false);
    let follower = running(cluster, f)?;
    let deadline = Instant::now() + RECOVERY;
    while follower.progress().start <= at {
        let read = follower.tail(at).next().await;
        ensure!(
            !matches!(read, Err(TailEnd::Failed(_))),
            "a reader of the delivered entry got {read:?}"
        );
        ensure!(Instant::now() < deadline, "the follower gets no snapshot");
        sleep(ms(1)).await;
    }
    Ok(())
}

async fn round_trips(cluster: &TestCluster) -> anyhow::Result<()> {
    let [l, f, g] = roles(cluster)?;
    let own = TailSourceNode::Own(OwnNode {
        address: Some(f.address()),
        busy_bytes_per_second: 1,
    });
    for host in [l, f, g] {
        count_round_trips(cluster, host, TailSourceNode::Nearest, 1.35).await?;
    }
    count_round_trips(cluster, f, own.clone(), 1.35).await?;
    let chosen = TailSourceNode::Own(OwnNode {
        address: None,
        busy_bytes_per_second: 1,
    });
    for host in [l, g] {
        count_round_trips(cluster, host, chosen.clone(), 1.35).await?;
    }
    // The leader's stream and answers take over.
    cluster.world.node(f).set_speed(disk(ms(300)));
    count_round_trips(cluster, f, TailSourceNode::Nearest, 2.35).await?;
    // A reader stays with its own node while that lags by less than 100 ms, which is a round trip.
    count_round_trips(cluster, f, own, 3.35).await
}

/// For a client in the zone of `host`: until it reads its own entry, and for a tail check after
/// that. The fastest try counts, because a tail check may have to wait for the round of another
/// client. The first try does not count, because only its entry makes the journal busy.
async fn count_round_trips(
    cluster: &TestCluster,
    host: Host,
    from: TailSourceNode,
    most: f64,
) -> anyhow::Result<()> {
    let (journal, mut runs) = client_beside(cluster, host, from).await?;
    let mut writes = Vec::new();
    let mut checks = Vec::new();
    for number in 0..9 {
        // The pause varies, so that the tries do not fall into step with the world's own tail
        // checks.
        sleep(ms(35 * number)).await;
        let began = Instant::now();
        let entry = Entry::new(
            EntryId {
                appender: PROBE,
                number,
            }
            .payload(16),
        );
        let read = async {
            while runs
                .next()
                .await
                .context("the tail has ended")??
                .entries
                .is_empty()
            {}
            writes.push(began.elapsed());
            let began = Instant::now();
            journal.check_tail().await?;
            checks.push(began.elapsed());
            anyhow::Ok(())
        };
        tokio::try_join!(journal.append(entry).map(|appended| Ok(appended?)), read)?;
    }
    for (what, times) in [("an append", writes), ("a tail check", checks)] {
        let round_trips = times
            .iter()
            .skip(1)
            .min()
            .context("nothing was measured")?
            .div_duration_f64(ROUND_TRIP);
        cluster.world.trace.event(format_args!(
            "beside {host}, {what} takes {round_trips:.2} round trips"
        ));
        ensure!(
            round_trips <= most,
            "beside {host}, {what} takes {round_trips:.2} round trips"
        );
    }
    Ok(())
}

async fn leader_out_of_reach(cluster: &TestCluster) -> anyhow::Result<()> {
    let [l, f, _] = roles(cluster)?;
    let (journal, _runs) = client_beside(cluster, f, TailSourceNode::Nearest).await?;
    journal.check_tail().await?;
    cut(cluster, beside(f), l, true);
    ensure!(
        journal.check_tail().await.is_ok(),
        "the near follower does not answer"
    );
    let since = Instant::now();
    while journal.check_tail().await.is_ok() {
        ensure!(
            since.elapsed() < ms(1100),
            "the near follower hides that the client cannot append"
        );
    }
    Ok(())
}

/// A host for a client in the zone of this node.
fn beside(host: Host) -> Host {
    Host(host.0 + 150)
}

/// A client that has found its near node, and its tail.
async fn client_beside(
    cluster: &TestCluster,
    host: Host,
    from: TailSourceNode,
) -> anyhow::Result<(RemoteJournal, journal_client::TailStream)> {
    let journal = cluster
        .world
        .client(beside(host))
        .journal_with_id(cluster.journals[0].id());
    let mut runs = journal
        .tail_at(Position(journal.check_tail().await?.tail.0 - 1), from)
        .await?;
    while timeout(ms(3000), runs.next()).await.is_ok() {}
    Ok((journal, runs))
}

async fn commit(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let outcome = cluster.append().await;
    ensure!(
        matches!(outcome, Outcome::Committed(_)),
        "an entry was refused: {outcome:?}"
    );
    Ok(())
}

/// Puts entries into the leader's log without waiting for their outcome, and returns the position
/// of the first.
async fn propose(
    cluster: &TestCluster,
    leader: Host,
    count: u64,
    bytes: usize,
) -> anyhow::Result<u64> {
    let leader = running(cluster, leader)?;
    let at = leader
        .replica()
        .log()
        .last()
        .map_or(0, |last| last.position + 1);
    let outcomes = Arc::new(AppendOutcomeQueue::default());
    let entry = |number| {
        let body = EntryId {
            appender: PROBE,
            number,
        }
        .payload(bytes);
        ProposedEntry {
            slot: outcomes.allocate_slot(0, Arc::new(())),
            data: EntryContent {
                kind: EntryKind::Entry,
                crc: crc32fast::hash(&body),
                stamp: EntryStamp::default(),
                body,
            },
        }
    };
    leader
        .replica()
        .propose(
            leader.status().term,
            (0..count).map(entry).collect::<Vec<_>>(),
            &outcomes,
        )
        .await;
    Ok(at)
}

/// Asks a node for the tail, and checks the answer. `None` if the node refuses.
async fn check(cluster: &TestCluster, host: Host) -> Option<u64> {
    let group = group(cluster, host)?;
    cluster
        .world
        .check_tail(group.id(), async {
            Some(group.check_tail_anywhere().await.ok()?.tail)
        })
        .await
}

fn running(cluster: &TestCluster, host: Host) -> anyhow::Result<Arc<RaftGroup>> {
    group(cluster, host).with_context(|| format!("{host} does not run the journal"))
}

fn tail(cluster: &TestCluster, host: Host) -> anyhow::Result<u64> {
    Ok(running(cluster, host)?.progress().tail)
}

/// Whether the node has synced an entry at this position.
fn holds(cluster: &TestCluster, host: Host, at: u64) -> bool {
    group(cluster, host)
        .and_then(|group| group.replica().log().written())
        .is_some_and(|last| last.position >= at)
}
