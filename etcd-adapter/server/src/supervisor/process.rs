//! The supervisor's handle on its child, the adapter process. The supervisor starts the child, and
//! exchanges orders and reports with it over a Unix socket (the link). If the supervisor dies, the
//! kernel kills the child.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, memfd_create};
use tokio::process::{Child as Process, Command};

use super::link::{self, ReportToSupervisor, SupervisorLink, SupervisorOrder};
use crate::config::{Config, program};
use crate::front::listen::ClientListener;
use crate::front::passed;

/// The first argument that makes the program run as an adapter process instead of a supervisor. The
/// argument must be the same in all releases, because a supervisor may start a program that was
/// upgraded meanwhile.
pub const CHILD: &str = "child";

/// The program, arguments and configuration with which each adapter process is started.
pub struct LaunchCommand {
    /// A path, not an open file, so that a restart runs a program that was upgraded meanwhile.
    program: PathBuf,
    args: Vec<OsString>,
    /// An in-memory copy of the configuration file, which adapter processes read instead of the
    /// file on disk. So edits on disk take effect only when a signal asks for a planned restart,
    /// which renews the copy.
    file: Option<File>,
    /// Set for the adapter of a member.
    member: Option<MemberLaunch>,
}

/// How a member starts its adapter processes.
pub struct MemberLaunch {
    pub command: Box<dyn Fn() -> Command + Send + Sync>,
    /// The queues of connections to the member's other children. They are passed before the
    /// listeners.
    pub queues: Vec<OwnedFd>,
    /// A child that becomes the first adapter process, with the other end of its standard input. It
    /// waits there for the queues and the listeners.
    pub running: Option<(Process, UnixStream)>,
}

impl LaunchCommand {
    /// Reuses the arguments that this process was started with. `config` is the configuration that
    /// they produced.
    pub fn again(command_line: Vec<OsString>, config: &Config) -> io::Result<LaunchCommand> {
        let mut args = command_line.into_iter();
        let program = program(args.next().unwrap_or_default().as_ref())?;
        let mut launch = LaunchCommand {
            program,
            args: args.collect(),
            file: None,
            member: None,
        };
        launch.keep(config.file.as_deref())?;
        Ok(launch)
    }

    pub fn of_member(member: MemberLaunch) -> LaunchCommand {
        LaunchCommand {
            program: PathBuf::new(),
            args: Vec::new(),
            file: None,
            member: Some(member),
        }
    }

    /// The command line, with the program first.
    pub fn command_line(&self) -> impl Iterator<Item = OsString> {
        std::iter::once(self.program.clone().into()).chain(self.args.iter().cloned())
    }

    /// Keeps the text of the configuration file for the next adapter processes.
    pub fn keep(&mut self, text: Option<&str>) -> io::Result<()> {
        self.file = None;
        if let Some(text) = text {
            // The file has no close-on-exec flag, because the adapter process inherits it.
            let mut file = File::from(memfd_create("configuration", MemfdFlags::empty())?);
            file.write_all(text.as_bytes())?;
            self.file = Some(file);
        }
        Ok(())
    }

    /// Passes the sockets that an adapter process begins with.
    fn give(&self, ours: &UnixStream, listeners: &[Arc<ClientListener>]) -> io::Result<()> {
        for queue in self.member.iter().flat_map(|member| &member.queues) {
            passed::send(ours, queue, 0)?;
        }
        link::give(ours, listeners)
    }

    fn spawn(&self, theirs: UnixStream) -> io::Result<Process> {
        let mut command = match &self.member {
            Some(member) => (member.command)(),
            None => Command::new(&self.program),
        };
        command
            .arg(CHILD)
            .args(&self.args)
            .stdin(OwnedFd::from(theirs))
            .kill_on_drop(true);
        if let Some(file) = &self.file {
            command.arg(format!("--config-file=/proc/self/fd/{}", file.as_raw_fd()));
        }
        command.spawn()
    }
}

pub struct AdapterChildProcess {
    process: Process,
    pub link: SupervisorLink<ReportToSupervisor>,
    /// The processor time of all its threads at the last call of `has_run`, in clock ticks.
    ticks: u64,
}

impl AdapterChildProcess {
    /// Must be called by a thread that lives as long as the supervisor, because the kernel kills
    /// the adapter process when the thread that started it ends.
    pub fn start(
        launch: &mut LaunchCommand,
        listeners: &[Arc<ClientListener>],
    ) -> io::Result<AdapterChildProcess> {
        let running = launch.member.as_mut().and_then(|it| it.running.take());
        let (process, ours) = match running {
            Some((process, ours)) => {
                launch.give(&ours, listeners)?;
                (process, ours)
            }
            None => {
                let (ours, theirs) = UnixStream::pair()?;
                launch.give(&ours, listeners)?;
                (launch.spawn(theirs)?, ours)
            }
        };
        Ok(AdapterChildProcess {
            process,
            link: SupervisorLink::new(ours)?,
            ticks: 0,
        })
    }

    pub fn send(&mut self, order: SupervisorOrder) {
        if let Err(error) = self.link.send(&order) {
            // Logging is enough, because the task that waits for this process's reports will notice
            // that the process has ended or is silent.
            tracing::debug!(?order, "the adapter process cannot receive this: {error}");
        }
    }

    /// Whether the process has used a processor since the last call, or waits for one. Such a
    /// process is busy or starved, and not frozen. Also true if the kernel does not tell.
    pub fn has_run(&mut self) -> bool {
        let read = |dir: PathBuf| activity(&std::fs::read_to_string(dir.join("stat")).ok()?);
        let Some(dir) = self
            .process
            .id()
            .map(|id| PathBuf::from(format!("/proc/{id}")))
        else {
            return true;
        };
        let Some(((_, ticks), threads)) = read(dir.clone()).zip(dir.join("task").read_dir().ok())
        else {
            return true;
        };
        let waits = threads
            .flatten()
            .filter_map(|thread| read(thread.path()))
            .any(|(is_runnable, _)| is_runnable);
        std::mem::replace(&mut self.ticks, ticks) != ticks || waits
    }

    pub async fn ended(&mut self) -> io::Result<ExitStatus> {
        self.process.wait().await
    }

    /// Kills the process, whatever it is doing.
    pub fn kill(&mut self) {
        // An error means that the process has ended by itself.
        let _ = self.process.start_kill();
    }
}

/// Reads from the file `stat` of a thread or a process whether that thread is runnable, and its
/// time in user and kernel mode.
fn activity(stat: &str) -> Option<(bool, u64)> {
    // The name of the process, in parentheses, may contain any character.
    let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = |field: usize| fields.get(field)?.parse::<u64>().ok();
    Some((*fields.first()? == "R", ticks(11)? + ticks(12)?))
}

#[cfg(test)]
mod tests {
    use local_cluster::eventually;
    use rustix::process::{Pid, Signal, kill_process};

    use super::*;

    #[tokio::test]
    async fn a_busy_process_has_run_and_a_stopped_one_has_not() {
        let command = Box::new(|| {
            let mut command = Command::new("sh");
            command.args(["-c", "while :; do :; done"]);
            command
        });
        let mut launch = LaunchCommand::of_member(MemberLaunch {
            command,
            queues: Vec::new(),
            running: None,
        });
        let mut child = AdapterChildProcess::start(&mut launch, &[]).unwrap();
        eventually("the busy process has run", async || {
            child.has_run() && child.ticks > 0
        })
        .await
        .unwrap();
        let id = Pid::from_raw(child.process.id().unwrap().try_into().unwrap()).unwrap();
        kill_process(id, Signal::STOP).unwrap();
        eventually("the stopped process has not run", async || !child.has_run())
            .await
            .unwrap();
    }

    #[test]
    fn a_starved_process_is_runnable() {
        assert_eq!(
            activity("7 (a) b) R 1 7 7 0 -1 4194304 90 0 0 0 30 12 0 0 20 0 9"),
            Some((true, 42))
        );
    }
}
