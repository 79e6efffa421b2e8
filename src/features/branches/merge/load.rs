//! A *load* is the mechanism of an atomic import: a merge whose records come from a client, in
//! sorted *runs*. So a writer can change any number of records atomically, without a temporary
//! copy.
//!
//! Each run is staged by the entry that contains it. Once the client ends the load, it is a merge with
//! nothing left to stage: it is published unless other clients have written its keys.
//!
//! A load gives its client no privileges beyond `write`, except that the collection is busy
//! meanwhile. Each run counts for the quota, and a load without runs times out.

use std::time::Duration;

use prost::Message;
use ratoon_api::parse::milliseconds;
use ratoon_model::limits::{BATCH_READ_BYTES_MAX, LOADS_OF_CLIENT_MAX};
use ratoon_model::proto::internal::v1::AdvanceMerge;
use ratoon_model::proto::v1::Replacement;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_model::proto::{LoadedAction, ValidRun, collection_from, failure_from_proto};
use ratoon_model::types::{
    Code, CollectionName, Failure, Index, Name, Note, Permission, ShownDuration,
};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::history::log;
use ratoon_store::staging::window;
use ratoon_store::stored::Record;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{self, Proposal};
use ratoon_store::{deadlines, layers, write};

use super::conflicts::refuse_written_keys;
use super::kept_keys::{add_kept_keys, clear_kept_keys, is_kept};
use super::messages::merge::Phase;
use super::messages::{Merge, MergePart, Replacing};
use super::steps::{advance_merge, begin_attempt};
use super::{ROW_COST_BYTES, describe_merge, merge_after, new_merge, writable_layer};
use crate::tables::MERGES;

impl Merge {
    fn receives_from(&self, client: &str) -> bool {
        self.phase() == Phase::Receiving && self.is_of(client)
    }
}

/// Begins a load, which the index of this entry identifies. The load is cancelled after
/// `idle_ms` without a run.
pub fn begin_load(
    tx: &mut Transaction<'_>,
    name: &CollectionName,
    note: Note,
    replace: Option<Replacement>,
    idle: Duration,
    step_rows: u32,
) -> Result<(), RequestError> {
    let target_layer = writable_layer(tx, name)?;
    require_load_capacity(tx)?;
    // Small steps would let a writer cause millions of entries, and keep other writers waiting.
    let is_owner =
        tx.client.as_ref().is_none_or(|client| client.has(&name.namespace, Permission::Own));
    let step_rows = if is_owner { step_rows } else { 0 };
    let part = MergePart {
        target_layer: target_layer.0,
        target: Some(name.into()),
        ..MergePart::default()
    };
    let entry = log::log_entry(tx, Kind::Import, note);
    let mut load = Merge {
        parts: vec![part],
        replacing: replace.map(|intent| Replacing { intent: Some(intent), ..Replacing::default() }),
        idle_ms: milliseconds(idle),
        step_rows,
        ..new_merge(tx, &name.namespace, &name.into(), 0, entry)
    };
    begin_attempt(tx, &mut load, false)?;
    load.set_phase(Phase::Receiving);
    await_run(tx, &load)?;
    tx.starts_work = true;
    Ok(())
}

/// Stages a run. `content_type` is the default for the run's puts that have no content type.
pub fn load(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    began_index: Index,
    run: &ValidRun,
    content_type: &str,
) -> Result<(), RequestError> {
    let mut load = receiving_load(tx, namespace, began_index)?;
    load.check_replacing_run(run)?;
    load.received += run.len() as u64;
    // An empty run must keep the load alive even while writers have to wait for a mirror.
    if !run.is_empty()
        && let Some(part) = load.parts.first_mut()
    {
        let staged_before = part.changed;
        stage_run(tx, part, run, content_type)?;
        let staged = part.changed - staged_before;
        let collection_bytes = tx.layer(part.target_layer())?.counts.bytes;
        load.kept_bytes += keep_unstaged_keys(tx, began_index, run, staged)?;
        // Keys that the collection has are already charged. Other keys must fit the quota, or a
        // client could fill the disk.
        if load.kept_bytes > collection_bytes {
            hooks::check(
                tx,
                Proposal::Grow { namespace, bytes: load.kept_bytes - collection_bytes },
            )?;
        }
    }
    await_run(tx, &load)?;
    Ok(())
}

/// Publishes a load that has received this many records: in this entry, unless it replaces many records, or
/// other clients have written much to its collection.
pub fn publish_load(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    began_index: Index,
    records: u64,
) -> Result<(), RequestError> {
    let mut load = receiving_load(tx, namespace, began_index)?;
    if load.received != records {
        let message = format!("the load has received {} records, not {records}", load.received);
        let hint = "wait for the answers to all runs, or cancel the load";
        return Err(Failure::new(Code::ConditionFailed, message).hint(hint).into());
    }
    load.set_phase(Phase::Staging);
    if load.replacing.is_none() {
        load.parts.iter_mut().for_each(|part| part.next_key = None);
    }
    stop_receiving(tx, &load)?;
    advance_merge(tx, &AdvanceMerge { began_index, is_disk_full: false })?;
    Ok(())
}

pub fn cancel_load(
    tx: &mut Transaction<'_>,
    namespace: &Name,
    began_index: Index,
) -> Result<(), RequestError> {
    let load = receiving_load(tx, namespace, began_index)?;
    fail_load(tx, load, "the load was cancelled")?;
    Ok(())
}

/// Cancels the loads of a client that is disabled or dropped. A later client with the same name must
/// not publish what the dropped client has staged.
pub fn cancel_loads_of(tx: &mut Transaction<'_>, client: &Name) -> Result<(), StateError> {
    let mut last = 0;
    while let Some((began_index, load)) = merge_after(tx, last)? {
        last = began_index;
        if load.receives_from(client.as_str()) {
            fail_load(tx, load, "the client of the load was disabled or dropped")?;
        }
    }
    Ok(())
}

pub fn expire_load(tx: &mut Transaction<'_>, began_index: Index) -> Result<(), StateError> {
    let load = MERGES
        .get(tx, &began_index)?
        .ok_or_else(|| StateError::corrupt("a load that has ended has a deadline"))?;
    let reason = format!(
        "the load has received nothing for {}",
        ShownDuration(Duration::from_millis(load.idle_ms))
    );
    fail_load(tx, load, &reason)
}

/// Marks a load as failed. The leader's steps then delete its staged rows.
pub(super) fn fail_load(
    tx: &mut Transaction<'_>,
    mut load: Merge,
    reason: &str,
) -> Result<(), StateError> {
    load.fail(&Failure::new(Code::ImportAborted, reason).hint("nothing was changed; begin again"));
    stop_receiving(tx, &load)
}

/// Remembers the keys of a run, unless staged rows show them. Returns their size.
fn keep_unstaged_keys(
    tx: &mut Transaction<'_>,
    began_index: Index,
    run: &ValidRun,
    staged: u64,
) -> Result<u64, StateError> {
    let mut keys = Vec::from_iter(run.kept_keys());
    let writes = run.len() - keys.len();
    if staged < writes as u64 {
        // Some writes change nothing. Keeping all keys is cheaper than finding these writes,
        // and has the same effect.
        keys.extend(run.written_keys());
        keys.sort();
        keys.dedup();
    }
    add_kept_keys(tx, began_index, &keys)?;
    Ok(keys.iter().map(|key| key.len() as u64).sum())
}

/// Fails if the load keeps this key, or replaces a prefix that covers it. Call it for a key
/// that another client has written.
pub(super) fn refuse_reserved_key(
    tx: &Transaction<'_>,
    load: &Merge,
    part: &MergePart,
    key: &[u8],
) -> Result<(), RequestError> {
    let is_replaced =
        load.replacement().is_some_and(|replacement| key.starts_with(&replacement.prefix));
    let is_kept = load.kept_bytes > 0 && is_kept(tx, load.began_index(), key)?;
    if is_replaced || is_kept {
        let message =
            format!("another client has written the {} during the import", part.shown(key));
        let hint = "nothing was changed; import again";
        return Err(Failure::new(Code::MergeConflict, message).hint(hint).into());
    }
    Ok(())
}

/// Deletes kept keys of a load that has ended. The load's row exists for as long as kept keys
/// are left.
pub(super) fn clear_step(tx: &mut Transaction<'_>, mut load: Merge) -> Result<(), StateError> {
    let row = load.began_index();
    match clear_kept_keys(tx, load.began_index(), load.start_key.clone(), load.budget())? {
        Some(next_key) => {
            load.set_phase(Phase::Clearing);
            load.start_key = next_key;
            MERGES.put(tx, &row, &load);
        }
        None => MERGES.delete(tx, &row),
    }
    Ok(())
}

/// Stores a load, and sets the deadline for its next run.
fn await_run(tx: &mut Transaction<'_>, load: &Merge) -> Result<(), StateError> {
    MERGES.put(tx, &load.began_index(), load);
    deadlines::set_deadline(
        tx,
        MERGES.expiring(&load.began_index()),
        Some(Duration::from_millis(load.idle_ms)),
    )
}

/// Stores a load, and removes its deadline.
pub(super) fn stop_receiving(tx: &mut Transaction<'_>, load: &Merge) -> Result<(), StateError> {
    MERGES.put(tx, &load.began_index(), load);
    deadlines::set_deadline(tx, MERGES.expiring(&load.began_index()), None)
}

/// Returns a load of this client that still accepts runs. If the load has timed out or was
/// cancelled, returns that failure.
fn receiving_load(
    tx: &Transaction<'_>,
    namespace: &Name,
    began_index: Index,
) -> Result<Merge, RequestError> {
    if let Some(load) = MERGES.get(tx, &began_index)?
        && load.namespace == namespace.as_str()
        && load.receives_from(tx.client_name())
    {
        return Ok(load);
    }
    let failure = match describe_merge(tx, namespace, began_index) {
        Ok(status) => status.failure.map(failure_from_proto),
        Err(RequestError::State(error)) => return Err(error.into()),
        Err(_unknown) => None,
    };
    let has_failed_as_load =
        |failure: &Failure| matches!(failure.code, Code::ImportAborted | Code::Cancelled);
    let failure = failure.filter(has_failed_as_load).unwrap_or_else(|| {
        let message = format!("this client has no open load {began_index} in {namespace}");
        Failure::new(Code::InvalidArgument, message)
    });
    Err(failure.into())
}

fn require_load_capacity(tx: &Transaction<'_>) -> Result<(), RequestError> {
    let mut open = 0;
    for row in MERGES.scan().rows(tx) {
        let (_, row) = row?;
        tx.work_bytes.add(ROW_COST_BYTES + row.encoded_len());
        if row.receives_from(tx.client_name()) {
            open += 1;
        }
    }
    if open >= LOADS_OF_CLIENT_MAX {
        let message = format!("the client has its limit of {LOADS_OF_CLIENT_MAX} loads");
        let hint = "wait until one has ended";
        return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
    }
    Ok(())
}

fn stage_run(
    tx: &mut Transaction<'_>,
    part: &mut MergePart,
    run: &ValidRun,
    content_type: &str,
) -> Result<(), RequestError> {
    let id = part.target_layer();
    let mut layer = tx.layer(part.target_layer())?;
    write::require_writable(tx, &collection_from(part.target.clone())?, &layer)?;
    let type_of_collection = layer.settings.content_type.clone();
    let default_type = if content_type.is_empty() { &type_of_collection } else { content_type };
    let mut records = Vec::with_capacity(run.len());
    for (key, action) in run.writes() {
        let record = loaded_record(tx, action, default_type)?;
        part.require_size(&layer, key, record.value_bytes())?;
        records.push((key, record, None));
    }
    if let Some(key) = window::first_staged(tx, id, &layer, &records)? {
        let message = format!("an earlier run has the {}", part.shown(key));
        return Err(Failure::new(Code::DuplicateKey, message).into());
    }
    refuse_written_keys(tx, part, &layer, &records)?;
    let work_bytes_max = (tx.work_bytes.get() + BATCH_READ_BYTES_MAX) as u64;
    part.changed += window::stage(tx, id, &mut layer, records, work_bytes_max)?;
    Ok(layers::put_layer(tx, id, &layer)?)
}

fn loaded_record<'a>(
    tx: &Transaction<'_>,
    action: LoadedAction<'a>,
    default_type: &'a str,
) -> Result<Record<'a>, RequestError> {
    let LoadedAction::Put { value, content_type, expiry } = action else {
        return Ok(Record::Tombstone);
    };
    let content_type = if content_type.is_empty() { default_type } else { content_type };
    hooks::check(tx, Proposal::StoreValue { content_type, value })?;
    Ok(Record::Value { expires: write::deadline(tx, expiry)?, content_type, value })
}
