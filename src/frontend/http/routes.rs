//! The routes for curl and browsers: records, listings, files, watches and locks. Everything else is
//! served only by `connect.rs`.

use ratoon_api::rpc::Rpc;
use ratoon_model::proto::v1::*;

use super::call::Header;
use super::call::Header::{IfMatch, IfNoneMatch, IfRange, LastEventId, Range};
use super::route::Route;
use super::{content, events, locks, patch, records};

const READ: &[Header] = &[IfMatch, IfNoneMatch, Range, IfRange];
const WRITE: &[Header] = &[IfMatch, IfNoneMatch];
const TOKEN: &str = "For an `EventSource`, which cannot send the header `Authorization`.";

#[rustfmt::skip]
pub(super) fn all() -> Vec<Route> {
    vec![
        Route::new("GET /v1/records/{namespace}/{collection}/{key}", GetRequest::METHOD, content::get)
            .named("getRecord", "Read a value, or the content of a file.").headers(READ),
        Route::new("PUT /v1/records/{namespace}/{collection}/{key}", PutRequest::METHOD, records::put)
            .named("putRecord", "Store the body as the value, with its content type.").headers(WRITE),
        Route::new("PATCH /v1/records/{namespace}/{collection}/{key}", PatchRequest::METHOD, records::patch)
            .named("patchRecord", "Merge a JSON document into the value (RFC 7396).").headers(WRITE),
        Route::new("DELETE /v1/records/{namespace}/{collection}/{key}", DeleteRequest::METHOD, records::delete)
            .named("deleteRecord", "Delete a record or a file. An absent key is no failure.").headers(WRITE),
        Route::new("POST /v1/increment/{namespace}/{collection}/{key}", BatchRequest::METHOD, records::increment)
            .named("increment", "Add `by` to an integer, by default 1. An absent value counts as 0.").headers(WRITE),
        Route::new("POST /v1/batch", BatchRequest::METHOD, records::batch)
            .named("batch", "Execute several writes atomically, also across collections."),
        Route::new("GET /v1/patch/{namespace}/{collection}/{key}", GetRequest::METHOD, patch::patch)
            .named("patch", "What has changed within a record of up to 1 MiB: JSON by field, text by line.")
            .parameter("from", "The collection with the old content, `NAMESPACE/NAME`; by default the same.")
            .parameter("from_at", "The revision of the old content.")
            .working_bytes(patch::WORKING_BYTES),

        Route::new("GET /v1/records/{namespace}/{collection}", ScanRequest::METHOD, records::scan)
            .named("scan", "One page of records, in key order."),
        Route::new("GET /v1/log/{namespace}/{collection}/{key}", HistoryRequest::METHOD, records::log)
            .named("log", "One page of the versions of a record."),

        Route::new("GET /v1/files/{namespace}/{collection}/{key}", ReadFileRequest::METHOD, content::get)
            .named("getFile", "Read the content of a file, or a value.").headers(READ),
        Route::new("PUT /v1/files/{namespace}/{collection}/{key}", PutFileRequest::METHOD, records::put_file)
            .named("putFile", "Store a body of any size. The file appears when it is complete.").headers(WRITE),
        Route::new("DELETE /v1/files/{namespace}/{collection}/{key}", DeleteRequest::METHOD, records::delete)
            .named("deleteFile", "Delete a file or a record. An absent key is no failure.").headers(WRITE),

        Route::new("GET /v1/watch/{namespace}/{collection}", WatchRequest::METHOD, events::watch)
            .named("watchCollection", "Every change of a collection, once and in order.")
            .headers(&[LastEventId]).parameter("access_token", TOKEN),
        Route::new("GET /v1/watch/{namespace}", WatchRequest::METHOD, events::watch)
            .named("watchNamespace", "Every change of a namespace, once and in order.")
            .headers(&[LastEventId]).parameter("access_token", TOKEN),

        Route::new("POST /v1/locks/{namespace}/{collection}/{key}", AcquireLockRequest::METHOD, locks::acquire)
            .named("acquireLock", "Acquire a lock, by default for 10s. It fails with 412 while the lock is held."),
        Route::new("PUT /v1/locks/{namespace}/{collection}/{key}", AcquireLockRequest::METHOD, locks::renew)
            .named("renewLock", "Keep the lock with this `fence` for its original TTL. It fails with 412 if the lock is lost."),
        Route::new("DELETE /v1/locks/{namespace}/{collection}/{key}", ReleaseLockRequest::METHOD, locks::release)
            .named("releaseLock", "Release or break a lock. It fails with 412 if the lock is lost."),
        Route::new("GET /v1/locks/{namespace}/{collection}", ListLocksRequest::METHOD, locks::list)
            .named("listLocks", "One page of the locks of a collection, with their holders."),
        Route::new("GET /v1/locks/{namespace}", ListLocksRequest::METHOD, locks::list)
            .named("listNamespaceLocks", "One page of the locks of a namespace, with their holders."),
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
            let is_read = route.rule.effect == Effect::Read;
            assert_eq!(route.method == Method::GET, is_read, "{}", route.name);
            assert!(!route.name.is_empty() && !route.summary.is_empty(), "{}", route.path);
        }
    }
}
