//! The places of S3 prefixes, and the limit of a namespace's collections.

use ratoon_files::prefixes::{Place, has_collection, place_of};
use ratoon_mirrors::UploadPages;
use ratoon_model::limits::{
    MIB, NAMESPACE_COLLECTIONS_MAX, PREFIX_COLLECTIONS_MAX, SCAN_PAGE_READ_BYTES_MAX,
};
use ratoon_model::proto::internal::v1::{PlacePrefix, ReceivePage, Upload};
use ratoon_model::proto::v1;
use ratoon_store::read;
use ratoon_testkit::*;

/// Writes `KEY=VALUE` below `NAMESPACE/PREFIX`, as the S3 endpoint does.
fn store(replica: &mut Replica, prefix: &str, object: &str) -> Place {
    let own = collection(prefix);
    if place_of(&replica.view(), &own).unwrap() == Place::Undecided {
        let namespace = own.namespace.to_string();
        let prefix = own.name.to_string();
        replica.run(FileCommand::PlacePrefix(PlacePrefix { namespace, prefix })).unwrap();
    }
    let place = place_of(&replica.view(), &own).unwrap();
    let (target, write) = match place {
        Place::Collection => (own.to_string(), object.to_owned()),
        Place::Root => (format!("{}/s3.root", own.namespace), format!("{}/{object}", own.name)),
        Place::Undecided => panic!("{prefix} is still undecided"),
    };
    if !has_collection(&replica.view(), &collection(&target)).unwrap() {
        replica.run(create(&target)).unwrap();
    }
    replica.edit(&target, &write);
    place
}

fn store_many(replica: &mut Replica, stem: &str, count: usize) {
    for number in 0..count {
        store(replica, &format!("{stem}{number}"), "k=1");
    }
}

fn create(name: &str) -> Command {
    Command::create_collection(collection(name))
}

fn branch(replica: &mut Replica, source: &str, target: &str) {
    replica.run(Command::clone_namespace(name(source), name(target), Revision::Now)).unwrap();
}

fn merge(clone: &str, side: OnConflict) -> Command {
    Command::merge_with(&clone.parse().unwrap(), &side.into(), 0)
}

fn push(replica: &mut Replica, scope: &str, key: &'static str) -> Result<EncodedResponse, Failure> {
    replica.run(Upload { scope: scope.into(), end_step: None })?;
    let records = vec![v1::Record { key: key.into(), ..Default::default() }];
    let chunk = v1::CollectionChunk { records, last: true, ..Default::default() };
    let page = UploadPages::new(&collection(scope), None).next(chunk, replica.state.time())?;
    let step = replica.state.applied();
    replica.run(ReceivePage { scope: scope.into(), step, page, ..Default::default() })
}

/// Prepares every command that can bring the collection `default/NAME` with a record into being.
fn arrivals(replica: &mut Replica, new: &str, key: &str) -> Vec<Command> {
    let in_branch = format!("lab/{new}");
    branch(replica, "default", "lab");
    for name in [new, &in_branch] {
        replica.run(create(name)).unwrap();
        replica.run(put_to(name, key, "1")).unwrap();
    }
    replica.run(Command::drop_collection(collection(new))).unwrap();
    vec![
        clone_now(&in_branch, new),
        rename(&in_branch, new),
        restore_dropped(new),
        merge("lab", OnConflict::Refuse),
    ]
}

#[test]
#[ignore = "slow: make test-all"]
fn branches_give_a_new_prefix_the_same_place_and_so_find_their_conflicts() {
    let mut replica = Replica::new();
    branch(&mut replica, "default", "one");
    branch(&mut replica, "default", "two");
    store(&mut replica, "one/early", "a=1");
    store_many(&mut replica, "two/p", PREFIX_COLLECTIONS_MAX - 1);
    // By its own number of collections, each branch would decide otherwise.
    assert_eq!(store(&mut replica, "one/late", "a=1"), Place::Root);
    assert_eq!(store(&mut replica, "two/late", "a=2"), Place::Root);
    assert_eq!(store(&mut replica, "two/early", "b=2"), Place::Collection);
    store(&mut replica, "two/late", "b=2");

    replica.run(merge("one", OnConflict::Refuse)).unwrap();
    assert_refused(replica.run(merge("two", OnConflict::Refuse)), Code::MergeConflict);
    replica.run(merge("two", OnConflict::Ours)).unwrap();
    replica.assert_shows("early", "a=1 b=2");
    replica.assert_shows("s3.root", "late/a=1 late/b=2");
}

#[test]
#[ignore = "slow: make test-all"]
fn the_prefixes_of_many_branches_do_not_add_up_to_more_collections() {
    let mut replica = Replica::new();
    let branches = ["a", "b", "c"];
    for clone in branches {
        branch(&mut replica, "default", clone);
        store_many(&mut replica, &format!("{clone}/{clone}"), PREFIX_COLLECTIONS_MAX / 2);
    }
    for clone in branches {
        replica.run(merge(clone, OnConflict::Refuse)).unwrap();
    }
    let collections = read::collection_names(&replica.view(), &name("default")).unwrap();
    assert_eq!(collections.len(), PREFIX_COLLECTIONS_MAX + 1);
}

#[test]
#[ignore = "slow: make test-all"]
fn a_full_list_lasts_until_the_last_clone_is_dropped() {
    let mut replica = Replica::new();
    branch(&mut replica, "default", "one");
    branch(&mut replica, "default", "two");
    store_many(&mut replica, "one/p", PREFIX_COLLECTIONS_MAX + 1);
    replica.run(Command::purge_namespace(name("one"))).unwrap();
    assert_eq!(store(&mut replica, "during", "k=1"), Place::Root);
    replica.run(create("explicit")).unwrap();
    assert_eq!(store(&mut replica, "two/explicit", "k=1"), Place::Collection);
    replica.run(Command::purge_namespace(name("two"))).unwrap();
    assert_eq!(store(&mut replica, "after", "k=1"), Place::Collection);
    assert_eq!(store(&mut replica, "during", "j=1"), Place::Root);
}

#[test]
fn no_command_creates_a_collection_that_would_hide_objects() {
    let mut replica = Replica::new();
    let mut commands = arrivals(&mut replica, "p", "k");
    commands.push(create("p"));
    replica.run(create("s3.root")).unwrap();
    replica.edit("s3.root", "p=1 p/=1 p0/k=1");
    for command in &commands {
        replica.fork().run(command.clone()).unwrap();
    }
    replica.edit("s3.root", "p/k=1");
    for command in commands {
        assert_refused(replica.run(command), Code::InvalidName);
    }
    assert_refused(push(&mut replica, "default/p", "k"), Code::InvalidName);
}

#[test]
fn no_command_gives_the_root_objects_that_a_collection_would_hide() {
    let mut replica = Replica::new();
    let commands = arrivals(&mut replica, "s3.root", "p/k");
    replica.run(create("p")).unwrap();
    for command in commands {
        assert_refused(replica.run(command), Code::InvalidName);
    }
    assert_refused(push(&mut replica.fork(), "default/s3.root", "p/k"), Code::InvalidName);

    replica.run(create("s3.root")).unwrap();
    assert_refused(replica.run(put_to("s3.root", "p/k", "1")), Code::InvalidName);
    replica.edit("s3.root", "q/a=1 q/b=1 q/c=1");
    let before = Revision::Index(replica.state.applied());
    replica.edit("s3.root", "q/a- q/b- q/c-");
    replica.run(create("q")).unwrap();
    let reset = |step_rows| Command::restore(&collection("s3.root"), before.clone(), step_rows);
    assert_refused(replica.run(reset(0)), Code::InvalidName);
    let in_steps = replica.begin_merge(reset(1));
    assert_refused(replica.finish_merge(in_steps), Code::InvalidName);
    replica.assert_shows("s3.root", "");
}

#[test]
fn deleted_objects_of_the_root_do_not_block_the_merge_of_other_collections() {
    let mut replica = Replica::new();
    replica.run(create("s3.root")).unwrap();
    // Each prefix fits the budget of a check, but both together do not.
    let value = "x".repeat(MIB);
    for prefix in ["p", "q"] {
        for number in 0..=SCAN_PAGE_READ_BYTES_MAX / 2 / MIB as u64 {
            replica.edit("s3.root", &format!("{prefix}/{number}={value}"));
            replica.edit("s3.root", &format!("{prefix}/{number}-"));
        }
        replica.run(create(prefix)).unwrap();
    }
    branch(&mut replica, "default", "lab");
    replica.edit("lab/p", "k=1");
    replica.run(merge("lab", OnConflict::Refuse)).unwrap();
}

#[test]
#[ignore = "slow: make test-all"]
fn no_command_grows_a_namespace_beyond_what_can_be_cloned_tagged_and_dropped() {
    let mut replica = Replica::new();
    let mut commands = arrivals(&mut replica, "new", "k");
    commands.push(create("new"));
    for number in 0..NAMESPACE_COLLECTIONS_MAX {
        replica.run(create(&format!("c{number}"))).unwrap();
    }
    for command in commands {
        assert_refused(replica.run(command), Code::LimitReached);
    }
    assert_refused(push(&mut replica.fork(), "default/new", "k"), Code::LimitReached);
    replica.run(rename("c0", "renamed")).unwrap();
    branch(&mut replica, "default", "full");
    let tag =
        v1::CreateTagRequest { namespace: "full".into(), tag: "t".into(), ..Default::default() };
    replica.run(tag).unwrap();
    replica.run(Command::purge_namespace(name("full"))).unwrap();
}
