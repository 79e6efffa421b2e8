//! Read-only queries about *replications*. A replication copies a *scope* (a collection or a
//! namespace) from a *source* in another cluster, which it reaches through a stored *remote*. This
//! file answers:
//!
//! - What does the replication ask of its source next? See `next_request`, and `request_after` for
//!   requests that are sent early.
//! - What do operators see? See `state` and `describe`.
//! - Is a mirror fresh enough for a read? See `require_fresh`.
//!
//! The source answers in *pages*, batches of changes. The replication *publishes* when it shows
//! readers what it has received. Its *wanted ranges* are the keys that it must still copy or
//! compare. An *epoch* is a period in which one cluster accepted the writes, and the *lineage*
//! lists all epochs. A *fence* ends an epoch: the source then refuses writes, so that a mirror can
//! be promoted.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::limits::{KIB, REPLICATION_HEARTBEAT};
use ratoon_model::proto::decode_bounded;
use ratoon_model::proto::v1::{self, ReplicationState};
use ratoon_model::types::{
    ClusterTime, Code, CollectionId, CommitTime, Failure, Index, Name, Revision, Scope,
};
use ratoon_store::catalog;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::contacts::{Contact, Contacts, is_connected};
use ratoon_store::tables::CLUSTER;
use ratoon_store::transaction::Transaction;

use super::messages::wanted_range::Kind;
use super::messages::{Page, PageRequest, Published, Replication, WantedRange};
use super::phase::Phase;
use super::ranges::{LineageTime, advance};
use super::{find_replication, require_replication, select_replications, slot_name};
use crate::tables::REMOTES;

/// Timeout: a replication that receives nothing for this time counts as disconnected.
pub(super) const SILENCE_MAX: Duration = REPLICATION_HEARTBEAT.saturating_mul(15);
/// How late a publication may be. This includes the time until a mirror rests, and until
/// its contact has reached all nodes.
const DELAY_MAX: Duration = REPLICATION_HEARTBEAT.saturating_mul(3);
/// The size limit for the wanted ranges in one request.
const REQUEST_BYTES: usize = 32 * KIB;

pub fn remote(view: &dyn View, name: &str) -> Result<v1::Remote, RequestError> {
    let remote = REMOTES.get(view, &Name::parse("remote", name)?)?;
    remote.ok_or_else(|| {
        Failure::new(Code::RemoteNotFound, format!("there is no remote {name}")).into()
    })
}

/// Lists the remotes without their keys and certificates.
pub fn list_remotes(view: &dyn View) -> Result<Vec<v1::Remote>, StateError> {
    let remotes = REMOTES.scan().rows(view).map(|row| {
        let v1::Remote { name, endpoints, server_name, is_suspended, heartbeat_ms, .. } = row?.1;
        let heartbeat_ms = milliseconds(super::heartbeat_of(heartbeat_ms));
        let empty = v1::Remote::default();
        Ok(v1::Remote { name, endpoints, server_name, is_suspended, heartbeat_ms, ..empty })
    });
    remotes.collect()
}

/// The scopes for which the leader calls a remote.
pub fn active_replications(view: &dyn View) -> Result<Vec<Scope>, StateError> {
    select_replications(view, None, |scope, replication| {
        (replication.is_active() && !replication.remote().is_empty()).then_some(scope)
    })
}

/// The step of a replication whose last fetch or push has succeeded.
pub fn step_of_copy(view: &dyn View, scope: &Scope) -> Result<Option<Index>, StateError> {
    let has_succeeded = |replication: &Replication| {
        replication.phase() == Phase::Copy && replication.failure.is_none()
    };
    Ok(find_replication(view, scope)?.filter(has_succeeded).map(|replication| replication.step))
}

/// The name by which the source knows this receiver.
fn own_slot(view: &dyn View, scope: &Scope) -> Result<String, StateError> {
    Ok(slot_name(&CLUSTER.read(view)?.id, scope).to_string())
}

/// The state of a replication, and what it asks of its source next. The caller sets the sizes.
pub fn next_request(
    view: &dyn View,
    scope: &Scope,
    now: CommitTime,
    contacts: &Contacts,
) -> Result<(v1::Replication, Option<PageRequest>), RequestError> {
    let replication = require_replication(view, scope)?;
    let status = describe(view, scope, replication.clone(), now, contacts)?;
    if !replication.is_active() {
        return Ok((status, None));
    }

    let options = replication.options.clone().unwrap_or_default();
    let is_fencing = replication.phase().is_fencing();
    let fence_only = !replication.phase().is_receiving();
    // After a forced promotion, the last epoch is this cluster's own. The request then names the
    // epoch before it, which the former source must end.
    let mut newest_first = replication.lineage.iter().rev();
    let epoch = if fence_only { newest_first.nth(1) } else { newest_first.next() };
    let published = replication.published_in_epoch().unwrap_or_default();

    let request = PageRequest {
        scope: options.source,
        slot: status.watch.clone(),
        step: replication.step,
        epoch: epoch.cloned(),
        cursor: replication.cursor.clone(),
        from_index: replication.from_index.max(replication.revision_index),
        // Once a revision such as "an hour ago" is resolved to an index, later requests name that
        // index.
        revision: match replication.revision_index {
            0 => options.revision,
            index => (&Revision::Index(index)).into(),
        },
        catalog_hash: replication.catalog_hash,
        wanted: ranges_to_request(view, &replication)?,
        published_index: published.source_index,
        published_ms: published.source_ms,
        lag_ms_max: options.lag_ms_max,
        is_mirror: options.mirror,
        without_files: options.without_files,
        fence: is_fencing,
        fence_only,
        asked_ms: if replication.is_pushed_mirror() { now.assumed.as_millis() } else { 0 },
        sender: replication.sender().cloned().unwrap_or_default(),
        may_rest: replication.may_rest(view, now)?,
        ..PageRequest::default()
    };
    Ok((status, Some(request)))
}

/// The first wanted ranges, as many as fit one request.
fn ranges_to_request(
    view: &dyn View,
    replication: &Replication,
) -> Result<Vec<WantedRange>, StateError> {
    let is_fencing = replication.phase().is_fencing();
    let mut ranges = Vec::new();
    let mut bytes = 0;
    for mut range in replication.wanted.iter().cloned() {
        if range.is_proof() {
            range.watermark_time = watermark_time(view, replication, range.collection_id())?;
        }
        bytes += range.encoded_len();
        let would_delay_promotion = is_fencing && range.kind() == Kind::Verify;
        if bytes > REQUEST_BYTES || would_delay_promotion {
            break;
        }
        ranges.push(range);
    }
    Ok(ranges)
}

/// The time at which readers see the member that has the id `source_id` at the source.
fn watermark_time(
    view: &dyn View,
    replication: &Replication,
    source_id: CollectionId,
) -> Result<Option<LineageTime>, StateError> {
    let member = replication.members.iter().find(|member| member.source_id() == source_id);
    let Some((member, offset)) = member.zip(replication.offset) else { return Ok(None) };
    let frozen = catalog::layer(view, member.layer())?.frozen;
    Ok(frozen.map(|frozen| offset.to_lineage(frozen.watermark.time.deadline(Duration::ZERO))))
}

/// The request that probably follows these pages. During a long copy, the receiver pipelines this
/// request: it sends the request while it still applies the pages.
pub fn following_request(request: PageRequest, pages: &[Bytes]) -> Option<PageRequest> {
    let pages = pages.iter().map(|page| decode_bounded("page", page.clone()).ok());
    request_after(request, &pages.collect::<Option<Vec<Page>>>()?)
}

/// The request that follows these pages, if it can be predicted and has ranges to copy or compare.
/// The source may answer it before it arrives.
pub fn request_after(mut request: PageRequest, pages: &[Page]) -> Option<PageRequest> {
    for page in pages {
        let adds_wanted_ranges = page.has_gap
            || page.catalog_hash != request.catalog_hash
            || !page.invalidated.is_empty();
        if adds_wanted_ranges {
            return None;
        }
        for range in page.ranges.iter().flat_map(|sent| &sent.range) {
            advance(&mut request.wanted, range);
        }
        request.cursor = page.cursor.clone();
    }
    let has_urgent_range = request.wanted.first().is_some_and(|range| range.kind() < Kind::Verify);
    has_urgent_range.then_some(request)
}

/// Whether the source may predict and answer several requests after this one. A wrong prediction
/// wastes bandwidth, so this is false where a wrong prediction is likely.
pub fn may_answer_ahead(request: &PageRequest) -> bool {
    // A long request may not have had space for all wanted ranges.
    let is_short = request.encoded_len() < REQUEST_BYTES / 2;
    // A comparison finds new ranges to copy.
    let has_comparison =
        request.wanted.iter().any(|range| matches!(range.kind(), Kind::Refine | Kind::Compare));
    is_short && !has_comparison
}

/// Whether the answer to a request that was pipelined is valid for the real request. Only their
/// size limits may differ, and the early pages must not be larger.
pub fn is_same_request(early: &PageRequest, real: &PageRequest) -> bool {
    let page_bytes = early.page_bytes;
    let total_bytes = early.total_bytes;
    page_bytes <= real.page_bytes
        && *early == PageRequest { page_bytes, total_bytes, ..real.clone() }
}

pub fn list_replications(
    view: &dyn View,
    now: CommitTime,
    contacts: &Contacts,
) -> Result<Vec<(Scope, v1::Replication)>, StateError> {
    let described = |scope, replication| {
        Some(describe(view, &scope, replication, now, contacts).map(|status| (scope, status)))
    };
    select_replications(view, None, described)?.into_iter().collect()
}

impl Replication {
    /// The last publication, unless its content is from an earlier epoch.
    pub(super) fn published_in_epoch(&self) -> Option<Published> {
        if self.is_current { self.published } else { None }
    }
}

impl Published {
    /// An upper bound of the time since the source had this content.
    fn age_at(&self, now: CommitTime) -> Duration {
        age(self.at_ms, now) + Duration::from_millis(self.age_ms)
    }

    /// Whether the next publication or heartbeat is not overdue.
    fn is_recent(&self, now: CommitTime, contact: Option<Contact>) -> bool {
        contact.is_some_and(|contact| is_connected(&contact))
            || age(self.at_ms, now) <= Duration::from_millis(self.age_ms) + DELAY_MAX
    }
}

/// The state for a command, which cannot see heartbeats. A mirror that could rest counts as following,
/// because its job commits a failure as soon as it misses one.
pub(super) fn state_for_command(
    tx: &Transaction<'_>,
    replication: &Replication,
) -> Result<ReplicationState, StateError> {
    if replication.may_rest(tx, tx.time())? {
        return Ok(ReplicationState::Following);
    }
    Ok(state(replication, tx.time(), None))
}

/// The state that operators see.
fn state(replication: &Replication, now: CommitTime, contact: Option<Contact>) -> ReplicationState {
    match replication.phase() {
        Phase::Promoted | Phase::ForcePromoted { .. } => ReplicationState::Promoted,
        Phase::Fenced(_) => ReplicationState::Fenced,
        Phase::Copy if replication.failure.is_some() => ReplicationState::Failed,
        Phase::Copy => ReplicationState::Copied,
        Phase::Fetching | Phase::Mirror | Phase::Promoting | Phase::FailingBack(_) => {
            receiving_state(replication, now, contact)
        }
    }
}

fn receiving_state(
    replication: &Replication,
    now: CommitTime,
    contact: Option<Contact>,
) -> ReplicationState {
    if replication.is_paused && !replication.has_diverged() {
        return ReplicationState::Paused;
    }
    if let Some(failure) = &replication.failure {
        return match Code::parse(&failure.code).unwrap_or(Code::Internal) {
            Code::Diverged => ReplicationState::Diverged,
            code if is_disconnection(code) => ReplicationState::Disconnected,
            _ => ReplicationState::Degraded,
        };
    }
    if is_silent(replication.contact_ms, contact, now) {
        return ReplicationState::Disconnected;
    }
    let Some(published) = replication.published_in_epoch() else {
        return ReplicationState::Bootstrapping;
    };
    if replication.phase().is_mirror() && published.is_recent(now, contact) {
        ReplicationState::Following
    } else {
        ReplicationState::CatchingUp
    }
}

/// Whether neither a row with this time of contact nor a heartbeat shows a connection.
pub(super) fn is_silent(contact_ms: u64, contact: Option<Contact>, now: CommitTime) -> bool {
    age(contact_ms, now) > SILENCE_MAX && !contact.is_some_and(|it| is_connected(&it))
}

/// Whether a failure only says that the other cluster was unreachable.
pub fn is_disconnection(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::NoQuorum | Code::ShuttingDown)
}

fn describe(
    view: &dyn View,
    scope: &Scope,
    mut replication: Replication,
    now: CommitTime,
    contacts: &Contacts,
) -> Result<v1::Replication, StateError> {
    let contact = replication.published.and_then(|it| contacts.of_mirror(scope, it.index));
    if let Some(contact) = &contact {
        replication.apply_contact(contact, now);
    }
    let replication = &replication;

    let options = replication.options.clone().unwrap_or_default();
    let published = replication.published.unwrap_or_default();
    // While the source writes nothing, the lag does not grow between its heartbeats.
    let is_idle = replication.failure.is_none()
        && !replication.is_paused
        && published.is_recent(now, contact)
        && published.source_index == replication.contact_index;
    let lag_ms = if is_idle { published.age_ms } else { milliseconds(published.age_at(now)) };
    let verified_ago = age(replication.verified_ms, now);

    Ok(v1::Replication {
        scope: scope.to_string(),
        remote: options.remote,
        source: options.source,
        state: state(replication, now, contact).into(),
        epoch: replication.lineage.len().saturating_sub(1) as u64,
        source_index: published.source_index,
        source_unix_ms: published.source_unix_ms,
        lag_ms: (replication.phase().is_mirror() && replication.is_current).then_some(lag_ms),
        lag_entries: replication.contact_index.saturating_sub(published.source_index),
        received: Some(replication.received.unwrap_or_default()),
        source_records: replication.source_records,
        source_bytes: replication.source_bytes,
        source_file_bytes: replication.source_file_bytes,
        failure: shown_failure(scope, replication),
        fencing: replication.phase().is_fencing(),
        verifying: replication.wanted.iter().any(|range| range.kind() == Kind::Verify),
        verified_unix_ms: if replication.verified_ms == 0 {
            0
        } else {
            (now.unix - verified_ago).as_millis()
        },
        lost: replication.lost.clone(),
        watch: own_slot(view, scope)?,
        rate: options.rate,
        keep_deleted: options.keep_deleted,
        without_files: options.without_files,
        was_forced: replication.was_forced,
        is_mirror: replication.phase().is_mirror(),
        age_ms: replication.published.map_or(0, |published| milliseconds(published.age_at(now))),
        lag_ms_max: options.lag_ms_max,
        pushed_by: replication.pushed_by().to_owned(),
        silence_ms: milliseconds(age(replication.contact_ms, now)),
        awaited: if replication.phase().is_receiving() { replication.awaited } else { None },
    })
}

/// The failure of a replication as operators see it. After a promotion, it replaces the usual hint
/// for a diverged replication, which is to overwrite it: that would destroy the side that the
/// operator has chosen.
fn shown_failure(scope: &Scope, replication: &Replication) -> Option<v1::Failure> {
    let mut failure = replication.failure.clone()?;
    if replication.phase().is_promoted() && replication.has_diverged() {
        failure.hint = format!(
            "the former source cannot be fenced from here: stop its writers, then run \
             `ratoon mirror promote {scope} --cancel`"
        );
    }
    Some(failure)
}

/// The age of a time in a row or a message of a replication, which are by the assumed clock.
pub(super) fn age(assumed_ms: u64, now: CommitTime) -> Duration {
    now.assumed - ClusterTime::from_millis(assumed_ms)
}
