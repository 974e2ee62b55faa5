//! The self-signed certificates of `--auto-tls` and `--peer-auto-tls`. As with etcd, they are kept
//! in the data directory, so that a client that was told to trust one can still do so after a
//! restart.

use std::fs::DirBuilder;
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Context;
use journal_client::tls::TlsIdentity;
use openssl::asn1::Asn1Time;
use openssl::bn::{BigNum, MsbOption};
use openssl::ec::{EcGroup, EcKey};
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{PKey, Private};
use openssl::x509::extension::{BasicConstraints, ExtendedKeyUsage, SubjectAlternativeName};
use openssl::x509::{X509, X509Name};
use rustls::pki_types::ServerName;

use crate::config::{Config, SelfSignedCertificate};

/// Makes the certificates that the configuration asks for, unless valid ones are there.
pub fn ensure(config: &Config) -> anyhow::Result<()> {
    for wanted in config.self_signed.iter().chain(&config.peers.self_signed) {
        let TlsIdentity { cert, key } = &wanted.identity;
        if !is_usable(&wanted.identity).unwrap_or(false) {
            let (certificate, private) =
                generate_certificate(wanted).context("cannot make a self-signed certificate")?;
            write(key, &private.private_key_to_pem_pkcs8()?)?;
            write(cert, &certificate.to_pem()?)?;
            tracing::info!(path = %cert.display(), "self-signed certificate created");
        }
    }
    Ok(())
}

/// Whether the certificate has not expired, and belongs to the key. A crash between the two writes
/// leaves a pair that does not belong together.
fn is_usable(files: &TlsIdentity) -> anyhow::Result<bool> {
    let certificate = X509::from_pem(&std::fs::read(&files.cert)?)?;
    let key = PKey::private_key_from_pem(&std::fs::read(&files.key)?)?;
    Ok(certificate.not_after() > Asn1Time::days_from_now(0)?
        && certificate.public_key()?.public_eq(&key))
}

fn generate_certificate(
    wanted: &SelfSignedCertificate,
) -> Result<(X509, PKey<Private>), ErrorStack> {
    let curve = EcGroup::from_curve_name(Nid::X9_62_PRIME256V1)?;
    let key = PKey::from_ec_key(EcKey::generate(&curve)?)?;
    let mut name = X509Name::builder()?;
    name.append_entry_by_nid(Nid::ORGANIZATIONNAME, "etcd-adapter")?;
    let name = name.build();
    let mut serial = BigNum::new()?;
    serial.rand(127, MsbOption::ONE, false)?;
    let serial = serial.to_asn1_integer()?;
    let from = Asn1Time::days_from_now(0)?;
    let until = Asn1Time::days_from_now(365 * u32::from(wanted.years))?;

    let mut builder = X509::builder()?;
    // Versions are counted from 0.
    builder.set_version(2)?;
    builder.set_serial_number(&serial)?;
    builder.set_subject_name(&name)?;
    builder.set_issuer_name(&name)?;
    builder.set_pubkey(&key)?;
    builder.set_not_before(&from)?;
    builder.set_not_after(&until)?;
    builder.append_extension(BasicConstraints::new().critical().build()?)?;
    builder.append_extension(
        ExtendedKeyUsage::new()
            .server_auth()
            .client_auth()
            .build()?,
    )?;
    if !wanted.hosts.is_empty() {
        let mut hosts = SubjectAlternativeName::new();
        for host in &wanted.hosts {
            match host {
                ServerName::IpAddress(address) => hosts.ip(&IpAddr::from(*address).to_string()),
                name => hosts.dns(&name.to_str()),
            };
        }
        let hosts = hosts.build(&builder.x509v3_context(None, None))?;
        builder.append_extension(hosts)?;
    }
    builder.sign(&key, MessageDigest::sha256())?;
    Ok((builder.build(), key))
}

/// Replaces a file atomically. Only its owner can read it.
fn write(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let written = || -> std::io::Result<()> {
        let dir = path.parent().unwrap_or(Path::new("."));
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(content)?;
        file.persist(path)?;
        Ok(())
    };
    written().with_context(|| format!("cannot write {}", path.display()))
}
