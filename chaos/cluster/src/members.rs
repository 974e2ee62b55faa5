//! What only members have. Each [`Member`] runs as stock etcd or as this project's program `etcd`,
//! with the same flags, certificates, ports and data directory, so a test can replace one by the
//! other as an operator would.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::peers::{build_peer, repository};
use crate::process::sibling_program;
use crate::server::Server;
use crate::skipped::skipped;

/// A server that runs a program called `etcd`.
pub type Member = Server;

/// The program that the operator has installed as `etcd`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Stock,
    Ours,
}

/// What serves the clients. Our program can run either.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    Etcd,
    Journal,
}

/// Stock etcd of one version.
#[derive(Debug, Clone)]
pub struct Stock {
    pub etcd: PathBuf,
    pub etcdutl: PathBuf,
}

impl Stock {
    /// The versions that [`Stock::build`] knows.
    pub const VERSIONS: [&str; 3] = ["3.5", "3.6", "3.7"];

    /// Builds the programs unless they are cached. Returns `None` if they cannot be built on this
    /// machine.
    pub fn build(repository: &Path, version: &str) -> anyhow::Result<Option<Stock>> {
        let (etcd, etcdutl) = if version == "3.7" {
            (
                build_peer(repository, "etcd")?,
                build_peer(repository, "etcdutl")?,
            )
        } else {
            let etcd = build_peer(repository, &format!("etcd-{version}"))?;
            (
                etcd.clone(),
                etcd.map(|etcd| etcd.with_file_name("etcdutl")),
            )
        };
        Ok(etcd
            .zip(etcdutl)
            .map(|(etcd, etcdutl)| Stock { etcd, etcdutl }))
    }
}

/// [`Stock::build`] for a test. Reports a skipped test if it returns `None`.
pub fn stock(version: &str) -> Option<Stock> {
    let stock = Stock::build(repository(), version).expect("the build script can be run");
    if stock.is_none() {
        skipped(&format!("etcd {version} cannot be built"));
    }
    stock
}

impl Member {
    /// Prepares a member that runs our program, with stock etcd installed beside it.
    pub(crate) fn member(
        name: &str,
        parent: &Path,
        port: u16,
        stock: Option<&Stock>,
    ) -> anyhow::Result<Member> {
        let member = Server::prepare(name, parent, port)?;
        std::fs::create_dir_all(member.bin())?;
        symlink(sibling_program("etcd-adapter")?, member.bin().join("etcd"))?;
        if let Some(stock) = stock {
            symlink(&stock.etcd, member.bin().join("etcd.stock"))?;
            symlink(&stock.etcdutl, member.bin().join("etcdutl"))?;
            member.settings().stock = Some(stock.etcd.clone());
        }
        member.install(Program::Ours)?;
        Ok(member)
    }

    /// The directory of the links `etcd` (our program), `etcd.stock` and `etcdutl`.
    pub fn bin(&self) -> PathBuf {
        self.home().join("bin")
    }

    /// Chooses the program, from the next start on.
    pub fn install(&self, program: Program) -> anyhow::Result<()> {
        let path = match program {
            Program::Stock => self
                .settings()
                .stock
                .clone()
                .context("the deployment has no stock etcd")?,
            Program::Ours => self.bin().join("etcd"),
        };
        self.set_program(path);
        Ok(())
    }

    pub(crate) fn is_stock(&self) -> bool {
        let settings = self.settings();
        settings.stock.as_ref() == Some(&settings.program)
    }

    /// Starts the member as `program`. It is not ready yet when this returns.
    pub fn start_as(&self, program: Program) -> anyhow::Result<()> {
        self.install(program)?;
        self.start()
    }

    /// Stops the member, starts it as `program`, and waits until it is ready.
    pub async fn replace(&self, program: Program) -> anyhow::Result<()> {
        self.install(program)?;
        self.restart().await
    }

    /// The engine that serves, or `None` if the member is not ready.
    pub async fn engine(&self) -> Option<Engine> {
        let page = self
            .page("/readyz?verbose")
            .await
            .ok()
            .filter(|page| page.status == 200)?;
        Some(if self.is_stock() || page.body.contains("[+]engine etcd") {
            Engine::Etcd
        } else {
            Engine::Journal
        })
    }

    /// What `/readyz?verbose` says about a switch, if anything.
    pub(crate) async fn switch_status(&self) -> String {
        let page = self.page("/readyz?verbose").await;
        let body = page.map(|page| page.body).unwrap_or_default();
        let lines = body.lines();
        let notes = lines.filter_map(|line| line.strip_prefix("[+]switch "));
        notes.collect::<Vec<_>>().join("; ")
    }

    pub async fn wait_engine(&self, engine: Engine) -> anyhow::Result<()> {
        self.wait_until(&format!("ready on {engine:?}"), async || {
            self.engine().await == Some(engine)
        })
        .await
    }
}
