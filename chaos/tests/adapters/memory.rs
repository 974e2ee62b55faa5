//! A tenant sends the largest and best-compressing messages to every method, and the adapter
//! process must stay within its memory. Methods and fields come from the protocol's tables, so a
//! new method or field is attacked, too.
//!
//! `ONLY_METHODS=Lock,Txn` limits the tests to the methods whose paths end in these words.

use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;

use etcd_http2::fuzz::frame::{self, PREFACE, flag, kind};
use etcd_http2::fuzz::{self, hpack};
use local_cluster::{Client, Deployment, PATIENCE, eventually, let_pass};
use prost::encoding;
use proto::etcd::auth_client::AuthClient;
use proto::etcd::*;
use proto::schema::{self, FieldKind, FieldSchema, MethodSchema};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::support::metric_value;

const BUDGET_BYTES: u64 = 128 << 20;
/// Calls of each method that are open at once.
const CALLS: usize = 500;
/// Connections over which the gRPC calls are spread. Each call of the gateway has a connection of
/// its own.
const CONNECTIONS: usize = 50;
/// Bytes of a filled field, so that its message is just below the default limit.
const FILLED_BYTES: usize = 2_000_001;
/// Empty elements in a filled list: just below the limit for a Txn, which is the largest that the
/// adapter decodes.
const ELEMENTS: usize = proto::codec::TXN_OPERATIONS_MAX - 10;
/// How long the calls of a method stay open at least.
const ATTACK_TIME: Duration = Duration::from_secs(1);
/// The tenant's name, password and role, and the prefix of its keys. Every string that is not
/// filled has it.
const TENANT: &str = "x";
/// A field that no message has.
static UNKNOWN: FieldSchema = FieldSchema {
    number: 99,
    name: "unknown",
    json_name: "unknown",
    kind: FieldKind::Bytes,
    repeated: false,
    oneof: None,
};

/// The path to the field that is filled, through the nested messages that contain it.
type Shape = Vec<&'static FieldSchema>;

/// All ways to make a message large: by an unknown field, by each string, and by each list, down to
/// `depth` levels.
fn shapes(message: &'static schema::MessageSchema, depth: usize) -> Vec<Shape> {
    let mut all = vec![vec![&UNKNOWN]];
    for field in message.fields {
        if field.repeated || matches!(field.kind, FieldKind::String | FieldKind::Bytes) {
            all.push(vec![field]);
        }
        if let (FieldKind::Message(nested), Some(depth)) = (field.kind, depth.checked_sub(1)) {
            all.extend(
                shapes(nested, depth)
                    .into_iter()
                    .map(|rest| [vec![field], rest].concat()),
            );
        }
    }
    all
}

/// The strings that get the tenant's name, so that the message passes the checks of permissions.
/// Ends of ranges stay empty, because the tenant's keys would not cover them.
fn named(
    message: &'static schema::MessageSchema,
    filled: &FieldSchema,
) -> Vec<&'static FieldSchema> {
    let is_string = |field: &&FieldSchema| {
        matches!(field.kind, FieldKind::String | FieldKind::Bytes) && !field.repeated
    };
    let is_free = |field: &&FieldSchema| {
        field.number != filled.number && field.oneof.is_none() && field.name != "range_end"
    };
    message
        .fields
        .iter()
        .filter(is_string)
        .filter(is_free)
        .collect()
}

fn protobuf(message: &'static schema::MessageSchema, shape: &[&'static FieldSchema]) -> Vec<u8> {
    let field = shape[0];
    let mut out = Vec::new();
    for other in named(message, field) {
        encoding::string::encode(other.number, &TENANT.to_owned(), &mut out);
    }
    let values = match field.kind {
        FieldKind::Message(nested) if shape.len() > 1 => vec![protobuf(nested, &shape[1..])],
        FieldKind::Enum(_) => vec![vec![0; FILLED_BYTES]],
        _ if field.repeated => vec![Vec::new(); ELEMENTS],
        _ => vec![vec![b'x'; FILLED_BYTES]],
    };
    encoding::bytes::encode_repeated(field.number, &values, &mut out);
    out
}

fn json(message: &'static schema::MessageSchema, shape: &[&'static FieldSchema]) -> String {
    let field = shape[0];
    let list = |element: &str| vec![element; ELEMENTS].join(",");
    let value = match field.kind {
        FieldKind::Message(nested) if shape.len() > 1 => json(nested, &shape[1..]),
        FieldKind::Message(_) => list("{}"),
        FieldKind::Enum(_) => list("0"),
        _ if field.repeated => list("\"\""),
        FieldKind::String => format!("\"{}\"", "x".repeat(FILLED_BYTES)),
        // `xxx` in base64.
        _ => format!("\"{}\"", "eHh4".repeat(FILLED_BYTES / 3)),
    };
    let value = if field.repeated {
        format!("[{value}]")
    } else {
        value
    };
    let short = |other: &FieldSchema| {
        if matches!(other.kind, FieldKind::Bytes) {
            "eA=="
        } else {
            TENANT
        }
    };
    let others: String = named(message, field)
        .into_iter()
        .map(|other| format!("\"{}\":\"{}\",", other.name, short(other)))
        .collect();
    format!("{{{others}\"{}\":{value}}}", field.name)
}

fn compressed(message: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(message).unwrap();
    let mut message = fuzz::enveloped(&encoder.finish().unwrap()).to_vec();
    message[0] = 1;
    message
}

/// The bytes that each connection sends, for compressed calls of this method. Streams are left
/// open.
fn grpc_calls(method: &MethodSchema, token: &str) -> Option<Vec<bytes::Bytes>> {
    let messages: Vec<_> = shapes(method.request, 2)
        .iter()
        .map(|shape| compressed(&protobuf(method.request, shape)))
        .collect();
    let mut headers = fuzz::request(method.path);
    hpack::write_header(b"grpc-encoding", b"gzip", &mut headers);
    hpack::write_header(b"token", token.as_bytes(), &mut headers);
    let end = if method.streams_requests {
        0
    } else {
        flag::END_STREAM
    };
    let mut messages = messages.iter().cycle();
    let connection = |_| {
        let mut out = PREFACE.to_vec();
        frame::write_settings(&[], &mut out);
        for (call, message) in messages.by_ref().take(CALLS / CONNECTIONS).enumerate() {
            fuzz::write(
                kind::HEADERS,
                flag::END_HEADERS,
                2 * call as u32 + 1,
                &headers,
                &mut out,
            );
            fuzz::write(kind::DATA, end, 2 * call as u32 + 1, message, &mut out);
        }
        bytes::Bytes::from(out)
    };
    Some((0..CONNECTIONS).map(connection).collect())
}

/// Like `grpc_calls`, over the JSON gateway. `None` if the gateway does not offer the method.
fn json_calls(method: &MethodSchema, token: &str) -> Option<Vec<bytes::Bytes>> {
    let (path, _) = etcd_server::gateway::ROUTES
        .iter()
        .find(|(_, grpc_path)| *grpc_path == method.path)?;
    let request = |shape: &Shape| {
        let body = json(method.request, shape);
        // A stream is left open by announcing one byte too many.
        let length = body.len() + usize::from(method.streams_requests);
        let head = format!(
            "POST /v3/{path} HTTP/1.1\r\nHost: a\r\nAuthorization: {token}\r\nContent-Length: {length}\r\n\r\n"
        );
        bytes::Bytes::from(head + &body)
    };
    let requests: Vec<_> = shapes(method.request, 2).iter().map(request).collect();
    Some(requests.into_iter().cycle().take(CALLS).collect())
}

/// Opens a connection for each element, and sends it. The connections stay open until the result is
/// dropped.
async fn attack(address: SocketAddr, connections: Vec<bytes::Bytes>) -> JoinSet<()> {
    let mut open = JoinSet::new();
    for bytes in connections {
        let mut socket = TcpStream::connect(address).await.unwrap();
        // Reset the connection at the end. Otherwise the adapter would go on to parse a gigabyte
        // for each method.
        socket.set_zero_linger().unwrap();
        open.spawn(async move {
            let _ = socket.write_all(&bytes).await;
            std::future::pending::<()>().await;
        });
    }
    open
}

/// Enables Auth with the tenant, and returns the tenant's token.
async fn tenant(client: &Client) -> String {
    let mut auth = AuthClient::new(client.channel.clone());
    for name in ["root", TENANT] {
        auth.user_add(AuthUserAddRequest {
            name: name.into(),
            password: name.into(),
            ..Default::default()
        })
        .await
        .unwrap();
        auth.role_add(AuthRoleAddRequest { name: name.into() })
            .await
            .unwrap();
        auth.user_grant_role(AuthUserGrantRoleRequest {
            user: name.into(),
            role: name.into(),
        })
        .await
        .unwrap();
    }
    let perm_type = proto::authpb::permission::Type::Readwrite.into();
    let perm = Some(proto::authpb::Permission {
        perm_type,
        key: TENANT.into(),
        range_end: "y".into(),
    });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest {
        name: TENANT.into(),
        perm,
    })
    .await
    .unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let login = AuthenticateRequest {
        name: TENANT.into(),
        password: TENANT.into(),
    };
    auth.authenticate(login).await.unwrap().into_inner().token
}

/// A size in bytes from the process's status, such as `VmRSS`.
fn status_bytes(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        .unwrap();
    line.trim()
        .strip_suffix(" kB")
        .unwrap()
        .parse::<u64>()
        .unwrap()
        << 10
}

/// Each method gets a new adapter, so that the data that the calls have stored does not add up.
async fn attack_every_method(calls: fn(&MethodSchema, &str) -> Option<Vec<bytes::Bytes>>) {
    let only = std::env::var("ONLY_METHODS").unwrap_or_default();
    for method in schema::METHODS
        .iter()
        .filter(|method| only.split(',').any(|word| method.path.ends_with(word)))
    {
        let flags = [
            format!("--max-client-memory-bytes={BUDGET_BYTES}"),
            "--bcrypt-cost=6".to_owned(),
        ];
        let deployment = Deployment::ephemeral().flags(flags).start().await.unwrap();
        let adapter = &deployment[0];
        let mut other = deployment.client(0);
        let token = tenant(&other).await;
        if let Some(connections) = calls(method, &token) {
            let pid = adapter.child("child").or(adapter.pid()).unwrap();
            let idle = status_bytes(pid, "VmRSS");
            let open = attack(adapter.endpoint(), connections).await;
            let mut put = tonic::Request::new(PutRequest {
                key: "x1".into(),
                value: vec![7; 1_000_000].into(),
                ..Default::default()
            });
            put.metadata_mut().insert("token", token.parse().unwrap());
            let (put, ()) = tokio::join!(
                timeout(PATIENCE, other.kv.put(put)),
                let_pass(ATTACK_TIME, "the length of the attack")
            );
            assert!(
                matches!(put, Ok(Ok(_))),
                "{}: the other client's put: {put:?}",
                method.path
            );
            drop(open);
            let held = "adapter_memory_bytes{part=\"connections\"}";
            eventually("the memory is released", async || {
                metric_value(adapter, held).await < 1 << 20
            })
            .await
            .unwrap();
            let grown = status_bytes(pid, "VmHWM").saturating_sub(idle);
            println!("{}: {} MiB above the idle size", method.path, grown >> 20);
            assert!(
                grown < 2 * BUDGET_BYTES,
                "{}: {} MiB above the idle size",
                method.path,
                grown >> 20
            );
        }
        drop(other);
        deployment.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "minutes of load: part of `make soak`"]
async fn no_grpc_method_takes_memory_beyond_the_budget() {
    attack_every_method(grpc_calls).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "minutes of load: part of `make soak`"]
async fn no_gateway_method_takes_memory_beyond_the_budget() {
    attack_every_method(json_calls).await;
}
