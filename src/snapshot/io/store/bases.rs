//! Finds the local files from which a pull may copy.

use std::path::PathBuf;
use std::sync::Arc;

use ratoon_snapshot_proto::SnapshotId;
use ratoon_snapshot_proto::manifest::Manifest;
use ratoon_snapshot_proto::receiver::Origin;
use ratoon_snapshot_proto::reuse::similar_parts;
use ratoon_snapshot_proto::staging::Basis;

use super::{Catalog, SnapshotManager};

/// Where a basis is.
#[derive(Clone, Debug)]
pub enum PartSource {
    /// A file that never changes, so it may be hard-linked.
    File(PathBuf),
    /// A file that must be copied.
    MutableFile(PathBuf),
    /// A part of a store that has no files.
    Stored(Arc<Catalog>, SnapshotId, u32),
}

/// The other snapshots of a node, staged or stored, with the file of each that resembles each part of
/// one snapshot.
#[derive(Debug)]
pub struct Bases {
    manifest: Arc<Manifest>,
    catalog: Arc<Catalog>,
    others: Vec<Other>,
}

#[derive(Debug)]
struct Other {
    id: SnapshotId,
    origin: Origin,
    manifest: Arc<Manifest>,
    directory: Option<PathBuf>,
    similar: Vec<Option<u32>>,
}

impl Bases {
    /// Reads the manifests of the other staged snapshots.
    pub fn find(snapshots: &SnapshotManager, id: SnapshotId, manifest: Arc<Manifest>) -> Bases {
        let mut others = Vec::new();
        let mut add = |id, origin, other: Arc<Manifest>, directory| {
            let similar = similar_parts(&manifest, &other);
            others.push(Other { id, origin, manifest: other, directory, similar });
        };

        let staging = snapshots.staging();
        for other in staging.ids().into_iter().filter(|other| *other != id) {
            if let Ok(stored) = staging.durable_manifest(other) {
                add(other, Origin::OtherPartial, stored.manifest, Some(staging.files_of(other)));
            }
        }
        // A download from a remote store would cost as much as the pull.
        let store = snapshots.store();
        for other in snapshots.list().into_iter().filter(|_| store.source().is_none()) {
            if let Ok(stored) = snapshots.manifest(other.id) {
                add(other.id, Origin::Store, stored.manifest, store.directory(other.id));
            }
        }
        Bases { manifest, catalog: snapshots.catalog().clone(), others }
    }

    /// The bases of a part, with `live`, the file of the live state. Of the stored files that differ
    /// from the part, only the newest is among them.
    pub fn of(&self, part: u32, live: Option<PartSource>) -> Vec<Basis<PartSource>> {
        let digest = self.manifest.parts[part as usize].digest;
        let mut bases: Vec<Basis<PartSource>> = Vec::new();
        for other in &self.others {
            let Some(position) = other.similar[part as usize] else { continue };
            let similar = &other.manifest.parts[position as usize];
            let is_equal = similar.digest == digest;
            if !is_equal && bases.last().is_some_and(|basis| basis.origin == Origin::Store) {
                continue;
            }

            let source = match &other.directory {
                Some(directory) => PartSource::File(directory.join(&similar.name)),
                None => PartSource::Stored(self.catalog.clone(), other.id, position),
            };
            bases.push(Basis { origin: other.origin, source, may_link: is_equal });
        }

        bases.extend(live.map(|source| {
            let may_link = matches!(source, PartSource::File(_));
            Basis { origin: Origin::Live, source, may_link }
        }));
        bases
    }
}
