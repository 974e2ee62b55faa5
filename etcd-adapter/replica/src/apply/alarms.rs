//! Logs one line when an alarm is raised and one when it ends, each with the name of the alarm's
//! member. Alarms are raised and ended by journal entries, so every adapter logs these changes,
//! whichever adapter or operator caused them.

use std::collections::BTreeSet;

use etcd_state::command::AlarmKind;
use etcd_state::mvcc::{Alarm, MvccState};
use proto::Trouble;

/// The raised alarms, as they were logged last.
#[derive(Default)]
pub struct LoggedAlarms(BTreeSet<Alarm>);

impl LoggedAlarms {
    /// Logs what changed since the last call.
    pub fn log_changes(&mut self, state: &MvccState) {
        if state.alarms().eq(self.0.iter().copied()) {
            return;
        }
        let now: BTreeSet<Alarm> = state.alarms().collect();
        let member = |alarm: &Alarm| {
            let name = state.member(alarm.member).map(|member| member.name.clone());
            name.filter(|name| !name.is_empty())
                .unwrap_or_else(|| format!("{:x}", alarm.member))
        };
        for alarm in now.difference(&self.0) {
            let trouble = match alarm.kind {
                AlarmKind::NoSpace => Trouble::NO_SPACE,
                AlarmKind::Corrupt => Trouble::DISAGREES,
            };
            tracing::error!(
                %trouble,
                member = member(alarm),
                "alarm {} raised: writes are refused",
                name_of(alarm.kind)
            );
        }
        for alarm in self.0.difference(&now) {
            tracing::info!(
                member = member(alarm),
                "alarm {} ended",
                name_of(alarm.kind)
            );
        }
        self.0 = now;
    }
}

fn name_of(kind: AlarmKind) -> &'static str {
    match kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    }
}
