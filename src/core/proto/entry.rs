//! Converts requests in the raft log. The commands of clients are the requests of the public API
//! without their session; commands that only nodes send have their own messages.

use bytes::Bytes;

use super::commands::client_from;
use super::internal::v1 as wire;
use super::keyring::{decode_keyring, encode_keyring};
use super::membership::addresses_from;
use super::{DecodeError, v1};
use super::{node_id, session_from};
use crate::limits::{ADDRESS_BYTES_MAX, NODE_KEY_BYTES_MAX};
use crate::types::{
    ClientCommand, CollectCommand, CollectionCommand, Command, Digest, Grants, LinkCommand,
    NamespaceCommand, NodeId, Principal, Request, RetentionCommand, SnapshotId, TokenId, Trim,
};

impl From<&Request> for wire::Request {
    fn from(request: &Request) -> Self {
        wire::Request {
            session: request.session,
            client: request.client.as_ref().map(|it| it.name.to_string()).unwrap_or_default(),
            client_key: request.client.as_ref().map_or(0, |it| u64::from_le_bytes(it.key)),
            command: Some((&request.command).into()),
        }
    }
}

impl TryFrom<wire::Request> for Request {
    type Error = DecodeError;

    fn try_from(message: wire::Request) -> Result<Self, DecodeError> {
        let command = known(message.command)?;
        let client = match &*message.client {
            "" => None,
            name => {
                Some(Principal { name: client_from(name)?, key: message.client_key.to_le_bytes() })
            }
        };
        let session = session_from(message.session)?;
        Ok(Request { session, client, command: command.try_into()? })
    }
}

impl From<&Command> for wire::request::Command {
    fn from(command: &Command) -> Self {
        use wire::request::Command as To;
        match command {
            Command::Namespace(command) => command.into(),
            Command::Collection(command) => command.into(),
            Command::Retention(command) => command.into(),
            Command::Client(command) => command.into(),
            Command::Collect(command) => command.into(),
            Command::Change(command) => command.into(),
            Command::Link(scope, command) => super::changes::link_message(scope, command),
            Command::SetRemote { remote, replace, .. } => To::SetRemote(v1::SetRemoteRequest {
                remote: Some(v1::Remote::clone(remote)),
                replace: *replace,
                ..v1::SetRemoteRequest::default()
            }),
            Command::ResumeRemote(name) => To::SetRemote(v1::SetRemoteRequest {
                remote: Some(v1::Remote { name: name.to_string(), ..v1::Remote::default() }),
                resume: true,
                ..v1::SetRemoteRequest::default()
            }),
            Command::File(it) => To::File(wire::FileCommand { kind: Some((**it).clone()) }),
            Command::Scrub(it) => To::Scrub(wire::ScrubCommand { kind: Some((**it).clone()) }),
            Command::Backup(it) => To::Backup(wire::BackupCommand { kind: Some((**it).clone()) }),
            Command::DeleteRange(range) => To::DeleteRange(range.into()),
            Command::Write(batch) => To::Write(batch.into()),
            Command::OpenSession => To::OpenSession(v1::OpenSessionRequest {}),
            Command::CreateToken { secret_hash, ttl_ms, learner, host } => {
                To::CreateToken(wire::CreateToken {
                    secret_hash: Bytes::copy_from_slice(secret_hash),
                    ttl_ms: *ttl_ms,
                    learner: *learner,
                    host: host.clone(),
                })
            }
            Command::RevokeToken(id) => {
                To::RevokeToken(wire::RevokeToken { id: Bytes::copy_from_slice(&id.0) })
            }
            Command::RedeemToken { secret_hash, addresses, keys } => {
                To::RedeemToken(wire::RedeemToken {
                    secret_hash: Bytes::copy_from_slice(secret_hash),
                    addresses: Some(addresses.clone()),
                    keys: Some(wire::JoinKeys::clone(keys)),
                })
            }
            Command::RotateAuthority(keyring) => {
                To::RotateAuthority(encode_keyring(keyring).into())
            }
            Command::SetNodeAddresses { node, addresses } => {
                let (node, addresses) = (node.0, Some(addresses.clone()));
                To::SetNodeAddresses(wire::SetNodeAddresses { node, addresses })
            }
            Command::AddLearner(node) => To::AddLearner(wire::AddLearner { node: node.0 }),
            Command::PromoteNode(node) => To::PromoteNode(wire::PromoteNode { node: node.0 }),
            Command::RemoveNode(node) => To::RemoveNode(wire::RemoveNode { node: node.0 }),
            Command::SetPin { receiver, index, snapshot } => To::SetPin(wire::SetPin {
                receiver: receiver.0,
                index: *index,
                snapshot_id: snapshot.map_or(Bytes::new(), |(id, _)| Bytes::copy_from_slice(&id.0)),
                source: snapshot.map_or(0, |(_, source)| source.0),
            }),
            Command::ReleasePin(node) => To::ReleasePin(wire::ReleasePin { receiver: node.0 }),
            Command::ComputeDigest => To::ComputeDigest(wire::ComputeDigest {}),
            Command::StepClock { by_ms, is_confirmed } => {
                To::StepClock(wire::StepClock { by_ms: *by_ms, is_confirmed: *is_confirmed })
            }
        }
    }
}

impl From<&NamespaceCommand> for wire::request::Command {
    fn from(command: &NamespaceCommand) -> Self {
        let session = None;
        match command {
            NamespaceCommand::Create(name) => {
                let name = name.to_string();
                Self::CreateNamespace(v1::CreateNamespaceRequest { name, session })
            }
            NamespaceCommand::Drop(name) => {
                let name = name.to_string();
                Self::DropNamespace(v1::DropNamespaceRequest { name, session })
            }
            NamespaceCommand::Clone { source, target, moment } => {
                let (source, target) = (source.to_string(), target.to_string());
                let moment = moment.into();
                Self::CloneNamespace(v1::CloneNamespaceRequest { source, target, moment, session })
            }
        }
    }
}

impl From<&CollectionCommand> for wire::request::Command {
    fn from(command: &CollectionCommand) -> Self {
        let session = None;
        match command {
            CollectionCommand::Create { name, settings } => {
                let (collection, settings) = (Some(name.into()), Some(settings.clone()));
                Self::CreateCollection(v1::CreateCollectionRequest {
                    collection,
                    session,
                    settings,
                })
            }
            CollectionCommand::Configure { name, settings } => {
                let (collection, settings) = (Some(name.into()), Some(settings.clone()));
                Self::ConfigureCollection(v1::ConfigureCollectionRequest {
                    collection,
                    settings,
                    session,
                })
            }
            CollectionCommand::Rename { from, to } => {
                let (from, to) = (Some(from.into()), Some(to.into()));
                Self::RenameCollection(v1::RenameCollectionRequest { from, to, session })
            }
            CollectionCommand::Drop { name, dependants } => {
                let (collection, dependants) = (Some(name.into()), (*dependants).into());
                Self::DropCollection(v1::DropCollectionRequest { collection, session, dependants })
            }
            CollectionCommand::Undrop { name, collection_id } => {
                let (collection, collection_id) = (Some(name.into()), collection_id.unwrap_or(0));
                Self::UndropCollection(v1::UndropCollectionRequest {
                    collection,
                    collection_id,
                    session,
                })
            }
            CollectionCommand::Truncate(name) => {
                let collection = Some(name.into());
                Self::TruncateCollection(v1::TruncateCollectionRequest { collection, session })
            }
            CollectionCommand::Clone(clone) => Self::CloneCollection(clone.into()),
            CollectionCommand::Materialize { name, wanted } => {
                let (collection, cancel) = (Some(name.into()), !wanted);
                Self::MaterializeCollection(v1::MaterializeCollectionRequest {
                    collection,
                    cancel,
                    session,
                })
            }
        }
    }
}

impl From<&RetentionCommand> for wire::request::Command {
    fn from(command: &RetentionCommand) -> Self {
        let session = None;
        match command {
            RetentionCommand::CreateTag(tag) => Self::CreateTag(tag.into()),
            RetentionCommand::DropTag { collection, tag } => {
                let (collection, tag) = (Some(collection.into()), tag.to_string());
                Self::DropTag(v1::DropTagRequest { collection, tag, session })
            }
            RetentionCommand::OpenLease(lease) => Self::OpenLease(lease.into()),
            RetentionCommand::RenewLease { lease, ttl_ms } => {
                let (lease, ttl_ms) = (*lease, *ttl_ms);
                Self::RenewLease(v1::RenewLeaseRequest { lease, ttl_ms, session })
            }
            RetentionCommand::CloseLease(lease) => {
                Self::CloseLease(v1::CloseLeaseRequest { lease: *lease, session })
            }
        }
    }
}

impl From<&ClientCommand> for wire::request::Command {
    fn from(command: &ClientCommand) -> Self {
        match command {
            ClientCommand::Create { name, key, grants } => {
                let (name, key) = (name.to_string(), Bytes::copy_from_slice(key));
                Self::CreateClient(wire::CreateClient { name, key, grants: grants.to_texts() })
            }
            ClientCommand::Update { name, key, grants, disabled } => {
                Self::UpdateClient(wire::UpdateClient {
                    name: name.to_string(),
                    key: key.as_ref().map(|key| Bytes::copy_from_slice(key)),
                    grants: grants.as_ref().map(Into::into),
                    disabled: *disabled,
                })
            }
            ClientCommand::Drop(name) => {
                Self::DropClient(wire::DropClient { name: name.to_string() })
            }
        }
    }
}

impl From<&CollectCommand> for wire::request::Command {
    fn from(command: &CollectCommand) -> Self {
        match command.clone() {
            CollectCommand::Purge(purge) => Self::Purge(purge),
            CollectCommand::Trim(Trim::Changes { layer, to }) => {
                Self::TrimChanges(wire::TrimChanges { layer, to })
            }
            CollectCommand::Trim(Trim::Times { to_ms }) => {
                Self::TrimTimes(wire::TrimTimes { to_ms })
            }
            CollectCommand::Advance(step) => Self::AdvanceLayer(step),
            CollectCommand::Copy(step) => Self::CopyBelow(step),
            CollectCommand::EndCopy { layer, proved } => {
                Self::EndCopy(wire::EndCopy { layer, proved })
            }
        }
    }
}

impl TryFrom<wire::request::Command> for Command {
    type Error = DecodeError;

    #[allow(clippy::too_many_lines, reason = "a table with a row for each command")]
    fn try_from(message: wire::request::Command) -> Result<Self, DecodeError> {
        use wire::request::Command as From;
        match message {
            From::CreateNamespace(request) => request.try_into(),
            From::DropNamespace(request) => request.try_into(),
            From::CloneNamespace(request) => request.try_into(),
            From::CreateCollection(request) => request.try_into(),
            From::ConfigureCollection(request) => request.try_into(),
            From::RenameCollection(request) => request.try_into(),
            From::DropCollection(request) => request.try_into(),
            From::UndropCollection(request) => request.try_into(),
            From::TruncateCollection(request) => request.try_into(),
            From::CloneCollection(request) => request.try_into(),
            From::MaterializeCollection(request) => request.try_into(),
            From::CreateTag(request) => request.try_into(),
            From::DropTag(request) => request.try_into(),
            From::OpenLease(request) => request.try_into(),
            From::RenewLease(request) => request.try_into(),
            From::CloseLease(request) => request.try_into(),
            From::DeleteRange(request) => request.try_into(),
            From::Write(request) => request.try_into(),
            From::CreateClient(request) => request.try_into(),
            From::UpdateClient(request) => request.try_into(),
            From::DropClient(request) => request.try_into(),
            From::SetSlot(request) => request.try_into(),
            From::DropSlot(request) => request.try_into(),
            From::Merge(request) => request.try_into(),
            From::Reset(request) => request.try_into(),
            From::SetRemote(request) => request.try_into(),
            From::StartLink(request) => request.try_into(),
            From::ChangeLink(request) => request.try_into(),
            From::ReceivePage(request) => request.try_into(),
            From::ReportLinkFailure(request) => request.try_into(),
            From::Fence(request) => request.try_into(),
            From::Upload(it) => {
                let command = it.end_step.map_or(LinkCommand::StartUpload, LinkCommand::EndUpload);
                Ok(Command::Link(it.scope.parse()?, command))
            }
            From::LinkProgress(wire::LinkProgress { scope, step, awaited, new_bytes }) => {
                let awaited = awaited.unwrap_or_default();
                Ok(Command::Link(
                    scope.parse()?,
                    LinkCommand::Progress { step, awaited, new_bytes },
                ))
            }
            From::File(it) => Ok(Command::File(known(it.kind)?.into())),
            From::Scrub(it) => Ok(Command::Scrub(known(it.kind)?.into())),
            From::Backup(it) => Ok(Command::Backup(known(it.kind)?.into())),
            From::AdvanceLayer(step) => Ok(CollectCommand::Advance(step).into()),
            From::Purge(purge) => Ok(CollectCommand::Purge(purge).into()),
            From::TrimChanges(wire::TrimChanges { layer, to }) => {
                Ok(CollectCommand::Trim(Trim::Changes { layer, to }).into())
            }
            From::TrimTimes(wire::TrimTimes { to_ms }) => {
                Ok(CollectCommand::Trim(Trim::Times { to_ms }).into())
            }
            From::CopyBelow(step) => Ok(CollectCommand::Copy(step).into()),
            From::EndCopy(wire::EndCopy { layer, proved }) => {
                Ok(CollectCommand::EndCopy { layer, proved }.into())
            }
            From::OpenSession(v1::OpenSessionRequest {}) => Ok(Command::OpenSession),
            From::CreateToken(it) => Ok(Command::CreateToken {
                secret_hash: hash("secret hash", &it.secret_hash)?,
                ttl_ms: it.ttl_ms,
                learner: it.learner,
                host: host_from(it.host)?,
            }),
            From::RevokeToken(it) => match <[u8; 8]>::try_from(&it.id[..]) {
                Ok(id) => Ok(Command::RevokeToken(TokenId(id))),
                Err(_) => Err(DecodeError::refused("the id of a token does not have 8 bytes")),
            },
            From::RedeemToken(request) => request.try_into(),
            From::RotateAuthority(it) => Ok(Command::RotateAuthority(decode_keyring(&it)?.into())),
            From::SetNodeAddresses(it) => Ok(Command::SetNodeAddresses {
                node: node_id(it.node)?,
                addresses: addresses_from(it.addresses)?,
            }),
            From::AddLearner(it) => Ok(Command::AddLearner(node_id(it.node)?)),
            From::PromoteNode(it) => Ok(Command::PromoteNode(node_id(it.node)?)),
            From::RemoveNode(it) => Ok(Command::RemoveNode(node_id(it.node)?)),
            From::SetPin(it) => Ok(Command::SetPin {
                receiver: node_id(it.receiver)?,
                index: it.index,
                snapshot: pinned_snapshot(&it.snapshot_id, it.source)?,
            }),
            From::ReleasePin(it) => Ok(Command::ReleasePin(node_id(it.receiver)?)),
            From::ComputeDigest(wire::ComputeDigest {}) => Ok(Command::ComputeDigest),
            From::StepClock(wire::StepClock { by_ms, is_confirmed }) => {
                Ok(Command::StepClock { by_ms, is_confirmed })
            }
        }
    }
}

impl TryFrom<wire::RedeemToken> for Command {
    type Error = DecodeError;

    fn try_from(message: wire::RedeemToken) -> Result<Self, DecodeError> {
        let keys = Box::new(message.keys.unwrap_or_default());
        let parts = [&keys.key, &keys.encryption_key, &keys.encrypted_secret];
        if parts.iter().any(|part| part.len() > NODE_KEY_BYTES_MAX) {
            return Err(DecodeError::refused("a key of the joining node is too large"));
        }
        let secret_hash = hash("secret hash", &message.secret_hash)?;
        Ok(Command::RedeemToken {
            secret_hash,
            addresses: addresses_from(message.addresses)?,
            keys,
        })
    }
}

impl TryFrom<wire::CreateClient> for Command {
    type Error = DecodeError;

    fn try_from(message: wire::CreateClient) -> Result<Self, DecodeError> {
        let (name, key) = (client_from(&message.name)?, hash("key's hash", &message.key)?);
        Ok(ClientCommand::Create { name, key, grants: Grants::parse(&message.grants)? }.into())
    }
}

impl TryFrom<wire::UpdateClient> for Command {
    type Error = DecodeError;

    fn try_from(message: wire::UpdateClient) -> Result<Self, DecodeError> {
        let wire::UpdateClient { name, key, grants, disabled } = message;
        let update = ClientCommand::Update {
            name: client_from(&name)?,
            key: key.map(|key| hash("key's hash", &key)).transpose()?,
            grants: grants.map(|it| Grants::parse(&it.grants)).transpose()?,
            disabled,
        };
        Ok(update.into())
    }
}

impl TryFrom<wire::DropClient> for Command {
    type Error = DecodeError;

    fn try_from(message: wire::DropClient) -> Result<Self, DecodeError> {
        Ok(ClientCommand::Drop(client_from(&message.name)?).into())
    }
}

/// A command that only a newer release knows decodes as None.
fn known<T>(command: Option<T>) -> Result<T, DecodeError> {
    command.ok_or_else(|| DecodeError::unknown("a command", "of this kind"))
}

fn host_from(host: String) -> Result<String, DecodeError> {
    match host.len() {
        0..=ADDRESS_BYTES_MAX => Ok(host),
        bytes => Err(DecodeError::refused(format!("the host has {bytes} bytes"))),
    }
}

fn hash(what: &'static str, bytes: &[u8]) -> Result<[u8; 32], DecodeError> {
    <[u8; 32]>::try_from(bytes).map_err(|_| {
        DecodeError::refused(format!("the {what} has {} bytes, expected 32", bytes.len()))
    })
}

fn pinned_snapshot(id: &[u8], source: u64) -> Result<Option<(SnapshotId, NodeId)>, DecodeError> {
    match (id.is_empty(), source) {
        (true, 0) => Ok(None),
        (true, _) => Err(DecodeError::refused("a pin names a source but no snapshot")),
        (false, source) => Ok(Some((Digest(hash("snapshot id", id)?), node_id(source)?))),
    }
}
