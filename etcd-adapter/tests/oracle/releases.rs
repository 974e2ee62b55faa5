//! Moves a cluster from each supported release of etcd into a journal, and back, with the commands
//! that an operator uses.

use std::time::Duration;

use local_cluster::members::{Member, Program, Stock};
use local_cluster::{Adapter, Channel, Deployment, Options, Recorder, Signal, Workload, run};

use crate::files::{
    compact, content, hashes_and_leases, prepare_etcd, programs, put, restore, save, start_etcd,
    write_all,
};

/// One journal node without a journal.
async fn one_node() -> Deployment {
    let flags = vec!["--segment-size=8MiB".into(), "--entry-max=4MiB".into()];
    Deployment::standalone(0)
        .nodes(Options {
            nodes: Some(1),
            flags,
            ..Options::default()
        })
        .start()
        .await
        .unwrap()
}

/// Imports a file or a directory into a new journal. Returns the command's output.
fn import(deployment: &Deployment, source: impl AsRef<std::ffi::OsStr>, journal: &str) -> String {
    run(deployment
        .tool("etcd-adapter", &["import", "--journal", journal])
        .arg(source))
    .unwrap()
}

async fn start_adapter(deployment: &mut Deployment, journal: &str) -> (Adapter, Channel) {
    let adapter = deployment.add().unwrap();
    adapter.set_flag("journal", journal);
    adapter.restart().await.unwrap();
    (adapter.clone(), adapter.channel())
}

/// Asserts that two servers have the same keys, users and leases, and the same hash at every
/// revision. The hash at the compact revision is compared only if both report it; see
/// [`hashes_and_leases`].
async fn assert_same(what: &str, one: &Channel, other: &Channel) {
    let mut first = hashes_and_leases(one).await;
    let mut second = hashes_and_leases(other).await;
    let from = *first.0.keys().next().max(second.0.keys().next()).unwrap();
    (first.0, second.0) = (first.0.split_off(&from), second.0.split_off(&from));
    assert_eq!(first, second, "{what}");
    assert!(
        content(one).await == content(other).await,
        "{what}: the content differs"
    );
}

async fn moves_in_and_back(version: &str) {
    let Some(stock) = programs(version) else {
        return;
    };
    let mut deployment = one_node().await;
    let source = prepare_etcd(&stock).await;
    let back = prepare_etcd(&stock).await;
    let source_channel = start_etcd(&source[0]).await;
    let latest = write_all(&source_channel).await;
    let saved = save(&source[0]);
    import(&deployment, &saved, "saved");
    let (adapter, channel) = start_adapter(&mut deployment, "saved").await;
    assert_same("the imported snapshot", &source_channel, &channel).await;

    // The rollback, with a write that only the adapter has seen. The second start reads what the
    // first one has written.
    assert_eq!(
        put(&channel, "/on-the-adapter".into(), vec![1], 7).await,
        latest + 1
    );
    restore(&save(&adapter), &back[0], &[]);
    for start in ["the first start", "the second start"] {
        let back_channel = start_etcd(&back[0]).await;
        assert_same(start, &back_channel, &channel).await;
        let revision = put(&back_channel, "/on-both".into(), vec![2], 0).await;
        assert_eq!(put(&channel, "/on-both".into(), vec![2], 0).await, revision);
        back[0].kill9();
    }

    // That etcd was killed. Its directory must lead into a journal again.
    import(&deployment, back[0].data_dir(), "back");
    let (_, again) = start_adapter(&mut deployment, "back").await;
    assert_same("the imported directory", &again, &channel).await;
    a_raised_revision_keeps_its_hash(&mut deployment, &stock, &saved, latest).await;
}

/// `etcdutl` raises a revision with an empty row, which etcd keeps through all compactions, and
/// hashes.
async fn a_raised_revision_keeps_its_hash(
    deployment: &mut Deployment,
    stock: &Stock,
    saved: &str,
    latest: i64,
) {
    let etcd = prepare_etcd(stock).await;
    restore(
        saved,
        &etcd[0],
        &["--bump-revision", "10000", "--mark-compacted"],
    );
    let raised = start_etcd(&etcd[0]).await;
    import(deployment, save(&etcd[0]), "raised");
    let (adapter, channel) = start_adapter(deployment, "raised").await;
    for server in [&raised, &channel] {
        assert_eq!(
            put(server, "/next".into(), vec![3], 0).await,
            latest + 10_001
        );
    }
    assert_same("a raised revision", &raised, &channel).await;
    for server in [&raised, &channel] {
        compact(server, latest + 10_001).await;
        put(server, "/next".into(), vec![4], 0).await;
    }
    assert_same("a compaction after a raised revision", &raised, &channel).await;
    etcd[0].wipe().unwrap();
    restore(&save(&adapter), &etcd[0], &[]);
    assert_same(
        "the rollback from a raised revision",
        &start_etcd(&etcd[0]).await,
        &channel,
    )
    .await;
}

/// One member dies early. The two others are killed right after the last acknowledgement, before
/// they record its commit.
async fn the_furthest_member_has_every_write(version: &str) {
    let Some(stock) = programs(version) else {
        return;
    };
    let members = Deployment::drop_in(3)
        .stock(stock)
        .start_as(Program::Stock)
        .await
        .unwrap();
    let mut deployment = one_node().await;
    let recorder = Recorder::start(
        &members[..1],
        Workload {
            pause: Duration::ZERO,
            ..Workload::default()
        },
    );
    let write_more = async || {
        let enough = recorder.acknowledged() + 20;
        members[0]
            .wait_until("taking puts", async || recorder.acknowledged() >= enough)
            .await
            .unwrap();
    };
    write_more().await;
    members[2].kill9();
    write_more().await;
    let written = recorder.end().await;
    members.iter().for_each(|member| member.send(Signal::Stop));
    members.iter().for_each(Member::kill9);

    let log_end = |member: &Member| {
        let output = import(&deployment, member.data_dir(), member.name());
        assert!(
            output.contains("the highest term, and among those the highest index"),
            "{output}"
        );
        let number_after = |word: &str| -> u64 {
            let rest = output.split_once(word).unwrap().1;
            rest.split(|it: char| !it.is_ascii_digit())
                .next()
                .unwrap()
                .parse()
                .unwrap()
        };
        (number_after("ends at term "), number_after(", index "))
    };
    let furthest = members
        .iter()
        .max_by_key(|member| log_end(member))
        .unwrap()
        .name();
    assert_ne!(furthest, members[2].name());
    written
        .check(&start_adapter(&mut deployment, furthest).await.0)
        .await
        .unwrap();
}

#[tokio::test]
async fn mt_11_a_cluster_moves_from_etcd_3_5_and_back() {
    moves_in_and_back("3.5").await;
}

#[tokio::test]
async fn mt_11_a_cluster_moves_from_etcd_3_6_and_back() {
    moves_in_and_back("3.6").await;
}

#[tokio::test]
async fn mt_11_a_cluster_moves_from_etcd_3_7_and_back() {
    moves_in_and_back("3.7").await;
}

#[tokio::test]
async fn a_crashed_etcds_furthest_member_has_every_acknowledged_write() {
    for version in Stock::VERSIONS {
        the_furthest_member_has_every_write(version).await;
    }
}
