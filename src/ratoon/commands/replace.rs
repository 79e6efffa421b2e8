//! `node replace`: turns the directory of a corrupt or lost node into the directory of a new node,
//! and exits.

use serde_json::json;

use super::init::quoted;
use super::{join, settings};
use crate::service::{self, Replaced};
use ratoon_cli::context::Context;
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::ReplaceArguments;
use ratoon_storage::set_aside;

pub async fn run(context: &Context, arguments: ReplaceArguments) -> Result<(), CliError> {
    let config = settings::of(&arguments.node)?;
    let client = context.default_client()?;
    let join = async |token| join::enrol(context, &config, token).await;
    let Replaced { old, new, is_learner } =
        service::replace(&config, &client, arguments.id, join).await?;
    let data = config.data.display().to_string();
    let aside = set_aside::directory(&config.data, old).display().to_string();
    let next = format!("ratoon start --data {}", quoted(&data));
    let document = json!({
        "old_node": old.0,
        "node": new.0,
        "learner": is_learner,
        "data": data,
        "old_files": aside,
        "next_command": next,
    });
    let mut text = format!(
        "replaced node {old} by node {new}\n\
         what remained of node {old} is in {aside}; delete that when the cluster is healthy\n"
    );
    if is_learner {
        text +=
            &format!("like node {old}, it is a learner until `ratoon node set {new} --voter`\n");
    }
    context.output.result(document, &format!("{text}\nstart the node:\n\n  {next}"))
}
