//! Matches the collections of a source with the members of its link. Names change only at a publication.

use std::collections::BTreeMap;

use crate::limits::KIB;
use crate::proto::internal::v1::wanted_range::Kind;
use crate::proto::internal::v1::{Link, Member, Page, SourceCollection, WantedRange};
use crate::types::{Name, Scope};

use super::ranges::want;
use crate::state::apply::Execution;
use crate::state::collections::{default_settings, updated_settings};
use crate::state::error::RequestError;
use crate::state::read::read_view::BEFORE_EXPIRY;

/// A client that pushes creates layers no faster than it could create collections.
const NEW_LAYER_COST_BYTES: usize = 256 * KIB;

impl Execution<'_> {
    /// Finds a member for each collection of the source: by its id, else by its name, else a new one.
    pub(super) fn bind_members(
        &mut self,
        scope: &Scope,
        link: &mut Link,
        page: &Page,
    ) -> Result<(), RequestError> {
        // At the beginning of a failback, the changes of both sides name all differences.
        let is_failback = link.tail.is_some() && link.catalog_hash == 0;
        link.catalog_hash = page.catalog_hash;
        let mut unbound = BTreeMap::new();
        for source in &page.catalog {
            let name = scope.name.as_ref().map_or(source.name.clone(), Name::to_string);
            unbound.insert(source.collection_id, SourceCollection { name, ..source.clone() });
        }
        link.wanted.retain(|range| unbound.contains_key(&range.collection_id));
        for member in &mut link.members {
            let source = member.source.get_or_insert_default();
            let gone = || SourceCollection { collection_id: 0, ..source.clone() };
            *source = unbound.remove(&source.collection_id).unwrap_or_else(gone);
        }
        for (id, source) in unbound {
            let mut known = link.members.iter_mut().flat_map(|member| &mut member.source);
            if let Some(known) =
                known.find(|known| known.collection_id == 0 && known.name == source.name)
            {
                *known = source;
                if !is_failback {
                    want(&mut link.wanted, WantedRange::whole(Kind::Compare, id));
                }
                continue;
            }
            if !source.begins_empty {
                want(&mut link.wanted, WantedRange::whole(Kind::Copy, id));
                want(&mut link.wanted, WantedRange::whole(Kind::Prove, id));
            }
            self.add_hidden_member(link, source)?;
        }
        for member in
            link.members.extract_if(.., |member| member.is_hidden && member.source_id() == 0)
        {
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
        layer.changes.trimmed_to = u64::MAX;
        self.cut(id, &mut layer, link.freeze_reason(), BEFORE_EXPIRY);
        self.put_layer(id, &layer)?;
        link.members.push(Member { layer: id, source: Some(source), is_hidden: true });
        Ok(())
    }
}
