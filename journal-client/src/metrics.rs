//! Metrics of the library, through the `metrics` facade. They cost nothing unless the program
//! installs a recorder, which it must do before it opens a journal.
//!
//! Entries are counted when a node reports their outcome, with one counter update per message. If a
//! leader rejects an entry because leadership is moving, the client sends the entry to the next
//! leader, and counts it again.

use proto::metric::{Counter, Gauge};
use tokio::time::Instant;

proto::declare_metrics! {
    /// The metrics of the library.
    CLIENT:
    Counter journal_client_entries_total(journal, answer)
        "Entries sent, by answer: `committed`, `rejected` or `unknown`";
    Counter journal_client_append_streams_total(journal) "Append streams opened; all but the first are reconnections";
    Counter journal_client_append_streams_lost_total(journal) "Append streams that ended without a final message";
    Counter journal_client_tail_streams_total(journal) "Tail streams opened; all but the first are reconnections";
    Counter journal_client_retries_total(journal) "Failed attempts that were retried; rises while there is no leader";
    Gauge journal_client_unanswered_bytes(journal)
        "Entries queued or in flight; appends wait at `unanswered_bytes_max`";
    Counter journal_client_connections_total(outcome) "Connection attempts: `ok` or `failed`";
    Histogram journal_client_connect_seconds "Time to connect, TLS handshake included";
    Counter journal_reload_failures_total "Changed certificates or rules that could not be used";
}

/// The metrics of one journal.
pub(crate) struct ClientMetrics {
    pub committed: Counter,
    pub rejected: Counter,
    pub unknown: Counter,
    /// Append streams that this client has opened and a node has accepted. All but the first are
    /// reconnections.
    pub streams: Counter,
    /// Append streams that ended without a final message from the node.
    pub streams_lost: Counter,
    /// Tail streams that were opened.
    pub tails: Counter,
    /// Failed attempts that were retried.
    pub retries: Counter,
    /// Bytes of unanswered entries. If the journal has several append streams, the last one to
    /// report sets the value.
    pub unanswered_bytes: Gauge,
}

impl ClientMetrics {
    /// `journal` is the value of the metric label `journal`.
    pub fn of(journal: String) -> ClientMetrics {
        proto::metric::describe(CLIENT);
        let entries = |answer| journal_client_entries_total.series([&journal, answer]);
        ClientMetrics {
            committed: entries("committed"),
            rejected: entries("rejected"),
            unknown: entries("unknown"),
            streams: journal_client_append_streams_total.series([&journal]),
            streams_lost: journal_client_append_streams_lost_total.series([&journal]),
            tails: journal_client_tail_streams_total.series([&journal]),
            retries: journal_client_retries_total.series([&journal]),
            unanswered_bytes: journal_client_unanswered_bytes.series([&journal]),
        }
    }
}

/// Records a connection attempt, its outcome and its duration.
pub(crate) fn connected(ok: bool, since: Instant) {
    let outcome = if ok { "ok" } else { "failed" };
    journal_client_connections_total
        .series([outcome])
        .increment(1);
    journal_client_connect_seconds
        .series([])
        .record(since.elapsed());
}
