//! Encodes and decodes refusals on the wire. No other module knows their format.
//!
//! A refusal travels in one of two ways. A refused call ends with a gRPC status that has a
//! `Refusal` among its details. On an append stream, a message with a `Refusal` says why entries
//! were rejected. A status without a `Refusal` in its details leaves the outcome of the call
//! unknown.

use prost::Message;
use proto::journal as wire;
use tonic::{Code, Status};

use crate::error::{Error, Refusal, RefusalReason};

/// Size limit of a refusal's message, in bytes. Longer messages are cut, because a refusal travels
/// in HTTP/2 trailers, whose size is limited.
pub const MESSAGE_BYTES_MAX: usize = 1024;

/// The type of a `Refusal` among the details of a status.
const TYPE_URL: &str = "type.googleapis.com/journal.v1.Refusal";

/// `google.rpc.Status`, which the trailer `grpc-status-details-bin` must hold. It repeats the code
/// and the message of the call, and the libraries of Go and Python fail if they differ.
#[derive(Message)]
struct RichStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Detail>,
}

/// `google.protobuf.Any`.
#[derive(Message)]
struct Detail {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

impl Refusal {
    /// Decodes the refusal from the status details, if there is one.
    pub fn of_status(status: &Status) -> Option<Refusal> {
        let details = RichStatus::decode(status.details()).ok()?.details;
        let detail = details.iter().find(|detail| detail.type_url == TYPE_URL)?;
        wire::Refusal::decode(&detail.value[..])
            .ok()
            .map(Refusal::from)
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        let code = code_of(refusal.reason);
        let wire = wire::Refusal::from(refusal);
        let details = vec![Detail {
            type_url: TYPE_URL.into(),
            value: wire.encode_to_vec(),
        }];
        let rich = RichStatus {
            code: code.into(),
            message: wire.message.clone(),
            details,
        };
        Status::with_details(code, wire.message, rich.encode_to_vec().into())
    }
}

impl From<Refusal> for wire::Refusal {
    fn from(refusal: Refusal) -> wire::Refusal {
        wire::Refusal {
            reason: wire::Reason::from(refusal.reason).into(),
            message: cut(refusal.message),
            leader: refusal.leader.map(|address| wire::NodeAddress {
                node_id: 0,
                address: cut(address),
            }),
        }
    }
}

impl From<wire::Refusal> for Refusal {
    fn from(refusal: wire::Refusal) -> Refusal {
        // A number that this version does not know becomes `Unspecified`.
        let reason = refusal.reason().into();
        let leader = refusal
            .leader
            .map(|node| node.address)
            .filter(|address| !address.is_empty());
        Refusal {
            reason,
            message: refusal.message,
            leader,
        }
    }
}

/// Maps a failed call's status to the error that its caller sees.
pub fn error_of_status(status: &Status) -> Error {
    match Refusal::of_status(status) {
        Some(refusal) => Error::Refused(refusal),
        None => match status.code() {
            Code::Unimplemented => Error::Protocol(format!(
                "the node does not know this call: {}",
                status.message()
            )),
            Code::Unavailable => Error::Unavailable(message_with_cause(status)),
            code => Error::Unavailable(format!(
                "{}: {}",
                code.description(),
                message_with_cause(status)
            )),
        },
    }
}

/// The status message with its root cause, because "transport error" alone explains nothing.
fn message_with_cause(status: &Status) -> String {
    let first = std::error::Error::source(status);
    let root = std::iter::successors(first, |error| error.source())
        .last()
        .map(ToString::to_string);
    match root.filter(|root| root != status.message()) {
        Some(root) => format!("{}: {root}", status.message()),
        None => status.message().to_owned(),
    }
}

/// Whether no node can have received the call: it failed before a connection was established, or
/// HTTP/2 refused it.
pub fn never_sent(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    crate::retry::is_unseen(status)
}

/// Maps each `RefusalReason` to its wire counterpart. Conversions in both directions use this
/// table.
const REASONS: [(RefusalReason, wire::Reason); 22] = [
    (RefusalReason::Unspecified, wire::Reason::Unspecified),
    (RefusalReason::NotLeader, wire::Reason::NotLeader),
    (RefusalReason::Moved, wire::Reason::Moved),
    (RefusalReason::NoQuorum, wire::Reason::NoQuorum),
    (RefusalReason::OutOfSpace, wire::Reason::OutOfSpace),
    (RefusalReason::Quota, wire::Reason::Quota),
    (RefusalReason::TooLarge, wire::Reason::TooLarge),
    (RefusalReason::BadChecksum, wire::Reason::BadChecksum),
    (RefusalReason::StreamEnded, wire::Reason::StreamEnded),
    (RefusalReason::ShuttingDown, wire::Reason::ShuttingDown),
    (RefusalReason::NoSuchJournal, wire::Reason::NoSuchJournal),
    (RefusalReason::Forbidden, wire::Reason::Forbidden),
    (RefusalReason::Invalid, wire::Reason::Invalid),
    (RefusalReason::ChangeUnderWay, wire::Reason::ChangeUnderWay),
    (RefusalReason::Exists, wire::Reason::Exists),
    (RefusalReason::WrongCluster, wire::Reason::WrongCluster),
    (RefusalReason::NotReady, wire::Reason::NotReady),
    (RefusalReason::Rate, wire::Reason::Rate),
    (RefusalReason::Closed, wire::Reason::Closed),
    (RefusalReason::Forked, wire::Reason::Forked),
    (RefusalReason::Conflict, wire::Reason::Conflict),
    (RefusalReason::Syncing, wire::Reason::Syncing),
];

impl From<RefusalReason> for wire::Reason {
    fn from(reason: RefusalReason) -> wire::Reason {
        REASONS
            .iter()
            .find(|pair| pair.0 == reason)
            .map_or(wire::Reason::Unspecified, |pair| pair.1)
    }
}

impl From<wire::Reason> for RefusalReason {
    fn from(reason: wire::Reason) -> RefusalReason {
        REASONS
            .iter()
            .find(|pair| pair.1 == reason)
            .map_or(RefusalReason::Unspecified, |pair| pair.0)
    }
}

/// The nearest gRPC code, for clients that look only at the code.
fn code_of(reason: RefusalReason) -> Code {
    match reason {
        RefusalReason::Unspecified => Code::Unknown,
        RefusalReason::NotLeader
        | RefusalReason::Moved
        | RefusalReason::NoQuorum
        | RefusalReason::ShuttingDown
        | RefusalReason::NotReady
        | RefusalReason::Syncing => Code::Unavailable,
        RefusalReason::OutOfSpace | RefusalReason::Quota | RefusalReason::Rate => {
            Code::ResourceExhausted
        }
        RefusalReason::TooLarge | RefusalReason::BadChecksum | RefusalReason::Invalid => {
            Code::InvalidArgument
        }
        RefusalReason::StreamEnded | RefusalReason::Conflict => Code::Aborted,
        RefusalReason::NoSuchJournal => Code::NotFound,
        RefusalReason::Forbidden => Code::PermissionDenied,
        RefusalReason::ChangeUnderWay
        | RefusalReason::WrongCluster
        | RefusalReason::Closed
        | RefusalReason::Forked => Code::FailedPrecondition,
        RefusalReason::Exists => Code::AlreadyExists,
    }
}

fn cut(mut text: String) -> String {
    if text.len() > MESSAGE_BYTES_MAX {
        let mut end = MESSAGE_BYTES_MAX;
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_reason() -> impl Strategy<Value = RefusalReason> {
        (0..REASONS.len()).prop_map(|index| REASONS[index].0)
    }

    fn any_refusal() -> impl Strategy<Value = Refusal> {
        (
            any_reason(),
            ".{1,200}",
            proptest::option::of("[a-z0-9.:]{1,40}"),
        )
            .prop_map(|(reason, message, leader)| Refusal {
                reason,
                message,
                leader,
            })
    }

    proptest! {
        #[test]
        fn a_refusal_survives_a_status(refusal in any_refusal()) {
            let status = Status::from(refusal.clone());
            prop_assert_ne!(status.code(), Code::Ok);
            prop_assert_eq!(Refusal::of_status(&status), Some(refusal.clone()));
            prop_assert_eq!(error_of_status(&status), Error::Refused(refusal));
        }

        #[test]
        fn a_refusal_survives_headers(refusal in any_refusal()) {
            let mut headers = http::HeaderMap::new();
            Status::from(refusal.clone()).add_header(&mut headers).unwrap();
            let status = Status::from_header_map(&headers).unwrap();
            prop_assert_eq!(Refusal::of_status(&status), Some(refusal));
        }

        #[test]
        fn a_long_message_is_cut_and_stays_text(message in "\\PC{900,1500}") {
            let wire = wire::Refusal::from(Refusal::new(RefusalReason::Invalid, message.clone()));
            prop_assert!(wire.message.len() <= MESSAGE_BYTES_MAX);
            prop_assert!(message.starts_with(&wire.message));
        }

        #[test]
        fn any_details_and_reason_number_decode(details in any::<Vec<u8>>(), number in any::<i32>()) {
            let status = Status::with_details(Code::Unknown, "", details.into());
            let _ = Refusal::of_status(&status);
            let unknown = wire::Refusal { reason: number, ..Default::default() };
            let known = wire::Reason::try_from(number).is_ok();
            prop_assert_eq!(Refusal::from(unknown).reason == RefusalReason::Unspecified, !known || number == 0);
        }
    }

    #[test]
    fn every_wire_reason_maps_to_its_own_reason() {
        for number in 0.. {
            let Ok(wire) = wire::Reason::try_from(number) else {
                assert_eq!(
                    number as usize,
                    REASONS.len(),
                    "a reason is missing from the table"
                );
                break;
            };
            assert_eq!(wire::Reason::from(RefusalReason::from(wire)), wire);
        }
    }

    #[test]
    fn a_refusal_with_an_empty_message_arrives_as_a_refusal() {
        let status = Status::from(Refusal::new(RefusalReason::Unspecified, ""));
        assert_eq!(
            Refusal::of_status(&status).map(|refusal| refusal.reason),
            Some(RefusalReason::Unspecified)
        );
    }

    /// A proxy may add details of its own to the failure of a call that had its effect.
    #[test]
    fn details_of_another_type_are_not_a_refusal() {
        let details = vec![Detail {
            type_url: "type.googleapis.com/google.rpc.RetryInfo".into(),
            value: Vec::new(),
        }];
        let rich = RichStatus {
            code: Code::Unavailable.into(),
            message: String::new(),
            details,
        };
        assert_eq!(
            Refusal::of_status(&Status::with_details(
                Code::Unavailable,
                "",
                rich.encode_to_vec().into()
            )),
            None
        );
    }

    #[test]
    fn a_status_without_details_is_not_a_refusal() {
        let status = Status::unavailable("the connection broke");
        assert_eq!(Refusal::of_status(&status), None);
        assert!(matches!(error_of_status(&status), Error::Unavailable(_)));
    }
}
