//! Checks that the other nodes can use an object store. Equal URLs prove nothing: a share may not be
//! mounted, and credentials may be missing. So this node writes an object, and the others look for it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use ratoon_api::objects::{Listing, Objects, PutMode};
use ratoon_model::proto::internal::v1::FindObjectCall;
use ratoon_model::types::{Code, Failure, NodeId, Retry, validate_store_url};
use ratoon_storage::objects::Store;

use super::{Handle, calls};

const SHARE_HINT: &str = "mount the same directory on all nodes, or use an object store";

/// A directory with packs. A write succeeds only once a quorum of the voters sees the object, so
/// that no file is acknowledged from the disk of one node.
pub(super) struct SharedDirectory {
    pub handle: Handle,
    pub url: String,
    pub store: Arc<Store>,
}

impl Handle {
    /// Fails unless every node can write to a store, and sees what this node writes there. Nodes
    /// that do not respond are not checked, because a backup is most urgent while one is down.
    /// They probe the store when they are back.
    pub async fn require_usable_store(&self, url: &str) -> Result<(), Failure> {
        let shared = &self.shared;
        let members = shared.published.borrow().raft_status.conf_state.clone();
        let mut others: Vec<NodeId> =
            members.voters.into_iter().chain(members.learners).map(NodeId).collect();
        others.retain(|node| *node != shared.id());

        let store = Store::open(url)?;
        let name = format!("probe-{:016x}", rand::random::<u64>());
        let probing = async {
            store.put(&name, vec!["ratoon".into()], PutMode::Overwrite).await?;
            let call = FindObjectCall { url: url.to_owned(), name: name.clone(), must_write: true };
            let asked =
                others.iter().map(|node| calls::find_object_on(shared, *node, call.clone()));
            let answers = join_all(asked).await;
            store.delete(&name).await.map(|()| answers)
        };
        // Most often the URL is wrong, and retries would only delay the error.
        let answers =
            probing.await.map_err(|failure| Failure { retry: Retry::Never, ..failure })?;

        for (node, answer) in others.iter().zip(answers) {
            if let Err(Failure { code: Code::StoreFailed, message, .. }) = answer {
                let message = format!("node {node} cannot use {url}: {message}");
                let hint = if url.starts_with("file://") {
                    SHARE_HINT
                } else {
                    "give all nodes the same endpoint and credentials, and restart them"
                };
                return Err(Failure::new(Code::InvalidArgument, message).hint(hint));
            }
        }
        Ok(())
    }
}

pub(super) async fn answer(call: &FindObjectCall, own: NodeId) -> Result<(), Failure> {
    validate_store_url(&call.url)?;
    let store = Store::open(&call.url)?;
    if !store.contains(&call.name).await? {
        return Err(Failure::new(
            Code::StoreFailed,
            "it does not see what other nodes write there",
        ));
    }
    if call.must_write {
        let name = format!("{}-{own}", call.name);
        store.put(&name, vec!["ratoon".into()], PutMode::Overwrite).await?;
        store.delete(&name).await?;
    }
    Ok(())
}

impl SharedDirectory {
    async fn require_seen_by_quorum(&self, name: &str) -> Result<(), Failure> {
        let shared = &self.handle.shared;
        let voters = shared.published.borrow().raft_status.conf_state.voters.clone();
        let call =
            FindObjectCall { url: self.url.clone(), name: name.to_owned(), must_write: false };
        let ask = async |voter: u64| {
            if NodeId(voter) == shared.id() {
                return Ok(());
            }
            calls::find_object_on(shared, NodeId(voter), call.clone()).await
        };

        let mut answers: FuturesUnordered<_> = voters.iter().map(|voter| ask(*voter)).collect();
        let mut needed = voters.len() / 2 + 1;
        let mut is_unshared = false;
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(()) if needed == 1 => return Ok(()),
                Ok(()) => needed -= 1,
                Err(failure) => is_unshared |= failure.code == Code::StoreFailed,
            }
        }
        let message = format!(
            "no quorum of the voters sees what node {} writes to {}",
            shared.id(),
            self.url
        );
        Err(if is_unshared {
            Failure::new(Code::StoreFailed, message).hint(SHARE_HINT)
        } else {
            Failure::new(Code::Unavailable, message)
        })
    }
}

#[async_trait::async_trait]
impl Objects for SharedDirectory {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, mode: PutMode) -> Result<(), Failure> {
        self.store.put(name, pieces, mode).await?;
        self.require_seen_by_quorum(name).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        self.store.get(name, range).await
    }

    async fn contains(&self, name: &str) -> Result<bool, Failure> {
        self.store.contains(name).await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        self.store.list(directory).await
    }

    async fn scan(&self, directory: &str) -> Result<Listing, Failure> {
        self.store.scan(directory).await
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.store.delete(name).await
    }
}
