//! etcd's protections against web pages: CORS, and the check of the `Host` header. They apply to
//! all HTTP requests other than gRPC calls.
//!
//! Both limit what a web page can do to an adapter that is reachable from the browser's machine.
//! CORS lists the origins whose pages may read responses. The host check prevents DNS rebinding, in
//! which an attacker points the page's own host name at the adapter's address, so that the browser
//! mistakes the adapter for the page's server. Such a request still has the attacker's host name in
//! `Host`. TLS requests skip the host check, because the browser has already compared the host name
//! with the adapter's certificate.

use http::uri::Authority;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use tonic::body::Body;

use super::pages::text;
use crate::config::HttpConfig;

/// Whether a list allows a name. An empty list allows all, as in etcd.
fn allows(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|allowed| allowed == "*" || allowed == name)
}

/// Answers two kinds of request directly: a request for a forbidden host, and a CORS preflight
/// request. `None` for all other requests.
pub fn answer<B>(
    rules: &HttpConfig,
    request: &Request<B>,
    has_tls: bool,
) -> Option<Response<Body>> {
    let host = host(request);
    if !has_tls && !allows(&rules.hosts, &host) {
        let message = format!(
            "\nThe request is for the host {host:?}, which is not in the list of allowed hosts.\n\n\
             Either use TLS, or add the name to the list, for example --host-whitelist {host:?}\n\n"
        );
        return Some(text(StatusCode::MISDIRECTED_REQUEST, message));
    }
    (request.method() == Method::OPTIONS).then(|| {
        let mut response = Response::new(Body::empty());
        add_cors_headers(rules, request.headers().get(header::ORIGIN), &mut response);
        response
    })
}

/// Adds the CORS headers if this origin is allowed. They tell the browser that the origin's pages
/// may read the response.
pub fn add_cors_headers(
    rules: &HttpConfig,
    origin: Option<&HeaderValue>,
    response: &mut Response<Body>,
) {
    let origin = match origin {
        _ if allows(&rules.origins, "*") => HeaderValue::from_static("*"),
        Some(origin)
            if origin
                .to_str()
                .is_ok_and(|origin| allows(&rules.origins, origin)) =>
        {
            origin.clone()
        }
        _ => return,
    };
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
    let allowed = HeaderValue::from_static("accept, content-type, authorization");
    headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed);
}

/// The host name in the request, without the port.
fn host<B>(request: &Request<B>) -> String {
    let header = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    let authority = header
        .and_then(|host| host.parse().ok())
        .or_else(|| request.uri().authority().cloned());
    let host = authority.as_ref().map_or("", Authority::host);
    host.trim_matches(['[', ']']).to_owned()
}
