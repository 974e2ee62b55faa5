//! The format of bbolt, etcd's database engine: a file of pages that holds buckets, each an ordered
//! map.
//!
//! ```text
//! file    = pages, numbered from 0. Pages 0 and 1 are metas; readers use the valid meta with the higher transaction
//! meta    = magic:4, version:4, page size:4, 0:4, root bucket, freelist:8, pages:8, transaction:8, FNV-1a of these:8
//! page    = number:8, kind:2, count:2, number of overflow pages:4, elements, keys and values
//! element = in a leaf:    flags:4, offset of the key from here:4, length of the key:4, length of the value:4
//!           in a branch:  offset of the key from here:4, length of the key:4, number of the child:8
//! bucket  = number of its root page:8, sequence:8. If the root page is 0, the bucket's only page follows, unpadded
//! ```
//!
//! `name:N` is a field of N bytes. Numbers are little-endian. A meta is the file's header; of the
//! two copies, the one with the higher transaction number is newer. The root bucket maps the name
//! of each other bucket to its `bucket` value. A page whose content does not fit continues in the
//! pages right after it, its overflow pages.

mod read;
mod write;

pub use read::{BoltDatabase, BucketCursor, BucketItem, LiveTransaction};
pub use write::{
    BucketItems, BucketPageLayout, BucketWriter, FIRST, LayoutMismatch, PAGE_BYTES, bucket, root,
};

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

/// Length of a page's header, in bytes.
const HEADER: usize = 16;
/// Length of an element, in bytes.
const ELEMENT: usize = 16;
/// Length of a meta, in bytes.
const META: usize = 64;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META_PAGE: u16 = 4;
const FREELIST: u16 = 16;

/// The flag that marks an element of a leaf as a bucket.
const IS_BUCKET: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetaPage {
    pub page_bytes: u32,
    /// The root page of the root bucket.
    pub root: u64,
    pub freelist: u64,
    /// Number of pages of the file that are in use.
    pub pages: u64,
    pub transaction: u64,
}

impl MetaPage {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(META);
        for n in [MAGIC, VERSION, self.page_bytes, 0] {
            out.extend_from_slice(&n.to_le_bytes());
        }
        for n in [self.root, 0, self.freelist, self.pages, self.transaction] {
            out.extend_from_slice(&n.to_le_bytes());
        }
        out.extend_from_slice(&fnv(&out).to_le_bytes());
        out
    }

    fn decode(bytes: &[u8; META]) -> Option<MetaPage> {
        let short = |at| u32_at(bytes, at);
        let long = |at| u64_at(bytes, at);
        let valid = short(0)? == MAGIC
            && short(4)? == VERSION
            && long(META - 8)? == fnv(&bytes[..META - 8]);
        valid.then_some(MetaPage {
            page_bytes: short(8)?,
            root: long(16)?,
            freelist: long(32)?,
            pages: long(40)?,
            transaction: long(48)?,
        })
    }
}

/// 64-bit FNV-1a.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}
