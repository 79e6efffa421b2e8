//! The command line, one file per verb.
//!
//! A verb parses its arguments, calls the client library or runs a node, and prints the result.
//! Results are printed to stdout, everything else to stderr. Commands access a running node only
//! through the client library, never through its data directory.

mod access_token;
pub mod address;
mod arguments;
pub mod backup;
mod ca;
mod channels;
pub mod child;
mod client;
mod client_key;
mod clock;
mod clone;
mod cluster;
mod clusters;
mod collection;
mod completions;
pub mod console;
mod content;
pub mod context;
mod copies;
mod copy;
mod delete;
pub mod describe;
mod diff;
mod digest;
mod download;
mod du;
pub mod end;
mod enrollment;
mod export;
mod export_marks;
pub mod failure;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod fake_node;
mod fetch;
mod file_lines;
mod format;
#[cfg(test)]
mod fuzz;
mod get;
mod global_flags;
mod health;
pub mod help;
mod history;
mod import;
mod increment;
mod interruption;
mod jobs;
mod location;
mod lock;
mod log;
mod losses;
mod materialize;
mod mirror;
mod namespace;
mod node;
pub mod node_commands;
mod object;
pub mod output;
pub mod parse;
mod patch;
mod profile;
pub mod progress;
mod put;
mod range_flags;
mod record;
mod record_json;
mod remote;
pub mod restore;
mod revert;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod round_trip_tests;
mod scan;
mod scrub;
mod settings_flags;
mod snapshot;
mod status;
mod storage;
mod tag;
pub mod text;
mod transfer;
mod undo;
mod upgrade;
pub mod waiting;
mod watch;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::Write;

use clap::builder::Resettable;
use clap::error::{ContextKind, ErrorKind};
use clap::{Command, CommandFactory, FromArgMatches};
use futures::future::{FutureExt, LocalBoxFuture};

use self::arguments::{CommandLine, Verb};
use self::clusters::Remotes;
use self::context::Context;
use self::end::{end, end_soon, handle_signals, interrupted};
use self::failure::CliError;
use self::node_commands::{NodeCommand, Runner};
use self::output::Output;

pub use self::failure::{
    EXIT_DEFECT, EXIT_DONE, EXIT_INCOMPLETE, EXIT_NEGATIVE, EXIT_REFUSED, EXIT_UNAVAILABLE,
    EXIT_UNKNOWN, EXIT_USAGE,
};

/// Values of a variable that clap interprets as false.
const FALSE: [&str; 7] = ["", "0", "f", "false", "n", "no", "off"];

/// Runs the command line of this process, and exits with its code.
///
/// A panic in any thread aborts the process with the exit code for a defect, unless it is contained
/// in a request; see `ratoon_api::panics`. Acknowledged data is already on disk.
pub fn main(runner: Runner) -> ! {
    child::keep_own_files_private();
    std::panic::set_hook(Box::new(|panic| {
        if ratoon_api::panics::is_contained(panic) {
            return;
        }

        end_soon(EXIT_DEFECT);
        // If stderr is closed, the message is lost; the exit code remains.
        let _ignored = writeln!(
            std::io::stderr().lock(),
            "error: {panic}\nhint: this is a bug of ratoon {}; please report it with this text and \
             the log",
            env!("CARGO_PKG_VERSION"),
        );
        end(EXIT_DEFECT);
    }));
    let code = match handle_signals() {
        Ok(()) => run(std::env::args_os(), runner),
        Err(cause) => {
            let error = CliError::no_threads(&cause);
            Output::new(false).error(&error);
            error.exit
        }
    };
    // If stdout is closed, the rest has no reader; the exit code remains.
    let _ignored = std::io::stdout().flush();
    end(code)
}

/// All commands, with their flags and help texts.
pub fn grammar() -> Command {
    help::with_groups(location::with_local_paths(with_paragraphs(CommandLine::command())))
}

/// Runs a command line, starting with the binary's name, and returns the exit code.
fn run(arguments: impl IntoIterator<Item = OsString>, runner: Runner) -> u8 {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    if arguments.len() <= 1 && std::env::var_os("RATOON_JSON").is_none_or(|json| json.is_empty()) {
        // Clap does not print the help by itself while RATOON_ variables are set.
        if let Err(help) = parse_line(&["ratoon".into(), "--help".into()]) {
            // If the text cannot be printed, the exit code remains.
            let _ignored = help.print();
        }
        return EXIT_USAGE;
    }
    let line = match parse_line(&arguments) {
        Ok(line) => line,
        Err(error) => return refuse(&arguments, &error),
    };
    let mut context = Context { runner, ..Context::new(line.global) };
    context.output.is_confirmation = line.verb.only_confirms() && !context.global.dry_run;
    match run_verb(&context, line.verb, &line.clusters) {
        Ok(()) => EXIT_DONE,
        Err(error) => {
            if !error.message.is_empty() {
                context.output.error(&error);
            }
            error.exit
        }
    }
}

fn parse_line(arguments: &[OsString]) -> Result<CommandLine, clap::Error> {
    let grammar = grammar();
    // Scripts and containers set variables to the empty string to mean "unset".
    let is_empty = |name: &OsStr| std::env::var_os(name).is_some_and(|value| value.is_empty());
    let matches = without_variables(grammar.clone(), is_empty).try_get_matches_from(arguments);
    let line = matches.and_then(|matches| {
        let mut line = CommandLine::from_arg_matches(&matches)?;
        line.global.drop_empty_endpoints(&matches)?;
        line.clusters = clusters::names_in(&matches);
        if let Verb::Fetch(replication)
        | Verb::Push(replication)
        | Verb::Mirror(mirror::Verb::Create { replication, .. }) = &mut line.verb
        {
            replication
                .match_kinds()
                .map_err(|problem| clap::Error::raw(ErrorKind::InvalidValue, problem + "\n"))?;
        }
        Ok(line)
    });
    line.map_err(|mut error| {
        // The usage would contain every flag whose variable is set.
        let plain = without_variables(grammar, |_| true).try_get_matches_from(arguments);
        if let Err(plain) = plain
            && let Some(usage) = plain.get(ContextKind::Usage)
        {
            error.insert(ContextKind::Usage, usage.clone());
        }
        error
    })
}

/// Makes clap ignore some variables.
fn without_variables(grammar: Command, is_ignored: fn(&OsStr) -> bool) -> Command {
    let grammar = grammar.mut_args(|argument| {
        if argument.get_env().is_some_and(is_ignored) {
            argument.env(Resettable::Reset)
        } else {
            argument
        }
    });
    grammar.mut_subcommands(|verb| without_variables(verb, is_ignored))
}

/// Joins the lines of each paragraph below the flags, so that clap can wrap it to the terminal.
fn with_paragraphs(grammar: Command) -> Command {
    let grammar = match grammar.get_after_help().map(|text| paragraphs(&text.to_string())) {
        Some(text) => grammar.after_help(text),
        None => grammar,
    };
    grammar.mut_subcommands(with_paragraphs)
}

/// Indented lines, such as examples, and headings keep their own line.
fn paragraphs(text: &str) -> String {
    let is_text = |line: &str| !line.is_empty() && !line.starts_with(' ');
    let mut joined = String::with_capacity(text.len());
    let mut is_open = false;
    for (number, line) in text.lines().enumerate() {
        if number > 0 {
            joined.push(if is_open && is_text(line) { ' ' } else { '\n' });
        }
        joined.push_str(line);
        is_open = is_text(line) && !line.ends_with(':');
    }
    joined
}

/// Prints an error of the command line to stderr, or help and version to stdout.
fn refuse(arguments: &[OsString], error: &clap::Error) -> u8 {
    let json = arguments.iter().any(|argument| argument == "--json")
        || std::env::var("RATOON_JSON").is_ok_and(|value| !FALSE.contains(&&*value.to_lowercase()));
    if error.use_stderr() && json {
        Output::new(json).error(&usage_report(error));
        return EXIT_USAGE;
    }
    // Clap quotes the argument that it refuses.
    let text = error.to_string();
    let shown = ratoon_api::types::without_url_secrets(&text);
    let printed = if error.use_stderr() && shown != text {
        write!(std::io::stderr(), "{shown}")
    } else {
        error.print()
    };
    // If the text cannot be printed, the exit code remains.
    drop(printed);
    if error.use_stderr() { EXIT_USAGE } else { EXIT_DONE }
}

/// Converts an error of clap.
fn usage_report(error: &clap::Error) -> CliError {
    let message = match error.kind() {
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => "no verb given".to_owned(),
        _ => {
            let text = error.to_string();
            let paragraph = text.split("\n\n").next().unwrap_or_default();
            let words: Vec<&str> = paragraph.split_whitespace().collect();
            words.join(" ").trim_start_matches("error: ").to_owned()
        }
    };
    CliError::usage(
        message,
        "`ratoon --help` lists the commands, `ratoon COMMAND --help` their flags",
    )
}

fn run_verb(context: &Context, verb: Verb, clusters: &BTreeSet<String>) -> Result<(), CliError> {
    let verb = verb.resolve()?;
    if context.global.stale && !verb.reads() {
        return Err(CliError::usage(
            "--stale only works with get, scan, log, export, watch, diff, du, `collection \
             describe`, and the lists of namespaces, collections, tags, locks and mirrors",
            "run the command without it",
        ));
    }
    #[cfg(target_os = "linux")]
    if matches!(verb, Verb::Put(_) | Verb::Get(_) | Verb::Import(_) | Verb::Export(_)) {
        // Transparent huge pages, if always on, would add 20% to the memory use of a transfer.
        let _refused = nix::sys::prctl::set_thp_disable(true);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|cause| CliError::no_threads(&cause))?;
    let ended = runtime.block_on(run_until_interrupted(context, verb, clusters));
    context.note_data_age();
    // A thread blocked by a disk or a terminal must not delay the exit.
    runtime.shutdown_background();
    ended
}

/// Runs a command until it completes or a signal arrives. After a signal, a command that has
/// started a job reports what happens to the job.
async fn run_until_interrupted(
    context: &Context,
    verb: Verb,
    clusters: &BTreeSet<String>,
) -> Result<(), CliError> {
    let cancels = !context.global.dry_run && interruption::cancels(&verb);
    let hint = if context.global.dry_run { None } else { interruption::hint(&verb) };
    let running = async {
        let remotes = Remotes::find(context, clusters).await?;
        let context = &Context { remotes, ..context.clone() };
        if !context.global.dry_run {
            losses::confirm(context, &verb).await?;
        } else if !verb.previews_itself() {
            return losses::preview(context, &verb).await;
        }
        start(context, verb).await
    };
    if cancels {
        return interruption::run_or_cancel(context, running.boxed_local()).await;
    }
    let Some(hint) = hint else { return running.await };
    tokio::select! {
        biased;
        error = interrupted(&hint) => Err(error),
        ended = running => ended,
    }
}

/// Returns the future of a verb. Each verb has its own boxed future, because one future for all
/// would be compiled as one huge function.
fn start(context: &Context, verb: Verb) -> LocalBoxFuture<'_, Result<(), CliError>> {
    match verb {
        Verb::Dev(arguments) => context.run(NodeCommand::Dev(arguments)).boxed_local(),
        Verb::Init(arguments) => context.run(NodeCommand::Init(arguments)).boxed_local(),
        Verb::Start(arguments) => context.run(NodeCommand::Start(arguments)).boxed_local(),
        Verb::Status(arguments) => status::run(context, arguments).boxed_local(),
        Verb::Du(arguments) => du::run(context, arguments).boxed_local(),
        Verb::Put(arguments) => put::run(context, arguments).boxed_local(),
        Verb::Get(arguments) => get::run(context, arguments).boxed_local(),
        Verb::Patch(arguments) => patch::run(context, arguments).boxed_local(),
        Verb::Increment(arguments) => increment::run(context, arguments).boxed_local(),
        Verb::Delete(arguments) => delete::run(context, arguments).boxed_local(),
        Verb::Scan(arguments) => scan::run(context, arguments).boxed_local(),
        Verb::Copy(arguments) => copy::run(context, arguments, copy::Mode::Copy).boxed_local(),
        Verb::Move(arguments) => copy::run(context, arguments, copy::Mode::Move).boxed_local(),
        Verb::Clone(arguments) => clone::run(context, arguments).boxed_local(),
        Verb::Import(arguments) => import::run(context, arguments).boxed_local(),
        Verb::Export(arguments) => export::run(context, arguments).boxed_local(),
        Verb::Watch(arguments) => watch::run(context, arguments).boxed_local(),
        Verb::Diff(arguments) => diff::run(context, arguments).boxed_local(),
        Verb::Merge(arguments) => {
            async move { diff::merge::merge(context, arguments.into_merge(context).await?).await }
                .boxed_local()
        }
        Verb::Revert(arguments) => revert::run(context, arguments).boxed_local(),
        Verb::Restore(arguments) => restore::run(context, arguments).boxed_local(),
        Verb::Log(arguments) => log::run(context, arguments).boxed_local(),
        Verb::Fetch(arguments) => fetch::run_fetch(context, arguments).boxed_local(),
        Verb::Push(arguments) => fetch::run_push(context, arguments).boxed_local(),
        Verb::Mirror(verb) => mirror::run(context, verb).boxed_local(),
        Verb::Remote(verb) => remote::run(context, verb).boxed_local(),
        Verb::Backup(verb) => backup::run(context, verb).boxed_local(),
        Verb::Node(verb) => node::run(context, verb).boxed_local(),
        Verb::Cluster(verb) => cluster::run(context, verb).boxed_local(),
        Verb::Client(verb) => client::run(context, verb).boxed_local(),
        Verb::Namespace(verb) => namespace::run(context, verb).boxed_local(),
        Verb::Collection(verb) => collection::run(context, verb).boxed_local(),
        Verb::Lock(arguments) => lock::run(context, arguments).boxed_local(),
        Verb::Tag(verb) => tag::run(context, verb).boxed_local(),
        Verb::Profile(verb) => async move { profile::run(context, &verb).await }.boxed_local(),
        Verb::Completions(arguments) => {
            async move { completions::run(context.output, &arguments) }.boxed_local()
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn help_is_wrapped_by_paragraph_and_examples_keep_their_lines() {
        let text = "One\ntwo.\n\nThree\nfour:\n  a\n  b\n\nExamples:\n  c";
        let expected = "One two.\n\nThree four:\n  a\n  b\n\nExamples:\n  c";
        assert_eq!(paragraphs(text), expected);
    }

    fn report(arguments: &str) -> CliError {
        let arguments = std::iter::once("ratoon").chain(arguments.split(' '));
        usage_report(&CommandLine::try_parse_from(arguments).unwrap_err())
    }

    #[test]
    fn usage_errors_are_one_sentence_in_json() {
        let report = report("node transfer-leader zero --json");
        assert_eq!((report.exit, report.code), (2, "usage"));
        assert!(report.message.contains("invalid value 'zero'"), "{}", report.message);
        assert!(!report.message.contains('\n') && !report.message.starts_with("error"));
    }

    #[test]
    fn a_write_with_the_stale_flag_is_a_usage_error() {
        let line = "ratoon --stale namespace create x --config-dir /nowhere";
        let line = CommandLine::try_parse_from(line.split(' ')).unwrap();
        let refused = run_verb(&Context::new(line.global), line.verb, &line.clusters).unwrap_err();
        assert_eq!(refused.exit, EXIT_USAGE);
        assert!(refused.message.contains("--stale"), "{}", refused.message);
    }

    #[test]
    fn a_missing_profile_is_a_usage_error() {
        let directory = tempfile::tempdir().unwrap();
        let line = format!("ratoon --json status --config-dir {}", directory.path().display());
        assert_eq!(run(line.split(' ').map(OsString::from), node_commands::refuse), EXIT_USAGE);
    }
}
