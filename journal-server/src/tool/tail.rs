//! `journal tail`: reads entries, up to the current tail or continuously.

use std::io::Write;
use std::ops::Range;
use std::time::SystemTime;

use anyhow::{Context, bail};
use clap::ArgGroup;
use futures::StreamExt;
use journal_client::{
    CheckedTail, Error, Journal, ReadJournal, RefusalReason, TailEntry, TailError, TailSourceNode,
};
use proto::{JournalName, Position};

use crate::journal::ReadStartPoint;
use crate::node::retention::bisect;
use crate::tool::connect::ConnectionFlags;
use crate::tool::exit::DamageFound;
use crate::tool::format::{time, write_json_line};

#[derive(clap::Args)]
#[command(
    group = ArgGroup::new("shape").args(["json", "raw"]),
    after_help = "\
By default each line has a position and the payload. Control characters, line ends and bytes that are not
text are escaped. Times are those of the nodes' clocks and may run backward. Where they do, a moment in --from
is found only approximately.

Examples:
  journal tail audit                      # all entries
  journal tail audit --from 5000 --limit 10
  journal tail audit --from '2 hours ago'
  journal tail audit --from tail --follow # only new entries
  journal tail audit --long               # with the time and the writer of each entry
  journal tail audit --json --follow | jq ."
)]
pub struct Args {
    journal: JournalName,
    /// Where to begin: a position, `start`, `tail`, `2 hours ago`, or `yesterday 14:03` or
    /// `2026-12-24 14:03` (UTC)
    #[arg(long, default_value = "start", value_parser = |text: &str| ReadStartPoint::parse(text, SystemTime::now()))]
    from: ReadStartPoint,
    /// Wait for new entries after the last one
    #[arg(short, long)]
    follow: bool,
    /// Stop after N entries
    #[arg(short = 'n', long, value_name = "N")]
    limit: Option<u64>,
    /// Print the time of the append and the name of the writer's certificate before each payload
    #[arg(short, long, conflicts_with_all = ["json", "raw"])]
    long: bool,
    /// Print one JSON object per line: position, time, writer and text, or hex if the payload is
    /// not text
    #[arg(long)]
    json: bool,
    /// Print only the payloads, each followed by a line end
    #[arg(long)]
    raw: bool,
    /// Read from this node (host:port) instead of the leader
    #[arg(long, value_name = "HOST:PORT")]
    node: Option<String>,
}

pub async fn run(connection: &ConnectionFlags, args: Args) -> anyhow::Result<()> {
    let prefer = args
        .node
        .clone()
        .map_or(TailSourceNode::Leader, TailSourceNode::Node);
    let cluster = connection.cluster_read_from(prefer)?;
    let journal = cluster.journal(&args.journal).await;
    let journal = journal.with_context(|| format!("cannot open the journal {}", args.journal))?;

    // Without --follow, reading ends at the tail that this call returns, even if more entries are
    // appended meanwhile.
    let bounds = bounds(&journal).await?;
    let from = match args.from {
        ReadStartPoint::Start => bounds.start,
        ReadStartPoint::Tail => bounds.tail,
        ReadStartPoint::Position(position) => Position(position),
        ReadStartPoint::Time(time_ms) => {
            let from = bisect(bounds.start.0..bounds.tail.0, |rest| {
                first_if_before(&journal, rest, time_ms)
            })
            .await?;
            if from == bounds.start.0 && from > 1 {
                eprintln!(
                    "the journal begins at {from}: entries since that moment may have been trimmed"
                );
            }
            Position(from)
        }
    };
    if args.limit == Some(0) || (!args.follow && from >= bounds.tail) {
        return Ok(());
    }
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    let mut tail = journal.tail(from).await.context("cannot read")?;
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    while let Some(run) = tail.next().await {
        let run = run.map_err(explain)?;
        for entry in &run.entries {
            if !args.follow && entry.position >= bounds.tail {
                break;
            }
            write_entry(&mut out, entry, &args)?;
            remaining -= 1;
            if remaining == 0 {
                return Ok(out.flush()?);
            }
        }
        out.flush()?;
        if !args.follow && run.to >= bounds.tail {
            return Ok(());
        }
    }
    bail!("the tail stream ended unexpectedly")
}

/// The position of the first entry in `range`, if its time is before `time_ms`.
async fn first_if_before(
    journal: &dyn ReadJournal,
    range: Range<u64>,
    time_ms: u64,
) -> anyhow::Result<Option<u64>> {
    let mut runs = journal
        .tail(Position(range.start))
        .await
        .context("cannot read")?;
    loop {
        let run = runs
            .next()
            .await
            .context("the tail stream ended unexpectedly")?
            .map_err(explain)?;
        if !run.entries.is_empty() || run.to.0 >= range.end {
            let first = run
                .entries
                .first()
                .filter(|first| first.position.0 < range.end && first.time_ms < time_ms);
            return Ok(first.map(|first| first.position.0));
        }
    }
}

/// The start and the tail of a journal, which may be closed.
pub async fn bounds(journal: &dyn Journal) -> anyhow::Result<CheckedTail> {
    let bounds = match journal.check_tail().await {
        Err(Error::Refused(why)) if why.reason == RefusalReason::Closed => {
            closed_bounds(journal).await
        }
        bounds => bounds,
    };
    bounds.context("cannot read the journal's tail")
}

/// The start and the final tail of a closed journal.
async fn closed_bounds(journal: &dyn Journal) -> Result<CheckedTail, Error> {
    for _ in 0..50 {
        let description = journal.describe().await?;
        if description.closed {
            return Ok(CheckedTail {
                start: description.start,
                tail: description.tail,
                term: description.term,
            });
        }
        // The node that answered has not applied the closing entry yet, so its tail may be too low.
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    Err(Error::Unavailable(
        "the journal is closed, but the nearest node lags behind".into(),
    ))
}

fn explain(error: TailError) -> anyhow::Error {
    match error {
        TailError::Gap { start } => {
            anyhow::anyhow!(
                "these entries were trimmed: the journal begins at {start} now (use --from start)"
            )
        }
        TailError::Broken { at, why } => {
            DamageFound(format!("invalid data received at {at}: {why}")).into()
        }
        TailError::Failed(error) => {
            anyhow::Error::from(Error::clone(&error)).context("reading failed")
        }
        other => other.into(),
    }
}

fn write_entry(out: &mut impl Write, entry: &TailEntry, args: &Args) -> std::io::Result<()> {
    let payload = &entry.payload;
    match args {
        Args { raw: true, .. } => {
            out.write_all(payload)?;
            out.write_all(b"\n")
        }
        Args { json: true, .. } => {
            write_json_line(out, entry.position.0, entry.time_ms, &entry.writer, payload)
        }
        _ => {
            let payload = readable(payload);
            let writer = if entry.writer.is_empty() {
                "-".into()
            } else {
                readable(entry.writer.as_bytes())
            };
            if args.long {
                writeln!(
                    out,
                    "{}\t{}\t{writer}\t{payload}",
                    entry.position,
                    time(entry.time_ms)
                )
            } else {
                writeln!(out, "{}\t{payload}", entry.position)
            }
        }
    }
}

/// Formats a payload as one line of text, and escapes everything that is not printable.
fn readable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '\t' => text.push('\t'),
                char if char.is_control() => text.extend(char.escape_default()),
                char => text.push(char),
            }
        }
        chunk
            .invalid()
            .iter()
            .for_each(|byte| text.push_str(&format!("\\x{byte:02x}")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_entry_is_printed_on_one_line() {
        assert_eq!(readable("grüß\tdich".as_bytes()), "grüß\tdich");
        assert_eq!(readable(b"two\nlines\x1b[0m"), "two\\nlines\\u{1b}[0m");
        assert_eq!(readable(&[0xff, b'a', 0x00]), "\\xffa\\u{0}");
        assert_eq!(crate::tool::format::hex(&[0, 255, 16]), "00ff10");
    }
}
