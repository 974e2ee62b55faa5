//! The backups of standalone/recovery.md, and standalone/migrate.md.

use futures::future::try_join_all;

use super::{Journey, MARKS, assert_has};

impl Journey {
    pub async fn back_up(&self) {
        self.mark('a').await;
        self.operator
            .run(&self.recovery.block("Snapshots", "snapshot save"))
            .await
            .unwrap();
        // The package makes this user, with the id of `journal.sysusers`.
        self.operator
            .run("install -d -o 60742 /mnt/backup")
            .await
            .unwrap();
        let make_key = self.recovery.block("Continuous backup", "urandom");
        self.operator.run(&make_key).await.unwrap();
        self.operator
            .run(&make_key)
            .await
            .expect_err("a second run keeps the key");
        let shell = self
            .own
            .shell()
            .replacing("s3://backup/prod", "/mnt/backup")
            .replacing("--every 30s", "--every 1s");
        shell
            .run(&self.recovery.block("Continuous backup", "systemctl enable"))
            .await
            .unwrap();
        // The archiver's trial restore needs the unit's directory for a copy.
        let verified = "curl -fsS http://127.0.0.1:2384/metrics | grep '^archive_last_verified_timestamp_seconds [1-9]'";
        self.operator.until(verified).await.unwrap();
        let list = self
            .operator
            .run(&self.recovery.block("Continuous backup", "archive list"))
            .await
            .unwrap();
        assert_has(&list, "kubernetes");
        assert_has(&list, "The archive is encrypted.");
        self.operator
            .run("! grep -r kubernetes /mnt/backup")
            .await
            .unwrap();
        self.operator
            .replacing("archive.key", "other.key")
            .run(&make_key)
            .await
            .unwrap();
        for (setting, error) in [
            ("unset ETCD_ARCHIVE_KEY_FILE", "it is encrypted: set"),
            (
                "export ETCD_ARCHIVE_KEY_FILE=pki/other.key",
                "encrypted with another key",
            ),
        ] {
            for command in [
                "archive list --from /mnt/backup",
                "archive serve --from /mnt/backup",
                "archive run --to /mnt/backup --metrics-listen 127.0.0.1:0",
                "restore --from /mnt/backup --file unused",
                "rehearse --from /mnt/backup",
            ] {
                let script = format!("! ({setting}; etcd-adapter {command} 2>&1)");
                assert_has(&self.operator.run(&script).await.unwrap(), error);
            }
        }
    }

    /// Waits until the newest moment of the archive has this revision.
    async fn wait_archived(&self, revision: i64) {
        let newest =
            "rm -f newest.db; etcd-adapter restore --from s3://backup/prod --file newest.db";
        self.operator
            .until(&format!(
                "{newest} 2>&1 | grep 'It has revision {revision},'"
            ))
            .await
            .unwrap();
    }

    pub async fn restore_a_moment(&mut self) {
        self.stop_api_servers().await;
        let before = self.mark('b').await;
        let moment = self.operator.run("date -u '+%F %T.%3N'").await.unwrap();
        let shell = self.operator.after(&format!("MOMENT='{}'", moment.trim()));
        self.start_api_servers().await;
        self.stop_api_servers().await;
        let later = self.written.pop().unwrap();
        let last = self.mark('c').await;
        self.wait_archived(last).await;

        let serving = shell
            .spawn(
                &self
                    .recovery
                    .block("Look at an earlier moment", "archive serve"),
            )
            .unwrap();
        serving.wait_printed("Serving").await.unwrap();
        let then = shell
            .run(&self.recovery.block("Look at an earlier moment", "etcdctl"))
            .await
            .unwrap();
        assert!(
            then.contains(&format!("{MARKS}b")) && !then.contains(&format!("{MARKS}c")),
            "{then}"
        );
        drop(serving);

        let plan = self
            .recovery
            .block("Restore to a point in time", "--replace\n");
        let plan = format!("{} || [ $? = 3 ]", plan.trim_end());
        assert_has(&shell.run(&plan).await.unwrap(), "Not restored: ");
        let printed = shell
            .run(
                &self
                    .recovery
                    .block("Restore to a point in time", "--replace --yes"),
            )
            .await
            .unwrap();
        assert_has(
            &printed,
            &format!("Not restored: {} writes beyond the source", last - before),
        );
        self.nothing_is_lost("ab").await;
        let acknowledged = later.acknowledged();
        assert_eq!(later.lost(&self.servers[0]).await.unwrap(), acknowledged);
    }

    pub async fn restore_the_snapshot_and_undo_that(&self) {
        let restore = self
            .recovery
            .block("Restore to a point in time", "backup.db");
        let printed = self.operator.run(&restore).await.unwrap();
        self.all_have_marks("a").await;
        let closed = printed
            .split('`')
            .find(|word| word.starts_with("kubernetes.closed-"))
            .unwrap();
        self.operator
            .replacing("backup.db", &format!("journal:{closed}"))
            .run(&restore)
            .await
            .unwrap();
        self.nothing_is_lost("ab").await;
        // The archiver may still be copying the end of the closed journal, and the journal is in
        // use until then.
        let delete = self
            .recovery
            .block("Restore to a point in time", "journal delete");
        self.operator
            .replacing("kubernetes.closed-3", closed)
            .until(&delete)
            .await
            .unwrap();
    }

    /// The archiver was not restarted for any restore, and archives the newest journal.
    pub async fn the_archiver_has_followed(&self) {
        self.wait_archived(self.mark('f').await).await;
    }

    /// Moves the cluster to stock etcd on the same machines, and then imports it from there.
    pub async fn leave_for_etcd_and_return(&mut self) {
        self.operator
            .run(&self.migrate.block("Roll back to etcd", "snapshot save"))
            .await
            .unwrap();
        self.on_all(&self.migrate.block("Roll back to etcd", "snapshot restore"))
            .await;
        let etcd = self.migrate.block("Roll back to etcd", "etcd --data-dir");
        let etcd: Vec<_> = self
            .hosts
            .iter()
            .map(|host| host.spawn(&etcd).unwrap())
            .collect();
        try_join_all(
            etcd.iter()
                .map(|it| it.wait_printed("ready to serve client requests")),
        )
        .await
        .unwrap();
        self.start_api_servers().await;
        self.nothing_is_lost("abdef").await;
        self.all_have_pods(2379, "old recovered").await;
        self.stop_api_servers().await;

        let etcdctl = "etcdctl --endpoints https://10.0.0.11:2379 --command-timeout 60s";
        let hashkv = format!("{etcdctl} endpoint hashkv");
        let before = self
            .operator
            .run(&format!("{etcdctl} snapshot save move.db; {hashkv}"))
            .await
            .unwrap();
        drop(etcd);
        self.on_all("while pgrep --exact etcd >/dev/null; do sleep 0.1; done")
            .await;
        self.on_all("find /run/etcd-adapter /var/lib/etcd-adapter -mindepth 1 -delete")
            .await;
        self.operator
            .run("systemctl stop etcd-archiver; journal delete --yes --force kubernetes")
            .await
            .unwrap();
        self.operator
            .run(
                &self
                    .migrate
                    .block("Migrate from etcd", "etcd-adapter import"),
            )
            .await
            .unwrap();
        self.on_all("systemctl enable --now etcd-adapter").await;
        let after = self.operator.run(&hashkv).await.unwrap();
        let hash = |printed: &str| {
            printed
                .lines()
                .last()
                .unwrap()
                .split(", ")
                .nth(1)
                .unwrap()
                .to_owned()
        };
        assert_eq!(hash(&before), hash(&after));
        self.users_are_enabled().await;
        self.start_api_servers().await;
        self.nothing_is_lost("abdef").await;
    }
}
