//! `status`: nodes, roles, indexes, channels, and transfers in progress.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::context::Context;
use super::failure::CliError;
use super::transfer::transfers_text;
use super::{channels, jobs, parse, text};
use ratoon_api::v1;

const EXAMPLES: &str = "\
docs/operating/status.md describes the fields of --json.

Examples:
  ratoon status
  ratoon status --watch             every second, until Ctrl-C
  ratoon status --check             exit code 1 if something is wrong
  ratoon status --jobs              the background jobs of all nodes
  ratoon status --watch=5s --json   one document per line
  ratoon status --local --endpoint node2:7402";

/// A node with older data is mentioned.
const OLD_MS: u64 = 10_000;

/// A larger difference between the clocks of a node and of the cluster is mentioned.
const CLOCK_DIFFERENCE_MS_MAX: u64 = 10_000;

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
    /// For monitoring: exit with 1 if there is no leader, or if a node, a channel, a job, a scrub or a backup has a problem.
    #[arg(long, conflicts_with = "watch")]
    check: bool,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let client = context.default_client()?;
    let shown = if arguments.jobs { jobs::table } else { status_text };
    let Some(every) = arguments.watch else {
        let status = client.status(arguments.local).await?;
        context.output.result(status_document(&status), &shown(&status))?;
        return if arguments.check { check(&status) } else { Ok(()) };
    };
    loop {
        match client.status(arguments.local).await {
            Ok(status) => {
                let text = match context.output.is_terminal() {
                    true => format!("{CLEAR}{}", shown(&status)),
                    false => shown(&status),
                };
                context.output.result(status_document(&status), &text)?;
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

fn check(status: &v1::StatusResponse) -> Result<(), CliError> {
    let leader = (status.leader == 0).then(|| "no leader is known".to_owned());
    let nodes = status.nodes.iter().filter_map(problem_text);
    let problems: Vec<String> = leader
        .into_iter()
        .chain(nodes)
        .chain(channels::problems(status))
        .chain(jobs::problems(status))
        .chain(super::scrub::problems(status))
        .chain(status.files.iter().filter_map(super::file::damage))
        .chain(super::backup::warnings(&status.backups))
        .collect();
    match problems.is_empty() {
        true => Ok(()),
        false => {
            Err(CliError::negative("degraded", problems.join("; "), "`ratoon status` shows more"))
        }
    }
}

/// The whole status as one document.
fn status_document(status: &v1::StatusResponse) -> Value {
    json!({
        "cluster_id": status.cluster_id,
        "leader": status.leader,
        "nodes": status.nodes,
        "transfers": transfers_of(status),
        "pins": pins_of(status),
        "files": status.files,
        "scrub": status.scrub,
        "backups": status.backups,
    })
}

/// The whole status as text: the cluster, its nodes, transfers in progress, and pins.
fn status_text(status: &v1::StatusResponse) -> String {
    let leader = match status.leader {
        0 => "none is known".to_owned(),
        leader => format!("node {leader}"),
    };
    let mut lines = vec![format!("cluster  {}", status.cluster_id), format!("leader   {leader}")];
    if let Some(newest) = newest(status).filter(|newest| newest.clock_unconfirmed_ms > 0) {
        lines.push(format!(
            "clock    {} ahead of the time that the cluster has run; nothing expires because of \
             it yet\n         if the clock is right: `ratoon clock confirm`; if not: correct it",
            text::duration(newest.clock_unconfirmed_ms / 60_000 * 60_000)
        ));
    }
    let files = status.files.as_ref().filter(|it| it.packs + it.store_packs > 0);
    lines.extend(files.map(|it| format!("files    {}", super::file::storage_text(it))));
    lines.extend(status.scrub.iter().flat_map(super::scrub::summary));
    lines.extend([String::new(), nodes_table(status)]);
    lines.extend(status.nodes.iter().filter_map(problem_text));
    lines.extend(jobs::problems(status));
    lines.extend(super::scrub::problems(status));
    lines.extend(files.into_iter().flat_map(super::file::missing_packs));
    lines.extend(super::backup::warnings(&status.backups));
    if let Some(table) = channels::table(status) {
        lines.extend([String::new(), table]);
        lines.extend(channels::problems(status));
    }
    let mut under_way = transfers_of(status);
    under_way.retain(|transfer| transfer.finished_unix_ms == 0);
    if !under_way.is_empty() {
        lines.push(String::new());
        lines.push(transfers_text(&under_way));
    }
    let pins = pins_of(status);
    if !pins.is_empty() {
        lines.push(String::new());
        lines.extend(pins.iter().map(pin_text));
    }
    lines.join("\n")
}

fn nodes_table(status: &v1::StatusResponse) -> String {
    let header = [
        "NODE", "ROLE", "API", "TERM", "COMMIT", "APPLIED", "FLUSHED", "LOG", "STATE", "UP",
        "VERSION",
    ];
    let rows = status.nodes.iter().map(|node| {
        let address = node.addresses.clone().unwrap_or_default().api;
        let mut row = vec![node.id.to_string(), node.role().name().to_owned(), address];
        if !node.reachable {
            return row;
        }
        row.extend([
            node.term.to_string(),
            node.commit_index.to_string(),
            node.applied_index.to_string(),
            node.flushed_index.to_string(),
            text::size(node.log_bytes),
            text::size(node.state_bytes),
            text::seconds(node.uptime_ms),
            node.version.clone(),
        ]);
        row
    });
    text::table(&header, &[0], rows.collect())
}

/// What an operator has to know about a node.
fn problem_text(node: &v1::NodeStatus) -> Option<String> {
    let id = node.id;
    if !node.reachable {
        return Some(match node.matched_index {
            0 => format!("node {id} is unreachable"),
            index => format!("node {id} is unreachable; it has the log up to index {index}"),
        });
    }
    if node.spare_disk_bytes == 0 {
        let free = text::size(node.free_bytes);
        let refused = match node.role() {
            v1::NodeRole::Enrolled | v1::NodeRole::Learner => "",
            _ => "; the cluster accepts only deletions",
        };
        return Some(format!(
            "node {id} has a full disk, only its reserve is left, {free}{refused}"
        ));
    }
    if let Some(age_ms) = node.data_age_ms.filter(|age_ms| *age_ms > OLD_MS) {
        let age = text::seconds(age_ms);
        return Some(format!("node {id} has old data: it was last up to date {age} ago"));
    }
    let difference_ms = node.clock_ahead_ms.unsigned_abs();
    (difference_ms > CLOCK_DIFFERENCE_MS_MAX).then(|| {
        let side = if node.clock_ahead_ms > 0 { "ahead of" } else { "behind" };
        let difference = text::seconds(difference_ms);
        format!("node {id} has a wrong clock: it is {difference} {side} that of the cluster")
    })
}

/// The transfers of all nodes, sorted by receiver. Only the receiver reports a transfer.
fn transfers_of(status: &v1::StatusResponse) -> Vec<&v1::Transfer> {
    let mut transfers: Vec<&v1::Transfer> =
        status.nodes.iter().flat_map(|node| &node.transfers).collect();
    transfers.sort_by_key(|transfer| (transfer.receiver, transfer.started_unix_ms));
    transfers
}

/// The node with the highest applied index: pins and the clock are replicated.
fn newest(status: &v1::StatusResponse) -> Option<&v1::NodeStatus> {
    status.nodes.iter().max_by_key(|node| node.applied_index)
}

fn pins_of(status: &v1::StatusResponse) -> &[v1::Pin] {
    newest(status).map_or(&[], |node| &node.pins)
}

fn pin_text(pin: &v1::Pin) -> String {
    let snapshot = match pin.snapshot_id.get(..12) {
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
    fn the_status_shows_each_transfer_with_re_sent_bytes_stall_reason_and_pin() {
        let text = status_text(&status());
        assert_eq!(text.matches("transfer  node 1 -> node 4  Pulling").count(), 1, "{text}");
        for expected in [
            "50.00 MiB of 200.00 MiB (25.0 %), 5.00 MiB/s, ETA 30s",
            "resumes 2 (last from 40.00 MiB), re-sent 1.00 MiB",
            "stalled: the source is silent",
            "node 4 is unreachable; it has the log up to index 9",
            "pin       for node 4: keeps the log above index 12, snapshot abababababab on node 1; renewed 3s",
        ] {
            assert!(text.contains(expected), "{expected} is missing in\n{text}");
        }
        let mut done = status();
        done.nodes[1].transfers[0].finished_unix_ms = 9;
        let text = status_text(&done);
        assert!(!text.contains("transfer  node 1"), "{text}");
    }

    #[test]
    fn the_status_names_nodes_with_a_full_disk_or_old_data() {
        let mut status = status();
        let text = status_text(&status);
        assert!(!text.contains("full disk") && !text.contains("old data"), "{text}");
        status.nodes[0].clock_ahead_ms = -7_200_000;
        let text = status_text(&status);
        assert!(text.contains("node 1 has a wrong clock: it is 2h behind that"), "{text}");
        assert_eq!(check(&status).unwrap_err().exit, 1);
        status.nodes[0].data_age_ms = Some(65_000);
        let text = status_text(&status);
        assert!(text.contains("node 1 has old data: it was last up to date 1m5s ago"), "{text}");
        status.nodes[0].spare_disk_bytes = 0;
        let text = status_text(&status);
        assert!(
            text.contains("node 1 has a full disk, only its reserve is left, 3.00 MiB; the"),
            "{text}"
        );
    }

    #[test]
    fn a_job_is_a_problem_once_it_has_failed_for_30_seconds() {
        let mut status = status();
        status.nodes.truncate(1);
        let failure = Some(v1::Failure { message: "no space".into(), ..Default::default() });
        let job = |state: v1::job::State, state_ms| v1::Job {
            name: "backup".into(),
            subject: "s3://b".into(),
            state: state.into(),
            state_ms,
            failures: 4,
            failure: failure.clone(),
        };
        status.nodes[0].jobs =
            vec![job(v1::job::State::Failing, 29_999), job(v1::job::State::Waiting, 60_000)];
        assert_eq!(check(&status), Ok(()));
        assert!(!status_text(&status).contains("job"));
        status.nodes[0].jobs[0].state_ms = 30_000;
        let line = "node 1: the job backup s3://b has been failing for 30s: no space";
        assert_eq!(check(&status).unwrap_err().message, line);
        assert!(status_text(&status).contains(line));
    }

    #[test]
    fn an_unconfirmed_step_of_the_clock_is_shown_with_what_to_do() {
        let mut status = status();
        assert!(!status_text(&status).contains("clock"));
        status.nodes[0].clock_unconfirmed_ms = 40 * 24 * 3_600_000;
        let text = status_text(&status);
        assert!(text.contains("40d ahead") && text.contains("ratoon clock confirm"), "{text}");
    }

    #[test]
    fn documents_contain_units_and_null_for_unknown_values() {
        let document = status_document(&status());
        assert_eq!(document["transfers"].as_array().unwrap().len(), 1);
        assert_eq!(document["transfers"][0]["done_bytes"], 50 << 20);
        assert_eq!(document["pins"][0]["age_ms"], 3_000);
        assert_eq!(document["nodes"][0]["role"], "follower");
        assert!(json!(v1::Transfer::default())["eta_ms"].is_null());
    }

    /// The paths of all values below `path`; the first element stands for its list.
    fn fields(path: &str, value: &Value) -> BTreeSet<String> {
        match value {
            Value::Object(object) => object
                .iter()
                .flat_map(|(name, value)| fields(&format!("{path}.{name}"), value))
                .collect(),
            Value::Array(list) => {
                fields(&format!("{path}[]"), list.first().unwrap_or(&Value::Null))
            }
            _ => BTreeSet::from([path.trim_start_matches('.').to_owned()]),
        }
    }

    #[test]
    fn the_page_describes_exactly_the_fields_of_the_document() {
        let page = include_str!("../../docs/operating/status.md");
        let names = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        let described: BTreeSet<String> = names.map(str::to_owned).collect();
        let mut status = status();
        status.nodes[0].addresses = Some(v1::Addresses::default());
        status.nodes[0].channels.push(v1::PeerChannel::default());
        status.nodes[0].jobs.push(v1::Job::default());
        let printed = fields("", &status_document(&status));
        let differing: Vec<_> = printed.symmetric_difference(&described).collect();
        assert!(differing.is_empty(), "only printed or only described: {differing:?}");
    }
}
