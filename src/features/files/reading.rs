//! How a node reads chunks. Every read is verified, and falls back to other nodes if this one lacks
//! the right bytes.
//!
//! - A *chunk* is a piece of a file, named by its digest. A *list* is a chunk that names other chunks.
//!   Lists are stored in the replicated state.
//! - Other chunks are in *packs*: an index, followed by their bytes. The *row* of a pack lists its
//!   *holders*, the nodes that have it, or names the object `store` that has it instead.
//! - A *place* is a node or an object store from which a pack can be read.
//! - A *suspect* is a pack that this node has failed to read. `upkeep/fetcher.rs` fetches it again.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use futures::{StreamExt, TryStreamExt, stream};
use ratoon_api::objects::PutMode;
use ratoon_jobs::host::Place;
use ratoon_model::limits::CHUNKS_READ_BYTES_MAX;
use ratoon_model::pack::{Extent, Pack, PackId, StoredChunk, parse_index};
use ratoon_model::types::{Code, Digest, Failure, NodeId};
use ratoon_store::read;

use super::replica::{Packs, User};
use super::state::messages::PackRow;
use super::{Chunk, ChunkRef, ChunkSource, first_chunks, state};
use crate::PackNotes;

/// The number of concurrent reads of one pack.
const FETCH_READS: usize = 2;
/// The number of attempts for a failing read.
const FETCH_ATTEMPTS: usize = 3;
const FETCH_PAUSE: Duration = Duration::from_secs(1);

pub(super) const REPAIR_HINT: &str = "upload the file again, or run `ratoon backup repair`";

/// Chunks that are adjacent in a pack, so that one read gets them all.
type Run = [Extent];

impl Packs {
    /// Reads chunks that a client names by their digests. Fails unless the client may see them.
    pub async fn read_for(&self, user: &User, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        let wanted = first_chunks(wanted, CHUNKS_READ_BYTES_MAX);
        if self.require_visible(user, wanted).is_err() {
            // The state of this node may be too old to know the chunks.
            self.host.catch_up().await?;
            self.require_visible(user, wanted)?;
        }
        let chunks = self.read(wanted).await?;
        // The client will ask for the chunks in these lists next, so it must be allowed to read them.
        for list in chunks.iter().filter(|chunk| chunk.reference.is_list()) {
            self.open(user, list).await?;
        }
        Ok(chunks)
    }

    fn require_visible(&self, user: &User, chunks: &[ChunkRef]) -> Result<(), Failure> {
        Ok(state::require_chunks(&*self.host.state()?, user.client.as_deref(), chunks)?)
    }

    /// Reads the first wanted chunk, and those after it that the same read can get.
    async fn read_next(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        let view = self.host.state()?;
        if wanted[0].is_list() {
            return Ok(vec![state::list(&*view, &wanted[0])?]);
        }
        let (id, row, run) = state::locate(&*view, wanted)?;
        if row.store.is_empty() {
            return self.read_run(id, &row, &run, Extent::unpack).await;
        }
        // The pack is in an object store, so its chunks are cached on this node.
        let cache = self.host.objects(&Place::Cache)?;
        if let Ok(Some(bytes)) = cache.get(&HEXLOWER.encode(&wanted[0].digest), None).await
            && let Some(chunk) = wanted[0].verify(bytes)
        {
            return Ok(vec![chunk]);
        }
        let chunks = self.read_run(id, &row, &run, Extent::unpack).await?;
        for Chunk { reference, bytes, .. } in &chunks {
            // A failure can be ignored: without the cached copy, the next read is only slower.
            let _cached = cache
                .put(&HEXLOWER.encode(&reference.digest), vec![bytes.clone()], PutMode::Overwrite)
                .await;
        }
        Ok(chunks)
    }

    /// Takes each chunk from the first place whose bytes `verify` accepts.
    pub(super) async fn read_run<Verified: Clone>(
        &self,
        id: PackId,
        row: &PackRow,
        run: &Run,
        verify: fn(&Extent, Bytes) -> Option<Verified>,
    ) -> Result<Vec<Verified>, Failure> {
        let start = run[0].offset;
        let end = start + run.iter().map(|extent| extent.length).sum::<u64>();
        let mut chunks = vec![None; run.len()];
        self.read_range(id, row, start..end, |bytes| {
            for (extent, chunk) in run.iter().zip(&mut chunks).filter(|(_, chunk)| chunk.is_none())
            {
                *chunk = extent.slice(&bytes, start).and_then(|stored| verify(extent, stored));
            }
            // This is None, and the next place is tried, as long as any chunk is missing.
            chunks.iter().cloned().collect()
        })
        .await
    }

    /// Reads bytes of a pack. Tries one place after the other, until `verify` accepts them.
    pub(super) async fn read_range<T>(
        &self,
        id: PackId,
        row: &PackRow,
        range: Range<u64>,
        mut verify: impl FnMut(Bytes) -> Option<T>,
    ) -> Result<T, Failure> {
        // A place that was unreachable may have an intact copy.
        let mut unanswered = None;
        for place in self.places(id, row)? {
            match self.objects(&place)?.get(&id.to_string(), Some(range.clone())).await {
                Ok(bytes) => {
                    let bytes = bytes.filter(|bytes| bytes.len() as u64 == range.end - range.start);
                    if let Some(verified) = bytes.and_then(&mut verify) {
                        return Ok(verified);
                    }
                }
                Err(failure) => unanswered = Some(failure),
            }
            let is_own_copy =
                place == Place::Node(self.host.id()) && row.holders.contains(&self.host.id().0);
            if is_own_copy {
                self.suspects().insert(id);
            }
        }
        let failure = unanswered.unwrap_or_else(|| no_intact_copy(id));
        if failure.code == Code::Corrupt {
            self.note_lost(id, row).await?;
        }
        Err(failure)
    }

    /// Asks the upkeep job to check a pack of which no place has an intact copy. Fails with a
    /// retryable error if the pack is not lost but was replaced, and this node's state was too old
    /// to show that.
    async fn note_lost(&self, id: PackId, row: &PackRow) -> Result<(), Failure> {
        self.host.catch_up().await?;
        if state::pack(&*self.host.state()?, id)?.as_ref() != Some(row) {
            return Err(Failure::new(
                Code::Unavailable,
                format!("the pack {id} has just been moved"),
            ));
        }
        if !row.is_corrupt {
            self.host.notes::<PackNotes>().has_met_loss.store(true, Ordering::Relaxed);
            self.suspects().insert(id);
        }
        Ok(())
    }

    /// The places to try, in order: this node, the holders, and then the other members. To spread the
    /// load, different packs begin with different holders. An object store is tried several times.
    fn places(&self, id: PackId, row: &PackRow) -> Result<Vec<Place>, Failure> {
        if !row.store.is_empty() {
            return Ok(vec![self.store_place(&row.store)?; FETCH_ATTEMPTS]);
        }
        let members = read::conf_state(&*self.host.state()?)?;
        let mut nodes = [members.voters, members.learners].concat();
        nodes.sort_by_key(|node| {
            let is_remote = *node != self.host.id().0;
            let lacks_pack = !row.holders.contains(node);
            let random_rank = id.digest.0[*node as usize % 32];
            (is_remote, lacks_pack, random_rank)
        });
        Ok(nodes.into_iter().map(|node| Place::Node(NodeId(node))).collect())
    }

    /// Reads the index of a pack. The pack's id contains the digest of that index.
    pub(super) async fn fetch_index(
        &self,
        id: PackId,
        row: &PackRow,
    ) -> Result<Vec<Extent>, Failure> {
        let verify = |index: Bytes| verified_index(id, &index);
        self.read_range(id, row, 0..row.index_bytes(), verify).await
    }

    /// Like `fetch_chunks`, but omits the chunks that cannot be read.
    pub(super) async fn salvage(
        &self,
        id: PackId,
        row: &PackRow,
        is_wanted: impl Fn(&ChunkRef) -> bool,
    ) -> Vec<StoredChunk> {
        let mut chunks = Vec::new();
        for extent in self.index_for_salvage(id, row).await.unwrap_or_default() {
            if is_wanted(&extent.chunk) {
                let read = self.read_run(id, row, &[extent], Extent::verify).await;
                chunks.extend(read.unwrap_or_default());
            }
        }
        chunks
    }

    /// The index of a pack. If that is corrupt, the rows of the chunks have the same information.
    async fn index_for_salvage(&self, id: PackId, row: &PackRow) -> Result<Vec<Extent>, Failure> {
        if let Ok(index) = self.fetch_index(id, row).await {
            return Ok(index);
        }
        // The search reads the rows of all chunks, which is in vain if the pack is gone altogether.
        self.read_range(id, row, row.index_bytes()..row.index_bytes() + 1, Some).await?;

        let mut extents = Vec::new();
        let mut cursor = Some(Bytes::new());
        while let Some(start) = cursor {
            cursor = state::find_extents(
                &*self.host.state()?,
                id,
                start,
                self.options().packs.searched_rows,
                &mut extents,
            )?;
            self.host.sleep(Duration::from_millis(1)).await;
        }
        extents.sort_by_key(|extent| extent.offset);
        Ok(extents)
    }

    /// The chunks of a pack for which `is_wanted` holds.
    pub(super) async fn fetch_chunks(
        &self,
        id: PackId,
        row: &PackRow,
        is_wanted: impl Fn(&ChunkRef) -> bool,
    ) -> Result<Vec<StoredChunk>, Failure> {
        let mut index = self.fetch_index(id, row).await?;
        index.retain(|extent| is_wanted(&extent.chunk));
        let runs = index.chunk_by(|extent, next| extent.range().end == next.offset);
        let reads: Vec<_> = runs.map(|run| self.fetch_run(id, row, run)).collect();
        stream::iter(reads).buffered(FETCH_READS).try_concat().await
    }

    /// Like `read_run`, but retries after a transient failure.
    async fn fetch_run(
        &self,
        id: PackId,
        row: &PackRow,
        run: &Run,
    ) -> Result<Vec<StoredChunk>, Failure> {
        for _ in 1..FETCH_ATTEMPTS {
            match self.read_run(id, row, run, Extent::verify).await {
                Err(failure) if failure.code != Code::Corrupt => self.host.sleep(FETCH_PAUSE).await,
                result => return result,
            }
        }
        self.read_run(id, row, run, Extent::verify).await
    }

    /// Reads this node's copy of a pack, if it should have one. Returns false if the copy is
    /// corrupt; it will then be replaced.
    pub async fn verify(&self, id: PackId) -> Result<bool, Failure> {
        let row_if_holder = || {
            let row = state::pack(&*self.host.state()?, id)?;
            Ok::<_, Failure>(row.filter(|row| row.holders.contains(&self.host.id().0)))
        };
        let Some(row) = row_if_holder()? else { return Ok(true) };
        let own = self.host.objects(&Place::Node(self.host.id()))?;
        let name = id.to_string();
        // This yields `None` if some part is unreadable, missing or wrong.
        let verify_all = async {
            let index = own.get(&name, Some(0..row.index_bytes())).await.ok().flatten()?;
            let entries = verified_index(id, &index)?;
            for extent in entries {
                extent.unpack(own.get(&name, Some(extent.range())).await.ok().flatten()?)?;
            }
            Some(())
        };
        let is_verified = verify_all.await.is_some();
        // A pack that was deleted meanwhile cannot be read, but it is not corrupt.
        let is_intact = is_verified || row_if_holder()?.is_none();
        if !is_intact {
            self.suspects().insert(id);
        }
        Ok(is_intact)
    }

    /// Reads and verifies a whole pack.
    pub async fn fetch(&self, id: PackId, row: &PackRow) -> Result<Pack, Failure> {
        Ok(Pack::of_stored(id.deadline, self.fetch_chunks(id, row, |_| true).await?))
    }

    /// Like `fetch`, but rebuilds a corrupt index. The pack's id proves that the result is complete.
    pub async fn fetch_or_rebuild(&self, id: PackId, row: &PackRow) -> Result<Pack, Failure> {
        match self.fetch(id, row).await {
            Err(failure) if failure.code == Code::Corrupt => {
                let pack = Pack::of_stored(id.deadline, self.salvage(id, row, |_| true).await);
                if pack.id == id { Ok(pack) } else { Err(failure) }
            }
            fetched => fetched,
        }
    }
}

fn no_intact_copy(id: PackId) -> Failure {
    Failure::new(Code::Corrupt, format!("no intact copy of the pack {id} is left"))
        .hint(REPAIR_HINT)
}

#[async_trait]
impl ChunkSource for Packs {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        let wanted = first_chunks(wanted, CHUNKS_READ_BYTES_MAX);
        let mut chunks = Vec::new();
        while chunks.len() < wanted.len() {
            chunks.extend(self.read_next(&wanted[chunks.len()..]).await?);
        }
        Ok(chunks)
    }
}

/// Verifies and decodes the index of a pack. Returns `None` if the bytes are not the index of that
/// pack.
fn verified_index(id: PackId, index: &Bytes) -> Option<Vec<Extent>> {
    if Digest::of(index) != id.digest {
        return None;
    }
    parse_index(index)
}
