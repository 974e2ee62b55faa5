//! One HTTP/2 connection: a socket, its session, and keepalive.
//!
//! Everything happens in one task, in rounds: read the available input, poll the calls that can
//! make progress, and write all output at once. The bytes of a round are limited, and so is the
//! time for which the task runs (its time slice). If work is left over, the task yields to other
//! tasks before it continues. So a client that sends without pause still gets its responses, and
//! cannot starve other clients.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use etcd_memory::ConnectionAccount;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::RequestHandler;
use super::session::Http2Session;

/// Size of the input buffer in bytes. Any frame fits.
const INPUT_BYTES: usize = 64 << 10;
/// Maximum number of reads before the output is written. The input of each read is processed before
/// the next read.
const READS_MAX: usize = 2;
/// Maximum number of rounds (reads, then a write) in one time slice. After them, the task yields to
/// other tasks.
const ROUNDS_MAX: usize = 2;
/// The connection normally polls the calls that it has received before it reads more input. But the
/// unread input may cancel some of those calls, so the connection puts off reading for at most this
/// long.
const READ_WITHIN: Duration = Duration::from_millis(100);
/// Keepalive interval for clients with calls whose responses have not begun: after this much
/// silence, the client gets a ping. The ping detects a client that has vanished. Otherwise its
/// calls would continue until the kernel times out the connection, and a call that waits for an
/// etcd lock would keep its place in the lock's queue.
const CALLS_INTERVAL: Duration = Duration::from_secs(30);
/// Once all output is written, the output buffer shrinks to at most this many bytes.
const OUT_BYTES_KEPT: usize = 64 << 10;
/// How long a client may take to read the last frames and to close its side.
const CLOSE_MAX: Duration = Duration::from_secs(5);

/// The settings of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransportSettings {
    /// Maximum number of concurrent calls on one connection.
    pub concurrent_streams: Option<u32>,
    /// The minimum interval between a client's pings. A connection that keeps pinging more often is
    /// closed.
    pub keepalive_min_time: Duration,
    pub keepalive_interval: Duration,
    pub keepalive_timeout: Duration,
}

pub struct Http2Connection<I, A: RequestHandler> {
    io: I,
    session: Http2Session<A>,
    input: Box<[u8]>,
    /// Bytes of `input` that are filled: an incomplete frame, or frames for which the last round
    /// had no time left.
    filled: usize,
    /// Whether the last round ran out of time, so that `input` may still hold complete frames.
    has_unhandled_input: bool,
    /// How many bytes of the session's output are already written to the socket.
    written: usize,
    flushed: bool,
    stopping: Pin<Box<WaitForCancellationFutureOwned>>,
    stopped: bool,
    /// Timer for the next keepalive check, or for the deadline of a ping or of the close.
    timer: Pin<Box<Sleep>>,
    purpose: TimerPurpose,
    /// Timer for the answer to a bandwidth ping that the session holds back.
    answer_timer: Pin<Box<Sleep>>,
    last_read: Instant,
    interval: Duration,
    timeout: Duration,
}

/// What the timer is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TimerPurpose {
    /// Waits until the client may have been silent long enough to need a ping.
    Silence,
    /// Waits for a reply to the ping that was sent at this time.
    Answer(Instant),
    /// The session has ended. The rest of the output is written, and the client must read it in
    /// time.
    End,
}

impl<I: AsyncRead + AsyncWrite + Unpin, A: RequestHandler> Http2Connection<I, A> {
    /// The caller must already have read the HTTP/2 connection preface from `io`. The connection
    /// ends gracefully once `stop` is cancelled.
    pub fn new(
        io: I,
        handler: A,
        transport: TransportSettings,
        memory: ConnectionAccount,
        stop: CancellationToken,
    ) -> Self {
        let now = Instant::now();
        Http2Connection {
            io,
            session: Http2Session::new(
                handler,
                transport.concurrent_streams,
                transport.keepalive_min_time,
                memory,
            ),
            input: vec![0; INPUT_BYTES].into(),
            filled: 0,
            has_unhandled_input: false,
            written: 0,
            flushed: true,
            stopping: Box::pin(stop.cancelled_owned()),
            stopped: false,
            timer: Box::pin(sleep_until(
                now + transport.keepalive_interval.min(CALLS_INTERVAL),
            )),
            purpose: TimerPurpose::Silence,
            answer_timer: Box::pin(sleep_until(now)),
            last_read: now,
            interval: transport.keepalive_interval,
            timeout: transport.keepalive_timeout,
        }
    }

    /// Handles the input that is left from the last round. If there is none, reads once and handles
    /// the new input. Returns true if there may be more input.
    fn poll_read(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        if self.session.must_stop_reading() || self.session.is_finished() {
            return Ok(false);
        }
        if self.session.must_poll_first() && self.last_read.elapsed() < READ_WITHIN {
            return Ok(false);
        }
        if !self.has_unhandled_input {
            let mut buffer = ReadBuf::new(&mut self.input[self.filled..]);
            match Pin::new(&mut self.io).poll_read(context, &mut buffer) {
                Poll::Pending => return Ok(false),
                Poll::Ready(read) => read?,
            }
            if buffer.filled().is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.filled += buffer.filled().len();
        }
        self.last_read = Instant::now();
        let end = self.filled;
        let consumed = self.session.receive(&self.input[..end]);
        self.has_unhandled_input = self.session.is_time_up();
        self.input.copy_within(consumed..end, 0);
        self.filled = end - consumed;
        Ok(true)
    }

    /// Writes the output. Returns `Ready` once all of it is written.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let out = &mut self.session.out;
        while self.written < out.len() {
            match ready!(Pin::new(&mut self.io).poll_write(context, &out[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.written += bytes,
            }
            self.flushed = false;
        }
        out.clear();
        out.shrink_to(OUT_BYTES_KEPT);
        self.written = 0;
        if !self.flushed {
            ready!(Pin::new(&mut self.io).poll_flush(context))?;
            self.flushed = true;
        }
        Poll::Ready(Ok(()))
    }

    /// Closes our side, and waits until the client has closed its own. Meanwhile, input is still
    /// read and ignored, because closing a socket with unread input makes the kernel reset the
    /// connection and discard the unsent output.
    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.io).poll_shutdown(context))?;
        for _ in 0..READS_MAX {
            let mut buffer = ReadBuf::new(&mut self.input);
            let read = ready!(Pin::new(&mut self.io).poll_read(context, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Answers a bandwidth ping once its answer is due. Not after the session has ended, because
    /// the socket may then be closed for writing.
    fn poll_bandwidth_ping(&mut self, context: &mut Context<'_>) {
        let Some(due) = self
            .session
            .bandwidth_ping
            .due
            .filter(|_| !self.session.is_finished())
        else {
            return;
        };
        if self.answer_timer.deadline() != due {
            self.answer_timer.as_mut().reset(due);
        }
        if self.answer_timer.as_mut().poll(context).is_ready() {
            self.session.bandwidth_ping.answer(&mut self.session.out);
        }
    }

    /// Whether the client has been silent for so long that it must get a ping.
    fn is_silent(&self, now: Instant) -> bool {
        let silent = now.duration_since(self.last_read);
        silent >= self.interval || (silent >= CALLS_INTERVAL && self.session.has_calls())
    }

    /// Keepalive: pings a silent client, and fails if it does not reply in time. The timer fires at
    /// least once in [`CALLS_INTERVAL`], so it also enforces the deadline of incomplete messages.
    fn poll_timer(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.session.is_finished() && self.purpose != TimerPurpose::End {
            self.purpose = TimerPurpose::End;
            self.timer.as_mut().reset(Instant::now() + CLOSE_MAX);
        }
        while self.timer.as_mut().poll(context).is_ready() {
            let now = Instant::now();
            self.session.refuse_late(now);
            let next = match self.purpose {
                TimerPurpose::End => return Err(io::ErrorKind::TimedOut.into()),
                TimerPurpose::Silence if self.is_silent(now) => {
                    self.session.send_keepalive_ping();
                    self.purpose = TimerPurpose::Answer(now);
                    now + self.timeout
                }
                TimerPurpose::Answer(pinged) if self.last_read < pinged => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                TimerPurpose::Silence | TimerPurpose::Answer(_) => {
                    self.purpose = TimerPurpose::Silence;
                    let interval = self.interval.min(CALLS_INTERVAL);
                    let next = self.last_read + interval;
                    if next > now {
                        next
                    } else {
                        (now + interval).min(self.last_read + self.interval)
                    }
                }
            };
            self.timer.as_mut().reset(next);
        }
        Ok(())
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin, A: RequestHandler> Future for Http2Connection<I, A> {
    type Output = io::Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.session.register(context.waker());
        this.session.begin_round();
        if !this.stopped && this.stopping.as_mut().poll(context).is_ready() {
            this.stopped = true;
            this.session.close();
        }
        for _ in 0..ROUNDS_MAX {
            let mut more = false;
            for _ in 0..READS_MAX {
                let read = this.poll_read(context)?;
                let done = this.session.run();
                more = read || done;
                if !more || this.session.is_time_up() {
                    break;
                }
            }
            this.poll_timer(context)?;
            this.poll_bandwidth_ping(context);
            let full = this.session.is_output_full();
            let written = this.poll_write(context)?.is_ready();
            if written && this.session.is_finished() {
                return this.poll_end(context);
            }
            // A full output buffer stops the session from producing responses. If it was full and
            // is now written, the session can continue.
            more |= written && full;
            if !more {
                return Poll::Pending;
            }
            if this.session.is_time_up() {
                break;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}
