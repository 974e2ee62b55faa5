//! Helpers for the Kubernetes tests.

use std::path::{Path, PathBuf};
use std::time::Duration;

use local_cluster::kubernetes::{Component, ControlPlane, Programs, Storage};
use local_cluster::{Adapter, AdapterOptions, Cluster, Options};
use tempfile::TempDir;

pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Three journal nodes, adapters that use them, and a Kubernetes control plane that uses the adapters.
pub struct Stack {
    pub plane: ControlPlane,
    pub adapters: Vec<Adapter>,
    pub cluster: Cluster,
    dir: TempDir,
}

pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

pub fn plane() -> ControlPlane {
    ControlPlane::prepare(Programs::built(repository()).unwrap()).unwrap()
}

impl Stack {
    pub async fn start(adapters: usize) -> Stack {
        Stack::start_with(adapters, |_, _| Vec::new()).await
    }

    /// Like `start`, with more flags for each adapter. `flags` receives the adapter's directory and a free port.
    pub async fn start_with(adapters: usize, flags: impl Fn(&Path, u16) -> Vec<String>) -> Stack {
        Stack::start_under(plane(), adapters, flags).await
    }

    /// Like `start_with`, for this control plane.
    pub async fn start_under(plane: ControlPlane, adapters: usize, flags: impl Fn(&Path, u16) -> Vec<String>) -> Stack {
        let cluster = Cluster::start(Options::default()).await.unwrap();
        // Without adapters the cluster stays empty, so that the test can import or restore into it.
        if adapters > 0 {
            cluster.create_adapters_journal().await.unwrap();
        }
        let dir = tempfile::tempdir().unwrap();
        let adapters: Vec<_> = (0..adapters)
            .map(|number| {
                let name = format!("a{}", number + 1);
                let flags = flags(&dir.path().join(&name), spare_port(&cluster, number));
                adapter(&dir, &cluster, &name, cluster.adapter_port(number, 0), flags)
            })
            .collect();
        for adapter in &adapters {
            adapter.wait_ready(TIMEOUT).await.unwrap();
        }
        Stack { plane, adapters, cluster, dir }
    }

    /// Starts one more adapter at this port, with these flags, and waits until it is ready.
    pub async fn add(&mut self, name: &str, client_port: u16, flags: &[&str]) {
        let flags = flags.iter().map(|flag| flag.to_string()).collect();
        let adapter = adapter(&self.dir, &self.cluster, name, client_port, flags);
        adapter.wait_ready(TIMEOUT).await.unwrap();
        self.adapters.push(adapter);
    }

    pub fn storage(&self, number: usize) -> Storage {
        Storage::at(self.adapters[number].endpoint())
    }

    /// The directory of an adapter.
    pub fn home(&self, number: usize) -> PathBuf {
        self.dir.path().join(self.adapters[number].name())
    }

    /// The free port that `start_with` passed to `flags` for this adapter.
    pub fn free_port(&self, number: usize) -> u16 {
        spare_port(&self.cluster, number)
    }

    /// Runs the driver (the test client in `chaos/peers/kubernetes`) against these API servers, and prints its output.
    pub async fn drive(&self, servers: &[&Component], subcommand: &str, args: &[&str]) {
        match self.plane.drive(servers, subcommand, args).await {
            Ok(output) => print!("{output}"),
            Err(error) => self.panic_with_logs(servers, error),
        }
    }

    pub fn panic_with_logs(&self, servers: &[&Component], error: anyhow::Error) -> ! {
        for server in servers {
            eprintln!("{}", server.log_end());
        }
        for adapter in &self.adapters {
            eprintln!("{}", adapter.log_end());
        }
        panic!("{error:#}");
    }

    /// Stops the Kubernetes components, then the adapters, then the nodes. Fails if an adapter or a node has to be
    /// killed.
    pub async fn stop(self, components: Vec<Component>) {
        for component in components.into_iter().rev() {
            assert!(component.end().is_none(), "{} ended unexpectedly; {}", component.name(), component.log_end());
            let log = component.log();
            for bad in ["panic:", "consistency check failed"] {
                assert!(!log.contains(bad), "{} logged {bad:?}", component.name());
            }
            // It is no failure if a component has to be killed here. A stopping API server waits for its watchers, and
            // that wait can last as long as the server's longest request timeout.
            component.stop(Duration::from_secs(20)).await;
        }
        for adapter in &self.adapters {
            assert!(!adapter.stop(Duration::from_secs(15)).await, "{} had to be killed", adapter.name());
            let end = adapter.end().unwrap();
            assert!(end.success(), "{}: {end}; {}", adapter.name(), adapter.log_end());
        }
        let killed = self.cluster.stop().await;
        assert!(killed.is_empty(), "had to be killed: {killed:?}");
    }
}

/// Starts an adapter with these flags.
pub fn adapter(dir: &TempDir, cluster: &Cluster, name: &str, client_port: u16, mut flags: Vec<String>) -> Adapter {
    // Use the interval that kubeadm sets for etcd. With it, the API server's watch caches get regular progress
    // notifications, even for resources that do not change.
    flags.insert(0, "--watch-progress-notify-interval=5s".to_owned());
    let adapter = Adapter::prepare(AdapterOptions {
        name: name.to_owned(),
        home: dir.path().join(name),
        store: None,
        client_port,
        journal: cluster.endpoints(),
        program: None,
        flags,
    });
    let adapter = adapter.unwrap();
    adapter.start().unwrap();
    adapter
}

fn spare_port(cluster: &Cluster, number: usize) -> u16 {
    cluster.adapter_port(number, 3)
}
