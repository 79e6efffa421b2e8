//! `cluster dismiss-copies`.

use ratoon_api::types::ConditionCode;
use ratoon_api::v1;
use serde_json::json;

use super::context::Context;
use super::failure::CliError;

/// Dismisses the copies that the status shows now, and no copy that turns up meanwhile.
pub async fn dismiss(context: &Context) -> Result<(), CliError> {
    let client = context.default_client()?;
    let mut copies = client.status(false).await?.conditions;
    copies.retain(|condition| condition.code == ConditionCode::CopyDetected.as_str());

    let mut lines = Vec::new();
    let mut ids = Vec::new();
    for v1::HealthCondition { subject: id, .. } in copies {
        client.call(v1::DismissCopyRequest { id: id.clone(), session: None }).await?;
        lines.push(format!("dismissed the copy {id}"));
        ids.push(id);
    }
    if ids.is_empty() {
        lines.push("the status shows no copy of this cluster".to_owned());
    }
    context.output.result(json!({ "dismissed": ids }), &lines.join("\n"))
}
