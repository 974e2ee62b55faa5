//! The HTTP pages for operators, health probes and Prometheus: `/`, `/livez`, `/readyz`,
//! `/metrics`, `/status.json`.
//!
//! The pages are served over HTTP/1.1 and HTTP/2, on the same port as the gRPC services. If
//! `metrics-listen` is set, they are served at that address, too. The pages show nothing about
//! entries and change nothing.

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body_util::Full;
use metrics_exporter_prometheus::PrometheusHandle;
use serde::Serialize;
use tonic::body::Body;

use crate::api::caller::CallerIdentity;
use crate::api::rules::AccessRules;
use crate::api::{REASON_HIDDEN, ServiceGate};
use crate::process::health::{HealthLine, HealthRegistry};
use crate::view::hosts::PageHosts;
use crate::view::live::{LiveView, PAGE_POLICY, page_with};

/// Everything that the pages show.
#[derive(Clone)]
pub struct NodePages {
    pub health: HealthRegistry,
    pub metrics: PrometheusHandle,
    pub live_view: LiveView,
    pub hosts: PageHosts,
    /// Limits `/status.json` to what the caller may see. With `None`, the page shows everything.
    pub gate: Option<ServiceGate>,
    /// Decides which callers get the metrics and the reasons of troubles. Both can name any
    /// journal.
    pub rules: AccessRules,
}

/// Whether the request is a gRPC call, to be answered by a service. HTTP/1.1 does not count,
/// because a browser speaks it in plaintext: by DNS rebinding, any web page could then call a node
/// without TLS.
pub fn is_grpc<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

#[derive(Serialize)]
struct Report {
    ok: bool,
    checks: Vec<HealthLine>,
}

impl NodePages {
    pub async fn answer<B>(
        &self,
        request: &Request<B>,
        caller: &CallerIdentity,
        has_tls: bool,
    ) -> Response<Body> {
        if request.method() != Method::GET && request.method() != Method::HEAD {
            let mut response = text(
                StatusCode::METHOD_NOT_ALLOWED,
                "only GET is answered here\n".into(),
            );
            response
                .headers_mut()
                .insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
            return response;
        }
        if let Err(why) = self.hosts.check(request, has_tls) {
            return text(StatusCode::MISDIRECTED_REQUEST, why.into());
        }
        let shows_all = self.rules.shows_all(caller);
        match request.uri().path() {
            "/metrics" if !shows_all => text(
                StatusCode::FORBIDDEN,
                format!("`{caller}` needs a rule for the journals `*` to read the metrics\n"),
            ),
            "/metrics" => {
                let page = crate::process::metrics::render(&self.metrics);
                respond(StatusCode::OK, journal_service::metrics::CONTENT_TYPE, page)
            }
            "/livez" => self.state(request, shows_all, "live", |line| line.live),
            "/readyz" => self.state(request, shows_all, "ready", |line| line.ready),
            "/" => {
                let mut response = respond(StatusCode::OK, "text/html; charset=utf-8", page_with(""));
                let policy = HeaderValue::from_static(PAGE_POLICY);
                response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
                response
            }
            "/status.json" => {
                if let Err(why) = self.rules.decide_status(caller) {
                    return text(StatusCode::FORBIDDEN, format!("{why}\n"));
                }
                let limit = |status: &mut _| self.gate.iter().for_each(|gate| gate.limit(status, caller));
                match self.live_view.json(limit).await {
                    Ok(view) => respond(StatusCode::OK, "application/json", view),
                    Err(why) => text(StatusCode::SERVICE_UNAVAILABLE, why + "\n"),
                }
            }
            _ => text(
                StatusCode::NOT_FOUND,
                "pages: / /livez /readyz /metrics /status.json (and /journals/NAME on the main port)\n".into(),
            ),
        }
    }

    fn state<B>(
        &self,
        request: &Request<B>,
        shows_all: bool,
        what: &str,
        passes: fn(&HealthLine) -> bool,
    ) -> Response<Body> {
        let mut checks = self.health.report();
        if !shows_all {
            // The name of a check can contain a journal's name, too.
            checks.retain(|line| !line.trouble.is_empty());
            for line in &mut checks {
                (line.name, line.reason) = (line.trouble.clone(), REASON_HIDDEN.to_owned());
            }
        }
        let ok = checks.iter().all(passes);
        let status = if ok {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };

        let accept = request
            .headers()
            .get(header::ACCEPT)
            .and_then(|accept| accept.to_str().ok())
            .unwrap_or_default();
        if accept.contains("application/json") {
            let page =
                serde_json::to_string(&Report { ok, checks }).expect("names and reasons are texts");
            return respond(status, "application/json", page + "\n");
        }
        let verbose = request
            .uri()
            .query()
            .is_some_and(|query| query.split('&').any(|key| key.starts_with("verbose")));
        let mut page = String::new();
        for line in checks.iter().filter(|line| verbose || !passes(line)) {
            let mark = if passes(line) { '+' } else { '-' };
            page.push_str(&if line.trouble.is_empty() {
                format!("[{mark}] {}: ok\n", line.name)
            } else {
                format!("[{mark}] {}: {}\n", line.trouble, line.reason)
            });
        }
        page.push_str(&if ok {
            "ok\n".to_owned()
        } else {
            format!("not {what}\n")
        });
        text(status, page)
    }
}

fn text(status: StatusCode, page: String) -> Response<Body> {
    respond(status, "text/plain; charset=utf-8", page)
}

fn respond(status: StatusCode, kind: &'static str, page: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(page.into())));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http_body_util::BodyExt;
    use journal_client::{ClientSettings, Cluster, TcpConnector};
    use proto::Trouble;

    use super::*;

    fn pages() -> NodePages {
        let connector = Arc::new(TcpConnector::new(None, false).unwrap());
        let cluster = Cluster::new(["127.0.0.1:1"], connector, ClientSettings::default()).unwrap();
        let health = HealthRegistry::default();
        let metrics = crate::process::metrics::handle();
        NodePages {
            health,
            metrics,
            live_view: LiveView::new(cluster.admin()),
            hosts: PageHosts::default(),
            gate: None,
            rules: AccessRules::open(None),
        }
    }

    async fn get(pages: &NodePages, path: &str, accept: &str) -> (StatusCode, String) {
        let request = Request::get(path)
            .header(header::ACCEPT, accept)
            .body(())
            .unwrap();
        let response = pages
            .answer(&request, &CallerIdentity::Anonymous, false)
            .await;
        let status = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn a_page_lists_healthy_parts_only_when_verbose() {
        let pages = pages();
        let disk = pages.health.check("disk");
        let group = pages.health.check("group kubernetes");
        assert_eq!(
            get(&pages, "/readyz", "*/*").await,
            (StatusCode::OK, "ok\n".into())
        );

        group.not_ready(Trouble::NO_LEADER, "kubernetes, for 3 s");
        disk.degraded(Trouble::DISK_SLOW, "a sync takes 2 s");
        let (status, page) = get(&pages, "/readyz", "*/*").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(page, "[-] no-leader: kubernetes, for 3 s\nnot ready\n");
        let (status, page) = get(&pages, "/livez?verbose", "*/*").await;
        assert_eq!(status, StatusCode::OK, "an unready node is still live");
        assert_eq!(
            page,
            "[+] disk-slow: a sync takes 2 s\n[+] no-leader: kubernetes, for 3 s\nok\n"
        );

        let (status, page) = get(&pages, "/readyz", "application/json").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        let page: serde_json::Value = serde_json::from_str(&page).unwrap();
        assert_eq!(page["ok"], false);
        assert_eq!(page["checks"][0]["name"], "disk");
        assert_eq!(page["checks"][1]["trouble"], "no-leader");
    }

    #[tokio::test]
    async fn no_page_names_a_journal_to_a_caller_without_rules() {
        let pages = NodePages {
            rules: AccessRules::parse("rules".as_ref(), "", None).unwrap(),
            ..pages()
        };
        let check = pages.health.check("entries of kubernetes");
        check.not_ready(Trouble::NO_LEADER, "kubernetes, for 3 s");
        for accept in ["*/*", "application/json"] {
            let (status, page) = get(&pages, "/readyz", accept).await;
            assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
            assert!(
                page.contains("no-leader") && !page.contains("kubernetes"),
                "{page}"
            );
        }
        assert_eq!(
            get(&pages, "/metrics", "*/*").await.0,
            StatusCode::FORBIDDEN
        );
    }

    #[tokio::test]
    async fn unknown_paths_and_methods_are_refused() {
        let pages = pages();
        assert_eq!(get(&pages, "/other", "*/*").await.0, StatusCode::NOT_FOUND);
        let post = Request::post("/livez").body(()).unwrap();
        assert_eq!(
            pages
                .answer(&post, &CallerIdentity::Anonymous, false)
                .await
                .status(),
            StatusCode::METHOD_NOT_ALLOWED
        );
    }
}
