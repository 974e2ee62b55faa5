//! The near node: a follower that is much nearer to this client than the leader is, typically in
//! the same zone. It has an entry, and the linearizable tail, one round trip before the leader's
//! answer could arrive (ADR 37).
//!
//! Nothing relies on the near node. A reader keeps the leader's stream, and takes each position
//! from the stream that has it first. So it need not detect a slow or dead near node, and is never
//! slower than with the leader alone. Only the reader of a busy journal leaves the leader's stream
//! at times (`own.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{OptionFuture, join_all};
use futures::stream::{self, BoxStream};
use parking_lot::Mutex;
use proto::Position;
use proto::journal as wire;
use proto::journal::tail_reply::Kind;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::leader::LeaderTracker;
use super::own::{LeaderOffload, OwnNode};
use super::run::TailRunVerifier;
use super::tail::{self, TailSourceNode};
use crate::error::{Error, TailError};
use crate::journal::{EntryRun, TailStream};

/// Interval between two measurements. A new leader causes one, too.
const MEASURE_EVERY: Duration = Duration::from_secs(10);
/// Pause after a change of leader, in which the followers learn of it. Also the pause before a
/// failed stream from the near node is opened again.
const SETTLE: Duration = Duration::from_millis(250);
/// Calls to each node in one measurement. The fastest counts.
const CALLS: usize = 5;
/// The fastest of this many measurements counts, because load makes a node seem farther than it is.
const MEASUREMENTS_KEPT: usize = 6;
/// A near node must save this much, and half of the leader's time. Otherwise a second stream costs
/// more than it gains, as when everything runs on one machine.
const GAIN_MIN: Duration = Duration::from_micros(200);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NearNode {
    pub address: String,
    /// The round trip to the leader.
    pub round_trip: Duration,
}

/// The near node of one journal, while a reader follows the journal's end. Tail checks use it, too.
pub(super) type SharedNearNode = Arc<watch::Sender<Option<NearNode>>>;

/// Opens a tail that reads from the leader and, once it has caught up, also from the near node.
pub(super) async fn tail(
    leader: Arc<LeaderTracker>,
    near: SharedNearNode,
    own: Option<OwnNode>,
    from: Position,
) -> Result<TailStream, Error> {
    let both = Both {
        from_leader: tail::tail(leader.clone(), TailSourceNode::Leader, from).await?,
        from_near: stream::pending().boxed(),
        address: None,
        changes: near.subscribe(),
        measuring: None,
        follower: Arc::default(),
        offload: own.map(|node| LeaderOffload::new(node, Instant::now())),
        reader: TailRunVerifier::new(from),
        leader,
        near,
    };
    let runs = stream::unfold(Some(both), |both| async move {
        let mut both = both?;
        let item = both.next().await?;
        let goes_on = item.is_ok().then_some(both);
        Some((item, goes_on))
    });
    Ok(runs.boxed())
}

struct Both {
    leader: Arc<LeaderTracker>,
    near: SharedNearNode,
    changes: watch::Receiver<Option<NearNode>>,
    measuring: Option<Measuring>,
    /// The nearest follower, unless it is farther than the leader.
    follower: Arc<Mutex<Option<String>>>,
    offload: Option<LeaderOffload>,
    /// Delivers nothing while the reader is with its own node alone.
    from_leader: TailStream,
    /// Ends if the near node fails.
    from_near: BoxStream<'static, EntryRun>,
    /// The node that `from_near` reads.
    address: Option<String>,
    /// What the caller has received.
    reader: TailRunVerifier,
}

impl Both {
    async fn next(&mut self) -> Option<Result<EntryRun, TailError>> {
        loop {
            let check_at = self.offload.as_ref().and_then(LeaderOffload::check_at);
            let run = tokio::select! {
                biased;
                run = self.from_leader.next() => match run? {
                    Ok(run) => run,
                    // Only the leader's stream is behind the trim, so let it continue where the
                    // caller is.
                    Err(TailError::Gap { start }) if start <= self.reader.next => {
                        self.open_leader();
                        continue;
                    }
                    Err(error) => return Some(Err(error)),
                },
                run = self.from_near.next() => match run {
                    Some(run) => run,
                    None => {
                        if self.alone().is_some() {
                            self.decide(LeaderOffload::on_failure);
                        }
                        self.open_near(SETTLE);
                        continue;
                    }
                },
                _ = self.changes.changed() => {
                    self.choose_near();
                    continue;
                }
                Some(()) = OptionFuture::from(check_at.map(sleep_until)) => {
                    let next = self.reader.next;
                    let tail = self.leader.reported_tail();
                    self.leader.refresh_members_if_due(self.alone());
                    self.decide(|offload, now| offload.check(next, tail, now));
                    continue;
                }
            };
            if self.measuring.is_none() && run.to >= run.watermark {
                let follower = self.follower.clone();
                let task = tokio::spawn(measure(self.leader.clone(), self.near.clone(), follower));
                self.measuring = Some(Measuring {
                    task,
                    near: self.near.clone(),
                });
            }
            if let Some(run) = unseen_part(&mut self.reader, run) {
                let leader = self.leader.clone();
                let follower = self.follower.clone();
                self.decide(|offload, now| {
                    offload.on_run(&run, || leader.known(), || follower.lock().clone(), now);
                });
                return Some(Ok(run));
            }
        }
    }

    /// The address of the own node, while the reader has no other stream.
    fn alone(&self) -> Option<&str> {
        self.offload.as_ref()?.alone()
    }

    /// Reports an event to `offload`, and then opens or closes streams as it says.
    fn decide(&mut self, report: impl FnOnce(&mut LeaderOffload, Instant)) {
        let Some(offload) = &mut self.offload else {
            return;
        };
        let was_alone = offload.alone().is_some();
        report(offload, Instant::now());
        let is_alone = offload.alone().is_some();
        if is_alone == was_alone {
            return;
        }
        tracing::debug!(is_alone, "the reader changes its use of the own node");
        if is_alone {
            self.from_leader = stream::pending().boxed();
        } else {
            self.open_leader();
        }
        self.choose_near();
    }

    fn open_leader(&mut self) {
        self.from_leader = tail::resume(self.leader.clone(), self.reader.next);
    }

    fn choose_near(&mut self) {
        let near = self.changes.borrow_and_update().clone();
        let address = self.alone().map(str::to_owned);
        let address = address.or(near.map(|near| near.address));
        if address != self.address {
            self.address = address;
            self.open_near(Duration::ZERO);
        }
    }

    fn open_near(&mut self, pause: Duration) {
        self.from_near = match self.address.clone() {
            Some(address) => runs_of(self.leader.clone(), address, self.reader.next, pause),
            None => stream::pending().boxed(),
        };
    }
}

/// The part of the run that the caller has not received yet.
fn unseen_part(reader: &mut TailRunVerifier, mut run: EntryRun) -> Option<EntryRun> {
    crate::assert_promise!(
        run.from <= reader.next,
        "each stream begins at or before the caller's position, and has no gaps"
    );
    if run.to <= reader.next {
        return None;
    }
    run.entries.retain(|entry| entry.position >= reader.next);
    run.from = reader.next;
    run.watermark = run.watermark.max(reader.watermark);
    run.term = run.term.max(reader.term);
    *reader = TailRunVerifier {
        next: run.to,
        watermark: run.watermark,
        term: run.term,
    };
    Some(run)
}

/// The valid runs of one node. Ends at anything else, because only the leader's stream reports
/// errors.
fn runs_of(
    leader: Arc<LeaderTracker>,
    address: String,
    from: Position,
    pause: Duration,
) -> BoxStream<'static, EntryRun> {
    let open = async move {
        sleep(pause).await;
        let request = wire::TailRequest {
            journal_id: leader.id.0,
            from: from.0,
            mark: leader.marks.last(),
        };
        let replies = leader
            .attempt(leader.nodes.reading(&address).ok()?.tail(request))
            .await
            .ok()?;
        leader.metrics.tails.increment(1);
        Some(replies.scan(TailRunVerifier::new(from), move |reader, reply| {
            let report = |broken: &TailError| {
                tracing::error!(node = %address, "invalid tail response, trying another node: {broken}");
            };
            let run = match reply.map(|reply| reply.kind) {
                Ok(Some(Kind::Run(run))) => reader.verify_next_run(run).inspect_err(report).ok(),
                _ => None,
            };
            let run = run.filter(|run| leader.marks.on_run(run.mark.map(Into::into)));
            std::future::ready(run.inspect(|run| {
                leader.saw_term(run.term);
                leader.saw_tail(run.watermark);
            }))
        }))
    };
    stream::once(open)
        .filter_map(std::future::ready)
        .flatten()
        .boxed()
}

/// The task that finds the near node. It ends with its reader.
struct Measuring {
    task: tokio::task::JoinHandle<()>,
    near: SharedNearNode,
}

impl Drop for Measuring {
    fn drop(&mut self) {
        self.task.abort();
        self.near.send_replace(None);
    }
}

async fn measure(
    leader: Arc<LeaderTracker>,
    near: SharedNearNode,
    follower: Arc<Mutex<Option<String>>>,
) {
    let mut history = BTreeMap::new();
    loop {
        let term = leader.newest_term();
        let nearest = nearest_follower(&leader, &mut history).await;
        let as_near = nearest.as_ref().filter(|it| it.is_as_near_as_the_leader());
        *follower.lock() = as_near.map(|it| it.address.clone());
        let found = match nearest {
            Some(nearest) => as_near_node(&leader, nearest).await,
            None => None,
        };
        let address = found.as_ref().map(|near| near.address.clone());
        if near.send_replace(found).map(|before| before.address) != address {
            match address {
                Some(node) => {
                    tracing::info!(journal = %leader.id, %node, "reading from a near follower, too")
                }
                None => tracing::info!(journal = %leader.id, "reading from the leader alone"),
            }
        }
        if timeout(MEASURE_EVERY, leader.newer_than(term))
            .await
            .is_ok()
        {
            sleep(SETTLE).await;
        }
    }
}

struct NearestFollower {
    address: String,
    round_trip: Duration,
    leaders_round_trip: Duration,
}

impl NearestFollower {
    /// Entries through a farther follower would arrive later, and cross between zones once more.
    fn is_as_near_as_the_leader(&self) -> bool {
        self.round_trip <= self.leaders_round_trip + GAIN_MIN
    }

    fn is_much_nearer_than_the_leader(&self) -> bool {
        self.round_trip + GAIN_MIN.max(self.round_trip) <= self.leaders_round_trip
    }
}

/// `history` has the last measurements of each node.
async fn nearest_follower(
    leader: &Arc<LeaderTracker>,
    history: &mut BTreeMap<String, VecDeque<Duration>>,
) -> Option<NearestFollower> {
    let leaders_address = leader.find().await.ok()?;
    let addresses = leader.nodes.addresses();
    history.retain(|address, _| addresses.contains(address));
    let measured = join_all(addresses.iter().map(|address| round_trip(leader, address))).await;
    let mut times = BTreeMap::new();
    for (address, time) in addresses.into_iter().zip(measured) {
        let Some(time) = time else { continue };
        let kept = history.entry(address.clone()).or_default();
        kept.push_front(time);
        kept.truncate(MEASUREMENTS_KEPT);
        times.insert(address, *kept.iter().min()?);
    }
    let leaders_round_trip = times.remove(&leaders_address)?;
    let (address, round_trip) = times.into_iter().min_by_key(|(_, time)| *time)?;
    Some(NearestFollower {
        address,
        round_trip,
        leaders_round_trip,
    })
}

async fn as_near_node(leader: &LeaderTracker, follower: NearestFollower) -> Option<NearNode> {
    if !follower.is_much_nearer_than_the_leader() {
        return None;
    }
    let address = follower.address;
    // A node that refuses tail checks gets no notices either, so its entries arrive no earlier than
    // the leader's. That is so for a learner, and among five voters.
    if check_tail(leader, &address).await.is_err() {
        // A voter refuses, too, if it has only just started.
        sleep(4 * SETTLE).await;
        check_tail(leader, &address).await.ok()?;
    }
    Some(NearNode {
        address,
        round_trip: follower.leaders_round_trip,
    })
}

async fn round_trip(leader: &LeaderTracker, address: &str) -> Option<Duration> {
    let mut fastest = Duration::MAX;
    for _ in 0..CALLS {
        let began = Instant::now();
        // A shared call may have begun earlier, and would make the node seem nearer than it is.
        let described = leader.describe_within(address, leader.attempt_timeout);
        described.await.ok()?;
        fastest = fastest.min(began.elapsed());
    }
    Some(fastest)
}

/// Asks a node for the linearizable tail, whether or not it leads.
pub(super) async fn check_tail(
    leader: &LeaderTracker,
    address: &str,
) -> Result<wire::CheckTailReply, Error> {
    let request = wire::CheckTailRequest {
        journal_id: leader.id.0,
        follower_may_answer: true,
        mark: leader.marks.last(),
        no_wait: false,
    };
    leader
        .attempt(leader.nodes.writing(address)?.check_tail(request))
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::TailEntry;

    fn run(from: u64, to: u64) -> EntryRun {
        let entries = (from..to)
            .map(|at| TailEntry {
                position: Position(at),
                ..TailEntry::default()
            })
            .collect();
        EntryRun {
            from: Position(from),
            to: Position(to),
            entries,
            watermark: Position(to),
            term: 1,
            mark: None,
        }
    }

    #[test]
    fn each_position_of_two_streams_is_delivered_once() {
        let mut reader = TailRunVerifier::new(Position(1));
        let arrived = [run(1, 3), run(1, 2), run(2, 6), run(3, 6), run(6, 7)];
        let delivered: Vec<_> = arrived
            .into_iter()
            .filter_map(|run| unseen_part(&mut reader, run))
            .collect();
        assert_eq!(delivered, [run(1, 3), run(3, 6), run(6, 7)]);
    }
}
