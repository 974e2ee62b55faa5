//! Tables that describe the messages and methods of etcd's protocol.
//!
//! Code that handles all messages alike, such as the JSON gateway, reads these tables, so no code
//! has to be generated for each message. `build.rs` generates the tables and the message types from
//! the same protocol files.

/// A message type.
#[derive(Debug)]
pub struct Message {
    pub name: &'static str,
    pub fields: &'static [Field],
}

#[derive(Debug)]
pub struct Field {
    pub number: u32,
    pub name: &'static str,
    /// The field's other name in JSON, in lower camel case.
    pub json_name: &'static str,
    pub kind: Kind,
    pub repeated: bool,
    /// A message sets at most one of the fields that have the same `oneof`.
    pub oneof: Option<&'static str>,
}

/// The type of a field's value. Lists only the types that etcd uses.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Bool,
    Int64,
    Uint64,
    Uint32,
    String,
    Bytes,
    /// The names of the values, and their numbers.
    Enum(&'static [(&'static str, i32)]),
    Message(&'static Message),
}

/// A gRPC method.
#[derive(Debug)]
pub struct Method {
    pub path: &'static str,
    pub request: &'static Message,
    pub response: &'static Message,
    pub streams_requests: bool,
    pub streams_responses: bool,
}

impl Message {
    /// The field with this name, in either spelling.
    pub fn field_named(&self, name: &str) -> Option<&'static Field> {
        self.fields
            .iter()
            .find(|field| field.json_name == name || field.name == name)
    }

    pub fn field(&self, number: u32) -> Option<&'static Field> {
        self.fields.iter().find(|field| field.number == number)
    }
}

/// The method with this gRPC path.
pub fn method(path: &str) -> Option<&'static Method> {
    METHODS.iter().find(|method| method.path == path)
}

include!(concat!(env!("OUT_DIR"), "/schema.rs"));
