//! The journals of other programs beside an adapters' journal: each kind has its own backups, and
//! refuses the other's.

use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etcd_recovery::archive::copy::{ArchiveCopier, JournalToArchive};
use etcd_recovery::archive::store::Archive;
use futures::FutureExt;
use journal_client::{Entry, Journal, JournalStage, MemoryJournal, ReadJournal};
use local_cluster::{Deployment, Options, eventually, run};

use crate::support::lose_disks;

const NAMES_THE_TOOL: &str = "with `journal backup` and `journal restore`";

fn journal(deployment: &Deployment, args: &[&str]) -> Result<String, String> {
    run(deployment
        .tool("journal", args)
        .env("JOURNAL_TIMEOUT", "60s"))
}

/// A replay skips the entries of other programs, so each of these commands would otherwise succeed
/// with none of them.
#[tokio::test]
async fn the_adapters_commands_refuse_another_programs_journal() {
    let options = Options {
        nodes: Some(1),
        ..Options::default()
    };
    let deployment = Deployment::standalone(1)
        .nodes(options)
        .start()
        .await
        .unwrap();
    let adapter = |args: &[&str]| {
        run(deployment
            .tool("etcd-adapter", args)
            .args(["--work-dir", &deployment.path("")]))
    };
    let refuses = |args: &[&str]| {
        let refused = adapter(args).unwrap_err();
        assert!(refused.contains(NAMES_THE_TOOL), "{args:?}: {refused}");
    };
    for (name, policy) in [("audit", "free"), ("machine", "checkpointed")] {
        journal(&deployment, &["create", name, "--policy", policy]).unwrap();
        journal(
            &deployment,
            &["append", name, "first-entry", "second-entry"],
        )
        .unwrap();
        let refused = deployment
            .archiver(&["--journal", name])
            .unwrap()
            .finish()
            .await
            .unwrap_err();
        assert!(refused.contains(NAMES_THE_TOOL), "{refused}");
        refuses(&[
            "restore",
            "--from",
            &format!("journal:{name}"),
            "--journal=copy",
        ]);
        refuses(&[
            "restore",
            "--from=journal:kubernetes",
            "--journal",
            name,
            "--replace",
            "--yes",
        ]);
    }
    let archive = Archive::open(&deployment.archive()).unwrap();
    assert!(archive.timelines().await.unwrap().is_empty());

    // An archiver cannot tell whose journal it copies if it begins before the first entry.
    let entries = MemoryJournal::new("machine");
    entries.append(Entry::new("first-entry")).await.unwrap();
    let copier = ArchiveCopier::new(
        deployment.cluster().client().unwrap(),
        "machine".parse().unwrap(),
        archive.clone(),
    );
    let open = Arc::new(move |_| JournalToArchive::of(entries.clone()).boxed());
    let copier = ArchiveCopier {
        open,
        every: Duration::from_millis(10),
        ..copier
    };
    let has_entry = async || copier.metrics.bytes.load(Ordering::Relaxed) > 0;
    copier
        .run(async {
            eventually("the entry is archived", has_entry)
                .await
                .unwrap()
        })
        .await
        .unwrap();
    refuses(&["restore", "--from", &deployment.archive(), "--journal=copy"]);

    let refused = journal(
        &deployment,
        &["backup", "kubernetes", "--to", &deployment.path("file")],
    )
    .unwrap_err();
    assert!(
        refused.contains("`etcd-adapter archive run`")
            && !Path::new(&deployment.path("file")).exists()
    );

    journal(&deployment, &["create", "limited", "--max-age=30d"]).unwrap();
    let url = format!("http://{}", deployment.free_address());
    let urls = [
        "--listen-client-urls",
        &url,
        "--advertise-client-urls",
        &url,
    ];
    let mut limited = deployment.tool("etcd-adapter", &urls);
    limited.args([
        "--journal=limited",
        "--data-dir",
        &deployment.path("limited"),
    ]);
    let refused = deployment
        .spawn(limited)
        .unwrap()
        .finish()
        .await
        .unwrap_err();
    assert!(
        refused.contains("a limit by age or size would destroy"),
        "{refused}"
    );

    let node = deployment.cluster().node(0);
    let disk = deployment.path("disk");
    deployment[0].wipe().unwrap();
    node.kill9();
    std::fs::rename(node.dir(), &disk).unwrap();
    lose_disks(deployment.cluster().nodes());
    deployment.cluster().wait_ready().await.unwrap();
    refuses(&["recover", &disk, "--journal=audit", "--gone=a1"]);
    let listed = journal(&deployment, &["list"]).unwrap();
    assert!(listed.contains("there are no journals"), "{listed}");
}

/// The positions of the new leader's record and of the trim hold no entry. The restore meets a dead
/// node, too.
#[tokio::test]
async fn a_journal_is_limited_and_copied_while_a_node_is_down() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let cluster = deployment.cluster();
    let audit = cluster.journal("audit").await.unwrap();
    audit.append(Entry::new("before")).await.unwrap();
    cluster
        .node(cluster.leader_of(audit.id()).await.unwrap())
        .kill9();
    eventually("another node leads", async || {
        audit.append(Entry::new("after")).await.is_ok()
    })
    .await
    .unwrap();
    let tail = audit.check_tail().await.unwrap().tail;
    is_copied_and_limited(&deployment).await;

    // This restore waits for the rest of its file after the header, while new leaders take the
    // entries' positions.
    let mut restore = deployment.tool(
        "journal",
        &["restore", "late", "--from=/dev/stdin", "--timeout=60s"],
    );
    let mut restore = restore
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let file = std::fs::read(deployment.path("audit.backup")).unwrap();
    let mut pipe = restore.stdin.take().unwrap();
    let (header, rest) = file.split_at(17 + 8 + usize::from(file[17]));
    pipe.write_all(header).unwrap();
    let client = cluster.client().unwrap();
    let is_overtaken = async || {
        let filling = client
            .admin()
            .list()
            .await
            .ok()?
            .into_iter()
            .find(|it| it.stage == JournalStage::Filling)?;
        client
            .admin()
            .transfer_leader(filling.id, None)
            .await
            .ok()?;
        Some(
            client
                .journal_with_id(filling.id)
                .check_tail()
                .await
                .ok()?
                .tail
                >= tail,
        )
    };
    let is_decided =
        async || is_overtaken().await == Some(true) || restore.try_wait().unwrap().is_some();
    eventually("the positions are taken", is_decided)
        .await
        .unwrap();
    drop(pipe.write_all(rest));
    drop(pipe);
    let output = restore.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("late is not restored"),
        "{error}"
    );
    assert!(
        client
            .admin()
            .list()
            .await
            .unwrap()
            .iter()
            .all(|it| it.name != "late")
    );
}

#[tokio::test]
async fn members_limit_and_copy_a_journal() {
    let deployment = Deployment::drop_in(1).start().await.unwrap();
    journal(&deployment, &["create", "audit"]).unwrap();
    journal(&deployment, &["append", "audit", "before", "after"]).unwrap();
    is_copied_and_limited(&deployment).await;
}

async fn is_copied_and_limited(deployment: &Deployment) {
    let file = deployment.path("audit.backup");
    let tail = |name| journal(deployment, &["tail", name, "--json"]);
    let held = tail("audit").unwrap();
    assert!(held.contains("before") && held.contains("after"), "{held}");
    journal(deployment, &["backup", "audit", "--to", &file]).unwrap();
    journal(deployment, &["retention", "audit", "--max-age=1s", "--yes"]).unwrap();
    eventually("all entries are trimmed", async || {
        tail("audit").is_ok_and(|entries| entries.is_empty())
    })
    .await
    .unwrap();
    // A restore fails if an election takes the position of an entry, and says that it can be run
    // again.
    let is_restored = async || match journal(deployment, &["restore", "copy", "--from", &file]) {
        Err(error) if error.contains("the command can be run again") => false,
        restored => restored.map(|_| true).unwrap(),
    };
    eventually("the journal is restored", is_restored)
        .await
        .unwrap();
    assert_eq!(tail("copy").unwrap(), held);
}
