//! The state machine of a *replication*, which ties a collection or a namespace to a *source* in
//! another cluster. Nothing here reads the store.
//!
//! A replication copies once, in a *fetch* or *push*, or continuously, as a read-only *mirror*. A
//! *publication* shows readers what has arrived.
//!
//! To avoid split brain, only one cluster should accept writes at a time; that period is its
//! *epoch*. To move the writes, the source is *fenced*, so that it refuses them, and the mirror is
//! *promoted*, which begins the next epoch. The fence names that mirror by its *slot*. In a
//! *failback*, the fenced source then becomes a mirror itself. A planned failover from A to B, with
//! a failback, passes these phases:
//!
//! ```text
//! A: (no row) ------------> Fenced -------------> FailingBack -> Mirror
//! B: Mirror -> Promoting ----------> Promoted
//! ```
//!
//! All transitions:
//!
//! | phase | event | next phase |
//! |---|---|---|
//! | `Copy`, `Promoted`, `ForcePromoted` | start of a fetch or push | `Fetching` |
//! | `Copy`, `Promoted`, `ForcePromoted`, `Mirror`, `Promoting` | start of a mirror | `Mirror` |
//! | `Fenced`, `FailingBack` | start of a mirror | `FailingBack`; `Mirror` if it overwrites |
//! | `Fetching` | publication, or a permanent failure | `Copy` |
//! | `Mirror` | promotion | `Promoting` |
//! | `Mirror`, `Promoting` | forced promotion | `ForcePromoted`, fencing |
//! | `Promoting` | publication from a source that is fenced for this mirror | `Promoted` |
//! | `Promoting` | cancellation, or a permanent failure | `Mirror` |
//! | `Promoting`, `FailingBack` | the source is in a later epoch | `Mirror` |
//! | `ForcePromoted`, fencing | the former source is fenced, or cancellation | `ForcePromoted` |
//! | `Copy`, `Promoted`, `ForcePromoted` | fence | `Fenced` |
//! | `Fenced`, `FailingBack` | fence by the first mirror that asks | the same, with that successor |
//!
//! A scope without a replication behaves like `Copy`, and a replication can be dropped in every
//! phase. The stored row has a role and four more fields for the phase; only `Replication::phase` and
//! `Replication::set_phase` interpret them.

use ratoon_store::stored::FreezeReason;

use super::messages::Replication;
use super::messages::replication::Role;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Phase {
    /// A fetch or push has finished, and the scope accepts writes.
    Copy,
    /// A fetch or push is in progress.
    Fetching,
    Mirror,
    /// A mirror that asks its source to stop writing, and then takes over without data loss.
    Promoting,
    /// A former mirror that has all writes of its source, and accepts writes itself.
    Promoted,
    /// A former mirror that was promoted without waiting for the fence.
    ForcePromoted {
        /// Whether it still asks its former source to stop. Until the source stops, both clusters
        /// may accept writes (split brain).
        is_fencing: bool,
    },
    /// A source whose epoch has ended.
    Fenced(Successor),
    /// A fenced source that was told to mirror its successor, which has not responded yet.
    FailingBack(Successor),
}

/// The mirror that may begin the next epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Successor {
    /// An operator has set the fence.
    FirstToAsk,
    /// The mirror with this slot.
    Slot(String),
}

/// The kind of replication that a command starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    Fetch,
    Mirror,
}

/// What a mirror knows of its source when it is to be promoted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Readiness {
    /// The mirror has published nothing from the source's epoch.
    NoContent,
    /// The mirror has content, but the source may have much more.
    Behind,
    /// The mirror is up to date, or the source gets no more writes.
    Ready,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// Reject: the command has no meaning in this phase.
    WrongPhase,
    /// Retry once the mirror has published.
    NoContent,
    /// Retry once the mirror has caught up, or use force.
    Behind,
    /// Reject: the fence is for another mirror.
    OtherSuccessor,
}

impl Phase {
    /// Whether pages of a source are applied.
    pub fn is_receiving(&self) -> bool {
        *self == Phase::Fetching || self.is_mirror()
    }

    pub fn is_mirror(&self) -> bool {
        matches!(self, Phase::Mirror | Phase::Promoting | Phase::FailingBack(_))
    }

    /// Whether it is a mirror that has reached its source. In `FailingBack`, that is still to come.
    pub fn follows_source(&self) -> bool {
        matches!(self, Phase::Mirror | Phase::Promoting)
    }

    pub fn is_promoted(&self) -> bool {
        matches!(self, Phase::Promoted | Phase::ForcePromoted { .. })
    }

    pub fn is_read_only(&self) -> bool {
        self.is_receiving() || self.is_fenced()
    }

    /// Whether it asks its source to end the epoch.
    pub fn is_fencing(&self) -> bool {
        matches!(self, Phase::Promoting | Phase::ForcePromoted { is_fencing: true })
    }

    /// Whether the last epoch belongs to this cluster, and has ended.
    pub fn is_fenced(&self) -> bool {
        self.successor().is_some()
    }

    pub fn is_fenced_for(&self, slot: &str) -> bool {
        self.successor() == Some(&Successor::from_stored(slot))
    }

    /// Whether an operator has set the fence, and no mirror has claimed it yet.
    pub fn is_fenced_by_hand(&self) -> bool {
        self.successor() == Some(&Successor::FirstToAsk)
    }

    fn successor(&self) -> Option<&Successor> {
        match self {
            Phase::Fenced(successor) | Phase::FailingBack(successor) => Some(successor),
            _ => None,
        }
    }

    pub fn freeze_reason(&self) -> FreezeReason {
        match self {
            Phase::Mirror | Phase::Promoting => FreezeReason::Mirror,
            Phase::Fenced(_) | Phase::FailingBack(_) => FreezeReason::Fence,
            Phase::Copy | Phase::Fetching | Phase::Promoted | Phase::ForcePromoted { .. } => {
                FreezeReason::Fetch
            }
        }
    }

    /// Whether a replication of this kind may start in this phase. A mirror may change its source,
    /// but a fetch must neither replace a mirror nor lift a fence.
    pub fn may_start(&self, purpose: Purpose) -> bool {
        match self {
            Phase::Copy | Phase::Promoted | Phase::ForcePromoted { .. } => true,
            Phase::Fetching => false,
            Phase::Mirror | Phase::Promoting | Phase::Fenced(_) | Phase::FailingBack(_) => {
                purpose == Purpose::Mirror
            }
        }
    }

    /// The phase after a start. A fenced source that starts to mirror keeps its fence, unless
    /// `is_replaced` says that the operator has agreed to overwrite its content.
    pub fn after_start(self, purpose: Purpose, is_replaced: bool) -> Phase {
        match (purpose, self) {
            (Purpose::Fetch, _) => Phase::Fetching,
            (Purpose::Mirror, Phase::Fenced(successor) | Phase::FailingBack(successor))
                if !is_replaced =>
            {
                Phase::FailingBack(successor)
            }
            (Purpose::Mirror, _) => Phase::Mirror,
        }
    }

    pub fn promote(self, readiness: Readiness) -> Result<Phase, Refusal> {
        match (self, readiness) {
            (phase, _) if phase.is_promoted() => Ok(phase),
            (phase, _) if !phase.is_mirror() => Err(Refusal::WrongPhase),
            (_, Readiness::NoContent) => Err(Refusal::NoContent),
            (Phase::Promoting, _) | (_, Readiness::Ready) => Ok(Phase::Promoting),
            (_, Readiness::Behind) => Err(Refusal::Behind),
        }
    }

    pub fn force_promote(self, readiness: Readiness) -> Result<Phase, Refusal> {
        match (self, readiness) {
            (phase, _) if phase.is_promoted() => Ok(phase),
            (phase, _) if !phase.is_mirror() => Err(Refusal::WrongPhase),
            (_, Readiness::NoContent) => Err(Refusal::NoContent),
            (_, Readiness::Behind | Readiness::Ready) => {
                Ok(Phase::ForcePromoted { is_fencing: true })
            }
        }
    }

    /// Stops asking for a fence. A promotion that has taken effect stays.
    pub fn cancel_promotion(self) -> Result<Phase, Refusal> {
        match self {
            Phase::Promoting => Ok(Phase::Mirror),
            Phase::ForcePromoted { .. } => Ok(Phase::ForcePromoted { is_fencing: false }),
            Phase::Mirror | Phase::FailingBack(_) | Phase::Promoted => Ok(self),
            Phase::Copy | Phase::Fetching | Phase::Fenced(_) => Err(Refusal::WrongPhase),
        }
    }

    /// Gives a fence to the mirror with this slot. Only one mirror ever gets it.
    pub fn claim_fence(self, slot: &str) -> Result<Phase, Refusal> {
        let is_available = self.is_fenced_by_hand() || self.is_fenced_for(slot);
        let successor = Successor::Slot(slot.to_owned());
        match self {
            Phase::Fenced(_) if is_available => Ok(Phase::Fenced(successor)),
            Phase::FailingBack(_) if is_available => Ok(Phase::FailingBack(successor)),
            Phase::Fenced(_) | Phase::FailingBack(_) => Err(Refusal::OtherSuccessor),
            _ => Err(Refusal::WrongPhase),
        }
    }

    /// The phase after a publication. `has_fence` says that the source refuses writes in favour of
    /// this replication.
    pub fn after_publication(self, has_fence: bool) -> Phase {
        match self {
            Phase::Fetching => Phase::Copy,
            Phase::Promoting if has_fence => Phase::Promoted,
            phase => phase,
        }
    }

    /// The phase after the source has turned out to be in a later epoch. That ends a promotion or a
    /// failback, because their fence was for the earlier epoch.
    pub fn after_new_epoch(self) -> Phase {
        if self.is_mirror() { Phase::Mirror } else { self }
    }

    /// The phase after a permanent failure. A forced promotion keeps trying to fence, because two
    /// clusters may accept writes until it succeeds.
    pub fn after_permanent_failure(self) -> Phase {
        match self {
            Phase::Fetching => Phase::Copy,
            Phase::Promoting => Phase::Mirror,
            phase => phase,
        }
    }
}

impl Successor {
    fn from_stored(slot: &str) -> Successor {
        if slot.is_empty() { Successor::FirstToAsk } else { Successor::Slot(slot.to_owned()) }
    }
}

impl Replication {
    pub(super) fn phase(&self) -> Phase {
        let successor = || Successor::from_stored(&self.fenced_for);
        match self.role() {
            Role::Copy => Phase::Copy,
            Role::Fetching => Phase::Fetching,
            Role::Mirror if self.is_fenced => Phase::FailingBack(successor()),
            Role::Mirror if self.fencing => Phase::Promoting,
            Role::Mirror => Phase::Mirror,
            Role::Promoted if self.was_forced => Phase::ForcePromoted { is_fencing: self.fencing },
            Role::Promoted => Phase::Promoted,
            Role::Fenced => Phase::Fenced(successor()),
        }
    }

    /// Stores a phase in the fields of the row. `fenced_for` and `was_forced` keep their last
    /// values in the phases that do not use them. The status of a replication shows `was_forced` in
    /// every phase.
    pub(super) fn set_phase(&mut self, phase: &Phase) {
        self.set_role(match phase {
            Phase::Copy => Role::Copy,
            Phase::Fetching => Role::Fetching,
            Phase::Mirror | Phase::Promoting | Phase::FailingBack(_) => Role::Mirror,
            Phase::Promoted | Phase::ForcePromoted { .. } => Role::Promoted,
            Phase::Fenced(_) => Role::Fenced,
        });
        self.fencing = phase.is_fencing();
        self.is_fenced = phase.is_fenced();
        if phase.is_promoted() {
            self.was_forced = *phase != Phase::Promoted;
        }
        match phase.successor() {
            Some(Successor::FirstToAsk) => self.fenced_for.clear(),
            Some(Successor::Slot(slot)) => self.fenced_for.clone_from(slot),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Phase::{FailingBack, Fenced, Fetching, Mirror, Promoted, Promoting};
    use super::*;

    const FENCING: Phase = Phase::ForcePromoted { is_fencing: true };
    const FORCED: Phase = Phase::ForcePromoted { is_fencing: false };

    fn slot(name: &str) -> Successor {
        Successor::Slot(name.to_owned())
    }

    fn all() -> Vec<Phase> {
        let mut phases = vec![Phase::Copy, Fetching, Mirror, Promoting, Promoted, FENCING, FORCED];
        for successor in [Successor::FirstToAsk, slot("m")] {
            phases.extend([Fenced(successor.clone()), FailingBack(successor)]);
        }
        phases
    }

    #[test]
    fn a_row_returns_its_last_phase_whatever_it_had_before() {
        for earlier in all() {
            for phase in all() {
                let mut replication = Replication::default();
                replication.set_phase(&earlier);
                replication.set_phase(&phase);
                assert_eq!(replication.phase(), phase, "after {earlier:?}");
            }
        }
    }

    #[test]
    fn only_copies_and_promoted_mirrors_accept_writes_or_a_new_fetch() {
        for phase in all() {
            let is_writable = [Phase::Copy, Promoted, FENCING, FORCED].contains(&phase);
            assert_eq!(phase.is_read_only(), !is_writable, "{phase:?}");
            assert_eq!(phase.may_start(Purpose::Fetch), is_writable, "{phase:?}");
            assert_eq!(phase.may_start(Purpose::Mirror), phase != Fetching, "{phase:?}");
        }
    }

    #[test]
    fn a_failback_keeps_its_fence_until_a_new_epoch_or_an_overwrite() {
        let failback = Fenced(slot("m")).after_start(Purpose::Mirror, false);
        assert_eq!(failback, FailingBack(slot("m")));
        assert_eq!(failback.clone().after_permanent_failure(), failback);
        assert_eq!(failback.clone().cancel_promotion(), Ok(failback.clone()));
        assert_eq!(failback.clone().after_start(Purpose::Mirror, true), Mirror);
        assert_eq!(failback.after_new_epoch(), Mirror);
    }

    #[test]
    fn a_mirror_that_is_behind_needs_force_and_one_without_content_is_never_promoted() {
        assert_eq!(Mirror.promote(Readiness::Ready), Ok(Promoting));
        assert_eq!(Mirror.promote(Readiness::Behind), Err(Refusal::Behind));
        assert_eq!(Promoting.promote(Readiness::Behind), Ok(Promoting));
        assert_eq!(Mirror.force_promote(Readiness::Behind), Ok(FENCING));
        for promote in [Phase::promote, Phase::force_promote] {
            assert_eq!(promote(Mirror, Readiness::NoContent), Err(Refusal::NoContent));
            assert_eq!(promote(Fetching, Readiness::Ready), Err(Refusal::WrongPhase));
            assert_eq!(promote(FORCED, Readiness::NoContent), Ok(FORCED));
        }
    }

    #[test]
    fn a_planned_promotion_takes_effect_only_with_the_fence() {
        assert_eq!(Promoting.after_publication(false), Promoting);
        assert_eq!(Promoting.after_publication(true), Promoted);
        assert_eq!(Mirror.after_publication(true), Mirror);
    }

    #[test]
    fn a_failure_ends_a_planned_promotion_but_only_an_operator_ends_forced_fencing() {
        assert_eq!(Promoting.after_permanent_failure(), Mirror);
        assert_eq!(FENCING.after_permanent_failure(), FENCING);
        assert_eq!(FENCING.cancel_promotion(), Ok(FORCED));
    }

    #[test]
    fn a_fence_belongs_to_the_first_mirror_that_asks() {
        assert_eq!(Fenced(Successor::FirstToAsk).claim_fence("m"), Ok(Fenced(slot("m"))));
        assert_eq!(FailingBack(slot("m")).claim_fence("m"), Ok(FailingBack(slot("m"))));
        assert_eq!(Fenced(slot("m")).claim_fence("n"), Err(Refusal::OtherSuccessor));
    }
}
