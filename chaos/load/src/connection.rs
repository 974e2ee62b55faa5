//! One plaintext HTTP/2 connection for gRPC calls. It passes messages on without decoding them,
//! because the load client must not dominate the measurement.

use anyhow::{Context, anyhow, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, header};
use tokio::net::TcpStream;
use tokio::sync::mpsc::UnboundedSender;

/// The flow-control window for received data, in bytes. It is so large that no server waits for it.
const WINDOW: u32 = 1 << 30;
/// gRPC puts a flag and a length before each message.
const PREFIX_BYTES: usize = 5;

/// An event on a connection. `call` is the number passed to [`Connection::call`].
#[derive(Debug)]
pub enum CallEvent {
    /// A unary call was answered.
    Answered { call: u64, message: Bytes },
    /// A message arrived on a stream.
    Message(Bytes),
    /// A unary call has failed, or a stream has ended for any reason.
    Failed { call: u64, why: String },
}

/// Where connections report their events. An error means that a whole connection has ended.
pub type Events = UnboundedSender<anyhow::Result<CallEvent>>;

/// How many messages answer a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answers {
    One,
    Stream,
}

#[derive(Debug, Clone)]
pub struct Connection {
    sender: SendRequest<Bytes>,
    authority: Authority,
    events: Events,
}

impl Connection {
    pub async fn open(endpoint: &str, events: &Events) -> anyhow::Result<Connection> {
        ensure!(
            !endpoint.starts_with("https:"),
            "{endpoint}: the load client supports only plaintext"
        );
        let authority = endpoint.trim_start_matches("http://").trim_end_matches('/');
        let socket = TcpStream::connect(authority)
            .await
            .with_context(|| format!("cannot connect to {authority}"))?;
        socket.set_nodelay(true)?;
        let (sender, connection) = h2::client::Builder::new()
            .enable_push(false)
            .initial_window_size(WINDOW)
            .initial_connection_window_size(WINDOW)
            .handshake(socket)
            .await?;
        let ended = events.clone();
        tokio::spawn(async move {
            let error = match connection.await {
                Ok(()) => anyhow!("the server has closed the connection"),
                Err(error) => anyhow!("the connection has failed: {error}"),
            };
            let _ = ended.send(Err(error));
        });
        Ok(Connection {
            sender,
            authority: authority.parse()?,
            events: events.clone(),
        })
    }

    /// Begins a call with one request.
    pub fn call(&self, call: u64, path: &'static str, request: &[u8], answers: Answers) {
        let connection = self.clone();
        let request = with_prefix(request);
        tokio::spawn(async move {
            let event = match connection.exchange(path, request, answers).await {
                Ok(message) => CallEvent::Answered { call, message },
                Err(error) => CallEvent::Failed {
                    call,
                    why: error.to_string(),
                },
            };
            connection.report(event);
        });
    }

    /// Returns the answer of a unary call. A stream reports its messages, and ends with an error.
    async fn exchange(
        &self,
        path: &'static str,
        request: Bytes,
        answers: Answers,
    ) -> anyhow::Result<Bytes> {
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut requests) = sender.send_request(self.head(path)?, false)?;
        // The request side of a stream stays open, because closing it would end the call.
        requests.send_data(request, answers == Answers::One)?;
        let (head, mut body) = response.await?.into_parts();
        ensure!(head.status == StatusCode::OK, "HTTP status {}", head.status);
        // A call that fails at once has its status in the headers.
        if head.headers.contains_key("grpc-status") {
            check_status(&head.headers)?;
        }
        let mut received = BytesMut::new();
        while let Some(data) = body.data().await {
            let data = data?;
            body.flow_control().release_capacity(data.len())?;
            received.extend_from_slice(&data);
            while answers == Answers::Stream
                && let Some(message) = take_message(&mut received)
            {
                self.report(CallEvent::Message(message));
            }
        }
        check_status(&body.trailers().await?.unwrap_or(head.headers))?;
        match answers {
            Answers::One => take_message(&mut received).context("the answer has no message"),
            Answers::Stream => bail!("the stream has ended"),
        }
    }

    fn head(&self, path: &'static str) -> http::Result<Request<()>> {
        let uri = Uri::builder()
            .scheme(Scheme::HTTP)
            .authority(self.authority.clone())
            .path_and_query(PathAndQuery::from_static(path))
            .build()?;
        Request::post(uri)
            .header(
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/grpc"),
            )
            .header(header::TE, HeaderValue::from_static("trailers"))
            .body(())
    }

    fn report(&self, event: CallEvent) {
        // The receiver is gone once the load has ended.
        let _ = self.events.send(Ok(event));
    }
}

fn check_status(headers: &HeaderMap) -> anyhow::Result<()> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let status = text("grpc-status").context("the call ended without a status")?;
    ensure!(
        status == "0",
        "status {status}: {}",
        text("grpc-message").unwrap_or_default()
    );
    Ok(())
}

fn with_prefix(message: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    bytes.put_u8(0);
    bytes.put_u32(message.len() as u32);
    bytes.put_slice(message);
    bytes.freeze()
}

/// Removes the first message, if all of it has arrived.
fn take_message(received: &mut BytesMut) -> Option<Bytes> {
    let length = received.get(1..PREFIX_BYTES)?.get_u32() as usize;
    if received.len() - PREFIX_BYTES < length {
        return None;
    }
    received.advance(PREFIX_BYTES);
    Some(received.split_to(length).freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_taken_only_when_it_is_complete() {
        let mut received = BytesMut::new();
        let mut messages = Vec::new();
        for byte in [with_prefix(b"first"), with_prefix(b"")].concat() {
            received.put_u8(byte);
            messages.extend(take_message(&mut received));
        }
        assert_eq!(messages, ["first", ""]);
        assert!(received.is_empty());
    }
}
