//! The clients of the model, and their permissions.

use std::collections::BTreeMap;

use ratoon_model::proto::internal::v1::CreateAccessToken;
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Code, Command, Grants, Index, Name, Permission, RegisteredClient, TokenId,
};

use super::fields::{collection_in, name_of, scope_of, valid};
use super::reference::{Prediction, Reference};

/// The namespaces that a command concerns, with the permission that it needs in each. None: the
/// command is for administrators.
fn needs(command: &Command) -> Option<Vec<(Name, Permission)>> {
    let of = |collection: &Option<v1::CollectionName>| collection_in(collection).namespace;
    Some(match command {
        Command::Batch(batch) => {
            batch.writes.iter().map(|write| (of(&write.collection), Permission::Write)).collect()
        }
        Command::CreateNamespace(v1::CreateNamespaceRequest { name, .. })
        | Command::DropNamespace(v1::DropNamespaceRequest { name, .. }) => {
            vec![(name_of(name), Permission::Own)]
        }
        Command::CreateClone(clone) => {
            vec![
                (scope_of(&clone.source).namespace, Permission::Read),
                (scope_of(&clone.target).namespace, Permission::Own),
            ]
        }
        Command::CreateTag(v1::CreateTagRequest { collection, tag, .. })
        | Command::DropTag(v1::DropTagRequest { collection, tag, .. })
            if name_of(tag).is_temporary_tag() =>
        {
            vec![(of(collection), Permission::Read)]
        }
        Command::DeleteRange(v1::DeleteRangeRequest { collection, .. })
        | Command::CreateCollection(v1::CreateCollectionRequest { collection, .. })
        | Command::ConfigureCollection(v1::ConfigureCollectionRequest { collection, .. })
        | Command::DropCollection(v1::DropCollectionRequest { collection, .. })
        | Command::MaterializeCollection(v1::MaterializeCollectionRequest { collection, .. })
        | Command::CreateTag(v1::CreateTagRequest { collection, .. })
        | Command::DropTag(v1::DropTagRequest { collection, .. }) => {
            vec![(of(collection), Permission::Own)]
        }
        Command::Restore(restore) => {
            let namespace = restore.scope.split('/').next().unwrap_or_default();
            vec![(name_of(namespace), Permission::Own)]
        }
        Command::RenameCollection(rename) => {
            vec![(of(&rename.from), Permission::Own), (of(&rename.to), Permission::Own)]
        }
        Command::OpenSession(_) => Vec::new(),
        _ => return None,
    })
}

impl Reference {
    /// Whether a client may execute a command now.
    pub(super) fn authorize(&self, client: &Name, command: &Command) -> Result<(), Code> {
        let client = self.clients.get(client).ok_or(Code::ClientNotFound)?;
        if client.disabled {
            return Err(Code::Unauthenticated);
        }
        let may = match (needs(command), command) {
            _ if client.grants.admin => true,
            (Some(needs), _) => needs.iter().all(|(namespace, permission)| {
                client.grants.namespaces.get(namespace).is_some_and(|held| held >= permission)
            }),
            (None, Command::ComputeDigest(_)) => client.grants.operate,
            (None, Command::CreateAccessToken(create)) => create.client == client.name.as_str(),
            (None, Command::RevokeAccessToken(revoke)) => revoke.client == client.name.as_str(),
            (None, _) => false,
        };
        if may { Ok(()) } else { Err(Code::PermissionDenied) }
    }

    /// The first index of an existing namespace that a client may reach.
    pub(super) fn first_reachable(&self, client: Option<&Name>, namespace: &Name) -> Index {
        let is_admin = client.is_none_or(|client| self.clients[client].grants.admin);
        if is_admin { 0 } else { self.namespaces[namespace] }
    }

    /// Whether the running command may use the history that a clone inherits from this collection.
    pub(super) fn may_read_source(&self, source: u64) -> bool {
        let Some(sender) = &self.sender else { return true };
        let grants = &self.clients[sender].grants;
        if grants.admin {
            return true;
        }
        let mut names = self.collections[&source].names.iter().rev();
        let last = names.find_map(|(since, name)| Some((*since, &name.as_ref()?.namespace)));
        last.is_some_and(|(since, namespace)| {
            grants.namespaces.contains_key(namespace)
                && self.namespaces.get(namespace).is_some_and(|created| *created <= since)
        })
    }

    /// Whether the running command may change a tag that `creator` has made in a namespace.
    pub(super) fn may_change(&self, creator: Option<&Name>, namespace: &Name) -> bool {
        let Some(sender) = &self.sender else { return true };
        let grants = &self.clients[sender].grants;
        grants.admin
            || creator == Some(sender)
            || grants.namespaces.get(namespace) == Some(&Permission::Own)
    }

    pub(super) fn create_access_token(
        &mut self,
        create: &CreateAccessToken,
    ) -> Result<Prediction, Code> {
        let client = self.clients.get(&name_of(&create.client)).ok_or(Code::ClientNotFound)?;
        let id = TokenId(valid(create.secret_hash[..8].try_into()));
        self.access_tokens.insert((client.name.clone(), id));
        let expires_unix_ms = self.clock().unix_ms + create.ttl_ms;
        Ok(Prediction::exactly(&v1::CreateAccessTokenResponse {
            id: id.to_string(),
            expires_unix_ms,
            token: String::new(),
        }))
    }

    pub(super) fn revoke_access_token(
        &mut self,
        revoke: &v1::RevokeAccessTokenRequest,
    ) -> Result<Prediction, Code> {
        let token = (name_of(&revoke.client), valid(revoke.id.parse()));
        self.access_tokens.remove(&token).then_some(Prediction::Done).ok_or(Code::TokenUnknown)
    }

    pub(super) fn client_command(&mut self, command: &Command) -> Result<Prediction, Code> {
        let mut changed = self.clients.clone();
        match command {
            Command::CreateClient(create) => {
                let client = RegisteredClient::new(
                    name_of(&create.name),
                    valid(create.key[..].try_into()),
                    valid(Grants::parse(&create.grants)),
                );
                let known = changed.insert(client.name.clone(), client.clone());
                if known.is_some_and(|known| known != client) {
                    return Err(Code::AlreadyExists);
                }
            }
            Command::UpdateClient(update) => {
                let client = changed.get_mut(&name_of(&update.name)).ok_or(Code::ClientNotFound)?;
                if let Some(key) = &update.key {
                    client.key = valid(key[..].try_into());
                }
                if let Some(list) = &update.grants {
                    client.grants = valid(Grants::parse(&list.grants));
                }
                client.disabled = update.disabled.unwrap_or(client.disabled);
            }
            Command::DropClient(drop) => {
                changed.remove(&name_of(&drop.name)).ok_or(Code::ClientNotFound)?;
            }
            other => unreachable!("{other:?} is not about a client"),
        }
        if !changed.values().any(|client| client.grants.admin && !client.disabled) {
            return Err(Code::InvalidArgument);
        }
        let is_active = |client: &Option<Name>| {
            client.iter().all(|name| changed.get(name).is_some_and(|client| !client.disabled))
        };
        for collection in self.collections.values_mut() {
            collection.tags.retain(|name, tag| !name.is_temporary_tag() || is_active(&tag.client));
        }
        self.sessions.retain(|_, session| is_active(&session.client));
        self.keyed.retain(|(client, _), _| changed.contains_key(client));
        let key_in = |clients: &BTreeMap<Name, RegisteredClient>, name: &Name| {
            clients.get(name).map(|client| client.key)
        };
        self.access_tokens
            .retain(|(name, _)| key_in(&changed, name) == key_in(&self.clients, name));
        self.access_tokens
            .retain(|(name, _)| !changed[name].disabled || self.clients[name].disabled);
        self.clients = changed;
        Ok(Prediction::Done)
    }
}
