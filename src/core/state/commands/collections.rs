//! Commands on namespaces and collections. `collections.proto` explains their fields.

use super::{Plan, Rules, enumerated};
use crate::proto::{
    DecodeError, collection_from, invalid, moment_from, namespace_from, settings_from, v1,
};
use crate::state::audit::Audit;
use crate::state::collections::right_to_finish;
use crate::types::{CloneCollection, Dependants, Right, SettingsChange, ShownSize};

pub fn create_namespace(request: v1::CreateNamespaceRequest) -> Result<Plan, DecodeError> {
    let name = namespace_from(&request.name)?;
    Ok(Rules::needs(Right::Own, &name)
        .stores_data()
        .audit(Audit::data("create namespace", &name))
        .call(move |execution| execution.create_namespace(&name)))
}

pub fn drop_namespace(request: v1::DropNamespaceRequest) -> Result<Plan, DecodeError> {
    let name = namespace_from(&request.name)?;
    Ok(Rules::needs(Right::Own, &name)
        .audit(Audit::data("drop namespace", &name))
        .call(move |execution| execution.drop_namespace(&name)))
}

pub fn clone_namespace(request: v1::CloneNamespaceRequest) -> Result<Plan, DecodeError> {
    let source = namespace_from(&request.source)?;
    let target = namespace_from(&request.target)?;
    let moment = moment_from(request.moment)?;
    Ok(Rules::needs(Right::Read, &source)
        .and_needs(Right::Own, &target)
        .stores_data()
        .audit(Audit::data("clone namespace", format!("{source} to {target}")))
        .call(move |execution| execution.clone_namespace(&source, &target, &moment)))
}

pub fn set_quota(request: v1::SetQuotaRequest) -> Result<Plan, DecodeError> {
    let (name, bytes_max) = (namespace_from(&request.namespace)?, request.bytes_max);
    let limit = if bytes_max == 0 { "none".to_owned() } else { ShownSize(bytes_max).to_string() };
    Ok(Rules::admin()
        .audit(Audit::access("set quota", format!("{name} to {limit}")))
        .call(move |execution| execution.set_quota(&name, bytes_max)))
}

pub fn create_collection(request: v1::CreateCollectionRequest) -> Result<Plan, DecodeError> {
    let name = collection_from(request.collection)?;
    let settings = settings_from(request.settings)?;
    Ok(Rules::needs(Right::Own, &name.namespace)
        .stores_data()
        .audit(Audit::data("create collection", &name))
        .call(move |execution| execution.create_collection(&name, &settings)))
}

pub fn configure_collection(request: v1::ConfigureCollectionRequest) -> Result<Plan, DecodeError> {
    let name = collection_from(request.collection)?;
    let settings = settings_from(request.settings)?;
    if settings == SettingsChange::default() {
        return Err(invalid("the request has no settings to change").into());
    }
    Ok(Rules::needs(Right::Own, &name.namespace)
        .audit(Audit::data("configure collection", &name))
        .call(move |execution| execution.configure_collection(&name, &settings)))
}

pub fn rename_collection(request: v1::RenameCollectionRequest) -> Result<Plan, DecodeError> {
    let from = collection_from(request.from)?;
    let to = collection_from(request.to)?;
    Ok(Rules::needs(Right::Own, &from.namespace)
        .and_needs(Right::Own, &to.namespace)
        .audit(Audit::data("rename collection", format!("{from} to {to}")))
        .call(move |execution| execution.rename_collection(&from, &to)))
}

pub fn drop_collection(request: v1::DropCollectionRequest) -> Result<Plan, DecodeError> {
    let name = collection_from(request.collection)?;
    let dependants: Dependants = enumerated("dependants", request.dependants)?;
    // Only an owner decides what happens to clones. The effect checks whose draft it is.
    let right = if dependants == Dependants::Refuse { right_to_finish(&name) } else { Right::Own };
    Ok(Rules::needs(right, &name.namespace)
        .stores_data_if(dependants == Dependants::Materialize)
        .audit(Audit::data("drop collection", &name))
        .call(move |execution| execution.drop_collection(&name, dependants)))
}

pub fn undrop_collection(request: v1::UndropCollectionRequest) -> Result<Plan, DecodeError> {
    let name = collection_from(request.collection)?;
    let collection_id = (request.collection_id > 0).then_some(request.collection_id);
    Ok(Rules::needs(Right::Own, &name.namespace)
        .audit(Audit::data("undrop collection", &name))
        .call(move |execution| execution.undrop_collection(&name, collection_id)))
}

pub fn truncate_collection(request: v1::TruncateCollectionRequest) -> Result<Plan, DecodeError> {
    let name = collection_from(request.collection)?;
    Ok(Rules::needs(Right::Own, &name.namespace)
        .audit(Audit::data("truncate collection", &name))
        .call(move |execution| execution.truncate_collection(&name)))
}

pub fn clone_collection(request: v1::CloneCollectionRequest) -> Result<Plan, DecodeError> {
    let clone = CloneCollection {
        source: collection_from(request.source)?,
        moment: moment_from(request.moment)?,
        target: collection_from(request.target)?,
        settings: settings_from(request.settings)?,
    };
    Ok(Rules::needs(Right::Read, &clone.source.namespace)
        .and_needs(Right::Own, &clone.target.namespace)
        .stores_data()
        .audit(Audit::data("clone collection", format!("{} to {}", clone.source, clone.target)))
        .call(move |execution| execution.clone_collection(&clone)))
}

pub fn materialize_collection(
    request: v1::MaterializeCollectionRequest,
) -> Result<Plan, DecodeError> {
    let name = collection_from(request.collection)?;
    let wanted = !request.cancel;
    Ok(Rules::needs(Right::Own, &name.namespace)
        .stores_data_if(wanted)
        .audit(Audit::data("materialize collection", &name))
        .call(move |execution| execution.materialize(&name, wanted)))
}
