//! Passes sockets from one process to another (`SCM_RIGHTS`), so that several processes can share
//! one port without a proxy. Each socket travels with one byte, its tag, whose meaning the two
//! processes agree on.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixStream};

use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, getsockname, recvmsg, sendmsg,
};
use tokio::io::Interest;

use super::connection::AcceptedStream;

/// A new queue of sockets: the end for [`send`], and the end for a [`PassedSocketReceiver`]. The
/// kernel bounds the queue.
pub fn queue() -> io::Result<(OwnedFd, OwnedFd)> {
    UnixDatagram::pair().map(|(sender, receiver)| (sender.into(), receiver.into()))
}

/// Sends a socket. Fails instead of blocking if the queue is full.
pub fn send(queue: impl AsFd, socket: impl AsFd, tag: u8) -> io::Result<()> {
    let sockets = [socket.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&sockets));
    sendmsg(
        queue,
        &[IoSlice::new(&[tag])],
        &mut ancillary,
        SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
    )?;
    Ok(())
}

/// Receives a socket and its tag. Blocks, unless `queue` is non-blocking.
pub fn receive(queue: impl AsFd) -> io::Result<(OwnedFd, u8)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut tag = [0];
    recvmsg(
        queue,
        &mut [IoSliceMut::new(&mut tag)],
        &mut ancillary,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let socket = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut sockets) => sockets.next(),
        _ => None,
    });
    // The kernel drops the socket if this process has no free file descriptor.
    socket
        .map(|socket| (socket, tag[0]))
        .ok_or_else(|| io::Error::other("a passed socket did not arrive"))
}

/// The receiving end of a queue of connections.
pub struct PassedSocketReceiver(tokio::net::UnixDatagram);

impl PassedSocketReceiver {
    pub fn new(queue: OwnedFd) -> io::Result<PassedSocketReceiver> {
        let queue = UnixDatagram::from(queue);
        queue.set_nonblocking(true)?;
        tokio::net::UnixDatagram::from_std(queue).map(PassedSocketReceiver)
    }

    /// The next connection and its tag. Cancel safe.
    pub async fn next(&self) -> io::Result<(AcceptedStream, u8)> {
        let (socket, tag) = self
            .0
            .async_io(Interest::READABLE, || receive(&self.0))
            .await?;
        rustix::io::ioctl_fionbio(&socket, true)?;
        let stream = if getsockname(&socket)?.address_family() == AddressFamily::UNIX {
            AcceptedStream::Unix(tokio::net::UnixStream::from_std(UnixStream::from(socket))?)
        } else {
            AcceptedStream::Tcp(tokio::net::TcpStream::from_std(socket.into())?)
        };
        Ok((stream, tag))
    }
}

impl AsFd for PassedSocketReceiver {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_connection_arrives_with_its_tag_and_its_unread_bytes() {
        let (sender, receiver) = queue().unwrap();
        let (mut client, accepted) = UnixStream::pair().unwrap();
        client.write_all(&[42]).unwrap();
        send(&sender, accepted, 7).unwrap();
        let (stream, tag) = PassedSocketReceiver::new(receiver)
            .unwrap()
            .next()
            .await
            .unwrap();
        assert_eq!((stream.bare().read_u8().await.unwrap(), tag), (42, 7));
    }
}
