//! Answers health checks and metrics requests, even while the adapter is still starting.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use etcd_replica::apply::ApplyStatus;
use etcd_replica::boot::progress::{BootProgress, BootStep};
use etcd_replica::env::DataDirectory;
use etcd_replica::failover::supervisor_stats;
use etcd_replica::linearizable::ReadConfirmationError;
use etcd_replica::metrics::AdapterMetrics;
use etcd_replica::partitions::{Partition, PartitionTableInForce, PartitionTableOrigin};
use journal_service::metrics::MetricsPage;
use journal_view::live::{LiveView, page_data};
use parking_lot::Mutex;
use proto::Trouble;
use tokio::time::{Instant, timeout};

use super::capacity::{self, CapacityPage};
use super::kinds::KindStatus;
use super::metrics;
use super::pages::{HttpPageSource, NamedHealthCheck};
use super::status::{AdapterReport, SystemStatus};
use super::usage::UsagePage;
use crate::api::SharedApiState;
use crate::auth::Credentials;
use etcd_state::command::{AlarmKind, Command};
use etcd_state::mvcc::{Member, MvccState};

/// How long before a certificate expires the operator is warned.
const CERTIFICATE_WARNING: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// Longest wait for the nodes during a request for this adapter's report. The command `status` waits
/// five seconds for that report.
const NODES_MAX: Duration = Duration::from_secs(3);

/// The answers to health checks and metrics requests.
#[derive(Default)]
pub struct HealthResponder {
    /// The names of this adapter and of its journal.
    pub name: String,
    pub journal: String,
    /// Asks the nodes for the status page. Unset if the journal is not on nodes.
    pub nodes: OnceLock<LiveView>,
    pub metrics: Arc<AdapterMetrics>,
    pub progress: Arc<BootProgress>,
    pub data_directory: Option<Arc<dyn DataDirectory>>,
    /// The directories to which this adapter writes.
    pub dirs: Vec<PathBuf>,
    /// The store, while it is handed out without a journal.
    pub offline: Mutex<Weak<SharedApiState>>,
    /// The adapter belongs to a member with a node.
    pub has_node: bool,
    /// Set once clients can be served.
    pub shared: OnceLock<Arc<SharedApiState>>,
    /// Held while the page `/adapter/usage` is computed.
    pub usage_turn: tokio::sync::Mutex<()>,
}

impl HealthResponder {
    /// The store that this adapter serves, or hands out without a journal.
    pub(super) fn store(&self) -> Option<Arc<SharedApiState>> {
        self.shared
            .get()
            .cloned()
            .or_else(|| self.offline.lock().upgrade())
    }

    /// Why a running adapter that has lost its journal cannot continue its cluster.
    fn refusal(&self, shared: &SharedApiState) -> Option<String> {
        match self.progress.step() {
            BootStep::Refused(why) if shared.replica.has_lost_journal() => Some(why),
            _ => None,
        }
    }

    /// The current troubles (conditions that need an operator), as far as this adapter knows them
    /// without asking the journal.
    pub fn troubles(&self) -> BTreeSet<Trouble> {
        let stats = supervisor_stats::stats();
        let certificates = self.metrics.certificates.all();
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let soon = (now + CERTIFICATE_WARNING).as_secs() as i64;
        let mut all = vec![
            (
                Trouble::CERTIFICATE_EXPIRES,
                certificates
                    .iter()
                    .any(|(_, certificate)| certificate.ends < soon),
            ),
            (
                Trouble::RELOAD_FAILED,
                certificates
                    .iter()
                    .any(|(_, certificate)| certificate.reload_failed),
            ),
            (
                Trouble::ENDS_AT_ONE_POSITION,
                stats.is_some_and(|stats| stats.at_one_place > 1),
            ),
            (Trouble::SUPERVISOR_HANGS, supervisor_stats::is_silent()),
        ];
        match self.shared.get() {
            None => all.push((self.progress.step().trouble(), true)),
            Some(shared) => {
                let ApplyStatus {
                    disagrees,
                    stopped_by_level,
                    ..
                } = *shared.replica.apply_status.lock();
                let has_alarm = |kind| shared.replica.view.has_alarm(kind);
                let is_full = has_alarm(AlarmKind::NoSpace)
                    || shared.replica.own_alarm().is_some()
                    || shared.replica.is_below_reserve();
                let in_force = shared.replica.partitions.in_force();
                let partitions = in_force
                    .as_deref()
                    .map_or(&[][..], PartitionTableInForce::all);
                let is_near = |bytes: u64, quota: Option<u64>| {
                    quota.is_some_and(|quota| bytes > quota / 10 * 8)
                };
                let is_near_quota = if in_force.is_some() {
                    partitions
                        .iter()
                        .any(|partition| is_near(partition.size().bytes, partition.quota))
                } else {
                    is_near(
                        shared.replica.view.logical_bytes(),
                        shared.config.limits.quota_bytes,
                    )
                };
                let is_invalid = in_force
                    .as_ref()
                    .is_some_and(|it| matches!(it.origin, PartitionTableOrigin::Invalid(_)));
                // `NO_STANDBY` is reported only while the journal answers. Without the journal no
                // standby adapter can be ready, so `NO_STANDBY` would only repeat `NO_JOURNAL`.
                let has_journal = shared.replica.has_leader();
                all.extend([
                    (Trouble::NO_JOURNAL, !has_journal),
                    (Trouble::WRONG_PORT, shared.has_misdirected_clients()),
                    (Trouble::CANNOT_CONTINUE, self.refusal(shared).is_some()),
                    (Trouble::STALE, shared.replica.is_behind()),
                    (Trouble::UPGRADE_NEEDED, stopped_by_level.is_some()),
                    (
                        Trouble::DISAGREES,
                        disagrees.is_some() || has_alarm(AlarmKind::Corrupt),
                    ),
                    (Trouble::NO_SPACE, is_full),
                    (Trouble::QUOTA, is_near_quota),
                    (
                        Trouble::PARTITION_FULL,
                        partitions.iter().any(Partition::is_full),
                    ),
                    (Trouble::PARTITION_TABLE, is_invalid),
                    (
                        Trouble::FAILED_OVER,
                        shared.replica.proposer.is_failed_over(),
                    ),
                    (
                        Trouble::TIER_USAGE,
                        !capacity::nearly_used(shared).is_empty(),
                    ),
                    (
                        Trouble::NO_STANDBY,
                        has_journal && stats.is_some_and(|stats| stats.standby_adapters == 0),
                    ),
                ]);
                all.extend(shared.missing_vote().map(|missing| (missing.trouble, true)));
            }
        }
        all.into_iter()
            .filter_map(|(trouble, is_there)| is_there.then_some(trouble))
            .collect()
    }
}

#[async_trait]
impl HttpPageSource for HealthResponder {
    async fn check(&self, check: NamedHealthCheck) -> Result<(), String> {
        let Some(shared) = self.shared.get() else {
            // While the adapter is starting, the checks listed below pass, and all others fail.
            return match check {
                NamedHealthCheck::Applying
                | NamedHealthCheck::NoSpaceAlarm
                | NamedHealthCheck::CorruptAlarm
                | NamedHealthCheck::NonLearner => Ok(()),
                NamedHealthCheck::SerializableRead | NamedHealthCheck::Level => Ok(()),
                NamedHealthCheck::Vote if !self.has_node => Ok(()),
                _ => {
                    let step = self.progress.step();
                    Err(format!("{}: {step}", step.trouble()))
                }
            };
        };
        let apply_status = *shared.replica.apply_status.lock();
        match check {
            NamedHealthCheck::Applying => match shared.replica.stuck_for() {
                Some(stuck_for) => Err(format!(
                    "{}: nothing was applied for {} s",
                    Trouble::STALE,
                    stuck_for.as_secs()
                )),
                None => Ok(()),
            },
            // A differing state hash fails this check only if this adapter is `doubtful`, which
            // means that no majority of the adapters shares its hash. Otherwise one corrupt adapter
            // would make all adapters fail the check.
            NamedHealthCheck::DataCorruption => {
                match apply_status.disagrees.filter(|_| apply_status.doubtful) {
                    Some(position) => Err(format!(
                        "{}: another adapter has another state at {position}",
                        Trouble::DISAGREES
                    )),
                    None => {
                        if shared.replica.view.has_alarm(AlarmKind::Corrupt) {
                            Err(format!("{}: alarm activated: CORRUPT", Trouble::DISAGREES))
                        } else {
                            Ok(())
                        }
                    }
                }
            }
            NamedHealthCheck::SerializableRead => match shared.replica.view.broken() {
                Some(why) => Err(format!(
                    "{}: the store cannot be read: {why}",
                    Trouble::RESTARTS
                )),
                None => Ok(()),
            },
            NamedHealthCheck::Level => match apply_status.stopped_by_level {
                Some(level) => Err(format!(
                    "{}: an entry needs level {level}",
                    Trouble::UPGRADE_NEEDED
                )),
                None => Ok(()),
            },
            NamedHealthCheck::LinearizableRead => {
                if let Some(why) = self.refusal(shared) {
                    return Err(format!("{}: {why}", Trouble::CANNOT_CONTINUE));
                }
                // The next machine must not be restarted before this one has been.
                if supervisor_stats::stats().is_some_and(|stats| stats.is_stopping) {
                    return Err(format!(
                        "{}: this adapter is about to stop or to be restarted",
                        Trouble::STOPPING
                    ));
                }
                let began = Instant::now();
                let (trouble, why) =
                    match timeout(Duration::from_secs(2), shared.replica.reads.confirm()).await {
                        Ok(Ok(()))
                            if supervisor_stats::stats()
                                .is_some_and(|stats| stats.is_forwarding) =>
                        {
                            (
                                Trouble::STARTING,
                                "this adapter does not accept its clients yet",
                            )
                        }
                        Ok(Ok(())) => return Ok(()),
                        Ok(Err(ReadConfirmationError::FailedOver)) => {
                            (Trouble::FAILED_OVER, "another adapter serves the clients")
                        }
                        Ok(Err(ReadConfirmationError::Stopped)) => {
                            (Trouble::STOPPING, "this adapter is stopping")
                        }
                        Ok(Err(ReadConfirmationError::TooMany)) => {
                            (Trouble::NO_JOURNAL, "too many reads wait for the journal")
                        }
                        Ok(Err(ReadConfirmationError::Timeout)) | Err(_) => {
                            if shared
                                .replica
                                .reads
                                .last_answer()
                                .is_some_and(|answer| answer.at > began)
                            {
                                (
                                    Trouble::STALE,
                                    "entries that the journal has are not applied yet",
                                )
                            } else {
                                (Trouble::NO_JOURNAL, "the journal does not answer")
                            }
                        }
                    };
                Err(format!("{trouble}: {why}"))
            }
            // etcd's message, word for word.
            NamedHealthCheck::NonLearner => {
                if shared.replica.is_learner() {
                    Err("not supported for learner".into())
                } else {
                    Ok(())
                }
            }
            NamedHealthCheck::Vote => shared
                .missing_vote()
                .map_or(Ok(()), |missing| Err(missing.to_string())),
            NamedHealthCheck::Leader => {
                if shared.replica.has_leader() {
                    Ok(())
                } else {
                    Err("no leader".into())
                }
            }
            NamedHealthCheck::NoSpaceAlarm => {
                if shared.replica.view.has_alarm(AlarmKind::NoSpace)
                    || shared.replica.own_alarm().is_some()
                {
                    Err("NOSPACE".into())
                } else {
                    Ok(())
                }
            }
            NamedHealthCheck::CorruptAlarm => {
                if shared.replica.view.has_alarm(AlarmKind::Corrupt) {
                    Err("CORRUPT".into())
                } else {
                    Ok(())
                }
            }
        }
    }

    async fn hash(&self, client: &Credentials) -> Result<String, String> {
        let shared = self.store().ok_or("this adapter does not serve yet")?;
        shared
            .check_root_locally(client)
            .await
            .map_err(needs_root)?;
        let ApplyStatus {
            applied,
            hash,
            flushed,
            disagrees,
            ..
        } = *shared.replica.apply_status.lock();
        let page = serde_json::json!({
            "name": shared.config.name,
            "member": format!("{:x}", shared.replica.member_id.get().copied().unwrap_or_default()),
            "applied": applied.0,
            "flushed": flushed.0,
            "revision": shared.replica.view.revision(),
            "hash": format!("{hash:032x}"),
            "disagrees_at": disagrees.map(|position| position.0),
        });
        Ok(page.to_string())
    }

    async fn usage(
        &self,
        client: &Credentials,
        prefix: &str,
        with_rates: bool,
    ) -> Result<String, String> {
        let shared = self.shared.get().ok_or("this adapter does not serve yet")?;
        check_root(shared, client).await?;
        let page = UsagePage::of(shared, &self.usage_turn, prefix, with_rates).await?;
        // Check again, because the page may name keys that were written after the client lost its
        // permission, or after authentication was enabled. The check must wait until all that the
        // walk has seen is published.
        shared.replica.view.published(|_| ()).await;
        check_root(shared, client).await?;
        serde_json::to_string(&page).map_err(|error| error.to_string())
    }

    async fn capacity(&self, client: &Credentials) -> Result<String, String> {
        let shared = self.shared.get().ok_or("this adapter does not serve yet")?;
        // The page names all tenants, and shows what each of them does.
        check_root(shared, client).await?;
        let page = CapacityPage::of(shared)
            .map_err(|error| format!("cannot measure the store's file system: {error}"))?;
        serde_json::to_string(&page).map_err(|error| error.to_string())
    }

    async fn report(&self, client: &Credentials) -> Result<String, String> {
        let shared = self.store().ok_or("this adapter does not serve yet")?;
        // The page names the partitions of all tenants.
        shared
            .check_root_locally(client)
            .await
            .map_err(needs_root)?;
        let mut report = AdapterReport::of(self);
        if report.lacks_journal()
            && let Some(nodes) = self.nodes.get()
            && let Ok(answers) = timeout(NODES_MAX, nodes.answers()).await
        {
            report.note_failed_calls(&answers);
        }
        serde_json::to_string(&report).map_err(|error| error.to_string())
    }

    async fn system(&self) -> Result<String, String> {
        let nodes = self
            .nodes
            .get()
            .ok_or("this adapter has no journal nodes")?;
        page_data(nodes.answers().await, |answers| {
            let mut report = AdapterReport::of(self);
            report.note_failed_calls(&answers);
            let main =
                SystemStatus::of(&self.journal, answers.clone(), &[report], &BTreeMap::new());
            let of_kind = |&kind| {
                let name = format!("{}-{kind}", self.journal);
                KindStatus::new(kind, SystemStatus::of_nodes(&name, answers.clone()))
            };
            let kinds = main.split_off.iter().map(of_kind).collect();
            main.with_kinds(kinds)
        })
    }

    async fn raise_level(&self, client: &Credentials, level: u32) -> Result<u32, String> {
        let shared = self.shared.get().ok_or("this adapter does not serve yet")?;
        check_root(shared, client).await?;
        // Apply decides, so the level cannot pass a member that has just stopped or gone back.
        let reply = shared
            .propose_as(client, Command::RaiseLevel { level })
            .await;
        let reply =
            reply.map_err(|status| format!("the rise is not confirmed: {}", status.message()))?;
        reply
            .result
            .map_err(|refusal| format!("the rise is refused: {refusal:?}"))?;
        shared
            .replica
            .view
            .with_state(|state| level_reached(state, level))
    }

    fn metrics(&self, page: &mut MetricsPage, with_users: bool) {
        metrics::write(page, self, with_users);
    }
}

/// The level in force if it is at least `level`. Otherwise names the members that hold it back.
fn level_reached(state: &MvccState, level: u32) -> Result<u32, String> {
    if state.level() >= level {
        return Ok(state.level());
    }
    let obstacle = |member: &Member| match state.level_of(member) {
        None => Some(format!(
            "\n{} ({:x}) is down: start it, or remove the member",
            member.name, member.id
        )),
        Some(supported) => (supported < level)
            .then(|| format!("\n{} supports only level {supported}", member.name)),
    };
    Err(format!(
        "the level stays at {}{}",
        state.level(),
        state.members().filter_map(obstacle).collect::<String>()
    ))
}

async fn check_root(shared: &SharedApiState, client: &Credentials) -> Result<(), String> {
    shared.check_root(client).await.map_err(needs_root)
}

fn needs_root(status: tonic::Status) -> String {
    format!(
        "this page needs a user with the role root: {}",
        status.message()
    )
}
