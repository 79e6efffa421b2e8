//! Namespaces and collections: the everyday calls. `Client::call` makes all others.

use bytes::Bytes;
use ratoon_api::proto::scope_fields;
use ratoon_api::types::{
    CloneCollection, CollectionName, CreateTag, Failure, Index, Name, Scope, SettingsChange,
};
use ratoon_api::v1;

use super::Client;
use super::call::missing;

impl Client {
    /// Creates an empty namespace. Returns the log index.
    pub async fn create_namespace(&self, name: &Name) -> Result<Index, Failure> {
        let request = v1::CreateNamespaceRequest { name: name.to_string(), session: None };
        Ok(self.call(request).await?.index)
    }

    /// Drops an empty namespace. Returns the log index.
    ///
    /// # Errors
    ///
    /// [`Code::NamespaceNotEmpty`](crate::Code::NamespaceNotEmpty) while it contains collections.
    pub async fn drop_namespace(&self, name: &Name) -> Result<Index, Failure> {
        let request = v1::DropNamespaceRequest { name: name.to_string(), ..Default::default() };
        Ok(self.call(request).await?.index)
    }

    /// All namespaces, sorted by name.
    pub async fn list_namespaces(&self) -> Result<Vec<v1::Namespace>, Failure> {
        Ok(self.call(v1::ListNamespacesRequest::default()).await?.namespaces)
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
        let collection = Some(collection.into());
        let request = v1::CreateCollectionRequest { collection, ..Default::default() };
        self.call(request).await?.collection.ok_or_else(|| missing("collection"))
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
        Ok(self.call(request).await?.index)
    }

    /// Drops a collection that has no clones. As long as the cluster keeps its history,
    /// [`restore`](Client::restore) can bring it back.
    ///
    /// # Errors
    ///
    /// [`Code::HasDependants`](crate::Code::HasDependants) if clones still read its records.
    pub async fn drop_collection(&self, collection: &CollectionName) -> Result<(), Failure> {
        let collection = Some(collection.into());
        self.call(v1::DropCollectionRequest { collection, ..Default::default() }).await.map(drop)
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
            let page = self.call(request).await?;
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
        let collection = Some(collection.into());
        self.call(v1::DescribeCollectionRequest { collection, ..Default::default() }).await
    }

    /// Like [`describe_collection`](Self::describe_collection), but the node reads no record, so the
    /// counts may be inexact.
    pub async fn describe_without_recount(
        &self,
        collection: &CollectionName,
    ) -> Result<v1::DescribeCollectionResponse, Failure> {
        let collection = Some(collection.into());
        self.call(v1::DescribeCollectionRequest {
            collection,
            consistency: None,
            skip_recount: true,
        })
        .await
    }

    /// Creates a collection that starts with the records of another one at a given revision. This
    /// takes constant time, because no record is copied.
    pub async fn clone_collection(
        &self,
        clone: &CloneCollection,
    ) -> Result<v1::CreateCloneResponse, Failure> {
        self.call(v1::CreateCloneRequest::from(clone)).await
    }

    /// Tags a revision of a collection, which stays readable until the tag is removed.
    pub async fn create_tag(&self, tag: &CreateTag) -> Result<v1::Tag, Failure> {
        let request = v1::CreateTagRequest {
            collection: Some((&tag.collection).into()),
            tag: tag.tag.to_string(),
            revision: (&tag.revision).into(),
            ..Default::default()
        };
        self.call(request).await?.tag.ok_or_else(|| missing("tag"))
    }

    /// Removes a tag of a collection or of a namespace. Returns the log index.
    pub async fn drop_tag(&self, scope: impl Into<Scope>, tag: &Name) -> Result<Index, Failure> {
        let (collection, namespace) = scope_fields(&scope.into());
        let request =
            v1::DropTagRequest { collection, namespace, tag: tag.to_string(), session: None };
        Ok(self.call(request).await?.index)
    }

    /// The tags of a collection, or those of a whole namespace, sorted by name.
    pub async fn list_tags(&self, scope: impl Into<Scope>) -> Result<Vec<v1::Tag>, Failure> {
        let (collection, namespace) = scope_fields(&scope.into());
        let request = v1::ListTagsRequest { collection, namespace, consistency: None };
        Ok(self.call(request).await?.tags)
    }
}
