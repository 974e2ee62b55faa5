//! The entry point for fuzzing the decoder of entries, and its sample inputs. Only tests and the
//! fuzz target use this module.

use bytes::Bytes;
use proto::Position;

use super::{Command, DecodeError, EntryBody, Put, decode, decoded_len, encode};

/// Decodes arbitrary bytes as a payload, and returns the outcome.
pub fn read(payload: &[u8]) -> &'static str {
    match decode(Bytes::copy_from_slice(payload)) {
        Ok(body) => {
            assert_eq!(decode(encode(&body)), Ok(body));
            if decoded_len(payload) == payload.len() {
                "plain"
            } else {
                "compressed"
            }
        }
        Err(DecodeError::UnknownContent { .. }) => "of unknown content",
        Err(DecodeError::UnknownFormat { .. }) => "of an unknown format",
        Err(DecodeError::Damaged) => "damaged",
        Err(DecodeError::Malformed(_)) => "malformed",
    }
}

/// A plain entry and two compressed ones.
pub fn corpus() -> Vec<Vec<u8>> {
    let entry = |puts: usize, value_bytes: usize| {
        let put = |number| {
            Command::Put(Put {
                key: format!("key-{number}").into(),
                value: vec![7; value_bytes].into(),
                ..Put::default()
            })
        };
        let body = EntryBody {
            producer: Position(1),
            seq: 1,
            status_report: None,
            commands: (0..puts).map(put).collect(),
            callers: Vec::new(),
        };
        encode(&body).to_vec()
    };
    vec![entry(2, 10), entry(1, 5000), entry(50, 100)]
}
