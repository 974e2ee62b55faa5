//! Writes a state as an etcd database, in one pass over its rows and without a second copy of them.

use etcd_state::command::convert;
use etcd_state::mvcc::{Member, MvccState, Row, VersionId, etcd_row};
use prost::Message;
use proto::authpb::UserAddOptions;
use proto::etcd::AlarmMember;
use serde_json::json;

pub use crate::bolt::LayoutMismatch;
use crate::bolt::{self, BucketItems, BucketPageLayout, BucketWriter};
use crate::buckets::*;
use crate::{RunningChecksum, SnapshotStamp};

/// The storage version of the file. It is the oldest one that exists, because etcd refuses a
/// version above its own. etcd 3.7 has the same schema, and releases before 3.6 do not read the
/// version.
const SCHEMA: &str = "3.6.0";

/// An etcd database that is being written.
pub struct DatabaseWriter {
    rows: BucketWriter,
    /// The pages that follow the rows in the file.
    end: Vec<u8>,
    bytes: u64,
    hash: RunningChecksum,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl DatabaseWriter {
    /// Writes the beginning of the file to `out`. `state` supplies everything except the rows,
    /// which the caller adds afterwards with [`DatabaseWriter::rows`]. `lengths` are the lengths of
    /// those rows ([`etcd_row::length`]), in order.
    pub fn new(
        state: &MvccState,
        term: u64,
        stamp: Option<SnapshotStamp>,
        lengths: impl Iterator<Item = usize>,
        mut hash: RunningChecksum,
        out: &mut Vec<u8>,
    ) -> DatabaseWriter {
        let layout = BucketPageLayout::of(lengths);
        let mut next = bolt::FIRST + layout.pages();
        let mut end = Vec::new();
        let mut buckets = vec![(KEY.to_vec(), layout.bucket(bolt::FIRST))];
        for (name, mut items) in others(state, term, stamp) {
            items.sort();
            buckets.push((name.to_vec(), bolt::bucket(&items, &mut next, &mut end)));
        }
        buckets.sort();
        let begin = bolt::root(&buckets, &mut next, &mut end);
        hash.update(&begin);
        out.extend(begin);
        let rows = BucketWriter::new(layout, bolt::FIRST);
        let bytes = next * bolt::PAGE_BYTES as u64;
        DatabaseWriter {
            rows,
            end,
            bytes,
            hash,
            key: Vec::new(),
            value: Vec::new(),
        }
    }

    /// The length of the file, without the checksum at its end.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds the next rows, and writes the pages that are full.
    pub fn rows(&mut self, rows: &[Row], out: &mut Vec<u8>) {
        let from = out.len();
        for row in rows {
            self.key.clear();
            self.value.clear();
            etcd_row::put_key(&mut self.key, row.at, row.is_tombstone());
            etcd_row::put_value(&mut self.value, row);
            self.rows.add(&self.key, &self.value, 0, out);
        }
        self.hash.update(&out[from..]);
    }

    /// Writes the end of the file, followed by its checksum. If this fails, the file is useless.
    pub fn finish(mut self, out: &mut Vec<u8>) -> Result<(), LayoutMismatch> {
        let from = out.len();
        self.rows.finish(out)?;
        out.extend(self.end);
        self.hash.update(&out[from..]);
        out.extend(self.hash.finish());
        Ok(())
    }
}

/// All buckets except `key`, which holds the rows.
fn others(
    state: &MvccState,
    term: u64,
    stamp: Option<SnapshotStamp>,
) -> [(&'static [u8], BucketItems); 9] {
    let item = |key: &[u8], value: &[u8]| (key.to_vec(), value.to_vec());
    let alarm = |alarm: etcd_state::mvcc::Alarm| {
        let kind = convert::alarm_kind(alarm.kind);
        (
            AlarmMember {
                member_id: alarm.member,
                alarm: kind.into(),
            }
            .encode_to_vec(),
            Vec::new(),
        )
    };
    let lease = |(id, lease): (&i64, &etcd_state::mvcc::Lease)| {
        (
            id.to_be_bytes().to_vec(),
            StoredLease {
                id: *id,
                ttl: lease.ttl,
                remaining_ttl: 0,
            }
            .encode_to_vec(),
        )
    };
    let ids = |learner| {
        state
            .members()
            .filter(|member| member.learner == learner)
            .map(|member| member.id)
            .collect()
    };
    let voters: Vec<u64> = ids(false);
    let learners: Vec<u64> = ids(true);
    let conf_state = json!({ "voters": voters, "learners": learners, "auto_leave": false });
    let mut meta = vec![
        item(CONF_STATE, conf_state.to_string().as_bytes()),
        item(CONSISTENT_INDEX, &(state.applied().0 - 1).to_be_bytes()),
        item(STORAGE_VERSION, SCHEMA.as_bytes()),
        item(TERM, &term.to_be_bytes()),
    ];
    meta.extend(stamp.map(|stamp| item(STAMP, &stamp.encode())));
    if state.compact_revision() >= 0 {
        let mut revision = Vec::new();
        etcd_row::put_key(
            &mut revision,
            VersionId::start_of(state.compact_revision()),
            false,
        );
        meta.extend([
            item(SCHEDULED_COMPACTION, &revision),
            item(FINISHED_COMPACTION, &revision),
        ]);
    }
    let mut auth = vec![item(AUTH_REVISION, &state.auth().revision().to_be_bytes())];
    if state.auth().is_enabled() {
        auth.push(item(AUTH_ENABLED, &[1]));
    }
    [
        (ALARM, state.alarms().map(alarm).collect()),
        (AUTH, auth),
        (AUTH_ROLES, state.auth().roles().iter().map(role).collect()),
        (AUTH_USERS, state.auth().users().iter().map(user).collect()),
        // No cluster version and no downgrade job, because an older etcd refuses to start with
        // them. The members of the new cluster agree on a version by themselves.
        (CLUSTER, Vec::new()),
        (LEASE, state.leases().iter().map(lease).collect()),
        (MEMBERS, state.members().map(member).collect()),
        (MEMBERS_REMOVED, Vec::new()),
        (META, meta),
    ]
}

fn member(member: &Member) -> (Vec<u8>, Vec<u8>) {
    let Member {
        id,
        name,
        peer_urls,
        client_urls,
        learner,
        ..
    } = member;
    let record = json!({ "id": id, "name": name, "peerURLs": peer_urls, "clientURLs": client_urls, "isLearner": learner });
    (
        format!("{id:x}").into_bytes(),
        record.to_string().into_bytes(),
    )
}

fn user((name, user): (&String, &etcd_state::mvcc::User)) -> (Vec<u8>, Vec<u8>) {
    let record = StoredUser {
        name: name.clone(),
        password: user
            .password
            .as_ref()
            .map(|hash| hash.0.clone())
            .unwrap_or_default(),
        roles: user.roles.iter().cloned().collect(),
        options: Some(UserAddOptions {
            no_password: user.password.is_none(),
        }),
    };
    (name.as_bytes().to_vec(), record.encode_to_vec())
}

fn role((name, role): (&String, &etcd_state::mvcc::Role)) -> (Vec<u8>, Vec<u8>) {
    let permissions = role.permissions().iter().map(convert::permission).collect();
    (
        name.as_bytes().to_vec(),
        StoredRole {
            name: name.clone(),
            permissions,
        }
        .encode_to_vec(),
    )
}
