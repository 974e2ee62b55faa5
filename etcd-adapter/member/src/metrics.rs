//! Brings the metrics of a member's node and archiver to the member's ports, because these
//! processes bind no socket.
//!
//! The adapter serves each on a path of its own, and not within `/metrics`. So Prometheus sees the
//! same three scrape jobs as with separate programs, `up` says for each process whether it answers,
//! and one set of alert rules serves.
//!
//! For each scrape, the adapter passes one end of a socket pair to the process, which writes its
//! page there.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use etcd_replica::env::MetricsPageReader;
use etcd_server::front::connection::AcceptedStream;
use etcd_server::front::passed;
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::peers::METRICS;

pub const NODE_PATH: &str = "/metrics/journal";
pub const ARCHIVER_PATH: &str = "/metrics/archive";

/// Time limit for passing one page. It is below Prometheus' default of 10 s, so that the reason
/// reaches the scraper.
const PAGE_MAX: Duration = Duration::from_secs(5);
/// Limit on the bytes of a page, far above the page of a node with the most journals.
const PAGE_BYTES_MAX: u64 = 64 << 20;
/// The last line of a page, a comment. Without it, the process has ended while it wrote.
const END: &str = "# EOF\n";

/// Reads the metrics of the process that receives from `queue`.
pub fn reader(queue: OwnedFd) -> MetricsPageReader {
    let queue = Arc::new(queue);
    Arc::new(move || read(queue.clone()).boxed())
}

async fn read(queue: Arc<OwnedFd>) -> io::Result<String> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut page = String::new();
    passed::send(&*queue, theirs, METRICS)?;
    timeout(
        PAGE_MAX,
        ours.take(PAGE_BYTES_MAX).read_to_string(&mut page),
    )
    .await??;
    if page.ends_with(END) {
        Ok(page)
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// Sends a page to a [`reader`], in the background.
pub fn answer(stream: AcceptedStream, page: String) {
    // An error means that the reader has given up.
    tokio::spawn(async move {
        timeout(PAGE_MAX, stream.bare().write_all((page + END).as_bytes())).await
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A part of a page would look like a healthy process that lacks some metrics.
    #[tokio::test]
    async fn only_a_whole_page_is_served() {
        let (to_process, of_process) = passed::queue().unwrap();
        let read = reader(to_process);
        let queue = passed::PassedSocketReceiver::new(of_process).unwrap();
        let whole = async { answer(queue.next().await.unwrap().0, "a 1\nb 1\n".into()) };
        assert!(
            tokio::join!(read(), whole)
                .0
                .unwrap()
                .starts_with("a 1\nb 1\n")
        );
        let part = async {
            queue
                .next()
                .await
                .unwrap()
                .0
                .bare()
                .write_all(b"a 1\n")
                .await
                .unwrap()
        };
        assert!(tokio::join!(read(), part).0.is_err());
    }
}
