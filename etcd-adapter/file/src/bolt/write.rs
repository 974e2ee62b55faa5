//! Writes buckets in one pass, bottom-up, with memory for one page of each level of the tree.
//!
//! The lengths of all items must be known in advance ([`BucketPageLayout`]), because the metas are
//! written first, and they state how many pages the file has and where its root bucket is.
//!
//! The writer also follows two rules that the format does not require. If a tree breaks them, bbolt
//! panics or damages the file when it modifies that tree:
//!
//! - A branch page has at least two children.
//! - A child's key in its branch page is exactly the first key of the child, not just a lower
//!   bound.

use super::{BRANCH, ELEMENT, FREELIST, HEADER, IS_BUCKET, LEAF, META_PAGE, MetaPage};

pub const PAGE_BYTES: usize = 4096;
/// Number of the freelist page. The freelist is always empty.
const FREELIST_AT: u64 = 2;
/// Maximum number of children of a branch page: as many as fit into one page with etcd's 18-byte
/// revision keys.
const FANOUT: u64 = 120;
/// As in bbolt, a bucket of up to this many bytes gets no pages of its own, and is stored inside
/// the root bucket.
const INLINE_MAX: usize = PAGE_BYTES / 4;
/// As in bbolt, a leaf has at least this many items, even if they overflow its page. Otherwise each
/// item a little above a page would take two, and the file would be a third larger than etcd's.
const LEAF_ITEMS_MIN: usize = 2;

/// The shape of a bucket, which follows from the lengths of its items in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BucketPageLayout {
    leaves: u64,
    /// Number of pages used by all leaves except the last.
    pages: u64,
    /// Length of the last leaf.
    bytes: usize,
    /// Number of items in the last leaf.
    items: usize,
}

impl BucketPageLayout {
    /// The layout for items of these lengths. Each length is that of a key plus its value.
    pub fn of(lengths: impl Iterator<Item = usize>) -> BucketPageLayout {
        let mut layout = BucketPageLayout::default();
        for length in lengths {
            layout.add(length);
        }
        layout
    }

    fn of_items(items: &BucketItems) -> BucketPageLayout {
        BucketPageLayout::of(items.iter().map(|(key, value)| key.len() + value.len()))
    }

    /// Adds an item by its length. Returns whether the item begins a new leaf.
    fn add(&mut self, length: usize) -> bool {
        let overflows = self.bytes + ELEMENT + length > PAGE_BYTES;
        let begins = self.leaves == 0 || (overflows && self.items >= LEAF_ITEMS_MIN);
        if begins {
            self.pages += pages(self.bytes);
            self.leaves += 1;
            self.bytes = HEADER;
            self.items = 0;
        }
        self.items += 1;
        self.bytes += ELEMENT + length;
        begins
    }

    /// The total number of pages, assuming that no branch page overflows.
    pub fn pages(&self) -> u64 {
        self.pages + pages(self.bytes) + levels(self.leaves).map(|(_, pages)| pages).sum::<u64>()
    }

    /// The number of the root page, for a bucket that starts at page `first`. The root is written
    /// last, so it is the bucket's last page. If the bucket has a single leaf, that leaf is the
    /// root, and it begins at `first`.
    fn root(&self, first: u64) -> u64 {
        if self.leaves > 1 {
            first + self.pages() - 1
        } else {
            first
        }
    }

    /// The value that the root bucket stores for this bucket, given that this bucket's pages start
    /// at `first`.
    pub fn bucket(&self, first: u64) -> Vec<u8> {
        match self.leaves {
            0 => inline(&mut Page::default()),
            _ => [self.root(first), 0].map(u64::to_le_bytes).concat(),
        }
    }
}

/// The levels of branch pages above `leaves` leaves, lowest first. For each level, yields
/// `(children, pages)`: how many children its pages have in total, and how many pages it has.
fn levels(leaves: u64) -> impl Iterator<Item = (u64, u64)> {
    let mut children = leaves;
    std::iter::from_fn(move || {
        let level = (children, children.div_ceil(FANOUT));
        children = level.1;
        (level.0 > 1).then_some(level)
    })
}

fn pages(bytes: usize) -> u64 {
    bytes.div_ceil(PAGE_BYTES) as u64
}

/// The items that were written do not match the `BucketPageLayout` that was computed in advance.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the items do not match the planned layout of the file")]
pub struct LayoutMismatch;

/// The pages of one bucket, while they are written.
pub struct BucketWriter {
    planned: BucketPageLayout,
    written: BucketPageLayout,
    /// The number of the next page.
    next: u64,
    leaf: Page,
    branches: Vec<Branch>,
    root: u64,
}

/// One level of branch pages.
struct Branch {
    /// Number of children that this level will have in total.
    children: u64,
    /// Number of pages that this level will have in total.
    pages: u64,
    /// Number of children added so far.
    added: u64,
    /// Number of pages written so far.
    written: u64,
    page: Page,
}

impl BucketWriter {
    pub fn new(planned: BucketPageLayout, first: u64) -> BucketWriter {
        let level = |(children, pages)| Branch {
            children,
            pages,
            added: 0,
            written: 0,
            page: Page::default(),
        };
        let branches = levels(planned.leaves).map(level).collect();
        BucketWriter {
            planned,
            written: BucketPageLayout::default(),
            next: first,
            leaf: Page::default(),
            branches,
            root: 0,
        }
    }

    /// Adds the next item, and writes the pages that are full. `flags` are 0, or [`IS_BUCKET`].
    pub fn add(&mut self, key: &[u8], value: &[u8], flags: u32, out: &mut Vec<u8>) {
        if self.written.add(key.len() + value.len()) {
            self.end_leaf(out);
        }
        self.leaf.push(key, value, flags.into());
    }

    fn end_leaf(&mut self, out: &mut Vec<u8>) {
        if self.leaf.elements.is_empty() {
            return;
        }
        let mut child = self.leaf.write(LEAF, &mut self.next, out);
        for level in &mut self.branches {
            let (key, number) = child;
            level.page.push(&key, &[], number);
            level.added += 1;
            // Spread the children evenly over the pages, so that no page has only one child.
            if level.added < (level.written + 1) * level.children / level.pages {
                return;
            }
            level.written += 1;
            child = level.page.write(BRANCH, &mut self.next, out);
        }
        self.root = child.1;
    }

    /// Writes the last pages. Returns two page numbers: of the root, and of the first page after
    /// the tree.
    pub fn finish(mut self, out: &mut Vec<u8>) -> Result<(u64, u64), LayoutMismatch> {
        self.end_leaf(out);
        if self.written == self.planned {
            Ok((self.root, self.next))
        } else {
            Err(LayoutMismatch)
        }
    }
}

/// A page that is being built.
#[derive(Default)]
struct Page {
    elements: Vec<Element>,
    /// Keys and values.
    data: Vec<u8>,
}

struct Element {
    key: usize,
    value: usize,
    /// The flags of an item, or the number of a child.
    flags_or_child: u64,
}

impl Page {
    fn push(&mut self, key: &[u8], value: &[u8], flags_or_child: u64) {
        self.elements.push(Element {
            key: key.len(),
            value: value.len(),
            flags_or_child,
        });
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    /// Appends this page to `out` with the page number `next`, advances `next` past it, and empties
    /// this page for reuse. Returns the page's first key and its number.
    fn write(&mut self, kind: u16, next: &mut u64, out: &mut Vec<u8>) -> (Vec<u8>, u64) {
        let first = self.elements.first().map_or(0, |element| element.key);
        let key = self.data[..first].to_vec();
        let number = *next;
        let bytes = HEADER + ELEMENT * self.elements.len() + self.data.len();
        let end = out.len() + pages(bytes) as usize * PAGE_BYTES;
        *next += pages(bytes);
        self.encode(kind, number, pages(bytes) as u32 - 1, out);
        out.resize(end, 0);
        (key, number)
    }

    fn encode(&mut self, kind: u16, number: u64, overflow: u32, out: &mut Vec<u8>) {
        put_header(number, kind, self.elements.len() as u16, overflow, out);
        let mut offset = ELEMENT * self.elements.len();
        for Element {
            key,
            value,
            flags_or_child,
        } in self.elements.drain(..)
        {
            let at = offset as u32;
            let key_length = key as u32;
            let value_length = value as u32;
            let words = match kind {
                BRANCH => [
                    at,
                    key_length,
                    flags_or_child as u32,
                    (flags_or_child >> 32) as u32,
                ],
                _ => [flags_or_child as u32, at, key_length, value_length],
            };
            words
                .iter()
                .for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
            // An offset is relative to its own element. The next key starts `key + value` bytes
            // after this key, and the next element starts `ELEMENT` bytes after this element.
            offset = offset + key + value - ELEMENT;
        }
        out.append(&mut self.data);
    }
}

fn put_header(number: u64, kind: u16, count: u16, overflow: u32, out: &mut Vec<u8>) {
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(&kind.to_le_bytes());
    out.extend_from_slice(&count.to_le_bytes());
    out.extend_from_slice(&overflow.to_le_bytes());
}

/// A bucket that is stored inside the root bucket.
fn inline(page: &mut Page) -> Vec<u8> {
    let mut out = vec![0; 16];
    page.encode(LEAF, 0, 0, &mut out);
    out
}

/// Keys with their values, in the order of the keys.
pub type BucketItems = Vec<(Vec<u8>, Vec<u8>)>;

/// Writes a bucket, starting at page `next`. Returns the value that the root bucket stores for this
/// bucket.
pub fn bucket(items: &BucketItems, next: &mut u64, out: &mut Vec<u8>) -> Vec<u8> {
    let lengths = items
        .iter()
        .map(|(key, value)| ELEMENT + key.len() + value.len());
    if HEADER + lengths.sum::<usize>() > INLINE_MAX {
        return [tree(items, 0, next, out), 0]
            .map(u64::to_le_bytes)
            .concat();
    }
    let mut page = Page::default();
    items
        .iter()
        .for_each(|(key, value)| page.push(key, value, 0));
    inline(&mut page)
}

fn tree(items: &BucketItems, flags: u32, next: &mut u64, out: &mut Vec<u8>) -> u64 {
    let mut tree = BucketWriter::new(BucketPageLayout::of_items(items), *next);
    items
        .iter()
        .for_each(|(key, value)| tree.add(key, value, flags, out));
    let (root, end) = tree
        .finish(out)
        .expect("the layout was computed from these items");
    *next = end;
    root
}

/// The number of the first page after the metas and the list of free pages.
pub const FIRST: u64 = FREELIST_AT + 1;

/// Writes the root bucket at the end of the file, from page `next` on. Returns the pages before
/// [`FIRST`] (the metas and the freelist), which the caller must put at the beginning of the file.
pub fn root(buckets: &BucketItems, next: &mut u64, out: &mut Vec<u8>) -> Vec<u8> {
    let root = tree(buckets, IS_BUCKET, next, out);
    let mut first = Vec::with_capacity(FIRST as usize * PAGE_BYTES);
    for (number, transaction) in [(0, 2), (1, 1)] {
        let page_bytes = PAGE_BYTES as u32;
        put_header(number, META_PAGE, 0, 0, &mut first);
        first.extend(
            MetaPage {
                page_bytes,
                root,
                freelist: FREELIST_AT,
                pages: *next,
                transaction,
            }
            .encode(),
        );
        first.resize((number as usize + 1) * PAGE_BYTES, 0);
    }
    put_header(FREELIST_AT, FREELIST, 0, 0, &mut first);
    first.resize(FIRST as usize * PAGE_BYTES, 0);
    first
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use proptest::prelude::*;

    use super::super::BoltDatabase;
    use super::*;

    /// Creates items with values of these lengths, and a file that holds them twice: in a bucket
    /// written in one pass, and in a bucket built in memory.
    fn written(lengths: &[usize]) -> (BucketItems, Vec<u8>) {
        let item =
            |(n, length): (usize, &usize)| (n.to_be_bytes().to_vec(), vec![n as u8; *length]);
        let items: BucketItems = lengths.iter().enumerate().map(item).collect();
        let layout = BucketPageLayout::of_items(&items);
        let mut next = FIRST + layout.pages();
        let mut end = Vec::new();
        let other = bucket(&items, &mut next, &mut end);
        let buckets = vec![
            (b"one pass".to_vec(), layout.bucket(FIRST)),
            (b"whole".to_vec(), other),
        ];
        let mut file = root(&buckets, &mut next, &mut end);
        let mut tree = BucketWriter::new(layout, FIRST);
        items
            .iter()
            .for_each(|(key, value)| tree.add(key, value, 0, &mut file));
        let (root, after) = tree.finish(&mut file).unwrap();
        assert_eq!(
            (layout.leaves == 0 || layout.root(FIRST) == root, after),
            (true, FIRST + layout.pages())
        );
        file.extend(end);
        assert_eq!(file.len() as u64, next * PAGE_BYTES as u64);
        (items, file)
    }

    fn read(file: &[u8], name: &[u8]) -> BucketItems {
        let mut database = BoltDatabase::open(Cursor::new(file)).unwrap();
        let mut cursor = database.bucket(name).unwrap().unwrap();
        let next = || {
            cursor
                .next(&mut database)
                .unwrap()
                .map(|item| (item.key.to_vec(), item.value.to_vec()))
        };
        std::iter::from_fn(next).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_bucket_reads_back_as_it_was_written(
            lengths in proptest::collection::vec(prop_oneof![0..100usize, 0..10_000usize], 0..300),
        ) {
            let (items, file) = written(&lengths);
            prop_assert!(read(&file, b"one pass") == items && read(&file, b"whole") == items);
        }
    }

    /// The only child of a branch page would have no siblings, and bbolt panics when it deletes
    /// from such a page.
    #[test]
    fn no_branch_page_has_a_single_child() {
        let two_per_page = vec![PAGE_BYTES / 3; 2 * (FANOUT as usize + 1)];
        let (items, file) = written(&two_per_page);
        assert!(read(&file, b"one pass") == items && read(&file, b"whole") == items);
        let header = |page: &[u8]| {
            (
                u16::from_le_bytes([page[8], page[9]]),
                u16::from_le_bytes([page[10], page[11]]),
            )
        };
        let counts = file
            .chunks(PAGE_BYTES)
            .map(header)
            .filter(|(kind, _)| *kind == BRANCH)
            .map(|(_, count)| count);
        assert_eq!(counts.collect::<Vec<_>>(), [60, 61, 2].repeat(2));
    }
}
