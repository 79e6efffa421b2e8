//! Receives the body and the attributes of an S3 upload.
//!
//! The body is stored as the chunks of a file while it arrives, and is then compared with the
//! length and the checksums that the request has announced. The caller writes the object's record
//! only after that, so readers never see an unverified body.
//!
//! "The library" is the crate `s3s`, which parses requests and verifies their signatures.

use aws_lc_rs::digest;
use data_encoding::{BASE64, HEXLOWER};
use futures::{StreamExt, TryStreamExt, stream};
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::Extensions;
use hyper::http::request::Parts;
use ratoon_core::features::files::File;
use ratoon_model::proto::v1::S3Checksum;
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::{Metadata, StreamingBlob};
use s3s::{S3Request, TrailingHeaders};

use super::bucket::Bucket;
use super::checksums::{self, Algorithm, Hasher};
use super::error::{Outcome, refusal};
use super::guard::{CONTENT_SHA256, Pieces};
use super::header_text;
use crate::content::upload;

/// The headers that are stored with an object. A download returns them as the upload has sent them.
pub(super) const STORED_HEADERS: [&str; 5] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "expires"];
const MD5_BYTES: usize = 16;

/// The body of an upload, as the library has parsed it.
pub(super) struct Payload {
    pub body: Option<StreamingBlob>,
    pub length: Option<i64>,
}

/// Marks an upload that announces no length. The library does not compare it with the signed hash.
#[derive(Clone)]
pub(super) struct UnsizedBody;

/// The `STORED_HEADERS` of a request. They bypass the library in the request's extensions, because
/// the library refuses UTF-8 and `Expires: 0`.
#[derive(Clone)]
pub(super) struct StoredHeaders(pub HeaderMap);

impl StoredHeaders {
    pub fn restore(extensions: &mut Extensions, headers: &mut HeaderMap) {
        if let Some(StoredHeaders(stored)) = extensions.remove() {
            headers.extend(stored);
        }
    }
}

/// A `File` with the content type, metadata and headers of a request, but no content yet.
pub(super) fn attributes(headers: &HeaderMap, metadata: Option<Metadata>) -> Outcome<File> {
    let stored = STORED_HEADERS.into_iter().filter_map(|name| {
        let value = without_framing(header_text(headers, name)?)?;
        Some((name.to_owned(), value))
    });
    let file = File {
        content_type: header_text(headers, "content-type").unwrap_or_default().to_owned(),
        metadata: metadata.into_iter().flatten().collect(),
        headers: stored.collect(),
        ..File::default()
    };
    file.validate().map_err(|failure| refusal!(MetadataTooLarge, "{}", failure.message))?;
    Ok(file)
}

impl Bucket {
    /// Stores the chunks of a body. Fails unless it has the announced length and checksums. A
    /// checksum in `attributes` chooses the algorithm of the one that is stored.
    pub async fn receive(&self, request: S3Request<Payload>, attributes: File) -> Outcome<File> {
        let S3Request { input, headers, extensions, .. } = request;
        let inherited = attributes.checksum.as_ref().and_then(Algorithm::of);
        let mut verifier = Verifier::new(headers.clone(), &extensions, inherited)?;
        match extensions.get() {
            Some(UnsizedBody) => verifier.sha256 = SignedHash::of(&headers),
            None => verifier.length = input.length.map(i64::unsigned_abs),
        }

        let pieces = stream::iter(input.body)
            .flatten()
            .map_err(|error| refusal!(IncompleteBody, "{error}"))
            .inspect_ok(|piece| verifier.update(piece));
        let file = upload(&self.chunks(), &self.client.budget, attributes, pieces.boxed()).await?;
        let checksum = verifier.finish(file.size, &file.md5)?;
        Ok(File { checksum, ..file })
    }
}

/// Makes an XML body fail at its end unless it has the announced checksums. The library ignores them.
pub(super) fn verify_document(head: &Parts, pieces: Pieces) -> Outcome<Pieces> {
    let mut headers = head.headers.clone();
    // The checksums of a completion are those of the object. Only its MD5 is that of the body.
    let query = head.uri.query().unwrap_or_default();
    if url::form_urlencoded::parse(query.as_bytes()).any(|(name, _)| name == "uploadId") {
        let md5 = head.headers.get_all("content-md5").into_iter();
        headers = md5.map(|md5| (HeaderName::from_static("content-md5"), md5.clone())).collect();
    }

    let start = (pieces, Verifier::new(headers, &head.extensions, None)?, Md5::new());
    let verified = stream::try_unfold(start, |(mut pieces, mut verifier, mut md5)| async move {
        let Some(piece) = pieces.try_next().await? else {
            return verifier.finish(0, md5.finalize().as_ref()).map(|_| None);
        };
        verifier.update(&piece);
        md5.update(&piece);
        Ok(Some((piece, (pieces, verifier, md5))))
    });
    Ok(verified.boxed())
}

/// Compares a body with what its request has announced.
struct Verifier {
    length: Option<u64>,
    md5: Option<Vec<u8>>,
    /// The signed hash of an `UnsizedBody`. The library verifies the hash of all other bodies.
    sha256: Option<SignedHash>,
    /// The first one computes the checksum that is stored.
    hashers: Vec<Hasher>,
    headers: HeaderMap,
    /// They arrive after the body.
    trailers: Option<TrailingHeaders>,
}

impl Verifier {
    fn new(
        headers: HeaderMap,
        extensions: &Extensions,
        stored: Option<Algorithm>,
    ) -> Outcome<Verifier> {
        let mut algorithms = Vec::from_iter(stored);
        algorithms.extend(Algorithm::of_body(&headers).filter(|sent| Some(*sent) != stored));
        if algorithms.is_empty() {
            algorithms.extend(Algorithm::requested(&headers)?);
        }
        Ok(Verifier {
            length: None,
            md5: headers.get("content-md5").map(parse_md5).transpose()?,
            sha256: None,
            hashers: algorithms.into_iter().map(Hasher::new).collect(),
            headers,
            trailers: extensions.get().cloned(),
        })
    }

    fn update(&mut self, piece: &[u8]) {
        for hasher in &mut self.hashers {
            hasher.update(piece);
        }
        if let Some(sha256) = &mut self.sha256 {
            sha256.computed.update(piece);
        }
    }

    /// Completes the verification, and returns the checksum to store.
    fn finish(self, size: u64, md5: &[u8]) -> Outcome<Option<S3Checksum>> {
        if self.length.is_some_and(|length| length != size) {
            return Err(refusal!(IncompleteBody, "the body does not have the announced length"));
        }
        if self.sha256.is_some_and(SignedHash::differs)
            || self.md5.is_some_and(|announced| announced != md5)
        {
            return Err(refusal!(BadDigest, "the body does not have the announced MD5 or SHA-256"));
        }

        let actual: Vec<S3Checksum> = self.hashers.into_iter().map(Hasher::finish).collect();
        checksums::verify_among(&actual, 0, &self.headers)?;
        let trailers = self.trailers.and_then(|trailers| trailers.take()).unwrap_or_default();
        if !checksums::trailer_names(&self.headers).all(|name| trailers.contains_key(name)) {
            return Err(refusal!(IncompleteBody, "the trailer is missing"));
        }
        checksums::verify_among(&actual, 0, &trailers)?;
        Ok(actual.into_iter().next())
    }
}

/// The SHA-256 by which a signature covers the body.
struct SignedHash {
    announced_hex: String,
    computed: digest::Context,
}

impl SignedHash {
    fn of(headers: &HeaderMap) -> Option<SignedHash> {
        let announced = header_text(headers, CONTENT_SHA256)?;
        (announced != "UNSIGNED-PAYLOAD").then(|| SignedHash {
            announced_hex: announced.to_owned(),
            computed: digest::Context::new(&digest::SHA256),
        })
    }

    fn differs(self) -> bool {
        HEXLOWER.encode(self.computed.finish().as_ref()) != self.announced_hex
    }
}

fn parse_md5(header: &HeaderValue) -> Outcome<Vec<u8>> {
    let md5 = BASE64.decode(header.as_bytes()).ok().filter(|md5| md5.len() == MD5_BYTES);
    md5.ok_or_else(|| refusal!(InvalidDigest, "Content-MD5 is malformed"))
}

/// Removes `aws-chunked` from a header's list of values, because it describes only the request, and
/// not the object. None: nothing else is in the list.
fn without_framing(list: &str) -> Option<String> {
    let items: Vec<_> = list.split(',').filter(|item| item.trim() != "aws-chunked").collect();
    (!items.is_empty()).then(|| items.join(",").trim().to_owned())
}

#[cfg(test)]
mod tests {
    use ratoon_model::limits::FILE_METADATA_BYTES_MAX;

    use super::*;
    use crate::s3::testing::{code, headers};

    #[test]
    fn the_framing_of_a_request_is_not_stored_as_the_encoding_of_the_object() {
        let stored = |encoding: &str| {
            let file = attributes(&headers(&[("content-encoding", encoding)]), None).unwrap();
            file.headers.get("content-encoding").cloned()
        };
        assert_eq!(stored("aws-chunked, gzip").as_deref(), Some("gzip"));
        assert_eq!(stored("deflate, gzip").as_deref(), Some("deflate, gzip"));
        assert_eq!(stored("aws-chunked"), None);
    }

    #[test]
    fn metadata_is_limited() {
        let with_bytes = |bytes: usize| {
            let metadata = [("a".to_owned(), "x".repeat(bytes - 1))].into_iter().collect();
            code(attributes(&HeaderMap::new(), Some(metadata)))
        };
        assert_eq!(with_bytes(FILE_METADATA_BYTES_MAX), "OK");
        assert_eq!(with_bytes(FILE_METADATA_BYTES_MAX + 1), "MetadataTooLarge");
    }

    #[test]
    fn a_body_must_have_the_announced_length() {
        let with_size = |size| {
            let verifier = Verifier::new(HeaderMap::new(), &Extensions::new(), None).unwrap();
            code(Verifier { length: Some(5), ..verifier }.finish(size, &[]))
        };
        assert_eq!([4, 5, 6].map(with_size), ["IncompleteBody", "OK", "IncompleteBody"]);
    }
}
