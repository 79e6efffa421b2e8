//! Expiries in a mirror, whose time is that of its source, and so can go back.

use ratoon_core::FEATURES;
use ratoon_mirrors::state::messages::WantedRange;
use ratoon_mirrors::state::messages::wanted_range::Kind;
use ratoon_model::types::ClusterTime;
use ratoon_store::catalog;

use super::*;

const TTL_MS: u64 = 1_000_000;

/// Gives `m` the next page of a source whose clock is ahead.
fn follow_ahead(replica: &mut Replica, ahead_ms: u64) {
    let request = replica.replication("m").1.unwrap();
    let mut page = source::read_pages(&replica.view(), FEATURES, &request, ClusterTime::ZERO)
        .unwrap()
        .remove(0);
    page.time.as_mut().unwrap().ms += ahead_ms.cast_signed();
    replica.receive("m", &page.encode_to_vec()).unwrap();
}

#[test]
fn a_mirror_reports_an_expiry_with_the_next_page() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.run(expiring("c", "x", 1_000)).unwrap();
    replica.follow("m").unwrap();
    let mut watch = Watch::now(&replica, "default/m");
    replica.clock_ms += 2_000;
    replica.edit("c", "a=2");
    assert!(!replica.shown("m").contains("x="));
    assert_eq!(watch.poll(&replica).unwrap(), "");
    replica.follow("m").unwrap();
    assert_eq!(watch.poll(&replica).unwrap(), "x expired, a=2");
}

/// In `m`, ten records have expired by the source's clock, which is 20 s ahead. `later` has not.
fn with_source_ahead() -> (Replica, Watch) {
    let mut replica = Replica::new();
    replica.run(create_with_history("c", 3_600_000)).unwrap();
    let remote = v1::Remote { name: "r".into(), endpoints: "r:1".into(), ..Default::default() };
    replica.run(Command::set_remote(remote, false)).unwrap();
    for number in 0..10 {
        replica.run(expiring("c", &format!("e{number}"), 10_000)).unwrap();
    }
    replica.run(expiring("c", "later", 10_000)).unwrap();
    replica.run(start("m", "c", 0)).unwrap();
    replica.follow("m").unwrap();
    replica.run(expiring("c", "later", 60_000)).unwrap();
    replica.follow("m").unwrap();
    let watch = Watch::now(&replica, "default/m");
    follow_ahead(&mut replica, 20_000);
    (replica, watch)
}

#[test]
fn a_record_that_has_expired_in_a_mirror_stays_expired_after_a_promotion() {
    for (action, has_staged_rows) in [
        (ReplicationAction::ForcePromote, false),
        (ReplicationAction::ForcePromote, true),
        (ReplicationAction::Drop, false),
    ] {
        let (mut replica, mut watch) = with_source_ahead();
        replica.planner = Planner::new(SMALL);
        if has_staged_rows {
            replica.edit("c", "e1=staged");
            let request = replica.replication("m").1.unwrap();
            let page = source::read_pages(&replica.view(), FEATURES, &request, ClusterTime::ZERO)
                .unwrap()
                .remove(0);
            replica.receive("m", &Page { caught_up: false, ..page }.encode_to_vec()).unwrap();
        }
        replica.run(Command::set_quota("default", 1)).unwrap();
        replica.run(change("m", action)).unwrap();
        loop {
            replica.assert_shows("m", "later={\"v\":1}");
            if replica.one_step().is_none() {
                break;
            }
        }
        replica.run_steps_after(30_000);
        let events = watch.poll(&replica).unwrap();
        assert_eq!(events.matches("expired").count(), 10, "{events}");
        replica.edit("m", "later-");
    }
}

#[test]
fn a_watch_reports_the_records_that_return_when_the_time_of_a_mirror_goes_back() {
    for is_latest in [false, true] {
        let (mut replica, watch) = with_source_ahead();
        let mut watch = Watch { is_latest, ..watch };
        let count = |events: &str| (events.matches("expired").count(), events.matches('=').count());
        assert_eq!(count(&watch.poll(&replica).unwrap()), (10, 0));
        // The source's clock is right again.
        replica.edit("c", "e1- e2=new");
        replica.follow("m").unwrap();
        assert_eq!(replica.shown("m"), replica.shown("c"));
        let events = watch.poll(&replica).unwrap();
        assert_eq!(count(&events), (0, 9), "{events}");
        replica.run_steps_after(30_000);
        replica.edit("c", "later-");
        replica.follow("m").unwrap();
        assert_eq!(count(&watch.poll(&replica).unwrap()), (8, 0));
    }
}

#[test]
fn a_slot_keeps_the_expiries_of_a_mirror_beyond_its_promotion() {
    let (mut replica, mut watch) = with_source_ahead();
    replica.run(create_with_history("long", 100 * 3_600_000)).unwrap();
    let slot = SetSlot::new(watch.scope.clone(), name("s"), watch.cursor.index - 1);
    replica.run(Command::set_slot(slot)).unwrap();
    replica.run(change("m", ReplicationAction::ForcePromote)).unwrap();
    replica.run_steps();
    replica.edit("m", "later-");
    replica.clock_ms += 2 * 3_600_000;
    replica.run(Command::OPEN_SESSION).unwrap();
    replica.collect(replica.layer_of("m"));
    let events = watch.poll(&replica).unwrap();
    assert_eq!(events.matches("expired").count(), 10, "{events}");
}

/// `m` has a history of a minute. Its record `k` has expired by the source's clock, which is
/// `2 * TTL_MS` ahead.
fn with_source_ahead_of_history() -> Replica {
    let mut replica = Replica::with_history(60_000);
    // This keeps the commit times, which a watch needs.
    replica.run(create_with_history("long", 100 * TTL_MS)).unwrap();
    let remote = v1::Remote { name: "r".into(), endpoints: "r:1".into(), ..Default::default() };
    replica.run(Command::set_remote(remote, false)).unwrap();
    replica.run(expiring("c", "k", TTL_MS)).unwrap();
    replica.run(start("m", "c", 0)).unwrap();
    replica.follow("m").unwrap();
    follow_ahead(&mut replica, 2 * TTL_MS);
    replica.assert_shows("m", "");
    replica
}

fn collect_after(replica: &mut Replica, ms: u64) {
    replica.clock_ms += ms;
    replica.run(Command::OPEN_SESSION).unwrap();
    replica.collect(replica.layer_of("m"));
}

#[test]
fn garbage_collection_keeps_a_record_that_has_returned_in_a_mirror() {
    let mut replica = with_source_ahead_of_history();
    let mut watch = Watch::now(&replica, "default/m");
    replica.clock_ms += 50_000;
    replica.follow("m").unwrap();
    assert!(watch.poll(&replica).unwrap().starts_with("k="));
    // The GC horizon is first between the two watermarks, and then after both.
    for ms in [20_000, 60_000] {
        collect_after(&mut replica, ms);
        assert_eq!(replica.shown("m"), replica.shown("c"));
    }
    replica.clock_ms += TTL_MS;
    replica.run(Command::OPEN_SESSION).unwrap();
    replica.follow("m").unwrap();
    assert_eq!(watch.poll(&replica).unwrap(), "k expired");
    collect_after(&mut replica, 120_000);
    let layer = catalog::layer(&replica.view(), replica.layer_of("m")).unwrap();
    assert_eq!(layer.stored.versions, 0);
}

/// A restored source reports a gap, and the mirror publishes nothing until it has compared all keys.
#[test]
fn garbage_collection_during_a_comparison_loses_no_record_that_is_about_to_return() {
    let mut failed = Vec::new();
    for kind in [Kind::Compare, Kind::Copy] {
        for collects_after_pages in 0..3 {
            let mut replica = with_source_ahead_of_history();
            for pages in 0..3 {
                if pages == collects_after_pages {
                    collect_after(&mut replica, 120_000);
                }
                let request = replica.replication("m").1.unwrap();
                let mut page =
                    source::read_pages(&replica.view(), FEATURES, &request, ClusterTime::ZERO)
                        .unwrap()
                        .remove(0);
                if pages == 0 {
                    let collection_id = catalog::scope_id(&replica.view(), &scope("c")).unwrap();
                    let all =
                        WantedRange { kind: kind.into(), collection_id, ..Default::default() };
                    page.invalidated.push(all);
                }
                page.caught_up = pages == 2;
                replica.receive("m", &page.encode_to_vec()).unwrap();
            }
            if replica.shown("m") != replica.shown("c") {
                failed.push((kind, collects_after_pages));
            }
            collect_after(&mut replica, TTL_MS);
            replica.follow("m").unwrap();
            collect_after(&mut replica, 120_000);
            let layer = catalog::layer(&replica.view(), replica.layer_of("m")).unwrap();
            assert_eq!(layer.stored.versions, 0);
        }
    }
    assert_eq!(failed, []);
}

#[test]
fn a_return_beyond_the_history_is_a_gap() {
    let mut replica = with_source_ahead_of_history();
    let mut watch = Watch::now(&replica, "default/m");
    replica.follow("m").unwrap();
    let slot = SetSlot::new(watch.scope.clone(), name("s"), watch.cursor.index - 1);
    replica.run(Command::set_slot(slot)).unwrap();
    replica.edit("c", "k=new");
    replica.follow("m").unwrap();
    collect_after(&mut replica, 120_000);
    replica.run_steps();
    assert_refused(watch.poll(&replica), Code::BelowGcHorizon);
}

#[test]
fn a_watch_of_the_latest_changes_reports_a_return_in_a_mirror_beyond_the_history() {
    let mut replica = with_source_ahead_of_history();
    let mut watch = Watch { is_latest: true, ..Watch::now(&replica, "default/m") };
    replica.follow("m").unwrap();
    collect_after(&mut replica, 120_000);
    replica.run_steps();
    assert_eq!(watch.poll(&replica).unwrap(), r#"k={"v":1}"#);
}

#[test]
fn a_watch_of_the_latest_changes_reports_an_expiry_once_across_a_promotion() {
    let mut replica = with_source_ahead_of_history();
    let before_expiry = Watch::now(&replica, "default/m").cursor.index - 2;
    let slot = SetSlot::new("default/m".parse().unwrap(), name("s"), before_expiry);
    replica.run(Command::set_slot(slot)).unwrap();
    collect_after(&mut replica, 120_000);
    replica.run(change("m", ReplicationAction::ForcePromote)).unwrap();
    replica.run_steps();
    let mut watch = Watch { is_latest: true, ..Watch::now(&replica, "default/m") };
    collect_after(&mut replica, TTL_MS);
    assert_eq!(watch.poll(&replica).unwrap(), "");
}

/// A promotion sets the time of a mirror back, so a deadline passes a second time.
#[test]
fn a_collected_version_does_not_expire_again_after_a_promotion() {
    for is_collected_as_mirror in [true, false] {
        let mut replica = Replica::with_history(60_000);
        // These keep the commit times and the watermarks, which the watch needs.
        replica.run(create_with_history("long", 100 * TTL_MS)).unwrap();
        let slot = SetSlot::new("default".parse().unwrap(), name("s"), 0);
        replica.run(Command::set_slot(slot)).unwrap();
        let remote = v1::Remote { name: "r".into(), endpoints: "r:1".into(), ..Default::default() };
        replica.run(Command::set_remote(remote, false)).unwrap();
        replica.run(expiring("c", "a", TTL_MS)).unwrap();
        replica.run(start("m", "c", 0)).unwrap();
        replica.follow("m").unwrap();
        replica.edit("c", "a=1");
        follow_ahead(&mut replica, 2 * TTL_MS);
        if is_collected_as_mirror {
            collect_after(&mut replica, 120_000);
        }
        replica.run(change("m", ReplicationAction::ForcePromote)).unwrap();
        replica.run_steps();
        let mut watch = Watch::now(&replica, "default/m");
        replica.clock_ms += TTL_MS;
        replica.run(Command::OPEN_SESSION).unwrap();
        collect_after(&mut replica, 120_000);
        replica.assert_shows("m", "a=1");
        assert_eq!(watch.poll(&replica).unwrap(), "", "as a mirror: {is_collected_as_mirror}");
    }
}

#[test]
fn a_mirror_is_not_cloned_while_that_would_revive_its_expired_records() {
    let (mut replica, _) = with_source_ahead();
    assert_refused(replica.run(clone_now("m", "clone")), Code::CollectionBusy);
    replica.clock_ms += 11_000;
    replica.run(clone_now("m", "clone")).unwrap();
    replica.assert_shows("clone", "later={\"v\":1}");
}
