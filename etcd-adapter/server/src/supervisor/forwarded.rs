//! Keeps reads monotonic across a failover and a failback: tracks the position up to which standby
//! adapters have served this supervisor's clients (a high watermark).
//!
//! That position belongs in the file of the [served position](etcd_replica::failover::served). But
//! a failover must also work while that file's disk hangs. So the supervisor uses the value in its
//! memory, and another thread writes the file.
//!
//! The adapter process reads the file once it accepts clients again, because their last answers
//! from a standby adapter may still be on their way. From then on, no such answer leaves before the
//! file has its position. The disk works at that time, because the adapter process is ready.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use etcd_replica::failover::served::{self, ServedPositionWriter, ServedPositionWriterRole};
use parking_lot::Mutex;
use proto::Position;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_util::task::AbortOnDropHandle;

/// The key of a journal, and a position in it.
type Served = (u64, Position);

pub struct PositionServedElsewhere {
    latest: watch::Sender<Served>,
    record: Arc<Record>,
    /// Whether the adapter process may be serving clients too.
    is_shared: AtomicBool,
    _writing: AbortOnDropHandle<()>,
}

/// The supervisor's record in the file.
struct Record {
    data_dir: PathBuf,
    open: Mutex<Option<ServedPositionWriter>>,
}

impl Record {
    fn write(&self, (journal, position): Served) -> io::Result<()> {
        let mut open = self.open.lock();
        match &mut *open {
            Some(last) if last.journal == journal => last.advance(position),
            _ => {
                let opened = ServedPositionWriter::open(
                    &self.data_dir,
                    journal,
                    ServedPositionWriterRole::Supervisor,
                )?;
                open.insert(opened).advance(position)
            }
        }
    }

    async fn keep_writing(self: Arc<Record>, mut latest: watch::Receiver<Served>) {
        while latest.changed().await.is_ok() {
            let served = *latest.borrow_and_update();
            let record = self.clone();
            if let Ok(Err(error)) = spawn_blocking(move || record.write(served)).await {
                tracing::debug!("cannot record the served position: {error}");
            }
        }
    }
}

impl PositionServedElsewhere {
    pub fn new(data_dir: PathBuf) -> PositionServedElsewhere {
        let (latest, changes) = watch::channel((0, Position::NONE));
        let record = Arc::new(Record {
            data_dir,
            open: Mutex::default(),
        });
        let writing = tokio::spawn(record.clone().keep_writing(changes));
        PositionServedElsewhere {
            latest,
            record,
            is_shared: AtomicBool::new(false),
            _writing: AbortOnDropHandle::new(writing),
        }
    }

    /// Set this before the adapter process is told to accept clients. That also writes the latest
    /// position, because the other thread may be late, or may have failed.
    pub fn set_shared(&self, is_shared: bool) {
        self.is_shared.store(is_shared, Ordering::Relaxed);
        let latest = *self.latest.borrow();
        if is_shared
            && latest.1 != Position::NONE
            && let Err(error) = self.record.write(latest)
        {
            tracing::warn!("cannot record the served position: {error}");
        }
    }

    /// The adapter's journal, and how far its clients may have seen it, here or elsewhere.
    pub fn read(&self) -> Option<Served> {
        let (journal, in_file) = served::read(&self.record.data_dir)?;
        let latest = Some(*self.latest.borrow()).filter(|(of, _)| *of == journal);
        Some((journal, latest.map_or(in_file, |(_, it)| it.max(in_file))))
    }

    /// Records that clients are about to see the journal up to `position`, so that neither the next
    /// standby adapter nor this adapter serves them an older state.
    pub fn advance(&self, journal: u64, position: Position) -> io::Result<()> {
        self.latest.send_if_modified(|latest| {
            let is_new = latest.0 != journal || latest.1 < position;
            if is_new {
                *latest = (journal, position);
            }
            is_new
        });
        if self.is_shared.load(Ordering::Relaxed) {
            self.record.write((journal, position))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use local_cluster::eventually;

    use super::*;

    #[tokio::test]
    async fn only_a_shared_position_waits_for_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        ServedPositionWriter::open(dir.path(), 7, ServedPositionWriterRole::Adapter).unwrap();
        let forwarded = PositionServedElsewhere::new(dir.path().to_owned());
        let in_file = || served::read(dir.path()).unwrap().1;
        {
            let _hanging = forwarded.record.open.lock();
            forwarded.advance(7, Position(50)).unwrap();
            forwarded.advance(7, Position(40)).unwrap();
            assert_eq!(forwarded.read(), Some((7, Position(50))));
            assert_eq!(in_file(), Position::NONE);
        }
        let is_written = async || in_file() == Position(50);
        eventually("it is written", is_written).await.unwrap();

        forwarded.advance(7, Position(55)).unwrap();
        forwarded.set_shared(true);
        assert_eq!(in_file(), Position(55));
        forwarded.advance(7, Position(60)).unwrap();
        assert_eq!(in_file(), Position(60));
    }
}
