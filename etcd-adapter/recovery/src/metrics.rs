//! The archiver's Prometheus metrics.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use journal_client::tls::PendingHandshakes;
use journal_service::metrics::{MetricsPage, ProcessMetrics};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use crate::archive::restorable::RestorableMomentTracker;
use crate::blocked::BlockedCause;

proto::declare_metrics! {
    /// The archiver's metrics, apart from those of the process.
    ARCHIVER:
    Gauge archive_last_entry_timestamp_seconds "The last moment that the archive can restore";
    Gauge archive_last_checkpoint_timestamp_seconds "When the last archived checkpoint was registered";
    Gauge archive_last_verified_timestamp_seconds "When a trial restore last gave the right state";
    Gauge archive_refuses_journal "1 while the journal does not continue the archived cluster, and is not archived";
    Gauge archive_forked "1 while the archive holds another branch than the journal";
    Gauge archive_recovery_blocked "1 while a recovery needs a person; the log has the reason";
    Gauge archive_recovery_loss_timestamp_seconds "When a recovery last lost writes, or may have";
    Counter archive_failures_total "Attempts to archive that failed; the log has the reasons";
    Counter archive_verify_failures_total "Trial restores that failed; the log has the reasons";
    Counter archive_gaps_total "Times that the archive lost an object, or entries were trimmed before they were archived";
    Counter archive_written_bytes_total "Bytes written to the archive";
}

/// The `last_` fields are times in seconds since 1970, or 0 if the event has not happened in this
/// process. The other fields are counters.
#[derive(Debug, Default)]
pub struct ArchiverMetrics {
    pub restorable: Mutex<RestorableMomentTracker>,
    pub last_checkpoint: AtomicU64,
    pub last_verified: AtomicU64,
    /// 1 or 0.
    pub refuses: AtomicU64,
    /// 1 while the journal contradicts its own timeline, and is not archived. Otherwise 0.
    pub forked: AtomicU64,
    /// Whether another timeline goes on beside the journal's own.
    pub has_branches: AtomicBool,
    /// Why the journal, which does not work, is not being recovered.
    pub recovery_blocked: Mutex<Option<BlockedCause>>,
    /// Like the `last_` fields.
    pub recovery_loss: AtomicU64,
    pub failures: AtomicU64,
    pub verify_failures: AtomicU64,
    pub gaps: AtomicU64,
    pub bytes: AtomicU64,
}

pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

impl ArchiverMetrics {
    /// Whether the archive holds another branch than the journal.
    pub fn is_forked(&self) -> bool {
        self.forked.load(Ordering::Relaxed) > 0 || self.has_branches.load(Ordering::Relaxed)
    }

    pub fn page(&self) -> String {
        let get = |value: &AtomicU64| value.load(Ordering::Relaxed);
        let mut page = MetricsPage::default();
        let restorable_ms = self.restorable.lock().time_ms().unwrap_or(0);
        page.one(archive_last_entry_timestamp_seconds, restorable_ms / 1000);
        page.one(
            archive_last_checkpoint_timestamp_seconds,
            get(&self.last_checkpoint),
        );
        page.one(
            archive_last_verified_timestamp_seconds,
            get(&self.last_verified),
        );
        page.one(archive_refuses_journal, get(&self.refuses));
        page.one(archive_forked, u8::from(self.is_forked()));
        page.one(
            archive_recovery_blocked,
            u8::from(
                self.recovery_blocked
                    .lock()
                    .is_some_and(BlockedCause::pages),
            ),
        );
        page.one(
            archive_recovery_loss_timestamp_seconds,
            get(&self.recovery_loss),
        );
        page.one(archive_failures_total, get(&self.failures));
        page.one(archive_verify_failures_total, get(&self.verify_failures));
        page.one(archive_gaps_total, get(&self.gaps));
        page.one(archive_written_bytes_total, get(&self.bytes));
        if let Some(process) = ProcessMetrics::read() {
            process.write(&mut page);
        }
        page.into_text()
    }
}

/// Limit on the connections of the metrics listener, because the archive needs file descriptors,
/// too. At the limit an old connection is evicted, so that idle ones keep no scrape out.
const CONNECTIONS_MAX: usize = 64;

/// Serves `/metrics` until the process ends.
pub async fn serve(listener: TcpListener, metrics: Arc<ArchiverMetrics>) {
    let limit = Arc::new(PendingHandshakes::new(CONNECTIONS_MAX));
    loop {
        let Ok((stream, address)) = listener.accept().await else {
            // `accept` can fail temporarily, for example when too many files are open.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let metrics = metrics.clone();
        let limit = limit.clone();
        let answer = service_fn(move |request: Request<hyper::body::Incoming>| {
            let is_known = request.uri().path() == "/metrics";
            let mut response = Response::new(Full::new(Bytes::from(if is_known {
                metrics.page()
            } else {
                String::new()
            })));
            if !is_known {
                *response.status_mut() = StatusCode::NOT_FOUND;
            }
            async { Ok::<_, Infallible>(response) }
        });
        let served = hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(stream), answer);
        tokio::spawn(async move { limit.run(Some(address.ip()), served).await });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alerts_and_panels_name_only_metrics_that_exist() {
        let deploy = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
        let texts = ["alerts.yaml", "dashboard.json"]
            .map(|file| std::fs::read_to_string(deploy.join(file)).unwrap());
        let text = texts.concat();
        let page = ArchiverMetrics::default().page();
        for word in text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_') {
            assert!(
                !word.starts_with("archive_") || page.contains(&format!("\n{word} ")),
                "{word}"
            );
        }
    }
}
