//! The archive of members survives a drill, and a bucket that expires objects.

use std::fs;
use std::path::Path;
use std::process::Command;

use local_cluster::{Deployment, Timers};

use crate::recover::{fails_with, force, has, put};

async fn archiving(count: usize, archive: &Path) -> Deployment {
    let members = Deployment::drop_in(count)
        .timers(Timers::Short)
        .variable("ETCD_ARCHIVE", archive.to_str().unwrap())
        .variable("ETCD_ARCHIVE_EVERY", "100ms")
        .variable("ETCD_CHECKPOINT_TAIL_BYTES", "20000");
    members.start().await.unwrap()
}

/// Restores the archive's newest moment into a file. Returns its text, or the command's error.
async fn restore(members: &Deployment, archive: &Path) -> Result<String, String> {
    let file = members.path("restored.db");
    let _ = fs::remove_file(&file);
    let from = archive.to_str().unwrap();
    let command = members.tool(
        "etcd-adapter",
        &["restore", "--from", from, "--file", &file],
    );
    members.spawn(command).unwrap().finish().await?;
    Ok(String::from_utf8_lossy(&fs::read(file).unwrap()).into_owned())
}

async fn wait_archived(members: &Deployment, archive: &Path, key: &str) {
    let has_key = async || {
        restore(members, archive)
            .await
            .is_ok_and(|it| it.contains(key))
    };
    members[0].wait_until("archived", has_key).await.unwrap();
}

async fn wait_forked(members: &Deployment) {
    let shows = async || {
        let page = members[0].page("/status.json").await;
        page.is_ok_and(|page| page.body.contains("ArchiveForked"))
    };
    members[0].wait_until("forked", shows).await.unwrap();
}

#[tokio::test]
async fn a_drill_with_productions_settings_harms_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path();
    let from = archive.to_str().unwrap();
    let production = archiving(3, archive).await;
    let survivor = &production[0];
    put(survivor, "before-the-drill").await;
    wait_archived(&production, archive, "before-the-drill").await;
    let drill = archiving(1, archive).await;
    let replace = ["restore", "--from", from, "--replace", "--yes"];
    let replacing = drill.spawn(drill.tool("etcd-adapter", &replace)).unwrap();
    replacing.finish().await.unwrap();
    assert!(has(&drill[0], "before-the-drill").await);
    put(&drill[0], "in-the-drill").await;
    wait_forked(&drill).await;
    wait_forked(&production).await;
    drill.stop().await.unwrap();
    let refusal = restore(&production, archive).await.unwrap_err();
    assert!(refusal.contains("is the original"), "{refusal}");

    // Only the other members and the archive get this write, and their archivers have restarted.
    survivor.stop().await.unwrap();
    for member in &production[1..] {
        member.restart().await.unwrap();
    }
    put(&production[1], "after-the-drill").await;
    let original = refusal.split("The timeline ").nth(1).unwrap();
    let original = original.split(' ').next().unwrap();
    let only_original = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(archive.join(original), only_original.path().join(original))
        .unwrap();
    let is_archived = async || {
        let restored = restore(&production, only_original.path()).await;
        restored.is_ok_and(|it| it.contains("after-the-drill"))
    };
    production[1]
        .wait_until("archived", is_archived)
        .await
        .unwrap();
    production[1..].iter().for_each(|lost| lost.wipe().unwrap());

    survivor.start().unwrap();
    fails_with(
        &production,
        &[from, "--gone", "m1,m2"],
        "The original is in",
    )
    .await;
    force(survivor).await;
    assert!(has(survivor, "after-the-drill").await);
    assert!(!has(survivor, "in-the-drill").await);
}

#[tokio::test]
async fn a_restore_needs_nothing_older_than_its_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path();
    let members = archiving(1, archive).await;
    let member = &members[0];
    put(member, "early-key").await;
    wait_archived(&members, archive, "early-key").await;
    let cutoff = members.path("cutoff");
    fs::write(&cutoff, "").unwrap();
    let find = |args: &[&str]| {
        let mut find = Command::new("find");
        local_cluster::run(find.arg(archive).args(["-type", "f"]).args(args)).unwrap()
    };
    let has_checkpoint = async || {
        member
            .client()
            .put("filler", rand::random::<[u8; 4096]>().to_vec())
            .await
            .unwrap();
        !find(&["-name", "registered", "-newer", &cutoff]).is_empty()
    };
    member
        .wait_until("checkpointed", has_checkpoint)
        .await
        .unwrap();
    put(member, "late-key").await;
    wait_archived(&members, archive, "late-key").await;

    // The archiver gets no chance to write anything again.
    member.stop().await.unwrap();
    let expired = find(&["!", "-newer", &cutoff, "-print", "-delete"]);
    assert!(expired.contains("/entries/"), "{expired}");
    let restored = restore(&members, archive).await.unwrap();
    assert!(restored.contains("early-key") && restored.contains("late-key"));
}
