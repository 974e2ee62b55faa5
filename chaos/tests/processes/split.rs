//! `etcd-adapter split`, and what `restore` does for kinds.

use local_cluster::{Adapter, Deployment, run};

use crate::support::{put, serves};

const OLD: &str = "/registry/pods/default/old";
const NEW: &str = "/registry/pods/default/new";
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
    let setup = Deployment::separate(1).kinds(&["pods"]);
    let deployment = setup.start().await.unwrap();
    let main = &deployment[0];
    let pods = &deployment.kind("pods")[0];
    let split = |flags: &[&str]| run(&mut deployment.split("pods", flags));
    let restore = |words: &str| restore(&deployment, words);
    let save = |adapter: &Adapter, file: &str| {
        restore(&format!("--from {} --file {file}", adapter.client_url())).unwrap()
    };
    deployment.start_kind("pods").await.unwrap();
    put(main, NAMESPACE).await;
    let created = put(main, OLD).await;
    save(main, "before.db");

    let unknown = run(&mut deployment.tool("etcd-adapter", &["split", "secrets"]));
    assert_has(&unknown.unwrap_err(), "only events, leases and pods");
    assert_has(&split(&[]).unwrap_err(), "pods: 1 keys move");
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
    assert_has(&split(&[]).unwrap(), &flag);

    assert_has(&save(main, "main.db"), "not the whole cluster");
    assert_has(&save(pods, "pods.db"), "not the whole cluster");
    for (words, why) in [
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
    split(&["--yes"]).unwrap();
    continues(pods, &mut last).await;

    let printed = restore("--from before.db --merge --replace --yes").unwrap();
    assert_has(
        &printed,
        "`kubernetes-pods` on the nodes of the main journal is closed",
    );
    serves(main, &[OLD], &[NEW]).await;
    continues(main, &mut last).await;
}

/// A restore of the pods after a merge leaves what a main journal from before the split leaves: an
/// open journal of the pods, and no fence.
#[tokio::test]
async fn a_journal_without_a_fence_is_named_and_merged_back() {
    const WARNING: &str = "seems to hold the pods itself";
    let setup = Deployment::separate(1).kinds(&["pods"]);
    let deployment = setup.start().await.unwrap();
    let main = &deployment[0];
    let pods = &deployment.kind("pods")[0];
    let restore = |words: &str| restore(&deployment, words).unwrap();
    let restore_pods = format!(
        "--from pods.db --kind pods --replace --endpoint {}",
        main.client_url()
    );
    let mut last = put(main, OLD).await;
    restore("--from journal:kubernetes --file before.db");
    deployment.split_all().await.unwrap();
    continues(pods, &mut last).await;
    restore(&format!("--from {} --file pods.db", pods.client_url()));
    let printed = self::restore(&deployment, &restore_pods).unwrap_err();
    assert_has(&printed, "with --yes");
    assert!(!printed.contains(WARNING), "{printed}");

    restore("--from before.db --merge --replace --yes");
    serves(main, &[OLD], &[NEW]).await;
    assert_has(&restore(&format!("{restore_pods} --yes")), WARNING);

    let refused = run(&mut deployment.split("pods", &["--yes"])).unwrap_err();
    assert!(!refused.contains("delete"), "{refused}");
    let advice = "--from journal:kubernetes --merge --merge-from journal:kubernetes-pods --replace";
    assert_has(&refused, advice);
    let printed = restore(&format!("{advice} --yes"));
    assert_has(&printed, "Not restored: the 1 keys of pods");
    assert_has(&printed, "Check the source of pods");
    serves(main, &[OLD, NEW], &[]).await;
}

#[tokio::test]
async fn only_the_original_closes_the_journal_on_a_kinds_nodes() {
    let setup = Deployment::separate(1).kinds(&["pods"]);
    let deployment = setup.kinds_on_own_nodes().start().await.unwrap();
    let main = &deployment[0];
    let pods = &deployment.kind("pods")[0];
    let restore = |words: &str| restore(&deployment, words).unwrap();
    let mut last = put(main, OLD).await;
    restore("--from journal:kubernetes --file before.db");
    deployment.split_all().await.unwrap();
    restore(&format!("--from {} --file pods.db", pods.client_url()));

    // The merge reads `copy-pods`, which only the main journal's nodes have.
    let printed = restore("--from journal:kubernetes --journal copy");
    assert_has(&printed, "look for them on the nodes of the main journal");
    restore("--from pods.db --journal copy --kind pods");
    let printed = restore("--from journal:copy --journal copy --merge --replace --yes");
    assert_has(
        &printed,
        "`copy-pods` on the nodes of the main journal is closed",
    );
    continues(pods, &mut last).await;

    // The source has no fence, and this adapter knows none.
    let printed = restore(&format!(
        "--from before.db --merge --replace --yes --endpoint {}",
        pods.client_url()
    ));
    assert_has(&printed, "`kubernetes-pods` on the nodes 127.");
    assert_has(&printed, "Not restored: all writes of pods");
    serves(main, &[OLD], &[NEW]).await;
}
