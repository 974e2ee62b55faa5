//! Switches on disks that are nearly full.

use std::path::{Path, PathBuf};
use std::process::Command;

use local_cluster::members::{Engine, Program};
use local_cluster::{run, skipped};

use super::{JOB, hold_rehearsals, wait_held};
use super::{Log, begin_switch, outcome, setup, tried, wait_engine, wait_reason, wrap};

/// A tmpfs. It becomes full by shrinking, which takes no memory.
struct Disk(PathBuf);

impl Disk {
    fn mount(at: &Path, mebibytes: u64) -> Option<Disk> {
        std::fs::create_dir_all(at).unwrap();
        let options = format!("size={mebibytes}m,mode=700");
        let mounted = run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
            .arg(at));
        mounted
            .map(|_| Disk(at.to_owned()))
            .map_err(|_| skipped("no file system can be mounted"))
            .ok()
    }

    /// The shell command that leaves this many MiB free. It tries again if the files have grown
    /// meanwhile.
    fn leaving(&self, mebibytes: u64) -> String {
        let at = self.0.display();
        let free = mebibytes << 10;
        let shrink = format!(
            "mount -o remount,size=$(($(df -k --output=used '{at}' | tail -n 1) + {free}))k '{at}'"
        );
        format!("for _ in $(seq 100); do {shrink} && exit; done; false")
    }

    fn leave(&self, mebibytes: u64) {
        run(Command::new("sh").args(["-c", &self.leaving(mebibytes)])).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Lazily, because the member may still run.
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

/// The disk is too full before the pause, then becomes too full in the pause, and then completely
/// full.
#[tokio::test]
async fn a_switch_commits_only_if_the_journal_has_room_to_run() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.prepare().await.unwrap();
    let member = &members[0];
    let Some(disk) = Disk::mount(&member.data_dir(), 640) else {
        return;
    };
    let at_stop = member.home().join("at-stop");
    wrap(
        member,
        "etcd.stock",
        r#""$real" & trap 'kill $!; wait $!; sh "$home/at-stop"; exit 0' TERM; wait $!"#,
    );
    member.replace(Program::Stock).await.unwrap();
    let writer = members.record();
    let mut log = Log::from_now(member);

    // There is room for the copies of the data, but not for the adapter's reserve beside them.
    member.replace(Program::Ours).await.unwrap();
    wait_reason(member, "MiB of free space").await;
    writer.wait_for_write(member).await.unwrap();
    assert_eq!(log.count("stopping"), 0);

    std::fs::write(&at_stop, disk.leaving(240)).unwrap();
    disk.leave(2000);
    assert_eq!(outcome(&members, Engine::Journal).await, Engine::Etcd);
    wait_reason(
        member,
        "MiB of free space: free some, or enlarge it): delete",
    )
    .await;
    assert_eq!(log.wait_count("checking").await, 1);
    assert_eq!(log.count("guarding"), 0);

    std::fs::write(&at_stop, disk.leaving(0)).unwrap();
    disk.leave(2000);
    std::fs::remove_file(tried(member)).unwrap();
    let has_reason = async || {
        std::fs::read_to_string(tried(member)).is_ok_and(|why| why.contains("of free space"))
    };
    member
        .wait_until("recording the reason on a full disk", has_reason)
        .await
        .unwrap();

    std::fs::write(&at_stop, "").unwrap();
    disk.leave(2000);
    begin_switch(&members, Engine::Journal).await;
    wait_engine(&members, Engine::Journal).await;
    writer.check(&members).await.unwrap();
}

#[tokio::test]
async fn a_small_store_is_announced_and_its_alarm_allows_the_rollback() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.prepare().await.unwrap();
    let member = &members[0];
    let Some(disk) = Disk::mount(&member.home().join("store"), 400) else {
        return;
    };
    member.set_variable("ETCD_STORE_DIR", &disk.0.to_string_lossy());
    members.start().await.unwrap();
    let writer = members.record();
    writer.wait_for_write(member).await.unwrap();
    let metrics = member.page("/metrics").await.unwrap().body;
    let mebibytes = |name: &str| {
        let value = metrics
            .lines()
            .find_map(|line| line.strip_prefix(&format!("adapter_store_{name}_bytes ")));
        value.unwrap().parse::<u64>().unwrap() >> 20
    };
    assert_eq!((mebibytes("total"), mebibytes("reserve")), (400, 256));
    assert!((256..400).contains(&mebibytes("free")));
    member
        .wait_log("the store's file system is too small for the quota")
        .await
        .unwrap();

    // Less than the reserve of 15 % stays free, even when a restart has deleted the ballast.
    let filler = std::fs::File::create(disk.0.join("filler")).unwrap();
    rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), 0, 360 << 20).unwrap();
    member.wait_log("below the reserve").await.unwrap();
    begin_switch(&members, Engine::Etcd).await;
    wait_engine(&members, Engine::Etcd).await;
    writer.check(&members).await.unwrap();
}

/// At first there is room for etcd's files, but only in the adapter's reserve. Later another program
/// fills the disk during a rehearsal.
#[tokio::test]
async fn a_rehearsal_stays_out_of_the_reserves() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.prepare().await.unwrap();
    let member = &members[0];
    let Some(disk) = Disk::mount(&member.data_dir(), 2000) else {
        return;
    };
    members.start().await.unwrap();
    let hold = hold_rehearsals(member);
    disk.leave(300);
    begin_switch(&members, Engine::Etcd).await;
    wait_reason(member, "MiB of free space").await;
    assert!(!member.log_text().contains("a rehearsal measures"));

    disk.leave(2000);
    wait_held(member).await;
    disk.leave(200);
    wait_reason(member, "last failure").await;
    assert_eq!(member.child(JOB), None);

    std::fs::remove_file(hold).unwrap();
    disk.leave(2000);
    wait_engine(&members, Engine::Etcd).await;
}

/// With three members, writes would stop at the restart of another one.
#[tokio::test]
async fn a_member_whose_node_lacks_space_is_not_ready() {
    let members = local_cluster::Deployment::drop_in(1)
        .prepare()
        .await
        .unwrap();
    let member = &members[0];
    let Some(disk) = Disk::mount(&member.home().join("wal"), 2000) else {
        return;
    };
    member.set_flag("wal-dir", &disk.0.to_string_lossy());
    members.start().await.unwrap();
    disk.leave(100);
    let is_unready = async || {
        let page = member.page("/readyz").await;
        page.is_ok_and(|page| page.status == 503 && page.body.contains("[-]vote failed: disk-low"))
    };
    member
        .wait_until("reporting its node's full disk", is_unready)
        .await
        .unwrap();
    disk.leave(2000);
    member.wait_ready().await.unwrap();
}
