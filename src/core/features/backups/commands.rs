//! The command on a destination of backups. Its effect validates the fields.

use ratoon_model::proto::internal::v1 as internal;
use ratoon_model::types::BackupCommand;

use super::state;
use crate::store::commands::known;
use crate::store::transaction::audit::Audit;
use crate::store::transaction::plan::{Planned, Rules};

pub fn backup(message: internal::BackupCommand) -> Planned<()> {
    let command = known(message.kind)?;
    let audit = match &command {
        BackupCommand::Set(set) => {
            Some(Audit::access("set backup", format!("{} ({:?})", set.url, set.action())))
        }
        BackupCommand::Start(_) | BackupCommand::Report(_) => None,
    };
    Ok(Rules::admin().audit(audit).call(move |tx| state::backup_command(tx, &command)))
}
