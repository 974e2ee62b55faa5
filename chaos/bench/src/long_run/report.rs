//! The results of a run. They are written as they come, so they survive any failure:
//!
//! - `progress.log` has the faults, the exits, the checks, and the shares after each fault;
//! - `slow.tsv` and `failed.tsv` have every such request, with the fault at its time;
//! - `samples.tsv` and `curves.svg` have the resources;
//! - `summary.txt` has the totals, what Kubernetes has noticed of each fault, and the verdicts.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::process::ExitStatus;
use std::time::{Duration, SystemTime};

use local_cluster::{Deployment, Recorder, procfs};
use tokio::time::Instant;

use super::faults::{PlannedFault, SPARED};
use super::noticed::Noticed;
use super::requests::{Audit, Outage, Request, Share};
use super::resources::{Curves, Resource, Role, Sample, Trend, trends};
use super::{Plan, SAMPLE_EVERY, chart};

/// A request that takes longer than this is listed.
const SLOW: Duration = Duration::from_secs(5);

pub struct Report<'a> {
    plan: &'a Plan,
    pub began: Instant,
    /// The same moment on the clock of the logs.
    began_at: SystemTime,
    audit: Audit,
    counted_puts: usize,
    kubernetes: Share,
    puts: Share,
    /// The puts whose own machine had no fault.
    puts_elsewhere: Share,
    pub scheduled_pods: u64,
    /// How often each controller has renewed its leadership.
    pub renewals: BTreeMap<String, u64>,
    pub noticed: Noticed,
    outages: Vec<Outage>,
    /// The times that the slow requests took, by their cause.
    slow: BTreeMap<String, Vec<Duration>>,
    exits: BTreeMap<String, u64>,
    pub has_unexplained_exit: bool,
    curves: Curves,
}

impl<'a> Report<'a> {
    pub fn begin(plan: &'a Plan) -> anyhow::Result<Report<'a>> {
        let report = Report {
            plan,
            began: Instant::now(),
            began_at: SystemTime::now(),
            audit: Audit::open(&plan.logs())?,
            counted_puts: 0,
            kubernetes: Share::default(),
            puts: Share::default(),
            puts_elsewhere: Share::default(),
            scheduled_pods: 0,
            renewals: BTreeMap::new(),
            noticed: Noticed::default(),
            outages: Vec::new(),
            slow: BTreeMap::new(),
            exits: BTreeMap::new(),
            has_unexplained_exit: false,
            curves: Curves::new(),
        };
        for file in ["slow.tsv", "failed.tsv"] {
            report.append(file, "Sent\tSeconds\tRequest\tFault")?;
        }
        let titles = Resource::ALL.map(Resource::title).join("\t");
        report.append(
            "samples.tsv",
            &format!("Second\tServer\t{titles}\tProcesses"),
        )?;
        Ok(report)
    }

    fn append(&self, file: &str, line: &str) -> io::Result<()> {
        let path = self.plan.dir.join(file);
        let mut file = File::options().create(true).append(true).open(path)?;
        writeln!(file, "{line}")
    }

    pub fn progress(&self, text: &str) -> io::Result<()> {
        let now = humantime::format_rfc3339_millis(SystemTime::now());
        let line = format!("{now} {:5} s  {text}", self.began.elapsed().as_secs());
        eprintln!("{line}");
        self.append("progress.log", &line)
    }

    pub fn begin_fault(&mut self, fault: &PlannedFault) {
        let is_local = fault.machines.contains(&SPARED);
        self.noticed
            .begin(fault.row, is_local, self.began.elapsed());
    }

    /// Returns a sentence about what Kubernetes has noticed.
    pub fn end_fault(&mut self) -> String {
        self.noticed.end(self.began.elapsed())
    }

    /// When all machines were ready again after the last outage.
    pub fn last_healed(&self) -> Instant {
        let end = self.outages.last().map(|outage| outage.time.end);
        self.began + end.unwrap_or_default()
    }

    pub fn begin_outage(&mut self, what: String, machine: usize) {
        let time = self.began.elapsed()..Duration::MAX;
        self.outages.push(Outage {
            what,
            machine,
            time,
        });
    }

    pub fn end_outage(&mut self) {
        if let Some(outage) = self.outages.last_mut() {
            outage.time.end = self.began.elapsed();
        }
    }

    pub fn count_exits(&mut self, exits: Vec<(String, ExitStatus)>) -> io::Result<()> {
        for (name, status) in exits {
            self.progress(&format!("{name} has exited ({status}), and is restarted"))?;
            *self.exits.entry(name).or_default() += 1;
        }
        Ok(())
    }

    /// Call it when a server's process has exited. Only a fault of its own machine explains that.
    pub fn judge_exit(&mut self, machine: usize) {
        // The exit of a child shows only in the next sample, which may itself be late.
        let earliest = self.began.elapsed().saturating_sub(2 * SAMPLE_EVERY);
        let explains = |it: &Outage| it.machine == machine && it.time.end >= earliest;
        self.has_unexplained_exit |= !self.outages.iter().any(explains);
    }

    pub fn add_sample(&mut self, role: Role, machine: usize, sample: Sample) -> io::Result<()> {
        let second = sample.at.as_secs();
        let values = sample.values.map(|value| value.to_string()).join("\t");
        let line = format!("{second}\t{role:?} {machine}\t{values}\t{:?}", sample.pids);
        let samples = self.curves.entry((role, machine)).or_default();
        let has_lost_a_child = samples
            .last()
            .is_some_and(|last| sample.lacks_a_child_of(last));
        samples.push(sample);
        if has_lost_a_child {
            self.judge_exit(machine);
            let name = format!("a child of {role:?} {machine}");
            self.progress(&format!("{name} has exited"))?;
            *self.exits.entry(name).or_default() += 1;
        }
        self.append("samples.tsv", &line)
    }

    /// Counts the requests that have ended since the last call.
    pub fn count_requests(
        &mut self,
        recorder: &Recorder,
        servers: &Deployment,
    ) -> anyhow::Result<()> {
        for request in self.audit.read(SPARED, self.began_at)? {
            self.kubernetes.count(&request);
            self.scheduled_pods += u64::from(request.has_scheduled_a_pod());
            if let Some(controller) = request.renewing_leader() {
                *self.renewals.entry(controller.into()).or_default() += 1;
            }
            self.noticed.count_request(&request);
            self.list(&request)?;
        }
        for put in recorder.ended_puts(self.counted_puts) {
            let machine = servers.iter().position(|it| it.name() == put.server);
            let machine = machine.expect("the recorder writes through these servers");
            let answer = if put.is_acknowledged { "ok" } else { "failed" };
            let request = Request {
                what: format!("put through machine {machine}: {answer}"),
                machine,
                open: put.sent - self.began..put.ended - self.began,
                has_succeeded: put.is_acknowledged,
            };
            self.counted_puts += 1;
            self.puts.count(&request);
            if self.own_outage(&request).is_none() {
                self.puts_elsewhere.count(&request);
            }
            self.list(&request)?;
        }
        Ok(())
    }

    fn own_outage(&self, request: &Request) -> Option<&Outage> {
        let mut outages = self.outages.iter();
        outages.find(|it| it.machine == request.machine && it.overlaps(request))
    }

    fn cause(&self, request: &Request) -> String {
        if let Some(outage) = self.own_outage(request) {
            format!("{} (the request's own machine)", outage.what)
        } else if let Some(outage) = self.outages.iter().find(|it| it.overlaps(request)) {
            format!("{} (another machine)", outage.what)
        } else if let Some(outage) = self.outages.iter().rfind(|it| it.precedes(request)) {
            format!("{} (soon after its end)", outage.what)
        } else {
            "no fault".to_owned()
        }
    }

    /// Lists the request if it was slow or has failed.
    fn list(&mut self, request: &Request) -> io::Result<()> {
        let took = request.took();
        if request.has_succeeded && took <= SLOW {
            return Ok(());
        }
        let cause = self.cause(request);
        let sent = humantime::format_rfc3339_millis(self.began_at + request.open.start);
        let line = format!(
            "{sent}\t{:.3}\t{}\t{cause}",
            took.as_secs_f64(),
            request.what
        );
        if !request.has_succeeded {
            self.append("failed.tsv", &line)?;
        }
        if took > SLOW {
            self.append("slow.tsv", &line)?;
            self.slow.entry(cause).or_default().push(took);
        }
        Ok(())
    }

    pub fn totals(&self) -> [String; 5] {
        let slow = self.slow.values().flatten().count();
        [
            format!("successful requests to the API server: {}", self.kubernetes),
            format!("acknowledged puts: {}", self.puts),
            format!(
                "those through machines without a fault: {}",
                self.puts_elsewhere
            ),
            format!("requests over {} s: {slow}", SLOW.as_secs()),
            format!("scheduled pods: {}", self.scheduled_pods),
        ]
    }

    pub fn trends(&self) -> Vec<Trend> {
        trends(&self.curves, self.began.elapsed())
    }

    /// Replaces the summary and the curves. `outcome` is a sentence.
    pub fn write(&self, outcome: &str) -> io::Result<()> {
        let length = self.began.elapsed();
        let minutes = length.as_secs() / 60;
        let Plan { site, dir, .. } = self.plan;
        let mut lines = vec![
            format!("# Long run: {}\n\n{outcome}\n", site.name()),
            format!(
                "- {minutes} minutes with {}, on {}",
                self.plan.faults,
                procfs::machine()
            ),
        ];
        lines.extend(self.totals().map(|total| format!("- {total}")));
        for (name, count) in &self.exits {
            lines.push(format!("- exits of {name}: {count}"));
        }
        lines.push(format!("\n{}", self.noticed.table()));
        lines.push("\n| Fault | Slow requests | Longest |\n|---|---|---|".into());
        for (cause, times) in &self.slow {
            let longest = times.iter().max().copied().unwrap_or_default();
            lines.push(format!("| {cause} | {} | {longest:.1?} |", times.len()));
        }
        lines.push(
            "\n| Resource | Server | Third quarter | Last quarter | Limit | Verdict |".into(),
        );
        lines.push("|---|---|---|---|---|---|".into());
        for trend in self.trends() {
            lines.push(format!(
                "| {} | {:?} {} | {} | {} | {} | {} |",
                trend.resource.title(),
                trend.role,
                trend.machine,
                trend.earlier,
                trend.later,
                trend.limit,
                trend.verdict.text()
            ));
        }
        fs::write(dir.join("summary.txt"), lines.join("\n") + "\n")?;
        fs::write(dir.join("curves.svg"), chart::draw(&self.curves, length))
    }
}
