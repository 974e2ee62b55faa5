//! Tracks the watchers that are behind, and chooses where the catch-up reader next reads the
//! store's log for them.
//!
//! If the log is read from the lowest place (revision and sub-revision) that a watcher needs, one
//! pass serves all watchers. But a watcher that begins millions of revisions in the past would then
//! hold up those that only missed the last second. So watchers are grouped by how far they are
//! behind, and the groups take turns. A watcher changes its group as it advances. Groups add little
//! work, because a row is read once for each group, and there are few groups.

use std::collections::{BTreeMap, BTreeSet};

use super::WatcherKey;
use etcd_state::mvcc::{Revision, VersionId};

/// For each group, the most revisions that its watchers may be behind. A watcher belongs to the
/// first group that fits.
const GROUPS: [Revision; 5] = [1 << 16, 1 << 20, 1 << 24, 1 << 28, Revision::MAX];

/// A session (a client's watch stream) whose queue has space for more events. The first field is
/// the session's number. The second is the ID of the session's watcher that is receiving a large
/// revision in parts, if there is one. Until that watcher has all parts, no other watcher of the
/// session may be served.
pub type WatchSessionWithSpace = (u64, Option<i64>);

#[derive(Debug, Default)]
pub struct WatchersBehind {
    /// For each session, its watchers that are behind: the place that each needs next, and its ID.
    sessions: BTreeMap<u64, BTreeSet<(VersionId, i64)>>,
    count: usize,
    /// The group that was served last.
    turn: usize,
}

impl WatchersBehind {
    pub fn insert(&mut self, key: WatcherKey, from: VersionId) {
        let places = self.sessions.entry(key.session).or_default();
        let is_new = places.insert((from, key.id));
        debug_assert!(is_new, "a watcher is listed once");
        self.count += usize::from(is_new);
    }

    pub fn remove(&mut self, key: WatcherKey, from: VersionId) {
        let Some(places) = self.sessions.get_mut(&key.session) else {
            return;
        };
        let was_listed = places.remove(&(from, key.id));
        debug_assert!(was_listed, "a watcher is listed at its place");
        self.count -= usize::from(was_listed);
        if places.is_empty() {
            self.sessions.remove(&key.session);
        }
    }

    pub fn len(&self) -> usize {
        debug_assert_eq!(self.count == 0, self.sessions.is_empty());
        self.count
    }

    pub fn sessions(&self) -> impl Iterator<Item = u64> {
        self.sessions.keys().copied()
    }

    /// The watchers of these sessions that need a place in `[from, to)` next.
    pub fn within(
        &self,
        ready: &[WatchSessionWithSpace],
        from: VersionId,
        to: VersionId,
    ) -> impl Iterator<Item = (WatcherKey, VersionId)> {
        let range = (from.min(to), i64::MIN)..(to, i64::MIN);
        ready.iter().flat_map(move |(session, only)| {
            let places = self.sessions.get(session).into_iter().flat_map({
                let range = range.clone();
                move |places| places.range(range.clone())
            });
            let places = places.filter(move |(_, id)| only.is_none_or(|only| only == *id));
            places.map(|(at, id)| {
                (
                    WatcherKey {
                        session: *session,
                        id: *id,
                    },
                    *at,
                )
            })
        })
    }

    /// Gives the turn to the next group that has a watcher to serve, and returns the lowest place
    /// that this group needs. Only places before `end`, and only watchers of the `ready` sessions,
    /// count.
    pub fn next(
        &mut self,
        ready: &[WatchSessionWithSpace],
        newest: Revision,
        end: VersionId,
    ) -> Option<VersionId> {
        let (turn, lowest) = (1..=GROUPS.len()).find_map(|step| {
            let group = (self.turn + step) % GROUPS.len();
            let from = VersionId::start_of(newest.saturating_sub(GROUPS[group]));
            let to = if group == 0 {
                end
            } else {
                VersionId::start_of(newest.saturating_sub(GROUPS[group - 1])).min(end)
            };
            let lowest = ready
                .iter()
                .filter_map(|one| self.within(&[*one], from, to).next())
                .map(|(_, at)| at)
                .min();
            Some((group, lowest?))
        })?;
        self.turn = turn;
        Some(lowest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_furthest_behind_hold_up_no_others() {
        let newest = 100_000_000;
        let mut behind = WatchersBehind::default();
        let places = [5, 9, newest - 2_000_000, newest - 20, newest - 10];
        for (from, session) in places.into_iter().zip(1..) {
            behind.insert(WatcherKey { session, id: 0 }, VersionId::start_of(from));
        }
        let ready: Vec<WatchSessionWithSpace> =
            behind.sessions().map(|session| (session, None)).collect();
        let end = VersionId::start_of(newest);
        let turns: Vec<_> = (0..6)
            .map(|_| behind.next(&ready, newest, end).unwrap().main)
            .collect();
        assert_eq!(
            turns,
            [
                newest - 2_000_000,
                5,
                newest - 20,
                newest - 2_000_000,
                5,
                newest - 20
            ]
        );
        assert_eq!(
            behind.next(&ready[3..], newest, end),
            Some(VersionId::start_of(newest - 20)),
            "the others are not ready"
        );
        assert_eq!(
            behind.next(&ready[3..], newest, VersionId::start_of(newest - 20)),
            None
        );
    }
}
