//! Applies the command that starts a *replication*. A replication copies a *scope* (a collection or
//! a namespace) from a *source* in another cluster: once, in a *fetch*, or continuously, as a
//! *mirror*.
//!
//! The command never replaces local records without permission:
//!
//! | the local scope | result |
//! |---|---|
//! | has no collections | the replication starts |
//! | has the id that `--overwrite` names | the replication starts over, and replaces the content |
//! | has *diverged*: its source has another history | refused |
//! | keeps deleted records, and the new replication would not | refused |
//! | may have files, and the new replication would leave them out | refused |
//! | came from other clusters than the new pushed mirror (`senders.rs`) | refused |
//! | is read-only because of an earlier replication | the replication continues |
//! | is an earlier copy, and was not written since | the replication continues |
//! | anything else | refused |
//!
//! A replication that continues keeps its *position*, which is how far it has read the source's
//! changes, unless it now has another source or copies a fixed revision. It also keeps its
//! *lineage*, the list of the clusters that have accepted writes for the data.

use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Failure, Scope};
use ratoon_store::error::RequestError;
use ratoon_store::transaction::Transaction;
use ratoon_store::{catalog, protection};
use ratoon_watches::feed::has_changed;

use super::members::{freeze, update_reasons};
use super::messages::Replication;
use super::phase::{Phase, Purpose};
use super::receive::diverged;
use super::reservations::reserved;
use super::senders::extend_histories;
use super::{collections_of, find_replication, put_replication, status};

pub fn start_replication(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    options: &v1::StartReplicationRequest,
) -> Result<(), RequestError> {
    protection::require_unprotected(tx, &scope.namespace)?;
    if !options.remote.is_empty() {
        // This fails if there is no such remote.
        status::remote(tx, &options.remote)?;
    }
    let mut replication = find_replication(tx, scope)?.unwrap_or_default();
    let options = &replication.admit_start(tx, scope, options.clone())?;
    let is_foreign = replication.is_foreign_start(options);
    let old = replication.options.replace(options.clone()).unwrap_or_default();
    let is_same_source = old.source == options.source && old.revision == options.revision;
    let has_diverged = replication.has_diverged() && is_same_source && old.remote == options.remote;
    replication.failure = None;
    replication.is_paused = false;
    replication.contact_ms = tx.time().assumed.as_millis();

    let phase = replication.phase();
    let purpose = if options.mirror { Purpose::Mirror } else { Purpose::Fetch };
    let has_same_files = old.without_files == options.without_files;
    if phase == Phase::Fetching && purpose == Purpose::Fetch && is_same_source && has_same_files {
        // An interrupted fetch resumes where it stopped.
        return put_replication(tx, scope, replication);
    }
    if !phase.may_start(purpose) {
        return Err(reserved(scope, &replication).into());
    }
    let is_replaced = is_replaced(tx, scope, &replication, options.overwrite, has_diverged)?;
    if is_replaced {
        replication.forget_source();
    } else if old.keep_deleted
        && !options.keep_deleted
        && let Ok(id) = catalog::scope_id(tx, scope)
    {
        let message = format!("{scope} keeps records that its source has deleted");
        let hint = format!("pass --keep-deleted, or give them up with --overwrite {id}");
        return Err(Failure::new(Code::AlreadyExists, message).hint(hint).into());
    } else if is_foreign {
        return Err(diverged(tx, scope));
    } else if options.without_files
        && !old.without_files
        && let Ok(id) = catalog::scope_id(tx, scope)
    {
        let message = format!("{scope} would lose its files");
        let hint = format!("omit --without-files, or give them up with --overwrite {id}");
        return Err(Failure::new(Code::AlreadyExists, message).hint(hint).into());
    }
    if !has_same_files {
        // Everything is compared again, and until then the content is not fit for a promotion.
        replication.forget_position();
        replication.is_current = false;
    }
    if old.revision.is_some() || options.revision.is_some() {
        // The offset between the clusters' clocks is measured against the copied revision, so
        // it is only valid for that revision.
        replication.offset = None;
    }
    if !is_same_source || options.revision.is_some() || old.keep_deleted != options.keep_deleted {
        replication.forget_position();
    }

    let was_frozen = phase.is_read_only();
    replication.set_phase(&phase.after_start(purpose, is_replaced));
    replication.received = None;
    replication.awaited = None;
    if !was_frozen {
        freeze(tx, scope, &mut replication)?;
    }
    update_reasons(tx, &replication)?;
    let has_new_feeder = !was_frozen || old.pushed_by != options.pushed_by;
    if has_new_feeder && ![tx.client_name(), ""].contains(&&*options.pushed_by) {
        extend_histories(tx, scope)?;
    }
    put_replication(tx, scope, replication)
}

/// Decides by the table in the module comment. Returns true if the replication starts over, and
/// false if it continues. `overwrite` is the id of the scope that the client has agreed to
/// replace, or 0.
fn is_replaced(
    tx: &Transaction<'_>,
    scope: &Scope,
    replication: &Replication,
    overwrite: u64,
    has_diverged: bool,
) -> Result<bool, RequestError> {
    if collections_of(tx, scope)?.is_empty() {
        // No records can be lost. Only a replication that is still running keeps its state.
        return Ok(overwrite > 0 || !replication.is_read_only());
    }

    let id = catalog::scope_id(tx, scope)?;
    if overwrite == id {
        return Ok(true);
    }

    let refusal = |code, problem: &str| overwrite_refusal(scope, replication, id, code, problem);
    if overwrite > 0 {
        return Err(refusal(Code::AlreadyExists, &format!("does not have the id {overwrite}")));
    }
    if has_diverged {
        return Err(refusal(Code::Diverged, "has diverged from its source"));
    }
    if replication.is_read_only() {
        return Ok(false);
    }

    // A writable scope can only continue an earlier copy, and only if it was not written since.
    let (Phase::Copy, Some(published)) = (replication.phase(), &replication.published) else {
        return Err(refusal(Code::AlreadyExists, "exists already, and accepts writes"));
    };
    if has_changed(tx, scope, published.index)? {
        return Err(refusal(Code::Diverged, "was changed here after it was copied"));
    }
    Ok(false)
}

fn overwrite_refusal(
    scope: &Scope,
    replication: &Replication,
    id: u64,
    code: Code,
    problem: &str,
) -> RequestError {
    let mut hint = format!("choose another name, or replace its content with --overwrite {id}");
    let is_mirror = replication.options.as_ref().is_some_and(|options| options.mirror);
    if code == Code::AlreadyExists && is_mirror {
        hint += &format!("; for a failback, first run `ratoon mirror fence {scope}`");
    }
    Failure::new(code, format!("{scope} {problem}")).hint(hint).into()
}

impl Replication {
    /// Clears all state about the source, so that its next answer is treated like the first.
    fn forget_source(&mut self) {
        self.forget_position();
        self.lineage.clear();
        self.offset = None;
        self.published = None;
        self.is_current = false;
        self.changed_index = 0;
    }
}
