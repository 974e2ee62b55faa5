//! Roles: what the other end of a connection must be, beyond having a certificate of the authority
//! (ADR 32).
//!
//! A host name does not identify a program, because a node and an adapter may share a machine, and
//! each can bind the other's port while that one is down. So `journal certificates` and the chart
//! put the holder's role into each certificate's name, and both ends check it. No host can pass for
//! such a name, because it has a colon.

use std::net::IpAddr;

use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

const NODES: &[&str] = &["journal:node:*"];
const ADAPTERS: &[&str] = &["journal:adapter:*", "etcd:adapter:*"];
const OTHERS: &[&str] = &[
    "journal:archiver",
    "journal:admin",
    "journal:program:*",
    "etcd:archiver",
    "etcd:admin",
];

/// What the other end of a connection must be.
///
/// Certificates from other sources, such as kubeadm, carry no roles. So `Node` and `Adapter` demand
/// nothing if neither end's certificate has a role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertificateRole {
    Node,
    Adapter,
    /// A name in its certificate must match one of a node's `tls-peer-names`.
    Listed(Vec<String>),
}

/// The other end has a certificate of the authority, but is not what it must be.
#[derive(Debug, thiserror::Error)]
#[error("the certificate of `{holder}` is refused, because the other end must be {expected}")]
pub(super) struct WrongRole {
    holder: String,
    expected: String,
}

impl CertificateRole {
    /// Checks the names in the other end's certificate. `own` are the names in this end's.
    pub(super) fn check(&self, own: &[String], other: &[String]) -> Result<(), WrongRole> {
        let has_role = |names| {
            [NODES, ADAPTERS, OTHERS]
                .into_iter()
                .any(|role| is_named(names, role))
        };
        let expected = match self {
            CertificateRole::Node | CertificateRole::Adapter
                if !has_role(own) && !has_role(other) =>
            {
                return Ok(());
            }
            CertificateRole::Node if !is_named(other, NODES) => {
                format!("a node, named {}", NODES[0])
            }
            CertificateRole::Adapter if !is_named(other, ADAPTERS) => {
                format!("an adapter, named {}", ADAPTERS.join(" or "))
            }
            CertificateRole::Listed(patterns) if !is_named(other, patterns) => {
                "a node, named in tls-peer-names".to_owned()
            }
            CertificateRole::Node | CertificateRole::Adapter | CertificateRole::Listed(_) => {
                return Ok(());
            }
        };
        Err(WrongRole {
            holder: other.first().cloned().unwrap_or_default(),
            expected,
        })
    }
}

fn is_named(names: &[String], patterns: &[impl AsRef<str>]) -> bool {
    names.iter().any(|name| {
        patterns
            .iter()
            .any(|pattern| matches(pattern.as_ref(), name))
    })
}

/// Whether the text matches the pattern, where `*` is any text, including none.
pub fn matches(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(first) else {
        return false;
    };
    let Some(last) = parts.next_back() else {
        return rest.is_empty();
    };
    for part in parts {
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

/// The names in a certificate, each once: first the common name, then the alternative names.
pub fn names(der: &[u8]) -> Result<Vec<String>, String> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|error| error.to_string())?;
    let common = certificate
        .subject()
        .iter_common_name()
        .filter_map(|name| name.as_str().ok().map(str::to_owned));
    let alternatives = certificate
        .subject_alternative_name()
        .map_err(|error| error.to_string())?;
    let alternatives = alternatives
        .iter()
        .flat_map(|extension| &extension.value.general_names)
        .filter_map(name_text);
    let mut names = Vec::new();
    for name in common.chain(alternatives) {
        if !name.is_empty() && !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(names)
}

/// An alternative name as text, if its form has one.
pub(super) fn name_text(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) | GeneralName::URI(name) | GeneralName::RFC822Name(name) => {
            Some((*name).to_owned())
        }
        GeneralName::IPAddress(bytes) => ip(bytes).map(|address| address.to_string()),
        _ => None,
    }
}

pub(super) fn ip(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_is_demanded_if_either_certificate_has_one() {
        let accepts = |role: &CertificateRole, own: &str, other: &str| {
            role.check(&[own.into()], &[other.into()]).is_ok()
        };
        for own in [
            "journal:adapter:a",
            "journal:archiver",
            "journal:admin",
            "etcd:admin",
            "audit-writer",
        ] {
            assert!(
                accepts(&CertificateRole::Node, own, "journal:node:a")
                    && !accepts(&CertificateRole::Node, own, "journal:adapter:a")
            );
            assert!(
                accepts(&CertificateRole::Adapter, own, "etcd:adapter:a")
                    && !accepts(&CertificateRole::Adapter, own, "journal:node:a")
            );
            assert_eq!(
                accepts(&CertificateRole::Node, own, "host.example"),
                own == "audit-writer"
            );
        }
        let listed = CertificateRole::Listed(vec!["n*".into()]);
        assert!(accepts(&listed, "n1", "n2") && !accepts(&listed, "n1", "host.example"));
    }
}
