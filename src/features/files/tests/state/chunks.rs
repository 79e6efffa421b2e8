//! The rows of chunks and packs: what keeps a chunk, when it is swept, and which packs are refused.

use bytes::Bytes;
use prost::Message;
use ratoon_api::files::{Chunk, File};
use ratoon_files::state::messages::PackRow;
use ratoon_files::state::read;
use ratoon_model::pack::{Pack, PackId, StoredChunk};
use ratoon_model::proto::internal::v1::{AddChunks, HoldPacks, NewPack, SweepChunks};
use ratoon_model::proto::v1::ChunkList;
use ratoon_model::types::ClusterTime;
use ratoon_testkit::*;

const UPLOAD_MS: u64 = 100;
const GRACE_MS: u64 = 10;

fn chunk(content: &'static str) -> Chunk {
    Chunk::new(Bytes::from(content), false).unwrap()
}

fn new_pack(deadline_ms: u64, chunks: &[&Chunk]) -> (PackId, NewPack) {
    let pack =
        Pack::new(ClusterTime::from_millis(deadline_ms), chunks.iter().copied().cloned().collect());
    let index = pack.pieces[0].clone();
    (pack.id, NewPack { deadline_ms, index, holders: vec![1], store: String::new() })
}

/// Each command is followed by a recount of all references.
fn run(replica: &mut Replica, command: FileCommand) -> Result<EncodedResponse, Failure> {
    let reply = replica.run(command);
    read::check_references(&replica.view()).unwrap();
    reply
}

fn add(replica: &mut Replica, add: AddChunks) -> Result<EncodedResponse, Failure> {
    run(replica, FileCommand::Add(AddChunks { namespace: "default".into(), ..add }))
}

fn add_pack(replica: &mut Replica, pack: NewPack) -> Result<EncodedResponse, Failure> {
    add(replica, AddChunks { pack: Some(pack), ..AddChunks::default() })
}

/// Every upload gets another deadline, and so another pack.
pub fn upload(replica: &mut Replica, chunks: &[&Chunk]) -> PackId {
    let (id, pack) = new_pack(replica.clock_ms + replica.state.applied(), chunks);
    add_pack(replica, pack).unwrap();
    id
}

fn put_file(replica: &mut Replica, root: &Chunk) -> Result<EncodedResponse, Failure> {
    let file =
        File { size: root.reference.size, chunks: vec![root.reference.clone()], ..File::default() };
    replica.write(vec![write("f", Condition::Always, file.put())])
}

/// Returns the number of deleted chunks.
fn sweep_after(replica: &mut Replica, ms: u64) -> u64 {
    replica.clock_ms += ms;
    let sweep = SweepChunks { upload_ms: UPLOAD_MS, grace_ms: GRACE_MS };
    decoded::<Purged>(run(replica, FileCommand::Sweep(sweep))).rows
}

fn report(replica: &mut Replica, hold: HoldPacks) {
    run(replica, FileCommand::Hold(HoldPacks { node: 1, ..hold })).unwrap();
}

fn pack_row(replica: &Replica, id: PackId) -> Option<PackRow> {
    read::pack(&replica.view(), id).unwrap()
}

#[test]
fn an_unused_chunk_is_swept_with_its_pack_after_the_time_of_an_upload() {
    let mut replica = Replica::with_collection();
    let id = upload(&mut replica, &[&chunk("one")]);
    assert_eq!(sweep_after(&mut replica, UPLOAD_MS - 1), 0);
    assert_eq!(sweep_after(&mut replica, 1), 1);
    assert_eq!(pack_row(&replica, id), None);
    assert_refused(put_file(&mut replica, &chunk("one")), Code::ChunkMissing);
}

#[test]
fn an_upload_that_names_a_known_chunk_renews_it_unless_it_is_gone() {
    let mut replica = Replica::with_collection();
    upload(&mut replica, &[&chunk("one")]);
    let renewal = AddChunks { known: vec![chunk("one").reference.digest], ..AddChunks::default() };
    replica.clock_ms += UPLOAD_MS - 1;
    add(&mut replica, renewal.clone()).unwrap();
    assert_eq!(sweep_after(&mut replica, UPLOAD_MS - 1), 0);
    assert_eq!(sweep_after(&mut replica, 1), 1);
    assert_refused(add(&mut replica, renewal), Code::Unavailable);
}

#[test]
fn a_chunk_outlives_the_last_version_of_its_file_by_the_grace_time() {
    let mut replica = Replica::with_history(0);
    upload(&mut replica, &[&chunk("one")]);
    put_file(&mut replica, &chunk("one")).unwrap();
    replica.edit("c", "f=plain");
    assert_eq!(sweep_after(&mut replica, UPLOAD_MS), 0);
    replica.run_steps_after(60_000);
    assert_eq!(sweep_after(&mut replica, GRACE_MS - 1), 0);
    assert_eq!(sweep_after(&mut replica, 1), 1);
}

#[test]
fn a_list_needs_its_children_and_references_them_once() {
    let mut replica = Replica::with_collection();
    let list = ChunkList { chunks: vec![chunk("one").reference] }.encode_to_vec();
    let with_list = AddChunks { lists: vec![list.into()], ..AddChunks::default() };
    assert_refused(add(&mut replica, with_list.clone()), Code::ChunkMissing);
    upload(&mut replica, &[&chunk("one")]);
    add(&mut replica, with_list.clone()).unwrap();
    add(&mut replica, with_list).unwrap();
    assert_eq!(sweep_after(&mut replica, UPLOAD_MS), 1, "the list");
    assert_eq!(sweep_after(&mut replica, GRACE_MS), 1, "its child");
}

#[test]
fn a_pack_is_refused_after_its_deadline_without_a_quorum_or_with_a_bad_index() {
    let mut replica = Replica::with_collection();
    let (_, late) = new_pack(replica.clock_ms - 1, &[&chunk("one")]);
    assert_refused(add_pack(&mut replica, late), Code::Unavailable);
    let (_, good) = new_pack(replica.clock_ms, &[&chunk("one")]);
    let on_a_minority = NewPack { holders: vec![2], ..good.clone() };
    assert_refused(add_pack(&mut replica, on_a_minority), Code::Unavailable);
    let malformed = NewPack { index: "bad".into(), ..good.clone() };
    assert_refused(add_pack(&mut replica, malformed), Code::InvalidArgument);
    add_pack(&mut replica, good).unwrap();
}

#[test]
fn a_second_upload_replaces_a_chunk_only_if_its_pack_is_corrupt() {
    let mut replica = Replica::with_collection();
    let first = upload(&mut replica, &[&chunk("one")]);
    let second = upload(&mut replica, &[&chunk("one")]);
    assert_eq!(pack_row(&replica, second), None);
    report(&mut replica, HoldPacks { corrupt: vec![first.to_bytes()], ..HoldPacks::default() });
    assert_eq!(read::describe_storage(&replica.view()).unwrap().corrupt_packs, 1);
    let third = upload(&mut replica, &[&chunk("one")]);
    assert_eq!(read::locate(&replica.view(), &[chunk("one").reference]).unwrap().0, third);
    assert_eq!(read::describe_storage(&replica.view()).unwrap().corrupt_packs, 0);
}

#[test]
fn a_rewritten_pack_takes_the_live_chunks_and_revives_no_swept_one() {
    let mut replica = Replica::with_collection();
    let live = chunk("live");
    let dead = chunk("swept");
    let old = upload(&mut replica, &[&live, &dead]);
    put_file(&mut replica, &live).unwrap();
    assert_eq!(sweep_after(&mut replica, UPLOAD_MS), 1);
    assert_eq!(read::storage(&replica.view()).unwrap().dead_bytes, 5);
    let (new, pack) = new_pack(replica.clock_ms, &[&dead, &live]);
    let rewrite =
        AddChunks { pack: Some(pack), replaces: vec![old.to_bytes()], ..AddChunks::default() };
    add(&mut replica, rewrite).unwrap();
    assert_eq!(pack_row(&replica, old), None);
    assert_eq!(pack_row(&replica, new).unwrap().live_bytes, 4);
    assert_eq!(read::chunk(&replica.view(), &dead.reference).unwrap(), None);
}

#[test]
fn the_last_holder_of_a_pack_stays_until_the_corruption_is_certain() {
    let mut replica = Replica::with_collection();
    let id = upload(&mut replica, &[&chunk("one")]);
    let ids = || vec![id.to_bytes()];
    for (hold, holders, is_corrupt) in [
        (HoldPacks { lost: ids(), ..HoldPacks::default() }, vec![1], false),
        (HoldPacks { corrupt: ids(), ..HoldPacks::default() }, vec![], true),
        (HoldPacks { held: ids(), ..HoldPacks::default() }, vec![1], false),
    ] {
        report(&mut replica, hold);
        let row = pack_row(&replica, id).unwrap();
        assert_eq!((row.holders, row.is_corrupt), (holders, is_corrupt));
    }
}

#[test]
fn the_bytes_that_compression_saves_are_counted() {
    let mut replica = Replica::new();
    let text = Chunk::new("text ".repeat(200).into(), false).unwrap();
    let pack = Pack::of_stored(ClusterTime::MAX, vec![StoredChunk::new(text)]);
    let new = NewPack { index: pack.pieces[0].clone(), ..new_pack(u64::MAX, &[]).1 };

    add_pack(&mut replica, new).unwrap();
    let storage = read::storage(&replica.view()).unwrap();
    let stored = pack.pieces[1].len() as u64;
    assert_eq!((storage.bytes, storage.saved_bytes), (stored, 1_000 - stored));
    assert_eq!(sweep_after(&mut replica, UPLOAD_MS), 1);
    assert_eq!(read::storage(&replica.view()).unwrap().saved_bytes, 0);
}
