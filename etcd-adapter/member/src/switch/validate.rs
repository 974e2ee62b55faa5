//! Finds out whether the cluster may switch, while its engine serves. Nothing here pauses a client.
//!
//! Each round checks all conditions in turn. The first that fails is what the member waits for.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use etcd_file::LiveDatabase;
use etcd_server::config;
use futures::future::join_all;
use http::StatusCode;
use journal_client::{Cluster, NodeStatus};
use journal_service::values::boolean;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::files::SwitchFiles;
use super::harm::{self, RiskyWorkGuard};
use super::job::{self, JobContext, SwitchEstimate, SwitchJobRequest};
use super::process::{JOB, JobProcess};
use super::reader::{self, SwitchJournalReader};
use super::rule::{MemberNodeId, SwitchAttempt, SwitchEntry, SwitchStep, SwitchTerms};
use super::steps::{self, AttemptFailure, JoinedAttempt, ReadySwitchAttempt, SwitchRetryRule};
use super::{blocking, memory, pace, space, warn_if_left};
use crate::begin::members_page;
use crate::context::MemberContext;
use crate::directory::NodePlan;
use crate::settings::{MemberSettings, ServingEngine};
use crate::stock::{self, EtcdMinorRelease, StockHandle, StockMemberStatus};

/// Bounds on the pause between two rounds. Between them it is a tenth of `ETCD_SWITCH_AFTER`.
const ROUND_MIN: Duration = Duration::from_millis(250);
const ROUND_MAX: Duration = Duration::from_secs(2);
/// A provisional node is renewed once another member's node has been outside its cluster for this
/// long. Forming takes a fraction of it.
const APART_MAX: Duration = Duration::from_secs(5);
/// An estimate that allows the switch counts for this long.
const ESTIMATE_LASTS: Duration = Duration::from_secs(600);
/// `ETCD_SWITCH_PAUSE_MAX` must be this many times the estimate, because a pause that reaches the
/// limit is an outage for nothing.
const PAUSE_MARGIN: f64 = 1.5;
/// The next rehearsal waits at least this many times as long as the last one took, to leave the
/// machine to the clients.
const REHEARSAL_REST: u32 = 4;
/// After this many attempts that have ended without a pause, the member waits for its operator,
/// because each attempt writes the data several times.
const FAILURES_MAX: u32 = 5;
/// The oldest etcd that can be switched. Older ones have no `etcdutl`, and so no rollback.
const RELEASE_MIN: EtcdMinorRelease = EtcdMinorRelease(3, 5);
/// Time limit for `etcdutl version`.
const VERSION_MAX: Duration = Duration::from_secs(30);

/// Returns when all members have joined an attempt. Never returns unless the operator has asked
/// for the other engine.
pub async fn until_all_have_joined(
    member: &Arc<MemberContext>,
    stock: Option<StockHandle>,
) -> (ReadySwitchAttempt<'_>, JoinedAttempt) {
    let (from, to) = if stock.is_some() {
        (ServingEngine::Etcd, ServingEngine::Journal)
    } else {
        (ServingEngine::Journal, ServingEngine::Etcd)
    };
    let mut validation = Validation {
        member,
        files: SwitchFiles::of(&member.settings),
        from,
        to,
        stock,
        known: Known::default(),
    };
    let pause = (member.settings.switch_after / 10).clamp(ROUND_MIN, ROUND_MAX);
    member.clear_switch_status();
    if from == ServingEngine::Etcd && member.settings.engine.is_none() {
        validation.waits("to ask for it, set ETCD_ENGINE=journal on all members");
    }
    validation.end_attempt(pause).await;
    if !validation.is_asked_for() {
        return std::future::pending().await;
    }
    loop {
        let why = match validation.round(pause).await {
            Err(why) => why,
            Ok(None) => continue,
            Ok(Some(part)) => match part.join(validation.stock.as_ref()).await {
                Ok(joined) => return (part, joined),
                Err(failure) => validation.clean_up(failure).await,
            },
        };
        validation.waits(&format!("{why:#}"));
        sleep(pause).await;
    }
}

struct Validation<'a> {
    member: &'a Arc<MemberContext>,
    files: SwitchFiles<'a>,
    from: ServingEngine,
    to: ServingEngine,
    stock: Option<StockHandle>,
    known: Known,
}

/// What a round keeps for the next ones.
#[derive(Default)]
struct Known {
    /// The healthy cluster, and since when it has been like this.
    healthy: Option<(Healthy, Instant)>,
    /// The client of the provisional nodes that this process is forming.
    forming: Option<Cluster>,
    apart_since: Option<Instant>,
    /// The journal `switch`, with the id of its cluster.
    opened: Option<(String, Cluster, Arc<SwitchJournalReader>)>,
    /// The last estimate, and until when it counts.
    estimate: Option<(Result<SwitchEstimate, String>, Instant)>,
    /// The nodes hold no import of an earlier attempt.
    has_deleted_import: bool,
    /// The attempts that have ended without a pause.
    failures: u32,
}

#[derive(Clone, PartialEq, Eq)]
struct Healthy {
    /// The cluster's id, and its members' ids and addresses.
    basis: String,
    addresses: Vec<String>,
    own: String,
    /// The members' names, by their addresses. Only etcd's list has them.
    names: BTreeMap<String, String>,
}

impl Healthy {
    /// The members at these addresses, for operators.
    fn describe<'a>(&self, addresses: impl IntoIterator<Item = &'a String>) -> String {
        let describe = |address: &String| match self.names.get(address) {
            Some(name) => format!("{name} at {address}"),
            None => address.clone(),
        };
        let mut members: Vec<String> = addresses.into_iter().map(describe).collect();
        members.sort();
        members.join(", ")
    }
}

impl<'a> Validation<'a> {
    fn is_asked_for(&self) -> bool {
        self.member.settings.engine == Some(self.to)
    }

    /// Tells the others that this member has aborted without a guard file, or was restarted.
    /// Gives up if the operator deletes `switch-tried`, because the nodes may never find a majority
    /// again.
    async fn end_attempt(&self, pause: Duration) {
        while let Some(why) = self.files.why_tried() {
            if self.is_asked_for() {
                self.waits(&self.tried(&why));
            }
            match self.abort(why).await {
                Ok(()) => return,
                Err(error) => tracing::debug!("cannot abort the last attempt yet: {error:#}"),
            }
            sleep(pause).await;
        }
    }

    async fn abort(&self, why: String) -> anyhow::Result<()> {
        let (node, cluster) = self.own_node()?;
        let reader = SwitchJournalReader::open(&cluster).await?;
        let open = reader.seen.borrow().rule.open().map(|attempt| attempt.id);
        if let Some(attempt) = open {
            reader
                .say_once(&SwitchEntry::Step {
                    attempt,
                    node,
                    step: SwitchStep::Abort { why },
                })
                .await?;
            reader
                .until(|seen| {
                    seen.rule
                        .open()
                        .is_none_or(|open| open.id != attempt)
                        .then_some(())
                })
                .await?;
        }
        self.delete_import().await;
        Ok(())
    }

    /// Frees the space of an earlier attempt's journal. Returns whether that has succeeded. No other
    /// attempt can have a journal yet, because a feeder waits for this member's first step.
    async fn delete_import(&self) -> bool {
        let delete = async {
            let (_, cluster) = self.own_node()?;
            let reader = SwitchJournalReader::open(&cluster).await?;
            let may_commit = reader
                .seen
                .borrow()
                .rule
                .open()
                .is_some_and(SwitchAttempt::have_all_joined);
            ensure!(!may_commit, "the attempt has no verdict yet");
            steps::check_provisional(&reader)?;
            job::delete(&cluster, self.member.journal_name()?.as_str()).await
        };
        self.from == ServingEngine::Etcd && delete.await.is_ok()
    }

    /// Deletes what an attempt has left that has ended without a pause, and decides whether another
    /// one follows. Returns what the member waits for.
    async fn clean_up(&mut self, AttemptFailure { why, retry }: AttemptFailure) -> anyhow::Error {
        let why = format!("{why:#}");
        self.known.failures += 1;
        if retry == SwitchRetryRule::Later {
            self.known.healthy = None;
        }
        let is_last = retry == SwitchRetryRule::Never || self.known.failures == FAILURES_MAX;
        if is_last {
            self.known.failures = 0;
        } else {
            tracing::warn!("the attempt to switch has ended without a pause: {why}");
        }
        self.member.set_switch_failure(&why);
        self.waits("the last attempt's copy is being deleted");
        let from = self.from;
        let tidied = blocking(self.member, move |settings| {
            let files = SwitchFiles::of(settings);
            if is_last {
                steps::give_up(&files, &why);
            } else {
                files.forget_tried()?;
            }
            match from {
                ServingEngine::Etcd => files.tidy_slowly(),
                ServingEngine::Journal => Ok(()),
            }
        });
        warn_if_left(tidied.await);
        self.known.has_deleted_import = self.delete_import().await;
        anyhow!("an attempt has just ended")
    }

    /// The id of this member's node, and a client that begins with that node.
    fn own_node(&self) -> anyhow::Result<(MemberNodeId, Cluster)> {
        let file = self
            .member
            .directory
            .node_file()?
            .context("this member has no node: remove it first")?;
        Ok((
            file.node_id.0,
            self.member
                .cluster(vec![self.member.settings.address.clone()])?,
        ))
    }

    fn waits(&self, why: &str) {
        self.member
            .set_switch_status(&format!("to {} waits: {why}", self.to));
    }

    fn tried(&self, why: &str) -> String {
        format!(
            "the last attempt has failed ({why}): delete {} to try again",
            self.files.tried().display()
        )
    }

    /// Returns `None` if this member is ready, and the others are not. It has then waited for
    /// `pause`.
    async fn round(&mut self, pause: Duration) -> anyhow::Result<Option<ReadySwitchAttempt<'a>>> {
        let member = self.member;
        // First of all, so that the operator sees this during `ETCD_SWITCH_AFTER`.
        if let Some(stock) = &self.stock
            && let Ok(status) = stock.status().await
            && let Ok(needs) = blocking(member, move |it| describe_needs(it, &status)).await
        {
            member.set_switch_needs(&needs);
        }
        let healthy = self.healthy().await;
        let left = self.time_left().filter(|_| healthy.is_ok());
        member.show_switch_countdown(left);
        let healthy = match healthy {
            Ok(healthy) => healthy,
            Err(why) => return Err(self.left_behind().await.unwrap_or(why)),
        };
        // Also during the countdown, so that the operator sees which members are missing.
        let statuses = self.nodes(&healthy).await?;
        ensure!(
            left.is_none(),
            "the cluster must be healthy and unchanged for {:?} (ETCD_SWITCH_AFTER)",
            member.settings.switch_after
        );
        let own = statuses
            .get(&healthy.own)
            .context("this member's node is not listed")?;
        let nodes: BTreeMap<MemberNodeId, String> = statuses
            .iter()
            .map(|(at, status)| (status.node_id, at.clone()))
            .collect();
        let node = own.node_id;
        let terms = SwitchTerms { to: self.to, nodes };
        if !self.known.has_deleted_import {
            self.known.has_deleted_import = self.delete_import().await;
        }
        // In each round, unlike the estimate, so that these conditions still hold when an attempt
        // begins.
        if let Some(stock) = &self.stock {
            check_v2(&member.settings)?;
            check_way_in(member, stock).await?;
        } else {
            check_rollback(member).await?;
        }
        let (cluster, reader) = self.open(&own.cluster_id, &healthy).await?;
        if self.from == ServingEngine::Journal {
            check_journals(&cluster, member.journal_name()?.as_str()).await?;
        }
        let waits_for_others = !reader.seen.borrow().rule.not_ready(&terms).contains(&node);
        let estimate = self.estimate(node, &terms, waits_for_others).await?;
        if let Some(stock) = &self.stock {
            // This comes after the estimate, which refuses etcd 3.4. That release may never report
            // its start.
            ensure!(
                stock.has_started(),
                "etcd has not finished its start: if this lasts, read its log. If etcd.stock is a \
                 script, it must pass NOTIFY_SOCKET on"
            );
        } else {
            space::check_rollback(&member.settings, estimate.file_bytes, 0)?;
        }

        let rule = reader.seen.borrow().rule.clone();
        let Some(open) = rule.open() else {
            let missing = rule.not_ready(&terms);
            if missing.contains(&node) {
                reader
                    .say_once(&SwitchEntry::Ready {
                        node,
                        terms: terms.clone(),
                    })
                    .await?;
            } else {
                let addresses = missing.iter().filter_map(|node| terms.nodes.get(node));
                self.waits(&format!(
                    "these members lack ETCD_ENGINE={}, or say why they wait: {}",
                    self.to,
                    healthy.describe(addresses)
                ));
            }
            let _ = timeout(pause, reader.until(|seen| seen.rule.open().map(drop))).await;
            return Ok(None);
        };
        // No attempt is resumed. An earlier process of this member may even have stopped its engine
        // for this one, and the engine has run since.
        if open.terms != terms || open.begun.contains(&node) {
            let step = SwitchStep::Abort {
                why: "the member was restarted, or the cluster has changed".into(),
            };
            reader
                .say_once(&SwitchEntry::Step {
                    attempt: open.id,
                    node,
                    step,
                })
                .await?;
            bail!("an outdated attempt was aborted");
        }
        tracing::info!(
            attempt = open.id,
            estimate_s = estimate.pause_seconds,
            "all members are ready to switch to {}",
            terms.to
        );
        Ok(Some(ReadySwitchAttempt {
            member,
            files: SwitchFiles::of(&member.settings),
            cluster,
            reader,
            attempt: open.id,
            node,
            terms,
        }))
    }

    /// The rest of `ETCD_SWITCH_AFTER`, while the cluster is healthy and that has not passed.
    fn time_left(&self) -> Option<Duration> {
        let (_, since) = self.known.healthy.as_ref()?;
        self.member
            .settings
            .switch_after
            .checked_sub(since.elapsed())
    }

    /// Fails unless the cluster is healthy, and this member may try. Notes since when the cluster
    /// has been healthy and unchanged.
    async fn healthy(&mut self) -> anyhow::Result<Healthy> {
        let before = self.known.healthy.take();
        let healthy = match &self.stock {
            Some(stock) => etcd_is_healthy(stock, &self.member.settings).await?,
            None => self.journal_is_healthy().await?,
        };
        let since = before
            .filter(|(before, _)| *before == healthy)
            .map(|(_, since)| since);
        if since.is_none() {
            self.known.forming = None;
        }
        let since = since.unwrap_or_else(Instant::now);
        self.known.healthy = Some((healthy.clone(), since));
        if let Some(why) = self.files.why_tried() {
            bail!(self.tried(&why));
        }
        // At a restart, stock etcd would make a cluster of its own out of each member.
        ensure!(
            !self.member.settings.force_new_cluster || healthy.addresses.len() == 1,
            "remove --force-new-cluster"
        );
        Ok(healthy)
    }

    /// The reason why this member's etcd is not healthy, if the reason is that the others have
    /// switched.
    async fn left_behind(&self) -> Option<anyhow::Error> {
        let stock = self
            .stock
            .as_ref()
            .filter(|_| self.known.healthy.is_none())?;
        let members = stock.members().await.ok()?.members;
        let urls: Vec<_> = members
            .iter()
            .filter_map(|it| config::url(it.peer_urls.first()?).ok())
            .collect();
        let pages = join_all(urls.iter().map(|url| members_page(self.member, url))).await;
        pages.contains(&Some(StatusCode::NOT_FOUND)).then(|| {
            anyhow!("the others run on the journal, and this directory is older: remove this member, and add it again")
        })
    }

    async fn journal_is_healthy(&self) -> anyhow::Result<Healthy> {
        ensure!(
            stock::beside(stock::PROGRAM).is_some(),
            "there is no {} beside this program",
            stock::PROGRAM
        );
        steps::etcdutl()?;
        ensure!(
            *self.member.ports.adapter_serves.borrow(),
            "this member is not ready"
        );
        let (node, cluster) = self.own_node()?;
        let statuses = cluster.admin().status_of_all().await;
        let status = statuses
            .into_values()
            .flatten()
            .find(|status| status.node_id == node && !status.removed);
        let status = status.context("this member's node does not answer, or was removed")?;
        ensure!(status.change.is_empty(), "the members are being changed");
        if let Some(member) = status.members.iter().find(|member| member.role != "voter") {
            bail!("the node of {} does not vote", member.address);
        }
        let own = status
            .members
            .iter()
            .find(|member| member.node_id == node)
            .context("this member has no node")?;
        let ids: Vec<_> = status.members.iter().map(|member| member.node_id).collect();
        let addresses = status
            .members
            .iter()
            .map(|member| member.address.clone())
            .collect();
        Ok(Healthy {
            basis: format!("{} {ids:x?}", status.cluster_id),
            addresses,
            own: own.address.clone(),
            names: BTreeMap::new(),
        })
    }

    /// The status of each member's node, once they are one cluster. Beside etcd, this forms that
    /// cluster. Forming needs every member, which shows that all run this program, were asked to
    /// switch, and reach each other.
    async fn nodes(&mut self, healthy: &Healthy) -> anyhow::Result<BTreeMap<String, NodeStatus>> {
        let member = self.member;
        let known = &mut self.known;
        let cluster = match &known.forming {
            Some(cluster) => cluster.clone(),
            None => {
                if self.from == ServingEngine::Etcd {
                    form(member, healthy, false).await?;
                }
                known
                    .forming
                    .insert(member.cluster(healthy.addresses.clone())?)
                    .clone()
            }
        };
        let admin = cluster.admin();
        let answers = join_all(
            healthy
                .addresses
                .iter()
                .map(|address| admin.status(address)),
        )
        .await;
        let apart_since = known.apart_since.take().unwrap_or_else(Instant::now);
        let mut statuses = BTreeMap::new();
        let mut silent = Vec::new();
        for (address, answer) in healthy.addresses.iter().zip(answers) {
            tracing::debug!(address, error = ?answer.as_ref().err(), "asked a member's node");
            if let Ok(status) = answer {
                statuses.insert(address.clone(), status);
            } else {
                silent.push(address);
            }
        }
        ensure!(
            silent.is_empty(),
            "these members do not run this program with ETCD_ENGINE={}, or their nodes do not answer: {}",
            self.to,
            healthy.describe(silent)
        );
        let own = statuses
            .get(&healthy.own)
            .map(|own| own.cluster_id.as_str())
            .unwrap_or_default();
        ensure!(
            !own.is_empty(),
            "the members' nodes have not formed a cluster yet"
        );
        let Some((address, _)) = statuses.iter().find(|(_, status)| status.cluster_id != own)
        else {
            return Ok(statuses);
        };
        if self.from == ServingEngine::Etcd && apart_since.elapsed() >= APART_MAX {
            // That member has lost its node, for example because an older directory was put back.
            form(member, healthy, true).await?;
        } else {
            known.apart_since = Some(apart_since);
        }
        bail!("the node of {address} is not in the cluster of this member's node")
    }

    async fn open(
        &mut self,
        id: &str,
        healthy: &Healthy,
    ) -> anyhow::Result<(Cluster, Arc<SwitchJournalReader>)> {
        if let Some((_, cluster, reader)) = self
            .known
            .opened
            .as_ref()
            .filter(|(opened, ..)| opened == id)
        {
            return Ok((cluster.clone(), reader.clone()));
        }
        let cluster = self.member.cluster(healthy.addresses.clone())?;
        let reader = Arc::new(
            SwitchJournalReader::open(&cluster)
                .await
                .context("cannot open the journal `switch`")?,
        );
        self.known.opened = Some((id.to_owned(), cluster.clone(), reader.clone()));
        Ok((cluster, reader))
    }

    /// Fails if this machine cannot take part in a switch, or if the pause would be too long.
    ///
    /// A member that has said `Ready` may wait for the others for days. It renews its estimate only
    /// when they are ready, too. That may end their first attempt, which costs no pause.
    async fn estimate(
        &mut self,
        node: MemberNodeId,
        terms: &SwitchTerms,
        waits_for_others: bool,
    ) -> anyhow::Result<SwitchEstimate> {
        let member = self.member;
        let began = Instant::now();
        let pause_max = member.settings.switch_pause_max.as_secs_f64();
        let allows = |estimate: &SwitchEstimate| PAUSE_MARGIN * estimate.pause_seconds <= pause_max;
        let estimate = match self.known.estimate.clone() {
            Some((estimate, until)) if began < until => estimate,
            Some((Ok(estimate), _)) if waits_for_others && allows(&estimate) => Ok(estimate),
            Some(_) | None => {
                self.files.check_exchange()?;
                let estimate = match &self.stock {
                    Some(stock) => Ok(estimate_way_in(stock).await?),
                    None => self.rehearse(node, terms).await?,
                };
                let lasts = if estimate.as_ref().is_ok_and(allows) {
                    ESTIMATE_LASTS
                } else {
                    member.settings.switch_after
                };
                let until = Instant::now() + lasts.max(began.elapsed() * REHEARSAL_REST);
                self.known.estimate = Some((estimate.clone(), until));
                estimate
            }
        };
        let estimate = estimate.map_err(anyhow::Error::msg)?;
        ensure!(
            allows(&estimate),
            "the switch would take about {} s: raise ETCD_SWITCH_PAUSE_MAX above {}s",
            estimate.pause_seconds.ceil(),
            (PAUSE_MARGIN * estimate.pause_seconds).ceil()
        );
        Ok(estimate)
    }

    /// Rehearses the rollback. The inner error is the rehearsal's finding. The outer one means that
    /// the rehearsal has not run to its end.
    async fn rehearse(
        &mut self,
        node: MemberNodeId,
        terms: &SwitchTerms,
    ) -> anyhow::Result<Result<SwitchEstimate, String>> {
        let job = SwitchJobRequest::RehearseExport {
            etcdutl: steps::etcdutl()?,
            stock: stock::beside(stock::PROGRAM).context("stock etcd is gone")?,
        };
        let job_context = JobContext {
            node,
            nodes: terms.nodes.clone(),
            database_bytes: 0,
        };
        self.waits("a rehearsal measures the pause");
        let member = self.member;
        let mut process = JobProcess::start(member, &job_context, JOB)?;
        let under_way = RiskyWorkGuard::begin(member).await?;
        let ended = tokio::select! {
            biased;
            found = process.run::<SwitchEstimate>(&job) => Ok(found.context("the rehearsal has failed")),
            failure = harm::watch(member, None) => Err(failure),
        };
        let has_crashed = process.has_died() || under_way.has_exhausted_memory();
        job::end(member, process).await;
        let failure = match ended {
            Ok(Err(why)) | Err(AttemptFailure { why, .. }) if has_crashed => AttemptFailure {
                why,
                retry: SwitchRetryRule::Never,
            },
            Err(failure) => failure,
            Ok(found) => {
                blocking(member, |settings| SwitchFiles::of(settings).forget_tried()).await?;
                return Ok(found.map_err(|why| format!("{why:#}")));
            }
        };
        Err(self.clean_up(failure).await)
    }
}

/// A migration needs no rehearsal, because its pause moves only the writes of the last seconds.
async fn estimate_way_in(stock: &StockHandle) -> anyhow::Result<SwitchEstimate> {
    check_rollback_exists(stock.status().await?.release, etcdutl_release()).await?;
    Ok(SwitchEstimate {
        pause_seconds: job::RESTART.as_secs_f64(),
        file_bytes: 0,
    })
}

/// The memory, the disk space and the time that an attempt needs beside this etcd.
fn describe_needs(settings: &MemberSettings, etcd: &StockMemberStatus) -> anyhow::Result<String> {
    let memory = memory::needed(settings, etcd).div_ceil(64 << 20) * 64;
    let disk = space::describe_way_in(settings, etcd.bytes_in_use)?;
    // The data is read, written to the journal, and loaded from there.
    let seconds = (3.0 * pace::pass_seconds(etcd.bytes_in_use)).ceil();
    Ok(format!(
        "{memory} MiB of memory beside etcd's database, {disk}, and about {seconds} s while etcd serves"
    ))
}

/// Fails unless this machine has room for an attempt, and etcd's database can be imported.
async fn check_way_in(member: &MemberContext, stock: &StockHandle) -> anyhow::Result<()> {
    let etcd = stock.status().await?;
    let listed = stock.members().await?.members;
    blocking(member, move |settings| {
        space::check_way_in(settings, etcd.bytes_in_use)?;
        memory::check(memory::needed(settings, &etcd), etcd.bytes_in_use)?;
        let records = LiveDatabase::at(SwitchFiles::of(settings).database()).records();
        let records = records.context("cannot read etcd's database")?;
        job::check_records(&records.members, &listed)
    })
    .await
}

/// Fails unless this machine has room for a rehearsal beside the adapter. Only the rehearsal finds
/// out by how much etcd's database is larger than the data.
async fn check_rollback(member: &MemberContext) -> anyhow::Result<()> {
    let data = *member.adapter.data_size.borrow();
    let data = data.context("this member is not ready")?;
    blocking(member, move |settings| {
        space::check_rollback(settings, data.bytes, 0)?;
        memory::check(memory::for_rehearsal(data), 0)
    })
    .await
}

/// Fails while the v2 API is enabled. Its keys are not in etcd's database, so an import would drop
/// them.
pub fn check_v2(settings: &MemberSettings) -> anyhow::Result<()> {
    ensure!(
        settings
            .given
            .text("enable-v2")
            .is_none_or(|text| boolean(text) == Ok(false)),
        "the journal has no v2 API, and would drop its keys: move them and their clients to v3, and remove --enable-v2"
    );
    Ok(())
}

/// Fails unless a cluster of this release of etcd can come back after a switch.
async fn check_rollback_exists(
    etcd: EtcdMinorRelease,
    etcdutl: impl Future<Output = anyhow::Result<EtcdMinorRelease>>,
) -> anyhow::Result<()> {
    ensure!(
        etcd >= RELEASE_MIN,
        "there is no rollback to etcd {etcd}: upgrade {} to {RELEASE_MIN}",
        stock::PROGRAM
    );
    let etcdutl = etcdutl.await.context("a rollback would be impossible")?;
    ensure!(
        etcdutl == etcd,
        "a rollback would be impossible: etcdutl is of etcd {etcdutl}: install the one of {etcd}"
    );
    Ok(())
}

async fn etcdutl_release() -> anyhow::Result<EtcdMinorRelease> {
    let mut command = Command::new(steps::etcdutl()?);
    let output = timeout(
        VERSION_MAX,
        command
            .arg("version")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output(),
    )
    .await;
    let text = output
        .ok()
        .and_then(Result::ok)
        .and_then(|output| String::from_utf8(output.stdout).ok());
    let release =
        text.and_then(|text| EtcdMinorRelease::of(text.strip_prefix("etcdutl version: ")?));
    release.context("`etcdutl version` fails: install the etcdutl of stock etcd's release")
}

async fn etcd_is_healthy(
    stock: &StockHandle,
    settings: &MemberSettings,
) -> anyhow::Result<Healthy> {
    stock.health().await.context("etcd is not healthy")?;
    let list = stock.members().await?;
    let id = stock.status().await?.id;
    let mut addresses = BTreeMap::new();
    for member in &list.members {
        ensure!(
            !member.name.is_empty(),
            "member {:x} has not started",
            member.id
        );
        ensure!(!member.is_learner, "{} is a learner", member.name);
        let record = etcd_state::mvcc::Member {
            peer_urls: member.peer_urls.clone(),
            ..Default::default()
        };
        addresses.insert(
            member.id,
            record
                .address()
                .context("a member has no peer URL")?
                .to_owned(),
        );
    }
    // A member whose etcd is down may be guarded, and still need the old nodes for its verdict.
    let metrics = stock.page("/metrics").await?;
    let metrics = String::from_utf8_lossy(metrics.body());
    let is_active = |peer: u64| peer == id || is_connected(&metrics, id, peer);
    let absent = list.members.iter().filter(|member| !is_active(member.id));
    let absent: Vec<&str> = absent.map(|member| member.name.as_str()).collect();
    ensure!(
        absent.is_empty(),
        "the etcd of {} is not connected",
        absent.join(", ")
    );
    let own = addresses
        .get(&id)
        .context("this member is not listed")?
        .clone();
    let configured = &settings.address;
    ensure!(
        own == *configured,
        "etcd lists this member at {own}, not at {configured}: correct --initial-advertise-peer-urls, or run \
         `etcdctl member update` if the member has moved"
    );
    // Until the journal has a member list, the flag decides whether the node's connections need
    // TLS.
    let mut urls = list
        .members
        .iter()
        .filter(|member| member.id == id)
        .flat_map(|member| &member.peer_urls);
    ensure!(
        settings.peer_url.tls || urls.any(|url| !url.starts_with("https:")),
        "etcd lists this member with https: correct --initial-advertise-peer-urls"
    );
    let basis = format!("{:x} {addresses:x?}", list.cluster_id);
    let name =
        |it: &stock::StockMemberListEntry| Some((addresses.get(&it.id)?.clone(), it.name.clone()));
    Ok(Healthy {
        basis,
        names: list.members.iter().filter_map(name).collect(),
        addresses: addresses.into_values().collect(),
        own,
    })
}

/// Whether etcd's `metrics` show a connection from the member `local` to the member `remote`.
///
/// The gauge counts etcd's records of that peer. A member that has just joined has a second record,
/// which stays counted if it has sent a message before the first one could.
fn is_connected(metrics: &str, local: u64, remote: u64) -> bool {
    let series = format!("etcd_network_active_peers{{Local=\"{local:x}\",Remote=\"{remote:x}\"}} ");
    let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
    value.is_some_and(|value| value.parse().is_ok_and(|count: u32| count > 0))
}

/// Starts the provisional node with etcd's member list. The old node is deleted if it was formed
/// for another cluster or list, or with `anew`.
async fn form(member: &MemberContext, healthy: &Healthy, anew: bool) -> anyhow::Result<()> {
    let Healthy {
        basis: token,
        addresses: forms_with,
        own: address,
        ..
    } = healthy.clone();
    let plan = NodePlan {
        address,
        forms_with,
        token,
    };
    let files = SwitchFiles::of(&member.settings);
    if anew || files.provisional()?.as_ref() != Some(&plan) {
        member.node.stop().await;
        files
            .renew_node(&plan)
            .context("cannot renew the provisional node")?;
    }
    Ok(member.node.start(&plan)?)
}

/// After the rollback, the nodes are provisional and may be deleted. So they must hold no other
/// user's journal.
async fn check_journals(cluster: &Cluster, own: &str) -> anyhow::Result<()> {
    let journals = cluster.admin().list().await?;
    let is_ours = |name: &str| {
        name == own || name.starts_with(&format!("{own}.")) || name.starts_with(reader::NAME)
    };
    match journals
        .iter()
        .find(|journal| journal.parent.is_none() && !is_ours(&journal.name))
    {
        Some(other) => bail!(
            "the nodes also hold the journal `{}`: move or delete it first",
            other.name
        ),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_etcd_counts_twice_is_connected() {
        let metrics = r#"
etcd_network_active_peers{Local="a",Remote="b"} 0
etcd_network_active_peers{Local="a",Remote="c"} 1
etcd_network_active_peers{Local="a",Remote="d"} 2
"#;
        let connected = [0xb, 0xc, 0xd, 0xe].map(|remote| is_connected(metrics, 0xa, remote));
        assert_eq!(connected, [false, true, true, false]);
    }

    #[tokio::test]
    async fn an_etcd_before_3_5_has_no_rollback() {
        let check = |version| {
            let release = EtcdMinorRelease::of(version).unwrap();
            check_rollback_exists(release, async move { Ok(release) })
        };
        assert!(
            check("3.4.23")
                .await
                .unwrap_err()
                .to_string()
                .contains("upgrade etcd.stock to 3.5")
        );
        check("3.5.16").await.unwrap();
    }
}
