//! Storage quotas of namespaces. The entry that stores a byte charges it, and the entry that
//! deletes it refunds it.
//!
//! Commands do not report what they store. The *charge* of a namespace is a function of the rows
//! (`charges.rs`). After each command, `settle` evaluates it for the rows that the command has written,
//! before and after, and adds the difference to the *account* of every quota that covers the namespace
//! (`accounts.rs`). If an account has grown beyond its limit, the command is rolled back.
//!
//! A charge has five parts:
//!
//! | part | is | may grow while |
//! |---|---|---|
//! | *stored* | all versions, with the sizes of their files | stored ≤ limit |
//! | *uploaded* | content that is not a complete file yet | stored + uploaded ≤ limit |
//! | *metadata* | names, tags, commit histories, locks and range deletions | metadata ≤ allowance |
//! | *changes* | the change logs | always, but slots keep nothing while changes > allowance |
//! | *deleted* | content in its grace period | always, but no content is added while deleted > allowance |
//!
//! So an upload that was too large does not block the writes of records, and a full namespace can still clone,
//! truncate and delete ranges. The *allowance* is as large as the limit, but has a minimum.
//!
//! Deleted content needs a limit because a client can restart its grace period forever, by briefly
//! referencing it in a file or a list.
//!
//! A command must ask for every exception, so an omission fails safe: it refuses too much, never
//! too little:
//!
//! - A tombstone that lets garbage collection free a record always fits (`exempt_tombstone`).
//! - Work that needs the same content twice for a while gets an *overdraft* (`allow_overdraft`).
//!
//! A cluster without quotas keeps no accounts.

pub mod accounts;
pub mod charges;
mod conditions;
pub mod hooks;
mod metadata;
pub mod tables;

use std::collections::BTreeMap;
use std::fmt::Display;

use charges::Change;
use ratoon_model::kv::View;
use ratoon_model::limits::UPLOAD_IDLE;
use ratoon_model::types::{Code, Failure, Name, NamespacePattern, ShownDuration, ShownSize};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::stored::Charge;
use ratoon_store::tables::UPSTREAMS;
use ratoon_store::transaction::{FULL_OVERDRAFT, Transaction};

use crate::tables::{ACCOUNTS, Account};

pub use accounts::{has_room_for_changes, list_quotas, quota_of};

/// What the running entry changes in one account.
struct Posting {
    pattern: NamespacePattern,
    /// As it was before the entry.
    account: Account,
    change: Change,
}

impl Posting {
    /// Fails if a part of the charge grows beyond the limit.
    fn check(&self, overdraft_bytes: u64) -> Result<(), Failure> {
        let Change { growth, exempt_bytes } = self.change;
        if growth.stored_bytes > exempt_bytes {
            self.check_stored(overdraft_bytes)?;
        }
        if growth.uploaded_bytes > 0 {
            self.check_uploaded(overdraft_bytes)?;
        }
        if growth.metadata_bytes > 0 {
            self.check_metadata()?;
        }
        Ok(())
    }

    fn check_uploaded(&self, overdraft_bytes: u64) -> Result<(), Failure> {
        let used = self.account.charge;
        match self.require_room(used.total(), self.change.growth.total(), overdraft_bytes) {
            Err(refusal) if used.uploaded_bytes > 0 => Err(refusal.hint(format!(
                "unfinished uploads take {}; an interrupted one gives way after {}, and S3 parts \
                 when their upload is aborted",
                ShownSize(clamped(used.uploaded_bytes)),
                ShownDuration(UPLOAD_IDLE)
            ))),
            other => other,
        }
    }

    fn check_metadata(&self) -> Result<(), Failure> {
        let allowance = self.account.allowance();
        let bytes = self.account.charge.metadata_bytes + self.change.growth.metadata_bytes;
        if clamped(bytes) <= allowance {
            return Ok(());
        }
        let message = format!(
            "{} has used up the {} that its quota allows for metadata",
            self.pattern.described(),
            ShownSize(allowance)
        );
        let hint = "drop tags, purge collections, or raise the quota";
        Err(Failure::new(Code::QuotaExceeded, message).hint(hint))
    }

    fn check_stored(&self, overdraft_bytes: u64) -> Result<(), Failure> {
        let used = self.account.charge.stored_bytes;
        self.require_room(used, self.change.growth.stored_bytes, overdraft_bytes)
    }

    fn require_room(&self, used: i128, more: i128, overdraft_bytes: u64) -> Result<(), Failure> {
        let limit = self.account.bytes_max;
        if used + more <= i128::from(limit) + i128::from(overdraft_bytes.min(limit)) {
            return Ok(());
        }
        let mut message = format!(
            "{} uses {} of its quota of {}",
            self.pattern.described(),
            ShownSize(clamped(used)),
            ShownSize(limit),
        );
        if more > 0 {
            message += &format!(", and cannot take {} more", ShownSize(clamped(more)));
        }
        Err(Failure::new(Code::QuotaExceeded, message))
    }
}

fn check_deleted(pattern: &NamespacePattern, account: &Account) -> Result<(), Failure> {
    let bytes = clamped(account.charge.deleted_bytes);
    if bytes <= account.allowance() {
        return Ok(());
    }
    let message = format!(
        "{} still stores {} of deleted files, and its quota allows {}",
        pattern.described(),
        ShownSize(bytes),
        ShownSize(account.allowance())
    );
    let hint = wait_for_sweep("the grace time");
    Err(Failure::new(Code::QuotaExceeded, message).hint(hint))
}

/// The hint for a refusal by `require_swept`. The state machine does not know the duration, which
/// is a setting of the node.
pub fn wait_for_sweep(grace: impl Display) -> String {
    format!(
        "they are removed after {grace} (`files.grace_ms`), large files after two or three times \
         as long; wait for that, or raise the quota"
    )
}

/// Fails if a namespace must wait for the sweep of deleted content before it adds more.
pub fn require_swept(view: &dyn View, namespace: &Name) -> Result<(), RequestError> {
    for (pattern, account) in accounts::covering(view, namespace)? {
        check_deleted(&pattern, &account)?;
    }
    Ok(())
}

/// The overdraft that new packs of a namespace get. The content of a replication's files arrives
/// before its pages, and needs the same overdraft as the pages.
pub fn overdraft_for_packs(view: &dyn View, namespace: &Name) -> Result<u64, StateError> {
    let upstreams = UPSTREAMS.with_prefix(namespace).all(view)?;
    let is_updated = upstreams.iter().any(|(_, upstream)| upstream.is_updating);
    Ok(if is_updated { FULL_OVERDRAFT } else { 0 })
}

/// The quotas that would refuse the entry that adds a pack of this cost, each with its refusal.
pub fn refusals_of_pack(
    view: &dyn View,
    namespace: &Name,
    bytes: u64,
) -> Result<Vec<(NamespacePattern, Failure)>, StateError> {
    let change = Change { growth: Charge::of_upload(bytes), exempt_bytes: 0 };
    let mut refusals = Vec::new();
    for (pattern, account) in accounts::covering(view, namespace)? {
        let posting = Posting { pattern, account, change };
        if let Err(refusal) = posting.check(overdraft_for_packs(view, namespace)?) {
            refusals.push((posting.pattern, refusal));
        }
    }
    Ok(refusals)
}

/// Converts a part of a charge to the `u64` of the API.
pub fn clamped(bytes: i128) -> u64 {
    u64::try_from(bytes.max(0)).unwrap_or(u64::MAX)
}

/// Charges all that this entry has written, so call it once. Fails if that exceeds a quota, unless it
/// `may_overdraw`.
pub fn settle(tx: &mut Transaction<'_>, may_overdraw: bool) -> Result<(), RequestError> {
    for posting in postings(tx, changes(tx)?)? {
        if !may_overdraw {
            posting.check(tx.ledger.overdraft_bytes)?;
        }
        let Posting { pattern, mut account, change } = posting;
        if change.growth != Charge::default() {
            account.charge += change.growth;
            ACCOUNTS.put(tx, &pattern, &account);
        }
    }
    Ok(())
}

/// Fails if `settle` would. Background work calls it within `attempt`, so that it can abort
/// instead of retrying a refused step.
pub fn check_quotas(tx: &Transaction<'_>) -> Result<(), RequestError> {
    for posting in postings(tx, changes(tx)?)? {
        posting.check(tx.ledger.overdraft_bytes)?;
    }
    Ok(())
}

/// Fails unless a namespace can store this much more than the entry has written. It reserves nothing.
pub fn require_quota(
    tx: &Transaction<'_>,
    namespace: &Name,
    bytes: u64,
) -> Result<(), RequestError> {
    let mut change = changes(tx)?.remove(namespace).unwrap_or_default();
    change.growth.stored_bytes += i128::from(bytes);
    for posting in postings(tx, [(namespace.clone(), change)].into())? {
        posting.check_stored(tx.ledger.overdraft_bytes)?;
    }
    Ok(())
}

fn changes(tx: &Transaction<'_>) -> Result<BTreeMap<Name, Change>, StateError> {
    if !tx.has_accounts() {
        return Ok(BTreeMap::new());
    }
    charges::changes(tx)
}

/// Sums the changes for each account, so a rename within a pattern costs that pattern nothing.
fn postings(
    tx: &Transaction<'_>,
    changes: BTreeMap<Name, Change>,
) -> Result<Vec<Posting>, StateError> {
    let mut postings = BTreeMap::new();
    for (namespace, change) in changes {
        for (pattern, account) in accounts::covering(tx, &namespace)? {
            let empty = Posting { pattern: pattern.clone(), account, change: Change::default() };
            let sum = &mut postings.entry(pattern).or_insert(empty).change;
            sum.growth += change.growth;
            sum.exempt_bytes += change.exempt_bytes;
        }
    }
    Ok(postings.into_values().collect())
}
