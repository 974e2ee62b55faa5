//! Keeps why this node's calls to the other members fail, for the status and the log. No decision
//! depends on it. It does no I/O, and the caller passes in the time.

use std::collections::BTreeMap;

use journal_client::refusal::error_of_status;
use journal_service::log::RetryLog;
use tokio::time::Instant;

use crate::node::peer_disks::SILENCE;
use crate::raft::CallError;

/// The outcome of the latest exchange of health reports with each member.
#[derive(Default)]
pub struct CallOutcomes(BTreeMap<u64, Outcome>);

#[derive(Default)]
struct Outcome {
    began: Option<Instant>,
    error: Option<String>,
    /// Since when the calls have failed although the member's own calls arrive.
    one_way_since: Option<Instant>,
    log: RetryLog,
}

/// One call that has ended.
pub struct EndedCall<'a> {
    pub node: u64,
    pub address: &'a str,
    pub began: Instant,
    pub error: Option<&'a CallError>,
    /// Whether the member has reported recently, in either direction.
    pub is_heard: bool,
}

impl CallOutcomes {
    pub fn on_call(&mut self, call: EndedCall<'_>, now: Instant) {
        let outcome = self.0.entry(call.node).or_default();
        // A call may time out long after a later one was answered.
        if Some(call.began) < outcome.began {
            return;
        }
        outcome.began = Some(call.began);
        outcome.error = call.error.map(describe);
        let is_one_way = call.error.is_some() && call.is_heard;
        outcome.one_way_since = is_one_way.then(|| outcome.one_way_since.unwrap_or(now));
        let Some(why) = &outcome.error else {
            return outcome.log.succeeded();
        };
        let address = call.address;
        let direction = if is_one_way {
            ", although its calls arrive here"
        } else {
            ""
        };
        outcome.log.failed(format_args!(
            "cannot call the node at {address}{direction}: {why}"
        ));
    }

    /// Why the latest call to this member has failed. `None` if it was answered.
    pub fn error(&self, node: u64) -> Option<&str> {
        self.0.get(&node)?.error.as_deref()
    }

    /// Whether the member can call this node, but cannot be called. That must last, because a member
    /// still counts as heard for [`SILENCE`] after its death.
    pub fn is_one_way(&self, node: u64, now: Instant) -> bool {
        let since = self.0.get(&node).and_then(|it| it.one_way_since);
        since.is_some_and(|since| now.duration_since(since) >= 2 * SILENCE)
    }
}

/// Includes the root cause, which tells a refused connection from a refused certificate.
fn describe(error: &CallError) -> String {
    let CallError::Broken(status) = error else {
        return error.to_string();
    };
    match error_of_status(status) {
        journal_client::Error::Unavailable(why) => why,
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_link_is_one_way_only_while_the_other_node_keeps_calling() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut calls = CallOutcomes::default();
        let mut call = |began, ended, has_failed: bool, is_heard| {
            let call = EndedCall {
                node: 2,
                address: "h:1",
                began: at(began),
                error: has_failed.then_some(&CallError::Ended),
                is_heard,
            };
            calls.on_call(call, at(ended));
            (calls.error(2).is_some(), calls.is_one_way(2, at(ended)))
        };
        assert_eq!(call(0, 0, true, true), (true, false));
        assert_eq!(call(5, 5, true, false), (true, false), "it has died");
        assert_eq!(call(6, 6, true, true), (true, false), "it is back");
        assert_eq!(call(10, 10, true, true), (true, true));
        assert_eq!(call(12, 12, false, true), (false, false));
        assert_eq!(call(11, 21, true, true), (false, false), "a late timeout");
    }
}
