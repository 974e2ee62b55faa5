//! [`RepairLogRegistry`] is the registry of all logs of this node, running or waiting for repair.
//! It answers the repair requests of peers even while no group runs here, so two nodes that are
//! damaged in different places can repair each other.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::process::offload::BlockingOffload;
use journal_log::{DamagedLog, Log, LogEntry, LogId, Vote};

/// A log that waits for its repair. The repair task shares it with the code that answers the repair
/// requests of peers. Access to the log may block on the disk, so each access copies the log's two
/// counters into atomics, which can be read without blocking.
pub(super) struct LogUnderRepair {
    /// The journal's name in log lines.
    pub(super) name: String,
    /// `None` once the log is repaired and has been taken out to be reopened.
    pub(super) damaged: Mutex<Option<DamagedLog>>,
    repaired: AtomicU64,
    damaged_segments: AtomicU64,
}

impl LogUnderRepair {
    pub(super) fn new(damaged: DamagedLog) -> Arc<LogUnderRepair> {
        let name = damaged.name().to_owned();
        let log = LogUnderRepair {
            name,
            damaged: Mutex::new(Some(damaged)),
            repaired: AtomicU64::default(),
            damaged_segments: AtomicU64::default(),
        };
        log.with(|_| ());
        Arc::new(log)
    }

    pub(super) fn with<T>(&self, access: impl FnOnce(&mut DamagedLog) -> T) -> T {
        self.try_with(access)
            .expect("taken only after the last round")
    }

    fn try_with<T>(&self, access: impl FnOnce(&mut DamagedLog) -> T) -> Option<T> {
        let mut damaged = self.damaged.lock();
        let damaged = damaged.as_mut()?;
        let value = access(damaged);
        self.repaired.store(damaged.repaired(), Ordering::Relaxed);
        self.damaged_segments
            .store(damaged.damaged_segments(), Ordering::Relaxed);
        Some(value)
    }
}

#[derive(Clone)]
pub(super) enum RepairRegistryLog {
    Running(Log),
    Waiting(Arc<LogUnderRepair>),
}

/// Every log of this node, by group.
#[derive(Default)]
pub struct RepairLogRegistry {
    holders: Mutex<BTreeMap<u64, (u64, RepairRegistryLog)>>,
    registered: AtomicU64,
    /// Number of filled holes, summed over the logs that are closed now.
    past: AtomicU64,
}

/// Removes a log from the registry when it is dropped.
pub(super) struct RepairRegistryGuard {
    repairs: Arc<RepairLogRegistry>,
    group: u64,
    number: u64,
}

/// The answer to a peer's repair request: the entries that this node holds in a range of positions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RepairAnswer {
    pub entries: Vec<LogEntry>,
    /// This node's vote. It is durable before the answer is sent.
    pub vote: Option<Vote>,
    pub last: Option<LogId>,
    /// The first position that this log can hold.
    pub first: u64,
    /// The requested positions that this node cannot read either.
    pub damaged: Vec<u64>,
    /// The purge mark, and the chain checksum at it.
    pub cut: Option<(LogId, u64)>,
}

impl RepairLogRegistry {
    pub(super) fn register(
        self: &Arc<Self>,
        group: u64,
        holder: RepairRegistryLog,
    ) -> RepairRegistryGuard {
        let number = self.registered.fetch_add(1, Ordering::Relaxed);
        self.holders.lock().insert(group, (number, holder));
        RepairRegistryGuard {
            repairs: self.clone(),
            group,
            number,
        }
    }

    /// Returns the entries that this node holds in `[from, to)`, up to about `max_bytes`. `None` if
    /// it has no such group.
    ///
    /// This function first reads the entries and the vote, and then waits until the log is synced,
    /// so that a crash cannot undo what the answer reports. So if the answer shows that an entry is
    /// missing here, the peer may rely on its absence for as long as this node's vote is unchanged.
    pub async fn answer(
        &self,
        offload: BlockingOffload,
        group: u64,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> io::Result<Option<RepairAnswer>> {
        let holder = self
            .holders
            .lock()
            .get(&group)
            .map(|(_, holder)| holder.clone());
        match holder {
            None => Ok(None),
            Some(RepairRegistryLog::Waiting(log)) => {
                let read = move || {
                    Ok(log.try_with(|damaged| answer_waiting(damaged, from, to, max_bytes)))
                };
                offload.run(read).await
            }
            Some(RepairRegistryLog::Running(log)) => {
                let reader = log.clone();
                let answer = offload
                    .run(move || Ok(answer_running(&reader, from, to, max_bytes)))
                    .await?;
                let (done, durable) = oneshot::channel();
                log.after_durable(Box::new(move |result| drop(done.send(result))));
                durable
                    .await
                    .unwrap_or_else(|_| Err(io::Error::other("the segment writer is gone")))?;
                Ok(Some(answer))
            }
        }
    }

    /// Holes filled since this process started.
    pub fn repaired(&self) -> u64 {
        let holders = self.holders.lock();
        let now: u64 = holders.values().map(|(_, holder)| holder.repaired()).sum();
        self.past.load(Ordering::Relaxed) + now
    }

    /// Segments that have holes now.
    pub fn damaged_segments(&self) -> u64 {
        self.holders
            .lock()
            .values()
            .map(|(_, holder)| holder.damaged_segments())
            .sum()
    }
}

impl RepairRegistryLog {
    fn repaired(&self) -> u64 {
        match self {
            RepairRegistryLog::Running(log) => log.repaired(),
            RepairRegistryLog::Waiting(log) => log.repaired.load(Ordering::Relaxed),
        }
    }

    fn damaged_segments(&self) -> u64 {
        match self {
            RepairRegistryLog::Running(log) => log.damaged_segments(),
            RepairRegistryLog::Waiting(log) => log.damaged_segments.load(Ordering::Relaxed),
        }
    }
}

impl Drop for RepairRegistryGuard {
    fn drop(&mut self) {
        let mut holders = self.repairs.holders.lock();
        let own = holders
            .get(&self.group)
            .is_some_and(|(number, _)| *number == self.number);
        if own && let Some((_, RepairRegistryLog::Running(log))) = holders.remove(&self.group) {
            self.repairs
                .past
                .fetch_add(log.repaired(), Ordering::Relaxed);
        }
    }
}

/// Maximum number of damaged positions in one answer. Further ones are reported in the next
/// answers.
const DAMAGED_MAX: usize = 4096;

fn answer_running(log: &Log, from: u64, to: u64, max_bytes: usize) -> RepairAnswer {
    // Read the vote first. The vote's term never decreases, so everything that is read afterwards
    // shows the log in that term or a later one.
    let vote = log.vote();
    let first = log.first_position();
    let last = log.last();
    let mut at = from.max(first);
    let end = to.min(last.map_or(0, |id| id.position + 1));
    let mut answer = RepairAnswer {
        vote,
        last,
        first,
        cut: log.purge_mark(),
        ..RepairAnswer::default()
    };
    let mut bytes_left = max_bytes;
    while at < end && bytes_left > 0 && answer.damaged.len() < DAMAGED_MAX {
        match log.read_blocking(at, end, bytes_left) {
            Ok(entries) if entries.is_empty() => break,
            // The log returns at least one entry, whatever its size. If this answer has entries
            // already, leave a large entry for the next answer, because the total might exceed what
            // a message can hold.
            Ok(entries) if entries[0].body.len() > bytes_left && !answer.entries.is_empty() => {
                break;
            }
            Ok(entries) => {
                at += entries.len() as u64;
                bytes_left = bytes_left.saturating_sub(entries.iter().map(LogEntry::weight).sum());
                answer.entries.extend(entries);
            }
            Err(_) => {
                answer.damaged.push(at);
                at += 1;
            }
        }
    }
    answer
}

fn answer_waiting(damaged: &DamagedLog, from: u64, to: u64, max_bytes: usize) -> RepairAnswer {
    let (entries, bad) = damaged.read(from, to, max_bytes);
    let first = damaged.purged().map_or(0, |mark| mark.position + 1);
    RepairAnswer {
        entries,
        vote: damaged.vote(),
        last: damaged.last(),
        first,
        damaged: bad,
        cut: None,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use journal_log::disk::fault::FaultDisk;
    use journal_log::{self, EntryKind, LogOptions, OpenedLog, OwnerIds, WriterStep};

    #[test]
    fn an_entry_that_does_not_fit_goes_into_the_next_answer() {
        let disk = FaultDisk::new(1);
        let dir = Path::new("/1");
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let open = || journal_log::open(disk.mount(), dir, ids, LogOptions::default()).unwrap();
        let OpenedLog::Ready {
            log, mut writer, ..
        } = open()
        else {
            panic!("an empty disk is not damaged")
        };
        for (position, len) in (0..).zip([10, 600, 950, 60, 70, 10]) {
            let entry = LogEntry::new(
                LogId::new(1, position),
                EntryKind::Entry,
                vec![position as u8; len],
            );
            log.append(vec![entry], Box::new(|_| ()));
            let WriterStep::Write(plan) = writer.next_batch() else {
                panic!("there is something to write")
            };
            let result = writer.perform(&plan);
            writer.report_synced_or_failed(plan, result);
        }
        let positions = |answer: RepairAnswer| {
            answer
                .entries
                .iter()
                .map(|entry| entry.id.position)
                .collect::<Vec<_>>()
        };
        for (from, expected) in [(1, vec![1]), (2, vec![2]), (3, vec![3, 4, 5])] {
            assert_eq!(positions(answer_running(&log, from, 9, 1000)), expected);
        }

        let path = &disk.files(dir)[0];
        let bytes = disk.durable_bytes(path).unwrap();
        let body = bytes
            .windows(70)
            .position(|some| some == [4u8; 70])
            .unwrap();
        assert!(disk.flip(path, body as u64, 1));
        disk.kill();
        let OpenedLog::Damaged(damaged) = open() else {
            panic!("a flipped bit in a synced entry is damage")
        };
        for (from, expected) in [(1, vec![1]), (2, vec![2]), (3, vec![3, 5])] {
            assert_eq!(positions(answer_waiting(&damaged, from, 9, 1000)), expected);
        }
    }
}
