//! The receiver's side of a link: applies one page, and publishes when nothing is missing.
//!
//! The invariant: outside the wanted ranges and the changes after the cursor, the staged content equals
//! the source. So when a page has caught up and no range is wanted, the staged content is exactly that
//! of the source at the page's index.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;

use crate::codec::stored::{CommitTime, Layer};
use crate::limits::{
    BATCH_READ_BYTES_MAX, CLOCK_SKEW_MS_MAX, EPOCHS_MAX, KIB, LINK_COLLECTIONS_MAX, LINK_VERIFY_MS,
    SCAN_BOUND_BYTES_MAX, SCAN_PAGE_READ_BYTES_MAX,
};
use crate::proto::internal::v1::link::Role;
use crate::proto::internal::v1::wanted_range::Kind;
use crate::proto::internal::v1::{
    Clock, Epoch, Link, Member, Page, Published, SourceCollection, WantedRange,
};
use crate::proto::v1::event::Kind as Event;
use crate::proto::{decode_bounded, failure_to_proto, settings_from};
use crate::types::{
    CloneCollection, ClusterId, Code, CollectionId, CollectionName, Failure, LayerId, Moment, Name,
    Scope, SettingsChange,
};
use ratoon_api::files::{chunks_of, content_bytes};

use super::ranges::{REFINED_SIZE, RangeRead, RangeSum, advance, page_size, want};
use super::source::catalog_hash;
use crate::state::apply::Execution;
use crate::state::catalog;
use crate::state::collections::{default_settings, updated_settings};
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::read::feed::{cursor_after, feed};
use crate::state::read::lookup::Value;
use crate::state::read::read_view::{BEFORE_EXPIRY, ReadView};
use crate::state::read::{ScanBudget, list_tags};
use crate::state::write::Values;
use crate::types::{validate_content_type, validate_key, validate_value};

/// With more wanted ranges than this, whole collections are compared instead.
const WANTED_BYTES_MAX: usize = 128 * KIB;
/// The changes of its own that a failback asks for at once.
const TAIL_SIZE: ScanBudget = ScanBudget { rows: 1_000, bytes: 512 * KIB as u64 };
/// For each row that a page may have, the receiver reads this many of its own: to find what a copied
/// range no longer has, and to compute sums.
const COPY_READS_PER_ROW: usize = 3;
const SUM_READS_PER_ROW: usize = 48;

/// A client that pushes creates layers no faster than it could create collections.
const NEW_LAYER_COST_BYTES: usize = 256 * KIB;

/// The layers of a link's members, by the id of their source.
type Layers = BTreeMap<CollectionId, LayerId>;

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
    match is_valid {
        true => Ok(()),
        false => Err(malformed()),
    }
}

fn malformed() -> Failure {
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
        (link.failure, link.contact_ms) = (None, self.time().assumed_ms);
        if link.role() == Role::Promoted {
            link.fencing = !page.is_fenced;
            return if link.fencing && !page.lineage.is_empty() {
                Err(self.diverged(scope))
            } else {
                Ok(())
            };
        }
        match (link.lineage.is_empty(), page.lineage.is_empty()) {
            (true, false) => link.lineage = page.lineage.clone(),
            (false, false) => return self.follow_new_epoch(scope, link, page.lineage),
            (true, true) => return Err(malformed().into()),
            (false, true) if link.is_fenced => return Err(self.diverged(scope)),
            (false, true) => {}
        }
        // A page of another answer lacks the catalog if an earlier page of that answer had it.
        if page.previous != link.cursor || !(has_catalog || page.catalog_hash == link.catalog_hash)
        {
            return Err(Failure::new(
                Code::ConditionFailed,
                "the page does not continue the last one",
            )
            .into());
        }
        self.apply_page(scope, link, &page, age_ms)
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
        for range in page.invalidated.iter().filter(|it| layers.contains_key(&it.collection_id)) {
            want(&mut link.wanted, range.clone());
        }
        let wanted_bytes = || link.wanted.iter().map(Message::encoded_len).sum::<usize>();
        if page.has_gap || (!page.invalidated.is_empty() && wanted_bytes() > WANTED_BYTES_MAX) {
            // A first copy keeps its place after a gap, because copying is faster than comparing.
            let keeps_copies = wanted_bytes() <= WANTED_BYTES_MAX;
            link.wanted.retain(|range| keeps_copies && range.end.is_empty());
            link.want_all(Kind::Compare);
        }
        self.stage_rows(link, &layers, page)?;
        self.compare_sums(link, &layers, page, time)?;
        self.want_own_changes(scope, link)?;
        (link.cursor, link.contact_index) = (page.cursor.clone(), page.index);
        (link.source_records, link.source_bytes) = (page.source_records, page.source_bytes);
        if page.cursor.is_none() {
            link.moment_index = page.index;
        }
        link.source_has_ended = page.has_ended && link.role() == Role::Mirror && !link.fencing;
        if link.source_has_ended {
            let failure =
                Failure::new(Code::MirrorBehind, "the source is fenced, and gets no more writes")
                    .hint("run `ratoon mirror create` with the cluster that has taken over");
            link.failure = Some(failure_to_proto(&failure));
        }
        if page.caught_up && !link.wants_before(Kind::Verify) {
            self.publish(scope, link, time)?;
            self.note_published(link, page, age_ms);
            if link.fencing && page.is_fenced {
                self.enter_phase(scope, link, &super::phase::Phase::Promoted)?;
            }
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
        if std::mem::take(&mut link.is_fenced) {
            self.update_reasons(link)?;
            if self.has_changed(scope, next.previous_index)? {
                link.lost = self.clone_lost(scope)?.to_string();
            }
            if later.is_empty() {
                link.from_index = next.opened_index;
                link.tail = Some(cursor_after(&self.transaction, scope, next.previous_index)?);
            }
        } else if link.role() == Role::Mirror
            && link.lost.is_empty()
            && link.changed_index > next.previous_index
        {
            // This mirror was ahead of the one that was promoted.
            link.lost = self.clone_lost(scope)?.to_string();
        }
        link.changed_index = 0;
        (link.lineage, link.is_current, link.fencing, link.verified_ms) =
            (lineage, false, false, 0);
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

    /// Finds a member for each collection of the source: by its id, else by its name, else a new one.
    fn bind_members(
        &mut self,
        scope: &Scope,
        link: &mut Link,
        page: &Page,
    ) -> Result<(), RequestError> {
        // At the beginning of a failback, the changes of both sides name all differences.
        let is_failback = link.tail.is_some() && link.catalog_hash == 0;
        link.catalog_hash = page.catalog_hash;
        let mut unbound = BTreeMap::new();
        for source in &page.catalog {
            let name = scope.name.as_ref().map_or(source.name.clone(), Name::to_string);
            unbound.insert(source.collection_id, SourceCollection { name, ..source.clone() });
        }
        link.wanted.retain(|range| unbound.contains_key(&range.collection_id));
        for member in &mut link.members {
            let source = member.source.get_or_insert_default();
            let gone = || SourceCollection { collection_id: 0, ..source.clone() };
            *source = unbound.remove(&source.collection_id).unwrap_or_else(gone);
        }
        for (id, source) in unbound {
            let mut known = link.members.iter_mut().flat_map(|member| &mut member.source);
            if let Some(known) = known.find(|it| it.collection_id == 0 && it.name == source.name) {
                *known = source;
                if !is_failback {
                    want(&mut link.wanted, WantedRange::whole(Kind::Compare, id));
                }
                continue;
            }
            if !source.begins_empty {
                want(&mut link.wanted, WantedRange::whole(Kind::Copy, id));
                want(&mut link.wanted, WantedRange::whole(Kind::Prove, id));
            }
            self.work_bytes.update(|bytes| bytes + NEW_LAYER_COST_BYTES);
            let id = self.new_id()?;
            let settings = source.settings.clone().unwrap_or_default();
            let mut layer = self.new_layer(id, updated_settings(default_settings(), &settings));
            layer.changes.trimmed_to = u64::MAX;
            self.cut(id, &mut layer, link.freeze_reason(), BEFORE_EXPIRY);
            self.put_layer(id, &layer)?;
            link.members.push(Member { layer: id, source: Some(source), is_hidden: true });
        }
        for member in link.members.extract_if(.., |it| it.is_hidden && it.source_id() == 0) {
            self.release_member(&member)?;
        }
        Ok(())
    }

    /// Writes the rows of a page, and deletes what its copied ranges do not have.
    fn stage_rows(
        &mut self,
        link: &mut Link,
        layers: &Layers,
        page: &Page,
    ) -> Result<(), RequestError> {
        let (offset, mut values) =
            (link.offset.unwrap_or_default(), BTreeMap::<LayerId, Values>::new());
        for row in &page.rows {
            if let Some(value) = &row.value {
                self.require_content(&row.content_type, value)?;
                let content_bytes = content_bytes(&chunks_of(&row.content_type, value)?);
                let received = link.received.get_or_insert_default();
                received.file_bytes = received.file_bytes.saturating_add(content_bytes);
            }
            let expires = row.expires.map(|expires| offset.to_local(expires));
            let content_type = row.content_type.clone();
            let value =
                row.value.clone().map(|bytes| Value { version: 0, expires, content_type, bytes });
            let layer = layers.get(&row.collection_id).ok_or_else(malformed)?;
            values.entry(*layer).or_default().insert(row.key.clone(), value);
        }
        let rows = page_size(page.page_bytes).rows * COPY_READS_PER_ROW;
        let mut left = ScanBudget { rows, bytes: SCAN_PAGE_READ_BYTES_MAX / 2 };
        let copies =
            page.ranges.iter().flat_map(|sent| &sent.range).filter(|it| it.kind() == Kind::Copy);
        for range in copies {
            if !link.wanted.iter().any(|wanted| wanted.begins_with(range)) {
                continue;
            }
            let id = *layers.get(&range.collection_id).ok_or_else(malformed)?;
            let (staged, values) =
                (self.staged_view(id, BEFORE_EXPIRY)?, values.entry(id).or_default());
            let RangeRead { rest, work, .. } = match left.rows > 0 && left.bytes > 0 {
                true => range.read(&self.transaction, &staged, left, |record| {
                    values.entry(record.key).or_insert(None);
                })?,
                false => RangeRead { rest: Some(range.start.clone()), ..RangeRead::default() },
            };
            left = left.minus(work);
            self.work_bytes.update(|bytes| bytes + work.bytes as usize);
            advance(&mut link.wanted, range);
            if let Some(start) = rest {
                let kind = Kind::Compare.into();
                want(&mut link.wanted, WantedRange { kind, start, ..range.clone() });
            }
        }
        let work_bytes_max = (self.work_bytes.get() + BATCH_READ_BYTES_MAX) as u64;
        for (id, values) in values {
            let mut layer = self.layer(id)?;
            let written = self.write_values(id, &mut layer, &values, work_bytes_max)?;
            self.transaction.put(&Key::Layer(id), &layer);
            let received = link.received.get_or_insert_default();
            received.records += written.rows as u64;
            received.bytes += written.bytes;
        }
        Ok(())
    }

    fn staged_view(&self, id: LayerId, time: CommitTime) -> Result<ReadView, StateError> {
        Ok(ReadView::of_layer(id, &self.layer(id)?, self.index(), time))
    }

    /// Wants a copy of each range whose sum differs.
    fn compare_sums(
        &self,
        link: &mut Link,
        layers: &Layers,
        page: &Page,
        time: CommitTime,
    ) -> Result<(), RequestError> {
        let rows = page_size(page.page_bytes).rows * SUM_READS_PER_ROW;
        let mut left = ScanBudget { rows, bytes: SCAN_PAGE_READ_BYTES_MAX };
        for sent in &page.ranges {
            let Some(range) = sent.range.as_ref().filter(|it| it.kind() != Kind::Copy) else {
                continue;
            };
            let is_proof = range.kind() >= Kind::Prove;
            if left.rows == 0
                || left.bytes == 0
                || (is_proof && link.wants_before(Kind::Prove))
                || !link.wanted.iter().any(|wanted| wanted.begins_with(range))
            {
                continue;
            }
            let id = *layers.get(&range.collection_id).ok_or_else(malformed)?;
            let (offset, mut sum) = (link.offset.unwrap_or_default(), RangeSum::default());
            let staged = self.staged_view(id, time)?;
            let RangeRead { rest, work: read, size } =
                range.read(&self.transaction, &staged, left, |it| sum.add(&it, offset))?;
            left = left.minus(read);
            self.work_bytes.update(|bytes| bytes + read.bytes as usize);
            advance(&mut link.wanted, range);
            if rest.is_some() || sum.finish() != sent.sum {
                let received = link.received.get_or_insert_default();
                received.repaired_ranges += u64::from(is_proof && rest.is_none());
                let is_large =
                    size.rows > 2 * REFINED_SIZE.rows || size.bytes > 2 * REFINED_SIZE.bytes;
                let kind = if is_large && rest.is_none() && range.kind() != Kind::Refine {
                    Kind::Refine
                } else {
                    Kind::Copy
                };
                want(&mut link.wanted, WantedRange { kind: kind.into(), ..range.clone() });
            }
            let is_complete =
                range.kind() == Kind::Verify || link.lineage.len() == 1 && !link.is_current;
            if is_complete && link.wanted.iter().all(|range| range.kind() <= Kind::Refine) {
                link.verified_ms = self.time().assumed_ms;
            }
        }
        Ok(())
    }

    /// During a failback: wants the next keys and ranges that this cluster wrote after the promotion.
    fn want_own_changes(&mut self, scope: &Scope, link: &mut Link) -> Result<(), RequestError> {
        let is_due = link.wanted.iter().all(|range| range.kind() >= Kind::Prove);
        let Some(cursor) = link.tail.take_if(|_| is_due) else { return Ok(()) };
        let page = match feed(&self.transaction, scope, &cursor, true, TAIL_SIZE) {
            Ok(page) => page,
            Err(RequestError::Refused(_)) => {
                link.want_all(Kind::Compare);
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let mut source_ids = BTreeMap::new();
        for member in link.members.iter().filter(|member| member.source_id() > 0) {
            source_ids.insert(self.layer(member.layer)?.collection_id, member.source_id());
        }
        for event in page.events {
            let Some(id) = source_ids.get(&event.collection_id) else { continue };
            let (kind, end) = match event.kind {
                Event::Put | Event::Delete => (Kind::Copy, [&event.key[..], &[0]].concat().into()),
                Event::DeleteRange | Event::Truncate => (Kind::Copy, event.end),
                Event::Create | Event::Enter | Event::Rename => (Kind::Compare, event.end),
                Event::Configure | Event::Drop | Event::Unspecified => continue,
            };
            want(
                &mut link.wanted,
                WantedRange { start: event.key, end, ..WantedRange::whole(kind, *id) },
            );
        }
        link.tail = (!page.caught_up).then_some(page.cursor);
        if let Some(slot) = link.slot_of_source(scope).filter(|_| page.caught_up) {
            self.remove_slot(slot);
        }
        Ok(())
    }

    /// Makes the staged rows, names and settings of all members visible. `time` is the source's.
    fn publish(
        &mut self,
        scope: &Scope,
        link: &mut Link,
        time: CommitTime,
    ) -> Result<(), RequestError> {
        let mut renamed = Vec::new();
        for member in link.members.iter().filter(|member| !member.is_hidden) {
            let id = self.layer(member.layer)?.collection_id;
            let name = catalog::current_name(&self.transaction, id)?;
            let name = name.ok_or_else(|| StateError::corrupt("a member of a link has no name"))?;
            if member.source_id() == 0 {
                self.require_droppable(scope, link, &name)?;
                self.release_member(member)?;
                self.drop_one(&name, self.collection(&name)?)?;
            } else if name != name_of(scope, member)? {
                renamed.push((name_of(scope, member)?, self.collection(&name)?));
                self.move_link(&name, None)?;
                self.transaction.delete(&Key::Collection(name));
            }
        }
        link.members.retain(|member| member.source_id() > 0);
        for (name, entry) in &renamed {
            self.put_name(name, entry)?;
        }
        let (is_mirror, reason) = (link.role() == Role::Mirror, link.freeze_reason());
        for member in &mut link.members {
            let (id, mut layer) = (member.layer, self.layer(member.layer)?);
            let change =
                member.source.as_ref().and_then(|it| it.settings.clone()).unwrap_or_default();
            let change = SettingsChange { history_ms: None, ..change };
            let settings = updated_settings(layer.settings.clone(), &change);
            let is_configured = std::mem::replace(&mut layer.settings, settings) != layer.settings;
            let has_staged = layer.frozen.is_some_and(|frozen| frozen.published_counts.is_some());
            if has_staged {
                link.changed_index = link.contact_index;
            }
            let may_expire = layer.stored.has_expiry || !layer.below.is_empty();
            if !is_mirror {
                self.thaw(id, &mut layer);
            } else if has_staged || may_expire || member.is_hidden || is_configured {
                let time = self.not_before_cut(&layer, time);
                self.cut(id, &mut layer, reason, time);
            } else {
                continue;
            }
            if std::mem::take(&mut member.is_hidden) {
                self.require_capacity(1)?;
                layer.changes.trimmed_to = self.index();
                self.put_collection(&name_of(scope, member)?, id, &layer, None)?;
                continue;
            }
            self.put_layer(id, &layer)?;
            if is_configured && renamed.iter().all(|(_, entry)| entry.layer != id) {
                let place = catalog::placement(&self.transaction, layer.collection_id)?;
                self.put_event(layer.collection_id, place)?;
            }
        }
        Ok(())
    }

    /// The clock of a new source may be behind. Records that have expired here must not return, because
    /// garbage collection may delete them at any time.
    fn not_before_cut(&self, layer: &Layer, time: CommitTime) -> CommitTime {
        let (cut, now) = (layer.frozen.map_or(time, |frozen| frozen.cut.time), self.time());
        CommitTime {
            monotonic_ms: time.monotonic_ms.max(cut.monotonic_ms.min(now.monotonic_ms)),
            assumed_ms: time.assumed_ms.max(cut.assumed_ms.min(now.assumed_ms)),
            ..time
        }
    }

    /// Tagged copies serve as backups, so a fetch or push does not drop them unasked. A mirror does,
    /// because it must not stop.
    fn require_droppable(
        &self,
        scope: &Scope,
        link: &Link,
        name: &CollectionName,
    ) -> Result<(), RequestError> {
        let is_permitted = link.options.as_ref().is_some_and(|it| it.mirror || it.overwrite > 0);
        if is_permitted || list_tags(&self.transaction, name)?.is_empty() {
            return Ok(());
        }
        let message = format!("the source no longer has {}, but {name} has tags", name.name);
        let id = catalog::scope_id(&self.transaction, scope)?;
        let hint =
            format!("clone what you need into another namespace, then pass --overwrite {id}");
        Err(Failure::new(Code::HasDependants, message).hint(hint).into())
    }

    fn note_published(&self, link: &mut Link, page: &Page, age_ms: u64) {
        let at_ms = self.time().assumed_ms;
        link.published = Some(Published {
            index: self.index(),
            at_ms,
            age_ms,
            source_index: page.index,
            source_unix_ms: page.unix_ms,
            source_ms: page.source_ms,
        });
        link.is_current = true;
        let is_due =
            link.verified_ms == 0 || at_ms.saturating_sub(link.verified_ms) > LINK_VERIFY_MS;
        match link.role() {
            Role::Fetching => link.set_role(Role::Copy),
            _ if is_due && link.wanted.is_empty() => link.want_all(Kind::Verify),
            _ => {}
        }
    }
}

fn name_of(scope: &Scope, member: &Member) -> Result<CollectionName, Failure> {
    let name = member.source.as_ref().map_or("", |source| &source.name);
    Ok(scope.with_name(Name::parse("collection", name)?))
}
