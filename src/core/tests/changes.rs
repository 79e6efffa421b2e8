//! Slots, feeds and merges: what the simulation of pairs does not check.

use ratoon_api::parse::milliseconds;
use ratoon_branches::tables::MERGES;
use ratoon_model::kv::Family;
use ratoon_model::proto::internal::v1::AdvanceMerge;
use ratoon_model::proto::v1;
use ratoon_store::change_log::changes_from;
use ratoon_store::read::ScanBudget;
use ratoon_store::tables::{RETENTIONS, WATERMARKS};
use ratoon_testkit::*;
use ratoon_watches::slots::SLOT_IDLE_MAX;

fn scope() -> Scope {
    (&collection("c")).into()
}

fn set_slot(bytes_max: u64) -> Command {
    Command::set_slot(SetSlot { bytes_max, ..SetSlot::new(scope(), name("s"), 0) })
}

fn merge(step_rows: u32) -> Command {
    Command::merge_clone(collection("d"), OnConflict::Refuse, step_rows)
}

/// The events after an index, as `key=value`.
fn watched(replica: &Replica, after: Index, is_latest: bool) -> Result<String, Failure> {
    let view = replica.view();
    let size = ScanBudget { rows: 100, bytes: 10_000 };
    let mut cursor = ratoon_watches::start_watch(&view, &scope(), &Revision::Index(after), false)?;
    let events = ratoon_watches::watch(&view, &scope(), &mut cursor, is_latest, size)?.events;
    let records = events.into_iter().flat_map(|event| event.record);
    Ok(records
        .map(|it| format!("{}={}", escape(&it.key), escape(&it.value)))
        .collect::<Vec<_>>()
        .join(" "))
}

#[test]
fn the_keys_of_a_batch_share_a_row_and_watches_see_each() {
    let mut replica = Replica::new();
    replica.run(create_with_history("c", 0)).unwrap();
    let from = replica.state.applied();
    replica.write(["c", "a", "b"].map(|key| put(key, "1")).into()).unwrap();
    assert_eq!(replica.count(Family::Changes), 1);
    replica.write(["c", "a", "b"].map(|key| put(key, "2")).into()).unwrap();
    assert_eq!(replica.count(Family::Changes), 2);
    assert_eq!(watched(&replica, from, false).unwrap(), "a=1 b=1 c=1 a=2 b=2 c=2");
    replica.run_steps_after(60_000);
    assert_eq!(replica.count(Family::Changes), 0);
}

#[test]
fn a_batch_logs_its_changes_by_collection_and_key() {
    let mut replica = Replica::new();
    for name in ["c", "d"] {
        replica.run(Command::create_collection(collection(name))).unwrap();
    }
    replica.edit("c", "50x=old");
    // The keys descend, alternate between the collections, and need several groups.
    let puts = (0..200).rev().zip(["c", "d"].iter().cycle());
    let puts = puts.map(|(key, name)| Write::put(&collection(name), key.to_string(), "new"));
    replica.write(puts.chain([delete("50x"), delete("absent")]).collect()).unwrap();
    let logged = ["c", "d"].map(|name| {
        let view = replica.view();
        let changes = changes_from(&view, replica.layer_of(name), 0, Default::default());
        Vec::from_iter(changes.map(Result::unwrap).map(|it| (it.version, it.key)))
    });
    assert_eq!(logged.each_ref().map(Vec::len), [102, 100]);
    assert!(logged.iter().all(|changes| changes.is_sorted_by(|one, next| one < next)));
}

/// python-etcd3 #729: a watch that had stopped within a transaction lost or repeated events.
#[test]
fn a_watch_continues_in_the_middle_of_a_batch() {
    let mut replica = Replica::with_collection();
    let from = Revision::Index(replica.state.applied());
    let keys: Vec<String> = (10..90).map(|key| key.to_string()).collect();
    replica.write(keys.iter().rev().map(|key| put(key, "v")).collect()).unwrap();
    let view = replica.view();
    let page = ScanBudget { rows: 7, bytes: 10_000 };
    let mut cursor = ratoon_watches::start_watch(&view, &scope(), &from, false).unwrap();
    let mut watched = Vec::new();
    for _ in 0..keys.len() {
        let events =
            ratoon_watches::watch(&view, &scope(), &mut cursor, false, page).unwrap().events;
        assert!(events.len() < keys.len(), "the batch needs several pages");
        let records = events.into_iter().flat_map(|event| event.record);
        watched.extend(records.map(|record| escape(&record.key)));
    }
    assert_eq!(watched, keys);
}

#[test]
fn a_slot_keeps_keys_but_no_old_values() {
    let mut replica = Replica::with_history(0);
    replica.run(set_slot(0)).unwrap();
    let from = replica.state.applied();
    replica.edit("c", "a=1 b=1 a=2");
    assert_eq!(watched(&replica, from, false).unwrap(), "a=1 b=1 a=2");
    replica.run_steps_after(60_000);
    assert_eq!(replica.count(Family::Records), 2);
    assert_eq!(watched(&replica, from, true).unwrap(), "b=1 a=2");
    assert_refused(watched(&replica, from, false), Code::BelowGcHorizon);
}

#[test]
fn a_slot_asks_for_the_content_until_its_reader_reports_an_index_and_again_when_it_is_lost() {
    let mut replica = Replica::with_history(0);
    let slot = SetSlot { bytes_max: 20, ..SetSlot::new(scope(), name("s"), 0) };
    let open = || Command::set_slot(SetSlot { with_content: true, ..slot.clone() });
    assert_eq!(decoded::<v1::SetWatchResponse>(replica.run(open())).watch_index, 0);
    assert_eq!(decoded::<v1::SetWatchResponse>(replica.run(set_slot(0))).watch_index, 0);

    let index = replica.state.applied();
    replica.run(Command::set_slot(SetSlot { index, ..slot.clone() })).unwrap();
    assert_eq!(decoded::<v1::SetWatchResponse>(replica.run(open())).watch_index, index);

    replica.edit("c", "a=1 b=1");
    replica.run_steps_after(60_000);
    assert_eq!(decoded::<v1::SetWatchResponse>(replica.run(open())).watch_index, 0);
}

#[test]
fn a_slot_that_is_too_large_or_abandoned_is_lost_visibly() {
    for (bytes_max, idle_ms) in [(20, 60_000), (0, milliseconds(SLOT_IDLE_MAX))] {
        let mut replica = Replica::with_history(0);
        replica.run(set_slot(bytes_max)).unwrap();
        let from = replica.state.applied();
        replica.edit("c", "a=1 b=1");
        replica.run_steps_after(idle_ms);
        assert_eq!(replica.count(Family::Changes), 0);
        assert!(
            ratoon_watches::list_slots(
                &replica.view(),
                Default::default(),
                &Default::default(),
                |_| true
            )
            .unwrap()[0]
                .lost
        );
        assert_refused(watched(&replica, from, true), Code::BelowGcHorizon);
    }
}

#[test]
fn a_watch_does_not_skip_an_earlier_collection_with_its_name() {
    let mut replica = Replica::with_collection();
    let from = replica.put("a", "1");
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.run(Command::create_collection(collection("c"))).unwrap();
    assert_refused(watched(&replica, from, false), Code::CollectionNotFound);
    assert_eq!(watched(&replica, from + 1, false).unwrap(), "");
}

#[test]
fn a_second_merge_does_not_overwrite_what_the_source_wrote_before_the_first() {
    let mut replica = Replica::with_history(0);
    replica.edit("c", "a=1 b=1");
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("c", "a=source");
    replica.edit("d", "b=2");
    replica.run(merge(0)).unwrap();
    replica.edit("d", "b=1");
    replica.run_steps_after(60_000);
    replica.run(merge(0)).unwrap();
    replica.assert_shows("c", "a=source b=1");
    replica.edit("d", "a=clone");
    assert_refused(replica.run(merge(0)), Code::MergeConflict);
}

/// A replica in which a merge has staged some of its rows, and the index at which it began.
fn merging() -> (Replica, Index) {
    let mut replica = Replica::with_history(0);
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "a=1 b=1 c=1");
    let began = replica.begin_merge(merge(1));
    replica.one_step().unwrap();
    assert_eq!(replica.count(Family::Records), 4);
    (replica, began)
}

#[test]
fn a_command_that_a_merge_has_refused_succeeds_when_its_session_repeats_it() {
    let (mut replica, _) = merging();
    replica.run(Command::OPEN_SESSION).unwrap();
    let session = replica.state.applied();
    assert_refused(
        replica.run_in(session, 1, delete_range("c", "a", "b")).reply,
        Code::CollectionBusy,
    );
    replica.assert_shows("c", "");
    replica.run_steps();
    replica.run_in(session, 1, delete_range("c", "a", "b")).reply.unwrap();
    replica.assert_shows("c", "b=1 c=1");
}

#[test]
fn a_full_disk_ends_a_merge_without_a_change() {
    let (mut replica, began_index) = merging();
    replica.run(AdvanceMerge { began_index, is_disk_full: true }).unwrap();
    assert_refused(replica.finish_merge(began_index), Code::DiskFull);
    replica.edit("c", "z=1");
    replica.assert_shows("c", "z=1");
}

#[test]
fn a_merge_survives_the_drop_of_its_clone_and_leaves_no_garbage() {
    let (mut replica, _) = merging();
    replica.run(Command::drop_collection(collection("d"))).unwrap();
    replica.collect(LayerId(2));
    replica.run_steps_after(60_000);
    replica.assert_shows("c", "a=1 b=1 c=1");
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.run_steps_after(60_000);
    assert_eq!(replica.count(Family::Records) + replica.count(Family::Changes), 0);
    assert_eq!(replica.count_in(&[&WATERMARKS, &MERGES, &RETENTIONS]), 0);
}
