//! A journal for tests of client operations. This node is its only member, and its disk is in
//! memory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use bytes::Bytes;
use journal_log::LogOptions;
use journal_log::disk::fault::FaultDisk;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{
    ClientEntry, GroupLimits, GroupOpenControl, Leadership, NODE_INFLIGHT_BYTES, NodeAdmission,
    RaftGroup, ScrubPace, SharedGroupResources, repair,
};
use crate::identity::NodeIdentity;
use crate::process::disk::history::RetainedHistoryFiles;
use crate::process::env::{BlockingMode, NodeEnv, WallClock};
use crate::process::fatal::FatalCause;
use crate::process::health::HealthRegistry;
use crate::raft::{RaftTiming, fake_peer};
use crate::refusal::Refusal;
use crate::state::{GroupMember, GroupState, JournalGroupState};

/// Whether the node has heard the clocks of a majority.
pub enum MajorityClockStatus {
    Heard,
    NotHeard,
}

/// Admits every entry, as if disk space were unlimited.
struct AdmitAll(MajorityClockStatus);

impl NodeAdmission for AdmitAll {
    fn may_lead(&self, _: u64) -> bool {
        true
    }

    fn time_ms(&self, clock: &WallClock) -> Option<u64> {
        match self.0 {
            MajorityClockStatus::Heard => Some(clock.now_ms()),
            MajorityClockStatus::NotHeard => None,
        }
    }

    fn admit(&self, _: bool, _: usize) -> Result<(), Refusal> {
        Ok(())
    }

    fn admit_urgent(&self, _: usize) -> Result<(), Refusal> {
        Ok(())
    }

    fn admit_piece(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

/// Returns the resources that a node's groups share, and a voter list that contains only this node.
/// `failed` receives the failures that only a new process can recover from.
pub fn shared(
    failed: mpsc::Sender<FatalCause>,
) -> (Arc<SharedGroupResources>, BTreeMap<u64, GroupMember>) {
    let env = NodeEnv {
        blocking_mode: BlockingMode::Tasks,
        ..NodeEnv::production(FaultDisk::new(1).mount())
    };
    let identity = NodeIdentity::open(env.clone(), Path::new("/node")).unwrap();
    let member = GroupMember::standalone("n1", "n1:1");
    let voters = BTreeMap::from([(identity.node_id().0, member)]);
    let history = RetainedHistoryFiles::new(&env, Path::new("/node"), 1, Duration::ZERO);
    let shared = Arc::new(SharedGroupResources {
        env,
        identity,
        options: LogOptions {
            preallocate: false,
            ..LogOptions::default()
        },
        timing: RaftTiming {
            heartbeat_ms: 200,
            election_ms_min: 500,
            election_ms_max: 1000,
        },
        peers: Arc::new(fake_peer::peers()),
        admission: Arc::new(AdmitAll(MajorityClockStatus::Heard)),
        limits: GroupLimits::default(),
        inflight: Arc::new(Semaphore::new(NODE_INFLIGHT_BYTES)),
        append_latencies: Default::default(),
        tasks: TaskTracker::new(),
        stop: CancellationToken::new(),
        failed,
        health: HealthRegistry::default(),
        repairs: Arc::default(),
        history,
        scrub: ScrubPace::new(0, Duration::ZERO),
        recheck_groups: Notify::new(),
        level: AtomicU32::new(1),
    });
    (shared, voters)
}

/// Opens the journal, and waits until this node leads it.
pub async fn open() -> (Arc<SharedGroupResources>, Arc<RaftGroup>) {
    open_with(MajorityClockStatus::Heard).await
}

pub async fn open_with(clocks: MajorityClockStatus) -> (Arc<SharedGroupResources>, Arc<RaftGroup>) {
    let (mut shared, voters) = shared(mpsc::channel(1).0);
    Arc::get_mut(&mut shared).unwrap().admission = Arc::new(AdmitAll(clocks));
    let on_wait: repair::WaitReasonCallback = Arc::new(|_| ());
    let opening = GroupOpenControl {
        give_up: &shared.stop,
        on_wait: &on_wait,
    };
    let options = shared.options.clone();
    let genesis = GroupState::Journal(JournalGroupState::default());
    let opened = RaftGroup::open(
        shared.clone(),
        1,
        options,
        genesis,
        voters,
        mpsc::channel(1).0,
        opening,
    );
    let group = opened.await.unwrap();
    group
        .watch_leadership()
        .wait_for(|now| matches!(now, Leadership::Leading { .. }))
        .await
        .unwrap();
    (shared, group)
}

/// Appends an entry, and waits until it is committed.
pub async fn append(group: &Arc<RaftGroup>, payload: Bytes) {
    let mut stream = group.append(Arc::default()).unwrap();
    stream
        .offer(vec![ClientEntry {
            crc: crc32fast::hash(&payload),
            payload,
            urgent: false,
            stamp: None,
        }])
        .await;
    while stream.take_outcomes().is_empty() {
        stream.changed().await;
    }
}
