//! The receiving end of a replication between clusters: commits what has arrived, and reads what to
//! ask for next. It serves both a *fetch*, in which this cluster calls the source, and a *push*, in
//! which the source calls this cluster.
//!
//! - The *replication* is a row of the replicated state, with the progress of copying one *scope*
//!   (a collection or a namespace) into this cluster.
//! - A *page* is a batch of changed records. One log entry applies one page.
//! - The *step* of a replication is the log index of its last change. An entry names the step that
//!   it expects, and is refused if the replication has changed since. So no page is applied twice.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use ratoon_api::parse::milliseconds;
use ratoon_jobs::host::{Host, PackedPages};
use ratoon_model::limits::KIB;
use ratoon_model::proto::internal::v1::{ReceivePage, ReplicationProgress};
use ratoon_model::proto::{failure_from_proto, v1};
use ratoon_model::types::{Code, Command, Consistency, Failure, Index, Principal, Request, Scope};

use super::pacer::foreign;
use super::pages::Arrived;
use super::state;
use super::state::messages::PageRequest;

/// The size of a page while this cluster serves clients. Applying it takes about as long as
/// applying a client's write.
const BUSY_PAGE_BYTES: usize = 16 * KIB;

/// The status of a replication, and its next request. The request is None if the replication needs
/// nothing more.
pub async fn replication_request(
    host: &Arc<dyn Host>,
    scope: &Scope,
    consistency: Consistency,
) -> Result<(v1::Replication, Option<PageRequest>), Failure> {
    let state = host.view(consistency).await?;
    let (replication, request) =
        state::next_request(&*state.view, scope, state.now, &state.contacts)?;
    let options = host.options().replications;
    let page_bytes =
        if host.is_busy() { options.page_bytes.min(BUSY_PAGE_BYTES) } else { options.page_bytes };
    let page_bytes = page_bytes as u32;
    let total_bytes = options.answer_bytes as u32;
    Ok((replication, request.map(|request| PageRequest { page_bytes, total_bytes, ..request })))
}

/// Applies pages one after the other, and updates `step` after each. So the caller has the current step
/// after a failure, too.
pub(super) async fn apply_pages(
    host: &Arc<dyn Host>,
    client: Option<Principal>,
    scope: &Scope,
    step: &mut Index,
    arrived: Arrived,
) -> Result<(), Failure> {
    let Arrived { pages, mut wire_bytes, transfer_time, arrived_at } = arrived;
    let mut last_took = Duration::ZERO;
    for page in pages {
        if !last_took.is_zero() && host.is_busy() {
            // Pause as long as the last page took, which leaves half of the time to clients.
            host.sleep(last_took).await;
        }

        let began = host.instant();
        let receive = ReceivePage {
            scope: scope.to_string(),
            step: *step,
            page,
            age_ms: milliseconds(transfer_time + (began - arrived_at)),
            // The first page accounts for the bytes of all pages.
            wire_bytes: std::mem::take(&mut wire_bytes),
            has_short_lengths: false,
        };

        let command = Command::ReceivePage(receive);
        host.note_job_proposal();
        let index =
            host.commit(Request { session: None, client: client.clone(), command }).await?.index;
        *step = index;
        last_took = (host.instant() - began).max(Duration::from_millis(1));
    }
    Ok(())
}

/// Records a failure in the replication's row, unless the row has changed since this step. Returns
/// the new step.
pub(super) async fn record_failure(
    host: &Arc<dyn Host>,
    scope: &Scope,
    step: Index,
    failure: Failure,
) -> Option<Index> {
    let command = Command::report_replication_failure(scope, step, &failure);
    // If this fails, the next round runs into the failure again.
    host.commit(command).await.ok().map(|executed| executed.index)
}

/// The response to the sender of a push: the status of the replication, and the next request, which
/// is empty at the end.
pub async fn push_state(
    host: &Arc<dyn Host>,
    scope: &Scope,
    consistency: Consistency,
) -> Result<v1::PushState, Failure> {
    let (replication, request) = replication_request(host, scope, consistency).await?;
    let request = request.unwrap_or_default();
    let encoded = request.encode_to_vec().into();
    Ok(v1::PushState {
        replication: Some(replication),
        request: encoded,
        step: request.step,
        offset: 0,
    })
}

/// Commits how much the sender of a push has transferred, or why it is stuck, for the status of the
/// replication.
pub async fn note_push_progress(
    host: &Arc<dyn Host>,
    client: Principal,
    scope: &Scope,
    progress: v1::PushProgress,
) -> Result<(), Failure> {
    let v1::PushProgress { step, awaited, new_bytes, failure } = progress;
    let awaited = Some(awaited.unwrap_or_default());
    let command = Command::ReplicationProgress(ReplicationProgress {
        scope: scope.to_string(),
        step,
        awaited,
        new_bytes,
    });
    // This also checks that the client may push to the replication at this step.
    host.propose(Request { session: None, client: Some(client), command }).await?;
    if let Some(failure) = failure {
        let failure = foreign("its source reports", &failure_from_proto(failure));
        record_failure(host, scope, step, failure).await;
    }
    Ok(())
}

/// Marks a copy as failed if it cannot be fetched or pushed again because it was written to.
/// Otherwise the failure would show only in the output of the command, which may run unattended on
/// a timer.
pub async fn note_refused_start(
    host: &Arc<dyn Host>,
    options: &v1::StartReplicationRequest,
    failure: &Failure,
) {
    if failure.code != Code::Diverged || options.mirror {
        return;
    }
    // The refusal is the failure to report, whatever else fails here.
    let Ok(scope) = options.scope.parse() else { return };
    let Ok(state) = host.view(Consistency::Linearizable).await else { return };
    if let Ok(Some(step)) = state::step_of_copy(&*state.view, &scope) {
        record_failure(host, &scope, step, failure.clone()).await;
    }
}

/// Applies the compressed pages that a push has sent for `step`, and returns the next request.
pub async fn receive_pushed(
    host: &Arc<dyn Host>,
    client: Principal,
    scope: &Scope,
    mut step: Index,
    packed: Bytes,
) -> Result<v1::PushState, Failure> {
    let arrived =
        Arrived::unpack(PackedPages { bytes: packed, age: Duration::ZERO }, host.instant())?;
    if let Err(failure) = apply_pages(host, Some(client), scope, &mut step, arrived).await {
        if matches!(failure.code, Code::Diverged | Code::LimitReached | Code::HasDependants) {
            // No other pages could succeed, so the target becomes writable again.
            record_failure(host, scope, step, failure.clone()).await;
        }
        return Err(failure);
    }
    push_state(host, scope, Consistency::Stale { min_index: step }).await
}
