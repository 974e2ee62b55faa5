//! A member is healthy only if the next machine may be restarted.

use std::process::Command;
use std::sync::Arc;

use journal_client::TcpConnector;
use journal_log::disk::real::RealFs;
use journal_server::config::Config;
use journal_server::process::env::NodeEnv;
use journal_server::process::fatal::FatalError;
use journal_server::server::NodeServer;
use journal_server::state::LEVEL;
use local_cluster::members::Member;
use local_cluster::{Deployment, Recorder, Signal, Timers, Workload, eventually};
use proto::JournalId;
use proto::etcd::AlarmRequest;
use proto::etcd::maintenance_client::MaintenanceClient;

use crate::operator::*;

fn run(program: &str, args: &[&str]) {
    assert!(Command::new(program).args(args).status().unwrap().success());
}

/// Waits until every health check reports the trouble, while the member stays live and serves.
/// Returns its advice.
async fn wait_without_vote(member: &Member, trouble: &str) -> String {
    let shows = async |path, status, text: &str| {
        member
            .page(path)
            .await
            .is_ok_and(|page| page.status == status && page.body.contains(text))
    };
    let mut errors = String::new();
    let reports = async || {
        errors = try_status(member)
            .await
            .map(|status| status.errors.concat())
            .unwrap_or_default();
        // `etcdctl endpoint health` fails if any alarm is listed.
        let alarms = MaintenanceClient::new(member.channel())
            .alarm(AlarmRequest::default())
            .await;
        errors.starts_with(trouble)
            && alarms.is_ok_and(|answer| answer.get_ref().alarms.len() == 1)
            && shows("/readyz", 503, &format!("[-]vote failed: {trouble}")).await
            && shows("/health", 503, &format!("NO VOTE:{trouble}")).await
            && shows(
                "/metrics",
                200,
                &format!("adapter_trouble{{trouble=\"{trouble}\"}} 1"),
            )
            .await
            && shows("/metrics", 200, "\netcd_server_has_leader 0\n").await
            && shows("/livez", 200, "ok").await
            && shows("/health?serializable=true", 200, "true").await
            && member
                .client()
                .put("without a vote", trouble.to_owned())
                .await
                .is_ok()
    };
    member
        .wait_until(&format!("reporting {trouble}"), reports)
        .await
        .unwrap();
    errors
}

#[tokio::test]
async fn a_member_without_a_vote_serves_but_is_not_ready() {
    let members = Deployment::drop_in(3).start().await.unwrap();
    let member = &members[0];
    let other = &members[1];
    let writer = members.record();
    let id = listed_id(member).await;
    let other_id = listed_id(other).await;

    let node = member.child("node").unwrap();
    Signal::Stop.send_to(node);
    wait_without_vote(member, "node-down").await;
    other.wait_ready().await.unwrap();
    Signal::Continue.send_to(node);
    member.wait_ready().await.unwrap();

    // The directory is put back from a copy. Only a leader that has seen the lost entries
    // acknowledged detects that. The member follows after its restart, so its later stops move no
    // leadership.
    let data = member.data_dir().display().to_string();
    let copy = members.path("copy");
    member.stop().await.unwrap();
    run("cp", &["-a", &data, &copy]);
    writer.wait_for_write(other).await.unwrap();
    member.restart().await.unwrap();
    member.stop().await.unwrap();
    member.wipe().unwrap();
    run("cp", &["-a", &copy, &data]);
    member.start().unwrap();
    let advice = wait_without_vote(member, "node-quarantined").await;
    assert!(
        advice.ends_with("remove this member and add it again"),
        "{advice}"
    );
    let is_refused = async || {
        try_remove(other, other_id)
            .await
            .unwrap_err()
            .message()
            .ends_with("unhealthy cluster")
    };
    other
        .wait_until(
            "refusing to leave the quarantined node a deciding vote",
            is_refused,
        )
        .await
        .unwrap();

    remove(other, id).await;
    member.wipe().unwrap();
    add(other, member, false).await;
    member.set_flag("initial-cluster-state", "existing");
    // kubeadm's startup probe restarts a member that catches up. Its node keeps its id and what it
    // has received, which shows while the other nodes are frozen.
    let received = async || {
        let node = node_status(member).await?;
        Some((
            node.node_id,
            node.groups
                .iter()
                .find(|group| group.id() != JournalId::SYSTEM)?
                .durable,
        ))
    };
    member.start().unwrap();
    member
        .wait_until("catching up", async || {
            received().await.is_some_and(|it| it.1 > 1)
        })
        .await
        .unwrap();
    let (node_id, durable) = received().await.unwrap();
    member.kill9();
    let nodes = [1, 2].map(|other| members[other].child("node").unwrap());
    nodes.iter().for_each(|node| Signal::Stop.send_to(*node));
    member.start().unwrap();
    let has_kept = async || {
        received()
            .await
            .is_some_and(|it| it.0 == node_id && it.1 >= durable)
    };
    member
        .wait_until("holding its entries", has_kept)
        .await
        .unwrap();
    nodes
        .iter()
        .for_each(|node| Signal::Continue.send_to(*node));
    member.wait_ready().await.unwrap();
    let node = node_status(member).await.unwrap();
    assert!(
        node.groups
            .iter()
            .all(|group| group.voters.contains(&node.node_id)),
        "ready without a vote: {node:?}"
    );
    writer.check(&members).await.unwrap();
}

/// The supervisor accepts the connections to its node, so a member that starts could not reach that
/// node.
#[tokio::test]
async fn the_node_of_a_frozen_supervisor_stops_leading() {
    let members = Deployment::drop_in(3).start().await.unwrap();
    let frozen = &members[0];
    let other = &members[1];
    let writer = members.record();
    let admin = journal(frozen);
    let node = node_status(frozen).await.unwrap();
    for group in &node.groups {
        let moved = async || {
            admin
                .transfer_leader(group.id(), Some(proto::NodeId(node.node_id)))
                .await
                .is_ok()
        };
        frozen.wait_until("leading", moved).await.unwrap();
    }
    Signal::Stop.send_to(frozen.pid().unwrap());
    other.restart().await.unwrap();
    wait_without_vote(frozen, "supervisor-hangs").await;
    let is_led = async || {
        node_status(other)
            .await
            .is_some_and(|it| it.groups.iter().all(|it| it.leader != node.node_id))
    };
    other
        .wait_until("led by another node", is_led)
        .await
        .unwrap();
    frozen.send(Signal::Continue);
    members.wait_ready().await.unwrap();
    writer.check(&members).await.unwrap();
}

#[tokio::test]
async fn the_clients_of_a_frozen_adapter_fail_over() {
    let members = Deployment::drop_in(2).start().await.unwrap();
    let member = &members[0];
    let writer = Recorder::start(&members[..1], Workload::default());
    let has_standby = async || {
        member
            .page("/metrics")
            .await
            .unwrap()
            .body
            .contains("adapter_standby_adapters 1\n")
    };
    member
        .wait_until("knowing its standby adapter", has_standby)
        .await
        .unwrap();
    writer.wait_for_write(member).await.unwrap();
    Signal::Stop.send_to(member.child("child").unwrap());
    member
        .wait_log("the adapter is killed: it is frozen")
        .await
        .unwrap();
    member.wait_ready().await.unwrap();
    let written = writer.check(&members[..1]).await.unwrap();
    println!(
        "    {written}; the longest gap was {:.2?}",
        written.longest_pause()
    );
}

#[tokio::test]
async fn an_archive_that_cannot_be_opened_shows_in_the_status() {
    let members = Deployment::drop_in(1)
        .variable("ETCD_ARCHIVE", "/no/such/directory")
        .start()
        .await
        .unwrap();
    let shows = async || {
        members[0]
            .page("/status.json")
            .await
            .is_ok_and(|page| page.body.contains("ArchiveBehind"))
    };
    members[0]
        .wait_until("showing the problem", shows)
        .await
        .unwrap();

    // Another member's archiver would keep the archive fresh, so the command names this one.
    let endpoint = format!("--endpoints={}", members[0].endpoint());
    let mut check = members.tool("etcd-adapter", &["status", "--check", &endpoint]);
    let printed = local_cluster::run(&mut check).unwrap_err();
    assert!(
        printed.contains("ArchiverDown: the archiver of m0"),
        "{printed}"
    );
}

/// The test holds up each step of the stop, by freezing the child that the member waits for.
#[tokio::test]
async fn a_stopping_member_keeps_no_client_waiting() {
    let archive = tempfile::tempdir().unwrap();
    let members = Deployment::drop_in(1).variable("ETCD_ARCHIVE", archive.path().to_str().unwrap());
    let members = members.start().await.unwrap();
    let member = &members[0];
    let [archiver, node] = ["archiver", "node"].map(|child| member.child(child).unwrap());
    Signal::Stop.send_to(archiver);
    member.send(Signal::Terminate);
    let is_stopping = async || {
        member
            .page("/readyz")
            .await
            .is_ok_and(|page| page.body.contains("failed: stopping"))
    };
    member.wait_until("unready", is_stopping).await.unwrap();
    member
        .client()
        .put("while", "the archiver writes")
        .await
        .unwrap();

    Signal::Stop.send_to(node);
    Signal::Continue.send_to(archiver);
    let refuses = async || {
        tokio::net::TcpStream::connect(member.endpoint())
            .await
            .is_err()
    };
    member
        .wait_until("refusing clients", refuses)
        .await
        .unwrap();
    Signal::Continue.send_to(node);
    assert!(member.wait_end().await.unwrap().success());
    assert!(
        member.log_text().contains("the node has stopped"),
        "{}",
        member.log_end()
    );
}

/// Runs the node of a stopped member in this process, as a release with one more feature level.
async fn start_newer_node(member: &Member) -> NodeServer {
    let flags = [
        "node".to_owned(),
        "--name=node".to_owned(),
        format!("--data-dir={}/member/journal", member.data_dir().display()),
        format!("--listen={}", member.peer_endpoint()),
        "--replace-after=0s".to_owned(),
        "--segment-size=16MiB".to_owned(),
    ];
    let variables = Timers::Calm.variables().into_iter();
    let variables = variables.map(|(name, value)| (name.into(), value.into()));
    let config = Config {
        kind: proto::NodeKind::Managed,
        name: member.peer_endpoint().to_string(),
        ..Config::load(flags, variables.collect()).unwrap()
    };
    let env = NodeEnv {
        level: LEVEL + 1,
        ..NodeEnv::production(Arc::new(RealFs))
    };
    let connector = Arc::new(TcpConnector::new(None, false).unwrap());
    let started = NodeServer::start(config, env, connector, FatalError::default());
    started.await.unwrap()
}

/// A release raises the level of the nodes alone, and the operator goes back too late. The adapter
/// understands everything, so only the node can tell that no other member may be changed.
#[tokio::test]
async fn a_member_whose_node_alone_is_too_old_says_so() {
    let members = Deployment::drop_in(3).start().await.unwrap();
    members
        .client(0)
        .put("before", "the upgrade")
        .await
        .unwrap();
    for member in members.iter() {
        member.stop().await.unwrap();
    }
    let mut newer = Vec::new();
    for member in members.iter() {
        newer.push(start_newer_node(member).await);
    }
    let admin = journal(&members[0]);
    let raised = async || admin.raise_level(LEVEL + 1).await.is_ok();
    eventually("the level rises", raised).await.unwrap();

    let old = &members[2];
    newer.pop().unwrap().shutdown().await;
    old.start().unwrap();
    let advice = wait_without_vote(old, "upgrade-needed").await;
    assert!(advice.contains("upgrade this member"), "{advice}");
    assert!(old.client().get("before").await.unwrap().is_some());
}
