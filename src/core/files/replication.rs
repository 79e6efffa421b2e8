//! How a pack reaches the voters. Sending it to each of them divides this node's link by their number. In a
//! *pipeline*, each voter passes it on to the next, but one bad node or link stops all. So a node sends some
//! packs directly, and uses a pipeline only while that keeps up with them.

use futures::StreamExt;
use futures::future::{Either, select, try_join};
use futures::stream::FuturesUnordered;

use super::{Pack, Packs};
use crate::host::Place;
use crate::replica::pipeline::{PackRoute, patience_ms};
use crate::state::{files, read};
use crate::types::{Code, Failure, NodeId};

/// For packs with fewer chunks, round trips matter more than the link.
const PIPELINE_CHUNKS_MIN: usize = 4;
/// How long a writer waits for the other nodes, once a majority has its pack after `ms`.
fn linger_ms(ms: u64) -> u64 {
    ms + 20
}

impl Packs {
    /// Returns the nodes that have the pack, which are a majority of the voters.
    pub(super) async fn replicate(&self, pack: &Pack) -> Result<Vec<u64>, Failure> {
        let (voters, began) = (read::conf_state(&*self.host.state()?)?.voters, self.host.now());
        let others = |nodes: &[u64]| -> Vec<_> {
            nodes.iter().map(|it| NodeId(*it)).filter(|it| *it != self.host.id()).collect()
        };
        if others(&voters).len() < 2 || pack.pieces.len() <= PIPELINE_CHUNKS_MIN {
            return self.send_to_each(&voters, pack, linger_ms).await;
        }
        let pipeline = &self.host.jobs().pipeline;
        let (_queued, bytes) = pipeline.queue(pack.size() as u64);
        match pipeline.route(&others(&voters), bytes, began.monotonic_ms) {
            PackRoute::Direct => self.send_to_each(&voters, pack, linger_ms).await,
            PackRoute::Trial => {
                let (holders, now) =
                    (self.send_to_each(&voters, pack, patience_ms).await?, self.host.now());
                pipeline.record(others(&holders), bytes, now.since(began).ms, now.monotonic_ms);
                Ok(holders)
            }
            PackRoute::Pipeline { nodes, patience_ms } => {
                let sending = Box::pin(self.send_through(nodes, &voters, pack));
                if let Either::Left((Ok(()), _)) =
                    select(sending, self.host.sleep(patience_ms)).await
                {
                    return Ok(voters.clone());
                }
                pipeline.failed();
                self.send_to_each(&voters, pack, linger_ms).await
            }
        }
    }

    async fn send_through(
        &self,
        nodes: Vec<NodeId>,
        voters: &[u64],
        pack: &Pack,
    ) -> Result<(), Failure> {
        let own = async {
            match voters.contains(&self.host.id().0) {
                true => self.put(Place::Node(self.host.id()), pack).await,
                false => Ok(()),
            }
        };
        try_join(self.put(Place::Pipeline(nodes), pack), own).await.map(drop)
    }

    /// Returns the holders, the fastest first. Those that are much slower than the majority fetch it later.
    async fn send_to_each(
        &self,
        voters: &[u64],
        pack: &Pack,
        wait_ms: fn(u64) -> u64,
    ) -> Result<Vec<u64>, Failure> {
        let began = self.host.now();
        let put = |node: u64| async move {
            self.put(Place::Node(NodeId(node)), pack).await.map(|()| node)
        };
        let mut puts: FuturesUnordered<_> = voters.iter().copied().map(put).collect();
        let (mut holders, mut failure) =
            (Vec::new(), Failure::new(Code::Unavailable, "there are no voters"));
        while !files::is_majority(voters, &holders) {
            match puts.next().await {
                Some(Ok(node)) => holders.push(node),
                Some(Err(last)) => failure = last,
                None => {
                    let message = format!(
                        "no majority of the voters has stored the content: {}",
                        failure.message
                    );
                    return Err(Failure { message, ..failure });
                }
            }
        }
        let mut others = puts.take_until(self.host.sleep(wait_ms(self.host.now().since(began).ms)));
        while let Some(result) = others.next().await {
            holders.extend(result);
        }
        Ok(holders)
    }
}
