// Included by the build scripts.

/// Parses all files in a directory below `proto/` with protox, which does not need protoc.
#[allow(clippy::disallowed_methods, reason = "a build script reads the source")]
fn descriptors(
    directory: &str,
) -> Result<protox::prost_reflect::prost_types::FileDescriptorSet, Box<dyn std::error::Error>> {
    const ROOT: &str = "../../proto";
    println!("cargo:rerun-if-changed={ROOT}/ratoon/v1");
    println!("cargo:rerun-if-changed={ROOT}/{directory}");
    let mut files = Vec::new();
    for entry in std::fs::read_dir(format!("{ROOT}/{directory}"))? {
        files.push(entry?.path());
    }
    files.sort();
    Ok(protox::compile(files, [ROOT])?)
}
