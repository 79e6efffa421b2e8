//! Multipart uploads. An upload and its parts are files that expire, in a special collection. So any node
//! can continue an upload, and completing it moves no content.

use bytes::Bytes;
use s3s::dto::*;
use s3s::{S3ErrorCode, S3Request};

use super::bucket::{Bucket, Stored, UPLOADS};
use super::checksums::{self, with_checksum};
use super::content::{attributes, etag};
use super::listing::{encoded, first, page_size};
use super::{Outcome, Refusal, refusal, timestamp};
use ratoon_core::files::{File, Host, concatenate};
use ratoon_core::limits::MIB;
use ratoon_core::types::{Action, Expiry, Moment, Write};

const PARTS_MAX: i32 = 10_000;
/// Except for the last part.
const PART_BYTES_MIN: u64 = 5 * MIB as u64;
const LIFE: Expiry = Expiry::AfterMs(7 * 24 * 3_600_000);
/// The header of a completed file that has the id of its upload.
const UPLOAD_ID: &str = "upload-id";

fn upload_key(key: &str, id: &str) -> Bytes {
    format!("uploads/{key}\0{id}").into()
}

fn part_key(id: &str, number: i32) -> Bytes {
    format!("parts/{id}/{number:05}").into()
}

fn no_such_upload() -> Refusal {
    refusal(S3ErrorCode::NoSuchUpload, "the upload was completed or aborted, or has expired")
}

impl Bucket {
    /// The attributes of the future object, and a write that fails if the upload has ended.
    fn upload(&self, key: &str, id: &str) -> Outcome<(File, Write)> {
        let place = (self.special(UPLOADS), upload_key(key, id));
        let Stored { record, file } =
            self.find(&place, &Moment::Now)?.ok_or_else(no_such_upload)?;
        Ok((file, Write::new(&place.0, place.1, Action::Check).if_version(record.version)))
    }

    /// Up to `count` uploads or parts, without their content, and whether there are more.
    fn pending(
        &self,
        prefix: &str,
        after: &[u8],
        count: usize,
    ) -> Outcome<(Vec<(String, File)>, bool)> {
        let (view, mut found, mut last) =
            (self.handle.state()?, Vec::new(), Bytes::copy_from_slice(after));
        while let Some(record) =
            first(&*view, &self.special(UPLOADS), prefix.as_bytes(), &[&last, &[0][..]].concat())?
        {
            if found.len() == count {
                return Ok((found, true));
            }
            found.push((
                String::from_utf8_lossy(&record.key).into_owned(),
                File::of(&record)?.without_content(),
            ));
            last = record.key;
        }
        Ok((found, false))
    }

    pub async fn create_multipart_upload(
        self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> Outcome<CreateMultipartUploadOutput> {
        let CreateMultipartUploadInput {
            bucket,
            key,
            metadata,
            checksum_algorithm,
            checksum_type,
            ..
        } = request.input;
        let mut file = File {
            modified_unix_ms: self.handle.now().unix_ms,
            checksum: checksums::of_upload(&request.headers)?,
            ..attributes(&request.headers, metadata)?
        };
        let id = format!("{:012x}{:016x}", file.modified_unix_ms, rand::random::<u64>());
        file.headers.insert(UPLOAD_ID.to_owned(), id.clone());
        self.prepare(&self.locate(&key).0).await?;
        self.write(vec![
            Write::new(&self.special(UPLOADS), upload_key(&key, &id), file.put()).expires(LIFE),
        ])
        .await?;
        Ok(CreateMultipartUploadOutput {
            bucket: Some(bucket),
            key: Some(key),
            upload_id: Some(id),
            checksum_algorithm,
            checksum_type,
            ..Default::default()
        })
    }

    async fn put_part(&self, key: &str, id: &str, number: i32, file: &File) -> Outcome<()> {
        if !(1..=PARTS_MAX).contains(&number) {
            return Err(refusal(
                S3ErrorCode::InvalidArgument,
                "parts have the numbers 1 to 10,000",
            ));
        }
        let put =
            Write::new(&self.special(UPLOADS), part_key(id, number), file.put()).expires(LIFE);
        self.write(vec![self.upload(key, id)?.1, put]).await
    }

    pub async fn upload_part(
        self,
        request: S3Request<UploadPartInput>,
    ) -> Outcome<UploadPartOutput> {
        let (key, id, number) =
            (request.input.key.clone(), request.input.upload_id.clone(), request.input.part_number);
        let attributes = File { checksum: self.upload(&key, &id)?.0.checksum, ..File::default() };
        let file =
            self.receive(request.map_input(|it| (it.body, it.content_length)), attributes).await?;
        self.put_part(&key, &id, number, &file).await?;
        Ok(UploadPartOutput {
            e_tag: etag(&file),
            ..with_checksum!(UploadPartOutput, checksums::shown(&file, None))
        })
    }

    pub async fn upload_part_copy(
        self,
        request: S3Request<UploadPartCopyInput>,
    ) -> Outcome<UploadPartCopyOutput> {
        let S3Request { input, headers, .. } = request;
        let range = match input.copy_source_range.as_deref().map(Range::parse) {
            None => 0..u64::MAX,
            Some(Ok(Range::Int { first, last: Some(last) })) => first..last.saturating_add(1),
            Some(_) => {
                return Err(refusal(
                    S3ErrorCode::InvalidArgument,
                    "the range must be bytes=FIRST-LAST",
                ));
            }
        };
        let file = self.copy_of(&input.copy_source, &headers, Some(range)).await?;
        self.put_part(&input.key, &input.upload_id, input.part_number, &file).await?;
        let result = CopyPartResult {
            e_tag: etag(&file),
            last_modified: Some(timestamp(file.modified_unix_ms)),
            ..Default::default()
        };
        Ok(UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
    }

    fn chosen_parts(&self, id: &str, chosen: &[CompletedPart]) -> Outcome<Vec<File>> {
        // Of a part that was sent twice, the client may list both.
        let same = chosen.chunk_by(|one, next| one.part_number == next.part_number);
        let chosen: Vec<_> = same.filter_map(<[_]>::last).collect();
        if !chosen.is_sorted_by_key(|part| part.part_number) {
            return Err(refusal(
                S3ErrorCode::InvalidPartOrder,
                "the numbers of the parts must ascend",
            ));
        }
        let parts = chosen.iter().enumerate().map(|(position, part)| {
            let found = self.find(
                &(self.special(UPLOADS), part_key(id, part.part_number.unwrap_or(0))),
                &Moment::Now,
            )?;
            match found.filter(|it| {
                part.e_tag.as_ref().is_some_and(|tag| tag.value() == it.file.entity_tag())
            }) {
                None => {
                    Err(refusal(S3ErrorCode::InvalidPart, "a part is missing, or has another ETag"))
                }
                Some(it) if it.file.size < PART_BYTES_MIN && position + 1 < chosen.len() => {
                    Err(refusal(
                        S3ErrorCode::EntityTooSmall,
                        "only the last part may have less than 5 MiB",
                    ))
                }
                Some(it) => Ok(it.file),
            }
        });
        parts.collect()
    }

    async fn complete(&self, request: &S3Request<CompleteMultipartUploadInput>) -> Outcome<File> {
        let CompleteMultipartUploadInput {
            key, upload_id, multipart_upload, mpu_object_size, ..
        } = &request.input;
        let chosen = multipart_upload
            .as_ref()
            .and_then(|it| it.parts.as_deref())
            .filter(|it| !it.is_empty());
        let chosen = chosen
            .ok_or_else(|| refusal(S3ErrorCode::MalformedXML, "the request names no part"))?;
        let ((attributes, open), parts) =
            (self.upload(key, upload_id)?, self.chosen_parts(upload_id, chosen)?);
        let roots = parts.iter().flat_map(|part| part.chunks.clone()).collect();
        self.chunks().share(roots).await?;
        let kind = attributes.checksum.clone().or(checksums::of_body(&request.headers));
        let checksum = kind.and_then(|kind| checksums::combine(kind, &parts));
        let mut upload = self.chunks().upload();
        let file = concatenate(
            &mut upload,
            parts,
            File { modified_unix_ms: self.handle.now().unix_ms, checksum, ..attributes },
        )
        .await?;
        if mpu_object_size.is_some_and(|size| size != file.size.cast_signed()) {
            return Err(refusal(
                S3ErrorCode::InvalidRequest,
                "the parts do not have the announced size",
            ));
        }
        checksums::verify(&file, &request.headers)?;
        upload.flush().await?;
        self.write(vec![
            Write { action: Action::Delete, ..open },
            self.conditional(key, &request.headers, file.put())?,
        ])
        .await?;
        Ok(file)
    }

    pub async fn complete_multipart_upload(
        self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Outcome<CompleteMultipartUploadOutput> {
        let CompleteMultipartUploadInput { bucket, key, upload_id, .. } = request.input.clone();
        let file = match self.complete(&request).await {
            Ok(file) => file,
            // The client may repeat a request whose answer was lost.
            Err(refusal) => {
                self.handle.catch_up().await?;
                self.object(&key, None)
                    .ok()
                    .map(|it| it.file)
                    .filter(|it| it.headers.get(UPLOAD_ID) == Some(&upload_id))
                    .ok_or(refusal)?
            }
        };
        // Parts that remain expire.
        let _deleted = self.delete_parts(&upload_id).await;
        let location = Some(request.uri.path().to_owned());
        Ok(CompleteMultipartUploadOutput {
            bucket: Some(bucket),
            key: Some(key),
            e_tag: etag(&file),
            location,
            ..with_checksum!(
                CompleteMultipartUploadOutput,
                checksums::shown(&file, None),
                checksum_type
            )
        })
    }

    async fn delete_parts(&self, id: &str) -> Outcome<()> {
        loop {
            let (parts, has_more) = self.pending(&format!("parts/{id}/"), b"", 500)?;
            let writes = parts
                .into_iter()
                .map(|(key, _)| Write::delete(&self.special(UPLOADS), key))
                .collect();
            self.write(writes).await?;
            if !has_more {
                return Ok(());
            }
        }
    }

    pub async fn abort_multipart_upload(
        self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> Outcome<AbortMultipartUploadOutput> {
        let AbortMultipartUploadInput { key, upload_id, .. } = request.input;
        self.write(vec![Write { action: Action::Delete, ..self.upload(&key, &upload_id)?.1 }])
            .await?;
        self.delete_parts(&upload_id).await.map(|()| AbortMultipartUploadOutput::default())
    }

    pub async fn list_parts(self, request: S3Request<ListPartsInput>) -> Outcome<ListPartsOutput> {
        let ListPartsInput { bucket, key, upload_id, max_parts, part_number_marker, .. } =
            request.input;
        self.upload(&key, &upload_id)?;
        let (prefix, after) = (
            format!("parts/{upload_id}/"),
            part_key(&upload_id, part_number_marker.unwrap_or(0).min(PARTS_MAX)),
        );
        let (found, is_truncated) = self.pending(&prefix, &after, page_size(max_parts)?)?;
        let parts = found.iter().map(|(key, file)| Part {
            part_number: key[prefix.len()..].parse().ok(),
            e_tag: etag(file),
            size: Some(file.size.cast_signed()),
            last_modified: Some(timestamp(file.modified_unix_ms)),
            ..with_checksum!(Part, checksums::shown(file, None))
        });
        let parts: Vec<_> = parts.collect();
        Ok(ListPartsOutput {
            bucket: Some(bucket),
            key: Some(key),
            upload_id: Some(upload_id),
            is_truncated: Some(is_truncated),
            next_part_number_marker: parts.last().and_then(|part| part.part_number),
            parts: Some(parts),
            max_parts,
            part_number_marker,
            ..Default::default()
        })
    }

    pub async fn list_multipart_uploads(
        self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> Outcome<ListMultipartUploadsOutput> {
        let ListMultipartUploadsInput {
            bucket,
            prefix,
            delimiter,
            key_marker,
            upload_id_marker,
            max_uploads,
            encoding_type,
            ..
        } = request.input;
        if delimiter.is_some_and(|it| !it.is_empty()) {
            return Err(refusal(
                S3ErrorCode::NotImplemented,
                "uploads are listed without a delimiter",
            ));
        }
        let after =
            upload_key(&key_marker.unwrap_or_default(), upload_id_marker.as_deref().unwrap_or("~"));
        let (found, is_truncated) = self.pending(
            &format!("uploads/{}", prefix.unwrap_or_default()),
            &after,
            page_size(max_uploads)?,
        )?;
        let uploads = found.iter().filter_map(|(key, file)| {
            let (key, id) = key.strip_prefix("uploads/")?.rsplit_once('\0')?;
            let (key, initiated) =
                (Some(encoded(key, &encoding_type)), Some(timestamp(file.modified_unix_ms)));
            Some(MultipartUpload {
                key,
                upload_id: Some(id.to_owned()),
                initiated,
                ..Default::default()
            })
        });
        let uploads: Vec<_> = uploads.collect();
        Ok(ListMultipartUploadsOutput {
            bucket: Some(bucket),
            is_truncated: Some(is_truncated),
            next_key_marker: uploads.last().and_then(|it| it.key.clone()),
            next_upload_id_marker: uploads.last().and_then(|it| it.upload_id.clone()),
            uploads: Some(uploads),
            max_uploads,
            encoding_type,
            ..Default::default()
        })
    }
}
