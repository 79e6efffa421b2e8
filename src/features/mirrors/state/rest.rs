//! Decides when a mirror *rests*: it commits nothing, and only takes part in the heartbeats of its
//! remote. Both ends must agree:
//!
//! | | it needs a page, even an empty one |
//! |---|---|
//! | the receiver | after a command, a failure, a restart or an election; with a maximum lag; once a day |
//! | the source | when a record has expired, an archive has skipped a deletion, or it is fenced |
//!
//! `heartbeat/` makes the calls, and `store/read/contacts.rs` keeps what they confirm.

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::limits::{IDLE_HEARTBEAT_DEFAULT, IDLE_HEARTBEAT_MAX, REPLICATION_HEARTBEAT};
use ratoon_model::types::{CommitTime, Index, Permission, RegisteredClient, Scope};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::contacts::{Contact, Contacts, Subject, arrival_of};
use ratoon_store::tables::APPLIED;

use super::messages::{IdlePush, Page, PageRequest, Published, Replication};
use super::phase::Phase;
use super::receive::NUMBER_MAX;
use super::status::age;
use super::{find_replication, is_idle};

/// A mirror gets a page at least this often. That starts its daily comparison, keeps its slot alive,
/// and bounds how much too high its lag is after a restart.
pub(super) const REST_MAX: Duration = Duration::from_hours(24);

/// The interval that a remote or a request has chosen, within the limits.
pub fn heartbeat_of(heartbeat_ms: u64) -> Duration {
    match heartbeat_ms {
        0 => IDLE_HEARTBEAT_DEFAULT,
        _ => Duration::from_millis(heartbeat_ms).clamp(REPLICATION_HEARTBEAT, IDLE_HEARTBEAT_MAX),
    }
}

/// Whether the receiver can do without these pages.
pub fn may_skip(request: &PageRequest, pages: &[Page]) -> bool {
    let is_plain = |page: &Page| !page.is_due && !page.has_ended && page.lineage.is_empty();
    request.may_rest && !pages.is_empty() && is_idle(request, pages) && pages.iter().all(is_plain)
}

/// Whether a request asks for nothing but the next changes.
pub fn is_plain_request(request: &PageRequest) -> bool {
    let PageRequest { is_mirror, may_rest, fence, fence_only, lag_ms_max, .. } = *request;
    let has_extras = fence || fence_only || lag_ms_max > 0 || request.revision.is_some();
    is_mirror && may_rest && !has_extras && request.wanted.is_empty()
}

/// Notes that the source of a mirror had nothing new for the request of this step. Returns false if
/// the mirror no longer rests at that step.
pub fn confirm(
    view: &dyn View,
    scope: &Scope,
    step: Index,
    contact: Contact,
    now: CommitTime,
    contacts: &Contacts,
) -> Result<bool, StateError> {
    let Some(replication) = find_replication(view, scope)? else { return Ok(false) };
    let published = replication.published.unwrap_or_default();
    let is_plausible = (published.source_index..=NUMBER_MAX).contains(&contact.source_index)
        && contact.source_unix_ms <= NUMBER_MAX;
    if !is_plausible || replication.step != step || !replication.may_rest(view, now)? {
        return Ok(false);
    }

    let contact = Contact { published_index: published.index, ..contact };
    contacts.note(Subject::mirror(scope), contact);
    Ok(true)
}

/// Whether a client feeds a mirror that still rests at the step that the client names.
pub fn is_resting_push(
    view: &dyn View,
    client: &RegisteredClient,
    push: &IdlePush,
    now: CommitTime,
) -> Result<bool, RequestError> {
    let scope: Scope = push.scope.parse()?;
    client.require(&scope.namespace, Permission::Write)?;
    let Some(replication) = find_replication(view, &scope)? else { return Ok(false) };
    if replication.pushed_by() != client.name.as_str() {
        client.require(&scope.namespace, Permission::Own)?;
    }
    let is_at_step = replication.is_pushed_mirror() && replication.step == push.step;
    Ok(is_at_step && replication.may_rest(view, now)?)
}

impl IdlePush {
    /// What the sender claims. None if it has its time from a node whose clock is ahead of `now`.
    pub fn contact(&self, heartbeat: Duration, now: CommitTime) -> Option<Contact> {
        (self.read_ms <= now.assumed.as_millis()).then(|| Contact {
            heartbeat_ms: milliseconds(heartbeat),
            source_index: self.index,
            source_unix_ms: self.unix_ms,
            age_ms: milliseconds(age(self.read_ms, now)),
            ..Contact::default()
        })
    }
}

impl Replication {
    /// The receiver's part of the decision.
    pub(super) fn may_rest(&self, view: &dyn View, now: CommitTime) -> Result<bool, StateError> {
        let Some(published) = self.published_in_epoch() else { return Ok(false) };
        // The source enforces a maximum lag in its state machine, so it needs reports in its log.
        let has_lag_limit = self.options.as_ref().is_some_and(|options| options.lag_ms_max > 0);
        let is_healthy = self.phase() == Phase::Mirror && self.failure.is_none() && !self.is_paused;
        let is_complete = self.wanted.is_empty()
            && self.awaited.is_none()
            && self.contact_index == published.source_index;
        let is_recent = published.index == self.step
            && published.term == APPLIED.read(view)?.term.0
            && age(published.at_ms, now) < REST_MAX;
        Ok(is_healthy && is_complete && is_recent && !has_lag_limit)
    }

    /// Makes this copy of the row show what a heartbeat has confirmed since.
    pub(super) fn apply_contact(&mut self, contact: &Contact, now: CommitTime) {
        let Contact { age_ms, source_index, source_unix_ms, .. } = *contact;
        let at_ms = arrival_of(contact, now).as_millis();
        self.contact_ms = self.contact_ms.max(at_ms);
        self.contact_index = self.contact_index.max(source_index);
        self.published = self.published.map(|published| Published {
            at_ms,
            age_ms,
            source_index,
            source_unix_ms,
            ..published
        });
    }
}
