//! Implements `ListObjects` and `ListObjectsV2`: lists the records of all collections of a
//! namespace in the order of their S3 keys.
//!
//! The S3 key of a record is `COLLECTION/KEY`, so each collection is a *directory*. Objects whose
//! keys name no collection are in the *root* collection, under their whole key. These sort between
//! the directories:
//!
//! ```text
//! about.txt        root collection
//! photos/a.jpg     collection `photos`
//! readme           root collection
//! videos/b.mp4     collection `videos`
//! ```
//!
//! So a listing merges two cursors: one goes through the directories in turn, and one through the
//! root. A prefix that names an earlier revision (`revisions.rs`) has only one directory, which no
//! other listing shows.
//!
//! S3 permits a page to have fewer entries than were asked for, even none. So a page also ends when it has
//! cost too much: by the size of its records, by the records that it had to omit, or by the range deletions
//! that it had to read.

use std::collections::VecDeque;

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use ratoon_core::features::files::File;
use ratoon_core::store::read;
use ratoon_model::kv::View;
use ratoon_model::limits::MIB;
use ratoon_model::types::{CollectionName, Index, Name, Record, Revision, ScanOptions, ScanPage};
use s3s::S3Request;
use s3s::dto::*;

use super::bucket::{Bucket, Stored, or_empty};
use super::error::{Outcome, refusal};
use super::keys::{Location, Reserved, VersionId};
use super::range_meter::RangeMeter;
use super::revisions::Meaning;
use super::{etag, owner, summary, timestamp};

const PAGE_ENTRIES_MAX: i32 = 1_000;
/// The size limit for the records of a page; the last record may exceed it. Values count because
/// the ETag of a plain record is a hash of its value.
pub(super) const PAGE_BYTES_MAX: usize = 16 * MIB;
/// A page ends after omitting this many records that no S3 key can name.
const OMITTED_MAX: usize = 1_000;
/// The most records that are read ahead.
const READ_AHEAD_MAX: u32 = 256;

/// The parameters that all listings of objects have.
pub(super) struct Query<'a> {
    pub prefix: &'a str,
    pub delimiter: Option<&'a str>,
    /// The last key or common prefix of the previous page.
    pub after: Option<&'a str>,
    /// The largest number of entries in the page.
    pub count: usize,
}

#[derive(Default)]
pub(super) struct Page {
    pub entries: Vec<Entry>,
    pub is_truncated: bool,
    /// The next page begins after this text, because nothing can be listed between the last entry
    /// and this text.
    pub omitted_to: Option<String>,
}

pub(super) enum Entry {
    Object(Box<ListedObject>),
    /// Stands for all keys that begin with it, like a subdirectory.
    CommonPrefix(String),
}

pub(super) struct ListedObject {
    pub key: String,
    pub version: Index,
    pub id: VersionId,
    /// The object's file, reduced to its `summary`.
    pub file: File,
    pub record_bytes: usize,
}

/// How a response writes keys. XML cannot carry every character, so most clients ask for `Url`.
#[derive(Clone, Copy)]
pub(super) enum KeyEncoding {
    Plain,
    Url,
}

impl<'a> Query<'a> {
    /// Builds the query. Treats empty parameters as absent, because clients send them that way.
    pub fn new(
        prefix: Option<&'a str>,
        delimiter: Option<&'a str>,
        after: Option<&'a str>,
        max_keys: Option<i32>,
    ) -> Outcome<Query<'a>> {
        Ok(Query {
            prefix: prefix.unwrap_or_default(),
            delimiter: delimiter.filter(|delimiter| !delimiter.is_empty()),
            after: after.filter(|after| !after.is_empty()),
            count: page_size(max_keys)?,
        })
    }

    /// The key up to and including the first delimiter after the prefix.
    pub fn common_prefix<'key>(&self, key: &'key str) -> Option<&'key str> {
        let delimiter = self.delimiter?;
        let position = key.strip_prefix(self.prefix)?.find(delimiter)?;
        Some(&key[..self.prefix.len() + position + delimiter.len()])
    }
}

impl Page {
    /// Reads one page of the current objects. Omits the records that no S3 key can name.
    pub fn read(view: &RangeMeter<'_>, namespace: &Name, query: &Query<'_>) -> Outcome<Page> {
        let mut page = Page::default();
        if query.count == 0 {
            return Ok(page);
        }

        let mut cursors = match Meaning::of(view, namespace, query.prefix)?.for_read()? {
            Some(past) => vec![Cursor::new(vec![past])],
            None => Cursor::all(view, namespace, query.prefix)?.into(),
        };
        // Without a delimiter, the listing skips no record.
        if query.delimiter.is_none() {
            cursors[0].limit = READ_AHEAD_MAX.min(query.count as u32 + 1);
        }

        let mut start = query.after.map_or_else(Vec::new, |after| successor(after.as_bytes()));
        let mut bytes = 0;
        let mut omitted = 0;
        let mut range_bytes = 0;
        while let Some(found) = seek_all(&mut cursors, view, query.prefix, &start)? {
            start = successor(&found.key);
            // Records that were read ahead cost nothing more, so only another scan ends the page.
            let is_spent = view.is_spent() && view.cost_bytes() > range_bytes;
            range_bytes = view.cost_bytes();

            let Some(key) = found.s3_key(view)? else {
                omitted += 1;
                if (omitted > OMITTED_MAX || is_spent) && page.omitted_to.is_some() {
                    return Ok(page.end_in_omitted(query));
                }
                let Some(text) = first_text_from(&found.key) else { break };
                start = start.max(text.clone().into_bytes());
                page.omitted_to = Some(text);
                continue;
            };
            page.omitted_to = None;

            let common_prefix = query.common_prefix(key);
            if let Some(common_prefix) = common_prefix {
                // This skips all keys with the prefix, because UTF-8 has no byte FF.
                start = [common_prefix.as_bytes(), &[0xff]].concat();
                // An earlier page has listed this common prefix.
                if query.after.is_some_and(|after| common_prefix <= after) {
                    continue;
                }
            }

            let is_full = page.entries.len() == query.count || bytes >= PAGE_BYTES_MAX;
            if is_full || (is_spent && !page.entries.is_empty()) {
                page.is_truncated = true;
                break;
            }

            bytes += cost(key, found.record.value.len());
            page.entries.push(match common_prefix {
                Some(common_prefix) => Entry::CommonPrefix(common_prefix.to_owned()),
                None => {
                    let stored =
                        Stored::new(view, &found.collection, &found.revision, &found.record)?;
                    Entry::object(key, VersionId::Current, stored)
                }
            });
        }

        Ok(Page { omitted_to: None, ..page })
    }

    /// Ends a page at `omitted_to`. A marker within a common prefix would imply that the prefix has
    /// been listed. So the page lists that prefix, even if all its records so far were omitted.
    fn end_in_omitted(mut self, query: &Query<'_>) -> Page {
        let common_prefix = self.omitted_to.as_deref().and_then(|text| query.common_prefix(text));
        let common_prefix =
            common_prefix.filter(|prefix| query.after.is_none_or(|after| *prefix > after));
        if let Some(common_prefix) = common_prefix.map(str::to_owned) {
            self.omitted_to = None;
            if self.entries.len() < query.count {
                self.entries.push(Entry::CommonPrefix(common_prefix));
            }
        }
        Page { is_truncated: true, ..self }
    }

    /// The key and the version after which the next page begins. None: this is the last page.
    pub fn marker(&self) -> Option<(&str, VersionId)> {
        let marker = match (&self.omitted_to, self.entries.last()) {
            (Some(text), _) | (None, Some(Entry::CommonPrefix(text))) => {
                (&**text, VersionId::Current)
            }
            (None, Some(Entry::Object(object))) => (&*object.key, object.id),
            (None, None) => return None,
        };
        self.is_truncated.then_some(marker)
    }

    pub fn objects(&self) -> impl Iterator<Item = &ListedObject> {
        self.entries.iter().filter_map(|entry| match entry {
            Entry::Object(object) => Some(&**object),
            Entry::CommonPrefix(_) => None,
        })
    }

    pub fn common_prefixes(&self, encoding: KeyEncoding) -> Vec<CommonPrefix> {
        let prefixes = self.entries.iter().filter_map(|entry| match entry {
            Entry::Object(_) => None,
            Entry::CommonPrefix(prefix) => Some(encoding.encode(prefix)),
        });
        prefixes.map(|prefix| CommonPrefix { prefix: Some(prefix) }).collect()
    }

    fn contents(&self, encoding: KeyEncoding, owner: Option<Owner>) -> Vec<Object> {
        let describe = |object: &ListedObject| Object {
            key: Some(encoding.encode(&object.key)),
            e_tag: Some(etag(&object.file)),
            size: Some(object.file.size.cast_signed()),
            last_modified: Some(timestamp(object.file.modified_unix_ms)),
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            owner: owner.clone(),
            ..Default::default()
        };
        self.objects().map(describe).collect()
    }
}

impl Entry {
    pub fn object(key: &str, id: VersionId, stored: Stored) -> Entry {
        let file = summary(stored.file);
        let version = stored.version;
        let record_bytes = stored.record_bytes;
        Entry::Object(Box::new(ListedObject {
            key: key.to_owned(),
            version,
            id,
            file,
            record_bytes,
        }))
    }

    pub fn cost(&self) -> usize {
        match self {
            Entry::Object(object) => cost(&object.key, object.record_bytes),
            Entry::CommonPrefix(prefix) => cost(prefix, 0),
        }
    }
}

impl KeyEncoding {
    pub fn of(requested: Option<&EncodingType>) -> KeyEncoding {
        if requested.is_some() { KeyEncoding::Url } else { KeyEncoding::Plain }
    }

    pub fn encode(self, key: &str) -> String {
        match self {
            KeyEncoding::Plain => key.to_owned(),
            KeyEncoding::Url => {
                let form: String = url::form_urlencoded::byte_serialize(key.as_bytes()).collect();
                // Not all clients decode `+` as a space, and S3 does not escape slashes.
                form.replace('+', "%20").replace("%2F", "/")
            }
        }
    }
}

impl Bucket {
    pub async fn list_objects(
        self,
        request: S3Request<ListObjectsInput>,
    ) -> Outcome<ListObjectsOutput> {
        let input = request.input;
        let encoding = KeyEncoding::of(input.encoding_type.as_ref());
        let query = Query::new(
            input.prefix.as_deref(),
            input.delimiter.as_deref(),
            input.marker.as_deref(),
            input.max_keys,
        )?;

        let page = self.page(&query)?;
        Ok(ListObjectsOutput {
            name: Some(input.bucket),
            // In this version of the listing, boto3 does not decode the prefix. But XML cannot
            // carry every prefix unencoded.
            prefix: Some(if query.prefix.contains(char::is_control) {
                encoding.encode(query.prefix)
            } else {
                query.prefix.to_owned()
            }),
            marker: Some(encoding.encode(query.after.unwrap_or_default())),
            delimiter: query.delimiter.map(|delimiter| encoding.encode(delimiter)),
            max_keys: Some(query.count as i32),
            is_truncated: Some(page.is_truncated),
            next_marker: page.marker().map(|(key, _)| encoding.encode(key)),
            contents: Some(page.contents(encoding, Some(owner(&self.client)))),
            common_prefixes: Some(page.common_prefixes(encoding)),
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    pub async fn list_objects_v2(
        self,
        request: S3Request<ListObjectsV2Input>,
    ) -> Outcome<ListObjectsV2Output> {
        let input = request.input;
        let encoding = KeyEncoding::of(input.encoding_type.as_ref());
        let after = match input.continuation_token.as_deref() {
            None | Some("") => input.start_after.clone(),
            Some(token) => Some(decode_token(token)?),
        };
        let query = Query::new(
            input.prefix.as_deref(),
            input.delimiter.as_deref(),
            after.as_deref(),
            input.max_keys,
        )?;

        let page = self.page(&query)?;
        let owner = (input.fetch_owner == Some(true)).then(|| owner(&self.client));
        Ok(ListObjectsV2Output {
            name: Some(input.bucket),
            prefix: Some(encoding.encode(query.prefix)),
            start_after: input.start_after.map(|key| encoding.encode(&key)),
            delimiter: query.delimiter.map(|delimiter| encoding.encode(delimiter)),
            max_keys: Some(query.count as i32),
            key_count: Some(page.entries.len() as i32),
            is_truncated: Some(page.is_truncated),
            next_continuation_token: page.marker().map(|(key, _)| encode_token(key)),
            contents: Some(page.contents(encoding, owner)),
            common_prefixes: Some(page.common_prefixes(encoding)),
            continuation_token: input.continuation_token,
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    fn page(&self, query: &Query<'_>) -> Outcome<Page> {
        let view = self.view()?;
        // A page can take many reads from the disk.
        tokio::task::block_in_place(|| Page::read(&RangeMeter::new(&*view), &self.name, query))
    }
}

/// What an entry counts for `PAGE_BYTES_MAX`. Its key is copied and escaped on the way to the response.
pub(super) fn cost(key: impl AsRef<[u8]>, record_bytes: usize) -> usize {
    16 * key.as_ref().len() + record_bytes
}

pub(super) fn page_size(wanted: Option<i32>) -> Outcome<usize> {
    usize::try_from(wanted.unwrap_or(PAGE_ENTRIES_MAX).min(PAGE_ENTRIES_MAX))
        .map_err(|_| refusal!(InvalidArgument, "the limit is negative"))
}

/// Encodes a continuation token. A continuation token is the last key of a page, so any node can
/// continue a listing.
pub(super) fn encode_token(last_key: &str) -> String {
    BASE64URL_NOPAD.encode(last_key.as_bytes())
}

pub(super) fn decode_token(token: &str) -> Outcome<String> {
    let bytes = BASE64URL_NOPAD.decode(token.as_bytes()).ok();
    bytes
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .ok_or_else(|| refusal!(InvalidArgument, "the continuation token is malformed"))
}

/// The smallest key that is greater than this one.
pub(super) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// The smallest UTF-8 text that is not less than a key.
fn first_text_from(key: &[u8]) -> Option<String> {
    let mut text = key.utf8_chunks().next().map_or("", |chunk| chunk.valid()).to_owned();
    let mut rest = key[text.len()..].to_vec();
    while !rest.is_empty() {
        if let Some(next) = first_char_after(&rest) {
            text.push(next);
            break;
        }
        rest = text.pop()?.to_string().into_bytes();
    }
    Some(text)
}

/// Finds the first character whose encoding sorts after `bytes`. A binary search works, because
/// UTF-8 encodings sort like their code points.
fn first_char_after(bytes: &[u8]) -> Option<char> {
    // The numbers of surrogates stand for the character that follows them.
    let at = |number| char::from_u32(number).unwrap_or('\u{e000}');
    let mut low = 0;
    let mut high = u32::from(char::MAX) + 1;
    while low < high {
        let middle = low.midpoint(high);
        if at(middle).encode_utf8(&mut [0; 4]).as_bytes() > bytes {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    (low <= u32::from(char::MAX)).then(|| at(low))
}

/// The first record with a prefix whose key is not less than `start`.
pub(super) fn first_record(
    view: &dyn View,
    collection: &CollectionName,
    revision: &Revision,
    prefix: &[u8],
    start: &[u8],
) -> Outcome<Option<Record>> {
    Ok(first_records(view, collection, revision, (prefix, start), 1)?.records.pop())
}

/// Like `first_record`, and up to `limit` records. The page is empty only if it is the last one.
fn first_records(
    view: &dyn View,
    collection: &CollectionName,
    revision: &Revision,
    (prefix, start): (&[u8], &[u8]),
    limit: u32,
) -> Outcome<ScanPage> {
    let mut options = ScanOptions {
        prefix: Bytes::copy_from_slice(prefix),
        start: Bytes::copy_from_slice(start),
        revision: revision.clone(),
        limit,
        ..ScanOptions::default()
    };
    // A scan that meets many deleted records returns an empty page with a cursor.
    loop {
        let page = or_empty(read::scan(view, collection, &options))?;
        if page.cursor.is_empty() || !page.records.is_empty() {
            return Ok(page);
        }
        options.cursor = page.cursor;
    }
}

/// A record at its place in the order of the bucket.
struct Found {
    /// The S3 key: the path of the record's directory, followed by its own key.
    key: Vec<u8>,
    collection: CollectionName,
    revision: Revision,
    record: Record,
}

impl Found {
    /// Returns the S3 key; `None` if a GET cannot reach the record. That is so if its key is not
    /// UTF-8, or if it was written to the root collection under a key that names another
    /// collection.
    fn s3_key(&self, view: &dyn View) -> Outcome<Option<&str>> {
        let Ok(key) = std::str::from_utf8(&self.key) else { return Ok(None) };
        if Reserved::of(&self.collection).is_none() {
            return Ok(Some(key));
        }
        let location = Location::of_object(view, &self.collection.namespace, key)?;
        Ok((location.collection == self.collection).then_some(key))
    }
}

/// Records of one collection. In their S3 keys, `path` replaces `base`.
pub(super) struct Directory {
    pub path: String,
    pub collection: CollectionName,
    /// The common prefix of the records' keys. It is empty, except for an earlier revision of a
    /// prefix that is stored in the root collection.
    pub base: String,
    pub revision: Revision,
}

impl Directory {
    fn present(path: String, collection: CollectionName) -> Directory {
        Directory { path, collection, base: String::new(), revision: Revision::Now }
    }

    /// Looks up an object of this directory. `key` must begin with `path`.
    pub fn object(&self, view: &dyn View, key: &str) -> Outcome<Option<Stored>> {
        let key = self.record_key(&key.as_bytes()[self.path.len()..]);
        if key.is_empty() {
            return Ok(None);
        }
        let record = read::get(view, &self.collection, &key, &self.revision)?;
        record
            .map(|record| Stored::new(view, &self.collection, &self.revision, &record))
            .transpose()
    }

    fn record_key(&self, after_path: &[u8]) -> Vec<u8> {
        [self.base.as_bytes(), after_path].concat()
    }

    /// Like `first_records`, with S3 keys as `prefix` and `start`.
    fn first(&self, view: &dyn View, prefix: &str, start: &[u8], limit: u32) -> Outcome<ScanPage> {
        let path = self.path.as_bytes();
        // Translate the prefix and the start to keys within the collection. Nothing is returned if
        // all its keys are ruled out.
        let prefix: &[u8] = match prefix.as_bytes().strip_prefix(path) {
            Some(inside) => inside,
            None if self.path.starts_with(prefix) => b"",
            None => return Ok(ScanPage::default()),
        };
        let start: &[u8] = match start.strip_prefix(path) {
            Some(inside) => inside,
            None if start < path => b"",
            None => return Ok(ScanPage::default()),
        };
        let prefix = self.record_key(prefix);
        let start = self.record_key(start);
        first_records(view, &self.collection, &self.revision, (&prefix, &start), limit)
    }

    /// A placeholder after all keys that can be listed. The listing omits it, because UTF-8 has no byte FF. It lets
    /// a page end among directories that show nothing.
    fn end(&self) -> Found {
        self.found(Record { key: self.record_key(&[0xff]).into(), ..Record::default() })
    }

    fn found(&self, record: Record) -> Found {
        let key = [self.path.as_bytes(), &record.key[self.base.len()..]].concat();
        Found { key, collection: self.collection.clone(), revision: self.revision.clone(), record }
    }
}

/// Moves forward through directories that are sorted and do not overlap.
struct Cursor {
    directories: VecDeque<Directory>,
    /// The next records.
    ahead: VecDeque<Found>,
    /// How many records to read in one scan. It grows while the listing skips no records.
    limit: u32,
}

impl Cursor {
    fn new(directories: Vec<Directory>) -> Cursor {
        Cursor { directories: directories.into(), ahead: VecDeque::new(), limit: 1 }
    }

    /// Returns the two cursors of a bucket. The root collection needs its own cursor, because its
    /// keys lie between the keys of the other collections.
    fn all(view: &dyn View, namespace: &Name, prefix: &str) -> Outcome<[Cursor; 2]> {
        let collections = match prefix.split_once('/') {
            // An invalid name is in the root collection.
            Some((name, _)) => {
                CollectionName::parse(namespace.as_str(), name).into_iter().collect()
            }
            None => read::collection_names(view, namespace)?,
        };
        let mut named: Vec<_> = collections
            .into_iter()
            .filter(|collection| Reserved::of(collection).is_none())
            .map(|collection| Directory::present(format!("{}/", collection.name), collection))
            .collect();
        // The slash changes the order: `a` is less than `a-b`, but `a/` is greater than `a-b/`.
        named.sort_by(|left, right| left.path.cmp(&right.path));
        let root = Directory::present(String::new(), Reserved::Root.collection(namespace));
        Ok([named, vec![root]].map(Cursor::new))
    }

    /// Makes `ahead` begin with the first record with the prefix whose S3 key is not less than `start`.
    fn seek(&mut self, view: &RangeMeter<'_>, prefix: &str, start: &[u8]) -> Outcome<()> {
        let passed = self.ahead.partition_point(|found| found.key.as_slice() < start);
        self.ahead.drain(..passed);
        if passed > 1 {
            self.limit = 1;
        }
        while self.ahead.is_empty()
            && let Some(directory) = self.directories.front()
        {
            let page = directory.first(view, prefix, start, self.limit)?;
            self.ahead.extend(page.records.into_iter().map(|record| directory.found(record)));
            if page.cursor.is_empty() {
                if self.ahead.is_empty() && view.is_spent() && self.directories.len() > 1 {
                    let end = directory.end();
                    if end.key.as_slice() >= start {
                        self.ahead.push_back(end);
                    }
                }
                self.directories.pop_front();
            } else {
                self.limit = (2 * self.limit).min(READ_AHEAD_MAX);
            }
        }
        Ok(())
    }
}

/// Moves all cursors to `start`, and returns the record with the smallest key. If two records have
/// the same key, the earlier cursor wins.
fn seek_all<'a>(
    cursors: &'a mut [Cursor],
    view: &RangeMeter<'_>,
    prefix: &str,
    start: &[u8],
) -> Outcome<Option<&'a Found>> {
    for cursor in cursors.iter_mut() {
        cursor.seek(view, prefix, start)?;
    }
    Ok(cursors.iter().filter_map(|cursor| cursor.ahead.front()).min_by_key(|found| &found.key))
}

#[cfg(test)]
mod tests {
    use ratoon_model::storage::StateStorage;
    use ratoon_model::types::{Action, Command, Condition, DeleteRange, Expiry, Write, WriteBatch};

    use super::*;
    use crate::s3::testing::{code, state_after};

    #[test]
    fn range_deletions_end_a_page_even_among_empty_directories() {
        let mut commands = Vec::new();
        for name in "abcdefghijklm".chars() {
            let collection = CollectionName::parse("default", &name.to_string()).unwrap();
            commands.push(Command::create_collection(collection.clone()));
            let range =
                DeleteRange { collection: collection.clone(), start: "x".into(), end: "y".into() };
            commands.push(Command::delete_range(range));
            if "abcdl".contains(name) {
                let action = Action::Put {
                    value: "v".into(),
                    content_type: String::new(),
                    expiry: Expiry::Never,
                };
                let write =
                    Write { collection, key: "k".into(), condition: Condition::Always, action };
                commands.push(Command::write(WriteBatch { writes: vec![write] }));
            }
        }
        // At this level, each scan loads all range deletions.
        let state = state_after(4, commands);
        let view = state.latest();
        let namespace = Name::parse("namespace", "default").unwrap();
        for (delimiter, expected) in [(None, "a/k b/k c/k d/k l/k"), (Some("/"), "a/ b/ c/ d/ l/")]
        {
            let mut listed = Vec::new();
            let mut after = Some(String::new());
            while let Some(marker) = after {
                let meter = RangeMeter::with_limit(&view, 0);
                let query = Query::new(None, delimiter, Some(&marker), None).unwrap();
                let page = Page::read(&meter, &namespace, &query).unwrap();
                assert!((1..6).contains(&(meter.cost_bytes() / read::ROW_COST_BYTES as u64)));
                after = page.marker().map(|(key, _)| key.to_owned());
                assert!(after.as_ref().is_none_or(|next| *next > marker));
                listed.extend(page.entries.into_iter().map(|entry| match entry {
                    Entry::Object(object) => object.key,
                    Entry::CommonPrefix(prefix) => prefix,
                }));
            }
            assert_eq!(listed.join(" "), expected);
        }
    }

    #[test]
    fn a_common_prefix_ends_with_the_first_delimiter_after_the_prefix() {
        let common = |prefix, delimiter| {
            let query = Query::new(Some(prefix), Some(delimiter), None, None).unwrap();
            query.common_prefix("a/b/data/c")
        };
        assert_eq!(common("", "/"), Some("a/"));
        assert_eq!(common("a/", "/"), Some("a/b/"));
        assert_eq!(common("a", "/data/"), Some("a/b/data/"));
        assert_eq!(common("a/b/data/", "/"), None);
        assert_eq!(common("", ""), None);
    }

    #[test]
    fn a_key_that_is_no_text_is_followed_by_the_smallest_greater_text() {
        let next = |key: &[u8]| first_text_from(key);
        assert_eq!(next("aé".as_bytes()).unwrap(), "aé");
        assert_eq!(next(b"a\x80z").unwrap(), "a\u{80}");
        assert_eq!(next(b"a\xc3").unwrap(), "aÀ");
        assert_eq!(next(b"a\xed\xa0\x80").unwrap(), "a\u{e000}");
        assert_eq!(next(b"a\xff").unwrap(), "b");
        assert_eq!(next(b"a\xf4\x8f\xbf\xbf\xff").unwrap(), "b");
        assert_eq!(next(b"\xff"), None);
    }

    #[test]
    fn a_page_has_at_most_a_thousand_entries() {
        let sizes = [None, Some(0), Some(7), Some(1_001)].map(|wanted| page_size(wanted).unwrap());
        assert_eq!(sizes, [1_000, 0, 7, 1_000]);
        assert_eq!(code(page_size(Some(-1))), "InvalidArgument");
    }

    #[test]
    fn url_encoding_keeps_slashes_and_distinguishes_a_space_from_a_plus() {
        assert_eq!(KeyEncoding::Url.encode("a b/+%2F\né"), "a%20b/%2B%252F%0A%C3%A9");
        assert_eq!(KeyEncoding::Plain.encode("a b/+"), "a b/+");
    }

    #[test]
    fn a_continuation_token_must_encode_a_key() {
        assert_eq!(decode_token(&encode_token("a/é?")).unwrap(), "a/é?");
        assert_eq!(code(decode_token("not base64")), "InvalidArgument");
        assert_eq!(code(decode_token(&BASE64URL_NOPAD.encode(&[0xff]))), "InvalidArgument");
    }
}
