//! Builds the manifest of a directory.

use std::fs;
use std::path::Path;

use bytes::Bytes;
use ratoon_snapshot_proto::limits::MANIFEST_PARTS_MAX;
use ratoon_snapshot_proto::manifest::{Manifest, Sums, bounded};
use ratoon_snapshot_proto::{ClusterId, Index, Term, UnixTime};

use super::files::{identify, open_part_file, sum_file};
use crate::store::{DigestCache, StoreError};

/// Inputs of [`build_manifest`] besides the files. See [`Manifest`] for the common fields.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "`Manifest` explains them")]
pub struct BuildOptions<F = fn(&str) -> bool> {
    pub cluster: ClusterId,
    pub index: Index,
    pub term: Term,
    pub metadata: Bytes,
    pub chunk_bytes: u32,
    pub created_at: UnixTime,
    /// Whether the file with this name never changes. Its checksums are then cached.
    pub is_immutable: F,
    /// The generation of the state. Change it when the state is replaced, because the new state may
    /// reuse names and inodes.
    pub generation: u64,
}

/// The names of all files below a directory, sorted. Fails if there is anything else than files and
/// directories, or a name that is not UTF-8.
pub fn list_files(directory: &Path) -> Result<Vec<String>, StoreError> {
    let failed = |cause| StoreError::io(format!("listing {}", directory.display()), cause);
    let mut names = Vec::new();
    let mut unlisted = vec![String::new()];
    while let Some(prefix) = unlisted.pop() {
        for entry in fs::read_dir(directory.join(&prefix)).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let kind = entry.file_type().map_err(failed)?;
            match entry.file_name().to_str() {
                Some(name) if kind.is_dir() => unlisted.push(format!("{prefix}{name}/")),
                Some(name) if kind.is_file() => names.push(format!("{prefix}{name}")),
                _ => {
                    let name = format!("{prefix}{}", entry.file_name().display());
                    return Err(StoreError::Unexpected(name));
                }
            }
            bounded("files and directories", names.len() + unlisted.len(), MANIFEST_PARTS_MAX)?;
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Describes these files of a directory. It reads each once, unless `cache` knows it.
pub fn build_manifest(
    directory: &Path,
    names: Vec<String>,
    options: BuildOptions<impl Fn(&str) -> bool>,
    cache: &DigestCache,
) -> Result<Manifest, StoreError> {
    let mut parts = Vec::new();
    for name in names {
        parts.push(sum_part(directory, &name, &options, cache)?.into_part(name));
    }
    let BuildOptions { cluster, index, term, metadata, chunk_bytes, created_at, .. } = options;
    let manifest = Manifest { cluster, index, term, metadata, chunk_bytes, parts, created_at };
    manifest.validate()?;
    let names: Vec<&str> = manifest.parts.iter().map(|part| part.name.as_str()).collect();
    cache.keep_only(&names);
    Ok(manifest)
}

fn sum_part(
    directory: &Path,
    name: &str,
    options: &BuildOptions<impl Fn(&str) -> bool>,
    cache: &DigestCache,
) -> Result<Sums, StoreError> {
    let failed = |cause| StoreError::io(format!("reading part {name}"), cause);
    let file = open_part_file(&directory.join(name)).map_err(failed)?;
    if !(options.is_immutable)(name) {
        return sum_file(&file, options.chunk_bytes).map_err(failed);
    }
    let identity = identify(options.generation, &file.metadata().map_err(failed)?);
    if cache.is_corrupt(identity) {
        return Err(StoreError::SharedFileCorrupt(name.to_owned()));
    }
    if let Some(sums) = cache.get(name, identity, options.chunk_bytes) {
        return Ok(sums);
    }
    let sums = sum_file(&file, options.chunk_bytes).map_err(failed)?;
    cache.put(name, identity, options.chunk_bytes, &sums);
    Ok(sums)
}
