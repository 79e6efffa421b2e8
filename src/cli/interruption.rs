//! What becomes of a command's job in the cluster when a signal ends the command.

use super::arguments::Verb;
use super::{backup, collection, mirror};

/// The hint for an interrupted command. None: it starts no job, or it tidies up and explains that itself.
pub fn hint(verb: &Verb) -> Option<String> {
    let (job, more) = match verb {
        Verb::Push(_) => {
            let hint = "the push stops with its command, and its target may stay read-only; the same \
                        command continues it, and `ratoon mirror drop` in both clusters cancels it";
            return Some(hint.to_owned());
        }
        Verb::Backup(backup::Verb::Restore(_)) => {
            let hint = "the restore stops with its command, and its target may stay read-only; the \
                        same command continues it, and `ratoon mirror drop` cancels it";
            return Some(hint.to_owned());
        }
        Verb::Fetch(_) => {
            ("fetch", "`ratoon mirror list` shows it, and `ratoon mirror drop` cancels it")
        }
        Verb::Clone(_) => ("clone", "`ratoon mirror list` shows one that comes from a remote"),
        Verb::Mirror(mirror::Verb::Create { .. }) => {
            ("mirror", "`ratoon mirror list` shows it, and `ratoon mirror drop` ends it")
        }
        Verb::Mirror(mirror::Verb::Promote { cancel: false, .. }) => {
            ("promotion", "`ratoon mirror list` shows it, and --cancel ends it")
        }
        Verb::Mirror(mirror::Verb::Verify(_)) => {
            ("comparison", "`ratoon mirror list` shows what it has repaired")
        }
        Verb::Merge(_) => ("merge", "`ratoon log` shows it once it has succeeded"),
        Verb::Update(_) => ("update", "`ratoon log` shows it once it has succeeded"),
        Verb::Revert(_) => ("revert", "`ratoon log` shows it once it has succeeded"),
        Verb::Collection(collection::Verb::Reset(_)) => {
            ("reset", "`ratoon log` shows it once it has succeeded")
        }
        Verb::Collection(collection::Verb::Materialize(arguments)) if !arguments.cancel => {
            ("copying", "`ratoon collection describe` shows it, and --cancel ends it")
        }
        Verb::Scrub(_) => ("scrub", "`ratoon status` shows it"),
        Verb::Backup(backup::Verb::Create(_) | backup::Verb::Schedule { .. }) => {
            ("backup", "`ratoon backup list` shows it")
        }
        Verb::Backup(backup::Verb::Prune(_)) => ("pruning", "`ratoon backup list` shows it"),
        _ => return None,
    };
    Some(format!("if the {job} has started, it continues in the cluster; {more}"))
}
