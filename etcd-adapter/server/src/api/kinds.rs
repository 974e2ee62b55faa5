//! Refuses reads and watches that belong in another kind's store. The state has the rules, and
//! apply enforces them for writes.

use etcd_replica::auth::Credentials;
use etcd_replica::config::kind::address_of;
use etcd_state::kind::Kind;
use etcd_state::mvcc::{Refusal, State};
use tonic::Status;

use super::{Shared, status, status_of_refusal};

impl Shared {
    /// Checks a read against the store's fences and label.
    ///
    /// Call it after the read, because a split may have put the fence and deleted the keys since an
    /// earlier check. Call it before the read as well, so that a refused list costs nothing.
    pub(super) fn check_place(
        &self,
        client: &Credentials,
        check: impl FnOnce(&State) -> Result<(), Refusal>,
    ) -> Result<(), Status> {
        let view = &self.replica.view;
        if client.passes_fence || !view.is_split() {
            return Ok(());
        }
        view.with_state(check).map_err(|refusal| match refusal {
            Refusal::Moved(kind) => self.moved(kind),
            other => status_of_refusal(other),
        })
    }

    /// The error for a request behind a fence. It names the port of the kind's adapter beside this
    /// one.
    pub(super) fn moved(&self, kind: Kind) -> Status {
        let port_of = |main: &String| {
            let address = address_of(main, kind)?;
            let (_, port) = address.rsplit_once(':')?;
            port.parse::<u16>().ok().filter(|port| *port != 0)
        };
        match self.config.client_urls.iter().find_map(port_of) {
            Some(port) => status::moved_to(kind, port),
            None => status_of_refusal(Refusal::Moved(kind)),
        }
    }
}
