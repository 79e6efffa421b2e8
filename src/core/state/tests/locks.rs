//! Locks: one holder at a time, whatever happens to their collection.

use crate::kv::Family;
use crate::state::testing::*;
use crate::state::{read, rows};

/// How long the cluster keeps the lock of `acquire_lock`.
const RESERVED_MS: u64 = 11_000;

fn cron() -> LockName {
    lock_name("c", "cron")
}

fn acquire(replica: &mut Replica, name: &LockName) -> Result<Index, Failure> {
    replica.run(acquire_lock(name))?;
    Ok(replica.state.applied())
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
    let first = acquire(&mut replica, &cron()).unwrap();
    replica.clock_ms += RESERVED_MS;
    assert_lost(&mut replica, first);
    let second = acquire(&mut replica, &cron()).unwrap();
    assert!(second > first);
    assert_lost(&mut replica, first);
    for command in commands(second) {
        replica.run(command).unwrap();
    }
    assert_lost(&mut replica, second);
    acquire(&mut replica, &cron()).unwrap();
}

#[test]
fn a_lock_lasts_from_its_last_renewal_and_then_leaves_no_row() {
    let mut replica = Replica::with_collection();
    let fence = acquire(&mut replica, &cron()).unwrap();
    replica.clock_ms += RESERVED_MS - 1;
    replica.run(cron().renew_request(fence)).unwrap();
    replica.clock_ms += RESERVED_MS - 1;
    assert_refused(acquire(&mut replica, &cron()), Code::ConditionFailed);
    replica.run_steps_after(60_000);
    assert_eq!(rows::locks().all(&replica.view()).unwrap(), []);
    assert_eq!(rows::deadlines().all(&replica.view()).unwrap(), []);
}

#[test]
fn a_lock_is_not_data() {
    let mut replica = Replica::with_collection();
    let fence = acquire(&mut replica, &cron()).unwrap();
    replica.run(clone_now("c", "branch")).unwrap();
    let in_branch = lock_name("branch", "cron");
    let branch_fence = acquire(&mut replica, &in_branch).unwrap();
    replica.run(in_branch.release_request(branch_fence)).unwrap();
    replica.run(Command::merge_clone(collection("branch"), OnConflict::default(), 0)).unwrap();
    // Exports, diffs, watches and mirrors take their records from these rows.
    assert_eq!(replica.count(Family::Records) + replica.count(Family::Changes), 0);
    replica.run(guarded(fence)).unwrap();
}

#[test]
fn no_command_on_its_collection_frees_a_lock() {
    let mut replica = Replica::with_collection();
    let before = Revision::Index(replica.state.applied());
    let fence = acquire(&mut replica, &cron()).unwrap();
    let create = || Command::create_collection(collection("c"));
    for commands in [
        vec![Command::reset(collection("c"), before, 0)],
        vec![delete_from("c", "cron"), delete_range("c", "", "")],
        vec![truncate("c")],
        vec![rename("c", "old"), create()],
        vec![Command::purge_collection(collection("c")), create()],
    ] {
        for command in commands {
            replica.run(command).unwrap();
        }
        assert_refused(acquire(&mut replica, &cron()), Code::ConditionFailed);
        replica.run(guarded(fence)).unwrap();
    }
}

#[test]
fn a_lock_and_a_record_may_have_the_same_key() {
    let mut replica = Replica::with_collection();
    replica.put("cron", "before");
    let fence = acquire(&mut replica, &cron()).unwrap();
    replica.put("cron", "after");
    replica.run(guarded(fence)).unwrap();
}

#[test]
fn a_quota_limits_the_locks_of_a_namespace_but_not_their_renewals() {
    let mut replica = Replica::with_collection();
    let fence = acquire(&mut replica, &cron()).unwrap();
    replica.run(Command::set_quota("default", 1)).unwrap();
    let charge = |replica: &Replica| {
        read::quota_of(&replica.view(), &name("default")).unwrap().unwrap().metadata_bytes
    };
    let with_one_lock = charge(&replica);
    let mut names = (0..1_000).map(|number| lock_name("c", &format!("{number:4000}")));
    let refusal = names.find_map(|name| acquire(&mut replica, &name).err());
    assert_eq!(refusal.unwrap().code, Code::QuotaExceeded);
    replica.run(cron().renew_request(fence)).unwrap();
    replica.run_steps_after(60_000);
    acquire(&mut replica, &cron()).unwrap();
    assert_eq!(charge(&replica), with_one_lock);
}
