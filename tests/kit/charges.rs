//! Uploads and records of known sizes, and what a namespace is charged for them.

use prost::Message;
use ratoon_api::files::{Chunk, File};
use ratoon_model::pack::Pack;
use ratoon_model::proto::internal::v1::{AddChunks, NewPack, SweepChunks};
use ratoon_model::proto::v1;
use ratoon_model::types::ClusterTime;
use ratoon_quotas::accounts;
use ratoon_store::sizes::VERSION_OVERHEAD_BYTES;

use crate::*;

/// The size of each chunk, in bytes.
pub const SIZE: u64 = 10_000;

pub const DAY_MS: u64 = 86_400_000;

pub fn used(replica: &Replica, namespace: &str) -> u64 {
    accounts::quota_of(&replica.view(), &name(namespace)).unwrap().unwrap().used_bytes
}

/// With a key of one byte, a version with this value costs 100 bytes.
pub fn filling(letter: &str) -> String {
    letter.repeat(99 - VERSION_OVERHEAD_BYTES as usize)
}

pub fn content(byte: u8) -> Chunk {
    Chunk::new(vec![byte; SIZE as usize].into(), false).unwrap()
}

pub fn add(
    replica: &mut Replica,
    namespace: &str,
    add: AddChunks,
) -> Result<EncodedResponse, Failure> {
    replica.run(FileCommand::Add(AddChunks { namespace: namespace.into(), ..add }))
}

pub fn upload(
    replica: &mut Replica,
    namespace: &str,
    chunk: &Chunk,
) -> Result<EncodedResponse, Failure> {
    let deadline_ms = replica.clock_ms + replica.state.applied();
    let index =
        Pack::new(ClusterTime::from_millis(deadline_ms), vec![chunk.clone()]).pieces[0].clone();
    let pack = Some(NewPack { deadline_ms, index, holders: vec![1], store: String::new() });
    add(replica, namespace, AddChunks { pack, ..AddChunks::default() })
}

pub fn upload_list(
    replica: &mut Replica,
    namespace: &str,
    list: Vec<u8>,
) -> Result<Chunk, Failure> {
    let lists = vec![list.clone().into()];
    add(replica, namespace, AddChunks { lists, ..AddChunks::default() })?;
    Chunk::new(list.into(), true)
}

pub fn list_of(chunk: &Chunk) -> Vec<u8> {
    v1::ChunkList { chunks: vec![chunk.reference.clone()] }.encode_to_vec()
}

pub fn put_file(
    replica: &mut Replica,
    collection: &str,
    root: &Chunk,
) -> Result<EncodedResponse, Failure> {
    let chunks = vec![root.reference.clone()];
    let file = File { size: root.reference.size, chunks, ..File::default() };
    replica.run(write_to(collection, write("f", Condition::Always, file.put())))
}

/// `default/c` has a file with `content(0)`, and `lab/c` is empty. Neither has a history.
pub fn two_namespaces(pattern: &str, bytes_max: u64) -> Replica {
    let mut replica = Replica::new();
    replica.run(Command::create_namespace(name("lab"))).unwrap();
    for collection in ["c", "lab/c"] {
        replica.run(create_with_history(collection, 0)).unwrap();
    }
    upload(&mut replica, "default", &content(0)).unwrap();
    put_file(&mut replica, "c", &content(0)).unwrap();
    replica.run(Command::set_quota(pattern, bytes_max)).unwrap();
    replica
}

pub fn sweep_after(replica: &mut Replica, ms: u64) {
    replica.clock_ms += ms;
    replica.run(FileCommand::Sweep(SweepChunks { upload_ms: DAY_MS, grace_ms: 0 })).unwrap();
}
