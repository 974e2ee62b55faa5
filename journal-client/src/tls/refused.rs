//! Logs connections that failed their TLS handshake, with address and reason. The log has a rate
//! limit, because a misconfigured client retries forever.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Each address is logged at most once in this interval.
const INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of addresses logged in one interval, so that a network scan cannot fill the log.
const ADDRESSES_MAX: usize = 32;

/// One instance per process, because all listeners write to the same log.
static RECENT: Mutex<Recent> = Mutex::new(Recent {
    since: None,
    addresses: BTreeSet::new(),
    unlogged: 0,
});

#[derive(Debug, Default)]
struct Recent {
    since: Option<Instant>,
    addresses: BTreeSet<Option<IpAddr>>,
    /// Number of failures that the rate limit has suppressed since the last log line.
    unlogged: u64,
}

impl Recent {
    /// Whether to log a failure of this address. If so, returns the number of failures suppressed
    /// since the last line.
    fn admit(&mut self, address: Option<IpAddr>, now: Instant) -> Option<u64> {
        if self
            .since
            .is_none_or(|since| now.duration_since(since) >= INTERVAL)
        {
            self.since = Some(now);
            self.addresses.clear();
        }
        if self.addresses.len() < ADDRESSES_MAX && self.addresses.insert(address) {
            return Some(std::mem::take(&mut self.unlogged));
        }
        self.unlogged += 1;
        None
    }
}

/// Logs a failed handshake. `address` is the client's, if the connection has one.
pub fn log_refused(address: Option<IpAddr>, error: &(dyn Error + Send + Sync + 'static)) {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    if matches!(
        kind,
        Some(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)
    ) {
        // The client only hung up. That deserves no warning, because load balancers probe a port by
        // opening a connection and closing it again.
        return tracing::debug!("a connection ended in its TLS handshake: {error}");
    }
    if let Some(others) = RECENT.lock().admit(address, Instant::now()) {
        let address = address.map_or_else(|| "unknown".to_owned(), |address| address.to_string());
        tracing::warn!(address, others, "TLS connection refused: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_logged_once_per_interval() {
        let mut recent = Recent::default();
        let start = Instant::now();
        let address = |last: u8| Some(IpAddr::from([10, 0, 0, last]));
        assert_eq!(recent.admit(address(1), start), Some(0));
        assert_eq!(
            (
                recent.admit(address(1), start),
                recent.admit(address(1), start)
            ),
            (None, None)
        );
        assert_eq!(recent.admit(address(2), start), Some(2));
        let logged = (3..=255)
            .filter(|last| recent.admit(address(*last), start).is_some())
            .count();
        assert_eq!(logged, ADDRESSES_MAX - 2);
        assert!(
            recent
                .admit(address(1), start + INTERVAL)
                .is_some_and(|others| others > 0)
        );
    }
}
