//! The way back that every destructive command prints: a command that undoes it.
//!
//! People paste these commands, perhaps much later. So each names its cluster and a log index, and
//! never relies on what a name refers to by then.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::time::Duration;

use data_encoding::HEXLOWER;
use ratoon_api::types::{CollectionName, Failure, Index, Scope, ShownDuration};
use ratoon_api::v1::BatchResponse;
use ratoon_client::Client;
use serde_json::Value;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::text;

/// A way back that closes sooner is gone before someone has read the hint, so it counts as none.
const LASTS_MIN: Duration = Duration::from_mins(1);
/// A deadline that is further away is not worth a mention.
const LASTS_SHOWN_MAX: Duration = Duration::from_hours(14 * 24);

/// A command that undoes a change. It can only be printed with the time for which it works.
#[must_use]
pub struct UndoCommand {
    text: String,
    scope: Scope,
    /// It also undoes what others write to a range of keys in the meantime.
    discards_later_writes: bool,
}

#[must_use]
pub struct Undo {
    command: UndoCommand,
    lasts: Duration,
    needs_admin: bool,
}

#[derive(Clone, Copy)]
pub enum Keys<'a> {
    All,
    One(&'a [u8]),
    Prefix(&'a [u8]),
}

impl Keys<'_> {
    fn arguments(self) -> String {
        let (flag, key) = match self {
            // Without a range, a restore would drop a collection that has taken the name since.
            Keys::All => return " --range 00 '' --key-hex".to_owned(),
            Keys::One(key) => ("", key),
            Keys::Prefix(prefix) => (" --prefix", prefix),
        };
        if is_plain(key) {
            format!("{flag} {}", text::escape(key))
        } else {
            format!("{flag} {} --key-hex", HEXLOWER.encode(key))
        }
    }
}

impl UndoCommand {
    /// Undoes the entry with this index in the log of a scope. `cluster` is the prefix of its address.
    pub fn revert(context: &Context, cluster: Option<&str>, scope: &Scope, index: Index) -> Self {
        let text = command_line(context, format!("revert {}", address_of(cluster, scope, index)));
        UndoCommand { text, scope: scope.clone(), discards_later_writes: false }
    }

    /// Returns some keys of a scope to what they were at an index.
    pub fn restore(
        context: &Context,
        cluster: Option<&str>,
        scope: &Scope,
        index: Index,
        keys: Keys<'_>,
    ) -> Self {
        let arguments =
            format!("restore {}{}", address_of(cluster, scope, index), keys.arguments());
        UndoCommand {
            text: command_line(context, arguments),
            scope: scope.clone(),
            discards_later_writes: !matches!(keys, Keys::One(_)),
        }
    }

    pub fn within(self, lasts: Duration) -> Undo {
        Undo { command: self, lasts, needs_admin: false }
    }
}

impl Undo {
    pub fn by_admin(self) -> Undo {
        Undo { needs_admin: true, ..self }
    }
}

/// Whether a change cannot be undone, if what it replaces is kept for this long.
pub fn is_final(kept: Duration) -> bool {
    kept < LASTS_MIN
}

pub async fn history(client: &Client, name: &CollectionName) -> Result<Duration, Failure> {
    let collection = client.describe_without_recount(name).await?.collection.unwrap_or_default();
    Ok(Duration::from_millis(collection.history_ms()))
}

/// Prints the result of a command, and on stderr how to undo it, or that it cannot be undone. In JSON,
/// the commands are the field `undo`.
pub fn report(
    context: &Context,
    mut document: Value,
    text: &str,
    steps: impl IntoIterator<Item = Undo>,
) -> Result<(), CliError> {
    let (lost, steps): (Vec<_>, Vec<_>) = steps.into_iter().partition(|step| is_final(step.lasts));
    let commands = Vec::from_iter(steps.iter().map(|step| step.command.text.as_str())).join(" && ");
    document["undo"] = (!steps.is_empty()).then_some(commands.as_str()).into();
    context.output.result(document, text)?;

    for scope in BTreeSet::from_iter(lost.iter().map(|step| address::shown(&step.command.scope))) {
        context
            .output
            .note(&format!("this cannot be undone in {scope}: it keeps too little history"));
    }

    let Some(lasts) = steps.iter().map(|step| step.lasts).min() else { return Ok(()) };
    let mut hint = "to undo it".to_owned();
    if lasts <= LASTS_SHOWN_MAX {
        hint += &format!(" within {}", ShownDuration(lasts));
    }
    if steps.iter().any(|step| step.command.discards_later_writes) {
        hint += ", and with it all later writes to the same range of keys";
    }
    if steps.iter().any(|step| step.needs_admin) {
        hint += ", as an administrator";
    }
    context.output.note(&format!("{hint}: {commands}"));
    Ok(())
}

/// Prints the result of a put or a patch. Overwriting a record is routine for a script, so the way back is
/// shown only in JSON and on a terminal.
pub async fn report_write(
    context: &Context,
    client: &Client,
    (document, text): (Value, &str),
    (target, key): (&Address, &[u8]),
    written: &BatchResponse,
) -> Result<(), CliError> {
    let output = context.output;
    if written.existed != [true] || !(output.json || output.is_watched()) {
        return output.result(document, text);
    }

    // The write is done, so the command must not fail now.
    let history = history(client, &target.collection).await.ok();
    let scope = (&target.collection).into();
    let cluster = target.profile.as_deref();
    let undo = UndoCommand::restore(
        context,
        cluster,
        &scope,
        written.version.saturating_sub(1),
        Keys::One(key),
    );
    report(context, document, text, history.map(|history| undo.within(history)))
}

fn command_line(context: &Context, arguments: String) -> String {
    let global = &context.global;
    let mut command = format!("ratoon {arguments}");
    if global.profile != "default" || variable("RATOON_PROFILE").is_some() {
        command += &format!(" --profile {}", quoted(&global.profile));
    }
    if let Some(directory) = global.config_dir.as_ref().map(|path| path.display().to_string())
        && Some(&directory) != variable("RATOON_CONFIG_DIR").as_ref()
    {
        command += &format!(" --config-dir {}", quoted(&directory));
    }
    command
}

fn address_of(cluster: Option<&str>, scope: &Scope, index: Index) -> String {
    let cluster = cluster.map(|name| format!("{name}:")).unwrap_or_default();
    format!("{cluster}{}@{index}", address::shown(scope))
}

fn variable(name: impl AsRef<OsStr>) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Whether a shell and the command line both take a word as it is.
fn is_plain(word: &[u8]) -> bool {
    let is_safe = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-./:=+,@%".contains(byte);
    word.iter().all(is_safe) && !word.starts_with(b"-")
}

fn quoted(word: &str) -> String {
    if is_plain(word.as_bytes()) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_cannot_misread_a_key_or_a_path() {
        assert_eq!(Keys::One(b"eu/alice").arguments(), " eu/alice");
        assert_eq!(Keys::One(b"$(x)").arguments(), " 24287829 --key-hex");
        assert_eq!(Keys::Prefix(b"-n").arguments(), " --prefix 2d6e --key-hex");
        assert_eq!(quoted("/it's here"), r"'/it'\''s here'");
    }
}
