//! One end of a simulated connection: reads from one pipe of the [`Wire`] and writes to another.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

use super::wire::{Chunk, PIPE_BYTES, USER_TIMEOUT, Wire, wake};

pub struct End {
    wire: Wire,
    reads: u64,
    writes: u64,
    arrival: Pin<Box<Sleep>>,
    /// Only the end that opened the connection has this timer.
    user_timeout: Option<Pin<Box<Sleep>>>,
}

impl End {
    pub(super) fn accepted(wire: Wire, reads: u64, writes: u64) -> End {
        End {
            wire,
            reads,
            writes,
            arrival: Box::pin(sleep_until(Instant::now())),
            user_timeout: None,
        }
    }

    pub(super) fn opened(wire: Wire, reads: u64, writes: u64) -> End {
        let mut end = End::accepted(wire, reads, writes);
        end.user_timeout = Some(Box::pin(sleep_until(Instant::now())));
        end
    }

    /// Fails once this end's bytes have been unacknowledged for [`USER_TIMEOUT`]. While some are
    /// unacknowledged, the task is woken at that time.
    fn check_user_timeout(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(timer) = &mut self.user_timeout else {
            return Ok(());
        };
        let mut switch = self.wire.lock();
        let pipe = switch.pipes.get(&self.writes);
        let Some(since) = pipe.and_then(|pipe| pipe.unacknowledged_since) else {
            return Ok(());
        };
        timer.as_mut().reset(since + USER_TIMEOUT);
        if timer.as_mut().poll(cx).is_pending() {
            return Ok(());
        }
        for number in [self.reads, self.writes] {
            if let Some(pipe) = switch.pipes.get_mut(&number) {
                pipe.timed_out = true;
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}

fn reset() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, "reset by peer")
}

impl AsyncRead for End {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        this.check_user_timeout(cx)?;
        loop {
            let mut switch = this.wire.lock();
            let Some(pipe) = switch.pipes.get(&this.reads) else {
                return Poll::Ready(Err(reset()));
            };
            if pipe.reset || !switch.runs(pipe.to) {
                return Poll::Ready(Err(reset()));
            }
            let cut = switch.holds_back(pipe);
            if !cut {
                switch.receive(this.reads);
            }
            let pipe = switch.pipes.get_mut(&this.reads).expect("just seen");
            let next = pipe.chunks.front().map(|chunk| chunk.due);
            match next {
                _ if cut => {}
                Some(arrival) if arrival <= Instant::now() => {
                    let mut copied = 0;
                    // Read all bytes that have arrived, up to the size of the buffer.
                    while let Some(Chunk { due, bytes, .. }) = pipe.chunks.front_mut() {
                        let take = bytes.len().min(buf.remaining());
                        if take == 0 || *due > Instant::now() {
                            break;
                        }
                        this.wire.trace().delivered(this.reads, &bytes[..take]);
                        buf.put_slice(&bytes[..take]);
                        bytes.advance(take);
                        copied += take;
                        if bytes.is_empty() {
                            pipe.chunks.pop_front();
                        }
                    }
                    pipe.bytes -= copied;
                    wake(&mut pipe.writer);
                    return Poll::Ready(Ok(()));
                }
                Some(arrival) => {
                    pipe.reader = Some(cx.waker().clone());
                    drop(switch);
                    this.arrival.as_mut().reset(arrival);
                    match this.arrival.as_mut().poll(cx) {
                        Poll::Ready(()) => continue,
                        Poll::Pending => return Poll::Pending,
                    }
                }
                None if pipe.fin && !pipe.timed_out => return Poll::Ready(Ok(())),
                None => {}
            }
            pipe.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
    }
}

impl AsyncWrite for End {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_user_timeout(cx)?;
        let mut switch = self.wire.lock();
        let Some(pipe) = switch.pipes.get(&self.writes) else {
            return Poll::Ready(Err(reset()));
        };
        if pipe.reset || !switch.runs(pipe.from) {
            return Poll::Ready(Err(reset()));
        }
        let reachable = !switch.is_cut(pipe.to.0, pipe.from.0);
        if pipe.reader_closed && reachable && !pipe.timed_out {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::BrokenPipe,
                "closed by peer",
            )));
        }
        let free_bytes = PIPE_BYTES.saturating_sub(pipe.bytes);
        if free_bytes == 0 {
            let pipe = switch.pipes.get_mut(&self.writes).expect("just seen");
            pipe.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let taken = free_bytes.min(bytes.len());
        switch.send(self.writes, Bytes::copy_from_slice(&bytes[..taken]));
        drop(switch);
        // These bytes may have started the user timeout.
        self.check_user_timeout(cx)?;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut switch = self.wire.lock();
        if let Some(pipe) = switch.pipes.get_mut(&self.writes) {
            pipe.fin = true;
            wake(&mut pipe.reader);
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let mut switch = self.wire.lock();
        let alive = switch
            .pipes
            .get(&self.writes)
            .is_some_and(|pipe| switch.runs(pipe.from));
        // Send a FIN only if the process is alive. The machine of a dead process either has reset
        // the connection already, or has no power and sends nothing.
        if alive && let Some(pipe) = switch.pipes.get_mut(&self.writes) {
            pipe.fin = true;
            wake(&mut pipe.reader);
        }
        if let Some(pipe) = switch.pipes.get_mut(&self.reads) {
            pipe.reader_closed |= alive;
            pipe.chunks.clear();
            pipe.bytes = 0;
            wake(&mut pipe.writer);
        }
        // Remove the pipes when the second of the two ends is dropped.
        for number in [self.reads, self.writes] {
            if let Some(pipe) = switch.pipes.get_mut(&number) {
                pipe.ends -= 1;
                if pipe.ends == 0 {
                    switch.pipes.remove(&number);
                }
            }
        }
    }
}
