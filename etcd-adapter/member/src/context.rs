//! The parts of a member's supervisor that outlive its engines.

use std::convert::Infallible;
use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use etcd_server::config::{AddressExposure, JournalSource, Url};
use etcd_server::front::self_signed;
use journal_client::Cluster;
use parking_lot::Mutex;
use proto::JournalName;
use tokio::process::Child;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::archiver::ArchiverHandle;
use super::children::{AdapterHandle, AdapterPlan, NodeHandle};
use super::directory::MemberDirectory;
use super::own_url;
use super::peers::{NodeConnector, PeerConnector};
use super::ports::MemberPortListeners;
use super::settings::{MemberSettings, ServingEngine};

/// The process that has filled the store in a switch.
#[async_trait]
pub trait PreloadedProcess: Send {
    /// Turns it into an adapter process. After an error it is killed, and a new adapter process
    /// must read the store.
    async fn into_adapter(
        self: Box<Self>,
        plan: &AdapterPlan,
    ) -> anyhow::Result<(Child, UnixStream)>;
}

pub struct MemberContext {
    pub settings: Arc<MemberSettings>,
    /// The path under which this program was started. Symbolic links are not resolved.
    pub program: PathBuf,
    pub directory: MemberDirectory,
    pub peers: Arc<PeerConnector>,
    pub ports: Arc<MemberPortListeners>,
    pub node: NodeHandle,
    pub adapter: AdapterHandle,
    pub archiver: ArchiverHandle,
    /// Cancelled when the member must stop. An engine then returns soon, and leaves node and
    /// adapter to its caller.
    pub stop: CancellationToken,
    /// Cancelled when an engine has served for the first time.
    pub was_ready: CancellationToken,
    /// The lines that `/readyz?verbose` shows.
    pub notes: watch::Sender<String>,
    /// The process that has filled the store in a switch, until it has become the adapter process.
    pub successor: Mutex<Option<Box<dyn PreloadedProcess>>>,
    status: Mutex<Status>,
    _lock: File,
}

/// The content of the notes. An empty text says nothing.
#[derive(Default)]
struct Status {
    engine: Option<ServingEngine>,
    /// What a switch does, or waits for.
    switch: String,
    /// The rest of `ETCD_SWITCH_AFTER`.
    countdown: String,
    /// What an attempt needs.
    needs: String,
    /// Why the last attempt has ended.
    failure: String,
}

impl MemberContext {
    /// Locks the directory, and binds the listeners.
    pub async fn open(
        settings: MemberSettings,
        program: PathBuf,
    ) -> anyhow::Result<Arc<MemberContext>> {
        let directory = MemberDirectory::of(&settings);
        let _lock = directory.lock()?;
        let settings = Arc::new(own_url::complete(settings, &directory)?);
        self_signed::ensure(&settings.config)?;
        let peers = PeerConnector::new(&settings)?;
        let ports = MemberPortListeners::open(&settings, peers.clone()).await?;
        let is_open = |url: &&Url| !settings.config.peers.authenticates(url);
        for url in settings
            .listen_peer
            .iter()
            .filter(is_open)
            .filter(|url| url.reach() == AddressExposure::Network)
        {
            tracing::warn!(
                url = url.text.as_str(),
                "the peer port is as open as etcd's: a program that reaches it can read and change all data"
            );
        }
        let notes = watch::Sender::new(String::new());
        let stop = CancellationToken::new();
        Ok(Arc::new(MemberContext {
            node: NodeHandle::new(settings.clone(), ports.clone()),
            adapter: AdapterHandle::new(
                settings.clone(),
                ports.clone(),
                notes.subscribe(),
                stop.clone(),
            ),
            archiver: ArchiverHandle::new(settings.clone(), ports.clone()),
            stop,
            was_ready: CancellationToken::new(),
            successor: Mutex::default(),
            status: Mutex::default(),
            settings,
            program,
            directory,
            peers,
            ports,
            notes,
            _lock,
        }))
    }

    /// A client of the nodes at these addresses. The member's own node has the address
    /// `settings.address`.
    pub fn cluster(&self, endpoints: Vec<String>) -> anyhow::Result<Cluster> {
        let nodes = NodeConnector {
            peers: self.peers.clone(),
            own: self.ports.to_node.try_clone()?,
            address: self.settings.address.clone(),
            directory: self.directory.clone(),
        };
        Cluster::new(endpoints, Arc::new(nodes), Default::default())
            .context("a node's address cannot be used")
    }

    /// The name of the adapters' journal.
    pub fn journal_name(&self) -> anyhow::Result<JournalName> {
        match &self.settings.config.source {
            JournalSource::Cluster(journal) => Ok(journal.name.clone()),
            JournalSource::Ephemeral => anyhow::bail!("a member has no ephemeral journal"),
        }
    }

    /// Says in the log and in `/readyz?verbose` which engine runs from now on.
    pub fn set_engine(&self, engine: ServingEngine) {
        if self.status.lock().engine != Some(engine) {
            tracing::info!(%engine, "this member runs on the engine {engine}");
        }
        self.change_status(|status| status.engine = Some(engine));
    }

    /// Says in the log and in `/readyz?verbose` what a switch waits for.
    pub fn set_switch_status(&self, text: &str) {
        if self.status.lock().switch != text {
            tracing::info!("switch: {text}");
        }
        self.show_switch_step(text);
    }

    /// Like [`MemberContext::set_switch_status`], for progress that changes too often for the log.
    pub fn show_switch_step(&self, text: &str) {
        self.change_status(|status| status.switch = text.to_owned());
    }

    /// Shows the rest of `ETCD_SWITCH_AFTER`, or nothing.
    pub fn show_switch_countdown(&self, left: Option<Duration>) {
        let text = left.map(|left| format!("in {} s at the earliest", left.as_secs() + 1));
        self.change_status(|status| status.countdown = text.unwrap_or_default());
    }

    pub fn set_switch_needs(&self, text: &str) {
        self.change_status(|status| status.needs = text.to_owned());
    }

    pub fn set_switch_failure(&self, text: &str) {
        self.change_status(|status| status.failure = text.to_owned());
    }

    pub fn clear_switch_status(&self) {
        self.change_status(|status| {
            *status = Status {
                engine: status.engine,
                ..Status::default()
            };
        });
    }

    fn change_status(&self, change: impl FnOnce(&mut Status)) {
        let mut status = self.status.lock();
        change(&mut status);
        let mut notes = status
            .engine
            .map(|engine| format!("[+]engine {engine}\n"))
            .unwrap_or_default();
        for (start, text) in [
            ("", &status.switch),
            ("begins ", &status.countdown),
            ("needs ", &status.needs),
            ("last failure: ", &status.failure),
        ] {
            if !text.is_empty() {
                notes.push_str(&format!("[+]switch {start}{text}\n"));
            }
        }
        if *self.notes.borrow() != notes {
            self.notes.send_replace(notes);
        }
    }

    /// Keeps the notes in a file while they concern a switch, because stock etcd cannot tell
    /// `etcd status` about it.
    pub async fn record_notes(&self) -> Infallible {
        let mut notes = self.notes.subscribe();
        loop {
            let text = notes.borrow_and_update().clone();
            let text = text.contains("[+]switch ").then_some(text);
            let directory = self.directory.clone();
            let keep = move || directory.keep_switch_status(text.as_deref());
            // The switch does not depend on the file, and a full disk has no room for it.
            let _ = tokio::task::spawn_blocking(keep).await;
            // This cannot fail, because the member holds the sender.
            let _ = notes.changed().await;
        }
    }
}
