//! Multipart uploads of S3: a client creates an upload, sends numbered parts, and then completes
//! it.
//!
//! Until then, the upload and its parts are *pending*: they are files that expire after a week, in
//! a collection that listings do not show. So any node can continue an upload.
//!
//! | record | key | has |
//! |---|---|---|
//! | upload | `uploads/KEY\0ID` | the attributes of the future object |
//! | part | `parts/ID/NUMBER` | the content of the part |
//!
//! Both keys sort in the order in which S3 lists them. A file only refers to its *chunks* of
//! content, so completing an upload joins these references, and moves no content.

use std::ops::Range as Span;

use hyper::HeaderMap;
use ratoon_core::features::files::{File, UPLOAD_ID_HEADER, concatenate};
use ratoon_model::limits::MIB;
use ratoon_model::types::{Action, Consistency, Expiry, Index, Revision, Write};
use s3s::S3Request;
use s3s::dto::*;

use super::bucket::Bucket;
use super::checksums::{self, Algorithm, with_checksum};
use super::content::{Payload, attributes};
use super::error::{Outcome, refusal};
use super::keys::{Location, Reserved};
use super::listing::{
    KeyEncoding, PAGE_BYTES_MAX, Query, cost, first_record, page_size, successor,
};
use super::range_meter::RangeMeter;
use super::{etag, summary, timestamp};

const PARTS_MAX: i32 = 10_000;
/// The smallest size of every part except the last.
const PART_BYTES_MIN: u64 = 5 * MIB as u64;
const PART_DELETIONS_PER_ENTRY: usize = 500;
const LIFETIME: Expiry = Expiry::AfterMs(7 * 24 * 3_600_000);
const UPLOADS_PREFIX: &str = "uploads/";
/// Sorts after every id, which has only hexadecimal digits.
const AFTER_ALL_IDS: &str = "~";

/// An upload that was neither completed nor aborted when it was read.
struct OpenUpload {
    location: Location,
    version: Index,
    /// The content type, metadata and kind of checksum of the future object.
    attributes: File,
}

impl OpenUpload {
    /// A write that fails its batch if the upload was completed or aborted in the meantime.
    fn write_if_open(&self, action: Action) -> Write {
        self.location.clone().write(action).if_version(self.version)
    }
}

/// One page of the parts of an upload.
#[derive(Default)]
struct PendingPage {
    /// The keys of their records, and their files without content.
    files: Vec<(String, File)>,
    is_truncated: bool,
}

impl Bucket {
    pub async fn create_multipart_upload(
        self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> Outcome<CreateMultipartUploadOutput> {
        let S3Request { input, headers, .. } = request;
        let mut file = File {
            modified_unix_ms: self.handle.now().unix.as_millis(),
            checksum: checksums::of_upload(&headers)?,
            ..attributes(&headers, input.metadata)?
        };
        // The time comes first, because the uploads of a key are listed by age.
        let id = format!("{:012x}{:016x}", file.modified_unix_ms, rand::random::<u64>());
        file.headers.insert(UPLOAD_ID_HEADER.to_owned(), id.clone());
        // A client that may not create the collection learns this before it sends any part.
        self.ensure_collection(&self.place(&input.key).await?.collection).await?;
        let location = self.pending(upload_key(&input.key, &id));
        self.write(vec![location.write(file.put()).expires(LIFETIME)]).await?;
        Ok(CreateMultipartUploadOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(id),
            checksum_algorithm: input.checksum_algorithm,
            checksum_type: input.checksum_type,
            ..Default::default()
        })
    }

    pub async fn upload_part(
        self,
        request: S3Request<UploadPartInput>,
    ) -> Outcome<UploadPartOutput> {
        let key = request.input.key.clone();
        let id = request.input.upload_id.clone();
        let number = request.input.part_number;
        let checksum = self.open_upload(&key, &id)?.attributes.checksum;
        let request =
            request.map_input(|input| Payload { body: input.body, length: input.content_length });
        let file = self.receive(request, File { checksum, ..File::default() }).await?;
        self.put_part(&key, &id, number, &file).await?;
        Ok(UploadPartOutput {
            e_tag: Some(etag(&file)),
            ..with_checksum!(UploadPartOutput, checksums::of_file(&file))
        })
    }

    /// Copies a part from another object. Reads the content even if the part is a whole file,
    /// because the ETag of a part is its MD5.
    pub async fn upload_part_copy(
        self,
        request: S3Request<UploadPartCopyInput>,
    ) -> Outcome<UploadPartCopyOutput> {
        let S3Request { input, headers, .. } = request;
        let span = input.copy_source_range.as_deref().map(parse_copy_range).transpose()?;
        let source = self.source(&input.copy_source, &headers)?;
        let blank = self.open_upload(&input.key, &input.upload_id)?.attributes.checksum;
        let algorithm = blank.as_ref().and_then(Algorithm::of).or(Algorithm::requested(&headers)?);
        let file = self.copy_content(source, span, algorithm).await?;
        checksums::verify(&file, &headers)?;
        self.put_part(&input.key, &input.upload_id, input.part_number, &file).await?;
        let result = CopyPartResult {
            e_tag: Some(etag(&file)),
            last_modified: Some(timestamp(file.modified_unix_ms)),
            ..with_checksum!(CopyPartResult, checksums::of_file(&file))
        };
        Ok(UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
    }

    pub async fn complete_multipart_upload(
        self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Outcome<CompleteMultipartUploadOutput> {
        let S3Request { input, headers, uri, .. } = request;
        let file = match self.complete(&input, &headers).await {
            Ok(file) => file,
            // The client may retry a request whose response was lost.
            Err(refusal) => {
                let file = self.completed_by(&input.key, &input.upload_id).await?.ok_or(refusal)?;
                checksums::verify(&file, &headers)?;
                file
            }
        };
        // The object exists, so the request has succeeded. Parts that remain will expire.
        let _deleted = self.delete_parts(&input.upload_id).await;
        let checksum = checksums::of_file(&file);
        Ok(CompleteMultipartUploadOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            e_tag: Some(etag(&file)),
            location: Some(uri.path().to_owned()),
            ..with_checksum!(CompleteMultipartUploadOutput, checksum, checksum_type)
        })
    }

    pub async fn abort_multipart_upload(
        self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> Outcome<AbortMultipartUploadOutput> {
        let AbortMultipartUploadInput { key, upload_id, .. } = request.input;
        let upload = self.open_upload(&key, &upload_id)?;
        self.write(vec![upload.write_if_open(Action::Delete)]).await?;
        self.delete_parts(&upload_id).await?;
        Ok(AbortMultipartUploadOutput::default())
    }

    pub async fn list_parts(self, request: S3Request<ListPartsInput>) -> Outcome<ListPartsOutput> {
        let ListPartsInput { bucket, key, upload_id, max_parts, part_number_marker, .. } =
            request.input;
        self.open_upload(&key, &upload_id)?;
        let prefix = parts_prefix(&upload_id);
        // A number with more digits would not sort after all parts.
        let after = part_number_marker.map(|number| part_key(&upload_id, number.min(PARTS_MAX)));
        let page = self.pending_page(&prefix, after.as_deref(), page_size(max_parts)?)?;
        let parts = page.files.iter().map(|(record_key, file)| Part {
            part_number: record_key[prefix.len()..].parse().ok(),
            e_tag: Some(etag(file)),
            size: Some(file.size.cast_signed()),
            last_modified: Some(timestamp(file.modified_unix_ms)),
            ..with_checksum!(Part, checksums::of_file(file))
        });
        let parts: Vec<_> = parts.collect();
        Ok(ListPartsOutput {
            bucket: Some(bucket),
            key: Some(key),
            upload_id: Some(upload_id),
            is_truncated: Some(page.is_truncated),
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
        let input = request.input;
        let encoding = KeyEncoding::of(input.encoding_type.as_ref());
        let query = Query::new(
            input.prefix.as_deref(),
            input.delimiter.as_deref(),
            input.key_marker.as_deref(),
            input.max_uploads,
        )?;
        let mut output =
            self.page_of_uploads(&query, input.upload_id_marker.as_deref(), encoding)?;
        output.bucket = Some(input.bucket);
        output.prefix = Some(encoding.encode(query.prefix));
        output.delimiter = query.delimiter.map(|delimiter| encoding.encode(delimiter));
        output.max_uploads = input.max_uploads;
        output.encoding_type = input.encoding_type;
        Ok(output)
    }

    /// The uploads, the common prefixes, and the markers for the next page.
    fn page_of_uploads(
        &self,
        query: &Query<'_>,
        after_id: Option<&str>,
        encoding: KeyEncoding,
    ) -> Outcome<ListMultipartUploadsOutput> {
        let view = self.handle.state()?;
        let view = RangeMeter::new(&*view);
        let collection = Reserved::Uploads.collection(&self.name);
        let prefix = format!("{UPLOADS_PREFIX}{}", query.prefix);
        let after_id = after_id.filter(|id| !id.is_empty()).unwrap_or(AFTER_ALL_IDS);
        let mut start = query
            .after
            .map_or_else(Vec::new, |key| successor(upload_key(key, after_id).as_bytes()));

        let mut page =
            ListMultipartUploadsOutput { is_truncated: Some(false), ..Default::default() };
        if query.count == 0 {
            return Ok(page);
        }
        let mut count = 0;
        let mut bytes = 0;
        while let Some(record) =
            first_record(&view, &collection, &Revision::Now, prefix.as_bytes(), &start)?
        {
            start = successor(&record.key);

            // Other interfaces can write any key to the collection.
            let text = std::str::from_utf8(&record.key[UPLOADS_PREFIX.len()..]).unwrap_or_default();
            let Some((key, id)) = text.rsplit_once('\0') else {
                return Err(refusal!(
                    InvalidRequest,
                    "{collection} has a record that is no upload"
                ));
            };

            let common_prefix = query.common_prefix(key);
            if let Some(common_prefix) = common_prefix {
                // This skips all keys with the prefix, because UTF-8 has no byte FF.
                start = [UPLOADS_PREFIX.as_bytes(), common_prefix.as_bytes(), &[0xff]].concat();
                if query.after.is_some_and(|after| common_prefix <= after) {
                    continue;
                }
            }

            if count == query.count || bytes >= PAGE_BYTES_MAX || (view.is_spent() && count > 0) {
                page.is_truncated = Some(true);
                break;
            }

            count += 1;
            bytes += cost(text, record.value.len());
            let listed = Some(encoding.encode(common_prefix.unwrap_or(key)));
            page.next_key_marker.clone_from(&listed);
            page.next_upload_id_marker = Some(id.to_owned());
            match common_prefix {
                Some(_) => page
                    .common_prefixes
                    .get_or_insert_default()
                    .push(CommonPrefix { prefix: listed }),
                None => page.uploads.get_or_insert_default().push(MultipartUpload {
                    key: listed,
                    upload_id: Some(id.to_owned()),
                    initiated: Some(timestamp(File::of(&record)?.modified_unix_ms)),
                    ..Default::default()
                }),
            }
        }

        Ok(page)
    }

    async fn put_part(&self, key: &str, id: &str, number: i32, file: &File) -> Outcome<()> {
        if !(1..=PARTS_MAX).contains(&number) {
            return Err(refusal!(InvalidArgument, "parts have the numbers 1 to 10,000"));
        }
        let check = self.open_upload(key, id)?.write_if_open(Action::Check);
        let put = self.pending(part_key(id, number)).write(file.put()).expires(LIFETIME);
        self.write(vec![check, put]).await
    }

    /// Closes the upload and writes the object, in one batch.
    async fn complete(
        &self,
        input: &CompleteMultipartUploadInput,
        headers: &HeaderMap,
    ) -> Outcome<File> {
        let listed = input.multipart_upload.as_ref().and_then(|upload| upload.parts.as_deref());
        let Some(listed @ [_, ..]) = listed else {
            return Err(refusal!(MalformedXML, "the request names no part"));
        };
        let upload = self.open_upload(&input.key, &input.upload_id)?;
        let end_upload = upload.write_if_open(Action::Delete);
        let parts = choose_parts(listed, |number| {
            let stored = self.find(&self.pending(part_key(&input.upload_id, number)))?;
            let Some(stored) = stored else { return Ok(None) };
            self.client.budget.keep(size_of::<File>() + stored.record_bytes)?;
            Ok(Some(File {
                metadata: Default::default(),
                headers: Default::default(),
                part_sizes: Vec::new(),
                ..stored.file
            }))
        })?;
        let chunks = parts.iter().flat_map(|part| part.chunks.clone()).collect();
        // The parts may have been uploaded by another client, so this client must be allowed to use
        // their chunks.
        self.chunks().local().reuse(chunks).await?;

        // A blank checksum names the algorithm, and gets its value from the checksums of the parts.
        let announced = Algorithm::of_body(headers).next().map(Algorithm::blank);
        let blank = upload.attributes.checksum.clone().or(announced);
        let attributes = File {
            modified_unix_ms: self.handle.now().unix.as_millis(),
            checksum: blank.and_then(|blank| checksums::combine(blank, &parts)),
            ..upload.attributes
        };
        let mut new_chunks = self.chunks().upload();
        let file = concatenate(&mut new_chunks, parts, attributes).await?;
        if input.mpu_object_size.is_some_and(|size| size != file.size.cast_signed()) {
            return Err(refusal!(InvalidRequest, "the parts do not have the announced size"));
        }
        checksums::verify(&file, headers)?;
        new_chunks.flush().await?;
        self.write(vec![end_upload, self.conditional_put(&input.key, headers, &file).await?])
            .await?;
        Ok(file)
    }

    /// The current object, if it is the result of this upload.
    async fn completed_by(&self, key: &str, id: &str) -> Outcome<Option<File>> {
        // Another node may have completed the upload since this request began.
        self.handle.wait_for(Consistency::Linearizable).await?;
        // If this read fails, the caller reports why the completion has failed.
        let file = self.object(key, None).ok().map(|stored| stored.file);
        Ok(file.filter(|file| file.headers.get(UPLOAD_ID_HEADER).is_some_and(|own| own == id)))
    }

    async fn delete_parts(&self, id: &str) -> Outcome<()> {
        loop {
            let page = self.pending_page(&parts_prefix(id), None, PART_DELETIONS_PER_ENTRY)?;
            let parts = page.files.into_iter().map(|(record_key, _)| self.pending(record_key));
            let deletions = parts.map(|part| part.write(Action::Delete)).collect();
            self.write(deletions).await?;
            if !page.is_truncated {
                return Ok(());
            }
        }
    }

    fn open_upload(&self, key: &str, id: &str) -> Outcome<OpenUpload> {
        let location = self.pending(upload_key(key, id));
        let stored = self.find(&location)?.ok_or_else(|| {
            refusal!(NoSuchUpload, "the upload was completed or aborted, or has expired")
        })?;
        Ok(OpenUpload { location, version: stored.version, attributes: stored.file })
    }

    /// The location of a pending upload or part.
    fn pending(&self, record_key: String) -> Location {
        Location { collection: Reserved::Uploads.collection(&self.name), key: record_key.into() }
    }

    /// Up to `count` pending records whose keys have the prefix, and sort after `after`.
    fn pending_page(
        &self,
        prefix: &str,
        after: Option<&str>,
        count: usize,
    ) -> Outcome<PendingPage> {
        let view = self.handle.state()?;
        let view = RangeMeter::new(&*view);
        let collection = Reserved::Uploads.collection(&self.name);
        let mut page = PendingPage::default();
        let mut start = after.map_or_else(Vec::new, |after| successor(after.as_bytes()));
        while let Some(record) =
            first_record(&view, &collection, &Revision::Now, prefix.as_bytes(), &start)?
        {
            if page.files.len() == count || (view.is_spent() && !page.files.is_empty()) {
                page.is_truncated = true;
                break;
            }
            let record_key = String::from_utf8_lossy(&record.key).into_owned();
            page.files.push((record_key, summary(File::of(&record)?)));
            start = successor(&record.key);
        }
        Ok(page)
    }
}

/// Parses the source range of a copy. Unlike the range of a download, it must name both ends.
pub(super) fn parse_copy_range(text: &str) -> Outcome<Span<u64>> {
    match Range::parse(text) {
        Ok(Range::Int { first, last: Some(last) }) => Ok(first..last.saturating_add(1)),
        _ => Err(refusal!(InvalidArgument, "the range must be bytes=FIRST-LAST")),
    }
}

/// The parts that a request for completion lists, if they obey the rules of S3. `find` returns the
/// stored part with a number.
fn choose_parts(
    listed: &[CompletedPart],
    find: impl Fn(i32) -> Outcome<Option<File>>,
) -> Outcome<Vec<File>> {
    // A client that has sent a part twice may list it twice. The later upload has replaced the
    // earlier upload.
    let repetitions = listed.chunk_by(|part, next| part.part_number == next.part_number);
    let listed: Vec<_> = repetitions.filter_map(<[_]>::last).collect();
    if !listed.is_sorted_by_key(|part| part.part_number) {
        return Err(refusal!(InvalidPartOrder, "the numbers of the parts must ascend"));
    }
    let mut files: Vec<File> = Vec::new();
    for part in listed {
        if files.last().is_some_and(|previous| previous.size < PART_BYTES_MIN) {
            return Err(refusal!(EntityTooSmall, "only the last part may have less than 5 MiB"));
        }
        let stored = part.part_number.map(&find).transpose()?.flatten();
        match (stored, &part.e_tag) {
            (Some(file), Some(etag))
                if etag.value() == file.entity_tag() && checksums::fit_part(part, &file) =>
            {
                files.push(file);
            }
            _ => {
                return Err(refusal!(
                    InvalidPart,
                    "a part is missing, or has another ETag or checksum"
                ));
            }
        }
    }
    Ok(files)
}

fn upload_key(key: &str, id: &str) -> String {
    format!("{UPLOADS_PREFIX}{key}\0{id}")
}

fn parts_prefix(id: &str) -> String {
    format!("parts/{id}/")
}

fn part_key(id: &str, number: i32) -> String {
    format!("{}{number:05}", parts_prefix(id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::testing::code;

    /// The stored parts 1 to 3 have the ETags a to c. Only part 2 is too small to have a successor.
    fn chosen(listed: &[(i32, &str)]) -> Outcome<Vec<String>> {
        let listed = listed.iter().map(|&(number, etag)| CompletedPart {
            part_number: Some(number),
            e_tag: Some(ETag::Strong(etag.to_owned())),
            ..Default::default()
        });
        let stored = |etag: &str, size| Some(File { etag: etag.into(), size, ..File::default() });
        let files = choose_parts(&listed.collect::<Vec<_>>(), |number| {
            Ok(match number {
                1 => stored("a", PART_BYTES_MIN),
                2 => stored("b", PART_BYTES_MIN - 1),
                3 => stored("c", PART_BYTES_MIN),
                _ => None,
            })
        })?;
        Ok(files.into_iter().map(|file| file.etag).collect())
    }

    #[test]
    fn the_numbers_of_parts_may_have_gaps_but_must_ascend() {
        assert_eq!(chosen(&[(1, "a"), (3, "c")]).unwrap(), ["a", "c"]);
        assert_eq!(code(chosen(&[(3, "c"), (1, "a")])), "InvalidPartOrder");
    }

    #[test]
    fn of_a_part_that_is_listed_twice_the_later_counts() {
        assert_eq!(chosen(&[(1, "replaced"), (1, "a")]).unwrap(), ["a"]);
        assert_eq!(code(chosen(&[(1, "a"), (1, "replaced")])), "InvalidPart");
    }

    #[test]
    fn a_listed_part_must_be_stored_with_its_etag() {
        assert_eq!(code(chosen(&[(1, "b")])), "InvalidPart");
        assert_eq!(code(chosen(&[(4, "d")])), "InvalidPart");
    }

    #[test]
    fn only_the_last_part_may_be_small() {
        assert_eq!(chosen(&[(1, "a"), (2, "b")]).unwrap(), ["a", "b"]);
        assert_eq!(code(chosen(&[(2, "b"), (3, "c")])), "EntityTooSmall");
    }

    #[test]
    fn the_range_of_a_copy_names_both_ends() {
        assert_eq!(parse_copy_range("bytes=2-4").unwrap(), 2..5);
        for text in ["bytes=2-", "bytes=-2", "bytes=4-2", "2-4"] {
            assert_eq!(code(parse_copy_range(text)), "InvalidArgument", "{text}");
        }
    }

    #[test]
    fn records_sort_in_the_order_of_their_listings() {
        assert!([2, 10, PARTS_MAX].map(|number| part_key("id", number)).is_sorted());
        let uploads = [("a", "0f"), ("a", "f0"), ("a", AFTER_ALL_IDS), ("a b", "00")];
        assert!(uploads.map(|(key, id)| upload_key(key, id)).is_sorted());
    }
}
