//! `cluster snapshot list|create|verify`: snapshots stored on the nodes.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::context::{Context, Members, unreachable_nodes};
use super::failure::CliError;
use super::output::extended;
use super::{parse, text};
use ratoon_api::types::{Code, Failure, NodeId, Retry, SnapshotId};
use ratoon_api::v1;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List stored snapshots.
    List(OneNode),
    /// Build a snapshot of the state of a node; by default of the leader.
    Create(OneNode),
    /// Read and verify every byte of a stored snapshot, on each node that has it.
    #[command(after_help = "Exit code 1: a copy is corrupt; 4: not all nodes responded.")]
    Verify(VerifyArguments),
}

#[derive(Debug, Args)]
pub struct OneNode {
    /// Only this node.
    #[arg(long, value_name = "NODE", value_parser = parse::node_id)]
    node: Option<NodeId>,
}

#[derive(Debug, Args)]
pub struct VerifyArguments {
    /// Id of the snapshot, as `ratoon cluster snapshot list` shows it, or a prefix of it.
    id: String,
    #[command(flatten)]
    one: OneNode,
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    match verb {
        Verb::List(one) => {
            let mut members = context.members(one.node).await?;
            let snapshots = list(context, &mut members).await?;
            let documents: Vec<Value> = snapshots
                .iter()
                .map(|(node, snapshot)| extended(snapshot, json!({"node": node})))
                .collect();
            let document =
                json!({"snapshots": documents, "unreachable_nodes": members.unreachable_ids()});
            context.output.result(document, &table(&snapshots))
        }
        Verb::Create(one) => create(context, one.node).await,
        Verb::Verify(arguments) => verify(context, &arguments).await,
    }
}

/// Snapshots of all nodes. Nodes that do not respond are marked as unreachable and named on stderr.
async fn list(
    context: &Context,
    members: &mut Members,
) -> Result<Vec<(u64, v1::Snapshot)>, CliError> {
    let mut all = Vec::new();
    let mut silent = Vec::new();
    for member in &members.reachable {
        match member.client.list_snapshots().await {
            Ok(snapshots) => {
                all.extend(snapshots.into_iter().map(|snapshot| (member.id.0, snapshot)));
            }
            Err(failure) if failure.retry == Retry::Later => silent.push(member.id),
            Err(failure) => return Err(failure.into()),
        }
    }
    members.lose(&silent);
    for node in &members.unreachable {
        context.output.note(&format!("node {node} does not answer"));
    }
    Ok(all)
}

/// Stored snapshots with the nodes that have them.
fn table(snapshots: &[(u64, v1::Snapshot)]) -> String {
    let rows = snapshots.iter().map(|(node, snapshot)| {
        let pins: Vec<String> = snapshot.pinned_for.iter().map(u64::to_string).collect();
        vec![
            node.to_string(),
            snapshot.id.clone(),
            snapshot.index.to_string(),
            text::size(snapshot.bytes),
            snapshot.parts.to_string(),
            text::time(snapshot.created_unix_ms),
            pins.join(","),
        ]
    });
    let header = ["NODE", "ID", "INDEX", "SIZE", "PARTS", "CREATED", "PINNED FOR"];
    text::table(&header, &[0, 2, 3, 4], rows.collect())
}

async fn create(context: &Context, one: Option<NodeId>) -> Result<(), CliError> {
    let members = context.members(one).await?;
    let wanted = one.or(members.leader);
    let member = members
        .reachable
        .into_iter()
        .find(|member| wanted.is_none_or(|wanted| wanted == member.id))
        .ok_or_else(|| unreachable_nodes(&members.unreachable))?;
    let response =
        context.for_long_calls(&member.client).call(v1::CreateSnapshotRequest {}).await?;
    let created = response.snapshot.clone().unwrap_or_default();
    let text = format!(
        "created {} on node {}: index {}, {}",
        created.id,
        member.id,
        created.index,
        text::size(created.bytes)
    );
    context.output.result(extended(&response, json!({"node": member.id.0})), &text)
}

async fn verify(context: &Context, arguments: &VerifyArguments) -> Result<(), CliError> {
    let mut members = context.members(arguments.one.node).await?;
    let snapshots = list(context, &mut members).await?;
    let copies = match copies(&snapshots, &arguments.id) {
        Ok(copies) => copies,
        // An unreachable node may have it.
        Err(_) if snapshots_are_unknown(&snapshots, &arguments.id, &members) => {
            return Err(unreachable_nodes(&members.unreachable));
        }
        Err(error) => return Err(error),
    };
    let mut verdict = Verdict::default();
    for member in members.reachable.iter().filter(|member| copies.nodes.contains(&member.id.0)) {
        match context.for_long_calls(&member.client).verify_snapshot(copies.id).await {
            Ok(answer) => verdict.answers.push((member.id, answer)),
            // The node has deleted the snapshot in the meantime.
            Err(failure) if failure.code == Code::SnapshotNotFound => {}
            Err(failure) if failure.retry == Retry::Later => verdict.unreachable.push(member.id),
            Err(failure) => return Err(failure.into()),
        }
    }
    verdict.unreachable.extend(&members.unreachable);
    context.output.result(verdict.document(copies.id), &verdict.text())?;
    verdict.judge(copies.id)
}

/// Whether only unreachable nodes may have the snapshot.
fn snapshots_are_unknown(
    snapshots: &[(u64, v1::Snapshot)],
    prefix: &str,
    members: &Members,
) -> bool {
    let prefix = prefix.to_ascii_lowercase();
    !members.unreachable.is_empty()
        && !snapshots.iter().any(|(_, snapshot)| snapshot.id.starts_with(&prefix))
}

#[derive(Default)]
struct Verdict {
    /// Nodes that have verified the snapshot.
    answers: Vec<(NodeId, v1::VerifySnapshotResponse)>,
    /// Unreachable nodes that may have it.
    unreachable: Vec<NodeId>,
}

impl Verdict {
    fn is_corrupt(&self) -> bool {
        self.answers.iter().any(|(_, answer)| !answer.ok)
    }

    /// Whether the snapshot is verified on every node that may have it. An unreachable node does
    /// not count as a success.
    fn is_good(&self) -> bool {
        !self.is_corrupt() && !self.answers.is_empty() && self.unreachable.is_empty()
    }

    fn document(&self, id: SnapshotId) -> Value {
        let answers =
            self.answers.iter().map(|(node, answer)| extended(answer, json!({"node": node.0})));
        let unreachable: Vec<u64> = self.unreachable.iter().map(|node| node.0).collect();
        json!({
            "id": id.to_string(),
            "ok": self.is_good(),
            "nodes": answers.collect::<Vec<_>>(),
            "unreachable_nodes": unreachable,
        })
    }

    fn text(&self) -> String {
        let mut lines = Vec::new();
        for (node, answer) in &self.answers {
            let verdict = if answer.ok { "good" } else { "CORRUPT" };
            lines.push(format!("node {node}  {verdict}  {}", text::size(answer.bytes)));
            lines.extend(answer.problems.iter().map(|problem| format!("  {problem}")));
        }
        lines.extend(self.unreachable.iter().map(|node| format!("node {node}  no answer")));
        lines.join("\n")
    }

    fn judge(&self, id: SnapshotId) -> Result<(), CliError> {
        if self.is_corrupt() {
            return Err(CliError::negative(
                "snapshot_corrupt",
                format!("snapshot {id} is corrupt"),
                "check the disks of the nodes with a corrupt copy; `ratoon cluster snapshot create` \
                 builds a new snapshot",
            ));
        }
        if !self.unreachable.is_empty() {
            return Err(unreachable_nodes(&self.unreachable));
        }
        if self.answers.is_empty() {
            let message = format!("no node has snapshot {id} any more, so nothing was verified");
            return Err(Failure::new(Code::SnapshotNotFound, message).into());
        }
        Ok(())
    }
}

/// A snapshot and the nodes that have it.
#[derive(Debug)]
struct Copies {
    id: SnapshotId,
    nodes: Vec<u64>,
}

/// The only snapshot whose id starts with `prefix`.
fn copies(snapshots: &[(u64, v1::Snapshot)], prefix: &str) -> Result<Copies, CliError> {
    let prefix = prefix.to_ascii_lowercase();
    let matching = || snapshots.iter().filter(|(_, snapshot)| snapshot.id.starts_with(&prefix));
    let not_found =
        || Failure::new(Code::SnapshotNotFound, format!("no node has a snapshot {prefix}"));
    let (_, first) = matching().next().ok_or_else(not_found)?;
    if matching().any(|(_, snapshot)| snapshot.id != first.id) {
        return Err(CliError::usage(
            format!("several snapshot ids start with {prefix:?}"),
            "enter more digits",
        ));
    }
    let id = first.id.parse().map_err(CliError::defect)?;
    Ok(Copies { id, nodes: matching().map(|(node, _)| *node).collect() })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_valid_only_if_it_was_read_and_no_copy_is_corrupt() {
        let id: SnapshotId = "ab".repeat(32).parse().unwrap();
        let answer = |ok| v1::VerifySnapshotResponse { ok, ..Default::default() };
        let judged = |answers: &[bool], unreachable: &[u64]| {
            let answers = answers.iter().map(|ok| (NodeId(1), answer(*ok))).collect();
            let unreachable = unreachable.iter().map(|node| NodeId(*node)).collect();
            let verdict = Verdict { answers, unreachable };
            let document = verdict.document(id);
            assert_eq!(document["ok"] == true, verdict.judge(id).is_ok());
            verdict.judge(id).map_or_else(|error| error.exit, |()| 0)
        };
        assert_eq!(judged(&[true, true], &[]), 0);
        assert_eq!(judged(&[true, false], &[]), 1);
        assert_eq!(judged(&[false], &[3]), 1);
        assert_eq!(judged(&[true], &[3]), 4);
        assert_eq!(judged(&[], &[3]), 4);
        assert_eq!(judged(&[], &[]), 1, "nothing was verified");
    }

    #[test]
    fn a_snapshot_can_be_named_by_a_unique_prefix_of_its_id() {
        let snapshot = |id: &str| v1::Snapshot { id: id.repeat(32), ..Default::default() };
        let all = [(1, snapshot("ab")), (2, snapshot("ab")), (2, snapshot("ac"))];
        assert_eq!(copies(&all, "AB").unwrap().nodes, [1, 2]);
        assert_eq!(copies(&all, "a").unwrap_err().exit, 2);
        assert_eq!(copies(&all, "ff").unwrap_err().exit, 1);
    }
}
