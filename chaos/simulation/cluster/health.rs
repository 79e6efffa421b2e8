//! Builds the status from which a simulated node derives its health conditions, and checks that
//! transient conditions clear.

#[cfg(test)]
mod stalls;
#[cfg(test)]
mod tests;

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_core::host::Host;
use ratoon_core::replica::{ChannelSample, Dialled, PeerChannels, data_age};
use ratoon_core::store::read;
use ratoon_model::proto::v1::{self, NodeRole};
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{ConditionCode, NodeId, Role};
use ratoon_snapshot_proto::TransferStatus;

use super::Cluster;

/// These health conditions clear by themselves once the faults end. Others may need an operator.
const TRANSIENT: [ConditionCode; 13] = [
    ConditionCode::NodeUnreachable,
    ConditionCode::NoLeader,
    ConditionCode::QuorumAtRisk,
    ConditionCode::DiskFull,
    ConditionCode::DiskFilling,
    ConditionCode::CommitsStalled,
    ConditionCode::DataOld,
    ConditionCode::TransferStalled,
    ConditionCode::ClockWrong,
    ConditionCode::LogCorrupt,
    ConditionCode::StateCorrupt,
    ConditionCode::StoreUnreachable,
    ConditionCode::RepairFailing,
];

fn transfer(pull: &TransferStatus) -> v1::Transfer {
    v1::Transfer {
        done_bytes: pull.done_bytes,
        stall_reason: pull.stall_reason.clone(),
        ..Default::default()
    }
}

impl Cluster {
    /// Notes which other members a node can reach. Both channels to a peer are up or down together.
    pub(super) fn sample_channels(&mut self, node: NodeId) {
        let now = self.machine(node).now(self.now_us).instant;
        let process = self.machine_mut(node).alive();
        let mut known = std::mem::take(&mut process.channels);
        let mut peers = process.book.others();
        peers.retain(|(peer, _)| process.core.status().conf_state.contains(*peer));
        for (peer, address) in peers {
            let is_up = self.is_responsive(peer) && self.network.is_connected(node, peer);
            let dialled = if is_up { Dialled::Up } else { Dialled::Down(None) };
            let sample = ChannelSample { address, dialled, connections: Vec::new() };
            let mut channels = known.remove(&peer).unwrap_or_else(|| PeerChannels::new(peer, now));
            channels.handle_samples(now, sample.clone(), sample);
            self.machine_mut(node).alive().channels.insert(peer, channels);
        }
    }

    fn is_responsive(&self, node: NodeId) -> bool {
        self.machines.get(&node).is_some_and(|machine| {
            machine.process.is_some() && machine.paused_until(self.now_us).is_none()
        })
    }

    /// Builds the status of a node. Omits what only the real server has: certificates, memory usage
    /// and request metrics.
    pub(super) fn node_status(&self, node: NodeId) -> v1::NodeStatus {
        let machine = self.machine(node);
        let process = machine.process.as_ref().expect("only a running node has a status");
        let core = &process.core;
        let now = machine.now(self.now_us);
        let view = process.live.current().map(|(_, db)| db.view());
        let last_unix_ms =
            view.as_deref().and_then(|view| read::time(view).ok()).map(|time| time.unix);
        let pull = process.bulk.receiver.status(now).filter(|pull| !pull.state.is_final());
        v1::NodeStatus {
            id: node.0,
            role: if core.status().role == Role::Leader {
                NodeRole::Leader
            } else {
                NodeRole::Follower
            }
            .into(),
            leader: core.status().leader.map_or(0, |leader| leader.0),
            voters: core.status().conf_state.voters.clone(),
            silent_members: core.silent_members().iter().map(|member| member.0).collect(),
            channels: process.channels.values().flat_map(PeerChannels::status).collect(),
            last_index: core.log_range().1,
            commit_index: core.commit_index(),
            spare_disk_bytes: core.spare_disk_bytes(),
            sync_ms: core.sync_latency().map(milliseconds),
            data_age_ms: last_unix_ms
                .map(|unix_ms| data_age(core.caught_up_at(), unix_ms, now))
                .map(milliseconds),
            clock_ahead_ms: core.clock_ahead_ms(),
            clock_unconfirmed_ms: milliseconds(
                view.as_deref()
                    .and_then(|view| read::clock_unconfirmed(view).ok())
                    .unwrap_or(Duration::ZERO),
            ),
            feature_level: view.as_deref().and_then(|it| read::feature_level(it).ok()).unwrap_or(0),
            supported_levels: Some(process.live.release.levels),
            integrity: Some(process.live.health.status()),
            transfers: pull.iter().map(transfer).collect(),
            jobs: self.host(node).map(|host| host.jobs().board.status(now)).unwrap_or_default(),
            ..Default::default()
        }
    }

    /// What a node reports now; nothing if it is down.
    fn conditions(&self, node: NodeId) -> Vec<v1::HealthCondition> {
        let now = self.machine(node).now(self.now_us).instant;
        self.host(node).map(|host| host.jobs().conditions.list(now)).unwrap_or_default()
    }

    /// Fails with a health condition of the node that has not cleared yet, if there is one.
    pub(super) fn require_healthy(&self, node: NodeId) -> Result<(), String> {
        let is_transient =
            |found: &v1::HealthCondition| TRANSIENT.iter().any(|code| code.as_str() == found.code);
        self.conditions(node)
            .into_iter()
            .find(is_transient)
            .map_or(Ok(()), |found| Err(format!("node {node} reports {found:?}")))
    }
}
