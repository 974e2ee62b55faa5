//! How far back a journal can be replayed with the history that its nodes hold (ADR 17). The client
//! and the status both use this, so that the status promises only what a command can read.

use crate::Position;
use crate::journal::{HeldHistory, Span};

/// The positions `[from, to)`, which follow the oldest checkpoint or the journal's beginning
/// without a gap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryReach {
    pub from: Position,
    pub to: Position,
    /// The time of that checkpoint, or of the journal's first entry, in milliseconds since 1970.
    pub from_ms: u64,
}

impl HistoryReach {
    /// The reach of all these nodes together, because one node may hold what another has missed.
    /// It begins at `lowest` or later. `None` if no replay can reach the newest entries.
    pub fn of(nodes: &[HeldHistory], lowest: Position) -> Option<HistoryReach> {
        let spans = nodes.iter().flat_map(|node| &node.spans);
        let newest = Span::joined(spans.copied().collect()).pop()?;
        let beginnings = nodes
            .iter()
            .filter(|node| node.first_ms > 0)
            .map(|node| (1, node.first_ms));
        let checkpoints = nodes
            .iter()
            .flat_map(|node| &node.checkpoints)
            .filter_map(|checkpoint| checkpoint.registered.as_ref())
            .map(|it| (it.position.saturating_add(1), it.registered_ms));
        let usable = newest.from.max(lowest.0)..=newest.to;
        let (from, from_ms) = checkpoints
            .chain(beginnings)
            .filter(|(from, _)| usable.contains(from))
            .min()?;
        Some(HistoryReach {
            from: Position(from),
            to: Position(newest.to),
            from_ms,
        })
    }
}

impl Span {
    /// Sorts spans, and joins those that touch or overlap.
    pub fn joined(mut spans: Vec<Span>) -> Vec<Span> {
        spans.retain(|span| span.from < span.to);
        spans.sort_by_key(|span| span.from);
        let mut joined: Vec<Span> = Vec::new();
        for span in spans {
            match joined.last_mut() {
                Some(last) if span.from <= last.to => last.to = last.to.max(span.to),
                _ => joined.push(span),
            }
        }
        joined
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::{Checkpoint, RegisteredCheckpoint};

    fn node(spans: &[(u64, u64)], checkpoints: &[u64], first_ms: u64) -> HeldHistory {
        let checkpoint = |position: &u64| Checkpoint {
            registered: Some(RegisteredCheckpoint {
                position: *position,
                registered_ms: 10 * position,
                ..RegisteredCheckpoint::default()
            }),
            ..Checkpoint::default()
        };
        HeldHistory {
            spans: spans.iter().map(|&(from, to)| Span { from, to }).collect(),
            checkpoints: checkpoints.iter().map(checkpoint).collect(),
            first_ms,
            disk_bytes: 0,
        }
    }

    #[test]
    fn the_reach_begins_at_the_oldest_base_without_a_gap() {
        let reach = |nodes: &[&HeldHistory], lowest: u64| {
            let nodes: Vec<HeldHistory> = nodes.iter().copied().cloned().collect();
            HistoryReach::of(&nodes, Position(lowest)).map(|it| (it.from.0, it.from_ms))
        };
        // Each of two nodes was down for a while, at different times.
        let one = node(&[(0, 40), (60, 100)], &[20, 90], 7);
        let other = node(&[(30, 70), (85, 100)], &[50, 90], 0);
        assert_eq!(reach(&[&one], 0), Some((91, 900)));
        assert_eq!(reach(&[&other], 0), Some((91, 900)));
        assert_eq!(reach(&[&one, &other], 0), Some((1, 7)));
        assert_eq!(reach(&[&one, &other], 22), Some((51, 500)));
        assert_eq!(reach(&[&node(&[(60, 100)], &[20], 0)], 0), None);
    }
}
