//! Which stores a start keeps, and which journals it follows.

use journal_client::{CheckedTail, Error, FilledFrom, TailStream};
use proto::{JournalId, Lineage};

use super::*;
use crate::directory::{is_data_directory, read_stopped};
use crate::process::store_space::{FileSystemSpace, MeasureSpace};

const FULL: MeasureSpace = |_| {
    Ok(FileSystemSpace {
        total: 1 << 30,
        free: 0,
    })
};
const ROOMY: MeasureSpace = |_| {
    Ok(FileSystemSpace {
        total: 1 << 30,
        free: 1 << 30,
    })
};

/// A data directory on disk, with a store of all of `journal` and the record of that journal.
async fn served(journal: &MemoryJournal) -> (tempfile::TempDir, Arc<StoreDirectory>) {
    let dir = tempfile::tempdir().unwrap();
    let directory = Arc::new(StoreDirectory::below(dir.path()));
    fill(directory.clone(), journal).await.flush().unwrap();
    directory
        .keep_record(&LocalJournalRecord::of(&journal.describe().await.unwrap()))
        .unwrap();
    (dir, directory)
}

fn applied_in(dir: &Path) -> u64 {
    read_stopped(dir).unwrap().2.applied().0
}

/// A replacement of `old` that holds everything below `position`.
fn replacement(old: &JournalDescription, position: u64) -> JournalDescription {
    let filled_from = Some(FilledFrom {
        key: journal_key(old),
        position: Position(position),
    });
    JournalDescription {
        id: JournalId(2),
        generation: 7,
        filled_from,
        ..old.clone()
    }
}

async fn refusal(
    directory: Arc<dyn DataDirectory>,
    journal: &MemoryJournal,
    description: &JournalDescription,
) -> String {
    let error = begin(directory, journal, description)
        .await
        .map(drop)
        .unwrap_err();
    let AdapterEndReason::CannotContinue(why) = error else {
        panic!("the start was not refused: {error:#}")
    };
    why.0
}

/// The replacement has all positions of the store, but they may be those of another branch.
#[tokio::test]
async fn a_replaced_store_is_kept_while_there_is_room() {
    let journal = journal("a", 9).await;
    let old = journal.describe().await.unwrap();
    let new = replacement(&old, 10);
    let (_dir, directory) = served(&journal).await;
    let (_, state) = begin(directory.clone(), &journal, &new).await.unwrap();
    assert_eq!(state.applied(), Position(1));
    assert_eq!(
        directory.record().unwrap(),
        Some(LocalJournalRecord::of(&new))
    );
    let kept = directory.kept();
    assert_eq!(kept.len(), 1);
    let (identity, _, state) = read_stopped(Path::new(&kept[0])).unwrap();
    assert_eq!((identity, state.applied()), (old.identity(), Position(10)));
}

#[tokio::test]
async fn no_created_journal_copy_or_older_generation_is_followed() {
    let journal = journal("a", 3).await;
    let own = JournalDescription {
        generation: 5,
        ..journal.describe().await.unwrap()
    };
    let (dir, directory) = served(&journal).await;
    directory
        .keep_record(&LocalJournalRecord::of(&own))
        .unwrap();
    let other = JournalDescription {
        id: JournalId(2),
        ..own.clone()
    };
    for (description, reason) in [
        (
            JournalDescription {
                lineage: Lineage(1),
                generation: 0,
                ..other.clone()
            },
            "is not a replacement",
        ),
        (
            JournalDescription {
                lineage: Lineage(1),
                generation: 9,
                ..other.clone()
            },
            "is not a replacement",
        ),
        (
            JournalDescription {
                generation: 4,
                ..other
            },
            "is older than",
        ),
    ] {
        let refused = refusal(directory.clone(), &journal, &description).await;
        assert!(refused.contains(reason), "{refused}");
        assert_eq!(
            (applied_in(dir.path()), directory.record().unwrap()),
            (4, Some(LocalJournalRecord::of(&own)))
        );
    }
}

/// A first start writes its record only after the replay, and the journal may be replaced before.
#[tokio::test]
async fn a_store_without_a_record_makes_way_for_a_replacement() {
    let journal = journal("a", 9).await;
    let old = journal.describe().await.unwrap();
    let new = replacement(&old, 5);
    let dir = tempfile::tempdir().unwrap();
    let directory = Arc::new(StoreDirectory::below(dir.path()));
    fill(directory.clone(), &journal).await.flush().unwrap();
    assert_eq!(directory.record().unwrap(), None);

    let copy = JournalDescription {
        lineage: Lineage(1),
        ..new.clone()
    };
    let refused = refusal(directory.clone(), &journal, &copy).await;
    assert!(refused.contains("move this adapter's data"), "{refused}");

    let (_, state) = begin(directory.clone(), &journal, &new).await.unwrap();
    assert_eq!(state.applied(), Position(1));
    let (identity, _, state) = read_stopped(Path::new(&directory.kept()[0])).unwrap();
    assert_eq!((identity, state.applied()), (old.identity(), Position(10)));
}

#[tokio::test]
async fn a_store_without_a_record_is_kept_on_another_journal() {
    let journal = journal("a", 3).await;
    let directory = filled(&journal).await;
    let empty = MemoryJournal::new("empty");
    let description = empty.describe().await.unwrap();
    assert!(
        refusal(directory.clone(), &empty, &description)
            .await
            .contains("it belongs to another journal")
    );
    *directory.trouble.lock() = Some(StoreError::Damaged("a bit".into()));
    assert!(
        refusal(directory.clone(), &empty, &description)
            .await
            .contains("may hold more than the journal")
    );
    assert_eq!(begins(directory, &journal).await, Ok(4));
}

/// The journal lost entries, and then grew again. Its positions no longer tell whether it has what
/// the store holds.
#[tokio::test]
async fn a_store_that_was_ahead_is_kept_after_the_journal_has_overtaken_it() {
    let (dir, directory) = served(&journal("a", 9).await).await;
    let shorter = journal("a", 3).await;
    let description = shorter.describe().await.unwrap();
    assert!(
        refusal(directory.clone(), &shorter, &description)
            .await
            .contains("the journal ends at 4")
    );
    append(&shorter, "b", 20).await;
    shorter.trim(Position(15)).await.unwrap();
    assert!(
        refusal(directory.clone(), &shorter, &description)
            .await
            .contains("that the journal has lost")
    );
    assert_eq!(applied_in(dir.path()), 10);
    begin(
        directory.clone(),
        &journal("a", 3).await,
        &replacement(&description, 24),
    )
    .await
    .unwrap();
    assert_eq!(
        directory
            .kept()
            .iter()
            .map(|kept| applied_in(Path::new(kept)))
            .collect::<Vec<_>>(),
        [10]
    );
}

#[tokio::test]
async fn reading_a_stopped_store_changes_nothing() {
    let (dir, _) = served(&journal("a", 3).await).await;
    let files = || {
        let files = std::fs::read_dir(dir.path().join("store"))
            .unwrap()
            .map(|file| file.unwrap().path());
        files
            .map(|file| (std::fs::read(&file).unwrap(), file))
            .collect::<std::collections::BTreeSet<_>>()
    };
    let before = files();
    assert!(is_data_directory(dir.path()));
    assert_eq!(applied_in(dir.path()), 4);
    assert!(files() == before);
}

/// A journal whose nodes also have the journal `other`, and give it out for every id.
struct Beside {
    journal: MemoryJournal,
    other: MemoryJournal,
}

#[async_trait::async_trait]
impl ReadJournal for Beside {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        self.journal.tail(from).await
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        self.journal.check_tail().await
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        self.journal.describe().await
    }

    fn read_checkpoint(&self, _: JournalId) -> Arc<dyn ReadJournal> {
        Arc::new(self.other.clone())
    }
}

/// Starts on a replacement, whose nodes also have the journal `other`.
async fn follow(
    dir: &Path,
    description: &JournalDescription,
    other: MemoryJournal,
    measure: MeasureSpace,
) {
    let journal = journal("a", 3).await;
    let journal: Arc<dyn ReadJournal> = Arc::new(Beside { journal, other });
    let sources = BootSources {
        journal: &journal,
        description,
        data_directory: Arc::new(StoreDirectory::below(dir)),
        blocking_mode: BlockingMode::Tasks,
        progress: &BootProgress::default(),
        served: Position::NONE,
        store_space: Some(&StoreSpace::begin(dir, measure).unwrap()),
    };
    sources.begin().await.unwrap();
}

/// Whether a kept store is left after a later process has run short of space.
fn outlasts_shortage(dir: &Path) -> bool {
    StoreSpace::begin(dir, FULL).unwrap().refresh().unwrap();
    !StoreDirectory::below(dir).kept().is_empty()
}

#[tokio::test]
async fn a_kept_store_stays_once_its_replacement_is_lost() {
    let old = journal("a", 9).await;
    let (dir, _) = served(&old).await;
    let whole = replacement(&old.describe().await.unwrap(), 10);
    let from_old_backup = JournalDescription {
        id: JournalId(3),
        generation: 8,
        filled_from: None,
        ..whole.clone()
    };
    old.close();
    follow(dir.path(), &whole, old, ROOMY).await;
    follow(
        dir.path(),
        &from_old_backup,
        MemoryJournal::new("new"),
        ROOMY,
    )
    .await;
    assert!(outlasts_shortage(dir.path()));
}

/// The replacement claims all positions of the store in each case.
#[tokio::test]
async fn a_kept_store_is_not_deleted_on_positions_alone() {
    for (branch, entries, is_closed, is_kept) in [
        ("a", 9, true, false),
        ("forked", 9, true, true),
        ("a", 8, true, true),
        ("a", 9, false, true),
    ] {
        let (dir, directory) = served(&journal("a", 9).await).await;
        let old = journal(branch, entries).await;
        let description = replacement(&old.describe().await.unwrap(), 10);
        if is_closed {
            old.close();
        }
        follow(dir.path(), &description, old, FULL).await;
        let case = format!("{entries} entries of {branch}, closed: {is_closed}");
        assert_eq!(directory.kept().len(), usize::from(is_kept), "{case}");
    }
}

/// The old journal is lost with its nodes.
#[tokio::test]
async fn a_kept_store_gives_way_to_a_checkpoint_of_its_content() {
    for (difference, is_kept) in [(0, false), (1, true)] {
        let old = journal("a", 9).await;
        let (dir, directory) = served(&old).await;
        Checkpoints::of(&old).await.register().await;
        let mut description = replacement(&old.describe().await.unwrap(), 10);
        let checkpoint = description.checkpoints[0].registered.as_mut().unwrap();
        checkpoint.hash.0 ^= difference;
        follow(dir.path(), &description, MemoryJournal::new("new"), ROOMY).await;
        assert_eq!(directory.kept().len(), 1);
        assert_eq!(outlasts_shortage(dir.path()), is_kept);
    }
}

#[tokio::test]
async fn a_damaged_store_is_kept_if_clients_saw_more_than_the_journal_has() {
    let memory = journal("a", 3).await;
    let directory = filled(&memory).await;
    let description = &memory.describe().await.unwrap();
    let journal: Arc<dyn ReadJournal> = Arc::new(memory);
    let progress = &BootProgress::default();
    for (served, is_rebuilt) in [(Position(5), false), (Position(4), true)] {
        *directory.trouble.lock() = Some(StoreError::Damaged("a bit".into()));
        let data_directory = directory.clone();
        let blocking_mode = BlockingMode::Tasks;
        let sources = BootSources {
            journal: &journal,
            description,
            data_directory,
            blocking_mode,
            progress,
            served,
            store_space: None,
        };
        assert_eq!(sources.begin().await.is_ok(), is_rebuilt);
        assert_eq!(
            directory.open().unwrap().load().unwrap().is_none(),
            is_rebuilt
        );
    }
}
