//! Failover and failback: applies the commands that move writes from one cluster to another.
//! `phase.rs` decides which transitions are allowed; this file writes the rows that follow from
//! them.
//!
//! A *replication* ties a *scope* (a collection or a namespace) to another cluster. A failover from
//! cluster A to its read-only *mirror* B has three steps:
//!
//! 1. *Fence*: A refuses further writes. This ends its *epoch*, the period in which it accepted
//!    them.
//! 2. *Promotion*: B becomes writable, and appends its own epoch to the *lineage*, the list of all
//!    epochs. A forced promotion does not wait for the fence.
//! 3. *Failback*, if wanted: A becomes a mirror of B.
//!
//! A replication *freezes* its collections, the *members*, to make them read-only, and *releases*
//! them to undo that. A *slot* retains a cluster's change feed for one mirror, and its name
//! identifies that mirror.

use ratoon_model::proto::internal::v1::Epoch;
use ratoon_model::proto::{failure_to_proto, v1};
use ratoon_model::types::{
    Code, CollectionName, Failure, Name, ReplicationAction, Retry, Scope, SetSlot,
};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{self, Event};
use ratoon_watches::slots;

use super::members::{freeze, release_members};
use super::messages::Replication;
use super::messages::wanted_range::Kind;
use super::phase::{Phase, Readiness, Refusal, Successor};
use super::{delete_replication, put_replication, refused, require_replication, source, status};

/// Applies an operator's command to a replication.
pub fn change_replication(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    action: ReplicationAction,
) -> Result<(), RequestError> {
    let mut replication = require_replication(tx, scope)?;
    let state = status::state_for_command(tx, &replication)?;
    let explained = |refusal| explain(refusal, scope, state);
    if matches!(action, ReplicationAction::Promote | ReplicationAction::ForcePromote) {
        replication.require_files_to_promote(scope)?;
    }

    let phase = replication.phase();
    match action {
        ReplicationAction::Drop => return drop_replication(tx, scope, replication),
        ReplicationAction::Pause | ReplicationAction::Resume => {
            require_pausable(scope, &replication, explained)?;
            replication.is_paused = action == ReplicationAction::Pause;
        }
        ReplicationAction::CancelPromotion => {
            replication.set_phase(&phase.cancel_promotion().map_err(explained)?);
            replication.failure = None;
        }
        ReplicationAction::Promote if replication.is_pushed_mirror() => {
            let message = format!("{scope} cannot fence its source, which pushes to it");
            let hint = "run `ratoon mirror fence` there, wait until `ratoon mirror list` here says \
                        so and shows a lag shorter than the time since then, and promote with --force";
            return Err(refused(message, hint));
        }
        ReplicationAction::Promote => {
            let next = phase.promote(readiness(&replication, state)).map_err(explained)?;
            enter_phase(tx, scope, &mut replication, &next)?;
        }
        ReplicationAction::ForcePromote => {
            let mut next =
                phase.force_promote(readiness(&replication, state)).map_err(explained)?;
            if replication.is_pushed_mirror() {
                // A pushed mirror has no remote to call, so it cannot fence its source. The
                // source reports that its pushes are refused.
                next = Phase::ForcePromoted { is_fencing: false };
            }
            enter_phase(tx, scope, &mut replication, &next)?;
        }
        ReplicationAction::Verify if replication.is_archive() => {
            let message = format!("{scope} keeps deleted records, so it differs from its source");
            return Err(refused(message, "`ratoon diff` at the source lists the differences"));
        }
        ReplicationAction::Verify if can_verify(&replication) => replication.want_all(Kind::Verify),
        _ => return Err(explained(Refusal::WrongPhase)),
    }

    put_replication(tx, scope, replication)
}

fn require_pausable(
    scope: &Scope,
    replication: &Replication,
    explained: impl Fn(Refusal) -> RequestError,
) -> Result<(), RequestError> {
    if replication.phase() != Phase::Mirror {
        Err(explained(Refusal::WrongPhase))
    } else if replication.is_pushed_mirror() {
        Err(refused(format!("the source of {scope} pushes it"), "pause or resume it there"))
    } else if replication.options.as_ref().is_some_and(|options| options.lag_ms_max > 0) {
        let message = format!("a pause of {scope} would make its source refuse writes");
        Err(refused(message, "first create the mirror again, with --max-lag 0s"))
    } else {
        Ok(())
    }
}

fn drop_replication(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    mut replication: Replication,
) -> Result<(), RequestError> {
    if replication.is_read_only() {
        release_members(tx, &mut replication)?;
    }
    delete_replication(tx, scope);
    Ok(())
}

/// Sets the phase, and opens an epoch if that promotes a mirror.
pub(super) fn enter_phase(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
    next: &Phase,
) -> Result<(), RequestError> {
    if next.is_promoted() && !replication.phase().is_promoted() {
        open_epoch(tx, scope, replication)?;
    }
    // A promotion needs the source.
    replication.is_paused = false;
    replication.set_phase(next);
    Ok(())
}

/// Makes a mirror writable.
fn open_epoch(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
) -> Result<(), RequestError> {
    release_members(tx, replication)?;
    hooks::announce(tx, Event::Promoted { scope, last_fence: replication.source_last_fence })?;
    if let Some(slot) = replication.slot_of_source(scope) {
        set_failback_slot(tx, scope, slot)?;
    }
    // The new epoch records the two log indexes at which both clusters had the same content.
    replication.lineage.push(Epoch {
        opened_index: tx.index(),
        previous_index: replication.published.unwrap_or_default().source_index,
        ..source::first_epoch(tx, scope)?
    });
    // `lost` names a clone with writes that an earlier failover left behind.
    replication.lost.clear();
    replication.failure = None;
    Ok(())
}

/// Keeps the changes from now on for a failback. The slot is set without a client, so that the former
/// source can take it over.
fn set_failback_slot(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    slot: CollectionName,
) -> Result<(), StateError> {
    slots::remove_slot(tx, slot.clone());
    let client = tx.client.take();
    let set = slots::set_slot(tx, &SetSlot::new(scope.clone(), slot.name, 0));
    tx.client = client;
    match set {
        Err(RequestError::State(error)) => Err(error),
        // A refusal must not prevent the promotion. Without a slot, a late failback compares everything.
        _ => Ok(()),
    }
}

/// Stops the writes to a scope. `by` is the epoch that a mirror wants to end, and that mirror's
/// slot. It is None for an operator's fence, which the first mirror that asks can claim later.
pub fn fence(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    by: Option<(&Epoch, &Name)>,
) -> Result<(), RequestError> {
    let mut replication = source::replication_of_source(tx, scope)?;
    if by.is_some_and(|(epoch, _)| replication.lineage.last() != Some(epoch)) {
        let message = format!("{scope} is in another epoch than the mirror that fences it");
        return Err(Failure::new(Code::Diverged, message).into());
    }
    if !replication.phase().is_fenced() {
        // Nothing of an earlier role applies to a fenced source, except its epochs and clocks.
        let Replication { lineage, offset, step, .. } = replication;
        replication = Replication { lineage, offset, step, ..Replication::default() };
        replication.set_phase(&Phase::Fenced(Successor::FirstToAsk));
        freeze(tx, scope, &mut replication)?;
    }
    if let Some((_, slot)) = by {
        let state = status::state_for_command(tx, &replication)?;
        let claimed = replication.phase().claim_fence(slot.as_str());
        replication.set_phase(&claimed.map_err(|refusal| explain(refusal, scope, state))?);
    }
    put_replication(tx, scope, replication)
}

/// Records a failure. A permanent one also aborts a fetch or a planned promotion.
pub(super) fn fail_replication(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    mut replication: Replication,
    failure: &Failure,
) -> Result<(), RequestError> {
    replication.failure = Some(failure_to_proto(failure));
    if matches!(failure.retry, Retry::Never) {
        let next = replication.phase().after_permanent_failure();
        if replication.is_read_only() && !next.is_read_only() {
            release_members(tx, &mut replication)?;
        }
        replication.set_phase(&next);
    }
    put_replication(tx, scope, replication)
}

/// Whether a replication can run a verification, which compares all records with the source. It
/// must be a mirror that has published content in this epoch, and that knows the ids of the
/// source's collections.
fn can_verify(replication: &Replication) -> bool {
    let knows_catalog = replication.catalog_hash != 0;
    replication.phase().is_mirror() && replication.is_current && knows_catalog
}

/// Whether a mirror has enough of its source's content to be promoted.
fn readiness(replication: &Replication, state: v1::ReplicationState) -> Readiness {
    if !replication.is_current {
        Readiness::NoContent
    } else if state == v1::ReplicationState::Following || replication.source_has_ended {
        Readiness::Ready
    } else {
        Readiness::Behind
    }
}

fn explain(refusal: Refusal, scope: &Scope, state: v1::ReplicationState) -> RequestError {
    let state = state.name();
    match refusal {
        Refusal::WrongPhase => refused(format!("the state of {scope} is {state}"), ""),
        Refusal::NoContent => refused(
            format!("{scope} has not published any content of its present source"),
            "wait until it follows; `ratoon mirror drop --force` gives up the source, \
             and all writes that the source has accepted since it took over",
        ),
        Refusal::Behind => refused(
            format!("the state of {scope} is {state}, not following"),
            "wait, or accept a loss of writes with --force",
        ),
        Refusal::OtherSuccessor => refused(
            format!("another mirror of {scope} was promoted first"),
            "follow that one with `ratoon mirror create`",
        ),
    }
}
