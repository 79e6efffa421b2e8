//! The replicated rows of backup destinations, and the commands that change them.

use std::time::Duration;

use bytes::Bytes;
use ratoon_files::tables::FILE_STORAGE;
use ratoon_model::kv::{Family, View};
use ratoon_model::limits::{BACKUP_LATE, BULK_RATE_MIN, TTL_MS_MAX};
use ratoon_model::proto::v1::{Backup, BackupAction, SetBackupRequest};
use ratoon_model::types::{
    BackupCommand, ClusterTime, Code, CommitTime, Failure, Index, ShownTime, UnixTime,
    validate_store_url,
};
use ratoon_store::error::{RequestError, StateError, limit_reached};
use ratoon_store::table::AnyTable;
use ratoon_store::tables::{APPLIED, CONF_STATE, COUNTERS};
use ratoon_store::transaction::Transaction;

use super::messages::BackupRow;
use crate::tables::BACKUPS;

const BACKUPS_MAX: usize = 16;
const BACKUP_EVERY_MS_MIN: u64 = 1_000;
const BACKUP_KEEP_MS_DEFAULT: u64 = 30 * 24 * 3_600_000;
const BACKUP_PROOF_MAX: Duration = Duration::from_hours(24);

pub fn destination(view: &dyn View, url: &str) -> Result<BackupRow, RequestError> {
    let row = BACKUPS.get(view, &url.to_owned())?;
    row.ok_or_else(|| {
        Failure::new(Code::BackupNotFound, format!("the cluster writes no backups to {url}")).into()
    })
}

/// All destinations, without their keys.
pub fn list(view: &dyn View, now: CommitTime) -> Result<Vec<Backup>, StateError> {
    let all = BACKUPS.scan().rows(view).map(|row| {
        let backup = row?.1.status.unwrap_or_default();
        Ok(Backup { warning: warning(&backup, now), ..backup })
    });
    all.collect()
}

fn warning(backup: &Backup, now: CommitTime) -> String {
    let progress = backup.progress.clone().unwrap_or_default();
    let every = Duration::from_millis(backup.every_ms);
    let is_older = |age: Duration, limit| !every.is_zero() && age > 2 * every + limit;
    if let Some(failure) = progress.failure {
        format!("the last attempt failed: {}", failure.message)
    } else if !progress.missing_object.is_empty() {
        format!("the store has lost {}, and the backup is being healed", progress.missing_object)
    } else if progress.index == 0 {
        "the first backup is not complete yet".to_owned()
    } else if is_older(now.monotonic - ClusterTime::from_millis(progress.current_ms), BACKUP_LATE) {
        format!("it is late: writes since {} are in no backup", ShownTime(progress.current_unix_ms))
    } else if is_older(now.unix - UnixTime::from_millis(progress.proved_unix_ms), BACKUP_PROOF_MAX)
    {
        format!("it is unproved since {}", ShownTime(progress.proved_unix_ms))
    } else {
        String::new()
    }
}

/// Returns the index after which Raft log entries are needed to continue the backups. The Raft log
/// begins after `log_start`.
pub fn needed_log(backups: &[Backup], log_start: Index) -> Index {
    let needed = backups.iter().filter_map(|backup| {
        let progress = backup.progress.clone().unwrap_or_default();
        let is_active = backup.every_ms > 0 || backup.requested > progress.served;
        (is_active || progress.logged_index >= log_start).then_some(progress.logged_index)
    });
    needed.min().unwrap_or(Index::MAX)
}

/// A digest of rows that depend on nearly every entry. It shows whether a restore has reached this state.
pub fn fingerprint(view: &dyn View) -> Result<Bytes, StateError> {
    let mut hasher = blake3::Hasher::new();
    let tables: [&dyn AnyTable; 4] = [&APPLIED, &CONF_STATE, &COUNTERS, &FILE_STORAGE];
    for table in tables {
        hasher.update(&view.get(Family::Meta, &table.range().start)?.unwrap_or_default());
    }
    Ok(hasher.finalize().as_bytes()[..16].to_vec().into())
}

pub fn backup_command(
    tx: &mut Transaction<'_>,
    command: &BackupCommand,
) -> Result<(), RequestError> {
    let (url, row) = match command {
        BackupCommand::Set(set) => {
            tx.starts_work = true;
            return set_backup(tx, set);
        }
        BackupCommand::Start(url) => (url, BackupRow { job: tx.index(), ..destination(tx, url)? }),
        BackupCommand::Report(report) => {
            let mut row = destination(tx, &report.url)?;
            if row.job != report.job {
                return Err(
                    Failure::new(Code::ConditionFailed, "a newer job writes this backup").into()
                );
            }
            let stored = row.status.get_or_insert_default().progress.get_or_insert_default();
            // A delayed report must not undo a later one.
            if let Some(new) = report
                .progress
                .clone()
                .filter(|it| it.manifest >= stored.manifest && it.served >= stored.served)
            {
                *stored = new;
            }
            (&report.url, row)
        }
    };

    BACKUPS.put(tx, url, &row);
    Ok(())
}

fn set_backup(tx: &mut Transaction<'_>, set: &SetBackupRequest) -> Result<(), RequestError> {
    validate_store_url(&set.url)?;
    let invalid = |it: &str| Err(Failure::new(Code::InvalidArgument, it).into());

    let mut row = match destination(tx, &set.url) {
        Err(RequestError::Refused(_)) if !set.key.is_empty() => {
            if BACKUPS.scan().rows(tx).count() >= BACKUPS_MAX {
                return Err(limit_reached("destinations of backups", BACKUPS_MAX as u64).into());
            }
            let status = Backup {
                url: set.url.clone(),
                keep_ms: BACKUP_KEEP_MS_DEFAULT,
                ..Backup::default()
            };
            BackupRow { status: Some(status), ..BackupRow::default() }
        }
        row => row?,
    };

    let backup = row.status.get_or_insert_default();
    if !set.key.is_empty() && set.key != row.key {
        if set.key.len() != 32 || backup.progress.as_ref().is_some_and(|it| it.manifest > 0) {
            return invalid(
                "this is not the key of the backups at this URL; a new key needs a new URL",
            );
        }
        row.key = set.key.clone();
        row.job = 0;
    }

    backup.every_ms = set.every_ms.unwrap_or(backup.every_ms).min(TTL_MS_MAX);
    let keep_ms = set.keep_ms.unwrap_or(backup.keep_ms).min(TTL_MS_MAX);
    match set.action() {
        // Applies to this request only: a short retention that is meant to free a full store
        // must not also limit all later history.
        BackupAction::Prune => row.prune_keep_ms = keep_ms,
        _ => backup.keep_ms = keep_ms,
    }
    backup.rate = set.rate.unwrap_or(backup.rate);
    if (1..BACKUP_EVERY_MS_MIN).contains(&backup.every_ms)
        || (1..BULK_RATE_MIN).contains(&backup.rate)
    {
        return invalid(
            "the interval of backups is at least 1 s, and their rate at least 16 KiB/s",
        );
    }

    match set.action() {
        BackupAction::Unspecified => {}
        BackupAction::Create => backup.requested = tx.index(),
        BackupAction::Prune => {
            backup.requested = tx.index();
            row.prune_requested = tx.index();
        }
        BackupAction::Heal => {
            backup.requested = tx.index();
            row.heal_requested = tx.index();
        }
        BackupAction::NoteVerified => backup.verified_unix_ms = tx.time().unix.as_millis(),
        BackupAction::Forget => {
            BACKUPS.delete(tx, &set.url);
            return Ok(());
        }
    }

    BACKUPS.put(tx, &set.url, &row);
    Ok(())
}
