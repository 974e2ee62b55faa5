use std::io;
use std::path::Path;

use journal_client::{Entry, Journal, MemoryJournal};
use parking_lot::Mutex;

use self::checkpoint::Checkpoints;
use super::find::recover_advice;
use super::*;
use crate::apply::Applier;
use crate::env::BlockingMode;
use crate::store::StoreError;
use etcd_state::checkpoint::{
    CheckpointDecoder, CheckpointEncoder, CheckpointItem, CheckpointManifest, UnreadableCheckpoint,
};
use etcd_state::command::{Command, EntryBody, Hello, Put, encode};
use etcd_state::mvcc::{ContentHasher, Row};

#[path = "../../tests/support/checkpoint.rs"]
mod checkpoint;
mod last_copy;

type Event = Mutex<Option<Box<dyn FnOnce() + Send>>>;

/// A data directory in memory, with faults and events to inject.
#[derive(Default)]
struct FaultyMemory {
    store: InMemoryDirectory,
    /// An error that is returned once instead of opening the store.
    trouble: Mutex<Option<StoreError>>,
    /// Runs once, when a checkpoint is about to be loaded.
    meanwhile: Event,
}

impl DataDirectory for FaultyMemory {
    fn open(&self) -> Result<Store, StoreError> {
        match self.trouble.lock().take() {
            Some(trouble) => Err(trouble),
            None => self.store.open(),
        }
    }

    fn open_new(&self) -> Result<Store, StoreError> {
        if let Some(event) = self.meanwhile.lock().take() {
            event();
        }
        self.store.open_new()
    }

    fn replace(&self) -> io::Result<()> {
        self.store.replace()
    }

    fn discard(&self) -> io::Result<()> {
        self.store.discard()
    }

    fn place(&self) -> String {
        self.store.place()
    }
}

/// A journal that holds `entries` entries, from position 1 on. Each is the `Hello` of an adapter
/// whose name begins with `name`.
async fn journal(name: &str, entries: u64) -> MemoryJournal {
    let journal = MemoryJournal::new("boot");
    append(&journal, name, entries).await;
    journal
}

async fn append(journal: &MemoryJournal, name: &str, entries: u64) {
    for _ in 0..entries {
        let nonce = journal.check_tail().await.unwrap().tail.0;
        let name = format!("{name}{nonce}");
        let peer_urls = Vec::new();
        let client_urls = Vec::new();
        let hello = Hello {
            name,
            peer_urls,
            client_urls,
            nonce,
            replaces: Position::NONE,
            level: 1,
            node: None,
        };
        journal
            .append(Entry::new(encode(&EntryBody::hello(hello))))
            .await
            .unwrap();
    }
}

async fn begin(
    data_directory: Arc<dyn DataDirectory>,
    journal: &MemoryJournal,
    description: &JournalDescription,
) -> Result<(Store, MvccState), AdapterEndReason> {
    let journal: Arc<dyn ReadJournal> = Arc::new(journal.clone());
    let progress = BootProgress::default();
    let blocking_mode = BlockingMode::Tasks;
    let served = Position::NONE;
    let store_space = None;
    BootSources {
        journal: &journal,
        description,
        data_directory,
        blocking_mode,
        progress: &progress,
        served,
        store_space,
    }
    .begin()
    .await
}

/// Applies all of a journal to the store in a data directory.
async fn fill(data_directory: Arc<dyn DataDirectory>, journal: &MemoryJournal) -> Store {
    let description = journal.describe().await.unwrap();
    let (store, state) = begin(data_directory, journal, &description).await.unwrap();
    let mut applier = Applier::new(
        state,
        store.clone(),
        journal_key(&description),
        BlockingMode::Tasks,
    );
    applier.catch_up(journal, description.tail).await.unwrap();
    store
}

async fn filled(journal: &MemoryJournal) -> Arc<FaultyMemory> {
    let data_directory = Arc::new(FaultyMemory::default());
    fill(data_directory.clone(), journal).await;
    data_directory
}

/// The position from which a start would apply, or why it fails.
async fn begins(
    data_directory: Arc<dyn DataDirectory>,
    journal: &MemoryJournal,
) -> Result<u64, String> {
    let description = journal.describe().await.unwrap();
    begin(data_directory, journal, &description)
        .await
        .map(|(_, state)| state.applied().0)
        .map_err(|error| format!("{error:#}"))
}

#[tokio::test]
async fn a_store_is_reused_if_the_journal_holds_the_next_entry() {
    let data_directory = Arc::new(FaultyMemory::default());
    fill(data_directory.clone(), &journal("a", 3).await)
        .await
        .flush()
        .unwrap();
    let longer = journal("a", 9).await;
    assert_eq!(begins(data_directory.clone(), &longer).await, Ok(4));
    fill(data_directory.clone(), &longer).await;
    assert_eq!(begins(data_directory.clone(), &longer).await, Ok(10));
    // A process that is killed loses what was not flushed.
    data_directory.store.memory().crash();
    assert_eq!(begins(data_directory.clone(), &longer).await, Ok(4));
    longer.trim(Position(4)).await.unwrap();
    assert_eq!(begins(data_directory, &longer).await, Ok(4));
}

#[tokio::test]
async fn a_damaged_store_is_filled_anew() {
    let journal_now = journal("a", 9).await;
    let damaged = filled(&journal_now).await;
    *damaged.trouble.lock() = Some(StoreError::Damaged("a bit".into()));
    assert_eq!(begins(damaged, &journal_now).await, Ok(1));
}

/// A start that fails must keep the store, because the store may be the last copy of the data, or
/// the adapter may have been given the wrong journal.
#[tokio::test(start_paused = true)]
async fn a_store_ahead_of_its_journal_is_never_deleted() {
    let trimmed = journal("a", 9).await;
    trimmed.trim(Position(6)).await.unwrap();
    let whole = journal("a", 9).await;
    let nothing = || None::<StoreError>;
    let unread = || Some(StoreError::Engine("too many open files".into()));
    for (filled_from, trouble, started_on, expected_error) in [
        (
            journal("a", 3).await,
            nothing(),
            &trimmed,
            "the journal begins at 6 and has no checkpoint",
        ),
        (
            journal("a", 3).await,
            nothing(),
            &trimmed,
            recover_advice().as_str(),
        ),
        (
            journal("b", 7).await,
            nothing(),
            &trimmed,
            "its entry at 7 differs",
        ),
        (
            journal("a", 10).await,
            nothing(),
            &whole,
            "has applied up to 11, and the journal ends at 10",
        ),
        (
            journal("a", 3).await,
            unread(),
            &whole,
            "too many open files",
        ),
    ] {
        let data_directory = filled(&filled_from).await;
        *data_directory.trouble.lock() = trouble;
        let refused = begins(data_directory.clone(), started_on)
            .await
            .unwrap_err();
        assert!(refused.contains(expected_error), "{refused}");
        let kept = data_directory.open().unwrap().load().unwrap();
        assert_eq!(
            kept.unwrap().1.applied(),
            filled_from.check_tail().await.unwrap().tail,
            "{expected_error}"
        );
    }
    let refused = begins(Arc::new(FaultyMemory::default()), &trimmed)
        .await
        .unwrap_err();
    assert!(
        refused.contains("nothing could fill the store in memory"),
        "{refused}"
    );
}

/// The process was killed while it deleted the store.
#[tokio::test]
async fn a_half_deleted_store_counts_as_empty() {
    let dir = tempfile::tempdir().unwrap();
    let data_directory = || StoreDirectory::below(dir.path());
    let journal = journal("a", 9).await;
    fill(Arc::new(data_directory()), &journal)
        .await
        .flush()
        .unwrap();
    assert_eq!(begins(Arc::new(data_directory()), &journal).await, Ok(10));
    // Deleting a store removes this file first.
    std::fs::remove_file(dir.path().join("store/CURRENT")).unwrap();
    assert_eq!(begins(Arc::new(data_directory()), &journal).await, Ok(1));
}

/// Appends more entries and registers a checkpoint after them. Returns the next position.
async fn append_and_register(
    journal: &MemoryJournal,
    checkpoints: &mut Checkpoints,
    name: &str,
) -> u64 {
    append(journal, name, 3).await;
    checkpoints.register().await.0 + 1
}

#[tokio::test]
async fn without_a_usable_store_the_newest_checkpoint_is_loaded() {
    let journal = journal("a", 3).await;
    let behind = filled(&journal).await;
    let mut checkpoints = Checkpoints::of(&journal).await;
    append_and_register(&journal, &mut checkpoints, "b").await;
    let newest = append_and_register(&journal, &mut checkpoints, "c").await;
    append(&journal, "d", 3).await;
    for data_directory in [Arc::default(), behind] {
        assert_eq!(begins(data_directory.clone(), &journal).await, Ok(newest));
        // The next start finds the store and needs no checkpoint.
        let (origin, state) = data_directory.open().unwrap().load().unwrap().unwrap();
        assert_eq!((origin.entry.0 + 1, state.applied().0), (newest, newest));
        let store = fill(data_directory.clone(), &journal).await;
        let tail = journal.check_tail().await.unwrap().tail;
        checkpoints.applier.catch_up(&journal, tail).await.unwrap();
        assert_eq!(
            store.load().unwrap().unwrap().1.hash(),
            checkpoints.applier.apply_status.lock().hash
        );
    }
}

#[tokio::test]
async fn a_damaged_checkpoint_leads_to_the_older_one() {
    let journal = journal("a", 3).await;
    let mut checkpoints = Checkpoints::of(&journal).await;
    let older = append_and_register(&journal, &mut checkpoints, "b").await;
    append(&journal, "c", 3).await;
    let flip = |pieces: &mut Vec<bytes::Bytes>| {
        let mut piece = pieces[0].to_vec();
        let middle = piece.len() / 2;
        piece[middle] ^= 1;
        pieces[0] = piece.into();
    };
    checkpoints.register_changed(flip).await;
    assert_eq!(
        begins(Arc::new(FaultyMemory::default()), &journal).await,
        Ok(older)
    );

    let whole = self::journal("a", 3).await;
    Checkpoints::of(&whole)
        .await
        .register_changed(|pieces| drop(pieces.remove(0)))
        .await;
    assert_eq!(
        begins(Arc::new(FaultyMemory::default()), &whole).await,
        Ok(1)
    );
}

/// Changes the rows of a checkpoint, or its manifest.
type Change = fn(&mut Vec<Row>, &mut CheckpointManifest);

/// Encodes a checkpoint anew after a change, so that its checksums and counts are right.
fn rewrite(pieces: &mut Vec<bytes::Bytes>, change: Change) {
    let mut decoder = CheckpointDecoder::new().unwrap();
    let mut encoder = CheckpointEncoder::new().unwrap();
    let mut rows = Vec::new();
    let mut take = |item| {
        match item {
            CheckpointItem::Record(key, record) => encoder.record(key, &record).unwrap(),
            CheckpointItem::Row(row) => rows.push(row),
        }
        Ok::<_, UnreadableCheckpoint>(())
    };
    let mut manifest = pieces
        .iter()
        .find_map(|piece| decoder.piece(piece, &mut take).unwrap())
        .unwrap();
    change(&mut rows, &mut manifest);
    rows.iter().for_each(|row| encoder.row(row).unwrap());
    *pieces = encoder.finish(manifest).unwrap();
}

/// These checkpoints can be read to their end, so only the loader's comparison of the hashes
/// refuses them.
#[tokio::test]
async fn a_checkpoint_with_another_hash_leads_to_the_older_one() {
    // Omits the overwritten version, which the state hash does not cover, and adjusts the manifest
    // to the remaining rows. So only the registered content hash reveals the change.
    let omit_past_row: Change = |rows, manifest| {
        manifest.content_hash = manifest
            .content_hash
            .wrapping_sub(ContentHasher::of_row(&rows.remove(0)));
    };
    let cases: [(&str, Change, bool); 4] = [
        ("no change", |_, _| (), true),
        (
            "the manifest's state hash",
            |_, manifest| manifest.state_hash ^= 1,
            false,
        ),
        (
            "the manifest's content hash",
            |_, manifest| manifest.content_hash ^= 1,
            false,
        ),
        ("a past row", omit_past_row, false),
    ];
    for (what, change, is_loaded) in cases {
        let journal = journal("a", 1).await;
        let mut checkpoints = Checkpoints::of(&journal).await;
        let older = checkpoints.register().await;
        for seq in 1..=2 {
            let commands = vec![Command::Put(Put {
                key: "k".into(),
                ..Put::default()
            })];
            let callers = Vec::new();
            let body = EntryBody {
                producer: Position(1),
                seq,
                status_report: None,
                commands,
                callers,
            };
            journal.append(Entry::new(encode(&body))).await.unwrap();
        }
        let newer = checkpoints
            .register_changed(|pieces| rewrite(pieces, change))
            .await;
        let expected = if is_loaded { newer } else { older };
        assert_eq!(
            begins(Arc::new(FaultyMemory::default()), &journal).await,
            Ok(expected.0 + 1),
            "{what}"
        );
    }
}

/// The cluster keeps only two checkpoints, so the one that a slow start is loading may be deleted.
#[tokio::test(start_paused = true)]
async fn a_checkpoint_deleted_while_loading_leads_to_the_newest() {
    let journal = journal("a", 3).await;
    let mut checkpoints = Checkpoints::of(&journal).await;
    append_and_register(&journal, &mut checkpoints, "b").await;
    let data_directory = Arc::new(FaultyMemory::default());
    let (newest, found) = std::sync::mpsc::channel();
    let running = journal.clone();
    *data_directory.meanwhile.lock() = Some(Box::new(move || {
        // Blocking is safe here, because the in-memory journal answers at once.
        futures::executor::block_on(async {
            append_and_register(&running, &mut checkpoints, "c").await;
            newest
                .send(append_and_register(&running, &mut checkpoints, "d").await)
                .unwrap();
        });
    }));
    assert_eq!(
        begins(data_directory, &journal).await,
        Ok(found.recv().unwrap())
    );
}

/// A data directory on disk that simulates, at one step, the death of the process or a full file
/// system.
struct Failing {
    directory: StoreDirectory,
    /// Runs once, after a new store was opened.
    on_new: Event,
    dies: bool,
}

impl DataDirectory for Failing {
    fn open(&self) -> Result<Store, StoreError> {
        self.directory.open()
    }

    fn open_new(&self) -> Result<Store, StoreError> {
        let store = self.directory.open_new()?;
        if let Some(event) = self.on_new.lock().take() {
            event();
        }
        Ok(store)
    }

    fn replace(&self) -> io::Result<()> {
        if self.dies {
            // Deleting a store removes this file first.
            std::fs::remove_file(Path::new(&self.place()).join("CURRENT"))?;
            return Err(io::ErrorKind::Interrupted.into());
        }
        self.directory.replace()
    }

    fn discard(&self) -> io::Result<()> {
        self.directory.discard()
    }

    fn place(&self) -> String {
        self.directory.place()
    }
}

#[tokio::test]
async fn a_crash_while_a_store_is_replaced_keeps_the_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let journal = journal("a", 3).await;
    fill(Arc::new(StoreDirectory::below(dir.path())), &journal)
        .await
        .flush()
        .unwrap();
    let mut checkpoints = Checkpoints::of(&journal).await;
    append_and_register(&journal, &mut checkpoints, "b").await;
    let loaded = append_and_register(&journal, &mut checkpoints, "c").await;
    let dying = Failing {
        directory: StoreDirectory::below(dir.path()),
        on_new: Event::default(),
        dies: true,
    };
    begins(Arc::new(dying), &journal).await.unwrap_err();
    append_and_register(&journal, &mut checkpoints, "d").await;
    assert_eq!(
        begins(Arc::new(StoreDirectory::below(dir.path())), &journal).await,
        Ok(loaded)
    );
}

#[tokio::test]
async fn a_crash_while_a_store_is_filled_keeps_the_old_one() {
    let dir = tempfile::tempdir().unwrap();
    let journal = journal("a", 3).await;
    fill(Arc::new(StoreDirectory::below(dir.path())), &journal)
        .await
        .flush()
        .unwrap();
    drop(StoreDirectory::below(dir.path()).open_new().unwrap());
    assert_eq!(
        begins(Arc::new(StoreDirectory::below(dir.path())), &journal).await,
        Ok(4)
    );
    assert!(!dir.path().join("store.new").exists());
}

#[tokio::test(start_paused = true)]
async fn a_start_waits_until_the_previous_user_closes_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let journal = journal("a", 3).await;
    let data_directory = Arc::new(StoreDirectory::below(dir.path()));
    let held = data_directory.open().unwrap();
    let close = async move {
        tokio::time::sleep(3 * RELEASE_RETRY).await;
        drop(held);
    };
    let (begun, ()) = tokio::join!(begins(data_directory, &journal), close);
    assert_eq!(begun, Ok(1));
}

/// A checkpoint is normally loaded beside the old store. If both do not fit, the old store must be
/// deleted. Otherwise an adapter whose store takes more than half of the tmpfs would never start
/// again.
#[tokio::test]
async fn a_useless_store_is_deleted_if_a_second_does_not_fit() {
    let dir = tempfile::tempdir().unwrap();
    let journal = journal("a", 3).await;
    fill(Arc::new(StoreDirectory::below(dir.path())), &journal)
        .await
        .flush()
        .unwrap();
    let mut checkpoints = Checkpoints::of(&journal).await;
    append_and_register(&journal, &mut checkpoints, "b").await;
    let newest = append_and_register(&journal, &mut checkpoints, "c").await;
    let new = dir.path().join("store.new");
    let full = Failing {
        directory: StoreDirectory::below(dir.path()),
        // Simulate a full disk: with its directory removed, the new store cannot write its files.
        on_new: Mutex::new(Some(Box::new(move || {
            std::fs::remove_dir_all(new).unwrap()
        }))),
        dies: false,
    };
    assert_eq!(begins(Arc::new(full), &journal).await, Ok(newest));
}

/// The process was killed while it loaded a checkpoint, after the old store had been deleted for
/// lack of space. The rows of that load must be deleted, because they would block every later load
/// on a file system that has space for only one store.
#[tokio::test]
async fn the_rows_of_an_interrupted_load_are_deleted_before_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let journal = journal("a", 3).await;
    let mut checkpoints = Checkpoints::of(&journal).await;
    append_and_register(&journal, &mut checkpoints, "b").await;
    let newest = append_and_register(&journal, &mut checkpoints, "c").await;
    drop(StoreDirectory::below(dir.path()).open_new().unwrap());
    let store = dir.path().join("store");
    let watched = Failing {
        directory: StoreDirectory::below(dir.path()),
        on_new: Mutex::new(Some(Box::new(move || assert!(!store.exists())))),
        dies: false,
    };
    assert_eq!(begins(Arc::new(watched), &journal).await, Ok(newest));
}

#[tokio::test]
async fn no_adapter_runs_on_a_journal_that_its_users_may_trim() {
    let free = journal("a", 1).await.describe().await.unwrap();
    assert_eq!(free.policy, TrimPolicy::Free);
    let refused = check_policy(&free).unwrap_err().to_string();
    assert!(
        refused.contains("`journal create boot --policy checkpointed`"),
        "{refused}"
    );
    check_policy(&JournalDescription {
        policy: TrimPolicy::Checkpointed,
        ..free
    })
    .unwrap();
}

#[test]
fn a_member_refuses_a_state_with_a_marker_or_a_label() {
    use etcd_state::mvcc::{ImportedStateMetadata, StateRestorer, VersionId};

    let adapter = ReplicaConfig::on_journal("kubernetes", None);
    let node = crate::config::OwnNodeConfig {
        id: proto::NodeId(1),
        is_retiring: false,
    };
    let member = ReplicaConfig {
        node: Some(node),
        ..adapter.clone()
    };
    let with_key = |key: &str| {
        let mut restore = StateRestorer::import(ImportedStateMetadata {
            revision: 2,
            compact_revision: -1,
            leases: vec![],
            alarms: vec![],
            auth: MvccState::new(1).auth().clone(),
        });
        let row = Row {
            at: VersionId::start_of(2),
            key: key.as_bytes().into(),
            value: bytes::Bytes::new(),
            create: 2,
            version: 1,
            lease: 0,
        };
        restore.row(&row).unwrap();
        restore.finish().unwrap()
    };
    assert!(check_kind(&member, &with_key("/registry/pods/p")).is_ok());
    let namesake = ReplicaConfig::on_journal("kubernetes-events", None);
    assert!(check_kind(&namesake, &with_key("/registry/pods/p")).is_err());
    assert!(check_kind(&adapter, &with_key(ObjectKind::Pods.marker_key())).is_ok());
    for key in [ObjectKind::Pods.marker_key(), ObjectKind::Pods.label_key()] {
        let CannotContinue(why) = check_kind(&member, &with_key(key)).unwrap_err();
        assert!(why.contains("restore --merge"), "{why}");
    }
}
