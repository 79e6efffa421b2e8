//! Opens the view that the sources of a pull serve.
//!
//! A log entry makes every member keep the same view. But committing it needs a quorum, which may
//! be lacking just because of this node. Then the leader alone keeps whichever state it has: a
//! *stale* view.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use ratoon_model::proto::internal::v1::scrub_call::Kind as CallKind;
use ratoon_model::proto::internal::v1::{ScrubCall, SourceView};
use ratoon_model::types::{Code, Command, Failure, Index, NodeId, Retry};
use ratoon_snapshot_proto::SnapshotOffer;

use super::Stop;
use crate::host::Host;

/// The time that a member gets to apply the entry.
const PATIENCE: Duration = Duration::from_secs(3);

pub fn others(host: &Arc<dyn Host>) -> Vec<NodeId> {
    host.nodes().into_iter().filter(|node| *node != host.id()).collect()
}

/// Commits an entry at which all members keep a view. Returns once `sources_min` members have that
/// view.
pub async fn open_shared(host: &Arc<dyn Host>, sources_min: usize) -> Result<SourceView, Stop> {
    let index = host.propose(Command::COMPUTE_DIGEST).await.map_err(Stop::Retry)?.index;
    let view = SourceView { index, stale_name: 0 };
    confirm(host, view, &others(host), sources_min).await.map(|()| view)
}

/// Opens a stale view at the node that has made an offer.
pub async fn open_stale(host: &Arc<dyn Host>, offer: &SnapshotOffer) -> Result<SourceView, Stop> {
    let unavailable = |message| Stop::Retry(Failure::new(Code::Unavailable, message));
    let source =
        offer.reference.sources.first().ok_or_else(|| unavailable("the offer has no source"))?;
    let unopened = SourceView { index: 0, stale_name: host.local_time().unix.as_millis().max(1) };
    match touch(host, NodeId(source.node), unopened).await? {
        index if index >= offer.index => Ok(SourceView { index, ..unopened }),
        _ => Err(unavailable("the source has not applied the entries of its snapshot again")),
    }
}

/// Waits until `sources_min` of the nodes have the view. If too few have it, the failure is that
/// of a node that `is_lacking` it, if there is one.
pub async fn confirm(
    host: &Arc<dyn Host>,
    view: SourceView,
    nodes: &[NodeId],
    sources_min: usize,
) -> Result<(), Stop> {
    let mut calls: FuturesUnordered<_> =
        nodes.iter().map(|node| touch(host, *node, view)).collect();
    let mut sources = 0;
    let mut failures = Vec::new();
    while let Some(result) = calls.next().await {
        match result {
            Ok(index) if index == view.index => sources += 1,
            Ok(_) => failures.push(lost()),
            Err(Stop::Retry(failure)) => failures.push(failure),
            Err(stop) => return Err(stop),
        }
        if sources == sources_min {
            return Ok(());
        }
    }
    let worst = failures
        .into_iter()
        .max_by_key(|failure| (failure.retry == Retry::Never, is_lacking(failure)));
    Err(Stop::Retry(worst.unwrap_or_else(lost)))
}

/// Whether a node has responded without the view, because it no longer has it, or not yet.
pub fn is_lacking(failure: &Failure) -> bool {
    failure.retry == Retry::Never || failure.code == Code::NotReady
}

/// Keeps a node from dropping the view as idle. Returns the index of the view.
pub async fn touch(host: &Arc<dyn Host>, node: NodeId, view: SourceView) -> Result<Index, Stop> {
    let (index, is_stale) = view.key();
    let call = ScrubCall { index, is_stale, kind: Some(CallKind::Open(true)) };
    let answer =
        host.retry(PATIENCE, || host.call(node, call.clone())).await.map_err(Stop::Retry)?;
    let opened = match answer.opened {
        Some(opened) if !answer.is_corrupt => opened,
        _ => {
            let message = format!("node {node} is corrupt");
            return Err(Stop::Retry(Failure::new(Code::Corrupt, message)));
        }
    };
    Ok(opened.index)
}

fn lost() -> Failure {
    Failure::new(Code::ConditionFailed, "too few members have the state that is being pulled")
}
