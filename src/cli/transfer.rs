//! `cluster transfer list|cancel|limit`: snapshot transfers between nodes.

use clap::{Args, Subcommand};
use serde_json::json;

use super::context::{Context, unreachable_nodes};
use super::failure::CliError;
use super::output::{documents, extended};
use super::status::best_informed;
use super::{parse, text};
use ratoon_api::types::{NodeId, Retry};
use ratoon_api::v1;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List transfers in progress and the last finished ones.
    List {
        /// Also show the snapshot, why this method was chosen, resumes, and wasted bytes.
        #[arg(long)]
        details: bool,
    },
    /// Cancel the transfer to a node. It starts again when the leader next offers a snapshot.
    Cancel {
        /// The receiving node.
        #[arg(value_name = "NODE", value_parser = parse::node_id)]
        receiver: NodeId,
    },
    /// Rate-limit what each node sends and receives in transfers.
    #[command(after_help = LIMIT_EXAMPLES)]
    Limit(LimitArguments),
}

const LIMIT_EXAMPLES: &str = "\
Snapshots, files, repairs and replication between clusters share the limit. Raft traffic is never
limited. The limit lasts until the node restarts.

Examples:
  ratoon cluster transfer limit 20MiB
  ratoon cluster transfer limit 500KB --node 4
  ratoon cluster transfer limit none";

#[derive(Debug, Args)]
pub struct LimitArguments {
    /// Bytes per second, for example 20MiB; `none` removes the limit. [default: show the limit]
    #[arg(value_name = "RATE", value_parser = parse::byte_rate)]
    bytes_per_second: Option<u64>,
    /// Limit only this node.
    #[arg(long, value_name = "NODE", value_parser = parse::node_id)]
    node: Option<NodeId>,
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let output = context.output;
    match verb {
        Verb::List { details } => {
            let client = best_informed(&context.default_client()?).await?;
            let transfers = client.list_transfers().await?;
            let shown = if details { details_text } else { progress_line };
            let lines: Vec<_> = transfers.iter().map(shown).collect();
            let text = if lines.is_empty() { "no transfers".to_owned() } else { lines.join("\n") };
            output.result(json!({"transfers": documents(&transfers)}), &text)
        }
        Verb::Cancel { receiver } => {
            let request = v1::CancelTransferRequest { receiver: receiver.0 };
            let response = context.default_client()?.call(request).await?;
            let text = format!("cancelled the transfer to node {receiver}");
            output.response(&response, &text)
        }
        Verb::Limit(arguments) => limit(context, &arguments).await,
    }
}

async fn limit(context: &Context, arguments: &LimitArguments) -> Result<(), CliError> {
    let mut members = context.members(arguments.node).await?;
    let mut nodes = Vec::new();
    let mut lines = Vec::new();
    for member in &members.reachable {
        let request = v1::LimitTransfersRequest { bytes_per_second: arguments.bytes_per_second };
        let limit = match member.client.call(request).await {
            Err(failure) if failure.retry == Retry::Later => {
                members.unreachable.push(member.id);
                continue;
            }
            answer => answer?,
        };
        nodes.push(extended(&limit, json!({"node": member.id.0})));
        let shown = match limit.bytes_per_second {
            0 => "no limit".to_owned(),
            rate => text::rate(rate),
        };
        lines.push(format!("node {}  {shown}", member.id));
    }
    context.output.result(json!({"nodes": nodes}), &lines.join("\n"))?;
    if !members.unreachable.is_empty() {
        return Err(unreachable_nodes(&members.unreachable));
    }
    Ok(())
}

/// A transfer in one line. Its sizes and its rate count the same bytes, so that they add up.
pub fn progress_line(transfer: &v1::Transfer) -> String {
    let sources: Vec<_> = transfer.sources.iter().map(u64::to_string).collect();
    let source = match transfer.method.as_str() {
        "backup" => "backup".to_owned(),
        _ if sources.len() > 1 => format!("nodes {}", sources.join(", ")),
        _ => format!("node {}", transfer.source),
    };

    let outlook = if !transfer.failure.is_empty() {
        format!("failed: {}", transfer.failure)
    } else if transfer.finished_unix_ms != 0 {
        let took_ms = transfer.finished_unix_ms.saturating_sub(transfer.started_unix_ms);
        format!("took {}", text::seconds(took_ms))
    } else if !transfer.stall_reason.is_empty() {
        format!("stalled: {}", transfer.stall_reason)
    } else if transfer.eta_ms == 0 {
        text::rate(transfer.bytes_per_second)
    } else {
        format!("{}, ETA {}", text::rate(transfer.bytes_per_second), text::seconds(transfer.eta_ms))
    };

    format!(
        "transfer  {source} -> node {}  {}  {} of {} ({}), {outlook}",
        transfer.receiver,
        transfer.state,
        text::size(transfer.done_bytes),
        text::size(transfer.total_bytes),
        text::percent(transfer.done_bytes, transfer.total_bytes)
    )
}

fn details_text(transfer: &v1::Transfer) -> String {
    let mut lines = vec![progress_line(transfer)];
    lines.push(match transfer.snapshot_id.get(..12) {
        Some(id) => format!("snapshot {id} at index {}", transfer.index),
        None => format!("at index {}", transfer.index),
    });
    if !transfer.reason.is_empty() {
        lines.push(format!("as {}: {}", transfer.method, transfer.reason));
    }
    if transfer.pack_bytes > 0 {
        let snapshot = text::size(transfer.total_bytes.saturating_sub(transfer.pack_bytes));
        let packs = text::size(transfer.pack_bytes);
        lines.push(format!("{snapshot} of the snapshot, and then {packs} of files"));
    }
    lines.push(format!(
        "resumes {} (last from {}), reused {}",
        transfer.resumes,
        text::size(transfer.resumed_from_bytes),
        text::size(transfer.reused_bytes),
    ));
    lines.push(format!(
        "over the network: received {}, re-sent {}, discarded {}",
        text::size(transfer.received_bytes),
        text::size(transfer.resent_bytes),
        text::size(transfer.discarded_bytes),
    ));
    lines.join("\n          ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_is_one_line_unless_details_are_requested() {
        let transfer = v1::Transfer {
            receiver: 4,
            sources: vec![1, 2],
            state: "Pulling".into(),
            total_bytes: 200 << 20,
            done_bytes: 50 << 20,
            bytes_per_second: 5 << 20,
            eta_ms: 30_000,
            resumes: 2,
            resumed_from_bytes: 40 << 20,
            resent_bytes: 1 << 20,
            ..Default::default()
        };
        let line = "transfer  nodes 1, 2 -> node 4  Pulling  50.00 MiB of 200.00 MiB (25.0 %), \
                    5.00 MiB/s, ETA 30s";
        assert_eq!(progress_line(&transfer), line);

        let details = details_text(&transfer);
        for expected in [line, "resumes 2 (last from 40.00 MiB)", "re-sent 1.00 MiB"] {
            assert!(details.contains(expected), "{expected} is missing in\n{details}");
        }
    }
}
