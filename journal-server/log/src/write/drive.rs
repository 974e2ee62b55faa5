//! Runs the writer: on a thread of its own in production, and as a task on simulated time in the
//! simulator.
//!
//! All writes and syncs happen on the writer's thread, never on the caller's. The caller's thread
//! belongs to the async runtime, which also sends heartbeats and serves all other journals. A
//! stalled disk must delay only the log that waits for it.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::thread::JoinHandle;
use std::time::Duration;

use super::{LogWriter, WriteBatch, WriterStep};
use crate::shared::LogShared;

/// Runs the writer on a thread of its own until the log is closed or fails.
pub fn spawn_writer_thread(writer: LogWriter, name: String) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(name)
        .spawn(move || writer.run_blocking())
}

impl LogWriter {
    /// Runs the writer on the calling thread until the log is closed or fails.
    pub fn run_blocking(mut self) {
        let shared = self.shared.clone();
        loop {
            let batch = match self.next_batch() {
                WriterStep::Write(batch) => batch,
                WriterStep::Closed => return,
                WriterStep::Idle => {
                    let is_idle = wait(&shared, self.idle_timeout());
                    match is_idle.then(|| self.on_idle()).flatten() {
                        Some(batch) => batch,
                        None => continue,
                    }
                }
            };
            let result = self.perform(&batch);
            self.report_synced_or_failed(batch, result);
        }
    }
}

/// Blocks until something is queued, at most for `limit`. Returns true if the time ran out and
/// nothing was queued.
fn wait(shared: &LogShared, limit: Option<Duration>) -> bool {
    let mut state = shared.state.lock();
    if state.has_work() {
        return false;
    }
    state.parked = true;
    let timed_out = match limit {
        Some(limit) => shared.wake.wait_for(&mut state, limit).timed_out(),
        None => {
            shared.wake.wait(&mut state);
            false
        }
    };
    state.parked = false;
    timed_out && !state.has_work()
}

/// Runs the writer as a task, on simulated time. `pause` simulates the latency of the disk: it is
/// awaited before a batch is performed, and again before the outcome is reported.
pub async fn drive_writer<P>(mut writer: LogWriter, mut pause: P)
where
    P: FnMut(&WriteBatch) -> Pin<Box<dyn Future<Output = ()> + Send>>,
{
    let shared = writer.shared.clone();
    loop {
        let batch = match writer.next_batch() {
            WriterStep::Write(batch) => batch,
            WriterStep::Closed => return,
            WriterStep::Idle => {
                if !park(&shared) {
                    continue;
                }
                let woken = match writer.idle_timeout() {
                    Some(idle_timeout) => {
                        tokio::time::timeout(idle_timeout, shared.notify.notified())
                            .await
                            .is_ok()
                    }
                    None => {
                        shared.notify.notified().await;
                        true
                    }
                };
                match (!woken).then(|| writer.on_idle()).flatten() {
                    Some(batch) => batch,
                    None => continue,
                }
            }
        };
        let watched = shared
            .options
            .sync_watch
            .as_ref()
            .map(|watch| watch.begins());
        pause(&batch).await;
        let result = writer.perform(&batch);
        pause(&batch).await;
        drop(watched);
        writer.report_synced_or_failed(batch, result);
    }
}

/// Records that the writer is about to wait for `notify`. Returns false if there is work, so the
/// writer must not wait.
fn park(shared: &LogShared) -> bool {
    let mut state = shared.state.lock();
    state.parked = !state.has_work();
    state.parked
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::{Arc, mpsc};

    use parking_lot::Mutex;

    use super::*;
    use crate::disk::fault::{DiskOpKind, FaultDisk};
    use crate::{EntryKind, LogEntry, LogId, LogOptions, OpenedLog, OwnerIds, SyncWatch};

    /// A disk that syncs nothing while the test holds the lock.
    #[derive(Debug, Default)]
    struct Stall(Mutex<()>);

    impl SyncWatch for Stall {
        fn watch(&self, sync: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
            let _running = self.0.lock();
            sync()
        }

        fn begins(&self) -> Box<dyn Send> {
            Box::new(())
        }
    }

    /// Records how many writes the disk has performed when a batch begins, and when it ends.
    #[derive(Debug, Clone)]
    struct WatchedBatches {
        disk: FaultDisk,
        writes: Arc<Mutex<Vec<u64>>>,
    }

    struct BatchUnderWay(WatchedBatches);

    impl WatchedBatches {
        fn note(&self) {
            let writes = self.disk.count(DiskOpKind::Write);
            self.writes.lock().push(writes);
        }
    }

    impl Drop for BatchUnderWay {
        fn drop(&mut self) {
            self.0.note();
        }
    }

    impl SyncWatch for WatchedBatches {
        fn watch(&self, sync: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
            sync()
        }

        fn begins(&self) -> Box<dyn Send> {
            Box::new(())
        }

        fn batch_begins(&self) -> Box<dyn Send + Sync> {
            self.note();
            Box::new(BatchUnderWay(self.clone()))
        }
    }

    /// The watch must begin before a batch's writes, and not only at its sync. While a file system
    /// is frozen for a backup, a write does not return, so the sync after it never begins.
    #[test]
    fn a_write_that_hangs_is_watched() {
        let disk = FaultDisk::new(1);
        let watch = WatchedBatches {
            disk: disk.clone(),
            writes: Arc::default(),
        };
        let options = LogOptions {
            sync_watch: Some(Arc::new(watch.clone())),
            ..LogOptions::default()
        };
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let opened = crate::open(disk.mount(), Path::new("/1"), ids, options);
        let Ok(OpenedLog::Ready {
            log, mut writer, ..
        }) = opened
        else {
            panic!("an empty disk is not damaged")
        };
        log.append(
            vec![LogEntry::new(LogId::new(1, 0), EntryKind::Entry, "entry")],
            Box::new(|_| ()),
        );
        let WriterStep::Write(batch) = writer.next_batch() else {
            panic!("there is something to write")
        };
        let result = writer.perform(&batch);
        writer.report_synced_or_failed(batch, result);
        let writes = watch.writes.lock().clone();
        assert!(
            matches!(writes.as_slice(), [before, after] if before < after),
            "{writes:?}"
        );
    }

    /// Callers must not block, because their thread also sends the heartbeats of all journals.
    #[test]
    fn a_stalled_sync_delays_no_caller() {
        let disk = Arc::new(Stall::default());
        let options = LogOptions {
            sync_watch: Some(disk.clone()),
            ..LogOptions::default()
        };
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let opened = crate::open(FaultDisk::new(1).mount(), Path::new("/1"), ids, options);
        let Ok(OpenedLog::Ready { log, writer, .. }) = opened else {
            panic!("an empty disk is not damaged")
        };
        let thread = spawn_writer_thread(writer, "writer".into()).unwrap();
        let (done, synced) = mpsc::channel();
        let appender = log.clone();
        let append = move |position| {
            let done = done.clone();
            let entry = LogEntry::new(LogId::new(1, position), EntryKind::Entry, "entry");
            appender.append(
                vec![entry],
                Box::new(move |result| done.send(result.is_ok()).unwrap()),
            );
        };
        // Begin with a lightly loaded log whose syncs are all fast.
        for position in 0..20 {
            append(position);
            assert!(synced.recv().unwrap());
        }

        let stalled = disk.0.lock();
        let (returned, returns) = mpsc::channel();
        std::thread::spawn(move || {
            (20..40).for_each(append);
            returned.send(()).unwrap();
        });
        returns
            .recv_timeout(Duration::from_secs(120))
            .expect("append must not wait for the disk");
        assert!(
            synced.try_recv().is_err(),
            "an append was answered although the disk is stalled"
        );
        drop(stalled);
        assert!(synced.recv().unwrap());
        log.close();
        thread.join().unwrap();
    }
}
