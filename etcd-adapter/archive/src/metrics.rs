//! The archiver's Prometheus metrics.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

/// The `last_` fields are times in seconds since 1970, or 0 if the event has not happened in this process. The other
/// fields are counters. `Metrics::all` has a help text for each field.
#[derive(Debug, Default)]
pub struct Metrics {
    /// When the journal's leader admitted the last archived entry.
    pub last_entry: AtomicU64,
    pub last_checkpoint: AtomicU64,
    pub last_verified: AtomicU64,
    pub failures: AtomicU64,
    pub verify_failures: AtomicU64,
    pub gaps: AtomicU64,
    pub bytes: AtomicU64,
}

pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

impl Metrics {
    /// Each metric with its type and its help text.
    fn all(&self) -> [(&'static str, &'static str, &'static str, &AtomicU64); 7] {
        [
            ("archive_last_entry_timestamp_seconds", "gauge", "Time of the last archived entry", &self.last_entry),
            (
                "archive_last_checkpoint_timestamp_seconds",
                "gauge",
                "Time of the last archived checkpoint",
                &self.last_checkpoint,
            ),
            (
                "archive_last_verified_timestamp_seconds",
                "gauge",
                "Time of the last successful verification",
                &self.last_verified,
            ),
            ("archive_failures_total", "counter", "Failed attempts to archive", &self.failures),
            ("archive_verify_failures_total", "counter", "Trial restores that failed", &self.verify_failures),
            ("archive_gaps_total", "counter", "Times that entries were trimmed before they were archived", &self.gaps),
            ("archive_written_bytes_total", "counter", "Bytes written to the archive", &self.bytes),
        ]
    }

    pub fn page(&self) -> String {
        let lines = |(name, kind, help, value): (&str, &str, &str, &AtomicU64)| {
            format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {}\n", value.load(Ordering::Relaxed))
        };
        self.all().into_iter().map(lines).collect()
    }
}

/// Serves `/metrics` until the process ends.
pub async fn serve(listener: TcpListener, metrics: Arc<Metrics>) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // `accept` can fail temporarily, for example when too many files are open.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let metrics = metrics.clone();
        let answer = service_fn(move |request: Request<hyper::body::Incoming>| {
            let is_known = request.uri().path() == "/metrics";
            let mut response =
                Response::new(Full::new(Bytes::from(if is_known { metrics.page() } else { String::new() })));
            if !is_known {
                *response.status_mut() = StatusCode::NOT_FOUND;
            }
            async { Ok::<_, Infallible>(response) }
        });
        tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), answer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documentation_and_the_alerts_name_metrics_that_exist() {
        let docs = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        let read = |name: &str| std::fs::read_to_string(docs.join(name)).unwrap();
        let (handbook, page) = (read("OPERATIONS.md"), Metrics::default().page());
        for (name, ..) in Metrics::default().all() {
            assert!(handbook.contains(&format!("`{name}`")), "{name}");
        }
        for word in read("../etcd-adapter/deploy/alerts.yaml")
            .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
        {
            assert!(!word.starts_with("archive_") || page.contains(&format!("\n{word} ")), "{word}");
        }
    }
}
