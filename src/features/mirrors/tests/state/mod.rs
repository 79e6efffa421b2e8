//! Replication: three parties, costs, read levels and hostile input, which the simulation of pairs
//! does not check. Source and mirrors are collections of one replica.

mod expiries;
mod hiding;
mod locks;

use bytes::Bytes;
use prost::Message;
use ratoon_core::FEATURES;
use ratoon_fuzz::{Target, Verdict};
use ratoon_mirrors::state::messages::{Page, PageRequest};
use ratoon_mirrors::state::source;
use ratoon_model::kv::Family;
use ratoon_model::proto::decode_bounded;
use ratoon_model::proto::internal::v1::{ReceivePage, ReplicationProgress};
use ratoon_model::proto::v1::{self, ReplicationState};
use ratoon_model::types::ClusterTime;
use ratoon_store::{Planner, RequestError, read};
use ratoon_testkit::charges::{filling, used};
use ratoon_testkit::feeds::Watch;
use ratoon_testkit::replications::{fetch, scope, start};
use ratoon_testkit::*;

fn change(name: &str, action: ReplicationAction) -> Command {
    Command::change_replication(&scope(name), action)
}

#[test]
fn a_mirror_replaces_content_that_fills_its_quota_but_does_not_outgrow_it() {
    let mut replica = Replica::mirrored(&[]);
    replica.run(Command::create_namespace(name("site"))).unwrap();
    replica.run(Command::set_quota("site", 270)).unwrap();
    replica.run(start("site/m", "c", 0)).unwrap();
    for (writes, letter) in [("a=? b=?", "1"), ("a=? b=?", "2"), ("a- b- x=? y=?", "3")] {
        replica.edit("c", &writes.replace('?', &filling(letter)));
        replica.follow("site/m").unwrap();
        assert_eq!(replica.shown("site/m"), replica.shown("c"));
        replica.run_steps_after(60_000);
        assert_eq!(used(&replica, "site"), 200);
    }
    replica.put("z", &filling("4"));
    assert_refused(replica.follow("site/m"), Code::QuotaExceeded);
    replica.edit("c", "x-");
    replica.follow("site/m").unwrap();
    replica.assert_shows("site/m", &format!("y={} z={}", filling("3"), filling("4")));
}

#[test]
#[ignore = "slow: make test-all"]
fn a_day_of_writes_to_one_key_costs_one_row_and_a_lost_slot_one_range() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.write((0..2_000).map(|number| put(&format!("k{number}"), "v")).collect()).unwrap();
    replica.follow("m").unwrap();
    replica.edit("c", "a=2 a=3 a=4 b-");
    replica.run_steps_after(86_400_000);
    assert_eq!(replica.follow("m"), Ok(2));
    let slot = name(&replica.replication("m").0.watch);
    replica.run(Command::drop_slot(name("default"), slot)).unwrap();
    replica.edit("c", "a-");
    replica.run_steps_after(86_400_000);
    assert!((1..=12).contains(&replica.follow("m").unwrap()));
    assert_eq!(replica.shown("m"), replica.shown("c"));
}

#[test]
fn progress_shows_what_a_replication_waits_for_until_its_next_page_and_keeps_its_step() {
    let mut replica = Replica::mirrored(&["m"]);
    let before = replica.replication("m").0.copied_bytes();
    let step = replica.replication("m").1.unwrap().step;
    let awaited = v1::Awaited { arrived_bytes: 17, ..v1::Awaited::files(20) };
    let progress = ReplicationProgress {
        scope: scope("m").to_string(),
        step,
        awaited: Some(awaited),
        new_bytes: 5,
    };
    replica.run(progress).unwrap();
    let (replication, request) = replica.replication("m");
    assert_eq!(replication.copied_bytes(), (before.0 + 17, before.1 + 20));
    assert_eq!((replication.received.unwrap().wire_bytes, request.unwrap().step), (5, step));
    let awaited = Some(v1::Awaited { waiting_file_bytes: 20, ..v1::Awaited::pages(9, 0) });
    assert_eq!(
        v1::Replication { awaited, ..replication }.copied_bytes(),
        (before.0 + 20, before.1 + 20)
    );
    replica.follow("m").unwrap();
    assert_eq!(replica.replication("m").0.awaited, None);
}

#[test]
fn a_verification_repairs_and_counts_a_corrupt_record() {
    let mut replica = Replica::mirrored(&["m"]);
    let (key, value) = replica.rows(Family::Records).pop_last().unwrap();
    replica.put_row(Family::Records, key, [&value[..value.len() - 1], b"X"].concat());
    replica.assert_shows("m", "a=1 b=X");
    replica.run(change("m", ReplicationAction::Verify)).unwrap();
    replica.follow("m").unwrap();
    replica.assert_shows("m", "a=1 b=1");
    assert_eq!(replica.replication("m").0.received.unwrap().repaired_ranges, 1);
}

#[test]
fn a_source_whose_clock_is_behind_the_watermark_is_verified_at_the_watermark() {
    for is_corrupt in [false, true] {
        let mut replica = Replica::mirrored(&["m"]);
        replica.run(expiring("c", "e", 1_000)).unwrap();
        replica.follow("m").unwrap();
        if is_corrupt {
            let mut rows = replica.rows(Family::Records).into_iter();
            let (key, value) = rows.nth_back(1).unwrap();
            replica.put_row(Family::Records, key, [&value[..value.len() - 1], b"X"].concat());
        }
        replica.clock_ms += 2_000;
        replica.edit("c", "a=2");
        replica.follow("m").unwrap();
        replica.run(change("m", ReplicationAction::Verify)).unwrap();
        let request = replica.replication("m").1.unwrap();
        let mut page = source::read_pages(
            &replica.view(),
            FEATURES,
            &request,
            ClusterTime::from_millis(replica.clock_ms),
        )
        .unwrap()
        .remove(0);
        // The source's sum lacks `e`, and an outage has left its clock before the expiry.
        page.time.as_mut().unwrap().ms -= 1_500;
        replica.receive("m", &page.encode_to_vec()).unwrap();
        let repaired_ranges = replica.replication("m").0.received.unwrap().repaired_ranges;
        assert_eq!(repaired_ranges, u64::from(is_corrupt));
    }
}

#[test]
fn a_sum_of_the_source_omits_what_has_expired_at_the_watermark_of_the_receiver() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.run(change("m", ReplicationAction::Verify)).unwrap();
    let sum_with_watermark_ahead = |replica: &Replica, ms: i64| {
        let mut request = replica.replication("m").1.unwrap();
        request.wanted[0].watermark_time.as_mut().unwrap().ms += ms;
        let pages = source::read_pages(
            &replica.view(),
            FEATURES,
            &request,
            ClusterTime::from_millis(replica.clock_ms),
        )
        .unwrap();
        pages[0].ranges[0].sum.clone()
    };
    let without_record = sum_with_watermark_ahead(&replica, 0);
    replica.run(expiring("c", "e", 1_000)).unwrap();
    assert_ne!(sum_with_watermark_ahead(&replica, 0), without_record);
    assert_eq!(sum_with_watermark_ahead(&replica, 60_000), without_record);
}

#[test]
fn a_mirror_of_a_fenced_source_has_what_the_readers_of_that_source_see() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.run(expiring("c", "e", 1_000)).unwrap();
    let before_fence = replica.shown("c");
    replica.run(change("c", ReplicationAction::Fence)).unwrap();
    replica.clock_ms += 2_000;
    replica.run(Command::OPEN_SESSION).unwrap();
    replica.follow("m").unwrap();
    let newest = Revision::Index(replica.state.applied());
    let [at_source, at_mirror] = ["c", "m"].map(|name| {
        replica.assert_shows(name, "a=1 b=1");
        assert_eq!(replica.shown_at(name, newest.clone()).unwrap(), before_fence);
        let record = read::get(&replica.view(), &collection(name), b"e", &newest);
        record.unwrap().unwrap().expires_unix_ms.unwrap()
    });
    assert_eq!(at_mirror, at_source);
    replica.run(change("m", ReplicationAction::ForcePromote)).unwrap();
    replica.assert_shows("m", "a=1 b=1");
}

#[test]
fn a_mirror_that_starts_over_compares_its_clocks_with_the_present_time_of_a_fenced_source() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.run(change("c", ReplicationAction::Fence)).unwrap();
    replica.clock_ms += 2_000;
    replica.run(Command::OPEN_SESSION).unwrap();
    let following = replica.replication("m").1.unwrap();
    let starting = PageRequest { cursor: None, from_index: 0, ..following.clone() };
    let [fence_ms, present_ms] = [following, starting].map(|request| {
        source::read_pages(
            &replica.view(),
            FEATURES,
            &request,
            ClusterTime::from_millis(replica.clock_ms),
        )
        .unwrap()[0]
            .time
            .unwrap()
            .ms
    });
    assert!(present_ms >= fence_ms + 2_000);
}

#[test]
fn of_two_mirrors_only_one_is_promoted_and_the_other_can_follow_it() {
    let mut replica = Replica::mirrored(&["m", "n"]);
    for mirror in ["m", "n"] {
        replica.run(change(mirror, ReplicationAction::Promote)).unwrap();
    }
    replica.follow("m").unwrap();
    assert_refused(replica.follow("n"), Code::ReplicationRefused);
    replica.edit("m", "a=2");
    replica.run(start("n", "m", 0)).unwrap();
    replica.follow("n").unwrap();
    replica.assert_shows("n", "a=2 b=1");
    assert_refused(replica.run(put_to("n", "a", "3")), Code::ReadOnly);
}

#[test]
fn a_mirror_that_was_passed_over_says_so_and_keeps_its_newer_writes() {
    let mut replica = Replica::mirrored(&["m", "n"]);
    replica.edit("c", "a=2");
    replica.run(change("m", ReplicationAction::ForcePromote)).unwrap();
    replica.follow("m").and(replica.follow("n")).unwrap();
    assert_eq!(replica.replication("n").0.state(), ReplicationState::Degraded);
    assert_refused(replica.shown_at("n", Revision::Within(5_000)), Code::MirrorBehind);
    replica.run(start("n", "m", 0)).unwrap();
    replica.follow("n").unwrap();
    replica.assert_shows("n", "a=1 b=1");
    replica.assert_shows("n.lost", "a=2 b=1");
}

#[test]
fn a_second_forced_promotion_keeps_its_warning() {
    let mut replica = Replica::mirrored(&["m", "n"]);
    replica.run(change("m", ReplicationAction::ForcePromote)).unwrap();
    replica.follow("m").unwrap();
    replica.run(start("c", "m", 0)).unwrap();
    replica.follow("c").unwrap();
    replica.run(change("n", ReplicationAction::ForcePromote)).unwrap();
    assert_refused(replica.follow("n"), Code::Diverged);
    assert!(replica.replication("n").0.fencing);
}

#[test]
fn a_failback_that_is_started_before_the_promotion_waits_for_it() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.run(change("c", ReplicationAction::Fence)).unwrap();
    replica.run(start("c", "m", 0)).unwrap();
    assert_refused(replica.follow("c"), Code::ReplicationRefused);
    for action in [ReplicationAction::Verify, ReplicationAction::ForcePromote] {
        assert_refused(replica.run(change("c", action)), Code::ReplicationRefused);
    }
    replica.run(change("m", ReplicationAction::Promote)).unwrap();
    replica.follow("m").unwrap();
    replica.edit("m", "b=2");
    assert_eq!(replica.follow("c"), Ok(1));
    assert_eq!(replica.replication("c").0.state(), ReplicationState::Following);
}

#[test]
fn a_maximum_lag_stops_the_source_until_its_mirror_has_caught_up() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.run(start("m", "c", 8_000)).unwrap();
    replica.follow("m").unwrap();
    replica.clock_ms += 8_000;
    replica.edit("c", "a=2");
    replica.clock_ms += 1;
    for command in [put_to("c", "a", "3"), truncate("c"), delete_range("c", "", "")] {
        assert_refused(replica.run(command), Code::MirrorBehind);
    }
    for _ in 0..2 {
        replica.follow("m").unwrap();
        replica.clock_ms += 1_000;
    }
    replica.edit("c", "a=3");
}

#[test]
fn reads_of_a_mirror_go_by_the_index_and_time_of_its_source() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.run(set_history("m", 60_000)).unwrap();
    replica.clock_ms += 5_000;
    let version = replica.put("a", "2");
    let written_ms = replica.clock_ms;
    let pages = source::read_pages(
        &replica.view(),
        FEATURES,
        &replica.replication("m").1.unwrap(),
        ClusterTime::ZERO,
    )
    .unwrap();
    for revision in [Revision::SourceIndex(version), Revision::Within(4_000)] {
        assert_refused(replica.shown_at("m", revision), Code::MirrorBehind);
    }
    assert_eq!(replica.shown_at("m", Revision::Within(6_000)).unwrap(), "a=1 b=1");
    replica.clock_ms += 9_000;
    replica.receive("m", &pages[0].encode_to_vec()).unwrap();
    for revision in [Revision::SourceIndex(version), Revision::Time(written_ms)] {
        assert_eq!(replica.shown_at("m", revision).unwrap(), "a=2 b=1");
    }
    assert_eq!(replica.shown_at("m", Revision::Time(written_ms - 1)).unwrap(), "a=1 b=1");
    assert_refused(replica.receive("m", &pages[0].encode_to_vec()), Code::ConditionFailed);
}

#[test]
fn a_source_that_was_started_from_an_old_disk_stops_its_mirror() {
    let mut replica = Replica::mirrored(&["m"]);
    let mut restored = replica.fork();
    replica.clock_ms += 5;
    replica.edit("c", "a=lost");
    replica.follow("m").unwrap();
    restored.clock_ms += 9;
    restored.edit("c", &["b=new"; 20].join(" "));
    let request = replica.replication("m").1.unwrap();
    let failure = Failure::from(
        source::read_pages(&restored.view(), FEATURES, &request, ClusterTime::ZERO).unwrap_err(),
    );
    replica.run(Command::report_replication_failure(&scope("m"), request.step, &failure)).unwrap();
    assert_eq!(replica.replication("m").1, None);
    assert_refused(replica.run(start("m", "c", 0)), Code::Diverged);
}

/// Lets a day pass, with enough entries that garbage collection deletes the earlier commit times.
fn forget_commit_times(source: &mut Replica) {
    source.planner = Planner::new(SMALL);
    for _ in 0..8 {
        source.run_steps_after(3 * 3_600_000);
        source.edit("c", "b=2");
    }
}

#[test]
fn a_cursor_that_the_source_cannot_prove_leads_to_a_comparison_before_any_publication() {
    for command in [start("m", "c", 0), fetch("m", 0)] {
        let mut replica = Replica::mirrored(&[]);
        replica.run(command.clone()).unwrap();
        replica.follow("m").unwrap();
        let mut restored = replica.fork();
        replica.edit("c", "lost=1");
        replica.run(command.clone()).unwrap();
        replica.follow("m").unwrap();
        restored.clock_ms += 9;
        restored.edit("c", &format!("a=new {}", ["b=2"; 20].join(" ")));
        forget_commit_times(&mut restored);

        replica.run(command).unwrap();
        for _ in 0..6 {
            let Some(request) = replica.replication("m").1 else { break };
            for page in
                source::read_pages(&restored.view(), FEATURES, &request, ClusterTime::ZERO).unwrap()
            {
                replica.receive("m", &page.encode_to_vec()).unwrap();
                let shown = replica.shown("m");
                assert!(["a=1 b=1 lost=1", "a=new b=2"].contains(&&*shown), "{shown}");
            }
        }
        replica.assert_shows("m", "a=new b=2");
    }
}

#[test]
fn a_cursor_that_is_older_than_an_entry_before_it_stops_its_mirror() {
    let mut replica = Replica::mirrored(&["m"]);
    let mut restored = replica.fork();
    replica.edit("c", &["a=lost"; 100].join(" "));
    replica.follow("m").unwrap();
    forget_commit_times(&mut restored);
    restored.edit("c", &["b=new"; 100].join(" "));
    let request = replica.replication("m").1.unwrap();
    assert_refused(
        source::read_pages(&restored.view(), FEATURES, &request, ClusterTime::ZERO),
        Code::Diverged,
    );
}

#[test]
fn a_source_without_history_proves_the_cursor_of_a_slow_mirror() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.planner = Planner::new(SMALL);
    for _ in 0..20 {
        replica.run_steps_after(60_000);
        replica.edit("c", "a=2");
    }
    let request = replica.replication("m").1.unwrap();
    assert!(
        !source::read_pages(&replica.view(), FEATURES, &request, ClusterTime::ZERO).unwrap()[0]
            .has_gap
    );
}

#[test]
fn a_comparison_after_a_long_outage_sends_only_the_changed_keys() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.write((0..100).map(|number| put(&format!("k{number}"), "v")).collect()).unwrap();
    replica.follow("m").unwrap();
    forget_commit_times(&mut replica);
    assert_eq!(replica.follow("m"), Ok(1));
    assert_eq!(replica.shown("m"), replica.shown("c"));
}

#[test]
fn a_copy_is_fetched_again_only_while_it_has_no_writes_of_its_own() {
    let mut replica = Replica::mirrored(&[]);
    for value in ["2", "3"] {
        replica.put("a", value);
        replica.run(fetch("m", 0)).unwrap();
        replica.follow("m").unwrap();
        assert_eq!(replica.replication("m").0.state(), ReplicationState::Copied);
        assert_eq!(replica.shown("m"), replica.shown("c"));
    }
    replica.edit("m", "own=1");
    assert_refused(replica.run(fetch("m", 0)), Code::Diverged);
}

#[test]
fn a_fetch_replaces_a_collection_only_if_it_names_its_id() {
    let mut replica = Replica::mirrored(&[]);
    replica.run(Command::create_collection(collection("m"))).unwrap();
    replica.edit("m", "a=own z=own");
    let id = replica.id_of("m").0;
    for overwrite in [0, id + 1] {
        assert_refused(replica.run(fetch("m", overwrite)), Code::AlreadyExists);
    }
    replica.run(fetch("m", id)).unwrap();
    replica.follow("m").unwrap();
    replica.assert_shows("m", "a=1 b=1");
}

#[test]
fn a_fetch_reserves_its_name_until_it_fails_for_good() {
    let mut replica = Replica::mirrored(&[]);
    replica.run(fetch("m", 0)).unwrap();
    for (code, state) in [
        (Code::Unavailable, ReplicationState::Disconnected),
        (Code::ReplicationRefused, ReplicationState::Failed),
    ] {
        assert_refused(replica.run(Command::create_collection(collection("m"))), Code::ReadOnly);
        let step = replica.replication("m").1.unwrap().step;
        let failure = Failure::new(code, "the source has not answered");
        replica.run(Command::report_replication_failure(&scope("m"), step, &failure)).unwrap();
        assert_eq!(replica.replication("m").0.state(), state);
    }
    replica.run(Command::create_collection(collection("m"))).unwrap();
}

#[test]
fn a_name_that_looks_temporary_is_mirrored_and_tagged_like_any_other() {
    let mut replica = Replica::mirrored(&[]);
    replica.run(Command::create_collection(collection("ratoon-tmp-1"))).unwrap();
    replica.edit("ratoon-tmp-1", "a=1");
    replica.run(start("copy/", "default/", 0)).unwrap();
    replica.follow("copy/").unwrap();
    replica.assert_shows("copy/ratoon-tmp-1", "a=1");
    let (namespace, tag) = ("default".to_owned(), "t".to_owned());
    replica.run(v1::CreateTagRequest { namespace, tag, ..Default::default() }).unwrap();
    assert!(replica.shown_at("ratoon-tmp-1", Revision::Tag(name("t"))).is_ok());
}

#[test]
fn a_mirror_of_a_namespace_creates_renames_and_drops_collections() {
    let mut replica = Replica::mirrored(&[]);
    let followed = |replica: &mut Replica| {
        replica.follow("copy/").unwrap();
        let names = read::collection_names(&replica.view(), &name("copy")).unwrap();
        names.iter().map(|name| name.name.to_string()).collect::<Vec<_>>()
    };
    replica.run(start("copy/", "default/", 0)).unwrap();
    assert_eq!(followed(&mut replica), ["c"]);
    replica.run(rename("c", "d")).unwrap();
    replica.run(Command::create_collection(collection("e"))).unwrap();
    assert_eq!(followed(&mut replica), ["d", "e"]);
    replica.run(Command::drop_collection(collection("d"))).unwrap();
    assert_eq!(followed(&mut replica), ["e"]);
}

/// `copy` mirrors `default`, and has tagged `copy/c`, which the source has then changed and dropped.
fn with_tag_on_dropped(start: Command) -> Replica {
    let mut replica = Replica::new();
    replica.run(Command::create_collection(collection("c"))).unwrap();
    replica.edit("c", "a=1");
    let remote = v1::Remote { name: "r".into(), endpoints: "r:1".into(), ..Default::default() };
    replica.run(Command::set_remote(remote, false)).unwrap();
    replica.run(start).unwrap();
    replica.follow("copy/").unwrap();
    replica.run(create_tag("copy/c", "audit", Revision::Now)).unwrap();
    replica.edit("c", "a=2");
    replica.follow("copy/").unwrap();
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.run(Command::create_collection(collection("d"))).unwrap();
    replica.edit("d", "b=1");
    replica
}

#[test]
fn a_mirror_moves_a_tagged_collection_that_its_source_drops_and_goes_on() {
    let mut replica = with_tag_on_dropped(start("copy/", "default/", 0));
    replica.follow("copy/").unwrap();
    replica.run_steps_after(86_400_000);
    assert_eq!(replica.shown_at("copy.dropped/c", Revision::Tag(name("audit"))).unwrap(), "a=1");
    replica.assert_shows("copy.dropped/c", "a=2");
    replica.assert_shows("copy/d", "b=1");
    assert_refused(replica.shown_at("copy/c", Revision::Now), Code::CollectionNotFound);
    replica.run(Command::purge_namespace(name("copy.dropped"))).unwrap();
}

#[test]
fn a_pushed_mirror_that_may_not_move_a_tagged_collection_waits_until_the_tag_is_dropped() {
    let scope = "copy".to_owned();
    let source = "default".to_owned();
    let writers = vec![vec![7; 16].into()];
    let pushed =
        v1::StartReplicationRequest { scope, source, writers, mirror: true, ..Default::default() };
    let mut replica = with_tag_on_dropped(pushed.into());
    let site = replica.create_client("site", &["copy=own"]);
    let refusal = (0..3).find_map(|_| {
        let request = replica.replication("copy/").1.unwrap();
        let page = source::read_pages(&replica.view(), FEATURES, &request, ClusterTime::ZERO)
            .unwrap()
            .remove(0);
        let page = page.encode_to_vec().into();
        let receive =
            ReceivePage { scope: "copy".into(), step: request.step, page, ..Default::default() };
        replica.run_as(&site, receive).err()
    });
    assert_eq!(refusal.map(|failure| failure.code), Some(Code::HasDependants));
    replica.run(drop_tag("copy/c", "audit")).unwrap();
    replica.follow("copy/").unwrap();
    replica.assert_shows("copy/d", "b=1");
}

#[test]
fn a_mirror_that_has_lost_contact_is_promoted_only_by_force() {
    let mut replica = Replica::mirrored(&["m"]);
    let step = replica.replication("m").1.unwrap().step;
    let silence = Failure::new(Code::Unavailable, "the remote does not answer");
    let scope = "default/m".parse().unwrap();
    replica.run(Command::report_replication_failure(&scope, step, &silence)).unwrap();
    assert_refused(replica.run(change("m", ReplicationAction::Promote)), Code::ReplicationRefused);
    replica.run(change("m", ReplicationAction::ForcePromote)).unwrap();
    replica.edit("m", "a=2");
    let replication = replica.replication("m").0;
    assert!(replication.was_forced && replication.fencing);
}

#[test]
fn a_promotion_that_is_cancelled_in_time_leaves_the_source_writable() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.run(change("m", ReplicationAction::Promote)).unwrap();
    replica.run(change("m", ReplicationAction::CancelPromotion)).unwrap();
    replica.follow("m").unwrap();
    replica.edit("c", "a=2");
    assert_refused(replica.run(put_to("m", "a", "3")), Code::ReadOnly);
}

#[test]
fn a_failback_keeps_the_writes_that_a_forced_promotion_has_missed_in_a_clone() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.edit("c", "a=2");
    replica.run(change("m", ReplicationAction::ForcePromote)).unwrap();
    replica.follow("m").unwrap();
    assert_refused(replica.run(put_to("c", "a", "3")), Code::ReadOnly);
    replica.run(start("c", "m", 0)).unwrap();
    replica.follow("c").unwrap();
    replica.assert_shows("c", "a=1 b=1");
    replica.assert_shows("c.lost", "a=2 b=1");
}

#[test]
fn a_dropped_mirror_keeps_its_content_and_accepts_writes() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.run(change("m", ReplicationAction::Drop)).unwrap();
    replica.edit("m", "c=1");
    replica.assert_shows("m", "a=1 b=1 c=1");
    assert_refused(replica.run(change("m", ReplicationAction::Drop)), Code::ReplicationNotFound);
}

#[test]
fn a_group_does_not_hide_the_fields_after_it() {
    let bytes = [&[0xa3, 0x06, 0xa4, 0x06][..], &[0x5a, 0].repeat(100_000)].concat();
    assert!(Page::decode(&bytes[..]).is_ok());
    assert!(decode_bounded::<Page>("page", bytes.into()).is_err());
}

mod fuzz {
    use super::*;

    /// A mirror whose next page has every kind of content, and its request.
    fn behind() -> (Replica, PageRequest) {
        let mut replica = Replica::mirrored(&["m"]);
        for command in [expiring("c", "e", 9), delete_range("c", "a", "b"), set_history("c", 9)] {
            replica.run(command).unwrap();
        }
        replica.run(change("m", ReplicationAction::Verify)).unwrap();
        let request = replica.replication("m").1.unwrap();
        (replica, request)
    }

    #[test]
    fn pages() {
        let (replica, request) = behind();
        let page = source::read_pages(&replica.view(), FEATURES, &request, ClusterTime::ZERO)
            .unwrap()
            .remove(0);
        Target::new("replication-page", vec![("changes", page.encode_to_vec())]).run(|input| {
            let mut replica = replica.fork();
            let received = replica.receive("m", input);
            assert!(received.is_ok() || replica.shown("m") == "a=1 b=1");
            replica.run(change("m", ReplicationAction::Drop)).unwrap();
            replica.run_steps_after(60_000);
            Verdict::of(&received)
        });
    }

    #[test]
    fn requests() {
        let (replica, request) = behind();
        let view = replica.view();
        Target::new("replication-request", vec![("verify", request.encode_to_vec())]).run(
            |input| {
                let request = decode_bounded("request", Bytes::copy_from_slice(input));
                let pages = request.map_err(RequestError::from).and_then(|request| {
                    source::prepare(&view, &request, ClusterTime::ZERO)?;
                    source::read_pages(&view, FEATURES, &request, ClusterTime::ZERO)
                });
                assert!(!matches!(pages, Err(RequestError::State(_))), "{pages:?}");
                Verdict::of(&pages)
            },
        );
    }
}

#[test]
fn a_page_with_very_many_deleted_ranges_leads_to_one_comparison() {
    let mut replica = Replica::mirrored(&["m"]);
    replica.edit("c", "z=1");
    for number in 0..300 {
        let start = format!("a{number}").into();
        let end = format!("a{number}z").into();
        replica
            .run(Command::delete_range(DeleteRange { collection: collection("c"), start, end }))
            .unwrap();
    }
    let request = replica.replication("m").1.unwrap();
    let pages = source::read_pages(
        &replica.view(),
        FEATURES,
        &request,
        ClusterTime::from_millis(replica.clock_ms),
    )
    .unwrap();
    assert_eq!(pages[0].invalidated.len(), 300);
    replica.receive("m", &pages[0].encode_to_vec()).unwrap();
    assert_eq!(replica.replication("m").1.unwrap().wanted.len(), 1);
    replica.follow("m").unwrap();
    assert_eq!(replica.shown_at("m", Revision::Now).unwrap(), "a=1 b=1 z=1");
}
