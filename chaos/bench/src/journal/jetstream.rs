//! Three servers of NATS with one replicated JetStream stream, under the same load generator as a
//! journal.
//!
//! The client speaks NATS's text protocol itself, so that it costs the shared processors as little
//! as ours does. It connects to the stream's leader, and writes all waiting messages at once.

use std::collections::HashMap;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use local_cluster::{Ports, Process};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::load::{self, Target};
use super::{Load, Plan, STREAMS, value};

const SERVERS: usize = 3;
/// The name of the stream, and its subject.
const STREAM: &str = "figures";
/// How long the servers may take to elect their leaders.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// When JetStream syncs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syncs {
    /// `sync_interval: always`: before it acknowledges.
    Always,
    /// Its default: every two minutes.
    Periodically,
}

/// Starts the servers in `dir`, and runs `appenders` publishers, each of which waits for its
/// acknowledgement before it sends the next message. `plan.server_pids` is not read.
pub async fn closed(
    program: &Path,
    dir: &Path,
    syncs: Syncs,
    appenders: usize,
    plan: &Plan,
) -> anyhow::Result<Load> {
    let ports = Ports::claim()?;
    let servers = (0..SERVERS).map(|number| start(program, dir, syncs, &ports, number));
    let servers = servers.collect::<anyhow::Result<Vec<_>>>()?;
    let deadline = Instant::now() + START_TIMEOUT;
    let leader = loop {
        let created = timeout(Duration::from_secs(3), create_stream(ports.of(0, 0))).await;
        match created.context("no answer").flatten() {
            Ok(leader) => break leader,
            Err(error) if Instant::now() > deadline => {
                return Err(error.context("JetStream does not start"));
            }
            Err(_) => sleep(Duration::from_millis(200)).await,
        }
    };
    let connections = (0..STREAMS).map(|number| Connection::open(ports.of(leader, 0), number));
    let publishers = Publishers {
        connections: futures::future::try_join_all(connections).await?,
        value: value(),
    };
    let plan = Plan {
        server_pids: servers.iter().map(Process::pid).collect(),
        ..*plan
    };
    Ok(load::closed(Arc::new(publishers), appenders, &plan).await)
}

fn start(
    program: &Path,
    dir: &Path,
    syncs: Syncs,
    ports: &Ports,
    number: usize,
) -> anyhow::Result<Process> {
    let address = |number, which| format!("127.0.0.1:{}", ports.of(number, which));
    let routes: Vec<_> = (0..SERVERS)
        .map(|other| format!("nats://{}", address(other, 1)))
        .collect();
    let mut config = json!({
        "server_name": format!("n{number}"),
        "listen": address(number, 0),
        "cluster": { "name": "figures", "listen": address(number, 1), "routes": routes },
        "jetstream": { "store_dir": dir.join(format!("n{number}")) },
    });
    if syncs == Syncs::Always {
        config["jetstream"]["sync_interval"] = "always".into();
    }
    let file = dir.join(format!("n{number}.conf"));
    std::fs::write(&file, serde_json::to_string_pretty(&config)?)?;
    let mut command = Command::new(program);
    command.arg("--config").arg(&file);
    Ok(Process::spawn(command, &file.with_extension("log"))?)
}

/// Creates the stream unless it exists. Returns the number of its leader, once both followers are
/// up to date.
async fn create_stream(port: u16) -> anyhow::Result<usize> {
    let connection = Connection::open(port, STREAMS).await?;
    let config =
        json!({ "name": STREAM, "subjects": [STREAM], "storage": "file", "num_replicas": SERVERS });
    connection
        .request(
            &format!("$JS.API.STREAM.CREATE.{STREAM}"),
            config.to_string().as_bytes(),
        )
        .await?;
    let info = connection
        .request(&format!("$JS.API.STREAM.INFO.{STREAM}"), b"")
        .await?;
    let info: Value = serde_json::from_slice(&info)?;
    let are_current =
        (0..SERVERS - 1).all(|follower| info["cluster"]["replicas"][follower]["current"] == true);
    ensure!(are_current, "the stream is not replicated: {info}");
    let leader = info["cluster"]["leader"]
        .as_str()
        .and_then(|name| name.strip_prefix('n')?.parse().ok());
    leader.with_context(|| format!("the stream has no leader: {info}"))
}

struct Publishers {
    connections: Vec<Connection>,
    value: Bytes,
}

impl Target for Publishers {
    async fn put(&self, worker: usize) -> Result<(), String> {
        let connection = &self.connections[worker % self.connections.len()];
        let answer = connection
            .request(STREAM, &self.value)
            .await
            .map_err(|error| error.to_string())?;
        // An acknowledgement is `{"stream":"figures","seq":7}`, and a refusal begins with
        // `{"error":`.
        if answer.starts_with(br#"{"stream":"#) {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&answer).into_owned())
        }
    }
}

struct Connection {
    /// Answers arrive at the subject `inbox.NUMBER.REQUEST`.
    number: usize,
    shared: Arc<Shared>,
    _tasks: JoinSet<anyhow::Result<()>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    has_unsent: Notify,
}

#[derive(Default)]
struct State {
    unsent: Vec<u8>,
    requests: u64,
    unanswered: HashMap<u64, oneshot::Sender<Vec<u8>>>,
}

impl Connection {
    async fn open(port: u16, number: usize) -> anyhow::Result<Connection> {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;
        socket
            .write_all(
                format!("CONNECT {{\"verbose\":false}}\r\nSUB inbox.{number}.* 1\r\n").as_bytes(),
            )
            .await?;
        let (reader, writer) = socket.into_split();
        let shared = Arc::<Shared>::default();
        let mut tasks = JoinSet::new();
        tasks.spawn(read(reader, shared.clone()));
        tasks.spawn(write(writer, shared.clone()));
        Ok(Connection {
            number,
            shared,
            _tasks: tasks,
        })
    }

    /// Never returns if the connection breaks. The load counts such a request as failed when it
    /// ends.
    async fn request(&self, subject: &str, body: &[u8]) -> anyhow::Result<Vec<u8>> {
        let (send, answer) = oneshot::channel();
        {
            let state = &mut *self.shared.state.lock();
            state.requests += 1;
            state.unanswered.insert(state.requests, send);
            write!(
                state.unsent,
                "PUB {subject} inbox.{}.{} {}\r\n",
                self.number,
                state.requests,
                body.len()
            )?;
            state.unsent.extend_from_slice(body);
            state.unsent.extend_from_slice(b"\r\n");
        }
        self.shared.has_unsent.notify_one();
        Ok(answer.await?)
    }
}

async fn write(mut socket: OwnedWriteHalf, shared: Arc<Shared>) -> anyhow::Result<()> {
    loop {
        shared.has_unsent.notified().await;
        let unsent = std::mem::take(&mut shared.state.lock().unsent);
        socket.write_all(&unsent).await?;
    }
}

async fn read(socket: OwnedReadHalf, shared: Arc<Shared>) -> anyhow::Result<()> {
    let mut socket = BufReader::with_capacity(64 << 10, socket);
    let mut line = String::new();
    while socket.read_line(&mut line).await? > 0 {
        let mut words = line.split_ascii_whitespace();
        match (words.next(), words.next(), words.next_back()) {
            (Some("MSG"), Some(subject), Some(bytes)) => {
                let mut body = vec![0; bytes.parse::<usize>()? + 2];
                socket.read_exact(&mut body).await?;
                let request: u64 = subject.rsplit('.').next().unwrap_or_default().parse()?;
                if let Some(answer) = shared.state.lock().unanswered.remove(&request) {
                    drop(answer.send(body));
                }
            }
            (Some("PING"), ..) => {
                shared.state.lock().unsent.extend_from_slice(b"PONG\r\n");
                shared.has_unsent.notify_one();
            }
            (Some("-ERR"), ..) => bail!("{line}"),
            _ => {}
        }
        line.clear();
    }
    Ok(())
}
