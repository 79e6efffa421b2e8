//! Locks: one holder at a time, and what ends them.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use bytes::Bytes;
use ratoon_locks::list;
use ratoon_locks::tables::{LOCK_COUNTS, LOCKS, LockCount};
use ratoon_model::kv::Family;
use ratoon_model::limits::LOCKS_OF_CLIENT_MAX;
use ratoon_model::proto::v1;
use ratoon_store::stored;
use ratoon_store::tables::DUE;
use ratoon_testkit::*;

/// How long the cluster keeps the lock of `acquire_lock`.
const RESERVED_MS: u64 = 11_000;

fn cron() -> LockName {
    lock_name("c", "cron")
}

fn guarded(fence: Index) -> Command {
    Command::write([cron().guard(fence), put("k", "v")].into())
}

#[test]
fn only_the_present_holder_can_guard_renew_and_release() {
    let commands = |fence| {
        [guarded(fence), cron().renew_request(fence).into(), cron().release_request(fence).into()]
    };
    let assert_lost = |replica: &mut Replica, fence| {
        for command in commands(fence) {
            assert_refused(replica.run(command), Code::ConditionFailed);
        }
    };
    let mut replica = Replica::with_collection();
    let first = replica.acquire(&cron()).unwrap();
    replica.clock_ms += RESERVED_MS;
    assert_lost(&mut replica, first);
    let second = replica.acquire(&cron()).unwrap();
    assert!(second > first);
    assert_lost(&mut replica, first);
    for command in commands(second) {
        replica.run(command).unwrap();
    }
    assert_lost(&mut replica, second);
    replica.acquire(&cron()).unwrap();
}

#[test]
fn a_lock_lasts_from_its_last_renewal_and_then_leaves_no_row() {
    let mut replica = Replica::with_collection();
    let fence = replica.acquire(&cron()).unwrap();
    replica.clock_ms += RESERVED_MS - 1;
    replica.run(cron().renew_request(fence)).unwrap();
    replica.clock_ms += RESERVED_MS - 1;
    assert_refused(replica.acquire(&cron()), Code::ConditionFailed);
    replica.run_steps_after(60_000);
    assert_eq!(LOCKS.scan().all(&replica.view()).unwrap(), []);
    assert_eq!(DUE.scan().all(&replica.view()).unwrap(), []);
}

#[test]
fn a_lock_is_not_data() {
    let mut replica = Replica::with_collection();
    let fence = replica.acquire(&cron()).unwrap();
    replica.run(clone_now("c", "branch")).unwrap();
    let in_branch = lock_name("branch", "cron");
    let branch_fence = replica.acquire(&in_branch).unwrap();
    replica.run(in_branch.release_request(branch_fence)).unwrap();
    replica.run(Command::merge_clone(collection("branch"), OnConflict::default(), 0)).unwrap();
    // Exports, diffs, watches and mirrors take their records from these rows.
    assert_eq!(replica.count(Family::Records) + replica.count(Family::Changes), 0);
    replica.run(guarded(fence)).unwrap();
}

#[test]
fn only_a_drop_of_its_collection_frees_a_lock() {
    let mut replica = Replica::with_collection();
    let before = Revision::Index(replica.state.applied());
    let fence = replica.acquire(&cron()).unwrap();
    let create = || Command::create_collection(collection("c"));
    for commands in [
        vec![Command::restore(&collection("c"), before.clone(), 0)],
        vec![delete_from("c", "cron"), delete_range("c", "", "")],
        vec![truncate("c")],
        vec![rename("c", "old"), create()],
        // This drops the new collection, and brings back the old one.
        vec![Command::restore(&collection("c"), before.clone(), 0)],
    ] {
        for command in commands {
            replica.run(command).unwrap();
        }
        assert_refused(replica.acquire(&cron()), Code::ConditionFailed);
        replica.run(guarded(fence)).unwrap();
    }

    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.run(create()).unwrap();
    assert_refused(replica.run(guarded(fence)), Code::ConditionFailed);
    assert!(replica.acquire(&cron()).unwrap() > fence);
}

#[test]
fn a_new_namespace_inherits_no_lock_from_an_earlier_one() {
    let mut replica = Replica::new();
    let nightly = lock_name("shop/jobs", "nightly");
    for _ in 0..2 {
        replica.run(Command::create_namespace(name("shop"))).unwrap();
        replica.run(Command::create_collection(collection("shop/jobs"))).unwrap();
        replica.acquire(&nightly).unwrap();

        // The lock stays under a name that no collection has.
        replica.run(rename("shop/jobs", "shop/old")).unwrap();
        replica.run(Command::drop_collection(collection("shop/old"))).unwrap();
        replica.run(Command::drop_namespace(name("shop"))).unwrap();
    }
}

#[test]
fn the_list_names_the_holders_page_by_page() {
    let mut replica = Replica::with_collection();
    let worker = replica.create_client("worker", &["default=write"]);
    for number in 0..501 {
        replica.run_as(&worker, acquire_lock(&lock_name("c", &format!("{number:03}")))).unwrap();
    }

    let now = replica.state.time();
    let list = |cursor, now| {
        list::list_locks(&replica.view(), &(&name("default")).into(), &cursor, now).unwrap()
    };
    let last = list(list(Bytes::new(), now).cursor, now);
    let [lock] = &last.locks[..] else { panic!("{last:?}") };
    assert_eq!((&lock.key[..], &*lock.client), (&b"500"[..], "worker"));
    assert_eq!(lock.expires_unix_ms - lock.acquired_unix_ms, RESERVED_MS);
    assert_eq!(list(Bytes::new(), now.after(Duration::from_millis(RESERVED_MS))).locks, []);
}

#[test]
fn only_an_owner_ends_the_lock_of_another_client() {
    let mut replica = Replica::with_collection();
    let [holder, rival] =
        ["holder", "rival"].map(|it| replica.create_client(it, &["default=write"]));
    let owner = replica.create_client("owner", &["default=own"]);
    let v1::AcquireLockResponse { fence, .. } =
        decoded(replica.run_as(&holder, acquire_lock(&cron())));
    for request in [cron().release_request(fence), cron().break_request()] {
        assert_refused(replica.run_as(&rival, request), Code::PermissionDenied);
    }

    replica.run_as(&owner, cron().break_request()).unwrap();
    assert_refused(replica.run_as(&holder, cron().renew_request(fence)), Code::ConditionFailed);
    replica.run_as(&rival, acquire_lock(&cron())).unwrap();
}

#[test]
fn the_limit_of_a_client_counts_only_the_locks_that_it_still_has() {
    let mut replica = Replica::with_collection();
    let worker = replica.create_client("worker", &["default=write"]);
    let count = stored::encode(&LockCount(LOCKS_OF_CLIENT_MAX - 1));
    replica.put_row(Family::Meta, LOCK_COUNTS.encode_key(&name("worker")), count);
    replica.run_as(&worker, acquire_lock(&cron())).unwrap();

    let another = || acquire_lock(&lock_name("c", "another"));
    assert_refused(replica.run_as(&worker, another()), Code::LimitReached);
    replica.run_steps_after(RESERVED_MS);
    replica.run_as(&worker, another()).unwrap();
}

#[test]
fn a_lock_and_a_record_may_have_the_same_key() {
    let mut replica = Replica::with_collection();
    replica.put("cron", "before");
    let fence = replica.acquire(&cron()).unwrap();
    replica.put("cron", "after");
    replica.run(guarded(fence)).unwrap();
}

#[test]
fn a_quota_limits_the_locks_of_a_namespace_but_not_their_renewals() {
    let mut replica = Replica::with_collection();
    let fence = replica.acquire(&cron()).unwrap();
    replica.run(Command::set_quota("default", 1)).unwrap();
    let charge = |replica: &Replica| {
        ratoon_quotas::quota_of(&replica.view(), &name("default")).unwrap().unwrap().metadata_bytes
    };
    let with_one_lock = charge(&replica);
    let mut names = (0..1_000).map(|number| lock_name("c", &format!("{number:4000}")));
    let refusal = names.find_map(|name| replica.acquire(&name).err());
    assert_eq!(refusal.unwrap().code, Code::QuotaExceeded);
    replica.run(cron().renew_request(fence)).unwrap();
    replica.run_steps_after(60_000);
    replica.acquire(&cron()).unwrap();
    assert_eq!(charge(&replica), with_one_lock);
}
