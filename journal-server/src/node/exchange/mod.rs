//! Automatic exchange of failed nodes (self-healing): a loop in the catalogue's leader.
//!
//! Every learner is a *spare*. Every node checks the readiness of every member (`checks.rs`), so
//! that a new leader can go on at once. The leader decides at most one step at a time (`rules.rs`),
//! and records it in the catalogue. The membership reconciler then executes it like an operator's
//! change, so this loop has no state that must survive a crash.

pub(super) mod checks;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use journal_service::log::RetryLog;
use proto::{NodeId, Trouble};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use self::checks::FailureDetector;
use self::checks::INTERVAL;
use self::rules::ProbeAnswers;
use crate::journal::Leadership;
use crate::node::LocalNode;
use crate::node::catalogue::RaftGroups;
use crate::refusal::RefusalReason;
use crate::state::{Catalogue, ControlCommand, GroupMember, MemberChange, MemberExchangeStepNote};

/// Longest time for one step, with its probes. A step that is given up is decided again.
const STEP_MAX: Duration = Duration::from_secs(10);

/// Runs until the node stops.
pub async fn run(node: Arc<LocalNode>, groups: Arc<RaftGroups>) {
    let check = async {
        let mut ticks = interval(INTERVAL);
        // Missed checks are not made up for, because a process that was paused has observed
        // nothing.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let own = node.health_report(&groups);
            let now = Instant::now();
            node.checks
                .lock()
                .on_report(groups.shared().node(), &own, now);
            groups.with_catalogue(|catalogue| node.checks.lock().check(catalogue, now));
        }
    };
    let act = async {
        let mut retries = RetryLog::default();
        loop {
            sleep(INTERVAL).await;
            if matches!(groups.system().leadership(), Leadership::Leading { .. })
                && let Err(error) = timeout(STEP_MAX, step(&node, &groups))
                    .await
                    .unwrap_or_else(|it| Err(it.into()))
            {
                retries.failed(format_args!("exchange step not taken: {error:#}"));
            } else {
                retries.succeeded();
            }
        }
    };
    let _: Option<((), ())> = groups
        .shared()
        .stop
        .run_until_cancelled(join(check, act))
        .await;
}

async fn step(node: &LocalNode, groups: &RaftGroups) -> anyhow::Result<()> {
    let answers = probe(node, groups).await;
    let time_ms = groups.shared().env.wall_clock.now_ms();
    let command = groups.with_catalogue(|catalogue| {
        decide(
            catalogue,
            &node.checks.lock(),
            &answers,
            Instant::now(),
            time_ms,
        )
    });
    let Some(command) = command else {
        return Ok(());
    };
    if let ControlCommand::AutomaticChange {
        change: MemberChange::AddLearner { node: id, member },
        ..
    } = &command
    {
        admit(node, groups, *id, member).await?;
    }
    groups.system().command(&command).await?;
    if let ControlCommand::AutomaticChange { step, .. } = command {
        tracing::warn!(trouble = %Trouble::NODE_REPLACED, step = step.text, "exchange step taken");
    }
    Ok(())
}

/// The next command. Zones are recorded first, so that the rules never see an outdated zone of a
/// member that answers.
fn decide(
    catalogue: &Catalogue,
    checks: &FailureDetector,
    answers: &ProbeAnswers,
    now: Instant,
    time_ms: u64,
) -> Option<ControlCommand> {
    let new_zone = catalogue.members.iter().find_map(|(node, record)| {
        let zone = checks.zone_of(*node).filter(|zone| *zone != record.zone)?;
        Some(ControlCommand::SetZone {
            node: *node,
            zone: zone.to_owned(),
        })
    });
    new_zone.or_else(|| {
        let change = rules::next_change(catalogue, checks, answers, now)?;
        let step = MemberExchangeStepNote {
            time_ms,
            text: describe(catalogue, &change),
        };
        Some(ControlCommand::AutomaticChange {
            change,
            after: catalogue.changed_at,
            step,
        })
    })
}

fn describe(catalogue: &Catalogue, change: &MemberChange) -> String {
    let name = |node: &u64| {
        let name = catalogue
            .members
            .get(node)
            .map_or("", |record| &record.member.name);
        format!("{name} ({})", NodeId(*node))
    };
    match change {
        MemberChange::Exchange { old, new } => {
            format!(
                "exchange: {} has failed and becomes a spare, {} gets its vote",
                name(old),
                name(new)
            )
        }
        MemberChange::AddLearner {
            node,
            member: GroupMember { name, address, .. },
        } => {
            format!(
                "admit: {name} ({}) answers at {address} and becomes a spare",
                NodeId(*node)
            )
        }
        change => format!(
            "remove: {} is gone, another node answers at its address",
            name(&change.node())
        ),
    }
}

/// Asks which nodes run at the addresses of the silent and failed members. Nodes of another cluster
/// are left out.
async fn probe(node: &LocalNode, groups: &RaftGroups) -> ProbeAnswers {
    let addresses: BTreeSet<String> = groups.with_catalogue(|catalogue| {
        let checks = node.checks.lock();
        rules::suspects(catalogue, &checks)
            .map(|(_, record)| record.member.address.clone())
            .collect()
    });
    let answers = join_all(addresses.iter().map(|address| node.forming.ask(address))).await;
    let ours = node.identity.cluster_id();
    let answers = addresses
        .into_iter()
        .zip(answers)
        .filter_map(|(address, answer)| {
            let answer = answer
                .ok()
                .filter(|it| it.cluster.is_none() || it.cluster == ours)?;
            Some((
                GroupMember {
                    name: answer.name,
                    address,
                    kind: answer.kind,
                },
                answer.node_id.0,
            ))
        });
    answers.collect()
}

/// Makes the node `id` join this cluster.
async fn admit(
    node: &LocalNode,
    groups: &RaftGroups,
    id: u64,
    member: &GroupMember,
) -> anyhow::Result<()> {
    // Confirm the leadership first, because a node that has accepted the offer cannot join another
    // cluster.
    groups.caught_up().await?;
    match node.admit_joining(&member.address, groups).await {
        Ok((admitted, _)) => anyhow::ensure!(admitted == id, "{member} has changed its id again"),
        Err(refusal) => {
            if refusal.reason == RefusalReason::Invalid {
                node.checks.lock().back_off(&member.name, Instant::now());
                tracing::warn!(
                    node = member.name,
                    "a new node cannot be admitted: {refusal}"
                );
            }
            return Err(refusal.into());
        }
    }
    Ok(())
}
