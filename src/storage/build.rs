//! Links the RocksDB library that `prepare-rocksdb` provides for the profile.
//!
//! `librocksdb-sys` compiles RocksDB unless `ROCKSDB_LIB_DIR` is set, but cargo cannot set a variable per
//! profile. So `.cargo/config.toml` sets a placeholder, and this script adds the real directory.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};

const PLACEHOLDER: &str = "chosen-by-ratoon-storage";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if env::var_os("ROCKSDB_LIB_DIR").is_none_or(|directory| directory != PLACEHOLDER) {
        // `librocksdb-sys` links the user's own library, or compiles one.
        return Ok(());
    }
    let prepared = Command::new("./prepare-rocksdb")
        .args([env::var("PROFILE")?, env::var("CARGO_CFG_TARGET_ARCH")?])
        .stderr(Stdio::inherit())
        .output()?;
    if !prepared.status.success() {
        return Err("RocksDB is not available: run `make prepare`".into());
    }
    let library = Path::new(str::from_utf8(&prepared.stdout)?.trim_end());
    let directory = library.parent().ok_or("prepare-rocksdb has printed no path")?;
    println!("cargo::rerun-if-changed=prepare-rocksdb");
    println!("cargo::rerun-if-changed={}", library.display());
    println!("cargo::rustc-link-search=native={}", directory.display());
    if library.ends_with("librocksdb.a") {
        // GNU ld must see the library before lz4 and zstd, which it calls.
        println!("cargo::rustc-link-lib=static:-bundle,+whole-archive=rocksdb");
    }
    Ok(())
}
