//! Nodes join, and faults interrupt their transfers.

use std::time::Duration;

use anyhow::Result;
use ratoon_harness::measure::shown;
use ratoon_harness::proxy::Link;
use ratoon_harness::{Channel, NodeNumber};
use ratoon_model::limits::BULK_IDLE_TIMEOUT;

use crate::cluster::{ChaosCluster, INITIAL_NODES};
use crate::kind::{self, Kind};
use crate::pull::PullProgress;
use crate::timeline::FaultTotals;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FaultPlan {
    Cuts,
    HundredCuts,
    Narrow,
    EveryFivePercent,
    KillReceiver,
    KillSource,
    LeaderChanges,
    LostSource,
}

/// The duration of a cut: longer than the idle timeout of connections.
const CUT_MS: u64 = BULK_IDLE_TIMEOUT.as_millis() as u64 + 500;
/// Maximum number of cuts during one transfer of the scenario `cuts`.
const CUTS_MAX: u64 = 12;
/// `hundred-cuts` divides a transfer into this many parts and cuts the links after each. A part is
/// larger in practice, because bytes also arrive while a cut is prepared.
const PARTS: u64 = 220;
/// The bandwidth of a narrow link: 1 Mbit/s.
const NARROW_BYTES_PER_SECOND: u64 = 125_000;
/// Time between two cuts of a narrow link.
const NARROW_UP: Duration = Duration::from_secs(5);

/// Nodes join and are removed one after the other.
pub async fn run(cluster: &mut ChaosCluster, plan: FaultPlan) -> Result<()> {
    while cluster.has_time_left() {
        let number = cluster.join().await?;
        if plan == FaultPlan::Narrow {
            let narrow = |link: &mut Link| link.bytes_per_second = NARROW_BYTES_PER_SECOND;
            cluster.net.change_node(number, &Channel::BOTH, narrow);
        }
        match cluster.wait_for_pull(number, PullProgress::is_pulling).await? {
            Some(first) => {
                inject_faults(cluster, plan, number, first.newest.total_bytes).await?;
            }
            None => {
                let note = format!("node {number} had all bytes before the first fault");
                cluster.timeline.note(note);
            }
        }
        cluster.net.heal();
        cluster.wait_until_joined(number).await?;
        cluster.compare_digests().await?;
        cluster.remove(number).await?;
    }
    Ok(())
}

async fn inject_faults(
    cluster: &mut ChaosCluster,
    plan: FaultPlan,
    number: NodeNumber,
    total: u64,
) -> Result<()> {
    match plan {
        FaultPlan::Cuts => cuts(cluster, number, total).await,
        FaultPlan::HundredCuts => {
            while cut_after(cluster, number, total / PARTS, CUT_MS, &[Channel::Bulk]).await? {}
            Ok(())
        }
        FaultPlan::Narrow => narrow_cuts(cluster, number).await,
        FaultPlan::EveryFivePercent => every_five_percent(cluster, number, total).await,
        FaultPlan::KillReceiver => {
            while let Some(pull) = cluster.wait_for_more_bytes(number, total / 3).await? {
                kill_receiver(cluster, number, &at(&pull)).await?;
            }
            // Once more while the node verifies and installs the snapshot.
            kill_receiver(cluster, number, "after all bytes arrived").await
        }
        FaultPlan::KillSource => {
            while let Some(pull) = cluster.wait_for_more_bytes(number, total / 3).await? {
                kill_source(cluster, number, &pull).await?;
            }
            Ok(())
        }
        FaultPlan::LostSource => cut_kill_and_lose_source(cluster, number).await,
        FaultPlan::LeaderChanges => leader_changes(cluster, number, total).await,
    }
}

/// The link of the receiver is cut three times, and between the cuts it is killed. Then the leader, which has sent most,
/// is killed. It stays dead until all has arrived.
async fn cut_kill_and_lose_source(cluster: &mut ChaosCluster, number: NodeNumber) -> Result<()> {
    let mut loss = None;
    for percent in [10, 25, 40, 55, 70] {
        let has_percent = |pull: &PullProgress| {
            pull.is_pulling() && 100 * pull.newest.done_bytes >= percent * pull.newest.total_bytes
        };
        let Some(pull) = cluster.wait_for_pull(number, has_percent).await? else { break };
        match percent {
            25 => kill_receiver(cluster, number, &at(&pull)).await?,
            70 => {
                let Some(source) = cluster.number_of(pull.newest.source) else { continue };
                cluster.make_leader(source).await?;
                let what = format!("node {source} {}, for the rest of the pull", at(&pull));
                loss = Some(cluster.begin_fault(kind::KILL_SOURCE, &[source], what));
                cluster.kill(source)?;
            }
            _ => {
                let what = format!("node {number} {}", at(&pull));
                let before = cluster.fault_totals();
                cut(cluster, before, number, &Channel::BOTH, CUT_MS, what).await?;
            }
        }
    }
    let Some(loss) = loss else { return Ok(()) };
    cluster.wait_for_pull(number, |_| false).await?;
    cluster.end_and_recover(loss).await
}

fn at(pull: &PullProgress) -> String {
    format!("at {}", shown(pull.newest.done_bytes))
}

async fn cuts(cluster: &mut ChaosCluster, number: NodeNumber, total: u64) -> Result<()> {
    for _ in 0..cluster.random.between(4, CUTS_MAX) {
        let bytes = cluster.random.magnitude(10_000, total / 5);
        // Some cuts are too short for a timeout of the connection.
        let cut_ms = match cluster.random.below(4) {
            0 => cluster.random.between(100, BULK_IDLE_TIMEOUT.as_millis() as u64),
            _ => cluster.random.between(CUT_MS, 2 * CUT_MS),
        };
        let channels = match cluster.random.below(2) {
            0 => &Channel::BOTH[..],
            _ => &[Channel::Bulk],
        };
        if !cut_after(cluster, number, bytes, cut_ms, channels).await? {
            break;
        }
    }
    Ok(())
}

/// Cuts the links of a receiver after it has received `bytes` more. False: all bytes had arrived
/// before that.
async fn cut_after(
    cluster: &mut ChaosCluster,
    number: NodeNumber,
    bytes: u64,
    cut_ms: u64,
    channels: &[Channel],
) -> Result<bool> {
    let mut others = cluster.net.numbers();
    others.retain(|other| *other != number);
    let before = cluster.fault_totals();
    for from in &others {
        let link = cluster.net.link(*from, number, Channel::Bulk);
        let cutting = Link { cut_after_bytes: Some(bytes), ..link };
        cluster.net.set(*from, number, Channel::Bulk, cutting);
    }
    // The link cuts itself and stays cut until `restore`.
    let net = cluster.net.clone();
    let is_cut = |_: &_| others.iter().any(|from| net.link(*from, number, Channel::Bulk).cut);
    if cluster.wait_for_pull(number, is_cut).await?.is_none() {
        cluster.net.change_node(number, &Channel::BOTH, restore);
        return Ok(false);
    }
    let which = if channels.len() == 1 { "bulk channel" } else { "both channels" };
    let what = format!("node {number} after {}, {which} for {cut_ms} ms", shown(bytes));
    cut(cluster, before, number, channels, cut_ms, what).await?;
    Ok(true)
}

/// Cuts the links of a receiver for some time, and waits until the pull makes progress again.
/// `before` has the totals before the cut.
async fn cut(
    cluster: &mut ChaosCluster,
    before: FaultTotals,
    number: NodeNumber,
    channels: &[Channel],
    cut_ms: u64,
    what: String,
) -> Result<()> {
    let fault = cluster.begin_fault_since(before, kind::CUT, &[number], what);
    cluster.net.change_node(number, channels, |link| link.cut = true);
    cluster.sleep(Duration::from_millis(cut_ms)).await?;
    // All datagrams that were in flight when the links were cut have arrived by now.
    let received = cluster.received_bytes(number).await?;
    cluster.net.change_node(number, &Channel::BOTH, restore);
    cluster.end_fault(fault);
    cluster.wait_for_pull(number, |pull| pull.received_bytes > received).await?;
    cluster.timeline.recovered(fault);
    Ok(())
}

fn restore(link: &mut Link) {
    link.cut = false;
    link.cut_after_bytes = None;
}

async fn narrow_cuts(cluster: &mut ChaosCluster, number: NodeNumber) -> Result<()> {
    loop {
        cluster.sleep(NARROW_UP).await?;
        if cluster.has_all_bytes(number).await? {
            return Ok(());
        }
        let before = cluster.fault_totals();
        cut(cluster, before, number, &Channel::BOTH, CUT_MS, format!("node {number}")).await?;
    }
}

async fn every_five_percent(
    cluster: &mut ChaosCluster,
    number: NodeNumber,
    total: u64,
) -> Result<()> {
    for step in 1..20 {
        let Some(pull) = cluster.wait_for_pull(number, |_| true).await? else { break };
        let target = total * step / 20;
        let Some(bytes) = target.checked_sub(pull.newest.done_bytes) else { continue };
        if !cut_after(cluster, number, bytes, CUT_MS, &[Channel::Bulk]).await? {
            break;
        }
    }
    Ok(())
}

/// Kills a receiver, starts it again, and waits until it pulls.
async fn kill_receiver(cluster: &mut ChaosCluster, number: NodeNumber, detail: &str) -> Result<()> {
    let what = format!("node {number} {detail}");
    let fault = cluster.begin_fault(kind::KILL_RECEIVER, &[number], what);
    cluster.kill(number)?;
    cluster.sleep_between(100, 3_000).await?;
    cluster.start_process(number)?;
    cluster.end_fault(fault);
    cluster.wait_for_pull(number, PullProgress::is_pulling).await?;
    cluster.timeline.recovered(fault);
    Ok(())
}

/// Kills the source of a pull, starts it again, and waits until the pull makes progress.
async fn kill_source(
    cluster: &mut ChaosCluster,
    number: NodeNumber,
    pull: &PullProgress,
) -> Result<()> {
    let Some(source) = cluster.number_of(pull.newest.source) else { return Ok(()) };
    let what = format!("node {source} {}", at(pull));
    let fault = cluster.begin_fault(kind::KILL_SOURCE, &[source], what);
    cluster.kill(source)?;
    cluster.sleep_between(500, 8_000).await?;
    let received = cluster.received_bytes(number).await?;
    cluster.start_process(source)?;
    cluster.end_fault(fault);
    cluster.wait_for_pull(number, |pull| pull.received_bytes > received).await?;
    cluster.timeline.recovered(fault);
    Ok(())
}

async fn leader_changes(cluster: &mut ChaosCluster, number: NodeNumber, total: u64) -> Result<()> {
    while cluster.wait_for_more_bytes(number, total / 3).await?.is_some() {
        let leader = cluster.leader().await?;
        let voters: Vec<NodeNumber> =
            (1..=INITIAL_NODES).filter(|other| *other != leader).collect();
        let next = *cluster.random.pick(&voters);
        let begin = |cluster: &mut ChaosCluster, kind: Kind, hit: &[NodeNumber]| {
            cluster.begin_fault(kind, hit, format!("node {leader}"))
        };
        match cluster.random.below(3) {
            0 => {
                let fault = begin(cluster, kind::LEADER_KILLED, &[leader]);
                cluster.kill(leader)?;
                cluster.sleep_between(1_000, 6_000).await?;
                cluster.end_and_recover(fault).await?;
            }
            1 => {
                let fault = begin(cluster, kind::LEADER_PAUSED, &[leader]);
                cluster.pause(leader)?;
                cluster.sleep_between(1_500, 5_000).await?;
                cluster.end_and_recover(fault).await?;
            }
            _ => {
                let fault = begin(cluster, kind::LEADER_TRANSFERRED, &[leader, next]);
                cluster.make_leader(next).await?;
                cluster.end_fault(fault);
                cluster.timeline.recovered(fault);
            }
        }
    }
    Ok(())
}

/// Three nodes join at the same time, and each is cut off and killed.
pub async fn joiners(cluster: &mut ChaosCluster) -> Result<()> {
    while cluster.has_time_left() {
        let numbers = [cluster.join().await?, cluster.join().await?, cluster.join().await?];
        loop {
            let mut pulling = Vec::new();
            for number in numbers {
                if !cluster.has_all_bytes(number).await? {
                    pulling.push(number);
                }
            }
            if pulling.is_empty() {
                break;
            }
            cluster.sleep_between(500, 3_000).await?;
            let number = *cluster.random.pick(&pulling);
            if cluster.random.chance(500) {
                let cut_ms = cluster.random.between(CUT_MS, 2 * CUT_MS);
                let before = cluster.fault_totals();
                let what = format!("node {number}");
                cut(cluster, before, number, &Channel::BOTH, cut_ms, what).await?;
            } else {
                kill_receiver(cluster, number, "").await?;
            }
        }
        for number in numbers {
            cluster.wait_until_joined(number).await?;
        }
        cluster.compare_digests().await?;
        for number in numbers {
            cluster.remove(number).await?;
        }
    }
    Ok(())
}
