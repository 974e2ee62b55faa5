//! `journal append`: appends entries from arguments, lines or a file, in order.
//!
//! If an entry is rejected, it is certain that neither this entry nor any later one is in the
//! journal. If the reason may be temporary, these entries are sent again until the retry time is
//! over. An unknown outcome ends the command at once, because only the user knows whether a
//! duplicate is worse than a missing entry. With `--resend`, the user accepts duplicates, so
//! entries with an unknown outcome are sent again, too. With `--at`, every attempt is conditional,
//! and begins behind the last acknowledged entry.

use std::io::{BufRead, BufReader, StdinLock, Write};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use journal_client::{
    AppendError, Appender, Entry, Error, Journal, Refusal, RefusalReason, RemoteJournal,
};
use proto::{JournalName, Position};
use tokio::time::{Instant, sleep};

use crate::tool::connect::ConnectionFlags;

#[derive(clap::Args)]
#[command(after_help = "\
Prints one position per line, in the order of the entries. Without ENTRY and --file, every line of
standard input is an entry. Without a leader or disk space, the command retries for ten seconds, or
with --resend for ever.

Examples:
  journal append audit 'user 7 logged in' 'user 7 logged out'
  journal append audit < events.ndjson
  producer | journal append audit --resend         # readers drop repetitions: awk -F'\t' '!seen[$1]++'
  journal append blobs --file picture.jpg
  journal append orders --at 4711 'paid 17'        # only if 4710 or less is the last entry's position

With --at, exit code 5 means a conflict: read from that position, then try again. After exit code 4,
repeat the command: it cannot append an entry twice.")]
pub struct Args {
    journal: JournalName,
    /// Entries, one per argument
    #[arg(value_name = "ENTRY", conflicts_with = "file")]
    entries: Vec<String>,
    /// Append the whole file as one entry (- for standard input)
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Print only errors
    #[arg(short, long)]
    quiet: bool,
    /// Resend entries whose outcome is unknown (at-least-once delivery). Prefixes every entry with
    /// a unique id and a tab, so that readers can drop duplicates
    #[arg(long)]
    resend: bool,
    /// Append only if the journal has no other entry at or above this position (compare and
    /// append). Pass the position of the last entry that you have read or written, plus one; or 0
    /// for a new journal
    #[arg(long, value_name = "POSITION", conflicts_with = "resend")]
    at: Option<u64>,
}

/// Seconds for which rejected entries are sent again.
const RETRY_FOR: Duration = Duration::from_secs(10);
/// Limit on entries in flight.
const WINDOW: usize = 512;
/// Limit on bytes of entries in flight.
const WINDOW_BYTES: usize = 1 << 20;
/// Pause before rejected entries are sent again.
const PAUSE: Duration = Duration::from_millis(50);

pub async fn run(connection: &ConnectionFlags, args: Args) -> anyhow::Result<()> {
    let mut source = Source::of(&args)?;
    let journal = connection.journal(&args.journal).await?;
    let retry_for = (!args.resend).then_some(RETRY_FOR);
    let mut sender = Sender {
        journal,
        retry_for,
        resend: args.resend,
        at: args.at.map(Position),
        stream: None,
        sent: 0,
    };
    let start = rand::random::<u64>();
    let mut number = 0u64;
    // Keep appending even if standard output is closed, and report the error at the end.
    let mut print_error = None;
    while let Some(window) = source.next_window()? {
        let entries = window.into_iter().map(|mut payload| {
            if args.resend {
                number += 1;
                payload = [format!("{start:016x}-{number}\t").as_bytes(), &payload]
                    .concat()
                    .into();
            }
            Entry::new(payload)
        });
        let mut print = |position: Position| {
            if !args.quiet && print_error.is_none() {
                print_error = writeln!(std::io::stdout(), "{position}").err();
            }
        };
        sender.send(entries.collect(), &mut print).await?;
    }
    match print_error {
        None => Ok(()),
        Some(error) => Err(error)
            .context("all entries are in the journal, but not all positions could be printed"),
    }
}

/// Where entries come from.
enum Source {
    Given(std::vec::IntoIter<Bytes>),
    Lines(Lines),
}

type Lines = BufReader<StdinLock<'static>>;

impl Source {
    fn of(args: &Args) -> anyhow::Result<Source> {
        let entries = match &args.file {
            Some(path) if path.as_os_str() == "-" => {
                let mut all = Vec::new();
                std::io::copy(&mut std::io::stdin().lock(), &mut all)
                    .context("cannot read standard input")?;
                vec![all.into()]
            }
            Some(path) => {
                vec![
                    std::fs::read(path)
                        .with_context(|| format!("cannot read {}", path.display()))?
                        .into(),
                ]
            }
            None if args.entries.is_empty() => {
                return Ok(Source::Lines(BufReader::with_capacity(
                    64 << 10,
                    std::io::stdin().lock(),
                )));
            }
            None => args
                .entries
                .iter()
                .map(|entry| Bytes::from(entry.clone()))
                .collect(),
        };
        Ok(Source::Given(entries.into_iter()))
    }

    /// The next entries, or `None` at the end. From standard input it reads only the lines that are
    /// already available, so that interactive input is answered line by line.
    fn next_window(&mut self) -> anyhow::Result<Option<Vec<Bytes>>> {
        let mut window = Vec::new();
        let mut bytes = 0;
        while window.len() < WINDOW && bytes < WINDOW_BYTES {
            let Some(next) = self.next_entry(window.is_empty())? else {
                break;
            };
            bytes += next.len();
            window.push(next);
        }
        Ok((!window.is_empty()).then_some(window))
    }

    fn next_entry(&mut self, wait: bool) -> anyhow::Result<Option<Bytes>> {
        match self {
            Source::Given(entries) => Ok(entries.next()),
            Source::Lines(lines) => next_line(lines, wait),
        }
    }
}

/// Reads a line, without its line end. Unless `wait` is set, returns a line only if it is already
/// completely buffered.
fn next_line(lines: &mut Lines, wait: bool) -> anyhow::Result<Option<Bytes>> {
    if !wait && !lines.buffer().contains(&b'\n') {
        return Ok(None);
    }
    let mut line = Vec::new();
    lines
        .read_until(b'\n', &mut line)
        .context("cannot read standard input")?;
    if line.is_empty() {
        return Ok(None);
    }
    if line.last() == Some(&b'\n') {
        line.pop();
    }
    Ok(Some(line.into()))
}

/// Appends entries over a stream, and opens a new stream after each failure.
struct Sender {
    journal: RemoteJournal,
    /// `None` means to retry for ever.
    retry_for: Option<Duration>,
    /// Whether an entry with an unknown outcome may be sent again.
    resend: bool,
    /// The condition of the next stream.
    at: Option<Position>,
    stream: Option<Box<dyn Appender>>,
    /// Number of acknowledged entries.
    sent: usize,
}

impl Sender {
    async fn send(
        &mut self,
        mut entries: Vec<Entry>,
        print: &mut impl FnMut(Position),
    ) -> anyhow::Result<()> {
        let begun = Instant::now();
        while !entries.is_empty() {
            let (positions, failure) = self.attempt(&entries).await?;
            for position in &positions {
                print(*position);
            }
            self.sent += positions.len();
            self.at = self
                .at
                .map(|at| positions.last().map_or(at, |last| last.next()));
            entries.drain(..positions.len());
            let Some(failure) = failure else { continue };
            self.stream = None;
            let may_retry = match &failure {
                AppendError::Rejected(refusal) => refusal.reason.is_transient(),
                AppendError::Unknown(_) => self.resend,
            };
            if !may_retry
                || self
                    .retry_for
                    .is_some_and(|retry_for| begun.elapsed() >= retry_for)
            {
                return Err(failure).with_context(|| format!("entry {}", self.sent + 1));
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Sends the entries. Returns the positions of those that were appended before the first
    /// failure, and that failure.
    async fn attempt(
        &mut self,
        entries: &[Entry],
    ) -> anyhow::Result<(Vec<Position>, Option<AppendError>)> {
        let stream = match &self.stream {
            Some(stream) => stream,
            None => {
                let opened = match self.at {
                    Some(at) => self.journal.appender_at(at).await,
                    None => self.journal.appender().await,
                };
                match opened {
                    Ok(opened) => self.stream.insert(opened),
                    // No stream is open, so no entry was sent. Report a temporary rejection, which
                    // `send` retries.
                    Err(Error::Unavailable(why)) if self.resend => {
                        let refusal = Refusal::new(RefusalReason::NotReady, why);
                        return Ok((Vec::new(), Some(AppendError::Rejected(refusal))));
                    }
                    Err(error) => return Err(error).context("cannot open an append stream"),
                }
            }
        };
        let tickets = stream.append(entries.to_vec()).await;
        let answers = futures::future::join_all(tickets).await;
        let appended = answers.iter().take_while(|answer| answer.is_ok()).count();
        let positions = answers[..appended].iter().flatten().copied().collect();
        let rest = &answers[appended..];
        // A retry sends all entries of `rest` again. That could create duplicates in two cases: one
        // of them has an unknown outcome, or one of them was appended although an earlier one was
        // rejected. Report both cases as unknown, so that `send` retries only with `--resend`.
        let unknown = rest.iter().find_map(|answer| match answer {
            Err(error @ AppendError::Unknown(_)) => Some(error.clone()),
            _ => None,
        });
        let overtaken = rest.iter().any(Result::is_ok).then(|| {
            AppendError::Unknown("it was rejected, but later entries were appended".into())
        });
        let first = rest.first().and_then(|answer| answer.clone().err());
        Ok((positions, unknown.or(overtaken).or(first)))
    }
}
