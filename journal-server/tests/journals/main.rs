//! The life of journals on real nodes: checkpoints, fillings, closing, restores and retirement.

#![allow(clippy::unwrap_used)]
#![warn(clippy::disallowed_methods)]

#[path = "../address/mod.rs"]
mod address;
mod backups;
mod checkpoints;
mod fillings;
mod retention;
mod retirement;

use std::path::Path;
use std::process::{Child, Command, Output};
use std::sync::Arc;

use futures::{StreamExt, stream};
use journal_client::{
    CheckpointContentHash, Cluster, Entry, Journal, NodeStatus, RegisteredCheckpoint, TcpConnector,
    TrimPolicy,
};
use local_cluster::{NodeThreads, Timers, eventually};
use proto::{JournalId, Position};

/// A cluster of one node. Ends with the test.
struct Node {
    process: Child,
    address: String,
    client: Cluster,
    dir: tempfile::TempDir,
}

impl Node {
    async fn start() -> Node {
        let dir = tempfile::tempdir().unwrap();
        let address = address::free_address();
        let process = Node::spawn(dir.path(), &address);
        let connector = Arc::new(TcpConnector::new(None, false).unwrap());
        let client = Cluster::new([&address], connector, Timers::Calm.client_settings()).unwrap();
        Node {
            process,
            address,
            client,
            dir,
        }
    }

    fn spawn(dir: &Path, address: &str) -> Child {
        let mut command = Command::new(env!("CARGO_BIN_EXE_journal-server"));
        command.args([
            "--name=alone",
            "--segment-size=1MiB",
            "--entry-max=256KiB",
            "--log-level=error",
        ]);
        command.envs(Timers::Calm.variables());
        command.envs(NodeThreads::Serving.variable());
        command
            .arg(format!("--data-dir={}", dir.display()))
            .arg(format!("--listen={address}"));
        command
            .arg(format!("--initial-cluster=alone={address}"))
            .spawn()
            .unwrap()
    }

    fn restart(&mut self) {
        self.stop();
        self.process = Node::spawn(self.dir.path(), &self.address);
    }

    async fn journal(&self, name: &str, policy: TrimPolicy) -> Arc<dyn Journal> {
        let name = name.parse().unwrap();
        let created = async || self.client.journal_or_create(&name, policy, 0).await;
        Arc::new(eventually("the node has started", created).await.unwrap())
    }

    async fn status(&self) -> NodeStatus {
        self.client.admin().status(&self.address).await.unwrap()
    }

    fn run_tool(&self, args: &[&str]) -> Output {
        Command::new(env!("CARGO_BIN_EXE_journal"))
            .env("JOURNAL_ENDPOINTS", &self.address)
            .args(args)
            .output()
            .unwrap()
    }

    /// Runs a command of the operator's tool that must be refused. Returns its standard error.
    fn refused(&self, args: &[&str]) -> String {
        let output = self.run_tool(args);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Runs a command of the operator's tool that must succeed. Returns its standard output and
    /// standard error.
    fn tool(&self, args: &[&str]) -> String {
        let output = self.run_tool(args);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    fn data_dir(&self) -> &str {
        self.dir.path().to_str().unwrap()
    }

    /// Starts a new cluster and restores a journal of this stopped node into it. Returns the new
    /// cluster's node, and the output of `journal restore`.
    async fn restore(&self, name: &str) -> (Node, String) {
        let new = Node::start().await;
        new.journal("ready", TrimPolicy::Free).await;
        let output = new.tool(&["restore", name, "--from", self.data_dir()]);
        (new, output)
    }

    fn stop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Appends three megabytes of entries, and a small checkpoint that covers them.
async fn fill_and_checkpoint(journal: &dyn Journal, state: &str) -> JournalId {
    let entries = vec![Entry::new(vec![7; 100 << 10]); 30];
    let tickets = journal.appender().await.unwrap().append(entries).await;
    let positions: Vec<Position> = stream::iter(tickets)
        .then(|ticket| async { ticket.await.unwrap() })
        .collect()
        .await;
    let id = journal.begin_checkpoint(None, 1 << 20).await.unwrap();
    let end = journal
        .checkpoint(id)
        .append(Entry::new(state.to_owned()))
        .await
        .unwrap()
        .next();
    journal
        .finish_checkpoint(id, registered(positions[29], end))
        .await
        .unwrap();
    id
}

fn registered(position: Position, end: Position) -> RegisteredCheckpoint {
    RegisteredCheckpoint {
        position,
        end,
        bytes: 9,
        hash: CheckpointContentHash(7 << 100),
        registered_ms: 0,
        tail_bytes: 0,
    }
}
