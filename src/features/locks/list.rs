//! Lists the locks that are held.

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::types::{CommitTime, Scope};
use ratoon_store::catalog;
use ratoon_store::error::RequestError;
use ratoon_store::read::describe::after;

use super::held_until;
use crate::tables::{LOCKS, key_of, name_of};

/// Even with the longest keys, a page has only 2 MiB.
const PAGE_LOCKS_MAX: usize = 500;

/// One page of the locks of a scope. The caller sets `index`.
pub fn list_locks(
    view: &dyn View,
    scope: &Scope,
    cursor: &Bytes,
    now: CommitTime,
) -> Result<v1::ListLocksResponse, RequestError> {
    catalog::require_namespace(view, &scope.namespace)?;

    let mut page = v1::ListLocksResponse::default();
    for row in after(LOCKS.in_scope(scope), cursor)?.rows(view) {
        let (key, lock) = row?;
        let name = name_of(key);
        let Some(end) = held_until(view, &name, now)? else { continue };
        page.locks.push(v1::Lock {
            collection: Some((&name.collection).into()),
            key: name.key.clone(),
            client: lock.client,
            holder: lock.holder,
            fence: lock.fence,
            acquired_unix_ms: lock.acquired_at.as_millis(),
            expires_unix_ms: end.unix_at(now).as_millis(),
        });
        if page.locks.len() == PAGE_LOCKS_MAX {
            page.cursor = LOCKS.encode_key(&key_of(&name)).into();
            break;
        }
    }
    Ok(page)
}
