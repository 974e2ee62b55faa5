//! The name of a segment's file, the segment header, and the trailer at the end of a sealed
//! segment.

use std::path::Path;

use super::{
    BLOCK, COUNTS_END, FORMAT_VERSION, FieldWriter, NOT_TRUNCATED, NUMBERS_END, TRAILER_BYTES,
    get_id, get_u32, get_u64, is_possible, salt,
};
use crate::types::{LogId, OwnerIds};

const SEGMENT_MAGIC: [u8; 8] = *b"JRNLSEG\n";
const TRAILER_MAGIC: [u8; 8] = *b"JRNLEND\n";
pub(super) const SEGMENT_HEADER_BYTES: usize = 128;

/// The file name of a segment.
pub(crate) fn file_name(number: u64) -> String {
    format!("{number:016x}.seg")
}

/// True if the path has the name of a segment file.
pub fn is_segment(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| number_of(&name.to_string_lossy()).is_some())
}

pub(crate) fn number_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".seg")?;
    (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok())?
}

/// The header of a segment: two copies, one block each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentHeader {
    pub ids: OwnerIds,
    pub number: u64,
    pub incarnation: u32,
    /// The offset at which the previous segment's frames end. Normally its Seal frame begins there.
    pub previous_end: u64,
    /// The last id of the log at the end of the previous segment.
    pub previous_last: Option<LogId>,
    /// The chain checksum at `previous_last`.
    pub previous_chain: u64,
    /// Number of truncations in the previous segment.
    pub previous_truncations: u32,
    /// The lowest position that those truncations removed.
    pub previous_truncated_low: u64,
    /// Number of Version and Snapshot frames in the previous segment.
    pub previous_versions: u32,
}

impl SegmentHeader {
    /// Encodes both copies, padded to their blocks.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut block = [0u8; BLOCK as usize];
        block[0..8].copy_from_slice(&SEGMENT_MAGIC);
        block[16..32].copy_from_slice(&self.ids.cluster.to_le_bytes());
        let mut put = FieldWriter(&mut block);
        put.u32(8, FORMAT_VERSION);
        put.u32(12, self.incarnation);
        put.u64(32, self.ids.node);
        put.u64(40, self.ids.group);
        put.u64(48, self.number);
        put.u64(56, self.previous_end);
        put.id(64, self.previous_last);
        put.u64(80, self.previous_chain);
        put.u64(88, self.previous_truncated_low);
        put.u32(96, self.previous_truncations);
        put.u32(100, self.previous_versions);
        put.u32(104, self.previous_last.is_some().into());
        let crc = crc32fast::hash(&block[..SEGMENT_HEADER_BYTES - 4]);
        block[SEGMENT_HEADER_BYTES - 4..SEGMENT_HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
        out.extend_from_slice(&block);
        out.extend_from_slice(&block);
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<SegmentHeader, BadHeader> {
        let bytes = bytes
            .get(..SEGMENT_HEADER_BYTES)
            .ok_or(BadHeader::Damaged)?;
        let crc = crc32fast::hash(&bytes[..SEGMENT_HEADER_BYTES - 4]);
        if bytes[0..8] != SEGMENT_MAGIC || get_u32(bytes, SEGMENT_HEADER_BYTES - 4) != crc {
            return Err(BadHeader::Damaged);
        }
        let version = get_u32(bytes, 8);
        if version != FORMAT_VERSION {
            return Err(BadHeader::Version(version));
        }
        let header = SegmentHeader {
            ids: OwnerIds {
                cluster: u128::from_le_bytes(bytes[16..32].try_into().expect("sixteen bytes")),
                node: get_u64(bytes, 32),
                group: get_u64(bytes, 40),
            },
            number: get_u64(bytes, 48),
            incarnation: get_u32(bytes, 12),
            previous_end: get_u64(bytes, 56),
            previous_last: get_id(bytes, 64, get_u32(bytes, 104) != 0),
            previous_chain: get_u64(bytes, 80),
            previous_truncated_low: get_u64(bytes, 88),
            previous_truncations: get_u32(bytes, 96),
            previous_versions: get_u32(bytes, 100),
        };
        if header.is_sane() {
            Ok(header)
        } else {
            Err(BadHeader::Damaged)
        }
    }

    /// A substitute for a lost segment header. The state before the segment is unknown, so the
    /// `previous_*` fields are those of an empty log.
    pub(crate) fn unknown(ids: &OwnerIds, number: u64) -> SegmentHeader {
        SegmentHeader {
            ids: *ids,
            number,
            incarnation: 0,
            previous_end: 0,
            previous_last: None,
            previous_chain: 0,
            previous_truncations: 0,
            previous_truncated_low: NOT_TRUNCATED,
            previous_versions: 0,
        }
    }

    fn is_sane(&self) -> bool {
        let counts = [
            self.incarnation,
            self.previous_truncations,
            self.previous_versions,
        ];
        self.number < NUMBERS_END
            && self.previous_last.is_none_or(is_possible)
            && counts.iter().all(|count| *count < COUNTS_END)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BadHeader {
    Damaged,
    Version(u32),
}

/// The last bytes of a sealed file, which hold the offset of its Seal frame.
pub(crate) fn encode_trailer(
    ids: &OwnerIds,
    segment: u64,
    seal_offset: u64,
) -> [u8; TRAILER_BYTES as usize] {
    let mut out = [0u8; TRAILER_BYTES as usize];
    out[0..8].copy_from_slice(&TRAILER_MAGIC);
    out[8..16].copy_from_slice(&salt(ids, segment, 0).to_le_bytes());
    out[16..24].copy_from_slice(&seal_offset.to_le_bytes());
    let crc = crc32fast::hash(&out[..60]);
    out[60..64].copy_from_slice(&crc.to_le_bytes());
    out
}

pub(crate) fn decode_trailer(bytes: &[u8], ids: &OwnerIds, segment: u64) -> Option<u64> {
    let bytes = bytes.get(..TRAILER_BYTES as usize)?;
    let whole = bytes[0..8] == TRAILER_MAGIC
        && get_u32(bytes, 60) == crc32fast::hash(&bytes[..60])
        && get_u64(bytes, 8) == salt(ids, segment, 0);
    whole.then(|| get_u64(bytes, 16))
}
