//! Generates tonic's clients of the API's services, and its servers for this crate's tests. The
//! message types are in `ratoon-api`.

include!("../../proto/compile.rs");

fn main() -> Built<()> {
    let descriptors = compile(&["ratoon/v1"])?.file_descriptor_set();
    for (side, is_client) in [("client", true), ("server", false)] {
        let directory = format!("{}/{side}", std::env::var("OUT_DIR")?);
        std::fs::create_dir_all(&directory)?;
        tonic_prost_build::configure()
            .extern_path(".ratoon.v1", "::ratoon_api::v1")
            .build_client(is_client)
            .build_server(!is_client)
            .generate_default_stubs(true)
            .out_dir(directory)
            .compile_fds(descriptors.clone())?;
    }
    Ok(())
}
