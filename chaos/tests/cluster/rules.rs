//! Access rules decide who may append, read, trim and administer. This test checks them over the
//! network, and changes them while clients are connected.

use std::path::Path;
use std::sync::Arc;

use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use journal_client::refusal::error_of_status;
use journal_client::tls::TlsIdentity;
use journal_client::transport::{Channel, ChannelOptions, channel};
use journal_client::{
    AppendError, Entry, Error, Journal, MembershipChange, NewJournal, OriginalEntryStamp,
    ReadJournal, Refusal, RefusalReason, RemoteJournal, TailError, TcpConnector, TlsFiles,
    TrimPolicy,
};
use journal_server::identity::ClusterId;
use journal_server::identity::handshake::PeerHandshake;
use local_cluster::{CertificateFiles, Cluster, Options, Timers, eventually};
use proto::journal::CloseRequest;
use proto::journal::journal_client::JournalClient;
use proto::peer::{self, peer_client::PeerClient};
use proto::{JournalId, JournalName, NodeId, Position};
use tower::ServiceExt;

use crate::checkpoints::checkpoint;
use crate::closed::replacement;
use crate::support::append;

const RULES: &str = r#"
    [[rule]]
    who = ["writer"]
    may = ["append"]
    journals = ["audit", "state"]

    [[rule]]
    who = ["reader"]
    may = ["read"]
    journals = ["audit", "state"]

    [[rule]]
    who = ["janitor"]
    may = ["trim"]
    journals = ["audit", "state"]

    [[rule]]
    who = ["adapter"]
    may = ["append", "read", "trim"]
    journals = ["audit", "state"]

    [[rule]]
    who = ["tenant"]
    may = ["administer"]
    journals = ["private", "private-*"]

    [[rule]]
    who = ["operator"]
    may = ["append", "read", "trim", "administer"]
    journals = ["*", "system"]
"#;

const USERS: [&str; 6] = ["writer", "reader", "janitor", "adapter", "guest", "tenant"];

#[tokio::test]
async fn the_rules_allow_exactly_what_they_list() {
    let dir = tempfile::tempdir().unwrap();
    let rules = dir.path().join("rules.toml");
    write_atomically(&rules, RULES);
    let cluster = Cluster::start(Options {
        tls: true,
        extra_clients: USERS.map(str::to_owned).to_vec(),
        flags: vec![
            format!("--rules={}", rules.display()),
            "--reload-interval=1s".into(),
        ],
        ..Options::default()
    })
    .await
    .unwrap();
    cluster.journal("audit").await.unwrap();
    cluster.journal("private").await.unwrap();
    let audit: JournalName = "audit".parse().unwrap();
    let open = async |who: &str| client(&cluster, who).journal(&audit).await;

    // Any right on a journal lets a user open it. The user can then do only what that right allows.
    let writer = open("writer").await.unwrap();
    let first = append(&writer, "by the writer").await.unwrap();
    append(&writer, "and again").await.unwrap();
    let reader = open("reader").await.unwrap();
    assert_eq!(read_one(&reader, first).await.unwrap(), "by the writer");
    // An entry carries the name in the certificate of the client that appended it.
    assert_eq!(read_first(&reader, first).await.unwrap().1, "writer");
    assert!(reader.check_tail().await.unwrap().tail > first);
    let janitor = open("janitor").await.unwrap();
    let begins = janitor.trim(Position(first.0 + 1)).await.unwrap();
    assert!(begins > first);

    // All other operations are denied.
    denied("the writer reads", read_one(&writer, begins).await);
    denied("the writer trims", writer.trim(begins).await);
    denied("the reader appends", append(&reader, "no").await);
    denied("the reader trims", reader.trim(begins).await);
    denied("the janitor appends", append(&janitor, "no").await);
    denied("the janitor reads", read_one(&janitor, begins).await);
    denied("a guest opens it", open("guest").await);
    let private: JournalName = "private".parse().unwrap();
    denied(
        "the writer opens another journal",
        client(&cluster, "writer").journal(&private).await,
    );

    // Each user sees only the journals that its rules name, and only an administrator may change
    // anything.
    let listed = async |who: &str| {
        let journals = client(&cluster, who).admin().list().await.unwrap();
        journals
            .into_iter()
            .map(|journal| journal.name)
            .collect::<Vec<_>>()
    };
    assert_eq!(listed("operator").await, ["audit", "private"]);
    for who in ["writer", "reader", "janitor"] {
        assert_eq!(listed(who).await, ["audit"], "{who}");
    }
    assert!(listed("guest").await.is_empty());
    let seen = async |who: &str| {
        let status = client(&cluster, who)
            .admin()
            .status(&cluster.node(0).endpoint().to_string())
            .await
            .unwrap();
        let mut names: Vec<_> = status
            .groups
            .into_iter()
            .map(|group| group.journal.unwrap().name)
            .collect();
        names.sort();
        names
    };
    assert_eq!(seen("operator").await, ["audit", "private", "system"]);
    assert_eq!(seen("writer").await, ["audit", "system"]);
    assert_eq!(seen("tenant").await, ["private", "system"]);
    assert_eq!(
        journals_on_the_page(&cluster, "operator").await,
        ["audit", "private"]
    );
    assert_eq!(journals_on_the_page(&cluster, "writer").await, ["audit"]);
    for who in USERS {
        let admin = client(&cluster, who).admin();
        denied(
            who,
            admin
                .create(&"mine".parse().unwrap(), TrimPolicy::Free, 0)
                .await,
        );
        denied(who, admin.delete(&audit).await);
        denied(who, admin.set_quota(&audit, 1 << 30).await);
        denied(
            who,
            admin
                .change_members(MembershipChange::Remove { node: NodeId(1) })
                .await,
        );
        denied(who, admin.transfer_leader(writer.id(), None).await);
    }
    client(&cluster, "operator")
        .admin()
        .set_quota(&audit, 1 << 30)
        .await
        .unwrap();
    only_nodes_may_use_the_peer_protocol(&cluster).await;
    a_guest_learns_no_name(&cluster, writer.id()).await;
    a_guest_sees_only_health(&cluster).await;

    // A child journal takes a name, so its creator must be allowed to administer that name, too.
    let tenant = client(&cluster, "tenant");
    let parent = Some(tenant.journal(&private).await.unwrap().id());
    let child = |name: &str| NewJournal {
        parent,
        ..NewJournal::new(name.parse().unwrap(), TrimPolicy::Free)
    };
    denied(
        "the tenant takes a foreign name",
        tenant.admin().create_as(&child("audit-2")).await,
    );
    tenant.admin().create_as(&child("private-2")).await.unwrap();

    // Only an administrator of the cluster gets a journal with the exceptions of adapters.
    let reserved = NewJournal::new("private-3".parse().unwrap(), TrimPolicy::Checkpointed);
    denied(
        "the tenant creates a checkpointed journal",
        tenant.admin().create_as(&reserved).await,
    );
    let mut reserved = replacement("private");
    reserved.policy = TrimPolicy::Checkpointed;
    denied(
        "the tenant replaces its journal by a checkpointed one",
        tenant.admin().begin_filling(reserved).await,
    );

    the_rules_of_a_journal_apply_to_its_checkpoints(&cluster).await;
    the_rules_of_a_name_apply_to_fillings_and_closed_journals(&cluster).await;
    let writer = open("writer").await.unwrap();

    // An invalid rules file changes nothing. A valid one takes effect without a restart.
    write_atomically(&rules, "[[rule]]\nwho = [\"guest\"]\n");
    eventually("the node reports the invalid file", async || {
        let page = cluster.node(0).page("/metrics").await.unwrap();
        page.body
            .lines()
            .any(|line| line.starts_with("journal_reload_failures_total ") && !line.ends_with(" 0"))
    })
    .await
    .unwrap();
    append(&writer, "the old rules stay").await.unwrap();
    denied("a guest after an invalid file", open("guest").await);
    write_atomically(&rules, &RULES.replace("\"writer\"", "\"guest\""));
    eventually("the guest may append", async || match open("guest").await {
        Ok(journal) => append(&journal, "by the guest").await.is_ok(),
        Err(_) => false,
    })
    .await
    .unwrap();
    eventually("the writer is denied", async || {
        is_denied(&open("writer").await)
    })
    .await
    .unwrap();
    eventually("the open stream of the writer is denied too", async || {
        is_denied(&append(&writer, "no").await)
    })
    .await
    .unwrap();
    let denials = cluster.node(0).page("/metrics").await.unwrap().body;
    assert!(
        denials.contains("journal_denied_total "),
        "denials are not counted"
    );
}

/// Beginning a checkpoint needs the rights to append and to trim, because a checkpoint replaces
/// entries.
async fn the_rules_of_a_journal_apply_to_its_checkpoints(cluster: &Cluster) {
    let state = cluster
        .journal_with("state", TrimPolicy::Checkpointed)
        .await
        .unwrap();
    let by = |who: &str, id| client(cluster, who).journal_with_id(id);
    let written = checkpoint(&by("adapter", state.id()), "state").await;
    assert_eq!(
        read_one(&by("reader", written.id), Position(1))
            .await
            .unwrap(),
        "state"
    );
    denied(
        "the writer reads a checkpoint",
        read_one(&by("writer", written.id), Position(1)).await,
    );
    denied(
        "the reader appends to a checkpoint",
        append(&by("reader", written.id), "no").await,
    );
    for who in ["writer", "janitor", "reader"] {
        denied(
            &format!("the {who} begins a checkpoint"),
            by(who, state.id()).begin_checkpoint(None, 1 << 20).await,
        );
    }
    let admin = client(cluster, "operator").admin();
    admin.delete(&"state".parse().unwrap()).await.unwrap();
}

/// Replaces the journal `audit`.
async fn the_rules_of_a_name_apply_to_fillings_and_closed_journals(cluster: &Cluster) {
    for who in ["adapter", "tenant"] {
        denied(
            who,
            client(cluster, who)
                .admin()
                .begin_filling(replacement("audit"))
                .await,
        );
    }
    let filling = client(cluster, "operator")
        .admin()
        .begin_filling(replacement("audit"))
        .await
        .unwrap();
    let id = filling.journal().id();
    let old = filling.closes().unwrap().clone();
    let by = |who: &str, id| client(cluster, who).journal_with_id(id);
    let copied = Entry {
        origin: Some(Box::new(OriginalEntryStamp {
            time_ms: 1,
            writer: "earlier".into(),
        })),
        ..Entry::new("copy")
    };
    let position = filling.journal().append(copied.clone()).await.unwrap();
    assert_eq!(
        read_first(&by("reader", id), position).await.unwrap().1,
        "earlier"
    );
    denied(
        "the writer forges an entry",
        by("writer", id).append(copied).await,
    );
    denied(
        "the writer reads a filling",
        read_one(&by("writer", id), position).await,
    );
    let listed = format!("audit.filling-{id}").parse().unwrap();
    denied(
        "the adapter deletes a filling",
        client(cluster, "adapter").admin().delete(&listed).await,
    );
    let mut raw = JournalClient::new(connected(cluster, "adapter"));
    let closed = raw
        .close(CloseRequest {
            journal_id: old.id.0,
        })
        .await;
    denied(
        "the adapter closes the journal",
        closed.map_err(|status| error_of_status(&status)),
    );

    let kept: JournalName = filling
        .publish()
        .await
        .unwrap()
        .closed
        .unwrap()
        .name
        .parse()
        .unwrap();
    read_one(&by("reader", old.id), old.start).await.unwrap();
    denied(
        "the writer reads a closed journal",
        read_one(&by("writer", old.id), old.start).await,
    );
    denied(
        "the tenant deletes a closed journal",
        client(cluster, "tenant").admin().delete(&kept).await,
    );
    let listed = client(cluster, "reader").admin().list().await.unwrap();
    assert_eq!(
        listed.into_iter().map(|it| it.name).collect::<Vec<_>>(),
        ["audit", kept.as_str()]
    );
}

/// A certificate without any rule learns no journal's name from a refusal or from the metrics. It
/// cannot test a guessed name either.
async fn a_guest_learns_no_name(cluster: &Cluster, audit: JournalId) {
    let guest = client(cluster, "guest");
    let by_id = guest.journal_with_id(audit);
    let refusals = [
        format!("{:?}", by_id.describe().await.err()),
        format!("{:?}", by_id.check_tail().await.err()),
        format!("{:?}", by_id.trim(Position(1)).await.err()),
        format!("{:?}", by_id.begin_checkpoint(None, 1).await.err()),
        format!("{:?}", append(&by_id, "no").await.err()),
        format!("{:?}", read_one(&by_id, Position(1)).await.err()),
    ];
    assert!(
        refusals
            .iter()
            .all(|it| it.contains("Forbidden") && !it.contains("audit")),
        "{refusals:?}"
    );
    let guess = async |name: &str| {
        format!("{:?}", guest.journal(&name.parse().unwrap()).await.err()).replace(name, "")
    };
    assert_eq!(guess("audit").await, guess("absent").await);
    let sees_name = async |who: &str| {
        let request = http::Request::get("/metrics")
            .body(tonic::body::Body::empty())
            .unwrap();
        let response = connected(cluster, who).oneshot(request).await.unwrap();
        let page = response.into_body().collect().await.unwrap();
        String::from_utf8_lossy(&page.to_bytes()).contains("\"private\"")
    };
    // A new journal takes a moment to appear in the metrics.
    let is_shown = async || sees_name("operator").await;
    eventually("the operator sees the name", is_shown)
        .await
        .unwrap();
    for who in ["guest", "writer"] {
        assert!(!sees_name(who).await, "{who}");
    }
}

/// A status has the nodes' addresses, paths and versions.
async fn a_guest_sees_only_health(cluster: &Cluster) {
    let admin = client(cluster, "guest").admin();
    let address = cluster.node(0).endpoint().to_string();
    denied("a guest asks for the status", admin.status(&address).await);
    for (path, status) in [("/status.json", 403_u16), ("/livez", 200)] {
        let request = http::Request::get(path)
            .body(tonic::body::Body::empty())
            .unwrap();
        let answer = connected(cluster, "guest").oneshot(request).await.unwrap();
        assert_eq!(answer.status(), status, "{path}");
    }
}

/// Only nodes may use the peer protocol, which they speak among themselves. Otherwise a client
/// could use it to vote, write into journals, and change the membership.
async fn only_nodes_may_use_the_peer_protocol(cluster: &Cluster) {
    let admin = client(cluster, "operator").admin();
    let mut status = Vec::new();
    for node in cluster.nodes() {
        status.push(admin.status(&node.endpoint().to_string()).await.unwrap());
    }
    let here = NodeId(status[0].node_id);
    let other = NodeId(status[1].node_id);
    let valid = PeerHandshake {
        cluster: status[0].cluster_id.parse().unwrap(),
        from: other,
        to: here,
        level: 1,
    };

    let node = cluster.node(1).name();
    for (call, refused) in call_as_a_node(cluster, node, valid).await {
        assert!(
            !matches!(
                refused,
                Some(RefusalReason::Forbidden | RefusalReason::WrongCluster)
            ),
            "{call}: {refused:?}"
        );
    }
    for (call, refused) in call_as_a_node(cluster, "writer", valid).await {
        assert_eq!(
            refused,
            Some(RefusalReason::Forbidden),
            "{call}, with a client's certificate"
        );
    }
    let wrong = [
        (
            "of another cluster",
            PeerHandshake {
                cluster: ClusterId(7),
                ..valid
            },
            RefusalReason::WrongCluster,
        ),
        (
            "for another node",
            PeerHandshake { to: other, ..valid },
            RefusalReason::WrongCluster,
        ),
        (
            "of the node itself",
            PeerHandshake {
                from: here,
                ..valid
            },
            RefusalReason::WrongCluster,
        ),
        (
            "of a release that is too old",
            PeerHandshake { level: 0, ..valid },
            RefusalReason::Invalid,
        ),
    ];
    for (what, handshake, reason) in wrong {
        for (call, refused) in call_as_a_node(cluster, node, handshake).await {
            assert_eq!(refused, Some(reason), "{call}, {what}");
        }
    }
}

/// Sends each call of the peer protocol to the first node, with an empty request. Returns each
/// call's name, and the reason if the node refused the call.
async fn call_as_a_node(
    cluster: &Cluster,
    who: &str,
    handshake: PeerHandshake,
) -> [(&'static str, Option<RefusalReason>); 5] {
    fn stamped<T>(handshake: PeerHandshake, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        handshake.write(request.metadata_mut());
        request
    }
    let mut node = PeerClient::new(connected(cluster, who));
    let answers = [
        (
            "replicate",
            node.replicate(stamped(handshake, stream::empty()))
                .await
                .err(),
        ),
        (
            "control",
            node.control(stamped(handshake, stream::empty()))
                .await
                .err(),
        ),
        (
            "snapshot",
            node.snapshot(stamped(handshake, peer::SnapshotRequest::default()))
                .await
                .err(),
        ),
        (
            "fetch",
            node.fetch(stamped(handshake, peer::FetchRequest::default()))
                .await
                .err(),
        ),
        (
            "propose",
            node.propose(stamped(handshake, peer::ProposeRequest::default()))
                .await
                .err(),
        ),
    ];
    let reason = |status: tonic::Status| Refusal::of_status(&status).map(|refusal| refusal.reason);
    answers.map(|(call, status)| (call, status.and_then(reason)))
}

/// The names of the journals that the user `who` sees in `/status.json`, fetched from the first
/// node's main port.
async fn journals_on_the_page(cluster: &Cluster, who: &str) -> Vec<String> {
    let request = http::Request::get("/status.json")
        .body(tonic::body::Body::empty())
        .unwrap();
    let page = connected(cluster, who)
        .oneshot(request)
        .await
        .unwrap()
        .into_body()
        .collect()
        .await
        .unwrap();
    let page: serde_json::Value = serde_json::from_slice(&page.to_bytes()).unwrap();
    let names = page["journals"]
        .as_array()
        .unwrap()
        .iter()
        .map(|journal| journal["name"].as_str().unwrap().to_owned());
    names.filter(|name| name != "system").collect()
}

/// A connection to the first node with this user's certificate.
fn connected(cluster: &Cluster, who: &str) -> Channel {
    let CertificateFiles { ca, cert, key } = cluster.certificate_files(who).unwrap();
    let tls = TlsFiles {
        ca,
        identity: Some(TlsIdentity { cert, key }),
        server_name: None,
    };
    let connector = Arc::new(TcpConnector::new(Some(tls), false).unwrap());
    channel(
        &cluster.node(0).endpoint().to_string(),
        connector,
        &ChannelOptions::default(),
    )
    .unwrap()
}

fn client(cluster: &Cluster, who: &str) -> journal_client::Cluster {
    let settings = Timers::Calm.client_settings();
    cluster
        .client_with_certificate(cluster.certificate_files(who), settings)
        .unwrap()
}

/// Replaces the file atomically, as an operator should.
fn write_atomically(at: &Path, text: &str) {
    let fresh = at.with_extension("fresh");
    std::fs::write(&fresh, text).unwrap();
    std::fs::rename(&fresh, at).unwrap();
}

async fn read_one(journal: &RemoteJournal, from: Position) -> Result<String, Error> {
    read_first(journal, from).await.map(|(payload, _)| payload)
}

/// The payload and the writer of the first entry at or after `from`.
async fn read_first(journal: &RemoteJournal, from: Position) -> Result<(String, String), Error> {
    let mut tail = journal.tail(from).await?;
    while let Some(run) = tail.next().await {
        let run = run.map_err(|end| match end {
            TailError::Failed(error) => error,
            other => panic!("{other}"),
        })?;
        if let Some(entry) = run.entries.first() {
            return Ok((
                String::from_utf8_lossy(&entry.payload).into_owned(),
                entry.writer.to_string(),
            ));
        }
    }
    panic!("the tail ended")
}

/// Errors that may contain a refusal.
trait Refused {
    fn reason(&self) -> Option<RefusalReason>;
}

impl Refused for Error {
    fn reason(&self) -> Option<RefusalReason> {
        match self {
            Error::Refused(refusal) => Some(refusal.reason),
            _ => None,
        }
    }
}

impl Refused for AppendError {
    fn reason(&self) -> Option<RefusalReason> {
        match self {
            AppendError::Rejected(refusal) => Some(refusal.reason),
            AppendError::Unknown(_) => None,
        }
    }
}

fn is_denied<T, E: Refused>(done: &Result<T, E>) -> bool {
    done.as_ref().err().and_then(Refused::reason) == Some(RefusalReason::Forbidden)
}

fn denied<T, E: Refused + std::fmt::Debug>(what: &str, done: Result<T, E>) {
    assert!(is_denied(&done), "{what}: {:?}", done.err());
}
