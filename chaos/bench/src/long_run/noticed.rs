//! What Kubernetes has noticed of each fault. Whatever happens until the next fault belongs to the
//! last one, such as the return of the connections. This module does no I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::faults::{Row, Target};
use super::requests::{Request, Share};

/// The manual says that all connections are local again within this time after a fault.
const AWAY_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Default, Clone, Copy)]
struct Harm {
    requests: Share,
    longest: Duration,
    failed_reads: u64,
    /// How long after the fault's beginning the last request was sent that has failed.
    last_failure: Duration,
    /// Exits of the controllers, or of another component.
    exits: u64,
    /// Watch caches that have listed again.
    lists: u64,
    /// How long the API server kept connections to another machine after the cluster had healed.
    /// Only a trial that waits for all of them measures this.
    away_for: Option<Duration>,
}

impl Harm {
    fn meets(&self, target: Target) -> bool {
        let may_fail = target.fails_writes && self.last_failure <= target.longest;
        let has_failed = self.failed_reads > 0 || self.requests.failed() > 0 && !may_fail;
        let is_late = self.longest > target.longest || self.away_for > Some(AWAY_MAX);
        !has_failed && !is_late && self.exits == 0 && self.lists == 0
    }
}

impl fmt::Display for Harm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the longest request took {:.1?}, {} failed, {} components exited, {} caches listed",
            self.longest,
            self.requests.failed(),
            self.exits,
            self.lists
        )
    }
}

struct Trial {
    row: Row,
    /// Whether the fault has hit the API server's machine.
    is_local: bool,
    time: Range<Duration>,
    harm: Harm,
}

#[derive(Default)]
pub struct Noticed {
    trials: Vec<Trial>,
    lists: u64,
}

impl Noticed {
    pub fn begin(&mut self, row: Row, is_local: bool, now: Duration) {
        self.trials.push(Trial {
            row,
            is_local,
            time: now..Duration::MAX,
            harm: Harm::default(),
        });
    }

    pub fn end(&mut self, now: Duration) -> String {
        let trial = self.trials.last_mut().expect("a fault has begun");
        trial.time.end = now;
        trial.harm.to_string()
    }

    /// A request belongs to the last fault during which it was open, also if it ends later.
    pub fn count_request(&mut self, request: &Request) {
        let was_open =
            |it: &&mut Trial| it.time.start < request.open.end && request.open.start < it.time.end;
        if let Some(Trial { harm, time, .. }) = self.trials.iter_mut().rfind(was_open) {
            harm.requests.count(request);
            harm.longest = harm.longest.max(request.took());
            harm.failed_reads += u64::from(request.is_read() && !request.has_succeeded);
            if !request.has_succeeded {
                let sent = request.open.start.saturating_sub(time.start);
                harm.last_failure = harm.last_failure.max(sent);
            }
        }
    }

    pub fn count_exits(&mut self, exits: usize) {
        self.change_last(|harm| harm.exits += exits as u64);
    }

    /// `total` is the API server's count, which begins anew if it restarts.
    pub fn count_lists(&mut self, total: u64) {
        let new = total.checked_sub(self.lists).unwrap_or(total);
        self.lists = total;
        self.change_last(|harm| harm.lists += new);
    }

    pub fn note_return(&mut self, since_healed: Duration) {
        self.change_last(|harm| harm.away_for = Some(since_healed));
    }

    fn change_last(&mut self, change: impl FnOnce(&mut Harm)) {
        if let Some(trial) = self.trials.last_mut() {
            change(&mut trial.harm);
        }
    }

    /// A Markdown table with the worst trial of each row in each column, and the shares below it.
    pub fn table(&self) -> String {
        let mut by_row: BTreeMap<Row, Vec<Harm>> = BTreeMap::new();
        for trial in &self.trials {
            by_row.entry(trial.row).or_default().push(trial.harm);
        }
        let mut lines = vec![
            "| Fault | Trials | Longest request | Failed | Failed reads | Exits | Lists | Away | Target |".to_owned(),
            "|---|---|---|---|---|---|---|---|---|".to_owned(),
        ];
        lines.extend(by_row.iter().map(|(row, harms)| table_row(*row, harms)));
        let promised = self.totals(|it| it.row.target().is_some());
        let local = self.totals(|it| it.row.target().is_some() && it.is_local);
        let others = self.totals(|it| it.row.target().is_none());
        lines.push(format!("\n- faults with a target: {promised}"));
        lines.push(format!("- those on the API server's machine: {local}"));
        lines.push(format!("- other faults: {others}"));
        lines.join("\n")
    }

    fn totals(&self, is_meant: fn(&&Trial) -> bool) -> String {
        let harms = Vec::from_iter(self.trials.iter().filter(is_meant).map(|it| it.harm));
        let shares = harms.iter().map(|harm| harm.requests);
        let requests = shares.fold(Share::default(), Share::plus);
        let exits: u64 = harms.iter().map(|harm| harm.exits).sum();
        let count = harms.len();
        format!("{count}, with {requests} successful requests, and {exits} exits")
    }
}

fn table_row(row: Row, harms: &[Harm]) -> String {
    let most = |of: fn(&Harm) -> u64| harms.iter().map(of).max().unwrap_or_default();
    let verdict = match row.target() {
        None => "none",
        Some(target) if harms.iter().all(|harm| harm.meets(target)) => "met",
        Some(_) => "MISSED",
    };
    let away_for = harms.iter().filter_map(|harm| harm.away_for).max();
    let away_for = away_for.map_or("not measured".into(), |it| format!("{} s", it.as_secs()));
    format!(
        "| {row:?} | {} | {:.2} s | {} | {} | {} | {} | {away_for} | {verdict} |",
        harms.len(),
        most(|harm| harm.longest.as_millis() as u64) as f64 / 1e3,
        most(|harm| harm.requests.failed()),
        most(|harm| harm.failed_reads),
        most(|harm| harm.exits),
        most(|harm| harm.lists),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(what: &str, open: Range<u64>) -> Request {
        Request {
            what: what.into(),
            machine: 0,
            open: Duration::from_millis(open.start)..Duration::from_millis(open.end),
            has_succeeded: false,
        }
    }

    #[test]
    fn a_failed_write_misses_only_a_target_that_allows_none() {
        for (row, what, verdict) in [
            (Row::ContainerKilled, "create /a", "| met |"),
            (Row::ContainerKilled, "list /a", "| MISSED |"),
            (Row::PodUpgrade, "create /a", "| MISSED |"),
        ] {
            let mut noticed = Noticed::default();
            noticed.begin(row, true, Duration::ZERO);
            noticed.count_request(&failed(what, 10..20));
            assert!(noticed.table().contains(verdict), "{row:?}, {what}");
        }
    }

    #[test]
    fn a_write_that_fails_after_the_failover_misses_the_target() {
        let mut noticed = Noticed::default();
        noticed.begin(Row::ContainerKilled, true, Duration::ZERO);
        noticed.count_request(&failed("create /a", 3000..3010));
        assert!(noticed.table().contains("| MISSED |"));
    }

    #[test]
    fn a_request_that_ends_late_belongs_to_its_fault() {
        let mut noticed = Noticed::default();
        noticed.begin(Row::AdapterFrozen, true, Duration::ZERO);
        noticed.end(Duration::from_secs(1));
        noticed.count_request(&failed("create /late", 900..5900));
        noticed.count_request(&failed("create /between", 2000..9000));
        let table = noticed.table();
        assert!(table.contains("| 1 | 5.00 s | 1 |"), "{table}");
    }
}
