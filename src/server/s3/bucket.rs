//! A namespace as one client sees it through S3: where an object is, and how it is read and written.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use s3s::dto::*;
use s3s::header::X_AMZ_DELETE_MARKER;
use s3s::{S3ErrorCode, S3Request};

use super::{Outcome, Refusal, refusal};
use crate::node::{Handle, LocalChunks};
use ratoon_core::files::{File, Host, User};
use ratoon_core::kv::View;
use ratoon_core::state::{RequestError, read};
use ratoon_core::types::{
    Action, Code, CollectionCommand, CollectionName, Command, Failure, Moment, Name,
    NamespaceCommand, Record, RegisteredClient, Request, Right, SettingsChange, Write,
};

/// Has the objects whose keys do not begin with the name of a collection, under their whole keys.
pub(super) const ROOT: &str = "s3.root";
/// Has the unfinished multipart uploads.
pub(super) const UPLOADS: &str = "s3.uploads";

#[derive(Clone)]
pub(super) struct Bucket {
    pub handle: Handle,
    pub client: Arc<RegisteredClient>,
    pub name: Name,
}

/// A version of an object.
pub(super) struct Stored {
    pub record: Record,
    pub file: File,
}

impl Stored {
    /// A record without a time gets that of its commit while this is known, and then that of its collection.
    pub fn new(view: &dyn View, collection: &CollectionName, record: Record) -> Outcome<Stored> {
        let mut file = File::of(&record)?;
        if file.modified_unix_ms == 0 {
            file.modified_unix_ms = match read::known_time_of(view, record.version)? {
                Some(time) => time.unix_ms,
                None => read::describe(view, collection)?.created_unix_ms,
            };
        }
        Ok(Stored { record, file })
    }
}

/// The default instead of the failure that there is no such collection.
pub(super) fn or_absent<T: Default>(result: Result<T, RequestError>) -> Outcome<T> {
    match result {
        Err(RequestError::Refused(Failure { code: Code::CollectionNotFound, .. })) => {
            Ok(T::default())
        }
        result => Ok(result?),
    }
}

pub(super) fn no_such_key() -> Refusal {
    let mut absent = refusal(S3ErrorCode::NoSuchKey, "there is no such object");
    let headers = [(X_AMZ_DELETE_MARKER, "false"), (CONTENT_TYPE, "application/xml")];
    absent.0.set_headers(
        headers.map(|it| (it.0, HeaderValue::from_static(it.1))).into_iter().collect(),
    );
    absent
}

fn or_exists(result: Result<(), Failure>) -> Result<(), Failure> {
    result
        .or_else(|failure| if failure.code == Code::AlreadyExists { Ok(()) } else { Err(failure) })
}

impl Bucket {
    pub fn new(
        handle: &Handle,
        client: Arc<RegisteredClient>,
        name: &str,
        right: Right,
    ) -> Outcome<Bucket> {
        let name = Name::parse("bucket", name)?;
        client.require(&name, right)?;
        Ok(Bucket { handle: handle.clone(), client, name })
    }

    pub fn existing(self) -> Outcome<Bucket> {
        read::require_namespace(&*self.handle.state()?, &self.name)?;
        Ok(self)
    }

    pub fn chunks(&self) -> LocalChunks {
        self.handle.chunks(User { namespace: self.name.clone(), client: Some(self.client.clone()) })
    }

    pub fn special(&self, name: &'static str) -> CollectionName {
        CollectionName::parse(self.name.as_str(), name).expect("the constants are names")
    }

    /// The collection and the key of an object's record.
    pub fn locate(&self, key: &str) -> (CollectionName, Bytes) {
        let split = key
            .split_once('/')
            .filter(|(name, rest)| !rest.is_empty() && ![ROOT, UPLOADS].contains(name));
        let found = split.and_then(|(name, rest)| {
            Some((CollectionName::parse(self.name.as_str(), name).ok()?, rest))
        });
        let (collection, key) = found.unwrap_or_else(|| (self.special(ROOT), key));
        (collection, key.to_owned().into())
    }

    pub fn find(
        &self,
        (collection, key): &(CollectionName, Bytes),
        moment: &Moment,
    ) -> Outcome<Option<Stored>> {
        let view = self.handle.state()?;
        or_absent(read::get(&*view, collection, key, moment))?
            .map(|record| Stored::new(&*view, collection, record))
            .transpose()
    }

    /// The present version has the id `null`, and earlier ones have their log index.
    pub fn object(&self, key: &str, version: Option<&str>) -> Outcome<Stored> {
        let Some(version) = version.filter(|it| *it != "null") else {
            return self.find(&self.locate(key), &Moment::Now)?.ok_or_else(no_such_key);
        };
        let found = version
            .parse::<u64>()
            .ok()
            .map(|it| self.versions(&*self.handle.state()?, key, it.saturating_add(1), 1))
            .transpose()?;
        let found = found.into_iter().flatten().find(|it| it.record.version.to_string() == version);
        found.ok_or_else(|| {
            refusal(S3ErrorCode::NoSuchVersion, "the history does not have this version")
        })
    }

    async fn execute(&self, command: impl Into<Command>) -> Result<(), Failure> {
        let request = Request {
            session: None,
            client: Some(self.client.principal()),
            command: command.into(),
        };
        self.handle.execute_here(request).await.map(drop)
    }

    /// Creates a collection unless it exists. The two special ones need only the right to write.
    pub async fn prepare(&self, name: &CollectionName) -> Outcome<()> {
        if or_absent(read::describe(&*self.handle.state()?, name).map(|_| true))? {
            return Ok(());
        }
        let history_ms = (name.name.as_str() == UPLOADS).then_some(0);
        let create = CollectionCommand::Create {
            name: name.clone(),
            settings: SettingsChange { history_ms, ..Default::default() },
        };
        Ok(or_exists(match name.name.as_str() {
            ROOT | UPLOADS => {
                self.handle.execute_here(Command::from(create).into()).await.map(drop)
            }
            _ => self.execute(create).await.map_err(|it| Failure {
                message: format!("creating the collection {name}: {}", it.message),
                ..it
            }),
        })?)
    }

    pub async fn write(&self, writes: Vec<Write>) -> Outcome<()> {
        let puts = writes.iter().filter(|write| matches!(write.action, Action::Put { .. }));
        for collection in puts.map(|write| write.collection.clone()).collect::<BTreeSet<_>>() {
            self.prepare(&collection).await?;
        }
        Ok(self.execute(Command::Write(writes.into())).await?)
    }

    /// Succeeds if the bucket exists, like the region us-east-1. Tools call it before every upload.
    pub async fn create(self) -> Outcome<CreateBucketOutput> {
        if self.clone().existing().is_err() {
            if !s3s::path::check_bucket_name(self.name.as_str())
                || ["-.", ".-"].iter().any(|it| self.name.as_str().contains(it))
            {
                return Err(refusal(
                    S3ErrorCode::InvalidBucketName,
                    "the name breaks the rules of S3",
                ));
            }
            or_exists(self.execute(NamespaceCommand::Create(self.name.clone())).await)?;
        }
        Ok(CreateBucketOutput { location: Some(format!("/{}", self.name)) })
    }

    pub async fn head_bucket(self, _: S3Request<HeadBucketInput>) -> Outcome<HeadBucketOutput> {
        Ok(HeadBucketOutput::default())
    }

    pub async fn get_bucket_location(
        self,
        _: S3Request<GetBucketLocationInput>,
    ) -> Outcome<GetBucketLocationOutput> {
        Ok(GetBucketLocationOutput::default())
    }

    pub async fn get_bucket_versioning(
        self,
        _: S3Request<GetBucketVersioningInput>,
    ) -> Outcome<GetBucketVersioningOutput> {
        Ok(GetBucketVersioningOutput::default())
    }

    /// One entry checks that nothing was written since the bucket was found empty, and drops it.
    pub async fn delete_bucket(
        self,
        _: S3Request<DeleteBucketInput>,
    ) -> Outcome<DeleteBucketOutput> {
        let view = self.handle.state()?;
        for name in read::collection_names(&*view, &self.name)?
            .iter()
            .filter(|it| it.name.as_str() != UPLOADS)
        {
            if super::listing::first(&*view, name, b"", b"")?.is_some()
                || !read::list_tags(&*view, name)?.is_empty()
            {
                return Err(refusal(
                    S3ErrorCode::BucketNotEmpty,
                    &format!("{name} has records or tags"),
                ));
            }
        }
        let command = ratoon_core::proto::internal::v1::DropBucket {
            namespace: self.name.to_string(),
            empty_at: read::applied(&*view)?,
        };
        self.execute(Command::File(ratoon_core::types::FileCommand::DropBucket(command).into()))
            .await?;
        Ok(DeleteBucketOutput {})
    }
}
