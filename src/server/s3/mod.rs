//! The S3 endpoint: a namespace is a bucket, and `COLLECTION/KEY` names an object. The crate `s3s` parses
//! requests and verifies their signatures; only this module uses it.

mod bucket;
mod checksums;
mod content;
mod listener;
mod listing;
mod multipart;
mod objects;

use std::sync::Arc;

use hyper::StatusCode;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::dto::*;
use s3s::{S3, S3Error, S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

use self::bucket::Bucket;
use crate::node::Handle;
use ratoon_core::files::Host;
use ratoon_core::state::{RequestError, StateError, files, read};
use ratoon_core::types::{Code, Failure, Name, RegisteredClient, Retry, Right};

pub use listener::serve;

/// Beginnings of the headers whose promise this endpoint cannot keep.
const UNSUPPORTED_HEADERS: [&str; 12] = [
    "x-amz-acl",
    "x-amz-bucket-object-lock",
    "x-amz-copy-source-server-side",
    "x-amz-expected-bucket-owner",
    "x-amz-grant-",
    "x-amz-if-match-",
    "x-amz-object-lock",
    "x-amz-object-ownership",
    "x-amz-server-side-encryption",
    "x-amz-tagging",
    "x-amz-website-",
    "x-amz-write-offset",
];
/// With these values, such headers ask for nothing.
const NEUTRAL_VALUES: [&str; 7] =
    ["", "COPY", "REPLACE", "false", "private", "bucket-owner-full-control", "BucketOwnerEnforced"];

#[derive(Clone)]
struct Endpoint(Handle);

/// An S3 error, to which the errors of the core convert.
struct Refusal(S3Error);

type Outcome<T> = Result<T, Refusal>;

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Refusal {
        let code = match failure.code {
            Code::NamespaceNotFound => S3ErrorCode::NoSuchBucket,
            Code::NamespaceNotEmpty | Code::HasDependants => S3ErrorCode::BucketNotEmpty,
            Code::ConditionFailed => S3ErrorCode::PreconditionFailed,
            Code::PermissionDenied
            | Code::Unauthenticated
            | Code::ClientNotFound
            | Code::ReadOnly => S3ErrorCode::AccessDenied,
            Code::BelowGcHorizon => S3ErrorCode::NoSuchVersion,
            Code::Overloaded => S3ErrorCode::SlowDown,
            Code::Corrupt | Code::Internal | Code::LocalFault | Code::ChunkMissing => {
                S3ErrorCode::InternalError
            }
            _ if failure.retry == Retry::Never => S3ErrorCode::InvalidArgument,
            _ => S3ErrorCode::ServiceUnavailable,
        };
        let mut error = S3Error::with_message(code, failure.to_string());
        if failure.code == Code::DiskFull {
            error.set_status_code(StatusCode::INSUFFICIENT_STORAGE);
        }
        Refusal(error)
    }
}

impl From<RequestError> for Refusal {
    fn from(error: RequestError) -> Refusal {
        Failure::from(error).into()
    }
}

impl From<StateError> for Refusal {
    fn from(error: StateError) -> Refusal {
        Failure::from(error).into()
    }
}

impl From<Refusal> for S3Error {
    fn from(refusal: Refusal) -> S3Error {
        refusal.0
    }
}

fn refusal(code: S3ErrorCode, message: &str) -> Refusal {
    Refusal(S3Error::with_message(code, message.to_owned()))
}

fn timestamp(unix_ms: u64) -> Timestamp {
    // HTTP dates have whole seconds, and years of four digits.
    time::OffsetDateTime::from_unix_timestamp((unix_ms / 1000).cast_signed())
        .unwrap_or(time::OffsetDateTime::UNIX_EPOCH)
        .into()
}

fn caller<T>(request: &S3Request<T>) -> Outcome<Arc<RegisteredClient>> {
    request
        .extensions
        .get()
        .cloned()
        .ok_or_else(|| refusal(S3ErrorCode::AccessDenied, "the request is not signed"))
}

impl Endpoint {
    fn client(&self, access_key: &str) -> Outcome<(RegisteredClient, String)> {
        let unknown = || {
            refusal(
                S3ErrorCode::InvalidAccessKeyId,
                "`ratoon client s3-key NAME` creates credentials",
            )
        };
        files::s3_client(
            &*self.0.state()?,
            &Name::parse("client", access_key).map_err(|_| unknown())?,
        )?
        .ok_or_else(unknown)
    }

    fn buckets(&self, request: S3Request<ListBucketsInput>) -> Outcome<ListBucketsOutput> {
        let (client, input) = (caller(&request)?, request.input);
        let mut all = read::list_namespaces(&*self.0.state()?)?;
        all.retain(|it| {
            Name::parse("bucket", &it.name).is_ok_and(|name| client.has(&name, Right::Read))
                && it.name.starts_with(input.prefix.as_deref().unwrap_or_default())
                && Some(&it.name) > input.continuation_token.as_ref()
        });
        let count = input.max_buckets.map_or(usize::MAX, |count| count.max(1) as usize);
        let continuation_token = (all.len() > count).then(|| all[count - 1].name.clone());
        let buckets = all.into_iter().take(count).map(|it| s3s::dto::Bucket {
            name: Some(it.name),
            creation_date: Some(timestamp(it.created_unix_ms)),
            ..Default::default()
        });
        Ok(ListBucketsOutput {
            buckets: Some(buckets.collect()),
            continuation_token,
            owner: Some(owner(&client)),
            prefix: input.prefix,
        })
    }
}

/// Objects have no owners, but some clients expect one.
fn owner(client: &RegisteredClient) -> Owner {
    Owner { id: Some(client.name.to_string()), display_name: Some(client.name.to_string()) }
}

#[tonic::async_trait]
impl S3Auth for Endpoint {
    /// Also makes the reads of the request linearizable.
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        self.0.catch_up().await.map_err(Refusal::from)?;
        Ok(self.client(access_key)?.1.into())
    }
}

#[tonic::async_trait]
impl S3Access for Endpoint {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let credentials = context
            .credentials()
            .ok_or_else(|| s3_error!(AccessDenied, "the request is not signed"))?;
        let (client, _) = self.client(&credentials.access_key)?;
        let signed = listener::signed_headers(context.uri(), context.headers());
        for (name, value) in context.headers() {
            let name = name.as_str();
            // Otherwise a URL for an upload could copy any object that its signer may read.
            if name.starts_with("x-amz-")
                && name != content::CONTENT_SHA256
                && signed.as_ref().is_some_and(|it| !it.split(';').any(|it| it == name))
            {
                return Err(s3_error!(AccessDenied, "the header {name} is not signed"));
            }
            if name == "x-amz-copy-source"
                && matches!(
                    value.to_str().map(CopySource::parse),
                    Ok(Err(ParseCopySourceError::InvalidBucketName))
                )
            {
                return Err(s3_error!(
                    InvalidBucketName,
                    "copies need a namespace whose name has 3 to 63 lower-case letters, digits and hyphens"
                ));
            }
            if UNSUPPORTED_HEADERS.iter().any(|it| name.starts_with(it))
                && !NEUTRAL_VALUES.iter().any(|it| value == it)
            {
                return Err(s3_error!(NotImplemented, "the header {name} is not supported"));
            }
        }
        context
            .extensions_mut()
            .get::<listener::Authenticated>()
            .iter()
            .for_each(|connection| connection.0.cancel());
        context.extensions_mut().insert(Arc::new(client));
        Ok(())
    }
}

/// Each operation is a method of `Bucket`, and needs a right in its namespace.
macro_rules! operations {
    ($($method:ident($right:ident): $input:ident => $output:ident;)*) => {
        #[tonic::async_trait]
        impl S3 for Endpoint {
            $(async fn $method(&self, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                let bucket = Bucket::new(&self.0, caller(&request)?, &request.input.bucket, Right::$right)?;
                Ok(S3Response::new(bucket.existing()?.$method(request).await?))
            })*

            async fn create_bucket(&self, request: S3Request<CreateBucketInput>) -> S3Result<S3Response<CreateBucketOutput>> {
                let bucket = Bucket::new(&self.0, caller(&request)?, &request.input.bucket, Right::Read)?;
                Ok(S3Response::new(bucket.create().await?))
            }

            async fn list_buckets(&self, request: S3Request<ListBucketsInput>) -> S3Result<S3Response<ListBucketsOutput>> {
                Ok(S3Response::new(self.buckets(request)?))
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
