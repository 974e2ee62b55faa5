//! Metrics of the library, through the `metrics` facade. They cost nothing unless the program installs a
//! recorder, which it must do before it opens a journal.
//!
//! Entries are counted when a node reports their outcome, with one counter update per message. If a leader rejects an
//! entry because leadership is moving, the client sends the entry to the next leader, and counts it again.

use metrics::{Counter, Gauge, Unit};
use tokio::time::Instant;

/// The metrics of one journal.
pub(crate) struct Metrics {
    pub committed: Counter,
    pub rejected: Counter,
    pub unknown: Counter,
    /// Append streams that this client has opened and a node has accepted. All but the first are reconnections.
    pub streams: Counter,
    /// Append streams that ended without a final message from the node.
    pub streams_lost: Counter,
    /// Tail streams that were opened.
    pub tails: Counter,
    /// Failed attempts that were retried.
    pub retries: Counter,
    /// Bytes of unanswered entries. If the journal has several append streams, the last one to report sets the value.
    pub unanswered_bytes: Gauge,
}

impl Metrics {
    /// `journal` is the value of the metric label `journal`.
    pub fn of(journal: String) -> Metrics {
        describe();
        let entries = |answer: &'static str| metrics::counter!("journal_client_entries_total", "journal" => journal.clone(), "answer" => answer);
        Metrics {
            committed: entries("committed"),
            rejected: entries("rejected"),
            unknown: entries("unknown"),
            streams: metrics::counter!("journal_client_append_streams_total", "journal" => journal.clone()),
            streams_lost: metrics::counter!("journal_client_append_streams_lost_total", "journal" => journal.clone()),
            tails: metrics::counter!("journal_client_tail_streams_total", "journal" => journal.clone()),
            retries: metrics::counter!("journal_client_retries_total", "journal" => journal.clone()),
            unanswered_bytes: metrics::gauge!("journal_client_unanswered_bytes", "journal" => journal.clone()),
        }
    }
}

/// Records a connection attempt, its outcome and its duration.
pub(crate) fn connected(ok: bool, since: Instant) {
    let outcome = if ok { "ok" } else { "failed" };
    metrics::counter!("journal_client_connections_total", "outcome" => outcome).increment(1);
    metrics::histogram!("journal_client_connect_seconds").record(since.elapsed());
}

fn describe() {
    use metrics::{describe_counter, describe_gauge, describe_histogram};
    describe_counter!("journal_client_entries_total", "Entries sent, by the node's answer");
    describe_counter!(
        "journal_client_append_streams_total",
        "Append streams opened; all but the first are reconnections"
    );
    describe_counter!("journal_client_append_streams_lost_total", "Append streams that ended without a final message");
    describe_counter!("journal_client_tail_streams_total", "Tail streams opened; all but the first are reconnections");
    describe_counter!("journal_client_retries_total", "Failed attempts that were retried");
    describe_gauge!("journal_client_unanswered_bytes", Unit::Bytes, "Entries queued or in flight");
    describe_counter!("journal_client_connections_total", "Connection attempts, by outcome");
    describe_histogram!("journal_client_connect_seconds", Unit::Seconds, "Time to connect, TLS handshake included");
}
