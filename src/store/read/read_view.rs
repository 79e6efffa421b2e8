//! The view of a collection for one read (an MVCC snapshot): an index, and the layers to read.
//!
//! The collection's own layer comes first and hides those below. Each layer is visible up to a
//! version, regardless of later writes.
//!
//! An earlier index is readable if garbage collection has deleted nothing that was visible there.
//! This is certain from the GC horizon of the collection's layer on. Below the horizon, only an
//! index that a retention reference keeps is readable.

use std::sync::Arc;

use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::LayerAt;
use ratoon_model::types::{
    ClusterTime, Code, CollectionId, CollectionName, CommitTime, Failure, Index, LayerId, Name,
    Revision, RunningTime, Scope, ShownTime, UnixTime,
};

use super::freshness::require_fresh;
use super::hiding::Hiding;
use super::sources;
use crate::catalog::{self, below_gc_horizon, descriptor_at, oldest_descriptor};
use crate::commits::{index_at, oldest_commit, time_of};
use crate::error::{RequestError, StateError};
use crate::gaps;
use crate::stored::{Applied, CollectionEntry, Commit, Layer, LayerRef, Tag};
use crate::tables::{APPLIED, RETENTIONS, TAGS};
use crate::visibility::{self, window_at};

/// A commit time at which nothing has expired. A read at this time sees records until garbage
/// collection removes them.
pub const BEFORE_EXPIRY: CommitTime =
    CommitTime { monotonic: ClusterTime::ZERO, assumed: ClusterTime::ZERO, unix: UnixTime::ZERO };

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadView {
    pub index: Index,
    /// The commit time of the read. Records that expire at or before it are invisible.
    pub time: CommitTime,
    /// The layers to read, nearest first.
    pub layers: Vec<LayerRef>,
    /// Set in the view of a client, which hides further records.
    pub hiding: Option<Arc<Hiding>>,
}

impl ReadView {
    /// A layer up to `index`, and the layers below it as of the creation of that layer. If the index may be
    /// in the window of a merge that has ended, use `of_earlier`.
    pub fn of_layer(id: LayerId, layer: &Layer, index: Index, time: CommitTime) -> ReadView {
        let staged =
            layer.staging.map(|staging| staging.version).filter(|version| *version <= index);
        let own = own_layer(id, layer.stored.ranges > 0, index, staged);
        ReadView { index, time, layers: [&[own][..], &layer.below].concat(), hiding: None }
    }

    /// What readers of a layer saw at an index that is readable.
    pub fn of_earlier(
        view: &dyn View,
        id: LayerId,
        layer: &Layer,
        at: Commit,
    ) -> Result<ReadView, StateError> {
        let mut read_view = ReadView::of_layer(id, layer, at.index, at.time);
        read_view.layers[0].hidden =
            window_at(view, id, layer, at.index)?.map(|window| window.start);
        Ok(read_view)
    }

    /// What readers of a layer see at the applied index.
    pub fn published(id: LayerId, layer: &Layer, index: Index, time: CommitTime) -> ReadView {
        let Commit { index, time } = layer.frozen.map_or(Commit { index, time }, |it| it.watermark);
        ReadView::of_layer(id, layer, index, time)
    }

    /// The form in which a view of a collection is stored. It must have a layer.
    pub fn top(&self) -> LayerAt {
        LayerAt { layer: self.layers[0].layer.0, index: self.layers[0].max_version }
    }

    /// A view of only the layers below a layer.
    pub fn below_layer(layer: &Layer, index: Index, time: CommitTime) -> ReadView {
        ReadView { index, time, layers: layer.below.clone(), hiding: None }
    }

    /// The same view with all times, including its clock, moved forward.
    fn shifted(mut self, by: RunningTime) -> ReadView {
        self.time = self.time.shifted(by);
        for layer in &mut self.layers {
            layer.shift = layer.shift.after(by);
        }
        self
    }
}

fn own_layer(layer: LayerId, ranges: bool, max_version: Index, hidden: Option<Index>) -> LayerRef {
    LayerRef { layer, max_version, hidden, shift: RunningTime::default(), ranges }
}

/// The collection that a name refers to now, as it is or was at a revision.
pub fn resolve(
    view: &dyn View,
    name: &CollectionName,
    revision: &Revision,
) -> Result<(CollectionId, ReadView), RequestError> {
    let CollectionEntry { collection_id, layer, ranges, below, watermark, staged } =
        catalog::collection(view, name)?;

    if let (Revision::Time(unix_ms), Some(_)) = (revision, watermark)
        && let Some(index) = visibility::watermark_by_time(
            view,
            layer,
            &catalog::layer(view, layer)?,
            UnixTime::from_millis(*unix_ms),
        )?
    {
        return resolve(view, name, &Revision::Index(index));
    }

    let index = match revision {
        Revision::Now => {
            let Applied { index, time, .. } = APPLIED.read(view)?;
            let Commit { index, time } = watermark.unwrap_or(Commit { index, time });
            let layers = [&[own_layer(layer, ranges, index, staged)][..], &below].concat();
            return Ok((collection_id, ReadView { index, time, layers, hiding: None }));
        }
        Revision::SourceIndex(_) | Revision::Within(_) => {
            require_fresh(view, name, revision)?;
            return resolve(view, name, &Revision::Now);
        }
        Revision::Index(index) => *index,
        Revision::Ago(ms) => {
            let now = APPLIED.read(view)?.time;
            let then = Revision::Time(now.unix.as_millis().saturating_sub(*ms));
            return resolve(view, name, &then);
        }
        Revision::Time(unix_ms) => match index_at(view, UnixTime::from_millis(*unix_ms))? {
            Some(index) => index,
            // The history of a collection never begins before the oldest known commit time.
            None => {
                let revision = ShownTime(*unix_ms).to_string();
                let failure = revision_collected(view, name, collection_id, &revision)?;
                // If nothing was collected since the creation, a longer history would not help.
                let horizon = catalog::gc_horizon(view, collection_id)?.index;
                return Err(match oldest_descriptor(view, collection_id)? {
                    Some((at, first))
                        if first.origin.is_none() && horizon <= first.created.index =>
                    {
                        failure.hint(format!("it was created at index {at}"))
                    }
                    _ => failure,
                }
                .into());
            }
        },
        Revision::Tag(tag) => {
            let row = tag_row(view, name, collection_id, tag)?;
            require_one_meaning(view, (name, collection_id), (tag, &row))?;
            row.at.index
        }
    };

    Ok((collection_id, read_view_at(view, name, collection_id, index)?))
}

/// Fails if `NAME@TAG` is ambiguous, because another collection had that name at the tag's
/// revision. A tag of a namespace shows the namespace with the collection names of that revision.
fn require_one_meaning(
    view: &dyn View,
    (name, id): (&CollectionName, CollectionId),
    (tag, row): (&Name, &Tag),
) -> Result<(), RequestError> {
    let Some(index) = row.namespace_index else { return Ok(()) };
    let had_the_name = |id| -> Result<bool, StateError> {
        let then = catalog::descriptor_at(view, id, index)?;
        Ok(then.as_ref().map(catalog::name_in).transpose()?.as_ref() == Some(name))
    };
    if had_the_name(id)? {
        return Ok(());
    }
    for (other, _) in namespace_tags(view, &name.namespace, tag)? {
        if other != *name && had_the_name(catalog::collection(view, &other)?.collection_id)? {
            let message =
                format!("at the tag {tag}, {name} was the collection that is now {other}");
            let hint = format!(
                "read {other}@{index} or {name}@{index}, or clone {}/@{tag}, which has the names of that revision",
                name.namespace
            );
            return Err(Failure::new(Code::InvalidArgument, message).hint(hint).into());
        }
    }
    Ok(())
}

/// The log index that a revision of a collection or a namespace means, whether it is still readable
/// or not.
pub fn index_of(
    view: &dyn View,
    scope: &Scope,
    revision: &Revision,
) -> Result<Index, RequestError> {
    let applied = APPLIED.read(view)?;

    match (revision, scope.collection()) {
        (Revision::Now, _) => Ok(applied.index),
        (Revision::Index(index), _) => Ok(*index),
        (Revision::Ago(ms), _) => index_of(
            view,
            scope,
            &Revision::Time(applied.time.unix.as_millis().saturating_sub(*ms)),
        ),
        (Revision::Time(unix_ms), _) => match index_at(view, UnixTime::from_millis(*unix_ms))? {
            Some(index) => Ok(index),
            None => {
                let oldest = oldest_commit(view)?;
                let message = format!(
                    "{} is before the known history, which reaches back to {} (index {})",
                    ShownTime(*unix_ms),
                    ShownTime(oldest.time.unix.as_millis()),
                    oldest.index
                );
                Err(Failure::new(Code::BelowGcHorizon, message)
                    .hint("name that time or a later one")
                    .into())
            }
        },
        (Revision::Tag(tag), Some(name)) => {
            Ok(tag_row(view, &name, CollectionId(catalog::scope_id(view, scope)?), tag)?.at.index)
        }
        (Revision::Tag(tag), None) => {
            let found = namespace_tags(view, &scope.namespace, tag)?;
            let message = format!("the namespace {scope} has no tag {tag}");
            let index = found.first().and_then(|(_, tag)| tag.namespace_index);
            index.ok_or_else(|| Failure::new(Code::TagNotFound, message).into())
        }
        (Revision::SourceIndex(_) | Revision::Within(_), _) => {
            let failure =
                Failure::new(Code::InvalidArgument, "this is a revision for reads of one mirror");
            Err(failure.hint("specify an index, a time or a tag instead").into())
        }
    }
}

/// The collections of a namespace that have a tag of the whole namespace, each with its row.
pub fn namespace_tags(
    view: &dyn View,
    namespace: &Name,
    tag: &Name,
) -> Result<Vec<(CollectionName, Tag)>, RequestError> {
    let mut found = Vec::new();
    for (name, entry) in catalog::collections_in(view, &namespace.into())? {
        let key = (entry.collection_id, tag.clone());
        let row = TAGS.get(view, &key)?.filter(|row| row.namespace_index.is_some());
        found.extend(row.map(|row| (name, row)));
    }
    Ok(found)
}

/// The content of a collection at an index. Before its creation, a clone shows the content of its
/// source, with expiry times shifted as in the clone.
pub fn read_view_at(
    view: &dyn View,
    name: &CollectionName,
    id: CollectionId,
    index: Index,
) -> Result<ReadView, RequestError> {
    if require_applied(view, index)?.index > index {
        gaps::require_kept(view, index)?;
    }

    let collected = || revision_collected(view, name, id, &format!("index {index}"));
    let mut source = id;
    let mut shift = RunningTime::default();
    loop {
        if let Some(descriptor) = descriptor_at(view, source, index)? {
            if descriptor.dropped {
                return Err(absent(name, index, "it was dropped before that index"));
            }
            let layer = catalog::layer(view, descriptor.layer)?;
            if layer.closed_at.is_some_and(|closed| closed <= index) {
                // The next older layer was removed.
                return Err(collected()?.into());
            }
            let read_view =
                readable_at(view, descriptor.layer, &layer, index)?.ok_or_else(|| {
                    below_gc_horizon(name, format_args!("index {index}"), layer.gc_horizon)
                })?;
            return Ok(read_view.shifted(shift));
        }

        let (created_at, first) = match oldest_descriptor(view, source)? {
            Some((at, first)) if at == first.created.index => (at, first),
            // At least the first layer was removed.
            Some(_) | None => return Err(collected()?.into()),
        };
        let Some(origin) = first.origin else {
            return Err(absent(name, index, &format!("it was created at index {created_at}")));
        };

        let layer = catalog::layer(view, first.layer)?;
        if layer.copies.complete {
            let hint = "it was materialized, so its history begins with its creation; try to read its source instead";
            return Err(collected()?.hint(hint).into());
        }

        if index >= origin.at.index {
            let read_view = ReadView::below_layer(&layer, index, first.created.time);
            return Ok(read_view.shifted(shift));
        }

        if !sources::may_read(view, origin.collection_id)? {
            return Err(sources::refusal(name, index, origin.at.index).into());
        }
        shift = shift.after(first.created.time.since(origin.at.time));
        source = origin.collection_id;
    }
}

fn absent(name: &CollectionName, index: Index, hint: &str) -> RequestError {
    let message = format!("there was no collection {name} at index {index}");
    Failure::new(Code::CollectionNotFound, message).hint(hint).into()
}

/// The error for a revision whose rows were deleted.
pub fn revision_collected(
    view: &dyn View,
    name: &CollectionName,
    id: CollectionId,
    revision: &str,
) -> Result<Failure, StateError> {
    Ok(below_gc_horizon(name, revision, catalog::gc_horizon(view, id)?))
}

/// Fails if this replica has not reached an index.
pub fn require_applied(view: &dyn View, index: Index) -> Result<Applied, RequestError> {
    let applied = APPLIED.read(view)?;
    if index > applied.index {
        return Err(RequestError::NotReached { index, applied: applied.index });
    }
    Ok(applied)
}

/// What readers of a layer saw at an index, if that can still be read. A client may have chosen the index.
pub fn readable_at(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Option<ReadView>, RequestError> {
    // A later index has no commit time, which would look like corruption.
    require_applied(view, index)?;
    if layer.is_being_removed() {
        return Ok(None);
    }
    let watermark = visibility::watermark_at(view, id, layer, index)?;
    let index = watermark.map_or(index, |watermark| watermark.index);
    let time = match watermark {
        _ if index < visibility::oldest_readable(view, id, layer)?.index => {
            RETENTIONS.with_prefix(&(id, index)).first(view)?.map(|(_, retention)| retention.time)
        }
        Some(watermark) => Some(watermark.time),
        None => Some(time_of(view, index)?),
    };
    let Some(time) = time else { return Ok(None) };
    Ok(Some(ReadView::of_earlier(view, id, layer, Commit { index, time })?))
}

pub fn tag_row(
    view: &dyn View,
    collection: &CollectionName,
    collection_id: CollectionId,
    tag: &Name,
) -> Result<Tag, RequestError> {
    TAGS.get(view, &(collection_id, tag.clone()))?.ok_or_else(|| {
        Failure::new(Code::TagNotFound, format!("{collection} has no tag {tag}")).into()
    })
}
