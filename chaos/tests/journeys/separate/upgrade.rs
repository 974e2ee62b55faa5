//! upgrade.md. The new release is the same build.

use local_cluster::installed::RELEASE;

use super::{Journey, assert_has};

impl Journey {
    pub async fn upgrade(&self) {
        for service in ["journal-server", "etcd-adapter"] {
            for host in &self.hosts {
                host.run(&self.upgrade.block("Upgrade the package", service)).await.unwrap();
                // A process that was not restarted runs a deleted file.
                let programs =
                    format!("for pid in $(pgrep --exact {service}); do readlink /proc/$pid/exe; done | uniq");
                assert_eq!(host.run(&programs).await.unwrap(), format!("/usr/bin/{service}\n"));
            }
        }
        self.operator.run(&self.upgrade.block("Upgrade the package", "etcd-archiver")).await.unwrap();
        self.nothing_is_lost("a").await;
    }

    /// The peer port and the client port have different authorities, and a forwarded client must keep its user.
    pub async fn reload_an_adapter(&self) {
        let metric = |line: &str| format!("curl -fsS http://127.0.0.1:2381/metrics | grep '^{line}'");
        let host = &self.hosts[2];
        host.until(&metric("adapter_standby_adapters 2")).await.unwrap();
        let starts = "grep -c 'ready to serve client requests' /var/log/etcd-adapter.log";
        let before = host.run(starts).await.unwrap();
        host.run(&self.upgrade.block("An adapter", "systemctl reload")).await.unwrap();
        // The old process is still ready while it drains its clients.
        host.until(&format!("[ $({starts}) -gt {} ]", before.trim())).await.unwrap();
        host.until(&metric("adapter_clients_forwarded_total [1-9]")).await.unwrap();
        self.wait_ready(2381).await;
        self.nothing_is_lost("a").await;
    }

    pub async fn try_a_canary(&self) {
        let shell = self.operator_on(0).replacing(" -- --from", " --for 3s -- --from");
        // The script refuses the installed program, so the new one gets one more byte.
        let new = format!("{}/bin/etcd-adapter", RELEASE.trim_start_matches("/opt/"));
        shell.run(&format!("install -D /usr/bin/etcd-adapter {new}; echo >>{new}")).await.unwrap();
        let printed = shell.run(&self.upgrade.block("With a canary", "roll-out")).await;
        // The verdict depends on the load of this host, so only `adapters/roll_out.rs`, which runs alone, tests it.
        let printed = printed.unwrap_or_else(|error| error.to_string());
        assert_has(&printed, "comparing for");
        assert!(printed.contains("passed: go on") || printed.contains("rolled back: the old release runs"));
        assert!(!printed.contains("Connection refused"));
        self.nothing_is_lost("a").await;
    }
}
