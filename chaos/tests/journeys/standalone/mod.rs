//! The journey of a standalone cluster. Three machines each run a node and an adapter. A fourth has
//! the archiver, and is the operator's own.
//!
//! The test replaces only the examples in the pages' commands (names, addresses, the bucket), and
//! shortens waits. A [`Recorder`] with the API servers' certificate stands for the API servers. To
//! add a step, give [`Journey`] a method that leaves a working cluster behind, and call it below.

mod backup;
mod install;
mod kinds;
mod lost_majority;
mod ports;
mod replace;
mod upgrade;

use local_cluster::installed::{DocPage, Machine, Shell, Site};
use local_cluster::{CertificateFiles, Recorder, Server, Workload, Written, peer};

use crate::purge::OldSecret;
use crate::undelete::Undeletes;

/// Limit on the commands of a procedure for a bad day, including the one that sets up the shell.
const COMMANDS_MAX: usize = 5;
/// The prefix of the keys that the test writes by hand. Each is one letter.
const MARKS: &str = "/registry/deployments/";

#[tokio::test]
async fn standalone_works_as_its_pages_say() {
    let Some(mut journey) = Journey::begin().await else {
        return;
    };
    journey.procedures_are_short();

    journey.install().await;
    journey.start_api_servers().await;
    journey.only_its_clients_reach_the_keys().await;
    journey.enable_users().await;
    let routine = async {
        journey.back_up().await;
        let shell = journey
            .operator_on(0)
            .replacing("etcd history", "etcd-adapter history")
            .replacing("etcd undelete", "etcd-adapter undelete");
        let undeletes = Undeletes::begin(&shell).await;
        journey.scrape_the_metrics().await;
        journey.look_at_the_status().await;
        undeletes.finish().await;
        journey.upgrade().await;
    };
    // This step only waits for a timeout, so it runs beside the others.
    tokio::join!(journey.a_restore_without_nodes_says_what_to_do(), routine);
    journey.reload_an_adapter().await;
    journey.try_a_canary().await;
    journey.replace_the_machines().await;
    journey.renew_the_certificates().await;
    journey.restore_a_moment().await;
    journey.restore_the_snapshot_and_undo_that().await;

    journey
        .record(Workload {
            is_recovered: true,
            ..Workload::default()
        })
        .await;
    journey.lose_a_majority_that_comes_back().await;
    journey.recover_by_hand().await;
    journey.let_the_archiver_recover().await;
    journey.stop_api_servers().await;
    journey.recover_from_the_adapters_alone().await;
    journey.recover_from_directories().await;
    journey.the_archiver_has_followed().await;

    journey.split_pods_off_and_merge_them().await;
    journey.leave_for_etcd_and_return().await;
    journey.no_procedure_was_left_out();
}

#[tokio::test]
async fn standalone_purges_old_secrets() {
    let Some(journey) = Journey::begin().await else {
        return;
    };
    journey.install().await;
    let operator = journey
        .operator_on(0)
        .after("unset ETCDCTL_USER ETCD_ARCHIVE_KEY_FILE");
    let secret = OldSecret::store(&operator, &journey.hosts).await;
    secret.encrypt_and_restore(&journey.recovery).await;
    secret
        .delete_copies(&journey.recovery, "/run/etcd-adapter")
        .await;
}

struct Journey {
    /// The recorder, while the API servers run.
    api_servers: Option<Recorder>,
    /// What the API servers wrote in their earlier runs. The cluster must have all of it.
    written: Vec<Written>,
    /// The servers of etcd's API on `cp1` to `cp3`.
    servers: Vec<Server>,
    /// For each of these machines, a shell that adapts the pages' examples to it.
    hosts: Vec<Shell>,
    /// The archiver's machine.
    own: Machine,
    /// A shell on that machine, which is set up as standalone/operate.md says.
    operator: Shell,
    install: DocPage,
    operate: DocPage,
    recovery: DocPage,
    migrate: DocPage,
    _site: Site,
}

impl Journey {
    /// Boots the machines. Returns `None` if the journey cannot run on this host.
    async fn begin() -> Option<Journey> {
        let tools = [
            ("etcd", peer("etcd")?),
            ("etcdctl", peer("etcdctl")?),
            ("etcdutl", peer("etcdutl")?),
        ];
        let site = Site::new()?;
        let boot = async |name: &str, addresses: &[&str]| {
            let machine = site.machine(name, addresses).await.unwrap();
            tools.iter().for_each(|(tool, file)| {
                machine
                    .copy_in(file, &format!("/usr/local/bin/{tool}"))
                    .unwrap()
            });
            machine
        };
        let own = boot("own", &["10.0.0.21"]).await;
        let mut servers = Vec::new();
        let mut hosts = Vec::new();
        for (number, node) in [(1, "a"), (2, "b"), (3, "c")] {
            let name = format!("cp{number}");
            let address = format!("10.0.0.1{number}");
            let machine = boot(&name, &[&address, &format!("10.0.0.{number}")]).await;
            let [ca, cert, key] = ["ca.crt", "tls.crt", "tls.key"]
                .map(|file| machine.path(&format!("/etc/kubernetes/pki/etcd-adapter/{file}")));
            servers.push(machine.server("etcd-adapter", CertificateFiles { ca, cert, key }));
            let examples = [
                ("node-", "a", node),
                ("NAME=", "a", node),
                ("adapter-", "cp1", &name),
                ("--name ", "cp1", &name),
                ("URLS=https://", "10.0.0.11", &address),
                ("-urls https://", "10.0.0.11", &address),
            ];
            hosts.push(
                examples
                    .iter()
                    .fold(machine.shell(), |shell, (before, example, own)| {
                        shell.replacing(&format!("{before}{example}"), &format!("{before}{own}"))
                    }),
            );
        }
        let [install, operate, recovery, migrate] = ["install", "operate", "recovery", "migrate"]
            .map(|name| page(&format!("standalone/{name}")));
        let api_servers = None;
        let written = Vec::new();
        let operator = set_up(&own.shell(), &operate);
        let _site = site;
        Some(Journey {
            api_servers,
            written,
            servers,
            hosts,
            own,
            operator,
            install,
            operate,
            recovery,
            migrate,
            _site,
        })
    }

    fn procedures_are_short(&self) {
        let blocks = [self.recovery.unused(), self.migrate.unused()].concat();
        for (heading, _) in &blocks {
            let lines = blocks
                .iter()
                .filter(|block| block.0 == *heading)
                .flat_map(|block| block.1.lines());
            assert!(
                lines.filter(|line| !line.ends_with('\\')).count() < COMMANDS_MAX,
                "{heading}"
            );
        }
    }

    fn no_procedure_was_left_out(&self) {
        for page in [&self.install, &self.operate, &self.recovery, &self.migrate] {
            assert_eq!(page.unused(), []);
        }
    }

    /// A shell on `cp1`, `cp2` or `cp3` that is set up like the operator's.
    fn operator_on(&self, host: usize) -> Shell {
        set_up(&self.hosts[host], &self.operate)
    }

    /// Runs a script on `cp1` to `cp3` at the same time.
    async fn on_all(&self, script: &str) {
        on_each(&self.hosts, script).await;
    }

    /// Waits until the node (port 7401) or the adapter (port 2381) of each machine is ready.
    async fn wait_ready(&self, port: u16) {
        for host in &self.hosts {
            host.until(&format!(
                "curl -sS --fail-with-body http://127.0.0.1:{port}/readyz"
            ))
            .await
            .unwrap();
        }
    }

    async fn start_api_servers(&mut self) {
        self.record(Workload::default()).await;
    }

    async fn record(&mut self, workload: Workload) {
        self.api_servers = Some(Recorder::start(&self.servers, workload));
        self.writes_go_on().await;
    }

    async fn writes_go_on(&self) {
        for server in &self.servers {
            self.api_servers
                .as_ref()
                .unwrap()
                .wait_for_write(server)
                .await
                .unwrap();
        }
    }

    async fn stop_api_servers(&mut self) {
        let written = self
            .api_servers
            .take()
            .unwrap()
            .check(&self.servers)
            .await
            .unwrap();
        println!(
            "{written}; the longest pause was {:.1?}",
            written.longest_pause()
        );
        self.written.push(written);
    }

    /// Writes a mark through the first server, and returns its revision.
    async fn mark(&self, letter: char) -> i64 {
        let mut client = self.servers[0].client();
        let mut revision = None;
        let put = async || {
            revision = client.put(&format!("{MARKS}{letter}"), "x").await.ok();
            revision.is_some()
        };
        self.servers[0]
            .wait_until("accepting a put", put)
            .await
            .unwrap();
        revision.unwrap()
    }

    /// Waits until each server has exactly these marks.
    async fn all_have_marks(&self, letters: &str) {
        for server in &self.servers {
            let list = format!(
                "etcdctl --endpoints {} get --prefix {MARKS} --keys-only",
                server.client_url()
            );
            let script = format!(
                "found=$({list} | sed 's,{MARKS},,' | tr -d '\\n'); echo $found; [ $found = {letters} ]"
            );
            self.operator.until(&script).await.unwrap();
        }
    }

    /// Each server has exactly these marks, and every write that the API servers had acknowledged.
    async fn nothing_is_lost(&self, letters: &str) {
        self.all_have_marks(letters).await;
        for server in &self.servers {
            for written in &self.written {
                written.check(server).await.unwrap();
            }
        }
        if let Some(recorder) = &self.api_servers {
            self.writes_go_on().await;
            recorder.check_so_far(&self.servers).await.unwrap();
        }
    }
}

fn page(name: &str) -> DocPage {
    DocPage::read(&format!("{name}.md"))
}

fn set_up(shell: &Shell, operate: &DocPage) -> Shell {
    // etcdctl allows 2 s for its connection and login, which a busy machine exceeds.
    let shell = shell
        .after(&operate.block("Set up your shell", "export"))
        .after("export ETCDCTL_DIAL_TIMEOUT=60s");
    shell.replacing("s3://backup/prod", "/mnt/backup")
}

async fn on_each(shells: &[Shell], script: &str) {
    futures::future::try_join_all(shells.iter().map(|shell| shell.run(script)))
        .await
        .unwrap();
}

#[track_caller]
fn assert_has(printed: &str, text: &str) {
    assert!(printed.contains(text), "no `{text}` in: {printed}");
}
