//! What installers, service managers and clients expect of a program called `etcd`.

use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use local_cluster::members::{Engine, Member, Program, Stock, stock};
use local_cluster::{Deployment, PATIENCE};
use proto::etcd::auth_client::AuthClient;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    RangeRequest,
};
use tonic::{Code, Request};

use crate::operator::{list, listed_id, remove, wait_for_voters};

const INITIAL_FLAGS: [&str; 3] = [
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
];

/// Replaces the member's flags by a file like that of RKE2, without the `initial-*` settings.
fn use_file_like_rke2(member: &Member) {
    let files = local_cluster::certificate_files(
        member.client_certificate().unwrap().ca.parent().unwrap(),
        member.name(),
    );
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|file| file.display());
    let tls = format!(
        "\n  cert-file: {cert}\n  client-cert-auth: true\n  key-file: {key}\n  trusted-ca-file: {ca}"
    );
    let name = member.name();
    let data = member.data_dir();
    let metrics = member.metrics_endpoint();
    let client = member.client_url();
    let peer = member.peer_url();
    let lines = [
        format!("advertise-client-urls: {client}\nclient-transport-security:{tls}\ndata-dir: {}", data.display()),
        "election-timeout: 5000\nexperimental-initial-corrupt-check: true".into(),
        "experimental-watch-progress-notify-interval: 5000000000\nheartbeat-interval: 500".into(),
        format!("listen-client-urls: {client}\nlisten-metrics-urls: http://{metrics}\nlisten-peer-urls: {peer}"),
        format!("log-outputs:\n- stderr\nlogger: zap\nname: {name}\npeer-transport-security:{tls}"),
        "snapshot-count: 10000\nsocket-options:\n  reuse-address: true\n  reuse-port: true".into(),
        // What an operator may add by hand.
        "log-level: INFO\npre-vote: yes\nenable-pprof: off\nelection-timeout: 1000\nheartbeat-interval: 100\n".into(),
    ];
    std::fs::write(member.home().join("config"), lines.join("\n")).unwrap();
    member.set_flag("config-file", "config");
}

/// With TLS, and two members, so that neither serves unless it reaches the other.
#[tokio::test]
async fn members_with_data_need_no_initial_flags() {
    let Some(stock) = stock("3.6") else { return };
    let setup = Deployment::drop_in(2)
        .stock(stock)
        .tls()
        .variable("ETCD_ENGINE", "journal")
        .variable("ETCD_SWITCH_AFTER", "1s");
    let members = setup
        .variable("ETCD_SWITCH_PAUSE_MAX", "5m")
        .start_as(Program::Stock)
        .await
        .unwrap();
    let writer = members.record();
    for member in members.iter() {
        INITIAL_FLAGS
            .iter()
            .for_each(|flag| member.remove_flag(flag));
    }
    members.replace_all(Program::Ours).await.unwrap();
    members.wait_engine(Engine::Journal).await.unwrap();
    members.replace_all(Program::Ours).await.unwrap();
    wait_for_voters(&[&members[0], &members[1]]).await;
    writer.check(&members).await.unwrap();
}

/// Stock etcd reads the file first, which shows that it is one of etcd's.
#[tokio::test]
async fn a_file_like_that_of_rke2_runs_both_engines() {
    let Some(stock) = stock("3.6") else { return };
    let members = Deployment::drop_in(1)
        .stock(stock)
        .tls()
        .start_as(Program::Stock)
        .await
        .unwrap();
    let member = &members[0];
    let writer = members.record();
    use_file_like_rke2(member);
    member.replace(Program::Stock).await.unwrap();
    member.replace(Program::Ours).await.unwrap();
    assert_eq!(member.engine().await, Some(Engine::Etcd));
    // Without stock etcd, a single member moves to the journal at once.
    member.set_variable("ETCD_ENGINE", "journal");
    std::fs::remove_file(member.bin().join("etcd.stock")).unwrap();
    member.replace(Program::Ours).await.unwrap();
    assert_eq!(member.engine().await, Some(Engine::Journal));
    writer.check(&members).await.unwrap();
}

/// Enables authentication, and returns a token of root.
async fn log_in(server: &Member) -> String {
    let mut auth = AuthClient::new(server.channel());
    let name = "root".to_owned();
    let password = "secret".to_owned();
    let user = AuthUserAddRequest {
        name: name.clone(),
        password: password.clone(),
        ..Default::default()
    };
    auth.user_add(user).await.unwrap();
    auth.user_grant_role(AuthUserGrantRoleRequest {
        user: name.clone(),
        role: name.clone(),
    })
    .await
    .unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    auth.authenticate(AuthenticateRequest { name, password })
        .await
        .unwrap()
        .into_inner()
        .token
}

/// As after the rollback, the journal's position is beyond etcd's Raft index. Only this error makes
/// clients log in again.
#[tokio::test]
async fn stock_etcd_refuses_a_token_of_the_journal_at_once() {
    let adapters = Deployment::ephemeral()
        .flags(["--bcrypt-cost=4"])
        .start()
        .await
        .unwrap();
    let mut client = adapters.client(0);
    for _ in 0..50 {
        client.put("key", "").await.unwrap();
    }
    let token = log_in(&adapters[0]).await;
    for version in Stock::VERSIONS {
        let Some(stock) = stock(version) else {
            continue;
        };
        let setup = Deployment::drop_in(1)
            .stock(stock)
            .flags(["--bcrypt-cost=4"]);
        let members = setup.start_as(Program::Stock).await.unwrap();
        log_in(&members[0]).await;
        let mut read = Request::new(RangeRequest {
            key: "key".into(),
            ..Default::default()
        });
        read.metadata_mut().insert("token", token.parse().unwrap());
        let answer =
            tokio::time::timeout(PATIENCE, KvClient::new(members[0].channel()).range(read)).await;
        let error = answer.expect("etcd holds the request").unwrap_err();
        assert_eq!(
            (error.code(), error.message()),
            (Code::Unauthenticated, "etcdserver: invalid auth token")
        );
    }
}

/// systemd's `Restart=on-abnormal` needs the signal, and `Restart=on-failure` must leave a removed
/// member stopped.
#[tokio::test]
async fn a_member_ends_as_its_stock_etcd_did() {
    let Some(stock) = stock("3.7") else { return };
    let setup = Deployment::drop_in(2)
        .stock(stock)
        .flags(["--strict-reconfig-check=false"]);
    let members = setup.variable("ETCD_ENGINE", "etcd").start().await.unwrap();
    let member = &members[1];
    // The supervisor has a handler for the second signal, and none for the first.
    for signal in [libc::SIGKILL, libc::SIGTERM] {
        let child = member.child("stock").unwrap().to_string();
        assert!(
            Command::new("kill")
                .args([format!("-{signal}"), child])
                .status()
                .unwrap()
                .success()
        );
        assert_eq!(member.wait_end().await.unwrap().signal(), Some(signal));
        member.replace(Program::Ours).await.unwrap();
    }
    remove(&members[0], listed_id(member).await).await;
    assert_eq!(member.wait_end().await.unwrap().code(), Some(0));
}

#[tokio::test]
async fn the_proxies_of_stock_etcd_run_under_the_name_etcd() {
    let Some(stock) = stock("3.7") else { return };
    let members = Deployment::drop_in(1)
        .stock(stock)
        .start_as(Program::Stock)
        .await
        .unwrap();
    let member = &members[0];
    let etcd = members[0].bin().join("etcd");
    for word in ["gateway", "grpc-proxy"] {
        let address = members.free_address();
        let mut command = Command::new(&etcd);
        command.args([
            word,
            "start",
            &format!("--endpoints={}", member.endpoint()),
            &format!("--listen-addr={address}"),
        ]);
        command.current_dir(members.dir());
        let _proxy = members.spawn(command).unwrap();
        let reads = async || {
            let Ok(mut client) = KvClient::connect(format!("http://{address}")).await else {
                return false;
            };
            client
                .range(RangeRequest {
                    key: "key".into(),
                    ..Default::default()
                })
                .await
                .is_ok()
        };
        member
            .wait_until(&format!("read through {word}"), reads)
            .await
            .unwrap();
    }
    std::fs::remove_file(member.bin().join("etcd.stock")).unwrap();
    let output = Command::new(&etcd)
        .args(["gateway", "start"])
        .output()
        .unwrap();
    assert!(
        !output.status.success()
            && String::from_utf8_lossy(&output.stderr).contains("as etcd.stock")
    );
}

/// The child runs in a private directory, but a peer's socket is a file in the member's working
/// directory.
#[tokio::test]
async fn stock_etcd_as_a_child_reaches_peers_at_unix_sockets() {
    let Some(stock) = stock("3.6") else { return };
    let members = Deployment::drop_in(2)
        .stock(stock)
        .variable("ETCD_ENGINE", "etcd")
        .prepare()
        .await
        .unwrap();
    for (member, other) in [(&members[0], &members[1]), (&members[1], &members[0])] {
        let url = format!("unix://{}:1", member.name());
        let socket = format!("{}:1", other.name());
        member.set_flag("listen-peer-urls", &url);
        member.set_flag("initial-advertise-peer-urls", &url);
        member.set_flag("initial-cluster", "m0=unix://m0:1,m1=unix://m1:1");
        symlink(other.home().join(&socket), member.home().join(&socket)).unwrap();
    }
    members.start().await.unwrap();
    members.record().check(&members).await.unwrap();
}

#[tokio::test]
async fn a_cluster_is_built_anew_under_another_token() {
    let members = Deployment::drop_in(2)
        .flags(["--initial-cluster-token=first"])
        .start()
        .await
        .unwrap();
    members.client(0).put("old", "").await.unwrap();
    members[0].wipe().unwrap();
    members[0].start_as(Program::Ours).unwrap();
    assert!(
        !members[0].wait_end().await.unwrap().success(),
        "with the same token, the member has lost its data"
    );

    members
        .iter()
        .for_each(|member| member.set_flag("initial-cluster-token", "second"));
    members[0].start_as(Program::Ours).unwrap();
    members[0]
        .wait_log("waiting for the other members to leave their cluster")
        .await
        .unwrap();
    members[1].wipe().unwrap();
    members[1].start_as(Program::Ours).unwrap();
    members.wait_ready().await.unwrap();
    assert_eq!(
        (
            members.client(0).get("old").await.unwrap(),
            list(&members[0]).await.unwrap().len()
        ),
        (None, 2)
    );
}

#[tokio::test]
async fn a_members_quota_holds_for_writes_through_others() {
    let members = Deployment::drop_in(2).prepare().await.unwrap();
    members[0].set_flag("quota-backend-bytes", "65536");
    members.start().await.unwrap();
    members
        .client(1)
        .put("large", vec![0; 70_000])
        .await
        .unwrap();
    let has_alarm = async || {
        members[1]
            .page("/health")
            .await
            .is_ok_and(|page| page.body.contains("NOSPACE"))
    };
    members[1]
        .wait_until("showing the alarm", has_alarm)
        .await
        .unwrap();
}
