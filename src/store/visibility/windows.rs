//! Lets a merge write to a layer for many log entries, while clients keep writing to it.
//!
//! All rows of the merge have one stored version: the index at which the staging began. That entry writes
//! nothing else. Until an entry *publishes* the rows, readers skip this version. The indexes in between are
//! the *window* of the merge, and a later read of such an index still skips it. For example:
//!
//! | index | entry | versions of `a` | of `b` | readers see |
//! |---|---|---|---|---|
//! | 10 | the staging begins | 3 | 4 | 3 and 4 |
//! | 11 | `stage` writes `a` and `b` | 10, 3 | 10, 4 | 3 and 4 |
//! | 12 | a client writes `b` | 10, 3 | 12, 10, 4 | 3 and 12 |
//! | 13 | `unstage` rolls `b` back | 10, 3 | 12, 4 | 3 and 12 |
//! | 14 | `publish_staged` | 10, 3 | 12, 4 | 10 and 12 |
//!
//! Before it publishes, a merge unstages every key that a client has written in the window. So the versions of
//! a key become visible in their order. The GC horizon of a layer does not move while rows are staged.

use std::ops::Range;

use ratoon_model::kv::View;
use ratoon_model::types::{Index, LayerId};

use crate::change_log::{first_version, version_floor};
use crate::error::StateError;
use crate::key::RetainedBy;
use crate::stored::Layer;
use crate::tables::{RETENTIONS, WINDOWS};
use crate::transaction::Transaction;

/// From the staged version to the index that has published it. The window of a running merge has no
/// end.
pub type Window = Range<Index>;

/// The first window whose rows were published at `from` or later.
pub fn next_window(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    from: Index,
) -> Result<Option<Window>, StateError> {
    if layer.changes.last_window_end < from {
        return Ok(None);
    }
    let later = WINDOWS.of(&id).starting_at(&from);
    Ok(later.first(view)?.map(|(end, start)| start.index..end))
}

/// The window that contains an index.
pub fn window_at(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Option<Window>, StateError> {
    let running = layer.staging.map(|staging| staging.version..Index::MAX);
    let next = next_window(view, id, layer, index.saturating_add(1))?.or(running);
    Ok(next.filter(|window| window.contains(&index)))
}

/// The windows that have ended, as far as a reader or garbage collection still needs them.
pub fn windows(view: &dyn View, id: LayerId, layer: &Layer) -> Result<Vec<Window>, StateError> {
    if layer.changes.last_window_end == 0 {
        return Ok(Vec::new());
    }
    WINDOWS.of(&id).rows(view).map(|row| row.map(|(end, start)| start.index..end)).collect()
}

/// Deletes the windows that no reader can ask for: they have left the history and the feed, and
/// nothing retains an index within them.
pub fn trim_windows(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &Layer,
) -> Result<(), StateError> {
    let all = windows(tx, id, layer)?;
    if all.is_empty() {
        return Ok(());
    }
    let first_change = first_version(tx, id, version_floor(layer))?;
    let passed = first_change.unwrap_or(Index::MAX).min(layer.gc_horizon.index);
    for Range { start, end } in all.into_iter().take_while(|window| window.end <= passed) {
        let from = (start, RetainedBy::Layer(LayerId(0)));
        let retained = RETENTIONS.of(&id).starting_at(&from).first(tx)?;
        if retained.is_none_or(|((index, _), _)| index >= end) {
            WINDOWS.delete(tx, &(id, end));
        }
    }
    Ok(())
}
