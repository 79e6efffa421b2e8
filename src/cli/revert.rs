//! `revert`: undoes one entry of the log.

use clap::Args;
use serde_json::json;

use crate::address::{self, Location};
use crate::context::Context;
use crate::diff::merge::{Done, RuleFlags, conflict_hint, note_unused, preview, print_conflicts};
use crate::diff::print::Printed;
use crate::failure::CliError;
use crate::log::NoteFlags;
use crate::{losses, text};
use ratoon_api::types::{Code, Failure, Index, Name, Revision};
use ratoon_client::Client;

const EXAMPLES: &str = "\
Undoes the change that `ratoon log` shows with this index: a merge, an import, a deleted range, a drop,
a restore or a revert. Later changes stay. The revert is atomic.

A conflict is a record or a collection that was changed again later. Conflicts are listed, nothing
is reverted, and the exit code is 1. --ours keeps the later change, and --theirs undoes it, too.

Examples:
  ratoon revert shop/@4711 --dry-run
  ratoon revert shop/@4711 -m 'The new prices are wrong'
  ratoon revert shop/prices@4711 --ours        only in one collection";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The collection or namespace (NS/), with the index of an entry that `ratoon log` shows.
    #[arg(value_name = "NS/NAME@INDEX", value_parser = address::location_with_revision)]
    entry: Location,
    #[command(flatten)]
    note: NoteFlags,
    #[command(flatten)]
    rules: RuleFlags,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let Location { profile, what, revision } = arguments.entry;
    let Revision::Index(index @ 1..) = revision else {
        let hint = format!("`ratoon log {what}` shows it; write for example {what}@4711");
        return Err(CliError::usage("a revert needs the index of the change", hint));
    };
    let scope = what.scope();
    let rules = arguments.rules.rules(&scope)?;
    let note = arguments.note.note()?;

    let client = context.patient(&context.client_of(profile.as_deref())?);
    let diff = || client.diff_of_revert(&scope, index, &rules, true);
    let refusal = |printed: &Printed| {
        let conflicts = text::counted(printed.conflicts, "conflict");
        let message =
            format!("{what}@{index} has {conflicts} with later changes; nothing was reverted");
        let hint = "--by-field reverts the other fields of JSON; --ours leaves conflicts as they are, and \
                    --theirs undoes the later changes, too";
        Failure::new(Code::MergeConflict, message).hint(conflict_hint(printed, &rules, hint))
    };
    if context.global.dry_run {
        let printed = preview(context, &client, diff(), &scope).await?;
        return if printed.conflicts == 0 { Ok(()) } else { Err(refusal(&printed).into()) };
    }

    let namespace = &scope.namespace;
    if !context.global.yes && is_created_after(&client, namespace, index).await? {
        // A question about a revert that is refused anyway would be in vain.
        let printed = print_conflicts(context, &client, diff(), &scope).await?;
        if printed.conflicts > 0 {
            return Err(refusal(&printed).into());
        }
        let warning = format!(
            "the namespace {namespace} was created later, and its clients would see the older data"
        );
        losses::require_consent(context, warning).await?;
    }

    let response = match client.revert(&scope, index, &rules, note).await {
        Err(failure) if failure.code == Code::MergeConflict => {
            let printed = print_conflicts(context, &client, diff(), &scope).await?;
            return Err(if printed.conflicts == 0 { failure } else { refusal(&printed) }.into());
        }
        response => response?,
    };
    note_unused(context, &rules, &response);
    let done = Done { what: format!("reverted {what}@{index}"), response, document: json!({}) };
    done.report(context, &client, profile.as_deref()).await
}

/// The name of a dropped namespace may belong to another tenant by now.
async fn is_created_after(client: &Client, name: &Name, index: Index) -> Result<bool, Failure> {
    let namespaces = client.list_namespaces().await?;
    Ok(namespaces.iter().any(|found| found.name == name.as_str() && found.created_index > index))
}
