//! Error messages, and exit codes for scripts.

use std::io;

use journal_client::exit::ExitCode;
use journal_client::{AppendError, Error, RefusalReason, TailError};
use proto::tool::JOURNAL_TOOL;

/// Shown under the help of the whole program.
pub const HELP: &str = "\
Exit codes:
  0  success
  1  refused or failed; nothing was changed, unless the message says otherwise. For `verify`: damage found
  2  invalid command line, or a plan that needs --yes
  3  unavailable: no node answers, or the nodes have no leader
  4  outcome unknown: check before you repeat the command
  5  conflict: the condition of `append --at` does not hold; read, then try again

Examples:
  export JOURNAL_ENDPOINTS=10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400
  journal status
  journal create audit --quota 10GiB
  journal append audit 'user 7 logged in'
  journal tail audit --follow";

const NO_ANSWER: u8 = 3;

/// Damage was found, and its details are printed already.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct DamageFound(pub String);

/// An invalid argument that is detected after the command line was parsed, such as the name of an
/// unknown node.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub String);

/// Prints the error, if there is one, and returns the exit code. `hint` is printed too if TLS may
/// have failed. `is_check` is true for commands such as `verify`, whose exit code 0 means that no
/// problem was found. Such a command must not return 0 if a closed pipe ended it early.
pub fn code(done: anyhow::Result<()>, hint: Option<&str>, is_check: bool) -> ExitCode {
    let Err(error) = done else {
        return ExitCode::SUCCESS;
    };
    if is_closed_pipe(&error) && !is_check {
        // The reader of our output (`head`, for example) has stopped reading, which is not a
        // failure.
        return ExitCode::SUCCESS;
    }
    let number = number(&error);
    eprintln!("{JOURNAL_TOOL}: {error:#}");
    if let Some(hint) = hint.filter(|_| number == NO_ANSWER && may_be_tls(&format!("{error:#}"))) {
        eprintln!("{JOURNAL_TOOL}: {hint}");
    }
    ExitCode::from(number)
}

/// Whether TLS may be why no node answered. It is not if no connection was made, or if a node has
/// spoken of a leader.
fn may_be_tls(error: &str) -> bool {
    const OTHER_CAUSES: [&str; 7] = [
        "Connection refused",
        "No route to host",
        "is unreachable",
        "timed out",
        "failed to lookup",
        "leader",
        "majority",
    ];
    !OTHER_CAUSES.iter().any(|cause| error.contains(cause))
}

fn number(error: &anyhow::Error) -> u8 {
    for cause in error.chain() {
        if cause.is::<DamageFound>() {
            return 1;
        }
        if cause.is::<UsageError>() {
            return 2;
        }
        match cause.downcast_ref() {
            Some(AppendError::Unknown(_)) => return 4,
            Some(AppendError::Rejected(why)) if why.reason == RefusalReason::Conflict => return 5,
            _ => {}
        }
        match cause.downcast_ref() {
            Some(Error::Unavailable(_)) => return NO_ANSWER,
            Some(Error::Unconfirmed(_)) => return 4,
            _ => {}
        }
        if let Some(TailError::Failed(Error::Unavailable(_))) = cause.downcast_ref() {
            return NO_ANSWER;
        }
    }
    1
}

fn is_closed_pipe(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::Context;
    use journal_client::Refusal;

    #[test]
    fn each_kind_of_failure_has_its_exit_code() {
        let unavailable = Err::<(), _>(Error::Unavailable("all down".into()))
            .context("cannot list")
            .unwrap_err();
        let unknown = anyhow::Error::from(AppendError::Unknown("cut off".into())).context("line 7");
        assert_eq!(number(&unavailable), 3);
        assert_eq!(number(&unknown), 4);
        let unconfirmed = anyhow::Error::from(Error::Unconfirmed("no answer in 10s".into()))
            .context("look first");
        assert_eq!(number(&unconfirmed), 4);
        let refused = Error::Refused(Refusal::new(
            RefusalReason::Invalid,
            "that node is not a member",
        ));
        assert_eq!(number(&refused.into()), 1);
        assert_eq!(number(&DamageFound("2 frames".into()).into()), 1);
        assert_eq!(number(&UsageError("no such node".into()).into()), 2);
        assert_eq!(number(&anyhow::anyhow!("anything else")), 1);
    }
}
