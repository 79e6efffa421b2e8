//! The state of *replication* between clusters. A replication copies a *scope* (a collection or a
//! namespace) from another cluster, the *source*: once, or continuously as a *mirror*.
//! docs/internals/replication.md explains the protocol.
//!
//! The receiver stores all progress in one row, `Replication`, and repeats three steps:
//!
//! 1. The row determines the next request (`status.rs`).
//! 2. Any node of the source answers with *pages*, batches of changed records (`source.rs`).
//! 3. One log entry applies a page, and updates the row (`receive.rs`).
//!
//! This file stores the rows of replications and remotes, and is the entry point of step 3.
//!
//! - A *remote* is a row with the addresses of another cluster and the key to call it.
//! - A replication's *step* is the log index of its last change. An answer is accepted only at the
//!   step at which it was requested.
//! - A *slot* makes the source retain its change feed until the receiver has read it.
//! - A *fenced* source refuses writes, so that a mirror can be promoted to accept them
//!   (`phase.rs`).

pub(crate) mod archive;
mod binding;
pub(crate) mod failover;
mod members;
pub mod messages;
mod phase;
mod publish;
pub(crate) mod pushes;
pub(crate) mod quota;
mod ranges;
mod receive;
pub(crate) mod reservations;
pub(crate) mod rest;
mod senders;
pub mod source;
mod staging;
pub(crate) mod start;
pub mod status;
pub(crate) mod upload;
mod without_files;

use prost::Message;
use ratoon_api::limits::VALUE_BYTES_MAX;
use ratoon_model::kv::View;
use ratoon_model::limits::{REPLICATION_COLLECTIONS_MAX, REPLICATIONS_MAX};
use ratoon_model::proto::internal::v1::{ReceivePage, ReplicationProgress};
use ratoon_model::proto::v1;
use ratoon_model::types::{ClusterTime, Code, CollectionName, Failure, Index, Name, Scope};
use ratoon_store::error::{RequestError, StateError, limit_reached};
use ratoon_store::stored::{CollectionEntry, FreezeReason, Freshness, Upstream};
use ratoon_store::tables::{COLLECTIONS, UPSTREAMS};
use ratoon_store::transaction::Transaction;
use ratoon_watches::feed::scope_hash;

use self::failover::fail_replication;
use self::messages::Replication;
use crate::state::messages::Published;
use crate::tables::{REMOTES, REPLICATIONS};

pub use pushes::{PushTarget, list_pushes, needs_operator, push_row, pushed_mirrors};
pub use rest::heartbeat_of;
pub use senders::writers_of;
pub use source::{
    Preparation, is_idle, prepare, read_pages, read_pushed_pages, require_own_slot,
    restrict_to_push,
};
pub use status::{
    active_replications, following_request, is_disconnection, is_same_request, list_remotes,
    list_replications, may_answer_ahead, next_request, remote, request_after, step_of_copy,
};
pub use upload::UploadPages;

const REMOTES_MAX: usize = 1_000;
/// Size of the stored state of a replication.
const REPLICATION_BYTES_MAX: usize = VALUE_BYTES_MAX;
/// The work for each byte of that state: it is decoded, encoded and written, in many small fields.
const ROW_WORK_FACTOR: usize = 16;

pub fn find_replication(view: &dyn View, scope: &Scope) -> Result<Option<Replication>, StateError> {
    REPLICATIONS.get(view, scope)
}

/// Writes a replication, and what the store must know of it.
pub fn store_replication(tx: &mut Transaction<'_>, scope: &Scope, replication: &Replication) {
    let content = replication.published_in_epoch().map(|published| {
        let Published { index, source_index, at_ms, age_ms, term, .. } = published;
        Freshness { index, source_index, at: ClusterTime::from_millis(at_ms), age_ms, term }
    });
    let upstream = Upstream {
        is_read_only: replication.is_read_only(),
        is_updating: replication.updates_collections(),
        source_has_ended: replication.source_has_ended,
        content,
    };
    UPSTREAMS.put(tx, scope, &upstream);
    REPLICATIONS.put(tx, scope, replication);
}

fn delete_replication(tx: &mut Transaction<'_>, scope: &Scope) {
    UPSTREAMS.delete(tx, scope);
    REPLICATIONS.delete(tx, scope);
}

fn require_replication(view: &dyn View, scope: &Scope) -> Result<Replication, RequestError> {
    find_replication(view, scope)?.ok_or_else(|| {
        let message = format!("{scope} is not a mirror or a copy of another cluster");
        Failure::new(Code::ReplicationNotFound, message).into()
    })
}

/// A `filter_map` over the replications of a namespace, or of all. Only one replication is in
/// memory at a time.
fn select_replications<T>(
    view: &dyn View,
    namespace: Option<&Name>,
    select: impl Fn(Scope, Replication) -> Option<T>,
) -> Result<Vec<T>, StateError> {
    let mut selected = Vec::new();
    for row in REPLICATIONS.in_namespace(namespace).rows(view) {
        let (scope, replication) = row?;
        selected.extend(select(scope, replication));
    }
    Ok(selected)
}

/// The existing collections of a scope.
fn collections_of(
    view: &dyn View,
    scope: &Scope,
) -> Result<Vec<(CollectionName, CollectionEntry)>, RequestError> {
    if let Some(name) = scope.collection() {
        let entry = COLLECTIONS.get(view, &name)?;
        return Ok(entry.map(|entry| (name, entry)).into_iter().collect());
    }
    let all =
        COLLECTIONS.with_prefix(&scope.namespace).rows(view).take(REPLICATION_COLLECTIONS_MAX + 1);
    let all: Vec<_> = all.collect::<Result<_, _>>()?;
    if all.len() > REPLICATION_COLLECTIONS_MAX {
        let message = format!("{scope} has more than {REPLICATION_COLLECTIONS_MAX} collections");
        return Err(Failure::new(Code::LimitReached, message).into());
    }
    Ok(all)
}

/// The name of the slot that a source keeps for the receiver with this cluster id and scope.
fn slot_name(cluster: &[u8], scope: &Scope) -> Name {
    let name = format!("replication-{:016x}", scope_hash(cluster, scope));
    Name::parse("watch", &name).expect("digits are valid in a name")
}

fn refused(message: String, hint: impl Into<String>) -> RequestError {
    Failure::new(Code::ReplicationRefused, message).hint(hint).into()
}

impl Replication {
    fn is_read_only(&self) -> bool {
        self.phase().is_read_only()
    }

    /// Whether the replication still has requests for its source: for records, or for a fence.
    fn is_active(&self) -> bool {
        let phase = self.phase();
        (phase.is_receiving() && !self.has_diverged() && !self.is_paused) || phase.is_fencing()
    }

    /// Whether the source has turned out to have a diverged history. The replication then stops
    /// until an operator acts, because a later retry might no longer detect the difference.
    fn has_diverged(&self) -> bool {
        !self.phase().is_fenced()
            && self.failure.as_ref().is_some_and(|failure| failure.code == Code::Diverged.as_str())
    }

    /// The name of the remote. It is empty for a push, in which the source makes the calls.
    fn remote(&self) -> &str {
        self.options.as_ref().map_or("", |options| &options.remote)
    }

    fn is_pushed_mirror(&self) -> bool {
        self.phase().is_mirror() && self.remote().is_empty()
    }

    fn freeze_reason(&self) -> FreezeReason {
        self.phase().freeze_reason()
    }

    /// Forgets the position in the source, so that everything is compared with it.
    fn forget_position(&mut self) {
        self.cursor = None;
        self.tail = None;
        self.from_index = 0;
        self.revision_index = 0;
        self.catalog_hash = 0;
        self.wanted.clear();
        for member in &mut self.members {
            member.source.get_or_insert_default().collection_id = 0;
        }
    }

    /// The slot that the source would have in this cluster if it became a mirror of this scope.
    fn slot_of_source(&self, scope: &Scope) -> Option<CollectionName> {
        let source = self.options.as_ref()?.source.parse().ok()?;
        Some(scope.with_name(slot_name(&self.lineage.last()?.cluster, &source)))
    }
}

/// Adds or replaces a remote. A remote without endpoints is removed.
pub fn set_remote(
    tx: &mut Transaction<'_>,
    name: &Name,
    new: &v1::Remote,
    replace: bool,
) -> Result<(), RequestError> {
    if new.endpoints.is_empty() {
        return remove_remote(tx, name);
    }

    let view = &tx.rows;
    let known = REMOTES.get(view, name)?;
    // A replacement without a client comes from a node, which stores what the other cluster has
    // announced. It must not undo an operator's change of the key, or a removal.
    let is_announcement = replace && tx.client.is_none();
    if is_announcement && known.as_ref().is_none_or(|known| known.key_pem != new.key_pem) {
        let message = format!("the remote {name} was replaced or removed meanwhile");
        return Err(Failure::new(Code::ConditionFailed, message).into());
    }

    match known {
        Some(known) if !replace && known != *new => {
            let failure = Failure::new(Code::AlreadyExists, format!("there is a remote {name}"));
            return Err(failure
                .hint("--replace changes its key, and `ratoon remote set` its options")
                .into());
        }
        None if REMOTES.scan().rows(view).count() >= REMOTES_MAX => {
            return Err(limit_reached("remotes", REMOTES_MAX as u64).into());
        }
        _ => REMOTES.put(tx, name, new),
    }
    tx.starts_work = true;
    Ok(())
}

/// Changes the endpoints and the heartbeat of a remote, as far as `new` has them.
pub fn update_remote(
    tx: &mut Transaction<'_>,
    name: &Name,
    new: v1::Remote,
) -> Result<(), RequestError> {
    let mut updated = remote(tx, name.as_str())?;
    if !new.endpoints.is_empty() {
        updated.endpoints = new.endpoints;
    }
    if new.heartbeat_ms != 0 {
        updated.heartbeat_ms = new.heartbeat_ms;
    }
    REMOTES.put(tx, name, &updated);
    tx.starts_work = true;
    Ok(())
}

fn remove_remote(tx: &mut Transaction<'_>, name: &Name) -> Result<(), RequestError> {
    // This fails if there is no such remote.
    remote(tx, name.as_str())?;
    let scope_if_needing_remote = |scope, replication: Replication| {
        let will_call = replication.is_active() || replication.is_paused;
        (will_call && replication.remote() == name.as_str()).then_some(scope)
    };
    if let Some(scope) = select_replications(tx, None, scope_if_needing_remote)?.first() {
        return Err(refused(format!("{scope} needs the remote {name}"), ""));
    }
    let pushed = pushes::all_pushes(tx)?;
    if let Some((target, _)) =
        pushed.iter().find(|(target, row)| row.is_mirror() && target.remote == *name)
    {
        return Err(refused(format!("the mirror {target} needs the remote {name}"), ""));
    }
    REMOTES.delete(tx, name);
    Ok(())
}

/// Lets the cluster call a remote again. A cluster that was restored from a backup calls no
/// remote until an operator resumes that remote.
pub fn resume_remote(tx: &mut Transaction<'_>, name: &Name) -> Result<(), RequestError> {
    let resumed = v1::Remote { is_suspended: false, ..remote(tx, name.as_str())? };
    REMOTES.put(tx, name, &resumed);
    tx.starts_work = true;
    Ok(())
}

pub fn receive_page(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    message: &ReceivePage,
) -> Result<(), RequestError> {
    let ReceivePage { step, wire_bytes, .. } = message;
    let mut replication = replication_at(tx, scope, *step)?;
    let received = replication.received.get_or_insert_default();
    received.wire_bytes = received.wire_bytes.saturating_add(*wire_bytes);
    replication.awaited = None;
    receive::receive(tx, scope, &mut replication, message)?;
    put_replication(tx, scope, replication)?;
    Ok(())
}

/// Records the progress of a running transfer, for the status. It does not change the step, so
/// the awaited page is still accepted.
pub fn note_replication_progress(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    progress: &ReplicationProgress,
) -> Result<(), RequestError> {
    let ReplicationProgress { step, awaited, new_bytes, .. } = progress;
    let awaited = awaited.unwrap_or_default();
    let mut replication = replication_at(tx, scope, *step)?;
    replication.contact_ms = tx.time().assumed.as_millis();
    // Arriving bytes prove that the connection works, so only a failure to connect is cleared.
    replication.failure.take_if(|failure| Code::parse(&failure.code).is_some_and(is_disconnection));
    replication.awaited = Some(awaited);
    // The bytes of a page are counted later, by `receive_page`.
    if awaited.is_files {
        let received = replication.received.get_or_insert_default();
        received.wire_bytes = received.wire_bytes.saturating_add(*new_bytes);
    }
    store_replication(tx, scope, &replication);
    Ok(())
}

/// Records why no page could be received, or why a finished copy could not be run again.
pub fn note_replication_failure(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    step: Index,
    failure: &Failure,
) -> Result<(), RequestError> {
    let is_refused_repetition = step_of_copy(tx, scope)? == Some(step);
    let replication = if is_refused_repetition {
        require_replication(tx, scope)?
    } else {
        replication_at(tx, scope, step)?
    };
    fail_replication(tx, scope, replication, failure)?;
    Ok(())
}

/// Reads the row of a replication. Fails unless it waits for an answer to the request of this
/// step.
fn replication_at(
    tx: &Transaction<'_>,
    scope: &Scope,
    step: Index,
) -> Result<Replication, RequestError> {
    let replication = require_replication(tx, scope)?;
    // The sender of a push decides how large the row is.
    tx.work_bytes.add(replication.encoded_len() * ROW_WORK_FACTOR);
    replication.require_feeder(tx, scope)?;
    // The leader fetches the pages of a remote. A client may only send the pages of a push.
    let is_client_posing_as_remote = tx.client.is_some() && !replication.remote().is_empty();
    if replication.step != step || !replication.is_active() || is_client_posing_as_remote {
        let message = format!("the replication of {scope} does not expect this page");
        return Err(Failure::new(Code::ConditionFailed, message).hint("start again").into());
    }
    Ok(replication)
}

fn require_space_for_replication(
    tx: &Transaction<'_>,
    replication: &Replication,
) -> Result<(), RequestError> {
    let count = REPLICATIONS.scan().range.map(tx, |_, _| Ok(())).count();
    // A fence is exempt, so that other replications cannot prevent a promotion.
    if count >= REPLICATIONS_MAX && !replication.phase().is_fenced() {
        let message = format!("a cluster has at most {REPLICATIONS_MAX} replications");
        let hint = "`ratoon mirror drop` removes the replication of a copy, but keeps its content";
        return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
    }
    Ok(())
}

/// Stores the row of a replication with a new step, so answers to its earlier requests are
/// refused.
fn put_replication(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: Replication,
) -> Result<(), RequestError> {
    let is_new = replication.step == 0;
    if is_new {
        require_space_for_replication(tx, &replication)?;
    }
    if replication.encoded_len() > REPLICATION_BYTES_MAX {
        let message = format!(
            "the state of the replication of {scope} exceeds {REPLICATION_BYTES_MAX} bytes"
        );
        return Err(Failure::new(Code::BatchTooLarge, message).into());
    }
    let replication = Replication { step: tx.index(), ..replication };
    store_replication(tx, scope, &replication);
    Ok(())
}
