//! Stores the chunks of an upload. `reading.rs` reads them.
//!
//! A *chunk* is a piece of a file, named by its digest. A *list* is a chunk that names other
//! chunks. Each chunk has a *row* in the replicated state. An upload takes these steps:
//!
//! 1. The sender asks which chunks are `missing`, and sends only those to `store`.
//! 2. The node writes them as a *pack*, an immutable object, to a majority of the voters or to an
//!    object store.
//! 3. A log entry adds the rows of the pack and its chunks. It must come before the pack's
//!    *deadline*, after which nodes delete a pack without a row.
//!
//! The leader *sweeps* (deletes) chunks that no record refers to. If an upload relies on existing
//! chunks, its entry lists them as `known`. That postpones their sweep, and makes them visible to
//! the upload's namespace. The node first reads them: see `proof.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join;
use parking_lot::MutexGuard;
use ratoon_api::fault::{self, Point};
use ratoon_api::objects::PutMode;
use ratoon_jobs::host::epochs::EPOCHS;
use ratoon_jobs::host::markers::SharedStore;
use ratoon_jobs::host::{FileOptions, Host, Place};
use ratoon_model::kv::View;
use ratoon_model::limits::{CHUNKS_PER_CALL_MAX, PACK_ADD_MIN, UPLOAD_IDLE};
use ratoon_model::pack::{Pack, PackId, StoredChunk};
use ratoon_model::proto::internal::v1::{AddChunks, NewPack};
use ratoon_model::types::{
    ClusterTime, Code, Command, Consistency, Digest, Failure, FileCommand, Name, RegisteredClient,
    Request, ShownDuration,
};
use ratoon_store::{RequestError, read};

use super::proof::{Lists, PROOF_TIME_MAX, Proof};
use super::state::messages::ChunkRow;
use super::state::{self, UPLOAD_BYTES_MIN, Wait};
use super::{Chunk, ChunkRef};
use crate::PackNotes;

/// The time that must be left before the deadline of a stored pack, for the entry that adds it.
const ADD_TIME: Duration = Duration::from_secs(2);
/// Upper bound of the extended deadline for a pack that has missed its first deadline. A pack that
/// is never added takes disk space for this long.
const PACK_ADD_MAX: Duration = Duration::from_hours(6);

/// The client and the namespace that store or read chunks.
#[derive(Clone, Debug)]
pub struct User {
    pub namespace: Name,
    /// The client; `None` if a node acts on its own.
    pub client: Option<Arc<RegisteredClient>>,
}

impl User {
    /// Whether this user may learn that the chunk exists. A node without a client copies on behalf
    /// of another cluster, which must not learn about the chunks of other namespaces.
    fn can_see(&self, view: &dyn View, chunk: &ChunkRow) -> Result<bool, Failure> {
        Ok(match &self.client {
            Some(client) => chunk.is_visible(view, Some(client))?,
            None => chunk.is_in(view, self.namespace.as_str())?,
        })
    }

    /// The URL of the object store for this namespace's packs. It is empty if the nodes store them.
    fn store(&self, view: &dyn View) -> Result<String, Failure> {
        Ok(state::stores(view)?.current.remove(self.namespace.as_str()).unwrap_or_default())
    }
}

/// The row of a chunk that is already stored well enough for an upload to `store`.
fn reusable(
    view: &dyn View,
    user: &User,
    chunk: &ChunkRef,
    store: &str,
) -> Result<Option<ChunkRow>, Failure> {
    let Some(row) = state::chunk(view, chunk)? else { return Ok(None) };
    let is_usable = state::is_reusable(view, &row, store)? && user.can_see(view, &row)?;
    Ok(is_usable.then_some(row))
}

/// Whether the entry of an upload to `store` would keep the stored copy of a chunk, regardless of its sender.
fn keeps_stored_copy(view: &dyn View, chunk: &ChunkRef, store: &str) -> Result<bool, Failure> {
    let Some(row) = state::chunk(view, chunk)? else { return Ok(false) };
    Ok(!chunk.is_list() && state::is_reusable(view, &row, store)?)
}

/// Like `Iterator::filter`, for a test that may fail.
fn chunks_where<'a>(
    chunks: impl IntoIterator<Item = &'a ChunkRef>,
    holds: impl Fn(&ChunkRef) -> Result<bool, Failure>,
) -> Result<Vec<ChunkRef>, Failure> {
    let mut chosen = Vec::new();
    for chunk in chunks {
        if holds(chunk)? {
            chosen.push(chunk.clone());
        }
    }
    Ok(chosen)
}

/// Returns a longer timeout for a retry, if storing a pack took so long that its deadline cannot be
/// met. The deadline is part of the pack's name, so the pack must then be stored again. Without
/// more time, no pack would ever cross a slow connection.
fn longer_time(allowed: Duration, took: Duration) -> Option<Duration> {
    let longer = (4 * took).min(PACK_ADD_MAX);
    let misses_deadline = took + ADD_TIME > allowed;
    (misses_deadline && longer > allowed).then_some(longer)
}

/// A node's access to the content of files.
#[derive(Clone)]
pub struct Packs {
    pub host: Arc<dyn Host>,
}

impl Packs {
    pub fn new(host: Arc<dyn Host>) -> Packs {
        Packs { host }
    }

    pub(super) fn options(&self) -> FileOptions {
        self.host.options().files
    }

    /// The packs that this node has failed to read, and will fetch again.
    pub(super) fn suspects(&self) -> MutexGuard<'_, BTreeSet<PackId>> {
        self.host.notes::<PackNotes>().suspect_packs.lock()
    }

    /// For each chunk, whether the user must send it. A list is missing unless all content below it was
    /// found. The sender then goes on to ask about each chunk in it.
    pub async fn missing(&self, user: &User, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        let view = self.host.state()?;
        self.renew_in(&*view, user, chunks).await?;
        let store = user.store(&*view)?;
        let mut lists = Lists::default();
        let mut contents = Vec::new();
        for chunk in chunks {
            contents.push(match reusable(&*view, user, chunk, &store)? {
                Some(_) => lists.open(&*view, chunk)?,
                None => Vec::new(),
            });
        }
        let reused = chunks_where(contents.iter().flatten(), |chunk| {
            keeps_stored_copy(&*view, chunk, &store)
        })?;
        let proof = self.prove(&*view, &reused, PROOF_TIME_MAX).await?;
        let mut missing = Vec::new();
        for content in contents {
            let found = chunks_where(&content, |chunk| proof.covers(&*view, chunk))?;
            missing.push(content.is_empty() || found.len() < content.len());
        }
        Ok(missing)
    }

    /// Keeps chunks on which an upload relies from being swept.
    pub async fn renew(&self, user: &User, chunks: &[ChunkRef]) -> Result<(), Failure> {
        self.renew_in(&*self.host.state()?, user, chunks).await
    }

    async fn renew_in(
        &self,
        view: &dyn View,
        user: &User,
        chunks: &[ChunkRef],
    ) -> Result<(), Failure> {
        let store = user.store(view)?;
        let mut known = Vec::new();
        for chunk in chunks {
            if let Some(row) = reusable(view, user, chunk, &store)?
                && self.is_expiring(view, user, &row)?
            {
                known.push(chunk.digest.clone());
            }
        }
        self.add(user, AddChunks { known, ..AddChunks::default() }).await
    }

    /// Whether a sweep may soon delete the chunk that a user relies on: nothing refers to it, and
    /// no upload has renewed it lately.
    fn is_expiring(&self, view: &dyn View, user: &User, row: &ChunkRow) -> Result<bool, Failure> {
        let renewal = self.options().upload_ttl.min(UPLOAD_IDLE) / 4;
        let now = self.host.now().monotonic;
        let needs_renewal = |wait: Wait| !wait.is_uploaded || wait.since + renewal <= now;
        let namespaces = match &user.client {
            Some(client) => row.namespaces_of(view, client)?,
            None => vec![user.namespace.clone()],
        };
        Ok(namespaces.iter().all(|name| row.wait_of(name.as_str()).is_some_and(needs_renewal)))
    }

    /// Lets a client use chunks that it has found in records of its namespace. They are not
    /// visible yet if the collection was cloned or moved from another namespace.
    pub async fn share(&self, user: &User, chunks: &[ChunkRef]) -> Result<(), Failure> {
        let Some(client) = &user.client else { return Ok(()) };
        for chunks in chunks.chunks(CHUNKS_PER_CALL_MAX) {
            let entry = state::plan_sharing(&*self.host.state()?, client, &user.namespace, chunks)?;
            self.commit_for_reader(entry).await?;
        }
        Ok(())
    }

    /// Lets a client use the children of a list that it has read.
    pub(super) async fn open(&self, user: &User, list: &Chunk) -> Result<(), Failure> {
        let Some(client) = &user.client else { return Ok(()) };
        let entry = state::plan_opening(&*self.host.state()?, client, &user.namespace, list)?;
        self.commit_for_reader(entry).await
    }

    /// Commits an entry on behalf of a reading client. It commits as a node, because the reader may
    /// have no permission to write.
    async fn commit_for_reader(&self, entry: Option<AddChunks>) -> Result<(), Failure> {
        let Some(add) = entry else { return Ok(()) };
        let node = User { namespace: Name::parse("namespace", &add.namespace)?, client: None };
        self.add(&node, add).await
    }

    /// Makes chunks durable, and commits their rows. A chunk that the user may not see goes into
    /// the new pack even if the cluster has it, so that neither a refusal nor the timing reveals
    /// that. The entry keeps only one copy.
    pub async fn store(&self, user: &User, chunks: Vec<Chunk>) -> Result<(), Failure> {
        let view = self.host.state()?;
        let mut add = AddChunks::default();
        let mut new = Vec::new();
        let store = user.store(&*view)?;
        let content = chunks.iter().map(|chunk| &chunk.reference).filter(|chunk| !chunk.is_list());
        let reused =
            chunks_where(content, |chunk| Ok(reusable(&*view, user, chunk, &store)?.is_some()))?;
        let proof = self.prove(&*view, &reused, Duration::MAX).await?;
        for chunk in chunks {
            let exists = chunk.reference.is_list() || proof.covers(&*view, &chunk.reference)?;
            match reusable(&*view, user, &chunk.reference, &store)? {
                _ if !exists => new.push(chunk),
                Some(row) if !self.is_expiring(&*view, user, &row)? => {}
                // A list is never just marked as known. Its entry checks that the client may see
                // the chunks in it.
                _ if chunk.reference.is_list() => add.lists.push(chunk.bytes),
                Some(_) => add.known.push(chunk.reference.digest),
                None => new.push(chunk),
            }
        }
        if new.is_empty() {
            return self.add(user, add).await;
        }
        self.add_with_pack(&*view, user, add, new).await
    }

    /// Writes a pack with the `new` chunks, and commits it together with `add`.
    async fn add_with_pack(
        &self,
        view: &dyn View,
        user: &User,
        mut add: AddChunks,
        new: Vec<Chunk>,
    ) -> Result<(), Failure> {
        let cost = new.iter().map(|chunk| chunk.reference.size.max(UPLOAD_BYTES_MIN)).sum();
        // A pack whose entry is refused stays on the disks until its deadline, so it must not be written.
        self.require_swept(view, user)?;
        if !ratoon_quotas::refusals_of_pack(view, &user.namespace, cost)?.is_empty() {
            self.make_room(user, cost).await?;
        }

        let store = user.store(view)?;
        let sent: Vec<_> = new.iter().map(|chunk| chunk.reference.clone()).collect();
        let stored = new.into_iter().map(StoredChunk::new).collect();
        // The entry prefers the copies that other namespaces have sent. They are read during the
        // write, which hides the latency of those reads.
        let view = self.host.state()?;
        let duplicates = chunks_where(&sent, |chunk| keeps_stored_copy(&*view, chunk, &store))?;
        let (pack, mut proof) = try_join(
            self.write_pack(store.clone(), stored),
            self.prove(&*view, &duplicates, Duration::MAX),
        )
        .await?;

        proof.present.insert(PackId {
            deadline: ClusterTime::from_millis(pack.deadline_ms),
            digest: Digest::of(&pack.index),
        });
        add.pack = Some(pack);

        match self.add(user, add.clone()).await {
            // Another pack has used up the quota meanwhile.
            Err(Failure { code: Code::QuotaExceeded, .. }) => {
                self.make_room(user, cost).await?;
                self.add(user, add).await?;
            }
            other => other?,
        }

        try_join(self.require_kept_copies(&sent, &proof), self.record_write(&store)).await.map(drop)
    }

    /// Writes a pack with `chunks`, and moves them there from the packs that it `replaces`.
    pub(super) async fn replace_packs(
        &self,
        store: String,
        chunks: Vec<StoredChunk>,
        replaces: Vec<Bytes>,
    ) -> Result<(), Failure> {
        // Files rely on the new pack as soon as its entry is applied, so a head must precede that.
        let pack = Some(self.write_pack(store.clone(), chunks).await?);
        self.record_write(&store).await?;
        self.commit(FileCommand::Add(AddChunks { pack, replaces, ..AddChunks::default() })).await?;
        self.record_write(&store).await
    }

    /// Keeps a copy of this cluster from before now from deleting the packs that it has no rows for.
    async fn record_write(&self, store: &str) -> Result<(), Failure> {
        if store.is_empty() { Ok(()) } else { self.shared(store)?.record_write().await }
    }

    /// The markers beside the packs in an object store.
    pub fn shared(&self, url: &str) -> Result<SharedStore, Failure> {
        let objects = self.objects(&self.store_place(url)?)?;
        Ok(SharedStore::new(self.host.clone(), url, objects, EPOCHS.to_owned()))
    }

    /// Checks that the stored copies of the `sent` chunks exist, after their entry was applied.
    /// Rows may change before an entry is applied, so the entry may have kept copies that `proof`
    /// does not cover.
    async fn require_kept_copies(&self, sent: &[ChunkRef], proof: &Proof) -> Result<(), Failure> {
        let view = self.host.state()?;
        let unproved = chunks_where(sent, |chunk| Ok(!proof.covers(&*view, chunk)?))?;
        let proof = self.prove(&*view, &unproved, Duration::MAX).await?;
        for chunk in &unproved {
            if !proof.covers(&*view, chunk)? {
                let message = "a chunk has just been lost or moved";
                return Err(Failure::new(Code::Unavailable, message).hint("send the chunks again"));
            }
        }
        Ok(())
    }

    fn require_swept(&self, view: &dyn View, user: &User) -> Result<(), Failure> {
        match ratoon_quotas::require_swept(view, &user.namespace) {
            Err(RequestError::Refused(refusal)) => {
                Err(refusal
                    .hint(ratoon_quotas::wait_for_sweep(ShownDuration(self.options().grace))))
            }
            other => Ok(other?),
        }
    }

    /// Discards idle uploads until the quotas have room for a pack. Fails if that does not suffice.
    async fn make_room(&self, user: &User, cost: u64) -> Result<(), Failure> {
        loop {
            let view = self.host.view(Consistency::Linearizable).await?.view;
            self.require_swept(&*view, user)?;
            let mut refusals = ratoon_quotas::refusals_of_pack(&*view, &user.namespace, cost)?;
            let Some((quota, refusal)) = refusals.pop() else { return Ok(()) };
            let discards = state::blocking_uploads(&*view, &quota, self.host.now())?;
            if discards.is_empty() {
                return Err(refusal);
            }
            self.add(user, AddChunks { discards, ..AddChunks::default() }).await?;
        }
    }

    /// Commits the entry, unless it is empty.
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
    async fn write_pack(
        &self,
        store: String,
        chunks: Vec<StoredChunk>,
    ) -> Result<NewPack, Failure> {
        let mut allowed = self.options().grace.max(PACK_ADD_MIN);
        loop {
            let began = self.host.instant();
            let deadline = self.host.now().monotonic + allowed;
            let pack = Pack::of_stored(deadline, chunks.clone());
            let holders = if store.is_empty() {
                self.replicate(&pack).await?
            } else {
                self.shared(&store)?.require_own().await?;
                self.put(self.store_place(&store)?, &pack).await?;
                Vec::new()
            };
            if let Some(longer) = longer_time(allowed, self.host.instant() - began) {
                allowed = longer;
                continue;
            }
            fault::point(Point::PackReplicated);
            return Ok(NewPack {
                deadline_ms: deadline.as_millis(),
                index: pack.pieces[0].clone(),
                holders,
                store,
            });
        }
    }

    pub fn store_place(&self, url: &str) -> Result<Place, Failure> {
        Ok(Place::Store(state::packs_url(url, read::cluster(&*self.host.state()?)?.0)))
    }

    pub(super) async fn put(&self, place: Place, pack: &Pack) -> Result<(), Failure> {
        self.objects(&place)?
            .put(&pack.id.to_string(), pack.pieces.clone(), PutMode::Overwrite)
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pack_that_would_miss_its_deadline_gets_time_for_a_link_of_that_speed() {
        assert_eq!(longer_time(Duration::from_secs(10), Duration::from_secs(7)), None);
        for took in [9, 65, 3_600].map(Duration::from_secs) {
            let allowed = longer_time(Duration::from_secs(10), took).expect("it is late");
            assert_eq!(longer_time(allowed, 3 * took), None);
        }
    }

    #[test]
    fn a_machine_that_was_suspended_does_not_move_a_deadline_far_ahead() {
        let week = 7 * 24 * 3_600_000;
        assert_eq!(
            longer_time(Duration::from_secs(10), Duration::from_millis(week)),
            Some(PACK_ADD_MAX)
        );
        assert_eq!(longer_time(PACK_ADD_MAX, Duration::from_millis(week)), None);
    }
}
