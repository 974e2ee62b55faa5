//! Helpers for the Kubernetes tests.

use std::time::Duration;

use local_cluster::kubernetes::{Component, ControlPlane, Programs, Storage};
use local_cluster::{Deployment, Setup, repository};

/// A Kubernetes control plane, and the deployment that it uses.
pub struct Stack {
    pub plane: ControlPlane,
    pub deployment: Deployment,
}

pub fn plane() -> ControlPlane {
    ControlPlane::prepare(Programs::built(repository()).unwrap()).unwrap()
}

/// Adapters with the interval that kubeadm sets for etcd. With it, the API server's watch caches
/// get regular progress notifications, even for resources that do not change.
pub fn adapters(count: usize) -> Setup {
    Deployment::standalone(count).flags(["--watch-progress-notify-interval=5s"])
}

impl Stack {
    /// Runs a command line of kubectl whose words have no spaces, and returns its output.
    pub async fn kubectl(&self, server: &Component, line: &str) -> String {
        let words = line.split(' ').skip(1).map(|word| word.trim_matches('\''));
        let command = self.plane.kubectl_command(server, &Vec::from_iter(words));
        let running = self.deployment.spawn(command.unwrap()).unwrap();
        running.finish().await.unwrap()
    }

    pub async fn start(count: usize) -> Stack {
        Stack::start_under(plane(), adapters(count)).await
    }

    pub async fn start_under(plane: ControlPlane, setup: Setup) -> Stack {
        Stack {
            plane,
            deployment: setup.start().await.unwrap(),
        }
    }

    pub fn storage(&self, number: usize) -> Storage {
        Storage::at(self.deployment[number].endpoint())
    }

    /// Runs the driver (the test client in `chaos/peers/kubernetes`) against these API servers, and
    /// prints its output.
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
        panic!("{error:#}");
    }

    /// Stops the Kubernetes components, then the adapters, then the nodes. Fails if an adapter or a
    /// node has to be killed.
    pub async fn stop(self, components: Vec<Component>) {
        for component in components.into_iter().rev() {
            assert!(
                component.end().is_none(),
                "{} ended unexpectedly; {}",
                component.name(),
                component.log_end()
            );
            let log = component.log();
            for bad in ["panic:", "consistency check failed"] {
                assert!(!log.contains(bad), "{} logged {bad:?}", component.name());
            }
            // It is no failure if a component has to be killed here. A stopping API server waits
            // for its watchers, and that wait can last as long as the server's longest request
            // timeout.
            component.stop(Duration::from_secs(20)).await;
        }
        self.deployment.stop().await.unwrap();
    }
}
