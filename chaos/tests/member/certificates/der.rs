//! Writes certificates byte by byte, because libraries refuse to make many of the odd ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use openssl::asn1::Asn1Object;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::keys::{Key, Signature};

pub const BOOLEAN: u8 = 1;
pub const INTEGER: u8 = 2;
pub const BIT_STRING: u8 = 3;
pub const OCTET_STRING: u8 = 4;
pub const NULL: &[u8] = &[5, 0];
pub const UTF8_STRING: u8 = 12;
pub const PRINTABLE_STRING: u8 = 19;
pub const GENERALIZED_TIME: u8 = 24;

pub const BASIC_CONSTRAINTS: &str = "2.5.29.19";
pub const ALTERNATIVE_NAMES: &str = "2.5.29.17";
pub const REVOKED_SERIAL: &[u8] = &[0x7e; 5];
const PAST: &str = "20200101000000Z";
const FUTURE: &str = "29990101000000Z";

pub fn tagged(tag: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    let length: &[u8] = match u16::try_from(content.len()).unwrap().to_be_bytes() {
        [0, low @ ..0x80] => &[low],
        [0, low] => &[0x81, low],
        [high, low] => &[0x82, high, low],
    };
    [&[tag], length, content].concat()
}

pub fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    tagged(0x30, parts.concat())
}

pub fn oid(dotted: &str) -> Vec<u8> {
    tagged(6, Asn1Object::from_str(dotted).unwrap().as_slice())
}

/// One part of a distinguished name.
pub fn attribute(kind: &str, value: &[u8]) -> Vec<u8> {
    tagged(0x31, sequence(&[&oid(kind), value]))
}

/// `CA:TRUE`, with the most intermediates that may follow.
pub fn ca_true(path_length: Option<&[u8]>) -> Vec<u8> {
    let limit = path_length.map(|it| tagged(INTEGER, it));
    sequence(&[&tagged(BOOLEAN, [0xff]), &limit.unwrap_or_default()])
}

#[derive(Clone)]
pub struct Extension {
    pub oid: &'static str,
    pub is_critical: bool,
    pub value: Vec<u8>,
}

/// A certificate before it is signed.
#[derive(Clone)]
pub struct Template {
    pub version: u8,
    pub serial: Vec<u8>,
    pub subject: Subject,
    /// Whether the issuer's name has another type of string than in the issuer's certificate.
    pub respells_issuer: bool,
    pub not_before: &'static str,
    pub not_after: &'static str,
    /// `None` stands for the issuer's key.
    pub key: Option<Key>,
    /// How this certificate's key signs other certificates.
    pub signs_with: Signature,
    pub has_unique_id: bool,
    /// The alternative names, unless `extensions` has others.
    pub names: Vec<u8>,
    pub extensions: Vec<Extension>,
    /// Changes the signed certificate.
    pub tamper: fn(&mut Vec<u8>),
}

#[derive(Clone)]
pub enum Subject {
    /// A common name that no other certificate has, after these attributes.
    Own(Vec<u8>),
    OfIssuer,
}

/// A certificate with its key, and with the certificates that its holder presents after it.
#[derive(Clone)]
pub struct Certified {
    pub der: Vec<u8>,
    pub intermediates: Vec<Vec<u8>>,
    subject: DistinguishedName,
    key: Key,
    signs_with: Signature,
    is_root: bool,
}

#[derive(Clone)]
struct DistinguishedName {
    attributes: Vec<u8>,
    common_name: String,
}

impl DistinguishedName {
    fn encode(&self, string_type: u8) -> Vec<u8> {
        let common_name = attribute("2.5.4.3", &tagged(string_type, &self.common_name));
        sequence(&[&self.attributes, &common_name])
    }
}

impl Template {
    pub fn leaf() -> Template {
        Template {
            names: tagged(0x87, [127, 0, 0, 1]),
            ..Template::bare()
        }
    }

    pub fn authority() -> Template {
        let mut template = Template::bare();
        template.set(BASIC_CONSTRAINTS, true, ca_true(None));
        template
    }

    fn bare() -> Template {
        Template {
            version: 3,
            serial: vec![1],
            subject: Subject::Own(Vec::new()),
            respells_issuer: false,
            not_before: PAST,
            not_after: FUTURE,
            key: Some(Key::usual()),
            signs_with: Signature::default(),
            has_unique_id: false,
            names: Vec::new(),
            extensions: Vec::new(),
            tamper: |_| (),
        }
    }

    /// Adds an extension, or replaces it.
    pub fn set(&mut self, oid: &'static str, is_critical: bool, value: Vec<u8>) {
        self.remove(oid);
        self.extensions.push(Extension {
            oid,
            is_critical,
            value,
        });
    }

    pub fn remove(&mut self, oid: &str) {
        self.extensions.retain(|it| it.oid != oid);
    }

    /// Without an issuer, the certificate is self-signed.
    pub fn sign(mut self, issuer: Option<&Certified>) -> Certified {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let own_name = |attributes: &[u8]| DistinguishedName {
            attributes: attributes.to_vec(),
            common_name: format!("n{}", COUNT.fetch_add(1, Ordering::Relaxed)),
        };
        let subject = match (&self.subject, issuer) {
            (Subject::OfIssuer, Some(issuer)) => issuer.subject.clone(),
            (Subject::OfIssuer, None) => own_name(&[]),
            (Subject::Own(attributes), _) => own_name(attributes),
        };
        let key = self.key.take().or(issuer.map(|it| it.key.clone()));
        let mut made = Certified {
            der: Vec::new(),
            intermediates: issuer
                .map(Certified::presented_by_issued)
                .unwrap_or_default(),
            subject,
            key: key.unwrap_or_else(Key::usual),
            signs_with: self.signs_with,
            is_root: issuer.is_none(),
        };
        let issuer = issuer.unwrap_or(&made);
        let mut der = issuer.sign(&self.contents(&made, issuer));
        (self.tamper)(&mut der);
        made.der = der;
        made
    }

    fn contents(&self, own: &Certified, issuer: &Certified) -> Vec<u8> {
        let only_if = |is_present: bool, field| if is_present { field } else { Vec::new() };
        let extensions = self.encode_extensions();
        let issuer_string = if self.respells_issuer {
            PRINTABLE_STRING
        } else {
            UTF8_STRING
        };
        let validity = [self.not_before, self.not_after].map(|it| tagged(GENERALIZED_TIME, it));
        sequence(&[
            &only_if(
                self.version > 1,
                tagged(0xa0, tagged(INTEGER, [self.version - 1])),
            ),
            &tagged(INTEGER, &self.serial),
            &issuer.key.algorithm(issuer.signs_with),
            &issuer.subject.encode(issuer_string),
            &sequence(&[&validity.concat()]),
            &own.subject.encode(UTF8_STRING),
            &own.key.public(),
            &only_if(self.has_unique_id, tagged(0x82, [0, 1])),
            &only_if(
                !extensions.is_empty(),
                tagged(0xa3, sequence(&[&extensions])),
            ),
        ])
    }

    fn encode_extensions(&self) -> Vec<u8> {
        let mut all = self.extensions.clone();
        if !self.names.is_empty() && all.iter().all(|it| it.oid != ALTERNATIVE_NAMES) {
            all.push(Extension {
                oid: ALTERNATIVE_NAMES,
                is_critical: false,
                value: sequence(&[&self.names]),
            });
        }
        let encode = |it: &Extension| {
            let critical = it.is_critical.then(|| tagged(BOOLEAN, [0xff]));
            let value = tagged(OCTET_STRING, &it.value);
            sequence(&[&oid(it.oid), &critical.unwrap_or_default(), &value])
        };
        all.iter().flat_map(encode).collect()
    }
}

impl Certified {
    pub fn issue(&self, template: Template) -> Certified {
        template.sign(Some(self))
    }

    /// A self-signed certificate with this one's name. Without a key, the template gets this one's.
    pub fn twin(&self, mut template: Template) -> Certified {
        let key = template.key.take().unwrap_or(self.key.clone());
        let own_issuer = Certified {
            key,
            ..self.clone()
        };
        template.subject = Subject::OfIssuer;
        Certified {
            is_root: true,
            ..own_issuer.issue(template)
        }
    }

    /// A list that revokes [`REVOKED_SERIAL`].
    pub fn revocation_list(&self) -> Vec<u8> {
        let past = tagged(GENERALIZED_TIME, PAST);
        self.sign(&sequence(&[
            &tagged(INTEGER, [1]),
            &self.key.algorithm(self.signs_with),
            &self.subject.encode(UTF8_STRING),
            &past,
            &tagged(GENERALIZED_TIME, FUTURE),
            &sequence(&[&sequence(&[&tagged(INTEGER, REVOKED_SERIAL), &past])]),
        ]))
    }

    /// Presents this chain in a handshake, without looking at it.
    pub fn presenter(&self) -> Arc<SingleCertAndKey> {
        let chain = [&self.der].into_iter().chain(&self.intermediates);
        let chain = chain.map(|der| der.clone().into()).collect();
        Arc::new(CertifiedKey::new(chain, Arc::new(self.key.clone())).into())
    }

    fn presented_by_issued(&self) -> Vec<Vec<u8>> {
        let own = (!self.is_root).then_some(&self.der);
        own.into_iter()
            .chain(&self.intermediates)
            .cloned()
            .collect()
    }

    fn sign(&self, contents: &[u8]) -> Vec<u8> {
        let signature = self.key.sign(contents, self.signs_with);
        sequence(&[
            contents,
            &self.key.algorithm(self.signs_with),
            &tagged(BIT_STRING, [&[0], &signature[..]].concat()),
        ])
    }
}
