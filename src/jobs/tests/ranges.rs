use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use ratoon_jobs::host::{Host, Priority, Supervised, Task};
use ratoon_jobs::ranges::RangePull;
use ratoon_model::kv::{Batch, Family, View};
use ratoon_model::proto::v1::Transfer;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::Flip;
use ratoon_model::types::UnixTime;
use ratoon_raft::Input;
use ratoon_replica::{Method, RangeOptions};
use ratoon_snapshot_proto::receiver::{self, Event};
use ratoon_snapshot_proto::{
    SnapshotOffer, SnapshotReference, SnapshotSource, TransferState, TransferStatus,
};
use ratoon_store::read;
use ratoon_testkit::memory::MemoryHost;
use ratoon_testkit::*;
use ratoon_testkit::{Cluster, noise};

const RECORDS: usize = 2_000;
const VALUE_BYTES: usize = 200;

/// A cluster whose last node misses all entries after the first records.
struct Return {
    cluster: Cluster,
    receiver: Arc<MemoryHost>,
    job: Option<Task<()>>,
}

fn key(number: usize) -> String {
    format!("{number:05}")
}

/// Values that cannot be compressed.
fn write_records(cluster: &Cluster, round: u8, numbers: impl Iterator<Item = usize>) {
    let content = noise(round, RECORDS * VALUE_BYTES);
    let writes = numbers.map(|number| {
        let value = content[number * VALUE_BYTES..][..VALUE_BYTES].to_vec().into();
        let action = Action::Put { value, content_type: String::new(), expiry: Expiry::Never };
        write(&key(number), Condition::Always, action)
    });
    for batch in Vec::from_iter(writes).chunks(500) {
        cluster.run(Command::write(WriteBatch { writes: batch.to_vec() })).unwrap();
    }
}

impl Return {
    fn of(nodes: u64, records_before: usize) -> Return {
        let cluster = Cluster::of(nodes);
        write_records(&cluster, 0, 0..records_before);
        let receiver = cluster.nodes.last().unwrap().clone();
        receiver.is_absent.store(true, Ordering::Relaxed);
        Return { cluster, receiver, job: None }
    }

    /// The receiver has none of the records, and each call takes this long.
    fn of_empty_node(nodes: u64, delay_ms: u64) -> Return {
        let test = Return::of(nodes, 0);
        write_records(&test.cluster, 1, 0..RECORDS);
        test.cluster
            .nodes
            .iter()
            .for_each(|node| node.range_delay_ms.store(delay_ms, Ordering::Relaxed));
        test
    }

    fn offer(&self, own_bytes: u64, total_bytes: u64) -> Method {
        self.offer_of(NodeId(1), own_bytes, total_bytes)
    }

    fn offer_of(&self, source: NodeId, own_bytes: u64, total_bytes: u64) -> Method {
        let reference = SnapshotReference {
            id: ratoon_snapshot_proto::Digest::of(b"files"),
            cluster: ratoon_snapshot_proto::ClusterId([1; 16]),
            total_bytes,
            parts: 1,
            manifest_bytes: 1,
            sources: vec![SnapshotSource { node: source.0, address: "unused".to_owned() }],
        };
        let index = read::applied(&*self.cluster.view()).unwrap();
        let offer = SnapshotOffer { reference, index, message_bytes: 0, embedded: None };
        self.receiver.live().transfer().take_offer(&offer, own_bytes, &RangeOptions::default())
    }

    /// Also forgets what an earlier job had in memory.
    fn start_job(&mut self) {
        let host = self.receiver.host();
        let job = Supervised::new(
            host.clone(),
            ratoon_jobs::kinds(&*host).find(|kind| kind.name == "ranges").unwrap(),
            String::new(),
            RangePull::new(host.clone()),
        );
        self.job = Some(host.spawn(Priority::Normal, job.run().map(Ok)));
    }

    fn begin(&mut self) {
        assert_eq!(self.offer(10 << 20, 10 << 20), Method::Ranges);
        self.start_job();
    }

    fn transfer(&self) -> Transfer {
        self.receiver.live().transfer().shown(None).unwrap_or_default()
    }

    fn until_half_is_done(&self) {
        self.cluster.until(|| self.transfer().done_bytes as usize > RECORDS * VALUE_BYTES / 2);
        assert_eq!(self.transfer().state, "Pulling");
    }

    /// Waits for the complete state, and compares it with the view of a node.
    fn finish_like(&self, position: usize) -> Transfer {
        self.cluster.until(|| self.transfer().state == "Durable");
        let reports = self.receiver.reports.lock();
        let Some(Input::SnapshotDurable(meta)) = reports.last() else { panic!("{reports:?}") };
        let (_, staged) = self.receiver.live().transfer().durable(meta.id).unwrap();
        let source = &self.cluster.nodes[position];
        let kept = source.live().health().lock().view(meta.index, false);
        let right: Arc<dyn View> = kept.unwrap_or_else(|_| source.db.view());
        for family in Family::ALL {
            assert!(
                rows_of(&*staged.view(), family) == rows_of(&*right, family),
                "{family:?} differs"
            );
        }
        self.transfer()
    }

    fn finish(&self) -> Transfer {
        self.finish_like(0)
    }

    fn flip(&self, position: usize, flip: Flip) {
        let db = &self.cluster.nodes[position].db;
        let key = rows_of(&*db.view(), Family::Records).into_keys().nth(RECORDS / 2).unwrap();
        db.flip(Family::Records, &key, flip);
    }

    fn until_offer_is_passed_on(&self) {
        let is_offer = |input: &receiver::Input| matches!(input, receiver::Input::Offer(_));
        self.cluster.until(|| self.receiver.told_receiver.lock().iter().any(is_offer));
    }

    fn until_files_are_pulled(&self) {
        self.until_offer_is_passed_on();
        assert_eq!(self.offer(10 << 20, 10 << 20), Method::Files);
    }

    fn has_started_scrub(&self) -> bool {
        !ratoon_integrity::scrub_status(&*self.cluster.view()).unwrap().running.is_empty()
    }
}

fn share_of_state(transfer: &Transfer) -> f64 {
    transfer.received_bytes as f64 / transfer.total_bytes as f64
}

#[test]
fn scattered_changes_deletions_clones_and_garbage_collection_cost_little() {
    let mut test = Return::of(3, RECORDS);
    write_records(&test.cluster, 1, (0..RECORDS).step_by(200));
    (100..RECORDS).step_by(200).for_each(|number| test.cluster.edit(&format!("{}-", key(number))));
    let versions = || rows_of(&*test.cluster.view(), Family::Records).len();
    let layer = layer_in(&*test.cluster.view(), "c");
    let began = test.receiver.host().instant();
    test.cluster.until(|| test.receiver.host().instant() > began + Duration::from_secs(10));
    test.cluster.run(purge(layer, "", "")).unwrap();
    assert_eq!(versions(), RECORDS - 10);
    test.cluster.run(clone_now("c", "clone")).unwrap();
    test.begin();
    let transfer = test.finish();
    assert!(share_of_state(&transfer) < 0.05, "{transfer:?}");
    assert!(transfer.reused_bytes > transfer.total_bytes / 10 * 9, "{transfer:?}");
}

#[test]
fn a_state_in_which_everything_has_changed_costs_hardly_more_than_an_empty_one() {
    let mut test = Return::of(3, RECORDS);
    write_records(&test.cluster, 1, 0..RECORDS);
    test.cluster.run(truncate("c")).unwrap();
    write_records(&test.cluster, 2, 0..RECORDS);
    test.begin();
    assert!(share_of_state(&test.finish()) < 0.8, "the first round is kept as history");
}

#[test]
fn wrong_surplus_and_missing_rows_of_the_receiver_are_corrected() {
    for flip in [Flip::Value(1), Flip::Key(1), Flip::Lost] {
        let mut test = Return::of(3, RECORDS);
        test.cluster.edit("new=1");
        test.flip(2, flip);
        test.begin();
        assert!(share_of_state(&test.finish()) < 0.02, "{flip:?}");
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn any_number_of_rows_that_the_sources_have_dropped_is_removed() {
    let mut test = Return::of(3, 10);
    let mut batch = Batch::default();
    for number in 0..2 * ratoon_jobs::ranges::rows::COMPARED_ROWS_MAX as u32 {
        batch.put(Family::Changes, [&[0xf0][..], &number.to_be_bytes()].concat(), Vec::new());
    }
    test.receiver.db.write(&batch).unwrap();
    test.cluster.edit("new=1");
    test.begin();
    test.finish();
}

#[test]
fn all_members_serve_and_the_fastest_serves_most() {
    let mut test = Return::of_empty_node(4, 400);
    test.cluster.nodes[1].range_delay_ms.store(100, Ordering::Relaxed);
    test.begin();
    let transfer = test.finish();
    assert_eq!((transfer.source, transfer.sources), (2, vec![1, 2, 3]));
}

#[test]
fn the_loss_of_a_source_costs_nothing_even_if_its_calls_hang() {
    for hangs in [false, true] {
        let mut test = Return::of_empty_node(4, 1_000);
        test.begin();
        test.until_half_is_done();
        match hangs {
            true => test.cluster.nodes[0].range_delay_ms.store(3_600_000, Ordering::Relaxed),
            false => test.cluster.cut_off(0, true),
        }
        let waited_ms = test.cluster.until(|| test.transfer().state == "Durable");
        assert!(waited_ms < 30_000, "{waited_ms}");
        assert!(share_of_state(&test.finish_like(1)) < 1.1);
    }
}

#[test]
fn a_restart_and_the_loss_of_all_views_keep_the_ranges_and_the_progress() {
    for loses_views in [false, true] {
        let mut test = Return::of_empty_node(3, 2_000);
        test.begin();
        test.until_half_is_done();
        test.cluster.machine.pass(1_200);
        let before = test.transfer();
        if loses_views {
            test.cluster.nodes.iter().for_each(|node| node.live().health().lock().views.clear());
            test.cluster.edit("00000=changed");
        }
        test.start_job();
        test.cluster.until(|| {
            assert!(test.transfer().done_bytes >= before.done_bytes);
            test.transfer().state == "Durable"
        });
        let transfer = test.finish();
        assert!(share_of_state(&transfer) < 1.1, "{transfer:?}");
        assert_eq!((transfer.resumes, transfer.index > before.index), (1, loses_views));
    }
}

#[test]
fn a_full_disk_is_shown_and_nothing_crosses_until_there_is_space() {
    let mut test = Return::of_empty_node(3, 2_000);
    test.begin();
    test.until_half_is_done();
    test.receiver.set_disk_full(true);
    test.cluster.machine.pass(10_000);
    let received_bytes = test.transfer().received_bytes;
    for _ in 0..100 {
        test.cluster.machine.pass(300);
        let transfer = test.transfer();
        assert_eq!(transfer.received_bytes, received_bytes);
        assert!(transfer.stall_reason.contains("the disk is full"), "{transfer:?}");
    }
    test.receiver.set_disk_full(false);
    test.finish();
}

#[test]
fn a_long_cut_is_shown_and_the_pull_keeps_its_view() {
    let mut test = Return::of_empty_node(3, 2_000);
    test.begin();
    test.until_half_is_done();
    let index = test.transfer().index;
    (0..2).for_each(|position| test.cluster.cut_off(position, true));
    test.cluster.machine.pass(60_000);
    assert!(test.transfer().stall_reason.contains("does not answer"), "{:?}", test.transfer());
    (0..2).for_each(|position| test.cluster.cut_off(position, false));
    assert_eq!(test.finish().index, index);
}

#[test]
#[ignore = "slow: make test-all"]
fn one_source_with_a_wrong_row_is_outvoted_and_reported_wherever_it_stands() {
    for wrong in 0..3 {
        for flip in [Flip::Value(1), Flip::Lost] {
            let mut test = Return::of_empty_node(4, 10);
            test.flip(wrong, flip);
            test.begin();
            test.finish_like((wrong + 1) % 3);
            assert!(wrong == 2 || test.has_started_scrub(), "only the first two outline");
        }
    }
}

#[test]
fn a_dispute_of_the_only_two_sources_starts_a_scrub_and_ends_the_pull() {
    let mut test = Return::of_empty_node(3, 10);
    test.flip(1, Flip::Value(1));
    test.begin();
    test.until_files_are_pulled();
    assert!(test.has_started_scrub());
}

#[test]
fn an_unreadable_row_of_a_source_costs_that_source_and_one_of_the_receiver_the_method() {
    let mut test = Return::of_empty_node(3, 10);
    test.flip(1, Flip::Unreadable);
    test.begin();
    test.finish();

    let mut test = Return::of(3, RECORDS);
    test.cluster.edit("new=1");
    test.flip(2, Flip::Unreadable);
    test.begin();
    test.until_files_are_pulled();
}

#[test]
fn a_cancelled_pull_is_reported_as_failed() {
    let mut test = Return::of_empty_node(3, 1_000);
    test.begin();
    test.until_half_is_done();
    assert!(test.receiver.live().transfer().cancel());
    test.cluster.until(|| test.transfer().state == "Failed");
    assert!(matches!(test.receiver.reports.lock().last(), Some(Input::PullFailed { .. })));
    assert!(!test.receiver.live().transfer().cancel());
}

#[test]
fn files_give_way_only_if_they_are_slow_and_have_just_begun_and_several_members_can_serve() {
    const TOTAL: u64 = 1 << 30;
    let gives_way = |nodes, bytes_per_second, done_bytes| {
        let mut test = Return::of_empty_node(nodes, 10);
        test.offer(0, TOTAL);
        test.start_job();
        test.until_offer_is_passed_on();
        test.receiver.told_receiver.lock().clear();
        let status = TransferStatus {
            snapshot: ratoon_snapshot_proto::Digest::of(b"files"),
            index: 1,
            receiver: nodes,
            source: 1,
            state: TransferState::Pulling,
            total_bytes: TOTAL,
            done_bytes,
            bytes_per_second,
            resumed_from_bytes: 0,
            resumes: 0,
            resent_bytes: 0,
            discarded_bytes: 0,
            reused_bytes: 0,
            received_bytes: done_bytes,
            stall_reason: String::new(),
            message_bytes: 0,
            started_at: UnixTime::from_millis(1),
            finished_at: UnixTime::ZERO,
        };
        for _ in 0..2 {
            assert!(test.receiver.told_receiver.lock().is_empty());
            test.receiver.live().transfer().note_files(&Event::Progress(status.clone().into()));
            test.cluster.machine.pass(1_000);
        }
        let has_given_way = !test.receiver.told_receiver.lock().is_empty();
        has_given_way.then(|| test.finish().discarded_bytes)
    };
    assert_eq!(gives_way(3, 1 << 20, 2 << 20), Some(2 << 20));
    assert_eq!(gives_way(3, 100 << 20, 2 << 20), None);
    assert_eq!(gives_way(3, 1 << 20, TOTAL / 2), None);
    assert_eq!(gives_way(2, 1 << 20, 2 << 20), None);
}

#[test]
fn the_size_the_own_state_and_the_distance_choose_the_method() {
    let has_ranges = |nodes, round_trip_ms, own_mib: u64, total_mib: u64| {
        let mut test = Return::of_empty_node(nodes, 10);
        test.receiver.round_trip_ms.store(round_trip_ms, Ordering::Relaxed);
        test.offer(own_mib << 20, total_mib << 20);
        test.start_job();
        test.cluster.machine.pass(5_000);
        let method = test.offer(own_mib << 20, total_mib << 20);
        assert_eq!(method == Method::Ranges, test.transfer().method == "ranges");
        method == Method::Ranges
    };
    assert!(!has_ranges(3, 50, 1, 1), "the snapshot is small");
    assert!(has_ranges(3, 0, 10, 30), "most of the own state may be right");
    assert!(!has_ranges(3, 5, 10, 50), "it is near");
    assert!(has_ranges(3, 50, 10, 50), "it is far");
    assert!(!has_ranges(2, 50, 10, 50), "it has only one source");
}

#[test]
fn the_distance_is_no_reason_to_give_up_files_that_an_earlier_process_has_staged() {
    let test = Return::of(3, 0);
    test.receiver.live().transfer().note_staged_files();
    assert_eq!(test.offer(0, 50 << 20), Method::Files);
}

#[test]
fn a_node_that_knows_only_former_members_pulls_the_files_of_its_offer() {
    let mut test = Return::of_empty_node(3, 0);
    (0..2).for_each(|position| test.cluster.cut_off(position, true));
    assert_eq!(test.offer_of(NodeId(9), 10 << 20, 10 << 20), Method::Ranges);
    test.start_job();
    test.until_files_are_pulled();
}
