//! A Secret that was once stored in the clear leaves the machines.

use local_cluster::installed::{DocPage, Shell};

const HEADING: &str = "Purge old Secrets";
const KEY: &str = "/registry/secrets/default/old";
/// It repeats nothing, so compression leaves it as it is.
const CLEAR_TEXT: &str = "q7ZkW2xVb9RmT4yHc8LpN3dJf6GsA5uE";

pub struct OldSecret {
    /// A shell in which `etcdctl` reaches the server on its own machine.
    operator: Shell,
    hosts: Vec<Shell>,
}

impl OldSecret {
    pub async fn store(operator: &Shell, hosts: &[Shell]) -> OldSecret {
        let put = format!("etcdctl put {KEY} '<<{CLEAR_TEXT}>>'");
        operator.until(&put).await.unwrap();
        OldSecret {
            operator: operator.clone(),
            hosts: hosts.to_vec(),
        }
    }

    /// Follows the page up to the deletion of the closed journal. `restore` is the page that has
    /// this installation's steps for a restore.
    pub async fn encrypt_and_restore(&self, restore: &DocPage) {
        let operator = &self.operator;
        let encrypt = format!("etcdctl put {KEY} k8s:enc:");
        operator.until(&encrypt).await.unwrap();
        let save = DocPage::read("guides/backup-restore.md").block(HEADING, "snapshot save");
        operator.run(&save).await.unwrap();
        self.wait_until_files("-n").await;

        let replace = restore.block("Restore to a point in time", "--from backup.db");
        let printed = operator.run(&replace).await.unwrap();
        let is_closed = |name: &&str| name.starts_with("kubernetes.closed-");
        let closed = printed.rsplit('`').find(is_closed).unwrap();
        let delete = restore.block("Restore to a point in time", "journal delete");
        let delete = delete.replace("kubernetes.closed-3", closed);
        operator.until(&delete).await.unwrap();
    }

    /// Runs the page's command for the adapters' data directory `dir`, and checks the result.
    pub async fn delete_copies(self, page: &DocPage, dir: &str) {
        let delete = page.block(HEADING, dir);
        for host in &self.hosts {
            host.until(&format!("ls -d {dir}/kept-*")).await.unwrap();
            host.until("curl -fsS http://127.0.0.1:2381/readyz")
                .await
                .unwrap();
            host.run(&delete).await.unwrap();
        }
        self.wait_until_files("-z").await;
        let is_kept = format!("etcdctl get {KEY} | grep k8s:enc:");
        self.operator.until(&is_kept).await.unwrap();
    }

    /// Waits until each machine's list of files with the clear text passes this flag of `test`.
    async fn wait_until_files(&self, flag: &str) {
        let script = format!(
            r#"files=$(grep -rlsF {CLEAR_TEXT} /var/lib /var/log /run /tmp backup.db || true)
            echo "$files"; test {flag} "$files""#
        );
        for host in &self.hosts {
            host.until(&script).await.unwrap();
        }
    }
}
