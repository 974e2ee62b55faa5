//! Raised alarms and the writes that they block: `NOSPACE` blocks every write that may grow the
//! store and is not essential, `CORRUPT` blocks every write.
//!
//! Alarms are part of the replicated state, so an alarm takes effect at the same position on all
//! adapters.

use std::collections::BTreeSet;

use super::types::{Alarm, CommandAnswer, CommandRefusal};
use crate::command::{AlarmAction, AlarmKind, Command, quota_cost};

pub(super) type RaisedAlarms = BTreeSet<Alarm>;

/// Refuses the command if a raised alarm blocks it.
pub(super) fn check(
    alarms: &RaisedAlarms,
    command: &Command,
    is_essential: bool,
) -> Result<(), CommandRefusal> {
    if alarms.is_empty() {
        return Ok(());
    }
    let raised = |kind| alarms.iter().any(|alarm| alarm.kind == kind);
    let writes = matches!(
        command,
        Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Compact { .. }
            | Command::LeaseGrant { .. }
            | Command::LeaseRevoke { .. }
            | Command::Expire { .. }
    );
    if writes && raised(AlarmKind::Corrupt) {
        return Err(CommandRefusal::Corrupt);
    }
    // A command can grow the store if and only if it has a quota cost.
    if !is_essential && quota_cost(command) > 0 && raised(AlarmKind::NoSpace) {
        return Err(CommandRefusal::NoSpace);
    }
    Ok(())
}

/// The answer to an alarm request: the alarm that it raises or clears. The list is empty if the
/// request clears an alarm that is not raised.
pub(super) fn answer(alarms: &RaisedAlarms, action: AlarmAction, alarm: Alarm) -> CommandAnswer {
    let concerned = action == AlarmAction::Activate || alarms.contains(&alarm);
    CommandAnswer::Alarms(if concerned { vec![alarm] } else { vec![] })
}
