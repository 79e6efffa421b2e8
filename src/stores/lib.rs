//! Clients for object stores: S3, Google Cloud Storage, Azure, or a directory. Endpoints and
//! credentials come from the environment.

mod upload;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ClientConfigKey, Error, GetOptions, ObjectStore, ObjectStoreExt, RetryConfig};
use ratoon_api::objects::{Listing, Objects, PutMode};
use ratoon_api::types::{Code, Failure, ShownDuration, causes, without_url_secrets};
use tokio::sync::Mutex;

pub use self::upload::Upload;

/// The timeout of one request. It is enough for three objects of 8 MiB at 2 Mbit/s.
const TIMEOUT: &str = "120s";
/// The number of retries of one request. The callers also retry whole steps.
const RETRIES: usize = 4;
const RETRIES_TIME_MAX: Duration = Duration::from_secs(20);

/// The timeout of a call to a directory. A directory has no timeouts of its own, and a network file
/// system may hang forever.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Store {
    url: String,
    store: Box<dyn ObjectStore>,
    prefix: Path,
    /// A directory that must exist. Calls take turns to look for it, so a hung mount blocks only one thread.
    mount: Option<Arc<Mutex<PathBuf>>>,
}

/// How a file system, MinIO and Ceph say that they have no space.
const FULL: [&str; 4] = ["No space left", "quota exceeded", "StorageFull", "QuotaExceeded"];

fn failed(url: &str, error: &Error) -> Failure {
    let code = match error {
        Error::AlreadyExists { .. } | Error::Precondition { .. } => Code::AlreadyExists,
        _ => Code::StoreFailed,
    };
    let text = causes(error);
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let failure = Failure::new(code, without_url_secrets(&format!("{url}: {line}")));
    if FULL.iter().any(|sign| text.contains(sign)) {
        return failure.hint(
            "the store is full: enlarge it, or run `ratoon backup prune` with a shorter --keep",
        );
    }
    failure
}

/// Gives a call to a directory its timeout. The HTTP client does that for the other stores.
async fn in_time<T>(
    url: &str,
    call: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    if !url.starts_with("file://") {
        return call.await;
    }
    tokio::time::timeout(DIRECTORY_TIMEOUT, call).await.map_err(|_| {
        let waited = ShownDuration(DIRECTORY_TIMEOUT);
        Failure::new(Code::StoreFailed, format!("{url} has not answered for {waited}"))
    })?
}

/// Gives each item of a stream its timeout.
fn each_in_time<T: Send + 'static>(
    url: &str,
    items: BoxStream<'static, Result<T, Error>>,
) -> BoxStream<'static, Result<T, Failure>> {
    let timed = stream::try_unfold((url.to_owned(), items), |(url, mut items)| async move {
        let next = items.try_next().map_err(|error| failed(&url, &error));
        let item = in_time(&url, next).await?;
        Ok(item.map(|item| (item, (url, items))))
    });
    timed.boxed()
}

fn connect(scheme: &str, bucket: &str) -> Result<Box<dyn ObjectStore>, Error> {
    let retry = RetryConfig {
        max_retries: RETRIES,
        retry_timeout: RETRIES_TIME_MAX,
        ..RetryConfig::default()
    };
    macro_rules! build {
        ($builder:expr, $key:ident, $variable:literal) => {{
            let builder = $builder.with_url(format!("{scheme}://{bucket}")).with_retry(retry);
            let timeout = std::env::var($variable).unwrap_or(TIMEOUT.to_owned());
            Box::new(builder.with_config($key::Client(ClientConfigKey::Timeout), timeout).build()?)
        }};
    }
    Ok(match scheme {
        "file" => Box::new(LocalFileSystem::new().with_fsync(true)),
        "gs" => build!(GoogleCloudStorageBuilder::from_env(), GoogleConfigKey, "GOOGLE_TIMEOUT"),
        "az" => build!(MicrosoftAzureBuilder::from_env(), AzureConfigKey, "AZURE_TIMEOUT"),
        _ => {
            // Objects are deleted one at a time, and some servers lack bulk deletion.
            let builder = AmazonS3Builder::from_env().with_disable_bulk_delete(true);
            build!(builder, AmazonS3ConfigKey, "AWS_TIMEOUT")
        }
    })
}

impl Store {
    pub fn open(url: &str) -> Result<Store, Failure> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let opened = || {
            Ok(Store {
                url: url.to_owned(),
                store: connect(scheme, bucket)?,
                prefix: Path::parse(prefix)?,
                mount: None,
            })
        };
        opened().map_err(|error: Error| failed(url, &error))
    }

    /// Makes the calls of a store that is a directory fail while that directory is missing.
    /// Otherwise an unmounted volume would seem to have lost all objects, and new objects would go
    /// to the local disk.
    pub fn only_while_mounted(self) -> Store {
        let directory = self.url.strip_prefix("file://").map(PathBuf::from);
        Store { mount: directory.map(|path| Arc::new(Mutex::new(path))), ..self }
    }

    async fn require_mounted(&self) -> Result<(), Failure> {
        let Some(mount) = self.mount.clone() else { return Ok(()) };
        let directory = mount.lock_owned().await;
        if let Ok(true) = tokio::task::spawn_blocking(move || directory.is_dir()).await {
            return Ok(());
        }
        let failure =
            Failure::new(Code::StoreFailed, format!("the node does not see {}", self.url));
        Err(failure.hint(
            "mount the directory on all nodes; `ratoon namespace set --file-store` creates it",
        ))
    }

    /// Runs a request with its timeout, after checking that the store is mounted. Every request
    /// goes through this.
    async fn call<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, Failure> {
        let calling = async {
            self.require_mounted().await?;
            request.await.map_err(|error| failed(&self.url, &error))
        };
        in_time(&self.url, calling).await
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    /// The object that the URL itself names, from an offset on, and its ETag.
    pub async fn download(
        &self,
        offset: u64,
    ) -> Result<(Option<String>, BoxStream<'static, Result<Bytes, Failure>>), Failure> {
        let options = GetOptions::new().with_range((offset > 0).then_some(offset..));
        let Some(object) = self.if_exists(self.store.get_opts(&self.prefix, options)).await? else {
            let message = format!("{}: there is no such object or bucket", self.url);
            return Err(Failure::new(Code::InvalidArgument, message).hint("check the URL"));
        };
        Ok((object.meta.e_tag.clone(), each_in_time(&self.url, object.into_stream())))
    }

    /// Runs a request, and returns `None` if there is no such object.
    async fn if_exists<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<Option<T>, Failure> {
        let requesting = async {
            match request.await {
                Err(Error::NotFound { .. }) => Ok(None),
                result => result.map(Some),
            }
        };
        self.call(requesting).await
    }
}

#[async_trait::async_trait]
impl Objects for Store {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, mode: PutMode) -> Result<(), Failure> {
        let mode = match mode {
            PutMode::Overwrite => object_store::PutMode::Overwrite,
            PutMode::Create => object_store::PutMode::Create,
        };
        let payload = pieces.into_iter().collect();
        self.call(self.store.put_opts(&self.path(name), payload, mode.into())).await.map(drop)
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        let path = self.path(name);
        let start = range.as_ref().map(|range| range.start);
        let reading = async {
            let error = match self.store.get_opts(&path, GetOptions::new().with_range(range)).await
            {
                Ok(object) => return object.bytes().await,
                Err(error) => error,
            };
            // A store refuses a range that begins after the end. The object is then truncated, and must
            // not look like an outage.
            if let (Some(start), Error::Generic { .. }) = (start, &error)
                && self.store.head(&path).await?.size <= start
            {
                return Ok(Bytes::new());
            }
            Err(error)
        };
        self.if_exists(reading).await
    }

    async fn contains(&self, name: &str) -> Result<bool, Failure> {
        Ok(self.if_exists(self.store.head(&self.path(name))).await?.is_some())
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        let listed = self.call(self.store.list_with_delimiter(Some(&self.path(directory)))).await?;
        Ok(listed
            .objects
            .iter()
            .filter_map(|object| object.location.filename().map(str::to_owned))
            .collect())
    }

    async fn scan(&self, directory: &str) -> Result<Listing, Failure> {
        let directory = self.path(directory);
        in_time(&self.url, self.require_mounted()).await?;
        let depth = directory.parts().count() + 1;
        // Unlike `list`, this request also finds the objects of subdirectories.
        let names = self.store.list(Some(&directory)).try_filter_map(move |object| {
            let is_in_directory = object.location.parts().count() == depth;
            let name = if is_in_directory { object.location.filename() } else { None };
            std::future::ready(Ok(name.map(str::to_owned)))
        });
        Ok(each_in_time(&self.url, names.boxed()))
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        // The HTTP client does not retry a deletion if the server has just closed an idle
        // connection. So it gets one more attempt.
        if !self.url.starts_with("file://") {
            let first = self.store.delete(&self.path(name)).await;
            if first.is_ok() {
                return Ok(());
            }
        }
        self.if_exists(self.store.delete(&self.path(name))).await.map(drop)
    }
}
