//! Ends a process without the destructors of C++.
//!
//! The C library's `exit` destroys RocksDB's static objects while other threads still run. A thread
//! that then flushes, compacts or reads crashes the process. The exit code is lost, and with it a
//! supervisor's reason not to restart the adapter. No data depends on those destructors, because a
//! store must survive a kill.
//!
//! So the program that links RocksDB never returns from `main`, and no shipped code calls
//! `std::process::exit`.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The standard library's exit code after a panic of the main thread.
const PANICKED: ExitCode = ExitCode(101);

/// Like the standard library's type of this name, which does not give its number back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExitCode(u8);

impl From<u8> for ExitCode {
    fn from(code: u8) -> ExitCode {
        ExitCode(code)
    }
}

impl ExitCode {
    pub const SUCCESS: ExitCode = ExitCode(0);
    pub const FAILURE: ExitCode = ExitCode(1);

    /// Ends the process at once. The caller must have flushed its log.
    pub fn exit(self) -> ! {
        signal_hook::low_level::exit(self.0.into())
    }
}

/// Runs the work of `main`, and ends the process with its code, also after a panic.
pub fn after(main: impl FnOnce() -> ExitCode) -> ! {
    let code = catch_unwind(AssertUnwindSafe(main)).unwrap_or(PANICKED);
    // An error means that the reader has left.
    let _ = std::io::stdout().flush();
    code.exit()
}
