//! A clone shows the history of its source only to a client that may read the source.

use std::sync::Arc;

use bytes::Bytes;
use ratoon_branches::{Against, DiffOptions};
use ratoon_core::FEATURES;
use ratoon_mirrors::messages::{PageRequest, WantedRange};
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::types::ClusterTime;
use ratoon_store::read::page_cursor::PageCursor;
use ratoon_store::read::{self, ScanBudget};
use ratoon_testkit::*;

const KEYS: [&str; 4] = ["deleted", "expired", "in-range", "replaced"];
const ALL_WAYS: &str = "get multi-get scan cursor history diff pages clone reset";

/// `prod/c` has lost a secret in every way, and was then cloned to `pr/c`, and that to `pr/d`.
struct Clones {
    replica: Replica,
    /// When the source had all secrets.
    index: Index,
}

impl Clones {
    fn new() -> Clones {
        let mut replica = Replica::new();
        replica.run(Command::create_namespace(name("prod"))).unwrap();
        replica.run(create_with_history("prod/c", 60_000)).unwrap();
        replica.edit("prod/c", "deleted=secret in-range=secret replaced=secret");
        let index = replica.state.applied();
        replica.run(expiring("prod/c", "expired", 10)).unwrap();
        replica.clock_ms += 100;
        replica.edit("prod/c", "deleted- replaced=public");
        replica.run(delete_range("prod/c", "i", "j")).unwrap();
        replica.run(Command::clone_namespace(name("prod"), name("pr"), Revision::Now)).unwrap();
        replica.edit("pr/c", "replaced=own");
        replica.run(clone_now("pr/c", "pr/d")).unwrap();
        Clones { replica, index }
    }

    fn view(&self, client: &RegisteredClient) -> Arc<dyn View> {
        read::view_for(Arc::new(client.clone()), Arc::new(self.replica.view()))
    }

    /// The versions of all keys, read one by one. A deletion is `-`.
    fn history(&self, client: &RegisteredClient, clone: &str) -> String {
        let view = self.view(client);
        let mut values = Vec::new();
        for key in KEYS {
            let mut options = HistoryOptions { key: key.into(), limit: 1, ..Default::default() };
            loop {
                let page = read::history(&*view, &collection(clone), &options).unwrap();
                for version in page.versions {
                    let value = version.record.map_or("-".into(), |record| record.value);
                    values.push(value.escape_ascii().to_string());
                }
                if page.cursor.is_empty() {
                    break;
                }
                options.cursor = page.cursor;
            }
        }
        values.join(" ")
    }

    /// The ways by which a client gets a secret out of a clone.
    fn open_ways(&self, client: &RegisteredClient, clone: &str) -> String {
        let view = &*self.view(client);
        let name = &collection(clone);
        let scope = &Scope::from(name);
        let then = &Revision::Index(self.index);
        let scan = |options| format!("{:?}", read::scan(view, name, &options));
        let collection_id = CollectionId(read::scope_id(view, scope).unwrap());
        let cursor = PageCursor { collection_id, position: self.index, key: "a".into() }.encode();
        let diff = DiffOptions {
            against: Against::Other(scope.clone(), then.clone()),
            to: (scope.clone(), Revision::Now),
            bounds: KeyBounds::default(),
            cursor: Bytes::new(),
            keys_only: false,
        };
        let watch = |with_content| {
            let mut cursor = ratoon_watches::start_watch(view, scope, then, with_content)?;
            cursor.with_previous = true;
            let size = ScanBudget { rows: 100, bytes: 10_000 };
            ratoon_watches::open_watch(view, scope, &mut cursor, false, size)
        };
        let after = |command: Command, target: &str| {
            let mut replica = self.replica.fork();
            let reply = replica.run_as(client, command);
            replica.run_steps();
            format!("{reply:?} {:?}", replica.shown_at(target, Revision::Now))
        };
        let reset = Command::restore(name, then.clone(), 0);
        let tagged = {
            let mut replica = self.replica.fork();
            let reply = replica.run_as(client, create_tag(clone, "t", then.clone()));
            format!("{reply:?} {:?}", replica.shown_at(clone, Revision::Tag(self::name("t"))))
        };
        let ways = [
            ("get", format!("{:?}", read::get(view, name, b"deleted", then))),
            (
                "multi-get",
                format!("{:?}", read::multi_get(view, name, &["deleted".into()], then, false)),
            ),
            ("scan", scan(ScanOptions { revision: then.clone(), ..Default::default() })),
            ("cursor", scan(ScanOptions { cursor, ..Default::default() })),
            ("history", self.history(client, clone)),
            ("diff", format!("{:?}", ratoon_branches::diff(view, &diff))),
            ("watch", format!("{:?} {:?}", watch(false), watch(true))),
            ("pages", self.pages(view, scope, collection_id)),
            ("clone", after(clone_at(clone, "pr/new", then.clone()), "pr/new")),
            ("reset", after(reset, clone)),
            ("tag", tagged),
        ];
        let open = ways.into_iter().filter(|(_, shown)| shown.contains("secret"));
        Vec::from_iter(open.map(|(way, _)| way)).join(" ")
    }

    /// What another cluster gets that fetches the earlier revision.
    fn pages(&self, view: &dyn View, scope: &Scope, collection_id: CollectionId) -> String {
        let request = PageRequest {
            scope: scope.to_string(),
            revision: (&Revision::Index(self.index)).into(),
            from_index: self.index,
            wanted: vec![WantedRange { collection_id: collection_id.0, ..Default::default() }],
            page_bytes: 1 << 20,
            total_bytes: 1 << 20,
            ..Default::default()
        };
        format!(
            "{:?}",
            ratoon_mirrors::state::read_pages(
                view,
                FEATURES,
                &request,
                ClusterTime::from_millis(self.replica.clock_ms)
            )
        )
    }
}

#[test]
fn only_a_reader_of_the_source_sees_the_history_that_a_clone_inherits() {
    let mut clones = Clones::new();
    let guest = clones.replica.create_client("guest", &["pr=own"]);
    let reader = clones.replica.create_client("reader", &["pr=own", "prod=read"]);
    for clone in ["pr/c", "pr/d"] {
        assert_eq!(clones.open_ways(&reader, clone), ALL_WAYS);
        assert_eq!(clones.open_ways(&guest, clone), "");
        assert_eq!(clones.history(&guest, clone), "own public");
    }
}

#[test]
fn a_namesake_of_the_source_does_not_open_its_history() {
    let mut clones = Clones::new();
    let reader = clones.replica.create_client("reader", &["pr=own", "prod=read"]);
    let drop =
        v1::DropNamespaceRequest { name: "prod".into(), recursive: true, ..Default::default() };
    clones.replica.run(drop).unwrap();
    clones.replica.run(Command::create_namespace(name("prod"))).unwrap();
    assert_eq!(clones.open_ways(&reader, "pr/c"), "");
    assert_eq!(clones.open_ways(&RegisteredClient::first([0; 32]), "pr/c"), ALL_WAYS);
}

#[test]
fn a_truncation_or_a_materialization_uncovers_no_history_of_the_source() {
    let materialize = v1::MaterializeCollectionRequest {
        collection: Some((&collection("pr/c")).into()),
        ..Default::default()
    };
    for (command, history) in
        [(truncate("pr/c"), "- own public"), (materialize.into(), "own public")]
    {
        let mut clones = Clones::new();
        let guest = clones.replica.create_client("guest", &["pr=own"]);
        clones.replica.run(command).unwrap();
        clones.replica.run_steps();
        assert_eq!(clones.history(&guest, "pr/c"), history);
    }
}
