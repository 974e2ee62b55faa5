//! Reads an etcd database: a file that `etcdctl snapshot save` wrote, or the `member/snap/db` of a
//! stopped member.
//!
//! Two things in the file need interpretation:
//!
//! - etcd compacts in the background, so the file has two compaction revisions: the *scheduled* one
//!   and the *finished* one. The reader treats the scheduled compaction as done, because etcd
//!   already refuses reads below the scheduled revision. `etcdutl snapshot restore --bump-revision`
//!   relies on that behaviour of etcd, too.
//! - That `etcdutl` command raises the revision by writing an empty row, with neither key nor
//!   value, at the new revision. The reader returns this row as a version of the empty key, because
//!   etcd keeps it and hashes it.

use std::fs::{File, TryLockError};
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use bytes::Bytes;
use etcd_state::command::{AlarmKind, PasswordHash, convert};
use etcd_state::mvcc::{
    self, Alarm, AuthState, ImportedStateMetadata, Key, Member, Revision, Row, VersionId,
};
use proto::etcd::{AlarmMember, AlarmType};
use proto::mvccpb::KeyValue;

use crate::bolt::{BoltDatabase, BucketCursor, BucketItem};
use crate::buckets::*;
use crate::{EtcdFileError, RunningChecksum, SnapshotStamp, decode_lossless};

/// The newest minor release of etcd 3 whose files are known.
const MINOR_MAX: u64 = 7;
/// Limits on the rows and bytes that one call of `rows` returns.
const PIECE_ROWS: usize = 4096;
const PIECE_BYTES: usize = 4 << 20;
/// Size of the buffer for hashing the file, in bytes.
const HASHED_BYTES: usize = 1 << 20;

pub(crate) const OUT_OF_ORDER: EtcdFileError =
    EtcdFileError::Malformed("history (a revision is out of order)");

/// The last compaction of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastCompaction {
    /// -1 if there was none. etcd commits this revision before it deletes any row.
    pub revision: Revision,
    /// etcd is still deleting rows.
    pub is_running: bool,
}

/// A database that is being read.
pub struct DatabaseReader<F> {
    /// All of the state except its rows.
    pub imported: ImportedStateMetadata,
    /// The source of the file, if an adapter wrote it and no etcd has changed a key since.
    pub stamp: Option<SnapshotStamp>,
    /// The Raft index of the last log entry that etcd applied to this database.
    pub index: u64,
    database: BoltDatabase<F>,
    rows: BucketCursor,
    last: VersionId,
}

impl DatabaseReader<File> {
    /// Opens a file and locks it, so that etcd cannot change the file while it is read.
    pub fn open(path: &Path) -> Result<DatabaseReader<File>, EtcdFileError> {
        let file = File::open(path)?;
        match file.try_lock_shared() {
            Ok(()) => DatabaseReader::new(file),
            Err(TryLockError::WouldBlock) => Err(EtcdFileError::InUse),
            Err(TryLockError::Error(error)) => Err(error.into()),
        }
    }
}

impl<F: Read + Seek> DatabaseReader<F> {
    /// Reads everything but the rows.
    pub fn new(mut file: F) -> Result<DatabaseReader<F>, EtcdFileError> {
        check_sum(&mut file)?;
        let mut database = BoltDatabase::open(file)?;
        check_storage_version(&mut database)?;
        let compact_revision = compaction(&mut database)?.revision;
        let leases = all(&mut database, LEASE, lease)?;
        let alarms = alarms(&mut database)?;
        let auth = auth(&mut database)?;
        let index = match get(&mut database, META, CONSISTENT_INDEX)? {
            Some(value) => u64::from_be_bytes(
                *value
                    .first_chunk()
                    .ok_or(EtcdFileError::Malformed("consistent index"))?,
            ),
            None => 0,
        };
        let last = match database.bucket(KEY)? {
            Some(rows) => rows.last(&mut database)?,
            None => None,
        };
        let last = last
            .map(|item| place(&item.key).ok_or(EtcdFileError::Malformed("revision")))
            .transpose()?;
        let revision = last.map_or(1, |(at, _)| at.main).max(compact_revision);
        let rows = database.bucket(KEY)?.ok_or(EtcdFileError::NoDatabase)?;
        let imported = ImportedStateMetadata {
            revision,
            compact_revision,
            leases,
            alarms,
            auth,
        };
        let stamp =
            get(&mut database, META, STAMP)?.and_then(|value| SnapshotStamp::decode(&value));
        let stamp = stamp.filter(|stamp| stamp.revision == revision);
        Ok(DatabaseReader {
            imported,
            stamp,
            index,
            database,
            rows,
            last: VersionId::default(),
        })
    }

    /// The members of etcd's cluster, as of [`DatabaseReader::index`].
    pub fn members(&mut self) -> Result<Vec<Member>, EtcdFileError> {
        members(&mut self.database)
    }

    /// The next rows, in revision order. They may include rows that the last compaction made
    /// unreadable, but that etcd has not deleted yet. Empty at the end of the database.
    pub fn rows(&mut self) -> Result<Vec<Row>, EtcdFileError> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        while rows.len() < PIECE_ROWS
            && bytes < PIECE_BYTES
            && let Some(item) = self.rows.next(&mut self.database)?
        {
            bytes += item.value.len();
            let row = row_of(item, self.imported.compact_revision)?;
            if row.at <= self.last || row.at.main > self.imported.revision {
                return Err(OUT_OF_ORDER);
            }
            self.last = row.at;
            rows.push(row);
        }
        Ok(rows)
    }
}

/// Decodes an item of the bucket `key`.
pub(crate) fn row_of(item: BucketItem, compact_revision: Revision) -> Result<Row, EtcdFileError> {
    let (at, is_tombstone) = place(&item.key).ok_or(EtcdFileError::Malformed("revision"))?;
    if item.value.is_empty() && !is_tombstone && at.main <= compact_revision {
        // `etcdutl snapshot restore --bump-revision` wrote this empty row to raise the revision.
        return Ok(Row {
            at,
            key: Key::from(&b""[..]),
            value: Bytes::new(),
            create: at.main,
            version: 1,
            lease: 0,
        });
    }
    row(at, is_tombstone, item.value).ok_or(EtcdFileError::Malformed("version of a key"))
}

pub(crate) fn compaction<F: Read + Seek>(
    database: &mut BoltDatabase<F>,
) -> Result<LastCompaction, EtcdFileError> {
    let mut revision_of = |key: &[u8]| -> Result<Revision, EtcdFileError> {
        let Some(value) = get(database, META, key)? else {
            return Ok(-1);
        };
        let (at, _) = place(&value).ok_or(EtcdFileError::Malformed("compaction"))?;
        Ok(at.main)
    };
    let scheduled = revision_of(SCHEDULED_COMPACTION)?;
    let finished = revision_of(FINISHED_COMPACTION)?;
    Ok(LastCompaction {
        revision: scheduled.max(finished),
        // etcd does not resume a compaction to revision 0, which has nothing to delete.
        is_running: scheduled > finished.max(0),
    })
}

pub(crate) fn members<F: Read + Seek>(
    database: &mut BoltDatabase<F>,
) -> Result<Vec<Member>, EtcdFileError> {
    all(database, MEMBERS, |item| {
        member(&item.value).ok_or(EtcdFileError::Malformed("member"))
    })
}

pub(crate) fn alarms<F: Read + Seek>(
    database: &mut BoltDatabase<F>,
) -> Result<Vec<Alarm>, EtcdFileError> {
    all(database, ALARM, |item| {
        alarm(item.key).ok_or(EtcdFileError::Malformed("alarm"))
    })
}

pub(crate) fn check_storage_version<F: Read + Seek>(
    database: &mut BoltDatabase<F>,
) -> Result<(), EtcdFileError> {
    get(database, META, STORAGE_VERSION)?.map_or(Ok(()), |version| check_version(&version))
}

/// The value of a key. `None` if there is none.
fn get<F: Read + Seek>(
    database: &mut BoltDatabase<F>,
    bucket: &[u8],
    key: &[u8],
) -> Result<Option<Bytes>, EtcdFileError> {
    let Some(mut cursor) = database.bucket(bucket)? else {
        return Ok(None);
    };
    while let Some(item) = cursor.next(database)? {
        if item.key == key {
            return Ok(Some(item.value));
        }
    }
    Ok(None)
}

/// All items of a bucket, each decoded by `read`.
fn all<F: Read + Seek, T>(
    database: &mut BoltDatabase<F>,
    bucket: &[u8],
    read: fn(BucketItem) -> Result<T, EtcdFileError>,
) -> Result<Vec<T>, EtcdFileError> {
    let Some(mut cursor) = database.bucket(bucket)? else {
        return Ok(Vec::new());
    };
    std::iter::from_fn(|| cursor.next(database).transpose())
        .map(|item| read(item?))
        .collect()
}

pub(crate) fn auth<F: Read + Seek>(
    database: &mut BoltDatabase<F>,
) -> Result<AuthState, EtcdFileError> {
    let is_enabled = get(database, AUTH, AUTH_ENABLED)?.is_some_and(|enabled| enabled[..] == [1]);
    let revision = match get(database, AUTH, AUTH_REVISION)? {
        Some(value) => u64::from_be_bytes(
            *value
                .first_chunk()
                .ok_or(EtcdFileError::Malformed("auth revision"))?,
        ),
        None => 0,
    };
    let users = all(database, AUTH_USERS, |item| {
        user(item).ok_or(EtcdFileError::Malformed("user"))
    })?;
    let roles = all(database, AUTH_ROLES, |item| {
        role(item).ok_or(EtcdFileError::Malformed("role"))
    })?;
    Ok(AuthState::new(is_enabled, revision.max(1), users, roles))
}

/// Checks the checksum at the end of the file, if it has one.
fn check_sum(file: &mut (impl Read + Seek)) -> Result<(), EtcdFileError> {
    let length = file.seek(SeekFrom::End(0))?;
    let Some((mut hash, hash_bytes)) = RunningChecksum::in_file_of(length) else {
        return Ok(());
    };
    file.seek(SeekFrom::Start(0))?;
    let mut piece = vec![0; HASHED_BYTES];
    let mut left = length - hash_bytes as u64;
    while left > 0 {
        let part = &mut piece[..left.min(HASHED_BYTES as u64) as usize];
        file.read_exact(part)?;
        hash.update(part);
        left -= part.len() as u64;
    }
    let expected = &mut piece[..hash_bytes];
    file.read_exact(expected)?;
    if hash.matches(expected) {
        Ok(())
    } else {
        Err(EtcdFileError::Checksum)
    }
}

fn check_version(version: &[u8]) -> Result<(), EtcdFileError> {
    let malformed = EtcdFileError::Malformed("version of etcd");
    let Ok(text) = std::str::from_utf8(version) else {
        return Err(malformed);
    };
    let mut parts = text.split('.').map(|part| part.parse::<u64>());
    match (parts.next(), parts.next()) {
        (Some(Ok(3)), Some(Ok(minor))) if minor <= MINOR_MAX => Ok(()),
        (Some(Ok(_)), Some(Ok(_))) => Err(EtcdFileError::Newer(text.to_owned())),
        _ => Err(malformed),
    }
}

/// Decodes a key of the bucket `key`, which holds the rows. Returns the row's place (main and sub
/// revision), and whether the row is a tombstone.
fn place(key: &[u8]) -> Option<(VersionId, bool)> {
    let (main, rest) = key.split_first_chunk()?;
    let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let main = Revision::from_be_bytes(*main);
    let at = VersionId {
        main,
        sub: u64::from_be_bytes(*sub).try_into().ok()?,
    };
    (main >= 0 && (mark.is_empty() || mark == b"t")).then_some((at, !mark.is_empty()))
}

fn row(at: VersionId, is_tombstone: bool, value: Bytes) -> Option<Row> {
    let KeyValue {
        key,
        create_revision: create,
        mod_revision,
        version,
        value,
        lease,
    } = decode_lossless(value)?;
    let is_whole = if is_tombstone {
        (create, mod_revision, version, lease, value.len()) == (0, 0, 0, 0, 0)
    } else {
        mod_revision == at.main && (1..=at.main).contains(&create) && version > 0
    };
    (is_whole && !key.is_empty()).then(|| Row {
        at,
        key: Key::from(&key[..]),
        value,
        create,
        version,
        lease,
    })
}

/// The id and the TTL of a lease.
pub(crate) fn lease(item: BucketItem) -> Result<(i64, i64), EtcdFileError> {
    match decode_lossless::<StoredLease>(item.value) {
        Some(StoredLease { id, ttl, .. }) if item.key[..] == id.to_be_bytes() => Ok((id, ttl)),
        _ => Err(EtcdFileError::Malformed("lease")),
    }
}

fn user(item: BucketItem) -> Option<(String, mvcc::User)> {
    let StoredUser {
        name,
        password,
        roles,
        options,
    } = decode_lossless(item.value)?;
    let has_password = !options.is_some_and(|options| options.no_password);
    let user = mvcc::User {
        password: has_password.then_some(PasswordHash(password)),
        roles: roles.into_iter().collect(),
    };
    (item.key == name.as_bytes()).then_some((name, user))
}

fn role(item: BucketItem) -> Option<(String, mvcc::Role)> {
    let StoredRole { name, permissions } = decode_lossless(item.value)?;
    let permissions = permissions
        .into_iter()
        .map(convert::permission_of)
        .collect::<Option<_>>()?;
    (item.key == name.as_bytes()).then(|| (name, mvcc::Role::new(permissions)))
}

fn member(json: &[u8]) -> Option<Member> {
    let record: serde_json::Value = serde_json::from_slice(json).ok()?;
    // etcd leaves out the fields that are empty or false.
    let urls = |field: &str| -> Option<Vec<String>> {
        record[field]
            .as_array()
            .into_iter()
            .flatten()
            .map(|url| url.as_str().map(String::from))
            .collect()
    };
    Some(Member {
        id: record["id"].as_u64()?,
        name: record["name"].as_str().unwrap_or_default().to_owned(),
        peer_urls: urls("peerURLs")?,
        client_urls: urls("clientURLs")?,
        learner: record["isLearner"].as_bool().unwrap_or(false),
        ..Member::default()
    })
}

fn alarm(key: Bytes) -> Option<Alarm> {
    let AlarmMember {
        member_id: member,
        alarm,
    } = decode_lossless(key)?;
    let kind = match AlarmType::try_from(alarm).ok()? {
        AlarmType::Nospace => AlarmKind::NoSpace,
        AlarmType::Corrupt => AlarmKind::Corrupt,
        AlarmType::None => return None,
    };
    Some(Alarm { kind, member })
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use etcd_state::command::{AccessType, Permission};
    use etcd_state::mvcc::{MvccState, StateRestorer};

    use super::*;
    use crate::DatabaseWriter;
    use crate::bolt::{self, BucketItems};

    fn read(file: &[u8]) -> Result<ImportedStateMetadata, EtcdFileError> {
        DatabaseReader::new(Cursor::new(file)).map(|reader| reader.imported)
    }

    #[test]
    fn a_snapshot_that_was_changed_or_cut_is_refused() {
        for (checksum, checksum_bytes) in [
            (RunningChecksum::sha256(), 32),
            (RunningChecksum::crc32c(), 4),
        ] {
            let mut file = Vec::new();
            let writer = DatabaseWriter::new(
                &MvccState::new(1),
                2,
                None,
                std::iter::empty(),
                checksum,
                &mut file,
            );
            writer.finish(&mut file).unwrap();
            assert_eq!(read(&file).unwrap().revision, 1);
            assert!(matches!(
                read(&file[..file.len() - 4096 - checksum_bytes]),
                Err(EtcdFileError::Short { .. })
            ));
            file[5000] ^= 1;
            assert!(matches!(read(&file), Err(EtcdFileError::Checksum)));
        }
    }

    /// etcd 3.6 refuses a storage version or a cluster version above its own.
    #[test]
    fn a_written_database_names_no_version_that_an_older_etcd_refuses() {
        let mut file = Vec::new();
        DatabaseWriter::new(
            &MvccState::new(1),
            2,
            None,
            std::iter::empty(),
            RunningChecksum::sha256(),
            &mut file,
        )
        .finish(&mut file)
        .unwrap();
        let mut database = BoltDatabase::open(Cursor::new(file)).unwrap();
        assert_eq!(
            get(&mut database, META, STORAGE_VERSION).unwrap().unwrap(),
            "3.6.0"
        );
        assert_eq!(
            get(&mut database, CLUSTER, b"clusterVersion").unwrap(),
            None
        );
    }

    #[test]
    fn a_stamp_counts_only_at_its_own_revision() {
        for (revision, is_valid) in [(1, true), (7, false)] {
            let stamp = SnapshotStamp {
                key: 2,
                lineage: 3,
                generation: 4,
                position: 5,
                revision,
            };
            let mut file = Vec::new();
            DatabaseWriter::new(
                &MvccState::new(1),
                2,
                Some(stamp),
                std::iter::empty(),
                RunningChecksum::sha256(),
                &mut file,
            )
            .finish(&mut file)
            .unwrap();
            assert_eq!(
                DatabaseReader::new(Cursor::new(file)).unwrap().stamp,
                is_valid.then_some(stamp)
            );
        }
    }

    #[test]
    fn members_are_read_as_they_were_written() {
        let urls = |url: &str| vec![url.to_owned()];
        let peer_urls = urls("http://a:2380");
        let client_urls = urls("http://a:2379");
        let member = Member {
            id: u64::MAX,
            name: "a".into(),
            peer_urls,
            client_urls,
            ..Member::default()
        };
        let mut state = MvccState::new(1);
        let mut file = Vec::new();
        state.keep_members([member.clone()]);
        DatabaseWriter::new(
            &state,
            2,
            None,
            std::iter::empty(),
            RunningChecksum::sha256(),
            &mut file,
        )
        .finish(&mut file)
        .unwrap();
        assert_eq!(
            DatabaseReader::new(Cursor::new(file))
                .unwrap()
                .members()
                .unwrap(),
            [member]
        );
    }

    /// A database with these values in `meta`.
    fn database(meta: &[(&[u8], &[u8])]) -> Vec<u8> {
        let item = |(key, value): (&[u8], &[u8])| (key.to_vec(), value.to_vec());
        let mut next = bolt::FIRST;
        let mut end = Vec::new();
        let mut bucket = |name: &[u8], items: BucketItems| {
            (name.to_vec(), bolt::bucket(&items, &mut next, &mut end))
        };
        let meta = meta.iter().copied().map(item).collect();
        let buckets = vec![bucket(KEY, BucketItems::new()), bucket(META, meta)];
        let first = bolt::root(&buckets, &mut next, &mut end);
        [first, end].concat()
    }

    #[test]
    fn a_database_of_a_newer_etcd_is_refused() {
        assert!(matches!(
            read(&database(&[(STORAGE_VERSION, b"3.8.0")])),
            Err(EtcdFileError::Newer(_))
        ));
    }

    #[test]
    fn users_and_roles_are_read_as_they_were_written() {
        let permission = |access, key: &'static str| Permission {
            access,
            key: key.into(),
            range_end: "z".into(),
        };
        let role = mvcc::Role::new(vec![
            permission(AccessType::Read, "a"),
            permission(AccessType::ReadWrite, "b"),
        ]);
        let user = |password: Option<&str>, roles: &[&str]| mvcc::User {
            password: password.map(|hash| PasswordHash(hash.into())),
            roles: roles.iter().copied().map(String::from).collect(),
        };
        let users = [
            ("alice", user(Some("$2a$10$"), &["r"])),
            ("root", user(None, &["root", "r"])),
        ];
        let users = users.map(|(name, user)| (name.to_owned(), user));
        let auth = AuthState::new(true, 7, users, [("r".to_owned(), role)]);
        let imported = ImportedStateMetadata {
            revision: 1,
            compact_revision: -1,
            leases: Vec::new(),
            alarms: Vec::new(),
            auth: auth.clone(),
        };
        let state = StateRestorer::import(imported).finish().unwrap();
        let mut file = Vec::new();
        DatabaseWriter::new(
            &state,
            2,
            None,
            std::iter::empty(),
            RunningChecksum::sha256(),
            &mut file,
        )
        .finish(&mut file)
        .unwrap();
        let found = read(&file).unwrap().auth;
        assert!(found.is_enabled());
        assert_eq!(
            (found.revision(), found.users(), found.roles()),
            (7, auth.users(), auth.roles())
        );
    }

    #[test]
    fn a_scheduled_compaction_counts_as_done() {
        let revision = |n: u8| [&[0, 0, 0, 0, 0, 0, 0, n, b'_'][..], &[0; 8]].concat();
        let finished = revision(7);
        let scheduled = revision(9);
        let file = database(&[
            (FINISHED_COMPACTION, &finished),
            (SCHEDULED_COMPACTION, &scheduled),
        ]);
        let imported = read(&file).unwrap();
        assert_eq!((imported.compact_revision, imported.revision), (9, 9));
    }
}
