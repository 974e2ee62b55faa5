//! Metrics of gRPC calls: started and handled calls and their messages by method, under etcd's
//! names. Also the number of KV calls that the service failed, from which the alerts and the
//! dashboard compute the success rate.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use etcd_http2::grpc::{GRPC_PREFIX_BYTES, number};
use etcd_replica::metrics::declared::*;
use etcd_replica::metrics::{self, Histogram};
use http::{HeaderMap, Response};
use http_body::{Frame, SizeHint};
use journal_service::metrics::MetricsPage;
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::body::Body;

const UNARY: &str = "unary";
const SERVER_STREAM: &str = "server_stream";
const BIDI_STREAM: &str = "bidi_stream";

const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const OK: usize = 0;
const CANCELED: usize = 1;
const UNKNOWN: usize = 2;
const DEADLINE_EXCEEDED: usize = 4;

/// A call that its client cancels after this time counts as failed, because in an outage most
/// clients give up before the adapter's timeout. A healthy cluster answers much sooner.
const CANCELED_LATE: Duration = Duration::from_secs(1);

/// Every method, sorted by path.
const METHODS: [(&str, &str); 51] = [
    ("/etcdserverpb.Auth/AuthDisable", UNARY),
    ("/etcdserverpb.Auth/AuthEnable", UNARY),
    ("/etcdserverpb.Auth/AuthStatus", UNARY),
    ("/etcdserverpb.Auth/Authenticate", UNARY),
    ("/etcdserverpb.Auth/RoleAdd", UNARY),
    ("/etcdserverpb.Auth/RoleDelete", UNARY),
    ("/etcdserverpb.Auth/RoleGet", UNARY),
    ("/etcdserverpb.Auth/RoleGrantPermission", UNARY),
    ("/etcdserverpb.Auth/RoleList", UNARY),
    ("/etcdserverpb.Auth/RoleRevokePermission", UNARY),
    ("/etcdserverpb.Auth/UserAdd", UNARY),
    ("/etcdserverpb.Auth/UserChangePassword", UNARY),
    ("/etcdserverpb.Auth/UserDelete", UNARY),
    ("/etcdserverpb.Auth/UserGet", UNARY),
    ("/etcdserverpb.Auth/UserGrantRole", UNARY),
    ("/etcdserverpb.Auth/UserList", UNARY),
    ("/etcdserverpb.Auth/UserRevokeRole", UNARY),
    ("/etcdserverpb.Cluster/MemberAdd", UNARY),
    ("/etcdserverpb.Cluster/MemberList", UNARY),
    ("/etcdserverpb.Cluster/MemberPromote", UNARY),
    ("/etcdserverpb.Cluster/MemberRemove", UNARY),
    ("/etcdserverpb.Cluster/MemberUpdate", UNARY),
    ("/etcdserverpb.KV/Compact", UNARY),
    ("/etcdserverpb.KV/DeleteRange", UNARY),
    ("/etcdserverpb.KV/Put", UNARY),
    ("/etcdserverpb.KV/Range", UNARY),
    ("/etcdserverpb.KV/RangeStream", SERVER_STREAM),
    ("/etcdserverpb.KV/Txn", UNARY),
    ("/etcdserverpb.Lease/LeaseGrant", UNARY),
    ("/etcdserverpb.Lease/LeaseKeepAlive", BIDI_STREAM),
    ("/etcdserverpb.Lease/LeaseLeases", UNARY),
    ("/etcdserverpb.Lease/LeaseRevoke", UNARY),
    ("/etcdserverpb.Lease/LeaseTimeToLive", UNARY),
    ("/etcdserverpb.Maintenance/Alarm", UNARY),
    ("/etcdserverpb.Maintenance/Defragment", UNARY),
    ("/etcdserverpb.Maintenance/Downgrade", UNARY),
    ("/etcdserverpb.Maintenance/Hash", UNARY),
    ("/etcdserverpb.Maintenance/HashKV", UNARY),
    ("/etcdserverpb.Maintenance/MoveLeader", UNARY),
    ("/etcdserverpb.Maintenance/Snapshot", SERVER_STREAM),
    ("/etcdserverpb.Maintenance/Status", UNARY),
    ("/etcdserverpb.Watch/Watch", BIDI_STREAM),
    ("/grpc.health.v1.Health/Check", UNARY),
    ("/grpc.health.v1.Health/Watch", SERVER_STREAM),
    ("/v3electionpb.Election/Campaign", UNARY),
    ("/v3electionpb.Election/Leader", UNARY),
    ("/v3electionpb.Election/Observe", SERVER_STREAM),
    ("/v3electionpb.Election/Proclaim", UNARY),
    ("/v3electionpb.Election/Resign", UNARY),
    ("/v3lockpb.Lock/Lock", UNARY),
    ("/v3lockpb.Lock/Unlock", UNARY),
];

#[derive(Default)]
struct Counts {
    started: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    /// Messages of streams. The single request or response of other calls is derived from the
    /// counters above, so that unary calls pay nothing for it.
    received: AtomicU64,
    sent: AtomicU64,
}

/// The counters of all methods.
pub struct CallCounters {
    counts: Vec<Counts>,
    /// Call durations by method, if `--metrics=extensive` is set.
    times: Option<Vec<Histogram>>,
    /// Unary KV calls for which [`is_failure`] holds.
    kv_failed: AtomicU64,
    pub clients: Clients,
}

/// Maximum number of client versions that are counted separately. Limited because clients can send
/// any text as their version.
const VERSIONS_MAX: usize = 32;
/// The slot that counts clients whose version is missing or invalid. Once `VERSIONS_MAX` slots are
/// in use, this slot also counts all new versions.
const NO_VERSION: usize = 0;

/// Calls by client version, in the order in which the versions first appeared. No version is ever
/// removed.
pub struct Clients([OnceLock<Client>; VERSIONS_MAX]);

struct Client {
    version: String,
    unary: AtomicU64,
    streams: AtomicU64,
}

impl Client {
    fn new(version: &str) -> Client {
        Client {
            version: version.to_owned(),
            unary: AtomicU64::new(0),
            streams: AtomicU64::new(0),
        }
    }
}

fn count(counter: Option<&AtomicU64>) {
    if let Some(counter) = counter {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

impl Clients {
    /// The index of the counters for this client version. A new version gets the next free slot.
    pub fn of(&self, version: Option<&[u8]>) -> usize {
        let readable = |byte: &u8| byte.is_ascii_alphanumeric() || b".-+_".contains(byte);
        let version = version.filter(|version| version.len() <= 64 && version.iter().all(readable));
        let Some(version) = version.and_then(|version| std::str::from_utf8(version).ok()) else {
            return NO_VERSION;
        };
        // Find the slot that has this version, or fill the first free slot with it. If another
        // thread fills that slot with a different version first, the comparison fails and the
        // search continues.
        let place = self
            .0
            .iter()
            .position(|client| client.get_or_init(|| Client::new(version)).version == version);
        place.unwrap_or(NO_VERSION)
    }

    pub fn unary(&self, client: usize) {
        count(self.at(client).map(|client| &client.unary));
    }

    fn stream(&self, client: usize) {
        count(self.at(client).map(|client| &client.streams));
    }

    fn at(&self, client: usize) -> Option<&Client> {
        self.0.get(client)?.get()
    }

    fn known(&self) -> impl Iterator<Item = &Client> {
        self.0.iter().map_while(OnceLock::get)
    }
}

impl CallCounters {
    /// If `timed` is set, call durations are measured, too.
    pub fn new(timed: bool) -> CallCounters {
        let times = timed.then(|| {
            METHODS
                .iter()
                .map(|_| Histogram::new(metrics::CALLS))
                .collect()
        });
        let clients = Clients(std::array::from_fn(|_| OnceLock::new()));
        clients.0[NO_VERSION].get_or_init(|| Client::new("unknown"));
        let counts = METHODS.iter().map(|_| Counts::default()).collect();
        CallCounters {
            counts,
            times,
            kv_failed: AtomicU64::new(0),
            clients,
        }
    }

    /// Counts a call of this method by a client of this version.
    pub fn called(&self, path: &str, version: Option<&[u8]>) {
        let client = self.clients.of(version);
        match method(path).map(|method| METHODS[method].1) {
            Some(UNARY) => self.clients.unary(client),
            Some(_) => self.clients.stream(client),
            None => {}
        }
    }

    /// Counts the start of a call. `timeout` is the client's timeout. Calls to unknown methods are
    /// not counted.
    pub fn started(self: &Arc<Self>, path: &str, timeout: Option<Duration>) -> RunningCall {
        self.begun(method(path), timeout)
    }

    /// Like [`CallCounters::started`], with the index of the method.
    pub fn begun(
        self: &Arc<Self>,
        method: Option<usize>,
        timeout: Option<Duration>,
    ) -> RunningCall {
        if let Some(method) = method {
            self.counts[method].started.fetch_add(1, Ordering::Relaxed);
        }
        RunningCall {
            calls: self.clone(),
            method,
            code: None,
            began: Instant::now(),
            timeout,
        }
    }

    /// Returns a function that counts a request of this method's stream if its argument is true.
    pub fn receiver(self: &Arc<Self>, path: &str) -> impl Fn(bool) + Send + use<> {
        let calls = self.clone();
        let method = method(path);
        move |is_received| {
            count(
                method
                    .filter(|_| is_received)
                    .map(|method| &calls.counts[method].received),
            )
        }
    }

    /// Writes the counters. Every method and every code is included even if its count is 0, because
    /// Prometheus needs the initial zero to compute a rate.
    pub fn write(&self, page: &mut MetricsPage) {
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let methods = METHODS.map(|(path, kind)| {
            let (service, name) = path
                .trim_start_matches('/')
                .split_once('/')
                .unwrap_or((path, ""));
            [name, service, kind]
        });
        let counts = || methods.into_iter().zip(&self.counts);
        page.each(
            grpc_server_started_total,
            counts().map(|(method, counts)| (method, get(&counts.started))),
        );
        let handled = counts().flat_map(|([name, service, kind], counts)| {
            CODES
                .into_iter()
                .zip(&counts.handled)
                .map(move |(code, count)| ([code, name, service, kind], get(count)))
        });
        page.each(grpc_server_handled_total, handled);
        page.one(adapter_kv_calls_failed_total, get(&self.kv_failed));
        let received = counts().map(|(method, counts)| {
            (
                method,
                get(if method[2] == BIDI_STREAM {
                    &counts.received
                } else {
                    &counts.started
                }),
            )
        });
        page.each(grpc_server_msg_received_total, received);
        let sent = counts().map(|(method, counts)| {
            (
                method,
                get(if method[2] == UNARY {
                    &counts.handled[OK]
                } else {
                    &counts.sent
                }),
            )
        });
        page.each(grpc_server_msg_sent_total, sent);
        let by_version = self.clients.known().flat_map(
            |Client {
                 version,
                 unary,
                 streams,
             }| {
                [
                    (["unary", version.as_str()], get(unary)),
                    (["stream", version.as_str()], get(streams)),
                ]
            },
        );
        page.each(etcd_server_client_requests_total, by_version);
        if let Some(times) = &self.times {
            page.each(grpc_server_handling_seconds, methods.into_iter().zip(times));
        }
    }
}

/// The index of a method in `METHODS`.
pub fn method(path: &str) -> Option<usize> {
    METHODS.binary_search_by_key(&path, |(path, _)| *path).ok()
}

/// Parses the value of `grpc-timeout`: how long the client waits.
pub fn timeout(value: &[u8]) -> Option<Duration> {
    let (unit, amount) = value.split_last()?;
    let amount = std::str::from_utf8(amount)
        .ok()
        .filter(|digits| digits.len() <= 8)?
        .parse::<u32>()
        .ok()?;
    let unit = match unit {
        b'H' => Duration::from_secs(3600),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * amount)
}

/// A call that has started. The call counts as handled when this value is dropped.
pub struct RunningCall {
    calls: Arc<CallCounters>,
    method: Option<usize>,
    code: Option<usize>,
    began: Instant,
    timeout: Option<Duration>,
}

impl RunningCall {
    /// The status code for a call that the client has abandoned. The client either cancelled the
    /// call, or its timeout expired. The client's timer started before the server's, so when the
    /// timeout expires, the server has measured a little less than the timeout. The call therefore
    /// counts as timed out once nine tenths of the timeout have passed, and as cancelled before
    /// that.
    fn abandoned(&self) -> usize {
        match self.timeout {
            Some(timeout) if self.began.elapsed() >= timeout * 9 / 10 => DEADLINE_EXCEEDED,
            _ => CANCELED,
        }
    }

    /// When the client stops waiting.
    pub fn deadline(&self) -> Option<Instant> {
        self.began.checked_add(self.timeout?)
    }

    /// Counts the call with this code.
    pub fn ended(mut self, code: tonic::Code) {
        self.code = Some(code as usize);
    }

    /// Wraps the response, so that the call is counted as handled once the response has been sent.
    /// The status code is taken from the response's headers or trailers.
    pub fn handled(mut self, response: Response<Body>) -> Response<Body> {
        if self.method.is_none() {
            return response;
        }
        if let Some(code) = code_of(response.headers()) {
            self.code = Some(code);
            return response;
        }
        let deadline = self
            .deadline()
            .map(|deadline| Box::pin(sleep_until(deadline)));
        response.map(|body| {
            Body::new(CountedBody {
                body,
                started: self,
                deadline,
                messages: MessageCounter::default(),
            })
        })
    }
}

impl Drop for RunningCall {
    fn drop(&mut self) {
        if let Some(method) = self.method {
            let code = self.code.unwrap_or_else(|| self.abandoned());
            self.calls.counts[method].handled[code].fetch_add(1, Ordering::Relaxed);
            if code != OK && is_unary_kv(method) && is_failure(code, self.began.elapsed()) {
                self.calls.kv_failed.fetch_add(1, Ordering::Relaxed);
            }
            if let Some(times) = &self.calls.times {
                times[method].observe(self.began.elapsed());
            }
        }
    }
}

fn is_unary_kv(method: usize) -> bool {
    let (path, kind) = METHODS[method];
    kind == UNARY && path.starts_with("/etcdserverpb.KV/")
}

/// Whether the service failed a call that ended with this code. The other codes are correct
/// answers, for example to an invalid request or to a read of a compacted revision. `Unknown` is
/// the code of etcd's `too many requests`.
fn is_failure(code: usize, took: Duration) -> bool {
    match CODES[code] {
        "Unavailable" | "DeadlineExceeded" | "ResourceExhausted" | "Internal" | "Unknown"
        | "DataLoss" => true,
        "Canceled" => took > CANCELED_LATE,
        _ => false,
    }
}

fn code_of(headers: &HeaderMap) -> Option<usize> {
    let text = headers.get("grpc-status")?.to_str().ok()?;
    Some(
        text.parse()
            .ok()
            .filter(|code| *code < CODES.len())
            .unwrap_or(UNKNOWN),
    )
}

/// Finds the messages in the chunks of a response. A message may span chunks, but its prefix never
/// does.
#[derive(Default)]
struct MessageCounter {
    /// The bytes of the last message that are still to come.
    missing_bytes: usize,
}

impl MessageCounter {
    /// Returns the number of messages that begin in this chunk.
    fn count(&mut self, chunk: &[u8]) -> u64 {
        let mut messages = 0;
        let mut next = self.missing_bytes;
        while let Some(length) = chunk.get(next + 1..).and_then(number) {
            next += GRPC_PREFIX_BYTES + length as usize;
            messages += 1;
        }
        self.missing_bytes = next.saturating_sub(chunk.len());
        messages
    }
}

struct CountedBody {
    body: Body,
    started: RunningCall,
    deadline: Option<Pin<Box<Sleep>>>,
    messages: MessageCounter,
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        if self.started.code.is_none()
            && self.messages.missing_bytes == 0
            && let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(context).is_ready()
        {
            self.started.code = Some(DEADLINE_EXCEEDED);
            self.body = Body::empty();
            let mut trailers = HeaderMap::new();
            let _ = super::status::deadline_exceeded().add_header(&mut trailers);
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(trailers) = frame.trailers_ref()
        {
            self.started.code = code_of(trailers).or(Some(UNKNOWN));
        }
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let (Some(data), Some(method)) = (frame.data_ref(), self.started.method)
        {
            let messages = self.messages.count(data);
            self.started.calls.counts[method]
                .sent
                .fetch_add(messages, Ordering::Relaxed);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_of_many_chunks_counts_once() {
        let mut messages = MessageCounter::default();
        assert_eq!(messages.count(b"\0\0\0\0\x01a\0\0\0\0\x15b"), 2);
        assert_eq!(messages.count(&[0; 20]), 0);
        assert_eq!(messages.count(&[0; 5]), 1);
    }

    #[test]
    fn methods_are_sorted_so_that_each_is_found() {
        assert!(METHODS.is_sorted());
        assert!(
            proto::schema::METHODS
                .iter()
                .all(|known| method(known.path).is_some())
        );
    }

    #[test]
    fn a_call_is_counted_once_with_its_final_code() {
        let calls = Arc::new(CallCounters::new(true));
        let put = "/etcdserverpb.KV/Put";
        let refused = tonic::Status::not_found("lease").into_http();
        calls.started(put, None).handled(refused);
        drop(calls.started(put, Some(Duration::from_secs(5))));
        let mut page = MetricsPage::default();
        calls.write(&mut page);
        let page = page.into_text();
        let labels = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        assert!(
            page.contains(&format!("grpc_server_started_total{{{labels}}} 2\n")),
            "{page}"
        );
        for code in ["NotFound", "Canceled"] {
            assert!(
                page.contains(&format!(
                    "grpc_server_handling_seconds_count{{{labels}}} 2\n"
                )),
                "{page}"
            );
            assert!(
                page.contains(&format!("{{grpc_code=\"{code}\",{labels}}} 1\n")),
                "{page}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_kv_calls_that_the_service_fails_count_as_failed() {
        use tonic::Code;
        let calls = Arc::new(CallCounters::new(false));
        let failed = || calls.kv_failed.load(Ordering::Relaxed);
        let put = || calls.started("/etcdserverpb.KV/Put", None);
        for code in [
            Code::Ok,
            Code::InvalidArgument,
            Code::OutOfRange,
            Code::NotFound,
            Code::PermissionDenied,
        ] {
            put().ended(code);
        }
        drop(put());
        calls
            .started("/etcdserverpb.KV/RangeStream", None)
            .ended(Code::Unavailable);
        calls
            .started("/v3lockpb.Lock/Lock", None)
            .ended(Code::DeadlineExceeded);
        assert_eq!(failed(), 0);

        for code in [
            Code::Unavailable,
            Code::DeadlineExceeded,
            Code::ResourceExhausted,
            Code::Unknown,
        ] {
            put().ended(code);
        }
        assert_eq!(failed(), 4);

        let waiting = put();
        tokio::time::advance(2 * CANCELED_LATE).await;
        drop(waiting);
        assert_eq!(failed(), 5);
    }

    #[test]
    fn grpc_timeout_values_are_parsed_in_every_unit() {
        for (value, millis) in [
            ("5S", 5000),
            ("4999964u", 4999),
            ("250m", 250),
            ("2M", 120_000),
            ("1H", 3_600_000),
        ] {
            assert_eq!(
                timeout(value.as_bytes()).map(|timeout| timeout.as_millis()),
                Some(millis),
                "{value}"
            );
        }
        for value in ["", "S", "5", "5s", "-5S", "123456789S"] {
            assert_eq!(timeout(value.as_bytes()), None, "{value}");
        }
        assert!(timeout(b"99999999H").is_some());
    }
}
