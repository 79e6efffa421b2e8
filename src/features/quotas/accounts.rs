//! The *account* of a quota: its limit, and the sum of the charges of all namespaces that its pattern matches.
//!
//! An account is counted once, when it is opened. From then on, every entry keeps it exact. A write
//! finds its accounts without a scan: one row lists the lengths of all prefixes that have an
//! account.

use std::collections::BTreeSet;

use ratoon_model::kv::View;
use ratoon_model::limits::{MIB, NAMESPACES_MAX, PACK_BYTES_MAX};
use ratoon_model::proto::v1;
use ratoon_model::types::{CollectionId, Name, NamespacePattern};
use ratoon_store::catalog;
use ratoon_store::error::{RequestError, StateError, limit_reached};
use ratoon_store::stored::Charge;
use ratoon_store::tables::COUNTERS;
use ratoon_store::transaction::Transaction;

use super::{charges, clamped};
use crate::tables::{ACCOUNTS, Account, PREFIX_LENGTHS, PrefixLengths};

/// The share of a quota from which space counts as scarce, so that any garbage is worth collecting.
const SCARCE_PERCENT: u64 = 50;
/// The minimum allowance, so that even the smallest quota has room for a few thousand collections
/// and tags.
const ALLOWANCE_BYTES_MIN: u64 = MIB as u64;

impl Account {
    /// The allowance: the limit that applies to each of metadata, the change log and deleted
    /// content.
    pub(super) fn allowance(&self) -> u64 {
        self.bytes_max.max(ALLOWANCE_BYTES_MIN)
    }

    fn reaches(&self, percent: u64) -> bool {
        self.charge.total() * 100 >= i128::from(self.bytes_max) * i128::from(percent)
    }

    fn describe(&self, pattern: &NamespacePattern) -> v1::Quota {
        v1::Quota {
            bytes_max: self.bytes_max,
            used_bytes: clamped(self.charge.total()),
            uploaded_bytes: clamped(self.charge.uploaded_bytes),
            metadata_bytes: clamped(self.charge.metadata_bytes),
            deleted_bytes: clamped(self.charge.deleted_bytes),
            pattern: matches!(pattern, NamespacePattern::Prefix(_)).then(|| pattern.to_string()),
        }
    }
}

/// Of the quotas that cover a namespace, the one with the least room.
pub fn quota_of(view: &dyn View, namespace: &Name) -> Result<Option<v1::Quota>, StateError> {
    let tightest = covering(view, namespace)?
        .into_iter()
        .min_by_key(|(_, account)| i128::from(account.bytes_max) - account.charge.total());
    Ok(tightest.map(|(pattern, account)| account.describe(&pattern)))
}

/// The quotas of which at least this many percent are used.
pub fn list_quotas(
    view: &dyn View,
    percent: u64,
) -> Result<Vec<(NamespacePattern, v1::Quota)>, StateError> {
    let mut listed = Vec::new();
    for row in ACCOUNTS.scan().rows(view) {
        let (pattern, account) = row?;
        if account.reaches(percent) {
            let quota = account.describe(&pattern);
            listed.push((pattern, quota));
        }
    }
    Ok(listed)
}

/// Whether the garbage of a collection may soon make a quota refuse writes.
pub fn is_space_scarce(view: &dyn View, id: CollectionId) -> Result<bool, StateError> {
    Ok(of_collection(view, id)?.iter().any(|account| account.reaches(SCARCE_PERCENT)))
}

/// Whether a quota of a collection has less than a quarter left, or too little for the largest write.
pub fn is_nearly_full(view: &dyn View, id: CollectionId) -> Result<bool, StateError> {
    let is_nearly_full = |account: &Account| {
        let room = account.bytes_max.saturating_sub(clamped(account.charge.total()));
        room < (account.bytes_max / 4).max(PACK_BYTES_MAX as u64)
    };
    Ok(of_collection(view, id)?.iter().any(is_nearly_full))
}

/// Whether the quotas let slots keep the changes of a collection beyond its history.
pub fn has_room_for_changes(view: &dyn View, id: CollectionId) -> Result<bool, StateError> {
    let has_room = |account: &Account| clamped(account.charge.change_bytes) <= account.allowance();
    Ok(of_collection(view, id)?.iter().all(has_room))
}

fn of_collection(view: &dyn View, id: CollectionId) -> Result<Vec<Account>, StateError> {
    if COUNTERS.read(view)?.quotas == 0 {
        return Ok(Vec::new());
    }
    let Some(owner) = catalog::owner(view, id)? else { return Ok(Vec::new()) };
    Ok(covering(view, &owner.namespace)?.into_iter().map(|(_, account)| account).collect())
}

/// The accounts whose patterns match a namespace.
pub fn covering(
    view: &dyn View,
    namespace: &Name,
) -> Result<Vec<(NamespacePattern, Account)>, StateError> {
    let PrefixLengths(lengths) = PREFIX_LENGTHS.get(view, &())?.unwrap_or_default();
    let prefixes = lengths
        .into_iter()
        .filter_map(|length| namespace.as_str().get(..length.into()))
        .map(|prefix| NamespacePattern::Prefix(prefix.to_owned()));
    let mut accounts = Vec::new();
    for pattern in prefixes.chain([namespace.into()]) {
        if let Some(account) = ACCOUNTS.get(view, &pattern)? {
            accounts.push((pattern, account));
        }
    }
    Ok(accounts)
}

/// Sets the quota of a pattern. A limit of 0 removes the quota.
pub fn set_quota(
    tx: &mut Transaction<'_>,
    pattern: &NamespacePattern,
    bytes_max: u64,
) -> Result<(), RequestError> {
    match (ACCOUNTS.get(tx, pattern)?, bytes_max) {
        (None, 0) => {}
        (Some(_), 0) => {
            ACCOUNTS.delete(tx, pattern);
            tx.state.counters.quotas -= 1;
        }
        (Some(account), _) => ACCOUNTS.put(tx, pattern, &Account { bytes_max, ..account }),
        (None, _) => {
            if tx.state.counters.quotas >= NAMESPACES_MAX as u64 {
                return Err(limit_reached("quotas", NAMESPACES_MAX as u64).into());
            }
            let charges = charges::count(tx, |name| pattern.matches(name))?;
            let mut account = Account { bytes_max, charge: Charge::default() };
            for charge in charges.into_values() {
                account.charge += charge;
            }
            ACCOUNTS.put(tx, pattern, &account);
            tx.state.counters.quotas += 1;
        }
    }
    if matches!(pattern, NamespacePattern::Prefix(_)) {
        index_prefixes(tx)?;
    }
    Ok(())
}

fn index_prefixes(tx: &mut Transaction<'_>) -> Result<(), StateError> {
    let mut lengths = BTreeSet::new();
    for row in ACCOUNTS.scan().rows(tx) {
        if let (NamespacePattern::Prefix(prefix), _) = row? {
            lengths.insert(prefix.len() as u8);
        }
    }
    PREFIX_LENGTHS.put(tx, &(), &PrefixLengths(Vec::from_iter(lengths)));
    Ok(())
}
