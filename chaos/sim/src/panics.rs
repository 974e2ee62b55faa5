//! Makes a failed assertion in any task fail the world. tokio catches the panic of a task, and the
//! cluster might then recover from the loss of that task without a trace.
//!
//! The state is global, like a panic hook, because a process runs only one seed.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

static FIRST: OnceLock<String> = OnceLock::new();
static HAS_VIOLATION: AtomicBool = AtomicBool::new(false);

/// Records the first panic from now on, even if it is caught.
pub fn record() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let order = if HAS_VIOLATION.load(Ordering::Relaxed) {
            "later"
        } else {
            "first"
        };
        let text = panic.to_string().replace('\n', " ");
        let _ = FIRST.set(format!("an assertion failed {order}: {text}"));
        previous_hook(panic);
    }));
}

/// Lets a task go on after a failed `assert_promise!`, which is still recorded. So one world shows
/// whether the checker finds a planted bug, too.
pub fn survive_broken_promises() {
    journal_client::promise::set_handler(|line| {
        let _ = std::panic::catch_unwind(|| panic!("{line}"));
    });
}

/// Notes that the checker has found a violation.
pub fn on_violation() {
    HAS_VIOLATION.store(true, Ordering::Relaxed);
}

/// Describes the first panic in one line, which also says whether it came before all violations.
pub fn first() -> Option<String> {
    FIRST.get().cloned()
}
