//! Matches the collections of a source with the members of its link.
//!
//! A *member* is a local collection that the link writes to. It is *bound* if it has the id of a
//! collection in the source's *catalog*, and has the id 0 otherwise. A *hidden* member is new, and has no
//! local name yet: names change only when the link publishes. A *wanted range* has keys that the link
//! must still copy or compare.

use std::collections::BTreeMap;

use crate::limits::KIB;
use crate::proto::internal::v1::wanted_range::Kind;
use crate::proto::internal::v1::{Link, Member, Page, SourceCollection, WantedRange};
use crate::types::{CollectionId, Name, Scope};

use super::ranges::want;
use crate::state::apply::Execution;
use crate::state::collections::{default_settings, updated_settings};
use crate::state::error::RequestError;
use crate::state::read::read_view::BEFORE_EXPIRY;

/// The work charged for a new layer, so that a push cannot create collections faster than a client.
const NEW_LAYER_COST_BYTES: usize = 256 * KIB;

impl Execution<'_> {
    /// Finds a member for each collection of the source: by its id, else by its name, else a new one.
    pub(super) fn bind_members(
        &mut self,
        scope: &Scope,
        link: &mut Link,
        page: &Page,
    ) -> Result<(), RequestError> {
        // In a failback, a former source begins to mirror its successor. The change feeds of the two
        // name all keys that differ, so its collections need no comparison.
        let is_failback = link.tail.is_some() && link.catalog_hash == 0;
        link.catalog_hash = page.catalog_hash;
        let mut unbound = catalog_with_local_names(scope, page);
        link.wanted.retain(|range| unbound.contains_key(&range.collection_id));
        link.bind_by_id(&mut unbound);
        for (id, source) in unbound {
            if let Some(namesake) = link.find_unbound(&source.name) {
                *namesake = source;
                if !is_failback {
                    want(&mut link.wanted, WantedRange::whole(Kind::Compare, id));
                }
            } else {
                if !source.begins_empty {
                    want(&mut link.wanted, WantedRange::whole(Kind::Copy, id));
                    want(&mut link.wanted, WantedRange::whole(Kind::Prove, id));
                }
                self.add_hidden_member(link, source)?;
            }
        }
        // Readers have never seen a hidden member, so it can be removed before the next publication.
        let is_abandoned = |member: &mut Member| member.is_hidden && member.source_id() == 0;
        for member in link.members.extract_if(.., is_abandoned) {
            self.release_member(&member)?;
        }
        Ok(())
    }

    /// Its layer is empty, and gets a name at the next publication.
    fn add_hidden_member(
        &mut self,
        link: &mut Link,
        source: SourceCollection,
    ) -> Result<(), RequestError> {
        self.work_bytes.update(|bytes| bytes + NEW_LAYER_COST_BYTES);
        let id = self.new_id()?;
        let settings = source.settings.clone().unwrap_or_default();
        let mut layer = self.new_layer(id, updated_settings(default_settings(), &settings));
        // The collection has no change feed before its first publication.
        layer.changes.trimmed_to = u64::MAX;
        self.cut(id, &mut layer, link.freeze_reason(), BEFORE_EXPIRY);
        self.put_layer(id, &layer)?;
        link.members.push(Member { layer: id, source: Some(source), is_hidden: true });
        Ok(())
    }
}

impl Link {
    /// Updates each member from the collection with its id, and removes that from `unbound`. A member
    /// whose collection is gone becomes unbound.
    fn bind_by_id(&mut self, unbound: &mut BTreeMap<CollectionId, SourceCollection>) {
        for member in &mut self.members {
            let source = member.source.get_or_insert_default();
            match unbound.remove(&source.collection_id) {
                Some(current) => *source = current,
                None => source.collection_id = 0,
            }
        }
    }

    fn find_unbound(&mut self, name: &str) -> Option<&mut SourceCollection> {
        let mut sources = self.members.iter_mut().flat_map(|member| &mut member.source);
        sources.find(|source| source.collection_id == 0 && source.name == name)
    }
}

/// A link of a single collection keeps its local name, whatever the source calls it.
fn catalog_with_local_names(
    scope: &Scope,
    page: &Page,
) -> BTreeMap<CollectionId, SourceCollection> {
    let mut catalog = BTreeMap::new();
    for source in &page.catalog {
        let name = scope.name.as_ref().map_or(source.name.clone(), Name::to_string);
        catalog.insert(source.collection_id, SourceCollection { name, ..source.clone() });
    }
    catalog
}
