//! A client chooses the numbers in its requests and cursors. No choice may look like a fault of the state.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use ratoon_branches::{Against, DiffOptions, Direction};
use ratoon_core::FEATURES;
use ratoon_mirrors::messages::{PageRequest, WantedRange};
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::proto::v1;
use ratoon_model::types::ClusterTime;
use ratoon_store::error::RequestError;
use ratoon_store::read::page_cursor::PageCursor;
use ratoon_store::read::{self, ScanBudget, describe, log};
use ratoon_testkit::*;
use ratoon_watches::feed;

const SCOPES: [&str; 5] = ["default/c", "default/d", "default", "branch/c", "branch"];
const SIZE: ScanBudget = ScanBudget { rows: 3, bytes: 9_999 };

/// Tries reads of one scope.
struct Walk<'a> {
    view: &'a dyn View,
    scope: Scope,
    /// Every index, id and version of the state, and the numbers around the edges.
    numbers: Vec<u64>,
    /// The first fault of each kind of read.
    faults: &'a mut BTreeMap<&'static str, String>,
}

#[test]
#[ignore = "slow: make test-all"]
fn no_cursor_and_no_number_of_a_read_makes_the_state_look_corrupt() {
    let mut replica = eventful();
    let mut faults = BTreeMap::new();
    for _with_and_without_history in 0..2 {
        let view = replica.view();
        let now_ms = read::time(&view).unwrap().monotonic.as_millis();
        let edges = [now_ms - 1, now_ms, now_ms + 1, 1 << 63, u64::MAX - 1, u64::MAX];
        for scope in SCOPES {
            let numbers = (0..replica.state.applied() + 3).chain(edges).collect();
            let scope = scope.parse().unwrap();
            let mut walk = Walk { view: &view, scope, numbers, faults: &mut faults };
            walk.revisions();
            walk.page_cursors();
            walk.feed_cursors();
        }
        replica.run_steps_after(120_000);
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

/// A state with expiries, a range deletion, a truncation, a rename, a drop, a tag and clones.
fn eventful() -> Replica {
    let mut replica = Replica::with_history(60_000);
    replica.edit("c", "a=1 b=1 a=2 b-");
    let branch = v1::CreateCloneRequest {
        source: "default".into(),
        target: "branch".into(),
        ..Default::default()
    };
    for command in [
        expiring("c", "e", 2),
        create_tag("c", "t", Revision::Now),
        clone_now("c", "old"),
        rename("old", "d"),
        delete_range("d", "a", "b"),
        clone_now("c", "gone"),
        Command::drop_collection(collection("gone")),
        truncate("c"),
        put_to("c", "a", "3"),
        branch.into(),
        put_to("branch/c", "a", "4"),
        expiring("d", "e", 1_000_000),
    ] {
        replica.clock_ms += 1;
        replica.run(command).unwrap();
    }
    replica
}

impl Walk<'_> {
    fn check<T>(
        &mut self,
        kind: &'static str,
        input: &dyn std::fmt::Debug,
        read: impl FnOnce() -> Result<T, RequestError>,
    ) {
        let fault = match catch_unwind(AssertUnwindSafe(read)) {
            Err(_) => "a panic".to_owned(),
            Ok(Err(RequestError::State(error))) => error.to_string(),
            Ok(Err(RequestError::Refused(failure))) if failure.code == Code::Corrupt => {
                failure.message
            }
            Ok(_) => return,
        };
        self.faults.entry(kind).or_insert(format!("{fault}: {} with {input:?}", self.scope));
    }

    /// Reads that name a revision or an index.
    fn revisions(&mut self) {
        use ratoon_api::types::Revision::{Ago, Index, SourceIndex, Time, Within};
        let view = self.view;
        let scope = &self.scope.clone();
        for number in self.numbers.clone() {
            self.check("log", &number, || log::log(view, scope, number));
            self.check("audit", &number, || Ok(ratoon_store::read::log::audit(view, number)?));
            self.check("merge", &number, || {
                ratoon_branches::describe_merge(view, &scope.namespace, number)
            });
            self.diffs(&Revision::Now, number, &Bytes::new());

            for revision in [Index, Time, Ago, SourceIndex, Within].map(|kind| kind(number)) {
                self.diffs(&revision, 0, &Bytes::new());
                self.records(&revision, &Bytes::new());
                self.pages(PageRequest {
                    revision: (&revision).into(),
                    from_index: number,
                    ..self.page_request()
                });
                for with_content in [false, true] {
                    self.check("start of a watch", &revision, || {
                        let mut cursor =
                            ratoon_watches::start_watch(view, scope, &revision, with_content)?;
                        ratoon_watches::open_watch(view, scope, &mut cursor, false, SIZE)
                    });
                }
            }
            self.pages(PageRequest {
                from_index: number,
                published_index: number,
                published_ms: number,
                lag_ms_max: number,
                ..self.page_request()
            });
        }
    }

    /// The cursors of scans, pulls, histories, diffs and lists.
    fn page_cursors(&mut self) {
        let view = self.view;
        let scope = &self.scope.clone();
        let page = |id, position, key: &[u8]| {
            PageCursor { collection_id: CollectionId(id), position, key: key.to_vec().into() }
                .encode()
        };
        let now = read::applied(view).unwrap();
        let id_of = |name| describe::describe(view, &collection(name)).unwrap().collection_id;
        let ids = ["c", "d", "branch/c"].map(id_of);
        for number in self.numbers.clone() {
            for id in ids {
                self.records(&Revision::Now, &page(id, number, &number.to_be_bytes()));
                self.records(&Revision::Now, &page(id, now, &number.to_be_bytes()));
                self.records(&Revision::Now, &page(number, now, b"a"));
                for other in ids.into_iter().chain([0]) {
                    for [ours, theirs] in [[number, now], [now, number], [number, number]] {
                        let cursor = [page(id, ours, b""), page(other, theirs, b"a")].concat();
                        self.diffs(&Revision::Ago(1), now - 1, &cursor.into());
                    }
                }
            }

            let cursor = &Bytes::copy_from_slice(&number.to_le_bytes());
            let time = read::time(view).unwrap();
            self.check("list", cursor, || read::list_collections(view, None, cursor, |_| true));
            self.check("locks", cursor, || ratoon_locks::list_locks(view, scope, cursor, time));
            self.check("losses", cursor, || ratoon_files::corrupt_files(view, cursor.clone(), 5));
        }
    }

    /// The cursors of watches and mirrors: each number alone, with each set of flags.
    fn feed_cursors(&mut self) {
        let view = self.view;
        let scope = &self.scope.clone();
        let now = ratoon_watches::start_watch(view, scope, &Revision::Now, false).unwrap();
        let earlier = FeedCursor { index: now.index - 3, ..now.clone() };
        for number in self.numbers.clone() {
            let key = Bytes::from(number.to_be_bytes().repeat(4));
            let collection_id = now.scope_id;
            for cursor in [
                FeedCursor { index: number, ..now.clone() },
                FeedCursor { index: number, collection_id, version: 1, key, ..now.clone() },
                FeedCursor { collection_id: number, ..earlier.clone() },
                FeedCursor { collection_id, version: number, ..earlier.clone() },
                FeedCursor { scope_id: number, ..earlier.clone() },
                FeedCursor { min_index: number, ..earlier.clone() },
                FeedCursor { min_ms: number, ..earlier.clone() },
                FeedCursor { epoch: number, ..earlier.clone() },
            ] {
                self.pages(PageRequest { cursor: Some(cursor.clone()), ..self.page_request() });
                for flags in 0..16 {
                    let [is_initial, with_content, with_previous, is_latest] =
                        [1, 2, 4, 8].map(|bit| flags & bit > 0);
                    let cursor =
                        FeedCursor { is_initial, with_content, with_previous, ..cursor.clone() };
                    self.check("watch", &cursor, || {
                        ratoon_watches::open_watch(
                            view,
                            scope,
                            &mut cursor.clone(),
                            is_latest,
                            SIZE,
                        )
                    });
                    self.check("archive", &cursor, || {
                        feed::record_feed(view, scope, &cursor, SIZE)
                    });
                }
            }
        }
    }

    fn records(&mut self, revision: &Revision, cursor: &Bytes) {
        let view = self.view;
        let Some(name) = &self.scope.collection() else { return };
        self.check("get", revision, || read::get(view, name, b"a", revision));
        let revision = revision.clone();
        let cursor = cursor.clone();
        let scan = ScanOptions { revision, cursor, ..Default::default() };
        self.check("scan", &scan, || read::scan(view, name, &scan));
        let ScanOptions { revision, cursor, .. } = scan;
        let history =
            HistoryOptions { key: "a".into(), limit: 1, revision, cursor, keys_only: false };
        self.check("history", &history, || read::history(view, name, &history));
    }

    fn diffs(&mut self, revision: &Revision, reverted: Index, cursor: &Bytes) {
        let view = self.view;
        for against in [
            Against::Other(self.scope.clone(), Revision::Now),
            Against::Source(Direction::Merge, MergeRules::default()),
            Against::Source(Direction::Update, MergeRules::default()),
            Against::Revert(reverted, MergeRules::default()),
            Against::Restore { source: None },
        ] {
            let options = DiffOptions {
                against,
                to: (self.scope.clone(), revision.clone()),
                bounds: KeyBounds::default(),
                cursor: cursor.clone(),
                keys_only: false,
            };
            self.check("diff", &options, || ratoon_branches::diff(view, &options));
        }
    }

    fn page_request(&self) -> PageRequest {
        let collection_id = read::scope_id(self.view, &self.scope).unwrap();
        PageRequest {
            scope: self.scope.to_string(),
            slot: "replication-1".into(),
            wanted: vec![WantedRange { collection_id, ..Default::default() }],
            page_bytes: 9_999,
            total_bytes: 9_999,
            ..Default::default()
        }
    }

    fn pages(&mut self, request: PageRequest) {
        let view = self.view;
        self.check("slot of a mirror", &request, || {
            ratoon_mirrors::prepare(view, &request, ClusterTime::ZERO)
        });
        self.check("pages of a mirror", &request, || {
            ratoon_mirrors::state::read_pages(view, FEATURES, &request, ClusterTime::ZERO)
        });
    }
}
