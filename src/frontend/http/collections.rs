//! Namespaces, collections, clones and tags.

use ratoon_api::parse;
use ratoon_core::proto::{scope_fields, v1};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::input::{Json, NoQuery};
use super::json::{Changed, cursor_text, full_name, invalid_duration, parse_cursor};
use super::problem::Problem;
use super::route::Handled;
use crate::grpc::Collections;

#[derive(Serialize, JsonSchema)]
pub(super) struct Namespaces {
    /// The namespaces that the client may read.
    namespaces: Vec<String>,
}

pub(super) async fn list_namespaces(call: Call, _: NoQuery, (): ()) -> Handled<Json<Namespaces>> {
    let request = v1::ListNamespacesRequest::default();
    let listed =
        call.services().collections.list_namespaces(call.caller(), request).await?.namespaces;
    Ok(Json(Namespaces {
        namespaces: listed.into_iter().map(|namespace| namespace.name).collect(),
    }))
}

pub(super) async fn create_namespace(call: Call, _: NoQuery, (): ()) -> Handled<Json<Changed>> {
    let request = v1::CreateNamespaceRequest {
        name: call.name("namespace")?.to_string(),
        session: call.session()?,
    };
    let created = call.services().collections.create_namespace(call.caller(), request).await?;
    Ok(Json(Changed { index: created.index }))
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct DropNamespaceQuery {
    /// Drop its collections, too. Their clones in other namespaces keep their records.
    recursive: bool,
    /// With `recursive`: free their space immediately. They cannot be restored.
    purge: bool,
}

pub(super) async fn drop_namespace(
    call: Call,
    query: DropNamespaceQuery,
    (): (),
) -> Handled<Json<Changed>> {
    let request = v1::DropNamespaceRequest {
        recursive: query.recursive,
        purge: query.purge,
        name: call.name("namespace")?.to_string(),
        session: call.session()?,
    };
    let dropped = call.services().collections.drop_namespace(call.caller(), request).await?;
    Ok(Json(Changed { index: dropped.index }))
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Collection {
    /// `NAMESPACE/NAME`.
    collection: String,
    created_index: u64,
    created_unix_ms: u64,
    /// The number of records. Null if only a scan can tell it.
    records: Option<u64>,
    /// How long earlier versions are kept, in milliseconds.
    history_ms: Option<u64>,
    /// The source of a clone, if it exists and the client may read it.
    source: Option<String>,
    /// When a clone is purged; null: never.
    expires_unix_ms: Option<u64>,
}

impl From<v1::Collection> for Collection {
    fn from(collection: v1::Collection) -> Collection {
        Collection {
            collection: full_name(&collection.name.unwrap_or_default()),
            created_index: collection.created_index,
            created_unix_ms: collection.created_unix_ms,
            records: (!collection.inexact).then_some(collection.records),
            history_ms: collection.settings.and_then(|settings| settings.history_ms),
            source: collection.origin.and_then(|origin| origin.name).as_ref().map(full_name),
            expires_unix_ms: collection.expires_unix_ms,
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListQuery {
    /// Only the collections of this namespace.
    namespace: Option<String>,
    /// From the previous page.
    cursor: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct CollectionPage {
    /// The collections that the client may read, by name.
    collections: Vec<Collection>,
    /// For the next page; null at the end.
    cursor: Option<String>,
}

pub(super) async fn list(call: Call, query: ListQuery, (): ()) -> Handled<Json<CollectionPage>> {
    let request = v1::ListCollectionsRequest {
        namespace: query.namespace.unwrap_or_default(),
        consistency: None,
        cursor: parse_cursor(query.cursor.as_deref())?,
    };
    let page = call.services().collections.list_collections(call.caller(), request).await?;
    let collections = page.collections.into_iter().map(Collection::from).collect();
    Ok(Json(CollectionPage { collections, cursor: cursor_text(&page.cursor) }))
}

pub(super) async fn describe(call: Call, _: NoQuery, (): ()) -> Handled<Json<Collection>> {
    let request =
        v1::DescribeCollectionRequest { collection: call.collection()?, consistency: None };
    let described = call.services().collections.describe_collection(call.caller(), request).await?;
    Ok(Json(described.collection.unwrap_or_default().into()))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CreateQuery {
    /// How long earlier versions are kept, like `7d` or `0s`; by default an hour.
    history: Option<String>,
    /// How long the content before a merge, a restore or a replacing import stays readable; by default 30 days.
    undo: Option<String>,
    /// The content type of records that are written without one.
    content_type: Option<String>,
}

pub(super) async fn create(call: Call, query: CreateQuery, (): ()) -> Handled<Json<Changed>> {
    let milliseconds = |text: &Option<String>| {
        let duration = text.as_deref().map(parse::duration_or_none).transpose();
        duration.map(|duration| duration.map(parse::milliseconds)).map_err(invalid_duration)
    };
    let settings = v1::CollectionSettings {
        history_ms: milliseconds(&query.history)?,
        undo_ms: milliseconds(&query.undo)?,
        content_type: query.content_type,
        ..v1::CollectionSettings::default()
    };
    let request = v1::CreateCollectionRequest {
        collection: call.collection()?,
        session: call.session()?,
        settings: Some(settings),
    };
    let created = call.services().collections.create_collection(call.caller(), request).await?;
    Ok(Json(Changed { index: created.index }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct DropQuery {
    /// What happens to its clones. Without this, a collection with clones is not dropped.
    clones: Option<Clones>,
    /// Free its space immediately. It cannot be restored.
    #[serde(default)]
    purge: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Clones {
    /// They keep their records.
    Detach,
    /// They are dropped, too.
    Cascade,
}

pub(super) async fn drop(call: Call, query: DropQuery, (): ()) -> Handled<Json<Changed>> {
    let dependants = match query.clones {
        None => v1::Dependants::Refuse,
        Some(Clones::Detach) => v1::Dependants::Detach,
        Some(Clones::Cascade) => v1::Dependants::Cascade,
    };
    let request = v1::DropCollectionRequest {
        collection: call.collection()?,
        session: call.session()?,
        dependants: dependants.into(),
        purge: query.purge,
    };
    let dropped = call.services().collections.drop_collection(call.caller(), request).await?;
    Ok(Json(Changed { index: dropped.index }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CloneQuery {
    /// The name of the clone, which must be free: `NAMESPACE/NAME` for a collection, `NAMESPACE` for a namespace.
    to: String,
    /// Clone an earlier revision: a log index, a time, `-10m`, or a tag.
    at: Option<String>,
    /// Purge the clone after this time, like `2h`.
    ttl: Option<String>,
    /// Only for a namespace: permissions of other clients in the clone, like `app=write,report=read`.
    grants: Option<String>,
}

/// 0: never.
fn ttl_ms(ttl: Option<&str>) -> Handled<u64> {
    let ttl = ttl.filter(|ttl| *ttl != "never").map(parse::duration).transpose();
    Ok(ttl.map_err(invalid_duration)?.map_or(0, parse::milliseconds))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TtlQuery {
    /// The new TTL, counted from now, like `2h`; or `never`.
    ttl: String,
}

pub(super) async fn set_ttl(call: Call, query: TtlQuery, (): ()) -> Handled<Json<Changed>> {
    let (collection, namespace) = scope_fields(&call.scope()?);
    let ttl_ms = Some(ttl_ms(Some(&query.ttl))?);
    let session = call.session()?;

    let service = &call.services().collections;
    let index = if collection.is_some() {
        let request =
            v1::ConfigureCollectionRequest { collection, ttl_ms, session, settings: None };
        service.configure_collection(call.caller(), request).await?.index
    } else {
        let request =
            v1::ConfigureNamespaceRequest { namespace, ttl_ms, session, ..Default::default() };
        service.configure_namespace(call.caller(), request).await?.index
    };
    Ok(Json(Changed { index }))
}

pub(super) async fn create_clone(call: Call, query: CloneQuery, (): ()) -> Handled<Json<Changed>> {
    let request = v1::CreateCloneRequest {
        ttl_ms: ttl_ms(query.ttl.as_deref())?,
        grants: query.grants.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect(),
        source: call.scope()?.to_string(),
        target: query.to,
        revision: call.revision(query.at.as_deref()).await?,
        settings: None,
        session: call.session()?,
    };
    let cloned = call.services().collections.create_clone(call.caller(), request).await?;
    Ok(Json(Changed { index: cloned.index }))
}

/// A name for a revision of a collection, which stays readable until the tag is dropped or expires.
#[derive(Serialize, JsonSchema)]
pub(super) struct Tag {
    tag: String,
    /// The log index of the revision.
    index: u64,
    unix_ms: u64,
    /// The client that created it, and what it has named as author and reason.
    client: String,
    author: String,
    message: String,
    /// When it expires, if it has a TTL.
    expires_unix_ms: Option<u64>,
}

impl From<v1::Tag> for Tag {
    fn from(tag: v1::Tag) -> Tag {
        let v1::Tag { name, index, unix_ms, client, author, message, expires_unix_ms } = tag;
        Tag { tag: name, index, unix_ms, client, author, message, expires_unix_ms }
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Tags {
    tags: Vec<Tag>,
}

pub(super) async fn list_tags(call: Call, _: NoQuery, (): ()) -> Handled<Json<Tags>> {
    let (collection, namespace) = scope_fields(&call.scope()?);
    let request = v1::ListTagsRequest { collection, namespace, consistency: None };
    let tags = call.services().collections.list_tags(call.caller(), request).await?.tags;
    Ok(Json(Tags { tags: tags.into_iter().map(Tag::from).collect() }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TagQuery {
    /// Tag an earlier revision: a log index, a time, `-10m`, or another tag.
    at: Option<String>,
    /// The tag of a collection expires after this time, like `1h`. The same request at the same
    /// revision renews it. A tag that begins with `tmp-` needs a TTL, and only the permission `read`.
    ttl: Option<String>,
    /// A message for the commit history.
    #[serde(default)]
    message: String,
    /// The author to record, if the client's name does not identify them.
    #[serde(default)]
    author: String,
}

pub(super) async fn create_tag(call: Call, query: TagQuery, (): ()) -> Handled<Json<Tag>> {
    // A name of digits would be read as a log index.
    let tag = parse::tag(call.name("tag")?.as_str())
        .map_err(|problem| Problem::invalid(problem, "choose another name"))?;
    let (collection, namespace) = scope_fields(&call.scope()?);
    let request = v1::CreateTagRequest {
        collection,
        namespace,
        note: Some(v1::Note { message: query.message, author: query.author }),
        tag: tag.to_string(),
        ttl_ms: ttl_ms(query.ttl.as_deref())?,
        revision: call.revision(query.at.as_deref()).await?,
        session: call.session()?,
    };
    let created = call.services().collections.create_tag(call.caller(), request).await?;
    Ok(Json(created.tag.unwrap_or_default().into()))
}

pub(super) async fn drop_tag(call: Call, _: NoQuery, (): ()) -> Handled<Json<Changed>> {
    let (collection, namespace) = scope_fields(&call.scope()?);
    let request = v1::DropTagRequest {
        collection,
        namespace,
        tag: call.name("tag")?.to_string(),
        session: call.session()?,
    };
    let dropped = call.services().collections.drop_tag(call.caller(), request).await?;
    Ok(Json(Changed { index: dropped.index }))
}
