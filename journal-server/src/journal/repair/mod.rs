//! Repair: entries that this node has lost from a group's log are fetched from the nodes that have
//! them.
//!
//! The positions of the lost entries are called a hole. If a hole is found while a log is opened,
//! it is filled *before* the group runs (`start`), because a node that votes and acknowledges with
//! a hole in its log could forget committed entries. If a reader or the scrubber finds a hole
//! later, it is filled while the log is in use (`fill`, `scrub`). If no peer can fill that hole
//! within ten seconds, the group stops on this node.
//!
//! Nothing is guessed: `journal-log` accepts only entries that provably were in the log. If no node
//! has the lost entries, the log is truncated before them, but only with a proof that they were
//! never committed (`cut`). Otherwise the node waits, for ever if need be, and reports what it
//! waits for.

mod ask;
mod cut;
mod fill;
pub mod registry;
mod scrub;
mod scrub_pace;
mod start;

pub use fill::HoleFiller;
pub use scrub::scrub;
pub use scrub_pace::ScrubPace;
pub use start::before_start;

use std::sync::Arc;

/// Called with the reason why a group does not run yet.
pub type WaitReasonCallback = Arc<dyn Fn(String) + Send + Sync>;
