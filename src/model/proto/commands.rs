//! Builds the commands that nodes send, from the types of this crate. Nothing here validates.

use std::time::Duration;

use bytes::Bytes;
use ratoon_api::parse::milliseconds;

use super::internal::v1 as internal;
use super::keyring::encode_keyring;
use super::{failure_to_proto, v1};
use crate::types::{
    Addresses, BackupCommand, BearerToken, CollectionName, Command, Failure, FileCommand, Grants,
    Index, JoinKeys, Keyring, LayerId, MembershipChange, Name, NodeId, ReplicationAction, Scope,
    ScrubCommand, SetSlot, SettingsChange, SnapshotId, TokenId, WriteBatch,
};

include!(concat!(env!("OUT_DIR"), "/conversions.rs"));

impl From<v1::SetWatchRequest> for Command {
    fn from(watch: v1::SetWatchRequest) -> Command {
        Command::SetSlot(internal::SetSlot { watch: Some(watch), ..Default::default() })
    }
}

impl Command {
    pub const OPEN_SESSION: Command =
        Command::OpenSession(v1::OpenSessionRequest { session: None });
    pub const COMPUTE_DIGEST: Command = Command::ComputeDigest(internal::ComputeDigest {});

    pub fn write(batch: WriteBatch) -> Command {
        Command::Batch((&batch).into())
    }

    pub fn create_access_token(token: &BearerToken, ttl: Duration, grants: Vec<String>) -> Command {
        let client = token.client.to_string();
        let secret_hash = token.hash().to_vec().into();
        Command::CreateAccessToken(internal::CreateAccessToken {
            client,
            secret_hash,
            ttl_ms: milliseconds(ttl),
            grants,
        })
    }

    pub fn create_namespace(name: Name) -> Command {
        let name = name.to_string();
        Command::CreateNamespace(v1::CreateNamespaceRequest { name, session: None })
    }

    pub fn create_collection_with(name: CollectionName, settings: SettingsChange) -> Command {
        Command::CreateCollection(v1::CreateCollectionRequest {
            collection: Some((&name).into()),
            settings: Some(settings),
            session: None,
        })
    }

    pub fn set_slot(slot: SetSlot) -> Command {
        let watch = v1::SetWatchRequest {
            scope: slot.scope.to_string(),
            name: slot.name.to_string(),
            index: slot.index,
            bytes_max: slot.bytes_max,
            with_content: slot.with_content,
            ..Default::default()
        };
        let SetSlot { lag_max, published_at, is_mirror, .. } = slot;
        Command::SetSlot(internal::SetSlot {
            watch: Some(watch),
            lag_ms_max: milliseconds(lag_max),
            published_ms: published_at.as_millis(),
            is_mirror,
        })
    }

    pub fn drop_slot(namespace: Name, name: Name) -> Command {
        let scope = namespace.to_string();
        let name = name.to_string();
        v1::SetWatchRequest { scope, name, drop: true, ..Default::default() }.into()
    }

    pub fn set_remote(remote: v1::Remote, replace: bool) -> Command {
        let remote = Some(remote);
        Command::SetRemote(v1::SetRemoteRequest { remote, replace, ..Default::default() })
    }

    pub fn change_replication(scope: &Scope, action: ReplicationAction) -> Command {
        let scope = scope.to_string();
        let action = action.into();
        Command::ChangeReplication(v1::ChangeReplicationRequest {
            scope,
            action,
            ..Default::default()
        })
    }

    pub fn report_replication_failure(scope: &Scope, step: Index, failure: &Failure) -> Command {
        let scope = scope.to_string();
        let failure = Some(failure_to_proto(failure));
        Command::ReportReplicationFailure(internal::ReportReplicationFailure {
            scope,
            step,
            failure,
        })
    }

    pub fn end_copy(layer: LayerId, proved: bool) -> Command {
        Command::EndCopy(internal::EndCopy { layer: layer.0, proved })
    }

    pub fn create_client(name: Name, key: [u8; 32], grants: Grants) -> Command {
        Command::CreateClient(internal::CreateClient {
            name: name.to_string(),
            key: Bytes::copy_from_slice(&key),
            grants: grants.to_texts(),
            token_ttl_ms: None,
        })
    }

    /// Builds the command that updates a client. Arguments that are `None` change nothing.
    pub fn update_client(
        name: Name,
        key: Option<[u8; 32]>,
        grants: Option<Grants>,
        disabled: Option<bool>,
    ) -> Command {
        Command::UpdateClient(internal::UpdateClient {
            name: name.to_string(),
            key: key.map(|key| Bytes::copy_from_slice(&key)),
            grants: grants.as_ref().map(Into::into),
            disabled,
            ..Default::default()
        })
    }

    pub fn drop_client(name: Name) -> Command {
        Command::DropClient(v1::DropClientRequest { name: name.to_string(), session: None })
    }

    pub fn create_token(
        secret_hash: [u8; 32],
        ttl: Duration,
        learner: bool,
        host: String,
    ) -> Command {
        let secret_hash = Bytes::copy_from_slice(&secret_hash);
        Command::CreateToken(internal::CreateToken {
            secret_hash,
            ttl_ms: milliseconds(ttl),
            learner,
            host,
        })
    }

    pub fn revoke_token(id: TokenId) -> Command {
        Command::RevokeToken(internal::RevokeToken { id: Bytes::copy_from_slice(&id.0) })
    }

    /// Builds the command that redeems a join token, for a node that runs this release.
    pub fn redeem_token(secret_hash: [u8; 32], addresses: Addresses, keys: JoinKeys) -> Command {
        Command::RedeemToken(internal::RedeemToken {
            secret_hash: Bytes::copy_from_slice(&secret_hash),
            addresses: Some(addresses),
            keys: Some(keys),
            levels: Some(crate::types::Release::THIS.levels),
        })
    }

    pub fn rotate_authority(keyring: Keyring) -> Command {
        Command::RotateAuthority(encode_keyring(&keyring).into())
    }

    pub fn set_node_addresses(node: NodeId, addresses: Addresses) -> Command {
        internal::UpdateNode { node: node.0, addresses: Some(addresses), priority: None }.into()
    }

    pub fn set_priority(node: NodeId, priority: i32) -> Command {
        internal::UpdateNode { node: node.0, addresses: None, priority: Some(priority) }.into()
    }

    pub fn change_membership(change: MembershipChange) -> Command {
        Command::ChangeMembership(change.into())
    }

    /// Builds the command that sets a receiver's pin. `snapshot` is the snapshot being pulled and
    /// its source, once they are known.
    pub fn set_pin(
        receiver: NodeId,
        index: Index,
        snapshot: Option<(SnapshotId, NodeId)>,
    ) -> Command {
        Command::SetPin(internal::SetPin {
            receiver: receiver.0,
            index,
            snapshot_id: snapshot.map_or(Bytes::new(), |(id, _)| Bytes::copy_from_slice(&id.0)),
            source: snapshot.map_or(0, |(_, source)| source.0),
        })
    }

    pub fn release_pin(receiver: NodeId) -> Command {
        Command::ReleasePin(internal::ReleasePin { receiver: receiver.0 })
    }

    pub fn step_clock(by_ms: i64, is_confirmed: bool) -> Command {
        Command::StepClock(internal::StepClock { by_ms, is_confirmed })
    }
}

impl From<FileCommand> for Command {
    fn from(kind: FileCommand) -> Command {
        Command::File(internal::FileCommand { kind: Some(kind) })
    }
}

impl From<BackupCommand> for Command {
    fn from(kind: BackupCommand) -> Command {
        Command::Backup(internal::BackupCommand { kind: Some(kind) })
    }
}

impl From<ScrubCommand> for Command {
    fn from(kind: ScrubCommand) -> Command {
        Command::Scrub(internal::ScrubCommand { kind: Some(kind) })
    }
}

impl internal::FeedCursor {
    /// The newest index of which its reader has seen something.
    pub fn read_at(&self) -> Index {
        self.min_index.max(self.index.saturating_sub(1))
    }
}

impl internal::LayerAt {
    pub fn layer(&self) -> LayerId {
        LayerId(self.layer)
    }
}
