//! Previews of commands on whole collections and namespaces, and on what retains their history.

use std::collections::BTreeSet;

use super::{Loss, Preview, Rehearsed, refusal_of};
use crate::address::{Address, Location};
use crate::collection::{DropArguments, SetArguments};
use crate::context::Context;
use crate::failure::CliError;
use crate::{describe, materialize, namespace, text};
use ratoon_api::proto::{collection_from, scope_fields};
use ratoon_api::types::{Code, Dependants, Name};
use ratoon_api::v1;

impl Loss {
    /// The loss of all records of a collection.
    pub(super) fn of_content(
        action: &'static str,
        kind: &'static str,
        of: &v1::Collection,
    ) -> Loss {
        let loss = Loss::new(action, kind, describe::full_name(of.name.as_ref()));
        let is_estimate = of.inexact || of.content_bytes.is_none();
        Loss { count: Some(of.records), bytes: Some(of.estimated_bytes()), is_estimate, ..loss }
    }
}

fn history_ms(collection: &v1::Collection) -> u64 {
    collection.settings.as_ref().and_then(|settings| settings.history_ms).unwrap_or_default()
}

pub async fn truncate(context: &Context, target: &Address) -> Result<Preview, CliError> {
    let client = context.client(target)?;
    let name = &target.collection;
    let found = client.describe_collection(name).await?.collection.unwrap_or_default();
    let note = format!("its history keeps them for {}", text::duration(history_ms(&found)));
    let loss = Loss::of_content("delete", "records", &found).note(note);
    let request = v1::TruncateCollectionRequest { collection: Some(name.into()), session: None };
    Preview::of(&client, Rehearsed::TruncateCollection(request), vec![loss]).await
}

pub async fn set(context: &Context, arguments: SetArguments) -> Result<Preview, CliError> {
    let request = arguments.request()?;
    let settings = request.settings.clone().unwrap_or_default();
    let client = context.client(&arguments.target)?;
    let name = &arguments.target.collection;
    let found = client.describe_collection(name).await?.collection.unwrap_or_default();
    let shorter_ms = settings.history_ms.filter(|new_ms| *new_ms < history_ms(&found));
    let loss = shorter_ms.map(|new_ms| {
        let [old, new] = [history_ms(&found), new_ms].map(text::duration);
        Loss::new("delete", "history", name).note(format!(
            "versions that were replaced more than {new} ago instead of {old}, unless a tag, a hold \
             or a clone keeps them"
        ))
    });
    let undo_ms = found.settings.and_then(|settings| settings.undo_ms).unwrap_or_default();
    let undo = settings.undo_ms.filter(|new_ms| *new_ms < undo_ms).map(|new_ms| {
        let note = format!(
            "the content before merges and imports that are older than {}",
            text::duration(new_ms)
        );
        Loss::new("delete", "history", name).note(note)
    });
    let losses = [loss, undo, expiry(name, request.ttl_ms)].into_iter().flatten().collect();
    Preview::of(&client, Rehearsed::ConfigureCollection(request), losses).await
}

pub async fn materialize(
    context: &Context,
    arguments: materialize::Arguments,
) -> Result<Preview, CliError> {
    let materialize::Arguments { target, cancel, .. } = arguments;
    let client = context.client(&target)?;
    let name = &target.collection;
    let found = client.describe_collection(name).await?.collection.unwrap_or_default();
    let loss = (found.depth > 0 && !cancel).then(|| {
        let note = format!("the revisions before its creation at index {}", found.created_index);
        Loss::new("delete", "history", name).note(note)
    });
    let collection = Some(name.into());
    let request = v1::MaterializeCollectionRequest { collection, cancel, session: None };
    Preview::of(&client, Rehearsed::MaterializeCollection(request), loss.into_iter().collect())
        .await
}

pub async fn drop_collection(
    context: &Context,
    arguments: DropArguments,
) -> Result<Preview, CliError> {
    let client = context.client(&arguments.target)?;
    let dependants = arguments.dependants();
    let name = arguments.target.collection;
    let request = v1::DropCollectionRequest {
        collection: Some((&name).into()),
        dependants: dependants.into(),
        purge: arguments.purge,
        session: None,
    };
    // A clone of a clone reads the layers of both, so it may be listed twice.
    let mut seen = BTreeSet::from([name.clone()]);
    let mut waiting = vec![name];
    let mut losses = Vec::new();
    while let Some(name) = waiting.pop() {
        let described = client.describe_collection(&name).await?;
        let found = described.collection.unwrap_or_default();
        let mut note = restorable(&found, arguments.purge);
        if described.tags > 0 {
            note += &format!("; it has {}", text::counted(described.tags, "tag"));
        }
        losses.push(Loss::of_content("drop", "collection", &found).note(note));
        if dependants == Dependants::Cascade {
            for clone in described.clones {
                let clone = collection_from(Some(clone))?;
                if seen.insert(clone.clone()) {
                    waiting.push(clone);
                }
            }
        }
    }
    Preview::of(&client, Rehearsed::DropCollection(request), losses).await
}

fn restorable(collection: &v1::Collection, is_purged: bool) -> String {
    match is_purged {
        true => "it cannot be restored".to_owned(),
        false => format!("it can be restored for {}", text::duration(history_ms(collection))),
    }
}

/// The loss of a clone that gets this TTL.
fn expiry(clone: impl ToString, ttl_ms: Option<u64>) -> Option<Loss> {
    let note = format!("in {}, and it cannot be restored", text::duration(ttl_ms?));
    (ttl_ms != Some(0)).then(|| Loss::new("drop", "clone", clone).note(note))
}

pub async fn set_namespace(
    context: &Context,
    request: v1::ConfigureNamespaceRequest,
) -> Result<Preview, CliError> {
    let losses = expiry(format!("{}/", request.namespace), request.ttl_ms).into_iter().collect();
    Preview::of(&context.default_client()?, Rehearsed::ConfigureNamespace(request), losses).await
}

pub async fn drop_namespace(
    context: &Context,
    arguments: namespace::DropArguments,
) -> Result<Preview, CliError> {
    let namespace::DropArguments { ref name, recursive, purge } = arguments;
    let client = context.default_client()?;
    let is_inside = |scope: &str| scope.split('/').next() == Some(name.as_str());
    let grants = namespace::remaining_grants(&client, name).await?.unwrap_or_default();
    let mut losses = vec![Loss::new("drop", "namespace", name).note(grants)];
    if recursive {
        for found in client.list_collections(Some(name)).await? {
            losses.push(
                Loss::of_content("drop", "collection", &found).note(restorable(&found, purge)),
            );
        }
    }
    for slot in client.list_slots().await?.iter().filter(|slot| is_inside(&slot.scope)) {
        losses.push(slot_loss(name, slot));
    }
    for replication in
        client.list_replications().await?.iter().filter(|replication| is_inside(&replication.scope))
    {
        losses.push(Loss::new("drop", "replication", &replication.scope));
    }
    let request =
        v1::DropNamespaceRequest { name: name.to_string(), recursive, purge, session: None };
    Preview::of(&client, Rehearsed::DropNamespace(request), losses).await
}

pub async fn drop_tag(
    context: &Context,
    target: &Location,
    tag: &Name,
) -> Result<Preview, CliError> {
    let client = context.client_of(target.profile.as_deref())?;
    let name = &target.what;
    let tags = client.list_tags(name.scope()).await?;
    let loss = tags.iter().find(|found| found.name == tag.as_str()).map(|found| {
        let note = format!("it keeps {} readable", describe::revision(found.index, found.unix_ms));
        Loss::new("drop", "tag", format!("{name}@{tag}")).note(note)
    });
    let (collection, namespace) = scope_fields(&name.scope());
    let request = v1::DropTagRequest { collection, namespace, tag: tag.to_string(), session: None };
    Preview::of(&client, Rehearsed::DropTag(request), loss.into_iter().collect()).await
}

pub async fn close_hold(context: &Context, hold: u64) -> Result<Preview, CliError> {
    let client = context.default_client()?;
    let request = v1::CloseHoldRequest { hold, session: None };
    let refusal = refusal_of(&client, Rehearsed::CloseHold(request)).await?;
    if refusal.as_ref().is_some_and(|refusal| refusal.code == Code::HoldExpired.as_str()) {
        // `hold close` succeeds in this case.
        return Ok(Preview::default());
    }
    let holds = client.list_holds().await?;
    let loss = holds.iter().find(|found| found.id == hold).map(|found| {
        let name = describe::full_name(found.collection.as_ref());
        let note = format!("it keeps {name} readable at index {}", found.revision_index);
        Loss::new("drop", "hold", hold).note(note)
    });
    Ok(Preview { losses: loss.into_iter().collect(), refusal })
}

pub async fn drop_slot(context: &Context, slot: &Address) -> Result<Preview, CliError> {
    let client = context.client(slot)?;
    let namespace = &slot.collection.namespace;
    let name = slot.collection.name.to_string();
    let slots = client.list_slots().await?;
    let found = slots
        .iter()
        .find(|slot| slot.name == name && slot.scope.split('/').next() == Some(namespace.as_str()));
    let losses = found.map(|slot| slot_loss(namespace, slot)).into_iter().collect();
    let request = v1::DropSlotRequest { namespace: namespace.to_string(), name, session: None };
    Preview::of(&client, Rehearsed::DropSlot(request), losses).await
}

fn slot_loss(namespace: &Name, slot: &v1::Slot) -> Loss {
    let mut note = format!("it keeps the changes of {} after index {}", slot.scope, slot.index);
    if slot.mirror.is_some() {
        note += &format!(" for a mirror of the client {}", slot.client);
    }
    Loss::new("drop", "slot", format!("{namespace}/{}", slot.name)).note(note)
}
