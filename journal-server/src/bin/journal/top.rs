//! `journal top`: the cluster, live.

use std::collections::{BTreeMap, VecDeque};
use std::io::Write;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::connect::Connection;
use crate::exit::Usage;
use crate::format::{Table, bytes, count, millis};
use crate::status::{lag, summary};
use crate::term::{Screen, sparkline};
use journal_server::view::View;

#[derive(clap::Args)]
#[command(after_help = "\
q or Ctrl-C quits. Charts show the last 30 updates, each scaled to its own highest value.

Examples:
  journal top
  journal top --once          # for a terminal that does not support drawing")]
pub struct Args {
    /// Seconds between updates
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0)]
    every: f64,
    /// Take two samples, print the result and exit
    #[arg(long)]
    once: bool,
}

/// Number of values that are kept for a chart, one per update.
const HISTORY: usize = 60;
const CHART_WIDTH: usize = 30;

pub async fn run(connection: &Connection, args: Args) -> anyhow::Result<()> {
    let every = Duration::try_from_secs_f64(args.every.max(0.1))
        .map_err(|_| Usage(format!("--every {}: not a valid number of seconds", args.every)))?;
    let admin = connection.admin()?;
    let mut history = History::default();
    if args.once {
        history.record(&View::take(&admin).await?, Instant::now());
        tokio::time::sleep(every).await;
        let view = View::take(&admin).await?;
        history.record(&view, Instant::now());
        let mut out = std::io::stdout().lock();
        for line in picture(&view, &history) {
            writeln!(out, "{line}")?;
        }
        return Ok(());
    }

    // Send the first request before switching to the full-screen display, so that an error stays readable on the normal
    // screen.
    let mut view = View::take(&admin).await?;
    history.record(&view, Instant::now());
    let screen = Screen::open().map_err(|error| Usage(format!("{error}: use --once, or `journal status`")))?;
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut error = None;
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    let mut key = std::pin::pin!(screen.key());
    loop {
        let mut lines = picture(&view, &history);
        if let Some(why) = &error {
            lines.insert(0, format!("no answer: {why}; the last known state follows"));
        }
        screen.draw(&lines)?;
        tokio::select! {
            biased;
            _ = &mut interrupt => return Ok(()),
            pressed = &mut key => {
                if matches!(pressed, b'q' | b'Q' | 0x1b) {
                    return Ok(());
                }
                key.set(screen.key());
            }
            _ = ticks.tick() => match View::take(&admin).await {
                Ok(latest) => {
                    history.record(&latest, Instant::now());
                    (view, error) = (latest, None);
                }
                Err(why) => error = Some(why.to_string()),
            },
        }
    }
}

/// Values from earlier updates.
#[derive(Default)]
struct History {
    recorded_at: Option<Instant>,
    tails: BTreeMap<u64, u64>,
    /// Positions per second, by journal.
    rates: BTreeMap<u64, VecDeque<f64>>,
    /// 99th percentile of syncs in microseconds, by node.
    syncs: BTreeMap<String, VecDeque<f64>>,
}

impl History {
    fn record(&mut self, view: &View, now: Instant) {
        let elapsed = self.recorded_at.replace(now).map(|before| (now - before).as_secs_f64());
        for journal in &view.journals {
            let before = self.tails.insert(journal.id, journal.tail);
            if let (Some(before), Some(elapsed)) = (before, elapsed) {
                let rate = journal.tail.saturating_sub(before) as f64 / elapsed.max(0.001);
                push(self.rates.entry(journal.id).or_default(), rate);
            }
        }
        for node in &view.nodes {
            let sync = node.disk.as_ref().map_or(0.0, |disk| disk.sync_p99_us as f64);
            push(self.syncs.entry(node.name.clone()).or_default(), sync);
        }
        self.tails.retain(|id, _| view.journals.iter().any(|journal| journal.id == *id));
        self.rates.retain(|id, _| view.journals.iter().any(|journal| journal.id == *id));
        self.syncs.retain(|name, _| view.nodes.iter().any(|node| node.name == *name));
    }
}

fn push(values: &mut VecDeque<f64>, value: f64) {
    if values.len() == HISTORY {
        values.pop_front();
    }
    values.push_back(value);
}

fn chart(values: Option<&VecDeque<f64>>) -> String {
    let values: Vec<f64> = values.into_iter().flatten().copied().collect();
    sparkline(&values, CHART_WIDTH)
}

fn picture(view: &View, history: &History) -> Vec<String> {
    let mut lines = vec![summary(view), String::new()];
    let mut nodes = Table::new(&[
        "NODE",
        "STATE",
        ">LEADS",
        ">JOURNALS",
        ">FREE",
        "SPACE",
        ">SYNC p50",
        ">p99 ms",
        "p99, RECENTLY",
    ]);
    for node in &view.nodes {
        let state = match (node.answers, node.ready) {
            (false, _) => "unreachable",
            (true, false) => "not ready",
            (true, true) => "ready",
        };
        let disk = node.disk.clone().unwrap_or_default();
        nodes.row(vec![
            node.name.clone(),
            state.into(),
            node.leads.to_string(),
            bytes(disk.journal_bytes),
            bytes(disk.free_bytes),
            disk.space_level.clone(),
            millis(disk.sync_p50_us),
            millis(disk.sync_p99_us),
            chart(history.syncs.get(&node.name)),
        ]);
    }
    lines.extend(nodes.lines());
    lines.push(String::new());
    let mut journals = Table::new(&["JOURNAL", "LEADER", ">TERM", ">TAIL", ">LAG", ">DISK", ">PER SECOND", "RECENTLY"]);
    for journal in &view.journals {
        let rate = history.rates.get(&journal.id).and_then(|rates| rates.back()).copied().unwrap_or(0.0);
        journals.row(vec![
            journal.name.clone(),
            journal.leader.clone().unwrap_or_else(|| "none".into()),
            journal.term.to_string(),
            count(journal.tail),
            lag(journal),
            bytes(journal.disk_bytes),
            count(rate.round() as u64),
            chart(history.rates.get(&journal.id)),
        ]);
    }
    lines.extend(journals.lines());
    if let Some(change) = &view.change {
        lines.extend([String::new(), format!("in progress: {change}")]);
    }
    if !view.problems.is_empty() {
        lines.push(String::new());
        lines.extend(view.problems.iter().map(|problem| format!("! {problem}")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use journal_server::view::Journal;

    #[test]
    fn a_rate_is_positions_per_second() {
        let mut history = History::default();
        let journal = |tail| View { journals: vec![Journal { id: 7, tail, ..Journal::default() }], ..View::default() };
        let now = Instant::now();
        history.record(&journal(1_000), now);
        history.record(&journal(5_000), now + Duration::from_secs(2));
        assert_eq!(history.rates[&7], [2_000.0]);
        // Deleted journals are removed from the history.
        history.record(&View::default(), now + Duration::from_secs(3));
        assert!(history.rates.is_empty());
    }
}
