//! The table of scrubs.

use ratoon_model::proto::internal::v1::ScrubRow;
use ratoon_store::table::{AnyTable, Fate, Table};

pub const ALL: &[&dyn AnyTable] = &[&SCRUB];

/// After a takeover, an alarm about the old nodes would keep the new one from building snapshots.
pub const SCRUB: Table<(), ScrubRow> = Table::of_messages(0x05, Fate::Deleted);
