//! A client of the JSON gateway over one HTTP/1.1 connection.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use local_cluster::PATIENCE;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::world::World;

pub struct Client {
    requests: SendRequest<Full<Bytes>>,
    /// Closes the connection when this client is dropped.
    _connection: JoinSet<()>,
}

impl Client {
    pub async fn of(world: &World) -> Client {
        Client::connect(&world.adapter.addresses[0]).await
    }

    pub async fn connect(address: &str) -> Client {
        let socket = TcpStream::connect(address).await.unwrap();
        let (requests, connection) = handshake(TokioIo::new(socket)).await.unwrap();
        let mut task = JoinSet::new();
        task.spawn(async move { drop(connection.await) });
        Client {
            requests,
            _connection: task,
        }
    }

    pub async fn send(
        &mut self,
        headers: &[(&str, &str)],
        path: &str,
        body: &str,
    ) -> Response<Incoming> {
        let mut request = if body.is_empty() {
            Request::get(path)
        } else {
            Request::post(path)
        };
        if headers.iter().all(|(name, _)| *name != "host") {
            request = request.header("host", "adapter");
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.requests.ready().await.unwrap();
        let request = request.body(Full::from(body.to_owned())).unwrap();
        timeout(PATIENCE, self.requests.send_request(request))
            .await
            .expect("an answer")
            .unwrap()
    }

    /// Sends a request, and returns the HTTP status and the response body. If `body` is empty, the
    /// request is a GET.
    pub async fn ask(&mut self, path: &str, body: &str) -> (u16, Value) {
        self.ask_with(&[], path, body).await
    }

    pub async fn ask_with(
        &mut self,
        headers: &[(&str, &str)],
        path: &str,
        body: &str,
    ) -> (u16, Value) {
        read(self.send(headers, path, body).await).await
    }

    /// Sends a request and returns its stream of responses. The stream ends when the connection
    /// closes.
    pub async fn open(mut self, path: &str, body: &str) -> Lines {
        let response = self.send(&[], path, body).await;
        assert_eq!(response.status(), 200);
        Lines {
            body: response.into_body(),
            _client: self,
        }
    }
}

/// Returns the HTTP status and the body. A body of several JSON lines becomes an array. A body that
/// is not JSON becomes a string.
pub async fn read(response: Response<Incoming>) -> (u16, Value) {
    let status = response.status().as_u16();
    let text = response.into_body().collect().await.unwrap().to_bytes();
    let values = serde_json::Deserializer::from_slice(&text)
        .into_iter()
        .collect::<Result<Vec<Value>, _>>();
    let value = match values {
        Ok(mut values) if values.len() <= 1 => values.pop().unwrap_or_default(),
        Ok(values) => values.into(),
        Err(_) => String::from_utf8_lossy(&text).into(),
    };
    (status, value)
}

/// A stream of responses.
pub struct Lines {
    body: Incoming,
    _client: Client,
}

impl Lines {
    /// Returns the next line. Like real clients, this method reads chunks until one ends with a
    /// line feed, and then parses all that it has read.
    pub async fn next(&mut self) -> Value {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            let frame = timeout(PATIENCE, self.body.frame())
                .await
                .expect("one more line");
            line.extend(
                frame
                    .expect("the stream must stay open")
                    .unwrap()
                    .into_data()
                    .unwrap(),
            );
        }
        serde_json::from_slice(&line).unwrap()
    }
}
