//! Applies the commands about files, and keeps their metadata in the replicated state. Applying an
//! entry never needs the content of a file.
//!
//! A file is a record whose value names *chunks* of content by their digests. The chunks are stored
//! outside the state, in *packs*: either on the nodes, or in an object *store*.
//!
//! The entry that stores or deletes a version of a record also counts its references to chunks
//! (`chunks.rs`). A chunk without references waits in a queue until a *sweep* deletes it. The row
//! of a pack is deleted with its last chunk (`packs.rs`).

mod chunks;
mod losses;
mod packs;
mod read;

use bytes::Bytes;

use crate::codec::stored::Record;
use crate::limits::FILE_STORES_MAX;
use crate::proto::internal::v1::{ChunkRow, S3Key};
use crate::types::{
    Code, Dependants, Failure, FileCommand, Index, Name, Reply, validate_store_url,
};
use ratoon_api::files::{ChunkRef, chunks_of};

use super::apply::Execution;
use super::catalog;
use super::clients::client_not_found;
use super::collections::Disposal;
use super::error::{RequestError, StateError};
use super::key::Key;

pub use losses::{hide_incomplete_files, incomplete_files};
pub use read::*;

/// In each namespace, the collection with the parts of unfinished S3 uploads.
pub const UPLOADS_COLLECTION: &str = "s3.uploads";

/// The chunks that a stored row names.
pub(super) fn references(record: &Record<'_>) -> Result<Vec<ChunkRef>, StateError> {
    let Record::Value { content_type, value, .. } = record else { return Ok(Vec::new()) };
    chunks_of(content_type, value).map_err(|failure| StateError::corrupt(failure.message))
}

fn miscounted() -> StateError {
    StateError::corrupt("the references to a chunk or pack are miscounted")
}

fn too_late(problem: &str) -> RequestError {
    Failure::new(Code::Unavailable, problem).hint("send the chunks again").into()
}

impl ChunkRow {
    /// The key of this chunk in the queue for the sweep. None: it has references, and is not
    /// queued.
    fn queued(&self, digest: &Bytes) -> Option<Key> {
        let ChunkRow { is_uploaded, since_ms, references, .. } = *self;
        (references == 0).then(|| Key::Unreferenced {
            is_uploaded,
            since_ms,
            digest: digest.clone(),
        })
    }
}

impl Execution<'_> {
    pub fn file_command(&mut self, command: &FileCommand) -> Result<Reply, RequestError> {
        match command {
            FileCommand::Add(add) => self.add_chunks(add)?,
            FileCommand::Hold(hold) => self.hold_packs(hold)?,
            FileCommand::Sweep(sweep) => return self.sweep_chunks(*sweep),
            FileCommand::SetStore(set) => {
                let namespace = Name::parse("namespace", &set.namespace)?;
                catalog::require_namespace(&self.transaction, &namespace)?;
                self.set_file_store(&namespace, &set.url)?;
            }
            FileCommand::DropBucket(bucket) => {
                self.drop_bucket(&bucket.namespace, bucket.empty_at)?
            }
            FileCommand::SetS3Key(key) => self.set_s3_key(key)?,
        }
        Ok(Reply::Done)
    }

    /// Drops a namespace that was found empty at the index `empty_at`, unless it has changed since.
    fn drop_bucket(&mut self, namespace: &str, empty_at: Index) -> Result<(), RequestError> {
        let namespace = Name::parse("namespace", namespace)?;
        if self.has_changed(&(&namespace).into(), empty_at)? {
            let message = format!("{namespace} has just been changed");
            return Err(Failure::new(Code::NamespaceNotEmpty, message).into());
        }
        for name in super::read::collection_names(&self.transaction, &namespace)? {
            self.drop_collection(&name, Dependants::Refuse, Disposal::Keep)?;
        }
        self.drop_namespace(&namespace)?;
        Ok(())
    }

    /// The secret is stored with the client's present key, and is valid only while the client has that key.
    fn set_s3_key(&mut self, key: &S3Key) -> Result<(), RequestError> {
        let name = Name::parse("client", &key.client)?;
        let client =
            self.state.register.clients.get(&name).ok_or_else(|| client_not_found(&name))?;
        let key = S3Key { client_key: client.key.to_vec().into(), ..key.clone() };
        self.transaction.put_message(&Key::S3Secret(name), &key);
        Ok(())
    }

    /// Sets the object store for new packs of a namespace. An empty URL means the nodes.
    pub fn set_file_store(&mut self, namespace: &Name, url: &str) -> Result<(), RequestError> {
        let mut stores = stores(&self.transaction)?;
        let had_store = stores.current.remove(namespace.as_str()).is_some();
        if !had_store && url.is_empty() {
            return Ok(());
        }
        if !url.is_empty() {
            validate_store_url(url)?;
            stores.current.insert(namespace.to_string(), url.to_owned());
            stores.used.retain(|used| used != url);
            stores.used.push(url.to_owned());
        }
        if stores.used.len().max(stores.current.len()) > FILE_STORES_MAX {
            return Err(
                super::collections::limit_reached("object stores", FILE_STORES_MAX as u64).into()
            );
        }
        self.transaction.put_message(&Key::FileStores, &stores);
        Ok(())
    }
}
