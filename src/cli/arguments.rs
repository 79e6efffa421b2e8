//! The grammar of the command line. The flags of each verb are in its own file; doc comments are
//! the help texts.

use std::collections::BTreeSet;

use clap::{Parser, Subcommand};

use super::failure::CliError;
use super::global_flags::GlobalFlags;
use super::node_commands::{DevArguments, InitArguments, StartArguments};
use super::{
    access_token, backup, client, clone, cluster, collection, completions, copy, delete, diff, du,
    export, fetch, get, import, increment, lock, log, mirror, namespace, node, patch, profile, put,
    remote, restore, revert, scan, status, tag, watch,
};

const EXAMPLES: &str = "\
Examples:
  ratoon dev                                a temporary cluster to try things
  ratoon init --data /var/lib/ratoon        create a cluster of one node
  ratoon start --data /var/lib/ratoon       run it
  ratoon node add                           print the join command for a new node
  ratoon put prod/users alice '{\"age\": 7}'  write a record
  ratoon get prod/users alice               read the record
  ratoon clone prod/users lab/users         clone a collection for experiments
  ratoon get prod/users@-10m alice          read an earlier version
  ratoon status --watch                     watch nodes and transfers

Addresses:
  prod/users     the collection users in the namespace prod
  users          users in the namespace $RATOON_NAMESPACE, or else in `default`
  eu:prod/users  prod/users in the cluster of the profile or remote `eu`

Where a command takes NS[/NAME], a name without a slash is a namespace, unless the other address is
a collection. If a profile and a remote have the same name but different clusters, the command
fails.

Reads also take a revision: prod/users@4711 (Raft log index), @2026-01-31T12:00:00Z, @-10m (ten
minutes ago), or @TAG.

A command that deletes or overwrites data prints how to undo it. One that cannot be undone asks
first, or needs --yes in a script.

Exit codes:
  0    success
  1    negative result: not found, exists, precondition failed, content differs
  2    invalid command line
  3    rejected: retrying does not help
  4    unavailable: not executed, or only partly; retry
  5    unknown outcome: it may or may not have been executed
  6    some files could not be read or written; everything else was done
  70   a bug in ratoon
  128+ killed by a signal: 130 by Ctrl-C, 141 by a closed pipe

A command that has made its change succeeds even if it cannot print the confirmation. The exception
is `node add`, because it prints the only copy of the token.

An empty environment variable counts as unset.";

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), env!("VERSION_REMARK"));

/// A Raft-replicated key-value and file store.
#[derive(Debug, Parser)]
#[command(name = "ratoon", bin_name = "ratoon", version = VERSION, after_help = EXAMPLES)]
#[command(subcommand_required = true, arg_required_else_help = true, max_term_width = 100)]
pub struct CommandLine {
    #[command(flatten)]
    pub global: GlobalFlags,
    #[command(subcommand)]
    pub verb: Verb,
    /// The clusters that the addresses on this command line name.
    #[arg(skip)]
    pub clusters: BTreeSet<String>,
}

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Run a temporary local cluster for development and tests.
    Dev(DevArguments),
    /// Create a single-node cluster, or a new node of a cluster.
    Init(InitArguments),
    /// Run a node until SIGTERM or Ctrl-C.
    Start(StartArguments),
    /// Show health, nodes and transfers, or recent events.
    Status(status::Arguments),
    /// Show disk usage by namespace, collection, files and history.
    Du(du::Arguments),
    /// Write a record, a file of any size, or a directory.
    Put(put::Arguments),
    /// Apply a JSON merge patch (RFC 7396) to a record.
    Patch(patch::Arguments),
    /// Increment a counter atomically.
    Increment(increment::Arguments),
    /// Read records, a file, or a directory.
    Get(get::Arguments),
    /// Delete a record, a directory, a range of keys, or all records.
    Delete(delete::Arguments),
    /// List records and files in key order.
    Scan(scan::Arguments),
    /// Copy a record, file or directory. A copy of a file takes no space.
    #[command(after_help = copy::COPY_EXAMPLES)]
    Copy(copy::Arguments),
    /// Move a record, file or directory. Each key moves atomically.
    Move(copy::Arguments),
    /// Clone a collection or namespace instantly, at any retained revision.
    Clone(clone::Arguments),
    /// Compare two collections, namespaces or revisions, record by record.
    Diff(diff::Arguments),
    /// Merge the changes of a clone into its source, or back.
    Merge(diff::merge::MergeArguments),
    /// Undo one change that `log` shows, keeping later changes.
    Revert(revert::Arguments),
    /// Make a collection or namespace as it was, from its history or a backup.
    Restore(restore::Arguments),
    /// Show the changes of a record, a collection, a namespace or the cluster.
    Log(log::Arguments),
    /// Stream the changes of a collection or namespace.
    Watch(watch::Arguments),
    /// Copy a collection or namespace from another cluster, incrementally.
    #[command(after_help = fetch::FETCH_EXAMPLES)]
    Fetch(fetch::Arguments),
    /// Copy a collection or namespace to another cluster, incrementally.
    #[command(after_help = fetch::PUSH_EXAMPLES)]
    Push(fetch::Arguments),
    /// Import a directory tree, JSON or CSV into a collection.
    Import(import::Arguments),
    /// Export a collection to a directory tree or a file.
    Export(export::Arguments),
    /// Create and verify backups.
    #[command(subcommand)]
    Backup(backup::Verb),
    /// Add, list, configure and remove nodes.
    #[command(subcommand)]
    Node(node::Verb),
    /// Maintain, inspect, upgrade and recover the cluster.
    #[command(subcommand)]
    Cluster(cluster::Verb),
    /// Manage clients, their permissions and their credentials.
    #[command(subcommand)]
    Client(client::Verb),
    /// Manage namespaces, which group collections.
    #[command(subcommand)]
    Namespace(namespace::Verb),
    /// Manage collections, the keyspaces that hold records.
    #[command(subcommand)]
    Collection(collection::Verb),
    /// Manage tags, which name revisions and keep them readable.
    #[command(subcommand)]
    Tag(tag::Verb),
    /// Run a command under a distributed lock; list and break locks.
    Lock(lock::Arguments),
    /// Register other clusters for fetch, push and mirrors.
    #[command(subcommand)]
    Remote(remote::Verb),
    /// Manage mirrors: read-only replicas across clusters, with failover.
    #[command(subcommand)]
    Mirror(mirror::Verb),
    /// Manage profiles: this machine's cluster addresses and credentials.
    #[command(subcommand)]
    Profile(profile::Verb),
    /// Print a completion script for a shell.
    Completions(completions::Arguments),
}

impl Verb {
    /// The verb that does the work: `put` and `get` of a directory are an import and an export.
    pub fn resolve(self) -> Result<Verb, CliError> {
        match self {
            Verb::Put(put) if put.is_directory() => put.into_import().map(Verb::Import),
            Verb::Get(get) if get.recursive => get.into_export().map(Verb::Export),
            verb => Ok(verb),
        }
    }

    /// Whether the verb accepts `--stale`.
    pub fn reads(&self) -> bool {
        match self {
            Verb::Get(_) | Verb::Scan(_) | Verb::Export(_) => true,
            Verb::Watch(_) | Verb::Diff(_) | Verb::Log(_) | Verb::Du(_) => true,
            Verb::Cluster(verb) => matches!(verb, cluster::Verb::Storage),
            Verb::Lock(arguments) => matches!(arguments.verb, Some(lock::Verb::List { .. })),
            Verb::Remote(verb) => matches!(verb, remote::Verb::List),
            Verb::Mirror(verb) => matches!(verb, mirror::Verb::List),
            Verb::Tag(verb) => matches!(verb, tag::Verb::List { .. }),
            Verb::Namespace(verb) => matches!(verb, namespace::Verb::List),
            Verb::Collection(verb) => {
                matches!(verb, collection::Verb::List(_) | collection::Verb::Describe(_))
            }
            _ => false,
        }
    }

    /// Whether the verb compares what it would write in any case, and stops after that for `--dry-run`.
    pub fn previews_itself(&self) -> bool {
        match self {
            Verb::Merge(_) | Verb::Revert(_) | Verb::Restore(_) | Verb::Import(_) => true,
            Verb::Cluster(cluster::Verb::Recover(arguments)) => !arguments.undo,
            _ => false,
        }
    }

    /// Whether the verb changes something, and its output only confirms the change.
    pub fn only_confirms(&self) -> bool {
        match self {
            Verb::Init(_)
            | Verb::Start(_)
            | Verb::Put(_)
            | Verb::Patch(_)
            | Verb::Increment(_)
            | Verb::Delete(_)
            | Verb::Copy(_)
            | Verb::Move(_)
            | Verb::Merge(_)
            | Verb::Revert(_)
            | Verb::Restore(_)
            | Verb::Fetch(_)
            | Verb::Push(_)
            | Verb::Clone(_)
            | Verb::Import(_)
            | Verb::Export(_) => true,
            Verb::Dev(_)
            | Verb::Status(_)
            | Verb::Du(_)
            | Verb::Get(_)
            | Verb::Scan(_)
            | Verb::Watch(_)
            | Verb::Diff(_)
            | Verb::Log(_)
            | Verb::Completions(_) => false,
            Verb::Namespace(_)
            | Verb::Collection(_)
            | Verb::Tag(_)
            | Verb::Remote(_)
            | Verb::Mirror(_) => !self.reads(),
            Verb::Lock(arguments) => matches!(arguments.verb, Some(lock::Verb::Break { .. })),
            // `node add` prints the only copy of its token.
            Verb::Node(verb) => !matches!(verb, node::Verb::List | node::Verb::Add(_)),
            Verb::Cluster(verb) => verb.only_confirms(),
            Verb::Client(client::Verb::Token(verb)) => {
                matches!(verb, access_token::Verb::Revoke { .. })
            }
            Verb::Client(verb) => !matches!(verb, client::Verb::List | client::Verb::S3Key { .. }),
            Verb::Backup(verb) => !matches!(verb, backup::Verb::List { .. }),
            Verb::Profile(verb) => !matches!(verb, profile::Verb::List),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {

    use clap::CommandFactory;

    use super::*;
    use crate::location::Location;
    use ratoon_api::types::{ClusterId, JoinToken};

    fn parse(arguments: &str) -> Result<CommandLine, clap::Error> {
        let token = JoinToken {
            cluster: ClusterId([1; 16]),
            ca_fingerprint: [2; 32],
            secret: [3; 32],
            endpoints: vec!["h:1".to_owned()],
        };
        let arguments = arguments.replace("TOKEN", &token.to_string());
        CommandLine::try_parse_from(std::iter::once("ratoon").chain(arguments.split(' ')))
    }

    #[test]
    fn clap_accepts_the_grammar() {
        CommandLine::command().debug_assert();
    }

    #[test]
    fn every_usage_names_the_arguments_in_the_order_in_which_they_are_typed() {
        fn check(verb: &mut clap::Command) {
            let usage = verb.render_usage().to_string();
            let places = verb.get_positionals().map(|argument| {
                let name = argument.get_value_names().unwrap()[0].as_str();
                usage.find(&format!("<{name}")).or_else(|| usage.find(&format!("[{name}")))
            });
            let places: Vec<Option<usize>> = places.collect();
            assert!(places.is_sorted() && !places.contains(&None), "{usage}");
            verb.get_subcommands_mut().for_each(check);
        }
        let mut grammar = CommandLine::command();
        grammar.build();
        check(&mut grammar);
    }

    /// Valid command lines, without the binary's name.
    const VALID_LINES: &[&str] = &[
        "init --data d",
        "init --data d --listen-raft 127.0.0.1:1 --advertise-raft h:1 --listen-bulk 127.0.0.1:2 --advertise-bulk h:2 --listen-api 127.0.0.1:3 --advertise-api h:3 --listen-http 127.0.0.1:4 --profile p --config-dir x",
        "start --data d",
        "start --data d --join TOKEN --log-level debug --log-format json",
        "start --data d --peer a:7400 --peer [::1]:7400",
        "init --data d --from /b --key-file k --take-over --force --allow-missing",
        "cluster recover --data d --take-over --force --dry-run",
        "init --join TOKEN --data d",
        "init --data d --join-file -",
        "start --data d --join-file f",
        "node add --host b",
        "node remove 0011223344556677",
        "node add --ttl 1h --learner --json",
        "status --watch",
        "status --watch=500ms",
        "node list",
        "node set 4 --voter",
        "node remove 4",
        "node replace --data d",
        "node replace 4 --data d --advertise-raft h:1",
        "node transfer-leader 2",
        "node set 3 --priority -1",
        "client create shop --grant prod=write --grant operate --output f",
        "client list",
        "log --since 1d --stale",
        "client set shop --grant prod=read",
        "client set shop --disabled true",
        "client set shop --disabled false --grant a=read",
        "client renew shop",
        "client drop shop",
        "cluster ca rotate --grace 7d",
        "profile renew",
        "cluster clock confirm",
        "cluster upgrade",
        "cluster upgrade --finalize",
        "namespace create prod --if-not-exists",
        "namespace list --stale",
        "namespace set lab-* --quota 1GiB",
        "namespace set prod --protected true --file-store nodes --ttl never",
        "namespace drop prod",
        "collection create prod/users --if-not-exists",
        "collection list prod",
        "collection list",
        "collection describe prod/users",
        "collection drop prod/users",
        "put prod/users key value --if-absent",
        "put prod/users key -",
        "put prod/users 00ff --key-hex --file f --content-type a/b --if-version 7",
        "get prod/users key --stale --endpoint a:1 --endpoint b:2",
        "delete prod/users key",
        "scan prod/users@-10m --prefix a --range b c --limit 5 --keys-only --cursor 00",
        "scan prod/users --reverse --limit 1",
        "scan prod/users@7 --count",
        "put prod/users key value --ttl 10m",
        "put prod/users key value --expires-at 2026-01-31T12:00:00Z",
        "patch prod/users key {} --if-version 7",
        "patch prod/users key --file f",
        "patch prod/users 00ff - --key-hex",
        "get eu:prod/users@2026-01-31T12:00:00Z a b c",
        "delete prod/users --prefix a",
        "delete prod/users --range a b",
        "log prod/users@tag key --limit 3 --no-values",
        "clone prod/users@-10m lab/users --history 1d",
        "clone prod/@7 lab/",
        "collection create prod/users --history 0s --value-bytes-max 1MiB --schema-label s --content-type a/b",
        "collection set prod/users --history 7d",
        "collection rename prod/users old/users",
        "delete prod/users --all",
        "restore prod/users@7 --prefix a",
        "collection drop prod/users --detach",
        "collection drop prod/users --cascade",
        "collection drop prod/users --materialize",
        "collection materialize prod/users --wait",
        "collection materialize prod/users --cancel",
        "restore prod/@-1d --into old/ --from /b --key-file k",
        "collection describe prod/users --stale",
        "tag create prod/users@7 good",
        "tag list prod/users",
        "tag drop prod/users good",
        "tag create prod/users@-1m tmp-report --ttl 1h",
        "watch prod --name search --drop",
        "lock prod/jobs cron --ttl 1m --no-wait -- ls -l",
        "lock break prod/jobs cron",
        "export prod/users@tag out --format jsonl",
        "import dir prod/users --create --skip-too-large",
        "import a b c prod/users --key user.id --prefix p/",
        "export prod/users out --format jsonl --force",
        "cluster digest",
        "cluster scrub --collection prod/users --now",
        "cluster scrub --trust 2",
        "cluster snapshot list",
        "cluster snapshot create --node 2",
        "cluster snapshot verify aabb",
        "cluster transfer list",
        "cluster transfer cancel 4",
        "cluster transfer limit 20MiB --node 4",
        "dev chaos cuts --duration 30s",
        "dev chaos mine.toml --import d -- pytest --help",
        "dev cut 4 --at-progress 50% --for 5s",
        "profile list",
        "profile create --data d --profile alice",
        "completions bash",
    ];

    #[test]
    fn every_verb_parses() {
        for arguments in VALID_LINES {
            if let Err(error) = parse(arguments) {
                panic!("`ratoon {arguments}`: {error}");
            }
        }
    }

    #[test]
    fn contradictory_arguments_are_refused() {
        for arguments in [
            "put prod/users key",
            "put prod/users key value --file f",
            "put prod/users key v --if-absent --if-version 1",
            "get prod",
            "get prod/users@0 key",
            "get prod/users",
            "put prod/users@7 key value",
            "put prod/users k v --ttl 1m --expires-at 2026-01-31T12:00:00Z",
            "patch prod/users key",
            "delete prod/users",
            "delete prod/users key --prefix a",
            "delete prod/users --range a",
            "delete prod/users --prefix a --if-version 7",
            "scan prod/users --count --limit 1",
            "clone prod/users lab/users@7",
            "collection create prod/",
            "restore prod/users@7 key --prefix a",
            "collection drop prod/users --detach --cascade",
            "collection drop prod/users --detach --materialize",
            "collection materialize prod/users --wait --cancel",
            "tag create prod/users 7",
            "lock prod/jobs cron",
            "import prod/users",
            "node set zero --voter",
            "node set 0 --voter",
            "node set 1",
            "namespace set prod",
            "client set shop",
            "init --data d --join-file f --from /b --key-file k --take-over",
            "get prod/users dir -r",
            "delete prod/users --prefix a -r",
            "start --data d --join x --join-file f",
            "start --data d --peer a",
            "node add --ttl 0s",
            "cluster transfer limit fast",
            "--endpoint nowhere status",
            "--timeout soon status",
            "--profile ../x status",
        ] {
            let error = parse(arguments).map(|_| arguments).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{arguments}");
        }
    }

    #[test]
    fn a_flag_takes_the_same_kind_of_value_in_every_command() {
        fn check(verb: &clap::Command) {
            for argument in verb.get_arguments() {
                let expected = match argument.get_long() {
                    Some("at") => "REVISION",
                    Some("from") => "URL",
                    Some("data") => "DIR",
                    _ => continue,
                };
                assert_eq!(argument.get_value_names().unwrap(), [expected], "{verb}");
            }
            verb.get_subcommands().for_each(check);
        }
        check(&CommandLine::command());
    }

    #[test]
    fn a_mistyped_verb_gets_a_suggestion() {
        let error = parse("statsu").unwrap_err().to_string();
        assert!(error.contains("status"), "{error}");
    }

    #[test]
    fn the_last_path_of_an_import_is_its_target() {
        let Verb::Import(arguments) = parse("import a b prod/users").unwrap().verb else {
            panic!("parsed as something else");
        };
        assert_eq!(arguments.paths, ["a", "b"].map(|path| Location::Local(path.into())));
        assert_eq!(arguments.target.collection.to_string(), "prod/users");
    }

    #[test]
    fn stale_is_for_reads() {
        assert!(parse("get a/b c").unwrap().verb.reads());
        assert!(!parse("put a/b c d").unwrap().verb.reads());
        assert!(!parse("node list").unwrap().verb.reads());
    }
}
