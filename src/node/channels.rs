//! Samples both channels to each other node.
//! `ratoon_core::replica::PeerChannels` decides what the samples mean.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratoon_core::replica::PeerChannels;
use ratoon_model::proto::v1::PeerChannel;
use ratoon_model::proto::v1::peer_channel::{Kind, State};
use ratoon_model::types::{Code, Failure, NodeId};

use super::shared::Shared;

const SAMPLE_EVERY: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Channels(Mutex<BTreeMap<NodeId, PeerChannels>>);

impl Channels {
    pub fn status(&self) -> Vec<PeerChannel> {
        self.0.lock().values().flat_map(PeerChannels::status).collect()
    }

    /// Adds the blocked Raft channels to a failure that reports quorum loss. The Raft core cannot
    /// tell a voter that is down from a voter behind a blocked channel.
    pub fn explain(&self, mut failure: Failure) -> Failure {
        if failure.code == Code::NoQuorum {
            for channel in self.status() {
                if channel.kind() == Kind::Raft && channel.state() == State::Blocked {
                    failure.message = format!("{}; {}", failure.message, channel.failure_text());
                }
            }
        }
        failure
    }
}

pub(super) async fn watch(shared: Arc<Shared>) {
    loop {
        shared.bulk.maintain();
        sample(&shared);
        tokio::time::sleep(SAMPLE_EVERY).await;
    }
}

fn sample(shared: &Shared) {
    let now = shared.clock.now().instant;
    let mut others = shared.addresses.all();
    others.retain(|(node, _)| *node != shared.id());
    let mut peers = shared.channels.0.lock();
    peers.retain(|known, _| others.iter().any(|(node, _)| node == known));
    for (node, addresses) in others {
        let channels = peers.entry(node).or_insert_with(|| PeerChannels::new(node, now));
        let raft = shared.peers.sample(node, addresses.raft);
        channels.handle_samples(now, raft, shared.bulk.sample(node, addresses.bulk));
    }
}
