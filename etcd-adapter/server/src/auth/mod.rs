//! Authentication: a client proves its identity either with a token, which it gets in exchange for
//! its password, or with the certificate of its connection. Permissions are checked in the
//! replicated state.

pub mod jwt;

use std::sync::Arc;

use etcd_memory::ConnectionCharges;
use http::HeaderMap;
use journal_client::tls::common_name;
use rustls::pki_types::CertificateDer;

/// The headers that may contain a token, in order of precedence.
const TOKEN_HEADERS: [&str; 2] = ["token", "authorization"];
/// A header that etcd's JSON gateway adds to the calls that it forwards. The connection's
/// certificate is ignored for such a call, because it identifies the gateway and not the client.
const GATEWAY_HEADER: &str = "grpcgateway-accept";

/// The common name in the client's certificate. `None` if the client has presented no verified
/// certificate. An empty string if the certificate has no common name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommonName(pub Option<Arc<str>>);

impl CommonName {
    /// Reads the common name from the certificate that a connection's TLS handshake has verified.
    pub fn of(certificate: Option<&CertificateDer<'_>>) -> CommonName {
        CommonName(certificate.map(|der| common_name(der).unwrap_or_default().into()))
    }
}

/// The credentials that a client presents with a call.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    pub token: Option<Arc<str>>,
    pub common_name: CommonName,
    /// The remote address of the connection. Only for metrics, the log and the queue of logins.
    /// `None` for a unix socket.
    pub address: Option<Arc<str>>,
    /// The memory of the connection, which gets the rank of the first user that is identified on
    /// it.
    pub charges: Option<ConnectionCharges>,
    /// Set if the client has connected to another adapter's address, and this adapter serves it as
    /// a standby adapter.
    pub forwarded: Option<crate::tunnel::SeenPosition>,
}

impl Credentials {
    /// Combines the headers of a call with the credentials of its connection.
    pub fn new(headers: &HeaderMap, connection: Credentials) -> Credentials {
        let token = TOKEN_HEADERS
            .iter()
            .find_map(|name| headers.get(*name))
            .map(|value| token_of(value.as_bytes()));
        let Credentials {
            common_name,
            address,
            charges,
            forwarded,
            ..
        } = connection;
        let is_gateway = headers.contains_key(GATEWAY_HEADER);
        let common_name = if is_gateway {
            CommonName::default()
        } else {
            common_name
        };
        Credentials {
            token,
            common_name,
            address,
            charges,
            forwarded,
        }
    }

    pub fn of<T>(request: &tonic::Request<T>) -> Credentials {
        let connection = request.extensions().get().cloned().unwrap_or_default();
        Credentials::new(request.metadata().as_ref(), connection)
    }

    /// The client's address, or `local` if it has none.
    pub fn source(&self) -> &str {
        self.address.as_deref().unwrap_or("local")
    }

    /// The client's name in metrics: `user` if it is not empty, else the certificate's common name,
    /// else the address.
    pub fn name<'a>(&'a self, user: &'a str) -> &'a str {
        let names = [
            Some(user),
            self.common_name.0.as_deref(),
            self.address.as_deref(),
        ];
        names
            .into_iter()
            .flatten()
            .find(|name| !name.is_empty())
            .unwrap_or("local")
    }
}

/// Extracts the token from a header value, and strips the optional `Bearer ` prefix.
pub fn token_of(value: &[u8]) -> Arc<str> {
    String::from_utf8_lossy(value.strip_prefix(b"Bearer ").unwrap_or(value)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn au_11_a_token_comes_in_either_header_with_or_without_bearer() {
        let token = |headers: &[(&'static str, &str)]| {
            let headers = headers
                .iter()
                .map(|(name, value)| ((*name).parse().unwrap(), value.parse().unwrap()));
            Credentials::new(&headers.collect(), Credentials::default()).token
        };
        assert_eq!(token(&[]), None);
        assert_eq!(
            token(&[("authorization", "Bearer a.1")]).as_deref(),
            Some("a.1")
        );
        assert_eq!(
            token(&[("authorization", "b.2"), ("token", "a.1")]).as_deref(),
            Some("a.1")
        );
    }

    #[test]
    fn au_12_a_gateways_certificate_does_not_identify_the_client() {
        let name = || CommonName(Some("root".into()));
        let connection = || Credentials {
            common_name: name(),
            ..Credentials::default()
        };
        let of = |headers: &HeaderMap| Credentials::new(headers, connection()).common_name;
        let mut headers = HeaderMap::new();
        assert_eq!(of(&headers), name());
        headers.insert(GATEWAY_HEADER, "*/*".parse().unwrap());
        assert_eq!(of(&headers), CommonName::default());
    }
}
