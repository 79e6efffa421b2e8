//! The S3 operations that put, copy and delete objects.
//!
//! An object is a record whose value is a `File`: its attributes, and references to the *chunks* of
//! its content. A put stores the chunks first, and then writes the record. A copy usually writes
//! only a new record that refers to the same chunks.

use std::collections::BTreeSet;
use std::ops::Range as Span;

use futures::TryStreamExt;
use hyper::HeaderMap;
use ratoon_core::features::files::{FILE_TYPE, File, FileReader};
use ratoon_model::limits::{BATCH_READ_BYTES_MAX, CHUNKS_READ_BYTES_MAX, VALUE_BYTES_MAX};
use ratoon_model::types::{Action, Permission, Write};
use s3s::S3Request;
use s3s::dto::*;
use serde_json::value::RawValue;

use super::bucket::{Bucket, Stored};
use super::checksums::{self, Algorithm, Hasher, with_checksum};
use super::conditions::{Preconditions, has_etag, precondition_failed};
use super::content::{Payload, attributes};
use super::error::{Outcome, Refusal, refusal};
use super::keys::VersionId;
use super::{etag, timestamp};
use crate::content::upload;

const DELETIONS_MAX: usize = 1_000;

/// An object that the client may read, and that meets the conditions of the copy.
pub(super) struct Source {
    bucket: Bucket,
    stored: Stored,
}

struct Deletion {
    write: Write,
    record_bytes: usize,
}

/// The deletions for one Raft log entry.
#[derive(Default)]
struct DeletionBatch {
    writes: Vec<Write>,
    /// The size of the records to delete. Applying the entry reads them, and may read only a
    /// limited number of bytes.
    record_bytes: usize,
}

impl DeletionBatch {
    fn push(&mut self, deletion: Deletion) {
        self.writes.push(deletion.write);
        self.record_bytes += deletion.record_bytes;
    }

    /// Whether one more record could exceed the limit.
    fn is_full(&self) -> bool {
        self.record_bytes + VALUE_BYTES_MAX > BATCH_READ_BYTES_MAX
    }
}

impl Bucket {
    pub async fn put_object(
        self,
        mut request: S3Request<PutObjectInput>,
    ) -> Outcome<PutObjectOutput> {
        let key = request.input.key.clone();
        // A refusal must come before the content is stored.
        self.locate(&key)?;
        let headers = request.headers.clone();
        let attributes = attributes(&headers, request.input.metadata.take())?;
        let request =
            request.map_input(|input| Payload { body: input.body, length: input.content_length });
        let file = self.receive(request, attributes).await?;
        self.write(vec![self.conditional_put(&key, &headers, &file).await?]).await?;
        Ok(PutObjectOutput {
            e_tag: Some(etag(&file)),
            ..with_checksum!(PutObjectOutput, checksums::of_file(&file))
        })
    }

    /// The write of an object, under the conditions in the headers of its request.
    pub async fn conditional_put(
        &self,
        key: &str,
        headers: &HeaderMap,
        file: &File,
    ) -> Outcome<Write> {
        let location = self.place(key).await?;
        let condition = Preconditions::of_target(headers).for_write(|| self.find(&location))?;
        Ok(Write { condition, ..location.write(put_action(file)) })
    }

    pub async fn copy_object(
        self,
        request: S3Request<CopyObjectInput>,
    ) -> Outcome<CopyObjectOutput> {
        let S3Request { input, headers, .. } = request;
        let source = self.source(&input.copy_source, &headers)?;
        let algorithm = Algorithm::requested(&headers)?.or(Algorithm::of_body(&headers).next());
        let mut file = self.copy_whole(source, algorithm).await?;
        checksums::verify(&file, &headers)?;
        let directive = input.metadata_directive.as_ref().map(MetadataDirective::as_str);
        if directive == Some(MetadataDirective::REPLACE) {
            let File { content_type, metadata, headers, .. } =
                attributes(&headers, input.metadata)?;
            file = File { content_type, metadata, headers, ..file };
        } else if is_onto_itself(&input) {
            return Err(refusal!(
                InvalidRequest,
                "a copy of an object onto itself must replace its metadata"
            ));
        }
        self.write(vec![self.conditional_put(&input.key, &headers, &file).await?]).await?;
        // A later read must not show an earlier time than this response.
        if let Some(copy) = self.find(&self.locate(&input.key)?)? {
            file.modified_unix_ms = copy.file.modified_unix_ms;
        }
        let result = CopyObjectResult {
            e_tag: Some(etag(&file)),
            last_modified: Some(timestamp(file.modified_unix_ms)),
            ..with_checksum!(CopyObjectResult, checksums::of_file(&file), checksum_type)
        };
        Ok(CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
    }

    /// Finds the source of a copy, which may be in another bucket.
    pub fn source(&self, source: &CopySource, headers: &HeaderMap) -> Outcome<Source> {
        let CopySource::Bucket { bucket, key, version_id } = source else {
            return Err(refusal!(NotImplemented, "the source must be a bucket"));
        };
        let bucket = Bucket::new(&self.handle, self.client.clone(), bucket, Permission::Read)?;
        bucket.require_existing()?;
        let stored = bucket.object(key, version_id.as_deref())?;
        Preconditions::of_copy_source(headers).require(&stored.file)?;
        self.client.budget.keep(stored.record_bytes)?;
        Ok(Source { bucket, stored })
    }

    /// Reads the content of the source, or a span of it, and stores it as a new file, with a checksum of
    /// `algorithm`.
    pub async fn copy_content(
        &self,
        source: Source,
        span: Option<Span<u64>>,
        algorithm: Option<Algorithm>,
    ) -> Outcome<File> {
        let file = source.stored.file;
        let span = span.unwrap_or(0..file.size);
        if span.end > file.size {
            return Err(refusal!(InvalidRange, "the range is outside of the source"));
        }
        // A download could wait for the memory that this very upload holds.
        self.client.budget.keep(file.size.min(CHUNKS_READ_BYTES_MAX) as usize)?;
        let content = source.bucket.chunks().stream(FileReader::new(&file, span));
        let mut hasher = algorithm.map(Hasher::new);
        let content = content.inspect_ok(|piece| {
            if let Some(hasher) = &mut hasher {
                hasher.update(piece);
            }
        });
        let attributes = File { content_type: file.content_type, ..File::default() };
        let copy =
            upload(&self.chunks(), &self.client.budget, attributes, Box::pin(content)).await?;
        Ok(File { checksum: hasher.map(Hasher::finish), ..copy })
    }

    /// Copies a whole object. The copy of a file shares the chunks of the source. An ordinary
    /// record has no chunks, so its value is stored as a new file. So is a file that lacks the
    /// checksum of `algorithm`, because its content must be read anyway.
    async fn copy_whole(&self, source: Source, algorithm: Option<Algorithm>) -> Outcome<File> {
        let File { checksum, metadata, headers, .. } = &source.stored.file;
        let whole = checksum.as_ref().filter(|checksum| !checksum.is_composite);
        let lacks_checksum = algorithm.is_some() && algorithm != whole.and_then(Algorithm::of);
        if source.stored.is_plain || lacks_checksum {
            let metadata = metadata.clone();
            let headers = headers.clone();
            let copy = self.copy_content(source, None, algorithm).await?;
            return Ok(File { metadata, headers, ..copy });
        }
        let file = source.stored.file;
        source.bucket.chunks().local().reuse(file.chunks.clone()).await?;
        Ok(File { modified_unix_ms: self.handle.now().unix.as_millis(), ..file })
    }

    pub async fn delete_object(
        self,
        request: S3Request<DeleteObjectInput>,
    ) -> Outcome<DeleteObjectOutput> {
        let DeleteObjectInput { key, version_id, if_match, .. } = request.input;
        if let Some(deletion) = self.deletion(&key, version_id.as_deref(), if_match)? {
            self.write(vec![deletion.write]).await?;
        }
        Ok(DeleteObjectOutput::default())
    }

    /// Deletes several objects. An object that cannot be deleted is reported, and the others are
    /// still deleted.
    pub async fn delete_objects(
        self,
        request: S3Request<DeleteObjectsInput>,
    ) -> Outcome<DeleteObjectsOutput> {
        let Delete { objects, quiet } = request.input.delete;
        check_deletions(&objects)?;

        let mut deleted = Vec::new();
        let mut errors = Vec::new();
        let mut batch = DeletionBatch::default();
        // A request may repeat a key, but a batch may not.
        let mut batched_keys = BTreeSet::new();
        for ObjectIdentifier { key, version_id, e_tag, .. } in objects {
            match self.deletion(&key, version_id.as_deref(), e_tag.map(ETagCondition::ETag)) {
                Ok(deletion) => {
                    if let Some(deletion) = deletion
                        && !batched_keys.contains(&key)
                    {
                        batched_keys.insert(key.clone());
                        batch.push(deletion);
                    }
                    let key = Some(key);
                    deleted.push(DeletedObject { key, version_id, ..Default::default() });
                }
                Err(Refusal(error)) => errors.push(Error {
                    code: Some(error.code().as_str().to_owned()),
                    message: error.message().map(str::to_owned),
                    key: Some(key),
                    version_id,
                }),
            }

            if batch.is_full() {
                self.write(std::mem::take(&mut batch).writes).await?;
            }
        }

        self.write(batch.writes).await?;
        Ok(DeleteObjectsOutput {
            deleted: (quiet != Some(true)).then_some(deleted),
            errors: Some(errors),
            ..Default::default()
        })
    }

    /// Prepares the deletion of one object; `None` if the object does not exist, which S3 counts as
    /// a success.
    fn deletion(
        &self,
        key: &str,
        version_id: Option<&str>,
        if_match: Option<ETagCondition>,
    ) -> Outcome<Option<Deletion>> {
        if VersionId::parse(version_id) != Some(VersionId::Current) {
            return Err(refusal!(
                NotImplemented,
                "earlier versions are deleted when they leave the history"
            ));
        }
        let location = self.locate(key)?;
        let Some(stored) = self.find(&location)? else { return Ok(None) };
        let delete = location.write(Action::Delete);
        let write = match if_match {
            None => delete,
            Some(etag) if has_etag(&stored.file, &etag) => delete.if_version(stored.version),
            Some(_) => return Err(precondition_failed()),
        };
        Ok(Some(Deletion { write, record_bytes: stored.record_bytes }))
    }
}

/// Chooses how an object is stored. A small JSON object is stored as a plain value, so that gRPC
/// and HTTP read and patch the same document. A value has no place for metadata or parts, so an
/// object with those remains a file.
fn put_action(file: &File) -> Action {
    let is_bare = file.metadata.is_empty() && file.headers.is_empty() && file.etag.is_empty();
    let is_document = file.inline.trim_ascii_start().starts_with(b"{")
        && serde_json::from_slice::<&RawValue>(&file.inline).is_ok();
    if is_bare && is_document && file.content_type != FILE_TYPE {
        Action::put(file.inline.clone(), &file.content_type)
    } else {
        file.put()
    }
}

/// Whether a copy has the same source and target. A source with a version id does not count,
/// because copying it restores that version.
fn is_onto_itself(input: &CopyObjectInput) -> bool {
    match &input.copy_source {
        CopySource::Bucket { bucket, key, version_id: None } => {
            **bucket == input.bucket && **key == input.key
        }
        _ => false,
    }
}

fn check_deletions(objects: &[ObjectIdentifier]) -> Outcome<()> {
    if objects.len() > DELETIONS_MAX {
        return Err(refusal!(MalformedXML, "a request deletes at most 1,000 objects"));
    }
    if objects.iter().any(|object| object.size.is_some() || object.last_modified_time.is_some()) {
        return Err(refusal!(NotImplemented, "only the ETag can be a condition"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::testing::code;

    #[test]
    fn only_a_json_object_without_metadata_becomes_a_plain_value() {
        let file = |content: &'static str| File { inline: content.into(), ..File::default() };
        assert_eq!(put_action(&file(" {\"a\": 1.0}\n")), Action::put(" {\"a\": 1.0}\n", ""));
        let with_metadata = File { metadata: [("a".into(), "b".into())].into(), ..file("{}") };
        for other in [file("[1]"), file("{}{}"), file("{"), file(""), with_metadata] {
            assert_eq!(put_action(&other), other.put());
        }
    }

    #[test]
    fn a_request_deletes_at_most_a_thousand_objects() {
        let checked = |count| code(check_deletions(&vec![ObjectIdentifier::default(); count]));
        assert_eq!([1_000, 1_001].map(checked), ["OK", "MalformedXML"]);
    }

    #[test]
    fn a_condition_of_a_deletion_that_would_be_ignored_is_refused() {
        let by_size = ObjectIdentifier { size: Some(1), ..Default::default() };
        let by_time =
            ObjectIdentifier { last_modified_time: Some(timestamp(0)), ..Default::default() };
        for object in [by_size, by_time] {
            assert_eq!(code(check_deletions(&[object])), "NotImplemented");
        }
    }

    #[test]
    fn a_batch_of_deletions_is_full_unless_the_largest_record_still_fits() {
        let is_full = |record_bytes| DeletionBatch { writes: Vec::new(), record_bytes }.is_full();
        let most = BATCH_READ_BYTES_MAX - VALUE_BYTES_MAX;
        assert_eq!([most, most + 1].map(is_full), [false, true]);
    }
}
