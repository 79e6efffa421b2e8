use bytes::Bytes;
use ratoon_model::limits::GIB;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::{Code, NodeId};
use ratoon_replica::disk_use::{DiskUse, admit_pack, admit_rebuild};
use ratoon_testkit::memory::Machine;

#[test]
fn a_pack_must_fit_into_the_spare_bytes() {
    let pieces = [Bytes::from("abc"), Bytes::from("de")];
    assert_eq!(admit_pack(NodeId(1), 5, &pieces), Ok(()));
    assert_eq!(admit_pack(NodeId(1), 4, &pieces).unwrap_err().code, Code::DiskFull);
}

#[test]
fn a_rebuild_needs_more_spare_bytes_than_the_corrupt_state_has() {
    let db = Machine::default().found(1).db.clone();
    let bytes = db.approximate_bytes().unwrap();
    let empty = MemoryState::new();
    assert_eq!(admit_rebuild(bytes + 1, Some(&db), &empty), Ok(()));
    assert_eq!(admit_rebuild(bytes, Some(&db), &empty).unwrap_err().code, Code::DiskFull);
    assert_eq!(admit_rebuild(1, Some(&db), &db), Ok(()), "all is staged already");
}

#[test]
fn the_reserve_grows_with_the_largest_compaction() {
    let gib = GIB as u64;
    let spare = |state| DiskUse { free: 3 * gib, state, unflushed: 5 }.spare_bytes(10);
    assert_eq!(spare(0), 3 * gib - 15);
    assert_eq!(spare(100), 3 * gib - 105);
    assert_eq!(spare(500 * gib), 2 * gib - 5);
    assert_eq!(DiskUse { free: 9, state: 0, unflushed: 0 }.spare_bytes(10), 0);
}
