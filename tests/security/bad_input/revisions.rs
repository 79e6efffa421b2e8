//! Invalid requests about settings, clones, tags and history.

use bytes::Bytes;
use ratoon_model::limits::{
    HISTORY_MS_MAX, HISTORY_PAGE_VERSIONS_MAX, KEY_BYTES_MAX, SCAN_BOUND_BYTES_MAX,
    SCHEMA_LABEL_BYTES_MAX, VALUE_BYTES_MAX,
};
use ratoon_model::proto::v1::{self, revision};
use ratoon_model::types::Code;

use super::callers::{Api, name, refused};

fn at(kind: revision::Kind) -> Option<v1::Revision> {
    Some(v1::Revision { kind: Some(kind) })
}

pub async fn check_collection_requests(api: &Api) {
    check_settings(api).await;
    check_clones(api).await;
    check_tags_and_holds(api).await;
    check_pages(api).await;
}

async fn check_settings(api: &Api) {
    let mut collections = api.collections();
    let unchanged = v1::CollectionSettings::default;
    let label = Some("x".repeat(SCHEMA_LABEL_BYTES_MAX + 1));
    for settings in [
        unchanged(),
        v1::CollectionSettings { history_ms: Some(HISTORY_MS_MAX + 1), ..unchanged() },
        v1::CollectionSettings { value_bytes_max: Some(VALUE_BYTES_MAX as u64 + 1), ..unchanged() },
        v1::CollectionSettings { schema_label: label, ..unchanged() },
    ] {
        let collection = name("lab", "notes");
        let settings = Some(settings);
        let request = v1::ConfigureCollectionRequest { collection, settings, ..Default::default() };
        let result = collections.configure_collection(request).await;
        refused("invalid settings", Code::InvalidArgument, result);
    }
    let rename = |to| v1::RenameCollectionRequest { from: name("lab", "notes"), to, session: None };
    let result = collections.rename_collection(rename(name("lab", "notes"))).await;
    refused("a rename to the same name", Code::AlreadyExists, result);
    let result = collections.rename_collection(rename(name("nowhere", "notes"))).await;
    refused("an unknown namespace", Code::NamespaceNotFound, result);
    let request = v1::DropCollectionRequest {
        collection: name("lab", "notes"),
        dependants: 9,
        ..Default::default()
    };
    let result = collections.drop_collection(request).await;
    refused("an unknown value for dependants", Code::InvalidArgument, result);
}

async fn check_clones(api: &Api) {
    let mut collections = api.collections();
    let clone = |source, revision, target| v1::CreateCloneRequest {
        source: format!("lab/{source}"),
        revision,
        target: format!("lab/{target}"),
        ..Default::default()
    };
    let cases = [
        (Code::CollectionNotFound, clone("no", None, "clone")),
        (Code::AlreadyExists, clone("notes", None, "notes")),
        (Code::InvalidName, clone("notes", None, "No")),
        (Code::InvalidArgument, clone("notes", at(revision::Kind::Index(0)), "clone")),
        (Code::InvalidName, clone("notes", at(revision::Kind::Tag("T".into())), "clone")),
        (Code::TagNotFound, clone("notes", at(revision::Kind::Tag("t".into())), "clone")),
        (Code::BelowGcHorizon, clone("notes", at(revision::Kind::UnixMs(1)), "clone")),
        (Code::InvalidArgument, clone("notes", at(revision::Kind::UnixMs(u64::MAX)), "clone")),
        (Code::CollectionNotFound, clone("notes", at(revision::Kind::Index(1)), "clone")),
    ];
    for (code, request) in cases {
        let what = format!("{request:?}");
        refused(&what, code, collections.create_clone(request).await);
    }
    let request = |source: &str, target: &str, revision| v1::CreateCloneRequest {
        source: source.into(),
        target: target.into(),
        revision,
        ..Default::default()
    };
    let tagged = at(revision::Kind::Tag("t".into()));
    for (code, request) in [
        (Code::NamespaceNotFound, request("nowhere", "copy", None)),
        (Code::AlreadyExists, request("lab", "default", None)),
        (Code::TagNotFound, request("lab", "copy", tagged)),
        (Code::InvalidArgument, request("lab", "copy/notes", None)),
        (Code::InvalidArgument, request("lab/notes", "copy", None)),
    ] {
        let what = format!("{request:?}");
        refused(&what, code, collections.create_clone(request).await);
    }
}

async fn check_tags_and_holds(api: &Api) {
    let mut collections = api.collections();
    let tag = |collection, tag: &str| v1::CreateTagRequest {
        collection,
        tag: tag.into(),
        ..Default::default()
    };
    let result = collections.create_tag(tag(name("lab", "notes"), "no tag")).await;
    refused("an invalid name", Code::InvalidName, result);
    let result = collections.create_tag(tag(name("lab", "no"), "t")).await;
    refused("an unknown collection", Code::CollectionNotFound, result);
    let result = collections.create_tag(tag(name("lab", "notes"), "tmp-a")).await;
    refused("a temporary tag without a TTL", Code::InvalidArgument, result);
    let collection = name("lab", "notes");
    let tag = "none".to_owned();
    let request = v1::DropTagRequest { collection, tag, ..Default::default() };
    refused("an unknown tag", Code::TagNotFound, collections.drop_tag(request).await);
}

async fn check_pages(api: &Api) {
    let mut records = api.records();
    let history = |collection, key| v1::HistoryRequest { collection, key, ..Default::default() };
    let notes = || history(name("lab", "notes"), Bytes::from_static(b"k"));
    let limit = HISTORY_PAGE_VERSIONS_MAX as u32 + 1;
    let long = Bytes::from(vec![1; SCAN_BOUND_BYTES_MAX + 1]);
    let cases = [
        (Code::KeyEmpty, history(name("lab", "notes"), Bytes::new())),
        (Code::CollectionNotFound, history(name("lab", "no"), Bytes::from_static(b"k"))),
        (Code::InvalidArgument, v1::HistoryRequest { limit, ..notes() }),
        (Code::CursorInvalid, v1::HistoryRequest { cursor: long.clone(), ..notes() }),
        (Code::CursorInvalid, v1::HistoryRequest { cursor: vec![1; 17].into(), ..notes() }),
    ];
    for (code, request) in cases {
        let what = format!("{request:?}");
        refused(&what, code, records.history(request).await);
    }
    let range = |start: Bytes, end: Bytes| {
        let collection = name("lab", "notes");
        v1::DeleteRangeRequest { collection, start, end, ..Default::default() }
    };
    let result = records.delete_range(range("b".into(), "a".into())).await;
    refused("a range that ends before it begins", Code::InvalidArgument, result);
    let large = Bytes::from(vec![1; KEY_BYTES_MAX + 1]);
    let result = records.delete_range(range(large, Bytes::new())).await;
    refused("a bound longer than any key", Code::KeyTooLarge, result);
}
