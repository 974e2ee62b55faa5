//! Runs Kubernetes' own control plane on this machine: API servers, a scheduler and a controller
//! manager. A test chooses the storage of the API servers, such as adapters or etcd. This module
//! also runs the driver: the Go program in `chaos/peers/kubernetes`, which sends requests to the
//! API servers and checks the responses.
//!
//! This module owns the private keys, ports, logs and processes of these components, and kills each
//! process when its handle is dropped. The module uses the storage only through its etcd client
//! endpoints.

mod component;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rcgen::KeyPair;

pub use component::Component;

use crate::{CertificateFiles, Ports, certificate_files, issue};

/// The token of a user who may do everything.
pub const TOKEN: &str = "operator";
/// The lifetime of Kubernetes events. It is short, so that events expire during a test.
const EVENT_TTL: Duration = Duration::from_secs(20);

/// The binaries of Kubernetes.
#[derive(Debug, Clone)]
pub struct Programs {
    /// The directory with kube-apiserver, kube-scheduler, kube-controller-manager and kubectl.
    components: PathBuf,
    /// The binary of the driver. Prebuilt programs come without it.
    client: Option<PathBuf>,
}

impl Programs {
    /// Builds the binaries if they do not exist yet. Fails if Go is not installed.
    pub fn built(repository: &Path) -> anyhow::Result<Programs> {
        let script = repository.join("chaos/peers/kubernetes/build");
        let built = Command::new(&script)
            .stderr(std::process::Stdio::inherit())
            .output()
            .with_context(|| format!("cannot run {}", script.display()))?;
        ensure!(
            built.status.success(),
            "{} cannot build Kubernetes here",
            script.display()
        );
        let text = String::from_utf8_lossy(&built.stdout);
        let mut lines = text.lines().map(PathBuf::from);
        match (lines.next(), lines.next()) {
            (Some(components), Some(client)) => Ok(Programs {
                components,
                client: Some(client),
            }),
            _ => bail!(
                "{} did not print the directories of the binaries",
                script.display()
            ),
        }
    }

    /// Installs conda-forge's binaries if they do not exist yet. `None` if that is not possible on
    /// this machine.
    pub fn prebuilt(repository: &Path) -> anyhow::Result<Option<Programs>> {
        let script = repository.join(".ci/peers/conda");
        let found = Command::new(&script)
            .arg("kube-apiserver")
            .stderr(std::process::Stdio::inherit())
            .output();
        let found = found.with_context(|| format!("cannot run {}", script.display()))?;
        let server = PathBuf::from(String::from_utf8_lossy(&found.stdout).trim());
        Ok(server.parent().map(|components| Programs {
            components: components.to_owned(),
            client: None,
        }))
    }
}

/// The storage of an API server.
#[derive(Debug, Clone)]
pub struct Storage {
    /// In the format of `--etcd-servers`.
    pub endpoints: Vec<String>,
    /// The client certificate, and the authority to trust.
    pub certificate_files: Option<CertificateFiles>,
}

impl Storage {
    /// Storage with one plaintext endpoint.
    pub fn at(endpoint: impl ToString) -> Storage {
        Storage {
            endpoints: vec![format!("http://{}", endpoint.to_string())],
            certificate_files: None,
        }
    }
}

/// Intervals of an API server's maintenance tasks.
#[derive(Debug, Clone)]
pub struct Intervals {
    /// The time between two compactions.
    pub compaction: Duration,
    /// How often the API server compares each watch cache with the storage. The server exits if it
    /// finds a difference.
    pub comparison: Duration,
}

impl Default for Intervals {
    /// Much shorter than in production, so that each task runs several times in a test of a few
    /// minutes.
    fn default() -> Self {
        Intervals {
            compaction: Duration::from_secs(30),
            comparison: Duration::from_secs(4),
        }
    }
}

/// The control plane of one cluster: files and ports that its components share.
#[derive(Debug)]
pub struct ControlPlane {
    programs: Programs,
    dir: PathBuf,
    ports: Ports,
    /// The last field, so that the directory is removed after everything else is dropped.
    temporary: Option<tempfile::TempDir>,
}

impl ControlPlane {
    /// Creates keys, certificates and ports. Starts nothing.
    pub fn prepare(programs: Programs) -> anyhow::Result<ControlPlane> {
        let temporary = tempfile::Builder::new()
            .prefix("journal-kubernetes-")
            .tempdir()?;
        let dir = temporary.path().canonicalize()?;
        issue(&dir, &["apiserver"])?;
        let accounts = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        std::fs::write(dir.join("accounts.key"), accounts.serialize_pem())?;
        std::fs::write(dir.join("accounts.pub"), accounts.public_key_pem())?;
        // A fixed token is safe, because only this control plane's processes accept it, and they
        // listen only on the loopback address.
        std::fs::write(
            dir.join("tokens.csv"),
            format!("{TOKEN},operator,1,\"system:masters\"\n"),
        )?;
        Ok(ControlPlane {
            programs,
            dir,
            ports: Ports::claim()?,
            temporary: Some(temporary),
        })
    }

    /// Gives the components that start from now on this text as their `/etc/hosts`, as a pod's
    /// `hostAliases` do. Each then runs in a mount namespace of its own, which needs root.
    pub fn set_hosts(&self, text: &str) -> std::io::Result<()> {
        std::fs::write(self.dir.join("hosts"), text)
    }

    /// Starts API server `number`, counted from 0. It is not ready yet when this returns.
    pub fn api_server(
        &self,
        number: usize,
        storage: &Storage,
        intervals: &Intervals,
    ) -> anyhow::Result<Component> {
        self.api_server_with(number, storage, intervals, &[])
    }

    /// Like `api_server`, with more flags.
    pub fn api_server_with(
        &self,
        number: usize,
        storage: &Storage,
        intervals: &Intervals,
        more: &[String],
    ) -> anyhow::Result<Component> {
        let name = format!("apiserver-{number}");
        let port = self.ports.of(number, 0);
        let file = |name: &str| self.dir.join(name).display().to_string();
        let serving = certificate_files(&self.dir, "apiserver");
        let mut flags = vec![
            format!("--etcd-servers={}", storage.endpoints.join(",")),
            format!(
                "--etcd-compaction-interval={}s",
                intervals.compaction.as_secs()
            ),
            format!("--event-ttl={}s", EVENT_TTL.as_secs()),
            "--storage-media-type=application/vnd.kubernetes.protobuf".into(),
            "--bind-address=127.0.0.1".into(),
            format!("--secure-port={port}"),
            // Kubernetes refuses to advertise a loopback address, so advertise an address that
            // belongs to no machine (192.0.2.0/24 is reserved for documentation). The other
            // components connect to 127.0.0.1 all the same.
            format!("--advertise-address=192.0.2.{}", number + 1),
            format!("--tls-cert-file={}", serving.cert.display()),
            format!("--tls-private-key-file={}", serving.key.display()),
            "--service-cluster-ip-range=10.0.0.0/16".into(),
            "--authorization-mode=RBAC".into(),
            format!("--token-auth-file={}", file("tokens.csv")),
            "--service-account-issuer=https://kubernetes.default.svc".into(),
            format!("--service-account-key-file={}", file("accounts.pub")),
            format!(
                "--service-account-signing-key-file={}",
                file("accounts.key")
            ),
            "--disable-admission-plugins=ServiceAccount".into(),
        ];
        if let Some(certificate_files) = &storage.certificate_files {
            flags.push(format!("--etcd-cafile={}", certificate_files.ca.display()));
            flags.push(format!(
                "--etcd-certfile={}",
                certificate_files.cert.display()
            ));
            flags.push(format!(
                "--etcd-keyfile={}",
                certificate_files.key.display()
            ));
        }
        flags.extend_from_slice(more);
        let mut command = self.command("kube-apiserver", &flags);
        command
            .env("KUBE_WATCHCACHE_CONSISTENCY_CHECKER", "true")
            .env(
                "WATCHCACHE_CONSISTENCY_PERIOD",
                format!("{}ms", intervals.comparison.as_millis()),
            );
        Component::start(name, Some(port), command, &self.dir)
    }

    /// Starts a scheduler that uses this API server.
    pub fn scheduler(&self, server: &Component) -> anyhow::Result<Component> {
        self.scheduler_with(server, &[])
    }

    /// Like `scheduler`, with more flags.
    pub fn scheduler_with(&self, server: &Component, more: &[&str]) -> anyhow::Result<Component> {
        let mut flags = self.client_flags(server)?;
        flags.extend(more.iter().map(|flag| flag.to_string()));
        Component::start(
            "scheduler".into(),
            None,
            self.command("kube-scheduler", &flags),
            &self.dir,
        )
    }

    /// Starts a controller manager that uses this API server.
    pub fn controller_manager(&self, server: &Component) -> anyhow::Result<Component> {
        self.controller_manager_with(server, &[])
    }

    /// Like `controller_manager`, with more flags.
    pub fn controller_manager_with(
        &self,
        server: &Component,
        more: &[&str],
    ) -> anyhow::Result<Component> {
        let mut flags = self.client_flags(server)?;
        flags.extend(more.iter().map(|flag| flag.to_string()));
        flags.push(format!(
            "--service-account-private-key-file={}",
            self.dir.join("accounts.key").display()
        ));
        flags.push(format!(
            "--root-ca-file={}",
            certificate_files(&self.dir, "apiserver").ca.display()
        ));
        let command = self.command("kube-controller-manager", &flags);
        Component::start("controller-manager".into(), None, command, &self.dir)
    }

    /// Starts KWOK, which acts as the kubelet of every node. `program` is the path that
    /// `chaos/peers/kwok/build` prints.
    pub fn kwok(&self, server: &Component, program: &Path) -> anyhow::Result<Component> {
        let mut command = Command::new(program);
        command.arg("--kubeconfig").arg(self.kubeconfig(server)?);
        command.arg("--config");
        command.arg(program.with_file_name("stages.yaml"));
        command.args([
            "--manage-all-nodes",
            // A kubelet's lease has this duration, and is renewed after a quarter of it.
            "--node-lease-duration-seconds=40",
            "--cidr=10.128.0.0/9",
            "--v=WARN",
        ]);
        // With this `HOME`, KWOK does not read the user's configuration.
        command.env("HOME", &self.dir);
        Component::start("kwok".into(), None, command, &self.dir)
    }

    /// The file with the certificate of the authority that clients of the API servers must trust.
    pub fn authority(&self) -> PathBuf {
        certificate_files(&self.dir, "apiserver").ca
    }

    /// The file to which the components of this name append their output.
    pub fn log(&self, name: &str) -> PathBuf {
        component::log(&self.dir, name)
    }

    /// Runs kubectl against this API server, and returns its output.
    pub fn kubectl(&self, server: &Component, args: &[&str]) -> anyhow::Result<String> {
        let output = self.kubectl_command(server, args)?.output();
        let output = output.context("cannot run kubectl")?;
        ensure!(
            output.status.success(),
            "kubectl {args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Starts kubectl in the background. Its output is appended to the log of this name.
    pub fn start_kubectl(
        &self,
        server: &Component,
        name: &str,
        args: &[&str],
    ) -> anyhow::Result<Component> {
        let command = self.kubectl_command(server, args)?;
        Component::start(name.into(), None, command, &self.dir)
    }

    /// A command line of kubectl for this API server.
    pub fn kubectl_command(&self, server: &Component, args: &[&str]) -> anyhow::Result<Command> {
        let flags = [
            format!("--server={}", server.url()?),
            format!(
                "--certificate-authority={}",
                certificate_files(&self.dir, "apiserver").ca.display()
            ),
            format!("--token={TOKEN}"),
        ];
        // With this `HOME`, kubectl does not read the user's configuration, and leaves no cache
        // behind.
        let mut command = self.command("kubectl", &flags);
        command
            .args(args)
            .env("HOME", &self.dir)
            .env_remove("KUBECONFIG");
        Ok(command)
    }

    /// Starts the driver with a subcommand and its arguments. The driver exits by itself.
    pub fn driver(
        &self,
        servers: &[&Component],
        subcommand: &str,
        args: &[&str],
    ) -> anyhow::Result<Driver> {
        let mut command = Command::new(
            self.programs
                .client
                .as_ref()
                .context("prebuilt programs have no driver")?,
        );
        let urls: anyhow::Result<Vec<_>> = servers.iter().map(|server| server.url()).collect();
        command
            .arg(subcommand)
            .arg(format!("--servers={}", urls?.join(",")))
            .arg(format!(
                "--ca={}",
                certificate_files(&self.dir, "apiserver").ca.display()
            ))
            .arg(format!("--token={TOKEN}"))
            .args(args);
        let name = format!("driver-{subcommand}");
        // Removes the output of an earlier run with the same name.
        let log = component::log(&self.dir, &name);
        std::fs::write(&log, "").with_context(|| format!("cannot write {}", log.display()))?;
        Ok(Driver {
            component: Component::start(name, None, command, &self.dir)?,
        })
    }

    /// Runs the driver until it exits, and returns its output.
    pub async fn drive(
        &self,
        servers: &[&Component],
        subcommand: &str,
        args: &[&str],
    ) -> anyhow::Result<String> {
        self.driver(servers, subcommand, args)?.finish().await
    }

    /// Waits until a server is ready. Returns the time since its process was started.
    pub async fn ready(&self, server: &Component) -> anyhow::Result<Duration> {
        let servers = [server];
        let ready = self.drive(&servers, "ready", &["--within=90s"]);
        tokio::select! {
            biased;
            status = server.wait_end() => bail!("the server exited during startup ({status}); {}", server.log_end()),
            ready = ready => ready.with_context(|| server.log_end())?,
        };
        Ok(server.since_start())
    }

    fn command(&self, program: &str, flags: &[String]) -> Command {
        let program = self.programs.components.join(program);
        let mut command = Command::new(&program);
        if self.dir.join("hosts").exists() {
            command = Command::new("unshare");
            command
                .args([
                    "--mount",
                    "sh",
                    "-c",
                    r#"mount --bind hosts /etc/hosts && exec "$0" "$@""#,
                ])
                .arg(program);
        }
        command.args(flags).current_dir(&self.dir);
        command
    }

    /// Returns the file with which a client reaches this API server.
    fn kubeconfig(&self, server: &Component) -> anyhow::Result<PathBuf> {
        let authority = certificate_files(&self.dir, "apiserver").ca;
        let text = serde_json::json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "here",
            "clusters": [{"name": "here", "cluster": {
                "server": server.url()?, "certificate-authority": authority,
            }}],
            "users": [{"name": "operator", "user": {"token": TOKEN}}],
            "contexts": [{"name": "here", "context": {"cluster": "here", "user": "operator"}}],
        });
        let file = self.dir.join(format!("{}.kubeconfig", server.name()));
        // An unchanged file is left alone, because a component that is starting may be reading it.
        let text = text.to_string();
        if !std::fs::read_to_string(&file).is_ok_and(|old| old == text) {
            std::fs::write(&file, text)?;
        }
        Ok(file)
    }

    fn client_flags(&self, server: &Component) -> anyhow::Result<Vec<String>> {
        let file = self.kubeconfig(server)?;
        let file = file.display();
        Ok(vec![
            format!("--kubeconfig={file}"),
            format!("--authentication-kubeconfig={file}"),
            format!("--authorization-kubeconfig={file}"),
            // The scheduler and the controller manager receive no requests, so they need not
            // listen.
            "--secure-port=0".into(),
        ])
    }
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        // Keeps the directory of a failed test, because its files explain the failure.
        if let Some(temporary) = self.temporary.take_if(|_| std::thread::panicking()) {
            eprintln!(
                "the control plane's directory is kept: {}",
                temporary.keep().display()
            );
        }
    }
}

/// A running driver.
#[derive(Debug)]
pub struct Driver {
    component: Component,
}

impl Driver {
    /// Waits until the driver has printed a line that begins with `line`.
    pub async fn wait_for(&self, line: &str) -> anyhow::Result<()> {
        let has_printed = || {
            self.component
                .log()
                .lines()
                .any(|log| log.starts_with(line))
        };
        let waited = crate::eventually(line, async || {
            has_printed() || self.component.end().is_some()
        })
        .await;
        ensure!(
            waited.is_ok() && has_printed(),
            "the driver did not print {line:?}: {}",
            self.component.log()
        );
        Ok(())
    }

    /// Waits for the driver to exit, and returns its output. The driver enforces its own time
    /// limit.
    pub async fn finish(self) -> anyhow::Result<String> {
        let status: ExitStatus = self.component.wait_end().await;
        let log = self.component.log();
        ensure!(
            status.success(),
            "{} ended with {status}:\n{log}",
            self.component.name()
        );
        Ok(log)
    }
}
