//! The services of a scripted node: appends, tails, and the catalogue.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use journal_client::{Refusal, RefusalReason};
use proto::journal::{self as wire, append_reply::Outcome, tail_reply};
use tokio::sync::{mpsc, watch};
use tonic::service::Interceptor;
use tonic::{Request, Response, Status, Streaming};

use super::{JOURNAL, Log, NAME, Node, OnAppend, OnCall, OnTail, Script, World, add};

#[derive(Clone)]
pub(super) struct Service {
    pub(super) world: World,
    pub(super) number: usize,
}

impl Service {
    fn node(&self) -> &Node {
        &self.world.0.nodes[self.number]
    }

    fn script<T>(&self, edit: impl FnOnce(&mut Script) -> T) -> T {
        edit(&mut self.node().script.lock())
    }

    /// The term that this node leads, or the refusal if it does not lead.
    fn leads(&self) -> Result<u64, Refusal> {
        if let Some(term) = self.script(|script| script.deposed) {
            return Ok(term);
        }
        let (leader, term) = self.world.with_log(|log| (log.leader, log.term));
        if leader == Some(self.number) {
            return Ok(term);
        }
        let hint = self.script(|script| script.hint.clone());
        let hint = hint.or(leader.map(|leader| self.world.address(leader)));
        Err(Refusal::new(RefusalReason::NotLeader, "not the leader").with_leader(hint))
    }

    fn moved(&self, term: u64) -> Option<Refusal> {
        let to = self.script(|script| script.moved.get(&term).copied())?;
        let to = self.world.address(to);
        Some(Refusal::new(RefusalReason::Moved, "moving").with_leader(Some(to)))
    }

    fn exists(&self, id: u64) -> Result<(), Status> {
        if self.script(|script| script.unready) {
            return Err(Refusal::new(RefusalReason::NotReady, "the journal is damaged").into());
        }
        if id == JOURNAL.0 {
            Ok(())
        } else {
            Err(Refusal::new(RefusalReason::NoSuchJournal, format!("no journal {id}")).into())
        }
    }

    async fn take_time(&self) {
        let takes = self.script(|script| script.answer_takes);
        if !takes.is_zero() {
            tokio::time::sleep(takes).await;
        }
    }

    fn cluster(&self) -> &'static str {
        self.script(|script| script.cluster).unwrap_or("scripted")
    }

    fn entry_bytes_max(&self) -> u64 {
        self.script(|script| script.entry_bytes_max)
            .unwrap_or(4 << 20)
    }

    fn commit(&self, entries: Vec<wire::Entry>) -> wire::Committed {
        self.world.change(|log| {
            let first = log.tail;
            for entry in entries {
                log.entries.insert(log.tail, (entry.payload, entry.urgent));
                log.tail += 1;
            }
            wire::Committed {
                first,
                last: log.tail - 1,
            }
        })
    }
}

/// Refuses calls that are meant for another cluster.
impl Interceptor for Service {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        match request.metadata().get(proto::CLUSTER_METADATA) {
            Some(meant)
                if meant != self.cluster() && !self.script(|script| script.ignores_cluster) =>
            {
                Err(Refusal::new(RefusalReason::WrongCluster, "another cluster").into())
            }
            _ => Ok(request),
        }
    }
}

/// How an append stream ends.
enum Done {
    /// The node sends this refusal as the stream's final message.
    Ended(Refusal),
    Broken,
}

struct Session {
    service: Service,
    term: u64,
    replies: mpsc::Sender<Result<wire::AppendReply, Status>>,
    unanswered: usize,
    /// The condition of the next entry.
    at: Option<u64>,
}

impl Session {
    async fn run(mut self, mut requests: Streaming<wire::AppendRequest>) {
        let counts = self.service.node();
        add(&counts.counts.open_streams, 1);
        let service = self.service.clone();
        let mut changed = service.world.0.changed.subscribe();
        let done = loop {
            if let Some(moved) = service.moved(self.term) {
                break Done::Ended(moved);
            }
            if service.leads() != Ok(self.term) {
                let refusal = service.leads().err();
                let refusal =
                    refusal.unwrap_or(Refusal::new(RefusalReason::NotLeader, "another term"));
                break Done::Ended(refusal);
            }
            let request = tokio::select! {
                biased;
                changed = changed.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => break Done::Broken,
                },
                request = requests.message() => request,
            };
            match request {
                Ok(Some(request)) if request.entries.is_empty() => {}
                Ok(Some(request)) => {
                    if let Err(done) = self.on_entries(request.entries).await {
                        break done;
                    }
                }
                Ok(None) | Err(_) => break Done::Broken,
            }
        };
        if let Done::Ended(refusal) = done {
            self.reply(Outcome::Rejected(wire::Rejected {
                count: 0,
                why: Some(refusal.into()),
            }))
            .await;
        }
        service
            .node()
            .counts
            .open_streams
            .fetch_sub(1, Ordering::SeqCst);
    }

    async fn on_entries(&mut self, mut entries: Vec<wire::Entry>) -> Result<(), Done> {
        let service = self.service.clone();
        let counts = &service.node().counts;
        add(&counts.messages, 1);
        add(&counts.entries, entries.len());
        let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        counts.largest_message.fetch_max(bytes, Ordering::SeqCst);
        self.unanswered += bytes;
        counts
            .most_unanswered
            .fetch_max(self.unanswered, Ordering::SeqCst);
        if let Some(reason) = self
            .at
            .and_then(|at| service.world.with_log(|log| why_not_at(log, at)))
        {
            return self
                .reject(
                    entries.len(),
                    Refusal::new(reason, "the condition does not hold"),
                )
                .await;
        }
        let step = service.script(|script| script.appends.pop_front());
        match step {
            None => {}
            Some(OnAppend::Delay(delay)) => tokio::time::sleep(delay).await,
            Some(OnAppend::Ignore) => return Ok(()),
            Some(OnAppend::Cut) => return Err(self.cut()),
            Some(OnAppend::Hang) => std::future::pending::<()>().await,
            Some(OnAppend::TakeAndCut) => {
                service.commit(entries);
                return Err(self.cut());
            }
            Some(OnAppend::TakeAndReplyUnknown) => {
                let count = entries.len() as u64;
                service.commit(entries);
                self.reply(Outcome::Unknown(wire::Unknown {
                    count,
                    why: "a test".into(),
                }))
                .await;
                return Err(Done::Ended(Refusal::new(
                    RefusalReason::ShuttingDown,
                    "a test",
                )));
            }
            Some(OnAppend::Overanswer) => {
                let mut committed = service.commit(entries);
                committed.last += 1;
                self.reply(Outcome::Committed(committed)).await;
                return Ok(());
            }
            Some(OnAppend::Reject { commit, reason }) => {
                let rest = entries.split_off(commit.min(entries.len()));
                self.answer(entries).await;
                return self
                    .reject(rest.len(), Refusal::new(reason, "a test"))
                    .await;
            }
            Some(OnAppend::Move { commit, to }) => {
                let rest = entries.split_off(commit.min(entries.len()));
                self.answer(entries).await;
                service.script(|script| script.moved.insert(self.term, to));
                service.world.change(|log| log.leader = None);
                // The election of the next leader takes a moment.
                let world = service.world.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(3)).await;
                    world.elect(Some(to));
                });
                let why = service.moved(self.term).expect("it was just inserted");
                return self.reject(rest.len(), why).await;
            }
        }
        let max = service.entry_bytes_max();
        let bad = entries.iter().position(|entry| {
            entry.payload.len() as u64 > max || crc32fast::hash(&entry.payload) != entry.crc
        });
        let Some(bad) = bad else {
            self.answer(entries).await;
            return Ok(());
        };
        let too_large = entries[bad].payload.len() as u64 > max;
        let reason = if too_large {
            RefusalReason::TooLarge
        } else {
            RefusalReason::BadChecksum
        };
        let rest = entries.split_off(bad);
        self.answer(entries).await;
        self.reject(rest.len(), Refusal::new(reason, "bad")).await
    }

    async fn answer(&mut self, entries: Vec<wire::Entry>) {
        if entries.is_empty() {
            return;
        }
        self.unanswered -= entries
            .iter()
            .map(|entry| entry.payload.len())
            .sum::<usize>();
        let committed = self.service.commit(entries);
        self.at = self.at.map(|_| committed.last + 1);
        self.reply(Outcome::Committed(committed)).await;
    }

    async fn reject(&mut self, count: usize, why: Refusal) -> Result<(), Done> {
        let rejected = wire::Rejected {
            count: count as u64,
            why: Some(why.clone().into()),
        };
        self.reply(Outcome::Rejected(rejected)).await;
        Err(Done::Ended(why))
    }

    async fn reply(&self, outcome: Outcome) {
        let reply = wire::AppendReply {
            term: self.term,
            outcome: Some(outcome),
        };
        let _ = self.replies.send(Ok(reply)).await;
    }

    fn cut(&self) -> Done {
        self.service.world.cut(self.service.number);
        Done::Broken
    }
}

fn why_not_at(log: &super::Log, at: u64) -> Option<RefusalReason> {
    if at > log.tail {
        return Some(RefusalReason::Invalid);
    }
    (at < log.start || log.entries.range(at..).next().is_some()).then_some(RefusalReason::Conflict)
}

#[tonic::async_trait]
impl wire::journal_server::Journal for Service {
    type AppendStream = BoxStream<'static, Result<wire::AppendReply, Status>>;
    type TailStream = BoxStream<'static, Result<wire::TailReply, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests
            .message()
            .await?
            .expect("the first message names the journal");
        self.exists(first.journal_id)?;
        assert!(
            first.entries.is_empty(),
            "entries before the stream is open"
        );
        let term = self.leads()?;
        add(&self.node().counts.append_streams, 1);
        let (replies, out) = mpsc::channel(16);
        let at = first
            .at
            .filter(|_| !self.script(|script| script.ignores_at))
            .map(|at| at.max(1));
        let opened = wire::Opened {
            conditional: at.is_some(),
            entry_bytes_max: self.entry_bytes_max(),
            inflight_bytes_max: self.script(|s| s.inflight_bytes_max).unwrap_or(4 << 20),
        };
        let session = Session {
            service: self.clone(),
            term,
            replies,
            unanswered: 0,
            at,
        };
        session.reply(Outcome::Opened(opened)).await;
        tokio::spawn(session.run(requests));
        Ok(Response::new(
            tokio_stream::wrappers::ReceiverStream::new(out).boxed(),
        ))
    }

    async fn tail(
        &self,
        request: Request<wire::TailRequest>,
    ) -> Result<Response<Self::TailStream>, Status> {
        let request = request.into_inner();
        self.exists(request.journal_id)?;
        add(&self.node().counts.tails, 1);
        let steps: VecDeque<_> =
            self.script(|script| script.tails.drain(..1.min(script.tails.len())).collect());
        let reader = Reader {
            service: self.clone(),
            changed: self.world.0.changed.subscribe(),
            next: request.from,
            steps,
            runs_left: None,
            ended: false,
        };
        Ok(Response::new(stream::unfold(reader, Reader::next).boxed()))
    }

    async fn check_tail(
        &self,
        request: Request<wire::CheckTailRequest>,
    ) -> Result<Response<wire::CheckTailReply>, Status> {
        self.exists(request.into_inner().journal_id)?;
        let term = self.leads()?;
        if self.script(|script| script.syncing) {
            return Err(Refusal::new(RefusalReason::Syncing, "no follower has synced").into());
        }
        add(&self.node().counts.checks, 1);
        self.take_time().await;
        let reply = self.world.with_log(|log| wire::CheckTailReply {
            tail: log.tail,
            start: log.start,
            term,
            mark: None,
        });
        while self.script(|script| script.hold_checks) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let false_tail = self.script(|script| script.false_tail);
        Ok(Response::new(wire::CheckTailReply {
            tail: false_tail.unwrap_or(reply.tail),
            ..reply
        }))
    }

    async fn trim(
        &self,
        request: Request<wire::TrimRequest>,
    ) -> Result<Response<wire::TrimReply>, Status> {
        let request = request.into_inner();
        self.exists(request.journal_id)?;
        self.leads()?;
        let start = self.world.change(|log| {
            if request.before > log.tail {
                return Err(Refusal::new(RefusalReason::Invalid, "above the tail"));
            }
            log.start = log.start.max(request.before);
            log.entries = log.entries.split_off(&log.start);
            Ok(log.start)
        });
        Ok(Response::new(wire::TrimReply { start: start? }))
    }

    async fn close(
        &self,
        _: Request<wire::CloseRequest>,
    ) -> Result<Response<wire::CloseReply>, Status> {
        Err(Status::unimplemented("this world has no fillings"))
    }

    async fn describe_history(
        &self,
        _: Request<wire::DescribeHistoryRequest>,
    ) -> Result<Response<wire::HeldHistory>, Status> {
        Err(Status::unimplemented("this world has no history"))
    }

    async fn read_history(
        &self,
        _: Request<wire::ReadHistoryRequest>,
    ) -> Result<Response<wire::TailReply>, Status> {
        Err(Status::unimplemented("this world has no history"))
    }

    async fn describe(
        &self,
        request: Request<wire::DescribeRequest>,
    ) -> Result<Response<wire::DescribeReply>, Status> {
        use wire::describe_request::Which;
        // A request without a journal only checks the connection.
        if request.get_ref().which.is_some() {
            add(&self.node().counts.describes, 1);
        }
        self.take_time().await;
        match request.into_inner().which {
            Some(Which::Id(id)) => self.exists(id)?,
            Some(Which::Name(name)) => {
                if !self.world.with_log(|log| log.created.contains(&name)) {
                    return Err(Refusal::new(RefusalReason::NoSuchJournal, name).into());
                }
            }
            None => return Err(Refusal::new(RefusalReason::Invalid, "which?").into()),
        }
        let address = |number: usize| wire::NodeAddress {
            node_id: number as u64 + 1,
            address: self.world.address(number),
        };
        let (deposed, candidate) = self.script(|script| (script.deposed, script.candidate));
        let hint = self.script(|script| script.hint.clone());
        let (start, tail, term, leader) = self
            .world
            .with_log(|log| (log.start, log.tail, log.term, log.leader));
        let leader = deposed
            .map(|_| self.number)
            .or(leader)
            .filter(|_| candidate.is_none())
            .map(address);
        let hinted = hint.map(|address| wire::NodeAddress {
            node_id: 99,
            address,
        });
        Ok(Response::new(wire::DescribeReply {
            journal: Some(info(NAME, 2)),
            start,
            tail,
            term: candidate.or(deposed).unwrap_or(term),
            leader: hinted.or(leader),
            cluster_id: self.cluster().into(),
            nodes: self
                .world
                .with_log(|log| log.members.clone())
                .into_iter()
                .map(address)
                .collect(),
            entry_bytes_max: self.entry_bytes_max(),
            ..wire::DescribeReply::default()
        }))
    }
}

fn info(name: &str, policy: i32) -> wire::JournalInfo {
    wire::JournalInfo {
        id: JOURNAL.0,
        name: name.into(),
        policy,
        ..Default::default()
    }
}

struct Reader {
    service: Service,
    changed: watch::Receiver<u64>,
    next: u64,
    steps: VecDeque<OnTail>,
    runs_left: Option<usize>,
    ended: bool,
}

impl Reader {
    async fn next(mut self) -> Option<(Result<wire::TailReply, Status>, Reader)> {
        if self.ended || self.runs_left == Some(0) {
            return None;
        }
        match self.steps.pop_front() {
            None => {}
            Some(OnTail::Reply(reply)) => return self.reply(reply),
            Some(OnTail::Silence) => std::future::pending::<()>().await,
            Some(OnTail::EndAfter(runs)) => self.runs_left = Some(runs),
            Some(OnTail::Behind) => {
                self.ended = true;
                let behind = wire::Behind {
                    holds_from: self.next + 1,
                };
                return self.reply(wire::TailReply {
                    kind: Some(tail_reply::Kind::Behind(behind)),
                });
            }
        }
        loop {
            self.changed.borrow_and_update();
            let one_by_one = self.runs_left.is_some();
            let kind = self
                .service
                .world
                .with_log(|log| run(log, self.next, one_by_one));
            if let Some(kind) = kind {
                if let Some(takes) = self.service.script(|script| script.run_takes) {
                    tokio::time::sleep(takes).await;
                }
                match &kind {
                    tail_reply::Kind::Run(run) => {
                        self.next = run.to;
                        let bytes = run.entries.iter().map(|entry| entry.payload.len()).sum();
                        add(&self.service.node().counts.tail_bytes, bytes);
                    }
                    _ => self.ended = true,
                }
                self.runs_left = self.runs_left.map(|runs| runs - 1);
                return self.reply(wire::TailReply { kind: Some(kind) });
            }
            self.changed.changed().await.ok()?;
        }
    }

    fn reply(self, reply: wire::TailReply) -> Option<(Result<wire::TailReply, Status>, Reader)> {
        Some((Ok(reply), self))
    }
}

fn run(log: &Log, from: u64, one: bool) -> Option<tail_reply::Kind> {
    if from < log.start {
        return Some(tail_reply::Kind::Gap(wire::Gap { start: log.start }));
    }
    if from >= log.tail {
        return None;
    }
    let mut entries = Vec::new();
    let mut to = log.tail;
    let mut bytes = 0;
    for (&position, (payload, _)) in log.entries.range(from..) {
        if !entries.is_empty() && (one || bytes + payload.len() > 1 << 20) {
            to = position;
            break;
        }
        bytes += payload.len();
        let crc = crc32fast::hash(payload);
        entries.push(wire::TailEntry {
            position,
            payload: payload.clone(),
            crc,
            ..Default::default()
        });
    }
    let run = wire::TailRun {
        from,
        to,
        entries,
        watermark: log.tail,
        term: log.term,
        ..Default::default()
    };
    Some(tail_reply::Kind::Run(run))
}

#[tonic::async_trait]
impl wire::catalogue_server::Catalogue for Service {
    async fn create(
        &self,
        request: Request<wire::CreateRequest>,
    ) -> Result<Response<wire::CreateReply>, Status> {
        self.leads()?;
        let request = request.into_inner();
        let created = self.world.change(|log| {
            let new = !log.created.contains(&request.name);
            if new {
                log.created.push(request.name.clone());
            }
            new
        });
        self.after_call()?;
        let journal = Some(info(&request.name, request.policy));
        Ok(Response::new(wire::CreateReply { journal, created }))
    }

    async fn begin_filling(
        &self,
        _: Request<wire::BeginFillingRequest>,
    ) -> Result<Response<wire::BeginFillingReply>, Status> {
        Err(Status::unimplemented("this world has no fillings"))
    }

    async fn publish(
        &self,
        _: Request<wire::PublishRequest>,
    ) -> Result<Response<wire::PublishReply>, Status> {
        Err(Status::unimplemented("this world has no fillings"))
    }

    async fn delete(
        &self,
        request: Request<wire::DeleteRequest>,
    ) -> Result<Response<wire::DeleteReply>, Status> {
        self.leads()?;
        self.world
            .change(|log| log.deleted.push(request.into_inner().name));
        self.after_call()?;
        Ok(Response::new(wire::DeleteReply {}))
    }

    async fn list(
        &self,
        _: Request<wire::ListRequest>,
    ) -> Result<Response<wire::ListReply>, Status> {
        let journals = self
            .world
            .with_log(|log| log.created.iter().map(|name| info(name, 1)).collect());
        Ok(Response::new(wire::ListReply {
            journals,
            cluster_id: self.cluster().into(),
        }))
    }

    async fn set_quota(
        &self,
        _: Request<wire::SetQuotaRequest>,
    ) -> Result<Response<wire::SetQuotaReply>, Status> {
        self.leads()?;
        Err(Status::data_loss("this is not a refusal"))
    }

    async fn set_retention(
        &self,
        _: Request<wire::SetRetentionRequest>,
    ) -> Result<Response<wire::SetRetentionReply>, Status> {
        Err(Status::unimplemented(
            "journals of this world have no retention",
        ))
    }

    async fn begin_checkpoint(
        &self,
        _: Request<wire::BeginCheckpointRequest>,
    ) -> Result<Response<wire::BeginCheckpointReply>, Status> {
        Err(Status::unimplemented(
            "journals of this world have no checkpoints",
        ))
    }

    async fn finish_checkpoint(
        &self,
        _: Request<wire::FinishCheckpointRequest>,
    ) -> Result<Response<wire::FinishCheckpointReply>, Status> {
        Err(Status::unimplemented(
            "journals of this world have no checkpoints",
        ))
    }
}

impl Service {
    fn after_call(&self) -> Result<(), Status> {
        match self.script(|script| script.catalogue.pop_front()) {
            None => Ok(()),
            Some(OnCall::DoAndCut) => {
                self.world.cut(self.number);
                Err(Status::unknown("not delivered"))
            }
        }
    }
}
