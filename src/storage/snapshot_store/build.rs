//! Builds the manifest of a checkpoint directory.

use std::fs;
use std::path::Path;

use super::files::{identify, open_part_file, sum_file};
use ratoon_core::limits::MANIFEST_PARTS_MAX;
use ratoon_core::manifest::{Manifest, Part, is_part_name};
use ratoon_core::snapshots::{DigestCache, StoreError, Sums};
use ratoon_core::types::{ClusterId, ConfState, Index, Term};

/// Inputs of `build_manifest` besides the files of the checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BuildOptions {
    pub cluster: ClusterId,
    /// The last applied index in the checkpoint.
    pub index: Index,
    pub term: Term,
    pub conf_state: ConfState,
    /// Chunk size in bytes.
    pub chunk_bytes: u32,
    /// Generation of the state that the checkpoint was taken from.
    pub generation: u64,
    /// This node's wall clock.
    pub created_unix_ms: u64,
}

/// Describes every file of a checkpoint. Each file is read once; SST files found in `cache` are not
/// read. Files of RocksDB that contain no state (logs, lock) are skipped.
pub fn build_manifest(
    directory: &Path,
    options: BuildOptions,
    cache: &DigestCache,
) -> Result<Manifest, StoreError> {
    let mut parts = Vec::new();
    for name in part_names(directory)? {
        let sums = sum_part(directory, &name, &options, cache)
            .map_err(|cause| StoreError::io(format!("reading part {name}"), cause))?;
        parts.push(Part {
            name,
            bytes: sums.bytes,
            digest: sums.digest,
            chunk_crc32c: sums.chunk_crc32c,
        });
    }
    let names: Vec<&str> = parts.iter().map(|part| part.name.as_str()).collect();
    cache.keep_only(&names);
    let BuildOptions { cluster, index, term, conf_state, chunk_bytes, created_unix_ms, .. } =
        options;
    let manifest =
        Manifest { cluster, index, term, conf_state, chunk_bytes, parts, created_unix_ms };
    manifest.validate()?;
    Ok(manifest)
}

/// Names of the checkpoint files that belong to the snapshot, sorted.
fn part_names(directory: &Path) -> Result<Vec<String>, StoreError> {
    let failed = |cause| StoreError::io(format!("listing {}", directory.display()), cause);
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let metadata = entry.metadata().map_err(failed)?;
        if is_part_name(&name) && metadata.is_file() {
            names.push(name);
        } else if !is_skipped(&name, metadata.len()) {
            return Err(StoreError::Unexpected(name));
        }
        if names.len() > MANIFEST_PARTS_MAX {
            return Err(StoreError::Unexpected(format!("more than {MANIFEST_PARTS_MAX} files")));
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// The state has no write-ahead log, so its log files are empty. RocksDB recreates the others.
fn is_skipped(name: &str, bytes: u64) -> bool {
    name == "LOCK" || name == "IDENTITY" || name == "LOG" || (name.ends_with(".log") && bytes == 0)
}

fn sum_part(
    directory: &Path,
    name: &str,
    options: &BuildOptions,
    cache: &DigestCache,
) -> std::io::Result<Sums> {
    let file = open_part_file(&directory.join(name))?;
    if !name.ends_with(".sst") {
        return sum_file(&file, options.chunk_bytes);
    }
    let identity = identify(options.generation, &file.metadata()?);
    if cache.is_damaged(identity) {
        return Err(std::io::Error::other(
            "it is corrupt, and the live state shares it: run `ratoon scrub --now`",
        ));
    }
    if let Some(sums) = cache.get(name, identity, options.chunk_bytes) {
        return Ok(sums);
    }
    let sums = sum_file(&file, options.chunk_bytes)?;
    cache.put(name, identity, options.chunk_bytes, &sums);
    Ok(sums)
}
