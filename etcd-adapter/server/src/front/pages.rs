//! HTTP pages for health checks, operators and Prometheus: `/health`, `/livez`, `/readyz`,
//! `/version`, `/metrics`, `/debug/vars`, `/adapter/usage`, `/adapter/capacity`, `/adapter/status`
//! and `/adapter/hash`. The last one is for comparing the states of adapters. A metrics listener
//! also serves the status page, at `/` and `/status.json`.
//!
//! Formats and texts are etcd's, because probes and dashboards parse them. `/livez` fails only if a
//! restart would help. `/readyz` passes if clients may be sent to this adapter, and the next
//! machine may be restarted. While authentication is enabled, the pages show keys and prefixes only
//! to root. They change nothing, except for `POST /adapter/level?to=N`, which raises the feature
//! level.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use etcd_replica::env::MetricsPageReader;
use etcd_replica::failover::supervisor_stats;
use etcd_replica::metrics::AtomicCount;
use etcd_replica::metrics::declared::*;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use journal_service::metrics::{CONTENT_TYPE, MetricsPage, ProcessMetrics};
use journal_view::hosts::PageHosts;
use journal_view::live::{PAGE_POLICY, page_with};
use proto::tool::TOOL;
use tonic::body::Body;

use crate::auth::Credentials;
use crate::config::{STORAGE_VERSION, VERSION};

/// The state of the adapter that the pages show.
#[async_trait]
pub trait HttpPageSource: Send + Sync + 'static {
    /// Runs one check. The error says what is wrong.
    async fn check(&self, check: NamedHealthCheck) -> Result<(), String>;
    /// If `with_users` is set, metrics that contain user names are included even if authentication
    /// is enabled.
    fn metrics(&self, page: &mut MetricsPage, with_users: bool);
    /// The adapter's applied position and its state hash at that position, as JSON. The error says
    /// why the page is not shown to this client.
    async fn hash(&self, _client: &Credentials) -> Result<String, String> {
        Err("this adapter does not serve yet".to_owned())
    }
    /// The number and size of the keys below a prefix, and the keys that are written most, as JSON.
    /// Measuring rates takes some seconds. The error says why the page is not shown to this client.
    async fn usage(
        &self,
        _client: &Credentials,
        _prefix: &str,
        _with_rates: bool,
    ) -> Result<String, String> {
        Err("this adapter does not serve yet".to_owned())
    }
    /// The use of the tier and of each partition, as JSON. The error says why the page is not shown
    /// to this client.
    async fn capacity(&self, _client: &Credentials) -> Result<String, String> {
        Err("this adapter does not serve yet".to_owned())
    }
    /// What this adapter contributes to a status, as JSON. The error says why the page is not shown
    /// to this client.
    async fn report(&self, _client: &Credentials) -> Result<String, String> {
        Err("this adapter does not serve yet".to_owned())
    }
    /// The whole system as this adapter sees it, as JSON.
    async fn system(&self) -> Result<String, String> {
        Err("this adapter does not serve yet".to_owned())
    }
    /// Raises the feature level now, and returns the level in force. The error says why the level
    /// has not risen.
    async fn raise_level(&self, _client: &Credentials, _level: u32) -> Result<u32, String> {
        Err("this adapter does not serve yet".to_owned())
    }
}

/// All health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NamedHealthCheck {
    /// Apply makes progress while there are entries.
    Applying,
    /// There is no CORRUPT alarm, and a majority of the adapters agrees with this one's state hash.
    DataCorruption,
    /// The store can be read.
    SerializableRead,
    /// Apply has not stopped at an entry that needs a higher feature level than this version
    /// supports.
    Level,
    /// The journal answers, and apply has caught up with the journal.
    LinearizableRead,
    NonLearner,
    /// The member's own node votes, if the member has a node and is listed as a voter.
    Vote,
    /// The journal has a leader that answers.
    Leader,
    NoSpaceAlarm,
    CorruptAlarm,
}

impl NamedHealthCheck {
    fn name(self) -> &'static str {
        match self {
            NamedHealthCheck::Applying => "applying",
            NamedHealthCheck::DataCorruption => "data_corruption",
            NamedHealthCheck::SerializableRead => "serializable_read",
            NamedHealthCheck::Level => "level",
            NamedHealthCheck::LinearizableRead => "linearizable_read",
            NamedHealthCheck::NonLearner => "non_learner",
            NamedHealthCheck::Vote => "vote",
            NamedHealthCheck::Leader => "leader",
            NamedHealthCheck::NoSpaceAlarm => "nospace_alarm",
            NamedHealthCheck::CorruptAlarm => "corrupt_alarm",
        }
    }
}

/// The only pages of a metrics listener, by the first segment of their paths. That listener does
/// not check who calls, so nothing on these pages may depend on the names of keys, apart from the
/// names of partitions.
const FOR_MONITORING: [&str; 7] = [
    "health",
    "livez",
    "readyz",
    "metrics",
    "version",
    "",
    "status.json",
];

const LIVE: &[NamedHealthCheck] = &[
    NamedHealthCheck::SerializableRead,
    NamedHealthCheck::Applying,
];
const READY: &[NamedHealthCheck] = &[
    NamedHealthCheck::DataCorruption,
    NamedHealthCheck::SerializableRead,
    NamedHealthCheck::LinearizableRead,
    NamedHealthCheck::NonLearner,
    NamedHealthCheck::Applying,
    NamedHealthCheck::Level,
    NamedHealthCheck::Vote,
];

/// Begins the answer to a request for the metrics of another process, if that process is down.
pub const PROCESS_SILENT: &str = "the process does not answer";

/// All pages of one adapter. Cheap to clone.
#[derive(Clone)]
pub struct AdapterPages {
    source: Arc<dyn HttpPageSource>,
    counts: Arc<PageCounts>,
    /// Whether the listener serves only [`FOR_MONITORING`]. Such a listener is not meant for
    /// clients, so its `/metrics` shows user names even while authentication is enabled.
    alone: bool,
    hosts: PageHosts,
    other_metrics: Arc<BTreeMap<&'static str, MetricsPageReader>>,
}

impl AdapterPages {
    pub fn new(source: Arc<dyn HttpPageSource>) -> Self {
        AdapterPages {
            source,
            counts: Arc::default(),
            alone: false,
            hosts: PageHosts::default(),
            other_metrics: Arc::default(),
        }
    }

    /// Also serves the metrics of other processes, each at its path.
    pub fn with_metrics(self, others: BTreeMap<&'static str, MetricsPageReader>) -> Self {
        AdapterPages {
            other_metrics: Arc::new(others),
            ..self
        }
    }

    /// The pages of a metrics listener, which shows the status page at these `hosts`.
    pub fn alone(self, hosts: PageHosts) -> Self {
        AdapterPages {
            alone: true,
            hosts,
            ..self
        }
    }

    /// The refusal of a request for the status page that another web page may have sent.
    pub fn refuse_host<B>(&self, request: &Request<B>, has_tls: bool) -> Option<Response<Body>> {
        let why = self.hosts.check(request, has_tls).err()?;
        Some(text(StatusCode::MISDIRECTED_REQUEST, why.into()))
    }

    /// Renders `/metrics`, including the request counts of the pages.
    fn metrics(&self) -> String {
        self.counts.metrics.add(1);
        let mut page = MetricsPage::default();
        self.source.metrics(&mut page, self.alone);
        self.counts.write(&mut page);
        page.into_text()
    }

    pub async fn answer<B>(&self, request: &Request<B>) -> Response<Body> {
        let path = request.uri().path();
        let query: Vec<(String, String)> = parse_query(request.uri().query().unwrap_or_default());
        let get = request.method() == Method::GET;
        let headers = request.headers();
        let extensions = request.extensions();
        let client = || Credentials::new(headers, extensions.get().cloned().unwrap_or_default());
        if let Some(read) = self.other_metrics.get(path) {
            return match read().await {
                Ok(page) => respond(StatusCode::OK, CONTENT_TYPE, page),
                Err(error) => text(
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("{PROCESS_SILENT}: {error}\n"),
                ),
            };
        }
        let first = path
            .trim_start_matches('/')
            .split('/')
            .next()
            .unwrap_or_default();
        if self.alone && !FOR_MONITORING.contains(&first) {
            return text(
                StatusCode::NOT_FOUND,
                "this port serves only health and metrics\n".into(),
            );
        }
        match path {
            "/metrics" => respond(StatusCode::OK, CONTENT_TYPE, self.metrics()),
            // Not on a client port, where tenants would see the partitions of others.
            "/" if self.alone => {
                let extension = include_str!("page.html").replace("{TOOL}", &TOOL.to_string());
                let page = page_with(&extension);
                let mut response = respond(StatusCode::OK, "text/html; charset=utf-8", page);
                response.headers_mut().insert(
                    header::CONTENT_SECURITY_POLICY,
                    HeaderValue::from_static(PAGE_POLICY),
                );
                response
            }
            "/status.json" if self.alone => match self.source.system().await {
                Ok(page) => respond(StatusCode::OK, "application/json", page),
                Err(why) => text(StatusCode::SERVICE_UNAVAILABLE, why + "\n"),
            },
            "/adapter/status" => match self.source.report(&client()).await {
                Ok(page) => respond(StatusCode::OK, "application/json", page),
                Err(why) => text(StatusCode::FORBIDDEN, why + "\n"),
            },
            "/adapter/usage" => {
                let prefix = query
                    .iter()
                    .find(|(key, _)| key == "prefix")
                    .map_or("", |(_, prefix)| prefix);
                match self
                    .source
                    .usage(
                        &client(),
                        prefix,
                        query.iter().any(|(key, _)| key == "rates"),
                    )
                    .await
                {
                    Ok(page) => respond(StatusCode::OK, "application/json", page),
                    Err(why) => text(StatusCode::FORBIDDEN, why + "\n"),
                }
            }
            "/adapter/capacity" => match self.source.capacity(&client()).await {
                Ok(page) => respond(StatusCode::OK, "application/json", page),
                Err(why) => text(StatusCode::FORBIDDEN, why + "\n"),
            },
            "/adapter/level" if request.method() == Method::POST => {
                let level = query
                    .iter()
                    .find(|(key, _)| key == "to")
                    .and_then(|(_, level)| level.parse().ok());
                let Some(level) = level else {
                    return text(StatusCode::BAD_REQUEST, "`to` must be a level\n".into());
                };
                match self.source.raise_level(&client(), level).await {
                    Ok(level) => text(StatusCode::OK, format!("level {level} is in force\n")),
                    Err(why) => text(StatusCode::FORBIDDEN, why + "\n"),
                }
            }
            // The hash has no key, so a reader can test guesses of keys and values against it.
            "/adapter/hash" => match self.source.hash(&client()).await {
                Ok(page) => respond(StatusCode::OK, "application/json", page),
                Err(why) => text(StatusCode::FORBIDDEN, why + "\n"),
            },
            "/health" | "/version" | "/debug/vars" if !get => not_allowed(),
            "/debug/vars" => respond(
                StatusCode::OK,
                "application/json; charset=utf-8",
                variables(),
            ),
            "/health" => self.health(&query).await,
            "/version" => {
                let cluster = VERSION.rsplit_once('.').map_or(VERSION, |(minor, _)| minor);
                let page = format!(
                    r#"{{"etcdserver":"{VERSION}","etcdcluster":"{cluster}.0","storage":"{STORAGE_VERSION}"}}"#
                );
                respond(StatusCode::OK, "application/json", page)
            }
            _ => {
                let split = path.trim_start_matches('/').split_once('/');
                let (page, only) = split.unwrap_or((path.trim_start_matches('/'), ""));
                let checks = match page {
                    "livez" => LIVE,
                    "readyz" => READY,
                    _ => return text(StatusCode::NOT_FOUND, "404 page not found\n".into()),
                };
                if !get {
                    return not_allowed();
                }
                let only = only.trim_end_matches('/');
                let chosen: Vec<_> = checks
                    .iter()
                    .copied()
                    .filter(|check| only.is_empty() || check.name() == only)
                    .collect();
                if chosen.is_empty() {
                    text(StatusCode::NOT_FOUND, "404 page not found\n".into())
                } else {
                    self.checks(page, &chosen, &query).await
                }
            }
        }
    }

    async fn checks(
        &self,
        page_name: &str,
        checks: &[NamedHealthCheck],
        query: &[(String, String)],
    ) -> Response<Body> {
        let excluded = |check: &NamedHealthCheck| {
            query
                .iter()
                .any(|(key, value)| key == "exclude" && value == check.name())
        };
        let verbose = query.iter().any(|(key, _)| key == "verbose");
        let mut page = String::new();
        let mut healthy = true;
        for check in checks.iter().filter(|check| !excluded(check)) {
            let checked = self.source.check(*check).await;
            self.counts.checked(page_name, *check, checked.is_ok());
            let _ = match checked {
                Ok(()) => writeln!(page, "[+]{} ok", check.name()),
                Err(why) => {
                    healthy = false;
                    writeln!(page, "[-]{} failed: {why}", check.name())
                }
            };
        }
        if checks == READY {
            page.push_str(&supervisor_stats::NOTES.lock());
        }
        match (healthy, verbose) {
            (true, true) => text(StatusCode::OK, page + "ok\n"),
            (true, false) => text(StatusCode::OK, "ok\n".into()),
            (false, _) => text(StatusCode::SERVICE_UNAVAILABLE, page),
        }
    }

    async fn health(&self, query: &[(String, String)]) -> Response<Body> {
        let excluded = |alarm: &str| {
            query
                .iter()
                .any(|(key, value)| key == "exclude" && value == alarm)
        };
        let serializable = query
            .iter()
            .any(|(key, value)| key == "serializable" && value == "true");
        let reason = self.reason(&excluded, serializable).await;
        let counts = if reason.is_empty() {
            &self.counts.healthy
        } else {
            &self.counts.unhealthy
        };
        counts.add(1);
        let status = if reason.is_empty() {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
        let page = serde_json::json!({ "health": reason.is_empty().to_string(), "reason": reason });
        // The body is JSON, but etcd sends it as plain text.
        respond(status, "text/plain; charset=utf-8", page.to_string())
    }

    async fn reason(&self, excluded: &(dyn Fn(&str) -> bool + Sync), serializable: bool) -> String {
        let alarms = [
            (NamedHealthCheck::NoSpaceAlarm, "NOSPACE"),
            (NamedHealthCheck::CorruptAlarm, "CORRUPT"),
        ];
        for (check, alarm) in alarms {
            if !excluded(alarm) && self.source.check(check).await.is_err() {
                return format!("ALARM {alarm}");
            }
        }
        if !serializable && self.source.check(NamedHealthCheck::Leader).await.is_err() {
            return "RAFT NO LEADER".into();
        }
        let read = if serializable {
            NamedHealthCheck::SerializableRead
        } else {
            NamedHealthCheck::LinearizableRead
        };
        if let Err(why) = self.source.check(read).await {
            return format!("RANGE ERROR:{why}");
        }
        // Older kubeadm uses the serializable page as its liveness probe, and a restart brings no
        // vote back.
        if !serializable && let Err(why) = self.source.check(NamedHealthCheck::Vote).await {
            return format!("NO VOTE:{why}");
        }
        String::new()
    }
}

/// Request counts of the pages, and the results of their checks.
#[derive(Default)]
struct PageCounts {
    metrics: AtomicCount,
    /// Number of times that `/health` passed.
    healthy: AtomicCount,
    /// Number of times that `/health` failed.
    unhealthy: AtomicCount,
    live: [CheckCounts; LIVE.len()],
    ready: [CheckCounts; READY.len()],
}

/// Results of one check on one page.
#[derive(Default)]
struct CheckCounts {
    succeeded: AtomicCount,
    failed: AtomicCount,
    /// The most recent result.
    healthy: AtomicBool,
}

impl PageCounts {
    fn pages(&self) -> [(&'static str, &'static [NamedHealthCheck], &[CheckCounts]); 2] {
        [("livez", LIVE, &self.live), ("readyz", READY, &self.ready)]
    }

    fn checked(&self, page: &str, check: NamedHealthCheck, healthy: bool) {
        let check_counts = self.pages().into_iter().filter(|(name, ..)| *name == page);
        for (_, checks, check_counts) in check_counts {
            let Some(counts) = checks
                .iter()
                .position(|known| *known == check)
                .map(|place| &check_counts[place])
            else {
                return;
            };
            let count = if healthy {
                &counts.succeeded
            } else {
                &counts.failed
            };
            count.add(1);
            counts.healthy.store(healthy, Ordering::Relaxed);
        }
    }

    fn write(&self, page: &mut MetricsPage) {
        page.one(etcd_server_health_success, self.healthy.get());
        page.one(etcd_server_health_failures, self.unhealthy.get());
        let checks = self.pages().into_iter().flat_map(|(kind, checks, counts)| {
            checks
                .iter()
                .zip(counts)
                .map(move |(check, counts)| (kind, check.name(), counts))
        });
        let last = |counts: &CheckCounts| u8::from(counts.healthy.load(Ordering::Relaxed));
        page.each(
            etcd_server_healthcheck,
            checks
                .clone()
                .map(|(kind, name, counts)| ([kind, name], last(counts))),
        );
        let results = checks.flat_map(|(kind, name, counts)| {
            [
                ([kind, name, "success"], counts.succeeded.get()),
                ([kind, name, "error"], counts.failed.get()),
            ]
        });
        page.each(etcd_server_healthchecks_total, results);
        page.each(
            promhttp_metric_handler_requests_total,
            [(["200"], self.metrics.get())],
        );
        // Always 1, which counts the scrape that is being answered.
        page.one(promhttp_metric_handler_requests_in_flight, 1);
    }
}

/// Splits a query into its pairs of key and value. There is no percent-decoding, because no
/// parameter here needs it.
fn parse_query(query: &str) -> Vec<(String, String)> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            (key.to_owned(), value.to_owned())
        })
        .collect()
}

/// The page `/debug/vars`, on which etcd publishes Go's `expvar` variables. Only the variables that
/// have an equivalent here are included.
fn variables() -> String {
    let (files_max, resident_bytes) =
        ProcessMetrics::read().map_or((0, 0), |it| (it.max_fds, it.resident_bytes));
    let page = serde_json::json!({
        "cmdline": std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect::<Vec<_>>(),
        "file_descriptor_limit": files_max,
        "memstats": { "Sys": resident_bytes },
    });
    format!("{page}\n")
}

fn not_allowed() -> Response<Body> {
    let mut response = text(
        StatusCode::METHOD_NOT_ALLOWED,
        "Method Not Allowed\n".into(),
    );
    response
        .headers_mut()
        .insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}

pub fn text(status: StatusCode, page: String) -> Response<Body> {
    let mut response = respond(status, "text/plain; charset=utf-8", page);
    response.headers_mut().insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

fn respond(status: StatusCode, kind: &'static str, page: String) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(Bytes::from(page))));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    /// An adapter on which the listed checks fail.
    struct Failing(Vec<NamedHealthCheck>);

    #[async_trait]
    impl HttpPageSource for Failing {
        async fn check(&self, check: NamedHealthCheck) -> Result<(), String> {
            if self.0.contains(&check) {
                Err("test failure".into())
            } else {
                Ok(())
            }
        }

        fn metrics(&self, _: &mut MetricsPage, _: bool) {}
    }

    async fn ask(method: Method, failing: &[NamedHealthCheck], path: &str) -> (StatusCode, String) {
        let pages = AdapterPages::new(Arc::new(Failing(failing.to_vec())));
        let request = Request::builder()
            .method(method)
            .uri(path)
            .body(())
            .unwrap();
        let response = pages.answer(&request).await;
        let status = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    async fn get(failing: &[NamedHealthCheck], path: &str) -> (StatusCode, String) {
        ask(Method::GET, failing, path).await
    }

    #[tokio::test]
    async fn srv_2_health_names_the_first_reason_with_etcds_text() {
        let healthy = r#"{"health":"true","reason":""}"#;
        assert_eq!(get(&[], "/health").await, (StatusCode::OK, healthy.into()));
        let unhealthy = |reason: &str| {
            (
                StatusCode::SERVICE_UNAVAILABLE,
                format!(r#"{{"health":"false","reason":"{reason}"}}"#),
            )
        };
        assert_eq!(
            get(&[NamedHealthCheck::NoSpaceAlarm], "/health").await,
            unhealthy("ALARM NOSPACE")
        );
        assert_eq!(
            get(&[NamedHealthCheck::NoSpaceAlarm], "/health?exclude=NOSPACE")
                .await
                .0,
            StatusCode::OK
        );
        assert_eq!(
            get(&[NamedHealthCheck::Leader], "/health").await,
            unhealthy("RAFT NO LEADER")
        );
        assert_eq!(
            get(
                &[NamedHealthCheck::Leader, NamedHealthCheck::LinearizableRead],
                "/health?serializable=true"
            )
            .await
            .0,
            StatusCode::OK
        );
        assert_eq!(
            get(&[NamedHealthCheck::LinearizableRead], "/health").await,
            unhealthy("RANGE ERROR:test failure")
        );
        assert_eq!(
            ask(Method::POST, &[], "/health").await.0,
            StatusCode::METHOD_NOT_ALLOWED
        );
    }

    #[tokio::test]
    async fn srv_2_probes_get_a_line_for_each_check() {
        assert_eq!(get(&[], "/readyz").await, (StatusCode::OK, "ok\n".into()));
        let (status, page) = get(&[NamedHealthCheck::LinearizableRead], "/readyz").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(
            page.contains("[+]serializable_read ok\n[-]linearizable_read failed: test failure\n"),
            "{page}"
        );
        assert_eq!(
            get(
                &[NamedHealthCheck::LinearizableRead],
                "/readyz?exclude=linearizable_read"
            )
            .await
            .0,
            StatusCode::OK
        );
        assert_eq!(
            get(&[NamedHealthCheck::LinearizableRead], "/livez").await.0,
            StatusCode::OK,
            "unready, but still live"
        );
        let (_, page) = get(&[], "/livez/serializable_read?verbose").await;
        assert_eq!(page, "[+]serializable_read ok\nok\n");
        assert_eq!(get(&[], "/livez/nothing").await.0, StatusCode::NOT_FOUND);
    }

    #[tokio::test]
    async fn srv_2_variables_are_shown_as_a_program_in_go_does() {
        let (status, page) = get(&[], "/debug/vars").await;
        let page: serde_json::Value = serde_json::from_str(&page).unwrap();
        assert_eq!(status, StatusCode::OK);
        assert!(
            page["cmdline"].is_array() && page["memstats"]["Sys"].as_u64() > Some(1 << 20),
            "{page}"
        );
        assert_eq!(
            ask(Method::POST, &[], "/debug/vars").await.0,
            StatusCode::METHOD_NOT_ALLOWED
        );
    }

    #[tokio::test]
    async fn srv_2_the_version_is_etcds() {
        let (_, page) = get(&[], "/version").await;
        assert_eq!(
            page,
            r#"{"etcdserver":"3.7.3","etcdcluster":"3.7.0","storage":"3.7.0"}"#
        );
    }
}
