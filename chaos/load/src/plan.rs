//! The parameters of a load.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::profile::Profile;

/// The commit time of each put in a load with watchers. The map's key is the put's stamp: the send
/// time that the client wrote into the value. A task that reads the journal during the load fills
/// this map.
pub type Commits = Arc<Mutex<HashMap<u64, Instant>>>;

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
    /// The commit times of watched puts, if a task records them. With them, the report includes the
    /// delay from a put's commit to its event.
    pub commits: Option<Commits>,
    /// Setting this flag ends the run early.
    pub stop: Option<Arc<AtomicBool>>,
}
