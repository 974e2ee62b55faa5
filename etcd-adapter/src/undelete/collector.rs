//! Keeps an undelete from writing until kube-controller-manager has restarted, because its garbage
//! collector could delete the objects or their dependents.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use etcd_recovery::restore::env;
use etcd_recovery::undelete::{HistorySource, UndeleteJob, UndeletePlan, printable};
use etcd_server::config::kind::journal_of;
use etcd_state::kind::ObjectKind;
use etcd_state::object::LeaseHolder;
use tokio::time::{Instant, sleep};

use super::Args;
use crate::conclusion::CommandConclusion;
use crate::kinds;
use crate::places::connect;

const WHY: &str = "\
kube-controller-manager must restart first. Otherwise its garbage collector may delete the restored objects or their dependents.";
const RESTART: &str = r#"kubectl -n kube-system patch lease kube-controller-manager --type merge -p '{"spec":{"holderIdentity":"undelete"}}'"#;

/// The longest wait for the restart. It leaves the operator time to find a terminal with kubectl.
const WAIT_MAX: Duration = Duration::from_secs(600);
const READ_EVERY: Duration = Duration::from_secs(1);
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

/// The advice at the end of a plan.
pub(super) fn print_advice() {
    println!("{WHY} To make it restart, take its Lease away:\n{RESTART}");
}

impl Args {
    /// Returns `None` once the plan may be written, and otherwise how the command must end.
    pub(super) async fn await_restart(
        &self,
        undelete: &UndeleteJob,
        plan: &UndeletePlan,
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
        // If the journal's history is too short to tell, another restart does no harm.
        if let Ok(true) = self.has_restarted(undelete, plan, &first).await {
            println!("kube-controller-manager has restarted since the deletions.");
            return Ok(None);
        }
        println!(
            "{WHY} If you have not just taken its Lease away, do so in another terminal:\n{RESTART}"
        );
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

    /// Asks the running journal and not the source, which may lack a later deletion.
    async fn has_restarted(
        &self,
        undelete: &UndeleteJob,
        plan: &UndeletePlan,
        collector: &LeaseHolder,
    ) -> anyhow::Result<bool> {
        if undelete.is_older(collector) {
            return Ok(false);
        }
        let settings = self.scope.journal.journal()?;
        let nodes = connect(&settings)?;
        let summary = self.target().await?.summary().await?;
        let mut names = vec![settings.name.clone()];
        if summary.moved_kinds().contains(&ObjectKind::Leases) {
            let name = journal_of(&settings.name, ObjectKind::Leases);
            names.push(name.map_err(anyhow::Error::msg)?);
        }
        for name in names {
            let journal = nodes.journal(&name).await?.with_history();
            let journal = HistorySource::of_journal(Arc::new(journal)).await?;
            if name == settings.name && journal.description.identity() != summary.journal() {
                return Ok(false);
            }
            let work = self.scope.work.begin()?;
            let env = env(work.path());
            let is_untouched = undelete.is_untouched_since(collector, plan, &journal, &env);
            if !is_untouched.await? {
                return Ok(false);
            }
        }
        Ok(true)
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
