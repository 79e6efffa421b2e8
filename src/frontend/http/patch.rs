//! The changes within one record, for the console.

use bytes::BytesMut;
use futures::TryStreamExt;
use ratoon_api::diff::{Patch, Side};
use ratoon_model::limits::MIB;
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, CollectionName, Revision};
use serde_json::{Value, json};

use super::call::Call;
use super::input::Json;
use super::json::parse_revision;
use super::problem::Problem;
use super::route::Handled;
use crate::grpc::Records;
use crate::pipeline::blocking;

/// The working memory for one comparison, in addition to its records.
pub(super) const WORKING_BYTES: usize = 24 * MIB;
/// The size limit for comparing content; larger content counts as binary. The CLI has a higher
/// limit, because it uses the memory of its own machine.
const COMPARED_BYTES_MAX: u64 = MIB as u64;

/// Returns the fields `content`, `attributes`, and `fields` or `unified` of
/// `ratoon diff --patch --json`.
pub(super) async fn patch(call: Call, options: v1::GetRequest, (): ()) -> Handled<Json<Value>> {
    let to: CollectionName = call.scope()?.to_string().parse()?;
    let from = call.query("from").map_or(Ok(to.clone()), |name| name.parse())?;
    let from_at = call.query("from_at").map(|text| parse_revision(&text)).transpose()?;
    if let Some(Revision::Index(index)) = from_at {
        call.require_reached(index).await?;
    }
    let revision = (&from_at.unwrap_or_default()).into();

    let from = side(&call, &from, v1::GetRequest { revision, ..options.clone() }).await?;
    let to = side(&call, &to, options).await?;
    let comparing = blocking(move || {
        // The comparison goes on if its caller disconnects, so it keeps the budget.
        let _caller = call.caller;
        let mut document = json!({});
        Patch::within(&from, &to, WORKING_BYTES).describe(&mut document);
        Ok(Json(document))
    });
    Ok(comparing.await?)
}

async fn side(call: &Call, collection: &CollectionName, options: v1::GetRequest) -> Handled<Side> {
    let request =
        v1::GetRequest { collection: Some(collection.into()), key: call.key(), ..options };
    let found = call.services().get(call.caller(), request).await.map_err(Problem::from);
    let record = match found {
        Err(problem) if problem.code() == Code::RecordNotFound => return Ok(Side::default()),
        found => found?.record.unwrap_or_default(),
    };
    call.caller.budget.release_read();
    let content = match record.file() {
        _ if record.content_bytes() > COMPARED_BYTES_MAX => None,
        None => Some(record.value.clone()),
        Some(file) => {
            let pieces = call.services().read_content(
                &call.caller,
                &collection.namespace,
                file,
                0..u64::MAX,
            )?;
            Some(pieces.try_collect::<BytesMut>().await?.freeze())
        }
    };
    Ok(Side::new(&record, content))
}
