//! A cluster of etcd members on this machine. Each [`Member`] runs as stock etcd or as this project's program `etcd`,
//! with the same flags, certificates, ports and data directory, so a test can replace one by the other as an operator
//! would. A [`Writer`] checks that no acknowledged write is lost meanwhile.

mod member;
mod writer;

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;

pub use member::{Channel, Engine, Member, Program};
pub use writer::{Acknowledged, Writer, Written};

use crate::ports::NODES_MAX;
use crate::{Ports, etcd, issue, sibling_program};

/// How long a test waits for a member. It is long because only a failing test waits for all of it.
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// Stock etcd of one version.
#[derive(Debug, Clone)]
pub struct Stock {
    pub etcd: PathBuf,
    pub etcdutl: PathBuf,
}

impl Stock {
    /// The versions that [`Stock::build`] knows.
    pub const VERSIONS: [&str; 3] = ["3.5", "3.6", "3.7"];

    /// Builds the programs unless they are cached. Returns `None` if they cannot be built on this machine.
    pub fn build(repository: &Path, version: &str) -> anyhow::Result<Option<Stock>> {
        let (etcd, etcdutl) = if version == "3.7" {
            (etcd::program(repository)?, etcd::etcdutl(repository)?)
        } else {
            let etcd = etcd::run_build_script(&repository.join(format!("chaos/peers/etcd-{version}/build")))?;
            (etcd.clone(), etcd.map(|etcd| etcd.with_file_name("etcdutl")))
        };
        Ok(etcd.zip(etcdutl).map(|(etcd, etcdutl)| Stock { etcd, etcdutl }))
    }
}

/// The configuration of a cluster. The default is one member without TLS, and no stock etcd.
#[derive(Debug, Clone, Default)]
pub struct MemberOptions {
    /// The number of members in `--initial-cluster`. 0 means 1.
    pub count: usize,
    /// What [`Program::Stock`] runs. It is also installed beside our program, as `etcd.stock` and `etcdutl`.
    pub stock: Option<Stock>,
    /// TLS as kubeadm sets it up: one authority, and certificates are required of clients and of peers.
    pub tls: bool,
    /// More flags for every member, each as `--name=value`. They replace the default flags of the same name.
    pub flags: Vec<String>,
    /// Environment variables for every member.
    pub variables: Vec<(String, String)>,
    /// Where the cluster's temporary directory is created. The default is the system's temporary directory.
    pub parent: Option<PathBuf>,
}

/// The members of a cluster, as a slice. Dropping it kills them, and prints the ends of their logs if a test fails.
pub struct Members {
    members: Vec<Member>,
    options: MemberOptions,
    ports: Ports,
    dir: tempfile::TempDir,
}

impl Members {
    /// Creates directories and certificates for the members `m0`, `m1` and so on, without starting them.
    pub fn prepare(options: MemberOptions) -> anyhow::Result<Members> {
        let dir = tempfile::tempdir_in(options.parent.clone().unwrap_or_else(std::env::temp_dir))?;
        if options.tls {
            let names: Vec<_> = (0..NODES_MAX).map(|number| format!("m{number}")).collect();
            issue(&dir.path().join("tls"), &names.iter().map(String::as_str).collect::<Vec<_>>())?;
        }
        let mut members = Members { members: Vec::new(), options, ports: Ports::claim()?, dir };
        for _ in 0..members.options.count.max(1) {
            members.add()?;
        }
        let all = members.initial_cluster();
        for member in members.iter() {
            member.set_flag("initial-cluster", &all);
            member.set_flag("initial-cluster-state", "new");
        }
        Ok(members)
    }

    /// Starts all members as `program`, and waits until they are ready.
    pub async fn start(options: MemberOptions, program: Program) -> anyhow::Result<Members> {
        let members = Members::prepare(options)?;
        members.iter().try_for_each(|member| member.start(program))?;
        members.wait_ready().await?;
        Ok(members)
    }

    /// Prepares one more member, with `--initial-cluster-state=existing` and all members so far in
    /// `--initial-cluster`. The caller makes the `MemberAdd` call, and starts the member.
    pub fn add(&mut self) -> anyhow::Result<Member> {
        let ours = sibling_program("etcd-adapter")?;
        let member = Member::prepare(self.members.len(), self.dir.path(), &self.ports, &ours, &self.options)?;
        self.members.push(member.clone());
        member.set_flag("initial-cluster", &self.initial_cluster());
        member.set_flag("initial-cluster-state", "existing");
        Ok(member)
    }

    /// All members, in the format of `--initial-cluster`.
    pub fn initial_cluster(&self) -> String {
        let each = self.iter().map(|member| format!("{}={}", member.name(), member.peer_url()));
        each.collect::<Vec<_>>().join(",")
    }

    /// The client URLs of all members, separated by commas.
    pub fn endpoints(&self) -> String {
        self.iter().map(Member::client_url).collect::<Vec<_>>().join(",")
    }

    /// A directory for the test's own files. The certificates are in `tls/`.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Waits until every member that was started, and was not stopped or killed by the test, is ready.
    pub async fn wait_ready(&self) -> anyhow::Result<()> {
        for member in self.iter().filter(|member| member.pid().is_some()) {
            member.wait_ready().await?;
        }
        Ok(())
    }

    /// Like `wait_ready`, until this engine serves.
    pub async fn wait_engine(&self, engine: Engine) -> anyhow::Result<()> {
        for member in self.iter().filter(|member| member.pid().is_some()) {
            member.wait_engine(engine).await?;
        }
        Ok(())
    }

    /// A rolling change: restarts one member after the other as `program`, each when the previous one is ready.
    pub async fn replace_all(&self, program: Program) -> anyhow::Result<()> {
        for member in self.iter() {
            member.replace(program).await.with_context(|| format!("cannot replace {}", member.name()))?;
        }
        Ok(())
    }

    /// Sets a variable for all members, from their next start on.
    pub fn set_variable(&self, name: &str, value: &str) {
        self.iter().for_each(|member| member.set_variable(name, value));
    }

    /// Starts to write through all members.
    pub fn writer(&self) -> anyhow::Result<Writer> {
        Writer::begin(self)
    }
}

impl Deref for Members {
    type Target = [Member];

    fn deref(&self) -> &[Member] {
        &self.members
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        self.iter().for_each(Member::kill9);
        if std::thread::panicking() {
            self.iter().for_each(|member| println!("{}", member.log_end()));
            // For debugging: keeps the whole logs and the data directories.
            self.dir.disable_cleanup(std::env::var_os("KEEP_MEMBERS").is_some());
        }
    }
}
