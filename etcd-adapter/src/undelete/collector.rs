//! Keeps an undelete from writing until kube-controller-manager has restarted (ADR 39).
//!
//! Its garbage collector remembers deleted owners until its process ends, and may delete their
//! dependents again. It runs only in the leading kube-controller-manager, which exits when it loses
//! its Lease. So each new holder of that Lease has a collector that remembers nothing.
//!
//! An earlier restart does not count, because that collector may have met a remaining dependent
//! since, and learned from it that the owner is absent.

use std::time::Duration;

use anyhow::Context;
use etcd_recovery::undelete::{UndeleteJob, printable};
use etcd_state::kind::ObjectKind;
use etcd_state::object::LeaseHolder;
use tokio::time::{Instant, sleep};

use super::Args;
use crate::conclusion::CommandConclusion;
use crate::kinds;

const WHY: &str = "\
kube-controller-manager must restart first. Otherwise its garbage collector may delete the restored objects or their dependents.";
const RESTART: &str = r#"kubectl -n kube-system patch lease kube-controller-manager --type merge -p '{"spec":{"holderIdentity":"undelete"}}'"#;

/// The longest wait for the restart. It leaves the operator time to find a terminal with kubectl.
const WAIT_MAX: Duration = Duration::from_secs(600);
const READ_EVERY: Duration = Duration::from_secs(1);
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

/// The advice at the end of a plan.
pub(super) fn print_advice() {
    println!("{WHY} The following command says when and how.");
}

impl Args {
    /// Returns `None` once the plan may be written, and otherwise how the command must end.
    pub(super) async fn await_restart(
        &self,
        undelete: &UndeleteJob,
        command: &str,
    ) -> anyhow::Result<Option<CommandConclusion>> {
        let confirm = format!("{command} --yes --restarted");
        let first = match self.collector(undelete).await {
            Ok(collector) => collector,
            Err(why) => {
                println!(
                    "{WHY} This command cannot check that, because it cannot read the Lease \
                     kube-system/kube-controller-manager: {why:#}.\nWith leader election, this restarts it within a \
                     minute:\n{RESTART}\nOtherwise restart its process. Once it has restarted, or if none is running, \
                     confirm that with: {confirm}"
                );
                let why = "the restart is not confirmed, and nothing was changed";
                return Ok(Some(CommandConclusion::Undecided(why)));
            }
        };
        println!("{WHY} Take its Lease away now, in another terminal:\n{RESTART}");
        println!("If no kube-controller-manager is running, use instead: {confirm}");
        if let Some(next) = self.next_collector(undelete, &first).await {
            let name = printable(next.identity);
            println!("A new kube-controller-manager leads: {name}.");
            return Ok(None);
        }
        println!("Run this command again to wait longer.");
        let why = "kube-controller-manager has not restarted, and nothing was changed";
        Ok(Some(CommandConclusion::Undecided(why)))
    }

    /// Outlasts failed reads, because an adapter may restart meanwhile.
    async fn next_collector(
        &self,
        undelete: &UndeleteJob,
        first: &LeaseHolder,
    ) -> Option<LeaseHolder> {
        let began = Instant::now();
        let mut next_line = Duration::ZERO;
        while began.elapsed() < WAIT_MAX {
            let state = match self.collector(undelete).await {
                Ok(present) if present.has_replaced(first) => return Some(present),
                Ok(present) => format!("the Lease names `{}`", printable(present.identity)),
                Err(why) => format!("the Lease cannot be read: {why:#}"),
            };
            if began.elapsed() >= next_line {
                let seconds = began.elapsed().as_secs();
                println!("Waiting for the restart ({seconds} s): {state}.");
                next_line = began.elapsed() + PROGRESS_EVERY;
            }
            sleep(READ_EVERY).await;
        }
        None
    }

    /// Reads the Lease from the adapters of its own journal, if it has one.
    async fn collector(&self, undelete: &UndeleteJob) -> anyhow::Result<LeaseHolder> {
        let mut target = self.target().await?;
        let summary = target.summary().await?;
        if summary.moved_kinds().contains(&ObjectKind::Leases) {
            let endpoints = kinds::beside(&self.connection.endpoints, ObjectKind::Leases);
            let opened = self.connection.open_at(&endpoints).await;
            target = opened.context("no adapter for leases answers")?.0.target;
        }
        undelete.collector(&target).await
    }
}
