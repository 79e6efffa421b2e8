//! A *draft* is a temporary clone in which a writer prepares changes that exceed one batch, and then
//! publishes them at once by a merge. Other clones are only for owners.
//!
//! A draft gives its creator no power beyond `write`:
//!
//! - It is in the namespace of its source, shows the present, and has the settings of the source.
//! - The cluster chooses its name, which identifies the creator. Only the creator and owners may
//!   merge or drop it. A name is never used twice, so two imports never write to the same draft.
//! - Its records count for the quota, and so does every step of its merge.
//! - The number of a client's drafts is limited.

use crate::limits::{DRAFT_AGE_MS_MAX, DRAFTS_DROPPED_MAX, DRAFTS_OPEN_MAX, TEMPORARY_HISTORY_MS};
use crate::types::{
    CloneCollection, Code, CollectionId, CollectionName, Digest, Failure, Moment, Name, Reply,
    Retry, Right, SettingsChange,
};

use crate::state::apply::Execution;
use crate::state::cuts::require_idle;
use crate::state::error::RequestError;
use crate::state::{catalog, rows};

/// It begins like `Name::temporary`, so that links and restores leave drafts out.
const PREFIX: &str = "ratoon-tmp-draft-";

/// The work charged for each collection that is listed, so that a writer cannot occupy the applier.
const ROW_COST_BYTES: usize = 256;

/// The name of the draft with this id, which `client` has created of `source`.
pub fn draft_name(source: &CollectionName, client: &str, id: CollectionId) -> CollectionName {
    let name = Name::parse("collection", &format!("{}{id}", prefix_of(client)));
    let name = name.expect("17 + 24 + 1 characters and a number fit in a name");
    CollectionName { namespace: source.namespace.clone(), name }
}

/// The least right with which a client may merge or drop a collection of this name.
pub fn right_to_finish(name: &CollectionName) -> Right {
    if name.name.as_str().starts_with(PREFIX) { Right::Write } else { Right::Own }
}

/// The name of a client may be too long to be a part of another name, so 96 bits of its hash are.
fn prefix_of(client: &str) -> String {
    let hash = Digest::of(client.as_bytes()).to_string();
    format!("{PREFIX}{}-", &hash[..24])
}

impl Execution<'_> {
    pub fn create_draft(&mut self, source: &CollectionName) -> Result<Reply, RequestError> {
        if source.name.is_temporary() {
            let message = format!("{source} is temporary, and cannot have a draft");
            return Err(Failure::new(Code::InvalidArgument, message).into());
        }
        self.drop_abandoned_drafts(&source.namespace)?;
        self.require_draft_capacity(&source.namespace)?;
        let history_ms = Some(TEMPORARY_HISTORY_MS);
        self.clone_collection(&CloneCollection {
            source: source.clone(),
            moment: Moment::Now,
            // The clone takes the next id.
            target: draft_name(source, self.client_name(), self.state.counters.next_layer),
            settings: SettingsChange { history_ms, ..SettingsChange::default() },
        })
    }

    /// Fails unless the client may merge or drop `collection`, as far as `namespace` is concerned.
    pub fn require_may_finish(
        &self,
        collection: &CollectionName,
        namespace: &Name,
    ) -> Result<(), Failure> {
        let Some(client) = &self.client else { return Ok(()) };
        let is_own_draft = collection.name.as_str().starts_with(&prefix_of(client.name.as_str()));
        client.require(namespace, if is_own_draft { Right::Write } else { Right::Own })
    }

    /// The drafts of the client in a namespace.
    fn own_drafts(&self, namespace: &Name) -> Result<Vec<CollectionName>, RequestError> {
        let prefix = prefix_of(self.client_name());
        let mut drafts = Vec::new();
        for row in rows::collections(Some(namespace)).rows(&self.transaction) {
            let (name, _) = row?;
            self.work_bytes.update(|bytes| bytes + ROW_COST_BYTES);
            if name.name.as_str().starts_with(&prefix) {
                drafts.push(name);
            }
        }
        Ok(drafts)
    }

    /// Without this, a scheduled import that is killed now and then would reach the limit one day.
    fn drop_abandoned_drafts(&mut self, namespace: &Name) -> Result<(), RequestError> {
        for name in self.own_drafts(namespace)? {
            let entry = self.collection(&name)?;
            let created = self.descriptor(entry.collection_id)?.created.time;
            // An owner may have cloned or fenced the draft. Then it is for the owner to drop it.
            if created.deadline(DRAFT_AGE_MS_MAX).has_passed(self.time())
                && require_idle(&name, &self.layer(entry.layer)?).is_ok()
                && catalog::clones_of(&self.transaction, entry.collection_id)?.is_empty()
            {
                self.drop_one(&name, entry)?;
            }
        }
        Ok(())
    }

    fn require_draft_capacity(&self, namespace: &Name) -> Result<(), RequestError> {
        let open = self.own_drafts(namespace)?;
        if open.len() >= DRAFTS_OPEN_MAX {
            let message =
                format!("the client has its limit of {DRAFTS_OPEN_MAX} drafts in {namespace}");
            let hint =
                format!("drop those of interrupted imports: `ratoon collection drop {}`", open[0]);
            return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
        }
        let prefix = prefix_of(self.client_name());
        let mut dropped = 0;
        for row in rows::dropped(Some(namespace)).rows(&self.transaction) {
            let ((name, _), _) = row?;
            self.work_bytes.update(|bytes| bytes + ROW_COST_BYTES);
            if name.name.as_str().starts_with(&prefix) {
                dropped += 1;
            }
        }
        if dropped >= DRAFTS_DROPPED_MAX {
            let message = format!("{dropped} dropped drafts of the client are not collected yet");
            let failure = Failure::new(Code::LimitReached, message).hint("wait a few minutes");
            return Err(Failure { retry: Retry::Later, ..failure }.into());
        }
        Ok(())
    }
}
