//! Reads buckets page by page. Pages have no checksum, so nothing in them is trusted. Each offset
//! is checked. A cursor visits at most as many pages as the file has, so reading terminates even if
//! a damaged tree has a cycle.

use std::io::{Read, Seek, SeekFrom};

use bytes::Bytes;

use super::{BRANCH, ELEMENT, HEADER, IS_BUCKET, LEAF, META, MetaPage, u32_at, u64_at};
use crate::EtcdFileError;

/// The valid page sizes, in bytes. bbolt uses the memory page size of the machine that created the
/// file.
const PAGE_BYTES: std::ops::RangeInclusive<u32> = 512..=1 << 16;
/// Maximum length of a page including its overflow pages, in bytes. bbolt puts up to four values
/// into one page, however long they are. So this limit is enough for values of up to 256 MiB each.
const RUN_BYTES_MAX: u64 = 1 << 30;
/// Maximum depth of a tree. Even with only two children per page, a tree this deep would not fit on
/// any disk.
const DEPTH_MAX: usize = 50;

pub struct BoltDatabase<F> {
    file: F,
    page_bytes: u64,
    pages: u64,
    root: u64,
}

/// One transaction of a file that bbolt may be writing.
///
/// bbolt writes a meta after the pages of its transaction, and overwrites a page only after it has
/// written the meta that frees the page. So whatever was read before [`LiveTransaction::is_open`]
/// returned true belongs to this transaction. Anything else may be torn, and so may an error.
pub struct LiveTransaction<F> {
    pub database: BoltDatabase<F>,
    metas: [MetaPage; 2],
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketItem {
    pub key: Bytes,
    pub value: Bytes,
    is_bucket: bool,
}

/// A position in a bucket. It must be used with the database that it came from.
pub struct BucketCursor {
    /// The pages from the root to the current page, each with the index of its next element.
    path: Vec<(Page, usize)>,
    /// How many more pages this cursor may visit. It starts at the file's page count, so only a
    /// damaged tree can use it up.
    left: u64,
}

struct Page {
    bytes: Bytes,
    count: usize,
    is_leaf: bool,
}

impl<F: Read + Seek> LiveTransaction<F> {
    /// `None` unless both metas are valid. An invalid one is being written, and the other one alone
    /// would not show when its transaction is replaced.
    pub fn open(mut file: F) -> Result<Option<LiveTransaction<F>>, EtcdFileError> {
        let Some(metas @ [first, second]) = both_metas(&mut file)? else {
            return Ok(None);
        };
        let meta = std::cmp::max_by_key(first, second, |meta| meta.transaction);
        let page_bytes = u64::from(meta.page_bytes);
        let pages_in_file = file.seek(SeekFrom::End(0))? / page_bytes;
        let database = BoltDatabase {
            file,
            page_bytes,
            pages: meta.pages.min(pages_in_file),
            root: meta.root,
        };
        Ok(Some(LiveTransaction { database, metas }))
    }

    /// Whether no transaction has been committed since the window was opened.
    pub fn is_open(&mut self) -> Result<bool, EtcdFileError> {
        Ok(both_metas(&mut self.database.file)? == Some(self.metas))
    }
}

fn both_metas(file: &mut (impl Read + Seek)) -> Result<Option<[MetaPage; 2]>, EtcdFileError> {
    let Some(first) = read_meta(file, 0)? else {
        return Ok(None);
    };
    let second = read_meta(file, first.page_bytes.into())?;
    Ok(second.map(|second| [first, second]))
}

/// The meta in the page that begins at this offset, if it is valid.
fn read_meta(file: &mut (impl Read + Seek), page: u64) -> Result<Option<MetaPage>, EtcdFileError> {
    let mut bytes = [0; META];
    file.seek(SeekFrom::Start(page + HEADER as u64))?;
    file.read_exact(&mut bytes)?;
    Ok(MetaPage::decode(&bytes).filter(|meta| PAGE_BYTES.contains(&meta.page_bytes)))
}

impl<F: Read + Seek> BoltDatabase<F> {
    /// Opens a database, and checks that the file is long enough to hold all its pages.
    pub fn open(mut file: F) -> Result<BoltDatabase<F>, EtcdFileError> {
        let found = file.seek(SeekFrom::End(0))?;
        let mut meta_at =
            |page_bytes: u32, number: u64| -> Result<Option<MetaPage>, EtcdFileError> {
                let page = number * u64::from(page_bytes);
                if page + (HEADER + META) as u64 > found {
                    return Ok(None);
                }
                read_meta(&mut file, page)
            };
        let meta = match meta_at(0, 0)? {
            Some(first) => {
                let second = meta_at(first.page_bytes, 1)?;
                second
                    .filter(|second| second.transaction > first.transaction)
                    .unwrap_or(first)
            }
            // The first meta is damaged, perhaps by a crash while it was written, so the page size
            // is not known. The second meta begins one page into the file, so look for it with each
            // possible page size.
            None => {
                let mut second = None;
                for page_bytes in (9..=16).map(|bits| 1 << bits) {
                    let meta = meta_at(page_bytes, 1)?.filter(|meta| meta.page_bytes == page_bytes);
                    second = second.or(meta);
                }
                second.ok_or(EtcdFileError::NoDatabase)?
            }
        };
        let page_bytes = u64::from(meta.page_bytes);
        let expected = meta.pages.saturating_mul(page_bytes);
        if found < expected {
            return Err(EtcdFileError::Short { found, expected });
        }
        Ok(BoltDatabase {
            file,
            page_bytes,
            pages: meta.pages,
            root: meta.root,
        })
    }

    /// A cursor at the first item of a bucket. `None` if there is no such bucket.
    pub fn bucket(&mut self, name: &[u8]) -> Result<Option<BucketCursor>, EtcdFileError> {
        let mut buckets = self.cursor(self.root)?;
        while let Some(item) = buckets.next(self)? {
            if item.is_bucket && item.key == name {
                let malformed = || EtcdFileError::Malformed("bucket");
                return match u64_at(&item.value, 0).ok_or_else(malformed)? {
                    0 => {
                        let inline = item
                            .value
                            .get(16..)
                            .and_then(|_| Page::parse(item.value.slice(16..)).ok());
                        Ok(Some(BucketCursor {
                            path: vec![(inline.ok_or_else(malformed)?, 0)],
                            left: self.pages,
                        }))
                    }
                    root => self.cursor(root).map(Some),
                };
            }
        }
        Ok(None)
    }

    fn cursor(&mut self, root: u64) -> Result<BucketCursor, EtcdFileError> {
        let mut left = self.pages;
        Ok(BucketCursor {
            path: vec![(self.page(root, &mut left)?, 0)],
            left,
        })
    }

    fn page(&mut self, number: u64, left: &mut u64) -> Result<Page, EtcdFileError> {
        let damaged = |why| EtcdFileError::Page { page: number, why };
        if number >= self.pages {
            return Err(damaged("it lies beyond the end of the database"));
        }
        let mut bytes = vec![0; self.page_bytes as usize];
        self.file.seek(SeekFrom::Start(number * self.page_bytes))?;
        self.file.read_exact(&mut bytes)?;
        if u64_at(&bytes, 0) != Some(number) {
            return Err(damaged("its header has a different page number"));
        }
        let more = u64::from(u32_at(&bytes, 12).unwrap_or(0));
        let run = (1 + more) * self.page_bytes;
        if number + more >= self.pages || run > RUN_BYTES_MAX {
            return Err(damaged("it is too long"));
        }
        *left = left
            .checked_sub(1 + more)
            .ok_or_else(|| damaged("the tree refers to a page more than once"))?;
        bytes.resize(run as usize, 0);
        self.file
            .read_exact(&mut bytes[self.page_bytes as usize..])?;
        Page::parse(bytes.into()).map_err(damaged)
    }
}

impl Page {
    fn parse(bytes: Bytes) -> Result<Page, &'static str> {
        let kind = u32_at(&bytes, 8).ok_or("it is too short")?;
        let count = (kind >> 16) as usize;
        let kind = kind as u16;
        if kind != LEAF && kind != BRANCH {
            return Err("it is neither a leaf nor a branch");
        }
        Ok(Page {
            bytes,
            count,
            is_leaf: kind == LEAF,
        })
    }

    /// The `length` bytes of the page that start `offset` bytes after the start of an element.
    fn slice(&self, element: usize, offset: u32, length: u32) -> Option<Bytes> {
        let from = HEADER + ELEMENT * element + offset as usize;
        let to = from + length as usize;
        (to <= self.bytes.len()).then(|| self.bytes.slice(from..to))
    }

    fn item(&self, element: usize) -> Option<BucketItem> {
        let number = |n: usize| u32_at(&self.bytes, HEADER + ELEMENT * element + 4 * n);
        let flags = number(0)?;
        let offset = number(1)?;
        let key = number(2)?;
        let value = number(3)?;
        let value_at = offset.checked_add(key)?;
        let is_bucket = flags & IS_BUCKET != 0;
        Some(BucketItem {
            key: self.slice(element, offset, key)?,
            value: self.slice(element, value_at, value)?,
            is_bucket,
        })
    }

    /// The key of an item, or the first key below a child.
    fn key(&self, element: usize) -> Option<Bytes> {
        let at = HEADER + ELEMENT * element + if self.is_leaf { 4 } else { 0 };
        let offset = u32_at(&self.bytes, at)?;
        self.slice(element, offset, u32_at(&self.bytes, at + 4)?)
    }

    /// The number of elements at the start of the page whose keys fulfil a condition.
    fn count_while(&self, holds: impl Fn(&[u8]) -> bool) -> Result<usize, EtcdFileError> {
        for element in 0..self.count {
            let key = self.key(element).ok_or(EtcdFileError::Malformed("key"))?;
            if !holds(&key[..]) {
                return Ok(element);
            }
        }
        Ok(self.count)
    }

    fn child(&self, element: usize) -> Option<u64> {
        u64_at(&self.bytes, HEADER + ELEMENT * element + 8)
    }
}

impl BucketCursor {
    /// The next item. `None` after the last one.
    pub fn next<F: Read + Seek>(
        &mut self,
        database: &mut BoltDatabase<F>,
    ) -> Result<Option<BucketItem>, EtcdFileError> {
        while let Some((page, next)) = self.path.last_mut() {
            let element = *next;
            *next += 1;
            if element == page.count {
                self.path.pop();
            } else if page.is_leaf {
                return page
                    .item(element)
                    .map(Some)
                    .ok_or(EtcdFileError::Malformed("item"));
            } else {
                self.enter(element, database)?;
            }
        }
        Ok(None)
    }

    /// The next items up to the end of their leaf. Empty after the last item.
    pub fn next_leaf<F: Read + Seek>(
        &mut self,
        database: &mut BoltDatabase<F>,
    ) -> Result<Vec<BucketItem>, EtcdFileError> {
        let mut items = Vec::new();
        while let Some(item) = self.next(database)? {
            items.push(item);
            if self
                .path
                .last()
                .is_none_or(|(page, next)| *next == page.count)
            {
                break;
            }
        }
        Ok(items)
    }

    /// Skips the items whose keys are below `key`. Call it only on a cursor that has not been
    /// advanced.
    pub fn seek<F: Read + Seek>(
        &mut self,
        key: &[u8],
        database: &mut BoltDatabase<F>,
    ) -> Result<(), EtcdFileError> {
        while let Some((page, next)) = self.path.last_mut()
            && page.count > 0
        {
            if page.is_leaf {
                *next = page.count_while(|other| other < key)?;
                break;
            }
            let child = page.count_while(|first| first <= key)?.saturating_sub(1);
            *next = child + 1;
            self.enter(child, database)?;
        }
        Ok(())
    }

    /// The last item of the bucket. Call it only on a cursor that has not been advanced.
    pub fn last<F: Read + Seek>(
        mut self,
        database: &mut BoltDatabase<F>,
    ) -> Result<Option<BucketItem>, EtcdFileError> {
        while let Some((page, next)) = self.path.last_mut()
            && page.count > 0
        {
            *next = page.count - 1;
            if page.is_leaf {
                return self.next(database);
            }
            let last = *next;
            self.enter(last, database)?;
        }
        Ok(None)
    }

    /// Descends to a child of the current page.
    fn enter<F: Read + Seek>(
        &mut self,
        element: usize,
        database: &mut BoltDatabase<F>,
    ) -> Result<(), EtcdFileError> {
        let child = self
            .path
            .last()
            .and_then(|(page, _)| page.child(element))
            .ok_or(EtcdFileError::Malformed("branch"))?;
        if self.path.len() == DEPTH_MAX {
            return Err(EtcdFileError::Page {
                page: child,
                why: "it is too deep in its tree",
            });
        }
        let child = database.page(child, &mut self.left)?;
        self.path.push((child, 0));
        Ok(())
    }
}
