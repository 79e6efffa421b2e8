//! Content digests of the state.
//!
//! The entry that requests a digest only leaves a view. The node hashes it while a caller waits for the
//! result, one view at a time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use slog::Logger;

use super::runner::Runner;
use ratoon_core::kv::View;
use ratoon_core::limits::{MIB, NODES_MAX};
use ratoon_core::proto::v1;
use ratoon_core::state::{ContentDigest, DigestRun, StateError};
use ratoon_core::types::{Failure, Index};

/// A view keeps old files of the database, so it is dropped if no caller asks for it in this time.
const VIEW_KEPT: Duration = Duration::from_secs(15);
/// After each step of this many bytes, `compute` checks whether the digest is still wanted.
const DIGEST_STEP_BYTES: u64 = 16 * MIB as u64;

pub(super) struct Digests {
    /// Comparisons of all nodes that clients have requested from this node.
    pub comparisons: Runner<(), Result<v1::DigestResponse, Failure>>,
    hashing: Runner<Index, Result<ContentDigest, String>>,
    views: Mutex<BTreeMap<Index, Arc<dyn View>>>,
    logger: Logger,
    runtime: tokio::runtime::Handle,
}

impl Digests {
    pub fn new(logger: Logger, runtime: tokio::runtime::Handle) -> Self {
        let (comparisons, hashing) = (Runner::new(), Runner::new());
        Digests { comparisons, hashing, views: Mutex::default(), logger, runtime }
    }

    /// Keeps the view at `index` for `compute`.
    pub fn keep(self: &Arc<Self>, index: Index, view: Arc<dyn View>) {
        let mut views = self.views();
        views.insert(index, view);
        // Each node runs one comparison at a time.
        if views.len() > NODES_MAX {
            views.pop_first();
        }
        let digests = Arc::downgrade(self);
        self.runtime.spawn(async move {
            tokio::time::sleep(VIEW_KEPT).await;
            if let Some(digests) = digests.upgrade() {
                digests.views().remove(&index);
            }
        });
    }

    /// Hashes the view at `index`. None: there is no such view yet, or not any more.
    pub async fn compute(&self, index: Index) -> Option<Result<ContentDigest, String>> {
        let view = self.views().remove(&index)?;
        let hashing = self.hashing.run(index, |turn| {
            turn.blocking(move |is_wanted| {
                let digest = compute(&*view, is_wanted).map_err(|error| error.to_string())?;
                digest.ok_or_else(|| "no caller waits for the digest".to_owned())
            })
        });
        Some(hashing.await.inspect_err(|error| {
            slog::error!(self.logger, "a content digest failed"; "index" => index, "error" => error);
        }))
    }

    fn views(&self) -> MutexGuard<'_, BTreeMap<Index, Arc<dyn View>>> {
        self.views.lock().expect("no code panics while it holds this lock")
    }
}

fn compute(
    view: &dyn View,
    is_wanted: &dyn Fn() -> bool,
) -> Result<Option<ContentDigest>, StateError> {
    let mut run = DigestRun::new(view)?;
    while is_wanted() {
        if let Some(digest) = run.step(view, DIGEST_STEP_BYTES)? {
            return Ok(Some(digest));
        }
    }
    Ok(None)
}
