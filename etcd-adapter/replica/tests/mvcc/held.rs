//! Tests of which locks and memory are held, and for how long. Reads must not keep entries from
//! being applied, and data that is kept must hold on to no more memory than it needs.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use etcd_memory::ResponseMemoryClaim;
use etcd_memory::answers::ResponseMemoryBudget;
use etcd_replica::store::StoreWithBatch;
use etcd_replica::view::{PublishedState, ReadError, ReadOnlyTxnAnswer, ReadView};
use etcd_state::command::{
    Command, Compare, CompareResult, CompareTarget, DeleteRange, Op, Put, Range, SortOrder,
    SortTarget, Txn,
};
use etcd_state::mvcc::{
    CommandAnswer, CommandRefusal, EntryInProgress, FoundKey, NextApplyStep, ValueLost,
    ValueReader, VersionId, apply,
};
use futures::FutureExt;
use futures::executor::block_on;
use local_cluster::PATIENCE;
use proto::mvccpb;

use crate::replica::{Replica, entries};

/// A Txn's comparison over a key range walks the index in steps. It also visits deleted keys that
/// are not garbage-collected yet, so a whole step may find no live key. Such a step must not decide
/// the comparison.
#[test]
fn a_comparison_skips_deleted_keys() {
    let (mut replica, _memory) = Replica::memory();
    let put = |n: u64| {
        Command::Put(Put {
            key: format!("k{n:04}").into(),
            value: "x".into(),
            ..Default::default()
        })
    };
    let gone = DeleteRange {
        key: "k".into(),
        range_end: "k2999".into(),
        ..Default::default()
    };
    let puts = (0..3000).map(|n| vec![put(n)]);
    for (position, body) in entries(puts.chain([vec![Command::DeleteRange(gone)]])) {
        replica.apply(position, &body);
    }
    replica.write();
    let view = ReadView::new(replica.state.clone(), replica.store.clone());
    for (target, result, holds) in [
        (CompareTarget::Value("x".into()), CompareResult::Equal, true),
        (
            CompareTarget::Value("x".into()),
            CompareResult::NotEqual,
            false,
        ),
        (CompareTarget::Version(0), CompareResult::Greater, true),
        (CompareTarget::Version(0), CompareResult::Equal, false),
    ] {
        let compare = Compare {
            key: "k".into(),
            range_end: "l".into(),
            result,
            target,
        };
        let txn = Txn {
            compare: vec![compare.clone()],
            ..Default::default()
        };
        assert_eq!(
            block_on(view.txn(&txn, &mut ResponseMemoryClaim::unbounded()))
                .unwrap()
                .succeeded,
            holds,
            "{compare:?}"
        );
    }
}

/// A scan claims the memory for all its keys in its first step. If a scan of millions of keys
/// claimed its memory gradually, other clients could meanwhile claim the memory that the scan still
/// needs.
#[test]
fn a_long_read_claims_memory_for_all_its_keys_at_once() {
    const KEYS: usize = 4000;
    let (mut replica, _memory) = Replica::memory();
    let put = |n: usize| {
        Command::Put(Put {
            key: format!("k{n:04}").into(),
            ..Default::default()
        })
    };
    for (position, body) in entries([(0..KEYS).map(put).collect()]) {
        replica.apply(position, &body);
    }
    replica.write();
    let view = ReadView::new(replica.state.clone(), replica.store.clone());
    let answers = ResponseMemoryBudget::new(64 << 20);
    block_on(async {
        let mut claim = answers.claim();
        let all = Range {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        };
        assert!(futures::poll!(std::pin::pin!(view.range(&all, &mut claim))).is_pending());
        assert!(
            answers.held() >= KEYS * size_of::<FoundKey>(),
            "{}",
            answers.held()
        );
        drop(claim);
        let places = replica.live(view.revision());
        let mut claim = answers.claim();
        let replaced = view.replaced(&places, view.revision(), &mut claim);
        assert!(futures::poll!(std::pin::pin!(replaced)).is_pending());
        assert!(
            answers.held() >= KEYS * size_of::<mvccpb::KeyValue>(),
            "{}",
            answers.held()
        );
    });
}

/// A read runs in steps, and yields its thread after each one. Steps must be short, because all
/// other connections on the same thread wait during a step, and because the process exits if a
/// thread is blocked for long.
#[test]
fn a_sort_by_value_reads_the_values_in_steps() {
    const KEYS: usize = 10_000;
    let (mut replica, _memory) = Replica::memory();
    let put = |n: usize| {
        let value = (KEYS - n).to_string().into();
        Command::Put(Put {
            key: format!("k{n}").into(),
            value,
            ..Default::default()
        })
    };
    for (position, body) in entries([(0..KEYS).map(put).collect::<Vec<_>>()]) {
        replica.apply(position, &body);
    }
    replica.write();
    let view = ReadView::new(replica.state.clone(), replica.store.clone());
    let steps = |sort_target| {
        let sort_order = SortOrder::Descend;
        let range = Range {
            key: "k".into(),
            range_end: "l".into(),
            limit: 1,
            sort_order,
            sort_target,
            ..Range::default()
        };
        let mut claim = ResponseMemoryClaim::unbounded();
        let mut read = std::pin::pin!(view.range(&range, &mut claim));
        (1..)
            .find_map(|steps| Some((steps, read.as_mut().now_or_never()?.unwrap())))
            .unwrap()
    };
    let (of_keys, _) = steps(SortTarget::Version);
    let (with_values, page) = steps(SortTarget::Value);
    assert_eq!(
        (&page.kvs[0].key[..], &page.kvs[0].value[..]),
        (&b"k1"[..], &b"9999"[..])
    );
    assert!(
        with_values >= of_keys + KEYS / 1000,
        "{with_values} steps, and {of_keys} without values"
    );
}

/// A read that began before a compaction must still finish. Otherwise a client that compacts all
/// the time would keep all long reads from finishing.
#[test]
fn a_long_read_continues_after_a_compaction() {
    const KEYS: usize = 4000;
    let (mut replica, _memory) = Replica::memory();
    let put = |n: usize| {
        Command::Put(Put {
            key: format!("k{n:04}").into(),
            ..Default::default()
        })
    };
    let newest = 1 + KEYS as i64;
    let puts: Vec<Command> = (0..KEYS).map(put).collect();
    let mut journal = entries([
        puts,
        vec![put(0)],
        vec![Command::Compact {
            revision: newest + 1,
        }],
    ]);
    let later = journal.split_off(2);
    for (position, body) in journal {
        replica.apply(position, &body);
    }
    replica.write();
    let view = ReadView::new(replica.state.clone(), replica.store.clone());
    let all = |revision| Range {
        key: "k".into(),
        range_end: "l".into(),
        revision,
        ..Default::default()
    };
    let txn = Txn {
        success: vec![Op::Range(all(0)), Op::Range(all(newest))],
        ..Default::default()
    };
    let now = all(0);
    let past = all(newest);
    let mut claims = [(); 3].map(|()| ResponseMemoryClaim::unbounded());
    let [first, second, third] = &mut claims;
    block_on(async {
        let mut reads = std::pin::pin!(futures::future::join(
            view.range(&now, first),
            view.range(&past, second)
        ));
        let mut read_txn = std::pin::pin!(view.txn(&txn, third));
        assert!(
            futures::poll!(&mut reads).is_pending() && futures::poll!(&mut read_txn).is_pending()
        );
        for (position, body) in later {
            replica.apply(position, &body);
        }
        replica.write();
        view.publish(PublishedState::of(&replica.state.read()));
        let (now, past) = reads.await;
        let ReadOnlyTxnAnswer {
            revision,
            mut pages,
            ..
        } = read_txn.await.unwrap();
        assert_eq!((revision, pages.len()), (newest, 2));
        pages.extend([now.unwrap(), past.unwrap()]);
        assert!(
            pages
                .iter()
                .all(|page| page.revision == newest && page.kvs.len() == KEYS)
        );
        assert!(matches!(
            view.range(&all(newest), &mut ResponseMemoryClaim::unbounded())
                .await,
            Err(ReadError::Refused(_))
        ));
    });
}

/// A Txn that visits billions of keys would keep every adapter busy for hours, and again at each
/// replay.
#[test]
fn a_txn_over_too_many_keys_is_refused() {
    let (mut replica, _memory) = Replica::memory();
    let put = |n: u64| {
        Command::Put(Put {
            key: format!("k{n:04}").into(),
            ..Default::default()
        })
    };
    let target = CompareTarget::Version(0);
    let compare = Compare {
        key: "k".into(),
        range_end: "l".into(),
        result: CompareResult::Greater,
        target,
    };
    let delete = |key: &'static str| DeleteRange {
        key: key.into(),
        range_end: "l".into(),
        ..Default::default()
    };
    let excessive = Txn {
        compare: vec![compare; 60_000],
        ..Default::default()
    };
    let deleting = Txn {
        success: vec![Op::DeleteRange(delete("k"))],
        ..excessive.clone()
    };
    let commands = [
        (0..2000).map(put).collect(),
        vec![Command::Txn(deleting), Command::DeleteRange(delete("k1"))],
    ];
    let mut applied = entries(commands)
        .iter()
        .map(|(position, body)| replica.apply(*position, body))
        .collect::<Vec<_>>();
    replica.write();
    let replies = applied.pop().unwrap().replies;
    assert_eq!(replies[0].result, Err(CommandRefusal::TooManyKeys));
    assert_eq!(
        replies[1].result,
        Ok(CommandAnswer::DeleteRange {
            deleted: 1000,
            prev: vec![]
        })
    );
    // A read-only Txn is refused too. Half of the keys are deleted now, so it needs twice as many
    // comparisons to exceed the limit on visited keys.
    let view = ReadView::new(replica.state.clone(), replica.store.clone());
    let read = |txn: &Txn| {
        block_on(view.txn(txn, &mut ResponseMemoryClaim::unbounded())).map(|read| read.succeeded)
    };
    let more = Txn {
        compare: [&excessive.compare[..], &excessive.compare].concat(),
        ..Default::default()
    };
    assert!(matches!(
        read(&more),
        Err(ReadError::Refused(CommandRefusal::TooManyKeys))
    ));
}

/// The answer to a write may have to wait for a slow client's connection. Meanwhile, a compaction
/// may delete the previous versions that the answer must contain. Reading them must then fail with
/// `Late`, and must not mark the view as broken.
#[test]
fn a_late_answer_is_refused() {
    let (mut replica, _memory) = Replica::memory();
    let put = |value: &'static str| {
        Command::Put(Put {
            key: "k".into(),
            value: value.into(),
            ..Default::default()
        })
    };
    let compact = Command::Compact { revision: 3 };
    let mut replaced = Vec::new();
    for (position, body) in entries([vec![put("1")], vec![put("2")], vec![compact]]) {
        replaced.extend(
            replica
                .state
                .read()
                .index()
                .latest(b"k")
                .map(|version| version.at),
        );
        replica.apply(position, &body);
    }
    replica.write();
    replica.store.flush().unwrap();
    let view = ReadView::new(replica.state.clone(), replica.store.clone());
    let claim = &mut ResponseMemoryClaim::unbounded();
    assert_eq!(
        block_on(view.replaced(&replaced[..1], 3, claim)).unwrap()[0].value,
        "1"
    );
    let before = VersionId { main: 3, sub: 0 };
    let range = || Range {
        key: "k".into(),
        ..Default::default()
    };
    assert_eq!(
        block_on(view.range_in_txn(range(), VersionId::end_of(2), claim))
            .unwrap()
            .kvs[0]
            .value,
        "1"
    );
    view.will_forget(3);
    replica.forget(usize::MAX);
    assert!(matches!(
        block_on(view.replaced(&replaced[..1], 3, claim)),
        Err(ReadError::Late)
    ));
    assert!(matches!(
        block_on(view.range_in_txn(range(), before, claim)),
        Err(ReadError::Late)
    ));
    assert!(
        block_on(view.replaced(&[], 3, claim)).unwrap().is_empty(),
        "a write that replaced no version is still answered"
    );
    assert_eq!(
        block_on(view.range_in_txn(range(), VersionId::end_of(3), claim))
            .unwrap()
            .kvs[0]
            .value,
        "2"
    );
    assert_eq!(view.broken(), None);
}

/// A watch event may include the key's previous version. In this race, the index lookup still finds
/// that version, but a compaction deletes it before it is read from the store. The event must then
/// have no previous version, instead of failing.
#[test]
fn an_event_survives_a_compaction_of_its_previous_value() {
    let (mut replica, memory) = Replica::memory();
    let put = |value: &'static str| {
        Command::Put(Put {
            key: "k".into(),
            value: value.into(),
            ..Default::default()
        })
    };
    for (position, body) in entries([vec![put("1")], vec![put("2")], vec![put("3")]]) {
        replica.apply(position, &body);
    }
    replica.write();
    let view = ReadView::new(replica.state.clone(), replica.store.clone());
    let places = [2, 3, 4].map(VersionId::start_of);
    let rows = replica.store.rows(&places).unwrap();
    assert_eq!(view.previous(&rows[1]).unwrap().unwrap().value, "1");
    view.will_forget(3);
    memory.lose(places[0]);
    assert_eq!(view.previous(&rows[1]).unwrap(), None);
    assert_eq!(view.previous(&rows[2]).unwrap().unwrap().value, "2");
    assert_eq!(view.broken(), None);
}

/// Here each call of `publish` raises both the revision and the compact revision. These are two
/// atomic writes, and a reader may run between them. If the reader saw the new compact revision
/// with the old revision, it would conclude that the current revision is compacted.
#[test]
fn a_read_of_the_current_revision_never_fails_as_compacted() {
    let (replica, _memory) = Replica::memory();
    let view = ReadView::new(replica.state.clone(), replica.store.clone());
    let empty = PublishedState::of(&replica.state.read());
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for revision in 2..2_000_000 {
                view.publish(PublishedState {
                    revision,
                    compact_revision: revision,
                    ..empty
                });
            }
            done.store(true, Ordering::Release);
        });
        let current = Range {
            key: "k".into(),
            ..Default::default()
        };
        while !done.load(Ordering::Acquire) {
            block_on(view.range(&current, &mut ResponseMemoryClaim::unbounded())).unwrap();
        }
    });
}

/// A row must not share the buffer of the journal entry that it came from. The memory limit for
/// watchers counts only the size of the rows that they hold, but the entry may be ten thousand
/// times as large.
#[test]
fn a_small_value_does_not_keep_its_entry_in_memory() {
    struct Entry {
        payload: Vec<u8>,
        _held: Arc<()>,
    }
    impl AsRef<[u8]> for Entry {
        fn as_ref(&self) -> &[u8] {
            &self.payload
        }
    }
    let (mut replica, _memory) = Replica::memory();
    let held = Arc::new(());
    let entry = Bytes::from_owner(Entry {
        payload: vec![7; 1 << 20],
        _held: held.clone(),
    });
    let put = Put {
        key: "k".into(),
        value: entry.slice(..100),
        ..Default::default()
    };
    drop(entry);
    let mut rows = Vec::new();
    for (position, body) in entries([vec![Command::Put(put)]]) {
        rows.extend(replica.apply(position, &body).changes);
    }
    assert_eq!((rows.len(), rows[0].value.len()), (1, 100));
    assert_eq!(Arc::strong_count(&held), 1);
}

/// Records how many values each call requests.
struct CountingValues<'a>(StoreWithBatch<'a>, RefCell<Vec<usize>>);

impl ValueReader for CountingValues<'_> {
    fn values(&self, places: &[VersionId]) -> Result<Vec<Bytes>, ValueLost> {
        self.1.borrow_mut().push(places.len());
        self.0.values(places)
    }
}

/// Reading the values in batches makes the Txn quick to apply. This matters because the Txn may be
/// applied under the exclusive index lock, which blocks all reads.
#[test]
fn a_writing_txn_reads_compared_values_in_batches() {
    let (mut replica, _memory) = Replica::memory();
    let put = |n: u64| {
        Command::Put(Put {
            key: format!("k{n}").into(),
            value: "x".into(),
            ..Default::default()
        })
    };
    let cases = [
        (CompareResult::Equal, "x", true, vec![1000; 3]),
        (CompareResult::Equal, "y", false, vec![]),
        (CompareResult::NotEqual, "y", true, vec![]),
        (CompareResult::NotEqual, "x", false, vec![1000]),
        (CompareResult::Less, "y", true, vec![1000; 3]),
    ];
    let txns = cases.iter().map(|(result, value, ..)| {
        let key = "k".into();
        let range_end = "l".into();
        let target = CompareTarget::Value((*value).into());
        let compare = vec![Compare {
            key,
            range_end,
            result: *result,
            target,
        }];
        vec![Command::Txn(Txn {
            compare,
            ..Default::default()
        })]
    });
    let mut journal = entries((0..3000).map(|n| vec![put(n)]).chain(txns));
    let txns = journal.split_off(3001);
    for (position, body) in &journal {
        replica.apply(*position, body);
    }
    replica.write();
    for ((position, body), (result, value, holds, expected)) in txns.iter().zip(cases) {
        let counting = CountingValues(
            StoreWithBatch {
                store: &replica.store,
                batch: &replica.batch,
            },
            RefCell::default(),
        );
        let applied = apply(&mut replica.state.write(), *position, body, &counting).unwrap();
        let Ok(CommandAnswer::Txn(answer)) = &applied.replies[0].result else {
            panic!("{applied:?}")
        };
        assert_eq!(
            (answer.succeeded, counting.1.into_inner()),
            (holds, expected),
            "{result:?} {value}"
        );
    }
}

/// To decide a Txn is to compute its outcome without changing the state yet. A large Txn gets a
/// separate step for this (`NextApplyStep::Decide`), which needs only a read lock, because the
/// exclusive index lock would block all reads.
#[test]
fn a_txn_of_many_operations_is_decided_under_a_read_lock() {
    let put = |n: usize| {
        Op::Put(Put {
            key: format!("k{n}").into(),
            ..Default::default()
        })
    };
    let nested = |n: usize| {
        Op::Txn(Txn {
            success: vec![put(2 * n), put(2 * n + 1)],
            ..Default::default()
        })
    };
    let few = Txn {
        success: (0..3).map(put).collect(),
        ..Default::default()
    };
    let many = Txn {
        success: (0..50).map(nested).collect(),
        ..Default::default()
    };
    for (txn, expected) in [(few, NextApplyStep::Finish), (many, NextApplyStep::Decide)] {
        let (mut replica, _memory) = Replica::memory();
        let journal = entries([vec![Command::Txn(txn)]]);
        let [(first, hello), (second, body)] = &journal[..] else {
            panic!("{journal:?}")
        };
        replica.apply(*first, hello);
        let values = StoreWithBatch {
            store: &replica.store,
            batch: &replica.batch,
        };
        let mut entry = EntryInProgress::begin(*second, body);
        assert_eq!(
            entry.advance(&mut replica.state.write(), &values, 1000),
            Ok(expected)
        );
    }
}

#[test]
fn a_txn_that_reads_values_does_not_block_apply() {
    let (mut replica, memory) = Replica::memory();
    let put = |n: u64| {
        Command::Put(Put {
            key: format!("k{n}").into(),
            value: "x".into(),
            ..Default::default()
        })
    };
    for (position, body) in entries((0..3000).map(|n| vec![put(n)])) {
        replica.apply(position, &body);
    }
    replica.write();
    let view = ReadView::new(replica.state.clone(), replica.store.clone());
    let everything = || Range {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    };
    let ranges = vec![Op::Range(everything()); 20];
    let value = CompareTarget::Value("x".into());
    let Range { key, range_end, .. } = everything();
    let compare = vec![Compare {
        key,
        range_end,
        result: CompareResult::Equal,
        target: value,
    }];
    for txn in [
        Txn {
            compare,
            success: ranges.clone(),
            ..Default::default()
        },
        Txn {
            success: ranges,
            ..Default::default()
        },
    ] {
        let stall = memory.stall();
        let view = view.clone();
        let revision = replica.state.read().revision();
        let reader = std::thread::spawn(move || {
            block_on(view.txn(&txn, &mut ResponseMemoryClaim::unbounded())).unwrap()
        });
        // Until `stall` is dropped, the reader waits inside the store. It must not hold the index
        // lock meanwhile.
        #[expect(
            clippy::disallowed_methods,
            reason = "lets the reader reach the store, but the test passes without that"
        )]
        std::thread::sleep(Duration::from_millis(100));
        assert!(!reader.is_finished());
        assert!(
            replica.state.try_write_for(PATIENCE).is_some(),
            "the reader holds the index lock"
        );
        drop(stall);
        let read = reader.join().unwrap();
        assert!(read.succeeded && read.revision == revision);
        assert!(read.pages.iter().all(|page| page.kvs.len() == 3000) && read.pages.len() == 20);
    }
}
