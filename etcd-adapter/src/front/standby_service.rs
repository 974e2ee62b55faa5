//! Forwarded clients: clients of other machines, which this adapter serves as their standby adapter during a failover.

use std::sync::Arc;

use async_trait::async_trait;
use journal_service::metrics::Page;
use parking_lot::Mutex;
use proto::{Position, Trouble};

use super::pages::{Check, HealthSource};
use crate::api::Shared;
use crate::failover::tunnel::{Answer, Host, TunnelRequest};
use crate::process::drain::Drain;

/// This adapter in its role as standby adapter. Cheap to clone.
#[derive(Clone)]
pub struct StandbyService {
    ourselves: TunnelRequest,
    shared: Arc<Shared>,
    /// The drain of this adapter's own clients. When it begins, the forwarded clients are drained, too.
    own: Arc<Mutex<Drain>>,
}

impl StandbyService {
    pub fn new(journal: u64, shared: Arc<Shared>, own: Arc<Mutex<Drain>>) -> StandbyService {
        StandbyService { ourselves: TunnelRequest::by(&shared.config.name, journal), shared, own }
    }

    /// The drain state for the next forwarded client.
    pub fn drain(&self) -> Drain {
        self.own.lock().for_one_connection()
    }
}

impl Host for StandbyService {
    fn answer(&self, request: TunnelRequest) -> Answer {
        let serves = !self.own.lock().leaving().is_cancelled()
            && self.shared.replica.is_ready()
            && !self.shared.replica.is_learner();
        if request.journal != self.ourselves.journal {
            Answer::OtherJournal
        } else if request == self.ourselves {
            Answer::Itself
        } else if serves {
            Answer::Ready
        } else {
            Answer::NotReady
        }
    }

    fn applied(&self) -> Position {
        self.shared.replica.view.applied()
    }
}

/// Answers the health checks and scrapes that arrive through a tunnel. Their sender is asking about the adapter that
/// failed over, so all checks fail, whatever the health of this standby adapter. The string is this standby adapter's
/// name, for the error message.
pub struct TunnelPages(pub String);

#[async_trait]
impl HealthSource for TunnelPages {
    async fn check(&self, _: Check) -> Result<(), String> {
        Err(format!("{}: this adapter cannot serve: its clients are served by {}", Trouble::FAILED_OVER, self.0))
    }

    fn metrics(&self, _: &mut Page, _: bool) {}

    fn hash(&self) -> String {
        "null".into()
    }
}
