//! Namespaces, collections and tags.

use std::collections::BTreeMap;

use ratoon_core::features::usage::{UsageOptions, usage};
use ratoon_core::features::{files, quotas, watches};
use ratoon_core::store::{RequestError, read};
use ratoon_model::proto::v1::*;
use ratoon_model::proto::{
    collection_from, consistency_from, cursor_from, namespace_from, scope_from,
};
use ratoon_model::types::{Failure, Index, Name, Permission, RegisteredClient, validate_store_url};
use ratoon_node::StateView;

use super::Services;
use crate::grpc::Collections;
use crate::pipeline::{Caller, spawn};

impl Services {
    async fn read<T: Send + 'static>(
        &self,
        client: Caller,
        consistency: Option<Consistency>,
        reading: impl FnOnce(&StateView, &RegisteredClient) -> Result<T, RequestError> + Send + 'static,
    ) -> Result<(T, Index), Failure> {
        let consistency = consistency_from(consistency)?;
        let reading = move |state: &StateView, client: &RegisteredClient| {
            reading(state, client).map_err(Failure::from)
        };
        self.reads.read(client, consistency, reading).await
    }
}

/// The namespace to list; None for all that the client may read.
fn within(client: &RegisteredClient, name: &str) -> Result<Option<Name>, Failure> {
    if name.is_empty() {
        return Ok(None);
    }
    let namespace = namespace_from(name)?;
    client.require(&namespace, Permission::Read)?;
    Ok(Some(namespace))
}

/// The collection that a request names, if the client may read it.
fn readable(
    client: &RegisteredClient,
    name: Option<CollectionName>,
) -> Result<ratoon_model::types::CollectionName, Failure> {
    let name = collection_from(name)?;
    client.require(&name.namespace, Permission::Read)?;
    Ok(name)
}

pub(super) fn may_read(client: &RegisteredClient, namespace: &str) -> bool {
    client.grants.admin
        || namespace_from(namespace).is_ok_and(|namespace| client.has(&namespace, Permission::Read))
}

/// Whether a list may show the client this collection. A collection that no longer exists has no
/// name.
fn may_see(client: &RegisteredClient, name: Option<&CollectionName>) -> bool {
    match name {
        Some(name) => may_read(client, &name.namespace),
        None => client.grants.admin,
    }
}

/// Removes the names of collections that the client may not read.
fn conceal(client: &RegisteredClient, collection: &mut Collection) {
    collection.origin.iter_mut().for_each(|origin| conceal_origin(client, origin));
}

fn conceal_origin(client: &RegisteredClient, origin: &mut Origin) {
    origin.name.take_if(|name| !may_read(client, &name.namespace));
}

#[tonic::async_trait]
impl Collections for Services {
    async fn configure_namespace(
        &self,
        client: Caller,
        request: ConfigureNamespaceRequest,
    ) -> Result<ConfigureNamespaceResponse, Failure> {
        if let Some(url) = request.file_store.as_deref().filter(|url| !url.is_empty()) {
            // The probe uses the node's credentials, and precedes the checks of the command.
            client.require_admin()?;
            validate_store_url(url)?;
            let handle = self.handle.clone();
            let url = files::packs_url(url, handle.cluster());
            spawn(async move { handle.require_usable_store(&url).await }).await?;
        }

        self.execute(&client, request).await
    }

    async fn list_namespaces(
        &self,
        client: Caller,
        request: ListNamespacesRequest,
    ) -> Result<ListNamespacesResponse, Failure> {
        let reading = move |state: &StateView, client: &RegisteredClient| {
            let view = state.view.as_ref();
            let mut stores = BTreeMap::new();
            let mut quotas = BTreeMap::new();
            if client.grants.admin {
                stores = files::stores(view)?.current;
                for (pattern, quota) in quotas::list_quotas(view, 0)? {
                    quotas.insert(pattern.to_string(), quota);
                }
            }

            let mut namespaces = read::list_namespaces(view)?;
            namespaces.retain(|namespace| may_read(client, &namespace.name));
            for namespace in &mut namespaces {
                namespace.source.take_if(|source| !may_read(client, source));
                namespace.quota =
                    quotas::quota_of(view, &Name::parse("namespace", &namespace.name)?)?;
                namespace.file_store = stores.remove(&namespace.name);
            }
            Ok((namespaces, quotas))
        };
        let ((namespaces, quotas), index) = self.read(client, request.consistency, reading).await?;
        Ok(ListNamespacesResponse { namespaces, quotas, index })
    }

    async fn list_collections(
        &self,
        client: Caller,
        request: ListCollectionsRequest,
    ) -> Result<ListCollectionsResponse, Failure> {
        let within = within(&client, &request.namespace)?;
        let cursor = cursor_from(request.cursor)?;
        let reading = move |state: &StateView, client: &RegisteredClient| {
            let mut page = read::list_collections(
                state.view.as_ref(),
                within.as_ref(),
                &cursor,
                |namespace| client.has(namespace, Permission::Read),
            )?;
            read::recount(state.view.as_ref(), &mut page.collections, true)?;
            page.collections.iter_mut().for_each(|collection| conceal(client, collection));
            Ok(page)
        };
        let (page, index) = self.read(client, request.consistency, reading).await?;
        Ok(ListCollectionsResponse { index, ..page })
    }

    async fn describe_collection(
        &self,
        client: Caller,
        request: DescribeCollectionRequest,
    ) -> Result<DescribeCollectionResponse, Failure> {
        let name = readable(&client, request.collection)?;
        let reading = move |state: &StateView, client: &RegisteredClient| {
            let mut found = read::details(state.view.as_ref(), &name)?;
            read::recount(state.view.as_ref(), &mut found.collection, !request.skip_recount)?;
            found.watches =
                watches::list_slots_of(&*state.view, &name, state.now, &state.contacts)?;
            found.collection.iter_mut().for_each(|collection| conceal(client, collection));
            found.lineage.iter_mut().for_each(|origin| conceal_origin(client, origin));
            found.clones.retain(|clone| may_see(client, Some(clone)));
            let now_unix_ms = state.now.unix.as_millis();
            Ok::<_, RequestError>(DescribeCollectionResponse { now_unix_ms, ..found })
        };
        let (found, index) = self.read(client, request.consistency, reading).await?;
        Ok(DescribeCollectionResponse { index, ..found })
    }

    async fn measure_usage(
        &self,
        client: Caller,
        request: MeasureUsageRequest,
    ) -> Result<Usage, Failure> {
        let handle = self.handle.clone();
        let namespace = match client.require_operate() {
            Ok(()) if !request.namespace.is_empty() => {
                Name::parse("namespace", &request.namespace).map(Some)
            }
            _ => within(&client, &request.namespace),
        };
        let namespace = namespace?;
        let reading = move |state: &StateView, client: &RegisteredClient| {
            namespace
                .iter()
                .try_for_each(|name| read::require_namespace(&*state.view, name).map(drop))?;
            handle.flush_for_usage()?;
            let mut usage =
                usage(&*state.view, &UsageOptions { client, namespace: namespace.as_ref() })?;
            handle.complete_usage(&mut usage);
            Ok(usage)
        };
        Ok(self.read(client, request.consistency, reading).await?.0)
    }

    async fn list_tags(
        &self,
        client: Caller,
        request: ListTagsRequest,
    ) -> Result<ListTagsResponse, Failure> {
        let scope = scope_from(request.collection, &request.namespace)?;
        client.require(&scope.namespace, Permission::Read)?;
        let reading = move |state: &StateView, _: &RegisteredClient| {
            read::list_tags(state.view.as_ref(), scope)
        };
        let (tags, index) = self.read(client, request.consistency, reading).await?;
        Ok(ListTagsResponse { tags, index })
    }
}
