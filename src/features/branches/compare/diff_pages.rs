//! The diff of two collections or namespaces, or of a merge, page by page.
//!
//! The first page fixes an index for each side. The cursor consists of one page cursor for each
//! side. The page cursor for ours comes first. It has no key, and therefore a fixed length.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_RECORDS_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Code, CollectionId, Failure, Index, KeyBounds, MergeRules, Revision, Scope,
};
use ratoon_store::error::RequestError;
use ratoon_store::read;
use ratoon_store::read::lookup::Value;
use ratoon_store::read::members::Member;
use ratoon_store::read::merge_iterator::ScanBudget;
use ratoon_store::read::page_cursor::{PageCursor, invalid};
use ratoon_store::read::read_view::{
    BEFORE_EXPIRY, ReadView, index_of, read_view_at, require_applied, resolve,
};
use ratoon_store::tables::DESCRIPTORS;

use super::arrangement::Decision;
use super::branch::{Direction, Pair, members_as_of, source_of};
use super::diff::{Comparison, Difference, Resolver};
use super::drops::require_faithful_restore;
use super::pairing::Arrangement;
use super::restore::Restore;
use super::reversal::{Contents, Reversal, reversals};

/// What `DiffOptions::to` is compared with.
#[derive(Clone, Debug)]
pub enum Against {
    /// Any other collection, or namespace.
    Other(Scope, Revision),
    /// Its source: the diff shows what a merge or an update would write.
    Source(Direction, MergeRules),
    /// The scope itself without the entry of its commit history at this index: the diff shows what
    /// a revert would write.
    Revert(Index, MergeRules),
    /// The scope itself at the revision of `to`, or its copy: the diff shows what a restore would write.
    Restore { source: Option<Scope> },
}

#[derive(Clone, Debug)]
pub struct DiffOptions {
    pub against: Against,
    pub to: (Scope, Revision),
    pub bounds: KeyBounds,
    pub cursor: Bytes,
    pub keys_only: bool,
}

impl DiffOptions {
    fn restore(&self, source: &Option<Scope>, revision: Revision) -> Result<Restore, Failure> {
        Restore::new(self.to.0.clone(), revision, source.clone(), self.bounds.clone())
    }
}

/// A collection on the sides ours and theirs. It exists on at least one side.
#[derive(Default)]
struct Compared {
    sides: [Option<Member>; 2],
    /// The clone and its source, in the diff of a merge.
    pair: Option<Pair>,
    /// In the diff of a revert or a restore.
    contents: Option<Contents>,
    new_name: Option<String>,
    conflict: Option<String>,
    /// Whether only the collection as a whole is reported, without its records.
    omits_records: bool,
}

/// Where a page begins.
struct Position {
    /// The ids of the collection on both sides; 0: it is absent there.
    ids: [CollectionId; 2],
    indexes: [Index; 2],
    key: Bytes,
}

impl Compared {
    /// What a diff compares for this decision; None if the merge leaves the collection alone.
    fn of(decision: Decision) -> Option<Compared> {
        let is_shared = decision.ours.is_some() && decision.theirs.is_some();
        if !is_shared && !decision.changes_names() && decision.conflict.is_none() {
            return None;
        }
        Some(Compared {
            new_name: decision.new_name().map(ToString::to_string),
            omits_records: !is_shared && decision.conflict.is_some(),
            conflict: decision.conflict,
            sides: [decision.ours, decision.theirs],
            ..Compared::default()
        })
    }

    fn of_reversal(Reversal { decision, contents }: Reversal) -> Option<Compared> {
        let omits_records = contents.is_none() && !decision.is_drop() && !decision.is_addition();
        Some(Compared { contents, omits_records, ..Compared::of(decision)? })
    }

    fn ids(&self) -> [CollectionId; 2] {
        self.sides.each_ref().map(|side| side.as_ref().map_or(CollectionId(0), |member| member.id))
    }

    fn comparison(
        &self,
        view: &dyn View,
        indexes: [Index; 2],
        against: &Against,
    ) -> Result<Comparison, RequestError> {
        if matches!(against, Against::Revert(..) | Against::Restore { .. }) {
            return self.comparison_of_reversal(view, indexes[0], against);
        }

        let [ours, theirs] = [0, 1].map(|side| match &self.sides[side] {
            Some(Member { name, id }) if !self.omits_records => {
                read_view_at(view, name, *id, indexes[side])
            }
            _ => Ok(empty()),
        });
        let ours = ours?;
        let theirs = theirs?;

        let (Against::Source(direction, rules), Some(pair)) = (against, &self.pair) else {
            return Ok(Comparison {
                ours,
                theirs,
                base: None,
                resolver: Resolver::default(),
                shown: None,
            });
        };

        let [target, _] = direction.sides(&pair.clone, &pair.source);
        let clone_index = if *direction == Direction::Merge { theirs.index } else { ours.index };
        // The base is read at the time of theirs, so that an expired record does not count as a deletion.
        let base =
            ReadView { time: theirs.time, ..pair.base(view, clone_index)?.unwrap_or_else(empty) };
        Ok(Comparison {
            ours,
            theirs,
            base: Some(base),
            resolver: Resolver::new(rules, target.name.name.as_str()),
            shown: None,
        })
    }

    fn comparison_of_reversal(
        &self,
        view: &dyn View,
        index: Index,
        against: &Against,
    ) -> Result<Comparison, RequestError> {
        let last_content = |side: &Option<Member>| match side {
            Some(Member { name, id }) if !self.omits_records => {
                let newest = DESCRIPTORS.of(id).first(view)?;
                let drop = newest.filter(|(_, descriptor)| descriptor.dropped);
                read_view_at(
                    view,
                    name,
                    *id,
                    drop.map_or(index, |(Reverse(dropped), _)| dropped - 1),
                )
            }
            _ => Ok(empty()),
        };
        let (theirs, base) = match &self.contents {
            Some(Contents { theirs, base }) => (theirs.clone(), base.clone()),
            None => (last_content(&self.sides[1])?, None),
        };
        let resolver = match (against, &self.sides[0]) {
            (Against::Revert(_, rules), Some(ours)) => {
                Resolver::new(rules, ours.name.name.as_str())
            }
            _ => Resolver::default(),
        };

        // What has expired since does not return.
        let time = read::time(view)?;
        let now = |side: ReadView| ReadView { time, ..side };
        let ours = now(last_content(&self.sides[0])?);
        Ok(Comparison { ours, theirs: now(theirs), base: base.map(now), resolver, shown: None })
    }
}

fn empty() -> ReadView {
    ReadView { index: 0, time: BEFORE_EXPIRY, layers: Vec::new(), hiding: None }
}

impl Position {
    fn encode(self) -> Bytes {
        let cursor = |side: usize, key| PageCursor {
            collection_id: self.ids[side],
            position: self.indexes[side],
            key,
        };
        [cursor(0, Bytes::new()).encode(), cursor(1, self.key.clone()).encode()].concat().into()
    }

    fn decode(bytes: &Bytes) -> Result<Position, Failure> {
        let mut theirs = bytes.clone();
        let ours =
            PageCursor::decode_any(&theirs.split_to(PageCursor::HEADER_BYTES.min(theirs.len())))?;
        let theirs = PageCursor::decode_any(&theirs)?;
        let ids = [ours.collection_id, theirs.collection_id];
        let indexes = [ours.position, theirs.position];
        Ok(Position { ids, indexes, key: theirs.key })
    }
}

/// The indexes of ours and theirs for a first page.
fn first_indexes(view: &dyn View, options: &DiffOptions) -> Result<[Index; 2], RequestError> {
    let index = |scope: &Scope, revision| match scope.collection() {
        Some(name) => resolve(view, &name, revision).map(|(_, read_view)| read_view.index),
        None => index_of(view, scope, revision)
            .and_then(|index| require_applied(view, index).map(|_| index)),
    };
    let (scope, revision) = &options.to;
    Ok(match &options.against {
        Against::Other(other, other_revision) => {
            [index(other, other_revision)?, index(scope, revision)?]
        }
        Against::Revert(reverted, _) => [read::applied(view)?, reverted.saturating_sub(1)],
        Against::Restore { source } => {
            let restore = options.restore(source, revision.clone())?;
            if source.is_none() {
                require_faithful_restore(view, scope, revision)?;
            }
            [read::applied(view)?, restore.reversals(view)?.0]
        }
        Against::Source(direction, _) => direction
            .sides(index(scope, revision)?, index(&source_of(view, scope)?, &Revision::Now)?),
    })
}

/// The collections to compare, in the order of the pages.
fn collections(
    view: &dyn View,
    options: &DiffOptions,
    indexes: [Index; 2],
) -> Result<Vec<Compared>, RequestError> {
    let (scope, revision) = &options.to;
    match &options.against {
        Against::Other(other, _) if other.name.is_some() != scope.name.is_some() => {
            let message = "a collection can only be compared with a collection, and a namespace with a namespace";
            Err(Failure::new(Code::InvalidArgument, message).into())
        }
        Against::Other(other, _) => {
            let mut by_name = BTreeMap::<_, [Option<Member>; 2]>::new();
            for (side, scope) in [other, scope].into_iter().enumerate() {
                for member in members_as_of(view, scope, indexes[side])? {
                    let name = scope.name.is_none().then(|| member.name.name.clone());
                    by_name.entry(name).or_default()[side] = Some(member);
                }
            }
            Ok(by_name
                .into_values()
                .map(|sides| Compared { sides, ..Compared::default() })
                .collect())
        }
        Against::Revert(index, rules) => {
            let all = reversals(view, scope, *index, rules)?;
            Ok(all.into_iter().filter_map(Compared::of_reversal).collect())
        }
        Against::Restore { source } => {
            // A time ago must mean the same index on all pages.
            let is_relative = matches!(revision, Revision::Time(_) | Revision::Ago(_));
            let revision = if is_relative { Revision::Index(indexes[1]) } else { revision.clone() };
            let (_, all) = options.restore(source, revision)?.reversals(view)?;
            Ok(all.into_iter().filter_map(Compared::of_reversal).collect())
        }
        Against::Source(direction, rules) => {
            if let Some(name) = scope.collection() {
                let pair = Pair::of_clone(view, name)?;
                let sides = direction.sides(Some(pair.clone.clone()), Some(pair.source.clone()));
                return Ok(vec![Compared { sides, pair: Some(pair), ..Compared::default() }]);
            }

            let mut all = Vec::new();
            for decision in Arrangement::of(view, scope, *direction, indexes[1], rules)?.decisions {
                let pair = Pair::of(view, &decision, *direction)?;
                all.extend(Compared::of(decision).map(|compared| Compared { pair, ..compared }));
            }
            Ok(all)
        }
    }
}

/// One page of a diff. `from` is ours, and `to` is theirs.
pub fn diff(view: &dyn View, options: &DiffOptions) -> Result<v1::DiffResponse, RequestError> {
    let position =
        (!options.cursor.is_empty()).then(|| Position::decode(&options.cursor)).transpose()?;
    let indexes = position
        .as_ref()
        .map_or_else(|| first_indexes(view, options), |position| Ok(position.indexes))?;
    let all = collections(view, options, indexes)?;

    let (first, mut start) = match position {
        None => (0, Bytes::new()),
        Some(Position { ids, key, .. }) => {
            let found = all.iter().position(|compared| compared.ids() == ids);
            (
                found.ok_or_else(|| {
                    invalid("belongs to another collection, or to one that was dropped")
                })?,
                key,
            )
        }
    };

    let mut response =
        v1::DiffResponse { from_index: indexes[0], to_index: indexes[1], ..Default::default() };
    let mut budget = ScanBudget { rows: SCAN_PAGE_RECORDS_MAX, bytes: SCAN_PAGE_BYTES_MAX as u64 };

    // A page skips the collections that are equal.
    for (number, compared) in all.iter().enumerate().skip(first) {
        let comparison = compared.comparison(view, indexes, &options.against)?;
        let comparison = without_hidden(view, comparison, options)?;
        let KeyBounds { start: lowest, end } = options.bounds.clone();
        let page = comparison.page(
            view,
            &KeyBounds { start: std::mem::take(&mut start).max(lowest), end },
            budget,
        )?;
        budget = budget.minus(page.spent).minus_bytes(page.range_bytes);

        let sides = [&comparison.ours, &comparison.theirs];
        response.differences = page
            .differences
            .into_iter()
            .map(|found| message(found, sides, options.keys_only))
            .collect();
        [response.from, response.to] =
            compared.sides.each_ref().map(|side| side.as_ref().map(|member| (&member.name).into()));
        response.new_name = compared.new_name.clone().unwrap_or_default();
        response.conflict = compared.conflict.clone().unwrap_or_default();

        let is_unfinished = page.next_key.is_some();
        let next = match page.next_key {
            Some(key) => Some((compared, key)),
            None => all.get(number + 1).map(|next| (next, Bytes::new())),
        };
        response.cursor = next
            .map(|(next, key)| Position { ids: next.ids(), indexes, key }.encode())
            .unwrap_or_default();

        let differs_as_whole = compared.sides.contains(&None)
            || compared.new_name.is_some()
            || compared.conflict.is_some();
        if is_unfinished
            || differs_as_whole
            || !response.differences.is_empty()
            || budget.is_spent()
        {
            break;
        }
    }
    Ok(response)
}

/// Makes a comparison treat the records that reads hide as absent.
fn without_hidden(
    view: &dyn View,
    mut comparison: Comparison,
    options: &DiffOptions,
) -> Result<Comparison, RequestError> {
    let (_, revision) = &options.to;
    let [ours, theirs] = match &options.against {
        Against::Other(_, other) => [other, revision],
        Against::Source(direction, _) => direction.sides(revision, &Revision::Now),
        Against::Revert(..) | Against::Restore { .. } => [&Revision::Now; 2],
    };
    comparison.ours = comparison.ours.shown_for(view, ours)?;
    comparison.theirs = comparison.theirs.shown_for(view, theirs)?;
    if let Some(base) = comparison.base.take() {
        comparison.base = Some(base.shown_for(view, theirs)?);
    }
    Ok(comparison)
}

fn message(difference: Difference, sides: [&ReadView; 2], keys_only: bool) -> v1::Difference {
    let Difference { key, ours, theirs, is_conflict } = difference;
    let record = |value: Option<Value>, side: &ReadView| {
        let record = value?.into_record(key.clone(), |deadline| side.expires_at(deadline));
        // Only its value tells a folder marker from another record.
        let has_value = !keys_only || key.ends_with(b"/");
        Some(if has_value { record } else { v1::Record { value: Bytes::new(), ..record } })
    };
    let from = record(ours, sides[0]);
    let to = record(theirs, sides[1]);
    v1::Difference { key, from, to, conflict: is_conflict }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_keeps_both_sides_and_is_refused_without_the_second() {
        let cursor =
            Position { ids: [0, 2].map(CollectionId), indexes: [3, 4], key: "k".into() }.encode();
        let Position { ids, indexes, key } = Position::decode(&cursor).unwrap();
        assert_eq!((ids, indexes, key), ([0, 2].map(CollectionId), [3, 4], "k".into()));
        assert!(Position::decode(&cursor.slice(..PageCursor::HEADER_BYTES)).is_err());
    }
}
