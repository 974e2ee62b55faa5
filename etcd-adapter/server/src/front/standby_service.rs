//! Forwarded clients: clients of other machines, which this adapter serves as their standby adapter
//! during a failover.

use std::sync::Arc;

use async_trait::async_trait;
use journal_client::tls::is_valid_for;
use journal_service::metrics::MetricsPage;
use parking_lot::Mutex;
use proto::{BranchMark, Position, Trouble};
use rustls::pki_types::CertificateDer;

use super::pages::{HttpPageSource, NamedHealthCheck};
use crate::api::SharedApiState;
use crate::auth::Credentials;
use crate::config::{Url, url};
use crate::drain::Drain;
use crate::tunnel::{StandbyAnswer, StandbyTunnelRequest, TunnelServingAdapter};

/// This adapter in its role as standby adapter. Cheap to clone.
#[derive(Clone)]
pub struct ForwardedClientService {
    ourselves: StandbyTunnelRequest,
    shared: Arc<SharedApiState>,
    /// The drain of this adapter's own clients. When it begins, the forwarded clients are drained,
    /// too.
    own: Arc<Mutex<Drain>>,
    /// The verified certificate of the peer that this value serves.
    peer: Option<CertificateDer<'static>>,
}

impl ForwardedClientService {
    pub fn new(
        journal: u64,
        shared: Arc<SharedApiState>,
        own: Arc<Mutex<Drain>>,
    ) -> ForwardedClientService {
        ForwardedClientService {
            ourselves: StandbyTunnelRequest::by(&shared.config.name, journal),
            shared,
            own,
            peer: None,
        }
    }

    /// The service for one connection, whose other end has proved this certificate.
    pub fn for_peer(&self, peer: Option<CertificateDer<'static>>) -> ForwardedClientService {
        ForwardedClientService {
            peer,
            ..self.clone()
        }
    }

    /// Why the peer may not forward clients. `None` if it may.
    ///
    /// A peer with a certificate can act as any user. Clients may have certificates of the same
    /// authority and with the same usages, so the authority alone does not identify a peer. Unless
    /// the operator has listed the peers, the certificate must be valid for the host of a member's
    /// `https` peer URL. That gives its holder nothing new, because supervisors forward their
    /// clients to a server with such a certificate. Once there are users, only `root` can change a
    /// member's URLs.
    fn refusal(&self) -> Option<StandbyAnswer> {
        let peers = &self.shared.config.peers;
        let view = &self.shared.replica.view;
        let Some(certificate) = &self.peer else {
            return view
                .with_state(|state| state.auth().is_enabled())
                .then_some(StandbyAnswer::NotAuthenticated);
        };
        let rules = peers.tls.as_ref().and_then(|tls| tls.clients.as_ref());
        // The handshake has checked the lists.
        if rules.is_some_and(|rules| !rules.names.is_empty() || !rules.common_names.is_empty()) {
            return None;
        }
        let members: Vec<Url> = view.with_state(|state| {
            state
                .members()
                .flat_map(|member| &member.peer_urls)
                .filter_map(|text| url(text).ok())
                .collect()
        });
        let hosts: Vec<_> = members
            .iter()
            .chain(&peers.known)
            .filter(|url| url.tls)
            .filter_map(Url::host)
            .collect();
        (!is_valid_for(certificate, &hosts)).then_some(StandbyAnswer::NotMember)
    }

    /// The drain state for the next forwarded client.
    pub fn drain(&self) -> Drain {
        self.own.lock().for_one_connection()
    }
}

impl TunnelServingAdapter for ForwardedClientService {
    fn answer(&self, request: StandbyTunnelRequest) -> StandbyAnswer {
        let serves = !self.own.lock().leaving().is_cancelled()
            && self.shared.replica.is_ready()
            && !self.shared.replica.is_learner();
        let contradicts = |own: BranchMark| own.contradicts(&request.mark);
        if request.journal != self.ourselves.journal {
            StandbyAnswer::OtherJournal
        } else if request.adapter == self.ourselves.adapter {
            StandbyAnswer::Itself
        } else if let Some(refusal) = self.refusal() {
            refusal
        } else if self.shared.replica.mark().is_some_and(contradicts) {
            // The peer's adapter may not have met the fork yet, because it is down or starting.
            StandbyAnswer::OtherBranch
        } else if serves {
            StandbyAnswer::Ready
        } else {
            StandbyAnswer::NotReady
        }
    }

    fn applied(&self) -> Position {
        self.shared.replica.view.applied()
    }

    fn shown(&self) -> Position {
        self.shared.replica.view.shown_below()
    }
}

/// Answers the health checks and scrapes that arrive through a tunnel. Their sender is asking about
/// the adapter that failed over, so all checks fail, whatever the health of this standby adapter.
/// The string is this standby adapter's name, for the error message.
pub struct TunnelHealthSource(pub String);

#[async_trait]
impl HttpPageSource for TunnelHealthSource {
    async fn check(&self, _: NamedHealthCheck) -> Result<(), String> {
        Err(format!(
            "{}: this adapter cannot serve: its clients are served by {}",
            Trouble::FAILED_OVER,
            self.0
        ))
    }

    fn metrics(&self, _: &mut MetricsPage, _: bool) {}

    async fn hash(&self, _: &Credentials) -> Result<String, String> {
        self.check(NamedHealthCheck::DataCorruption)
            .await
            .map(|()| String::new())
    }

    async fn report(&self, client: &Credentials) -> Result<String, String> {
        self.hash(client).await
    }
}
