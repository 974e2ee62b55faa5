//! Switches whose processes are killed or paused, or whose machines lose power.

use local_cluster::members::{Engine, Member, Program};
use local_cluster::{Deployment, Signal, Unsynced, let_pass};
use tokio::time::timeout;

use super::{AFTER, COPY, HOLDING_MIB, JOB, Log, begin_switch, first_at, is_undecided, other};
use super::{outcome, pause_at, switch, three, three_on_disks, tried, wait_engine, wait_reason};

/// The lines that members log before and after each step, on the way to the journal.
const TO_JOURNAL: [&str; 18] = [
    "beginning",
    "comparing",
    "importing",
    "feeding",
    "imported",
    "loading",
    "warm",
    "fed",
    "joining",
    "stopping",
    "stopped",
    "sealing",
    "sealed",
    "checking",
    "guarding",
    "checked",
    "committed",
    "settled",
];
/// The same for the rollback.
const TO_ETCD: [&str; 10] = [
    "beginning",
    "joining",
    "stopping",
    "stopped",
    "checking",
    "guarding",
    "checked",
    "committed",
    "settled",
    "releasing",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kill {
    Children,
    Supervisor,
    /// All processes of one member.
    Member,
    AllMembers,
    /// All members, with what they have not synced.
    Power,
}

/// Kills at each step of both directions. A switch that commits leaves the cluster ready for the
/// other direction.
async fn kill_at_each_step(kill: Kill) {
    let members = if kill == Kill::Power {
        three_on_disks().await
    } else {
        three(1).await
    };
    let Some(members) = members else { return };
    let mut to_journal = TO_JOURNAL.to_vec();
    let mut to_etcd = TO_ETCD.to_vec();
    let mut engine = Engine::Etcd;
    let mut written = Vec::new();
    while !to_journal.is_empty() || !to_etcd.is_empty() {
        let to = other(engine);
        let steps = if to == Engine::Etcd {
            &mut to_etcd
        } else {
            &mut to_journal
        };
        let step = (!steps.is_empty()).then(|| steps.remove(0));
        let writer = members.record();
        if let Some(step) = step.filter(|_| kill == Kill::Power) {
            members.halt_at(Some(&format!(r#""msg":"switch: {step}""#)));
        }
        let mut logs = begin_switch(&members, to).await;
        members.halt_at(None);
        if let Some(step) = step {
            let victim = first_at(&mut logs, step).await;
            strike(&members, victim, kill).await;
            if kill == Kill::Power {
                let last = logs[victim].steps().last().unwrap();
                assert_eq!(last, step, "the cut has missed its step");
            }
            restart_the_dead(&members);
        }
        engine = outcome(&members, to).await;
        written.push(writer.check(&members).await.unwrap());
        match step {
            Some(step) => println!("to {to:?}, {kill:?} killed at `{step}`: {engine:?} serves"),
            None => assert_eq!(engine, to),
        }
        assert!(
            engine == to || !matches!(step, Some("committed" | "settled" | "releasing")),
            "a commit was undone"
        );
    }
    for written in written {
        written.check(&members[0]).await.unwrap();
    }
}

async fn strike(members: &Deployment, victim: usize, kill: Kill) {
    let member = &members[victim];
    match kill {
        Kill::Children => {
            member
                .children()
                .into_iter()
                .for_each(|child| Signal::Kill.send_to(child));
            // The supervisor exits if stock etcd dies while it serves.
            let _ = timeout(5 * AFTER, member.wait_end()).await;
        }
        Kill::Supervisor => assert!(
            member.kill_supervisor(),
            "a child has outlived its supervisor"
        ),
        Kill::Member => member.kill9(),
        Kill::AllMembers => members.kill_all(),
        Kill::Power => {
            let unsynced = Unsynced::random();
            members.cut_power(unsynced).await.unwrap();
            println!("the power was cut; unsynced data: {unsynced:?}");
        }
    }
}

fn restart_the_dead(members: &Deployment) {
    for member in members.iter().filter(|member| !member.runs()) {
        member.kill9();
        member.start_as(Program::Ours).unwrap();
    }
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn children_are_killed_at_each_step() {
    kill_at_each_step(Kill::Children).await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_supervisor_is_killed_at_each_step() {
    kill_at_each_step(Kill::Supervisor).await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_member_is_killed_at_each_step() {
    kill_at_each_step(Kill::Member).await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn all_members_are_killed_at_each_step() {
    kill_at_each_step(Kill::AllMembers).await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn power_cuts_at_each_step_lose_no_write() {
    kill_at_each_step(Kill::Power).await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn the_others_return_to_etcd_if_the_sealer_dies() {
    let Some(members) = three(4).await else {
        return;
    };
    let writer = members.record();
    let mut logs = begin_switch(&members, Engine::Journal).await;
    pause_copies(&members, &mut logs).await;
    let mut others = members.to_vec();
    others.remove(first_at(&mut logs, "sealing").await).kill9();
    assert_eq!(outcome(&others, Engine::Journal).await, Engine::Etcd);
    writer.check(&others).await.unwrap();
}

/// The kernel ends a process that runs out of memory with the same signal.
#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_killed_import_costs_no_pause_and_is_not_repeated() {
    let Some(members) = three(HOLDING_MIB).await else {
        return;
    };
    let writer = members.record();
    let mut logs = begin_switch(&members, Engine::Journal).await;
    let number = first_at(&mut logs, "importing").await;
    let feeder = &members[number];
    Signal::Kill.send_to(job_of(feeder, &mut logs[number]));
    assert_eq!(outcome(&members, Engine::Journal).await, Engine::Etcd);
    wait_reason(feeder, "SIGKILL").await;
    let attempts = logs[number].wait_count("beginning").await;
    let_pass(5 * AFTER, "no second attempt may begin meanwhile").await;
    feeder.replace(Program::Ours).await.unwrap();
    let_pass(5 * AFTER, "nor after a restart").await;
    assert_eq!(logs[number].count("beginning"), attempts);
    assert!(logs.iter_mut().all(|log| log.count("stopping") == 0));

    std::fs::remove_file(tried(feeder)).unwrap();
    wait_engine(&members, Engine::Journal).await;
    writer.check(&members).await.unwrap();
}

/// Pauses each member's copy between its last job before the stop and its first job afterwards.
async fn pause_copies(members: &Deployment, logs: &mut [Log]) -> Vec<u32> {
    let mut copies = Vec::new();
    for (member, log) in members.iter().zip(logs) {
        copies.push(pause_at(member, log, "joining", COPY).await);
    }
    copies
}

/// Returns the members once the first two of them have said `Checked`. The job of the last is
/// paused, and its process is returned, too.
async fn two_have_checked(members: &Deployment, to: Engine) -> (Vec<Member>, u32) {
    let mut logs = begin_switch(members, to).await;
    let mut order = members.to_vec();
    let job = if to == Engine::Journal {
        let mut copies = pause_copies(members, &mut logs).await;
        // All wait for the seal, so its member must not be the last.
        let sealer = first_at(&mut logs, "sealing").await;
        order.swap(0, sealer);
        logs.swap(0, sealer);
        copies.swap(0, sealer);
        Signal::Continue.send_to(copies[0]);
        Signal::Continue.send_to(copies[1]);
        copies[2]
    } else {
        first_at(&mut logs[2..], "checking").await;
        let job = job_of(&members[2], &mut logs[2]);
        Signal::Stop.send_to(job);
        job
    };
    first_at(&mut logs[..1], "checked").await;
    first_at(&mut logs[1..2], "checked").await;
    assert_eq!(logs[2].count("checked"), 0, "the check was too fast");
    (order, job)
}

fn job_of(member: &Member, log: &mut Log) -> u32 {
    loop {
        if let Some(job) = member.child(JOB) {
            return job;
        }
        assert!(
            member.runs() && log.count("guarding") == 0,
            "the job was too fast"
        );
    }
}

/// The others commit while the member is down. It then starts alone, first as stock etcd.
#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_guarded_member_serves_nothing_before_the_verdict() {
    let Some(members) = three(4).await else {
        return;
    };
    let writer = members.record();
    for to in [Engine::Journal, Engine::Etcd] {
        let (members, job) = two_have_checked(&members, to).await;
        members[0].kill9();
        Signal::Continue.send_to(job);
        assert_eq!(outcome(&members[1..], to).await, to);
        writer.wait_for_write(&members[1]).await.unwrap();
        members.iter().for_each(|member| member.kill9());

        members[0].start_as(Program::Stock).unwrap();
        assert!(!members[0].wait_end().await.unwrap().success());
        members[0].start_as(Program::Ours).unwrap();
        wait_reason(&members[0], "the verdict").await;
        let_pass(2 * AFTER, "the member must not decide meanwhile").await;
        assert!(is_undecided(&members[0]));
        assert_eq!(
            (members[0].child("stock"), members[0].child("adapter")),
            (None, None)
        );
        members[1].start_as(Program::Ours).unwrap();
        members[2].start_as(Program::Ours).unwrap();
        wait_engine(&members, to).await;
    }
    writer.check(&members).await.unwrap();
}

/// The procedure of troubleshooting/quorum-loss.md. The survivor's verdict can never be read.
#[tokio::test]
#[ignore = "run by `make soak`"]
async fn an_undecided_survivor_is_restored_from_its_database() {
    for (to, database) in [
        (Engine::Journal, "snap.etcd/db"),
        (Engine::Etcd, "etcd-next/snap/db"),
    ] {
        let Some(members) = three(4).await else {
            return;
        };
        if to == Engine::Etcd {
            switch(&members, Engine::Journal).await;
        }
        let written = members.record().check(&members).await.unwrap();
        let (order, _) = two_have_checked(&members, to).await;
        let survivor = &order[0];
        survivor.kill9();
        order[1..].iter().for_each(|lost| lost.wipe().unwrap());
        survivor.start_as(Program::Ours).unwrap();
        wait_reason(survivor, "see troubleshooting/quorum-loss.md").await;
        survivor.stop().await.unwrap();

        let old = members.dir().join("old");
        std::fs::rename(survivor.data_dir(), &old).unwrap();
        let mut restore = std::process::Command::new(survivor.bin().join("etcdutl"));
        restore
            .args(["snapshot", "restore", "--skip-hash-check"])
            .arg(old.join("member").join(database));
        restore.args(["--bump-revision=1000000000", "--mark-compacted"]);
        restore
            .arg("--data-dir")
            .arg(survivor.data_dir())
            .args(["--name", survivor.name()]);
        restore.arg(format!(
            "--initial-cluster={}={}",
            survivor.name(),
            survivor.peer_url()
        ));
        restore.arg(format!(
            "--initial-advertise-peer-urls={}",
            survivor.peer_url()
        ));
        assert!(restore.output().unwrap().status.success());
        survivor.replace(Program::Ours).await.unwrap();
        written.check(survivor).await.unwrap();
    }
}

/// First the last member wakes up after the others' `Abort`. Then its `Checked` races with a
/// restart's `Abort`.
#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_late_check_and_an_abort_lead_to_one_verdict() {
    let Some(members) = three(4).await else {
        return;
    };
    let writer = members.record();
    for to in [Engine::Journal, Engine::Etcd] {
        let (order, _) = two_have_checked(&members, to).await;
        order[2].send(Signal::Stop);
        assert_eq!(outcome(&order[..2], to).await, other(to));
        order[2].send(Signal::Continue);
        assert_eq!(outcome(&members, to).await, other(to));

        let (order, job) = two_have_checked(&members, to).await;
        order[0].kill9();
        order[0].start_as(Program::Ours).unwrap();
        Signal::Continue.send_to(job);
        let engine = outcome(&members, to).await;
        println!("to {to:?}, a check has raced with an abort: {engine:?} serves");
        if engine != to {
            members
                .iter()
                .for_each(|member| std::fs::remove_file(tried(member)).unwrap());
            switch(&members, to).await;
        }
    }
    writer.check(&members).await.unwrap();
}
