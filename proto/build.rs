//! Compiles the protocol files with a compiler written in Rust, so that `protoc` is not needed.

use std::path::PathBuf;

use protox::prost_reflect::prost::Message;
use protox::prost_reflect::prost_types::FileDescriptorProto;
use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let journal = [
        "proto/journal.proto",
        "proto/peer.proto",
        "proto/state.proto",
        "proto/grpc/reflection_v1alpha.proto",
    ];
    let etcd = [
        "proto/etcd.proto",
        "proto/etcd/lock.proto",
        "proto/etcd/election.proto",
        "proto/etcd/health.proto",
    ];
    println!("cargo::rerun-if-changed=proto");
    // `bytes(".")` gives every `bytes` field the type `Bytes`, so that a decoded payload is a slice
    // of the buffer in which it arrived, not a copy.
    let configure = || tonic_prost_build::configure().bytes(".");
    // `Entry.origin` is boxed because it is rarely set, and would otherwise enlarge every entry of
    // every append.
    let boxed = configure().boxed(".journal.v1.Entry.origin");
    let journal = protox::compile(journal, ["proto"])?;
    let etcd = protox::compile(etcd, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    for file in journal.file.iter().chain(&etcd.file) {
        let descriptor = FileDescriptorProto {
            source_code_info: None,
            ..file.clone()
        };
        std::fs::write(
            out.join(format!("{}.descriptor", file.package())),
            descriptor.encode_to_vec(),
        )?;
    }
    boxed
        .codec_path("crate::codec::BoundedCodec")
        .compile_fds(journal)?;
    let schema = schema(&DescriptorPool::from_file_descriptor_set(etcd.clone())?)?;
    std::fs::write(out.join("schema.rs"), schema)?;
    configure()
        .codec_path("crate::codec::EtcdCodec")
        .compile_fds(etcd)?;
    Ok(())
}

/// Generates the Rust source of the tables in `src/schema.rs`: one static for each message, and the
/// list of all methods.
fn schema(pool: &DescriptorPool) -> Result<String, String> {
    let mut code = String::new();
    for message in pool.all_messages() {
        let fields = message
            .fields()
            .map(|field| field_entry(&field))
            .collect::<Result<String, _>>()?;
        let ident = ident(&message);
        let name = message.full_name();
        code += &format!(
            "static {ident}: MessageSchema = MessageSchema {{ name: {name:?}, fields: &[{fields}] }};\n"
        );
    }
    code += "/// Every method, by service.\npub static METHODS: &[MethodSchema] = &[\n";
    for service in pool.services() {
        for method in service.methods() {
            code += &format!(
                "MethodSchema {{ path: \"/{}/{}\", request: &{}, response: &{}, streams_requests: {}, streams_responses: {} }},\n",
                service.full_name(),
                method.name(),
                ident(&method.input()),
                ident(&method.output()),
                method.is_client_streaming(),
                method.is_server_streaming(),
            );
        }
    }
    Ok(code + "];\n")
}

fn field_entry(field: &FieldDescriptor) -> Result<String, String> {
    let kind = match field.kind() {
        Kind::Bool => "FieldKind::Bool".to_owned(),
        Kind::Int64 => "FieldKind::Int64".to_owned(),
        Kind::Uint64 => "FieldKind::Uint64".to_owned(),
        Kind::Uint32 => "FieldKind::Uint32".to_owned(),
        Kind::String => "FieldKind::String".to_owned(),
        Kind::Bytes => "FieldKind::Bytes".to_owned(),
        Kind::Message(message) => format!("FieldKind::Message(&{})", ident(&message)),
        Kind::Enum(values) => {
            let values: String = values
                .values()
                .map(|it| format!("({:?}, {}), ", it.name(), it.number()))
                .collect();
            format!("FieldKind::Enum(&[{values}])")
        }
        other => {
            return Err(format!(
                "{}: `schema` has no kind {other:?} yet",
                field.full_name()
            ));
        }
    };
    let oneof = field
        .containing_oneof()
        .map(|oneof| oneof.name().to_owned());
    Ok(format!(
        "FieldSchema {{ number: {}, name: {:?}, json_name: {:?}, kind: {kind}, repeated: {}, oneof: {oneof:?} }}, ",
        field.number(),
        field.name(),
        field.json_name(),
        field.is_list(),
    ))
}

fn ident(message: &MessageDescriptor) -> String {
    message.full_name().replace('.', "_").to_uppercase()
}
