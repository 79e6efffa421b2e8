//! `--dry-run`: says what a command would delete or overwrite, and changes nothing.
//!
//! The rule: a command accepts the flag if it can destroy records, files, their history, or backups, or
//! something that keeps history readable. `run` lists these commands. It replaces their normal code, so a
//! command that is missing here refuses the flag and cannot ignore it.
//!
//! A preview counts with ordinary reads. To learn whether the command would be rejected, it asks
//! the cluster to rehearse it: to validate it without applying it.

mod cluster;
mod collections;
mod local_files;
mod records;

use serde::Serialize;
use serde_json::{Value, json};

use super::arguments::Verb;
use super::context::Context;
use super::failure::CliError;
use super::node_commands::NodeCommand;
use super::text::{self, Listing};
use super::{backup, collection, copy, hold, import, mirror, namespace, node, tag, watch};
use ratoon_api::types::Write;
use ratoon_api::v1::rehearse_request::Command as Rehearsed;
use ratoon_client::Client;

/// Names listed in the text output. The JSON document has more, but here the summary must stay on
/// the screen.
const NAMES_SHOWN_MAX: usize = 10;

/// What a command would do.
#[derive(Default)]
struct Preview {
    losses: Vec<Loss>,
    refusal: Option<CliError>,
}

/// One thing that would be lost.
#[derive(Default, Serialize)]
struct Loss {
    /// `delete`, `overwrite`, `drop` or `rename`.
    action: &'static str,
    /// For example `records`, `collection` or `tag`.
    kind: &'static str,
    /// The name of the lost object, or of the object that contains the counted items.
    name: String,
    /// The number of records, files or keys.
    count: Option<u64>,
    bytes: Option<u64>,
    is_estimate: bool,
    /// The first keys or paths.
    names: Vec<String>,
    /// A human-readable remark.
    note: String,
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let preview = match verb {
        // An import compares its input in any case, and stops after that.
        Verb::Import(arguments) => return import::run(context, arguments).await,
        // Likewise, a recovery inspects the node in any case, and stops after that.
        Verb::Cluster(super::cluster::Verb::Recover(arguments)) if !arguments.undo => {
            return context.run(NodeCommand::Recover(*arguments)).await;
        }
        Verb::Put(arguments) => records::write(context, arguments.into_empty_write()?).await,
        Verb::Patch(arguments) => {
            records::write(context, arguments.into_write(context).await?).await
        }
        Verb::Increment(arguments) => records::write(context, arguments.into_write()?).await,
        Verb::Delete(arguments) => records::delete(context, arguments).await,
        Verb::Merge(arguments) => {
            records::merge(context, arguments.into_merge(context).await?).await
        }
        Verb::Revert(arguments) => records::revert(context, arguments.into_revert()?).await,
        Verb::Export(arguments) => local_files::export(context, arguments).await,
        Verb::Get(arguments) if arguments.output.is_some() => {
            local_files::get(context, arguments).await
        }
        Verb::Copy(arguments) => records::relocate(context, arguments, copy::Mode::Copy).await,
        Verb::Move(arguments) => records::relocate(context, arguments, copy::Mode::Move).await,
        Verb::Collection(collection::Verb::Reset(reset)) => records::reset(context, reset).await,
        Verb::Collection(collection::Verb::Truncate(truncated)) => {
            collections::truncate(context, &truncated.target).await
        }
        Verb::Collection(collection::Verb::Set(set)) => collections::set(context, set).await,
        Verb::Collection(collection::Verb::Materialize(arguments)) => {
            collections::materialize(context, arguments).await
        }
        Verb::Collection(collection::Verb::Drop(arguments)) => {
            collections::drop_collection(context, arguments).await
        }
        Verb::Namespace(namespace::Verb::Drop(arguments)) => {
            collections::drop_namespace(context, arguments).await
        }
        Verb::Namespace(namespace::Verb::Set(arguments)) => {
            collections::set_namespace(context, arguments.into_request()).await
        }
        Verb::Tag(tag::Verb::Drop { target, tag }) => {
            collections::drop_tag(context, &target, &tag).await
        }
        Verb::Hold(hold::Verb::Close { hold }) => collections::close_hold(context, hold).await,
        Verb::Slot(watch::SlotVerb::Drop { slot }) => collections::drop_slot(context, &slot).await,
        Verb::Fetch(replication) => cluster::receive(context, &replication, false).await,
        Verb::Push(replication) => cluster::push(context, &replication).await,
        Verb::Mirror(mirror::Verb::Create { replication, .. }) if replication.is_outgoing() => {
            cluster::push(context, &replication).await
        }
        Verb::Mirror(mirror::Verb::Create { replication, .. }) => {
            cluster::receive(context, &replication, true).await
        }
        Verb::Mirror(mirror::Verb::Promote { target, force, cancel }) => {
            cluster::promote(context, &target.target, mirror::promotion(force, cancel)).await
        }
        Verb::Mirror(mirror::Verb::Drop { target, force }) => {
            cluster::drop_replication(context, &target.target, force).await
        }
        Verb::Backup(backup::Verb::Restore(restore)) => cluster::restore(context, restore).await,
        Verb::Backup(backup::Verb::Prune(to)) => cluster::back_up(context, to, true, None).await,
        Verb::Backup(backup::Verb::Create(to)) => cluster::back_up(context, to, false, None).await,
        Verb::Backup(backup::Verb::Schedule { destination, every }) => {
            cluster::back_up(context, destination, false, Some(every)).await
        }
        Verb::Node(node::Verb::Remove(arguments)) => {
            cluster::remove_node(context, &arguments).await
        }
        _ => Err(CliError::usage(
            "--dry-run only works with commands that delete or overwrite data; nothing was done",
            "run the command without it",
        )),
    }?;
    report(context, json!({"losses": preview.losses}), &preview.text(), preview.refusal)
}

/// Prints the result of a dry run. Then fails with the refusal, so that a script gets the exit code of
/// the real command.
pub fn report(
    context: &Context,
    mut document: Value,
    text: &str,
    refusal: Option<CliError>,
) -> Result<(), CliError> {
    document["dry_run"] = true.into();
    document["refusal"] = json!(refusal);
    context.output.result(document, text)?;
    refusal.map_or(Ok(()), Err)
}

pub async fn refusal_of_write(
    client: &Client,
    write: &Write,
) -> Result<Option<CliError>, CliError> {
    refusal_of(client, Rehearsed::Write(write.into())).await
}

async fn refusal_of(client: &Client, command: Rehearsed) -> Result<Option<CliError>, CliError> {
    Ok(client.rehearse(command).await?.map(CliError::from))
}

impl Preview {
    async fn of(
        client: &Client,
        command: Rehearsed,
        losses: Vec<Loss>,
    ) -> Result<Preview, CliError> {
        Ok(Preview { losses, refusal: refusal_of(client, command).await? })
    }

    fn text(&self) -> String {
        let mut lines: Vec<String> = self.losses.iter().map(Loss::text).collect();
        lines.push(match (&self.refusal, self.losses.is_empty()) {
            (Some(_), _) => "the command would be refused; nothing was changed".to_owned(),
            (None, true) => "would delete or overwrite nothing; nothing was changed".to_owned(),
            (None, false) => "nothing was changed".to_owned(),
        });
        lines.join("\n")
    }
}

impl Loss {
    fn new(action: &'static str, kind: &'static str, name: impl ToString) -> Loss {
        Loss { action, kind, name: name.to_string(), ..Loss::default() }
    }

    fn note(self, note: impl Into<String>) -> Loss {
        Loss { note: note.into(), ..self }
    }

    /// Adds the count, names and size of a listing to this loss; `None` if the listing is empty.
    fn listing(self, Listing { count, names }: Listing, bytes: Option<u64>) -> Option<Loss> {
        (count > 0).then_some(Loss { count: Some(count), bytes, names, ..self })
    }

    fn text(&self) -> String {
        let Loss { action, kind, name, .. } = self;
        let about = if self.is_estimate { "about " } else { "" };
        let mut shown = match (*kind, self.count) {
            ("records" | "files", Some(count)) => {
                let counted = text::counted(count, kind.trim_end_matches('s'));
                format!("would {action} {about}{counted} in {name}")
            }
            ("history" | "restore_points" | "writes", _) => {
                format!("would {action} {} of {name}", kind.replace('_', " "))
            }
            (_, Some(count)) => {
                format!(
                    "would {action} {kind} {name} with {about}{}",
                    text::counted(count, "record")
                )
            }
            (_, None) => format!("would {action} {kind} {name}"),
        };
        if let Some(bytes) = self.bytes {
            shown += &format!(" ({})", text::size(bytes));
        }
        if !self.note.is_empty() {
            shown += &format!(": {}", self.note);
        }
        if let (Some(count), false) = (self.count, self.names.is_empty()) {
            let names: Vec<String> = self.names.iter().take(NAMES_SHOWN_MAX).cloned().collect();
            shown += &format!("\n{}", Listing { count, names }.text());
        }
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_shows_its_first_names_and_counts_the_others() {
        let mut keys = Listing::default();
        (0..500).for_each(|number| keys.push(|| format!("k{number}")));
        let loss = Loss::new("delete", "records", "a/b").listing(keys, Some(2048));
        let text = Preview { losses: loss.into_iter().collect(), refusal: None }.text();
        assert!(text.starts_with("would delete 500 records in a/b (2.00 KiB)\n  k0\n"), "{text}");
        assert!(text.ends_with("  k9\n  and 490 more\nnothing was changed"), "{text}");
    }

    #[test]
    fn an_empty_list_is_no_loss() {
        let loss = Loss::new("delete", "records", "a/b").listing(Listing::default(), None);
        let text = Preview { losses: loss.into_iter().collect(), refusal: None }.text();
        assert_eq!(text, "would delete or overwrite nothing; nothing was changed");
    }
}
