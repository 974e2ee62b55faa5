//! Watchers. Each watches a range of keys from a start revision, and records every response. When a
//! stream ends, the watcher continues, usually at another adapter.

use std::time::Duration;

use bytes::Bytes;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use proto::mvccpb::event::EventType;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::client::Endpoint;
use super::history::{CallHistory, Note, Watched};

pub struct Watcher {
    pub name: String,
    pub endpoints: Vec<Endpoint>,
    pub rng: StdRng,
    pub history: CallHistory,
    pub key: Bytes,
    pub range_end: Bytes,
    /// The first revision to watch. 0 means from now on.
    pub from: i64,
}

/// The watcher closes a stream that has been silent for this long. Adapters send progress
/// notifications at a shorter interval, so a healthy watch that asked for them is never silent for
/// so long.
const SILENCE_MAX: Duration = Duration::from_secs(5);

impl Watcher {
    /// Watches until it has received all events up to the revision in `goal`, which is set at the
    /// end of the simulation. Returns the first revision that the watcher has not received.
    pub async fn follow(mut self, goal: watch::Receiver<Option<i64>>) -> i64 {
        let mut watched = Watched {
            name: self.name.clone(),
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            notes: Vec::new(),
        };
        let mut next = self.from;
        let done = |next: i64| goal.borrow().is_some_and(|goal| next > goal);
        while !done(next) {
            let endpoint = self.endpoints[self.rng.random_range(0..self.endpoints.len())].clone();
            self.one_stream(endpoint, &mut next, &mut watched, &done)
                .await;
            sleep(Duration::from_millis(self.rng.random_range(1..200))).await;
        }
        self.history.watched(watched);
        next
    }

    async fn one_stream(
        &mut self,
        endpoint: Endpoint,
        next: &mut i64,
        watched: &mut Watched,
        done: &impl Fn(i64) -> bool,
    ) {
        let (sender, requests) = mpsc::channel(4);
        let create = WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            start_revision: *next,
            progress_notify: self.rng.random_bool(0.7),
            fragment: self.rng.random_bool(0.3),
            ..Default::default()
        };
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let _ = sender.try_send(create);
        let mut client = WatchClient::new(endpoint.channel.clone());
        let opened = client.watch(ReceiverStream::new(requests));
        let Ok(Ok(stream)) = timeout(SILENCE_MAX, opened).await else {
            return;
        };
        let mut stream = stream.into_inner();
        watched.notes.push(Note::Began(*next));
        // Close the stream after a random number of responses, to test that a watch can be resumed.
        let mut left = self.rng.random_range(5..200);
        let mut part: Vec<_> = Vec::new();
        while left > 0 && !done(*next) {
            left -= 1;
            if self.rng.random_range(0..8) == 0 {
                let ask = RequestUnion::ProgressRequest(WatchProgressRequest {});
                let _ = sender.try_send(WatchRequest {
                    request_union: Some(ask),
                });
            }
            let Ok(Ok(Some(response))) = timeout(SILENCE_MAX, stream.message()).await else {
                return;
            };
            if !self.note(response, next, &mut part, watched) {
                return;
            }
        }
    }

    /// Records a response, and returns whether the stream continues.
    fn note(
        &self,
        response: WatchResponse,
        next: &mut i64,
        part: &mut Vec<(bool, proto::mvccpb::KeyValue)>,
        watched: &mut Watched,
    ) -> bool {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.created {
            watched.notes.push(Note::Created(revision));
            if *next == 0 {
                *next = revision + 1;
            }
            return !response.canceled;
        }
        if response.canceled {
            if response.compact_revision > 0 {
                watched
                    .notes
                    .push(Note::Compacted(response.compact_revision));
                *next = response.compact_revision;
            } else {
                self.history.violated(format!(
                    "{}: a watch was cancelled: {}",
                    self.name, response.cancel_reason
                ));
            }
            return false;
        }
        if response.events.is_empty() && !response.fragment && part.is_empty() {
            watched.notes.push(Note::Progress(revision));
            *next = (*next).max(revision + 1);
            return true;
        }
        for event in response.events {
            let deleted = event.r#type() == EventType::Delete;
            part.push((deleted, event.kv.unwrap_or_default()));
        }
        // Advance `next` only at the last fragment of a response. If the stream breaks earlier, the
        // watcher discards the fragments that it has, and the next stream must send the whole
        // response again.
        if !response.fragment {
            if let Some((_, last)) = part.last() {
                *next = last.mod_revision + 1;
            }
            watched.notes.push(Note::Events(std::mem::take(part)));
        }
        true
    }
}
