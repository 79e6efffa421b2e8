//! The file LINEAGE, by which nodes recognize an old copy of a data directory (`raft/lineage.rs`).
//!
//! A node can do without it: it then begins a new lineage, and learns about its peers again.

use std::path::Path;

use prost::Message;
use ratoon_model::codec::frame;
use ratoon_model::proto::internal::v1::LineageRecord;
use ratoon_model::storage::StorageError;

use super::durable_file;

const NAME: &str = "LINEAGE";
const PLACE: &[u8] = b"lineage";
const VERSION: u8 = 1;
const BYTES_MAX: usize = 64 * 1024;

/// Reads the record in the data directory `data`. A corrupt file counts as missing.
pub fn load(data: &Path) -> Result<LineageRecord, StorageError> {
    let bytes = match durable_file::read(&data.join(NAME), BYTES_MAX) {
        Ok(Some(bytes)) => bytes,
        Ok(None) | Err(StorageError::Corrupt { .. }) => return Ok(LineageRecord::default()),
        Err(error) => return Err(error),
    };
    let payload = frame::decode(VERSION, PLACE, &bytes).unwrap_or_default();
    Ok(LineageRecord::decode(payload).unwrap_or_default())
}

pub fn save(data: &Path, record: &LineageRecord) -> Result<(), StorageError> {
    let path = data.join(NAME);
    if record.starts.is_empty() {
        // This also works on a full disk.
        return durable_file::remove(&path);
    }
    let framed = frame::encode(VERSION, PLACE, &record.encode_to_vec());
    durable_file::replace_with(&path, &framed, || Ok(()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use data_encoding::HEXLOWER;
    use ratoon_model::proto::internal::v1::{Position, Sighting};

    use super::*;

    #[test]
    fn version_1_has_its_golden_bytes_and_a_corrupt_file_counts_as_missing() {
        let position = Some(Position { term: 2, index: 9, has_voted: true });
        let sighting = Sighting { start: 7, position };
        let record = LineageRecord { starts: vec![sighting], peers: [(3, sighting)].into() };
        let data = tempfile::tempdir().unwrap();
        save(data.path(), &record).unwrap();
        assert_eq!(load(data.path()).unwrap(), record);

        let mut bytes = std::fs::read(data.path().join(NAME)).unwrap();
        let golden = "017c2befb50a110907000000000000001206080210091801\
                      1215080312110907000000000000001206080210091801";
        assert_eq!(HEXLOWER.encode(&bytes), golden);
        bytes[9] ^= 1;
        std::fs::write(data.path().join(NAME), bytes).unwrap();
        assert_eq!(load(data.path()).unwrap(), LineageRecord::default());
    }
}
