//! The content to which a reset returns. Any version that a read shows is a valid revision to reset
//! to.

use crate::codec::stored::RunningTime;
use crate::types::{CollectionName, Revision};

use crate::state::apply::Execution;
use crate::state::error::RequestError;
use crate::state::read::read_view::{ReadView, readable_at, resolve};

impl Execution<'_> {
    pub(super) fn content_to_restore(
        &self,
        name: &CollectionName,
        revision: &Revision,
    ) -> Result<ReadView, RequestError> {
        if *revision == Revision::Now {
            return Ok(self.own_revision(name, revision)?.1);
        }
        match self.inherited_content(name, revision)? {
            Some(inherited) => Ok(inherited),
            None => Ok(self.own_revision(name, revision)?.1),
        }
    }

    /// What a clone shows at a revision before its creation. None unless its source showed exactly
    /// that.
    fn inherited_content(
        &self,
        name: &CollectionName,
        revision: &Revision,
    ) -> Result<Option<ReadView>, RequestError> {
        let (collection_id, shown) = resolve(&self.transaction, name, &self.earlier(revision)?)?;
        let Some(top) = shown.layers.first() else { return Ok(None) };
        let layer = self.layer(top.layer)?;
        if layer.collection_id == collection_id {
            return Ok(None);
        }
        // A clone of an earlier revision postpones expiry times, which a side of a merge cannot
        // express.
        if top.shift != RunningTime::default() {
            for inherited in &shown.layers {
                if self.layer(inherited.layer)?.stored.has_expiry {
                    return Ok(None);
                }
            }
        }
        Ok(readable_at(&self.transaction, top.layer, &layer, top.max_version)?)
    }
}
