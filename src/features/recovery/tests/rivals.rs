//! Two takeovers of one cluster.

use std::time::Duration;

use ratoon_jobs::host::epochs::own_take_over;
use ratoon_model::proto::v1::AnnounceTakeOverRequest;
use ratoon_model::types::UnixTime;

use super::*;

fn successor(old: &Cluster) -> Cluster {
    old.machine.pass(1_000);
    Disk::of(old, &[]).take_over(old)
}

fn announcement(from: &Cluster) -> AnnounceTakeOverRequest {
    AnnounceTakeOverRequest { notices: notices(from), lineage: own_take_over(&from.host()).lineage }
}

fn deliver(request: AnnounceTakeOverRequest, to: &Cluster) {
    to.machine.run(answer_announcement(&to.host(), request)).unwrap();
}

fn accepts_writes(cluster: &Cluster) -> bool {
    let written = cluster.run(put_to("c", "probe", "1"));
    let is_reported = cluster.health_conditions().iter().any(|it| it.code == "rival_take_over");
    if is_reported {
        assert_refused(written, Code::ReadOnly);
    } else {
        written.unwrap();
    }
    !is_reported
}

fn rotation(cluster: &Cluster) -> Command {
    Command::rotate_authority(cluster.host().live().register().keyring.rotated(UnixTime::ZERO))
}

fn rivals_that_have_met() -> [Cluster; 2] {
    let old = Cluster::of(1);
    let sides = [successor(&old), successor(&old)];
    deliver(announcement(&sides[0]), &sides[1]);
    deliver(announcement(&sides[1]), &sides[0]);
    sides
}

#[test]
fn rivals_refuse_writes_even_after_a_restart() {
    for side in rivals_that_have_met() {
        let restarted = side.resumed(side.machine.resume(side.nodes[0].db.clone()));
        assert!(!accepts_writes(&restarted));
        assert_refused(restarted.run(truncate("c")), Code::ReadOnly);
        restarted.run(expiring_tag("c", "tmp-a", Revision::Now, 10_000)).unwrap();
    }
}

#[test]
fn another_take_over_chooses_either_side_but_not_both() {
    let [one, other] = rivals_that_have_met();
    let chosen = [(&one, &other), (&other, &one)].map(|(kept, given_up)| {
        let chosen = successor(kept);
        deliver(announcement(given_up), &chosen);
        deliver(announcement(kept), &chosen);
        assert!(accepts_writes(&chosen));
        chosen
    });
    deliver(announcement(&chosen[0]), &chosen[1]);
    assert!(!accepts_writes(&chosen[1]));
}

#[test]
fn a_chain_of_take_overs_has_no_rivals() {
    let old = Cluster::of(1);
    old.run(file_store()).unwrap();
    let mut chain = vec![successor(&old)];
    for _ in 0..20 {
        let mut next = successor(chain.last().unwrap()).with_jobs();
        next.machine.pass(6_000);
        next.stop_jobs();
        for earlier in &chain {
            deliver(announcement(earlier), &next);
        }
        assert!(accepts_writes(&next));
        chain.push(next);
    }
}

#[test]
fn a_lineage_without_a_valid_proof_stops_nothing() {
    let new = successor(&Cluster::of(1));
    let mut forged = announcement(&new);
    forged.lineage.as_mut().unwrap().epochs[0] += 1;
    deliver(forged, &new);
    assert!(accepts_writes(&new));
}

#[test]
fn a_rotation_ends_the_power_of_a_stolen_disk() {
    let stolen = Cluster::of(1);
    let attacked = successor(&stolen);
    deliver(announcement(&successor(&stolen)), &attacked);
    attacked.run(rotation(&attacked)).unwrap();
    assert!(!accepts_writes(&attacked));
    let chosen = successor(&attacked);
    deliver(announcement(&successor(&stolen)), &chosen);
    assert!(accepts_writes(&chosen));
}

#[test]
fn a_rotation_that_was_prepared_earlier_does_not_erase_a_rival() {
    let old = Cluster::of(1);
    let new = successor(&old);
    let prepared = rotation(&new);
    deliver(announcement(&successor(&old)), &new);
    assert_refused(new.run(prepared), Code::MembershipBusy);
}

fn file_store() -> Command {
    Command::set_file_store("default", "s3://packs")
}

#[test]
fn rivals_meet_in_a_store_of_packs() {
    let old = Cluster::of(1);
    old.run(file_store()).unwrap();
    let sides = [successor(&old), successor(&old)].map(Cluster::with_jobs);
    old.until(|| !sides.iter().any(accepts_writes));
}

#[test]
fn rivals_meet_in_a_backup_which_the_chosen_side_continues() {
    for kept in 0..2 {
        let mut old = Cluster::of(1).with_jobs();
        old.schedule(1_000, 3_600_000);
        old.stop_jobs();
        let mut sides = [successor(&old), successor(&old)];
        sides[kept].edit("kept=1 probe=1");
        sides.iter_mut().for_each(Cluster::restart_jobs);
        old.until(|| !sides.iter().any(accepts_writes));
        old.machine.pass(30_000);
        assert!(sides.iter().all(|side| side.nodes[0].replaced_by.lock().is_none()));

        sides.iter_mut().for_each(Cluster::stop_jobs);
        let chosen = successor(&sides[kept]).with_jobs();
        chosen.back_up().unwrap();
        assert_eq!(chosen.restored(Revision::Now).unwrap(), "kept=1 probe=1");
        assert!(accepts_writes(&chosen));
    }
}

#[test]
fn no_clone_expires_while_the_operator_chooses() {
    let old = Cluster::of(1);
    let mut side = successor(&old).with_jobs();
    side.run(clone_now("c", "trial")).unwrap();
    side.run(Command::set_ttl("default/trial", Duration::from_secs(5))).unwrap();
    deliver(announcement(&successor(&old)), &side);
    side.machine.pass(60_000);
    side.stop_jobs();
    successor(&side).run(Command::set_ttl("default/trial", Duration::ZERO)).unwrap();
}

#[test]
fn a_stranger_at_the_url_of_a_backup_is_no_rival() {
    let old = Cluster::of(1);
    let owner = successor(&old).with_jobs();
    owner.schedule(1_000, 3_600_000);
    let stranger = successor(&old.neighbour()).with_jobs();
    stranger.back_up().unwrap_err();
    old.machine.pass(30_000);
    for cluster in [owner, stranger] {
        assert!(own_take_over(&cluster.host()).rivals.is_empty());
    }
}
