//! The steps of a switch that handle the data. Each runs in a child process, so that it can be
//! killed at a roll-back, and so that the supervisor survives to roll back if the step runs out of
//! memory.
//!
//! No adapter runs on the new journal before the commit, because it would serve clients and let
//! leases expire. The check only fills the adapter's store, which the adapter later reopens.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use etcd_file::Reader;
use etcd_recovery::metrics::now_ms;
use etcd_recovery::transfer::{Content, Destination};
use etcd_replica::boot::progress::Progress;
use etcd_replica::boot::{self, Boot};
use etcd_replica::config::Source;
use etcd_replica::end::End;
use etcd_replica::env::Env;
use etcd_replica::store::{RocksOptions, Store};
use etcd_server::front::passed;
use etcd_state::command::AlarmKind;
use etcd_state::mvcc::{ContentHash, Imported, Member, State};
use journal_client::transport::ChannelOptions;
use journal_client::{Cluster, FillingKind, ReadJournal};
use proto::{JournalId, JournalName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use super::files::{self, Files};
use super::rule::Node;
use super::{reader, space};
use crate::children::{Role, commands};
use crate::context;
use crate::directory::{Directory, create_dir};
use crate::peers::{Nodes, PLAIN, Peers};
use crate::settings::Settings;
use crate::stock::{Hash, Listed, PROGRAM, try_out};

/// The sample of a rehearsal has this many bytes, or this part of the database if that is more. The
/// result is multiplied by at most that part, and so is its error.
const SAMPLE_BYTES: u64 = 16 << 20;
const SAMPLE_PART: u64 = 6;
/// A database below this size in bytes takes no longer than an empty one.
const SMALL_BYTES: u64 = 2 << 20;
/// How often a sample is read before the rehearsal fails. etcd may overwrite a page while it is
/// read.
const SAMPLE_TRIES: u32 = 8;
/// How often a filling is begun before the job fails. A change of the journal's leader ends a
/// filling.
const FILLING_TRIES: u32 = 3;
/// How long a job waits for a node. It may keep its own thread and the nodes busy for seconds, and
/// the supervisor notices a member that is gone.
const PATIENCE: Duration = Duration::from_secs(30);
/// Limit on the bytes of a job's result.
const RESULT_BYTES_MAX: u64 = 64 << 10;
/// The part of a pause that no rehearsal includes: the old engine stops, and the new one finds its
/// leader.
const RESTART: Duration = Duration::from_millis(700);
/// The cluster token of the etcd directory that a rehearsal makes.
const REHEARSAL: &str = "rehearsal";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Job {
    /// Fills the journal from this member's stopped etcd, which has `listed` these members. Returns
    /// the journal's id.
    Import { listed: Vec<Listed> },
    /// Fills the adapter's store from that journal, and compares it with etcd's hash. Returns the
    /// state hash.
    Check { journal: u64, etcd: Hash },
    /// Makes `etcd-next` from the stopped adapter's store and the journal. Returns the state hash.
    Export { etcdutl: PathBuf, token: String },
    /// Returns the seconds that a switch to the journal would pause the cluster, with a database of
    /// this size.
    RehearseImport { bytes: u64, listed: Vec<Listed> },
    /// The same for the way back.
    RehearseExport { etcdutl: PathBuf, stock: PathBuf },
}

/// A job with the members of its attempt.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    pub job: Job,
    pub node: Node,
    pub nodes: BTreeMap<Node, String>,
}

/// Runs a job in a child process. Dropping the future kills it.
pub async fn run<T: DeserializeOwned>(member: &context::Member, order: Order) -> anyhow::Result<T> {
    // The child's standard input brings it the way to the own node, and takes the result back. Its
    // output may carry the log.
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    passed::send(&ours, &member.ports.to_node, PLAIN)?;
    let command = commands(&member.settings, Role::Job(serde_json::to_value(order)?))?;
    let process = command()
        .arg("switch-job")
        .stdin(OwnedFd::from(theirs))
        .spawn();
    let mut process = process.context("cannot start a process")?;
    let mut result = Vec::new();
    ours.set_nonblocking(true)?;
    // After an error, the exit status tells more.
    let _ = tokio::net::UnixStream::from_std(ours)?
        .take(RESULT_BYTES_MAX)
        .read_to_end(&mut result)
        .await;
    let status = process.wait().await?;
    // An error only wastes space, until the next job or start.
    let work = Files::of(&member.settings).work();
    tokio::task::spawn_blocking(move || files::remove(&work))
        .await?
        .ok();
    let result: Result<T, String> = serde_json::from_slice(&result)
        .ok()
        .with_context(|| format!("it ended ({status})"))?;
    result.map_err(anyhow::Error::msg)
}

/// The main function of that child process.
pub async fn work(order: Order, settings: &Settings) -> anyhow::Result<()> {
    let (own, _) = passed::receive(io::stdin())?;
    let peers = Peers::patient(settings)?;
    let directory = Directory::of(settings);
    let nodes = Arc::new(Nodes {
        peers,
        own,
        address: settings.address.clone(),
        directory,
    });
    let channel = ChannelOptions {
        keep_alive_timeout: PATIENCE,
        connect_timeout: PATIENCE,
        ..Default::default()
    };
    let leader_timeout = PATIENCE;
    let attempt_timeout = PATIENCE / 6;
    let patient = journal_client::Settings {
        leader_timeout,
        attempt_timeout,
        channel,
        ..Default::default()
    };
    let cluster = Cluster::new(order.nodes.values().cloned(), nodes, patient)?;
    let Source::Cluster(journal) = &settings.config.source else {
        bail!("a member has no ephemeral journal")
    };
    let name = journal.name.clone();
    let worker = Worker {
        order,
        settings,
        name,
        cluster,
        files: Files::of(settings),
    };
    let result = worker.run().await.map_err(|error| format!("{error:#}"));
    Ok(File::from(io::stdin().as_fd().try_clone_to_owned()?)
        .write_all(&serde_json::to_vec(&result)?)?)
}

/// What a job works with.
struct Worker<'a> {
    order: Order,
    settings: &'a Settings,
    /// The name of the adapters' journal.
    name: JournalName,
    cluster: Cluster,
    files: Files<'a>,
}

impl Worker<'_> {
    async fn run(&self) -> anyhow::Result<Value> {
        create_dir(&self.files.work())?;
        // A directory of its own, because the `etcdutl` of a killed job may still write to that
        // job's directory.
        let work = tempfile::tempdir_in(self.files.work())?;
        let work = work.path();
        Ok(match &self.order.job {
            Job::Import { listed } => json!(self.import(listed, work).await?.0),
            Job::Check { journal, etcd } => json!(self.check(JournalId(*journal), *etcd).await?),
            Job::Export { etcdutl, token } => {
                let hash = self
                    .export(&self.settings.config.data_dir, etcdutl, token, work)
                    .await?
                    .0;
                self.files
                    .set_next(&work.join("restored"))
                    .context("cannot move etcd's new files into place")?;
                json!(hash)
            }
            Job::RehearseImport { bytes, listed } => {
                check_records(&self.read_records()?, listed)?;
                json!((self.rehearse_import(*bytes, work).await? + RESTART).as_secs_f64())
            }
            Job::RehearseExport { etcdutl, stock } => {
                json!((self.rehearse_export(etcdutl, stock, work).await? + RESTART).as_secs_f64())
            }
        })
    }

    async fn import(&self, listed: &[Listed], work: &Path) -> anyhow::Result<JournalId> {
        let mut reader =
            Reader::open(&self.files.database()).context("cannot read etcd's database")?;
        let members = as_listed(reader.members()?, listed);
        check_members(&members, &self.order.nodes)?;
        let mut content = read(&mut reader, new_store(work)?)
            .await
            .context("cannot read etcd's database")?;
        content.members = members;
        self.publish(&mut content, &self.name).await
    }

    /// The members in the database of the running etcd.
    fn read_records(&self) -> anyhow::Result<Vec<Member>> {
        let read = || Reader::new(File::open(self.files.database())?)?.members();
        (1..SAMPLE_TRIES)
            .fold(read(), |found, _| found.or_else(|_| read()))
            .context("cannot read etcd's members")
    }

    /// Replaces what an earlier attempt has left under this name.
    async fn publish(
        &self,
        content: &mut Content,
        name: &JournalName,
    ) -> anyhow::Result<JournalId> {
        let destination = Destination::new(self.cluster.clone(), name.clone(), FillingKind::Import);
        let mut tries = 0;
        loop {
            tries += 1;
            delete(&self.cluster, name.as_str()).await?;
            match destination.publish(content, now_ms(), &mut |_, _| ()).await {
                Ok(published) => return Ok(published.description.id),
                Err(error) if tries == FILLING_TRIES => return Err(error),
                Err(error) => tracing::info!("the filling begins anew: {error:#}"),
            }
        }
    }

    async fn check(&self, journal: JournalId, etcd: Hash) -> anyhow::Result<String> {
        self.files
            .clear_adapter()
            .context("cannot empty the adapter's directory")?;
        let content = self.load(journal, &self.settings.config.data_dir).await?;
        let state = content.state();
        let revision = state.revision();
        let seen = etcd.revision;
        ensure!(
            revision >= seen,
            "the import ends at revision {revision}, but this member's etcd has reached {seen}"
        );
        // A compaction since etcd's hash has changed which rows a hash covers.
        if state.compact_revision() == etcd.compact_revision {
            let ours = content.hash_kv(seen)?.hash;
            let etcds = etcd.hash;
            ensure!(
                ours == etcds,
                "at revision {seen} the import has the hash {ours}, but this member's etcd {etcds}"
            );
        }
        Ok(format!("{:032x}", state.hash()))
    }

    /// Opens the store in `dir`. If there is none, fills it from the journal's checkpoint.
    async fn load(&self, journal: JournalId, dir: &Path) -> anyhow::Result<Content> {
        let journal: Arc<dyn ReadJournal> = Arc::new(self.cluster.journal_with_id(journal));
        // This call, unlike the next one, waits until the journal has a leader.
        journal.check_tail().await?;
        let description = journal.describe().await?;
        let booted = boot::boot(
            &self.settings.config,
            &env_in(dir),
            &journal,
            &description,
            &Progress::default(),
        )
        .await;
        let Boot { store, state, .. } = booted.map_err(End::into_error)?;
        Ok(Content::of_store(description.identity(), store, state))
    }

    /// Brings the store in `dir` to the journal's end.
    async fn replay(&self, dir: &Path) -> anyhow::Result<Content> {
        let journal: Arc<dyn ReadJournal> = Arc::new(self.cluster.journal(&self.name).await?);
        let description = journal.describe().await?;
        let content =
            Content::replay(&self.settings.config, &env_in(dir), journal, &description).await?;
        let members: Vec<_> = content.state().members().cloned().collect();
        if let Some(plain) = members.iter().find(|member| member.node.is_none()) {
            bail!("{} has no node: remove it first", label(plain));
        }
        check_members(&members, &self.order.nodes)?;
        ensure!(
            content
                .state()
                .alarms()
                .all(|alarm| alarm.kind == AlarmKind::NoSpace),
            "the cluster has the alarm CORRUPT: see `disagrees` in troubles.md"
        );
        Ok(content)
    }

    /// Makes an etcd data directory `restored` in `work`. Returns the state hash, and how long the
    /// replay took.
    ///
    /// Each attempt has another `token`. So the new cluster has other ids, and no older directory
    /// can join it.
    async fn export(
        &self,
        store: &Path,
        etcdutl: &Path,
        token: &str,
        work: &Path,
    ) -> anyhow::Result<(String, Duration)> {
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
        // The snapshot and etcd's database are not compressed.
        space::check_free(self.settings, work, 2 * state.logical_bytes())?;
        let written = content.write_file(&mut File::create(&snapshot)?, &mut |_, _| ());
        written.context("cannot write etcd's database")?;
        // Partitions and tiers may allow more than etcd does, which would refuse all writes.
        let bytes = snapshot.metadata()?.len();
        ensure!(
            self.settings
                .config
                .limits
                .quota_bytes
                .is_none_or(|quota| bytes < quota),
            "etcd's database would have {} MiB: raise --quota-backend-bytes, or compact",
            bytes >> 20
        );

        let address = self.order.nodes.get(&self.order.node).map(String::as_str);
        let own = state
            .members()
            .find(|member| member.address() == address)
            .context("this member is not listed")?;
        // The etcd of a rehearsal is alone, so that it calls no other member.
        let members = state
            .members()
            .filter(|member| token != REHEARSAL || member.id == own.id);
        // The names only need to differ, because etcd replaces them with each member's --name.
        let urls = members.flat_map(|member| {
            member
                .peer_urls
                .iter()
                .map(|url| format!("{:x}={url}", member.id))
        });
        let mut command = tokio::process::Command::new(etcdutl);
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
        Ok((hash, replayed))
    }

    /// Takes an empty sample and a real one through the steps of a switch, and extends the line
    /// through both times.
    async fn rehearse_import(&self, bytes: u64, work: &Path) -> anyhow::Result<Duration> {
        let (fixed, _) = self.time_sample(0, &work.join("empty")).await?;
        if bytes < SMALL_BYTES {
            return Ok(fixed);
        }
        // etcd keeps rewriting the pages of the newest rows.
        let sample = SAMPLE_BYTES.max(bytes / SAMPLE_PART).min(bytes / 2);
        let (took, sample) = self.time_sample(sample, &work.join("sample")).await?;
        Ok(fixed
            + took
                .saturating_sub(fixed)
                .mul_f64(bytes as f64 / sample as f64))
    }

    /// The sample is the oldest rows of the running etcd's database, so its sizes and compression
    /// are the real ones. Returns the time, and the bytes of the sample.
    async fn time_sample(&self, mut bytes: u64, work: &Path) -> anyhow::Result<(Duration, u64)> {
        let name: JournalName = format!("{}-sample-{:x}", reader::NAME, self.order.node).parse()?;
        let mut tries = 0;
        let (began, mut content) = loop {
            tries += 1;
            let began = Instant::now();
            let store = new_store(&work.join(tries.to_string()))?;
            let sample = async {
                let mut reader = Reader::new(File::open(self.files.database())?)?;
                reader.end_after(bytes);
                read(&mut reader, store).await
            };
            match sample.await {
                Ok(content) => break (began, content),
                Err(error) if tries == SAMPLE_TRIES => {
                    return Err(error.context("cannot sample etcd's database"));
                }
                Err(_) => bytes -= bytes / 4,
            }
        };
        let journal = self.publish(&mut content, &name).await?;
        drop(content);
        let content = self.load(journal, work).await?;
        content.hash_kv(content.state().revision())?;
        drop(content);
        // As the adapter does after the commit.
        self.load(journal, work).await?;
        let took = began.elapsed();
        delete(&self.cluster, name.as_str()).await?;
        Ok((took, bytes))
    }

    /// Exports a second store, because the adapter's is in use. That also shows that `etcdutl` and
    /// stock etcd work, which would be too late to find out after the commit.
    async fn rehearse_export(
        &self,
        etcdutl: &Path,
        stock: &Path,
        work: &Path,
    ) -> anyhow::Result<Duration> {
        drop(self.replay(work).await?);
        let began = Instant::now();
        let (_, replayed) = self.export(work, etcdutl, REHEARSAL, work).await?;
        // etcd builds its index at its start, which takes about as long as the replay took to build
        // ours.
        let pause = began.elapsed() + replayed;
        try_out(stock, self.settings, &work.join("restored")).await?;
        Ok(pause)
    }
}

/// Fails unless etcd's database holds this state: every version of every key, the revisions,
/// leases, users and roles.
fn check_database(path: &Path, state: &State) -> anyhow::Result<()> {
    let mut reader = Reader::open(path)?;
    let mut hash = 0u128;
    while let rows @ [_, ..] = &reader.rows()?[..] {
        hash = rows
            .iter()
            .map(ContentHash::of_row)
            .fold(hash, u128::wrapping_add);
    }
    let expected = ContentHash::of(state);
    ensure!(
        hash == expected,
        "it has the content hash {hash:032x}, and the journal has {expected:032x}"
    );
    let Imported {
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

fn env_in(dir: &Path) -> Env {
    Env {
        data_directory: Some(Arc::new(boot::Directory::below(dir))),
        ..Env::default()
    }
}

fn new_store(dir: &Path) -> anyhow::Result<Store> {
    std::fs::create_dir_all(dir)?;
    Ok(Store::rocks(dir, &RocksOptions::default())?)
}

async fn read(reader: &mut Reader<File>, store: Store) -> anyhow::Result<Content> {
    Content::read(reader, None::<etcd_file::Tail<File>>, store, &mut |_, _| ()).await
}

/// Deletes the journal of this name, and its unfinished fillings.
pub async fn delete(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let filling = format!("{name}.filling-");
    for journal in cluster.admin().list().await? {
        if journal.parent.is_none() && (journal.name == name || journal.name.starts_with(&filling))
        {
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
/// Ids and peer URLs stay those of the database, because they may have changed between the list and
/// etcd's stop.
fn as_listed(mut records: Vec<Member>, listed: &[Listed]) -> Vec<Member> {
    for record in &mut records {
        if let Some(Listed {
            name,
            client_urls,
            is_learner,
            ..
        }) = listed.iter().find(|it| it.id == record.id)
        {
            (record.name, record.client_urls, record.learner) =
                (name.clone(), client_urls.clone(), *is_learner);
        }
    }
    records
}

/// Fails if the records are outdated in a way that [`as_listed`] does not repair.
fn check_records(records: &[Member], listed: &[Listed]) -> anyhow::Result<()> {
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
fn check_members(members: &[Member], nodes: &BTreeMap<Node, String>) -> anyhow::Result<()> {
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
        let listed = [Listed {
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
