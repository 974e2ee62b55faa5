//! One machine, and its service manager. A machine runs a member, or a node with the adapter of its
//! number.

use std::cell::Cell;
use std::process::ExitStatus;

use anyhow::ensure;
use local_cluster::{Deployment, Fault, Node, Server};

/// The only setting that is no default. A history would otherwise grow throughout the run.
const HISTORY: &str = "20m";
/// The exit codes after which the units of a standalone cluster restart no process.
const FINAL_CODES: [Option<i32>; 2] = [Some(2), Some(3)];

pub struct Machine<'a> {
    pub number: usize,
    pub server: &'a Server,
    pub node: Option<&'a Node>,
    deployment: &'a Deployment,
    /// Whether a planned stop is under way, whose exits need no restart.
    is_stopping: Cell<bool>,
}

impl<'a> Machine<'a> {
    /// Call it before the deployment starts.
    pub fn prepare(deployment: &'a Deployment, number: usize) -> Machine<'a> {
        let server = &deployment[number];
        let node = deployment.nodes().get(number);
        match node {
            Some(node) => node.set_variable("JOURNAL_HISTORY", HISTORY),
            None => server.set_variable("JOURNAL_HISTORY", HISTORY),
        }
        Machine {
            number,
            server,
            node,
            deployment,
            is_stopping: Cell::new(false),
        }
    }

    /// Injects a fault, runs `meanwhile`, and ends the fault. The machine may not be ready yet when
    /// this returns.
    pub async fn inject(
        &self,
        fault: Fault,
        meanwhile: impl Future<Output = ()>,
    ) -> anyhow::Result<()> {
        self.is_stopping.set(fault == Fault::Stop);
        let machines = [self.number];
        self.deployment.during(fault, &machines, meanwhile).await?;
        self.is_stopping.set(false);
        Ok(())
    }

    /// Starts the processes that have exited by themselves, and returns their names and statuses.
    /// Fails if a signal has ended one of them, or if systemd would leave it down.
    pub async fn restart_exited(&self) -> anyhow::Result<Vec<(String, ExitStatus)>> {
        let mut exits = Vec::new();
        if self.is_stopping.get() {
            return Ok(exits);
        }
        if let Some(node) = self.node
            && let Some(status) = node.end()
        {
            ensure!(!status.success(), "{} has stopped unasked", node.name());
            exits.push((node.name().to_owned(), status));
            node.start()?;
        }
        if self.server.pid().is_some() && !self.server.runs() {
            let status = self.server.wait_end().await?;
            exits.push((self.server.name().to_owned(), status));
            self.deployment.start_server(self.number)?;
        }
        for (name, status) in &exits {
            ensure!(status.code().is_some(), "{name} has crashed ({status})");
            let is_final = self.node.is_some() && FINAL_CODES.contains(&status.code());
            ensure!(!is_final, "{name} needs an operator ({status})");
        }
        Ok(exits)
    }

    /// The error says why the machine is not ready.
    pub async fn ready(&self) -> anyhow::Result<()> {
        if let Some(node) = self.node {
            node.ready().await.map_err(anyhow::Error::msg)?;
        }
        let page = self.server.page("/readyz").await?;
        ensure!(page.status == 200, "{}", page.body);
        Ok(())
    }
}
