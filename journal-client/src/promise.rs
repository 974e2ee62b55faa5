//! Assertions that stay on in releases, because they guard a promise: an acknowledged write is
//! never lost, a read is never stale, and a watch never skips.
//!
//! A panic is not enough for them. It ends only one task or one call, and it releases their locks,
//! so other threads would go on answering from the broken state. So a program calls
//! [`exit_if_broken`], and a failed assertion then ends the process before any lock is released.
//! Without that call, as in tests and in the simulation, a failed assertion panics.
//!
//! Assert only the process's own bookkeeping. An assertion that the content of an entry can fail
//! would end every reader of the journal, and again after each restart.

use std::fmt;
use std::io::Write;
use std::panic::Location;

use parking_lot::Mutex;

static HANDLER: Mutex<fn(&str)> = Mutex::new(|line| panic!("{line}"));

/// Like `assert!`, but ends the whole process. See [`promise`](crate::promise).
#[macro_export]
macro_rules! assert_promise {
    ($condition:expr, $($message:tt)+) => {{
        let holds: bool = $condition;
        if !holds {
            $crate::promise::broken(format_args!($($message)+));
        }
    }};
}

/// From now on, a failed [`assert_promise!`](crate::assert_promise) ends the process with code 1.
pub fn exit_if_broken() {
    set_handler(|line| {
        // Bypass the log, because its queue would not be written before the exit.
        let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
        crate::exit::ExitCode::FAILURE.exit();
    });
}

/// Like [`exit_if_broken`], for a program that has its own way to end. Only the handler of a
/// simulation may return.
pub fn set_handler(handler: fn(&str)) {
    *HANDLER.lock() = handler;
}

#[doc(hidden)]
#[cold]
#[track_caller]
pub fn broken(message: fmt::Arguments<'_>) {
    let place = Location::caller();
    let handler = *HANDLER.lock();
    handler(&format!(
        "assertion failed at {place}, which is a bug: {message}"
    ));
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    /// The test runs itself in a second process, which the assertion ends.
    #[test]
    fn a_broken_promise_exits_although_panics_are_caught() {
        const CHILD: &str = "BREAK_A_PROMISE";
        if std::env::var_os(CHILD).is_some() {
            super::exit_if_broken();
            let _ = std::panic::catch_unwind(|| assert_promise!(false, "a watch skips"));
            return;
        }
        let child = Command::new(std::env::current_exe().unwrap())
            .arg("a_broken_promise_exits_although_panics_are_caught")
            .env(CHILD, "1")
            .output()
            .unwrap();
        assert_eq!(child.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&child.stderr).contains("a watch skips"));
    }
}
