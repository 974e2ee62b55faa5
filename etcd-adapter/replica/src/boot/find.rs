//! Finds the journal that an adapter may run on, and follows that journal's replacement.
//!
//! An adapter never creates its journal, because it cannot tell a first start from a start after
//! the loss of all disks. An adapter with a [`LocalJournalRecord`] runs only on the recorded
//! journal or on a later replacement of it. So it never serves an empty cluster or a copy in the
//! place of its own, and never goes back a generation. An adapter without a record joins any
//! journal, but begins no empty cluster if it sees a sign that a cluster has existed.
//!
//! The recorded journal must also hold the branch that the adapter has applied (ADR 40). Once it
//! has failed to, only a replacement ends the wait.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::MvccState;
use futures::StreamExt;
use journal_client::{
    ClientSettings, Cluster, Error, Journal, JournalDescription, JournalIdentity, LONG_DEADLINE,
    MemoryJournal, ReadJournal, RefusalReason, TailError, TailSourceNode, TcpConnector,
};
use proto::tool::{JOURNAL_TOOL, TOOL};
use proto::{BranchMark, Position, Trouble};
use tokio::time::sleep;

use super::progress::{BootProgress, BootStep};
use super::{LOOK_EVERY, data_directory, record_fork};
use crate::Replica;
use crate::config::{self, JournalSource, ReplicaConfig};
use crate::end::{AdapterEndReason, CannotContinue};
use crate::env::{AdapterEnv, OwnClusterIdGetter};
use crate::metrics::AdapterMetrics;
use crate::metrics::traffic::CountingConnector;
use crate::record::{JournalForked, LocalJournalRecord};

/// Time limit for reading a few entries of a journal.
pub(super) const READ_MAX: Duration = Duration::from_secs(10);
/// Maximum size in bytes of an entry of an ephemeral journal: the highest `entry-max` of a node.
const EPHEMERAL_ENTRY_BYTES: usize = 16 << 20;

/// The command that ends most cases of [`CannotContinue`].
pub(super) fn recover_advice() -> String {
    format!(
        "run `{TOOL} recover` (see troubleshooting/quorum-loss.md); this adapter's store is kept, and \
                                  may be the furthest copy"
    )
}

fn import_advice() -> String {
    format!("move etcd's data into a journal with `{TOOL} import`")
}

/// What an adapter knows about an earlier cluster.
#[derive(Debug, Clone)]
enum Past {
    Nothing,
    Recorded(LocalJournalRecord),
    /// The data directory holds the files of an etcd member.
    Etcd,
    /// The adapter was started with `--initial-cluster-state=existing`.
    Existing,
}

/// Where an adapter looks for its journal.
#[derive(Clone)]
pub enum JournalFinder {
    /// A journal that is open already. It has no replacements.
    Given(Arc<dyn Journal>),
    Cluster(Box<(Cluster, config::JournalConfig, Option<OwnClusterIdGetter>)>),
}

/// A journal that the adapter may run on.
pub struct FoundJournal {
    pub journal: Arc<dyn Journal>,
    pub description: JournalDescription,
    /// The client that `journal` uses, unless the journal was given.
    pub cluster: Option<Cluster>,
}

impl JournalFinder {
    /// Nodes are reached through `env.connector`, or by TCP if there is none. The traffic to them
    /// is counted.
    pub fn new(
        config: &ReplicaConfig,
        env: &AdapterEnv,
        metrics: Arc<AdapterMetrics>,
    ) -> anyhow::Result<JournalFinder> {
        let JournalSource::Cluster(source) = &config.source else {
            return Ok(JournalFinder::Given(Arc::new(
                MemoryJournal::with_entry_bytes_max("ephemeral", EPHEMERAL_ENTRY_BYTES),
            )));
        };
        let connector = match env.connector.clone() {
            Some(connector) => connector,
            None => {
                let connector = Arc::new(TcpConnector::new(
                    source.tls.clone(),
                    source.allow_plaintext,
                )?);
                metrics
                    .certificates
                    .add("journal-cert-file", connector.clone());
                connector
            }
        };
        let connector = Arc::new(CountingConnector { connector, metrics });
        // A member lists its own node first.
        let has_node = config.node.is_some_and(|node| !node.is_retiring);
        let own_node = source.endpoints.first().filter(|_| has_node).cloned();
        let settings = ClientSettings {
            tail_from: TailSourceNode::Own(journal_client::OwnNode::at(own_node)),
            ..ClientSettings::default()
        };
        let cluster = Cluster::new(source.endpoints.clone(), connector, settings)?;
        Ok(JournalFinder::Cluster(Box::new((
            cluster,
            source.clone(),
            env.own_cluster.clone(),
        ))))
    }

    /// Looks for the journal once. If the adapter cannot run yet, returns the step in which it
    /// waits.
    pub async fn find(
        &self,
        config: &ReplicaConfig,
        env: &AdapterEnv,
    ) -> anyhow::Result<Result<FoundJournal, BootStep>> {
        let past = Past::read(config, env)?;
        let mark = past
            .own()
            .and_then(|own| data_directory(config, env).mark(own.key));
        let searched = self.search(&past, mark).await;
        if let Past::Recorded(record) = &past {
            let (fork, is_replaced) = match &searched {
                Ok(Ok(found)) if !record.is_of(&found.description) => {
                    (fork_of_replaced(found, record, mark).await, true)
                }
                Ok(_) => (None, false),
                Err(error) => (JournalForked::of(error), false),
            };
            if let (Some(fork), None) = (&fork, &record.fork) {
                record_fork(config, env, fork);
            }
            if let Some(fork) = record.fork.clone().or(fork).filter(|_| !is_replaced) {
                return Ok(Err(BootStep::Forked(fork)));
            }
        }
        match searched {
            Ok(found) => Ok(found.map_err(|why| BootStep::Refused(why.0))),
            // An adapter with a record stays up even then, because it can still hand out its store.
            Err(Error::Refused(refusal))
                if !refusal.reason.is_transient()
                    && !matches!(
                        refusal.reason,
                        RefusalReason::NoSuchJournal | RefusalReason::Closed
                    )
                    && past.own().is_none() =>
            {
                bail!("the journal `{}` cannot be opened: {refusal}", self.name())
            }
            Err(error) => Ok(Err(self.step_after(&past, &error))),
        }
    }

    async fn search(
        &self,
        past: &Past,
        mark: Option<BranchMark>,
    ) -> Result<Result<FoundJournal, CannotContinue>, Error> {
        let found = self.latest(past.own()).await?;
        if let Err(why) = past.admits(&found.description, self.kind()) {
            return Ok(Err(why));
        }
        if let Some(mark) = mark.filter(|_| past.own() == Some(&found.description.identity())) {
            found.journal.remember(mark);
        }
        // Any node describes a journal, but only a majority confirms its tail.
        if let JournalFinder::Cluster(_) = self {
            found.journal.check_tail().await?;
        }
        let (sign, advice) = match past {
            Past::Nothing | Past::Recorded(_) => return Ok(Ok(found)),
            Past::Etcd => ("the data directory holds etcd's `member`", import_advice()),
            Past::Existing => (
                "--initial-cluster-state is `existing`",
                format!("bring the cluster back with `{TOOL} recover`"),
            ),
        };
        if !is_unused(&*found.journal).await? {
            return Ok(Ok(found));
        }
        let name = &found.description.name;
        Ok(Err(CannotContinue(format!(
            "the journal `{name}` is empty, but {sign}: delete it with `{JOURNAL_TOOL} delete {name}`, and {advice}"
        ))))
    }

    async fn latest(&self, own: Option<&JournalIdentity>) -> Result<FoundJournal, Error> {
        match self {
            JournalFinder::Given(journal) => Ok(FoundJournal {
                journal: journal.clone(),
                description: journal.describe().await?,
                cluster: None,
            }),
            JournalFinder::Cluster(nodes) => {
                let (cluster, source, own_cluster) = &**nodes;
                let own_cluster = own_cluster.as_ref().and_then(|id| id());
                let (journal, description) = cluster
                    .latest_in(own_cluster.as_deref(), &source.name, own)
                    .await?;
                Ok(FoundJournal {
                    cluster: Some(journal.cluster()),
                    journal: Arc::new(journal),
                    description,
                })
            }
        }
    }

    fn name(&self) -> &str {
        match self {
            JournalFinder::Given(_) => "given",
            JournalFinder::Cluster(nodes) => nodes.1.name.as_str(),
        }
    }

    fn kind(&self) -> Option<ObjectKind> {
        match self {
            JournalFinder::Given(_) => None,
            JournalFinder::Cluster(nodes) => nodes.1.kind,
        }
    }

    /// The step in which the adapter waits after the nodes gave this answer.
    fn step_after(&self, past: &Past, error: &Error) -> BootStep {
        let name = self.name();
        if matches!(error, Error::Refused(refusal) if refusal.reason == RefusalReason::NoSuchJournal)
        {
            let missing = format!("there is no journal `{name}`");
            // Only the marker in the main store shows whether the journal has existed. The split
            // reads it, and never replaces a lost journal by an empty one.
            if let (Past::Nothing, Some(kind)) = (past, self.kind()) {
                return BootStep::Waiting(format!(
                    "{missing}: run `{TOOL} split {kind}`; if {kind} were moved before, their \
                     journal is lost: run `{TOOL} recover`"
                ));
            }
            return match past {
                Past::Nothing => BootStep::Waiting(format!(
                    "{missing}: for a new cluster, run `{JOURNAL_TOOL} create {name} --policy checkpointed`; for one that has \
                     existed, `{TOOL} recover`"
                )),
                Past::Recorded(_) => BootStep::Refused(format!(
                    "{missing}, but this adapter has run on one: {recover}",
                    recover = recover_advice()
                )),
                Past::Etcd => BootStep::Refused(format!(
                    "{missing}, but the data directory holds etcd's `member`: {}",
                    import_advice()
                )),
                Past::Existing => BootStep::Refused(format!(
                    "{missing}, but --initial-cluster-state is `existing`: bring the cluster back with \
                     `{TOOL} recover`"
                )),
            };
        }
        // A node that rejects this adapter's TLS setup may close the connection before its reason
        // arrives, and then looks unreachable. So add a hint about the TLS flags that may be
        // missing.
        let tls_hint = match (self, error) {
            (JournalFinder::Cluster(nodes), Error::Unavailable(_)) => match &nodes.1.tls {
                None if nodes.1.allow_plaintext => "",
                None => "; this adapter connects without TLS (--journal-ca-file)",
                Some(tls) if tls.identity.is_none() => {
                    "; no client certificate is set (--journal-cert-file)"
                }
                Some(_) => "",
            },
            _ => "",
        };
        BootStep::Waiting(format!("{error}{tls_hint}"))
    }

    /// Returns once the journal of a start has been closed or has lost its quorum. The caller
    /// then gives up that start, which would otherwise wait for ever, and looks for the journal
    /// again.
    pub async fn lost(&self, journal: &dyn Journal, progress: &BootProgress) {
        if let JournalFinder::Given(_) = self {
            return std::future::pending().await;
        }
        loop {
            sleep(LOOK_EVERY).await;
            // A tail check also fails if the nodes are only slow.
            let is_lost =
                journal.check_tail().await.is_err() && journal.check_leader().await.is_err();
            // Reading the store cannot be cancelled, so it would keep the store locked for the next
            // start.
            if is_lost && !matches!(progress.step(), BootStep::Reading(_)) {
                return;
            }
        }
    }

    /// Looks for a replacement whenever the journal of a running replica is closed or out of reach.
    /// Returns once there is one. If the nodes show that the journal will not come back, reports
    /// that in `progress`.
    pub async fn replacement(
        self,
        replica: Arc<Replica>,
        journal: Arc<dyn Journal>,
        record: LocalJournalRecord,
        progress: Arc<BootProgress>,
    ) -> AdapterEndReason {
        if let JournalFinder::Given(_) = self {
            return std::future::pending().await;
        }
        let own = record.identity;
        let past = Past::Recorded(record);
        loop {
            sleep(LOOK_EVERY).await;
            if !replica.has_lost_journal() {
                progress.enter(BootStep::Finding);
                continue;
            }
            // A look opens new connections, whose handshakes would slow starved machines further.
            // So it waits while the old connections show an open journal with a leader.
            let is_led = |it: JournalDescription| !it.closed && it.leader.is_some();
            if replica.reads.leaderless_for() < LONG_DEADLINE
                && journal.describe().await.is_ok_and(is_led)
            {
                continue;
            }
            let step = match self.latest(Some(&own)).await {
                Ok(FoundJournal { description, .. }) if description.is_replacement_of(&own) => {
                    return AdapterEndReason::Replaced {
                        generation: description.generation,
                    };
                }
                Ok(found) => past
                    .admits(&found.description, self.kind())
                    .map_or_else(|why| BootStep::Refused(why.0), |()| BootStep::Finding),
                Err(error) => self.step_after(&past, &error),
            };
            if let BootStep::Refused(why) = &step {
                log_refusal(&progress, why);
            }
            progress.enter(step);
        }
    }
}

/// Compares the adapter's branch with the journal that `found` has replaced, if that journal is
/// still on the same nodes. Otherwise the adapter would delete a forked store, taking the
/// replacement for a copy of it.
async fn fork_of_replaced(
    found: &FoundJournal,
    record: &LocalJournalRecord,
    mark: Option<BranchMark>,
) -> Option<JournalForked> {
    let mark = mark
        .filter(|_| record.fork.is_none() && record.cluster_id == found.description.cluster_id)?;
    let replaced = found.cluster.as_ref()?.journal_with_id(record.id);
    replaced.remember(mark);
    let first = async { replaced.tail(mark.position).await.ok()?.next().await };
    match tokio::time::timeout(READ_MAX, first).await {
        Ok(Some(Err(TailError::Failed(error)))) => JournalForked::of(&error),
        _ => None,
    }
}

/// Logs why the adapter cannot continue its cluster, unless `progress` shows that reason already.
pub fn log_refusal(progress: &BootProgress, why: &str) {
    if !matches!(progress.step(), BootStep::Refused(shown) if shown == why) {
        tracing::error!(trouble = %Trouble::CANNOT_CONTINUE, "cannot continue the cluster: {why}");
    }
}

impl Past {
    fn read(config: &ReplicaConfig, env: &AdapterEnv) -> anyhow::Result<Past> {
        let data_directory = data_directory(config, env);
        Ok(
            match data_directory
                .record()
                .context("cannot read the record in the data directory")?
            {
                Some(record) => Past::Recorded(record),
                None if matches!(config.source, JournalSource::Ephemeral) => Past::Nothing,
                None if data_directory.has_etcd_files() => Past::Etcd,
                // A kind's adapter shares this flag with the main adapter, and its journal may be
                // yet to come. It never begins an empty journal anyway.
                None if config.joins_existing && config.source.kind().is_none() => Past::Existing,
                None => Past::Nothing,
            },
        )
    }

    fn own(&self) -> Option<&JournalIdentity> {
        match self {
            Past::Recorded(record) => Some(&record.identity),
            _ => None,
        }
    }

    /// Checks that the journal is open, and that it continues the recorded journal, if there is
    /// one.
    fn admits(
        &self,
        description: &JournalDescription,
        kind: Option<ObjectKind>,
    ) -> Result<(), CannotContinue> {
        if let Past::Recorded(record) = self {
            check_continues(record, description)?;
        }
        if let Some(kind) = kind.filter(|_| description.closed) {
            return Err(CannotContinue(format!(
                "the journal `{}` is closed: if {kind} were merged back, stop this adapter and remove the API servers' \
                 override; if a restore was interrupted, run it again",
                description.name
            )));
        }
        if description.closed {
            return Err(CannotContinue(format!(
                "the journal `{}` is closed, and its replacement is not published yet: if a restore or a split was \
                 interrupted, run it again; otherwise run `{TOOL} recover`",
                description.name
            )));
        }
        Ok(())
    }
}

/// Checks that a journal is the recorded one, or a later replacement of it.
pub(super) fn check_continues(
    record: &LocalJournalRecord,
    description: &JournalDescription,
) -> Result<(), CannotContinue> {
    let name = &description.name;
    let own = &record.identity;
    if record.is_of(description) || description.is_replacement_of(own) {
        return Ok(());
    }
    Err(CannotContinue(
        if description.lineage == own.lineage && description.generation < own.generation {
            format!(
                "the journal `{name}` is older than the one that this adapter has run on: start the nodes that hold \
             generation {}, or {recover}",
                own.generation,
                recover = recover_advice()
            )
        } else {
            format!(
                "the journal `{name}` is not a replacement of the journal `{}` that this adapter has run on: {recover}. \
             If the new journal has the data that you want, move this adapter's data directory away instead, and \
             empty its --record-dir",
                record.name,
                recover = recover_advice()
            )
        },
    ))
}

/// Whether a journal has never had an entry. Its tail does not show that, because Raft's own
/// records take positions.
pub async fn is_unused(journal: &dyn ReadJournal) -> Result<bool, Error> {
    let tail = journal.check_tail().await?;
    if !is_whole(tail.start) {
        return Ok(false);
    }
    let read = async {
        let mut runs = journal.tail(tail.start).await.ok()?;
        let mut reached = tail.start;
        while reached < tail.tail {
            let run = runs.next().await?.ok()?;
            if !run.entries.is_empty() {
                return Some(false);
            }
            reached = run.to;
        }
        Some(true)
    };
    let read = tokio::time::timeout(READ_MAX, read).await;
    read.ok()
        .flatten()
        .ok_or_else(|| Error::Unavailable("the journal's first entries cannot be read".into()))
}

/// Whether a journal that begins at `start` has its first entry.
pub(super) fn is_whole(start: Position) -> bool {
    start <= MvccState::new(0).applied()
}

#[cfg(test)]
mod tests {
    use journal_client::Refusal;

    use super::*;
    use crate::env::InMemoryDirectory;

    #[tokio::test]
    async fn a_kind_without_a_journal_is_never_told_to_create_one() {
        let config = ReplicaConfig {
            joins_existing: true,
            ..ReplicaConfig::on_journal("kubernetes-pods", Some(ObjectKind::Pods))
        };
        let env = AdapterEnv {
            data_directory: Some(Arc::new(InMemoryDirectory::default())),
            ..AdapterEnv::default()
        };
        let finder = JournalFinder::new(&config, &env, Arc::default()).unwrap();
        let missing = Error::Refused(Refusal::new(
            RefusalReason::NoSuchJournal,
            "no such journal",
        ));
        let past = Past::read(&config, &env).unwrap();
        let BootStep::Waiting(why) = finder.step_after(&past, &missing) else {
            panic!("the adapter does not wait for the split");
        };
        assert!(why.contains("`etcd-adapter split pods`"), "{why}");
        assert!(why.contains("`etcd-adapter recover`"), "{why}");
        assert!(!why.contains("journal create"), "{why}");
    }
}
