//! Commands on namespaces and collections. `collections.proto` explains their fields.

use std::time::Duration;

use ratoon_model::limits::TTL_MS_MAX;
use ratoon_model::proto::{collection_from, invalid, namespace_from, settings_from, v1};
use ratoon_model::types::{Dependants, Failure, Permission, SettingsChange, ShownDuration};

use super::enumerated;
use crate::collections::{self, Disposal, clones, disposal, materialize};
use crate::transaction::audit::Audit;
use crate::transaction::plan::{Planned, Rules};

pub fn create_namespace(
    request: v1::CreateNamespaceRequest,
) -> Planned<v1::CreateNamespaceResponse> {
    let name = namespace_from(&request.name)?;
    Ok(Rules::needs(Permission::Own, &name)
        .stores_data()
        .despite_protection()
        .audit(Audit::data("create namespace", &name))
        .call(move |tx| {
            collections::create_namespace(tx, &name)?;
            Ok(v1::CreateNamespaceResponse { index: tx.index() })
        }))
}

pub fn drop_namespace(request: v1::DropNamespaceRequest) -> Planned<v1::DropNamespaceResponse> {
    let name = namespace_from(&request.name)?;
    let v1::DropNamespaceRequest { recursive, purge, .. } = request;
    let (action, disposal) = match (recursive, purge) {
        (false, false) => ("drop namespace", None),
        (true, false) => ("drop namespace recursively", Some(Disposal::Keep)),
        (true, true) => ("purge namespace", Some(Disposal::Purge)),
        (false, true) => return Err(invalid("the purge of a namespace needs `recursive`").into()),
    };
    let rules = Rules::needs(Permission::Own, &name)
        .overdraws_quota()
        .audit(Audit::data(action, &name).within(&name));
    Ok(rules.call(move |tx| {
        match disposal {
            None => collections::drop_namespace(tx, &name)?,
            Some(disposal) => disposal::drop_namespace_recursively(tx, &name, disposal)?,
        }
        Ok(v1::DropNamespaceResponse { index: tx.index() })
    }))
}

pub fn describe_ttl(ttl_ms: u64) -> String {
    match ttl_ms {
        0 => "no ttl".to_owned(),
        ms => format!("ttl {}", ShownDuration(Duration::from_millis(ms))),
    }
}

pub fn no_settings() -> Failure {
    invalid("the request has no settings to change")
}

pub fn ttl_from(ttl_ms: u64) -> Result<Option<Duration>, Failure> {
    if ttl_ms > TTL_MS_MAX {
        return Err(invalid(format!(
            "a clone expires after at most {}",
            ShownDuration(Duration::from_millis(TTL_MS_MAX))
        )));
    }
    Ok((ttl_ms > 0).then(|| Duration::from_millis(ttl_ms)))
}

pub fn create_collection(
    request: v1::CreateCollectionRequest,
) -> Planned<v1::CreateCollectionResponse> {
    let name = collection_from(request.collection)?;
    let settings = settings_from(request.settings)?;
    // Applications create their collections at every start, and expect `already_exists`.
    Ok(Rules::needs(Permission::Own, &name.namespace)
        .stores_data()
        .despite_protection()
        .audit(Audit::data("create collection", &name).within(&name.namespace))
        .call(move |tx| {
            let collection = Some(collections::create_collection(tx, &name, &settings)?);
            Ok(v1::CreateCollectionResponse { collection, index: tx.index() })
        }))
}

pub fn configure_collection(
    request: v1::ConfigureCollectionRequest,
) -> Planned<v1::ConfigureCollectionResponse> {
    let name = collection_from(request.collection)?;
    let settings = settings_from(request.settings)?;
    let has_settings = settings != SettingsChange::default();
    let ttl = request.ttl_ms.map(ttl_from).transpose()?;

    let audit = match request.ttl_ms.map(describe_ttl) {
        Some(ttl) => Audit::data("configure collection", format!("{name}: {ttl}")).within(&name),
        None if has_settings => Audit::data("configure collection", &name).within(&name.namespace),
        None => return Err(no_settings().into()),
    };

    Ok(Rules::needs(Permission::Own, &name.namespace).audit(audit).call(move |tx| {
        if has_settings {
            collections::configure_collection(tx, &name, &settings)?;
        }
        if let Some(ttl) = ttl {
            disposal::set_ttl(tx, &(&name).into(), ttl)?;
        }
        Ok(v1::ConfigureCollectionResponse { index: tx.index() })
    }))
}

pub fn rename_collection(
    request: v1::RenameCollectionRequest,
) -> Planned<v1::RenameCollectionResponse> {
    let from = collection_from(request.from)?;
    let to = collection_from(request.to)?;
    Ok(Rules::needs(Permission::Own, &from.namespace)
        .and_needs(Permission::Own, &to.namespace)
        .audit(Audit::data("rename collection", format!("{from} to {to}")))
        .call(move |tx| {
            collections::rename_collection(tx, &from, &to)?;
            Ok(v1::RenameCollectionResponse { index: tx.index() })
        }))
}

pub fn drop_collection(request: v1::DropCollectionRequest) -> Planned<v1::DropCollectionResponse> {
    let name = collection_from(request.collection)?;
    let dependants: Dependants = enumerated("dependants", request.dependants)?;
    let (action, disposal) = if request.purge {
        ("purge collection", Disposal::Purge)
    } else {
        ("drop collection", Disposal::Keep)
    };
    Ok(Rules::needs(Permission::Own, &name.namespace)
        .stores_data_if(dependants == Dependants::Materialize)
        .overdraws_quota()
        .audit(Audit::data(action, &name).within(&name))
        .call(move |tx| clones::drop_collection(tx, &name, dependants, disposal)))
}

pub fn materialize_collection(
    request: v1::MaterializeCollectionRequest,
) -> Planned<v1::MaterializeCollectionResponse> {
    let name = collection_from(request.collection)?;
    let wanted = !request.cancel;
    Ok(Rules::needs(Permission::Own, &name.namespace)
        .stores_data_if(wanted)
        .despite_protection()
        .audit(Audit::data("materialize collection", &name).within(&name.namespace))
        .call(move |tx| materialize::materialize(tx, &name, wanted)))
}
