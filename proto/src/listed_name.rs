//! The names under which the catalogue lists journals: `NAME`, `NAME.filling-ID` and
//! `NAME.closed-ID`. Only this module knows their form.
//!
//! The catalogue refuses to create a journal whose name has such a suffix. So a name shows the
//! stage even where no catalogue can be asked, as in an archive or on a command line.

use crate::journal::Stage;
use crate::types::{JournalId, JournalName};

const FILLING: &str = ".filling-";
const CLOSED: &str = ".closed-";

/// A listed name, taken apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListedJournalName<'a> {
    /// The name without its suffix. It is only the beginning of a long name.
    pub stem: &'a str,
    stage: Stage,
    /// The listed name has the greatest length, so the suffix may have replaced the name's end.
    may_be_cut: bool,
}

impl<'a> ListedJournalName<'a> {
    /// The listed name of a filling for the journal `name`.
    pub fn of_filling(name: &str, id: JournalId) -> String {
        with_suffix(name, FILLING, id)
    }

    /// The listed name of a closed journal whose `name` a replacement has taken.
    pub fn of_replaced(name: &str, id: JournalId) -> String {
        with_suffix(name, CLOSED, id)
    }

    pub fn parse(listed: &'a str) -> ListedJournalName<'a> {
        let without_id = listed.trim_end_matches(|c: char| c.is_ascii_digit());
        let has_id = without_id.len() < listed.len();
        for (suffix, stage) in [(FILLING, Stage::Filling), (CLOSED, Stage::Replaced)] {
            if has_id && let Some(stem) = without_id.strip_suffix(suffix) {
                return ListedJournalName {
                    stem,
                    stage,
                    may_be_cut: listed.len() >= JournalName::BYTES_MAX,
                };
            }
        }
        ListedJournalName {
            stem: listed,
            stage: Stage::Published,
            may_be_cut: false,
        }
    }

    pub fn is_filling(self) -> bool {
        self.stage == Stage::Filling
    }

    pub fn is_replaced(self) -> bool {
        self.stage == Stage::Replaced
    }

    /// Whether the journal has, had or will get the name `name`. A stem that was not cut must match
    /// the whole name, because the name of one journal may begin with that of another.
    pub fn belongs_to(self, name: &str) -> bool {
        name == self.stem || (self.may_be_cut && name.starts_with(self.stem))
    }
}

/// Cuts a long name, so that the result is a valid name. The id keeps the result unique.
fn with_suffix(name: &str, suffix: &str, id: JournalId) -> String {
    let suffix = format!("{suffix}{}", id.0);
    let kept = name.floor_char_boundary(JournalName::BYTES_MAX - suffix.len());
    format!("{}{suffix}", &name[..kept])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_suffix_with_an_id_marks_a_replaced_journal() {
        assert!(ListedJournalName::parse("a.closed-5").is_replaced());
        for name in ["a.closed-", "closed-5", "a.closed-shop", "a.closed-5.b"] {
            let listed = ListedJournalName::parse(name);
            assert!(!listed.is_replaced(), "{name}");
            assert_eq!(listed.stem, name);
        }
    }

    #[test]
    fn a_filling_does_not_belong_to_a_longer_name() {
        let listed = ListedJournalName::parse("kubernetes.filling-7");
        assert!(listed.is_filling());
        assert!(listed.belongs_to("kubernetes"));
        assert!(!listed.belongs_to("kubernetes-pods"));
    }

    #[test]
    fn a_cut_name_belongs_to_the_whole_name() {
        let long = "a".repeat(JournalName::BYTES_MAX);
        let listed = ListedJournalName::of_filling(&long, JournalId(7));
        assert_eq!(listed.len(), JournalName::BYTES_MAX);
        assert!(ListedJournalName::parse(&listed).belongs_to(&long));
    }
}
