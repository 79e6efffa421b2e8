//! The packs of any node as `Objects`, and the content of this node for the bulk transport.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use ratoon_api::objects::{Listing, Objects, PutMode};
use ratoon_core::ranges;
use ratoon_core::replica::admit_pack;
use ratoon_model::codec::bulk::BulkFile;
use ratoon_model::limits::BULK_CONTENT_BYTES_MAX;
use ratoon_model::pack::{Pack, PackId};
use ratoon_model::proto::internal::v1::RangeCall;
use ratoon_model::types::{Code, Failure, NodeId};
use ratoon_storage::objects::PackDirectory;

use super::{Handle, spawn};
use crate::bulk::Holder;

pub(super) struct NodePacks {
    handle: Handle,
    node: NodeId,
    /// The nodes to which `node` passes on the packs that are written to it.
    pipeline: Vec<NodeId>,
}

impl NodePacks {
    pub fn new(handle: &Handle, node: NodeId, pipeline: &[NodeId]) -> NodePacks {
        NodePacks { handle: handle.clone(), node, pipeline: pipeline.to_vec() }
    }

    fn is_local(&self) -> bool {
        self.node == self.handle.shared.id()
    }

    fn own_disk(&self) -> &PackDirectory {
        assert!(self.is_local(), "each node inspects and deletes its own packs");
        &self.handle.shared.files.directory
    }
}

fn pack_id(name: &str) -> PackId {
    PackId::from_name(name).expect("nodes hold no other objects than packs")
}

#[async_trait::async_trait]
impl Objects for NodePacks {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, mode: PutMode) -> Result<(), Failure> {
        let shared = &self.handle.shared;
        if !self.is_local() {
            return shared
                .bulk
                .write(self.node, self.pipeline.clone(), pack_id(name), pieces)
                .await;
        }
        let spare_bytes = shared.published.borrow().spare_disk_bytes;
        admit_pack(self.node, spare_bytes, &pieces)?;
        shared.files.directory.put(name, pieces, mode).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        let shared = &self.handle.shared;
        if self.is_local() {
            return shared.files.directory.get(name, range).await;
        }
        let range = range.unwrap_or(0..BULK_CONTENT_BYTES_MAX as u64);
        let on_progress = |bytes: usize| {
            shared.pack_notes().join.lock().handle_received(shared.clock.now(), bytes as u64);
        };
        shared.bulk.read(self.node, BulkFile::Pack(pack_id(name)), range, on_progress).await
    }

    async fn absent(&self, names: Vec<String>) -> Result<Vec<usize>, Failure> {
        self.own_disk().absent(names).await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        self.own_disk().list(directory).await
    }

    async fn scan(&self, directory: &str) -> Result<Listing, Failure> {
        self.own_disk().scan(directory).await
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.own_disk().delete(name).await
    }
}

#[async_trait::async_trait]
impl Holder for Handle {
    async fn read_pack(&self, id: PackId, range: Range<u64>) -> Result<Option<Bytes>, Failure> {
        self.shared.files.directory.get(&id.to_string(), Some(range)).await
    }

    async fn store_pack(&self, id: PackId, content: Bytes) -> Result<(), Failure> {
        let own = NodePacks::new(self, self.shared.id(), &[]);
        spawn(async move {
            let pack = Pack::verify(id, &content).ok_or_else(|| {
                Failure::new(Code::Unavailable, format!("node {} got a corrupt pack", own.node))
            })?;
            own.put(&id.to_string(), pack.pieces, PutMode::Overwrite).await
        })
        .await
    }

    async fn read_ranges(&self, call: Bytes) -> Result<Bytes, Failure> {
        let call = RangeCall::decode(call)
            .map_err(|error| Failure::new(Code::InvalidArgument, error.to_string()))?;
        let live = self.shared.live.clone();
        spawn(async move { Ok(ranges::answer(&*live, &call)?.encode_to_vec().into()) }).await
    }
}
