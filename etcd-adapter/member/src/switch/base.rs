//! The initial bulk copy of a migration (its *base*): the rows up to one revision, read from the
//! database file of a running etcd.
//!
//! The feeder imports these rows. Every member reads them from its own etcd's file at the same
//! time, and compares the sums. No member asks etcd for its hash, because that scan stalls etcd's
//! writes until requests fail.

use std::time::Duration;

use anyhow::ensure;
use etcd_file::LiveDatabase;
use etcd_recovery::transfer::{ClusterContent, RowProgressCallback};
use etcd_replica::store::Store;
use etcd_state::mvcc::{
    AuthState, ContentHasher, ImportedStateMetadata, MvccState, Row, VersionId,
};
use proto::tool::TOOL;
use tokio::time::sleep;

use super::rule::ImportBase;

/// The error after a compaction has deleted rows that were still to be read.
pub const OVERTAKEN: &str = "a compaction of etcd has overtaken the copy: if this recurs, \
    compact less often, and not to the newest revision";
/// Interval between two looks at a file that has not reached the base.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Waits until no compaction runs, and returns the file's present end.
pub async fn choose(file: &LiveDatabase) -> anyhow::Result<ImportBase> {
    loop {
        let head = file.head()?;
        if !head.compaction.is_running {
            return Ok(ImportBase {
                revision: head.revision,
                compact_revision: head.compaction.revision,
            });
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Waits until the file has caught up with the one in which the base was chosen.
pub async fn wait_for(file: &LiveDatabase, base: ImportBase) -> anyhow::Result<()> {
    loop {
        let head = file.head()?;
        let compaction = head.compaction;
        ensure!(compaction.revision <= base.compact_revision, OVERTAKEN);
        if head.revision >= base.revision
            && compaction.revision == base.compact_revision
            && !compaction.is_running
        {
            return Ok(());
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Reads a base into an empty store. Also returns the sum of its rows.
pub async fn import(
    file: &LiveDatabase,
    base: ImportBase,
    auth: AuthState,
    store: Store,
    progress: RowProgressCallback<'_>,
) -> anyhow::Result<(ClusterContent, u64)> {
    let imported = ImportedStateMetadata {
        revision: base.revision,
        compact_revision: base.compact_revision,
        // A lease that is missing here was revoked after the base, and a round deletes its keys.
        leases: file.leases()?.into_iter().collect(),
        // An alarm ends the attempt in the first round.
        alarms: Vec::new(),
        auth,
    };
    let mut rows = ImportBaseRowReader::new(file, base);
    let content = ClusterContent::of_rows(imported, || rows.read(), store, progress).await?;
    check_whole(content.state())?;
    Ok((content, rows.sum))
}

/// Fails if etcd's data has the marker or the label of a kind. A member's adapter refuses such a
/// state, but only after the commit, when etcd cannot serve any more. No round can add one, because
/// apply refuses a put of these keys.
pub fn check_whole(state: &MvccState) -> anyhow::Result<()> {
    ensure!(
        !state.is_split(),
        "etcd's database is only a part of a cluster that was split, and a member needs all of it: \
         restore a snapshot that `{TOOL} restore --merge --file` has made"
    );
    Ok(())
}

/// Adds a row to a sum of rows. These sums are the lower halves of those in the state hash.
pub fn add_to_sum(sum: u64, row: &Row) -> u64 {
    sum.wrapping_add(ContentHasher::of_row(row) as u64)
}

/// The first place after a row.
pub fn place_after(row: &Row) -> VersionId {
    VersionId {
        main: row.at.main,
        sub: row.at.sub.saturating_add(1),
    }
}

/// Reads the rows of a base from a file that has reached it.
pub struct ImportBaseRowReader<'a> {
    file: &'a LiveDatabase,
    base: ImportBase,
    /// `None` after the last row.
    next: Option<VersionId>,
    /// The sum of the rows so far.
    pub sum: u64,
}

impl<'a> ImportBaseRowReader<'a> {
    pub fn new(file: &'a LiveDatabase, base: ImportBase) -> ImportBaseRowReader<'a> {
        ImportBaseRowReader {
            file,
            base,
            next: Some(VersionId::default()),
            sum: 0,
        }
    }

    /// The next rows. Empty after the last one.
    pub fn read(&mut self) -> anyhow::Result<Vec<Row>> {
        let Some(from) = self.next else {
            return Ok(Vec::new());
        };
        let ImportBase {
            revision,
            compact_revision,
        } = self.base;
        let piece = self.file.rows(from)?;
        // A compaction may delete the tombstone of a key whose value was read already. That key
        // would return.
        ensure!(
            piece.compaction.revision == compact_revision && !piece.compaction.is_running,
            OVERTAKEN
        );
        let mut rows = piece.rows;
        let last = rows.last().filter(|row| row.at.main <= revision);
        self.next = last.filter(|_| !piece.is_last).map(place_after);
        rows.retain(|row| row.at.main <= revision);
        // Releases of etcd differ in whether a compaction keeps the tombstones of its own revision.
        let counts = |row: &&Row| !row.is_tombstone() || row.at.main > compact_revision;
        self.sum = rows.iter().filter(counts).fold(self.sum, add_to_sum);
        Ok(rows)
    }
}
