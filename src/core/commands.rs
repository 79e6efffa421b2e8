//! The commands that concern both the store and several features.

use std::collections::BTreeMap;

use ratoon_access::guests;
use ratoon_model::proto::{invalid, revision_from, settings_from, v1};
use ratoon_model::types::{
    CloneCollection, Failure, Name, NamespacePattern, Permission, Scope, SettingsChange, ShownSize,
};
use ratoon_quotas::accounts;
use ratoon_store::collections::{clones, disposal};
use ratoon_store::commands::collections::{describe_ttl, no_settings, ttl_from};
use ratoon_store::transaction::audit::Audit;
use ratoon_store::transaction::plan::{Planned, Rules};
use ratoon_store::{catalog, protection};

/// Guests: clients to which the creator of a cloned namespace grants a permission in it.
const GUESTS_MAX: usize = 16;

pub fn configure_namespace(
    request: v1::ConfigureNamespaceRequest,
) -> Planned<v1::ConfigureNamespaceResponse> {
    let pattern: NamespacePattern = request.namespace.parse()?;
    let changes = describe_settings(&request).join(", ");
    if changes.is_empty() {
        return Err(no_settings().into());
    }

    let v1::ConfigureNamespaceRequest { quota_bytes, is_protected, file_store, ttl_ms, .. } =
        request;
    let ttl = ttl_ms.map(ttl_from).transpose()?;
    let needs_row = is_protected.is_some() || file_store.is_some() || ttl.is_some();
    let name = match &pattern {
        _ if !needs_row => None,
        NamespacePattern::Exact(name) => Some(name.clone()),
        NamespacePattern::Prefix(_) => return Err(invalid("a pattern has only a quota").into()),
    };

    // The other settings are meant to restrict the owners.
    let is_only_ttl = quota_bytes.is_none() && is_protected.is_none() && file_store.is_none();
    let object = format!("{pattern}: {changes}");
    let rules = match &name {
        Some(name) if is_only_ttl => Rules::needs(Permission::Own, name)
            .audit(Audit::data("configure namespace", object).within(name)),
        _ => Rules::admin().audit(Audit::access("configure namespace", object)),
    };

    Ok(rules.call(move |tx| {
        let response = v1::ConfigureNamespaceResponse { index: tx.index() };
        if let Some(bytes_max) = quota_bytes {
            accounts::set_quota(tx, &pattern, bytes_max)?;
        }
        let Some(name) = name else { return Ok(response) };

        catalog::require_namespace(tx, &name)?;
        if let Some(url) = file_store {
            ratoon_files::set_file_store(tx, &name, &url)?;
        }
        if let Some(is_protected) = is_protected {
            protection::set_protection(tx, &name, is_protected)?;
        }
        if let Some(ttl) = ttl {
            // The protection may have changed just now.
            protection::require_unprotected(tx, &name)?;
            disposal::set_ttl(tx, &(&name).into(), ttl)?;
        }
        Ok(response)
    }))
}

/// The settings of a request, for the audit log.
fn describe_settings(request: &v1::ConfigureNamespaceRequest) -> Vec<String> {
    let quota = request.quota_bytes.map(|bytes| match bytes {
        0 => "no quota".to_owned(),
        bytes => format!("quota {}", ShownSize(bytes)),
    });
    let protection = request.is_protected.map(|is_protected| format!("protected {is_protected}"));
    let store = request.file_store.as_ref().map(|url| format!("file store {url:?}"));
    [quota, protection, store, request.ttl_ms.map(describe_ttl)].into_iter().flatten().collect()
}

pub fn create_clone(request: v1::CreateCloneRequest) -> Planned<v1::CreateCloneResponse> {
    let source: Scope = request.source.parse()?;
    let target: Scope = request.target.parse()?;
    let revision = revision_from(request.revision)?;
    let settings = settings_from(request.settings)?;
    let ttl = ttl_from(request.ttl_ms)?;
    let guests = guests_from(&request.grants)?;

    let action = match (&source.name, &target.name) {
        (Some(_), Some(_)) if guests.is_empty() => Ok("clone collection"),
        (None, None) if settings == SettingsChange::default() => Ok("clone namespace"),
        (Some(_), Some(_)) => Err("only the clone of a namespace takes grants"),
        (None, None) => Err("only the clone of a collection takes settings"),
        _ => Err("a collection is cloned into a collection, and a namespace into a namespace"),
    };
    let shared = request.grants.iter().map(|grant| format!(" for {grant}")).collect::<String>();
    let audit = Audit::new_clone(action.map_err(invalid)?, format!("{source} to {target}{shared}"));

    let rules = Rules::needs(Permission::Read, &source.namespace)
        .and_needs(Permission::Own, &target.namespace)
        .stores_data()
        .audit(audit);
    Ok(rules.call(move |tx| {
        let response = if let Some((source, target)) = source.collection().zip(target.collection())
        {
            clones::clone_collection(tx, &CloneCollection { source, revision, target, settings })?
        } else {
            let response =
                clones::clone_namespace(tx, &source.namespace, &target.namespace, &revision)?;
            guests::invite(tx, &target.namespace, &guests)?;
            response
        };
        disposal::set_ttl(tx, &target, ttl)?;
        Ok(response)
    }))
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
