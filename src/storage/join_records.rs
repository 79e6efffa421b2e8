//! What a joining node remembers besides its staged snapshots. An unreadable record counts as
//! missing.

use std::path::{Path, PathBuf};

use prost::Message;
use ratoon_api::fault::Point;
use ratoon_model::codec::frame;
use ratoon_model::limits::MIB;
use ratoon_model::proto::internal::v1::RangePullRecord;
use ratoon_model::storage::StorageError;
use ratoon_snapshot_proto::PullCounters;
use ratoon_snapshot_proto::record::{decode_counters, encode_counters};

use crate::durable_file;

const RANGE_PULL_FILE: &str = "range-pull";
const RANGE_PULL_VERSION: u8 = 2;
const PACK_COUNTERS_FILE: &str = "pack-counters";

#[derive(Clone)]
pub struct JoinRecords {
    directory: PathBuf,
}

impl JoinRecords {
    pub fn new(directory: &Path) -> Self {
        JoinRecords { directory: directory.to_owned() }
    }

    /// Returns the saved counters of the packs that a new node fetches after its snapshot. They are
    /// only for display.
    pub fn pack_counters(&self) -> PullCounters {
        let bytes = self.read(PACK_COUNTERS_FILE).unwrap_or_default();
        decode_counters(&bytes).unwrap_or_default()
    }

    pub fn save_pack_counters(&self, counters: &PullCounters) -> Result<(), StorageError> {
        self.write(PACK_COUNTERS_FILE, &encode_counters(counters))
    }

    pub fn range_pull(&self) -> Option<RangePullRecord> {
        let bytes = self.read(RANGE_PULL_FILE)?;
        let payload = frame::decode(RANGE_PULL_VERSION, RANGE_PULL_FILE.as_bytes(), &bytes).ok()?;
        RangePullRecord::decode(payload).ok()
    }

    pub fn save_range_pull(&self, record: &RangePullRecord) -> Result<(), StorageError> {
        let payload = record.encode_to_vec();
        let bytes = frame::encode(RANGE_PULL_VERSION, RANGE_PULL_FILE.as_bytes(), &payload);
        self.write(RANGE_PULL_FILE, &bytes)
    }

    fn read(&self, name: &str) -> Option<Vec<u8>> {
        durable_file::read(&self.directory.join(name), MIB).ok()?
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), StorageError> {
        durable_file::replace(&self.directory.join(name), bytes, Point::StagingStatusStaged)
    }
}
