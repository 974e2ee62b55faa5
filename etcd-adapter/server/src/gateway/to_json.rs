//! Protobuf to JSON, as etcd's gateway writes it: fields have their names from the `.proto` files,
//! 64-bit numbers are strings, bytes are base64, enum values are names, and absent fields are
//! omitted.
//!
//! A [`JsonWriter`] walks the encoded message and writes its JSON in pieces. So a large response
//! needs memory only for its encoded form and one piece, instead of several times its length.

use std::io::Write;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use proto::schema::{FieldKind, FieldSchema, MessageSchema};

/// The bytes are not a message of this type. That never happens to responses, because this process
/// has encoded them.
#[derive(Debug, thiserror::Error)]
#[error("a malformed message")]
pub struct Malformed;

/// Writes one message. Elements of a repeated field must follow each other, as prost writes them.
pub struct JsonWriter {
    bytes: Bytes,
    at: usize,
    /// The outermost message, until writing begins.
    outermost: Option<&'static MessageSchema>,
    /// The message that is being written, and those that it is nested in.
    levels: Vec<Level>,
}

struct Level {
    message: &'static MessageSchema,
    /// Where the message ends in `bytes`.
    end: usize,
    /// Whether a field was written.
    begun: bool,
    /// Number of the repeated field whose array is open.
    array: Option<u32>,
}

impl JsonWriter {
    pub fn new(message: &'static MessageSchema, bytes: Bytes) -> JsonWriter {
        JsonWriter {
            bytes,
            at: 0,
            outermost: Some(message),
            levels: Vec::new(),
        }
    }

    fn enter(&mut self, message: &'static MessageSchema, end: usize, out: &mut Vec<u8>) {
        out.push(b'{');
        self.levels.push(Level {
            message,
            end,
            begun: false,
            array: None,
        });
    }

    /// Appends JSON until `out` has `enough` bytes; the last field may exceed that. Returns whether
    /// the message is complete.
    pub fn write(&mut self, out: &mut Vec<u8>, enough: usize) -> Result<bool, Malformed> {
        if let Some(message) = self.outermost.take() {
            self.enter(message, self.bytes.len(), out);
        }
        while let Some(level) = self.levels.last_mut() {
            if self.at == level.end {
                out.extend_from_slice(if level.array.is_some() { b"]}" } else { b"}" });
                self.levels.pop();
                continue;
            }
            if out.len() >= enough {
                return Ok(false);
            }
            let mut rest = &self.bytes[self.at..level.end];
            let (number, wire_type) = decode_key(&mut rest).map_err(|_| Malformed)?;
            let field = level.message.field(number).ok_or(Malformed)?;
            level.begin(field, out);
            let value = decode_varint(&mut rest).map_err(|_| Malformed)?;
            self.at = level.end - rest.len();
            match wire_type {
                WireType::Varint => write_number(field, value, out)?,
                WireType::LengthDelimited => {
                    let length = usize::try_from(value).map_err(|_| Malformed)?;
                    let content = rest.get(..length).ok_or(Malformed)?;
                    if let FieldKind::Message(message) = field.kind {
                        self.enter(message, self.at + length, out);
                        continue;
                    }
                    write_bytes(field, content, out)?;
                    self.at += length;
                }
                _ => return Err(Malformed),
            }
        }
        Ok(true)
    }
}

impl Level {
    /// Writes what comes before the value of a field: a comma, the field's name, the beginning of
    /// an array.
    fn begin(&mut self, field: &FieldSchema, out: &mut Vec<u8>) {
        if self.array == Some(field.number) {
            return out.push(b',');
        }
        if self.array.take().is_some() {
            out.push(b']');
        }
        if std::mem::replace(&mut self.begun, true) {
            out.push(b',');
        }
        let _ = write!(out, "\"{}\":", field.name);
        if field.repeated {
            out.push(b'[');
            self.array = Some(field.number);
        }
    }
}

fn write_number(field: &FieldSchema, value: u64, out: &mut Vec<u8>) -> Result<(), Malformed> {
    let written = match field.kind {
        FieldKind::Bool => write!(out, "{}", value != 0),
        FieldKind::Int64 => write!(out, "\"{}\"", value as i64),
        FieldKind::Uint64 => write!(out, "\"{value}\""),
        FieldKind::Uint32 => write!(out, "{}", value as u32),
        FieldKind::Enum(values) => {
            match values.iter().find(|(_, number)| *number == value as i32) {
                Some((name, _)) => write!(out, "\"{name}\""),
                None => write!(out, "{}", value as i32),
            }
        }
        FieldKind::String | FieldKind::Bytes | FieldKind::Message(_) => return Err(Malformed),
    };
    written.map_err(|_| Malformed)
}

fn write_bytes(field: &FieldSchema, value: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
    match field.kind {
        FieldKind::String => {
            let text = std::str::from_utf8(value).map_err(|_| Malformed)?;
            serde_json::to_writer(out, text).map_err(|_| Malformed)
        }
        FieldKind::Bytes => {
            write!(out, "\"{}\"", Base64Display::new(value, &STANDARD)).map_err(|_| Malformed)
        }
        _ => Err(Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::from_json;

    const TXN: &str = concat!(
        r#"{"header":{"cluster_id":"18446744073709551615","revision":"-1"},"succeeded":true,"responses":["#,
        r#"{"response_range":{"kvs":[{"key":"YQ==","value":"/+8="},{"key":"Yg=="}],"count":"2"}},"#,
        r#"{"response_txn":{}},{}]}"#
    );

    #[test]
    fn a_message_is_the_same_in_pieces_of_any_size() {
        let method = proto::schema::method("/etcdserverpb.KV/Txn").unwrap();
        let mut message = Vec::new();
        from_json::write(method.response, TXN.as_bytes(), &mut message).unwrap();
        for enough in [1, 20, 100, usize::MAX] {
            let mut writer = JsonWriter::new(method.response, message.clone().into());
            let mut all = Vec::new();
            loop {
                let mut piece = Vec::new();
                let is_complete = writer.write(&mut piece, enough).unwrap();
                all.extend(piece);
                if is_complete {
                    break;
                }
            }
            assert_eq!(String::from_utf8(all).unwrap(), TXN, "{enough}");
        }
    }

    /// `JsonWriter` cannot read packed fields, which is how protobuf encodes repeated numbers. So
    /// no response may have a repeated number.
    #[test]
    fn no_response_has_repeated_numbers() {
        fn check(message: &MessageSchema, depth: usize) {
            for field in message.fields {
                let is_number = !matches!(
                    field.kind,
                    FieldKind::String | FieldKind::Bytes | FieldKind::Message(_)
                );
                assert!(
                    !(field.repeated && is_number),
                    "{}.{}",
                    message.name,
                    field.name
                );
                if let FieldKind::Message(inner) = field.kind
                    && depth < 5
                {
                    check(inner, depth + 1);
                }
            }
        }
        proto::schema::METHODS
            .iter()
            .for_each(|method| check(method.response, 0));
    }
}
