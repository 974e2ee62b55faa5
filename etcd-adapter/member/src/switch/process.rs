//! The child processes that run the [`SwitchJobRequest`]s of a switch, and the link to them.
//!
//! The link is the child's standard input, because its output may carry the log. It first brings
//! the way to the own node. Then the supervisor sends one job at a time, and the child answers
//! each. A message is its length in four bytes, and JSON. The child reads no byte too many, because
//! an adapter process gets its sockets over the same link.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use async_trait::async_trait;
use etcd_server::front::passed;
use etcd_server::supervisor;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Child;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::job::{JobContext, SwitchJobRequest};
use crate::children::{AdapterPlan, ChildRole, commands};
use crate::context::{MemberContext, PreloadedProcess};
use crate::peers::PLAIN;

/// The first argument of a process, which `ps` shows. The second kind becomes an adapter process.
pub const JOB: &str = "switch-job";
pub const COPY: &str = "switch-child";
/// Limit on the bytes of a message.
const MESSAGE_BYTES_MAX: u32 = 1 << 20;
/// How long a process may take to end, or to become an adapter process. It may hang in the kernel.
const END_MAX: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
pub enum JobMessage {
    /// The percentage of the job that is done.
    Progress(u64),
    Done(Value),
    Failed(String),
}

/// The supervisor's handle on a child. Dropping it kills the child.
pub struct JobProcess {
    child: Child,
    link: tokio::net::UnixStream,
    has_died: bool,
}

impl JobProcess {
    pub fn start(
        member: &MemberContext,
        job_context: &JobContext,
        argument: &str,
    ) -> anyhow::Result<JobProcess> {
        let (ours, theirs) = UnixStream::pair()?;
        passed::send(&ours, &member.ports.to_node, PLAIN)?;
        let command = commands(
            &member.settings,
            ChildRole::Job(serde_json::to_value(job_context)?),
        )?;
        let child = command().arg(argument).stdin(OwnedFd::from(theirs)).spawn();
        ours.set_nonblocking(true)?;
        Ok(JobProcess {
            child: child.context("cannot start a process")?,
            link: tokio::net::UnixStream::from_std(ours)?,
            has_died: false,
        })
    }

    /// Runs a job. If the future is dropped, the process must get no further job.
    pub async fn run<T: DeserializeOwned>(&mut self, job: &SwitchJobRequest) -> anyhow::Result<T> {
        self.run_reporting(job, |_| ()).await
    }

    /// Like [`JobProcess::run`], and calls `report` with the percentage that is done.
    pub async fn run_reporting<T: DeserializeOwned>(
        &mut self,
        job: &SwitchJobRequest,
        report: impl Fn(u64),
    ) -> anyhow::Result<T> {
        // If this fails, so does the read below.
        let _ = self.link.write_all(&message(job)?).await;
        loop {
            match self.next_answer().await {
                Ok(JobMessage::Progress(percent)) => report(percent),
                Ok(JobMessage::Done(result)) => return Ok(serde_json::from_value(result)?),
                Ok(JobMessage::Failed(why)) => bail!(why),
                // The exit status tells more than the error.
                Err(_) => {
                    self.has_died = true;
                    let _ = self.child.start_kill();
                    let status = self.child.wait().await?;
                    bail!("it ended ({status})");
                }
            }
        }
    }

    async fn next_answer(&mut self) -> io::Result<JobMessage> {
        let mut json = buffer(self.link.read_u32().await?)?;
        self.link.read_exact(&mut json).await?;
        Ok(serde_json::from_slice(&json)?)
    }

    /// Whether the process has ended by itself, or the kernel has killed it.
    pub fn has_died(&mut self) -> bool {
        self.has_died || self.child.try_wait().is_ok_and(|status| status.is_some())
    }

    /// Kills the process, and waits until it writes no more files.
    pub async fn end(mut self) {
        let _ = timeout(END_MAX, self.child.kill()).await;
    }
}

#[async_trait]
impl PreloadedProcess for JobProcess {
    async fn into_adapter(
        mut self: Box<Self>,
        plan: &AdapterPlan,
    ) -> anyhow::Result<(Child, UnixStream)> {
        let job = SwitchJobRequest::Serve(plan.clone());
        let served = timeout(END_MAX, self.run::<()>(&job)).await;
        served.context("it does not answer")??;
        Ok((self.child, self.link.into_std()?))
    }
}

/// The child's end of the link. It stays in blocking mode.
#[derive(Clone)]
pub struct JobLink(Arc<UnixStream>);

impl JobLink {
    /// Returns the link, and the queue of connections to the own node.
    pub fn inherited() -> io::Result<(JobLink, OwnedFd)> {
        let stream = supervisor::inherited()?;
        let (node, _) = passed::receive(&stream)?;
        Ok((JobLink(Arc::new(stream)), node))
    }

    /// Waits on another thread, because this one keeps the connections to the nodes alive.
    pub async fn next_job(&self) -> anyhow::Result<SwitchJobRequest> {
        let link = self.clone();
        let job = spawn_blocking(move || link.read_job()).await?;
        job.context("the supervisor is gone")
    }

    fn read_job(&self) -> io::Result<SwitchJobRequest> {
        let mut stream: &UnixStream = &self.0;
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let mut json = buffer(u32::from_be_bytes(length))?;
        stream.read_exact(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }

    pub fn send(&self, answer: &JobMessage) -> io::Result<()> {
        let mut stream: &UnixStream = &self.0;
        stream.write_all(&message(answer)?)
    }
}

fn message(content: &impl Serialize) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(content)?;
    let mut message = (json.len() as u32).to_be_bytes().to_vec();
    message.extend(json);
    Ok(message)
}

fn buffer(length: u32) -> io::Result<Vec<u8>> {
    if length > MESSAGE_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(vec![0; length as usize])
}
