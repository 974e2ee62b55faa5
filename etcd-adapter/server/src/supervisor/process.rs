//! The supervisor's handle on its child, the adapter process. The supervisor starts the child, and exchanges orders and
//! reports with it over a Unix socket (the link). If the supervisor dies, the kernel kills the child.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;

use etcd_replica::config::{Config, program};
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::process::{Child as Process, Command};

use super::link::{self, Link, Order, Report};
use crate::front::listen::ClientListener;
use crate::front::passed;

/// The first argument that makes the program run as an adapter process instead of a supervisor. The argument must be
/// the same in all releases, because a supervisor may start a program that was upgraded meanwhile.
pub const CHILD: &str = "child";

/// The program, arguments and configuration with which each adapter process is started.
pub struct Launch {
    /// A path, not an open file, so that a restart runs a program that was upgraded meanwhile.
    program: PathBuf,
    args: Vec<OsString>,
    /// An in-memory copy of the configuration file, which adapter processes read instead of the file on disk. So edits
    /// on disk take effect only when a signal asks for a planned restart, which renews the copy.
    file: Option<File>,
    /// Set for the adapter of a member.
    member: Option<MemberLaunch>,
}

/// How a member starts its adapter processes.
pub struct MemberLaunch {
    pub command: Box<dyn Fn() -> Command + Send + Sync>,
    /// The queues of connections to the member's other children. They are passed before the listeners.
    pub queues: Vec<OwnedFd>,
}

impl Launch {
    /// Reuses the arguments that this process was started with. `config` is the configuration that they produced.
    pub fn again(command_line: Vec<OsString>, config: &Config) -> io::Result<Launch> {
        let mut args = command_line.into_iter();
        let program = program(args.next().unwrap_or_default().as_ref())?;
        let mut launch = Launch { program, args: args.collect(), file: None, member: None };
        launch.keep(config.file.as_deref())?;
        Ok(launch)
    }

    pub fn of_member(member: MemberLaunch) -> Launch {
        Launch { program: PathBuf::new(), args: Vec::new(), file: None, member: Some(member) }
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
}

pub struct AdapterProcess {
    process: Process,
    pub link: Link<Report>,
}

impl AdapterProcess {
    /// Must be called by a thread that lives as long as the supervisor, because the kernel kills the adapter process
    /// when the thread that started it ends.
    pub fn start(launch: &Launch, listeners: &[Arc<ClientListener>]) -> io::Result<AdapterProcess> {
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = match &launch.member {
            Some(member) => {
                member.queues.iter().try_for_each(|queue| passed::send(&ours, queue, 0))?;
                (member.command)()
            }
            None => Command::new(&launch.program),
        };
        link::give(&ours, listeners)?;
        command.arg(CHILD).args(&launch.args).stdin(OwnedFd::from(theirs)).kill_on_drop(true);
        if let Some(file) = &launch.file {
            command.arg(format!("--config-file=/proc/self/fd/{}", file.as_raw_fd()));
        }
        Ok(AdapterProcess { process: command.spawn()?, link: Link::new(ours)? })
    }

    pub fn send(&mut self, order: Order) {
        if let Err(error) = self.link.send(&order) {
            // Logging is enough, because the task that waits for this process's reports will notice that the process
            // has ended or is silent.
            tracing::debug!(?order, "the adapter process cannot receive this: {error}");
        }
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
