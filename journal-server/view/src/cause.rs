//! Finds the cause that a verdict names: a changed address, a link and its direction, a certificate,
//! or a disk.

use std::collections::BTreeMap;

use proto::Trouble;
use proto::tool::JOURNAL_TOOL;
use serde::{Deserialize, Serialize};

use crate::{ClusterView, NodeView};

/// A sentence names the links to at most this many nodes. The list of problems has all.
const CALLEES_MAX: usize = 2;
const SEE_CERTIFICATES: &str =
    "Renew or correct the certificates, as guides/tls-auth.md describes.";

/// A fact that explains an outage, and what to do about it.
#[derive(Debug, Clone, PartialEq)]
pub struct OutageCause {
    /// A clause, such as `n1 cannot call n3 at 10.0.0.3:7400`.
    pub fact: String,
    pub advice: String,
}

/// A node that another node or an adapter cannot call.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct FailedCall {
    /// `None` if the caller reaches no node at all.
    pub node_id: Option<String>,
    pub address: String,
    pub why: String,
}

impl OutageCause {
    /// `fault` is a clause that begins with `the disk of`.
    pub fn of_disk(fault: String) -> OutageCause {
        OutageCause {
            fact: fault,
            advice: "Repair that disk, as troubleshooting/disks.md describes.".into(),
        }
    }

    /// If the reason of a failed call shows that a certificate was refused, by either side.
    pub fn of_certificate(why: &str) -> Option<OutageCause> {
        let lower = why.to_ascii_lowercase();
        let is_refusal = lower.contains("certificate") || lower.contains("unknownca");
        is_refusal.then(|| OutageCause {
            fact: "a certificate is refused".into(),
            advice: format!("{SEE_CERTIFICATES} The error is `{why}`."),
        })
    }
}

impl NodeView {
    /// Why the node did not answer the status request.
    pub fn silence(&self) -> Option<&str> {
        self.reason_of(Trouble::NODE_DOWN)
    }

    /// A node reports `disk-filling` only for that. An alert covers the bytes.
    pub fn lacks_inodes(&self) -> bool {
        self.reason_of(Trouble::DISK_FILLING).is_some()
    }

    fn reason_of(&self, trouble: Trouble) -> Option<&str> {
        let prefix = format!("{trouble}: ");
        self.troubles.iter().find_map(|it| it.strip_prefix(&prefix))
    }

    pub(crate) fn moved(&self) -> Option<OutageCause> {
        let NodeView { name, address, .. } = self;
        let listed = self.wrongly_listed_at.as_ref()?;
        let command = if self.is_managed {
            "etcdctl member update".to_owned()
        } else {
            format!("{JOURNAL_TOOL} members set-address")
        };
        Some(OutageCause {
            fact: format!("{name} has the address {address} instead of the listed {listed}"),
            advice: format!(
                "Give {name} the listed address, or correct the list with `{command}` (guides/members.md)."
            ),
        })
    }

    fn disk_fault(&self) -> Option<OutageCause> {
        let state = if self.reason_of(Trouble::DISK_LOW).is_some() {
            "is nearly full"
        } else if self.lacks_inodes() {
            "has hardly any free inodes"
        } else if self.disk.as_ref()?.health == "failed" {
            "hangs"
        } else {
            return None;
        };
        let name = &self.name;
        Some(OutageCause::of_disk(format!("the disk of {name} {state}")))
    }
}

impl ClusterView {
    /// The most specific cause that concerns one of the nodes with these names. The last resort is
    /// another node's move, because these nodes may have moved with it.
    pub fn cause(&self, names: &[&str]) -> Option<OutageCause> {
        let nodes = || self.nodes.iter().filter(|it| names.contains(&&*it.name));
        self.network_cause(|caller, callee| names.contains(&caller) || names.contains(&callee))
            .or_else(|| nodes().find_map(|it| OutageCause::of_certificate(it.silence()?)))
            .or_else(|| nodes().find_map(NodeView::disk_fault))
            .or_else(|| self.nodes.iter().find_map(NodeView::moved))
    }

    /// A changed address, or else the broken links, among the pairs of names that `counts` accepts.
    pub(crate) fn network_cause(&self, counts: impl Fn(&str, &str) -> bool) -> Option<OutageCause> {
        let mut nodes = self.nodes.iter().filter(|it| counts(&it.name, &it.name));
        nodes.find_map(NodeView::moved).or_else(|| {
            let links = self.broken_links();
            self.cause_of_calls(links.filter(|(caller, call)| counts(caller, self.callee(call))))
        })
    }

    /// Each failed call between two running nodes, with the name of the caller.
    pub(crate) fn broken_links(&self) -> impl Iterator<Item = (&str, &FailedCall)> {
        let callers = self.nodes.iter();
        callers.flat_map(|node| node.cannot_call.iter().map(|call| (&*node.name, call)))
    }

    /// The name of the node that was called.
    pub fn callee<'a>(&'a self, call: &'a FailedCall) -> &'a str {
        let Some(id) = &call.node_id else {
            return "any node";
        };
        let node = self.nodes.iter().find(|node| node.id == call.node_id);
        node.map_or(id, |node| &node.name)
    }

    /// Says which of these callers cannot call which node.
    pub fn cause_of_calls<'a>(
        &self,
        calls: impl Iterator<Item = (&'a str, &'a FailedCall)>,
    ) -> Option<OutageCause> {
        let mut by_address: BTreeMap<&str, (&FailedCall, Vec<&str>)> = BTreeMap::new();
        for (caller, call) in calls {
            let callers = by_address.entry(&call.address);
            callers.or_insert((call, Vec::new())).1.push(caller);
        }
        // The node that most callers miss comes first.
        let mut groups = Vec::from_iter(by_address.into_values());
        groups.sort_by_key(|(_, callers)| std::cmp::Reverse(callers.len()));
        let clause = |(call, callers): &(&FailedCall, Vec<&str>)| {
            let callers = callers.join(" and ");
            let clause = format!("{callers} cannot call {}", self.callee(call));
            match call.node_id {
                Some(_) => format!("{clause} at {}", call.address),
                None => clause,
            }
        };
        let fact = Vec::from_iter(groups.iter().take(CALLEES_MAX).map(clause)).join(", and ");
        let FailedCall { node_id, why, .. } = groups.first()?.0;
        let mut callee = self.nodes.iter().filter(|node| node.id == *node_id);
        if let Some(moved) = callee.find_map(NodeView::moved) {
            let fact = format!("{fact}, because {}", moved.fact);
            return Some(OutageCause { fact, ..moved });
        }
        Some(match OutageCause::of_certificate(why) {
            Some(refused) => OutageCause {
                fact: format!("{fact}, because {}", refused.fact),
                ..refused
            },
            None => OutageCause {
                fact,
                advice: format!(
                    "Check the firewall and the route in that direction, and that the node still has that address \
                     (guides/members.md). The error is `{why}`."
                ),
            },
        })
    }
}
