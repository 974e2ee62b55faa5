//! guides/undelete.md, which is the same in both deployments.

use local_cluster::Running;
use local_cluster::installed::{DocPage, Shell};
use serde_json::json;

const SETTINGS: &str = "/registry/configmaps/shop/settings";
const LEASE: &str = "/registry/leases/kube-system/kube-controller-manager";

/// Two runs of `undelete` that have written their keys, and wait for their final checks.
pub struct Undeletes {
    shell: Shell,
    runs: [Running; 2],
}

impl Undeletes {
    /// `shell` is set up on a machine with an adapter. The archive must be running.
    pub async fn begin(shell: &Shell) -> Undeletes {
        let page = DocPage::read("guides/undelete.md");
        let object = |kind: &str, namespace: &str, name: &str| {
            let key =
                format!("/registry/{}s/{namespace}/{name}", kind.to_lowercase()).replace("//", "/");
            let metadata = format!(
                r#"{{"namespace":"{namespace}","name":"{name}","uid":"{namespace}-{name}"}}"#
            );
            format!(
                r#"etcdctl put {key} '{{"apiVersion":"v1","kind":"{kind}","metadata":{metadata}}}'; "#
            )
        };
        let shell = shell
            .after("export ETCDCTL_ENDPOINTS=https://127.0.0.1:2379 ETCDCTL_COMMAND_TIMEOUT=60s");
        for name in ["shop", "other"] {
            shell
                .run(&(object("Namespace", "", name) + &object("ConfigMap", name, "settings")))
                .await
                .unwrap();
        }
        let mistakes = format!(
            "etcdctl put /acme/color red; etcdctl del {SETTINGS}; etcdctl del /registry/namespaces/shop
             etcdctl put /acme/color blue"
        );
        shell.run(&mistakes).await.unwrap();

        // A dry run has the exit code 3.
        let dry_run = |block: String| format!("{} || [ $? = 3 ]", block.trim_end());
        let plan = shell
            .run(&dry_run(page.block("Bring back a namespace", "history")))
            .await
            .unwrap();
        assert!(
            plan.contains("To bring these back") && plan.contains("2 to create"),
            "{plan}"
        );
        let [at, until] = ["--at ", "--until "].map(|flag| {
            let (_, rest) = plan.rsplit_once(flag).unwrap();
            rest.split_whitespace().next().unwrap()
        });
        let shell = shell.replacing(
            "--at 88120 --until 88121",
            &format!("--at {at} --until {until}"),
        );
        // The archive may have the first deletion, and not yet the second.
        let archived = page.block("Go further back", "history");
        let printed = shell
            .until(&format!(
                "{} | grep 'To bring these back.* --until {until}'",
                archived.trim_end()
            ))
            .await
            .unwrap();
        let from_archive = printed
            .split_once("back: ")
            .unwrap()
            .1
            .lines()
            .next()
            .unwrap()
            .to_owned();
        assert!(
            shell
                .run(&dry_run(from_archive))
                .await
                .unwrap()
                .contains(&format!("--at {at} --until "))
        );
        shell
            .run(&page.block("Look at old versions", "--values"))
            .await
            .unwrap();
        shell.run("grep -r shop-settings versions").await.unwrap();

        let exact = dry_run(page.block("Take one tenant back", "--exact"));
        let exact = shell
            .after(&format!("MOMENT={at}"))
            .run(&exact)
            .await
            .unwrap();
        let exact = exact
            .lines()
            .find_map(|line| line.strip_prefix("To carry this out: "))
            .unwrap();
        shell.run(&take_lease("old", 1)).await.unwrap();
        let runs = [&page.block("Bring back a namespace", "--yes")[..], exact]
            .map(|it| shell.spawn(it).unwrap());
        runs[0].wait_printed("Waiting for").await.unwrap();
        shell.run(&take_lease("new", 2)).await.unwrap();
        for run in &runs {
            run.wait_printed("The final check").await.unwrap();
        }
        assert_eq!(page.unused(), []);
        Undeletes { shell, runs }
    }

    pub async fn finish(self) {
        for run in self.runs {
            println!("{}", run.finish().await.unwrap());
        }
        let check = format!(
            "etcdctl get {SETTINGS} | grep shop-settings; etcdctl get /acme/color | grep -x red"
        );
        self.shell.until(&check).await.unwrap();
    }
}

/// The command that writes the Lease as a kube-controller-manager does when it begins to lead.
fn take_lease(holder: &str, second: u8) -> String {
    let acquired = format!("2026-12-24T14:03:{second:02}Z");
    let spec = json!({ "holderIdentity": holder, "acquireTime": acquired });
    let lease = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": spec });
    format!("etcdctl put {LEASE} '{lease}'")
}
