//! Change data capture for a migration: reads the writes that etcd has made since the bulk copy
//! (the base), and appends them to the journal as ordinary commands.
//!
//! A *round* turns each new revision of etcd's file into one Txn. Apply computes revisions and
//! versions itself, so the feeder sums the hashes of etcd's rows, and every copy must reach that
//! sum. The feeder is a producer like an adapter, so a late or repeated entry has no effect.
//!
//! Rare events end the attempt instead of being copied: a change of users, roles or members, an
//! alarm, a lease that returns with another TTL, and a revision that exceeds an entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use etcd_file::{DatabaseMetadata, LastCompaction, LiveDatabase};
use etcd_state::command::{
    Command, DeleteRange, EntryBody, Hello, LEVEL, Op, Put, Txn, encode, encoded_len,
};
use etcd_state::mvcc::{AuthState, Member, MvccState, Revision, Row, VersionId};
use futures::StreamExt;
use journal_client::{AppendError, Backoff, Entry, Journal};
use proto::Position;
use tokio::time::sleep;

use super::base::{OVERTAKEN, add_to_sum, place_after};
use super::pace::{WorkPace, bytes_of};
use super::rule::FeedProgress;

/// A round appends its rows once their keys and values have this many bytes.
const BATCH_BYTES: u64 = 1 << 20;
/// Limits on an entry with several commands. A member's node takes at least twice as many bytes.
const ENTRY_BYTES: usize = 2 << 20;
const ENTRY_COMMANDS: usize = 10_000;
/// Limit on the bytes of one revision that are held in memory. No entry takes a longer one.
const REVISION_BYTES_MAX: u64 = 16 << 20;
const TOO_LARGE: &str = "one revision of etcd is too large for an entry of the journal: delete no \
    large range of keys during the switch";
/// The TTL of a lease that etcd has revoked before a round could read it. The seal revokes it.
const REVOKED_TTL: i64 = 1;

/// Continues a state with the rows of etcd's file.
pub struct RowFeeder {
    producer: Producer,
    /// All rows up to this revision are appended.
    revision: Revision,
    compact_revision: Revision,
    sum: u64,
    /// The TTLs of the leases that the journal has.
    leases: BTreeMap<i64, i64>,
    auth: AuthState,
    members: Vec<Member>,
}

impl RowFeeder {
    /// `state` must be the state at the journal's end, which has no producer.
    pub async fn begin(journal: Arc<dyn Journal>, state: &MvccState) -> anyhow::Result<RowFeeder> {
        let leases = state.leases().iter();
        Ok(RowFeeder {
            producer: Producer::begin(journal, state).await?,
            revision: state.revision(),
            compact_revision: state.compact_revision(),
            sum: state.events_hash() as u64,
            leases: leases.map(|(id, lease)| (*id, lease.ttl)).collect(),
            auth: state.auth().clone(),
            members: state.members().cloned().collect(),
        })
    }

    /// Appends all that is new in the file, up to its end. Returns the file's last compaction.
    pub async fn round(
        &mut self,
        file: &LiveDatabase,
        pace: &mut WorkPace,
    ) -> anyhow::Result<LastCompaction> {
        self.check_unchanged(&file.records()?)?;
        let mut rows: Vec<Row> = Vec::new();
        loop {
            let first = VersionId::start_of(self.revision + 1);
            let piece = file.rows(rows.last().map_or(first, place_after))?;
            // A later compaction may have deleted a tombstone, or a version, that the copy lacks.
            ensure!(piece.compaction.revision <= self.revision, OVERTAKEN);
            rows.extend(piece.rows);
            if !piece.is_last && bytes_of(&rows) < BATCH_BYTES {
                continue;
            }
            let complete = match rows.last() {
                Some(last) if !piece.is_last => {
                    rows.partition_point(|row| row.at.main < last.at.main)
                }
                _ => rows.len(),
            };
            let batch: Vec<Row> = rows.drain(..complete).collect();
            ensure!(bytes_of(&rows) <= REVISION_BYTES_MAX, TOO_LARGE);
            self.append(file, &batch, piece.compaction).await?;
            if piece.is_last {
                return Ok(piece.compaction);
            }
            sleep(pace.rest_after(bytes_of(&batch))).await;
        }
    }

    /// Appends complete revisions, with the leases that they need.
    async fn append(
        &mut self,
        file: &LiveDatabase,
        rows: &[Row],
        compaction: LastCompaction,
    ) -> anyhow::Result<()> {
        let mut commands = self.grants_for(file, rows)?;
        for changes in rows.chunk_by(|one, other| one.at.main == other.at.main) {
            commands.push(Command::Txn(Txn {
                success: changes.iter().map(operation).collect(),
                ..Txn::default()
            }));
        }
        self.sum = rows.iter().fold(self.sum, add_to_sum);
        self.revision = rows.last().map_or(self.revision, |row| row.at.main);
        if compaction.revision > self.compact_revision {
            self.compact_revision = compaction.revision;
            commands.push(Command::Compact {
                revision: compaction.revision,
            });
        }
        self.producer.append(commands).await
    }

    /// Grants the leases of these rows that the journal lacks.
    fn grants_for(&mut self, file: &LiveDatabase, rows: &[Row]) -> anyhow::Result<Vec<Command>> {
        let ids: BTreeSet<i64> = rows.iter().map(|row| row.lease).collect();
        let mut grants = Vec::new();
        for id in ids.into_iter().filter(|id| *id != 0) {
            let found = file.lease(id)?;
            let ttl = *self.leases.entry(id).or_insert_with(|| {
                let ttl = found.unwrap_or(REVOKED_TTL);
                grants.push(Command::LeaseGrant { id, ttl });
                ttl
            });
            ensure!(
                found.is_none_or(|found| found == ttl),
                "etcd's lease {id:x} was granted again with another TTL: until the switch is done, \
                 stop the client that reuses the ids of leases"
            );
        }
        Ok(grants)
    }

    /// Gives the journal exactly these leases. Call it only after the last round, when a lease that
    /// etcd has revoked has no keys any more. If it had, their tombstones would spoil the sum.
    pub async fn replace_leases(&mut self, leases: &BTreeMap<i64, i64>) -> anyhow::Result<()> {
        let before = std::mem::replace(&mut self.leases, leases.clone());
        let mut commands = Vec::new();
        for (&id, ttl) in &before {
            if leases.get(&id) != Some(ttl) {
                commands.push(Command::LeaseRevoke { id });
            }
        }
        for (&id, &ttl) in leases {
            if before.get(&id) != Some(&ttl) {
                commands.push(Command::LeaseGrant { id, ttl });
            }
        }
        self.producer.append(commands).await
    }

    /// Ends the producer. Its member's record is then as it was imported.
    pub async fn end(mut self) -> anyhow::Result<FeedProgress> {
        let gone = Command::Gone {
            producer: self.producer.id,
            last_entry: Position::NONE,
        };
        let position = self.producer.append_entry(vec![gone]).await?;
        Ok(FeedProgress {
            tail: position.next().0,
            sum: self.sum,
        })
    }

    fn check_unchanged(&self, now: &DatabaseMetadata) -> anyhow::Result<()> {
        ensure!(now.alarms.is_empty(), "etcd has raised an alarm");
        let [before, after] = [&self.auth, &now.auth]
            .map(|it| (it.is_enabled(), it.revision(), it.users(), it.roles()));
        ensure!(
            before == after,
            "etcd's users or roles have changed: change none during the switch"
        );
        let [before, after] = [&self.members, &now.members].map(|members| {
            let urls = members.iter().map(|member| (member.id, &member.peer_urls));
            urls.collect::<BTreeMap<_, _>>()
        });
        ensure!(
            before == after,
            "etcd's members have changed: change none during the switch"
        );
        Ok(())
    }
}

/// The operation that writes a row.
fn operation(row: &Row) -> Op {
    let key = Bytes::copy_from_slice(&row.key);
    if row.is_tombstone() {
        return Op::DeleteRange(DeleteRange {
            key,
            ..DeleteRange::default()
        });
    }
    Op::Put(Put {
        key,
        value: row.value.clone(),
        lease: row.lease,
        ..Put::default()
    })
}

/// A temporary producer, with one entry in flight.
struct Producer {
    journal: Arc<dyn Journal>,
    entry_bytes_max: u64,
    id: Position,
    /// The sequence number of the last entry.
    seq: u64,
}

impl Producer {
    /// The `Hello` repeats the record of the member with the lowest id. Without a node, a `Hello`
    /// takes the first member of its name, so no other record changes even if names are equal.
    async fn begin(journal: Arc<dyn Journal>, state: &MvccState) -> anyhow::Result<Producer> {
        let member = state.members().next().context("etcd has no member")?;
        let hello = encode_for_new_journal(&EntryBody::hello(Hello {
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            // This differs between the feeder and the seal.
            nonce: state.applied().0,
            replaces: Position::NONE,
            level: LEVEL,
            node: None,
        }))?;
        let from = journal.check_tail().await?.tail;
        let entry_bytes_max = journal.describe().await?.entry_bytes_max;
        append_at_least_once(&*journal, &hello).await?;
        // The producer's id is the position of the first copy.
        let mut runs = journal.tail(from).await?;
        let id = loop {
            let run = runs.next().await.context("the journal has ended")??;
            if let Some(first) = run.entries.iter().find(|entry| entry.payload == hello) {
                break first.position;
            }
        };
        Ok(Producer {
            journal,
            entry_bytes_max,
            id,
            seq: 0,
        })
    }

    async fn append(&mut self, commands: Vec<Command>) -> anyhow::Result<()> {
        let mut entry = Vec::new();
        let mut bytes = 0;
        for command in commands {
            let length = encoded_len(&command);
            let is_full = bytes + length > ENTRY_BYTES || entry.len() == ENTRY_COMMANDS;
            if is_full && !entry.is_empty() {
                self.append_entry(std::mem::take(&mut entry)).await?;
                bytes = 0;
            }
            bytes += length;
            entry.push(command);
        }
        if !entry.is_empty() {
            self.append_entry(entry).await?;
        }
        Ok(())
    }

    async fn append_entry(&mut self, commands: Vec<Command>) -> anyhow::Result<Position> {
        self.seq += 1;
        let payload = encode_for_new_journal(&EntryBody {
            producer: self.id,
            seq: self.seq,
            status_report: None,
            commands,
            callers: Vec::new(),
        })?;
        ensure!(payload.len() as u64 <= self.entry_bytes_max, TOO_LARGE);
        append_at_least_once(&*self.journal, &payload).await
    }
}

/// The feeder bypasses the proposer, which checks the feature level. A new journal is at level 1,
/// and some of the members that will read it may know no other.
fn encode_for_new_journal(body: &EntryBody) -> anyhow::Result<Bytes> {
    let level = body.level();
    ensure!(
        level == 1,
        "etcd's data needs feature level {level}, but a migration can use only level 1"
    );
    Ok(encode(body))
}

/// Repeats an append until it is acknowledged. The time limits of the attempt end the job.
async fn append_at_least_once(journal: &dyn Journal, payload: &Bytes) -> anyhow::Result<Position> {
    let mut backoff = Backoff::CALL;
    loop {
        match journal.append(Entry::new(payload.clone())).await {
            Ok(position) => return Ok(position),
            Err(AppendError::Rejected(refusal)) if !refusal.reason.is_node_specific() => {
                bail!("the journal refuses etcd's writes: {refusal}")
            }
            Err(error) => tracing::debug!("repeating an append: {error}"),
        }
        sleep(backoff.next_delay()).await;
    }
}
