//! What a takeover must not revive or destroy unnoticed.

use std::time::Duration;

use ratoon_core::FEATURES;
use ratoon_model::types::{LostTime, Risk};
use ratoon_recovery::lost_time;

use super::*;

#[test]
fn no_holder_keeps_its_lock() {
    let old = Cluster::of(1);
    let cron = lock_name("c", "cron");
    let fence = old.run(acquire_lock(&cron)).unwrap();
    old.run(write_to("c", cron.guard(fence))).unwrap();

    let new = Disk::of(&old, &[]).take_over(&old);
    assert_refused(new.run(write_to("c", cron.guard(fence))), Code::ConditionFailed);
    assert_refused(new.run(cron.renew_request(fence)), Code::ConditionFailed);
}

#[test]
fn the_survey_names_what_may_have_been_ended_or_saved() {
    let old = Cluster::of(1);
    for command in [
        Command::create_client(name("thief"), [1; 32], Grants::admin()),
        acquire_lock(&lock_name("c", "report")),
        expiring("c", "k", 60_000),
        clone_now("c", "inherits"),
        create_with_history("gone", 60_000),
        Command::drop_collection(collection("gone")),
    ] {
        old.run(command).unwrap();
    }
    let LostTime(found) = lost_time::survey(&*old.view(), FEATURES).unwrap();
    assert_eq!(found[&Risk::Clients], ["admin (admin)", "thief (admin)"]);
    assert_eq!(found[&Risk::Locks], ["default/c report"]);
    assert_eq!(found[&Risk::DroppedCollections], ["default/gone"]);
    assert!(found[&Risk::ExpiringRecords][1].starts_with("default/inherits (up to 1, from "));
    assert!(!found.contains_key(&Risk::Unreadable), "{found:?}");
}

#[test]
#[ignore = "slow: make test-all"]
fn the_last_point_of_the_lost_time_is_not_thinned() {
    let mut old = Cluster::of(1).with_jobs();
    old.schedule(1_000, 24 * 3_600_000);
    let disk = Disk::of(&old, &[]);
    old.edit("lost=1");
    old.until(|| old.restored(Revision::Now).is_ok_and(|shown| shown == "lost=1"));
    old.stop_jobs();
    let end = read::applied(&*old.view()).unwrap();
    let new = disk.take_over(&old).with_jobs();
    new.back_up().unwrap();
    new.machine.pass(600_000);
    new.back_up().unwrap();
    assert_eq!(old.restored(Revision::Index(end)).unwrap(), "lost=1");
}

#[test]
fn a_clone_that_was_due_during_the_outage_can_still_be_saved() {
    let old = Cluster::of(1);
    old.run(clone_now("c", "trial")).unwrap();
    old.run(Command::set_ttl("default/trial", Duration::from_secs(5))).unwrap();
    old.machine.pass(60_000);
    let new = Disk::of(&old, &[]).take_over(&old).with_jobs();
    new.machine.pass(60_000);
    new.run(Command::set_ttl("default/trial", Duration::ZERO)).unwrap();
}
