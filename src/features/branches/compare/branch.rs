//! How a clone relates to its source: which collections belong together, and what they have in common.
//!
//! The *base* of a pair is its last common content, like git's merge base. At first, that is the
//! clone when it was created. After a merge, it is the revision of the clone that was merged. After
//! an update, it is the revision of the source that the clone has received. Neither direction
//! accepts a revision from before the base, so there is always exactly one base.

use ratoon_model::kv::View;
use ratoon_model::types::{
    Code, CollectionId, CollectionName, Failure, Index, Revision, RunningTime, Scope,
};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::members::{Member, known_members, members};
use ratoon_store::read::read_view::{ReadView, read_view_at};
use ratoon_store::stored::{Descriptor, Namespace};
use ratoon_store::tables::LAYERS;
use ratoon_store::{catalog, visibility};

use crate::tables::{MERGE_BASES, MergeBase};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// From the clone to its source.
    Merge,
    /// From the source to the clone.
    Update,
}

impl Direction {
    /// The direction of a request. `revision` is the revision of the clone; an update fails unless
    /// that is `Now`.
    pub fn of(is_update: bool, revision: &Revision) -> Result<Direction, Failure> {
        match (is_update, revision) {
            (false, _) => Ok(Direction::Merge),
            (true, Revision::Now) => Ok(Direction::Update),
            (true, _) => Err(Failure::new(Code::InvalidArgument, "an update takes no revision")),
        }
    }

    /// The inverse of `sides`.
    pub fn clone_and_source<T>(self, ours: T, theirs: T) -> [T; 2] {
        match self {
            Direction::Merge => [theirs, ours],
            Direction::Update => [ours, theirs],
        }
    }

    /// The target and the other side.
    pub fn sides<T>(self, clone: T, source: T) -> [T; 2] {
        match self {
            Direction::Merge => [source, clone],
            Direction::Update => [clone, source],
        }
    }
}

pub struct Pair {
    pub clone: Member,
    pub source: Member,
    /// Whether `clone` was cloned from `source`. If not, both namespaces have created a collection
    /// with this name, and their base is empty.
    pub is_related: bool,
}

/// What a merge or an update concerns.
#[derive(Default)]
pub struct Branch {
    pub pairs: Vec<Pair>,
    /// The collections that the target does not have yet.
    pub additions: Vec<Member>,
}

/// The collection or namespace that a clone is merged into.
pub fn source_of(view: &dyn View, clone: &Scope) -> Result<Scope, RequestError> {
    let source = match clone.collection() {
        Some(name) => {
            let source_id = source_id(view, catalog::collection(view, &name)?.collection_id)?;
            let source = source_id.map(|id| catalog::current_name(view, id)).transpose()?;
            source.map(|name| name.as_ref().map(Scope::from))
        }
        None => {
            let row = catalog::require_namespace(view, &clone.namespace)?;
            let source = catalog::source_of(view, &row)?;
            row.source.map(|_| source.as_ref().map(Scope::from))
        }
    };
    let is_no_clone = || {
        Failure::new(Code::InvalidArgument, format!("{clone} is not a clone of this cluster"))
            .hint("`ratoon diff A B` compares any two collections")
    };
    Ok(source.ok_or_else(is_no_clone)?.ok_or_else(|| source_is_dropped(clone))?)
}

fn source_is_dropped(clone: &Scope) -> Failure {
    Failure::new(Code::CollectionNotFound, format!("the source of {clone} was dropped"))
}

/// Fails if the collections of the clone were rearranged after `index`. Otherwise a collection that
/// no review has seen could get a name in the namespace, and be merged.
pub(super) fn require_same_collections(
    clone: &Scope,
    row: &Namespace,
    index: Index,
) -> Result<(), Failure> {
    if index < row.created_index {
        return Err(Failure::new(
            Code::InvalidArgument,
            format!("{clone} did not exist at index {index}"),
        ));
    }
    if index < row.rearranged_index {
        let message =
            format!("a collection of {clone} was dropped, restored or renamed after index {index}");
        return Err(Failure::new(Code::ConditionFailed, message).hint("review a later revision"));
    }
    Ok(())
}

fn stored_base(view: &dyn View, clone: CollectionId) -> Result<Option<MergeBase>, StateError> {
    MERGE_BASES.get(view, &clone)
}

pub(super) fn source_id(
    view: &dyn View,
    clone: CollectionId,
) -> Result<Option<CollectionId>, StateError> {
    Ok(match stored_base(view, clone)? {
        Some(base) => Some(base.source_id),
        None => catalog::newest_descriptor(view, clone)?.origin.map(|origin| origin.collection_id),
    })
}

/// The collections that a scope had at an index. In a namespace, they have the names that they had
/// then.
pub fn members_as_of(
    view: &dyn View,
    scope: &Scope,
    index: Index,
) -> Result<Vec<Member>, RequestError> {
    if scope.name.is_some() {
        return Ok(members(view, scope, index)?.into_iter().map(|(member, _)| member).collect());
    }
    let mut found = Vec::new();
    for known in known_members(view, scope)? {
        let name = known.name_at(view, index)?.filter(|name| name.namespace == scope.namespace);
        found.extend(name.map(|name| Member { name, id: known.member.id }));
    }
    Ok(found)
}

impl Pair {
    /// Pairs the clone of a single collection with its source. `pairing.rs` pairs namespaces.
    pub fn of_clone(view: &dyn View, clone: CollectionName) -> Result<Pair, RequestError> {
        let source = source_of(view, &(&clone).into())?;
        let source = source.collection().expect("the source of a collection is a collection");
        let member = |name| {
            catalog::collection(view, &name).map(|entry| Member { name, id: entry.collection_id })
        };
        Ok(Pair { clone: member(clone)?, source: member(source)?, is_related: true })
    }

    /// The base for a merge of the clone at an index, or for an update. None: it is empty.
    pub fn base(
        &self,
        view: &dyn View,
        clone_index: Index,
    ) -> Result<Option<ReadView>, RequestError> {
        if !self.is_related {
            return Ok(None);
        }
        let Some(MergeBase { layer, at, since, .. }) = stored_base(view, self.clone.id)? else {
            return first_content(view, &self.clone).map(Some);
        };
        if clone_index < since {
            let message = format!(
                "{} was merged or updated at index {since}, after that revision",
                self.clone.name
            );
            return Err(Failure::new(Code::ConditionFailed, message)
                .hint("review a later revision")
                .into());
        }
        Ok(Some(ReadView::of_earlier(view, layer, &catalog::layer(view, layer)?, at)?))
    }
}

/// The content of a clone when it was created.
fn first_content(view: &dyn View, Member { name, id }: &Member) -> Result<ReadView, RequestError> {
    let Descriptor { created, origin, .. } = catalog::newest_descriptor(view, *id)?;
    // The first layer of a clone has the id of the collection. Until the clone is materialized or
    // truncated, that layer retains the source's layers, so the first content is still readable.
    let layer_id = catalog::first_layer(*id);
    let first = LAYERS.get(view, &layer_id)?;
    if let Some(layer) = first.filter(|layer| !layer.copies.complete && !layer.is_being_removed()) {
        return Ok(ReadView::of_layer(layer_id, &layer, created.index, created.time));
    }
    // Otherwise the history of the clone, or that of its source, may still reach back far enough.
    let origin = origin.map(|origin| (origin.collection_id, origin.at.index));
    for (id, index) in [(*id, created.index)].into_iter().chain(origin) {
        match read_view_at(view, name, id, index) {
            Ok(base) if has_original_expiry(&base) => return Ok(base),
            // The other collection may still have this content.
            Ok(_) | Err(RequestError::Refused(_) | RequestError::NotReached { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let message = format!("{name} was materialized or truncated, and its first content is gone");
    let hint = "`ratoon diff` still compares it with its source; next time, clone from a tag";
    Err(Failure::new(Code::BelowGcHorizon, message).hint(hint).into())
}

/// Whether the view shows expiry times as they were written. `shift` is added to each of them.
fn has_original_expiry(read_view: &ReadView) -> bool {
    read_view.layers.first().is_some_and(|top| top.shift == RunningTime::default())
}

/// Whether a collection was created, truncated or written after an index. The answer does not depend on
/// the length of its history.
pub fn is_changed_since(
    view: &dyn View,
    id: CollectionId,
    index: Index,
) -> Result<bool, StateError> {
    let layer_id = catalog::newest_descriptor(view, id)?.layer;
    let layer = catalog::layer(view, layer_id)?;
    let then = catalog::descriptor_at(view, id, index)?;
    Ok(then.is_none_or(|then| then.layer != layer_id)
        || layer.changes.trimmed_to > index
        || visibility::next_change(view, layer_id, &layer, index + 1)?.is_some())
}
