//! The ways in which one certificate can be limited or odd.

use std::rc::Rc;

use openssl::ec::Asn1Flag;
use openssl::nid::Nid;
use openssl::pkey::PKey;

use super::der::{
    ALTERNATIVE_NAMES, BASIC_CONSTRAINTS, BIT_STRING, Extension, INTEGER, NULL, OCTET_STRING,
    PRINTABLE_STRING, REVOKED_SERIAL, Subject, Template, UTF8_STRING, attribute, ca_true, oid,
    sequence, tagged,
};
use super::keys::{Key, Signature};

const KEY_USAGE: &str = "2.5.29.15";
const EXTENDED_USAGE: &str = "2.5.29.37";
const NAME_CONSTRAINTS: &str = "2.5.29.30";
const POLICIES: &str = "2.5.29.32";
const ANY_POLICY: &str = "2.5.29.32.0";
const POLICY_MAPPINGS: &str = "2.5.29.33";
const POLICY_CONSTRAINTS: &str = "2.5.29.36";
const INHIBIT_ANY_POLICY: &str = "2.5.29.54";
const SUBJECT_KEY_ID: &str = "2.5.29.14";
const AUTHORITY_KEY_ID: &str = "2.5.29.35";
const CRL_POINTS: &str = "2.5.29.31";
const AUTHORITY_ACCESS: &str = "1.3.6.1.5.5.7.1.1";

// The tags of the forms of name.
const MAILBOX: u8 = 0x81;
const HOST: u8 = 0x82;
const DIRECTORY: u8 = 0xa4;
const URI: u8 = 0x86;
const ADDRESS: u8 = 0x87;

#[derive(Clone)]
pub struct Oddity {
    pub name: String,
    /// Whether etcd does not even start with such a certificate in its trusted file.
    pub is_unreadable: bool,
    change: Rc<dyn Fn(&mut Template)>,
}

impl Oddity {
    pub fn on(&self, mut template: Template) -> Template {
        (self.change)(&mut template);
        template
    }

    fn unreadable(mut self) -> Oddity {
        self.is_unreadable = true;
        self
    }
}

fn odd(name: impl Into<String>, change: impl Fn(&mut Template) + 'static) -> Oddity {
    Oddity {
        name: name.into(),
        is_unreadable: false,
        change: Rc::new(change),
    }
}

fn with(name: impl Into<String>, oid: &'static str, value: Vec<u8>) -> Oddity {
    odd(name, move |it| it.set(oid, false, value.clone()))
}

fn critical(name: impl Into<String>, oid: &'static str, value: Vec<u8>) -> Oddity {
    odd(name, move |it| it.set(oid, true, value.clone()))
}

/// Those that are tried alone, in each place of a chain.
pub fn all() -> Vec<Oddity> {
    let groups = [
        fields(),
        subjects(),
        keys(),
        limits(),
        hints(),
        own_names(),
        unreadable_constraints(),
    ];
    groups.concat()
}

fn fields() -> Vec<Oddity> {
    fn without_extensions(template: &mut Template, version: u8) {
        template.version = version;
        template.extensions.clear();
        template.names.clear();
    }
    vec![
        odd("nothing odd", |_| ()),
        odd("version 1", |it| without_extensions(it, 1)),
        odd("version 2", |it| without_extensions(it, 2)),
        odd("version 1 with extensions", |it| it.version = 1),
        odd("version 4", |it| it.version = 4).unreadable(),
        odd("a unique identifier", |it| it.has_unique_id = true),
        odd("the serial number 0", |it| it.serial = vec![0]),
        odd("a long serial number", |it| it.serial = vec![1; 30]),
        odd("a negative serial number", |it| it.serial = vec![0x81]).unreadable(),
        odd("a padded serial number", |it| it.serial = vec![0, 1]).unreadable(),
        odd("a revoked serial number", |it| {
            it.serial = REVOKED_SERIAL.into()
        }),
        odd("expired", |it| it.not_after = "20210101000000Z"),
        odd("not valid yet", |it| it.not_before = "29980101000000Z"),
        odd("valid since 1960", |it| it.not_before = "19600101000000Z"),
        odd("valid for ever", |it| it.not_after = "99991231235959Z"),
        odd("a time with a fraction", |it| {
            it.not_before = "20200101000000.5Z"
        })
        .unreadable(),
        odd("a wrong signature", |it| {
            it.tamper = |der| *der.last_mut().unwrap() ^= 1
        }),
        odd("a byte after its end", |it| it.tamper = |der| der.push(0)).unreadable(),
    ]
}

fn subjects() -> Vec<Oddity> {
    let organization = |name, tag, text: &[u8]| {
        let attributes = attribute("2.5.4.10", &tagged(tag, text));
        odd(name, move |it| {
            it.subject = Subject::Own(attributes.clone())
        })
    };
    vec![
        odd("the name of its issuer", |it| {
            it.subject = Subject::OfIssuer
        }),
        odd("the name and key of its issuer", |it| {
            it.subject = Subject::OfIssuer;
            it.key = None;
        }),
        odd("another spelling of its issuer", |it| {
            it.respells_issuer = true
        }),
        organization("a subject in UTF-8", UTF8_STRING, "Bücher".as_bytes()),
        organization("a subject in Latin-1", 20, b"B\xfccher"),
        organization("a subject in UCS-2", 30, b"\0a\0b"),
        organization("a subject with bits", BIT_STRING, &[0, 1]),
        organization("a subject with * and &", PRINTABLE_STRING, b"* & co"),
        organization("a subject with _", PRINTABLE_STRING, b"a_b").unreadable(),
        organization("a subject in bad UTF-8", UTF8_STRING, b"\xff").unreadable(),
        organization("a subject in bad UCS-2", 30, b"\xd8\0").unreadable(),
        organization("a subject in bad ASCII", 22, "ü".as_bytes()).unreadable(),
    ]
}

fn keys() -> Vec<Oddity> {
    let signing = |name, key: &Key, signature| {
        let key = key.clone();
        odd(name, move |it| {
            it.key = Some(key.clone());
            it.signs_with = signature;
        })
    };
    let key = |name, key: Key| signing(name, &key, Signature::default());
    let curve = |name, curve| key(name, Key::on_curve(curve, Asn1Flag::NAMED_CURVE));
    let hash = |name, key, hash| signing(name, key, Signature::Plain { hash });
    let ecdsa = Key::usual();
    let rsa = Key::rsa(2048, 65537);
    let pss = |name, salt_bytes, has_null| {
        signing(
            name,
            &rsa,
            Signature::Pss {
                salt_bytes,
                has_null,
            },
        )
    };
    let explicit = Key::on_curve(Nid::X9_62_PRIME256V1, Asn1Flag::EXPLICIT_CURVE);
    vec![
        curve("P-192", Nid::X9_62_PRIME192V1).unreadable(),
        curve("P-224", Nid::SECP224R1),
        curve("P-384", Nid::SECP384R1),
        curve("P-521", Nid::SECP521R1),
        curve("secp256k1", Nid::SECP256K1).unreadable(),
        curve("a Brainpool curve", Nid::BRAINPOOL_P320R1).unreadable(),
        key("a curve without its name", explicit).unreadable(),
        key("Ed25519", Key::OpenSsl(PKey::generate_ed25519().unwrap())),
        key("Ed448", Key::OpenSsl(PKey::generate_ed448().unwrap())),
        key("ML-DSA", Key::ml_dsa()),
        key("RSA with 1016 bits", Key::rsa(1016, 65537)),
        key("RSA with 1024 bits", Key::rsa(1024, 65537)),
        key("RSA with 2047 bits", Key::rsa(2047, 65537)),
        key("RSA with 2048 bits", rsa.clone()),
        key("RSA with over 8192 bits", Key::huge_rsa()),
        key("RSA with the exponent 3", Key::rsa(2048, 3)),
        key(
            "RSA with an exponent of 32 bits",
            Key::rsa(2048, u32::MAX - 4),
        ),
        hash("ECDSA with SHA-1", &ecdsa, "SHA1"),
        hash("ECDSA with SHA-224", &ecdsa, "SHA224"),
        hash("ECDSA with SHA-384", &ecdsa, "SHA384"),
        hash("ECDSA with SHA-512", &ecdsa, "SHA512"),
        hash("RSA with MD5", &rsa, "MD5"),
        hash("RSA with SHA-1", &rsa, "SHA1"),
        hash("RSA with SHA-224", &rsa, "SHA224"),
        hash("RSA with SHA-512", &rsa, "SHA512"),
        pss("RSA-PSS", 32, true),
        pss("RSA-PSS without NULL", 32, false),
        pss("RSA-PSS with a long salt", 64, true),
    ]
}

fn limits() -> Vec<Oddity> {
    let path = |name, length: &[u8]| critical(name, BASIC_CONSTRAINTS, ca_true(Some(length)));
    let usage = |name, bits: &[u8]| critical(name, KEY_USAGE, tagged(BIT_STRING, bits));
    let extended = |usages: &[&str]| {
        let list: Vec<u8> = usages.iter().flat_map(|it| oid(it)).collect();
        with(
            format!("usages {usages:?}"),
            EXTENDED_USAGE,
            sequence(&[&list]),
        )
    };
    let twice = Extension {
        oid: "1.2.3.4",
        is_critical: false,
        value: NULL.into(),
    };
    vec![
        odd("no basic constraints", |it| it.remove(BASIC_CONSTRAINTS)),
        odd("keyCertSign without CA:TRUE", |it| {
            it.remove(BASIC_CONSTRAINTS);
            it.set(KEY_USAGE, true, tagged(BIT_STRING, [2, 0x84]));
        }),
        critical("CA:FALSE", BASIC_CONSTRAINTS, sequence(&[])),
        with("CA:TRUE, not critical", BASIC_CONSTRAINTS, ca_true(None)),
        path("pathlen:0", &[0]),
        path("pathlen:1", &[1]),
        path("pathlen:256", &[1, 0]),
        path("pathlen:-1", &[0xff]).unreadable(),
        usage("only keyCertSign", &[2, 0x04]),
        usage("only digitalSignature", &[7, 0x80]),
        usage("an empty key usage", &[0]),
        with("a malformed key usage", KEY_USAGE, NULL.into()).unreadable(),
        extended(&["clientAuth"]),
        extended(&["serverAuth"]),
        extended(&["serverAuth", "clientAuth"]),
        extended(&["anyExtendedKeyUsage"]),
        extended(&["codeSigning"]),
        extended(&["msSGC"]),
        extended(&[]),
        with("malformed usages", EXTENDED_USAGE, NULL.into()).unreadable(),
        with("an unknown extension", "1.2.3.4", NULL.into()),
        critical("an unknown critical extension", "1.2.3.4", NULL.into()),
        critical(
            "a critical type of Netscape",
            "nsCertType",
            tagged(BIT_STRING, [0, 0xc4]),
        ),
        odd("an extension twice", move |it| {
            it.extensions.extend([twice.clone(), twice.clone()])
        })
        .unreadable(),
        critical("a critical policy", POLICIES, policy_list(&["1.2.3"])),
        with("a policy twice", POLICIES, policy_list(&["1.2.3", "1.2.3"])).unreadable(),
        with("malformed policies", POLICIES, NULL.into()).unreadable(),
        with(
            "a requirement of no policy",
            POLICY_CONSTRAINTS,
            explicit_policy(0),
        ),
        critical(
            "no wildcard for policies",
            INHIBIT_ANY_POLICY,
            tagged(INTEGER, [0]),
        ),
    ]
}

/// Extensions that limit nothing, as the authorities of companies write them.
fn hints() -> Vec<Oddity> {
    let key_id = tagged(OCTET_STRING, [1; 20]);
    let issuer_id = sequence(&[&tagged(0x80, [2; 20])]);
    let ldap = tagged(
        URI,
        "ldap:///CN=Our%20CA,DC=example?certificateRevocationList?base",
    );
    let points = |name: Vec<u8>| sequence(&[&sequence(&[&tagged(0xa0, name)])]);
    let relative = tagged(
        0xa1,
        sequence(&[&oid("2.5.4.3"), &tagged(UTF8_STRING, "a")]),
    );
    let access = sequence(&[&sequence(&[&oid("caIssuers"), &ldap])]);
    let notice = sequence(&[&oid("id-qt-unotice"), &sequence(&[&tagged(30, b"\0a")])]);
    let statement = sequence(&[&oid("id-qt-cps"), &tagged(22, "http://example.com/cps")]);
    let qualified = sequence(&[&oid("1.2.3"), &sequence(&[&notice, &statement])]);
    vec![
        with("a key's identifier", SUBJECT_KEY_ID, key_id.clone()),
        critical("a critical key's identifier", SUBJECT_KEY_ID, key_id).unreadable(),
        with(
            "an issuer's identifier",
            AUTHORITY_KEY_ID,
            issuer_id.clone(),
        ),
        critical(
            "a critical issuer's identifier",
            AUTHORITY_KEY_ID,
            issuer_id,
        )
        .unreadable(),
        with("a place of lists", CRL_POINTS, points(tagged(0xa0, &ldap))),
        critical(
            "a critical place of lists",
            CRL_POINTS,
            points(tagged(0xa0, &ldap)),
        ),
        with("a relative place of lists", CRL_POINTS, points(relative)).unreadable(),
        with("a malformed place of lists", CRL_POINTS, NULL.into()).unreadable(),
        with("a place of its issuer", AUTHORITY_ACCESS, access.clone()),
        critical("a critical place of its issuer", AUTHORITY_ACCESS, access).unreadable(),
        with(
            "a policy with qualifiers",
            POLICIES,
            sequence(&[&qualified]),
        ),
        with("a malformed comment", "nsComment", NULL.into()),
    ]
}

fn named(form: u8, name: impl AsRef<[u8]>) -> Oddity {
    let name = name.as_ref().to_vec();
    odd(format!("the name {}", describe(form, &name)), move |it| {
        it.names.extend(tagged(form, &name))
    })
}

fn describe(form: u8, name: &[u8]) -> String {
    match form {
        HOST => format!("DNS:{}", name.escape_ascii()),
        MAILBOX => format!("email:{}", name.escape_ascii()),
        URI => format!("URI:{}", name.escape_ascii()),
        ADDRESS => format!("IP:{name:?}"),
        _ => "dirName".into(),
    }
}

fn directory() -> Vec<u8> {
    sequence(&[&attribute("2.5.4.10", &tagged(UTF8_STRING, "a"))])
}

/// Names whose effect needs no constraint.
fn own_names() -> Vec<Oddity> {
    let only = |name: Vec<u8>| sequence(&[&name]);
    let loopback_in_ipv6 = [&[0; 10][..], &[0xff, 0xff, 127, 0, 0, 1]].concat();
    vec![
        odd("no names", |it| it.names.clear()),
        with(
            "only another address",
            ALTERNATIVE_NAMES,
            only(tagged(ADDRESS, [127, 0, 0, 9])),
        ),
        with(
            "only localhost",
            ALTERNATIVE_NAMES,
            only(tagged(HOST, "localhost")),
        ),
        with("an empty list of names", ALTERNATIVE_NAMES, sequence(&[])),
        with("malformed names", ALTERNATIVE_NAMES, NULL.into()).unreadable(),
        critical(
            "critical names",
            ALTERNATIVE_NAMES,
            only(tagged(ADDRESS, [127, 0, 0, 1])),
        ),
        critical(
            "only a critical dirName",
            ALTERNATIVE_NAMES,
            only(tagged(DIRECTORY, directory())),
        ),
        named(HOST, "not a host"),
        named(HOST, "bücher.example").unreadable(),
        named(ADDRESS, [127, 0, 0]).unreadable(),
        named(ADDRESS, loopback_in_ipv6).unreadable(),
        named(MAILBOX, "no mailbox"),
        named(URI, "tag:example.com,2022-09-14:sid:S-1-5"),
        named(URI, "relative"),
        named(URI, "urn:x:100%"),
        named(URI, "spiffe://a+b,c/?q=100%"),
        named(URI, "https://[fe80::1%25eth0]/"),
        named(URI, "https://user@example.com"),
        named(URI, "https://[::1]/"),
        named(URI, "https://[no address]/").unreadable(),
        named(URI, "https://no user@example.com").unreadable(),
        named(URI, "https://example.com:port").unreadable(),
        named(URI, "https://example..com").unreadable(),
        named(URI, "https://example.com/%zz").unreadable(),
    ]
}

fn constraint(is_excluded: bool, is_critical: bool, form: u8, base: impl AsRef<[u8]>) -> Oddity {
    let verb = if is_excluded { "excludes" } else { "permits" };
    let adverb = if is_critical { "" } else { ", not critical" };
    let name = format!("{verb} {}{adverb}", describe(form, base.as_ref()));
    let subtree = sequence(&[&tagged(form, base)]);
    let value = sequence(&[&tagged(0xa0 + u8::from(is_excluded), subtree)]);
    odd(name, move |it| {
        it.set(NAME_CONSTRAINTS, is_critical, value.clone())
    })
}

fn unreadable_constraints() -> Vec<Oddity> {
    let all = [
        critical("empty constraints", NAME_CONSTRAINTS, sequence(&[])),
        constraint(true, true, HOST, "example..com"),
        constraint(true, true, ADDRESS, [10, 0, 0, 0, 255, 0, 255, 0]),
        constraint(true, true, ADDRESS, [10, 0, 0, 0]),
        constraint(true, true, MAILBOX, "@example.com"),
        constraint(true, true, URI, "10.0.0.1"),
    ];
    all.map(Oddity::unreadable).into()
}

/// Each limit of an issuer is tried with each claim of a certificate below it.
pub struct Pairs {
    pub limits: Vec<Oddity>,
    pub claims: Vec<Oddity>,
}

pub fn pairs() -> [Pairs; 3] {
    [name_pairs(), policy_pairs(), path_pairs()]
}

fn name_pairs() -> Pairs {
    let bases: [(u8, &[u8]); 10] = [
        (HOST, b"example.com"),
        (HOST, b".example.com"),
        (HOST, b"a.example.com"),
        (HOST, b""),
        (ADDRESS, &[127, 0, 0, 0, 255, 0, 0, 0]),
        (ADDRESS, &[10, 0, 0, 0, 255, 128, 0, 0]),
        (MAILBOX, b"example.com"),
        (MAILBOX, b"a@example.com"),
        (URI, b"example.com"),
        (DIRECTORY, &directory()),
    ];
    let both_ways =
        |(form, base)| [false, true].map(|is_excluded| constraint(is_excluded, true, form, base));
    let mut limits: Vec<_> = bases.into_iter().flat_map(both_ways).collect();
    limits.push(constraint(false, false, HOST, "example.com"));
    limits.push(constraint(false, false, DIRECTORY, directory()));
    let hosts = [
        "example.com",
        "A.Example.com",
        "badexample.com",
        "*.example.com",
        "a..example.com",
    ];
    let mailboxes = [
        "a@example.com",
        "b@a.example.com",
        "\"a b\"@example.com",
        "no mailbox",
    ];
    let uris = [
        "spiffe://example.com/a",
        "spiffe://a.example.com:1",
        "urn:a",
        "https://10.0.0.1",
        "https://[::1]",
    ];
    let claims = [
        hosts.map(|it| named(HOST, it)).to_vec(),
        mailboxes.map(|it| named(MAILBOX, it)).to_vec(),
        uris.map(|it| named(URI, it)).to_vec(),
        vec![named(ADDRESS, [10, 127, 0, 1]), named(ADDRESS, [0xfd; 16])],
    ];
    Pairs {
        limits,
        claims: claims.concat(),
    }
}

fn policy_list(policies: &[&str]) -> Vec<u8> {
    let list: Vec<u8> = policies
        .iter()
        .flat_map(|it| sequence(&[&oid(it)]))
        .collect();
    sequence(&[&list])
}

fn explicit_policy(skipped: u8) -> Vec<u8> {
    sequence(&[&tagged(0x80, [skipped])])
}

fn policy_pairs() -> Pairs {
    let requires = |name, policy, more: Option<(&'static str, Vec<u8>)>| {
        odd(name, move |it| {
            it.set(POLICIES, false, policy_list(&[policy]));
            it.set(POLICY_CONSTRAINTS, false, explicit_policy(0));
            if let Some((oid, value)) = more.clone() {
                it.set(oid, true, value);
            }
        })
    };
    let mapping = |to| {
        Some((
            POLICY_MAPPINGS,
            sequence(&[&sequence(&[&oid("1.2.3"), &oid(to)])]),
        ))
    };
    let no_wildcard = Some((INHIBIT_ANY_POLICY, tagged(INTEGER, [0])));
    let later = Some((POLICY_CONSTRAINTS, explicit_policy(5)));
    let has = |policy| {
        with(
            format!("the policy {policy}"),
            POLICIES,
            policy_list(&[policy]),
        )
    };
    Pairs {
        limits: vec![
            requires("requires a policy", "1.2.3", None),
            requires("requires any policy", ANY_POLICY, None),
            requires(
                "requires a policy without the wildcard",
                "1.2.3",
                no_wildcard,
            ),
            requires("requires a policy further down", "1.2.3", later),
            requires("requires a mapped policy", "1.2.3", mapping("1.2.4")),
            requires(
                "maps a policy to the wildcard",
                "1.2.3",
                mapping(ANY_POLICY),
            ),
        ],
        claims: vec![
            odd("no policy", |_| ()),
            has("1.2.3"),
            has("1.2.4"),
            has(ANY_POLICY),
        ],
    }
}

fn path_pairs() -> Pairs {
    Pairs {
        limits: vec![critical(
            "pathlen:0",
            BASIC_CONSTRAINTS,
            ca_true(Some(&[0])),
        )],
        claims: vec![odd("the name of its issuer", |it| {
            it.subject = Subject::OfIssuer
        })],
    }
}
