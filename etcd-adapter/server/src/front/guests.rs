//! Failback: drains the connections of clients that failed over to this adapter (*guests*), so that
//! they reconnect to their local one.
//!
//! Each machine's hosts file resolves [`SHARED_NAME`] to loopback first, and then to the other
//! machines. A client of that name moves to the next address if its local port refuses connections,
//! and stays there as long as the connection lasts. So this adapter drains a remote connection to
//! that name after a while, and the client tries loopback again (ADR 53).

use std::time::Duration;

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::connection::{AcceptedStream, ConnectionSecurity};
use crate::drain::Drain;

/// `journal certificates` puts the same name into the adapters' certificates.
pub const SHARED_NAME: &str = "storage.internal";

/// Whether a connection comes from another machine.
pub(super) fn is_remote(stream: &AcceptedStream) -> bool {
    let AcceptedStream::Tcp(stream) = stream else {
        return false;
    };
    let ends = stream.peer_addr().ok().zip(stream.local_addr().ok());
    ends.is_some_and(|(peer, own)| peer.ip() != own.ip())
}

pub(super) fn has_shared_name(security: &ConnectionSecurity) -> bool {
    security.server_name.as_deref() == Some(SHARED_NAME)
}

/// Begins the drain of a guest's connection after `stay`, unless the result is dropped before.
pub(super) fn send_home(drain: Drain, stay: Duration) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        sleep(stay).await;
        drain.begin();
    }))
}
