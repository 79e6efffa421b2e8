//! Finalizes an upgrade: raises the feature level of the cluster once every node runs a release that supports it.
//!
//! The entry names the nodes that have confirmed the level, and is refused if another node has
//! joined meanwhile. Once the entry is applied, a node without that level cannot join.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use ratoon_jobs::host::Host;
use ratoon_model::proto::internal::v1::{RaiseFeatureLevel, ScrubAnswer, ScrubCall, scrub_call};
use ratoon_model::proto::v1::FinalizeUpgradeResponse;
use ratoon_model::types::{
    Code, Consistency, Failure, FeatureLevel, FeatureLevels, NodeId, RegisteredClient, Request,
};
use ratoon_store::read;

/// What a node runs now.
pub struct Running {
    pub version: String,
    pub levels: FeatureLevels,
    pub is_corrupt: bool,
}

pub type Answers = BTreeMap<NodeId, Result<Running, Failure>>;

/// Raises the feature level to the highest level that any node supports. Fails, and changes
/// nothing, unless all nodes support that level.
pub async fn finalize_upgrade(
    host: &Arc<dyn Host>,
    client: &RegisteredClient,
) -> Result<FinalizeUpgradeResponse, Failure> {
    let view = host.view(Consistency::Linearizable).await?.view;
    let previous_level = read::feature_level(&*view)?;
    let nodes = read::nodes(&*view)?;
    drop(view);
    let calls = nodes.iter().map(async |node| (node.id, ask_release(host, node.id).await));
    let answers: Answers = join_all(calls).await.into_iter().collect();
    let running = answers.values().flatten();
    let level = running.map(|node| node.levels.highest).fold(previous_level, FeatureLevel::max);
    require_support(&answers, level)?;
    if level > previous_level {
        require_agreement(host, &answers)?;
        let confirmed = answers.keys().map(|node| node.0).collect();
        let command = RaiseFeatureLevel { level, confirmed }.into();
        host.commit(Request { session: None, client: Some(client.principal()), command }).await?;
    }
    Ok(FinalizeUpgradeResponse { previous_level, level })
}

pub(super) async fn ask_release(host: &Arc<dyn Host>, node: NodeId) -> Result<Running, Failure> {
    if node == host.id() {
        let own = host.release();
        let is_corrupt = host.applied().is_none();
        return Ok(Running { version: own.version.to_owned(), levels: own.levels, is_corrupt });
    }
    let call = ScrubCall { kind: Some(scrub_call::Kind::Release(true)), ..ScrubCall::default() };
    let ScrubAnswer { version, levels, is_corrupt, .. } = host.call(node, call).await?;
    Ok(Running { version, levels: levels.unwrap_or_default(), is_corrupt })
}

/// Fails unless every node confirms that it supports `level`. The error names each node that does
/// not.
fn require_support(answers: &Answers, level: FeatureLevel) -> Result<(), Failure> {
    let obstacles = answers.iter().filter_map(|(node, answer)| match answer {
        Ok(running) if running.levels.contains(level) => None,
        Ok(Running { version, levels, .. }) => {
            Some(format!("node {node} runs {version}, which supports only {levels}"))
        }
        Err(_) => Some(format!("node {node} does not answer")),
    });
    let obstacles: Vec<String> = obstacles.collect();
    if obstacles.is_empty() {
        return Ok(());
    }
    let message = format!("not all nodes confirm feature level {level}: {}", obstacles.join("; "));
    Err(Failure::new(Code::Incompatible, message).hint(
        "start each of them with the new release; if one is permanently gone: `ratoon node remove`",
    ))
}

/// Fails if a node is corrupt, or if the replicas may differ. The new release may be the cause, and
/// then a rollback must remain possible.
pub fn require_agreement(host: &Arc<dyn Host>, answers: &Answers) -> Result<(), Failure> {
    let corrupt = answers.iter().find(|(_, answer)| answer.as_ref().is_ok_and(|it| it.is_corrupt));
    let corruption = corrupt.map(|(node, _)| format!("node {node} is corrupt"));
    let Some(doubt) = host.doubt().or(corruption) else { return Ok(()) };
    let message = format!("the data of the nodes may differ: {doubt}");
    Err(Failure::new(Code::ConditionFailed, message).hint("`ratoon status` shows what to do first"))
}
