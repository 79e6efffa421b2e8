//! Tests on a state or a cluster in memory.
#![allow(clippy::unwrap_used)]

mod digests;

use std::iter::repeat;
use std::time::Duration;

use ratoon_integrity::state as stored;
use ratoon_integrity::*;
use ratoon_jobs::host::Host;
use ratoon_model::kv::Family;
use ratoon_model::proto::internal::v1::ChainMark;
use ratoon_model::proto::v1::{Scrub, ScrubRequest};
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::Flip;
use ratoon_raft::{Condition, Input};
use ratoon_testkit::memory::MemoryHost;
use ratoon_testkit::*;
use ratoon_testkit::{Cluster, noise, shown_in};

const OTHER_RELEASE: Release = Release { version: "other", ..Release::THIS };

/// Three voters with enough records for several ranges, whose self-checks are over.
fn filled() -> Cluster {
    filled_with_third(Release::THIS)
}

fn filled_with_third(release: Release) -> Cluster {
    let cluster = Cluster::of_releases(&[Release::THIS, Release::THIS, release]).with_jobs();
    for number in 0..60 {
        cluster.edit(&format!("{number:02}={}", "v".repeat(200)));
    }
    cluster.until(|| cluster.nodes.iter().all(|node| node.live().health().is_checked()));
    cluster
}

/// A cluster whose rows are corrupted and scrubbed.
trait Scrubs {
    fn corruption(&self, position: usize, row: usize, flip: Flip);

    fn scrub(&self) -> Scrub;

    fn conditions(&self) -> Vec<Condition>;

    /// Waits for the repair of a node, and returns the records of its new state.
    fn repaired(&self, position: usize) -> String;
}

impl Scrubs for Cluster {
    fn corruption(&self, position: usize, row: usize, flip: Flip) {
        let rows =
            rows_of(&*self.nodes[(position + 1) % self.nodes.len()].db.inspect(), Family::Records);
        self.nodes[position].db.flip(Family::Records, rows.keys().nth(row).unwrap(), flip);
    }

    fn scrub(&self) -> Scrub {
        let request = ScrubRequest { collection: String::new(), now: true };
        let index = self.run(Command::from(ScrubCommand::Start(request))).unwrap();
        let finished = || stored::status(&*self.view()).unwrap().finished.pop();
        self.until(|| finished().is_some_and(|scrub| scrub.index == index));
        finished().unwrap()
    }

    fn conditions(&self) -> Vec<Condition> {
        self.nodes.iter().map(|node| node.live().health().condition()).collect()
    }

    #[track_caller]
    fn repaired(&self, position: usize) -> String {
        let repaired = || self.nodes[position].live().transfer().repaired();
        self.until(|| repaired().is_some());
        shown_in(&*repaired().unwrap().1.view(), "c").unwrap()
    }
}

fn repair_failure(node: &MemoryHost) -> String {
    node.live().health().status().repair_failure
}

#[test]
fn a_scrub_of_equal_nodes_reads_everything_and_blames_none() {
    let cluster = filled();
    let scrub = cluster.scrub();
    assert!(scrub.is_conclusive() && scrub.bytes > 12_000, "{scrub:?}");
    assert_eq!(cluster.conditions(), [Condition::Intact; 3]);
}

#[test]
fn each_kind_of_corruption_is_found_and_repaired_from_the_quorum() {
    for flip in [Flip::Unreadable, Flip::Value(0), Flip::Key(7), Flip::Lost] {
        let cluster = filled();
        cluster.corruption(2, 31, flip);
        assert_eq!(cluster.scrub().corrupt_nodes, [3], "{flip:?}");
        assert_eq!(cluster.repaired(2), cluster.shown(), "{flip:?}");
        let quarantine = |input: &Input| {
            matches!(input, Input::Health { condition: Condition::Quarantined, .. })
        };
        assert!(cluster.nodes[2].reports.lock().iter().any(quarantine));
        cluster.nodes[2].install_repaired();
        cluster.until(|| stored::status(&*cluster.view()).unwrap().completed_repairs == 1);
    }
}

#[test]
fn a_node_that_another_release_has_outvoted_waits_for_the_operator() {
    let cluster = filled_with_third(OTHER_RELEASE);
    cluster.corruption(2, 31, Flip::Value(0));
    assert_eq!(cluster.scrub().corrupt_nodes, [3]);
    cluster.machine.pass(120_000);
    assert!(repair_failure(&cluster.nodes[2]).contains("until all run one release"));
    assert!(cluster.nodes[2].live().transfer().repaired().is_none());
    assert_eq!(cluster.conditions()[2], Condition::Quarantined);
    let trust = CallKind::Trust(Trust { node: 1, client: "admin".into() });
    let call = ScrubCall { kind: Some(trust), ..ScrubCall::default() };
    cluster.machine.run(ask(&cluster.host(), NodeId(3), &call, Duration::ZERO)).unwrap();
    assert_eq!(cluster.repaired(2), cluster.shown());
}

#[test]
fn unreadable_rows_are_repaired_from_any_release() {
    let cluster = filled_with_third(OTHER_RELEASE);
    cluster.corruption(2, 31, Flip::Unreadable);
    cluster.scrub();
    assert_eq!(cluster.repaired(2), cluster.shown());
}

#[test]
fn nodes_that_are_corrupt_at_different_rows_repair_each_other() {
    let cluster = filled();
    let intact = cluster.shown();
    let keys = Vec::from_iter(rows_of(&*cluster.view(), Family::Records).into_keys());
    for (position, node) in cluster.nodes.iter().enumerate() {
        node.db.flip(Family::Records, &keys[10 + position], Flip::Unreadable);
        node.live().health().note_corruption(Cause::Unreadable, "planted");
    }
    for position in 0..3 {
        assert_eq!(cluster.repaired(position), intact);
    }
}

#[test]
fn without_a_quorum_a_scrub_raises_an_alarm_and_a_trusted_node_ends_it() {
    let cluster = filled();
    let intact = cluster.shown();
    cluster.corruption(1, 5, Flip::Value(0));
    cluster.corruption(2, 5, Flip::Value(1));
    assert!(cluster.scrub().disputed.starts_with("no majority agrees"));
    assert_eq!(cluster.conditions(), [Condition::Intact; 3]);
    assert!(cluster.nodes.iter().all(|node| node.live().doubt().is_some()));
    let trust = CallKind::Trust(Trust { node: 1, client: "admin".into() });
    let call = ScrubCall { kind: Some(trust), ..ScrubCall::default() };
    for position in [1, 2] {
        let node = cluster.nodes[position].id();
        cluster.machine.run(ask(&cluster.host(), node, &call, Duration::ZERO)).unwrap();
        assert_eq!(cluster.repaired(position), intact);
    }
    for position in [1, 2] {
        // The same flip again makes the row right.
        cluster.corruption(position, 5, Flip::Value(position as u8 - 1));
        cluster.nodes[position].install_repaired();
    }
    // The next scrub begins without a request.
    cluster.until(|| cluster.nodes.iter().all(|node| node.live().doubt().is_none()));
}

#[test]
fn a_scrub_names_the_node_that_it_has_missed_and_a_corrupt_pack() {
    let cluster = filled();
    cluster.write_file("f", &noise(1, 600));
    cluster.cut_off(2, true);
    cluster.nodes[1].packs.content().values_mut().for_each(|pack| pack.truncate(pack.len() - 1));
    let scrub = cluster.scrub();
    assert_eq!((&scrub.missed_nodes[..], scrub.corrupt_packs), (&[3][..], 1));
    assert!(!scrub.is_conclusive());
}

#[test]
fn a_repair_says_what_it_waits_for_and_continues_when_that_is_there() {
    let cluster = filled();
    cluster.corruption(0, 5, Flip::Unreadable);
    (1..3).for_each(|position| cluster.cut_off(position, true));
    assert!(shown_in(&*cluster.nodes[0].db.view(), "c").is_err());
    cluster.until(|| !repair_failure(&cluster.nodes[0]).is_empty());
    assert!(repair_failure(&cluster.nodes[0]).contains("no answer"));
    assert_eq!(cluster.conditions()[0], Condition::Corrupt, "it serves its other rows");
    (1..3).for_each(|position| cluster.cut_off(position, false));
    assert_eq!(cluster.repaired(0), shown_in(&*cluster.nodes[1].db.view(), "c").unwrap());
}

#[test]
fn a_repair_keeps_the_staged_rows_that_are_still_right() {
    let mut cluster = filled();
    cluster.nodes[2].live().health().freeze("planted");
    cluster.repaired(2);
    let first = cluster.nodes[2].live().transfer().notes().repaired.take();
    cluster.edit("00=changed 59-");
    cluster.restart_jobs();
    assert_eq!(cluster.repaired(2), cluster.shown());
    // Both handles show the same database.
    assert_eq!(shown_in(&*first.unwrap().1.view(), "c").unwrap(), cluster.shown());
}

#[test]
fn a_single_node_finds_its_corruption_after_a_start_and_guesses_nothing() {
    let cluster = Cluster::of(1);
    cluster.edit("a=1 b=2");
    cluster.corruption(0, 1, Flip::Unreadable);
    let cluster = cluster.with_jobs();
    cluster.until(|| cluster.conditions() == [Condition::Corrupt]);
    cluster.machine.pass(60_000);
    assert!(cluster.nodes[0].live().transfer().repaired().is_none());
}

/// Gives the nodes these chain values for the next entry.
fn fork(cluster: &Cluster, values: &[u64]) {
    let index = cluster.host().live().health().mark().unwrap().index + 1;
    for (node, chain) in cluster.nodes.iter().zip(values) {
        node.live().health().note_applied(&[ChainMark { index, chain: *chain }]);
    }
}

fn exchange_heartbeats(cluster: &Cluster) {
    for (node, peer) in cluster.nodes.iter().flat_map(|node| repeat(node).zip(&cluster.nodes)) {
        node.live().health().note_peer(peer.id(), peer.live().health().mark().unwrap());
    }
}

fn vote(cluster: &Cluster) {
    exchange_heartbeats(cluster);
    for node in &cluster.nodes {
        let mut job = ChainVote::new(node.host());
        cluster.machine.run(ratoon_jobs::host::Job::step(&mut job)).unwrap();
    }
}

#[test]
fn a_node_whose_chain_differs_from_the_quorum_quarantines_itself() {
    let cluster = Cluster::of(3);
    fork(&cluster, &[7, 8, 7]);
    vote(&cluster);
    assert_eq!(
        cluster.conditions(),
        [Condition::Intact, Condition::Quarantined, Condition::Intact]
    );
    assert!(
        cluster.nodes[1]
            .live()
            .health()
            .status()
            .corruption
            .contains("differently than nodes 1, 3")
    );
}

#[test]
fn three_different_chains_raise_an_alarm_and_quarantine_none() {
    let cluster = Cluster::of(3);
    fork(&cluster, &[7, 8, 9]);
    vote(&cluster);
    assert_eq!(cluster.conditions(), [Condition::Intact; 3]);
    assert!(cluster.host().live().health().status().alarm.ends_with("no majority agrees"));
}

#[test]
fn a_difference_that_a_silent_voter_keeps_open_raises_an_alarm_that_names_it() {
    for values in [[7, 7, 8, 7], [7, 7, 7, 8]] {
        let cluster = Cluster::of(4);
        fork(&cluster, &values);
        let host = cluster.host();
        let silent = if values[2] == 8 { 3..4 } else { 2..4 };
        let alarm = || host.live().health().status().alarm;
        let mut job = ChainVote::new(host.clone());
        let mut vote_until = |holds: &dyn Fn() -> bool| {
            cluster.until(|| {
                exchange_heartbeats(&cluster);
                cluster.machine.run(ratoon_jobs::host::Job::step(&mut job)).unwrap();
                holds()
            });
        };
        silent.clone().for_each(|position| cluster.cut_off(position, true));
        vote_until(&|| alarm().ends_with("4: no answer)"));
        silent.for_each(|position| cluster.cut_off(position, false));
        vote_until(&|| alarm().is_empty());
    }
}
