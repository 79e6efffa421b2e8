//! Generates the client side of the API's services, and the server side for this crate's tests. The
//! message types are in `ratoon-api`.

use std::path::Path;

include!("../../proto/compile.rs");

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let descriptors = descriptors("ratoon/v1")?;
    let out = std::env::var("OUT_DIR")?;
    for (side, is_client) in [("client", true), ("server", false)] {
        let directory = Path::new(&out).join(side);
        std::fs::create_dir_all(&directory)?;
        tonic_prost_build::configure()
            .extern_path(".ratoon.v1", "::ratoon_api::v1")
            .build_client(is_client)
            .build_server(!is_client)
            .out_dir(directory)
            .compile_fds(descriptors.clone())?;
    }
    Ok(())
}
