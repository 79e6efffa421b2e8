//! The commands that run a node, or read a data directory or a backup. `ratoon-cli` has their grammar, and
//! all other commands.

mod backups;
mod chaos;
mod dev;
mod init;
mod join;
mod logging;
mod losses;
mod lost_time;
mod profile;
mod recover;
mod repair;
mod replace;
mod restore;
mod settings;
mod start;

use futures::future::LocalBoxFuture;
use ratoon_cli::context::Context;
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::NodeCommand;

/// The `Runner` of the binary `ratoon`.
pub fn run(context: &Context, command: NodeCommand) -> LocalBoxFuture<'_, Result<(), CliError>> {
    Box::pin(async move {
        match command {
            NodeCommand::Dev(arguments) => dev::run(context, arguments).await,
            NodeCommand::Init(arguments) => init::run(context, arguments).await,
            NodeCommand::Recover(arguments) => recover::run(context, arguments).await,
            NodeCommand::Start(arguments) => start::run(context, arguments).await,
            NodeCommand::Replace(arguments) => replace::run(context, arguments).await,
            NodeCommand::CreateProfile { data } => profile::create(context, &data).await,
            NodeCommand::ListRestorePoints { url, key_file } => {
                backups::list_points(context, &url, &key_file).await
            }
            NodeCommand::VerifyBackup(source) => backups::verify(context, source).await,
            NodeCommand::RepairFromBackup(source) => repair::run(context, source).await,
            NodeCommand::RestoreBackup(restore, part) => restore::run(context, restore, part).await,
        }
    })
}
