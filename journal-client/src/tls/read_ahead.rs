//! Large reads below TLS. rustls reads 4 KiB at a time, so a pod would take seven system calls.
//!
//! A `BufReader` would cost every connection its buffer for life. This one exists only while long
//! messages arrive, and short messages bypass it.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

const BUFFER_BYTES: usize = 64 << 10;

/// A connection that reads ahead of a caller whose buffer has proved too small.
#[derive(Debug)]
pub struct ReadAheadConnection<I> {
    io: I,
    /// Exists from a read that has filled the caller's buffer, until nothing is left to read.
    ahead: Option<BytesMut>,
}

impl<I> ReadAheadConnection<I> {
    pub fn new(io: I) -> Self {
        ReadAheadConnection { io, ahead: None }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for ReadAheadConnection<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Some(mut ahead) = this.ahead.take() else {
            ready!(Pin::new(&mut this.io).poll_read(cx, out))?;
            this.ahead = (out.remaining() == 0).then(BytesMut::new);
            return Poll::Ready(Ok(()));
        };
        if ahead.is_empty() {
            ahead.reserve(BUFFER_BYTES);
            // If this has to wait, the empty buffer is freed.
            ready!(pin!(this.io.read_buf(&mut ahead)).poll(cx))?;
        }
        let length = ahead.len().min(out.remaining());
        out.put_slice(&ahead[..length]);
        ahead.advance(length);
        this.ahead = Some(ahead);
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for ReadAheadConnection<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn a_long_message_arrives_whole_and_leaves_no_buffer() {
        let message: Vec<u8> = (0..50_000u32).flat_map(u32::to_le_bytes).collect();
        let (mut sender, receiver) = tokio::io::duplex(message.len());
        sender.write_all(&message).await.unwrap();
        let mut receiver = ReadAheadConnection::new(receiver);
        let mut received = vec![0; message.len()];
        let mut most_ahead = 0;
        for part in received.chunks_mut(4000) {
            receiver.read_exact(part).await.unwrap();
            most_ahead = most_ahead.max(receiver.ahead.as_ref().map_or(0, BytesMut::len));
        }
        assert_eq!(received, message);
        assert!((BUFFER_BYTES / 2..BUFFER_BYTES).contains(&most_ahead));
        assert!(receiver.read_u8().now_or_never().is_none());
        assert_eq!(receiver.ahead, None);
        drop(sender);
        assert_eq!(receiver.read(&mut [0]).await.unwrap(), 0);
    }
}
