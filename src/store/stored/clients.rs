//! Rows of clients: their credentials, their sessions, and the audit log.

use bincode::{BorrowDecode, Encode};
use ratoon_model::codec::DecodeError;
use ratoon_model::types;
use ratoon_model::types::UnixTime;

/// A client that may use the cluster; its name is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Client {
    /// Hash of its public key.
    pub key: [u8; 32],
    /// The grants as text, sorted.
    pub grants: Vec<String>,
    pub disabled: bool,
    /// How long the mirrors of this client may be silent without a health condition.
    pub expected_absence_ms: u64,
}

impl From<&types::RegisteredClient> for Client {
    fn from(client: &types::RegisteredClient) -> Self {
        Client {
            key: client.key,
            grants: client.grants.to_texts(),
            disabled: client.disabled,
            expected_absence_ms: 0,
        }
    }
}

impl Client {
    /// Converts the row whose key is `name`.
    pub fn into_client(self, name: types::Name) -> Result<types::RegisteredClient, DecodeError> {
        let Client { key, grants, disabled, .. } = self;
        let client = types::RegisteredClient::new(name, key, types::Grants::parse(&grants)?);
        Ok(types::RegisteredClient { disabled, ..client })
    }
}

/// An administrative change; its index is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct AuditEntry {
    /// Commit time.
    pub unix_time: UnixTime,
    /// The client that made it; empty: a node.
    pub client: String,
    /// The kind of change in human-readable form, like `drop collection`.
    pub action: String,
    /// What was changed.
    pub object: String,
}

/// The entries of one client in one part of the audit log; part and client are the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct AuditShare {
    /// The number of entries; never 0.
    pub entries: u64,
    /// A lower bound of the indexes of these entries.
    pub from: u64,
}

/// A client session; its id is the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Session {
    /// The client that opened it; empty: a node.
    pub client: String,
    /// Index of the last entry that used it.
    pub last_use: u64,
    /// Sequence of the last command executed; 0 before the first.
    pub sequence: u64,
    /// The cached response to that command.
    pub outcome: Option<Answer>,
}

/// An idempotency key; its client and its number are the key of the row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct UsedKey(pub u64);

/// The cached response to a command.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Answer {
    /// Index at which the command was executed.
    pub index: u64,
    /// The beginning of the command's digest, which distinguishes a retry from a different command.
    pub command: [u8; 16],
    pub outcome: Outcome,
}

/// The result of a command.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub enum Outcome {
    /// The encoded response.
    Succeeded(Vec<u8>),
    Failed {
        /// The name of the error code.
        code: String,
        /// Whether to retry: 0 never, 1 later, 2 unknown.
        retry: u8,
        message: String,
        hint: String,
    },
}
