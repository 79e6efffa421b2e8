//! Sends a new *pack*, an immutable object with chunks of files, to the voters of the cluster. A
//! node that has stored it is a *holder*, and the write succeeds once a quorum of the voters are
//! holders.
//!
//! `Pipeline::route` chooses one of three routes for each large pack:
//!
//! - *Direct*: this node sends the pack to each voter, which divides its bandwidth by their number.
//! - *Pipeline*: each voter passes the pack on to the next. This is faster, but one bad node or
//!   connection stops it. The pack is then sent directly.
//! - *Trial*: direct, but it waits longer for slow voters, and records how long they took. A
//!   pipeline is used only while it keeps up with the last trial.

use std::time::Duration;

use futures::StreamExt;
use futures::future::{Either, select, try_join};
use futures::stream::FuturesUnordered;
use ratoon_jobs::host::Place;
use ratoon_model::pack::Pack;
use ratoon_model::types::{Code, Failure, NodeId};
use ratoon_store::read;

use super::{Packs, state};
use crate::PackNotes;
use crate::pipeline::{PackRoute, patience};

/// The minimum number of chunks for a pack to use a pipeline. For smaller packs, round trips matter
/// more than bandwidth.
const PIPELINE_CHUNKS_MIN: usize = 4;

/// How long a writer waits for the other nodes, once a quorum has stored its pack in `quorum_time`.
fn linger(quorum_time: Duration) -> Duration {
    quorum_time + Duration::from_millis(20)
}

impl Packs {
    /// Sends a pack to the voters. Returns the nodes that have stored it, which are a quorum of the
    /// voters.
    pub(super) async fn replicate(&self, pack: &Pack) -> Result<Vec<u64>, Failure> {
        let voters = read::conf_state(&*self.host.state()?)?.voters;
        let began = self.host.instant();
        let other_voters = self.without_this_node(&voters);
        // The first piece of a pack is its index, and each further piece is a chunk.
        let is_small = pack.pieces.len() <= PIPELINE_CHUNKS_MIN;
        if other_voters.len() < 2 || is_small {
            return self.send_to_each(&voters, pack, linger).await;
        }

        let pipeline = &self.host.notes::<PackNotes>().pipeline;
        // The guard counts this pack as in flight until the function returns.
        let (_queued, bytes) = pipeline.queue(pack.size() as u64);
        match pipeline.route(&other_voters, bytes, began) {
            PackRoute::Direct => self.send_to_each(&voters, pack, linger).await,
            PackRoute::Trial => {
                let holders = self.send_to_each(&voters, pack, patience).await?;
                let now = self.host.instant();
                pipeline.record(self.without_this_node(&holders), bytes, now - began, now);
                Ok(holders)
            }
            PackRoute::Pipeline { nodes, patience } => {
                let sending = Box::pin(self.send_through(nodes, &voters, pack));
                if let Either::Left((Ok(()), _)) = select(sending, self.host.sleep(patience)).await
                {
                    return Ok(voters.clone());
                }
                pipeline.failed();
                self.send_to_each(&voters, pack, linger).await
            }
        }
    }

    fn without_this_node(&self, nodes: &[u64]) -> Vec<NodeId> {
        nodes.iter().copied().map(NodeId).filter(|node| *node != self.host.id()).collect()
    }

    /// Sends the pack into a pipeline of `nodes`. Meanwhile, this node stores it if it is a voter.
    async fn send_through(
        &self,
        nodes: Vec<NodeId>,
        voters: &[u64],
        pack: &Pack,
    ) -> Result<(), Failure> {
        let store_here = async {
            if voters.contains(&self.host.id().0) {
                self.put(Place::Node(self.host.id()), pack).await?;
            }
            Ok::<(), Failure>(())
        };
        try_join(self.put(Place::Pipeline(nodes), pack), store_here).await.map(drop)
    }

    /// Sends the pack directly to each voter, and returns the holders, the fastest first. `wait`
    /// maps the time that a quorum took to the time that the other voters still get. A voter that
    /// is slower than that fetches the pack later.
    async fn send_to_each(
        &self,
        voters: &[u64],
        pack: &Pack,
        wait: fn(Duration) -> Duration,
    ) -> Result<Vec<u64>, Failure> {
        let began = self.host.instant();
        let put = |node: u64| async move {
            self.put(Place::Node(NodeId(node)), pack).await.map(|()| node)
        };
        let mut puts: FuturesUnordered<_> = voters.iter().copied().map(put).collect();

        let mut holders = Vec::new();
        let mut failure = Failure::new(Code::Unavailable, "there are no voters");
        while !state::is_quorum(voters, &holders) {
            match puts.next().await {
                Some(Ok(node)) => holders.push(node),
                Some(Err(last)) => failure = last,
                None => {
                    let message = format!("no quorum has stored the content: {}", failure.message);
                    return Err(Failure { message, ..failure });
                }
            }
        }

        let quorum_time = self.host.instant() - began;
        let mut late_puts = puts.take_until(self.host.sleep(wait(quorum_time)));
        while let Some(result) = late_puts.next().await {
            // A failure does not matter any more, because a quorum has the pack.
            if let Ok(node) = result {
                holders.push(node);
            }
        }
        Ok(holders)
    }
}
