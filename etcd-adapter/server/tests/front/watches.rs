//! Tests of the rules of etcd's Watch service.

use std::time::Duration;

use etcd_server::config::Config;
use futures::StreamExt;
use prost::Message;
use proto::etcd::watch_create_request::FilterType;
use proto::etcd::*;
use proto::mvccpb::event::EventType;
use tokio::time::Instant;

use crate::world::{World, bytes, config, from, key_value_revision};

#[tokio::test]
async fn w_1_a_watch_of_an_empty_range_is_canceled_at_once() {
    let world = World::new().await;
    let mut watching = world.watch().await;
    let request = WatchCreateRequest {
        key: bytes("b"),
        range_end: bytes("a"),
        ..Default::default()
    };
    let response = watching.create(request).await;
    assert!(response.canceled);
    assert_eq!(
        (response.watch_id, response.cancel_reason.as_str()),
        (-1, "mvcc: watcher range is empty")
    );
}

#[tokio::test]
async fn w_2_ids_are_chosen_from_zero_and_a_taken_one_is_refused() {
    let world = World::new().await;
    let mut watching = world.watch().await;
    assert_eq!(watching.create(from("a", 0)).await.watch_id, 0);
    assert_eq!(
        watching
            .create(WatchCreateRequest {
                watch_id: 1,
                ..from("b", 0)
            })
            .await
            .watch_id,
        1
    );
    assert_eq!(
        watching.create(from("c", 0)).await.watch_id,
        2,
        "1 is taken"
    );
    let refused = watching
        .create(WatchCreateRequest {
            watch_id: 1,
            ..from("d", 0)
        })
        .await;
    assert_eq!((refused.watch_id, refused.canceled), (-1, true));
    assert_eq!(
        refused.cancel_reason,
        "mvcc: duplicate watch ID provided on the WatchStream"
    );
    watching.cancel(1).await;
    assert!(watching.next().await.canceled);
    let again = watching
        .create(WatchCreateRequest {
            watch_id: 1,
            ..from("e", 0)
        })
        .await;
    assert_eq!(
        (again.watch_id, again.canceled),
        (1, false),
        "an id may be reused"
    );
}

#[tokio::test]
async fn w_3_a_negative_start_is_compacted() {
    let world = World::new().await;
    let mut watching = world.watch().await;
    let response = watching.create(from("a", -1)).await;
    assert_eq!((response.watch_id, response.canceled), (-1, true));
    assert_eq!(
        response.cancel_reason,
        "etcdserver: mvcc: required revision has been compacted"
    );
}

#[tokio::test]
async fn w_5_6_created_comes_first_with_the_revision() {
    let mut world = World::new().await;
    let before = world.put("a", "0").await;
    let mut watching = world.watch().await;
    let created = watching.create(from("a", 0)).await;
    assert_eq!(created.header.unwrap().revision, before);
    let revision = world.put("a", "1").await;
    let response = watching.next().await;
    assert_eq!(response.header.unwrap().revision, revision);
    assert_eq!(
        response
            .events
            .iter()
            .map(key_value_revision)
            .collect::<Vec<_>>(),
        [("a".into(), "1".into(), revision)]
    );
}

#[tokio::test]
async fn w_7_a_start_below_the_compaction_is_created_and_then_ended() {
    let mut world = World::new().await;
    world.put("a", "1").await;
    world.put("a", "2").await;
    let gone = world.delete("a").await;
    world.put("b", "1").await;
    world.compact(gone).await;
    let mut watching = world.watch().await;
    let created = watching.create(from("a", gone - 1)).await;
    assert!(!created.canceled);
    let ended = watching.next().await;
    assert!(ended.canceled && ended.events.is_empty() && ended.cancel_reason.is_empty());
    assert_eq!(
        (ended.compact_revision, ended.header.unwrap().revision),
        (gone, 0)
    );
    // A watch from the compact revision itself still gets the deletion.
    watching.create(from("a", gone)).await;
    let response = watching.next().await;
    assert_eq!(response.events[0].r#type(), EventType::Delete);
    assert_eq!(
        key_value_revision(&response.events[0]),
        ("a".into(), String::new(), gone)
    );
}

#[tokio::test(start_paused = true)]
async fn w_8_a_start_in_the_future_gets_no_older_event() {
    let mut world = World::simulated(&["--watch-progress-notify-interval=100ms"]).await;
    let now = world.put("a", "1").await;
    let mut watching = world.watch().await;
    watching
        .create(WatchCreateRequest {
            progress_notify: true,
            ..from("a", now + 3)
        })
        .await;
    world.put("a", "2").await;
    watching.ask_progress().await;
    world.put("a", "3").await;
    assert!(watching.is_silent().await);
    let revision = world.put("a", "4").await;
    assert_eq!(
        watching.events(1).await,
        [("a".into(), "4".into(), revision)]
    );
}

#[tokio::test]
async fn w_9_10_a_revision_is_one_response_in_order() {
    let mut world = World::new().await;
    for key in ["k/a", "k/b", "k/c"] {
        world.put(key, "1").await;
    }
    let mut watching = world.watch().await;
    watching.create(from("k/", 0)).await;
    let request = DeleteRangeRequest {
        key: bytes("k/"),
        range_end: bytes("k0"),
        ..Default::default()
    };
    let revision = world
        .kv
        .delete_range(request)
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision;
    let response = watching.next().await;
    let deleted: Vec<_> = response.events.iter().map(key_value_revision).collect();
    let gone = |key: &str| (key.to_owned(), String::new(), revision);
    assert_eq!(deleted, [gone("k/a"), gone("k/b"), gone("k/c")]);
    let kv = response.events[0].kv.clone().unwrap();
    assert_eq!(
        (kv.create_revision, kv.version, kv.lease),
        (0, 0, 0),
        "a deletion has only its key and revision"
    );
}

/// A watcher that keeps up gets one response for each revision. A watcher that reads past events
/// gets several revisions in one response, with the newest revision in the header. Clients can see
/// the difference: the header tells them which revisions a response covers, and the length of the
/// response tells them whether the watch keeps up.
#[tokio::test]
async fn w_9_only_responses_of_the_past_merge_revisions() {
    let mut world = World::new().await;
    let mut live = world.watch().await;
    let before = live.create(from("a", 0)).await.header.unwrap().revision;
    // Puts that arrive together are applied together, but each must still get a watch response of
    // its own.
    let puts = (0..4).map(|number| {
        let mut kv = world.kv.clone();
        async move {
            kv.put(PutRequest {
                key: bytes(&format!("a{number}")),
                ..Default::default()
            })
            .await
            .unwrap()
        }
    });
    futures::future::join_all(puts).await;
    for revision in before + 1..=before + 4 {
        let response = live.next().await;
        let events: Vec<_> = response
            .events
            .iter()
            .map(|event| event.kv.as_ref().unwrap().mod_revision)
            .collect();
        assert_eq!(
            (response.header.unwrap().revision, events),
            (revision, vec![revision])
        );
    }
    let newest = world.put("elsewhere", "1").await;
    let mut past = world.watch().await;
    past.create(from("a", before + 1)).await;
    let response = past.next().await;
    assert_eq!(
        (response.header.unwrap().revision, response.events.len()),
        (newest, 4)
    );
}

#[tokio::test]
async fn w_11_events_carry_the_previous_version_on_request() {
    let mut world = World::new().await;
    let mut watching = world.watch().await;
    watching
        .create(WatchCreateRequest {
            prev_kv: true,
            ..from("a", 0)
        })
        .await;
    world.put("a", "1").await;
    let second = world.put("a", "2").await;
    world.delete("a").await;
    let mut events = Vec::new();
    while events.len() < 3 {
        events.extend(watching.next().await.events);
    }
    assert_eq!(events[0].prev_kv, None);
    assert_eq!(events[1].prev_kv.clone().unwrap().value, "1");
    let before_deletion = events[2].prev_kv.clone().unwrap();
    assert_eq!(
        (before_deletion.value, before_deletion.mod_revision),
        (bytes("2"), second)
    );
    // The same holds for past events.
    let mut past = world.watch().await;
    past.create(WatchCreateRequest {
        prev_kv: true,
        ..from("a", second)
    })
    .await;
    assert_eq!(
        past.next().await.events[0].prev_kv.clone().unwrap().value,
        "1"
    );
}

#[tokio::test]
async fn w_11_a_recreated_key_has_no_previous_value() {
    use proto::etcd::request_op::Request::{RequestDeleteRange, RequestPut};
    let mut world = World::new().await;
    let mut watching = world.watch().await;
    watching
        .create(WatchCreateRequest {
            prev_kv: true,
            ..from("a", 0)
        })
        .await;
    let first = world.put("a", "1").await;
    // etcd refuses a txn that puts a key within a range that the txn also deletes. This range
    // covers every key, but that check treats it as empty, so etcd permits this txn.
    let all = DeleteRangeRequest {
        key: bytes("\0"),
        range_end: bytes("\0"),
        ..Default::default()
    };
    let put = PutRequest {
        key: bytes("a"),
        value: bytes("2"),
        ..Default::default()
    };
    let success = [RequestDeleteRange(all), RequestPut(put)].map(|request| RequestOp {
        request: Some(request),
    });
    world
        .kv
        .txn(TxnRequest {
            success: success.to_vec(),
            ..Default::default()
        })
        .await
        .unwrap();
    let mut events = Vec::new();
    while events.len() < 3 {
        events.extend(watching.next().await.events);
    }
    assert_eq!(
        events[1].prev_kv.clone().unwrap().mod_revision,
        first,
        "the deletion has the previous value"
    );
    assert_eq!(
        (
            events[2].kv.clone().unwrap().version,
            events[2].prev_kv.clone()
        ),
        (1, None)
    );
}

/// Compacted versions stay in the store and in memory for a while, but watchers must not see them.
#[tokio::test]
async fn w_11_a_watch_from_the_compaction_hides_older_values() {
    let mut world = World::new().await;
    // Because this watcher asks for previous values, the adapter keeps them in memory with the
    // events.
    let mut other = world.watch().await;
    other
        .create(WatchCreateRequest {
            prev_kv: true,
            ..from("a", 0)
        })
        .await;
    let mut revisions = Vec::new();
    for value in ["1", "2", "3"] {
        revisions.push(world.put("a", value).await);
    }
    let request = WatchCreateRequest {
        prev_kv: true,
        ..from("a", revisions[1])
    };
    for hidden in [false, true] {
        if hidden {
            world.compact(revisions[1]).await;
        }
        let mut watching = world.watch().await;
        watching.create(request.clone()).await;
        let events = watching.next().await.events;
        let before: Vec<_> = events
            .iter()
            .map(|event| event.prev_kv.as_ref().map(|kv| kv.value.clone()))
            .collect();
        assert_eq!(before, [(!hidden).then(|| bytes("1")), Some(bytes("2"))]);
    }
}

#[tokio::test]
async fn w_12_filters_drop_events_and_no_empty_response_is_sent() {
    let mut world = World::new().await;
    let mut watching = world.watch().await;
    let filters = vec![FilterType::Noput.into()];
    watching
        .create(WatchCreateRequest {
            filters,
            ..from("a", 0)
        })
        .await;
    world.put("a", "1").await;
    assert!(watching.is_silent().await);
    let revision = world.delete("a").await;
    assert_eq!(
        watching.events(1).await,
        [("a".into(), String::new(), revision)]
    );
}

#[tokio::test]
async fn w_13_large_responses_are_fragmented_if_it_is_asked_for() {
    let mut world = World::with(&["--max-request-bytes=600000"]).await;
    let begun = world.put("big/0", &"x".repeat(500_000)).await;
    for number in 1..12 {
        world
            .put(&format!("big/{number}"), &"x".repeat(500_000))
            .await;
    }
    let mut watching = world.watch().await;
    let mut shapes = Vec::new();
    for fragment in [true, false] {
        watching
            .create(WatchCreateRequest {
                fragment,
                ..from("big/", begun)
            })
            .await;
        let mut shape = Vec::new();
        while shape.iter().map(|(events, _)| events).sum::<usize>() < 12 {
            let response = watching.next().await;
            shape.push((response.events.len(), response.fragment));
        }
        shapes.push(shape);
    }
    assert_eq!(
        shapes[0],
        [[(2, true); 5].as_slice(), &[(2, false)]].concat(),
        "one response, as in etcd"
    );
    // etcd would send one message of 6 MB, which many clients refuse.
    assert_eq!(shapes[1], [(2, false); 6]);
}

/// A very large revision is sent in fragments even if the watcher did not ask for them. Otherwise
/// the whole revision and all its previous values would have to stay in memory for each slow
/// client. No other response may come between the fragments.
#[tokio::test]
async fn w_13_fragments_of_a_revision_are_contiguous() {
    const KEYS: usize = 20;
    let mut world = World::with(&["--max-client-memory-bytes=16777216"]).await;
    for number in 0..KEYS {
        world
            .put(&format!("big/{number:02}"), &"x".repeat(300_000))
            .await;
    }
    let mut watching = world.watch().await;
    watching
        .create(WatchCreateRequest {
            prev_kv: true,
            ..from("big/", 0)
        })
        .await;
    watching
        .create(WatchCreateRequest {
            prev_kv: true,
            ..from("big/1", 0)
        })
        .await;
    let request = DeleteRangeRequest {
        key: bytes("big/"),
        range_end: bytes("big0"),
        ..Default::default()
    };
    world.kv.delete_range(request).await.unwrap();
    world.put("big/1", "after").await;
    watching.ask(from("elsewhere", 0)).await;
    let mut deleted = [0, 0];
    let mut created = false;
    let mut unfinished = None;
    while deleted != [KEYS, KEYS / 2] || !created {
        let response = watching.next().await;
        assert!(
            unfinished.is_none_or(|id| id == response.watch_id),
            "{response:?} comes between fragments"
        );
        unfinished = response.fragment.then_some(response.watch_id);
        created |= response.created;
        for event in response
            .events
            .iter()
            .filter(|event| event.r#type() == EventType::Delete)
        {
            deleted[response.watch_id as usize] += 1;
            assert_eq!(event.prev_kv.as_ref().unwrap().value.len(), 300_000);
        }
        assert!(response.encoded_len() < 4 << 20);
    }
}

#[tokio::test(start_paused = true)]
async fn w_14_quiet_watchers_get_progress() {
    let mut world = World::simulated(&["--watch-progress-notify-interval=200ms"]).await;
    let mut watching = world.watch().await;
    watching
        .create(WatchCreateRequest {
            progress_notify: true,
            ..from("a", 0)
        })
        .await;
    let revision = world.put("elsewhere", "1").await;
    let progress = watching.next().await;
    assert!(progress.events.is_empty() && !progress.created && !progress.canceled);
    assert_eq!(
        (progress.watch_id, progress.header.unwrap().revision),
        (0, revision)
    );
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the clock is paused")]
async fn w_14_an_event_replaces_the_next_progress_message() {
    let mut world = World::simulated(&["--watch-progress-notify-interval=200ms"]).await;
    let mut watching = world.watch().await;
    watching
        .create(WatchCreateRequest {
            progress_notify: true,
            ..from("a", 0)
        })
        .await;
    // The progress timer ticks every 200 ms. After an event it must skip one tick, so two progress
    // messages are then 400 ms apart.
    watching.next().await;
    let tick = Instant::now();
    world.put("a", "1").await;
    watching.events(1).await;
    assert!(watching.next().await.events.is_empty());
    assert_eq!(tick.elapsed(), Duration::from_millis(400));
}

#[tokio::test(start_paused = true)]
async fn w_14_a_reused_watch_id_gets_progress() {
    let world = World::simulated(&["--watch-progress-notify-interval=200ms"]).await;
    let mut watching = world.watch().await;
    let request = WatchCreateRequest {
        watch_id: 5,
        progress_notify: true,
        ..from("a", 0)
    };
    watching.create(request.clone()).await;
    // The cancellation and the new create request both arrive before the adapter answers either of
    // them.
    watching.cancel(5).await;
    watching.ask(request).await;
    while !watching.next().await.created {}
    let progress = watching.next().await;
    assert!(progress.events.is_empty() && !progress.created && !progress.canceled);
    assert_eq!(progress.watch_id, 5);
}

#[tokio::test]
async fn w_15_progress_follows_the_events_that_it_covers() {
    let mut world = World::new().await;
    let mut watching = world.watch().await;
    watching.ask_progress().await;
    assert!(
        watching.is_silent().await,
        "a stream without watchers has no progress"
    );
    watching.create(from("a", 0)).await;
    let mut covered = 0;
    let mut seen = 0;
    for number in 0..200 {
        world.put("a", &number.to_string()).await;
        watching.ask_progress().await;
    }
    while seen < 200 {
        let response = watching.next().await;
        let revision = response.header.unwrap().revision;
        assert!(revision >= covered, "progress went back");
        match response.watch_id {
            -1 => covered = revision,
            _ => {
                for event in &response.events {
                    let at = event.kv.as_ref().unwrap().mod_revision;
                    assert!(at > covered, "{at} came after the progress to {covered}");
                    seen += 1;
                }
            }
        }
    }
}

#[tokio::test]
async fn w_16_a_canceled_watch_ends_with_one_message() {
    let mut world = World::new().await;
    let mut watching = world.watch().await;
    watching.create(from("a", 0)).await;
    watching.cancel(77).await;
    assert!(watching.is_silent().await, "there is no such watch");
    watching.cancel(0).await;
    let canceled = watching.next().await;
    assert!(canceled.canceled && canceled.watch_id == 0 && canceled.compact_revision == 0);
    world.put("a", "1").await;
    assert!(watching.is_silent().await);
}

#[tokio::test]
async fn w_18_a_slow_watcher_delays_no_one_and_misses_no_event() {
    let mut world = World::new().await;
    let mut slow = world.watch().await;
    let mut quick = world.watch().await;
    slow.create(from("s/", 0)).await;
    quick.create(from("s/", 0)).await;
    // Far more events than the flow-control windows, the queues and the ring buffer of recent
    // events can hold.
    const COUNT: usize = 600;
    let value = "v".repeat(100_000);
    let mut last = 0;
    for number in 0..COUNT {
        let revision = world.put(&format!("s/{number}"), &value).await;
        let events = quick.events(1).await;
        assert_eq!(events[0].2, revision);
        assert!(revision > last);
        last = revision;
    }
    let missed = slow.events(COUNT).await;
    let keys: Vec<_> = missed.iter().map(|(key, ..)| key.clone()).collect();
    let expected: Vec<_> = (0..COUNT).map(|number| format!("s/{number}")).collect();
    assert_eq!(keys, expected);
    // The watcher has caught up and gets new events.
    let revision = world.put("s/after", "1").await;
    assert_eq!(
        slow.events(1).await,
        [("s/after".into(), "1".into(), revision)]
    );
}

#[tokio::test]
async fn w_19_an_unreadable_request_ends_its_stream() {
    let world = World::new().await;
    let mut grpc = tonic::client::Grpc::new(world.channel.clone());
    grpc.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<LeaseKeepAliveRequest, WatchResponse>::default();
    // Send a lease renewal on a watch stream. Its first protobuf field is a number, whereas that of
    // a watch request is a message, so the adapter cannot decode it.
    let requests =
        futures::stream::iter([LeaseKeepAliveRequest { id: 7 }]).chain(futures::stream::pending());
    let path = "/etcdserverpb.Watch/Watch".parse().unwrap();
    let answered = grpc
        .streaming(tonic::Request::new(requests), path, codec)
        .await
        .unwrap();
    let ended = answered.into_inner().message().await.unwrap_err();
    assert_eq!(ended.code(), tonic::Code::Internal, "{ended}");
}

#[tokio::test]
async fn a_watch_from_the_past_catches_up_without_a_gap() {
    let mut world = World::new().await;
    let first = world.put("p/0", "0").await;
    for number in 1..300 {
        world.put(&format!("p/{number}"), "0").await;
    }
    let mut watching = world.watch().await;
    watching.ask(from("p/", first)).await;
    for number in 300..600 {
        world.put(&format!("p/{number}"), "0").await;
    }
    assert!(watching.next().await.created);
    let all = watching.events(600).await;
    let revisions: Vec<_> = all.iter().map(|(.., revision)| *revision).collect();
    assert_eq!(revisions, (first..first + 600).collect::<Vec<_>>());
}

/// Like etcd, the adapter normally sends progress only at the ticks of its timer, or when a client
/// requests it. Kubernetes gets more. To serve a consistent list, a Kubernetes API server reads
/// the current revision, and then waits until its watch cache has reached that revision. The
/// adapter recognizes that read (`latest` below), and at once sends progress to the watcher of the
/// listed keys.
#[tokio::test]
async fn w_14_a_waiting_list_triggers_progress_at_once() {
    let mut world = World::with(&["--prompt-progress=true"]).await;
    let mut watching = world.watch().await;
    let pods = "/registry/pods/";
    watching
        .create(WatchCreateRequest {
            progress_notify: true,
            ..from(pods, 0)
        })
        .await;
    watching.create(from(pods, 0)).await;
    watching
        .create(WatchCreateRequest {
            progress_notify: true,
            ..from("/registry/", 0)
        })
        .await;
    let latest = |key: &str| RangeRequest {
        key: bytes(key),
        limit: 1,
        ..Default::default()
    };
    // The key of that read is the resource's prefix. API servers up to Kubernetes 1.36 omit its
    // trailing slash.
    for folder in [pods, "/registry/pods"] {
        let revision = world.put("elsewhere", "1").await;
        world.range(latest(folder)).await.unwrap();
        let progress = watching.next().await;
        assert!(progress.events.is_empty());
        assert_eq!(
            (progress.watch_id, progress.header.unwrap().revision),
            (0, revision)
        );
        world.range(latest(folder)).await.unwrap();
        assert!(
            watching.is_silent().await,
            "no progress is due, because the watcher knows this revision"
        );
    }
    world.put("elsewhere", "2").await;
    for other in ["/registry/pod", "/registry/pods/a", "elsewhere"] {
        world.range(latest(other)).await.unwrap();
    }
    world
        .range(RangeRequest {
            key: bytes(pods),
            ..Default::default()
        })
        .await
        .unwrap();
    assert!(watching.is_silent().await, "no list of pods waits");

    // With `--ephemeral`, the default is off.
    let mut quiet = World::new().await;
    let mut watching = quiet.watch().await;
    watching
        .create(WatchCreateRequest {
            progress_notify: true,
            ..from(pods, 0)
        })
        .await;
    quiet.put("elsewhere", "1").await;
    quiet.range(latest(pods)).await.unwrap();
    assert!(watching.is_silent().await);
}

/// An API server of Kubernetes 1.38 that loses a Txn waits until its watch cache has reached the
/// revision of the response.
#[tokio::test]
async fn w_14_a_lost_txn_triggers_progress_after_the_events() {
    let mut world = World::with(&["--prompt-progress=true"]).await;
    let mut watching = world.watch().await;
    for prefix in ["/registry/pods/", "/registry/minions/"] {
        let request = WatchCreateRequest {
            progress_notify: true,
            ..from(prefix, 0)
        };
        watching.create(request).await;
    }
    for (id, key) in [(0, "/registry/pods/shop/a"), (1, "/registry/minions/a")] {
        let op = |request| RequestOp {
            request: Some(request),
        };
        let update = TxnRequest {
            compare: vec![Compare {
                key: bytes(key),
                target: compare::CompareTarget::Mod.into(),
                target_union: Some(compare::TargetUnion::ModRevision(1)),
                ..Default::default()
            }],
            success: vec![op(request_op::Request::RequestPut(PutRequest {
                key: bytes(key),
                ..Default::default()
            }))],
            failure: Vec::new(),
        };
        let won = world.put(key, "winner").await;
        let revision = world.put("elsewhere", "1").await;
        world.kv.txn(update.clone()).await.unwrap();
        assert_eq!(
            watching.events(1).await,
            [(key.into(), "winner".into(), won)]
        );
        let progress = watching.next().await;
        assert!(progress.events.is_empty());
        assert_eq!(
            (progress.watch_id, progress.header.unwrap().revision),
            (id, revision)
        );
        world.kv.txn(update.clone()).await.unwrap();
        assert!(
            watching.is_silent().await,
            "the watcher knows this revision"
        );

        world.put("elsewhere", "2").await;
        let failure = vec![op(request_op::Request::RequestRange(RangeRequest {
            key: bytes(key),
            ..Default::default()
        }))];
        world
            .kv
            .txn(TxnRequest { failure, ..update })
            .await
            .unwrap();
        assert!(watching.is_silent().await, "this Txn has read the object");
    }
}

/// Watchers need a memory limit, because each one stays until its client cancels it, and because
/// the two keys that bound its range may be as large as a whole request.
#[tokio::test]
async fn one_stream_cannot_fill_the_memory_with_watchers() {
    let config = Config {
        memory_bytes: 32 << 20,
        ..config(&[], "http://127.0.0.1:0")
    };
    let world = World::of(config).await;
    let mut greedy = world.watch().await;
    let mut other = world.watch().await;
    let long = "x".repeat(200 << 10);
    let mut created = 0;
    let refused = loop {
        let response = greedy.create(from(&long, 0)).await;
        if response.canceled {
            break response;
        }
        created += 1;
        assert!(created < 20, "one stream can use the memory of all watches");
    };
    assert_eq!(refused.cancel_reason, "etcdserver: too many requests");
    assert!(!other.create(from(&long, 0)).await.canceled);
    greedy.cancel(0).await;
    assert!(greedy.next().await.canceled);
    assert!(!greedy.create(from("a", 0)).await.canceled);
}

/// Unsent events do not count against the memory limit for new watches. Otherwise one client that
/// reads its events slowly could use up that memory, and the adapter would cancel the new watches
/// of other clients.
#[tokio::test]
async fn watches_can_be_created_while_events_fill_the_memory() {
    let world = World::new().await;
    let memory = &world.adapter.shared.memory.watches;
    let _events = memory.count(memory.bytes_max());
    let mut watching = world.watch().await;
    for _ in 0..20 {
        assert!(!watching.create(from("a", 0)).await.canceled);
    }
}

/// Watchers and their events share one memory pool, and the watchers may use only half of it. While
/// the pool is full, the catch-up reader waits three seconds before each batch of past events. So
/// if watchers could fill the pool, catching up would be very slow.
#[tokio::test]
async fn the_watchers_of_many_streams_leave_memory_for_events() {
    let config = Config {
        memory_bytes: 32 << 20,
        ..config(&[], "http://127.0.0.1:0")
    };
    let world = World::of(config).await;
    let long = "x".repeat(50 << 10);
    let mut streams = Vec::new();
    for _ in 0..20 {
        let mut watching = world.watch().await;
        while !watching.create(from(&long, 0)).await.canceled {}
        streams.push(watching);
    }
    let memory = &world.adapter.shared.memory.watches;
    assert!(
        memory.held() <= memory.bytes_max() / 2,
        "{} of {}",
        memory.held(),
        memory.bytes_max()
    );
}
