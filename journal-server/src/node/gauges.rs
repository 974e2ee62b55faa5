//! Metrics of this node's groups: positions, leadership, and how far followers lag behind. The
//! gauges are set periodically, so that the append path does not have to set them.

use std::collections::BTreeMap;

use crate::journal::{IntakePolicy, Leadership, RaftGroup};
use crate::node::LocalNode;
use crate::node::catalogue::RaftGroups;
use crate::node::checkpoints::{TrimDecision, allowed_trim};
use crate::process::metrics::{self, Gauge};
use crate::state::TrimPolicy;

/// The gauges of every group that ever ran in this process. A metrics recorder never removes a
/// gauge, so obsolete gauges are set to 0. The groups that hold checkpoints have no gauges, because
/// a new such group is created every few minutes, and their gauges would pile up.
#[derive(Default)]
pub struct GroupGauges {
    groups: BTreeMap<u64, OfGroup>,
}

struct OfGroup {
    /// `journal_info`, by each name that the journal has had.
    names: BTreeMap<String, Gauge>,
    leads: Gauge,
    start: Gauge,
    committed: Gauge,
    applied: Gauge,
    quota: Gauge,
    disk_bytes: Gauge,
    /// By the name of the follower.
    lags: BTreeMap<String, Gauge>,
    /// Only for journals that are trimmed up to checkpoints.
    checkpoints: Option<OfCheckpoints>,
}

struct OfCheckpoints {
    registered: Gauge,
    bytes: Gauge,
    tail_bytes: Gauge,
    trim_waits: Gauge,
}

impl GroupGauges {
    pub fn update(&mut self, node: &LocalNode, groups: &RaftGroups) {
        let step_ms = groups
            .with_catalogue(|catalogue| catalogue.steps.last().map_or(0, |step| step.time_ms));
        metrics::journal_exchange_step_seconds
            .series([])
            .set(step_ms as f64 / 1000.0);
        let running = groups.all();
        for group in running
            .iter()
            .filter(|group| matches!(group.intake(), IntakePolicy::Entries { .. }))
        {
            let of_group = self
                .groups
                .entry(group.id())
                .or_insert_with(|| OfGroup::new(&group.id().to_string()));
            of_group.update_name(group.id(), groups.name_of(group.id()).unwrap_or_default());
            of_group.update(group);
            of_group.update_checkpoints(node, groups, group);
        }
        for (_, closed) in self
            .groups
            .iter()
            .filter(|(id, _)| !running.iter().any(|group| group.id() == **id))
        {
            closed.reset();
        }
    }
}

impl OfGroup {
    fn new(journal: &str) -> OfGroup {
        OfGroup {
            names: BTreeMap::new(),
            leads: metrics::journal_leads.series([journal]),
            start: metrics::journal_start_position.series([journal]),
            committed: metrics::journal_commit_position.series([journal]),
            applied: metrics::journal_applied_position.series([journal]),
            quota: metrics::journal_quota_bytes.series([journal]),
            disk_bytes: metrics::journal_segment_disk_bytes.series([journal]),
            lags: BTreeMap::new(),
            checkpoints: None,
        }
    }

    /// A journal's name changes when its filling is published, and when another journal replaces
    /// it.
    fn update_name(&mut self, id: u64, name: String) {
        self.names
            .iter()
            .filter(|(other, _)| **other != name)
            .for_each(|(_, info)| info.set(0.0));
        let info = || metrics::journal_info.series([id.to_string().as_str(), name.as_str()]);
        self.names.entry(name.clone()).or_insert_with(info).set(1.0);
    }

    fn update(&mut self, group: &RaftGroup) {
        let progress = group.progress();
        let status = group.status();
        let leads = matches!(
            group.leadership(),
            Leadership::Leading { .. } | Leadership::Transferring(_)
        );
        self.leads.set(f64::from(u8::from(leads)));
        self.disk_bytes
            .set(group.replica().log().disk_bytes() as f64);
        self.start.set(progress.start as f64);
        self.committed.set(progress.tail as f64);
        self.applied.set(progress.applied as f64);
        if let IntakePolicy::Entries { quota_bytes, .. } = group.intake() {
            self.quota.set(quota_bytes as f64);
        }
        self.lags.values().for_each(|lag| lag.set(0.0));
        let own = group.replica().node();
        for (node, member) in status
            .nodes
            .iter()
            .filter(|(node, _)| leads && **node != own)
        {
            let lag = self.lags.entry(member.name.clone()).or_insert_with(|| {
                metrics::journal_peer_lag_positions.series([&group.id().to_string(), &member.name])
            });
            let next = status.matched.get(node).map_or(0, |matched| matched + 1);
            lag.set(progress.tail.saturating_sub(next) as f64);
        }
    }

    fn update_checkpoints(&mut self, node: &LocalNode, groups: &RaftGroups, group: &RaftGroup) {
        let id = group.id();
        let (is_checkpointed, newest) = groups.with_catalogue(|catalogue| {
            let policy = catalogue.journals.get(&id).map(|record| record.policy);
            let newest = catalogue
                .checkpoints(id)
                .filter_map(|(_, it)| it.registered)
                .last();
            (policy == Some(TrimPolicy::Checkpointed), newest)
        });
        if !is_checkpointed {
            return;
        }
        let gauges = self
            .checkpoints
            .get_or_insert_with(|| OfCheckpoints::new(&id.to_string()));
        gauges
            .registered
            .set(newest.map_or(0.0, |it| it.time_ms as f64 / 1000.0));
        gauges.bytes.set(newest.map_or(0.0, |it| it.bytes as f64));
        // A closed journal gets no further checkpoint, so its tail must not raise an alert.
        let tail_bytes = group
            .replica()
            .log()
            .bytes_above(newest.map_or(0, |it| it.position));
        gauges
            .tail_bytes
            .set(if group.progress().closed_at.is_some() {
                0.0
            } else {
                tail_bytes as f64
            });
        let waits = matches!(group.leadership(), Leadership::Leading { .. })
            && matches!(
                allowed_trim(node, groups, group),
                TrimDecision::WaitsFor { .. }
            );
        gauges.trim_waits.set(f64::from(u8::from(waits)));
    }

    fn reset(&self) {
        let gauges = [
            &self.leads,
            &self.start,
            &self.committed,
            &self.applied,
            &self.quota,
            &self.disk_bytes,
        ];
        let of_checkpoints = self.checkpoints.iter().flat_map(OfCheckpoints::all);
        let labelled = self.names.values().chain(self.lags.values());
        gauges
            .into_iter()
            .chain(labelled)
            .chain(of_checkpoints)
            .for_each(|gauge| gauge.set(0.0));
    }
}

impl OfCheckpoints {
    fn new(journal: &str) -> OfCheckpoints {
        OfCheckpoints {
            registered: metrics::journal_checkpoint_registered_seconds.series([journal]),
            bytes: metrics::journal_checkpoint_bytes.series([journal]),
            tail_bytes: metrics::journal_checkpoint_tail_bytes.series([journal]),
            trim_waits: metrics::journal_checkpoint_trim_waits.series([journal]),
        }
    }

    fn all(&self) -> [&Gauge; 4] {
        [
            &self.registered,
            &self.bytes,
            &self.tail_bytes,
            &self.trim_waits,
        ]
    }
}
