//! The body of a GET: one line of JSON for each entry, and `{"to":N}` after each run.
//!
//! A slow reader gets backpressure. The next run is read only when the transport asks for it, and
//! its lines stay charged to the client's budget until they are sent.

use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http::Extensions;
use http_body_util::StreamBody;
use hyper::body::Frame;
use journal_log::LogEntry;
use tokio::time::{sleep, timeout};
use tonic::body::Body;

use super::failure::HttpFailure;
use super::query::HttpEntriesQuery;
use super::{ANSWER_TIMEOUT, too_slow};
use crate::api::clients::{ClientAccount, with_charge};
use crate::api::journal::charged;
use crate::api::readers::TailReaderRegistration;
use crate::api::rules::StreamPermission;
use crate::api::{ServiceContext, denied};
use crate::journal::{CommittedRun, Leadership, RaftGroup, ReadStartPoint, TailCursor, TailEnd};
use crate::node::retention::find_time;
use crate::process::offload::BlockingOffload;
use crate::raft::ConfirmedTail;
use crate::refusal::{self, Refusal, RefusalReason};
use crate::view::format::write_json_line;

/// Interval at which a reader without new entries gets its position again. HTTP/1.1 has no
/// keep-alive of its own, so neither end would otherwise notice that the other is gone.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Time for the transport to send the line that explains a failure. Breaking the response off drops
/// unsent bytes.
const LAST_LINE_PAUSE: Duration = Duration::from_millis(50);
/// A run that may take more bytes than this is encoded on another thread, because it would delay
/// Raft's heartbeats.
const INLINE_BYTES_MAX: usize = 256 << 10;

struct Reading {
    group: Arc<RaftGroup>,
    cursor: TailCursor,
    /// All entries below this position were handed to the transport.
    next: u64,
    /// The body ends at this position.
    end: u64,
    /// Number of further entries that the reader's limit allows. It is above 0 until `end`.
    entries_left: usize,
    permission: StreamPermission,
    client: Option<Arc<ClientAccount>>,
    reader: TailReaderRegistration,
    offload: BlockingOffload,
}

/// Unless the reader follows, the body ends at the linearizable tail. A limit may end it earlier.
pub(super) async fn open(
    context: &ServiceContext,
    extensions: &Extensions,
    group: Arc<RaftGroup>,
    permission: StreamPermission,
    wanted: HttpEntriesQuery,
) -> Result<Body, HttpFailure> {
    let found = timeout(ANSWER_TIMEOUT, up_to_tail(context, &group, wanted.from)).await;
    let Range {
        start: from,
        end: tail,
    } = found.map_err(|_| too_slow())??;
    let client = extensions.get::<Arc<ClientAccount>>().cloned();
    let reading = Reading {
        cursor: group.tail(from),
        next: from,
        end: if wanted.follows { u64::MAX } else { tail },
        entries_left: wanted.limit.map_or(usize::MAX, NonZeroUsize::get),
        permission,
        reader: context.readers.begin(
            group.id(),
            client.as_deref().map_or("", ClientAccount::name),
            from,
        ),
        client,
        offload: context.groups.shared().offload(),
        group,
    };
    let at_once = (from >= tail).then(|| Ok(position_line(from).into()));
    let chunks = stream::iter(at_once).chain(chunks(reading));
    Ok(Body::new(StreamBody::new(
        chunks.map(|chunk| chunk.map(Frame::data)),
    )))
}

/// The positions from `from` up to the linearizable tail.
async fn up_to_tail(
    context: &ServiceContext,
    group: &Arc<RaftGroup>,
    from: ReadStartPoint,
) -> Result<Range<u64>, HttpFailure> {
    let ConfirmedTail { start, tail, .. } = group.check_tail().await?;
    let position = match from {
        ReadStartPoint::Start => start,
        ReadStartPoint::Tail => tail,
        ReadStartPoint::Position(position) => position,
        ReadStartPoint::Time(time_ms) => {
            let found = find_time(&context.groups, group, start..tail, time_ms).await;
            let position = found.map_err(|error| failure_of(TailEnd::Failed(error.to_string())))?;
            // Only an older entry proves that no entry since that time was trimmed.
            if position == start && start > 1 {
                return Err(HttpFailure::perhaps_trimmed(start));
            }
            position
        }
    };
    if position < start {
        return Err(HttpFailure::trimmed(start));
    }
    if position > tail {
        // Such a reader would skip the next entries without knowing it.
        let why =
            format!("position {position} is beyond the journal's tail, {tail}: was it restored?");
        return Err(Refusal::new(RefusalReason::Invalid, why).into());
    }
    Ok(position..tail)
}

/// After a failure, the last line says why. The response is then broken off, so that no client
/// takes it for complete.
fn chunks(reading: Reading) -> impl Stream<Item = io::Result<Bytes>> + Send {
    stream::try_unfold(Some(reading), |reading| async {
        let Some(mut reading) = reading else {
            sleep(LAST_LINE_PAUSE).await;
            return Err(io::Error::other("a read has failed"));
        };
        if reading.next >= reading.end {
            return Ok(None);
        }
        Ok(Some(match reading.chunk().await {
            Ok(chunk) => (chunk, Some(reading)),
            Err(failure) => (failure.line(), None),
        }))
    })
}

impl Reading {
    async fn chunk(&mut self) -> Result<Bytes, HttpFailure> {
        let is_idle = self.next >= self.group.progress().tail;
        let read = tokio::select! {
            biased;
            read = charged(&mut self.cursor, self.client.as_ref(), line_bytes_max) => Some(read),
            () = sleep(IDLE_INTERVAL), if is_idle => None,
        };
        self.permission.check().map_err(denied)?;
        let Some(read) = read else {
            // Only a leader knows that there are no new entries. Another node may be cut off.
            if let Leadership::Not(why) = self.group.leadership() {
                return Err(why.into());
            }
            return Ok(position_line(self.next).into());
        };
        let (mut run, charge) = read.map_err(failure_of)?;
        if let Some(last) = run.entries.get(self.entries_left - 1) {
            self.end = self.end.min(last.id.position + 1);
        }
        run.to = run.to.min(self.end);
        run.entries.retain(|entry| entry.id.position < self.end);
        self.entries_left -= run.entries.len();
        self.next = run.to;
        self.reader.sent(run.to);
        let is_small = run.entries.iter().map(line_bytes_max).sum::<usize>() <= INLINE_BYTES_MAX;
        let encode = move || {
            let lines = lines_of(&run)?;
            let Some(mut charge) = charge else {
                return Ok(lines);
            };
            charge.shrink_to(lines.len());
            Ok(with_charge(lines, charge))
        };
        let lines = if is_small {
            encode()
        } else {
            self.offload.run(encode).await
        };
        lines.map_err(|error| failure_of(TailEnd::Failed(error.to_string())))
    }
}

/// The longest line that this entry can become, in bytes. JSON writes a control character as six
/// bytes.
fn line_bytes_max(entry: &LogEntry) -> usize {
    6 * (entry.body.len() + entry.stamp.writer().len()) + 128
}

fn lines_of(run: &CommittedRun) -> io::Result<Bytes> {
    let mut lines = Vec::new();
    for entry in &run.entries {
        write_json_line(
            &mut lines,
            entry.id.position,
            entry.stamp.time_ms(),
            entry.stamp.writer(),
            &entry.body,
        )?;
    }
    lines.write_all(position_line(run.to).as_bytes())?;
    Ok(lines.into_boxed_slice().into())
}

fn position_line(to: u64) -> String {
    format!("{{\"to\":{to}}}\n")
}

fn failure_of(end: TailEnd) -> HttpFailure {
    HttpFailure::from(match end {
        TailEnd::Gap { start } => return HttpFailure::trimmed(start),
        TailEnd::Behind { holds_from } => Refusal::new(
            RefusalReason::NotReady,
            format!("this node has no entries below {holds_from}"),
        ),
        TailEnd::Failed(why) => Refusal::new(
            RefusalReason::NotReady,
            format!("this node cannot read its log: {why}"),
        ),
        TailEnd::Stopped => refusal::shutting_down(),
        TailEnd::Closed => refusal::closed(),
        TailEnd::Refused(why) => why,
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::pin::pin;

    use super::*;
    use crate::api::caller::CallerIdentity;
    use crate::api::clients::{BudgetKind, one_client};
    use crate::api::readers::TailReaders;
    use crate::api::rules::{AccessAction, AccessRules};
    use crate::journal::test_group;

    /// Follows a journal from its only entry on.
    async fn follow(payload: Vec<u8>, rules: &AccessRules, client: &Arc<ClientAccount>) -> Reading {
        let (shared, group) = test_group::open().await;
        test_group::append(&group, payload.into()).await;
        let next = group.progress().tail - 1;
        Reading {
            cursor: group.tail(next),
            group,
            next,
            end: u64::MAX,
            entries_left: usize::MAX,
            permission: rules
                .permit(&CallerIdentity::Anonymous, AccessAction::Read, "a")
                .unwrap(),
            client: Some(client.clone()),
            reader: TailReaders::default().begin(1, "", next),
            offload: shared.offload(),
        }
    }

    #[tokio::test]
    async fn unsent_lines_are_charged_with_their_encoded_size() {
        let share = BudgetKind::Reads.client_bytes();
        let client = one_client();
        let mut chunks = pin!(chunks(
            follow(vec![0; 50_000], &AccessRules::open(None), &client).await
        ));
        let others = client
            .try_charge(BudgetKind::Reads, share - 100_000)
            .unwrap();
        assert!(
            futures::poll!(chunks.next()).is_pending(),
            "the budget covers the payload, but not its line"
        );
        drop(others);
        let unsent = chunks.next().await.unwrap().unwrap();
        assert!(unsent.len() > 300_000);
        assert!(
            client
                .try_charge(BudgetKind::Reads, share - unsent.len())
                .is_some()
        );
        assert!(
            client
                .try_charge(BudgetKind::Reads, share - unsent.len() + 1)
                .is_none()
        );
        drop(unsent);
        assert!(client.try_charge(BudgetKind::Reads, share).is_some());
    }

    #[tokio::test]
    async fn a_limit_counts_across_runs_and_ends_within_one() {
        let reading = Reading {
            entries_left: 2,
            ..follow("one".into(), &AccessRules::open(None), &one_client()).await
        };
        let group = reading.group.clone();
        let mut chunks = pin!(chunks(reading));
        chunks.next().await.unwrap().unwrap();
        test_group::append(&group, "two".into()).await;
        let end = format!("\"two\"}}\n{}", position_line(group.progress().tail));
        test_group::append(&group, "three".into()).await;
        let last = chunks.next().await.unwrap().unwrap();
        assert!(last.ends_with(end.as_bytes()), "{last:?}");
        assert!(chunks.next().await.is_none());
    }

    #[tokio::test]
    async fn an_idle_reader_gets_its_position_until_its_rule_is_gone() {
        let path = Path::new("rules");
        let rules = AccessRules::parse(
            path,
            "[[rule]]\nwho = ['*']\nmay = ['read']\njournals = ['a']",
            None,
        )
        .unwrap();
        let reading = follow(vec![b'x'], &rules, &one_client()).await;
        let group = reading.group.clone();
        let to = position_line(reading.next + 1);
        let mut chunks = pin!(chunks(reading));
        assert!(
            chunks
                .next()
                .await
                .unwrap()
                .unwrap()
                .ends_with(to.as_bytes())
        );
        assert_eq!(chunks.next().await.unwrap().unwrap(), to);
        rules.replace(path, "").unwrap();
        test_group::append(&group, "secret".into()).await;
        let last = chunks.next().await.unwrap().unwrap();
        assert!(
            last.starts_with(br#"{"outcome":"rejected","reason":"forbidden""#),
            "{last:?}"
        );
        assert!(
            chunks.next().await.unwrap().is_err(),
            "the response must be broken off"
        );
    }
}
