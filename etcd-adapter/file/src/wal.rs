//! Reads the entries that a stopped member has in its log (`member/wal`) but not yet in its
//! database. Such entries exist because etcd writes its changes to the database only every 100 ms,
//! or less often if so configured.
//!
//! ```text
//! segment = records, then zeros
//! record  = length:7, 0x80 | length of the padding:1, the protobuf message `walpb.Record`, padding
//! ```
//!
//! Each record has a running CRC-32C, which covers the data of this record and all earlier records,
//! across segments. A crash may tear the last record. A torn record was never synced, so the reader
//! ignores it.
//!
//! The reader returns all entries up to the end of the log, also those after the last recorded
//! commit index, because that index lags behind the writes that etcd has acknowledged. This is what
//! the member would commit if it became the leader. So the member whose log has the highest
//! [`LogEnd`] among a majority has every acknowledged write.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use bytes::Bytes;
use etcd_state::command::wire::FieldReader;
use etcd_state::command::{AlarmAction, AlarmKind, Command, convert};
use prost::Message;
use proto::etcd::alarm_request::AlarmAction as WireAction;
use proto::etcd::*;

use crate::{DatabaseReader, EtcdFileError, decode_lossless};

/// Limit, in bytes, on the entries that the reader buffers until the log records them as committed.
/// A valid log stays below it, because etcd has at most 512 messages of 1 MiB in flight.
const WAITING_BYTES_MAX: usize = 1 << 30;
/// Size of a disk sector. A segment is preallocated with zeros, and a disk writes each sector
/// completely or not at all. So a torn record has a sector that is still all zeros.
const SECTOR_BYTES: usize = 512;

/// etcd's minimum lease TTL with the default timeouts, in seconds. The log holds the TTL that the
/// client asked for, and etcd raises it to the minimum only when it applies the grant. So the
/// reader must raise it, too.
const TTL_MIN: i64 = 2;

/// Kinds of records.
mod kind {
    pub const METADATA: i64 = 1;
    pub const ENTRY: i64 = 2;
    pub const STATE: i64 = 3;
    pub const CRC: i64 = 4;
    pub const SNAPSHOT: i64 = 5;
}

/// `walpb.Record`
#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

/// `etcdserverpb.Metadata`
#[derive(Clone, Copy, PartialEq, Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member: u64,
}

/// `raftpb.HardState`
#[derive(Clone, Copy, PartialEq, Message)]
struct HardState {
    #[prost(uint64, tag = "3")]
    commit: u64,
}

/// `raftpb.Entry`
#[derive(Clone, PartialEq, Message)]
struct Entry {
    /// 0 for requests. The other kinds change the membership.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// `walpb.Snapshot`
#[derive(Clone, Copy, PartialEq, Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
}

/// The Raft term and index of the last entry in a member's log. As in a Raft election, the term is
/// compared first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    pub term: u64,
    pub index: u64,
}

/// The commands that a member has in its log but has not yet written to its database. Entries
/// without an effect on the data are skipped.
pub struct UnappliedWalTail<R> {
    segments: VecDeque<Segment<R>>,
    crc: u32,
    /// Index of the last entry that was taken from `waiting`. Initially, the index of the last
    /// entry that the database has applied.
    last: u64,
    /// The term of the entry `last`, once the log has shown it.
    last_term: Option<u64>,
    /// The entries after `last` that have been read from the log. They wait until the log records
    /// them as committed, or ends, because a later record may replace them.
    waiting: VecDeque<Entry>,
    waiting_bytes: usize,
    committed: u64,
    /// Whether authentication is enabled. If so, the reader fails on any command, because it cannot
    /// know the command's outcome: etcd checks permissions when it applies an entry, and the log
    /// does not record refusals.
    has_auth: bool,
    /// Whether an entry that was taken changes the membership. The database's member list is then
    /// out of date.
    pub changes_members: bool,
    /// The id of the member that wrote the log, once the log has shown it.
    pub member: Option<u64>,
}

struct Segment<R> {
    name: String,
    file: R,
    bytes: u64,
    at: u64,
}

impl UnappliedWalTail<BufReader<File>> {
    /// Opens the log that belongs to a database. `dir` is the directory `member/wal`, or the
    /// directory that etcd's `--wal-dir` names.
    pub fn open<F>(dir: &Path, database: &DatabaseReader<F>) -> Result<Self, EtcdFileError> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if let Some(first) = first_index(&name) {
                names.push((name, first));
            }
        }
        if names.is_empty() {
            return Err(EtcdFileError::NoLog);
        }
        // Sorting by name gives log order, because names begin with a fixed-width sequence number.
        names.sort();
        // Begin with the segment that has the database's last entry, because that entry shows the
        // term.
        let from = names
            .iter()
            .rposition(|(_, first)| *first <= database.index)
            .unwrap_or(0);
        let segment = |(name, _): (String, u64)| -> io::Result<_> {
            let file = File::open(dir.join(&name))?;
            Ok((name, file.metadata()?.len(), BufReader::new(file)))
        };
        let segments = names
            .drain(from..)
            .map(segment)
            .collect::<Result<Vec<_>, _>>()?;
        let has_auth = database.imported.auth.is_enabled();
        Ok(UnappliedWalTail {
            has_auth,
            ..UnappliedWalTail::new(segments, database.index)
        })
    }
}

/// The index of the first entry of a segment, from a name like
/// `0000000000000001-00000000000030d4.wal`.
fn first_index(name: &str) -> Option<u64> {
    let (number, first) = name.strip_suffix(".wal")?.split_once('-')?;
    u64::from_str_radix(number, 16).ok()?;
    u64::from_str_radix(first, 16).ok()
}

impl<R: Read> UnappliedWalTail<R> {
    /// Creates a reader that begins after the entry `index`. Each segment is given as its name,
    /// length and content.
    pub(crate) fn new(segments: Vec<(String, u64, R)>, index: u64) -> UnappliedWalTail<R> {
        let segments = segments
            .into_iter()
            .map(|(name, bytes, file)| Segment {
                name,
                file,
                bytes,
                at: 0,
            })
            .collect();
        let crc = 0;
        let waiting = VecDeque::new();
        UnappliedWalTail {
            segments,
            crc,
            last: index,
            last_term: None,
            waiting,
            waiting_bytes: 0,
            committed: 0,
            has_auth: false,
            changes_members: false,
            member: None,
        }
    }

    fn command(&mut self) -> Result<Option<Command>, EtcdFileError> {
        loop {
            while let Some(entry) = self
                .waiting
                .pop_front_if(|entry| entry.index <= self.committed)
            {
                (self.last, self.last_term) = (entry.index, Some(entry.term));
                self.waiting_bytes -= entry.data.len();
                self.changes_members |= entry.kind != 0;
                if entry.kind == 0
                    && let Some(command) = command(entry.data)?
                {
                    return if self.has_auth {
                        Err(EtcdFileError::AuthInLog)
                    } else {
                        Ok(Some(command))
                    };
                }
            }
            match self.record()? {
                Some(record) => self.add_record(record)?,
                // The commit index is beyond the end of the log. This happens if the member
                // received a newer database from its leader, but stopped before it switched to that
                // database.
                None if self.committed >= self.end() => {
                    return Err(EtcdFileError::Gap {
                        from: self.end(),
                        to: self.committed,
                    });
                }
                None if self.waiting.is_empty() => return Ok(None),
                None => self.committed = self.end() - 1,
            }
        }
    }

    /// Where the log ends. Call this after the iterator has returned its last command.
    pub fn log_end(&self) -> LogEnd {
        LogEnd {
            term: self.last_term.unwrap_or(0),
            index: self.last,
        }
    }

    /// The index that the next entry in the log should have: the one after the waiting entries.
    fn end(&self) -> u64 {
        self.last.saturating_add(1 + self.waiting.len() as u64)
    }

    /// The term of the entry `last`, or of a waiting entry.
    fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.last {
            return self.last_term;
        }
        self.waiting
            .iter()
            .find(|entry| entry.index == index)
            .map(|entry| entry.term)
    }

    fn add_record(&mut self, record: Record) -> Result<(), EtcdFileError> {
        match record.kind {
            kind::ENTRY => {
                let entry = Entry::decode(record.data)
                    .map_err(|_| EtcdFileError::Malformed("log entry"))?;
                // An entry replaces the entries that a former leader wrote at the same index and
                // after it.
                while let Some(old) = self.waiting.pop_back_if(|old| old.index >= entry.index) {
                    self.waiting_bytes -= old.data.len();
                }
                if entry.index > self.end() {
                    return Err(EtcdFileError::Gap {
                        from: self.end(),
                        to: entry.index - 1,
                    });
                }
                if entry.index == self.last {
                    self.last_term = Some(entry.term);
                } else if entry.index == self.end() {
                    self.waiting_bytes += entry.data.len();
                    self.waiting.push_back(entry);
                }
                if self.waiting_bytes > WAITING_BYTES_MAX {
                    return Err(EtcdFileError::Malformed(
                        "log (too many uncommitted entries)",
                    ));
                }
            }
            kind::METADATA => {
                self.member = Metadata::decode(record.data)
                    .ok()
                    .map(|metadata| metadata.member)
            }
            kind::STATE => {
                let state = HardState::decode(record.data)
                    .map_err(|_| EtcdFileError::Malformed("Raft state"))?;
                self.committed = state.commit.max(self.committed);
            }
            kind::SNAPSHOT => {
                let snapshot = Snapshot::decode(record.data)
                    .map_err(|_| EtcdFileError::Malformed("snapshot record"))?;
                // A snapshot from the leader replaces the whole log if the log has another entry at
                // the snapshot's index. The entries after that index then belong to a history that
                // the cluster has given up.
                if self
                    .term_at(snapshot.index)
                    .is_some_and(|term| term != snapshot.term)
                {
                    self.waiting.clear();
                    self.waiting_bytes = 0;
                }
                if snapshot.index == self.last {
                    self.last_term = Some(snapshot.term);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The next record. `None` at the end of the log.
    fn record(&mut self) -> Result<Option<Record>, EtcdFileError> {
        loop {
            let is_last = self.segments.len() == 1;
            let Some(segment) = self.segments.front_mut() else {
                return Ok(None);
            };
            let offset = segment.at;
            match segment.record(&mut self.crc)? {
                NextRecord::Record(record) => return Ok(Some(record)),
                NextRecord::Bad { why, is_torn } if !(is_torn && is_last) => {
                    return Err(EtcdFileError::Log {
                        file: segment.name.clone(),
                        offset,
                        why,
                    });
                }
                NextRecord::Bad { .. } | NextRecord::End => drop(self.segments.pop_front()),
            }
        }
    }
}

impl<R: Read> Iterator for UnappliedWalTail<R> {
    type Item = Result<Command, EtcdFileError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.command().transpose()
    }
}

enum NextRecord {
    Record(Record),
    End,
    /// A record that cannot be read. `is_torn` is set if the record looks like a write that a crash
    /// interrupted.
    Bad {
        why: &'static str,
        is_torn: bool,
    },
}

impl<R: Read> Segment<R> {
    fn record(&mut self, crc: &mut u32) -> io::Result<NextRecord> {
        let mut head = [0; 8];
        let left = self.bytes - self.at;
        if left >= 8 {
            self.file.read_exact(&mut head)?;
        }
        let head = u64::from_le_bytes(head);
        if head == 0 {
            return Ok(NextRecord::End);
        }
        let padding = if head >> 63 == 1 { head >> 56 & 7 } else { 0 };
        let length = head & (u64::MAX >> 8);
        if length + padding > left - 8 {
            // This is damage, not a torn write. A crash cannot leave half a length field, because
            // the field lies within one sector. Nor can a crash leave the file too short, because
            // segments are preallocated.
            return Ok(NextRecord::Bad {
                why: "a record is longer than the file",
                is_torn: false,
            });
        }
        let mut bytes = vec![0; (length + padding) as usize];
        self.file.read_exact(&mut bytes)?;
        let bytes = Bytes::from(bytes);
        let bad = |why| {
            Ok(NextRecord::Bad {
                why,
                is_torn: is_torn(&bytes, self.at + 8),
            })
        };
        let Ok(record) = Record::decode(bytes.slice(..length as usize)) else {
            return bad("a record is malformed");
        };
        // The first record of a segment repeats the final checksum of the previous segment. If
        // reading began with this segment, `crc` is still 0 and there is nothing to compare, so the
        // record's checksum is accepted.
        let begins = record.kind == kind::CRC;
        let expected = if begins {
            *crc
        } else {
            crc32c::crc32c_append(*crc, &record.data)
        };
        if record.crc != expected && !(begins && *crc == 0) {
            return bad("a checksum is wrong");
        }
        *crc = record.crc;
        self.at += 8 + length + padding;
        Ok(NextRecord::Record(record))
    }
}

/// Whether an unreadable record looks like a write that a crash interrupted. Splits the record at
/// the boundaries of disk sectors: a part that is all zeros counts as never written. `offset` is
/// where the record begins in its file.
fn is_torn(record: &[u8], offset: u64) -> bool {
    let first = SECTOR_BYTES - offset as usize % SECTOR_BYTES;
    let (first, rest) = record.split_at(first.min(record.len()));
    let mut sectors = rest.chunks(SECTOR_BYTES).chain([first]);
    sectors.any(|sector| !sector.is_empty() && sector.iter().all(|byte| *byte == 0))
}

/// The command of a request in the log (`InternalRaftRequest`). `None` if the request changes no
/// data, for example if it concerns only members or cluster versions.
pub(crate) fn command(request: Bytes) -> Result<Option<Command>, EtcdFileError> {
    let mut fields = FieldReader::new(request);
    let mut command = None;
    while fields.left() > 0 {
        let malformed = |_| EtcdFileError::Malformed("request in its log");
        let tag = fields.uint().map_err(malformed)?;
        if tag & 7 == 0 {
            // The request's id, which is not needed.
            fields.uint().map_err(malformed)?;
            continue;
        }
        let body = fields.bytes().map_err(malformed)?;
        match tag >> 3 {
            // A request of the v2 API, which etcd uses until 3.6 to record member information.
            // Field 2 appears in two cases: an `InternalRaftRequest` wraps the v2 request in it, or
            // the entry is a bare v2 request, which has a field 2 of its own.
            2 => return Ok(None),
            4 => command = Some(Command::Put(convert::put(request_of(body)?))),
            5 => {
                command = Some(Command::DeleteRange(convert::delete_range(request_of(
                    body,
                )?)))
            }
            6 => command = Some(Command::Txn(convert::txn(request_of(body)?))),
            7 => {
                let CompactionRequest { revision, .. } = request_of(body)?;
                command = Some(Command::Compact { revision });
            }
            8 => {
                let LeaseGrantRequest { id, ttl } = request_of(body)?;
                command = Some(Command::LeaseGrant {
                    id,
                    ttl: ttl.max(TTL_MIN),
                });
            }
            9 => {
                let LeaseRevokeRequest { id } = request_of(body)?;
                command = Some(Command::LeaseRevoke { id });
            }
            10 => command = alarm(request_of(body)?),
            1000 | 1011 | 1100 | 1101 | 1103..=1105 | 1200 | 1201 | 1203 | 1204 => {
                return Err(EtcdFileError::AuthInLog);
            }
            // Ignored: ranges, remaining TTLs, the header, logins, reads of users and roles, and
            // cluster versions.
            3 | 11 | 100 | 1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1300..=1302 | 9900 => {}
            unknown => return Err(EtcdFileError::UnknownRequest(unknown)),
        }
    }
    Ok(command)
}

fn request_of<M: Message + Default>(body: Bytes) -> Result<M, EtcdFileError> {
    decode_lossless(body).ok_or(EtcdFileError::UnknownFields)
}

fn alarm(request: AlarmRequest) -> Option<Command> {
    let action = match WireAction::try_from(request.action).ok()? {
        WireAction::Get => return None,
        WireAction::Activate => AlarmAction::Activate,
        WireAction::Deactivate => AlarmAction::Deactivate,
    };
    let kind = match AlarmType::try_from(request.alarm).ok()? {
        AlarmType::None => return None,
        AlarmType::Nospace => AlarmKind::NoSpace,
        AlarmType::Corrupt => AlarmKind::Corrupt,
    };
    Some(Command::Alarm {
        action,
        member: request.member_id,
        kind,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A segment with these records.
    fn segment(records: impl IntoIterator<Item = (i64, Vec<u8>)>) -> Vec<u8> {
        let mut out = Vec::new();
        let mut crc = 0;
        for (kind, data) in records {
            crc = crc32c::crc32c_append(crc, &data);
            let record = Record {
                kind,
                crc,
                data: data.into(),
            }
            .encode_to_vec();
            let padding = (8 - record.len() % 8) % 8;
            let more = if padding > 0 {
                (0x80 | padding as u64) << 56
            } else {
                0
            };
            out.extend((record.len() as u64 | more).to_le_bytes());
            out.extend(record);
            out.resize(out.len() + padding, 0);
        }
        out
    }

    /// An entry of term 1 that compacts at `revision`.
    fn entry(index: u64, revision: i64) -> (i64, Vec<u8>) {
        entry_in(1, index, revision)
    }

    fn entry_in(term: u64, index: u64, revision: i64) -> (i64, Vec<u8>) {
        let request = CompactionRequest {
            revision,
            physical: false,
        }
        .encode_to_vec();
        let data = [&[7 << 3 | 2, request.len() as u8][..], &request]
            .concat()
            .into();
        (
            kind::ENTRY,
            Entry {
                kind: 0,
                term,
                index,
                data,
            }
            .encode_to_vec(),
        )
    }

    fn commit(commit: u64) -> (i64, Vec<u8>) {
        (kind::STATE, HardState { commit }.encode_to_vec())
    }

    /// The revisions of all compactions after the entry `index`, and the end of the log.
    fn read(log: &[u8], index: u64) -> Result<(Vec<i64>, LogEnd), EtcdFileError> {
        let mut tail =
            UnappliedWalTail::new(vec![("log".to_owned(), log.len() as u64, log)], index);
        let mut revisions = Vec::new();
        for command in &mut tail {
            let Command::Compact { revision } = command? else {
                panic!("no compaction")
            };
            revisions.push(revision);
        }
        Ok((revisions, tail.log_end()))
    }

    /// etcd acknowledges a write before any member has recorded it as committed.
    #[test]
    fn entries_after_the_commit_index_are_returned() {
        let log = segment([entry(1, 10), entry(2, 20), commit(1), entry_in(4, 3, 30)]);
        let end = LogEnd { term: 4, index: 3 };
        assert_eq!(read(&log, 0).unwrap(), (vec![10, 20, 30], end));
        assert_eq!(
            read(&log, 3).unwrap(),
            (vec![], end),
            "the database has all entries"
        );
    }

    #[test]
    fn a_change_of_members_that_the_database_lacks_is_noted() {
        let change = (
            kind::ENTRY,
            Entry {
                kind: 1,
                term: 1,
                index: 2,
                data: Bytes::new(),
            }
            .encode_to_vec(),
        );
        let log = segment([entry(1, 10), change]);
        for (index, is_noted) in [(1, true), (2, false)] {
            let mut tail =
                UnappliedWalTail::new(vec![("log".to_owned(), log.len() as u64, &log[..])], index);
            assert!(tail.next().is_none());
            assert_eq!(tail.changes_members, is_noted);
        }
    }

    #[test]
    fn an_entry_replaces_the_log_suffix_of_a_former_leader() {
        let log = segment([entry(1, 10), entry(2, 20), entry(3, 30), entry_in(2, 2, 21)]);
        assert_eq!(
            read(&log, 0).unwrap(),
            (vec![10, 21], LogEnd { term: 2, index: 2 })
        );
    }

    #[test]
    fn a_snapshot_replaces_a_log_that_differs_from_it() {
        let log = |term| {
            let snapshot = (kind::SNAPSHOT, Snapshot { index: 2, term }.encode_to_vec());
            segment([
                entry(1, 10),
                entry(2, 20),
                entry(3, 30),
                snapshot,
                commit(2),
            ])
        };
        assert_eq!(
            read(&log(2), 2).unwrap(),
            (vec![], LogEnd { term: 2, index: 2 })
        );
        assert_eq!(
            read(&log(1), 2).unwrap(),
            (vec![30], LogEnd { term: 1, index: 3 })
        );
    }

    #[test]
    fn with_authentication_the_database_must_hold_every_change() {
        let log = segment([entry(1, 10), entry(2, 20), commit(1)]);
        let first_after = |index| {
            let segments = vec![("log".to_owned(), log.len() as u64, &log[..])];
            UnappliedWalTail {
                has_auth: true,
                ..UnappliedWalTail::new(segments, index)
            }
            .next()
        };
        assert!(first_after(2).is_none());
        assert!(matches!(
            first_after(1),
            Some(Err(EtcdFileError::AuthInLog))
        ));
    }

    #[test]
    fn a_torn_end_is_ignored_and_damage_is_refused() {
        let mut log = segment([commit(0), entry(1, 10), (1, vec![7; 2000])]);
        let end = log.len();
        log[end - 1000..].fill(0);
        assert_eq!(read(&log, 0).unwrap().0, [10]);
        let entry = segment([commit(0)]).len();
        for damaged in [entry + 5, entry + 15] {
            log[damaged] ^= 1;
            assert!(
                matches!(read(&log, 0), Err(EtcdFileError::Log { .. })),
                "byte {damaged}"
            );
            log[damaged] ^= 1;
        }
    }

    #[test]
    fn entries_that_are_missing_are_named() {
        let gap = |log: Vec<u8>| match read(&log, 0) {
            Err(EtcdFileError::Gap { from, to }) => (from, to),
            other => panic!("{other:?}"),
        };
        assert_eq!(gap(segment([entry(5, 50)])), (1, 4));
        assert_eq!(gap(segment([entry(1, 10), commit(3)])), (2, 3));
    }

    #[test]
    fn a_request_that_this_program_does_not_know_is_refused() {
        let of = |bytes: &'static [u8]| command(Bytes::from_static(bytes));
        assert!(matches!(
            of(&[12 << 3 | 2, 0]),
            Err(EtcdFileError::UnknownRequest(12))
        ));
        // A put with a field 15.
        assert!(matches!(
            of(&[4 << 3 | 2, 2, 15 << 3, 1]),
            Err(EtcdFileError::UnknownFields)
        ));
        assert!(matches!(of(&[11 << 3 | 2, 0]), Ok(None)));
    }
}
