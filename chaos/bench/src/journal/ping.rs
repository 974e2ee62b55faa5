//! Measures the round trip of one message on this machine, over the network stack that the journal
//! uses: one bidirectional stream, one message in flight, and the echo server in a separate
//! process.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_load::{Latency, histogram, latency};
use futures::Stream;
use proto::bench::Ball;
use proto::bench::ping_client::PingClient;
use proto::bench::ping_server::{Ping, PingServer};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};

/// The hidden command of `chaos` that runs the echo server.
pub const SERVE: &str = "ping-server";

const BALL_BYTES: usize = 256;
/// Round trips that are not measured.
const WARM_UP: u32 = 500;

pub async fn measure(duration: Duration) -> anyhow::Result<Latency> {
    let server = Echo::start()?;
    let channel = Endpoint::from_shared(server.address.clone())?
        .tcp_nodelay(true)
        .connect()
        .await?;
    let (send, balls) = mpsc::channel(1);
    let mut back = PingClient::new(channel)
        .ping(ReceiverStream::new(balls))
        .await?
        .into_inner();
    let ball = Ball {
        payload: Bytes::from(vec![0x5a; BALL_BYTES]),
    };

    let mut latencies = histogram();
    let mut begun = Instant::now();
    let mut number = 0;
    while begun.elapsed() < duration {
        let before = Instant::now();
        send.send(ball.clone()).await?;
        ensure!(back.message().await?.is_some(), "the echo stopped");
        number += 1;
        if number == WARM_UP {
            begun = Instant::now();
            latencies = histogram();
        }
        latencies.saturating_record(before.elapsed().as_micros() as u64);
    }
    Ok(latency(&latencies))
}

/// Runs the echo server until standard input ends. Prints its port.
pub fn serve() -> anyhow::Result<()> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(echo())
}

async fn echo() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?.port());
    std::io::stdout().flush()?;
    let incoming = TcpListenerStream::new(listener).map(|stream| {
        stream.inspect(|stream| {
            let _ = stream.set_nodelay(true);
        })
    });
    let parent_is_gone = tokio::task::spawn_blocking(|| std::io::stdin().lines().for_each(drop));
    tokio::select! {
        biased;
        _ = parent_is_gone => Ok(()),
        served = Server::builder().add_service(PingServer::new(Echoes)).serve_with_incoming(incoming) => Ok(served?),
    }
}

/// The echo server's process. It ends when its standard input closes, so it never outlives the
/// benchmark's process.
struct Echo {
    child: Child,
    address: String,
}

impl Echo {
    fn start() -> anyhow::Result<Echo> {
        let mut child = Command::new(std::env::current_exe()?)
            .arg(SERVE)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the echo server")?;
        let mut port = String::new();
        BufReader::new(child.stdout.take().expect("it was piped")).read_line(&mut port)?;
        ensure!(!port.trim().is_empty(), "the echo server did not start");
        Ok(Echo {
            child,
            address: format!("http://127.0.0.1:{}", port.trim()),
        })
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct Echoes;

#[tonic::async_trait]
impl Ping for Echoes {
    type PingStream = std::pin::Pin<Box<dyn Stream<Item = Result<Ball, Status>> + Send>>;

    async fn ping(
        &self,
        balls: Request<Streaming<Ball>>,
    ) -> Result<Response<Self::PingStream>, Status> {
        Ok(Response::new(Box::pin(balls.into_inner())))
    }
}
