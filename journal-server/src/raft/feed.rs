//! The messages that a leader sends on one replication stream, and when it sends them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use journal_log::{EntryKind, WriterNameTable};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use proto::peer;
use tokio::sync::Semaphore;

use super::notices::NoticeAnnouncer;
use super::types::{self, TypeConfig};

/// Limits how many append requests a group may have in flight to one follower (flow control). The
/// limit is above one, because otherwise each request would wait for the reply to the one before.
pub const PIPELINE: usize = 4;
/// How long a request that carries only a commit index is delayed, so that a following request with
/// entries can carry the index instead. The actual delay is longer than this value: tokio's timer
/// rounds up to its next millisecond, so the request waits half a millisecond on average.
const COMMIT_LINGER: Duration = Duration::from_micros(1);
/// Like `COMMIT_LINGER`, for a commit that nothing waits for at the follower. That saves an
/// isolated append a message to each follower, and the replies.
const UNAWAITED_COMMIT_LINGER: Duration = Duration::from_millis(100);

/// Flow control of one stream: how many requests may still be sent, and how many wait for a reply.
pub struct SendWindow {
    pub free: Semaphore,
    pub in_flight: AtomicUsize,
}

/// The requests of one stream, sent as its window allows.
pub struct ReplicationFeed<S> {
    first: Option<AppendEntriesRequest<TypeConfig>>,
    input: stream::Fuse<S>,
    window: Arc<SendWindow>,
    announcer: Arc<NoticeAnnouncer>,
    /// The last entry that may change the follower's state when it is applied. Its commit is never
    /// held back for long.
    last_control: Option<types::RaftLogId>,
    /// The commit index that was sent last.
    committed: Option<types::RaftLogId>,
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> ReplicationFeed<S> {
    pub(super) fn new(
        first: AppendEntriesRequest<TypeConfig>,
        input: S,
        window: Arc<SendWindow>,
        announcer: Arc<NoticeAnnouncer>,
    ) -> Self {
        let last_control = first.prev_log_id;
        ReplicationFeed {
            first: Some(first),
            input: input.fuse(),
            window,
            announcer,
            last_control,
            committed: None,
        }
    }

    /// All messages of the stream. Notices need no place in the window, because they get no reply.
    pub fn with_notices(self, group: u64) -> impl Stream<Item = peer::AppendEntries> + use<S> {
        let notices = stream::unfold(self.announcer.clone(), |announcer| async move {
            let id = announcer.next().await;
            let notice = Some(peer::LogId {
                term: id.term,
                position: id.position,
            });
            Some((
                Some(peer::AppendEntries {
                    notice,
                    ..Default::default()
                }),
                announcer,
            ))
        });
        let requests = stream::unfold(self, move |mut feed| async move {
            let request = feed.next().await;
            Some((request.map(|request| request_out(group, request)), feed))
        });
        // The end of the requests ends the notices, too.
        stream::select(requests, notices).scan((), |(), message| std::future::ready(message))
    }

    async fn next(&mut self) -> Option<AppendEntriesRequest<TypeConfig>> {
        self.window.free.acquire().await.ok()?.forget();
        let request = match self.first.take() {
            Some(first) => first,
            None => {
                let request = self.input.next().await?;
                self.superseded(request).await
            }
        };
        self.window.in_flight.fetch_add(1, Ordering::Relaxed);
        let is_clients = |payload: &_| {
            matches!(
                payload,
                EntryPayload::Normal(types::EntryContent {
                    kind: EntryKind::Entry | EntryKind::Urgent,
                    ..
                })
            )
        };
        let control = request
            .entries
            .iter()
            .rfind(|entry| !is_clients(&entry.payload));
        self.last_control = self.last_control.max(control.map(|entry| entry.log_id));
        self.committed = request.leader_commit;
        let last = request
            .entries
            .last()
            .map(|entry| entry.log_id)
            .or(request.prev_log_id);
        self.announcer.on_sent(last.as_ref().map(types::stored_id));
        Some(request)
    }

    /// Skips a request without entries if another request follows at once. Nothing is lost, because
    /// the skipped request only carries a commit index, and the later request carries one too. The
    /// skipped request needs no reply of its own: openraft treats the reply to a later request as a
    /// reply to all earlier ones, because the later request ends at the same entry or beyond it.
    async fn superseded(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
    ) -> AppendEntriesRequest<TypeConfig> {
        while request.entries.is_empty() {
            let is_awaited = self.committed < self.last_control
                || self
                    .announcer
                    .is_awaited(request.leader_commit.as_ref().map(types::stored_id));
            let linger = if is_awaited {
                COMMIT_LINGER
            } else {
                UNAWAITED_COMMIT_LINGER
            };
            match tokio::time::timeout(linger, self.input.next()).await {
                Ok(Some(later)) => request = later,
                Ok(None) | Err(_) => break,
            }
        }
        request
    }
}

/// Finishes each read of `input` that has begun, even if the connection to a frozen follower stops
/// polling. openraft waits for such a read before it purges, and runs no other command meanwhile.
pub fn never_abandoned<S>(input: S) -> stream::BoxStream<'static, S::Item>
where
    S: Stream<Item: Send> + Send + Unpin + 'static,
{
    let next = |mut input: S| async move {
        let (item, input) = match futures::poll!(input.next()) {
            Poll::Ready(item) => (item, input),
            Poll::Pending => tokio::spawn(input.into_future()).await.ok()?,
        };
        Some((item?, input))
    };
    stream::unfold(input, next).boxed()
}

pub fn request_out(group: u64, rpc: AppendEntriesRequest<TypeConfig>) -> peer::AppendEntries {
    let mut writers = WriterNameTable::default();
    let entries = rpc
        .entries
        .into_iter()
        .map(|entry| types::entry_out(entry, &mut writers))
        .collect();
    peer::AppendEntries {
        group_id: group,
        vote: Some(types::vote_out(&rpc.vote)),
        prev: rpc.prev_log_id.as_ref().map(types::id_out),
        committed: rpc.leader_commit.as_ref().map(types::id_out),
        entries,
        writers: types::writers_out(&writers),
        notice: None,
        branches: Vec::new(),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use journal_log::LogId;

    use super::*;

    pub fn request(position: u64) -> AppendEntriesRequest<TypeConfig> {
        let entry =
            journal_log::LogEntry::new(LogId::new(1, position), journal_log::EntryKind::Entry, "x");
        AppendEntriesRequest {
            vote: types::vote(journal_log::Vote {
                term: 1,
                node: 1,
                committed: true,
            }),
            prev_log_id: None,
            entries: vec![types::entry(entry).unwrap()],
            leader_commit: None,
        }
    }

    #[test]
    fn requests_in_flight_are_bounded() {
        use futures::FutureExt;
        let window = Arc::new(SendWindow {
            free: Semaphore::new(PIPELINE),
            in_flight: AtomicUsize::new(0),
        });
        let input = stream::iter((2..).map(request));
        let mut feed = ReplicationFeed::new(
            request(1),
            input,
            window.clone(),
            NoticeAnnouncer::new(Arc::default(), 2, 1, None),
        );
        let mut taken = || {
            feed.next()
                .now_or_never()
                .flatten()
                .map(|request| request.entries[0].log_id.index())
        };
        let sent: Vec<u64> = std::iter::from_fn(&mut taken).collect();
        assert_eq!(sent, (1..=PIPELINE as u64).collect::<Vec<_>>());
        const { assert!(PIPELINE > 1, "a window of one request is no pipeline") };
        // Each reply allows one more request.
        window.free.add_permits(1);
        assert_eq!((taken(), taken()), (Some(PIPELINE as u64 + 1), None));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_commit_that_nothing_waits_for_is_held_back() {
        for (kind, has_readers, is_held) in [
            (EntryKind::Entry, false, true),
            (EntryKind::Entry, true, false),
            (EntryKind::Control, false, false),
        ] {
            let entry =
                types::entry(journal_log::LogEntry::new(LogId::new(1, 1), kind, "x")).unwrap();
            let id = Some(entry.log_id);
            let commit = AppendEntriesRequest {
                prev_log_id: id,
                entries: Vec::new(),
                leader_commit: id,
                ..request(1)
            };
            let first = AppendEntriesRequest {
                entries: vec![entry],
                ..request(1)
            };
            let window = Arc::new(SendWindow {
                free: Semaphore::new(PIPELINE),
                in_flight: AtomicUsize::new(0),
            });
            let announcer = NoticeAnnouncer::new(Arc::default(), 2, 1, None);
            announcer.on_reply(None, has_readers);
            let mut feed = ReplicationFeed::new(
                first,
                stream::iter([commit]).chain(stream::pending()),
                window,
                announcer,
            );
            let began = tokio::time::Instant::now();
            assert!(feed.next().await.is_some() && feed.next().await.is_some());
            assert_eq!(
                began.elapsed() >= UNAWAITED_COMMIT_LINGER,
                is_held,
                "{kind:?}, readers: {has_readers}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_has_begun_ends_without_the_connection() {
        let (done, has_ended) = tokio::sync::oneshot::channel();
        let read = stream::once(async {
            tokio::task::yield_now().await;
            done.send(()).unwrap();
        });
        let mut input = never_abandoned(read.boxed());
        assert!(futures::poll!(input.next()).is_pending());
        let ended = tokio::time::timeout(Duration::from_secs(1), has_ended).await;
        assert_eq!(ended, Ok(Ok(())));
        assert_eq!(input.count().await, 1);
    }
}
