//! An *archive* is a pushed mirror of one collection that keeps what its source deletes or lets expire.
//!
//! Other mirrors get the newest value of each changed key, and compare checksums to find the rest.
//! Neither works here: a record may be gone before it is sent, and the two sides differ on purpose. So an
//! archive replays the history of its source instead, like a watch:
//!
//! ```text
//!             hold                          now
//! history  ----|--- put a -- delete a -- put b -|
//! sent      content    a                   b
//! ```
//!
//! The archive's *hold* is the last index that the archive is known to have published. Garbage
//! collection at the source does not pass it, however long the archive is unreachable. An archive
//! without a position gets the content at the *first index*, at which it was created, and all puts
//! since. Its pages have only records without an expiry, so no resynchronisation can delete
//! anything.
//!
//! An archive never skips a record by itself. It stops with a failure, and keeps its hold. The operator
//! starts it again with `accept_loss` while it shows that failure:
//!
//! | failure | cause | once accepted |
//! |---|---|---|
//! | `below_gc_horizon` | it needs history from before the hold, as after a restore | it begins at the oldest readable index |
//! | `corrupt` | the content of a file is lost | it omits such files until it has caught up |

use prost::Message;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::types::{ClusterTime, Code, CollectionId, CollectionName, Failure, Index, Scope};
use ratoon_store::commits::{last_commit, time_of};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::tables::LAYERS;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::Holds;
use ratoon_store::{catalog, gaps, read};
use ratoon_watches::feed::{FeedEvent, cursor_after, record_feed};

use super::messages::{Hold, Page, PageRequest, Replication, Row};
use super::pushes::all_pushes;
use super::ranges::page_size;
use super::source::AnswerBudget;

/// Keeps the GC horizon of each source of an archive below what the archive has yet to receive.
pub fn hold_sources(view: &dyn View, holds: &mut Holds) -> Result<(), StateError> {
    for (_, row) in all_pushes(view)? {
        let Some(hold) = row.hold else { continue };
        let last_by = |ms| last_commit(view, ClusterTime::from_millis(ms));
        let limit = match last_by(hold.monotonic_ms)? {
            Some(commit) if commit.index <= hold.index => commit,
            // Later entries share the millisecond of the hold.
            _ => last_by(hold.monotonic_ms.saturating_sub(1))?.unwrap_or_default(),
        };
        let lowest = holds.horizons.entry(CollectionId(row.scope_id)).or_insert(limit);
        *lowest = limit.min(*lowest);
    }
    Ok(())
}

impl Replication {
    pub(super) fn is_archive(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.keep_deleted)
    }
}

impl Page {
    /// Whether no record can disappear because of this page.
    pub(super) fn only_adds(&self) -> bool {
        let is_lasting = |row: &Row| row.value.is_some() && row.expires.is_none();
        self.ranges.is_empty() && self.rows.iter().all(is_lasting)
    }
}

pub(super) fn new_hold(tx: &Transaction<'_>) -> Hold {
    let index = tx.index();
    Hold {
        first_index: index,
        index,
        monotonic_ms: tx.time().monotonic.as_millis(),
        skips_until: 0,
    }
}

/// Lets an archive continue without the data that its failure has reported as lost.
pub(super) fn accept_loss(
    tx: &Transaction<'_>,
    hold: &mut Hold,
    source: CollectionId,
    failure: Code,
) -> Result<(), StateError> {
    match failure {
        Code::Corrupt => hold.skips_until = tx.index(),
        Code::BelowGcHorizon => {
            rewind_hold(tx, hold, source)?;
            hold.first_index = hold.index;
        }
        _ => {}
    }
    Ok(())
}

/// Moves the hold back, so that the oldest readable history lasts until it is sent again.
pub(super) fn rewind_hold(
    tx: &Transaction<'_>,
    hold: &mut Hold,
    source: CollectionId,
) -> Result<(), StateError> {
    hold.index = hold.first_index.max(history_start(tx, source, hold.index)?);
    hold.monotonic_ms = time_of(tx, hold.index)?.monotonic.as_millis();
    Ok(())
}

pub(super) fn advance_hold(
    tx: &Transaction<'_>,
    hold: &mut Hold,
    index: Index,
) -> Result<(), StateError> {
    if hold.index < index && index < tx.index() {
        hold.index = index;
        hold.monotonic_ms = time_of(tx, index)?.monotonic.as_millis();
    }
    Ok(())
}

/// Fails if a collection is the source of an archive. Once it has lost its name, the remaining
/// records could not be sent.
pub fn require_no_archive(
    tx: &Transaction<'_>,
    name: &CollectionName,
    id: CollectionId,
) -> Result<(), RequestError> {
    let pushes = all_pushes(tx)?;
    if !pushes.iter().any(|(_, row)| row.hold.is_some() && row.scope_id == id.0) {
        return Ok(());
    }
    let message = format!("{name} is pushed to a mirror that must get all its records");
    let hint = "wait until `ratoon mirror list` shows no lag, and end it with `ratoon mirror drop`";
    Err(Failure::new(Code::HasDependants, message).hint(hint).into())
}

/// The oldest index from which the history of a collection is complete up to `held`.
fn history_start(view: &dyn View, id: CollectionId, held: Index) -> Result<Index, StateError> {
    let mut start = held;
    // Each truncation has begun a layer with a horizon of its own.
    while let Some(descriptor) = catalog::descriptor_at(view, id, start.saturating_sub(1))? {
        let Some(layer) = LAYERS.get(view, &descriptor.layer)? else { break };
        let horizon = layer.gc_horizon.index.max(layer.changes.trimmed_to);
        let is_adjacent = layer.closed_at.is_none_or(|closed| closed >= start);
        if horizon >= start || !is_adjacent || layer.is_being_removed() {
            break;
        }
        start = horizon;
    }
    Ok(start)
}

/// Builds the pages of one answer to an archive.
pub(super) struct Replay<'a> {
    pub view: &'a dyn View,
    pub scope: Scope,
    pub hold: Hold,
    /// The fields that all pages share.
    pub header: Page,
}

impl Replay<'_> {
    pub fn read(&self, request: &PageRequest) -> Result<Vec<Page>, RequestError> {
        let Some(asked) = &request.cursor else {
            // A replay that broke off at a gap would leave old values in place of the newer ones that
            // a resynchronised archive has. So it begins only if it can finish.
            let Hold { first_index, index, .. } = self.hold;
            let id = CollectionId(catalog::scope_id(self.view, &self.scope)?);
            if history_start(self.view, id, index)? > first_index {
                return Err(self.gap_after(first_index).into());
            }
            return Ok(vec![self.restart_at(first_index)?]);
        };

        let position = if asked.is_initial { asked.index } else { asked.index.saturating_sub(1) };
        // This comes first: the old cluster, before a recovery, may have had an archive of which
        // this cluster knows nothing.
        if let Some(lost) = gaps::gap_at(self.view, asked.read_at())? {
            let common =
                if self.hold.index < lost.epoch { self.hold.index } else { lost.committed };
            let restart = self.restart_at(common.min(position).max(self.hold.first_index))?;
            return Ok(vec![Page { lost_after: Some(lost.committed), ..restart }]);
        }

        // The receiver chooses only the position, and never a position before the first index.
        if position < self.hold.first_index {
            return Ok(vec![self.restart_at(self.hold.first_index)?]);
        }

        let FeedCursor { scope_id, prefix, with_content, with_previous, .. } =
            self.cursor_at(position)?;
        let cursor = FeedCursor { scope_id, prefix, with_content, with_previous, ..asked.clone() };
        match self.read_from(cursor, request) {
            Err(RequestError::Refused(failure)) if failure.code == Code::BelowGcHorizon => {
                Err(self.gap_after(position).into())
            }
            pages => pages,
        }
    }

    fn gap_after(&self, position: Index) -> Failure {
        let message = format!(
            "the history of {} no longer reaches back to index {position}, so the mirror may lack \
             records that were deleted since",
            self.scope
        );
        let hint = if position < self.hold.index {
            "restore a newer backup of the mirror, or run the same `ratoon mirror create` with --accept-loss at \
             the source to continue without them"
        } else {
            "to continue without them, drop the mirror at its source, and create it again"
        };
        Failure::new(Code::BelowGcHorizon, message).hint(hint)
    }

    /// The cursor before the content at an index. It counts as read now, so that an index in the
    /// tail of a recovery is not mistaken for an index that the recovery has lost.
    fn cursor_at(&self, index: Index) -> Result<FeedCursor, RequestError> {
        let now = cursor_after(self.view, &self.scope, read::applied(self.view)?)?;
        Ok(FeedCursor { index, with_content: true, is_initial: true, ..now })
    }

    /// A page that moves the archive to the content at an index.
    fn restart_at(&self, index: Index) -> Result<Page, RequestError> {
        Ok(Page { cursor: Some(self.cursor_at(index)?), ..self.header.clone() })
    }

    fn read_from(
        &self,
        mut cursor: FeedCursor,
        request: &PageRequest,
    ) -> Result<Vec<Page>, RequestError> {
        let size = page_size(request.page_bytes);
        let mut budget = AnswerBudget::of(request);
        let mut work_bytes = 0;
        let mut pages: Vec<Page> = Vec::new();
        loop {
            let changes = record_feed(self.view, &self.scope, &cursor, size)?;
            cursor = changes.cursor;
            // The hold must pass a deletion, too, or its space would not be freed.
            let is_due = !changes.events.is_empty();
            let rows = changes.events.into_iter().filter_map(lasting_row);
            let page = Page {
                previous: pages.last().map_or(&request.cursor, |last| &last.cursor).clone(),
                cursor: Some(cursor.clone()),
                caught_up: changes.caught_up,
                is_due,
                rows: rows.filter(|row| request.wants_type(&row.content_type)).collect(),
                ..self.header.clone()
            };
            work_bytes += changes.cost_bytes;
            budget.count_page(page.encoded_len());
            pages.push(page);
            if changes.caught_up || budget.is_spent(work_bytes) {
                return Ok(pages);
            }
        }
    }
}

/// Converts a put to a row without an expiry. Returns None for any other event.
fn lasting_row(event: FeedEvent) -> Option<Row> {
    let value = event.value?;
    Some(Row {
        collection_id: event.collection_id.0,
        key: event.key,
        value: Some(value.bytes),
        content_type: value.content_type,
        expires: None,
    })
}
