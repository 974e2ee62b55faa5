//! The partitions' queues, as callers and the sending task share them. [`WriteShares`] decides;
//! this module adds the lock, and guards that give back a place or a permit however a call or a
//! command ends.
//!
//! A queue holds the command itself, and the sending task admits it. If the caller had to collect a
//! permit instead, a connection that is not polled, because its client does not read, would keep
//! its partition's whole share.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::shares::{ShareAdmission, WriteShareId, WriteShares};

/// No other lock is taken under its lock, so a [`SharePermit`] may be dropped anywhere else.
pub struct PartitionQueues<T>(Arc<Locked<T>>);

struct Locked<T> {
    shares: Mutex<WriteShares<T>>,
    /// Wakes the sending task.
    wake: Arc<Notify>,
}

/// Counts a command as in flight for its partition. It must stay with the command until that is
/// applied or dropped. If the caller held it, a client could free it early by canceling its call.
pub struct SharePermit<T> {
    queues: Arc<Locked<T>>,
    share: WriteShareId,
    bytes: usize,
}

/// A command's place in its partition's queue. Dropping it withdraws the command, unless that was
/// admitted.
pub struct QueuedCommandGuard<T> {
    queues: Arc<Locked<T>>,
    share: WriteShareId,
    ticket: u64,
}

pub enum QueueAdmissionOutcome<T> {
    Admitted(T, SharePermit<T>),
    Queued(QueuedCommandGuard<T>),
    Refused,
}

impl<T> Locked<T> {
    /// Changes the shares, and wakes the sending task if it can admit commands then.
    fn change<R>(&self, change: impl FnOnce(&mut WriteShares<T>) -> R) -> R {
        let mut shares = self.shares.lock();
        let result = change(&mut shares);
        let is_due = shares.is_due();
        drop(shares);
        if is_due {
            self.wake.notify_one();
        }
        result
    }
}

impl<T> PartitionQueues<T> {
    pub fn new(queued_bytes_max: usize, wake: Arc<Notify>) -> Self {
        PartitionQueues(Arc::new(Locked {
            shares: Mutex::new(WriteShares::new(queued_bytes_max)),
            wake,
        }))
    }

    pub fn offer(&self, share: WriteShareId, bytes: usize, command: T) -> QueueAdmissionOutcome<T> {
        match self.0.change(|shares| shares.offer(&share, bytes, command)) {
            ShareAdmission::Admitted(command) => QueueAdmissionOutcome::Admitted(
                command,
                SharePermit {
                    queues: self.0.clone(),
                    share,
                    bytes,
                },
            ),
            ShareAdmission::Queued(ticket) => QueueAdmissionOutcome::Queued(QueuedCommandGuard {
                queues: self.0.clone(),
                share,
                ticket,
            }),
            ShareAdmission::Refused(_) => QueueAdmissionOutcome::Refused,
        }
    }

    /// Takes the commands whose turn has come.
    pub fn admit(&self) -> Vec<(T, SharePermit<T>)> {
        let admitted = self.0.shares.lock().admit();
        let permit = |share, bytes| SharePermit {
            queues: self.0.clone(),
            share,
            bytes,
        };
        admitted
            .into_iter()
            .map(|(share, bytes, command)| (command, permit(share, bytes)))
            .collect()
    }

    pub fn withdraw_all(&self) -> Vec<T> {
        self.0.shares.lock().withdraw_all()
    }

    pub fn queued_commands(&self) -> usize {
        self.0.shares.lock().queued_commands()
    }
}

impl<T> Drop for SharePermit<T> {
    fn drop(&mut self) {
        self.queues
            .change(|shares| shares.release(&self.share, self.bytes));
    }
}

impl<T> QueuedCommandGuard<T> {
    /// Returns whether the command still waited. If so, it will never be sent.
    pub fn withdraw(&self) -> bool {
        self.queues
            .change(|shares| shares.withdraw(&self.share, self.ticket))
            .is_some()
    }
}

impl<T> Drop for QueuedCommandGuard<T> {
    fn drop(&mut self) {
        self.withdraw();
    }
}
