//! `merge`, and the preview and the report that it shares with `restore` and `revert`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::print::{Form, Printed, Printer};
use crate::address::{self, Location, Named};
use crate::context::Context;
use crate::describe::full_name;
use crate::failure::CliError;
use crate::log::{self, NoteFlags};
use crate::output::{documents, extended};
use crate::undo::{self, UndoCommand};
use crate::{parse, text};
use ratoon_api::types::{
    Code, Failure, MergeOptions, MergeRules, Name, OnConflict, Resolution, Revision, Scope,
};
use ratoon_api::v1;
use ratoon_client::{Client, Diff};

const MERGE_EXAMPLES: &str = "\
Applies to the source what the clone has changed since it was created or last merged. The merge is
atomic, even for a whole namespace. The clone stays as it is, and can be merged again.

To update a clone, merge in the other direction: name its source first, and the clone with --into.
The clone then gets what its source has changed. In both directions, `ours` is the target.

A conflict is a record that both the clone and the source have changed, with different results or by
an increment. Conflicts are listed, nothing is merged, and the exit code is 1. Put the right value on
both sides, or choose a side with --ours or --theirs.

Merging a namespace also adds, renames and drops collections. It is a conflict if one side has
dropped or replaced a collection that the other side has changed, or if both have renamed it.

A merge of more than 5,000 changes runs as a job in the cluster, while clients keep writing to the
source. Ctrl-C cancels it, and so does `ratoon collection cancel SOURCE` from any machine.

Examples:
  ratoon merge lab/users -m 'Add the region'
  ratoon merge lab/users@4711                  only what was reviewed: `ratoon diff` names that index
  ratoon merge lab/users@4711 --into prod/users --if-unchanged-since 4711
  ratoon merge lab/users --by-field --theirs-key u17 --ours-key u18
  ratoon merge pr-12/                          all collections of a cloned namespace
  ratoon merge prod/users --into lab/users     update the clone";

/// How to resolve conflicts: records that both sides have changed.
#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Conflicts")]
pub struct RuleFlags {
    /// Resolve conflicts by keeping the target's records.
    #[arg(long, conflicts_with = "theirs")]
    ours: bool,
    /// Resolve conflicts by taking the other side's records.
    #[arg(long)]
    theirs: bool,
    /// Keep the target's record of this key; in a namespace, COLLECTION/KEY, or COLLECTION/ for a
    /// drop or a rename. May be repeated.
    #[arg(long, value_name = "KEY")]
    ours_key: Vec<OsString>,
    /// Take the other side's record of this key. May be repeated.
    #[arg(long, value_name = "KEY")]
    theirs_key: Vec<OsString>,
    /// Merge JSON objects field by field. Choosing a side then affects only the fields that both
    /// have changed.
    #[arg(long)]
    by_field: bool,
}

impl RuleFlags {
    pub fn rules(&self, clone: &Scope) -> Result<MergeRules, CliError> {
        let on_conflict = match (self.ours, self.theirs) {
            (true, _) => OnConflict::Ours,
            (_, true) => OnConflict::Theirs,
            _ => OnConflict::Refuse,
        };
        if let Some(key) = self.ours_key.iter().find(|key| self.theirs_key.contains(key)) {
            let message = format!("both sides are chosen for {}", key.display());
            return Err(CliError::usage(message, "name each key once"));
        }
        let ours = self.ours_key.iter().map(|key| resolution(clone, key, OnConflict::Ours));
        let theirs = self.theirs_key.iter().map(|key| resolution(clone, key, OnConflict::Theirs));
        let resolutions = ours.chain(theirs).collect::<Result<_, _>>()?;
        Ok(MergeRules { on_conflict: on_conflict.into(), resolutions, by_field: self.by_field })
    }
}

/// Parses the resolution of one conflict. `text` is a key as a diff of `clone` prints it.
fn resolution(clone: &Scope, text: &OsStr, take: OnConflict) -> Result<Resolution, CliError> {
    let mut collection = String::new();
    let mut key = text.as_bytes();
    if clone.name.is_none() {
        let slash = memchr::memchr(b'/', key).ok_or_else(|| {
            let message = format!("{} names no collection", text.display());
            CliError::usage(message, "in a namespace, write COLLECTION/KEY")
        })?;
        let name = Name::parse("collection", &String::from_utf8_lossy(&key[..slash]))?;
        collection = name.to_string();
        key = &key[slash + 1..];
        if key.is_empty() {
            return Ok(Resolution { collection, key: Default::default(), take: take.into() });
        }
    }
    let key = parse::key(OsStr::from_bytes(key), false)?;
    Ok(Resolution { collection, key, take: take.into() })
}

#[derive(Debug, Args)]
#[command(after_help = MERGE_EXAMPLES)]
pub struct MergeArguments {
    /// The collection whose changes are merged, or a whole namespace: NS/.
    #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::location_with_revision)]
    from: Location,
    /// The target: its source, or one of its clones [default: its source].
    #[arg(long, value_name = "NS/NAME", value_parser = address::location)]
    into: Option<Location>,
    /// Fail if the target has changed after this revision.
    #[arg(long, value_name = "REVISION", value_parser = address::bare_revision, allow_hyphen_values = true)]
    if_unchanged_since: Option<Revision>,
    #[command(flatten)]
    note: NoteFlags,
    #[command(flatten)]
    rules: RuleFlags,
}

/// A merge in either direction.
pub struct Merge {
    pub profile: Option<String>,
    pub clone: Scope,
    pub options: MergeOptions,
}

impl MergeArguments {
    pub async fn into_merge(self, context: &Context) -> Result<Merge, CliError> {
        let Location { profile, what, revision } = self.from;
        let mut clone = what.scope();
        let mut update = false;
        if let Some(into) = &self.into {
            context.same_cluster(profile.as_deref(), into.profile.as_deref())?;
            let client = context.patient(&context.client_of(profile.as_deref())?);
            update = source_of(&client, &into.what).await? == Some(clone.to_string());
            if update {
                clone = into.what.scope();
            }
        }

        let options = MergeOptions {
            revision,
            update,
            rules: self.rules.rules(&clone)?,
            target: self.into.map(|target| target.what.scope()),
            if_unchanged_since: self.if_unchanged_since,
            note: self.note.note()?,
        };
        Ok(Merge { profile, clone, options })
    }
}

/// The name of what `clone` was cloned from; `None` if the client sees no such thing.
async fn source_of(client: &Client, clone: &Named) -> Result<Option<String>, Failure> {
    match clone {
        Named::Collection(name) => {
            let collection = client.describe_without_recount(name).await?.collection;
            let source = collection.and_then(|collection| collection.origin?.name);
            Ok(source.map(|source| full_name(Some(&source))))
        }
        Named::Namespace(name) => {
            let mut namespaces = client.list_namespaces().await?.into_iter();
            Ok(namespaces.find(|found| found.name == name.as_str()).and_then(|found| found.source))
        }
    }
}

impl Merge {
    fn refusal(&self, printed: &Printed) -> Failure {
        let clone = address::shown(&self.clone);
        let conflicts = text::counted(printed.conflicts, "conflict");
        let message = format!("{clone} has {conflicts} with its source; nothing was merged");
        let hint = "put the right value on both sides, or choose a side with --ours, --theirs, --ours-key or --theirs-key; --by-field merges JSON";
        let hint = conflict_hint(printed, &self.options.rules, hint);
        Failure::new(Code::MergeConflict, message).hint(hint)
    }
}

/// The hint for unresolved conflicts: `to_choose`, unless choosing a side would not help.
pub fn conflict_hint(printed: &Printed, rules: &MergeRules, to_choose: &str) -> String {
    let first_step =
        printed.collection_conflict.as_ref().and_then(|reason| reason.split_once("; first "));
    match (first_step, rules.on_conflict()) {
        (Some((_, step)), _) => format!("first {step}, and then this command again"),
        (None, OnConflict::Ours | OnConflict::Theirs) => {
            "the chosen side cannot be taken for the listed reasons; a protected namespace keeps its \
             collections with tags until `ratoon namespace set NS --protected false`"
                .to_owned()
        }
        (None, _) => to_choose.to_owned(),
    }
}

pub async fn merge(context: &Context, merge: Merge) -> Result<(), CliError> {
    let Merge { profile, clone, options } = &merge;
    let client = context.patient(&context.client_of(profile.as_deref())?);
    let diff = || client.diff_of_merge(clone.clone(), options, true);
    if context.global.dry_run {
        let printed = preview(context, &client, diff(), clone).await?;
        return if printed.conflicts == 0 { Ok(()) } else { Err(merge.refusal(&printed).into()) };
    }

    let response = match client.merge(clone.clone(), options.clone()).await {
        Err(failure) if failure.code == Code::MergeConflict => {
            let printed = print_conflicts(context, &client, diff(), clone).await?;
            return Err(
                if printed.conflicts == 0 { failure } else { merge.refusal(&printed) }.into()
            );
        }
        response => response?,
    };
    note_unused(context, &options.rules, &response);

    let clone = address::shown(clone);
    let target = address::shown(&response.target.parse()?);
    let what = if options.update {
        format!("updated {target} from its source")
    } else {
        format!("merged {clone}@{} into {target}", response.from_index)
    };
    let done = Done { what, response, document: json!({}) };
    done.report(context, &client, profile.as_deref()).await
}

/// Prints the diff of a command for `--dry-run`.
pub async fn preview(
    context: &Context,
    client: &Client,
    diff: Diff,
    scope: &Scope,
) -> Result<Printed, CliError> {
    let printer = Printer { output: context.output, form: Form::Keys };
    let printed = printer.all(client, diff, scope).await?;
    let changes = text::counted(printed.count - printed.conflicts, "change");
    context.output.note(&format!("would make {changes}; nothing was changed"));
    Ok(printed)
}

/// Prints the conflicts of a rejected merge. There are none if they have been resolved since.
pub async fn print_conflicts(
    context: &Context,
    client: &Client,
    diff: Diff,
    scope: &Scope,
) -> Result<Printed, CliError> {
    Printer { output: context.output, form: Form::Conflicts }.all(client, diff, scope).await
}

/// Names the keys for which a side was chosen in vain, since they may be mistyped.
pub fn note_unused(context: &Context, rules: &MergeRules, response: &v1::MergeResponse) {
    for (Resolution { collection, key, .. }, position) in rules.resolutions.iter().zip(0..) {
        if !response.used_resolutions.contains(&position) {
            let slash = if collection.is_empty() { "" } else { "/" };
            let key = text::escape(key);
            context
                .output
                .note(&format!("{collection}{slash}{key} has no conflict, so no side is chosen"));
        }
    }
}

/// How long the entries of one index can be reverted, in whole seconds. To revert an addition or a
/// rename needs no earlier content.
fn revertible_ms(entries: &[v1::LogEntry]) -> u64 {
    let losses = entries.iter().filter(|entry| entry.dropped || entry.changed > 0 && !entry.added);
    let periods = losses.map(|entry| entry.undo_unix_ms().saturating_sub(entry.unix_ms));
    periods.min().map_or(u64::MAX, |ms| ms.saturating_add(500) / 1_000 * 1_000)
}

/// A completed merge, restore or revert.
pub struct Done {
    /// Like "merged A into B".
    pub what: String,
    pub response: v1::MergeResponse,
    /// Further fields of the result.
    pub document: Value,
}

impl Done {
    /// Prints the result, and how to undo it. `cluster` is the prefix of the address.
    pub async fn report(
        self,
        context: &Context,
        client: &Client,
        cluster: Option<&str>,
    ) -> Result<(), CliError> {
        let Done { what, response, mut document } = self;
        let v1::MergeResponse { changed, index, kept_conflicts, .. } = response;
        let scope: Scope = response.target.parse()?;

        // The change is done, so the command must not fail now.
        let mut entries = match client.log(Some(&scope), index.saturating_add(1)).await {
            Ok(page) => page.entries,
            Err(failure) => {
                let cause = failure.message;
                context.output.note(&format!("the changed collections cannot be listed: {cause}"));
                Vec::new()
            }
        };
        entries.retain(|entry| entry.index == index);
        let lasts_ms = revertible_ms(&entries);
        entries.retain(|entry| entry.added || entry.dropped || entry.renamed_from.is_some());

        let mut lines = vec![what];
        if !entries.iter().any(|entry| entry.is_estimate) {
            lines[0] += &format!(": {} changed", text::counted(changed, "record"));
        }
        lines.extend(entries.iter().map(log::summary));
        if kept_conflicts > 0 {
            let conflicts = text::counted(kept_conflicts, "conflict");
            lines.push(format!("  left out: {conflicts}, decided for ours"));
        }
        document["collections"] = documents(&entries);

        let has_changed = changed > 0 || !entries.is_empty();
        let undo = has_changed.then(|| {
            UndoCommand::revert(context, cluster, &scope, index)
                .within(Duration::from_millis(lasts_ms))
        });
        undo::report(context, extended(&response, document), &lines.join("\n"), undo)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn chosen(clone: &str, ours: &str, theirs: &str) -> Result<Vec<Resolution>, CliError> {
        let ours_key = vec![ours.into()];
        let theirs_key = vec![theirs.into()];
        let flags = RuleFlags { ours_key, theirs_key, ..RuleFlags::default() };
        Ok(flags.rules(&clone.parse().unwrap())?.resolutions)
    }

    #[test]
    fn a_side_is_chosen_for_a_key_as_the_diff_prints_it() {
        let named = |clone| {
            let first = chosen(clone, r"users/eu/\xff", "users/b").unwrap().remove(0);
            (first.collection, first.key)
        };
        assert_eq!(named("lab/users"), (String::new(), b"users/eu/\xff"[..].into()));
        assert_eq!(named("lab"), ("users".to_owned(), b"eu/\xff"[..].into()));
    }

    #[test]
    fn an_unclear_choice_is_refused() {
        assert!(chosen("lab/users", "a", "a").is_err());
        assert!(chosen("lab", "a", "users/b").is_err());
    }
}
