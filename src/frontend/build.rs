//! Generates the server traits of the API's services, the descriptors for gRPC reflection, and the list of
//! the files of the console.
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
        .codec_path("crate::codec::BoundedCodec")
        .build_client(false)
        .compile_fds(descriptors)?;
    std::fs::write(Path::new(&out).join("console.rs"), console_files()?)?;
    Ok(())
}

/// An expression with the name and the content of each file of the console.
fn console_files() -> Result<String, Box<dyn std::error::Error>> {
    const CONSOLE: &str = "console";
    println!("cargo:rerun-if-changed={CONSOLE}");
    let mut files = String::new();
    for entry in walkdir::WalkDir::new(CONSOLE).sort_by_file_name() {
        let entry = entry?;
        if entry.file_type().is_file() {
            let name = entry.path().strip_prefix(CONSOLE)?;
            files += &format!(
                r#"({name:?}, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/{CONSOLE}/", {name:?}))),"#
            );
        }
    }
    Ok(format!("&[{files}]"))
}
