//! The adapter's HTTP/2 server, which is built on the crate `h2`. This crate owns the calls of a
//! connection and their limits, and charges them to the memory budget (`etcd-memory`). It may not
//! know etcd's messages, the journal, or the adapter's settings.
//!
//! Each connection has one task, which reads the input, runs the calls, and sends all finished
//! responses in one write.
//!
//! `wire` runs `h2`, which implements the protocol. [`session`] passes input bytes to it, starts
//! and polls calls, and collects output bytes. It does no I/O and reads the clock only to enforce
//! limits. [`connection`] gives the session a socket, timers and the signal to drain. The meaning
//! of requests is left to [`RequestHandler`].
//!
//! Whatever a client sends, nothing here panics, and no stream blocks another one. Flow control,
//! backpressure and rate limits keep every buffer bounded: see the constants of [`session`].

mod authority;
pub mod connection;
#[cfg(feature = "testing")]
pub mod fuzz;
pub mod grpc;
mod inbox;
mod send;
pub mod session;
mod streams;
#[cfg(test)]
mod tests;
mod wakes;
mod wire;

use bytes::Bytes;
use etcd_memory::HeldResponseMemory;
use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;

pub use inbox::RequestBody;
pub use wire::PREFACE;

/// A response of one message, and the memory that it holds until it is sent.
pub struct UnaryResponse {
    /// The message, or its first piece.
    pub message: Bytes,
    /// The other pieces of a long message. `held` must count their memory.
    pub rest: Option<MessagePieces>,
    pub held: Option<HeldResponseMemory>,
}

/// The pieces of a message. Each is made only once the previous one is sent.
pub type MessagePieces = Box<dyn Iterator<Item = Bytes> + Send>;

impl From<Bytes> for UnaryResponse {
    fn from(message: Bytes) -> UnaryResponse {
        UnaryResponse {
            message,
            rest: None,
            held: None,
        }
    }
}

/// Set this as the `source` of a call's `Status` to mark that the call has had no effect and never
/// will. The stream of such a call is reset with REFUSED_STREAM, which makes clients retry.
#[derive(Debug, thiserror::Error)]
#[error("nothing was done")]
pub struct CallHadNoEffect;

fn is_untouched(status: &Status) -> bool {
    std::error::Error::source(status).is_some_and(|source| source.is::<CallHadNoEffect>())
}

/// Answers the requests of a connection. Implemented by the services and, in tests, by an echo.
pub trait RequestHandler: Send + Unpin + 'static {
    /// Identifies which unary gRPC call a request asks for. [`RequestHandler::unary`] derives it
    /// from the headers.
    type Call: Clone + Send + Sync + Unpin;

    /// Returns the unary call that these headers request. The request then goes to
    /// [`RequestHandler::answer`]. If this returns `None`, the request goes to
    /// [`RequestHandler::serve`] instead.
    fn unary(&self, request: &Request<()>) -> Option<Self::Call>;

    /// The longest message for [`RequestHandler::answer`], in bytes. Longer ones go to
    /// [`RequestHandler::serve`], which refuses them.
    fn message_bytes_max(&self) -> usize;

    /// Bytes of memory that decoding the message takes, in addition to the message itself.
    fn decoded_bytes(&self, _call: &Self::Call, _message: &[u8]) -> usize {
        0
    }

    /// Answers a request message. `message` comes without gRPC's length prefix, whereas the
    /// response must include the prefix.
    fn answer(
        &self,
        call: Self::Call,
        message: Bytes,
    ) -> BoxFuture<'static, Result<UnaryResponse, Status>>;

    /// Answers all other requests. The request carries its
    /// [`RequestCharge`](etcd_memory::RequestCharge) as an HTTP extension, and the handler must
    /// charge what it keeps of the body. The response carries its [`HeldResponseMemory`] in the
    /// same way.
    fn serve(&self, request: Request<RequestBody>) -> BoxFuture<'static, Response<Body>>;
}
