//! Tests with the `h2` crate as client.

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use h2::client::{Builder, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use tonic::Status;
use tonic::body::Body;

use super::*;
use crate::RequestBody;

async fn connect<A: RequestHandler>(handler: A, builder: &Builder) -> SendRequest<Bytes> {
    let (mut pipe, _) = serve(handler, transport(10_000), CancellationToken::new());
    // Strip the preface that `h2` sends, because `Http2Connection` expects its caller to have read
    // it.
    let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
    tokio::spawn(async move {
        let mut ours = ours;
        let mut preface = [0; 24];
        ours.read_exact(&mut preface).await.unwrap();
        assert_eq!(&preface, frame::PREFACE);
        let _ = tokio::io::copy_bidirectional(&mut ours, &mut pipe).await;
    });
    let (client, connection) = builder.handshake::<_, Bytes>(theirs).await.unwrap();
    tokio::spawn(async move {
        let _ = connection.await;
    });
    client
}

fn post(path: &str) -> Request<()> {
    let uri = format!("http://echo{path}");
    Request::builder()
        .method(Method::POST)
        .uri(uri)
        .header("content-type", "application/grpc")
        .body(())
        .unwrap()
}

/// Sends all data, as the flow-control windows allow.
async fn send(mut stream: SendStream<Bytes>, mut data: Bytes) -> Result<(), h2::Error> {
    while !data.is_empty() {
        stream.reserve_capacity(data.len());
        let capacity = std::future::poll_fn(|context| stream.poll_capacity(context)).await;
        let Some(capacity) = capacity else {
            return Ok(());
        };
        let piece = data.split_to(capacity?.min(data.len()));
        stream.send_data(piece, false)?;
    }
    stream.send_data(Bytes::new(), true)
}

async fn receive(mut body: RecvStream) -> Result<(Vec<u8>, Option<HeaderMap>), h2::Error> {
    let mut all = Vec::new();
    while let Some(piece) = body.data().await {
        let piece = piece?;
        body.flow_control().release_capacity(piece.len())?;
        all.extend_from_slice(&piece);
    }
    Ok((all, body.trailers().await?))
}

async fn call(
    client: SendRequest<Bytes>,
    path: &str,
    data: Bytes,
) -> Result<(Vec<u8>, Option<HeaderMap>), h2::Error> {
    let (response, stream) = client.ready().await?.send_request(post(path), false)?;
    let received = async { receive(response.await?.into_body()).await };
    tokio::try_join!(send(stream, data), received).map(|((), received)| received)
}

fn message(number: usize, length: usize) -> Vec<u8> {
    (0..length).map(|at| (at * 31 + number) as u8).collect()
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_each_get_their_own_response() {
    let client = connect(EchoHandler::default(), &Builder::new()).await;
    let calls = (0..1000).map(|number| {
        let client = client.clone();
        let message = message(number, number * number % 50_000);
        async move {
            let path = if number % 3 == 0 { "/Stream" } else { "/Echo" };
            let (answer, trailers) = call(client, path, enveloped(&message)).await.unwrap();
            assert_eq!(answer, enveloped(&message), "{number}");
            assert_eq!(trailers.is_some(), path == "/Echo");
        }
    });
    join_all(calls).await;
}

#[tokio::test(start_paused = true)]
async fn large_messages_go_through_small_windows() {
    for window in [100, 16_384, 1 << 20] {
        let builder = Builder::new()
            .initial_window_size(window)
            .initial_connection_window_size(65_535 + window)
            .clone();
        let client = connect(EchoHandler::default(), &builder).await;
        let length = if window < 1000 { 100_000 } else { 5 << 20 };
        let large = message(7, length);
        let both = ["/Echo", "/Stream"].map(|path| {
            let client = client.clone();
            let large = enveloped(&large);
            async move { call(client, path, large).await.unwrap().0 }
        });
        for answer in join_all(both).await {
            assert!(answer == enveloped(&large), "{window}");
        }
        // Many small responses do not wait for a large one that the client does not read.
        let (response, mut unread) = client
            .clone()
            .ready()
            .await
            .unwrap()
            .send_request(post("/Large"), false)
            .unwrap();
        unread
            .send_data(enveloped(&60_000u32.to_be_bytes()), true)
            .unwrap();
        let unread = response.await.unwrap();
        for number in 0..10 {
            assert!(
                call(client.clone(), "/Echo", enveloped(&message(number, 100)))
                    .await
                    .is_ok()
            );
        }
        assert_eq!(receive(unread.into_body()).await.unwrap().0.len(), 60_005);
    }
}

/// Transfers several times as much as the stream window and the connection window allow. That works
/// only if the server sends WINDOW_UPDATEs for all consumed bytes.
#[tokio::test(start_paused = true)]
async fn the_window_is_extended_again_and_again() {
    let client = connect(EchoHandler::default(), &Builder::new()).await;
    let large = enveloped(&message(1, 3 << 20));
    for path in ["/Echo", "/Stream"] {
        for _ in 0..8 {
            assert!(call(client.clone(), path, large.clone()).await.unwrap().0 == large);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_is_cancelled_when_its_client_leaves() {
    let echo = EchoHandler::default();
    let client = connect(echo.clone(), &Builder::new()).await;
    let (response, mut stream) = client
        .clone()
        .ready()
        .await
        .unwrap()
        .send_request(post("/Hold"), false)
        .unwrap();
    stream.send_data(enveloped(b"x"), true).unwrap();
    while echo.in_flight() == 0 {
        tokio::task::yield_now().await;
    }
    drop((response, stream));
    while echo.in_flight() > 0 {
        tokio::task::yield_now().await;
    }
    assert!(call(client, "/Echo", enveloped(b"x")).await.is_ok());
}

/// A service that answers with the method and path that a handler sees. One of its calls panics.
#[derive(Clone)]
struct Teapot;

impl RequestHandler for Teapot {
    type Call = ();

    fn unary(&self, request: &Request<()>) -> Option<()> {
        (request.uri().path() == "/Panic").then_some(())
    }

    fn message_bytes_max(&self) -> usize {
        1000
    }

    fn answer(&self, (): (), _: Bytes) -> BoxFuture<'static, Result<crate::UnaryResponse, Status>> {
        Box::pin(async { panic!("deliberate panic for the test") })
    }

    fn serve(&self, request: Request<RequestBody>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move {
            let text = format!("{} {}", request.method(), request.uri());
            Response::builder()
                .status(StatusCode::IM_A_TEAPOT)
                .body(Body::new(http_body_util::Full::from(text)))
                .unwrap()
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_panics_harms_no_other() {
    let client = connect(Teapot, &Builder::new()).await;
    let error = call(client.clone(), "/Panic", enveloped(b"x"))
        .await
        .unwrap_err();
    assert_eq!(error.reason(), Some(h2::Reason::INTERNAL_ERROR));
    assert!(call(client, "/else", Bytes::new()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn pages_are_answered_with_their_length() {
    let client = connect(Teapot, &Builder::new()).await;
    for (method, body) in [(Method::GET, "GET /page?x=1"), (Method::HEAD, "")] {
        let request = Request::builder()
            .method(method)
            .uri("http://odd/page?x=1")
            .body(())
            .unwrap();
        let (response, _) = client
            .clone()
            .ready()
            .await
            .unwrap()
            .send_request(request, true)
            .unwrap();
        let response = response.await.unwrap();
        assert_eq!(response.status(), StatusCode::IM_A_TEAPOT);
        assert!(response.headers().contains_key("content-length"));
        assert_eq!(
            receive(response.into_body()).await.unwrap().0,
            body.as_bytes()
        );
    }
    // A message that is too long for a unary call goes to the handler, which refuses it.
    let (answer, _) = call(client, "/Panic", enveloped(&[0; 1001])).await.unwrap();
    assert_eq!(answer, b"POST /Panic");
}
