//! JSON to protobuf, by proto3's rules for JSON as etcd applies them.
//!
//! A field name may be in snake_case or camelCase, 64-bit numbers may be strings, bytes are base64,
//! enum values are names or numbers, and `null` counts as an absent field. Unknown fields and
//! unknown names of enum values are ignored. It is an error to set a field twice, or to set two
//! fields of the same `oneof`.
//!
//! serde_json parses the text, and each value is written directly into the protobuf message. There
//! is no intermediate representation, so a request needs memory only for its text and its message.

use std::fmt;

use base64::Engine;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint};
use proto::schema::{FieldKind, FieldSchema, MessageSchema};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_padding_mode(DecodePaddingMode::Indifferent)
    .with_decode_allow_trailing_bits(true);
const BASE64: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
const BASE64_URL: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);
/// Bytes reserved for the length prefix of a nested message. The length is known only after the
/// message is written, so the prefix has a fixed size and is filled in afterwards. Five varint
/// bytes hold 35 bits, enough for any gRPC message. A smaller length is padded with zero bits,
/// which protobuf allows.
const LENGTH_BYTES: usize = 5;

/// Appends the protobuf message that this JSON object stands for.
pub fn write(
    message: &'static MessageSchema,
    json: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), serde_json::Error> {
    Content { message, out }.deserialize(&mut serde_json::Deserializer::from_slice(json))
}

/// The fields of a message, from a JSON object.
struct Content<'a> {
    message: &'static MessageSchema,
    out: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for Content<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Content<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object for {}", self.message.name)
    }

    fn visit_map<M: MapAccess<'de>>(self, mut object: M) -> Result<(), M::Error> {
        let mut seen: Vec<&'static FieldSchema> = Vec::new();
        let mut oneofs: Vec<&'static str> = Vec::new();
        while let Some(field) = object.next_key_seed(Name(self.message))? {
            let Some(field) = field else {
                object.next_value::<IgnoredAny>()?;
                continue;
            };
            if seen.iter().any(|other| other.number == field.number) {
                return Err(M::Error::custom(format_args!(
                    "duplicate field {}",
                    field.name
                )));
            }
            seen.push(field);
            let is_set = object.next_value_seed(Value {
                field,
                is_element: false,
                out: self.out,
            })?;
            if let Some(oneof) = field.oneof.filter(|_| is_set) {
                if oneofs.contains(&oneof) {
                    return Err(M::Error::custom(format_args!(
                        "{}: {oneof} is already set",
                        field.name
                    )));
                }
                oneofs.push(oneof);
            }
        }
        Ok(())
    }
}

/// The name of a field. `None` if the message has no such field.
struct Name(&'static MessageSchema);

impl<'de> DeserializeSeed<'de> for Name {
    type Value = Option<&'static FieldSchema>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        json.deserialize_str(self)
    }
}

impl Visitor<'_> for Name {
    type Value = Option<&'static FieldSchema>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.0.field_named(name))
    }
}

/// The value of a field, or one element of a repeated field. Deserializing it returns whether the
/// field was set: `null` and unknown names of enum values leave the field unset.
struct Value<'a> {
    field: &'static FieldSchema,
    is_element: bool,
    out: &'a mut Vec<u8>,
}

impl Value<'_> {
    fn is_list(&self) -> bool {
        self.field.repeated && !self.is_element
    }

    /// Writes a varint, which is protobuf's encoding for all numeric types that are used here.
    fn number(self, value: u64) -> bool {
        encode_key(self.field.number, WireType::Varint, self.out);
        encode_varint(value, self.out);
        true
    }

    fn bytes(self, value: &[u8]) -> bool {
        encode_key(self.field.number, WireType::LengthDelimited, self.out);
        encode_varint(value.len() as u64, self.out);
        self.out.extend_from_slice(value);
        true
    }

    fn invalid<E: Error>(&self) -> E {
        E::custom(format_args!(
            "invalid value for the field {}",
            self.field.name
        ))
    }

    /// Writes an integer if it is in the range of the field's type.
    fn integer<E: Error>(self, value: i128) -> Result<bool, E> {
        let value = match self.field.kind {
            _ if self.is_list() => None,
            // Protobuf sign-extends negative 32-bit numbers to 64 bits.
            FieldKind::Enum(_) => i32::try_from(value)
                .ok()
                .map(|value| i64::from(value) as u64),
            FieldKind::Int64 => i64::try_from(value).ok().map(|value| value as u64),
            FieldKind::Uint64 => u64::try_from(value).ok(),
            FieldKind::Uint32 => u32::try_from(value).ok().map(u64::from),
            _ => None,
        };
        match value {
            Some(value) => Ok(self.number(value)),
            None => Err(self.invalid()),
        }
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value for the field {}", self.field.name)
    }

    fn visit_unit<E: Error>(self) -> Result<bool, E> {
        if self.is_element {
            Err(self.invalid())
        } else {
            Ok(false)
        }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<bool, E> {
        match self.field.kind {
            FieldKind::Bool if !self.is_list() => Ok(self.number(value.into())),
            _ => Err(self.invalid()),
        }
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<bool, E> {
        self.integer(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<bool, E> {
        self.integer(value.into())
    }

    /// Accepts a float without a fraction as an integer, because some clients write large integers
    /// with an exponent.
    fn visit_f64<E: Error>(self, value: f64) -> Result<bool, E> {
        if value.fract() == 0.0 {
            self.integer(value as i128)
        } else {
            Err(self.invalid())
        }
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<bool, E> {
        match self.field.kind {
            _ if self.is_list() => Err(self.invalid()),
            FieldKind::String => Ok(self.bytes(value.as_bytes())),
            FieldKind::Bytes => {
                let engine = if value.contains(['-', '_']) {
                    &BASE64_URL
                } else {
                    &BASE64
                };
                match engine.decode(value) {
                    Ok(value) => Ok(self.bytes(&value)),
                    Err(_) => Err(self.invalid()),
                }
            }
            FieldKind::Enum(values) => match values.iter().find(|(name, _)| *name == value) {
                Some((_, number)) => self.integer((*number).into()),
                None => Ok(false),
            },
            FieldKind::Int64 | FieldKind::Uint64 | FieldKind::Uint32 => {
                match (value.parse::<i128>(), value.parse::<f64>()) {
                    (Ok(number), _) => self.integer(number),
                    (_, Ok(number)) => self.visit_f64(number),
                    _ => Err(self.invalid()),
                }
            }
            FieldKind::Bool | FieldKind::Message(_) => Err(self.invalid()),
        }
    }

    fn visit_seq<S: SeqAccess<'de>>(self, mut array: S) -> Result<bool, S::Error> {
        if !self.is_list() {
            return Err(self.invalid());
        }
        while array
            .next_element_seed(Value {
                is_element: true,
                out: &mut *self.out,
                ..self
            })?
            .is_some()
        {}
        Ok(true)
    }

    fn visit_map<M: MapAccess<'de>>(self, object: M) -> Result<bool, M::Error> {
        let FieldKind::Message(message) = self.field.kind else {
            return Err(self.invalid());
        };
        if self.is_list() {
            return Err(self.invalid());
        }
        encode_key(self.field.number, WireType::LengthDelimited, self.out);
        let start = self.out.len() + LENGTH_BYTES;
        self.out.resize(start, 0);
        Content {
            message,
            out: &mut *self.out,
        }
        .visit_map(object)?;
        let length = self.out.len() - start;
        for (place, byte) in self.out[start - LENGTH_BYTES..start].iter_mut().enumerate() {
            let continuation_bit = if place + 1 < LENGTH_BYTES { 0x80 } else { 0 };
            *byte = (length >> (7 * place)) as u8 & 0x7f | continuation_bit;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;
    use proto::etcd::compare::{CompareResult, TargetUnion};
    use proto::etcd::request_op::Request;
    use proto::etcd::{Compare, PutRequest, RequestOp, TxnRequest};

    fn txn(json: &str) -> Result<TxnRequest, String> {
        let method = proto::schema::method("/etcdserverpb.KV/Txn").unwrap();
        let mut message = Vec::new();
        write(method.request, json.as_bytes(), &mut message).map_err(|error| error.to_string())?;
        Ok(TxnRequest::decode(&message[..]).unwrap())
    }

    #[test]
    fn nested_messages_are_read_from_json() {
        let read = txn(
            r#"{"compare": [{"key": "YQ==", "result": "LESS", "target": 1, "createRevision": "5"}, {}],
            "success": [{"request_txn": {"failure": [{"requestPut": {"value": "__-_", "lease": -1, "prev_kv": true}}]}}],
            "failure": null, "unknown": [{"a": "]"}]}"#,
        );
        let result = CompareResult::Less.into();
        let target_union = Some(TargetUnion::CreateRevision(5));
        let compare = Compare {
            key: "a".into(),
            result,
            target: 1,
            target_union,
            ..Default::default()
        };
        let put = PutRequest {
            value: vec![255, 255, 191].into(),
            lease: -1,
            prev_kv: true,
            ..Default::default()
        };
        let inner = TxnRequest {
            failure: vec![RequestOp {
                request: Some(Request::RequestPut(put)),
            }],
            ..Default::default()
        };
        let success = vec![RequestOp {
            request: Some(Request::RequestTxn(inner)),
        }];
        let compare = vec![compare, Compare::default()];
        assert_eq!(
            read,
            Ok(TxnRequest {
                compare,
                success,
                failure: Vec::new()
            })
        );
    }

    #[test]
    fn excessive_nesting_is_refused() {
        let deep = r#"{"success":[{"request_txn":"#.repeat(10_000);
        assert!(txn(&deep).unwrap_err().contains("recursion limit"));
    }
}
