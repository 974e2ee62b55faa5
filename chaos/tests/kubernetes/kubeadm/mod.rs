//! Follows `docs/operations/kubeadm.md` with the real kubeadm.
//!
//! Commands, configuration, units and manifests are read from the docs, so a page that is wrong fails a test. There is
//! no systemd and no container runtime. Instead, the script `systemctl` in this directory runs units as plain
//! processes, and `chaos/peers/kubernetes/kubelet.go` does the same for static pods.

mod machines;

use local_cluster::kubernetes::Programs;
use local_cluster::{etcd, sibling_program};

use crate::support::repository;
use machines::{Machine, Machines, Page};

/// Skips the preflight checks that these machines cannot pass. `ExternalEtcdVersion` stays enabled, because the
/// adapters must pass that check.
const IGNORED: &str =
    "--ignore-preflight-errors=CRI,ContainerRuntimeVersion,ImagePull,KubeletVersion,SystemVerification";
const READ: &str = "get configmap kept --output jsonpath={.data.by}";

#[test]
#[ignore = "make test-kubernetes"]
fn kubeadm_makes_and_upgrades_a_cluster_on_adapters() {
    let site = Site::start();
    let Site { machines, page, .. } = &site;
    let [first, second, _] = machines.all() else { panic!("there are not three machines") };
    site.create_journal();
    site.make_certificates(first, second);
    for machine in [first, second] {
        site.install_adapter(machine);
        machine.run(&page.code("enable --now etcd-adapter\n"));
    }

    // Declare an older Kubernetes version, so that `kubeadm upgrade` below has something to do. The same binaries run
    // before and after the upgrade.
    first.write("kubeadm.yaml", &(page.code("kind: ClusterConfiguration") + "kubernetesVersion: v1.36.2"));
    let output = kubeadm(first, &page.code("kubeadm init --config"));
    let join =
        output.split("\n\n").find(|text| text.contains("--certificate-key")).expect("kubeadm prints a join command");
    kubeadm(second, join);
    first.run("kubectl create configmap kept --from-literal=by=cp1");
    assert_eq!(second.run(&format!("kubectl --server https://10.0.0.12:6443 {READ}")), "cp1");

    for machine in [first, second] {
        machine.run(&page.code("systemctl disable --now etcd-adapter journal-server"));
        machine.write("/etc/kubernetes/manifests/journal-server.yaml", &document("journal-server.pod.yaml"));
        let manifest = with_addresses(&document("etcd-adapter.pod.yaml"), machine);
        let file = "/etc/kubernetes/manifests/etcd-adapter.yaml";
        machine.write(file, &manifest);
        // The manifest in the docs says `--name=cp1`. On the second machine, the adapter must exit with status 3,
        // because the first machine's adapter already uses that name. Check this, and then correct the name.
        if machine.name != "cp1" {
            machine.wait_for("grep 'etcd-adapter-cp2 ended: exit status 3' /var/log/kubelet.log");
            first.run("curl http://127.0.0.1:2381/readyz");
            machine.write(file, &manifest.replace("--name=cp1", "--name=cp2"));
        }
        machine.run(&page.code("curl http://127.0.0.1:7401/readyz"));
    }

    let plan = kubeadm(first, "kubeadm upgrade plan");
    assert!(plan.contains("\nkube-apiserver ") && !plan.contains("\netcd "), "{plan}");
    kubeadm(first, "kubeadm upgrade apply --yes v1.36.3");
    kubeadm(second, "kubeadm upgrade node");
    assert_eq!(second.run(&format!("kubectl --server https://10.0.0.12:6443 {READ}")), "cp1");

    let renewed = first.run("kubeadm certs renew all");
    assert!(renewed.contains("serving the Kubernetes API renewed") && !renewed.contains("access etcd"), "{renewed}");
    first.run(&page.code("rm etcd/server.*"));
    first.wait_for(
        "cd /etc/kubernetes/pki/etcd
         openssl s_client -connect 127.0.0.1:2379 -cert peer.crt -key peer.key </dev/null >/run/shown
         test \"$(openssl x509 -serial -noout -in /run/shown)\" = \"$(openssl x509 -serial -noout -in server.crt)\"",
    );
    assert_eq!(first.run(&format!("kubectl --server https://10.0.0.11:6443 {READ}")), "cp1");
}

#[test]
#[ignore = "make test-kubernetes"]
fn a_kubeadm_cluster_moves_from_etcd_to_an_adapter() {
    let site = Site::start();
    let Site { machines, page, authority } = &site;
    let first = &machines.all()[0];
    kubeadm(first, "kubeadm init --kubernetes-version v1.36.2");
    first.run("kubectl create configmap kept --from-literal=by=etcd");
    let certificates = page.code("useradd --system --no-create-home etcd-adapter");
    first.run(&certificates[certificates.find("useradd").unwrap()..]);
    site.install_adapter(first);

    first.run(&page.code("kube-apiserver.yaml /etc/kubernetes/"));
    let save = page.code("etcdctl snapshot save move.db");
    let before = first.run(&save);
    first.run(&page.code("etcd.yaml /etc/kubernetes/"));
    let import = Page::read("backup.md").code("etcd-adapter import").replace("move.db", "/run/move.db");
    first.run(&format!(
        "cd {authority}; {} --journal-ca-file=ca.pem --journal-cert-file=ops-admin.pem --journal-key-file=ops-admin.key",
        import.trim()
    ));
    first.run(&page.code("enable --now etcd-adapter"));
    let after = first.wait_for(&save.replace("etcdctl snapshot save move.db", ""));
    assert_eq!(after.lines().last(), before.lines().last(), "the hash has changed");
    first.run(&page.code("mv /etc/kubernetes/kube-apiserver.yaml"));
    assert_eq!(first.wait_for(&format!("kubectl {READ}")), "etcd");

    let external = page.code("kind: ClusterConfiguration");
    let external = external.lines().skip_while(|line| line.trim() != "external:");
    first.write("external", &external.map(|line| format!("    {line}\n")).collect::<String>());
    first.write("edit", "#!/bin/sh\nsed -i -e '/dataDir:/d' -e '/ local:/ {r /run/external' -e 'd}' \"$1\"");
    first.run(&format!("chmod +x edit; export KUBE_EDITOR=/run/edit; {}", page.code("edit configmap kubeadm-config")));
    kubeadm(first, "kubeadm upgrade apply --yes v1.36.3");
    first.run("! ls /etc/kubernetes/manifests/etcd.yaml");
    assert_eq!(first.wait_for(&format!("kubectl {READ}")), "etcd");
}

/// Runs a kubeadm command, with a flag to skip the preflight checks that these machines cannot pass.
fn kubeadm(machine: &Machine, command: &str) -> String {
    machine.run(&format!("{} {IGNORED}", command.trim().replace("\\\n", " ")))
}

/// Returns a unit or manifest with its addresses replaced by those of this machine.
fn with_addresses(text: &str, machine: &Machine) -> String {
    text.replace("urls=https://10.0.0.11", &format!("urls=https://{}", machine.address))
}

/// A unit or manifest from the `deploy` folder of the program that it is named for.
fn document(name: &str) -> String {
    let (program, _) = name.split_once('.').unwrap();
    std::fs::read_to_string(repository().join(program).join("deploy").join(name)).unwrap()
}

/// Three machines with journal nodes, set up as `install.md` describes.
struct Site {
    machines: Machines,
    page: Page,
    /// The folder of the certificates for the journal.
    authority: String,
}

impl Site {
    fn start() -> Site {
        let ours = ["journal-server", "journal", "etcd-adapter"].map(|name| sibling_program(name).unwrap());
        let etcds = [etcd::program(repository()), etcd::etcdctl(repository())];
        let etcds = etcds.map(|program| program.unwrap().expect("etcd can be built if Kubernetes can"));
        let kubernetes = Programs::built(repository()).unwrap().all().unwrap();
        let machines = Machines::start(3, &[&ours[..], &etcds, &kubernetes].concat());
        let authority = machines.dir().join("authority").display().to_string();
        let site = Site { machines, page: Page::read("kubeadm.md"), authority };
        site.start_journal();
        site
    }

    fn start_journal(&self) {
        let Site { machines, authority, .. } = self;
        let (install, tls) = (Page::read("install.md"), Page::read("tls.md"));
        let certificates = tls.code("openssl req -x509") + "certificate adapter-cp2";
        machines.all()[0].run(&format!("mkdir {authority}\ncd {authority}\n{certificates}"));
        for (machine, name) in machines.all().iter().zip(["a", "b", "c"]) {
            machine.run(&install.code("useradd --system --no-create-home journal"));
            machine.run(&format!("cp {authority}/ca.pem {authority}/node-{name}.* /etc/journal/tls"));
            machine.run(&install.code("chown journal"));
            machine.write("/etc/journal/rules.toml", &tls.code("[[rule]]"));
            let configuration = install.code("initial-cluster =").replace("node-a", &format!("node-{name}"));
            let configuration = configuration.replace("name = \"a\"", &format!("name = \"{name}\""));
            machine.write("/etc/journal/journal.toml", &configuration);
            machine.write("/etc/systemd/system/journal-server.service", &document("journal-server.service"));
            machine.run(&install.code("enable --now journal-server"));
        }
        machines.all()[0].run("curl http://127.0.0.1:7401/readyz");
    }

    fn create_journal(&self) {
        let install = Page::read("install.md");
        let commands = install.code("export JOURNAL_ENDPOINTS") + &install.code("journal create kubernetes");
        self.machines.all()[0].run(&format!("cd {}\n{commands}", self.authority));
    }

    /// Creates the certificates of the API servers and the adapters.
    fn make_certificates(&self, first: &Machine, second: &Machine) {
        first.run(&self.page.code("kubeadm init phase certs etcd-ca"));
        let archive = self.machines.dir().join("copied.tar").display().to_string();
        let copied = "etcd/ca.crt etcd/ca.key apiserver-etcd-client.crt apiserver-etcd-client.key";
        first.run(&format!("tar -C /etc/kubernetes/pki -cf {archive} {copied}"));
        second.run(&format!("mkdir -p /etc/kubernetes/pki; tar -C /etc/kubernetes/pki -xf {archive}"));
        for machine in [first, second] {
            machine.run(&self.page.code("kubeadm init phase certs etcd-server"));
        }
    }

    /// Installs the adapter's certificate for the journal, and its systemd unit. The unit gets the flags from
    /// `kubeadm.md`, and this machine's addresses.
    fn install_adapter(&self, machine: &Machine) {
        let Site { page, authority, .. } = self;
        for (file, installed) in
            [("ca.pem", "journal-ca.crt"), ("NAME.pem", "journal.crt"), ("NAME.key", "journal.key")]
        {
            let file = file.replace("NAME", &format!("adapter-{}", machine.name));
            machine.run(&format!("install -o etcd-adapter -m 400 {authority}/{file} /etc/etcd-adapter/{installed}"));
        }
        let flags = page.code("--listen-client-urls=https");
        let flags: Vec<&str> = flags.split_whitespace().collect();
        let replaced = |line: &&str| flags.iter().any(|flag| flag.split('=').next() == line.trim().split('=').next());
        let unit = with_addresses(&document("etcd-adapter.service"), machine);
        let unit: Vec<&str> = unit.lines().filter(|line| !replaced(line)).collect();
        let unit = unit.join("\n").replace("--name=%H", &format!("--name=%H {}", flags.join(" ")));
        machine.write("/etc/systemd/system/etcd-adapter.service", &unit);
    }
}
