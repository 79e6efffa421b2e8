//! The S3 operations that read one object: `GetObject`, `HeadObject`, and the calls for its
//! attributes and tags.
//!
//! Each finds the object's `File`, which has its attributes and refers to its content. A *span* is
//! the range of bytes that a request selects, by a `Range` header or by a part number.

use std::ops::Range as Span;

use futures::{StreamExt, TryStreamExt, stream};
use hyper::header::{HeaderName, HeaderValue};
use ratoon_core::features::files::File;
use s3s::S3Request;
use s3s::dto::*;
use sync_wrapper::SyncStream;

use super::bucket::Bucket;
use super::checksums::{self, with_checksum};
use super::conditions::select;
use super::error::Outcome;
use super::listing::page_size;
use super::{etag, owner, private_acl, timestamp};
use crate::content::download;

impl Bucket {
    pub async fn get_object(self, request: S3Request<GetObjectInput>) -> Outcome<GetObjectOutput> {
        let S3Request { input, headers, .. } = request;
        let file = self.object(&input.key, input.version_id.as_deref())?.file;
        let span = select(&file, &headers, input.range, input.part_number)?;
        let output = describe(&file, span.as_ref(), input);
        let span = span.unwrap_or(0..file.size);
        let mut content = download(&self.chunks(), &self.client.budget, file, span)?;
        self.client.budget.set_answer_prepaid();
        // A failure here still becomes an error response. A later one can only break the connection.
        let first = content.try_next().await?;
        let body = SyncStream::new(stream::iter(first.map(Ok)).chain(content));
        Ok(GetObjectOutput { body: Some(StreamingBlob::wrap(body)), ..output })
    }

    pub async fn head_object(
        self,
        request: S3Request<HeadObjectInput>,
    ) -> Outcome<HeadObjectOutput> {
        let HeadObjectInput { key, version_id, range, part_number, checksum_mode, .. } =
            request.input;
        let file = self.object(&key, version_id.as_deref())?.file;
        let span = select(&file, &request.headers, range, part_number)?;
        let as_get =
            GetObjectInput { version_id, range, part_number, checksum_mode, ..Default::default() };
        Ok(as_head(describe(&file, span.as_ref(), as_get)))
    }

    /// Returns all attributes of an object, regardless of which were requested.
    pub async fn get_object_attributes(
        self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> Outcome<GetObjectAttributesOutput> {
        let input = request.input;
        let file = self.object(&input.key, input.version_id.as_deref())?.file;
        Ok(GetObjectAttributesOutput {
            checksum: checksums::of_object(&file),
            e_tag: Some(etag(&file)),
            last_modified: Some(timestamp(file.modified_unix_ms)),
            object_size: Some(file.size.cast_signed()),
            storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
            object_parts: page_of_parts(&file, &input)?,
            version_id: input.version_id,
            ..Default::default()
        })
    }

    pub async fn get_object_acl(
        self,
        request: S3Request<GetObjectAclInput>,
    ) -> Outcome<GetObjectAclOutput> {
        self.object(&request.input.key, request.input.version_id.as_deref())?;
        Ok(GetObjectAclOutput {
            owner: Some(owner(&self.client)),
            grants: Some(private_acl(&self.client)),
            ..Default::default()
        })
    }

    /// Returns an empty set of tags. Objects have no tags, but `aws s3 cp` asks for them.
    pub async fn get_object_tagging(
        self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> Outcome<GetObjectTaggingOutput> {
        self.object(&request.input.key, request.input.version_id.as_deref())?;
        Ok(GetObjectTaggingOutput::default())
    }
}

/// The response to a GET, without its body. Clients of other APIs can store any text as an
/// attribute, so attributes that are not valid in a header are left out.
fn describe(file: &File, span: Option<&Span<u64>>, input: GetObjectInput) -> GetObjectOutput {
    let stored = |name: &str| file.headers.get(name).filter(|value| is_header_value(value));
    let has_type = !file.content_type.is_empty() && is_header_value(&file.content_type);
    let content_type = if has_type { &file.content_type } else { "application/octet-stream" };
    let metadata = file.metadata.clone().into_iter().filter(|(name, value)| {
        HeaderName::try_from(name.as_str()).is_ok() && is_header_value(value)
    });

    // A range gets no checksum, because the client would compare it with the bytes that it
    // receives.
    let wants_checksum = input.checksum_mode.is_some() && input.range.is_none();
    let checksum = match input.part_number {
        _ if !wants_checksum => None,
        Some(number) => checksums::of_part(file, number),
        None => checksums::of_object(file),
    };

    let counts_parts = input.part_number.is_some() && !file.part_sizes.is_empty();
    GetObjectOutput {
        accept_ranges: Some("bytes".to_owned()),
        content_length: Some(span.map_or(file.size, |span| span.end - span.start).cast_signed()),
        content_range: span
            .filter(|span| !span.is_empty())
            .map(|span| format!("bytes {}-{}/{}", span.start, span.end - 1, file.size)),
        content_type: Some(content_type.to_owned()),
        cache_control: stored("cache-control").cloned(),
        content_disposition: stored("content-disposition").cloned(),
        content_encoding: stored("content-encoding").cloned(),
        content_language: stored("content-language").cloned(),
        expires: stored("expires")
            .and_then(|date| Timestamp::parse(TimestampFormat::HttpDate, date).ok()),
        e_tag: Some(etag(file)),
        last_modified: Some(timestamp(file.modified_unix_ms)),
        metadata: Some(metadata.collect()),
        version_id: input.version_id,
        parts_count: counts_parts.then_some(file.part_sizes.len() as i32),
        ..with_checksum!(GetObjectOutput, checksum, checksum_type)
    }
}

/// Converts the response to a GET into the response to a HEAD. Copies the fields that `describe`
/// sets.
fn as_head(get: GetObjectOutput) -> HeadObjectOutput {
    HeadObjectOutput {
        accept_ranges: get.accept_ranges,
        content_length: get.content_length,
        content_range: get.content_range,
        content_type: get.content_type,
        cache_control: get.cache_control,
        content_disposition: get.content_disposition,
        content_encoding: get.content_encoding,
        content_language: get.content_language,
        expires: get.expires,
        e_tag: get.e_tag,
        last_modified: get.last_modified,
        metadata: get.metadata,
        version_id: get.version_id,
        parts_count: get.parts_count,
        checksum_crc32: get.checksum_crc32,
        checksum_crc32c: get.checksum_crc32c,
        checksum_crc64nvme: get.checksum_crc64nvme,
        checksum_sha1: get.checksum_sha1,
        checksum_sha256: get.checksum_sha256,
        checksum_type: get.checksum_type,
        ..Default::default()
    }
}

/// Returns one page of the parts of a file; `None` if the file was not uploaded in parts.
fn page_of_parts(
    file: &File,
    input: &GetObjectAttributesInput,
) -> Outcome<Option<GetObjectAttributesParts>> {
    let count = page_size(input.max_parts)?;
    if file.part_sizes.is_empty() {
        return Ok(None);
    }
    let mut remaining = (1..)
        .zip(&file.part_sizes)
        .filter(|(number, _)| input.part_number_marker.is_none_or(|marker| *number > marker));
    let parts = remaining.by_ref().take(count).map(|(number, size)| ObjectPart {
        part_number: Some(number),
        size: Some(size.cast_signed()),
        ..with_checksum!(ObjectPart, checksums::of_part(file, number))
    });
    let parts: Vec<_> = parts.collect();
    Ok(Some(GetObjectAttributesParts {
        is_truncated: Some(remaining.next().is_some()),
        next_part_number_marker: parts.last().and_then(|part| part.part_number),
        total_parts_count: Some(file.part_sizes.len() as i32),
        parts: Some(parts),
        max_parts: input.max_parts,
        part_number_marker: input.part_number_marker,
    }))
}

fn is_header_value(text: &str) -> bool {
    HeaderValue::try_from(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_that_are_no_valid_headers_are_left_out() {
        let mut file = File { content_type: "text/\nplain".into(), ..File::default() };
        for (name, value) in [("good", "1"), ("bad name", "2"), ("bad-value", "\r\n")] {
            file.metadata.insert(name.into(), value.into());
        }
        file.headers.insert("cache-control".into(), "a\r\nSet-Cookie: b".into());
        file.headers.insert("expires".into(), "never".into());
        let output = describe(&file, None, GetObjectInput::default());
        assert_eq!(output.content_type.as_deref(), Some("application/octet-stream"));
        assert_eq!(output.metadata.unwrap().into_keys().collect::<Vec<_>>(), ["good"]);
        assert_eq!((output.cache_control, output.expires), (None, None));
    }
}
