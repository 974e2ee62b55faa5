//! `etcd-adapter undelete`: brings deleted keys back while the cluster runs, or returns one prefix
//! to a moment.

mod collector;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use etcd_recovery::archive::moment::{Moment, RestoreEnd};
use etcd_recovery::restore::env;
use etcd_recovery::transfer::until_stopped;
use etcd_recovery::undelete::{
    HistorySource, KeySelection, TargetAdapter, UndeleteJob, UndeleteOutcome,
    UndeleteOverwriteMode, UndeletePlan, history, is_same_cluster, printable,
};
use journal_client::{JournalIdentity, ReadJournal};
use journal_server::view::format::plural;
use journal_service::values::duration;
use proto::Position;
use proto::tool::TOOL;
use tokio::time::sleep;

use crate::capacity::client::AdapterConnectionFlags;
use crate::conclusion::CommandConclusion;
use crate::history::{CHOOSE_GROUP, HistoryScopeFlags, describe, span, undelete_command, usage};
use crate::import;
use crate::local::find_nodes;
use crate::places::connect;

/// Attempts of the final check to read the keys, and the pause between them. They outlast the
/// restart of an adapter.
const CHECK_TRIES: u32 = 15;
const CHECK_RETRY: Duration = Duration::from_secs(2);

const RESTART_WATCHERS: &str = "\
If you run Kubernetes 1.38, restart the controllers a second time. That version has a bug that can hide restored objects from them.";

const ONLY_THE_PAST: &str =
    "that adapter only shows the past: name one of the cluster with --endpoints";

const STILL_POSSIBLE: &str = "\
This source no longer reaches back to that moment, and nothing was changed. These ways remain:
- If a node is down, start it, because it may hold more history than the others.
- If an archiver ran at that time, pass its archive as --from.
- If you have a snapshot file from before the deletion, pass it as --from, and leave out --at and --until.
- Otherwise, create the objects anew from their manifests.";

const SNAPSHOT_HAS_NO_DELETIONS: &str = "\
A snapshot does not show what was deleted when. So this plan has every selected key that is missing now, also if it \
was deleted on purpose, and the values are as old as the snapshot.";

#[derive(clap::Args)]
#[command(after_help = "\
It undoes one group of deletions. If the selection has several, it lists them, each with its --at and --until. Without \
--yes, it only prints its plan, and the whole command that carries it out. It never overwrites a key, unless --exact \
is given. Objects of Kubernetes are written only after a restart of kube-controller-manager, for which it waits. An \
interrupted run can be run again. The exit code is 0 if everything is back and has stayed, 3 if a group must be chosen \
or a plan needs --yes or that restart, and 1 for a refusal or a partial result.

Examples:
  etcd-adapter undelete --namespace shop
  etcd-adapter undelete --namespace shop --at 88120 --until 88121 --yes
  etcd-adapter undelete --from s3://backup/prod --crd widgets.example.com
  etcd-adapter undelete --from nightly.db --namespace shop
  etcd-adapter undelete --from s3://backup/prod --exact /acme/ --at 'yesterday 14:03'")]
pub struct Args {
    #[command(flatten)]
    scope: HistoryScopeFlags,
    /// Bring keys back as they were at this moment: a position, `yesterday 14:03`,
    /// `2026-12-24 14:03` (both UTC) or `2 hours ago` [default: just before the only group of
    /// deletions in the selection]
    #[arg(long, value_name = "MOMENT", conflicts_with = "since")]
    at: Option<String>,
    /// Undo the deletions that began between --at and this moment, and their consequences [default:
    /// the end of the first group after --at]
    #[arg(long, value_name = "MOMENT", requires = "at", conflicts_with = "exact")]
    until: Option<String>,
    /// Carry out the plan. Needs --at or a snapshot file, so that a second run takes the same moment
    #[arg(long)]
    yes: bool,
    /// Confirm that kube-controller-manager has just restarted, or that none is running. Only needed
    /// if the command cannot see a restart
    #[arg(long, requires = "yes")]
    restarted: bool,
    /// Make one prefix equal to the moment: also overwrite and delete. Needs --at or a snapshot
    /// file. Stop the prefix's API servers first
    #[arg(long, conflicts_with = "unverified")]
    exact: bool,
    /// Also write kinds of which the cluster has no other object. Safe if Kubernetes' version and
    /// encryption keys have not changed since the deletion
    #[arg(long)]
    unverified: bool,
    /// The time between the last write and the final check that nothing has vanished
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    check_after: Duration,
    #[command(flatten, next_help_heading = "To reach running adapters")]
    connection: AdapterConnectionFlags,
}

/// What the command has read from its source.
struct Chosen {
    undelete: UndeleteJob,
    /// The command that plans the same undelete again. All advice names it, because a run without
    /// its moment could find other deletions, such as the operator's own clean-up.
    command: String,
    /// The command that saves the moment to a file, if the source is a journal, whose history ends.
    save: Option<String>,
}

pub async fn run(mut args: Args) -> anyhow::Result<CommandConclusion> {
    find_nodes(&mut args.scope.journal, &args.connection.endpoints).await;
    until_stopped(args.undelete())
        .await?
        .context("interrupted: run this command again")?
}

impl Args {
    async fn undelete(&self) -> anyhow::Result<CommandConclusion> {
        let selection = self.check_flags()?;
        let chosen = match self.scope.snapshot() {
            Some(file) => Some(self.read_snapshot(file, selection).await?),
            None => self.read_past(selection).await?,
        };
        match chosen {
            Some(chosen) => self.carry_out(chosen).await,
            None => Ok(CommandConclusion::Undecided(
                "choose a group of deletions; nothing was changed",
            )),
        }
    }

    async fn carry_out(&self, chosen: Chosen) -> anyhow::Result<CommandConclusion> {
        let Chosen {
            undelete,
            command,
            save,
        } = chosen;
        // Log in again after each long step, because tokens expire.
        let mut target = self.target().await?;
        let mut plan = undelete.plan(&target).await?;
        print_plan(&plan, self.exact);
        if !plan.refusals.is_empty() {
            let refusals: String = plan
                .refusals
                .iter()
                .map(|refusal| format!("\n- {}", printable(refusal)))
                .collect();
            if let Some(save) = save {
                println!(
                    "The nodes keep this moment for a day by default, and only while their disks have room. To save \
                     it: {save}"
                );
            }
            bail!("refused, and nothing was changed:{refusals}\nThen plan again: {command}");
        }
        if !self.yes && plan.writes().count() > 0 {
            if plan.skipped.values().any(|skip| skip.is_loss()) {
                println!("If you follow the advice for a skipped key, plan again with: {command}");
            }
            if plan.has_objects {
                collector::print_advice();
            }
            println!("To carry this out: {command} --yes");
            return Ok(CommandConclusion::Undecided(
                "this was a dry run, and nothing was changed",
            ));
        }
        if plan.has_objects && !self.restarted {
            if let Some(conclusion) = self.await_restart(&undelete, &command).await? {
                return Ok(conclusion);
            }
            // The cluster may have changed during the wait.
            target = self.target().await?;
            let shown = std::mem::replace(&mut plan, undelete.plan(&target).await?);
            let keys = plan.writes().map(|write| &write.key);
            if !keys.eq(shown.writes().map(|write| &write.key)) {
                println!("The cluster has changed meanwhile, so this is the plan now:");
                print_plan(&plan, self.exact);
            }
        }
        let planned = plan.writes().count();
        let unsure = plan.unsure.clone();
        // Kubernetes 1.38 drops events only within a Txn of several objects (ADR 39).
        let may_drop_events = plan.has_objects && plan.steps.iter().any(|it| it.writes.len() > 1);
        let mut done = UndeleteOutcome::default();
        // A dry run gets here only with a plan that has no writes.
        let written = undelete.write(&target, plan, &mut done).await;
        let count = done.written.len();
        written.with_context(|| {
            format!(
                "stopped after {count} of {}. Remove the cause, and run this again: {command} --yes\nThe cause", plural(planned, "key")
            )
        })?;
        let restored = count + done.restored.len();
        if self.yes && restored > 0 {
            println!(
                "Wrote {}. The final check follows in {:?}.",
                plural(count, "key"),
                self.check_after
            );
            // This comes before the wait, because a repeated run would have no writes.
            if may_drop_events {
                println!("{RESTART_WATCHERS}");
            }
            sleep(self.check_after).await;
            let checked = self.check(&undelete, &mut done).await;
            checked.with_context(|| {
                format!("the final check could not read the keys. Run this again: {command} --yes\nThe cause")
            })?;
        }
        done.lost
            .iter()
            .for_each(|(key, why)| println!("not back   {}: {why}", printable(key)));
        if let Some(key) = unsure.iter().find(|key| done.lost.contains_key(*key)) {
            let key = printable(key);
            bail!(
                "{} did not come back. {key} was probably being deleted at that moment already. Wait until it is \
                 gone, find its previous change with `{TOOL} history {key}`, and plan again with that position as --at",
                plural(done.lost.len(), "key")
            );
        }
        ensure!(
            done.lost.is_empty(),
            "{} did not come back. If keys were deleted again or meanwhile, stop what deletes them. Once you \
             have removed the causes, plan again with: {command}",
            plural(done.lost.len(), "key")
        );
        if self.yes && restored > 0 {
            println!("Done: restored {}.", plural(restored, "key"));
        } else {
            println!(
                "There is nothing to write. `{TOOL} history` shows whether other deletions have more."
            );
        }
        Ok(CommandConclusion::Done)
    }

    async fn check(
        &self,
        undelete: &UndeleteJob,
        done: &mut UndeleteOutcome,
    ) -> anyhow::Result<()> {
        let mut tries = 1;
        loop {
            match async { undelete.check(&self.target().await?, done).await }.await {
                Err(_) if tries < CHECK_TRIES => tries += 1,
                checked => return checked,
            }
            sleep(CHECK_RETRY).await;
        }
    }

    fn check_flags(&self) -> anyhow::Result<KeySelection> {
        let selection = self.scope.selection()?;
        selection.check_writable().map_err(usage)?;
        if let Some(kind) = self.scope.journal.kind()? {
            return Err(usage(format!(
                "{kind} do not come back, because Kubernetes makes them anew: `{TOOL} history --kind {kind}` \
                 shows their old versions"
            )));
        }
        ensure!(
            !self.exact
                || selection
                    .only_prefix()
                    .is_some_and(|prefix| prefix.ends_with('/')),
            usage("--exact takes one prefix that ends with a slash, and nothing else")
        );
        if self.scope.snapshot().is_some() {
            ensure!(
                self.at.is_none() && self.scope.since.is_none() && self.scope.timeline.is_none(),
                usage(
                    "a snapshot file has one moment: leave out --at, --until, --since and --timeline"
                )
            );
            return Ok(selection);
        }
        ensure!(
            !self.exact || self.at.is_some(),
            usage(format!(
                "--exact needs --at: `{TOOL} history` shows the moments"
            ))
        );
        ensure!(
            !self.yes
                || self.at.as_deref().is_some_and(is_fixed)
                    && self.until.as_deref().is_none_or(is_fixed),
            usage(
                "--yes needs --at with a fixed moment: run this without --yes, and it prints the whole command"
            )
        );
        Ok(selection)
    }

    fn mode(&self) -> UndeleteOverwriteMode {
        if self.exact {
            UndeleteOverwriteMode::Exact
        } else {
            UndeleteOverwriteMode::Missing {
                is_unverified: self.unverified,
            }
        }
    }

    async fn target(&self) -> anyhow::Result<TargetAdapter> {
        Ok(self
            .connection
            .open()
            .await
            .context("cannot use any adapter of --endpoints")?
            .0
            .target)
    }

    /// Fails unless the caller is root, and the adapter serves the `earlier` journal or a
    /// replacement of it.
    async fn check_target(&self, earlier: JournalIdentity) -> anyhow::Result<()> {
        let summary = self.target().await?.summary().await?;
        let serves = summary.journal();
        if serves.lineage == earlier.lineage {
            ensure!(!summary.is_ephemeral, ONLY_THE_PAST);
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

    /// Leaves out the kinds that have journals of their own, and says so.
    async fn without_moved(&self, mut selection: KeySelection) -> anyhow::Result<KeySelection> {
        let summary = self.target().await?.summary().await?;
        for kind in summary.moved_kinds() {
            if selection.leave_out(kind)? {
                ensure!(
                    !self.exact,
                    "--exact cannot take this prefix back, because its {kind} have a journal of their own: name a \
                     longer prefix, or use `{TOOL} restore`"
                );
                println!(
                    "The {kind} are left as they are, because they have a journal of their own. `{TOOL} history \
                     --kind {kind} --deleted` lists the deleted ones."
                );
            }
        }
        Ok(selection)
    }

    /// The temporary copy of the data is deleted before the first write.
    async fn read_snapshot(&self, file: &Path, selection: KeySelection) -> anyhow::Result<Chosen> {
        let summary = self.target().await?.summary().await?;
        ensure!(!summary.is_ephemeral, ONLY_THE_PAST);
        let selection = self.without_moved(selection).await?;
        let work = self.scope.work.begin()?;
        let content = import::read(file, None, work.path()).await?;
        println!("Source: {}, with {}.", file.display(), content.summary());
        // A file that etcd has written names no journal. And a cluster that went to etcd and back
        // has another journal than its older files name.
        let is_same = is_same_cluster(&content, &selection, &self.target().await?).await?;
        match (is_same, content.source) {
            (Some(is_same), _) => ensure!(
                is_same,
                "the snapshot is of another Kubernetes cluster, because its namespace kube-system has another UID: \
                 check --endpoints and --from"
            ),
            (None, Some(source)) => self.check_target(source.journal).await?,
            (None, None) => {
                println!("Nothing shows whether this snapshot is of the cluster at --endpoints.")
            }
        }
        if !self.exact {
            println!("{SNAPSHOT_HAS_NO_DELETIONS}");
        }
        Ok(Chosen {
            undelete: UndeleteJob::before(&content, None, selection, self.mode())?,
            command: undelete_command(None),
            save: None,
        })
    }

    /// Replays a journal or an archive once. Returns `None` if the operator must choose among the
    /// groups of deletions. The temporary copy of the data is deleted before the first write.
    async fn read_past(&self, selection: KeySelection) -> anyhow::Result<Option<Chosen>> {
        let at = parse_moment(self.at.as_deref())?;
        let until = parse_moment(self.until.as_deref())?;
        let source = self.scope.open(at.unwrap_or(Moment::Newest)).await?;
        self.check_target(source.description.identity()).await?;
        let selection = self.without_moved(selection).await?;
        let Some(at) = at else {
            return self.read_only_group(&source, selection).await;
        };
        let end = find(&source, at).await?;
        println!(
            "Source: the journal `{}` as it was at {end}.",
            source.description.name
        );
        let at = end.until;
        if self.exact {
            let work = self.scope.work.begin()?;
            let env = env(work.path());
            let undelete =
                UndeleteJob::at(&source, end, selection, UndeleteOverwriteMode::Exact, &env)
                    .await?;
            return Ok(Some(Chosen::of(undelete, &source, at, None)));
        }
        let until = match until {
            Some(until) => Some(source.find(until).await?.until),
            None => None,
        };
        ensure!(
            until.is_none_or(|until| until > at),
            usage("--until must be later than --at")
        );
        self.read_group(&source, selection, at, until).await
    }

    /// Reads the deletions from `at` to `until`, or else the first group after `at`.
    async fn read_group(
        &self,
        source: &HistorySource,
        selection: KeySelection,
        at: Position,
        until: Option<Position>,
    ) -> anyhow::Result<Option<Chosen>> {
        let work = self.scope.work.begin()?;
        let env = env(work.path());
        let (content, deletions) =
            history::replay_after(source, at, until, &selection, &env).await?;
        ensure!(
            !deletions.is_empty(),
            "no key that the selection had at that moment was deleted {}: check the names, or list the groups of \
             deletions with --since instead of --at",
            if until.is_some() {
                "before --until"
            } else {
                "in the following minutes"
            }
        );
        print_deletions(&deletions);
        let until = Some(deletions.until);
        let undelete = UndeleteJob::before(&content, Some(deletions), selection, self.mode())?;
        Ok(Some(Chosen::of(undelete, source, at, until)))
    }

    /// Never guesses among several groups, because the newest one may be the operator's own
    /// clean-up, or a permission that was revoked on purpose.
    async fn read_only_group(
        &self,
        source: &HistorySource,
        selection: KeySelection,
    ) -> anyhow::Result<Option<Chosen>> {
        let work = self.scope.work.begin()?;
        let env = env(work.path());
        let window = source.window(self.scope.since).await?;
        println!("{}", self.scope.announce(window));
        let (content, deletions) =
            history::replay(source, window, &selection, &env, |_| ()).await?;
        ensure!(
            !deletions.groups.is_empty(),
            "nothing that can come back was deleted in this selection since {}: check the names, or pass an earlier \
             --since. {} A snapshot file from before the deletion serves as --from, too.",
            window.start,
            source.reach()
        );
        let Some(group) = deletions.only_group() else {
            println!("{}", describe(&deletions));
            println!("{CHOOSE_GROUP} {}", undelete_command(source.timeline()));
            return Ok(None);
        };
        let at = group.began.until;
        println!("The selection has only one group since {}.", window.start);
        if group.is_inferred {
            // The replay has passed that moment before it could know of it.
            let until = Some(group.until);
            drop(content);
            drop(work);
            return self.read_group(source, selection, at, until).await;
        }
        print_deletions(&deletions);
        let until = Some(deletions.until);
        let undelete = UndeleteJob::before(&content, Some(deletions), selection, self.mode())?;
        Ok(Some(Chosen::of(undelete, source, at, until)))
    }
}

impl Chosen {
    /// Only an exact undelete has no `until`.
    fn of(
        undelete: UndeleteJob,
        source: &HistorySource,
        at: Position,
        until: Option<Position>,
    ) -> Chosen {
        let flags = until.map_or_else(|| format!("--at {at}"), |until| span(at, until));
        let name = &source.description.name;
        let save = format!("{TOOL} restore --from journal:{name} --at {at} --file moment.db");
        Chosen {
            undelete,
            command: format!("{} {flags}", undelete_command(source.timeline())),
            save: source.timeline().is_none().then_some(save),
        }
    }
}

fn parse_moment(text: Option<&str>) -> anyhow::Result<Option<Moment>> {
    text.map(str::parse::<Moment>).transpose().map_err(usage)
}

/// Whether a moment means the same in a later run, because it is a position or begins with a year.
fn is_fixed(moment: &str) -> bool {
    let first = moment.split('-').next();
    first.is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Finds a moment. If the moment has expired, the error says what is still possible.
async fn find(source: &HistorySource, moment: Moment) -> anyhow::Result<RestoreEnd> {
    match source.find(moment).await {
        Err(error) if source.has_lost(moment) => Err(anyhow!("{error:#}\n{STILL_POSSIBLE}")),
        found => found,
    }
}

fn print_deletions(deletions: &history::FoundDeletions) {
    println!("{}", describe(deletions));
    let younger = deletions.younger();
    if younger > 0 {
        println!(
            "{} had changes between the moment and the deletion. To get their last values, first \
             undelete with the later position that `{TOOL} history` shows for their deletion, because no run \
             overwrites a key.",
            plural(younger, "key")
        );
    }
}

fn print_plan(plan: &UndeletePlan, is_exact: bool) {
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
    for (key, finalizers) in &plan.held {
        println!(
            "held       {}: its deletion waits for {}",
            printable(key),
            printable(finalizers.join(", "))
        );
    }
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
    for key in &plan.unsure {
        println!(
            "unsure     {}: it is encrypted, so nothing shows whether it is being deleted",
            printable(key)
        );
    }
    if plan.opaque > 0 {
        println!(
            "Owners and deletion times are not checked in {}, because of encryption or an unknown format. Kubernetes \
             deletes an object again that comes back with a deletion time. If that happens, wait until it is gone, \
             and pass the position of its previous change as --at, which `{TOOL} history` shows.",
            plural(plan.opaque, "value")
        );
    }
    let writes: Vec<_> = counts[..if is_exact { 3 } else { 1 }]
        .iter()
        .map(|(verb, n)| format!("{n} to {verb}"))
        .collect();
    let skipped = plan.skipped.len() + plan.transient.values().sum::<usize>();
    println!(
        "{}, {} existing, {skipped} skipped.",
        writes.join(", "),
        plan.existing
    );
    if !plan.transient.is_empty() {
        let kinds: Vec<_> = plan
            .transient
            .iter()
            .map(|(kind, count)| format!("{kind} ({count})"))
            .collect();
        println!(
            "Skipped because their controllers or clients make them anew: {}.",
            kinds.join(", ")
        );
    }
    if plan.deleted_later > 0 {
        println!(
            "{} of that moment will stay deleted, because other deletions were the cause.",
            plural(plan.deleted_later, "other key")
        );
    }
    if !plan.node_ports.is_empty() {
        let ports: Vec<_> = plan.node_ports.iter().map(u64::to_string).collect();
        println!(
            "The API servers reserve a node port that comes back only at their next periodic repair. For some minutes, \
             a new Service can get one of these ports too: {}.",
            ports.join(", ")
        );
    }
}
