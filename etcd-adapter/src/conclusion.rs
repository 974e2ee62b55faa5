//! The outcomes and exit codes of a subcommand that has not failed, such as a plan that needs
//! `--yes`.

/// Exit code of `compare` for too little data, and of any plan that needs `--yes`.
pub const UNDECIDED: u8 = 3;

/// How a command has ended that has not failed.
pub enum CommandConclusion {
    Done,
    /// The command exits with [`UNDECIDED`], and prints this reason.
    Undecided(&'static str),
}

impl CommandConclusion {
    /// Every command that discards data ends so after its plan, unless it has `--yes`.
    pub const NEEDS_YES: CommandConclusion = CommandConclusion::Undecided(
        "nothing was changed: to carry out this plan, run the same command with --yes",
    );
}
