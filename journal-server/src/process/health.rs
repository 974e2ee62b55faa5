//! Health checks: the state of each part of the node, gathered for `/livez`, `/readyz` and the
//! operator's tool.
//!
//! Live means that the process does not need a restart. Ready means that the next machine may be
//! restarted: this node serves clients, and counts for a majority unless it is a spare. A degraded
//! part reports its trouble, but affects neither liveness nor readiness.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use proto::Trouble;

use crate::process::metrics;

/// The registry of health checks. A part of the node registers with [`HealthRegistry::check`], and
/// unregisters by dropping the [`HealthCheckHandle`].
#[derive(Debug, Clone, Default)]
pub struct HealthRegistry(Arc<Mutex<BTreeMap<String, State>>>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Ok,
    Degraded(Trouble, String),
    CannotVote(Trouble, String),
    NotReady(Trouble, String),
    NotLive(Trouble, String),
}

/// The entry of one part in the registry.
#[derive(Debug)]
pub struct HealthCheckHandle {
    health: HealthRegistry,
    name: String,
}

/// A line of the report.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct HealthLine {
    pub name: String,
    pub live: bool,
    pub ready: bool,
    /// The short name of the trouble. Empty while the part is healthy.
    pub trouble: String,
    /// Why the part has that trouble. Empty while the part is healthy.
    pub reason: String,
}

impl State {
    fn trouble(&self) -> Option<(Trouble, &str)> {
        match self {
            State::Ok => None,
            State::Degraded(trouble, reason)
            | State::CannotVote(trouble, reason)
            | State::NotReady(trouble, reason)
            | State::NotLive(trouble, reason) => Some((*trouble, reason)),
        }
    }
}

impl HealthRegistry {
    /// Registers a check with this name. The check is initially ready, and replaces an existing
    /// check of the same name.
    pub fn check(&self, name: impl Into<String>) -> HealthCheckHandle {
        let check = HealthCheckHandle {
            health: self.clone(),
            name: name.into(),
        };
        check.ok();
        check
    }

    pub fn report(&self) -> Vec<HealthLine> {
        let lines = self.0.lock();
        lines
            .iter()
            .map(|(name, state)| {
                let (trouble, reason) = state.trouble().unzip();
                HealthLine {
                    name: name.clone(),
                    live: !matches!(state, State::NotLive(..)),
                    ready: matches!(state, State::Ok | State::Degraded(..)),
                    trouble: trouble
                        .map(|trouble| trouble.to_string())
                        .unwrap_or_default(),
                    reason: reason.unwrap_or_default().to_owned(),
                }
            })
            .collect()
    }

    pub fn live(&self) -> bool {
        self.report().iter().all(|line| line.live)
    }

    pub fn ready(&self) -> bool {
        self.report().iter().all(|line| line.ready)
    }

    /// Whether the node is ready, apart from its vote.
    pub fn serves(&self) -> bool {
        !self
            .0
            .lock()
            .values()
            .any(|state| matches!(state, State::NotReady(..) | State::NotLive(..)))
    }

    /// The current troubles, each as `trouble: reason`.
    pub fn troubles(&self) -> Vec<String> {
        let troubles = self.0.lock();
        troubles
            .values()
            .filter_map(State::trouble)
            .map(|(trouble, reason)| format!("{trouble}: {reason}"))
            .collect()
    }

    /// Replaces a check's state, or removes the check if `state` is `None`. Also updates the gauge
    /// that counts how many checks report each trouble.
    fn replace(&self, name: &str, state: Option<State>) {
        let gauge = |state: &Option<State>| {
            let (trouble, _) = state.as_ref()?.trouble()?;
            Some(metrics::journal_trouble.series([&trouble.to_string()]))
        };
        let mut checks = self.0.lock();
        if let Some(gauge) = gauge(&state) {
            gauge.increment(1.0);
        }
        let before = match state {
            Some(state) => checks.insert(name.to_owned(), state),
            None => checks.remove(name),
        };
        if let Some(gauge) = gauge(&before) {
            gauge.decrement(1.0);
        }
    }
}

impl HealthCheckHandle {
    pub fn ok(&self) {
        self.set(State::Ok);
    }

    /// Reports that the part works, but needs an operator's attention.
    pub fn degraded(&self, trouble: Trouble, reason: impl Into<String>) {
        self.set(State::Degraded(trouble, reason.into()));
    }

    /// Reports that the node serves clients, but that a majority cannot rely on it. The node is not
    /// ready.
    pub fn cannot_vote(&self, trouble: Trouble, reason: impl Into<String>) {
        self.set(State::CannotVote(trouble, reason.into()));
    }

    /// Reports that clients should use another node.
    pub fn not_ready(&self, trouble: Trouble, reason: impl Into<String>) {
        self.set(State::NotReady(trouble, reason.into()));
    }

    /// The process should be restarted.
    pub fn not_live(&self, trouble: Trouble, reason: impl Into<String>) {
        self.set(State::NotLive(trouble, reason.into()));
    }

    fn set(&self, state: State) {
        self.health.replace(&self.name, Some(state));
    }
}

impl Drop for HealthCheckHandle {
    fn drop(&mut self) {
        self.health.replace(&self.name, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_check_decides_liveness_and_readiness() {
        let health = HealthRegistry::default();
        let disk = health.check("disk");
        let group = health.check("group kubernetes");
        assert!(health.live() && health.ready() && health.troubles().is_empty());

        disk.degraded(Trouble::DISK_SLOW, "a sync takes 2 s");
        assert!(health.live() && health.ready());
        assert_eq!(health.troubles(), ["disk-slow: a sync takes 2 s"]);

        group.cannot_vote(Trouble::FOLLOWER_BEHIND, "kubernetes");
        assert!(health.serves() && !health.ready());

        group.not_ready(Trouble::NO_LEADER, "kubernetes");
        assert!(health.live() && !health.serves() && !health.ready());

        disk.not_live(Trouble::DISK_SLOW, "stuck");
        assert!(!health.live());
        assert_eq!(
            health.troubles(),
            ["disk-slow: stuck", "no-leader: kubernetes"]
        );

        disk.ok();
        drop(group);
        assert!(health.live() && health.ready() && health.troubles().is_empty());
    }
}
