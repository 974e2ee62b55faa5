//! Simulated etcd clients. Each calls a random adapter with puts, compare-and-swaps, Txns over
//! several keys, current and historical reads, lease operations and compactions. Every call is
//! recorded with its outcome.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use journal_client::transport::{Channel, ChannelOptions, channel};
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::request_op::Request as Op;
use proto::etcd::response_op::Response as Answer;
use proto::etcd::*;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::history::{Call, CallHistory, Operation, Outcome, Tag};
use super::machine::Machine;
use crate::adapter_profile::AdapterProfile;
use crate::wire::HostNet;

/// A connection to one adapter.
#[derive(Clone)]
pub struct Endpoint {
    pub machine: Arc<Machine>,
    pub channel: Channel,
}

impl Endpoint {
    pub fn new(net: &HostNet, machine: &Arc<Machine>) -> Endpoint {
        let net = Arc::new(net.clone());
        // Ping only every 5 s, because an adapter, like etcd, closes connections that ping too
        // often.
        let options = ChannelOptions {
            keep_alive_interval: Duration::from_secs(5),
            ..ChannelOptions::default()
        };
        let channel = channel(&machine.host.address(), net, &options);
        Endpoint {
            machine: machine.clone(),
            channel: channel.expect("simulated addresses are valid"),
        }
    }
}

pub struct Client {
    pub number: u32,
    pub endpoints: Vec<Endpoint>,
    pub rng: StdRng,
    pub history: CallHistory,
    pub next: u64,
    /// The index of the endpoint that the client currently uses.
    pub at: usize,
    /// For each key, the revision of the last change that the client saw.
    pub known: std::collections::BTreeMap<Bytes, i64>,
    pub leases: Vec<i64>,
}

/// The time limit for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

pub fn key(number: u64) -> Bytes {
    format!("k/{number:03}").into()
}

/// The range of all keys that clients use.
pub fn all() -> (Bytes, Bytes) {
    (Bytes::from_static(b"k/"), Bytes::from_static(b"k0"))
}

impl Client {
    pub fn new(number: u32, endpoints: Vec<Endpoint>, rng: StdRng, history: CallHistory) -> Client {
        let at = number as usize % endpoints.len();
        Client {
            number,
            endpoints,
            rng,
            history,
            next: 0,
            at,
            known: Default::default(),
            leases: Vec::new(),
        }
    }

    /// Makes random calls until it is stopped.
    pub async fn work(mut self, profile: AdapterProfile, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let think_time = profile.think_time.mul_f64(self.rng.random_range(0.1..2.0));
            sleep(think_time).await;
            if self.rng.random_range(0..12) == 0 {
                self.at = self.rng.random_range(0..self.endpoints.len());
            }
            let key = key(self.rng.random_range(0..profile.keys));
            if self.rng.random_range(0..profile.compact_in) == 0 {
                self.compact().await;
                continue;
            }
            match self.rng.random_range(0..100) {
                0..20 => drop(self.put(key, 0).await),
                20..40 => self.swap(key).await,
                40..55 => self.change_two(profile.keys).await,
                55..75 => self.get(key).await,
                75..82 => self.list(0, false).await,
                82..86 => self.list(0, true).await,
                86..91 => {
                    let back = self.history.newest() - self.rng.random_range(0..30);
                    self.list(back.max(1), false).await;
                }
                91..94 => {
                    let ttl = self.rng.random_range(2..6);
                    self.grant(ttl).await;
                }
                94..96 => {
                    if let Some(lease) = self.leases.last().copied() {
                        self.put(key, lease).await;
                    }
                }
                96..98 => self.keep_alive_one().await,
                _ => self.revoke().await,
            }
        }
    }

    /// Uses this endpoint from now on.
    pub fn use_endpoint(&mut self, at: usize) {
        self.at = at;
    }

    pub fn tag(&mut self) -> Tag {
        self.next += 1;
        Tag {
            client: self.number,
            number: self.next,
        }
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.endpoints[self.at].channel.clone())
    }

    fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.endpoints[self.at].channel.clone())
    }

    /// Makes a call and records it.
    async fn call<T>(
        &mut self,
        operation: Operation,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
        outcome: impl FnOnce(T) -> Outcome,
    ) -> Outcome {
        let machine = self.endpoints[self.at].machine.clone();
        let called = self.history.moment();
        let start = machine.starts();
        let outcome = match timeout(CALL_TIMEOUT, call).await {
            Ok(Ok(response)) => outcome(response.into_inner()),
            Ok(Err(status)) => refused_or_unknown(&status),
            Err(_) => Outcome::Unknown {
                text: "no answer".into(),
            },
        };
        // If the outcome is unknown, this adapter may be down, so choose a random adapter for the
        // next call.
        if matches!(outcome, Outcome::Unknown { .. }) {
            self.at = self.rng.random_range(0..self.endpoints.len());
        }
        // Record which process served the call only if the adapter did not restart meanwhile.
        let process = (start == machine.starts()).then_some((usize::from(machine.host.0), start));
        let answered = self.history.moment();
        self.history.call(Call {
            called,
            answered,
            process,
            operation,
            outcome: outcome.clone(),
        });
        outcome
    }

    pub async fn put(&mut self, key: Bytes, lease: i64) -> Outcome {
        self.put_with(key, lease, 0).await
    }

    /// Puts a value that ends with `bytes` incompressible bytes.
    pub async fn put_with(&mut self, key: Bytes, lease: i64, bytes: usize) -> Outcome {
        let tag = self.tag();
        let mut noise = vec![0; bytes];
        self.rng.fill(&mut noise[..]);
        let value = [&tag.value()[..], &noise].concat().into();
        let request = PutRequest {
            key: key.clone(),
            value,
            lease,
            ..Default::default()
        };
        let mut kv = self.kv();
        let outcome = self
            .call(
                Operation::Write(tag),
                async move { kv.put(request).await },
                |put| Outcome::Done {
                    revision: revision(put.header),
                },
            )
            .await;
        if let Outcome::Done { revision } = outcome {
            self.known.insert(key, revision);
        }
        outcome
    }

    async fn swap(&mut self, key: Bytes) {
        let known = self.known.get(&key).copied().unwrap_or(0);
        let tag = self.tag();
        let compare = vec![compare_mod(&key, known)];
        let success = vec![put_op(&key, tag)];
        self.txn(
            tag,
            TxnRequest {
                compare,
                success,
                failure: vec![range_op(&key)],
            },
            &[key],
        )
        .await;
    }

    /// If both keys are unchanged since the client last saw them, changes the first, and changes or
    /// deletes the second.
    async fn change_two(&mut self, keys: u64) {
        let one = self.rng.random_range(0..keys);
        let other = (one + 1 + self.rng.random_range(0..keys - 1)) % keys;
        let one = key(one);
        let other = key(other);
        let tag = self.tag();
        let known = |key: &Bytes| self.known.get(key).copied().unwrap_or(0);
        let compare = vec![
            compare_mod(&one, known(&one)),
            compare_mod(&other, known(&other)),
        ];
        let second = match self.rng.random_range(0..3) {
            0 => Op::RequestDeleteRange(DeleteRangeRequest {
                key: other.clone(),
                ..Default::default()
            }),
            _ => Op::RequestPut(PutRequest {
                key: other.clone(),
                value: tag.value(),
                ..Default::default()
            }),
        };
        // Now and then the value is long and repetitive, so that its entry is compressed.
        let padding = vec![
            b'.';
            if tag.number.is_multiple_of(4) {
                4 << 10
            } else {
                0
            }
        ];
        let first = Op::RequestPut(PutRequest {
            key: one.clone(),
            value: [&tag.value()[..], &padding].concat().into(),
            ..Default::default()
        });
        let success = vec![
            RequestOp {
                request: Some(first),
            },
            RequestOp {
                request: Some(second),
            },
        ];
        let failure = vec![range_op(&one), range_op(&other)];
        self.txn(
            tag,
            TxnRequest {
                compare,
                success,
                failure,
            },
            &[one, other],
        )
        .await;
    }

    async fn txn(&mut self, tag: Tag, request: TxnRequest, keys: &[Bytes]) {
        let mut kv = self.kv();
        let outcome = self
            .call(
                Operation::Write(tag),
                async move { kv.txn(request).await },
                |txn| {
                    let found = txn
                        .responses
                        .into_iter()
                        .filter_map(|op| match op.response {
                            Some(Answer::ResponseRange(range)) => Some(range.kvs),
                            _ => None,
                        });
                    let found = found.flatten().collect();
                    Outcome::Decided {
                        revision: revision(txn.header),
                        succeeded: txn.succeeded,
                        found,
                    }
                },
            )
            .await;
        let Outcome::Decided {
            revision,
            succeeded,
            found,
        } = outcome
        else {
            return;
        };
        for key in keys {
            let seen = found
                .iter()
                .find(|kv| kv.key == *key)
                .map(|kv| kv.mod_revision);
            match (succeeded, seen) {
                (true, _) => self.known.insert(key.clone(), revision),
                (false, Some(seen)) => self.known.insert(key.clone(), seen),
                (false, None) => self.known.remove(key),
            };
        }
    }

    pub async fn get(&mut self, key: Bytes) {
        self.read(key, Bytes::new(), 0, false).await;
    }

    pub async fn list(&mut self, revision: i64, serializable: bool) {
        let (key, end) = all();
        self.read(key, end, revision, serializable).await;
    }

    /// Reads the first keys of a range at a revision.
    pub async fn page(
        &mut self,
        key: Bytes,
        range_end: Bytes,
        revision: i64,
        limit: i64,
    ) -> Outcome {
        self.range(RangeRequest {
            key,
            range_end,
            revision,
            limit,
            ..Default::default()
        })
        .await
    }

    pub async fn read(
        &mut self,
        key: Bytes,
        range_end: Bytes,
        revision: i64,
        serializable: bool,
    ) -> Outcome {
        self.range(RangeRequest {
            key,
            range_end,
            revision,
            serializable,
            ..Default::default()
        })
        .await
    }

    async fn range(&mut self, request: RangeRequest) -> Outcome {
        let requested = request.revision;
        let operation = Operation::Read {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            revision: requested,
            limit: request.limit,
            serializable: request.serializable,
        };
        let mut kv = self.kv();
        let outcome = self
            .call(operation, async move { kv.range(request).await }, |range| {
                Outcome::Found {
                    revision: revision(range.header),
                    kvs: range.kvs,
                    count: range.count,
                }
            })
            .await;
        if let (Outcome::Found { kvs, .. }, 0) = (&outcome, requested) {
            for kv in kvs {
                self.known.insert(kv.key.clone(), kv.mod_revision);
            }
        }
        outcome
    }

    pub async fn compact(&mut self) -> Outcome {
        let revision = self.history.newest() - self.rng.random_range(0..20);
        self.compact_at(revision.max(1)).await
    }

    pub async fn compact_at(&mut self, to: i64) -> Outcome {
        let mut kv = self.kv();
        let request = CompactionRequest {
            revision: to,
            physical: false,
        };
        let operation = Operation::Compact { revision: to };
        let outcome = |done: CompactionResponse| Outcome::Done {
            revision: revision(done.header),
        };
        self.call(operation, async move { kv.compact(request).await }, outcome)
            .await
    }

    /// Grants a lease. The client chooses the id, so that the checker can find the lease in the
    /// journal.
    pub async fn grant(&mut self, ttl: i64) -> Option<i64> {
        self.next += 1;
        let lease = (i64::from(self.number) << 32) + self.next as i64;
        let mut client = self.lease();
        let request = LeaseGrantRequest { id: lease, ttl };
        let outcome = |grant: LeaseGrantResponse| Outcome::Done {
            revision: revision(grant.header),
        };
        let outcome = self
            .call(
                Operation::Grant { lease },
                async move { client.lease_grant(request).await },
                outcome,
            )
            .await;
        matches!(outcome, Outcome::Done { .. }).then(|| {
            self.leases.push(lease);
            lease
        })
    }

    async fn keep_alive_one(&mut self) {
        if let Some(lease) = self.leases.last().copied() {
            self.keep_alive(lease).await;
        }
    }

    pub async fn keep_alive(&mut self, lease: i64) -> Outcome {
        let mut client = self.lease();
        let kept = async move {
            let requests = futures::stream::iter([LeaseKeepAliveRequest { id: lease }]);
            // Keep the request stream open until the answer has arrived.
            let requests = futures::StreamExt::chain(requests, futures::stream::pending());
            let mut answers = client.lease_keep_alive(requests).await?.into_inner();
            let answer = answers.message().await?;
            answer
                .map(tonic::Response::new)
                .ok_or_else(|| Status::unavailable("the stream ended"))
        };
        let outcome = |kept: LeaseKeepAliveResponse| Outcome::KeptAlive {
            revision: revision(kept.header),
            ttl: kept.ttl,
        };
        self.call(Operation::KeepAlive { lease }, kept, outcome)
            .await
    }

    pub async fn delete(&mut self, key: Bytes) -> Result<i64, Status> {
        let request = DeleteRangeRequest {
            key,
            ..Default::default()
        };
        let deleted = timeout(CALL_TIMEOUT, self.kv().delete_range(request)).await;
        let deleted = deleted.map_err(|_| Status::deadline_exceeded("no answer"))?;
        deleted.map(|deleted| revision(deleted.into_inner().header))
    }

    /// The hash of everything that can be read up to a revision, as this adapter computes it.
    pub async fn hash_kv(&self, revision: i64) -> Result<u32, Status> {
        let mut client = MaintenanceClient::new(self.endpoints[self.at].channel.clone());
        let hashed = timeout(CALL_TIMEOUT, client.hash_kv(HashKvRequest { revision })).await;
        Ok(hashed
            .map_err(|_| Status::deadline_exceeded("no answer"))??
            .into_inner()
            .hash)
    }

    async fn revoke(&mut self) {
        if self.leases.is_empty() {
            return;
        }
        let lease = self
            .leases
            .remove(self.rng.random_range(0..self.leases.len()));
        let mut client = self.lease();
        let revoke = async move { client.lease_revoke(LeaseRevokeRequest { id: lease }).await };
        self.call(Operation::Revoke { lease }, revoke, |done| Outcome::Done {
            revision: revision(done.header),
        })
        .await;
    }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

fn compare_mod(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    }
}

fn put_op(key: &Bytes, tag: Tag) -> RequestOp {
    let put = PutRequest {
        key: key.clone(),
        value: tag.value(),
        ..Default::default()
    };
    RequestOp {
        request: Some(Op::RequestPut(put)),
    }
}

fn range_op(key: &Bytes) -> RequestOp {
    RequestOp {
        request: Some(Op::RequestRange(RangeRequest {
            key: key.clone(),
            ..Default::default()
        })),
    }
}

/// Classifies a failed call: `Refused` if it certainly had no effect, otherwise `Unknown`.
fn refused_or_unknown(status: &Status) -> Outcome {
    let text = format!("{:?}: {}", status.code(), status.message());
    let certain = match status.code() {
        Code::OutOfRange | Code::NotFound | Code::FailedPrecondition | Code::InvalidArgument => {
            true
        }
        Code::ResourceExhausted => status.message().contains("database space exceeded"),
        Code::Unknown => status.message() == "etcdserver: too many requests",
        _ => false,
    };
    if certain {
        Outcome::Refused { text }
    } else {
        Outcome::Unknown { text }
    }
}
