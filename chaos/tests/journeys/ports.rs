//! Walks the table of ports in SECURITY.md on an installation. Each kind of caller tries
//! everything at each port, and then poses as the server of that port to each program that calls
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use etcd_replica::failover::served;
use etcd_server::tunnel::{FailoverTunnel, GREETING, StandbyTunnelRequest};
use futures::future::join_all;
use journal_client::tls::{CertificateRole, ServerTlsFiles, ServerTlsOptions, TlsIdentity};
use journal_client::transport::{ChannelOptions, Io, channel};
use journal_client::{Cluster, Connector, Entry, Journal, ReadJournal, TlsFiles, TrimPolicy};
use local_cluster::installed::Shell;
use local_cluster::{PATIENCE, eventually, repository};
use proto::Position;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest};
use proto::peer::{ProbeRequest, peer_client::PeerClient};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

const KINDS: [&str; 7] = [
    "none",
    "tenant",
    "API server",
    "adapter",
    "archiver",
    "node",
    "administrator",
];
/// The first machine. Its node has the other address in a standalone cluster.
const FIRST: &str = "10.0.0.11";
const FIRST_NODE: &str = "10.0.0.1";
/// Pages that must not show the name of the key `/hidden/secret`, or exist, except for a caller
/// that may use all keys.
const PAGES: [&str; 7] = [
    "/metrics",
    "/metrics/journal",
    "/status.json",
    "/adapter/usage?prefix=",
    "/adapter/capacity",
    "/adapter/hash",
    "/adapter/status",
];

/// An installation whose journal serves.
pub struct Installation {
    /// As in the table's first column.
    pub name: &'static str,
    /// The operator's shell on the first machine.
    pub operator: Shell,
    /// The authorities, each without `.crt` and `.key`. The first is that of the client port.
    pub authorities: &'static [&'static str],
    /// The certificates that each kind has, each without `.crt` and `.key`. The walk makes the
    /// tenant's.
    pub certificates: Vec<(&'static str, &'static str)>,
    /// The data directory of the first machine's adapter.
    pub store: &'static str,
}

/// A program that calls a port, and a script that makes it call each of the addresses in `$FALSE`,
/// sooner or later.
pub struct Caller(pub u16, pub Shell, pub String);

#[derive(Debug, Default)]
struct Port {
    is_on_loopback: bool,
    abilities: BTreeMap<&'static str, BTreeSet<String>>,
    /// The kinds that may answer. `None` without TLS.
    servers: Option<BTreeSet<&'static str>>,
}

fn table(installation: &str) -> BTreeMap<u16, Port> {
    let page = std::fs::read_to_string(repository().join("SECURITY.md")).unwrap();
    let kinds = |cell: &str| -> BTreeSet<&'static str> {
        let kind = |word| {
            *KINDS
                .iter()
                .find(|kind| **kind == word)
                .unwrap_or_else(|| panic!("`{word}` is no kind"))
        };
        if cell == "everyone" {
            KINDS.into()
        } else {
            cell.split(", ").map(kind).collect()
        }
    };
    let mut ports = BTreeMap::<_, Port>::new();
    let mut current = None;
    for row in page.lines().filter(|line| line.starts_with('|')).skip(2) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let [_, name, port, reach, admitted, can, servers, _] = cells[..] else {
            panic!("{row}")
        };
        // A row without a port continues the one above.
        if !port.is_empty() {
            assert!(["standalone", "drop-in"].contains(&name), "{row}");
            current = (name == installation).then(|| port[..4].parse::<u16>().unwrap());
            let servers = (servers != "any program").then(|| kinds(servers));
            let port = Port {
                is_on_loopback: reach.starts_with("loopback"),
                servers,
                ..Port::default()
            };
            ports.extend(current.map(|number| (number, port)));
        }
        if let Some(port) = current.and_then(|number| ports.get_mut(&number)) {
            let can: BTreeSet<String> = can.split(", ").map(String::from).collect();
            kinds(admitted)
                .into_iter()
                .for_each(|kind| port.abilities.entry(kind).or_default().extend(can.clone()));
        }
    }
    ports
}

impl Installation {
    /// Enables users, with a tenant whose certificate is like Kamaji's. `roots` are the names that
    /// get the role `root`.
    pub async fn enable_users(&mut self, roots: &str) {
        let authority = self.authorities[0];
        let all = self.authorities.join(".crt ");
        // Where there are roles, even a tenant that names the server's host cannot answer in its
        // place.
        let host = if self.name == "standalone" {
            format!("-addext subjectAltName=IP:{FIRST}")
        } else {
            String::new()
        };
        let script = format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=tenant -out tenant.crt \
               -keyout tenant.key -CA {authority}.crt -CAkey {authority}.key -addext basicConstraints=CA:FALSE \
               -addext extendedKeyUsage=clientAuth,serverAuth {host}
            cat {all}.crt >authorities.crt
            etcdctl put /hidden/secret value; etcdctl user add root:PASSWORD; etcdctl user grant-role root root
            for name in {roots}; do etcdctl user add $name --no-password; etcdctl user grant-role $name root; done
            etcdctl role add tenant; etcdctl role grant-permission tenant --prefix readwrite /tenant/
            etcdctl user add tenant --no-password; etcdctl user grant-role tenant tenant; etcdctl auth enable"
        );
        self.operator.run(&script).await.unwrap();
        self.certificates.push(("tenant", "/root/tenant"));
    }

    /// `machines` together must listen on exactly the table's ports. A journal `kubernetes-events`
    /// must exist.
    pub async fn walk(&self, machines: &[&Shell], callers: Vec<Caller>) {
        let table = table(self.name);
        let mut listening = BTreeMap::new();
        for shell in machines {
            for line in shell.run("ss -Hltn").await.unwrap().lines() {
                let (host, port) = line
                    .split_whitespace()
                    .nth(3)
                    .unwrap()
                    .rsplit_once(':')
                    .unwrap();
                let known = listening
                    .entry(port.parse::<u16>().unwrap())
                    .or_insert("127.0.0.1".to_owned());
                if !host.starts_with("127.") {
                    *known = if port == "7400" {
                        FIRST_NODE.into()
                    } else {
                        shell.machine().address().to_string()
                    };
                }
            }
        }
        let found: Vec<_> = listening
            .iter()
            .map(|(port, host)| (*port, host == "127.0.0.1"))
            .collect();
        assert_eq!(
            found,
            table
                .iter()
                .map(|(number, port)| (*number, port.is_on_loopback))
                .collect::<Vec<_>>()
        );

        // On a member's machine, callers also pass etcd's check of their address.
        self.operator.machine().enter().unwrap();
        for (number, port) in &table {
            for kind in KINDS {
                let address = format!("{}:{number}", listening[number]);
                let expected = port.abilities.get(kind).cloned().unwrap_or_default();
                // On a busy machine a permitted call may fail, so it is tried again. A forbidden
                // one must never work.
                let is_as_expected = async || {
                    let found = self.abilities(kind, &address).await;
                    let may_follow = found
                        .iter()
                        .all(|it| expected.contains(it) || expected.contains("use all keys"));
                    assert!(
                        may_follow,
                        "{kind} at {address}: {found:?}, not {expected:?}"
                    );
                    if found == expected {
                        Ok(())
                    } else {
                        Err(found)
                    }
                };
                eventually(
                    &format!("{kind} at {address} may {expected:?}"),
                    is_as_expected,
                )
                .await
                .unwrap();
                println!("{kind} at {address}: {expected:?}");
            }
        }

        let with_tls = table
            .iter()
            .filter(|(_, port)| port.servers.is_some())
            .map(|(number, _)| *number);
        assert_eq!(
            callers
                .iter()
                .map(|caller| caller.0)
                .collect::<BTreeSet<_>>(),
            with_tls.collect()
        );
        for Caller(port, shell, script) in callers {
            assert_eq!(
                Some(self.accepted_servers(&shell, &script).await),
                table[&port].servers,
                "{script}"
            );
            println!("{script}");
        }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.operator.machine().path(path)
    }

    fn identity(&self, stem: &str) -> TlsIdentity {
        TlsIdentity {
            cert: self.path(&format!("{stem}.crt")),
            key: self.path(&format!("{stem}.key")),
        }
    }

    /// What a kind can do in plaintext, with TLS but no certificate, or with one of its
    /// certificates.
    async fn abilities(&self, kind: &str, address: &str) -> BTreeSet<String> {
        let tls = |identity| {
            Some(TlsFiles {
                ca: self.path("/root/authorities.crt"),
                identity,
                server_name: None,
            })
        };
        let own = self
            .certificates
            .iter()
            .filter(|it| it.0 == kind)
            .map(|it| tls(Some(self.identity(it.1))));
        let ways = own
            .chain([None, tls(None)])
            .map(|tls| self.try_everything(tls, address));
        let mut found: BTreeSet<String> = timeout(PATIENCE, join_all(ways))
            .await
            .expect(address)
            .into_iter()
            .flatten()
            .map(String::from)
            .collect();
        if found.contains("use all keys") {
            found.remove("use its own keys");
        }
        found
    }

    async fn try_everything(&self, tls: Option<TlsFiles>, address: &str) -> Vec<&'static str> {
        let speaking = |protocol: &[u8]| Arc::new(Speaking(tls.clone(), protocol.to_vec()));
        let get = async |path: &str| {
            let mut io = speaking(b"http/1.1").connect(address).await.ok()?;
            let mut page = Vec::new();
            io.write_all(format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())
                .await
                .ok()?;
            let _ = io.read_to_end(&mut page).await;
            String::from_utf8(page)
                .ok()
                .filter(|page| page.get(9..12) == Some("200"))
        };
        let mut can = vec![("ask for health", get("/livez").await.is_some())];
        for path in PAGES {
            let page = get(path).await;
            can.push(("read metrics", page.is_some() && path == "/metrics"));
            can.push((
                "use all keys",
                page.is_some_and(|it| it.contains("/hidden") || path.starts_with("/adapter")),
            ));
        }

        let keep_alive_interval = Duration::from_secs(3600);
        let options = ChannelOptions {
            keep_alive_interval,
            connect_timeout: PATIENCE,
            ..ChannelOptions::default()
        };
        let channel = channel(address, speaking(b"h2"), &options).unwrap();
        for (ability, key) in [
            ("use its own keys", "/tenant/key"),
            ("use all keys", "/hidden/secret"),
        ] {
            let mut kv = KvClient::new(channel.clone());
            can.push((
                ability,
                kv.range(RangeRequest {
                    key: key.into(),
                    ..Default::default()
                })
                .await
                .is_ok(),
            ));
            can.push((
                ability,
                kv.put(PutRequest {
                    key: key.into(),
                    ..Default::default()
                })
                .await
                .is_ok(),
            ));
        }

        let probed = PeerClient::new(channel)
            .probe(ProbeRequest::default())
            .await;
        can.push(("replicate", probed.is_ok()));
        // A journal's client would try for seconds where no node has admitted it.
        if probed
            .err()
            .is_none_or(|status| status.code() == tonic::Code::PermissionDenied)
        {
            let cluster = Cluster::new([address], speaking(b"h2"), Default::default()).unwrap();
            can.push((
                "administer",
                cluster
                    .admin()
                    .create(&"new".parse().unwrap(), TrimPolicy::Free, 0)
                    .await
                    .is_ok(),
            ));
            if let Ok(events) = cluster.journal(&"kubernetes-events".parse().unwrap()).await {
                can.push(("read", events.tail(Position(1)).await.is_ok()));
                can.push(("append", events.append(Entry::new("entry")).await.is_ok()));
                can.push(("trim", events.trim(Position(1)).await.is_ok()));
            }
        }

        let request =
            StandbyTunnelRequest::by("other", served::read(&self.path(self.store)).unwrap().0);
        let tunnel = async {
            FailoverTunnel::open(speaking(&GREETING).connect(address).await?, request).await
        };
        can.push(("act as any user", tunnel.await.is_ok()));
        can.into_iter()
            .filter_map(|(ability, works)| works.then_some(ability))
            .collect()
    }

    /// Starts a false server with each certificate, at the host that the certificate names, as on a
    /// machine that a node and an adapter share. Returns the kinds with which the program of
    /// `script` completes a handshake.
    async fn accepted_servers(&self, shell: &Shell, script: &str) -> BTreeSet<&'static str> {
        let mut addresses = Vec::new();
        let mut servers = Vec::new();
        for (kind, stem) in &self.certificates {
            let listener = TcpListener::bind("0.0.0.0:0").await.unwrap();
            let host = if stem.contains("node-") {
                FIRST_NODE
            } else {
                FIRST
            };
            addresses.push(format!("{host}:{}", listener.local_addr().unwrap().port()));
            let tls = ServerTlsFiles {
                identity: self.identity(stem),
                clients: None,
                options: ServerTlsOptions::default(),
            };
            let acceptor =
                tokio_rustls::TlsAcceptor::from(Arc::new(tls.server_config(&[]).unwrap()));
            servers.push(async move {
                loop {
                    match acceptor.accept(listener.accept().await.unwrap().0).await {
                        Ok(_) => return Some(*kind),
                        Err(error) if error.to_string().contains("received fatal alert") => {
                            return None;
                        }
                        // The program has run out of time, and tries again.
                        Err(_) => {}
                    }
                }
            });
        }
        let calling = shell
            .spawn(&format!("FALSE={}\n{script}", addresses.join(",")))
            .unwrap();
        let called = timeout(PATIENCE, join_all(servers)).await;
        called
            .unwrap_or_else(|_| panic!("{script}\n{}", calling.printed()))
            .into_iter()
            .flatten()
            .collect()
    }
}

/// Runs a command for all false servers at once, each in `$ONE`. It has three tries, because the
/// machine may be busy.
pub fn for_each(command: &str) -> String {
    format!("for ONE in ${{FALSE//,/ }}; do {command} || {command} || {command} & done; wait")
}

/// Connects with these files, offers this protocol (ALPN), and accepts a server of any role.
struct Speaking(Option<TlsFiles>, Vec<u8>);

#[async_trait::async_trait]
impl Connector for Speaking {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        let stream = TcpStream::connect(address).await?;
        let Some(tls) = &self.0 else {
            return Ok(Box::new(stream));
        };
        let mut config = tls
            .client_config(CertificateRole::Listed(vec!["*".into()]))
            .unwrap();
        config.alpn_protocols = vec![self.1.clone()];
        let host = stream.peer_addr()?.ip().into();
        Ok(Box::new(
            tokio_rustls::TlsConnector::from(Arc::new(config))
                .connect(host, stream)
                .await?,
        ))
    }
}
