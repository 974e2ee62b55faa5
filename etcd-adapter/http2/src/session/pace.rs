//! Time slices for the work of a session, and rate limits for requests that are cheap for a client
//! and costly for the server.

use std::time::Duration;

use tokio::time::Instant;

/// Length of a time slice ([`TimeSlice`]), after which other connections on the thread get their
/// turn. With a shorter slice, a brief preemption of the thread could end the slice early, and so
/// split a batch of responses into several writes.
const ROUND_MAX: Duration = Duration::from_millis(4);
/// Maximum number of steps (frames or polls) between two reads of the clock. The gap begins at one
/// step and doubles up to this maximum, so that a round of slow steps still ends soon after its
/// time is up.
const CLOCK_STEPS_MAX: usize = 16;
const SECOND: Duration = Duration::from_secs(1);
/// Number of consecutive too-early pings that a client may send before it is disconnected.
const EARLY_MAX: usize = 2;
/// Longest time for which the answer to a bandwidth ping is held back.
const HOLD_MAX: Duration = Duration::from_millis(100);
/// The answer to a bandwidth ping is due once this many bytes of responses were sent since the last
/// answer. The client enlarges its windows only if it receives two thirds of a window between two
/// answers, and a window has at least 64 KiB. So no answer that could enlarge a window is held
/// back.
const HOLD_BYTES_MAX: usize = 32 << 10;

/// One time slice of a session: the work that it has done since it last yielded to other
/// connections.
pub(crate) struct TimeSlice {
    began: Instant,
    /// Steps of work so far.
    steps: usize,
    /// The step at which the clock is read next.
    next_clock_read: usize,
    time_up: bool,
}

impl TimeSlice {
    pub(super) fn begin() -> TimeSlice {
        TimeSlice {
            began: Instant::now(),
            steps: 0,
            next_clock_read: 1,
            time_up: false,
        }
    }

    pub(super) fn began(&self) -> Instant {
        self.began
    }

    /// Counts a step: a frame that was received or sent, or a call that was polled.
    pub(crate) fn count_step(&mut self) {
        self.steps += 1;
        if self.steps == self.next_clock_read {
            self.next_clock_read += self.steps.min(CLOCK_STEPS_MAX);
            self.time_up = self.began.elapsed() >= ROUND_MAX;
        }
    }

    /// Whether the time slice is used up, so that other connections must get their turn.
    pub(crate) fn is_time_up(&self) -> bool {
        self.time_up
    }
}

/// Rate limiter: counts events per second, with a burst allowance from idle seconds.
pub(super) struct EventRateLimiter {
    times: usize,
    since: Instant,
    /// A client may save the allowance of idle seconds for a later burst. This is the most seconds
    /// that it can save.
    saved_max: u64,
    saved: u64,
}

impl EventRateLimiter {
    pub(super) fn new(saved_max: u64) -> EventRateLimiter {
        EventRateLimiter {
            times: 0,
            since: Instant::now(),
            saved_max,
            saved: 0,
        }
    }

    /// Counts `times` events. Returns whether the events of this second exceed `times_max` plus the
    /// burst allowance.
    pub(super) fn exceeds(&mut self, times: usize, times_max: usize) -> bool {
        let now = Instant::now();
        let elapsed = now.duration_since(self.since);
        if elapsed > SECOND {
            self.times = 0;
            self.since = now;
            self.saved = (elapsed.as_secs() - 1).min(self.saved_max);
        }
        self.times += times;
        self.times > times_max * (1 + self.saved as usize)
    }
}

/// Rate limit for pings. Some clients measure the round-trip time with a ping each time that they
/// receive something. So a ping does not count as too early if the server has sent a response since
/// the previous ping.
pub(crate) struct PingRateLimiter {
    /// Shortest allowed interval between two pings.
    every: Duration,
    last: Option<Instant>,
    early: usize,
    /// Whether any part of a response was sent to the client since its last ping.
    pub(crate) has_sent: bool,
}

impl PingRateLimiter {
    pub(super) fn new(every: Duration) -> PingRateLimiter {
        PingRateLimiter {
            every,
            last: None,
            early: 0,
            has_sent: false,
        }
    }

    pub(super) fn count(&mut self) {
        let now = Instant::now();
        let early = !self.has_sent
            && self
                .last
                .is_some_and(|last| now.duration_since(last) < self.every);
        self.early = if early { self.early + 1 } else { 0 };
        self.last = Some(now);
        self.has_sent = false;
    }

    pub(super) fn are_too_many(&self) -> bool {
        self.early > EARLY_MAX
    }
}

/// The ping with which gRPC's Go client estimates the bandwidth-delay product (BDP). The client
/// sends one as soon as it receives data and its last one is answered, so prompt answers would
/// double the messages of small calls. The answer is therefore held back. No call waits for it, and
/// keepalive pings have another payload.
#[derive(Default)]
pub(crate) struct BandwidthPing {
    /// When the answer that is held back is due.
    pub(crate) due: Option<Instant>,
    /// Bytes of responses that were sent since the last answer.
    pub(crate) sent_bytes: usize,
}

impl BandwidthPing {
    /// The whole frame of the ping. `h2` does not get it, because it would answer at once.
    pub(super) const PING: [u8; 17] = [0, 0, 8, 6, 0, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];
    /// The same frame with the flag ACK.
    const ANSWER: [u8; 17] = [0, 0, 8, 6, 1, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];

    pub(super) fn hold(&mut self) {
        self.due = Some(Instant::now() + HOLD_MAX);
    }

    /// Writes the answer that is held back, if there is one.
    pub(crate) fn answer(&mut self, out: &mut Vec<u8>) {
        if self.due.take().is_some() {
            out.extend(Self::ANSWER);
            self.sent_bytes = 0;
        }
    }

    pub(super) fn answer_if_much_was_sent(&mut self, out: &mut Vec<u8>) {
        if self.sent_bytes >= HOLD_BYTES_MAX {
            self.answer(out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_time_slice_ends_soon_after_a_slow_call() {
        for quick in [0, 1, 5, 1000] {
            let mut time_slice = TimeSlice::begin();
            (0..quick).for_each(|_| time_slice.count_step());
            assert!(!time_slice.is_time_up());
            tokio::time::advance(ROUND_MAX).await;
            (0..CLOCK_STEPS_MAX.min(quick + 1)).for_each(|_| time_slice.count_step());
            assert!(time_slice.is_time_up(), "after {quick} quick steps");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_limit_resets_after_a_second() {
        let mut rate = EventRateLimiter::new(0);
        assert!((0..10).all(|_| !rate.exceeds(1, 10)));
        assert!(rate.exceeds(1, 10));
        tokio::time::advance(2 * SECOND).await;
        assert!(!rate.exceeds(1, 10));
    }

    /// The allowance is needed because, after a stall, the process reads the calls of several
    /// seconds at once.
    #[tokio::test(start_paused = true)]
    async fn idle_seconds_give_a_limited_burst_allowance() {
        let mut rate = EventRateLimiter::new(3);
        tokio::time::advance(60 * SECOND).await;
        assert!((0..40).all(|_| !rate.exceeds(1, 10)));
        assert!(rate.exceeds(1, 10));
    }
}
