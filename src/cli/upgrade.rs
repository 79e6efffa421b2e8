//! `cluster upgrade`: follows and finalises a rolling upgrade.

use clap::Args;
use ratoon_api::types::FeatureLevel;
use ratoon_api::v1::{FinalizeUpgradeRequest, NodeStatus};
use serde_json::json;

use super::context::Context;
use super::failure::CliError;
use super::output::document;
use super::text;

const FINALIZE_HELP: &str = "\
--finalize cannot be undone, so make a backup first.

Until you finalise, the cluster behaves as with the old release, and each node can be rolled back to
it. Afterwards, the old release can read neither the nodes' data nor any backup made from then on.

Every node must be up and run the new release. Otherwise the command lists the nodes that are not
ready, and changes nothing.";

#[derive(Debug, Args)]
#[command(after_help = FINALIZE_HELP)]
pub struct Arguments {
    /// Raise the feature level to enable the new release's formats, once all nodes run it.
    #[arg(long)]
    pub finalize: bool,
}

/// The progress of an upgrade.
#[derive(PartialEq, Debug)]
struct Progress {
    level: FeatureLevel,
    /// The highest level that any node supports.
    available_level: FeatureLevel,
    /// The nodes that do not support `available_level`.
    old: Vec<u64>,
    unreachable: Vec<u64>,
    has_one_release: bool,
}

pub async fn run(context: &Context, arguments: &Arguments) -> Result<(), CliError> {
    if arguments.finalize { finalize(context).await } else { status(context).await }
}

async fn status(context: &Context) -> Result<(), CliError> {
    let nodes = context.default_client()?.status(false).await?.nodes;
    let progress = Progress::of(&nodes);
    let describe = |node: &NodeStatus| {
        json!({
            "id": node.id,
            "reachable": node.reachable,
            "version": node.version,
            "supported_levels": node.supported_levels.as_ref().map(document),
        })
    };
    let document = json!({
        "feature_level": progress.level,
        "available_level": progress.available_level,
        "can_finalize": progress.can_finalize(),
        "nodes": nodes.iter().map(describe).collect::<Vec<_>>(),
    });
    let row = |node: &NodeStatus| match node.supported_levels {
        Some(levels) => vec![node.id.to_string(), node.version.clone(), levels.to_string()],
        None => vec![node.id.to_string(), "unreachable".to_owned(), String::new()],
    };
    let table = text::table(&["NODE", "RELEASE", "SUPPORTS"], &[], nodes.iter().map(row).collect());
    let level = progress.level;
    let next_step = progress.next_step();
    let text =
        format!("{}\n\nthe cluster has feature level {level}\n{next_step}", table.trim_end());
    context.output.result(document, &text)
}

async fn finalize(context: &Context) -> Result<(), CliError> {
    let finalized = context.default_client()?.call(FinalizeUpgradeRequest {}).await?;
    let previous = finalized.previous_level;
    let level = finalized.level;
    let text = if level > previous {
        format!("raised the feature level from {previous} to {level}")
    } else {
        format!("the cluster already has feature level {level}")
    };
    context.output.response(&finalized, &text)
}

impl Progress {
    fn of(nodes: &[NodeStatus]) -> Progress {
        let (running, unreachable): (Vec<_>, Vec<_>) =
            nodes.iter().partition(|node| node.reachable);
        let highest = |node: &NodeStatus| node.supported_levels.unwrap_or_default().highest;
        let available_level = running.iter().map(|node| highest(node)).max().unwrap_or(0);
        let old = running.iter().filter(|node| highest(node) < available_level);
        Progress {
            level: running.iter().map(|node| node.feature_level).max().unwrap_or(0),
            available_level,
            old: old.map(|node| node.id).collect(),
            unreachable: unreachable.iter().map(|node| node.id).collect(),
            has_one_release: running.windows(2).all(|pair| pair[0].version == pair[1].version),
        }
    }

    fn can_finalize(&self) -> bool {
        self.available_level > self.level && self.old.is_empty() && self.unreachable.is_empty()
    }

    fn next_step(&self) -> String {
        let available = self.available_level;
        if !self.unreachable.is_empty() {
            format!("next: start {}, and stop no other node until then", listed(&self.unreachable))
        } else if !self.old.is_empty() {
            format!("next: restart {} with the new release, one at a time", listed(&self.old))
        } else if self.can_finalize() {
            format!(
                "next: `ratoon cluster upgrade --finalize` raises it to {available}; until then, a \
                 release that supports this level can return"
            )
        } else if !self.has_one_release {
            "the nodes run different releases, but there is no higher level".to_owned()
        } else {
            "no upgrade is in progress".to_owned()
        }
    }
}

/// Like "node 2", or "nodes 1, 3".
fn listed(nodes: &[u64]) -> String {
    let ids: Vec<String> = nodes.iter().map(u64::to_string).collect();
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}

#[cfg(test)]
mod tests {
    use ratoon_api::types::FeatureLevels;

    use super::*;

    /// The highest level of each node; 0: it is unreachable.
    fn next_step(level: FeatureLevel, highest: [FeatureLevel; 3]) -> String {
        let node = |(id, highest): (u64, FeatureLevel)| NodeStatus {
            id,
            reachable: highest > 0,
            version: highest.to_string(),
            feature_level: level,
            supported_levels: Some(FeatureLevels { lowest: 4, highest }),
            ..NodeStatus::default()
        };
        Progress::of(&(1..).zip(highest).map(node).collect::<Vec<_>>()).next_step()
    }

    #[test]
    fn each_stage_of_an_upgrade_names_the_next_step() {
        assert_eq!(next_step(1, [1, 1, 1]), "no upgrade is in progress");
        assert!(next_step(1, [1, 0, 2]).starts_with("next: start node 2,"));
        assert!(next_step(1, [1, 2, 1]).starts_with("next: restart nodes 1, 3 "));
        assert!(next_step(1, [2, 2, 2]).contains("finalize` raises it to 2"));
        assert_eq!(next_step(2, [2, 2, 2]), "no upgrade is in progress");
    }
}
