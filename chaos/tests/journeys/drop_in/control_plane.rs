//! What the operator has before the first page: three machines on which kubeadm's static pods run
//! stock etcd.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use local_cluster::installed::{DocPage, Machine, RELEASE, Shell, Site};
use local_cluster::members::stock;
use local_cluster::{
    CertificateFiles, Recorder, Running, Server, Workload, peer, repository, skipped,
};

/// The only settings that no page gives. Stock etcd ignores them.
const SHORTER_WAITS: &str =
    r#"[{name: ETCD_SWITCH_AFTER, value: 2s}, {name: ETCD_ARCHIVE_EVERY, value: 1s}]"#;

/// Other people's programs, each with its name on the machines.
pub struct Programs(Vec<(&'static str, PathBuf)>);

impl Programs {
    /// Reports a skipped test if one cannot be installed.
    pub fn install() -> Option<Programs> {
        let stock = stock("3.6")?;
        let etcdctl = peer("etcdctl")?;
        let apiserver = installed(".ci/peers/conda", &["kube-apiserver"])?;
        let prometheus = installed(".ci/peers/prometheus", &[])?;
        let shims = repository().join("chaos/cluster/shim/machine");
        Some(Programs(vec![
            ("etcd", stock.etcd),
            ("etcdutl", stock.etcdutl),
            ("etcdctl", etcdctl),
            ("kubeadm", apiserver.with_file_name("kubeadm")),
            ("kubectl", apiserver.with_file_name("kubectl")),
            ("kubelet", shims.join("kubelet")),
            ("crictl", shims.join("crictl")),
            ("prometheus", prometheus.join("prometheus")),
        ]))
    }
}

/// The path that an installing script prints.
fn installed(script: &str, args: &[&str]) -> Option<PathBuf> {
    let output = Command::new(repository().join(script))
        .args(args)
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    let path = String::from_utf8(output.stdout).unwrap().trim().to_owned();
    if path.is_empty() {
        skipped(&format!("{script} cannot install its program"));
    }
    (!path.is_empty()).then(|| path.into())
}

pub fn page(name: &str) -> DocPage {
    DocPage::read(&format!("{name}.md"))
}

pub struct ControlPlane {
    /// A shell on each machine, which has the script of guides/migrate.md.
    pub hosts: Vec<Shell>,
    /// The members, for clients with the API server's certificate.
    pub servers: Vec<Server>,
    /// The image that kubeadm has chosen.
    pub stock_image: String,
    machines: Vec<Machine>,
    kubelets: Vec<Running>,
}

impl ControlPlane {
    pub async fn start(site: &Site, programs: &Programs) -> ControlPlane {
        ControlPlane::start_after("", site, programs).await
    }

    /// Runs `script` on each machine before anything is installed there.
    pub async fn start_after(script: &str, site: &Site, programs: &Programs) -> ControlPlane {
        let hosts = Default::default();
        let servers = Default::default();
        let machines = Default::default();
        let kubelets = Default::default();
        let stock_image = Default::default();
        let mut cluster = ControlPlane {
            hosts,
            servers,
            stock_image,
            machines,
            kubelets,
        };
        for index in 0..3 {
            let machine = boot(site, index).await;
            machine.shell().run(script).await.unwrap();
            if index == 0 {
                std::fs::create_dir(machine.path("/mnt/programs")).unwrap();
                for (name, file) in &programs.0 {
                    machine
                        .copy_in(file, &format!("/mnt/programs/{name}"))
                        .unwrap();
                }
            }
            let (host, server) = cluster.install(&machine).await;
            cluster.kubelets.push(host.spawn("exec kubelet").unwrap());
            cluster.hosts.push(host);
            cluster.servers.push(server);
            cluster.machines.push(machine);
        }
        for host in &cluster.hosts {
            host.until("curl -fsS http://127.0.0.1:2381/readyz")
                .await
                .unwrap();
        }
        cluster
    }

    /// Gives a machine its certificates, its manifest and the images.
    async fn install(&mut self, machine: &Machine) -> (Shell, Server) {
        machine.shell().run(&kubeadm(machine)).await.unwrap();
        let manifest =
            std::fs::read_to_string(machine.path("/etc/kubernetes/manifests/etcd.yaml")).unwrap();
        self.stock_image = manifest
            .lines()
            .find_map(|line| line.trim().strip_prefix("image: "))
            .unwrap()
            .to_owned();
        machine
            .shell()
            .run(&images(&self.stock_image))
            .await
            .unwrap();
        let [ca, cert, key] = [
            "etcd/ca.crt",
            "apiserver-etcd-client.crt",
            "apiserver-etcd-client.key",
        ]
        .map(|file| machine.path(&format!("/etc/kubernetes/pki/{file}")));
        let host = machine.shell();
        let install = page("guides/migrate").block("1. Install the script", "install ");
        let install = install.replace("/path/to/kube-journal-0.1.0-linux-amd64", RELEASE);
        host.run(&install).await.unwrap();
        let server = machine.server("etcd", CertificateFiles { ca, cert, key });
        (host, server)
    }

    /// Ends a machine and its disk for good.
    pub fn destroy(&self, index: usize) {
        self.assert_no_container_failed();
        self.machines[index].destroy();
    }

    /// Boots an empty machine in the place of a destroyed one. Its manifest has our image, as
    /// kubeadm's configuration demands by now, and waits in `/etc/kubernetes`.
    pub async fn renew(&mut self, site: &Site, index: usize) {
        let machine = boot(site, index).await;
        let (host, server) = self.install(&machine).await;
        let tool = format!("ln -s {RELEASE}/drop-in/etcd /usr/local/bin");
        host.run(&tool).await.unwrap();
        let ours = "sed -i 's|image: .*|image: REGISTRY/etcd:3.6.18-0.1.0|' /etc/kubernetes/manifests/etcd.yaml";
        host.run(ours).await.unwrap();
        host.run(&page("guides/members").block("Replace a member", "while pgrep"))
            .await
            .unwrap();
        self.kubelets[index] = host.spawn("exec kubelet").unwrap();
        (self.hosts[index], self.servers[index], self.machines[index]) = (host, server, machine);
    }

    /// Runs a script on one machine after the other.
    pub async fn on_all(&self, script: &str) {
        for host in &self.hosts {
            host.run(script).await.unwrap();
        }
    }

    /// Starts clients, and waits for a write through each member.
    pub async fn record(&self) -> Recorder {
        ControlPlane::record_through(&self.servers).await
    }

    pub async fn record_through(servers: &[Server]) -> Recorder {
        // Few writes, to leave this host's processors to the three machines.
        let workload = Workload {
            pause: Duration::from_millis(100),
            ..Workload::default()
        };
        let recorder = Recorder::start(servers, workload);
        for server in servers {
            recorder.wait_for_write(server).await.unwrap();
        }
        recorder
    }

    /// Fails if a container has exited, has failed a probe too often, or had to be killed.
    pub fn assert_no_container_failed(&self) {
        self.kubelets
            .iter()
            .for_each(|kubelet| assert_eq!(kubelet.printed(), ""));
    }
}

async fn boot(site: &Site, index: usize) -> Machine {
    site.machine(
        &format!("cp{}", index + 1),
        &[&format!("10.0.0.1{}", index + 1)],
    )
    .await
    .unwrap()
}

/// Lets the real kubeadm write etcd's certificates and manifest. The members form their cluster at
/// once instead of joining it, because `kubeadm join` needs an API server.
fn kubeadm(machine: &Machine) -> String {
    let name = machine.name();
    let address = machine.address();
    let cluster = [1, 2, 3]
        .map(|number| format!("cp{number}=https://10.0.0.1{number}:2380"))
        .join(",");
    format!(
        r#"mount --mkdir --bind /mnt/programs /opt/programs
ln -s /opt/programs/{{crictl,etcdctl,etcdutl,kubeadm,kubectl,kubelet,prometheus}} /usr/local/bin
cat >/tmp/kubeadm.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration: {{name: {name}}}
localAPIEndpoint: {{advertiseAddress: {address}}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short)
etcd: {{local: {{extraArgs: [{{name: initial-cluster, value: "{cluster}"}}], extraEnvs: {SHORTER_WAITS}}}}}
END
phase() {{ kubeadm init phase "$@" --config /tmp/kubeadm.yaml; }}
if [ -e ca.key ]; then install -D -t /etc/kubernetes/pki/etcd ca.*; else
    phase certs etcd-ca; cp /etc/kubernetes/pki/etcd/ca.* .
fi
for name in etcd-server etcd-peer etcd-healthcheck-client apiserver-etcd-client; do phase certs $name; done
phase etcd local"#
    )
}

/// Makes the stock image, and ours as its Dockerfile does. The next release has the same programs.
fn images(stock_image: &str) -> String {
    format!(
        "mkdir -p /opt/images/{{{stock_image},REGISTRY/etcd:3.6.18-0.1.0}}
cd /opt/images
ln -s /opt/programs/{{etcd,etcdctl,etcdutl}} {stock_image}
cd REGISTRY
ln -s {RELEASE}/{{bin,drop-in}}/* /opt/programs/{{etcdctl,etcdutl}} etcd:3.6.18-0.1.0
ln -s /opt/programs/etcd etcd:3.6.18-0.1.0/etcd.stock
ln -s etcd:3.6.18-0.1.0 etcd:3.6.18-0.1.1"
    )
}
