//! Two ways for a job to learn about *packs*, the objects with the content of files, without
//! reading the rows of all packs in one go.
//!
//! - The *journal* names the packs whose rows were last written or deleted. Changes are numbered,
//!   and each new one displaces the oldest. So the journal is a ring buffer of fixed size, and
//!   nothing has to trim it.
//! - A *walk* visits all packs, one page at a time.

use std::collections::BTreeSet;

use ratoon_model::kv::View;
use ratoon_model::pack::PackId;
use ratoon_model::proto::v1::FileStorage;
use ratoon_store::error::StateError;
use ratoon_store::stored::Encoded;
use ratoon_store::transaction::Transaction;

use super::messages::PackRow;
use super::storage;
use crate::tables::{PACK_CHANGES, PACKS};

/// Changes of packs that the state keeps in its journal. A job that has missed more reads the rows
/// of all packs.
pub const PACK_JOURNAL_ROWS: u64 = 100_000;

/// Appends a pack to the journal. The caller stores `totals`.
pub(super) fn note_pack_change(tx: &mut Transaction<'_>, id: PackId, totals: &mut FileStorage) {
    let number = totals.pack_changes;
    PACK_CHANGES.put(tx, &number, &Encoded(id.to_bytes().into()));
    if let Some(displaced) = number.checked_sub(PACK_JOURNAL_ROWS) {
        PACK_CHANGES.delete(tx, &displaced);
    }
    totals.pack_changes += 1;
}

/// The packs that were added, changed or deleted since `FileStorage::pack_changes` was `seen`. None: the
/// journal does not reach back so far.
pub fn changed_packs(view: &dyn View, seen: u64) -> Result<Option<BTreeSet<PackId>>, StateError> {
    match storage(view)?.pack_changes.checked_sub(seen) {
        Some(0) => Ok(Some(BTreeSet::new())),
        Some(1..=PACK_JOURNAL_ROWS) => {
            let changes = PACK_CHANGES.scan().starting_at(&seen);
            let ids = changes.rows(view).map(|row| {
                let (_, Encoded(id)) = row?;
                PackId::from_bytes(&id)
                    .ok_or_else(|| StateError::corrupt("the journal of packs has an invalid id"))
            });
            ids.collect::<Result<_, _>>().map(Some)
        }
        Some(_) | None => Ok(None),
    }
}

/// Visits the packs, the newest first, because these are the most likely to be missing or corrupt.
/// Each page may be read from a newer state. A pack that exists during the whole walk is visited
/// once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PackWalk {
    #[default]
    AtStart,
    Before(PackId),
    Ended,
}

impl PackWalk {
    /// The next packs, at most `count`.
    pub fn next_page(
        &mut self,
        view: &dyn View,
        count: usize,
    ) -> Result<Vec<(PackId, PackRow)>, StateError> {
        let left = match *self {
            PackWalk::AtStart => PACKS.scan(),
            PackWalk::Before(id) => PACKS.scan().before(&id),
            PackWalk::Ended => return Ok(Vec::new()),
        };
        let decode = |(id, row)| Ok((id, row));
        let page = left.last_rows(view, count)?.into_iter().map(decode);
        let page = page.collect::<Result<Vec<(PackId, PackRow)>, StateError>>()?;
        *self = match page.last() {
            Some((oldest, _)) if page.len() == count => PackWalk::Before(*oldest),
            _ => PackWalk::Ended,
        };
        Ok(page)
    }
}
