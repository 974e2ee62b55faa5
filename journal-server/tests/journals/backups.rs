//! `journal backup` and `journal restore` on real nodes.

use futures::StreamExt;
use journal_client::{CheckedTail, Entry, ReadJournal, TailEntry, TrimPolicy};

use crate::Node;

/// All entries, including empty ones.
async fn all(node: &Node, name: &str) -> Vec<TailEntry> {
    let journal = node.client.journal(&name.parse().unwrap()).await.unwrap();
    let CheckedTail { start, tail, .. } = journal.check_tail().await.unwrap();
    let mut runs = journal.tail(start).await.unwrap();
    let mut next = start;
    let mut entries = Vec::new();
    while next < tail {
        let run = runs.next().await.unwrap().unwrap();
        next = run.to;
        entries.extend(run.entries);
    }
    entries
}

#[tokio::test]
async fn a_restored_journal_has_the_same_entries_and_no_others() {
    let old = Node::ready().await;
    let new = Node::ready().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit.backup").display().to_string();
    old.aged([9, 8, 7, 6]).await;
    let journal = old.journal("audit", TrimPolicy::Free).await;
    // An empty entry, and more bytes than one run holds.
    for bytes in [0].into_iter().chain([200 << 10; 7]) {
        journal.append(Entry::new(vec![1; bytes])).await.unwrap();
    }
    journal
        .trim(all(&old, "audit").await[1].position)
        .await
        .unwrap();
    old.tool(&["quota", "audit", "1GiB"]);
    old.tool(&["retention", "audit", "--max-age=30d", "--yes"]);
    let held = all(&old, "audit").await;
    let source = old.described().await;
    assert!(
        old.tool(&["backup", "audit", "--to", &file])
            .contains("has 11 entries")
    );

    let printed = new.tool(&["restore", "audit", "--from", &file]);
    assert!(
        printed.contains("`journal retention audit --max-age 30d`"),
        "{printed}"
    );
    assert_eq!(
        all(&new, "audit").await,
        held,
        "positions, times and writers"
    );
    let restored = new.described().await;
    assert!(
        restored.start == source.start && restored.tail >= source.tail,
        "{restored:?}"
    );
    assert!(restored.is_replacement_of(&source.identity()));
    assert!(new.tool(&["quota", "audit"]).contains("1.0 GiB"));
    assert!(new.tool(&["retention", "audit"]).contains("has no limit"));

    // Neither command replaces anything when it is repeated.
    let bytes = std::fs::read(&file).unwrap();
    let later = new.tool(&["append", "audit", "later"]);
    assert!(
        new.refused(&["backup", "audit", "--to", &file])
            .contains("exists already")
    );
    assert!(
        new.refused(&["restore", "audit", "--from", &file])
            .contains("already restored from this source")
    );
    assert!(
        old.refused(&["restore", "audit", "--from", &file])
            .contains("exists already")
    );
    assert!(
        std::fs::read(&file).unwrap() == bytes
            && std::fs::read_dir(dir.path()).unwrap().count() == 1
    );
    assert_eq!(
        (all(&new, "audit").await.len(), old.described().await.closed),
        (12, false),
        "{later}"
    );

    old.tool(&["restore", "copy", "--from", &file]);
    assert_eq!(all(&old, "copy").await, held);
    assert_ne!(
        old.journal("copy", TrimPolicy::Free)
            .await
            .describe()
            .await
            .unwrap()
            .lineage,
        source.lineage
    );
}

/// The node restarts between the entries, so the record of a new leader lies between them.
#[tokio::test]
async fn a_file_and_a_directory_restore_exactly_what_clients_wrote() {
    let mut old = Node::ready().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit.backup").display().to_string();
    old.journal("audit", TrimPolicy::Free).await;
    old.tool(&["append", "audit", "one", "two", "three"]);
    old.restart();
    old.journal("audit", TrimPolicy::Free).await;
    old.tool(&["append", "audit", "four", "five"]);
    old.tool(&["quota", "audit", "1GiB"]);
    old.tool(&["retention", "audit", "--max-age=30d", "--yes"]);
    let written = all(&old, "audit").await;
    assert_eq!(written.len(), 5);
    assert!(
        written[2].position.next() < written[3].position,
        "{written:?}"
    );
    old.tool(&["backup", "audit", "--to", &file]);
    let source = old.described().await;
    old.stop();

    for from in [&file, old.data_dir()] {
        let new = Node::ready().await;
        let printed = new.tool(&["restore", "audit", "--from", from]);
        assert_eq!(all(&new, "audit").await, written, "from {from}");
        assert!(
            new.described().await.is_replacement_of(&source.identity()),
            "from {from}"
        );
        assert!(
            new.tool(&["quota", "audit"]).contains("1.0 GiB"),
            "from {from}"
        );
        assert!(
            printed.contains("`journal retention audit --max-age 30d`"),
            "{printed}"
        );
    }
}

#[tokio::test]
async fn a_closed_journal_is_restored_under_its_old_name() {
    let mut old = Node::ready().await;
    old.aged([2, 1]).await;
    let written = all(&old, "audit").await;
    let closed = old.begin().await.publish().await.unwrap().closed.unwrap();
    old.stop();
    let (new, printed) = old.restore(&closed.name).await;
    assert!(
        printed.contains("was closed in the old cluster"),
        "{printed}"
    );
    assert_eq!(all(&new, "audit").await, written);
}

#[tokio::test]
async fn a_damaged_file_restores_nothing() {
    let node = Node::ready().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit.backup").display().to_string();
    node.aged([2, 1]).await;
    node.tool(&["backup", "audit", "--to", &file]);
    let whole = std::fs::read(&file).unwrap();
    let header_end = 17 + 8 + usize::from(whole[17]);
    let flipped = |at: usize| [&whole[..at], &[whole[at] ^ 1], &whole[at + 1..]].concat();
    let cut = [0, 20, header_end, whole.len() - 1].map(|length| whole[..length].to_vec());
    let flips = [30, header_end + 3, whole.len() - 1].map(flipped);
    for damaged in cut
        .into_iter()
        .chain(flips)
        .chain([[&whole[..], b"x"].concat()])
    {
        std::fs::write(&file, damaged).unwrap();
        let error = node.refused(&["restore", "copy", "--from", &file]);
        assert!(
            error.contains("the file is damaged") || error.contains("no file of `journal backup`"),
            "{error}"
        );
        assert_eq!(node.listed().await, ["audit"]);
    }
    std::fs::write(&file, whole).unwrap();
    node.tool(&["restore", "copy", "--from", &file]);
    assert_eq!(all(&node, "copy").await, all(&node, "audit").await);

    node.tool(&["backup", "ready", "--to", &format!("{file}.empty")]);
    assert!(
        node.tool(&["restore", "empty", "--from", &format!("{file}.empty")])
            .contains("with 0 entries")
    );
}
