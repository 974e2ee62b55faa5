//! The files of `journal certificates` run a cluster with TLS and rules, and the command survives
//! mistakes.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use local_cluster::installed::DocPage;
use local_cluster::{Cluster, Options, eventually, run, sibling_program};

/// Runs `journal` in `dir`. Returns its output if it succeeds, and else its error message.
fn journal(dir: &Path, arguments: &str) -> Result<String, String> {
    let mut command = Command::new(sibling_program("journal").unwrap());
    let output = command
        .env_clear()
        .current_dir(dir)
        .args(arguments.split_whitespace())
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(text(output.stderr))
    }
}

#[track_caller]
fn assert_refused(result: Result<String, String>, why: &str) {
    assert!(
        result.as_ref().is_err_and(|message| message.contains(why)),
        "expected {why:?}: {result:?}"
    );
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

#[tokio::test]
async fn the_files_run_a_cluster_with_rules_and_are_renewed() {
    let cluster = Cluster::prepare(Options::default()).await.unwrap();
    let dir = cluster.dir();
    let pki = cluster.dir().join("pki");
    // The adapter's host names must not give it the rights of a node or of the administrator.
    let holders =
        "--node n1=127.0.0.1 --node n2=127.0.0.1 --node n3=127.0.0.1 --adapter cp1=node-n1,admin";
    journal(dir, &format!("certificates pki --valid-for 1d {holders}")).unwrap();
    let flags = |holder: &str| {
        let folder = pki.join(holder);
        format!(
            "--journal-ca-file={0}/ca.crt --journal-cert-file={0}/tls.crt --journal-key-file={0}/tls.key",
            folder.display()
        )
    };
    for node in cluster.nodes() {
        let rules = format!(
            "--tls-peer-names=journal:node:* --rules={}/rules.toml",
            pki.display()
        );
        let own = flags(&format!("node-{}", node.name())).replace("--journal-", "--");
        node.set_flags(format!("{own} {rules}").split(' '));
        node.start().unwrap();
    }
    cluster.wait_ready().await.unwrap();
    let endpoints = cluster.endpoints().join(",");
    let call = |holder: &str, command: &str| {
        journal(
            dir,
            &format!(
                "--journal-endpoints={endpoints} --timeout=60s {} {command}",
                flags(holder)
            ),
        )
    };

    call("admin", "create kubernetes").unwrap();
    call("adapter-cp1", "append kubernetes first").unwrap();
    assert!(
        call("archiver", "tail kubernetes")
            .unwrap()
            .contains("first")
    );
    assert_refused(call("archiver", "append kubernetes no"), "may not append");
    assert_refused(
        call("adapter-cp1", "delete kubernetes --yes --force"),
        "may not administer",
    );

    // The commands of the page, on the running cluster.
    let page = DocPage::read("standalone/log-api.md");
    let before = files(&pki);
    let block = |text| page.block("A certificate for your program", text);
    let add_program =
        || journal(dir, block("--program").strip_prefix("journal ").unwrap()).unwrap();
    add_program();
    let rules = pki.join("rules.toml");
    let after = files(&pki);
    assert!(
        before
            .iter()
            .all(|(path, content)| (after[path] == *content) != (*path == rules))
    );
    assert!(after[&rules].starts_with(&before[&rules]));
    add_program();
    assert_eq!(
        fs::read(&rules).unwrap(),
        after[&rules],
        "a repetition adds no second rule"
    );
    call("admin", "create orders").unwrap();
    let append = block("curl").replace("10.0.0.1:7400", &cluster.endpoints()[0]);
    let appends = async || {
        run(Command::new("sh").current_dir(dir).args(["-ec", &append]))
            .is_ok_and(|it| it.contains("\"position\""))
    };
    eventually("the nodes have the new rule", appends)
        .await
        .unwrap();
    let read = async || {
        call("program-shop", "tail orders --long")
            .is_ok_and(|it| it.contains("program:shop\tpaid 17"))
    };
    eventually("the program reads its entry", read)
        .await
        .unwrap();
    assert_refused(call("program-shop", "tail kubernetes"), "may do nothing");
    let narrower = journal(
        dir,
        "certificates pki --program shop --may read --journals orders",
    )
    .unwrap();
    assert!(
        narrower.contains("earlier rules for journal:program:shop stay in force"),
        "{narrower}"
    );

    let expiry = async || {
        let metric = "journal_tls_certificate_expiry_seconds";
        crate::metrics::metric_value(cluster.node(0), metric)
            .await
            .unwrap()
    };
    let before = expiry().await;
    journal(dir, "certificates pki").unwrap();
    let renewed = async || expiry().await > before + 300.0 * 86_400.0;
    eventually("the node has a new certificate", renewed)
        .await
        .unwrap();
    call("adapter-cp1", "append kubernetes second").unwrap();
}

#[test]
fn a_repetition_changes_only_the_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let pki = dir.path().join("pki");
    let dir = dir.path();
    // An interrupted command has left half an authority.
    fs::create_dir_all(pki.join(".part")).unwrap();
    fs::write(pki.join(".part/ca.crt"), "-----BEGIN").unwrap();
    journal(
        dir,
        "certificates pki --node a=10.0.0.1,a.example.org,::1 --adapter cp1=127.0.0.1",
    )
    .unwrap();
    journal(
        dir,
        "certificates pki --program shop --may read --journals orders",
    )
    .unwrap();
    fs::write(pki.join("rules.toml"), "# edited").unwrap();
    let before = files(&pki);

    let output = journal(dir, "certificates pki --valid-for 99999d").unwrap();
    assert!(
        output.contains("10.0.0.1,a.example.org,::1")
            && output.contains("when the authority expires"),
        "{output}"
    );
    let after = files(&pki);
    assert!(before.keys().eq(after.keys()));
    for (path, content) in after {
        assert_eq!(
            content != before[&path],
            path.ends_with("tls.crt"),
            "{}",
            path.display()
        );
        if path.extension().unwrap() == "key" {
            for private in [&path, path.parent().unwrap()] {
                assert_eq!(
                    private.metadata().unwrap().permissions().mode() & 0o077,
                    0,
                    "{}",
                    private.display()
                );
            }
        }
    }
}

#[test]
fn a_missing_or_wrong_authority_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    journal(dir, "certificates pki --node a=10.0.0.1").unwrap();
    journal(
        dir,
        "certificates other --node z=10.0.0.9 --adapter y=10.0.0.8",
    )
    .unwrap();
    let refused_after_move = |from: &str, to: &str, arguments: &str, why: &str| {
        fs::rename(dir.join(from), dir.join(to)).unwrap();
        let before = files(dir);
        assert_refused(journal(dir, &format!("certificates {arguments}")), why);
        assert!(
            files(dir) == before,
            "files have changed after {from} became {to}"
        );
        fs::rename(dir.join(to), dir.join(from)).unwrap();
    };
    refused_after_move("pki", "elsewhere", "pki", "has no authority");
    refused_after_move(
        "pki",
        "elsewhere",
        "pki --program p --may read --journals a",
        "has no authority",
    );
    refused_after_move(
        "pki/rules.toml",
        "safe",
        "pki --program p --may read --journals a",
        "cannot read pki/rules",
    );
    refused_after_move(
        "pki/authority",
        "safe",
        "pki --node b=10.0.0.2",
        "put it back",
    );
    refused_after_move(
        "pki/authority/ca.key",
        "safe",
        "pki --node b=10.0.0.2",
        "cannot read pki/authority/ca.key",
    );
    refused_after_move(
        "pki/etcd",
        "safe",
        "pki",
        "has no folder etcd/authority: put it back",
    );
    refused_after_move(
        "other/etcd/adapter-y",
        "pki/etcd/adapter-y",
        "pki",
        "belongs to another authority",
    );
    refused_after_move(
        "other/node-z",
        "pki/node-z",
        "pki",
        "belongs to another authority",
    );
    fs::copy(
        dir.join("other/authority/ca.key"),
        dir.join("pki/authority/ca.key"),
    )
    .unwrap();
    assert_refused(
        journal(dir, "certificates pki"),
        "the key belongs to another certificate",
    );
    assert_refused(
        journal(dir, "certificates new --node a=10.0.0.1:7400"),
        "leave out the port",
    );
}
