//! Generates the server traits of the API's services, and the descriptors for gRPC reflection.
//! `ratoon-api` generates the message types.

use std::path::Path;

include!("../../proto/compile.rs");

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let descriptors = descriptors("ratoon/v1")?;
    let out = std::env::var("OUT_DIR")?;
    let encoded = prost::Message::encode_to_vec(&descriptors);
    std::fs::write(Path::new(&out).join("api_descriptors.bin"), encoded)?;
    tonic_prost_build::configure()
        .extern_path(".ratoon.v1", "::ratoon_api::v1")
        .codec_path("crate::api::codec::BoundedCodec")
        .build_client(false)
        .compile_fds(descriptors)?;
    Ok(())
}
