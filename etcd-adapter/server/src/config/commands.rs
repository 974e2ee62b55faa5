//! The `--journal-*` flags, for commands that talk to a journal.

use std::collections::BTreeMap;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use etcd_state::kind::ObjectKind;

use super::{
    ConfigLoadError, JournalConfig, build_journal, environment, flags, journal_flags, kind,
};

/// An adapter's flags for its journal. They are checked only by [`JournalFlags::journal`], because
/// some subcommands do not always need a journal.
pub struct JournalFlags {
    matches: ArgMatches,
    /// Values for the variables that are not set.
    defaults: BTreeMap<String, String>,
}

impl JournalFlags {
    /// The journal that the flags name. Environment variables count as for an adapter.
    pub fn journal(&self) -> Result<JournalConfig, ConfigLoadError> {
        self.journal_or(BTreeMap::new())
    }

    /// Whether the flag or the variable for the nodes is given.
    pub fn names_nodes(&self) -> bool {
        let (given, _) = flags::collect(&self.matches, &environment());
        given.text("journal-endpoints").is_some()
    }

    /// Gives values to the variables that are not set.
    pub fn set_defaults(&mut self, variables: BTreeMap<String, String>) {
        self.defaults = variables;
    }

    /// The value of `--kind`, for a command that may name no nodes.
    pub fn kind(&self) -> Result<Option<ObjectKind>, ConfigLoadError> {
        let (mut given, _) = flags::collect(&self.matches, &environment());
        // The other flags count only for a command that needs a journal.
        given.problems.clear();
        let kind = kind::parse(&mut given);
        given.finish(kind)
    }

    /// With defaults for the variables that are not set.
    pub fn journal_or(
        &self,
        mut variables: BTreeMap<String, String>,
    ) -> Result<JournalConfig, ConfigLoadError> {
        variables.extend(self.defaults.clone());
        variables.extend(environment());
        let (mut given, _) = flags::collect(&self.matches, &variables);
        let kind = kind::parse(&mut given);
        let journal = build_journal(&mut given, kind, "");
        given.finish(journal)
    }
}

impl Args for JournalFlags {
    fn augment_args(command: Command) -> Command {
        command.args(journal_flags())
    }

    fn augment_args_for_update(command: Command) -> Command {
        JournalFlags::augment_args(command)
    }
}

impl FromArgMatches for JournalFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<JournalFlags, clap::Error> {
        Ok(JournalFlags {
            matches: matches.clone(),
            defaults: BTreeMap::new(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.matches = matches.clone();
        Ok(())
    }
}
