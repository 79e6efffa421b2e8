//! Bodies and attributes of objects.

use std::sync::{Arc, Mutex};

use aws_lc_rs::digest;
use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER};
use futures::{StreamExt, TryStreamExt, stream};
use hyper::HeaderMap;
use s3s::dto::{ETag, Metadata, StreamingBlob};
use s3s::{S3ErrorCode, S3Request};

use super::bucket::Bucket;
use super::checksums::{self, Hasher};
use super::listener::IDLE;
use super::{Outcome, Refusal, refusal};
use ratoon_core::files::File;

const STORED_HEADERS: [&str; 5] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "expires"];

pub(super) const CONTENT_SHA256: &str = "x-amz-content-sha256";

/// The body of an upload that announces no length. The library has not seen it.
#[derive(Clone)]
pub(super) struct UnsizedBody(pub Arc<Mutex<Option<StreamingBlob>>>);

pub(super) fn etag(file: &File) -> Option<ETag> {
    Some(ETag::Strong(file.entity_tag()))
}

pub(super) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    std::str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// A file without content.
pub(super) fn attributes(headers: &HeaderMap, metadata: Option<Metadata>) -> Outcome<File> {
    let stored = STORED_HEADERS.iter().filter_map(|name| {
        // That encoding concerns only the request.
        let values: Vec<_> =
            text(headers, name)?.split(',').filter(|it| it.trim() != "aws-chunked").collect();
        (!values.is_empty()).then(|| (name.to_string(), values.join(",").trim().to_owned()))
    });
    let content_type = text(headers, "content-type").unwrap_or_default().to_owned();
    let file = File {
        content_type,
        metadata: metadata.into_iter().flatten().collect(),
        headers: stored.collect(),
        ..File::default()
    };
    file.validate()
        .map(|()| file)
        .map_err(|failure| refusal(S3ErrorCode::MetadataTooLarge, &failure.message))
}

async fn next_piece(mut body: StreamingBlob) -> Outcome<Option<(Bytes, StreamingBlob)>> {
    let next = tokio::time::timeout(IDLE, body.try_next())
        .await
        .map_err(|_| refusal(S3ErrorCode::RequestTimeout, "the body does not arrive"))?;
    Ok(next
        .map_err(|error| refusal(S3ErrorCode::IncompleteBody, &error.to_string()))?
        .map(|piece| (piece, body)))
}

impl Bucket {
    /// Stores the chunks of a body. Fails unless it has the announced length and checksums.
    pub async fn receive(
        &self,
        request: S3Request<(Option<StreamingBlob>, Option<i64>)>,
        attributes: File,
    ) -> Outcome<File> {
        let S3Request { input, headers, trailing_headers, extensions, .. } = request;
        let diverted = extensions.get().and_then(|UnsizedBody(body)| body.lock().ok()?.take());
        let signed = text(&headers, CONTENT_SHA256).filter(|it| *it != "UNSIGNED-PAYLOAD");
        let mut sha256 =
            diverted.as_ref().and(signed).map(|_| digest::Context::new(&digest::SHA256));
        let (body, length) = diverted.map_or(input, |body| (Some(body), None));
        let md5 = headers
            .get("content-md5")
            .map(|it| BASE64.decode(it.as_bytes()).ok().filter(|it| it.len() == 16));
        let md5 = md5
            .map(|it| {
                it.ok_or_else(|| refusal(S3ErrorCode::InvalidDigest, "Content-MD5 is malformed"))
            })
            .transpose()?;
        let (length, mut hasher) = (
            length.map(i64::unsigned_abs),
            Hasher::new(checksums::of_body(&headers).as_ref().or(attributes.checksum.as_ref())),
        );
        let body = stream::iter(body)
            .flat_map(|body| stream::try_unfold(body, next_piece))
            .inspect_ok(|it| {
                hasher.1.update(it);
                sha256.iter_mut().for_each(|sha256| sha256.update(it));
            });
        let file = self
            .chunks()
            .write::<Refusal>(attributes, length.unwrap_or(u64::MAX), body.boxed())
            .await?;
        if length.is_some_and(|length| length != file.size) {
            return Err(refusal(
                S3ErrorCode::IncompleteBody,
                "the body does not have the announced length",
            ));
        }
        let is_forged =
            sha256.is_some_and(|it| Some(&*HEXLOWER.encode(it.finish().as_ref())) != signed);
        if is_forged || md5.is_some_and(|md5| md5 != file.md5) {
            return Err(refusal(
                S3ErrorCode::BadDigest,
                "the body does not have the announced MD5 or SHA-256",
            ));
        }
        let file = File { checksum: hasher.finish(), ..file };
        checksums::verify(&file, &headers)?;
        match trailing_headers.and_then(|it| it.take()) {
            None if headers.contains_key("x-amz-trailer") => {
                Err(refusal(S3ErrorCode::IncompleteBody, "the trailer is missing"))
            }
            trailers => checksums::verify(&file, &trailers.unwrap_or_default()).map(|()| file),
        }
    }
}
