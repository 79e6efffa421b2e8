//! What ratoon's snapshots are, in the terms of `ratoon_snapshot_proto`: the files of a RocksDB checkpoint,
//! with the membership as their metadata.

use bytes::Bytes;
use prost::Message;
use ratoon_snapshot_proto::SnapshotReference;
use ratoon_snapshot_proto::manifest::{Manifest, ManifestError};
use ratoon_snapshot_proto::receiver::ReceiverOptions;

use crate::proto::internal::v1 as wire;
use crate::types::{ClusterId, ConfState, NodeId};

const PART_NAME_BYTES_MAX: usize = 32;

pub fn receiver_options(receiver: NodeId, cluster: ClusterId, seed: u64) -> ReceiverOptions {
    let options = ReceiverOptions::new(receiver.0, cluster_id(cluster), seed);
    ReceiverOptions { check_manifest: check, ..options }
}

pub fn cluster_id(cluster: ClusterId) -> ratoon_snapshot_proto::ClusterId {
    ratoon_snapshot_proto::ClusterId(cluster.0)
}

pub fn metadata(conf_state: &ConfState) -> Bytes {
    wire::ConfState::from(conf_state).encode_to_vec().into()
}

/// The membership at the index of the snapshot.
pub fn conf_state(manifest: &Manifest) -> Result<ConfState, ManifestError> {
    let malformed = |error: &dyn std::error::Error| ManifestError::Malformed(error.to_string());
    let message = wire::ConfState::decode(&manifest.metadata[..]).map_err(|e| malformed(&e))?;
    ConfState::try_from(message).map_err(|e| malformed(&e))
}

/// Checks the rules that a manifest must meet in addition to the rules of `ratoon_snapshot_proto`.
pub fn check(manifest: &Manifest) -> Result<(), ManifestError> {
    if manifest.index == 0 {
        return Err(ManifestError::Malformed("its index is 0".to_owned()));
    }
    if manifest.total_bytes() == 0 {
        return Err(ManifestError::Empty("all parts are empty"));
    }
    if let Some(part) = manifest.parts.iter().find(|part| !is_part_name(&part.name)) {
        return Err(ManifestError::PartName(part.name.clone()));
    }
    conf_state(manifest).map(drop)
}

/// Decodes and validates the data of a MsgSnapshot.
pub fn decode_reference(bytes: &[u8]) -> Result<SnapshotReference, ManifestError> {
    let reference = SnapshotReference::decode(bytes)?;
    if reference.parts == 0 || reference.total_bytes == 0 {
        return Err(ManifestError::Empty("the snapshot has no bytes"));
    }
    if reference.sources.iter().any(|source| source.node == 0) {
        return Err(ManifestError::Malformed("a source has no node id".to_owned()));
    }
    Ok(reference)
}

/// Whether a file never changes, which holds only for table and blob files. RocksDB appends to its other
/// files, so those must never be hard-linked.
pub fn is_immutable(name: &str) -> bool {
    name.ends_with(".sst") || name.ends_with(".blob")
}

/// Whether `name` is a file of a RocksDB checkpoint: `CURRENT`, `MANIFEST-n`, `OPTIONS-n`,
/// `n.sst` or `n.blob`, n of at least six digits. Such names contain no separator and no leading dot, so they
/// never lead out of the directory.
pub fn is_part_name(name: &str) -> bool {
    let number = |digits: &str| digits.len() >= 6 && digits.bytes().all(|b| b.is_ascii_digit());
    name.len() <= PART_NAME_BYTES_MAX
        && (name == "CURRENT"
            || name.strip_prefix("MANIFEST-").is_some_and(number)
            || name.strip_prefix("OPTIONS-").is_some_and(number)
            || name.strip_suffix(".sst").is_some_and(number)
            || name.strip_suffix(".blob").is_some_and(number))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ratoon_snapshot_proto::manifest::encode_manifest;
    use ratoon_snapshot_proto::sample::Content;

    use super::*;

    #[test]
    fn only_checkpoint_files_are_part_names() {
        for good in ["CURRENT", "000012.sst", "1234567890.sst", "MANIFEST-000005", "OPTIONS-000007"]
        {
            assert!(is_part_name(good), "{good}");
        }
        for bad in [
            "",
            ".",
            "..",
            "../000012.sst",
            "a/000012.sst",
            "00012.sst",
            "000012.sst\0",
            "000012.SST",
            "000012.log",
            "CURRENT.tmp",
            "MANIFEST-",
            "MANIFEST-00000x",
            "0000000000000000000000000000000000.sst",
            "٠٠٠٠٠٠.sst",
        ] {
            assert!(!is_part_name(bad), "{bad}");
        }
    }

    #[test]
    fn a_manifest_that_is_not_of_a_checkpoint_is_refused() {
        let good = Content::random(40, &[100], 1).manifest;
        assert_eq!(check(&good), Ok(()));
        let breaks: [fn(&mut Manifest); 5] = [
            |m| m.index = 0,
            |m| m.parts.clear(),
            |m| m.parts[0].name = "000012.log".to_owned(),
            |m| m.metadata = Bytes::from_static(b"no protobuf"),
            |m| {
                m.metadata =
                    metadata(&ConfState { voters: (1..1_000).collect(), ..Default::default() })
            },
        ];
        for (position, spoil) in breaks.into_iter().enumerate() {
            let mut manifest = good.clone();
            spoil(&mut manifest);
            assert!(check(&manifest).is_err(), "rule {position}");
        }
    }

    /// The library has its own definitions of the messages that `peer.proto` guarantees to keep
    /// compatible.
    #[test]
    fn the_library_writes_the_promised_messages() {
        let content = Content::random(40, &[100, 0], 1);
        let (_, encoded) = encode_manifest(&content.manifest).unwrap();
        let promised = wire::Manifest::decode(encoded.clone()).unwrap();
        assert_eq!(promised.encode_to_vec(), encoded);
        assert_eq!((promised.index, promised.term, promised.created_unix_ms), (40, 2, 1));
        assert_eq!(promised.conf_state.unwrap().learners, [9]);

        let encoded = content.reference(&[3]).encode().unwrap();
        let promised = wire::SnapshotReference::decode(encoded.clone()).unwrap();
        assert_eq!(promised.encode_to_vec(), encoded);
        assert_eq!((promised.total_bytes, promised.parts, promised.sources[0].node), (100, 2, 3));
    }
}
