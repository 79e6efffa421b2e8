//! `status`: health, nodes, roles, indexes, channels, and transfers in progress.

use std::time::Duration;

use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};

use super::context::Context;
use super::failure::CliError;
use super::node::role_text;
use super::output::extended;
use super::transfer::progress_line;
use super::{channels, health, jobs, parse, text};
use ratoon_api::types::{Code, ConditionCode, Failure};
use ratoon_api::v1;
use ratoon_client::Client;

const EXAMPLES: &str = "\
docs/reference/conditions.md lists the health conditions, and status.md the fields of --json.

Examples:
  ratoon status
  ratoon status --watch             every second, until Ctrl-C
  ratoon status --check             exit code 1 if something is wrong
  ratoon status --check --ignore disk_filling
  ratoon status --events            recent elections, restarts, joins and health conditions
  ratoon status --channels          RTT, packet loss and traffic between the nodes
  ratoon status --jobs              the background jobs of all nodes
  ratoon status --watch=5s --json   one document per line
  ratoon status --local --endpoint node2:7402";

/// A client is listed if it has had this many requests in flight on average.
const BUSY_REQUESTS_MIN: f64 = 0.5;

/// How long `best_informed` waits for each of the other nodes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Escape codes that clear a terminal and move the cursor to its first line.
const CLEAR: &str = "\x1b[2J\x1b[H";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Refresh the output, by default every second.
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "1s")]
    watch: Option<Duration>,
    /// Show only the node that the command connects to.
    #[arg(long)]
    local: bool,
    /// Show the background jobs of the nodes instead. --json always contains them.
    #[arg(long)]
    jobs: bool,
    /// Show all channels between the nodes, not only those with a problem. --json always contains them.
    #[arg(long, conflicts_with = "jobs")]
    channels: bool,
    /// Show recent events instead: elections, restarts, joins, and health conditions raised or cleared.
    #[arg(long, conflicts_with_all = ["watch", "jobs", "channels", "check"])]
    events: bool,
    /// For monitoring: exit with 1 if there is a health condition other than a notice.
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    /// With --check: ignore the health conditions with these codes, separated by commas.
    #[arg(long, value_name = "CODE", value_delimiter = ',', requires = "check", value_parser = health::code)]
    ignore: Vec<ConditionCode>,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let client = context.default_client()?;
    let witness =
        async || if arguments.local { Ok(client.clone()) } else { best_informed(&client).await };

    if arguments.events {
        let request = v1::StatusRequest { local: arguments.local, events: true };
        let status = witness().await?.call(request).await?;
        return context.output.response(&status, &events_table(&status.events));
    }

    let shown = |status: &v1::StatusResponse| {
        if arguments.jobs { jobs::table(status) } else { status_text(status, arguments.channels) }
    };

    let Some(every) = arguments.watch else {
        let status = witness().await?.status(arguments.local).await?;
        let mut report = shown(&status);
        let has_corruption = status.files.as_ref().is_some_and(|files| files.corrupt_packs > 0);
        if has_corruption && status.leader != 0 && !arguments.jobs {
            report += &super::storage::preview_corrupt(&client).await;
        }
        context.output.result(status_document(&status), &report)?;
        return if arguments.check {
            health::check(&status.conditions, &arguments.ignore)
        } else {
            Ok(())
        };
    };

    loop {
        match async { witness().await?.status(arguments.local).await }.await {
            Ok(status) => {
                if context.output.is_terminal() {
                    context.output.bytes(CLEAR.as_bytes())?;
                }
                context.output.result(status_document(&status), &shown(&status))?;
            }
            // Continue after errors, because people watch the status during outages.
            Err(failure) if failure.retry != ratoon_api::types::Retry::Never => {
                context.output.error(&CliError::from(failure));
            }
            Err(failure) => return Err(failure.into()),
        }
        tokio::time::sleep(every).await;
    }
}

/// A client for questions about the whole cluster. A node that is cut off sees all others as dead,
/// so this prefers an endpoint that knows a leader.
pub async fn best_informed(client: &Client) -> Result<Client, Failure> {
    let endpoints = client.endpoints();
    match client.status(true).await {
        Ok(status) if status.leader == 0 && endpoints.len() > 1 => {}
        // The caller's own question may need a lesser grant.
        Err(failure) if failure.code != Code::PermissionDenied => return Err(failure),
        _ => return Ok(client.clone()),
    }

    let mut asked = FuturesUnordered::from_iter(endpoints.iter().map(async |endpoint| {
        let pinned = client.pinned(endpoint).ok()?;
        let status = pinned.with_timeout(PROBE_TIMEOUT).status(true).await.ok()?;
        (status.leader != 0).then_some(pinned)
    }));
    while let Some(answer) = asked.next().await {
        if let Some(pinned) = answer {
            return Ok(pinned);
        }
    }
    Ok(client.clone())
}

fn status_document(status: &v1::StatusResponse) -> Value {
    extended(status, json!({"health": health::summary(&status.conditions)}))
}

/// The whole status as text: the cluster, its nodes, transfers in progress, and pins.
fn status_text(status: &v1::StatusResponse, has_all_channels: bool) -> String {
    let leader = match status.leader {
        0 => "none is known".to_owned(),
        leader => format!("node {leader}"),
    };
    let mut lines = vec![format!("cluster  {}", status.cluster_id), format!("leader   {leader}")];
    lines.push(format!("health   {}", health::summary(&status.conditions)));
    let files = status.files.as_ref().filter(|it| it.packs > 0 || it.store_packs > 0);
    lines.extend(files.map(|it| format!("files    {}", super::storage::summary(it))));
    lines.extend(status.scrub.iter().flat_map(super::scrub::summary));
    let tables = [
        health::list(&status.conditions),
        Some(nodes_table(status)),
        channels::table(status, has_all_channels),
        clients_table(status),
    ];
    lines.extend(tables.into_iter().flatten().flat_map(|table| [String::new(), table]));

    // Only the receiver reports a transfer.
    let mut in_flight = Vec::from_iter(status.nodes.iter().flat_map(|node| &node.transfers));
    in_flight.sort_by_key(|transfer| (transfer.receiver, transfer.started_unix_ms));
    in_flight.retain(|transfer| transfer.finished_unix_ms == 0);
    // A pin is news only if no transfer explains it.
    let is_explained =
        |pin: &v1::Pin| in_flight.iter().any(|transfer| transfer.receiver == pin.receiver);
    let newest = status.nodes.iter().max_by_key(|node| node.applied_index);
    let pins =
        newest.iter().flat_map(|node| &node.pins).filter(|pin| !is_explained(pin)).map(pin_text);
    let progress: Vec<_> = in_flight.iter().copied().map(progress_line).chain(pins).collect();
    if !progress.is_empty() {
        lines.push(String::new());
        lines.extend(progress);
    }
    lines.join("\n")
}

fn nodes_table(status: &v1::StatusResponse) -> String {
    let header = ["NODE", "NAME", "ROLE", "API", "APPLIED", "LOG", "UP", "VERSION"];
    let rows = status.nodes.iter().map(|node| {
        let v1::Addresses { name, api, .. } = node.addresses.clone().unwrap_or_default();
        let mut row = vec![node.id.to_string(), name, role_text(node.role(), node.reachable), api];
        if !node.reachable {
            return row;
        }
        row.extend([
            node.applied_index.to_string(),
            text::size(node.log_bytes),
            text::seconds(node.uptime_ms),
            node.version.clone(),
        ]);
        row
    });
    text::table(&header, &[0], rows.collect())
}

fn events_table(events: &[v1::ClusterEvent]) -> String {
    let row = |event: &v1::ClusterEvent| {
        let severity = event.severity().name();
        vec![text::time(event.unix_ms), severity, event.kind.clone(), event.message.clone()]
    };
    text::table(&["TIME", "SEVERITY", "EVENT", "WHAT"], &[], events.iter().map(row).collect())
}

/// The clients that keep the nodes busy. None if there are none.
fn clients_table(status: &v1::StatusResponse) -> Option<String> {
    let all =
        status.nodes.iter().flat_map(|node| node.clients.iter().map(move |load| (node.id, load)));
    let rows: Vec<_> = all
        .filter(|(_, load)| load.in_progress >= BUSY_REQUESTS_MIN || load.overloaded > 0)
        .map(|(node, load)| {
            let figures =
                [load.requests_per_second, load.in_progress].map(|figure| format!("{figure:.1}"));
            [load.client.clone(), node.to_string()]
                .into_iter()
                .chain(figures)
                .chain([load.overloaded.to_string()])
                .collect()
        })
        .collect();
    let header = ["BUSY CLIENT", "NODE", "REQUESTS/S", "IN PROGRESS", "REFUSED"];
    (!rows.is_empty()).then(|| text::table(&header, &[1, 2, 3, 4], rows))
}

fn pin_text(pin: &v1::Pin) -> String {
    let snapshot = match pin.snapshot_id.get(..12) {
        Some(_) if pin.source == pin.receiver => "it pulls key ranges".to_owned(),
        Some(id) => format!("snapshot {id} on node {}", pin.source),
        None => "no snapshot yet".to_owned(),
    };
    let age = text::seconds(pin.age_ms);
    format!(
        "pin       for node {}: keeps the log above index {}, {snapshot}; renewed {age} ago",
        pin.receiver, pin.index
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use ratoon_api::rpc::SCHEMA;

    use super::*;

    fn status() -> v1::StatusResponse {
        let transfer = v1::Transfer {
            snapshot_id: "ab".repeat(32),
            receiver: 4,
            source: 1,
            state: "Pulling".into(),
            total_bytes: 200 << 20,
            done_bytes: 50 << 20,
            bytes_per_second: 5 << 20,
            eta_ms: 30_000,
            resumes: 2,
            resumed_from_bytes: 40 << 20,
            resent_bytes: 1 << 20,
            stall_reason: "the source is silent".into(),
            started_unix_ms: 5,
            ..Default::default()
        };
        let pin = v1::Pin {
            receiver: 4,
            index: 12,
            snapshot_id: "ab".repeat(32),
            source: 1,
            age_ms: 3_000,
        };
        let node = |id, reachable| v1::NodeStatus {
            id,
            reachable,
            role: v1::NodeRole::Follower.into(),
            transfers: if id == 4 { vec![transfer.clone()] } else { Vec::new() },
            pins: if id == 4 { Vec::new() } else { vec![pin.clone()] },
            applied_index: 20 - id,
            matched_index: 9,
            free_bytes: 3 << 20,
            spare_disk_bytes: 1 << 20,
            ..Default::default()
        };
        v1::StatusResponse {
            cluster_id: "c1".into(),
            leader: 1,
            nodes: vec![node(1, true), node(4, false)],
            ..Default::default()
        }
    }

    #[test]
    fn the_status_has_one_line_for_a_transfer_or_else_for_its_pin() {
        let text = status_text(&status(), false);
        let transfer = "transfer  node 1 -> node 4  Pulling  50.00 MiB of 200.00 MiB (25.0 %), \
                        stalled: the source is silent";
        assert!(text.ends_with(&format!("\n\n{transfer}")), "{text}");

        let mut done = status();
        done.nodes[1].transfers[0].finished_unix_ms = 9;
        let text = status_text(&done, false);
        let pin = "pin       for node 4: keeps the log above index 12, snapshot abababababab on \
                   node 1; renewed 3s ago";
        assert!(text.ends_with(&format!("\n\n{pin}")), "{text}");
    }

    /// The paths of all fields of a message. A field that is `described` stands for all below it.
    fn fields(message: &str, prefix: &str, described: &BTreeSet<String>) -> BTreeSet<String> {
        let mut paths = BTreeSet::new();
        for field in SCHEMA.get_message_by_name(message).unwrap().fields() {
            let path =
                format!("{prefix}{}{}", field.name(), if field.is_list() { "[]" } else { "" });
            match field.kind().as_message() {
                Some(nested) if !described.contains(&path) => {
                    paths.extend(fields(nested.full_name(), &format!("{path}."), described));
                }
                _ => paths.extend([path]),
            }
        }
        paths
    }

    #[test]
    fn the_page_describes_exactly_the_fields_of_the_document() {
        let page = include_str!("../../docs/reference/status.md");
        let names = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        let described: BTreeSet<String> = names.map(str::to_owned).collect();
        let mut printed = fields("ratoon.v1.StatusResponse", "", &described);
        printed.insert("health".to_owned());
        let differing: Vec<_> = printed.symmetric_difference(&described).collect();
        assert!(differing.is_empty(), "only printed or only described: {differing:?}");
    }
}
