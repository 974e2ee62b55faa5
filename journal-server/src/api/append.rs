//! The gRPC append stream, with backpressure. The stream has no task of its own: it reads requests
//! only while the transport polls it for replies. So while the client does not read its replies,
//! its requests are not read either.

use std::sync::Arc;

use bytes::BytesMut;
use futures::{Stream, StreamExt, stream};
use proto::journal::{self as wire, append_reply};
use tonic::{Status, Streaming};

use super::denied;
use crate::api::clients::{CallCharges, MemoryCharge};
use crate::api::rules::StreamPermission;
use crate::journal::{AppendStream, ClientEntry, RaftGroup};
use crate::process::metrics;
use crate::raft::outcomes::OutcomeRun;
use crate::refusal::{Refusal, RefusalReason};
use journal_log::EntryStamp;

/// The size of tonic's receive buffers, in bytes. Shorter messages share a buffer, so their
/// payloads are copied out of it (see `own_small_payloads`).
const COPIED_BYTES_MAX: usize = 8 << 10;

struct Session {
    stream: AppendStream,
    permission: StreamPermission,
    /// Whether entries may bring their own time and writer.
    may_copy: bool,
    charges: CallCharges,
    /// The last message's charge on the client's memory budget. It is held while the message's
    /// entries wait for the node's budget of inflight bytes.
    charge: Option<MemoryCharge>,
    requests: Streaming<wire::AppendRequest>,
    /// Replies that are due, in order.
    replies: std::collections::VecDeque<wire::AppendReply>,
    /// The client has closed its sending side.
    half_closed: bool,
    sent_rejection: bool,
    /// A reply was handed to the transport, and may not have been sent yet.
    unsent: bool,
}

/// Serves the stream whose first message was `first`.
pub fn serve(
    group: &Arc<RaftGroup>,
    permission: StreamPermission,
    writer: Arc<str>,
    may_copy: bool,
    charges: CallCharges,
    mut first: wire::AppendRequest,
    requests: Streaming<wire::AppendRequest>,
) -> Result<impl Stream<Item = Result<wire::AppendReply, Status>> + Send + 'static, Refusal> {
    let at = first.at.take();
    let stream = group
        .append(writer)
        .inspect_err(|why| refused(group.metrics_label(), why))?
        .conditional(at);
    let limits = group.limits();
    let opened = append_reply::Outcome::Opened(wire::Opened {
        entry_bytes_max: limits.entry_bytes as u64,
        inflight_bytes_max: limits.stream_bytes as u64,
        conditional: at.is_some(),
    });
    let replies = [reply(stream.term(), opened)].into();
    let session = Session {
        stream,
        permission,
        may_copy,
        charges,
        charge: None,
        requests,
        replies,
        half_closed: false,
        sent_rejection: false,
        unsent: false,
    };
    let first = stream::once(async { Ok::<_, Status>(first) });
    Ok(stream::unfold(
        (session, Some(first.boxed())),
        |(mut session, first)| async move {
            if let Some(mut first) = first
                && let Some(Ok(request)) = first.next().await
            {
                session.offer(request).await;
            }
            session.next().await.map(|reply| (reply, (session, None)))
        },
    ))
}

fn reply(term: u64, outcome: append_reply::Outcome) -> wire::AppendReply {
    wire::AppendReply {
        term,
        outcome: Some(outcome),
    }
}

impl Session {
    /// The next reply, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Result<wire::AppendReply, Status>> {
        loop {
            self.stream.feed_granted().await;
            if !self.stream.waits() {
                self.charge = None;
            }
            let term = self.stream.term();
            let outcomes = self.stream.take_outcomes().into_iter();
            self.replies.extend(
                outcomes.map(|run| reply(term, outcome_out(self.stream.metrics_label(), run))),
            );
            if let Some(reply) = self.replies.pop_front() {
                self.unsent = true;
                return Some(Ok(reply));
            }
            if let Some((why, all_answered)) = self.stream.ended()
                && all_answered
            {
                if self.sent_rejection {
                    return None;
                }
                refused(self.stream.metrics_label(), why);
                let why = Some(why.clone().into());
                self.sent_rejection = true;
                return Some(Ok(reply(
                    term,
                    append_reply::Outcome::Rejected(wire::Rejected { count: 0, why }),
                )));
            }
            if self.half_closed && self.stream.is_idle() {
                return None;
            }
            if std::mem::take(&mut self.unsent) {
                // Yield before reading another request, because this poll must start no work. The
                // transport has just taken a reply. It then polls once more (this poll), and stops
                // polling until flow control lets it send that reply. So work that starts now could
                // be suspended for a long time. If the stream were suspended in the queue for the
                // node's inflight bytes, it would be granted bytes and hold them unused. If it were
                // suspended halfway through proposing a message to Raft, the message would hold its
                // inflight bytes, and delay any leadership transfer, until all its entries have an
                // outcome.
                tokio::task::yield_now().await;
                continue;
            }
            let reading = !self.half_closed && self.stream.is_open();
            tokio::select! {
                biased;
                () = self.stream.changed() => {}
                request = self.requests.message(), if reading => match request {
                    Ok(Some(request)) => self.offer(request).await,
                    Ok(None) => self.half_closed = true,
                    // The message cannot be decoded, or is too large. A broken connection also ends
                    // up here, and then the status is never sent.
                    Err(status) => return Some(Err(status)),
                },
            }
        }
    }

    async fn offer(&mut self, mut request: wire::AppendRequest) {
        self.charge = self.charges.take();
        own_small_payloads(&mut request.entries);
        if let Err(why) = self.permission.check() {
            return self.stream.end(denied(why));
        }
        if !self.may_copy && request.entries.iter().any(|entry| entry.origin.is_some()) {
            let why = "only an administrator may set the time and writer of an entry, and only in a filling";
            return self.stream.end(Refusal::new(RefusalReason::Forbidden, why));
        }
        if request.at.is_some() {
            let why = "only the first message of a stream may set `at`: open a new stream for another condition";
            return self.stream.end(Refusal::new(RefusalReason::Invalid, why));
        }
        let offered = |entry: wire::Entry| {
            let stamp = entry
                .origin
                .map(|origin| Box::new(EntryStamp::new(origin.time_ms, origin.writer.into())));
            ClientEntry {
                payload: entry.payload,
                crc: entry.crc,
                urgent: entry.urgent,
                stamp,
            }
        };
        if !request.entries.is_empty() {
            self.stream
                .offer(request.entries.into_iter().map(offered).collect())
                .await;
        }
    }
}

/// Copies the payloads of a short message into a buffer of their own. Payloads are slices of the
/// buffer in which their message arrived, and keep that whole buffer in memory. Short messages
/// share such a buffer, so each payload would retain much more memory than its own size.
fn own_small_payloads(entries: &mut [wire::Entry]) {
    let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
    if bytes >= COPIED_BYTES_MAX {
        return;
    }
    let mut own = BytesMut::with_capacity(bytes);
    for entry in entries {
        own.extend_from_slice(&entry.payload);
        entry.payload = own.split().freeze();
    }
}

/// Counts a refusal of entries, by journal and reason.
pub(super) fn refused(journal: &str, why: &Refusal) {
    let reason = wire::Reason::from(why.reason).as_str_name().to_lowercase();
    metrics::journal_append_refusals_total
        .series([journal, &reason])
        .increment(1);
}

fn outcome_out(journal: &str, run: OutcomeRun) -> append_reply::Outcome {
    match run {
        OutcomeRun::Committed { first, last } => {
            append_reply::Outcome::Committed(wire::Committed { first, last })
        }
        OutcomeRun::Rejected { count, why } => append_reply::Outcome::Rejected(wire::Rejected {
            count,
            why: Some(why.into()),
        }),
        OutcomeRun::Unknown { count, why } => {
            metrics::journal_append_unknown_total
                .series([journal])
                .increment(count);
            append_reply::Outcome::Unknown(wire::Unknown { count, why })
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{Empty, Full};
    use local_cluster::eventually;
    use prost::Message;
    use proto::codec::BoundedCodec;
    use tonic::codec::Codec;

    use super::*;
    use crate::api::caller::CallerIdentity;
    use crate::api::clients::{BudgetKind, one_client};
    use crate::api::rules::{AccessAction, AccessRules};
    use crate::journal::{NODE_INFLIGHT_BYTES, test_group};

    #[test]
    fn payloads_of_short_messages_keep_no_larger_buffer_alive() {
        let buffer = Bytes::from(vec![7; COPIED_BYTES_MAX]);
        let entry = |payload| wire::Entry {
            payload,
            ..wire::Entry::default()
        };
        let mut small = [entry(buffer.slice(..10)), entry(buffer.slice(10..30))];
        own_small_payloads(&mut small);
        assert!(buffer.is_unique());
        assert_eq!(small.map(|entry| entry.payload), [vec![7; 10], vec![7; 20]]);
        let mut large = [entry(buffer.clone())];
        own_small_payloads(&mut large);
        assert!(!buffer.is_unique(), "a long payload must not be copied");
    }

    #[tokio::test]
    async fn a_message_that_waits_for_the_node_stays_charged_to_its_client() {
        let (shared, group) = test_group::open().await;
        let client = one_client();
        let charges = CallCharges::default();
        charges.add(client.try_charge(BudgetKind::Requests, 1000).unwrap());
        let payload = Bytes::from_static(b"x");
        let entry = wire::Entry {
            crc: crc32fast::hash(&payload),
            payload,
            urgent: false,
            origin: None,
        };
        let first = wire::AppendRequest {
            journal_id: 1,
            entries: vec![entry],
            mark: None,
            at: None,
        };
        let decoder = BoundedCodec::<wire::AppendReply, wire::AppendRequest>::default().decoder();
        let no_more = Streaming::new_request(decoder, Empty::<Bytes>::new(), None, None);
        let permission = AccessRules::open(None)
            .permit(&CallerIdentity::Anonymous, AccessAction::Append, "a")
            .unwrap();

        let others = shared
            .inflight
            .clone()
            .try_acquire_many_owned(NODE_INFLIGHT_BYTES as u32)
            .unwrap();
        let replies = serve(
            &group,
            permission,
            Arc::default(),
            false,
            charges,
            first,
            no_more,
        )
        .unwrap();
        let mut replies = std::pin::pin!(replies);
        let opened = replies.next().await.unwrap().unwrap().outcome;
        assert!(
            matches!(opened, Some(append_reply::Outcome::Opened(_))),
            "{opened:?}"
        );
        assert!(
            client
                .try_charge(BudgetKind::Requests, usize::MAX)
                .is_none(),
            "a waiting message must stay charged"
        );
        drop(others);
        let committed = replies.next().await.unwrap().unwrap().outcome;
        assert!(
            matches!(committed, Some(append_reply::Outcome::Committed(_))),
            "{committed:?}"
        );
        assert!(
            client
                .try_charge(BudgetKind::Requests, usize::MAX)
                .is_some(),
            "the charge must end once Raft has the message"
        );
    }

    #[tokio::test]
    async fn a_condition_in_a_later_message_is_refused() {
        let (_shared, group) = test_group::open().await;
        let entry = wire::Entry {
            crc: crc32fast::hash(b""),
            ..Default::default()
        };
        let message = wire::AppendRequest {
            entries: vec![entry],
            at: Some(1),
            ..Default::default()
        }
        .encode_to_vec();
        let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        let decoder = BoundedCodec::<wire::AppendReply, wire::AppendRequest>::default().decoder();
        let requests = Streaming::new_request(decoder, Full::new(Bytes::from(body)), None, None);
        let permission = AccessRules::open(None)
            .permit(&CallerIdentity::Anonymous, AccessAction::Append, "a")
            .unwrap();
        let first = wire::AppendRequest {
            journal_id: 1,
            ..Default::default()
        };
        let replies = serve(
            &group,
            permission,
            Arc::default(),
            false,
            CallCharges::default(),
            first,
            requests,
        )
        .unwrap();
        let outcome = std::pin::pin!(replies.skip(1))
            .next()
            .await
            .unwrap()
            .unwrap()
            .outcome;
        let Some(append_reply::Outcome::Rejected(rejected)) = outcome else {
            panic!("{outcome:?}")
        };
        assert_eq!(rejected.why.unwrap().reason(), wire::Reason::Invalid);
    }

    /// The transport stops polling the stream while a reply waits for the client. The stream must
    /// not be left with a half-proposed message then, because that message would keep its share of
    /// the node's inflight bytes.
    #[tokio::test]
    async fn a_client_that_reads_no_replies_leaves_no_entry_undecided() {
        const ENTRIES: usize = 1000;
        let (shared, group) = test_group::open().await;
        let payload = Bytes::from_static(b"x");
        let entry = wire::Entry {
            crc: crc32fast::hash(&payload),
            payload,
            urgent: false,
            origin: None,
        };
        let message = wire::AppendRequest {
            journal_id: 0,
            entries: vec![entry; ENTRIES],
            mark: None,
            at: None,
        }
        .encode_to_vec();
        let mut body = vec![0u8];
        body.extend((message.len() as u32).to_be_bytes());
        body.extend(message);
        let decoder = BoundedCodec::<wire::AppendReply, wire::AppendRequest>::default().decoder();
        let requests = Streaming::new_request(decoder, Full::new(Bytes::from(body)), None, None);
        let permission = AccessRules::open(None)
            .permit(&CallerIdentity::Anonymous, AccessAction::Append, "a")
            .unwrap();
        let first = wire::AppendRequest {
            journal_id: 1,
            entries: Vec::new(),
            mark: None,
            at: None,
        };
        let replies = serve(
            &group,
            permission,
            Arc::default(),
            false,
            CallCharges::default(),
            first,
            requests,
        )
        .unwrap();
        let mut replies = std::pin::pin!(replies);

        let opened = replies.next().await.unwrap().unwrap().outcome;
        assert!(
            matches!(opened, Some(append_reply::Outcome::Opened(_))),
            "{opened:?}"
        );
        assert!(futures::poll!(replies.next()).is_pending());
        let decided = async || shared.inflight.available_permits() >= NODE_INFLIGHT_BYTES;
        eventually("all entries are decided", decided)
            .await
            .unwrap();

        let mut committed = 0;
        while let Some(reply) = replies.next().await {
            let outcome = reply.unwrap().outcome;
            let Some(append_reply::Outcome::Committed(run)) = outcome else {
                panic!("{outcome:?}")
            };
            committed += run.last - run.first + 1;
        }
        assert_eq!(committed, ENTRIES as u64);
    }
}
