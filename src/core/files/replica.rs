//! How a node stores and reads chunks. A pack is durable on a majority of the voters before an entry names
//! it. Every read is verified, and goes to other nodes if this one lacks the right bytes.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::MutexGuard;

use super::{Chunk, ChunkRef, ChunkSource, first_chunks};
use crate::fault::{self, Point};
use crate::host::{FileOptions, Host, Place};
use crate::kv::View;
use crate::limits::{CHUNKS_PER_CALL_MAX, CHUNKS_READ_BYTES_MAX, PACK_ADD_MS_MAX, PACK_ADD_MS_MIN};
use crate::objects::PutMode;
use crate::pack::{Pack, PackId, index_bytes, parse_index};
use crate::proto::internal::v1::{AddChunks, ChunkRow, NewPack, PackRow};
use crate::proto::v1::FileStorage;
use crate::state::{files, read};
use crate::types::{
    Code, Command, Digest, Failure, FileCommand, Name, NodeId, RegisteredClient, Request,
};

/// Concurrent reads of the chunks of one pack, their attempts, and the pause between these.
const FETCH_READS: usize = 2;
const FETCH_ATTEMPTS: usize = 3;
const FETCH_PAUSE_MS: u64 = 1_000;
/// The time that must be left before the deadline of a stored pack, for the entry that adds it.
const ADD_MS: u64 = 2_000;

/// The client and the namespace that store or read chunks.
#[derive(Clone, Debug)]
pub struct User {
    pub namespace: Name,
    /// None: a node.
    pub client: Option<Arc<RegisteredClient>>,
}

impl User {
    /// A node copies for another cluster, which must not learn the chunks of other namespaces.
    fn has(&self, chunk: &ChunkRow) -> bool {
        match &self.client {
            Some(client) => chunk.is_visible(Some(client)),
            None => chunk.namespaces.iter().any(|it| it == self.namespace.as_str()),
        }
    }

    /// Empty: the nodes.
    fn store(&self, view: &dyn View) -> Result<String, Failure> {
        Ok(files::stores(view)?.current.remove(self.namespace.as_str()).unwrap_or_default())
    }
}

fn reusable(view: &dyn View, chunk: &ChunkRef, store: &str) -> Result<Option<ChunkRow>, Failure> {
    let Some(row) = files::chunk(view, chunk)? else { return Ok(None) };
    Ok(files::is_reusable(view, &row, store)?.then_some(row))
}

/// Whether some chunk below a known list may have to be stored again, so that a copy must look at them all.
fn may_lack_content(storage: &FileStorage, voters: &[u64], store: &str) -> bool {
    let complete = voters.iter().filter(|voter| storage.lacking(NodeId(**voter)) == 0);
    let complete: Vec<u64> = complete.copied().collect();
    storage.damaged_packs > 0
        || (store.is_empty() && storage.store_packs > 0)
        || !files::is_majority(voters, &complete)
}

/// The time to allow for another attempt, if storing a pack has used up the time until its deadline. The
/// deadline is part of its name, so it must be stored again. Without more time, no pack would ever cross
/// a slow link.
fn longer_time_ms(allowed_ms: u64, took_ms: u64) -> Option<u64> {
    let longer_ms = (4 * took_ms).min(PACK_ADD_MS_MAX);
    (took_ms + ADD_MS > allowed_ms && longer_ms > allowed_ms).then_some(longer_ms)
}

#[derive(Clone)]
pub struct Packs {
    pub host: Arc<dyn Host>,
}

/// Chunks that follow each other in a pack, with their offsets.
type Run = [(u64, ChunkRef)];

impl Packs {
    pub fn new(host: Arc<dyn Host>) -> Packs {
        Packs { host }
    }

    pub(super) fn options(&self) -> FileOptions {
        self.host.options().files
    }

    pub(super) fn suspects(&self) -> MutexGuard<'_, BTreeSet<PackId>> {
        self.host.jobs().suspect_packs.lock()
    }

    /// See `ChunkSink::missing`.
    pub async fn missing(&self, user: &User, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        let (view, mut known, mut missing) = (self.host.state()?, Vec::new(), Vec::new());
        let (store, storage) = (user.store(&*view)?, files::storage(&*view)?);
        let opens_lists = may_lack_content(&storage, &read::conf_state(&*view)?.voters, &store);
        for chunk in chunks {
            let row = reusable(&*view, chunk, &store)?.filter(|row| user.has(row));
            missing.push(row.is_none() || (opens_lists && chunk.is_list()));
            known.extend(row.filter(|row| self.is_expiring(row)).map(|_| chunk.digest.clone()));
        }
        self.add(user, AddChunks { known, ..AddChunks::default() }).await.map(|()| missing)
    }

    fn is_expiring(&self, row: &ChunkRow) -> bool {
        let is_recent = row.since_ms + self.options().upload_ms / 4 > self.host.now().monotonic_ms;
        row.references == 0 && !(row.is_uploaded && is_recent)
    }

    /// Lets a client use chunks that it has found in a record or list of its namespace. They are not
    /// visible yet if the collection is a clone from another namespace.
    pub async fn share(&self, user: &User, chunks: &[ChunkRef]) -> Result<(), Failure> {
        for chunks in chunks.chunks(CHUNKS_PER_CALL_MAX) {
            let (view, mut known) = (self.host.state()?, Vec::new());
            for chunk in chunks {
                let hidden = files::chunk(&*view, chunk)?
                    .filter(|row| !row.is_visible(user.client.as_deref()));
                known.extend(hidden.map(|_| chunk.digest.clone()));
            }
            self.add(
                &User { client: None, ..user.clone() },
                AddChunks { known, ..AddChunks::default() },
            )
            .await?;
        }
        Ok(())
    }

    /// See `ChunkSink::store`.
    pub async fn store(&self, user: &User, chunks: Vec<Chunk>) -> Result<(), Failure> {
        let (view, mut add, mut new) = (self.host.state()?, AddChunks::default(), Vec::new());
        let store = user.store(&*view)?;
        for chunk in chunks {
            match reusable(&*view, &chunk.reference, &store)? {
                Some(row) if user.has(&row) && !self.is_expiring(&row) => {}
                // A list alone does not prove that the client has the content.
                _ if chunk.reference.is_list() => add.lists.push(chunk.bytes),
                Some(_) => add.known.push(chunk.reference.digest),
                None => new.push(chunk),
            }
        }
        if !new.is_empty() {
            add.pack = Some(self.write_pack(store, new).await?);
        }
        self.add(user, add).await
    }

    async fn add(&self, user: &User, add: AddChunks) -> Result<(), Failure> {
        if add == AddChunks::default() {
            return Ok(());
        }
        let command = Command::from(FileCommand::Add(AddChunks {
            namespace: user.namespace.to_string(),
            ..add
        }));
        let client = user.client.as_ref().map(|client| client.principal());
        self.host.commit(Request { session: None, client, command }).await?;
        fault::point(Point::ChunksAdded);
        Ok(())
    }

    /// Makes a pack durable in an object store, or on the nodes if `store` is empty.
    pub(super) async fn write_pack(
        &self,
        store: String,
        chunks: Vec<Chunk>,
    ) -> Result<NewPack, Failure> {
        let mut allowed_ms = self.options().grace_ms.max(PACK_ADD_MS_MIN);
        loop {
            let began = self.host.now();
            let deadline_ms = began.monotonic_ms + allowed_ms;
            let pack = Pack::new(deadline_ms, chunks.clone());
            let mut holders = Vec::new();
            match store.is_empty() {
                true => holders = self.replicate(&pack).await?,
                false => self.put(self.store_place(&store)?, &pack).await?,
            }
            if let Some(longer_ms) = longer_time_ms(allowed_ms, self.host.now().since(began).ms) {
                allowed_ms = longer_ms;
                continue;
            }
            fault::point(Point::PackReplicated);
            return Ok(NewPack { deadline_ms, index: pack.pieces[0].clone(), holders, store });
        }
    }

    pub fn store_place(&self, url: &str) -> Result<Place, Failure> {
        Ok(Place::Store(files::packs_url(url, read::cluster(&*self.host.state()?)?.0)))
    }

    pub(super) async fn put(&self, place: Place, pack: &Pack) -> Result<(), Failure> {
        self.host
            .objects(&place)?
            .put(&pack.id.to_string(), pack.pieces.clone(), PutMode::Overwrite)
            .await
    }

    /// Reads chunks that a client names by their digests.
    pub async fn read_for(&self, user: &User, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        let wanted = first_chunks(wanted, CHUNKS_READ_BYTES_MAX);
        let check = || {
            Ok::<_, Failure>(files::require_chunks(
                &*self.host.state()?,
                user.client.as_deref(),
                wanted,
            )?)
        };
        if check().is_err() {
            self.host.catch_up().await?;
            check()?;
        }
        let chunks = self.read(wanted).await?;
        let children: Vec<_> = chunks.iter().flat_map(Chunk::children).collect();
        self.share(user, &children).await.map(|()| chunks)
    }

    /// Reads the first chunks, as long as they follow each other in one pack.
    async fn read_next(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        let view = self.host.state()?;
        if wanted[0].is_list() {
            return Ok(vec![files::list(&*view, &wanted[0])?]);
        }
        let (id, row, run) = files::locate(&*view, wanted)?;
        if row.store.is_empty() {
            return self.read_run(id, &row, &run).await;
        }
        let cache = self.host.objects(&Place::Cache)?;
        if let Ok(Some(bytes)) = cache.get(&HEXLOWER.encode(&wanted[0].digest), None).await
            && let Some(chunk) = wanted[0].verify(bytes)
        {
            return Ok(vec![chunk]);
        }
        let chunks = self.read_run(id, &row, &run).await?;
        for Chunk { reference, bytes, .. } in &chunks {
            // Without the copy, the next read is only slower.
            let _cached = cache
                .put(&HEXLOWER.encode(&reference.digest), vec![bytes.clone()], PutMode::Overwrite)
                .await;
        }
        Ok(chunks)
    }

    /// Takes each chunk from the first place that has it intact.
    async fn read_run(&self, id: PackId, row: &PackRow, run: &Run) -> Result<Vec<Chunk>, Failure> {
        let (start, mut chunks) = (run[0].0, vec![None; run.len()]);
        let end = start + run.iter().map(|(_, it)| it.size).sum::<u64>();
        self.read_range(id, row, start..end, |bytes| {
            for ((offset, wanted), chunk) in run.iter().zip(&mut chunks).filter(|it| it.1.is_none())
            {
                let at = (offset - start) as usize;
                *chunk = wanted.verify(bytes.slice(at..at + wanted.size as usize));
            }
            chunks.iter().cloned().collect()
        })
        .await
    }

    /// Tries one place after the other, until `verify` accepts the bytes.
    async fn read_range<T>(
        &self,
        id: PackId,
        row: &PackRow,
        range: Range<u64>,
        mut verify: impl FnMut(Bytes) -> Option<T>,
    ) -> Result<T, Failure> {
        let mut failure =
            Failure::new(Code::Corrupt, format!("no intact copy of the pack {id} is left"))
                .hint("upload the file again, or restore it from a backup");
        for place in self.places(id, row)? {
            match self.host.objects(&place)?.get(&id.to_string(), Some(range.clone())).await {
                Ok(bytes) => {
                    let bytes = bytes.filter(|it| it.len() as u64 == range.end - range.start);
                    if let Some(verified) = bytes.and_then(&mut verify) {
                        return Ok(verified);
                    }
                }
                Err(unknown) => failure = unknown,
            }
            if place == Place::Node(self.host.id()) && row.holders.contains(&self.host.id().0) {
                self.suspects().insert(id);
            }
        }
        if failure.code == Code::Corrupt {
            // The state of this node may be too old to know that the pack was replaced.
            self.host.catch_up().await?;
            if files::pack(&*self.host.state()?, id)?.as_ref() != Some(row) {
                return Err(Failure::new(
                    Code::Unavailable,
                    format!("the pack {id} has just been moved"),
                ));
            }
            self.suspects().extend((!row.is_damaged).then_some(id));
        }
        Err(failure)
    }

    /// This node, the holders, and then the other members. Different packs begin with different holders.
    fn places(&self, id: PackId, row: &PackRow) -> Result<Vec<Place>, Failure> {
        if !row.store.is_empty() {
            return Ok(vec![self.store_place(&row.store)?; FETCH_ATTEMPTS]);
        }
        let members = read::conf_state(&*self.host.state()?)?;
        let mut nodes = [members.voters, members.learners].concat();
        nodes.sort_by_key(|it| {
            (*it != self.host.id().0, !row.holders.contains(it), id.digest.0[*it as usize % 32])
        });
        Ok(nodes.into_iter().map(|node| Place::Node(NodeId(node))).collect())
    }

    async fn fetch_index(
        &self,
        id: PackId,
        row: &PackRow,
    ) -> Result<Vec<(u64, ChunkRef)>, Failure> {
        let verify = |index: Bytes| parse_index(&index).filter(|_| Digest::of(&index) == id.digest);
        self.read_range(id, row, 0..index_bytes(row.chunks), verify).await
    }

    /// Like `fetch_chunks`, but omits the chunks that cannot be read.
    pub(super) async fn salvage(
        &self,
        id: PackId,
        row: &PackRow,
        is_wanted: impl Fn(&ChunkRef) -> bool,
    ) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        for entry in self.fetch_index(id, row).await.unwrap_or_default() {
            if is_wanted(&entry.1) {
                chunks.extend(self.read_run(id, row, &[entry]).await.unwrap_or_default());
            }
        }
        chunks
    }

    /// The chunks of a pack for which `is_wanted` holds.
    pub(super) async fn fetch_chunks(
        &self,
        id: PackId,
        row: &PackRow,
        is_wanted: impl Fn(&ChunkRef) -> bool,
    ) -> Result<Vec<Chunk>, Failure> {
        let mut index = self.fetch_index(id, row).await?;
        index.retain(|(_, chunk)| is_wanted(chunk));
        let runs = index.chunk_by(|one, next| one.0 + one.1.size == next.0);
        let reads: Vec<_> = runs.map(|run| self.fetch_run(id, row, run)).collect();
        stream::iter(reads).buffered(FETCH_READS).try_concat().await
    }

    async fn fetch_run(&self, id: PackId, row: &PackRow, run: &Run) -> Result<Vec<Chunk>, Failure> {
        for _ in 1..FETCH_ATTEMPTS {
            match self.read_run(id, row, run).await {
                Err(failure) if failure.code != Code::Corrupt => {
                    self.host.sleep(FETCH_PAUSE_MS).await
                }
                result => return result,
            }
        }
        self.read_run(id, row, run).await
    }

    /// Reads this node's copy of a pack, if it should have one. False: it is damaged, and will be replaced.
    pub async fn verify(&self, id: PackId) -> Result<bool, Failure> {
        let held = || {
            let row = files::pack(&*self.host.state()?, id)?;
            Ok::<_, Failure>(row.filter(|row| row.holders.contains(&self.host.id().0)))
        };
        let Some(row) = held()? else { return Ok(true) };
        let (own, name) = (self.host.objects(&Place::Node(self.host.id()))?, id.to_string());
        let reading = async {
            let index = own.get(&name, Some(0..index_bytes(row.chunks))).await.ok()??;
            for (offset, chunk) in
                parse_index(&index).filter(|_| Digest::of(&index) == id.digest)?
            {
                chunk.verify(own.get(&name, Some(offset..offset + chunk.size)).await.ok()??)?;
            }
            Some(())
        };
        // The pack may have been deleted meanwhile.
        let is_intact = reading.await.is_some() || held()?.is_none();
        self.suspects().extend((!is_intact).then_some(id));
        Ok(is_intact)
    }

    /// Reads and verifies a whole pack.
    pub async fn fetch(&self, id: PackId, row: &PackRow) -> Result<Pack, Failure> {
        Ok(Pack::new(id.deadline_ms, self.fetch_chunks(id, row, |_| true).await?))
    }
}

#[async_trait]
impl ChunkSource for Packs {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        let (wanted, mut chunks) = (first_chunks(wanted, CHUNKS_READ_BYTES_MAX), Vec::new());
        while chunks.len() < wanted.len() {
            chunks.extend(self.read_next(&wanted[chunks.len()..]).await?);
        }
        Ok(chunks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pack_that_would_miss_its_deadline_gets_time_for_a_link_of_that_speed() {
        assert_eq!(longer_time_ms(10_000, 7_000), None);
        for took_ms in [9_000, 65_000, 3_600_000] {
            let allowed_ms = longer_time_ms(10_000, took_ms).expect("it is late");
            assert_eq!(longer_time_ms(allowed_ms, 3 * took_ms), None);
        }
    }

    #[test]
    fn a_machine_that_was_suspended_does_not_move_a_deadline_far_ahead() {
        let week_ms = 7 * 24 * 3_600_000;
        assert_eq!(longer_time_ms(10_000, week_ms), Some(PACK_ADD_MS_MAX));
        assert_eq!(longer_time_ms(PACK_ADD_MS_MAX, week_ms), None);
    }
}
