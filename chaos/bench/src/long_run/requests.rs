//! Counts the requests of a run, and finds the fault during which each was open. Kubernetes'
//! requests come from the API server's audit log, and the puts come from the recorder.

use std::fmt;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use serde_json::Value;

/// The audit log gets one line for each request that has ended. Watches are left out, because they
/// are meant to last, and so are the pages that need no storage.
const POLICY: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: None, verbs: [watch]}
- {level: None, nonResourceURLs: ['*']}
- {level: Metadata}
";
const AUDIT_LOG: &str = "audit.log";
/// A request is soon after an outage if it is sent within this time. The API server's client
/// reconnects with a backoff, which can last nearly as long as the outage did.
const SOON: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct Request {
    /// Names the request and its answer.
    pub what: String,
    /// The machine whose server got the request, directly or from the API server.
    pub machine: usize,
    /// When it was open, counted from the beginning of the run.
    pub open: Range<Duration>,
    pub has_succeeded: bool,
}

impl Request {
    pub fn took(&self) -> Duration {
        self.open.end.saturating_sub(self.open.start)
    }

    pub fn has_scheduled_a_pod(&self) -> bool {
        self.what.ends_with("/binding: 201")
    }

    /// The controller that has renewed its leadership with this request, if any.
    pub fn renewing_leader(&self) -> Option<&str> {
        let lease = self
            .what
            .strip_prefix("update /apis/coordination.k8s.io/v1/")?;
        let name = lease.strip_prefix("namespaces/kube-system/leases/kube-")?;
        let is_renewed = name.ends_with(": 200");
        name.split(['?', ':']).next().filter(|_| is_renewed)
    }

    pub fn is_read(&self) -> bool {
        self.what.starts_with("get ") || self.what.starts_with("list ")
    }

    /// The answers "not found" and "conflict" count as successes, because they are correct.
    fn of_audit(line: &[u8], machine: usize, began: SystemTime) -> Option<Request> {
        let event: Value = serde_json::from_slice(line).ok()?;
        let time = |field: &str| {
            let time = humantime::parse_rfc3339(event[field].as_str()?).ok()?;
            Some(time.duration_since(began).unwrap_or_default())
        };
        let verb = event["verb"].as_str()?;
        let uri = event["requestURI"].as_str()?;
        let code = event["responseStatus"]["code"].as_u64().unwrap_or_default();
        Some(Request {
            what: format!("{verb} {uri}: {code}"),
            machine,
            open: time("requestReceivedTimestamp")?..time("stageTimestamp")?,
            has_succeeded: matches!(code, 200..300 | 404 | 409),
        })
    }
}

/// A fault on one machine, from its injection until all machines are ready again.
pub struct Outage {
    pub what: String,
    pub machine: usize,
    pub time: Range<Duration>,
}

impl Outage {
    pub fn overlaps(&self, request: &Request) -> bool {
        self.time.start < request.open.end && request.open.start < self.time.end
    }

    /// Whether the request was sent soon after this outage.
    pub fn precedes(&self, request: &Request) -> bool {
        let gap = request.open.start.checked_sub(self.time.end);
        gap.is_some_and(|gap| gap < SOON)
    }
}

/// The share of successful requests.
#[derive(Debug, Default, Clone, Copy)]
pub struct Share {
    succeeded: u64,
    all: u64,
}

impl Share {
    pub fn count(&mut self, request: &Request) {
        self.succeeded += u64::from(request.has_succeeded);
        self.all += 1;
    }

    pub fn plus(self, other: Share) -> Share {
        Share {
            succeeded: self.succeeded + other.succeeded,
            all: self.all + other.all,
        }
    }

    pub fn failed(self) -> u64 {
        self.all - self.succeeded
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = 100.0 * self.succeeded as f64 / self.all.max(1) as f64;
        write!(f, "{} of {} ({percent:.3} %)", self.succeeded, self.all)
    }
}

/// Follows the audit log while the API server writes it.
pub struct Audit {
    file: BufReader<File>,
    /// The part of the next line that is written so far.
    line: Vec<u8>,
}

impl Audit {
    /// Writes the policy, and returns the flags with which an API server logs into `dir`.
    pub fn prepare(dir: &Path) -> anyhow::Result<Vec<String>> {
        let policy = dir.join("audit.yaml");
        fs::write(&policy, POLICY)?;
        Ok(vec![
            format!("--audit-policy-file={}", policy.display()),
            format!("--audit-log-path={}", dir.join(AUDIT_LOG).display()),
            // With this many megabytes, the file is never rotated.
            "--audit-log-maxsize=1000000".into(),
        ])
    }

    pub fn open(dir: &Path) -> anyhow::Result<Audit> {
        let file = BufReader::new(File::open(dir.join(AUDIT_LOG))?);
        Ok(Audit {
            file,
            line: Vec::new(),
        })
    }

    /// The requests that have ended since the last call, without those from before `began`.
    pub fn read(&mut self, machine: usize, began: SystemTime) -> anyhow::Result<Vec<Request>> {
        let mut requests = Vec::new();
        while self.file.read_until(b'\n', &mut self.line)? > 0 && self.line.ends_with(b"\n") {
            let request = Request::of_audit(&self.line, machine, began);
            requests.push(request.context("a line of the audit log is no request")?);
            self.line.clear();
        }
        requests.retain(|request| !request.open.start.is_zero());
        Ok(requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binding(code: u16) -> Request {
        let event = serde_json::json!({
            "verb": "create", "requestURI": "/pods/a/binding", "responseStatus": {"code": code},
            "requestReceivedTimestamp": "1970-01-01T00:00:10.000000Z",
            "stageTimestamp": "1970-01-01T00:00:17.500000Z",
        });
        Request::of_audit(event.to_string().as_bytes(), 0, SystemTime::UNIX_EPOCH).unwrap()
    }

    #[test]
    fn a_conflict_succeeds_but_refusals_and_timeouts_fail() {
        let successes = [201, 409, 403, 429, 504].map(|code| binding(code).has_succeeded);
        assert_eq!(successes, [true, true, false, false, false]);
        assert!(binding(201).has_scheduled_a_pod());
        assert!(!binding(409).has_scheduled_a_pod());
    }

    #[test]
    fn a_request_belongs_to_the_faults_while_it_is_open() {
        for (start, end, overlaps) in [
            (1, 9, false),
            (1, 11, true),
            (17, 30, true),
            (18, 30, false),
        ] {
            let time = Duration::from_secs(start)..Duration::from_secs(end);
            let outage = Outage {
                what: String::new(),
                machine: 0,
                time,
            };
            assert_eq!(outage.overlaps(&binding(201)), overlaps);
        }
    }
}
