//! The failure detector: a sliding window of readiness checks for each member, and the backoff
//! between admissions. It does no I/O. The caller passes in the time.
//!
//! The window counts checks, not time. So a node that has just started, or was paused, accuses no
//! member.
//!
//! Here a member counts as ready if it serves. A missing vote or a full disk makes no member fail,
//! because a successor gets its vote only after it has passed a check, and because all disks fill
//! up at the same rate.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use proto::peer::NodeHealth;
use tokio::time::Instant;

use crate::node::peer_disks::SILENCE;
use crate::state::Catalogue;

/// Time between two checks. It equals the interval of the health reports.
pub const INTERVAL: Duration = Duration::from_millis(500);
/// A fit member was unready in at most one of this many checks: 5 s of a minute, which allows for
/// an election.
const FIT_MISSES_ONE_IN: usize = 12;
/// The longest backoff between two admissions of one name, in windows: an hour by default. The
/// first is one window.
const BACKOFF_MAX: u32 = 60;

#[derive(Debug)]
pub struct FailureDetector {
    /// Twice the setting `replace-after`.
    window: Duration,
    reports: BTreeMap<u64, Report>,
    members: BTreeMap<u64, Results>,
    /// By name: when a node was last admitted, and the backoff that follows.
    admissions: BTreeMap<String, (Instant, Duration)>,
}

#[derive(Debug)]
struct Report {
    at: Instant,
    ready: bool,
    zone: String,
    checkpoints_held: Vec<u64>,
}

#[derive(Debug, Default)]
struct Results {
    name: String,
    /// The results of the checks in the window, the newest last.
    ready: VecDeque<bool>,
}

impl Results {
    fn count(&self, ready: bool) -> usize {
        self.ready.iter().filter(|it| **it == ready).count()
    }
}

impl FailureDetector {
    pub fn new(replace_after: Duration) -> FailureDetector {
        let window = 2 * replace_after;
        FailureDetector {
            window,
            reports: BTreeMap::new(),
            members: BTreeMap::new(),
            admissions: BTreeMap::new(),
        }
    }

    /// Number of checks in a full window.
    fn length(&self) -> usize {
        (self.window.as_millis() / INTERVAL.as_millis()) as usize
    }

    pub fn on_report(&mut self, node: u64, health: &NodeHealth, at: Instant) {
        let zone = health.zone.clone();
        let checkpoints_held = health.checkpoints_held.clone();
        self.reports.insert(
            node,
            Report {
                at,
                ready: health.serves,
                zone,
                checkpoints_held,
            },
        );
    }

    /// Checks every member once. A silent member counts as unready.
    pub fn check(&mut self, catalogue: &Catalogue, now: Instant) {
        // A new id under a known name is an admission. Every node notes it, so that the backoff
        // outlasts a leader.
        let names: BTreeSet<&String> = self.members.values().map(|results| &results.name).collect();
        let new = catalogue
            .members
            .iter()
            .filter(|(node, _)| !self.members.contains_key(node));
        let admitted: Vec<_> = new
            .map(|(_, it)| &it.member.name)
            .filter(|name| names.contains(*name))
            .collect();
        self.admissions
            .retain(|_, (at, _)| now.duration_since(*at) < 2 * BACKOFF_MAX * self.window);
        admitted
            .into_iter()
            .for_each(|name| self.back_off(name, now));

        self.reports
            .retain(|_, report| now.duration_since(report.at) < SILENCE);
        self.members
            .retain(|node, _| catalogue.members.contains_key(node));
        let length = self.length();
        for (node, record) in &catalogue.members {
            let results = self.members.entry(*node).or_default();
            results.name.clone_from(&record.member.name);
            let ready = self.reports.get(node).is_some_and(|report| report.ready);
            results
                .ready
                .push_back(ready && !catalogue.quarantined.contains(node));
            if results.ready.len() > length {
                results.ready.pop_front();
            }
        }
    }

    /// Whether the member was unready in more than half of a window. The checks need not be
    /// consecutive, so a crash loop counts, too.
    pub fn has_failed(&self, node: u64) -> bool {
        self.members
            .get(&node)
            .is_some_and(|results| 2 * results.count(false) > self.length())
    }

    /// Whether the member has sent no recent report.
    pub fn is_silent(&self, node: u64) -> bool {
        !self.reports.contains_key(&node)
    }

    /// Whether the member was ready in the last check.
    pub fn is_ready(&self, node: u64) -> bool {
        self.members
            .get(&node)
            .is_some_and(|results| results.ready.back() == Some(&true))
    }

    /// Whether the member is ready, and holds the newest checkpoint of every journal.
    pub fn has_caught_up(&self, node: u64, catalogue: &Catalogue) -> bool {
        let Some(report) = self.reports.get(&node) else {
            return false;
        };
        let newest = |journal: &u64| {
            catalogue
                .checkpoints(*journal)
                .filter(|(_, it)| it.registered.is_some())
                .last()
        };
        self.is_ready(node)
            && catalogue
                .journals
                .keys()
                .filter_map(newest)
                .all(|(id, _)| report.checkpoints_held.contains(&id))
    }

    /// Whether the member has caught up, and was ready in nearly all checks of a window.
    pub fn is_fit(&self, node: u64, catalogue: &Catalogue) -> bool {
        let is_steady = |results: &Results| {
            results.count(true) >= self.length() - self.length() / FIT_MISSES_ONE_IN
        };
        self.members.get(&node).is_some_and(is_steady) && self.has_caught_up(node, catalogue)
    }

    /// The zone that the member has reported recently.
    pub fn zone_of(&self, node: u64) -> Option<&str> {
        self.reports.get(&node).map(|report| report.zone.as_str())
    }

    pub fn may_admit(&self, name: &str, now: Instant) -> bool {
        self.admissions
            .get(name)
            .is_none_or(|(at, backoff)| now.duration_since(*at) >= *backoff)
    }

    /// Doubles the time before the next node of this name is admitted, because each admission
    /// copies all journals.
    pub fn back_off(&mut self, name: &str, now: Instant) {
        let backoff = self
            .admissions
            .get(name)
            .map_or(self.window, |(_, backoff)| 2 * *backoff);
        self.admissions.insert(
            name.to_owned(),
            (now, backoff.min(BACKOFF_MAX * self.window)),
        );
    }
}
