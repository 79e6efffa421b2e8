//! Feeds: the events that each kind of change causes, and the cursors that are refused.

use prost::Message;
use ratoon_model::limits::KEY_BYTES_MAX;
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::event::Kind;
use ratoon_testkit::feeds::Watch;
use ratoon_testkit::*;

const HISTORY_MS: u64 = 60_000;

#[test]
fn a_feed_reports_each_write_once_and_in_order() {
    let mut replica = Replica::with_history(HISTORY_MS);
    let mut watch = Watch::now(&replica, "default/c");
    replica.edit("c", "b=1 a=1 b-");
    replica.run(delete_range("c", "a", "x")).unwrap();
    replica.write(vec![put("y", "1"), put("x", "1")]).unwrap();
    assert_eq!(watch.poll(&replica).unwrap(), "b=1, a=1, b-, a..x, x=1, y=1");
    assert_eq!(watch.poll(&replica).unwrap(), "");
}

#[test]
fn a_watch_with_content_begins_with_the_records_of_its_revision() {
    let mut replica = Replica::with_history(HISTORY_MS);
    replica.edit("c", "b=1 a=1 a=2");
    replica.run(create_tag("c", "t", Revision::Now)).unwrap();
    replica.edit("c", "a=3");
    let mut watch = Watch::start(&replica, "default/c", Revision::Tag(name("t")), true);
    assert_eq!(watch.poll(&replica).unwrap(), "Enter c, a=2, b=1, Ready c, a=3");
}

#[test]
fn a_watch_follows_its_collection_through_a_rename_and_ends_after_the_drop() {
    let mut replica = Replica::with_history(HISTORY_MS);
    let mut watch = Watch::now(&replica, "default/c");
    replica.run(rename("c", "d")).unwrap();
    replica.edit("d", "a=1");
    assert_eq!(watch.poll(&replica).unwrap(), "Rename c d, a=1");
    replica.run(Command::drop_collection(collection("d"))).unwrap();
    assert_eq!(watch.poll(&replica).unwrap(), "Drop d");
    assert_refused(watch.poll(&replica), Code::CollectionNotFound);
}

#[test]
fn the_feed_of_a_namespace_merges_its_collections_by_index() {
    let mut replica = Replica::with_history(HISTORY_MS);
    let mut watch = Watch::now(&replica, "default");
    replica.run(create_with_history("d", HISTORY_MS)).unwrap();
    replica.edit("d", "a=1");
    replica.edit("c", "b=1");
    replica.run(set_history("d", 2 * HISTORY_MS)).unwrap();
    replica.run(clone_now("c", "e")).unwrap();
    assert_eq!(watch.poll(&replica).unwrap(), "Create d, a=1, b=1, Configure d, Enter e");
}

#[test]
fn a_feed_of_the_latest_values_omits_what_a_truncation_has_removed() {
    let mut replica = Replica::with_history(HISTORY_MS);
    let mut all = Watch::now(&replica, "default/c");
    let mut latest = Watch { is_latest: true, ..Watch::now(&replica, "default/c") };
    replica.edit("c", "a=1");
    replica.run(truncate("c")).unwrap();
    replica.edit("c", "b=1 b=2");
    assert_eq!(all.poll(&replica).unwrap(), "a=1, Truncate c, b=1, b=2");
    assert_eq!(latest.poll(&replica).unwrap(), "Truncate c, b=2");
}

#[test]
fn staged_rows_enter_the_feed_only_when_they_are_published() {
    let mut replica = Replica::with_history(HISTORY_MS);
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "a=1 b=1 c=1");
    let mut watch = Watch::now(&replica, "default/c");
    let began = replica.begin_merge(Command::merge_clone(collection("d"), OnConflict::Ours, 1));
    replica.advance_merge(began, 2);
    assert_eq!(watch.poll(&replica).unwrap(), "");
    replica.edit("c", "b=2 z=2");
    assert_eq!(watch.poll(&replica).unwrap(), "b=2, z=2");
    replica.finish_merge(began).unwrap();
    assert_eq!(watch.poll(&replica).unwrap(), "a=1, c=1");
}

#[test]
fn a_gap_is_never_silent() {
    let mut replica = Replica::with_history(0);
    let mut watch = Watch::now(&replica, "default/c");
    replica.edit("c", "a=1 b=1 a=2");
    replica.run_steps_after(60_000);
    assert_refused(watch.poll(&replica), Code::BelowGcHorizon);
}

#[test]
fn a_replica_that_is_behind_the_last_page_does_not_continue_it() {
    let mut replica = Replica::with_history(HISTORY_MS);
    let behind = replica.fork();
    replica.edit("c", "a=1");
    assert_refused(Watch::now(&replica, "default/c").poll(&behind), Code::Unavailable);
}

#[test]
fn a_cursor_serves_only_its_own_scope() {
    let replica = Replica::with_history(HISTORY_MS);
    let cursor = Watch::now(&replica, "default/c").cursor;
    let mut watch = Watch { cursor, ..Watch::now(&replica, "default") };
    assert_refused(watch.poll(&replica), Code::CursorInvalid);
}

#[test]
fn a_prefix_selects_the_content_the_writes_and_the_ranges_that_concern_it() {
    let mut replica = Replica::with_history(HISTORY_MS);
    replica.edit("c", "a=1 b=1 bb=1 c=1");
    let mut watch = Watch::start(&replica, "default/c", Revision::Now, true);
    watch.cursor.prefix = "b".into();
    replica.edit("c", "a=2 b=2 c- bb-");
    for (start, end) in [("a", "b"), ("a", "b0"), ("bz", "d"), ("c", "")] {
        replica.run(delete_range("c", start, end)).unwrap();
    }
    assert_eq!(
        watch.poll(&replica).unwrap(),
        "Enter c, b=1, bb=1, Ready c, b=2, bb-, a..b0, bz..d"
    );
}

#[test]
fn the_previous_value_is_what_a_reader_saw_before_the_change() {
    let mut replica = Replica::with_history(HISTORY_MS);
    replica.edit("c", "inherited=1");
    replica.run(clone_now("c", "d")).unwrap();
    replica.run(expiring("d", "expired", 10)).unwrap();
    let mut watch = Watch::now(&replica, "default/d");
    watch.cursor.with_previous = true;
    replica.clock_ms += 10;
    replica.edit("d", "expired=2 inherited=2 new=1 new=2 new- new=3");
    let previous = |event: &v1::Event| event.previous.as_ref().map(|record| escape(&record.value));
    let events = watch.read_in_pages(&replica, 2).unwrap().0;
    let previous: Vec<_> =
        events.iter().map(|event| previous(event).unwrap_or("-".into())).collect();
    assert_eq!(events[0].kind(), Kind::Expire);
    assert_eq!(previous, [r#"{"v":1}"#, "-", "1", "-", "1", "2", "-"]);
}

#[test]
fn every_event_has_a_cursor_that_continues_after_it() {
    let mut replica = Replica::with_history(HISTORY_MS);
    replica.run(expiring("c", "a", 100)).unwrap();
    replica.run(expiring("c", &"b".repeat(KEY_BYTES_MAX), 100)).unwrap();
    let mut watch = Watch::start(&replica, "default", Revision::Now, true);
    replica.run(clone_now("c", "d")).unwrap();
    replica.clock_ms += 1_000;
    replica.write(vec![put("x", "1"), put("y", "1")]).unwrap();
    let kinds: Vec<_> =
        watch.events(&replica).unwrap().iter().map(|event| format!("{:?}", event.kind())).collect();
    assert_eq!(
        kinds.join(" "),
        "Enter Put Put Ready Enter Put Put Expire Expire Put Put Expire Expire"
    );
}

#[test]
fn the_cursor_of_the_last_event_outlasts_the_history_of_that_event() {
    let mut replica = Replica::with_history(0);
    let mut watch = Watch::now(&replica, "default/c");
    replica.edit("c", "a=1");
    let event = watch.events(&replica).unwrap().remove(0);
    replica.run_steps_after(60_000);
    replica.edit("c", "b=1");
    watch.cursor = FeedCursor::decode(event.cursor).unwrap();
    assert_eq!(watch.poll(&replica).unwrap(), "b=1");
}

#[test]
fn one_event_ends_the_initial_content_even_if_there_is_none() {
    for (content, puts) in [("x- y-", 0), ("a=1 b=1", 2)] {
        let mut replica = Replica::with_collection();
        replica.edit("c", content);
        let mut watch = Watch::start(&replica, "default/c", Revision::Now, true);
        replica.edit("c", "a=2");

        let kinds = Vec::from_iter(watch.events(&replica).unwrap().iter().map(v1::Event::kind));
        let expected = [vec![Kind::Enter], vec![Kind::Put; puts], vec![Kind::Ready, Kind::Put]];
        assert_eq!(kinds, expected.concat());
    }
}
