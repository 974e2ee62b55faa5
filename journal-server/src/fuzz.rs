//! Fuzz targets: each is a function that takes any bytes. `chaos/fuzz/` runs them with libFuzzer,
//! and `tests/fuzz/` runs them with seeded mutations of the corpus. The node itself does not use
//! them.
//!
//! A target returns a label for the outcome of the input. The labels show whether inputs get past
//! the first checks. A target panics if an invariant is violated.

use journal_client::Refusal;
use prost::Message;
use proto::{health, journal, peer, state};

use crate::identity::NodeFile;
use crate::raft;

/// One target.
#[derive(Clone, Copy)]
pub struct FuzzTarget {
    pub name: &'static str,
    pub run: fn(&[u8]) -> &'static str,
    /// The inputs to begin with.
    pub corpus: fn() -> Vec<Vec<u8>>,
}

pub const TARGETS: [FuzzTarget; 5] = [
    FuzzTarget {
        name: "frame",
        run: journal_log::fuzz::formats,
        corpus: journal_log::fuzz::frames,
    },
    FuzzTarget {
        name: "log",
        run: journal_log::fuzz::log,
        corpus: journal_log::fuzz::logs,
    },
    FuzzTarget {
        name: "wire",
        run: wire,
        corpus: messages,
    },
    FuzzTarget {
        name: "state",
        run: state,
        corpus: states,
    },
    FuzzTarget {
        name: "node_file",
        run: node_file,
        corpus: node_files,
    },
];

pub fn target(name: &str) -> Option<FuzzTarget> {
    TARGETS.into_iter().find(|target| target.name == name)
}

/// The entry point for libFuzzer.
pub fn run(name: &str, data: &[u8]) -> &'static str {
    (target(name).expect("the name is in `TARGETS`").run)(data)
}

/// Decodes the bytes as a message, and checks that the message encodes and decodes to itself.
fn round_trip<M: Message + Default + PartialEq>(bytes: &[u8]) -> Option<M> {
    let message = M::decode(bytes).ok()?;
    let again = M::decode(message.encode_to_vec().as_slice());
    assert!(
        again.as_ref() == Ok(&message),
        "the message changed in a round trip"
    );
    Some(message)
}

macro_rules! every_message {
    ($($module:ident :: { $($message:ident),* $(,)? }),* $(,)?) => {
        [$($((
            concat!(stringify!($module), "::", stringify!($message)),
            (|bytes| round_trip::<$module::$message>(bytes).map(DecodedMessage::from_message)) as Read,
        ),)*)*]
    };
}

type Read = fn(&[u8]) -> Option<DecodedMessage>;

/// A decoded message of any type, for further checks.
struct DecodedMessage(Box<dyn std::any::Any>);

impl DecodedMessage {
    fn from_message<M: 'static>(message: M) -> DecodedMessage {
        DecodedMessage(Box::new(message))
    }

    fn take<M: 'static>(self) -> Result<M, DecodedMessage> {
        self.0
            .downcast()
            .map(|message| *message)
            .map_err(DecodedMessage)
    }
}

/// Every message that a client or a peer may send. The first byte of an input selects the type.
const MESSAGES: &[(&str, Read)] = &every_message! {
    journal::{
        AppendRequest, AppendReply, TailRequest, TailReply, CheckTailRequest, CheckTailReply, TrimRequest, TrimReply,
        DescribeRequest, DescribeReply, CreateRequest, CreateReply, DeleteRequest, ListRequest, ListReply,
        SetQuotaRequest, SetQuotaReply, StatusRequest, StatusReply, ChangeMembersRequest, ChangeMembersReply,
        TransferLeaderRequest, TransferLeaderReply, Refusal, CloseRequest, CloseReply, BeginFillingRequest,
        BeginFillingReply, PublishRequest, PublishReply, SetRetentionRequest, SetRetentionReply,
    },
    peer::{
        AppendEntries, AppendEntriesReply, ControlRequest, ControlReply, SnapshotRequest, SnapshotReply,
        FetchRequest, FetchReply, ProposeRequest, ProposeReply, ProbeRequest, ProbeReply, OfferRequest, OfferReply,
        Vote, Membership,
    },
    health::{HealthCheckRequest, HealthCheckResponse},
    // New types are appended, so that the first byte of a saved input still selects the same type.
    journal::{BeginCheckpointRequest, BeginCheckpointReply, FinishCheckpointRequest, FinishCheckpointReply},
    journal::{RetireRequest, DescribeRetiredRequest, DescribeRetiredReply, ReadRetiredRequest},
};

fn wire(data: &[u8]) -> &'static str {
    let Some((which, bytes)) = data.split_first() else {
        return "nothing";
    };
    let (name, read) = MESSAGES[usize::from(*which) % MESSAGES.len()];
    match read(bytes) {
        None => "no message",
        Some(message) => {
            check(message);
            name
        }
    }
}

/// Runs the conversions and checks that a receiver applies to the fields of a decoded message
/// before it trusts them.
fn check(message: DecodedMessage) {
    let refusal = |wire: journal::Refusal| {
        let refusal = Refusal::from(wire);
        let status = tonic::Status::from(refusal.clone());
        let again = Refusal::of_status(&status).expect("the status contains the refusal");
        assert_eq!(
            again.reason, refusal.reason,
            "the reason changed in a round trip"
        );
    };
    let message = match message.take::<peer::AppendEntries>() {
        Ok(request) => {
            request.vote.into_iter().for_each(raft::fuzz::vote);
            return raft::fuzz::entries(request.entries, request.writers);
        }
        Err(message) => message,
    };
    let message = match message.take::<peer::SnapshotRequest>() {
        Ok(request) => {
            raft::fuzz::version(&request.state);
            return request
                .membership
                .into_iter()
                .for_each(raft::fuzz::membership);
        }
        Err(message) => message,
    };
    let message = match message.take::<peer::FetchReply>() {
        Ok(reply) => return raft::fuzz::entries(reply.entries, reply.writers),
        Err(message) => message,
    };
    let message = match message.take::<peer::Membership>() {
        Ok(membership) => return raft::fuzz::membership(membership),
        Err(message) => message,
    };
    let message = match message.take::<peer::Vote>() {
        Ok(vote) => return raft::fuzz::vote(vote),
        Err(message) => message,
    };
    let message = match message.take::<journal::TailReply>() {
        Ok(reply) => return journal_client::fuzz::tail(reply),
        Err(message) => message,
    };
    if let Ok(wire) = message.take::<journal::Refusal>() {
        refusal(wire);
    }
}

/// An empty message of every type, and some with content.
fn messages() -> Vec<Vec<u8>> {
    let entry = |position: u64, kind: u32, body: Vec<u8>| peer::LogEntry {
        position,
        term: 3,
        kind,
        crc: crc32fast::hash(&body),
        body: body.into(),
        time_ms: 1_800_000_000_000,
        writer: u32::from(kind == 1),
    };
    let membership = peer::Membership {
        configs: vec![peer::VoterSet {
            node_ids: vec![1, 2],
        }],
        members: vec![
            peer::Member {
                node_id: 1,
                name: "n1".into(),
                address: "a:1".into(),
                kind: 0,
            },
            peer::Member {
                node_id: 2,
                name: "n2".into(),
                address: "b:1".into(),
                kind: 0,
            },
        ],
    };
    let vote = peer::Vote {
        term: 3,
        node_id: 1,
        committed: true,
    };
    let append = peer::AppendEntries {
        notice: None,
        branches: vec![peer::Branch {
            group_id: 9,
            terms: vec![Default::default()],
            tail: 5,
            has_majority: true,
        }],
        group_id: 9,
        vote: Some(vote),
        prev: Some(peer::LogId {
            term: 2,
            position: 4,
        }),
        entries: vec![
            entry(5, 1, b"an entry".to_vec()),
            entry(6, 4, membership.encode_to_vec()),
            entry(7, 3, vec![1, 2, 3]),
            entry(8, 0, Vec::new()),
        ],
        committed: Some(peer::LogId {
            term: 3,
            position: 5,
        }),
        writers: vec!["audit".into()],
    };
    let run = journal::TailRun {
        from: 0,
        to: 3,
        entries: vec![journal::TailEntry {
            position: 1,
            payload: "x".into(),
            crc: crc32fast::hash(b"x"),
            time_ms: 1_800_000_000_000,
            writer: 1,
        }],
        watermark: 3,
        term: 1,
        writers: vec!["audit".into()],
        mark: Some(journal::Mark {
            position: 2,
            since: 1,
            nonce: 7,
            checksum: 9,
        }),
    };
    let tail = journal::TailReply {
        kind: Some(journal::tail_reply::Kind::Run(run)),
    };
    let refusal = journal::Refusal {
        reason: journal::Reason::NotLeader.into(),
        message: "ask another".into(),
        leader: Some(journal::NodeAddress {
            node_id: 2,
            address: "b:1".into(),
        }),
    };
    let full = [
        ("peer::AppendEntries", append.encode_to_vec()),
        ("peer::Membership", membership.encode_to_vec()),
        ("peer::Vote", vote.encode_to_vec()),
        ("journal::TailReply", tail.encode_to_vec()),
        ("journal::Refusal", refusal.encode_to_vec()),
    ];
    let numbered = |(name, bytes): (&str, Vec<u8>)| {
        let number = MESSAGES
            .iter()
            .position(|(of, _)| *of == name)
            .expect("the name of a message");
        [vec![number as u8], bytes].concat()
    };
    (0..MESSAGES.len() as u8)
        .map(|number| vec![number])
        .chain(full.into_iter().map(numbered))
        .collect()
}

/// Decodes the bytes both as a control command and as a saved version of the replicated state.
fn state(data: &[u8]) -> &'static str {
    raft::fuzz::version(data);
    let _ = round_trip::<state::Version>(data);
    match crate::state::decode_command(data) {
        Ok(command) => {
            let again = crate::state::decode_command(&crate::state::encode_command(&command));
            assert_eq!(again, Ok(command), "the command changed in a round trip");
            "a command"
        }
        Err(_) => "refused",
    }
}

fn states() -> Vec<Vec<u8>> {
    use crate::state::{
        BeginCheckpoint, ControlCommand, FilledFrom, GroupMember, JournalRecord, NameStage,
        RegisteredCheckpoint, Retention, TrimPolicy,
    };
    let voters = [(1, GroupMember::standalone("n1", "a:1"))];
    let commands = [
        ControlCommand::Trim { before: 7 },
        ControlCommand::Found {
            members: voters.clone().into(),
        },
        ControlCommand::CreateJournal(JournalRecord {
            name: "j".into(),
            policy: TrimPolicy::Free,
            quota_bytes: 9,
            retention: Retention {
                age_seconds: 60,
                bytes: 1 << 20,
            },
            voters: voters.clone().into(),
            lineage: 5,
            generation: 1,
            first: 70,
            parent: 2,
            checkpoint: None,
            covered: 80,
            stage: NameStage::Replaced,
            replaces: vec![4, 6],
            filled_from: Some(FilledFrom {
                key: 8,
                position: 60,
            }),
        }),
        ControlCommand::Close,
        ControlCommand::BeginFilling {
            record: JournalRecord::default(),
            holder: 3,
        },
        ControlCommand::Publish {
            id: 4,
            holder: 3,
            superseded: Default::default(),
        },
        ControlCommand::AbandonFilling { id: 4 },
        ControlCommand::DeleteJournal { id: 3 },
        ControlCommand::SetQuota {
            id: 3,
            quota_bytes: 1 << 40,
        },
        ControlCommand::SetRetention {
            id: 3,
            retention: Retention {
                age_seconds: 86_400,
                bytes: 0,
            },
        },
        ControlCommand::ChangeReconciled {
            change_id: 1,
            group_id: 2,
        },
        ControlCommand::Quarantine { node: 4 },
        ControlCommand::RaiseLevel {
            level: 2,
            members: [1, 2].into(),
        },
        ControlCommand::BeginCheckpoint(BeginCheckpoint {
            journal: 3,
            replaces: 4,
            bytes_max: 1 << 30,
            voters: voters.clone().into(),
            lineage: 6,
            time_ms: 1 << 40,
        }),
        ControlCommand::FinishCheckpoint {
            id: 5,
            registered: RegisteredCheckpoint {
                position: 90,
                end: 7,
                bytes: 1 << 20,
                hash: [6; 16],
                time_ms: 1 << 40,
            },
        },
        ControlCommand::KeepNewestCheckpoint { journal: 3 },
    ];
    commands
        .iter()
        .map(|command| crate::state::encode_command(command).to_vec())
        .collect()
}

/// Treats the bytes as the body of a node file: adds a valid length and checksum, and decodes the
/// result.
fn node_file(data: &[u8]) -> &'static str {
    let sealed = NodeFile::seal(data);
    match NodeFile::decode(&sealed) {
        Ok(file) => {
            assert_eq!(
                NodeFile::decode(&file.encode()).ok().as_ref(),
                Some(&file),
                "the file changed in a round trip"
            );
            "a node file"
        }
        Err(_) => "refused",
    }
}

/// Bodies of node files: what follows their header.
fn node_files() -> Vec<Vec<u8>> {
    let alone = [9u64.to_le_bytes().to_vec(), vec![0], vec![0; 4]].concat();
    let member = [
        1u64.to_le_bytes().to_vec(),
        vec![1, 2, 0],
        b"n1".to_vec(),
        vec![3, 0],
        b"a:1".to_vec(),
    ]
    .concat();
    let members = [vec![1, 0, 0, 0], member].concat();
    let formed = [
        9u64.to_le_bytes().to_vec(),
        vec![2],
        vec![8; 16],
        vec![5; 8],
        members.clone(),
        vec![1, 0, 0, 0],
        vec![4; 8],
        members,
    ]
    .concat();
    vec![alone, formed]
}
