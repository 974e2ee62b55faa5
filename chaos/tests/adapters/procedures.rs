//! Runs the commands of `backup.md` and `lost-majority.md` as they are written, with TLS, access rules and Auth.
//!
//! The commands are the pages' `sh` blocks. The rules and the archiver's flags come from `deploy/`. Only
//! addresses, paths, the id of a closed journal and the wait of a rebuild are replaced. The test itself starts and
//! stops the services.

use std::collections::{BTreeMap, VecDeque};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use local_cluster::{Adapter, Cluster, Deployment, Options, Process, peer, repository, run, sibling_program};

use crate::support::{Etcdctl, TIMEOUT, lose_all_nodes, require_certificates, restart_nodes, wait_until};

/// Limit on the commands of a procedure, including the one that sets up the shell.
const COMMANDS_MAX: usize = 5;
const ROOT: &str = "--user=root:PASSWORD";
const KEYS: &str = "/registry/deployments/";

#[tokio::test]
async fn the_pages_on_backup_and_lost_majority_work_as_written() {
    let dir = tempfile::tempdir().unwrap();
    let rules = dir.path().join("rules.toml");
    // The names in the certificates of this cluster are host names, which have no colons.
    let shipped = read("journal-server/deploy/rules.toml").replace("journal:admin", "ops-admin");
    std::fs::write(&rules, shipped.replace("journal:adapter:", "adapter-").replace("journal:", "")).unwrap();
    let options = Options {
        tls: true,
        extra_clients: ["ops-admin", "adapter-cp1", "archiver", "client"].map(String::from).into(),
        flags: vec![format!("--rules={}", rules.display())],
        ..Options::default()
    };
    let mut deployment = Deployment::separate(0).nodes(options).flags(["--bcrypt-cost=4"]).start().await.unwrap();
    let [first, second, third] = [(); 3].map(|()| deployment.add().unwrap());
    // This adapter stands for the old side of a move.
    let moved = Deployment::ephemeral().flags(["--name=old", "--bcrypt-cost=4"]).prepare().await.unwrap();
    let (cluster, adapters, old) = (deployment.cluster(), [&first, &second, &third], moved[0].clone());
    let certificate = cluster.certificate_files("adapter-cp1").unwrap();
    adapters.iter().chain([&&old]).for_each(|adapter| require_certificates(adapter, &certificate));
    adapters.iter().for_each(|adapter| adapter.set_flags(certificate.journal_flags()));
    let Some(mut operator) = Operator::new(&deployment, dir.path(), &old) else { return };

    moved.start().await.unwrap();
    let ctl = etcdctl(cluster, &old);
    ctl.add_users(Some("PASSWORD"));
    ctl.stdout(&["auth", "enable"]);
    put(cluster, &old, "a").await;
    operator.run("Move a cluster");
    operator.run("Import");
    start(adapters).await;
    let hashes = operator.run("Move a cluster");
    let hashes: Vec<_> = hashes.lines().filter_map(|line| line.split(", ").nth(1)).collect();
    assert!(hashes.len() == 2 && hashes[0] == hashes[1], "{hashes:?}");
    old.kill9();

    let unit = read("etcd-adapter/deploy/etcd-archiver.service");
    let unit = unit.split("ExecStart=/usr/bin/").nth(1).unwrap().split("\n#").next().unwrap();
    let _archiver = operator.spawn(unit, "archiver.log");
    operator.run("Save a snapshot");
    put(cluster, &first, "b").await;
    operator.moment = Instant::now();
    put(cluster, &first, "c").await;
    operator.wait_archived(3).await;
    assert!(operator.run("Archive continuously").contains("kubernetes"));

    let serve = operator.take("Look at an earlier moment");
    let (serving, log) = (operator.spawn(&serve, "serve.log"), dir.path().join("serve.log"));
    wait_until("the moment is served", async || std::fs::read_to_string(&log).unwrap().contains("Serving")).await;
    let then = operator.run("Look at an earlier moment");
    assert!(then.contains(&format!("{KEYS}b")) && !then.contains(&format!("{KEYS}c")), "{then}");
    drop(serving);

    let printed = operator.run("Restore");
    assert!(printed.contains("Not restored: 1 writes beyond the source"), "{printed}");
    all_serve(cluster, adapters, "ab").await;
    let printed = operator.run("Restore");
    all_serve(cluster, adapters, "a").await;
    let closed = printed.split('`').find(|word| word.starts_with("kubernetes.closed-")).unwrap();
    operator.substitutions.push(("kubernetes.closed-3", closed.into()));
    operator.run("Restore");

    let nodes = cluster.nodes();
    restart_nodes(&nodes[..2], |_| ());
    let check = operator.take("If the nodes can come back");
    wait_until("the cluster has no problems", async || is_sound(operator.try_run(&check))).await;

    // The remaining node lacks the last write.
    nodes[2].kill9();
    put(cluster, &second, "d").await;
    nodes[..2].iter().for_each(|node| node.kill9());
    nodes[..2].iter().for_each(|node| node.wipe().unwrap());
    nodes.iter().for_each(|node| node.start().unwrap());
    let printed = operator.run("If their disks are gone for good");
    assert!(printed.contains("no known adapter acknowledged more"), "{printed}");
    all_serve(cluster, adapters, "ad").await;

    nodes.iter().for_each(|node| node.kill9());
    let set_aside = operator.take("If a rebuild is not possible");
    let rescue = operator.take("If a rebuild is not possible");
    assert!(operator.try_run(&rescue).unwrap_err().contains("start new nodes"));
    operator.try_run(&set_aside).unwrap();
    lose_all_nodes(&deployment).await;
    let printed = operator.try_run(&rescue).unwrap();
    assert!(printed.contains("could not be closed") && !printed.contains("could not be asked"), "{printed}");
    all_serve(cluster, adapters, "ad").await;

    put(cluster, &first, "e").await;
    for adapter in adapters {
        adapter.stop().await.unwrap();
    }
    lose_all_nodes(&deployment).await;
    operator.run("If a rebuild is not possible");
    start(adapters).await;
    all_serve(cluster, adapters, "ade").await;

    for adapter in adapters {
        adapter.stop().await.unwrap();
        std::fs::remove_dir_all(adapter.data_dir()).unwrap();
    }
    wait_until("all nodes are current", async || is_sound(operator.try_run(&check))).await;
    cluster.stop().await;
    std::fs::remove_dir_all(nodes[2].dir().with_extension("old")).unwrap();
    operator.try_run(&set_aside).unwrap();
    lose_all_nodes(&deployment).await;
    operator.run("If no store is left, and for other journals");
    start(adapters).await;
    all_serve(cluster, adapters, "ade").await;

    // The archiver was never restarted, and has followed through all of this.
    put(cluster, &first, "f").await;
    operator.wait_archived(4).await;
    assert!(operator.blocks.values().all(VecDeque::is_empty), "not run: {:?}", operator.blocks);
}

/// Whether `journal status --check` has found no problem, apart from the slow disk of a busy machine.
fn is_sound(checked: Result<String, String>) -> bool {
    let Err(printed) = checked else { return true };
    let mut problems = printed.lines().filter(|line| line.starts_with("! ")).peekable();
    problems.peek().is_some() && problems.all(|line| line.starts_with("! disk-slow"))
}

/// Runs the commands of the pages in a shell.
struct Operator {
    /// The blocks that have not run yet, by their headings.
    blocks: BTreeMap<String, VecDeque<String>>,
    /// The command that sets up the shell.
    setup: String,
    substitutions: Vec<(&'static str, String)>,
    /// The value of the variable `MOMENT`.
    moment: Instant,
    dir: PathBuf,
    certificates: PathBuf,
}

impl Operator {
    /// Returns `None` if etcd's tools cannot be built.
    fn new(deployment: &Deployment, dir: &Path, old: &Adapter) -> Option<Operator> {
        let cluster = deployment.cluster();
        for program in ["etcdctl", "etcdutl"] {
            symlink(peer(program)?, dir.join(program)).unwrap();
        }
        for program in ["etcd-adapter", "journal"] {
            symlink(sibling_program(program).unwrap(), dir.join(program)).unwrap();
        }
        let mut blocks = blocks(&(read("docs/operations/backup.md") + &read("docs/operations/lost-majority.md")));
        let setup = blocks.remove("Set up your shell").unwrap().pop_front().unwrap();
        for (heading, blocks) in &blocks {
            let lines = blocks.iter().chain([&setup]).flat_map(|block| block.lines());
            assert!(lines.filter(|line| !line.ends_with('\\')).count() <= COMMANDS_MAX, "{heading}");
        }
        let text = |path: PathBuf| path.display().to_string();
        let mut substitutions = vec![
            ("10.0.2.1:2379", old.endpoint().to_string()),
            ("127.0.0.1:2384", deployment.free_address().to_string()),
            ("127.0.0.1:2399", deployment.free_address().to_string()),
            ("s3://backup/prod", text(dir.join("archive"))),
            ("/var/cache/etcd-archiver", text(dir.into())),
            ("/etc/etcd-archiver/ca.crt", "ca.pem".into()),
            ("/etc/etcd-archiver/tls.crt", "archiver.pem".into()),
            ("/etc/etcd-archiver/tls.key", "archiver.key".into()),
            ("/var/lib/journal", text(cluster.node(2).dir())),
            ("/run/etcd-adapter", text(deployment[0].data_dir())),
            ("--fence true", "--fence true --wait 0s".into()),
            ("pki/admin/ca.crt", "ca.pem".into()),
            ("pki/admin/tls.crt", "ops-admin.pem".into()),
            ("pki/admin/tls.key", "ops-admin.key".into()),
            ("etcd-ca.crt", "ca.pem".into()),
            ("etcd-client.crt", "client.pem".into()),
            ("etcd-client.key", "client.key".into()),
        ];
        substitutions.extend(["10.0.0.1:7400", "10.0.0.2:7400", "10.0.0.3:7400"].into_iter().zip(cluster.endpoints()));
        let endpoints = deployment.endpoints();
        substitutions.extend(["10.0.0.11:2379", "10.0.0.12:2379", "10.0.0.13:2379"].into_iter().zip(endpoints));
        let certificates = cluster.certificate_files("client").unwrap().ca.parent().unwrap().into();
        Some(Operator { blocks, setup, substitutions, moment: Instant::now(), dir: dir.into(), certificates })
    }

    /// The next block below this heading.
    fn take(&mut self, heading: &str) -> String {
        self.blocks.get_mut(heading).and_then(VecDeque::pop_front).unwrap_or_else(|| panic!("no block in {heading}"))
    }

    /// Runs the next block below this heading, and returns its output.
    fn run(&mut self, heading: &str) -> String {
        let block = self.take(heading);
        self.try_run(&block).unwrap_or_else(|printed| panic!("{block}\n{printed}"))
    }

    fn try_run(&self, block: &str) -> Result<String, String> {
        let printed = run(&mut self.shell(&format!("{}{block}", self.setup)));
        println!("$ {block}{}", printed.as_ref().unwrap_or_else(|printed| printed));
        printed
    }

    /// Starts a service, which does not have the administrator's variables.
    fn spawn(&self, command: &str, log: &str) -> Process {
        Process::spawn(self.shell(&format!("exec {command}")), &self.dir.join(log)).unwrap()
    }

    fn shell(&self, script: &str) -> Command {
        let script = self.substitutions.iter().fold(script.to_owned(), |script, (from, to)| script.replace(from, to));
        let path = format!("{}:{}", self.dir.display(), std::env::var("PATH").unwrap());
        let moment = std::time::SystemTime::now() - self.moment.elapsed();
        let moment_ms = moment.duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as u64;
        let moment = format!("{}.{:03}", etcd_recovery::archive::moment::time(moment_ms), moment_ms % 1000);
        let mut shell = Command::new("sh");
        shell.args(["-ec", &script]).current_dir(&self.certificates).env("PATH", path).env("MOMENT", moment);
        // etcdctl allows 2 s for its connection and login, which a busy machine exceeds.
        shell.env("ETCDCTL_DIAL_TIMEOUT", "60s");
        shell
    }

    /// Waits until the newest moment in the archive has this number of keys.
    async fn wait_archived(&self, keys: usize) {
        let newest = "etcd-adapter restore --from s3://backup/prod --file unused --dry-run\n";
        let has_keys = |printed: String| printed.contains(&format!(" {keys} keys"));
        // The unit's archiver may take 30 s to find a replacement, and 30 s more to write its entries.
        let began = Instant::now();
        while !self.try_run(newest).is_ok_and(has_keys) {
            let log = std::fs::read_to_string(self.dir.join("archiver.log")).unwrap();
            assert!(began.elapsed() < 3 * TIMEOUT, "the archive lacks keys: {log}");
            tokio::time::sleep(TIMEOUT / 30).await;
        }
    }
}

/// The `sh` blocks of a page, by their headings.
fn blocks(page: &str) -> BTreeMap<String, VecDeque<String>> {
    let mut blocks = BTreeMap::new();
    for section in page.split("\n## ") {
        let unindented = |block: &str| block.trim().lines().map(|line| format!("{}\n", line.trim())).collect();
        let found = section.split("```sh").skip(1).map(|rest| unindented(rest.split("```").next().unwrap()));
        blocks.insert(section.lines().next().unwrap().to_owned(), found.collect());
    }
    blocks
}

fn read(path: &str) -> String {
    std::fs::read_to_string(repository().join(path)).unwrap()
}

async fn start(adapters: [&Adapter; 3]) {
    adapters.iter().for_each(|adapter| adapter.start().unwrap());
    for adapter in adapters {
        adapter.wait_ready().await.unwrap();
    }
}

fn etcdctl(cluster: &Cluster, adapter: &Adapter) -> Etcdctl {
    let ctl = Etcdctl::at(format!("https://{}", adapter.endpoint())).unwrap();
    ctl.with_certificate(cluster.certificate_files("client").unwrap())
}

async fn put(cluster: &Cluster, adapter: &Adapter, key: &str) {
    let (ctl, key) = (etcdctl(cluster, adapter), format!("{KEYS}{key}"));
    wait_until("a put succeeds", async || ctl.outcome(&["put", &key, "x", ROOT], "").status.success()).await;
}

/// Waits until all adapters have exactly the keys that these letters name.
async fn all_serve(cluster: &Cluster, adapters: [&Adapter; 3], letters: &str) {
    for adapter in adapters {
        let ctl = etcdctl(cluster, adapter);
        let serves = async || {
            let listed = ctl.outcome(&["get", "--prefix", KEYS, "--keys-only", ROOT], "").stdout;
            String::from_utf8(listed).unwrap().replace(KEYS, "").replace('\n', "") == letters
        };
        wait_until(&format!("{} has the keys {letters}", adapter.name()), serves).await;
    }
}
