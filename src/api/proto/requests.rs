//! Builds the requests that change the replicated state.

use super::v1;
use crate::types::{CloneCollection, CreateTag, Digest, Grants, MergeOptions, Revision, Scope};

/// The session of a request whose sequence number is an idempotency key.
const KEYED_SESSION: u64 = u64::MAX;

impl v1::SessionSequence {
    /// Identifies a write by a key that the caller has chosen, instead of a position in a session.
    ///
    /// Only 64 bits of the key's hash are used. If two keys of one client collide, the second write is
    /// refused, unless it equals the first.
    pub fn keyed(idempotency_key: &[u8]) -> Self {
        let digest = Digest::of(idempotency_key).0;
        let hash = u64::from_le_bytes(std::array::from_fn(|at| digest[at]));
        v1::SessionSequence { session: KEYED_SESSION, sequence: hash.max(1) }
    }

    /// The hash of the idempotency key; `None` for a position in an ordinary session.
    pub fn idempotency_key(self) -> Option<u64> {
        (self.session == KEYED_SESSION).then_some(self.sequence)
    }
}

impl From<&Grants> for v1::Grants {
    fn from(grants: &Grants) -> Self {
        v1::Grants { grants: grants.to_texts() }
    }
}

impl From<&CloneCollection> for v1::CreateCloneRequest {
    fn from(clone: &CloneCollection) -> Self {
        v1::CreateCloneRequest {
            source: clone.source.to_string(),
            revision: (&clone.revision).into(),
            target: clone.target.to_string(),
            settings: Some(clone.settings.clone()),
            ..Default::default()
        }
    }
}

impl From<&CreateTag> for v1::CreateTagRequest {
    fn from(tag: &CreateTag) -> Self {
        v1::CreateTagRequest {
            collection: Some((&tag.collection).into()),
            tag: tag.tag.to_string(),
            revision: (&tag.revision).into(),
            ..Default::default()
        }
    }
}

impl MergeOptions {
    /// The request that merges a clone with these options.
    pub fn request(&self, clone: &Scope) -> v1::MergeRequest {
        v1::MergeRequest {
            clone: clone.to_string(),
            rules: Some(self.rules.clone()),
            revision: (&self.revision).into(),
            update: self.update,
            target: self.target.as_ref().map(Scope::to_string).unwrap_or_default(),
            if_unchanged_since: self.if_unchanged_since.as_ref().and_then(
                |revision| match revision {
                    // `Now` is sent as no revision, which would mean no precondition.
                    Revision::Now => (&Revision::Ago(0)).into(),
                    revision => revision.into(),
                },
            ),
            note: Some(self.note.clone()),
            step_rows: 0,
            session: None,
        }
    }
}
