//! Certificate policies (RFC 5280, 6.1). etcd asks for no policy, so they matter only if a
//! certificate of the chain requires one.
//!
//! These rules are simpler and stricter than Go's. They follow no mapping, and a requirement holds
//! for the whole chain, however many certificates it says to skip.

use x509_parser::asn1_rs::{Oid, oid};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

use super::extensions;

const ANY_POLICY: Oid<'_> = oid!(2.5.29.32.0);

/// `chain` has the leaf and the intermediates.
pub fn are_met(chain: &[X509Certificate<'_>]) -> bool {
    let mut is_required = false;
    let mut has_wildcard = true;
    let mut mapped = Vec::new();
    for extension in chain.iter().flat_map(extensions) {
        match extension {
            ParsedExtension::PolicyConstraints(it) => {
                is_required |= it.require_explicit_policy.is_some();
            }
            ParsedExtension::InhibitAnyPolicy(_) => has_wildcard = false,
            ParsedExtension::PolicyMappings(it) => {
                for mapping in &it.mappings {
                    let from = &mapping.issuer_domain_policy;
                    if *from == ANY_POLICY || mapping.subject_domain_policy == ANY_POLICY {
                        return false;
                    }
                    mapped.push(from);
                }
            }
            _ => {}
        }
    }
    let covers = |own: &Oid<'_>, policy: &Oid<'_>| {
        if *own == ANY_POLICY {
            has_wildcard
        } else {
            own == policy
        }
    };
    let is_shared = |policy: &Oid<'_>| {
        let has_it = |it| policies(it).any(|own| covers(own, policy));
        !mapped.contains(&policy) && chain.iter().all(has_it)
    };
    !is_required || chain.iter().flat_map(policies).any(is_shared)
}

fn policies<'a>(certificate: &'a X509Certificate<'_>) -> impl Iterator<Item = &'a Oid<'a>> {
    let listed = extensions(certificate).flat_map(|extension| match extension {
        ParsedExtension::CertificatePolicies(all) => &all[..],
        _ => &[],
    });
    listed.map(|it| &it.policy_id)
}
