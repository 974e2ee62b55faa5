//! Keeps the status page from other web pages, which could read it by DNS rebinding.
//!
//! In that attack, a web page points its own host name at this server, so that the browser takes
//! the server for the page's origin. With TLS, the browser then refuses the server's certificate.
//! Without TLS, only `Host` shows the attack, because it still has the attacker's name. That name
//! must resolve through the public DNS. So addresses, and names that exist only in a private
//! network, need no configuration.
//!
//! Health pages and metrics are not checked, because probes and scrapers call a server by names
//! that the server cannot know.

use std::net::IpAddr;
use std::sync::Arc;

use http::{Request, Uri, header};

/// The endings of names that the public DNS does not resolve. The last one is that of Kubernetes.
const PRIVATE_ENDINGS: [&str; 5] = [".localhost", ".local", ".internal", ".home.arpa", ".svc"];

/// The public host names at which a server shows its status page without TLS.
#[derive(Clone, Default)]
pub struct PageHosts(Arc<[String]>);

impl PageHosts {
    /// Each of the server's `own` addresses is a URL, `host:port`, or a host.
    pub fn new<'a>(own: impl IntoIterator<Item = &'a String>) -> PageHosts {
        PageHosts(own.into_iter().filter_map(|it| host_of(it)).collect())
    }

    /// Fails if the request asks for the status page at a name that may be an attacker's. The error
    /// is the text of the answer.
    pub fn check<B>(&self, request: &Request<B>, has_tls: bool) -> Result<(), &'static str> {
        if has_tls || !matches!(request.uri().path(), "/" | "/status.json") {
            return Ok(());
        }
        let called = match request.headers().get(header::HOST) {
            Some(called) => called.to_str().unwrap_or_default(),
            // HTTP/2 has the host in the URI.
            None => match request.uri().host() {
                Some(host) => host,
                // A browser always names a host.
                None => return Ok(()),
            },
        };
        if host_of(called).is_some_and(|host| is_private(&host) || self.0.contains(&host)) {
            return Ok(());
        }
        Err(
            "this host name could belong to another web site (DNS rebinding): open the page by an \
             IP address, as localhost, or by the name that this server advertises\n",
        )
    }
}

fn host_of(address: &str) -> Option<String> {
    let uri: Uri = address.parse().ok()?;
    Some(uri.host()?.trim_matches(['[', ']']).to_ascii_lowercase())
}

fn is_private(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
        || !host.contains('.')
        || PRIVATE_ENDINGS.iter().any(|ending| host.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_foreign_public_name_is_refused_the_status() {
        let own = ["a.example.org:7400", "https://b.example.org:2379", "*"].map(String::from);
        let hosts = PageHosts::new(&own);
        let passes = |host: &str, path: &str, has_tls: bool| {
            let by_header = Request::get(path).header(header::HOST, host);
            let by_uri = Request::get(format!("http://{host}{path}"));
            let [by_header, by_uri] = [by_header, by_uri]
                .map(|request| hosts.check(&request.body(()).unwrap(), has_tls).is_ok());
            assert_eq!(by_header, by_uri, "{host}");
            by_header
        };
        for host in [
            "10.0.0.1:7401",
            "[::1]:7401",
            "localhost:8080",
            "cp1",
            "journal-0.journal.default.svc:7401",
            "journal.default.svc.cluster.local",
            "A.example.org:7401",
            "b.example.org",
        ] {
            assert!(passes(host, "/status.json", false), "{host}");
        }
        for host in [
            "evil.example:7401",
            "127.0.0.1.evil.example",
            "a.example.org.evil.example",
            "a.local.evil.example",
        ] {
            assert!(!passes(host, "/status.json", false), "{host}");
            assert!(!passes(host, "/", false), "{host}");
            assert!(passes(host, "/status.json", true), "{host}");
            assert!(passes(host, "/readyz", false), "{host}");
        }
        let malformed = Request::get("/").header(header::HOST, "a{b.evil.example");
        assert!(hosts.check(&malformed.body(()).unwrap(), false).is_err());
    }
}
