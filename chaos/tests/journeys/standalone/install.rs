//! standalone/install.md, and the users, metrics, status and certificates of that installation.

use local_cluster::installed::RELEASE;
use local_cluster::{PATIENCE, get};

use super::{Journey, assert_has, page};

impl Journey {
    pub async fn install(&self) {
        let machines = |text| self.install.block("2. Install each machine", text);
        let unpacked = self.own.shell().after(&format!("PATH={RELEASE}/bin"));
        unpacked
            .run(
                &self
                    .install
                    .block("1. Make certificates", "journal certificates"),
            )
            .await
            .unwrap();
        self.on_all(&machines("apt-get install")).await;
        self.wait_ready(7401).await;
        let shell = self.hosts[0].after(&machines("export JOURNAL_ENDPOINTS"));
        shell
            .run(
                &self
                    .install
                    .block("3. Create the journal", "journal create"),
            )
            .await
            .unwrap();
        self.wait_ready(2381).await;
        self.on_all(&self.install.block("3. Create the journal", "curl"))
            .await;
        self.on_all(
            &self
                .install
                .block("4. Connect the API servers", "pki/etcd/apiserver"),
        )
        .await;
        self.the_name_outlasts_its_adapter().await;
    }

    async fn the_name_outlasts_its_adapter(&self) {
        let host = &self.hosts[1];
        let read = "cd /etc/kubernetes/pki/etcd-adapter
            etcdctl --cacert ca.crt --cert tls.crt --key tls.key --command-timeout 60s \\
                --endpoints https://storage.internal:2379 get a";
        host.run("systemctl stop etcd-adapter").await.unwrap();
        host.run(read).await.unwrap();
        host.run("systemctl start etcd-adapter").await.unwrap();
        self.wait_ready(2381).await;
    }

    /// Runs before users are enabled, so that only the certificates protect the keys.
    pub async fn only_its_clients_reach_the_keys(&self) {
        let host = &self.hosts[0];
        self.servers[0]
            .client()
            .put("/registry/secrets/a", "secret")
            .await
            .unwrap();
        let read = async |url: &str, folder: Option<&str>| {
            let own = folder
                .map(|it| format!("--cert pki/{it}/tls.crt --key pki/{it}/tls.key"))
                .unwrap_or_default();
            let request = r#"-d "{\"key\": \"$(printf /registry/secrets/a | base64)\"}""#;
            host.run(&format!(
                "curl -fsS --cacert pki/etcd/admin/ca.crt {own} {url}:2379/v3/kv/range {request}"
            ))
            .await
        };
        for url in ["https://127.0.0.1", "https://10.0.0.11"] {
            for client in ["etcd/apiserver", "etcd/admin", "etcd/archiver"] {
                assert_has(&read(url, Some(client)).await.unwrap(), "c2VjcmV0");
            }
            for other in [
                "node-a",
                "adapter-cp1",
                "admin",
                "archiver",
                "etcd/adapter-cp1",
                "etcd/adapter-cp2",
            ] {
                read(url, Some(other)).await.expect_err(other);
            }
            read(url, None).await.unwrap_err();
            read(&url.replace("https", "http"), None).await.unwrap_err();
        }
        // The clients' certificates open nothing else.
        let journal = "JOURNAL_CERT_FILE=pki/etcd/apiserver/tls.crt JOURNAL_KEY_FILE=pki/etcd/apiserver/tls.key";
        self.operator_on(0)
            .run(&format!("{journal} journal --timeout 1s list"))
            .await
            .unwrap_err();
        self.operator_on(0).run("journal list").await.unwrap();

        // A local user reads no file, and the metrics port names no key.
        let files =
            "/etc/etcd-adapter /etc/journal /etc/kubernetes /run/etcd-adapter /var/lib/journal";
        let readable = format!(
            "setpriv --reuid 65534 --regid 65534 --clear-groups find {files} -type f -readable"
        );
        assert_eq!(
            host.run(&format!("cd /; {readable} 2>/dev/null || true"))
                .await
                .unwrap(),
            "/etc/journal/journal.toml\n"
        );
        assert_eq!(
            self.servers[0]
                .page("/adapter/usage?prefix=/registry/secrets/")
                .await
                .unwrap()
                .status,
            404
        );

        // The commands for the client port take their certificate from the operator's shell.
        assert_has(
            &self
                .operator_on(0)
                .run("etcd-adapter raise-level 1")
                .await
                .unwrap(),
            "in force",
        );

        // Each adapter advertises an address at which other machines reach it.
        let health = self
            .operator
            .until("etcdctl --endpoints 10.0.0.11:2379 endpoint health --cluster")
            .await
            .unwrap();
        self.servers
            .iter()
            .for_each(|server| assert_has(&health, &format!("{} is healthy", server.client_url())));
    }

    /// All later steps run with Auth, because that is the harder case for each of them.
    pub async fn enable_users(&self) {
        let shell = self
            .operator_on(0)
            .after("unset ETCDCTL_USER; export ETCDCTL_ENDPOINTS=https://127.0.0.1:2379");
        let api_server = page("guides/tls-auth").block("Users", "--no-password");
        shell.run(&api_server).await.unwrap();
        shell
            .replacing("kube-apiserver-etcd-client", "etcd-archiver")
            .run(&api_server)
            .await
            .unwrap();
        let root = "etcdctl user add root:PASSWORD; etcdctl user grant-role root root; etcdctl auth enable";
        shell.run(root).await.unwrap();
        self.users_are_enabled().await;
        self.writes_go_on().await;
    }

    /// The operator's certificate alone reads nothing, because its user does not exist.
    pub async fn users_are_enabled(&self) {
        let refused = self
            .operator
            .run("unset ETCDCTL_USER; etcdctl --endpoints https://10.0.0.11:2379 get a")
            .await;
        assert_has(&refused.unwrap_err().to_string(), "permission denied");
    }

    /// Fetches each target of the page from another host, as Prometheus does.
    pub async fn scrape_the_metrics(&self) {
        let jobs = self.operate.block("Monitoring", "scrape_configs");
        for (job, count, metric) in [
            ("journal ", 3, "\njournal_info{"),
            ("etcd-adapter ", 3, "\netcd_server_has_leader 1"),
            (
                "etcd-archive ",
                1,
                "\narchive_last_entry_timestamp_seconds ",
            ),
        ] {
            let job = jobs
                .split("- job_name: ")
                .find(|text| text.starts_with(job))
                .unwrap();
            let targets: Vec<_> = job
                .split('"')
                .filter_map(|word| word.parse().ok())
                .collect();
            assert_eq!(targets.len(), count, "{job}");
            for target in targets {
                assert_has(
                    &get(target, "/metrics", PATIENCE).await.unwrap().body,
                    metric,
                );
            }
        }
    }

    /// On an adapter's machine, the command finds the addresses. Without certificates, it shows
    /// that adapter's page.
    pub async fn look_at_the_status(&self) {
        let status = self.operate.block("Monitoring", "etcd-adapter status\n");
        let status = format!(
            "printed=$({status}); echo \"$printed\"; [[ $printed = *'the archive can restore'* ]]"
        );
        let printed = self
            .operator_on(0)
            .after("unset JOURNAL_ENDPOINTS")
            .until(&status)
            .await
            .unwrap();
        assert_has(&printed, "STATE HASH");
        assert_has(&printed, "LARGEST KINDS");
        assert_has(&printed, "10.0.0.13:2379");
        assert_has(
            &self.hosts[1].until(&status).await.unwrap(),
            "only the status page",
        );
    }

    pub async fn renew_the_certificates(&self) {
        self.operator.run("journal certificates pki").await.unwrap();
        self.on_all(&self.operate.block("Certificates", "renew"))
            .await;
        let presents_the_new_one = r#"cd /etc/kubernetes/pki/etcd-adapter
            files='--cacert ca.crt --cert tls.crt --key tls.key'
            presented=$(curl -fsS $files -w '%{certs}' https://127.0.0.1:2379/version)
            grep -qFe "$(tail -n 3 ~/pki/etcd/adapter-cp1/tls.crt | head -n 1)" <<<"$presented""#;
        self.hosts[0].until(presents_the_new_one).await.unwrap();
    }
}
