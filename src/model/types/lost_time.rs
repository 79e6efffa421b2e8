//! What the operator of a takeover must check.

use std::collections::BTreeMap;

/// A kind of object that the operator of a takeover must check.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Risk {
    OtherTakeOvers,
    OldNodes,
    Clients,
    AccessTokens,
    S3Keys,
    Guests,
    Locks,
    Remotes,
    Mirrors,
    MirroredSources,
    Merges,
    Quotas,
    ExpiringRecords,
    ExpiringClones,
    DroppedCollections,
    History,
    Backups,
    FileStores,
    Unreadable,
}

/// The objects of each kind, with human-readable descriptions.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct LostTime(pub BTreeMap<Risk, Vec<String>>);

impl Risk {
    /// Its stable name, and what happens to such objects. "Then" is the lost time.
    #[rustfmt::skip]
    pub fn name_and_effect(self) -> (&'static str, &'static str) {
        match self {
            Risk::OtherTakeOvers => ("other_take_overs", "are replaced, and their writes are lost"),
            Risk::OldNodes => ("old_nodes", "may still accept writes: make sure that they are off"),
            Risk::Clients => ("clients", "work with their old keys and grants, even if disabled or changed then"),
            Risk::AccessTokens => ("access_tokens", "work until they expire, even if revoked then"),
            Risk::S3Keys => ("s3_keys", "work, even if replaced or revoked then"),
            Risk::Guests => ("guests", "have access, even if it ended then"),
            Risk::Locks => ("locks", "are ended: their holders must acquire them again"),
            Risk::Remotes => ("remotes", "are called, even if removed or replaced then"),
            Risk::Mirrors => ("mirrors", "have this role, even if promoted, fenced or dropped then; a copy follows its source's deletions"),
            Risk::MirroredSources => ("mirrored_sources", "lose a fence from then: if their mirror was promoted, run `ratoon mirror fence`"),
            Risk::Merges => ("merges", "continue, even if cancelled then"),
            Risk::Quotas => ("quotas", "have their old limits"),
            Risk::ExpiringRecords => ("expiring_records", "expire, even if extended then"),
            Risk::ExpiringClones => ("expiring_clones", "are purged, even if extended or kept then, but not within a day from now"),
            Risk::DroppedCollections => ("dropped_collections", "are deleted when their history ends, even if restored then"),
            Risk::History => ("history", "ends after this time, even if extended, tagged or cloned then"),
            Risk::Backups => ("backups", "are written and pruned like this, even if stopped or kept longer then"),
            Risk::FileStores => ("file_stores", "are used again; the packs written then are deleted after a week"),
            Risk::Unreadable => ("unreadable", "rows are missing from these lists"),
        }
    }
}

impl LostTime {
    pub fn add(&mut self, risk: Risk, object: impl ToString) {
        self.0.entry(risk).or_default().push(object.to_string());
    }
}
