//! A cursor holds a position. One from another scope reads nothing of that scope.

use std::fmt::Debug;

use bytes::Bytes;
use ratoon_branches::{Against, DiffOptions};
use ratoon_core::FEATURES;
use ratoon_mirrors::messages::PageRequest;
use ratoon_mirrors::state;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::types::ClusterTime;
use ratoon_store::read::page_cursor::PageCursor;
use ratoon_store::read::{self, ScanBudget, describe};
use ratoon_store::tables::COLLECTIONS;
use ratoon_testkit::*;
use ratoon_watches::feed;

const HIDDEN: &str = "hidden/secret";

/// The kinds of reads of `asked` that reveal something when their cursor points into `HIDDEN`.
fn revealing_reads(view: &dyn View, asked: &str) -> String {
    let asked = collection(asked);
    let scope = Scope::from(&asked);
    let hidden = describe::describe(view, &collection(HIDDEN)).unwrap();
    let id = hidden.collection_id;
    let now = read::applied(view).unwrap();
    let page = |position, key: &'static str| {
        PageCursor { collection_id: CollectionId(id), position, key: key.into() }.encode()
    };
    let own = feed::start_watch(view, &scope, &Revision::Index(1), false).unwrap();
    let mut feed = FeedCursor { scope_id: id, collection_id: id, ..own };

    let scan = ScanOptions { cursor: page(now, "a"), ..Default::default() };
    let history =
        HistoryOptions { key: "secret-1".into(), cursor: page(now, ""), ..Default::default() };
    let diff = DiffOptions {
        against: Against::Other(scope.clone(), Revision::Now),
        to: (scope.clone(), Revision::Now),
        bounds: KeyBounds::default(),
        cursor: [page(hidden.created_index, ""), page(now, "")].concat().into(),
        keys_only: false,
    };
    let list = Bytes::from(COLLECTIONS.encode_key(&collection("hidden/a")));
    let replication = PageRequest {
        scope: scope.to_string(),
        cursor: Some(feed.clone()),
        page_bytes: 1,
        total_bytes: 100_000,
        ..Default::default()
    };
    let size = ScanBudget { rows: 9, bytes: 9_999 };
    let answers: [(&str, &dyn Debug); 6] = [
        ("scan", &read::scan(view, &asked, &scan).ok()),
        ("history", &read::history(view, &asked, &history).ok()),
        ("diff", &ratoon_branches::diff(view, &diff).ok()),
        ("replication", &state::read_pages(view, FEATURES, &replication, ClusterTime::ZERO).ok()),
        ("list", &read::list_collections(view, Some(&asked.namespace), &list, |_| true).ok()),
        ("watch", &feed::watch(view, &scope, &mut feed, false, size).ok()),
    ];
    let revealing = answers.iter().filter(|(_, answer)| format!("{answer:?}").contains("secret"));
    Vec::from_iter(revealing.map(|(kind, _)| *kind)).join(" ")
}

#[test]
fn a_forged_cursor_reads_nothing_beyond_what_its_request_may_read() {
    let mut replica = Replica::with_records();
    replica.run(Command::create_namespace(name("hidden"))).unwrap();
    for name in [HIDDEN, "hidden/pushed"] {
        replica.run(Command::create_collection(collection(name))).unwrap();
    }
    for number in 1..=4 {
        replica.run(put_to(HIDDEN, &format!("secret-{number}"), &"x".repeat(1_000))).unwrap();
    }
    let view = replica.view();
    assert_eq!(revealing_reads(&view, HIDDEN), "scan history diff replication list watch");
    assert_eq!(revealing_reads(&view, "default/c"), "");
    // These two need a permission for the whole namespace. The receiver of a push has none.
    assert_eq!(revealing_reads(&view, "hidden/pushed"), "list watch");
}
