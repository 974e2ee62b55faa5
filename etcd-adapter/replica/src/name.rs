//! Mutual exclusion for an adapter's name: only one process at a time may run under it.
//!
//! A process takes its name by a `Hello`, which ends the producer that had the name before. After a
//! crash, the restarted process should do so at once. But a second machine with the same `--name`
//! must not end an adapter that runs. So the data directory has a [`DirectoryIdentity`], which is
//! part of every `Hello`. A process that finds its own identity in the journal is a restart of the
//! same adapter, and takes the name at once. A process that finds another identity first waits for
//! a sign of life from the name's holder. The sign is a status report which shows that the holder
//! has applied an entry written after the waiting process started. A mere entry of the holder is
//! not enough, because the entries of a dead process may reach the journal late. If no sign comes,
//! the waiting process takes the name. But if the journal's leader changed meanwhile, the process
//! waits again, because no adapter can write during a failover of the journal.
//!
//! A process exits if it finds the holder alive, or if another process takes its name later. The
//! supervisor does not restart it ([`AdapterEndReason::is_for_good`]).

use std::time::Duration;

use futures::StreamExt;
use journal_client::{Journal, LONG_DEADLINE};
use proto::Position;
use tokio::time::{Instant, sleep, timeout};

use crate::end::AdapterEndReason;
use crate::process::tasks::RETRY;
use etcd_state::command::{self, Command};

/// How long a process waits for a sign of life from the name's holder before it takes the name.
/// This is long enough for two status reports, because an adapter writes one at least every second.
/// Two are needed, because the holder may write the first before it has applied any new entry. By
/// the second, it has applied at least that first report.
const SILENT_MAX: Duration = Duration::from_millis(3500);
/// Each of these two reports must be written and read, which takes about as long as this many
/// answers of the journal in all.
const ANSWERS_PER_SIGN: u32 = 4;

/// A random number that identifies a data directory. It is drawn when the directory is first used.
/// The chance that two directories get the same identity is one in four billion.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DirectoryIdentity(pub u32);

impl DirectoryIdentity {
    /// The nonce of a `Hello`: the identity, and a random number.
    pub fn nonce(self, random: u64) -> u64 {
        (u64::from(self.0) << 32) | (random & u64::from(u32::MAX))
    }

    /// Whether a process with this identity drew the nonce.
    pub fn drew(self, nonce: u64) -> bool {
        nonce >> 32 == u64::from(self.0)
    }
}

/// Waits until `holder`, the producer that has this name, has been silent for long enough. Fails if
/// the holder shows a sign of life. `tail` is the journal's tail, read after this process started.
pub async fn wait_until_free(
    name: &str,
    journal: &dyn Journal,
    tail: Position,
    holder: Position,
) -> Result<(), AdapterEndReason> {
    tracing::info!(
        name,
        "another process had this name: checking whether it still runs"
    );
    tokio::select! {
        biased;
        () = sign_of_life(name, journal, tail, holder) => Err(AdapterEndReason::NameInUse(name.to_owned())),
        () = time_for_a_sign(journal) => Ok(()),
    }
}

/// Returns once the journal has worked under one leader for long enough that a running holder would
/// have given a sign of life.
async fn time_for_a_sign(journal: &dyn Journal) {
    let mut term = term_of(journal).await;
    loop {
        sleep(SILENT_MAX).await;
        let asked = Instant::now();
        let now = term_of(journal).await;
        if now.is_some() && now == term {
            // If the journal answers late, the holder's reports are late, too.
            return sleep(ANSWERS_PER_SIGN * asked.elapsed()).await;
        }
        term = now;
    }
}

/// The term of the journal's leader. `None` if the journal does not answer. The name then stays
/// taken, because the holder's silence proves nothing while the journal is unreachable.
async fn term_of(journal: &dyn Journal) -> Option<u64> {
    let answer = timeout(LONG_DEADLINE, journal.check_tail()).await.ok()?;
    answer.ok().map(|answer| answer.term)
}

/// Returns once the adapter with this name shows that it has applied an entry at or above `tail`.
async fn sign_of_life(name: &str, journal: &dyn Journal, tail: Position, holder: Position) {
    let mut from = tail;
    let mut producers = vec![holder];
    loop {
        if let Ok(mut runs) = journal.tail(from).await {
            while let Some(Ok(run)) = runs.next().await {
                from = run.to;
                for entry in run.entries {
                    let Ok(body) = command::decode(entry.payload) else {
                        continue;
                    };
                    // Watch every new producer of this name too, because a running holder begins a
                    // new producer after an outage of the journal.
                    if matches!(&body.commands[..], [Command::Hello(hello)] if hello.name == name) {
                        producers.push(entry.position);
                    }
                    let is_new = body
                        .status_report
                        .is_some_and(|status_report| status_report.applied > tail);
                    if is_new && producers.contains(&body.producer) {
                        return;
                    }
                }
            }
        }
        sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use journal_client::{Entry, MemoryJournal, ReadJournal};

    use super::*;
    use etcd_state::command::{EntryBody, Hello, JournaledStatusReport};

    /// Writes a status report every second. If `is_live`, the reports name the current tail.
    /// Otherwise they name an old position, like the delayed entries of a dead process.
    async fn report(journal: MemoryJournal, producer: Position, is_live: bool) {
        for seq in 1..=u64::MAX {
            let applied = if is_live {
                journal.check_tail().await.unwrap().tail
            } else {
                Position(1)
            };
            let status_report = JournaledStatusReport {
                applied,
                hash: 0,
                revision: 1,
                time_ms: 0,
                flushed: applied,
                level: 1,
                ready: true,
                listens: false,
            };
            let body = EntryBody {
                producer,
                seq,
                status_report: Some(status_report),
                commands: Vec::new(),
                callers: Vec::new(),
            };
            journal
                .append(Entry::new(command::encode(&body)))
                .await
                .unwrap();
            sleep(Duration::from_secs(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_is_free_unless_its_adapter_applies_new_entries() {
        for (producer, is_live, is_free) in [(1, true, false), (1, false, true), (2, true, true)] {
            let journal = MemoryJournal::new("names");
            tokio::spawn(report(journal.clone(), Position(producer), is_live));
            let waited = wait_until_free("a", &journal, Position(1), Position(1)).await;
            assert_eq!(waited.is_ok(), is_free, "{producer} {is_live}");
        }
    }

    /// A running adapter cannot write during a failover. If that silence freed its name, a second
    /// process would take the name, and the running adapter would exit.
    #[tokio::test(start_paused = true)]
    async fn silence_during_a_journal_failover_frees_no_name() {
        let journal = MemoryJournal::new("names");
        let running = journal.clone();
        tokio::spawn(async move {
            sleep(SILENT_MAX / 2).await;
            running.change_leader();
            sleep(SILENT_MAX).await;
            let peer_urls = Vec::new();
            let client_urls = Vec::new();
            let replaces = Position(1);
            let hello = Hello {
                name: "a".into(),
                peer_urls,
                client_urls,
                nonce: 1,
                replaces,
                level: 1,
                node: None,
            };
            let producer = running
                .append(Entry::new(command::encode(&EntryBody::hello(hello))))
                .await
                .unwrap();
            report(running, producer, true).await;
        });
        let waited = wait_until_free("a", &journal, Position(1), Position(1)).await;
        assert!(waited.is_err());
    }

    #[test]
    fn a_nonce_identifies_its_data_directory() {
        let one = DirectoryIdentity(1);
        let two = DirectoryIdentity(2);
        assert!(one.drew(one.nonce(u64::MAX)) && !two.drew(one.nonce(u64::MAX)));
        assert_ne!(one.nonce(1), one.nonce(2));
    }
}
