//! Checks client certificates: authority, revocation, names and role. A server's names and role are
//! checked here, too.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, OtherError, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::go_rules::{self, Usage};
use super::roles::{self, CertificateRole};
use super::trust::{PresentedChain, TrustedAuthorities};
use super::{TlsError, TlsIdentity, parse, read_certificates, signatures};

/// What a server requires of a client's certificate.
#[derive(Debug, Clone, PartialEq)]
pub struct ClientCertRequirements {
    /// Certificates (PEM) of the authorities that must have issued the client's certificate.
    pub ca: PathBuf,
    /// A file with the revocation lists of those authorities. It holds one or more lists in PEM, or
    /// one list in DER.
    pub revoked: Option<PathBuf>,
    /// Subject alternative names (DNS names and IP addresses). The certificate must have one of
    /// them. An empty list turns this check off.
    pub names: Vec<ServerName<'static>>,
    /// Common names. The certificate must have one of them. An empty list turns this check off.
    pub common_names: Vec<String>,
    /// Admit a client only if its certificate could also serve as a server's: the extended key
    /// usage must allow server authentication.
    pub servers_only: bool,
    /// The role that the certificate must have. `None` turns this check off.
    pub role: Option<CertificateRole>,
}

impl ClientCertRequirements {
    /// Admits every client with a certificate of these authorities.
    pub fn of(ca: PathBuf) -> ClientCertRequirements {
        ClientCertRequirements {
            ca,
            revoked: None,
            names: Vec::new(),
            common_names: Vec::new(),
            servers_only: false,
            role: None,
        }
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &Path> {
        [Some(&self.ca), self.revoked.as_ref()]
            .into_iter()
            .flatten()
            .map(PathBuf::as_path)
    }
}

/// Whether a certificate's subject alternative names cover one of these host names or IP addresses.
pub fn is_valid_for(certificate: &CertificateDer<'_>, hosts: &[ServerName<'_>]) -> bool {
    parse(certificate)
        .is_some_and(|own| hosts.iter().any(|host| go_rules::is_valid_for(&own, host)))
}

/// The common name of a certificate's subject. If there are several, the last one counts, as in Go.
pub fn common_name(der: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let name = certificate.subject().iter_common_name().last()?;
    name.as_str().ok().map(str::to_owned)
}

/// Whether a server may use a certificate: its extended key usage is absent or includes server
/// authentication.
fn is_for_servers(der: &[u8]) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return false;
    };
    certificate
        .extended_key_usage()
        .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.any || usage.value.server_auth))
}

/// Checks the other end's certificate against everything that [`ClientCertRequirements`] requires.
#[derive(Debug)]
pub(super) struct CertificateVerifier {
    pub trust: TrustedAuthorities,
    clients: ClientCertRequirements,
    /// The names in this end's certificate.
    own: Vec<String>,
}

impl CertificateVerifier {
    pub fn new(
        clients: &ClientCertRequirements,
        own: Option<&TlsIdentity>,
    ) -> Result<CertificateVerifier, TlsError> {
        let trust = TrustedAuthorities::read(&clients.ca, clients.revoked.as_deref())?;
        let chain = own
            .map(|own| read_certificates(&own.cert))
            .transpose()?
            .unwrap_or_default();
        let own = chain
            .first()
            .and_then(|own| roles::names(own).ok())
            .unwrap_or_default();
        Ok(CertificateVerifier {
            trust,
            clients: clients.clone(),
            own,
        })
    }

    pub fn check_names(&self, other: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let ClientCertRequirements {
            names,
            common_names,
            role,
            ..
        } = &self.clients;
        if let Some(role) = role {
            let other = roles::names(other).map_err(|_| CertificateError::BadEncoding)?;
            role.check(&self.own, &other)
                .map_err(|wrong| OtherError(Arc::new(wrong)))?;
        }
        let has_common_name =
            || common_name(other).is_some_and(|name| common_names.contains(&name));
        if (names.is_empty() || is_valid_for(other, names))
            && (common_names.is_empty() || has_common_name())
        {
            Ok(())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }
}

impl ClientCertVerifier for CertificateVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.trust.subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.trust.verify(PresentedChain {
            leaf: end_entity,
            intermediates,
            usage: Usage::Client,
            now,
        })?;
        self.check_names(end_entity)?;
        if !self.clients.servers_only || is_for_servers(end_entity) {
            Ok(ClientCertVerified::assertion())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        signatures::verify(message, cert, dss, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        signatures::verify(message, cert, dss, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signatures::schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa,
        KeyPair,
    };

    use super::*;

    #[test]
    fn servers_only_refuses_a_client_only_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let ca = dir.path().join("ca.pem");
        std::fs::write(&ca, issuer.pem()).unwrap();
        let admits = |servers_only: bool, usages: &[ExtendedKeyUsagePurpose]| {
            let mut params = CertificateParams::new(vec!["a".to_owned()]).unwrap();
            params.extended_key_usages = usages.to_vec();
            let certificate = params
                .signed_by(&KeyPair::generate().unwrap(), &issuer)
                .unwrap();
            let verifier = CertificateVerifier::new(
                &ClientCertRequirements {
                    servers_only,
                    ..ClientCertRequirements::of(ca.clone())
                },
                None,
            )
            .unwrap();
            verifier
                .verify_client_cert(certificate.der(), &[], UnixTime::now())
                .is_ok()
        };
        let client = ExtendedKeyUsagePurpose::ClientAuth;
        let server = ExtendedKeyUsagePurpose::ServerAuth;
        assert!(admits(false, std::slice::from_ref(&client)));
        assert!(!admits(true, std::slice::from_ref(&client)));
        assert!(admits(true, &[client, server]) && admits(true, &[]));
    }

    #[test]
    fn the_last_common_name_of_a_certificate_counts() {
        let mut params = rcgen::CertificateParams::new(vec!["host.example".to_owned()]).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let certify = |params: &rcgen::CertificateParams| {
            let key = rcgen::KeyPair::generate().unwrap();
            params.clone().self_signed(&key).unwrap().der().to_vec()
        };
        assert_eq!(common_name(&certify(&params)), None);
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "alice");
        assert_eq!(common_name(&certify(&params)).as_deref(), Some("alice"));
        assert_eq!(common_name(b"no certificate"), None);
    }
}
