//! Compares the first line of each server's status with what clients get.
//!
//! A status lies if it says that writes work while no write succeeds for ten seconds around that
//! moment, or that they have stopped while its server answers every write promptly. A slow machine
//! must not look like a lie. So a claim is judged only if clients have tried throughout, a slow
//! success counts as a success, and the server's next status must lie, too.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use parking_lot::Mutex;
use proto::etcd::LeaseGrantRequest;
use proto::etcd::lease_client::LeaseClient;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::EndedPut;
use crate::server::Server;

/// The pause between two requests for a server's status.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// A claim is compared with the writes of this time before and after it.
const AROUND: Duration = Duration::from_secs(5);
/// Clients have tried throughout if they never paused for longer than this.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A write that takes longer than this has met a fault, so a status may say that writes had stopped.
const PROMPT: Duration = Duration::from_secs(1);
/// A write that succeeds within this time was only slow.
const SLOW_MAX: Duration = Duration::from_secs(20);
/// The pause between two writes of [`StatusWatch::with_own_clients`].
const GRANT_EVERY: Duration = Duration::from_millis(400);

/// The first line of one status.
#[derive(Debug, Clone)]
struct Claim {
    server: String,
    /// From the request to the answer.
    time: Range<Instant>,
    sentence: String,
}

impl Claim {
    fn window(&self) -> Range<Instant> {
        self.time.start - AROUND..self.time.end + AROUND
    }

    /// `writes` are in the order of sending.
    fn is_lie(&self, writes: &[EndedPut]) -> bool {
        let window = self.window();
        let overlaps = |it: &&EndedPut| it.sent < window.end && it.ended > window.start;
        let around = || writes.iter().filter(overlaps);
        let own = || around().filter(|it| it.server == self.server);
        let mut covered = window.start;
        for write in own() {
            if write.sent <= covered + PAUSE_MAX {
                covered = covered.max(write.ended);
            }
        }
        if covered + PAUSE_MAX < window.end {
            return false;
        }
        let took = |it: &EndedPut| it.ended - it.sent;
        let sentence = &self.sentence;
        if sentence.starts_with("Writes work") || sentence.starts_with("All is well") {
            let is_in_time = |it: &EndedPut| it.ended < window.end || took(it) < SLOW_MAX;
            !around().any(|it| it.is_acknowledged && is_in_time(it))
        } else {
            sentence.contains("have stopped")
                && own().all(|it| it.is_acknowledged && took(it) < PROMPT)
        }
    }
}

/// Keeps asking servers for their status. Dropping it stops that.
pub struct StatusWatch {
    /// The claims that are not judged yet.
    claims: Arc<Mutex<Vec<Claim>>>,
    /// Whether the last judged claim of each server was a lie.
    has_lied: Mutex<BTreeMap<String, bool>>,
    /// The writes of its own clients. One that is in flight has ended when it was sent.
    grants: Arc<Mutex<Vec<EndedPut>>>,
    tasks: JoinSet<()>,
}

impl StatusWatch {
    pub(super) fn start(servers: &[Server]) -> StatusWatch {
        let claims = Arc::new(Mutex::new(Vec::new()));
        let asking = servers.iter().map(|it| ask(it.clone(), claims.clone()));
        StatusWatch {
            tasks: asking.collect(),
            claims,
            has_lied: Mutex::default(),
            grants: Arc::default(),
        }
    }

    /// For a run without a [`Recorder`](super::Recorder). The clients grant leases, because those are
    /// writes that change no revision, so they disturb no model of the keys.
    pub fn with_own_clients(servers: &[Server]) -> StatusWatch {
        let mut watch = StatusWatch::start(servers);
        for server in servers {
            let granting = grant(server.clone(), watch.grants.clone());
            watch.tasks.spawn(granting);
        }
        watch
    }

    /// Fails if a status has contradicted the clients of [`StatusWatch::with_own_clients`].
    pub fn check(&self) -> anyhow::Result<()> {
        self.compare(&self.grants.lock())
    }

    /// Whether a claim has been judged. A status that cannot be read would otherwise always pass.
    pub(super) fn has_judged(&self) -> bool {
        !self.has_lied.lock().is_empty()
    }

    /// Judges the claims around which all `writes` have ended.
    pub(super) fn compare(&self, writes: &[EndedPut]) -> anyhow::Result<()> {
        let in_flight = writes.iter().find(|it| it.ended == it.sent);
        let known_until = in_flight.map_or_else(Instant::now, |it| it.sent);
        let mut claims = self.claims.lock();
        let mut has_lied = self.has_lied.lock();
        for claim in claims.extract_if(.., |it| it.window().end < known_until) {
            let is_lie = claim.is_lie(writes);
            let was_lie = has_lied.insert(claim.server.clone(), is_lie) == Some(true);
            ensure!(
                !(is_lie && was_lie),
                "{:.0?} ago, the status of {} contradicted its clients: {}",
                claim.time.end.elapsed(),
                claim.server,
                claim.sentence
            );
        }
        Ok(())
    }
}

/// A server that is down, or runs stock etcd, claims nothing.
async fn ask(server: Server, claims: Arc<Mutex<Vec<Claim>>>) {
    loop {
        let asked = Instant::now();
        if let Ok(page) = server.page("/status.json").await
            && let Ok(status) = serde_json::from_str::<serde_json::Value>(&page.body)
            && let Some(sentence) = status["verdict"]["sentence"].as_str()
        {
            claims.lock().push(Claim {
                server: server.name().into(),
                time: asked..Instant::now(),
                sentence: sentence.into(),
            });
        }
        sleep(ASK_EVERY).await;
    }
}

async fn grant(server: Server, grants: Arc<Mutex<Vec<EndedPut>>>) {
    let mut leases = LeaseClient::new(server.channel());
    loop {
        let number = {
            let mut grants = grants.lock();
            let sent = Instant::now();
            grants.push(EndedPut {
                server: server.name().into(),
                sent,
                ended: sent,
                is_acknowledged: false,
            });
            grants.len() - 1
        };
        let request = LeaseGrantRequest { ttl: 5, id: 0 };
        let answer = timeout(SLOW_MAX, leases.lease_grant(request)).await;
        {
            let grant = &mut grants.lock()[number];
            grant.ended = Instant::now();
            grant.is_acknowledged = matches!(answer, Ok(Ok(_)));
        }
        sleep(GRANT_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_a_lie_only_if_clients_prove_it() {
        let start = Instant::now();
        // Puts through one server, without a pause, in the first `seconds`. The claim is at 30 s.
        let puts = |server: &str, took_ms: u64, seconds: u64, is_acknowledged| {
            let put = |ms| EndedPut {
                server: server.into(),
                sent: start + Duration::from_millis(ms),
                ended: start + Duration::from_millis(ms + took_ms),
                is_acknowledged,
            };
            Vec::from_iter((0..seconds * 1000).step_by(took_ms as usize).map(put))
        };
        let mut elsewhere = puts("a", 100, 60, false);
        elsewhere.extend(puts("b", 100, 60, true));
        // Whether "work" and "stopped" are lies.
        let table = [
            ("all fail", puts("a", 100, 60, false), true, false),
            ("one hangs", puts("a", 60_000, 60, true), true, false),
            ("all succeed", puts("a", 100, 60, true), false, true),
            ("all are slow", puts("a", 18_000, 60, true), false, false),
            ("clients pause", puts("a", 100, 28, false), false, false),
            ("another server works", elsewhere, false, false),
        ];
        for (story, puts, work, stopped) in table {
            let at = start + Duration::from_secs(30);
            let is_lie = |sentence: &str| {
                let claim = Claim {
                    server: "a".into(),
                    time: at..at,
                    sentence: sentence.into(),
                };
                claim.is_lie(&puts)
            };
            assert_eq!(is_lie("All is well."), work, "{story}");
            assert_eq!(is_lie("Writes work, but a"), work, "{story}");
            assert_eq!(is_lie("Writes have stopped: a"), stopped, "{story}");
            assert!(!is_lie("It is unknown whether writes work: a"), "{story}");
        }
    }
}
