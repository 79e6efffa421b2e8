//! The S3 endpoint: a namespace is a bucket, and `COLLECTION/KEY` names an object.
//!
//! "The library" in this module is the crate `s3s`, which parses requests and verifies their
//! signatures. A request takes this path:
//!
//! 1. `server` gets it from the pipeline. `guard` reads its credential, and has the library verify it.
//! 2. The library finds its operation. `S3Access` admits it by that row of `operations!`, before its body is read.
//! 3. The library parses it, and calls the method of `Bucket`.
//!
//! The rules of the protocol in `checksums`, `conditions`, `features` and `keys` do no IO.

mod bucket;
mod checksums;
mod conditions;
mod content;
mod error;
mod features;
#[cfg(test)]
mod fuzz;
mod guard;
mod keys;
mod listing;
mod multipart;
mod range_meter;
mod reads;
mod revisions;
mod server;
#[cfg(test)]
mod testing;
mod versions;
mod writes;

use std::sync::Arc;

use hyper::HeaderMap;
use ratoon_core::features::files::File;
use ratoon_core::store::read;
use ratoon_model::limits::MIB;
use ratoon_model::types::{Name, Permission, RegisteredClient};
use ratoon_node::Handle;
use s3s::access::{S3Access, S3AccessContext};
use s3s::dto::*;
use s3s::{S3, S3Request, S3Response, S3Result};
use time::OffsetDateTime;

use self::bucket::Bucket;
use self::content::StoredHeaders;
use self::error::{Outcome, Refusal, refusal};
use crate::methods::{Effect, Method};
use crate::pipeline::{Admission, Caller};

pub(crate) use server::Server;

/// What the library calls to admit a request, and to execute it.
#[derive(Clone)]
struct Endpoint {
    handle: Handle,
}

/// The client whose signature a request has. It travels in the extensions of the request.
#[derive(Clone)]
struct Signer {
    client: Arc<RegisteredClient>,
    admission: Admission,
}

/// What an operation does, as far as the pipeline cares.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Lookup,
    /// A listing, which reads ahead in several collections.
    Listing,
    Change,
    /// A copy, which takes as long as its content needs.
    Copy,
    Upload,
    Administration,
}

impl Kind {
    fn method(self, name: &'static str) -> Method {
        let method = |effect| Method::of_clients("s3", name, effect);
        match self {
            Kind::Lookup => method(Effect::Read),
            Kind::Listing => Method { working_bytes: 12 * MIB, ..method(Effect::Read) },
            Kind::Change => method(Effect::Write),
            Kind::Copy => method(Effect::Write).without_deadline(),
            Kind::Upload => {
                Method { streams_requests: true, ..method(Effect::Write).without_deadline() }
            }
            Kind::Administration => {
                Method { working_bytes: 12 * MIB, ..method(Effect::Administration) }
            }
        }
    }
}

impl Endpoint {
    /// The namespaces that the client may read. The continuation token is the last name of a page.
    fn readable_buckets(
        &self,
        client: &RegisteredClient,
        input: ListBucketsInput,
    ) -> Outcome<ListBucketsOutput> {
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let is_listed = |name: &str| {
            Name::parse("bucket", name).is_ok_and(|name| client.has(&name, Permission::Read))
                && name.starts_with(prefix)
                && input.continuation_token.as_deref().is_none_or(|last| name > last)
        };
        let mut namespaces = read::list_namespaces(&*self.handle.state()?)?;
        namespaces.retain(|namespace| is_listed(&namespace.name));
        let count = input.max_buckets.map_or(usize::MAX, |count| count.max(1) as usize);
        let continuation_token =
            (namespaces.len() > count).then(|| namespaces[count - 1].name.clone());
        let buckets = namespaces.into_iter().take(count).map(|namespace| s3s::dto::Bucket {
            name: Some(namespace.name),
            creation_date: Some(timestamp(namespace.created_unix_ms)),
            ..Default::default()
        });
        Ok(ListBucketsOutput {
            buckets: Some(buckets.collect()),
            continuation_token,
            owner: Some(owner(client)),
            prefix: input.prefix,
        })
    }
}

#[tonic::async_trait]
impl S3Access for Endpoint {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        Ok(admit(context).await?)
    }
}

async fn admit(context: &mut S3AccessContext<'_>) -> Outcome<()> {
    let Signer { client, admission } =
        context.extensions_mut().remove().ok_or_else(not_admitted)?;
    let wanted = context.s3_op().name();
    let Some((name, permission, kind)) = operation(wanted) else {
        admission.admit(client).await?;
        return Err(refusal!(NotImplemented, "{wanted} is not supported"));
    };
    admission.set_method(kind.method(name));
    let caller = admission.admit(client).await?;
    features::require_plain(name, context.uri())?;
    if let Some(bucket) = context.s3_path().get_bucket_name() {
        caller.require(&Name::parse("bucket", bucket)?, permission)?;
    }
    if matches!(kind, Kind::Lookup | Kind::Listing) {
        caller.budget.reserve_read().await;
    }
    context.extensions_mut().insert(caller);
    Ok(())
}

/// The row of an operation, like `GetObject`.
fn operation(name: &str) -> Option<(&'static str, Permission, Kind)> {
    let rows = OPERATIONS
        .iter()
        .map(|(input, permission, kind)| (input.trim_end_matches("Input"), *permission, *kind));
    let without_bucket = [
        ("CreateBucket", Permission::Read, Kind::Administration),
        ("ListBuckets", Permission::Read, Kind::Listing),
    ];
    rows.chain(without_bucket).find(|(known, ..)| *known == name)
}

/// Implements the trait `S3` from a table. Each line names an operation, the permission that it
/// needs in the namespace, and its kind. The generated method calls the method of `Bucket` with the
/// same name.
macro_rules! operations {
    ($($method:ident($permission:ident, $kind:ident): $input:ident => $output:ident;)*) => {
        const OPERATIONS: &[(&str, Permission, Kind)] =
            &[$((stringify!($input), Permission::$permission, Kind::$kind)),*];

        #[tonic::async_trait]
        impl S3 for Endpoint {
            $(async fn $method(&self, mut request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                StoredHeaders::restore(&mut request.extensions, &mut request.headers);
                let client = caller(&request)?;
                let bucket = Bucket::new(&self.handle, client, &request.input.bucket, Permission::$permission)?;
                bucket.require_existing()?;
                Ok(S3Response::new(bucket.$method(request).await?))
            })*

            /// Creates a bucket. Any client with a grant may learn that the bucket exists. The
            /// command that creates one checks the permission to do so.
            async fn create_bucket(
                &self,
                request: S3Request<CreateBucketInput>,
            ) -> S3Result<S3Response<CreateBucketOutput>> {
                let client = caller(&request)?;
                let bucket = Bucket::new(&self.handle, client, &request.input.bucket, Permission::Read)?;
                Ok(S3Response::new(bucket.create().await?))
            }

            async fn list_buckets(
                &self,
                request: S3Request<ListBucketsInput>,
            ) -> S3Result<S3Response<ListBucketsOutput>> {
                let client = caller(&request)?;
                Ok(S3Response::new(self.readable_buckets(&client, request.input)?))
            }
        }
    };
}

operations! {
    head_bucket(Read, Lookup): HeadBucketInput => HeadBucketOutput;
    get_bucket_location(Read, Lookup): GetBucketLocationInput => GetBucketLocationOutput;
    get_bucket_versioning(Read, Lookup): GetBucketVersioningInput => GetBucketVersioningOutput;
    get_bucket_acl(Read, Lookup): GetBucketAclInput => GetBucketAclOutput;
    get_bucket_cors(Read, Lookup): GetBucketCorsInput => GetBucketCorsOutput;
    delete_bucket(Own, Administration): DeleteBucketInput => DeleteBucketOutput;
    list_objects(Read, Listing): ListObjectsInput => ListObjectsOutput;
    list_objects_v2(Read, Listing): ListObjectsV2Input => ListObjectsV2Output;
    list_object_versions(Read, Listing): ListObjectVersionsInput => ListObjectVersionsOutput;
    head_object(Read, Lookup): HeadObjectInput => HeadObjectOutput;
    get_object(Read, Lookup): GetObjectInput => GetObjectOutput;
    get_object_attributes(Read, Lookup): GetObjectAttributesInput => GetObjectAttributesOutput;
    get_object_acl(Read, Lookup): GetObjectAclInput => GetObjectAclOutput;
    get_object_tagging(Read, Lookup): GetObjectTaggingInput => GetObjectTaggingOutput;
    put_object(Write, Upload): PutObjectInput => PutObjectOutput;
    copy_object(Write, Copy): CopyObjectInput => CopyObjectOutput;
    delete_object(Write, Change): DeleteObjectInput => DeleteObjectOutput;
    delete_objects(Write, Change): DeleteObjectsInput => DeleteObjectsOutput;
    create_multipart_upload(Write, Change): CreateMultipartUploadInput => CreateMultipartUploadOutput;
    upload_part(Write, Upload): UploadPartInput => UploadPartOutput;
    upload_part_copy(Write, Copy): UploadPartCopyInput => UploadPartCopyOutput;
    complete_multipart_upload(Write, Copy): CompleteMultipartUploadInput => CompleteMultipartUploadOutput;
    abort_multipart_upload(Write, Change): AbortMultipartUploadInput => AbortMultipartUploadOutput;
    list_parts(Read, Listing): ListPartsInput => ListPartsOutput;
    list_multipart_uploads(Read, Listing): ListMultipartUploadsInput => ListMultipartUploadsOutput;
}

fn not_admitted() -> Refusal {
    refusal!(InternalError, "the sender of the request is unknown")
}

/// The client that `S3Access::check` has admitted.
fn caller<T>(request: &S3Request<T>) -> Outcome<Caller> {
    request.extensions.get().cloned().ok_or_else(not_admitted)
}

/// Returns the client as the owner. Objects have no owners, but some clients expect one.
fn owner(client: &RegisteredClient) -> Owner {
    Owner { id: Some(client.name.to_string()), display_name: Some(client.name.to_string()) }
}

/// The ACL `private`. Only the grants of ratoon give access.
fn private_acl(client: &RegisteredClient) -> Vec<Grant> {
    let Owner { id, display_name } = owner(client);
    let grantee = Grantee {
        id,
        display_name,
        type_: Type::from_static(Type::CANONICAL_USER),
        email_address: None,
        uri: None,
    };
    vec![Grant {
        grantee: Some(grantee),
        permission: Some(s3s::dto::Permission::from_static(s3s::dto::Permission::FULL_CONTROL)),
    }]
}

/// Reduces a file to what a listing shows. A page has a thousand files, so it keeps neither content
/// nor metadata.
fn summary(file: File) -> File {
    let etag = file.entity_tag();
    let File { size, modified_unix_ms, checksum, .. } = file.without_content();
    File { size, etag, modified_unix_ms, checksum, ..File::default() }
}

fn etag(file: &File) -> ETag {
    ETag::Strong(file.entity_tag())
}

/// Converts a time to an HTTP date, which has whole seconds and a year of four digits. A later time
/// becomes the epoch.
fn timestamp(unix_ms: u64) -> Timestamp {
    OffsetDateTime::from_unix_timestamp((unix_ms / 1000).cast_signed())
        .unwrap_or(OffsetDateTime::UNIX_EPOCH)
        .into()
}

/// Returns a header as text. Unlike `HeaderValue::to_str`, this accepts all of UTF-8.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    std::str::from_utf8(headers.get(name)?.as_bytes()).ok()
}
