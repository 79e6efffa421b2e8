//! Reads, writes, copies and deletions of single objects.

use std::collections::BTreeSet;
use std::ops::Range as Span;

use futures::{StreamExt, TryStreamExt, stream};
use hyper::HeaderMap;
use hyper::header::{ETAG, HeaderName, HeaderValue};
use s3s::dto::*;
use s3s::{S3ErrorCode, S3Request};
use sync_wrapper::SyncStream;

use super::bucket::{Bucket, Stored, no_such_key};
use super::checksums::{self, with_checksum};
use super::content::{attributes, etag};
use super::{Outcome, Refusal, refusal, timestamp};
use ratoon_core::files::{FILE_TYPE, File, FileReader, Host};
use ratoon_core::limits::{BATCH_READ_BYTES_MAX, VALUE_BYTES_MAX};
use ratoon_core::types::{Action, Condition, Moment, Right, Write};

const DELETIONS_MAX: usize = 1_000;

fn matches(condition: &ETagCondition, file: &File) -> bool {
    condition.as_etag().is_none_or(|wanted| wanted.value() == file.entity_tag())
}

fn precondition_failed() -> Refusal {
    refusal(S3ErrorCode::PreconditionFailed, "a condition of the request does not hold")
}

/// Checks the conditional headers with a prefix, by RFC 9110. False: the client has this version.
fn is_modified(headers: &HeaderMap, prefix: &str, file: &File) -> Outcome<bool> {
    let header = |name: &str| {
        Some(String::from_utf8_lossy(headers.get(format!("{prefix}if-{name}"))?.as_bytes()))
    };
    let has_tag = |name| {
        let is_own = |tag: &str| {
            ETagCondition::parse_http_header(tag.trim().as_bytes())
                .is_ok_and(|it| matches(&it, file))
        };
        header(name).map(|tags| tags.split(',').any(is_own))
    };
    let is_older = |name| {
        Some(
            timestamp(file.modified_unix_ms)
                <= Timestamp::parse(TimestampFormat::HttpDate, &header(name)?).ok()?,
        )
    };
    match has_tag("match").or(is_older("unmodified-since")) {
        Some(false) => Err(precondition_failed()),
        _ => Ok(has_tag("none-match").or(is_older("modified-since")) != Some(true)),
    }
}

/// The bytes that a read asks for; None: all.
fn select(
    headers: &HeaderMap,
    file: &File,
    range: Option<Range>,
    part: Option<i32>,
) -> Outcome<Option<Span<u64>>> {
    let tag = format!("\"{}\"", file.entity_tag());
    if !is_modified(headers, "", file)? {
        let mut unchanged = refusal(S3ErrorCode::NotModified, "Not Modified");
        unchanged
            .0
            .set_headers(HeaderValue::try_from(tag).into_iter().map(|tag| (ETAG, tag)).collect());
        return Err(unchanged);
    }
    match part.map(|number| file.part_sizes.get(..number as usize)) {
        Some(Some([earlier @ .., size])) => {
            let end = |start: u64, size: &u64| start.saturating_add(*size).min(file.size);
            let start = earlier.iter().fold(0, end);
            return Ok(Some(start..end(start, size)));
        }
        Some(_) if part != Some(1) => {
            return Err(refusal(S3ErrorCode::InvalidPart, "there is no such part"));
        }
        _ => {}
    }
    // A browser that resumes a download must not get the rest of another version.
    let range = range.filter(|_| headers.get("if-range").is_none_or(|known| *known == tag));
    let invalid = || refusal(S3ErrorCode::InvalidRange, "the range is outside of the object");
    range
        .map(|range| range.check(file.size).ok().filter(|it| !it.is_empty()).ok_or_else(invalid))
        .transpose()
}

fn is_header(name: &str, value: &str) -> bool {
    HeaderName::try_from(name).is_ok() && HeaderValue::try_from(value).is_ok()
}

/// The file of a GET or HEAD, the selected bytes, and the answer without a body.
macro_rules! described {
    ($output:ident, $bucket:expr, $request:expr) => {{
        let S3Request { input, headers, .. } = $request;
        let Stored { file, .. } = $bucket.object(&input.key, input.version_id.as_deref())?;
        let range = select(&headers, &file, input.range, input.part_number)?;
        let header = |name: &str| file.headers.get(name).filter(|it| is_header(name, it)).cloned();
        let content_type =
            Some(&*file.content_type).filter(|it| !it.is_empty() && is_header("type", it));
        let expires =
            header("expires").and_then(|it| Timestamp::parse(TimestampFormat::HttpDate, &it).ok());
        let has_checksum = input.checksum_mode.is_some() && input.range.is_none();
        let checksum = checksums::shown(&file, input.part_number).filter(|_| has_checksum);
        let output = $output {
            accept_ranges: Some("bytes".to_owned()),
            content_length: Some(
                range.as_ref().map_or(file.size, |it| it.end - it.start).cast_signed(),
            ),
            content_range: range
                .as_ref()
                .filter(|it| !it.is_empty())
                .map(|it| format!("bytes {}-{}/{}", it.start, it.end - 1, file.size)),
            content_type: Some(content_type.unwrap_or("application/octet-stream").to_owned()),
            cache_control: header("cache-control"),
            content_disposition: header("content-disposition"),
            content_encoding: header("content-encoding"),
            content_language: header("content-language"),
            expires,
            e_tag: etag(&file),
            last_modified: Some(timestamp(file.modified_unix_ms)),
            metadata: Some(
                file.metadata.clone().into_iter().filter(|it| is_header(&it.0, &it.1)).collect(),
            ),
            version_id: input.version_id,
            parts_count: input
                .part_number
                .and(Some(file.part_sizes.len() as i32))
                .filter(|it| *it > 0),
            ..with_checksum!($output, checksum, checksum_type)
        };
        (file, range, output)
    }};
}

impl Bucket {
    pub async fn head_object(
        self,
        request: S3Request<HeadObjectInput>,
    ) -> Outcome<HeadObjectOutput> {
        Ok(described!(HeadObjectOutput, self, request).2)
    }

    pub async fn get_object(self, request: S3Request<GetObjectInput>) -> Outcome<GetObjectOutput> {
        let (file, range, output) = described!(GetObjectOutput, self, request);
        let mut content =
            self.chunks().stream(FileReader::new(&file, range.unwrap_or(0..file.size))).boxed();
        // A later failure can only break the connection.
        let first = content.try_next().await?;
        Ok(GetObjectOutput {
            body: Some(StreamingBlob::wrap(SyncStream::new(
                stream::iter(first.map(Ok)).chain(content),
            ))),
            ..output
        })
    }

    /// Returns all attributes, whichever were requested.
    pub async fn get_object_attributes(
        self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> Outcome<GetObjectAttributesOutput> {
        let GetObjectAttributesInput { key, version_id, max_parts, part_number_marker, .. } =
            request.input;
        let Stored { file, .. } = self.object(&key, version_id.as_deref())?;
        let mut later =
            (1..).zip(&file.part_sizes).filter(|(number, _)| Some(*number) > part_number_marker);
        let parts =
            later.by_ref().take(super::listing::page_size(max_parts)?).map(|(number, size)| {
                ObjectPart {
                    part_number: Some(number),
                    size: Some(size.cast_signed()),
                    ..with_checksum!(ObjectPart, checksums::shown(&file, Some(number)))
                }
            });
        let parts: Vec<_> = parts.collect();
        let object_parts = (!file.part_sizes.is_empty()).then(|| GetObjectAttributesParts {
            is_truncated: Some(later.next().is_some()),
            next_part_number_marker: parts.last().and_then(|it| it.part_number),
            total_parts_count: Some(file.part_sizes.len() as i32),
            parts: Some(parts),
            max_parts,
            part_number_marker,
        });
        Ok(GetObjectAttributesOutput {
            checksum: checksums::shown(&file, None),
            e_tag: etag(&file),
            last_modified: Some(timestamp(file.modified_unix_ms)),
            object_size: Some(file.size.cast_signed()),
            storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
            object_parts,
            version_id,
            ..Default::default()
        })
    }

    /// Objects have no tags, but `aws s3 cp` asks for them.
    pub async fn get_object_tagging(
        self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> Outcome<GetObjectTaggingOutput> {
        self.object(&request.input.key, request.input.version_id.as_deref())
            .map(|_| GetObjectTaggingOutput::default())
    }

    /// A write of an object, with the conditions If-Match and If-None-Match.
    pub fn conditional(&self, key: &str, headers: &HeaderMap, action: Action) -> Outcome<Write> {
        let (place, mut condition) = (self.locate(key), Condition::Always);
        if headers.contains_key("if-match") || headers.contains_key("if-none-match") {
            condition = match self.find(&place, &Moment::Now)? {
                None if headers.contains_key("if-match") => return Err(no_such_key()),
                None => Condition::Absent,
                Some(old) if is_modified(headers, "", &old.file)? => {
                    Condition::Version(old.record.version)
                }
                Some(_) => return Err(precondition_failed()),
            };
        }
        Ok(Write { condition, ..Write::new(&place.0, place.1, action) })
    }

    pub async fn put_object(
        self,
        mut request: S3Request<PutObjectInput>,
    ) -> Outcome<PutObjectOutput> {
        let (key, headers) = (request.input.key.clone(), request.headers.clone());
        let attributes = attributes(&headers, request.input.metadata.take())?;
        let file =
            self.receive(request.map_input(|it| (it.body, it.content_length)), attributes).await?;
        self.write(vec![self.conditional(&key, &headers, file.put())?]).await?;
        Ok(PutObjectOutput {
            e_tag: etag(&file),
            ..with_checksum!(PutObjectOutput, checksums::shown(&file, None))
        })
    }

    /// The content of the source of a copy, or of a range of it, in a form that this client may write.
    pub async fn copy_of(
        &self,
        source: &CopySource,
        headers: &HeaderMap,
        range: Option<Span<u64>>,
    ) -> Outcome<File> {
        let CopySource::Bucket { bucket, key, version_id } = source else {
            return Err(refusal(S3ErrorCode::NotImplemented, "the source must be a bucket"));
        };
        let source =
            Bucket::new(&self.handle, self.client.clone(), bucket, Right::Read)?.existing()?;
        let Stored { record, file } = source.object(key, version_id.as_deref())?;
        if !is_modified(headers, "x-amz-copy-source-", &file)? {
            return Err(precondition_failed());
        }
        if range.is_none() && record.content_type == FILE_TYPE {
            source.chunks().share(file.chunks.clone()).await?;
            return Ok(File { modified_unix_ms: self.handle.now().unix_ms, ..file });
        }
        let range = range.unwrap_or(0..u64::MAX);
        if range.end > file.size && range.end < u64::MAX {
            return Err(refusal(S3ErrorCode::InvalidRange, "the range is outside of the source"));
        }
        let content = source.chunks().stream(FileReader::new(&file, range));
        Ok(self
            .chunks()
            .write(File { content_type: file.content_type, ..File::default() }, file.size, content)
            .await?)
    }

    pub async fn copy_object(
        self,
        request: S3Request<CopyObjectInput>,
    ) -> Outcome<CopyObjectOutput> {
        let S3Request { input, headers, .. } = request;
        let mut file = self.copy_of(&input.copy_source, &headers, None).await?;
        if input.metadata_directive.is_some_and(|it| it.as_str() == MetadataDirective::REPLACE) {
            let File { content_type, metadata, headers, .. } =
                attributes(&headers, input.metadata)?;
            file = File { content_type, metadata, headers, ..file };
        } else if matches!(&input.copy_source, CopySource::Bucket { bucket, key, version_id: None } if **bucket == input.bucket && **key == input.key)
        {
            return Err(refusal(
                S3ErrorCode::InvalidRequest,
                "a copy of an object onto itself must replace its metadata",
            ));
        }
        self.write(vec![self.conditional(&input.key, &headers, file.put())?]).await?;
        let result = CopyObjectResult {
            e_tag: etag(&file),
            last_modified: Some(timestamp(file.modified_unix_ms)),
            ..Default::default()
        };
        Ok(CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
    }

    /// The write that deletes an object, and the size of its record. None: there is no such object.
    fn deletion(
        &self,
        key: &str,
        version: Option<&str>,
        condition: Option<ETagCondition>,
    ) -> Outcome<Option<(Write, usize)>> {
        if version.is_some_and(|it| it != "null") {
            return Err(refusal(
                S3ErrorCode::NotImplemented,
                "earlier versions are deleted when they leave the history",
            ));
        }
        let place = self.locate(key);
        let Some(Stored { record, file }) = self.find(&place, &Moment::Now)? else {
            return Ok(None);
        };
        let write = Write::delete(&place.0, place.1);
        match condition {
            None => Ok(Some((write, record.value.len()))),
            Some(it) if matches(&it, &file) => {
                Ok(Some((write.if_version(record.version), record.value.len())))
            }
            Some(_) => Err(precondition_failed()),
        }
    }

    pub async fn delete_object(
        self,
        request: S3Request<DeleteObjectInput>,
    ) -> Outcome<DeleteObjectOutput> {
        let DeleteObjectInput { key, version_id, if_match, .. } = request.input;
        if let Some((write, _)) = self.deletion(&key, version_id.as_deref(), if_match)? {
            self.write(vec![write]).await?;
        }
        Ok(DeleteObjectOutput::default())
    }

    pub async fn delete_objects(
        self,
        request: S3Request<DeleteObjectsInput>,
    ) -> Outcome<DeleteObjectsOutput> {
        let Delete { objects, quiet } = request.input.delete;
        if objects.len() > DELETIONS_MAX {
            return Err(refusal(
                S3ErrorCode::MalformedXML,
                "a request deletes at most 1,000 objects",
            ));
        }
        if objects.iter().any(|it| it.size.is_some() || it.last_modified_time.is_some()) {
            return Err(refusal(S3ErrorCode::NotImplemented, "only the ETag can be a condition"));
        }
        let (mut deleted, mut errors, mut writes, mut keys, mut bytes) =
            (Vec::new(), Vec::new(), Vec::new(), BTreeSet::new(), 0);
        for ObjectIdentifier { key, version_id, e_tag, .. } in objects {
            match self.deletion(&key, version_id.as_deref(), e_tag.map(ETagCondition::ETag)) {
                Ok(found) => {
                    let (write, size) = found.filter(|_| keys.insert(key.clone())).unzip();
                    writes.extend(write);
                    bytes += size.unwrap_or(0);
                    deleted.push(DeletedObject {
                        key: Some(key),
                        version_id,
                        ..Default::default()
                    });
                }
                Err(Refusal(it)) => {
                    let (code, message) =
                        (Some(it.code().as_str().to_owned()), it.message().map(str::to_owned));
                    errors.push(Error { code, message, key: Some(key), version_id });
                }
            }
            if bytes + VALUE_BYTES_MAX > BATCH_READ_BYTES_MAX {
                self.write(std::mem::take(&mut writes)).await?;
                bytes = 0;
            }
        }
        self.write(writes).await?;
        Ok(DeleteObjectsOutput {
            deleted: (quiet != Some(true)).then_some(deleted),
            errors: Some(errors),
            ..Default::default()
        })
    }
}
