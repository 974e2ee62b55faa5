//! The bytes of one file on the simulated disk: the content of the device, the page cache over it,
//! and the dirty sectors that are not written yet. File names and processes are handled elsewhere.
//!
//! A sector (512 bytes) is the unit that the device writes or loses. A power cut can change only
//! the bytes that an unsynced write touched. All other bytes keep their value, even those in the
//! same sector.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use rand::{Rng, RngExt};

use super::PowerCutLoss;

pub(super) const PAGE: u64 = 4096;
const SECTOR: usize = 512;
const SECTORS: usize = PAGE as usize / SECTOR;
static ZEROES: [u8; PAGE as usize] = [0; PAGE as usize];

/// The bytes of one page; `None` means all zeroes. They are in an `Arc`, so that copying a disk is
/// cheap.
type Block = Option<Arc<[u8; PAGE as usize]>>;

#[derive(Debug, Clone, Default)]
pub(super) struct SimulatedFileContent {
    device: Vec<Block>,
    device_len: u64,
    /// Pages whose cached content may differ from the device.
    cache: BTreeMap<usize, Cached>,
    len: u64,
    /// Pages that the device cannot read until they are overwritten.
    unreadable: BTreeSet<usize>,
}

#[derive(Debug, Clone, Default)]
struct Cached {
    block: Block,
    /// Dirty sectors, one bit each.
    dirty: u8,
    /// Sectors that a failed sync dropped, one bit each. To drop a sector is to mark it clean
    /// without writing it, so its new content is only in the cache.
    stale: u8,
    /// Earlier contents of sectors that were overwritten while dirty. A power cut may leave one of
    /// these on the device, because the kernel may write a dirty sector back at any time.
    older: Vec<(usize, [u8; SECTOR])>,
}

impl SimulatedFileContent {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Disk space of a file with this length.
    pub(super) fn allocated(len: u64) -> u64 {
        len.next_multiple_of(PAGE)
    }

    pub(super) fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let end = offset + buffer.len() as u64;
        if buffer.is_empty() {
            return Ok(());
        }
        if end > self.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if self
            .unreadable
            .range(pages_of(offset, end))
            .next()
            .is_some()
        {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        for (page, within, part) in pieces(offset, buffer.len()) {
            let block = self
                .cache
                .get(&page)
                .map_or_else(|| self.on_device(page), |it| &it.block);
            buffer[part].copy_from_slice(&bytes_of(block)[within]);
        }
        Ok(())
    }

    /// Returns how many bytes of a write succeed, given the unreadable pages in its range. If the
    /// write covers such a page completely, the page becomes readable again. If it covers only a
    /// part, the write stops before that page.
    pub(super) fn accept(&mut self, offset: u64, len: u64) -> u64 {
        let end = offset + len;
        while let Some(page) = self.unreadable.range(pages_of(offset, end)).next().copied() {
            let start = page as u64 * PAGE;
            if start < offset || end < start + PAGE {
                return start.saturating_sub(offset);
            }
            self.unreadable.remove(&page);
        }
        len
    }

    pub(super) fn write(&mut self, bytes: &[u8], offset: u64) {
        for (page, within, part) in pieces(offset, bytes.len()) {
            let device = self.on_device(page).clone();
            let cached = self.cache.entry(page).or_insert_with(|| Cached {
                block: device,
                ..Cached::default()
            });
            cached.write(&bytes[part], within);
        }
        let end = offset + bytes.len() as u64;
        self.len = self.len.max(end);
    }

    /// Syncs: all written data reaches the device.
    pub(super) fn sync(&mut self) {
        let device = &mut self.device;
        let cache = &mut self.cache;
        for (page, cached) in cache.iter_mut().filter(|(_, it)| it.dirty != 0) {
            // The kernel writes whole pages, so this also writes the page's sectors that an earlier
            // failed sync dropped.
            *block_mut(device, *page) = cached.block.clone();
        }
        cache.retain(|_, it| it.dirty == 0);
        self.device_len = self.len;
    }

    /// Fails a sync as ext4 does: some of the sectors reach the device, and all are clean
    /// afterwards, so that the next sync has nothing to write and succeeds.
    pub(super) fn fail_sync(&mut self, rng: &mut dyn Rng) {
        let device = &mut self.device;
        let cache = &mut self.cache;
        for (page, cached) in cache.iter_mut() {
            for sector in 0..SECTORS {
                if cached.dirty & bit(sector) == 0 {
                    continue;
                }
                if rng.random_bool(0.5) {
                    let bytes: [u8; SECTOR] = sector_of(&cached.block, sector);
                    put(block_mut(device, *page), sector, &bytes);
                } else {
                    cached.stale |= bit(sector);
                }
            }
            cached.dirty = 0;
            cached.older.clear();
        }
        cache.retain(|_, it| it.stale != 0);
    }

    /// Evicts clean pages from the cache. If a failed sync marked a sector clean without writing
    /// it, reading that sector now returns the old content of the device.
    pub(super) fn drop_cache(&mut self) {
        self.cache.retain(|_, it| it.dirty != 0);
    }

    /// Cuts the power. Unsynced data is kept or lost, sector by sector.
    pub(super) fn crash(&mut self, loss: &mut PowerCutLoss, rng: &mut dyn Rng) {
        let len = match self.len {
            len if len <= self.device_len => self.device_len,
            len if loss.keeps(rng) => len,
            len => match rng.random_range(self.device_len..=len) {
                cut if rng.random_bool(0.5) => cut / SECTOR as u64 * SECTOR as u64,
                _ => self.device_len,
            }
            .max(self.device_len),
        };
        for (page, cached) in std::mem::take(&mut self.cache) {
            for sector in (0..SECTORS).filter(|sector| cached.dirty & bit(*sector) != 0) {
                if let Some(bytes) = cached.after_crash(sector, loss, rng) {
                    put(block_mut(&mut self.device, page), sector, &bytes);
                }
            }
        }
        self.device_len = len;
        self.len = len;
        self.forget_beyond(len);
    }

    /// Changes a byte permanently: on the device, and in the cache.
    pub(super) fn flip(&mut self, offset: u64, mask: u8) -> bool {
        if offset >= self.len {
            return false;
        }
        let page = (offset / PAGE) as usize;
        let within = (offset % PAGE) as usize;
        if let Some(cached) = self.cache.get_mut(&page) {
            own(&mut cached.block)[within] ^= mask;
        }
        if offset < self.device_len {
            own(block_mut(&mut self.device, page))[within] ^= mask;
        }
        true
    }

    pub(super) fn make_unreadable(&mut self, range: Range<u64>) {
        self.unreadable.extend(pages_of(range.start, range.end));
    }

    /// The bytes that the file would hold after a power cut in which all unsynced data is lost.
    pub(super) fn durable_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.device_len as usize);
        for page in 0..self.device_len.div_ceil(PAGE) as usize {
            bytes.extend_from_slice(bytes_of(self.on_device(page)));
        }
        bytes.truncate(self.device_len as usize);
        bytes
    }

    pub(super) fn has_unsynced(&self) -> bool {
        self.len != self.device_len || self.cache.values().any(|it| it.dirty != 0)
    }

    fn on_device(&self, page: usize) -> &Block {
        self.device.get(page).unwrap_or(&None)
    }

    /// Clears the device's bytes from `len`, the end of the file, onwards, because they must read
    /// as zeros when the file grows again.
    fn forget_beyond(&mut self, len: u64) {
        self.device.truncate(len.div_ceil(PAGE) as usize);
        let within = (len % PAGE) as usize;
        if within != 0
            && let Some(block) = self.device.get_mut((len / PAGE) as usize)
            && block.is_some()
        {
            own(block)[within..].fill(0);
        }
    }
}

impl Cached {
    fn write(&mut self, bytes: &[u8], within: Range<usize>) {
        // The kernel writes whole pages. So once this write dirties the page, the sectors that an
        // earlier failed sync left unwritten (`stale`) are dirty again too.
        self.dirty |= self.stale;
        self.stale = 0;
        for sector in within.start / SECTOR..within.end.div_ceil(SECTOR) {
            if self.dirty & bit(sector) != 0 {
                self.older.push((sector, sector_of(&self.block, sector)));
            }
            self.dirty |= bit(sector);
        }
        if bytes.len() == PAGE as usize && bytes == ZEROES {
            self.block = None;
        } else {
            own(&mut self.block)[within].copy_from_slice(bytes);
        }
    }

    /// Draws the content of a dirty sector after a power cut. `None` if the device keeps its old
    /// content.
    fn after_crash(
        &self,
        sector: usize,
        loss: &mut PowerCutLoss,
        rng: &mut dyn Rng,
    ) -> Option<[u8; SECTOR]> {
        let new = sector_of(&self.block, sector);
        if loss.keeps(rng) {
            let older: Vec<_> = self.older.iter().filter(|(of, _)| *of == sector).collect();
            let earlier = !older.is_empty() && !loss.is_none() && rng.random_bool(0.25);
            return Some(if earlier {
                older[rng.random_range(0..older.len())].1
            } else {
                new
            });
        }
        None
    }
}

fn bit(sector: usize) -> u8 {
    1 << sector
}

fn bytes_of(block: &Block) -> &[u8; PAGE as usize] {
    block.as_deref().unwrap_or(&ZEROES)
}

fn own(block: &mut Block) -> &mut [u8; PAGE as usize] {
    Arc::make_mut(block.get_or_insert_with(|| Arc::new(ZEROES)))
}

fn block_mut(device: &mut Vec<Block>, page: usize) -> &mut Block {
    if device.len() <= page {
        device.resize(page + 1, None);
    }
    &mut device[page]
}

fn sector_of(block: &Block, sector: usize) -> [u8; SECTOR] {
    bytes_of(block)[sector * SECTOR..][..SECTOR]
        .try_into()
        .expect("a sector's length")
}

fn put(block: &mut Block, sector: usize, bytes: &[u8; SECTOR]) {
    own(block)[sector * SECTOR..][..SECTOR].copy_from_slice(bytes);
}

/// The numbers of the pages that overlap the byte range `[from, to)`.
fn pages_of(from: u64, to: u64) -> Range<usize> {
    (from / PAGE) as usize..to.div_ceil(PAGE) as usize
}

/// Splits a byte range by pages. Yields each page's number, the range within that page, and the
/// range within the caller's buffer.
fn pieces(offset: u64, len: usize) -> impl Iterator<Item = (usize, Range<usize>, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = offset + done as u64;
        let start = (at % PAGE) as usize;
        let take = (len - done).min(PAGE as usize - start);
        let part = done..done + take;
        done += take;
        (take > 0).then_some(((at / PAGE) as usize, start..start + take, part))
    })
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    fn content(pages: &SimulatedFileContent) -> Vec<u8> {
        let mut bytes = vec![0; pages.len() as usize];
        pages.read(&mut bytes, 0).unwrap();
        bytes
    }

    fn synced(bytes: &[u8]) -> SimulatedFileContent {
        let mut pages = SimulatedFileContent::default();
        pages.write(bytes, 0);
        pages.sync();
        pages
    }

    #[test]
    fn synced_data_survives_every_power_cut() {
        for seed in 0..500 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut pages = synced(&[7; 700]);
            pages.write(&[9; 3000], 700);
            pages.crash(&mut PowerCutLoss::draw(&mut rng), &mut rng);
            assert_eq!(content(&pages)[..700], [7; 700]);
        }
    }

    #[test]
    fn unsynced_sectors_are_kept_or_lost_each_on_its_own() {
        let mut kept = 0;
        let mut lost = 0;
        let mut torn = 0;
        let mut mixed = 0;
        for seed in 0..300 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut pages = synced(&[1; 4096]);
            pages.write(&[2; 4096], 0);
            pages.crash(&mut PowerCutLoss::draw(&mut rng), &mut rng);
            let bytes = content(&pages);
            let kinds: Vec<u8> = bytes
                .chunks(SECTOR)
                .map(|sector| match sector {
                    _ if sector.iter().all(|byte| *byte == 2) => 0,
                    _ if sector.iter().all(|byte| *byte == 1) => 1,
                    _ => 2,
                })
                .collect();
            kept += kinds.iter().filter(|kind| **kind == 0).count();
            lost += kinds.iter().filter(|kind| **kind == 1).count();
            torn += kinds.iter().filter(|kind| **kind == 2).count();
            mixed += usize::from(kinds.iter().any(|kind| *kind != kinds[0]));
        }
        assert!(
            kept > 100 && lost > 100 && torn == 0 && mixed > 50,
            "{kept} {lost} {torn} {mixed}"
        );
    }

    #[test]
    fn after_a_failed_sync_the_data_is_lost() {
        let mut gone = 0;
        for seed in 0..50 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut pages = synced(&[1; 4096]);
            pages.write(&[2; 4096], 0);
            pages.fail_sync(&mut rng);
            assert_eq!(
                content(&pages),
                [2; 4096],
                "the cache still shows what was written"
            );
            assert!(!pages.has_unsynced());
            pages.sync();
            pages.drop_cache();
            gone += usize::from(content(&pages) != [2; 4096]);
        }
        assert!(gone > 45, "{gone}");
    }

    #[test]
    fn a_crash_may_keep_any_unsynced_version_of_a_sector() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..300 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut pages = synced(&[1; 512]);
            pages.write(&[2; 512], 0);
            pages.write(&[3; 512], 0);
            pages.crash(
                &mut PowerCutLoss {
                    kept: 0.7,
                    ordered: false,
                    ended: false,
                },
                &mut rng,
            );
            seen.insert(content(&pages)[0]);
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), [1, 2, 3]);
    }

    #[test]
    fn an_unsynced_length_may_shrink_and_shows_no_old_bytes() {
        for seed in 0..200 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut pages = synced(&[1; 600]);
            pages.write(&[2; 9000], 600);
            pages.crash(&mut PowerCutLoss::draw(&mut rng), &mut rng);
            let len = pages.len();
            assert!((600..=9600).contains(&len));
            pages.write(&[5], 9600);
            let bytes = content(&pages);
            assert!(bytes[len as usize..9600].iter().all(|byte| *byte == 0));
        }
    }

    #[test]
    fn an_unreadable_page_heals_when_it_is_overwritten() {
        let mut pages = synced(&[0; 5000]);
        assert!(pages.flip(4100, 0x10));
        assert!(!pages.flip(5000, 0x10));
        assert_eq!(content(&pages)[4100], 0x10);
        pages.make_unreadable(10..20);
        assert!(pages.read(&mut [0; 4], 4090).is_err());
        pages.read(&mut [0; 4], 4096).unwrap();
        assert_eq!((pages.accept(0, 512), pages.accept(8, 4500)), (0, 0));
        assert!(pages.read(&mut [0; 4], 18).is_err());
        assert_eq!(pages.accept(0, 4500), 4500);
        pages.read(&mut [0; 4], 18).unwrap();
    }
}
