//! Polls all nodes for their transfers, and measures the memory and disk use of their processes.
//! The payload of transfers is also counted at the proxies.
//!
//! The monitor does not change the cluster. It polls a node again if the node does not respond.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ratoon_client::Client;
use ratoon_core::replica::{Method, add_awaited_packs};
use ratoon_harness::files::directory_bytes;
use ratoon_harness::measure::{memory, shown};
use ratoon_harness::{Net, NodeNumber, overflowed_datagrams};
use ratoon_model::proto::v1;
use ratoon_snapshot_proto::TransferState;
use serde::{Deserialize, Serialize};
use tokio_util::task::AbortOnDropHandle;

use super::course::Progress;
use super::timeline::{Timeline, lock, seconds};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// A transfer as its receiver last reported it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Transfer {
    pub node: NodeNumber,
    pub receiver: u64,
    pub snapshot: String,
    /// Log index of the snapshot.
    #[serde(default)]
    pub index: u64,
    pub source: u64,
    /// Whether the receiver pulls key ranges, rather than the chunks of the source's files.
    #[serde(default)]
    pub is_by_ranges: bool,
    /// The encoded size of the `MsgSnapshot` that offered it, as the receiver has measured it.
    #[serde(default)]
    pub message_bytes: u64,
    /// The name of a `TransferState`.
    pub state: String,
    /// Why the transfer failed; empty if it did not.
    pub failure: String,
    /// When the transfer was first seen, since the start of the run.
    pub began_seconds: f64,
    /// When it was first seen in a final state; 0: not yet.
    pub ended_seconds: f64,
    pub total_bytes: u64,
    /// Bytes of the snapshot that have arrived.
    pub done_bytes: u64,
    /// How often the receiver resumed the pull after an interruption.
    pub resumes: u64,
    /// Bytes that arrived more than once.
    pub resent_bytes: u64,
    /// Bytes that the receiver discarded because it changed to another snapshot.
    pub discarded_bytes: u64,
    /// Payload that arrived, as counted by the receiver.
    pub received_bytes: u64,
    /// Payload of the bulk channel toward the receiver, as counted by the proxies.
    #[serde(default)]
    pub payload_bytes: u64,
    /// Datagrams that this machine dropped at full sockets during the transfer.
    #[serde(default)]
    pub overflowed_datagrams: u64,
    /// During the transfer, a link toward the receiver lost, duplicated, reordered or delayed
    /// datagrams. So `payload_bytes` includes data that QUIC resent, and is not checked. The
    /// same holds if the link also carries packs.
    #[serde(default)]
    pub has_other_payload: bool,
    /// Faults that hit the receiver or the source during the transfer.
    pub faults: u64,
    /// Power losses of the receiver during the transfer.
    pub power_losses: u64,
    /// The scenario removed the receiver during the transfer.
    pub is_abandoned: bool,
    /// The receiver no longer reports the transfer, and has applied everything that the snapshot
    /// contains.
    pub is_forgotten: bool,
}

impl Transfer {
    /// Whether its state will not change any more.
    pub fn is_final(&self) -> bool {
        let ended = [
            TransferState::Installed.name(),
            TransferState::Superseded.name(),
            TransferState::Failed(String::new()).name(),
        ];
        ended.contains(&self.state.as_str())
    }

    /// Whether the run must wait for it to finish.
    pub fn is_live(&self) -> bool {
        !(self.is_final() || self.is_abandoned || self.is_forgotten)
    }

    pub fn has_ended_before(&self, seconds: f64) -> bool {
        (self.is_final() || self.is_forgotten) && self.ended_seconds < seconds
    }

    pub fn is_installed(&self) -> bool {
        self.state == TransferState::Installed.name()
    }

    fn is_opening_view_for(&self, report: &v1::Transfer) -> bool {
        let are_ranges = self.is_by_ranges && report.method == Method::Ranges.name();
        are_ranges
            && self.receiver == report.receiver
            && self.state == TransferState::Offered.name()
    }
}

#[derive(Clone)]
struct MonitoredNode {
    id: u64,
    pid: Option<u32>,
    client: Client,
    data: PathBuf,
}

/// The highest resource use of one node, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Peak {
    /// Resident memory.
    pub memory: u64,
    /// Disk use of the data directory; a file with several hard links counts once.
    pub disk: u64,
}

/// Monitors the nodes of a run. Clones share the same data.
#[derive(Clone, Default)]
pub struct Monitor {
    net: Net,
    nodes: Arc<Mutex<BTreeMap<NodeNumber, MonitoredNode>>>,
    /// The numbers of all nodes by id, including removed nodes.
    numbers: Arc<Mutex<BTreeMap<u64, NodeNumber>>>,
    transfers: Arc<Mutex<BTreeMap<(u64, String), Transfer>>>,
    /// Payload bytes toward each receiver, by its id, that are already assigned to a transfer.
    accounted: Arc<Mutex<BTreeMap<u64, u64>>>,
    /// Dropped datagrams that are already assigned, by the id of the receiver.
    overflowed: Arc<Mutex<BTreeMap<u64, u64>>>,
    peaks: Arc<Mutex<BTreeMap<NodeNumber, Peak>>>,
    progress: Arc<Mutex<Vec<Progress>>>,
    has_packs: Arc<Mutex<bool>>,
    /// The bytes of packs that will follow a snapshot, by receiver and snapshot.
    awaited_packs: Arc<Mutex<BTreeMap<(u64, String), u64>>>,
}

impl Monitor {
    pub fn of(net: Net) -> Monitor {
        Monitor { net, ..Monitor::default() }
    }

    /// Notes that packs share the bulk channel from now on, so that its payload tells nothing about
    /// snapshots.
    pub fn expect_packs(&self) {
        *lock(&self.has_packs) = true;
    }

    /// Starts to poll a node.
    pub fn add(&self, number: NodeNumber, id: u64, client: Client, data: &Path) {
        lock(&self.numbers).insert(id, number);
        lock(&self.overflowed).insert(id, overflowed_datagrams());
        let data = data.to_owned();
        lock(&self.nodes).insert(number, MonitoredNode { id, pid: None, client, data });
    }

    /// Sets the process id of a node; `None` if it has no process.
    pub fn set_pid(&self, number: NodeNumber, pid: Option<u32>) {
        if let Some(node) = lock(&self.nodes).get_mut(&number) {
            node.pid = pid;
        }
    }

    /// Stops polling a node; its transfers keep their last state.
    pub fn remove(&self, number: NodeNumber) {
        lock(&self.nodes).remove(&number);
    }

    /// Marks the transfers of a node as abandoned: the scenario removes the node, so they will not
    /// end.
    pub fn abandon(&self, number: NodeNumber) {
        self.change_live(|transfer| transfer.is_abandoned |= transfer.node == number);
    }

    /// Whether all transfers to this node have ended.
    pub fn is_idle(&self, number: NodeNumber) -> bool {
        let mut transfers = lock(&self.transfers);
        !transfers.values_mut().any(|transfer| transfer.node == number && transfer.is_live())
    }

    /// Counts a fault for each live transfer whose receiver or source is one of these nodes. A pull
    /// of key ranges has all members as its sources.
    pub fn record_fault(&self, hit: &[NodeNumber]) {
        let numbers = lock(&self.numbers).clone();
        self.change_live(|transfer| {
            let source = numbers.get(&transfer.source);
            let is_source = |number| transfer.is_by_ranges || source == Some(number);
            let is_hit = hit.contains(&transfer.node) || hit.iter().any(is_source);
            transfer.faults += u64::from(is_hit);
        });
    }

    /// Counts a power loss for each live transfer to this node.
    pub fn record_power_loss(&self, number: NodeNumber) {
        self.change_live(|transfer| {
            transfer.power_losses += u64::from(transfer.node == number);
        });
    }

    fn change_live(&self, change: impl Fn(&mut Transfer)) {
        lock(&self.transfers).values_mut().filter(|transfer| transfer.is_live()).for_each(change);
    }

    /// All transfers, oldest first.
    pub fn transfers(&self) -> Vec<Transfer> {
        let mut all: Vec<Transfer> = lock(&self.transfers).values().cloned().collect();
        all.sort_by(|one, other| one.began_seconds.total_cmp(&other.began_seconds));
        all
    }

    /// All reports of live transfers, oldest first.
    pub fn progress(&self) -> Vec<Progress> {
        lock(&self.progress).clone()
    }

    pub fn clear_progress(&self) {
        lock(&self.progress).clear();
    }

    pub fn peaks(&self) -> BTreeMap<NodeNumber, Peak> {
        lock(&self.peaks).clone()
    }

    /// Polls until the returned handle is dropped.
    pub fn start(&self, timeline: Arc<Timeline>) -> AbortOnDropHandle<()> {
        let monitor = self.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            // Transfers that nodes already report at this point are not new events.
            monitor.poll(&Timeline::new(Box::new(|_| {}))).await;
            loop {
                monitor.poll(&timeline).await;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }))
    }

    /// Polls every node once.
    pub async fn poll(&self, timeline: &Timeline) {
        let nodes: Vec<(NodeNumber, MonitoredNode)> =
            lock(&self.nodes).iter().map(|(number, node)| (*number, node.clone())).collect();
        let polls = nodes.iter().map(|(number, node)| async move {
            self.measure(*number, node).await;
            if node.pid.is_none() {
                return;
            }
            let client = node.client.with_timeout(POLL_TIMEOUT);
            // A node that was just killed or started is polled again later.
            let Ok(mut reported) = client.list_transfers().await else { return };
            self.share_awaited_packs(&mut reported);
            let is_unreported = |transfer: &Transfer| {
                transfer.receiver == node.id
                    && transfer.is_live()
                    && !reported.iter().any(|it| it.snapshot_id == transfer.snapshot)
            };
            let mut applied = 0;
            if self.transfers().iter().any(is_unreported) {
                // The applied index shows whether the receiver still needs this snapshot.
                applied = match client.status(true).await {
                    Ok(status) => status.nodes.iter().map(|it| it.applied_index).max().unwrap_or(0),
                    Err(_) => 0,
                };
            }
            self.update(*number, node.id, &reported, applied, timeline);
        });
        futures::future::join_all(polls).await;
    }

    /// Adds the size of the awaited packs to a node's transfers. A node without a state does not
    /// know how large the packs are, but the other nodes do.
    fn share_awaited_packs(&self, reported: &mut [v1::Transfer]) {
        let mut awaited = lock(&self.awaited_packs);
        for transfer in reported.iter_mut().filter(|transfer| transfer.finished_unix_ms == 0) {
            let known =
                awaited.entry((transfer.receiver, transfer.snapshot_id.clone())).or_default();
            match transfer.pack_bytes {
                0 => add_awaited_packs(transfer, *known),
                bytes => *known = bytes,
            }
        }
    }

    /// Updates the resource use of a node.
    async fn measure(&self, number: NodeNumber, node: &MonitoredNode) {
        let data = node.data.clone();
        let disk = tokio::task::spawn_blocking(move || directory_bytes(&data)).await.unwrap_or(0);
        let memory = node.pid.and_then(|pid| memory(pid).ok());
        let mut peaks = lock(&self.peaks);
        let peak = peaks.entry(number).or_default();
        peak.memory = memory.map_or(0, |memory| memory.peak_bytes).max(peak.memory);
        peak.disk = disk.max(peak.disk);
    }

    /// Datagrams that this machine has dropped since the last call for this receiver.
    fn newly_overflowed(&self, id: u64) -> u64 {
        let now = overflowed_datagrams();
        now - lock(&self.overflowed).insert(id, now).unwrap_or(now)
    }

    /// Updates the transfers to one receiver from its report. `applied` is the receiver's applied
    /// index; 0: unknown.
    fn update(
        &self,
        number: NodeNumber,
        id: u64,
        reported: &[v1::Transfer],
        applied: u64,
        timeline: &Timeline,
    ) {
        let now = seconds(timeline.now_us());
        let mut lines = Vec::new();
        let mut all = lock(&self.transfers);
        let has_other_payload = self.net.is_lossy_to(number) || *lock(&self.has_packs);
        let passed = self.net.bulk_payload_to(number);
        let overflowed = self.newly_overflowed(id);
        for report in reported.iter().filter(|transfer| transfer.receiver == id) {
            // A pull of key ranges has the id of the offer only until it has opened a view.
            let opening = all.extract_if(.., |_, known| known.is_opening_view_for(report)).next();
            let new =
                Transfer { node: number, receiver: id, began_seconds: now, ..Transfer::default() };
            let known = all.entry((id, report.snapshot_id.clone())).or_insert_with(|| Transfer {
                snapshot: report.snapshot_id.clone(),
                index: report.index,
                ..opening.map_or(new, |(_, opening)| opening)
            });
            lines.extend(changes(known, report));
            let was_final = known.is_final();
            apply_report(known, report);
            if !was_final {
                lock(&self.progress).push(Progress {
                    seconds: now,
                    receiver: id,
                    index: known.index,
                    is_by_ranges: known.is_by_ranges,
                    // A restarted receiver reports less until it has verified its staged chunks.
                    done_bytes: known.done_bytes.saturating_sub(report.reused_bytes),
                });
                known.has_other_payload |= has_other_payload;
                known.overflowed_datagrams += overflowed;
                // Later payload belongs to the next transfer.
                let mut accounted = lock(&self.accounted);
                let accounted = accounted.entry(id).or_default();
                // The count is lower than before if a node has just been removed.
                known.payload_bytes += passed.saturating_sub(*accounted);
                *accounted = passed.max(*accounted);
            }
            if known.is_final() && !was_final {
                known.ended_seconds = now;
            }
        }
        for transfer in all.values_mut().filter(|transfer| transfer.receiver == id) {
            let is_reported = reported.iter().any(|report| report.snapshot_id == transfer.snapshot);
            let has_applied = applied > 0 && applied >= transfer.index;
            if !is_reported && !transfer.is_final() && has_applied && !transfer.is_forgotten {
                transfer.is_forgotten = true;
                transfer.ended_seconds = now;
            }
        }
        drop(all);
        lines.into_iter().for_each(|line| timeline.note(line));
    }
}

/// The changes that are noted in the timeline.
fn changes(known: &Transfer, reported: &v1::Transfer) -> Vec<String> {
    let mut lines = Vec::new();
    let node = known.node;
    let tenths = |done: u64| 10 * done / reported.total_bytes.max(1);
    let percent = 100.0 * reported.done_bytes as f64 / reported.total_bytes.max(1) as f64;
    let mut after = known.clone();
    apply_report(&mut after, reported);
    if known.state.is_empty() {
        let total = shown(reported.total_bytes);
        let message = shown(reported.message_bytes);
        let method = if after.is_by_ranges {
            "the key ranges that it lacks, from all members".to_owned()
        } else {
            format!("its chunks from id {}", reported.source)
        };
        lines.push(format!(
            "a MsgSnapshot of {message} offers a snapshot of {total}; node {node} pulls {method}"
        ));
    } else if known.source != reported.source && !after.is_by_ranges {
        lines.push(format!("node {node} continues its pull from id {}", reported.source));
    }
    if reported.resumes > known.resumes {
        let resumes = reported.resumes;
        let resent = shown(reported.resent_bytes);
        lines.push(format!(
            "node {node} resumes its pull at {percent:.1} % (resume {resumes}, {resent} resent so far)"
        ));
    } else if tenths(reported.done_bytes) > tenths(known.done_bytes) && !after.is_final() {
        lines.push(format!("node {node} has {percent:.0} %"));
    }
    if after.is_final() && !known.is_final() {
        let resent = shown(reported.resent_bytes);
        lines.push(format!(
            "the pull of node {node} ends: {} after {} resumes, {resent} resent{}{}",
            reported.state.to_lowercase(),
            reported.resumes,
            if reported.failure.is_empty() { "" } else { ": " },
            reported.failure
        ));
    }
    lines
}

fn apply_report(known: &mut Transfer, reported: &v1::Transfer) {
    known.source = reported.source;
    known.is_by_ranges = reported.method == Method::Ranges.name();
    known.message_bytes = reported.message_bytes;
    known.state.clone_from(&reported.state);
    known.failure.clone_from(&reported.failure);
    known.total_bytes = reported.total_bytes;
    known.done_bytes = known.done_bytes.max(reported.done_bytes);
    // After a kill the receiver may report lower counters than before, because the last values were
    // not saved.
    known.resumes = known.resumes.max(reported.resumes);
    known.resent_bytes = known.resent_bytes.max(reported.resent_bytes);
    known.discarded_bytes = known.discarded_bytes.max(reported.discarded_bytes);
    known.received_bytes = known.received_bytes.max(reported.received_bytes);
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn reported(state: TransferState, resumes: u64) -> v1::Transfer {
        v1::Transfer {
            snapshot_id: "aa".to_owned(),
            receiver: 4,
            source: 7,
            index: 50,
            state: state.name().to_owned(),
            resumes,
            total_bytes: 100,
            ..v1::Transfer::default()
        }
    }

    #[test]
    fn a_transfer_is_tracked_from_its_begin_to_its_end() {
        let monitor = Monitor::default();
        let timeline = Timeline::new(Box::new(|_| {}));
        monitor.update(9, 4, &[reported(TransferState::Pulling, 0)], 0, &timeline);
        monitor.record_fault(&[9]);
        monitor.record_power_loss(8);
        monitor.update(9, 4, &[reported(TransferState::Pulling, 1)], 0, &timeline);
        monitor.update(9, 4, &[reported(TransferState::Installed, 1)], 0, &timeline);
        monitor.record_fault(&[9]);
        let seen = monitor.transfers();
        assert_eq!(seen.len(), 1);
        assert!(seen[0].is_installed() && seen[0].ended_seconds > 0.0);
        assert_eq!((seen[0].faults, seen[0].power_losses, seen[0].resumes), (1, 0, 1));
        assert_eq!(timeline.events().len(), 3);
    }

    #[test]
    fn a_pull_of_key_ranges_stays_one_transfer_when_it_opens_its_view() {
        let monitor = Monitor::default();
        let timeline = Timeline::new(Box::new(|_| {}));
        for (id, state) in [("offer", TransferState::Offered), ("view", TransferState::Pulling)] {
            let method = Method::Ranges.name().to_owned();
            let report = v1::Transfer { snapshot_id: id.to_owned(), method, ..reported(state, 0) };
            monitor.update(9, 4, &[report], 0, &timeline);
        }
        let seen = monitor.transfers();
        assert_eq!((seen.len(), seen[0].snapshot.as_str()), (1, "view"));
    }

    #[test]
    fn a_fault_counts_only_for_transfers_whose_receiver_or_source_it_hits() {
        let monitor = Monitor::default();
        let timeline = Timeline::new(Box::new(|_| {}));
        lock(&monitor.numbers).insert(7, 2);
        monitor.update(9, 4, &[reported(TransferState::Pulling, 0)], 0, &timeline);
        for (hit, faults) in [(&[3][..], 0), (&[2], 1), (&[3, 9], 2), (&[2, 9], 3)] {
            monitor.record_fault(hit);
            assert_eq!(monitor.transfers()[0].faults, faults, "{hit:?}");
        }
        monitor.abandon(9);
        monitor.record_fault(&[9]);
        let seen = monitor.transfers();
        assert!(
            seen[0].is_abandoned && seen[0].faults == 3,
            "an abandoned transfer gets no faults"
        );
    }

    #[test]
    fn an_unreported_transfer_is_forgotten_only_after_its_index_is_applied() {
        let monitor = Monitor::default();
        let timeline = Timeline::new(Box::new(|_| {}));
        monitor.update(9, 4, &[reported(TransferState::Pulling, 0)], 0, &timeline);
        for behind in [0, 49] {
            monitor.update(9, 4, &[], behind, &timeline);
            assert!(!monitor.is_idle(9), "applied {behind}");
        }
        monitor.update(9, 4, &[], 50, &timeline);
        let seen = monitor.transfers();
        assert!(seen[0].is_forgotten && !seen[0].is_final() && monitor.is_idle(9));
    }
}
