//! The routes for locks. The caller must wait for a lock and renew it by itself.

use ratoon_model::proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::call::Call;
use super::input::Json;
use super::json::{Changed, Key, cursor_text};
use super::problem::Problem;
use super::route::Handled;
use crate::grpc::Records;

const TTL_MS_DEFAULT: u64 = 10_000;

#[derive(Serialize, JsonSchema)]
pub(super) struct Locks {
    locks: Vec<Lock>,
    /// Absent in the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

/// A lock that is held. The empty key stands for all locks of a promoted mirror, while some are still
/// held at its former source.
#[derive(Serialize, JsonSchema)]
struct Lock {
    /// `NAMESPACE/NAME`.
    collection: String,
    #[serde(flatten)]
    key: Key,
    /// The client of the holder.
    client: String,
    /// What the holder has said about itself; it may be empty.
    holder: String,
    /// The fencing token; 0 if the holder cannot renew the lock.
    fence: u64,
    acquired_unix_ms: u64,
    /// When it is free, unless it is renewed.
    expires_unix_ms: u64,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Acquired {
    /// The fencing token: every later holder has a higher one. To guard a batch, add a `check` of the lock's
    /// key with this as `if_version`.
    fence: u64,
}

pub(super) async fn acquire(
    call: Call,
    options: v1::AcquireLockRequest,
    (): (),
) -> Handled<Json<Acquired>> {
    let ttl_ms =
        if options.ttl_ms == 0 && options.fence == 0 { TTL_MS_DEFAULT } else { options.ttl_ms };
    let request = v1::AcquireLockRequest {
        collection: call.collection()?,
        key: call.key(),
        ttl_ms,
        ..options
    };
    let acquired = call.services().acquire_lock(call.caller(), request).await?;
    Ok(Json(Acquired { fence: acquired.fence }))
}

pub(super) async fn renew(
    call: Call,
    options: v1::AcquireLockRequest,
    (): (),
) -> Handled<Json<Changed>> {
    if options.fence == 0 {
        return Err(Problem::invalid("a renewal needs the `fence`", "POST acquires a lock"));
    }
    let request =
        v1::AcquireLockRequest { collection: call.collection()?, key: call.key(), ..options };
    let renewed = call.services().acquire_lock(call.caller(), request).await?;
    Ok(Json(Changed { index: renewed.index }))
}

pub(super) async fn release(
    call: Call,
    options: v1::ReleaseLockRequest,
    (): (),
) -> Handled<Json<Changed>> {
    if options.force == (options.fence != 0) {
        let hint = "a holder passes its `fence`, and an owner may pass `force=true`";
        return Err(Problem::invalid("a release needs either `fence` or `force`", hint));
    }
    let request =
        v1::ReleaseLockRequest { collection: call.collection()?, key: call.key(), ..options };
    let released = call.services().release_lock(call.caller(), request).await?;
    Ok(Json(Changed { index: released.index }))
}

pub(super) async fn list(
    call: Call,
    options: v1::ListLocksRequest,
    (): (),
) -> Handled<Json<Locks>> {
    let request = v1::ListLocksRequest { scope: call.scope()?.to_string(), ..options };
    let page = call.services().list_locks(call.caller(), request).await?;

    let locks = page.locks.into_iter().map(|lock| Lock {
        collection: lock.collection.unwrap_or_default().to_string(),
        key: Key::of(&lock.key),
        client: lock.client,
        holder: lock.holder,
        fence: lock.fence,
        acquired_unix_ms: lock.acquired_unix_ms,
        expires_unix_ms: lock.expires_unix_ms,
    });
    Ok(Json(Locks { locks: locks.collect(), cursor: cursor_text(&page.cursor) }))
}
