//! Commands on namespaces and collections. `collections.proto` explains their fields.

use std::collections::BTreeMap;

use super::{Plan, Rules, enumerated};
use crate::limits::{GUESTS_MAX, TTL_MS_MAX};
use crate::proto::{
    DecodeError, collection_from, invalid, namespace_from, revision_from, settings_from, v1,
};
use crate::state::audit::Audit;
use crate::state::collections::Disposal;
use crate::types::{
    CloneCollection, Dependants, Failure, Name, NamespacePattern, Permission, Scope,
    SettingsChange, ShownDuration, ShownSize,
};

pub fn create_namespace(request: v1::CreateNamespaceRequest) -> Result<Plan, DecodeError> {
    let name = namespace_from(&request.name)?;
    Ok(Rules::needs(Permission::Own, &name)
        .stores_data()
        .despite_protection()
        .audit(Audit::data("create namespace", &name))
        .call(move |execution| execution.create_namespace(&name)))
}

pub fn drop_namespace(request: v1::DropNamespaceRequest) -> Result<Plan, DecodeError> {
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
    Ok(rules.call(move |execution| match disposal {
        None => execution.drop_namespace(&name),
        Some(disposal) => execution.drop_namespace_recursively(&name, disposal),
    }))
}

pub fn clone_namespace(request: v1::CloneNamespaceRequest) -> Result<Plan, DecodeError> {
    let source = namespace_from(&request.source)?;
    let target = namespace_from(&request.target)?;
    let revision = revision_from(request.revision)?;
    let ttl_ms = ttl_from(request.ttl_ms)?;
    let guests = guests_from(&request.grants)?;
    let shared = request.grants.iter().map(|grant| format!(" for {grant}")).collect::<String>();
    Ok(Rules::needs(Permission::Read, &source)
        .and_needs(Permission::Own, &target)
        .stores_data()
        .audit(Audit::new_clone("clone namespace", format!("{source} to {target}{shared}")))
        .call(move |execution| {
            let reply = execution.clone_namespace(&source, &target, &revision)?;
            execution.set_ttl(&(&target).into(), ttl_ms)?;
            execution.invite(&target, &guests)?;
            Ok(reply)
        }))
}

pub fn set_ttl(request: v1::SetTtlRequest) -> Result<Plan, DecodeError> {
    let scope: Scope = request.scope.parse()?;
    let ttl_ms = ttl_from(request.ttl_ms)?;
    let shown = ttl_ms.map_or("none".to_owned(), |ms| ShownDuration(ms).to_string());
    Ok(Rules::needs(Permission::Own, &scope.namespace)
        .audit(Audit::data("set ttl", format!("{scope} to {shown}")).within(scope.clone()))
        .call(move |execution| execution.set_ttl(&scope, ttl_ms)))
}

fn ttl_from(ttl_ms: u64) -> Result<Option<u64>, Failure> {
    if ttl_ms > TTL_MS_MAX {
        return Err(invalid(format!(
            "a clone expires after at most {}",
            ShownDuration(TTL_MS_MAX)
        )));
    }
    Ok((ttl_ms > 0).then_some(ttl_ms))
}

fn guests_from(grants: &[String]) -> Result<Vec<(Name, Permission)>, Failure> {
    if grants.len() > GUESTS_MAX {
        return Err(invalid(format!("a clone gives permissions to at most {GUESTS_MAX} clients")));
    }
    let mut guests = BTreeMap::new();
    for grant in grants {
        let malformed = || invalid("a grant for a clone is CLIENT=RIGHT, like app=write");
        let (client, permission) = grant.split_once('=').ok_or_else(malformed)?;
        if guests.insert(Name::parse("client", client)?, permission.parse()?).is_some() {
            return Err(invalid(format!("two grants concern the client {client}")));
        }
    }
    Ok(guests.into_iter().collect())
}

pub fn set_quota(request: v1::SetQuotaRequest) -> Result<Plan, DecodeError> {
    let pattern: NamespacePattern = request.namespace.parse()?;
    let bytes_max = request.bytes_max;
    let limit = if bytes_max == 0 { "none".to_owned() } else { ShownSize(bytes_max).to_string() };
    Ok(Rules::admin()
        .audit(Audit::access("set quota", format!("{pattern} to {limit}")))
        .call(move |execution| execution.set_quota(&pattern, bytes_max)))
}

/// Protects a namespace, or lifts its protection. Only administrators may, because the protection
/// is meant to restrict the owners.
pub fn set_protection(request: v1::SetProtectionRequest) -> Result<Plan, DecodeError> {
    let name = namespace_from(&request.namespace)?;
    let action = if request.is_protected { "protect namespace" } else { "unprotect namespace" };
    Ok(Rules::admin()
        .audit(Audit::access(action, &name))
        .call(move |execution| execution.set_protection(&name, request.is_protected)))
}

pub fn create_collection(request: v1::CreateCollectionRequest) -> Result<Plan, DecodeError> {
    let name = collection_from(request.collection)?;
    let settings = settings_from(request.settings)?;
    // Applications create their collections at every start, and expect `already_exists`.
    Ok(Rules::needs(Permission::Own, &name.namespace)
        .stores_data()
        .despite_protection()
        .audit(Audit::data("create collection", &name).within(&name.namespace))
        .call(move |execution| execution.create_collection(&name, &settings)))
}

pub fn configure_collection(request: v1::ConfigureCollectionRequest) -> Result<Plan, DecodeError> {
    let name = collection_from(request.collection)?;
    let settings = settings_from(request.settings)?;
    if settings == SettingsChange::default() {
        return Err(invalid("the request has no settings to change").into());
    }
    Ok(Rules::needs(Permission::Own, &name.namespace)
        .audit(Audit::data("configure collection", &name).within(&name.namespace))
        .call(move |execution| execution.configure_collection(&name, &settings)))
}

pub fn rename_collection(request: v1::RenameCollectionRequest) -> Result<Plan, DecodeError> {
    let from = collection_from(request.from)?;
    let to = collection_from(request.to)?;
    Ok(Rules::needs(Permission::Own, &from.namespace)
        .and_needs(Permission::Own, &to.namespace)
        .audit(Audit::data("rename collection", format!("{from} to {to}")))
        .call(move |execution| execution.rename_collection(&from, &to)))
}

pub fn drop_collection(request: v1::DropCollectionRequest) -> Result<Plan, DecodeError> {
    let name = collection_from(request.collection)?;
    let dependants: Dependants = enumerated("dependants", request.dependants)?;
    let (action, disposal) = match request.purge {
        true => ("purge collection", Disposal::Purge),
        false => ("drop collection", Disposal::Keep),
    };
    Ok(Rules::needs(Permission::Own, &name.namespace)
        .stores_data_if(dependants == Dependants::Materialize)
        .overdraws_quota()
        .audit(Audit::data(action, &name).within(&name))
        .call(move |execution| execution.drop_collection(&name, dependants, disposal)))
}

pub fn clone_collection(request: v1::CloneCollectionRequest) -> Result<Plan, DecodeError> {
    let clone = CloneCollection {
        source: collection_from(request.source)?,
        revision: revision_from(request.revision)?,
        target: collection_from(request.target)?,
        settings: settings_from(request.settings)?,
    };
    let ttl_ms = ttl_from(request.ttl_ms)?;
    let object = format!("{} to {}", clone.source, clone.target);
    Ok(Rules::needs(Permission::Read, &clone.source.namespace)
        .and_needs(Permission::Own, &clone.target.namespace)
        .stores_data()
        .audit(Audit::new_clone("clone collection", object))
        .call(move |execution| {
            let reply = execution.clone_collection(&clone)?;
            execution.set_ttl(&(&clone.target).into(), ttl_ms)?;
            Ok(reply)
        }))
}

pub fn materialize_collection(
    request: v1::MaterializeCollectionRequest,
) -> Result<Plan, DecodeError> {
    let name = collection_from(request.collection)?;
    let wanted = !request.cancel;
    Ok(Rules::needs(Permission::Own, &name.namespace)
        .stores_data_if(wanted)
        .despite_protection()
        .audit(Audit::data("materialize collection", &name).within(&name.namespace))
        .call(move |execution| execution.materialize(&name, wanted)))
}
