//! Merges, restores, reverts and the commit history.

use std::time::Duration;

use ratoon_core::proto::v1::cancel_merge_request::Which;
use ratoon_core::proto::{failure_from_proto, v1};
use ratoon_core::types::{Code, Failure, KeyBounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::call::Call;
use super::input::{Json, NoQuery, Optional};
use super::problem::Problem;
use super::route::Handled;
use crate::grpc::Changes;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct MergeQuery {
    /// Merge the clone as it was then, for example at `to_index` of the diff that was reviewed.
    at: Option<String>,
    /// The other direction: the clone is the target, and gets the newer changes of its source.
    update: bool,
    /// A precondition: the target is this collection or namespace.
    into: String,
    /// A precondition: the target has not changed after this revision.
    if_unchanged_since: Option<String>,
    /// Without this, a conflict fails the merge, which then changes nothing.
    on_conflict: Option<Side>,
    /// Merge JSON objects field by field. Choosing a side then affects only the fields that both
    /// have changed.
    by_field: bool,
    /// A message for the commit history.
    message: String,
    /// The author to record, if the client's name does not identify them.
    author: String,
}

#[derive(Clone, Copy, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum Side {
    /// Keep the record of the target.
    Ours,
    /// Take the record of the other side.
    Theirs,
}

/// The number of `OnConflict`.
pub(super) fn on_conflict(side: Option<Side>) -> i32 {
    i32::from(match side {
        None => v1::OnConflict::Refuse,
        Some(Side::Ours) => v1::OnConflict::Ours,
        Some(Side::Theirs) => v1::OnConflict::Theirs,
    })
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub(super) struct Resolutions {
    /// Exceptions from `on_conflict`; at most 1,000.
    #[serde(deserialize_with = "super::input::bounded_list")]
    resolutions: Vec<Resolution>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Resolution {
    /// In the merge of a namespace: the name of a collection of the target. Without it: any.
    #[serde(default)]
    collection: String,
    /// Empty: the collection as a whole, if one side has dropped or renamed it.
    key: String,
    take: Side,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Merged {
    /// The collection or namespace that has changed.
    target: String,
    /// The number of records that were written or deleted.
    changed: u64,
    /// The log index from which on readers see them.
    index: u64,
    /// The index at which the other side was read.
    from_index: u64,
}

impl Resolutions {
    fn into_rules(self, side: Option<Side>, by_field: bool) -> v1::MergeRules {
        let resolution = |Resolution { collection, key, take }| v1::Resolution {
            collection,
            key: key.into(),
            take: on_conflict(Some(take)),
        };
        v1::MergeRules {
            on_conflict: on_conflict(side),
            resolutions: self.resolutions.into_iter().map(resolution).collect(),
            by_field,
        }
    }
}

pub(super) async fn merge(
    call: Call,
    query: MergeQuery,
    Optional(body): Optional<Resolutions>,
) -> Handled<Json<Merged>> {
    let rules = body.into_rules(query.on_conflict, query.by_field);
    let request = v1::MergeRequest {
        clone: call.scope()?.to_string(),
        rules: Some(rules),
        step_rows: 0,
        session: call.session()?,
        revision: call.revision(query.at.as_deref()).await?,
        update: query.update,
        target: query.into,
        if_unchanged_since: call.revision(query.if_unchanged_since.as_deref()).await?,
        note: Some(v1::Note { message: query.message, author: query.author }),
    };
    let began = call.services().changes.merge(call.caller(), request).await?;
    await_end(&call, began).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RestoreQuery {
    /// The earlier revision: a log index, a time, `-10m`, or a tag. Without it: just before the last drop.
    at: Option<String>,
    /// In a collection: only keys that begin with this.
    #[serde(default)]
    prefix: String,
    /// A message for the commit history.
    #[serde(default)]
    message: String,
    /// The author to record, if the client's name does not identify them.
    #[serde(default)]
    author: String,
}

pub(super) async fn restore(call: Call, query: RestoreQuery, (): ()) -> Handled<Json<Merged>> {
    let KeyBounds { start, end } = KeyBounds::of_prefix(query.prefix);
    let request = v1::RestoreRequest {
        scope: call.scope()?.to_string(),
        revision: call.revision(query.at.as_deref()).await?,
        source: String::new(),
        start,
        end,
        step_rows: 0,
        session: call.session()?,
        note: Some(v1::Note { message: query.message, author: query.author }),
    };
    let began = call.services().changes.restore(call.caller(), request).await?;
    await_end(&call, began).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RevertQuery {
    /// The index of an entry in the log.
    index: u64,
    /// For what was changed again later: `ours` keeps that change, and `theirs` undoes it, too.
    on_conflict: Option<Side>,
    /// As for a merge.
    #[serde(default)]
    by_field: bool,
    /// A message for the commit history.
    #[serde(default)]
    message: String,
    /// The author to record, if the client's name does not identify them.
    #[serde(default)]
    author: String,
}

pub(super) async fn revert(
    call: Call,
    query: RevertQuery,
    Optional(body): Optional<Resolutions>,
) -> Handled<Json<Merged>> {
    let request = v1::RevertRequest {
        scope: call.scope()?.to_string(),
        index: query.index,
        rules: Some(body.into_rules(query.on_conflict, query.by_field)),
        step_rows: 0,
        session: call.session()?,
        note: Some(v1::Note { message: query.message, author: query.author }),
    };
    let began = call.services().changes.revert(call.caller(), request).await?;
    await_end(&call, began).await
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Cancelled {
    /// False: nothing was running, or it was published first.
    cancelled: bool,
}

pub(super) async fn cancel(call: Call, _: NoQuery, (): ()) -> Handled<Json<Cancelled>> {
    let request = v1::CancelMergeRequest {
        namespace: call.name("namespace")?.to_string(),
        which: Some(Which::Target(call.name("collection")?.to_string())),
        session: call.session()?,
    };
    let answer = call.services().changes.cancel_merge(call.caller(), request).await?;
    Ok(Json(Cancelled { cancelled: answer.cancelled }))
}

/// Polls until a merge has finished, because a large merge runs in the background.
async fn await_end(call: &Call, mut status: v1::MergeResponse) -> Handled<Json<Merged>> {
    let namespace = call.name("namespace")?.to_string();
    let began_index = status.began_index;
    let request = v1::DescribeMergeRequest { namespace, began_index, consistency: None };
    while status.index == 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
        let described =
            call.services().changes.describe_merge(call.caller(), request.clone()).await;
        call.caller.budget.release_read();
        status = described.map_err(|cause| {
            let cause = cause.message;
            let message =
                format!("the merge began at index {began_index}, but its end is unknown: {cause}");
            Failure::new(Code::OutcomeUnknown, message)
                .hint("the log of the target shows whether it was done")
        })?;
    }
    match status {
        v1::MergeResponse { failure: Some(failure), .. } => {
            Err(Problem::from(failure_from_proto(failure)))
        }
        v1::MergeResponse { target, changed, index, from_index, .. } => {
            Ok(Json(Merged { target, changed, index, from_index }))
        }
    }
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
    let scope = call.scope()?.to_string();
    let before = query.before.unwrap_or(0);
    let request = v1::LogRequest { scope, before, consistency: None };
    let page = call.services().changes.log(call.caller(), request).await?;
    let entries = page.entries.iter().map(|entry| json!(entry)).collect();
    Ok(Json(LogPage { entries, next: (page.next > 0).then_some(page.next) }))
}
