//! The audit webhook of a released kube-apiserver writes to a journal, with the setup of
//! standalone/log-api.md.

use std::collections::BTreeSet;
use std::process::Command;

use local_cluster::installed::DocPage;
use local_cluster::kubernetes::{ControlPlane, Programs};
use local_cluster::{
    Cluster, Deployment, Options, eventually, let_pass, repository, run, sibling_program,
};
use serde_json::Value;

use crate::api::Api;
use crate::support::Stack;

/// Calls before the leader is killed, and again after that.
const CALLS: usize = 1000;
const POLICY: &str = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitStages: [RequestReceived]\nrules: [{level: Metadata}]";

/// The host name first leads to a follower, so the webhook must follow redirects. Then it leads to
/// a dead leader first.
#[tokio::test]
async fn every_audit_id_is_in_the_journal_although_its_leader_is_killed() {
    let Some(programs) = Programs::prebuilt(repository()).unwrap() else {
        return local_cluster::skipped("there is no kube-apiserver");
    };
    let stack = Stack::start_under(
        ControlPlane::prepare(programs).unwrap(),
        Deployment::ephemeral(),
    )
    .await;
    let cluster = Cluster::prepare(Options::default()).await.unwrap();
    let port = stack.deployment.free_address().port();
    let pki = cluster.dir().join("pki");
    let page = DocPage::read("standalone/log-api.md");
    let folder = pki.join("program-apiserver");
    let block = |text| {
        let block = page
            .block("The audit log of Kubernetes", text)
            .replace(":7400", &format!(":{port}"));
        let block = block.replace("/etc/kubernetes/audit", folder.to_str().unwrap());
        ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
            .iter()
            .fold(block, |block, host| block.replace(host, "127.0.0.1"))
    };
    let shell = |commands: &str| {
        let mut shell = Command::new("sh");
        shell
            .args([
                "-ec",
                &format!("journal() {{ \"$TOOL\" \"$@\"; }}\n{commands}"),
            ])
            .current_dir(cluster.dir());
        shell
            .env("TOOL", sibling_program("journal").unwrap())
            .env("JOURNAL_TIMEOUT", "60s");
        shell
            .env("JOURNAL_ENDPOINTS", cluster.endpoints().join(","))
            .env("JOURNAL_CA_FILE", "pki/admin/ca.crt");
        run(shell
            .env("JOURNAL_CERT_FILE", "pki/admin/tls.crt")
            .env("JOURNAL_KEY_FILE", "pki/admin/tls.key"))
        .unwrap()
    };

    // The nodes of the page have one port and three addresses. So each node gets a second address
    // on loopback.
    let address = |number: usize| format!("127.0.0.1{number}");
    shell(&block("--program"));
    for ((number, node), name) in cluster.nodes().iter().enumerate().zip(["a", "b", "c"]) {
        let pki = pki.display();
        let listen = format!("{},{}:{port}", node.endpoint(), address(number));
        let flags = format!(
            "--ca-file={pki}/node-{name}/ca.crt --cert-file={pki}/node-{name}/tls.crt --listen={listen} \
             --key-file={pki}/node-{name}/tls.key --tls-peer-names=journal:node:* --rules={pki}/rules.toml"
        );
        node.set_flags(flags.split(' '));
        node.start().unwrap();
    }
    cluster.wait_ready().await.unwrap();
    shell(&block("--quota"));
    let hosts: String = (0..3)
        .map(|number| format!("{} journal.example.org\n", address(number)))
        .collect();
    stack
        .plane
        .set_hosts(&format!("127.0.0.1 localhost\n{hosts}"))
        .unwrap();
    std::fs::write(folder.join("webhook.yaml"), block("kind: Config")).unwrap();
    std::fs::write(folder.join("policy.yaml"), POLICY).unwrap();
    let flags: Vec<String> = block("--audit-policy-file")
        .lines()
        .map(String::from)
        .collect();

    shell("journal transfer-leader audit --to n2");
    let (server, api) = Api::start(&stack, 0, &flags).await;
    let mut missing = BTreeSet::new();
    let mut from = 1;
    let mut wait_for_events = async |missing: &mut BTreeSet<String>| {
        eventually("every audit id is in the journal", async || {
            for line in shell(&format!("journal tail audit --json --from {from}")).lines() {
                let entry: Value = serde_json::from_str(line).unwrap();
                assert_eq!(entry["writer"], "journal:program:apiserver");
                from = entry["position"].as_u64().unwrap() + 1;
                let list: Value = serde_json::from_str(entry["text"].as_str().unwrap()).unwrap();
                for event in list["items"].as_array().unwrap() {
                    missing.remove(event["auditID"].as_str().unwrap());
                }
            }
            let_pass(
                std::time::Duration::from_millis(500),
                "the API server sends its events in batches",
            )
            .await;
            missing.is_empty()
        })
        .await
        .unwrap();
    };
    missing.insert(api.audited("/version").await);
    wait_for_events(&mut missing).await;

    shell("journal transfer-leader audit --to n1");
    for call in 0..2 * CALLS {
        if call == CALLS {
            cluster.node(0).kill9();
        }
        assert!(missing.insert(api.audited("/version").await));
    }
    wait_for_events(&mut missing).await;
    drop(server);
    stack.stop(Vec::new()).await;
}
