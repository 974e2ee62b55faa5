//! Certificates for a cluster on this machine: an authority, a certificate for every node and for a
//! client, and certificates of an unknown authority.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    SanType,
};

/// The paths of a certificate, its key, and the certificate of the authority to trust.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl CertificateFiles {
    /// The flags with which `etcd-adapter` presents this certificate to journal nodes.
    pub fn journal_flags(&self) -> [String; 3] {
        let files = [("ca", &self.ca), ("cert", &self.cert), ("key", &self.key)];
        files.map(|(what, file)| format!("--journal-{what}-file={}", file.display()))
    }
}

/// The name in a client's certificate.
pub const CLIENT: &str = "operator";
/// How long the certificates of servers are valid. That of [`CLIENT`] does not expire.
pub(crate) const VALID_FOR: Duration = Duration::from_secs(5 * 365 * 24 * 3600);

/// Creates an authority in `dir`, and certificates for these names and for `CLIENT`. Does nothing
/// if an earlier call has already filled `dir`.
pub fn issue(dir: &Path, names: &[&str]) -> anyhow::Result<()> {
    if certificate_files(dir, CLIENT).cert.exists() {
        return Ok(());
    }
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let authority = Authority::new("cluster authority")?;
    authority.publish(&dir.join("ca.pem"))?;
    for name in names {
        authority.sign(name, &certificate_files(dir, name))?;
    }
    authority.sign(CLIENT, &certificate_files(dir, CLIENT))?;
    Ok(())
}

/// Creates a certificate with the name of a node or client, issued by an unknown authority. The
/// returned `ca` is the real authority in `dir`. A process with these files therefore trusts the
/// nodes, but the nodes reject its certificate.
pub fn forge(dir: &Path, name: &str) -> anyhow::Result<CertificateFiles> {
    let mut forged = certificate_files(dir, &format!("forged-{name}"));
    forged.ca = dir.join("ca.pem");
    Authority::new("another authority")?.sign(name, &forged)?;
    Ok(forged)
}

/// Replaces the authority and all certificates, file by file, as an operator would. Running
/// processes are not notified.
pub struct Renewal {
    dir: PathBuf,
    names: Vec<String>,
    old: String,
    new: Authority,
}

impl Renewal {
    /// Creates the new authority, and saves a copy of the client's current certificate for
    /// [`Renewal::outdated`].
    pub fn begin(dir: &Path, nodes: &[&str]) -> anyhow::Result<Renewal> {
        let old = std::fs::read_to_string(dir.join("ca.pem"))?;
        let new = Authority::new("the next authority")?;
        let now = certificate_files(dir, CLIENT);
        let kept = outdated(dir);
        std::fs::copy(&now.cert, &kept.cert)?;
        std::fs::copy(&now.key, &kept.key)?;
        write_atomically(&kept.ca, &format!("{old}{}", new.pem))?;
        let names = nodes
            .iter()
            .copied()
            .chain([CLIENT])
            .map(str::to_owned)
            .collect();
        Ok(Renewal {
            dir: dir.to_owned(),
            names,
            old,
            new,
        })
    }

    /// From now on all nodes and clients trust both authorities.
    pub fn trust_both(&self) -> anyhow::Result<()> {
        write_atomically(
            &self.dir.join("ca.pem"),
            &format!("{}{}", self.old, self.new.pem),
        )
    }

    /// Issues new certificates for all nodes and for the client.
    pub fn sign_all(&self) -> anyhow::Result<()> {
        self.names
            .iter()
            .try_for_each(|name| self.new.sign(name, &certificate_files(&self.dir, name)))
    }

    /// From now on only the new authority is trusted.
    pub fn trust_new_only(&self) -> anyhow::Result<()> {
        write_atomically(&self.dir.join("ca.pem"), &self.new.pem)
    }

    /// The client's old certificate, with a `ca` file that contains both authorities.
    pub fn outdated(&self) -> CertificateFiles {
        outdated(&self.dir)
    }
}

fn outdated(dir: &Path) -> CertificateFiles {
    CertificateFiles {
        ca: dir.join("both.pem"),
        ..certificate_files(dir, &format!("outdated-{CLIENT}"))
    }
}

/// Replaces a file atomically, so that a reader finds the old content or the new one.
fn write_atomically(at: &Path, text: &str) -> anyhow::Result<()> {
    let fresh = at.with_extension("fresh");
    std::fs::write(&fresh, text).with_context(|| format!("cannot write {}", fresh.display()))?;
    std::fs::rename(&fresh, at).with_context(|| format!("cannot replace {}", at.display()))
}

/// The paths of the certificate files of that name.
pub fn certificate_files(dir: &Path, name: &str) -> CertificateFiles {
    CertificateFiles {
        ca: dir.join("ca.pem"),
        cert: dir.join(format!("{name}.pem")),
        key: dir.join(format!("{name}.key")),
    }
}

struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    fn new(name: &str) -> anyhow::Result<Authority> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Authority {
            issuer: Issuer::new(params, key),
            pem,
        })
    }

    fn publish(&self, at: &Path) -> anyhow::Result<()> {
        write_atomically(at, &self.pem)
    }

    fn sign(&self, name: &str, at: &CertificateFiles) -> anyhow::Result<()> {
        let mut params = CertificateParams::new(vec![name.to_owned()])?;
        params.distinguished_name.push(DnType::CommonName, name);
        params
            .subject_alt_names
            .push(SanType::IpAddress(IpAddr::V4(Ipv4Addr::LOCALHOST)));
        if name != CLIENT {
            params.not_after = (SystemTime::now() + VALID_FOR).into();
        }
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        write_atomically(&at.cert, &certificate.pem())?;
        write_atomically(&at.key, &key.serialize_pem())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_issued_once() {
        let dir = tempfile::tempdir().unwrap();
        issue(dir.path(), &["n1"]).unwrap();
        let before = std::fs::read(certificate_files(dir.path(), "n1").cert).unwrap();
        issue(dir.path(), &["n1"]).unwrap();
        assert_eq!(
            std::fs::read(certificate_files(dir.path(), "n1").cert).unwrap(),
            before
        );
        let forged = forge(dir.path(), "n1").unwrap();
        assert_ne!(std::fs::read(forged.cert).unwrap(), before);
    }
}
