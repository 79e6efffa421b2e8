//! Converts what earlier releases have stored: the state of 0.4.0 from feature level 3 to level 4, and
//! the Raft log of 0.4.0 and 0.5.0 to segment files. No other crate knows the old formats.
//! docs/decisions/0057-migration.md explains the design.
//!
//! | file | converts |
//! |---|---|
//! | `rows.rs` | the rows whose encoding has changed |
//! | `derived.rs` | the rows that level 4 derives from others |
//! | `records.rs` | the versions of records that levels 1 and 2 have written |
//! | `commands.rs` | the commands in a Raft log or a backup |
//! | `old_log.rs` | the files of a Raft log |
//! | `directory.rs` | the files of a node |

mod commands;
mod derived;
mod directory;
mod messages;
mod old_log;
mod records;
mod rows;

use std::fmt::Display;

use ratoon_core::FEATURES;
use ratoon_model::codec::{decode_entry, encode_entry, encode_request};
use ratoon_model::kv::{Batch, Family, View};
use ratoon_model::limits::MIB;
use ratoon_model::proto::internal::v1::LoggedEntry;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{Code, Failure, FeatureLevel, FeatureLevels, Index, Release};
use ratoon_storage::StateDb;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::overlay::Overlay;
use ratoon_store::{RequestError, State, StateError, apply, chained, to_committed};
use slog::Logger;

use self::commands::{Direct, Successor};
pub use self::directory::{Error, is_due, migrate_directory};
pub use self::rows::is_old;

/// The level that this crate converts.
const OLD_LEVEL: FeatureLevel = 3;
const NEW_LEVEL: FeatureLevel = 4;
const BATCH_BYTES: usize = 4 * MIB;

/// This release, for a restore that may choose a point of any level. Call [`require_level`] for it.
pub const READER: Release =
    Release { levels: FeatureLevels { lowest: 1, ..Release::THIS.levels }, ..Release::THIS };

/// What is migrated. It decides how the old release can get past an obstacle.
#[derive(Clone, Copy)]
pub enum Source {
    Directory,
    Backup,
}

impl Source {
    /// The refusal of something that only the old release can convert.
    fn refuse(self, problem: impl Display, needs_finalizing: bool) -> Failure {
        let start = match self {
            Source::Directory => "start the cluster with ratoon 0.4.0",
            Source::Backup => {
                "restore this point with ratoon 0.4.0 (`ratoon init --data DATA --profile NAME --from URL \
                 --key-file FILE --at INDEX`), start that node with 0.4.0"
            }
        };
        let finalize = if needs_finalizing { "run `ratoon upgrade finalize`, " } else { "" };
        let hint = format!(
            "nothing was changed; {start}, {finalize}stop it with SIGTERM once it is ready, and \
             start it with this release"
        );
        Failure::new(Code::Incompatible, problem.to_string()).hint(hint)
    }
}

/// Fails if the level is too old to be converted.
pub fn require_level(source: Source, level: FeatureLevel) -> Result<(), Failure> {
    if level >= OLD_LEVEL {
        return Ok(());
    }
    let problem = format!("the data has feature level {level}, but must have at least {OLD_LEVEL}");
    Err(source.refuse(problem, true))
}

/// The error of a read that only a corrupt state can refuse.
fn impossible(error: RequestError) -> StateError {
    match error.into_refusal() {
        Ok(refusal) => StateError::corrupt(refusal.message),
        Err(error) => error,
    }
}

/// A converted state, to which the old log is applied.
pub struct Migration<'a> {
    source: Source,
    db: &'a StateDb,
    state: State,
    /// The writes that `db` does not have yet.
    batch: Batch,
}

impl<'a> Migration<'a> {
    /// Converts a state in place. It is unusable after a failure, so `db` must be a copy.
    pub fn begin(source: Source, db: &'a StateDb, logger: &Logger) -> Result<Self, Failure> {
        let old = db.view_for_sweep();
        require_level(source, rows::level(&*old)?)?;
        rows::convert(&*old, db)?;

        let state = State::load(&*db.view(), FEATURES)?;
        let mut migration = Migration { source, db, state, batch: Batch::default() };
        derived::rebuild(&*old, &mut migration, logger)?;

        // An old entry may write other rows here than it did in 0.4.0. So two replicas are known to be
        // equal only if they were converted at the same index, and only then may their chains agree.
        migration.edit(|tx| {
            let counters = tx.state.counters.clone();
            let index = tx.index().to_be_bytes();
            tx.rows.chain = chained(tx.rows.chain, Family::Meta, b"migrated", &index);
            apply::close(tx, &counters);
            Ok(())
        })?;
        migration.save()?;
        Ok(migration)
    }

    pub fn applied(&self) -> Index {
        self.state.applied()
    }

    /// Applies an entry of the old log that is known to be committed.
    pub fn apply(&mut self, entry: LoggedEntry) -> Result<(), Failure> {
        if let (_, Some(direct)) = self.translate_and_apply(entry)? {
            self.edit(|tx| {
                let counters = tx.state.counters.clone();
                // 0.4.0 has refused the entry for the same reasons.
                let performed = tx.attempt(|tx| direct.perform(tx));
                if let Err(RequestError::State(error)) = performed {
                    return Err(error);
                }
                apply::close(tx, &counters);
                Ok(())
            })?;
        }
        Ok(self.save_if_large()?)
    }

    /// Writes what has been applied, and checks that this release can read every row.
    pub fn finish(&mut self, logger: &Logger) -> Result<(), Failure> {
        self.save()?;
        self.db.flush().map_err(StateError::from)?;
        Ok(records::verify(&*self.db.view_for_sweep(), logger)?)
    }

    /// Applies an entry to the batch. Returns it as this release logs it, and what remains to be done.
    fn translate_and_apply(
        &mut self,
        mut entry: LoggedEntry,
    ) -> Result<(LoggedEntry, Option<Direct>), Failure> {
        let view = self.db.latest();
        let mut direct = None;
        // The first entry of a leader has no data.
        if !entry.data.is_empty() {
            let (time, request) = decode_entry(entry.data.clone())?;
            let rows = Overlay::new(&view, &mut self.batch);
            match commands::translate(&rows, entry.index, &request)? {
                Successor::Same => {}
                Successor::Request(request) => {
                    entry.data = encode_entry(time, &encode_request(&request));
                }
                Successor::NoEffect => entry.data = encode_entry(time, &[]),
                Successor::Direct(effect) => {
                    entry.data = encode_entry(time, &[]);
                    direct = Some(effect);
                }
                Successor::None(command) => {
                    let problem = format!("only 0.4.0 can apply entry {}, {command}", entry.index);
                    return Err(self.source.refuse(problem, false));
                }
            }
        }

        let committed = to_committed(entry.clone(), &self.state);
        match self.state.apply(&view, &mut self.batch, &committed) {
            Ok(_) => Ok((entry, direct)),
            Err(error @ StateError::TooOld { .. }) => Err(self.source.refuse(error, false)),
            Err(error) => Err(error.into()),
        }
    }

    /// Changes rows as a part of the last applied entry.
    fn edit<T>(
        &mut self,
        change: impl FnOnce(&mut Transaction<'_>) -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        let view = self.db.latest();
        let index = self.state.applied();
        let rows = Overlay::new(&view, &mut self.batch);
        let result = change(&mut Transaction::at(&mut self.state, rows, index))?;
        self.save_if_large()?;
        Ok(result)
    }

    fn save_if_large(&mut self) -> Result<(), StateError> {
        if self.batch.bytes() > BATCH_BYTES { self.save() } else { Ok(()) }
    }

    fn save(&mut self) -> Result<(), StateError> {
        Ok(self.db.write(&std::mem::take(&mut self.batch))?)
    }

    /// A view of all that has been converted so far.
    fn view(&mut self) -> Result<std::sync::Arc<dyn View>, StateError> {
        self.save()?;
        Ok(self.db.view_for_sweep())
    }
}
