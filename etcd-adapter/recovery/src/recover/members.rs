//! The plan for members of the program `etcd` that have no majority. Pure.
//!
//! Only an operator changes their member list, so the plan is a text. It ends in
//! `--force-new-cluster` or in a new cluster, which splits the cluster in two if a majority works
//! elsewhere. So the plan needs evidence, although it changes nothing.

use journal_client::NodeStatus;
use proto::NodeKind;

use super::report::RecoveryReport;
use super::survey::{CopyLocation, RecoverySurvey, SurveyedJournal};
use crate::blocked::{BlockedCause, RecoveryBlocked};

/// Fails if the cluster of the `old` journal may work again, or if a silent node may hold more than
/// the copies. A member whose adapter is silent too is left to the fence.
pub fn check_evidence(
    survey: &RecoverySurvey,
    old: &SurveyedJournal,
) -> Result<(), RecoveryBlocked> {
    let led = survey
        .summaries()
        .find(|(_, it)| it.has_leader && it.cluster_id == old.cluster_id);
    if let Some((location, _)) = led.filter(|_| survey.serving.is_none()) {
        return Err(BlockedCause::HasLeader.because(format!(
            "{location} still has a leader, so a quorum works out of this machine's reach: check the network, and the \
             certificate for the peer ports"
        )));
    }
    let nodes = || {
        survey
            .answers()
            .map(|(_, node)| node)
            .filter(|node| node.cluster_id == old.cluster_id)
    };
    let has_answered = |id: &&u64| nodes().any(|node| node.node_id == **id);
    let is_majority = |node: &NodeStatus| {
        let sets = || {
            node.membership
                .iter()
                .flat_map(|members| &members.voters)
                .map(|set| &set.node_ids)
        };
        sets().next().is_some()
            && sets().all(|set| 2 * set.iter().filter(has_answered).count() > set.len())
    };
    // After a fork, nodes with different branches form no majority.
    if survey.chosen.is_none() && nodes().any(is_majority) {
        return Err(BlockedCause::MayReturn.because(
            "a quorum of the members runs, but has no leader: check that they reach each other, and read their \
             /readyz. Stop a member that cannot vote again, and give it up with --gone",
        ));
    }
    let silent_adapters = survey.silent();
    // A member's settings name the first members for ever, also those that were removed.
    let present = survey.nodes.members(&old.cluster_id);
    let has_left = |address: &str| {
        let is_listed =
            survey.member_at(address).is_some() || present.iter().any(|it| it.address == address);
        !is_listed && !present.is_empty()
    };
    for (address, answer) in survey.nodes.nodes.iter().filter(|it| !has_left(it.0)) {
        let name = survey.member_at(address).unwrap_or(address);
        let is_settled =
            survey.nodes.is_gone(name, address) || silent_adapters.iter().any(|it| it.0 == name);
        if !is_settled && let Err(error) = answer {
            return Err(BlockedCause::MayReturn.because(format!(
                "the node of the member {name} is silent, and may hold the newest writes ({error}). Make it answer, or \
                 add {name} to --gone"
            )));
        }
    }
    Ok(())
}

/// Names the furthest copy and the steps that continue it, and says what they lose.
pub fn steps(survey: &RecoverySurvey, report: &RecoveryReport) -> String {
    let is_standalone = |address: &str| {
        let mut nodes = survey.answers();
        nodes.any(|(at, node)| at == address && node.kind() == NodeKind::Standalone)
    };
    let member = |name: &str| format!("The furthest member is {name}. On its machine:");
    let steps = match &report.source {
        CopyLocation::Log { address, .. } if is_standalone(address) => format!(
            "The furthest copy is {}, which belongs to no member. Stop that node, and copy its data directory to DIR \
             on a member's machine. Then:{}",
            report.source,
            start_anew("DIR")
        ),
        CopyLocation::Given(path) => format!(
            "The furthest copy is {path}. If that is part of a member's data directory, start that member, and run \
             this command again. Otherwise:{}",
            start_anew(path)
        ),
        CopyLocation::Log { address, .. } => {
            member(survey.member_at(address).unwrap_or(address)) + &force(survey, report)
        }
        CopyLocation::Adapter { name, .. } => member(name) + &force(survey, report),
        CopyLocation::Archive(_) => format!(
            "The archive is further than all members. On one remaining member, which must have it as ETCD_ARCHIVE:{}",
            force(survey, report)
        ),
    };
    format!("Plan: {steps}\n{}", report.loss())
}

/// The steps for a copy that no member has. They give a recovery a cluster to publish in.
fn start_anew(copy: &str) -> String {
    format!(
        "\n1. Stop the API servers and all members, and move the members' data directories aside.\n\
         2. Start the members as a new, empty cluster.\n\
         3. Run `etcd recover {copy} --continue {copy} --yes`, and start the API servers."
    )
}

fn force(survey: &RecoverySurvey, report: &RecoveryReport) -> String {
    let is_own_store = |location: &CopyLocation| match (location, &report.source) {
        (CopyLocation::Adapter { name, .. }, CopyLocation::Log { address, .. }) => {
            survey.member_at(address) == Some(name.as_str())
        }
        _ => false,
    };
    let store = if survey.apart.keys().any(is_own_store) {
        "Stop the member, and move its store (member/adapter) aside, because the store's branch would continue. "
    } else {
        ""
    };
    format!(
        "\n1. {store}Restart the member with --force-new-cluster, and wait until it is ready.\n\
         2. Remove the flag, and restart the member again.\n\
         3. Add the other members again, one after the other, each with its data directory moved aside. Never start \
         one on its old data."
    )
}
