//! Reports about the pull of a snapshot to the Raft core.

use ratoon_model::types::NodeId;
use ratoon_snapshot_proto::TransferStatus;
use ratoon_snapshot_proto::receiver::Event;

use crate::{Input, SnapshotMeta};

impl From<Event> for Input {
    fn from(event: Event) -> Input {
        let pulling = |status: &TransferStatus, wants_new_offer| {
            let TransferStatus { snapshot: id, index, source, .. } = *status;
            Input::Pulling { id, index, source: NodeId(source), wants_new_offer }
        };
        match event {
            Event::Progress(status) => pulling(&status, false),
            Event::WantsNewOffer(status) => pulling(&status, true),
            Event::Failed { id, index, reason, .. } => Input::PullFailed { id, index, reason },
            Event::Durable { id, manifest } => {
                Input::SnapshotDurable(SnapshotMeta::of(id, &manifest))
            }
        }
    }
}
