//! An open loop of puts and gets on one server of etcd's API, for the figures about faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use local_cluster::Server;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// A request that has no answer this long after the gap counts as failed. etcd fails such writes
/// after seven seconds.
const STRAGGLERS: Duration = Duration::from_secs(2);

/// The key that the load writes and reads.
pub const KEY: &str = "load";

/// Puts and linearizable gets at a fixed rate on one connection, whether or not they are answered.
pub struct Load {
    requests: Arc<Mutex<Vec<Request>>>,
    stop: CancellationToken,
    sender: JoinHandle<JoinSet<()>>,
}

struct Request {
    is_put: bool,
    sent: Instant,
    succeeded: Option<Instant>,
}

pub struct Answers {
    /// The longest time without a successful put, or without a successful get.
    pub gap: Duration,
    pub failed: usize,
}

/// What became of the puts of a load.
pub struct Writes {
    pub sent: usize,
    pub in_time: usize,
    /// The longest time without a successful put.
    pub gap: Duration,
}

impl Load {
    /// Sends `rate` puts and `rate` gets a second.
    pub fn start(server: &Server, rate: u32) -> Load {
        let requests = Arc::<Mutex<Vec<Request>>>::default();
        let stop = CancellationToken::new();
        let client = server.client();
        let sent = requests.clone();
        let stopped = stop.clone();
        let has_failed = Arc::new(AtomicBool::new(false));
        let sender = tokio::spawn(async move {
            let mut ticks = interval(Duration::from_secs(1) / (2 * rate));
            let mut calls = JoinSet::new();
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            while stopped.run_until_cancelled(ticks.tick()).await.is_some() {
                let sent = sent.clone();
                let has_failed = has_failed.clone();
                let mut client = client.clone();
                let number = calls.len();
                let is_put = number.is_multiple_of(2);
                sent.lock().push(Request {
                    is_put,
                    sent: Instant::now(),
                    succeeded: None,
                });
                calls.spawn(async move {
                    let answer = if is_put {
                        client.put(KEY, "v").await.map(drop)
                    } else {
                        client.get(KEY).await.map(drop)
                    };
                    match answer {
                        Ok(()) => sent.lock()[number].succeeded = Some(Instant::now()),
                        // One fault can fail thousands of requests, so the others are only counted.
                        Err(error) if !has_failed.swap(true, Ordering::Relaxed) => {
                            eprintln!("    the first failed request of a load: {error}");
                        }
                        Err(_) => {}
                    }
                });
            }
            calls
        });
        Load {
            requests,
            stop,
            sender,
        }
    }

    /// Ends the load now, and counts the puts since `began` that succeed within `limit`.
    pub async fn writes(self, began: Instant, limit: Duration) -> anyhow::Result<Writes> {
        let ended = Instant::now();
        self.stop.cancel();
        let _ = timeout(limit, self.sender.await?.join_all()).await;
        let requests = self.requests.lock();
        let puts = || requests.iter().filter(|it| it.is_put && it.sent >= began);
        let is_in_time = |put: &&Request| put.succeeded.is_some_and(|at| at - put.sent <= limit);
        let successes = puts().filter_map(|put| put.succeeded);
        let mut times: Vec<_> = successes.filter(|at| *at < ended).collect();
        times.extend([began, ended]);
        times.sort();
        let gap = times.windows(2).map(|two| two[1] - two[0]).max();
        Ok(Writes {
            sent: puts().count(),
            in_time: puts().filter(is_in_time).count(),
            gap: gap.unwrap_or_default(),
        })
    }

    /// Ends the load soon after it has recovered from a fault that took effect between these two
    /// times.
    pub async fn end(self, began: Instant, injected: Instant) -> anyhow::Result<Answers> {
        let first_success = |is_put: bool| {
            let requests = self.requests.lock();
            requests
                .iter()
                .filter(|it| it.is_put == is_put && it.sent > injected)
                .filter_map(|it| it.succeeded)
                .min()
        };
        while first_success(true).is_none() || first_success(false).is_none() {
            ensure!(
                injected.elapsed() < Duration::from_secs(30),
                "no request succeeds after the fault"
            );
            sleep(Duration::from_millis(20)).await;
        }
        sleep(Duration::from_millis(200)).await;
        self.stop.cancel();
        let _ = timeout(STRAGGLERS, self.sender.await?.join_all()).await;
        let requests = self.requests.lock();
        let gap = |is_put: bool| {
            let mut times: Vec<_> = requests
                .iter()
                .filter(|it| it.is_put == is_put)
                .filter_map(|it| it.succeeded)
                .collect();
            times.sort();
            times
                .windows(2)
                .filter(|two| two[1] > began)
                .map(|two| two[1] - two[0])
                .max()
                .unwrap_or_default()
        };
        let failed = requests.iter().filter(|it| it.succeeded.is_none());
        Ok(Answers {
            gap: gap(true).max(gap(false)),
            failed: failed.count(),
        })
    }
}
