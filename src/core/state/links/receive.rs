//! The receiver's side of a link: applies one page, and publishes when nothing is missing.
//!
//! The invariant: outside the wanted ranges and the changes after the cursor, the staged content equals
//! the source. So when a page has caught up and no range is wanted, the staged content is exactly that
//! of the source at the page's index.
//!
//! The steps are in `binding.rs`, `staging.rs` and `publish.rs`.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use crate::limits::{
    CLOCK_SKEW_MS_MAX, EPOCHS_MAX, KIB, LINK_COLLECTIONS_MAX, SCAN_BOUND_BYTES_MAX,
};
use crate::proto::internal::v1::wanted_range::Kind;
use crate::proto::internal::v1::{Clock, Epoch, Link, Page};
use crate::proto::{decode_bounded, failure_to_proto, settings_from};
use crate::types::{
    CloneCollection, ClusterId, Code, Failure, Moment, Name, Scope, SettingsChange,
    validate_content_type, validate_key, validate_value,
};

use super::phase::Phase;
use super::ranges::{page_size, want};
use super::source::catalog_hash;
use super::staging::Layers;
use crate::state::apply::Execution;
use crate::state::catalog;
use crate::state::error::RequestError;
use crate::state::read::feed::cursor_after;

/// With more wanted ranges than this, whole collections are compared instead.
const WANTED_BYTES_MAX: usize = 128 * KIB;

fn validate(scope: &Scope, page: &Page, has_catalog: bool) -> Result<(), Failure> {
    for row in &page.rows {
        validate_key(&row.key)?;
        validate_value("value", row.value.as_deref().unwrap_or_default())?;
        validate_content_type(&row.content_type)?;
    }
    let (mut ids, mut names) = (BTreeSet::from([0]), BTreeSet::new());
    let mut is_valid = page.catalog.len() <= LINK_COLLECTIONS_MAX
        && (scope.name.is_none() || !has_catalog || page.catalog.len() == 1)
        && page.lineage.len() <= EPOCHS_MAX
        && page.lineage.iter().all(|epoch| epoch.cluster.len() <= size_of::<ClusterId>())
        && page.cursor.as_ref().is_none_or(|cursor| cursor.key.len() <= SCAN_BOUND_BYTES_MAX)
        && page.invalidated.len().max(page.ranges.len()) <= page_size(page.page_bytes).rows;
    for collection in &page.catalog {
        settings_from(collection.settings.clone())?;
        is_valid &= ids.insert(collection.collection_id)
            && names.insert(Name::parse("collection", &collection.name)?);
    }
    for range in page.invalidated.iter().chain(page.ranges.iter().flat_map(|sent| &sent.range)) {
        is_valid &= range.start.len().max(range.end.len()) <= SCAN_BOUND_BYTES_MAX
            && (range.end.is_empty() || range.start < range.end)
            && Kind::try_from(range.kind).is_ok();
    }
    if is_valid { Ok(()) } else { Err(malformed()) }
}

pub(super) fn malformed() -> Failure {
    Failure::new(Code::InvalidArgument, "the page of the source is malformed")
        .hint("both clusters must run the same release")
}

impl Execution<'_> {
    pub(super) fn receive(
        &mut self,
        scope: &Scope,
        link: &mut Link,
        page: &Bytes,
        age_ms: u64,
    ) -> Result<(), RequestError> {
        let page: Page = decode_bounded("page", page.clone())?;
        let has_catalog = page.catalog_hash == catalog_hash(&page.catalog);
        validate(scope, &page, has_catalog)?;
        link.failure = None;
        link.contact_ms = self.time().assumed_ms;
        if link.phase().is_promoted() {
            return self.receive_fence(scope, link, &page);
        }
        // A page has a lineage only if the source is not in the epoch that the request named.
        let is_first_contact = link.lineage.is_empty();
        let has_lineage = !page.lineage.is_empty();
        match (is_first_contact, has_lineage) {
            (true, true) => link.lineage = page.lineage.clone(),
            (true, false) => return Err(malformed().into()),
            (false, true) => return self.follow_new_epoch(scope, link, page.lineage),
            // The epoch of a failback is this cluster's own, so no other source can be in it.
            (false, false) if link.phase().is_fenced() => return Err(self.diverged(scope)),
            (false, false) => {}
        }
        // A page of another answer lacks the catalog if an earlier page of that answer had it.
        let knows_catalog = has_catalog || page.catalog_hash == link.catalog_hash;
        if page.previous != link.cursor || !knows_catalog {
            let message = "the page does not continue the last one";
            return Err(Failure::new(Code::ConditionFailed, message).into());
        }
        self.apply_page(scope, link, &page, age_ms)
    }

    /// After a forced promotion, a page only says whether the former source is fenced.
    fn receive_fence(
        &self,
        scope: &Scope,
        link: &mut Link,
        page: &Page,
    ) -> Result<(), RequestError> {
        if !page.is_fenced && !page.lineage.is_empty() {
            return Err(self.diverged(scope));
        }
        link.set_phase(&Phase::ForcePromoted { is_fencing: !page.is_fenced });
        Ok(())
    }

    fn apply_page(
        &mut self,
        scope: &Scope,
        link: &mut Link,
        page: &Page,
        age_ms: u64,
    ) -> Result<(), RequestError> {
        let source_time = page.time.filter(|_| page.catalog_hash != 0).ok_or_else(malformed)?;
        let offset = *link.offset.get_or_insert_with(|| self.offset_from(source_time));
        let time = offset.commit_time(source_time, page.unix_ms);
        if page.catalog_hash != link.catalog_hash {
            self.bind_members(scope, link, page)?;
        }
        let layers = link.members.iter().map(|member| (member.source_id(), member.layer));
        let layers: Layers = layers.filter(|(id, _)| *id > 0).collect();
        link.want_invalidated(&layers, page);
        self.stage_rows(link, &layers, page)?;
        self.compare_sums(link, &layers, page, time)?;
        self.want_own_changes(scope, link)?;
        link.note_position(page);
        if page.caught_up && !link.wants_before(Kind::Verify) {
            self.publish(scope, link, time)?;
            self.note_published(link, page, age_ms);
            let next = link.phase().after_publication(page.is_fenced);
            self.enter_phase(scope, link, &next)?;
        }
        Ok(())
    }

    /// Clusters whose clocks agree use the same expiry times. Otherwise each record keeps the time to
    /// live that it had left.
    fn offset_from(&self, source_time: Clock) -> Clock {
        let offset = source_time.to_lineage(self.time().deadline(0));
        let is_small =
            offset.ms.unsigned_abs() <= CLOCK_SKEW_MS_MAX && offset.assumed_ahead_ms == 0;
        if is_small { Clock::default() } else { offset }
    }

    fn diverged(&self, scope: &Scope) -> RequestError {
        let message = format!(
            "the source is not the one that {scope} came from: it was created anew, it belongs to \
             another cluster, or it has missed a promotion"
        );
        let hint = match catalog::scope_id(&self.transaction, scope) {
            Ok(id) => {
                format!("to replace the content of {scope}, start again with --overwrite {id}")
            }
            Err(_) => format!("run `ratoon mirror drop {scope}`, and start again"),
        };
        Failure::new(Code::Diverged, message).hint(hint).into()
    }

    /// The source is in another epoch than this link.
    fn follow_new_epoch(
        &mut self,
        scope: &Scope,
        link: &mut Link,
        lineage: Vec<Epoch>,
    ) -> Result<(), RequestError> {
        let Some([next, later @ ..]) = lineage.strip_prefix(&link.lineage[..]) else {
            return Err(self.diverged(scope));
        };
        link.forget_position();
        let phase = link.phase();
        link.set_phase(&phase.clone().after_new_epoch());
        if phase.is_fenced() {
            self.update_reasons(link)?;
            if self.has_changed(scope, next.previous_index)? {
                link.lost = self.clone_lost(scope)?.to_string();
            }
            // Only after a single promotion do the feeds of both sides name all differences.
            if later.is_empty() {
                link.from_index = next.opened_index;
                link.tail = Some(cursor_after(&self.transaction, scope, next.previous_index)?);
            }
        } else if phase.is_mirror()
            && link.lost.is_empty()
            && link.changed_index > next.previous_index
        {
            // This mirror was ahead of the one that was promoted.
            link.lost = self.clone_lost(scope)?.to_string();
        }
        link.changed_index = 0;
        link.lineage = lineage;
        link.is_current = false;
        link.verified_ms = 0;
        Ok(())
    }

    /// Keeps the content of a scope, whose last writes the new source does not have.
    fn clone_lost(&mut self, scope: &Scope) -> Result<Scope, RequestError> {
        let free = |text: String| {
            let name = Name::parse("clone", &text).ok()?;
            let lost = match scope.name {
                Some(_) => Scope::from(&scope.with_name(name)),
                None => Scope::from(&name),
            };
            catalog::scope_id(&self.transaction, &lost).is_err().then_some(lost)
        };
        let (name, index) = (scope.name.as_ref().unwrap_or(&scope.namespace), self.index());
        let names =
            [format!("{name}.lost"), format!("{name}.lost-{index}"), format!("lost-{index}")];
        let lost = names.into_iter().find_map(free);
        let lost =
            lost.ok_or_else(|| Failure::new(Code::AlreadyExists, "no name is free for a clone"))?;
        match scope.collection().zip(lost.collection()) {
            Some((source, target)) => {
                let (moment, settings) = (Moment::Now, SettingsChange::default());
                self.clone_collection(&CloneCollection { source, moment, target, settings })?
            }
            None => self.clone_namespace(&scope.namespace, &lost.namespace, &Moment::Now)?,
        };
        Ok(lost)
    }
}

impl Link {
    /// Wants the ranges that the source has deleted or replaced, or everything after a gap.
    fn want_invalidated(&mut self, layers: &Layers, page: &Page) {
        for range in
            page.invalidated.iter().filter(|range| layers.contains_key(&range.collection_id))
        {
            want(&mut self.wanted, range.clone());
        }
        let wanted_bytes = || self.wanted.iter().map(Message::encoded_len).sum::<usize>();
        if page.has_gap || (!page.invalidated.is_empty() && wanted_bytes() > WANTED_BYTES_MAX) {
            // A first copy keeps its place after a gap, because copying is faster than comparing.
            let keeps_copies = wanted_bytes() <= WANTED_BYTES_MAX;
            self.wanted.retain(|range| keeps_copies && range.end.is_empty());
            self.want_all(Kind::Compare);
        }
    }

    /// Records how far a page has brought the link, and what it says about the source.
    fn note_position(&mut self, page: &Page) {
        self.cursor = page.cursor.clone();
        self.contact_index = page.index;
        self.source_records = page.source_records;
        self.source_bytes = page.source_bytes;
        if page.cursor.is_none() {
            self.moment_index = page.index;
        }
        self.source_has_ended = page.has_ended && self.phase() == Phase::Mirror;
        if self.source_has_ended {
            let failure =
                Failure::new(Code::MirrorBehind, "the source is fenced, and gets no more writes")
                    .hint("run `ratoon mirror create` with the cluster that has taken over");
            self.failure = Some(failure_to_proto(&failure));
        }
    }
}
