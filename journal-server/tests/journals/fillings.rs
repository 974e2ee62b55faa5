//! Fillings on real nodes: restores, their interruptions, the closing of the journal that is
//! replaced, and deletion.

use std::sync::Arc;
use std::task::Poll;

use futures::StreamExt;
use journal_client::transport::{ChannelOptions, channel};
use journal_client::{
    AppendError, Cluster, Entry, Error, FillingJournal, Journal, JournalDescription,
    JournalFillingKind, NewFillingJournal, OriginalEntryStamp, ReadJournal, RefusalReason,
    TailEntry, TcpConnector, TrimPolicy, conformance,
};
use journal_log::disk::real::RealFs;
use journal_server::restore::{RestoreSource, restore};
use local_cluster::Timers;
use proto::journal::CloseRequest;
use proto::journal::journal_client::JournalClient;
use proto::{JournalName, Position};

use crate::{Node, fill_and_checkpoint};

pub fn name() -> JournalName {
    "audit".parse().unwrap()
}

pub fn replacement() -> NewFillingJournal {
    NewFillingJournal {
        name: name(),
        policy: TrimPolicy::Free,
        first: Position(1),
        parent: None,
        kind: JournalFillingKind::Replacement,
        source: None,
        source_position: Position::NONE,
        generation_above: 0,
        now_ms: 1000,
    }
}

pub fn reason<T>(result: Result<T, Error>) -> Option<RefusalReason> {
    match result {
        Err(Error::Refused(refusal)) => Some(refusal.reason),
        _ => None,
    }
}

pub fn connector() -> Arc<TcpConnector> {
    Arc::new(TcpConnector::new(None, false).unwrap())
}

pub async fn entries(journal: &dyn ReadJournal) -> Vec<TailEntry> {
    let JournalDescription { start, tail, .. } = journal.describe().await.unwrap();
    let mut runs = journal.tail(start).await.unwrap();
    let mut entries = Vec::new();
    loop {
        let run = runs.next().await.unwrap().unwrap();
        entries.extend(run.entries);
        if run.to >= tail {
            return entries;
        }
    }
}

impl Node {
    pub async fn ready() -> Node {
        let node = Node::start().await;
        node.journal("ready", TrimPolicy::Free).await;
        node
    }

    pub async fn begin(&self) -> FillingJournal {
        self.client
            .admin()
            .begin_filling(replacement())
            .await
            .unwrap()
    }

    pub async fn listed(&self) -> Vec<String> {
        let journals = self.client.admin().list().await.unwrap();
        journals
            .into_iter()
            .map(|it| it.name)
            .filter(|name| name != "ready")
            .collect()
    }

    pub async fn described(&self) -> JournalDescription {
        self.client.latest(&name(), None).await.unwrap().1
    }

    /// Restores `audit`, with --replace.
    async fn replace_from(&self, source: RestoreSource) -> anyhow::Result<()> {
        restore(&self.client, &name(), source, true, 5000, &mut drop).await
    }

    /// The journal `audit` of this stopped node.
    async fn source(&self) -> RestoreSource {
        RestoreSource::of_directory(Arc::new(RealFs), self.dir.path(), &name(), &mut drop)
            .await
            .unwrap()
    }
}

/// A stopped node, and what its journal `audit` holds: entries with a time and a writer.
async fn lost_node() -> (Node, Vec<TailEntry>) {
    let mut lost = Node::ready().await;
    let filling = lost.begin().await;
    let origin = Some(Box::new(OriginalEntryStamp {
        time_ms: 77,
        writer: "alice".into(),
    }));
    let stamped = Entry {
        origin,
        ..Entry::new("signed")
    };
    filling.journal().append(stamped.clone()).await.unwrap();
    filling.publish().await.unwrap();
    let journal = lost.journal("audit", TrimPolicy::Free).await;
    let forged = journal.append(stamped).await;
    assert!(
        matches!(&forged, Err(AppendError::Rejected(why)) if why.reason == RefusalReason::Forbidden),
        "{forged:?}"
    );
    journal.append(Entry::new("later")).await.unwrap();
    let held = entries(&*journal).await;
    assert_eq!((held[0].time_ms, &*held[0].writer), (77, "alice"));
    lost.stop();
    (lost, held)
}

/// The restore is dropped, as if it were killed, when it has copied the entries.
#[tokio::test]
async fn an_interrupted_restore_is_invisible_and_can_be_repeated() {
    let (lost, held) = lost_node().await;
    let new = Node::ready().await;
    let (copied, is_copied) = tokio::sync::oneshot::channel();
    let stall = futures::stream::once(async move {
        copied.send(()).unwrap();
        std::future::pending().await
    });
    let mut source = lost.source().await;
    source.runs = source.runs.chain(stall).boxed();
    tokio::select! {
        _ = is_copied => {}
        done = new.replace_from(source) => panic!("not interrupted: {done:?}"),
    }
    let filling = new.listed().await.remove(0);
    assert!(filling.starts_with("audit.filling-"), "{filling}");
    for name in [name(), filling.parse().unwrap()] {
        assert_eq!(
            reason(new.client.journal(&name).await),
            Some(RefusalReason::NoSuchJournal),
            "{name}"
        );
    }
    let status = new.tool(&["status"]);
    assert!(
        status.contains(&format!("! unfinished-filling: {filling} is incomplete")),
        "{status}"
    );

    let output = new.tool(&["restore", "audit", "--from", lost.data_dir()]);
    assert!(
        output.contains("audit is restored with 2 entries"),
        "{output}"
    );
    assert!(
        output.contains("also has these journals: ready"),
        "{output}"
    );
    assert_eq!(new.listed().await, ["audit"]);
    assert_eq!(
        entries(&*new.journal("audit", TrimPolicy::Free).await).await,
        held,
        "positions, times and writers"
    );
    let restored = new.described().await;

    // Even with --replace, a repetition must not discard what was appended since.
    new.tool(&["append", "audit", "new"]);
    let replace = ["restore", "audit", "--from", lost.data_dir(), "--replace"];
    let plan = new.run_tool(&replace);
    assert_eq!(plan.status.code(), Some(2), "it needs --yes: {plan:?}");
    let output = new.refused(&[&replace[..], &["--yes"]].concat());
    assert!(output.contains("audit was already restored"), "{output}");
    assert_eq!(new.described().await.identity(), restored.identity());
}

/// Two nodes know the same entries to be committed, and hold different ones after them.
#[tokio::test]
async fn a_source_with_another_last_entry_is_not_taken_for_restored() {
    let (lost, held) = lost_node().await;
    let new = Node::ready().await;
    let last = held.last().unwrap();
    let ending_in = async |entry: TailEntry| RestoreSource {
        committed: last.position,
        last_in_doubt: Some(entry),
        ..lost.source().await
    };
    new.replace_from(ending_in(last.clone()).await)
        .await
        .unwrap();
    let repeated = new
        .replace_from(ending_in(last.clone()).await)
        .await
        .unwrap_err();
    assert!(
        repeated.to_string().contains("already restored"),
        "{repeated}"
    );
    new.replace_from(
        ending_in(TailEntry {
            payload: "other".into(),
            ..last.clone()
        })
        .await,
    )
    .await
    .unwrap();
}

/// Each attempt is dropped one step later than the one before, until an attempt completes.
#[tokio::test]
async fn a_restore_may_be_killed_at_any_point() {
    let (lost, held) = lost_node().await;
    let new = Node::ready().await;
    let old = new.journal("audit", TrimPolicy::Free).await;
    let position = old.append(Entry::new("old")).await.unwrap();
    assert!(
        new.refused(&["restore", "audit", "--from", lost.data_dir()])
            .contains("audit exists already")
    );
    let old_id = old.describe().await.unwrap().id;
    for steps in 1.. {
        let mut attempt = Box::pin(new.replace_from(lost.source().await));
        let mut left = steps;
        let done = std::future::poll_fn(|cx| {
            left -= 1;
            match attempt.as_mut().poll(cx) {
                Poll::Pending if left > 0 => Poll::Pending,
                Poll::Pending => Poll::Ready(false),
                // An earlier attempt may have been dropped after it had published the journal.
                Poll::Ready(Err(error)) => {
                    Poll::Ready(error.to_string().contains("already restored"))
                }
                Poll::Ready(Ok(())) => Poll::Ready(true),
            }
        });
        let done = done.await;
        drop(attempt);
        let (journal, now) = new.client.latest(&name(), None).await.unwrap();
        if now.id != old_id {
            assert_eq!(entries(&journal).await, held, "after {steps} steps");
        }
        if done {
            break;
        }
        assert!(steps < 1000, "no attempt completes");
    }
    let closed = format!("audit.closed-{old_id}");
    assert_eq!(new.listed().await, ["audit", &closed]);
    assert_eq!(new.tool(&["tail", &closed]), format!("{position}\told\n"));
}

#[tokio::test]
async fn two_restores_of_one_directory_have_different_identities() {
    let (lost, _) = lost_node().await;
    let (first, _) = lost.restore("audit").await;
    let (second, _) = lost.restore("audit").await;
    let earlier = first.described().await;
    let later = second.described().await;
    assert_eq!(
        (earlier.lineage, earlier.filled_from),
        (later.lineage, later.filled_from)
    );
    assert_ne!(earlier.identity().key, later.identity().key);
    assert!(
        later.is_replacement_of(&earlier.identity())
            && !earlier.is_replacement_of(&later.identity())
    );

    // A client that is bound to the first cluster finds the later journal, and stays with the
    // second cluster then.
    let both = Cluster::new(
        [&first.address, &second.address],
        connector(),
        Timers::Calm.client_settings(),
    )
    .unwrap();
    assert_eq!(
        both.admin().list().await.unwrap()[0].generation,
        earlier.generation
    );
    let (journal, found) = both
        .latest(&name(), Some(&earlier.identity()))
        .await
        .unwrap();
    assert_eq!(found.identity(), later.identity());
    let position = journal.append(Entry::new("new")).await.unwrap();
    assert_eq!(
        (first.described().await.tail, second.described().await.tail),
        (earlier.tail, position.next())
    );
}

#[tokio::test]
async fn publishing_a_replacement_closes_the_journal() {
    let node = Node::ready().await;
    let old = node.journal("audit", TrimPolicy::Checkpointed).await;
    let copy = NewFillingJournal {
        kind: JournalFillingKind::Copy,
        ..replacement()
    };
    assert_eq!(
        reason(node.client.admin().begin_filling(copy).await),
        Some(RefusalReason::Exists)
    );
    let filling = node.begin().await;
    let mut published = None;
    let publish = async { published = Some(filling.publish().await.unwrap()) };
    conformance::a_closed_journal_has_ended(old.clone(), publish).await;
    let published = published.unwrap();
    let old = old.describe().await.unwrap();
    let closed = published.closed.unwrap();
    assert_eq!(
        (closed.name, closed.tail),
        (format!("audit.closed-{}", old.id), old.tail)
    );
    assert!(published.description.is_replacement_of(&old.identity()));
    assert_eq!(
        node.described().await.identity(),
        published.description.identity()
    );
    let status = node.tool(&["status"]);
    assert!(
        status.contains(&old.name) && !status.contains("unfinished-filling"),
        "{status}"
    );
    node.tool(&["delete", &old.name, "--yes"]);
}

#[tokio::test]
async fn a_publication_is_refused_if_the_name_has_changed_hands() {
    let node = Node::ready().await;
    let before_creation = node.begin().await;
    let first = node.journal("audit", TrimPolicy::Free).await;
    assert_eq!(
        reason(before_creation.publish().await),
        Some(RefusalReason::Exists)
    );

    let displaced = node.begin().await;
    let before_deletion = node.begin().await;
    assert_eq!(
        reason(displaced.publish().await),
        Some(RefusalReason::NoSuchJournal)
    );
    first
        .append(Entry::new("a displaced filling must close nothing"))
        .await
        .unwrap();

    node.client.admin().delete(&name()).await.unwrap();
    let second = node.journal("audit", TrimPolicy::Free).await;
    assert_eq!(
        reason(before_deletion.publish().await),
        Some(RefusalReason::Exists)
    );
    second.append(Entry::new("still open")).await.unwrap();
}

/// The state after a kill between the two steps of a publication.
#[tokio::test]
async fn a_closed_journal_without_its_replacement_is_a_problem() {
    let node = Node::ready().await;
    let old = node.journal("audit", TrimPolicy::Checkpointed).await;
    fill_and_checkpoint(&*old, "a").await;
    let mut raw = JournalClient::new(
        channel(&node.address, connector(), &ChannelOptions::default()).unwrap(),
    );
    let tail = raw
        .close(CloseRequest {
            journal_id: node.described().await.id.0,
        })
        .await
        .unwrap()
        .into_inner()
        .tail;
    let status = node.tool(&["status"]);
    assert!(
        status.contains("! unfinished-filling: audit is closed, and its replacement is not"),
        "{status}"
    );
    assert!(
        node.refused(&["delete", "audit", "--yes"])
            .contains("replacement is not published")
    );
    assert_eq!(
        node.begin()
            .await
            .publish()
            .await
            .unwrap()
            .closed
            .unwrap()
            .tail,
        Position(tail)
    );
    assert!(!node.tool(&["status"]).contains("unfinished-filling"));
}

#[tokio::test]
async fn a_journal_in_use_is_deleted_only_by_force() {
    let node = Node::ready().await;
    let _reader = node
        .journal("read", TrimPolicy::Free)
        .await
        .tail(Position(1))
        .await
        .unwrap();
    node.journal("written", TrimPolicy::Free)
        .await
        .append(Entry::new("a"))
        .await
        .unwrap();
    for name in ["read", "written"] {
        let error = node.refused(&["delete", name, "--yes"]);
        assert!(error.contains(&format!("{name} is in use")), "{error}");
        node.tool(&["delete", name, "--yes", "--force"]);
    }
    node.tool(&["delete", "ready", "--yes"]);
    assert!(node.client.admin().list().await.unwrap().is_empty());
}
