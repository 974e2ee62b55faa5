//! etcd's robustness tests through a switch. One history begins on stock etcd, goes on on the
//! journal, and ends on stock etcd.

use local_cluster::Fault;
use local_cluster::members::{Engine, Program};

use super::{begin_switch, first_at, outcome, setup, switch};
use crate::robustness::{IN_ONE_PLACE, Run, Target, Traffic, repeat};

/// Members of the etcd whose model judges them. A compaction that overtakes the copy ends an
/// attempt, so the peer compacts less often than etcd's five times a second.
async fn on_stock_etcd(count: usize, traffic: Traffic) -> Option<Run> {
    let setup = setup("3.7", count)?.zones(IN_ONE_PLACE);
    Run::start(setup, Program::Stock, traffic, &["-compact-every=5s"]).await
}

/// Switches by rolling changes. Between the two switches, the journal loses its leader.
async fn there_and_back(count: usize, traffic: Traffic) -> Option<()> {
    let mut run = on_stock_etcd(count, traffic).await?;
    switch(&run.deployment, Engine::Journal).await;
    run.wait_for_writes().await;
    run.inject(Fault::Kill, Target::Leader).await;
    run.inject(Fault::CutOff, Target::Leader).await;
    switch(&run.deployment, Engine::Etcd).await;
    run.wait_for_writes().await;
    run.deployment.replace_all(Program::Stock).await.unwrap();
    run.wait_for_writes().await;
    run.judge(&format!("{count} members switch and go back"))
        .await;
    Some(())
}

#[tokio::test]
#[ignore = "run by `make test-robustness`"]
async fn three_members_are_linearizable_through_both_switches() {
    let run = async |traffic| there_and_back(3, traffic).await;
    repeat(Traffic::Kubernetes, run).await;
}

#[tokio::test]
#[ignore = "run by `make test-robustness`"]
async fn five_members_are_linearizable_through_both_switches() {
    let run = async |traffic| there_and_back(5, traffic).await;
    repeat(Traffic::Etcd, run).await;
}

/// In each direction, a member is killed when its engine has stopped, which rolls the switch back.
/// In the next attempt, a member is killed after the commit.
#[tokio::test]
#[ignore = "run by `make test-robustness`"]
async fn interrupted_switches_are_linearizable() {
    repeat(Traffic::Etcd, async |traffic| {
        let mut run = on_stock_etcd(3, traffic).await?;
        let mut aborted = 0;
        for to in [Engine::Journal, Engine::Etcd] {
            // On a busy machine, the first kill may come too late to stop the switch.
            if kill_at(&mut run, to, "stopped").await != to {
                aborted += 1;
                assert_eq!(kill_at(&mut run, to, "committed").await, to);
            }
        }
        let scenario = format!("3 members switch and go back, after {aborted} aborts");
        run.judge(&scenario).await;
        Some(())
    })
    .await;
}

/// Begins a switch, and kills the first member that reaches the step. Returns the engine that
/// takes the traffic afterwards.
async fn kill_at(run: &mut Run, to: Engine, step: &str) -> Engine {
    let members = &run.deployment;
    let mut logs = begin_switch(members, to).await;
    let victim = &members[first_at(&mut logs, step).await];
    victim.kill9();
    victim.start().unwrap();
    let engine = outcome(members, to).await;
    run.faults += 1;
    run.wait_for_writes().await;
    engine
}
