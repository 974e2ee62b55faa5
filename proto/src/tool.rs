//! The names by which messages call the operator's tools. A member's machine may have only the
//! program `etcd`, which contains both tools. So a message never spells out a tool's name.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_MEMBER: AtomicBool = AtomicBool::new(false);

/// Displays as the words that start this tool on this machine.
#[derive(Clone, Copy, Debug)]
pub struct Tool {
    pub program: &'static str,
    on_member: &'static str,
}

/// The tool with `status`, `restore`, `recover` and `undelete`.
pub const TOOL: Tool = Tool {
    program: "etcd-adapter",
    on_member: "etcd",
};

/// The tool for nodes and their journals.
pub const JOURNAL_TOOL: Tool = Tool {
    program: "journal",
    on_member: "etcd journal",
};

/// The program `etcd` calls this before it prints anything.
pub fn use_names_of_member() {
    IS_MEMBER.store(true, Ordering::Relaxed);
}

impl fmt::Display for Tool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if IS_MEMBER.load(Ordering::Relaxed) {
            f.write_str(self.on_member)
        } else {
            f.write_str(self.program)
        }
    }
}
