use ratoon_core::FEATURES;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::Index;
use ratoon_raft::Input;
use ratoon_replica::Live;
use ratoon_replica::flushes::{durable_index, flush_beyond, flush_deletions};
use ratoon_testkit::Replica;

fn node() -> (Replica, Live<MemoryState>) {
    let replica = Replica::with_collection();
    let live =
        Live::new(Some((1, replica.store.clone())), replica.state.register().clone(), FEATURES);
    (replica, live)
}

/// Leaves a deletion in memory, and returns its index.
fn write(replica: &mut Replica) -> Index {
    replica.edit("c", "k=v k-");
    replica.write_batch();
    replica.state.applied()
}

#[test]
fn a_flush_by_the_store_is_reported_instead_of_being_repeated() {
    let (mut replica, live) = node();
    let by_store = write(&mut replica);
    replica.store.flush().unwrap();
    let applied = write(&mut replica);
    for (known, durable) in [(by_store - 1, by_store), (by_store, applied)] {
        let reported = flush_beyond(&live, known).unwrap();
        assert!(matches!(reported, Input::Flushed { index, .. } if index == durable));
        assert_eq!(durable_index(&replica.store), Some(durable));
    }
}

#[test]
fn each_check_flushes_the_deletions_of_a_quiet_node() {
    let (mut replica, live) = node();
    for _ in 0..3 {
        let applied = write(&mut replica);
        flush_deletions(&live).unwrap();
        assert_eq!(durable_index(&replica.store), Some(applied));
    }
}

#[test]
fn after_another_flush_deletions_wait_for_one_more_check() {
    let (mut replica, live) = node();
    write(&mut replica);
    flush_deletions(&live).unwrap();
    let by_store = write(&mut replica);
    replica.store.flush().unwrap();
    let applied = write(&mut replica);
    for durable in [by_store, applied] {
        flush_deletions(&live).unwrap();
        assert_eq!(durable_index(&replica.store), Some(durable));
    }
}
