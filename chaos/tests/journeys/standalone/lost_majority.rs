//! The quorum loss of standalone/recovery.md.

use local_cluster::installed::RELEASE;

use super::{Journey, assert_has, on_each};

pub const KILL: &str = "systemctl kill --signal=KILL journal-server; systemctl stop journal-server";
const WIPE: &str = "rm -rf /var/lib/journal";
const START: &str = "systemctl start journal-server";
const NOTHING_LOST: &str = "no known adapter acknowledged more";

impl Journey {
    pub async fn lose_a_majority_that_comes_back(&self) {
        on_each(&self.hosts[..2], KILL).await;
        on_each(&self.hosts[..2], START).await;
        self.wait_sound().await;
        self.nothing_is_lost("ab").await;
    }

    /// Waits until `journal status --check` finds no problem, apart from the slow disk of a busy
    /// machine.
    async fn wait_sound(&self) {
        let check = self.recovery.block("Quorum loss", "journal status");
        let only_slow_disks =
            "grep '^! disk-slow' status && ! grep '^! ' status | grep -v '^! disk-slow'";
        self.operator
            .until(&format!(
                "{} >status || {{ cat status; {only_slow_disks}; }}",
                check.trim()
            ))
            .await
            .unwrap();
    }

    /// Two nodes lose their disks, and the remaining one lacks the last writes.
    pub async fn lose_two_disks(&self, mark: char) {
        self.hosts[2].run(KILL).await.unwrap();
        self.mark(mark).await;
        on_each(&self.hosts[..2], &format!("{KILL}; {WIPE}")).await;
        self.on_all(START).await;
    }

    /// The plan is printed on the operator's machine, which knows no adapter.
    pub async fn recover_by_hand(&self) {
        self.lose_two_disks('d').await;
        let look = self.recovery.block("Quorum loss", "prod\n");
        let printed = self
            .operator
            .run(&format!("{} || echo exit code $?", look.trim()))
            .await
            .unwrap();
        for expected in [
            "- the node c (",
            "- the archive (",
            "- the adapter cp3 (",
            NOTHING_LOST,
            "exit code 3",
        ] {
            assert_has(&printed, expected);
        }
        self.recover_on_cp1().await;
        self.nothing_is_lost("abd").await;
    }

    /// Recovers without an archive, and with no address but those in the machine's own settings.
    pub async fn recover_on_cp1(&self) {
        let recover = self
            .recovery
            .block("Quorum loss", "--yes")
            .replace("s3://backup/prod", "--wait 0s");
        let printed = self
            .operator_on(0)
            .after("unset JOURNAL_ENDPOINTS")
            .run(&recover)
            .await
            .unwrap();
        assert_has(&printed, NOTHING_LOST);
    }

    pub async fn let_the_archiver_recover(&self) {
        let shell = self
            .own
            .shell()
            .replacing("--fence true", "--fence true --wait 0s");
        shell
            .run(&self.recovery.block("Let the archiver recover", "--fence"))
            .await
            .unwrap();
        self.wait_sound().await;
        self.lose_two_disks('e').await;
        shell
            .until(&format!("grep '{NOTHING_LOST}' /var/log/etcd-archiver.log"))
            .await
            .unwrap();
        self.nothing_is_lost("abde").await;
        // The next steps are for an operator whose archiver does not recover.
        let undo = "sed -i 's/ --fence.*//' /etc/etcd-archiver/environment; systemctl restart etcd-archiver";
        self.own.shell().run(undo).await.unwrap();
    }

    /// Stops all nodes, and starts new ones. The third machine sets its data aside, and the others
    /// lose theirs.
    async fn start_new_nodes(&self) {
        self.on_all("systemctl stop journal-server; rm -rf /var/lib/journal.old")
            .await;
        self.hosts[2]
            .run("mv /var/lib/journal /var/lib/journal.old")
            .await
            .unwrap();
        self.on_all(&format!("{WIPE}; {START}")).await;
        self.wait_ready(7401).await;
    }

    pub async fn a_restore_without_nodes_says_what_to_do(&self) {
        let restore = "etcd-adapter restore --replace --yes --from https://10.0.0.11:2379";
        let refused = self
            .operator
            .after(&format!(
                "PATH={RELEASE}/bin JOURNAL_ENDPOINTS=10.0.0.21:7400"
            ))
            .run(restore)
            .await;
        assert_has(&refused.unwrap_err().to_string(), "etcd-adapter recover");
    }

    pub async fn recover_from_the_adapters_alone(&self) {
        self.on_all(KILL).await;
        self.start_new_nodes().await;
        self.recover_on_cp1().await;
        self.nothing_is_lost("abde").await;
    }

    pub async fn recover_from_directories(&self) {
        self.on_all("systemctl stop etcd-adapter").await;
        self.start_new_nodes().await;
        let recover = self
            .recovery
            .block("If a machine is silent", "--gone")
            .replace("--yes", "--yes --wait 0s");
        let printed = self
            .operator_on(2)
            .run(&recover)
            .await
            .unwrap_err()
            .to_string();
        assert_has(&printed, "start the adapters");
        ["- /var/lib/journal.old ends", "- /run/etcd-adapter ends"]
            .iter()
            .for_each(|copy| assert_has(&printed, copy));
        self.on_all("systemctl start etcd-adapter").await;
        self.nothing_is_lost("abde").await;
    }
}
