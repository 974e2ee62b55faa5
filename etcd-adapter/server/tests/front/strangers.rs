//! Noninterference: a caller learns nothing about keys on which it has no permission.
//!
//! Two adapters hold stores that differ only below the prefix `b/`. Both get the same requests, for
//! every method in etcd's protocol files and every path of the JSON gateway, and must give the same
//! responses and errors. The requests are generated from the protocol's schema, so a new method or
//! field is covered without a change here.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, Bytes};
use etcd_server::gateway::ROUTES;
use http::HeaderMap;
use http_body_util::{BodyExt, Full};
use local_cluster::PATIENCE;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use proto::etcd::{LeaseGrantRequest, PutRequest};
use proto::schema::{self, FieldKind, FieldSchema, METHODS, MessageSchema, MethodSchema};
use serde_json::{Map, Value, json};
use tokio::time::timeout;
use tower::ServiceExt;

use crate::transport::ask_http1;
use crate::users::{CHEAP_BCRYPT, Client, connect};
use crate::world::{World, bytes};

/// Fields that `SECURITY.md` lists as visible to all callers: the store's size and the journal's
/// length. The revision is visible too, but is compared, because the test gives both stores the
/// same number of writes.
const VISIBLE: [&str; 4] = ["dbSize", "dbSizeInUse", "raftIndex", "raftAppliedIndex"];
/// Fields that depend on random numbers or on the time.
const RANDOM: [&str; 6] = ["cluster_id", "member_id", "leader", "ID", "token", "TTL"];

/// Number of hidden keys. In the larger store each has a value of 1 MiB, so that a Txn can exceed
/// its work budget.
const HIDDEN_KEYS: usize = 14;
/// The larger store is less than one large put below this quota.
const QUOTA: &str = "--quota-backend-bytes=15500000";
/// A lease that has a hidden key in both stores.
const HIDDEN_LEASE: i64 = 2;

/// Keys and range ends within the permissions of `alice`.
const OWN: [&str; 4] = ["a/", "a/1", "a/2", "a0"];
/// Keys and range ends outside of them. Each store has only one of `b/large/0` and `b/small/0`.
const FOREIGN: [&str; 7] = ["b", "b/", "b/large/0", "b/small/0", "b0", "\0", ""];

/// An adapter whose hidden keys begin with `prefix` and have values of `value_bytes`. Returns its
/// clients, too: anonymous, `alice` and `root`.
async fn store(prefix: &str, value_bytes: usize) -> (World, [Client; 3]) {
    let mut world = World::with(&[CHEAP_BCRYPT, QUOTA]).await;
    for id in [1, HIDDEN_LEASE] {
        world
            .lease
            .lease_grant(LeaseGrantRequest { id, ttl: 3600 })
            .await
            .unwrap();
    }
    world.put("a/1", "own").await;
    for n in 0..HIDDEN_KEYS {
        let key = bytes(&format!("{prefix}{n}"));
        let value = vec![7; value_bytes].into();
        let lease = if n == 0 { HIDDEN_LEASE } else { 0 };
        world
            .kv
            .put(PutRequest {
                key,
                value,
                lease,
                ..Default::default()
            })
            .await
            .unwrap();
    }
    let anonymous = connect(&world.adapter);
    let (root, alice) = anonymous.enable_auth().await;
    (world, [anonymous, alice, root])
}

/// Generates requests in their JSON form, from a fixed seed.
struct Generator {
    state: u64,
    /// The share of keys, in quarters, that the present request takes from [`OWN`].
    own_quarters: usize,
}

impl Generator {
    fn below(&mut self, end: usize) -> usize {
        self.state = self
            .state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) as usize % end
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len())]
    }

    /// Requests for a method: the more fields it has, the more requests.
    fn requests(&mut self, method: &MethodSchema) -> Vec<Value> {
        let nested = |field: &FieldSchema| {
            if let FieldKind::Message(message) = field.kind {
                message.fields.len()
            } else {
                1
            }
        };
        let count = 1 + 2 * method.request.fields.iter().map(nested).sum::<usize>();
        let request = |_| {
            self.own_quarters = self.pick(&[0, 3, 4]);
            self.message(method.request, 4)
        };
        (0..count)
            .map(request)
            .chain(near_the_limits(method))
            .collect()
    }

    fn message(&mut self, message: &MessageSchema, depth: usize) -> Value {
        let oneof: Vec<_> = message
            .fields
            .iter()
            .filter(|field| field.oneof.is_some())
            .map(|it| it.name)
            .collect();
        // A watch stream without a watcher answers no other request.
        let chosen = if oneof.contains(&"create_request") {
            Some("create_request")
        } else {
            (!oneof.is_empty()).then(|| self.pick(&oneof))
        };
        let mut fields = Map::new();
        for field in message
            .fields
            .iter()
            .filter(|field| field.oneof.is_none() || Some(field.name) == chosen)
        {
            if depth == 0 && matches!(field.kind, FieldKind::Message(_)) {
                continue;
            }
            let value = if field.repeated {
                (0..self.below(3))
                    .map(|_| self.value(field, depth))
                    .collect()
            } else {
                self.value(field, depth)
            };
            fields.insert(field.name.into(), value);
        }
        fields.into()
    }

    fn value(&mut self, field: &FieldSchema, depth: usize) -> Value {
        match (field.kind, field.name) {
            (FieldKind::Message(message), _) => self.message(message, depth - 1),
            // The name of a lock or an election is never the caller's own, because such a call may
            // wait for ever.
            (FieldKind::Bytes, name) if name != "name" && self.below(4) < self.own_quarters => {
                base64(self.pick(&OWN))
            }
            (FieldKind::Bytes, _) => base64(self.pick(&FOREIGN)),
            (FieldKind::String, _) => self
                .pick(&["", "alice", "root", "a", "http://host:1"])
                .into(),
            (FieldKind::Bool, _) => (self.below(5) == 0).into(),
            (FieldKind::Enum(values), _) => self.pick(values).1.into(),
            (_, "TTL") => 3600.into(),
            (_, "ID") => self.pick(&[0, 1, HIDDEN_LEASE, 9]).into(),
            _ => self.pick(&[0, 0, 0, 0, 1, HIDDEN_LEASE, 9]).into(),
        }
    }
}

fn base64(text: &str) -> Value {
    STANDARD.encode(text).into()
}

/// Requests that exceed a limit in the larger store only: the quota, or the work budget of a Txn.
fn near_the_limits(method: &MethodSchema) -> Vec<Value> {
    let put = |key| json!({ "key": base64(key), "value": base64(&"x".repeat(900_000)) });
    let compare = json!({ "target": 3, "key": base64("b/"), "range_end": base64("b0"), "value": base64("x") });
    let compare = vec![compare; 128];
    match method.path {
        "/etcdserverpb.KV/Put" => vec![put("b/")],
        "/etcdserverpb.KV/Txn" => vec![
            json!({ "compare": compare }),
            json!({ "compare": compare, "failure": [{ "request_delete_range": { "key": base64("a/2") } }] }),
            json!({ "success": [{ "request_put": put("b/") }] }),
        ],
        _ => Vec::new(),
    }
}

/// Encodes the JSON form of a message as protobuf.
fn encode(message: &MessageSchema, json: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, values) in json.as_object().unwrap() {
        let field = message.field_named(name).unwrap();
        for value in values
            .as_array()
            .map_or(std::slice::from_ref(values), Vec::as_slice)
        {
            let bytes = match field.kind {
                FieldKind::Message(message) => encode(message, value),
                FieldKind::Bytes => STANDARD.decode(value.as_str().unwrap()).unwrap(),
                FieldKind::String => value.as_str().unwrap().as_bytes().to_vec(),
                _ => {
                    encode_key(field.number, WireType::Varint, &mut out);
                    encode_varint(
                        value.as_u64().or(value.as_bool().map(u64::from)).unwrap(),
                        &mut out,
                    );
                    continue;
                }
            };
            encode_key(field.number, WireType::LengthDelimited, &mut out);
            encode_varint(bytes.len() as u64, &mut out);
            out.extend(bytes);
        }
    }
    out
}

/// Decodes protobuf into a list of its fields.
fn decode(message: &MessageSchema, mut bytes: &[u8]) -> Value {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).unwrap();
        let field = message.field(number).unwrap();
        let varint = decode_varint(&mut bytes).unwrap();
        let value = if wire_type == WireType::Varint {
            Value::from(varint)
        } else {
            let content = bytes.copy_to_bytes(varint as usize);
            match field.kind {
                FieldKind::Message(message) => decode(message, &content),
                _ => content.escape_ascii().to_string().into(),
            }
        };
        fields.push(Value::Object(Map::from_iter([(
            field.name.to_owned(),
            value,
        )])));
    }
    fields.into()
}

/// Removes the fields that may differ between the stores.
fn masked(value: Value) -> Value {
    let is_compared = |name: &str| !VISIBLE.contains(&name) && !RANDOM.contains(&name);
    match value {
        Value::Array(values) => values.into_iter().map(masked).collect(),
        Value::Object(fields) => {
            let compared = fields.into_iter().filter(|(name, _)| is_compared(name));
            Value::Object(
                compared
                    .map(|(name, value)| (name, masked(value)))
                    .collect(),
            )
        }
        value => value,
    }
}

/// Makes a call by gRPC, or else by this path of the gateway. Returns its error or its first
/// response, masked.
async fn call(
    client: &Client,
    method: &MethodSchema,
    gateway: Option<&str>,
    json: &Value,
) -> Value {
    let (mut request, body) = match gateway {
        Some(path) => (
            http::Request::post(format!("http://localhost/v3/{path}")),
            json.to_string().into_bytes(),
        ),
        None => {
            let request = http::Request::post(format!("http://localhost{}", method.path));
            let message = encode(method.request, json);
            let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            (request.header("content-type", "application/grpc"), body)
        }
    };
    if let Some(token) = &client.token {
        request = request.header(
            if gateway.is_some() {
                "authorization"
            } else {
                "token"
            },
            token,
        );
    }
    let request = request
        .body(tonic::body::Body::new(Full::new(Bytes::from(body))))
        .unwrap();
    let (head, mut body) = client
        .channel
        .clone()
        .oneshot(request)
        .await
        .unwrap()
        .into_parts();
    let error = |headers: &HeaderMap| json!({ "error": format!("{:?} {:?}", headers.get("grpc-status"), headers.get("grpc-message")) });
    let mut received = Vec::new();
    while let Some(frame) = body.frame().await {
        match frame.unwrap().into_data() {
            Ok(data) => received.extend(data),
            Err(trailers) => return error(trailers.trailers_ref().unwrap()),
        }
        let first = if gateway.is_some() {
            serde_json::Deserializer::from_slice(&received)
                .into_iter::<Value>()
                .next()
                .and_then(Result::ok)
        } else {
            let length = received
                .get(1..5)
                .map(|mut prefix| prefix.get_u32() as usize);
            length
                .and_then(|length| received.get(5..5 + length))
                .map(|message| decode(method.response, message))
        };
        if let Some(first) = first {
            return json!({ "status": head.status.as_u16(), "response": masked(first) });
        }
    }
    assert!(
        gateway.is_none(),
        "the gateway's response is no JSON: {}",
        received.escape_ascii()
    );
    error(&head.headers)
}

#[tokio::test]
async fn no_method_reveals_keys_without_permission() {
    let (small, of_small) = store("b/small/", 1).await;
    let (large, of_large) = store("b/large/", 1 << 20).await;
    let both =
        async |caller: usize, method: &MethodSchema, gateway: Option<&str>, request: &Value| {
            let calls = [&of_small[caller], &of_large[caller]]
                .map(|client| call(client, method, gateway, request));
            let answers = timeout(PATIENCE, futures::future::join_all(calls)).await;
            answers.unwrap_or_else(|_| panic!("{} does not answer {request}", method.path))
        };
    let by_grpc = METHODS.iter().map(|method| (method, None));
    let by_gateway = ROUTES
        .iter()
        .map(|(path, method)| (schema::method(method).unwrap(), Some(*path)));
    let mut generator = Generator {
        state: 1,
        own_quarters: 0,
    };
    let mut permitted = std::collections::BTreeSet::new();
    for (method, gateway) in by_grpc.chain(by_gateway) {
        for request in generator.requests(method) {
            for (caller, name) in ["anonymous", "alice"].into_iter().enumerate() {
                let answers = both(caller, method, gateway, &request).await;
                let path = gateway.unwrap_or(method.path);
                assert_eq!(
                    answers[0],
                    answers[1],
                    "{name} calls {path} with {:.500}",
                    request.to_string()
                );
                if answers[0]["status"] == 200 {
                    permitted.insert(path);
                }
            }
        }
    }
    for page in [
        "/adapter/hash",
        "/adapter/usage?prefix=b/",
        "/health",
        "/readyz?verbose",
    ] {
        let mut bodies = Vec::new();
        for world in [&small, &large] {
            let response = ask_http1(&world.adapter.addresses[0], page).await;
            bodies.push(response.split_once("\r\n\r\n").unwrap().1.to_owned());
        }
        assert_eq!(bodies[0], bodies[1], "{page}");
    }

    // The test must be able to fail: requests get past the permission checks, and a difference is
    // noticed.
    for path in [
        "/etcdserverpb.KV/Range",
        "/etcdserverpb.KV/Txn",
        "kv/range",
        "kv/deleterange",
        "kv/txn",
    ] {
        assert!(permitted.contains(path), "{path} was always refused");
    }
    let range = schema::method("/etcdserverpb.KV/Range").unwrap();
    for gateway in [None, Some("kv/range")] {
        let of_root = both(2, range, gateway, &json!({ "key": base64("b/small/0") })).await;
        assert_ne!(of_root[0], of_root[1]);
    }
}
