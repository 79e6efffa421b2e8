//! The commands that run a node, or read a data directory or a backup. They need a database, so
//! this crate has only their grammar. The binary passes their implementation to `run`.

mod flags;
pub mod steps;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use futures::future::LocalBoxFuture;
use ratoon_api::types::{NodeId, Revision};

pub use self::flags::NodeFlags;
use self::steps::Step;
use crate::address;
use crate::context::Context;
use crate::failure::CliError;
use crate::parse;
use crate::restore::{BackupPart, Restore};

#[derive(Debug)]
pub enum NodeCommand {
    Dev(DevArguments),
    Init(InitArguments),
    Recover(RecoverArguments),
    Start(StartArguments),
    Replace(ReplaceArguments),
    CreateProfile { data: PathBuf },
    ListRestorePoints { url: String, key_file: PathBuf },
    VerifyBackup(BackupSource),
    RepairFromBackup(BackupSource),
    RestoreBackup(Restore, BackupPart),
}

/// Executes a `NodeCommand`.
pub type Runner = fn(&Context, NodeCommand) -> LocalBoxFuture<'_, Result<(), CliError>>;

/// The `Runner` of a client-only binary.
pub fn refuse(_: &Context, _: NodeCommand) -> LocalBoxFuture<'_, Result<(), CliError>> {
    let message = "this binary has only the commands for clients";
    Box::pin(async move { Err(CliError::usage(message, "run the command with `ratoon`")) })
}

const DEV_EXAMPLES: &str = "\
Starts real nodes on free ports of this machine, with HTTP and S3, and with the empty collection
default/demo. Ctrl-C stops them and deletes their data, unless it is in --data.

While it runs, its profile is `dev`. Commands and libraries use it automatically if you have no
profile `default`. With --json, it prints one line with url, token, config_dir, s3 and nodes.

The subcommands, except `chaos`, change the running cluster from another terminal. From the first
of them until `check`, test clients read and write in the namespace ratoon-chaos. See
docs/guides/chaos_tests.md.

Examples:
  ratoon dev
  ratoon dev --nodes 3 --data ~/ratoon-dev
  ratoon dev --set http.cors_origins=http://localhost:5173
  ratoon dev add --bandwidth 10Mbit --delay 25ms --loss 1%
  ratoon dev cut 4 --at-progress 50% --for 5s
  ratoon dev kill leader
  ratoon dev check";

#[derive(Debug, Subcommand)]
pub enum DevVerb {
    #[command(flatten)]
    Step(Step),
    /// Heal all faults, and check that no write was lost and all nodes have the same data.
    ///
    /// Exit codes: 0 passed; 1 a check failed, or a fault hit nothing.
    Check {
        /// Also write the report to this file, as HTML.
        #[arg(long, value_name = "FILE")]
        report: Option<PathBuf>,
    },
    /// Run a chaos test on a temporary cluster of its own, optionally with your app.
    Chaos(ChaosArguments),
}

#[derive(Debug, Args)]
#[command(after_help = DEV_EXAMPLES, args_conflicts_with_subcommands = true)]
pub struct DevArguments {
    #[command(subcommand)]
    pub verb: Option<DevVerb>,
    /// Number of nodes [default: 1, or as many as --data has].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=7))]
    pub nodes: Option<u8>,
    /// Persist the cluster, including its ports, in this directory.
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Any setting of ratoon.toml, for all nodes; may be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = flags::setting)]
    pub settings: Vec<(String, String)>,
    /// Also stop when stdin is closed, so that the cluster exits with the program that started it.
    #[arg(long)]
    pub until_eof: bool,
    /// For ratoon's own tests: start nothing, and take requests on stdin.
    #[arg(long, hide = true, exclusive = true)]
    pub manual: bool,
}

const CHAOS_EXAMPLES: &str = "\
Starts its own temporary cluster, and never touches another one. It needs no root. Test clients read
and write during the faults, and all their operations are checked. docs/guides/chaos_tests.md
describes scenario files.

COMMAND is your own workload. It gets the cluster as its profile, and in RATOON_URL and
RATOON_TOKEN. The run waits for it, and fails unless it exits with 0. The file $RATOON_CHAOS_DONE
appears when the faults are over.

Exit codes:
  0  passed
  1  a check failed
  6  inconclusive: the run proves less than was asked for

Examples:
  ratoon dev chaos                               list the scenarios
  ratoon dev chaos demo
  ratoon dev chaos demo --import ~/photos
  ratoon dev chaos partitions --duration 2m -- pytest tests/
  ratoon dev chaos my-scenario.toml --report run.html";

#[derive(Debug, Args)]
#[command(after_help = CHAOS_EXAMPLES)]
pub struct ChaosArguments {
    /// The name of a scenario, or the path of a TOML file.
    pub scenario: Option<String>,
    /// Import this directory or file into default/data first, and compare it at the end.
    #[arg(long, value_name = "PATH", requires = "scenario")]
    pub import: Option<PathBuf>,
    /// The field or column with the key, if --import is a file of JSON or CSV.
    #[arg(long, value_name = "FIELD", requires = "import")]
    pub key: Option<String>,
    /// For scenarios that repeat random faults: start no new round after this time [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, requires = "scenario")]
    pub duration: Option<Duration>,
    /// Seed of the random faults and of the test clients.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
    /// Where to write the HTML report [default: chaos-SCENARIO.html].
    #[arg(long, value_name = "FILE", requires = "scenario")]
    pub report: Option<PathBuf>,
    /// Keep data and logs for a week, even if the run passes.
    #[arg(long, requires = "scenario")]
    pub keep_data: bool,
    /// List the scenarios, like the command without arguments.
    #[arg(long, hide = true, conflicts_with = "scenario")]
    pub list: bool,
    /// Your own workload.
    #[arg(last = true, value_name = "COMMAND", requires = "scenario")]
    pub command: Vec<OsString>,
}

const INIT_EXAMPLES: &str = "\
Creates the data directory with the node's identity, the cluster's CA, an empty state and
ratoon.toml. Also creates a profile with a client certificate, which commands on this machine use to
connect to the cluster. --profile sets the name of the profile, and --config-dir its directory.

The command is idempotent, so a start script may repeat it. An existing node stays as it is, and
gets no new profile. The command fails if a flag differs from the node's settings, or if the profile
belongs to another cluster.

With --join-file, the directory becomes a new node of an existing cluster instead, and gets no
profile. `ratoon start --join-file` does the same, and then runs the node.

With only --from, the new cluster has the content of a backup. Its clients need new profiles, and its
backups need another URL. The original cluster may still run, so the new cluster does not interfere
with it:
  - it writes to no object store, unless you pass --keep-stores
  - it calls no remote until you run `ratoon remote resume`

With --from and --take-over, the new cluster replaces a cluster that is lost. Clients, mirrors and
backups then continue.

Examples:
  ratoon init --data /var/lib/ratoon
  ratoon init --data /tmp/one --profile test
  ssh admin ratoon node add | ratoon init --data /var/lib/ratoon --join-file -
  ratoon init --data /var/lib/ratoon --from s3://company-backups/ratoon --key-file backup.key --take-over";

#[derive(Debug, Args)]
#[command(after_help = INIT_EXAMPLES)]
#[command(group(ArgGroup::new("restoring").multiple(true).conflicts_with_all(["join", "join_file"])))]
pub struct InitArguments {
    #[command(flatten)]
    pub token: JoinFlags,
    #[command(flatten)]
    pub backup: BootstrapFlags,
    /// Restore the last restore point at or before this index or time, like 4711 or -2h.
    #[arg(long, value_name = "REVISION", group = "restoring", requires = "from", value_parser = address::restore_point, allow_hyphen_values = true)]
    pub at: Option<Revision>,
    /// Restore files that were in object stores to those stores, instead of to this node's disk.
    #[arg(long, group = "restoring", requires = "from")]
    pub keep_stores: bool,
    /// Restore what is intact if the backup has lost objects, and list the rest.
    #[arg(long, group = "restoring", requires = "from")]
    pub allow_missing: bool,
    /// Take over from the original cluster, and stop its nodes permanently if they come back.
    #[arg(long, group = "restoring", requires = "from")]
    pub take_over: bool,
    /// Take over even if nodes of the original cluster are running.
    #[arg(long, requires = "take_over")]
    pub force: bool,
    #[command(flatten)]
    pub node: NodeFlags,
}

const RECOVER_EXAMPLES: &str = "\
Disaster recovery after permanent quorum loss. Stop the surviving node first. If several nodes have
survived, run --dry-run on each, and choose the node with:
  1. the highest epoch (shown only after an earlier takeover)
  2. then the highest term
  3. then the highest index

The command reports what the node has and what may be lost, applies its whole Raft log, and makes it
the only voter. The node's old data stays intact in a directory below --data.

With --take-over, the result replaces the old cluster: clients, mirrors and backups continue
automatically. Without it, the result is a new cluster that does not affect the old cluster. Use
that for a drill, or to read the data of a replaced node.

Examples:
  ratoon cluster recover --data /var/lib/ratoon --dry-run
  ratoon cluster recover --data /var/lib/ratoon --take-over
  ratoon cluster recover --data /var/lib/ratoon --undo
  ratoon cluster recover --data /tmp/copy --profile drill";

#[derive(Debug, Args)]
#[command(after_help = RECOVER_EXAMPLES)]
pub struct RecoverArguments {
    /// Take over from the old cluster, and stop its nodes permanently if they come back.
    #[arg(long)]
    pub take_over: bool,
    /// Proceed even if other nodes are running, another cluster has taken over, or the state is
    /// corrupt. With --undo: even if the recovered node has run.
    #[arg(long)]
    pub force: bool,
    /// Roll back the last recovery, and keep the recovered node's data beside the restored data.
    #[arg(long, conflicts_with = "take_over")]
    pub undo: bool,
    #[command(flatten)]
    pub node: NodeFlags,
}

const START_EXAMPLES: &str = "\
Logs go to stderr. SIGTERM or Ctrl-C shuts the node down gracefully; a second signal stops it
immediately, without losing acknowledged writes.

With --join-file, a machine that has not joined yet joins first, so the same command works for every
start. With the settings bootstrap.peers and bootstrap.secret_file, no join token is needed.
Machines without data form a cluster, or join the existing cluster.

Examples:
  ratoon start --data /var/lib/ratoon
  ratoon start --data /var/lib/ratoon --join-file token.txt
  ratoon start --data /var/lib/ratoon --peer node1:7400";

#[derive(Debug, Args)]
#[command(after_help = START_EXAMPLES)]
pub struct StartArguments {
    #[command(flatten)]
    pub token: JoinFlags,
    /// Also look for the other nodes at this Raft address; may be repeated. Needed only if all
    /// nodes have moved since the last start.
    #[arg(long = "peer", value_name = "HOST:PORT", value_parser = parse::endpoint)]
    pub peers: Vec<String>,
    #[command(flatten)]
    pub backup: BootstrapFlags,
    #[command(flatten)]
    pub node: NodeFlags,
}

#[derive(Debug, Args)]
pub struct JoinFlags {
    /// Join a cluster with this token from `ratoon node add`, unless the machine has already
    /// joined. Other users of this machine can see it in the process list; --join-file and
    /// RATOON_JOIN hide it.
    #[arg(long, value_name = "TOKEN", env = "RATOON_JOIN", hide_env_values = true)]
    pub join: Option<String>,
    /// Read the join token from this file; `-` is stdin.
    #[arg(long, value_name = "FILE", conflicts_with = "join")]
    pub join_file: Option<PathBuf>,
}

const REPLACE_EXAMPLES: &str = "\
For a node that no longer starts, for example because its Raft log is corrupt, or whose disk was
wiped. Run it on the machine of the stopped node, as its user, with the profile of an administrator.

Removes the old node from the cluster, moves its files to DIR/before-replacement-ID, and enrols DIR
as a new node with the same settings. It deletes nothing. It refuses if the node is running, or if
the other nodes have no quorum. After an interruption, run it again.

Examples:
  ratoon node replace --data /var/lib/ratoon
  ratoon node replace 3 --data /var/lib/ratoon --advertise-raft c:7400   on an empty disk";

#[derive(Debug, Args)]
#[command(after_help = REPLACE_EXAMPLES)]
pub struct ReplaceArguments {
    /// Id of the old node; needed only if the directory has lost its identity.
    #[arg(value_name = "ID", value_parser = parse::node_id)]
    pub id: Option<NodeId>,
    #[command(flatten)]
    pub node: NodeFlags,
}

#[derive(Clone, Debug, Args)]
pub struct BackupSource {
    /// The location of the backups.
    #[arg(value_parser = parse::store_url)]
    pub url: String,
    /// The key file from `ratoon backup key`.
    #[arg(long, value_name = "FILE")]
    pub key_file: PathBuf,
    /// Use the last restore point at or before this index or time, like 4711 or -2h.
    #[arg(long, value_name = "REVISION", value_parser = address::restore_point, allow_hyphen_values = true)]
    pub at: Option<Revision>,
}

#[derive(Debug, Args)]
pub struct BootstrapFlags {
    /// Seed a new node from the backups at this URL.
    #[arg(long, value_name = "URL", value_parser = parse::store_url, requires = "key_file")]
    pub from: Option<String>,
    /// The key file of these backups.
    #[arg(long, value_name = "FILE", requires = "from")]
    pub key_file: Option<PathBuf>,
}
