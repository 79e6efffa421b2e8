//! Describes a RocksDB checkpoint as a snapshot.

use std::path::Path;
use std::{fs, io};

use ratoon_model::manifest::{check, is_immutable, is_part_name};
use ratoon_snapshot_io::store::{
    self, BuildOptions, DigestCache, PartSource, StoreError, list_files,
};
use ratoon_snapshot_proto::manifest::{Manifest, Part};

use crate::StateDb;

/// Describes every file that contains state. Fails if the checkpoint has a file of an unknown kind.
pub fn build_manifest(
    directory: &Path,
    options: BuildOptions<impl Fn(&str) -> bool>,
    cache: &DigestCache,
) -> Result<Manifest, StoreError> {
    let (names, others): (Vec<_>, Vec<_>) =
        list_files(directory)?.into_iter().partition(|name| is_part_name(name));
    if let Some(name) = others.into_iter().find(|name| !is_skipped(directory, name)) {
        return Err(StoreError::Unexpected(name));
    }
    let manifest = store::build_manifest(directory, names, options, cache)?;
    check(&manifest)?;
    Ok(manifest)
}

/// The file of a live state that may be equal to a part. Only table and value files qualify, because RocksDB
/// appends to its other files.
pub fn live_file(state: &Path, part: &Part) -> Option<PartSource> {
    is_immutable(&part.name).then(|| PartSource::File(state.join(&part.name)))
}

/// Whether a file of a checkpoint is left out of the snapshot. The state has no write-ahead log, so
/// its WAL files are empty, and RocksDB recreates the other skipped files.
fn is_skipped(directory: &Path, name: &str) -> bool {
    let is_empty = || fs::metadata(directory.join(name)).is_ok_and(|file| file.len() == 0);
    matches!(name, "LOCK" | "IDENTITY" | "LOG") || (name.ends_with(".log") && is_empty())
}

/// Explains an error of `build_manifest` for a checkpoint of `state`, and starts its remedy.
pub fn diagnose(error: StoreError, state: &StateDb) -> StoreError {
    match error {
        StoreError::SharedFileCorrupt(name) => {
            state.suspect_value_file(&name);
            let advice =
                "it is corrupt, and the live state shares it: run `ratoon cluster scrub --now`";
            StoreError::io(format!("reading part {name}"), io::Error::other(advice))
        }
        other => other,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ratoon_model::limits::CHUNK_BYTES_MIN;
    use ratoon_model::types::UnixTime;

    use super::*;

    #[test]
    fn a_checkpoint_with_unflushed_writes_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let options = BuildOptions {
            cluster: Default::default(),
            index: 1,
            term: 1,
            metadata: Default::default(),
            chunk_bytes: CHUNK_BYTES_MIN,
            created_at: UnixTime::from_millis(1),
            is_immutable,
            generation: 1,
        };
        let build = || build_manifest(directory, options.clone(), &DigestCache::default());
        fs::write(directory.join("CURRENT"), b"x").unwrap();
        fs::write(directory.join("000009.log"), b"").unwrap();
        assert_eq!(build().unwrap().parts.len(), 1, "an empty log is not a part");
        fs::write(directory.join("000009.log"), b"writes that were not flushed").unwrap();
        assert!(matches!(build(), Err(StoreError::Unexpected(_))));
    }
}
