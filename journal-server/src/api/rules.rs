//! Authorization: which caller may do what to which journal.
//!
//! A rule file is a list of permissions; an action that no rule permits is refused. Without a rule
//! file, every caller that can connect may do everything. A decision is a pure function of the
//! file's text and the caller. The file is read again when it changes (hot reload), and an invalid
//! new file leaves the old rules in force.
//!
//! ```toml
//! [[rule]]
//! who = ["adapter-*"]                  # names in the client's certificate; `*` is any text
//! may = ["append", "read", "trim"]     # and `administer`
//! journals = ["kubernetes"]            # `*` is every journal, but not `system`
//! ```
//!
//! `system` stands for the cluster itself: its members, and which journals exist. No wildcard
//! matches it; a rule must name it explicitly.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use journal_client::tls::matches;
use proto::JournalName;
use serde::Deserialize;

use crate::api::caller::CallerIdentity;

/// An action that a caller needs permission for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessAction {
    Append,
    Read,
    Trim,
    /// Create or delete a journal, or set its quota or retention. For `system`: change members,
    /// transfer leaderships, and recover.
    Administer,
}

impl fmt::Display for AccessAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AccessAction::Append => "append to",
            AccessAction::Read => "read",
            AccessAction::Trim => "trim",
            AccessAction::Administer => "administer",
        })
    }
}

impl AccessAction {
    pub const ALL: [AccessAction; 4] = [
        AccessAction::Append,
        AccessAction::Read,
        AccessAction::Trim,
        AccessAction::Administer,
    ];
}

/// The refusal, as a message for the caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AccessDenied(String);

/// The rules in force, shared by all requests.
#[derive(Debug, Clone)]
pub struct AccessRules {
    source: Option<Arc<PathBuf>>,
    table: Arc<ArcSwap<Table>>,
    /// A caller counts as a node if a name in its certificate matches one of these patterns. `None`
    /// without TLS: no caller can prove a name then, so every caller counts as a node.
    peer_names: Arc<Option<Vec<String>>>,
}

impl AccessRules {
    /// Permits every action to every caller. Only [`AccessRules::decide_node`] can still refuse.
    pub fn open(peer_names: Option<Vec<String>>) -> AccessRules {
        AccessRules {
            source: None,
            table: Arc::new(ArcSwap::from_pointee(Table::Open)),
            peer_names: Arc::new(peer_names),
        }
    }

    /// Parses `text`, the content of the rule file at `path`.
    pub fn parse(
        path: &Path,
        text: &str,
        peer_names: Option<Vec<String>>,
    ) -> Result<AccessRules, String> {
        let table = Table::parse(path, text)?;
        Ok(AccessRules {
            source: Some(Arc::new(path.to_owned())),
            table: Arc::new(ArcSwap::from_pointee(table)),
            peer_names: Arc::new(peer_names),
        })
    }

    /// Puts a new rule text in force. An invalid text changes nothing.
    pub fn replace(&self, path: &Path, text: &str) -> Result<(), String> {
        self.table.store(Arc::new(Table::parse(path, text)?));
        Ok(())
    }

    /// Whether the caller may do this to the journal of this name.
    pub fn decide(
        &self,
        caller: &CallerIdentity,
        action: AccessAction,
        journal: &str,
    ) -> Result<(), AccessDenied> {
        if self.table.load().permits(caller, action, journal) {
            Ok(())
        } else {
            let source = self.source();
            let hint = hint(journal);
            Err(AccessDenied(format!(
                "`{caller}` may not {action} journal `{journal}`: no rule in {source} permits it{hint}"
            )))
        }
    }

    /// Like [`AccessRules::decide`], but returns a [`StreamPermission`] that a stream can check
    /// again while it is open.
    pub fn permit(
        &self,
        caller: &CallerIdentity,
        action: AccessAction,
        journal: &str,
    ) -> Result<StreamPermission, AccessDenied> {
        let by = self.table.load_full();
        self.decide(caller, action, journal)?;
        Ok(StreamPermission {
            rules: self.clone(),
            by,
            caller: caller.clone(),
            action,
            journal: journal.to_owned(),
        })
    }

    /// Whether the caller has at least one permission for the journal of this name. Any permission
    /// is enough to look the journal up, because a client needs the journal's name, start, tail and
    /// leader before it can perform any action.
    pub fn decide_any(&self, caller: &CallerIdentity, journal: &str) -> Result<(), AccessDenied> {
        let table = self.table.load();
        if AccessAction::ALL
            .into_iter()
            .any(|action| table.permits(caller, action, journal))
        {
            Ok(())
        } else {
            let source = self.source();
            let hint = hint(journal);
            Err(AccessDenied(format!(
                "`{caller}` may do nothing with journal `{journal}`: no rule in {source} permits it{hint}"
            )))
        }
    }

    /// The refusal for a caller that gave a journal's id, and must not learn its name.
    pub fn deny_id(&self, caller: &CallerIdentity, id: u64) -> AccessDenied {
        AccessDenied(format!(
            "`{caller}` may do nothing with journal {id}: no rule in {} permits it",
            self.source()
        ))
    }

    /// Whether the caller may learn the name of every journal: it is a node, or has a rule for the
    /// journals `*`.
    pub fn shows_all(&self, caller: &CallerIdentity) -> bool {
        self.is_certified_node(caller) || self.decide_any(caller, "*").is_ok()
    }

    /// Whether the caller may see the nodes, with their addresses, paths and versions: it counts as
    /// a node, or some rule names it. An authority may sign for programs that have nothing to do
    /// with the journal.
    pub fn decide_status(&self, caller: &CallerIdentity) -> Result<(), AccessDenied> {
        let has_rule = match &**self.table.load() {
            Table::Open => true,
            Table::Rules(rules) => rules.iter().any(|rule| rule.names(caller)),
        };
        if has_rule || self.decide_node(caller).is_ok() {
            return Ok(());
        }
        Err(AccessDenied(format!(
            "`{caller}` may not see the status: no rule in {} names it",
            self.source()
        )))
    }

    /// Whether the caller has proved that it is a node of this cluster.
    pub fn is_certified_node(&self, caller: &CallerIdentity) -> bool {
        *caller != CallerIdentity::Anonymous && self.decide_node(caller).is_ok()
    }

    fn source(&self) -> String {
        self.source
            .as_ref()
            .map(|path| path.display().to_string())
            .unwrap_or_default()
    }

    /// Whether the caller may call as a node of this cluster.
    pub fn decide_node(&self, caller: &CallerIdentity) -> Result<(), AccessDenied> {
        let Some(patterns) = self.peer_names.as_ref() else {
            return Ok(());
        };
        let certified = matches!(caller, CallerIdentity::Certified { .. });
        if certified
            && caller
                .names()
                .any(|name| patterns.iter().any(|pattern| matches(pattern, name)))
        {
            Ok(())
        } else {
            Err(AccessDenied(format!(
                "`{caller}` is not a node of this cluster: none of its certificate's names is among tls-peer-names"
            )))
        }
    }
}

/// A hint to append to a refusal. Only `system` gets one, because an operator might expect `*` to
/// match it.
fn hint(journal: &str) -> &'static str {
    if journal == JournalName::SYSTEM {
        " (`*` does not include `system`, the cluster itself: write journals = [\"*\", \"system\"])"
    } else {
        ""
    }
}

/// The permission of a stream. It is checked repeatedly, because streams stay open for weeks and
/// rules change.
#[derive(Debug)]
pub struct StreamPermission {
    rules: AccessRules,
    /// The rules that granted this permission.
    by: Arc<Table>,
    caller: CallerIdentity,
    action: AccessAction,
    journal: String,
}

impl StreamPermission {
    /// Whether the permission still holds. While the same rules are in force, this only compares
    /// two pointers.
    pub fn check(&mut self) -> Result<(), AccessDenied> {
        let now = self.rules.table.load_full();
        if !Arc::ptr_eq(&now, &self.by) {
            self.rules
                .decide(&self.caller, self.action, &self.journal)?;
            self.by = now;
        }
        Ok(())
    }
}

#[derive(Debug)]
enum Table {
    Open,
    Rules(Vec<Rule>),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    rule: Vec<Rule>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    who: Vec<String>,
    may: Vec<AccessAction>,
    journals: Vec<String>,
}

impl Rule {
    fn names(&self, caller: &CallerIdentity) -> bool {
        caller
            .names()
            .any(|name| self.who.iter().any(|pattern| matches(pattern, name)))
    }
}

impl Table {
    fn parse(path: &Path, text: &str) -> Result<Table, String> {
        let file: File = toml::from_str(text)
            .map_err(|error| format!("{} cannot be read as rules: {error}", path.display()))?;
        for (number, rule) in file.rule.iter().enumerate() {
            for (list, empty) in [
                ("who", rule.who.is_empty()),
                ("may", rule.may.is_empty()),
                ("journals", rule.journals.is_empty()),
            ] {
                if empty {
                    let number = number + 1;
                    return Err(format!(
                        "{}: rule {number} permits nothing: `{list}` is empty",
                        path.display()
                    ));
                }
            }
        }
        Ok(Table::Rules(file.rule))
    }

    fn permits(&self, caller: &CallerIdentity, action: AccessAction, journal: &str) -> bool {
        let rules = match self {
            Table::Open => return true,
            Table::Rules(rules) => rules,
        };
        rules
            .iter()
            .filter(|rule| rule.may.contains(&action))
            .any(|rule| {
                let covers_journal = rule.journals.iter().any(|pattern| {
                    if journal == JournalName::SYSTEM {
                        pattern == journal
                    } else {
                        matches(pattern, journal)
                    }
                });
                covers_journal && rule.names(caller)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"
        [[rule]]
        who = ["adapter-*", "spiffe://k8s/*/etcd"]
        may = ["append", "read", "trim"]
        journals = ["kubernetes", "k8s-*"]

        [[rule]]
        who = ["*"]
        may = ["read"]
        journals = ["public"]

        [[rule]]
        who = ["ops"]
        may = ["append", "read", "trim", "administer"]
        journals = ["*", "system"]

        [[rule]]
        who = ["auditor"]
        may = ["read", "administer"]
        journals = ["*"]
    "#;

    fn rules() -> AccessRules {
        AccessRules::parse(Path::new("rules.toml"), TEXT, None).unwrap()
    }

    fn named(name: &str) -> CallerIdentity {
        CallerIdentity::Certified {
            names: name.split('|').map(str::to_owned).collect(),
        }
    }

    #[test]
    fn what_no_rule_permits_is_refused() {
        use AccessAction::*;
        let table = [
            ("adapter-1", Append, "kubernetes", true),
            ("adapter-1", Read, "k8s-events", true),
            ("adapter-1", Trim, "k8s-", true),
            ("adapter-1", Administer, "kubernetes", false),
            ("adapter-1", Append, "audit", false),
            ("adapter-", Append, "kubernetes", true),
            ("adapter", Append, "kubernetes", false),
            ("xadapter-1", Append, "kubernetes", false),
            // Any of the caller's names may match, not only the first.
            ("nobody|adapter-9", Append, "kubernetes", true),
            ("spiffe://k8s/node-1/etcd", Append, "kubernetes", true),
            ("spiffe://k8s/node-1/etcd2", Append, "kubernetes", false),
            ("anybody", Read, "public", true),
            ("anybody", Append, "public", false),
            ("ops", Administer, "whatever", true),
            ("ops", Administer, "system", true),
            // A wildcard never matches `system`.
            ("auditor", Administer, "whatever", true),
            ("auditor", Administer, "system", false),
            ("auditor", Read, "system", false),
        ];
        for (who, action, journal, permitted) in table {
            assert_eq!(
                rules().decide(&named(who), action, journal).is_ok(),
                permitted,
                "{who} wants to {action} {journal}"
            );
        }
        assert!(
            rules()
                .decide(&CallerIdentity::Anonymous, Read, "public")
                .is_ok()
        );
        assert!(
            rules()
                .decide(&CallerIdentity::Anonymous, Read, "kubernetes")
                .is_err()
        );
    }

    #[test]
    fn a_refusal_names_caller_action_and_journal() {
        let refusal = rules()
            .decide(&named("adapter-1|x"), AccessAction::Append, "audit")
            .unwrap_err()
            .to_string();
        assert_eq!(
            refusal,
            "`adapter-1` may not append to journal `audit`: no rule in rules.toml permits it"
        );
        let refusal = rules()
            .decide(&named("auditor"), AccessAction::Administer, "system")
            .unwrap_err()
            .to_string();
        assert!(
            refusal.contains(r#"write journals = ["*", "system"]"#),
            "{refusal}"
        );
    }

    #[test]
    fn the_documented_rules_permit_what_their_comments_say() {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/standalone/operate.md");
        let page = std::fs::read_to_string(page).unwrap();
        let example = page
            .split("```toml\n")
            .nth(1)
            .unwrap()
            .split("```")
            .next()
            .unwrap();
        let rules = AccessRules::parse(Path::new("rules.toml"), example, None).unwrap();
        let permits =
            |who: &str, action, journal| rules.decide(&named(who), action, journal).is_ok();
        let writer = "journal:program:audit-writer";
        assert!(
            permits(writer, AccessAction::Append, "audit")
                && !permits(writer, AccessAction::Read, "audit")
        );
    }

    #[test]
    fn any_permission_is_enough_to_find_a_journal_and_none_is_not() {
        let text = "[[rule]]\nwho = [\"writer\"]\nmay = [\"append\"]\njournals = [\"audit\"]\n\
                    [[rule]]\nwho = [\"janitor\"]\nmay = [\"trim\"]\njournals = [\"*\"]";
        let rules = AccessRules::parse(Path::new("rules.toml"), text, None).unwrap();
        let table = [
            ("writer", "audit", true),
            ("writer", "other", false),
            ("janitor", "audit", true),
            ("janitor", "system", false),
            ("nobody", "audit", false),
        ];
        for (who, journal, permitted) in table {
            assert_eq!(
                rules.decide_any(&named(who), journal).is_ok(),
                permitted,
                "{who} looks for {journal}"
            );
        }
        let refusal = rules
            .decide_any(&named("nobody"), "audit")
            .unwrap_err()
            .to_string();
        assert_eq!(
            refusal,
            "`nobody` may do nothing with journal `audit`: no rule in rules.toml permits it"
        );
    }

    #[test]
    fn a_permission_ends_with_the_rules_that_gave_it() {
        let rules = rules();
        let mut permission = rules
            .permit(&named("adapter-1"), AccessAction::Append, "kubernetes")
            .unwrap();
        assert!(
            rules
                .permit(&named("adapter-1"), AccessAction::Append, "audit")
                .is_err()
        );
        rules
            .replace(Path::new("rules.toml"), &TEXT.replace("ops", "others"))
            .unwrap();
        permission.check().unwrap();
        rules
            .replace(
                Path::new("rules.toml"),
                &TEXT.replace("adapter-*", "others"),
            )
            .unwrap();
        for _ in 0..2 {
            assert!(permission.check().is_err());
        }
    }

    #[test]
    fn without_a_rule_file_all_is_permitted() {
        let rules = AccessRules::open(None);
        for caller in [CallerIdentity::Anonymous, named("x")] {
            rules
                .decide(&caller, AccessAction::Administer, "system")
                .unwrap();
        }
    }

    #[test]
    fn an_empty_rule_file_denies_all() {
        let rules = AccessRules::parse(Path::new("r"), "", None).unwrap();
        assert!(
            rules
                .decide(&named("ops"), AccessAction::Read, "a")
                .is_err()
        );
    }

    #[test]
    fn a_bad_file_leaves_the_old_rules_in_force() {
        let rules = rules();
        let path = Path::new("rules.toml");
        for bad in [
            "[[rule]]\nwho = [\"a\"]\nmay = [\"fly\"]\njournals = [\"*\"]",
            "[[rule]]\nwho = []\nmay = [\"read\"]\njournals = [\"*\"]",
            "[[rule]]\nmay = [\"read\"]\njournals = [\"*\"]",
            "[[rules]]\n",
            "nonsense",
        ] {
            let problem = rules.replace(path, bad).unwrap_err();
            assert!(problem.contains("rules.toml"), "{problem}");
            rules
                .decide(&named("ops"), AccessAction::Administer, "system")
                .unwrap();
        }
        rules.replace(path, "").unwrap();
        assert!(
            rules
                .decide(&named("ops"), AccessAction::Administer, "system")
                .is_err()
        );
    }

    #[test]
    fn only_a_certificate_with_a_nodes_name_counts_as_a_node() {
        let rules = AccessRules::open(Some(vec!["journal-*.example".into(), "10.0.0.1".into()]));
        rules.decide_node(&named("journal-a.example")).unwrap();
        rules.decide_node(&named("x|10.0.0.1")).unwrap();
        for unknown in [
            CallerIdentity::Anonymous,
            named("adapter-1"),
            named("journal-a.example.evil"),
        ] {
            let refusal = rules.decide_node(&unknown).unwrap_err().to_string();
            assert!(refusal.contains("tls-peer-names"), "{refusal}");
        }
        AccessRules::open(None)
            .decide_node(&CallerIdentity::Anonymous)
            .expect("plaintext proves no names");
    }

    #[test]
    fn a_star_matches_any_text() {
        let table = [
            ("a", "a", true),
            ("a", "ab", false),
            ("", "", true),
            ("*", "", true),
            ("a*b*c", "a--b--c", true),
            ("a*b*c", "abc", true),
            ("a*b*c", "acb", false),
            ("a*a", "a", false),
            ("*aa*aa", "aaa", false),
            ("*.b", "a.b", true),
            ("a.c", "abc", false),
            ("**", "x", true),
        ];
        for (pattern, text, expected) in table {
            assert_eq!(matches(pattern, text), expected, "{pattern} against {text}");
        }
    }
}
