//! Rewrites packs on the leader: sparse packs to free their dead bytes, corrupt packs to save their
//! intact chunks, and small packs to reduce their number.
//!
//! Each S3 object of more than 64 KiB arrives in a pack of its own. Such packs are merged once they
//! fill half of a new pack. The merged pack is never small, so merging copies a chunk only once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ratoon_jobs::host::FileOptions;
use ratoon_model::kv::View;
use ratoon_model::limits::CHUNKS_PER_CALL_MAX;
use ratoon_model::pack::PackId;
use ratoon_model::types::{ClusterTime, CommitTime, Failure};
use ratoon_store::Features;
use ratoon_store::error::StateError;

use crate::replica::Packs;
use crate::state::messages::PackRow;
use crate::{ChunkRef, state};

/// Rewriting yields to the other work after this time.
const REPACK_TIME_MAX: Duration = Duration::from_secs(10);
/// A pack is small if it fills at most an eighth of a rewritten pack.
const SMALL_SHARE: u64 = 8;
/// Limits how far a rewritten pack expands, because every node decompresses a pack to verify it.
/// Chunks count as at least their uncompressed size divided by this.
const EXPANSION_MAX: u64 = 8;
/// The maximum number of candidates. Further candidates are ignored until an inspection finds them
/// again.
const CANDIDATES_MAX: usize = 20_000;

pub(super) struct Repacker {
    packs: Packs,
    /// Packs that needed a rewrite, or were small, when they were last seen.
    candidates: BTreeSet<PackId>,
}

/// The live chunks of some packs.
#[derive(Clone, Copy, Default)]
struct Content {
    bytes: u64,
    chunks: u64,
}

/// Packs of one store whose live chunks fit into one new pack.
#[derive(Default)]
struct Group {
    packs: Vec<(PackId, PackRow)>,
    content: Content,
}

impl Content {
    fn with(self, row: &PackRow) -> Content {
        let bytes = row.live_bytes.max((row.live_bytes + row.saved_bytes) / EXPANSION_MAX);
        Content { bytes: self.bytes + bytes, chunks: self.chunks + u64::from(row.chunks) }
    }

    /// Whether this content fills more than `1 / parts` of a rewritten pack, by bytes or by chunks.
    fn exceeds_share(self, parts: u64, options: FileOptions) -> bool {
        self.bytes * parts > options.packs.repacked_bytes
            || self.chunks * parts > CHUNKS_PER_CALL_MAX as u64
    }
}

impl Group {
    /// The content without corrupt packs, of which perhaps no chunk can be read.
    fn intact(&self) -> Content {
        let rows = self.packs.iter().map(|(_, row)| row).filter(|row| !row.is_corrupt);
        rows.fold(Content::default(), Content::with)
    }
}

/// Whether a pack should be rewritten now. That is immediately the case if it is corrupt, or if a
/// quarter of it is dead. With fewer dead bytes, the pack is rewritten once it has been sparse for
/// `upload_ttl`.
fn needs_rewrite(row: &PackRow, now: CommitTime, upload_ttl: Duration) -> bool {
    let is_sparse = row.live_bytes < row.bytes;
    let is_old = ClusterTime::from_millis(row.sparse_ms) + upload_ttl <= now.monotonic;
    let is_quarter_dead = || 4 * row.live_bytes <= 3 * row.bytes;
    row.is_corrupt || (is_sparse && (is_old || is_quarter_dead()))
}

/// Whether a pack is small, and its deadline lies before `before`. A pack cannot be deleted
/// before its deadline.
fn is_mergeable(id: PackId, row: &PackRow, before: ClusterTime, options: FileOptions) -> bool {
    id.deadline < before && !Content::default().with(row).exceeds_share(SMALL_SHARE, options)
}

/// The time up to which all running backups are complete. A backup that lags behind would never
/// complete a point if packs were merged before it has copied them.
fn backed_up_to(
    view: &dyn View,
    features: &Features,
    now: CommitTime,
) -> Result<ClusterTime, StateError> {
    features
        .all
        .iter()
        .try_fold(now.monotonic, |time, it| Ok(time.min(it.copied_up_to(view, now)?)))
}

/// Divides the candidates into groups, and returns the groups that are worth a new pack.
fn due_groups(
    candidates: Vec<(PackId, PackRow)>,
    now: CommitTime,
    options: FileOptions,
) -> Vec<Group> {
    let mut open = BTreeMap::<String, Group>::new();
    let mut groups = Vec::new();
    for (id, row) in candidates {
        let group = open.entry(row.store.clone()).or_default();
        if group.content.with(&row).exceeds_share(1, options) {
            groups.push(std::mem::take(group));
        }
        group.content = group.content.with(&row);
        group.packs.push((id, row));
    }
    groups.extend(open.into_values());
    for group in groups.iter_mut().filter(|group| !group.intact().exceeds_share(2, options)) {
        group.packs.retain(|(_, row)| needs_rewrite(row, now, options.upload_ttl));
    }
    groups.retain(|group| !group.packs.is_empty());
    groups
}

impl Repacker {
    pub fn new(packs: Packs) -> Repacker {
        Repacker { packs, candidates: BTreeSet::new() }
    }

    pub fn consider(&mut self, id: PackId, row: &PackRow) {
        let now = self.packs.host.now().monotonic;
        if self.candidates.len() < CANDIDATES_MAX && self.is_candidate(id, row, now) {
            self.candidates.insert(id);
        }
    }

    fn is_candidate(&self, id: PackId, row: &PackRow, merge_before: ClusterTime) -> bool {
        let now = self.packs.host.now();
        let options = self.packs.options();
        needs_rewrite(row, now, options.upload_ttl) || is_mergeable(id, row, merge_before, options)
    }

    /// Rewrites the candidates that are due. Returns false if the time was too short for all. A
    /// pack that has failed is retried once it is passed to `consider` again.
    pub async fn repack(&mut self) -> Result<bool, Failure> {
        let host = self.packs.host.clone();
        let view = host.state()?;
        let began = host.instant();
        let merge_before = backed_up_to(&*view, host.features(), host.now())?;
        let mut candidates = Vec::new();
        for id in std::mem::take(&mut self.candidates) {
            let row =
                state::pack(&*view, id)?.filter(|row| self.is_candidate(id, row, merge_before));
            candidates.extend(row.map(|row| (id, row)));
        }
        drop(view);
        self.candidates.extend(candidates.iter().map(|(id, _)| id));
        let mut result = Ok(());
        for group in due_groups(candidates, host.now(), self.packs.options()) {
            if host.instant() - began > REPACK_TIME_MAX {
                return result.map(|()| false);
            }
            for (id, _) in &group.packs {
                self.candidates.remove(id);
            }
            result = result.and(self.rewrite(group).await);
        }
        result.map(|()| true)
    }

    /// Moves the live chunks of a group into a new pack. A pack that cannot be read is skipped.
    async fn rewrite(&self, group: Group) -> Result<(), Failure> {
        let view = self.packs.host.state()?;
        let store = group.packs[0].1.store.clone();

        let mut chunks = Vec::new();
        let mut replaces = Vec::new();
        let mut result = Ok(());
        for (id, row) in group.packs {
            // A chunk whose row cannot be read stays where it is.
            let is_live = |chunk: &ChunkRef| {
                state::chunk(&*view, chunk)
                    .is_ok_and(|row| row.is_some_and(|row| row.pack == id.to_bytes()))
            };
            let live = if row.is_corrupt {
                Ok(self.packs.salvage(id, &row, is_live).await)
            } else {
                self.packs.fetch_chunks(id, &row, is_live).await
            };

            match live {
                Ok(live) => chunks.extend(live),
                Err(failure) => result = result.and(Err(failure)),
            }
            replaces.push(id.to_bytes());
        }

        let mut seen = BTreeSet::new();
        chunks.retain(|chunk| seen.insert(chunk.reference.digest.clone()));
        if !chunks.is_empty() {
            self.packs.replace_packs(store, chunks, replaces).await?;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use ratoon_jobs::host::PackSizes;
    use ratoon_model::types::Digest;
    use ratoon_model::types::UnixTime;

    use super::*;

    const OPTIONS: FileOptions = FileOptions {
        upload_ttl: Duration::from_millis(10),
        grace: Duration::from_millis(10),
        packs: PackSizes { page: 1, repacked_bytes: 800, searched_rows: 0, verified_bytes: 0 },
    };

    fn at(monotonic_ms: u64) -> CommitTime {
        CommitTime {
            monotonic: ClusterTime::from_millis(monotonic_ms),
            assumed: ClusterTime::ZERO,
            unix: UnixTime::ZERO,
        }
    }

    fn pack(bytes: u64, live_bytes: u64, store: &str) -> (PackId, PackRow) {
        let row =
            PackRow { chunks: 1, bytes, live_bytes, store: store.into(), ..PackRow::default() };
        (PackId { deadline: ClusterTime::from_millis(5), digest: Digest([0; 32]) }, row)
    }

    fn group_sizes(candidates: &[Vec<(PackId, PackRow)>]) -> Vec<usize> {
        due_groups(candidates.concat(), at(6), OPTIONS)
            .iter()
            .map(|group| group.packs.len())
            .collect()
    }

    #[test]
    fn a_pack_with_little_garbage_is_rewritten_late_and_a_full_one_only_if_it_is_corrupt() {
        let row =
            |live_bytes| PackRow { bytes: 100, live_bytes, sparse_ms: 5, ..PackRow::default() };
        assert!(needs_rewrite(&row(75), at(5), Duration::from_millis(10)));
        assert!(!needs_rewrite(&row(76), at(14), Duration::from_millis(10)));
        assert!(needs_rewrite(&row(76), at(15), Duration::from_millis(10)));
        assert!(!needs_rewrite(&row(100), at(15), Duration::from_millis(10)));
        assert!(needs_rewrite(
            &PackRow { is_corrupt: true, ..row(100) },
            at(5),
            Duration::from_millis(10)
        ));
    }

    #[test]
    fn a_pack_is_merged_if_it_is_small_and_past_its_deadline() {
        let is_merged = |(id, row), ms| is_mergeable(id, &row, ms, OPTIONS);
        assert!(is_merged(pack(100, 100, ""), ClusterTime::from_millis(6)));
        assert!(!is_merged(pack(100, 100, ""), ClusterTime::from_millis(5)));
        assert!(!is_merged(pack(101, 101, ""), ClusterTime::from_millis(6)));
    }

    #[test]
    fn small_packs_wait_until_those_of_one_store_fill_half_a_pack() {
        let small = |count, store| vec![pack(100, 100, store); count];
        assert_eq!(group_sizes(&[small(4, ""), small(4, "s3://a")]), [0; 0]);
        assert_eq!(group_sizes(&[small(5, "")]), [5]);
        assert_eq!(group_sizes(&[small(19, "")]), [8, 8]);
    }

    #[test]
    fn packs_that_are_small_only_by_compression_fill_a_pack_early() {
        let (id, row) = pack(1, 1, "");
        let compressed = (id, PackRow { saved_bytes: 799, ..row });
        assert_eq!(group_sizes(&[vec![compressed; 16]]), [8, 8]);
    }

    #[test]
    fn a_corrupt_pack_does_not_count_as_company_for_a_small_one() {
        let (id, row) = pack(600, 600, "");
        let corrupt = (id, PackRow { is_corrupt: true, ..row });
        assert_eq!(group_sizes(&[vec![corrupt, pack(100, 100, "")]]), [1]);
    }

    #[test]
    fn a_sparse_pack_does_not_wait_and_takes_no_small_ones_into_another_small_pack() {
        assert_eq!(group_sizes(&[vec![pack(100, 100, ""), pack(100, 10, "")]]), [1]);
        assert_eq!(group_sizes(&[vec![pack(2_000, 1_000, ""); 2]]), [1, 1]);
    }
}
