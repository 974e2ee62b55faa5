//! Fetches a page over plaintext HTTP, with just enough of the protocol for `/readyz` and metrics.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The status and body of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    pub status: u16,
    pub body: String,
}

/// Limit on the size of a page in bytes. Health and metrics pages are far smaller.
const PAGE_BYTES_MAX: u64 = 16 << 20;

/// Fetches `path`, with `max_wait` as the timeout.
pub async fn get(address: SocketAddr, path: &str, max_wait: Duration) -> io::Result<Page> {
    timeout(max_wait, fetch(address, path))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

async fn fetch(address: SocketAddr, path: &str) -> io::Result<Page> {
    let mut stream = TcpStream::connect(address).await?;
    // Use HTTP/1.0, so that the server sends one unchunked response and then closes the connection.
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(PAGE_BYTES_MAX).read_to_end(&mut answer).await?;
    parse(&String::from_utf8_lossy(&answer)).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

fn parse(answer: &str) -> Option<Page> {
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head
        .strip_prefix("HTTP/1.")?
        .split(' ')
        .nth(1)?
        .parse()
        .ok()?;
    Some(Page {
        status,
        body: body.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_parsed() {
        let page = parse(
            "HTTP/1.0 503 Service Unavailable\r\nContent-Type: text/plain\r\n\r\nno leader\n",
        );
        assert_eq!(
            page,
            Some(Page {
                status: 503,
                body: "no leader\n".into()
            })
        );
        assert_eq!(parse("SSH-2.0-hello"), None);
    }
}
