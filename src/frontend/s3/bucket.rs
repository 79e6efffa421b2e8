//! `Bucket`, on which all S3 operations run, and the operations on a bucket as a whole.
//!
//! A bucket is a namespace, and an object is a record in one of its collections. The top-level
//! prefix of an object's key names the collection. Two *reserved* collections hold the objects
//! whose prefix has no collection, and the unfinished multipart uploads.
//!
//! "The library" is the crate `s3s`, which parses requests and writes responses.

use std::collections::BTreeSet;
use std::sync::Arc;

use hyper::HeaderMap;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use ratoon_core::features::files::prefixes::{self, Place};
use ratoon_core::features::files::{FILE_TYPE, File};
use ratoon_core::store::RequestError;
use ratoon_core::store::read::{self, describe};
use ratoon_model::kv::View;
use ratoon_model::limits::CLONES_PER_COMMAND_MAX;
use ratoon_model::proto::internal::v1::{DropBucket, PlacePrefix};
use ratoon_model::types::{
    Action, Code, CollectionName, Command, Failure, FileCommand, Index, Name, Permission, Record,
    Request, Revision, SettingsChange, UnixTime, Write,
};
use ratoon_node::{Chunks, Handle};
use s3s::S3Request;
use s3s::dto::*;
use s3s::header::X_AMZ_DELETE_MARKER;

use super::error::{Outcome, Refusal, refusal};
use super::keys::{Location, PastKey, Reserved, VersionId};
use super::revisions::Meaning;
use super::{listing, owner, private_acl, versions};
use crate::pipeline::Caller;

/// How many collections of a large bucket one Raft log entry drops.
const DROPPED_AT_ONCE: usize = CLONES_PER_COMMAND_MAX / 4;

/// A namespace, opened for one request. `new` has checked that the client has the permission for it.
pub(super) struct Bucket {
    pub handle: Handle,
    pub client: Caller,
    pub name: Name,
}

/// A version of a record, seen as an object.
pub(super) struct Stored {
    pub file: File,
    pub version: Index,
    /// The size of the record's value. A large file's value only lists its chunks, and is much
    /// smaller.
    pub record_bytes: usize,
    /// Whether this is an ordinary record, whose value is the content itself, instead of a file.
    pub is_plain: bool,
}

impl Stored {
    /// The record that a key has at a revision.
    pub fn new(
        view: &dyn View,
        collection: &CollectionName,
        revision: &Revision,
        record: &Record,
    ) -> Outcome<Stored> {
        Stored::with_time(record, read::modified_at(view, collection, revision, record)?)
    }

    /// A record from the history of a key.
    pub fn earlier(
        view: &dyn View,
        collection: &CollectionName,
        record: &Record,
    ) -> Outcome<Stored> {
        Stored::with_time(record, read::published_at(view, collection, &Revision::Now, record)?)
    }

    /// Converts a record, with the given modification time. The time stored in a file is not used:
    /// it is the time of the upload, and a merge or a restore can bring an old file back.
    fn with_time(record: &Record, modified_at: UnixTime) -> Outcome<Stored> {
        let file = File { modified_unix_ms: modified_at.as_millis(), ..File::of(record)? };
        Ok(Stored {
            file,
            version: record.version,
            record_bytes: record.value.len(),
            is_plain: record.content_type != FILE_TYPE,
        })
    }

    pub fn current(view: &dyn View, location: &Location) -> Outcome<Option<Stored>> {
        let Location { collection, key } = location;
        let record = or_empty(read::get(view, collection, key, &Revision::Now))?;
        record.map(|record| Stored::new(view, collection, &Revision::Now, &record)).transpose()
    }
}

impl Bucket {
    /// Opens a bucket. Checks the permission without reading the state, so that a refusal does not
    /// reveal which namespaces exist.
    pub fn new(
        handle: &Handle,
        client: Caller,
        name: &str,
        permission: Permission,
    ) -> Outcome<Bucket> {
        let name = Name::parse("bucket", name)?;
        client.require(&name, permission)?;
        Ok(Bucket { handle: handle.clone(), client, name })
    }

    /// Returns a view of the state, for reads that may select an earlier revision.
    pub fn view(&self) -> Result<Arc<dyn View>, Failure> {
        Ok(self.client.restrict(self.handle.state()?, &self.handle))
    }

    pub fn require_existing(&self) -> Outcome<()> {
        read::require_namespace(&*self.handle.state()?, &self.name)?;
        Ok(())
    }

    /// Access to the content of files, with the permissions of the client.
    pub fn chunks(&self) -> Chunks {
        self.handle.chunks(self.client.user(self.name.clone()))
    }

    /// Finds the record that a deletion of this key removes. Fails for a key that names an earlier
    /// revision.
    pub fn locate(&self, key: &str) -> Outcome<Location> {
        let view = &*self.view()?;
        self.require_changeable(view, key)?;
        Ok(Location::of_object(view, &self.name, key)?)
    }

    /// Finds the record that a put of this key writes. Its collection may not exist yet.
    pub async fn place(&self, key: &str) -> Outcome<Location> {
        self.require_changeable(&*self.view()?, key)?;
        let Some(own) = Location::in_own_collection(&self.name, key) else {
            return Ok(Location::in_root(&self.name, key));
        };
        loop {
            let place = prefixes::place_of(&*self.handle.state()?, &own.collection)?;
            match place {
                Place::Collection => return Ok(own),
                Place::Root => return Ok(Location::in_root(&self.name, key)),
                Place::Undecided => {
                    let namespace = self.name.to_string();
                    let prefix = own.collection.name.to_string();
                    let command = FileCommand::PlacePrefix(PlacePrefix { namespace, prefix });
                    self.execute(command).await.map_err(while_creating(&own.collection))?;
                }
            }
        }
    }

    fn require_changeable(&self, view: &dyn View, key: &str) -> Outcome<()> {
        let Some(PastKey { directory, collection, .. }) = PastKey::parse(&self.name, key) else {
            return Ok(());
        };
        if let Meaning::Past(_) = Meaning::of(view, &self.name, key)? {
            return Err(refusal!(
                AccessDenied,
                "{directory} is an earlier revision of {collection}, and cannot be changed; write to \
                 a clone of it"
            ));
        }
        Ok(())
    }

    pub fn find(&self, location: &Location) -> Outcome<Option<Stored>> {
        Stored::current(&*self.handle.state()?, location)
    }

    /// The current or an earlier version of an object. Fails if there is none.
    pub fn object(&self, key: &str, version_id: Option<&str>) -> Outcome<Stored> {
        let view = &*self.view()?;
        if let Some(past) = Meaning::of(view, &self.name, key)?.for_read()? {
            return match VersionId::parse(version_id) {
                Some(VersionId::Current) => past.object(view, key)?.ok_or_else(no_such_key),
                _ => Err(refusal!(InvalidArgument, "name either a revision or a version")),
            };
        }
        let location = Location::of_object(view, &self.name, key)?;
        let stored = match VersionId::parse(version_id) {
            Some(VersionId::Current) => {
                return Stored::current(view, &location)?.ok_or_else(no_such_key);
            }
            Some(VersionId::At(index)) => versions::at(view, &location, index)?,
            None => None,
        };
        stored.ok_or_else(|| refusal!(NoSuchVersion, "the history does not have this version"))
    }

    /// Applies all writes or none. S3 has no command for directories, so a put first creates its
    /// collection.
    pub async fn write(&self, writes: Vec<Write>) -> Outcome<()> {
        let puts = writes.iter().filter(|write| matches!(write.action, Action::Put { .. }));
        let collections: BTreeSet<_> = puts.map(|put| put.collection.clone()).collect();
        for collection in &collections {
            self.ensure_collection(collection).await?;
        }
        Ok(self.execute(Command::write(writes.into())).await?)
    }

    pub async fn ensure_collection(&self, name: &CollectionName) -> Outcome<()> {
        let exists = or_empty(describe::describe(&*self.handle.state()?, name).map(|_| true))?;
        if exists {
            return Ok(());
        }
        let reserved = Reserved::of(name);
        // With a retention period, the history would keep the content of aborted uploads.
        let history_ms = (reserved == Some(Reserved::Uploads)).then_some(0);
        let settings = SettingsChange { history_ms, ..Default::default() };
        let create = Command::create_collection_with(name.clone(), settings);
        let created = match reserved {
            // The node creates the reserved collections in its own name, so that the write
            // permission is enough.
            Some(_) => self.handle.host().commit(create).await.map(drop),
            None => self.execute(create).await.map_err(while_creating(name)),
        };
        accept_existing(created)
    }

    /// Creates the bucket. Like the region us-east-1, it also succeeds if the bucket exists,
    /// because tools call it before every upload.
    pub async fn create(self) -> Outcome<CreateBucketOutput> {
        if self.require_existing().is_err() {
            if !is_s3_bucket_name(self.name.as_str()) {
                return Err(refusal!(InvalidBucketName, "the name breaks the rules of S3"));
            }
            accept_existing(self.execute(Command::create_namespace(self.name.clone())).await)?;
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

    pub async fn get_bucket_acl(
        self,
        _: S3Request<GetBucketAclInput>,
    ) -> Outcome<GetBucketAclOutput> {
        Ok(GetBucketAclOutput {
            owner: Some(owner(&self.client)),
            grants: Some(private_acl(&self.client)),
        })
    }

    pub async fn get_bucket_cors(
        self,
        _: S3Request<GetBucketCorsInput>,
    ) -> Outcome<GetBucketCorsOutput> {
        Err(refusal!(
            NoSuchCORSConfiguration,
            "the setting http.cors_origins holds for all buckets"
        ))
    }

    /// Deletes an empty bucket. One Raft log entry checks that nothing was written since the bucket
    /// was found empty, and drops it. If the bucket has too many collections for one entry, earlier
    /// entries drop some of them with the same check.
    pub async fn delete_bucket(
        self,
        _: S3Request<DeleteBucketInput>,
    ) -> Outcome<DeleteBucketOutput> {
        let mut all = self.require_empty_bucket()?;
        if all.names.len() > DROPPED_AT_ONCE {
            for some in all.names.chunks(DROPPED_AT_ONCE) {
                let empty = require_empty(&*self.handle.state()?, some.to_vec())?;
                let collections = some.iter().map(|name| name.name.to_string()).collect();
                self.execute(FileCommand::DropBucket(DropBucket {
                    collections,
                    ..self.drop_at(&empty)
                }))
                .await?;
            }
            all = self.require_empty_bucket()?;
        }
        self.execute(FileCommand::DropBucket(self.drop_at(&all))).await?;
        Ok(DeleteBucketOutput {})
    }

    fn require_empty_bucket(&self) -> Outcome<EmptyCollections> {
        let view = &*self.handle.state()?;
        let names = tokio::task::block_in_place(|| read::collection_names(view, &self.name))?;
        require_empty(view, names)
    }

    /// The command that drops the whole bucket, unless something was written since it was found empty.
    fn drop_at(&self, empty: &EmptyCollections) -> DropBucket {
        DropBucket {
            namespace: self.name.to_string(),
            empty_at: empty.index,
            collections: Vec::new(),
        }
    }

    /// Executes a command with the permissions of the client.
    async fn execute(&self, command: impl Into<Command>) -> Result<(), Failure> {
        let client = Some(self.client.principal());
        let request = Request { session: None, client, command: command.into() };
        match self.handle.host().commit(request).await {
            // All names were validated, so a concurrent request has just changed which collection
            // holds a prefix.
            Err(failure) if failure.code == Code::InvalidName => {
                Err(Failure::new(Code::Unavailable, failure.message).hint("try again"))
            }
            executed => executed.map(drop),
        }
    }
}

/// Collections that were empty at a log index.
struct EmptyCollections {
    index: Index,
    names: Vec<CollectionName>,
}

/// Fails unless the collections are empty. Unfinished uploads do not count, but tags do: they keep
/// records that a listing does not show.
fn require_empty(view: &dyn View, mut names: Vec<CollectionName>) -> Outcome<EmptyCollections> {
    names.retain(|name| Reserved::of(name) != Some(Reserved::Uploads));
    tokio::task::block_in_place(|| {
        for name in &names {
            if listing::first_record(view, name, &Revision::Now, b"", b"")?.is_some()
                || read::has_tags(view, name)?
            {
                return Err(refusal!(BucketNotEmpty, "{name} has records or tags"));
            }
        }
        Ok(EmptyCollections { index: read::applied(view)?, names })
    })
}

/// Converts the error for a missing collection into an empty result. To an S3 client, a collection
/// that does not exist is an empty directory.
pub(super) fn or_empty<T: Default>(result: Result<T, RequestError>) -> Outcome<T> {
    match result {
        Err(RequestError::Refused(Failure { code: Code::CollectionNotFound, .. })) => {
            Ok(T::default())
        }
        // The request has waited for all committed entries, so a retry would not help.
        Err(RequestError::NotReached { .. }) => {
            Err(refusal!(NoSuchVersion, "this revision is in the future"))
        }
        result => Ok(result?),
    }
}

pub(super) fn no_such_key() -> Refusal {
    let mut response = refusal!(NoSuchKey, "there is no such object");
    // These replace the headers that the library would write, so they include the content type.
    response.0.set_headers(HeaderMap::from_iter([
        (X_AMZ_DELETE_MARKER, HeaderValue::from_static("false")),
        (CONTENT_TYPE, HeaderValue::from_static("application/xml")),
    ]));
    response
}

fn while_creating(name: &CollectionName) -> impl FnOnce(Failure) -> Failure {
    move |failure| Failure {
        message: format!("creating the collection {name}: {}", failure.message),
        ..failure
    }
}

/// Treats "already exists" as success, because two requests may create the same thing concurrently.
fn accept_existing(created: Result<(), Failure>) -> Outcome<()> {
    match created {
        Err(failure) if failure.code != Code::AlreadyExists => Err(failure.into()),
        _ => Ok(()),
    }
}

/// Whether S3 permits this bucket name. The library lacks the rule that no label of the name begins
/// or ends with a hyphen.
fn is_s3_bucket_name(name: &str) -> bool {
    s3s::path::check_bucket_name(name) && !name.contains("-.") && !name.contains(".-")
}
