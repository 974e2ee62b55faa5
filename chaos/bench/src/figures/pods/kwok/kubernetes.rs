//! The control plane of one run, and the nodes and pods that it gets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{bail, ensure};
use local_cluster::kubernetes::{Component, ControlPlane, Intervals, Programs, Storage};
use local_cluster::{Deployment, Server};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

const NODES: usize = 1000;
const REPLICA_SETS: usize = 40;
const REPLICAS: usize = 100;
/// A pod's environment variables, and the arguments in each. Together they make it 20 KB.
const VARIABLES: usize = 40;
const ARGUMENTS: usize = 11;

/// How long each step may take. It only ends a run that hangs, so it is several times what two
/// cores need for the pods.
const STEP_MAX: Duration = Duration::from_secs(15 * 60);
/// How often a step looks at the processes and at the output of its watch. This sends no request.
const CHECK_EVERY: Duration = Duration::from_millis(250);
const PRINT_EVERY: Duration = Duration::from_secs(15);
/// Kubernetes' default, for compactions and for the comparison of the watch caches with the store.
const MAINTENANCE_EVERY: Duration = Duration::from_secs(300);
const INTERVALS: Intervals = Intervals {
    compaction: MAINTENANCE_EVERY,
    comparison: MAINTENANCE_EVERY,
};

/// With their default rate limits, the controllers would wait for those and not for the store.
const RATE_LIMITS: [&str; 2] = ["--kube-api-qps=500", "--kube-api-burst=500"];
/// KWOK renews only four leases at a time, so it can fall behind on busy cores. If a node then
/// counted as lost, its pods would be marked as not ready, and KWOK would never undo that.
const NODE_GRACE: &str = "--node-monitor-grace-period=1h";

#[derive(Clone, Copy)]
pub struct Size {
    pub nodes: usize,
    /// The pods of each ReplicaSet.
    pub replicas: usize,
}

impl Size {
    pub fn percent(percent: u32) -> Size {
        Size {
            nodes: NODES * percent as usize / 100,
            replicas: REPLICAS * percent as usize / 100,
        }
    }

    pub fn pods(self) -> usize {
        REPLICA_SETS * self.replicas
    }
}

/// Objects that a run creates and then waits for.
struct Batch {
    /// What becomes ready.
    what: &'static str,
    objects: Vec<Value>,
    /// The arguments of a `kubectl get` that prints a row for each object, with its name first.
    table: &'static [&'static str],
    /// How many are ready according to a row's columns. `None` if the line is no such row.
    ready: fn(&[&str]) -> Option<usize>,
    wanted: usize,
}

#[derive(Clone, Copy)]
enum Controller {
    Manager,
    Scheduler,
    Kwok,
}

/// Dropping it kills the components.
pub struct Kubernetes<'a> {
    controllers: Vec<(Controller, Component)>,
    server: Component,
    storage: Storage,
    server_flags: Vec<String>,
    servers: &'a Deployment,
    /// The last field, so that its directory is removed after the components are killed.
    plane: ControlPlane,
}

impl<'a> Kubernetes<'a> {
    /// Starts an API server that uses all servers. It is not ready yet when this returns.
    pub fn start(programs: Programs, servers: &'a Deployment) -> anyhow::Result<Kubernetes<'a>> {
        let plane = ControlPlane::prepare(programs)?;
        let endpoints = servers.iter().map(Server::client_url).collect();
        Kubernetes::start_with(plane, servers, endpoints, Vec::new())
    }

    /// Like `start`, with an API server that has more flags, and these `--etcd-servers`.
    pub fn start_with(
        plane: ControlPlane,
        servers: &'a Deployment,
        endpoints: Vec<String>,
        mut server_flags: Vec<String>,
    ) -> anyhow::Result<Kubernetes<'a>> {
        let storage = Storage {
            endpoints,
            certificate_files: servers[0].client_certificate(),
        };
        // This is Kubernetes' default, which the test bed shortens.
        server_flags.push("--event-ttl=1h".into());
        let server = plane.api_server_with(0, &storage, &INTERVALS, &server_flags)?;
        Ok(Kubernetes {
            controllers: Vec::new(),
            server,
            storage,
            server_flags,
            servers,
            plane,
        })
    }

    /// Waits for the API server, and starts the controller manager, the scheduler and KWOK.
    pub async fn start_controllers(&mut self, kwok: &Path) -> anyhow::Result<()> {
        let began = Instant::now();
        while let Err(error) = self.get(&["--raw=/readyz"]) {
            self.check(began, &format!("the API server is not ready ({error})"))?;
            sleep(CHECK_EVERY).await;
        }
        for controller in [Controller::Manager, Controller::Scheduler, Controller::Kwok] {
            let component = self.start_controller(controller, kwok)?;
            self.controllers.push((controller, component));
        }
        Ok(())
    }

    fn start_controller(&self, controller: Controller, kwok: &Path) -> anyhow::Result<Component> {
        match controller {
            Controller::Manager => {
                let flags = [RATE_LIMITS.as_slice(), &[NODE_GRACE]].concat();
                self.plane.controller_manager_with(&self.server, &flags)
            }
            Controller::Scheduler => self.plane.scheduler_with(&self.server, &RATE_LIMITS),
            Controller::Kwok => self.plane.kwok(&self.server, kwok),
        }
    }

    /// Starts the components that have exited, as a kubelet would. Returns their names and statuses.
    pub fn restart_exited(&mut self, kwok: &Path) -> anyhow::Result<Vec<(String, ExitStatus)>> {
        let mut exits = Vec::new();
        if let Some(status) = self.server.end() {
            exits.push((self.server.name().to_owned(), status));
            self.server =
                self.plane
                    .api_server_with(0, &self.storage, &INTERVALS, &self.server_flags)?;
        }
        for index in 0..self.controllers.len() {
            let (controller, component) = &self.controllers[index];
            if let Some(status) = component.end() {
                exits.push((component.name().to_owned(), status));
                self.controllers[index].1 = self.start_controller(*controller, kwok)?;
            }
        }
        Ok(exits)
    }

    /// Starts a kubectl that deletes the pods of the ReplicaSet whose turn it is. The controllers
    /// then replace them. There is no grace period, because KWOK may give up after an error.
    pub fn delete_pods(&self, turn: usize) -> anyhow::Result<Component> {
        let selector = format!("--selector=job=workers-{}", turn % REPLICA_SETS);
        let args = [
            "delete",
            "pods",
            &selector,
            "--force",
            "--wait=false",
            "--request-timeout=60s",
        ];
        self.plane.start_kubectl(&self.server, "delete-pods", &args)
    }

    /// The API server's address, and the file with the authority of its certificate.
    pub fn api(&self) -> anyhow::Result<(String, PathBuf)> {
        Ok((self.server.url()?, self.plane.authority()))
    }

    pub fn components(&self) -> impl Iterator<Item = &Component> {
        let controllers = self.controllers.iter().map(|(_, component)| component);
        std::iter::once(&self.server).chain(controllers)
    }

    /// Runs `kubectl get`.
    pub fn get(&self, args: &[&str]) -> anyhow::Result<String> {
        let args = [&["get", "--request-timeout=60s"], args].concat();
        self.plane.kubectl(&self.server, &args)
    }

    /// Creates the nodes, and waits until pods can be scheduled on all of them. A new node has a
    /// taint until the controller manager has seen that it is ready.
    pub async fn add_nodes(&self, size: Size) -> anyhow::Result<()> {
        let batch = Batch {
            what: "nodes",
            objects: (0..size.nodes).map(node).collect(),
            table: &[
                "nodes",
                "--output=custom-columns=NAME:.metadata.name,TAINTS:.spec.taints[*].key",
            ],
            ready: |columns| match columns {
                [_name, taints] => Some(usize::from(*taints == "<none>")),
                _ => None,
            },
            wanted: size.nodes,
        };
        self.add(batch).await
    }

    /// Creates the ReplicaSets, and waits until they report all pods as ready.
    pub async fn add_pods(&self, size: Size) -> anyhow::Result<()> {
        let sets = (0..REPLICA_SETS).map(|number| replica_set(number, size.replicas));
        let batch = Batch {
            what: "pods",
            objects: sets.collect(),
            // The API server makes this table, so the watch does not carry the pods' template.
            table: &["replicasets"],
            ready: |columns| match columns {
                [_name, _desired, _current, ready, _age] => ready.parse().ok(),
                _ => None,
            },
            wanted: size.pods(),
        };
        self.add(batch).await
    }

    async fn add(&self, batch: Batch) -> anyhow::Result<()> {
        let Batch { what, wanted, .. } = batch;
        let began = Instant::now();
        let file = self.servers.path(&format!("{what}.json"));
        let list = json!({"apiVersion": "v1", "kind": "List", "items": batch.objects});
        std::fs::write(&file, list.to_string())?;
        let kubectl = |verb: &str, args: &[&str]| {
            let name = format!("{verb}-{what}");
            let args = [&[verb], args].concat();
            self.plane.start_kubectl(&self.server, &name, &args)
        };
        let create = kubectl("create", &["--validate=false", "--filename", &file])?;
        let watch_args = [batch.table, &["--watch", "--no-headers"]].concat();
        let mut watch = kubectl("get", &watch_args)?;
        let mut print_at = began + PRINT_EVERY;
        loop {
            sleep(CHECK_EVERY).await;
            let ready = count_ready(&watch.log(), batch.ready);
            let progress = format!("{ready} of {wanted} {what} are ready");
            self.check(began, &progress)?;
            if ready == wanted {
                return Ok(());
            }
            let has_failed = create.end().is_some_and(|status| !status.success());
            ensure!(!has_failed, "kubectl has failed; {}", create.log_end());
            // The API server ends a watch that falls behind. The next one begins with all objects.
            if watch.end().is_some() {
                eprintln!("    the watch has ended; {}", watch.log_end());
                watch = kubectl("get", &watch_args)?;
            }
            if print_at <= Instant::now() {
                print_at = Instant::now() + PRINT_EVERY;
                eprintln!("    {} s: {progress}", began.elapsed().as_secs());
            }
        }
    }

    /// Fails if a process has exited, or if the step that began at `began` takes too long.
    fn check(&self, began: Instant, progress: &str) -> anyhow::Result<()> {
        let seconds = began.elapsed().as_secs();
        for component in self.components() {
            if let Some(status) = component.end() {
                let name = component.name();
                bail!("{name} has exited ({status}) after {seconds} s, and {progress}");
            }
        }
        if let Some(member) = self.servers.iter().find(|member| !member.runs()) {
            let name = member.name();
            bail!("{name} has exited after {seconds} s, and {progress}");
        }
        ensure!(began.elapsed() < STEP_MAX, "after {seconds} s, {progress}");
        Ok(())
    }
}

/// Sums the latest row of each object in the output of a watch.
fn count_ready(output: &str, ready: fn(&[&str]) -> Option<usize>) -> usize {
    let mut latest = BTreeMap::new();
    for line in output.lines() {
        let columns: Vec<&str> = line.split_whitespace().collect();
        if let Some((name, count)) = columns.first().zip(ready(&columns)) {
            latest.insert(*name, count);
        }
    }
    latest.values().sum()
}

fn node(number: usize) -> Value {
    let resources = json!({"cpu": "32", "memory": "256Gi", "pods": "110"});
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": format!("node-{number}")},
        "status": {"allocatable": resources, "capacity": resources},
    })
}

/// The workers of a training job. They are the same in every run.
fn replica_set(number: usize, replicas: usize) -> Value {
    let mut random = StdRng::seed_from_u64(number as u64);
    let mut variables = Vec::new();
    for index in 0..VARIABLES {
        let shard = |_| {
            format!(
                "--shard=s3://data/run-{number}/{:x}",
                random.next_u64() >> 16
            )
        };
        let shards: Vec<String> = (0..ARGUMENTS).map(shard).collect();
        let name = format!("TRAINING_SETTING_{index}");
        variables.push(json!({"name": name, "value": shards.join(" ")}));
    }
    let name = format!("workers-{number}");
    let labels = json!({"job": name});
    json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet",
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [{"name": "worker", "image": "worker", "env": variables}]},
            },
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_row_of_each_object_counts() {
        let output = "a 1\nb 5\n\nerror: EOF\na 3\nb 4\nb";
        let ready = count_ready(output, |columns| columns.get(1)?.parse().ok());
        assert_eq!(ready, 7);
    }
}
