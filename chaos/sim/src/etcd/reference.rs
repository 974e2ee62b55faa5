//! The reference state machine: it replays the journal without any fault, and records the state
//! after every entry, every version of every key, and the effect of every write.

use std::collections::BTreeMap;

use bytes::Bytes;
use etcd_state::command::{self, Command, EntryBody, Op};
use etcd_state::mvcc::{
    self, CommandAnswer, CommandReply, ContentHasher, EntryOutcome, KvHasher, MvccState, Row,
    ValueLost, ValueReader, VersionId,
};
use proto::Position;
use proto::mvccpb::KeyValue;

use super::history::Tag;

/// The effect of one write.
#[derive(Debug, Clone)]
pub struct Effect {
    pub position: Position,
    pub reply: CommandReply,
    /// Whether it created a revision.
    pub changed: bool,
}

pub struct Reference {
    pub state: MvccState,
    rows: BTreeMap<VersionId, Row>,
    by_key: BTreeMap<Bytes, Vec<VersionId>>,
    /// The state hash after each entry, keyed by the position that follows the entry.
    hashes: BTreeMap<Position, u128>,
    pub effects: BTreeMap<Tag, Vec<Effect>>,
    /// The revisions of all compactions.
    pub compactions: Vec<i64>,
    pub granted: BTreeMap<i64, i64>,
    /// For each lease that ended: the position of the entry that ended it, and whether it expired
    /// (`true`) or was revoked.
    pub ended: BTreeMap<i64, (Position, bool)>,
    /// The number of adapters' entries that took effect.
    pub taken: usize,
    /// The number of adapters' entries that had no effect, for example because they were
    /// duplicates.
    pub skipped: usize,
    /// The state hashes that adapters reported, each with the position up to which the adapter had
    /// applied the journal.
    pub reports: Vec<(Position, u128)>,
    /// The content hash at each checkpoint's marker entry, by position.
    pub contents: BTreeMap<Position, u128>,
}

struct Past<'a>(&'a BTreeMap<VersionId, Row>);

impl ValueReader for Past<'_> {
    fn values(&self, places: &[VersionId]) -> Result<Vec<Bytes>, ValueLost> {
        let value = |at: &VersionId| match self.0.get(at) {
            Some(row) => Ok(row.value.clone()),
            None => Err(ValueLost {
                at: *at,
                why: "the reference has no such row".into(),
            }),
        };
        places.iter().map(value).collect()
    }
}

impl Reference {
    /// Begins with a state that has these rows.
    pub fn beginning_with(state: MvccState, rows: Vec<Row>) -> Reference {
        Reference {
            state,
            rows: rows.into_iter().map(|row| (row.at, row)).collect(),
            by_key: BTreeMap::new(),
            hashes: BTreeMap::new(),
            effects: BTreeMap::new(),
            compactions: Vec::new(),
            granted: BTreeMap::new(),
            ended: BTreeMap::new(),
            taken: 0,
            skipped: 0,
            reports: Vec::new(),
            contents: BTreeMap::new(),
        }
    }

    /// Builds the reference by applying `entries`. `checkpoints` lists the positions at which to
    /// record the content hash.
    pub fn of(
        cluster: u64,
        entries: &[(Position, Bytes)],
        checkpoints: &[Position],
    ) -> anyhow::Result<Reference> {
        let mut reference = Reference::beginning_with(MvccState::new(cluster), Vec::new());
        reference.hashes.insert(Position(0), reference.state.hash());
        for (position, payload) in entries {
            // Like an adapter, skip entries that cannot be decoded.
            let Ok(body) = command::decode(payload.clone()) else {
                continue;
            };
            reference.take(*position, &body)?;
            if checkpoints.contains(position) {
                reference
                    .contents
                    .insert(*position, ContentHasher::of(&reference.state));
            }
        }
        Ok(reference)
    }

    pub fn take(&mut self, position: Position, body: &EntryBody) -> anyhow::Result<()> {
        let mut revision = self.state.revision();
        let applied = mvcc::apply(&mut self.state, position, body, &Past(&self.rows))?;
        self.hashes.insert(position.next(), applied.hash);
        if applied.outcome != EntryOutcome::Taken {
            self.skipped += 1;
            return Ok(());
        }
        self.taken += 1;
        self.reports.extend(
            body.status_report
                .iter()
                .map(|status_report| (status_report.applied, status_report.hash)),
        );
        for row in applied.changes {
            self.by_key
                .entry(Bytes::copy_from_slice(&row.key))
                .or_default()
                .push(row.at);
            self.rows.insert(row.at, row);
        }
        for (command, reply) in body.commands.iter().zip(applied.replies) {
            let changed = reply.revision > revision;
            revision = reply.revision;
            match (command, &reply.result) {
                (Command::Compact { revision }, Ok(_)) => self.compactions.push(*revision),
                (Command::LeaseGrant { id, ttl }, Ok(_)) => {
                    self.granted.insert(*id, *ttl);
                }
                (Command::LeaseRevoke { id }, Ok(_)) => {
                    self.ended.insert(*id, (position, false));
                }
                (Command::Expire { lease, .. }, Ok(CommandAnswer::Expire { expired: true })) => {
                    self.ended.insert(*lease, (position, true));
                }
                _ => {}
            }
            if let Some(tag) = tag_of(command) {
                self.effects.entry(tag).or_default().push(Effect {
                    position,
                    reply,
                    changed,
                });
            }
        }
        Ok(())
    }

    /// The state hash after all entries below the position `applied`. Returns `None` if `applied`
    /// is beyond the last replayed entry. That can happen because adapters keep writing after the
    /// simulation has read the journal for this replay.
    pub fn hash_at(&self, applied: Position) -> Option<u128> {
        let (end, _) = self.hashes.last_key_value()?;
        let (_, hash) = self.hashes.range(..=applied).next_back()?;
        (applied <= *end).then_some(*hash)
    }

    /// What `HashKV` returns at a revision.
    pub fn hash_kv(&self, revision: i64) -> u32 {
        let hash = KvHasher::new(revision, self.state.compact_revision());
        hash.over(self.state.index(), self.rows.values()).hash
    }

    /// What a read of these keys returns at a revision.
    pub fn read(&self, key: &[u8], range_end: &[u8], revision: i64) -> Vec<KeyValue> {
        let mut found = Vec::new();
        for (candidate, places) in self.by_key.range(Bytes::copy_from_slice(key)..) {
            if !within(candidate, key, range_end) {
                break;
            }
            let newest = places.partition_point(|at| at.main <= revision);
            let Some(at) = newest.checked_sub(1).and_then(|last| places.get(last)) else {
                continue;
            };
            let row = &self.rows[at];
            if !row.is_tombstone() {
                found.push(key_value(row));
            }
        }
        found
    }

    /// All versions of these keys.
    pub fn history(&self, key: &[u8], range_end: &[u8]) -> Vec<&Row> {
        self.rows
            .values()
            .filter(|row| within(&row.key, key, range_end))
            .collect()
    }
}

fn within(candidate: &[u8], key: &[u8], range_end: &[u8]) -> bool {
    match range_end {
        [] => candidate == key,
        end => candidate >= key && candidate < end,
    }
}

pub fn key_value(row: &Row) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(&row.key),
        create_revision: row.create,
        mod_revision: row.at.main,
        version: row.version,
        value: row.value.clone(),
        lease: row.lease,
    }
}

/// The tag of the write that a command makes.
fn tag_of(command: &Command) -> Option<Tag> {
    match command {
        Command::Put(put) => Tag::of(&put.value),
        Command::Txn(txn) => txn
            .success
            .iter()
            .chain(&txn.failure)
            .find_map(|op| match op {
                Op::Put(put) => Tag::of(&put.value),
                _ => None,
            }),
        _ => None,
    }
}
