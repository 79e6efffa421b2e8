//! What the sender of a *push* stores. In a push, the source calls the *receiver*, whose
//! replication row has all progress. So the sender's row only says what to send, and the status of
//! the push:
//!
//! | the row of | is there | so that |
//! |---|---|---|
//! | a mirror | until an operator drops it | each leader continues to push |
//! | a single copy | until it succeeds, or an operator drops it | a failure outlives its command |
//!
//! The job that pushes reports to its row every few seconds, unless the mirror rests. A row without
//! reports or heartbeats counts as disconnected, so a job that hangs or has died cannot look healthy.

use std::fmt;
use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::limits::REPLICATIONS_MAX;
use ratoon_model::proto::failure_from_proto;
use ratoon_model::proto::internal::v1::ReportPush;
use ratoon_model::proto::v1::{self, ReplicationState};
use ratoon_model::types::{Code, CollectionId, CommitTime, Failure, Index, Name, Retry, Scope};
use ratoon_store::error::{RequestError, StateError, limit_reached};
use ratoon_store::read::contacts::{Contact, Contacts, Subject, arrival_of};
use ratoon_store::transaction::Transaction;
use ratoon_store::{catalog, read};
use ratoon_watches::feed::short_hash;
use ratoon_watches::slots;

use super::archive::{accept_loss, advance_hold, new_hold, rewind_hold};
use super::messages::PushRow;
use super::refused;
use super::status::{age, is_silent, remote};
use crate::tables::PUSHES;

/// Where a push goes. It identifies the push at its sender.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PushTarget {
    pub remote: Name,
    pub scope: Scope,
}

impl PushTarget {
    pub fn parse(remote: &str, scope: &str) -> Result<PushTarget, Failure> {
        Ok(PushTarget { remote: Name::parse("remote", remote)?, scope: scope.parse()? })
    }

    /// The slot that keeps the sender's changes for a mirror at this target.
    pub fn slot(&self) -> Name {
        let name = format!("push-{:016x}", short_hash(self.to_string().as_bytes()));
        Name::parse("slot", &name).expect("digits are valid in a name")
    }
}

impl fmt::Display for PushTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.remote, self.scope)
    }
}

/// The row of the push that the entry at `started_index` has started. Fails if that push has
/// finished.
pub fn push_row(
    view: &dyn View,
    target: &PushTarget,
    started_index: Index,
) -> Result<PushRow, RequestError> {
    let row = find_push(view, target)?.filter(|row| row.started_index == started_index);
    row.ok_or_else(|| {
        let message = format!("the push to {target} was dropped or started again");
        Failure::new(Code::ConditionFailed, message).into()
    })
}

/// The mirrors to which the leader pushes, each with its `started_index`.
pub fn pushed_mirrors(view: &dyn View) -> Result<Vec<(PushTarget, Index)>, StateError> {
    let mirrors =
        all_pushes(view)?.into_iter().filter(|(_, row)| row.is_mirror() && !row.is_paused);
    Ok(mirrors.map(|(target, row)| (target, row.started_index)).collect())
}

pub fn list_pushes(
    view: &dyn View,
    now: CommitTime,
    contacts: &Contacts,
) -> Result<Vec<v1::Replication>, StateError> {
    let applied = read::applied(view)?;
    let described = all_pushes(view)?.into_iter().map(|(target, row)| {
        let slot = row.source().parse().map(|source: Scope| source.with_name(target.slot()));
        let contact = slot.ok().and_then(|slot| contacts.get(&Subject::slot(&slot)));
        // An earlier mirror with the same target had the same slot.
        let contact = contact.filter(|contact| contact.source_index >= row.started_index);
        row.describe(&target, applied, now, contact)
    });
    Ok(described.collect())
}

/// Whether a push stays stuck after this failure until an operator removes its cause.
pub fn needs_operator(failure: &Failure) -> bool {
    failure.retry == Retry::Never || failure.code == Code::DiskFull
}

pub(super) fn all_pushes(view: &dyn View) -> Result<Vec<(PushTarget, PushRow)>, StateError> {
    let mut all = Vec::new();
    for row in PUSHES.scan().rows(view) {
        let (target, encoded) = row?;
        all.push((target, encoded));
    }
    Ok(all)
}

fn find_push(view: &dyn View, target: &PushTarget) -> Result<Option<PushRow>, StateError> {
    PUSHES.get(view, target)
}

fn require_push(view: &dyn View, target: &PushTarget) -> Result<PushRow, RequestError> {
    find_push(view, target)?.ok_or_else(|| {
        let message = format!("this cluster pushes nothing to {target}");
        Failure::new(Code::ReplicationNotFound, message).into()
    })
}

impl PushRow {
    pub(super) fn is_mirror(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.mirror)
    }

    fn source(&self) -> &str {
        self.options.as_ref().map_or("", |options| &options.source)
    }

    fn state(&self, is_silent: bool) -> ReplicationState {
        match self.failure.clone().map(failure_from_proto) {
            _ if self.is_paused => ReplicationState::Paused,
            Some(failure) if failure.retry == Retry::Never && !self.is_mirror() => {
                ReplicationState::Failed
            }
            Some(failure) if failure.code == Code::Diverged => ReplicationState::Diverged,
            Some(failure) if needs_operator(&failure) => ReplicationState::Degraded,
            Some(_) => ReplicationState::Disconnected,
            None if is_silent => ReplicationState::Disconnected,
            None => self
                .replication
                .as_ref()
                .map_or(ReplicationState::Bootstrapping, v1::Replication::state),
        }
    }

    /// Makes this copy of the row show what a heartbeat has confirmed since.
    fn apply_contact(&mut self, contact: &Contact, now: CommitTime) {
        self.contact_ms = self.contact_ms.max(arrival_of(contact, now).as_millis());
        if let Some(replication) = &mut self.replication
            && replication.source_index <= contact.source_index
        {
            replication.source_index = contact.source_index;
            replication.source_unix_ms = contact.source_unix_ms;
        }
    }

    fn describe(
        mut self,
        target: &PushTarget,
        applied: Index,
        now: CommitTime,
        contact: Option<Contact>,
    ) -> v1::Replication {
        if let Some(contact) = &contact {
            self.apply_contact(contact, now);
        }
        let silence = age(self.contact_ms, now);
        let state = self.state(is_silent(self.contact_ms, contact, now));

        let options = self.options.unwrap_or_default();
        let replication = self.replication.unwrap_or_default();
        let age_ms = replication.age_ms.saturating_add(milliseconds(silence));
        // Between two reports, the lag of a mirror that keeps up is assumed to be constant.
        let lag_ms = match replication.lag_ms {
            Some(_) if state != ReplicationState::Following => Some(age_ms),
            reported => reported,
        };
        let lag_entries = match state {
            ReplicationState::Following => replication.lag_entries,
            _ => applied.saturating_sub(replication.source_index),
        };
        v1::Replication {
            remote: target.remote.to_string(),
            scope: target.scope.to_string(),
            source: options.source,
            is_mirror: options.mirror,
            keep_deleted: options.keep_deleted,
            without_files: options.without_files,
            rate: options.rate,
            state: state.into(),
            failure: self.failure.or(replication.failure),
            age_ms,
            lag_ms,
            lag_entries,
            silence_ms: milliseconds(silence),
            pushed_by: String::new(),
            ..replication
        }
    }
}

/// Starts a push, or starts it again with other options.
pub fn start_push(
    tx: &mut Transaction<'_>,
    target: &PushTarget,
    options: v1::StartReplicationRequest,
    accepts_loss: bool,
) -> Result<(), RequestError> {
    // This fails if there is no such remote.
    remote(tx, target.remote.as_str())?;

    let resynchronises = options.overwrite > 0;
    let mut row = PushRow {
        scope_id: catalog::scope_id(tx, &options.source.parse()?)?,
        started_index: tx.index(),
        contact_ms: tx.time().assumed.as_millis(),
        hold: options.keep_deleted.then(|| new_hold(tx)),
        options: Some(options),
        ..PushRow::default()
    };

    match find_push(tx, target)? {
        Some(old) if old.is_mirror() => {
            let had_hold = old.hold.is_some();
            let failure = old.failure.clone().map(failure_from_proto);
            continue_mirror(target, old, &mut row)?;
            if had_hold
                && accepts_loss
                && let Some(hold) = &mut row.hold
                && let Some(failure) = failure
            {
                accept_loss(tx, hold, CollectionId(row.scope_id), failure.code)?;
            }
            if had_hold
                && resynchronises
                && let Some(hold) = &mut row.hold
            {
                rewind_hold(tx, hold, CollectionId(row.scope_id))?;
            }
        }
        None if PUSHES.scan().rows(tx).count() >= REPLICATIONS_MAX => {
            let hint = "`ratoon mirror drop` dismisses those that have failed";
            return Err(limit_reached("pushes", REPLICATIONS_MAX as u64).hint(hint).into());
        }
        _ => {}
    }

    PUSHES.put(tx, target, &row);
    Ok(())
}

pub fn report_push(
    tx: &mut Transaction<'_>,
    target: &PushTarget,
    report: ReportPush,
) -> Result<(), RequestError> {
    let mut row = push_row(tx, target, report.started_index)?;
    if let Some(replication) = report.replication {
        if replication.state() == ReplicationState::Copied && !row.is_mirror() {
            PUSHES.delete(tx, target);
            return Ok(());
        }
        row.replication = Some(replication);
        row.contact_ms = (tx.time().assumed - Duration::from_millis(report.silence_ms)).as_millis();
    }
    row.is_accepted |= report.is_accepted;
    row.failure = report.failure;
    if let Some(hold) = &mut row.hold {
        advance_hold(tx, hold, report.delivered_index)?;
    }
    PUSHES.put(tx, target, &row);
    Ok(())
}

/// Pauses or resumes a mirror. Its slot and its hold stay, so it continues where it has stopped.
pub fn pause_push(
    tx: &mut Transaction<'_>,
    target: &PushTarget,
    is_paused: bool,
) -> Result<(), RequestError> {
    let row = require_push(tx, target)?;
    if !row.is_mirror() {
        return Err(refused(
            format!("{target} is not a mirror"),
            "interrupt `ratoon push` instead",
        ));
    }
    PUSHES.put(tx, target, &PushRow { is_paused, ..row });
    Ok(())
}

pub fn drop_push(tx: &mut Transaction<'_>, target: &PushTarget) -> Result<(), RequestError> {
    let row = require_push(tx, target)?;
    let source: Scope = row.source().parse()?;
    slots::remove_slot(tx, source.with_name(target.slot()));
    PUSHES.delete(tx, target);
    Ok(())
}

/// Lets `new` take the place of a mirror, unless that would stop it or release undelivered records.
fn continue_mirror(
    target: &PushTarget,
    old: PushRow,
    new: &mut PushRow,
) -> Result<(), RequestError> {
    let ending = format!("`ratoon mirror drop {target}` ends it");
    if !new.is_mirror() || new.source() != old.source() {
        return Err(refused(format!("{target} is a mirror of {}", old.source()), ending));
    }
    if old.hold.is_some() {
        if new.hold.is_none() || new.scope_id != old.scope_id {
            let message = format!("the mirror {target} keeps deleted records");
            return Err(refused(message, format!("pass --keep-deleted again; {ending}")));
        }
        new.hold = old.hold;
    }
    if let Some(replication) = old.replication.filter(|replication| replication.lag_ms.is_some()) {
        new.replication = Some(v1::Replication {
            state: ReplicationState::CatchingUp.into(),
            failure: None,
            ..replication
        });
        new.contact_ms = old.contact_ms;
    }
    Ok(())
}
