//! Notifications to the service manager (systemd's `sd_notify`): starting, ready, stopping. A unit
//! of `Type=notify` waits for them.
//!
//! A server does not depend on their delivery. A notification that cannot be sent is logged.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::time::Duration;

/// Time between two requests for a longer start timeout. Each request asks for 60 more seconds, so
/// the timeout does not expire even if the next request is late.
pub const STARTING_EVERY: Duration = Duration::from_secs(10);
const STARTING: &str = "EXTEND_TIMEOUT_USEC=60000000";
/// How long sending a notification may block.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The socket on which the service manager listens, if there is one: a path, or `@` and an abstract
/// name.
pub struct ServiceManager(pub Option<String>);

impl ServiceManager {
    /// Awaits `start` and keeps extending the start timeout meanwhile, because a start, such as an
    /// adapter's replay of the journal, can take any length of time.
    pub async fn extend_timeout_during<T>(&self, start: impl Future<Output = T>) -> T {
        let mut start = pin!(start);
        loop {
            match tokio::time::timeout(STARTING_EVERY, &mut start).await {
                Ok(started) => return started,
                Err(_) => self.starting(),
            }
        }
    }

    /// Asks for a longer start timeout.
    pub fn starting(&self) {
        self.notify(STARTING);
    }

    pub fn ready(&self) {
        self.notify("READY=1");
    }

    pub fn stopping(&self) {
        self.notify("STOPPING=1");
    }

    fn notify(&self, what: &str) {
        let Some(socket) = &self.0 else { return };
        if let Err(error) = send(socket, what) {
            tracing::warn!("cannot send {what} to the service manager at {socket}: {error}");
        }
    }
}

fn send(socket: &str, what: &str) -> io::Result<()> {
    let address = match socket.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_write_timeout(Some(TIMEOUT))?;
    sender.send_to_addr(what.as_bytes(), &address).map(drop)
}
