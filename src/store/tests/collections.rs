//! Creating, describing and dropping namespaces and collections.

use ratoon_core::FEATURES;
use ratoon_model::kv::Family;
use ratoon_model::limits::{CLONES_PER_COMMAND_MAX, COLLECTIONS_MAX, NAMESPACES_MAX};
use ratoon_model::proto::{internal, v1};
use ratoon_store::State;
use ratoon_store::read::{self, describe};
use ratoon_testkit::*;

#[test]
fn a_namespace_is_created_once_and_dropped_only_when_empty() {
    let mut replica = Replica::new();
    let prod = name("prod");
    let users = CollectionName::parse("prod", "users").unwrap();
    assert_refused(replica.run(Command::create_collection(users.clone())), Code::NamespaceNotFound);
    replica.clock_ms += 5;
    replica.run(Command::create_namespace(prod.clone())).unwrap();
    assert_refused(replica.run(Command::create_namespace(prod.clone())), Code::AlreadyExists);
    replica.run(Command::create_collection(users.clone())).unwrap();
    assert_refused(replica.run(Command::drop_namespace(prod.clone())), Code::NamespaceNotEmpty);
    let listed = read::list_namespaces(&replica.view()).unwrap();
    assert_eq!(listed[1].name, "prod");
    assert_eq!((listed[1].created_index, listed[1].created_unix_ms), (3, FOUNDED_MS + 5));
    // `pro` is empty, although its name is a prefix of `prod`.
    replica.run(Command::create_namespace(name("pro"))).unwrap();
    replica.run(Command::drop_namespace(name("pro"))).unwrap();
    replica.run(Command::drop_collection(users)).unwrap();
    replica.run(Command::drop_namespace(prod.clone())).unwrap();
    assert_refused(replica.run(Command::drop_namespace(prod)), Code::NamespaceNotFound);
}

#[test]
fn a_collection_is_described_and_listed_with_exact_counts() {
    let mut replica = Replica::new();
    replica.clock_ms += 9;
    let reply = replica.run(Command::create_collection(collection("c"))).unwrap();
    let created_unix_ms = FOUNDED_MS + 9;
    let created = reply.decode::<v1::CreateCollectionResponse>().unwrap().collection.unwrap();
    assert_eq!((created.collection_id, created.created_unix_ms), (1, created_unix_ms));
    assert_refused(replica.run(Command::create_collection(collection("c"))), Code::AlreadyExists);
    replica.put("key", "value");
    replica.put("key", "longer value");
    replica.put("other", "");
    replica.write(vec![delete("other"), delete("absent")]).unwrap();
    let info = read::details(&replica.view(), &collection("c")).unwrap().collection.unwrap();
    assert_eq!((info.records, info.bytes), (1, 3 + 12));
    assert_eq!((info.collection_id, info.created_unix_ms), (1, created_unix_ms));
    let found = listed(&replica, None).unwrap();
    assert_eq!(found, std::slice::from_ref(&info));
    let named = listed(&replica, Some(&name("default"))).unwrap();
    assert_eq!(named, [info]);
    assert_refused(listed(&replica, Some(&name("nope"))), Code::NamespaceNotFound);
    assert_refused(describe::describe(&replica.view(), &collection("d")), Code::CollectionNotFound);
}

#[test]
fn a_new_collection_does_not_see_records_of_a_dropped_one() {
    for writes_between in [false, true] {
        let mut replica = Replica::with_collection();
        replica.put("k", "old");
        replica.run(Command::drop_collection(collection("c"))).unwrap();
        if writes_between {
            replica.write_batch();
        }
        assert_refused(replica.write(vec![put("k", "v")]), Code::CollectionNotFound);
        assert_eq!(replica.value_at("k", Revision::Now), Err(Code::CollectionNotFound));
        assert_refused(
            replica.run(Command::drop_collection(collection("c"))),
            Code::CollectionNotFound,
        );
        replica.run(Command::create_collection(collection("c"))).unwrap();
        let reply = replica.write(vec![delete("k")]).unwrap();
        assert_eq!(existed(&reply), vec![false]);
        assert_eq!(
            read::get(&replica.view(), &collection("c"), b"k", &Revision::Now).unwrap(),
            None
        );
        let info = describe::describe(&replica.view(), &collection("c")).unwrap();
        assert_eq!((info.records, info.bytes), (0, 0));
        let kept = replica.rows(Family::Records).len();
        assert_eq!(kept, 1, "the old record waits for garbage collection");
    }
}

#[test]
fn the_number_of_namespaces_is_limited() {
    let mut replica = Replica::new();
    for number in 1..NAMESPACES_MAX {
        replica.run(Command::create_namespace(name(&format!("n{number}")))).unwrap();
    }
    assert_refused(replica.run(Command::create_namespace(name("one-more"))), Code::LimitReached);
    replica.run(Command::drop_namespace(name("n1"))).unwrap();
    replica.run(Command::create_namespace(name("one-more"))).unwrap();
}

#[test]
fn the_number_of_collections_is_limited() {
    let mut replica = Replica::new();
    // Simulates one collection less than the limit.
    replica.state.counters.collections = COLLECTIONS_MAX as u64 - 1;
    replica.run(Command::create_collection(collection("last"))).unwrap();
    assert_refused(
        replica.run(Command::create_collection(collection("one-more"))),
        Code::LimitReached,
    );
    replica.run(Command::drop_collection(collection("last"))).unwrap();
    replica.run(Command::create_collection(collection("one-more"))).unwrap();
    let loaded = State::load(&replica.view(), FEATURES).unwrap();
    assert_eq!(loaded, replica.state);
}

#[test]
fn one_entry_drops_a_limited_part_of_a_bucket_and_only_what_has_not_changed() {
    let mut replica = Replica::new();
    for number in 0..3 {
        replica.run(create_with_history(&format!("c{number}"), 60_000)).unwrap();
    }
    let drop = |empty_at, collections: &[&str]| {
        let collections = collections.iter().map(|name| (*name).to_owned()).collect();
        let namespace = "default".into();
        FileCommand::DropBucket(internal::v1::DropBucket { namespace, empty_at, collections })
    };
    let empty_at = replica.state.applied();
    let too_many = ["c0"; CLONES_PER_COMMAND_MAX + 1];
    assert_refused(replica.run(drop(empty_at, &too_many)), Code::LimitReached);
    replica.edit("c1", "a=1");
    assert_refused(replica.run(drop(empty_at, &["c0", "c1"])), Code::NamespaceNotEmpty);
    replica.run(drop(empty_at, &["c0"])).unwrap();
    assert_refused(replica.run(drop(empty_at, &[])), Code::NamespaceNotEmpty);
    replica.run(drop(replica.state.applied(), &[])).unwrap();
}
