//! Entry points for fuzzing the on-disk format: arbitrary bytes serve as a log's segments. A node
//! does not use this module; `chaos/fuzz/` and `tests/fuzz/` call it.
//!
//! Opening, reading, verifying and dumping must terminate without a panic on any input. A log that
//! opens once must reopen with the same state.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use super::format::{
    BLOCK, DATA_START, ENTRY_RECORD_BYTES, FRAME_HEADER_BYTES, FRAME_MAGIC, FrameHeader, FrameKind,
    SealIndex, SegmentHeader, TRAILER_BYTES, decode_table, decode_trailer, decode_versions,
    encode_trailer, file_name, get_u32, get_u64, reseal,
};
use super::types::{
    EntryKind, EntryStamp, Error, LogEntry, LogId, LogOptions, OwnerIds, ReplicatedStateRecord,
    Vote,
};
use super::{Log, LogWriter, OpenedLog, WriterStep, open};
use crate::disk::Fs;
use crate::disk::fault::FaultDisk;
use crate::inspect::{dump, verify};

const DIR: &str = "/disk/log";
const IDS: OwnerIds = OwnerIds {
    cluster: 5,
    node: 6,
    group: 7,
};
/// Bytes of one segment in an input.
const SEGMENT_BYTES: usize = 32 << 10;
const SEGMENTS_MAX: usize = 4;
/// [`formats`] decodes its input as a frame at this offset of a segment. A header is valid only if
/// the offsets that it refers to are at most its own offset, so a large value makes more inputs
/// valid.
const OFFSET: u64 = 1 << 30;
/// A flag in the first byte of an input: recompute all checksums, so that the fuzzer also reaches
/// the code that runs only on valid checksums.
const RESEAL: u8 = 1;

/// Runs every decoder of the format on the same bytes.
pub fn formats(data: &[u8]) -> &'static str {
    let mut bytes = data.to_vec();
    if bytes.len() >= FRAME_HEADER_BYTES {
        reseal_frame(&mut bytes, 0, 1, OFFSET);
    }
    let header = FrameHeader::decode(&bytes, &IDS, 1, OFFSET);
    if let Some(header) = &header {
        let mut again = vec![0; FRAME_HEADER_BYTES];
        header.encode(&IDS, &mut again);
        assert_eq!(
            FrameHeader::decode(&again, &IDS, 1, OFFSET).as_ref(),
            Some(header),
            "the header changed in a round trip"
        );
        let payload = &bytes[FRAME_HEADER_BYTES..];
        if header.kind == FrameKind::Entries {
            let _ = decode_table(header, payload);
            let _ = header.last_position();
        }
        let _ = (header.end(), header.twin_offset());
    }
    let _ = SegmentHeader::decode(data);
    let _ = decode_trailer(data, &IDS, 1);
    if let Some(index) = SealIndex::decode(data) {
        let mut again = Vec::new();
        index.encode(&mut again);
        assert!(again == data, "the index changed in a round trip");
    }
    let _ = decode_versions(&data.to_vec().into());
    if header.is_some() {
        "a header"
    } else {
        "no header"
    }
}

/// Opens a log whose segments are these bytes.
pub fn log(data: &[u8]) -> &'static str {
    let Some((flags, data)) = data.split_first() else {
        return "nothing";
    };
    let disk = FaultDisk::new(1);
    let fs = disk.mount();
    let dir = Path::new(DIR);
    fs.create_dir(dir).expect("no fault is injected");
    for (number, bytes) in (1..).zip(data.chunks(SEGMENT_BYTES).take(SEGMENTS_MAX)) {
        let mut bytes = bytes.to_vec();
        bytes.resize(SEGMENT_BYTES, 0);
        if flags & RESEAL != 0 {
            reseal_segment(&mut bytes, number);
        }
        put(fs.as_ref(), &dir.join(file_name(number)), &bytes);
    }
    fs.sync_dir(dir).expect("no fault is injected");

    let verdict =
        verify::verify(fs.as_ref(), dir, IDS, Arc::new(|_| {})).expect("no fault is injected");
    for path in dump::segments(fs.as_ref(), dir).expect("no fault is injected") {
        let dumped = dump::dump(fs.as_ref(), &path, |_| Ok(()), |_| Ok(()));
        dumped.expect("no fault is injected");
    }
    match open(fs.clone(), dir, IDS, options()) {
        Ok(OpenedLog::Ready {
            log, mut writer, ..
        }) => {
            read_all(&log);
            let before = state_of(&log);
            close(&log, &mut writer);
            drop((log, writer));
            match open(fs, dir, IDS, options()) {
                Ok(OpenedLog::Ready { log, .. }) => {
                    assert_eq!(state_of(&log), before, "reopening changed the state")
                }
                Ok(OpenedLog::Damaged(damaged)) => {
                    panic!("the reopened log is damaged: {:?}", damaged.holes())
                }
                Err(error) => panic!("the log does not reopen: {error}"),
            }
            if verdict.is_sound() {
                "opened"
            } else {
                "opened, not sound"
            }
        }
        Ok(OpenedLog::Damaged(damaged)) => {
            let _ = damaged.read(0, u64::MAX, 1 << 20);
            "damaged"
        }
        Err(Error::Invalid { .. } | Error::Lost(_)) => "refused",
        Err(error) => panic!("disk error although no fault is injected: {error}"),
    }
}

/// Valid logs as seeds for the fuzzer.
pub fn logs() -> Vec<Vec<u8>> {
    let mut logs = vec![vec![0], vec![RESEAL]];
    for openings in 1..=3 {
        let disk = FaultDisk::new(openings);
        for opening in 1..=openings {
            write_requests(disk.mount(), opening, 40 / openings);
        }
        let mut bytes = vec![(openings & 1) as u8];
        for path in disk.files(Path::new(DIR)) {
            let mut file = disk.durable_bytes(&path).expect("a listed file exists");
            file.resize(SEGMENT_BYTES, 0);
            bytes.extend(file);
        }
        bytes.truncate(1 + SEGMENTS_MAX * SEGMENT_BYTES);
        while bytes.last() == Some(&0) && bytes.len() > 1 {
            bytes.pop();
        }
        logs.push(bytes);
    }
    logs
}

/// Seeds for [`formats`]: single frames and segment headers, cut out of the valid logs.
pub fn frames() -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    for log in logs() {
        for at in frames_of(&log) {
            found.push(log[at..(at + 600).min(log.len())].to_vec());
        }
        found.extend(log.get(1..1 + BLOCK as usize).map(<[u8]>::to_vec));
    }
    found
}

fn options() -> LogOptions {
    LogOptions {
        segment_bytes: SEGMENT_BYTES as u64,
        ring_bytes: 0,
        frame_bytes: 600,
        ..LogOptions::default()
    }
}

fn put(fs: &dyn Fs, path: &Path, bytes: &[u8]) {
    let file = fs.create(path).expect("no fault is injected");
    file.write_all_at(&[IoSlice::new(bytes)], 0)
        .expect("no fault is injected");
    file.sync().expect("no fault is injected");
}

#[derive(Debug, PartialEq)]
struct LogState {
    last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    applied: Option<LogId>,
    versions: Vec<ReplicatedStateRecord>,
}

fn state_of(log: &Log) -> LogState {
    LogState {
        last: log.last(),
        purged: log.purged(),
        vote: log.vote(),
        applied: log.recovered_applied(),
        versions: log.versions(),
    }
}

/// Reads all readable entries. A hole is not a failure, because the input may contain anything.
fn read_all(log: &Log) {
    let mut at = log.first_position();
    let end = log.last().map_or(0, |last| last.position.saturating_add(1));
    for _ in 0..100 {
        if at >= end {
            break;
        }
        match log.read_blocking(at, end, 4096) {
            Ok(entries) => {
                let Some(last) = entries.last() else { break };
                assert!(
                    entries
                        .iter()
                        .all(|entry| crc32fast::hash(&entry.body) == entry.crc),
                    "bad checksum"
                );
                assert!(
                    entries
                        .iter()
                        .zip(at..)
                        .all(|(entry, at)| entry.id.position == at),
                    "not in order"
                );
                at = last.id.position + 1;
            }
            Err(_) => at += 1,
        }
    }
}

fn run(writer: &mut LogWriter) {
    loop {
        match writer.next_batch() {
            WriterStep::Write(batch) => {
                let result = writer.perform(&batch);
                writer.report_synced_or_failed(batch, result);
            }
            WriterStep::Idle | WriterStep::Closed => return,
        }
    }
}

fn close(log: &Log, writer: &mut LogWriter) {
    log.close();
    run(writer);
}

fn write_requests(fs: Arc<dyn Fs>, opening: u64, entries: u64) {
    let opened = open(fs, Path::new(DIR), IDS, options()).expect("an undamaged log opens");
    let OpenedLog::Ready {
        log, mut writer, ..
    } = opened
    else {
        unreachable!("nothing has damaged this log")
    };
    log.save_vote(
        Vote {
            term: opening,
            node: 6,
            committed: true,
        },
        Box::new(|_| {}),
    );
    let next = log.last().map_or(0, |last| last.position + 1);
    for position in next..next + entries {
        let kind = if position % 7 == 0 {
            EntryKind::Control
        } else {
            EntryKind::Entry
        };
        let body = vec![position as u8; (position * 37 % 900) as usize];
        let stamp = EntryStamp::new(
            position * 1000,
            ["", "a", "b"][position as usize % 3].into(),
        );
        log.append(
            vec![LogEntry::new(LogId::new(opening, position), kind, body).stamped(stamp)],
            Box::new(|_| {}),
        );
        let id = LogId::new(opening, position);
        if position % 9 == 0 {
            log.commit_hint(id);
            log.save_version(ReplicatedStateRecord {
                at: id,
                bytes: vec![7; 50].into(),
            });
            log.applied_hint(id);
        }
        if position % 3 == 0 {
            run(&mut writer);
        }
        if position > 0 && position % 18 == 0 {
            log.purge(
                log.log_id_at(position - 9)
                    .expect("this position is not purged yet"),
            );
        }
    }
    log.truncate_after(log.last().and_then(|last| log.log_id_at(last.position - 1)));
    run(&mut writer);
    if let Some(batch) = writer.prove_last_sync() {
        let result = writer.perform(&batch);
        writer.report_synced_or_failed(batch, result);
    }
    close(&log, &mut writer);
}

/// Offsets at which frames seem to begin.
fn frames_of(bytes: &[u8]) -> impl Iterator<Item = usize> + '_ {
    // Start at 1, because the first byte of an input holds the flags.
    (1..bytes.len())
        .step_by(8)
        .filter(|at| bytes.get(*at..at + 4) == Some(&FRAME_MAGIC.to_le_bytes()[..]))
}

fn reseal_segment(bytes: &mut [u8], number: u64) {
    for copy in [0, BLOCK as usize] {
        reseal::segment_header(&mut bytes[copy..copy + BLOCK as usize]);
    }
    let magic = FRAME_MAGIC.to_le_bytes();
    for at in (DATA_START as usize..bytes.len() - FRAME_HEADER_BYTES).step_by(8) {
        if bytes[at..at + 4] == magic {
            reseal_frame(&mut bytes[at..], 0, number, at as u64);
        }
    }
    let trailer = bytes.len() - TRAILER_BYTES as usize;
    if bytes[trailer..].iter().any(|byte| *byte != 0) {
        let seal = get_u64(bytes, trailer + 16);
        let encoded = encode_trailer(&IDS, number, seal);
        bytes[trailer..].copy_from_slice(&encoded);
    }
}

/// Recomputes the checksums of the frame at `at`, and makes its header valid for the given
/// `segment` and `offset`.
fn reseal_frame(bytes: &mut [u8], at: usize, segment: u64, offset: u64) {
    let payload_at = at + FRAME_HEADER_BYTES;
    let payload_len = get_u32(bytes, at + 32) as usize;
    if let Some(end) = payload_at
        .checked_add(payload_len)
        .filter(|end| *end <= bytes.len())
    {
        let rows = (get_u32(bytes, at + 44) & 0x00ff_ffff) as usize;
        let table = usize::try_from(get_u64(bytes, at + 184)).unwrap_or(usize::MAX);
        let checked = if bytes[at + 28] == FrameKind::Entries as u8 && table <= payload_len {
            reseal_bodies(&mut bytes[payload_at..end], table, rows);
            &bytes[payload_at..payload_at + table]
        } else {
            &bytes[payload_at..end]
        };
        let crc = crc32fast::hash(checked);
        bytes[at + 36..at + 40].copy_from_slice(&crc.to_le_bytes());
    }
    reseal::frame_header(
        &mut bytes[at..at + FRAME_HEADER_BYTES],
        &IDS,
        segment,
        offset,
    );
}

fn reseal_bodies(payload: &mut [u8], table: usize, rows: usize) {
    let mut body = table;
    for record in (0..rows.min(table / ENTRY_RECORD_BYTES)).map(|row| row * ENTRY_RECORD_BYTES) {
        let end = body.saturating_add(get_u32(payload, record) as usize);
        let Some(bytes) = payload.get(body..end) else {
            break;
        };
        let crc = crc32fast::hash(bytes);
        payload[record + 4..record + 8].copy_from_slice(&crc.to_le_bytes());
        body = end;
    }
}
