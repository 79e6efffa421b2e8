use std::sync::Arc;

use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_model::limits::{CHUNK_BYTES_MIN, EMBEDDED_BYTES_MAX};
use ratoon_model::log::{HardState, LogStart};
use ratoon_model::manifest;
use ratoon_model::proto::internal::v1::Envelope;
use ratoon_model::storage::memory::MemoryStorage;
use ratoon_model::types::{ClusterId, NodeId, UnixTime};
use ratoon_replica::Live;
use ratoon_replica::offers::Snapshots;
use ratoon_snapshot_io::store::{Catalog, MemorySnapshotStore, PinPolicy, StoredManifest};
use ratoon_snapshot_proto::manifest::{Manifest, Part, Sums, sum_bytes};
use slog::Logger;

#[test]
fn only_a_small_snapshot_is_embedded() {
    let cluster = ClusterId([7; 16]);
    let chunk_bytes = CHUNK_BYTES_MIN;
    let storage = MemoryStorage::create(LogStart::default(), HardState::default());
    let store = Arc::new(MemorySnapshotStore::default());
    let catalog = Arc::new(
        Catalog::open(store.clone(), PinPolicy::default(), ratoon_snapshot_io::Logger::default())
            .unwrap(),
    );
    let snapshots = Snapshots::new(
        (cluster, NodeId(1)),
        Arc::new(storage),
        Arc::new(Live::new(None, Arc::default(), FEATURES)),
        Arc::clone(&catalog),
        Logger::root(slog::Discard, slog::o!()),
    );
    // The manifest counts towards the limit, too.
    for (bytes, is_small) in [(EMBEDDED_BYTES_MAX - 1000, true), (EMBEDDED_BYTES_MAX, false)] {
        let content = Bytes::from(vec![7; bytes]);
        let Sums { digest, chunk_crc32c, .. } = sum_bytes(&content, chunk_bytes);
        let name = "000012.sst".to_owned();
        let bytes = bytes as u64;
        let manifest = Manifest {
            cluster: manifest::cluster_id(cluster),
            index: bytes,
            term: 1,
            metadata: Bytes::new(),
            chunk_bytes,
            parts: vec![Part { name, bytes, digest, chunk_crc32c, mode: 0 }],
            created_at: UnixTime::from_millis(1),
        };
        let meta = StoredManifest::encode(manifest).unwrap();
        catalog.add(&meta, || store.insert(&meta, vec![content.clone()])).unwrap();
        let mut frame = Envelope::default();
        assert_eq!(snapshots.embed(meta.id, &mut frame).is_ok(), is_small);
        let parts = frame.embedded.map(|embedded| embedded.parts);
        assert_eq!(parts, is_small.then(|| vec![content]));
    }
}
