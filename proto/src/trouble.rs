//! The short names of troubles (conditions that need an operator). Logs, health pages,
//! `journal status`, metrics and alerts use them. The comment of each is its runbook, from which
//! `docs/reference/alerts.md` is generated. Its links are relative to that page.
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
    ($($(#[doc = $advice:literal])+ $name:ident = $text:literal,)*) => {
        impl Trouble {
            $($(#[doc = $advice])+ pub const $name: Trouble = Trouble($text);)*
            /// Each trouble with the lines of its comment.
            pub const RUNBOOKS: &[(Trouble, &[&str])] = &[$((Trouble::$name, &[$($advice),+])),*];
        }
    };
}

troubles! {
    // Troubles of the cluster.
    /// A member or node does not answer. With three of them, a second failure stops all writes, so
    /// restart no other. If it runs, the status names the link or the address that is wrong.
    /// Otherwise read its log, look at its disk, and start it again. If its disk is lost,
    /// replace the [member](../guides/members.md#replace-a-member) or
    /// [node](../standalone/operate.md#replace-a-node).
    NODE_DOWN = "node-down",
    /// Too few members or nodes answer, so all writes and linearizable reads wait. Start the
    /// missing ones. If their disks are lost, wipe nothing, and follow
    /// [Quorum loss](../troubleshooting/quorum-loss.md).
    NO_QUORUM = "no-quorum",
    /// A journal has no leader, so its writes and linearizable reads wait. An election takes
    /// seconds at most. If only one machine reports this, check its peer address, the firewall and
    /// its certificates. If all do, follow [Quorum loss](../troubleshooting/quorum-loss.md).
    NO_LEADER = "no-leader",
    /// The leader changes often, and each election delays writes. Run `status`, and look for a
    /// machine that restarts, a slow disk or a bad network link. See
    /// [High latency](../troubleshooting/index.md#high-latency).
    LEADER_CHANGES = "leader-changes",
    /// Too many disks are nearly full, or a journal has used up its quota. Nothing is lost, but
    /// only writes that free space are accepted. See
    /// [A full disk](../troubleshooting/disks.md#a-full-disk).
    WRITES_REFUSED = "writes-refused",
    /// The adapters have finished no checkpoint for a long time. So the journal cannot be trimmed,
    /// and an adapter without a store starts slowly. Search the adapters' logs for `checkpoint`,
    /// and check that the nodes have space for one.
    NO_CHECKPOINT = "no-checkpoint",
    /// Old entries are not trimmed, because a node still lacks the checkpoint that replaces them.
    /// Run `journal status`, and look at the disk and the network of the node that lags.
    TRIM_WAITS = "trim-waits",
    /// No member or adapter answers, so nothing can be read or written. Read the log on each
    /// machine. See [A member is down](../troubleshooting/index.md#a-member-is-down) or
    /// [An adapter is down](../troubleshooting/index.md#an-adapter-is-down).
    NO_ADAPTER = "no-adapter",
    /// Over 1.44 % of reads and writes have failed, both in the last hour and in the last five
    /// minutes. Run `status`, and look at the other alerts, because they name the cause. If there
    /// are none, look at the failed calls on the dashboard.
    REQUESTS_FAILING = "requests-failing",
    /// The nodes that you have named belong to different clusters. Correct `--journal-endpoints`.
    /// If a recovery was interrupted, run it again.
    SEVERAL_CLUSTERS = "several-clusters",
    /// An import, restore or split is running, or was interrupted. If it was interrupted, run the
    /// same command again. `journal delete NAME.filling-ID` gives it up, but does not reopen a
    /// closed journal. The journals that a finished merge has closed are listed, too. Delete those
    /// once you need none of their data.
    UNFINISHED_FILLING = "unfinished-filling",
    /// A client keeps asking an adapter for keys that lie in another journal. Give every API server
    /// the `--etcd-servers-overrides` that `split` prints.
    WRONG_PORT = "wrong-port",

    // Troubles of a node.
    /// This member or node is short of disk space, and refuses entries. Writes stop as soon as the
    /// quorum needs it. A restart does not help. See
    /// [A full disk](../troubleshooting/disks.md#a-full-disk).
    DISK_LOW = "disk-low",
    /// Syncs take over 100 ms on this machine, or a write hangs. See
    /// [A slow disk](../troubleshooting/disks.md#a-slow-disk). If all machines report it, see
    /// [High latency](../troubleshooting/index.md#high-latency).
    DISK_SLOW = "disk-slow",
    /// The disk has lost data that was synced. The node fetches it from the others. If it happens
    /// again, replace the [member](../guides/members.md#replace-a-member) or
    /// [node](../standalone/operate.md#replace-a-node) with one on another disk.
    DISK_LOSES_DATA = "disk-loses-data",
    /// Synced entries cannot be read, and no other node has supplied a copy yet. Wipe nothing, and
    /// start all members or nodes that are down. See
    /// [Corruption](../troubleshooting/disks.md#corruption).
    DAMAGED = "damaged",
    /// A member or node is catching up, is being promoted, or is down. Wait, and restart no other.
    /// If this lasts, act on the reason in `status`, and look at that machine's disk and network.
    FOLLOWER_BEHIND = "follower-behind",
    /// A journal is still being opened on this node, or has stopped after a failure. The message
    /// gives the reason. If this lasts, look at the disk, and report it with the log.
    JOURNAL_STOPPED = "journal-stopped",
    /// The node has lost entries that it had acknowledged, so it may not vote. Do not wipe it. A
    /// standalone node heals by itself once the others have a quorum. Replace a
    /// [member](../guides/members.md#replace-a-member) only if the others are healthy and none
    /// reports `forked`. If they have no quorum, follow
    /// [Quorum loss](../troubleshooting/quorum-loss.md).
    NODE_QUARANTINED = "node-quarantined",
    /// The node was removed from the cluster, and still runs. Stop it. If it belongs to a
    /// [member](../guides/members.md#replace-a-member), remove that member and add it again.
    NODE_REMOVED = "node-removed",
    /// Within the last hour, the cluster has taken a step to replace a failed
    /// [node](../standalone/operate.md#replace-a-node). `journal status` lists the steps. Repair the
    /// failed node, because it is the spare now.
    NODE_REPLACED = "node-replaced",
    /// The node is in no cluster yet. Start the other nodes of `initial-cluster`, or add this one
    /// with `journal members add`.
    NO_CLUSTER = "no-cluster",

    // Troubles of a node or an adapter.
    /// A node is opening its journals, or an adapter is loading its state. Wait. If the kubelet
    /// restarts a member before it has loaded its state, raise the `failureThreshold` of its
    /// startup probe.
    STARTING = "starting",
    /// The process is handing over its work before it stops or reloads. Wait.
    STOPPING = "stopping",
    /// On a node, less than a third of the disk, or hardly an inode, is free: see
    /// [A full disk](../troubleshooting/disks.md#a-full-disk). On an adapter, the store's file
    /// system has less than twice its reserve free, and below the reserve writes can stop. Enlarge
    /// it, or see [Database space exceeded](../guides/quotas.md#database-space-exceeded).
    DISK_FILLING = "disk-filling",
    /// A certificate expires within two weeks, or has expired. Renew it, on
    /// [members](../guides/tls-auth.md#renew-certificates) or on
    /// [nodes and adapters](../standalone/operate.md#certificates). No restart is needed.
    CERTIFICATE_EXPIRES = "certificate-expires",
    /// A changed certificate, rule file or configuration is invalid, so the previous one stays in
    /// force. The log names the mistake. Correct it before the next restart.
    RELOAD_FAILED = "reload-failed",
    /// The journal has an entry that only a newer release understands. Upgrade this
    /// [member](../guides/upgrade.md), or this [node or adapter](../standalone/operate.md#upgrade).
    UPGRADE_NEEDED = "upgrade-needed",
    /// The journal has two branches, because machines were started from old images of their disks.
    /// This process may hold the only copy of acknowledged writes. **Wipe nothing, and reboot no
    /// machine whose store is on tmpfs.** Follow [Quorum loss](../troubleshooting/quorum-loss.md).
    FORKED = "forked",
    /// One call has failed because of a bug, and the process keeps running. Please report it, with
    /// the log.
    BUG = "bug",

    // Troubles of an adapter.
    /// A member or adapter does not answer. Its clients wait, unless they know another address. See
    /// [A member is down](../troubleshooting/index.md#a-member-is-down) or
    /// [An adapter is down](../troubleshooting/index.md#an-adapter-is-down).
    ADAPTER_DOWN = "adapter-down",
    /// Another adapter serves the clients of this one. They return once this one has caught up. If
    /// this lasts, read its log, and see
    /// [An adapter is down](../troubleshooting/index.md#an-adapter-is-down).
    FAILED_OVER = "failed-over",
    /// The journal does not answer this adapter, or does not exist yet. `/readyz` says which. If
    /// only one machine reports this, check its network and its certificate. If all do, follow
    /// [Quorum loss](../troubleshooting/quorum-loss.md).
    NO_JOURNAL = "no-journal",
    /// The nodes answer, but have no journal that continues this adapter's cluster. Its store may
    /// be the last copy of the data. **Delete nothing, and reboot no machine whose store is on
    /// tmpfs.** See
    /// [An adapter cannot continue](../troubleshooting/index.md#an-adapter-cannot-continue).
    CANNOT_CONTINUE = "cannot-continue",
    /// The adapter's state is out of date, because the journal does not answer, or because the
    /// adapter applies entries too slowly. Run `status`. If writes work, see
    /// [High latency](../troubleshooting/index.md#high-latency).
    STALE = "stale",
    /// 80 % of `--quota-backend-bytes`, or of a partition's quota, is used. `usage` shows what
    /// fills it. Free space before writes stop: see
    /// [Database space exceeded](../guides/quotas.md#database-space-exceeded).
    QUOTA = "quota",
    /// A partition has reached its quota, and refuses new keys. The others still accept writes.
    /// Delete keys, or raise the quota: see [Partitions](../guides/quotas.md#partitions).
    PARTITION_FULL = "partition-full",
    /// The stored partition table is invalid, so the built-in one is in force. The log names the
    /// line. Run `partitions set` with a valid table, or `partitions reset`.
    PARTITION_TABLE = "partition-table",
    /// Writes are refused, because the quota is used up, or because the journal's disks or the
    /// store's file system are full. See
    /// [Database space exceeded](../guides/quotas.md#database-space-exceeded).
    NO_SPACE = "no-space",
    /// Adapters have computed different states from the same entries. One that differs from the
    /// majority rebuilds its store. See [Stores differ](../troubleshooting/index.md#stores-differ).
    /// Please report it, unless faulty memory explains it.
    DISAGREES = "disagrees",
    /// No other adapter could take over this one's clients, so they will wait during its next
    /// restart. Start the others, and check that they reach each other at their peer URLs.
    NO_STANDBY = "no-standby",
    /// The cluster uses 70 % of a limit of its tier. `partitions tier` shows which, and what a
    /// larger tier needs.
    TIER_USAGE = "tier-usage",
    /// The parent process has been silent for ten seconds, so nothing would restart the adapter.
    /// Restart the member, or the adapter's service.
    SUPERVISOR_HANGS = "supervisor-hangs",
    /// The adapter process has failed or hung, and was started again. Read the log for the reason,
    /// and check whether the machine ran out of memory.
    RESTARTS = "restarts",
    /// The adapter process exits again and again while it applies the same entry. Compare the
    /// versions on your machines, and report it with the log.
    ENDS_AT_ONE_POSITION = "ends-at-one-position",
    /// An answer was dropped, because its client did not read it and other answers needed the
    /// memory. Make the client set `limit` in large range requests.
    ANSWERS_DROPPED = "answers-dropped",
}
