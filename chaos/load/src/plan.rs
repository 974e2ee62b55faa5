//! The parameters of a load.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use super::profile::Profile;

/// The parameters of one load against one set of servers.
#[derive(Debug, Clone)]
pub struct LoadPlan {
    pub endpoints: Vec<String>,
    pub profile: Profile,
    pub clients: usize,
    pub connections: usize,
    /// Operations per second. `None`: each client sends the next operation after the answer.
    pub rate: Option<u64>,
    pub watchers: usize,
    pub keys: u64,
    pub value_bytes: usize,
    pub warm_up: Duration,
    pub length: Duration,
    pub seed: u64,
    pub server_pids: Vec<u32>,
    /// Setting this flag ends the run early.
    pub stop: Option<Arc<AtomicBool>>,
}
