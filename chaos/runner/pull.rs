//! The progress of pulls, as their receivers report it.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use ratoon_harness::{NodeNumber, POLL_INTERVAL};
use ratoon_model::proto::v1;
use ratoon_snapshot_proto::TransferState;

use super::cluster::ChaosCluster;
use super::monitor::Transfer;

/// A wait for a pull fails after this time without progress.
const PULL_STALL_TIMEOUT: Duration = Duration::from_secs(180);

/// All pulls of one receiver. There are several if a newer snapshot superseded the first.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct PullProgress {
    pub newest: v1::Transfer,
    /// Payload received in all of them.
    pub received_bytes: u64,
}

impl PullProgress {
    /// Sums up the pulls of `receiver` in `transfers`; None if it has none.
    pub fn of(transfers: &[v1::Transfer], receiver: u64) -> Option<Self> {
        let own = || transfers.iter().filter(|transfer| transfer.receiver == receiver);
        let newest = own().max_by_key(|transfer| (transfer.started_unix_ms, transfer.index))?;
        let received_bytes = own().map(|transfer| transfer.received_bytes).sum();
        Some(PullProgress { newest: newest.clone(), received_bytes })
    }

    pub fn is_pulling(&self) -> bool {
        self.newest.state == TransferState::Pulling.name()
    }

    /// Whether all bytes have arrived. The snapshot may not be installed yet.
    pub fn has_all_bytes(&self) -> bool {
        let present = [
            TransferState::Verifying,
            TransferState::Durable,
            TransferState::Stepped,
            TransferState::Installed,
        ];
        present.iter().any(|state| state.name() == self.newest.state)
    }
}

impl ChaosCluster {
    /// Returns the progress of a node's pulls; `None` while the node is down, or before the leader
    /// has offered it a snapshot.
    pub async fn pull_progress(&mut self, number: NodeNumber) -> Result<Option<PullProgress>> {
        self.check_processes()?;
        let node = self.node(number);
        if node.pid().is_none() || node.is_paused() {
            return Ok(None);
        }
        let client = self.client_of(number).with_timeout(Duration::from_secs(2));
        let transfers = client.list_transfers().await;
        Ok(PullProgress::of(&transfers.unwrap_or_default(), node.id))
    }

    /// Payload bytes received so far.
    pub async fn received_bytes(&mut self, number: NodeNumber) -> Result<u64> {
        Ok(self.pull_progress(number).await?.map_or(0, |pull| pull.received_bytes))
    }

    /// Whether a receiver has all bytes of its snapshot. Also true for a ready node without an
    /// active pull: either it has restarted since its pull, or the log was sufficient.
    pub async fn has_all_bytes(&mut self, number: NodeNumber) -> Result<bool> {
        let pull = self.pull_progress(number).await?;
        if pull.as_ref().is_some_and(PullProgress::has_all_bytes) {
            return Ok(true);
        }
        let inactive =
            [TransferState::Superseded.name(), TransferState::Failed(String::new()).name()];
        let is_pulling = pull.is_some_and(|it| !inactive.contains(&it.newest.state.as_str()));
        Ok(!is_pulling && self.running().contains(&number) && self.node(number).is_ready())
    }

    /// Waits until `is_enough`; None: all bytes had arrived before that. There is a timeout only
    /// for a pull without progress.
    pub async fn wait_for_pull(
        &mut self,
        number: NodeNumber,
        is_enough: impl Fn(&PullProgress) -> bool,
    ) -> Result<Option<PullProgress>> {
        let mut progressed = Instant::now();
        let mut last = (String::new(), 0);
        loop {
            if self.has_all_bytes(number).await? {
                return Ok(None);
            }
            if let Some(pull) = self.pull_progress(number).await? {
                if is_enough(&pull) {
                    return Ok(Some(pull));
                }
                let now = (pull.newest.state.clone(), pull.received_bytes);
                if now != last {
                    progressed = Instant::now();
                    last = now;
                }
            }
            if progressed.elapsed() >= PULL_STALL_TIMEOUT {
                let state = self.describe().await;
                bail!(
                    "the pull of node {number} made no progress for {PULL_STALL_TIMEOUT:?}; {state}"
                );
            }
            tokio::time::sleep(POLL_INTERVAL / 2).await;
        }
    }

    /// Waits for a random number of further bytes, at most `bytes_max`; None: all bytes have
    /// arrived.
    pub async fn wait_for_more_bytes(
        &mut self,
        number: NodeNumber,
        bytes_max: u64,
    ) -> Result<Option<PullProgress>> {
        let Some(now) = self.wait_for_pull(number, PullProgress::is_pulling).await? else {
            return Ok(None);
        };
        let target = now.newest.done_bytes + self.random.between(1, bytes_max);
        self.wait_for_pull(number, |pull| pull.newest.done_bytes >= target).await
    }

    /// Waits until a node is a voter, has installed its snapshot, and has removed the staged files.
    pub async fn wait_until_joined(&mut self, number: NodeNumber) -> Result<()> {
        self.wait_for_pull(number, |_| false).await?;
        self.wait_until_voter(number).await?;
        let what = format!("the removal of the staged files of node {number}");
        self.wait_for(&what, async |cluster| {
            cluster.monitor.poll(&cluster.timeline).await;
            let incoming = cluster.node(number).data.join("incoming");
            let is_left = |transfer: &Transfer| {
                let is_installed_here = transfer.node == number && transfer.is_installed();
                is_installed_here && incoming.join(&transfer.snapshot).exists()
            };
            (!cluster.monitor.transfers().iter().any(is_left)).then_some(())
        })
        .await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn transfer(receiver: u64, started_unix_ms: u64, state: TransferState) -> v1::Transfer {
        v1::Transfer {
            receiver,
            started_unix_ms,
            state: state.name().to_owned(),
            total_bytes: 200,
            done_bytes: 50,
            received_bytes: 7,
            ..v1::Transfer::default()
        }
    }

    #[test]
    fn the_pulls_of_one_receiver_are_summed_up() {
        let transfers = [
            transfer(4, 10, TransferState::Superseded),
            transfer(4, 20, TransferState::Pulling),
            transfer(5, 30, TransferState::Pulling),
        ];
        let pull = PullProgress::of(&transfers, 4).unwrap();
        assert_eq!(pull.newest.started_unix_ms, 20);
        assert_eq!(pull.received_bytes, 14);
        assert!(pull.is_pulling() && !pull.has_all_bytes());
        assert_eq!(PullProgress::of(&transfers, 6), None);
    }

    #[test]
    fn all_bytes_have_arrived_from_verifying_to_installed() {
        for (state, all) in [
            (TransferState::Offered, false),
            (TransferState::Pulling, false),
            (TransferState::Verifying, true),
            (TransferState::Installed, true),
            (TransferState::Superseded, false),
            (TransferState::Failed(String::new()), false),
        ] {
            let pull = PullProgress::of(&[transfer(1, 1, state.clone())], 1).unwrap();
            assert_eq!(pull.has_all_bytes(), all, "{state:?}");
        }
    }
}
