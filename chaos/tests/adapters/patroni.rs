//! PostgreSQL managed by Patroni, which does leader election and failover through an adapter's JSON
//! gateway.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use local_cluster::{Deployment, PATIENCE, eventually, get, procfs, skipped};

/// PostgreSQL refuses to run as root, so it runs as this user, which Debian's package creates.
const USER: &str = "postgres";

/// A database and the Patroni that manages it.
struct Database {
    patroni: Child,
    data: PathBuf,
    /// The address of Patroni's REST API.
    rest: SocketAddr,
    /// PostgreSQL's port.
    port: u16,
}

impl Database {
    fn start(number: usize, dir: &Path, programs: &str, deployment: &Deployment) -> Database {
        let rest = deployment.free_address();
        let sql = deployment.free_address();
        let etcd = deployment.endpoints().join(",");
        let data = dir.join(format!("data{number}"));
        let at = dir.display();
        let config = format!(
            "scope: test\n\
             name: pg{number}\n\
             restapi: {{listen: '{rest}', connect_address: '{rest}'}}\n\
             etcd3: {{hosts: '{etcd}'}}\n\
             bootstrap:\n  dcs: {{ttl: 20, loop_wait: 1, retry_timeout: 5}}\n  initdb: [{{encoding: UTF8}}]\n  \
             pg_hba: ['host replication replicator 127.0.0.1/32 trust', 'host all all 127.0.0.1/32 trust', 'local all all trust']\n\
             postgresql:\n  listen: '{sql}'\n  connect_address: '{sql}'\n  data_dir: {data}\n  pgpass: {at}/pass{number}\n  \
             bin_dir: {programs}\n  parameters: {{unix_socket_directories: {at}}}\n  \
             authentication: {{replication: {{username: replicator, password: r}}, superuser: {{username: postgres, password: p}}}}\n",
            data = data.display(),
        );
        let file = dir.join(format!("{number}.yml"));
        std::fs::write(&file, config).unwrap();
        let log = std::fs::File::create(dir.join(format!("log{number}"))).unwrap();
        let patroni = as_user("patroni")
            .arg(file)
            .current_dir(dir)
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        Database {
            patroni: patroni.unwrap(),
            data,
            rest,
            port: sql.port(),
        }
    }

    async fn has_role(&self, role: &str) -> bool {
        get(self.rest, role, PATIENCE)
            .await
            .is_ok_and(|page| page.status == 200)
    }

    fn sql(&self, programs: &str, statement: &str) -> Option<String> {
        let port = self.port.to_string();
        let mut psql = Command::new(format!("{programs}/psql"));
        psql.args([
            "-h",
            "127.0.0.1",
            "-p",
            &port,
            "-U",
            USER,
            "-tA",
            "-c",
            statement,
        ])
        .stderr(Stdio::null());
        let answer = psql.output().unwrap();
        answer
            .status
            .success()
            .then(|| String::from_utf8(answer.stdout).unwrap().trim().to_owned())
    }

    /// Kills Patroni and PostgreSQL, as a crash of their machine would.
    fn kill(&mut self) {
        let pid = std::fs::read_to_string(self.data.join("postmaster.pid")).unwrap_or_default();
        // If the test runs as root, `self.patroni` is a `runuser` process, and Patroni is its
        // child. Kill the children directly, because `runuser` cannot forward SIGKILL.
        let children = procfs::children(self.patroni.id())
            .into_iter()
            .map(|pid| pid.to_string());
        let pids = children.chain(pid.lines().next().map(str::to_owned));
        let _ = Command::new("kill")
            .arg("-9")
            .args(pids)
            .stderr(Stdio::null())
            .status();
        let _ = self.patroni.kill();
        let _ = self.patroni.wait();
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.kill();
    }
}

fn is_root() -> bool {
    Command::new("id").arg("-u").output().unwrap().stdout == b"0\n"
}

/// Runs a program as a user who may run PostgreSQL.
fn as_user(program: &str) -> Command {
    if !is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("runuser");
    command.args(["-u", USER, "--", program]);
    command
}

#[tokio::test]
async fn patroni_fails_over_postgresql_through_adapters() {
    let found = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/peers/patroni"))
        .stderr(Stdio::inherit())
        .output();
    let programs = String::from_utf8(found.unwrap().stdout)
        .unwrap()
        .trim()
        .to_owned();
    if programs.is_empty() {
        return skipped("Patroni on adapters: there is no PostgreSQL");
    }
    let deployment = Deployment::standalone(2).start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    if is_root() {
        assert!(
            Command::new("chown")
                .arg(USER)
                .arg(dir.path())
                .status()
                .unwrap()
                .success()
        );
    }
    let mut databases =
        [1, 2].map(|number| Database::start(number, dir.path(), &programs, &deployment));
    eventually(
        "one database is the leader, and the other its replica",
        async || {
            // Try both orders in turn. The wait ends with the leader in the first place.
            databases.swap(0, 1);
            databases[0].has_role("/leader").await && databases[1].has_role("/replica").await
        },
    )
    .await
    .unwrap();
    let [leader, replica] = &mut databases;
    leader
        .sql(&programs, "create table t(x int); insert into t values (7)")
        .expect("the leader takes writes");
    eventually("the write is replicated", async || {
        replica.sql(&programs, "select x from t").as_deref() == Some("7")
    })
    .await
    .unwrap();

    // Kill one adapter as well as the leading database. The replica's Patroni must take over
    // through the other adapter.
    deployment[0].kill9();
    leader.kill();
    eventually("the replica takes over", async || {
        replica.has_role("/leader").await
    })
    .await
    .unwrap();
    let insert = "insert into t values (8)";
    eventually("the replica accepts writes", async || {
        replica.sql(&programs, insert).is_some()
    })
    .await
    .unwrap();
    assert_eq!(
        replica.sql(&programs, "select sum(x) from t").as_deref(),
        Some("15")
    );
    drop(databases);
    deployment.stop().await.unwrap();
}
