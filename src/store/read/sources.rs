//! A clone shows the history of its source only to a client that may read the source.
//!
//! For other clients, the clone's history begins with its first content. The view names the client
//! ([`View::reader`]), so the rule holds for every read and command. Only two functions look
//! further back than the first content: `read_view_at` and `history`.

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use ratoon_model::empty_ranges::EmptyRanges;
use ratoon_model::kv::{Cursor, Family, KvError, View};
use ratoon_model::types::{
    Code, CollectionId, CollectionName, Failure, Index, Permission, RegisteredClient, UnixTime,
};

use super::lookup::Lookup;
use super::read_view::ReadView;
use crate::error::StateError;
use crate::stored::LayerRef;
use crate::tables::DESCRIPTORS;
use crate::{catalog, namesakes};

struct ClientView {
    view: Arc<dyn View>,
    client: Arc<RegisteredClient>,
    time_of_day: Option<UnixTime>,
}

/// The view for the reads of a client.
pub fn view_for(client: Arc<RegisteredClient>, view: Arc<dyn View>) -> Arc<dyn View> {
    Arc::new(ClientView { view, client, time_of_day: None })
}

/// Like `view_for`, for reads of records, which must not have expired by the time of day.
pub fn view_at(
    client: Arc<RegisteredClient>,
    view: Arc<dyn View>,
    time_of_day: UnixTime,
) -> Arc<dyn View> {
    Arc::new(ClientView { view, client, time_of_day: Some(time_of_day) })
}

/// Whether the view's client may read the source of a clone. A history moves with its collection,
/// so the last namespace of the source decides.
pub(super) fn may_read(view: &dyn View, source: CollectionId) -> Result<bool, StateError> {
    let Some(client) = view.reader().filter(|client| !client.grants.admin) else { return Ok(true) };
    let Some((Reverse(index), newest)) = DESCRIPTORS.of(&source).first(view)? else {
        return Ok(false);
    };
    let namespace = catalog::name_in(&newest)?.namespace;
    Ok(client.has(&namespace, Permission::Read) && namesakes::existed_at(view, &namespace, index)?)
}

/// The refusal of a read from before the index `cloned`, at which the unreadable source was cloned.
pub(super) fn refusal(name: &CollectionName, index: Index, cloned: Index) -> Failure {
    let message = format!(
        "{name} at index {index} is not readable: for this client, its history begins at index {cloned}"
    );
    Failure::new(Code::BelowGcHorizon, message)
        .hint("earlier content of a clone needs the permission to read its source")
}

/// The lowest stored version of a key that the reader may see. `layers` are the oldest ones of the
/// collection.
pub(super) fn lowest_version(
    view: &dyn View,
    id: CollectionId,
    layers: &[LayerRef],
    key: &[u8],
) -> Result<Index, StateError> {
    let descriptor = catalog::newest_descriptor(view, id)?;
    let mut next = descriptor.origin;
    let mut index = Index::MAX;
    while let Some(origin) = next {
        index = index.min(origin.at.index);
        if !may_read(view, origin.collection_id)? {
            let up_to_clone =
                |layer: &LayerRef| LayerRef { max_version: layer.max_version.min(index), ..*layer };
            let layers = layers.iter().map(up_to_clone).collect();
            let first_content =
                ReadView { index, time: descriptor.created.time, layers, hiding: None };
            let found = Lookup::new(view).find_size(&first_content, key)?;
            return Ok(found.filter(|it| !it.is_expired).map_or(index + 1, |it| it.version));
        }
        let source = catalog::descriptor_at(view, origin.collection_id, Index::MAX)?;
        next = source.and_then(|source| source.origin);
    }
    Ok(0)
}

impl View for ClientView {
    fn reader(&self) -> Option<&RegisteredClient> {
        Some(&self.client)
    }

    fn time_of_day(&self) -> Option<UnixTime> {
        self.time_of_day
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.view.get(family, key)
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        self.view.cursor(family)
    }

    fn cursor_before<'a>(&'a self, family: Family, end: &[u8]) -> Box<dyn Cursor + 'a> {
        self.view.cursor_before(family, end)
    }

    fn version_cursor<'a>(&'a self) -> Box<dyn Cursor + 'a> {
        self.view.version_cursor()
    }

    fn empty_ranges(&self) -> Option<&EmptyRanges> {
        self.view.empty_ranges()
    }

    fn stored_bytes(&self, family: Family, start: &[u8], end: &[u8]) -> Result<u64, KvError> {
        self.view.stored_bytes(family, start, end)
    }
}
