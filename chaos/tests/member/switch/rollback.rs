//! The rollback when `etcdutl` or stock etcd fail, or are slow to start, and when memory or etcd's
//! quota run short.

use std::process::Command;

use local_cluster::members::{Engine, Program};
use local_cluster::{run, skipped};
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{CompactionRequest, DeleteRangeRequest, StatusRequest};

use super::{
    JOB, begin_switch, hold_rehearsals, setup, switch, tried, wait_engine, wait_held, wait_reason,
    wrap,
};

/// First `etcdutl` changes one byte of a value. Then stock etcd passes its trial, but fails on the
/// member's own files.
#[tokio::test]
async fn the_journal_is_kept_until_a_checked_database_has_served() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.start().await.unwrap();
    let member = &members[0];
    let mut client = members.client(0);
    for key in ["deleted", "overwritten", "overwritten"] {
        client.put(key, "precious").await.unwrap();
    }
    let deleted = client
        .kv
        .delete_range(DeleteRangeRequest {
            key: "deleted".into(),
            ..Default::default()
        })
        .await;
    let revision = deleted.unwrap().into_inner().header.unwrap().revision;
    client
        .kv
        .compact(CompactionRequest {
            revision,
            physical: false,
        })
        .await
        .unwrap();
    let [damages, fails] = ["damages", "fails"].map(|name| member.home().join(name));
    [&damages, &fails]
        .iter()
        .for_each(|file| std::fs::write(file, "").unwrap());
    let damage = r#"LC_ALL=C sed -i s/precious/precioux/g "$5/member/snap/db""#;
    wrap(
        member,
        "etcdutl",
        &format!(r#""$real" "$@" && if [ -e "$home/damages" ]; then {damage}; fi"#),
    );
    wrap(
        member,
        "etcd.stock",
        r#"[ -e "$home/fails" ] && [ "$ETCD_DATA_DIR" = "$home/data" ] || exec "$real"; . "$home/fails"; false"#,
    );
    let mut logs = begin_switch(&members, Engine::Etcd).await;
    wait_reason(member, "the database that etcdutl has restored is wrong").await;
    let last = members.client(0).put("last", "write").await.unwrap();
    assert_eq!(logs[0].count("stopping"), 0);

    std::fs::remove_file(damages).unwrap();
    assert!(!member.wait_end().await.unwrap().success());
    assert_eq!(logs[0].wait_count("settled").await, 1);
    // Neither another start nor a takeover deletes anything.
    member.start_as(Program::Ours).unwrap();
    assert!(!member.wait_end().await.unwrap().success());
    let stock = member.bin().join("etcd.stock");
    let away = member.bin().join("away");
    std::fs::rename(&stock, &away).unwrap();
    begin_switch(&members, Engine::Journal).await;
    assert!(!member.wait_end().await.unwrap().success());
    assert!(
        member
            .log_text()
            .contains("stock etcd has not served since the rollback")
    );
    std::fs::rename(&away, &stock).unwrap();
    let store = member.data_dir().join("member/adapter");
    let restore = [
        "restore",
        "--from",
        &store.to_string_lossy(),
        "--file",
        &members.path("rescue.db"),
    ];
    let printed = run(&mut members.tool("etcd-adapter", &restore)).unwrap();
    assert!(printed.contains(&format!("revision {last}")), "{printed}");

    // This etcd runs, but does not serve. The node runs beside it, and shows the journal.
    std::fs::write(&fails, "exec sleep 600").unwrap();
    begin_switch(&members, Engine::Etcd).await;
    wait_reason(member, "keeps the journal until etcd has served").await;
    let journals = || run(&mut members.tool("journal", &["list"])).unwrap_or_default();
    member
        .wait_until("listing the journal", async || {
            journals().contains("kubernetes")
        })
        .await
        .unwrap();
    let refused =
        run(&mut members.tool("journal", &["append", "kubernetes", "entry"])).unwrap_err();
    assert!(refused.contains("closed"), "{refused}");

    std::fs::remove_file(fails).unwrap();
    begin_switch(&members, Engine::Etcd).await;
    wait_engine(&members, Engine::Etcd).await;
    let kept = member.data_dir().join("member/switch-kept.json");
    member
        .wait_until("deleting what was kept", async || !kept.exists())
        .await
        .unwrap();
    assert!(
        !store.join("store").exists()
            && journals().contains("switch")
            && !journals().contains("kubernetes")
    );
    assert_eq!(
        members.client(0).get("last").await.unwrap(),
        Some(("write".into(), last))
    );
}

/// With kubeadm's flag, a starting etcd asks its peers for a hash before it answers their requests.
/// The script lets all three start at the same moment, as on machines of equal speed.
#[tokio::test]
async fn etcds_that_start_together_do_not_wait_for_each_other() {
    let Some(setup) = setup("3.6", 3) else { return };
    let setup = setup.flags(["--feature-gates=InitialCorruptCheck=true"]);
    // A real disk makes the start of each etcd last long enough to meet those of the others.
    let members = setup.below(&std::env::temp_dir()).start().await.unwrap();
    let together = r#"if [ "$ETCD_DATA_DIR" = "$home/data" ]; then
            echo >>"$home/../starts"
            until [ $(wc -l <"$home/../starts") -ge 3 ]; do sleep 0.01; done
        fi
        exec "$real""#;
    for member in members.iter() {
        wrap(member, "etcd.stock", together);
    }
    begin_switch(&members, Engine::Etcd).await;
    members.wait_ready().await.unwrap();
    let writer = members.record();
    wait_engine(&members, Engine::Etcd).await;
    let written = writer.check(&members).await.unwrap();
    println!("the longest pause: {:?}", written.longest_pause());

    for member in members.iter() {
        let log = member.log_text();
        assert!(log.contains("starting initial corruption check"));
        let mut failures = log.lines().filter(|it| it.contains("failed hash kv"));
        let has_waited = |line: &&str| line.contains("deadline exceeded");
        assert_eq!(failures.find(has_waited), None);
    }
}

#[tokio::test]
async fn a_member_is_alive_while_etcd_starts_after_the_pause() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.start().await.unwrap();
    let member = &members[0];
    let slow = r#"[ "$ETCD_DATA_DIR" = "$home/data" ] && exec sleep 600; exec "$real""#;
    wrap(member, "etcd.stock", slow);
    begin_switch(&members, Engine::Etcd).await;
    wait_reason(member, "keeps the journal until etcd has served").await;
    for (path, status) in [
        ("/livez", 200),
        ("/health?exclude=NOSPACE&serializable=true", 200),
        ("/health", 503),
        ("/readyz", 503),
    ] {
        assert_eq!(member.page(path).await.unwrap().status, status, "{path}");
    }
}

/// For lack of memory, the kernel kills the job, or the whole container.
#[tokio::test]
async fn a_killed_rehearsal_is_not_repeated() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.start().await.unwrap();
    let member = &members[0];
    let hold = hold_rehearsals(member);
    begin_switch(&members, Engine::Etcd).await;
    wait_held(member).await;
    member.kill_child(JOB).unwrap();
    wait_reason(member, "(SIGKILL))): delete").await;

    std::fs::remove_file(tried(member)).unwrap();
    wait_held(member).await;
    member.kill9();
    member.start().unwrap();
    wait_reason(member, "(the member was restarted): delete").await;

    // An orderly stop needs no operator.
    std::fs::remove_file(tried(member)).unwrap();
    wait_held(member).await;
    member.restart().await.unwrap();
    std::fs::remove_file(hold).unwrap();
    wait_engine(&members, Engine::Etcd).await;
}

/// A killer that frees memory chooses the largest process, which may be a child of the job.
#[tokio::test]
async fn a_rehearsal_whose_child_was_killed_is_not_repeated() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.start().await.unwrap();
    // A rehearsal runs `etcdutl` first, so each round ends at another program.
    for program in ["etcd.stock", "etcdutl"] {
        wrap(&members[0], program, "kill -9 $$");
        begin_switch(&members, Engine::Etcd).await;
        wait_reason(&members[0], "(SIGKILL))): delete").await;
    }
}

/// The member sees a file of the test in the place of `/proc/meminfo`.
#[tokio::test]
async fn a_rehearsal_runs_only_while_there_is_memory_for_it() {
    let Some(setup) = setup("3.6", 1) else { return };
    if run(Command::new("unshare").args(["--mount", "true"])).is_err() {
        return skipped("no file system can be mounted");
    }
    let members = setup.start().await.unwrap();
    let member = &members[0];
    let leave = |mebibytes: u64| {
        let text = format!("MemAvailable: {} kB\n", mebibytes << 10);
        std::fs::write(member.home().join("meminfo"), text).unwrap();
    };
    let script = r#"export real home; exec unshare --mount bash -c \
        'mount --bind "$home/meminfo" /proc/meminfo && exec -a "$0" "$real" "$@"' "$0" "$@""#;
    wrap(member, "etcd", script);
    hold_rehearsals(member);
    leave(100);
    begin_switch(&members, Engine::Etcd).await;
    wait_reason(member, "MiB of available memory").await;
    assert!(!member.log_text().contains("a rehearsal measures"));

    leave(1000);
    wait_held(member).await;
    leave(10);
    wait_reason(member, "last failure: the switch and etcd's database need").await;
    assert_eq!(member.child(JOB), None);
}

/// Each object is a little larger than a page of etcd's file.
#[tokio::test]
async fn etcd_gets_its_data_back_only_with_room_to_write() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.start_as(Program::Stock).await.unwrap();
    let member = &members[0];
    let put = async |count: usize| {
        let mut client = member.client();
        for number in 0..count {
            client
                .put(&format!("pod/{number}"), vec![7; 4200])
                .await
                .unwrap();
        }
    };
    put(500).await;
    // The restart makes etcd write all objects to its file.
    member.restart().await.unwrap();
    let status = MaintenanceClient::new(member.channel())
        .status(StatusRequest {})
        .await;
    let bytes = status.unwrap().into_inner().db_size_in_use;
    switch(&members, Engine::Journal).await;

    member.set_flag("quota-backend-bytes", &(bytes * 100 / 95).to_string());
    begin_switch(&members, Engine::Etcd).await;
    wait_reason(member, "over 90 % of the quota").await;

    member.set_flag("quota-backend-bytes", &(bytes * 100 / 80).to_string());
    switch(&members, Engine::Etcd).await;
    put(50).await;
}
