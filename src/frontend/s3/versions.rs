//! Shows the history of records as the versions of S3 objects.
//!
//! The current version has the id `null`. The id of an earlier version is the log index of its
//! write. A listing has each key's current version, followed by its earlier versions from new to
//! old:
//!
//! ```text
//! a.txt  null
//! a.txt  17
//! a.txt  12
//! b.txt  null
//! ```
//!
//! Deletions do not appear as delete markers. A deleted key is listed only if it is the whole
//! prefix.

use ratoon_core::store::read;
use ratoon_model::kv::View;
use ratoon_model::types::{HistoryOptions, Index, Name};
use s3s::S3Request;
use s3s::dto::*;

use super::bucket::{Bucket, Stored, or_empty};
use super::error::Outcome;
use super::keys::{Location, VersionId};
use super::listing::{Entry, KeyEncoding, PAGE_BYTES_MAX, Page, Query, cost};
use super::range_meter::RangeMeter;
use super::{etag, owner, timestamp};

/// The version that was written at exactly this index.
pub(super) fn at(view: &dyn View, location: &Location, index: Index) -> Outcome<Option<Stored>> {
    let newest = history(view, location, index.saturating_add(1), 1, |stored| stored)?.pop();
    Ok(newest.filter(|stored| stored.version == index))
}

impl Bucket {
    pub async fn list_object_versions(
        self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> Outcome<ListObjectVersionsOutput> {
        let input = request.input;
        let encoding = KeyEncoding::of(input.encoding_type.as_ref());
        let query = Query::new(
            input.prefix.as_deref(),
            input.delimiter.as_deref(),
            input.key_marker.as_deref(),
            input.max_keys,
        )?;

        let view = self.view()?;
        let view = &RangeMeter::new(&*view);
        let listing = VersionListing { view, namespace: &self.name, query: &query };
        let after_id = input.version_id_marker.as_deref().filter(|id| !id.is_empty());
        // A page can take many reads from the disk.
        let page = tokio::task::block_in_place(|| listing.page(after_id))?;

        let versions = page.objects().map(|object| ObjectVersion {
            key: Some(encoding.encode(&object.key)),
            e_tag: Some(etag(&object.file)),
            size: Some(object.file.size.cast_signed()),
            last_modified: Some(timestamp(object.file.modified_unix_ms)),
            owner: Some(owner(&self.client)),
            is_latest: Some(object.id == VersionId::Current),
            version_id: Some(object.id.to_string()),
            ..Default::default()
        });

        let encode = |text: String| encoding.encode(&text);
        Ok(ListObjectVersionsOutput {
            name: Some(input.bucket),
            versions: Some(versions.collect()),
            common_prefixes: Some(page.common_prefixes(encoding)),
            is_truncated: Some(page.is_truncated),
            next_key_marker: page.marker().map(|(key, _)| encoding.encode(key)),
            next_version_id_marker: page.marker().map(|(_, id)| id.to_string()),
            max_keys: Some(query.count as i32),
            prefix: input.prefix.map(encode),
            delimiter: input.delimiter.map(encode),
            key_marker: input.key_marker.map(encode),
            version_id_marker: input.version_id_marker,
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }
}

/// The versions of a key that were written before the index `below`.
struct History<'a> {
    key: &'a str,
    below: Index,
}

struct VersionListing<'a> {
    view: &'a RangeMeter<'a>,
    namespace: &'a Name,
    query: &'a Query<'a>,
}

impl VersionListing<'_> {
    /// Reads one page: each current object, followed by its earlier versions. `after_id` is the
    /// last version of the previous page.
    fn page(&self, after_id: Option<&str>) -> Outcome<Page> {
        let count = self.query.count;
        if count == 0 {
            return Ok(Page::default());
        }

        // One more entry shows whether the page is truncated.
        let wanted = count + 1;
        // The listing of current objects has its own meter, so that it cannot use up the budget of
        // the histories.
        let current = Page::read(&self.view.restarted(), self.namespace, self.query)?;
        let mut entries = match self.unlisted_history(after_id)? {
            Some(History { key, below }) => self.earlier(key, below, wanted)?,
            None => Vec::new(),
        };

        let bytes_of = |entries: &[Entry]| entries.iter().map(Entry::cost).sum::<usize>();
        let mut bytes = bytes_of(&entries);
        let mut is_spent = false;
        for entry in current.entries {
            is_spent = self.view.is_spent() && !entries.is_empty();
            if bytes >= PAGE_BYTES_MAX || is_spent {
                break;
            }

            let remaining = wanted.saturating_sub(entries.len() + 1);
            let earlier = match &entry {
                Entry::Object(object) if remaining > 0 => {
                    self.earlier(&object.key, object.version, remaining)?
                }
                _ => Vec::new(),
            };
            bytes += entry.cost() + bytes_of(&earlier);
            entries.push(entry);
            entries.extend(earlier);
        }

        let is_full = entries.len() > count || bytes >= PAGE_BYTES_MAX || is_spent;
        entries.truncate(count);
        let omitted_to = if is_full { None } else { current.omitted_to };
        Ok(Page { entries, is_truncated: current.is_truncated || is_full, omitted_to })
    }

    /// The versions that come before the first current object of the page, if there are any.
    fn unlisted_history(&self, after_id: Option<&str>) -> Outcome<Option<History<'_>>> {
        let Query { prefix, after, .. } = *self.query;
        // The previous page has ended within the versions of this key.
        if let (Some(key), Some(id)) = (after, after_id) {
            let below = match id.parse() {
                Ok(index) => Some(index),
                // The id is `null`.
                Err(_) => self.current_version(key)?,
            };
            return Ok(below.map(|below| History { key, below }));
        }
        // A scan does not find deleted keys, so one appears only if it is the prefix itself.
        let is_deleted =
            after.unwrap_or_default() < prefix && self.current_version(prefix)?.is_none();
        Ok(is_deleted.then_some(History { key: prefix, below: Index::MAX }))
    }

    fn current_version(&self, key: &str) -> Outcome<Option<Index>> {
        let stored =
            Stored::current(self.view, &Location::of_object(self.view, self.namespace, key)?)?;
        Ok(stored.map(|stored| stored.version))
    }

    fn earlier(&self, key: &str, below: Index, count: usize) -> Outcome<Vec<Entry>> {
        let entry = |stored: Stored| Entry::object(key, VersionId::At(stored.version), stored);
        history(
            self.view,
            &Location::of_object(self.view, self.namespace, key)?,
            below,
            count,
            entry,
        )
    }
}

/// Up to `count` versions below an index, the newest first; fewer once they have `PAGE_BYTES_MAX`. `convert`
/// can drop the content of each before the next is read.
fn history<T>(
    view: &dyn View,
    location: &Location,
    below: Index,
    count: usize,
    convert: impl Fn(Stored) -> T,
) -> Outcome<Vec<T>> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut options = HistoryOptions { key: location.key.clone(), ..HistoryOptions::default() };
    loop {
        let page = or_empty(read::history(view, &location.collection, &options))?;
        let records = page.versions.into_iter().filter_map(|version| version.record);
        for record in records.filter(|record| record.version < below).take(count - found.len()) {
            bytes += cost(&location.key, record.value.len());
            found.push(convert(Stored::earlier(view, &location.collection, &record)?));
        }
        if page.cursor.is_empty() || found.len() == count || bytes >= PAGE_BYTES_MAX {
            return Ok(found);
        }
        options.cursor = page.cursor;
    }
}
