//! Connections that count their bytes: those with clients, and those with the journal's nodes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use journal_client::Connector;
use journal_client::transport::Io;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::metrics::{AdapterMetrics, TrafficCounters};

pub struct CountingIo<I> {
    io: I,
    metrics: Arc<AdapterMetrics>,
    traffic: fn(&AdapterMetrics) -> &TrafficCounters,
}

impl<I> CountingIo<I> {
    /// `traffic` selects which counters of `metrics` this connection adds to: those for clients, or
    /// those for the journal.
    pub fn new(
        io: I,
        metrics: Arc<AdapterMetrics>,
        traffic: fn(&AdapterMetrics) -> &TrafficCounters,
    ) -> Self {
        CountingIo {
            io,
            metrics,
            traffic,
        }
    }

    fn traffic(&self) -> &TrafficCounters {
        (self.traffic)(&self.metrics)
    }
}

/// Counts the traffic with the journal's nodes, before encryption.
pub struct CountingConnector {
    pub connector: Arc<dyn Connector>,
    pub metrics: Arc<AdapterMetrics>,
}

#[async_trait]
impl Connector for CountingConnector {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        let io = self.connector.connect(address).await?;
        Ok(Box::new(CountingIo::new(
            io,
            self.metrics.clone(),
            |metrics| &metrics.journal,
        )))
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for CountingIo<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(context, into))?;
        self.traffic()
            .received
            .add((into.filled().len() - before) as u64);
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for CountingIo<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write(context, bytes))?;
        self.traffic().sent.add(written as u64);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write_vectored(context, bytes))?;
        self.traffic().sent.add(written as u64);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// A connector whose connections echo the bytes that they receive.
    struct Echo;

    #[async_trait]
    impl Connector for Echo {
        async fn connect(&self, _: &str) -> io::Result<Box<dyn Io>> {
            let (near, far) = tokio::io::duplex(64);
            tokio::spawn(async move {
                let (mut reader, mut writer) = tokio::io::split(far);
                let _ = tokio::io::copy(&mut reader, &mut writer).await;
            });
            Ok(Box::new(near))
        }
    }

    #[tokio::test]
    async fn journal_traffic_is_counted_apart_from_client_traffic() {
        let metrics: Arc<AdapterMetrics> = Arc::default();
        let connector = CountingConnector {
            connector: Arc::new(Echo),
            metrics: metrics.clone(),
        };
        let mut io = connector.connect("node:1").await.unwrap();
        io.write_all(b"hello").await.unwrap();
        let mut received = [0; 3];
        io.read_exact(&mut received).await.unwrap();
        assert_eq!(
            (metrics.journal.sent.get(), metrics.journal.received.get()),
            (5, 3)
        );
        assert_eq!(
            (metrics.clients.sent.get(), metrics.clients.received.get()),
            (0, 0)
        );
    }
}
