//! Leases: the keys attached to them, and when they were last renewed.
//!
//! A lease stores positions instead of times, because the state machine has no clock. An adapter
//! measures the TTL on its own clock and then proposes the expiry
//! ([`crate::command::Command::Expire`]). The proposal names the position of the renewal from which
//! the adapter measured, and has no effect if the lease was renewed after that position.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto::Position;

use super::ids;
use super::state::MvccState;
use super::types::{CommandAnswer, CommandRefusal};

/// How many leases each user without the role `root` has, so that admission can give each a fair
/// share.
#[derive(Clone, Debug, Default)]
pub struct LeaseCountsByUser {
    by_user: BTreeMap<Arc<str>, u64>,
    total: u64,
}

impl LeaseCountsByUser {
    pub fn of(&self, user: &str) -> u64 {
        self.by_user.get(user).copied().unwrap_or(0)
    }

    pub fn total(&self) -> u64 {
        self.total
    }

    pub fn by_user(&self) -> &BTreeMap<Arc<str>, u64> {
        &self.by_user
    }

    /// Counts a lease. Returns the copy of the name that all leases of the user share.
    pub(super) fn add(&mut self, user: &str) -> Arc<str> {
        let user = self
            .by_user
            .get_key_value(user)
            .map_or_else(|| user.into(), |(known, _)| known.clone());
        *self.by_user.entry(user.clone()).or_default() += 1;
        self.total += 1;
        user
    }

    pub(super) fn remove(&mut self, user: &str) {
        let Some(count) = self.by_user.get_mut(user) else {
            return;
        };
        *count -= 1;
        self.total -= 1;
        if *count == 0 {
            self.by_user.remove(user);
        }
        debug_assert_eq!(self.by_user.is_empty(), self.total == 0);
    }
}

/// Chooses the id of a new lease. If the client requested an `id`, returns that id unless a lease
/// already has it. If `id` is 0, derives a free positive id from the entry's `position` and the
/// command's `index` in that entry, so that every adapter chooses the same id. A user could compute
/// such an id, so an adapter draws a random id for each client that requests none, before it
/// proposes the grant.
///
/// Positions repeat after an import or a restore, and the holder of an old lease must not get hold
/// of a new one. So the id also depends on the cluster id, which an import changes, and on the
/// generation and the revision, which a restore raises. The generation differs even if a clock that
/// was set back makes two restores raise the revision alike.
pub(super) fn choose_id(
    state: &MvccState,
    id: i64,
    position: Position,
    index: usize,
) -> Result<i64, CommandRefusal> {
    if id != 0 {
        return if state.leases.contains_key(&id) {
            Err(CommandRefusal::LeaseExists)
        } else {
            Ok(id)
        };
    }
    let mut attempt = 0u64;
    loop {
        let from = [
            state.cluster ^ state.generation,
            state.revision as u64,
            position.0,
            index as u64,
            attempt,
        ];
        let id = (ids::number(&from) & i64::MAX as u64) as i64;
        if id != 0 && !state.leases.contains_key(&id) {
            return Ok(id);
        }
        attempt += 1;
    }
}

/// The answer to a keep-alive: the lease's granted TTL, or 0 if there is no such lease.
pub(super) fn keep_alive(state: &MvccState, id: i64) -> CommandAnswer {
    CommandAnswer::KeepAlive {
        id,
        ttl: state.leases.get(&id).map_or(0, |lease| lease.ttl),
    }
}
