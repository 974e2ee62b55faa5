//! Checkpoints on one real node: the clauses of the journal's contract, the use of disk space, and
//! reading the checkpoints of a stopped node.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use journal_client::{
    ClientSettings, Cluster, Entry, Error, Journal, NewJournal, NodeStatus, ReadJournal,
    RefusalReason, RetiredJournal, TcpConnector, TrimPolicy, conformance,
};
use journal_log::disk::real::RealFs;
use journal_server::api::stopped_journal;
use local_cluster::{Timers, eventually};
use proto::Position;

use crate::{Node, fill_and_checkpoint, registered};

#[tokio::test]
async fn a_node_keeps_the_contract_of_checkpoints() {
    let node = Node::start().await;
    let journal = node.journal("one", TrimPolicy::Checkpointed).await;
    conformance::a_journal_has_one_unfinished_checkpoint_and_a_replaced_one_takes_no_more_entries(
        journal,
    )
    .await;
    let journal = node.journal("two", TrimPolicy::Checkpointed).await;
    conformance::the_journal_is_trimmed_up_to_the_older_of_two_checkpoints(journal).await;
}

#[tokio::test]
async fn a_journal_is_trimmed_only_up_to_its_checkpoints() {
    let node = Node::start().await;
    let journal = node.journal("kubernetes", TrimPolicy::Checkpointed).await;
    let by_hand = journal.trim(Position(2)).await;
    assert!(
        matches!(&by_hand, Err(Error::Refused(why)) if why.reason == RefusalReason::Invalid),
        "{by_hand:?}"
    );
    let id = journal.describe().await.unwrap().id;
    let older = fill_and_checkpoint(&*journal, "a").await;
    // A trim follows the catalogue that the node has synced, which lags behind the acknowledgement.
    eventually("the trim waits for a second checkpoint", async || {
        node.status().await.group(id).unwrap().trim_waits_for == "a second checkpoint"
    })
    .await
    .unwrap();
    let shown = node.tool(&["status"]);
    assert!(
        shown.contains("the next trim of kubernetes is waiting for a second checkpoint"),
        "{shown}"
    );
    let pieces = journal.checkpoint(older).trim(Position(2)).await;
    assert!(
        matches!(&pieces, Err(Error::Refused(why)) if why.message.contains("never trimmed")),
        "{pieces:?}"
    );
    let ids = [older, fill_and_checkpoint(&*journal, "b").await];

    let description = journal.describe().await.unwrap();
    let tails: Vec<u64> = description
        .checkpoints
        .iter()
        .map(|it| it.registered.unwrap().tail_bytes)
        .collect();
    assert!(
        tails[0] > 2 << 20 && tails[1] < 200 << 10,
        "after the checkpoints are {tails:?} bytes"
    );
    let disk_bytes = |status: &NodeStatus, id| status.group(id).unwrap().disk_bytes;
    let trimmed = eventually("the trimmed segments are deleted", async || {
        let status = node.status().await;
        // The two fillings alone take 6,000 KiB. What remains of them: the entries between the two
        // checkpoints, the segment that is being written, and a preallocated one.
        (disk_bytes(&status, description.id) < 6000 << 10).then_some(status)
    })
    .await
    .unwrap();
    assert!(
        disk_bytes(&trimmed, description.id) > 2 << 20,
        "entries are gone that no checkpoint covers"
    );
    assert_eq!(trimmed.group(description.id).unwrap().trim_waits_for, "");
    let sizes = ids.map(|id| disk_bytes(&trimmed, id));
    assert!(
        sizes.iter().all(|bytes| *bytes < 100 << 10),
        "small checkpoints take {sizes:?} bytes"
    );
    let listed: Vec<String> = node
        .client
        .admin()
        .list()
        .await
        .unwrap()
        .into_iter()
        .map(|it| it.name)
        .collect();
    assert_eq!(
        listed,
        ["kubernetes"],
        "checkpoints are shown as parts of their journal"
    );
    let shown = node.tool(&["status"]);
    let rows = shown.lines().filter(|line| line.ends_with("registered"));
    let rows: Vec<String> = rows
        .map(|row| row.split_whitespace().take(3).collect::<Vec<_>>().join(" "))
        .collect();
    let checkpoints = description.checkpoints.iter();
    let expected =
        checkpoints.map(|it| format!("kubernetes {} {}", it.id, it.registered.unwrap().position));
    assert_eq!(rows, expected.collect::<Vec<_>>(), "{shown}");
}

/// A checkpoint's position must not be beyond the journal's tail. Such a checkpoint would block
/// later ones, because each checkpoint must have a higher position than the one before.
#[tokio::test]
async fn a_checkpoint_of_entries_that_are_not_there_is_refused() {
    let node = Node::start().await;
    let id = node
        .journal("kubernetes", TrimPolicy::Checkpointed)
        .await
        .describe()
        .await
        .unwrap()
        .id;
    let impatient = ClientSettings {
        leader_timeout: Duration::from_millis(1),
        ..Timers::Calm.client_settings()
    };
    let connector = Arc::new(TcpConnector::new(None, false).unwrap());
    let journal = Cluster::new([&node.address], connector, impatient)
        .unwrap()
        .journal_with_id(id);
    let checkpoint = journal.begin_checkpoint(None, 1 << 20).await.unwrap();
    let refused = journal
        .finish_checkpoint(checkpoint, registered(Position(u64::MAX), Position(1)))
        .await;
    assert!(
        matches!(&refused, Err(Error::Refused(why)) if why.reason == RefusalReason::NotReady),
        "{refused:?}"
    );
}

/// A journal at its quota takes no entries, so a second checkpoint may never become due.
#[tokio::test]
async fn one_checkpoint_allows_the_trim_of_a_journal_at_its_quota() {
    let node = Node::start().await;
    let journal = node.journal("kubernetes", TrimPolicy::Checkpointed).await;
    fill_and_checkpoint(&*journal, "a").await;
    node.client
        .admin()
        .set_quota(&"kubernetes".parse().unwrap(), 2 << 20)
        .await
        .unwrap();
    eventually("the journal is trimmed", async || {
        journal.describe().await.unwrap().start > Position(1)
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_checkpoint_without_pieces_is_refused() {
    let node = Node::start().await;
    let journal = node.journal("kubernetes", TrimPolicy::Checkpointed).await;
    let position = journal.append(Entry::new("covered")).await.unwrap();
    let id = journal.begin_checkpoint(None, 1 << 20).await.unwrap();
    // Raft's own entries fill the positions below the tail.
    for end in 0..=journal.checkpoint(id).check_tail().await.unwrap().tail.0 {
        let refused = journal
            .finish_checkpoint(id, registered(position, Position(end)))
            .await;
        assert!(
            matches!(&refused, Err(Error::Refused(why)) if why.reason == RefusalReason::Invalid),
            "{end}: {refused:?}"
        );
    }
}

/// The journal `kubernetes` of a stopped node, as a recovery reads it.
fn stopped(node: &Node) -> RetiredJournal {
    stopped_journal(
        Arc::new(RealFs),
        node.dir.path(),
        &"kubernetes".parse().unwrap(),
        true,
    )
    .unwrap()
}

#[tokio::test]
async fn a_checkpointed_journal_is_refused_whatever_its_entries_are() {
    let mut lost = Node::start().await;
    let journal = lost.journal("kubernetes", TrimPolicy::Checkpointed).await;
    journal.append(Entry::new("of any program")).await.unwrap();
    lost.stop();
    let new = Node::ready().await;
    let refused = new.refused(&["restore", "kubernetes", "--from", lost.data_dir()]);
    assert!(refused.contains("run `etcd-adapter recover"), "{refused}");
    assert!(new.listed().await.is_empty());
}

#[tokio::test]
async fn a_trimmed_journal_of_a_stopped_node_has_its_checkpoints() {
    let mut lost = Node::start().await;
    let journal = lost.journal("kubernetes", TrimPolicy::Checkpointed).await;
    fill_and_checkpoint(&*journal, "a").await;
    fill_and_checkpoint(&*journal, "b").await;
    eventually("the journal is trimmed", async || {
        journal.describe().await.unwrap().start > Position(1)
    })
    .await
    .unwrap();
    let old = journal.describe().await.unwrap();
    lost.stop();

    let journal = stopped(&lost);
    let new = journal.describe().await.unwrap();
    let positions = |it: &journal_client::JournalDescription| -> Vec<_> {
        it.checkpoints
            .iter()
            .map(|it| it.registered.map(|it| (it.position, it.hash)))
            .collect()
    };
    assert_eq!(positions(&new), positions(&old));
    assert_eq!(new.identity(), old.identity());
    let pieces = journal.read_checkpoint(new.checkpoints[0].id);
    let mut runs = pieces.tail(Position(1)).await.unwrap();
    let entry = loop {
        if let Some(entry) = runs.next().await.unwrap().unwrap().entries.pop() {
            break entry;
        }
    };
    assert_eq!(entry.payload, "a");
}

/// The test damages an entry between two checkpoints, and `journal repair --accept-loss` cuts the
/// log there. So the newer checkpoint covers entries that are lost. The cut also removes the
/// command that trimmed the journal, but the journal must still show that it was trimmed.
#[tokio::test]
async fn a_checkpoint_beyond_the_end_of_the_log_is_left_out() {
    const DAMAGED: [u8; 3000] = [9; 3000];
    let mut lost = Node::start().await;
    let journal = lost.journal("kubernetes", TrimPolicy::Checkpointed).await;
    fill_and_checkpoint(&*journal, "a").await;
    let damaged = journal.append(Entry::new(DAMAGED.to_vec())).await.unwrap();
    fill_and_checkpoint(&*journal, "b").await;
    let old = journal.describe().await.unwrap();
    let log = lost.dir.path().join(format!("groups/{}", old.id));
    eventually("the first segment is deleted", async || {
        !log.join("0000000000000001.seg").exists()
    })
    .await
    .unwrap();
    lost.stop();
    for file in std::fs::read_dir(log).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes
            .windows(DAMAGED.len())
            .position(|window| window == DAMAGED)
        {
            bytes[at + 1000] ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
    }
    lost.tool(&["repair", lost.data_dir(), "--accept-loss", "--yes"]);

    let journal = stopped(&lost);
    assert_eq!(journal.check_tail().await.unwrap().tail, damaged);
    let new = journal.describe().await.unwrap();
    let positions: Vec<Position> = new
        .checkpoints
        .iter()
        .map(|it| it.registered.unwrap().position)
        .collect();
    assert_eq!(positions, [old.checkpoints[0].registered.unwrap().position]);
    assert!(
        new.start > Position(1),
        "adapters would assume that nothing was trimmed"
    );
}

/// The journal of this test begins above position 1, like a journal that was trimmed and then
/// restored.
#[tokio::test]
async fn a_free_journal_needs_no_checkpoint_to_be_restored() {
    let mut lost = Node::start().await;
    lost.journal("ready", TrimPolicy::Free).await;
    let audit = NewJournal {
        first: Position(1000),
        ..NewJournal::new("audit".parse().unwrap(), TrimPolicy::Free)
    };
    lost.client.admin().create_as(&audit).await.unwrap();
    lost.journal("audit", TrimPolicy::Free)
        .await
        .append(Entry::new(vec![1]))
        .await
        .unwrap();
    lost.stop();

    let (node, _) = lost.restore("audit").await;
    let journal = node.journal("audit", TrimPolicy::Free).await;
    assert_eq!(journal.check_tail().await.unwrap().start, audit.first);
}
