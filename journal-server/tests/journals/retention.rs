//! Times and retention on a real node. The simulation's scenario `wrong-clock` has several nodes
//! and wrong clocks.

use std::time::UNIX_EPOCH;

use journal_client::{Entry, Journal, OriginalEntryStamp, TrimPolicy};
use local_cluster::eventually;
use proto::Position;

use crate::Node;
use crate::fillings::entries;

impl Node {
    /// Makes the journal `audit` with one entry for each of these ages, in hours. Each entry's text
    /// is its age.
    pub async fn aged(&self, hours: impl IntoIterator<Item = u64>) {
        let filling = self.begin().await;
        let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        for hours in hours {
            let origin = OriginalEntryStamp {
                time_ms: now_ms - hours * 3_600_000,
                writer: format!("writer-{hours}").into(),
            };
            let entry = Entry {
                origin: Some(Box::new(origin)),
                ..Entry::new(hours.to_string())
            };
            filling.journal().append(entry).await.unwrap();
            // A position without an entry.
            filling.journal().trim(Position::NONE).await.unwrap();
        }
        filling.publish().await.unwrap();
    }
}

async fn wait_start_above(journal: &dyn Journal, position: Position) {
    eventually("the journal is trimmed", async || {
        journal.check_tail().await.unwrap().start > position
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn tail_begins_at_a_moment() {
    let node = Node::ready().await;
    node.aged([50, 30, 5, 3, 1, 0]).await;
    let from = |moment| node.tool(&["tail", "audit", "--raw", "--from", moment]);
    assert_eq!(from("2 hours ago"), "1\n0\n");
    assert_eq!(from("2d ago"), "30\n5\n3\n1\n0\n");
    assert_eq!(from("1971-01-01 00:00"), "50\n30\n5\n3\n1\n0\n");
    assert_eq!(from("2999-01-01 00:00"), "");
}

#[tokio::test]
async fn a_trim_that_deletes_entries_needs_a_confirmation() {
    let node = Node::ready().await;
    node.aged([2, 1]).await;
    let journal = node.journal("audit", TrimPolicy::Free).await;
    let held = entries(&*journal).await;
    let second = held[1].position.to_string();
    for before in [second.as_str(), "tail"] {
        let output = node.run_tool(&["trim", "audit", before]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
    assert_eq!(entries(&*journal).await, held);

    node.tool(&["trim", "audit", &second, "--yes"]);
    assert_eq!(entries(&*journal).await, held[1..]);
    // The same trim deletes nothing now.
    node.tool(&["trim", "audit", &second]);
}

#[tokio::test]
async fn a_limit_by_age_is_confirmed_applied_and_removed() {
    let node = Node::ready().await;
    node.aged([50, 30, 5, 0]).await;
    let journal = node.journal("audit", TrimPolicy::Free).await;
    let held = entries(&*journal).await;
    let unconfirmed = |age| {
        let output = node.run_tool(&["retention", "audit", "--max-age", age]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    assert!(unconfirmed("30m").contains("of the last 30 minutes"));
    assert!(
        unconfirmed("0").contains("write `none`") && unconfirmed("30ms").contains("write `none`")
    );
    assert!(
        node.refused(&["create", "audit", "--max-age=1d"])
            .contains("`journal retention audit`")
    );
    assert_eq!(
        node.tool(&["retention", "audit"]),
        "audit has no limit by age or size\n"
    );

    node.tool(&["retention", "audit", "--max-age=1d", "--yes"]);
    wait_start_above(&*journal, held[0].position).await;
    assert_eq!(entries(&*journal).await, held[2..]);
    assert!(node.tool(&["list"]).contains(" 1 day ") && node.tool(&["status"]).contains(" 1 day "));
    unconfirmed("23h");
    assert!(
        node.tool(&["retention", "audit", "--max-age=2d"])
            .contains("2 days"),
        "a higher limit deletes nothing"
    );
    assert!(
        node.tool(&["retention", "audit", "--max-age=none"])
            .contains("has no limit")
    );

    node.tool(&["create", "brief", "--max-age=1s"]);
    let brief = node.journal("brief", TrimPolicy::Free).await;
    wait_start_above(&*brief, brief.append(Entry::new("soon old")).await.unwrap()).await;
    assert_eq!(entries(&*journal).await, held[2..]);
}

#[tokio::test]
async fn a_limit_by_size_keeps_the_newest_entries() {
    let node = Node::ready().await;
    assert!(
        node.refused(&["create", "audit", "--max-size=100"])
            .contains("the minimum is 1MiB")
    );
    assert!(
        node.refused(&["create", "audit", "--max-size=3MiB", "--quota=4MiB"])
            .contains("raise the quota")
    );
    node.tool(&["create", "large", "--max-size=3MiB"]);
    assert!(
        node.refused(&["quota", "large", "4MiB"])
            .contains("raise the quota")
    );
    assert!(
        node.refused(&["create", "large", "--quota=1GiB"])
            .contains("journal quota large SIZE")
    );
    node.tool(&["create", "audit", "--max-size=1MiB"]);
    let journal = node.journal("audit", TrimPolicy::Free).await;
    let mut positions = Vec::new();
    for _ in 0..30 {
        positions.push(
            journal
                .append(Entry::new(vec![7; 100 << 10]))
                .await
                .unwrap(),
        );
    }
    wait_start_above(&*journal, positions[15]).await;
    assert!(
        journal.check_tail().await.unwrap().start <= positions[20],
        "ten entries take less than the limit"
    );
}

#[tokio::test]
async fn a_checkpointed_journal_refuses_a_limit() {
    let node = Node::ready().await;
    let why = "cannot have a limit by age or size";
    assert!(
        node.refused(&[
            "create",
            "kubernetes",
            "--policy=checkpointed",
            "--max-age=30d"
        ])
        .contains(why)
    );
    node.tool(&["create", "kubernetes", "--policy=checkpointed"]);
    assert!(
        node.refused(&["retention", "kubernetes", "--max-size=1GiB", "--yes"])
            .contains(why)
    );
}
