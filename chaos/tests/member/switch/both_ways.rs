//! Switches without faults.

use std::process::Command;

use local_cluster::members::{Engine, Member, Program};
use local_cluster::{Channel, Deployment, Recorder, Workload};
use proto::etcd::auth_client::AuthClient;
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    LeaseGrantRequest, LeaseTimeToLiveRequest, MemberListRequest, PutRequest, RangeRequest,
};
use tonic::{Code, Request};

use super::witnesses::Watcher;
use super::{fill, setup, switch};

const LEASE: i64 = 7;

/// With kubeadm's TLS. The login is a signed token, because etcd keeps simple tokens only in
/// memory.
#[tokio::test]
async fn a_watch_a_lease_and_a_login_live_through_both_switches() {
    let Some(setup) = setup("3.6", 3) else { return };
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, [b'x'; 32]).unwrap();
    let tokens = format!(
        "--auth-token=jwt,sign-method=HS256,ttl=1h,priv-key={}",
        secret.path().display()
    );
    let members = setup
        .tls()
        .flags([&tokens, "--bcrypt-cost=4"])
        .start_as(Program::Stock)
        .await
        .unwrap();
    let channel = members[0].channel();
    LeaseClient::new(channel.clone())
        .lease_grant(LeaseGrantRequest {
            id: LEASE,
            ttl: 600,
        })
        .await
        .unwrap();
    let put = PutRequest {
        key: "leased".into(),
        lease: LEASE,
        ..Default::default()
    };
    KvClient::new(channel.clone()).put(put).await.unwrap();
    let token = enable_auth(channel.clone()).await;
    let ids = member_ids(&members[0]).await;
    let mut watcher = Watcher::start(channel, 2);

    let writer = members.record();
    for to in [Engine::Journal, Engine::Etcd] {
        switch(&members, to).await;
        writer.wait_for_write(&members[1]).await.unwrap();
        let channel = members[1].channel();
        let request = LeaseTimeToLiveRequest {
            id: LEASE,
            keys: true,
        };
        let lease = LeaseClient::new(channel.clone())
            .lease_time_to_live(request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (lease.granted_ttl, lease.keys),
            (600, vec!["leased".into()]),
            "{to:?}"
        );
        // The certificate would allow this read, and an invalid token would be `Unauthenticated`.
        let mut read = Request::new(RangeRequest {
            key: "leased".into(),
            ..Default::default()
        });
        read.metadata_mut().insert("token", token.parse().unwrap());
        assert_eq!(
            KvClient::new(channel).range(read).await.unwrap_err().code(),
            Code::PermissionDenied,
            "{to:?}"
        );
        if to == Engine::Journal {
            assert_eq!(member_ids(&members[1]).await, ids);
            let taken_over = members[1].wait_log("the open store is taken over");
            taken_over.await.unwrap();
            assert!(members.iter().all(|member| {
                member
                    .data_dir()
                    .join("member/etcd-before/member/snap/db")
                    .exists()
            }));
        }
    }
    members[0].replace(Program::Stock).await.unwrap();
    let last = writer.check(&members).await.unwrap().revision();
    watcher.until(last).await;
}

/// Each read goes to any member, and a watch that ends resumes at any member (ADR 53).
#[tokio::test]
async fn clients_that_move_between_members_see_one_history_in_both_switches() {
    let Some(setup) = setup("3.6", 3) else { return };
    let members = setup.start_as(Program::Stock).await.unwrap();
    let moving = Workload {
        readers: members.to_vec(),
        watchers: members.to_vec(),
        ..Workload::default()
    };
    let recorder = Recorder::start(&members, moving);
    for to in [Engine::Journal, Engine::Etcd] {
        switch(&members, to).await;
        recorder.wait_for_write(&members[1]).await.unwrap();
    }
    recorder.check(&members).await.unwrap();
}

/// Makes the clients' certificate root. Returns the token of a user who may do nothing.
async fn enable_auth(channel: Channel) -> String {
    let mut auth = AuthClient::new(channel);
    for name in ["root", "operator", "guest"] {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: "secret".into(),
            ..Default::default()
        };
        auth.user_add(user).await.unwrap();
        if name != "guest" {
            auth.user_grant_role(AuthUserGrantRoleRequest {
                user: name.into(),
                role: "root".into(),
            })
            .await
            .unwrap();
        }
    }
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let login = AuthenticateRequest {
        name: "guest".into(),
        password: "secret".into(),
    };
    auth.authenticate(login).await.unwrap().into_inner().token
}

async fn member_ids(member: &Member) -> Vec<u64> {
    let list = ClusterClient::new(member.channel())
        .member_list(MemberListRequest::default())
        .await;
    let mut ids: Vec<_> = list
        .unwrap()
        .into_inner()
        .members
        .iter()
        .map(|member| member.id)
        .collect();
    ids.sort();
    ids
}

/// In, back, stock etcd alone, and in again.
async fn there_and_back(members: Deployment) {
    fill(&members[0], 1).await;
    let writer = members.record();
    switch(&members, Engine::Journal).await;
    switch(&members, Engine::Etcd).await;
    members.replace_all(Program::Stock).await.unwrap();
    switch(&members, Engine::Journal).await;
    writer.check(&members).await.unwrap();
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn each_version_of_etcd_switches_there_and_back() {
    for version in ["3.5", "3.6", "3.7"] {
        let Some(setup) = setup(version, 3) else {
            continue;
        };
        there_and_back(setup.start_as(Program::Stock).await.unwrap()).await;
        println!("etcd {version}: in, back and in again");
    }
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn cluster_api_replaces_the_leader_after_a_switch() {
    for count in [1, 3] {
        let Some(setup) = setup("3.6", count) else {
            return;
        };
        let members = setup.start_as(Program::Stock).await.unwrap();
        switch(&members, Engine::Journal).await;
        crate::changes::replace_the_leader(members).await;
    }
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn five_members_switch_there_and_back() {
    let Some(setup) = setup("3.6", 5) else { return };
    there_and_back(setup.start_as(Program::Stock).await.unwrap()).await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn one_member_with_a_wal_dir_switches_there_and_back() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.prepare().await.unwrap();
    members[0].set_flag("wal-dir", &members.dir().join("wal").to_string_lossy());
    members[0].replace(Program::Stock).await.unwrap();
    there_and_back(members).await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_member_with_a_disk_80_percent_full_switches() {
    struct Mounted(std::path::PathBuf);
    impl Drop for Mounted {
        fn drop(&mut self) {
            let _ = Command::new("umount").arg("-l").arg(&self.0).output();
        }
    }
    let Some(setup) = setup("3.6", 3) else { return };
    let members = setup.below(&std::env::temp_dir()).prepare().await.unwrap();
    let image = members.dir().join("image");
    let disk = Mounted(members[2].data_dir());
    std::fs::create_dir_all(&disk.0).unwrap();
    // Both the image and the ballast in it are sparse, so they take almost no space on the real
    // disk.
    let script = r#"truncate -s 20G "$0" && mkfs.ext4 -q -m 0 -i 16777216 -J size=4 "$0" && mount -o loop "$0" "$1" &&
        chmod 700 "$1" && fallocate -l 16G "$1/ballast""#;
    if !Command::new("sh")
        .args(["-c", script])
        .arg(image)
        .arg(&disk.0)
        .status()
        .unwrap()
        .success()
    {
        return local_cluster::skipped("no file system can be mounted");
    }
    members
        .iter()
        .for_each(|member| member.start_as(Program::Stock).unwrap());
    members.wait_ready().await.unwrap();
    let writer = members.record();
    switch(&members, Engine::Journal).await;
    writer.wait_for_write(&members[2]).await.unwrap();
    switch(&members, Engine::Etcd).await;
    writer.check(&members).await.unwrap();
}
