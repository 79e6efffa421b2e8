//! The tables of quotas.

use bincode::{BorrowDecode, Encode};
use ratoon_model::types::{NamespacePattern, Risk};
use ratoon_store::stored::Charge;
use ratoon_store::table::{AnyTable, Fate, Table};

pub const ALL: &[&dyn AnyTable] = &[&ACCOUNTS, &PREFIX_LENGTHS];

pub const ACCOUNTS: Table<NamespacePattern, Account> =
    Table::of_rows(0x60, Fate::Shown(Risk::Quotas, |pattern, _| vec![pattern.to_string()]));
pub const PREFIX_LENGTHS: Table<(), PrefixLengths> = Table::of_rows(0x61, Fate::Kept);

/// A quota with its exact use; its pattern is the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub struct Account {
    pub bytes_max: u64,
    pub charge: Charge,
}

/// The lengths of the prefixes that have an account, ascending.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct PrefixLengths(pub Vec<u8>);

ratoon_model::formats! {
    Account = "account row", 1;
    PrefixLengths = "prefix lengths row", 1;
}
