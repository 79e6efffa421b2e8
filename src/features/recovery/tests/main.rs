//! Tests on a state or a cluster in memory.
#![allow(clippy::unwrap_used)]

mod archives;
mod copies;
mod lost_time;
mod rivals;

use std::collections::BTreeSet;

use ratoon_core::FEATURES;
use ratoon_jobs::host::epochs::authority_of;
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::log::{HardState, LogStart, LogWrite};
use ratoon_model::proto::loaded_to;
use ratoon_model::proto::v1::{self, StartPushRequest, StartReplicationRequest};
use ratoon_model::storage::memory::{MemoryState, MemoryStorage};
use ratoon_model::storage::{LogStorage, StateStorage, Storage};
use ratoon_model::types::{Keyring, Node, Request};
use ratoon_raft::normal_entry;
use ratoon_recovery::epochs::{self, ClusterIdentity, NewEpoch};
use ratoon_recovery::notice::accept_notice;
use ratoon_recovery::*;
use ratoon_store::read::{self, ScanBudget, describe};
use ratoon_testkit::*;
use ratoon_testkit::{Cluster, noise, shown_in};

/// The disk of a node that hears nothing more from its cluster.
struct Disk {
    db: MemoryState,
    storage: MemoryStorage,
}

impl Disk {
    /// `tail`: entries in its log that it does not know to be committed.
    fn of(cluster: &Cluster, tail: &[Command]) -> Disk {
        let db = MemoryState::from_checkpoint(&cluster.nodes[0].db.checkpoint().unwrap());
        let index = read::applied(&*db.view()).unwrap();
        let term = 1;
        let hard_state = HardState { term: Term(term), vote: 0, commit: index };
        let storage = MemoryStorage::create(LogStart { index, term: Term(term) }, hard_state);
        let entry = |(command, index): (&Command, Index)| {
            let request = encode_request(&Request::from(command.clone()));
            normal_entry(index, Term(term), &encode_entry(cluster.host().now().monotonic, &request))
        };
        let entries = tail.iter().zip(index + 1..).map(entry).collect();
        storage.log().write(&[LogWrite { entries, hard_state: None }]).unwrap();
        Disk { db, storage }
    }

    fn take_over(self, old: &Cluster) -> Cluster {
        let survivor = replay_log(&self.db, self.storage.log(), FEATURES).unwrap();
        let view = self.db.view();
        let now = old.host().now().unix;
        let epoch = epochs::first_index(survivor.index, now);
        let id = epochs::first_node(read::cluster(&*view).unwrap().1.last_node);
        let authorities = [authority_of(&old.host()).unwrap()];
        let rivals = authorities[0].take_over().rivals.into_iter().collect();
        let take_over = take_over(epoch, now, &authorities).with_lineage(&authorities, &rivals);
        let new = NewEpoch {
            epoch,
            node: Node { id, ..read::nodes(&*view).unwrap().remove(0) },
            keyring: Keyring { take_over: Some(take_over), ..Keyring::of_node((id, [9; 32])) },
            identity: ClusterIdentity::TakeOver,
            tail: survivor.tail,
            lost_packs: BTreeSet::new(),
        };
        self.db.write(&epochs::begin(&*view, FEATURES, &new).unwrap()).unwrap();
        let node = old.machine.resume(self.db);
        node.packs.content().extend(old.nodes[0].packs.content().clone());
        old.resumed(node)
    }
}

fn version(cluster: &Cluster, key: &str) -> Index {
    let record = read::get(&*cluster.view(), &collection("c"), key.as_bytes(), &Revision::Now);
    record.unwrap().unwrap().version
}

fn notices(cluster: &Cluster) -> Vec<v1::TakeOverNotice> {
    cluster.host().live().register().keyring.take_over.clone().unwrap().notices
}

#[test]
fn a_load_that_the_tail_has_published_gets_a_version_of_the_new_epoch() {
    let old = Cluster::of(1);
    old.edit("k=1");
    let collection = Some((&collection("c")).into());
    let began_index = old
        .run(v1::BeginLoadRequest { collection, idle_ms: 10_000, ..Default::default() })
        .unwrap();
    let run = loaded_to(vec![("k".into(), put_action("loaded"))]).unwrap();
    old.run(v1::LoadRequest { namespace: "default".into(), began_index, ..run }).unwrap();
    let namespace = "default".into();
    let end = v1::EndLoadRequest { namespace, began_index, records: 1, ..Default::default() };
    let disk = Disk::of(&old, &[end.into()]);
    let rival = old.run(put_to("c", "k", "of the majority")).unwrap();
    let new = disk.take_over(&old);
    assert_eq!(new.shown(), "k=loaded");
    assert!(version(&new, "k") > rival + (1 << 32));
}

#[test]
fn the_whole_log_is_applied_and_no_version_of_the_old_cluster_is_used_again() {
    let old = Cluster::of(1);
    old.edit("kept=1");
    let disk = Disk::of(&old, &[put_to("c", "k", "of the survivor")]);
    let rival = old.run(put_to("c", "k", "of the majority")).unwrap();
    let new = disk.take_over(&old);
    assert_eq!(new.shown(), "k=of the survivor kept=1");
    assert_eq!(version(&new, "kept"), version(&old, "kept"));
    assert!(version(&new, "k") > rival + (1 << 32));
    assert!(new.run(put_to("c", "next", "1")).unwrap() > version(&new, "k"));
}

#[test]
fn reads_and_watches_from_the_lost_past_fail_and_earlier_ones_continue() {
    let old = Cluster::of(1);
    let scope = "default/c".parse().unwrap();
    let kept = old.run(put_to("c", "a", "1")).unwrap();
    let disk = Disk::of(&old, &[put_to("c", "tail", "1")]);
    let [rival, lost] = ["b", "c"].map(|key| old.run(put_to("c", key, "1")).unwrap());
    let cursor_at =
        |index| ratoon_watches::start_watch(&*old.view(), &scope, &Revision::Index(index), false);
    let new = disk.take_over(&old);
    let watch = |index| {
        let size = ScanBudget { rows: 10, bytes: 1 << 20 };
        let page = ratoon_watches::watch(
            &*new.view(),
            &scope,
            &mut cursor_at(index).unwrap(),
            false,
            size,
        );
        page.map(|page| page.events.len()).map_err(Failure::from)
    };
    assert_eq!(watch(kept), Ok(2), "the write of the tail, and its new version");
    assert_refused(watch(rival), Code::IndexLost);
    assert_refused(watch(lost), Code::IndexLost);
    let mut newer =
        ratoon_watches::start_watch(&*new.view(), &scope, &Revision::Now, false).unwrap();
    let size = ScanBudget { rows: 10, bytes: 1 << 20 };
    assert_refused(
        ratoon_watches::watch(&*old.view(), &scope, &mut newer, false, size),
        Code::Unavailable,
    );
    let get = |index| {
        read::get(&*new.view(), &collection("c"), b"a", &Revision::Index(index))
            .map_err(Failure::from)
    };
    assert!(get(kept).is_ok());
    assert_refused(get(lost), Code::IndexLost);
    let stale = Consistency::Stale { min_index: lost };
    assert_refused(new.machine.run(new.host().view(stale)).map(drop), Code::IndexLost);
}

#[test]
fn only_a_successor_can_stop_a_node_and_never_one_of_its_own_epoch() {
    let first = Cluster::of(1);
    let second = Disk::of(&first, &[]).take_over(&first);
    let third = Disk::of(&second, &[]).take_over(&second);
    let mut forged = notices(&second);
    forged[0].epoch += 1;
    assert_refused(accept_notice(&first.host(), &forged), Code::Unauthenticated);
    assert_refused(accept_notice(&second.host(), &notices(&second)), Code::Unauthenticated);
    assert_refused(accept_notice(&third.host(), &notices(&third)), Code::Unauthenticated);
    for old in [&first, &second] {
        assert_eq!(*old.nodes[0].replaced_by.lock(), None);
        accept_notice(&old.host(), &notices(&third)).unwrap();
        assert!(old.nodes[0].replaced_by.lock().is_some());
    }
}

#[test]
fn a_mirror_follows_the_new_source_and_keeps_what_that_has_lost_in_a_clone() {
    for loses_writes in [false, true] {
        let old = Cluster::of(1);
        old.edit("a=1 b=1");
        let mut site = old.neighbour().with_jobs();
        site.connect("centre", &old);
        let scope = "default/c".to_owned();
        let remote = "centre".to_owned();
        let source = scope.clone();
        site.run(StartReplicationRequest {
            source,
            scope,
            remote,
            mirror: true,
            ..Default::default()
        })
        .unwrap();
        site.until(|| site.shown() == "a=1 b=1");
        let disk = Disk::of(&old, &[]);
        if loses_writes {
            old.edit("a=lost b- c=lost");
            site.until(|| site.shown() == "a=lost c=lost");
        }
        let new = disk.take_over(&old);
        new.edit("d=1");
        site.connect("centre", &new);
        site.restart_jobs();
        site.until(|| site.shown() == "a=1 b=1 d=1");
        let kept = shown_in(&*site.view(), "c.lost").map_err(|failure| failure.code);
        let expected =
            if loses_writes { Ok("a=lost c=lost") } else { Err(&Code::CollectionNotFound) };
        assert_eq!(kept.as_deref(), expected);
    }
}

#[test]
fn a_pushed_mirror_follows_the_new_source_and_keeps_what_that_has_lost() {
    for (keep_deleted, expected) in [(false, "a=1 d=1"), (true, "a=1 c=lost d=1")] {
        let mut old = Cluster::of(1).with_jobs();
        old.edit("a=1");
        let centre = old.neighbour();
        old.connect("centre", &centre);
        let scope = "default/c".to_owned();
        let replication = StartReplicationRequest {
            source: scope.clone(),
            scope,
            mirror: true,
            keep_deleted,
            ..Default::default()
        };
        old.run(StartPushRequest {
            remote: "centre".into(),
            replication: Some(replication),
            ..Default::default()
        })
        .unwrap();
        old.machine.pass(10_000);
        let disk = Disk::of(&old, &[]);
        old.edit("a=lost c=lost");
        centre.until(|| centre.shown() == "a=lost c=lost");
        old.stop_jobs();

        let new = disk.take_over(&old).with_jobs();
        new.edit("d=1");
        new.until(|| centre.shown() == expected);
        assert_eq!(shown_in(&*centre.view(), "c.lost").unwrap(), "a=lost c=lost");
    }
}

#[test]
fn a_mirror_also_keeps_a_clone_if_its_source_has_lost_only_a_change_of_collections() {
    let old = Cluster::of(1);
    old.edit("a=1");
    let mut site = old.neighbour().with_jobs();
    site.connect("centre", &old);
    let named = |namespace, name| CollectionName::parse(namespace, name).unwrap();
    let has = |site: &Cluster, namespace, name| {
        describe::describe(&*site.view(), &named(namespace, name)).is_ok()
    };
    site.run(Command::create_namespace(named("copy", "c").namespace)).unwrap();
    let source = "default".to_owned();
    let scope = "copy".to_owned();
    let remote = "centre".to_owned();
    let start =
        StartReplicationRequest { source, scope, remote, mirror: true, ..Default::default() };
    site.run(start).unwrap();
    site.until(|| has(&site, "copy", "c"));
    let disk = Disk::of(&old, &[]);
    old.run(Command::create_collection(named("default", "new"))).unwrap();
    site.until(|| has(&site, "copy", "new"));
    let new = disk.take_over(&old);
    site.connect("centre", &new);
    site.restart_jobs();
    site.until(|| !has(&site, "copy", "new"));
    assert!(has(&site, "copy.lost", "new"));
}

#[test]
fn backups_continue_in_their_store_and_stop_the_old_cluster_there() {
    let mut old = Cluster::of(1).with_jobs();
    old.write_file("f", &noise(1, 600));
    old.schedule(1_000, 3_600_000);
    let disk = Disk::of(&old, &[]);
    old.edit("lost=1");
    let lost = old.back_up().unwrap();
    old.stop_jobs();
    let new = disk.take_over(&old).with_jobs();
    new.edit("new=1");
    new.back_up().unwrap();
    assert_eq!(new.restored(Revision::Now).unwrap(), "f=file(600) new=1");
    assert_eq!(old.restored(Revision::Index(lost)).unwrap(), "f=file(600) lost=1");
    let old = old.with_jobs();
    old.edit("zombie=1");
    old.until(|| old.nodes[0].replaced_by.lock().is_some());
    assert_eq!(new.restored(Revision::Now).unwrap(), "f=file(600) new=1");
}
