//! The command on a destination of backups. Its effect validates the fields.

use ratoon_model::proto::internal::v1 as internal;
use ratoon_model::types::BackupCommand;
use ratoon_store::commands::known;
use ratoon_store::transaction::audit::Audit;
use ratoon_store::transaction::plan::{Planned, Rules};

use super::state;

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
