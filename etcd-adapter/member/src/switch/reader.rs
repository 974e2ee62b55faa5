//! Reads the journal `switch` into a [`SwitchRuleState`], and appends to it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::StreamExt;
use journal_client::{Cluster, Journal, ReadJournal, RemoteJournal, TrimPolicy};
use proto::Position;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::rule::{MemberNodeId, SwitchEntry, SwitchRuleState};

/// The journal's name. It is never trimmed, because it gets entries only while all members are
/// ready to switch.
pub const NAME: &str = etcd_recovery::recover::SWITCH_JOURNAL;
/// Pause before a failed append or read is repeated.
const RETRY: Duration = Duration::from_millis(100);
/// Time limit for reading up to the tail when the journal is opened.
const OPEN_MAX: Duration = Duration::from_secs(10);

/// What has been read so far.
#[derive(Default)]
pub struct SwitchJournalState {
    pub rule: SwitchRuleState,
    /// When the last entry of each member was read.
    pub heard: BTreeMap<MemberNodeId, Instant>,
    next: Position,
}

pub struct SwitchJournalReader {
    journal: RemoteJournal,
    pub lineage: u64,
    pub seen: watch::Receiver<SwitchJournalState>,
    _task: JoinSet<()>,
}

impl SwitchJournalReader {
    /// Opens the journal, which is created if necessary. Returns once every earlier entry has been
    /// read, so a process that has just started sees all that its predecessor has acted on.
    pub async fn open(cluster: &Cluster) -> anyhow::Result<SwitchJournalReader> {
        // With this policy and no checkpoint, the nodes refuse every trim.
        let journal = cluster
            .journal_or_create(&NAME.parse()?, TrimPolicy::Checkpointed, 0)
            .await?;
        let tail = journal.check_tail().await?.tail;
        let lineage = journal.describe().await?.lineage.0;
        let (sender, seen) = watch::channel(SwitchJournalState {
            next: Position::NONE.next(),
            ..SwitchJournalState::default()
        });
        let mut task = JoinSet::new();
        task.spawn(follow(cluster.journal_with_id(journal.id()), sender));
        let reader = SwitchJournalReader {
            journal,
            lineage,
            seen,
            _task: task,
        };
        let read = timeout(
            OPEN_MAX,
            reader.until(|seen| (seen.next >= tail).then_some(())),
        )
        .await;
        read.context("the journal `switch` is not delivered")??;
        Ok(reader)
    }

    /// Waits until `find` finds something.
    pub async fn until<T>(
        &self,
        find: impl Fn(&SwitchJournalState) -> Option<T>,
    ) -> anyhow::Result<T> {
        let mut seen = self.seen.clone();
        loop {
            if let Some(found) = find(&seen.borrow_and_update()) {
                return Ok(found);
            }
            if seen.changed().await.is_err() {
                bail!(
                    "the journal `switch` has an entry that this program does not know: upgrade this member"
                );
            }
        }
    }

    /// Appends an entry once. After an error, the entry may have been appended anyway.
    pub async fn say_once(&self, entry: &SwitchEntry) -> anyhow::Result<()> {
        // Urgent, because a full disk must not keep a guarded member from aborting.
        let entry = journal_client::Entry::urgent(serde_json::to_vec(entry)?);
        self.journal
            .append(entry)
            .await
            .map(drop)
            .map_err(|error| anyhow!("cannot append to `switch`: {error}"))
    }

    /// Repeats the append until it is acknowledged.
    pub async fn say(&self, entry: &SwitchEntry) {
        while let Err(error) = self.say_once(entry).await {
            tracing::debug!("{error}");
            sleep(RETRY).await;
        }
    }
}

/// Ends at an entry that cannot be decoded. Skipping it could lead to another verdict than that of
/// the other members.
async fn follow(journal: RemoteJournal, seen: watch::Sender<SwitchJournalState>) {
    loop {
        let from = seen.borrow().next;
        if let Ok(mut runs) = journal.tail(from).await {
            while let Some(Ok(run)) = runs.next().await {
                for entry in run.entries {
                    let Ok(decoded) = serde_json::from_slice::<SwitchEntry>(&entry.payload) else {
                        return;
                    };
                    seen.send_modify(|seen| {
                        let (SwitchEntry::Ready { node, .. } | SwitchEntry::Step { node, .. }) =
                            &decoded;
                        seen.heard.insert(*node, Instant::now());
                        seen.rule.apply(entry.position.0, decoded);
                    });
                }
                seen.send_modify(|seen| seen.next = run.to);
            }
        }
        sleep(RETRY).await;
    }
}
