//! Parsers of single values. Each returns a value, or advice on what to write instead.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

pub use journal_service::values::{boolean, duration, size};

/// An address to listen at or to connect to, in etcd's notation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    /// The URL as the operator wrote it.
    pub text: String,
    pub tls: bool,
    pub place: Place,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// `host:port`.
    Tcp(String),
    Unix(PathBuf),
}

impl Url {
    /// Whether the address is reachable only from this machine. Looks only at the text, and resolves no names.
    pub fn is_local(&self) -> bool {
        let Place::Tcp(address) = &self.place else { return true };
        let host = address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']);
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }

    /// Resolves the URL to TCP socket addresses. Empty for a Unix socket.
    pub fn sockets(&self) -> std::io::Result<Vec<SocketAddr>> {
        match &self.place {
            Place::Tcp(address) => {
                let mut found: Vec<_> = address.to_socket_addrs()?.collect();
                found.sort();
                found.dedup();
                Ok(found)
            }
            Place::Unix(_) => Ok(Vec::new()),
        }
    }
}

/// `http://host:port`, `https://host:port`, `unix://path` or `unixs://path`.
pub fn url(text: &str) -> Result<Url, String> {
    let advice = || "write http://host:port, https://host:port, unix:///path or unixs:///path".to_owned();
    let (scheme, rest) = text.split_once("://").ok_or_else(advice)?;
    let tls = matches!(scheme, "https" | "unixs");
    let place = match scheme {
        "http" | "https" => {
            let address = rest.strip_suffix('/').unwrap_or(rest);
            let (host, port) = address.rsplit_once(':').ok_or_else(advice)?;
            let bracketed = host.starts_with('[') && host.ends_with(']');
            if host.is_empty() || port.parse::<u16>().is_err() || (host.contains([':', '/', '@']) && !bracketed) {
                return Err(advice());
            }
            Place::Tcp(address.to_owned())
        }
        "unix" | "unixs" if !rest.is_empty() => Place::Unix(PathBuf::from(rest)),
        _ => return Err(advice()),
    };
    Ok(Url { text: text.to_owned(), tls, place })
}

/// `NAME=URL`: a member and its address.
pub fn member(text: &str) -> Result<(String, Url), String> {
    let (name, place) = text.split_once('=').ok_or("write NAME=URL")?;
    Ok((name.to_owned(), url(place)?))
}

pub fn millis(text: &str) -> Result<Duration, String> {
    text.parse().map(Duration::from_millis).map_err(|_| "write a number of milliseconds".into())
}

pub fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "write a number".into())
}

pub fn address(text: &str) -> Result<String, String> {
    let bare = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://")).unwrap_or(text);
    journal_client::transport::check_address(bare).map(|()| bare.to_owned()).map_err(|_| "write host:port".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_determines_tls_and_the_address() {
        assert_eq!(url("http://localhost:2379").unwrap().place, Place::Tcp("localhost:2379".into()));
        assert!(url("https://[::1]:2379").unwrap().tls);
        assert_eq!(url("unix:///run/a.sock").unwrap().place, Place::Unix("/run/a.sock".into()));
        assert!(url("unixs:///run/a.sock").unwrap().tls);
        for bad in ["localhost:2379", "http://localhost", "ftp://h:1", "unix://", "http://:80", "http://a@b:80"] {
            assert!(url(bad).is_err(), "{bad} was accepted as a URL");
        }
    }
}
