//! Atomic visibility: when the rows of a write become visible. A large write takes longer than a
//! small one, but has the same semantics.
//!
//! A row is *stored* under a version, which is a log index. It is *published* at the index from
//! which readers see it. For a write of one entry, the two are equal. A larger write *stages* its
//! rows in many entries, and its last entry publishes them all. There are two ways to hide them
//! until then:
//!
//! ```text
//! index           10       11       12       13
//!
//! window          begin    stage    stage    publish     merges, restores, loads
//!   stored as              10       10                   readers skip version 10
//!
//! watermark       freeze   stage    stage    publish     mirrors, fetches, pushes
//!   stored as              11       12                   readers stop at version 10
//! ```
//!
//! Clients can write during a window, but not above a watermark. In both cases, they know these
//! rows only as version 13: reads show it, preconditions compare it, and feeds report the rows
//! there. The stored version only orders the rows of a key.
//!
//! | file | knows | for as long as |
//! |---|---|---|
//! | `windows.rs`, `watermarks.rs` | which rows a reader of an index sees | that index is readable |
//! | `publications.rs` | which version clients see for a row | the row exists |
//! | `times.rs` | which modification time they see | the row exists |

pub mod publications;
pub(crate) mod times;
pub(crate) mod watermarks;
pub mod windows;

use std::ops::RangeInclusive;

use ratoon_model::kv::View;
use ratoon_model::types::{Index, LayerId};
use watermarks::version_at;
use windows::next_window;

use super::change_log::first_version;
use super::error::StateError;
use super::stored::Layer;
use super::transaction::Transaction;
use crate::tables::{ARRIVALS, PUBLICATIONS, WATERMARKS, WINDOWS};

pub use publications::{DeletedRows, Publications, Published, adoption};
pub use times::arrival_time;
pub use watermarks::{
    next_watermark, oldest_readable, require_idle, require_thawed, watermark_at, watermark_by_time,
};
pub use windows::{Window, window_at, windows};

/// The index from which readers see a stored version of the history. None: it is still staged.
pub fn published_at(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    version: Index,
) -> Result<Option<Index>, StateError> {
    if layer.staging.is_some_and(|staging| staging.version == version) {
        return Ok(None);
    }
    if let Some(window) = window_at(view, id, layer, version)?
        && window.start == version
    {
        return Ok(Some(window.end));
    }
    let is_above_watermark = version_at(view, id, layer, version)? < version;
    if is_above_watermark { next_watermark(view, id, version) } else { Ok(Some(version)) }
}

/// The inverse of `published_at`: the stored versions that readers first saw at an index, ascending.
pub fn versions_published_at(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Vec<RangeInclusive<Index>>, StateError> {
    let mut versions = Vec::new();
    if let Some(window) = next_window(view, id, layer, index)?
        && window.end == index
    {
        versions.push(window.start..=window.start);
    }
    let newest_seen_before = version_at(view, id, layer, index - 1)?;
    versions.push(newest_seen_before + 1..=index);
    Ok(versions)
}

/// The highest stored version up to which a reader of an index sees all.
pub fn visible_up_to(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Index, StateError> {
    match window_at(view, id, layer, index)? {
        Some(window) => Ok(window.start - 1),
        None => version_at(view, id, layer, index),
    }
}

/// The first index from `from` on at which stored changes of a layer became visible.
pub fn next_change(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    from: Index,
) -> Result<Option<Index>, StateError> {
    let mut version = first_version(view, id, version_at(view, id, layer, from - 1)? + 1)?;
    if let Some(staged) = version
        && window_at(view, id, layer, staged)?.is_some_and(|window| window.start == staged)
    {
        // A write within the window becomes visible before it.
        version = first_version(view, id, staged + 1)?;
    }
    let written = version.map(|version| published_at(view, id, layer, version)).transpose()?;
    let merged = next_window(view, id, layer, from)?.map(|window| window.end);
    Ok(written.flatten().into_iter().chain(merged).min())
}

/// Deletes what this module still stores for a layer whose records and changes are gone.
pub fn remove_visibility(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &Layer,
) -> Result<(), StateError> {
    for window in windows(tx, id, layer)? {
        WINDOWS.delete(tx, &(id, window.end));
    }
    if layer.changes.first_watermark > 0 {
        WATERMARKS.delete(tx, &(id, layer.changes.first_watermark));
    }
    if PUBLICATIONS.get(tx, &publications::adoption_key(id))?.is_some() {
        PUBLICATIONS.delete(tx, &publications::adoption_key(id));
    }
    if ARRIVALS.get(tx, &id)?.is_some() {
        ARRIVALS.delete(tx, &id);
    }
    Ok(())
}
