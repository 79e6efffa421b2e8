//! The passes over all versions of records: their conversion, which only a cluster that began below
//! level 3 needs, and the final check.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use ratoon_core::FEATURES;
use ratoon_core::features::files::state::chunks::count_references;
use ratoon_core::features::files::tables::CHUNKS;
use ratoon_core::features::files::{self, ChunkRef, FILE_TYPE, File};
use ratoon_model::codec::local;
use ratoon_model::kv::{Family, View};
use ratoon_model::proto::internal::v1::AddChunks;
use ratoon_model::types::{CollectionId, FileCommand, Index, LayerId, UnixTime};
use ratoon_store::commits::known_time_of;
use ratoon_store::expiries::ExpiryKey;
use ratoon_store::key::{self, Key, UserKey};
use ratoon_store::stored::{self, AtIndex, Layer, Record, Stamp, Visible};
use ratoon_store::table::{KeyRange, Writer};
use ratoon_store::tables::{self, LAYERS};
use ratoon_store::transaction::Transaction;
use ratoon_store::{RequestError, StateError, catalog};
use slog::{Logger, info};

use crate::rows::{self, UNINDEXED};
use crate::{Migration, impossible};

/// The format of a version without a stamp, which levels 1 and 2 wrote.
const UNSTAMPED: u8 = 2;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Logs how far a pass has got.
struct Progress<'a> {
    logger: &'a Logger,
    step: &'static str,
    done: u64,
    versions: u64,
    logged_at: Instant,
}

impl<'a> Progress<'a> {
    fn new(view: &dyn View, step: &'static str, logger: &'a Logger) -> Result<Self, StateError> {
        let mut versions = 0;
        for row in LAYERS.scan().rows(view) {
            versions += row?.1.stored.versions;
        }
        info!(logger, "{step}"; "versions" => versions);
        Ok(Progress { logger, step, done: 0, versions, logged_at: Instant::now() })
    }

    fn advance(&mut self) {
        self.done += 1;
        if self.logged_at.elapsed() >= PROGRESS_INTERVAL {
            self.logged_at = Instant::now();
            info!(self.logger, "{}", self.step; "done" => self.done, "versions" => self.versions);
        }
    }
}

/// Gives each old version a stamp, a row in the expiry index, and claims on its chunks.
pub fn convert(
    old: &dyn View,
    migration: &mut Migration<'_>,
    logger: &Logger,
) -> Result<(), StateError> {
    let converted = migration.view()?;
    let mut progress = Progress::new(&*converted, "converting records", logger)?;
    for row in LAYERS.scan().rows(&*converted) {
        let (id, layer) = row?;
        let is_unindexed = UNINDEXED.get(old, &id)?.is_some();
        for version in tables::records(id).rows(old) {
            let (row, value) = version?;
            let (key, index) = key::record_key(&row)?;
            migration.edit(|tx| {
                let record = stamp(tx, &layer, (row, index), &value)?;
                if let Record::Value { expires: Some(deadline), .. } = record {
                    let expiry = ExpiryKey::stored(id, &key, index, deadline);
                    if is_unindexed && expiry.value(tx)?.is_none() {
                        let unset = stored::encode(&AtIndex { index: 0 });
                        tx.put_bytes(Family::Meta, expiry.encode(), unset);
                    }
                }
                claim_chunks(old, tx, layer.collection_id, record.references()?)
            })?;
            progress.advance();
        }
    }
    Ok(())
}

/// Decodes a version, and stores it again if it has no stamp.
fn stamp<'v>(
    tx: &mut Transaction<'_>,
    layer: &Layer,
    (row, index): (Vec<u8>, Index),
    value: &'v [u8],
) -> Result<Record<'v>, StateError> {
    if value.first() != Some(&UNSTAMPED) {
        return stored::decode_record(value);
    }
    let record: Record<'v> = local::decode("record row", UNSTAMPED, value)
        .map_err(|error| StateError::row(Family::Records, error))?;

    // Keep the modification time that 0.4.0 has shown.
    let unix_time = if let Record::Value { content_type: FILE_TYPE, value, .. } = record
        && let Ok(File { modified_unix_ms: uploaded @ 1.., .. }) = File::parse(value)
    {
        UnixTime::from_millis(uploaded)
    } else if let Some(committed) = known_time_of(tx, index)? {
        committed.unix
    } else {
        tx.descriptor(layer.collection_id)?.created.time.unix
    };

    // Garbage collection relies on each version being written only once between deletions.
    tx.rows.single_delete(Family::Records, row.clone());
    let stamp = Stamp { visible: Visible::AtOnce, unix_time };
    tx.put_bytes(Family::Records, row, stored::encode_record(record.clone(), stamp));
    Ok(record)
}

/// Counts the uses of old chunks by one version, as if it were written now.
fn claim_chunks(
    old: &dyn View,
    tx: &mut Transaction<'_>,
    collection: CollectionId,
    chunks: Vec<ChunkRef>,
) -> Result<(), StateError> {
    let mut uncounted = Vec::new();
    for chunk in chunks {
        if !rows::has_all_uses(old, &chunk.digest)? {
            uncounted.push(chunk);
        }
    }
    // The references themselves were counted, so only the uses may remain.
    count_references(tx, Some(collection), &uncounted, 1)?;
    count_references(tx, None, &uncounted, -1)?;

    // An upload also opens its lists, which gives the namespace their children.
    while let Some(chunk) = uncounted.pop() {
        if chunk.is_list()
            && let Some(owner) = catalog::owner(tx, collection)?
            && let namespace = owner.namespace.to_string()
            && let Some(claim) = CHUNKS.require(tx, &chunk.digest)?.claims.get(&namespace)
            && !claim.is_open
        {
            uncounted.extend(files::list(tx, &chunk).map_err(impossible)?.children());
            let open = AddChunks { namespace, opened: vec![chunk.digest], ..AddChunks::default() };
            // It is refused if the namespace was dropped, and so needs no claims.
            if let Err(RequestError::State(error)) =
                files::file_command(tx, &FileCommand::Add(open))
            {
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Reads every row back. Fails if one belongs to no table, or if a version cannot be decoded.
pub fn verify(view: &dyn View, logger: &Logger) -> Result<(), StateError> {
    let tables = Vec::from_iter(FEATURES.tables());
    for family in [Family::Meta, Family::Ranges, Family::Times] {
        let check = |key: &[u8], _: &[u8]| {
            let table = tables.iter().find(|table| table.has_key(family, key));
            table.and_then(|table| table.reencode_key(key)).ok_or_else(|| key::invalid(family, key))
        };
        KeyRange::whole(family).map(view, check).try_for_each(|row| row.map(drop))?;
    }
    KeyRange::whole(Family::Changes).map(view, |_, _| Ok(())).collect::<Result<(), _>>()?;

    let mut progress = Progress::new(view, "verifying records", logger)?;
    let check = |key: &[u8], value: &[u8]| {
        <(LayerId, UserKey, Reverse<Index>)>::decode(key)
            .ok_or_else(|| key::invalid(Family::Records, key))?;
        progress.advance();
        stored::decode_record(value).map(drop)
    };
    KeyRange::whole(Family::Records).map(view, check).collect()
}
