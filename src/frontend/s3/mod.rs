//! The S3 endpoint: a namespace is a bucket, and `COLLECTION/KEY` names an object.
//!
//! "The library" in this module is the crate `s3s`, which parses requests and verifies their
//! signatures. A request takes this path:
//!
//! 1. `listener` receives it, and `admission` refuses it if it is unsafe.
//! 2. The library gets the client's secret from `S3Auth`, and verifies the signature.
//! 3. `S3Access` attaches the client to the request.
//! 4. The table `operations!` checks the client's right, and calls the method of `Bucket`.
//!
//! The rules of the protocol in `admission`, `checksums`, `conditions` and `keys` do no IO.

mod admission;
mod bucket;
mod checksums;
mod conditions;
mod content;
mod error;
#[cfg(test)]
mod fuzz;
mod keys;
mod listener;
mod listing;
mod multipart;
mod reads;
#[cfg(test)]
mod testing;
mod versions;
mod writes;

use std::sync::Arc;

use hyper::HeaderMap;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::dto::*;
use s3s::{S3, S3Request, S3Response, S3Result};
use time::OffsetDateTime;

use self::bucket::Bucket;
use self::error::{Outcome, Refusal, refusal};
use self::listener::Authenticated;
use ratoon_core::files::File;
use ratoon_core::state::{files, read};
use ratoon_core::types::{Consistency, Name, RegisteredClient, Right};
use ratoon_node::Handle;
use ratoon_node::meters::trace::{self, Pace};

pub use listener::{S3Options, serve};

/// What the library calls to look up a secret, to admit a request, and to execute it.
#[derive(Clone)]
struct Endpoint {
    handle: Handle,
}

/// The owner of an access key.
struct Account {
    client: RegisteredClient,
    secret: String,
}

impl Endpoint {
    /// An access key is the name of a client.
    fn account(&self, access_key: &str) -> Outcome<Account> {
        let unknown =
            || refusal!(InvalidAccessKeyId, "`ratoon client s3-key NAME` creates credentials");
        let name = Name::parse("client", access_key).map_err(|_| unknown())?;
        let view = self.handle.state()?;
        let (client, secret) = files::s3_client(&*view, &name)?.ok_or_else(unknown)?;
        Ok(Account { client, secret })
    }

    /// The namespaces that the client may read. The continuation token is the last name of a page.
    fn readable_buckets(
        &self,
        client: &RegisteredClient,
        input: ListBucketsInput,
    ) -> Outcome<ListBucketsOutput> {
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let is_listed = |name: &str| {
            Name::parse("bucket", name).is_ok_and(|name| client.has(&name, Right::Read))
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
impl S3Auth for Endpoint {
    /// Every signed request comes here first, so this one wait makes all its reads linearizable.
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        self.handle.wait_for(Consistency::Linearizable).await.map_err(Refusal::from)?;
        Ok(self.account(access_key)?.secret.into())
    }
}

#[tonic::async_trait]
impl S3Access for Endpoint {
    /// The library has verified the signature, if the request has one.
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let has_body = matches!(*context.method(), hyper::Method::PUT | hyper::Method::POST);
        trace::note_method(
            context.s3_op().name().to_owned(),
            if has_body { Pace::Open } else { Pace::Prompt },
        );
        let credentials = context.credentials().ok_or_else(not_signed)?;
        let client = self.account(&credentials.access_key)?.client;
        trace::note_client(&client.name);
        admission::check_signed(context.uri(), context.headers())?;
        let extensions = context.extensions_mut();
        if let Some(connection) = extensions.get::<Authenticated>() {
            connection.set();
        }
        extensions.insert(Arc::new(client));
        Ok(())
    }
}

/// Implements the trait `S3` from a table. Each line names an operation, and the right that it
/// needs in the namespace. The generated method calls the method of `Bucket` with the same name.
macro_rules! operations {
    ($($method:ident($right:ident): $input:ident => $output:ident;)*) => {
        #[tonic::async_trait]
        impl S3 for Endpoint {
            $(async fn $method(&self, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                let client = caller(&request)?;
                let bucket = Bucket::new(&self.handle, client, &request.input.bucket, Right::$right)?;
                bucket.require_existing()?;
                Ok(S3Response::new(bucket.$method(request).await?))
            })*

            /// Any client with a grant may learn that the bucket exists. The command that creates
            /// one checks the right to do so.
            async fn create_bucket(
                &self,
                request: S3Request<CreateBucketInput>,
            ) -> S3Result<S3Response<CreateBucketOutput>> {
                let client = caller(&request)?;
                let bucket = Bucket::new(&self.handle, client, &request.input.bucket, Right::Read)?;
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
    head_bucket(Read): HeadBucketInput => HeadBucketOutput;
    get_bucket_location(Read): GetBucketLocationInput => GetBucketLocationOutput;
    get_bucket_versioning(Read): GetBucketVersioningInput => GetBucketVersioningOutput;
    delete_bucket(Own): DeleteBucketInput => DeleteBucketOutput;
    list_objects(Read): ListObjectsInput => ListObjectsOutput;
    list_objects_v2(Read): ListObjectsV2Input => ListObjectsV2Output;
    list_object_versions(Read): ListObjectVersionsInput => ListObjectVersionsOutput;
    head_object(Read): HeadObjectInput => HeadObjectOutput;
    get_object(Read): GetObjectInput => GetObjectOutput;
    get_object_attributes(Read): GetObjectAttributesInput => GetObjectAttributesOutput;
    get_object_tagging(Read): GetObjectTaggingInput => GetObjectTaggingOutput;
    put_object(Write): PutObjectInput => PutObjectOutput;
    copy_object(Write): CopyObjectInput => CopyObjectOutput;
    delete_object(Write): DeleteObjectInput => DeleteObjectOutput;
    delete_objects(Write): DeleteObjectsInput => DeleteObjectsOutput;
    create_multipart_upload(Write): CreateMultipartUploadInput => CreateMultipartUploadOutput;
    upload_part(Write): UploadPartInput => UploadPartOutput;
    upload_part_copy(Write): UploadPartCopyInput => UploadPartCopyOutput;
    complete_multipart_upload(Write): CompleteMultipartUploadInput => CompleteMultipartUploadOutput;
    abort_multipart_upload(Write): AbortMultipartUploadInput => AbortMultipartUploadOutput;
    list_parts(Read): ListPartsInput => ListPartsOutput;
    list_multipart_uploads(Read): ListMultipartUploadsInput => ListMultipartUploadsOutput;
}

fn not_signed() -> Refusal {
    refusal!(AccessDenied, "the request is not signed")
}

/// The client that `S3Access::check` has admitted.
fn caller<T>(request: &S3Request<T>) -> Outcome<Arc<RegisteredClient>> {
    request.extensions.get().cloned().ok_or_else(not_signed)
}

/// Objects have no owners, but some clients expect one.
fn owner(client: &RegisteredClient) -> Owner {
    Owner { id: Some(client.name.to_string()), display_name: Some(client.name.to_string()) }
}

fn etag(file: &File) -> ETag {
    ETag::Strong(file.entity_tag())
}

/// HTTP dates have whole seconds, and years of four digits. A later time becomes the epoch.
fn timestamp(unix_ms: u64) -> Timestamp {
    OffsetDateTime::from_unix_timestamp((unix_ms / 1000).cast_signed())
        .unwrap_or(OffsetDateTime::UNIX_EPOCH)
        .into()
}

/// Unlike `HeaderValue::to_str`, this accepts all of UTF-8.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    std::str::from_utf8(headers.get(name)?.as_bytes()).ok()
}
