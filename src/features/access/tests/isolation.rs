//! A client with only `read` or `write` stops nobody else, and leaves nothing behind.

use std::time::Duration;

use ratoon_access::tables::ACCESS_TOKENS;
use ratoon_branches::merge::messages::merge::Phase;
use ratoon_branches::tables::MERGES;
use ratoon_core::FEATURES;
use ratoon_locks::tables::LOCKS;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::CreateAccessToken;
use ratoon_model::proto::v1;
use ratoon_model::types::ClusterTime;
use ratoon_store::deleted_ranges::RangeLimits;
use ratoon_store::key::Expiring;
use ratoon_store::tables::{DEADLINES, DUE, SESSIONS};
use ratoon_store::{Planner, Step, read};
use ratoon_testkit::*;
use ratoon_watches::tables::SLOTS;

const DAY_MS: u64 = 24 * 3_600_000;
/// More than any limit of a client, except those of sessions and locks.
const ROUNDS: usize = 520;
const VALUE_BYTES: usize = 400_000;

/// A way for a client to keep something alive.
struct Means {
    what: &'static str,
    grant: &'static str,
    /// The command of a client in a round.
    command: fn(&RegisteredClient, usize) -> Command,
    /// How many exist, of all clients.
    count: fn(&dyn View) -> usize,
}

const MEANS: &[Means] = &[
    Means {
        what: "temporary tags",
        grant: "default=read",
        command: |client, round| {
            expiring_tag("c", &format!("tmp-{}-{round}", client.name), Revision::Now, DAY_MS)
        },
        count: |view| DEADLINES.with_prefix(&[Expiring::TAG]).rows(view).count(),
    },
    Means {
        what: "named watches",
        grant: "default=read",
        command: |client, round| {
            let watch = name(&format!("{}-{round}", client.name));
            Command::set_slot(SetSlot::new((&collection("c")).into(), watch, 0))
        },
        count: |view| SLOTS.scan().rows(view).count(),
    },
    Means {
        what: "sessions",
        grant: "default=read",
        command: |_, _| Command::OPEN_SESSION,
        count: |view| SESSIONS.scan().rows(view).count(),
    },
    Means {
        what: "access tokens",
        grant: "default=read",
        command: |client, round| {
            let secret_hash = format!("{round:<32}").into();
            let client = client.name.to_string();
            CreateAccessToken { client, secret_hash, ttl_ms: DAY_MS, grants: Vec::new() }.into()
        },
        count: |view| ACCESS_TOKENS.scan().rows(view).count(),
    },
    Means {
        what: "locks",
        grant: "default=write",
        command: |client, round| {
            let lock = lock_name("c", &format!("{}-{round}", client.name));
            lock.acquire_request(LockTtl::new(Duration::from_millis(DAY_MS)).unwrap()).into()
        },
        count: |view| LOCKS.scan().rows(view).count(),
    },
    Means {
        what: "loads",
        grant: "default=write",
        command: |client, _| {
            let collection = Some((&collection(client.name.as_str())).into());
            v1::BeginLoadRequest { collection, idle_ms: 600_000, ..Default::default() }.into()
        },
        count: |view| {
            let merges = MERGES.scan().rows(view);
            let merges = merges.map(|row| row.unwrap().1);
            merges.filter(|merge| merge.phase() == Phase::Receiving).count()
        },
    },
];

/// The collection `c` has no history, and its quota has room for five values.
fn with_quota() -> Replica {
    let mut replica = Replica::with_history(0);
    let quota = Command::set_quota("default", 2 << 20);
    replica.run(quota).unwrap();
    replica
}

/// Replaces a large value, and lets the leader collect garbage.
fn update(replica: &mut Replica) -> Result<EncodedResponse, Failure> {
    let reply = replica.run(put_to("c", "prices", &"x".repeat(VALUE_BYTES)));
    replica.run_steps_after(6_000);
    replica.run_steps_after(6_000);
    reply
}

#[test]
fn whatever_a_client_keeps_alive_stops_nobody_and_ends_with_it() {
    for Means { what, grant, command, count } in MEANS {
        let mut replica = with_quota();
        let [hostile, honest] = ["hostile", "honest"].map(|client| {
            replica.run(Command::create_collection(collection(client))).unwrap();
            replica.create_client(client, &[grant])
        });

        // First it keeps each version of a large value, and then as much as it may.
        for round in 0..ROUNDS {
            if round < 8 {
                update(&mut replica).unwrap_or_else(|failure| panic!("{what}: {failure}"));
            }
            let _refused_at_its_limit = replica.run_as(&hostile, command(&hostile, round));
        }
        replica.run_as(&honest, command(&honest, 0)).expect(what);
        replica.run(create_tag("c", "release", Revision::Now)).expect(what);
        replica.write_batch();
        assert!(count(&replica.view()) > 1, "{what}");

        let disable = Command::update_client(name("hostile"), None, None, Some(true));
        for end in [disable, Command::drop_client(name("hostile"))] {
            let mut replica = replica.fork();
            replica.run(end).unwrap();
            replica.write_batch();
            assert_eq!(count(&replica.view()), 1, "{what}");
        }
    }
}

#[test]
fn only_an_owner_keeps_a_revision_for_good() {
    let mut replica = Replica::with_collection();
    let writer = replica.create_client("writer", &["default=write"]);
    for command in [
        clone_now("c", "d"),
        create_tag("c", "release", Revision::Now),
        expiring_tag("c", "release", Revision::Now, 1_000),
    ] {
        assert_refused(replica.run_as(&writer, command), Code::PermissionDenied);
    }
}

#[test]
fn only_its_creator_or_an_owner_changes_a_temporary_tag() {
    let mut replica = Replica::with_collection();
    let reader = replica.create_client("reader", &["default=read"]);
    let writer = replica.create_client("writer", &["default=write"]);
    let owner = replica.create_client("owner", &["default=own"]);
    replica.run_as(&reader, expiring_tag("c", "tmp-a", Revision::Now, DAY_MS)).unwrap();

    for command in
        [expiring_tag("c", "tmp-a", Revision::Tag(name("tmp-a")), 1), drop_tag("c", "tmp-a")]
    {
        assert_refused(replica.run_as(&writer, command.clone()), Code::PermissionDenied);
        replica.fork().run_as(&reader, command.clone()).unwrap();
        replica.fork().run_as(&owner, command).unwrap();
    }
}

#[test]
fn a_temporary_tag_stays_while_the_quota_and_the_disks_have_room() {
    let mut replica = Replica::with_history(0);
    let quota = Command::set_quota("default", 1 << 30);
    replica.run(quota).unwrap();
    replica.put("prices", "old");
    replica.run(expiring_tag("c", "tmp-a", Revision::Now, DAY_MS)).unwrap();

    update(&mut replica).unwrap();
    assert_eq!(replica.value_at("prices", Revision::Tag(name("tmp-a"))), Ok(Some("old".into())));

    let mut planner = Planner::default();
    planner.note_full_disk();
    let step = planner.next(&replica.view(), FEATURES, ClusterTime::ZERO).unwrap();
    let Some(Step::Collect(expire)) = step else { panic!("{step:?}") };
    replica.run(expire).unwrap();
    assert_eq!(replica.value_at("prices", Revision::Tag(name("tmp-a"))), Err(Code::TagNotFound));
}

#[test]
fn a_temporary_tag_yields_before_the_limit_of_range_deletions() {
    let mut replica = Replica::at_level(4);
    replica.run(create_with_history("c", 0)).unwrap();
    replica.run(expiring_tag("c", "tmp-a", Revision::Now, DAY_MS)).unwrap();
    for _ in 0..RangeLimits::UNINDEXED.count / 2 {
        replica.run(delete_range("c", "a", "b")).unwrap();
    }

    replica.run_steps_after(60_000);
    assert_eq!(read::list_tags(&replica.view(), &collection("c")).unwrap(), []);
}

#[test]
fn a_temporary_tag_neither_protects_its_collection_nor_outlives_it() {
    let mut replica = Replica::with_collection();
    replica.run(expiring_tag("c", "tmp-a", Revision::Now, DAY_MS)).unwrap();
    assert!(!read::has_tags(&replica.view(), &collection("c")).unwrap());

    replica.run(Command::purge_collection(collection("c"))).unwrap();
    replica.run_steps_after(60_000);
    assert_eq!(DUE.scan().all(&replica.view()).unwrap(), []);
}
