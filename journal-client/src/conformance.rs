//! The contract of [`Journal`] as executable clauses. Every implementation passes them all.
//!
//! Each clause gets a fresh, empty journal and panics where the contract is broken. The clauses
//! assume nothing about positions except that they rise.

mod conditional;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, ready};
use futures::{StreamExt, stream};
use proto::{JournalId, Position};

use crate::checkpoint::{CheckpointContentHash, RegisteredCheckpoint};
use crate::error::{AppendError, Error, RefusalReason, TailError};
use crate::journal::{Entry, EntryRun, Journal, TailEntry, TailStream, TrimPolicy};
pub use conditional::*;

/// Upper bound for any operation on a working journal, chosen for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long a clause watches for something that must not happen.
const QUIET_PERIOD: Duration = Duration::from_millis(200);

/// Runs clauses, one after the other, and returns their number.
macro_rules! run {
    ($fresh:ident: $($clause:ident)*) => {{
        $(
            tracing::info!(clause = stringify!($clause), "conformance");
            let done = tokio::time::timeout(2 * TIMEOUT, $clause($fresh().await)).await;
            assert!(done.is_ok(), "{} timed out", stringify!($clause));
        )*
        [$(stringify!($clause)),*].len()
    }};
}

/// Runs every clause against an implementation; `fresh` makes an empty journal. Returns the number
/// of clauses.
pub async fn run_all<F, J>(fresh: F) -> usize
where
    F: Fn() -> J,
    J: Future<Output = Arc<dyn Journal>>,
{
    run_of_checkpoints(&fresh).await + run_without_checkpoints(&fresh).await
}

/// Like `run_all`, but only the clauses about checkpoints. In a cluster, these need the policy
/// `Checkpointed`, and the other clauses need `Free`.
pub async fn run_of_checkpoints<F, J>(fresh: F) -> usize
where
    F: Fn() -> J,
    J: Future<Output = Arc<dyn Journal>>,
{
    run! { fresh:
        a_journal_has_one_unfinished_checkpoint_and_a_replaced_one_takes_no_more_entries
        the_journal_is_trimmed_up_to_the_older_of_two_checkpoints
    }
}

/// Like `run_all`, but without the clauses about checkpoints.
pub async fn run_without_checkpoints<F, J>(fresh: F) -> usize
where
    F: Fn() -> J,
    J: Future<Output = Arc<dyn Journal>>,
{
    run! { fresh:
        an_empty_journal_has_nothing_to_read
        an_acknowledged_entry_is_read_at_its_position
        payloads_come_back_byte_for_byte
        an_append_after_an_answer_gets_a_higher_position
        concurrent_appends_are_all_there_once
        an_appender_keeps_the_order_of_its_calls
        appenders_do_not_disturb_each_other
        a_dropped_ticket_changes_nothing
        a_dropped_appender_still_answers
        the_tail_is_above_everything_acknowledged
        concurrent_checks_see_what_was_acknowledged_before_them
        start_and_tail_never_go_back
        reading_may_begin_anywhere
        two_readers_read_the_same
        a_live_reader_gets_new_entries
        a_reader_above_the_tail_waits
        watermarks_rise_and_cover_what_was_read
        slow_readers_do_not_block_others
        a_dropped_reader_changes_nothing
        trim_removes_only_the_entries_below
        a_repeated_or_lower_trim_changes_nothing
        a_trim_above_the_tail_is_refused
        a_journal_can_be_trimmed_completely
        a_reader_below_start_gets_a_gap
        no_journal_begins_at_position_zero
        an_entry_that_is_too_large_is_rejected
        a_wrong_checksum_is_rejected
        an_appender_ends_at_its_first_rejection
        one_bad_entry_does_not_affect_other_callers
        urgent_entries_are_appended
        a_description_matches_the_journal
        one_of_many_appenders_at_a_position_wins
        a_conditional_appender_ends_at_an_entry_of_another_writer
        a_condition_must_lie_within_the_journal
    }
}

// ---- appending -----------------------------------------------------------------------------

pub async fn an_empty_journal_has_nothing_to_read(journal: Arc<dyn Journal>) {
    let tail = journal.check_tail().await.expect("check_tail");
    assert!(tail.start <= tail.tail, "{tail:?}");
    let mut reading = ConformanceTailReader::open(&journal, tail.start).await;
    reading.expect_nothing_for_a_while().await;
}

pub async fn an_acknowledged_entry_is_read_at_its_position(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let position = append(&journal, "an entry").await;
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take(1)
        .await;
    assert_eq!(read, [(position, Bytes::from("an entry"))]);
}

pub async fn payloads_come_back_byte_for_byte(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let max = limit_of(&journal).await;
    let sizes = [0, 1, 255, 4096, 70_000, (1 << 20) + 1].map(|size: usize| size.min(max));
    let mut written = Vec::new();
    for (number, size) in sizes.into_iter().enumerate() {
        let payload: Bytes = (0..size)
            .map(|i| (i as u8).wrapping_mul(31).wrapping_add(number as u8))
            .collect();
        written.push((append(&journal, payload.clone()).await, payload));
    }
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take(written.len())
        .await;
    assert!(read == written, "what was read is not what was written");
}

pub async fn an_append_after_an_answer_gets_a_higher_position(journal: Arc<dyn Journal>) {
    let mut last = Position::NONE;
    for number in 0..20 {
        let position = append(&journal, format!("entry {number}")).await;
        assert!(position > last, "{position} after {last}");
        last = position;
    }
}

pub async fn concurrent_appends_are_all_there_once(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let calls = (0..200).map(|number| {
        let journal = &journal;
        async move { (append(journal, format!("entry {number}")).await, number) }
    });
    let positions: BTreeMap<Position, i32> = join_all(calls).await.into_iter().collect();
    assert_eq!(positions.len(), 200, "two entries have one position");
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take(200)
        .await;
    for (position, payload) in read {
        let number = positions
            .get(&position)
            .expect("an entry at a position that was not acknowledged");
        assert_eq!(payload, format!("entry {number}"));
    }
}

pub async fn an_appender_keeps_the_order_of_its_calls(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let appender = journal.appender().await.expect("an appender");
    assert!(appender.term() > 0);
    let mut tickets = Vec::new();
    let mut number = 0;
    for size in [1, 3, 1, 50, 2, 100, 1] {
        let entries = (number..number + size)
            .map(|n| Entry::new(format!("entry {n}")))
            .collect();
        number += size;
        let batch = with_timeout(appender.append(entries)).await;
        assert_eq!(batch.len(), size, "a ticket for each entry");
        tickets.extend(batch);
    }
    let mut last = Position::NONE;
    for ticket in tickets {
        let position = with_timeout(ticket)
            .await
            .expect("the entry is acknowledged");
        assert!(position > last, "{position} after {last}");
        last = position;
    }
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take(number)
        .await;
    for (number, (_, payload)) in read.into_iter().enumerate() {
        assert_eq!(payload, format!("entry {number}"));
    }
}

pub async fn appenders_do_not_disturb_each_other(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let appenders = join_all((0..4).map(|_| journal.appender())).await;
    let writers = appenders
        .into_iter()
        .enumerate()
        .map(|(writer, appender)| async move {
            let appender = appender.expect("an appender");
            let mut tickets = Vec::new();
            for number in 0..50 {
                let entry = Entry::new(format!("{writer} {number}"));
                tickets.extend(with_timeout(appender.append(vec![entry])).await);
            }
            for ticket in tickets {
                with_timeout(ticket)
                    .await
                    .expect("the entry is acknowledged");
            }
        });
    join_all(writers).await;
    let mut next = [0; 4];
    for (_, payload) in ConformanceTailReader::open(&journal, start)
        .await
        .take(200)
        .await
    {
        let text = String::from_utf8(payload.to_vec()).expect("text was written");
        let (writer, number) = text.split_once(' ').expect("two numbers were written");
        let writer: usize = writer.parse().expect("a number was written");
        assert_eq!(
            number,
            next[writer].to_string(),
            "out of order at writer {writer}"
        );
        next[writer] += 1;
    }
}

pub async fn a_dropped_ticket_changes_nothing(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let appender = journal.appender().await.expect("an appender");
    drop(appender.append(vec![Entry::new("unwatched")]).await);
    let ticket = appender
        .append(vec![Entry::new("watched")])
        .await
        .pop()
        .expect("a ticket");
    with_timeout(ticket)
        .await
        .expect("the entry is acknowledged");
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take(2)
        .await;
    assert_eq!(read[0].1, "unwatched");
    assert_eq!(read[1].1, "watched");
}

pub async fn a_dropped_appender_still_answers(journal: Arc<dyn Journal>) {
    let appender = journal.appender().await.expect("an appender");
    let entries = (0..100).map(|n| Entry::new(format!("entry {n}"))).collect();
    let tickets = with_timeout(appender.append(entries)).await;
    drop(appender);
    for ticket in tickets {
        with_timeout(ticket)
            .await
            .expect("the entry is acknowledged");
    }
}

// ---- the tail ------------------------------------------------------------------------------

pub async fn the_tail_is_above_everything_acknowledged(journal: Arc<dyn Journal>) {
    for number in 0..20 {
        let position = append(&journal, format!("entry {number}")).await;
        let tail = with_timeout(journal.check_tail())
            .await
            .expect("check_tail");
        assert!(
            tail.tail > position,
            "{tail:?} after {position} was acknowledged"
        );
        assert!(tail.term > 0);
    }
}

pub async fn concurrent_checks_see_what_was_acknowledged_before_them(journal: Arc<dyn Journal>) {
    let callers = (0..16).map(|caller| {
        let journal = &journal;
        async move {
            for number in 0..10 {
                let position = append(journal, format!("{caller} {number}")).await;
                let checks = join_all((0..4).map(|_| journal.check_tail()));
                for tail in with_timeout(checks).await {
                    let tail = tail.expect("check_tail");
                    assert!(tail.tail > position, "{tail:?} after {position}");
                }
            }
        }
    });
    join_all(callers).await;
}

pub async fn start_and_tail_never_go_back(journal: Arc<dyn Journal>) {
    let mut last = with_timeout(journal.check_tail())
        .await
        .expect("check_tail");
    for number in 0..12 {
        let position = append(&journal, format!("entry {number}")).await;
        if number % 3 == 0 {
            with_timeout(journal.trim(position)).await.expect("trim");
        }
        let now = with_timeout(journal.check_tail())
            .await
            .expect("check_tail");
        assert!(
            now.start >= last.start && now.tail >= last.tail,
            "{now:?} after {last:?}"
        );
        assert!(
            now.term >= last.term && now.start <= now.tail,
            "{now:?} after {last:?}"
        );
        last = now;
    }
}

// ---- reading -------------------------------------------------------------------------------

pub async fn reading_may_begin_anywhere(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let mut written = Vec::new();
    for number in 0..12 {
        let payload = Bytes::from(format!("entry {number}"));
        written.push((append(&journal, payload.clone()).await, payload));
    }
    let last = written.last().expect("twelve were written").0;
    for from in start.0..=last.0 {
        let rest: Vec<_> = written
            .iter()
            .filter(|(at, _)| at.0 >= from)
            .cloned()
            .collect();
        let read = ConformanceTailReader::open(&journal, Position(from))
            .await
            .take(rest.len())
            .await;
        assert_eq!(read, rest, "from {from}");
    }
}

pub async fn two_readers_read_the_same(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let mut first = ConformanceTailReader::open(&journal, start).await;
    for number in 0..50 {
        append(&journal, format!("entry {number}")).await;
    }
    let mut second = ConformanceTailReader::open(&journal, start).await;
    assert_eq!(first.take(50).await, second.take(50).await);
}

pub async fn a_live_reader_gets_new_entries(journal: Arc<dyn Journal>) {
    let mut reading = ConformanceTailReader::open(&journal, start_of(&journal).await).await;
    for number in 0..20 {
        let payload = Bytes::from(format!("entry {number}"));
        let position = append(&journal, payload.clone()).await;
        assert_eq!(reading.take(1).await, [(position, payload)]);
    }
}

pub async fn a_reader_above_the_tail_waits(journal: Arc<dyn Journal>) {
    let tail = with_timeout(journal.check_tail())
        .await
        .expect("check_tail")
        .tail;
    let from = Position(tail.0 + 3);
    let mut reading = ConformanceTailReader::open(&journal, from).await;
    reading.expect_nothing_for_a_while().await;
    let first = loop {
        let position = append(&journal, "an entry").await;
        if position >= from {
            break position;
        }
    };
    assert_eq!(reading.take(1).await, [(first, Bytes::from("an entry"))]);
}

pub async fn watermarks_rise_and_cover_what_was_read(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let mut reading = ConformanceTailReader::open(&journal, start).await;
    let mut highest = Position::NONE;
    for number in 0..10 {
        append(&journal, format!("entry {number}")).await;
        loop {
            let run = reading.next_run().await;
            assert!(
                run.watermark >= highest,
                "{} after {highest}",
                run.watermark
            );
            highest = run.watermark;
            if let Some(last) = run.entries.last() {
                assert!(run.watermark > last.position, "{run:?}");
                break;
            }
        }
    }
    let tail = with_timeout(journal.check_tail())
        .await
        .expect("check_tail")
        .tail;
    assert!(
        highest <= tail,
        "a watermark of {highest} above the tail, {tail}"
    );
}

pub async fn slow_readers_do_not_block_others(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let size = limit_of(&journal).await.min(256 << 10);
    let payload = Bytes::from(vec![7; size]);
    let mut slow = Vec::new();
    for _ in 0..6 {
        slow.push(ConformanceTailReader::open(&journal, start).await);
    }
    let mut quick = ConformanceTailReader::open(&journal, start).await;
    for _ in 0..80 {
        append(&journal, payload.clone()).await;
        quick.take(1).await;
    }
    // A slow reader still receives all entries, only later.
    assert_eq!(slow[3].take(80).await.len(), 80);
}

pub async fn a_dropped_reader_changes_nothing(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    for _ in 0..10 {
        let mut reading = ConformanceTailReader::open(&journal, start).await;
        append(&journal, "an entry").await;
        reading.take(1).await;
    }
    assert_eq!(
        ConformanceTailReader::open(&journal, start)
            .await
            .take(10)
            .await
            .len(),
        10
    );
}

// ---- trimming ------------------------------------------------------------------------------

pub async fn trim_removes_only_the_entries_below(journal: Arc<dyn Journal>) {
    let mut written = Vec::new();
    for number in 0..10 {
        let payload = Bytes::from(format!("entry {number}"));
        written.push((append(&journal, payload.clone()).await, payload));
    }
    let before = written[4].0;
    let start = with_timeout(journal.trim(before)).await.expect("trim");
    assert!(
        start >= before,
        "trimmed below {before}, and start is {start}"
    );
    let tail = with_timeout(journal.check_tail())
        .await
        .expect("check_tail");
    assert!(tail.start >= before && tail.tail > written[9].0, "{tail:?}");
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take(6)
        .await;
    assert_eq!(read, written[4..], "entries above a trim are kept");
}

pub async fn a_repeated_or_lower_trim_changes_nothing(journal: Arc<dyn Journal>) {
    let mut positions = Vec::new();
    for number in 0..6 {
        positions.push(append(&journal, format!("entry {number}")).await);
    }
    let high = with_timeout(journal.trim(positions[3]))
        .await
        .expect("trim");
    let low = with_timeout(journal.trim(positions[1]))
        .await
        .expect("a trim below start does nothing");
    assert!(low >= high, "start went from {high} to {low}");
    let again = with_timeout(journal.trim(positions[3]))
        .await
        .expect("a trim may be repeated");
    assert!(again >= high);
}

pub async fn a_trim_above_the_tail_is_refused(journal: Arc<dyn Journal>) {
    let position = append(&journal, "an entry").await;
    let tail = with_timeout(journal.check_tail())
        .await
        .expect("check_tail")
        .tail;
    let refused = with_timeout(journal.trim(Position(tail.0 + 10))).await;
    assert!(
        matches!(&refused, Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::Invalid),
        "{refused:?}"
    );
    let read = ConformanceTailReader::open(&journal, position)
        .await
        .take(1)
        .await;
    assert_eq!(read[0].1, "an entry", "a refused trim did something");
}

pub async fn a_journal_can_be_trimmed_completely(journal: Arc<dyn Journal>) {
    append(&journal, "an entry").await;
    let tail = with_timeout(journal.check_tail())
        .await
        .expect("check_tail")
        .tail;
    let start = with_timeout(journal.trim(tail)).await.expect("trim");
    let mut reading = ConformanceTailReader::open(&journal, start).await;
    let position = append(&journal, "another").await;
    assert!(position >= start);
    assert_eq!(reading.take(1).await, [(position, Bytes::from("another"))]);
}

pub async fn a_reader_below_start_gets_a_gap(journal: Arc<dyn Journal>) {
    let first = append(&journal, "an entry").await;
    append(&journal, "another").await;
    let third = append(&journal, "a third").await;
    let start = with_timeout(journal.trim(third)).await.expect("trim");
    let mut runs = match with_timeout(journal.tail(first)).await {
        Ok(runs) => runs,
        Err(error) => panic!("a gap must be reported in the stream: {error}"),
    };
    let gap = with_timeout(runs.next()).await;
    let Some(Err(TailError::Gap { start: reported })) = gap else {
        panic!("read below start: {gap:?}");
    };
    assert!(
        reported >= start && reported > first,
        "the gap names {reported}, start is {start}"
    );
    assert!(
        with_timeout(runs.next()).await.is_none(),
        "the stream continued after a gap"
    );
    // The position that the gap names is readable.
    let fourth = append(&journal, "a fourth").await;
    let read = ConformanceTailReader::open(&journal, reported)
        .await
        .take_until(fourth)
        .await;
    assert_eq!(read.last(), Some(&(fourth, Bytes::from("a fourth"))));
}

pub async fn no_journal_begins_at_position_zero(journal: Arc<dyn Journal>) {
    append(&journal, "an entry").await;
    let mut runs = match with_timeout(journal.tail(Position::NONE)).await {
        Ok(runs) => runs,
        Err(error) => panic!("a gap must be reported in the stream: {error}"),
    };
    let gap = with_timeout(runs.next()).await;
    assert_eq!(
        gap,
        Some(Err(TailError::Gap {
            start: start_of(&journal).await
        }))
    );
}

// ---- rejections ----------------------------------------------------------------------------

pub async fn an_entry_that_is_too_large_is_rejected(journal: Arc<dyn Journal>) {
    let max = limit_of(&journal).await;
    let start = start_of(&journal).await;
    let refused = with_timeout(journal.append(Entry::new(vec![1; max + 1]))).await;
    assert_rejected(&refused, RefusalReason::TooLarge);
    let position = append(&journal, vec![2; max]).await;
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take(1)
        .await;
    assert!(
        read[0].0 == position && read[0].1.len() == max,
        "the limit itself is allowed"
    );
}

pub async fn a_wrong_checksum_is_rejected(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let refused = with_timeout(journal.append(wrong_checksum())).await;
    assert_rejected(&refused, RefusalReason::BadChecksum);
    let position = append(&journal, "good").await;
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take(1)
        .await;
    assert_eq!(read, [(position, Bytes::from("good"))]);
}

pub async fn an_appender_ends_at_its_first_rejection(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let appender = journal.appender().await.expect("an appender");
    let entries = vec![Entry::new("before"), wrong_checksum(), Entry::new("after")];
    let mut tickets = with_timeout(appender.append(entries)).await.into_iter();
    let mut next = || tickets.next().expect("three tickets");
    let before = with_timeout(next())
        .await
        .expect("the entry before the bad one is appended");
    assert_rejected(&with_timeout(next()).await, RefusalReason::BadChecksum);
    let after = with_timeout(next()).await;
    assert!(
        after.is_err() || after.as_ref().is_ok_and(|at| *at > before),
        "{after:?}"
    );

    let late = with_timeout(appender.append(vec![Entry::new("late")]))
        .await
        .pop()
        .expect("a ticket");
    assert_rejected(&with_timeout(late).await, RefusalReason::StreamEnded);

    let again = journal.appender().await.expect("another appender");
    let ticket = with_timeout(again.append(vec![Entry::new("again")]))
        .await
        .pop()
        .expect("a ticket");
    let again = with_timeout(ticket)
        .await
        .expect("another appender takes entries");
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take_until(again)
        .await;
    let read: Vec<_> = read.iter().map(|(_, payload)| &payload[..]).collect();
    assert_eq!(read.first(), Some(&&b"before"[..]));
    assert!(
        !read.contains(&&b"late"[..]),
        "a rejected entry is in the journal"
    );
    assert!(
        !read.contains(&&b"bad"[..]),
        "a rejected entry is in the journal"
    );
}

pub async fn one_bad_entry_does_not_affect_other_callers(journal: Arc<dyn Journal>) {
    let calls = (0..60).map(|number| {
        let journal = &journal;
        async move {
            if number % 20 == 7 {
                assert_rejected(
                    &with_timeout(journal.append(wrong_checksum())).await,
                    RefusalReason::BadChecksum,
                );
                return None;
            }
            Some(append(journal, format!("entry {number}")).await)
        }
    });
    let positions: BTreeSet<_> = join_all(calls).await.into_iter().flatten().collect();
    assert_eq!(positions.len(), 57);
}

pub async fn urgent_entries_are_appended(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let position = with_timeout(journal.append(Entry::urgent("now")))
        .await
        .expect("acknowledged");
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take(1)
        .await;
    assert_eq!(read, [(position, Bytes::from("now"))]);
}

pub async fn a_description_matches_the_journal(journal: Arc<dyn Journal>) {
    append(&journal, "an entry").await;
    let description = with_timeout(journal.describe()).await.expect("describe");
    let tail = with_timeout(journal.check_tail())
        .await
        .expect("check_tail");
    assert!(!description.name.is_empty() && !description.cluster_id.is_empty());
    assert!(description.entry_bytes_max >= 4096);
    // The description may be stale, so its tail may be below the linearizable tail, but never above
    // it.
    assert!(description.start <= description.tail && description.tail <= tail.tail);
    let again = with_timeout(journal.describe()).await.expect("describe");
    assert_eq!((again.id, again.name), (description.id, description.name));
}

// ---- helpers -----------------------------------------------------------------------------

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("no answer in {TIMEOUT:?}"),
    }
}

async fn append(journal: &Arc<dyn Journal>, payload: impl Into<Bytes>) -> Position {
    match with_timeout(journal.append(Entry::new(payload))).await {
        Ok(position) => position,
        Err(error) => panic!("append failed: {error}"),
    }
}

async fn start_of(journal: &Arc<dyn Journal>) -> Position {
    with_timeout(journal.check_tail())
        .await
        .expect("check_tail")
        .start
}

async fn limit_of(journal: &Arc<dyn Journal>) -> usize {
    let max = with_timeout(journal.describe())
        .await
        .expect("describe")
        .entry_bytes_max;
    usize::try_from(max).expect("an entry fits memory")
}

fn wrong_checksum() -> Entry {
    let entry = Entry::new("bad");
    Entry {
        crc: entry.crc ^ 1,
        ..entry
    }
}

fn assert_rejected(outcome: &Result<Position, AppendError>, reason: RefusalReason) {
    match outcome {
        Err(AppendError::Rejected(refusal)) if refusal.reason == reason => {}
        other => panic!("{reason:?} was expected: {other:?}"),
    }
}

/// A reader that checks the guarantees of every tail stream.
struct ConformanceTailReader {
    runs: TailStream,
    next: Position,
    read: Vec<(Position, Bytes)>,
}

impl ConformanceTailReader {
    async fn open(journal: &Arc<dyn Journal>, from: Position) -> Self {
        match with_timeout(journal.tail(from)).await {
            Ok(runs) => ConformanceTailReader {
                runs,
                next: from,
                read: Vec::new(),
            },
            Err(error) => panic!("a tail from {from}: {error}"),
        }
    }

    async fn next_run(&mut self) -> EntryRun {
        match with_timeout(self.runs.next()).await {
            Some(Ok(run)) => {
                self.check(&run);
                run
            }
            other => panic!("a run from {}: {other:?}", self.next),
        }
    }

    /// Reads exactly `count` entries.
    async fn take(&mut self, count: usize) -> Vec<(Position, Bytes)> {
        while self.read.len() < count {
            let run = self.next_run().await;
            self.read.extend(run.entries.into_iter().map(pair));
        }
        let rest = self.read.split_off(count);
        std::mem::replace(&mut self.read, rest)
    }

    /// Reads entries up to the position `last`.
    async fn take_until(&mut self, last: Position) -> Vec<(Position, Bytes)> {
        while self.next <= last {
            let run = self.next_run().await;
            self.read.extend(run.entries.into_iter().map(pair));
        }
        std::mem::take(&mut self.read)
    }

    async fn expect_nothing_for_a_while(&mut self) {
        let until = tokio::time::Instant::now() + QUIET_PERIOD;
        while let Ok(run) = tokio::time::timeout_at(until, self.runs.next()).await {
            let Some(Ok(run)) = run else {
                panic!("the stream ended: {run:?}")
            };
            self.check(&run);
            assert!(run.entries.is_empty(), "unexpected entries: {run:?}");
        }
    }

    fn check(&mut self, run: &EntryRun) {
        assert_eq!(
            run.from, self.next,
            "the run does not begin where the last one ended"
        );
        assert!(run.to >= run.from);
        let mut lowest = run.from;
        for entry in &run.entries {
            assert!(
                entry.position >= lowest && entry.position < run.to,
                "{run:?}"
            );
            assert_eq!(crc32fast::hash(&entry.payload), entry.crc);
            lowest = entry.position.next();
        }
        self.next = run.to;
    }
}

fn pair(entry: TailEntry) -> (Position, Bytes) {
    (entry.position, entry.payload)
}

// ---- checkpoints ---------------------------------------------------------------------------

pub async fn a_journal_has_one_unfinished_checkpoint_and_a_replaced_one_takes_no_more_entries(
    journal: Arc<dyn Journal>,
) {
    const BYTES_MAX: u64 = 1 << 20;
    let first = journal
        .begin_checkpoint(None, BYTES_MAX)
        .await
        .expect("begin");
    let pieces = journal.checkpoint(first);
    pieces.append(Entry::new("a piece")).await.expect("append");
    for replaces in [None, Some(JournalId(first.0 + 999))] {
        let refused = journal.begin_checkpoint(replaces, BYTES_MAX).await;
        assert!(
            matches!(&refused, Err(Error::Refused(why)) if why.reason == RefusalReason::ChangeUnderWay),
            "beginning another one answered {refused:?}"
        );
    }
    let second = journal
        .begin_checkpoint(Some(first), BYTES_MAX)
        .await
        .expect("replace");
    assert_ne!(second, first);
    eventually(|| async {
        let refused = pieces.append(Entry::new("a late piece")).await;
        matches!(refused, Err(AppendError::Rejected(why)) if why.reason == RefusalReason::NoSuchJournal)
    })
    .await;
    journal
        .checkpoint(second)
        .append(Entry::new("another piece"))
        .await
        .expect("append");
}

pub async fn the_journal_is_trimmed_up_to_the_older_of_two_checkpoints(journal: Arc<dyn Journal>) {
    let mut written = Vec::new();
    for number in 0..3 {
        let position = journal
            .append(Entry::new(format!("entry {number}")))
            .await
            .expect("append");
        journal.append(Entry::new("after")).await.expect("append");
        let id = journal
            .begin_checkpoint(None, 1 << 20)
            .await
            .expect("begin");
        let pieces = journal.checkpoint(id);
        let end = pieces
            .append(Entry::new(format!("piece {number}")))
            .await
            .expect("append")
            .next();
        let hash = CheckpointContentHash(u128::MAX - number);
        let registered = RegisteredCheckpoint {
            position,
            end,
            bytes: 7,
            hash,
            registered_ms: 0,
            tail_bytes: 0,
        };
        for _ in 0..2 {
            journal
                .finish_checkpoint(id, registered)
                .await
                .expect("finish");
        }
        eventually(|| async {
            let more = pieces.append(Entry::new("too late")).await;
            matches!(more, Err(AppendError::Rejected(why)) if why.reason == RefusalReason::Invalid)
        })
        .await;
        written.push((id, registered));
    }
    eventually(|| async {
        let description = journal.describe().await.expect("describe");
        let checkpoints = description.checkpoints.iter().map(|it| {
            let registered = it.registered.expect("all are registered");
            (
                it.id,
                RegisteredCheckpoint {
                    registered_ms: 0,
                    tail_bytes: 0,
                    ..registered
                },
            )
        });
        // The trim keeps the last entry that the older checkpoint covers. A reader can use that
        // entry to check that the checkpoint belongs to this journal.
        checkpoints.collect::<Vec<_>>() == written[1..]
            && description.start == written[1].1.position
    })
    .await;
    let (id, RegisteredCheckpoint { end, .. }) = written[1];
    let pieces = journal.checkpoint(id);
    let start = pieces.check_tail().await.expect("check_tail").start;
    // Read only below `end`. The checkpoint's journal may also hold the "too late" entries of this
    // test, because a node accepts entries until it learns that the checkpoint is registered.
    let read = pieces
        .tail(start)
        .await
        .expect("tail")
        .flat_map(|run| stream::iter(run.expect("no error").entries));
    let last = read
        .take_while(|entry| ready(entry.position < end))
        .take(1)
        .collect::<Vec<_>>()
        .await;
    assert_eq!(last[0].payload, "piece 1");
}

// ---- closing -------------------------------------------------------------------------------

/// `close` closes the journal while a writer appends. This clause is not part of [`run_all`],
/// because [`Journal`] has no call that closes a journal.
pub async fn a_closed_journal_has_ended(
    journal: Arc<dyn Journal>,
    close: impl Future<Output = ()>,
) {
    let is_closed = |error: Option<Error>| matches!(error, Some(Error::Refused(why)) if why.reason == RefusalReason::Closed);
    let start = start_of(&journal).await;
    let mut acknowledged = vec![append(&journal, "first").await];
    let position = acknowledged[0];
    let policy = journal.describe().await.expect("describe").policy;
    let checkpoint = match policy {
        TrimPolicy::Checkpointed => Some(write_checkpoint(&journal, position).await),
        TrimPolicy::Free => None,
    };

    let live = journal.tail(start).await.expect("tail");
    let writing = async {
        loop {
            match journal.append(Entry::new("more")).await {
                Ok(position) => acknowledged.push(position),
                Err(AppendError::Rejected(why)) if why.reason == RefusalReason::Closed => return,
                Err(error) => {
                    panic!("an append failed for another reason than the closing: {error}")
                }
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, futures::future::join(writing, close))
        .await
        .expect("the appends never end");

    assert!(is_closed(journal.check_tail().await.err()), "check_tail");
    if policy == TrimPolicy::Free {
        assert!(is_closed(journal.trim(position).await.err()), "trim");
    }
    assert!(
        is_closed(journal.begin_checkpoint(None, 1 << 20).await.err()),
        "begin_checkpoint"
    );
    let mut ends = Vec::new();
    for tail in [live, journal.tail(start).await.expect("tail")] {
        let mut runs = tokio::time::timeout(TIMEOUT, tail.collect::<Vec<_>>())
            .await
            .expect("the tail never ends");
        let Some(Err(TailError::Failed(why))) = runs.pop() else {
            panic!("the tail ends without a refusal")
        };
        assert!(is_closed(Some(why)), "tail");
        let runs: Vec<EntryRun> = runs.into_iter().map(|run| run.expect("no error")).collect();
        let delivered: Vec<Position> = runs
            .iter()
            .flat_map(|run| &run.entries)
            .map(|entry| entry.position)
            .collect();
        assert_eq!(delivered, acknowledged);
        ends.extend(runs.last().map(|run| run.to));
    }
    eventually(|| async {
        let description = journal.describe().await.expect("describe");
        description.closed && ends == [description.tail; 2]
    })
    .await;
    if let Some((checkpoint, piece)) = checkpoint {
        let read = ConformanceTailReader::open(&journal.checkpoint(checkpoint), piece)
            .await
            .take(1)
            .await;
        assert_eq!(read, [(piece, Bytes::from("piece"))]);
    }
}

/// Registers a checkpoint at `position`. Returns its id, and the position of its only piece.
async fn write_checkpoint(journal: &Arc<dyn Journal>, position: Position) -> (JournalId, Position) {
    let checkpoint = journal
        .begin_checkpoint(None, 1 << 20)
        .await
        .expect("begin");
    let piece = journal
        .checkpoint(checkpoint)
        .append(Entry::new("piece"))
        .await
        .expect("append");
    let registered = RegisteredCheckpoint {
        position,
        end: piece.next(),
        bytes: 5,
        hash: CheckpointContentHash(1),
        registered_ms: 0,
        tail_bytes: 0,
    };
    journal
        .finish_checkpoint(checkpoint, registered)
        .await
        .expect("finish");
    (checkpoint, piece)
}

/// Waits until a condition holds, because some changes do not reach all nodes at the same time.
async fn eventually<F: Future<Output = bool>>(condition: impl Fn() -> F) {
    let holds = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, holds)
        .await
        .expect("the condition never holds");
}
