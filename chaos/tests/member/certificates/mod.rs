//! Certificates are judged as stock etcd judges them. Each generated chain is presented to etcd and
//! to a member: by a client, by a peer that calls, and by a peer that is called.

mod chains;
mod der;
mod keys;
mod oddities;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use futures::{StreamExt, stream};
use journal_client::tls::{
    ClientCertRequirements, ServerTlsFiles, ServerTlsOptions, TlsIdentity, matches, provider,
};
use local_cluster::members::{Program, Stock, stock};
use local_cluster::{Deployment, PATIENCE, eventually, repository};
use proto::etcd::MemberAddRequest;
use proto::etcd::cluster_client::ClusterClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{
    self, ClientConfig, NamedGroup, RootCertStore, ServerConfig, SupportedProtocolVersion,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use chains::{Chain, Chains};
use der::Certified;

/// What etcd admits and we may refuse, in the words of SECURITY.md. Each kind has patterns for the
/// descriptions of its chains.
const STRICTER: [(&str, &[&str]); 9] = [
    (
        "A calling peer's certificate is only for `clientAuth`",
        &["usages [\"clientAuth\"]: *odd leaf*(CallingPeer)"],
    ),
    (
        "A called peer's certificate is revoked",
        &["a revoked serial number: *(CalledPeer)"],
    ),
    (
        "More than ten intermediates are presented",
        &["11 intermediates: *", "12 intermediates: *"],
    ),
    (
        "The authority is of version 2",
        &["version 2: odd authority*"],
    ),
    (
        "A list of usages is empty",
        &["usages []: *", "an empty key usage: *CA:TRUE*"],
    ),
    (
        "A part of a subject is not text",
        &["a subject with bits: *"],
    ),
    (
        "A policy is required, and the leaf and the intermediates do not all list the same one",
        &[
            "requires a mapped policy and *",
            "requires a policy further down and *",
        ],
    ),
    (
        "A name breaks a constraint that Go ignores or reads more widely than RFC 5280, or is a quoted mailbox below a constraint",
        &[
            "permits dirName, not critical and *",
            "permits URI:example.com and the name URI:spiffe://a.example.com*",
            "permits email:example.com and the name email:b@a.example.com*",
            "* and the name email:\\\"a b*",
        ],
    ),
    (
        "The chain needs OpenSSL, and has a key of ML-DSA, or a certificate with the name of its issuer",
        &["ML-DSA: *CA:TRUE*", "*the name*of its issuer: *CA:TRUE*"],
    ),
];

/// Who presents a chain.
#[derive(Debug, Clone, Copy)]
enum Presenter {
    /// It speaks TLS 1.3.
    Client,
    /// It speaks TLS 1.2, which has other rules for keys.
    CallingPeer,
    CalledPeer,
}

/// One member that trusts the generated authorities on both ports.
struct Judge {
    deployment: Deployment,
    program: Program,
    /// The authority of the member's own certificate.
    roots: Arc<RootCertStore>,
}

#[tokio::test]
async fn we_admit_no_chain_that_etcd_refuses() {
    let Some(stock) = stock("3.7") else { return };
    let Chains { chains, trusted } = Chains::generate();
    let etcd = Judge::start(&stock, Program::Stock, &trusted).await;
    let ours = Judge::start(&stock, Program::Ours, &trusted).await;

    let mut wrong = Vec::new();
    let mut shown = BTreeSet::new();
    for presenter in [
        Presenter::Client,
        Presenter::CallingPeer,
        Presenter::CalledPeer,
    ] {
        let (by_etcd, by_us) = tokio::join!(
            etcd.verdicts(presenter, &chains),
            ours.verdicts(presenter, &chains)
        );
        let admitted = by_etcd.iter().filter(|it| **it).count();
        println!(
            "{presenter:?}: etcd admits {admitted} of {} chains",
            chains.len()
        );
        assert!(by_etcd[0] && admitted < chains.len());
        for (chain, verdicts) in chains.iter().zip(by_etcd.into_iter().zip(by_us)) {
            let case = format!("{} ({presenter:?})", chain.description);
            match (verdicts, listed_kind(&case)) {
                ((true, true) | (false, false), _) => {}
                ((true, false), Some(kind)) => drop(shown.insert(kind)),
                ((true, false), None) => wrong.push(format!("only etcd admits {case}")),
                ((false, true), _) => wrong.push(format!("only we admit {case}")),
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(shown, STRICTER.iter().map(|(kind, _)| *kind).collect());
    shown.into_iter().for_each(assert_on_security_page);
}

pub fn assert_on_security_page(words: &str) {
    let page = std::fs::read_to_string(repository().join("SECURITY.md")).unwrap();
    let page = page.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(page.contains(words), "SECURITY.md lacks: {words}");
}

#[tokio::test]
async fn both_ports_have_the_post_quantum_key_exchange_of_etcd() {
    let Some(stock) = stock("3.7") else { return };
    let authority = der::Template::authority().sign(None);
    let leaf = authority.issue(der::Template::leaf());
    for program in [Program::Stock, Program::Ours] {
        let judge = Judge::start(&stock, program, std::slice::from_ref(&authority)).await;
        let member = &judge.deployment[0];
        for port in [member.endpoint(), member.peer_endpoint()] {
            let stream = judge.connect(port, &TLS13, &leaf).await.unwrap();
            let group = stream.get_ref().1.negotiated_key_exchange_group();
            assert_eq!(group.unwrap().name(), NamedGroup::X25519MLKEM768);
        }
    }
}

fn listed_kind(case: &str) -> Option<&'static str> {
    let has_case = |patterns: &[&str]| patterns.iter().any(|it| matches(it, case));
    let listed = STRICTER.iter().find(|(_, patterns)| has_case(patterns));
    listed.map(|(kind, _)| *kind)
}

impl Judge {
    async fn start(stock: &Stock, program: Program, trusted: &[Certified]) -> Judge {
        let setup = Deployment::drop_in(1).stock(stock.clone()).tls();
        let deployment = setup.prepare().await.unwrap();
        let member = &deployment[0];
        let own_authority = member.client_certificate().unwrap().ca;
        let mut pem = std::fs::read_to_string(&own_authority).unwrap();
        for authority in trusted {
            let text = BASE64_STANDARD.encode(&authority.der);
            pem += &format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
        }
        std::fs::write(deployment.path("trusted"), pem).unwrap();
        std::fs::write(deployment.path("revoked"), trusted[0].revocation_list()).unwrap();
        for flag in ["trusted-ca-file", "peer-trusted-ca-file"] {
            member.set_flag(flag, &deployment.path("trusted"));
        }
        for flag in ["client-crl-file", "peer-crl-file"] {
            member.set_flag(flag, &deployment.path("revoked"));
        }
        if program == Program::Stock {
            // Each heartbeat to an absent peer is a new connection.
            member.set_flag("heartbeat-interval", "2");
        }
        member.install(program).unwrap();
        deployment.start().await.unwrap();

        let mut roots = RootCertStore::empty();
        let own_authority = CertificateDer::from_pem_file(own_authority).unwrap();
        roots.add(own_authority).unwrap();
        Judge {
            deployment,
            program,
            roots: roots.into(),
        }
    }

    /// Whether each chain is admitted.
    async fn verdicts(&self, presenter: Presenter, chains: &[Chain]) -> Vec<bool> {
        let member = &self.deployment[0];
        let (port, version) = match (presenter, self.program) {
            (Presenter::Client, _) => (member.endpoint(), &TLS13),
            (Presenter::CallingPeer, _) => (member.peer_endpoint(), &TLS12),
            (Presenter::CalledPeer, Program::Stock) => {
                return self.verdicts_of_calling_etcd(chains).await;
            }
            (Presenter::CalledPeer, Program::Ours) => {
                return self.verdicts_of_calling_member(chains).await;
            }
        };
        let verdict = async |chain: &Chain| {
            let answered = timeout(PATIENCE, self.request(port, version, &chain.leaf));
            answered.await.expect("no answer, and no refusal").is_ok()
        };
        stream::iter(chains)
            .map(verdict)
            .buffered(4)
            .collect()
            .await
    }

    async fn connect(
        &self,
        port: SocketAddr,
        version: &'static SupportedProtocolVersion,
        leaf: &Certified,
    ) -> io::Result<TlsStream<TcpStream>> {
        let config = ClientConfig::builder_with_provider(provider().into())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(self.roots.clone())
            .with_client_cert_resolver(leaf.presenter());
        let stream = TcpStream::connect(port).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(port.ip().into(), stream).await
    }

    /// A server may refuse after the client's handshake has ended, so only an answer counts.
    async fn request(
        &self,
        port: SocketAddr,
        version: &'static SupportedProtocolVersion,
        leaf: &Certified,
    ) -> io::Result<()> {
        let mut stream = self.connect(port, version, leaf).await?;
        let request = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n";
        stream.write_all(request).await?;
        stream.read_u8().await.map(drop)
    }

    /// etcd keeps calling a learner, which presents the next chain on each connection.
    async fn verdicts_of_calling_etcd(&self, chains: &[Chain]) -> Vec<bool> {
        let address = self.deployment.free_address();
        let learner = TcpListener::bind(address).await.unwrap();
        let request = MemberAddRequest {
            peer_ur_ls: vec![format!("https://{address}")],
            is_learner: true,
        };
        let cluster = ClusterClient::new(self.deployment[0].channel());
        let add = async || cluster.clone().member_add(request.clone()).await;
        eventually("the learner is added", add).await.unwrap();

        let verdict = async |chain: &Chain| loop {
            let (stream, _) = learner.accept().await.unwrap();
            stream.set_nodelay(true).unwrap();
            match presenting(&chain.leaf).accept(stream).await {
                Ok(_) => return true,
                Err(error) if is_alert(&error) => return false,
                // etcd has given this connection up.
                Err(_) => {}
            }
        };
        let mut verdicts = Vec::new();
        for chain in chains {
            let verdict = timeout(PATIENCE, verdict(chain)).await;
            verdicts.push(verdict.expect("etcd does not call its learner"));
        }
        verdicts
    }

    /// A member pauses between its calls, so this process calls with a member's configuration.
    async fn verdicts_of_calling_member(&self, chains: &[Chain]) -> Vec<bool> {
        let path = |name| PathBuf::from(self.deployment.path(name));
        let own = self.deployment[0].client_certificate().unwrap();
        let files = ServerTlsFiles {
            identity: TlsIdentity {
                cert: own.cert,
                key: own.key,
            },
            clients: Some(ClientCertRequirements {
                revoked: Some(path("revoked")),
                ..ClientCertRequirements::of(path("trusted"))
            }),
            options: ServerTlsOptions::default(),
        };
        let member = TlsConnector::from(Arc::new(files.client_config().unwrap()));
        let verdict = async |chain: &Chain| {
            let (near, far) = tokio::io::duplex(1 << 16);
            let calling = member.connect(ServerName::try_from("127.0.0.1").unwrap(), near);
            let called = presenting(&chain.leaf).accept(far);
            tokio::join!(calling, called).0.is_ok()
        };
        // The yield lets the calls of etcd go on meanwhile.
        let verdict = async |chain| tokio::join!(verdict(chain), tokio::task::yield_now()).0;
        stream::iter(chains).then(verdict).collect().await
    }
}

fn presenting(leaf: &Certified) -> TlsAcceptor {
    let config = ServerConfig::builder_with_provider(provider().into())
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(leaf.presenter());
    Arc::new(config).into()
}

fn is_alert(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|it| it.downcast_ref());
    matches!(cause, Some(rustls::Error::AlertReceived(_)))
}
