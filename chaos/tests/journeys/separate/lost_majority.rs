//! lost-majority.md.

use local_cluster::installed::RELEASE;

use super::{Journey, assert_has, on_each};

const KILL: &str = "systemctl kill --signal=KILL journal-server; systemctl stop journal-server";
const WIPE: &str = "rm -rf /var/lib/journal";
const START: &str = "systemctl start journal-server";
const NOT_POSSIBLE: &str = "If a rebuild is not possible";

impl Journey {
    pub async fn lose_a_majority_that_comes_back(&self) {
        on_each(&self.hosts[..2], KILL).await;
        on_each(&self.hosts[..2], START).await;
        self.wait_sound().await;
        self.nothing_is_lost("ab").await;
    }

    /// Waits until `journal status --check` finds no problem, apart from the slow disk of a busy machine.
    async fn wait_sound(&self) {
        let check = self.lost_majority.block("If the nodes can come back", "journal status");
        let only_slow_disks = "grep '^! disk-slow' status && ! grep '^! ' status | grep -v '^! disk-slow'";
        self.operator
            .until(&format!("{} >status || {{ cat status; {only_slow_disks}; }}", check.trim()))
            .await
            .unwrap();
    }

    /// Two nodes lose their disks, and the remaining one lacks the last writes.
    async fn lose_two_disks(&self, mark: char) {
        self.hosts[2].run(KILL).await.unwrap();
        self.mark(mark).await;
        on_each(&self.hosts[..2], &format!("{KILL}; {WIPE}")).await;
        self.on_all(START).await;
    }

    pub async fn rebuild_by_hand(&self) {
        self.lose_two_disks('d').await;
        let rebuild = self.lost_majority.block("If their disks are gone for good", "etcd-adapter rebuild");
        let printed = self.operator.replacing("--fence true", "--fence true --wait 0s").run(&rebuild).await.unwrap();
        assert_has(&printed, "no known adapter acknowledged more");
        self.nothing_is_lost("abd").await;
    }

    pub async fn let_the_archiver_rebuild(&self) {
        let shell = self.own.shell().replacing("--fence true", "--fence true --wait 0s");
        shell.run(&self.lost_majority.block("Let the archiver rebuild", "--fence")).await.unwrap();
        self.wait_sound().await;
        self.lose_two_disks('e').await;
        shell.until("grep 'no known adapter acknowledged more' /var/log/etcd-archiver.log").await.unwrap();
        self.nothing_is_lost("abde").await;
        // The next steps are for an operator whose archiver does not rebuild.
        let undo = "sed -i 's/ --fence.*//' /etc/etcd-archiver/environment; systemctl restart etcd-archiver";
        self.own.shell().run(undo).await.unwrap();
    }

    /// Stops all nodes, and starts new ones. The third machine sets its data aside, and the others lose theirs.
    async fn start_new_nodes(&self) {
        self.on_all("systemctl stop journal-server; rm -rf /var/lib/journal.old").await;
        self.hosts[2].run(&self.lost_majority.block(NOT_POSSIBLE, "mv ")).await.unwrap();
        self.on_all(&format!("{WIPE}; {START}")).await;
        self.wait_ready(7401).await;
    }

    pub async fn a_restore_without_nodes_says_what_to_do(&self) {
        let restore = self.lost_majority.block(NOT_POSSIBLE, "--from https://");
        let refused =
            self.operator.after(&format!("PATH={RELEASE}/bin JOURNAL_ENDPOINTS=10.0.0.21:7400")).run(&restore).await;
        assert_has(&refused.unwrap_err().to_string(), "start new nodes");
    }

    pub async fn restore_from_running_adapters(&self) {
        let restore = self.lost_majority.block(NOT_POSSIBLE, "--from https://");
        self.on_all(KILL).await;
        self.start_new_nodes().await;
        let printed = self.operator.run(&restore).await.unwrap();
        assert!(printed.contains("could not be closed") && !printed.contains("could not be asked"), "{printed}");
        self.nothing_is_lost("abde").await;
    }

    pub async fn restore_from_a_store(&mut self) {
        self.start_api_servers().await;
        self.stop_api_servers().await;
        self.on_all("systemctl stop etcd-adapter").await;
        self.start_new_nodes().await;
        self.operator_on(0).run(&self.lost_majority.block(NOT_POSSIBLE, "--from /run")).await.unwrap();
        self.on_all("systemctl start etcd-adapter").await;
        self.nothing_is_lost("abde").await;
    }

    pub async fn salvage_a_node(&self) {
        self.on_all("systemctl stop etcd-adapter; find /run/etcd-adapter -mindepth 1 -delete").await;
        self.wait_sound().await;
        self.start_new_nodes().await;
        let salvage = self.lost_majority.block("If no store is left, and for other journals", "journal salvage");
        self.operator_on(2).run(&salvage).await.unwrap();
        self.on_all("systemctl start etcd-adapter").await;
        self.nothing_is_lost("abde").await;
    }
}
