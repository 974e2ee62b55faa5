//! The clauses of [`Journal::appender_at`].

use std::sync::Arc;

use futures::future::join_all;
use proto::Position;

use super::{ConformanceTailReader, append, assert_rejected, start_of, with_timeout};
use crate::error::{AppendError, RefusalReason};
use crate::journal::{Appender, Entry, Journal};

pub async fn one_of_many_appenders_at_a_position_wins(journal: Arc<dyn Journal>) {
    let start = start_of(&journal).await;
    let mut at = start;
    let mut winners = Vec::new();
    for _ in 0..10 {
        let outcomes = join_all((0..8).map(|_| append_at(&journal, at))).await;
        let (won, lost): (Vec<_>, Vec<_>) = outcomes.into_iter().partition(Result::is_ok);
        let [Ok(position)] = won[..] else {
            panic!("one appender must win at {at}: {won:?}")
        };
        lost.iter()
            .for_each(|outcome| assert_rejected(outcome, RefusalReason::Conflict));
        winners.push(position);
        at = position.next();
    }
    winners.push(append(&journal, "the end").await);
    let read = ConformanceTailReader::open(&journal, start)
        .await
        .take(winners.len())
        .await;
    assert_eq!(
        read.into_iter()
            .map(|(position, _)| position)
            .collect::<Vec<_>>(),
        winners
    );
}

pub async fn a_conditional_appender_ends_at_an_entry_of_another_writer(journal: Arc<dyn Journal>) {
    let stale = append(&journal, "before").await;
    let appender = journal
        .appender_at(stale.next())
        .await
        .expect("an appender");
    let mut tickets = Vec::new();
    for size in [1, 300, 2] {
        tickets.extend(with_timeout(appender.append(vec![Entry::new("own"); size])).await);
    }
    let mut last = stale;
    for ticket in tickets {
        last = with_timeout(ticket)
            .await
            .expect("an appender does not conflict with its own entries");
    }
    assert_rejected(&append_at(&journal, stale).await, RefusalReason::Conflict);
    with_timeout(journal.trim(last)).await.expect("trim");
    let last = append_one(&*appender)
        .await
        .expect("neither a rejected entry nor a trim is a conflict");

    let takeover = with_timeout(journal.append(Entry::urgent("takeover")))
        .await
        .expect("append");
    assert_rejected(&append_one(&*appender).await, RefusalReason::Conflict);
    assert_rejected(&append_one(&*appender).await, RefusalReason::StreamEnded);
    assert_rejected(
        &append_at(&journal, last.next()).await,
        RefusalReason::Conflict,
    );
    let successor = append_at(&journal, takeover.next())
        .await
        .expect("the successor appends");
    let read = ConformanceTailReader::open(&journal, last)
        .await
        .take(3)
        .await;
    assert_eq!(
        read.into_iter()
            .map(|(position, _)| position)
            .collect::<Vec<_>>(),
        [last, takeover, successor]
    );
}

pub async fn a_condition_must_lie_within_the_journal(journal: Arc<dyn Journal>) {
    let first = append_at(&journal, Position::NONE)
        .await
        .expect("the journal has never had an entry");
    for beyond in [first.0 + 1000, u64::MAX] {
        assert_rejected(
            &append_at(&journal, Position(beyond)).await,
            RefusalReason::Invalid,
        );
    }
    let start = with_timeout(journal.trim(first.next()))
        .await
        .expect("trim");
    for trimmed in [Position::NONE, first] {
        assert_rejected(&append_at(&journal, trimmed).await, RefusalReason::Conflict);
    }
    append_at(&journal, start)
        .await
        .expect("no entry follows the start");
}

async fn append_at(journal: &Arc<dyn Journal>, at: Position) -> Result<Position, AppendError> {
    append_one(
        &*with_timeout(journal.appender_at(at))
            .await
            .expect("an appender"),
    )
    .await
}

async fn append_one(appender: &dyn Appender) -> Result<Position, AppendError> {
    with_timeout(
        with_timeout(appender.append(vec![Entry::new("conditional")]))
            .await
            .remove(0),
    )
    .await
}
