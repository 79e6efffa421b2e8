//! `init`: creates a cluster of one node.

use clap::Args;
use serde_json::json;

use super::context::Context;
use super::failure::CliError;
use super::node_flags::NodeFlags;
use crate::config::FILE_NAME;
use crate::service;

const EXAMPLES: &str = "\
Creates the data directory with the node's identity, the cluster's CA, an empty state and
ratoon.toml. Also creates a profile with a client certificate, which commands on this machine use to
connect to the cluster. --profile sets the name of the profile, --config-dir (or --profile-dir) its
directory. A start script may repeat the command: a node that exists stays as it is, and gets a new
profile only if there is none. Fails if the profile belongs to another cluster.

With --from, the new cluster has the content of a backup. Its clients need new profiles, and its backups
another URL.

Examples:
  ratoon init --data /var/lib/ratoon
  ratoon init --data /tmp/one --profile test
  ratoon init --data /var/lib/ratoon --from s3://company-backups/ratoon --key-file backup.key";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    backup: super::backup::BootstrapFlags,
    /// Restore the last point at or before this log index or time, like 4711 or -2h.
    #[arg(long, value_name = "MOMENT", requires = "from", value_parser = super::address::bare_moment, allow_hyphen_values = true)]
    at: Option<ratoon_client::Moment>,
    /// Restore all files to the disk of this node, also those that were in object stores.
    #[arg(long, requires = "from")]
    local_files: bool,
    #[command(flatten)]
    node: NodeFlags,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let config = arguments.node.config()?;
    let options = service::InitOptions {
        profile: context.global.profile.clone(),
        config_directory: context.config_directory()?,
    };
    let restoring = super::backup::restore_cluster(
        context,
        (&config, &options),
        &arguments.backup,
        arguments.at,
        !arguments.local_files,
    );
    let (made, point) = match restoring.await? {
        Some((made, point)) => (made, Some(point)),
        None => (service::init(&config, &options).await?, None),
    };
    let data = config.data.display().to_string();
    let next = format!("ratoon start --data {}", quoted(&data));
    let mut document = json!({
        "cluster_id": made.cluster.to_string(),
        "node": made.node.0,
        "data": data,
        "created": made.is_new,
        "profile": context.global.profile,
        "profile_path": made.profile_path.display().to_string(),
        "endpoints": made.endpoints,
        "next_command": next,
    });
    let (cluster, node) = (made.cluster, made.node);
    let mut done = match made.is_new {
        true => format!("created cluster {cluster} with node {node}"),
        false => {
            note_ignored_settings(context, &arguments.node)?;
            format!("this is already node {node} of cluster {cluster}")
        }
    };
    let mut steps = "";
    if let Some(point) = point {
        steps = "\n\nthis is a new cluster without backups: run `ratoon backup schedule` with a new URL, add nodes, \
                 and replace each old profile with `ratoon client renew`, which also ends the S3 credentials of that \
                 client";
        document["restored"] = json!({"index": point.index, "unix_ms": point.unix_ms});
        done += &format!(
            "\n  content  all writes up to {}",
            super::describe::moment(point.index, point.unix_ms)
        );
    }
    let text = format!(
        "{done}\n  data     {data}\n  profile  {} ({})\n\nstart the node:\n\n  {next}{steps}",
        context.global.profile,
        made.profile_path.display(),
    );
    context.output.result(document, &text)
}

/// Names the flags that differ from the settings of a node that exists already.
fn note_ignored_settings(context: &Context, node: &NodeFlags) -> Result<(), CliError> {
    let ignored = node.config()?.differences(&node.saved_config()?);
    if !ignored.is_empty() {
        context.output.note(&format!(
            "the node keeps its own {}; to change it, edit {FILE_NAME} in the data directory or \
             pass the flag to `ratoon start`",
            ignored.join(", ")
        ));
    }
    Ok(())
}

/// Quotes `text` for a shell.
pub fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:,@%".contains(c);
    match !text.is_empty() && text.chars().all(plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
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
