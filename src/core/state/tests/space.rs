//! Measuring space: owned, shared and retained bytes.

use bytes::Bytes;
use proptest::prelude::*;

use crate::limits::SPACE_PAGE_KEYS_MAX;
use crate::proto::v1::MeasureSpaceResponse as Space;
use crate::state::read;
use crate::state::testing::*;

/// Adds up all pages; also returns their number.
fn measured(replica: &mut Replica, name: &str) -> (Space, usize) {
    let page = |cursor: &Bytes| read::space(&replica.view(), &collection(name), Some(cursor));
    let mut sum = page(&Bytes::new()).unwrap();
    let mut pages = 1;
    while !sum.cursor.is_empty() {
        let next = page(&sum.cursor).unwrap();
        sum.shared_bytes += next.shared_bytes;
        sum.retained_bytes += next.retained_bytes;
        sum.keys_read += next.keys_read;
        sum.cursor = next.cursor;
        pages += 1;
    }
    (sum, pages)
}

fn shared_and_retained(replica: &mut Replica, name: &str) -> (u64, u64) {
    let (space, _) = measured(replica, name);
    (space.shared_bytes, space.retained_bytes)
}

/// Clones `default/c` to `default/d` without a history.
fn clone_without_history(replica: &mut Replica) {
    replica.run(clone_now("c", "d")).unwrap();
    replica.run(set_history("d", 0)).unwrap();
}

#[test]
fn a_clone_owns_its_writes_and_shares_inherited_records() {
    let mut replica = Replica::with_records();
    let (plain, _) = measured(&mut replica, "c");
    let own = plain.own.unwrap();
    assert_eq!((own.versions, own.bytes, plain.below.len()), (3, 6, 0));
    assert_eq!((plain.shared_bytes, plain.retained_bytes, plain.keys_read), (0, 0, 0));
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "a=own");
    replica.run(clone_now("d", "e")).unwrap();
    let (space, _) = measured(&mut replica, "e");
    assert_eq!(space.own.as_ref().unwrap().bytes, 0);
    let below: Vec<(u64, Option<String>)> = space
        .below
        .iter()
        .map(|layer| (layer.bytes, layer.collection.as_ref().map(|name| name.name.clone())))
        .collect();
    assert_eq!(below, [(4, Some("d".into())), (6, Some("c".into()))]);
    // `e` shares the record `a` of `d`, and the records `b` and `c` of collection `c`. It does not
    // see the `a` of collection `c`.
    assert_eq!((space.shared_bytes, space.retained_bytes, space.keys_read), (8, 0, 4));
    // Without a cursor, the response contains only the size of each layer.
    let sums = read::space(&replica.view(), &collection("e"), None).unwrap();
    assert_eq!((sums.own, sums.below), (space.own, space.below));
    assert_eq!((sums.shared_bytes, sums.keys_read), (0, 0));
}

#[test]
fn overwritten_records_of_the_source_are_charged_to_the_only_clone_that_retains_them() {
    let mut replica = Replica::with_history(0);
    replica.edit("c", "a=12345 b=12345");
    clone_without_history(&mut replica);
    replica.put("a", "new");
    let layer = replica.layer_of("c");
    assert_eq!(
        shared_and_retained(&mut replica, "d"),
        (12, 0),
        "the history of the source still contains the old `a`"
    );
    replica.collect(layer);
    assert_eq!(shared_and_retained(&mut replica, "d"), (6, 6));
    // The clone's own write hides the record, which is still retained.
    replica.edit("d", "a=own");
    assert_eq!(shared_and_retained(&mut replica, "d"), (6, 6));
    replica.run(clone_now("d", "e")).unwrap();
    assert_eq!(
        shared_and_retained(&mut replica, "d"),
        (6, 0),
        "another clone retains the same revision"
    );
    replica.run(drop_with("e", Dependants::Refuse)).unwrap();
    assert_eq!(shared_and_retained(&mut replica, "d"), (6, 0), "the dropped clone can be restored");
}

#[test]
fn content_of_a_dropped_source_is_charged_to_its_oldest_clone() {
    let mut replica = Replica::with_history(0);
    replica.put("a", "12345");
    clone_without_history(&mut replica);
    replica.run(clone_now("c", "e")).unwrap();
    let layer = replica.layer_of("c");
    replica.collect(layer);
    let both = |replica: &mut Replica| {
        [shared_and_retained(replica, "d"), shared_and_retained(replica, "e")]
    };
    assert_eq!(both(&mut replica), [(6, 0), (6, 0)], "the source still has the record");
    replica.run(drop_with("c", Dependants::Detach)).unwrap();
    replica.collect(layer);
    assert_eq!(both(&mut replica), [(0, 6), (6, 0)]);
    assert_eq!(measured(&mut replica, "d").0.below[0].collection, None);
}

#[test]
fn records_retained_by_a_tag_are_not_charged_to_a_clone() {
    let mut replica = Replica::with_history(0);
    replica.put("a", "12345");
    let revision = Revision::Now;
    replica.run(create_tag("c", "t", revision)).unwrap();
    clone_without_history(&mut replica);
    replica.put("a", "new");
    let layer = replica.layer_of("c");
    replica.collect(layer);
    assert_eq!(shared_and_retained(&mut replica, "d"), (6, 0));
    replica.run(drop_tag("c", "t")).unwrap();
    assert_eq!(shared_and_retained(&mut replica, "d"), (0, 6));
}

#[test]
fn space_is_measured_page_by_page() {
    let mut replica = Replica::with_collection();
    let key = |number: usize| format!("{number:05}");
    let writes: Vec<Write> = (0..SPACE_PAGE_KEYS_MAX).map(|at| put(&key(at), "v")).collect();
    replica.run(Command::write(WriteBatch { writes })).unwrap();
    replica.write(vec![put("one-more", "v")]).unwrap();
    replica.run(clone_now("c", "d")).unwrap();
    let (space, pages) = measured(&mut replica, "d");
    assert_eq!((space.keys_read, pages), (SPACE_PAGE_KEYS_MAX as u64 + 1, 2));
    assert_eq!(space.shared_bytes, SPACE_PAGE_KEYS_MAX as u64 * 6 + 9);
    replica.run(clone_now("c", "e")).unwrap();
    let first = read::space(&replica.view(), &collection("d"), Some(&Bytes::new())).unwrap();
    for (name, cursor) in [("e", first.cursor.clone()), ("d", first.cursor.slice(1..))] {
        let refused = read::space(&replica.view(), &collection(name), Some(&cursor));
        assert_refused(refused, Code::CursorInvalid);
    }
}

proptest! {
    /// `retained_bytes` of a clone is what garbage collection frees after the clone is dropped.
    #[test]
    #[ignore = "slow: make test-all"]
    fn dropping_a_clone_frees_what_is_retained_for_it(
        before in prop::collection::vec((0..6_u8, 0..9_usize), 0..12),
        has_tag in any::<bool>(),
        after in prop::collection::vec((0..6_u8, 0..9_usize), 0..12),
        own in prop::collection::vec(0..6_u8, 0..4),
    ) {
        let mut replica = Replica::with_history(0);
        let text = |key: &u8| format!("k{key}");
        for (key, length) in &before {
            replica.put(&text(key), &"x".repeat(*length));
        }
        clone_without_history(&mut replica);
        for (number, (key, length)) in after.iter().enumerate() {
            replica.put(&text(key), &"y".repeat(*length));
            if has_tag && number == after.len() / 2 {
                replica.run(create_tag("c", "t", Revision::Now)).unwrap();
            }
        }
        for key in &own {
            replica.run(put_to("d", &text(key), "own")).unwrap();
        }
        let source = replica.layer_of("c");
        let clone = replica.layer_of("d");
        replica.collect(source);
        let (_, retained) = shared_and_retained(&mut replica, "d");
        let bytes = |replica: &mut Replica| measured(replica, "c").0.own.unwrap().bytes;
        let with_clone = bytes(&mut replica);
        replica.run(drop_with("d", Dependants::Refuse)).unwrap();
        replica.collect(clone);
        // Garbage collection removes a layer only once all its changes are trimmed.
        replica.run(trim_changes(clone, u64::MAX)).unwrap();
        replica.collect(clone);
        replica.collect(source);
        prop_assert_eq!(with_clone - bytes(&mut replica), retained);
    }
}
