//! Lists the records of all collections of a namespace in the order of their S3 keys.

use std::collections::VecDeque;

use bytes::Bytes;
use s3s::dto::*;
use s3s::{S3ErrorCode, S3Request};

use super::bucket::{Bucket, ROOT, Stored, UPLOADS, or_absent};
use super::content::etag;
use super::{Outcome, owner, refusal, timestamp};
use ratoon_core::files::Host;
use ratoon_core::kv::View;
use ratoon_core::state::read;
use ratoon_core::types::{CollectionName, HistoryOptions, Index, Moment, Record, ScanOptions};

const PAGE_MAX: i32 = 1_000;

/// The first record with a prefix, from a key on.
pub(super) fn first(
    view: &dyn View,
    name: &CollectionName,
    prefix: &[u8],
    start: &[u8],
) -> Outcome<Option<Record>> {
    let (prefix, start) = (Bytes::copy_from_slice(prefix), Bytes::copy_from_slice(start));
    let mut options = ScanOptions { prefix, start, limit: 1, ..ScanOptions::default() };
    loop {
        let mut page = or_absent(read::scan(view, name, &options))?;
        if page.cursor.is_empty() || !page.records.is_empty() {
            return Ok(page.records.pop());
        }
        options.cursor = page.cursor;
    }
}

pub(super) fn page_size(wanted: Option<i32>) -> Outcome<usize> {
    usize::try_from(wanted.unwrap_or(PAGE_MAX).min(PAGE_MAX))
        .map_err(|_| refusal(S3ErrorCode::InvalidArgument, "the limit is negative"))
}

/// A key as the client wants it in a listing.
pub(super) fn encoded(text: &str, encoding: &Option<EncodingType>) -> String {
    let escaped = || url::form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
    if encoding.is_some() {
        escaped().replace('+', "%20").replace("%2F", "/")
    } else {
        text.to_owned()
    }
}

/// Collections whose S3 keys follow each other, each with the beginning of these keys.
struct Cursor {
    collections: VecDeque<(String, CollectionName)>,
    next: Option<(Vec<u8>, Record)>,
}

impl Cursor {
    fn seek(&mut self, view: &dyn View, prefix: &str, from: &[u8]) -> Outcome<()> {
        self.next.take_if(|(key, _)| key[..] < *from);
        while self.next.is_none()
            && let Some((head, name)) = self.collections.front()
        {
            let start =
                from.strip_prefix(head.as_bytes()).or((from < head.as_bytes()).then_some(&[]));
            let own = prefix.strip_prefix(head).or(head.starts_with(prefix).then_some(""));
            match start
                .zip(own)
                .map(|(start, own)| first(view, name, own.as_bytes(), start))
                .transpose()?
                .flatten()
            {
                Some(record) => self.next = Some(([head.as_bytes(), &record.key].concat(), record)),
                None => drop(self.collections.pop_front()),
            }
        }
        Ok(())
    }
}

#[derive(Default)]
struct Page {
    /// Keys with their objects, and common prefixes without.
    entries: Vec<(String, Option<Stored>)>,
    is_truncated: bool,
}

impl Page {
    fn next_marker(&self) -> Option<&str> {
        self.entries.last().filter(|_| self.is_truncated).map(|(key, _)| key.as_str())
    }

    fn prefixes(&self, encoding: &Option<EncodingType>) -> Option<Vec<CommonPrefix>> {
        let prefixes = self.entries.iter().filter(|(_, object)| object.is_none());
        Some(
            prefixes
                .map(|(key, _)| CommonPrefix { prefix: Some(encoded(key, encoding)) })
                .collect(),
        )
    }

    fn objects(
        &self,
        encoding: &Option<EncodingType>,
        owner: Option<Owner>,
    ) -> Option<Vec<Object>> {
        let objects = self.entries.iter().filter_map(|(key, object)| {
            let file = &object.as_ref()?.file;
            Some(Object {
                key: Some(encoded(key, encoding)),
                e_tag: etag(file),
                size: Some(file.size.cast_signed()),
                last_modified: Some(timestamp(file.modified_unix_ms)),
                storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
                owner: owner.clone(),
                ..Default::default()
            })
        });
        Some(objects.collect())
    }
}

/// A listing must not keep a thousand values in memory.
fn without_content(Stored { record, file }: Stored) -> Stored {
    Stored {
        record: Record { version: record.version, ..Record::default() },
        file: file.without_content(),
    }
}

impl Bucket {
    /// Omits records that have no S3 key, because theirs is not UTF-8.
    fn page(
        &self,
        prefix: &str,
        delimiter: &Option<String>,
        after: &str,
        count: usize,
    ) -> Outcome<Page> {
        let (view, mut page) = (self.handle.state()?, Page::default());
        let named = read::collection_names(&*view, &self.name)?
            .into_iter()
            .filter(|it| ![ROOT, UPLOADS].contains(&it.name.as_str()));
        let mut named: Vec<_> = named.map(|it| (format!("{}/", it.name), it)).collect();
        named.sort();
        let mut cursors = [named, vec![(String::new(), self.special(ROOT))]]
            .map(|it| Cursor { collections: it.into(), next: None });
        let mut from =
            if after.is_empty() { Vec::new() } else { [after.as_bytes(), &[0]].concat() };
        while count > 0 && !page.is_truncated {
            cursors.iter_mut().try_for_each(|cursor| cursor.seek(&*view, prefix, &from))?;
            let found = cursors
                .iter()
                .filter_map(|it| Some((it.next.as_ref()?, &it.collections.front()?.1)));
            let Some(((key, record), name)) = found.min_by_key(|((key, _), _)| key) else { break };
            from = [key, &[0][..]].concat();
            let Some(key) = std::str::from_utf8(key).ok().filter(|key| self.locate(key).0 == *name)
            else {
                continue;
            };
            let end = delimiter
                .iter()
                .filter(|it| !it.is_empty())
                .find_map(|it| Some(key[prefix.len()..].find(it)? + it.len()));
            let common = end.map(|end| &key[..prefix.len() + end]);
            // No text contains the byte FF.
            from = common.map_or(from, |common| [common.as_bytes(), &[0xff]].concat());
            match common {
                Some(common) if common <= after => {}
                _ if page.entries.len() == count => page.is_truncated = true,
                Some(common) => page.entries.push((common.to_owned(), None)),
                None => page.entries.push((
                    key.to_owned(),
                    Some(without_content(Stored::new(&*view, name, record.clone())?)),
                )),
            }
        }
        Ok(page)
    }

    pub async fn list_objects(
        self,
        request: S3Request<ListObjectsInput>,
    ) -> Outcome<ListObjectsOutput> {
        let ListObjectsInput { bucket, prefix, delimiter, marker, max_keys, encoding_type, .. } =
            request.input;
        let (prefix, marker, count) =
            (prefix.unwrap_or_default(), marker.unwrap_or_default(), page_size(max_keys)?);
        let page = tokio::task::block_in_place(|| self.page(&prefix, &delimiter, &marker, count))?;
        Ok(ListObjectsOutput {
            name: Some(bucket),
            prefix: Some(prefix),
            marker: Some(encoded(&marker, &encoding_type)),
            delimiter: delimiter.filter(|it| !it.is_empty()).map(|it| encoded(&it, &encoding_type)),
            max_keys: Some(count as i32),
            is_truncated: Some(page.is_truncated),
            next_marker: page.next_marker().map(|it| encoded(it, &encoding_type)),
            contents: page.objects(&encoding_type, Some(owner(&self.client))),
            common_prefixes: page.prefixes(&encoding_type),
            encoding_type,
            ..Default::default()
        })
    }

    pub async fn list_objects_v2(
        self,
        request: S3Request<ListObjectsV2Input>,
    ) -> Outcome<ListObjectsV2Output> {
        let ListObjectsV2Input {
            bucket,
            prefix,
            delimiter,
            start_after,
            continuation_token,
            max_keys,
            encoding_type,
            fetch_owner,
            ..
        } = request.input;
        let (prefix, count, tokens) =
            (prefix.unwrap_or_default(), page_size(max_keys)?, &data_encoding::BASE64URL_NOPAD);
        let after = match continuation_token.as_ref().filter(|it| !it.is_empty()) {
            Some(token) => {
                tokens.decode(token.as_bytes()).ok().and_then(|it| String::from_utf8(it).ok())
            }
            None => Some(start_after.clone().unwrap_or_default()),
        };
        let after = after.ok_or_else(|| {
            refusal(S3ErrorCode::InvalidArgument, "the continuation token is malformed")
        })?;
        let page = tokio::task::block_in_place(|| self.page(&prefix, &delimiter, &after, count))?;
        Ok(ListObjectsV2Output {
            name: Some(bucket),
            prefix: Some(encoded(&prefix, &encoding_type)),
            start_after: start_after.map(|it| encoded(&it, &encoding_type)),
            delimiter: delimiter.filter(|it| !it.is_empty()).map(|it| encoded(&it, &encoding_type)),
            max_keys: Some(count as i32),
            key_count: Some(page.entries.len() as i32),
            is_truncated: Some(page.is_truncated),
            next_continuation_token: page.next_marker().map(|it| tokens.encode(it.as_bytes())),
            contents: page
                .objects(&encoding_type, (fetch_owner == Some(true)).then(|| owner(&self.client))),
            common_prefixes: page.prefixes(&encoding_type),
            continuation_token,
            encoding_type,
            ..Default::default()
        })
    }

    /// The newest versions of an object below an index. Only the first has its content.
    pub fn versions(
        &self,
        view: &dyn View,
        key: &str,
        below: Index,
        count: usize,
    ) -> Outcome<Vec<Stored>> {
        let ((name, key), mut versions) = (self.locate(key), Vec::new());
        let mut options = HistoryOptions { key, ..HistoryOptions::default() };
        loop {
            let page = or_absent(read::history(view, &name, &options))?;
            let records = page
                .versions
                .into_iter()
                .filter_map(|it| it.record)
                .filter(|it| it.version < below);
            for record in records.take(count - versions.len()) {
                let stored = Stored::new(view, &name, record)?;
                versions.push(if versions.is_empty() { stored } else { without_content(stored) });
            }
            if page.cursor.is_empty() || versions.len() == count {
                return Ok(versions);
            }
            options.cursor = page.cursor;
        }
    }

    /// A page with all versions of its keys, and their ids. A deleted key appears only if it is the prefix.
    fn page_of_versions(&self, input: &ListObjectVersionsInput) -> Outcome<(Page, Vec<String>)> {
        let (prefix, after) = (
            input.prefix.clone().unwrap_or_default(),
            input.key_marker.clone().unwrap_or_default(),
        );
        let (view, count) = (self.handle.state()?, page_size(input.max_keys)?);
        let (mut keys, mut all) =
            (self.page(&prefix, &input.delimiter, &after, count)?, Vec::new());
        let earlier = |key: &str, below, count| -> Outcome<Vec<_>> {
            let versions =
                self.versions(&*view, key, below, count)?.into_iter().map(without_content);
            Ok(versions
                .map(|it| (it.record.version.to_string(), (key.to_owned(), Some(it))))
                .collect())
        };
        let present = |key: &str| -> Outcome<_> {
            Ok(self.find(&self.locate(key), &Moment::Now)?.map(|it| it.record.version))
        };
        match input.version_id_marker.as_deref().filter(|it| !it.is_empty() && !after.is_empty()) {
            Some(id) => {
                all = earlier(&after, id.parse().ok().or(present(&after)?).unwrap_or(0), count + 1)?
            }
            None if after < prefix && present(&prefix)?.is_none() => {
                all = earlier(&prefix, Index::MAX, count + 1)?
            }
            None => {}
        }
        for (key, object) in keys.entries {
            let version = object.as_ref().map(|it| it.record.version);
            all.push(("null".to_owned(), (key.clone(), object)));
            if let Some(version) = version.filter(|_| all.len() <= count) {
                all.extend(earlier(&key, version, count + 1 - all.len())?);
            }
        }
        keys.is_truncated |= count > 0 && all.len() > count;
        let (ids, entries) = all.into_iter().take(count).unzip();
        Ok((Page { entries, is_truncated: keys.is_truncated }, ids))
    }

    pub async fn list_object_versions(
        self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> Outcome<ListObjectVersionsOutput> {
        let (page, ids) = tokio::task::block_in_place(|| self.page_of_versions(&request.input))?;
        let ListObjectVersionsInput {
            bucket,
            prefix,
            delimiter,
            key_marker,
            version_id_marker,
            max_keys,
            encoding_type,
            ..
        } = request.input;
        let of_objects = ids.iter().zip(&page.entries).filter(|(_, (_, object))| object.is_some());
        let objects = page.objects(&encoding_type, Some(owner(&self.client))).into_iter().flatten();
        let versions = objects.zip(of_objects).map(
            |(Object { key, e_tag, size, last_modified, owner, .. }, (id, _))| ObjectVersion {
                key,
                e_tag,
                size,
                last_modified,
                owner,
                is_latest: Some(id == "null"),
                version_id: Some(id.clone()),
                ..Default::default()
            },
        );
        let [prefix, delimiter, key_marker] =
            [prefix, delimiter, key_marker].map(|it| it.map(|it| encoded(&it, &encoding_type)));
        Ok(ListObjectVersionsOutput {
            name: Some(bucket),
            versions: Some(versions.collect()),
            common_prefixes: page.prefixes(&encoding_type),
            is_truncated: Some(page.is_truncated),
            next_key_marker: page.next_marker().map(|it| encoded(it, &encoding_type)),
            next_version_id_marker: ids.last().filter(|_| page.is_truncated).cloned(),
            max_keys: Some(page_size(max_keys)? as i32),
            prefix,
            delimiter,
            key_marker,
            version_id_marker,
            encoding_type,
            ..Default::default()
        })
    }
}
