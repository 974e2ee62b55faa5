//! Servers that call each other by host name, as those of the chart do, while their surroundings
//! fail.

use std::time::Duration;

use local_cluster::{Deployment, Fault, Setup, Timers, eventually, let_pass, skipped};

const ALL: [usize; 3] = [0, 1, 2];

fn both_deployments() -> [Setup; 2] {
    [Deployment::standalone(3), Deployment::drop_in(3)]
}

async fn start_with_names(setup: Setup) -> Option<Deployment> {
    start_in_surroundings(setup.host_names()).await
}

async fn start_in_surroundings(setup: Setup) -> Option<Deployment> {
    let setup = setup.tls().timers(Timers::Production);
    let mut deployment = setup.prepare().await.unwrap();
    let added = deployment.add_surroundings();
    added.inspect_err(|why| skipped(&why.to_string())).ok()?;
    deployment.start().await.unwrap();
    Some(deployment)
}

async fn wait_for_puts(deployment: &Deployment, machines: &[usize]) {
    for &machine in machines {
        let mut client = deployment.client(machine);
        let put = async || client.put("key", "value").await;
        let what = format!("machine {machine} takes a put");
        eventually(&what, put).await.unwrap();
    }
}

fn has_logged(deployment: &Deployment, text: &str) -> bool {
    let logs = deployment.logs().into_iter();
    logs.flat_map(std::fs::read_to_string)
        .any(|log| log.contains(text))
}

/// A new leader needs connections that no process has used before.
async fn fails_over_during(fault: Fault, logged: Option<&str>) {
    for setup in both_deployments() {
        let Some(deployment) = start_with_names(setup).await else {
            return;
        };
        let recorder = deployment.record().comparing_status(&deployment);
        deployment.wait_connected().await.unwrap();
        let leader = deployment.leader_among(&ALL).await.unwrap();
        let others = ALL.into_iter().filter(|it| *it != leader);
        let others: Vec<usize> = others.collect();
        let failover = async {
            wait_for_puts(&deployment, &others).await;
            let is_logged = async || logged.is_none_or(|text| has_logged(&deployment, text));
            eventually("a log names the fault", is_logged)
                .await
                .unwrap();
        };
        let victims = [leader];
        let killed = deployment.during(Fault::Kill, &victims, failover);
        let outcome = deployment.during(fault, &ALL, killed).await;
        outcome.unwrap().unwrap();
        deployment.wait_ready().await.unwrap();
        recorder.check(&deployment).await.unwrap();
    }
}

#[tokio::test]
async fn the_leader_may_die_while_dns_is_silent() {
    fails_over_during(Fault::SilentDns, Some("DNS fails, using its last answer")).await;
}

#[tokio::test]
async fn the_leader_may_die_while_dns_is_wrong() {
    fails_over_during(Fault::WrongDns, None).await;
}

#[tokio::test]
async fn the_leader_may_die_after_the_certificates_have_expired() {
    fails_over_during(Fault::ExpiredCertificate, None).await;
}

/// Every certificate is valid for 127.0.0.1, so a handshake does not tell the nodes apart.
#[tokio::test]
async fn a_majority_may_move_and_an_address_may_be_reused() {
    for setup in both_deployments() {
        let Some(deployment) = start_in_surroundings(setup).await else {
            return;
        };
        let recorder = deployment.record().comparing_status(&deployment);
        let serves = wait_for_puts(&deployment, &ALL);
        let moved = deployment.during(Fault::NewAddress, &[1, 2], serves);
        moved.await.unwrap();
        deployment.wait_ready().await.unwrap();

        let is_noticed = async || has_logged(&deployment, "another node answers at");
        let noticed = eventually("a node notices the other one", is_noticed);
        let reused = deployment.during(Fault::ReusedAddress, &[1], noticed);
        reused.await.unwrap().unwrap();
        deployment.wait_ready().await.unwrap();
        deployment.move_leader_to(1).await.unwrap();
        wait_for_puts(&deployment, &ALL).await;
        recorder.check(&deployment).await.unwrap();
    }
}

#[tokio::test]
async fn all_machines_restart_while_dns_is_slow() {
    for setup in both_deployments() {
        let Some(deployment) = start_with_names(setup).await else {
            return;
        };
        let restart = async {
            let stopped = deployment.during(Fault::Stop, &ALL, async {});
            stopped.await.unwrap();
            deployment.wait_ready().await.unwrap();
            wait_for_puts(&deployment, &ALL).await;
        };
        let outcome = deployment.during(Fault::SlowDns, &ALL, restart).await;
        outcome.unwrap();
        assert!(has_logged(&deployment, "DNS is slow"));
    }
}

#[tokio::test]
async fn the_leader_may_die_while_no_thread_can_be_started() {
    for setup in both_deployments() {
        let Some(deployment) = start_with_names(setup).await else {
            return;
        };
        deployment.refuse_threads().unwrap();
        let_pass(Duration::from_secs(12), "tokio ends a thread that is idle").await;
        let leader = deployment.leader_among(&ALL).await.unwrap();
        let others = Vec::from_iter(ALL.into_iter().filter(|it| *it != leader));
        let victims = [leader];
        let failover = wait_for_puts(&deployment, &others);
        let killed = deployment.during(Fault::Kill, &victims, failover);
        killed.await.unwrap();
        for other in others {
            assert!(!deployment[other].log_text().contains("panicked"));
        }
    }
}

async fn start_with_disks(setup: Setup) -> Option<Deployment> {
    let mut deployment = setup.timers(Timers::Production).prepare().await.unwrap();
    let added = deployment.add_disks();
    added.inspect_err(|why| skipped(&why.to_string())).ok()?;
    deployment.start().await.unwrap();
    Some(deployment)
}

/// The adapter waits for its disk in the middle of an entry. That must not count as a long entry,
/// for which the supervisor waits, because the other adapters are not held up.
#[tokio::test]
async fn a_frozen_disk_is_not_mistaken_for_a_long_entry() {
    let Some(members) = start_with_disks(Deployment::drop_in(3)).await else {
        return;
    };
    let recorder = members.record().comparing_status(&members);
    let fails_over = async {
        let sent_away = "clients are sent to another adapter";
        members[0].wait_log(sent_away).await.unwrap();
        let log = members[0].log_text();
        let before = log.split(sent_away).next().unwrap();
        assert!(!before.contains("applying one entry takes long"));
        wait_for_puts(&members, &ALL).await;
    };
    let frozen = members.during(Fault::FreezeDisk, &[0], fails_over);
    frozen.await.unwrap();
    members.wait_ready().await.unwrap();
    recorder.check(&members).await.unwrap();
}

/// A node exits for such a disk, but can finish that exit only after the thaw.
#[tokio::test]
async fn a_node_returns_after_its_disk_was_frozen_for_long() {
    let Some(deployment) = start_with_disks(Deployment::standalone(3)).await else {
        return;
    };
    let recorder = deployment.record().comparing_status(&deployment);
    let hangs = let_pass(Duration::from_secs(12), "a node gives its disk up");
    let frozen = deployment.during(Fault::FreezeDisk, &[0], hangs);
    frozen.await.unwrap();
    deployment.wait_ready().await.unwrap();
    assert!(deployment.nodes().iter().all(|node| node.runs()));
    recorder.check(&deployment).await.unwrap();
}

/// All adapters hold the same data, so their file systems tend to fill together.
#[tokio::test]
async fn writes_return_after_every_tmpfs_was_full() {
    let Some(deployment) = start_with_disks(Deployment::standalone(3)).await else {
        return;
    };
    wait_for_puts(&deployment, &ALL).await;
    let serves_only_reads = async {
        for machine in ALL {
            let mut client = deployment.client(machine);
            let is_refused = async || {
                let put = client.put("key", "value").await;
                put.is_err_and(|status| status.message().contains("space exceeded"))
            };
            eventually("a put is refused", is_refused).await.unwrap();
            let read = async || client.get("key").await;
            eventually("a read is answered", read).await.unwrap();
        }
    };
    let full = deployment.during(Fault::FillTmpfs, &ALL, serves_only_reads);
    full.await.unwrap();
    wait_for_puts(&deployment, &ALL).await;
    deployment.wait_ready().await.unwrap();
}

/// Its own calls still arrive, so the advice to start it would mislead.
#[tokio::test]
async fn the_status_names_a_member_that_cannot_be_called() {
    let setup = Deployment::drop_in(3).zones(Duration::ZERO);
    let members = setup.timers(Timers::Production).start().await.unwrap();
    members.move_leader_to(0).await.unwrap();
    let link = format!("cannot call {} at ", members[2].name());
    let names_link = async || {
        let page = members[0].page("/status.json").await?;
        let status: serde_json::Value = serde_json::from_str(&page.body)?;
        let sentence = status["verdict"]["sentence"].as_str().unwrap_or_default();
        let is_right = sentence.starts_with("Writes work") && sentence.contains(&link);
        anyhow::ensure!(is_right, "{sentence}");
        anyhow::Ok(())
    };
    let named = eventually("the status names the link", names_link);
    let outcome = members.during(Fault::Unreachable, &[2], named).await;
    outcome.unwrap().unwrap();
}
