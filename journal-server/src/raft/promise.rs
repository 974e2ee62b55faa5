//! Assertions that guard the three promises: no acknowledged write is lost, no read is stale, and
//! no watch skips. Releases keep them, so they must be cheap, and no input may make one fail.

use crate::process::fatal;

/// Like `assert!`, but ends the process even inside a client's call, where another panic would end
/// only that call.
macro_rules! assert_promise {
    ($holds:expr, $($why:tt)+) => {{
        let holds: bool = $holds;
        if !holds {
            $crate::raft::promise::on_broken(|| panic!($($why)+));
        }
    }};
}
pub(crate) use assert_promise;

#[cold]
pub(crate) fn on_broken(panic: impl FnOnce()) {
    // The simulation records the panic. A node with a planted bug then goes on, so that the same
    // world shows whether the checker finds the bug, too.
    #[cfg(feature = "testing")]
    if super::flaw::is_any_planted() {
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(panic));
        return;
    }
    fatal::essentially(panic);
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use crate::process::fatal::{self, ExitReason};

    #[test]
    #[ignore = "it ends its process: the test below runs it in another one"]
    fn a_call_breaks_a_promise() {
        fatal::exit_on_panic();
        let call = async { assert_promise!(false, "this cannot happen") };
        fatal::contained(call).now_or_never();
    }

    #[test]
    fn a_broken_promise_in_a_clients_call_ends_the_process() {
        let name = "raft::promise::tests::a_call_breaks_a_promise";
        let mut other = std::process::Command::new(std::env::current_exe().unwrap());
        let ended = other.args(["--ignored", "--exact", name]).output().unwrap();
        assert_eq!(
            ended.status.code(),
            Some(ExitReason::Bug as i32),
            "{ended:?}"
        );
    }
}
