//! Diffs and merges.

use std::time::Duration;

use ratoon_core::proto::{failure_from_proto, v1};
use ratoon_core::types::{Code, CollectionName, Failure};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::call::Call;
use super::input::Json;
use super::json::{Key, Stored, cursor_text, full_name, parse_cursor};
use super::problem::Problem;
use super::route::Handled;
use crate::api::grpc::changes_server::Changes;
use crate::api::grpc::collections_server::Collections;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct DiffQuery {
    /// The collection to compare with, `NAMESPACE/NAME`. Without it and `from_at`: what a merge of this clone
    /// would change in its source.
    from: Option<String>,
    /// The moment of `from`, or without `from` an earlier moment of this collection.
    from_at: Option<String>,
    /// The moment of this collection: a log index, a time, `-10m`, or a tag.
    at: Option<String>,
    /// Omit the values.
    keys_only: bool,
    /// From the previous page. Repeat the other parameters with it.
    cursor: Option<String>,
}

#[derive(Serialize, JsonSchema)]
struct Difference {
    #[serde(flatten)]
    key: Key,
    /// Null if the key is absent there.
    from: Option<Stored>,
    to: Option<Stored>,
    /// The source has changed the record, too, so a merge needs `on_conflict`.
    conflict: bool,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct DiffPage {
    /// In key order.
    differences: Vec<Difference>,
    /// For the next page; null at the end.
    cursor: Option<String>,
}

pub(super) async fn diff(call: Call, query: DiffQuery, (): ()) -> Handled<Json<DiffPage>> {
    let from = match (&query.from, &query.from_at) {
        (Some(from), _) => Some((&from.parse::<CollectionName>()?).into()),
        (None, Some(_)) => call.collection()?,
        (None, None) => None,
    };
    let request = v1::DiffRequest {
        start: bytes::Bytes::new(),
        end: bytes::Bytes::new(),
        from,
        from_moment: call.moment(query.from_at.as_deref()).await?,
        to: call.collection()?,
        to_moment: call.moment(query.at.as_deref()).await?,
        cursor: parse_cursor(query.cursor.as_deref())?,
        keys_only: query.keys_only,
        consistency: None,
    };
    let page = call.services().changes.diff(call.request(request)).await?.into_inner();
    let stored = Stored::converter(query.keys_only);
    let convert = |v1::Difference { key, from, to, conflict }| Difference {
        key: Key::of(&key),
        from: from.map(stored),
        to: to.map(stored),
        conflict,
    };
    Ok(Json(DiffPage {
        differences: page.differences.into_iter().map(convert).collect(),
        cursor: cursor_text(&page.cursor),
    }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct MergeQuery {
    /// Without this, a conflict fails the merge, which then changes nothing.
    on_conflict: Option<OnConflict>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum OnConflict {
    /// Keep the record of the source.
    Ours,
    /// Take the record of the clone.
    Theirs,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Merged {
    /// The source of the clone, which the merge has changed.
    target: Option<String>,
    /// The number of records that were written or deleted.
    changed: u64,
    /// The log index from which on readers see them.
    index: u64,
}

pub(super) async fn merge(call: Call, query: MergeQuery, (): ()) -> Handled<Json<Merged>> {
    let on_conflict = match query.on_conflict {
        None => v1::OnConflict::Refuse,
        Some(OnConflict::Ours) => v1::OnConflict::Ours,
        Some(OnConflict::Theirs) => v1::OnConflict::Theirs,
    };
    let request =
        v1::DescribeCollectionRequest { collection: call.collection()?, consistency: None };
    let clone =
        call.services().collections.describe_collection(call.request(request)).await?.into_inner();
    call.caller.budget.release_read();
    let target = clone.collection.and_then(|clone| clone.origin?.name);
    let request = v1::MergeRequest {
        clone: call.collection()?,
        on_conflict: on_conflict.into(),
        step_rows: 0,
        session: call.session()?,
    };
    let began = call.services().changes.merge(call.request(request)).await?.into_inner();
    let v1::MergeResponse { changed, index, .. } = await_end(&call, &target, began).await?;
    Ok(Json(Merged { target: target.as_ref().map(full_name), changed, index }))
}

/// A large merge runs in the background.
async fn await_end(
    call: &Call,
    target: &Option<v1::CollectionName>,
    mut status: v1::MergeResponse,
) -> Handled<v1::MergeResponse> {
    let began = status.began_index;
    while status.index == 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
        let request = v1::DescribeMergeRequest { collection: target.clone(), consistency: None };
        let described = call.services().changes.describe_merge(call.request(request)).await;
        call.caller.budget.release_read();
        let own = described
            .ok()
            .map(tonic::Response::into_inner)
            .filter(|merge| merge.began_index == began);
        status = own.ok_or_else(|| {
            let message = format!("the merge began at index {began}, but its end is unknown");
            Failure::new(Code::OutcomeUnknown, message).hint("a diff shows whether it was done")
        })?;
    }
    status
        .failure
        .take()
        .map_or(Ok(status), |failure| Err(Problem::from(failure_from_proto(failure))))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct LogQuery {
    /// Only entries below this log index: `next` of the previous page.
    before: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct LogPage {
    /// The newest first, as in `ratoon log --json`.
    entries: Vec<Value>,
    /// For the next page; null at the end.
    next: Option<u64>,
}

pub(super) async fn log(call: Call, query: LogQuery, (): ()) -> Handled<Json<LogPage>> {
    let (scope, before) = (call.scope()?.to_string(), query.before.unwrap_or(0));
    let request = v1::LogRequest { scope, before, consistency: None };
    let page = call.services().changes.log(call.request(request)).await?.into_inner();
    let entries = page.entries.iter().map(|entry| json!(entry)).collect();
    Ok(Json(LogPage { entries, next: (page.next > 0).then_some(page.next) }))
}
