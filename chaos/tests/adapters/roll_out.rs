//! The shipped script `roll-out`, with real adapters and nodes under write load.
//!
//! A release is a shell script that starts the one real program. A bad release preloads `bad_release.c`. The test
//! plays systemd or the kubelet: it restarts the canary when the script calls `systemctl`, or the manifest changes.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use local_cluster::{Adapter, AdapterOptions, Cluster, Options, Process, Signal, SlowDiskLibrary, sibling_program};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::support::{Client, Deployment, TIMEOUT, metric_value, wait_until};

/// The key whose hash the release `changed` computes differently.
const KEY: &str = "/hashed/differently";
/// A hang guard for one run of the script.
const RUN_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, PartialEq)]
enum Canary {
    AdapterUnit,
    AdapterPod,
    NodeUnit,
}

/// Three nodes and three adapters. Node 0 or the adapter `canary` runs on the machine that is upgraded.
struct Site {
    kind: Canary,
    adapter: Adapter,
    others: Deployment,
    slow_disk: SlowDiskLibrary,
    dir: tempfile::TempDir,
    /// The content of the installed file when the canary last started.
    running: String,
    /// Each writer puts through one adapter. It ends only if an acknowledged write is missing.
    writers: Vec<AbortOnDropHandle<()>>,
}

/// What the test does once the script has begun to compare.
#[derive(Clone, Copy)]
enum Meanwhile {
    Nothing,
    PutKey,
    Send(Signal),
}

fn write_program(path: &Path, line: &str) {
    fs::write(path, format!("#!/bin/sh\n{line}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

impl Site {
    async fn start(kind: Canary) -> Option<Site> {
        let mut options = Options::default();
        let Some(slow_disk) = SlowDiskLibrary::preload(&mut options).unwrap() else {
            local_cluster::skipped("there is no C compiler");
            return None;
        };
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let real = sibling_program("etcd-adapter").unwrap();
        let release = |name: &str, preload: &Path| {
            let line = format!("LD_PRELOAD={} exec {} \"$@\" # {name}", preload.display(), real.display());
            write_program(&path(name), &line);
        };
        for (name, define) in [("slowed", "-DSLOW".to_owned()), ("changed", format!("-DKEY=\"{KEY}\""))] {
            let (library, mut cc) = (path(&format!("{name}.so")), Command::new("cc"));
            cc.args(["-shared", "-fPIC", "-O2", "-fno-builtin", "-U_FORTIFY_SOURCE", &define, "-o"]).arg(&library);
            assert!(cc.arg(in_repository("chaos/cluster/shim/bad_release.c")).status().unwrap().success());
            release(name, &library);
        }
        for name in ["old", "same", "same-again"] {
            release(name, Path::new(""));
        }
        write_program(&path("broken"), "exit 1");
        write_program(&path("systemctl"), &format!("[ \"$1\" != restart ] || touch {}", path("restart").display()));
        let running = fs::read_to_string(path("old")).unwrap();
        fs::write(path("installed"), &running).unwrap();
        write_program(&path("start"), &format!("exec sh {} \"$@\"", path("installed").display()));

        let others = Deployment::on(options, 2, |_| Vec::new()).await;
        let cluster = others.cluster.as_ref().unwrap();
        let adapter = Adapter::prepare(AdapterOptions {
            name: "canary".into(),
            home: path("canary"),
            store: None,
            client_port: cluster.adapter_port(2, 0),
            journal: cluster.endpoints(),
            program: Some(path("start")),
            flags: Vec::new(),
        });
        let adapter = adapter.unwrap();
        adapter.start().unwrap();
        adapter.wait_ready(TIMEOUT).await.unwrap();
        // The load is uneven, and the canary is the busiest adapter, as in the worst case for a comparison.
        let writers = [&adapter, &adapter, &others.adapters[0]].into_iter().enumerate();
        let writers = writers.map(|(number, to)| tokio::spawn(write(number, Client::of(to), others.client(1))));
        let writers = writers.map(AbortOnDropHandle::new).collect();
        Some(Site { kind, adapter, others, slow_disk, dir, running, writers })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn cluster(&self) -> &Cluster {
        self.others.cluster.as_ref().unwrap()
    }

    fn command(&self, new: &str, with: &str, ready_within: u32) -> Command {
        let all: Vec<SocketAddr> = if self.kind == Canary::NodeUnit {
            self.cluster().nodes().iter().map(|node| node.metrics_endpoint()).collect()
        } else {
            [&self.adapter].into_iter().chain(&self.others.adapters).map(Adapter::metrics_endpoint).collect()
        };
        let urls: Vec<_> = all.iter().map(|address| format!("http://{address}")).collect();
        let mut command = Command::new(in_repository("etcd-adapter/deploy/roll-out"));
        command.env("PATH", format!("{}:{}", self.dir.path().display(), std::env::var("PATH").unwrap()));
        for (flag, name) in [("--new", new), ("--installed", "installed"), ("--with", with)] {
            command.arg(flag).arg(self.path(name));
        }
        // The list of baselines names the canary too, as when an operator uses one list on all machines.
        command.args(["--canary", &urls[0], "--baseline", &urls.join(","), "--for", "9s"]);
        command.args(["--ready-within", &ready_within.to_string()]);
        if self.kind != Canary::AdapterPod {
            command.args(["--unit", "canary"]);
        }
        if self.kind != Canary::NodeUnit {
            command.args(["--", "--from=journal:kubernetes", "--journal-endpoints"]);
            command.arg(self.cluster().endpoints().join(","));
        }
        command
    }

    /// Restarts the canary if systemd or the kubelet would.
    async fn manage(&mut self) {
        let is_asked = fs::remove_file(self.path("restart")).is_ok();
        let installed = fs::read_to_string(self.path("installed")).unwrap();
        if !is_asked && (self.kind != Canary::AdapterPod || installed == self.running) {
            return;
        }
        if self.kind == Canary::NodeUnit {
            let node = self.cluster().node(0);
            node.terminate();
            node.wait_end(TIMEOUT).await.unwrap();
            node.start().unwrap();
            if installed.contains("slowed") {
                self.slow_disk.slow_down(node, Duration::from_millis(30)).unwrap();
            }
        } else {
            self.adapter.stop(TIMEOUT).await;
            self.adapter.start().unwrap();
        }
        self.running = installed;
    }

    /// Runs the script to its end. Returns its exit code and its output.
    async fn run(&mut self, command: Command, meanwhile: Meanwhile) -> (Option<i32>, String) {
        let (log, began, mut meanwhile) = (self.path("output"), Instant::now(), Some(meanwhile));
        fs::write(&log, "").unwrap();
        let mut script = Process::spawn(command, &log).unwrap();
        loop {
            let (ended, output) = (script.ended(), fs::read_to_string(&log).unwrap());
            if let Some(status) = ended {
                println!("{status} after {:.0?}:\n{output}", began.elapsed());
                assert!(self.writers.iter().all(|writer| !writer.is_finished()), "an acknowledged write is missing");
                return (status.code(), output);
            }
            assert!(began.elapsed() < RUN_MAX, "{output}\n{}", self.adapter.log_end());
            match meanwhile.take_if(|_| output.contains("comparing for")) {
                Some(Meanwhile::PutKey) => {
                    self.others.client(0).put(KEY, "v").await.unwrap();
                }
                Some(Meanwhile::Send(signal)) => script.signal(signal),
                Some(Meanwhile::Nothing) | None => {}
            }
            self.manage().await;
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn roll_out(&mut self, new: &str, meanwhile: Meanwhile) -> (Option<i32>, String) {
        self.run(self.command(new, new, 120), meanwhile).await
    }

    /// Checks the result of a run, and that the release `runs` is installed and runs.
    #[track_caller]
    fn check(&self, (code, output): (Option<i32>, String), expected: i32, says: &str, runs: &str) {
        assert!(code == Some(expected) && output.contains(says), "{code:?}: {output}\n{}", self.adapter.log_end());
        let [installed, release] = ["installed", runs].map(|name| fs::read_to_string(self.path(name)).unwrap());
        assert_eq!((&installed, &self.running), (&release, &release));
        assert!(!self.path(".installed.trial").exists());
    }
}

/// Puts about 25 values a second, and reads each acknowledged one back through another adapter.
async fn write(number: usize, mut writer: Client, mut reader: Client) {
    let key = format!("/load/{number}");
    for count in 0u64.. {
        if let Ok(revision) = writer.put(&key, format!("{count:0500}")).await
            && let Ok(read) = reader.get(&key).await
        {
            assert!(read.is_some_and(|(_, at)| at >= revision));
        }
        sleep(Duration::from_millis(30)).await;
    }
}

#[tokio::test]
async fn a_changed_hash_is_stopped_by_the_canary_and_by_the_rehearsal() {
    let Some(mut site) = Site::start(Canary::AdapterUnit).await else { return };
    // No entry shows the bug yet, so the rehearsal says yes.
    let ended = site.roll_out("changed", Meanwhile::PutKey).await;
    site.check(ended, 1, "worse: ", "old");
    wait_until("the old release agrees again", async || {
        metric_value(&site.adapter, "adapter_hash_comparisons_total").await > 0
            && metric_value(&site.adapter, "adapter_disagrees").await == 0
    })
    .await;
    let pid = site.adapter.pid();
    let ended = site.roll_out("changed", Meanwhile::Nothing).await;
    site.check(ended, 1, "No: the replayed state differs", "old");
    assert_eq!(site.adapter.pid(), pid);
}

#[tokio::test]
#[ignore = "takes up to ten minutes: make soak runs it"]
async fn identical_releases_pass_20_times_of_20() {
    let Some(mut site) = Site::start(Canary::AdapterUnit).await else { return };
    for new in ["same", "same-again"].repeat(10) {
        let ended = site.roll_out(new, Meanwhile::Nothing).await;
        site.check(ended, 0, "\npass\n", new);
    }
}

#[tokio::test]
#[ignore = "takes a minute: make soak runs it"]
async fn a_slowed_or_broken_release_is_rolled_back() {
    let Some(mut site) = Site::start(Canary::AdapterPod).await else { return };
    let ended = site.roll_out("slowed", Meanwhile::Nothing).await;
    assert!(ended.1.contains("Yes: "), "the state is right");
    site.check(ended, 1, "worse: ", "old");
    let ended = site.run(site.command("broken", "same", 20), Meanwhile::Nothing).await;
    site.check(ended, 1, "the new release is not ready", "old");
}

#[tokio::test]
#[ignore = "takes two minutes: make soak runs it"]
async fn an_interrupted_or_repeated_roll_out_keeps_the_way_back() {
    for kind in [Canary::AdapterUnit, Canary::AdapterPod] {
        let Some(mut site) = Site::start(kind).await else { return };
        let ended = site.roll_out("same", Meanwhile::Send(Signal::Terminate)).await;
        site.check(ended, 1, "rolled back", "old");
        // The second run must not take the installed release for a good one.
        assert_eq!(site.roll_out("slowed", Meanwhile::Send(Signal::Kill)).await.0, None);
        let ended = site.roll_out("slowed", Meanwhile::Nothing).await;
        site.check(ended, 1, "worse: ", "old");
        assert_eq!(site.roll_out("same", Meanwhile::Send(Signal::Kill)).await.0, None);
        for says in ["passed: go on", "has passed here already"] {
            let ended = site.roll_out("same", Meanwhile::Nothing).await;
            site.check(ended, 0, says, "same");
        }
        assert_eq!(fs::read(site.path(".installed.previous")).unwrap(), fs::read(site.path("old")).unwrap());
    }
}

#[tokio::test]
#[ignore = "takes a minute: make soak runs it"]
async fn a_node_is_upgraded_only_if_it_can_be_spared_and_is_no_worse() {
    let Some(mut site) = Site::start(Canary::NodeUnit).await else { return };
    let ended = site.roll_out("same", Meanwhile::Nothing).await;
    site.check(ended, 0, "sync time", "same");
    let ended = site.run(site.command("slowed", "same", 120), Meanwhile::Nothing).await;
    site.check(ended, 1, "worse: sync time", "same");
    site.cluster().node(1).kill9();
    let ended = site.roll_out("same-again", Meanwhile::Nothing).await;
    site.check(ended, 1, "nothing was changed", "same");
}

#[tokio::test]
async fn the_commands_refuse_a_level_that_the_release_lacks() {
    let deployment = Deployment::on_a_journal(1).await;
    let nodes = deployment.cluster.as_ref().unwrap().endpoints().join(",");
    let adapter = deployment.adapters[0].endpoint();
    let places =
        [("journal", format!("--journal-endpoints={nodes}")), ("etcd-adapter", format!("--endpoints={adapter}"))];
    for (program, place) in places {
        for (level, succeeds, says) in [("2", false, "supports only level 1"), ("1", true, "level 1 is in force")] {
            let mut command = Command::new(sibling_program(program).unwrap());
            let output = command.args(["raise-level", level, &place]).output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(output.status.success() == succeeds && text.contains(says), "{program}: {text}");
        }
    }
}
