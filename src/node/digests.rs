//! Content digests of the state.
//!
//! The entry that requests a digest only leaves a view of the state at its index. The node hashes
//! that view while a caller waits for the result, one view at a time.

use ratoon_core::features::integrity::{ContentDigest, DigestRun};
use ratoon_core::health::Health;
use ratoon_core::store::StateError;
use ratoon_model::kv::View;
use ratoon_model::limits::MIB;
use ratoon_model::proto::v1;
use ratoon_model::types::{Failure, Index};
use slog::Logger;

use super::runner::Runner;

/// After each step of this many bytes, `compute` checks whether the digest is still wanted.
const DIGEST_STEP_BYTES: u64 = 16 * MIB as u64;

pub(super) struct Digests {
    /// Comparisons of all nodes that clients have requested from this node.
    pub comparisons: Runner<(), Result<v1::DigestResponse, Failure>>,
    hashing: Runner<Index, Result<ContentDigest, String>>,
    logger: Logger,
}

impl Digests {
    pub fn new(logger: Logger) -> Self {
        Digests { comparisons: Runner::new(), hashing: Runner::new(), logger }
    }

    /// Hashes the view at `index`. None: there is no such view yet, or not any more.
    pub async fn compute(
        &self,
        health: &Health,
        index: Index,
    ) -> Option<Result<ContentDigest, String>> {
        let view = health.take_view(index)?;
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
