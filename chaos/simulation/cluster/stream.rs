//! The multiplexed stream of the client library, as a node sees it: the requests of several clients
//! arrive together, and when the stream breaks, all their responses are lost together.
//!
//! The code of the stream runs on tokio, so it is tested by `tests/cluster/multiplexing.rs` and by
//! the chaos tests.

use std::collections::BTreeMap;

use ratoon_model::types::NodeId;

use super::{Ask, Caller, Cluster, Event, Response};

/// Probability that a stream breaks after a group of requests during the fault phase, permille.
const BREAKS: u64 = 30;

#[derive(Default)]
pub struct Streams {
    /// Client, attempt and request.
    unsent: Vec<(usize, u64, Ask)>,
    /// For each client, the node and the attempt of its last request.
    sent: BTreeMap<usize, (NodeId, u64)>,
}

impl Streams {
    /// Queues a request. Returns whether no other request is queued.
    fn enqueue(&mut self, client: usize, attempt: u64, ask: Ask) -> bool {
        self.unsent.push((client, attempt, ask));
        self.unsent.len() == 1
    }

    /// Takes all waiting requests for the stream to a node.
    fn send(&mut self, node: NodeId) -> Vec<(usize, u64, Ask)> {
        self.sent
            .extend(self.unsent.iter().map(|(client, attempt, _)| (*client, (node, *attempt))));
        std::mem::take(&mut self.unsent)
    }

    /// The attempts that see the stream to a node close. Some have their responses already.
    fn end(&mut self, node: NodeId) -> Vec<(usize, u64)> {
        let ended = self.sent.extract_if(.., |_, (to, _)| *to == node);
        ended.map(|(client, (_, attempt))| (client, attempt)).collect()
    }
}

impl Cluster {
    /// Queues a request until the transport can write.
    pub(super) fn multiplex(&mut self, client: usize, attempt: u64, ask: Ask) {
        if self.streams.enqueue(client, attempt, ask) {
            let load = &self.settings.load;
            let blocked_us = 1_000 * load.think_ms.min(load.patience_ms / 16);
            let delay = self.random.interval(self.settings.network.delay_us + blocked_us) + 20;
            self.push(delay, Event::StreamWritable);
        }
    }

    pub(super) fn write_to_stream(&mut self) {
        let node = self.some_node();
        let group = self.streams.send(node);
        if group.len() > 1 {
            self.figures.multiplexed_groups += 1;
        }
        let breaks = !self.calm && self.random.chance(BREAKS + self.settings.network.loss);
        let arriving = if breaks { self.random.below(group.len() as u64 + 1) } else { u64::MAX };
        for (client, attempt, ask) in group.into_iter().take(arriving as usize) {
            self.push(0, Event::Arrive { caller: Caller::Client(client), attempt, node, ask });
        }
        if breaks {
            self.figures.streams_broken += 1;
            let delay = self.random.interval(self.settings.network.delay_us);
            for (client, attempt) in self.streams.end(node) {
                let caller = Caller::Client(client);
                self.push(delay, Event::Respond { caller, attempt, response: Response::Lost });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_stream_concerns_the_last_attempts_that_were_sent_on_it() {
        let mut streams = Streams::default();
        let mut send = |node, attempts: &[(usize, u64)]| {
            for (position, (client, attempt)) in attempts.iter().enumerate() {
                assert_eq!(streams.enqueue(*client, *attempt, Ask::Get(Vec::new())), position == 0);
            }
            assert_eq!(streams.send(NodeId(node)).len(), attempts.len());
        };
        send(1, &[(0, 1), (1, 1), (2, 1)]);
        send(2, &[(1, 2)]);
        assert_eq!(streams.end(NodeId(1)), [(0, 1), (2, 1)]);
        assert_eq!(streams.end(NodeId(1)), []);
    }
}
