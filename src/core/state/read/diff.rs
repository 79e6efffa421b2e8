//! Lists the records that differ between two *read views*, in key order. A read view is the content
//! of a collection at one moment.
//!
//! `diff_candidates.rs` finds the keys that may differ, and this file looks each of them up on both
//! sides. So the cost depends on how much was written, and not on the size of the collection.
//!
//! The two sides are called *ours* and *theirs*. For a merge, theirs is a clone, and ours is the
//! collection that it was cloned from. A merge has a third side, the *base*: the clone as it was
//! when it was created or last merged. As in git:
//!
//! | base | ours | theirs | result |
//! |---|---|---|---|
//! | A | any | A | no difference: the clone has not changed the key |
//! | A | B | B | no difference: both made the same change |
//! | A | A | B | a difference |
//! | A | B | C | a difference that is a *conflict* |

use bytes::Bytes;

use crate::codec::stored::{Commit, Layer, RunningTime, Tag};
use crate::kv::View;
use crate::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_RECORDS_MAX};
use crate::proto::v1;
use crate::types::{Code, CollectionId, CollectionName, Failure, KeyBounds, Moment, Name};
use ratoon_api::files::{FILE_TYPE, File};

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

/// The sides of a diff.
pub struct Comparison {
    pub ours: ReadView,
    pub theirs: ReadView,
    pub base: Option<ReadView>,
}

impl Comparison {
    /// Returns the first differences within `bounds` that fit the budget, and the key at which to
    /// continue. That key is None after the last page.
    pub fn page(
        &self,
        view: &dyn View,
        bounds: &KeyBounds,
        budget: ScanBudget,
    ) -> Result<(Vec<Difference>, Option<Bytes>), StateError> {
        let earlier = self.base.as_ref().unwrap_or(&self.ours);
        let Candidates { keys, end, .. } =
            Candidates::find(view, [earlier, &self.theirs], &bounds.start, budget)?;
        let end = end.filter(|end| bounds.contains(end));
        let mut lookup = Lookup::with_cursors(view, self.theirs.layers.len());
        let mut differences = Vec::new();
        let mut bytes = 0;
        let is_in_page =
            |key: &Bytes| bounds.contains(key) && end.as_ref().is_none_or(|end| key < end);
        let keys = keys.into_iter().take_while(is_in_page);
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

/// Whether two values count as equal. A clone of an earlier moment postpones the expiry of the
/// records that it inherits. So two expiry times of the same version may differ without a change.
fn is_same(one: &Option<Value>, other: &Option<Value>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return one == other };
    let is_shifted = one.version == other.version && one.expires.and(other.expires).is_some();
    (one.bytes == other.bytes || are_equal_files(one, other))
        && one.content_type == other.content_type
        && (one.expires == other.expires || is_shifted)
}

fn are_equal_files(one: &Value, other: &Value) -> bool {
    let file = |value: &Value| (value.content_type == FILE_TYPE).then(|| File::parse(&value.bytes));
    matches!((file(one), file(other)), (Some(Ok(one)), Some(Ok(other))) if one.is_equal_to(&other))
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

/// Whether the view shows expiry times as they were written. `shift` is added to each of them.
fn has_original_expiry(read_view: &ReadView) -> bool {
    read_view.layers.first().is_some_and(|top| top.shift == RunningTime::default())
}

#[derive(Clone, Debug)]
pub struct DiffOptions {
    pub from: (CollectionName, Moment),
    pub to: (CollectionName, Moment),
    /// Only what a merge of `to` would change.
    pub is_merge: bool,
    pub bounds: KeyBounds,
    pub cursor: Bytes,
    pub keys_only: bool,
}

/// One side of a diff, fixed at the index of the first page.
struct Side {
    collection_id: CollectionId,
    read_view: ReadView,
    /// The key at which the page begins.
    start: Bytes,
}

impl Side {
    fn for_first_page(
        view: &dyn View,
        name: &CollectionName,
        moment: &Moment,
    ) -> Result<Side, RequestError> {
        let (collection_id, read_view) = resolve(view, name, moment)?;
        Ok(Side { collection_id, read_view, start: Bytes::new() })
    }

    fn from_cursor(
        view: &dyn View,
        name: &CollectionName,
        cursor: &Bytes,
    ) -> Result<Side, RequestError> {
        let collection_id = catalog::collection(view, name)?.collection_id;
        let PageCursor { position, key, .. } = PageCursor::decode(cursor, collection_id)?;
        let read_view = read_view_at(view, name, collection_id, position)?;
        Ok(Side { collection_id, read_view, start: key })
    }
}

/// Opens the sides `from` and `to`.
///
/// The cursor of a diff consists of one page cursor for each. That of `from` comes first. It has no
/// key, and therefore a fixed length.
fn open_sides(view: &dyn View, options: &DiffOptions) -> Result<(Side, Side), RequestError> {
    let (from_name, from_moment) = &options.from;
    let (to_name, to_moment) = &options.to;
    if options.cursor.is_empty() {
        let from = Side::for_first_page(view, from_name, from_moment)?;
        return Ok((from, Side::for_first_page(view, to_name, to_moment)?));
    }
    let mut to_cursor = options.cursor.clone();
    let from_cursor = to_cursor.split_to(PageCursor::HEADER_BYTES.min(to_cursor.len()));
    let from = Side::from_cursor(view, from_name, &from_cursor)?;
    Ok((from, Side::from_cursor(view, to_name, &to_cursor)?))
}

/// One page of a diff. `from` is ours, and `to` is theirs.
pub fn diff(view: &dyn View, options: &DiffOptions) -> Result<v1::DiffResponse, RequestError> {
    let (from, to) = open_sides(view, options)?;
    let Side { collection_id: from_id, read_view: ours, .. } = from;
    let Side { collection_id: to_id, read_view: theirs, start } = to;
    let base = options.is_merge.then(|| merge_base(view, &options.to.0, to_id)).transpose()?;
    if base.as_ref().is_some_and(|base| base.index > theirs.index) {
        return Err(invalid("or the moment is older than the last merge").into());
    }
    // The base is read at the time of theirs, so that an expired record does not count as a
    // deletion.
    let base = base.map(|base| ReadView { time: theirs.time, ..base });
    let comparison = Comparison { ours, theirs, base };
    let budget = ScanBudget { rows: SCAN_PAGE_RECORDS_MAX, bytes: SCAN_PAGE_BYTES_MAX as u64 };
    let KeyBounds { start: first, end } = options.bounds.clone();
    let remaining = KeyBounds { start: start.max(first), end };
    let (differences, next) = comparison.page(view, &remaining, budget)?;
    let Comparison { ours, theirs, .. } = comparison;
    let differences = differences.into_iter().map(|difference| {
        let record = |value: Option<Value>, time| {
            let record = value?.into_record(difference.key.clone(), time);
            // Only its value tells a folder marker from another record.
            Some(if options.keys_only && !record.key.ends_with(b"/") {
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
