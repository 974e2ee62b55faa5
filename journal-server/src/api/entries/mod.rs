//! Journals over plain HTTP, at `/journals/NAME`: a POST appends its body as one entry, and a GET
//! reads or follows.
//!
//! This module only translates. The append stream, the tail cursor, the access rules and the byte
//! budgets are those of the gRPC service. Only the leader serves, and other nodes redirect, because
//! a forwarded entry would lose its writer.
//!
//! Two kinds of request never reach a journal (ADR 45): those that a web page may have sent, and
//! those for a journal of etcd adapters.

mod failure;
mod query;
mod read;

use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::request::Parts;
use http::uri::Authority;
use http::{Extensions, HeaderValue, Request, Response, StatusCode, Version, header};
use http_body_util::{BodyExt, Full};
use journal_client::JournalIdentity;
use proto::JournalId;
use proto::tool::JOURNAL_TOOL;
use tokio::time::timeout;
use tonic::body::Body;

use self::failure::HttpFailure;
use self::query::{HttpOperation, UrlQuery};
use super::rules::{AccessAction, StreamPermission};
use super::{ServiceContext, ServiceGate, append, caller};
use crate::journal::{ClientEntry, RaftGroup};
use crate::process::metrics;
use crate::raft::outcomes::OutcomeRun;
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::TrimPolicy;

/// What precedes a journal's name in a URL.
pub const PATH: &str = "/journals/";
/// The header of a successful answer whose value a client may pass back as `identity`.
const IDENTITY_HEADER: &str = "journal-identity";
/// Time in which the body of a POST must arrive, because it holds a part of its client's budget
/// meanwhile.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest body that is read although its request is refused already.
const REFUSED_BYTES_MAX: usize = 1 << 20;
/// Time limit for finding a journal, and again for an append's outcome or a read's beginning.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Answers a request whose path begins with [`PATH`]. Its extensions hold its caller and its
/// client.
pub async fn answer<B>(gate: ServiceGate, has_tls: bool, request: Request<B>) -> Response<Body>
where
    B: hyper::body::Body<Data = Bytes, Error = Box<dyn Error + Send + Sync>> + Unpin,
{
    let (request, body) = request.into_parts();
    let admitted = || {
        refuse_web_pages(&request, has_tls)?;
        let context = gate.open()?;
        let now_ms = context.groups.shared().env.wall_clock.now_ms();
        let now = UNIX_EPOCH + Duration::from_millis(now_ms);
        let text = request.uri.query().unwrap_or_default();
        Ok::<_, HttpFailure>((UrlQuery::parse(&request.method, text, now)?, context))
    };
    let (query, context) = match admitted() {
        Ok(admitted) => admitted,
        Err(failure) => {
            // Many clients see no answer that comes while they still send.
            drop(receive(body, request.version, REFUSED_BYTES_MAX).await);
            return failure.into_response(&request.uri, has_tls);
        }
    };
    let served = async {
        let extensions = &request.extensions;
        let name = request.uri.path().strip_prefix(PATH).unwrap_or_default();
        let (mut response, id) = match query.operation {
            HttpOperation::Append { at } => {
                // Read the body first here, too. The extensions keep its charge on the client's
                // budget until this function returns.
                let payload = receive(
                    body,
                    request.version,
                    context.groups.shared().limits.entry_bytes,
                )
                .await?;
                let (group, _) = find(
                    &context,
                    extensions,
                    AccessAction::Append,
                    name,
                    query.identity,
                )
                .await?;
                let position = append(&group, caller(extensions).writer(), at, payload).await?;
                let line = format!("{{\"position\":{position}}}\n");
                (json(StatusCode::OK, line.into()), group.id())
            }
            HttpOperation::Read(wanted) => {
                let (group, permission) = find(
                    &context,
                    extensions,
                    AccessAction::Read,
                    name,
                    query.identity,
                )
                .await?;
                let id = group.id();
                let lines = read::open(&context, extensions, group, permission, wanted).await?;
                (respond(StatusCode::OK, "application/x-ndjson", lines), id)
            }
        };
        let identity = format!("{:016x}", identity_of(&context, id));
        let identity = HeaderValue::try_from(identity).expect("hexadecimal digits are valid");
        response.headers_mut().insert(IDENTITY_HEADER, identity);
        Ok::<_, HttpFailure>(response)
    };
    served
        .await
        .unwrap_or_else(|failure: HttpFailure| failure.into_response(&request.uri, has_tls))
}

/// Refuses every request that a web page may have caused. A page can call loopback, and the browser
/// adds its user's certificate. Browsers mark such requests with `Origin` or `Sec-Fetch-Site`,
/// except for a GET to the page's own origin. A page can make a node its origin by pointing its
/// host name there (DNS rebinding). With TLS, the browser then refuses the node's certificate.
/// Without TLS, only `Host` shows it. Without TLS, a browser also sends no mark with the GET for a
/// picture, but the page cannot read that answer.
fn refuse_web_pages(request: &Parts, has_tls: bool) -> Result<(), Refusal> {
    let forbidden = |why| Err(Refusal::new(RefusalReason::Forbidden, why));
    let is_from_page = request
        .headers
        .get("sec-fetch-site")
        .is_some_and(|site| site != "none");
    if is_from_page || request.headers.contains_key(header::ORIGIN) {
        return forbidden(
            "web pages may not use a journal: send neither the header Origin nor Sec-Fetch-Site",
        );
    }
    let is_literal = |authority: Authority| {
        let host = authority.host();
        host.eq_ignore_ascii_case("localhost")
            || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    };
    // HTTP/2 has the host in the URI.
    let header = || Authority::try_from(request.headers.get(header::HOST)?.as_bytes()).ok();
    if !has_tls
        && !request
            .uri
            .authority()
            .cloned()
            .or_else(header)
            .is_some_and(is_literal)
    {
        return forbidden(
            "without TLS, call this node by its IP address or as localhost, and not by a host name",
        );
    }
    Ok(())
}

/// Reads the whole body of a request, or fails. A part of a body must never become an entry.
async fn receive<B>(mut body: B, version: Version, bytes_max: usize) -> Result<Bytes, HttpFailure>
where
    B: hyper::body::Body<Data = Bytes, Error = Box<dyn Error + Send + Sync>> + Unpin,
{
    let incomplete =
        |status, why: &str| HttpFailure::invalid(status, format!("the body is incomplete: {why}"));
    let received = async {
        let mut payload = Vec::new();
        loop {
            // The hint is the announced length of the rest, if there is one.
            if body
                .size_hint()
                .lower()
                .saturating_add(payload.len() as u64)
                > bytes_max as u64
            {
                return Err(Refusal::new(
                    RefusalReason::TooLarge,
                    format!("an entry has at most {bytes_max} bytes"),
                )
                .into());
            }
            match body.frame().await {
                Some(Ok(frame)) => {
                    payload.extend_from_slice(&frame.into_data().unwrap_or_default())
                }
                Some(Err(error)) => {
                    return Err(match error.downcast::<tonic::Status>() {
                        Ok(over_budget) => {
                            Refusal::new(RefusalReason::Rate, over_budget.message()).into()
                        }
                        Err(error) => incomplete(StatusCode::BAD_REQUEST, &error.to_string()),
                    });
                }
                // hyper reports an HTTP/2 stream that was reset with NO_ERROR as the body's end.
                None if version == Version::HTTP_2 && !body.is_end_stream() => {
                    return Err(incomplete(StatusCode::BAD_REQUEST, "the stream was reset"));
                }
                // The log keeps the payload in memory, so drop the spare capacity.
                None => return Ok(Bytes::from(payload.into_boxed_slice())),
            }
        }
    };
    let late = || {
        incomplete(
            StatusCode::REQUEST_TIMEOUT,
            &format!("send it within {BODY_TIMEOUT:?}"),
        )
    };
    timeout(BODY_TIMEOUT, received)
        .await
        .unwrap_or_else(|_| Err(late()))
}

/// The key of a journal. A journal that is restored, or created again, has another one.
fn identity_of(context: &ServiceContext, id: u64) -> u64 {
    let cluster_id = format!("{:032x}", context.groups.shared().cluster());
    JournalIdentity::key_of(&cluster_id, JournalId(id))
}

/// The journal of this name, if the caller may do `action` with it over HTTP. With `identity`, it
/// must also be that journal, because a position says nothing about another one.
async fn find(
    context: &ServiceContext,
    extensions: &Extensions,
    action: AccessAction,
    name: &str,
    identity: Option<u64>,
) -> Result<(Arc<RaftGroup>, StreamPermission), HttpFailure> {
    let groups = &context.groups;
    context.allow(
        extensions,
        action,
        &context.asked_name_for_rules(extensions, name),
    )?;
    // This finds neither the catalogue, nor a checkpoint, nor a filling.
    let look_up = || {
        groups.with_catalogue(|catalogue| {
            let (id, record) = catalogue.by_name(name)?;
            let mut family = catalogue
                .journals
                .get(&record.parent)
                .into_iter()
                .chain([record]);
            Some((id, family.all(|it| it.policy == TrimPolicy::Free)))
        })
    };
    let is_meant = |id: u64| identity.is_none_or(|identity| identity == identity_of(context, id));
    if !look_up().is_some_and(|(id, _)| is_meant(id)) {
        // The journal may be so new that this node's catalogue lacks it.
        let caught_up = async {
            groups
                .applied(groups.system().check_tail_anywhere().await?.tail)
                .await;
            Ok::<_, Refusal>(())
        };
        timeout(ANSWER_TIMEOUT, caught_up)
            .await
            .map_err(|_| too_slow())??;
    }
    let absent = || {
        refusal::no_such_journal(format!(
            "named `{name:.80}`: `{JOURNAL_TOOL} create` makes one"
        ))
    };
    let (id, is_served) = look_up().ok_or_else(absent)?;
    if !is_served {
        metrics::journal_denied_total.series([]).increment(1);
        let why =
            format!("HTTP serves no journal with the policy `checkpointed`, such as `{name}`");
        return Err(Refusal::new(RefusalReason::Forbidden, why).into());
    }
    if !is_meant(id) {
        return Err(HttpFailure::replaced());
    }
    Ok(context.group_for_stream(extensions, action, id)?)
}

fn too_slow() -> Refusal {
    Refusal::new(
        RefusalReason::NotReady,
        format!("this node has no answer after {ANSWER_TIMEOUT:?}: try another one"),
    )
}

/// Appends one entry, and returns its position.
async fn append(
    group: &Arc<RaftGroup>,
    writer: Arc<str>,
    at: Option<u64>,
    payload: Bytes,
) -> Result<u64, HttpFailure> {
    let rejected = |why: Refusal| {
        append::refused(group.metrics_label(), &why);
        HttpFailure::from(why)
    };
    let unknown = |why: String| {
        metrics::journal_append_unknown_total
            .series([group.metrics_label()])
            .increment(1);
        HttpFailure::unknown(why)
    };
    let mut stream = group.append(writer).map_err(rejected)?.conditional(at);
    let decided = async {
        stream
            .offer(vec![ClientEntry {
                crc: crc32fast::hash(&payload),
                payload,
                urgent: false,
                stamp: None,
            }])
            .await;
        loop {
            stream.feed_granted().await;
            match (stream.take_outcomes().pop(), stream.ended()) {
                (Some(OutcomeRun::Committed { first, .. }), _) => return Ok(first),
                (Some(OutcomeRun::Rejected { why, .. }), _) => return Err(rejected(why)),
                (Some(OutcomeRun::Unknown { why, .. }), _) => return Err(unknown(why)),
                // The stream has ended, and owes no outcome. So Raft has never received the entry.
                (None, Some((why, true))) => return Err(rejected(why.clone())),
                (None, _) => {}
            }
            stream.changed().await;
        }
    };
    let late = || unknown(format!("the entry is not decided after {ANSWER_TIMEOUT:?}"));
    timeout(ANSWER_TIMEOUT, decided)
        .await
        .unwrap_or_else(|_| Err(late()))
}

fn json(status: StatusCode, line: Bytes) -> Response<Body> {
    respond(status, "application/json", Body::new(Full::new(line)))
}

fn respond(status: StatusCode, kind: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // A browser must not take a payload for a page or a script.
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

#[cfg(test)]
mod tests {
    use futures::{Stream, StreamExt, stream};
    use http_body_util::StreamBody;
    use hyper::body::Frame;

    use super::*;

    #[test]
    fn no_request_of_a_web_page_passes() {
        let passes = |uri: &str, headers: &[(&str, &str)], has_tls| {
            let request = headers
                .iter()
                .fold(Request::get(uri), |request, (name, value)| {
                    request.header(*name, *value)
                });
            refuse_web_pages(&request.body(()).unwrap().into_parts().0, has_tls).is_ok()
        };
        for host in ["127.0.0.1:7400", "10.0.0.1", "[::1]:7400", "LocalHost:7400"] {
            assert!(
                passes("/", &[("host", host)], false)
                    && passes(&format!("http://{host}/"), &[], false),
                "{host}"
            );
        }
        for host in [
            "evil.example:7400",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "localhost@evil.example",
        ] {
            assert!(
                !passes("/", &[("host", host)], false)
                    && !passes(&format!("http://{host}/"), &[], false),
                "{host}"
            );
            assert!(passes("/", &[("host", host)], true), "{host}");
        }
        assert!(!passes("/", &[], false));
        for header in [
            ("origin", "null"),
            ("origin", "https://10.0.0.1"),
            ("sec-fetch-site", "cross-site"),
        ] {
            assert!(!passes("https://10.0.0.1/", &[header], true), "{header:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_or_endless_body_ends() {
        async fn status(
            chunks: impl Stream<Item = Bytes>,
            version: Version,
        ) -> Result<Bytes, StatusCode> {
            let body = StreamBody::new(Box::pin(chunks.map(|chunk| Ok(Frame::data(chunk)))));
            receive(body, version, 1000)
                .await
                .map_err(|failure| failure.status)
        }
        let endless = || stream::repeat(Bytes::from_static(b"x"));
        assert_eq!(
            status(endless().take(1000), Version::HTTP_11)
                .await
                .unwrap()
                .len(),
            1000
        );
        assert_eq!(
            status(endless(), Version::HTTP_11).await,
            Err(StatusCode::PAYLOAD_TOO_LARGE)
        );
        let slow = endless().then(async |chunk| {
            tokio::time::sleep(Duration::from_secs(1)).await;
            chunk
        });
        assert_eq!(
            status(slow, Version::HTTP_11).await,
            Err(StatusCode::REQUEST_TIMEOUT)
        );
        // Like a stream that was reset, this body stops without having reached its end.
        assert_eq!(
            status(endless().take(5), Version::HTTP_2).await,
            Err(StatusCode::BAD_REQUEST)
        );
    }
}
