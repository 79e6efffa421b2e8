//! `start`: runs a node until SIGTERM or SIGINT.

use ratoon_cli::context::Context;
use ratoon_cli::end::{end_soon, exec, first_signal};
use ratoon_cli::failure::{CliError, EXIT_SIGNAL};
use ratoon_cli::node_commands::StartArguments;
use ratoon_model::types::Retry;
use slog::{Logger, info, warn};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::join::{enrol, read_token};
use super::{backups, logging, settings};
use crate::config::{self, Config};
use crate::service::{self, Ended, FirstBackup, InitOptions, Place};

/// Pause between attempts to join. Each attempt uses up a join token, and a cluster has only a
/// limited number.
const JOIN_PAUSE: std::time::Duration = std::time::Duration::from_secs(2);
const EXIT_TERMINATED: u8 = EXIT_SIGNAL + libc::SIGTERM as u8;

pub async fn run(context: &Context, arguments: StartArguments) -> Result<(), CliError> {
    let ended = run_node(context, arguments).await;
    if let Err(error) = &ended {
        end_soon(error.exit);
    }
    ended
}

async fn run_node(context: &Context, arguments: StartArguments) -> Result<(), CliError> {
    let config = settings::of(&arguments.node)?;
    // Dropped last, to write the remaining log messages.
    let (logger, guard) = logging::logger(&config.log);
    warn_of_unknown_environment(&logger);
    // Until the handlers below are installed, a signal ends the process at once. A migration survives that.
    service::migrate(&config, &logger)?;

    let shutdown = CancellationToken::new();
    // The join token's file need not exist any more after the node has joined.
    let has_joined = config.data.join("identity").exists();
    let file = if has_joined { None } else { arguments.token.join_file };
    // Reading may block, so do it before signals start to wait for a graceful shutdown.
    let token = read_token(arguments.token.join.as_deref(), file.as_deref())?;

    let stopping = stop_on_signal(first_signal(), shutdown.clone(), logger.clone());
    let stopping = tokio::spawn(stopping);

    let run = async {
        if let Some(token) = token {
            let joined = tokio::select! {
                joined = enrol(context, &config, token) => joined?,
                () = shutdown.cancelled() => return Ok(Ended::Stopped),
            };
            info!(logger, "enrolled"; "node" => joined.0);
        }

        match shutdown.run_until_cancelled(take_place(context, &config, &logger)).await {
            Some(placed) => placed?,
            None => return Ok(Ended::Stopped),
        }

        let backup = backups::first_backup(&arguments.backup).unwrap_or_else(|(url, error)| {
            warn!(logger, "{}", FirstBackup::news(url, Err(error)));
            None
        });
        let ended = service::start(config, arguments.peers, backup, logger, shutdown.clone());
        Ok::<_, CliError>(ended.await?)
    };

    if run.await? == Ended::MustRestart && !shutdown.is_cancelled() {
        drop(guard);
        return Err(restart());
    }

    // SIGTERM is how a service is stopped. Ctrl-C must also abort a shell loop that runs the command.
    match stopping.await {
        Ok(Some(signal)) if signal != EXIT_TERMINATED => Err(CliError::silent(signal)),
        _ => Ok(()),
    }
}

/// Creates or joins the cluster of `bootstrap.peers`, if there are any and the directory has no node.
async fn take_place(context: &Context, config: &Config, logger: &Logger) -> Result<(), CliError> {
    while config.bootstrap.peers().next().is_some() && !config.data.join("identity").exists() {
        match service::find_place(config, logger).await? {
            Place::Founder => {
                let profile = context.global.profile.clone();
                let options =
                    InitOptions { profile, config_directory: context.config_directory()? };
                let founded = service::init(config, &options).await?;
                info!(logger, "founded a new cluster, because no peer has data";
                    "cluster" => %founded.cluster, "profile" => %founded.profile_path.display());
            }
            Place::Joiner(token) => match service::join(config, &token).await {
                Ok(node) => info!(logger, "enrolled"; "node" => node.0),
                Err(failure) if failure.retry == Retry::Never => return Err(failure.into()),
                Err(failure) => {
                    warn!(logger, "the join is repeated"; "error" => &failure.message);
                    tokio::time::sleep(JOIN_PAUSE).await;
                }
            },
        }
    }
    Ok(())
}

/// Runs this command again in the same process, so that a supervisor sees no exit. To the node this is a
/// crash, which it must survive anyway. Returns only if that fails.
fn restart() -> CliError {
    // The file is gone if an upgrade has replaced it.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let error = exec(program.unwrap_or("/proc/self/exe".into()).into(), std::env::args_os());
    CliError::file("the Raft log is written again, but the node must be started again")(error)
}

/// Warns of `RATOON_` variables that have no effect, because they may be misspelt settings.
fn warn_of_unknown_environment(logger: &Logger) {
    let names: Vec<String> =
        std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect();
    for name in config::unknown_environment(names.iter().map(String::as_str)) {
        warn!(logger, "ignored an unknown environment variable"; "name" => name);
    }
}

/// Requests a graceful shutdown. Returns the exit code of the signal.
async fn stop_on_signal(
    signal: oneshot::Receiver<u8>,
    shutdown: CancellationToken,
    logger: Logger,
) -> Option<u8> {
    let code = signal.await.ok()?;
    let name = if code == EXIT_TERMINATED { "SIGTERM" } else { "SIGINT" };
    info!(logger, "shutting down"; "signal" => name);
    shutdown.cancel();
    Some(code)
}
