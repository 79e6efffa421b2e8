//! What happens to a command's job in the cluster when a signal interrupts the command.

use std::time::Duration;

use futures::future::LocalBoxFuture;
use ratoon_api::types::Code;

use super::arguments::Verb;
use super::context::Context;
use super::end::interrupted;
use super::failure::CliError;
use super::{backup, cluster, collection, mirror};

/// Timeout of a cancellation. It is shorter than the grace period in `end.rs`, so that the command
/// can still report the outcome.
const CANCELLATION_MAX: Duration = Duration::from_millis(2_300);

const UNCONFIRMED: &str = "the cancellation was not confirmed; if the change has started, it continues in the cluster; \
    `ratoon collection cancel NS/NAME` cancels it, and `ratoon log` shows it once it has succeeded";

/// Whether a signal cancels what the command has begun.
pub fn cancels(verb: &Verb) -> bool {
    match verb {
        Verb::Import(_) | Verb::Merge(_) | Verb::Revert(_) => true,
        Verb::Restore(arguments) => arguments.from.is_none(),
        _ => false,
    }
}

/// Runs a command that a signal [`cancels`], and then reports whether the cancellation came in time.
pub async fn run_or_cancel(
    context: &Context,
    mut command: LocalBoxFuture<'_, Result<(), CliError>>,
) -> Result<(), CliError> {
    let interruption = tokio::select! {
        biased;
        interruption = interrupted(UNCONFIRMED) => interruption,
        ended = &mut command => return ended,
    };
    context.cancellation.cancel();
    let hint = match tokio::time::timeout(CANCELLATION_MAX, command).await {
        Ok(Ok(())) => "it was too late to cancel; the change is complete".to_owned(),
        Ok(Err(error)) if error.code == Code::Cancelled.as_str() => error.message,
        Ok(Err(error)) if error.retry == "never" => format!("it has failed: {error}"),
        Ok(Err(_)) | Err(_) => return Err(interruption),
    };
    Err(CliError { hint, ..interruption })
}

/// The hint for an interrupted command; `None` if the command starts no job, or if it cleans up and
/// explains that itself.
pub fn hint(verb: &Verb) -> Option<String> {
    let (job, more) = match verb {
        Verb::Push(_) => {
            let hint = "the push stops with its command, and its target may stay read-only; the same \
                        command continues it, and `ratoon mirror drop` in both clusters cancels it";
            return Some(hint.to_owned());
        }
        Verb::Restore(_) => {
            let hint = "the restore stops with its command, and its target has the old content or the \
                        new; the same command finishes it";
            return Some(hint.to_owned());
        }
        Verb::Fetch(_) => {
            ("fetch", "`ratoon mirror list` shows it, and `ratoon mirror drop` cancels it")
        }
        Verb::Clone(_) => (
            "clone",
            "`ratoon mirror list` shows one from a remote, and `ratoon mirror drop` cancels it",
        ),
        Verb::Mirror(mirror::Verb::Create { .. }) => {
            ("mirror", "`ratoon mirror list` shows it, and `ratoon mirror drop` ends it")
        }
        Verb::Mirror(mirror::Verb::Promote { cancel: false, .. }) => {
            ("promotion", "`ratoon mirror list` shows it, and --cancel ends it")
        }
        Verb::Mirror(mirror::Verb::Verify(_)) => {
            ("comparison", "`ratoon mirror list` shows what it has repaired")
        }
        Verb::Collection(collection::Verb::Materialize(arguments)) if !arguments.cancel => {
            ("copying", "`ratoon collection describe` shows it, and --cancel ends it")
        }
        Verb::Cluster(cluster::Verb::Scrub(_)) => {
            ("scrub", "it changes no records, and `ratoon status` shows it")
        }
        Verb::Backup(backup::Verb::Create(_) | backup::Verb::Schedule { .. }) => {
            ("backup", "`ratoon backup list` shows it")
        }
        Verb::Backup(backup::Verb::Prune(_)) => ("pruning", "`ratoon backup list` shows it"),
        _ => return None,
    };

    Some(format!("if the {job} has started, it continues in the cluster; {more}"))
}
