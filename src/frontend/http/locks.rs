//! The routes for locks. The caller must wait for a lock and renew it by itself.

use std::num::NonZeroU64;

use ratoon_api::parse;
use ratoon_core::proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::input::Json;
use super::json::{Changed, Key, cursor_text, invalid_duration, parse_cursor};
use super::problem::Problem;
use super::route::Handled;
use crate::grpc::Records;

const TTL_DEFAULT: &str = "10s";

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct AcquireQuery {
    /// From `1s` to `24h`; by default `10s`. Consider the lock lost after this time plus 5 s, counted from when
    /// you first sent this request or your last successful renewal.
    ttl: Option<String>,
    /// Tells an operator which process holds the lock, like `host:pid`.
    holder: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct HolderQuery {
    /// The fencing token with which the lock was acquired.
    fence: NonZeroU64,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ReleaseQuery {
    /// The fencing token with which the lock was acquired.
    fence: Option<u64>,
    /// Instead of `fence`: break the lock, whoever holds it. This needs the permission `own`.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListQuery {
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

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

pub(super) async fn acquire(call: Call, query: AcquireQuery, (): ()) -> Handled<Json<Acquired>> {
    let ttl =
        parse::duration(query.ttl.as_deref().unwrap_or(TTL_DEFAULT)).map_err(invalid_duration)?;
    let request = v1::AcquireLockRequest {
        collection: call.collection()?,
        key: call.parameter("key"),
        ttl_ms: parse::milliseconds(ttl),
        session: call.session()?,
        fence: 0,
        holder: query.holder.unwrap_or_default(),
    };
    let acquired = call.services().records.acquire_lock(call.caller(), request).await?;
    Ok(Json(Acquired { fence: acquired.fence }))
}

pub(super) async fn renew(call: Call, query: HolderQuery, (): ()) -> Handled<Json<Changed>> {
    let request = v1::AcquireLockRequest {
        collection: call.collection()?,
        key: call.parameter("key"),
        fence: query.fence.get(),
        ..Default::default()
    };
    let renewed = call.services().records.acquire_lock(call.caller(), request).await?;
    Ok(Json(Changed { index: renewed.index }))
}

pub(super) async fn release(call: Call, query: ReleaseQuery, (): ()) -> Handled<Json<Changed>> {
    if query.force == query.fence.is_some() {
        let hint = "a holder passes its `fence`, and an owner may pass `force=true`";
        return Err(Problem::invalid("a release needs either `fence` or `force`", hint));
    }
    let request = v1::ReleaseLockRequest {
        collection: call.collection()?,
        key: call.parameter("key"),
        fence: query.fence.unwrap_or(0),
        force: query.force,
        session: call.session()?,
    };
    let released = call.services().records.release_lock(call.caller(), request).await?;
    Ok(Json(Changed { index: released.index }))
}

pub(super) async fn list(call: Call, query: ListQuery, (): ()) -> Handled<Json<Locks>> {
    let request = v1::ListLocksRequest {
        scope: call.scope()?.to_string(),
        cursor: parse_cursor(query.cursor.as_deref())?,
        consistency: None,
    };
    let page = call.services().records.list_locks(call.caller(), request).await?;

    let locks = page.locks.into_iter().map(|lock| Lock {
        key: Key::of(&lock.key),
        client: lock.client,
        holder: lock.holder,
        fence: lock.fence,
        acquired_unix_ms: lock.acquired_unix_ms,
        expires_unix_ms: lock.expires_unix_ms,
    });
    Ok(Json(Locks { locks: locks.collect(), cursor: cursor_text(&page.cursor) }))
}
