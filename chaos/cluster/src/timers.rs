//! The timers with which the nodes detect faults.

use std::time::Duration;

use journal_client::ClientSettings;

/// How soon the nodes take a silence or a slow sync for a fault.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Timers {
    /// A busy machine causes no election and no slow disk, so a test meets only the faults that it
    /// injects. A killed leader is still replaced at once, and a frozen one after about three
    /// seconds.
    #[default]
    Calm,
    /// Like `Calm`, with the shortest election timeouts that outlast a pause of one second. This is
    /// for tests of forks and of quorum losses, in which the nodes wait for several election
    /// timeouts.
    Short,
    /// The product's defaults, for `make run`, the demo, the figures, and the tests of a detector.
    Production,
}

impl Timers {
    /// The environment of a node, or of a member that runs one. A node's flags override it.
    pub fn variables(self) -> Vec<(&'static str, &'static str)> {
        let [min, max] = match self {
            Timers::Calm => ["5s", "10s"],
            Timers::Short => ["2s", "4s"],
            Timers::Production => return Vec::new(),
        };
        vec![
            ("JOURNAL_ELECTION_MIN", min),
            ("JOURNAL_ELECTION_MAX", max),
            ("JOURNAL_DISK_SLOW", "10m"),
        ]
    }

    /// Whether the servers tolerate the freezes of `FREEZE_SERVERS`.
    pub(crate) fn tolerate_freezes(self) -> bool {
        self != Timers::Production
    }

    /// The settings for a client of such nodes.
    pub fn client_settings(self) -> ClientSettings {
        let defaults = ClientSettings::default();
        match self {
            Timers::Calm | Timers::Short => ClientSettings {
                // Covers a failover by the timers alone: the leader's lease, an election timeout,
                // and a split vote.
                leader_timeout: Duration::from_secs(30),
                attempt_timeout: Duration::from_secs(5),
                ..defaults
            },
            Timers::Production => defaults,
        }
    }
}
