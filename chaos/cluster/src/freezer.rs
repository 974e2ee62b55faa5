//! With `FREEZE_SERVERS=1`, freezes one random server and its children for 0.8 s every ten seconds,
//! as a busy host does to a virtual machine. Tests must pass regardless.
//!
//! The freezer never thaws a process that a test has frozen. So each `SIGSTOP` and `SIGCONT` of a
//! test goes through this crate, which tells the freezer first.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rand::seq::IteratorRandom;

use crate::process::{Signal, sys};
use crate::procfs;

/// The length of a freeze. It is longer than a failover takes with production's timers.
const FREEZE: Duration = Duration::from_millis(800);
/// The time from the start of one freeze to the start of the next.
const EVERY: Duration = Duration::from_secs(10);

/// The freezer of this test process, if it is switched on.
static FREEZER: LazyLock<Option<Mutex<Freezer>>> = LazyLock::new(|| {
    std::env::var_os("FREEZE_SERVERS").filter(|value| value == "1")?;
    thread::spawn(run);
    Some(Mutex::default())
});

/// All fields hold pids.
#[derive(Debug, Default)]
struct Freezer {
    /// The running servers that may be frozen.
    servers: BTreeSet<u32>,
    /// The processes that a test has frozen.
    held: BTreeSet<u32>,
    /// The processes that the freezer has frozen.
    frozen: Vec<u32>,
}

impl Freezer {
    fn freeze_one(&mut self) {
        let is_free = |server: &u32| family(*server).iter().all(|pid| !self.held.contains(pid));
        let Some(server) = self
            .servers
            .iter()
            .copied()
            .filter(is_free)
            .choose(&mut rand::rng())
        else {
            return;
        };
        // The parent stops before its children are listed, so that it starts no further one.
        sys::signal_one(server, Signal::Stop);
        self.frozen = family(server);
        self.frozen
            .iter()
            .for_each(|pid| sys::signal_one(*pid, Signal::Stop));
    }

    fn thaw(&mut self) {
        // The children come first, because a supervisor kills a child that stays frozen.
        self.frozen
            .drain(..)
            .rev()
            .for_each(|pid| sys::signal_one(pid, Signal::Continue));
    }

    fn note(&mut self, pids: &[u32], signal: Signal) {
        match signal {
            Signal::Stop => {
                self.frozen.retain(|pid| !pids.contains(pid));
                self.held.extend(pids);
            }
            Signal::Continue => self.held.retain(|pid| !pids.contains(pid)),
            Signal::Terminate | Signal::HangUp | Signal::Kill => {}
        }
    }
}

fn with_freezer(change: impl FnOnce(&mut Freezer)) {
    if let Some(freezer) = &*FREEZER {
        change(&mut freezer.lock());
    }
}

fn run() {
    // The first freeze comes at a random time, because many tests are shorter than the interval.
    thread::sleep(EVERY.mul_f64(rand::random()));
    loop {
        with_freezer(Freezer::freeze_one);
        thread::sleep(FREEZE);
        with_freezer(Freezer::thaw);
        thread::sleep(EVERY - FREEZE);
    }
}

/// A process and its children.
fn family(pid: u32) -> Vec<u32> {
    [vec![pid], procfs::children(pid)].concat()
}

/// Lets the freezer choose this server.
pub(crate) fn admit(server: u32) {
    with_freezer(|freezer| _ = freezer.servers.insert(server));
}

/// Forgets a process that has ended, because another process may get its pid.
pub(crate) fn forget(pid: u32) {
    with_freezer(|freezer| {
        freezer.servers.remove(&pid);
        freezer.frozen.retain(|frozen| *frozen != pid);
    });
}

/// Announces a signal that a test is about to send to one process.
pub(crate) fn announce(pid: u32, signal: Signal) {
    with_freezer(|freezer| freezer.note(&[pid], signal));
}

/// Announces a signal that a test is about to send to a process and its children.
pub(crate) fn announce_to_family(pid: u32, signal: Signal) {
    with_freezer(|freezer| freezer.note(&family(pid), signal));
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::{Process, eventually};

    fn is_stopped(pid: u32) -> bool {
        std::fs::read_to_string(format!("/proc/{pid}/status"))
            .unwrap()
            .contains("State:\tT")
    }

    #[tokio::test]
    async fn the_freezer_thaws_only_what_no_test_has_frozen() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 600 & wait"]);
        let process = Process::spawn(command, &dir.path().join("log")).unwrap();
        let server = process.pid();
        let child = eventually("the server has a child", async || {
            procfs::children(server).pop()
        })
        .await
        .unwrap();
        let mut freezer = Freezer {
            servers: BTreeSet::from([server]),
            ..Freezer::default()
        };

        freezer.freeze_one();
        eventually("both are frozen", async || {
            is_stopped(server) && is_stopped(child)
        })
        .await
        .unwrap();
        freezer.note(&[child], Signal::Stop);
        freezer.thaw();
        assert!(!is_stopped(server) && is_stopped(child));

        freezer.freeze_one();
        assert!(
            freezer.frozen.is_empty(),
            "a test holds a process of this server"
        );
        freezer.note(&[child], Signal::Continue);
        freezer.freeze_one();
        assert_eq!(freezer.frozen, [server, child]);
    }
}
