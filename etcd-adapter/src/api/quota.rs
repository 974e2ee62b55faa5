//! Refuses writes when the quota is reached or the store is short of disk space, and raises the NOSPACE alarm.

use tonic::Status;

use super::{Shared, status};
use etcd_state::command::{self, Command};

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
        if is_over(self.replica.view.logical_bytes()) {
            // The view's size is a copy that is cheap to read, but it may be too high, because compacted rows are
            // deleted in the background. So check the state's exact size before refusing.
            let (bytes, will_shrink) =
                self.replica.view.with_state(|state| (state.logical_bytes(), state.will_shrink()));
            if is_over(bytes) {
                if !will_shrink {
                    self.replica.raise_no_space();
                }
                return Err(status::NO_SPACE.into());
            }
        }
        if self.replica.is_below_reserve() { Err(status::NO_SPACE.into()) } else { Ok(()) }
    }
}
