//! The operations of the clients: how requests are built, and which answers count as a success.
//!
//! This module does no I/O and reads no clock. In the profile `watch`, each put carries its send
//! time in its value, so that the delay of its event can be measured. The caller passes in that
//! time, which is called the stamp.

use std::fmt::Write as _;

use prost::Message;
use proto::etcd::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest, compare, request_op, watch_request,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Keys per page, as kube-apiserver requests them.
const PAGE: u64 = 500;
/// In the profile `old-page`, one in this many operations is a put. Puts are this rare so that they
/// do not affect the result.
const PAGES_TO_A_PUT: u32 = 50;
/// Keys per range in the profile `range`.
const RANGE_KEYS: u64 = 1000;
/// Updates of an object between its creation and its deletion.
const UPDATES: u32 = 8;
/// Client `n` begins with object number `n`, and adds this step for each new object. The step is
/// larger than the number of clients, so that no two clients use the same object.
const OBJECTS_APART: u64 = 1_000_000;
/// Size of the Lease object that a kubelet writes for its node. This is the object that Kubernetes
/// writes most often.
const LEASE_BYTES: usize = 579;

/// In the profile `kubernetes`, the number of watchers of each kind that is written.
pub const API_SERVERS: usize = 3;

/// The operations of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Profile {
    /// Puts of random keys
    Put,
    /// Writes as kube-apiserver does them: create, update, delete, each a comparison and a write of
    /// 579 bytes
    Txn,
    /// Linearizable gets of single keys
    Get,
    /// Serializable gets of single keys
    GetSerializable,
    /// Ranges of 1000 keys
    Range,
    /// First pages of 500 keys, at the current revision, with the count of the rest
    FirstPage,
    /// First pages at the revision of the start of the run, while keys are written
    OldPage,
    /// Lists of all keys in pages of 500 at one revision
    List,
    /// Puts, with watchers of all of them
    Watch,
    /// The requests of a cluster with 100,000 nodes: leases, statuses, pods, events, reads
    Nodes,
    /// The writes of `nodes`, with watchers: three API servers see each write, and the others watch
    /// quiet kinds
    Kubernetes,
    /// Renewals of node leases, one Lease for each key
    Leases,
    /// Creations of Kubernetes events that do not compress, as in the worst flood
    Events,
}

impl Profile {
    /// Whether the keys must exist before the load begins.
    pub fn reads(self) -> bool {
        use Profile::*;
        matches!(
            self,
            Get | GetSerializable | Range | FirstPage | OldPage | List
        )
    }
}

/// The kind of an operation. Latencies are reported for each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    Put,
    Create,
    Update,
    Delete,
    Get,
    Range,
    FirstPage,
    NextPage,
}

pub const KINDS: [(Kind, &str); 8] = [
    (Kind::Put, "put"),
    (Kind::Create, "create"),
    (Kind::Update, "update"),
    (Kind::Delete, "delete"),
    (Kind::Get, "get"),
    (Kind::Range, "range of 1000"),
    (Kind::FirstPage, "first page"),
    (Kind::NextPage, "next page"),
];

/// An operation to send.
#[derive(Debug, Clone, Copy)]
pub struct Op {
    pub kind: Kind,
    pub path: &'static str,
}

/// The state of all clients, from which their requests are generated.
#[derive(Debug)]
pub struct Work {
    profile: Profile,
    keys: u64,
    value_bytes: usize,
    /// A random number that is part of the keys of objects and Leases, so that these keys differ
    /// from those of an earlier run on the same store.
    run: u64,
    rng: SmallRng,
    clients: Vec<Client>,
    /// For each node's Lease object, the revision of its last change, or 0 if the object does not
    /// exist yet. These are Kubernetes objects, not etcd leases.
    leases: Vec<i64>,
    key: String,
}

#[derive(Debug, Clone, Default)]
struct Client {
    /// The number of the object that the client is writing.
    object: u64,
    /// The revision of that object's last change, or 0 if the object does not exist yet.
    revision: i64,
    /// How often that object has been updated.
    updates: u32,
    /// The index in `Work::leases` of the client's current Lease object.
    lease: usize,
    /// The revision at which the client reads its current list, or 0 before the first page is
    /// answered.
    list: i64,
    /// The number of the list's next page, counted from 0.
    page: u64,
    doing: Option<Kind>,
    on_lease: bool,
}

impl Client {
    fn begin_another(&mut self) {
        (self.revision, self.object) = (0, self.object + OBJECTS_APART);
    }
}

impl Work {
    pub fn new(profile: Profile, clients: usize, keys: u64, value_bytes: usize, seed: u64) -> Work {
        let rng = SmallRng::seed_from_u64(seed);
        let run = rand::random::<u64>() >> 24;
        let leases = match profile {
            Profile::Nodes | Profile::Kubernetes => vec![0; clients.max(100_000)],
            Profile::Leases => vec![0; clients.max(keys as usize)],
            _ => Vec::new(),
        };
        let mut clients = vec![Client::default(); clients];
        for (number, client) in clients.iter_mut().enumerate() {
            client.object = number as u64;
            client.lease = number;
        }
        Work {
            profile,
            keys,
            value_bytes,
            run,
            rng,
            clients,
            leases,
            key: String::new(),
        }
    }

    /// The number of keys that must exist for reads.
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// The put that creates key `number`.
    pub fn fill(&mut self, number: u64, request: &mut Vec<u8>) -> Op {
        self.name(number);
        self.put(self.value_bytes, request);
        Op {
            kind: Kind::Put,
            path: PUT,
        }
    }

    /// The next operation of a client.
    pub fn next(&mut self, client: usize, stamp: u64, request: &mut Vec<u8>) -> Op {
        let kind = match self.profile {
            Profile::Put | Profile::Watch => {
                let number = self.rng.random_range(0..self.keys);
                self.name(number);
                self.put(self.value_bytes, request);
                if self.profile == Profile::Watch {
                    stamp_value(request, stamp, self.value_bytes);
                }
                return Op {
                    kind: Kind::Put,
                    path: PUT,
                };
            }
            Profile::Txn => self.object(client, LEASE_BYTES, request),
            Profile::Leases => self.lease(client, request),
            Profile::Events => self.event(client, request),
            Profile::Get | Profile::GetSerializable => {
                let number = self.rng.random_range(0..self.keys);
                let serializable = self.profile == Profile::GetSerializable;
                self.get(number, serializable, request)
            }
            Profile::Range => {
                let first = self
                    .rng
                    .random_range(0..self.keys.saturating_sub(RANGE_KEYS).max(1));
                let key = self.name(first).to_owned();
                let range_end = self.name(first + RANGE_KEYS).as_bytes().to_vec().into();
                encode(
                    RangeRequest {
                        key: key.into(),
                        range_end,
                        ..Default::default()
                    },
                    request,
                );
                Kind::Range
            }
            Profile::FirstPage => self.page(0, 0, request),
            Profile::OldPage if self.rng.random_range(0..PAGES_TO_A_PUT) == 0 => {
                let number = self.rng.random_range(0..self.keys);
                self.name(number);
                self.put(self.value_bytes, request);
                self.clients[client].doing = None;
                return Op {
                    kind: Kind::Put,
                    path: PUT,
                };
            }
            Profile::OldPage => {
                let revision = self.clients[client].list;
                self.page(revision, 0, request)
            }
            Profile::List => {
                let Client { list, page, .. } = self.clients[client];
                self.page(list, page, request)
            }
            // The mix follows the load that the system is designed for. Per second, that is 10k
            // updates of Lease objects, 5k changes of pods and statuses, and 1.5k Kubernetes
            // events, plus reads.
            Profile::Kubernetes if self.rng.random_ratio(58, 90) => self.lease(client, request),
            Profile::Kubernetes => self.object(client, self.value_bytes, request),
            Profile::Nodes => match self.rng.random_range(0..100) {
                0..58 => self.lease(client, request),
                58..90 => self.object(client, self.value_bytes, request),
                _ => self.get(self.clients[client].object % self.keys, false, request),
            },
        };
        self.clients[client].doing = Some(kind);
        let path = match kind {
            Kind::Create | Kind::Update | Kind::Delete => TXN,
            _ => RANGE,
        };
        Op { kind, path }
    }

    /// Processes the answer to a client's operation. Returns an error if the answer is not a
    /// success.
    pub fn answered(&mut self, client: usize, message: &[u8]) -> Result<(), &'static str> {
        let answer = Head::read(message);
        let profile = self.profile;
        let leases = &mut self.leases;
        let clients = self.clients.len();
        let client = &mut self.clients[client];
        let doing = client.doing.take();
        let compared = matches!(doing, Some(Kind::Create | Kind::Update | Kind::Delete));
        if compared && client.on_lease {
            leases[client.lease] = answer.revision;
            // Each client has Leases of its own, so that no comparison fails however far the
            // clients drift apart.
            let next = client.lease + clients;
            client.lease = if next < leases.len() {
                next
            } else {
                next % clients
            };
        }
        if compared && !answer.succeeded {
            client.begin_another();
            return Err("the object was changed by another client");
        }
        match doing {
            _ if compared && client.on_lease => {}
            Some(Kind::Create) => (client.revision, client.updates) = (answer.revision, 0),
            Some(Kind::Update) => {
                (client.revision, client.updates) = (answer.revision, client.updates + 1)
            }
            Some(Kind::Delete) => client.begin_another(),
            // `OldPage` keeps reading at the revision of its first answer, so `list` stays as it is
            // once it is set.
            Some(Kind::FirstPage) if profile == Profile::OldPage && client.list != 0 => {}
            Some(Kind::FirstPage) => (client.list, client.page) = (answer.revision, 1),
            Some(Kind::NextPage) => client.page += 1,
            _ => {}
        }
        if profile != Profile::OldPage && client.page * PAGE >= self.keys {
            (client.list, client.page) = (0, 0);
        }
        Ok(())
    }

    /// Handles a failed operation. The client moves on to another object, because the operation may
    /// or may not have changed the current object.
    pub fn failed(&mut self, client: usize) {
        self.clients[client].begin_another();
    }

    /// Encodes the request of a watcher. With [`Profile::Watch`], each watches all keys that are
    /// written.
    pub fn watch(&self, watcher: usize, request: &mut Vec<u8>) {
        let is_kubernetes = self.profile == Profile::Kubernetes;
        let kind = match watcher / API_SERVERS {
            _ if !is_kubernetes => "load".to_owned(),
            0 => "leases".to_owned(),
            1 => "pods".to_owned(),
            quiet => format!("kind-{quiet}"),
        };
        let create = WatchCreateRequest {
            key: format!("/registry/{kind}/").into(),
            range_end: format!("/registry/{kind}0").into(),
            prev_kv: is_kubernetes,
            ..Default::default()
        };
        let request_union = Some(watch_request::RequestUnion::CreateRequest(create));
        encode(WatchRequest { request_union }, request);
    }

    fn name(&mut self, number: u64) -> &str {
        self.key.clear();
        let _ = write!(self.key, "/registry/load/namespace/key-{number:016}");
        &self.key
    }

    fn put(&mut self, value_bytes: usize, request: &mut Vec<u8>) {
        let value = self.value(value_bytes);
        let put = PutRequest {
            key: self.key.clone().into(),
            value: value.into(),
            ..Default::default()
        };
        encode(put, request);
    }

    fn value(&mut self, bytes: usize) -> Vec<u8> {
        value(&mut self.rng, bytes)
    }

    fn get(&mut self, number: u64, serializable: bool, request: &mut Vec<u8>) -> Kind {
        let key = self.name(number).to_owned().into();
        encode(
            RangeRequest {
                key,
                serializable,
                ..Default::default()
            },
            request,
        );
        Kind::Get
    }

    fn page(&mut self, revision: i64, page: u64, request: &mut Vec<u8>) -> Kind {
        let mut key = self
            .name((page * PAGE).saturating_sub(1))
            .as_bytes()
            .to_vec();
        match page {
            0 => key = b"/registry/load/".to_vec(),
            _ => key.push(0),
        }
        let range_end = b"/registry/load0".as_slice().into();
        encode(
            RangeRequest {
                key: key.into(),
                range_end,
                limit: PAGE as i64,
                revision,
                ..Default::default()
            },
            request,
        );
        if page == 0 {
            Kind::FirstPage
        } else {
            Kind::NextPage
        }
    }

    fn object(&mut self, client: usize, bytes: usize, request: &mut Vec<u8>) -> Kind {
        let Client {
            object,
            revision,
            updates,
            ..
        } = self.clients[client];
        self.clients[client].on_lease = false;
        let run = self.run;
        let key = format!("/registry/pods/run-{run:x}/pod-{object:016}").into_bytes();
        match (revision, updates) {
            (0, _) => {
                let value = self.value(bytes);
                compare_and(key, 0, Some(value), request);
                Kind::Create
            }
            (_, UPDATES..) => {
                compare_and(key, revision, None, request);
                Kind::Delete
            }
            _ => {
                let value = self.value(bytes);
                compare_and(key, revision, Some(value), request);
                Kind::Update
            }
        }
    }

    fn event(&mut self, client: usize, request: &mut Vec<u8>) -> Kind {
        self.clients[client].begin_another();
        let run = self.run;
        let event = self.clients[client].object;
        let key = format!("/registry/events/run-{run:x}/event-{event:016}").into_bytes();
        let mut value = vec![0; self.value_bytes];
        self.rng.fill(&mut value[..]);
        compare_and(key, 0, Some(value), request);
        Kind::Create
    }

    fn lease(&mut self, client: usize, request: &mut Vec<u8>) -> Kind {
        let lease = self.clients[client].lease;
        self.clients[client].on_lease = true;
        let revision = self.leases[lease];
        let run = self.run;
        let key =
            format!("/registry/leases/kube-node-lease/run-{run:x}-node-{lease:07}").into_bytes();
        let value = self.value(LEASE_BYTES);
        compare_and(key, revision, Some(value), request);
        if revision == 0 {
            Kind::Create
        } else {
            Kind::Update
        }
    }
}

/// Encodes the transaction that kube-apiserver uses for every write: if the key has the expected
/// revision, put or delete the key; otherwise read the key.
fn compare_and(key: Vec<u8>, revision: i64, value: Option<Vec<u8>>, request: &mut Vec<u8>) {
    let key = bytes::Bytes::from(key);
    let write = match value {
        Some(value) => request_op::Request::RequestPut(PutRequest {
            key: key.clone(),
            value: value.into(),
            ..Default::default()
        }),
        None => request_op::Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.clone(),
            ..Default::default()
        }),
    };
    let read = request_op::Request::RequestRange(RangeRequest {
        key: key.clone(),
        ..Default::default()
    });
    let compare = Compare {
        result: compare::CompareResult::Equal as i32,
        target: compare::CompareTarget::Mod as i32,
        key,
        target_union: Some(compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let op = |request| RequestOp {
        request: Some(request),
    };
    encode(
        TxnRequest {
            compare: vec![compare],
            success: vec![op(write)],
            failure: vec![op(read)],
        },
        request,
    );
}

fn encode(message: impl Message, request: &mut Vec<u8>) {
    request.clear();
    // Encoding into a growing vector cannot fail.
    let _ = message.encode(request);
}

/// Writes a time into the first bytes of the value, which is the last field of an encoded put.
fn stamp_value(request: &mut [u8], stamp: u64, value_bytes: usize) {
    let at = request.len() - value_bytes;
    if value_bytes >= 8 {
        request[at..at + 8].copy_from_slice(&stamp.to_le_bytes());
    }
}

/// The send time that `stamp_value` wrote into a value.
pub fn stamp_of(value: &[u8]) -> Option<u64> {
    value.first_chunk().map(|stamp| u64::from_le_bytes(*stamp))
}

/// A value that compresses to a third or a quarter of its size, like objects of the Kubernetes API.
/// It alternates between new random bytes and a fixed text, so the ratio does not depend on how
/// many values a compressor sees.
pub fn value(rng: &mut impl RngExt, bytes: usize) -> Vec<u8> {
    const RANDOM_BYTES: usize = 32;
    const TEXT: &[u8] =
        br#""},"metadata":{"namespace":"default","labels":{"app.kubernetes.io/name":"load"}},"status":{"id":"#;
    let mut value = Vec::with_capacity(bytes + RANDOM_BYTES + TEXT.len());
    while value.len() < bytes {
        let mut random = [0; RANDOM_BYTES];
        rng.fill_bytes(&mut random);
        value.extend_from_slice(&random);
        value.extend_from_slice(TEXT);
    }
    value.truncate(bytes);
    value
}

/// The beginning of an answer: the revision, and whether a transaction's comparison succeeded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Head {
    revision: i64,
    succeeded: bool,
}

impl Head {
    /// Parses the start of a protobuf response: etcd's response header (field 1), and a
    /// transaction's `succeeded` flag (field 2). Ignores parts that are cut off or have another
    /// form.
    fn read(head: &[u8]) -> Head {
        let mut answer = Head::default();
        let mut rest = head;
        if rest.first() != Some(&0x0a) {
            return answer;
        }
        rest = &rest[1..];
        let Some(length) = varint(&mut rest) else {
            return answer;
        };
        let Some((mut header, after)) = rest.split_at_checked(length as usize) else {
            return answer;
        };
        while let Some(tag) = varint(&mut header) {
            let Some(value) = varint(&mut header) else {
                break;
            };
            if tag == 3 << 3 {
                answer.revision = value as i64;
            }
        }
        // These two bytes encode field 2 with the value true. Protobuf omits the field if it is
        // false.
        answer.succeeded = after.starts_with(&[0x10, 1]);
        answer
    }
}

pub fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// The number of events in an encoded watch response.
pub fn events(mut response: &[u8]) -> u64 {
    let mut events = 0;
    while let Some(tag) = varint(&mut response) {
        match tag & 7 {
            0 => drop(varint(&mut response)),
            2 => {
                let Some(length) = varint(&mut response) else {
                    break;
                };
                let Some(rest) = response.get(length as usize..) else {
                    break;
                };
                response = rest;
                events += u64::from(tag == 11 << 3 | 2);
            }
            _ => break,
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use proto::etcd::{ResponseHeader, ResponseOp, TxnResponse};

    use super::*;

    fn answer(revision: i64, succeeded: bool) -> Vec<u8> {
        let header = Some(ResponseHeader {
            cluster_id: u64::MAX,
            member_id: u64::MAX,
            revision,
            raft_term: 9,
        });
        TxnResponse {
            header,
            succeeded,
            responses: vec![ResponseOp::default()],
        }
        .encode_to_vec()
    }

    /// The store compresses blocks of 4 KiB with Zstd's level 1. A checkpoint compresses much
    /// larger pieces.
    #[test]
    fn values_compress_three_to_four_times() {
        for bytes in [256, 1024, 16 << 10] {
            let mut rng = SmallRng::seed_from_u64(1);
            let values: Vec<u8> = (0..(1 << 20) / bytes)
                .flat_map(|_| value(&mut rng, bytes))
                .collect();
            for block in [4 << 10, values.len()] {
                let compressed = values
                    .chunks(block)
                    .map(|block| zstd::bulk::compress(block, 1).unwrap().len());
                let ratio = values.len() as f64 / compressed.sum::<usize>() as f64;
                assert!(
                    (3.0..4.0).contains(&ratio),
                    "values of {bytes} bytes in blocks of {block}: {ratio}"
                );
            }
        }
    }

    #[test]
    fn the_events_of_a_flood_do_not_compress() {
        const BYTES: usize = 16 << 10;
        let mut work = Work::new(Profile::Events, 1, 1, BYTES, 1);
        let mut request = Vec::new();
        let mut two = Vec::new();
        for _ in 0..2 {
            work.next(0, 0, &mut request);
            two.extend_from_slice(&request);
        }
        assert!(zstd::bulk::compress(&two, 1).unwrap().len() >= 2 * BYTES);
    }

    #[test]
    fn the_head_has_the_revision_and_the_comparison() {
        assert_eq!(
            Head::read(&answer(77, true)),
            Head {
                revision: 77,
                succeeded: true
            }
        );
        assert_eq!(
            Head::read(&answer(1 << 40, false)),
            Head {
                revision: 1 << 40,
                succeeded: false
            }
        );
        assert_eq!(Head::read(&[0x0a, 200]), Head::default(), "cut off");
    }

    #[test]
    fn objects_are_written_with_their_last_known_revision() {
        let mut work = Work::new(Profile::Txn, 1, 10, 100, 1);
        let mut request = Vec::new();
        let mut kinds = Vec::new();
        for revision in 10..21 {
            let op = work.next(0, 0, &mut request);
            let txn = TxnRequest::decode(&request[..]).unwrap();
            let known = match txn.compare[0].target_union {
                Some(compare::TargetUnion::ModRevision(known)) => known,
                _ => panic!("unexpected comparison"),
            };
            let expected = if matches!(op.kind, Kind::Create) {
                0
            } else {
                revision - 1
            };
            assert_eq!(known, expected);
            if let Some(request_op::Request::RequestPut(put)) = &txn.success[0].request {
                assert_eq!(put.value.len(), LEASE_BYTES);
            }
            work.answered(0, &answer(revision, true)).unwrap();
            kinds.push(op.kind);
        }
        let mut cycle = vec![Kind::Create];
        cycle.extend([Kind::Update; UPDATES as usize]);
        cycle.extend([Kind::Delete, Kind::Create]);
        assert_eq!(kinds, cycle);
        work.next(0, 0, &mut request);
        assert!(
            work.answered(0, &answer(30, false)).is_err(),
            "a failed comparison is not a success"
        );
    }

    #[test]
    fn no_two_clients_write_the_same_lease() {
        let mut work = Work::new(Profile::Kubernetes, 3000, 1, 100, 1);
        let mut request = Vec::new();
        let mut writers = std::collections::HashMap::new();
        // Enough operations for each of these clients to come back to its first Lease.
        for client in [0, 1, 2999].into_iter().cycle().take(600) {
            work.next(client, 0, &mut request);
            let key = TxnRequest::decode(&request[..]).unwrap().compare[0]
                .key
                .clone();
            assert_eq!(*writers.entry(key).or_insert(client), client);
            work.answered(client, &answer(5, true)).unwrap();
        }
    }

    #[test]
    fn all_pages_of_a_list_have_the_revision_of_the_first() {
        let mut work = Work::new(Profile::List, 1, 1200, 100, 1);
        let mut request = Vec::new();
        let mut seen = Vec::new();
        for _ in 0..4 {
            let op = work.next(0, 0, &mut request);
            let range = RangeRequest::decode(&request[..]).unwrap();
            seen.push((op.kind, range.revision, range.key.last().copied()));
            work.answered(0, &answer(5, true)).unwrap();
        }
        let page = |kind, revision, last| (kind, revision, Some(last));
        let next = page(Kind::NextPage, 5, 0);
        assert_eq!(
            seen,
            [
                page(Kind::FirstPage, 0, b'/'),
                next,
                next,
                page(Kind::FirstPage, 0, b'/')
            ]
        );
    }

    #[test]
    fn events_are_counted_and_values_begin_with_a_time() {
        use proto::etcd::WatchResponse;
        let response = WatchResponse {
            events: vec![
                Default::default(),
                proto::mvccpb::Event {
                    r#type: 1,
                    ..Default::default()
                },
            ],
            watch_id: 300,
            ..Default::default()
        };
        assert_eq!(events(&response.encode_to_vec()), 2);
        let mut work = Work::new(Profile::Watch, 1, 10, 64, 1);
        let mut request = Vec::new();
        work.next(0, 0x0102_0304_0506_0708, &mut request);
        let put = PutRequest::decode(&request[..]).unwrap();
        assert_eq!(
            (put.value.len(), stamp_of(&put.value)),
            (64, Some(0x0102_0304_0506_0708))
        );
    }
}
