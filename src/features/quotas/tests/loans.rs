//! The clones of a reader cost the reader, and not the source.

use ratoon_model::kv::Family;
use ratoon_model::limits::RETENTIONS_PER_LAYER_MAX;
use ratoon_store::stored::Layer;
use ratoon_store::tables::{LAYERS, LOANS};
use ratoon_store::{Planner, StepSizes};
use ratoon_testkit::charges::{SIZE, content, filling, put_file, two_namespaces, upload, used};
use ratoon_testkit::*;
use ratoon_usage::{UsageOptions, usage};

/// `default/c` has one record of 100 bytes, and no history. The reader owns the namespace `site`.
fn with_reader() -> (Replica, RegisteredClient) {
    let mut replica = Replica::with_history(0);
    replica.planner = Planner::new(StepSizes { rows: 2, times: 1, ..SMALL });
    replica.run(Command::create_namespace(name("site"))).unwrap();
    replica.run(Command::set_quota("default", 300)).unwrap();
    replica.run(Command::set_quota("site", 1_000)).unwrap();
    replica.put("k", &filling("a"));
    let reader = replica.create_client("reader", &["default=read", "site=own"]);
    (replica, reader)
}

/// What the source and the site are charged once garbage collection has run. Also checks that
/// counting from scratch, and `du`, agree.
fn charged(replica: &mut Replica) -> [u64; 2] {
    for _ in 0..2 {
        replica.run_steps_after(61_000);
    }
    ["default", "site"].map(|namespace| {
        let mut counted = replica.fork();
        for bytes_max in [0, 1] {
            counted.run(Command::set_quota(namespace, bytes_max)).unwrap();
        }
        let client = &RegisteredClient::first([0; 32]);
        let all = usage(&replica.view(), &UsageOptions { client, namespace: None }).unwrap();
        let shown = all.namespaces.iter().find(|it| it.namespace == namespace).unwrap();

        let bytes = used(replica, namespace);
        assert_eq!(
            [used(&counted, namespace), shown.used.as_ref().unwrap().charged_bytes()],
            [bytes; 2]
        );
        bytes
    })
}

#[test]
fn a_reader_runs_out_of_its_own_quota_while_the_source_keeps_writing() {
    let (mut replica, reader) = with_reader();
    for round in 1..=11 {
        replica.run_as(&reader, clone_now("c", &format!("site/{round}"))).unwrap();
        replica.put("k", &filling("b"));
        assert_eq!(charged(&mut replica), [100, 100 * round]);
    }
    assert_refused(replica.run_as(&reader, clone_now("c", "site/more")), Code::QuotaExceeded);
    replica.assert_shows("site/1", &format!("k={}", filling("a")));

    // Among so many records, the lent ones are too few for an ordinary pass.
    replica.run(Command::set_quota("default", 1 << 40)).unwrap();
    replica.planner = Planner::default();
    replica.write((0..100).map(|number| put(&number.to_string(), "")).collect()).unwrap();
    let source_bytes = used(&replica, "default");
    for round in 1..=11 {
        let clone = collection(&format!("site/{round}"));
        replica.run_as(&reader, Command::purge_collection(clone)).unwrap();
        assert_eq!(charged(&mut replica), [source_bytes, 100 * (11 - round)]);
    }
    assert_eq!(replica.count_in(&[&LOANS]), 0);
}

#[test]
fn the_source_pays_only_for_what_it_would_keep_anyway() {
    let overwrite = || put_to("c", "k", &filling("b"));
    let tag = || create_tag("c", "v1", Revision::Now);
    let detach = || drop_with("c", Dependants::Detach);
    let cases = [
        (vec![], [100, 0]),
        // The tombstone costs 65 bytes.
        (vec![delete_from("c", "k")], [0, 165]),
        (vec![delete_range("c", "a", "z")], [0, 100]),
        (vec![truncate("c")], [0, 100]),
        (vec![detach()], [0, 100]),
        (vec![tag(), detach()], [0, 100]),
        (vec![tag(), overwrite()], [200, 0]),
        (vec![tag(), overwrite(), drop_tag("c", "v1")], [100, 100]),
        (vec![clone_now("c", "own"), overwrite()], [200, 0]),
        (vec![overwrite(), rename("site/copy", "copy")], [200, 0]),
        (vec![overwrite(), rename("c", "site/c")], [0, 200]),
    ];
    for (commands, expected) in cases {
        let (mut replica, reader) = with_reader();
        replica.run_as(&reader, clone_now("c", "site/copy")).unwrap();
        for command in &commands {
            replica.run(command.clone()).unwrap();
            charged(&mut replica);
        }
        assert_eq!(charged(&mut replica), expected, "{commands:?}");
    }
}

#[test]
fn the_content_of_a_file_is_lent_too() {
    let mut replica = two_namespaces("default", 3 * SIZE);
    replica.run(Command::set_quota("lab", 3 * SIZE)).unwrap();
    let file_bytes = used(&replica, "default");
    replica.run(clone_now("c", "lab/copy")).unwrap();
    upload(&mut replica, "default", &content(1)).unwrap();
    put_file(&mut replica, "c", &content(1)).unwrap();
    replica.run_steps_after(61_000);
    assert_eq!([used(&replica, "default"), used(&replica, "lab")], [file_bytes; 2]);
}

#[test]
fn a_source_that_was_full_before_an_upgrade_is_relieved_by_it() {
    let (mut replica, reader) = with_reader();
    replica.state.counters.feature_level = FIRST_LEVEL;
    for clone in ["site/1", "site/2"] {
        replica.run_as(&reader, clone_now("c", clone)).unwrap();
        replica.put("k", &filling("b"));
    }
    assert_eq!(charged(&mut replica), [300, 0]);

    replica.state.counters.feature_level = NEWEST_LEVEL;
    replica.run(Command::create_namespace(name("changes-the-counters"))).unwrap();
    assert_eq!(charged(&mut replica), [100, 200]);
}

#[test]
fn readers_leave_the_owners_room_for_tags_and_clones() {
    let (mut replica, reader) = with_reader();
    let id = replica.layer_of("c");
    let layer = LAYERS.require(&replica.view(), &id).unwrap();
    let crowded = Layer { retentions: RETENTIONS_PER_LAYER_MAX * 9 / 10 - 1, ..layer };
    replica.put_row(Family::Meta, LAYERS.encode_key(&id), LAYERS.encode_value(&crowded));

    replica.run_as(&reader, clone_now("c", "site/last")).unwrap();
    for source in ["c", "site/last"] {
        assert_refused(replica.run_as(&reader, clone_now(source, "site/more")), Code::LimitReached);
    }
    let owner = replica.create_client("owner", &["default=own"]);
    replica.run_as(&owner, create_tag("c", "v1", Revision::Now)).unwrap();
    replica.run_as(&owner, clone_now("c", "d")).unwrap();
}
