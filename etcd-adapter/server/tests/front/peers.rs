//! The peer port: when it is open, whom it admits, and which members count as standby adapters. The
//! tests speak the tunnel's protocol themselves, as an attacker would.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etcd_replica::failover::served::{ServedPositionWriter, ServedPositionWriterRole};
use etcd_server::adapter::Adapter;
use etcd_server::tunnel::{FailoverTunnel, StandbyAnswer, StandbyTunnelRequest};
use journal_client::MemoryJournal;
use local_cluster::{PATIENCE, eventually};
use openssl::ssl::SslVersion;
use proto::etcd::auth_client::AuthClient;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, PutRequest,
};
use proto::{BranchMark, Position};

use crate::certificates::{CA, Certified, Kind, USUAL, flags, handshake};
use crate::faulty_journal::FaultyJournal;
use crate::world::calm;

/// The usages of a peer's certificate. Kamaji gives them to its tenants, too.
const BOTH: Kind = Kind {
    usages: &["clientAuth", "serverAuth"],
    ..USUAL
};

struct Member {
    adapter: Adapter,
    journal: FaultyJournal,
    dir: tempfile::TempDir,
}

impl Member {
    /// Starts an adapter. `flags` gets its directory, for which `DIR` stands in a flag.
    async fn start(journal: &MemoryJournal, flags: impl FnOnce(&Path) -> Vec<String>) -> Member {
        let dir = tempfile::tempdir().unwrap();
        let usual = "etcd-adapter --journal-endpoints=127.0.0.1:1 --data-dir=DIR/data --bcrypt-cost=4 \
            --listen-client-urls=http://127.0.0.1:0 --advertise-client-urls=http://127.0.0.1:0";
        let args = words(usual).into_iter().chain(flags(dir.path()));
        let args = args.map(|arg| arg.replace("DIR/", &format!("{}/", dir.path().display())));
        let config = calm(args);
        let journal = FaultyJournal::wrap(journal);
        let adapter = Adapter::start_on(config, Some(Arc::new(journal.clone())))
            .await
            .unwrap();
        Member {
            adapter,
            journal,
            dir,
        }
    }

    fn connect(&self) -> Option<UnixStream> {
        let stream = UnixStream::connect(self.dir.path().join("peer")).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        Some(stream)
    }

    /// Opens a tunnel on a new connection. `None` if the adapter refuses it. Waits while the
    /// adapter is not ready, which it is for a moment after the machine has stalled.
    fn open<S: Read + Write>(&self, connect: impl Fn() -> Option<S>) -> Option<S> {
        let journal = self.adapter.shared.replica.journal_key;
        let deadline = Instant::now() + PATIENCE;
        loop {
            let mut stream = connect()?;
            let mut answer = [0];
            stream
                .write_all(&[&b"etcd-fw1"[..], &journal.to_be_bytes(), &[1; 8], &[0; 24]].concat())
                .ok()?;
            stream.read_exact(&mut answer).ok()?;
            if answer != [StandbyAnswer::NotReady as u8] {
                return (answer == [StandbyAnswer::Ready as u8]
                    && stream.read_exact(&mut [0; 8]).is_ok())
                .then_some(stream);
            }
            assert!(Instant::now() < deadline, "the adapter stays unready");
            #[expect(
                clippy::disallowed_methods,
                reason = "OpenSSL's streams block, and `eventually` is asynchronous"
            )]
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn plain_tunnel(&self) -> Option<UnixStream> {
        self.open(|| self.connect())
    }

    fn tunnel(&self, peer: Option<&Certified>) -> Option<impl Read + Write + use<>> {
        self.open(|| handshake(self.connect()?, peer, SslVersion::TLS1_3))
    }
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// The flags of an adapter with TLS on its peer port, and these further flags.
fn with_peers(dir: &Path, trusted: &[&Certified], more: &str) -> Vec<String> {
    let own = BOTH.make("own", trusted.first().copied());
    [
        flags(dir, "peer-", &own, trusted),
        words("--listen-peer-urls=unixs://DIR/peer"),
        words(more),
    ]
    .concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_peer_port_admits_only_certificates_of_members() {
    let journal = MemoryJournal::new("peers");
    let ca = CA.make("ca", None);
    let urls = "--initial-advertise-peer-urls=https://10.0.0.1:2380 --initial-cluster=new=https://10.0.0.3:2380";
    let standby = Member::start(&journal, |dir| with_peers(dir, &[&ca], urls)).await;
    let admits = |host| {
        standby
            .tunnel(Some(&Kind { host, ..BOTH }.make("tenant", Some(&ca))))
            .is_some()
    };
    assert!(admits(Some("10.0.0.3")), "a peer of --initial-cluster");
    assert!(!admits(None), "a tenant");
    assert!(!admits(Some("10.0.0.2")), "no member yet");

    let other =
        "--name=other --initial-advertise-peer-urls=https://10.0.0.2:2380,http://127.0.0.1:2380";
    Member::start(&journal, |_| words(other))
        .await
        .adapter
        .shutdown()
        .await;
    standby.adapter.shared.confirm().await.unwrap();
    assert!(admits(Some("10.0.0.2")), "a member whose adapter is down");
    assert!(!admits(Some("127.0.0.1")), "the host of an http URL");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_list_of_peers_replaces_the_members_hosts() {
    let journal = MemoryJournal::new("peers");
    let ca = CA.make("ca", None);
    let standby = Member::start(&journal, |dir| {
        with_peers(dir, &[&ca], "--peer-cert-allowed-cn=peer")
    })
    .await;
    let admits = |name| standby.tunnel(Some(&BOTH.make(name, Some(&ca)))).is_some();
    assert!(admits("peer") && !admits("tenant"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_host_of_a_forwarded_request_without_tls_is_checked() {
    let journal = MemoryJournal::new("peers");
    let ca = CA.make("ca", None);
    let more = "--peer-cert-allowed-cn=peer --host-whitelist=localhost";
    let standby = Member::start(&journal, |dir| with_peers(dir, &[&ca], more)).await;
    let status = |had_tls: bool| {
        let mut tunnel = standby.tunnel(Some(&BOTH.make("peer", Some(&ca)))).unwrap();
        let request = b"GET /version HTTP/1.1\r\nHost: other.example\r\n\r\n";
        let head = [
            &[0; 8][..],
            &[u8::from(had_tls) << 7, 0],
            &(request.len() as u32).to_be_bytes(),
            &[0; 8],
        ]
        .concat();
        tunnel
            .write_all(&[&head[..], &request[..]].concat())
            .unwrap();
        let mut answer = [0; 24];
        tunnel.read_exact(&mut answer).unwrap();
        String::from_utf8_lossy(&answer[12..]).into_owned()
    };
    assert_eq!(status(false), "HTTP/1.1 421");
    assert_eq!(status(true), "HTTP/1.1 200");
}

/// A supervisor asks for a tunnel before its own adapter has started and met the fork.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_standby_refuses_the_clients_of_another_branch() {
    let journal = MemoryJournal::new("peers");
    let own = Member::start(&journal, |_| words("--name=own")).await;
    let key = own.adapter.shared.replica.journal_key;
    let mark = BranchMark {
        position: Position(1),
        since: Position(1),
        nonce: 7,
        checksum: 0,
    };
    // A journal in memory has no marks, so the standby adapter keeps this one.
    let standby = Member::start(&journal, |dir| {
        std::fs::create_dir(dir.join("data")).unwrap();
        let mut served =
            ServedPositionWriter::open(&dir.join("data"), key, ServedPositionWriterRole::Adapter)
                .unwrap();
        served.set_mark(mark);
        served.advance(mark.position).unwrap();
        words("--listen-peer-urls=unix://DIR/peer")
    })
    .await;
    let open = async |nonce| {
        let stream = tokio::net::UnixStream::connect(standby.dir.path().join("peer")).await?;
        let request = StandbyTunnelRequest {
            mark: BranchMark { nonce, ..mark },
            ..StandbyTunnelRequest::by("own", key)
        };
        FailoverTunnel::open(Box::new(stream), request)
            .await
            .map(drop)
    };
    eventually("the same branch is served", async || open(7).await)
        .await
        .unwrap();
    let refusal = open(8).await.unwrap_err();
    assert_eq!(refusal.to_string(), StandbyAnswer::OtherBranch.to_string());
}

/// The client is forwarded at position 0. Then its own adapter, which drains, answers a last write.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_forwarded_serializable_read_shows_the_last_answer() {
    let journal = MemoryJournal::new("peers");
    let own = Member::start(&journal, |_| words("--name=own")).await;
    let standby = Member::start(&journal, |_| words("--listen-peer-urls=unix://DIR/peer")).await;
    let mut tunnel = standby.plain_tunnel().unwrap();
    tunnel.write_all(&[0; 10]).unwrap();
    standby.journal.silence_tails();
    let mut kv = KvClient::connect(format!("http://{}", own.adapter.addresses[0]))
        .await
        .unwrap();
    kv.put(PutRequest {
        key: "a".into(),
        ..Default::default()
    })
    .await
    .unwrap();

    let body = r#"{"key":"YQ==","serializable":true}"#;
    let headers = format!(
        "Host: localhost\r\nConnection: close\r\nContent-Length: {}",
        body.len()
    );
    let request = format!("POST /v3/kv/range HTTP/1.1\r\n{headers}\r\n\r\n{body}");
    let served = own.adapter.shared.replica.view.applied().0.to_be_bytes();
    tunnel
        .write_all(
            &[
                &(request.len() as u32).to_be_bytes()[..],
                &served,
                request.as_bytes(),
            ]
            .concat(),
        )
        .unwrap();
    let mut answer = Vec::new();
    tunnel.read_to_end(&mut answer).unwrap();
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.contains(r#""count":"1""#), "{answer}");
}

#[tokio::test]
async fn a_member_that_does_not_listen_is_no_standby() {
    let journal = MemoryJournal::new("peers");
    let first = Member::start(&journal, |_| words("--name=first")).await;
    let _silent = Member::start(&journal, |_| words("--name=silent")).await;
    let urls = "--name=listening --listen-peer-urls=unix://DIR/peer --initial-advertise-peer-urls=http://a:2380";
    let _listening = Member::start(&journal, |_| words(urls)).await;
    let found = async || {
        first
            .adapter
            .shared
            .others()
            .filter(|others| others.contains(&"http://a:2380".to_owned()))
    };
    let others = eventually("the listening member is a standby", found)
        .await
        .unwrap();
    assert_eq!(others.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn srv_5_unauthenticated_peers_beside_tls_mean_no_peer_port() {
    let ca = CA.make("ca", None);
    let plain = "--listen-peer-urls=unix://DIR/peer";
    for (peers, trusted) in [
        (plain, &[][..]),
        (plain, &[&ca][..]),
        ("--listen-peer-urls=unixs://DIR/peer", &[&ca][..]),
    ] {
        let more = format!("{peers} --peer-auto-tls --listen-client-urls=https://127.0.0.1:0");
        let flags = |dir: &Path| {
            [
                flags(dir, "", &USUAL.make("server", Some(&ca)), trusted),
                words(&more),
            ]
            .concat()
        };
        assert!(
            Member::start(&MemoryJournal::new("peers"), flags)
                .await
                .connect()
                .is_none(),
            "{peers}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn srv_5_unauthenticated_peers_serve_unauthenticated_clients() {
    let start =
        async |flags: &str| Member::start(&MemoryJournal::new("peers"), |_| words(flags)).await;
    let sockets =
        start("--listen-peer-urls=unix://DIR/peer --listen-client-urls=unix://DIR/client").await;
    assert!(sockets.plain_tunnel().is_some());
    assert!(
        start("--listen-peer-urls=unixs://DIR/peer --peer-auto-tls")
            .await
            .tunnel(None)
            .is_some()
    );
    let without_ca =
        Member::start(&MemoryJournal::new("peers"), |dir| with_peers(dir, &[], "")).await;
    assert!(without_ca.tunnel(None).is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unauthenticated_peers_are_refused_once_there_are_users() {
    let standby = Member::start(&MemoryJournal::new("peers"), |_| {
        words("--listen-peer-urls=unix://DIR/peer")
    })
    .await;
    assert!(standby.plain_tunnel().is_some());
    let mut auth = AuthClient::connect(format!("http://{}", standby.adapter.addresses[0]))
        .await
        .unwrap();
    let root = || "root".to_owned();
    auth.user_add(AuthUserAddRequest {
        name: root(),
        password: root(),
        ..Default::default()
    })
    .await
    .unwrap();
    auth.role_add(AuthRoleAddRequest { name: root() })
        .await
        .unwrap();
    auth.user_grant_role(AuthUserGrantRoleRequest {
        user: root(),
        role: root(),
    })
    .await
    .unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    assert!(standby.plain_tunnel().is_none());
}
