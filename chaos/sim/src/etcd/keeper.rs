//! A keeper is a client that holds one lease and renews it at any adapter that answers. The lease
//! must survive all faults of the journal. (This is not the keeper thread of `journal-log`.)

use std::time::Duration;

use rand::RngExt;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::client::{Client, key};
use super::history::Outcome;

/// The TTL of a keeper's lease in seconds. It is long enough for a keeper to try every adapter once
/// or twice before the lease expires.
const TTL: i64 = 15;
/// Timeout after which a keeper tries another adapter.
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
const INTERVAL: Duration = Duration::from_millis(800);
/// Keeper `n` attaches its lease to the key with the number `FIRST_KEY + n`.
const FIRST_KEY: u64 = 900;

pub async fn keep(client: Client, number: u64, stop: CancellationToken) {
    keep_at(client, number, TTL, INTERVAL, stop).await;
}

/// Like `keep`, but renews eight times as often. Use it for a lease with a short TTL.
pub async fn keep_eagerly(client: Client, number: u64, ttl: i64, stop: CancellationToken) {
    keep_at(client, number, ttl, INTERVAL / 8, stop).await;
}

async fn keep_at(
    mut client: Client,
    number: u64,
    ttl: i64,
    interval: Duration,
    stop: CancellationToken,
) {
    let lease = loop {
        if stop.is_cancelled() {
            return;
        }
        if let Some(lease) = client.grant(ttl).await {
            break lease;
        }
        sleep(CALL_TIMEOUT).await;
    };
    client.history.record_kept_lease(lease);
    client.put(key(FIRST_KEY + number), lease).await;
    while !stop.is_cancelled() {
        sleep(interval.mul_f64(client.rng.random_range(0.2..1.0))).await;
        let first = client.rng.random_range(0..client.endpoints.len());
        client.use_endpoint(first);
        for attempt in 0..client.endpoints.len() {
            match timeout(CALL_TIMEOUT, client.keep_alive(lease)).await {
                Ok(Outcome::KeptAlive { ttl: 0, .. }) => {
                    client
                        .history
                        .violated(format!("lease {lease} ended although it was kept alive"));
                    return;
                }
                Ok(Outcome::KeptAlive { .. }) => break,
                _ => client.use_endpoint((first + attempt + 1) % client.endpoints.len()),
            }
        }
    }
}
