//! Flags that several subcommands share.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use etcd_recovery::work::WorkDir;
use etcd_replica::config::{Journal, LoadError, journal_flags};

/// An adapter's flags for its journal. They are checked only by [`JournalFlags::journal`], because some subcommands do
/// not always need a journal.
pub struct JournalFlags(ArgMatches);

impl JournalFlags {
    pub fn journal(&self) -> Result<Journal, LoadError> {
        Journal::from_matches(&self.0)
    }

    /// With defaults for the variables that are not set.
    pub fn journal_or(&self, variables: BTreeMap<String, String>) -> Result<Journal, LoadError> {
        Journal::from_matches_or(&self.0, variables)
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
        Ok(JournalFlags(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0 = matches.clone();
        Ok(())
    }
}

#[derive(clap::Args, Clone)]
pub struct Work {
    /// Directory for a temporary copy of the data [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
}

impl Work {
    pub fn begin(&self) -> anyhow::Result<WorkDir> {
        let dir = self.work_dir.clone().unwrap_or_else(std::env::temp_dir);
        WorkDir::below(&dir).with_context(|| format!("cannot write to {}: choose another --work-dir", dir.display()))
    }
}
