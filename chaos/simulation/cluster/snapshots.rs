//! Builds and retains the snapshots of a node.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_core::features::integrity::content_digest;
use ratoon_core::store::State;
use ratoon_model::kv::{Family, View};
use ratoon_model::log::LogStore;
use ratoon_model::manifest;
use ratoon_model::storage::Storage;
use ratoon_model::types::{Digest, NodeId, Role};
use ratoon_raft::{ClientRequest, Input};
use ratoon_snapshot_io::store::{DigestCache, FileIdentity, StoredManifest};
use ratoon_snapshot_proto::manifest::{Manifest, Part, Sums, sum_bytes};

use super::Cluster;
use super::machine::{MachineEvent, Stored};
use crate::settings::BALLAST_BYTES;

impl Cluster {
    /// Schedules the build of a snapshot. Builds that end together have the same index, so the next
    /// leader offers another snapshot of the index that a receiver is pulling.
    pub(super) fn plan_build(&mut self, node: NodeId) {
        let mut delay_us = self.about(self.settings.disk.build_us);
        let leads = self.machine_mut(node).alive().core.status().role == Role::Leader;
        if self.builds_end_us > self.now_us {
            delay_us = self.builds_end_us - self.now_us;
        } else if self.settings.builds_together && leads && !self.calm {
            self.builds_end_us = self.now_us + delay_us;
            for other in self.members().into_iter().filter(|other| *other != node) {
                self.send_operator_request(other, ClientRequest::BuildSnapshot);
            }
        }
        self.push_machine(node, delay_us, MachineEvent::BuildSnapshot);
    }

    pub(super) fn build_snapshot(&mut self, node: NodeId) -> Result<()> {
        let fails = !self.calm && self.random.chance(self.settings.disk.build_failures);
        let salt = self.random.next_u64();
        let now = self.machine(node).now(self.now_us);
        let cluster = self.id;
        let ballast = self.settings.ballast;
        let chunk_bytes = self.settings.chunk_bytes;
        let machine = self.machine_mut(node);
        let source = match fails {
            true => Err("the disk failed".to_owned()),
            false => machine.alive().live.snapshot_source(),
        };
        let (generation, db) = match source {
            Ok(source) => source,
            Err(reason) => {
                self.report(node, Input::SnapshotFailed { reason });
                return Ok(());
            }
        };
        let checkpoint = db.checkpoint();
        if self.halts_by_disk(node)? {
            return Ok(());
        }
        let applied = self.machine_mut(node).alive().core.applied_index();
        let checkpoint = if self.machine(node).disk.taint.differs {
            self.right_state(applied)?
        } else {
            checkpoint?
        };
        let machine = self.machine_mut(node);
        let view = checkpoint.view();
        let state = State::load(&*view, FEATURES).context("loading a checkpoint")?;
        let parts = contents_of(&*view, salt, ballast);
        let digests = &machine.disk.digests;
        let described = (0..).zip(&parts);
        let described =
            described.map(|(at, part)| describe(at, part, generation, chunk_bytes, digests));
        let manifest = Manifest {
            cluster: manifest::cluster_id(cluster),
            index: state.applied(),
            term: state.applied_term().0,
            metadata: manifest::metadata(state.conf_state()),
            chunk_bytes,
            parts: described.collect(),
            created_at: now.unix,
        };
        let stored = StoredManifest::encode(manifest.clone())?;
        let (id, encoded) = (stored.id, stored.encoded.clone());
        let insert = || machine.disk.store_content.insert(&stored, parts.clone());
        let is_added = machine.disk.store.add(&stored, insert).is_ok();
        machine.disk.store.retain(now.instant);
        let offer = machine.alive().snapshots.offer(id).filter(|_| is_added);
        machine.disk.forget_removed();
        let Some(offer) = offer else {
            let reason = "the new snapshot is missing".to_owned();
            self.report(node, Input::SnapshotFailed { reason });
            return Ok(());
        };
        self.checks.built(node, id, offer.meta.index, &content_digest(&*view)?)?;
        let stored =
            Arc::new(Stored { offer: offer.clone(), manifest, encoded, parts, checkpoint });
        self.contents.insert(id, stored.clone());
        self.snapshot_bytes_max = self.snapshot_bytes_max.max(stored.offer.total_bytes);
        let machine = self.machine_mut(node);
        machine.disk.snapshots.insert(id, stored);
        self.figures.snapshots_built += 1;
        self.trace.note(self.now_us, node, "built", [offer.meta.index]);
        self.report(node, Input::SnapshotBuilt(offer));
        Ok(())
    }

    /// Checks which snapshots remain after the store has applied its retention policy. A snapshot
    /// older than the log is useful only to a receiver that has pinned it.
    pub(super) fn check_retained(&mut self, node: NodeId) -> Result<()> {
        let machine = self.machine_mut(node);
        machine.alive().retentions -= 1;
        machine.disk.forget_removed();
        let log_start = machine.disk.data.log().start().index;
        for stored in machine.disk.store.list() {
            let is_useful = stored.index >= log_start || !stored.pinned_for.is_empty();
            ensure!(
                is_useful,
                "a snapshot of index {} remains, but the log starts after {log_start}",
                stored.index
            );
        }
        Ok(())
    }
}

impl super::machine::Disk {
    /// Drops the contents of snapshots that the store has removed.
    pub(super) fn forget_removed(&mut self) {
        let store = &self.store;
        self.snapshots.retain(|id, _| store.metadata(*id).is_some());
    }
}

/// Encodes the rows of a state as files, one per family; equal rows make equal files. The first
/// file is salted, because files usually differ between nodes even if their states are equal.
fn contents_of(view: &dyn View, salt: u64, ballast: bool) -> Vec<Bytes> {
    let mut first = salt.to_be_bytes().to_vec();
    if ballast {
        first.resize(BALLAST_BYTES, salt as u8 | 1);
    }
    let mut contents = vec![Bytes::from(first)];
    for family in Family::ALL {
        let mut content = Vec::new();
        let mut cursor = view.cursor(family);
        cursor.seek(&[]);
        while let Some((key, value)) = cursor.entry() {
            for piece in [key, value] {
                content.extend((piece.len() as u32).to_be_bytes());
                content.extend(piece);
            }
            cursor.next();
        }
        contents.push(Bytes::from(content));
    }
    contents
}

/// Describes a part for the manifest. The digest cache identifies files by inode, as on a disk:
/// different content means a different inode, while names are reused.
fn describe(
    at: usize,
    content: &Bytes,
    generation: u64,
    chunk_bytes: u32,
    cache: &DigestCache,
) -> Part {
    let whole = Digest::of(content);
    let inode = u64::from_be_bytes(*whole.0.first_chunk().expect("a digest has 32 bytes"));
    let file = FileIdentity { generation, bytes: content.len() as u64, inode, changed_ns: 0 };
    let name = format!("{at:06}.sst");
    let sums = cache.get(&name, file, chunk_bytes).unwrap_or_else(|| {
        let sums = sum_bytes(content, chunk_bytes);
        cache.put(&name, file, chunk_bytes, &sums);
        sums
    });
    let Sums { bytes, digest, chunk_crc32c } = sums;
    Part { name, bytes, digest, chunk_crc32c, mode: 0 }
}
