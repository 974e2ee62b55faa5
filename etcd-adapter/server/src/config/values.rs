//! Parsers of single values. Each returns a value, or advice on what to write instead.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

pub use journal_service::values::{boolean, duration, size};
use rustls::pki_types::ServerName;

/// An address to listen at or to connect to, in etcd's notation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    /// The URL as the operator wrote it.
    pub text: String,
    pub tls: bool,
    pub place: SocketAddress,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SocketAddress {
    /// `host:port`.
    Tcp(String),
    Unix(PathBuf),
}

/// Which programs can connect to an address, from the fewest to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressExposure {
    /// Those that may use the socket's file.
    File,
    Machine,
    Network,
}

impl Url {
    /// Which programs can connect. Looks only at the text, and resolves no names.
    pub fn reach(&self) -> AddressExposure {
        let is_loopback = |host: &str| {
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
        };
        match &self.place {
            SocketAddress::Unix(_) => AddressExposure::File,
            SocketAddress::Tcp(address) if is_loopback(host_of(address)) => {
                AddressExposure::Machine
            }
            SocketAddress::Tcp(_) => AddressExposure::Network,
        }
    }

    /// The host, as a certificate names it. As in etcd, a socket's file name counts as `host:port`.
    pub fn host(&self) -> Option<ServerName<'static>> {
        let address = match &self.place {
            SocketAddress::Tcp(address) => address.as_str(),
            SocketAddress::Unix(path) => path.file_name()?.to_str()?,
        };
        ServerName::try_from(host_of(address).to_owned()).ok()
    }

    /// The host, if it is written as an IP address.
    pub fn ip(&self) -> Option<IpAddr> {
        let SocketAddress::Tcp(address) = &self.place else {
            return None;
        };
        host_of(address).parse().ok()
    }

    /// Whether `urls` name this address both with TLS and without. One listener then serves both.
    pub fn is_shared_in(&self, urls: &[Url]) -> bool {
        urls.iter()
            .any(|other| other.place == self.place && other.tls != self.tls)
    }

    /// Resolves the URL to TCP socket addresses. Empty for a Unix socket.
    pub fn sockets(&self) -> std::io::Result<Vec<SocketAddr>> {
        match &self.place {
            SocketAddress::Tcp(address) => {
                let mut found: Vec<_> = address.to_socket_addrs()?.collect();
                found.sort();
                found.dedup();
                Ok(found)
            }
            SocketAddress::Unix(_) => Ok(Vec::new()),
        }
    }
}

fn host_of(address: &str) -> &str {
    address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']'])
}

/// `http://host:port`, `https://host:port`, `unix://path` or `unixs://path`.
pub fn url(text: &str) -> Result<Url, String> {
    let advice =
        || "write http://host:port, https://host:port, unix:///path or unixs:///path".to_owned();
    let (scheme, rest) = text.split_once("://").ok_or_else(advice)?;
    let tls = matches!(scheme, "https" | "unixs");
    let place = match scheme {
        "http" | "https" => {
            let address = rest.strip_suffix('/').unwrap_or(rest);
            let (host, port) = address.rsplit_once(':').ok_or_else(advice)?;
            let bracketed = host.starts_with('[') && host.ends_with(']');
            if host.is_empty()
                || port.parse::<u16>().is_err()
                || (host.contains([':', '/', '@']) && !bracketed)
            {
                return Err(advice());
            }
            SocketAddress::Tcp(address.to_owned())
        }
        "unix" | "unixs" if !rest.is_empty() => SocketAddress::Unix(PathBuf::from(rest)),
        _ => return Err(advice()),
    };
    Ok(Url {
        text: text.to_owned(),
        tls,
        place,
    })
}

/// `NAME=URL`: a member and its address.
pub fn member(text: &str) -> Result<(String, Url), String> {
    let (name, place) = text.split_once('=').ok_or("write NAME=URL")?;
    Ok((name.to_owned(), url(place)?))
}

pub fn millis(text: &str) -> Result<Duration, String> {
    text.parse()
        .map(Duration::from_millis)
        .map_err(|_| "write a number of milliseconds".into())
}

pub fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "write a number".into())
}

pub fn address(text: &str) -> Result<String, String> {
    let bare = text
        .strip_prefix("http://")
        .or_else(|| text.strip_prefix("https://"))
        .unwrap_or(text);
    journal_client::transport::check_address(bare)
        .map(|()| bare.to_owned())
        .map_err(|_| "write host:port".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_determines_tls_and_the_address() {
        assert_eq!(
            url("http://localhost:2379").unwrap().place,
            SocketAddress::Tcp("localhost:2379".into())
        );
        assert!(url("https://[::1]:2379").unwrap().tls);
        assert_eq!(
            url("unix:///run/a.sock").unwrap().place,
            SocketAddress::Unix("/run/a.sock".into())
        );
        assert!(url("unixs:///run/a.sock").unwrap().tls);
        for bad in [
            "localhost:2379",
            "http://localhost",
            "ftp://h:1",
            "unix://",
            "http://:80",
            "http://a@b:80",
        ] {
            assert!(url(bad).is_err(), "{bad} was accepted as a URL");
        }
    }
}
