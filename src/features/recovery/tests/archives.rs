//! Mirrors that keep deleted records, after a takeover of their site or of their hub.

use ratoon_model::proto::v1::ReplicationState;

use super::*;

const MINUTE_MS: u64 = 60_000;

fn create_archive() -> Command {
    let replication = StartReplicationRequest {
        source: "default/c".into(),
        scope: "default/c".into(),
        mirror: true,
        keep_deleted: true,
        ..Default::default()
    };
    StartPushRequest {
        remote: "centre".into(),
        replication: Some(replication),
        accept_loss: true,
        session: None,
    }
    .into()
}

fn site_and_centre() -> (Cluster, Cluster) {
    let site = Cluster::of(1).with_jobs();
    site.edit("a=1");
    let centre = site.neighbour();
    site.connect("centre", &centre);
    (site, centre)
}

/// Returns the state of the archive a minute later.
fn create_and_wait(site: &Cluster) -> ReplicationState {
    site.run(create_archive()).unwrap();
    site.machine.pass(MINUTE_MS);
    ratoon_mirrors::list_pushes(&*site.view(), site.host().now(), &site.host().contacts()).unwrap()
        [0]
    .state()
}

fn restore_centre(site: &mut Cluster, disk: Disk, old: &Cluster) -> Cluster {
    let centre = disk.take_over(old);
    site.connect("centre", &centre);
    site.restart_jobs();
    centre
}

#[test]
fn a_site_from_before_its_archive_leaves_the_lost_writes_in_a_clone() {
    let (mut old, centre) = site_and_centre();
    let disk = Disk::of(&old, &[]);
    old.edit("a=lost");
    create_and_wait(&old);
    old.stop_jobs();
    let new = disk.take_over(&old).with_jobs();
    assert_eq!(create_and_wait(&new), ReplicationState::Following);
    assert_eq!(shown_in(&*centre.view(), "c.lost").unwrap(), "a=lost");
}

#[test]
fn an_archive_that_was_created_in_the_tail_follows() {
    let (mut old, centre) = site_and_centre();
    old.stop_jobs();
    let disk = Disk::of(&old, &[create_archive(), put_to("c", "b", "2")]);
    let new = disk.take_over(&old).with_jobs();
    new.until(|| centre.shown() == "a=1 b=2");
}

#[test]
fn a_centre_from_before_its_archive_gets_the_whole_history_again() {
    let (mut site, old) = site_and_centre();
    site.run(set_history("c", 60 * MINUTE_MS)).unwrap();
    let disk = Disk::of(&old, &[]);
    create_and_wait(&site);
    site.edit("b=2 b-");
    site.machine.pass(MINUTE_MS);
    let centre = restore_centre(&mut site, disk, &old);
    assert_eq!(create_and_wait(&site), ReplicationState::Following);
    assert_eq!(centre.shown(), "a=1 b=2");
}

#[test]
#[ignore = "slow: make test-all"]
fn a_restored_centre_stops_at_a_gap_and_gets_all_the_rest_once_that_is_accepted() {
    for has_replication in [false, true] {
        let (mut site, old) = site_and_centre();
        let mut disk = Disk::of(&old, &[]);
        create_and_wait(&site);
        if has_replication {
            disk = Disk::of(&old, &[]);
        }
        site.edit("gone=1 gone-");
        site.machine.pass(MINUTE_MS);
        site.run(set_history("c", 60 * MINUTE_MS)).unwrap();
        site.edit("truncated=1");
        site.run(truncate("c")).unwrap();
        site.machine.pass(MINUTE_MS);

        let centre = restore_centre(&mut site, disk, &old);
        site.edit("unsent=1 unsent-");
        assert_eq!(create_and_wait(&site), ReplicationState::Degraded);
        assert_eq!(create_and_wait(&site), ReplicationState::Following);
        assert_eq!(centre.shown(), "a=1 truncated=1 unsent=1");
    }
}
