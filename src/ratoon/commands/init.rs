//! `init`: creates a cluster of one node, or a new node of an existing cluster.

use ratoon_model::types::Index;
use serde_json::json;

use super::backups::{Restored, restore_cluster};
use super::losses::{losses_json, losses_text};
use super::lost_time::{lost_time_json, lost_time_text};
use super::{join, settings};
use crate::service::{self, KeptRevocations, Succession};
use ratoon_cli::context::Context;
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::{InitArguments, JoinFlags};

const AFTER_NEW_CLUSTER: &str = "

this is a new cluster without backups: run `ratoon backup schedule` with a new URL, add nodes, and \
replace each old profile with `ratoon client renew`, which also ends the S3 credentials of that client

all remotes are suspended, so mirrors do not follow: if the original cluster is gone, run \
`ratoon remote resume NAME` for each";

const AFTER_TAKE_OVER: &str = "

clients, mirrors and backups then continue by themselves, if they know its address; old nodes that \
return are stopped. Add two nodes with `ratoon node add`";

/// What is left to do after a restore or a recovery.
pub fn next_steps(succession: Succession, administrators: &[String]) -> String {
    let steps = match succession {
        Succession::NewCluster { .. } => AFTER_NEW_CLUSTER,
        Succession::TakeOver { .. } => AFTER_TAKE_OVER,
    };
    format!(
        "{steps}\n\nwarning: a revocation that no backup or surviving node has seen is lost: \
         check `ratoon client list`\n  administrators  {}",
        administrators.join(", ")
    )
}

pub async fn run(context: &Context, arguments: InitArguments) -> Result<(), CliError> {
    let JoinFlags { join, join_file } = &arguments.token;
    if let Some(token) = join::read_token(join.as_deref(), join_file.as_deref())? {
        return join::init(context, &arguments, token).await;
    }

    let config = settings::of(&arguments.node)?;
    let options = service::InitOptions {
        profile: context.global.profile.clone(),
        config_directory: context.config_directory()?,
    };
    let succession = if arguments.take_over {
        Succession::TakeOver { is_forced: arguments.force }
    } else {
        Succession::NewCluster { keeps_stores: arguments.keep_stores }
    };
    let restored = restore_cluster(context, (&config, &options), &arguments, succession).await?;
    let made = match restored {
        Some(_) => service::adopt_profile(&config, &options)?,
        None => {
            settings::refuse_changes(&arguments.node)?;
            service::init(&config, &options).await?
        }
    };
    let data = config.data.display().to_string();
    let next = format!("ratoon start --data {}", quoted(&data));
    let profile_path = made.has_profile.then(|| made.profile_path.display().to_string());
    let mut document = json!({
        "cluster_id": made.cluster.to_string(),
        "node": made.node.0,
        "data": data,
        "created": made.is_new,
        "profile": context.global.profile,
        "profile_path": profile_path,
        "endpoints": made.endpoints,
        "next_command": next,
    });
    let cluster = made.cluster;
    let node = made.node;
    let mut done = if !made.is_new {
        format!("this is already node {node} of cluster {cluster}")
    } else if arguments.take_over {
        format!("restored cluster {cluster} with node {node}")
    } else {
        format!("created cluster {cluster} with node {node}")
    };
    let mut steps = String::new();
    if let Some((Restored { point, losses }, lost_time, kept)) = restored {
        let administrators = service::administrators(&config)?;
        steps = next_steps(succession, &administrators) + &lost_time_text(&lost_time);
        document["lost_time"] = lost_time_json(&lost_time);
        document["revocations"] = json!({
            "index": kept.index,
            "unreadable_index": kept.unreadable_index,
            "keyless_clients": Vec::from_iter(kept.keyless_clients.iter().map(|it| it.as_str())),
            "old_profile_path": kept.old_profile.as_ref().map(|path| path.display().to_string()),
        });
        document["administrators"] = json!(administrators);
        document["restored"] = json!({"index": point.index, "unix_ms": point.unix_ms, "missing": losses_json(&losses)});
        done += &format!(
            "\n  content  all writes up to {}{}",
            ratoon_cli::describe::revision(point.index, point.unix_ms),
            losses_text(&losses),
        );
        done += &revocations_text(&kept, point.index);
    }
    let profile = match profile_path {
        Some(path) => format!("{} ({path})", context.global.profile),
        None => format!("none here; if it is lost: ratoon profile create --data {}", quoted(&data)),
    };
    let text = format!(
        "{done}\n  data     {data}\n  profile  {profile}\n\nstart the node:\n\n  {next}{steps}"
    );
    context.output.result(document, &text)
}

fn revocations_text(kept: &KeptRevocations, restored: Index) -> String {
    let mut text = String::new();
    if kept.index > restored || kept.unreadable_index.is_some() {
        text += &format!("\n  access   without what was revoked up to index {}", kept.index);
    }
    if let Some(index) = kept.unreadable_index {
        text += &format!("; the later points up to index {index} cannot be read");
    }
    for client in &kept.keyless_clients {
        text += &format!("\n  no key   {client}: run `ratoon client renew {client}`");
    }
    if let Some(path) = &kept.old_profile {
        text += &format!("\n  moved    your earlier profile to {}", path.display());
    }
    text
}

/// Quotes `text` for a shell.
pub fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:,@%".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_arguments_survive_a_shell() {
        assert_eq!(quoted("/var/lib/ratoon"), "/var/lib/ratoon");
        assert_eq!(quoted("it's here"), r"'it'\''s here'");
        assert_eq!(quoted(""), "''");
    }
}
