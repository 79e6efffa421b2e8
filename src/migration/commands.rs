//! Translates the logged commands of level 3 whose encoding or meaning has changed.

use bytes::Bytes;
use prost::Message;
use ratoon_core::features::branches::Restore;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::change_membership::Kind;
use ratoon_model::proto::internal::v1::{ChangeMembership, ReceivePage, UpdateNode};
use ratoon_model::proto::{client_from, collection_from, note_from, revision_from, scope_from, v1};
use ratoon_model::types::{
    Command, Failure, Index, KeyBounds, Name, Permission, Principal, Request, Revision, Scope,
};
use ratoon_store::history::{log, retention};
use ratoon_store::key::Expiring;
use ratoon_store::tables::{COLLECTIONS, DEADLINES, DROPPED};
use ratoon_store::transaction::{Transaction, hooks};
use ratoon_store::{RequestError, StateError, catalog};

use crate::derived::tag_of_hold;
use crate::messages::request::Command as Old;
use crate::messages::{self, CloneCollection, Hold, Limit, LogImport, OpenHold, Reset, ResetRange};
use crate::messages::{FileCommand, SetPriority, Setting, Undrop};

/// What an old request has become.
pub enum Successor {
    Same,
    /// The request with the same effect.
    Request(Box<Request>),
    /// 0.4.0 has refused it.
    NoEffect,
    Direct(Direct),
    /// Nothing has its effect. The text describes the command.
    None(String),
}

impl Successor {
    fn of(command: impl Into<Command>) -> Successor {
        Successor::Request(Box::new(Request::from(command.into())))
    }
}

/// An effect that no command has any more, but that the store can still have.
pub struct Direct {
    client: String,
    effect: Effect,
}

enum Effect {
    LogImport(LogImport),
    /// Its name begins with `tmp-`, which now needs a TTL.
    CreateTag(v1::CreateTagRequest),
}

impl Direct {
    /// Whether it only adds a line to the commit history.
    pub fn is_dispensable(&self) -> bool {
        matches!(self.effect, Effect::LogImport(_))
    }

    pub fn perform(self, tx: &mut Transaction<'_>) -> Result<(), RequestError> {
        if !self.client.is_empty() {
            tx.client = tx.state.register.clients.get(&client_from(&self.client)?).cloned();
        }
        match self.effect {
            Effect::LogImport(import) => log_import(tx, import)?,
            Effect::CreateTag(request) => create_tag(tx, request)?,
        }
        let may_overdraw = true;
        hooks::settle(tx, may_overdraw)
    }
}

/// Translates the request of the entry `index`, which follows the state in `view`.
pub fn translate(view: &dyn View, index: Index, request: &Bytes) -> Result<Successor, StateError> {
    match translate_if_valid(view, index, request) {
        Ok(successor) => Ok(successor),
        Err(RequestError::State(error)) => Err(error),
        Err(_) => Ok(Successor::NoEffect),
    }
}

fn translate_if_valid(
    view: &dyn View,
    index: Index,
    request: &Bytes,
) -> Result<Successor, RequestError> {
    let Ok(messages::Request { session, client, client_key, command: Some(old) }) =
        messages::Request::decode(request.clone())
    else {
        return Ok(Successor::Same);
    };

    // Any writer could renew or release a lock, and now only its holder or a node can.
    let is_for_anyone = matches!(old, Old::RenewLock(_) | Old::ReleaseLock(_));
    let mut successor = successor_of(view, index, &client, old)?;
    if let Successor::Request(request) = &mut successor
        && !is_for_anyone
    {
        request.session = session;
        if !client.is_empty() {
            let name = client_from(&client)?;
            request.client = Some(Principal { name, key: client_key.to_le_bytes() });
        }
    }
    Ok(successor)
}

/// What a command has become. A request has no sender yet.
fn successor_of(
    view: &dyn View,
    index: Index,
    client: &str,
    old: Old,
) -> Result<Successor, RequestError> {
    let configure = |namespace| v1::ConfigureNamespaceRequest { namespace, ..Default::default() };
    let membership = |node, kind: Kind| ChangeMembership { node, kind: kind.into() };
    let direct = |effect| Ok(Successor::Direct(Direct { client: client.to_owned(), effect }));
    let command: Command = match old {
        Old::PromoteNode(old) => Command::ChangeMembership(membership(old.node, Kind::Promote)),
        Old::RemoveNode(old) => Command::ChangeMembership(membership(old.node, Kind::Remove)),
        Old::SetPriority(SetPriority { node, priority }) => {
            Command::UpdateNode(UpdateNode { node, addresses: None, priority: Some(priority) })
        }

        Old::SetQuota(Limit { scope, value }) => {
            v1::ConfigureNamespaceRequest { quota_bytes: Some(value), ..configure(scope) }.into()
        }
        Old::SetProtection(Limit { scope, value }) => {
            let is_protected = Some(value != 0);
            v1::ConfigureNamespaceRequest { is_protected, ..configure(scope) }.into()
        }
        Old::File(FileCommand { set_store: Some(Setting { namespace, value }) }) => {
            v1::ConfigureNamespaceRequest { file_store: Some(value), ..configure(namespace) }.into()
        }
        Old::SetTtl(Limit { scope, value }) => match scope.parse::<Scope>()?.collection() {
            Some(name) => {
                let collection = Some((&name).into());
                let ttl_ms = Some(value);
                v1::ConfigureCollectionRequest { collection, ttl_ms, ..Default::default() }.into()
            }
            None => {
                v1::ConfigureNamespaceRequest { ttl_ms: Some(value), ..configure(scope) }.into()
            }
        },
        Old::CloneCollection(CloneCollection { source, revision, target, settings, ttl_ms }) => {
            let source = collection_from(source)?.to_string();
            let target = collection_from(target)?.to_string();
            v1::CreateCloneRequest {
                source,
                target,
                revision,
                settings,
                ttl_ms,
                ..Default::default()
            }
            .into()
        }

        // A deletion without bounds now truncates. No key is less than a single 00.
        Old::Truncate(request) => request.into(),
        Old::DeleteRange(request) if request.start.is_empty() && request.end.is_empty() => {
            v1::DeleteRangeRequest { start: Bytes::from_static(&[0]), ..request }.into()
        }
        Old::Undrop(undrop) => return restore_dropped(view, undrop),
        Old::ResetRange(reset) => return restore_records(view, reset),
        Old::Reset(Reset { collection, revision, step_rows, note }) => {
            let whole = ResetRange { collection, revision, step_rows, note, ..Default::default() };
            return restore_records(view, whole);
        }

        Old::OpenHold(OpenHold { collection, revision, ttl_ms }) => {
            let tag = tag_of_hold(index).to_string();
            v1::CreateTagRequest { collection, tag, revision, ttl_ms, ..Default::default() }.into()
        }
        Old::RenewHold(Hold { id, ttl_ms }) => {
            let collection = collection_of_hold(view, id)?;
            let tag = tag_of_hold(id).to_string();
            let revision = (&Revision::Tag(tag_of_hold(id))).into();
            v1::CreateTagRequest { collection, tag, revision, ttl_ms, ..Default::default() }.into()
        }
        Old::CloseHold(Hold { id, .. }) => {
            let collection = collection_of_hold(view, id)?;
            let tag = tag_of_hold(id).to_string();
            v1::DropTagRequest { collection, tag, ..Default::default() }.into()
        }

        Old::ReceivePage(page) => ReceivePage { has_short_lengths: true, ..page }.into(),
        Old::DropSlot(Setting { namespace: scope, value: name }) => {
            v1::SetWatchRequest { scope, name, drop: true, ..Default::default() }.into()
        }
        Old::RenewLock(v1::ReleaseLockRequest { collection, key, fence, .. }) => {
            v1::AcquireLockRequest { collection, key, fence, ..Default::default() }.into()
        }
        Old::ReleaseLock(request) => request.into(),
        Old::LogImport(import) => return direct(Effect::LogImport(import)),
        Old::CreateTag(tag) if tag.tag.starts_with("tmp-") => {
            return direct(Effect::CreateTag(tag));
        }
        Old::DeleteRange(_) | Old::CreateTag(_) | Old::File(_) => return Ok(Successor::Same),
    };
    Ok(Successor::of(command))
}

/// The collection whose tag has replaced a hold. None if the hold has ended.
fn collection_of_hold(
    view: &dyn View,
    id: Index,
) -> Result<Option<v1::CollectionName>, StateError> {
    let wanted = tag_of_hold(id);
    for deadline in DEADLINES.with_prefix(&[Expiring::TAG]).rows(view) {
        if let (Expiring::Tag(collection_id, name), _) = deadline?
            && name == wanted
        {
            return Ok(catalog::current_name(view, collection_id)?.map(|name| (&name).into()));
        }
    }
    Ok(None)
}

fn restore_dropped(
    view: &dyn View,
    Undrop { collection, collection_id }: Undrop,
) -> Result<Successor, RequestError> {
    let name = collection_from(collection)?;
    let dropped = DROPPED.of(&name).all(view)?.into_iter();
    let wanted = dropped.filter(|(id, _)| [0, id.0].contains(&collection_id));
    let last_drop = wanted.map(|(_, at)| at.index).max();
    let (Some(index), None) = (last_drop, COLLECTIONS.get(view, &name)?) else {
        return Ok(Successor::NoEffect);
    };
    let revision = (&Revision::Index(index - 1)).into();
    Ok(Successor::of(v1::RestoreRequest {
        scope: name.to_string(),
        revision,
        ..Default::default()
    }))
}

/// A reset changed the collection that had the name. A restore prefers the one that had it at the
/// revision, so it is a successor only if they are the same.
fn restore_records(
    view: &dyn View,
    ResetRange { collection, revision, start, end, step_rows, note }: ResetRange,
) -> Result<Successor, RequestError> {
    let name = collection_from(collection)?;
    let holder = catalog::collection(view, &name)?.collection_id;
    let at = revision_from(revision.clone()).map_err(Failure::from)?;
    let whole = Restore::new((&name).into(), at, None, KeyBounds::default())?;
    if let Ok((index, reversals)) = whole.reversals(view) {
        for reversal in reversals {
            let restored = reversal.decision.theirs.map(|collection| collection.id);
            if restored != Some(holder) {
                let command = format!(
                    "which resets {name} to index {index}, when another collection had this name"
                );
                return Ok(Successor::None(command));
            }
        }
    }

    let scope = name.to_string();
    Ok(Successor::of(v1::RestoreRequest {
        scope,
        revision,
        start,
        end,
        step_rows,
        note,
        ..Default::default()
    }))
}

/// Adds an import to the commit history, which keeps the content from before it.
fn log_import(tx: &mut Transaction<'_>, import: LogImport) -> Result<(), RequestError> {
    let name = collection_from(import.collection)?;
    let entry = log::log_entry(tx, v1::log_entry::Kind::Import, note_from(import.note)?);
    let entry = v1::LogEntry { changed: import.changed, ..entry };

    // The import may have taken longer than the history reaches back.
    let before = match retention::own_revision(tx, &name, &Revision::Index(import.undo_index)) {
        Ok((_, before)) if import.undo_index > 0 => Some(before),
        Err(RequestError::State(error)) => return Err(error.into()),
        _ => None,
    };
    let id = tx.collection(&name)?.collection_id;
    Ok(log::append_to_log(tx, id, entry, before)?)
}

fn create_tag(tx: &mut Transaction<'_>, request: v1::CreateTagRequest) -> Result<(), RequestError> {
    let scope = scope_from(request.collection, &request.namespace)?;
    if let Some(client) = &tx.client {
        client.require(&scope.namespace, Permission::Own)?;
    }
    let tag = Name::parse("tag", &request.tag)?;
    let revision = revision_from(request.revision).map_err(Failure::from)?;
    retention::create_tag(tx, &scope, &tag, &revision, note_from(request.note)?, None).map(drop)
}
