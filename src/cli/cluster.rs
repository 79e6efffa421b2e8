//! `cluster`: maintenance and recovery of the cluster as a whole.

use clap::Subcommand;

use super::context::Context;
use super::failure::CliError;
use super::node_commands::{NodeCommand, RecoverArguments};
use super::{ca, clock, console, copies, digest, scrub, snapshot, storage, transfer, upgrade};

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Print a sign-in URL for the web console.
    Console(console::Arguments),
    /// Show the progress of a rolling upgrade and its next step, or finalise it.
    Upgrade(upgrade::Arguments),
    /// List, cancel and rate-limit snapshot transfers between nodes.
    #[command(subcommand)]
    Transfer(transfer::Verb),
    /// List, create and verify the Raft snapshots on the nodes.
    #[command(subcommand)]
    Snapshot(snapshot::Verb),
    /// Show how much space files take, and where.
    Storage,
    /// Check that all nodes have the same content at one index.
    Digest,
    /// Check all replicas for corruption, and repair them.
    Scrub(scrub::Arguments),
    /// List the files whose content is known to be lost.
    Corrupt,
    /// Rotate the certificate authority of the cluster.
    #[command(subcommand)]
    Ca(ca::Verb),
    /// Confirm a large forward jump of the cluster's clock.
    #[command(subcommand)]
    Clock(clock::Verb),
    /// Give up the copies of this cluster that the status shows.
    #[command(
        after_help = "A copy or an old state of a node's disk has been started, and has come to an \
                      object store of this cluster. Nothing is deleted there until you run this. \
                      Afterwards, files that only the copy has may be lost."
    )]
    DismissCopies,
    /// Recover a cluster from a surviving node after quorum loss.
    Recover(Box<RecoverArguments>),
}

impl Verb {
    /// Whether the verb changes something, and its output only confirms the change.
    pub fn only_confirms(&self) -> bool {
        match self {
            Verb::Ca(_) | Verb::Clock(_) | Verb::DismissCopies | Verb::Recover(_) => true,
            Verb::Console(_) | Verb::Storage | Verb::Digest | Verb::Scrub(_) | Verb::Corrupt => {
                false
            }
            Verb::Upgrade(arguments) => arguments.finalize,
            Verb::Transfer(verb) => !matches!(verb, transfer::Verb::List { .. }),
            Verb::Snapshot(verb) => matches!(verb, snapshot::Verb::Create(_)),
        }
    }
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    match verb {
        Verb::Console(arguments) => console::run(context, arguments).await,
        Verb::Upgrade(arguments) => upgrade::run(context, &arguments).await,
        Verb::Transfer(verb) => transfer::run(context, verb).await,
        Verb::Snapshot(verb) => snapshot::run(context, verb).await,
        Verb::Storage => storage::run(context).await,
        Verb::Digest => digest::run(context).await,
        Verb::Scrub(arguments) => scrub::run(context, arguments).await,
        Verb::Corrupt => storage::list_corrupt(context).await,
        Verb::Ca(verb) => ca::run(context, &verb).await,
        Verb::Clock(verb) => clock::run(context, &verb).await,
        Verb::DismissCopies => copies::dismiss(context).await,
        Verb::Recover(arguments) => context.run(NodeCommand::Recover(*arguments)).await,
    }
}
