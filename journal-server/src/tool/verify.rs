//! `journal verify`: reads a whole data directory and reports damage. Changes nothing.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context;
use journal_log::SegmentFinding;
use journal_log::disk::real::RealFs;
use journal_log::inspect::verify::{self, VerificationReport};
use serde_json::json;

use crate::tool::data_dir::{DataDir, GroupDir, name};
use crate::tool::exit::DamageFound;
use crate::tool::format::{bytes, count, plural};

#[derive(clap::Args)]
#[command(after_help = "\
The node must be stopped. Nothing is changed; problems that the next start repairs are reported as notes.

Exit codes:
  0  sound: the node can run without help
  1  damaged: the output says what and where
  2  not checked: not a data directory, or in use by a node

Example:
  journal verify /var/lib/journal --json | jq '.groups[] | select(.sound | not)'")]
pub struct Args {
    /// A node's data directory
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Do not show progress
    #[arg(long, short)]
    quiet: bool,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let data = DataDir::open(&args.dir)?;
    let groups = data.groups()?;
    let progress = VerifyProgressBar::new(&groups, args.quiet)?;
    let mut checked = Vec::new();
    for group in groups {
        let verdict = check(&group, &progress)?;
        checked.push((group, verdict));
    }
    progress.end();
    let damaged = checked
        .iter()
        .filter(|(_, verdict)| !verdict.is_sound())
        .count();
    let mut out = std::io::stdout().lock();
    if args.json {
        let groups: Vec<_> = checked
            .iter()
            .map(|(group, verdict)| as_json(group, verdict))
            .collect();
        let report = json!({ "dir": data.dir, "node": data.node.node_id.to_string(), "sound": damaged == 0, "groups": groups });
        writeln!(out, "{}", serde_json::to_string_pretty(&report)?)?;
    } else {
        for (group, verdict) in &checked {
            print(&mut out, group, verdict)?;
        }
        if checked.is_empty() {
            writeln!(out, "the node has no journals yet")?;
        }
    }
    match damaged {
        0 => Ok(()),
        damaged => Err(DamageFound(format!(
            "{} of {} damaged",
            damaged,
            plural(checked.len(), "log")
        ))
        .into()),
    }
}

/// Advice that is printed with unreadable entries. It begins with "if", because this command works
/// offline and does not know what the other nodes have.
pub const START_IS_ENOUGH: &str =
    "if another node has these entries, starting this node is enough: it fetches them from there";

/// Checks one log. Besides damaged frames, two cases count as damage: the log is missing although
/// the node file lists it, or the log cannot be read at all.
pub fn check(group: &GroupDir, progress: &VerifyProgressBar) -> anyhow::Result<VerificationReport> {
    let done = progress.done.clone();
    let display = progress.clone();
    let on_read = move |read: u64| {
        done.fetch_add(read, Ordering::Relaxed);
        display.show();
    };
    let missing = || VerificationReport {
        invalid: Some(format!("{} is missing or empty", group.dir.display())),
        ..VerificationReport::default()
    };
    if group.listed && !group.dir.is_dir() {
        return Ok(missing());
    }
    let verified = verify::verify(&RealFs, &group.dir, group.ids, Arc::new(on_read));
    let mut verdict = verified.with_context(|| format!("cannot check {}", group.dir.display()))?;
    if verdict.segments == 0 && !group.listed {
        // A log without segments is not damaged if the node file does not list it. The node stopped
        // while it was creating or deleting that log.
        verdict.invalid = None;
    }
    Ok(verdict)
}

fn print(
    out: &mut impl Write,
    group: &GroupDir,
    verdict: &VerificationReport,
) -> std::io::Result<()> {
    let what = if verdict.is_sound() {
        "sound"
    } else {
        "DAMAGED"
    };
    let first = verdict.purged.map_or(0, |mark| mark.position + 1);
    let range = match verdict.last {
        Some(last) if last.position >= first => {
            format!(
                "positions {first}..={}, last term {}",
                last.position, last.term
            )
        }
        Some(last) => format!(
            "no entries after position {}, last term {}",
            last.position, last.term
        ),
        None => "no entries".to_owned(),
    };
    let trimmed = verdict
        .findings
        .iter()
        .filter(|finding| matches!(finding, SegmentFinding::Trimmed { .. }))
        .count();
    let below = match trimmed {
        0 => String::new(),
        count => format!(", {} below the trim point", plural(count, "damaged place")),
    };
    writeln!(
        out,
        "{}: {what}: {range}, {}, {}, {} read{below}",
        name(group.ids.group),
        plural(verdict.segments, "segment"),
        plural(verdict.frames as usize, "frame"),
        bytes(verdict.bytes)
    )?;
    if let Some(why) = &verdict.invalid {
        writeln!(out, "  {why}")?;
    }
    if verdict.state_lost {
        writeln!(
            out,
            "  the replicated state at the trim position is lost: this node must be replaced"
        )?;
    }
    for hole in &verdict.holes {
        writeln!(out, "  lost: {hole}")?;
    }
    if !verdict.holes.is_empty() && verdict.invalid.is_none() && !verdict.state_lost {
        writeln!(out, "  {START_IS_ENOUGH}")?;
    }
    for finding in &verdict.findings {
        writeln!(out, "  note: {}", note(finding))?;
    }
    Ok(())
}

fn note(finding: &SegmentFinding) -> String {
    match finding {
        SegmentFinding::Torn {
            segment,
            offset,
            bytes,
        } => {
            format!(
                "segment {segment}: a torn end of {bytes} bytes at {offset}, which the next start cuts"
            )
        }
        SegmentFinding::UnreadableRange {
            segment,
            offset,
            end,
        } => {
            format!(
                "segment {segment}: bytes {offset}..{end} are unreadable, and hold nothing that the log needs"
            )
        }
        SegmentFinding::Trimmed {
            segment,
            offset,
            first,
            last,
        } => {
            format!(
                "segment {segment}: positions {first}..={last} at {offset} are unreadable; they were trimmed"
            )
        }
        SegmentFinding::Copy { segment, offset } => {
            format!("segment {segment}: one of two copies at {offset} is unreadable")
        }
        SegmentFinding::Footer { segment } => {
            format!("segment {segment}: its footer is unreadable")
        }
        SegmentFinding::Versions { segment, offset } => {
            format!(
                "segment {segment}: a version of the state at {offset} is lost, and will be rebuilt"
            )
        }
    }
}

fn as_json(group: &GroupDir, verdict: &VerificationReport) -> serde_json::Value {
    let id = |id: journal_log::LogId| json!({ "term": id.term, "position": id.position });
    json!({
        "group": group.ids.group,
        "dir": group.dir,
        "sound": verdict.is_sound(),
        "segments": verdict.segments,
        "frames": verdict.frames,
        "bytes": verdict.bytes,
        "purged": verdict.purged.map(id),
        "last": verdict.last.map(id),
        "committed": verdict.committed.map(id),
        "clean_stop": verdict.clean,
        "state_lost": verdict.state_lost,
        "invalid": verdict.invalid,
        "holes": verdict.holes.iter().map(|hole| json!({
            "first": hole.first,
            "last": hole.last,
            "segment": hole.segment,
            "offset": hole.offset,
            "end": hole.end,
        })).collect::<Vec<_>>(),
        "notes": verdict.findings.iter().map(note).collect::<Vec<_>>(),
    })
}

/// A progress bar on standard error, if that is a terminal.
#[derive(Clone)]
pub struct VerifyProgressBar {
    done: Arc<AtomicU64>,
    shown: Arc<AtomicU64>,
    all: u64,
    on: bool,
}

impl VerifyProgressBar {
    pub fn new(groups: &[GroupDir], quiet: bool) -> anyhow::Result<VerifyProgressBar> {
        let sizes = groups
            .iter()
            .filter(|group| group.dir.is_dir())
            .map(|group| verify::size(&RealFs, &group.dir));
        let all = sizes
            .sum::<std::io::Result<u64>>()
            .context("cannot list the segments")?;
        let on = !quiet && std::io::stderr().is_terminal();
        Ok(VerifyProgressBar {
            done: Arc::default(),
            shown: Arc::default(),
            all,
            on,
        })
    }

    fn show(&self) {
        const WIDTH: u64 = 30;
        let done = self.done.load(Ordering::Relaxed).min(self.all);
        let percent = done * 100 / self.all.max(1);
        if !self.on || self.shown.swap(percent + 1, Ordering::Relaxed) == percent + 1 {
            return;
        }
        let filled = (percent * WIDTH / 100) as usize;
        let bar: String = (0..WIDTH as usize)
            .map(|at| if at < filled { '█' } else { '░' })
            .collect();
        eprint!(
            "\r{bar} {percent:>3}%  {} of {}\x1b[K",
            bytes(done),
            bytes(self.all)
        );
        let _ = std::io::stderr().flush();
    }

    pub fn end(&self) {
        if self.on {
            eprint!("\r\x1b[K");
        }
    }
}

/// Formats as `3 entries`.
pub fn entries(number: u64) -> String {
    let what = if number == 1 { "entry" } else { "entries" };
    format!("{} {what}", count(number))
}
