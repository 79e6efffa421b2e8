//! The way back that every destructive command prints: a command that undoes it.
//!
//! People paste these commands, perhaps much later. So each names its cluster and a log index, and
//! never relies on what a name refers to by then.

use std::ffi::OsStr;

use data_encoding::HEXLOWER;
use ratoon_api::types::{Index, Scope};
use ratoon_api::v1::BatchResponse;
use serde_json::Value;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::text;

#[must_use]
pub struct Undo {
    command: String,
    /// How long the command works, if that is only as long as the history.
    history_ms: Option<u64>,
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
            Keys::All => return String::new(),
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

impl Undo {
    /// Undoes the entry with this index in the log of a scope. `cluster` is the prefix of its address.
    pub fn revert(context: &Context, cluster: Option<&str>, scope: &Scope, index: Index) -> Undo {
        Undo::of(context, format!("revert {}", address_of(cluster, scope, index)))
    }

    /// Returns some keys of a scope to what they were at an index.
    pub fn restore(
        context: &Context,
        cluster: Option<&str>,
        scope: &Scope,
        index: Index,
        keys: Keys<'_>,
    ) -> Undo {
        Undo::of(
            context,
            format!("restore {}{}", address_of(cluster, scope, index), keys.arguments()),
        )
    }

    fn of(context: &Context, arguments: String) -> Undo {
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
        Undo { command, history_ms: None, needs_admin: false }
    }

    pub fn within(self, history_ms: u64) -> Undo {
        Undo { history_ms: Some(history_ms), ..self }
    }

    pub fn by_admin(self) -> Undo {
        Undo { needs_admin: true, ..self }
    }
}

/// Prints the result of a command, and on stderr how to undo it. In JSON, the commands are the field `undo`.
pub fn report(
    context: &Context,
    mut document: Value,
    text: &str,
    steps: impl IntoIterator<Item = Undo>,
) -> Result<(), CliError> {
    let steps = Vec::from_iter(steps.into_iter().filter(|step| step.history_ms != Some(0)));
    let commands = Vec::from_iter(steps.iter().map(|step| step.command.as_str())).join(" && ");
    document["undo"] = (!steps.is_empty()).then_some(commands.as_str()).into();
    context.output.result(document, text)?;

    if !steps.is_empty() {
        let history_ms = steps.iter().filter_map(|step| step.history_ms).min();
        let limit = history_ms.map(|ms| format!(" within {}", text::duration(ms)));
        let who =
            if steps.iter().any(|step| step.needs_admin) { ", as an administrator" } else { "" };
        context.output.note(&format!("to undo it{}{who}: {commands}", limit.unwrap_or_default()));
    }
    Ok(())
}

/// Prints the result of a put or a patch. Overwriting a record is routine for a script, so the way back is
/// shown only in JSON and on a terminal.
pub fn report_write(
    context: &Context,
    document: Value,
    text: &str,
    (target, key): (&Address, &[u8]),
    written: &BatchResponse,
) -> Result<(), CliError> {
    let output = context.output;
    if written.existed != [true] || !(output.json || output.is_watched()) {
        return output.result(document, text);
    }
    let scope = (&target.collection).into();
    let undo = Undo::restore(
        context,
        target.profile.as_deref(),
        &scope,
        written.version - 1,
        Keys::One(key),
    );
    report(context, document, text, [undo])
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
