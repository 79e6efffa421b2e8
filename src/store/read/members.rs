//! The collections that a namespace has, or had.

use ratoon_api::files::UPLOADS_COLLECTION;
use ratoon_model::kv::View;
use ratoon_model::types::{Code, CollectionId, CollectionName, Failure, Index, Scope};

use crate::error::{RequestError, StateError};
use crate::stored::Descriptor;
use crate::tables::DROPPED;
use crate::{catalog, namesakes};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    pub name: CollectionName,
    pub id: CollectionId,
}

/// A collection that a scope has, or had.
#[derive(Clone)]
pub struct Known {
    /// With its last name.
    pub member: Member,
    pub dropped_index: Option<Index>,
}

impl Known {
    /// The name that the collection had at an index; None if it had none.
    pub fn name_at(
        &self,
        view: &dyn View,
        index: Index,
    ) -> Result<Option<CollectionName>, StateError> {
        let id = self.member.id;
        match catalog::descriptor_at(view, id, index)? {
            Some(then) if then.dropped => Ok(None),
            Some(then) => catalog::name_in(&then).map(Some),
            // If it existed, that part of its history is gone, which a read of it will report.
            None => {
                let has_existed = catalog::newest_descriptor(view, id)?.created.index <= index;
                Ok(has_existed.then(|| self.member.name.clone()))
            }
        }
    }
}

/// Whether a collection does not count as content of its namespace: it has unfinished S3 uploads.
pub fn is_internal(name: &CollectionName) -> bool {
    name.name.as_str() == UPLOADS_COLLECTION
}

/// The collections of a scope that existed at an index, and still do.
pub fn members(
    view: &dyn View,
    scope: &Scope,
    index: Index,
) -> Result<Vec<(Member, Descriptor)>, RequestError> {
    let mut members = Vec::new();
    for (name, entry) in catalog::collections_in(view, scope)? {
        let descriptor = catalog::newest_descriptor(view, entry.collection_id)?;
        let is_content = descriptor.created.index <= index && !is_internal(&name);
        if is_content || scope.name.is_some() {
            members.push((Member { name, id: entry.collection_id }, descriptor));
        }
    }
    Ok(members)
}

/// The collections of a scope, followed by its dropped ones, as far as the reader may reach them: see
/// `namesakes.rs`. Fails only if there are none, and the scope does not exist.
pub fn known_members(view: &dyn View, scope: &Scope) -> Result<Vec<Known>, RequestError> {
    let mut dropped = Vec::new();
    for row in DROPPED.in_scope(scope).rows(view) {
        let ((name, id), at) = row?;
        let is_content = scope.name.is_some() || !is_internal(&name);
        if is_content && namesakes::reaches(view, view.reader(), &scope.namespace, at.index)? {
            dropped.push(Known { member: Member { name, id }, dropped_index: Some(at.index) });
        }
    }

    let present = match members(view, scope, Index::MAX) {
        Err(RequestError::Refused(Failure {
            code: Code::NamespaceNotFound | Code::CollectionNotFound,
            ..
        })) if !dropped.is_empty() => Vec::new(),
        present => present?,
    };
    let present = present.into_iter().map(|(member, _)| Known { member, dropped_index: None });
    Ok(present.chain(dropped).collect())
}
