//! How a pack reaches the voters. Sending it to each of them divides this node's link by their number. In a
//! *pipeline*, each voter passes it on to the next, but one bad node or link stops all. So a node sends some
//! packs directly, and uses a pipeline only while that keeps up with them.

use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt;
use futures::future::{Either, select, try_join};
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};

use super::{Pack, Packs, Place};
use crate::limits::PACK_ADD_MS_MIN;
use crate::state::{files, read};
use crate::types::{Code, Failure, NodeId};

/// For packs with fewer chunks, round trips matter more than the link.
const PIPELINE_CHUNKS_MIN: usize = 4;
/// The next trial is due after this many times the duration of the last, within these limits.
const TRIAL_FACTOR: u64 = 20;
const TRIAL_MS_MIN: u64 = 10_000;
const TRIAL_MS_MAX: u64 = 60_000;

/// How long a writer waits for the other nodes, once a majority has its pack after `ms`.
fn linger_ms(ms: u64) -> u64 {
    ms + 20
}

/// The same in a trial, where equal nodes may get the pack one after the other. Also how long a pipeline may
/// take if the trial took `ms`. Afterwards, there must be time to send the pack directly.
fn patience_ms(ms: u64) -> u64 {
    (2 * ms + 250).min(PACK_ADD_MS_MIN / 2)
}

/// What a node knows about the ways to the other voters.
#[derive(Default)]
pub struct Pipeline {
    trial: Mutex<Trial>,
    /// Of the packs that are being sent. A new one waits behind them.
    queued_bytes: AtomicU64,
}

/// The last pack that was sent to all voters directly, to measure them.
#[derive(Default)]
struct Trial {
    /// The other voters that kept up, the fastest first. Empty once a pipeline has failed.
    nodes: Vec<NodeId>,
    /// With those that were queued before it.
    bytes: u64,
    ms: u64,
    next_ms: u64,
}

/// Counts bytes as queued until it is dropped.
struct Queued<'a>(&'a Pipeline, u64);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.queued_bytes.fetch_sub(self.1, Ordering::Relaxed);
    }
}

#[derive(PartialEq, Debug)]
enum Route {
    Direct,
    Trial,
    Pipeline { nodes: Vec<NodeId>, patience_ms: u64 },
}

impl Pipeline {
    fn trial(&self) -> MutexGuard<'_, Trial> {
        self.trial.lock()
    }

    fn route(&self, others: &[NodeId], bytes: u64, now_ms: u64) -> Route {
        let mut trial = self.trial();
        if trial.next_ms <= now_ms {
            trial.next_ms = now_ms + TRIAL_MS_MIN;
            return Route::Trial;
        }
        if trial.nodes.len() != others.len() || !others.iter().all(|it| trial.nodes.contains(it)) {
            return Route::Direct;
        }
        let patience_ms = patience_ms(trial.ms * bytes.max(trial.bytes) / trial.bytes);
        Route::Pipeline { nodes: trial.nodes.clone(), patience_ms }
    }

    fn record(&self, nodes: Vec<NodeId>, bytes: u64, ms: u64, now_ms: u64) {
        let next_ms = now_ms + (TRIAL_FACTOR * ms).clamp(TRIAL_MS_MIN, TRIAL_MS_MAX);
        *self.trial() = Trial { nodes, bytes, ms, next_ms };
    }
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
        let own = Queued(&self.pipeline, pack.size() as u64);
        let bytes = own.1 + self.pipeline.queued_bytes.fetch_add(own.1, Ordering::Relaxed);
        match self.pipeline.route(&others(&voters), bytes, began.monotonic_ms) {
            Route::Direct => self.send_to_each(&voters, pack, linger_ms).await,
            Route::Trial => {
                let (holders, now) =
                    (self.send_to_each(&voters, pack, patience_ms).await?, self.host.now());
                self.pipeline.record(
                    others(&holders),
                    bytes,
                    now.since(began).ms,
                    now.monotonic_ms,
                );
                Ok(holders)
            }
            Route::Pipeline { nodes, patience_ms } => {
                let sending = Box::pin(self.send_through(nodes, &voters, pack));
                if let Either::Left((Ok(()), _)) =
                    select(sending, self.host.sleep(patience_ms)).await
                {
                    return Ok(voters.clone());
                }
                self.pipeline.trial().nodes.clear();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipeline_needs_a_recent_trial_in_which_all_voters_kept_up() {
        let (pipeline, [two, three, four]) = (Pipeline::default(), [2, 3, 4].map(NodeId));
        assert_eq!(pipeline.route(&[two, three], 100, 0), Route::Trial);
        assert_eq!(pipeline.route(&[two, three], 100, 1), Route::Direct, "one trial at a time");
        pipeline.record(vec![three, two], 100, 1_000, 1_000);
        let through = |patience_ms| Route::Pipeline { nodes: vec![three, two], patience_ms };
        assert_eq!(pipeline.route(&[two, three], 10, 1_001), through(2_250));
        assert_eq!(pipeline.route(&[two, three], 200, 1_001), through(4_250));
        assert_eq!(pipeline.route(&[two, three], 900, 20_999), through(5_000));
        assert_eq!(pipeline.route(&[two, four], 100, 1_001), Route::Direct);
        assert_eq!(pipeline.route(&[two, three, four], 100, 1_001), Route::Direct);
        assert_eq!(pipeline.route(&[two, three], 100, 21_000), Route::Trial);
    }
}
