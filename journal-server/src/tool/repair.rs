//! `journal repair --accept-loss`: the last resort when no peer has the entries that a node lost.
//! Cuts each damaged log at its first damaged position, prints which positions are lost, and
//! records the loss.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context;
use journal_log::disk::real::RealFs;
use journal_log::inspect::verify::VerificationReport;
use journal_log::{self, Error, LogOptions, OpenedLog};
use proto::tool::TOOL;
use serde_json::json;

use crate::tool::confirm::needs_yes;
use crate::tool::data_dir::{DataDir, GroupDir, name};
use crate::tool::exit::DamageFound;
use crate::tool::verify::{START_IS_ENOUGH, VerifyProgressBar, check, entries};

/// The file that records accepted losses, one JSON object per line.
const RECORD: &str = "accepted-losses.jsonl";

/// Advice that is printed after a loss. A higher generation would tell clients that a journal has
/// lost entries. This command cannot raise the generation, because it is stored in the catalogue,
/// which only a quorum can change (ADR 16).
fn restore_advice() -> String {
    format!("\
If another node has the deleted entries, start this node. If none has them, clients may remember entries that are
gone, and this command does not raise the generation that tells them so. For a journal of etcd adapters, keep this
node stopped and use `{TOOL} recover`, which raises the revisions (docs/troubleshooting/quorum-loss.md).")
}

#[derive(clap::Args)]
#[command(after_help = "\
A node repairs itself from its peers. Use this command only if no peer has the missing entries: stop the node, check
it with `journal verify`, and accept that the damaged positions are lost on this node, together with all after them.
Entries that were acknowledged to clients may be among them; if other nodes still have those, start this node
instead: it fetches them. The loss is recorded in DIR/accepted-losses.jsonl.

Exit codes:
  0  done, or nothing was damaged
  1  not done, or some damage cannot be repaired this way: the node must be replaced
  2  invalid command line, the plan needs --yes, or a node runs on the directory

Example:
  journal repair /var/lib/journal --accept-loss")]
pub struct Args {
    /// A node's data directory
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Delete unreadable entries, and everything after them
    #[arg(long, required = true)]
    accept_loss: bool,
    /// Carry out the plan
    #[arg(long)]
    yes: bool,
}

/// The positions that one log is about to lose.
struct Loss {
    group: GroupDir,
    first: u64,
    last: u64,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let data = DataDir::open(&args.dir)?;
    let groups = data.groups()?;
    let progress = VerifyProgressBar::new(&groups, false)?;
    let mut losses = Vec::new();
    let mut irreparable = 0;
    for group in groups {
        let verdict = check(&group, &progress)?;
        match loss(&verdict) {
            Ok(None) => {}
            Ok(Some((first, last))) => {
                progress.end();
                print_loss(&group, &verdict, first, last);
                losses.push(Loss { group, first, last });
            }
            Err(why) => {
                progress.end();
                println!("{}: {why}", name(group.ids.group));
                irreparable += 1;
            }
        }
    }
    progress.end();
    if losses.is_empty() && irreparable == 0 {
        println!("nothing is damaged; nothing was changed");
        return Ok(());
    }
    if !losses.is_empty() && !args.yes {
        return Err(needs_yes("This deletes these entries on this node."));
    }
    for loss in &losses {
        accept(&data, loss)?;
        println!(
            "{}: positions {}..={} deleted",
            name(loss.group.ids.group),
            loss.first,
            loss.last
        );
    }
    if !losses.is_empty() {
        println!("{}", restore_advice());
    }
    if irreparable > 0 {
        let why = "some of the damage cannot be repaired: replace this node";
        return Err(DamageFound(why.into()).into());
    }
    Ok(())
}

/// The first and last position that would be lost. The error says why this command cannot help.
fn loss(verdict: &VerificationReport) -> Result<Option<(u64, u64)>, String> {
    if let Some(why) = &verdict.invalid {
        return Err(format!("{why}: replace this node"));
    }
    if verdict.state_lost {
        return Err("the replicated state at the trim position is lost: replace this node".into());
    }
    let first = verdict.holes.iter().map(|hole| hole.first).min();
    Ok(first.map(|first| {
        (
            first,
            verdict.last.map_or(first, |last| last.position.max(first)),
        )
    }))
}

fn print_loss(group: &GroupDir, verdict: &VerificationReport, first: u64, last: u64) {
    println!(
        "{}: positions {first}..={last} will be lost ({})",
        name(group.ids.group),
        entries(last - first + 1)
    );
    for hole in &verdict.holes {
        println!("  unreadable: {hole}");
    }
    println!("  {START_IS_ENOUGH}");
    match verdict.committed {
        Some(committed) if committed.position >= first => {
            println!(
                "  positions up to {} are known to be committed: clients may rely on them",
                committed.position.min(last)
            );
        }
        _ => println!("  some of them may be committed, and acknowledged to clients"),
    }
    if group.ids.group == 0 {
        println!(
            "  this is the catalogue: this node may forget created journals and membership changes"
        );
    }
}

fn accept(data: &DataDir, loss: &Loss) -> anyhow::Result<()> {
    let GroupDir { ids, dir, .. } = &loss.group;
    let what = || format!("repairing {}", dir.display());
    let options = LogOptions {
        create: false,
        read_all: true,
        ..LogOptions::default()
    };
    let explain = |error: Error| match error {
        Error::Refused { why } => anyhow::Error::from(DamageFound(format!(
            "{}: {why}; nothing was cut",
            dir.display()
        ))),
        error => anyhow::Error::from(error).context(what()),
    };
    let mut opened = journal_log::open(Arc::new(RealFs), dir, *ids, options).with_context(what)?;
    // Check before writing the record, so that a refused cut is not recorded as a loss.
    if let OpenedLog::Damaged(damaged) = &opened {
        damaged.check_accept_loss().map_err(explain)?;
    }
    // Write the record before cutting the log, so that a crash in between cannot leave a loss
    // without a record.
    record(data, loss).context("cannot write the record; nothing was cut")?;
    loop {
        match opened {
            OpenedLog::Ready { .. } => return Ok(()),
            OpenedLog::Damaged(mut damaged) => {
                damaged.accept_loss().map_err(explain)?;
                opened = damaged.reopen().with_context(what)?;
            }
        }
    }
}

fn record(data: &DataDir, loss: &Loss) -> anyhow::Result<()> {
    let when = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    let line = json!({
        "unix_seconds": when,
        "node": data.node.node_id.to_string(),
        "group": loss.group.ids.group,
        "first": loss.first,
        "last": loss.last,
        "version": env!("CARGO_PKG_VERSION"),
    });
    // This command may run as root, and the node's user could have put a link there.
    let mut file = std::fs::File::options()
        .create(true)
        .append(true)
        .custom_flags(libc::O_NOFOLLOW)
        .open(data.dir.join(RECORD))?;
    writeln!(file, "{line}")?;
    file.sync_all()?;
    Ok(std::fs::File::open(&data.dir)?.sync_all()?)
}
