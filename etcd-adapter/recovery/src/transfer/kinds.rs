//! Takes kinds out of a state, and puts them back into one (ADR 48).
//!
//! The new states have no history, because their journals begin with a compaction anyway.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use bytes::Bytes;
use etcd_replica::boot::generation;
use etcd_replica::partitions::TABLE_KEY;
use etcd_replica::store::Store;
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::{
    AuthState, ImportedStateMetadata, KeyRange, Revision, Row, StateRestorer, Version, VersionId,
};
use tokio::task::yield_now;

use super::{ClusterContent, PART_BYTES, bytes_of};

impl ClusterContent {
    /// The revision of the split that has made this state's marker or label of a kind. Both sides
    /// of one split have the same, and a later split has a higher one.
    pub fn split_at(&self, kind: ObjectKind) -> Option<Revision> {
        let live = |key: &str| self.state.index().live_version(key.as_bytes());
        let (_, version) = live(kind.marker_key()).or(live(kind.label_key()))?;
        Some(version.at.main)
    }

    /// The number of live keys of a kind.
    pub fn keys_of(&self, kind: ObjectKind) -> u64 {
        let range = KeyRange::new(kind.prefix().into(), kind.prefix_end().into());
        self.state.index().live_in(&range).keys
    }

    /// Returns this state with markers in the place of the `kinds`, and the first state of each
    /// kind: its keys with their revisions and leases, the partition table, and the label.
    ///
    /// All parts read their values from this state's store, so they need no further space.
    pub fn split(
        self,
        kinds: &BTreeSet<ObjectKind>,
    ) -> anyhow::Result<(ClusterContent, BTreeMap<ObjectKind, ClusterContent>)> {
        let revision = self.state.revision() + 1;
        let markers = kinds.iter().map(|kind| kind.marker_key());
        let labels = kinds.iter().map(|kind| kind.label_key());
        let row = |(key, sub): (&str, _)| Row {
            at: VersionId {
                main: revision,
                sub,
            },
            key: key.as_bytes().into(),
            value: Bytes::new(),
            create: revision,
            version: 1,
            lease: 0,
        };
        let rows: Vec<Row> = markers.chain(labels).zip(0..).map(row).collect();
        self.store.append(rows.clone())?;
        let (markers, labels) = rows.split_at(kinds.len());

        let mut parts = BTreeMap::new();
        for (&kind, label) in kinds.iter().zip(labels.chunks(1)) {
            let wants =
                |key: &[u8]| ObjectKind::of_key(key) == Some(kind) || key == TABLE_KEY.as_bytes();
            let imported = ImportedStateMetadata {
                revision,
                compact_revision: revision,
                leases: self.leases_of(wants),
                alarms: Vec::new(),
                auth: AuthState::default(),
            };
            parts.insert(kind, self.part(imported, wants, label)?);
        }
        let stays = |key: &[u8]| ObjectKind::of_key(key).is_none_or(|it| !kinds.contains(&it));
        Ok((self.part(self.records(revision), stays, markers)?, parts))
    }

    /// The live keys that `wants` accepts, and then the `new` rows, which must be in the store.
    fn part(
        &self,
        imported: ImportedStateMetadata,
        wants: impl Fn(&[u8]) -> bool,
        new: &[Row],
    ) -> anyhow::Result<ClusterContent> {
        let all = KeyRange::new(Bytes::new(), Bytes::from_static(b"\0"));
        let now = VersionId::end_of(self.state.revision());
        let index = self.state.index();
        let mut live: Vec<(_, Version)> = Vec::new();
        index.walk(&all, now, None, usize::MAX, &mut |key, version| {
            live.extend(wants(key).then(|| (key.clone(), *version)));
            true
        });
        live.sort_unstable_by_key(|(_, version)| version.at);
        let mut restore = StateRestorer::import(imported);
        for (key, version) in live {
            restore.version(&key, version)?;
        }
        for row in new {
            restore.row(row)?;
        }
        Ok(self.with_state_of(ClusterContent::new(self.store.clone(), restore.finish()?)))
    }

    /// This state's leases, alarms and users, for a state that begins at `revision`.
    fn records(&self, revision: Revision) -> ImportedStateMetadata {
        let leases = self.state.leases().iter();
        ImportedStateMetadata {
            revision,
            compact_revision: revision,
            leases: leases.map(|(id, it)| (*id, it.ttl)).collect(),
            alarms: self.state.alarms().collect(),
            auth: self.state.auth().clone(),
        }
    }

    /// This state without its markers, and with the keys of each of the `kinds` in the place of its
    /// own keys of that kind. `store` must be empty.
    ///
    /// Each journal has counted its own revisions, so the keys of the kinds get new ones. These end
    /// at the clock's revision. So no client has seen them, even if the sources are old, and a
    /// later restore still begins above them.
    pub async fn merge(
        &self,
        kinds: &BTreeMap<ObjectKind, &ClusterContent>,
        now_ms: u64,
        store: Store,
    ) -> anyhow::Result<ClusterContent> {
        let count: u64 = kinds.iter().map(|(kind, it)| it.keys_of(*kind)).sum();
        let count = Revision::try_from(count)?;
        let revisions = kinds.values().map(|it| it.state.revision());
        let highest = revisions.fold(self.state.revision(), Revision::max);
        let revision = generation::by_clock(now_ms).max(highest + count);

        let mut imported = self.records(revision);
        let mut leases: BTreeMap<i64, i64> = imported.leases.into_iter().collect();
        let mut new_ids = BTreeMap::new();
        for (&kind, content) in kinds {
            for (id, ttl) in content.leases_of(|key| ObjectKind::of_key(key) == Some(kind)) {
                // A split copies leases with their ids, so two journals may have the same one.
                let mut free = id;
                while free == 0 || leases.contains_key(&free) {
                    free = free.wrapping_add(1);
                }
                leases.insert(free, ttl);
                new_ids.insert((kind, id), free);
            }
        }

        imported.leases = leases.into_iter().collect();
        let mut assembly = Assembly::new(imported, store);
        let stays = |key: &[u8]| match ObjectKind::of_key(key) {
            Some(kind) => !kinds.contains_key(&kind),
            None => ObjectKind::ALL
                .iter()
                .all(|it| key != it.marker_key().as_bytes()),
        };
        assembly.add_live(self, stays, |row| row).await?;
        let mut last = revision - count;
        for (&kind, content) in kinds {
            let renumber = |row: Row| {
                last += 1;
                Row {
                    at: VersionId::start_of(last),
                    lease: new_ids.get(&(kind, row.lease)).copied().unwrap_or(0),
                    ..row
                }
            };
            let wants = |key: &[u8]| ObjectKind::of_key(key) == Some(kind);
            assembly.add_live(content, wants, renumber).await?;
        }
        ensure!(last == revision, "the merged state lacks some keys");
        let sources = kinds
            .iter()
            .filter_map(|(kind, it)| Some((*kind, it.source?)));
        Ok(ClusterContent {
            merged: sources.collect(),
            ..self.with_state_of(assembly.finish()?)
        })
    }

    /// A state that was built from this one comes from the same source.
    fn with_state_of(&self, built: ClusterContent) -> ClusterContent {
        ClusterContent {
            source: self.source,
            journal_name: self.journal_name.clone(),
            generation_above: self.generation_above.max(self.state.generation()),
            ..built
        }
    }

    /// The id and the TTL of each lease that has a key that `wants` accepts.
    fn leases_of(&self, wants: impl Fn(&[u8]) -> bool) -> Vec<(i64, i64)> {
        self.state
            .leases()
            .iter()
            .filter(|(_, lease)| lease.keys.iter().any(|key| wants(key)))
            .map(|(id, lease)| (*id, lease.ttl))
            .collect()
    }
}

/// A state that is being built from rows, which must come in the order of their places.
struct Assembly {
    restore: StateRestorer,
    store: Store,
    /// The rows that are not in the store yet.
    part: Vec<Row>,
    part_bytes: usize,
}

impl Assembly {
    fn new(imported: ImportedStateMetadata, store: Store) -> Assembly {
        Assembly {
            restore: StateRestorer::import(imported),
            store,
            part: Vec::new(),
            part_bytes: 0,
        }
    }

    /// Adds the present version of each key that `wants` accepts, as `change` returns it.
    async fn add_live(
        &mut self,
        source: &ClusterContent,
        wants: impl Fn(&[u8]) -> bool,
        mut change: impl FnMut(Row) -> Row,
    ) -> anyhow::Result<()> {
        let index = source.state.index();
        let mut from = VersionId::default();
        while let Some(rows) = source.rows(&mut from)? {
            for row in rows {
                let live = index.live_version(&row.key);
                if live.is_some_and(|(_, version)| version.at == row.at) && wants(&row.key) {
                    self.add(change(row))?;
                }
            }
            yield_now().await;
        }
        Ok(())
    }

    fn add(&mut self, row: Row) -> anyhow::Result<()> {
        self.restore.row(&row)?;
        self.part_bytes += bytes_of(&row);
        self.part.push(row);
        if self.part_bytes >= PART_BYTES {
            self.part_bytes = 0;
            self.store.append(std::mem::take(&mut self.part))?;
        }
        Ok(())
    }

    fn finish(self) -> anyhow::Result<ClusterContent> {
        self.store.append(self.part)?;
        Ok(ClusterContent::new(self.store, self.restore.finish()?))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn store() -> Store {
        Store::memory(Arc::default())
    }

    /// A state with one write for each key and lease, from `first` on. The value is the revision.
    fn written(first: Revision, keys: &[(&str, i64)]) -> ClusterContent {
        let imported = ImportedStateMetadata {
            revision: first + keys.len() as Revision,
            compact_revision: -1,
            leases: vec![(7, 60), (9, 30)],
            alarms: Vec::new(),
            auth: AuthState::default(),
        };
        let mut assembly = Assembly::new(imported, store());
        for (revision, (key, lease)) in (first..).zip(keys) {
            let row = Row {
                at: VersionId::start_of(revision),
                key: key.as_bytes().into(),
                value: revision.to_string().into(),
                create: revision,
                version: 1,
                lease: *lease,
            };
            assembly.add(row).unwrap();
        }
        assembly.finish().unwrap()
    }

    /// Each live key with its revision and lease, in the order of the revisions.
    fn live(content: &ClusterContent) -> Vec<String> {
        let rows = content.live_rows(|_| true).unwrap();
        let text = |row: &Row| format!("{} {} {}", row.key.escape_ascii(), row.at.main, row.lease);
        rows.iter().map(text).collect()
    }

    #[test]
    fn a_kind_leaves_with_its_revisions_leases_and_quotas() {
        let keys = [
            ("/registry/events/a", 0),
            ("/registry/events/a", 7),
            ("/registry/masterleases/a", 9),
            (TABLE_KEY, 0),
        ];
        let main = written(2, &keys);
        let (main, parts) = main.split(&BTreeSet::from([ObjectKind::Events])).unwrap();
        let events = &parts[&ObjectKind::Events];
        let expected = [
            "/registry/events/a 3 7",
            "/etcd-adapter/partitions 5 0",
            "/etcd-adapter/kind/events 7 0",
        ];
        assert_eq!(live(events), expected);
        assert_eq!(events.leases_of(|_| true), [(7, 60)]);
        assert_eq!(events.state().leases().len(), 1);
        let expected = [
            "/registry/masterleases/a 4 9",
            "/etcd-adapter/partitions 5 0",
            "/etcd-adapter/moved/events 7 0",
        ];
        assert_eq!(live(&main), expected);
    }

    #[tokio::test]
    async fn a_merge_drops_markers_and_old_keys_and_keeps_leases_apart() {
        let main = [
            ("/registry/masterleases/a", 7),
            ("/registry/events/old", 0),
            ("/registry/pods/kept", 0),
            (ObjectKind::Leases.marker_key(), 0),
        ];
        let main = written(2, &main);
        let events = [
            (ObjectKind::Events.label_key(), 0),
            ("/registry/events/new", 7),
        ];
        let events = written(500, &events);
        let kinds = BTreeMap::from([(ObjectKind::Events, &events)]);
        let clock = generation::by_clock(NOW_MS);
        // The second clock is behind the revisions.
        for (now_ms, revision) in [(NOW_MS, clock), (0, 503)] {
            let merged = main.merge(&kinds, now_ms, store()).await.unwrap();
            let new = format!("/registry/events/new {revision} 8");
            let expected = [
                "/registry/masterleases/a 2 7",
                "/registry/pods/kept 4 0",
                new.as_str(),
            ];
            assert_eq!(live(&merged), expected);
            assert_eq!(merged.leases_of(|_| true), [(7, 60), (8, 60)]);
            assert_eq!(merged.state().revision(), revision);
        }
    }
}
