//! Generates the server traits of the API's services, and the descriptors for gRPC reflection.
//! `ratoon-core` generates the message types.

use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../../proto");
    let services = [
        "backups",
        "changes",
        "clients",
        "cluster",
        "collections",
        "files",
        "links",
        "records",
        "snapshots",
    ];
    let files = services.map(|name| format!("ratoon/v1/{name}.proto"));
    let descriptors = protox::compile(files, ["../../proto"])?;
    let out = std::env::var("OUT_DIR")?;
    let encoded = prost::Message::encode_to_vec(&descriptors);
    std::fs::write(Path::new(&out).join("api_descriptors.bin"), encoded)?;
    tonic_prost_build::configure()
        .extern_path(".ratoon.v1", "::ratoon_core::proto::v1")
        .codec_path("crate::api::codec::BoundedCodec")
        .build_client(false)
        .compile_fds(descriptors)?;
    Ok(())
}
