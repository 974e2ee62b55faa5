//! etcd's Cluster service, the membership API. The members are the adapters that have run at some
//! time, plus those that an operator has added. [`crate::nodes`] explains the order of the
//! changes for a member that has a node.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use proto::etcd::cluster_server::Cluster;
use proto::etcd::*;
use proto::{NodeId, Position};
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use super::{SharedApiState, answer_of, calls, status, unexpected};
use crate::auth::Credentials;
use crate::nodes::{NodeNotPromoted, NodeNotRemoved};
use etcd_state::command::Command;
use etcd_state::mvcc::{CommandAnswer, Member as StateMember};

/// A learner can be promoted only if its last status report is younger than this. A learner sends a
/// report every second.
const LIVE_WITHIN: Duration = Duration::from_secs(3);
/// A learner can be promoted only if it lags by at most this many positions. A status report is
/// itself a journal entry, and states how far its sender had applied the journal. The lag is the
/// distance from that applied position to the report's own position. The limit is not 0, because
/// some entries are in flight at any moment.
const BEHIND_MAX: u64 = 1000;
/// How long `MemberAdd` waits for the members' nodes to answer. kubeadm allows a call 2 s.
const NODE_WAIT_MAX: Duration = Duration::from_millis(900);

/// The metric labels for refused promotions: the error texts that clients get, or `other`.
pub const NOT_PROMOTED: [&str; 4] = [
    status::LEARNER_NOT_READY.1,
    status::MEMBER_NOT_LEARNER.1,
    status::MEMBER_NOT_FOUND.1,
    "other",
];

#[derive(Clone)]
pub struct EtcdClusterService(pub Arc<SharedApiState>);

impl SharedApiState {
    /// Peer URLs of the other running adapters of this journal that have a peer port. Any program
    /// could listen at the URLs of the others. The URLs go into a report to the supervisor, which
    /// must not be delayed. So if apply has locked the state, this returns `None` instead of
    /// waiting.
    pub fn others(&self) -> Option<Vec<String>> {
        let own = self.replica.member_id.get().copied();
        self.replica.view.try_with_state(|state| {
            let report = |member: &StateMember| state.producer(member.producer?)?.status_report;
            let listens =
                |member: &StateMember| report(member).is_some_and(|report| report.listens);
            let others = state
                .members()
                .filter(|member| Some(member.id) != own && listens(member));
            others
                .flat_map(|member| member.peer_urls.iter().cloned())
                .collect()
        })
    }

    /// Whether authentication is enabled. Like [`SharedApiState::others`], this does not wait.
    pub fn has_users(&self) -> Option<bool> {
        self.replica
            .view
            .try_with_state(|state| state.auth().is_enabled())
    }
}

fn member(member: StateMember) -> Member {
    Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.learner,
    }
}

/// Converts members into etcd's messages. They are ordered by id, as in etcd.
fn members(members: Vec<StateMember>) -> Vec<Member> {
    members.into_iter().map(member).collect()
}

impl EtcdClusterService {
    /// The response header without a revision, as in etcd's Cluster service.
    fn header(&self, client: &Credentials) -> Option<ResponseHeader> {
        Some(self.0.identifying_header(client, 0))
    }

    /// Refuses a peer URL that the members' nodes could not connect to. This member's settings
    /// stand for those of all.
    async fn check_can_reach(&self, client: &Credentials, urls: &[String]) -> Result<(), Status> {
        let SharedApiState {
            replica, config, ..
        } = &*self.0;
        let has_peers = replica
            .view
            .with_state(|state| state.members().filter(|it| it.node.is_some()).count() > 1);
        let needs_tls = urls.first().is_some_and(|url| url.starts_with("https://"));
        if needs_tls && has_peers && self.0.has_node() && config.peers.tls.is_none() {
            self.0.check_root(client).await?;
            return Err(Status::failed_precondition(
                "the members could not connect to an https peer URL: first restart each of them with \
                 --peer-cert-file, --peer-key-file and --peer-trusted-ca-file",
            ));
        }
        Ok(())
    }

    /// Whether member `id` is the only running adapter, apart from learners. Removing that member
    /// would leave no adapter to serve clients.
    fn is_the_last(&self, id: u64) -> bool {
        let runs = |member: &StateMember| !member.learner && member.producer.is_some();
        self.0.replica.view.with_state(|state| {
            state.member(id).is_some_and(runs)
                && !state.members().any(|other| other.id != id && runs(other))
        })
    }

    /// etcd's rule for adding a voter: the voters that have started must still be a majority after
    /// the new voter is added. As an exception, a second member may always join the first. Adapters
    /// need no majority, because they do not vote. Adapters still enforce the rule, because it
    /// prevents a long list of members that never start.
    fn may_add_a_voter(&self) -> bool {
        self.0.replica.view.with_state(|state| {
            let voters = || state.members().filter(|member| !member.learner);
            let begun = voters().filter(|member| !member.name.is_empty()).count();
            let all = voters().count() + 1;
            begun > all / 2 || (begun, all) == (1, 2)
        })
    }

    /// Whether a learner is running and has applied nearly all entries, according to its status
    /// reports. Also returns true if `id` is not a learner, because apply then refuses the
    /// promotion with its own error.
    fn may_be_promoted(&self, id: u64) -> bool {
        let status_report = self.0.replica.view.with_state(|state| {
            let member = state.member(id).filter(|member| member.learner)?;
            let id = member.producer.unwrap_or(Position::NONE);
            let last_report = state
                .producer(id)
                .and_then(|producer| Some((producer.last_entry, producer.status_report?)));
            Some((
                id,
                last_report.filter(|(_, status_report)| status_report.ready),
            ))
        });
        match status_report {
            None => true,
            Some((_, None)) => false,
            Some((producer, Some((at, status_report)))) => {
                let is_live = self
                    .0
                    .replica
                    .leases
                    .lock()
                    .silent_for(producer)
                    .is_some_and(|silent| silent < LIVE_WITHIN);
                is_live && at.0.saturating_sub(status_report.applied.0) <= BEHIND_MAX
            }
        }
    }

    /// Waits until the member's node votes, but not beyond `deadline`.
    async fn promote(
        &self,
        client: &Credentials,
        id: u64,
        deadline: Instant,
    ) -> Result<Vec<Member>, Status> {
        self.0.check_root(client).await?;
        self.0.confirm().await?;
        let may_begin = self.may_be_promoted(id);
        let node = self
            .0
            .replica
            .view
            .with_state(|state| state.member(id).filter(|member| member.learner)?.node);
        let promoted = match node.zip(self.0.nodes.as_ref()) {
            Some((node, nodes)) => nodes.promote(node, may_begin, deadline).await,
            None if may_begin => Ok(()),
            None => Err(NodeNotPromoted::NotReady),
        };
        promoted.map_err(|error| match error {
            NodeNotPromoted::NotReady => Status::from(status::LEARNER_NOT_READY),
            NodeNotPromoted::Timeout => Status::from(status::TIMEOUT),
        })?;
        let (_, members) = self
            .change(client, Command::MemberPromote { id }, 0)
            .await?;
        Ok(members)
    }

    /// Takes the member's node out of the journal, and returns it. Returns `None` for a member
    /// without a node.
    async fn remove_node(&self, id: u64) -> Result<Option<NodeId>, Status> {
        let replica = &self.0.replica;
        let (member, any_node) = replica.view.with_state(|state| {
            (
                state.member(id).cloned(),
                state.members().any(|member| member.node.is_some()),
            )
        });
        let (Some(member), Some(nodes), true) = (member, &self.0.nodes, any_node) else {
            return Ok(None);
        };
        let Err(error) = nodes
            .remove(
                &member,
                &replica.view,
                self.0.config.limits.request_timeout(),
            )
            .await
        else {
            return Ok(member.node);
        };
        tracing::warn!(member = %format_args!("{id:x}"), "the member is not removed: {error}");
        Err(match error {
            NodeNotRemoved::Refused(_) => status::UNHEALTHY.into(),
            NodeNotRemoved::Timeout => status::TIMEOUT.into(),
        })
    }

    /// Proposes a change of the members. `bytes` is the length of the request.
    async fn change(
        &self,
        client: &Credentials,
        command: Command,
        bytes: usize,
    ) -> Result<(Option<Member>, Vec<Member>), Status> {
        match answer_of(self.0.propose(client, command, bytes).await?)? {
            (
                _,
                CommandAnswer::Members {
                    added,
                    members: known,
                },
            ) => Ok((added.map(member), members(known))),
            (_, other) => Err(unexpected(&other)),
        }
    }
}

fn check_urls(urls: &[String]) -> Result<(), Status> {
    let good = |url: &String| match url.split_once("://") {
        Some(("http" | "https", address)) => {
            journal_client::transport::check_address(address).is_ok()
        }
        Some((scheme, _)) => matches!(scheme, "unix" | "unixs"),
        None => false,
    };
    if !urls.is_empty() && urls.iter().all(good) {
        Ok(())
    } else {
        Err(status::BAD_MEMBER_URLS.into())
    }
}

#[tonic::async_trait]
impl Cluster for EtcdClusterService {
    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let client = Credentials::of(&request);
        let request = request.into_inner();
        let bytes = request.encoded_len();
        let MemberAddRequest {
            peer_ur_ls: peer_urls,
            is_learner: learner,
        } = request;
        check_urls(&peer_urls)?;
        self.0.check_root(&client).await?;
        if self.0.config.limits.strict_members {
            if !learner && !self.may_add_a_voter() {
                return Err(status::NOT_ENOUGH_STARTED.into());
            }
            let replica = &self.0.replica;
            if let Some(nodes) = self.0.nodes_of_member()
                && timeout(NODE_WAIT_MAX, nodes.may_add(&replica.view)).await != Ok(true)
            {
                return Err(status::UNHEALTHY.into());
            }
        }
        let learners_max = u32::try_from(self.0.config.limits.learners).unwrap_or(u32::MAX);
        let command = Command::MemberAdd {
            peer_urls,
            learner,
            learners_max,
        };
        let (member, members) = self.change(&client, command, bytes).await?;
        Ok(Response::new(MemberAddResponse {
            header: self.header(&client),
            member,
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let client = Credentials::of(&request);
        let id = request.into_inner().id;
        self.0.check_root(&client).await?;
        self.0.confirm().await?;
        if self.is_the_last(id) {
            return Err(status::NOT_ENOUGH_STARTED.into());
        }
        let node = self.remove_node(id).await?;
        let (_, members) = self
            .change(&client, Command::MemberRemove { id, node }, 0)
            .await?;
        Ok(Response::new(MemberRemoveResponse {
            header: self.header(&client),
            members,
        }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let client = Credentials::of(&request);
        let request = request.into_inner();
        let bytes = request.encoded_len();
        let MemberUpdateRequest {
            id,
            peer_ur_ls: peer_urls,
        } = request;
        self.check_can_reach(&client, &peer_urls).await?;
        let (_, members) = self
            .change(&client, Command::MemberUpdate { id, peer_urls }, bytes)
            .await?;
        Ok(Response::new(MemberUpdateResponse {
            header: self.header(&client),
            members,
        }))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let client = Credentials::of(&request);
        if request.into_inner().linearizable {
            self.0.confirm().await?;
        }
        self.0.check_known(&client).await?;
        let mut state_members: Vec<StateMember> = self
            .0
            .replica
            .view
            .published(|state| state.members().cloned().collect())
            .await;
        if let Some(nodes) = self.0.nodes_of_member() {
            nodes.show_joining_as_unstarted(&mut state_members).await;
        }
        Ok(Response::new(MemberListResponse {
            header: self.header(&client),
            members: members(state_members),
        }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let client = Credentials::of(&request);
        // Half of the client's time is left for the record, because a client that misses the answer
        // would repeat the call, and be told that the member is no learner.
        let allowed = request.metadata().get("grpc-timeout");
        let allowed = allowed.and_then(|value| calls::timeout(value.as_bytes()));
        let node_timeout = self.0.config.limits.request_timeout();
        let node_timeout = allowed.map_or(node_timeout, |it| node_timeout.min(it / 2));
        let id = request.into_inner().id;
        let promoted = self
            .promote(&client, id, Instant::now() + node_timeout)
            .await;
        let metrics = &self.0.metrics;
        match &promoted {
            Ok(_) => metrics.promotions.add(1),
            Err(status) => {
                let why = NOT_PROMOTED.iter().position(|why| *why == status.message());
                metrics.promotions_refused[why.unwrap_or(NOT_PROMOTED.len() - 1)].add(1);
            }
        }
        let members = promoted?;
        Ok(Response::new(MemberPromoteResponse {
            header: self.header(&client),
            members,
        }))
    }
}
