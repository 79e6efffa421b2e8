//! Converts requests about namespaces, collections, tags and leases to commands and back.
//!
//! Clients send the same messages that the log contains. Names, lengths and numbers are checked
//! here; whether a collection exists is checked when the command is applied.

use super::changes::{enumerated, set_remote, start_link};
use super::{DecodeError, v1};
use super::{collection_from, invalid, moment_from, settings_from};
use crate::limits;
use crate::types::{
    ChangeCommand, CloneCollection, CollectionCommand, Command, CreateTag, Failure, LinkCommand,
    Name, NamespaceCommand, OpenLease, RegisteredClient, RetentionCommand, SettingsChange,
};

/// Maps each request to its command.
macro_rules! commands {
    ($($type:ident => |$request:ident| $command:expr;)*) => {
        $(impl TryFrom<v1::$type> for Command {
            type Error = DecodeError;

            fn try_from($request: v1::$type) -> Result<Self, DecodeError> {
                Ok($command.into())
            }
        })*
    };
}

commands! {
    CreateNamespaceRequest => |request| NamespaceCommand::Create(namespace_from(&request.name)?);
    DropNamespaceRequest => |request| NamespaceCommand::Drop(namespace_from(&request.name)?);
    CloneNamespaceRequest => |request| NamespaceCommand::Clone {
        source: namespace_from(&request.source)?,
        target: namespace_from(&request.target)?,
        moment: moment_from(request.moment)?,
    };
    CreateCollectionRequest => |request| CollectionCommand::Create {
        name: collection_from(request.collection)?,
        settings: settings_from(request.settings)?,
    };
    ConfigureCollectionRequest => |request| CollectionCommand::Configure {
        name: collection_from(request.collection)?,
        settings: some_settings(request.settings)?,
    };
    RenameCollectionRequest => |request| CollectionCommand::Rename {
        from: collection_from(request.from)?,
        to: collection_from(request.to)?,
    };
    DropCollectionRequest => |request| CollectionCommand::Drop {
        name: collection_from(request.collection)?,
        dependants: enumerated("dependants", request.dependants)?,
    };
    UndropCollectionRequest => |request| CollectionCommand::Undrop {
        name: collection_from(request.collection)?,
        collection_id: (request.collection_id > 0).then_some(request.collection_id),
    };
    TruncateCollectionRequest => |request| {
        CollectionCommand::Truncate(collection_from(request.collection)?)
    };
    CloneCollectionRequest => |request| CollectionCommand::Clone(CloneCollection {
        source: collection_from(request.source)?,
        moment: moment_from(request.moment)?,
        target: collection_from(request.target)?,
        settings: settings_from(request.settings)?,
    });
    MaterializeCollectionRequest => |request| CollectionCommand::Materialize {
        name: collection_from(request.collection)?,
        wanted: !request.cancel,
    };
    CreateTagRequest => |request| RetentionCommand::CreateTag(CreateTag {
        collection: collection_from(request.collection)?,
        tag: Name::parse("tag", &request.tag)?,
        moment: moment_from(request.moment)?,
    });
    DropTagRequest => |request| RetentionCommand::DropTag {
        collection: collection_from(request.collection)?,
        tag: Name::parse("tag", &request.tag)?,
    };
    OpenLeaseRequest => |request| RetentionCommand::OpenLease(OpenLease {
        collection: collection_from(request.collection)?,
        moment: moment_from(request.moment)?,
        ttl_ms: ttl_from(request.ttl_ms)?,
        bytes_max: growth_from(request.bytes_max)?,
    });
    RenewLeaseRequest => |request| RetentionCommand::RenewLease {
        lease: lease_from(request.lease)?,
        ttl_ms: ttl_from(request.ttl_ms)?,
    };
    CloseLeaseRequest => |request| RetentionCommand::CloseLease(lease_from(request.lease)?);
    DropSlotRequest => |request| ChangeCommand::DropSlot {
        namespace: namespace_from(&request.namespace)?,
        name: Name::parse("slot", &request.name)?,
    };
    MergeRequest => |request| ChangeCommand::Merge {
        clone: collection_from(request.clone)?,
        on_conflict: enumerated("on_conflict", request.on_conflict)?,
        step_rows: request.step_rows,
    };
    ResetRequest => |request| ChangeCommand::Reset {
        collection: collection_from(request.collection)?,
        moment: moment_from(request.moment)?,
        step_rows: request.step_rows,
    };
    SetRemoteRequest => |request| set_remote(request)?;
    StartLinkRequest => |request| start_link(request)?;
    ChangeLinkRequest => |request| Command::Link(
        request.scope.parse()?,
        LinkCommand::Change(enumerated("action", request.action)?),
    );
}

pub fn namespace_from(text: &str) -> Result<Name, Failure> {
    Name::parse("namespace", text)
}

pub fn client_from(text: &str) -> Result<Name, Failure> {
    Name::parse("client", text)
}

impl From<&RegisteredClient> for v1::Client {
    fn from(client: &RegisteredClient) -> Self {
        let (name, grants) = (client.name.to_string(), client.grants.to_texts());
        v1::Client { name, grants, disabled: client.disabled }
    }
}

fn some_settings(message: Option<SettingsChange>) -> Result<SettingsChange, Failure> {
    match settings_from(message)? {
        change if change == SettingsChange::default() => {
            Err(invalid("the request has no settings to change"))
        }
        change => Ok(change),
    }
}

fn lease_from(id: u64) -> Result<u64, Failure> {
    match id {
        0 => Err(invalid("a lease id is never 0").hint("use the id that OpenLease returned")),
        id => Ok(id),
    }
}

fn ttl_from(ttl_ms: u64) -> Result<u64, Failure> {
    match ttl_ms {
        1..=limits::LEASE_TTL_MS_MAX => Ok(ttl_ms),
        _ => {
            let limit = limits::LEASE_TTL_MS_MAX;
            Err(invalid(format!("ttl_ms is {ttl_ms}, but must be 1 to {limit}")))
        }
    }
}

fn growth_from(bytes_max: u64) -> Result<u64, Failure> {
    match bytes_max {
        0 => Err(invalid("bytes_max is 0: the next write would end the lease")
            .hint("set it to the number of bytes by which the collection may grow")),
        bytes_max => Ok(bytes_max),
    }
}

impl TryFrom<v1::BatchRequest> for Command {
    type Error = DecodeError;

    fn try_from(request: v1::BatchRequest) -> Result<Self, DecodeError> {
        Ok(Command::Write(request.try_into()?))
    }
}

impl TryFrom<v1::DeleteRangeRequest> for Command {
    type Error = DecodeError;

    fn try_from(request: v1::DeleteRangeRequest) -> Result<Self, DecodeError> {
        Ok(Command::DeleteRange(request.try_into()?))
    }
}
