//! A view of the state, with the time at which it is read.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::types::{
    CollectionName, CommitTime, Consistency, Failure, Index, Instant, Revision, Scope, UnixTime,
};
use ratoon_store::read::contacts::Contacts;
use ratoon_store::{Features, gaps, read};

use crate::LiveState;

/// An immutable view of the state at one applied index.
#[derive(Clone)]
pub struct StateView {
    /// Input of the functions in `store::read`.
    pub view: Arc<dyn View>,
    pub features: &'static Features,
    /// The last applied index in the view.
    pub index: Index,
    /// Wall-clock times (Unix ms) at which the state equals this view: from its last entry until
    /// now. If the view may be stale, only the time of its last entry.
    quiet: RangeInclusive<UnixTime>,
    /// The current time by the clocks of the cluster.
    pub now: CommitTime,
    pub contacts: Contacts,
}

impl StateView {
    /// `view` must satisfy the consistency.
    pub fn new(
        view: Arc<dyn View>,
        live: &dyn LiveState,
        (now, instant): (CommitTime, Instant),
        consistency: Consistency,
    ) -> Result<StateView, Failure> {
        let index = read::applied(&*view)?;
        if let Consistency::Stale { min_index } = consistency
            && (1..index).contains(&min_index)
        {
            gaps::require_kept(&*view, min_index)?;
        }
        let last_commit_at = read::time(&*view)?.unix;
        let quiet_until = match consistency {
            Consistency::Linearizable => now.unix,
            Consistency::Stale { .. } => last_commit_at,
        };
        let quiet = last_commit_at..=quiet_until;
        let contacts = live.contacts(instant);
        Ok(StateView { view, features: live.features(), index, quiet, now, contacts })
    }

    /// Like `resolve_in`, for a collection or a namespace.
    pub fn resolve_of(&self, scope: &Scope, revision: Revision) -> Revision {
        match scope.collection() {
            Some(name) => self.resolve_in(&name, revision),
            None => self.resolve(revision),
        }
    }

    /// Like `resolve`, for a read of one collection, which may be an idle mirror.
    pub fn resolve_in(&self, name: &CollectionName, revision: Revision) -> Revision {
        let is_fresh = matches!(revision, Revision::Within(_) | Revision::SourceIndex(_))
            && read::is_fresh_by_contact(&*self.view, name, &revision, self.now, &self.contacts);
        if is_fresh { Revision::Now } else { self.resolve(revision) }
    }

    /// Resolves a time after the last entry to the index of this view. The state alone cannot do
    /// this, because it only knows the times of its entries.
    pub fn resolve(&self, revision: Revision) -> Revision {
        match revision {
            Revision::Time(ms) if self.quiet.contains(&UnixTime::from_millis(ms)) => {
                Revision::Index(self.index)
            }
            // The form of `Now` in a request for which a missing revision has another meaning.
            Revision::Ago(0) => Revision::Now,
            Revision::Ago(ms) => match self.now.unix - Duration::from_millis(ms) {
                // A stale view shows the newest state that it has.
                time if time >= *self.quiet.start() => Revision::Index(self.index),
                time => Revision::Time(time.as_millis()),
            },
            Revision::Within(ms) => Revision::Within(
                ms.saturating_sub(milliseconds(self.now.unix - *self.quiet.start())),
            ),
            other => other,
        }
    }
}
