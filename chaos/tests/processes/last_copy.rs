//! An adapter's store may be the last copy of the data. The adapter never replaces it by an empty or an older state,
//! hands it out as a snapshot, and follows only a journal that was published as the replacement of its own.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use etcd_replica::boot::{Directory, read_stopped};
use etcd_replica::env::DataDirectory;
use local_cluster::{Adapter, AdapterOptions, Cluster, Options, get, sibling_program};
use proto::etcd::auth_client::AuthClient;
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::*;
use tonic::{Code, Request, Status};

use crate::support::{Client, Deployment, TIMEOUT, metric_value, wait_until};

const VALUE: &str = "a value that only one store still holds";

/// One node is enough, because these tests lose all nodes at once. Its segments are small, because a restart and a
/// salvage read them to their end.
fn one_node() -> Options {
    let flags = vec!["--segment-size=4MiB".into(), "--entry-max=2MiB".into()];
    Options { nodes: Some(1), flags, ..Options::default() }
}

/// Prepares adapter `number`, with its ports in the range of `cluster`.
fn adapter(cluster: &Cluster, number: usize, journal: Vec<String>, flags: &[&str]) -> Adapter {
    let name = format!("a{}", number + 1);
    Adapter::prepare(AdapterOptions {
        home: cluster.dir().join(&name),
        name,
        store: None,
        client_port: cluster.adapter_port(number, 0),
        journal,
        program: None,
        flags: flags.iter().map(|flag| flag.to_string()).collect(),
    })
    .unwrap()
}

async fn page(adapter: &Adapter, path: &str) -> String {
    get(adapter.metrics_endpoint(), path, TIMEOUT).await.map(|page| page.body).unwrap_or_default()
}

/// Waits until `/readyz` fails with this trouble and this advice.
async fn wait_unready(adapter: &Adapter, trouble: &str, advice: &str) {
    wait_until(&format!("{} reports {trouble} and {advice}", adapter.name()), async || {
        let page = page(adapter, "/readyz").await;
        assert!(adapter.runs(), "{}", adapter.log_end());
        page.contains(&format!("failed: {trouble}: ")) && page.contains(advice)
    })
    .await;
}

async fn restart(adapter: &Adapter) {
    assert!(!adapter.stop(TIMEOUT).await);
    adapter.start().unwrap();
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

async fn log_in(adapter: &Adapter, password: &str) -> Result<String, Status> {
    let request = AuthenticateRequest { name: "root".into(), password: password.into() };
    let mut auth = AuthClient::new(Client::of(adapter).channel);
    let answer = tokio::time::timeout(TIMEOUT, auth.authenticate(request)).await.expect("the adapter must answer");
    Ok(answer?.into_inner().token)
}

/// Does what `etcdctl --user root snapshot save` does, and checks what else the token permits.
async fn assert_snapshot_for_root_only(adapter: &Adapter) {
    assert_eq!(log_in(adapter, "wrong").await.unwrap_err().code(), Code::InvalidArgument);
    let token = log_in(adapter, "secret").await.unwrap();
    let mut client = Client::of(adapter);
    let mut maintenance = MaintenanceClient::new(client.channel.clone());
    let mut pieces = maintenance.snapshot(with_token(SnapshotRequest {}, &token)).await.unwrap().into_inner();
    let mut file = Vec::new();
    while let Some(piece) = pieces.message().await.unwrap() {
        file.extend_from_slice(&piece.blob);
    }
    assert!(file.windows(VALUE.len()).any(|bytes| bytes == VALUE.as_bytes()));
    let status = maintenance.status(with_token(StatusRequest {}, &token)).await.unwrap().into_inner();
    assert_eq!((status.header.unwrap().revision, status.leader), (2, 0));

    maintenance.snapshot(SnapshotRequest {}).await.expect_err("a snapshot needs a token");
    maintenance.snapshot(with_token(SnapshotRequest {}, &format!("{token}0"))).await.expect_err("a forged token");
    let read = RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
    client.kv.range(with_token(read, &token)).await.expect_err("the token is good for nothing else");
}

#[tokio::test]
async fn the_last_copy_is_kept_and_handed_out_after_all_disks_are_lost() {
    let deployment = Deployment::on(one_node(), 1, |_| vec!["--bcrypt-cost=4".into()]).await;
    let (adapter, cluster) = (&deployment.adapters[0], deployment.cluster.as_ref().unwrap());
    let mut client = deployment.client(0);
    client.put("key", VALUE).await.unwrap();
    let (mut auth, root) = (AuthClient::new(client.channel.clone()), || "root".to_owned());
    auth.user_add(AuthUserAddRequest { name: root(), password: "secret".into(), ..Default::default() }).await.unwrap();
    auth.user_grant_role(AuthUserGrantRoleRequest { user: root(), role: root() }).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();

    cluster.node(0).kill9();
    wait_until("the adapter has no journal", async || page(adapter, "/metrics").await.contains("\"no-journal\"")).await;
    assert_snapshot_for_root_only(adapter).await;
    wait_until("the store is flushed", async || metric_value(adapter, "adapter_flushed_position").await > 1).await;

    adapter.kill9();
    cluster.node(0).wipe().unwrap();
    cluster.node(0).start().unwrap();
    adapter.start().unwrap();
    wait_unready(adapter, "cannot-continue", "etcd-adapter restore").await;
    assert_snapshot_for_root_only(adapter).await;
    assert!(page(adapter, "/adapter/hash").await.contains("\"revision\":2"));

    cluster.create_adapters_journal().await.unwrap();
    wait_unready(adapter, "cannot-continue", "is not a replacement").await;
    assert_snapshot_for_root_only(adapter).await;
}

#[tokio::test]
async fn no_empty_cluster_begins_where_one_has_existed() {
    let cluster = Cluster::start(one_node()).await.unwrap();
    let [fresh, in_place_of_etcd] = [0, 1].map(|number| adapter(&cluster, number, cluster.endpoints(), &[]));
    let joining = adapter(&cluster, 2, cluster.endpoints(), &["--initial-cluster-state=existing"]);
    std::fs::create_dir_all(in_place_of_etcd.dir().join("member/snap")).unwrap();
    [&fresh, &in_place_of_etcd, &joining].iter().for_each(|adapter| adapter.start().unwrap());
    wait_unready(&fresh, "no-journal", "journal create kubernetes --policy checkpointed").await;
    wait_unready(&in_place_of_etcd, "cannot-continue", "etcd-adapter import").await;
    assert!(!fresh.stop(TIMEOUT).await);

    cluster.create_adapters_journal().await.unwrap();
    wait_unready(&in_place_of_etcd, "cannot-continue", "is empty").await;
    wait_unready(&joining, "cannot-continue", "is empty").await;
    assert!(!in_place_of_etcd.stop(TIMEOUT).await);

    fresh.start().unwrap();
    joining.wait_ready(TIMEOUT).await.unwrap();
}

/// Copies the node's data directory while the node is paused. The copy is a survivor that falls behind.
fn survivor(cluster: &Cluster) -> PathBuf {
    let (node, copy) = (cluster.node(0), cluster.dir().join("survivor"));
    node.pause();
    assert!(Command::new("cp").arg("-a").arg(node.dir()).arg(&copy).status().unwrap().success());
    node.resume();
    copy
}

fn salvage(dir: &Path, onto: &Cluster, flags: &[&str]) {
    let mut salvage = Command::new(sibling_program("journal").unwrap());
    salvage.env("JOURNAL_ENDPOINTS", onto.endpoints().join(","));
    let salvaged = salvage.arg("salvage").arg(dir).args(flags).output().unwrap();
    assert!(salvaged.status.success(), "{salvaged:?}");
}

/// Waits until the adapter accepts a write with a revision above `above`. Returns that revision.
async fn wait_raised(adapter: &Adapter, above: i64) -> i64 {
    let mut revision = 0;
    wait_until(&format!("{} serves the replacement", adapter.name()), async || {
        let put = tokio::time::timeout(Duration::from_secs(2), Client::of(adapter).put("probe", "x")).await;
        revision = put.ok().and_then(Result::ok).unwrap_or(0);
        revision > above
    })
    .await;
    revision
}

#[tokio::test]
async fn adapters_follow_a_replacement_and_never_go_back() {
    let (old, new) = (Cluster::start(one_node()).await.unwrap(), Cluster::prepare(one_node()).await.unwrap());
    old.create_adapters_journal().await.unwrap();
    let [running, forgotten] =
        [0, 1].map(|number| adapter(&old, number, [old.endpoints(), new.endpoints()].concat(), &[]));
    for adapter in [&running, &forgotten] {
        adapter.start().unwrap();
        adapter.wait_ready(TIMEOUT).await.unwrap();
    }
    Client::of(&running).put("early", "x").await.unwrap();
    let survivor = survivor(&old);
    wait_until("the adapter writes again", async || Client::of(&running).put("late", VALUE).await.is_ok()).await;
    let (_, late) = Client::of(&running).get("late").await.unwrap().unwrap();
    let in_use = read_stopped(&running.dir()).map(drop).unwrap_err();
    assert!(format!("{in_use:#}").contains("an adapter runs"), "{in_use:#}");
    wait_until("the other adapter reads", async || Client::of(&forgotten).get("late").await.is_ok()).await;
    assert!(!forgotten.stop(TIMEOUT).await);
    old.node(0).kill9();

    new.node(0).start().unwrap();
    new.wait_ready().await.unwrap();
    salvage(&survivor, &new, &[]);
    let process = running.child();
    forgotten.start().unwrap();
    for adapter in [&running, &forgotten] {
        wait_raised(adapter, 1_000_000_000).await;
        let mut client = Client::of(adapter);
        assert!(client.get("early").await.unwrap().is_some() && client.get("late").await.unwrap().is_none());
        assert_eq!(metric_value(adapter, "adapter_kept_stores").await, 1);
        let kept = Directory::below(&adapter.dir()).kept();
        assert_eq!(read_stopped(Path::new(&kept[0])).unwrap().2.revision(), late);
    }
    assert_eq!(running.child(), process, "the adapter followed within its process");

    // The old node returns while the new one is away.
    assert!(!forgotten.stop(TIMEOUT).await);
    new.node(0).kill9();
    old.node(0).start().unwrap();
    restart(&running).await;
    wait_unready(&running, "cannot-continue", "older than").await;
    new.node(0).start().unwrap();
    let revision = wait_raised(&running, 1_000_000_000).await;

    // A replacement on the same node closes the journal under the running adapter.
    salvage(&survivor, &new, &["--replace"]);
    wait_raised(&running, revision + 100).await;
}

/// `kubeadm reset` removes the member, and the next `kubeadm join` needs an empty directory.
#[tokio::test]
async fn a_removed_member_leaves_its_data_directory_empty() {
    let deployment = Deployment::on(one_node(), 2, |_| Vec::new()).await;
    let (removed, channel) = (&deployment.adapters[1], deployment.client(1).channel);
    let id =
        MaintenanceClient::new(channel).status(StatusRequest {}).await.unwrap().into_inner().header.unwrap().member_id;
    ClusterClient::new(deployment.client(0).channel).member_remove(MemberRemoveRequest { id }).await.unwrap();
    for is_restarted in [false, true] {
        if is_restarted {
            removed.start().unwrap();
        }
        assert_eq!(removed.wait_end(TIMEOUT).await.and_then(|status| status.code()), Some(3), "{}", removed.log_end());
        let left: Vec<_> = std::fs::read_dir(removed.dir()).unwrap().map(|file| file.unwrap().file_name()).collect();
        assert!(left.is_empty(), "{left:?}");
    }
}
