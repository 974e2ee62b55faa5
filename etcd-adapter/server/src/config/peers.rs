//! The settings for peers, and the one rule that says through which peer URLs clients may be
//! forwarded.

use std::net::IpAddr;
use std::path::Path;

use journal_client::tls::{ServerTlsFiles, ServerTlsOptions};

use super::tls::{self, SelfSignedCertificate};
use super::values::{self, AddressExposure};
use super::{GivenValues, JournalSource, Url};

/// The adapters on other machines. Each is a standby adapter for the clients of the others.
#[derive(Debug, Clone, PartialEq)]
pub struct PeerConfig {
    /// Where this adapter accepts forwarded clients.
    pub listen: Vec<Url>,
    /// The URLs of `--listen-peer-urls` at which this adapter does not listen, each with the
    /// reason.
    pub closed: Vec<(Url, UnsafePeerReason)>,
    /// TLS between adapters, in both directions. Without `clients`, it authenticates neither side.
    pub tls: Option<ServerTlsFiles>,
    /// The certificate of `--peer-auto-tls`.
    pub self_signed: Option<SelfSignedCertificate>,
    /// Peer URLs from `--initial-cluster`. They are used to find the other adapters until the
    /// journal has been read.
    pub known: Vec<Url>,
    /// The address from which connections to peers leave. `None`: the kernel chooses it.
    pub local_address: Option<IpAddr>,
    /// How far a peer that is not authenticated may be, or why there may be none.
    open: Result<AddressExposure, UnsafePeerReason>,
}

/// Why a peer that is not authenticated must neither send nor receive clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnsafePeerReason {
    #[error(
        "the peer URL is not authenticated, and clients use TLS: use https with --peer-trusted-ca-file"
    )]
    ClientsUseTls,
    #[error(
        "the peer URL is not authenticated, and users must log in: use https with --peer-trusted-ca-file"
    )]
    HasUsers,
    #[error(
        "the peer URL is not authenticated, although a flag demands it: use https with --peer-trusted-ca-file"
    )]
    Demanded,
    #[error(
        "the peer URL is not authenticated, and more can reach it than the client URLs: use https with \
         --peer-trusted-ca-file"
    )]
    Farther,
}

impl PeerConfig {
    /// Whether both ends of a connection to this peer URL prove their identity.
    pub fn authenticates(&self, url: &Url) -> bool {
        url.tls && self.tls.as_ref().is_some_and(|tls| tls.clients.is_some())
    }

    /// Checks that clients may be forwarded through this peer URL, in either direction. A program
    /// that connects to a peer port is served as a client, and a program that listens on one sees
    /// and answers the forwarded clients. So an unauthenticated peer is allowed only if clients
    /// have no protection either: no TLS, no users, and a client URL that is as easy to reach.
    pub fn check(&self, url: &Url, has_users: bool) -> Result<(), UnsafePeerReason> {
        match self.open {
            _ if self.authenticates(url) => Ok(()),
            Err(why) => Err(why),
            Ok(_) if has_users => Err(UnsafePeerReason::HasUsers),
            Ok(reach) if url.reach() > reach => Err(UnsafePeerReason::Farther),
            Ok(_) => Ok(()),
        }
    }

    /// Relaxes the rule for a member, whose node listens at the same URLs. A program that reaches
    /// that node can read and write all data anyway, so only clients that prove their identity are
    /// kept from unauthenticated peers.
    pub fn share_with_node(&mut self, clients_have_certificates: bool) {
        // The peers of a member are members and nodes, and are checked as etcd checks them.
        self.tls
            .iter_mut()
            .flat_map(|tls| &mut tls.clients)
            .for_each(|clients| clients.role = None);
        self.open = if clients_have_certificates {
            Err(UnsafePeerReason::ClientsUseTls)
        } else {
            Ok(AddressExposure::Network)
        };
        let closed = std::mem::take(&mut self.closed)
            .into_iter()
            .map(|(url, _)| url);
        let urls = std::mem::take(&mut self.listen)
            .into_iter()
            .chain(closed)
            .collect();
        self.listen_where_safe(urls);
    }

    fn listen_where_safe(&mut self, urls: Vec<Url>) {
        for url in urls {
            // Users can be enabled at any time, so the peer port checks for them with each tunnel.
            match self.check(&url, false) {
                Ok(()) => self.listen.push(url),
                Err(why) => self.closed.push((url, why)),
            }
        }
    }
}

/// The other settings that those for peers depend on.
pub struct PeerConfigContext<'a> {
    pub name: &'a str,
    pub data_dir: &'a Path,
    pub source: &'a JournalSource,
    pub clients: &'a [Url],
    pub options: ServerTlsOptions,
    pub local_address: Option<IpAddr>,
}

pub fn build(g: &mut GivenValues, context: PeerConfigContext<'_>) -> PeerConfig {
    let PeerConfigContext {
        name,
        data_dir,
        source,
        clients,
        options,
        local_address,
    } = context;
    let mut urls = g.list("listen-peer-urls", values::url);
    if matches!(source, JournalSource::Ephemeral) && !urls.is_empty() {
        urls.clear();
        g.ignored
            .push("listen-peer-urls (an ephemeral journal has no other adapters)".into());
    }
    let self_signed = tls::self_signed(g, "peer-", &data_dir.join("fixtures/peer"), &urls);
    let tls = tls::build_peers(
        g,
        urls.iter().any(|url| url.tls),
        self_signed.as_ref(),
        options,
    );
    let demands = [
        "peer-trusted-ca-file",
        "peer-crl-file",
        "peer-cert-allowed-hostname",
        "peer-cert-allowed-cn",
    ];
    let is_demanded = g
        .get("peer-client-cert-auth", values::boolean)
        .unwrap_or(false)
        || demands.iter().any(|flag| g.text(flag).is_some());
    let open = if clients.iter().any(|url| url.tls) {
        Err(UnsafePeerReason::ClientsUseTls)
    } else if is_demanded {
        Err(UnsafePeerReason::Demanded)
    } else {
        clients
            .iter()
            .map(Url::reach)
            .max()
            .ok_or(UnsafePeerReason::Farther)
    };
    let members = g.list("initial-cluster", values::member);
    let known = members
        .into_iter()
        .filter(|(whose, _)| whose != name)
        .map(|(_, url)| url)
        .collect();
    let mut peers = PeerConfig {
        listen: Vec::new(),
        closed: Vec::new(),
        tls,
        self_signed,
        known,
        local_address,
        open,
    };
    peers.listen_where_safe(urls);
    peers
}
