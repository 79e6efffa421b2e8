//! Generates the bindings, and links the library that `prepare-rocksdb` provides for the profile.

use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::process::{Command, Stdio};

const PREPARE: &str = "../prepare-rocksdb";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PREPARE}");
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rerun-if-env-changed=ROCKSDB_STATIC");

    // Generate the bindings from the header in the sources.
    let header = prepare(&["sources"])?.join("rocksdb/include/rocksdb/c.h");
    let bindings = bindgen::builder().header(header.to_string_lossy()).allowlist_item("rocksdb_.*");
    let output = PathBuf::from(env::var("OUT_DIR")?).join("bindings.rs");
    bindings.derive_debug(false).generate()?.write_to_file(output)?;

    // Choose the user's own library, or ours.
    let (directory, is_static) = if let Some(directory) = env::var_os("ROCKSDB_LIB_DIR") {
        (directory.into(), env::var_os("ROCKSDB_STATIC").is_some())
    } else {
        let library = prepare(&[&env::var("PROFILE")?, &env::var("CARGO_CFG_TARGET_ARCH")?])?;
        println!("cargo::rerun-if-changed={}", library.display());
        (library.with_file_name(""), library.ends_with("librocksdb.a"))
    };

    let kind = if is_static { "static:-bundle" } else { "dylib" };
    println!("cargo::rustc-link-search=native={}", directory.display());
    println!("cargo::rustc-link-lib={kind}=rocksdb");
    println!("cargo::rustc-link-lib=dylib=stdc++");
    Ok(())
}

/// Runs the script, and returns the path that it prints.
fn prepare(arguments: &[&str]) -> Result<PathBuf, Box<dyn Error>> {
    let output = Command::new(PREPARE).args(arguments).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err("RocksDB is not available; building it needs Linux and a C++ compiler".into());
    }
    Ok(String::from_utf8(output.stdout)?.trim_end().into())
}
