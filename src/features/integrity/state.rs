//! The replicated progress of scrubs, and what scrubs must know about the layout of rows.

use std::collections::BTreeSet;

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::{
    OpenedView, RowRange, ScrubPosition, ScrubProgress, ScrubRow,
};
use ratoon_model::proto::v1::{Repair, Scrub, ScrubRequest, ScrubStatus};
use ratoon_model::types::{LayerId, NodeId, REPAIR_COMPLETED, ScrubCommand};
use ratoon_store::error::{RequestError, StateError, limit_reached};
use ratoon_store::stored::{self, Applied};
use ratoon_store::tables::{self, APPLIED, CLUSTER, LAYERS};
use ratoon_store::transaction::Transaction;
use ratoon_store::{catalog, read};

use crate::tables::SCRUB;

/// The limit of each list: running scrubs, finished ones, and repair events.
const LISTED_MAX: usize = 8;
/// The families whose keys begin with a layer.
const LAYER_FAMILIES: [Family; 3] = [Family::Records, Family::Ranges, Family::Changes];

/// Applies a command about scrubs. Returns whether it is an event for the audit log.
pub fn scrub_command(
    tx: &mut Transaction<'_>,
    command: &ScrubCommand,
) -> Result<bool, RequestError> {
    let mut row = row(tx)?;
    let is_event = match command {
        ScrubCommand::Start(request) => start_scrub(tx, &mut row, request)?,
        ScrubCommand::Advance(progress) => advance_scrub(tx, &mut row, progress),
        ScrubCommand::Repair(repair) => {
            let status = row.status.get_or_insert_default();
            let last = status.repairs.iter().rfind(|it| it.node == repair.node);
            let is_new = last.is_none_or(|it| Repair { unix_ms: 0, ..it.clone() } != *repair);
            if is_new {
                if repair.event == REPAIR_COMPLETED {
                    status.completed_repairs += 1;
                }
                push(
                    &mut status.repairs,
                    Repair { unix_ms: tx.time().unix.as_millis(), ..repair.clone() },
                );
            }
            is_new
        }
    };
    SCRUB.put(tx, &(), &row);
    tx.starts_work = is_event;
    Ok(is_event)
}

/// Records that no scrub has compared a node's state yet, because the node may receive a
/// snapshot. See `ScrubRow::uncompared`.
pub fn note_uncompared(tx: &mut Transaction<'_>, node: NodeId) -> Result<(), StateError> {
    if tx.state.counters.collections > 0 {
        let mut row = row(tx)?;
        row.uncompared.insert(node.0, tx.index());
        row.uncompared.retain(|id, _| tx.state.nodes.contains_key(&NodeId(*id)));
        SCRUB.put(tx, &(), &row);
    }
    Ok(())
}

fn start_scrub(
    tx: &Transaction<'_>,
    row: &mut ScrubRow,
    request: &ScrubRequest,
) -> Result<bool, RequestError> {
    let ScrubRequest { collection, now } = request.clone();
    if !collection.is_empty() {
        catalog::collection(tx, &collection.parse()?)?;
    }
    let is_same = |it: &ScrubProgress| it.scrub.iter().any(|it| it.collection == collection);
    if !now && row.running.iter().any(is_same) {
        return Ok(false);
    }
    row.running.retain(|it| !is_same(it));
    if row.running.len() >= LISTED_MAX {
        return Err(limit_reached("running scrubs", LISTED_MAX as u64).into());
    }
    let index = tx.index();
    let started_unix_ms = tx.time().unix.as_millis();
    let scrub = Some(Scrub { index, collection, now, started_unix_ms, ..Scrub::default() });
    row.running.push(ScrubProgress { scrub, position: Some(ScrubPosition::default()) });
    Ok(true)
}

/// Records the progress of a running scrub, and returns whether that ends the scrub. Ignores a
/// scrub that has already finished or was replaced.
fn advance_scrub(tx: &Transaction<'_>, row: &mut ScrubRow, progress: &ScrubProgress) -> bool {
    let status = row.status.get_or_insert_default();
    let scrub = progress.scrub.clone().unwrap_or_default();
    let is_same = |it: &ScrubProgress| it.scrub.iter().any(|it| it.index == scrub.index);
    let Some(at) = row.running.iter().position(is_same) else { return false };
    let is_cycle_end = progress.position.is_none() && scrub.collection.is_empty();
    let voters = &tx.state.conf_state.voters;
    let has_quorum =
        2 * voters.iter().filter(|it| scrub.missed_nodes.contains(it)).count() < voters.len();
    if !scrub.disputed.is_empty() || (is_cycle_end && has_quorum) {
        status.alarm.clone_from(&scrub.disputed);
    }
    if progress.position.is_some() {
        row.running[at] = progress.clone();
        return false;
    }
    row.running.remove(at);
    let scrub =
        Scrub { end_index: tx.index(), finished_unix_ms: tx.time().unix.as_millis(), ..scrub };
    if is_cycle_end {
        status.last_cycle = Some(scrub.clone());
        row.cycle_ms = tx.time().monotonic.as_millis();
        row.uncompared.retain(|_, index| *index > scrub.index || !scrub.is_conclusive());
    }
    push(&mut status.finished, scrub);
    true
}

fn push<T>(list: &mut Vec<T>, newest: T) {
    list.push(newest);
    list.drain(..list.len().saturating_sub(LISTED_MAX));
}

pub fn row(view: &dyn View) -> Result<ScrubRow, StateError> {
    if let Some(row) = SCRUB.get(view, &())? {
        return Ok(row);
    }
    let cluster = CLUSTER.read(view)?;
    Ok(ScrubRow { cycle_ms: cluster.created_at.as_millis(), ..ScrubRow::default() })
}

pub fn status(view: &dyn View) -> Result<ScrubStatus, StateError> {
    let ScrubRow { status, running, .. } = row(view)?;
    let running = running.into_iter().filter_map(|it| it.scrub).collect();
    Ok(ScrubStatus { running, ..status.unwrap_or_default() })
}

pub fn opened(view: &dyn View) -> Result<OpenedView, StateError> {
    let Applied { index, term, chain, .. } = APPLIED.read(view)?;
    let uncompared = row(view)?.uncompared.into_keys().collect();
    Ok(OpenedView {
        index,
        term: term.0,
        chain,
        voters: read::conf_state(view)?.voters,
        uncompared,
    })
}

/// All layers that a collection reads, now or in its history. None if it has been dropped or renamed.
fn layers(view: &dyn View, collection: &str) -> Result<BTreeSet<LayerId>, RequestError> {
    let mut layers = match catalog::collection(view, &collection.parse()?) {
        Err(RequestError::Refused(_)) => BTreeSet::new(),
        entry => catalog::layers_of(view, entry?.collection_id)?,
    };
    for id in layers.clone() {
        let layer = LAYERS.get(view, &id)?;
        layers.extend(layer.iter().flat_map(|it| &it.below).map(|it| it.layer));
    }
    Ok(layers)
}

/// The rows that a scrub compares, in order. `collection` is empty for a full cycle.
pub fn ranges(view: &dyn View, collection: &str) -> Result<Vec<RowRange>, RequestError> {
    if collection.is_empty() {
        return Ok(Family::ALL.map(RowRange::whole).into());
    }
    let layers = layers(view, collection)?;
    let mut ranges = vec![RowRange::whole(Family::Meta)];
    let bound = |layer: LayerId| Bytes::copy_from_slice(&layer.0.to_be_bytes());
    for family in LAYER_FAMILIES.map(|it| it as u32) {
        ranges.extend(layers.iter().map(|id| RowRange {
            family,
            start: bound(*id),
            end: bound(id.next()),
        }));
    }
    Ok(ranges)
}

/// The packs that a scrub verifies, in order.
pub fn packs(view: &dyn View, collection: &str) -> Result<Vec<PackId>, RequestError> {
    let storage = ratoon_files::storage(view)?;
    if collection.is_empty() || storage.packs + storage.store_packs == 0 {
        return Ok(ratoon_files::packs(view, |_, _| true)?.into_iter().map(|(id, _)| id).collect());
    }
    let mut packs = BTreeSet::new();
    let mut lists = BTreeSet::new();
    for row in layers(view, collection)?.into_iter().flat_map(|it| tables::records(it).rows(view)) {
        let (_, value) = row?;
        let record = stored::decode_record(&value)?;
        let mut chunks = record.references()?;
        while let Some(chunk) = chunks.pop() {
            if !chunk.is_list() {
                packs.extend(
                    ratoon_files::chunk(view, &chunk)?.and_then(|it| PackId::from_bytes(&it.pack)),
                );
            } else if lists.insert(chunk.digest.clone()) {
                chunks.extend(ratoon_files::list(view, &chunk)?.children());
            }
        }
    }
    Ok(packs.into_iter().collect())
}

/// Names a range for operators. They may have no permission to read its keys.
pub fn describe(view: Option<&dyn View>, range: &RowRange) -> String {
    let family = range.column_family();
    let layer = |key: &Bytes| key.first_chunk().copied().map(u64::from_be_bytes).map(LayerId);
    let layer = layer(&range.start)
        .filter(|it| LAYER_FAMILIES.contains(&family) && layer(&range.end) == Some(*it));
    // A corrupt state may not know the name.
    let name = view.zip(layer).and_then(|(view, layer)| read::collection_of(view, layer).ok()?);
    format!(
        "the `{}` rows{}",
        family.name(),
        name.map(|it| format!(" of {it}")).unwrap_or_default()
    )
}
