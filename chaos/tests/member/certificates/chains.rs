//! Puts each oddity into each place of a chain.

use super::der::{BASIC_CONSTRAINTS, Certified, Template, ca_true};
use super::oddities::{self, Oddity, Pairs};

pub struct Chain {
    /// Its oddities, and where they stand.
    pub description: String,
    pub leaf: Certified,
}

/// All chains, and the certificates of the trusted file.
pub struct Chains {
    pub chains: Vec<Chain>,
    /// The first one is ordinary.
    pub trusted: Vec<Certified>,
}

/// rustls judges the chain of an ordinary leaf, and OpenSSL that of a leaf with `CA:TRUE`.
fn leaves() -> [(&'static str, Template); 2] {
    let mut with_ca_true = Template::leaf();
    with_ca_true.set(BASIC_CONSTRAINTS, true, ca_true(None));
    [
        ("leaf", Template::leaf()),
        ("leaf with CA:TRUE", with_ca_true),
    ]
}

impl Chains {
    pub fn generate() -> Chains {
        let root = Template::authority().sign(None);
        let mut all = Chains {
            chains: Vec::new(),
            trusted: vec![root.clone()],
        };
        for oddity in oddities::all() {
            all.add_alone(&root, &oddity);
        }
        for pairs in oddities::pairs() {
            all.add_pairs(&root, &pairs);
        }
        all.add_long(&root);
        all.add_renewed(&root);
        all
    }

    fn add(&mut self, oddities: &[&str], shape: impl Into<String>, leaf: Certified) {
        self.chains.push(Chain {
            description: format!("{}: {}", oddities.join(" and "), shape.into()),
            leaf,
        });
    }

    fn trust(&mut self, certificate: Certified) -> Certified {
        self.trusted.push(certificate.clone());
        certificate
    }

    /// Adds the chains of both leaves.
    fn add_below(&mut self, oddities: &[&str], shape: &str, issuer: &Certified) {
        for (kind, leaf) in leaves() {
            self.add(oddities, format!("{shape} > {kind}"), issuer.issue(leaf));
        }
    }

    fn add_alone(&mut self, root: &Certified, oddity: &Oddity) {
        let name = &[&oddity.name[..]];
        let intermediate = root.issue(oddity.on(Template::authority()));
        let mut issuers = vec![("authority > odd intermediate", intermediate.clone())];
        if !oddity.is_unreadable {
            let authority = self.trust(oddity.on(Template::authority()).sign(None));
            issuers.push(("odd authority", authority));
            let pinned = self.trust(oddity.on(Template::leaf()).sign(None));
            self.add(name, "odd leaf that is trusted itself", pinned);
        }
        for (shape, issuer) in issuers {
            self.add_below(name, shape, &issuer);
            let lower = issuer.issue(Template::authority());
            self.add_below(name, &format!("{shape} > intermediate"), &lower);
        }
        for (kind, leaf) in leaves() {
            self.add(
                name,
                format!("authority > odd {kind}"),
                root.issue(oddity.on(leaf)),
            );
        }
        let mut leaf = root.issue(Template::leaf());
        leaf.intermediates.push(intermediate.der);
        self.add(
            name,
            "authority > leaf, and a needless odd certificate",
            leaf,
        );
    }

    fn add_pairs(&mut self, root: &Certified, pairs: &Pairs) {
        for limit in &pairs.limits {
            let authority = self.trust(limit.on(Template::authority()).sign(None));
            let intermediate = root.issue(limit.on(Template::authority()));
            for claim in &pairs.claims {
                let names = &[&limit.name[..], &claim.name];
                let leaf = authority.issue(claim.on(Template::leaf()));
                self.add(names, "limited authority > leaf", leaf);
                for (kind, leaf) in leaves() {
                    let shape = format!("authority > limited intermediate > {kind}");
                    self.add(names, shape, intermediate.issue(claim.on(leaf)));
                }
                let claiming = authority.issue(claim.on(Template::authority()));
                self.add_below(
                    names,
                    "limited authority > claiming intermediate",
                    &claiming,
                );
            }
        }
    }

    fn add_long(&mut self, root: &Certified) {
        let mut issuer = root.clone();
        for count in 1..=11 {
            issuer = issuer.issue(Template::authority());
            self.add_below(&[&format!("{count} intermediates")], "in order", &issuer);
            let mut leaf = issuer.issue(Template::leaf());
            leaf.intermediates.reverse();
            leaf.intermediates.push(root.der.clone());
            self.add(
                &[&format!("{} intermediates", count + 1)],
                "reversed, with the authority",
                leaf,
            );
        }
    }

    /// Chains with several ways up, of which at most one is valid.
    fn add_renewed(&mut self, root: &Certified) {
        let stranger = Template::authority().sign(None);
        self.add_below(&["an unknown authority"], "authority", &stranger);
        let forged = root.twin(Template::authority());
        self.add_below(&["a forged authority"], "authority", &forged);

        let trusted = self.trust(stranger.issue(Template::authority()));
        self.add_below(&["a trusted intermediate"], "authority", &trusted);

        let old = self.trust(Template::authority().sign(None));
        let renewed = self.trust(old.twin(Template::authority()));
        self.add_below(&["two authorities with one name"], "the first", &old);
        self.add_below(&["two authorities with one name"], "the second", &renewed);

        let expired = Template {
            not_after: "20210101000000Z",
            ..Template::authority()
        };
        let same_key = Template {
            key: None,
            ..Template::authority()
        };
        let old = self.trust(expired.sign(None));
        let renewed = self.trust(old.twin(same_key));
        self.add_below(
            &["an expired authority that is renewed"],
            "authority",
            &renewed,
        );
    }
}
