//! The way of the data from etcd's file to a member's copy. The file is written from a state that
//! the test changes, and is replaced after each command, as a defragmentation replaces it.

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use etcd_file::{DatabaseReader, DatabaseWriter, LiveDatabase, RunningChecksum, UnappliedWalTail};
use etcd_recovery::transfer::{ClusterContent, FIRST};
use etcd_replica::boot::{self, progress::BootProgress};
use etcd_replica::env::{AdapterEnv, InMemoryDirectory};
use etcd_replica::store::{MemoryEngine, Store};
use etcd_state::command::{
    AlarmAction, AlarmKind, AuthCommand, Command, DeleteRange, EntryBody, Hello, Op, Put, Txn,
};
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::{
    AuthState, ContentHasher, ImportedStateMetadata, Member, MvccState, Revision, Row,
    StateRestorer, Version, VersionId, apply, etcd_row,
};
use futures::StreamExt;
use journal_client::{Entry, Journal, MemoryJournal, PlannedOutcome, ReadJournal};
use proto::Position;
use tempfile::TempDir;

use super::base::{self, ImportBaseRowReader, OVERTAKEN};
use super::copy::PrefilledStore;
use super::feed::RowFeeder;
use super::pace::WorkPace;
use super::rule::ImportBase;
use crate::settings::tests::load;

struct Etcd {
    state: MvccState,
    rows: Vec<Row>,
    seq: u64,
    dir: TempDir,
}

fn empty_store() -> Store {
    Store::memory(Arc::new(MemoryEngine::new()))
}

fn put(key: &str, value: impl Into<Bytes>, lease: i64) -> Put {
    Put {
        key: key.to_owned().into(),
        value: value.into(),
        lease,
        ..Put::default()
    }
}

fn delete(key: &'static str, range_end: &'static str) -> DeleteRange {
    DeleteRange {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: false,
    }
}

impl Etcd {
    /// An etcd with authentication, and with one key.
    fn new() -> Etcd {
        let mut etcd = Etcd::restored(1, -1, Vec::new());
        etcd.put("first", 0);
        etcd
    }

    /// Its two members have the same name.
    fn restored(revision: Revision, compact_revision: Revision, rows: Vec<Row>) -> Etcd {
        let mut restore = StateRestorer::import(ImportedStateMetadata {
            revision,
            compact_revision,
            leases: Vec::new(),
            alarms: Vec::new(),
            auth: AuthState::new(true, 5, Vec::new(), Vec::new()),
        });
        rows.iter().for_each(|row| restore.row(row).unwrap());
        let mut state = restore.finish().unwrap();
        let urls = |id: u64| vec![format!("http://m{id}:2380")];
        state.keep_members([1, 2].map(|id| Member {
            id,
            name: "same".into(),
            peer_urls: urls(id),
            ..Member::default()
        }));
        let hello = EntryBody::hello(Hello {
            name: "same".into(),
            peer_urls: urls(1),
            client_urls: Vec::new(),
            nonce: 1,
            replaces: Position::NONE,
            level: 1,
            node: None,
        });
        apply(&mut state, Position(1), &hello, &empty_store()).unwrap();
        let etcd = Etcd {
            state,
            rows,
            seq: 0,
            dir: tempfile::tempdir().unwrap(),
        };
        etcd.commit();
        etcd
    }

    fn run(&mut self, command: Command) {
        self.seq += 1;
        let body = EntryBody {
            producer: Position(1),
            seq: self.seq,
            status_report: None,
            commands: vec![command],
            callers: Vec::new(),
        };
        let position = self.state.applied();
        let applied = apply(&mut self.state, position, &body, &empty_store()).unwrap();
        assert!(applied.replies[0].result.is_ok(), "{:?}", applied.replies);
        self.rows.extend(applied.changes);
        self.state.forget(Revision::MAX, usize::MAX);
        let index = self.state.index();
        self.rows.retain(|row| index.knows(&row.key, row.at));
        self.commit();
    }

    fn commit(&self) {
        let rows = self.rows.iter();
        let lengths = rows.map(|row| etcd_row::length(&row.key, &Version::of(row)));
        let mut file = Vec::new();
        let mut writer = DatabaseWriter::new(
            &self.state,
            2,
            None,
            lengths,
            RunningChecksum::crc32c(),
            &mut file,
        );
        writer.rows(&self.rows, &mut file);
        writer.finish(&mut file).unwrap();
        let new = self.path().with_extension("new");
        fs::write(&new, file).unwrap();
        fs::rename(new, self.path()).unwrap();
    }

    fn put(&mut self, key: &str, lease: i64) {
        self.run(Command::Put(put(key, "value", lease)));
    }

    fn delete(&mut self, key: &'static str) {
        self.run(Command::DeleteRange(delete(key, "")));
    }

    fn grant(&mut self, id: i64, ttl: i64) {
        self.run(Command::LeaseGrant { id, ttl });
    }

    fn revoke(&mut self, id: i64) {
        self.run(Command::LeaseRevoke { id });
    }

    fn compact(&mut self, revision: Revision) {
        self.run(Command::Compact { revision });
    }

    /// One revision that is longer than two pieces.
    fn put_many(&mut self, prefix: &str) {
        let value = Bytes::from(vec![7; 50_000]);
        let op = |number: u32| Op::Put(put(&format!("{prefix}{number}"), value.clone(), 0));
        self.run(Command::Txn(Txn {
            success: (0..50).map(op).collect(),
            ..Txn::default()
        }));
    }

    /// Changes the last row in the file only.
    fn damage(&mut self, change: impl FnOnce(&mut Row)) {
        change(self.rows.last_mut().unwrap());
        self.commit();
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("db")
    }

    fn file(&self) -> LiveDatabase {
        LiveDatabase::at(self.path())
    }

    fn sum(&self, base: ImportBase) -> u64 {
        let file = self.file();
        let mut rows = ImportBaseRowReader::new(&file, base);
        while !rows.read().unwrap().is_empty() {}
        rows.sum
    }
}

/// An attempt after the import of its base.
struct Attempt {
    journal: MemoryJournal,
    feeder: RowFeeder,
}

impl Attempt {
    async fn begin(etcd: &Etcd) -> Attempt {
        Attempt::begin_at(etcd, base::choose(&etcd.file()).await.unwrap()).await
    }

    async fn begin_at(etcd: &Etcd, base: ImportBase) -> Attempt {
        let file = etcd.file();
        let records = file.records().unwrap();
        let mut progress = |_: u64, _: u64| ();
        let imported = base::import(&file, base, records.auth, empty_store(), &mut progress).await;
        let (mut content, sum) = imported.unwrap();
        assert_eq!(sum, etcd.sum(base));
        content.members = records.members;
        let journal = MemoryJournal::new("switch");
        journal.begin_at(FIRST);
        content.write(&journal, &mut progress).await.unwrap();
        // The feeder's `Hello` is in the journal twice.
        journal.next(PlannedOutcome::UnknownAndThere);
        let feeder = RowFeeder::begin(Arc::new(journal.clone()), content.state()).await;
        let feeder = feeder.unwrap();
        Attempt { journal, feeder }
    }

    async fn round(&mut self, etcd: &Etcd) -> Result<(), String> {
        let round = self
            .feeder
            .round(&etcd.file(), &mut WorkPace::unlimited())
            .await;
        round.map(drop).map_err(|error| error.to_string())
    }

    /// Ends the feeder. Returns a copy that may join.
    async fn join(self) -> anyhow::Result<PrefilledStore> {
        let fed = self.feeder.end().await?;
        let mut copy = load_copy(&self.journal).await;
        copy.follow(&mut WorkPace::unlimited()).await?;
        copy.reach(fed).await?;
        Ok(copy)
    }
}

fn in_memory() -> AdapterEnv {
    AdapterEnv {
        data_directory: Some(Arc::new(InMemoryDirectory::default())),
        ..AdapterEnv::default()
    }
}

async fn load_copy(journal: &MemoryJournal) -> PrefilledStore {
    let config = load("", &[]).unwrap().config;
    let journal = Arc::new(journal.clone());
    let report = Arc::new(|_: u64| ());
    let copy = PrefilledStore::load(&config, &in_memory(), journal, 0.0, report).await;
    copy.unwrap()
}

async fn assert_equals_an_offline_import(copy: &PrefilledStore, etcd: &Etcd) {
    let mut reader = DatabaseReader::open(&etcd.path()).unwrap();
    let listed = reader.members().unwrap().into_iter();
    let members: Vec<Member> = listed.map(|it| Member { added: true, ..it }).collect();
    let mut progress = |_: u64, _: u64| ();
    let offline = ClusterContent::read(
        &mut reader,
        None::<UnappliedWalTail<File>>,
        empty_store(),
        &mut progress,
    )
    .await;
    let offline = offline.unwrap();
    let describe = |state: &MvccState| {
        let leases = state.leases().iter();
        let leases: Vec<_> = leases
            .map(|(id, it)| (*id, it.ttl, it.keys.clone()))
            .collect();
        let revisions = [state.revision(), state.compact_revision()];
        let auth = (state.auth().is_enabled(), state.auth().revision());
        (ContentHasher::of(state), revisions, leases, auth)
    };
    let state = &copy.open.state;
    assert_eq!(describe(state), describe(offline.state()));
    assert_eq!(state.members().cloned().collect::<Vec<_>>(), members);
    let stored = copy.open.store.load().unwrap().unwrap();
    assert_eq!(describe(&stored.1), describe(state));
}

#[tokio::test]
async fn a_followed_copy_equals_an_offline_import() {
    let mut etcd = Etcd::new();
    for id in [1, 2, 3] {
        etcd.grant(id, 60);
        etcd.put(&format!("leased{id}"), id);
    }
    etcd.put_many("old");
    etcd.delete("first");
    etcd.compact(etcd.state.revision());
    etcd.put("first", 0);
    let base = base::choose(&etcd.file()).await.unwrap();
    // This lease has a key in the base, and is gone when the leases are read.
    etcd.revoke(1);
    let mut attempt = Attempt::begin_at(&etcd, base).await;

    // No round sees the lease 4 itself.
    etcd.grant(4, 5);
    etcd.put("short", 4);
    etcd.revoke(4);
    etcd.grant(5, 70);
    etcd.put("long", 5);
    etcd.put_many("new");
    etcd.run(Command::DeleteRange(delete("old1", "old4")));
    attempt.journal.next(PlannedOutcome::UnknownAndGone);
    attempt.journal.next(PlannedOutcome::UnknownAndThere);
    attempt.round(&etcd).await.unwrap();
    etcd.compact(etcd.state.revision());
    etcd.put("leased2", 0);
    attempt.round(&etcd).await.unwrap();
    let journal = attempt.journal.clone();
    let mut sealer = attempt.join().await.unwrap();

    // Only the seal sees these.
    etcd.revoke(3);
    etcd.revoke(2);
    etcd.grant(2, 90);
    etcd.grant(6, 80);
    etcd.put("last", 5);
    let sealed = sealer.seal(&etcd.file()).await.unwrap();
    let mut other = load_copy(&journal).await;
    let hash = other.check(sealed, &etcd.file()).await.unwrap();
    assert_eq!(sealer.check(sealed, &etcd.file()).await.unwrap(), hash);
    assert_equals_an_offline_import(&sealer, &etcd).await;
    assert_equals_an_offline_import(&other, &etcd).await;
}

#[tokio::test]
async fn a_bumped_revision_is_followed() {
    let mut rows = Etcd::new().rows;
    // `etcdutl snapshot restore --bump-revision` writes this row.
    rows.push(Row {
        at: VersionId::start_of(1000),
        key: b""[..].into(),
        value: Bytes::new(),
        create: 1000,
        version: 1,
        lease: 0,
    });
    let mut etcd = Etcd::restored(1000, 1000, rows);
    let mut attempt = Attempt::begin(&etcd).await;
    etcd.put("first", 0);
    attempt.round(&etcd).await.unwrap();
    assert_equals_an_offline_import(&attempt.join().await.unwrap(), &etcd).await;
}

#[tokio::test]
async fn a_tombstone_that_is_compacted_away_ends_the_base() {
    let mut etcd = Etcd::new();
    etcd.put_many("between");
    etcd.delete("first");
    etcd.put("last", 0);
    let file = etcd.file();
    let mut rows = ImportBaseRowReader::new(&file, base::choose(&file).await.unwrap());
    assert_eq!(rows.read().unwrap()[0].key[..], *b"first");
    etcd.compact(etcd.state.revision());
    assert_eq!(rows.read().unwrap_err().to_string(), OVERTAKEN);
}

#[tokio::test]
async fn a_tombstone_that_is_compacted_away_ends_the_rounds() {
    let mut etcd = Etcd::new();
    let mut attempt = Attempt::begin(&etcd).await;
    etcd.delete("first");
    etcd.put("last", 0);
    etcd.compact(etcd.state.revision());
    assert_eq!(attempt.round(&etcd).await.unwrap_err(), OVERTAKEN);
}

#[tokio::test]
async fn each_rare_event_ends_the_rounds() {
    type Event = fn(&mut Etcd);
    let events: [(&str, Event); 5] = [
        ("users or roles", |etcd| {
            let name = "new".to_owned();
            etcd.run(Command::Auth(AuthCommand::RoleAdd { name }));
        }),
        ("members", |etcd| {
            let peer_urls = vec!["http://moved:2380".to_owned()];
            etcd.run(Command::MemberUpdate { id: 2, peer_urls });
        }),
        ("alarm", |etcd| {
            etcd.run(Command::Alarm {
                action: AlarmAction::Activate,
                member: 1,
                kind: AlarmKind::NoSpace,
            });
        }),
        ("another TTL", |etcd| {
            etcd.revoke(1);
            etcd.grant(1, 61);
            etcd.put("leased", 1);
        }),
        ("too large", |etcd| {
            let mut number = 1u64;
            let noise = std::iter::repeat_with(|| {
                number = number.wrapping_mul(6364136223846793005).wrapping_add(1);
                ((number >> 32) as u32).to_le_bytes()
            });
            let value: Vec<u8> = noise.take(1100 << 10).flatten().collect();
            etcd.run(Command::Put(put("large", value, 0)));
        }),
    ];
    for (words, event) in events {
        let mut etcd = Etcd::new();
        etcd.grant(1, 60);
        let mut attempt = Attempt::begin(&etcd).await;
        attempt.round(&etcd).await.unwrap();
        event(&mut etcd);
        let why = attempt.round(&etcd).await.unwrap_err();
        assert!(why.contains(words), "{why}");
    }
}

#[tokio::test]
async fn a_changed_value_in_one_members_file_is_noticed() {
    let [mut sound, mut damaged] = [Etcd::new(), Etcd::new()];
    let base = base::choose(&sound.file()).await.unwrap();
    assert_eq!(sound.sum(base), damaged.sum(base));
    damaged.damage(|row| row.value = "valuf".into());
    assert_ne!(sound.sum(base), damaged.sum(base));

    let mut copy = Attempt::begin(&sound).await.join().await.unwrap();
    sound.put("last", 0);
    damaged.put("last", 0);
    let sealed = copy.seal(&sound.file()).await.unwrap();
    copy.check(sealed, &damaged.file()).await.unwrap();
    damaged.damage(|row| row.value = "valuf".into());
    let why = copy.check(sealed, &damaged.file()).await.unwrap_err();
    assert!(why.to_string().contains("differs"), "{why}");
    damaged.put("unknown to the seal", 0);
    let why = copy.check(sealed, &damaged.file()).await.unwrap_err();
    assert!(why.to_string().contains("has reached"), "{why}");
}

#[tokio::test]
async fn a_copy_with_other_versions_than_etcd_does_not_join() {
    let mut etcd = Etcd::new();
    let mut attempt = Attempt::begin(&etcd).await;
    etcd.put("first", 0);
    etcd.damage(|row| row.version += 1);
    attempt.round(&etcd).await.unwrap();
    let why = attempt.join().await.err().unwrap();
    assert!(why.to_string().contains("other writes"), "{why}");
}

#[tokio::test]
async fn a_part_of_a_split_cluster_ends_the_attempt_before_the_stop() {
    for key in [ObjectKind::Pods.marker_key(), ObjectKind::Pods.label_key()] {
        let mut etcd = Etcd::new();
        let mut attempt = Attempt::begin(&etcd).await;
        etcd.put("renamed", 0);
        etcd.damage(|row| row.key = key.as_bytes().into());
        attempt.round(&etcd).await.unwrap();
        assert!(attempt.join().await.is_err());

        let file = etcd.file();
        let base = base::choose(&file).await.unwrap();
        let mut progress = |_: u64, _: u64| ();
        let imported = base::import(
            &file,
            base,
            AuthState::default(),
            empty_store(),
            &mut progress,
        )
        .await;
        let why = imported.err().unwrap();
        assert!(why.to_string().contains("only a part"), "{why}");
    }
}

#[tokio::test]
async fn late_appends_after_the_seal_change_nothing() {
    let mut etcd = Etcd::new();
    let mut attempt = Attempt::begin(&etcd).await;
    let journal = attempt.journal.clone();
    etcd.put("first", 0);
    attempt.round(&etcd).await.unwrap();
    let mut copy = attempt.join().await.unwrap();
    etcd.delete("first");
    let sealed = copy.seal(&etcd.file()).await.unwrap();
    let hash = copy.open.state.hash();

    let mut runs = journal.tail(FIRST).await.unwrap();
    let all = runs.next().await.unwrap().unwrap();
    assert_eq!(all.to, Position(sealed.tail));
    for entry in all.entries {
        journal.append(Entry::new(entry.payload)).await.unwrap();
    }
    copy.follow(&mut WorkPace::unlimited()).await.unwrap();
    assert!(copy.open.state.applied() > all.to);
    assert_eq!(copy.open.state.hash(), hash);
}

/// The data directory is empty, so a start that ignored the open store would begin at the base.
#[tokio::test]
async fn the_first_adapter_takes_the_open_store_over() {
    let mut etcd = Etcd::new();
    let mut attempt = Attempt::begin(&etcd).await;
    let journal: Arc<dyn ReadJournal> = Arc::new(attempt.journal.clone());
    etcd.put("later", 0);
    attempt.round(&etcd).await.unwrap();
    let env = in_memory();
    let copy = attempt.join().await.unwrap();
    *env.open_store.lock() = Some(copy.open);
    let config = load("", &[]).unwrap().config;
    let description = journal.describe().await.unwrap();
    let booted = boot::boot(
        &config.replica(),
        &env,
        &journal,
        &description,
        &BootProgress::default(),
    )
    .await;
    assert_eq!(booted.unwrap().state.revision(), etcd.state.revision());
}
