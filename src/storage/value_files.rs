//! The blob files in which RocksDB keeps the large values, and the collection of their garbage.
//!
//! A blob file never changes, and disappears once none of its values is left. RocksDB can move the
//! values out of the oldest files during compactions. But it then does so in every compaction, even
//! if there is no garbage, which would make a load quadratic. So that is switched on only for the
//! compactions that are started here.

use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, properties};

use super::options::VALUES_FAMILY;

/// The header and the footer of a blob file; see RocksDB's `db/blob/blob_log_format.h`.
pub const HEADER_BYTES: u64 = 30;
pub const FOOTER_BYTES: u64 = 32;
/// Garbage is collected while it is more than this share of the files. Random overwrites then
/// write each value about once more.
const GARBAGE_SHARE_MAX: f64 = 0.25;
/// One round rewrites this fraction of the files, and needs up to as much free space. Each round
/// also rewrites all keys of the values, so smaller rounds cost more.
pub const ROUNDS_PER_CYCLE: usize = 4;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ValueFile {
    pub name: String,
    pub bytes: u64,
    /// As far as compactions have seen the deletions.
    pub garbage_bytes: u64,
}

pub fn family(database: &DB) -> &ColumnFamily {
    database.cf_handle(VALUES_FAMILY).expect("every family is opened with the database")
}

/// The live files, the oldest first. The bindings offer them only as text.
pub fn list(database: &DB) -> Result<Vec<ValueFile>, rocksdb::Error> {
    let text = database.property_value_cf(family(database), properties::SSTABLES)?;
    Ok(text.unwrap_or_default().lines().filter_map(parse).collect())
}

/// None for the other lines of that text, which describe table files. RocksDB prints these numbers
/// from integers, and the tests of the values fail if it changes the format.
fn parse(line: &str) -> Option<ValueFile> {
    let field =
        |name: &str| line.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
    line.strip_prefix("blob_file_number:")?;
    Some(ValueFile {
        name: format!("{:06}.blob", field("blob_file_number:")?),
        bytes: HEADER_BYTES + field("total_blob_bytes:")? + FOOTER_BYTES,
        garbage_bytes: field("garbage_blob_bytes:")?,
    })
}

pub fn have_much_garbage(files: &[ValueFile]) -> bool {
    let bytes: u64 = files.iter().map(|file| file.bytes).sum();
    let garbage_bytes: u64 = files.iter().map(|file| file.garbage_bytes).sum();
    garbage_bytes as f64 > bytes as f64 * GARBAGE_SHARE_MAX
}

/// Moves the values out of the oldest of `count` files. A failure is one of RocksDB's background work.
pub fn rewrite_oldest(database: &DB, count: usize) -> Result<(), rocksdb::Error> {
    // RocksDB rounds the number of files down.
    let share =
        ((count.div_ceil(ROUNDS_PER_CYCLE) as f64 + 0.5) / count as f64).min(1.0).to_string();
    let switch = "enable_blob_garbage_collection";
    let values = family(database);
    database.set_options_cf(
        values,
        &[(switch, "true"), ("blob_garbage_collection_age_cutoff", &share)],
    )?;

    let mut options = CompactOptions::default();
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    database.compact_range_cf_opt(values, None::<&[u8]>, None::<&[u8]>, &options);
    database.set_options_cf(values, &[(switch, "false")])
}
