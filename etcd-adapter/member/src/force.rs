//! `--force-new-cluster`: after a quorum loss, one member continues alone.
//!
//! The member sets its node's directory aside, and forms a new cluster of one node.
//! [`etcd_recovery::recover`] fills the journal from the furthest of the member's copies: the old
//! log, the adapter's store, and its archive. That is a restore, so the adapter raises the revision
//! and drops the other members. Nothing is deleted: the old directory stays. The record names the
//! old directory before anything moves, so an interrupted start is finished by the next one.
//!
//! The flag counts once, also if it is refused. It counts again only after a start without it, so a
//! flag that is left in place cannot take a member out of its cluster later.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use async_trait::async_trait;
use etcd_recovery::archive::branches::{UnendedTimeline, branches};
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::archive::store::Archive;
use etcd_recovery::recover::{
    FencedProcessKind, GivenCopy, Recoverer, RecoveryEvent, RecoveryHost, RecoveryInvocationMode,
    WorkSpace,
};
use etcd_recovery::restore::env;
use etcd_recovery::transfer::remote::AdapterDialer;
use etcd_recovery::work::WorkDir;
use futures::future::join_all;
use journal_client::{Cluster, ReadJournal};
use journal_log::disk::real::RealFs;
use journal_server::api::stopped_journal;
use journal_server::identity::NodeFile;
use journal_service::env::WallClock;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::archiver::open_archive;
use super::begin::{lost_data, wait_for_cluster};
use super::context::MemberContext;
use super::directory::{
    DirectoryState, MemberOrigin, MemberOriginRecord, NodePlan, free_name, rename,
};
use super::peers::nodes_in;

const KEPT: &str = "journal-before-force";
/// Limit on the time to list the archive. It is far below the four minutes of kubeadm's startup
/// probe.
const ARCHIVE_MAX: Duration = Duration::from_secs(30);

/// Acts on the flag at the start of the process: records that a new cluster must be formed, or
/// refuses.
pub async fn decide(member: &MemberContext) -> anyhow::Result<()> {
    let MemberContext {
        settings,
        directory,
        ..
    } = member;
    let DirectoryState::Journal(record) = directory.state()? else {
        return Ok(());
    };
    if !settings.force_new_cluster
        || !matches!(record.origin, MemberOrigin::Formed | MemberOrigin::Joined)
    {
        return Ok(());
    }
    if record.was_forced {
        tracing::warn!(
            "--force-new-cluster was set at the last start too, and has no effect: remove it"
        );
        return Ok(());
    }
    let file = directory.node_file()?;
    ensure!(
        record.node_id.is_none() || record.node_id == file.as_ref().map(|it| it.node_id.0),
        lost_data(settings)
    );
    // A node that has left the cluster lacks all later writes.
    let file = file.filter(|file| {
        nodes_in(file)
            .iter()
            .any(|node| node.node_id == file.node_id)
    });
    let file = file.filter(|_| settings.journal_endpoints.is_empty()).context(
        "--force-new-cluster: this member's node is not part of the journal: use another member, or see \
         troubleshooting/quorum-loss.md. Nothing was changed",
    )?;
    let others = nodes_in(&file)
        .iter()
        .filter(|node| node.node_id != file.node_id);
    let others: Vec<String> = others.map(|node| node.address.clone()).collect();
    if others.is_empty() {
        return Ok(());
    }
    tracing::info!("--force-new-cluster: checking whether the other members have a quorum");
    if have_majority(member, &file, others).await? {
        // A service manager starts the member again and again, until some day the others happen to
        // be down.
        directory.keep_record(&MemberOriginRecord {
            was_forced: true,
            ..record
        })?;
        bail!(
            "--force-new-cluster: the cluster still works without this member: start it without the flag. No data was \
             changed"
        );
    }
    let kept = free_name(KEPT, |name| directory.node.with_file_name(name).exists());
    let address = settings.address.clone();
    let node = NodePlan {
        forms_with: vec![address.clone()],
        address,
        token: String::new(),
    };
    directory.keep_record(&MemberOriginRecord {
        was_forced: true,
        ..MemberOriginRecord::new(MemberOrigin::Forcing(kept), Some(node), Vec::new())
    })
}

/// Whether the other nodes have a majority. This member's node does not run, so only they can
/// confirm the journal's tail. A majority that answers counts too, even without a leader, because
/// it may only be slow to elect one.
async fn have_majority(
    member: &MemberContext,
    file: &NodeFile,
    others: Vec<String>,
) -> anyhow::Result<bool> {
    let cluster = member.cluster(others.clone())?;
    let name = member.journal_name()?;
    if async { cluster.journal(&name).await?.check_tail().await }
        .await
        .is_ok()
    {
        return Ok(true);
    }
    let admin = cluster.admin();
    let answers = join_all(others.iter().map(|address| admin.status(address))).await;
    let may_vote = answers
        .iter()
        .flatten()
        .filter(|it| !it.removed && it.fork.is_none());
    let answering: Vec<u64> = may_vote.map(|it| it.node_id).collect();
    let voters = || nodes_in(file).iter().filter(|node| node.voter);
    Ok(2 * voters()
        .filter(|node| answering.contains(&node.node_id.0))
        .count()
        > voters().count())
}

/// Forms the new cluster, and fills its journal from the old node's directory, which gets the name
/// `kept`.
pub async fn finish(
    member: &MemberContext,
    record: MemberOriginRecord,
    kept: &str,
) -> anyhow::Result<()> {
    let MemberContext {
        directory, node, ..
    } = member;
    let old = directory.node.with_file_name(kept);
    if !old.exists() {
        rename(&directory.node, &old)
            .with_context(|| format!("cannot move the journal to {}", old.display()))?;
    }
    tracing::warn!(kept = %old.display(), "forcing a new cluster: writes that only other members hold are lost");
    node.start(
        record
            .node
            .as_ref()
            .context("the record of a forced member names no node")?,
    )?;
    tokio::select! {
        biased;
        error = node.failed() => return Err(error),
        filled = fill(member, &old) => filled.context("--force-new-cluster is not finished: start again")?,
    }
    directory.keep_record(&MemberOriginRecord {
        origin: MemberOrigin::Joined,
        ..record
    })
}

/// Publishes the furthest copy in the new cluster. `old` is the old node's directory.
async fn fill(member: &MemberContext, old: &Path) -> anyhow::Result<()> {
    let cluster = wait_for_cluster(member).await?;
    let name = member.journal_name()?;
    // An earlier start has published the journal, and was killed before it could write the record.
    if cluster
        .admin()
        .list()
        .await?
        .iter()
        .any(|journal| journal.name == name.as_str())
    {
        return Ok(());
    }
    let mut given = Vec::new();
    let mut continues = None;
    if old.join("node").exists() {
        let dir = old.to_owned();
        let name = name.clone();
        let path = old.display().to_string();
        let log =
            spawn_blocking(move || stopped_journal(Arc::new(RealFs), &dir, &name, true)).await?;
        let advice = "repair it (troubleshooting/disks.md), or move all that it holds elsewhere to continue from the store alone";
        given.push(GivenCopy::log(
            &path,
            log.with_context(|| format!("cannot read {path}: {advice}"))?,
        ));
        continues = Some(path);
    }
    let config = &member.settings.config;
    let store_dir = member.settings.config.data_dir.clone();
    match spawn_blocking(move || GivenCopy::stopped_adapter(&store_dir)).await? {
        Ok(store) => {
            given.push(store.of_adapter(&config.name));
            // The operator has chosen this member. So after a fork, the branch that it has served
            // continues.
            continues = Some(config.data_dir.display().to_string());
        }
        // The adapter keeps a damaged store if it may hold more than the new journal.
        Err(error) => {
            tracing::warn!("forcing a new cluster without the store: {error:#}");
            // The verdict can still say how far the adapter has served the log's journal.
            let served = GivenCopy::without_store(&config.data_dir).ok();
            let served = served.filter(|it| given.iter().any(|log| log.journal() == it.journal()));
            given.extend(served.map(|it| it.of_adapter(&config.name)));
        }
    }
    let archive = own_archive(member, &given).await.unwrap_or_else(|error| {
        tracing::warn!("forcing a new cluster without the archive: {error:#}");
        None
    });
    let log = |line: &str| tracing::warn!("forcing a new cluster: {line}");
    let recoverer = recoverer(member, cluster, log)?;
    Recoverer {
        given,
        continues,
        archive,
        ..recoverer
    }
    .run(RecoveryInvocationMode::Force)
    .await?;
    Ok(())
}

/// A recovery for [`RecoveryInvocationMode::Force`] in the cluster of this member's node. `log`
/// gets its lines.
pub fn recoverer(
    member: &MemberContext,
    cluster: Cluster,
    log: fn(&str),
) -> anyhow::Result<Recoverer> {
    // No adapter is asked in this mode.
    let dialer = AdapterDialer {
        connector: member.peers.clone(),
        user: None,
    };
    let dir = member.directory.member.clone();
    let host = Rc::new(Alone { dir, log });
    Ok(Recoverer::new(
        cluster,
        member.journal_name()?,
        dialer,
        host,
    ))
}

/// The member's archive, if it has one. Fails unless one of its branches is the member's own
/// journal, because a later one may come from a member that was once forced by mistake, and then
/// lacks all writes since.
async fn own_archive(
    member: &MemberContext,
    given: &[GivenCopy],
) -> anyhow::Result<Option<Archive>> {
    if member.settings.archive.is_none() {
        return Ok(None);
    }
    let archive = open_archive(&member.settings)?;
    let name = member.journal_name()?;
    let listing = branches(&archive, Some(name.as_str()), Moment::Newest);
    let branches = timeout(ARCHIVE_MAX, listing).await.context("no answer")??;
    let is_own = |it: &UnendedTimeline| {
        given
            .iter()
            .any(|copy| copy.journal() == it.timeline.identity())
    };
    ensure!(
        branches.iter().any(is_own),
        "its latest journal is not this member's"
    );
    Ok(Some(archive))
}

/// The member as the site of a recovery.
struct Alone {
    /// The temporary copy of the data goes below this directory, because a pod has no other volume.
    dir: PathBuf,
    log: fn(&str),
}

#[async_trait(?Send)]
impl RecoveryHost for Alone {
    /// The operator has given up all other members, or there are none.
    async fn fence(&self, _: FencedProcessKind, _: &str, _: &str) -> Result<(), String> {
        Ok(())
    }

    fn work(&self) -> anyhow::Result<WorkSpace> {
        let dir = WorkDir::below(&self.dir)
            .with_context(|| format!("cannot write to {}", self.dir.display()))?;
        Ok(WorkSpace {
            env: env(dir.path()),
            file: Box::new(tempfile::tempfile_in(dir.path())?),
            guard: Box::new(dir),
        })
    }

    fn now_ms(&self) -> u64 {
        WallClock::default().now_ms()
    }

    fn on_event(&self, event: RecoveryEvent<'_>) {
        let text = match event {
            RecoveryEvent::Step(step) => step.to_owned(),
            RecoveryEvent::Blocked(blocked) => blocked.to_string(),
            RecoveryEvent::Report(report) => report.to_string(),
            // The report has both.
            RecoveryEvent::Copies(_) | RecoveryEvent::Plan(_) => return,
        };
        text.lines().for_each(self.log);
    }
}
