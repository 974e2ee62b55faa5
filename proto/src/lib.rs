//! The wire format: generated messages, and newtypes for ids, names and positions. This crate owns
//! what all others must agree on, which includes the names of troubles and the way to declare a
//! metric. It may not know any other crate of this project.
//!
//! The journal's client and the adapter use the newtypes of `types.rs`. The inside of
//! journal-server (`raft/`, `state/` and the crate `journal-log`) uses bare `u64` for nodes, groups
//! and positions.

pub mod codec;
mod history;
mod listed_name;
mod mark;
pub mod metric;
pub mod schema;
mod status;
pub mod tool;
mod trouble;
mod types;

pub use history::HistoryReach;
pub use journal::NodeKind;
pub use listed_name::ListedJournalName;
pub use mark::BranchMark;
pub use status::MemberRole;
pub use trouble::Trouble;
pub use types::{InvalidName, JournalId, JournalName, Lineage, NodeId, Position};

/// The cost of an entry in addition to its payload, in bytes: its fields on the wire and its slots
/// in queues. Every byte limit on entries includes it, because a flood of empty entries would
/// otherwise count as nothing.
pub const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The metadata key for the id of the cluster that a call is meant for.
pub const CLUSTER_METADATA: &str = "journal-cluster";
/// The metadata key for the id of the node that a call is meant for.
pub const NODE_METADATA: &str = "journal-to";

/// A protocol file, as gRPC's reflection service hands it out.
pub struct ProtocolFile {
    pub name: &'static str,
    pub package: &'static str,
    /// An encoded `FileDescriptorProto`.
    pub descriptor: &'static [u8],
}

/// The protocol files for the clients of a node.
pub const NODE_FILES: [ProtocolFile; 2] = [
    ProtocolFile {
        name: "journal.proto",
        package: "journal.v1",
        descriptor: include_bytes!(concat!(env!("OUT_DIR"), "/journal.v1.descriptor")),
    },
    ProtocolFile {
        name: "etcd/health.proto",
        package: "grpc.health.v1",
        descriptor: include_bytes!(concat!(env!("OUT_DIR"), "/grpc.health.v1.descriptor")),
    },
];

/// The protocol between journal nodes.
pub use generated::journal::peer::v1 as peer;
/// Control entries, and the replicated state as it is stored on disk.
pub use generated::journal::state::v1 as state;
/// The journal's API for clients and operators.
pub use generated::journal::v1 as journal;

/// The standard gRPC health service.
pub use generated::grpc::health::v1 as health;
/// The standard gRPC reflection service, under its two names.
pub use generated::grpc::reflection::{v1 as reflection, v1alpha as reflection_v1alpha};
/// The etcd v3 API.
pub use generated::{authpb, etcdserverpb as etcd, mvccpb, v3electionpb, v3lockpb};

/// One module per package, nested like the packages, because the generated code refers to other
/// packages by relative paths (`super::`).
mod generated {
    #![allow(
        clippy::all,
        clippy::unwrap_used,
        rustdoc::all,
        missing_debug_implementations
    )]
    pub mod journal {
        pub mod v1 {
            tonic::include_proto!("journal.v1");
        }
        pub mod peer {
            pub mod v1 {
                tonic::include_proto!("journal.peer.v1");
            }
        }
        pub mod state {
            pub mod v1 {
                tonic::include_proto!("journal.state.v1");
            }
        }
    }
    pub mod etcdserverpb {
        tonic::include_proto!("etcdserverpb");
    }
    pub mod mvccpb {
        tonic::include_proto!("mvccpb");
    }
    pub mod authpb {
        tonic::include_proto!("authpb");
    }
    pub mod v3lockpb {
        tonic::include_proto!("v3lockpb");
    }
    pub mod v3electionpb {
        tonic::include_proto!("v3electionpb");
    }
    pub mod grpc {
        pub mod health {
            pub mod v1 {
                tonic::include_proto!("grpc.health.v1");
            }
        }
        pub mod reflection {
            pub mod v1 {
                tonic::include_proto!("grpc.reflection.v1");
            }
            pub mod v1alpha {
                tonic::include_proto!("grpc.reflection.v1alpha");
            }
        }
    }
}
