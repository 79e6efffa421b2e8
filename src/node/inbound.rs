//! Handles messages from other nodes: frames go to the core, calls to their handlers.

use std::sync::Arc;

use bytes::Bytes;
use ratoon_core::replica::{duplicate_refused, frames};
use ratoon_model::codec::DecodeError;
use ratoon_model::codec::peer::{decode_envelope, has_commands};
use ratoon_model::limits::KIB;
use ratoon_model::proto::internal::v1::envelope;
use ratoon_model::types::NodeId;
use ratoon_raft::Input;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};

use super::peers::Inbound;
use super::shared::Shared;
use super::{NodeError, calls};

/// Concurrent calls from peers.
const CALLS_MAX: usize = 4096;
/// The size limit for calls that stay on the Raft thread, which checks commands of this size in
/// about a millisecond at most.
const LIGHT_CALL_BYTES_MAX: usize = 32 * KIB;

/// Handles incoming messages on the Raft thread, until the peer transport closes.
pub(super) async fn run(shared: Arc<Shared>, mut inbound: mpsc::Receiver<Inbound>) {
    let calls = Arc::new(Semaphore::new(CALLS_MAX));
    while let Some(next) = inbound.recv().await {
        match next {
            Inbound::Frame { from, address, bytes } => {
                if shared.refuse_removed(from).is_err() {
                    continue;
                }

                // If this node lags far behind, its state may not contain the leader yet.
                shared.peers.learn_address(from, address);
                match take_frame(&shared, from, bytes).await {
                    Ok(()) => {}
                    Err(error) => {
                        slog::warn!(shared.logger, "dropped a malformed frame"; "peer" => from.0,
                            "error" => %error);
                    }
                }
            }
            Inbound::Call { from, address, request, respond } => {
                // A learner never campaigns. After a restart at another address, only its calls
                // reveal the new address.
                if shared.refuse_removed(from).is_ok() {
                    shared.peers.learn_address(from, address);
                }

                let Ok(permit) = calls.clone().acquire_owned().await else { return };
                let runtime = runtime_for(&shared, &request);
                let shared = shared.clone();
                runtime.spawn(async move {
                    let _permit = permit;
                    let mut respond = respond;
                    let answer = tokio::select! {
                        answer = calls::answer(&shared, from, address.ip(), request) => answer,
                        // On cancellation, a proposed command may still be applied; reads stop
                        // here.
                        () = respond.closed() => return,
                    };
                    if respond.send(answer).is_err() {
                        // The caller disconnected; the outcome stands.
                    }
                });
            }
            Inbound::Removed { by } => {
                // A node that was removed itself cannot remove others.
                if shared.refuse_removed(by).is_ok() {
                    shared.end_removed();
                }
            }
            Inbound::Duplicate { by, address } => {
                if shared.refuse_removed(by).is_ok() {
                    let failure = duplicate_refused(shared.id(), &address);
                    shared.fail(NodeError::AddressRefused(failure));
                }
            }
            Inbound::Unreachable(node) => {
                if !shared.inbox.put(Input::Unreachable(node)).await {
                    return;
                }
            }
        }
    }
}

/// Chooses the runtime for a call. Small forwarded commands stay on the Raft thread: waking another
/// thread, and being woken by it, would cost more than checking them.
fn runtime_for(shared: &Shared, call: &[u8]) -> Handle {
    let is_light = call.len() <= LIGHT_CALL_BYTES_MAX && has_commands(call);
    if is_light { Handle::current() } else { shared.runtime.clone() }
}

async fn take_frame(shared: &Shared, from: NodeId, bytes: Bytes) -> Result<(), DecodeError> {
    let frame = decode_envelope(bytes)?;
    if let Some(envelope::Body::SnapshotReport(report)) = &frame.body
        && !report.ok
    {
        slog::warn!(shared.logger, "a receiver could not use a snapshot"; "receiver" => from.0,
            "index" => report.index, "error" => &report.reason);
    }
    if let Some(input) = frames::input(from, frame)?
        && !shared.inbox.put(input).await
    {
        slog::debug!(shared.logger, "dropped a frame: the node is stopping"; "peer" => from.0);
    }
    Ok(())
}
