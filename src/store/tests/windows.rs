use ratoon_model::types::Index;
use ratoon_store::catalog;
use ratoon_store::change_log::{first_version, version_floor};
use ratoon_store::visibility::next_change;
use ratoon_store::visibility::windows::window_at;
use ratoon_testkit::*;

/// A merge has staged one of its three rows in `c`. Also returns the index at which it began.
fn with_running_merge() -> (Replica, Index) {
    let mut replica = Replica::with_history(60_000);
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "a=1 b=1 c=1");
    let began = replica.begin_merge(Command::merge_clone(collection("d"), OnConflict::Refuse, 1));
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
    assert_eq!((window.start, window_at(&view, id, &layer, window.end).unwrap()), (began, None));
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
