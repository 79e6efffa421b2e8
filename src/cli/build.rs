//! Generates the server side of the API's services, for the fake node of this crate's tests, and
//! lets `--version` name a quick build.

include!("../../proto/compile.rs");

fn main() -> Built<()> {
    let is_release = std::env::var("PROFILE")? == "release";
    let remark = if is_release { "" } else { " (quick build: not optimised, not for production)" };
    println!("cargo:rustc-env=VERSION_REMARK={remark}");
    tonic_prost_build::configure()
        .extern_path(".ratoon.v1", "::ratoon_api::v1")
        .build_client(false)
        .generate_default_stubs(true)
        .compile_fds(compile(&["ratoon/v1"])?.file_descriptor_set())?;
    Ok(())
}
