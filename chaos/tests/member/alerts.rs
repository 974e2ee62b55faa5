//! The metrics on which etcd's own alerts and dashboards depend, in the faults that they are for.

use std::time::Duration;

use local_cluster::members::Member;
use local_cluster::{Deployment, SlowSyncs, procfs, skipped};

/// One scrape of a member.
struct Metrics(String);

impl Metrics {
    async fn of(member: &Member) -> Option<Metrics> {
        let page = member.page("/metrics").await.ok()?;
        (page.status == 200).then_some(Metrics(page.body))
    }

    fn value(&self, series: &str) -> Option<f64> {
        let mut lines = self.0.lines();
        let text = lines.find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))?;
        text.parse().ok()
    }

    /// The number of a histogram's samples above half a second.
    fn slow(&self, histogram: &str) -> Option<f64> {
        let all = self.value(&format!("{histogram}_count"))?;
        let fast = self.value(&format!("{histogram}_bucket{{le=\"0.512\"}}"))?;
        Some(all - fast)
    }
}

/// Its scrapes succeed, so only `etcdNoLeader` can notice.
#[tokio::test]
async fn a_member_that_starts_without_a_majority_shows_no_leader() {
    let members = Deployment::drop_in(2).start().await.unwrap();
    let member = &members[0];
    let shows = async |value: f64| {
        let has_value = async || {
            let metrics = Metrics::of(member).await;
            metrics.and_then(|it| it.value("etcd_server_has_leader")) == Some(value)
        };
        let what = format!("showing has_leader {value}");
        member.wait_until(&what, has_value).await.unwrap();
    };
    members.iter().for_each(Member::kill9);
    member.start().unwrap();
    member.wait_log("waiting for the journal").await.unwrap();
    shows(0.0).await;
    members[1].start().unwrap();
    members.wait_ready().await.unwrap();
    shows(1.0).await;
}

#[tokio::test]
async fn a_leader_that_loses_its_majority_is_no_leader() {
    let members = Deployment::drop_in(2).start().await.unwrap();
    let shown = async |index: usize| {
        let metrics = Metrics::of(&members[index]).await?;
        metrics.value("etcd_server_is_leader")
    };
    let find_leader = async || {
        for index in 0..2 {
            if shown(index).await == Some(1.0) {
                return Some(index);
            }
        }
        None
    };
    let leader = members[0].wait_until("led", find_leader).await.unwrap();
    members[1 - leader].kill9();
    let has_resigned = async || shown(leader).await == Some(0.0);
    members[leader]
        .wait_until("showing is_leader 0", has_resigned)
        .await
        .unwrap();
}

/// The other two members are a fast majority.
#[tokio::test]
async fn one_slow_disk_shows_in_etcds_metrics_of_its_member() {
    let syncs = match SlowSyncs::build() {
        Ok(syncs) => syncs,
        Err(error) => return skipped(&format!("{error:#}")),
    };
    let members = Deployment::drop_in(3).prepare().await.unwrap();
    let slow = &members[2];
    syncs.attach(slow);
    members.start().await.unwrap();
    let scrape = slow.wait_until("scraped", async || Metrics::of(slow).await);
    let before = scrape.await.unwrap();
    syncs.delay(Duration::from_millis(600)).unwrap();
    for histogram in [
        "etcd_disk_wal_fsync_duration_seconds",
        "etcd_disk_backend_commit_duration_seconds",
    ] {
        let enough = before.slow(histogram).unwrap() + 3.0;
        let shows = async || {
            let count = Metrics::of(slow).await?.slow(histogram)?;
            (count >= enough).then_some(())
        };
        slow.wait_until("showing slow syncs", shows).await.unwrap();
    }
}

#[tokio::test]
async fn the_memory_metric_of_a_member_includes_its_node() {
    let members = Deployment::drop_in(1).start().await.unwrap();
    let member = &members[0];
    let includes = async || {
        let adapter = procfs::resident_bytes(member.child("child")?)?;
        let node = procfs::anonymous_bytes(member.child("node")?)?;
        let metrics = Metrics::of(member).await?;
        let shown = metrics.value("process_resident_memory_bytes")?;
        (shown >= (adapter + node) as f64).then_some(())
    };
    member
        .wait_until("showing all its memory", includes)
        .await
        .unwrap();
}
