//! Checks that stored content still exists before a request relies on it. A *pack*, an object with
//! chunks of files, has a *row* in the replicated state, but the row does not prove that its bytes
//! exist. So a node reads a pack before it acknowledges anything that relies on it.
//!
//! The *outline* of a pack is its index and its last byte. These two small reads show whether the
//! object is missing, truncated, or replaced by another. An upload also verifies the chunks that it
//! reuses, which reads no more than it would otherwise have written. The cache is never used.
//!
//! A pack that fails the check is marked as corrupt immediately. Its chunks then count as missing,
//! and the copies that the upload brings take their place, also in older files. A node or object
//! store that is unreachable proves nothing either way: the request fails, and no row changes.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join;
use futures::{StreamExt, stream};
use ratoon_model::kv::View;
use ratoon_model::limits::{CHUNKS_PER_CALL_MAX, CHUNKS_READ_BYTES_MAX};
use ratoon_model::pack::{Extent, PackId};
use ratoon_model::proto::internal::v1::HoldPacks;
use ratoon_model::types::{Code, Failure, FileCommand};

use super::reading::REPAIR_HINT;
use super::state::messages::PackRow;
use super::{ChunkRef, Packs, content_bytes, first_chunks, state};

/// The number of packs that are read concurrently.
const CONCURRENT: usize = 32;
/// The time limit for verifying chunks. After it, no further slice begins, and checking the
/// outlines must suffice. Otherwise the transfer of a large file could never resume on a connection
/// that breaks more often than the file can be read.
const VERIFYING_TIME_MAX: Duration = Duration::from_secs(1);
/// A request that can do without a complete proof starts no further read after this time.
pub(super) const PROOF_TIME_MAX: Duration = Duration::from_secs(5);
/// One request looks at this many entries of lists, which stand for about 4 GiB.
const LIST_ENTRIES_MAX: usize = 4 * CHUNKS_PER_CALL_MAX;

/// A pack to look for, and the chunks to verify in it.
pub(super) struct Sought {
    id: PackId,
    row: PackRow,
    chunks: Vec<ChunkRef>,
}

/// The result of looking for packs: which are present, and which are lost. A pack is in neither set
/// if the time ran out, its place failed, or its row changed meanwhile.
#[derive(Default)]
pub(super) struct Proof {
    pub present: BTreeSet<PackId>,
    pub lost: BTreeSet<PackId>,
    /// The failure of a place that was unreachable.
    pub failure: Option<Failure>,
}

/// Expands lists, within the limit for one request.
#[derive(Default)]
pub(super) struct Lists {
    entries: usize,
}

impl Sought {
    pub fn outline((id, row): (PackId, PackRow)) -> Sought {
        Sought { id, row, chunks: Vec::new() }
    }
}

impl Proof {
    /// Whether the chunk is in a pack that was found.
    pub fn covers(&self, view: &dyn View, chunk: &ChunkRef) -> Result<bool, Failure> {
        let pack = state::chunk(view, chunk)?.and_then(|row| PackId::from_bytes(&row.pack));
        Ok(pack.is_some_and(|id| self.present.contains(&id)))
    }

    pub fn require_answers(self) -> Result<Proof, Failure> {
        match self.failure {
            Some(failure) => Err(failure),
            None => Ok(self),
        }
    }
}

impl Lists {
    /// The chunks of content that `root` stands for, in order. If the limit is reached, lists remain
    /// among them.
    pub fn open(&mut self, view: &dyn View, root: &ChunkRef) -> Result<Vec<ChunkRef>, Failure> {
        let mut chunks = Vec::new();
        let mut stack = vec![root.clone()];
        while let Some(chunk) = stack.pop() {
            if chunk.is_list() && self.entries < LIST_ENTRIES_MAX {
                let children = state::list(view, &chunk)?.children();
                self.entries += children.len();
                stack.extend(children.into_iter().rev());
            } else {
                chunks.push(chunk);
            }
        }
        Ok(chunks)
    }
}

impl Packs {
    /// Fails if content of a file is lost, before that file is copied or assembled from parts. Of a
    /// very large file, it reads only the first packs, and trusts the rows of the others.
    pub async fn require_content(&self, roots: &[ChunkRef]) -> Result<(), Failure> {
        let view = self.host.state()?;
        let mut lists = Lists::default();
        let mut chunks = Vec::new();
        for root in roots {
            chunks.extend(lists.open(&*view, root)?);
        }
        let proof = self.look_for(&*view, outlines_of(&*view, &chunks)?, PROOF_TIME_MAX).await?;
        if proof.require_answers()?.lost.is_empty() && !state::is_corrupt(&*view, roots)? {
            return Ok(());
        }
        Err(Failure::new(Code::Corrupt, "some content of the file is lost").hint(REPAIR_HINT))
    }

    /// Verifies that the chunks which an upload would reuse are really stored.
    pub(super) async fn prove(
        &self,
        view: &dyn View,
        chunks: &[ChunkRef],
        time_max: Duration,
    ) -> Result<Proof, Failure> {
        let slice_bytes = self.options().packs.verified_bytes;
        if content_bytes(chunks) <= slice_bytes {
            return self.look_for(view, packs_of(view, chunks)?, time_max).await?.require_answers();
        }
        let began = self.host.instant();
        let mut proof =
            self.look_for(view, outlines_of(view, chunks)?, time_max).await?.require_answers()?;
        let mut rest = chunks;
        while !rest.is_empty() && self.host.instant() - began < VERIFYING_TIME_MAX {
            let slice = first_chunks(rest, slice_bytes);
            let verified = self.look_for(view, packs_of(view, slice)?, VERIFYING_TIME_MAX).await?;
            proof.lost.extend(verified.require_answers()?.lost);
            rest = &rest[slice.len()..];
        }
        proof.present.retain(|id| !proof.lost.contains(id));
        Ok(proof)
    }

    /// Reads packs, and marks the lost ones as corrupt. It starts no read after `time_max`.
    pub(super) async fn look_for(
        &self,
        view: &dyn View,
        packs: Vec<Sought>,
        time_max: Duration,
    ) -> Result<Proof, Failure> {
        let (corrupt, others): (Vec<_>, Vec<_>) =
            packs.into_iter().partition(|pack| pack.row.is_corrupt);
        let mut proof =
            Proof { lost: corrupt.iter().map(|pack| pack.id).collect(), ..Proof::default() };

        let began = self.host.instant();
        let results: Vec<_> = stream::iter(others)
            .take_while(|_| ready(self.host.instant() - began < time_max))
            .map(|pack| async move { (self.read_sought(view, &pack).await, pack) })
            .buffer_unordered(CONCURRENT)
            .collect()
            .await;

        let mut newly_lost = Vec::new();
        for (result, Sought { id, row, .. }) in results {
            match result {
                Ok(()) => proof.present.extend([id]),
                Err(Failure { code: Code::Corrupt, .. }) => newly_lost.push(id),
                Err(failure) => match state::pack(&*self.host.state()?, id)? {
                    Some(current) if current.is_corrupt => proof.lost.extend([id]),
                    Some(current) if current == row => proof.failure = Some(failure),
                    _ => {}
                },
            }
        }

        self.mark_corrupt(&newly_lost).await?;
        proof.lost.extend(newly_lost);
        Ok(proof)
    }

    async fn read_sought(&self, view: &dyn View, pack: &Sought) -> Result<(), Failure> {
        let Sought { id, row, chunks } = pack;
        let end = row.index_bytes() + row.bytes;
        let last_byte = self.read_range(*id, row, end - 1..end, Some::<Bytes>);
        try_join(self.fetch_index(*id, row), last_byte).await?;
        let mut rest = &chunks[..];
        while !rest.is_empty() {
            let (_, _, run) = state::locate(view, first_chunks(rest, CHUNKS_READ_BYTES_MAX))?;
            self.read_run(*id, row, &run, Extent::unpack).await?;
            rest = &rest[run.len()..];
        }
        Ok(())
    }

    /// Reads a whole pack of an object store, and corrects its row. Returns false if the pack is
    /// corrupt.
    pub async fn verify_in_store(&self, id: PackId) -> Result<bool, Failure> {
        loop {
            let Some(row) = state::pack(&*self.host.state()?, id)? else { return Ok(true) };
            let is_intact = match self.fetch(id, &row).await {
                Ok(_) => true,
                Err(Failure { code: Code::Corrupt, .. }) => false,
                Err(_) if state::pack(&*self.host.state()?, id)?.as_ref() != Some(&row) => continue,
                Err(failure) => return Err(failure),
            };
            if is_intact && row.is_corrupt {
                let report = HoldPacks {
                    node: self.host.id().0,
                    held: vec![id.to_bytes()],
                    ..HoldPacks::default()
                };
                self.commit(FileCommand::Hold(report)).await?;
            } else if !is_intact && !row.is_corrupt {
                self.mark_corrupt(&[id]).await?;
            }
            return Ok(is_intact);
        }
    }

    pub(super) async fn mark_corrupt(&self, packs: &[PackId]) -> Result<(), Failure> {
        let Some(first) = packs.first() else { return Ok(()) };
        let corrupt = packs.iter().map(|id| id.to_bytes()).collect();
        let report = HoldPacks { node: self.host.id().0, corrupt, ..HoldPacks::default() };
        self.commit(FileCommand::Hold(report)).await?;
        self.suspects().retain(|id| !packs.contains(id));
        slog::warn!(self.host.logger(), "packs have no intact copy: check their store or the disks";
            "first" => %first, "packs" => packs.len());
        Ok(())
    }
}

/// Groups chunks by their packs. Lists, and chunks without a row, have no pack.
fn packs_of(view: &dyn View, chunks: &[ChunkRef]) -> Result<Vec<Sought>, Failure> {
    let mut packs = BTreeMap::new();
    for chunk in chunks.iter().filter(|chunk| !chunk.is_list()) {
        let Some(row) = state::chunk(view, chunk)? else { continue };
        let (id, row) = state::pack_of(view, &row)?;
        packs.entry(id).or_insert_with(|| Sought::outline((id, row))).chunks.push(chunk.clone());
    }
    Ok(packs.into_values().collect())
}

fn outlines_of(view: &dyn View, chunks: &[ChunkRef]) -> Result<Vec<Sought>, Failure> {
    let packs = packs_of(view, chunks)?.into_iter();
    Ok(packs.map(|pack| Sought::outline((pack.id, pack.row))).collect())
}
