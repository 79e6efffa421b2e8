//! Writes of records: all preconditions are checked before any row is written.
//!
//! Storage is multi-version (MVCC): a write adds a version and never changes one. So each row of
//! the records family is written exactly once, and garbage collection can remove it with a single
//! delete.

mod increment;
mod patch;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use increment::add_to;
use patch::merge_patch;
use ratoon_api::files::content_bytes;
use ratoon_model::kv::Family;
use ratoon_model::limits::{BATCH_BYTES_MAX, BATCH_READ_BYTES_MAX, TTL_MS_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Action, Capability, Code, CollectionName, Condition, Expiry, Failure, Index, LayerId,
    RunningTime, ShownDuration, Write, WriteBatch, at_write, batch_too_large, escape,
    validate_writes,
};

use super::change_log;
use super::error::{RequestError, StateError};
use super::expiries::upkeep;
use super::key::{after_prefix, record_row, versions_of};
use super::read::hiding;
use super::read::lookup::{Found, Lookup, Value, copied};
use super::read::merge_iterator::ScanBudget;
use super::read::range_deletions::CoveredKeys;
use super::read::read_view::ReadView;
use super::sizes::{VERSION_OVERHEAD_BYTES, type_charge};
use super::stored::{
    self, Change, CollectionEntry, Counts, IncrementId, Layer, Record, Settings, StoredValue,
    Visible,
};
use super::transaction::overlay::ChainedPut;
use super::transaction::work::WorkBytes;
use super::transaction::{self, Transaction};
use super::visibility::{self, publications, times};
use crate::table::KeyRange;
use crate::tables::LAYERS;
use crate::transaction::hooks::{self, Event, Proposal};

/// Content type of a record that a patch or an increment creates, unless the collection has a default.
const JSON: &str = "application/json";

/// The minimum number of keys for which one seek is tried instead of a lookup for each. A seek
/// cannot use bloom filters, and costs about as much as this many lookups.
const KEYS_SOUGHT_TOGETHER_MIN: usize = 4;

/// The new value of each key; None: no value.
pub type Values = BTreeMap<Bytes, Option<Value>>;

/// Like `Values`, but borrowed. The keys ascend.
pub type SortedRecords<'a> = Vec<(&'a [u8], Record<'a>, Option<IncrementId>)>;

pub fn records_of(values: &Values) -> SortedRecords<'_> {
    let records = values.iter().map(|(key, value)| match value {
        None => (&key[..], Record::Tombstone, None),
        Some(Value { expires, content_type, bytes, increment, .. }) => {
            (&key[..], Record::Value { expires: *expires, content_type, value: bytes }, *increment)
        }
    });
    records.collect()
}

pub struct WrittenRecords {
    pub rows: usize,
    /// The size of their keys and values.
    pub bytes: u64,
    /// The charge of the versions that they supersede, with their files, and of the tombstones for those.
    pub obsolete_bytes: u64,
}

/// A collection that a batch writes to.
struct Target<'b> {
    layer: LayerId,
    /// The layer's row, updated by the writes so far.
    row: Layer,
    read_view: ReadView,
    /// The changes that are logged together, after the last write.
    changes: Vec<(&'b [u8], Change)>,
}

/// The collections that a batch writes to. The targets are boxed, because a node of the map has
/// room for eleven values, and most batches have one target.
type Targets<'b> = BTreeMap<&'b CollectionName, Box<Target<'b>>>;

struct OldValue {
    bytes: usize,
    /// Content type and value, if a patch or an increment needs them.
    document: Option<(String, Bytes)>,
}

enum Effect {
    Nothing,
    Delete,
    Put { expires: Option<RunningTime>, content_type: String, value: Bytes },
}

impl Effect {
    fn record(&self) -> Option<Record<'_>> {
        match self {
            Effect::Nothing => None,
            Effect::Delete => Some(Record::Tombstone),
            Effect::Put { expires, content_type, value } => {
                Some(Record::Value { expires: *expires, content_type, value })
            }
        }
    }
}

/// A version to store.
struct NewVersion<'a> {
    key: &'a [u8],
    record: Record<'a>,
    increment: Option<IncrementId>,
    /// The value that it replaces, with its size.
    old: Option<Found<usize>>,
}

/// A write whose precondition is met.
struct CheckedWrite {
    old: Option<Found<OldValue>>,
    effect: Effect,
    /// The result of an increment.
    sum: Option<i64>,
}

pub fn write(
    tx: &mut Transaction<'_>,
    batch: &WriteBatch,
) -> Result<v1::BatchResponse, RequestError> {
    validate_writes(batch)?;
    let targets = targets(tx, batch)?;
    let covered = covered_keys(tx, batch, &targets)?;

    let mut lookup = Lookup::new(tx);
    let mut checked = Vec::with_capacity(batch.writes.len());
    let mut patched_bytes = 0;
    let mut read_bytes = 0;
    for (position, write) in batch.writes.iter().enumerate() {
        let target = &targets[&write.collection];
        let deleted_at = |layer| covered.over(position, layer);
        let one =
            check(tx, &mut lookup, write, target, deleted_at).map_err(|error| match error {
                RequestError::Refused(failure) => at_write(batch, position, failure).into(),
                other => other,
            })?;

        let read = one.old.as_ref().map_or(0, |old| old.taken.bytes);
        read_bytes += read;
        if read_bytes > BATCH_READ_BYTES_MAX {
            let message = format!(
                "the records that the batch replaces or checks exceed {BATCH_READ_BYTES_MAX} bytes"
            );
            return Err(batch_too_large(message).into());
        }

        if let (Action::Patch { .. }, Effect::Put { value, .. }) = (&write.action, &one.effect) {
            patched_bytes += value.len().max(read);
            if patched_bytes > BATCH_BYTES_MAX {
                let message =
                    format!("the values that the batch patches exceed {BATCH_BYTES_MAX} bytes");
                return Err(batch_too_large(message).into());
            }
        }

        checked.push(one);
    }
    drop(lookup);

    let existed = checked.iter().map(|one| one.old.as_ref().is_some_and(|old| !old.is_expired));
    let existed = existed.collect();
    let sums = checked.iter().filter_map(|one| one.sum).collect();

    store_batch(tx, batch, checked, targets)?;
    Ok(v1::BatchResponse { version: tx.index(), existed, sums })
}

fn store_batch<'b>(
    tx: &mut Transaction<'_>,
    batch: &'b WriteBatch,
    checked: Vec<CheckedWrite>,
    mut targets: Targets<'b>,
) -> Result<(), StateError> {
    let marks_increments = tx.state.has(Capability::MarkedIncrements);
    for ((write, checked), position) in batch.writes.iter().zip(checked).zip(0..) {
        let Some(record) = checked.effect.record() else { continue };
        let is_marked = marks_increments && checked.sum.is_some();
        let increment = is_marked.then_some(IncrementId { index: tx.index(), position });
        let Target { layer, row, changes, .. } =
            &mut **targets.get_mut(&write.collection).expect("every target was looked up");
        let old = checked.old.map(|old| old.map(|value| value.bytes));
        let (change, put) = prepare(
            tx,
            *layer,
            row,
            tx.index(),
            Visible::AtOnce,
            NewVersion { key: &write.key, record, increment, old },
        )?;
        tx.rows.insert(put);
        changes.push((&write.key, change));
    }
    for mut target in targets.into_values() {
        change_log::log_all_changes(tx, target.layer, &mut target.row, target.changes);
        LAYERS.put(tx, &target.layer, &target.row);
    }
    Ok(())
}

fn targets<'b>(tx: &Transaction<'_>, batch: &'b WriteBatch) -> Result<Targets<'b>, RequestError> {
    let mut targets = BTreeMap::new();
    for Write { collection, .. } in &batch.writes {
        if targets.contains_key(collection) {
            continue;
        }
        let CollectionEntry { layer, .. } = tx.collection(collection)?;
        let row = tx.layer(layer)?;
        require_writable(tx, collection, &row)?;
        let read_view = ReadView::of_layer(layer, &row, tx.index(), tx.time());
        let target = Target { layer, row, read_view, changes: Vec::new() };
        targets.insert(collection, Box::new(target));
    }
    Ok(targets)
}

fn covered_keys(
    tx: &Transaction<'_>,
    batch: &WriteBatch,
    targets: &Targets<'_>,
) -> Result<CoveredKeys, RequestError> {
    let mut layers = targets.values().flat_map(|target| &target.read_view.layers);
    if !layers.any(|layer| layer.ranges) {
        return Ok(CoveredKeys::default());
    }
    let limit = BATCH_READ_BYTES_MAX as u64;
    let keys =
        batch.writes.iter().map(|write| (&targets[&write.collection].read_view, &write.key[..]));
    let covered = CoveredKeys::find(tx, keys, limit)?;
    tx.count_metadata(covered.cost_bytes);
    if covered.cost_bytes > limit {
        let message = format!("the deleted ranges of the batch's collections exceed {limit} bytes");
        return Err(batch_too_large(message).into());
    }
    Ok(covered)
}

fn check(
    tx: &Transaction<'_>,
    lookup: &mut Lookup<'_>,
    write: &Write,
    target: &Target<'_>,
    deleted_at: impl Fn(LayerId) -> Option<Index>,
) -> Result<CheckedWrite, RequestError> {
    hooks::check(tx, Proposal::Write(write))?;

    let needs_value = matches!(write.action, Action::Patch { .. } | Action::Increment { .. });
    let take = |old: StoredValue<'_>| {
        let document = if needs_value { Some(copied(old)?) } else { None };
        Ok(OldValue { bytes: old.head.length, document })
    };
    let mut old = lookup.find_covered(&target.read_view, &write.key, deleted_at, take)?;
    tx.work_bytes.add(old.as_ref().map_or(0, |old| old.taken.bytes));
    // A hidden record would return if the clock was set back, so its deletion needs a tombstone.
    let needs_tombstone = old.as_ref().is_some_and(|old| !old.is_expired);
    if let Some(Found { expires: Some(deadline), is_expired: is_expired @ false, .. }) = &mut old {
        *is_expired = hiding::is_hidden(tx, &target.read_view, *deadline)?;
    }
    let live = old.as_ref().filter(|old| !old.is_expired);

    if !hooks::meets_condition(tx, write)? {
        check_condition(write, live.map(|old| old.published.index))?;
    }

    let settings = &target.row.settings;
    let mut sum = None;
    let effect = match &write.action {
        Action::Check => Effect::Nothing,
        Action::Delete if !needs_tombstone => Effect::Nothing,
        Action::Delete => Effect::Delete,
        Action::Put { value, content_type, expiry } => Effect::Put {
            expires: deadline(tx, *expiry)?,
            content_type: if content_type.is_empty() {
                settings.content_type.clone()
            } else {
                content_type.clone()
            },
            value: value.clone(),
        },
        Action::Patch { patch } => patched(write, patch, live, settings, &tx.work_bytes)?,
        Action::Increment { by, expiry } => {
            let new = *sum.insert(incremented(write, *by, live)?);
            updated(live, settings, new.to_string().into(), deadline(tx, *expiry)?)
        }
    };

    if let Effect::Put { value, .. } = &effect
        && value.len() as u64 > settings.value_bytes_max
    {
        let bytes = value.len();
        let limit = settings.value_bytes_max;
        let message = format!(
            "the value of {} would have {bytes} bytes, the limit of the collection is {limit}",
            shown(write)
        );
        return Err(Failure::new(Code::ValueTooLarge, message).into());
    }
    if let Effect::Put { content_type, value, .. } = &effect {
        hooks::check(tx, Proposal::StoreValue { content_type, value })?;
    }

    // A batch must not keep thousands of old values in memory.
    if let Some(old) = &mut old {
        old.taken.document = None;
    }
    Ok(CheckedWrite { old, effect, sum })
}

pub fn deadline(tx: &Transaction<'_>, expiry: Expiry) -> Result<Option<RunningTime>, Failure> {
    let now = tx.time();
    let ttl_ms = match expiry {
        Expiry::Never => return Ok(None),
        Expiry::AfterMs(ms) => Some(ms),
        Expiry::AtUnixMs(time) => time.checked_sub(now.unix.as_millis()),
    };
    let invalid = |message: String| Failure::new(Code::InvalidArgument, message);
    match ttl_ms {
        Some(ttl_ms @ 1..=TTL_MS_MAX) => Ok(Some(now.deadline(Duration::from_millis(ttl_ms)))),
        Some(0) | None => Err(invalid("the record would expire immediately".to_owned())
            .hint("check the clocks of client and cluster")),
        Some(_) => {
            let longest = ShownDuration(Duration::from_millis(TTL_MS_MAX));
            Err(invalid(format!("a record expires after at most {longest}"))
                .hint("omit the expiry to keep the record forever"))
        }
    }
}

/// Like `write_records`, but takes `Values`.
pub fn write_values(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    values: &Values,
    read_bytes_max: u64,
) -> Result<WrittenRecords, RequestError> {
    write_records(tx, id, layer, records_of(values), read_bytes_max)
}

/// Writes the records that differ from the newest ones of a layer, and counts them. If the layer is
/// frozen or staging, they are staged. Fails if the entry has then read more than `read_bytes_max`.
pub fn write_records(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    records: SortedRecords<'_>,
    read_bytes_max: u64,
) -> Result<WrittenRecords, RequestError> {
    let newest = ReadView::of_layer(id, layer, tx.index(), tx.time());
    let are_all_new = has_no_rows_among(tx, &newest, &records)?;

    let mut lookup = Lookup::new(tx);
    let mut checked = Vec::with_capacity(records.len());
    let mut written = ScanBudget::default();
    let mut obsolete_bytes = 0_u64;
    for (key, record, increment) in records {
        let mut is_equal = false;
        let mut old_file_bytes = 0;
        let mut old_type_bytes = 0;
        let take = |old: StoredValue<'_>| {
            if let Record::Value { content_type, value, .. } = record {
                let is_alike =
                    old.head.content_type == content_type && old.head.length == value.len();
                is_equal = is_alike && old.bytes()? == value;
            }
            old_type_bytes = old.head.content_type.len();
            old_file_bytes = content_bytes(&old.references()?);
            tx.work_bytes.add(old.head.length);
            Ok(old.head.length)
        };
        let old = if are_all_new { None } else { lookup.find(&newest, key, take)? };
        if tx.work_bytes.get() as u64 > read_bytes_max {
            let message = format!("the replaced records exceed {read_bytes_max} bytes");
            return Err(batch_too_large(message).into());
        }

        match (&old, &record) {
            (None, Record::Tombstone) => continue,
            (Some(old), Record::Value { expires, .. }) if is_equal && old.expires == *expires => {
                continue;
            }
            (Some(_), Record::Tombstone) => written.add(key, &[]),
            (_, Record::Value { value, .. }) => written.add(key, value),
        }

        if let Some(Found { depth: 0, taken: value_bytes, .. }) = old {
            let empty_row_bytes = key.len() as u64 + VERSION_OVERHEAD_BYTES;
            let mut row_bytes = empty_row_bytes + value_bytes as u64;
            row_bytes += type_charge(old_type_bytes);
            if record == Record::Tombstone {
                row_bytes += empty_row_bytes;
            }
            obsolete_bytes = obsolete_bytes.saturating_add(row_bytes + old_file_bytes);
        }

        checked.push(NewVersion { key, record, increment, old });
    }
    tx.count_metadata(lookup.range_bytes);
    drop(lookup);

    if written.rows > 0
        && let Some(frozen) = &mut layer.frozen
    {
        frozen.published_counts.get_or_insert(layer.counts);
    }

    let version = layer.staging.map_or(tx.index(), |staging| staging.version);
    let visible = publications::join_publication(tx, id, layer, version, checked.len())?;
    store_sorted(tx, id, layer, version, visible, checked)?;
    Ok(WrittenRecords { rows: written.rows, bytes: written.bytes, obsolete_bytes })
}

/// Whether one seek in each layer shows that none has a row from the first to the last of these keys. A
/// first copy or a load then needs no lookup for each key.
fn has_no_rows_among(
    tx: &Transaction<'_>,
    read_view: &ReadView,
    records: &SortedRecords<'_>,
) -> Result<bool, StateError> {
    if records.len() < KEYS_SOUGHT_TOGETHER_MIN {
        return Ok(false);
    }
    let Some(((first, ..), (last, ..))) = records.first().zip(records.last()) else {
        return Ok(false);
    };
    for layer in read_view.layers.iter().map(|reference| reference.layer) {
        let start = versions_of(layer, first);
        let end = after_prefix(&versions_of(layer, last));
        let range = KeyRange { family: Family::Records, start, end };
        if range.map_heads(tx, |_, _| Ok(())).next().transpose()?.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Writes the current value of a key again, if its version is above `after`.
pub fn renew_version(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    key: &Bytes,
    after: Index,
) -> Result<(), StateError> {
    let newest = ReadView::of_layer(id, layer, tx.index(), tx.time());
    let old = Lookup::new(tx).find(&newest, key, copied)?;
    let Some(old) = old.filter(|old| old.published.index > after && !old.is_expired) else {
        return Ok(());
    };
    let (content_type, value) = &old.taken;
    let record = Record::Value { expires: old.expires, content_type, value };
    let increment = old.increment;
    let renewed = NewVersion { key, record, increment, old: Some(old.map(|_| value.len())) };
    store_sorted(tx, id, layer, tx.index(), Visible::AtOnce, vec![renewed])
}

/// Stores versions whose keys ascend, and their changes.
fn store_sorted(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    index: Index,
    visible: Visible,
    versions: Vec<NewVersion<'_>>,
) -> Result<(), StateError> {
    let mut changes = Vec::with_capacity(versions.len());
    let mut puts = Vec::with_capacity(versions.len());
    for new in versions {
        let key = new.key;
        let (change, put) = prepare(tx, id, layer, index, visible, new)?;
        changes.push((key, change));
        puts.push(put);
    }
    tx.rows.insert_all(puts);
    change_log::log_sorted_changes(tx, id, layer, index, &changes)
}

/// Counts and encodes a version. The caller logs its change, and inserts its row.
fn prepare(
    tx: &mut Transaction<'_>,
    layer: LayerId,
    row: &mut Layer,
    index: Index,
    visible: Visible,
    NewVersion { key, record, increment, old }: NewVersion<'_>,
) -> Result<(Change, ChainedPut), StateError> {
    let stamp = times::stamp(tx, layer, visible, old.as_ref().map(|old| old.published))?;

    let key_bytes = key.len() as u64;
    let removed = old.as_ref().map(|old| key_bytes + old.taken as u64);
    let (change, added) = match record {
        Record::Tombstone => (Change::Delete, None),
        Record::Value { value, .. } => (Change::Put, Some(key_bytes + value.len() as u64)),
    };
    row.counts = updated_counts(row.counts, removed, added)
        .ok_or_else(|| StateError::corrupt(format!("the counts of layer {layer} are wrong")))?;

    row.type_bytes += type_charge(record.type_bytes());
    let stored = &mut row.stored;
    stored.versions += 1;
    stored.bytes += added.unwrap_or(key_bytes);
    if stored.first_write == 0 || index < stored.first_write {
        stored.first_write = index;
    }

    let supersedes = old.is_some_and(|old| old.depth == 0);
    if supersedes {
        stored.superseded += 1;
    }
    if record == Record::Tombstone {
        // Garbage collection also removes the tombstone itself.
        stored.superseded += 1;
        // The tombstone of an inherited record frees nothing, and any number of clones could
        // store such a tombstone.
        if supersedes {
            transaction::exempt_tombstone(tx, row.collection_id, key_bytes);
        }
    }

    if let Record::Value { expires, .. } = record {
        stored.next_expiry = earliest(stored.next_expiry, expires);
        stored.has_expiry |= expires.is_some();
    }
    upkeep::index_expiry(tx, layer, key, index, &record);

    let chunks = record.references()?;
    let file_bytes = hooks::count_references(tx, row.collection_id, &chunks, 1)?;
    stored.file_bytes = stored.file_bytes.saturating_add(file_bytes);
    if !chunks.is_empty() {
        hooks::announce(tx, Event::FileStored(row.collection_id, &chunks))?;
    }

    let version = record_row(layer, key, index);
    let encoded = stored::encode_version(record, stamp, increment);
    Ok((change, tx.rows.chain_put(Family::Records, version, encoded)))
}

fn patched(
    write: &Write,
    patch: &[u8],
    live: Option<&Found<OldValue>>,
    settings: &Settings,
    work_bytes: &WorkBytes,
) -> Result<Effect, Failure> {
    let document = live.and_then(|old| old.taken.document.as_ref());
    if document.is_some_and(|(content_type, _)| content_type == ratoon_api::files::FILE_TYPE) {
        let message = format!("{} is a file, and only values can be patched", shown(write));
        return Err(Failure::new(Code::NotJson, message).hint("`ratoon put` writes a value"));
    }
    let value = merge_patch(document.map(|(_, value)| &value[..]), patch, work_bytes)
        .map_err(|problem| Failure::new(Code::NotJson, format!("{}: {problem}", shown(write))))?;
    Ok(updated(live, settings, value.into(), None))
}

fn incremented(write: &Write, by: i64, live: Option<&Found<OldValue>>) -> Result<i64, Failure> {
    let document = live.and_then(|old| old.taken.document.as_ref());
    add_to(document.map(|(_, value)| &value[..]), by)
        .map_err(|problem| Failure::new(Code::NotInteger, format!("{}: {problem}", shown(write))))
}

/// Stores a value that was computed from the old value. The record keeps its content type and
/// expiry.
fn updated(
    live: Option<&Found<OldValue>>,
    settings: &Settings,
    value: Bytes,
    expires_if_new: Option<RunningTime>,
) -> Effect {
    let document = live.and_then(|old| old.taken.document.as_ref());
    let default = || {
        if settings.content_type.is_empty() {
            JSON.to_owned()
        } else {
            settings.content_type.clone()
        }
    };
    Effect::Put {
        expires: live.map_or(expires_if_new, |old| old.expires),
        content_type: document.map_or_else(default, |(content_type, _)| content_type.clone()),
        value,
    }
}

/// The counts after removing a record and adding another; `removed` and `added` are their bytes.
fn updated_counts(counts: Counts, removed: Option<u64>, added: Option<u64>) -> Option<Counts> {
    let update = |count: u64, removed: u64, added: u64| {
        if counts.inexact {
            Some(count.saturating_sub(removed).saturating_add(added))
        } else {
            count.checked_sub(removed)?.checked_add(added)
        }
    };
    Some(Counts {
        records: update(counts.records, removed.is_some().into(), added.is_some().into())?,
        bytes: update(counts.bytes, removed.unwrap_or(0), added.unwrap_or(0))?,
        inexact: counts.inexact,
    })
}

/// The earlier of two expiries; None means never.
pub fn earliest(one: Option<RunningTime>, other: Option<RunningTime>) -> Option<RunningTime> {
    [one, other].into_iter().flatten().reduce(RunningTime::earliest)
}

fn check_condition(write: &Write, version: Option<Index>) -> Result<(), Failure> {
    let problem = match (write.condition, version) {
        (Condition::Always, _) | (Condition::Absent, None) => return Ok(()),
        (Condition::Present, Some(_)) => return Ok(()),
        (Condition::Present, None) => "is absent".to_owned(),
        (Condition::Version(wanted), Some(version)) if version == wanted => return Ok(()),
        (Condition::Absent, Some(version)) => format!("is not absent: it has version {version}"),
        (Condition::Version(wanted), Some(version)) => {
            format!("has version {version}, not {wanted}")
        }
        (Condition::Version(fence), None) if write.action == Action::Check => {
            let message = format!(
                "{} is neither at version {fence} nor locked with that fence",
                shown(write)
            );
            let hint = "if this guards a lock, that is lost: stop the work that needs it";
            return Err(Failure::new(Code::ConditionFailed, message).hint(hint));
        }
        (Condition::Version(wanted), None) => format!("is absent, not at version {wanted}"),
    };
    Err(Failure::new(Code::ConditionFailed, format!("{} {problem}", shown(write))))
}

fn shown(write: &Write) -> String {
    format!("{} of {}", shown_key(&write.key), write.collection)
}

/// A key for a message: shortened, and escaped as the command line accepts it.
pub fn shown_key(key: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 32;
    let cut = &key[..key.len().min(SHOWN_BYTES_MAX)];
    let more = if cut.len() < key.len() { "..." } else { "" };
    format!("key \"{}\"{more}", escape(cut))
}

/// Fails if clients may not change the records of a collection now.
pub fn require_writable(
    tx: &Transaction<'_>,
    name: &CollectionName,
    layer: &Layer,
) -> Result<(), RequestError> {
    visibility::require_thawed(name, layer)?;
    if layer.staging.is_some_and(|staging| staging.blocks_writers) {
        visibility::require_idle(name, layer)?;
    }
    hooks::check(tx, Proposal::ChangeRecords(name, layer))
}
