//! `etcd-adapter undelete`: brings deleted keys back while the cluster runs, or returns one prefix
//! to a moment.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_recovery::archive::moment::{End, Moment};
use etcd_recovery::restore::env;
use etcd_recovery::transfer::until_stopped;
use etcd_recovery::undelete::{
    Done, Mode, Plan, Selection, Source, Target, Undelete, history, printable,
};
use journal_client::ReadJournal;
use journal_service::values::duration;
use tokio::time::sleep;

use crate::Conclusion;
use crate::archive::connect;
use crate::capacity::client::Connection;
use crate::history::{Scope, describe, undelete_command, usage};

/// Attempts of the final check to read the keys, and the pause between them. They outlast the
/// restart of an adapter.
const CHECK_TRIES: u32 = 15;
const CHECK_RETRY: Duration = Duration::from_secs(2);

const RESTART_COLLECTOR: &str = "\
Before you add --yes, restart the leading kube-controller-manager. Its garbage collector remembers deleted owners, and \
may delete their dependents again, now or weeks later, although the owners are back.";

#[derive(clap::Args)]
#[command(after_help = "\
Without --yes, it only prints its plan, and the whole command that carries it out. It never overwrites a key, unless \
--exact is given. An interrupted run can be run again. The exit code is 0 if everything is back and has stayed, 3 for \
a plan that needs --yes, and 1 for a refusal or a partial result.

Examples:
  etcd-adapter undelete --namespace shop --journal-endpoints 10.0.0.1:7400
  etcd-adapter undelete --namespace shop --journal-endpoints 10.0.0.1:7400 --at 88120 --yes
  etcd-adapter undelete --from s3://backup/prod --definition widgets.example.com
  etcd-adapter undelete --from s3://backup/prod --exact /acme/ --at 'yesterday 14:03'")]
pub struct Args {
    #[command(flatten)]
    scope: Scope,
    /// A position, `yesterday 14:03`, `2026-12-24 14:03` (both UTC) or `2 hours ago` [default: just
    /// before the newest deletions in the selection began]
    #[arg(long, value_name = "MOMENT", conflicts_with = "since")]
    at: Option<String>,
    /// Carry out the plan. Needs --at, so that a second run takes the same moment
    #[arg(long)]
    yes: bool,
    /// Make one prefix equal to the moment: also overwrite and delete. Needs --at. Stop the
    /// prefix's API servers first
    #[arg(long, conflicts_with = "unverified")]
    exact: bool,
    /// Also write kinds that have no live value to show that their apiVersion and encryption key
    /// still work
    #[arg(long)]
    unverified: bool,
    /// The time between the last write and the final check that nothing has vanished
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    check_after: Duration,
    #[command(flatten, next_help_heading = "To reach running adapters")]
    connection: Connection,
}

pub async fn run(args: Args) -> anyhow::Result<Conclusion> {
    until_stopped(args.undelete())
        .await?
        .context("interrupted: run this command again")?
}

impl Args {
    async fn undelete(&self) -> anyhow::Result<Conclusion> {
        let (selection, moment) = self.check_flags()?;
        let source = self.scope.open(moment.unwrap_or(Moment::Newest)).await?;
        self.check_target(&source).await?;
        let (end, undelete) = self.read(&source, selection, moment).await?;
        // Log in again after each long step, because tokens expire.
        let target = self.target().await?;
        let plan = undelete.plan(&target).await?;
        print_plan(&plan, self.exact);
        let command = format!("{} --yes", undelete_command(&source, end.until));
        if !plan.refusals.is_empty() {
            let refusals: String = plan
                .refusals
                .iter()
                .map(|refusal| format!("\n- {}", printable(refusal)))
                .collect();
            bail!("refused, and nothing was changed:{refusals}");
        }
        let planned = plan.writes().count();
        if !self.yes && planned > 0 {
            println!("To carry this out: {command}");
            return Ok(Conclusion::Undecided(
                "this was a dry run, and nothing was changed",
            ));
        }
        let mut done = Done::default();
        // A dry run gets here only with a plan that has no writes.
        let written = undelete.write(&target, plan, &mut done).await;
        let count = done.written.len();
        written.with_context(|| {
            format!(
                "stopped after {count} of {planned} keys. Remove the cause, and run this again: {command}\nThe cause"
            )
        })?;
        if self.yes && count + done.restored.len() > 0 {
            println!(
                "{count} keys are written. The final check follows in {:?}.",
                self.check_after
            );
            sleep(self.check_after).await;
            let checked = self.check(&undelete, &mut done).await;
            checked.context("the final check could not read the keys: run this command again")?;
        }
        done.lost
            .iter()
            .for_each(|(key, why)| println!("not back   {}: {why}", printable(key)));
        ensure!(
            done.lost.is_empty(),
            "{} keys are not back. If keys were deleted again or meanwhile, stop what deletes them, restart the leading \
             kube-controller-manager, and run this command again",
            done.lost.len()
        );
        if self.yes && count + done.restored.len() > 0 {
            println!("Done: nothing has vanished.");
        } else {
            println!(
                "There is nothing to write. `etcd-adapter history` shows whether another moment has more."
            );
        }
        Ok(Conclusion::Done)
    }

    async fn check(&self, undelete: &Undelete, done: &mut Done) -> anyhow::Result<()> {
        let mut tries = 1;
        loop {
            match async { undelete.check(&self.target().await?, done).await }.await {
                Err(_) if tries < CHECK_TRIES => tries += 1,
                checked => return checked,
            }
            sleep(CHECK_RETRY).await;
        }
    }

    fn check_flags(&self) -> anyhow::Result<(Selection, Option<Moment>)> {
        let selection = self.scope.selection()?;
        selection.check_writable().map_err(usage)?;
        ensure!(
            !self.exact
                || selection
                    .only_prefix()
                    .is_some_and(|prefix| prefix.ends_with('/')),
            usage("--exact takes one prefix that ends with a slash, and nothing else")
        );
        ensure!(
            !self.exact || self.at.is_some(),
            usage("--exact needs --at: `etcd-adapter history` shows the moments")
        );
        let is_fixed = |at: &String| {
            ["ago", "today", "yesterday"]
                .iter()
                .all(|word| !at.contains(word))
        };
        ensure!(
            !self.yes || self.at.as_ref().is_some_and(is_fixed),
            usage(
                "--yes needs --at with a fixed moment: run this without --yes, and it prints the whole command"
            )
        );
        Ok((
            selection,
            self.at
                .as_deref()
                .map(str::parse::<Moment>)
                .transpose()
                .map_err(usage)?,
        ))
    }

    async fn target(&self) -> anyhow::Result<Target> {
        Ok(self
            .connection
            .open()
            .await
            .context("cannot use any adapter of --endpoints")?
            .0
            .target)
    }

    /// Fails unless the caller is root, and the adapter serves the source's journal or a
    /// replacement of it.
    async fn check_target(&self, source: &Source) -> anyhow::Result<()> {
        let summary = self.target().await?.summary().await?;
        let serves = summary.journal();
        let earlier = source.description.identity();
        if serves.lineage == earlier.lineage {
            ensure!(
                !summary.is_ephemeral,
                "that adapter only shows the past: name one of the cluster with --endpoints"
            );
            return Ok(());
        }
        // A restore from another cluster's snapshot changes the lineage. Only the nodes know what
        // it has replaced.
        let replaces = async {
            let journal = self.scope.journal.journal()?;
            let running = connect(&journal)?
                .journal(&journal.name)
                .await?
                .describe()
                .await?;
            anyhow::Ok(running.identity() == serves && running.is_replacement_of(&earlier))
        };
        ensure!(
            replaces.await.unwrap_or(false),
            "the adapter serves neither the source's journal nor a replacement of it: check --endpoints and --from"
        );
        Ok(())
    }

    /// Replays the source once. The temporary copy of the data is deleted before the first write.
    async fn read(
        &self,
        source: &Source,
        selection: Selection,
        moment: Option<Moment>,
    ) -> anyhow::Result<(End, Undelete)> {
        let mode = if self.exact {
            Mode::Exact
        } else {
            Mode::Missing {
                is_unverified: self.unverified,
            }
        };
        let work = self.scope.work.begin()?;
        let env = env(work.path());
        if let Some(moment) = moment {
            let end = source.find(moment).await?;
            println!(
                "Source: the journal `{}` as it was at {end}.",
                source.description.name
            );
            return Ok((end, Undelete::at(source, end, selection, mode, &env).await?));
        }
        let window = source.window(self.scope.since).await?;
        let (content, deletions) =
            history::replay(source, window, &selection, &env, |_| ()).await?;
        let deletions = deletions.with_context(|| {
            format!(
                "nothing that can come back was deleted in this selection since {}: check the names, or pass an \
                 earlier --since. {}",
                window.start,
                source.reach()
            )
        })?;
        println!("{}", describe(&deletions));
        Ok((
            deletions.began,
            Undelete::before(&content, Some(deletions), selection, mode)?,
        ))
    }
}

fn print_plan(plan: &Plan, is_exact: bool) {
    let mut counts = [("create", 0), ("overwrite", 0), ("delete", 0)];
    for write in plan.writes() {
        let (verb, count) = &mut counts[if write.value.is_none() {
            2
        } else {
            usize::from(write.revision != 0)
        }];
        *count += 1;
        println!("{verb:<9}  {}", printable(&write.key));
    }
    plan.skipped
        .iter()
        .for_each(|(key, skip)| println!("skip       {}: {}", printable(key), skip.reason()));
    for claim in &plan.without_volume {
        println!(
            "The volume of {} is gone, and so is its data, unless its policy was Retain.",
            printable(claim)
        );
    }
    for key in &plan.doomed {
        println!(
            "{} was being deleted at that moment, and will be deleted again. Is --at too late?",
            printable(key)
        );
    }
    if plan.opaque > 0 {
        println!(
            "{} values are encrypted or unreadable, so their owners and deletion times are not checked.",
            plan.opaque
        );
    }
    let writes: Vec<_> = counts[..if is_exact { 3 } else { 1 }]
        .iter()
        .map(|(verb, n)| format!("{n} to {verb}"))
        .collect();
    let skipped = plan.skipped.len() + plan.transient.values().sum::<usize>();
    println!(
        "{}, {} exist, {skipped} skipped.",
        writes.join(", "),
        plan.existing
    );
    if !plan.transient.is_empty() {
        let kinds: Vec<_> = plan
            .transient
            .iter()
            .map(|(kind, count)| format!("{count} {kind}"))
            .collect();
        println!(
            "Skipped because their controllers or clients make them anew: {}.",
            kinds.join(", ")
        );
    }
    if plan.has_dependents {
        println!("{RESTART_COLLECTOR}");
    }
}
