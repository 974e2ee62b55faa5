//! etcd's Maintenance service: alarms, status, hashes, snapshots and leadership transfers.

use std::sync::Arc;
use std::time::Duration;

use etcd_file::{CRC_METADATA, RunningChecksum};
use etcd_replica::summary::SUMMARY_METADATA;
use etcd_replica::view::ReadError;
use proto::etcd::alarm_request::AlarmAction as WireAction;
use proto::etcd::downgrade_request::DowngradeAction;
use proto::etcd::maintenance_server::Maintenance;
use proto::etcd::*;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::convert::alarm_kind;
use super::{
    SharedApiState, answer_of, calls, drain_of, snapshot, status, status_of_read, unexpected,
};
use crate::auth::Credentials;
use crate::config::{STORAGE_VERSION, VERSION};
use crate::nodes::{JournalNodeManager, ShownLeader};
use etcd_state::command::{AlarmAction, AlarmKind, Command};
use etcd_state::mvcc::{Alarm, CommandAnswer, KvHash, KvHasher, MvccState, Revision, VersionId};

/// Maximum number of rows, and of bytes, that are hashed before the task yields.
const HASH_ROWS: usize = 1000;
const HASH_BYTES: usize = 4 << 20;
/// Longest wait of Defragment for its sweep, because the sweep may fail, and the call may have no
/// deadline.
const DEFRAGMENT_MAX: Duration = Duration::from_secs(900);
/// Interval at which Defragment checks whether its sweep has ended.
const DEFRAGMENT_POLL: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub struct MaintenanceService(pub Arc<SharedApiState>);

/// What `Status` shows of the replicated state.
struct StatusOfState {
    leader: ShownLeader,
    size: i64,
    /// The version of a downgrade that is under way.
    target: Option<String>,
    alarms: Vec<Alarm>,
}

impl MaintenanceService {
    fn header(&self) -> Option<ResponseHeader> {
        Some(self.0.header(self.0.replica.view.revision()))
    }

    /// An alarm of the type `NONE`, unless the member that the client asked is known to have the
    /// vote that it needs. `etcdctl endpoint health` only reads a key and lists the alarms, so
    /// nothing else can fail it while the member serves. The alarm is not in the replicated state,
    /// and refuses no call.
    fn vote_alarm(&self) -> Option<AlarmMember> {
        self.0.missing_vote()?;
        Some(AlarmMember {
            member_id: *self.0.replica.member_id.get()?,
            alarm: AlarmType::None.into(),
        })
    }

    /// How long a list of alarms waits for the vote of a member that has just started or was just
    /// promoted, because installers check its health at once. The rest of the client's time is left
    /// for the answer.
    fn vote_wait(&self, request: &Request<AlarmRequest>) -> Duration {
        let longest = self.0.config.limits.request_timeout();
        let of_client = request.metadata().get("grpc-timeout");
        let of_client = of_client.and_then(|value| calls::timeout(value.as_bytes()));
        of_client.map_or(longest, |of_client| longest.min(of_client / 2))
    }

    /// Moves the journal's leadership to the node of the member `target`.
    async fn move_leader_of_members(
        &self,
        nodes: &JournalNodeManager,
        target: u64,
    ) -> Result<(), Status> {
        let replica = &self.0.replica;
        nodes.refresh().await;
        let leader = replica.view.with_state(|state| self.0.shown_leader(state));
        if replica.member_id.get() != Some(&leader.member) {
            return Err(status::NOT_LEADER.into());
        }
        let node = replica
            .view
            .with_state(|state| state.member(target).filter(|it| !it.learner)?.node);
        let node = node.ok_or(status::BAD_LEADER_TRANSFEREE)?;
        let patience = self.0.config.limits.request_timeout();
        let moved = nodes.move_leader(node, patience).await;
        moved.map_err(|why| status::transfer_timeout(&why))
    }

    /// The hash of all rows up to a revision. It is computed concurrently with apply and in bounded
    /// memory.
    async fn hash_kv(&self, requested: Revision) -> Result<KvHash, Status> {
        let view = &self.0.replica.view;
        loop {
            // Read the compacted revision first. In the other order, a compaction between the two
            // reads could leave `compacted` above `current`.
            let compacted = view.compact_revision();
            let current = view.revision();
            let revision = if requested == 0 { current } else { requested };
            if revision < 0 {
                // No row has a negative revision, so return the hash of no rows.
                return Ok(KvHasher::new(revision, compacted).finish());
            }
            if revision > current {
                return Err(status::FUTURE_REVISION.into());
            }
            if revision < compacted {
                return Err(status::COMPACTED.into());
            }
            let mut hash = KvHasher::new(revision, compacted);
            let mut from = VersionId::default();
            loop {
                let rows = view
                    .record_failure(
                        view.store()
                            .scan(from, VersionId::end_of(revision), HASH_ROWS, HASH_BYTES)
                            .map_err(ReadError::from),
                    )
                    .map_err(status_of_read)?;
                let Some(last) = rows.last().map(|row| row.at) else {
                    break;
                };
                view.with_state(|state| rows.iter().for_each(|row| hash.row(state.index(), row)));
                from = VersionId {
                    main: last.main,
                    sub: last.sub + 1,
                };
                tokio::task::yield_now().await;
            }
            // A concurrent compaction changes which rows the hash covers, so the hash must then be
            // computed again.
            if view.compact_revision() == compacted {
                return Ok(hash.finish());
            }
        }
    }
}

fn kinds(wire: i32) -> Result<Option<AlarmKind>, Status> {
    match AlarmType::try_from(wire) {
        Ok(AlarmType::None) => Ok(None),
        Ok(AlarmType::Nospace) => Ok(Some(AlarmKind::NoSpace)),
        Ok(AlarmType::Corrupt) => Ok(Some(AlarmKind::Corrupt)),
        Err(_) => Err(Status::invalid_argument("etcdserver: unknown alarm type")),
    }
}

fn alarm_member(alarm: Alarm) -> AlarmMember {
    AlarmMember {
        member_id: alarm.member,
        alarm: alarm_kind(alarm.kind).into(),
    }
}

/// Formats an alarm as etcd's Go code prints the protobuf message. Go omits fields that are 0.
fn alarm_text(alarm: &Alarm) -> String {
    let kind = alarm_kind(alarm.kind).as_str_name();
    match alarm.member {
        0 => format!("alarm:{kind}"),
        member => format!("memberID:{member} alarm:{kind}"),
    }
}

/// The current errors of this member, in etcd's order.
fn errors(has_leader: bool, alarms: &[Alarm]) -> Vec<String> {
    let no_leader = (!has_leader).then(|| status::NO_LEADER.1.to_owned());
    no_leader
        .into_iter()
        .chain(alarms.iter().map(alarm_text))
        .collect()
}

/// The major and minor number of a version such as `3.6` or `3.6.0`. `None` if the text is no
/// version.
fn minor_of(version: &str) -> Option<(u64, u64)> {
    let mut parts = version.split('.').map(|part| part.parse::<u64>().ok());
    let major = parts.next()??;
    let minor = parts.next()??;
    parts.all(|part| part.is_some()).then_some((major, minor))
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let client = Credentials::of(&request);
        // Installers take a member's id from this header, and its health from this list. An id of 0
        // would not do, because Talos would keep it.
        if client.forwarded.is_some() && self.0.has_node() {
            return Err(status::failed_over());
        }
        let header = || {
            let revision = self.0.replica.view.revision();
            Some(self.0.identifying_header(&client, revision))
        };
        let vote_wait = self.vote_wait(&request);
        let AlarmRequest {
            action,
            member_id,
            alarm,
        } = request.into_inner();
        if action == WireAction::Get as i32 {
            self.0.check_known(&client).await?
        } else {
            self.0.check_root(&client).await?
        }
        let kind = kinds(alarm)?;
        let action = match WireAction::try_from(action) {
            Ok(WireAction::Get) => None,
            Ok(WireAction::Activate) => Some(AlarmAction::Activate),
            Ok(WireAction::Deactivate) => Some(AlarmAction::Deactivate),
            Err(_) => {
                return Ok(Response::new(AlarmResponse {
                    header: header(),
                    alarms: Vec::new(),
                }));
            }
        };
        let alarms = match (action, kind) {
            (None, _) => {
                self.0.confirm().await?;
                let own = self.0.replica.own_alarm();
                let all: Vec<_> = self
                    .0
                    .replica
                    .view
                    .published(|state| state.alarms().chain(own).collect())
                    .await;
                // As in etcd, the request's member id is ignored: the response lists the alarms of
                // all members.
                let is_requested = |alarm: &Alarm| kind.is_none_or(|kind| alarm.kind == kind);
                all.into_iter().filter(is_requested).collect()
            }
            (Some(_), None) => Vec::new(),
            (Some(action), Some(kind)) => {
                match answer_of(
                    self.0
                        .propose_as(
                            &client,
                            Command::Alarm {
                                action,
                                member: member_id,
                                kind,
                            },
                        )
                        .await?,
                )? {
                    (_, CommandAnswer::Alarms(alarms)) => alarms,
                    (_, other) => return Err(unexpected(&other)),
                }
            }
        };
        let mut alarms: Vec<_> = alarms.into_iter().map(alarm_member).collect();
        if action.is_none() && kind.is_none() {
            let _ = timeout(vote_wait, self.0.wait_for_own_vote()).await;
            alarms.extend(self.vote_alarm());
        }
        Ok(Response::new(AlarmResponse {
            header: header(),
            alarms,
        }))
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let shared = &self.0;
        let client = Credentials::of(&request);
        if !shared.is_local_root(&client) {
            shared.check_known(&client).await?;
        }
        if let Some(nodes) = shared.nodes_of_member() {
            nodes.refresh().await;
        }
        let own_alarm = shared.replica.own_alarm();
        let read = shared.replica.view.published(|state| {
            StatusOfState {
                leader: shared.shown_leader(state),
                // Never 0, because etcdctl divides by it.
                size: state.logical_bytes().max(1) as i64,
                target: state.downgrade().map(str::to_owned),
                alarms: state.alarms().chain(own_alarm).collect(),
            }
        });
        let StatusOfState {
            leader,
            size,
            target,
            alarms,
        } = read.await;
        let has_leader = shared.replica.has_leader();
        let applied = shared.replica.view.applied();
        let tail = shared
            .replica
            .reads
            .last_answer()
            .map_or(applied, |answer| answer.tail.max(applied));
        let mut errors = errors(has_leader, &alarms);
        errors.extend(shared.missing_vote().map(|missing| missing.to_string()));
        Ok(Response::new(StatusResponse {
            header: self.header(),
            version: VERSION.into(),
            db_size: size,
            leader: if has_leader { leader.member } else { 0 },
            raft_index: tail.0.saturating_sub(1),
            raft_term: leader.term.unwrap_or_else(|| shared.raft_term()),
            raft_applied_index: applied.0.saturating_sub(1),
            errors,
            db_size_in_use: size,
            is_learner: shared.replica.is_learner(),
            storage_version: STORAGE_VERSION.into(),
            db_size_quota: shared.replica.reported_quota(),
            downgrade_info: Some(DowngradeInfo {
                enabled: target.is_some(),
                target_version: target.unwrap_or_default(),
            }),
        }))
    }

    /// Asks for a full sweep, and answers when it has ended. The sweep goes on if the call ends
    /// earlier.
    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.0.check_root(&Credentials::of(&request)).await?;
        let replica = &self.0.replica;
        let drain = drain_of(&request);
        let began = Instant::now();
        let store = replica.view.store();
        let revision = replica.view.compact_revision();
        store.request_full_sweep(revision);
        // No full sweep begins beside an open snapshot, and a checkpoint keeps one open for
        // minutes. Then wait only for a shallow sweep, after which Status shows the same size.
        let swept = || {
            if replica.snapshots.any_open() {
                store.swept()
            } else {
                store.fully_swept()
            }
        };
        while swept() < revision {
            if drain.leaving().is_cancelled() {
                return Err(status::STOPPED.into());
            }
            if began.elapsed() > DEFRAGMENT_MAX {
                return Err(status::TIMEOUT.into());
            }
            sleep(DEFRAGMENT_POLL).await;
        }
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.0.check_root(&Credentials::of(&request)).await?;
        let began = Instant::now();
        let hash = self.hash_kv(0).await?;
        self.0.metrics.hash.observe(began.elapsed());
        Ok(Response::new(HashResponse {
            header: self.header(),
            hash: hash.hash,
        }))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        self.0.check_root(&Credentials::of(&request)).await?;
        let began = Instant::now();
        let hash = self.hash_kv(request.into_inner().revision).await?;
        self.0.metrics.hash_kv.observe(began.elapsed());
        Ok(Response::new(HashKvResponse {
            header: self.header(),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        }))
    }

    type SnapshotStream = ReceiverStream<Result<SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.0
            .check_root_locally(&Credentials::of(&request))
            .await?;
        if request.metadata().contains_key(SUMMARY_METADATA) {
            return snapshot::summary(&self.0);
        }
        let wants_crc = request.metadata().contains_key(CRC_METADATA);
        // Only our own commands ask for a CRC, and they know what a part lacks.
        if self.0.replica.view.is_split() && !wants_crc {
            return Err(status::snapshot_of_part());
        }
        Ok(snapshot::stream(
            self.0.clone(),
            if wants_crc {
                RunningChecksum::crc32c()
            } else {
                RunningChecksum::sha256()
            },
        ))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let client = Credentials::of(&request);
        let target = request.into_inner().target_id;
        self.0.check_root(&client).await?;
        self.0.confirm().await?;
        if let Some(nodes) = self.0.nodes_of_member() {
            self.move_leader_of_members(nodes, target).await?;
            return Ok(Response::new(MoveLeaderResponse { header: None }));
        }
        let term = self.0.replica.view.with_state(MvccState::term);
        if !self.0.replica.leads() {
            return Err(status::NOT_LEADER.into());
        }
        match answer_of(
            self.0
                .propose_as(&client, Command::MoveLeader { target, term })
                .await?,
        )? {
            (_, CommandAnswer::MoveLeader) => {
                Ok(Response::new(MoveLeaderResponse { header: None }))
            }
            (_, other) => Err(unexpected(&other)),
        }
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        let client = Credentials::of(&request);
        let DowngradeRequest { action, version } = request.into_inner();
        self.0.check_root(&client).await?;
        let cluster = "3.7";
        let answer = |this: &Self| DowngradeResponse {
            header: this.header(),
            version: cluster.into(),
        };
        let action = DowngradeAction::try_from(action);
        if action == Ok(DowngradeAction::Cancel) {
            answer_of(
                self.0
                    .propose_as(&client, Command::Downgrade { target: None })
                    .await?,
            )?;
            return Ok(Response::new(answer(self)));
        }
        let Some((major, minor)) = minor_of(&version) else {
            return Err(status::WRONG_DOWNGRADE_VERSION.into());
        };
        if (major, minor) != (3, 6) {
            return Err(status::INVALID_DOWNGRADE_TARGET.into());
        }
        self.0.confirm().await?;
        if self
            .0
            .replica
            .view
            .with_state(|state| state.downgrade().is_some())
        {
            return Err(status::DOWNGRADE_IN_PROGRESS.into());
        }
        match action {
            Ok(DowngradeAction::Validate) => {}
            Ok(DowngradeAction::Enable) => {
                let target = Some(format!("{major}.{minor}.0"));
                answer_of(
                    self.0
                        .propose_as(&client, Command::Downgrade { target })
                        .await?,
                )?;
            }
            Ok(DowngradeAction::Cancel) | Err(_) => {
                return Err(Status::unknown("etcdserver: unknown method"));
            }
        }
        Ok(Response::new(answer(self)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_is_printed_as_go_prints_it() {
        let text = |member| {
            alarm_text(&Alarm {
                member,
                kind: AlarmKind::NoSpace,
            })
        };
        assert_eq!(
            (text(0).as_str(), text(7).as_str()),
            ("alarm:NOSPACE", "memberID:7 alarm:NOSPACE")
        );
    }

    #[test]
    fn a_missing_leader_is_reported_before_alarms() {
        let alarm = Alarm {
            member: 0,
            kind: AlarmKind::Corrupt,
        };
        assert_eq!(
            errors(false, &[alarm]),
            ["etcdserver: no leader", "alarm:CORRUPT"]
        );
        assert!(errors(true, &[]).is_empty());
    }

    #[test]
    fn a_version_has_two_numbers_at_least() {
        assert_eq!(minor_of("3.6"), Some((3, 6)));
        assert_eq!(minor_of("3.6.0"), Some((3, 6)));
        for bad in ["", "3", "three.six", "3.x", "3.6.x"] {
            assert_eq!(minor_of(bad), None, "{bad}");
        }
    }
}
