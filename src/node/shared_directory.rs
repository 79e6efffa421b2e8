//! Checks that the voters share a directory. Equal paths prove nothing, so this node writes an
//! object with a random name, and the others look for it.

use futures::future::join_all;
use ratoon_api::objects::{Objects, PutMode};
use ratoon_model::proto::internal::v1::FindObjectCall;
use ratoon_model::types::{Code, Failure, NodeId, validate_store_url};
use ratoon_storage::objects::Store;

use super::{Handle, calls};

impl Handle {
    /// Fails if `url` is a directory in which another voter does not see what this node writes.
    /// Voters that do not respond are not checked, because a backup is most urgent while one is down.
    pub async fn require_shared_directory(&self, url: &str) -> Result<(), Failure> {
        let shared = &self.shared;
        let voters = shared.published.borrow().raft_status.conf_state.voters.clone();
        let others: Vec<NodeId> =
            voters.into_iter().map(NodeId).filter(|voter| *voter != shared.id()).collect();
        if !url.starts_with("file://") || others.is_empty() {
            return Ok(());
        }

        let store = Store::open(url)?;
        let name = format!("probe-{:016x}", rand::random::<u64>());
        store.put(&name, Vec::new(), PutMode::Overwrite).await?;
        let call = FindObjectCall { url: url.to_owned(), name: name.clone() };
        let asked = others.iter().map(|voter| calls::find_object_on(shared, *voter, call.clone()));
        let answers = join_all(asked).await;
        store.delete(&name).await?;

        for (voter, answer) in others.iter().zip(answers) {
            if answer.is_err_and(|failure| failure.code == Code::StoreFailed) {
                let message =
                    format!("node {voter} does not see what node {} writes to {url}", shared.id());
                let hint = "mount the same directory on all nodes, or use an object store";
                return Err(Failure::new(Code::InvalidArgument, message).hint(hint));
            }
        }
        Ok(())
    }
}

pub(super) async fn answer(call: &FindObjectCall) -> Result<(), Failure> {
    validate_store_url(&call.url)?;
    if Store::open(&call.url)?.contains(&call.name).await? {
        return Ok(());
    }
    Err(Failure::new(Code::StoreFailed, "there is no such object"))
}
