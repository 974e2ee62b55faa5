//! The calls with which operators and their tools change the members, and the journal's side of
//! these changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use journal_client::tls::TlsIdentity;
use journal_client::{AdminClient, Cluster, NodeStatus, TcpConnector, TlsFiles};
use local_cluster::members::{Member, Program};
use local_cluster::{CertificateFiles, Channel, Deployment, Recorder, Timers};
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{self, *};
use tonic::{Code, Status};

pub fn cluster(at: &Member) -> ClusterClient<Channel> {
    ClusterClient::new(at.channel())
}

pub async fn list(at: &Member) -> Result<Vec<etcd::Member>, Status> {
    Ok(cluster(at)
        .member_list(MemberListRequest { linearizable: true })
        .await?
        .into_inner()
        .members)
}

/// Waits for the status, because it is refused while another member serves this member's clients.
pub async fn status(at: &Member) -> StatusResponse {
    at.wait_until("answering for itself", async || try_status(at).await)
        .await
        .unwrap()
}

pub async fn try_status(at: &Member) -> Option<StatusResponse> {
    Some(
        MaintenanceClient::new(at.channel())
            .status(StatusRequest {})
            .await
            .ok()?
            .into_inner(),
    )
}

/// The member's record, once `at` can list it.
pub async fn record_of(member: &Member, at: &Member) -> Option<etcd::Member> {
    let listed = at
        .wait_until("listing the members", async || list(at).await)
        .await
        .unwrap();
    listed
        .into_iter()
        .find(|listed| listed.peer_ur_ls == [member.peer_url()])
}

pub async fn id_of(member: &Member) -> u64 {
    status(member).await.header.unwrap().member_id
}

pub async fn listed_id(member: &Member) -> u64 {
    record_of(member, member).await.unwrap().id
}

/// Waits until the member's own adapter answers under this id.
pub async fn wait_for_id(member: &Member, id: u64) {
    let answers = async || {
        try_status(member)
            .await
            .is_some_and(|status| status.header.unwrap().member_id == id)
    };
    member
        .wait_until(&format!("member {id:x}"), answers)
        .await
        .unwrap();
}

/// Repeats the call after a timeout, until the member is listed.
pub async fn add(at: &Member, new: &Member, is_learner: bool) -> u64 {
    let request = MemberAddRequest {
        peer_ur_ls: vec![new.peer_url()],
        is_learner,
    };
    let added = async || match cluster(at).member_add(request.clone()).await {
        Err(status) if status.code() == Code::Unavailable => record_of(new, at).await.is_some(),
        answer => answer.map(|_| true).unwrap(),
    };
    at.wait_until("adding the member", added).await.unwrap();
    record_of(new, at).await.unwrap().id
}

/// Repeats the call until the member is a voter, as kubeadm does.
pub async fn promote(at: &Member, id: u64) {
    let promoted = async || match cluster(at)
        .member_promote(MemberPromoteRequest { id })
        .await
    {
        Err(status)
            if status.code() == Code::Unavailable
                || status.message().ends_with("in sync with leader") =>
        {
            false
        }
        Err(status) if status.message() == "etcdserver: can only promote a learner member" => true,
        answer => answer.map(|_| true).unwrap(),
    };
    at.wait_until("promoting the learner", promoted)
        .await
        .unwrap();
}

pub async fn try_remove(at: &Member, id: u64) -> Result<(), Status> {
    cluster(at)
        .member_remove(MemberRemoveRequest { id })
        .await
        .map(drop)
}

/// Repeats the call until the member is not listed, as kubeadm does.
pub async fn remove(at: &Member, id: u64) {
    let removed = async || try_remove(at, id).await.is_ok() || is_unlisted(at, id).await;
    at.wait_until("removing the member", removed).await.unwrap();
}

pub async fn is_unlisted(at: &Member, id: u64) -> bool {
    list(at)
        .await
        .is_ok_and(|members| members.iter().all(|member| member.id != id))
}

/// Adds a new member as `kubeadm join` does. Returns it with its id.
pub async fn join(members: &mut Deployment, at: &Member, writer: &mut Recorder) -> (Member, u64) {
    let new = members.add().unwrap();
    let id = add(at, &new, true).await;
    new.start_as(Program::Ours).unwrap();
    promote(at, id).await;
    writer.add(&new);
    (new, id)
}

/// The operator's calls to the journal, through this member's peer port.
pub fn journal(at: &Member) -> AdminClient {
    let tls = at.client_certificate().map(|CertificateFiles { ca, .. }| {
        let CertificateFiles { ca, cert, key } =
            local_cluster::certificate_files(ca.parent().unwrap(), at.name());
        TlsFiles {
            ca,
            identity: Some(TlsIdentity { cert, key }),
            server_name: None,
        }
    });
    let connector = Arc::new(TcpConnector::new(tls, false).unwrap());
    Cluster::new(
        [at.peer_endpoint().to_string()],
        connector,
        Timers::Calm.client_settings(),
    )
    .unwrap()
    .admin()
}

pub async fn node_status(at: &Member) -> Option<NodeStatus> {
    journal(at)
        .status(&at.peer_endpoint().to_string())
        .await
        .ok()
}

/// Waits until exactly these members are listed, all as voters, and their nodes are the only ones
/// in every Raft group.
pub async fn wait_for_voters(voters: &[&Member]) {
    let at = voters[0];
    let urls: BTreeSet<String> = voters.iter().map(|member| member.peer_url()).collect();
    let agree = async || {
        let (Ok(listed), Some(status)) = (list(at).await, node_status(at).await) else {
            return false;
        };
        let scheme = if at.client_certificate().is_some() {
            "https"
        } else {
            "http"
        };
        let nodes: BTreeSet<_> = status
            .members
            .iter()
            .map(|node| format!("{scheme}://{}", node.address))
            .collect();
        listed
            .iter()
            .all(|member| !member.is_learner && !member.name.is_empty())
            && listed
                .iter()
                .flat_map(|member| member.peer_ur_ls.clone())
                .collect::<BTreeSet<_>>()
                == urls
            && (listed.len(), status.members.len()) == (urls.len(), urls.len())
            && nodes == urls
            && status.change.is_empty()
            && status
                .groups
                .iter()
                .all(|group| group.voters.len() == urls.len() && group.learners.is_empty())
    };
    at.wait_until(&format!("in a cluster of {urls:?}"), agree)
        .await
        .unwrap();
}
