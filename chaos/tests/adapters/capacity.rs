//! `etcd-adapter partitions` against running adapters.

use std::io::Write;
use std::process::{Command, Stdio};

use etcd_replica::partitions::{KUBERNETES_KEY, TABLE_KEY};
use local_cluster::{Adapter, Client, Deployment, PATIENCE, eventually, get, sibling_program};
use proto::etcd::auth_client::AuthClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    LeaseGrantRequest,
};

use crate::support::metric_value;

/// Runs a subcommand. Returns its output if it succeeds, and its error message otherwise.
fn run_with(adapter: &Adapter, args: &str, input: &str) -> Result<String, String> {
    let mut command = Command::new(sibling_program("etcd-adapter").unwrap());
    command
        .args(args.split(' '))
        .arg(format!("--endpoints={}", adapter.endpoint()))
        .env_remove("ETCDCTL_USER");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    let output = child.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(text(output.stderr))
    }
}

fn run(adapter: &Adapter, args: &str) -> Result<String, String> {
    run_with(adapter, args, "")
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "`{part}` is not in:\n{text}");
}

async fn stored(client: &mut Client) -> Option<String> {
    client
        .get(TABLE_KEY)
        .await
        .unwrap()
        .map(|(value, _)| String::from_utf8(value.to_vec()).unwrap())
}

#[tokio::test]
async fn only_a_valid_and_current_table_replaces_the_table() {
    let deployment = Deployment::ephemeral().start().await.unwrap();
    let adapter = &deployment[0];
    let mut client = deployment.client(0);
    client.put(KUBERNETES_KEY, "").await.unwrap();
    let printed = run(adapter, "partitions table").unwrap();
    assert_has(&printed, "/registry/events/");

    let wrong = run_with(
        adapter,
        "partitions set -",
        &format!("{printed}acme lots /acme/\n"),
    )
    .unwrap_err();
    assert_has(
        &wrong,
        &format!("line {}: write the quota", printed.lines().count() + 1),
    );
    assert_has(
        &run_with(adapter, "partitions set -", "").unwrap_err(),
        "no partition",
    );
    assert_has(
        &run_with(adapter, "partitions set -", "tier medium\na 1MiB /a/").unwrap_err(),
        "partitions tier",
    );
    assert_has(
        &run(adapter, "partitions put leases 4 GiB").unwrap_err(),
        "with its unit",
    );
    assert_has(
        &run(adapter, "partitions put a 1GiB essentail /a/").unwrap_err(),
        "has no `/`",
    );
    assert_eq!(stored(&mut client).await, None);

    let edited = format!("{printed}# a tenant\nacme 1MiB /acme/\n");
    run_with(adapter, "partitions set -", &edited).unwrap();
    assert_has(
        &run_with(adapter, "partitions set -", &edited).unwrap(),
        "already",
    );
    run(adapter, "partitions put acme 4KiB").unwrap();
    assert_has(
        &run_with(adapter, "partitions set -", &edited).unwrap_err(),
        "has changed since",
    );
    assert_has(
        &stored(&mut client).await.unwrap(),
        "/registry/*.*/\n# a tenant\nacme 4KiB /acme/\n",
    );

    client.put("/acme/large", vec![0; 4096]).await.unwrap();
    let shown = run(adapter, "partitions").unwrap();
    let line = shown
        .lines()
        .find(|line| line.ends_with("acme FULL"))
        .unwrap_or_else(|| panic!("{shown}"));
    assert_eq!(
        line.split_whitespace().take(7).collect::<Vec<_>>(),
        ["4.0", "KiB", "4.0", "KiB", "101", "%", "1"]
    );

    run(adapter, "partitions remove acme").unwrap();
    assert!(!stored(&mut client).await.unwrap().contains("acme"));
    run(adapter, "partitions reset").unwrap();
    assert_eq!(stored(&mut client).await, None);
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn a_negative_default_quota_is_shown_as_no_limit() {
    let deployment = Deployment::ephemeral()
        .flags(["--quota-backend-bytes=-1"])
        .start()
        .await
        .unwrap();
    let adapter = &deployment[0];
    run(adapter, "partitions put acme default /acme/").unwrap();
    let is_shown = |line: &str| line.ends_with(" acme") && line.contains("no limit");
    eventually("the partition is shown", async || {
        run(adapter, "partitions").unwrap().lines().any(is_shown)
    })
    .await
    .unwrap();
    assert_has(&run(adapter, "partitions tier").unwrap(), "No tier is set.");
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn a_tier_is_set_for_all_adapters_and_skips_none_silently() {
    let deployment = Deployment::standalone(2).start().await.unwrap();
    let [first, second] = [0, 1].map(|number| &deployment[number]);
    let mut client = deployment.client(0);
    if !run(first, "partitions tier")
        .unwrap()
        .contains("fit this adapter: small")
    {
        assert_has(
            &run(first, "partitions tier small").unwrap_err(),
            "and needs",
        );
        return local_cluster::skipped("this machine is too small for any tier");
    }
    let table = "# ours\nacme default /acme/\n";
    run_with(first, "partitions set -", table).unwrap();
    assert_has(
        &run(first, "partitions reset").unwrap_err(),
        "no built-in table",
    );
    run(first, "partitions tier small").unwrap();
    assert_eq!(
        stored(&mut client).await.unwrap(),
        format!("tier small\n{table}")
    );
    eventually("the other adapter has the tier", async || {
        let page = get(second.metrics_endpoint(), "/metrics", PATIENCE)
            .await
            .unwrap();
        page.body
            .contains(r#"adapter_tier_usage_ratio{tier="small",dimension="apply"}"#)
    })
    .await
    .unwrap();
    assert_has(
        &run(second, "partitions tier").unwrap(),
        "The tier is small.",
    );
    run(first, "partitions reset").unwrap();
    assert_eq!(stored(&mut client).await.unwrap(), "tier small\n");
    run(first, "partitions tier none").unwrap();
    assert_eq!(stored(&mut client).await, None);

    second.stop().await.unwrap();
    assert_has(
        &run(first, "partitions tier small").unwrap_err(),
        "a2 cannot be asked",
    );
    assert_eq!(stored(&mut client).await, None);
    assert_has(
        &run(first, "partitions tier small --skip=a2").unwrap(),
        "a2 was not checked",
    );
    assert_eq!(stored(&mut client).await.unwrap(), "tier small\n");
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn too_many_watchers_raise_the_warning_and_refuse_the_tier() {
    use futures::{StreamExt, stream};
    use proto::etcd::watch_client::WatchClient;
    use proto::etcd::watch_request::RequestUnion;
    use proto::etcd::{WatchCreateRequest, WatchRequest};

    let deployment = Deployment::ephemeral().start().await.unwrap();
    let adapter = &deployment[0];
    let mut client = deployment.client(0);
    client.put(TABLE_KEY, "tier small").await.unwrap();
    let watchers = etcd_replica::partitions::TIERS[0].watchers as usize * 11 / 10;
    let create = RequestUnion::CreateRequest(WatchCreateRequest {
        key: "k".into(),
        ..Default::default()
    });
    let requests = stream::iter(vec![
        WatchRequest {
            request_union: Some(create)
        };
        watchers
    ])
    .chain(stream::pending());
    let mut responses = WatchClient::new(client.channel.clone())
        .watch(requests)
        .await
        .unwrap()
        .into_inner();
    for _ in 0..watchers {
        assert!(responses.message().await.unwrap().unwrap().created);
    }
    let warns =
        async || metric_value(adapter, r#"adapter_trouble{trouble="tier-usage"}"#).await == 1;
    eventually("the adapter warns", warns).await.unwrap();
    assert_has(
        &run(adapter, "partitions tier small").unwrap_err(),
        "of the tier's watchers are in use",
    );
}

#[tokio::test]
async fn the_bytes_of_puts_count_as_the_tiers_churn() {
    let deployment = Deployment::ephemeral().start().await.unwrap();
    let adapter = &deployment[0];
    let mut client = deployment.client(0);
    client.put(TABLE_KEY, "tier small").await.unwrap();
    eventually("the churn is above 0", async || {
        client.put("pod", "x".repeat(1 << 20)).await.unwrap();
        let listed = run(adapter, "partitions tier").unwrap();
        listed.contains("churn") && !listed.contains("churn 0 %")
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn with_authentication_only_root_sees_partitions_and_usage() {
    let deployment = Deployment::ephemeral()
        .flags(["--bcrypt-cost=4"])
        .start()
        .await
        .unwrap();
    let adapter = &deployment[0];
    let mut auth = AuthClient::new(deployment.client(0).channel);
    for name in ["root", "alice"] {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: "secret".into(),
            ..Default::default()
        };
        auth.user_add(user).await.unwrap();
    }
    auth.user_grant_role(AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    })
    .await
    .unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();

    assert_has(
        &run(
            adapter,
            "partitions put acme 1MiB /acme/ --user=alice:secret",
        )
        .unwrap_err(),
        "--user root",
    );
    run(
        adapter,
        "partitions put acme 1MiB /acme/ --user=root:secret",
    )
    .unwrap();
    let login = AuthenticateRequest {
        name: "alice".into(),
        password: "secret".into(),
    };
    let mut grant = tonic::Request::new(LeaseGrantRequest { id: 0, ttl: 600 });
    grant.metadata_mut().insert(
        "token",
        auth.authenticate(login)
            .await
            .unwrap()
            .into_inner()
            .token
            .parse()
            .unwrap(),
    );
    LeaseClient::new(deployment.client(0).channel)
        .lease_grant(grant)
        .await
        .unwrap();
    let shown = run(adapter, "partitions --user=root:secret").unwrap();
    assert_has(&shown, "acme");
    assert_has(&shown, "the most leases: alice 1.");
    assert_has(
        &run(adapter, "usage / --user=alice:secret").unwrap_err(),
        "role root",
    );
    assert_has(
        &run(adapter, "usage / --user=root:secret").unwrap(),
        "/etcd-adapter/",
    );
    for page in ["/adapter/usage", "/adapter/capacity", "/adapter/hash"] {
        assert_eq!(
            get(adapter.endpoint(), page, PATIENCE)
                .await
                .unwrap()
                .status,
            403
        );
    }
    deployment.stop().await.unwrap();
}
