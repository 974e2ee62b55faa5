//! Leases: the keys attached to them, and when they were last renewed.
//!
//! A lease stores positions instead of times, because the state machine has no clock. An adapter measures the TTL on
//! its own clock and then proposes the expiry ([`crate::command::Command::Expire`]). The proposal names the position of
//! the renewal from which the adapter measured, and has no effect if the lease was renewed after that position.

use proto::Position;

use super::ids;
use super::state::State;
use super::types::{Answer, Refusal};

/// Chooses the id of a new lease. If the client requested an `id`, returns that id unless a lease already has it. If
/// `id` is 0, derives a free positive id from the entry's `position` and the command's `index` in that entry, so that
/// every adapter chooses the same id. A user could compute such an id, so an adapter draws a random id for each client
/// that requests none, before it proposes the grant.
///
/// Positions repeat after an import or a restore, and the holder of an old lease must not get hold of a new one. So the
/// id also depends on the cluster id, which an import changes, and on the generation and the revision, which a restore
/// raises. The generation differs even if a clock that was set back makes two restores raise the revision alike.
pub(super) fn choose_id(state: &State, id: i64, position: Position, index: usize) -> Result<i64, Refusal> {
    if id != 0 {
        return if state.leases.contains_key(&id) { Err(Refusal::LeaseExists) } else { Ok(id) };
    }
    let mut attempt = 0u64;
    loop {
        let from = [state.cluster ^ state.generation, state.revision as u64, position.0, index as u64, attempt];
        let id = (ids::number(&from) & i64::MAX as u64) as i64;
        if id != 0 && !state.leases.contains_key(&id) {
            return Ok(id);
        }
        attempt += 1;
    }
}

/// The answer to a keep-alive: the lease's granted TTL, or 0 if there is no such lease.
pub(super) fn keep_alive(state: &State, id: i64) -> Answer {
    Answer::KeepAlive { id, ttl: state.leases.get(&id).map_or(0, |lease| lease.ttl) }
}
