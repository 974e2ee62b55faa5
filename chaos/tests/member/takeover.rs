//! The data directory of a single etcd member is taken over in place.

use std::process::Command;
use std::time::Duration;

use local_cluster::members::{Engine, Member, Program, Stock, stock};
use local_cluster::{Deployment, let_pass};
use proto::etcd::MemberRemoveRequest;
use proto::etcd::cluster_client::ClusterClient;
use tokio::time::Instant;

/// Stock etcd. Our program finds no `etcd.stock` beside it.
async fn without_a_child(stock: Stock, count: usize) -> Deployment {
    // With a short election timeout, a single member starts sooner.
    let flags = vec!["--heartbeat-interval=20", "--election-timeout=200"];
    let flags = if count == 1 {
        flags
    } else {
        vec!["--strict-reconfig-check=false"]
    };
    let members = Deployment::drop_in(count)
        .stock(stock)
        .flags(flags)
        .variable("ETCD_ENGINE", "journal")
        .start_as(Program::Stock)
        .await
        .unwrap();
    members
        .iter()
        .for_each(|member| std::fs::remove_file(member.bin().join("etcd.stock")).unwrap());
    members
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

pub fn etcdctl(member: &Member, line: &str) -> String {
    let mut command =
        Command::new(local_cluster::peer("etcdctl").expect("etcdctl can be built if etcd can"));
    // etcdctl allows 2 s for its connection and login, which a busy machine exceeds.
    command.args([
        "--endpoints",
        &member.client_url(),
        "--command-timeout=30s",
        "--dial-timeout=30s",
    ]);
    run(command.args(line.split(' ')))
}

/// The names, sizes and times of change of all files in the data directory.
fn files(member: &Member) -> String {
    run(Command::new("find")
        .arg(member.data_dir())
        .args(["-type", "f", "-printf", "%P %s %T@\n"]))
}

#[tokio::test]
async fn revisions_leases_users_and_the_member_id_are_kept() {
    for version in Stock::VERSIONS {
        let Some(stock) = stock(version) else { return };
        let members = without_a_child(stock, 1).await;
        let member = &members[0];
        let lease = etcdctl(member, "lease grant 600")
            .split(' ')
            .nth(1)
            .unwrap()
            .to_owned();
        for line in [
            "put a 1",
            "put a 2",
            "del a",
            &format!("put b 3 --lease={lease}"),
            "user add root:pw",
        ] {
            etcdctl(member, line);
        }
        etcdctl(member, "user grant-role root root");
        etcdctl(member, "auth enable");
        let as_root = |line: &str| etcdctl(member, &format!("--user=root:pw {line}"));
        let listed = as_root("member list");

        member.stop().await.unwrap();
        let database = std::fs::read(member.data_dir().join("member/snap/db")).unwrap();
        member.start_as(Program::Ours).unwrap();
        member.wait_engine(Engine::Journal).await.unwrap();
        assert_eq!(as_root("get a --rev=2"), "a\n1\n", "{version}");
        assert!(
            as_root("put c 4 -w json").contains(r#""revision":6"#),
            "{version}"
        );
        assert!(
            as_root(&format!("lease timetolive {lease} --keys")).contains("attached keys([b])"),
            "{version}"
        );
        assert!(
            as_root("auth status").contains("Authentication Status: true"),
            "{version}"
        );
        assert_eq!(as_root("member list"), listed, "{version}");
        let before = member.data_dir().join("member/etcd-before/member");
        assert!(
            std::fs::read(before.join("snap/db")).unwrap() == database,
            "{version}"
        );
        assert!(
            before.join("wal").read_dir().unwrap().next().is_some(),
            "{version}"
        );

        // A manifest that is rolled back meets the guard file.
        member.stop().await.unwrap();
        member.start_as(Program::Stock).unwrap();
        assert!(!member.wait_end().await.unwrap().success(), "{version}");
    }
}

/// Each round is killed later than the one before. Whenever the guard file is not there yet, stock
/// etcd serves again and takes more writes, which the next takeover must not miss. etcd is killed
/// too, so its last writes are only in its log.
#[tokio::test]
async fn a_takeover_may_be_killed_at_any_time() {
    let Some(stock) = stock("3.6") else { return };
    let members = without_a_child(stock, 1).await;
    // A clean stop writes the member list to the database. A takeover is refused while it is only
    // in the log.
    members[0].replace(Program::Stock).await.unwrap();
    let member = &members[0];
    let writer = members.record();
    let dir = member.data_dir().join("member");
    let mut delay = Duration::ZERO;
    let mut rounds = 0;
    while dir.join("snap").is_dir() {
        if rounds > 0 {
            member.start_as(Program::Stock).unwrap();
        }
        writer.wait_for_write(member).await.unwrap();
        member.kill9();
        let begun = member.log_text().matches(BEGINS).count();
        member.start_as(Program::Ours).unwrap();
        member
            .wait_until("taking over", async || {
                member.log_text().matches(BEGINS).count() > begun
            })
            .await
            .unwrap();
        let deadline = Instant::now() + delay;
        // The last round is killed as soon as the guard file is there.
        while Instant::now() < deadline && dir.join("snap").is_dir() {
            let_pass(
                Duration::from_millis(1),
                "the kill must come within a millisecond of its moment",
            )
            .await;
        }
        member.kill9();
        (delay, rounds) = (delay * 2 + Duration::from_millis(10), rounds + 1);
    }
    println!("the guard file was set in round {rounds}");
    member.replace(Program::Ours).await.unwrap();
    assert_eq!(member.engine().await, Some(Engine::Journal));
    assert!(!dir.join("wal").exists());
    writer.check(&members).await.unwrap();
}

/// The line with which a takeover begins.
const BEGINS: &str = "taking over etcd's data";

#[tokio::test]
async fn a_member_of_several_is_refused_without_stock_etcd() {
    let Some(stock) = stock("3.7") else { return };
    let members = without_a_child(stock, 2).await;
    members.iter().for_each(Member::kill9);
    let before = files(&members[0]);
    members[0].start_as(Program::Ours).unwrap();
    assert!(!members[0].wait_end().await.unwrap().success());
    let log = members[0].log_text();
    assert!(
        log.contains("this directory belongs to an etcd cluster")
            && log.contains("Nothing was changed")
    );
    assert_eq!(files(&members[0]), before);
}

/// The database of a removed leader lists one member, but that is the other one, which has the
/// cluster's history.
#[tokio::test]
async fn a_removed_member_is_not_taken_over() {
    let Some(stock) = stock("3.5") else { return };
    let members = without_a_child(stock, 2).await;
    let leads = members[1]
        .page("/metrics")
        .await
        .unwrap()
        .body
        .contains("etcd_server_is_leader 1");
    let removed = &members[usize::from(leads)];
    let list = etcdctl(removed, "member list");
    let id = list
        .lines()
        .find(|line| line.contains(&removed.peer_url()))
        .unwrap()
        .split(',')
        .next()
        .unwrap();
    let request = MemberRemoveRequest {
        id: u64::from_str_radix(id, 16).unwrap(),
    };
    // The member may stop before it answers.
    let _ = ClusterClient::new(removed.channel())
        .member_remove(request)
        .await;
    removed.wait_end().await.unwrap();
    removed.start_as(Program::Ours).unwrap();
    assert!(!removed.wait_end().await.unwrap().success());
    assert!(
        removed
            .log_text()
            .contains("this member is not in its etcd cluster's member list")
    );
}

/// A snapshot of the journal is restored as etcd's operators do it, first with `etcd.stock` and
/// then without.
#[tokio::test]
async fn a_member_starts_after_etcdutl_snapshot_restore() {
    let Some(stock) = stock("3.6") else { return };
    let members = Deployment::drop_in(1)
        .stock(stock.clone())
        .variable("ETCD_ENGINE", "journal")
        .variable("ETCD_SWITCH_AFTER", "1s")
        .start()
        .await
        .unwrap();
    let member = &members[0];
    let writer = members.record();
    let written = writer.check(&members).await.unwrap();
    let snapshot = members.dir().join("snapshot.db");
    etcdctl(member, &format!("snapshot save {}", snapshot.display()));
    for has_stock in [true, false] {
        etcdctl(member, "put later 1");
        member.wipe().unwrap();
        let mut restore = Command::new(&stock.etcdutl);
        restore
            .args(["snapshot", "restore"])
            .arg(&snapshot)
            .arg("--data-dir")
            .arg(member.data_dir());
        restore.args([
            "--name",
            member.name(),
            "--initial-cluster",
            &members.initial_cluster(),
        ]);
        run(restore.args([
            "--initial-advertise-peer-urls",
            &member.peer_url(),
            "--bump-revision=1000",
            "--mark-compacted",
        ]));
        if !has_stock {
            std::fs::remove_file(member.bin().join("etcd.stock")).unwrap();
        }
        member.start_as(Program::Ours).unwrap();
        member.wait_engine(Engine::Journal).await.unwrap();
        written.check(member).await.unwrap();
        assert_eq!(etcdctl(member, "get later"), "");
    }
}
