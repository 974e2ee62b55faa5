//! Machines get other addresses, and then return to their first ones, which the later steps use.

use std::fmt::Write;

use super::control_plane::{ControlPlane, page};
use super::{Journey, with_certificates};

const HEADING: &str = "Change an address";

/// The index of a machine, its old address and its new one.
type Move = (usize, &'static str, &'static str);

impl Journey {
    /// The majority has moved while all members were down, so no member knows a quorum's addresses.
    pub(super) async fn change_addresses(&self) {
        let before = self.cluster.record().await.end().await;
        self.relocate(&[(1, "10.0.0.12", "10.0.0.22")]).await;
        let stop = page("guides/members").block("Replace a member", "while pgrep");
        let stays = &self.cluster.hosts[0];
        stays.run(&stop).await.unwrap();
        let moves = [(1, "10.0.0.22", "10.0.0.12"), (2, "10.0.0.13", "10.0.0.23")];
        self.move_machines(&moves).await;
        let start = "mv /etc/kubernetes/etcd.yaml /etc/kubernetes/manifests/";
        stays.run(start).await.unwrap();
        self.record_addresses(&moves).await;
        self.relocate(&[(2, "10.0.0.23", "10.0.0.13")]).await;
        self.assert_same_members().await;
        self.assert_kept(&before).await;
    }

    /// The cluster has only the member `cp1`.
    pub(super) async fn change_the_only_address(&self) {
        self.relocate(&[(0, "10.0.0.11", "10.0.0.21")]).await;
        self.relocate(&[(0, "10.0.0.21", "10.0.0.11")]).await;
        let only = &self.cluster.servers[..1];
        ControlPlane::record_through(only).await.end().await;
    }

    async fn relocate(&self, moves: &[Move]) {
        self.move_machines(moves).await;
        self.record_addresses(moves).await;
    }

    async fn move_machines(&self, moves: &[Move]) {
        let guide = page("guides/members");
        for &(index, old, new) in moves {
            let mut script = guide.block("Replace a member", "while pgrep");
            let network =
                format!("ip address del {old}/16 dev eth0; ip address add {new}/16 dev eth0");
            writeln!(script, "{network}; old={old} new={new}").unwrap();
            script += &guide.block(HEADING, "openssl");
            script += &guide.block(HEADING, "sed -i");
            let host = with_certificates(&self.cluster.hosts[index]);
            host.run(&script).await.unwrap();
        }
    }

    async fn record_addresses(&self, moves: &[Move]) {
        let update = page("guides/members").block(HEADING, "member update");
        for &(index, old, new) in moves {
            let host = with_certificates(&self.cluster.hosts[index]);
            let host = host.after(&format!("old={old} new={new}"));
            host.until("curl -fsS http://127.0.0.1:2381/readyz")
                .await
                .unwrap();
            // An update that has timed out may have had its effect.
            let is_listed = "etcdctl member list | cut -d, -f4 | grep -F //$new:";
            host.until(&format!("{is_listed} || {update}"))
                .await
                .unwrap();
            host.until("grep -aF $new: /var/lib/etcd/member/journal/node >/dev/null")
                .await
                .unwrap();
        }
    }
}
