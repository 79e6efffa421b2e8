// Included by the build scripts of the features that have messages of their own.

include!("compile.rs");

/// Generates the messages that only one feature knows, from `proto/ratoon/FEATURE/v1`.
fn generate_messages_of(feature: &str) -> Built<()> {
    let compiler = compile(&["ratoon/v1", "ratoon/internal/v1", &format!("ratoon/{feature}/v1")])?;
    let mut config = prost_build::Config::new();
    config.bytes(["."]).btree_map(["."]).extern_path(".ratoon.v1", "::ratoon_model::proto::v1");
    config.extern_path(".ratoon.internal.v1", "::ratoon_model::proto::internal::v1");
    Ok(config.compile_fds(compiler.file_descriptor_set())?)
}
