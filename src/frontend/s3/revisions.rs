//! Decides whether a top-level prefix like `photos@v1/` shows an earlier revision of `photos/`.
//!
//! Package managers and mail servers name ordinary directories like that, so the syntax alone does
//! not decide. The first line that applies does:
//!
//! | | reads | writes |
//! |---|---|---|
//! | objects are stored below `photos@v1/` | those objects | accepted |
//! | `photos/` is readable at the revision `v1` | that revision | refused |
//! | `photos/` exists | fail | accepted |
//! | otherwise | nothing | accepted |
//!
//! So no tag hides an object, no write changes what a tag shows, and a misspelt tag is not an empty
//! directory, from which `sync --delete` would delete everything.

use ratoon_core::features::files::prefixes;
use ratoon_core::store::{RequestError, read};
use ratoon_model::kv::View;
use ratoon_model::types::{Code, CollectionName, Name, Revision};

use super::error::{Outcome, refusal};
use super::keys::{PastKey, Reserved};
use super::listing::{Directory, first_record};

/// What the top-level prefix of a key stands for.
pub(super) enum Meaning {
    Ordinary,
    Past(Directory),
    /// A revision that cannot be read, and why. None: the prefix had no objects then.
    Missing(Option<RequestError>),
}

impl Meaning {
    pub fn of(view: &dyn View, namespace: &Name, key: &str) -> Outcome<Meaning> {
        let Some(PastKey { collection, revision, directory }) = PastKey::parse(namespace, key)
        else {
            return Ok(Meaning::Ordinary);
        };

        let root = Reserved::Root.collection(namespace);
        let root_has = |prefix: &str, revision: &Revision| {
            first_record(view, &root, revision, prefix.as_bytes(), b"").map(|first| first.is_some())
        };
        if root_has(directory, &Revision::Now)? {
            return Ok(Meaning::Ordinary);
        }

        let path = directory.to_owned();
        let Some(of_collection) = why_unreadable(view, &collection, &revision)? else {
            return Ok(Meaning::Past(Directory {
                path,
                collection,
                base: String::new(),
                revision,
            }));
        };

        let base = format!("{}/", collection.name);
        let of_root = why_unreadable(view, &root, &revision)?;
        // The object `PREFIX/` itself is in the root even if the other objects with the prefix are
        // in a collection.
        let start = format!("{base}\0");
        if of_root.is_none()
            && first_record(view, &root, &revision, base.as_bytes(), start.as_bytes())?.is_some()
        {
            return Ok(Meaning::Past(Directory { path, collection: root, base, revision }));
        }

        if prefixes::has_collection(view, &collection)? {
            Ok(Meaning::Missing(Some(of_collection)))
        } else if root_has(&base, &Revision::Now)? {
            Ok(Meaning::Missing(of_root))
        } else {
            Ok(Meaning::Ordinary)
        }
    }

    /// Returns the directory of the earlier revision to read; `None` if the key is an ordinary key.
    pub fn for_read(self) -> Outcome<Option<Directory>> {
        match self {
            Meaning::Ordinary => Ok(None),
            Meaning::Past(directory) => Ok(Some(directory)),
            Meaning::Missing(Some(RequestError::Refused(failure)))
                if failure.code != Code::CollectionNotFound =>
            {
                Err(failure.into())
            }
            Meaning::Missing(_) => {
                Err(refusal!(NoSuchVersion, "this prefix does not exist at that revision"))
            }
        }
    }
}

/// Returns why the collection cannot be read at the revision; `None` if it can.
fn why_unreadable(
    view: &dyn View,
    collection: &CollectionName,
    revision: &Revision,
) -> Outcome<Option<RequestError>> {
    match read::require_readable(view, collection, revision) {
        Err(RequestError::State(error)) => Err(error.into()),
        checked => Ok(checked.err()),
    }
}
