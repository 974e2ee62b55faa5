//! Opens and closes this node's groups until they match the catalogue (a reconcile loop).
//!
//! A node does this from its own copy of the catalogue's state, without waiting for a leader. This
//! module owns the open groups; all other code looks them up here by id.
//!
//! **A node id founds a group's log at most once.** The node file lists every log that this node has
//! opened, and a listed log is never created again. A log leaves that list only after this node has
//! synced the group's deletion (`synced_catalogue.rs`), and no later group has the same id.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use journal_client::{Backoff, assert_promise};
use parking_lot::{Mutex, RwLock};
use proto::{JournalId, JournalName, Trouble};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::journal::{GroupOpenControl, IntakePolicy, Leadership, RaftGroup, SharedGroupResources};
use crate::node::reach::{self, HistoryBookkeeping};
use crate::node::synced_catalogue::CatalogueDiskSyncTracker;
use crate::process::fatal::{ExitReason, FatalCause};
use crate::process::health::HealthCheckHandle;
use crate::raft::RaftCommandError;
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::{
    Catalogue, CommandOutcome, ControlCommand, GroupMember, GroupState, JournalGroupState,
    JournalRecord, NameStage, TrimPolicy,
};
use crate::view::format::plural;
use journal_log::LogOptions;

/// A replica that stops by itself is opened again after a pause, which doubles with each stop. Once
/// the reopened replica has run for this long, the pause is reset.
const STABLE: Duration = Duration::from_secs(60);
/// Once a replica has stopped this many times in a row, `/livez` fails, because a restart of the
/// process may help.
const STOPS_UNTIL_NOT_LIVE: u32 = 5;

/// Longest time that the start of the node waits for its journals to open. Slower ones continue to
/// open in the background.
const OPENING_MAX: Duration = Duration::from_secs(2);

/// Interval at which this node tries to transfer the leaderships of frozen groups. A group is
/// frozen here once it meets an entry above this node's feature level.
const TRANSFER_FROZEN_EVERY: Duration = Duration::from_secs(1);

/// Number of leadership transfers, or of groups being closed, that run at the same time. Each may
/// wait seconds for a node that does not answer, so running hundreds of them one after another
/// would outlast any shutdown timeout.
const TRANSFERS_MAX: usize = 32;

/// Bytes of entries that the log of a checkpoint keeps in memory: a few pieces, for followers that
/// are a little behind.
const CHECKPOINT_RING_BYTES: usize = 1 << 20;
/// The label `journal` of the metrics of all checkpoints.
const CHECKPOINTS_LABEL: &str = "checkpoints";

pub struct RaftGroups {
    shared: Arc<SharedGroupResources>,
    system: Arc<RaftGroup>,
    journals: RwLock<BTreeMap<u64, Arc<RaftGroup>>>,
    /// The journals that the catalogue lists but that do not run on this node: the reason for each,
    /// by journal id.
    closed: Arc<RwLock<BTreeMap<u64, String>>>,
    /// Journals that are being opened, each by a task of its own.
    openings: Mutex<BTreeMap<u64, Attempt>>,
    /// Journals that have, or may have, files on this disk. The files are removed once the
    /// catalogue no longer lists the journal.
    with_files: Mutex<BTreeSet<u64>>,
    /// Restart backoff of the replicas that stopped by themselves.
    stops: Mutex<BTreeMap<u64, Stops>>,
    /// Set once the node stops: its groups are being closed, or are closed.
    closing: AtomicBool,
    lost: mpsc::Sender<u64>,
    pub reach: HistoryBookkeeping,
    pub syncs: CatalogueDiskSyncTracker,
}

struct Attempt {
    give_up: CancellationToken,
    /// True once this attempt to open a journal has reported why it must wait, for example for a
    /// repair. The channel closes when the attempt is over.
    reported: watch::Receiver<bool>,
}

/// The consecutive stops of one replica that stopped by itself. A stop is consecutive if it comes
/// less than [`STABLE`] after the replica was reopened.
struct Stops {
    count: u32,
    backoff: Backoff,
    /// When the replica may be opened again. `None` while it runs.
    due: Option<Instant>,
    opened: Instant,
    check: HealthCheckHandle,
}

impl Stops {
    fn new(check: HealthCheckHandle) -> Stops {
        Stops {
            count: 0,
            backoff: Backoff::RESTART,
            due: None,
            opened: Instant::now(),
            check,
        }
    }

    /// Whether the replica, which has stopped, may be opened again now. The pause before that
    /// doubles with each stop (exponential backoff).
    fn may_reopen(&mut self, journal: &str, why: impl FnOnce() -> String) -> bool {
        let now = Instant::now();
        let Some(due) = self.due else {
            self.count += 1;
            let pause = self.backoff.next_delay();
            self.due = Some(now + pause);
            let why = why();
            let trouble = Trouble::JOURNAL_STOPPED;
            let stops = self.count;
            tracing::warn!(%trouble, journal, stops, ?pause, "replica stopped, opening it again: {why}");
            let times = plural(stops, "time");
            let report = format!("{journal}: stopped {times} in a row: {why}");
            if stops < STOPS_UNTIL_NOT_LIVE {
                self.check.degraded(trouble, report)
            } else {
                self.check.not_live(trouble, report)
            }
            return false;
        };
        if now < due {
            return false;
        }
        (self.due, self.opened) = (None, now);
        true
    }
}

impl RaftGroups {
    /// Opens `system` (the catalogue's group) and every journal that the catalogue lists, and
    /// follows the catalogue from then on. `voters` are the members that the cluster was formed
    /// with, empty on a node that joins.
    pub async fn start(
        shared: Arc<SharedGroupResources>,
        voters: BTreeMap<u64, GroupMember>,
    ) -> anyhow::Result<Arc<RaftGroups>> {
        let (lost, lost_nodes) = mpsc::channel(16);
        let id = JournalId::SYSTEM.0;
        let genesis = GroupState::Catalogue(Catalogue::default());
        let waiting = shared.health.check("system");
        let on_wait: crate::journal::repair::WaitReasonCallback =
            Arc::new(move |why| waiting.not_ready(Trouble::DAMAGED, format!("system: {why}")));
        let opening = GroupOpenControl {
            give_up: &shared.stop,
            on_wait: &on_wait,
        };
        let options = LogOptions {
            name: JournalName::SYSTEM.into(),
            ..shared.options.clone()
        };
        let system = RaftGroup::open(
            shared.clone(),
            id,
            options,
            genesis,
            voters,
            lost.clone(),
            opening,
        )
        .await?;
        drop(on_wait);
        let groups = Arc::new(RaftGroups {
            shared: shared.clone(),
            syncs: CatalogueDiskSyncTracker::new(shared.clone(), system.clone()),
            system,
            journals: RwLock::default(),
            closed: Arc::default(),
            openings: Mutex::default(),
            with_files: Mutex::default(),
            stops: Mutex::default(),
            closing: AtomicBool::new(false),
            lost,
            reach: HistoryBookkeeping::default(),
        });
        *groups.with_files.lock() = groups.on_disk().await?;
        groups.follow_once().await;
        let first = groups
            .openings
            .lock()
            .values()
            .map(|attempt| attempt.reported.clone())
            .collect();
        wait_for_openings(first).await;
        shared.tasks.spawn(follow(groups.clone()));
        shared.tasks.spawn(transfer_frozen(groups.clone()));
        shared.tasks.spawn(crate::node::membership::reconcile(
            groups.clone(),
            lost_nodes,
        ));
        Ok(groups)
    }

    pub fn shared(&self) -> &Arc<SharedGroupResources> {
        &self.shared
    }

    pub fn system(&self) -> &Arc<RaftGroup> {
        &self.system
    }

    /// This node's copy of the catalogue, which may lag behind the leader's.
    pub fn catalogue(&self) -> Arc<GroupState> {
        self.system.replica().state()
    }

    pub fn with_catalogue<T>(&self, read: impl FnOnce(&Catalogue) -> T) -> T {
        match self.catalogue().as_ref() {
            GroupState::Catalogue(catalogue) => read(catalogue),
            GroupState::Journal(_) => unreachable!("`system` was opened as a catalogue"),
        }
    }

    /// The name of a group, as far as this node knows.
    pub fn name_of(&self, id: u64) -> Option<String> {
        match id {
            0 => Some(JournalName::SYSTEM.to_owned()),
            _ => self.with_catalogue(|catalogue| {
                catalogue
                    .journals
                    .get(&id)
                    .map(|it| it.listed_name(id).into_owned())
            }),
        }
    }

    /// The name that is compared with the access rules when a client uses this group, as far as
    /// this node knows.
    pub fn name_for_rules(&self, id: u64) -> Option<String> {
        match id {
            0 => Some(JournalName::SYSTEM.to_owned()),
            _ => self.with_catalogue(|catalogue| catalogue.name_for_rules(id).map(str::to_owned)),
        }
    }

    pub fn get(&self, id: u64) -> Result<Arc<RaftGroup>, Refusal> {
        if self.closing.load(Ordering::Acquire) {
            return Err(refusal::shutting_down());
        }
        if id == JournalId::SYSTEM.0 {
            return Ok(self.system.clone());
        }
        let open = self.journals.read().get(&id).cloned();
        open.ok_or_else(|| match self.closed.read().get(&id) {
            Some(why) => Refusal::new(RefusalReason::NotReady, why.clone()),
            None if self.with_catalogue(|catalogue| catalogue.journals.contains_key(&id)) => {
                Refusal::new(
                    RefusalReason::NotReady,
                    format!("journal {id} is being opened on this node"),
                )
            }
            None => self.absent(id),
        })
    }

    /// The refusal for a journal that is not in this node's catalogue. A journal's id is the
    /// position of the catalogue entry that created it. Until this node has applied that position,
    /// the journal may exist without this node knowing, and the client must ask another node.
    pub fn absent(&self, id: u64) -> Refusal {
        // Read `applied` before the catalogue, so that the catalogue reflects every entry below
        // that position.
        let applied = self.system.progress().applied;
        if id < applied && self.name_of(id).is_none() {
            refusal::no_such_journal(id)
        } else {
            Refusal::new(
                RefusalReason::NotReady,
                format!("this node does not know of a journal {id} yet"),
            )
        }
    }

    /// All groups that run here, `system` first.
    pub fn all(&self) -> Vec<Arc<RaftGroup>> {
        let journals = self.journals.read();
        std::iter::once(self.system.clone())
            .chain(journals.values().cloned())
            .collect()
    }

    pub fn closed(&self) -> BTreeMap<u64, String> {
        self.closed.read().clone()
    }

    /// Creates a journal, or finds the existing journal of that name. Returns once the journal has
    /// a leader. A new journal gets `Catalogue::founders` as its first voters, and a random lineage
    /// unless `new` specifies one. `command` makes the command that creates the journal or its
    /// filling.
    pub async fn create(
        &self,
        new: JournalRecord,
        command: impl FnOnce(JournalRecord) -> ControlCommand,
    ) -> Result<(u64, JournalRecord, bool), RaftCommandError> {
        self.caught_up().await?;
        self.check_space_for(&new)?;
        let lineage = match new.lineage {
            0 => self.shared.env.rng.next_u64().max(1),
            lineage => lineage,
        };
        let name = new.name.clone();
        let voters = self.with_catalogue(Catalogue::founders);
        let create = command(JournalRecord {
            voters,
            lineage,
            ..new
        });
        let (id, created) = match self.system.command(&create).await? {
            CommandOutcome::Journal { id, created } => (id, created),
            other => {
                return Err(RaftCommandError::Unknown(format!(
                    "unexpected result of creating a journal: {other:?}"
                )));
            }
        };
        let record = self.with_catalogue(|catalogue| catalogue.journals.get(&id).cloned());
        let record = record.ok_or_else(|| refusal::no_such_journal(name))?;
        self.await_leader(id).await?;
        Ok((id, record, created))
    }

    /// Refuses a new journal at the space level at which it could take no entry. A name that is in
    /// use passes, because a repeated creation adds nothing, and a repeated restore frees the space
    /// of its earlier filling.
    fn check_space_for(&self, new: &JournalRecord) -> Result<(), Refusal> {
        let has_name = |record: &JournalRecord| record.name == new.name;
        if self.with_catalogue(|catalogue| catalogue.journals.values().any(has_name)) {
            return Ok(());
        }
        match new.policy {
            TrimPolicy::Free => self.shared.admission.admit(false, 0),
            TrimPolicy::Checkpointed => self.shared.admission.admit_piece(),
        }
    }

    /// Deletes the journal that was found in this stage. A filling is not deleted if it is
    /// published meanwhile.
    pub async fn delete(&self, id: u64, stage: NameStage) -> Result<(), RaftCommandError> {
        let command = match stage {
            NameStage::Filling => ControlCommand::AbandonFilling { id },
            NameStage::Published | NameStage::Replaced => ControlCommand::DeleteJournal { id },
        };
        self.system.command(&command).await.map(drop)
    }

    pub async fn set_quota(
        &self,
        id: u64,
        quota_bytes: u64,
    ) -> Result<JournalRecord, RaftCommandError> {
        self.system
            .command(&ControlCommand::SetQuota { id, quota_bytes })
            .await?;
        let record = self.with_catalogue(|catalogue| catalogue.journals.get(&id).cloned());
        record.ok_or_else(|| refusal::no_such_journal(id).into())
    }

    /// Waits until this node's catalogue has everything that was decided before the call. Works
    /// only on the catalogue's leader, which learns the current tail by a quorum round (ReadIndex).
    /// Other nodes refuse, because they may lag behind without knowing it.
    pub async fn caught_up(&self) -> Result<(), Refusal> {
        let tail = self.system.check_tail().await?.tail;
        self.applied(tail).await;
        Ok(())
    }

    /// Waits until this node has applied the catalogue below `tail`.
    pub async fn applied(&self, tail: u64) {
        while self.system.progress().applied < tail {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Waits until this node knows that the group's leader has committed its first entry.
    async fn await_leader(&self, id: u64) -> Result<(), RaftCommandError> {
        let led = async {
            loop {
                if let Ok(group) = self.get(id)
                    && (group.progress().tail_term > 0
                        || matches!(group.leadership(), Leadership::Leading { .. }))
                {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let late = |_| {
            Refusal::new(
                RefusalReason::NotReady,
                "the journal is created, but has no leader yet",
            )
            .into()
        };
        tokio::time::timeout(Duration::from_secs(10), led)
            .await
            .map_err(late)
    }

    /// Opens the journals that should run here, closes those that should not, and removes the files
    /// of deleted ones. Returns false if something is left to do and must be tried again.
    async fn follow_once(self: &Arc<Self>) -> bool {
        if self.closing.load(Ordering::Acquire) {
            return true;
        }
        self.syncs.request();
        let (records, level) =
            self.with_catalogue(|catalogue| (catalogue.journals.clone(), catalogue.level));
        self.shared.level.store(level, Ordering::Relaxed);
        let mut all_done = true;
        if self.system.is_to_be_reopened() {
            // Everything on this node depends on the replica of `system`, so a new process must
            // open it again.
            let why =
                "the replica of `system` stopped, and only a restart of this node can reopen it"
                    .to_owned();
            drop(self.shared.failed.try_send(FatalCause {
                exit: ExitReason::Start,
                why,
            }));
        }
        for (id, record) in &records {
            let open = self.journals.read().get(id).cloned();
            match open {
                Some(group) if group.is_to_be_reopened() => {
                    if !self.may_reopen(&group, &record.name) {
                        continue;
                    }
                    self.journals.write().remove(id);
                    group.close().await;
                    self.begin_opening(*id, record);
                }
                Some(group) => group.set_intake(IntakePolicy::from(record)),
                None if self.openings.lock().contains_key(id) => {}
                None => self.begin_opening(*id, record),
            }
        }
        {
            let mut stops = self.stops.lock();
            stops.retain(|id, it| {
                records.contains_key(id) && (it.due.is_some() || it.opened.elapsed() < STABLE)
            });
            all_done &= stops.is_empty();
        }
        for (_, attempt) in self
            .openings
            .lock()
            .iter()
            .filter(|(id, _)| !records.contains_key(id))
        {
            attempt.give_up.cancel();
        }
        all_done & self.drop_unlisted(&records).await
    }

    /// Closes the groups that `records` does not list, and removes their files once the deletion is
    /// synced. Returns false if something is left to do.
    async fn drop_unlisted(&self, records: &BTreeMap<u64, JournalRecord>) -> bool {
        let deleted = self.reach.deleted_checkpoints(records);
        let unlisted = |id: &u64| !records.contains_key(id);
        let open: Vec<u64> = self.journals.read().keys().copied().collect();
        for id in open.into_iter().filter(unlisted) {
            let Some(group) = self.journals.write().remove(&id) else {
                continue;
            };
            match deleted.get(&id) {
                Some(checkpoint) => reach::close_checkpoint(self, &group, *checkpoint).await,
                None => group.close().await,
            }
            self.with_files.lock().insert(id);
        }
        let mut with_files = self.with_files.lock().clone();
        with_files.retain(|id| unlisted(id) && !self.openings.lock().contains_key(id));
        let mut all_done = true;
        for id in with_files {
            if !self.syncs.latest().has_deleted(id) {
                all_done = false;
                continue;
            }
            match self.remove(id).await {
                Ok(()) => {
                    self.with_files.lock().remove(&id);
                    tracing::info!(journal = id, "removed the files of a deleted journal");
                }
                Err(error) => {
                    all_done = false;
                    tracing::warn!(
                        journal = id,
                        "a deleted journal's files could not be removed yet: {error}"
                    );
                }
            }
        }
        all_done
    }

    /// Whether a replica that stopped by itself may be opened again now.
    fn may_reopen(&self, group: &RaftGroup, name: &str) -> bool {
        let new = || {
            Stops::new(
                self.shared
                    .health
                    .check(format!("replica of journal {name}")),
            )
        };
        let mut stops = self.stops.lock();
        let stops = stops.entry(group.id()).or_insert_with(new);
        stops.may_reopen(name, || group.status().fatal.unwrap_or_default())
    }

    fn begin_opening(self: &Arc<Self>, id: u64, record: &JournalRecord) {
        let give_up = self.shared.stop.child_token();
        let (report, reported) = watch::channel(false);
        self.openings.lock().insert(
            id,
            Attempt {
                give_up: give_up.clone(),
                reported,
            },
        );
        self.closed
            .write()
            .insert(id, "it is being opened".to_owned());
        let groups = self.clone();
        let record = record.clone();
        self.shared.tasks.spawn(async move {
            let group = groups.open(id, &record, &give_up, report).await;
            // Insert the group into `journals` before removing it from `openings`, because a
            // concurrent reader must always find the journal in one of the two.
            if let Some(group) = group {
                if give_up.is_cancelled() {
                    group.close().await
                } else {
                    drop(groups.journals.write().insert(id, group))
                }
            }
            groups.closed.write().remove(&id);
            groups.with_files.lock().insert(id);
            groups.openings.lock().remove(&id);
            groups.shared.recheck_groups.notify_one();
        });
    }

    /// Opens a journal, in as many attempts as it takes. Returns None if `give_up` is cancelled,
    /// because the journal was deleted or the node stops.
    async fn open(
        &self,
        id: u64,
        record: &JournalRecord,
        give_up: &CancellationToken,
        reported: watch::Sender<bool>,
    ) -> Option<Arc<RaftGroup>> {
        let reported = Arc::new(reported);
        let on_wait: crate::journal::repair::WaitReasonCallback = {
            let closed = self.closed.clone();
            let reported = reported.clone();
            Arc::new(move |why| {
                closed.write().insert(id, why);
                reported.send_replace(true);
            })
        };
        let mut backoff = Backoff::RESTART;
        loop {
            let genesis = GroupState::Journal(JournalGroupState {
                start: record.first,
                closed_at: None,
            });
            let opening = GroupOpenControl {
                give_up,
                on_wait: &on_wait,
            };
            let voters = record.voters.clone();
            let lost = self.lost.clone();
            let options = LogOptions {
                purged_segments: reach::has_history(record)
                    .then(|| self.shared.history.taker_for(id)),
                ..log_options(&self.shared.options, record)
            };
            match RaftGroup::open(
                self.shared.clone(),
                id,
                options,
                genesis,
                voters,
                lost,
                opening,
            )
            .await
            {
                Ok(group) => {
                    tracing::info!(journal = record.name, id, "journal opened");
                    group.set_intake(IntakePolicy::from(record));
                    return Some(group);
                }
                Err(_) if give_up.is_cancelled() => return None,
                Err(error) => {
                    let trouble = Trouble::JOURNAL_STOPPED;
                    tracing::error!(
                        %trouble,
                        journal = record.name,
                        id,
                        "the journal cannot be opened, trying again: {error:#}"
                    );
                    on_wait(format!("{error:#}"));
                    // After damage or a full disk, keep trying, because a repair or freed space can
                    // help. Any other disk failure ends the process, as everywhere in this server.
                    // Recovery after the restart then determines what is on the disk.
                    if ExitReason::of(&error) == ExitReason::FailedDisk {
                        let why = format!("journal {id} cannot be opened: {error:#}");
                        drop(self.shared.failed.try_send(FatalCause {
                            exit: ExitReason::FailedDisk,
                            why,
                        }));
                    }
                }
            }
            give_up
                .run_until_cancelled(tokio::time::sleep(backoff.next_delay()))
                .await?;
        }
    }

    /// Journals that have files on this disk, or should have some.
    async fn on_disk(&self) -> anyhow::Result<BTreeSet<u64>> {
        let identity = &self.shared.identity;
        let mut ids: BTreeSet<u64> = identity.file().groups.keys().map(|id| id.0).collect();
        let fs = self.shared.env.fs.clone();
        let dir = identity.groups_dir();
        for path in self.shared.offload().run(move || fs.list(&dir)).await? {
            let name = path
                .file_name()
                .map(|name| name.to_string_lossy().into_owned())
                .unwrap_or_default();
            ids.extend(name.parse::<u64>());
        }
        ids.remove(&JournalId::SYSTEM.0);
        Ok(ids)
    }

    /// Removes the files of a deleted journal. Safe to repeat, even after a crash at any moment. The
    /// node file lists the groups that this node stores, and a listed group without a directory
    /// looks like a lost disk. So the journal is removed from that list first. If a crash leaves the
    /// directory behind, the next start finds the directory and removes it.
    async fn remove(&self, id: u64) -> io::Result<()> {
        assert_promise!(
            self.syncs.latest().has_deleted(id),
            "a restart could found the group {id} again"
        );
        let identity = &self.shared.identity;
        identity.note_closed(JournalId(id)).await?;
        reach::keep_checkpoint(self, id).await;
        let fs = self.shared.env.fs.clone();
        let dir = identity.group_dir(JournalId(id));
        let history = self.shared.history.clone();
        let remove = move || {
            history.forget(id);
            let paths = match fs.list(&dir) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                paths => paths?,
            };
            for path in paths {
                fs.unlink(&path)?;
            }
            fs.remove_dir(&dir)
        };
        self.shared.offload().run(remove).await
    }

    /// Transfers all leaderships of this node to nodes for which `may_lead` is true, several at a
    /// time. Clients then need not wait for an election timeout when this node stops or its disk is
    /// slow. Returns false if any transfer failed.
    pub async fn hand_over(&self, may_lead: impl Fn(u64) -> bool + Sync) -> bool {
        let may_lead = &may_lead;
        let failed = &AtomicBool::new(false);
        let hand_over = async |group: Arc<RaftGroup>| {
            if group.transferable_term().is_some()
                && let Err(refusal) = group.transfer(None, may_lead).await
            {
                failed.store(true, Ordering::Relaxed);
                tracing::warn!(
                    journal = group.name(),
                    "the leadership could not be handed over: {refusal}"
                );
            }
        };
        stream::iter(self.all())
            .for_each_concurrent(TRANSFERS_MAX, hand_over)
            .await;
        !failed.load(Ordering::Relaxed)
    }

    /// Transfers the leaderships of frozen groups. This node cannot serve such a group, because an
    /// entry above this node's feature level has frozen the replicated state. This node does not
    /// know which other nodes support that level, so it chooses the successor at random. With a
    /// fixed choice, two nodes without that level could pass the leadership to each other for ever.
    async fn transfer_frozen(&self) {
        let transfer = async |group: Arc<RaftGroup>| {
            let own = self.shared.node();
            let others: Vec<u64> = group
                .status()
                .nodes
                .into_keys()
                .filter(|node| *node != own)
                .collect();
            let chosen = self
                .shared
                .env
                .rng
                .next_u64()
                .checked_rem(others.len() as u64);
            let Some(chosen) = chosen.map(|chosen| others[chosen as usize]) else {
                return;
            };
            match group.transfer(None, |node| node == chosen).await {
                Ok(_) => tracing::warn!(
                    journal = group.name(),
                    "the replicated state is frozen here: another node leads now"
                ),
                Err(refusal) => {
                    tracing::debug!(
                        journal = group.name(),
                        "no node has taken over the leadership: {refusal}"
                    )
                }
            }
        };
        let leads_frozen = |group: &Arc<RaftGroup>| {
            group.replica().frozen().is_some() && group.transferable_term().is_some()
        };
        let groups = self.all().into_iter().filter(leads_frozen);
        stream::iter(groups)
            .for_each_concurrent(TRANSFERS_MAX, transfer)
            .await;
    }

    /// Stops all groups. From now on [`RaftGroups::get`] refuses every group, so that clients go to
    /// another node.
    pub async fn close(&self) {
        self.closing.store(true, Ordering::Release);
        let attempts: Vec<_> = self
            .openings
            .lock()
            .values()
            .map(|it| (it.give_up.clone(), it.reported.clone()))
            .collect();
        for (give_up, mut reported) in attempts {
            give_up.cancel();
            // The sender is dropped when the attempt is over.
            while reported.changed().await.is_ok() {}
        }
        stream::iter(self.all())
            .for_each_concurrent(TRANSFERS_MAX, async |group| group.close().await)
            .await;
    }
}

/// The options of a journal's log. The log of a checkpoint is written once and read rarely, so it
/// needs no preallocated segment and little memory. All checkpoints share one label in the metrics,
/// because otherwise each new checkpoint would add a label, every few minutes.
fn log_options(options: &LogOptions, record: &JournalRecord) -> LogOptions {
    let options = LogOptions {
        name: record.name.as_str().into(),
        ..options.clone()
    };
    match record.checkpoint {
        None => options,
        Some(_) => LogOptions {
            preallocate: false,
            ring_bytes: options.ring_bytes.min(CHECKPOINT_RING_BYTES),
            metrics_label: Some(CHECKPOINTS_LABEL),
            ..options
        },
    }
}

/// Waits until every journal is open or has reported what it waits for, but at most
/// [`OPENING_MAX`]. The wait lets clients find the healthy journals open right after the node's
/// start. The limit keeps one slow journal from delaying access to `system` and the other journals.
async fn wait_for_openings(attempts: Vec<watch::Receiver<bool>>) {
    let all = async {
        for mut reported in attempts {
            // An error means that the attempt is over: there is nothing to wait for.
            let _ = reported.wait_for(|reported| *reported).await;
        }
    };
    let _ = tokio::time::timeout(OPENING_MAX, all).await;
}

/// Periodically transfers the leaderships of groups whose state is frozen here, until the node
/// stops.
async fn transfer_frozen(groups: Arc<RaftGroups>) {
    let stop = groups.shared.stop.clone();
    while stop
        .run_until_cancelled(tokio::time::sleep(TRANSFER_FROZEN_EVERY))
        .await
        .is_some()
    {
        groups.transfer_frozen().await;
    }
}

/// Waits for the next change of a value that the replica of `system` publishes. If that replica has
/// stopped and dropped the sender, this function waits for ever instead of failing. The calling
/// loop must keep running on its other events, because the node still has to react to the replica's
/// stop.
pub(super) async fn next_change<T>(watched: &mut watch::Receiver<T>) {
    if watched.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Follows the catalogue until the node stops.
async fn follow(groups: Arc<RaftGroups>) {
    let mut state = groups.system.replica().watch_state();
    let stop = groups.shared.stop.clone();
    let mut backoff = Backoff::RESTART;
    loop {
        let again = if groups.follow_once().await {
            backoff.reset();
            Duration::MAX
        } else {
            backoff.next_delay()
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = next_change(&mut state) => {}
            () = groups.shared.recheck_groups.notified() => {}
            () = tokio::time::sleep(again) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use local_cluster::PATIENCE;

    use super::*;
    use crate::journal::test_group;
    use crate::process::health::HealthRegistry;

    /// When the replica of `system` stops, only a new process can open it again.
    #[tokio::test]
    async fn a_node_without_its_catalogue_is_restarted() {
        let (failed, mut failures) = mpsc::channel(1);
        let (shared, voters) = test_group::shared(failed);
        let groups = RaftGroups::start(shared.clone(), voters).await.unwrap();
        groups.system().replica().shutdown().await;
        let failure = tokio::time::timeout(PATIENCE, failures.recv()).await;
        let failure = failure
            .expect("the node must exit when its catalogue stops")
            .unwrap();
        assert_eq!(failure.exit, ExitReason::Start);
        shared.stop.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn livez_fails_after_five_stops_of_a_replica_in_a_row() {
        let health = HealthRegistry::default();
        let mut stops = Stops::new(health.check("replica of journal a"));
        for stop in 1..=5 {
            assert!(health.live(), "before stop {stop}");
            assert!(
                !stops.may_reopen("a", String::new),
                "a stopped replica must not reopen without a pause"
            );
            tokio::time::sleep(Backoff::RESTART.longest()).await;
            assert!(stops.may_reopen("a", String::new));
        }
        assert!(!health.live());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_journal_delays_others_only_briefly() {
        let (_still_opening, slow) = watch::channel(false);
        let started = tokio::time::timeout(2 * OPENING_MAX, wait_for_openings(vec![slow])).await;
        started.expect("the node must not wait for its slowest journal");
    }
}
