//! Refuses writes when the quota is reached or the store is short of disk space, and raises the NOSPACE alarm.

use tonic::Status;

use super::{Shared, status};
use crate::process::store_space::StoreSpace;
use etcd_state::command::{self, AlarmAction, AlarmKind, Command};
use etcd_state::mvcc::Alarm;

impl Shared {
    /// Refuses writes over the quota. The first refused write raises the NOSPACE alarm, unless compacted revisions are
    /// still being deleted. In that case the deletion will free space, so the shortage is temporary and affects only
    /// this adapter. An alarm would then be out of proportion, because it stops writes on all adapters until an
    /// operator disarms it.
    pub(super) fn check_quota(&self, command: &Command) -> Result<(), Status> {
        let cost = command::quota_cost(command);
        if cost == 0 {
            return Ok(());
        }
        let is_over = |bytes: u64| self.config.limits.quota_bytes.is_some_and(|quota| bytes + cost >= quota);
        if is_over(self.view.logical_bytes()) {
            // The view's size is a copy that is cheap to read, but it may be too high, because compacted rows are
            // deleted in the background. So check the state's exact size before refusing.
            let (bytes, will_shrink) = self.view.with_state(|state| (state.logical_bytes(), state.will_shrink()));
            if is_over(bytes) {
                if !will_shrink {
                    self.raise_no_space();
                }
                return Err(status::NO_SPACE.into());
            }
        }
        if self.is_below_reserve() { Err(status::NO_SPACE.into()) } else { Ok(()) }
    }

    /// Whether the store has less disk space left than its reserve.
    pub fn is_below_reserve(&self) -> bool {
        self.store_space.as_ref().is_some_and(StoreSpace::is_below_reserve)
    }

    /// Returns a NOSPACE alarm for this member while the journal refuses this adapter's writes for lack of space.
    /// Unlike other alarms, this one is not in the replicated state, and needs no disarming: it disappears once the
    /// journal accepts writes again.
    pub fn journal_alarm(&self) -> Option<Alarm> {
        let raised = self.proposer.is_out_of_space() && !self.view.has_alarm(AlarmKind::NoSpace);
        let member = self.member_id.get().copied().unwrap_or_default();
        raised.then_some(Alarm { kind: AlarmKind::NoSpace, member })
    }

    /// Proposes the NOSPACE alarm for all adapters, unless the alarm is already active.
    pub fn raise_no_space(&self) {
        let member = self.member_id.get().copied().unwrap_or_default();
        if !self.view.has_alarm(AlarmKind::NoSpace) {
            self.proposer.submit(Command::Alarm { action: AlarmAction::Activate, member, kind: AlarmKind::NoSpace });
        }
    }
}
