//! Generates the server side of the API's services, for the fake node of this crate's tests.

include!("../../proto/compile.rs");

fn main() -> Result<(), Box<dyn std::error::Error>> {
    tonic_prost_build::configure()
        .extern_path(".ratoon.v1", "::ratoon_api::v1")
        .build_client(false)
        .compile_fds(descriptors("ratoon/v1")?)?;
    Ok(())
}
