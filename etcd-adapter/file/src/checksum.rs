//! The checksum at the end of a snapshot file.

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use etcd_state::mvcc::MvccState;

/// With this metadata key, a call of Snapshot gets a file that ends in a
/// [`RunningChecksum::crc32c`].
pub const CRC_METADATA: &str = "adapter-crc32c";

/// A checksum that is being computed.
pub struct RunningChecksum(Sum);

enum Sum {
    Sha256(Box<Context>),
    /// SHA-256 with all bits inverted: see [`RunningChecksum::for_state`].
    Inverted(Box<Context>),
    Crc32c(u32),
}

impl RunningChecksum {
    /// The only kind that etcd's tools accept.
    pub fn sha256() -> RunningChecksum {
        RunningChecksum(Sum::Sha256(Box::new(Context::new(&SHA256))))
    }

    /// For a temporary file that only this program reads. On a processor without instructions for
    /// SHA-256, that hash costs seven seconds for each gigabyte, both when it is written and when
    /// it is checked.
    pub fn crc32c() -> RunningChecksum {
        RunningChecksum(Sum::Crc32c(0))
    }

    /// Makes `etcdutl snapshot restore` refuse the file if this state is a part of a split cluster.
    /// etcd would answer with empty lists for the other parts, on which kubelets stop every pod.
    pub fn for_state(self, state: &MvccState) -> RunningChecksum {
        match self.0 {
            Sum::Sha256(context) if state.is_split() => RunningChecksum(Sum::Inverted(context)),
            sum => RunningChecksum(sum),
        }
    }

    /// Whether a file may end in `stored`, after the bytes that this checksum has seen.
    pub(crate) fn matches(self, stored: &[u8]) -> bool {
        let sum = self.finish();
        sum == stored || (sum.len() == SHA256_OUTPUT_LEN && inverted(&sum) == stored)
    }

    /// The kind of checksum in a file of this length, and its bytes. A database is a multiple of
    /// 512 bytes long, so the rest is the checksum. A database from a member's data directory has
    /// none.
    pub(crate) fn in_file_of(length: u64) -> Option<(RunningChecksum, usize)> {
        match (length % 512) as usize {
            SHA256_OUTPUT_LEN => Some((RunningChecksum::sha256(), SHA256_OUTPUT_LEN)),
            4 => Some((RunningChecksum::crc32c(), 4)),
            _ => None,
        }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            Sum::Sha256(context) | Sum::Inverted(context) => context.update(bytes),
            Sum::Crc32c(crc) => *crc = crc32c::crc32c_append(*crc, bytes),
        }
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        match self.0 {
            Sum::Sha256(context) => context.finish().as_ref().to_vec(),
            Sum::Inverted(context) => inverted(context.finish().as_ref()),
            Sum::Crc32c(crc) => crc.to_be_bytes().to_vec(),
        }
    }
}

fn inverted(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().map(|byte| !byte).collect()
}
