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

use crate::store::change_log::{first_version, version_floor};
use crate::store::error::StateError;
use crate::store::key::RetainedBy;
use crate::store::stored::Layer;
use crate::store::tables::{RETENTIONS, WINDOWS};
use crate::store::transaction::Transaction;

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
        let from = (start, RetainedBy::Layer(0));
        let retained = RETENTIONS.of(&id).starting_at(&from).first(tx)?;
        if retained.is_none_or(|((index, _), _)| index >= end) {
            WINDOWS.delete(tx, &(id, end));
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::store::catalog;
    use crate::store::testing::*;
    use crate::store::visibility::next_change;

    /// A merge has staged one of its three rows in `c`. Also returns the index at which it began.
    fn with_running_merge() -> (Replica, Index) {
        let mut replica = Replica::with_history(60_000);
        replica.run(clone_now("c", "d")).unwrap();
        replica.edit("d", "a=1 b=1 c=1");
        let began =
            replica.begin_merge(Command::merge_clone(collection("d"), OnConflict::Refuse, 1));
        replica.advance_merge(began, 1);
        (replica, began)
    }

    #[test]
    fn staged_rows_count_as_a_change_at_the_end_of_their_window() {
        let (mut replica, began) = with_running_merge();
        let written = replica.put("x", "1");
        replica.finish_merge(began).unwrap();
        let view = replica.view();
        let id = replica.layer_of("c");
        let layer = catalog::layer(&view, id).unwrap();
        let window = window_at(&view, id, &layer, written).unwrap().unwrap();
        assert_eq!(
            (window.start, window_at(&view, id, &layer, window.end).unwrap()),
            (began, None)
        );
        let next = |from| next_change(&view, id, &layer, from).unwrap();
        assert_eq!(
            [began, written + 1, window.end + 1].map(next),
            [Some(written), Some(window.end), None]
        );
    }

    #[test]
    fn trimming_leaves_no_change_below_the_floor_although_a_window_is_trimmed_in_parts() {
        let (mut replica, began) = with_running_merge();
        let during = ["x", "y"].map(|key| replica.put(key, "1"));
        replica.finish_merge(began).unwrap();
        let after = ["x", "y"].map(|key| replica.put(key, "2"));
        replica.clock_ms += 120_000;
        let id = replica.layer_of("c");
        let versions = [began, during[0], during[1], after[0], after[1]];
        let trim_to = |version| {
            replica.run(trim_changes(id, version)).unwrap();
            let view = replica.view();
            let floor = version_floor(&catalog::layer(&view, id).unwrap());
            let oldest = first_version(&view, id, 0).unwrap();
            assert!(oldest.is_none_or(|oldest| oldest > version && oldest >= floor), "{oldest:?}");
            floor
        };
        assert_eq!(versions.map(trim_to), [0, 0, 0, after[0], after[1]]);
    }
}
