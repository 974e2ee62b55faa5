//! One machine, and an operator's shell on it.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use tokio::time::{Instant, sleep, timeout};

use crate::eventually::PATIENCE;
use crate::peers::repository;
use crate::process::{log_end, sibling_program};
use crate::server::{Server, wait_gone};
use crate::tls::CertificateFiles;
use crate::tool::{Running, run};

pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Limit on the time of one script. Some commands of the pages wait without a limit of their own.
const SCRIPT_MAX: Duration = Duration::from_secs(240);
/// The pause before a script is tried again. Each try starts several processes.
const RETRY: Duration = Duration::from_millis(250);

/// The programs of a release.
pub(super) fn programs() -> anyhow::Result<Vec<PathBuf>> {
    ["journal", "journal-server", "etcd-adapter"]
        .into_iter()
        .map(sibling_program)
        .collect()
}

/// A handle of one machine. Its clones control the same machine.
#[derive(Debug, Clone)]
pub struct Machine(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: String,
    address: IpAddr,
    /// The host's directory with the machine's `/var`, and with the output of its scripts.
    home: PathBuf,
    /// The host's pid of the machine's first process.
    pid: u32,
    namespaces: Running,
    /// The number of scripts that were started.
    scripts: AtomicUsize,
}

impl Machine {
    pub(super) async fn boot(
        name: &str,
        addresses: &[&str],
        home: PathBuf,
        shared: &Path,
    ) -> anyhow::Result<Machine> {
        let address = addresses
            .first()
            .context("a machine needs an address")?
            .parse()?;
        std::fs::create_dir(&home)?;
        let mut command = Command::new("unshare");
        command.env_clear().env("PATH", PATH).args([
            "--net",
            "--mount",
            "--uts",
            "--pid",
            "--kill-child",
        ]);
        command
            .arg(repository().join("chaos/cluster/shim/machine/boot"))
            .arg(name)
            .arg(&home)
            .arg(shared);
        command.arg(env!("CARGO_PKG_VERSION")).args(programs()?);
        let namespaces = Running::start(command, home.join("boot.log"))?;
        namespaces.wait_printed(" has booted").await?;
        let pid = namespaces
            .printed()
            .lines()
            .find_map(|line| line.strip_suffix(" has booted")?.parse().ok());
        let pid = pid.context("the machine has not printed its pid")?;
        Ok(Machine(Arc::new(Inner {
            name: name.into(),
            address,
            home,
            pid,
            namespaces,
            scripts: 0.into(),
        })))
    }

    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The first of its addresses.
    pub fn address(&self) -> IpAddr {
        self.0.address
    }

    pub(super) fn pid(&self) -> u32 {
        self.0.pid
    }

    /// The path by which the test reaches a file of the machine. It must not lead through an
    /// absolute link.
    pub fn path(&self, path: &str) -> PathBuf {
        Path::new(&format!("/proc/{}/root", self.0.pid)).join(path.trim_start_matches('/'))
    }

    /// Copies a file of the host, such as a [`crate::peer`], to this path of the machine.
    pub fn copy_in(&self, file: &Path, path: &str) -> anyhow::Result<()> {
        // Another process writes the file, for the reason that `write_script` gives.
        run(Command::new("cp")
            .arg("--preserve=mode")
            .arg(file)
            .arg(self.path(path)))
        .map(drop)
        .map_err(|printed| anyhow!("cannot copy to {path}: {printed}"))
    }

    /// Moves this thread into the machine's network, until the site is dropped. Its connections
    /// then come from the machine, and its listeners are the machine's. No further machine can be
    /// booted.
    pub fn enter(&self) -> anyhow::Result<()> {
        Ok(super::enter_network(Some(&std::fs::File::open(format!(
            "/proc/{}/ns/net",
            self.0.pid
        ))?))?)
    }

    /// A new shell of root.
    pub fn shell(&self) -> Shell {
        Shell {
            machine: self.clone(),
            setup: String::new(),
            replacements: Vec::new(),
        }
    }

    /// The server of etcd's API at port 2379 of this machine, for clients and for a
    /// [`crate::Recorder`]. They present this certificate, whose files are paths of the host. The
    /// server's log is that of `service`. Start and stop the server with a [`Shell`], because the
    /// returned handle has no process.
    pub fn server(&self, service: &str, certificate: CertificateFiles) -> Server {
        Server::installed(
            self.name(),
            SocketAddr::new(self.0.address, 2379),
            self.log(service),
            certificate,
        )
    }

    /// The host's path of a service's output.
    pub fn log(&self, service: &str) -> PathBuf {
        self.0.home.join(format!("var/log/{service}.log"))
    }

    pub(super) fn log_ends(&self) -> String {
        let logs = std::fs::read_dir(self.0.home.join("var/log"))
            .into_iter()
            .flatten()
            .flatten();
        logs.map(|log| log_end(&log.path()))
            .collect::<Vec<_>>()
            .join("\n")
    }

    /// Ends all processes of the machine at once. It never comes back.
    pub fn destroy(&self) {
        if self.0.namespaces.runs() {
            self.0.namespaces.kill9();
            wait_gone(&[self.0.pid]);
        }
    }
}

/// Runs scripts on a machine, as root in `/root`. A script fails with its first command that fails.
/// Each script has a process of its own, so only [`Shell::after`] carries variables from one to the
/// next.
#[derive(Debug, Clone)]
pub struct Shell {
    machine: Machine,
    setup: String,
    replacements: Vec<(String, String)>,
}

impl Shell {
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// A shell that runs `setup`, such as a page's `export`, before each script.
    #[must_use]
    pub fn after(&self, setup: &str) -> Shell {
        Shell {
            setup: format!("{}{setup}\n", self.setup),
            ..self.clone()
        }
    }

    /// A shell that replaces a text in each script and in the setup, as an operator replaces the
    /// examples of a page. Replacements are made in the order of these calls.
    #[must_use]
    pub fn replacing(&self, text: &str, by: &str) -> Shell {
        let mut shell = self.clone();
        shell.replacements.push((text.into(), by.into()));
        shell
    }

    fn replaced(&self, script: &str) -> String {
        self.replacements
            .iter()
            .fold(script.to_owned(), |script, (text, by)| {
                script.replace(text, by)
            })
    }

    /// Starts a script in the background. Dropping the result kills it. [`Running::stop`] does not
    /// reach it: what must stop cleanly needs a unit.
    pub fn spawn(&self, script: &str) -> anyhow::Result<Running> {
        let machine = &self.machine.0;
        // The pid of a destroyed machine may belong to a process of the host by now.
        ensure!(
            machine.namespaces.runs(),
            "the machine {} is destroyed",
            machine.name
        );
        let mut command = Command::new("nsenter");
        command.env_clear().env("PATH", PATH).env("HOME", "/root");
        command.args([
            "--net",
            "--mount",
            "--uts",
            "--pid",
            "--target",
            &machine.pid.to_string(),
        ]);
        command.args([
            "bash",
            "-eo",
            "pipefail",
            "-c",
            &self.replaced(&format!("cd\n{}{script}", self.setup)),
        ]);
        let number = machine.scripts.fetch_add(1, Ordering::Relaxed);
        Running::start(command, machine.home.join(format!("script-{number}.log")))
    }

    /// Runs a script to its end, and returns its standard output and error. The error of a failed
    /// script has them, too. The script and its output also become part of the test's output.
    pub async fn run(&self, script: &str) -> anyhow::Result<String> {
        let began = Instant::now();
        self.show(script, began, self.try_once(script).await)
    }

    /// Like `run`, but repeats the script until it succeeds.
    pub async fn until(&self, script: &str) -> anyhow::Result<String> {
        let began = Instant::now();
        loop {
            let result = self.try_once(script).await;
            if result.is_ok() || began.elapsed() > PATIENCE {
                return self.show(script, began, result);
            }
            sleep(RETRY).await;
        }
    }

    async fn try_once(&self, script: &str) -> anyhow::Result<String> {
        let running = self.spawn(script)?;
        let has_ended = async {
            while running.runs() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        ensure!(
            timeout(SCRIPT_MAX, has_ended).await.is_ok(),
            "{}(it does not end)",
            running.printed()
        );
        running.finish().await.map_err(|printed| anyhow!(printed))
    }

    fn show(
        &self,
        script: &str,
        began: Instant,
        result: anyhow::Result<String>,
    ) -> anyhow::Result<String> {
        let prompt = format!("{}# {}", self.machine.name(), self.replaced(script).trim());
        let printed = result
            .as_ref()
            .map_or_else(|error| format!("{error:#}(failed) "), String::clone);
        println!("{prompt}\n{printed}({:.1?})", began.elapsed());
        result.map_err(|error| anyhow!("{prompt}\n{error:#}"))
    }
}
