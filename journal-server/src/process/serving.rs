//! The serving threads, which do the work of a node's connections: their system calls, encryption
//! and HTTP/2 (ADR 2). Raft and every call stay on the node's main thread.
//!
//! These threads have no I/O driver and no timers. Their tasks use those of the main thread, and
//! spawn onto it. So if the main thread hangs, no connection learns of new bytes, and pings and
//! probes go unanswered as they do without these threads.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use journal_client::Connector;
use journal_client::transport::Io;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// The threads end when this value is dropped.
#[derive(Debug)]
pub struct ServingThreads {
    /// `None` only during the drop.
    owned: Option<Runtime>,
    runtime: Handle,
    connections: TaskTracker,
    stop: CancellationToken,
}

impl ServingThreads {
    /// `count` must not be zero.
    pub fn start(count: usize) -> io::Result<ServingThreads> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(count)
            .thread_name("node-serving")
            .build()?;
        Ok(ServingThreads {
            runtime: runtime.handle().clone(),
            owned: Some(runtime),
            connections: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Runs the task of a connection on these threads. Await this on the main thread. Dropping the
    /// future ends the task.
    pub async fn run(&self, mut connection: BoxFuture<'static, ()>) {
        let main = Handle::current();
        let in_main_context = std::future::poll_fn(move |cx| {
            let _entered = main.enter();
            connection.poll_unpin(cx)
        });
        let task = self.stop.clone().run_until_cancelled_owned(in_main_context);
        let task = self.connections.spawn_on(task, &self.runtime);
        // An error means a panic, which the panic hook has dealt with.
        let _ = AbortOnDropHandle::new(task).await;
    }

    /// Closes all connections, and returns once no thread runs one. A later connection is closed
    /// before it runs. Call this before the main runtime ends, because a connection that then polls
    /// one of its timers panics.
    pub async fn close_connections(&self) {
        self.stop.cancel();
        self.connections.close();
        self.connections.wait().await;
    }
}

impl Drop for ServingThreads {
    fn drop(&mut self) {
        // A runtime's own drop would block, which a task must not.
        if let Some(runtime) = self.owned.take() {
            runtime.shutdown_background();
        }
    }
}

/// Makes connections that run on the serving threads.
pub struct ServingThreadsConnector {
    pub inner: Arc<dyn Connector>,
    pub threads: Arc<ServingThreads>,
}

#[async_trait]
impl Connector for ServingThreadsConnector {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        self.inner.connect(address).await
    }

    fn drive(&self, connection: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let threads = self.threads.clone();
        async move { threads.run(connection).await }.boxed()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::thread;
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_connection_leaves_the_main_thread_and_its_calls_return() {
        let main = thread::current().id();
        let (report, reported) = oneshot::channel();
        let connection = async move {
            let call = tokio::spawn(async { thread::current().id() });
            let own = thread::current().id();
            report.send((own, call.await.unwrap())).unwrap();
        };
        let threads = ServingThreads::start(1).unwrap();
        threads.run(connection.boxed()).await;
        let (connection, call) = reported.await.unwrap();
        assert_ne!(connection, main);
        assert_eq!(call, main);
    }

    /// The connection is in the middle of a poll, as on a thread that the kernel has preempted.
    #[tokio::test]
    async fn closing_waits_for_a_connection_that_is_running() {
        let threads = ServingThreads::start(1).unwrap();
        let (begin, has_begun) = oneshot::channel();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let connection = async move {
            begin.send(()).unwrap();
            released.recv().unwrap_err();
            std::future::pending().await
        };
        let mut served = std::pin::pin!(threads.run(connection.boxed()));
        assert!(futures::poll!(&mut served).is_pending());
        has_begun.await.unwrap();

        let mut closed = std::pin::pin!(threads.close_connections());
        assert!(futures::poll!(&mut closed).is_pending());
        drop(release);
        closed.await;
        threads.run(std::future::pending().boxed()).await;
    }

    #[tokio::test]
    async fn a_connection_is_silent_while_the_main_thread_hangs() {
        let (mut client, server) = std::os::unix::net::UnixStream::pair().unwrap();
        server.set_nonblocking(true).unwrap();
        let mut server = tokio::net::UnixStream::from_std(server).unwrap();
        let echo = async move {
            let byte = server.read_u8().await.unwrap();
            server.write_u8(byte).await.unwrap();
        };
        let threads = ServingThreads::start(1).unwrap();
        let mut served = std::pin::pin!(threads.run(echo.boxed()));
        assert!(futures::poll!(&mut served).is_pending());

        // These calls block the main thread.
        let hang = Duration::from_millis(300);
        client.set_read_timeout(Some(hang)).unwrap();
        client.write_all(b"x").unwrap();
        client.read_exact(&mut [0]).unwrap_err();

        served.await;
        client.read_exact(&mut [0]).unwrap();
    }
}
