//! The channels between the nodes, as `status` shows them.

use super::text;
use ratoon_api::limits::{CHANNEL_DOWN_MS, HANDSHAKE_MS_MAX};
use ratoon_api::v1;
use ratoon_api::v1::peer_channel::State;

/// By then, the others have connected to a node that has started.
const STARTING_MS: u64 = HANDSHAKE_MS_MAX + CHANNEL_DOWN_MS;

/// None for a cluster of one node.
pub fn table(status: &v1::StatusResponse) -> Option<String> {
    let header = ["FROM", "TO", "CHANNEL", "STATE", "ROUND TRIP", "LOSS", "SENT", "RECEIVED"];
    let row = |(node, channel): (u64, &v1::PeerChannel)| {
        let (kind, state) = (channel.kind().name(), channel.state().name());
        let mut row = vec![node.to_string(), channel.peer.to_string(), kind, state];
        if channel.state() == State::Up {
            row.extend([
                format!("{:.1} ms", channel.round_trip_us as f64 / 1000.0),
                format!("{:.1} %", 100.0 * channel.loss),
                text::rate(channel.sent_bytes_per_second),
                text::rate(channel.received_bytes_per_second),
            ]);
        }
        row
    };
    let rows: Vec<_> = all(status).map(row).collect();
    (!rows.is_empty()).then(|| text::table(&header, &[0, 1, 4, 5, 6, 7], rows))
}

/// The channels that do not work, except those to a node that is down: that is one problem, which the
/// status names already.
pub fn problems(status: &v1::StatusResponse) -> Vec<String> {
    let is_running = |id: u64| {
        status
            .nodes
            .iter()
            .any(|node| node.id == id && node.reachable && node.uptime_ms > STARTING_MS)
    };
    all(status)
        .filter(|(_, channel)| match channel.state() {
            State::Blocked => true,
            State::Unreachable => is_running(channel.peer),
            State::Up | State::Connecting => false,
        })
        .map(|(node, channel)| format!("on node {node}, {}", channel.failure_text()))
        .collect()
}

fn all(status: &v1::StatusResponse) -> impl Iterator<Item = (u64, &v1::PeerChannel)> {
    status.nodes.iter().flat_map(|node| node.channels.iter().map(|channel| (node.id, channel)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bulk channel from node 1 to node 2.
    fn status(state: State, is_peer_reachable: bool) -> v1::StatusResponse {
        let channel = v1::PeerChannel {
            peer: 2,
            kind: v1::peer_channel::Kind::Bulk.into(),
            address: "b:7401".to_owned(),
            state: state.into(),
            round_trip_us: 50_400,
            loss: 0.021,
            problem: "no answer".to_owned(),
            ..Default::default()
        };
        let node = |id, reachable, channels| v1::NodeStatus {
            id,
            reachable,
            channels,
            uptime_ms: 60_000,
            ..Default::default()
        };
        let nodes = vec![node(1, true, vec![channel]), node(2, is_peer_reachable, Vec::new())];
        v1::StatusResponse { nodes, ..Default::default() }
    }

    #[test]
    fn a_channel_that_does_not_work_is_named_with_its_address() {
        let named =
            ["on node 1, the bulk channel to node 2 at UDP b:7401 does not work: no answer"];
        assert_eq!(problems(&status(State::Blocked, true)), named);
        assert_eq!(problems(&status(State::Unreachable, true)), named, "others reach the node");
    }

    #[test]
    fn the_channels_to_a_node_that_is_down_are_no_further_problems() {
        assert!(problems(&status(State::Unreachable, false)).is_empty());
    }

    #[test]
    fn the_table_shows_round_trip_and_loss() {
        let table = table(&status(State::Up, true)).unwrap_or_default();
        assert!(table.contains("50.4 ms") && table.contains("2.1 %"), "{table}");
    }
}
