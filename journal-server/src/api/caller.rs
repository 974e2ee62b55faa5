//! Authentication: a caller's identity is the names in the client certificate of its connection.
//!
//! A [`CallerIdentity`] is put into the extensions of every request, and the access rules are
//! applied to it. The content of a request cannot change the caller.

use std::fmt;
use std::sync::Arc;

/// The other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallerIdentity {
    /// No TLS. Rules call it `anonymous`.
    Anonymous,
    /// The names in a certificate that the configured authority signed: first the common name, then
    /// the alternative names.
    Certified { names: Vec<String> },
}

/// The name that rules use for a caller without a certificate.
pub const ANONYMOUS: &str = "anonymous";

impl CallerIdentity {
    /// Reads the names of a certificate whose signature was already verified.
    pub fn of_certificate(der: &[u8]) -> Result<CallerIdentity, String> {
        let names = journal_client::tls::names(der)?;
        if names.is_empty() {
            Err("the certificate has neither a common name nor an alternative name".into())
        } else {
            Ok(CallerIdentity::Certified { names })
        }
    }

    /// The writer name that this caller's entries are stamped with. Empty without a certificate.
    pub fn writer(&self) -> Arc<str> {
        match self {
            CallerIdentity::Anonymous => Arc::default(),
            CallerIdentity::Certified { names } => names
                .first()
                .map_or_else(Arc::default, |name| name.as_str().into()),
        }
    }

    /// Every name that a rule may match.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let (anonymous, names) = match self {
            CallerIdentity::Anonymous => (Some(ANONYMOUS), &[][..]),
            CallerIdentity::Certified { names } => (None, &names[..]),
        };
        anonymous
            .into_iter()
            .chain(names.iter().map(String::as_str))
    }
}

/// The first name, which logs and refusals use.
impl fmt::Display for CallerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.names().next().unwrap_or("nameless"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_has_the_common_name_first_and_each_name_once() {
        let mut params = rcgen::CertificateParams::new(vec![
            "a.example".to_owned(),
            "127.0.0.1".to_owned(),
            "::1".to_owned(),
            "b.example".to_owned(),
        ])
        .unwrap();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "b.example");
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let caller = CallerIdentity::of_certificate(certificate.der()).unwrap();
        assert_eq!(caller.to_string(), "b.example");
        assert_eq!(
            caller.names().collect::<Vec<_>>(),
            ["b.example", "a.example", "127.0.0.1", "::1"]
        );
    }

    #[test]
    fn invalid_certificate_bytes_identify_no_caller() {
        assert!(CallerIdentity::of_certificate(b"").is_err());
        assert!(CallerIdentity::of_certificate(&[0x30; 64]).is_err());
    }

    #[test]
    fn without_a_certificate_the_name_is_anonymous() {
        assert_eq!(CallerIdentity::Anonymous.to_string(), ANONYMOUS);
        assert_eq!(
            CallerIdentity::Anonymous.names().collect::<Vec<_>>(),
            [ANONYMOUS]
        );
    }
}
