//! Fair queuing of writes: limits the work that one user has between proposal and apply.
//!
//! Commands are sent and applied in order, so a command waits for all that were proposed before it.
//! Each user without the role `root` may have only [`USER_BYTES_MAX`] of commands in that queue.
//! The user's further commands wait here, where they delay no other user.
//!
//! With partitions, a user has that limit in each partition. Otherwise the events of an API server,
//! which keep their permits while they wait for their partition, would hold up its node leases
//! here.

use etcd_state::command::Command;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use super::ProposeError;
use super::shares::WriteShareId;
use crate::process::per_client::PerClientSemaphores;

/// Bytes of one user's commands that may be proposed and not yet applied. Enough for two requests
/// of the largest default size, or thousands of small ones, so that the limit does not slow down a
/// user that is alone.
const USER_BYTES_MAX: usize = 4 << 20;
/// A command whose work depends on the stored data counts as at least this many bytes. The work is
/// not estimated from the index, because the commands ahead of it may add keys or enlarge values.
/// Apply limits the work of each such command instead.
const VARIABLE_COST_BYTES: usize = USER_BYTES_MAX / 4;
/// A grant counts as this many bytes, because a user's share of the leases is checked without the
/// grants in flight. So the user exceeds that share by at most about a thousand leases for each
/// adapter.
const GRANT_BYTES: usize = USER_BYTES_MAX / 1024;

/// The commands that count against one limit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    User(String),
    UserInShare(String, WriteShareId),
}

pub struct UserWriteLimits {
    /// One permit stands for one byte of [`USER_BYTES_MAX`].
    proposed: PerClientSemaphores<Scope>,
    /// Limits the bytes of the commands that wait for `proposed`.
    queued: PerClientSemaphores<Scope>,
}

impl UserWriteLimits {
    /// `partition_queue_bytes_max` is what the queue of one partition can hold.
    pub fn new(partition_queue_bytes_max: usize) -> UserWriteLimits {
        UserWriteLimits {
            proposed: PerClientSemaphores::new(USER_BYTES_MAX),
            queued: PerClientSemaphores::new(partition_queue_bytes_max.max(USER_BYTES_MAX)),
        }
    }

    /// Waits until the user may propose a command of `bytes`. The permit must stay with the command
    /// until it is applied or dropped. If the caller held it, a client could free it early by
    /// canceling its call.
    pub async fn admit(
        &self,
        user: &str,
        share: &WriteShareId,
        command: &Command,
        bytes: usize,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, ProposeError> {
        let has_variable_cost = match command {
            Command::Put(put) => put.ignore_value,
            Command::Txn(txn) => txn.has_variable_cost(),
            _ => false,
        };
        let bytes = bytes.min(USER_BYTES_MAX) as u32;
        let weight = match command {
            Command::LeaseGrant { .. } => bytes.max(GRANT_BYTES as u32),
            _ if has_variable_cost => bytes.max(VARIABLE_COST_BYTES as u32),
            _ => bytes,
        };
        // Commands of variable cost have one limit for all partitions, because a share counts only
        // their bytes.
        let scope = if has_variable_cost || share.is_of_store() {
            Scope::User(user.to_owned())
        } else {
            Scope::UserInShare(user.to_owned(), share.clone())
        };
        let proposed = self.proposed.of(&scope);
        if let Ok(permit) = proposed.clone().try_acquire_many_owned(weight) {
            return Ok(permit);
        }
        let _place = self
            .queued
            .of(&scope)
            .try_acquire_many_owned(share.queued_bytes(bytes as usize) as u32)
            .map_err(|_| ProposeError::TooMany)?;
        let permit = timeout_at(deadline, proposed.acquire_many_owned(weight)).await;
        permit
            .ok()
            .and_then(Result::ok)
            .ok_or(ProposeError::TooMany)
    }
}
