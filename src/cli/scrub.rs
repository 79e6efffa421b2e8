//! `cluster scrub`: compares what all nodes store, and follows their repairs.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;

use super::context::Context;
use super::failure::CliError;
use super::output::{document, documents};
use super::progress::Progress;
use super::text;
use ratoon_api::types::REPAIR_COMPLETED;
use ratoon_api::types::{Code, CollectionName, Failure};
use ratoon_api::v1;
use ratoon_client::Client;

const EXAMPLES: &str = "\
The cluster also scrubs itself every week, and a node with corrupt data repairs itself from the
majority. docs/operating/corruption.md says what to do after an alarm.

With --now or --trust, the command waits for the result; Ctrl-C stops only the waiting, not the
scrub. The exit codes are then:
  0  all nodes are equal, or were repaired
  1  an operator must decide
  4  a node or an object store could not be read

Examples:
  ratoon cluster scrub              in the background; `ratoon status` shows the progress
  ratoon cluster scrub --now
  ratoon cluster scrub --collection prod/users --now
  ratoon cluster scrub --trust 2    only after an alarm";

const POLL: Duration = Duration::from_millis(200);
/// How long to wait for a repair that has failed, or whose node is unreachable, to recover.
const STALL_MAX: Duration = Duration::from_secs(15);
const PAGE: &str = "docs/operating/corruption.md says what to do";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Only this collection, its files, and the metadata of the cluster.
    #[arg(long, value_name = "NS/NAME", value_parser = super::address::collection_name)]
    collection: Option<CollectionName>,
    /// Read at full speed, and wait for the result and for repairs.
    #[arg(long)]
    now: bool,
    /// Settle a divergence: all other nodes replace their state with this node's state. Then scrub
    /// as with --now.
    #[arg(long, value_name = "NODE", conflicts_with = "collection")]
    trust: Option<u64>,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let client = context.patient(&context.default_client()?);
    let before = client.status(true).await?.scrub.unwrap_or_default().repairs;

    if let Some(trusted) = arguments.trust {
        let trust =
            async || client.call(v1::TrustNodeRequest { id: trusted }).await.map(|it| it.nodes);
        let mut others = trust().await?;
        if others == [trusted] {
            let mut status = await_repairs(context, &client, &others).await?;
            let has_dispute = !problems(&status).is_empty();
            status.nodes.retain(|it| it.id == trusted);
            require_repaired(&status)?;
            others = if has_dispute { trust().await? } else { Vec::new() };
        }
        // A node that needs a snapshot gets it only after the scrub has cleared the alarm.
        await_repairs(context, &client, &others).await?;
    }

    let now = arguments.now || arguments.trust.is_some();
    let collection = arguments.collection.map(|it| it.to_string()).unwrap_or_default();
    let started = client.call(v1::ScrubRequest { collection: collection.clone(), now }).await?;
    if !now {
        let text = "the scrub runs in the background; `ratoon status` shows its progress";
        return context.output.response(&started, text);
    }

    let scrub = await_end(context, &client, &collection, started.index).await?;
    let status = await_repairs(context, &client, &scrub.corrupt_nodes).await?;
    let mut repairs = status.scrub.clone().unwrap_or_default().repairs;
    repairs.retain(|it| it.event == REPAIR_COMPLETED && !before.contains(it));

    let mut lines =
        vec![format!("read {} on each node: {}", text::size(scrub.bytes), scrub.outcome())];
    lines.extend(repairs.iter().map(repair_text));
    let outcome = json!({"scrub": document(&scrub), "repairs": documents(&repairs)});
    context.output.result(outcome, &lines.join("\n"))?;

    if !scrub.disputed.is_empty() {
        return Err(CliError::negative("replicas_differ", scrub.disputed, PAGE));
    }
    require_repaired(&status)?;
    if let Some(lost) = status.files.as_ref().and_then(super::storage::corruption) {
        return Err(CliError::negative("not_repaired", lost, PAGE));
    }

    if scrub.unread_packs > 0 {
        let failure = Failure::new(Code::Unavailable, "an object store could not be read");
        return Err(failure
            .hint("try again once `ratoon status` shows no store_unreachable")
            .into());
    }
    let is_away = |it: &v1::NodeStatus| !it.reachable && scrub.corrupt_nodes.contains(&it.id);
    if !scrub.missed_nodes.is_empty() || status.nodes.iter().any(is_away) {
        let failure = Failure::new(Code::Unavailable, "not every node could be compared");
        return Err(failure.hint("try again once `ratoon status` reaches all nodes").into());
    }
    Ok(())
}

async fn await_end(
    context: &Context,
    client: &Client,
    collection: &str,
    index: u64,
) -> Result<v1::Scrub, CliError> {
    let progress = Progress::unbounded(context.output, "scrubbing");
    loop {
        // This call fails on a node whose status is out of date, so the client fails over to another.
        client.list_namespaces().await?;
        let status = client.status(true).await?.scrub.unwrap_or_default();
        let all = status.finished.into_iter().chain(status.last_cycle).chain(status.running);
        for scrub in all.filter(|it| it.collection == collection && it.index >= index) {
            progress.set(scrub.bytes);
            if scrub.end_index > 0 {
                return Ok(scrub);
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until no node repairs its state or its packs, and `nodes` have restarted and caught up.
async fn await_repairs(
    context: &Context,
    client: &Client,
    nodes: &[u64],
) -> Result<v1::StatusResponse, CliError> {
    let progress = Progress::unbounded(context.output, "repairing");
    let mut worked = Instant::now();
    loop {
        let status = client.status(false).await?;
        let findings = || status.nodes.iter().filter_map(|node| node.integrity.as_ref());
        progress.set(findings().map(|it| it.rebuilt_bytes).fold(0, u64::saturating_add));
        let mut transfers = status.nodes.iter().flat_map(|node| &node.transfers);
        if findings().any(|it| !it.corruption.is_empty() && it.repair_failure.is_empty())
            || transfers.any(|it| it.finished_unix_ms == 0 && it.bytes_per_second > 0)
        {
            worked = Instant::now();
        }
        let is_back = |it: &v1::NodeStatus| it.data_age_ms.is_some_and(|age| age <= it.uptime_ms);
        let is_done = findings().all(|it| it.corruption.is_empty() && it.suspect_packs == 0)
            && status.nodes.iter().filter(|it| nodes.contains(&it.id)).all(is_back);
        if is_done || worked.elapsed() > STALL_MAX {
            return Ok(status);
        }
        tokio::time::sleep(POLL).await;
    }
}

fn require_repaired(status: &v1::StatusResponse) -> Result<(), CliError> {
    match &status.nodes.iter().filter_map(corruption_text).collect::<Vec<_>>()[..] {
        [] => Ok(()),
        problems => Err(CliError::negative("not_repaired", problems.join("\n"), PAGE)),
    }
}

fn repair_text(repair: &v1::Repair) -> String {
    let time = text::time(repair.unix_ms);
    let size = text::size(repair.wire_bytes);
    format!(
        "node {} was repaired at {time}, with {size} of traffic: {}",
        repair.node, repair.reason
    )
}

fn corruption_text(node: &v1::NodeStatus) -> Option<String> {
    let id = node.id;
    let found = node.integrity.as_ref()?;
    if !found.log_corruption.is_empty() {
        let advice = ratoon_api::types::ConditionCode::LogCorrupt.advice();
        return Some(format!("ALARM: node {id}: {}; {advice}", found.log_corruption));
    }
    if found.corruption.is_empty() {
        let packs = text::counted(found.suspect_packs, "corrupt pack");
        return (found.suspect_packs > 0).then(|| format!("node {id} has yet to replace {packs}"));
    }
    let state =
        if found.quarantined { "quarantined" } else { "corrupt, and serves what it can read" };
    let repair = match &*found.repair_failure {
        "" => format!("its repair has rebuilt {}", text::size(found.rebuilt_bytes)),
        failure => format!("ALARM: it cannot be repaired yet: {failure}"),
    };
    Some(format!("node {id} is {state}: {}\n  {repair}", found.corruption))
}

fn problems(status: &v1::StatusResponse) -> Vec<String> {
    let mut problems: Vec<_> = status.nodes.iter().filter_map(corruption_text).collect();
    for node in &status.nodes {
        let alarms = node.integrity.iter().filter(|it| !it.alarm.is_empty());
        problems.extend(alarms.map(|it| format!("ALARM: node {}: {}; {PAGE}", node.id, it.alarm)));
    }
    let alarms = status.scrub.iter().filter(|it| !it.alarm.is_empty());
    problems.extend(alarms.map(|it| format!("ALARM: {}; {PAGE}", it.alarm)));
    problems
}

/// Lines for the head of `status`.
pub fn summary(status: &v1::ScrubStatus) -> Vec<String> {
    let last = status.last_cycle.as_ref().map_or("no full cycle yet".to_owned(), |it| {
        let time = text::time(it.finished_unix_ms);
        let size = text::size(it.bytes);
        format!("last full cycle ended {time}, {size}: {}", it.outcome())
    });
    let running = status.running.iter().map(|it| {
        let what = if it.collection.is_empty() { "a full cycle" } else { &it.collection };
        format!(
            "running since {}: {what}, {} read",
            text::time(it.started_unix_ms),
            text::size(it.bytes)
        )
    });
    let repair = status.repairs.iter().rfind(|it| it.event == REPAIR_COMPLETED).map(repair_text);
    [last].into_iter().chain(running).chain(repair).map(|line| format!("scrub    {line}")).collect()
}
