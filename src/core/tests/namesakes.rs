//! A namespace inherits nothing from an earlier one with its name.

use bytes::Bytes;
use ratoon_api::files::Chunk;
use ratoon_model::pack::Pack;
use ratoon_model::proto::internal::v1::{AddChunks, FeedCursor, NewPack};
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::event::Kind;
use ratoon_model::types::ClusterTime;
use ratoon_store::read::{self, ScanBudget, log};
use ratoon_testkit::*;
use ratoon_usage::{UsageOptions, usage};

/// The namespace `pr` with a record, a chunk, a load, a slot and a dropped collection.
struct Past {
    replica: Replica,
    owner: RegisteredClient,
    /// From before the record.
    cursor: FeedCursor,
    load: Index,
    /// When it had all of this.
    index: Index,
}

fn pr() -> Scope {
    Scope::from(&name("pr"))
}

fn chunk() -> Chunk {
    Chunk::new(Bytes::from("secret"), false).unwrap()
}

impl Past {
    fn new() -> Past {
        let mut replica = Replica::new();
        let owner = replica.create_client("owner", &["*=own"]);
        replica.run(Command::create_namespace(name("pr"))).unwrap();
        let cursor =
            ratoon_watches::start_watch(&replica.view(), &pr(), &Revision::Now, false).unwrap();
        let index = Pack::new(ClusterTime::MAX, vec![chunk()]).pieces.remove(0);
        let pack =
            Some(NewPack { deadline_ms: u64::MAX, index, holders: vec![1], store: String::new() });
        for command in [
            create_with_history("pr/c", 60_000),
            create_with_history("pr/dropped", 60_000),
            put_to("pr/c", "k", "secret"),
            Command::drop_collection(collection("pr/dropped")),
            FileCommand::Add(AddChunks { namespace: "pr".into(), pack, ..Default::default() })
                .into(),
            Command::set_slot(SetSlot::new(pr(), name("slot"), 0)),
        ] {
            replica.run(command).unwrap();
        }
        let collection = Some((&collection("pr/c")).into());
        let load = replica.begin_merge(v1::BeginLoadRequest {
            collection,
            idle_ms: 10_000,
            ..Default::default()
        });
        replica
            .run(v1::EndLoadRequest {
                namespace: "pr".into(),
                began_index: load,
                ..Default::default()
            })
            .unwrap();
        replica.advance_merge(load, 3);
        Past { index: replica.state.applied(), replica, owner, cursor, load }
    }

    fn drop_namespace(&mut self) {
        let drop =
            v1::DropNamespaceRequest { name: "pr".into(), recursive: true, ..Default::default() };
        self.replica.run(drop).unwrap();
    }

    fn watch(&self, mut cursor: FeedCursor) -> Result<Vec<Kind>, Failure> {
        let size = ScanBudget { rows: 100, bytes: 10_000 };
        let page = ratoon_watches::watch(&self.replica.view(), &pr(), &mut cursor, false, size)?;
        Ok(page.events.iter().map(v1::Event::kind).collect())
    }

    /// The ways by which a client reaches something of that namespace.
    fn open_ways(&self, client: &RegisteredClient) -> String {
        let view = &self.replica.view();
        let runs = |command: Command| self.replica.fork().run_as(client, command).is_ok();
        let clone = v1::CreateCloneRequest {
            source: "pr".into(),
            target: "copy".into(),
            revision: (&Revision::Index(self.index)).into(),
            ..Default::default()
        };
        let as_client =
            read::view_for(client.clone().into(), std::sync::Arc::new(self.replica.view()));
        let log = log::log(&*as_client, &pr(), Index::MAX).unwrap_or_default();
        let usage = usage(view, &UsageOptions { client, namespace: None }).unwrap();
        let slots = ratoon_watches::list_slots(
            view,
            self.replica.state.time(),
            &Default::default(),
            |_| true,
        )
        .unwrap();
        let ways = [
            ("restore", runs(restore_dropped("pr/dropped"))),
            ("clone", runs(clone.into())),
            ("log", !log.entries.is_empty()),
            ("usage", !usage.collections.is_empty()),
            (
                "chunk",
                ratoon_files::require_chunks(view, Some(client), &[chunk().reference]).is_ok(),
            ),
            (
                "merge",
                ratoon_branches::describe_merge_for(view, client, &name("pr"), self.load).is_ok(),
            ),
            ("watch", self.watch(self.cursor.clone()).is_ok()),
            ("slot", !slots.is_empty()),
        ];
        let open = ways.into_iter().filter_map(|(way, is_open)| is_open.then_some(way));
        Vec::from_iter(open).join(" ")
    }
}

#[test]
fn only_an_administrator_reaches_what_a_dropped_namespace_has_left() {
    let mut past = Past::new();
    assert_eq!(past.open_ways(&past.owner), "restore clone log usage chunk merge watch slot");
    past.drop_namespace();
    assert_eq!(past.open_ways(&past.owner), "");
    past.replica.run(Command::create_namespace(name("pr"))).unwrap();
    assert_eq!(past.open_ways(&past.owner), "");
    let administrator = RegisteredClient::first([0; 32]);
    assert_eq!(past.open_ways(&administrator), "restore clone log usage chunk merge");
}

#[test]
fn a_chunk_is_visible_again_only_after_the_new_namespace_has_uploaded_it() {
    let mut past = Past::new();
    let reader = past.replica.create_client("reader", &["pr=read"]);
    past.drop_namespace();
    past.replica.run(Command::create_namespace(name("pr"))).unwrap();
    for (namespace, ways) in [("default", ""), ("default", ""), ("pr", "chunk")] {
        let known = vec![chunk().reference.digest];
        let add = AddChunks { namespace: namespace.into(), known, ..Default::default() };
        past.replica.run(FileCommand::Add(add)).unwrap();
        assert_eq!(past.open_ways(&reader), ways);
    }
}

#[test]
fn a_watch_that_is_up_to_date_sees_the_drop_of_its_namespace() {
    let mut past = Past::new();
    let cursor =
        ratoon_watches::start_watch(&past.replica.view(), &pr(), &Revision::Now, false).unwrap();
    past.drop_namespace();
    assert_eq!(past.watch(cursor), Ok(vec![Kind::Drop]));
}

#[test]
fn no_cursor_opens_a_watch_of_a_dropped_namespace() {
    let mut past = Past::new();
    past.drop_namespace();
    let size = ScanBudget { rows: 100, bytes: 10_000 };
    for index in 1..=past.replica.state.applied() {
        for is_latest in [false, true] {
            let mut forged = FeedCursor { index, ..past.cursor.clone() };
            let page = ratoon_watches::open_watch(
                &past.replica.view(),
                &pr(),
                &mut forged,
                is_latest,
                size,
            );
            assert_refused(page, Code::NamespaceNotFound);
        }
    }
}
