//! The steps of a switch that handle the data. They run in child processes
//! ([`process`](super::process)), so that they can be killed at an abort, and so that the
//! supervisor survives to abort if a step runs out of memory.
//!
//! No adapter runs on the new journal before the commit, because it would serve clients, answer
//! health checks, and let leases expire. The process that holds the member's copy becomes the first
//! adapter process only afterwards.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use etcd_file::{DatabaseReader, LiveDatabase};
use etcd_recovery::metrics::now_ms;
use etcd_recovery::transfer::{ClusterContent, DestinationJournal};
use etcd_replica::directory::StoreDirectory;
use etcd_replica::env::{AdapterEnv, OpenStore};
use etcd_replica::process::store_space::file_sizes;
use etcd_replica::store::{RocksOptions, Store};
use etcd_server::config::JournalSource;
use etcd_state::command::AlarmKind;
use etcd_state::mvcc::{ContentHasher, ImportedStateMetadata, Member, MvccState};
use journal_client::transport::ChannelOptions;
use journal_client::{Cluster, JournalFillingKind, ReadJournal};
use proto::{JournalId, JournalName, ListedJournalName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::sleep;

use super::base::{self, ImportBaseRowReader};
use super::copy::PrefilledStore;
use super::feed::RowFeeder;
use super::files::{self, SwitchFiles};
use super::pace::{ProgressCallback, WorkPace, bytes_of, pass_seconds, rate_for};
use super::process::{JOB, JobLink, JobMessage, JobProcess};
use super::rule::{FeedProgress, ImportBase, ImportedJournal, MemberNodeId};
use super::{blocking, space};
use crate::children::AdapterPlan;
use crate::context;
use crate::directory::{MemberDirectory, create_dir};
use crate::peers::{NodeConnector, PeerConnector};
use crate::settings::MemberSettings;
use crate::stock::{PROGRAM, StockMemberListEntry, die_if_killed, die_with_parent, try_out};

/// How often a filling is begun before the job fails. A change of the journal's leader ends a
/// filling.
const FILLING_TRIES: u32 = 3;
/// How long a job waits for a node. It may keep its own thread and the nodes busy for seconds, and
/// the supervisor notices a member that is gone.
const PATIENCE: Duration = Duration::from_secs(30);
/// The part of a pause that no rehearsal includes: the old engine stops, and the new one finds its
/// leader.
pub const RESTART: Duration = Duration::from_millis(700);
/// The most of its quota that etcd's new database may fill in a rehearsal, in percent. Partitions
/// and tiers may allow more data than etcd does, and a full etcd needs an operator.
const REHEARSED_PERCENT_MAX: u64 = 90;
/// The same in the pause. It is higher, so that the writes since the rehearsal cause no abort.
const EXPORTED_PERCENT_MAX: u64 = 95;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SwitchJobRequest {
    // The jobs of the feeder's process, in their order.
    /// Returns an [`ImportBase`].
    ChooseBase,
    /// Fills the journal from this member's etcd, which has `listed` these members. Returns an
    /// [`ImportedJournal`].
    Import {
        base: ImportBase,
        listed: Vec<StockMemberListEntry>,
    },
    /// Appends etcd's new writes. Returns whether etcd is compacting.
    Round,
    /// Returns a [`FeedProgress`].
    EndFeeding,

    // The jobs of the process that holds the copy, in their order.
    /// Returns the sum of the base's rows in this member's etcd.
    Sum(ImportBase),
    /// Fills the adapter's store from the journal's checkpoint.
    Load { journal: u64 },
    /// Applies the journal up to its tail.
    Follow,
    /// Applies all that the feeder has appended, and checks the sum.
    Reach(FeedProgress),
    /// Appends the last writes of this member's stopped etcd. Returns a [`FeedProgress`].
    Seal,
    /// Applies those, and compares the copy with this member's etcd. Returns the state hash.
    Check(FeedProgress),
    /// Makes the process an adapter process.
    Serve(AdapterPlan),

    // The jobs of the rollback, each in a process of its own.
    /// Makes `etcd-next` from the stopped adapter's store and the journal. Returns the state hash.
    Export { etcdutl: PathBuf, token: String },
    /// Returns a [`SwitchEstimate`].
    RehearseExport { etcdutl: PathBuf, stock: PathBuf },
}

/// What all jobs of a process have in common.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JobContext {
    pub node: MemberNodeId,
    /// The members of the attempt.
    pub nodes: BTreeMap<MemberNodeId, String>,
    /// The size of etcd's database, which decides the pace. 0 in a rollback.
    pub database_bytes: u64,
}

/// What a switch will take.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SwitchEstimate {
    pub pause_seconds: f64,
    /// The size of etcd's new database. 0 in a migration.
    pub file_bytes: u64,
}

/// What an export is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose<'a> {
    /// The adapter serves meanwhile.
    Rehearsal,
    /// Each attempt has another cluster token. So the new cluster has other ids, and no older
    /// directory can join it.
    Attempt { token: &'a str },
}

struct Exported {
    /// The state hash.
    hash: String,
    /// How long the replay took.
    replayed: Duration,
    file_bytes: u64,
}

/// Runs one job in a child process. Dropping the future kills it.
pub async fn run<T: DeserializeOwned>(
    member: &context::MemberContext,
    job_context: &JobContext,
    job: &SwitchJobRequest,
) -> anyhow::Result<T> {
    let mut process = JobProcess::start(member, job_context, JOB)?;
    let result = process.run::<T>(job).await;
    end(member, process).await;
    result
}

/// Kills a job's process, and deletes its temporary files.
pub async fn end(member: &context::MemberContext, process: JobProcess) {
    process.end().await;
    // An error only wastes space, until the next job or start.
    let _ = blocking(member, |settings| {
        Ok(files::remove(&SwitchFiles::of(settings).work())?)
    })
    .await;
}

/// The main function of a child process. It runs jobs until it is killed, or until it must become
/// an adapter process.
pub async fn work(
    job_context: JobContext,
    settings: &MemberSettings,
) -> anyhow::Result<(AdapterPlan, OpenStore)> {
    let (link, own) = JobLink::inherited()?;
    let nodes = Arc::new(NodeConnector {
        peers: PeerConnector::patient(settings)?,
        own,
        address: settings.address.clone(),
        directory: MemberDirectory::of(settings),
    });
    let channel = ChannelOptions {
        keep_alive_timeout: PATIENCE,
        connect_timeout: PATIENCE,
        ..Default::default()
    };
    let patient = journal_client::ClientSettings {
        leader_timeout: PATIENCE,
        attempt_timeout: PATIENCE / 6,
        channel,
        ..Default::default()
    };
    let cluster = Cluster::new(job_context.nodes.values().cloned(), nodes, patient)?;
    let JournalSource::Cluster(journal) = &settings.config.source else {
        bail!("a member has no ephemeral journal")
    };
    let files = SwitchFiles::of(settings);
    let progress = link.clone();
    // If this fails, so does the job's answer.
    let report = move |percent: u64| drop(progress.send(&JobMessage::Progress(percent)));
    let mut worker = Worker {
        job_context,
        settings,
        name: journal.name.clone(),
        cluster,
        database: LiveDatabase::at(files.database()),
        files,
        report: Arc::new(report),
        feeder: None,
        copy: None,
    };
    loop {
        let job = link.next_job().await?;
        link.send(&match worker.run(&job).await {
            Ok(result) => JobMessage::Done(result),
            Err(error) => JobMessage::Failed(format!("{error:#}")),
        })?;
        if let SwitchJobRequest::Serve(plan) = job {
            return Ok((plan, worker.copy.context(NO_COPY)?.open));
        }
    }
}

const NO_COPY: &str = "this process has no copy";
const NO_FEEDER: &str = "this process has imported nothing";

/// What a job works with.
struct Worker<'a> {
    job_context: JobContext,
    settings: &'a MemberSettings,
    /// The name of the adapters' journal.
    name: JournalName,
    cluster: Cluster,
    files: SwitchFiles<'a>,
    /// The database of this member's etcd.
    database: LiveDatabase,
    report: ProgressCallback,
    feeder: Option<RowFeeder>,
    copy: Option<PrefilledStore>,
}

impl Worker<'_> {
    async fn run(&mut self, job: &SwitchJobRequest) -> anyhow::Result<Value> {
        let rate = rate_for(self.job_context.database_bytes);
        Ok(match job {
            SwitchJobRequest::ChooseBase => json!(base::choose(&self.database).await?),
            SwitchJobRequest::Import { base, listed } => json!(self.import(*base, listed).await?),
            SwitchJobRequest::Round => {
                let feeder = self.feeder.as_mut().context(NO_FEEDER)?;
                let compaction = feeder
                    .round(&self.database, &mut WorkPace::new(rate))
                    .await?;
                json!(compaction.is_running)
            }
            SwitchJobRequest::EndFeeding => {
                let feeder = self.feeder.take().context(NO_FEEDER)?;
                json!(feeder.end().await?)
            }
            SwitchJobRequest::Sum(base) => json!(self.sum(*base).await?),
            SwitchJobRequest::Load { journal } => {
                self.copy = Some(self.load(JournalId(*journal)).await?);
                Value::Null
            }
            SwitchJobRequest::Follow => {
                let copy = self.copy.as_mut().context(NO_COPY)?;
                // Faster than the feeder, so that the copy always catches up.
                copy.follow(&mut WorkPace::new(2.0 * rate)).await?;
                Value::Null
            }
            SwitchJobRequest::Reach(fed) => {
                self.copy.as_mut().context(NO_COPY)?.reach(*fed).await?;
                Value::Null
            }
            SwitchJobRequest::Seal => {
                let copy = self.copy.as_mut().context(NO_COPY)?;
                json!(copy.seal(&self.database).await?)
            }
            SwitchJobRequest::Check(sealed) => {
                let copy = self.copy.as_mut().context(NO_COPY)?;
                json!(copy.check(*sealed, &self.database).await?)
            }
            SwitchJobRequest::Serve(_) => Value::Null,
            SwitchJobRequest::Export { etcdutl, token } => {
                let work = self.new_work_dir()?;
                let store = &self.settings.config.data_dir;
                let purpose = Purpose::Attempt { token };
                let exported = self.export(store, etcdutl, purpose, work.path()).await?;
                self.files
                    .set_next(&work.path().join("restored"))
                    .context("cannot move etcd's new files into place")?;
                json!(exported.hash)
            }
            SwitchJobRequest::RehearseExport { etcdutl, stock } => {
                let work = self.new_work_dir()?;
                json!(self.rehearse_export(etcdutl, stock, work.path()).await?)
            }
        })
    }

    /// A directory of its own, because a killed job may have left its files.
    fn new_work_dir(&self) -> anyhow::Result<TempDir> {
        create_dir(&self.files.work())?;
        Ok(tempfile::tempdir_in(self.files.work())?)
    }

    /// The pace of a job that passes over the database this often.
    fn pace(&self, passes: u64) -> WorkPace {
        let bytes = self.job_context.database_bytes;
        WorkPace::new(rate_for(bytes)).reporting(passes * bytes, self.report.clone())
    }

    /// Reads the base into a temporary store, and publishes it as the journal's checkpoint.
    async fn import(
        &mut self,
        base: ImportBase,
        listed: &[StockMemberListEntry],
    ) -> anyhow::Result<ImportedJournal> {
        let records = self.database.records()?;
        let members = as_listed(records.members, listed);
        check_members(&members, &self.job_context.nodes)?;
        let work = self.files.work().join("base");
        files::remove(&work)?;
        create_dir(&work)?;
        let store = Store::rocks(&work, &RocksOptions::default())?;
        let mut pace = self.pace(2);
        let mut counted = 0;
        // A rest blocks this process, which has nothing else to do.
        let mut rest = |_: u64, bytes: u64| {
            let more = bytes.saturating_sub(std::mem::replace(&mut counted, bytes));
            std::thread::sleep(pace.rest_after(more));
        };
        let read = base::import(&self.database, base, records.auth, store, &mut rest).await;
        let (mut content, sum) = read.context("cannot read etcd's database")?;
        content.members = members;
        let id = self.publish(&mut content, &mut rest).await?;
        let journal = Arc::new(self.cluster.journal_with_id(id));
        self.feeder = Some(RowFeeder::begin(journal, content.state()).await?);
        drop(content);
        // The rounds must not wait for this. The supervisor deletes what is left.
        tokio::task::spawn_blocking(move || files::remove_slowly(&work));
        Ok(ImportedJournal { journal: id.0, sum })
    }

    /// Replaces what an earlier attempt has left under the journal's name.
    async fn publish(
        &self,
        content: &mut ClusterContent,
        progress: &mut dyn FnMut(u64, u64),
    ) -> anyhow::Result<JournalId> {
        let destination = DestinationJournal::new(
            self.cluster.clone(),
            self.name.clone(),
            JournalFillingKind::Import,
        );
        let mut tries = 0;
        loop {
            tries += 1;
            delete(&self.cluster, self.name.as_str()).await?;
            match destination.publish(content, now_ms(), &mut *progress).await {
                Ok(published) => return Ok(published.description.id),
                Err(error) if tries == FILLING_TRIES => return Err(error),
                Err(error) => tracing::info!("the filling begins anew: {error:#}"),
            }
        }
    }

    async fn sum(&self, base: ImportBase) -> anyhow::Result<u64> {
        base::wait_for(&self.database, base).await?;
        let mut pace = self.pace(1);
        let mut rows = ImportBaseRowReader::new(&self.database, base);
        loop {
            let piece = rows.read()?;
            if piece.is_empty() {
                return Ok(rows.sum);
            }
            sleep(pace.rest_after(bytes_of(&piece))).await;
        }
    }

    async fn load(&self, journal: JournalId) -> anyhow::Result<PrefilledStore> {
        self.files
            .clear_adapter()
            .context("cannot empty the adapter's directory")?;
        let config = &self.settings.config;
        let env = env_in(&config.data_dir);
        let journal = Arc::new(self.cluster.journal_with_id(journal));
        let seconds = pass_seconds(self.job_context.database_bytes);
        PrefilledStore::load(config, &env, journal, seconds, self.report.clone()).await
    }

    /// Brings the store in `dir` to the journal's end.
    async fn replay(&self, dir: &Path) -> anyhow::Result<ClusterContent> {
        let journal: Arc<dyn ReadJournal> = Arc::new(self.cluster.journal(&self.name).await?);
        let description = journal.describe().await?;
        let content = ClusterContent::replay(
            &self.settings.config.replica(),
            &env_in(dir),
            journal,
            &description,
        )
        .await?;
        let members: Vec<_> = content.state().members().cloned().collect();
        if let Some(plain) = members.iter().find(|member| member.node.is_none()) {
            bail!("{} has no node: remove it first", label(plain));
        }
        check_members(&members, &self.job_context.nodes)?;
        ensure!(
            content
                .state()
                .alarms()
                .all(|alarm| alarm.kind == AlarmKind::NoSpace),
            "the cluster has the alarm CORRUPT: see `disagrees` in reference/alerts.md"
        );
        Ok(content)
    }

    /// Makes an etcd data directory `restored` in `work`.
    async fn export(
        &self,
        store: &Path,
        etcdutl: &Path,
        purpose: Purpose<'_>,
        work: &Path,
    ) -> anyhow::Result<Exported> {
        let began = Instant::now();
        let mut content = self.replay(store).await?;
        let replayed = began.elapsed();
        let hash = format!("{:032x}", content.state().hash());
        // The store is kept as a copy of the data, until stock etcd has served.
        content.flush()?;
        // A NOSPACE alarm comes from an adapter's reserve, which etcd does not have, or from the
        // quota, which is checked below. So etcd would have no reason for the alarm.
        content.disarm();
        let state = content.state();
        let snapshot = work.join("snapshot.db");
        let fits = |bytes| self.check_file(bytes, store, purpose);
        let written = content.write_file_if(fits, &mut File::create(&snapshot)?, &mut |_, _| ());
        written.context("cannot write etcd's database")?;

        let address = self
            .job_context
            .nodes
            .get(&self.job_context.node)
            .map(String::as_str);
        let own = state
            .members()
            .find(|member| member.address() == address)
            .context("this member is not listed")?;
        // The etcd of a rehearsal is alone, so that it calls no other member.
        let members = state
            .members()
            .filter(|member| purpose != Purpose::Rehearsal || member.id == own.id);
        // The names only need to differ, because etcd replaces them with each member's --name.
        let urls = members.flat_map(|member| {
            member
                .peer_urls
                .iter()
                .map(|url| format!("{:x}={url}", member.id))
        });
        let token = match purpose {
            Purpose::Rehearsal => "rehearsal",
            Purpose::Attempt { token } => token,
        };
        let mut command = tokio::process::Command::new(etcdutl);
        // Otherwise it would go on filling the disk after this job has been killed.
        die_with_parent(&mut command);
        command
            .args(["snapshot", "restore"])
            .arg(&snapshot)
            .arg("--data-dir")
            .arg(work.join("restored"));
        command.args([
            "--name",
            &format!("{:x}", own.id),
            "--initial-advertise-peer-urls",
            &own.peer_urls.join(","),
        ]);
        command.args([
            "--initial-cluster",
            &urls.collect::<Vec<_>>().join(","),
            "--initial-cluster-token",
            token,
        ]);
        let output = command.stdin(Stdio::null()).output().await;
        let output = output.with_context(|| format!("cannot start {}", etcdutl.display()))?;
        die_if_killed(output.status);
        let log = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "etcdutl ended ({}): {}",
            output.status,
            log.lines().last().unwrap_or_default()
        );
        let checked = check_database(&work.join("restored/member/snap/db"), state);
        checked.context(
            "the database that etcdutl has restored is wrong: check etcdutl and the disk",
        )?;
        Ok(Exported {
            hash,
            replayed,
            file_bytes: snapshot.metadata()?.len(),
        })
    }

    /// Fails unless a database of this size in bytes fits on the disk, and leaves etcd room to
    /// write.
    fn check_file(&self, bytes: u64, store: &Path, purpose: Purpose<'_>) -> anyhow::Result<()> {
        let percent = match purpose {
            Purpose::Rehearsal => {
                let copied_bytes = file_sizes(store)?.iter().sum();
                space::check_rollback(self.settings, bytes, copied_bytes)?;
                REHEARSED_PERCENT_MAX
            }
            Purpose::Attempt { .. } => {
                space::check_export(self.settings, bytes)?;
                EXPORTED_PERCENT_MAX
            }
        };
        let quota = self.settings.config.limits.quota_bytes;
        ensure!(
            quota.is_none_or(|quota| bytes <= quota / 100 * percent),
            "it would have {} MiB, which is over {percent} % of the quota: raise --quota-backend-bytes, or compact",
            bytes >> 20
        );
        Ok(())
    }

    /// Exports a second store, because the adapter's is in use. That also shows that `etcdutl` and
    /// stock etcd work, which would be too late to find out after the commit.
    async fn rehearse_export(
        &self,
        etcdutl: &Path,
        stock: &Path,
        work: &Path,
    ) -> anyhow::Result<SwitchEstimate> {
        self.replay(work).await?;
        let began = Instant::now();
        let exported = self.export(work, etcdutl, Purpose::Rehearsal, work).await?;
        // etcd builds its index at its start, which takes about as long as the replay took to build
        // ours.
        let pause = began.elapsed() + exported.replayed + RESTART;
        try_out(stock, self.settings, &work.join("restored")).await?;
        Ok(SwitchEstimate {
            pause_seconds: pause.as_secs_f64(),
            file_bytes: exported.file_bytes,
        })
    }
}

/// Fails unless etcd's database holds this state: every version of every key, the revisions,
/// leases, users and roles.
fn check_database(path: &Path, state: &MvccState) -> anyhow::Result<()> {
    let mut reader = DatabaseReader::open(path)?;
    let mut hash = 0u128;
    while let rows @ [_, ..] = &reader.rows()?[..] {
        hash = rows
            .iter()
            .map(ContentHasher::of_row)
            .fold(hash, u128::wrapping_add);
    }
    let expected = ContentHasher::of(state);
    ensure!(
        hash == expected,
        "it has the content hash {hash:032x}, and the journal has {expected:032x}"
    );
    let ImportedStateMetadata {
        revision,
        compact_revision,
        leases,
        auth,
        ..
    } = reader.imported;
    ensure!(
        (revision, compact_revision) == (state.revision(), state.compact_revision()),
        "its revisions differ"
    );
    let ttls: BTreeMap<_, _> = state
        .leases()
        .iter()
        .map(|(id, lease)| (*id, lease.ttl))
        .collect();
    ensure!(ttls == leases.into_iter().collect(), "its leases differ");
    let [found, ours] =
        [&auth, state.auth()].map(|auth| (auth.is_enabled(), auth.users(), auth.roles()));
    ensure!(found == ours, "its users or roles differ");
    Ok(())
}

fn env_in(dir: &Path) -> AdapterEnv {
    AdapterEnv {
        data_directory: Some(Arc::new(StoreDirectory::below(dir))),
        ..AdapterEnv::default()
    }
}

/// Deletes the journal of this name, and its unfinished fillings.
pub async fn delete(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    for journal in cluster.admin().list().await? {
        let listed = ListedJournalName::parse(&journal.name);
        let is_its_filling = listed.is_filling() && listed.stem == name;
        if journal.parent.is_none() && (journal.name == name || is_its_filling) {
            cluster.admin().delete(&journal.name.parse()?).await?;
        }
    }
    Ok(())
}

fn label(member: &Member) -> String {
    if member.name.is_empty() {
        format!("member {:x}", member.id)
    } else {
        member.name.clone()
    }
}

/// Completes the member records of etcd's database from etcd's own list. Older releases of etcd 3.5
/// never update a record, so there a member that was added has no name, and one that was promoted
/// is still a learner.
///
/// Ids and peer URLs stay those of the database, because they may have changed since the list.
fn as_listed(mut records: Vec<Member>, listed: &[StockMemberListEntry]) -> Vec<Member> {
    for record in &mut records {
        if let Some(StockMemberListEntry {
            name,
            client_urls,
            is_learner,
            ..
        }) = listed.iter().find(|it| it.id == record.id)
        {
            record.name = name.clone();
            record.client_urls = client_urls.clone();
            record.learner = *is_learner;
        }
    }
    records
}

/// Fails if the records are outdated in a way that [`as_listed`] does not repair.
pub fn check_records(records: &[Member], listed: &[StockMemberListEntry]) -> anyhow::Result<()> {
    let records: BTreeMap<_, _> = records.iter().map(|it| (it.id, &it.peer_urls)).collect();
    ensure!(
        records == listed.iter().map(|it| (it.id, &it.peer_urls)).collect(),
        "etcd's database has other members or peer URLs than its member list: upgrade {PROGRAM} to its latest patch \
         release on all members"
    );
    Ok(())
}

/// Fails unless the members are exactly those that take part in the attempt, and all have started
/// and vote. A member that takes no part would not be guarded.
fn check_members(members: &[Member], nodes: &BTreeMap<MemberNodeId, String>) -> anyhow::Result<()> {
    for member in members {
        let name = label(member);
        let takes_part = nodes
            .values()
            .any(|node| member.address() == Some(node.as_str()));
        ensure!(
            takes_part && !member.name.is_empty(),
            "{name} has no node: remove it first"
        );
        ensure!(
            !member.learner,
            "{name} is a learner: promote or remove it first"
        );
    }
    if let Some(node) = nodes
        .values()
        .find(|node| members.iter().all(|it| it.address() != Some(node.as_str())))
    {
        bail!("{node} has no member: remove it first");
    }
    ensure!(
        members.len() == nodes.len(),
        "two members have the same peer address"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_members_must_be_exactly_the_nodes() {
        let member = |name: &str, host: &str| Member {
            id: 10,
            name: name.into(),
            peer_urls: vec![format!("https://{host}:2380")],
            ..Member::default()
        };
        let nodes = [(1, "a:2380".to_owned()), (2, "b:2380".to_owned())].into();
        let check =
            |members: &[Member]| check_members(members, &nodes).map_err(|error| error.to_string());
        let a = member("a", "a");
        let b = member("b", "b");
        assert_eq!(check(&[a.clone(), b.clone()]), Ok(()));
        assert_eq!(
            check(&[a.clone(), b.clone(), member("", "c")]).unwrap_err(),
            "member a has no node: remove it first"
        );
        assert!(
            check(&[a.clone(), Member { learner: true, ..b }])
                .unwrap_err()
                .contains("is a learner")
        );
        assert_eq!(
            check(&[a]).unwrap_err(),
            "b:2380 has no member: remove it first"
        );
    }

    /// The records are those that etcd 3.5.16 keeps of a member that was added as a learner, and
    /// then promoted.
    #[test]
    fn the_outdated_records_of_an_older_etcd_do_not_count() {
        let urls = |url: &str| vec![url.to_owned()];
        let record = Member {
            id: 1,
            peer_urls: urls("http://a:2380"),
            learner: true,
            ..Member::default()
        };
        let peer_urls = urls("http://a:2380");
        let client_urls = urls("http://a:2379");
        let listed = [StockMemberListEntry {
            id: 1,
            name: "a".into(),
            peer_urls,
            client_urls,
            is_learner: false,
        }];
        let records = [record.clone()];
        let nodes = [(1, "a:2380".to_owned())].into();
        check_records(&records, &listed).unwrap();
        assert!(check_members(&records, &nodes).is_err());
        check_members(&as_listed(records.to_vec(), &listed), &nodes).unwrap();

        // A member that was added after the list still aborts the attempt.
        let added = [
            record.clone(),
            Member {
                id: 2,
                peer_urls: urls("http://b:2380"),
                ..Member::default()
            },
        ];
        assert!(check_members(&as_listed(added.to_vec(), &listed), &nodes).is_err());
        for records in [
            &added[..],
            &[Member {
                peer_urls: urls("https://a:2380"),
                ..record
            }],
        ] {
            assert!(
                check_records(records, &listed)
                    .unwrap_err()
                    .to_string()
                    .contains("upgrade etcd.stock")
            );
        }
    }
}
