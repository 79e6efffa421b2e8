//! The records that differ between two read views, in key order.
//!
//! Only rows that one view sees and the other does not can make a difference. For a clone, these are the
//! rows of its own layer; for two moments, the changes between them. So the cost follows what was
//! written, not the size of the collection.
//!
//! A *read view* is the content of a collection at one moment. A diff compares *ours* with *theirs*. For a
//! merge, ours is the source of a clone, theirs is the clone, and the *base* is the clone as it was when it
//! was created or last merged. A key *conflicts* if both sides have changed it since, in different ways.

use bytes::Bytes;

use crate::codec::stored::{Commit, Layer, RunningTime, Tag};
use crate::kv::View;
use crate::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_RECORDS_MAX};
use crate::proto::v1;
use crate::types::{Code, CollectionId, CollectionName, Failure, Moment, Name};

use super::diff_candidates::Candidates;
use super::lookup::{Lookup, Value};
use super::merge_iterator::ScanBudget;
use super::page_cursor::{PageCursor, invalid};
use super::read_view::{ReadView, read_view_at, resolve};
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::{catalog, rows};

/// The tag of a clone that names the content which was last merged.
pub fn merge_base_tag() -> Name {
    Name::parse("tag", "merge-base").expect("the constant is a name")
}

pub struct Difference {
    pub key: Bytes,
    pub ours: Option<Value>,
    pub theirs: Option<Value>,
    pub is_conflict: bool,
}

/// Two contents, and for a merge the content that both began with.
pub struct Comparison {
    pub ours: ReadView,
    pub theirs: ReadView,
    pub base: Option<ReadView>,
}

impl Comparison {
    /// The keys from `start` on in which `theirs` differs from `ours` and from the base, and the key at
    /// which to continue.
    pub fn page(
        &self,
        view: &dyn View,
        start: &Bytes,
        budget: ScanBudget,
    ) -> Result<(Vec<Difference>, Option<Bytes>), StateError> {
        let earlier = self.base.as_ref().unwrap_or(&self.ours);
        let Candidates { keys, end } =
            Candidates::find(view, [earlier, &self.theirs], start, budget)?;
        let mut lookup = Lookup::with_cursors(view, self.theirs.layers.len());
        let mut differences = Vec::new();
        let mut bytes = 0;
        let keys = keys.into_iter().take_while(|key| end.as_ref().is_none_or(|end| key < end));
        for (position, key) in keys.enumerate() {
            let ours = lookup.value(&self.ours, &key)?;
            let theirs = lookup.value(&self.theirs, &key)?;
            let base = self.base.as_ref().map(|base| lookup.value(base, &key)).transpose()?;
            let values = ours.iter().chain(&theirs).chain(base.iter().flatten());
            bytes += (3 * key.len() + values.map(Value::size).sum::<usize>()) as u64;
            let is_over_budget = position >= budget.rows || bytes > budget.bytes;
            // The first key is always compared, so that every page makes progress.
            if position > 0 && is_over_budget {
                return Ok((differences, Some(key)));
            }
            let is_theirs_unchanged = base.as_ref().is_some_and(|base| is_same(base, &theirs));
            if !is_same(&ours, &theirs) && !is_theirs_unchanged {
                let is_conflict = base.is_some_and(|base| !is_same(&base, &ours));
                differences.push(Difference { key, ours, theirs, is_conflict });
            }
        }
        Ok((differences, end))
    }
}

/// A clone of an earlier moment shifts the expiry of the records that it inherits. That is no difference.
fn is_same(one: &Option<Value>, other: &Option<Value>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return one == other };
    let is_shifted = one.version == other.version && one.expires.and(other.expires).is_some();
    one.bytes == other.bytes
        && one.content_type == other.content_type
        && (one.expires == other.expires || is_shifted)
}

/// The collection that a clone is merged into.
pub fn merge_target(
    view: &dyn View,
    clone: &CollectionName,
) -> Result<CollectionName, RequestError> {
    let id = catalog::collection(view, clone)?.collection_id;
    let origin = catalog::newest_descriptor(view, id)?.origin.ok_or_else(|| {
        Failure::new(Code::InvalidArgument, format!("{clone} is not a clone of this cluster"))
            .hint("`ratoon diff A B` compares any two collections")
    })?;
    catalog::current_name(view, origin.collection_id)?.ok_or_else(|| {
        Failure::new(Code::CollectionNotFound, format!("the source of {clone} was dropped")).into()
    })
}

/// The content of a clone when it was last merged, or else when it was created.
pub fn merge_base(
    view: &dyn View,
    clone: &CollectionName,
    id: CollectionId,
) -> Result<ReadView, RequestError> {
    let at = |layer, commit: Commit| {
        Ok(ReadView::of_layer(layer, &catalog::layer(view, layer)?, commit.index, commit.time))
    };
    let tag = Key::Tag { collection_id: id, name: merge_base_tag() };
    if let Some(tag) = rows::find::<Tag>(view, &tag)? {
        return at(tag.layer, tag.at);
    }
    let descriptor = catalog::newest_descriptor(view, id)?;
    // The first layer of a clone has the id of the collection. Until the clone is materialized or
    // truncated, that layer retains the source's layers, so the first content is still readable.
    let first = rows::find::<Layer>(view, &Key::Layer(id))?;
    if first.is_some_and(|layer| !layer.copies.complete && !layer.is_being_removed()) {
        return at(id, descriptor.created);
    }
    // Otherwise the history of the clone, or that of its source, may still reach back far enough.
    let origin = descriptor.origin.map(|origin| (origin.collection_id, origin.at.index));
    for (id, index) in [(id, descriptor.created.index)].into_iter().chain(origin) {
        match read_view_at(view, clone, id, index) {
            Ok(base) if has_original_expiry(&base) => return Ok(base),
            // The other collection may still have this content.
            Ok(_) | Err(RequestError::Refused(_) | RequestError::NotReached { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let message = format!("{clone} was materialized or truncated, and its first content is gone");
    let hint = "`ratoon diff` still compares it with its source; next time, clone from a tag";
    Err(Failure::new(Code::BelowGcHorizon, message).hint(hint).into())
}

fn has_original_expiry(read_view: &ReadView) -> bool {
    read_view.layers.first().is_some_and(|top| top.shift == RunningTime::default())
}

#[derive(Clone, Debug)]
pub struct DiffOptions {
    pub from: (CollectionName, Moment),
    pub to: (CollectionName, Moment),
    /// Only what a merge of `to` would change.
    pub is_merge: bool,
    pub cursor: Bytes,
    pub keys_only: bool,
}

/// One page of a diff.
pub fn diff(view: &dyn View, options: &DiffOptions) -> Result<v1::DiffResponse, RequestError> {
    // The cursor of a diff consists of two page cursors: one for `from`, which has no key and so a fixed
    // length, and one for `to`. They keep later pages at the indexes of the first.
    let mut to_cursor = options.cursor.clone();
    let from_cursor = to_cursor.split_to(PageCursor::HEADER_BYTES.min(to_cursor.len()));
    let open_side = |(name, moment): &(CollectionName, Moment), cursor: &Bytes| {
        let is_first_page = options.cursor.is_empty();
        if is_first_page {
            let (id, read_view) = resolve(view, name, moment)?;
            return Ok::<_, RequestError>((id, read_view, Bytes::new()));
        }
        let id = catalog::collection(view, name)?.collection_id;
        let PageCursor { position, key, .. } = PageCursor::decode(cursor, id)?;
        Ok((id, read_view_at(view, name, id, position)?, key))
    };
    let (from_id, ours, _) = open_side(&options.from, &from_cursor)?;
    let (to_id, theirs, start) = open_side(&options.to, &to_cursor)?;
    let base = options.is_merge.then(|| merge_base(view, &options.to.0, to_id)).transpose()?;
    if base.as_ref().is_some_and(|base| base.index > theirs.index) {
        return Err(invalid("or the moment is older than the last merge").into());
    }
    let base = base.map(|base| ReadView { time: theirs.time, ..base });
    let comparison = Comparison { ours, theirs, base };
    let budget = ScanBudget { rows: SCAN_PAGE_RECORDS_MAX, bytes: SCAN_PAGE_BYTES_MAX as u64 };
    let (differences, next) = comparison.page(view, &start, budget)?;
    let Comparison { ours, theirs, .. } = comparison;
    let differences = differences.into_iter().map(|difference| {
        let record = |value: Option<Value>, time| {
            let record = value?.into_record(difference.key.clone(), time);
            Some(if options.keys_only {
                v1::Record { value: Bytes::new(), ..record }
            } else {
                record
            })
        };
        let from = record(difference.ours, ours.time);
        let to = record(difference.theirs, theirs.time);
        v1::Difference { key: difference.key, from, to, conflict: difference.is_conflict }
    });
    let cursor = next.map(|key| {
        let from = PageCursor { collection_id: from_id, position: ours.index, key: Bytes::new() };
        let to = PageCursor { collection_id: to_id, position: theirs.index, key };
        [from.encode(), to.encode()].concat().into()
    });
    Ok(v1::DiffResponse {
        differences: differences.collect(),
        cursor: cursor.unwrap_or_default(),
        from: Some((&options.from.0).into()),
        from_index: ours.index,
        to_index: theirs.index,
    })
}
