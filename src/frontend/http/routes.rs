//! All routes of the HTTP API. `tests/interfaces/applications/test_http_access.py` fails until it
//! has a request for each new route.

use super::call::Header::{
    self, IdempotencyKey, IfMatch, IfNoneMatch, IfRange, LastEventId, Range,
};
use super::route::Route;
use super::{changes, collections, content, diff, events, locks, monitoring, records, token};

const READ: &[Header] = &[IfMatch, IfNoneMatch, Range, IfRange];
const WRITE: &[Header] = &[IfMatch, IfNoneMatch, IdempotencyKey];
const ONCE: &[Header] = &[IdempotencyKey];

pub(super) fn all() -> Vec<Route> {
    [records(), collections(), changes(), monitoring(), token()].into_iter().flatten().collect()
}

#[rustfmt::skip]
fn records() -> Vec<Route> {
    vec![
        Route::new("GET /v1/records/{namespace}/{collection}/{key}", "Records/Get", content::get)
            .named("getRecord", "Read a value, or the content of a file.").headers(READ),
        Route::new("PUT /v1/records/{namespace}/{collection}/{key}", "Records/Put", records::put)
            .named("putRecord", "Store the body as the value, with its content type.").headers(WRITE),
        Route::new("PATCH /v1/records/{namespace}/{collection}/{key}", "Records/Patch", records::patch)
            .named("patchRecord", "Merge a JSON document into the value (RFC 7396).").headers(WRITE),
        Route::new("DELETE /v1/records/{namespace}/{collection}/{key}", "Records/Delete", records::delete)
            .named("deleteRecord", "Delete a record or a file. An absent key is no failure.").headers(WRITE),
        Route::new("POST /v1/increment/{namespace}/{collection}/{key}", "Records/Batch", records::increment)
            .named("increment", "Add to a value that is an integer. An absent one counts as 0.").headers(WRITE),
        Route::new("GET /v1/records/{namespace}/{collection}", "Records/Scan", records::scan)
            .named("scan", "One page of records, in key order."),
        Route::new("GET /v1/history/{namespace}/{collection}/{key}", "Records/History", records::history)
            .named("history", "One page of the versions of a record."),
        Route::new("POST /v1/batch", "Records/Batch", records::batch)
            .named("batch", "Execute several writes atomically, also across collections.").headers(ONCE),
        Route::new("POST /v1/locks/{namespace}/{collection}/{key}", "Records/AcquireLock", locks::acquire)
            .named("acquireLock", "Acquire a lock. It fails with 412 while the lock is held.").headers(ONCE),
        // No idempotency key: a replayed response would not extend the lock.
        Route::new("PUT /v1/locks/{namespace}/{collection}/{key}", "Records/AcquireLock", locks::renew)
            .named("renewLock", "Keep a lock for another ttl. It fails with 412 if the lock is lost."),
        Route::new("DELETE /v1/locks/{namespace}/{collection}/{key}", "Records/ReleaseLock", locks::release)
            .named("releaseLock", "Release or break a lock. It fails with 412 if the lock is lost.").headers(ONCE),
        Route::new("GET /v1/locks/{namespace}/{collection}", "Records/ListLocks", locks::list)
            .named("listLocks", "One page of the locks of a collection, with their holders."),
        Route::new("GET /v1/files/{namespace}/{collection}/{key}", "Files/ReadFile", content::get)
            .named("getFile", "Read the content of a file, or a value.").headers(READ),
        // A file contains the time of its upload, so a retried request would not equal the first.
        Route::new("PUT /v1/files/{namespace}/{collection}/{key}", "Files/PutFile", records::put_file)
            .named("putFile", "Store a body of any size. The file appears when it is complete.").headers(&[IfMatch, IfNoneMatch]),
        Route::new("DELETE /v1/files/{namespace}/{collection}/{key}", "Records/Delete", records::delete)
            .named("deleteFile", "Delete a file or a record. An absent key is no failure.").headers(WRITE),
    ]
}

#[rustfmt::skip]
fn collections() -> Vec<Route> {
    vec![
        Route::new("GET /v1/namespaces", "Collections/ListNamespaces", collections::list_namespaces)
            .named("listNamespaces", "List the namespaces."),
        Route::new("PUT /v1/namespaces/{namespace}", "Collections/CreateNamespace", collections::create_namespace)
            .named("createNamespace", "Create a namespace.").headers(ONCE),
        Route::new("DELETE /v1/namespaces/{namespace}", "Collections/DropNamespace", collections::drop_namespace)
            .named("dropNamespace", "Drop a namespace.").headers(ONCE),
        Route::new("GET /v1/collections", "Collections/ListCollections", collections::list)
            .named("listCollections", "One page of the collections."),
        Route::new("GET /v1/collections/{namespace}/{collection}", "Collections/DescribeCollection", collections::describe)
            .named("describeCollection", "Describe a collection."),
        Route::new("PUT /v1/collections/{namespace}/{collection}", "Collections/CreateCollection", collections::create)
            .named("createCollection", "Create an empty collection.").headers(ONCE),
        Route::new("DELETE /v1/collections/{namespace}/{collection}", "Collections/DropCollection", collections::drop)
            .named("dropCollection", "Drop a collection.").headers(ONCE),
        Route::new("POST /v1/clone/{namespace}/{collection}", "Collections/CreateClone", collections::create_clone)
            .named("cloneCollection", "Clone a collection, in constant time.").headers(ONCE),
        Route::new("POST /v1/clone/{namespace}", "Collections/CreateClone", collections::create_clone)
            .named("cloneNamespace", "Clone all collections of a namespace at one revision.").headers(ONCE),
        Route::new("PUT /v1/expiry/{namespace}/{collection}", "Collections/ConfigureCollection", collections::set_ttl)
            .named("expireCollection", "Change when a cloned collection expires.").headers(ONCE),
        Route::new("PUT /v1/expiry/{namespace}", "Collections/ConfigureNamespace", collections::set_ttl)
            .named("expireNamespace", "Change when a cloned namespace expires.").headers(ONCE),
        Route::new("GET /v1/tags/{namespace}/{collection}", "Collections/ListTags", collections::list_tags)
            .named("listTags", "List the tags of a collection."),
        Route::new("PUT /v1/tags/{namespace}/{collection}/{tag}", "Collections/CreateTag", collections::create_tag)
            .named("createTag", "Name a revision of a collection, and keep it readable.").headers(ONCE),
        Route::new("DELETE /v1/tags/{namespace}/{collection}/{tag}", "Collections/DropTag", collections::drop_tag)
            .named("dropTag", "Drop a tag.").headers(ONCE),
        Route::new("GET /v1/namespaces/{namespace}/tags", "Collections/ListTags", collections::list_tags)
            .named("listNamespaceTags", "List the tags of a whole namespace."),
        Route::new("PUT /v1/namespaces/{namespace}/tags/{tag}", "Collections/CreateTag", collections::create_tag)
            .named("createNamespaceTag", "Tag all collections of a namespace at one revision.").headers(ONCE),
        Route::new("DELETE /v1/namespaces/{namespace}/tags/{tag}", "Collections/DropTag", collections::drop_tag)
            .named("dropNamespaceTag", "Drop a tag of a whole namespace.").headers(ONCE),
    ]
}

#[rustfmt::skip]
fn changes() -> Vec<Route> {
    vec![
        Route::new("GET /v1/diff/{namespace}/{collection}", "Changes/Diff", diff::diff)
            .named("diff", "One page of the records that differ between two collections or revisions."),
        Route::new("GET /v1/diff/{namespace}", "Changes/Diff", diff::diff)
            .named("namespaceDiff", "One page of the records that differ between two namespaces or revisions."),
        Route::new("GET /v1/diffstat/{namespace}/{collection}", "Changes/Diff", diff::stat).working_bytes(diff::WORKING_BYTES)
            .named("diffStat", "Count differences by directory, as `ratoon diff --stat --json` does."),
        Route::new("GET /v1/diffstat/{namespace}", "Changes/Diff", diff::stat).working_bytes(diff::WORKING_BYTES)
            .named("namespaceDiffStat", "Count the differences of a namespace by collection or directory."),
        Route::new("GET /v1/patch/{namespace}/{collection}/{key}", "Records/Get", diff::patch).working_bytes(diff::WORKING_BYTES)
            .named("patch", "What has changed within a record of up to 1 MiB: JSON by field, text by line."),
        Route::new("POST /v1/merge/{namespace}/{collection}", "Changes/Merge", changes::merge)
            .named("merge", "Write the changes of a clone to its source. Readers see all or none.").headers(ONCE),
        Route::new("POST /v1/merge/{namespace}", "Changes/Merge", changes::merge)
            .named("mergeNamespace", "Merge all collections of a cloned namespace at one revision.").headers(ONCE),
        Route::new("POST /v1/restore/{namespace}/{collection}", "Changes/Restore", changes::restore)
            .named("restore", "Make a collection as it was at an earlier revision, also if it was dropped.").headers(ONCE),
        Route::new("POST /v1/restore/{namespace}", "Changes/Restore", changes::restore)
            .named("restoreNamespace", "Make all collections of a namespace as they were at an earlier revision.").headers(ONCE),
        Route::new("POST /v1/revert/{namespace}/{collection}", "Changes/Revert", changes::revert)
            .named("revert", "Undo one entry of the log of a collection, and keep later changes.").headers(ONCE),
        Route::new("POST /v1/revert/{namespace}", "Changes/Revert", changes::revert)
            .named("revertNamespace", "Undo one entry of the log in all collections of a namespace.").headers(ONCE),
        Route::new("POST /v1/cancel/{namespace}/{collection}", "Changes/CancelMerge", changes::cancel)
            .named("cancel", "Cancel the merge, restore or import that is writing to a collection.").headers(ONCE),
        Route::new("GET /v1/log/{namespace}/{collection}", "Changes/Log", changes::log)
            .named("log", "One page of the tags, merges, imports, deletions and restores of a collection."),
        Route::new("GET /v1/log/{namespace}", "Changes/Log", changes::log)
            .named("namespaceLog", "One page of the tags, merges, imports, deletions and restores in a namespace."),
        Route::new("GET /v1/watch/{namespace}/{collection}", "Changes/Watch", events::watch)
            .named("watchCollection", "Every change of a collection, once and in order.").headers(&[LastEventId]),
        Route::new("GET /v1/watch/{namespace}", "Changes/Watch", events::watch)
            .named("watchNamespace", "Every change of a namespace, once and in order.").headers(&[LastEventId]),
    ]
}

#[rustfmt::skip]
fn monitoring() -> Vec<Route> {
    vec![
        Route::new("GET /v1/status", "Cluster/Status", monitoring::status)
            .named("status", "What is wrong, and the nodes with their roles. Needs the grant `operate`."),
        Route::new("GET /v1/status/details", "Cluster/Status", monitoring::details)
            .named("statusDetails", "The document of `ratoon status --json`. Needs the grant `operate`."),
        Route::new("GET /v1/status/events", "Cluster/Status", monitoring::events)
            .named("statusEvents", "The document of `ratoon status --events --json`. Needs the grant `operate`."),
        Route::new("GET /v1/mirrors", "Replications/ListReplications", monitoring::mirrors)
            .named("listMirrors", "The document of `ratoon mirror list --json`."),
        Route::new("GET /v1/usage", "Collections/MeasureUsage", monitoring::usage)
            .named("usage", "What uses the disk of this node: the document of `ratoon du --json`."),
    ]
}

#[rustfmt::skip]
fn token() -> Vec<Route> {
    vec![
        Route::new("DELETE /v1/token", "Clients/RevokeAccessToken", token::revoke)
            .named("revokeToken", "Revoke the access token of this request."),
    ]
}

#[cfg(test)]
mod tests {
    use hyper::Method;

    use super::*;
    use crate::methods::Effect;

    #[test]
    fn every_route_has_the_rules_of_a_method_and_only_get_changes_nothing() {
        for route in all() {
            let is_read = route.rule.effect == Effect::Nothing;
            assert_eq!(route.method == Method::GET, is_read, "{}", route.name);
            assert!(!route.name.is_empty() && !route.summary.is_empty(), "{}", route.path);
        }
    }
}
