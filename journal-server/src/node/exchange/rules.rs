//! Decides the next step of automatic exchange. It does no I/O.
//!
//! 1. **Exchange** a failed voter with a fit spare, unless a zone would gain a majority of the voters.
//! 2. **Remove** a failed spare whose name another member has, if another node of that name answers at its address.
//! 3. **Admit**, as a spare, a node that answers under a failed member's name at its address.
//!
//! So a wiped voter is admitted, catches up while no change is pending, is exchanged, and its predecessor is removed.
//!
//! Silence leads only to an exchange. The old voter stays a member and keeps its data, so a mistaken exchange copies
//! nothing, and a rolling reboot uses up no spare. A member is removed only on evidence that its data directory is
//! gone. No step is taken unless a majority of the voters is fit, because a fault of the whole cluster makes every
//! member look failed, and changing members would add to it.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::checks::Checks;
use crate::state::{Catalogue, Member, MemberChange, MemberRecord};

/// The ids of the nodes that answered a probe, by their name and the address that was probed.
pub type Answers = BTreeMap<Member, u64>;

pub fn next_change(catalogue: &Catalogue, checks: &Checks, answers: &Answers, now: Instant) -> Option<MemberChange> {
    // The usual case costs nothing more.
    failed(catalogue, checks).next()?;
    // A pending change blocks all steps, unless it is an exchange that waits for a node that has failed since.
    let awaited = match catalogue.change.as_ref().map(|change| &change.what) {
        None => None,
        Some(MemberChange::Exchange { new, .. }) if checks.has_failed(*new) => Some(*new),
        Some(_) => return None,
    };
    let members = |voter: bool| catalogue.members.iter().filter(move |(_, record)| record.voter == voter);
    let fit = |voter| members(voter).filter(|(node, _)| checks.is_fit(**node, catalogue)).count();
    // A fit spare counts in the place of the awaited node, because the groups that wait still have their old voter.
    let stand_in = usize::from(awaited.is_some() && fit(false) > 0);
    if 2 * (fit(true) + stand_in) <= members(true).count() {
        return None;
    }
    exchange(catalogue, checks, awaited)
        .or_else(|| remove(catalogue, checks, answers))
        .or_else(|| admit(catalogue, checks, answers, now))
}

/// The members that may be replaced, or take another's place. The node of a member of the program `etcd` is left out,
/// because there the member list alone decides. Such a node is named after its address, and no other name has a colon.
fn managed(catalogue: &Catalogue) -> impl Iterator<Item = (u64, &MemberRecord)> {
    catalogue.members.iter().filter(|(_, record)| !record.member.name.contains(':')).map(|(node, it)| (*node, it))
}

pub fn failed<'a>(catalogue: &'a Catalogue, checks: &'a Checks) -> impl Iterator<Item = (u64, &'a MemberRecord)> {
    managed(catalogue).filter(move |(node, _)| checks.has_failed(*node))
}

fn namesakes<'a>(catalogue: &'a Catalogue, of: &'a MemberRecord) -> impl Iterator<Item = (&'a u64, &'a MemberRecord)> {
    catalogue.members.iter().filter(move |(_, record)| record.member.name == of.member.name)
}

/// Prefers a spare in the voter's zone. A spare whose predecessor still votes can get only that vote, so that no
/// machine has two.
fn exchange(catalogue: &Catalogue, checks: &Checks, awaited: Option<u64>) -> Option<MemberChange> {
    let voters = failed(catalogue, checks).filter(|(node, it)| it.voter && awaited.is_none_or(|it| it == *node));
    let spares = || managed(catalogue).filter(|(node, it)| !it.voter && checks.is_fit(*node, catalogue));
    let pairs = voters.flat_map(|voter| spares().map(move |spare| (voter, spare)));
    let ((old, _), (new, _)) = pairs
        .filter(|((_, voter), (_, spare))| !gains_majority(catalogue, &spare.zone, &voter.zone))
        .filter(|((old, _), (_, spare))| namesakes(catalogue, spare).all(|(node, it)| !it.voter || node == old))
        .min_by_key(|((_, voter), (_, spare))| voter.zone != spare.zone)?;
    Some(MemberChange::Exchange { old, new })
}

/// Whether `zone` gains a majority of the voters by a vote that moves there from the zone `from`. An acknowledged entry
/// could then exist in that zone alone. A member without a zone shares none with another.
fn gains_majority(catalogue: &Catalogue, zone: &str, from: &str) -> bool {
    let voters = || catalogue.members.values().filter(|record| record.voter);
    let majority = voters().count() / 2 + 1;
    !zone.is_empty() && zone != from && voters().filter(|record| record.zone == zone).count() + 1 == majority
}

/// A spare that needs long to catch up has failed, too. It stays, because it answers at its address itself.
fn remove(catalogue: &Catalogue, checks: &Checks, answers: &Answers) -> Option<MemberChange> {
    let (node, _) = failed(catalogue, checks).find(|(node, record)| {
        !record.voter
            && namesakes(catalogue, record).any(|(other, _)| other != node)
            && answers.get(&record.member).is_some_and(|there| there != node)
    })?;
    Some(MemberChange::Remove { node })
}

/// Waits until all members of the name have failed. `remove` comes first, so a name has at most two members.
fn admit(catalogue: &Catalogue, checks: &Checks, answers: &Answers, now: Instant) -> Option<MemberChange> {
    failed(catalogue, checks).find_map(|(_, record)| {
        let node = *answers.get(&record.member)?;
        let is_due = !catalogue.members.contains_key(&node)
            && namesakes(catalogue, record).all(|(other, _)| checks.has_failed(*other))
            && checks.may_admit(&record.member.name, now);
        is_due.then(|| MemberChange::AddLearner { node, member: record.member.clone() })
    })
}
