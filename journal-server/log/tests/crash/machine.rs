//! A log on a disk with fault injection, driven step by step by one thread: random requests, steps
//! of the writer and the keeper, and all the ways in which a process can end.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use journal_log::disk::Fs;
use journal_log::disk::fault::FaultDisk;
use journal_log::{
    self, DoneCallback, EntryKind, Error, Log, LogEntry, LogId, LogOptions, LogRecoveryReport,
    LogWriter, OpenedLog, OwnerIds, ReplicatedStateRecord, SegmentKeeper, Vote, WriteBatch,
    WriterStep,
};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use super::model::{Oracle, Request, body, check, read_state, stamp};

pub const DIR: &str = "/disk/journal";
pub const IDS: OwnerIds = OwnerIds {
    cluster: 7,
    node: 3,
    group: 11,
};

/// Wraps the file system that the process sees: unchanged, or with a planted bug.
pub type FsWrapper = fn(Arc<dyn Fs>) -> Arc<dyn Fs>;

/// The log of one node, through any number of restarts.
pub struct Machine {
    pub disk: FaultDisk,
    pub oracle: Oracle,
    pub options: LogOptions,
    pub wrap_fs: FsWrapper,
    /// Makes the entries of this machine differ from those of others.
    pub salt: u64,
    running: Option<Running>,
}

pub struct Running {
    pub log: Log,
    /// `None` once the writer and the keeper run on threads.
    engine: Option<(LogWriter, SegmentKeeper)>,
    answers: Arc<Mutex<Answers>>,
    term: u64,
    pub committed: Option<LogId>,
    applied: Option<LogId>,
}

#[derive(Default)]
struct Answers {
    /// The number of the newest request that was answered as durable.
    durable: usize,
    unanswered: BTreeSet<usize>,
    /// A request was answered with an error.
    failed: bool,
    /// A request that was reported as durable after another request had failed, which is a bug. Not
    /// recorded while the log runs on threads, because there one thread may still be delivering a
    /// success when another reports a failure.
    late: Option<usize>,
    on_threads: bool,
}

/// Why a log did not open.
#[derive(Debug)]
pub enum OpenError {
    /// The machine stopped during the opening.
    Stopped,
    /// The log refused to open, with this reason.
    Refused(String),
    /// The test has found a bug.
    Bug(String),
}

/// Repairs a log in use with entries from its peers. Runs the writer first, because only a sealed
/// segment can be repaired. If a hole lies in the current segment, the writer has to seal that
/// segment.
pub fn patch(log: &Log, writer: &mut LogWriter, entries: &[LogEntry]) -> Result<(), Error> {
    while let WriterStep::Write(batch) = writer.next_batch() {
        let result = writer.perform(&batch);
        writer.report_synced_or_failed(batch, result);
    }
    log.patch_blocking(entries)
}

/// Generates an entry from its id and the machine's salt. The result is deterministic, so an id
/// that is appended again after a truncation gets the same entry.
pub fn entry(salt: u64, id: LogId) -> LogEntry {
    let mut rng = SmallRng::seed_from_u64(salt ^ id.term << 32 ^ id.position);
    let kinds = [
        EntryKind::Blank,
        EntryKind::Entry,
        EntryKind::Urgent,
        EntryKind::Control,
        EntryKind::Membership,
    ];
    let kind = kinds[rng.random_range(0..kinds.len())];
    let long = [40, 300, 300, 300, 6000][rng.random_range(0..5)];
    LogEntry::new(id, kind, body(rng.random_range(0..long), rng.next_u64()))
        .stamped(stamp(rng.next_u64() >> 30))
}

pub fn options(rng: &mut SmallRng) -> LogOptions {
    let blocks = rng.random_range(4..=10);
    LogOptions {
        segment_bytes: 4096 * blocks,
        // Some logs are flooded after a few batches, some much later, and some never.
        preallocate_batch_bytes: [300, 1500, u64::MAX][blocks as usize % 3],
        ring_bytes: rng.random_range(0..4000),
        batch_bytes: rng.random_range(500..20_000),
        batch_entries: rng.random_range(4..100),
        frame_bytes: rng.random_range(200..8000),
        index_step_bytes: rng.random_range(200..4000),
        ..LogOptions::default()
    }
}

impl Machine {
    pub fn new(rng: &mut SmallRng, wrap_fs: FsWrapper) -> Machine {
        Machine {
            disk: FaultDisk::new(rng.next_u64()),
            oracle: Oracle::default(),
            options: options(rng),
            wrap_fs,
            salt: rng.next_u64(),
            running: None,
        }
    }

    /// Starts a process on the disk, and checks what its log holds.
    pub fn open(&mut self) -> Result<LogRecoveryReport, OpenError> {
        let fs = (self.wrap_fs)(self.disk.mount());
        match journal_log::open(fs, Path::new(DIR), IDS, self.options.clone()) {
            Ok(OpenedLog::Ready {
                log,
                writer,
                keeper,
                report,
            }) => {
                // The check reads the log. Ignore its result if an injected stop has hit the disk
                // by now, because all reads fail after such a stop.
                let checked = self.oracle.check_recovered(&log);
                if self.disk.is_stopped() {
                    return Err(OpenError::Stopped);
                }
                checked.map_err(OpenError::Bug)?;
                let state = &self.oracle.requested;
                let term = state.last().map_or(1, |id| id.term);
                let committed = log.recovered_commit();
                let applied = log.recovered_applied();
                let floor = state.purged;
                self.running = Some(Running {
                    term: term.max(state.vote.map_or(0, |vote| vote.term)),
                    committed: committed.max(floor),
                    applied: applied.max(floor),
                    log,
                    engine: Some((writer, keeper)),
                    answers: Arc::default(),
                });
                Ok(report)
            }
            Ok(OpenedLog::Damaged(damaged)) => Err(OpenError::Bug(format!(
                "damage is reported where there is none: {:?}",
                damaged.holes()
            ))),
            Err(_) if self.disk.is_stopped() => Err(OpenError::Stopped),
            Err(error) => Err(OpenError::Refused(error.to_string())),
        }
    }

    /// A copy of the disk and the oracle, without a running process.
    pub fn fork(&self) -> Machine {
        Machine {
            disk: self.disk.fork(),
            oracle: self.oracle.clone(),
            options: self.options.clone(),
            wrap_fs: self.wrap_fs,
            salt: self.salt,
            running: None,
        }
    }

    pub fn running(&mut self) -> &mut Running {
        self.running.as_mut().expect("the log is open")
    }

    pub fn runs(&self) -> bool {
        self.running.is_some()
    }

    pub fn is_failed(&mut self) -> bool {
        self.running().log.failed().is_some()
    }

    /// Does one random step.
    pub fn step(&mut self, rng: &mut SmallRng) -> Result<(), String> {
        match rng.random_range(0..100) {
            0..60 => self.random_request(rng),
            60..90 => self.step_writer(rng)?,
            90..95 => self.step_keeper(),
            _ => self.read_somewhere(rng)?,
        }
        self.note_answers()
    }

    /// Makes one random request.
    pub fn random_request(&mut self, rng: &mut SmallRng) {
        let requested = &self.oracle.requested;
        let last = requested.last();
        let purged = requested.purged;
        let Running {
            committed,
            applied,
            term,
            ..
        } = *self.running();
        let request = match rng.random_range(0..100) {
            0..50 => self.some_entries(rng),
            50..60 => {
                let running = self.running();
                running.term += rng.random_range(0..2);
                let vote = running.log.vote();
                let next = Vote {
                    term: running.term,
                    node: rng.random_range(1..4),
                    committed: rng.random_bool(0.5),
                };
                match vote {
                    Some(old) if old.term >= next.term && old.committed => return,
                    Some(old) if old.term >= next.term => Request::Vote(Vote {
                        committed: true,
                        ..old
                    }),
                    _ => Request::Vote(next),
                }
            }
            60..66 => {
                // Never truncate committed entries.
                let low = committed.map_or(0, |id| id.position + 1);
                let Some(last) = last.filter(|last| last.position >= low) else {
                    return;
                };
                let keep = rng.random_range(low..=last.position);
                let kept = keep
                    .checked_sub(1)
                    .and_then(|position| self.id_at(position));
                if purged.is_some() && kept.is_none() {
                    return;
                }
                Request::Truncate(kept)
            }
            66..72 => {
                if let Some(upto) = self.between(rng, purged, applied) {
                    Request::Purge(upto)
                } else if rng.random_bool(0.05) {
                    Request::Purge(LogId::new(
                        term,
                        self.oracle.requested.next() + rng.random_range(0..5),
                    ))
                } else {
                    return;
                }
            }
            72..78 => {
                let below = self
                    .oracle
                    .requested
                    .versions
                    .last()
                    .map(|version| version.at);
                let Some(at) = self.between(rng, below.max(purged), committed) else {
                    return;
                };
                Request::SaveVersion(self.some_version(rng, at))
            }
            78..82 => {
                let kept = self.between(rng, purged, last);
                let at = match kept {
                    Some(at) if rng.random_bool(0.5) => at,
                    Some(at) if committed.is_none_or(|id| at.position > id.position) => {
                        LogId::new(term + 1, at.position)
                    }
                    _ => LogId::new(term, self.oracle.requested.next() + rng.random_range(0..9)),
                };
                Request::Install(self.some_version(rng, at), rng.next_u64())
            }
            82..91 => {
                if let Some(id) = self.between(rng, committed, last) {
                    self.oracle.hint_commit(id);
                    let running = self.running();
                    running.committed = Some(id);
                    running.log.commit_hint(id);
                }
                return;
            }
            91..98 => {
                if let Some(id) = self.between(rng, applied, committed) {
                    self.oracle.hint_applied(id);
                    let running = self.running();
                    running.applied = Some(id);
                    running.log.applied_hint(id);
                }
                return;
            }
            _ => Request::Barrier,
        };
        self.submit(request);
    }

    /// Makes the given request.
    pub fn submit(&mut self, request: Request) {
        let number = self.oracle.submit(request.clone());
        let running = self.running();
        let done = running.done(number, &request);
        match request {
            Request::Append(entries) => {
                running.term = running
                    .term
                    .max(entries.last().map_or(0, |entry| entry.id.term));
                running.log.append(entries, done);
            }
            Request::Vote(vote) => running.log.save_vote(vote, done),
            Request::Truncate(last) => running.log.truncate_after(last),
            Request::Purge(upto) => {
                running.note_applied(upto);
                running.log.purge(upto);
            }
            Request::SaveVersion(version) => running.log.save_version(version),
            Request::Install(version, chain) => {
                running.note_applied(version.at);
                running.log.install_snapshot(version, chain, done);
            }
            Request::Barrier => running.log.after_durable(done),
        }
    }

    /// Lets the writer take, perform and report one batch, with random other events between those
    /// three calls.
    pub fn step_writer(&mut self, rng: &mut SmallRng) -> Result<(), String> {
        let batch = match self.running().writer().next_batch() {
            WriterStep::Write(batch) => Some(batch),
            WriterStep::Idle if rng.random_bool(0.5) => self.running().writer().prove_last_sync(),
            WriterStep::Idle | WriterStep::Closed => None,
        };
        let Some(batch) = batch else { return Ok(()) };
        if rng.random_bool(0.1) {
            self.step_keeper();
        }
        let result = self.running().writer().perform(&batch);
        while rng.random_bool(0.2) {
            self.random_request(rng);
        }
        if rng.random_bool(0.1) {
            self.read_somewhere(rng)?;
        }
        let failed = result.is_err();
        self.running()
            .writer()
            .report_synced_or_failed(batch, result);
        self.note_answers()?;
        if failed {
            self.check_all_answered()?;
        }
        Ok(())
    }

    /// Runs the writer until nothing is left to write.
    pub fn write_queued(&mut self) -> Result<(), String> {
        while let WriterStep::Write(batch) = self.running().writer().next_batch() {
            self.perform(batch)?;
        }
        if self.is_failed() {
            self.check_all_answered()
        } else {
            Ok(())
        }
    }

    /// Writes the idle mark if it is due. The mark proves that all earlier frames are synced.
    pub fn mark(&mut self) -> Result<(), String> {
        self.write_queued()?;
        self.running()
            .writer()
            .prove_last_sync()
            .map_or(Ok(()), |batch| self.perform(batch))
    }

    fn perform(&mut self, batch: WriteBatch) -> Result<(), String> {
        let writer = self.running().writer();
        let result = writer.perform(&batch);
        writer.report_synced_or_failed(batch, result);
        self.note_answers()
    }

    /// Closes the log as in a clean stop. Without an error, every request is durable afterwards.
    pub fn close(&mut self) -> Result<(), String> {
        self.running().log.close();
        self.write_queued()?;
        if !self.is_failed() {
            let all = self.oracle.request_count();
            self.oracle.answer(all);
        }
        Ok(())
    }

    pub fn step_keeper(&mut self) {
        // Ignore the error: on a full disk the keeper retries, and any other error stops the log.
        let (_, keeper) = self
            .running()
            .engine
            .as_mut()
            .expect("`spawn` was not called");
        let _ = keeper.step();
    }

    /// Kills the process.
    pub fn kill(&mut self) {
        self.running = None;
        self.disk.kill();
    }

    /// Cuts the power.
    pub fn crash(&mut self, rng: &mut SmallRng) {
        self.running = None;
        self.disk.crash(rng);
    }

    pub fn some_entries(&mut self, rng: &mut SmallRng) -> Request {
        let count = [1, 1, 2, 3, 8][rng.random_range(0..5)];
        let next = self.oracle.requested.next();
        let least = self.oracle.requested.last().map_or(1, |id| id.term);
        let running = self.running();
        // A leader may also replicate entries of much older terms.
        let mut term = if rng.random_bool(0.2) {
            least
        } else {
            running.term.max(least)
        };
        let mut entries = Vec::new();
        for position in next..next + count {
            term += u64::from(rng.random_bool(0.05));
            entries.push(entry(self.salt, LogId::new(term, position)));
        }
        Request::Append(entries)
    }

    fn some_version(&self, rng: &mut SmallRng, at: LogId) -> ReplicatedStateRecord {
        ReplicatedStateRecord {
            at,
            bytes: body(rng.random_range(0..600), rng.next_u64()),
        }
    }

    fn id_at(&self, position: u64) -> Option<LogId> {
        let requested = &self.oracle.requested;
        let mark = requested.purged.filter(|mark| mark.position == position);
        mark.or(requested.entry_at(position).map(|entry| entry.id))
    }

    /// A random id of the log above `low` and at most `high`.
    fn between(
        &self,
        rng: &mut SmallRng,
        low: Option<LogId>,
        high: Option<LogId>,
    ) -> Option<LogId> {
        let low = low
            .map_or(0, |id| id.position + 1)
            .max(self.oracle.requested.first());
        let high = high?.position.min(self.oracle.requested.last()?.position);
        (low <= high).then(|| self.id_at(rng.random_range(low..=high)))?
    }

    /// Requires that a reader sees all requested entries, durable or not.
    pub fn read_somewhere(&mut self, rng: &mut SmallRng) -> Result<(), String> {
        let requested = &self.oracle.requested;
        let log = &self.running.as_ref().expect("the log is open").log;
        if log.failed().is_some() || self.disk.is_stopped() || requested.entries.is_empty() {
            return Ok(());
        }
        let from = rng.random_range(requested.first()..requested.next());
        let to = rng.random_range(from..=requested.next() + 2);
        let max_bytes = rng.random_range(0..4000);
        let read = log
            .read_blocking(from, to, max_bytes)
            .map_err(|error| format!("reading {from}..{to} of {requested:?}: {error}"))?;
        let wanted: Vec<&LogEntry> = (from..to).map_while(|at| requested.entry_at(at)).collect();
        check(
            read.len() <= wanted.len() && read.iter().zip(&wanted).all(|(a, b)| a == *b),
            || format!("read {from}..{to} as {read:?} instead of {wanted:?}"),
        )?;
        check(!read.is_empty() || wanted.is_empty(), || {
            format!("read nothing at {from}..{to}")
        })?;
        let weight: usize = read.iter().map(LogEntry::weight).sum();
        check(read.len() < 2 || weight <= max_bytes, || {
            "read too much".into()
        })
    }

    /// Requires that the log in use holds exactly what was requested.
    pub fn read_all(&mut self) -> Result<(), String> {
        let found = read_state(&self.running().log)?;
        let requested = &self.oracle.requested;
        check(found == *requested, || {
            format!("the log is {found:?} instead of {requested:?}")
        })
    }

    pub fn note_answers(&mut self) -> Result<(), String> {
        let running = self.running.as_ref().expect("the log is open");
        let answers = running.answers.lock();
        self.oracle.answer(answers.durable);
        check(answers.late.is_none(), || {
            format!(
                "request {:?} was reported as durable after a failure",
                answers.late
            )
        })
    }

    /// Requires that after a failure every request was answered.
    pub fn check_all_answered(&mut self) -> Result<(), String> {
        let running = self.running.as_ref().expect("the log is open");
        check(running.log.failed().is_some(), || {
            "a failed write did not fail the log".into()
        })?;
        let answers = running.answers.lock();
        let waiting: Vec<usize> = answers
            .unanswered
            .iter()
            .copied()
            .filter(|number| *number > answers.durable)
            .collect();
        check(waiting.is_empty(), || {
            format!("requests {waiting:?} were never answered after a failure")
        })
    }
}

impl Running {
    pub fn writer(&mut self) -> &mut LogWriter {
        let (writer, _) = self.engine.as_mut().expect("`spawn` was not called");
        writer
    }

    /// Runs the writer and the keeper on their own threads, as a node does. The threads exit once
    /// the log is closed.
    pub fn spawn(&mut self) -> [JoinHandle<()>; 2] {
        self.answers.lock().on_threads = true;
        let (writer, keeper) = self.engine.take().expect("`spawn` was not called");
        let writer = journal_log::spawn_writer_thread(writer, "writer".into());
        let keeper = journal_log::spawn_keeper_thread(keeper, "keeper".into());
        [writer, keeper].map(|thread| thread.expect("a thread can be spawned"))
    }

    fn done(&self, number: usize, request: &Request) -> DoneCallback {
        let answers = self.answers.clone();
        if !matches!(
            request,
            Request::Truncate(_) | Request::Purge(_) | Request::SaveVersion(_)
        ) {
            answers.lock().unanswered.insert(number);
        }
        Box::new(move |result| {
            let mut answers = answers.lock();
            answers.unanswered.remove(&number);
            match result {
                Ok(()) if answers.failed && !answers.on_threads => answers.late = Some(number),
                Ok(()) => answers.durable = answers.durable.max(number),
                Err(_) => answers.failed = true,
            }
        })
    }

    /// Records a purge or a snapshot at `id`. Raft purges or replaces only entries that are
    /// committed and applied, so from now on the random requests treat all entries up to `id` as
    /// both.
    fn note_applied(&mut self, id: LogId) {
        self.term = self.term.max(id.term);
        if self.committed.is_none_or(|old| old.position < id.position) {
            self.committed = Some(id);
        }
        if self.applied.is_none_or(|old| old.position < id.position) {
            self.applied = Some(id);
        }
    }
}
