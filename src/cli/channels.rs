//! The channels between the nodes, as `status` shows them.

use super::text;
use ratoon_api::v1;
use ratoon_api::v1::peer_channel::State;

/// None for a cluster of one node.
pub fn table(status: &v1::StatusResponse) -> Option<String> {
    let header = ["FROM", "TO", "CHANNEL", "STATE", "ROUND TRIP", "LOSS", "SENT", "RECEIVED"];
    let row = |(node, channel): (u64, &v1::PeerChannel)| {
        let kind = channel.kind().name();
        let state = channel.state().name();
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

fn all(status: &v1::StatusResponse) -> impl Iterator<Item = (u64, &v1::PeerChannel)> {
    status.nodes.iter().flat_map(|node| node.channels.iter().map(|channel| (node.id, channel)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_round_trip_and_loss() {
        let channel = v1::PeerChannel {
            state: State::Up.into(),
            round_trip_us: 50_400,
            loss: 0.021,
            ..Default::default()
        };
        let nodes = vec![v1::NodeStatus { channels: vec![channel], ..Default::default() }];
        let table = table(&v1::StatusResponse { nodes, ..Default::default() }).unwrap_or_default();
        assert!(table.contains("50.4 ms") && table.contains("2.1 %"), "{table}");
    }
}
