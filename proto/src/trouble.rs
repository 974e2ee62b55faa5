//! The short names of troubles (conditions that need an operator). Logs, health pages,
//! `journal status`, metrics and alerts use them, and `docs/operations/troubles.md` explains what
//! each one means and what to do.
//!
//! In `journal-server`, `process/health.rs` reports a node's own troubles, and `journal-view`
//! derives the troubles of the cluster from the reports of all nodes. Some troubles, such as
//! `trim-waits` and `leader-changes`, are raised only by the rules in each program's
//! `deploy/alerts.yaml`.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Trouble(&'static str);

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

macro_rules! troubles {
    ($($name:ident = $text:literal,)*) => {
        impl Trouble {
            $(pub const $name: Trouble = Trouble($text);)*
            pub const ALL: &[Trouble] = &[$(Trouble::$name),*];
        }
    };
}

troubles! {
    // Troubles of the cluster.
    NODE_DOWN = "node-down",
    NO_QUORUM = "no-quorum",
    NO_LEADER = "no-leader",
    LEADER_CHANGES = "leader-changes",
    WRITES_REFUSED = "writes-refused",
    NO_CHECKPOINT = "no-checkpoint",
    TRIM_WAITS = "trim-waits",
    NO_ADAPTER = "no-adapter",
    REQUESTS_FAILING = "requests-failing",
    SEVERAL_CLUSTERS = "several-clusters",
    UNFINISHED_FILLING = "unfinished-filling",
    WRONG_PORT = "wrong-port",
    // Troubles of a node.
    DISK_LOW = "disk-low",
    DISK_SLOW = "disk-slow",
    DISK_LOSES_DATA = "disk-loses-data",
    DAMAGED = "damaged",
    FOLLOWER_BEHIND = "follower-behind",
    JOURNAL_STOPPED = "journal-stopped",
    NODE_QUARANTINED = "node-quarantined",
    NODE_REMOVED = "node-removed",
    NODE_REPLACED = "node-replaced",
    NO_CLUSTER = "no-cluster",
    // Troubles of a node or an adapter.
    STARTING = "starting",
    STOPPING = "stopping",
    DISK_FILLING = "disk-filling",
    CERTIFICATE_EXPIRES = "certificate-expires",
    RELOAD_FAILED = "reload-failed",
    UPGRADE_NEEDED = "upgrade-needed",
    FORKED = "forked",
    BUG = "bug",
    // Troubles of an adapter.
    ADAPTER_DOWN = "adapter-down",
    FAILED_OVER = "failed-over",
    NO_JOURNAL = "no-journal",
    CANNOT_CONTINUE = "cannot-continue",
    STALE = "stale",
    QUOTA = "quota",
    PARTITION_FULL = "partition-full",
    PARTITION_TABLE = "partition-table",
    NO_SPACE = "no-space",
    DISAGREES = "disagrees",
    NO_STANDBY = "no-standby",
    TIER_USAGE = "tier-usage",
    SUPERVISOR_HANGS = "supervisor-hangs",
    RESTARTS = "restarts",
    ENDS_AT_ONE_POSITION = "ends-at-one-position",
    ANSWERS_DROPPED = "answers-dropped",
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn read(path: &str) -> String {
        std::fs::read_to_string(format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
    }

    /// Converts `JournalDiskLow` to `journal-disk-low`.
    fn in_kebab_case(name: &str) -> String {
        let word = |letter: char| {
            if letter.is_uppercase() {
                format!("-{}", letter.to_lowercase())
            } else {
                letter.into()
            }
        };
        name.chars()
            .map(word)
            .collect::<String>()
            .trim_start_matches('-')
            .to_owned()
    }

    #[test]
    fn troubles_and_alerts_are_documented_and_share_names() {
        let page = read("docs/operations/troubles.md");
        let rules =
            read("journal-server/deploy/alerts.yaml") + &read("etcd-adapter/deploy/alerts.yaml");
        let names = page
            .lines()
            .filter_map(|line| line.strip_prefix("| `")?.split(" | ").next());
        let explained: BTreeSet<&str> = names
            .flat_map(|names| names.split('`'))
            .filter(|name| *name != ", ")
            .collect();
        for trouble in Trouble::ALL {
            assert!(
                explained.contains(trouble.0),
                "troubles.md does not explain `{trouble}`"
            );
        }
        for alert in rules
            .lines()
            .filter_map(|line| line.trim().strip_prefix("- alert: "))
        {
            assert!(
                page.contains(&format!("`{alert}`")),
                "troubles.md does not explain {alert}"
            );
            let name = in_kebab_case(alert);
            let is_named = Trouble::ALL.iter().any(|trouble| name.ends_with(trouble.0));
            assert!(
                is_named || name.starts_with("archive"),
                "{alert} is not named for a trouble"
            );
        }
    }
}
