//! Locks across a promotion.

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_testkit::*;

use super::change;

/// `c` with the mirror `m`, and the fence of a lock that is held in `c`.
fn with_holder() -> (Replica, u64) {
    let mut replica = Replica::mirrored(&["m"]);
    let fence = replica.acquire(&lock_name("c", "cron")).unwrap();
    replica.follow("m").unwrap();
    (replica, fence)
}

#[test]
fn a_promoted_mirror_grants_no_lock_until_the_holders_at_its_source_have_given_up() {
    let planned = [change("m", ReplicationAction::Promote)];
    let after_fence =
        [change("c", ReplicationAction::Fence), change("m", ReplicationAction::ForcePromote)];
    for commands in [&planned[..], &after_fence] {
        let (mut replica, fence) = with_holder();
        for command in commands {
            replica.run(command.clone()).unwrap();
            replica.follow("m").unwrap();
        }
        replica.edit("m", "a=2");
        assert_refused(replica.run(lock_name("c", "cron").renew_request(fence)), Code::ReadOnly);

        let cron = lock_name("m", "cron");
        replica.clock_ms +=
            milliseconds(LockTtl::new(Duration::from_secs(1)).unwrap().reserved_for()) - 1;
        assert_refused(replica.acquire(&cron), Code::ConditionFailed);
        replica.clock_ms += 1;
        assert!(replica.acquire(&cron).unwrap() > fence);
    }
}

#[test]
fn an_owner_can_end_the_wait_for_former_holders() {
    let (mut replica, _) = with_holder();
    replica.run(change("m", ReplicationAction::Promote)).unwrap();
    replica.follow("m").unwrap();

    replica.run(LockName::all_of(collection("m")).break_request()).unwrap();
    replica.acquire(&lock_name("m", "cron")).unwrap();
}

#[test]
fn a_forced_promotion_skips_the_fences_that_its_source_may_have_issued_unnoticed() {
    let (mut replica, fence) = with_holder();
    replica.run(change("m", ReplicationAction::ForcePromote)).unwrap();
    assert!(replica.acquire(&lock_name("m", "cron")).unwrap() > fence + 4_000_000_000);
}
