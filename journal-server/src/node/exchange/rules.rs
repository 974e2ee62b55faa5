//! Decides the next step of automatic exchange. It does no I/O.
//!
//! A member is *gone* if it is silent or has failed, and another node answers under its name at its
//! address.
//!
//! 1. **Exchange** a voter that is gone with its successor, as soon as that has caught up, or a
//!    failed voter with a fit spare. No zone may gain a majority of the voters.
//! 2. **Remove** a spare that is gone, if another member has its name.
//! 3. **Admit**, as a spare, the node that answers in the place of a member that is gone.
//!
//! So a wiped voter is admitted, catches up while no change is pending, is exchanged, and its
//! predecessor is removed.
//!
//! Silence leads only to an exchange. The old voter stays a member and keeps its data, so a
//! mistaken exchange copies nothing, and a rolling reboot uses up no spare. Such an exchange needs
//! a majority of the voters to be fit, because a fault of the whole cluster makes every member look
//! failed, and changing members would add to it.
//!
//! The steps for a member that is gone wait for no window, and need only a majority that is ready
//! now. They rest on an answer, which no fault of the whole cluster produces, and they take no vote
//! from a node that the others can reach. A wait would only prolong the time in which one more lost
//! disk costs the majority.

use std::collections::BTreeMap;

use proto::NodeKind;
use tokio::time::Instant;

use super::checks::FailureDetector;
use crate::state::{Catalogue, GroupMember, MemberChange, MemberRecord};

/// The ids of the nodes that answered a probe, by their name, their kind and the address that was
/// probed.
pub type ProbeAnswers = BTreeMap<GroupMember, u64>;

/// The members that are gone, each with the id of the node that answers in its place.
type Gone<'a> = BTreeMap<u64, (&'a MemberRecord, u64)>;

pub fn next_change(
    catalogue: &Catalogue,
    checks: &FailureDetector,
    answers: &ProbeAnswers,
    now: Instant,
) -> Option<MemberChange> {
    // The usual case costs nothing more.
    suspects(catalogue, checks).next()?;
    let gone: Gone<'_> = suspects(catalogue, checks)
        .filter_map(|(node, it)| {
            Some((
                node,
                (
                    it,
                    *answers.get(&it.member).filter(|there| **there != node)?,
                ),
            ))
        })
        .collect();
    // A pending change blocks all steps, unless it is an exchange that waits for a node that has
    // failed or is gone.
    let awaited = match catalogue.change.as_ref().map(|change| &change.what) {
        None => None,
        Some(MemberChange::Exchange { new, .. })
            if checks.has_failed(*new) || gone.contains_key(new) =>
        {
            Some(*new)
        }
        Some(_) => return None,
    };
    let has_majority = |counts: &dyn Fn(u64) -> bool| {
        let members = |voter: bool| {
            catalogue
                .members
                .iter()
                .filter(move |(_, record)| record.voter == voter)
        };
        let counted = |voter| members(voter).filter(|(node, _)| counts(**node)).count();
        // A spare counts in the place of the awaited node, because the groups that wait still have
        // their old voter.
        let stand_in = usize::from(awaited.is_some() && counted(false) > 0);
        2 * (counted(true) + stand_in) > members(true).count()
    };
    if !has_majority(&|node| checks.is_ready(node)) {
        return None;
    }
    let is_steady = has_majority(&|node| checks.is_fit(node, catalogue));
    let is_due = |old: u64, new: u64| match gone.get(&old) {
        _ if awaited.is_some_and(|awaited| awaited != old) => false,
        Some((_, successor)) if *successor == new => checks.has_caught_up(new, catalogue),
        _ => is_steady && checks.has_failed(old) && checks.is_fit(new, catalogue),
    };
    exchange(catalogue, is_due)
        .or_else(|| remove(catalogue, &gone))
        .or_else(|| admit(catalogue, checks, &gone, now))
}

/// The members that may be replaced, or take another's place. Managed nodes are left out, because
/// their program alone decides.
fn standalone(catalogue: &Catalogue) -> impl Iterator<Item = (u64, &MemberRecord)> {
    let members = catalogue
        .members
        .iter()
        .map(|(node, record)| (*node, record));
    members.filter(|(_, record)| record.member.kind == NodeKind::Standalone)
}

/// The members whose addresses are probed.
pub fn suspects<'a>(
    catalogue: &'a Catalogue,
    checks: &'a FailureDetector,
) -> impl Iterator<Item = (u64, &'a MemberRecord)> {
    standalone(catalogue)
        .filter(move |(node, _)| checks.is_silent(*node) || checks.has_failed(*node))
}

fn namesakes<'a>(
    catalogue: &'a Catalogue,
    of: &'a MemberRecord,
) -> impl Iterator<Item = (&'a u64, &'a MemberRecord)> {
    catalogue
        .members
        .iter()
        .filter(move |(_, record)| record.member.name == of.member.name)
}

/// Prefers the voter's successor, and then a spare in the voter's zone. A spare whose predecessor
/// still votes can get only that vote, so that no machine has two.
fn exchange(catalogue: &Catalogue, is_due: impl Fn(u64, u64) -> bool) -> Option<MemberChange> {
    let members =
        |voter: bool| standalone(catalogue).filter(move |(_, record)| record.voter == voter);
    let pairs = members(true).flat_map(|voter| members(false).map(move |spare| (voter, spare)));
    let ((old, _), (new, _)) = pairs
        .filter(|((old, _), (new, _))| is_due(*old, *new))
        .filter(|((_, voter), (_, spare))| !gains_majority(catalogue, &spare.zone, &voter.zone))
        .filter(|((old, _), (_, spare))| {
            namesakes(catalogue, spare).all(|(node, it)| !it.voter || node == old)
        })
        .min_by_key(|((_, voter), (_, spare))| {
            (
                voter.member.name != spare.member.name,
                voter.zone != spare.zone,
            )
        })?;
    Some(MemberChange::Exchange { old, new })
}

/// Whether `zone` gains a majority of the voters by a vote that moves there from the zone `from`.
/// An acknowledged entry could then exist in that zone alone. A member without a zone shares none
/// with another.
fn gains_majority(catalogue: &Catalogue, zone: &str, from: &str) -> bool {
    let voters = || catalogue.members.values().filter(|record| record.voter);
    let majority = voters().count() / 2 + 1;
    !zone.is_empty()
        && zone != from
        && voters().filter(|record| record.zone == zone).count() + 1 == majority
}

fn remove(catalogue: &Catalogue, gone: &Gone<'_>) -> Option<MemberChange> {
    let (node, _) = gone
        .iter()
        .find(|(_, (record, _))| !record.voter && namesakes(catalogue, record).count() > 1)?;
    Some(MemberChange::Remove { node: *node })
}

/// Waits until all members of the name are gone. `remove` comes first, so a name has at most two
/// members.
fn admit(
    catalogue: &Catalogue,
    checks: &FailureDetector,
    gone: &Gone<'_>,
    now: Instant,
) -> Option<MemberChange> {
    gone.values().find_map(|(record, node)| {
        let is_due = !catalogue.members.contains_key(node)
            && namesakes(catalogue, record).all(|(other, _)| gone.contains_key(other))
            && checks.may_admit(&record.member.name, now);
        is_due.then(|| MemberChange::AddLearner {
            node: *node,
            member: record.member.clone(),
        })
    })
}
