//! Maps the keys and version ids of S3 to collections, records and log indexes.
//!
//! | S3 key | collection | key of the record |
//! |---|---|---|
//! | `photos/2024/a.jpg` | `photos` | `2024/a.jpg` |
//! | `readme` | `s3.root` | `readme` |
//! | `photos/` | `s3.root` | `photos/` |
//! | `user7/a.jpg`, without a collection `user7` | `s3.root` | `user7/a.jpg` |
//!
//! `ratoon_core::features::files::prefixes` decides which prefixes get collections, and `revisions.rs` which
//! prefixes show an earlier revision.

use std::fmt;

use bytes::Bytes;
use ratoon_api::parse;
use ratoon_core::features::files::{UPLOADS_COLLECTION, prefixes};
use ratoon_core::store::StateError;
use ratoon_model::kv::View;
use ratoon_model::types::{Action, CollectionName, Index, Name, Revision, Write};

/// A collection that belongs to the endpoint. It does not appear as a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reserved {
    /// The objects whose keys do not begin with the name of a collection, under their whole keys.
    Root,
    /// The unfinished multipart uploads.
    Uploads,
}

/// The record of an object, an upload or a part.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Location {
    pub collection: CollectionName,
    pub key: Bytes,
}

/// A key or a prefix that begins with `COLLECTION@REVISION/`.
#[derive(PartialEq, Debug)]
pub(super) struct PastKey<'a> {
    pub collection: CollectionName,
    pub revision: Revision,
    /// The top-level prefix, with its slash.
    pub directory: &'a str,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum VersionId {
    /// `null`, as in a bucket without versioning: clients delete this id to empty a bucket.
    Current,
    /// The log index of the write.
    At(Index),
}

impl Reserved {
    pub fn of(collection: &CollectionName) -> Option<Reserved> {
        let all = [Reserved::Root, Reserved::Uploads];
        all.into_iter().find(|reserved| reserved.name() == collection.name.as_str())
    }

    pub fn collection(self, namespace: &Name) -> CollectionName {
        CollectionName::parse(namespace.as_str(), self.name()).expect("the constants are names")
    }

    fn name(self) -> &'static str {
        match self {
            Reserved::Root => prefixes::ROOT_COLLECTION,
            Reserved::Uploads => UPLOADS_COLLECTION,
        }
    }
}

impl Location {
    /// Where an object is, if it exists.
    pub fn of_object(view: &dyn View, namespace: &Name, key: &str) -> Result<Location, StateError> {
        match Location::in_own_collection(namespace, key) {
            Some(own) if prefixes::has_collection(view, &own.collection)? => Ok(own),
            _ => Ok(Location::in_root(namespace, key)),
        }
    }

    /// Returns the location in the collection that the key's top-level prefix names; `None` if that
    /// prefix cannot have a collection.
    pub fn in_own_collection(namespace: &Name, key: &str) -> Option<Location> {
        let (collection, rest) = prefixes::split_key(namespace, key)?;
        Some(Location { collection, key: rest.to_owned().into() })
    }

    pub fn in_root(namespace: &Name, key: &str) -> Location {
        Location { collection: Reserved::Root.collection(namespace), key: key.to_owned().into() }
    }

    pub fn write(self, action: Action) -> Write {
        Write::new(&self.collection, self.key, action)
    }
}

impl PastKey<'_> {
    /// Parses a key that names a revision. Checks only the syntax.
    pub fn parse<'a>(namespace: &Name, key: &'a str) -> Option<PastKey<'a>> {
        let (first, _) = key.split_once('/')?;
        let (name, revision) = first.split_once('@')?;
        let collection = CollectionName::parse(namespace.as_str(), name).ok()?;
        let revision = parse::bare_revision(revision).ok()?;
        let directory = &key[..=first.len()];
        let is_reserved = Reserved::of(&collection).is_some();
        (!is_reserved).then_some(PastKey { collection, revision, directory })
    }
}

impl VersionId {
    /// Parses a version id; no id means the current version. Returns `None` if no version can have
    /// this id.
    pub fn parse(id: Option<&str>) -> Option<VersionId> {
        match id {
            None | Some("null") => Some(VersionId::Current),
            Some(text) => text.parse().ok().map(VersionId::At).filter(|id| id.to_string() == text),
        }
    }
}

impl fmt::Display for VersionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VersionId::Current => formatter.write_str("null"),
            VersionId::At(index) => write!(formatter, "{index}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use ratoon_model::storage::StateStorage;
    use ratoon_model::types::Command;

    use super::*;
    use crate::s3::testing::state_after;

    fn assert_located(s3_key: &str, collection: &str, key: &'static str) {
        let state = state_after(
            ratoon_model::types::NEWEST_LEVEL,
            vec![Command::create_collection("photos".parse().unwrap())],
        );
        let collection: CollectionName = collection.parse().unwrap();
        let location = Location::of_object(&state.latest(), &collection.namespace, s3_key).unwrap();
        assert_eq!(location, Location { collection, key: key.into() });
    }

    #[test]
    fn the_first_directory_of_a_key_is_its_collection() {
        assert_located("photos/2026/beach.jpg", "photos", "2026/beach.jpg");
        assert_located("photos//", "photos", "/");
    }

    #[test]
    fn a_key_without_the_name_of_a_collection_is_kept_whole_in_the_root() {
        for key in ["readme", "photos/", "/photos/a", "My Photos/a", "videos/a"] {
            assert_located(key, "s3.root", key);
        }
    }

    #[test]
    fn no_key_names_the_record_of_an_upload_or_of_another_object() {
        for key in ["s3.uploads/parts/1/00001", "s3.root/readme"] {
            assert_located(key, "s3.root", key);
        }
    }

    #[test]
    fn a_first_directory_with_a_revision_names_the_past_of_a_collection() {
        let namespace = Name::parse("bucket", "media").unwrap();
        let past = PastKey::parse(&namespace, "photos@17/2026/a.jpg").unwrap();
        assert_eq!(past.directory, "photos@17/");
        assert_eq!((past.collection.name.as_str(), past.revision), ("photos", Revision::Index(17)));
        assert_eq!(PastKey::parse(&namespace, "photos@v1/").unwrap().directory, "photos@v1/");
        for key in ["photos@v1", "photos/a@2x/b", "photos@/a", "My Photos@v1/a", "s3.uploads@7/a"] {
            assert_eq!(PastKey::parse(&namespace, key), None, "{key}");
        }
        for key in ["a@-18446744073709551615s/b", "a@-18446744073709551615s1000ms/b"] {
            assert_eq!(PastKey::parse(&namespace, key).unwrap().revision, Revision::Ago(u64::MAX));
        }
    }

    #[test]
    fn each_version_has_exactly_one_id() {
        assert_eq!(VersionId::parse(None), Some(VersionId::Current));
        assert_eq!(VersionId::parse(Some("null")), Some(VersionId::Current));
        assert_eq!(VersionId::parse(Some("17")), Some(VersionId::At(17)));
        for id in ["", "017", "+17", "-1", "latest"] {
            assert_eq!(VersionId::parse(Some(id)), None, "{id}");
        }
    }
}
