//! openraft's runtime: tokio, with randomness that a simulation can seed, and with sleeps that suit
//! many groups in one process.
//!
//! Election timeouts are the only randomness of openraft. They are drawn from a thread-local
//! generator that is seeded once: from the operating system in production, and from the
//! simulation's seed in a simulation. The simulation runs every node on one thread, so one seed
//! decides everything.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::TokioRuntime;
use openraft::type_config::async_runtime::AsyncRuntime;
use rand::SeedableRng;
use rand::TryRng;
use rand::rngs::SmallRng;
use tokio::time::Instant;

use crate::config::TICK;

thread_local! {
    static IS_SEEDED: Cell<bool> = const { Cell::new(false) };
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Makes all randomness of Raft on this thread a function of `seed`. Also turns off `on_grid`,
/// which makes all Raft ticks on a thread coincide. Many simulated nodes share the thread, and they
/// must tick independently, as separate processes do.
pub fn seed_thread(seed: u64) {
    SEED.set(Some(seed));
    IS_SEEDED.set(true);
    GRID.set(Grid::Off);
}

/// A random number for the first entry of a term. It comes from the operating system, because a
/// machine that returns to a snapshot of its memory would repeat the numbers of a generator. A
/// simulation gets it from its seed.
pub(super) fn nonce() -> u64 {
    let from_system = if IS_SEEDED.get() {
        None
    } else {
        rand::rngs::SysRng.try_next_u64().ok()
    };
    from_system.unwrap_or_else(next_seed)
}

/// One step of SplitMix64: advances the thread's seed and returns a pseudo-random number.
pub(super) fn next_seed() -> u64 {
    let seed = SEED
        .get()
        .unwrap_or_else(rand::random)
        .wrapping_add(0x9e37_79b9_7f4a_7c15);
    SEED.set(Some(seed));
    let z = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A deadline that is at least this far ahead counts as a Raft tick, and is aligned by `on_grid`.
const TICK_MIN: Duration = Duration::from_millis(2);
/// A sleep that is shorter than this yields a few times before it uses a timer (see `Sleep`).
const BRIEF: Duration = Duration::from_micros(10);

#[derive(Clone, Copy)]
enum Grid {
    Unset,
    Since(Instant),
    Off,
}

thread_local! {
    static GRID: Cell<Grid> = const { Cell::new(Grid::Unset) };
}

/// Rounds `deadline` up to a grid of instants that are `TICK` apart. Without the grid, every group
/// would tick at its own random phase. With it the ticks coincide, so a process with many groups
/// wakes once for all of them, and sends their heartbeats in one write. The grid begins at its
/// first use, so that different nodes tick at different moments.
pub(super) fn on_grid(deadline: Instant) -> Instant {
    let began = match GRID.get() {
        Grid::Off => return deadline,
        Grid::Since(began) => began,
        Grid::Unset => {
            let now = Instant::now();
            GRID.set(Grid::Since(now));
            now
        }
    };
    let since = deadline.saturating_duration_since(began).as_micros() as u64;
    began + Duration::from_micros(since.next_multiple_of(TICK.as_micros() as u64))
}

/// A sleep that always lasts until its deadline. If it ended early, a caller that computes its next
/// deadline from the clock would spin.
///
/// A very short sleep first yields a few times, and uses a timer only if its deadline has still not
/// passed. It avoids the timer because openraft sleeps for a microsecond between two completed disk
/// writes, and a timer would stretch that sleep to a millisecond.
#[derive(Debug)]
pub enum Sleep {
    Timer(Pin<Box<tokio::time::Sleep>>),
    Brief { until: Instant, yields_left: u8 },
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            match &mut *self {
                Sleep::Timer(sleep) => return sleep.as_mut().poll(cx),
                Sleep::Brief { until, .. } if *until <= Instant::now() => return Poll::Ready(()),
                Sleep::Brief {
                    until,
                    yields_left: 0,
                } => *self = Sleep::Timer(Box::pin(tokio::time::sleep_until(*until))),
                Sleep::Brief { yields_left, .. } => {
                    *yields_left -= 1;
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
            }
        }
    }
}

/// openraft's instant does not expose the tokio instant inside it.
fn time_until(deadline: <TokioRuntime as AsyncRuntime>::Instant) -> Duration {
    openraft::Instant::saturating_duration_since(&deadline, openraft::Instant::now())
}

#[derive(Debug)]
pub struct RaftRuntime(TokioRuntime);

impl AsyncRuntime for RaftRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Sleep::Timer(Box::pin(tokio::time::sleep(duration)))
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let wait = time_until(deadline);
        let deadline = Instant::now() + wait;
        if wait < BRIEF {
            Sleep::Brief {
                until: deadline,
                yields_left: 16,
            }
        } else {
            Sleep::Timer(Box::pin(tokio::time::sleep_until(deadline)))
        }
    }

    fn timeout<R, F: Future<Output = R> + Send>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    /// A leader waits here for its next heartbeat.
    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        let wait = time_until(deadline);
        let deadline = Instant::now() + wait;
        if wait < TICK_MIN {
            tokio::time::timeout_at(deadline, future)
        } else {
            tokio::time::timeout_at(on_grid(deadline), future)
        }
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SmallRng::seed_from_u64(next_seed())
    }

    fn new(threads: usize) -> Self {
        RaftRuntime(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use openraft::Instant as _;

    use super::*;

    type TokioInstant = <TokioRuntime as AsyncRuntime>::Instant;

    /// If a sleep ended early, the task that drives Raft's ticks would ask for the same deadline
    /// again and again, until the clock reached it. A simulated clock does not advance while a task
    /// runs, so that task would spin for ever.
    #[tokio::test(start_paused = true)]
    async fn no_sleep_ends_before_its_deadline() {
        for wait in [
            0, 1, 9, 10, 500, 999, 1_000, 1_999, 2_000, 19_999, 20_000, 100_000,
        ] {
            let deadline = TokioInstant::now() + Duration::from_micros(wait);
            RaftRuntime::sleep_until(deadline).await;
            assert!(TokioInstant::now() >= deadline, "{wait} us");
        }
    }
}
