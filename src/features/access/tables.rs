//! The tables of credentials and guests. The store has the table of clients.

use bincode::{BorrowDecode, Encode};
use ratoon_model::proto::internal::v1::S3Key;
use ratoon_model::proto::v1;
use ratoon_model::types::{CommitTime, Name, Risk, TokenId};
use ratoon_store::table::{AnyTable, Fate, Table};

pub const ALL: &[&dyn AnyTable] =
    &[&ACCESS_TOKENS, &TOKEN_RESTRICTIONS, &ENROLLMENT_TOKENS, &S3_KEYS, &INVITATIONS];

/// By client and id.
pub const ACCESS_TOKENS: Table<(Name, TokenId), TokenRow> = Table::of_rows(
    0x27,
    Fate::Shown(Risk::AccessTokens, |(client, id), _| vec![format!("{id} of {client}")]),
);
/// The grants of the access tokens that have fewer permissions than their client.
pub const TOKEN_RESTRICTIONS: Table<(Name, TokenId), v1::Grants> =
    Table::of_messages(0x2a, Fate::Kept);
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

ratoon_model::formats! {
    TokenRow = "access token row", 1;
    Invitation = "invitation row", 1;
}
