//! Tests of the store and the staging area on real files.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use ratoon_snapshot_proto::limits::BLOCK_BYTES_DEFAULT;
use ratoon_snapshot_proto::limits::{CHUNK_BYTES_MIN, GIB, MIB};
use ratoon_snapshot_proto::manifest::sum_bytes;
use ratoon_snapshot_proto::manifest::{Manifest, encode_manifest};
use ratoon_snapshot_proto::receiver::{Finding, Origin, RecordedPart};
use ratoon_snapshot_proto::staging::Basis;
use ratoon_snapshot_proto::{
    ChunkSet, ClusterId, Digest, Instant, NodeId, PartialChunk, PullCounters, PullRecord,
    SnapshotId, SnapshotReference, SnapshotSource, TransferState, UnixTime,
};
use tempfile::TempDir;

use super::*;
use crate::Logger;

const CLUSTER: ClusterId = ClusterId([3; 16]);
const CHUNK: usize = CHUNK_BYTES_MIN as usize;

fn logger() -> Logger {
    Logger::default()
}

fn open_store(root: &Path) -> SnapshotManager {
    let staging = open_staging(&root.join("incoming"));
    SnapshotManager::open(root, staging, PinPolicy::default(), logger()).unwrap()
}

fn open_staging(root: &Path) -> Staging {
    let options = StagingOptions { reserve_bytes: 0, ..StagingOptions::default() };
    Staging::open(root, options, logger()).unwrap()
}

/// Pseudorandom bytes without zeros.
fn content(seed: u8, bytes: usize) -> Vec<u8> {
    let mut state = u32::from(seed) + 1;
    let next = |_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8 | 1
    };
    (0..bytes).map(next).collect()
}

fn is_immutable(name: &str) -> bool {
    name.ends_with(".sst")
}

fn build_manifest(
    directory: &Path,
    options: BuildOptions,
    cache: &DigestCache,
) -> Result<Manifest, StoreError> {
    super::build_manifest(directory, list_files(directory)?, options, cache)
}

fn build_options(index: u64, generation: u64) -> BuildOptions {
    BuildOptions {
        cluster: CLUSTER,
        index,
        term: 2,
        metadata: Bytes::new(),
        chunk_bytes: CHUNK_BYTES_MIN,
        generation,
        is_immutable,
        created_at: UnixTime::from_millis(index),
    }
}

/// Saves a checkpoint in the store.
fn save(store: &SnapshotManager, index: u64, files: &[(&str, Vec<u8>)]) -> SnapshotMeta {
    let directory = store.building_directory().unwrap();
    fs::create_dir(&directory).unwrap();
    for (name, bytes) in files {
        fs::write(directory.join(name), bytes).unwrap();
    }
    let manifest = build_manifest(&directory, build_options(index, 1), store.digests()).unwrap();
    store.save(&directory, &manifest, Instant::ZERO).unwrap()
}

fn checkpoint(seed: u8) -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("000012.sst", content(seed, 2 * CHUNK + 77)),
        ("000013.sst", content(seed.wrapping_add(1), 900)),
        ("CURRENT", b"MANIFEST-000005\n".to_vec()),
        ("MANIFEST-000005", content(seed.wrapping_add(2), 300)),
        ("OPTIONS-000007", Vec::new()),
    ]
}

fn names(root: &Path) -> Vec<String> {
    let entries = fs::read_dir(root).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn a_saved_snapshot_survives_a_restart() {
    let root = TempDir::new().unwrap();
    let files = checkpoint(1);
    let meta = save(&open_store(root.path()), 40, &files);
    let store = open_store(root.path());
    assert_eq!(store.list(), std::slice::from_ref(&meta));
    assert_eq!((meta.index, meta.term, meta.parts), (40, 2, 5));
    let stored = store.manifest(meta.id).unwrap();
    for (position, part) in stored.manifest.parts.iter().enumerate() {
        let reader = store.open_part(meta.id, position as u32).unwrap();
        let bytes = reader.read_at(0, part.bytes as usize).unwrap();
        assert_eq!(bytes, files.iter().find(|(name, _)| *name == part.name).unwrap().1);
    }
    assert_eq!(
        store.verify(meta.id, &|| true).unwrap(),
        VerifyReport { bytes: meta.bytes, problems: vec![] }
    );
    store.remove(meta.id).unwrap();
    assert!(matches!(store.manifest(meta.id), Err(StoreError::Unknown(_))));
    assert_eq!(names(root.path()), ["digests", "incoming"]);
}

#[test]
fn saving_the_same_state_twice_stores_one_snapshot() {
    let root = TempDir::new().unwrap();
    let store = open_store(root.path());
    let first = save(&store, 40, &checkpoint(1));
    assert_eq!(save(&store, 40, &checkpoint(1)), first);
    assert_eq!(names(root.path()).len(), 3, "one snapshot, the digest cache, the staging area");
}

#[test]
fn corrupt_snapshots_are_quarantined_at_start_and_do_not_prevent_it() {
    // camunda #6894: a partial or corrupt snapshot on disk prevents the start.
    let root = TempDir::new().unwrap();
    let store = open_store(root.path());
    let bad_manifest = save(&store, 40, &checkpoint(1)).id.to_string();
    let short_part = save(&store, 41, &checkpoint(2)).id.to_string();
    drop(store);
    let manifest = root.path().join(&bad_manifest).join("manifest");
    let mut bytes = fs::read(&manifest).unwrap();
    bytes[9] ^= 1;
    fs::write(&manifest, bytes).unwrap();
    fs::write(root.path().join(&short_part).join("parts/000012.sst"), b"short").unwrap();
    fs::create_dir_all(root.path().join("building-3/parts")).unwrap();
    fs::write(root.path().join("building-3/parts/000012.sst"), b"half").unwrap();
    fs::create_dir(root.path().join("removing-x")).unwrap();
    fs::write(root.path().join("notes.txt"), b"somebody's").unwrap();
    fs::create_dir(root.path().join("00".repeat(32))).unwrap();

    let store = open_store(root.path());
    assert_eq!(store.list(), []);
    let good = save(&store, 42, &checkpoint(3));
    assert_eq!(store.list(), [good]);
    let left = names(root.path());
    assert!(left.contains(&format!("corrupt-0-{bad_manifest}")), "{left:?}");
    assert!(left.contains(&format!("corrupt-0-{short_part}")), "{left:?}");
    assert!(left.contains(&"notes.txt".to_owned()), "{left:?}");
    assert!(!left.iter().any(|name| name.starts_with("building-")), "{left:?}");
}

#[test]
fn a_snapshot_with_unreadable_metadata_is_never_deleted() {
    // nats-server #7556: corrupt snapshot metadata on a minority, data deleted.
    let root = TempDir::new().unwrap();
    let id = save(&open_store(root.path()), 40, &checkpoint(1)).id.to_string();
    for boot in 0..3 {
        let path = root.path().join(&id);
        if boot > 0 {
            // An operator restores it without repairing it.
            fs::rename(root.path().join(format!("corrupt-{}-{id}", boot - 1)), &path).unwrap();
            fs::create_dir(root.path().join(format!("corrupt-{}-{id}", boot - 1))).unwrap();
        }
        fs::write(path.join("manifest"), b"").unwrap();
        let store = open_store(root.path());
        assert_eq!(store.list(), []);
        let kept = root.path().join(format!("corrupt-{boot}-{id}")).join("parts/000012.sst");
        assert_eq!(fs::read(kept).unwrap(), checkpoint(1)[0].1, "boot {boot}");
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn repeated_snapshots_do_not_fill_the_disk() {
    // tikv #10930: 4 h of regenerated snapshots fill the disk.
    let root = TempDir::new().unwrap();
    let store = open_store(root.path());
    let pinned = save(&store, 1, &checkpoint(0)).id;
    store.pin(pinned, 7, Instant::ZERO).unwrap();
    for index in 2..60 {
        save(&store, index, &checkpoint(index as u8));
    }
    let left: Vec<(u64, Vec<NodeId>)> =
        store.list().into_iter().map(|meta| (meta.index, meta.pinned_for)).collect();
    assert_eq!(left, [(59, vec![]), (58, vec![]), (1, vec![7])]);
    assert_eq!(names(root.path()).len(), 5);
    store.unpin(7);
    assert_eq!(store.retain(Instant::from_millis(1)).removed, [pinned]);
    // Pinning a removed snapshot fails, so that nobody relies on the pin.
    assert!(matches!(store.pin(pinned, 7, Instant::from_millis(1)), Err(StoreError::Unknown(_))));
}

#[test]
fn a_slow_receiver_cannot_pin_snapshots_without_limit() {
    // cockroach #76295: a slow receiver with an unlimited pin fills the leader's disk.
    let root = TempDir::new().unwrap();
    let policy = PinPolicy { keep: 1, pinned_bytes_max: 1, pin_idle_max: Duration::from_secs(1) };
    let staging = open_staging(&root.path().join("incoming"));
    let store = SnapshotManager::open(root.path(), staging, policy, logger()).unwrap();
    let pinned = save(&store, 1, &checkpoint(1)).id;
    store.pin(pinned, 7, Instant::ZERO).unwrap();
    save(&store, 2, &checkpoint(2));
    let left: Vec<u64> = store.list().into_iter().map(|meta| meta.index).collect();
    assert_eq!(left, [2], "over its byte budget");
}

#[test]
fn an_sst_with_a_cached_digest_is_not_read_again() {
    let root = TempDir::new().unwrap();
    let cache = DigestCache::default();
    let directory = root.path().join("checkpoint");
    fs::create_dir(&directory).unwrap();
    let sst = directory.join("000012.sst");
    fs::write(&sst, content(1, 5_000)).unwrap();
    let first = build_manifest(&directory, build_options(1, 1), &cache).unwrap();
    // Corruption below the file system changes only bytes, not metadata.
    let modified = fs::metadata(&sst).unwrap().modified().unwrap();
    let file = fs::OpenOptions::new().write(true).open(&sst).unwrap();
    file.write_all_at(b"rot", 100).unwrap();
    file.set_modified(modified).unwrap();
    let cache = DigestCache::decode(&cache.encode()).unwrap();
    let again = build_manifest(&directory, build_options(1, 1), &cache).unwrap();
    assert_eq!(again.parts, first.parts, "the checksums are those computed when the file was new");
    // A file with the same name in another generation is a different file.
    let other = build_manifest(&directory, build_options(1, 2), &cache).unwrap();
    assert_ne!(other.parts, first.parts);
}

#[test]
fn a_reused_file_name_gets_a_new_digest() {
    let root = TempDir::new().unwrap();
    let cache = DigestCache::default();
    let directory = root.path().join("checkpoint");
    fs::create_dir(&directory).unwrap();
    let sst = directory.join("000012.sst");
    fs::write(&sst, content(1, 5_000)).unwrap();
    build_manifest(&directory, build_options(1, 1), &cache).unwrap();
    fs::write(directory.join("new"), content(2, 5_000)).unwrap();
    fs::rename(directory.join("new"), &sst).unwrap();
    let manifest = build_manifest(&directory, build_options(1, 1), &cache).unwrap();
    assert_eq!(manifest.parts[0].digest, Digest::of(&content(2, 5_000)));
}

#[test]
fn a_corrupt_block_shared_with_the_live_state_is_detected() {
    // Checkpoints share inodes with the live state, so a corrupt block affects both.
    let root = TempDir::new().unwrap();
    let store = open_store(root.path());
    let live = root.path().join("live.sst");
    fs::write(&live, content(1, 3 * CHUNK)).unwrap();
    let directory = store.building_directory().unwrap();
    fs::create_dir(&directory).unwrap();
    fs::hard_link(&live, directory.join("000012.sst")).unwrap();
    let manifest = build_manifest(&directory, build_options(1, 1), store.digests()).unwrap();
    let id = store.save(&directory, &manifest, Instant::ZERO).unwrap().id;
    let file = fs::OpenOptions::new().write(true).open(&live).unwrap();
    file.write_all_at(&[0], CHUNK as u64 + 9).unwrap();
    let report = store.verify(id, &|| true).unwrap();
    assert_eq!(report.problems, ["part 000012.sst has the wrong digest; bad chunks: 1"]);
    store.set_aside(id, "rot").unwrap();
    assert_eq!(store.list(), []);
    assert!(
        names(root.path()).contains(&format!("corrupt-0-{id}")),
        "its files are kept for inspection"
    );

    // The next checkpoint hard-links the same file. It must not be offered with the corrupt block.
    let directory = store.building_directory().unwrap();
    fs::create_dir(&directory).unwrap();
    fs::hard_link(&live, directory.join("000012.sst")).unwrap();
    let error = build_manifest(&directory, build_options(2, 1), store.digests()).unwrap_err();
    assert!(error.to_string().contains("the live state shares it"), "{error}");
}

#[test]
fn a_checkpoint_with_unexpected_files_is_refused() {
    let root = TempDir::new().unwrap();
    let cache = DigestCache::default();
    let directory = root.path().join("checkpoint");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("CURRENT"), b"x").unwrap();
    symlink("/etc/passwd", directory.join("000010.sst")).unwrap();
    let error = build_manifest(&directory, build_options(1, 1), &cache).unwrap_err();
    assert!(matches!(error, StoreError::Unexpected(_)), "{error}");
}

#[test]
fn below_the_reserve_no_snapshot_is_built_but_a_pulled_one_is_stored() {
    let root = TempDir::new().unwrap();
    let options = StagingOptions {
        reserve_bytes: 1_000,
        free_bytes: Arc::new(|_| Ok(999)),
        ..StagingOptions::default()
    };
    let staging = Staging::open(&root.path().join("incoming"), options, logger()).unwrap();
    let store =
        SnapshotManager::open(root.path(), staging, PinPolicy::default(), logger()).unwrap();
    assert!(store.building_directory().unwrap_err().is_disk_full());

    let pulled = store.adopt_assembled(|directory| {
        fs::create_dir(directory).unwrap();
        fs::write(directory.join("000012.sst"), content(1, 900)).unwrap();
        build_manifest(directory, build_options(7, 1), &DigestCache::default())
    });
    let id = pulled.unwrap().id();
    assert_eq!(open_store(root.path()).metadata(id).unwrap().index, 7);
}

fn manifest_of(index: u64, files: &[(&str, Vec<u8>)]) -> Manifest {
    let part = |(name, bytes): &(&str, Vec<u8>)| sum_bytes(bytes, CHUNK_BYTES_MIN).into_part(*name);
    Manifest {
        cluster: CLUSTER,
        index,
        term: 2,
        metadata: Bytes::new(),
        chunk_bytes: CHUNK_BYTES_MIN,
        parts: files.iter().map(part).collect(),
        created_at: UnixTime::ZERO,
    }
}

struct Staged {
    _root: TempDir,
    path: PathBuf,
    staging: Staging,
    pull: StagedPull,
    manifest: Arc<Manifest>,
    encoded: Bytes,
    id: SnapshotId,
}

fn stage(files: &[(&str, Vec<u8>)]) -> Staged {
    let root = TempDir::new().unwrap();
    let path = root.path().join("incoming");
    let staging = open_staging(&path);
    let manifest = Arc::new(manifest_of(40, files));
    let (id, encoded) = encode_manifest(&manifest).unwrap();
    let (pull, record) = staging.begin(id, &encoded, Arc::clone(&manifest)).unwrap();
    assert_eq!(record, None);
    Staged { _root: root, path, staging, pull, manifest, encoded, id }
}

impl Staged {
    fn record(&self) -> PullRecord {
        let parts = self.manifest.parts.len() as u32;
        PullRecord {
            reference: SnapshotReference {
                id: self.id,
                cluster: CLUSTER,
                total_bytes: self.manifest.total_bytes(),
                parts,
                manifest_bytes: self.encoded.len() as u64,
                sources: vec![SnapshotSource { node: 1, address: "a:1".to_owned() }],
            },
            index: 40,
            message_bytes: 0,
            counters: PullCounters::default(),
            state: TransferState::Pulling,
            finished_at: UnixTime::ZERO,
            complete: ChunkSet::new(parts),
            verified: ChunkSet::new(parts),
            incomplete: Vec::new(),
            partial: Vec::new(),
        }
    }

    fn reopen(&mut self) -> Option<PullRecord> {
        let (pull, record) =
            self.staging.begin(self.id, &self.encoded, Arc::clone(&self.manifest)).unwrap();
        self.pull = pull;
        record
    }
}

#[test]
fn a_staged_pull_is_found_after_a_restart_with_its_record_and_manifest() {
    let files = [("000012.sst", content(1, CHUNK + 10))];
    let mut staged = stage(&files);
    assert!(staged.staging.found().is_empty(), "no record was written yet");
    staged.pull.write(0, 0, &files[0].1).unwrap();
    let record = staged.record();
    staged.pull.persist(&[0], &record).unwrap();
    let found = staged.staging.found();
    assert_eq!(found.len(), 1);
    assert_eq!((&found[0].record, found[0].durable), (&record, false));
    assert_eq!(found[0].manifest.as_ref().unwrap(), &staged.encoded);
    assert_eq!(staged.reopen(), Some(record.clone()));
    staged.pull.finish(&record).unwrap();
    assert!(staged.staging.found()[0].durable);
    assert_eq!(
        fs::read(staged.staging.durable_parts(staged.id).join("000012.sst")).unwrap(),
        files[0].1
    );
}

#[test]
fn chunks_missing_in_the_record_are_kept_if_their_checksum_matches() {
    let bytes = content(1, 4 * CHUNK + 100);
    let staged = stage(&[("000012.sst", bytes.clone())]);
    // Chunks 0, 2 and 4 (short) are complete, 1 is missing, 3 is incomplete.
    staged.pull.write(0, 0, &bytes[..CHUNK]).unwrap();
    staged.pull.write(0, 2 * CHUNK as u64, &bytes[2 * CHUNK..3 * CHUNK + 5_000]).unwrap();
    staged.pull.write(0, 4 * CHUNK as u64, &bytes[4 * CHUNK..]).unwrap();
    let finding =
        staged.pull.inspect(0, BLOCK_BYTES_DEFAULT, &RecordedPart::default(), &[]).unwrap();
    let Finding::Staged { chunks, prefixes, .. } = finding else { panic!("not whole") };
    assert_eq!((0..5).filter(|n| chunks.contains(*n)).collect::<Vec<u32>>(), [0, 2, 4]);
    assert_eq!(prefixes.len(), 1);
    assert_eq!((prefixes[0].chunk, prefixes[0].bytes, prefixes[0].delivered), (3, 5_000, 5_000));
    assert_eq!(prefixes[0].crc32c, crc32c::crc32c(&bytes[3 * CHUNK..3 * CHUNK + 5_000]));
}

#[test]
fn a_complete_but_corrupt_chunk_is_discarded_and_counts_as_delivered() {
    let bytes = content(1, CHUNK);
    let staged = stage(&[("000012.sst", bytes.clone())]);
    let mut wrong = bytes;
    wrong[7] ^= 2;
    staged.pull.write(0, 0, &wrong).unwrap();
    let recorded = PartialChunk { part: 0, chunk: 0, staged: 10, delivered: 20 };
    let recorded = RecordedPart { partial: vec![recorded], ..RecordedPart::default() };
    let Finding::Staged { chunks, prefixes, .. } =
        staged.pull.inspect(0, BLOCK_BYTES_DEFAULT, &recorded, &[]).unwrap()
    else {
        panic!("not whole")
    };
    assert_eq!(chunks.count(), 0);
    assert_eq!((prefixes[0].bytes, prefixes[0].delivered), (0, CHUNK as u32));
}

#[test]
fn a_part_is_reused_by_content_and_never_by_name() {
    // kvrocks, hashicorp/raft: files were reused by name, and the checksum was computed over the
    // bytes just written.
    let bytes = content(1, CHUNK + 5);
    let staged = stage(&[("000012.sst", bytes.clone())]);
    let elsewhere = staged.path.join("000012.sst");
    let candidates = [Basis {
        origin: Origin::Store,
        source: PartSource::File(elsewhere.clone()),
        may_link: true,
    }];
    // The right name and length, but the wrong bytes.
    fs::write(&elsewhere, content(9, CHUNK + 5)).unwrap();
    let finding =
        staged.pull.inspect(0, BLOCK_BYTES_DEFAULT, &RecordedPart::default(), &candidates).unwrap();
    assert!(matches!(finding, Finding::Staged { ref chunks, .. } if chunks.count() == 0));
    assert!(!staged.path.join(staged.id.to_string()).join("partial/000012.sst").exists());
    fs::write(&elsewhere, &bytes).unwrap();
    let finding =
        staged.pull.inspect(0, BLOCK_BYTES_DEFAULT, &RecordedPart::default(), &candidates).unwrap();
    assert_eq!(finding, Finding::Verified(Origin::Store));
    // Staged writes must never reach a stored snapshot's file.
    staged.pull.write(0, 0, b"overwritten").unwrap();
    assert_eq!(fs::read(&elsewhere).unwrap(), bytes);
}

/// Stages a second snapshot that shares a part with the first, but has none of its bytes yet. Also
/// returns the part's file in the first snapshot.
fn newer_offer(staged: &Staged, bytes: &[u8]) -> (StagedPull, Vec<Basis<PartSource>>) {
    let manifest = Arc::new(manifest_of(41, &[("000099.sst", bytes.to_vec())]));
    let (id, encoded) = encode_manifest(&manifest).unwrap();
    let (pull, _) = staged.staging.begin(id, &encoded, manifest.clone()).unwrap();
    let root = staged.path.with_file_name("stored");
    let snapshots =
        SnapshotManager::open(&root, staged.staging.clone(), PinPolicy::default(), logger());
    (pull, Bases::find(&snapshots.unwrap(), id, manifest).of(0, None))
}

#[test]
fn an_incomplete_part_of_another_snapshot_is_reused_chunk_by_chunk() {
    let bytes = content(1, 3 * CHUNK);
    let staged = stage(&[("000012.sst", bytes.clone())]);
    staged.pull.write(0, 0, &bytes[..CHUNK + 500]).unwrap();
    let (newer, elsewhere) = newer_offer(&staged, &bytes);
    let finding =
        newer.inspect(0, BLOCK_BYTES_DEFAULT, &RecordedPart::default(), &elsewhere).unwrap();
    let Finding::Staged { chunks, reused, .. } = finding else { panic!("{finding:?}") };
    assert_eq!((0..3).filter(|n| chunks.contains(*n)).collect::<Vec<u32>>(), [0]);
    assert_eq!(reused.of_other_pulls, CHUNK as u64);
    newer.write(0, CHUNK as u64, &bytes[CHUNK..]).unwrap();
    assert_eq!(newer.check(0).unwrap().digest, Digest::of(&bytes));
}

#[test]
fn a_corrupt_candidate_file_does_not_affect_staged_chunks() {
    let bytes = content(1, 3 * CHUNK);
    let staged = stage(&[("000012.sst", bytes.clone())]);
    staged.pull.write(0, 0, &content(9, 3 * CHUNK)).unwrap();
    let (newer, elsewhere) = newer_offer(&staged, &bytes);
    newer.write(0, 0, &bytes[..CHUNK]).unwrap();
    let finding =
        newer.inspect(0, BLOCK_BYTES_DEFAULT, &RecordedPart::default(), &elsewhere).unwrap();
    assert!(matches!(finding, Finding::Staged { ref chunks, .. } if chunks.contains(0)));
    newer.write(0, CHUNK as u64, &bytes[CHUNK..]).unwrap();
    assert_eq!(newer.check(0).unwrap().digest, Digest::of(&bytes));
}

fn flip_bit(path: &Path, offset: u64) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 8], offset).unwrap();
}

#[test]
fn a_restart_discards_only_the_corrupt_chunk_of_a_verified_part() {
    let bytes = content(1, 3 * CHUNK);
    let staged = stage(&[("000012.sst", bytes.clone())]);
    staged.pull.write(0, 0, &bytes).unwrap();
    let recorded = RecordedPart { verified: true, complete: true, ..RecordedPart::default() };
    let finding = staged.pull.inspect(0, BLOCK_BYTES_DEFAULT, &recorded, &[]).unwrap();
    assert_eq!(finding, Finding::Verified(Origin::Here));
    let partial = staged.path.join(staged.id.to_string()).join("partial");
    flip_bit(&partial.join("000012.sst"), CHUNK as u64 + 3);
    let Finding::Staged { chunks, .. } =
        staged.pull.inspect(0, BLOCK_BYTES_DEFAULT, &recorded, &[]).unwrap()
    else {
        panic!("a corrupt part was accepted")
    };
    assert_eq!((0..3).filter(|n| chunks.contains(*n)).collect::<Vec<u32>>(), [0, 2]);
}

#[test]
fn a_durable_snapshot_is_verified_again_after_a_restart() {
    let bytes = content(1, 2 * CHUNK);
    let staged = stage(&[("000012.sst", bytes.clone())]);
    staged.pull.write(0, 0, &bytes).unwrap();
    staged.pull.finish(&staged.record()).unwrap();
    assert!(staged.staging.found()[0].durable);
    flip_bit(&staged.staging.durable_parts(staged.id).join("000012.sst"), 5);
    assert!(!staged.staging.found()[0].durable);
}

#[test]
fn a_check_names_the_corrupt_chunk_of_a_staged_part() {
    let bytes = content(1, 3 * CHUNK);
    let staged = stage(&[("000012.sst", bytes.clone())]);
    staged.pull.write(0, 0, &bytes).unwrap();
    assert_eq!(staged.pull.check(0).unwrap().digest, Digest::of(&bytes));
    staged.pull.write(0, CHUNK as u64 + 3, &[0]).unwrap();
    assert_eq!(staged.pull.check(0).unwrap().bad_chunks, [1]);
    fs::remove_file(staged.path.join(staged.id.to_string()).join("partial/000012.sst")).unwrap();
    assert_eq!(staged.pull.check(0).unwrap().bad_chunks, [0, 1, 2]);
}

#[test]
fn zeros_leave_holes_and_replace_data() {
    let mut bytes = vec![0; 2 * CHUNK];
    bytes[5_000..6_000].fill(1);
    let staged = stage(&[("data.mdb", bytes.clone())]);
    staged.pull.write(0, 100_000, &[9; 10]).unwrap();
    staged.pull.write(0, 0, &bytes[..777]).unwrap();
    staged.pull.write(0, 777, &bytes[777..]).unwrap();
    assert_eq!(staged.pull.check(0).unwrap().digest, Digest::of(&bytes));

    let empty = stage(&[("data.mdb", bytes.clone())]);
    empty.pull.write(0, 0, &bytes).unwrap();
    assert!(fs::metadata(empty.pull.path(0)).unwrap().blocks() * 512 <= 16_384);
}

#[test]
fn positions_beyond_4_gib_are_kept() {
    // kafka: 32-bit positions fail above 2 GiB.
    let bytes = 5 * GIB as u64 + 123;
    let mut manifest = manifest_of(40, &[("000012.sst", vec![1])]);
    manifest.parts[0].bytes = bytes;
    manifest.parts[0].chunk_crc32c = vec![0; bytes.div_ceil(CHUNK as u64) as usize];
    let tail = content(1, 123);
    let last = manifest.parts[0].chunk_crc32c.len() - 1;
    manifest.parts[0].chunk_crc32c[last] = crc32c::crc32c(&tail);
    let manifest = Arc::new(manifest);
    let (id, encoded) = encode_manifest(&manifest).unwrap();
    let root = TempDir::new().unwrap();
    let staging = open_staging(root.path());
    let (pull, _) = staging.begin(id, &encoded, Arc::clone(&manifest)).unwrap();
    assert_eq!(manifest.chunk_bounds(0, last as u32), (5 * GIB as u64, 123));
    pull.write(0, 5 * GIB as u64, &tail).unwrap();
    let path = root.path().join(id.to_string()).join("partial/000012.sst");
    let mut read = vec![0; 123];
    fs::File::open(&path).unwrap().read_exact_at(&mut read, 5 * GIB as u64).unwrap();
    assert_eq!(read, tail);
    assert!(fs::metadata(&path).unwrap().blocks() * 512 < MIB as u64, "holes take no space");
}

#[test]
fn a_write_fails_at_the_disk_reserve_and_succeeds_later() {
    let root = TempDir::new().unwrap();
    let free = Arc::new(AtomicU64::new(10_000));
    let available = Arc::clone(&free);
    let options = StagingOptions {
        reserve_bytes: 9_000,
        free_bytes: Arc::new(move |_| Ok(available.load(Ordering::Relaxed))),
        ..StagingOptions::default()
    };
    let staging = Staging::open(root.path(), options, logger()).unwrap();
    let manifest = Arc::new(manifest_of(40, &[("000012.sst", content(1, 3_000))]));
    let (id, encoded) = encode_manifest(&manifest).unwrap();
    let (pull, _) = staging.begin(id, &encoded, manifest).unwrap();
    pull.write(0, 0, &[1; 600]).unwrap();
    let error = pull.write(0, 600, &[1; 1_500]).unwrap_err();
    assert!(matches!(error, StoreError::DiskFull { needed: 1_500, free: 1_000 }), "{error}");
    assert!(staging.check_space(1_001).unwrap_err().is_disk_full());
    free.store(100_000, Ordering::Relaxed);
    pull.write(0, 600, &[1; 1_500]).unwrap();
}

/// Reads a file, and tells whether the page cache had all of it.
///
/// A read with `RWF_NOWAIT` cannot tell: it starts readahead, and succeeds if the disk is quick.
#[cfg(target_os = "linux")]
fn was_cached(path: &Path) -> bool {
    let read_from_disk = || {
        let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
        counters.lines().find(|line| line.starts_with("read_bytes:")).map(str::to_owned)
    };
    let before = read_from_disk();
    fs::read(path).unwrap();
    read_from_disk() == before
}

/// False on a file system in memory, and if the kernel does not count reads.
#[cfg(target_os = "linux")]
fn is_eviction_visible() -> bool {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, content(1, 5_000)).unwrap();
    file.as_file().sync_all().unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    !was_cached(file.path())
}

#[cfg(target_os = "linux")]
#[test]
fn only_the_verified_parts_of_a_large_snapshot_leave_the_page_cache() {
    if !is_eviction_visible() {
        return eprintln!("skipped: this system does not tell what is cached");
    }
    let files = [("000012.sst", content(1, 5_000)), ("000013.sst", content(2, 5_000))];
    for (cached_bytes_max, expected) in [(10_000, [true, true]), (9_999, [false, true])] {
        let mut staged = stage(&files);
        let options = StagingOptions { reserve_bytes: 0, cached_bytes_max, ..Default::default() };
        staged.staging = Staging::open(&staged.path, options, logger()).unwrap();
        staged.reopen();
        for (part, (_, bytes)) in (0..).zip(&files) {
            staged.pull.write(part, 0, bytes).unwrap();
        }
        staged.pull.check(0).unwrap();
        staged.pull.persist(&[0, 1], &staged.record()).unwrap();
        assert_eq!([0, 1].map(|part| was_cached(&staged.pull.path(part))), expected);
    }
}

#[test]
fn a_late_record_does_not_restore_a_removed_pull() {
    let staged = stage(&[("000012.sst", content(1, 10))]);
    let record = staged.record();
    staged.pull.remove().unwrap();
    staged.pull.persist(&[], &record).unwrap();
    assert!(names(&staged.path).is_empty());
}

#[test]
fn a_corrupt_record_does_not_discard_staged_bytes() {
    let bytes = content(1, 2 * CHUNK);
    let mut staged = stage(&[("000012.sst", bytes.clone())]);
    staged.pull.write(0, 0, &bytes[..CHUNK]).unwrap();
    staged.pull.persist(&[0], &staged.record()).unwrap();
    let record = staged.path.join(staged.id.to_string()).join("record");
    fs::write(&record, b"\x01garbage").unwrap();
    assert!(staged.staging.found().is_empty(), "without a record the source is unknown");
    assert_eq!(staged.reopen(), None);
    let finding =
        staged.pull.inspect(0, BLOCK_BYTES_DEFAULT, &RecordedPart::default(), &[]).unwrap();
    assert!(matches!(finding, Finding::Staged { chunks, .. } if chunks.contains(0)));
}

#[test]
fn installed_ssts_are_linked_and_mutable_files_are_copied() {
    let files = checkpoint(1);
    let staged = stage(&files);
    for (part, (_, bytes)) in (0..).zip(&files) {
        staged.pull.write(part, 0, bytes).unwrap();
    }
    staged.pull.finish(&staged.record()).unwrap();
    let live = staged.path.join("live");
    fs::create_dir(&live).unwrap();
    for attempt in 0..2 {
        // The second run finds the files of an interrupted install.
        let parts = staged.staging.durable_parts(staged.id);
        link_parts(&parts, &staged.manifest, &live, is_immutable).unwrap();
        for (name, bytes) in &files {
            assert_eq!(&fs::read(live.join(name)).unwrap(), bytes, "attempt {attempt}");
            let links = fs::metadata(live.join(name)).unwrap().nlink();
            assert_eq!(links, if name.ends_with(".sst") { 2 } else { 1 }, "{name}");
        }
    }
}

#[test]
fn the_status_of_the_last_pull_is_kept_and_counts_as_missing_once_corrupt() {
    let root = TempDir::new().unwrap();
    let staging = open_staging(root.path());
    assert_eq!(staging.last_status(), None);
    let status = ratoon_snapshot_proto::TransferStatus {
        snapshot: Digest::of(b"snapshot"),
        index: 9,
        receiver: 2,
        source: 1,
        state: TransferState::Installed,
        total_bytes: 70,
        done_bytes: 70,
        bytes_per_second: 0,
        resumed_from_bytes: 0,
        resumes: 0,
        resent_bytes: 0,
        discarded_bytes: 0,
        reused_bytes: 0,
        received_bytes: 70,
        stall_reason: String::new(),
        message_bytes: 100,
        started_at: UnixTime::from_millis(1),
        finished_at: UnixTime::from_millis(2),
    };
    staging.save_status(&status).unwrap();
    assert_eq!(open_staging(root.path()).last_status(), Some(status));
    fs::write(root.path().join("last-status"), b"garbage").unwrap();
    assert_eq!(staging.last_status(), None);
}
