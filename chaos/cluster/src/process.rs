//! Child processes. Each runs in its own process group, is killed when its parent dies, and is
//! never left as a zombie. If a child starts further processes, they belong to the child's group
//! and are killed with the child.
//!
//! `PR_SET_PDEATHSIG` makes the kernel kill a child when its parent dies. But the parent in this
//! sense is the *thread* that created the child, and threads of an async runtime may exit at any
//! time. So all children are created by one thread that lives as long as this process. The
//! exception is a test's thread with mounts of its own, which only its own children inherit.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{freezer, power};

/// The signals that tests send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    Terminate,
    HangUp,
    Kill,
    Stop,
    Continue,
}

impl Signal {
    /// Sends this signal to one process, such as a supervisor without its children. The process may
    /// have ended.
    pub fn send_to(self, pid: u32) {
        freezer::announce(pid, self);
        sys::signal_one(pid, self);
    }
}

/// A running child process, which is killed on drop.
#[derive(Debug)]
pub struct Process {
    child: Child,
}

impl Process {
    /// Starts `command`, and appends its output to the file `log`.
    pub fn spawn(mut command: Command, log: &Path) -> io::Result<Process> {
        let log = File::options().create(true).append(true).open(log)?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = if power::has_own_mounts() {
            sys::spawn_tied(&mut command)?
        } else {
            spawner::spawn(command)?
        };
        Ok(Process { child })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// `Terminate` and `HangUp` reach only this process. The other signals reach its whole group.
    pub fn signal(&self, signal: Signal) {
        match signal {
            Signal::Terminate | Signal::HangUp => sys::signal_one(self.pid(), signal),
            Signal::Kill | Signal::Stop | Signal::Continue => {
                freezer::announce_to_family(self.pid(), signal);
                sys::signal_group(self.pid(), signal);
            }
        }
    }

    /// The exit status, if the process has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child
            .try_wait()
            .ok()
            .flatten()
            .inspect(|_| freezer::forget(self.pid()))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.ended().is_none() {
            // SIGKILL works on a stopped process too.
            self.signal(Signal::Kill);
            freezer::forget(self.pid());
            let _ = self.child.wait();
        }
    }
}

/// Holds the current process of a node or an adapter. Each start puts a new process into the slot.
/// Any task may use the slot at any time.
#[derive(Debug, Default)]
pub(super) struct ProcessSlot(Mutex<Option<Process>>);

impl ProcessSlot {
    /// Starts `command`. Fails if the previous process still runs. Error messages refer to the
    /// process as `name`.
    pub fn start(&self, name: &str, command: Command, log: &Path) -> anyhow::Result<()> {
        let mut process = self.0.lock();
        if let Some(running) = process.as_mut() {
            ensure!(running.ended().is_some(), "{name} is running already");
        }
        let program = Path::new(command.get_program()).to_owned();
        let started = Process::spawn(command, log);
        *process = Some(started.with_context(|| format!("cannot start {}", program.display()))?);
        Ok(())
    }

    /// Lets `FREEZE_SERVERS` freeze the current process.
    pub fn allow_freezes(&self) {
        if let Some(process) = self.0.lock().as_mut()
            && process.ended().is_none()
        {
            freezer::admit(process.pid());
        }
    }

    pub fn pid(&self) -> Option<u32> {
        self.0.lock().as_ref().map(Process::pid)
    }

    pub fn runs(&self) -> bool {
        self.0
            .lock()
            .as_mut()
            .is_some_and(|process| process.ended().is_none())
    }

    pub fn end(&self) -> Option<ExitStatus> {
        self.0.lock().as_mut().and_then(Process::ended)
    }

    pub async fn wait_end(&self, max_wait: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + max_wait;
        loop {
            let end = self.end();
            if end.is_some() || self.pid().is_none() || Instant::now() >= deadline {
                return end;
            }
            sleep(Duration::from_millis(5)).await;
        }
    }

    pub fn kill9(&self) {
        // Dropping the `Process` kills the child and waits for its exit, so its ports are free
        // afterwards.
        *self.0.lock() = None;
    }

    pub fn send(&self, signal: Signal) {
        if let Some(process) = self.0.lock().as_mut()
            && process.ended().is_none()
        {
            process.signal(signal);
        }
    }
}

/// Finds the program `name` beside the running program. A test finds it in the directory of its
/// profile, such as `target/debug`.
pub fn sibling_program(name: &str) -> anyhow::Result<PathBuf> {
    let this = std::env::current_exe().context("cannot find the path of this program")?;
    let profile_dir = profile_dir_of_test(&this);
    if let Some(profile_dir) = profile_dir
        && std::env::var_os("PROGRAMS_ARE_BUILT").is_none()
    {
        static BUILT: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
        anyhow::ensure!(
            *BUILT.get_or_init(|| build_programs(profile_dir)),
            "`cargo build --workspace --bins` failed"
        );
    }
    let program = match profile_dir {
        Some(dir) => dir.join(name),
        None => this.with_file_name(name),
    };
    anyhow::ensure!(
        program.is_file(),
        "there is no {}: build it first (cargo build --workspace --bins)",
        program.display()
    );
    Ok(program)
}

/// Cargo puts a test into `PROFILE/build/CRATE/HASH/out`. `None` for any other program.
fn profile_dir_of_test(program: &Path) -> Option<&Path> {
    let out = program.parent().filter(|dir| dir.ends_with("out"))?;
    let build = out
        .ancestors()
        .nth(3)
        .filter(|dir| dir.ends_with("build"))?;
    build.parent()
}

/// Builds the programs for a test, because `cargo test -p CRATE` builds only that crate's own. The
/// test would find no other program, or an old one. Returns false if the build has failed.
fn build_programs(profile_dir: &Path) -> bool {
    // Without this variable, the test was not started by cargo.
    let Some(cargo) = std::env::var_os("CARGO") else {
        return true;
    };
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--workspace", "--bins", "--target-dir"]);
    command.args(profile_dir.parent());
    // Each profile has a directory of its name, except for the default one.
    if !profile_dir.ends_with("debug") {
        command.arg("--profile").args(profile_dir.file_name());
    }
    // Cargo has set these for the test. Some build scripts read them, and would run again.
    for prefix in ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"] {
        remove_variables(&mut command, prefix);
    }
    command.status().is_ok_and(|status| status.success())
}

/// Keeps `command` from inheriting the environment variables whose names begin with `prefix`.
pub(super) fn remove_variables(command: &mut Command, prefix: &str) {
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with(prefix))
    {
        command.env_remove(name);
    }
}

/// The end of a log, for error messages.
pub(super) fn log_end(log: &Path) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    let last = lines[lines.len().saturating_sub(8)..].join("\n    ");
    format!("the end of {}:\n    {last}", log.display())
}

mod spawner {
    use super::*;

    type Request = (Command, mpsc::SyncSender<io::Result<Child>>);

    pub fn spawn(command: Command) -> io::Result<Child> {
        static REQUESTS: OnceLock<mpsc::SyncSender<Request>> = OnceLock::new();
        let requests = REQUESTS.get_or_init(|| {
            let (requests, inbox) = mpsc::sync_channel::<Request>(16);
            std::thread::Builder::new()
                .name("spawner".into())
                .spawn(move || {
                    for (mut command, answer) in inbox {
                        // The caller waits for the answer, so this cannot fail.
                        let _ = answer.send(super::sys::spawn_tied(&mut command));
                    }
                })
                .expect("cannot create the thread that starts processes");
            requests
        });
        let (answer, child) = mpsc::sync_channel(1);
        requests
            .send((command, answer))
            .expect("the spawner thread lives as long as this process");
        child
            .recv()
            .expect("the spawner thread answers every request")
    }
}

/// System calls that the standard library does not offer.
#[allow(unsafe_code)]
pub(crate) mod sys {
    use super::*;
    use rustix::process::{Pid, Signal as OsSignal, kill_process, kill_process_group};
    use std::os::unix::process::CommandExt;

    pub fn spawn_tied(command: &mut Command) -> io::Result<Child> {
        // The child gets its own process group, so that Ctrl-C at the terminal reaches only the
        // parent, which then stops its children cleanly.
        command.process_group(0);
        let parent = std::process::id();
        // SAFETY: only async-signal-safe calls are allowed between fork and exec. prctl, getppid
        // and creating an error from errno are all async-signal-safe.
        unsafe {
            command.pre_exec(move || {
                if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                    return Err(io::Error::last_os_error());
                }
                // If the parent died before prctl took effect, the kernel will never send the
                // signal. The child has another parent in that case, and must not start.
                if libc::getppid() as u32 != parent {
                    return Err(io::Error::from_raw_os_error(libc::ESRCH));
                }
                Ok(())
            });
        }
        command.spawn()
    }

    pub fn signal_one(pid: u32, signal: Signal) {
        send(kill_process, pid, signal);
    }

    pub fn signal_group(leader: u32, signal: Signal) {
        send(kill_process_group, leader, signal);
    }

    fn send(kill: fn(Pid, OsSignal) -> rustix::io::Result<()>, pid: u32, signal: Signal) {
        let signal = match signal {
            Signal::Terminate => OsSignal::TERM,
            Signal::HangUp => OsSignal::HUP,
            Signal::Kill => OsSignal::KILL,
            Signal::Stop => OsSignal::STOP,
            Signal::Continue => OsSignal::CONT,
        };
        if let Some(pid) = Pid::from_raw(pid as i32) {
            // The process may have ended already.
            let _ = kill(pid, signal);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper(dir: &tempfile::TempDir) -> Process {
        let mut command = Command::new("sleep");
        command.arg("600");
        Process::spawn(command, &dir.path().join("log")).unwrap()
    }

    #[tokio::test]
    async fn a_killed_process_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = sleeper(&dir);
        assert!(process.ended().is_none());
        process.signal(Signal::Kill);
        let status = crate::eventually("the process has ended", async || process.ended())
            .await
            .unwrap();
        assert!(!status.success());
    }

    #[test]
    fn a_process_outlives_the_thread_that_started_it() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = std::thread::scope(|scope| scope.spawn(|| sleeper(&dir)).join().unwrap());
        std::thread::sleep(std::time::Duration::from_millis(100));
        assert!(process.ended().is_none());
    }

    #[test]
    fn dropping_a_stopped_process_ends_it() {
        let dir = tempfile::tempdir().unwrap();
        let process = sleeper(&dir);
        let pid = process.pid();
        process.signal(Signal::Stop);
        drop(process);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }
}
