//! Subject alternative names as Go reads them: their syntax, the hosts that they cover, and the
//! constraints that an issuer puts on them.
//!
//! Go knows four forms of name: hosts, IP addresses, mailboxes and URIs. It ignores all others.

use std::mem::discriminant;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rustls_pki_types::ServerName;
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName::{self, DNSName, IPAddress, Invalid, RFC822Name, URI};
use x509_parser::extensions::{GeneralSubtree, NameConstraints, ParsedExtension};

use super::extensions;
use crate::tls::roles::ip;

/// The tags of mailboxes, hosts and URIs.
const TEXT_FORMS: [Tag; 3] = [Tag(1), Tag(2), Tag(6)];

pub fn alternative_names<'a>(certificate: &'a X509Certificate<'_>) -> &'a [GeneralName<'a>] {
    let found = extensions(certificate).find_map(|extension| match extension {
        ParsedExtension::SubjectAlternativeName(all) => Some(&all.general_names[..]),
        _ => None,
    });
    found.unwrap_or_default()
}

pub fn hosts<'a>(certificate: &'a X509Certificate<'_>) -> impl Iterator<Item = &'a str> {
    let all = alternative_names(certificate).iter();
    all.filter_map(|name| match name {
        DNSName(host) => Some(*host),
        _ => None,
    })
}

/// Whether a name of the certificate covers this host. The common name does not count.
pub fn is_valid_for(certificate: &X509Certificate<'_>, host: &ServerName<'_>) -> bool {
    if let ServerName::IpAddress(address) = host {
        let address = Some(IpAddr::from(*address).to_canonical());
        let mut all = alternative_names(certificate).iter();
        return all.any(|name| matches!(name, IPAddress(own) if ip(own) == address));
    }
    let host = host.to_str();
    let host = host.trim_end_matches('.');
    hosts(certificate).any(|own| match own.strip_prefix("*.") {
        Some(parent) => parent_of(host).is_some_and(|it| it.eq_ignore_ascii_case(parent)),
        None => own.eq_ignore_ascii_case(host),
    })
}

fn parent_of(domain: &str) -> Option<&str> {
    Some(domain.split_once('.')?.1)
}

// ---- Syntax ----

pub fn is_of_known_form(name: &GeneralName<'_>) -> bool {
    matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_))
}

/// Whether Go reads a certificate that has this name.
pub fn is_readable(name: &GeneralName<'_>) -> bool {
    match name {
        DNSName(text) | RFC822Name(text) => text.is_ascii(),
        URI(uri) => host_of_uri(uri).is_some(),
        IPAddress(address) => is_address(address),
        Invalid(tag, _) => !TEXT_FORMS.contains(tag),
        _ => true,
    }
}

/// Whether Go reads a certificate that has this constraint.
pub fn is_readable_constraint(base: &GeneralName<'_>) -> bool {
    let is_suffix = |it: &str| it.is_empty() || is_domain(it.strip_prefix('.').unwrap_or(it));
    match base {
        RFC822Name(mailbox) if mailbox.contains('@') => split_mailbox(mailbox).is_some(),
        DNSName(domain) | RFC822Name(domain) => is_suffix(domain),
        URI(domain) => is_suffix(domain) && domain.parse::<IpAddr>().is_err(),
        IPAddress(network) => {
            let (address, mask) = network.split_at(network.len() / 2);
            address.len() == mask.len() && is_address(address) && is_prefix_mask(mask)
        }
        other => is_readable(other),
    }
}

/// An IPv4 address in the form of IPv6 is refused, because it could evade a constraint.
fn is_address(bytes: &[u8]) -> bool {
    ip(bytes).is_some_and(|it| it == it.to_canonical())
}

fn is_prefix_mask(mask: &[u8]) -> bool {
    let ones: u32 = mask.iter().map(|byte| byte.count_ones()).sum();
    let full = mask.iter().take_while(|byte| **byte == u8::MAX).count();
    ones == 8 * full as u32 + mask.get(full).map_or(0, |byte| byte.leading_ones())
}

fn is_domain(text: &str) -> bool {
    let is_label = |it: &str| !it.is_empty() && it.bytes().all(|byte| byte.is_ascii_graphic());
    text.split('.').all(is_label)
}

/// Whether the text has only ASCII letters, digits and these other characters.
fn consists_of(text: &str, others: &str) -> bool {
    text.chars()
        .all(|it| it.is_ascii_alphanumeric() || others.contains(it))
}

/// The local part and the domain. Unlike Go, this does not read a quoted local part.
fn split_mailbox(mailbox: &str) -> Option<(&str, &str)> {
    let (local, domain) = mailbox.split_once('@')?;
    let is_atom = |it: &str| !it.is_empty() && consists_of(it, "!#$%&'*+-/=?^_`{|}~");
    let is_valid = local.split('.').all(is_atom) && is_domain(domain) && !domain.contains('@');
    is_valid.then_some((local, domain))
}

/// The host of a URI, which is empty if it has none. `None` if the URI is malformed.
fn host_of_uri(uri: &str) -> Option<&str> {
    let is_scheme = |it: &str| it.starts_with(char::is_alphabetic) && consists_of(it, "+-.");
    let is_printable = uri.bytes().all(|it| matches!(it, b' '..=b'~'));
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if !is_printable || !has_valid_escapes(fragment) {
        return None;
    }
    let uri = uri.split('?').next()?;
    let path = match uri.split_once(':') {
        Some((front, _)) if front.contains('/') => uri,
        Some((scheme, _)) if !is_scheme(scheme) => return None,
        Some((_, rest)) if rest.starts_with('/') => rest,
        // Go does not look into the rest of a URI such as `urn:a`.
        Some(_) => "",
        None => uri,
    };
    if !has_valid_escapes(path) {
        return None;
    }
    match path.strip_prefix("//") {
        Some(rest) => host_of_authority(rest.split('/').next()?),
        None => Some(""),
    }
}

/// Reads `user@host:port`, of which each part may be missing.
fn host_of_authority(authority: &str) -> Option<&str> {
    let (user, place) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = match place.rsplit_once(':') {
        Some(parts) if !place.ends_with(']') => parts,
        _ => (place, ""),
    };
    let is_host = match host.strip_circumfix('[', ']') {
        Some(literal) => {
            let (address, zone) = literal.split_once("%25").unwrap_or((literal, "none"));
            address.parse::<Ipv6Addr>().is_ok() && !zone.is_empty() && consists_of(zone, "-_")
        }
        None => host.is_empty() || (is_domain(host) && consists_of(host, "-._~!$&'()*+,;=")),
    };
    let is_port = port.bytes().all(|it| it.is_ascii_digit());
    (consists_of(user, "-._~!$&'()*+,;=:%@") && is_host && is_port).then_some(host)
}

fn has_valid_escapes(text: &str) -> bool {
    let is_escape = |it: &str| it.bytes().take_while(u8::is_ascii_hexdigit).count() >= 2;
    text.split('%').skip(1).all(is_escape)
}

// ---- Constraints ----

/// What an issuer permits, and then what it excludes.
pub fn subtrees<'a>(all: &'a NameConstraints<'_>) -> impl Iterator<Item = &'a GeneralName<'a>> {
    bases(&all.permitted_subtrees).chain(bases(&all.excluded_subtrees))
}

fn bases<'a>(
    list: &'a Option<Vec<GeneralSubtree<'_>>>,
) -> impl Iterator<Item = &'a GeneralName<'a>> {
    list.iter().flatten().map(|subtree| &subtree.base)
}

/// Whether the issuer's constraints permit all names of the certificates below it.
pub fn are_permitted(issuer: &X509Certificate<'_>, below: &[X509Certificate<'_>]) -> bool {
    extensions(issuer).all(|extension| match extension {
        ParsedExtension::NameConstraints(constraints) => {
            let all = below.iter().flat_map(alternative_names);
            all.filter(|name| is_of_known_form(name))
                .all(|name| is_permitted(name, constraints))
        }
        _ => true,
    })
}

fn is_permitted(name: &GeneralName<'_>, constraints: &NameConstraints<'_>) -> bool {
    // A name that no constraint could be compared with is refused, even if none has its form.
    let Some(domain) = domain_of(name) else {
        return false;
    };
    let has_form = |base: &&GeneralName<'_>| discriminant(*base) == discriminant(name);
    let permitted = || bases(&constraints.permitted_subtrees).filter(has_form);
    let mut excluded = bases(&constraints.excluded_subtrees).filter(has_form);
    (permitted().next().is_none() || permitted().any(|base| contains(base, name, domain)))
        && !excluded.any(|base| contains(base, name, domain) || could_stand_for(domain, base))
}

/// The part of a name that is compared with a constraint on domains. It is empty for an address.
fn domain_of<'a>(name: &GeneralName<'a>) -> Option<&'a str> {
    match *name {
        DNSName(host) => is_domain(host).then_some(host),
        RFC822Name(mailbox) => Some(split_mailbox(mailbox)?.1),
        URI(uri) => {
            let is_literal = |it: &str| it.starts_with('[') || it.parse::<Ipv4Addr>().is_ok();
            host_of_uri(uri).filter(|it| is_domain(it) && !is_literal(it))
        }
        _ => Some(""),
    }
}

fn contains(base: &GeneralName<'_>, name: &GeneralName<'_>, domain: &str) -> bool {
    match (base, name) {
        (IPAddress(network), IPAddress(address)) => {
            let (first, mask) = network.split_at(network.len() / 2);
            let mut bytes = address.iter().zip(first).zip(mask);
            address.len() == first.len()
                && bytes.all(|((own, first), mask)| (own ^ first) & mask == 0)
        }
        (RFC822Name(base), RFC822Name(name)) if let Some((local, host)) = base.split_once('@') => {
            name.split('@').next() == Some(local) && domain.eq_ignore_ascii_case(host)
        }
        (DNSName(suffix) | RFC822Name(suffix) | URI(suffix), _) => is_below(domain, suffix),
        _ => false,
    }
}

/// A suffix covers itself and its subdomains, also in mailboxes and URIs. With a leading dot, it
/// covers only its subdomains.
fn is_below(domain: &str, suffix: &str) -> bool {
    let start = domain.len().checked_sub(suffix.len());
    let Some((front, end)) = start.and_then(|at| domain.split_at_checked(at)) else {
        return false;
    };
    let is_at_label = front.is_empty() || front.ends_with('.') || suffix.starts_with('.');
    suffix.is_empty() || (is_at_label && end.eq_ignore_ascii_case(suffix))
}

/// Whether the domain is a wildcard that covers this excluded one.
fn could_stand_for(domain: &str, excluded: &GeneralName<'_>) -> bool {
    let (DNSName(excluded) | RFC822Name(excluded) | URI(excluded)) = excluded else {
        return false;
    };
    let parents = parent_of(domain).zip(parent_of(excluded));
    domain.starts_with('*') && parents.is_some_and(|(own, other)| own.eq_ignore_ascii_case(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_covers_exactly_one_label() {
        let names = ["*.etcd".to_owned(), "Exact.example".to_owned()];
        let made = rcgen::generate_simple_self_signed(names).unwrap();
        let certificate = crate::tls::parse(made.cert.der()).unwrap();
        let covers = |host: &str| is_valid_for(&certificate, &host.try_into().unwrap());
        assert!(covers("a.etcd") && covers("A.ETCD.") && covers("exact.example"));
        assert!(!covers("etcd") && !covers("a.b.etcd") && !covers("a.betcd"));
        assert!(!covers("a.exact.example") && !covers("127.0.0.1"));
    }
}
