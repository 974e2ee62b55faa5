//! The shipped script `roll-out`, with real adapters and nodes under write load.
//!
//! A release is a shell script that starts the one real program. A bad release preloads
//! `bad_release.c`. The test plays systemd or the kubelet: it restarts the canary when the script
//! calls `systemctl`, or the manifest changes.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use local_cluster::{
    Adapter, Deployment, Options, Process, Recorder, Signal, SlowDiskLibrary, Timers, Workload,
    eventually, let_pass, repository, sibling_program, write_script,
};
use tokio::time::Instant;

use crate::support::metric_value;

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

/// Plays the machine that is upgraded: its files, and its service manager. Node 0 or the first
/// adapter runs on it.
struct Machine {
    kind: Canary,
    deployment: Deployment,
    recorder: Recorder,
    slow_disk: SlowDiskLibrary,
    /// The content of the installed file when the canary last started.
    running: String,
}

/// What the test does once the script has begun to compare.
#[derive(Clone, Copy)]
enum Meanwhile {
    Nothing,
    PutKey,
    Send(Signal),
}

impl Machine {
    async fn start(kind: Canary) -> Option<Machine> {
        let mut options = Options {
            timers: Timers::Production,
            ..Options::default()
        };
        let Some(slow_disk) = SlowDiskLibrary::preload(&mut options).unwrap() else {
            local_cluster::skipped("there is no C compiler");
            return None;
        };
        // The script compares sync times, so the nodes need a real disk.
        let deployment = Deployment::standalone(3)
            .nodes(options)
            .below(&std::env::temp_dir())
            .prepare()
            .await
            .unwrap();
        let path = |name: &str| deployment.dir().join(name);
        let real = sibling_program("etcd-adapter").unwrap();
        let release = |name: &str, preload: &Path| {
            let line = format!(
                "LD_PRELOAD={} exec {} \"$@\" # {name}",
                preload.display(),
                real.display()
            );
            write_script(&path(name), &line).unwrap();
        };
        for (name, define) in [
            ("slowed", "-DSLOW".to_owned()),
            ("changed", format!("-DKEY=\"{KEY}\"")),
        ] {
            let library = path(&format!("{name}.so"));
            let mut cc = Command::new("cc");
            cc.args([
                "-shared",
                "-fPIC",
                "-O2",
                "-fno-builtin",
                "-U_FORTIFY_SOURCE",
                &define,
                "-o",
            ])
            .arg(&library);
            assert!(
                cc.arg(repository().join("chaos/cluster/shim/bad_release.c"))
                    .status()
                    .unwrap()
                    .success()
            );
            release(name, &library);
        }
        for name in ["old", "same", "same-again"] {
            release(name, Path::new(""));
        }
        write_script(&path("broken"), "exit 1").unwrap();
        write_script(
            &path("systemctl"),
            &format!(
                "[ \"$1\" != restart ] || touch {}",
                path("restart").display()
            ),
        )
        .unwrap();
        let running = fs::read_to_string(path("old")).unwrap();
        fs::write(path("installed"), &running).unwrap();
        write_script(
            &path("start"),
            &format!("exec sh {} \"$@\"", path("installed").display()),
        )
        .unwrap();

        deployment[0].set_program(path("start"));
        deployment.start().await.unwrap();
        // The load is uneven, and the canary is the busiest adapter, as in the worst case for a
        // comparison. Each client puts about 25 values a second, and reads through the third
        // adapter.
        let pause = Duration::from_millis(30);
        let readers = deployment[2..].to_vec();
        let workload = Workload {
            pause,
            value_bytes: 500,
            keys: Some(3),
            readers,
            ..Workload::default()
        };
        let recorder = Recorder::start(
            &[0, 0, 1].map(|number| deployment[number].clone()),
            workload,
        );
        Some(Machine {
            kind,
            deployment,
            recorder,
            slow_disk,
            running,
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.deployment.dir().join(name)
    }

    fn command(&self, new: &str, with: &str, ready_within: u32) -> Command {
        let all: Vec<SocketAddr> = if self.kind == Canary::NodeUnit {
            self.deployment
                .cluster()
                .nodes()
                .iter()
                .map(|node| node.metrics_endpoint())
                .collect()
        } else {
            self.deployment
                .iter()
                .map(Adapter::metrics_endpoint)
                .collect()
        };
        let urls: Vec<_> = all
            .iter()
            .map(|address| format!("http://{address}"))
            .collect();
        let mut command = Command::new(repository().join("etcd-adapter/deploy/roll-out"));
        command.env(
            "PATH",
            format!(
                "{}:{}",
                self.deployment.dir().display(),
                std::env::var("PATH").unwrap()
            ),
        );
        for (flag, name) in [
            ("--new", new),
            ("--installed", "installed"),
            ("--with", with),
        ] {
            command.arg(flag).arg(self.path(name));
        }
        // The list of baselines names the canary too, as when an operator uses one list on all
        // machines.
        command.args([
            "--canary",
            &urls[0],
            "--baseline",
            &urls.join(","),
            "--for",
            "9s",
        ]);
        command.args(["--client", &self.deployment[0].client_url()]);
        command.args(["--ready-within", &ready_within.to_string()]);
        if self.kind != Canary::AdapterPod {
            command.args(["--unit", "canary"]);
        }
        if self.kind != Canary::NodeUnit {
            command.args(["--", "--from=journal:kubernetes", "--journal-endpoints"]);
            command.arg(self.deployment.cluster().endpoints().join(","));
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
            let node = self.deployment.cluster().node(0);
            node.terminate();
            node.wait_end().await.unwrap();
            node.start().unwrap();
            if installed.contains("slowed") {
                self.slow_disk
                    .slow_down(node, Duration::from_millis(30))
                    .unwrap();
            }
        } else {
            self.deployment[0].stop().await.unwrap();
            self.deployment[0].start().unwrap();
        }
        self.running = installed;
    }

    /// Runs the script to its end. Returns its exit code and its output.
    async fn run(&mut self, command: Command, meanwhile: Meanwhile) -> (Option<i32>, String) {
        let log = self.path("output");
        let deadline = Instant::now() + RUN_MAX;
        let mut meanwhile = Some(meanwhile);
        fs::write(&log, "").unwrap();
        let mut script = Process::spawn(command, &log).unwrap();
        loop {
            let ended = script.ended();
            let output = fs::read_to_string(&log).unwrap();
            if let Some(status) = ended {
                println!("{status}:\n{output}");
                self.recorder
                    .check_so_far(&self.deployment[2..])
                    .await
                    .unwrap();
                return (status.code(), output);
            }
            assert!(
                Instant::now() < deadline,
                "{output}\n{}",
                self.deployment[0].log_end()
            );
            match meanwhile.take_if(|_| output.contains("comparing for")) {
                Some(Meanwhile::PutKey) => {
                    self.deployment.client(1).put(KEY, "v").await.unwrap();
                }
                Some(Meanwhile::Send(signal)) => script.signal(signal),
                Some(Meanwhile::Nothing) | None => {}
            }
            self.manage().await;
            let_pass(Duration::from_millis(50), "the pace of the service manager").await;
        }
    }

    async fn roll_out(&mut self, new: &str, meanwhile: Meanwhile) -> (Option<i32>, String) {
        self.run(self.command(new, new, 120), meanwhile).await
    }

    /// Checks the result of a run, and that the release `runs` is installed and runs.
    #[track_caller]
    fn check(&self, (code, output): (Option<i32>, String), expected: i32, says: &str, runs: &str) {
        assert!(
            code == Some(expected) && output.contains(says),
            "{code:?}: {output}\n{}",
            self.deployment[0].log_end()
        );
        let [installed, release] =
            ["installed", runs].map(|name| fs::read_to_string(self.path(name)).unwrap());
        assert_eq!((&installed, &self.running), (&release, &release));
        assert!(!self.path(".installed.trial").exists());
    }
}

#[tokio::test]
async fn a_changed_hash_is_stopped_by_the_canary_and_by_the_rehearsal() {
    let Some(mut machine) = Machine::start(Canary::AdapterUnit).await else {
        return;
    };
    // No entry shows the bug yet, so the rehearsal says yes.
    let ended = machine.roll_out("changed", Meanwhile::PutKey).await;
    machine.check(ended, 1, "worse: ", "old");
    eventually("the old release agrees again", async || {
        metric_value(&machine.deployment[0], "adapter_hash_comparisons_total").await > 0
            && metric_value(&machine.deployment[0], "adapter_disagrees").await == 0
    })
    .await
    .unwrap();
    let pid = machine.deployment[0].pid();
    let ended = machine.roll_out("changed", Meanwhile::Nothing).await;
    machine.check(ended, 1, "No: the replayed state differs", "old");
    assert_eq!(machine.deployment[0].pid(), pid);
}

#[tokio::test]
#[ignore = "takes up to ten minutes: make soak runs it"]
async fn identical_releases_pass_20_times_of_20() {
    let Some(mut machine) = Machine::start(Canary::AdapterUnit).await else {
        return;
    };
    for new in ["same", "same-again"].repeat(10) {
        let ended = machine.roll_out(new, Meanwhile::Nothing).await;
        machine.check(ended, 0, "\npass\n", new);
    }
}

#[tokio::test]
#[ignore = "takes a minute: make soak runs it"]
async fn a_slowed_or_broken_release_is_rolled_back() {
    let Some(mut machine) = Machine::start(Canary::AdapterPod).await else {
        return;
    };
    let ended = machine.roll_out("slowed", Meanwhile::Nothing).await;
    assert!(ended.1.contains("Yes: "), "the state is right");
    machine.check(ended, 1, "worse: ", "old");
    let ended = machine
        .run(machine.command("broken", "same", 20), Meanwhile::Nothing)
        .await;
    machine.check(ended, 1, "the new release is not ready", "old");
}

#[tokio::test]
#[ignore = "takes two minutes: make soak runs it"]
async fn an_interrupted_or_repeated_roll_out_keeps_the_rollback() {
    for kind in [Canary::AdapterUnit, Canary::AdapterPod] {
        let Some(mut machine) = Machine::start(kind).await else {
            return;
        };
        let ended = machine
            .roll_out("same", Meanwhile::Send(Signal::Terminate))
            .await;
        machine.check(ended, 1, "rolled back", "old");
        // The second run must not take the installed release for a good one.
        assert_eq!(
            machine
                .roll_out("slowed", Meanwhile::Send(Signal::Kill))
                .await
                .0,
            None
        );
        let ended = machine.roll_out("slowed", Meanwhile::Nothing).await;
        machine.check(ended, 1, "worse: ", "old");
        assert_eq!(
            machine
                .roll_out("same", Meanwhile::Send(Signal::Kill))
                .await
                .0,
            None
        );
        for says in ["passed: go on", "has passed here already"] {
            let ended = machine.roll_out("same", Meanwhile::Nothing).await;
            machine.check(ended, 0, says, "same");
        }
        assert_eq!(
            fs::read(machine.path(".installed.previous")).unwrap(),
            fs::read(machine.path("old")).unwrap()
        );
    }
}

#[tokio::test]
#[ignore = "takes a minute: make soak runs it"]
async fn a_node_is_upgraded_only_if_it_can_be_spared_and_is_no_worse() {
    let Some(mut machine) = Machine::start(Canary::NodeUnit).await else {
        return;
    };
    let ended = machine.roll_out("same", Meanwhile::Nothing).await;
    machine.check(ended, 0, "sync time", "same");
    let ended = machine
        .run(machine.command("slowed", "same", 120), Meanwhile::Nothing)
        .await;
    machine.check(ended, 1, "worse: sync time", "same");
    machine.deployment.cluster().node(1).kill9();
    let ended = machine.roll_out("same-again", Meanwhile::Nothing).await;
    machine.check(ended, 1, "nothing was changed", "same");
}

#[tokio::test]
async fn the_commands_refuse_a_level_that_the_release_lacks() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let nodes = deployment.cluster().endpoints().join(",");
    let adapter = deployment[0].endpoint();
    let places = [
        ("journal", format!("--journal-endpoints={nodes}")),
        ("etcd-adapter", format!("--endpoints={adapter}")),
    ];
    for (program, place) in places {
        for (level, succeeds, says) in [
            ("2", false, "supports only level 1"),
            ("1", true, "level 1 is in force"),
        ] {
            let mut command = Command::new(sibling_program(program).unwrap());
            let output = command
                .args(["raise-level", level, &place])
                .output()
                .unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(
                output.status.success() == succeeds && text.contains(says),
                "{program}: {text}"
            );
        }
    }
}
