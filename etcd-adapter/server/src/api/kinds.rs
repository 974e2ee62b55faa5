//! Refuses reads and watches that belong in another kind's store. The state has the rules, and
//! apply enforces them for writes.

use std::time::Duration;

use etcd_replica::boot::progress::BootStep;
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::{CommandRefusal, MvccState};
use tokio::time::Instant;
use tonic::Status;

use super::{SharedApiState, status, status_of_refusal};
use crate::config::kind::address_of;

/// Requests for a moved kind are a trouble once they have gone on for this long, and until they
/// pause for this long. An API server renews its lease three times as often.
const WRONG_PORT_AFTER: Duration = Duration::from_secs(30);

impl SharedApiState {
    /// Checks a read against the store's markers and label.
    pub(super) fn check_place(
        &self,
        check: impl FnOnce(&MvccState) -> Result<(), CommandRefusal>,
    ) -> Result<(), Status> {
        let view = &self.replica.view;
        if !view.is_split() {
            return Ok(());
        }
        view.with_state(check).map_err(|refusal| match refusal {
            CommandRefusal::Moved(kind) => self.moved(kind),
            other => status_of_refusal(other),
        })
    }

    /// Whether clients keep asking for a moved kind, as an API server without the override does.
    pub fn has_misdirected_clients(&self) -> bool {
        self.misdirected_since()
            .is_some_and(|first| first.elapsed() >= WRONG_PORT_AFTER)
    }

    fn misdirected_since(&self) -> Option<Instant> {
        let (first, last) = (*self.misdirected.lock())?;
        (last.elapsed() < WRONG_PORT_AFTER).then_some(first)
    }

    /// etcd's error for a timeout. A kind's adapter adds the reason if its journal has ended,
    /// because an API server may still have the override after a merge.
    pub(super) fn timed_out(&self) -> Status {
        let plain = Status::from(status::TIMEOUT);
        match self.progress.step() {
            BootStep::Refused(why) if self.config.kind().is_some() => {
                Status::new(plain.code(), format!("{}: {why}", plain.message()))
            }
            _ => plain,
        }
    }

    /// The error for a request for a moved kind. It names the port of the kind's adapter beside this
    /// one.
    pub(super) fn moved(&self, kind: ObjectKind) -> Status {
        let now = Instant::now();
        let first = self.misdirected_since().unwrap_or(now);
        *self.misdirected.lock() = Some((first, now));
        let port_of = |main: &String| {
            let address = address_of(main, kind)?;
            let (_, port) = address.rsplit_once(':')?;
            port.parse::<u16>().ok().filter(|port| *port != 0)
        };
        match self.config.client_urls.iter().find_map(port_of) {
            Some(port) => status::moved_to(kind, port),
            None => status_of_refusal(CommandRefusal::Moved(kind)),
        }
    }
}
