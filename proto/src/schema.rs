//! Tables that describe the messages and methods of etcd's protocol.
//!
//! Code that handles all messages alike, such as the JSON gateway, reads these tables, so no code
//! has to be generated for each message. `build.rs` generates the tables and the message types from
//! the same protocol files.

/// A message type.
#[derive(Debug)]
pub struct MessageSchema {
    pub name: &'static str,
    pub fields: &'static [FieldSchema],
}

#[derive(Debug)]
pub struct FieldSchema {
    pub number: u32,
    pub name: &'static str,
    /// The field's other name in JSON, in lower camel case.
    pub json_name: &'static str,
    pub kind: FieldKind,
    pub repeated: bool,
    /// A message sets at most one of the fields that have the same `oneof`.
    pub oneof: Option<&'static str>,
}

/// The type of a field's value. Lists only the types that etcd uses.
#[derive(Debug, Clone, Copy)]
pub enum FieldKind {
    Bool,
    Int64,
    Uint64,
    Uint32,
    String,
    Bytes,
    /// The names of the values, and their numbers.
    Enum(&'static [(&'static str, i32)]),
    Message(&'static MessageSchema),
}

/// A gRPC method.
#[derive(Debug)]
pub struct MethodSchema {
    pub path: &'static str,
    pub request: &'static MessageSchema,
    pub response: &'static MessageSchema,
    pub streams_requests: bool,
    pub streams_responses: bool,
}

impl MessageSchema {
    /// The field with this name, in either spelling.
    pub fn field_named(&self, name: &str) -> Option<&'static FieldSchema> {
        self.fields
            .iter()
            .find(|field| field.json_name == name || field.name == name)
    }

    pub fn field(&self, number: u32) -> Option<&'static FieldSchema> {
        self.fields.iter().find(|field| field.number == number)
    }
}

/// The method with this gRPC path.
pub fn method(path: &str) -> Option<&'static MethodSchema> {
    METHODS.iter().find(|method| method.path == path)
}

include!(concat!(env!("OUT_DIR"), "/schema.rs"));
