//! The upgrades of standalone/operate.md. The new release is the same build.

use local_cluster::installed::RELEASE;

use super::{Journey, assert_has};

impl Journey {
    pub async fn upgrade(&self) {
        for service in ["journal-server", "etcd-adapter"] {
            for host in &self.hosts {
                host.run(&self.operate.block("Upgrade", service))
                    .await
                    .unwrap();
                // A process that was not restarted runs a deleted file.
                let programs = format!(
                    "for pid in $(pgrep --exact {service}); do readlink /proc/$pid/exe; done | uniq"
                );
                assert_eq!(
                    host.run(&programs).await.unwrap(),
                    format!("/usr/bin/{service}\n")
                );
            }
        }
        self.operator
            .run(&self.operate.block("Upgrade", "etcd-archiver"))
            .await
            .unwrap();
        self.nothing_is_lost("a").await;
    }

    /// The peer port and the client port have different authorities, and a forwarded client must
    /// keep its user.
    pub async fn reload_an_adapter(&self) {
        let metric =
            |line: &str| format!("curl -fsS http://127.0.0.1:2381/metrics | grep '^{line}'");
        let host = &self.hosts[2];
        host.until(&metric("adapter_standby_adapters 2"))
            .await
            .unwrap();
        let starts = "grep -c 'ready to serve client requests' /var/log/etcd-adapter.log";
        let before = host.run(starts).await.unwrap();
        host.run(&self.operate.block("Restart an adapter", "systemctl reload"))
            .await
            .unwrap();
        host.until(&format!("[ $({starts}) -gt {} ]", before.trim()))
            .await
            .unwrap();
        host.until(&metric("adapter_clients_forwarded_total [1-9]"))
            .await
            .unwrap();
        self.wait_ready(2381).await;
        self.nothing_is_lost("a").await;
    }

    pub async fn try_a_canary(&self) {
        let shell = self
            .operator_on(0)
            .replacing(" -- --from", " --for 15s -- --from");
        let roll_out = self.operate.block("With a canary", "roll-out");
        let new = format!("{}/bin/etcd-adapter", RELEASE.trim_start_matches("/opt/"));

        let refuses_writes =
            format!(r#"ETCD_MAX_REQUEST_BYTES=1 exec {RELEASE}/bin/etcd-adapter "$@""#);
        shell
            .run(&format!(
                "printf '#!/bin/sh\\n%s\\n' '{refuses_writes}' | install -D /dev/stdin {new}"
            ))
            .await
            .unwrap();
        let printed = shell.run(&roll_out).await.unwrap_err().to_string();
        for text in [
            "failed: write: etcdserver: request is too large",
            "worse: ",
            "rolled back: the old release runs",
        ] {
            assert_has(&printed, text);
        }

        // The script refuses the installed program, so the new one gets one more byte.
        shell
            .run(&format!(
                "install -D /usr/bin/etcd-adapter {new}; echo >>{new}"
            ))
            .await
            .unwrap();
        // A busy host can spoil a short comparison, and the operator then runs the script again.
        let mut printed = shell.run(&roll_out).await;
        for _ in 0..2 {
            let Err(error) = &printed else { break };
            assert_has(&error.to_string(), "rolled back: the old release runs");
            printed = shell.run(&roll_out).await;
        }
        assert_has(&printed.unwrap(), "passed: go on");
        self.nothing_is_lost("a").await;
    }
}
