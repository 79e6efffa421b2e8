//! Namespaces and collections: settings, clones, drops, tags, disk space.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use ratoon_api::proto::scope_fields;
use ratoon_api::types::{
    CloneCollection, CollectionName, CreateTag, Dependants, Failure, Index, Name, Note, Revision,
    Scope, SettingsChange,
};
use ratoon_api::v1;

use super::Client;
use super::call::{Kind, missing};
use super::rpc;

impl Client {
    /// Creates an empty namespace. Returns the log index.
    pub async fn create_namespace(&self, name: &Name) -> Result<Index, Failure> {
        let request = v1::CreateNamespaceRequest { name: name.to_string(), session: None };
        Ok(self.write_in_session(request, rpc::collections::create_namespace).await?.index)
    }

    /// Drops an empty namespace. Returns the log index.
    ///
    /// # Errors
    ///
    /// [`Code::NamespaceNotEmpty`](crate::Code::NamespaceNotEmpty) while it contains collections.
    pub async fn drop_namespace(&self, name: &Name) -> Result<Index, Failure> {
        let request = v1::DropNamespaceRequest { name: name.to_string(), ..Default::default() };
        Ok(self.write_in_session(request, rpc::collections::drop_namespace).await?.index)
    }

    /// Drops a namespace with its collections, atomically. Their clones in other namespaces keep their
    /// records. With `purge`, the collections cannot be restored. Returns the log index.
    pub async fn drop_namespace_recursively(
        &self,
        name: &Name,
        purge: bool,
    ) -> Result<Index, Failure> {
        let name = name.to_string();
        let request = v1::DropNamespaceRequest { name, recursive: true, purge, session: None };
        Ok(self.write_in_session(request, rpc::collections::drop_namespace).await?.index)
    }

    /// All namespaces, sorted by name.
    pub async fn list_namespaces(&self) -> Result<Vec<v1::Namespace>, Failure> {
        let request = v1::ListNamespacesRequest { consistency: Some(self.consistency.into()) };
        Ok(self.call(Kind::Read, request, rpc::collections::list_namespaces).await?.namespaces)
    }

    /// All quotas, by their namespace or pattern. Only an administrator sees any.
    pub async fn list_quotas(&self) -> Result<BTreeMap<String, v1::Quota>, Failure> {
        let request = v1::ListNamespacesRequest { consistency: Some(self.consistency.into()) };
        Ok(self.call(Kind::Read, request, rpc::collections::list_namespaces).await?.quotas)
    }

    /// Changes the quota, protection, file store or TTL of a namespace, atomically. Returns the log
    /// index.
    pub async fn configure_namespace(
        &self,
        request: v1::ConfigureNamespaceRequest,
    ) -> Result<Index, Failure> {
        // The node first tries a new file store, which may take long.
        let has_store = request.file_store.is_some();
        let limit = if has_store { self.options.timeout } else { self.attempt_max(Kind::Session) };
        let method = rpc::collections::configure_namespace;
        Ok(self.write_in_session_within(limit, request, method).await?.index)
    }

    /// The disk usage of the called node, in one namespace or in all that the client may see. Sizes
    /// are bytes after compression and deduplication.
    pub async fn usage(&self, namespace: Option<&Name>) -> Result<v1::Usage, Failure> {
        let namespace = namespace.map(Name::to_string).unwrap_or_default();
        let request =
            v1::MeasureUsageRequest { namespace, consistency: Some(self.consistency.into()) };
        self.call(Kind::Read, request, rpc::collections::measure_usage).await
    }

    /// Clones all collections of a namespace, as they were at one index, into a new namespace.
    pub async fn clone_namespace(
        &self,
        source: &Name,
        target: &Name,
        revision: &Revision,
    ) -> Result<v1::CreateCloneResponse, Failure> {
        let request = v1::CreateCloneRequest {
            source: source.to_string(),
            target: target.to_string(),
            revision: revision.into(),
            ..Default::default()
        };
        self.create_clone(request).await
    }

    /// Creates an empty collection with default settings in an existing namespace.
    ///
    /// # Errors
    ///
    /// [`Code::AlreadyExists`](crate::Code::AlreadyExists) if the name is taken.
    pub async fn create_collection(
        &self,
        collection: &CollectionName,
    ) -> Result<v1::Collection, Failure> {
        self.create_collection_with(collection, &SettingsChange::default()).await
    }

    /// Like [`create_collection`](Client::create_collection), with explicit settings.
    pub async fn create_collection_with(
        &self,
        collection: &CollectionName,
        settings: &SettingsChange,
    ) -> Result<v1::Collection, Failure> {
        let request = v1::CreateCollectionRequest {
            collection: Some(collection.into()),
            session: None,
            settings: Some(settings.clone()),
        };
        let answer = self.write_in_session(request, rpc::collections::create_collection).await?;
        answer.collection.ok_or_else(|| missing("collection"))
    }

    /// Changes settings of a collection; settings that are `None` remain unchanged. Returns the log
    /// index.
    pub async fn configure_collection(
        &self,
        collection: &CollectionName,
        settings: &SettingsChange,
    ) -> Result<Index, Failure> {
        let request = v1::ConfigureCollectionRequest {
            collection: Some(collection.into()),
            settings: Some(settings.clone()),
            ..Default::default()
        };
        self.configure_collection_with(request).await
    }

    /// Like [`configure_collection`](Client::configure_collection), and can also set the TTL of a
    /// clone.
    pub async fn configure_collection_with(
        &self,
        request: v1::ConfigureCollectionRequest,
    ) -> Result<Index, Failure> {
        Ok(self.write_in_session(request, rpc::collections::configure_collection).await?.index)
    }

    /// Renames a collection, in the same namespace or into another. Returns the log index.
    pub async fn rename_collection(
        &self,
        from: &CollectionName,
        to: &CollectionName,
    ) -> Result<Index, Failure> {
        let request = v1::RenameCollectionRequest {
            from: Some(from.into()),
            to: Some(to.into()),
            session: None,
        };
        Ok(self.write_in_session(request, rpc::collections::rename_collection).await?.index)
    }

    /// Drops a collection that has no clones. As long as the cluster keeps its history,
    /// [`restore`](Client::restore) can bring it back.
    ///
    /// # Errors
    ///
    /// [`Code::HasDependants`](crate::Code::HasDependants) if clones still read its records.
    pub async fn drop_collection(&self, collection: &CollectionName) -> Result<(), Failure> {
        self.drop_collection_with(collection, Dependants::Refuse).await.map(|_dropped| ())
    }

    /// Drops a collection that may have clones; `dependants` decides what happens to them. Returns
    /// the log index, and the number of dropped collections.
    pub async fn drop_collection_with(
        &self,
        collection: &CollectionName,
        dependants: Dependants,
    ) -> Result<v1::DropCollectionResponse, Failure> {
        self.drop_or_purge(collection, dependants, false).await
    }

    /// Like [`drop_collection_with`](Client::drop_collection_with), but what is dropped cannot be
    /// restored, and its space is freed immediately.
    pub async fn purge_collection(
        &self,
        collection: &CollectionName,
        dependants: Dependants,
    ) -> Result<v1::DropCollectionResponse, Failure> {
        self.drop_or_purge(collection, dependants, true).await
    }

    async fn drop_or_purge(
        &self,
        collection: &CollectionName,
        dependants: Dependants,
        purge: bool,
    ) -> Result<v1::DropCollectionResponse, Failure> {
        let collection = Some(collection.into());
        let dependants = dependants.into();
        let request = v1::DropCollectionRequest { collection, dependants, purge, session: None };
        self.write_in_session(request, rpc::collections::drop_collection).await
    }

    /// The collections of one namespace or of all, sorted by name.
    pub async fn list_collections(
        &self,
        namespace: Option<&Name>,
    ) -> Result<Vec<v1::Collection>, Failure> {
        let mut found = Vec::new();
        let mut cursor = Bytes::new();
        let mut consistency = self.consistency;
        loop {
            let request = v1::ListCollectionsRequest {
                namespace: namespace.map(Name::to_string).unwrap_or_default(),
                consistency: Some(consistency.into()),
                cursor,
            };
            let page = self.call(Kind::Read, request, rpc::collections::list_collections).await?;
            found.extend(page.collections);
            consistency = consistency.not_before(page.index);
            cursor = page.cursor;
            if cursor.is_empty() {
                return Ok(found);
            }
        }
    }

    /// One collection with its settings, counts and lineage, and the tags, clones and named watches
    /// that retain its history.
    pub async fn describe_collection(
        &self,
        collection: &CollectionName,
    ) -> Result<v1::DescribeCollectionResponse, Failure> {
        let request = v1::DescribeCollectionRequest {
            collection: Some(collection.into()),
            consistency: Some(self.consistency.into()),
        };
        self.call(Kind::Read, request, rpc::collections::describe_collection).await
    }

    /// Creates a collection that starts with the records of another one at a given revision. This
    /// takes constant time, because no record is copied.
    pub async fn clone_collection(
        &self,
        clone: &CloneCollection,
    ) -> Result<v1::CreateCloneResponse, Failure> {
        self.create_clone(clone.into()).await
    }

    /// Clones a collection or a namespace with all options, such as a TTL.
    pub async fn create_clone(
        &self,
        request: v1::CreateCloneRequest,
    ) -> Result<v1::CreateCloneResponse, Failure> {
        self.write_in_session(request, rpc::collections::create_clone).await
    }

    /// Starts to copy all records that a clone reads from its source into the clone, in the
    /// background. With `cancel`, stops and deletes the copies.
    pub async fn materialize_collection(
        &self,
        collection: &CollectionName,
        cancel: bool,
    ) -> Result<v1::MaterializeCollectionResponse, Failure> {
        let request = v1::MaterializeCollectionRequest {
            collection: Some(collection.into()),
            cancel,
            session: None,
        };
        self.write_in_session(request, rpc::collections::materialize_collection).await
    }

    /// Tags a revision of a collection, which stays readable until the tag is removed.
    pub async fn create_tag(&self, tag: &CreateTag) -> Result<v1::Tag, Failure> {
        self.create_tag_with(&tag.collection, &tag.tag, &tag.revision, Note::default(), None).await
    }

    /// Like [`create_tag`](Client::create_tag), with a note for the commit history. In a namespace,
    /// it tags all collections at one index, or none.
    ///
    /// The tag of a collection may have a TTL, which the same call at the same revision renews. A
    /// temporary tag, whose name begins with `tmp-`, must have one, and needs only the permission `read`.
    pub async fn create_tag_with(
        &self,
        scope: impl Into<Scope>,
        tag: &Name,
        revision: &Revision,
        note: Note,
        ttl: Option<Duration>,
    ) -> Result<v1::Tag, Failure> {
        let (collection, namespace) = scope_fields(&scope.into());
        let tag = tag.to_string();
        let revision = revision.into();
        let note = Some(note);
        let request = v1::CreateTagRequest {
            collection,
            namespace,
            tag,
            revision,
            note,
            ttl_ms: ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)),
            session: None,
        };
        let answer = self.write_in_session(request, rpc::collections::create_tag).await?;
        answer.tag.ok_or_else(|| missing("tag"))
    }

    /// Removes a tag of a collection or of a namespace. Returns the log index.
    pub async fn drop_tag(&self, scope: impl Into<Scope>, tag: &Name) -> Result<Index, Failure> {
        let (collection, namespace) = scope_fields(&scope.into());
        let request =
            v1::DropTagRequest { collection, namespace, tag: tag.to_string(), session: None };
        Ok(self.write_in_session(request, rpc::collections::drop_tag).await?.index)
    }

    /// The tags of a collection, or those of a whole namespace, sorted by name.
    pub async fn list_tags(&self, scope: impl Into<Scope>) -> Result<Vec<v1::Tag>, Failure> {
        let (collection, namespace) = scope_fields(&scope.into());
        let request = v1::ListTagsRequest {
            collection,
            namespace,
            consistency: Some(self.consistency.into()),
        };
        Ok(self.call(Kind::Read, request, rpc::collections::list_tags).await?.tags)
    }
}
