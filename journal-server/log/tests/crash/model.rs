//! The oracle of the crash tests: a second, much simpler implementation of what a log must hold. It
//! computes the state after a list of requests to the log, and checks the state found after a
//! crash.
//!
//! The requests to a log are totally ordered. So the state after a crash must be the state after
//! some prefix of the requests, where the last append of the prefix may be incomplete. The prefix
//! must include every request that was answered. Any other state is wrong, whether it holds less,
//! more, or a mixture.

use std::fmt;

use bytes::Bytes;
use journal_log::{
    EntryKind, EntryStamp, Log, LogEntry, LogId, ReplicatedStateRecord, Vote, chain_next,
};

/// A request to a log.
#[derive(Clone)]
pub enum Request {
    Append(Vec<LogEntry>),
    Vote(Vote),
    Truncate(Option<LogId>),
    Purge(LogId),
    SaveVersion(ReplicatedStateRecord),
    Install(ReplicatedStateRecord, u64),
    Barrier,
}

/// The state of a log.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct LogState {
    pub purged: Option<LogId>,
    /// Chain checksum at the purge mark.
    pub chain_below: u64,
    /// The entries after the purge mark, without gaps.
    pub entries: Vec<LogEntry>,
    pub vote: Option<Vote>,
    pub versions: Vec<ReplicatedStateRecord>,
}

impl LogState {
    pub fn last(&self) -> Option<LogId> {
        self.entries.last().map(|entry| entry.id).or(self.purged)
    }

    pub fn next(&self) -> u64 {
        self.last().map_or(0, |id| id.position + 1)
    }

    pub fn first(&self) -> u64 {
        self.entries
            .first()
            .map_or(self.next(), |entry| entry.id.position)
    }

    pub fn contains(&self, id: LogId) -> bool {
        self.purged == Some(id)
            || self
                .entry_at(id.position)
                .is_some_and(|entry| entry.id == id)
    }

    pub fn entry_at(&self, position: u64) -> Option<&LogEntry> {
        let first = self.entries.first()?.id.position;
        self.entries
            .get(usize::try_from(position.checked_sub(first)?).ok()?)
    }

    /// The chain checksum at a position of the log.
    pub fn chain_at(&self, position: u64) -> u64 {
        let upto = self
            .entries
            .iter()
            .take_while(|entry| entry.id.position <= position);
        upto.fold(self.chain_below, |chain, it| {
            chain_next(chain, it.id, it.kind, it.crc, &it.stamp)
        })
    }

    pub fn apply(&mut self, request: &Request) {
        match request {
            Request::Append(entries) => self.entries.extend_from_slice(entries),
            Request::Vote(vote) => self.vote = Some(*vote),
            Request::Truncate(last) => {
                let next = last.map_or(0, |id| id.position + 1);
                self.entries.retain(|entry| entry.id.position < next);
                self.versions.retain(|version| version.at.position < next);
            }
            Request::Purge(upto) if self.contains(*upto) => {
                self.forget_upto(*upto, self.chain_at(upto.position));
            }
            Request::Purge(upto) => {
                self.entries.clear();
                self.forget_upto(
                    *upto,
                    chain_next(0, *upto, EntryKind::Blank, 0, &EntryStamp::default()),
                );
            }
            Request::SaveVersion(version) => {
                self.versions.retain(|old| old.at < version.at);
                self.versions.push(version.clone());
            }
            Request::Install(version, _) if self.contains(version.at) => {
                self.chain_below = self.chain_at(version.at.position);
                self.entries
                    .retain(|entry| entry.id.position > version.at.position);
                self.purged = Some(version.at);
                self.versions.retain(|old| old.at > version.at);
                self.versions.insert(0, version.clone());
            }
            Request::Install(version, chain) => {
                self.entries.clear();
                self.purged = Some(version.at);
                self.chain_below = *chain;
                self.versions = vec![version.clone()];
            }
            Request::Barrier => {}
        }
    }

    fn forget_upto(&mut self, upto: LogId, chain: u64) {
        self.chain_below = chain;
        self.entries
            .retain(|entry| entry.id.position > upto.position);
        self.purged = Some(upto);
        let snapshot = self.versions.iter().rposition(|version| version.at <= upto);
        self.versions.drain(..snapshot.unwrap_or(0));
    }
}

impl fmt::Debug for LogState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut runs: Vec<String> = Vec::new();
        for run in self.entries.chunk_by(|a, b| a.id.term == b.id.term) {
            let first = run[0].id;
            let last = run[run.len() - 1].id;
            runs.push(format!(
                "{}..={}@{}",
                first.position, last.position, first.term
            ));
        }
        let versions: Vec<String> = self.versions.iter().map(|it| it.at.to_string()).collect();
        write!(
            f,
            "purged {:?} entries {runs:?} vote {:?} versions {versions:?}",
            self.purged, self.vote
        )
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Request::Append(entries) => {
                let ids: Vec<String> = entries.iter().map(|entry| entry.id.to_string()).collect();
                write!(f, "append {}", ids.join(" "))
            }
            Request::Vote(vote) => write!(f, "{vote:?}"),
            Request::Truncate(last) => write!(f, "truncate after {last:?}"),
            Request::Purge(upto) => write!(f, "purge up to {upto}"),
            Request::SaveVersion(version) => write!(f, "save version {}", version.at),
            Request::Install(version, _) => write!(f, "install {}", version.at),
            Request::Barrier => write!(f, "barrier"),
        }
    }
}

/// Records all requests since the log was last checked, and knows which of them must survive a
/// crash.
#[derive(Debug, Clone, Default)]
pub struct Oracle {
    base: LogState,
    requests: Vec<Request>,
    /// Number of requests that must survive: those that were answered, and all before them.
    answered: usize,
    /// The expected state while nothing fails.
    pub requested: LogState,
    commit_hints: Vec<LogId>,
    /// Each applied hint, with the value of `versions_upto` when it was given. Recovery may return
    /// the hint only if that many requests survived, because the hint implies that the versions
    /// saved before it are on disk.
    applied_hints: Vec<(LogId, usize)>,
    /// The number of the latest request that saved a version or installed a snapshot.
    versions_upto: usize,
}

impl Oracle {
    /// Records a request before it is sent to the log, and returns its number.
    pub fn submit(&mut self, request: Request) -> usize {
        self.requested.apply(&request);
        if matches!(request, Request::SaveVersion(_) | Request::Install(..)) {
            self.versions_upto = self.requests.len() + 1;
        }
        self.requests.push(request);
        self.requests.len()
    }

    /// Records that a request was answered, which means that it and all earlier requests are
    /// durable.
    pub fn answer(&mut self, number: usize) {
        self.answered = self.answered.max(number);
    }

    pub fn answered(&self) -> usize {
        self.answered
    }

    /// The requests since the log was last checked.
    pub fn requests(&self) -> &[Request] {
        &self.requests
    }

    pub fn request_count(&self) -> usize {
        self.requests.len()
    }

    pub fn hint_commit(&mut self, id: LogId) {
        self.commit_hints.push(id);
    }

    pub fn hint_applied(&mut self, id: LogId) {
        self.applied_hints.push((id, self.versions_upto));
    }

    /// Checks the state of a log after a crash. Later checks start from the found state, and
    /// require that none of it is lost, because readers may have seen it.
    pub fn check_recovered(&mut self, log: &Log) -> Result<(), String> {
        let found = read_state(log)?;
        let reached = self.matching_prefix(&found, self.answered)?;
        self.check_hints(log, &found, reached)?;
        let commit = log.recovered_commit();
        let applied = log.recovered_applied();
        *self = Oracle {
            requested: found.clone(),
            base: found,
            commit_hints: commit.into_iter().collect(),
            applied_hints: applied.into_iter().map(|id| (id, 0)).collect(),
            ..Oracle::default()
        };
        Ok(())
    }

    /// Returns the length of the prefix of the requests that results in `found`. Fails if there is
    /// no such prefix, or if it is shorter than `floor`.
    fn matching_prefix(&self, found: &LogState, floor: usize) -> Result<usize, String> {
        let mut state = self.base.clone();
        // Several prefixes may match, because some requests change nothing. Keep the longest,
        // because a shorter one could fall below `floor` although nothing was lost.
        let mut reached = (state == *found).then_some(0);
        for (number, request) in (1..).zip(&self.requests) {
            match request {
                // An unanswered append may survive in part.
                Request::Append(entries) if number > floor => {
                    for entry in entries {
                        if same(&state, found) {
                            reached = Some(number - 1);
                        }
                        state.entries.push(entry.clone());
                    }
                }
                request => state.apply(request),
            }
            if same(&state, found) {
                reached = Some(number);
            }
        }
        if let Some(reached) = reached.filter(|reached| *reached >= floor) {
            return Ok(reached);
        }
        Err(match reached {
            Some(number) => {
                format!("only {number} of {floor} answered requests survived: found {found:?}")
            }
            None => format!("no prefix of the requests results in the found state: {found:?}"),
        })
    }

    /// The requests since the log was last checked, as text.
    pub fn history(&self) -> String {
        let requests: Vec<String> = (1..)
            .zip(&self.requests)
            .map(|(n, request)| format!("{n}: {request:?}"))
            .collect();
        format!(
            "began as {:?}\nasked for {:?}\nanswered up to {}\n{}",
            self.base,
            self.requested,
            self.answered,
            requests.join("\n")
        )
    }

    fn check_hints(&self, log: &Log, found: &LogState, reached: usize) -> Result<(), String> {
        if let Some(id) = log.recovered_commit() {
            check(found.contains(id), || {
                format!("the commit hint {id} is not in {found:?}")
            })?;
            check(self.commit_hints.contains(&id), || {
                format!("commit hint {id} was never given to the log")
            })?;
        }
        if let Some(id) = log.recovered_applied() {
            check(found.contains(id), || {
                format!("the applied hint {id} is not in {found:?}")
            })?;
            let given = self.applied_hints.iter().find(|(hint, _)| *hint == id);
            let Some((_, needs)) = given else {
                return Err(format!("applied hint {id} was never given to the log"));
            };
            check(*needs <= reached, || {
                format!(
                    "applied hint {id} needs the versions of {needs} requests, but only {reached} survived"
                )
            })?;
        }
        Ok(())
    }
}

fn same(state: &LogState, found: &LogState) -> bool {
    // The cheap comparisons come first, because this runs for every prefix.
    state.last() == found.last() && state.entries.len() == found.entries.len() && state == found
}

pub fn check(right: bool, why: impl FnOnce() -> String) -> Result<(), String> {
    if right { Ok(()) } else { Err(why()) }
}

/// Reads the whole log in every way that the API offers, and requires that the answers agree.
pub fn read_state(log: &Log) -> Result<LogState, String> {
    let purged = log.purged();
    let last = log.last();
    let first = purged.map_or(0, |mark| mark.position + 1);
    let end = last.map_or(0, |id| id.position + 1);
    let mut entries: Vec<LogEntry> = Vec::new();
    while first + (entries.len() as u64) < end {
        let at = first + entries.len() as u64;
        let some = log
            .read_blocking(at, end, 3000)
            .map_err(|error| format!("reading {at}: {error}"))?;
        check(!some.is_empty(), || {
            format!("nothing at {at}, and the log ends at {end}")
        })?;
        entries.extend(some);
    }
    for (position, entry) in (first..).zip(&entries) {
        check(entry.id.position == position, || {
            format!("{} was read at {position}", entry.id)
        })?;
        check(crc32fast::hash(&entry.body) == entry.crc, || {
            format!("{} has a bad checksum", entry.id)
        })?;
        check(log.log_id_at(position) == Some(entry.id), || {
            format!(
                "{} was read, but log_id_at returns {:?}",
                entry.id,
                log.log_id_at(position)
            )
        })?;
    }
    let state = LogState {
        purged,
        chain_below: match purged {
            Some(mark) => log
                .chain_at_blocking(mark.position)
                .map_err(|error| error.to_string())?,
            None => 0,
        },
        entries,
        vote: log.vote(),
        versions: log.versions(),
    };
    check(state.last() == last, || {
        format!("the last entry is {:?}, not {last:?}", state.last())
    })?;
    if let Some(last) = state.entries.last() {
        let chain = log
            .chain_at_blocking(last.id.position)
            .map_err(|error| error.to_string())?;
        check(chain == state.chain_at(last.id.position), || {
            format!(
                "the chain at {} does not match the entries: {state:?}",
                last.id
            )
        })?;
    }
    Ok(state)
}

/// A stamp whose writer name depends on `number`: it is empty, one of three short names, or a very
/// long name.
pub fn stamp(number: u64) -> EntryStamp {
    let writer = match number % 5 {
        0 => String::new(),
        4 => "w".repeat(EntryStamp::WRITER_BYTES_MAX),
        writer => format!("client-{writer}"),
    };
    EntryStamp::new(1 << 40 | number, writer.into())
}

/// A body whose bytes identify the entry.
pub fn body(len: usize, stamp: u64) -> Bytes {
    // No zeros, because a flipped bit beside a sector of zeros looks like a torn write.
    let mut bytes = vec![(stamp as u8).max(1); len];
    let stamp = stamp.to_le_bytes();
    let head = len.min(stamp.len());
    bytes[..head].copy_from_slice(&stamp[..head]);
    bytes.into()
}
