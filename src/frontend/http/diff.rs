//! Diffs: by record, counted by directory, and within one record.

use crate::pipeline::blocking;
use bytes::BytesMut;
use futures::TryStreamExt;
use ratoon_api::diff::{CollectionChanges, Patch, Side, Stat, qualify_keys};
use ratoon_core::limits::MIB;
use ratoon_core::proto::v1;
use ratoon_core::types::{Code, CollectionName, KeyBounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::call::Call;
use super::changes::{self, on_conflict};
use super::input::Json;
use super::json::{Key, Stored, cursor_text, full_name, parse_cursor};
use super::problem::Problem;
use super::route::Handled;
use crate::grpc::{Changes, Records};

/// The maximum number of pages of a diff that one request counts.
const STAT_PAGES_MAX: usize = 200;
/// The working memory for one comparison or count, in addition to its records.
pub(super) const WORKING_BYTES: usize = 24 * MIB;
/// The size limit for comparing content; larger content counts as binary. The CLI has a higher
/// limit, because it uses the memory of its own machine.
const COMPARED_BYTES_MAX: u64 = MIB as u64;

#[derive(Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct DiffQuery {
    /// What to compare with: `NAMESPACE/NAME`, or for a namespace another one. Without it and `from_at`: what
    /// a merge of this clone would change in its source.
    from: Option<String>,
    /// The revision of `from`; without `from`, an earlier revision of the same collection or namespace.
    from_at: Option<String>,
    /// The revision of the new content: a log index, a time, `-10m`, or a tag.
    at: Option<String>,
    /// Only keys that begin with this.
    prefix: String,
    /// As for a merge.
    update: bool,
    /// What a revert of the entry with this index would change.
    revert: u64,
    /// As for a merge.
    on_conflict: Option<changes::Side>,
    /// As for a merge.
    by_field: bool,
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
    /// Both sides have changed the record, and the parameters do not resolve that.
    conflict: bool,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct DiffPage {
    /// In key order. All belong to the same collections.
    differences: Vec<Difference>,
    /// The collection with the old content; for a merge, its target. Null if only the other namespace has it.
    from: Option<String>,
    to: Option<String>,
    /// The name that a merge gives the collection `from`; null if it keeps its name.
    new_name: Option<String>,
    /// Why the collection as a whole is a conflict; null if it is none.
    conflict: Option<String>,
    /// The revisions of both sides. They are the same in all pages.
    from_index: u64,
    to_index: u64,
    /// For the next page; null at the end.
    cursor: Option<String>,
}

async fn request_of(call: &Call, query: DiffQuery) -> Handled<v1::DiffRequest> {
    let to = call.scope()?.to_string();
    let from = query.from.or_else(|| query.from_at.as_ref().map(|_| to.clone()));
    let has_rules = query.on_conflict.is_some() || query.by_field;
    let on_conflict = on_conflict(query.on_conflict);
    let by_field = query.by_field;
    let KeyBounds { start, end } = KeyBounds::of_prefix(query.prefix);
    Ok(v1::DiffRequest {
        from: from.unwrap_or_default(),
        from_revision: call.revision(query.from_at.as_deref()).await?,
        to,
        to_revision: call.revision(query.at.as_deref()).await?,
        cursor: parse_cursor(query.cursor.as_deref())?,
        keys_only: query.keys_only,
        consistency: None,
        start,
        end,
        rules: has_rules.then(|| v1::MergeRules { on_conflict, by_field, resolutions: Vec::new() }),
        update: query.update,
        revert_index: query.revert,
        restore: false,
    })
}

pub(super) async fn diff(call: Call, query: DiffQuery, (): ()) -> Handled<Json<DiffPage>> {
    let stored = Stored::converter(query.keys_only);
    let request = request_of(&call, query).await?;
    let page = call.services().changes.diff(call.caller(), request).await?;
    let convert = |v1::Difference { key, from, to, conflict }| Difference {
        key: Key::of(&key),
        from: from.map(stored),
        to: to.map(stored),
        conflict,
    };
    Ok(Json(DiffPage {
        differences: page.differences.into_iter().map(convert).collect(),
        from: page.from.as_ref().map(full_name),
        to: page.to.as_ref().map(full_name),
        new_name: Some(page.new_name).filter(|name| !name.is_empty()),
        conflict: Some(page.conflict).filter(|reason| !reason.is_empty()),
        from_index: page.from_index,
        to_index: page.to_index,
        cursor: cursor_text(&page.cursor),
    }))
}

/// Returns the same document as `ratoon diff --stat --json`. If the document has a `cursor`, it
/// counts only the differences before that cursor.
pub(super) async fn stat(call: Call, query: DiffQuery, (): ()) -> Handled<Json<Value>> {
    let mut request = request_of(&call, query).await?;
    let is_namespace = call.scope()?.name.is_none();
    let mut stat = Stat::within(WORKING_BYTES);
    let mut to_index = 0;
    let mut changes = CollectionChanges::default();
    let mut collections = Vec::new();
    for _ in 0..STAT_PAGES_MAX {
        let mut page = call.services().changes.diff(call.caller(), request.clone()).await?;
        call.caller.budget.release_read();
        if is_namespace {
            qualify_keys(&mut page);
        }
        page.differences.iter().for_each(|difference| stat.add(difference));
        collections.extend(changes.in_page(&page));
        request.cursor = page.cursor;
        to_index = page.to_index;
        if request.cursor.is_empty() {
            break;
        }
    }
    let mut document = stat.json();
    document["collections"] = json!(collections);
    document["to_index"] = json!(to_index);
    document["cursor"] = json!(cursor_text(&request.cursor));
    Ok(Json(document))
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct PatchQuery {
    /// The collection with the old content, `NAMESPACE/NAME`; by default the same.
    from: Option<String>,
    /// The revision of the old content: a log index, a time, `-10m`, or a tag.
    from_at: Option<String>,
    /// The revision of the new content.
    at: Option<String>,
}

/// Returns the fields `content`, `attributes`, and `fields` or `unified` of
/// `ratoon diff --patch --json`.
pub(super) async fn patch(call: Call, query: PatchQuery, (): ()) -> Handled<Json<Value>> {
    let to: CollectionName = call.scope()?.to_string().parse()?;
    let from = query.from.map_or(Ok(to.clone()), |name| name.parse())?;
    let from = side(&call, &from, query.from_at.as_deref()).await?;
    let to = side(&call, &to, query.at.as_deref()).await?;
    let comparing = blocking(move || {
        // The comparison goes on if its caller disconnects, so it keeps the budget.
        let _caller = call.caller;
        let mut document = json!({});
        Patch::within(&from, &to, WORKING_BYTES).describe(&mut document);
        Ok(Json(document))
    });
    Ok(comparing.await?)
}

async fn side(call: &Call, collection: &CollectionName, at: Option<&str>) -> Handled<Side> {
    let request = v1::GetRequest {
        collection: Some(collection.into()),
        key: call.parameter("key"),
        consistency: None,
        revision: call.revision(at).await?,
    };
    let found = call.services().records.get(call.caller(), request).await.map_err(Problem::from);
    let record = match found {
        Err(problem) if problem.code() == Code::RecordNotFound => return Ok(Side::default()),
        found => found?.record.unwrap_or_default(),
    };
    call.caller.budget.release_read();
    let content = match record.file() {
        _ if record.content_bytes() > COMPARED_BYTES_MAX => None,
        None => Some(record.value.clone()),
        Some(file) => {
            let files = &call.services().files;
            let pieces =
                files.read_content(&call.caller, &collection.namespace, file, 0..u64::MAX)?;
            Some(pieces.try_collect::<BytesMut>().await?.freeze())
        }
    };
    Ok(Side::new(&record, content))
}
