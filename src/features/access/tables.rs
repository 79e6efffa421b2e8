//! The tables of credentials and guests. The store has the table of clients.

use bincode::{BorrowDecode, Encode};
use ratoon_model::proto::internal::v1::S3Key;
use ratoon_model::proto::v1;
use ratoon_model::types::{CommitTime, Index, Name, Permission, Risk, TokenId};
use ratoon_store::StateError;
use ratoon_store::table::{AnyTable, Fate, Table};

pub const ALL: &[&dyn AnyTable] = &[
    &ACCESS_TOKENS,
    &TOKEN_RESTRICTIONS,
    &TOKEN_PARENTS,
    &ENROLLMENT_TOKENS,
    &S3_KEYS,
    &INVITATIONS,
    &ENDED_GRANTS,
];

/// By client and id.
pub const ACCESS_TOKENS: Table<(Name, TokenId), TokenRow> = Table::of_rows(
    0x27,
    Fate::Shown(Risk::AccessTokens, |(client, id), _| vec![format!("{id} of {client}")]),
);
/// The grants of the access tokens that have fewer permissions than their client.
pub const TOKEN_RESTRICTIONS: Table<(Name, TokenId), v1::Grants> =
    Table::of_messages(0x2a, Fate::Kept);
/// The access tokens that were made with another one.
pub const TOKEN_PARENTS: Table<(Name, TokenId), TokenParent> = Table::of_rows(0x72, Fate::Kept);
/// By client: the last one that it was given.
pub const ENROLLMENT_TOKENS: Table<Name, TokenRow> = Table::of_rows(0x2c, Fate::Kept);
/// By client.
pub const S3_KEYS: Table<Name, S3Key> =
    Table::of_messages(0x41, Fate::Shown(Risk::S3Keys, |client, _| vec![client.to_string()]));
/// By guest and namespace.
pub const INVITATIONS: Table<(Name, Name), Invitation> = Table::of_rows(
    0x2b,
    Fate::Shown(Risk::Guests, |(guest, namespace), _| vec![format!("{guest} in {namespace}")]),
);
/// By client, the oldest first. See `ended_grants.rs`.
pub const ENDED_GRANTS: Table<Name, EndedGrants> = Table::of_rows(0x73, Fate::Kept);

/// An access token or an enrollment token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct TokenRow {
    pub hash: [u8; 32],
    pub expires: CommitTime,
}

/// The permission of a guest in a clone; client and namespace are the key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Invitation {
    /// The permission, spelled as in a grant.
    pub permission: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct TokenParent {
    pub client: String,
    pub id: [u8; 8],
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct EndedGrants(pub Vec<EndedGrant>);

/// A permission in a namespace that was dropped.
#[derive(Clone, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct EndedGrant {
    pub namespace: String,
    /// The life of the namespace, which tells it from its namesakes.
    pub created_index: Index,
    pub dropped_index: Index,
    pub holder: Holder,
    /// Spelled as in a grant.
    pub permission: String,
}

/// Where a client has a permission.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub enum Holder {
    Grants,
    Invitation,
    /// In the restriction of the access token with this id.
    Token([u8; 8]),
}

ratoon_model::formats! {
    TokenParent = "token parent row", 1;
    EndedGrants = "ended grants row", 1;
    TokenRow = "access token row", 1;
    Invitation = "invitation row", 1;
}

pub(crate) fn stored_name(text: &str) -> Result<Name, StateError> {
    Name::parse("name", text).map_err(|failure| StateError::corrupt(failure.message))
}

pub(crate) fn stored_permission(text: &str) -> Result<Permission, StateError> {
    text.parse().map_err(|failure| StateError::corrupt(format!("a permission: {failure}")))
}
