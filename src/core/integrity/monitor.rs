//! Acts on what the node learns about its state. When two chains differ, each node asks the voters, and
//! judges only itself.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use futures::StreamExt;
use futures::future::{join, select};
use futures::stream::FuturesUnordered;
use slog::{error, info};

use super::copies::ask;
use super::{CallKind, Cause, Host, ScrubCall, listed, own_view};
use crate::health::VIEW_IDLE_MS;
use crate::state::read;
use crate::storage::{Generations, Storage};
use crate::types::{Failure, Index, NodeId};

const POLL_MS: u64 = 250;
/// The time that a voter has to reach an index, and the pause between two votes.
const VOTE_MS: u64 = 1_000;
/// The wrong entry is searched among this many.
const HISTORY: u32 = 2_048;

/// Runs as long as the node. It reads little, and must not wait behind other work.
pub async fn monitor(host: &impl Host) {
    join(publish(host), judge_mismatches(host)).await;
}

async fn publish(host: &impl Host) {
    let (health, mut reported, mut logged, mut is_saved) = (&host.live().health, None, None, true);
    loop {
        let is_doubted = host.live().doubt().is_some();
        host.live().note_failed_reads();
        let (condition, began_ms) = (health.condition(), host.elapsed_ms());
        if reported.replace((condition, is_doubted)) != Some((condition, is_doubted)) {
            host.report(condition, is_doubted);
        }
        let damage = health.lock().damage.clone();
        let is_new = std::mem::replace(&mut logged, damage.clone()) != damage;
        if let Some(damage) = damage.filter(|_| is_new || !is_saved) {
            // It is repeated after a failure, such as a full disk.
            is_saved = host.storage().directory().save_damage(&damage).is_ok();
            if is_new {
                error!(host.logger(), "the state of this node is damaged"; "damage" => damage.reason);
            }
        }
        select(pin!(health.until(|it| it.condition() != condition)), host.sleep(POLL_MS)).await;
        let passed_ms = host.elapsed_ms() - began_ms;
        health.lock().views.retain(|_, (_, idle_ms)| {
            *idle_ms += passed_ms;
            *idle_ms < VIEW_IDLE_MS
        });
    }
}

async fn judge_mismatches(host: &impl Host) {
    let (health, mut dissenters) = (&host.live().health, BTreeSet::new());
    loop {
        health.until(|it| it.chain.mismatch.is_some() || !it.alarm.is_empty()).await;
        let index = {
            let chain = &mut health.lock().chain;
            chain.mismatch.take().unwrap_or(chain.last)
        };
        // Without a readable state, a repair is already under way.
        if let Ok(Some(alarm)) = judge(host, index, &mut dissenters).await {
            let before = std::mem::replace(&mut health.lock().alarm, alarm.clone());
            match (before.is_empty(), alarm.is_empty()) {
                (true, false) => error!(host.logger(), "replicas differ"; "alarm" => alarm),
                (false, true) => info!(host.logger(), "the alarm has ended"),
                _ => {}
            }
        }
        host.sleep(VOTE_MS).await;
    }
}

/// Returns the alarm, which is empty if a majority agrees, or if all `dissenters` of earlier votes do. None:
/// too few voters have answered.
async fn judge(
    host: &impl Host,
    index: Index,
    dissenters: &mut BTreeSet<NodeId>,
) -> Result<Option<String>, Failure> {
    let (health, voters) = (&host.live().health, read::conf_state(&*own_view(host)?)?.voters);
    let call = ScrubCall { index, is_stale: false, kind: Some(CallKind::Chain(HISTORY)) };
    let history = async |node| (node, ask(host, node, &call, VOTE_MS).await.map(|it| it.chain));
    let own = history(host.id()).await.1?;
    let mut answers: FuturesUnordered<_> =
        voters.iter().copied().map(NodeId).map(history).collect();
    let (mut groups, mut alarm) = (BTreeMap::<_, Vec<_>>::new(), None);
    while let Some((node, answer)) = answers.next().await {
        let Ok(theirs) = answer else { continue };
        let group = groups.entry(theirs.first().copied()).or_default();
        group.push(node);
        group.sort_unstable();
        let difference = first_difference(index, &own, &theirs).map(|entry| {
            format!("it has applied {entry} differently than {}", listed(group.clone()))
        });
        match difference {
            Some(_) => dissenters.insert(node),
            None => dissenters.remove(&node),
        };
        if 2 * group.len() <= voters.len() {
            alarm = alarm.or(difference.map(|it| format!("{it}, and no majority agrees")));
            continue;
        }
        // A snapshot may have replaced the state meanwhile.
        let is_current = health.lock().chain.back_from(index).next() == own.first().copied();
        if let Some(difference) = difference.filter(|_| is_current) {
            let last = health.lock().chain.last;
            health.note_damage(Cause::Outvoted, format!("{difference} (found at index {last})"));
        }
        dissenters.clear();
        return Ok(Some(String::new()));
    }
    dissenters.retain(|node| voters.contains(&node.0));
    Ok(alarm.or(dissenters.is_empty().then(String::new)))
}

/// Both histories go back from `index`.
fn first_difference(index: Index, own: &[u64], theirs: &[u64]) -> Option<String> {
    let differing = own.iter().zip(theirs).take_while(|(own, theirs)| own != theirs).count();
    let first = index - (differing as u64).checked_sub(1)?;
    Some(match differing < own.len().min(theirs.len()) {
        true => format!("entry {first}"),
        false => format!("an entry up to {first}"),
    })
}
