//! Machines are lost: first one after the other, and then two at once.

use local_cluster::installed::{Shell, Site};

use super::control_plane::{ControlPlane, page};
use super::{Journey, with_certificates};

const HEADING: &str = "Recover";

impl Journey {
    /// Destroys the next machine as soon as the last one is ready, so a member that is ready
    /// without a vote loses the majority.
    pub(super) async fn replace_the_machines(&mut self, site: &Site) {
        for index in [1, 2, 0] {
            self.cluster.destroy(index);
            if index == 0 {
                self.operator = with_certificates(&self.cluster.hosts[1]);
            }
            self.operator_for(index)
                .until(&page("guides/members").block("Replace a member", "member remove"))
                .await
                .unwrap();
            self.add(site, index).await;
        }
        self.operator = with_certificates(&self.cluster.hosts[0]);
    }

    /// `cp1` is stopped while the others acknowledge writes, and then their machines are lost.
    pub(super) async fn lose_the_majority(&mut self, site: &Site) {
        let quorum_loss = page("troubleshooting/quorum-loss");
        let cluster = &self.cluster;
        let survivor = &cluster.hosts[0];
        let operator = self.operator.clone();
        let look = quorum_loss.block(HEADING, "recover\n");
        let give_up = quorum_loss.block(HEADING, "--gone");
        // A member holds every write that it has acknowledged.
        let held = ControlPlane::record_through(&cluster.servers[..1])
            .await
            .end()
            .await;
        survivor
            .run(&page("guides/members").block("Replace a member", "while pgrep"))
            .await
            .unwrap();
        let only_on_the_lost = ControlPlane::record_through(&cluster.servers[1..])
            .await
            .end()
            .await;
        cluster.destroy(1);
        cluster.destroy(2);
        survivor
            .run("mv /etc/kubernetes/etcd.yaml /etc/kubernetes/manifests/")
            .await
            .unwrap();

        let plan = fails_with(&operator, &give_up, "The furthest member is cp1").await;
        assert!(
            plan.contains("writes through cp2, cp3") && plan.contains("may be lost"),
            "{plan}"
        );
        // Silence stops the plan. Do not wait for the end of this command, which tries again for a
        // while.
        operator
            .spawn(&look)
            .unwrap()
            .wait_printed("--gone cp2,cp3`")
            .await
            .unwrap();
        survivor
            .run(&quorum_loss.block(HEADING, "--force-new-cluster"))
            .await
            .unwrap();
        operator.run(&look).await.unwrap();
        survivor
            .run("grep 'forcing a new cluster.*writes through cp2, cp3' /var/log/etcd.log")
            .await
            .unwrap();

        self.change_the_only_address().await;
        for index in [1, 2] {
            self.add(site, index).await;
        }
        self.members = self
            .operator
            .until("etcdctl member list 2>/dev/null")
            .await
            .unwrap();
        self.assert_kept(&held).await;
        self.assert_lost(only_on_the_lost).await;
        assert_eq!(quorum_loss.unused(), []);
    }

    /// Adds a member on a new machine, and waits only until it is ready.
    async fn add(&mut self, site: &Site, index: usize) {
        let guide = page("guides/members");
        self.cluster.renew(site, index).await;
        let printed = self
            .operator_for(index)
            .until(&guide.block("Replace a member", "member add"))
            .await
            .unwrap();
        let list = printed
            .lines()
            .find(|line| line.starts_with("ETCD_INITIAL_CLUSTER="))
            .unwrap();
        let host = self.cluster.hosts[index].replacing("ETCD_INITIAL_CLUSTER=...", list);
        host.run(&guide.block("Replace a member", "state=existing"))
            .await
            .unwrap();
    }

    /// The operator's shell, with this member in the place of the page's example.
    fn operator_for(&self, index: usize) -> Shell {
        let shell = self
            .operator
            .replacing("add cp2", &format!("add cp{}", index + 1));
        shell.replacing(
            "https://10.0.0.12",
            &format!("https://10.0.0.1{}", index + 1),
        )
    }
}

/// Repeats a command until it prints `text`, and returns its output. The command must never
/// succeed.
async fn fails_with(shell: &Shell, command: &str, text: &str) -> String {
    let script = format!(
        "if {} >/tmp/printed 2>&1; then echo succeeded; exit; fi",
        command.trim()
    );
    let printed = shell
        .until(&format!(
            "{script}; cat /tmp/printed; grep -qF -- '{text}' /tmp/printed"
        ))
        .await
        .unwrap();
    assert!(printed.contains(text), "{printed}");
    printed
}
