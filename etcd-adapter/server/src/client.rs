//! The HTTP/1.1 client, with which commands read the pages of adapters, and members those of stock
//! etcd.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use journal_client::transport::Io;

/// Sends one request over this connection, and closes it. Fails if the body of the response is
/// longer than `bytes_max`. The caller sets the time limit.
pub async fn send(
    connection: impl Io,
    request: Request<Bytes>,
    bytes_max: usize,
) -> anyhow::Result<Response<Bytes>> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(connection)).await?;
    // The connection ends when `sender` is dropped.
    let answer = async move {
        let (head, body) = sender
            .send_request(request.map(Full::new))
            .await?
            .into_parts();
        let body = Limited::new(body, bytes_max)
            .collect()
            .await
            .map_err(anyhow::Error::from_boxed)?;
        anyhow::Ok(Response::from_parts(head, body.to_bytes()))
    };
    tokio::join!(answer, connection).0
}
