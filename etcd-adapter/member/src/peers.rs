//! Connections between members: how they are made, and which are admitted.
//!
//! Admission follows etcd: with `--peer-trusted-ca-file`, a peer needs a certificate of that
//! authority, with an allowed name, and valid for the address that it connects from. An admitted
//! peer may do everything. Without that flag, the peer port is open.
//!
//! These checks admit a tenant whose certificate comes from the same authority, as Kamaji's do. So
//! while authentication is enabled, a peer's certificate must also be valid for the host of a
//! member or a node, unless the operator has listed the peers. That gives its holder nothing new,
//! because this member would take it for that peer when it calls.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use async_trait::async_trait;
use etcd_replica::env::OwnClusterIdGetter;
use etcd_server::config::{self, SocketAddress, Url};
use etcd_server::front::connection::{
    AcceptedStream, ConnectionSecurity, ReloadingServerTls, admitted, certificates,
};
use etcd_server::front::passed;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use journal_client::resolver::{CachingResolver, HOSTS};
use journal_client::tls::{
    ReadAheadConnection, Reloading, ServerTlsFiles, TlsIdentity, is_valid_for, log_refused,
};
use journal_client::transport::Io;
use journal_client::{Connector, LONG_DEADLINE, TcpConnector};
use journal_server::identity::{self, NodeFile};
use proto::JournalId;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::UnixStream;
use tokio::time::timeout;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::directory::{MemberDirectory, MemberOrigin};
use super::settings::MemberSettings;

/// The tags of connections in the node's queue.
pub const PLAIN: u8 = 0;
pub const TLS: u8 = 1;
/// A scrape of the metrics, from the member's own adapter.
pub const METRICS: u8 = 2;

/// The protocol (ALPN) of connections to a node.
pub const NODE_PROTOCOL: &[u8] = b"h2";

/// The names of addresses (reverse DNS), for certificates with wildcards.
static NAMES: CachingResolver<String> = CachingResolver::new(|address| {
    let address: IpAddr = address.parse().map_err(io::Error::other)?;
    Ok(vec![dns_lookup::lookup_addr(&address)?])
});

/// This member's side of all connections with peers. As a [`Connector`], it connects to the nodes
/// of other members.
pub struct PeerConnector {
    own_url: Url,
    server: Option<Arc<ReloadingServerTls>>,
    client: Option<Arc<Reloading<ClientConfig, ServerTlsFiles>>>,
    checks_address: bool,
    /// Whether the operator has listed the peers' names.
    are_listed: bool,
    /// `ETCD_JOURNAL_ENDPOINTS`.
    standalone_nodes: Vec<String>,
    directory: MemberDirectory,
    to_nodes: TcpConnector,
    to_etcd: TcpConnector,
}

impl PeerConnector {
    pub fn new(settings: &MemberSettings) -> anyhow::Result<Arc<PeerConnector>> {
        PeerConnector::with(settings, TcpConnector::new(None, true)?)
    }

    /// For the switch, whose attempt is lost with a connection.
    pub fn patient(settings: &MemberSettings) -> anyhow::Result<Arc<PeerConnector>> {
        PeerConnector::with(settings, TcpConnector::new(None, true)?.patient())
    }

    fn with(
        settings: &MemberSettings,
        to_nodes: TcpConnector,
    ) -> anyhow::Result<Arc<PeerConnector>> {
        let local_address = settings.config.peers.local_address;
        let mut server = settings.config.peers.tls.clone();
        let mut client = settings.config.peers.tls.clone();
        let own =
            ["peer-client-cert-file", "peer-client-key-file"].map(|name| settings.given.text(name));
        if let ([Some(cert), Some(key)], Some(server), Some(client)) =
            (own, &mut server, &mut client)
        {
            client.identity = TlsIdentity {
                cert: cert.into(),
                key: key.into(),
            };
            // Only then can a peer have a certificate that is for clients only. Otherwise such
            // certificates stay out, because kubeadm issues those of clients from the same
            // authority.
            server
                .clients
                .iter_mut()
                .for_each(|clients| clients.servers_only = false);
        }
        let rules = server.as_ref().and_then(|tls| tls.clients.as_ref());
        Ok(Arc::new(PeerConnector {
            are_listed: rules
                .is_some_and(|rules| !rules.names.is_empty() || !rules.common_names.is_empty()),
            standalone_nodes: settings.journal_endpoints.clone(),
            own_url: settings.peer_url.clone(),
            server: certificates(server.as_ref())?,
            client: client
                .map(|tls| Reloading::new(tls, ServerTlsFiles::client_config))
                .transpose()?
                .map(Arc::new),
            checks_address: settings.checks_peer_address,
            directory: MemberDirectory::of(settings),
            to_nodes: to_nodes.with_local_address(local_address),
            to_etcd: TcpConnector::new(None, true)?
                .patient()
                .with_local_address(local_address),
        }))
    }

    /// Completes the TLS handshake of an accepted connection, if it `has_tls`. Logs why a peer is
    /// refused.
    pub async fn admit(
        self: &Arc<Self>,
        stream: AcceptedStream,
        has_tls: bool,
    ) -> io::Result<(Box<dyn Io>, ConnectionSecurity)> {
        if !has_tls {
            return Ok((stream.bare(), ConnectionSecurity::default()));
        }
        let address = stream.address();
        let server = self.server.clone().ok_or(io::ErrorKind::Unsupported)?;
        let (io, security) = admitted(stream, Some(server), false).await?;
        if let Some(certificate) = security.certificate.clone() {
            let checked = timeout(LONG_DEADLINE, self.check(certificate, address))
                .await
                .unwrap_or(Ok(Err("DNS does not resolve the peer's names in time")))?;
            checked
                .map_err(io::Error::other)
                .inspect_err(|error| log_refused(address, error))?;
        }
        Ok((io, security))
    }

    /// The checks of a peer's certificate that follow the handshake.
    async fn check(
        self: &Arc<Self>,
        certificate: CertificateDer<'static>,
        address: Option<IpAddr>,
    ) -> io::Result<Result<(), &'static str>> {
        if let Some(address) = address.filter(|_| self.checks_address)
            && !may_connect_from(&certificate, address).await
        {
            return Ok(Err(
                "the peer's certificate is not valid for the address that it comes from: check its names, and DNS",
            ));
        }
        let peers = self.clone();
        Ok(tokio::task::spawn_blocking(move || peers.check_not_tenant(&certificate)).await?)
    }

    /// Blocks for files.
    fn check_not_tenant(&self, certificate: &CertificateDer<'_>) -> Result<(), &'static str> {
        // The node of a member that has just joined may hold data before the adapter has read that
        // there are users.
        let has_joined = || {
            self.directory
                .record()
                .is_some_and(|record| record.origin == MemberOrigin::Joined)
        };
        if !self.are_listed
            && self.directory.has_users().unwrap_or_else(has_joined)
            && !is_valid_for(certificate, &self.hosts())
            && self.keeps_tenants_out()
        {
            return Err(
                "authentication is enabled, and the peer's certificate is not valid for the host of a member or \
                        a node: add the host to it, or set --peer-cert-allowed-cn",
            );
        }
        Ok(())
    }

    /// Whether the peer port can tell peers from tenants. Hosts cannot, if this member's own
    /// certificate for calls names none: the other members' certificates are then likely to be the
    /// same, and enabling authentication must not split the cluster. Blocks for files.
    pub fn keeps_tenants_out(&self) -> bool {
        let Some(tls) = self
            .client
            .as_ref()
            .map(|client| client.tls())
            .filter(|tls| tls.clients.is_some())
        else {
            return false;
        };
        let own = CertificateDer::from_pem_file(&tls.identity.cert).ok();
        self.are_listed || own.is_none_or(|own| is_valid_for(&own, &self.hosts()))
    }

    /// The hosts of all members and nodes that this member knows. The node's own list is not
    /// enough, because a node that was down must admit a leader that has joined meanwhile. The
    /// adapter learns of that one from the other nodes.
    fn hosts(&self) -> Vec<ServerName<'static>> {
        let file = self.directory.node_file().ok().flatten();
        let nodes = file
            .iter()
            .flat_map(nodes_in)
            .map(|node| node.address.clone());
        let addresses = nodes
            .chain(self.directory.peer_tls().into_keys())
            .chain(self.standalone_nodes.iter().cloned());
        let first = self
            .directory
            .record()
            .into_iter()
            .flat_map(|record| record.peers);
        let urls = addresses
            .map(|address| format!("https://{address}"))
            .chain(first);
        urls.filter_map(|url| config::url(&url).ok()?.host())
            .chain(self.own_url.host())
            .collect()
    }

    /// Connects to a peer port. Without a `protocol`, the connection reaches stock etcd, if that
    /// runs there.
    pub async fn open(&self, url: &Url, protocol: Option<&[u8]>) -> io::Result<Box<dyn Io>> {
        let tcp = match protocol {
            Some(_) => &self.to_nodes,
            None => &self.to_etcd,
        };
        let stream: Box<dyn Io> = match &url.place {
            SocketAddress::Tcp(address) => Box::new(tcp.connect_tcp(address).await?),
            SocketAddress::Unix(path) => Box::new(UnixStream::connect(path).await?),
        };
        self.secure(stream, url, protocol).await
    }

    /// Does the TLS handshake, if the URL asks for it.
    async fn secure(
        &self,
        stream: Box<dyn Io>,
        url: &Url,
        protocol: Option<&[u8]>,
    ) -> io::Result<Box<dyn Io>> {
        if !url.tls {
            return Ok(stream);
        }
        let tls = self
            .client
            .clone()
            .ok_or_else(|| io::Error::other("its URL needs TLS: set --peer-cert-file"))?;
        let host = url
            .host()
            .ok_or_else(|| io::Error::other("its URL has no valid host name"))?;
        let mut config = ClientConfig::clone(&*tls.for_connection().await);
        config.alpn_protocols = protocol.map(<[u8]>::to_vec).into_iter().collect();
        Ok(Box::new(
            tokio_rustls::TlsConnector::from(Arc::new(config))
                .connect(host, ReadAheadConnection::new(stream))
                .await?,
        ))
    }
}

#[async_trait]
impl Connector for PeerConnector {
    /// A node knows only addresses, and the members' schemes differ while an operator turns on TLS.
    /// So a member that has a certificate tries TLS first. It never falls back to plain text for a
    /// peer that is listed with TLS, because an attacker could then take that peer's place by
    /// failing the handshake. The member's own URL decides only for a peer that is not listed yet,
    /// because it comes from a flag that etcd ignores, and may be outdated.
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        let scheme = self
            .own_url
            .text
            .split_once("://")
            .map_or("http", |(scheme, _)| scheme.trim_end_matches('s'));
        let url = |tls: &str| {
            config::url(&format!("{scheme}{tls}://{address}")).map_err(io::Error::other)
        };
        let directory = self.directory.clone();
        let listed = tokio::task::spawn_blocking(move || directory.peer_tls()).await?;
        let needs_tls = listed.get(address).copied().unwrap_or(self.own_url.tls);
        if needs_tls || self.client.is_some() {
            let secured = self.open(&url("s")?, Some(NODE_PROTOCOL)).await;
            if secured.is_ok() || needs_tls {
                return secured;
            }
        }
        self.open(&url("")?, Some(NODE_PROTOCOL)).await
    }
}

/// Connects to all nodes. The member's own node is reached by a socket pair, without TLS, so that a
/// single member survives a changed address or an expired peer certificate, as etcd does.
pub struct NodeConnector {
    pub peers: Arc<PeerConnector>,
    /// The queue of connections to the own node.
    pub own: OwnedFd,
    /// The configured address of the own node.
    pub address: String,
    pub directory: MemberDirectory,
}

#[async_trait]
impl Connector for NodeConnector {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        if address != self.address {
            let directory = self.directory.clone();
            let file = tokio::task::spawn_blocking(move || directory.node_file()).await?;
            let file = file.ok().flatten();
            let nodes = file.as_ref().map_or(&[][..], nodes_in);
            let own = file.as_ref().map(|file| file.node_id);
            // The cluster may list the own node under an earlier address. Another member may have
            // got that address since, so that member comes first.
            let is_own = nodes
                .iter()
                .any(|it| Some(it.node_id) == own && it.address == address);
            if !is_own || nodes.len() > 1 {
                let connected = self.peers.connect(address).await;
                if !is_own || connected.is_ok() {
                    return connected;
                }
            }
        }
        let (ours, theirs) = UnixStream::pair()?;
        passed::send(&self.own, theirs, PLAIN)?;
        Ok(Box::new(ours))
    }
}

/// Confines the adapter and the archiver to the cluster of the member's node. A member that was
/// forced into a cluster of its own offers a replacement of the journal at an address that the
/// others know. They must not follow it, because they may still be a majority, with writes that it
/// lacks.
pub fn own_cluster(settings: &MemberSettings) -> Option<OwnClusterIdGetter> {
    let directory = MemberDirectory::of(settings);
    let id: OwnClusterIdGetter =
        Arc::new(move || Some(directory.node_file().ok()??.cluster?.id.to_string()));
    settings.journal_endpoints.is_empty().then_some(id)
}

/// The nodes of the cluster, as the own node last knew them.
pub fn nodes_in(file: &NodeFile) -> &[identity::NodeFileMember] {
    let latest = file
        .groups
        .get(&JournalId::SYSTEM)
        .filter(|members| !members.is_empty());
    latest
        .or(file.cluster.as_ref().map(|cluster| &cluster.members))
        .map_or(&[], Vec::as_slice)
}

/// etcd's check of a peer's certificate against the peer's address. A certificate without IP
/// addresses and DNS names passes.
async fn may_connect_from(certificate: &[u8], address: IpAddr) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else {
        return false;
    };
    let Ok(alternatives) = certificate.subject_alternative_name() else {
        return false;
    };
    let mut addresses = Vec::new();
    let mut hosts = Vec::new();
    for name in alternatives
        .iter()
        .flat_map(|extension| &extension.value.general_names)
    {
        match name {
            GeneralName::IPAddress(bytes) => addresses.push(ip(bytes)),
            GeneralName::DNSName(host) => hosts.push(*host),
            _ => {}
        }
    }
    if (addresses.is_empty() && hosts.is_empty()) || addresses.contains(&Some(address)) {
        return true;
    }
    // Ask for all names at once, because DNS may be slow for those that no peer has.
    let asking: FuturesUnordered<_> = hosts.into_iter().map(|it| is_at(it, address)).collect();
    asking.any(std::future::ready).await
}

/// Whether DNS gives this address to a name in a certificate, or did in its last answer.
async fn is_at(host: &str, address: IpAddr) -> bool {
    match host.strip_prefix('*') {
        Some(domain) => {
            let is_within = |name: &String| name.trim_end_matches('.').ends_with(domain);
            let names = NAMES.resolve(&address.to_string()).await;
            names.is_ok_and(|names| names.iter().any(is_within))
        }
        None => {
            let is_same = |found: &IpAddr| found.to_canonical() == address;
            let found = HOSTS.resolve(host).await;
            found.is_ok_and(|found| found.iter().any(is_same))
        }
    }
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
        .map(|address| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_leave_from_the_members_local_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = config::url(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        // The flags choose no loopback address, and a test can rely on no other.
        let mut settings = crate::settings::tests::load("", &[]).unwrap();
        settings.config.peers.local_address = "127.0.0.2".parse().ok();
        let _connection = PeerConnector::new(&settings)
            .unwrap()
            .open(&url, None)
            .await
            .unwrap();
        assert_eq!(
            listener.accept().await.unwrap().1.ip().to_string(),
            "127.0.0.2"
        );
    }

    /// The member's own URL has no TLS, and the peer fails every handshake.
    #[tokio::test]
    async fn a_peer_that_is_listed_with_tls_never_gets_plain_text() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || listener.incoming().for_each(drop));
        let flags = format!(
            "--data-dir={} --peer-auto-tls --listen-peer-urls=https://{address}",
            dir.path().display()
        );
        let settings = crate::settings::tests::load(&flags, &[]).unwrap();
        etcd_server::front::self_signed::ensure(&settings.config).unwrap();
        let peers = PeerConnector::new(&settings).unwrap();
        assert!(peers.client.is_some() && !peers.own_url.tls);
        peers.directory.write_text("member.json", "").unwrap();
        for (scheme, is_connected) in [("http", true), ("https", false)] {
            peers
                .directory
                .keep_peer_tls(&[format!("{scheme}://{address}")])
                .unwrap();
            assert_eq!(
                peers.connect(&address).await.is_ok(),
                is_connected,
                "{scheme}"
            );
        }
    }

    #[tokio::test]
    async fn a_certificate_with_names_must_name_the_peers_address() {
        let admits = async |names: &[&str], address: &str| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let certified = rcgen::generate_simple_self_signed(names).unwrap();
            may_connect_from(certified.cert.der(), address.parse().unwrap()).await
        };
        assert!(admits(&[], "10.0.0.1").await);
        assert!(admits(&["10.0.0.2", "10.0.0.1"], "10.0.0.1").await);
        assert!(admits(&["10.0.0.2", "localhost"], "127.0.0.1").await);
        assert!(!admits(&["10.0.0.2"], "10.0.0.1").await);
        assert!(!admits(&["localhost"], "10.0.0.1").await);
        assert!(!admits(&["*.example.org"], "127.0.0.1").await);
    }

    #[test]
    fn with_users_a_peer_must_name_a_members_host() {
        let dir = tempfile::tempdir().unwrap();
        let certificate = |hosts: &[&str]| {
            let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
            rcgen::generate_simple_self_signed(hosts).unwrap()
        };
        let peers = |own: &[&str], flags: &str| {
            let own = certificate(own);
            std::fs::write(dir.path().join("crt"), own.cert.pem()).unwrap();
            std::fs::write(dir.path().join("key"), own.signing_key.serialize_pem()).unwrap();
            let flags = format!(
                "--data-dir={0} --peer-cert-file={0}/crt --peer-key-file={0}/key --peer-trusted-ca-file={0}/crt \
                 --initial-advertise-peer-urls=https://10.0.0.1:2380 {flags}",
                dir.path().display()
            );
            PeerConnector::new(&crate::settings::tests::load(flags.trim(), &[]).unwrap()).unwrap()
        };
        // A tenant without names, a tenant that names its own address, a first peer, and a later
        // member.
        let admitted = |peers: &PeerConnector| {
            [&[][..], &["10.0.0.9"], &["10.0.0.2"], &["10.0.0.3"]].map(|hosts| {
                let certificate = certificate(hosts);
                peers.check_not_tenant(certificate.cert.der()).is_ok()
            })
        };
        let member = peers(&["10.0.0.1"], "");
        assert_eq!(admitted(&member), [true; 4], "stock etcd serves");
        let record = crate::directory::MemberOriginRecord::new(
            MemberOrigin::Joined,
            None,
            vec!["https://10.0.0.2:2380".into()],
        );
        member.directory.keep_record(&record).unwrap();
        assert_eq!(
            admitted(&member),
            [false, false, true, false],
            "there may be users"
        );
        member
            .directory
            .keep_peer_tls(&["https://10.0.0.3:2380".into()])
            .unwrap();
        member.directory.keep_has_users(false).unwrap();
        assert_eq!(admitted(&member), [true; 4]);
        member.directory.keep_has_users(true).unwrap();
        assert_eq!(admitted(&member), [false, false, true, true]);

        let listed = peers(&["10.0.0.1"], "--peer-cert-allowed-cn=a");
        assert_eq!(
            (admitted(&listed), listed.keeps_tenants_out()),
            ([true; 4], true),
            "the handshake checks the list"
        );
        let nameless = peers(&[], "");
        assert_eq!(
            (admitted(&nameless), nameless.keeps_tenants_out()),
            ([true; 4], false)
        );
    }
}
