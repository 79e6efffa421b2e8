//! The table of destinations.

use std::time::Duration;

use ratoon_model::types::{Risk, ShownDuration};
use ratoon_store::table::{AnyTable, Fate, Table};

use super::messages::BackupRow;

pub const ALL: &[&dyn AnyTable] = &[&BACKUPS];

/// By URL.
pub const BACKUPS: Table<String, BackupRow> =
    Table::of_messages(0x40, Fate::Shown(Risk::Backups, with_schedule));

fn with_schedule(url: String, row: BackupRow) -> Vec<String> {
    let backup = row.status.unwrap_or_default();
    let is_requested = backup.requested > backup.progress.unwrap_or_default().served;
    let schedule = match backup.every_ms {
        0 if is_requested => "one more point".to_owned(),
        0 => "no schedule".to_owned(),
        ms => format!(
            "every {}, kept for {}",
            ShownDuration(Duration::from_millis(ms)),
            ShownDuration(Duration::from_millis(backup.keep_ms))
        ),
    };
    vec![format!("{url} ({schedule})")]
}
