//! RocksDB's rate limiter, with a rate that can change while the database is open.
//!
//! Neither the crate nor RocksDB's C API can change the rate. So `.ci/build/rocksdb-limiter.cc` adds
//! one function to the library, which is compiled against that library's headers.

#![expect(unsafe_code, reason = "the crate cannot change a limiter's rate")]

use std::ffi::c_void;

use rocksdb::{AsRawPtr, Options};

/// The limiter grants its bytes in portions, which are this many microseconds apart.
const REFILL_MICROS: i64 = 4000;
/// RocksDB's default: a compaction goes ahead of a flush once in this many turns.
const FAIRNESS: i32 = 10;

/// `rocksdb_ratelimiter_t`, which only RocksDB's functions and our own one look into.
type Handle = c_void;

unsafe extern "C" {
    fn rocksdb_ratelimiter_create(rate: i64, refill_micros: i64, fairness: i32) -> *mut Handle;
    fn rocksdb_ratelimiter_destroy(handle: *mut Handle);
    fn rocksdb_options_set_ratelimiter(options: *mut c_void, handle: *mut Handle);
    fn journal_ratelimiter_set_rate(handle: *mut Handle, rate: i64);
}

pub(super) struct RocksDbRateLimiter(*mut Handle);

// SAFETY: the handle never changes, and the limiter is made to be shared by threads.
unsafe impl Send for RocksDbRateLimiter {}
// SAFETY: as above.
unsafe impl Sync for RocksDbRateLimiter {}

impl RocksDbRateLimiter {
    /// Limits the flushes and compactions of the database that is opened with these options.
    pub fn attach(options: &mut Options, bytes_per_second: u64) -> RocksDbRateLimiter {
        let rate = valid_rate(bytes_per_second);
        // SAFETY: nothing else uses the options meanwhile. They get a reference of their own to the
        // limiter, so they and the database may outlive the handle.
        unsafe {
            let handle = rocksdb_ratelimiter_create(rate, REFILL_MICROS, FAIRNESS);
            rocksdb_options_set_ratelimiter(options.as_raw_ptr().cast(), handle);
            RocksDbRateLimiter(handle)
        }
    }

    pub fn set(&self, bytes_per_second: u64) {
        // SAFETY: this value owns the handle, and the limiter takes a lock of its own.
        unsafe { journal_ratelimiter_set_rate(self.0, valid_rate(bytes_per_second)) }
    }
}

impl Drop for RocksDbRateLimiter {
    fn drop(&mut self) {
        // SAFETY: this value owns the handle.
        unsafe { rocksdb_ratelimiter_destroy(self.0) }
    }
}

fn valid_rate(bytes_per_second: u64) -> i64 {
    i64::try_from(bytes_per_second).unwrap_or(i64::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rocksdb::{DB, DBCompressionType};

    use super::*;

    /// At the first rate, the flush would take over an hour.
    #[test]
    fn a_new_rate_applies_to_a_flush_that_has_begun() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_compression_type(DBCompressionType::None);
        let limiter = RocksDbRateLimiter::attach(&mut options, 1000);
        let db = DB::open(&options, dir.path()).unwrap();
        db.put("key", vec![0; 4 << 20]).unwrap();
        let (done, is_done) = std::sync::mpsc::channel();
        let flush = std::thread::spawn(move || done.send(db.flush()));
        assert!(is_done.recv_timeout(Duration::from_millis(500)).is_err());
        limiter.set(1 << 30);
        assert_eq!(is_done.recv_timeout(Duration::from_secs(120)), Ok(Ok(())));
        flush.join().unwrap().unwrap();
    }
}
