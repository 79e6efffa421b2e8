//! Answers another cluster, the *receiver*, that copies data from this one. Any node can do so,
//! because the source is stateless between requests.
//!
//! An answer takes two calls. `prepare_pages` commits what the request needs in this cluster.
//! `read_pages` then reads the *pages*, which are batches of changed records.
//!
//! A request may need a *slot*, which retains this cluster's changes until the receiver has read
//! them. It may also need a *fence*, which stops writes here so that the receiver can take over.

use std::sync::Arc;

use ratoon_jobs::host::Host;
use ratoon_model::proto::revision_from;
use ratoon_model::types::{Code, Consistency, Failure, RegisteredClient, Request};
use ratoon_replica::StateView;
use ratoon_store::RequestError;

use super::state::messages::{Hold, Page, PageRequest};
use super::state::{self, Preparation};

/// Sets the slot and the fence that a request needs, and limits its size. Afterwards, the state of this
/// node is newer than the request.
pub async fn prepare_pages(
    host: &Arc<dyn Host>,
    client: &RegisteredClient,
    request: &mut PageRequest,
) -> Result<(), Failure> {
    prepare_as(host, Some(client), request).await
}

/// Like `prepare_pages`, but the client is optional. Without a client, the node commits the
/// commands in its own name.
pub(super) async fn prepare_as(
    host: &Arc<dyn Host>,
    client: Option<&RegisteredClient>,
    request: &mut PageRequest,
) -> Result<(), Failure> {
    let state = host.view(Consistency::Linearizable).await?;
    prepare_at(host, &state, client, request).await
}

/// Like `prepare_as`, with a view that the caller has.
pub(super) async fn prepare_at(
    host: &Arc<dyn Host>,
    state: &StateView,
    client: Option<&RegisteredClient>,
    request: &mut PageRequest,
) -> Result<(), Failure> {
    if let Some(client) = client {
        state::require_own_slot(&*state.view, request, client).map_err(for_receiver)?;
    }

    let commands = state::prepare(&*state.view, request, state.now.monotonic);
    for Preparation { command, is_required } in commands.map_err(for_receiver)? {
        let executing = async {
            let Some(client) = client else { return host.commit(command).await };
            let command = host.features().admit(command, client)?.command;
            let client = Some(client.principal());
            host.commit(Request { session: None, client, command }).await
        };
        match executing.await {
            Err(failure) if is_required => return Err(failure),
            // The replication works without an optional command. For example, a receiver without a
            // slot compares all records if it falls too far behind.
            Ok(_) | Err(_) => {}
        }
    }
    limit_to_rate(&**host, request);
    Ok(())
}

/// Under a rate limit, an answer is at most a quarter of a second's worth of bytes.
pub(super) fn limit_to_rate(host: &dyn Host, request: &mut PageRequest) {
    if let Ok(rate @ 1..) = u32::try_from(host.bulk_rate()) {
        request.total_bytes = request.total_bytes.min(rate / 4);
        request.page_bytes = request.page_bytes.min(request.total_bytes);
    }
}

/// Answers a request. The view must be newer than the request.
pub fn read_pages(state: &StateView, request: &PageRequest) -> Result<Vec<Page>, Failure> {
    read_pushed_pages(state, request, None)
}

/// Like `read_pages`, for a push. Only an archive has a `hold`. Its answer has every record that
/// was written, and no deletions.
pub(super) fn read_pushed_pages(
    state: &StateView,
    request: &PageRequest,
    hold: Option<Hold>,
) -> Result<Vec<Page>, Failure> {
    let mut request = request.clone();
    if request.revision.is_some() {
        request.revision =
            (&state.resolve_of(&request.scope.parse()?, revision_from(request.revision)?)).into();
    }
    state::read_pushed_pages(&*state.view, state.features, &request, state.now.monotonic, hold)
        .map_err(for_receiver)
}

/// Converts an error to the failure that the receiver sees. The receiver gives up after a permanent
/// failure. So a problem of this node's disk is reported as temporary: another node can answer.
fn for_receiver(error: RequestError) -> Failure {
    match error {
        RequestError::Refused(failure) => failure,
        RequestError::NotReached { .. } => {
            let message = format!("the source has not reached the requested index: {error}");
            Failure::new(Code::Diverged, message)
                .hint("if it was restored from an old disk, or a copy of its disk also runs, the target has other data")
        }
        RequestError::State(error) => {
            Failure::new(Code::Unavailable, format!("a node cannot read its state: {error}"))
                .hint("`ratoon status` at the source shows its repair")
        }
    }
}
