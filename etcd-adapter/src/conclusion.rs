//! How a subcommand ends if it has not failed.

/// Exit code of `compare` for too little data, and of any plan that needs `--yes`.
pub const UNDECIDED: u8 = 3;

/// How a command has ended that has not failed.
pub enum Conclusion {
    Done,
    /// The command exits with [`UNDECIDED`], and prints this reason.
    Undecided(&'static str),
}

impl Conclusion {
    /// Every command that discards data ends so after its plan, unless it has `--yes`.
    pub const NEEDS_YES: Conclusion = Conclusion::Undecided(
        "nothing was changed: to carry out this plan, run the same command with --yes",
    );
}
