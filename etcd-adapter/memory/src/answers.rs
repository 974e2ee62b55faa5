//! Admission control for the memory of responses ("answers"): which response holds how much, and
//! which ones wait.
//!
//! If there is no memory for a response, the partial response is discarded. Its call waits without
//! holding memory, and builds the response again later. The memory is split into two lanes, each
//! with its own queue. Small responses have a lane with a quarter of the memory, so that they never
//! wait for a large response. Large responses use the other lane. A response larger than its lane's
//! memory is built only while it is the only large response. A response is refused if it is several
//! times larger than the memory of both lanes together.
//!
//! Backpressure: while other responses wait for memory, a client must keep reading its responses. A
//! response is dropped if its client reads nothing for [`READ_TIMEOUT`], or reads much too slowly
//! for the response's size. If a connection already holds responses, it gets memory for another one
//! only if all of them together fit into its fair share, which is half of the lane's free memory.
//! So unread responses delay only the calls of their own connection.
//!
//! [`READ_TIMEOUT`]: super::READ_TIMEOUT

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::futures::TaskLocalFuture;
use tokio::time::Instant;

use super::ResponseMemoryClaim;
use super::count::AtomicCount;
use super::sending::SendProgress;

/// The lane for small responses gets `1 / SMALL_SHARE` of the memory for responses.
const SMALL_SHARE: usize = 4;
/// A response of up to this many bytes uses the lane for small responses.
const SMALL_BYTES: usize = 128 << 10;
/// A single response may take this many times the memory for all responses. A response that exceeds
/// its lane is built only while no other large response exists.
const ALONE_TIMES: usize = 4;
/// No response may take more bytes than this, however large the budget is. Clients accept messages
/// up to 2 GiB, and a message takes twice its length while it is built.
const ALONE_BYTES: usize = 2 * i32::MAX as usize;
/// Interval at which waiting responses check whether it is their turn, and whether an unread
/// response must be dropped.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(250);
/// A waiting response is removed from the queue if it has not checked for its turn for this long,
/// so that it does not block those behind it. That happens when its connection stops polling calls
/// because the output buffer is full.
const ABSENT_AFTER: Duration = Duration::from_secs(1);

/// The connection to which the memory of a response is charged.
pub type MemoryPayer = Arc<ConnectionUsage>;

/// How one connection uses the memory for responses. Each array has one element per lane. Changed
/// only under the lock of `State`.
#[derive(Default)]
pub struct ConnectionUsage {
    /// The bytes that the connection's responses hold.
    held: [AtomicUsize; 2],
    /// The ticket (queue number) of the oldest response that waits because the connection exceeds
    /// its fair share, or 0 if there is none. Later responses of the connection wait behind that
    /// response, because a steady flow of later responses would otherwise starve it.
    first: [AtomicU64; 2],
    /// Notified when the connection releases memory.
    pub(super) freed: Notify,
}

impl ConnectionUsage {
    fn held(&self, lane: usize) -> usize {
        self.held[lane].load(Ordering::Relaxed)
    }

    fn first(&self, lane: usize) -> Option<u64> {
        Some(self.first[lane].load(Ordering::Relaxed)).filter(|first| *first > 0)
    }
}

tokio::task_local! {
    /// The connection whose call is being polled. Unset while a response is built outside of any
    /// connection. Such a response is exempt from the fair-share limit.
    pub static PAYER: MemoryPayer;
}

/// Wraps a future that will run in another task, so that its responses are charged to the current
/// connection.
pub fn with_current_payer<F: Future>(future: F) -> TaskLocalFuture<MemoryPayer, F> {
    PAYER.scope(PAYER.try_with(Clone::clone).unwrap_or_default(), future)
}

/// The part of the memory budget for responses. Cheap to clone.
#[derive(Clone)]
pub struct ResponseMemoryBudget(Arc<Inner>);

struct Inner {
    state: Mutex<State>,
    answer_max: usize,
    /// Responses that were dropped because their clients did not read them in time.
    lost: AtomicCount,
}

struct State {
    /// One lane for responses up to [`SMALL_BYTES`], and one for all others.
    lanes: [Lane; 2],
    /// The responses that hold memory, each with its connection. The key is the `number` of the
    /// response's [`ResponseShare`].
    holders: BTreeMap<u64, (Arc<SendProgress>, Option<MemoryPayer>)>,
    next: u64,
    /// Time of the last search for responses whose clients read too slowly. One search serves all
    /// waiting responses.
    last_overdue_check: Option<Instant>,
}

struct Lane {
    bytes_max: usize,
    held: usize,
    /// Waiting responses by ticket: first come, first served.
    queue: BTreeMap<u64, Waiter>,
}

struct Waiter {
    seen: Instant,
    wake: Arc<Notify>,
}

impl Lane {
    fn new(bytes_max: usize) -> Lane {
        Lane {
            bytes_max,
            held: 0,
            queue: BTreeMap::new(),
        }
    }

    /// Whether a response fits into the lane. `own` is the bytes that the response already holds,
    /// and `paid` is the bytes that all responses of its connection hold in this lane. A response
    /// that is alone in the lane fits whatever its size.
    fn fits(&self, bytes: usize, own: usize, paid: usize) -> bool {
        let others = self.held - own;
        self.is_fair(bytes, own, paid) && (others == 0 || others + bytes <= self.bytes_max)
    }

    /// Whether a response is within the fair share of its connection. This is always true if the
    /// connection holds no other response, or if the response is alone in its lane.
    fn is_fair(&self, bytes: usize, own: usize, paid: usize) -> bool {
        let others = self.held - own;
        let of_connection = paid.saturating_sub(own);
        others == 0
            || of_connection == 0
            || of_connection + bytes <= self.bytes_max.saturating_sub(others) / 2
    }

    fn wake_first(&self) {
        if let Some((_, first)) = self.queue.first_key_value() {
            first.wake.notify_one();
        }
    }
}

fn lane_of(bytes: usize) -> usize {
    usize::from(bytes > SMALL_BYTES)
}

impl ResponseMemoryBudget {
    pub fn new(bytes_max: usize) -> ResponseMemoryBudget {
        let answer_max = ALONE_BYTES.min(bytes_max.saturating_mul(ALONE_TIMES));
        let small = bytes_max / SMALL_SHARE;
        let lanes = [Lane::new(small), Lane::new(bytes_max - small)];
        let state = State {
            lanes,
            holders: BTreeMap::new(),
            next: 0,
            last_overdue_check: None,
        };
        ResponseMemoryBudget(Arc::new(Inner {
            state: Mutex::new(state),
            answer_max,
            lost: AtomicCount::default(),
        }))
    }

    /// Bytes held by responses.
    pub fn held(&self) -> usize {
        self.0.state.lock().lanes.iter().map(|lane| lane.held).sum()
    }

    /// Number of responses that wait for memory.
    pub fn waiting(&self) -> usize {
        self.0
            .state
            .lock()
            .lanes
            .iter()
            .map(|lane| lane.queue.len())
            .sum()
    }

    pub fn bytes_max(&self) -> usize {
        self.0
            .state
            .lock()
            .lanes
            .iter()
            .map(|lane| lane.bytes_max)
            .sum()
    }

    /// The largest response, in bytes. Larger ones are refused, however much memory is free.
    pub(super) fn answer_max(&self) -> usize {
        self.0.answer_max
    }

    /// Responses that were dropped since the start because their clients did not read them.
    pub fn lost(&self) -> u64 {
        self.0.lost.get()
    }

    /// A claim for a response that is about to be built.
    pub fn claim(&self) -> ResponseMemoryClaim {
        ResponseMemoryClaim::new(Some(self.clone()), None)
    }

    /// A claim for one piece of a streamed response.
    pub fn claim_of(&self, sending: &Arc<SendProgress>) -> ResponseMemoryClaim {
        ResponseMemoryClaim::new(Some(self.clone()), Some(sending.clone()))
    }

    pub(super) fn ticket(&self) -> u64 {
        let mut state = self.0.state.lock();
        state.next += 1;
        state.next
    }

    /// Reserves this many bytes, or grows the existing reservation in `share` to that size. Fails
    /// if too little memory is free, or if other responses wait.
    pub(super) fn try_reserve(
        &self,
        bytes: usize,
        share: &mut Option<ResponseShare>,
        sending: &Arc<SendProgress>,
    ) -> bool {
        let mut state = self.0.state.lock();
        let lane = lane_of(bytes);
        let payer = match share {
            Some(share) => share.payer.clone(),
            None => PAYER.try_with(Clone::clone).ok(),
        };
        let own = share
            .as_ref()
            .filter(|share| share.lane == lane)
            .map_or(0, |share| share.bytes);
        let paid = payer.as_ref().map_or(0, |payer| payer.held(lane));
        let is_later = own == 0
            && payer
                .as_ref()
                .is_some_and(|payer| payer.first(lane).is_some());
        let fits = !is_later
            && state.lanes[lane].queue.is_empty()
            && state.lanes[lane].fits(bytes, own, paid);
        if bytes > self.0.answer_max || !fits {
            return false;
        }
        match share {
            None => *share = Some(self.admit(&mut state, bytes, sending, payer)),
            Some(share) => share.resize(&mut state, bytes, lane),
        }
        true
    }

    /// Reserves memory if it is this waiting response's turn. Otherwise returns `None`, and the
    /// caller must try again later. If the response is in the queue, `wake` is notified when it may
    /// be its turn.
    pub(super) fn take_in_turn(
        &self,
        ticket: u64,
        bytes: usize,
        sending: &Arc<SendProgress>,
        wake: &Arc<Notify>,
        payer: Option<&MemoryPayer>,
    ) -> Option<ResponseShare> {
        let now = Instant::now();
        let mut state = self.0.state.lock();
        let number = lane_of(bytes);
        let lane = &mut state.lanes[number];
        let paid = payer.map_or(0, |payer| payer.held(number));
        let is_later = payer
            .and_then(|payer| payer.first(number))
            .is_some_and(|first| first < ticket);
        let is_fair = !is_later && lane.is_fair(bytes, 0, paid);
        if let Some(payer) = payer
            && !is_later
        {
            payer.first[number].store(if is_fair { 0 } else { ticket }, Ordering::Relaxed);
        }
        if !is_fair {
            // The response's connection has used up its fair share, or has an older response that
            // waits for that share. So the response must wait until its own client reads. It waits
            // outside of the queue, so that it delays no other connection.
            lane.queue.remove(&ticket);
            lane.wake_first();
            return None;
        }
        lane.queue.insert(
            ticket,
            Waiter {
                seen: now,
                wake: wake.clone(),
            },
        );
        while let Some(first) = lane.queue.first_entry()
            && first.get().seen + ABSENT_AFTER < now
        {
            first.remove();
        }
        let is_first = lane
            .queue
            .first_key_value()
            .is_some_and(|(first, _)| *first == ticket);
        if !is_first || !lane.fits(bytes, 0, paid) {
            return None;
        }
        lane.queue.remove(&ticket);
        lane.wake_first();
        Some(self.admit(&mut state, bytes, sending, payer.cloned()))
    }

    /// Removes a response from the queue, because it has its memory or stopped waiting.
    pub(super) fn leave(&self, ticket: u64, payer: Option<&MemoryPayer>) {
        let mut state = self.0.state.lock();
        for first in payer.into_iter().flat_map(|payer| &payer.first) {
            let _ = first.compare_exchange(ticket, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
        for lane in &mut state.lanes {
            if lane.queue.remove(&ticket).is_some() {
                lane.wake_first();
            }
        }
    }

    fn admit(
        &self,
        state: &mut State,
        bytes: usize,
        sending: &Arc<SendProgress>,
        payer: Option<MemoryPayer>,
    ) -> ResponseShare {
        state.next += 1;
        let number = state.next;
        state
            .holders
            .insert(number, (sending.clone(), payer.clone()));
        let lane = lane_of(bytes);
        let mut share = ResponseShare {
            answers: self.clone(),
            number,
            bytes: 0,
            lane,
            payer,
        };
        share.resize(state, bytes, lane);
        share
    }

    /// Drops responses that their clients do not read, if other responses wait for the memory. A
    /// response that waits in a lane's queue can cause drops in any connection. One that waits only
    /// because its connection exceeds its fair share causes drops in that connection alone.
    pub(super) fn drop_overdue(&self) {
        let now = Instant::now();
        let overdue: Vec<_> = {
            let mut state = self.0.state.lock();
            if state
                .last_overdue_check
                .is_some_and(|last_overdue_check| now < last_overdue_check + CHECK_EVERY)
            {
                return;
            }
            state.last_overdue_check = Some(now);
            let others_wait = state.lanes.iter().any(|lane| !lane.queue.is_empty());
            let own_wait = |payer: &MemoryPayer| {
                (0..payer.first.len()).any(|lane| payer.first(lane).is_some())
            };
            let holders = state.holders.values().filter(|(sending, payer)| {
                sending.is_overdue(now) && (others_wait || payer.as_ref().is_some_and(own_wait))
            });
            holders.map(|(sending, _)| sending.clone()).collect()
        };
        for sending in overdue {
            self.0.lost.add(u64::from(sending.lose(now)));
        }
    }
}

/// Memory of one response. Released on drop.
pub(super) struct ResponseShare {
    answers: ResponseMemoryBudget,
    number: u64,
    bytes: usize,
    lane: usize,
    payer: Option<MemoryPayer>,
}

impl ResponseShare {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn resize(&mut self, state: &mut State, bytes: usize, lane: usize) {
        state.lanes[self.lane].held -= self.bytes;
        state.lanes[lane].held += bytes;
        if let Some(payer) = &self.payer {
            payer.held[lane].fetch_add(bytes, Ordering::Relaxed);
            payer.held[self.lane].fetch_sub(self.bytes, Ordering::Relaxed);
            if bytes < self.bytes {
                payer.freed.notify_waiters();
            }
        }
        self.bytes = bytes;
        self.lane = lane;
    }

    /// Releases the bytes that the response did not need.
    pub(super) fn shrink(&mut self, bytes: usize) {
        if bytes < self.bytes {
            let answers = self.answers.clone();
            let mut state = answers.0.state.lock();
            self.resize(&mut state, bytes, self.lane);
            state.lanes.iter().for_each(Lane::wake_first);
        }
    }
}

impl Drop for ResponseShare {
    fn drop(&mut self) {
        let answers = self.answers.clone();
        let mut state = answers.0.state.lock();
        self.resize(&mut state, 0, self.lane);
        state.holders.remove(&self.number);
        state.lanes.iter().for_each(Lane::wake_first);
    }
}
