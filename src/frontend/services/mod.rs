//! The services of the API, one per file. A method validates its request, calls the node's
//! `Handle`, and converts the result. A method that only executes its command is generated.

mod changes;
mod clients;
mod cluster;
mod collections;
mod enrollment;
mod files;
#[cfg(test)]
mod fuzz;
mod multiplexer;
mod pages;
mod pieces;
mod pull;
mod reads;
mod records;
mod replication;
mod snapshots;
mod watch;

use ratoon_api::rpc::WriteRequest;
use ratoon_core::store::commands::Admitted;
use ratoon_core::{FEATURES, admin};
use ratoon_model::proto::v1::SessionSequence;
use ratoon_model::proto::{invalid, session_from};
use ratoon_model::types::{Capability, Code, Command, Consistency, Failure, Index, Request};
use ratoon_node::{Executed, Handle, MemoryPlan};
use tokio_util::sync::CancellationToken;

use self::pieces::NodePartials;
use self::reads::Reads;
use self::watch::SharedFeeds;
use crate::pipeline::Caller;

/// Implements the trait of every service. A clone shares all state.
#[derive(Clone)]
pub(crate) struct Services {
    handle: Handle,
    reads: Reads,
    feeds: SharedFeeds,
    partials: NodePartials,
    shutdown: CancellationToken,
}

impl Services {
    pub fn start(handle: Handle, memory: &MemoryPlan, shutdown: CancellationToken) -> Services {
        let partials = NodePartials::new(memory.partial_bytes);
        tokio::spawn(partials.clone().expire_until(shutdown.clone()));
        let reads = Reads::new(handle.clone(), shutdown.clone());
        let feeds = SharedFeeds::new(handle.clone());
        Services { handle, reads, feeds, partials, shutdown }
    }

    /// Executes the command of a request, and returns its response.
    pub async fn execute<R: WriteRequest + Into<Command>>(
        &self,
        caller: &Caller,
        mut request: R,
    ) -> Result<R::Response, Failure> {
        let session = only_session(request.session_mut().take(), caller.session)?;
        self.admit_and_propose(caller, session, request.into()).await?.response.decode()
    }

    /// Keeps a command out of the log while nodes of an earlier release may have to apply it.
    async fn require_capability(&self, capability: Capability) -> Result<(), Failure> {
        let state = self.handle.host().view(Consistency::Linearizable).await?;
        if capability.is_in(ratoon_core::store::read::feature_level(&*state.view)?) {
            return Ok(());
        }
        Err(Failure::new(Code::Incompatible, "the cluster's feature level is too low for this")
            .hint("upgrade all nodes, and run `ratoon cluster upgrade --finalize`"))
    }

    /// Executes a command that this node has built for the caller. Returns its log index.
    async fn commit(&self, caller: &Caller, command: Command) -> Result<Index, Failure> {
        Ok(self.admit_and_propose(caller, caller.session, command).await?.index)
    }

    /// Proposes a command if it is valid, and the caller may send it in this session.
    async fn admit_and_propose(
        &self,
        caller: &Caller,
        session: Option<SessionSequence>,
        command: Command,
    ) -> Result<Executed, Failure> {
        let session = session_from(session)?;
        // Sessions belong to the client. By using up their numbers, an access token for one
        // namespace could fail the writes to another.
        let is_in_session = session.is_some_and(|session| session.idempotency_key().is_none());
        if caller.is_restricted() && (is_in_session || matches!(command, Command::OpenSession(_))) {
            let message = "an access token with its own grants cannot use sessions";
            return Err(
                Failure::new(Code::PermissionDenied, message).hint("send an Idempotency-Key")
            );
        }

        admin::refuse_lasting_access(caller, &command)?;
        let Admitted { command, stores_data } = FEATURES.admit(command, caller)?;
        let request = Request { session, client: Some(caller.principal()), command };
        self.handle.propose(request, stores_data).await
    }
}

impl AsRef<Services> for Services {
    fn as_ref(&self) -> &Services {
        self
    }
}

fn only_session(
    of_request: Option<SessionSequence>,
    of_header: Option<SessionSequence>,
) -> Result<Option<SessionSequence>, Failure> {
    if of_request.is_some() && of_header.is_some() {
        return Err(invalid("the request has a session, and another in a header"));
    }
    Ok(of_request.or(of_header))
}
