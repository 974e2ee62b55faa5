//! The cutover of a migration or a rollback, as one member runs it. The steps of an attempt are:
//! [warm up](super::warm), join, stop, seal, check, set the guard file, and commit or abort.

use std::convert::Infallible;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use journal_client::Cluster;
use tokio::time::{Instant, sleep, timeout};

use super::files::{SwitchFiles, UndecidedAttempt};
use super::harm::{self, RiskyWorkGuard};
use super::job::{self, JobContext, SwitchJobRequest};
use super::process::JobProcess;
use super::reader::SwitchJournalReader;
use super::rule::{
    CompletedStep, FeedProgress, MemberNodeId, SwitchAction, SwitchAttempt, SwitchEntry,
    SwitchStep, SwitchTerms, SwitchVerdict,
};
use super::warm::AttemptProcesses;
use super::{kept, space};
use crate::context::{MemberContext, PreloadedProcess};
use crate::settings::ServingEngine;
use crate::stock::{StockHandle, StockMetricsPageServer, StockProcess, beside};

/// The text of `switch-tried` until the attempt has ended.
pub const UNDER_WAY: &str = "an attempt is under way";
/// Interval between a member's heartbeats.
const ALIVE_EVERY: Duration = Duration::from_secs(1);
/// An attempt ends if a member has been silent for this long. A member also waits this long for the
/// others to join, because the writes of that time are copied in the pause.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// How long etcd's leader waits for its followers to stop. If one still runs, the leader first
/// tries to hand over to it, which takes 7 s.
const FOLLOWERS_MAX: Duration = Duration::from_secs(3);
/// Time limit for a call to the nodes that the member can do without.
const OPTIONAL_MAX: Duration = Duration::from_secs(2);
/// Pause between two attempts to open the journal `switch` for a verdict.
const OPEN_AGAIN: Duration = Duration::from_millis(200);

/// An attempt that this member is ready for.
pub struct ReadySwitchAttempt<'a> {
    pub member: &'a Arc<MemberContext>,
    pub files: SwitchFiles<'a>,
    pub cluster: Cluster,
    pub reader: Arc<SwitchJournalReader>,
    pub attempt: u64,
    pub node: MemberNodeId,
    pub terms: SwitchTerms,
}

/// What a member takes into the pause.
pub struct JoinedAttempt {
    /// Whether the member's etcd leads.
    is_leader: bool,
    /// The process that holds the member's copy. `None` in a rollback.
    copy: Option<JobProcess>,
}

/// Why an attempt or a rehearsal has ended before this member has stopped its engine.
pub struct AttemptFailure {
    pub why: anyhow::Error,
    pub retry: SwitchRetryRule,
}

/// When the member may begin another attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SwitchRetryRule {
    AtOnce,
    /// After `ETCD_SWITCH_AFTER`, because the attempt may have burdened the engine.
    Later,
    /// A job has died, perhaps for lack of memory. The next time, the kernel might kill etcd.
    Never,
}

impl From<anyhow::Error> for AttemptFailure {
    fn from(why: anyhow::Error) -> AttemptFailure {
        let retry = SwitchRetryRule::AtOnce;
        AttemptFailure { why, retry }
    }
}

pub fn reached(step: &str, attempt: u64) {
    tracing::info!(attempt, "switch: {step}");
}

impl ReadySwitchAttempt<'_> {
    /// Returns once all members have joined. The engine serves meanwhile, so a failure costs no
    /// pause.
    pub async fn join(&self, stock: Option<&StockHandle>) -> Result<JoinedAttempt, AttemptFailure> {
        let mut processes = AttemptProcesses::default();
        let under_way = match RiskyWorkGuard::begin(self.member).await {
            Ok(under_way) => under_way,
            Err(why) => return Err(self.leave(why.into()).await),
        };
        let joined = match self.get_ready(stock, &mut processes).await {
            Ok(is_leader) => match self.join_the_others().await {
                Ok(()) => Ok(is_leader),
                Err(why) => Err(AttemptFailure::from(why)),
            },
            Err(failure) => Err(self.leave(failure).await),
        };
        match joined {
            Ok(is_leader) => Ok(JoinedAttempt {
                is_leader,
                copy: processes.copy,
            }),
            Err(mut failure) => {
                if processes.end().await || under_way.has_exhausted_memory() {
                    failure.retry = SwitchRetryRule::Never;
                }
                Err(failure)
            }
        }
    }

    /// Ends an attempt that this member has not joined.
    async fn leave(&self, failure: AttemptFailure) -> AttemptFailure {
        // If this fails, the member's next round aborts the attempt.
        let _ = timeout(OPTIONAL_MAX, self.withdraw(&failure.why)).await;
        failure
    }

    /// Does all that can fail before the member joins. Returns whether its etcd leads.
    async fn get_ready(
        &self,
        stock: Option<&StockHandle>,
        processes: &mut AttemptProcesses,
    ) -> Result<bool, AttemptFailure> {
        reached("beginning", self.attempt);
        let steps = async {
            // A successor of this process sees this step, and takes no part in the attempt.
            self.say(SwitchStep::Alive).await;
            let Some(stock) = stock else {
                return anyhow::Ok(false);
            };
            self.warm_up(stock, processes).await?;
            Ok(stock.status().await?.is_leader)
        };
        tokio::select! {
            biased;
            is_leader = self.with_heartbeats(steps) => is_leader.map_err(AttemptFailure::from),
            failure = harm::watch(self.member, stock) => Err(failure),
        }
    }

    /// Says `Joined`, and returns once all members have.
    async fn join_the_others(&self) -> anyhow::Result<()> {
        reached("joining", self.attempt);
        let join = async {
            self.say(SwitchStep::Joined).await;
            self.until_all_have_joined().await
        };
        let why = match timeout(SILENCE_MAX, self.with_heartbeats(join)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(why)) => why,
            Err(_) => anyhow!("not all members have joined within {SILENCE_MAX:?}"),
        };
        // The last member may join before the withdrawal arrives. The others then stop their
        // engines, so this member must go on with them.
        let withdraw = async {
            self.withdraw(&why).await;
            self.until_all_have_joined().await
        };
        let too_late = timeout(SILENCE_MAX, withdraw).await;
        match too_late {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(why),
        }
    }

    async fn until_all_have_joined(&self) -> anyhow::Result<()> {
        let action = self.next(CompletedStep::Joined).await?;
        ensure!(action == SwitchAction::Stop, "the attempt has ended");
        Ok(())
    }

    async fn withdraw(&self, why: &anyhow::Error) {
        let why = format!("{why:#}");
        self.say(SwitchStep::Withdraw { why }).await;
    }

    /// The pause. Afterwards no engine runs, and the directory says what comes next.
    pub async fn switch(
        &self,
        stock: Option<StockProcess>,
        joined: JoinedAttempt,
    ) -> anyhow::Result<()> {
        let JoinedAttempt {
            is_leader,
            mut copy,
        } = joined;
        let member = self.member;
        let began = Instant::now();
        member.set_switch_status(&format!("to {} is under way", self.terms.to));
        // Nothing interrupts the stop, because an abort must not start the engine while it still
        // runs.
        let stopped = tokio::select! {
            stopped = self.stop(stock, is_leader) => stopped,
            never = self.beat() => match never {},
        };
        let _pages = StockMetricsPageServer::open(member)?;
        let steps = async {
            let (index, _lock) = stopped?;
            self.say(SwitchStep::Stopped { index }).await;
            reached("stopped", self.attempt);
            self.prepare(&mut copy).await
        };
        let ended = tokio::select! {
            biased;
            ended = self.with_heartbeats(steps) => ended,
            () = sleep(member.settings.switch_pause_max.saturating_sub(began.elapsed())) => {
                Err(anyhow!("the pause has reached ETCD_SWITCH_PAUSE_MAX"))
            }
            () = member.stop.cancelled() => Err(anyhow!("the member was stopped")),
        };
        let error = match ended {
            Ok(undecided) => {
                settle(member, &self.cluster, &undecided, &SwitchVerdict::Committed).await?;
                *member.successor.lock() =
                    copy.map(|copy| Box::new(copy) as Box<dyn PreloadedProcess>);
                return Ok(());
            }
            Err(error) => error,
        };
        if let Some(copy) = copy {
            copy.end().await;
        }
        // If the nodes refuse the heartbeats for lack of space, the error says only that a member
        // is silent.
        let is_short = space::check_steps(&member.settings).err();
        let error = if let Some(short) = &is_short {
            error.context(short.to_string())
        } else {
            error
        };
        // A member without a guard file restarts its engine now, and tells the others afterwards.
        // It never says `Checked` for this attempt, so the attempt cannot commit. A guarded member
        // must first read the verdict.
        give_up(&self.files, &format!("{error:#}"));
        // There may be no afterwards, because stock etcd exits on a full disk.
        if member.stop.is_cancelled() || is_short.is_some() {
            self.try_to_abort(&error).await;
        }
        Ok(())
    }

    /// Returns the index of etcd's database, and a lock that keeps any etcd from opening it.
    async fn stop(
        &self,
        stock: Option<StockProcess>,
        is_leader: bool,
    ) -> anyhow::Result<(u64, Option<etcd_file::DatabaseReader<File>>)> {
        reached("stopping", self.attempt);
        let Some(mut stock) = stock else {
            // The stop need not be clean, because the journal has every write that the adapter has
            // acknowledged.
            self.member.adapter.stop().await;
            return Ok((0, None));
        };
        stock.close();
        if is_leader {
            let others = self.terms.nodes.len() - 1;
            let stopped = self.reader.until(|seen| {
                let attempt = seen.rule.attempt(self.attempt)?;
                (attempt.stopped.len() == others || attempt.verdict.is_some()).then_some(())
            });
            let _ = timeout(FOLLOWERS_MAX, stopped).await;
        }
        stock.stop().await?;
        let database = etcd_file::DatabaseReader::open(&self.files.database())
            .context("cannot read etcd's database")?;
        Ok((database.index, Some(database)))
    }

    /// Returns the content of the guard file if the attempt has committed.
    async fn prepare(&self, copy: &mut Option<JobProcess>) -> anyhow::Result<UndecidedAttempt> {
        let node = self.node;
        let plan = self.files.plan()?.context("this member has no node")?;
        let undecided = UndecidedAttempt {
            lineage: self.reader.lineage,
            attempt: self.attempt,
            node,
            plan,
            terms: self.terms.clone(),
        };
        let mut done = CompletedStep::Stopped;
        loop {
            let before = done;
            done = match self.next(done).await? {
                SwitchAction::Seal => self.seal(copy).await.map(|()| CompletedStep::Sealed)?,
                SwitchAction::Check => self
                    .check(copy, &undecided)
                    .await
                    .map(|()| CompletedStep::Checked)?,
                SwitchAction::End(SwitchVerdict::Committed) if done == CompletedStep::Checked => {
                    return Ok(undecided);
                }
                SwitchAction::End(SwitchVerdict::Aborted(why)) => bail!(why),
                action => bail!("the rule has asked for {action:?} after {done:?}"),
            };
            // For any entries, `SwitchAttempt::next` asks only for a step after `done`.
            assert!(
                done > before,
                "the member has taken the step {done:?} after {before:?}"
            );
        }
    }

    async fn seal(&self, copy: &mut Option<JobProcess>) -> anyhow::Result<()> {
        reached("sealing", self.attempt);
        let copy = copy.as_mut().context("this member has no copy")?;
        let sealed = copy.run::<FeedProgress>(&SwitchJobRequest::Seal).await;
        let sealed = sealed.context("cannot append etcd's last writes")?;
        self.say(SwitchStep::Sealed(sealed)).await;
        reached("sealed", self.attempt);
        Ok(())
    }

    async fn check(
        &self,
        copy: &mut Option<JobProcess>,
        undecided: &UndecidedAttempt,
    ) -> anyhow::Result<()> {
        reached("checking", self.attempt);
        let UndecidedAttempt {
            lineage, attempt, ..
        } = *undecided;
        let hash = match self.terms.to {
            ServingEngine::Etcd => {
                let job = SwitchJobRequest::Export {
                    etcdutl: etcdutl()?,
                    token: format!("switch-{lineage:x}-{attempt}"),
                };
                job::run::<String>(self.member, &self.job_context(), &job).await
            }
            ServingEngine::Journal => {
                let sealed = self.until(|attempt| attempt.sealed).await?;
                let copy = copy.as_mut().context("this member has no copy")?;
                copy.run::<String>(&SwitchJobRequest::Check(sealed)).await
            }
        };
        let hash = hash.context("the check has failed")?;
        if self.terms.to == ServingEngine::Journal {
            // Other programs may have filled the disk since the member has joined.
            space::check_imported(&self.member.settings)?;
        }
        reached("guarding", attempt);
        // The guard file comes first. So when the attempt commits, no member can start the old
        // engine any more.
        self.files
            .guard(undecided)
            .context("cannot set the guard file")?;
        self.say(SwitchStep::Checked { hash }).await;
        reached("checked", attempt);
        Ok(())
    }

    pub fn job_context(&self) -> JobContext {
        JobContext {
            node: self.node,
            nodes: self.terms.nodes.clone(),
            database_bytes: 0,
        }
    }

    fn entry(&self, step: SwitchStep) -> SwitchEntry {
        SwitchEntry::Step {
            attempt: self.attempt,
            node: self.node,
            step,
        }
    }

    pub async fn say(&self, step: SwitchStep) {
        self.reader.say(&self.entry(step)).await;
    }

    /// If this fails, the others abort after `SILENCE_MAX`.
    async fn try_to_abort(&self, error: &anyhow::Error) {
        let _ = timeout(
            OPTIONAL_MAX,
            self.say(SwitchStep::Abort {
                why: format!("{error:#}"),
            }),
        )
        .await;
    }

    async fn next(&self, done: CompletedStep) -> anyhow::Result<SwitchAction> {
        self.until(|attempt| attempt.next(self.node, done)).await
    }

    /// Waits until `find` finds something in the attempt.
    pub async fn until<T>(&self, find: impl Fn(&SwitchAttempt) -> Option<T>) -> anyhow::Result<T> {
        self.reader
            .until(|seen| find(seen.rule.attempt(self.attempt)?))
            .await
    }

    /// Runs steps with heartbeats. Cancels them when the attempt is aborted, or a member is silent.
    async fn with_heartbeats<T>(
        &self,
        steps: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let aborted =
            self.reader.until(
                |seen| match seen.rule.attempt(self.attempt).map(|it| &it.verdict) {
                    None => Some("another attempt has begun".to_owned()),
                    Some(Some(SwitchVerdict::Aborted(why))) => Some(why.clone()),
                    Some(_) => None,
                },
            );
        tokio::select! {
            biased;
            why = aborted => Err(anyhow!(why?)),
            ended = steps => ended,
            address = self.silent() => Err(anyhow!("{address} has been silent for {SILENCE_MAX:?}")),
            never = self.beat() => match never {},
        }
    }

    async fn beat(&self) -> Infallible {
        loop {
            sleep(ALIVE_EVERY).await;
            self.say(SwitchStep::Alive).await;
        }
    }

    /// Returns the address of a member that has fallen silent.
    async fn silent(&self) -> &str {
        sleep(SILENCE_MAX).await;
        loop {
            let heard = self.reader.seen.borrow().heard.clone();
            let is_silent =
                |node: &MemberNodeId| heard.get(node).is_none_or(|at| at.elapsed() >= SILENCE_MAX);
            if let Some((_, address)) = self.terms.nodes.iter().find(|(node, _)| is_silent(node)) {
                return address;
            }
            sleep(ALIVE_EVERY / 4).await;
        }
    }
}

pub fn etcdutl() -> anyhow::Result<PathBuf> {
    beside("etcdutl")
        .context("there is no etcdutl beside this program: install the one of stock etcd's release")
}

/// Records why this member ends its part in an attempt.
pub fn give_up(files: &SwitchFiles<'_>, why: &str) {
    tracing::warn!("the switch is given up: {why}");
    // The file exists already, so an error loses only the reason.
    let _ = files.set_tried(why);
}

/// Fails unless the nodes hold at most the import of an aborted attempt, which may be deleted. That
/// this member's directory is etcd's does not prove it, because the directory may come from a
/// backup.
pub fn check_provisional(reader: &SwitchJournalReader) -> anyhow::Result<()> {
    ensure!(
        !reader.seen.borrow().rule.has_committed(),
        "these nodes have already taken part in a switch"
    );
    Ok(())
}

/// Gets the verdict of the attempt that the guard file names, and carries it out. Waits for as long
/// as that takes.
pub async fn decide(member: &MemberContext, undecided: &UndecidedAttempt) -> anyhow::Result<()> {
    let UndecidedAttempt {
        lineage,
        attempt,
        node,
        ref terms,
        ..
    } = *undecided;
    let waits_for = |why: &str| {
        member.set_switch_status(&format!("to {} waits for the verdict{why}", terms.to))
    };
    let why = SwitchFiles::of(&member.settings)
        .why_tried()
        .filter(|why| why != UNDER_WAY);
    let step = SwitchStep::Abort {
        why: why.unwrap_or_else(|| "the member was restarted".into()),
    };
    let abort = SwitchEntry::Step {
        attempt,
        node,
        step,
    };
    waits_for("");
    loop {
        let cluster = member.cluster(terms.nodes.values().cloned().collect())?;
        let read = async {
            let reader = SwitchJournalReader::open(&cluster).await;
            let reader = reader.context(
                "a quorum of the members must run this program; if it is lost, see troubleshooting/quorum-loss.md",
            )?;
            ensure!(
                reader.lineage == lineage,
                "the other members have forgotten it: remove this member, and add it again"
            );
            // The member's own `Checked` may have been lost, so nothing else might end the attempt.
            // An `Abort` that comes too late is ignored.
            reader.say_once(&abort).await?;
            reader
                .until(|seen| seen.rule.attempt(attempt)?.verdict.clone())
                .await
        };
        match read.await {
            Ok(verdict) => return settle(member, &cluster, undecided, &verdict).await,
            Err(error) => waits_for(&format!(": {error}")),
        }
        sleep(OPEN_AGAIN).await;
    }
}

async fn settle(
    member: &MemberContext,
    cluster: &Cluster,
    undecided: &UndecidedAttempt,
    verdict: &SwitchVerdict,
) -> anyhow::Result<()> {
    let files = SwitchFiles::of(&member.settings);
    let attempt = undecided.attempt;
    match verdict {
        SwitchVerdict::Committed => reached("committed", attempt),
        SwitchVerdict::Aborted(why) => give_up(&files, why),
    }
    if *verdict == SwitchVerdict::Committed && undecided.terms.to == ServingEngine::Etcd {
        // So that no adapter that is started later serves it. Every member tries this.
        let _ = timeout(OPTIONAL_MAX, kept::close(member, cluster)).await;
    }
    files
        .settle(undecided, verdict)
        .context("cannot move the member's files after the switch")?;
    reached("settled", attempt);
    Ok(())
}
