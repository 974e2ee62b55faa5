//! `etcd-adapter split`, and what `restore` does for kinds.

use etcd_recovery::split::ShardedJournals;
use local_cluster::{Adapter, Deployment, eventually, run};
use proto::etcd::auth_client::AuthClient;
use proto::etcd::{
    AuthDisableRequest, AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest,
};

use crate::support::{put, serves};

const OLD: &str = "/registry/pods/default/old";
const NEW: &str = "/registry/pods/default/new";
const MARKER: &str = "/etcd-adapter/moved/pods";
const NAMESPACE: &str = "/registry/namespaces/kube-system";

/// Runs `etcd-adapter restore` with these words. Files are in the deployment's directory.
fn restore(deployment: &Deployment, words: &str) -> Result<String, String> {
    let words: Vec<&str> = ["restore"].into_iter().chain(words.split(' ')).collect();
    run(deployment
        .tool("etcd-adapter", &words)
        .current_dir(deployment.dir()))
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no `{part}` in: {text}");
}

/// Waits until an adapter serves both pods, and checks that its next revision is above `last`.
async fn continues(adapter: &Adapter, last: &mut i64) {
    let revision = put(adapter, NEW).await;
    serves(adapter, &[OLD, NEW], &[]).await;
    assert!(revision > *last, "{revision} follows {last}");
    *last = revision;
}

#[tokio::test]
async fn split_restore_and_merge_keep_pods_and_revisions() {
    let setup = Deployment::standalone(1).kinds(&["pods"]);
    let deployment = setup.start().await.unwrap();
    let main = &deployment[0];
    let pods = &deployment.kind("pods")[0];
    let split = |flags: &[&str]| run(&mut deployment.split("pods", flags));
    let restore = |words: &str| restore(&deployment, words);
    let save = |adapter: &Adapter, file: &str| {
        restore(&format!("--from {} --file {file}", adapter.client_url())).unwrap()
    };
    deployment.start_kind("pods").unwrap();
    put(main, NAMESPACE).await;
    let created = put(main, OLD).await;
    save(main, "before.db");

    let unknown = run(&mut deployment.tool("etcd-adapter", &["split", "secrets"]));
    assert_has(&unknown.unwrap_err(), "only events, leases and pods");
    assert_has(&split(&[]).unwrap_err(), "pods: 1 key will move");
    assert_has(&split(&["--only-new", "--yes"]).unwrap(), "not split off");
    assert_has(
        &split(&["--yes", "--work-dir=/dev/null/x"]).unwrap_err(),
        "--work-dir",
    );
    let mut last = created;
    continues(main, &mut last).await;

    let flag = format!("--etcd-servers-overrides=/pods#{}", pods.client_url());
    assert_has(&split(&["--yes"]).unwrap(), &flag);
    continues(pods, &mut last).await;
    assert_eq!(pods.client().get(OLD).await.unwrap().unwrap().1, created);
    serves(main, &[MARKER], &[]).await;
    assert_has(&split(&[]).unwrap(), &flag);

    assert_has(&save(main, "main.db"), "not the whole cluster");
    assert_has(&save(pods, "pods.db"), "not the whole cluster");
    for (words, why) in [
        ("--from journal:kubernetes --file x.db", "add --merge"),
        (
            "--from before.db --journal kubernetes-events",
            "is reserved",
        ),
        (
            "--from before.db --replace --yes",
            "this state still holds pods",
        ),
        ("--from pods.db --replace --yes", "pass --kind pods"),
        (
            "--from main.db --kind pods --replace --yes",
            "and not of pods",
        ),
        (
            "--from main.db --merge --replace --yes",
            "with --merge-from",
        ),
    ] {
        assert_has(&restore(words).unwrap_err(), why);
    }
    let words = ["import", "main.db", "--journal", "imported"];
    let mut import = deployment.tool("etcd-adapter", &words);
    let refused = run(import.current_dir(deployment.dir())).unwrap_err();
    assert_has(&refused, "only a part of a cluster");
    continues(pods, &mut last).await;
    let printed = restore("--from journal:kubernetes --replace").unwrap_err();
    assert_has(&printed, "--kind pods --from journal:kubernetes-pods");
    restore("--from pods.db --kind pods --replace --yes").unwrap();
    continues(pods, &mut last).await;

    let printed = restore("--from main.db --merge --merge-from pods.db --file whole.db").unwrap();
    assert_has(&printed, " 3 keys, 0 leases and 0 users.\n");
    assert_has(&printed, "or `etcdutl snapshot restore`");
    restore("--from journal:kubernetes --merge --replace --yes").unwrap();
    continues(main, &mut last).await;
    serves(main, &[NAMESPACE], &[]).await;

    // The closed journal still has the name, and the adapter of the pods has a record of it.
    let restore_pods = "--from pods.db --kind pods --replace --yes";
    assert_has(&restore(restore_pods).unwrap_err(), "holds them itself");
    split(&["--yes"]).unwrap();
    continues(pods, &mut last).await;
    assert_has(&restore(restore_pods).unwrap_err(), "an earlier split");

    let printed = restore("--from before.db --merge --replace --yes").unwrap();
    assert_has(&printed, "`kubernetes-pods` is closed");
    serves(main, &[OLD], &[NEW]).await;
    continues(main, &mut last).await;
}

/// Starts a cluster with the pod `OLD`, splits it, and saves `main.db`.
async fn split_cluster() -> Deployment {
    let setup = Deployment::standalone(1).kinds(&["pods"]);
    let deployment = setup.start().await.unwrap();
    put(&deployment[0], NAMESPACE).await;
    put(&deployment[0], OLD).await;
    deployment.split_all().await.unwrap();
    let save = format!("--from {} --file main.db", deployment[0].client_url());
    restore(&deployment, &save).unwrap();
    deployment
}

/// Runs a subcommand that asks the main adapter.
fn ask(deployment: &Deployment, words: &str) -> Result<String, String> {
    let words: Vec<&str> = words.split(' ').collect();
    let mut command = deployment.tool("etcd-adapter", &words);
    command.arg(format!("--endpoints={}", deployment[0].endpoint()));
    run(command.current_dir(deployment.dir()))
}

/// A recovery of the pods after a merge leaves what a main journal from before the split leaves: an
/// open journal of the pods, and no marker.
#[tokio::test]
async fn no_command_passes_over_an_open_journal_of_a_kind() {
    const ADVICE: &str =
        "--from journal:kubernetes --merge --merge-from journal:kubernetes-pods --replace";
    let deployment = split_cluster().await;
    let main = &deployment[0];
    let restore = |words: &str| restore(&deployment, words);
    let ask = |words: &str| ask(&deployment, words);
    restore("--from journal:kubernetes --merge --replace --yes").unwrap();
    serves(main, &[OLD], &[]).await;
    assert_has(&ask("recover").unwrap_err(), "stop their adapters");
    let recovered = ask("recover --kind pods --yes");
    put(&deployment.kind("pods")[0], NEW).await;

    for words in [
        "--merge --file x.db",
        "--file x.db",
        "--merge --replace --yes",
    ] {
        let refused = restore(&format!("--from journal:kubernetes {words}"));
        assert_has(&refused.unwrap_err(), ADVICE);
    }
    for refused in [recovered, ask("recover"), ask("split pods --yes")] {
        assert_has(&refused.unwrap_err(), ADVICE);
    }
    let fails = async || ask("status --check").is_err_and(|it| it.contains("holds pods too"));
    eventually("the check fails", fails).await.unwrap();
    let archiver = deployment.archiver(&["--wait=1s", "--every=1s"]).unwrap();
    let alerts = async || archiver.printed().contains(ADVICE);
    eventually("the archiver alerts", alerts).await.unwrap();
    let _of_pods = deployment.archiver(&["--kind=pods", "--every=1s"]).unwrap();
    let plan = format!("--from {} --merge --replace", deployment.archive());
    let fails = async || restore(&plan).is_err_and(|it| it.contains("archive may have newer"));
    eventually("the archive is refused", fails).await.unwrap();
    let backup = restore(&format!("--from {} --file x.db", deployment.archive()));
    assert_has(&backup.unwrap_err(), "archive may have newer");

    // The advised merge is killed after this step. A split would now copy the old pods.
    let journals = ShardedJournals {
        main: "kubernetes".parse().unwrap(),
        cluster: deployment.cluster().client().unwrap(),
    };
    journals.close_kinds(&drop).await.unwrap();
    assert_has(&ask("split pods --yes").unwrap_err(), "interrupted command");

    let printed = restore(&format!("{ADVICE} --yes")).unwrap();
    assert_has(&printed, "Not restored: the 1 key of pods");
    serves(main, &[OLD, NEW], &[]).await;
}

#[tokio::test]
async fn a_kind_without_a_copy_can_begin_empty() {
    let deployment = split_cluster().await;
    deployment.kind("pods")[0].wipe().unwrap();
    let admin = deployment.cluster().client().unwrap().admin();
    admin
        .delete(&"kubernetes-pods".parse().unwrap())
        .await
        .unwrap();
    let merge = "--from journal:kubernetes --merge --replace --yes";
    for refused in [
        restore(&deployment, merge),
        restore(&deployment, "--from main.db --merge --file x.db"),
        ask(&deployment, "split pods --yes"),
    ] {
        assert_has(&refused.unwrap_err(), "--without pods");
    }
    let printed = restore(&deployment, &format!("{merge} --without pods")).unwrap();
    assert_has(&printed, "Not restored: all pods");
    put(&deployment[0], NEW).await;
    serves(&deployment[0], &[NAMESPACE], &[OLD]).await;
}

#[tokio::test]
async fn an_exact_undelete_after_a_merge_keeps_the_pods() {
    let deployment = split_cluster().await;
    restore(
        &deployment,
        "--from journal:kubernetes --merge --replace --yes",
    )
    .unwrap();
    serves(&deployment[0], &[OLD], &[]).await;
    let undelete = "undelete --exact /registry/ --from main.db --yes --check-after 1s";
    assert_has(&ask(&deployment, undelete).unwrap_err(), "delete all pods");
    serves(&deployment[0], &[OLD], &[]).await;
}

#[tokio::test]
async fn a_merge_counts_lost_pods_and_explains_the_closed_port() {
    let deployment = split_cluster().await;
    let pods = &deployment.kind("pods")[0];
    restore(
        &deployment,
        &format!("--from {} --file pods.db", pods.client_url()),
    )
    .unwrap();
    put(pods, NEW).await;
    let merge = "--from journal:kubernetes --merge --merge-from pods.db --replace";
    assert_has(
        &restore(&deployment, merge).unwrap_err(),
        "1 write beyond the source",
    );
    restore(&deployment, &format!("{merge} --yes")).unwrap();

    let explains = async || {
        let answer = pods.client().get(OLD).await;
        answer.is_err_and(|it| it.message().contains("merged back"))
    };
    eventually("the port names the merge", explains)
        .await
        .unwrap();
    let passes = async || ask(&deployment, "status --check");
    eventually("the check passes", passes).await.unwrap();
}

#[tokio::test]
async fn authentication_and_kinds_refuse_each_other() {
    let setup = Deployment::standalone(1).kinds(&["pods"]);
    let deployment = setup.start().await.unwrap();
    let mut auth = AuthClient::new(deployment[0].channel());
    let root = || "root".to_owned();
    let user = AuthUserAddRequest {
        name: root(),
        password: root(),
        ..Default::default()
    };
    auth.user_add(user).await.unwrap();
    let grant = AuthUserGrantRoleRequest {
        user: root(),
        role: root(),
    };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let refused = ask(&deployment, "split pods --yes --user root:root");
    assert_has(&refused.unwrap_err(), "authentication");

    let login = AuthenticateRequest {
        name: root(),
        password: root(),
    };
    let token = auth.authenticate(login).await.unwrap().into_inner().token;
    let mut disable = tonic::Request::new(AuthDisableRequest {});
    disable
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    auth.auth_disable(disable).await.unwrap();
    deployment.split_all().await.unwrap();
    for adapter in [&deployment[0], &deployment.kind("pods")[0]] {
        let mut auth = AuthClient::new(adapter.channel());
        let refused = auth.auth_enable(AuthEnableRequest {}).await.unwrap_err();
        assert_has(refused.message(), "restore --merge");
    }
}
