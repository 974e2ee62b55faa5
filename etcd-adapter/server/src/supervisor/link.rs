//! The link between the supervisor and its adapter process: a socket that is the adapter process's
//! standard input. First the supervisor passes the listening sockets, then both send messages, one
//! JSON line each. When one process closes its end or exits, the other process notices.
//!
//! The two processes may be of different releases, because a reload can start an upgraded program
//! under the running supervisor. So fields may be absent or unknown, and unknown messages are
//! ignored.

use std::io::{self, IoSlice, IoSliceMut, Write};
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use etcd_replica::failover::supervisor_stats::SupervisorStats;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};

use crate::config::{Url, url};
use crate::front::listen::{ClientListener, ListenerRole};

/// Maximum number of file descriptors in one message. The kernel accepts at most 253.
const SOCKETS_MAX: usize = 250;
const URLS_BYTES_MAX: usize = 64 << 10;

/// A message from the supervisor.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub enum SupervisorOrder {
    /// Accept clients. If standby adapters are serving the clients (`served_elsewhere`), first
    /// apply everything that the clients have seen on those adapters.
    Accept {
        #[serde(default)]
        served_elsewhere: bool,
    },
    /// Accept no more clients, and send the present ones to another adapter.
    SendAway,
    /// Stop gracefully.
    Stop,
    /// The supervisor's statistics. The adapter process shows them, because the supervisor has no
    /// metrics page of its own.
    Stats(SupervisorStats),
    /// Lines that a member's supervisor adds to `/readyz?verbose`.
    Notes(String),
}

/// The status of the adapter process, sent five times a second.
#[derive(Debug, Clone, Default, Serialize, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct ReportToSupervisor {
    /// Number of `Accept` and `SendAway` orders executed so far. The supervisor compares it with
    /// the number that it sent, to tell whether this report already reflects its last order.
    pub orders: u64,
    /// The adapter process accepts clients.
    pub accepts: bool,
    /// The adapter process can serve all requests.
    pub ready: bool,
    /// The store lacks space. The adapter process fails over once it learns of a
    /// standby adapter.
    pub lacks_space: bool,
    /// The name of the thread that is stuck, or a note that apply is stuck.
    pub stuck: Option<String>,
    /// The entry that apply is working on, if it is taking long.
    pub inside: Option<LongEntryProgress>,
    /// URLs of the other adapters of this journal, once they are known.
    pub others: Option<Vec<String>>,
    /// Whether authentication is enabled, once that is known.
    pub has_users: Option<bool>,
    /// The size of the data, once that is known.
    pub data_size: Option<DataSize>,
}

/// The size of an adapter's data. It tells a member what the rollback to etcd needs.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct DataSize {
    /// Without compression.
    pub bytes: u64,
    pub versions: u64,
}

/// An entry that takes long to apply.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct LongEntryProgress {
    pub position: u64,
    /// Number of the entry's keys that apply has processed so far.
    pub keys: u64,
    pub seconds: u64,
}

/// One end of the link, which receives messages of type `Message`.
pub struct SupervisorLink<Message> {
    lines: Lines<BufReader<tokio::net::UnixStream>>,
    out: UnixStream,
    /// The part of the last message that did not fit into the socket's buffer.
    unsent: Vec<u8>,
    message_type: PhantomData<Message>,
}

impl<Message: DeserializeOwned> SupervisorLink<Message> {
    pub fn new(stream: UnixStream) -> io::Result<SupervisorLink<Message>> {
        stream.set_nonblocking(true)?;
        let out = stream.try_clone()?;
        let lines = BufReader::new(tokio::net::UnixStream::from_std(stream)?).lines();
        Ok(SupervisorLink {
            lines,
            out,
            unsent: Vec::new(),
            message_type: PhantomData,
        })
    }

    /// Sends a message without blocking. Bytes that do not fit into the socket's buffer are kept,
    /// and the next call sends them first. If they still do not fit, that next call drops its own
    /// message and returns `WouldBlock`, because a peer with that much unread data has stopped
    /// reading.
    pub fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.send_rest()?;
        serde_json::to_writer(&mut self.unsent, message)?;
        self.unsent.push(b'\n');
        match self.send_rest() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            sent => sent,
        }
    }

    fn send_rest(&mut self) -> io::Result<()> {
        while !self.unsent.is_empty() {
            let sent = self.out.write(&self.unsent)?;
            self.unsent.drain(..sent);
        }
        Ok(())
    }

    /// Receives the next message. An error means that the other end is gone. Cancel safe: no
    /// message is lost.
    pub async fn receive(&mut self) -> io::Result<Message> {
        loop {
            let line = self
                .lines
                .next_line()
                .await?
                .ok_or(io::ErrorKind::UnexpectedEof)?;
            match serde_json::from_str(&line) {
                Ok(message) => return Ok(message),
                // Ignore the message. An error would lead to a restart of the adapter process,
                // which would not help, because the two releases would still differ.
                Err(error) => tracing::debug!("ignoring a message of another release: {error}"),
            }
        }
    }
}

/// Passes the sockets of these listeners to the adapter process.
pub fn give(link: &UnixStream, listeners: &[impl AsRef<ClientListener>]) -> io::Result<()> {
    let listeners: Vec<_> = listeners.iter().map(AsRef::as_ref).collect();
    let sockets: Vec<BorrowedFd<'_>> = listeners
        .iter()
        .filter_map(|listener| listener.descriptor())
        .collect();
    let urls: Vec<_> = listeners
        .iter()
        .map(|listener| (&listener.url.text, listener.role))
        .collect();
    let urls = serde_json::to_vec(&urls)?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if urls.len() > URLS_BYTES_MAX || !ancillary.push(SendAncillaryMessage::ScmRights(&sockets)) {
        return Err(io::Error::other(
            "there are too many addresses to listen at",
        ));
    }
    sendmsg(
        link,
        &[IoSlice::new(&urls)],
        &mut ancillary,
        SendFlags::empty(),
    )?;
    Ok(())
}

/// Receives the listening sockets that the supervisor passed.
pub fn receive_listeners(link: &UnixStream) -> io::Result<Vec<(OwnedFd, Url, ListenerRole)>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut urls = vec![0; URLS_BYTES_MAX];
    let received = recvmsg(
        link,
        &mut [IoSliceMut::new(&mut urls)],
        &mut ancillary,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let sockets = ancillary.drain().flat_map(|message| match message {
        RecvAncillaryMessage::ScmRights(sockets) => sockets.collect::<Vec<_>>(),
        _ => Vec::new(),
    });
    let sockets: Vec<_> = sockets.collect();
    let urls: Vec<(String, ListenerRole)> = serde_json::from_slice(&urls[..received.bytes])?;
    if received.flags.contains(ReturnFlags::CTRUNC) || sockets.len() != urls.len() {
        return Err(io::Error::other("some sockets did not arrive"));
    }
    let parsed = |(socket, (text, role)): (OwnedFd, (String, ListenerRole))| {
        Ok((socket, url(&text).map_err(io::Error::other)?, role))
    };
    sockets.into_iter().zip(urls).map(parsed).collect()
}

/// The adapter process's end of the link, which it inherited as standard input.
pub fn inherited() -> io::Result<UnixStream> {
    Ok(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn the_adapter_process_accepts_on_the_supervisors_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let path = format!("unix://{}", dir.path().join("socket").display());
        let urls = [url("http://127.0.0.1:0").unwrap(), url(&path).unwrap()];
        let listeners: Vec<_> = ClientListener::open_all(&urls)
            .await
            .unwrap()
            .into_iter()
            .map(Arc::new)
            .collect();
        let (ours, theirs) = UnixStream::pair().unwrap();
        give(&ours, &listeners).unwrap();
        let inherited = receive_listeners(&theirs).unwrap();
        assert_eq!(
            inherited
                .iter()
                .map(|(_, url, _)| url.clone())
                .collect::<Vec<_>>(),
            urls
        );
        for ((socket, url, role), listener) in inherited.into_iter().zip(listeners) {
            let child = ClientListener::inherited(socket, url, role).unwrap();
            assert_eq!(child.address(), listener.address());
            let mut client: Box<dyn journal_client::transport::Io> = match child.address() {
                path if path.starts_with('/') => {
                    Box::new(tokio::net::UnixStream::connect(path).await.unwrap())
                }
                address => Box::new(tokio::net::TcpStream::connect(address).await.unwrap()),
            };
            client.write_all(b"hello").await.unwrap();
            let (mut accepted, _) =
                crate::front::connection::admitted(child.next().await, None, false)
                    .await
                    .unwrap();
            let mut received = [0; 5];
            accepted.read_exact(&mut received).await.unwrap();
            assert_eq!(&received, b"hello");
        }
        assert!(
            !dir.path().join("socket").exists(),
            "dropping the supervisor's listener deletes the socket file"
        );
    }

    #[tokio::test]
    async fn messages_arrive_in_order_and_the_end_is_noticed() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let mut supervisor: SupervisorLink<ReportToSupervisor> = SupervisorLink::new(ours).unwrap();
        let mut child: SupervisorLink<SupervisorOrder> = SupervisorLink::new(theirs).unwrap();
        let accept = SupervisorOrder::Accept {
            served_elsewhere: true,
        };
        let orders = [
            accept,
            SupervisorOrder::Stats(SupervisorStats {
                children: 2,
                ..SupervisorStats::default()
            }),
            SupervisorOrder::Stop,
        ];
        orders
            .iter()
            .for_each(|order| supervisor.send(order).unwrap());
        for order in orders {
            assert_eq!(child.receive().await.unwrap(), order);
        }
        drop(supervisor);
        assert!(child.receive().await.is_err());
    }

    #[tokio::test]
    async fn messages_of_another_release_are_read_as_far_as_possible() {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let mut child: SupervisorLink<SupervisorOrder> = SupervisorLink::new(theirs).unwrap();
        for line in [
            r#"{"Stats":{"children":2,"new":3}}"#,
            r#"{"New":{"field":4}}"#,
            r#""Stop""#,
        ] {
            writeln!(ours, "{line}").unwrap();
        }
        let stats = SupervisorStats {
            children: 2,
            ..SupervisorStats::default()
        };
        assert_eq!(
            child.receive().await.unwrap(),
            SupervisorOrder::Stats(stats)
        );
        assert_eq!(child.receive().await.unwrap(), SupervisorOrder::Stop);
        let report: ReportToSupervisor =
            serde_json::from_str(r#"{"ready":true,"inside":{"position":7}}"#).unwrap();
        let inside = LongEntryProgress {
            position: 7,
            ..LongEntryProgress::default()
        };
        assert_eq!(
            report,
            ReportToSupervisor {
                ready: true,
                inside: Some(inside),
                ..ReportToSupervisor::default()
            }
        );
    }

    /// If a message were sent only in part, the next message would continue its line, and the
    /// receiver would discard both.
    #[tokio::test]
    async fn a_slow_reader_receives_only_whole_messages() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let mut supervisor: SupervisorLink<ReportToSupervisor> = SupervisorLink::new(ours).unwrap();
        let mut child: SupervisorLink<SupervisorOrder> = SupervisorLink::new(theirs).unwrap();
        let mut sent = 0;
        while supervisor
            .send(&SupervisorOrder::Stats(SupervisorStats {
                children: sent,
                ..SupervisorStats::default()
            }))
            .is_ok()
        {
            sent += 1;
        }
        assert!(sent > 100, "{sent} messages fill the buffer");
        for expected in 0..sent {
            // The rest of the last message is sent once the buffer has space.
            let _ = supervisor.send(&SupervisorOrder::Stop);
            let SupervisorOrder::Stats(stats) = child.receive().await.unwrap() else {
                panic!("{expected} of {sent} arrived")
            };
            assert_eq!(stats.children, expected);
        }
        assert_eq!(child.receive().await.unwrap(), SupervisorOrder::Stop);
    }
}
