//! Tests the wire format with arbitrary input: no input makes a decoder panic, and every decoded
//! message survives a round trip.

use proptest::prelude::*;
use prost::Message;
use proto::{JournalName, NodeId, journal, peer};

/// Bytes that decode more often than random ones, because they consist of field tags and lengths.
fn almost_messages() -> impl Strategy<Value = Vec<u8>> {
    let field = (
        1..8u8,
        0..6u8,
        proptest::collection::vec(any::<u8>(), 0..12),
    );
    let fields = proptest::collection::vec(field, 0..8).prop_map(|fields| {
        let mut bytes = Vec::new();
        for (number, kind, content) in fields {
            bytes.push(number << 3 | kind);
            if kind == 2 {
                bytes.push(content.len() as u8);
            }
            bytes.extend(content);
        }
        bytes
    });
    prop_oneof![fields, proptest::collection::vec(any::<u8>(), 0..200)]
}

fn round_trips<M: Message + Default + PartialEq + std::fmt::Debug>(
    bytes: &[u8],
) -> Result<(), TestCaseError> {
    if let Ok(message) = M::decode(bytes) {
        let again = M::decode(message.encode_to_vec().as_slice());
        prop_assert_eq!(again, Ok(message));
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn any_bytes_decode_or_fail_without_a_panic(bytes in almost_messages()) {
        round_trips::<journal::AppendRequest>(&bytes)?;
        round_trips::<journal::AppendReply>(&bytes)?;
        round_trips::<journal::TailReply>(&bytes)?;
        round_trips::<journal::Refusal>(&bytes)?;
        round_trips::<journal::DescribeReply>(&bytes)?;
        round_trips::<journal::StatusReply>(&bytes)?;
        round_trips::<journal::ChangeMembersRequest>(&bytes)?;
        round_trips::<peer::AppendEntries>(&bytes)?;
        round_trips::<peer::AppendEntriesReply>(&bytes)?;
        round_trips::<peer::ControlRequest>(&bytes)?;
        round_trips::<peer::SnapshotRequest>(&bytes)?;
        round_trips::<peer::FetchReply>(&bytes)?;
    }

    #[test]
    fn entries_round_trip(
        journal_id in any::<u64>(),
        entries in proptest::collection::vec(
            (proptest::collection::vec(any::<u8>(), 0..100), any::<u32>(), any::<bool>()), 0..10,
        ),
    ) {
        let entries = entries
            .into_iter()
            .map(|(payload, crc, urgent)| journal::Entry { payload: payload.into(), crc, urgent, origin: None })
            .collect();
        let request = journal::AppendRequest { journal_id, entries, mark: None, at: None };
        prop_assert_eq!(journal::AppendRequest::decode(request.encode_to_vec().as_slice()), Ok(request));
    }

    #[test]
    fn a_printed_name_parses(text in "[a-z0-9._-]{0,70}|\\PC{0,20}") {
        if let Ok(name) = text.parse::<JournalName>() {
            prop_assert_eq!(name.as_str(), &text);
            prop_assert_eq!(name.to_string().parse::<JournalName>(), Ok(name));
            prop_assert!((1..=64).contains(&text.len()) && text.is_ascii());
        }
    }

    #[test]
    fn a_printed_node_id_parses(id in any::<u64>()) {
        let text = NodeId(id).to_string();
        prop_assert_eq!(text.len(), 16);
        prop_assert_eq!(text.parse::<NodeId>(), Ok(NodeId(id)));
    }
}
