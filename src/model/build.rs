//! Generates the messages between nodes, and the entries of the Raft log.

use protox::prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use protox::prost_reflect::prost_types::source_code_info::Location;
use protox::prost_reflect::prost_types::{DescriptorProto, FieldDescriptorProto};

include!("../../proto/compile.rs");

fn main() -> Built<()> {
    let compiler = compile(&["ratoon/v1", "ratoon/internal/v1"])?;
    let mut logged = Rpc::all(&compiler.descriptor_pool())?;
    logged.retain(|rpc| rpc.command().is_some());

    let mut descriptors = compiler.file_descriptor_set();
    let entry = descriptors.file.iter_mut().find(|file| file.name().ends_with("/entry.proto"));
    let entry = entry.ok_or("there is no entry.proto")?;
    let position = entry.message_type.iter().position(|message| message.name() == "Request");
    let position = position.ok_or("entry.proto has no Request")?;
    let request = &mut entry.message_type[position];
    for rpc in &logged {
        // prost looks for the comment of each field: in message_type (4), then in field (2).
        let path = vec![4, position as i32, 2, request.field.len() as i32];
        let locations = &mut entry.source_code_info.get_or_insert_default().location;
        locations.push(Location { path, ..Default::default() });
        add_command(request, rpc)?;
    }
    generate("conversions.rs", conversions(request))?;

    let mut config = prost_build::Config::new();
    config.bytes(["."]).btree_map(["."]).extern_path(".ratoon.v1", "::ratoon_api::v1");
    Ok(config.compile_fds(descriptors)?)
}

fn add_command(request: &mut DescriptorProto, rpc: &Rpc) -> Built<()> {
    if let Some(other) = request.field.iter().find(|field| field.number == rpc.command()) {
        let free = request.field.iter().map(FieldDescriptorProto::number).max().unwrap_or(0) + 1;
        let (name, other) = (rpc.method.name(), other.name());
        return Err(format!("rpc {name} has the command number of {other}; try {free}").into());
    }
    request.field.push(FieldDescriptorProto {
        name: Some(rpc.function()),
        number: rpc.command(),
        label: Some(Label::Optional.into()),
        r#type: Some(Type::Message.into()),
        type_name: Some(format!(".{}", rpc.method.input().full_name())),
        oneof_index: Some(0),
        ..Default::default()
    });
    Ok(())
}

/// Generates `From<Message> for Command` for each command that is a message.
fn conversions(request: &DescriptorProto) -> String {
    let mut conversions = String::new();
    for field in &request.field {
        if field.oneof_index.is_none() || field.r#type() != Type::Message {
            continue;
        }

        let variant = field.name().to_upper_camel_case();
        let message = field.type_name().replace(".ratoon.v1.", "v1::");
        let message = message.replace(".ratoon.internal.v1.", "internal::");
        conversions += &format!(
            "impl From<{message}> for Command {{
                fn from(message: {message}) -> Command {{ Command::{variant}(message) }}
            }}\n"
        );
    }
    conversions
}
