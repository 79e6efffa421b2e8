//! Merges a clone into its source, updates a clone from its source, restores an earlier revision,
//! and reverts an entry of the log.
//!
//! All of them write the difference between two contents into the *target*. Every replica computes
//! that difference itself, so the Raft log contains no records. The sides are named as in git:
//!
//! | | *ours*, the target | *theirs* | *base* |
//! |---|---|---|---|
//! | merge | the source | the clone | their last common content: see `compare/branch.rs` |
//! | update | the clone | the source | the same |
//! | restore | the scope | the scope at the earlier revision, or its copy from a backup | none |
//! | revert | the scope | the scope before an entry of its commit history | the scope after that entry |
//!
//! A merge has one *part* for each collection, and an *addition* for each collection that only their
//! namespace has. Theirs and the base are retained until it ends.
//!
//! | file | does |
//! |---|---|
//! | this one | checks a command, and writes a small difference in the entry of that command |
//! | `conflicts.rs` | decides about the keys that clients write meanwhile |
//! | `steps.rs` | stages a larger difference in many entries, concurrently with the writers of the target |
//! | `load.rs` | a variant in which a client sends the records to stage |
//! | `kept_keys.rs`, `replace.rs` | what a load contains without changing it, and what it removes |
//! | `cancel.rs` | aborts any of them |
//! | `publish.rs` | the last entry of each: it makes all parts visible, and logs them |
//! | `rearrange.rs` | drops, renames and restores collections in that entry |
//! | `undo.rs` | begins a restore or a revert |

pub(crate) mod cancel;
mod conflicts;
mod kept_keys;
pub(crate) mod load;
pub mod messages;
pub(crate) mod publish;
pub(crate) mod rearrange;
mod replace;
pub(crate) mod steps;
pub(crate) mod undo;

use bytes::Bytes;
use prost::Message;
use ratoon_api::limits::MIB;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::LayerAt;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_model::types::{
    Capability, Code, CollectionName, Failure, Index, KeyBounds, LayerId, MergeOptions, Name,
    OnConflict, Permission, RegisteredClient, Revision, RunningTime, Scope,
};
use ratoon_store::collections::estimate::{self, ROW_COST_BYTES};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::history::{log, retention};
use ratoon_store::key::RetainedBy;
use ratoon_store::read::lookup::Value;
use ratoon_store::read::members::{Member, members};
use ratoon_store::read::merge_iterator::ScanBudget;
use ratoon_store::read::read_view::{ReadView, require_applied};
use ratoon_store::sizes::with_overhead;
use ratoon_store::stored::{Commit, Layer};
use ratoon_store::transaction::hooks::{self, Proposal};
use ratoon_store::transaction::{FULL_OVERDRAFT, Transaction};
use ratoon_store::visibility::require_idle;
use ratoon_store::write::{self, Values, shown_key};
use ratoon_store::{gaps, namesakes};

use self::messages::merge::Phase;
use self::messages::{Merge, MergeAddition, MergePart};
use self::publish::publish_merge;
use self::rearrange::{plan_branch, require_same_names};
use self::steps::begin_attempt;
use super::compare::branch::{Branch, Direction, Pair, is_changed_since, source_of};
use super::compare::diff::{Choice, Comparison, Difference, Resolver};
use super::tables::MERGE_OUTCOMES;
use crate::tables::MERGES;

/// The stored state of the running merges and restores of one client, with their rules.
const MERGES_OF_CLIENT_BYTES_MAX: usize = 2 * MIB;

/// The status of a merge, restore or load that has taken several entries. Its request has named `namespace`.
pub fn describe_merge(
    view: &dyn View,
    namespace: &Name,
    began_index: Index,
) -> Result<v1::MergeResponse, RequestError> {
    require_applied(view, began_index)?;
    for table in [MERGES, MERGE_OUTCOMES] {
        let merge = table.get(view, &began_index)?;
        if let Some(merge) = merge.filter(|merge| merge.namespace == namespace.as_str()) {
            return Ok(merge.status.unwrap_or_default());
        }
    }
    Err(unknown_merge(namespace, began_index))
}

/// Like `describe_merge`, if the client may read the target: a failure can name its keys.
pub fn describe_merge_for(
    view: &dyn View,
    client: &RegisteredClient,
    namespace: &Name,
    began_index: Index,
) -> Result<v1::MergeResponse, RequestError> {
    client.require(namespace, Permission::Read)?;
    let status = describe_merge(view, namespace, began_index)?;
    let target = status.target.parse::<Scope>()?.namespace;
    client.require_indirect(&target, Permission::Read, "the target of the merge")?;
    if !namesakes::reaches(view, Some(client), &target, began_index)? {
        return Err(unknown_merge(namespace, began_index));
    }
    Ok(status)
}

fn unknown_merge(namespace: &Name, began_index: Index) -> RequestError {
    let message = format!("no merge of the last day began in {namespace} at index {began_index}");
    Failure::new(Code::InvalidArgument, message).into()
}

/// The first merge from an index on that the leader must advance. A load that receives runs is advanced by
/// its client.
pub fn first_to_advance(view: &dyn View, from: Index) -> Result<Option<Index>, StateError> {
    for row in MERGES.scan().starting_at(&from).rows(view) {
        let (began_index, row) = row?;
        if row.phase() != Phase::Receiving {
            return Ok(Some(began_index));
        }
    }
    Ok(None)
}

/// The first running merge after an index. Use it in loops that write, and that must not hold all
/// merges in memory.
fn merge_after(view: &dyn View, index: Index) -> Result<Option<(Index, Merge)>, StateError> {
    let later = MERGES.scan().starting_at(&(index + 1));
    let Some((began_index, row)) = later.first(view)? else { return Ok(None) };
    Ok(Some((began_index, row)))
}

impl Merge {
    fn is_of(&self, client: &str) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.client == client)
    }

    fn status_mut(&mut self) -> &mut v1::MergeResponse {
        self.status.get_or_insert_default()
    }

    /// Adds resolved conflicts to the status.
    fn count(&mut self, choices: impl IntoIterator<Item = Choice>) {
        let status = self.status_mut();
        for Choice { side, resolution } in choices {
            status.kept_conflicts += u64::from(side == OnConflict::Ours);
            if let Some(used) = resolution
                && let Err(position) = status.used_resolutions.binary_search(&used)
            {
                status.used_resolutions.insert(position, used);
            }
        }
    }

    fn began_index(&self) -> Index {
        self.status.as_ref().map_or(0, |status| status.began_index)
    }

    fn kind(&self) -> Kind {
        self.entry.as_ref().map_or(Kind::Unspecified, v1::LogEntry::kind)
    }

    fn is_load(&self) -> bool {
        self.kind() == Kind::Import
    }

    /// The bytes by which the merge may exceed a quota.
    fn overdraft_bytes(&self) -> u64 {
        if self.may_overdraw { FULL_OVERDRAFT } else { 0 }
    }

    fn budget(&self) -> ScanBudget {
        ScanBudget::of_step(self.step_rows)
    }

    /// Enlarges the steps of a merge whose own row is large. Every step stores that row again,
    /// which must not cost more than the rows that the step compares.
    fn enlarge_steps(&mut self) {
        let rows_min = self.encoded_len() / ROW_COST_BYTES;
        if self.budget().rows < rows_min {
            self.step_rows = rows_min as u32;
        }
    }

    fn bounds_from(&self, key: &Bytes) -> KeyBounds {
        KeyBounds { start: key.max(&self.start_key).clone(), end: self.end_key.clone() }
    }
}

impl MergePart {
    fn new(
        target: &CollectionName,
        layer: LayerId,
        from: &CollectionName,
        theirs: &ReadView,
    ) -> MergePart {
        let target = Some(target.into());
        let from = Some(from.into());
        MergePart {
            target_layer: layer.0,
            target,
            from,
            theirs: Some(theirs.top()),
            ..MergePart::default()
        }
    }

    fn target_layer(&self) -> LayerId {
        LayerId(self.target_layer)
    }

    fn shown(&self, key: &[u8]) -> String {
        let v1::CollectionName { namespace, name } = self.target.clone().unwrap_or_default();
        format!("{} of {namespace}/{name}", shown_key(key))
    }

    /// The value that a difference writes. Fails for a conflict, and if the target cannot take it.
    fn accept(
        &self,
        target: &Layer,
        difference: Difference,
    ) -> Result<(Bytes, Option<Value>), Failure> {
        let Difference { key, theirs, is_conflict, .. } = difference;
        if is_conflict {
            let is_revert = self.from == self.target;
            let place = if is_revert { "again later" } else { "in the clone and in its source" };
            let message = format!("{} was changed {place}", self.shown(&key));
            return Err(Failure::new(Code::MergeConflict, message).hint(""));
        }
        self.require_size(target, &key, theirs.as_ref().map_or(0, |value| value.bytes.len()))?;
        Ok((key, theirs))
    }

    fn require_size(&self, target: &Layer, key: &[u8], value_bytes: usize) -> Result<(), Failure> {
        let limit = target.settings.value_bytes_max;
        if value_bytes as u64 > limit {
            let message = format!(
                "{} has a value over the collection's limit of {limit} bytes",
                self.shown(key)
            );
            let hint = "`ratoon collection set --value-bytes-max` raises the limit";
            return Err(Failure::new(Code::ValueTooLarge, message).hint(hint));
        }
        Ok(())
    }
}

fn target_has_changed(target: impl std::fmt::Display) -> Failure {
    Failure::new(
        Code::ConditionFailed,
        format!("{target} was written after the revision of the condition"),
    )
    .hint("`ratoon diff` shows what a merge would change now")
}

/// Merges or updates a clone. `step_rows` limits the rows that one entry compares.
pub fn merge(
    tx: &mut Transaction<'_>,
    clone: &Scope,
    options: MergeOptions,
    step_rows: u32,
) -> Result<v1::MergeResponse, RequestError> {
    let direction = Direction::of(options.update, &options.revision)?;
    let source = source_of(tx, clone)?;
    if let Some(client) = &tx.client {
        let permission =
            if direction == Direction::Update { Permission::Read } else { Permission::Own };
        client.require_indirect(
            &source.namespace,
            permission,
            format_args!("the source of {clone}"),
        )?;
    }

    let [target, from] = direction.sides(clone, &source);
    let unchanged_since = check_conditions(tx, target, &options)?;
    let from_index = retention::revision_index(tx, from, &options.revision)?;

    let kind = match direction {
        Direction::Update => Kind::Update,
        Direction::Merge => Kind::Merge,
    };
    let mut merge = Merge {
        rules: Some(options.rules),
        unchanged_since,
        step_rows,
        ..new_merge(
            tx,
            &clone.namespace,
            target,
            from_index,
            log::log_entry(tx, kind, options.note),
        )
    };

    let Branch { pairs, additions } = plan_branch(tx, &mut merge, clone, direction, from_index)?;
    for pair in &pairs {
        merge.parts.push(new_part(tx, pair, direction, from_index)?);
    }

    let mut added_bytes = 0_u64;
    let mut budget = ScanBudget::of_step(0);
    for member in &additions {
        let theirs = content_at(tx, member, from_index)?;
        retain_side(tx, &theirs)?;
        // The additions of an update are clones, which store nothing.
        if direction == Direction::Merge {
            let counts = tx.layer(theirs.top().layer())?.published_counts();
            let record_bytes = with_overhead(counts.bytes, counts.records);
            let file_bytes = estimate::estimate_file_bytes(tx, &theirs, Bytes::new(), &mut budget)?;
            added_bytes = added_bytes.saturating_add(record_bytes).saturating_add(file_bytes);
        }
        merge
            .additions
            .push(MergeAddition { from: Some((&member.name).into()), theirs: Some(theirs.top()) });
    }

    if added_bytes > 0 {
        hooks::check(tx, Proposal::Grow { namespace: &target.namespace, bytes: added_bytes })?;
    }

    begin_merge(tx, merge)
}

fn new_merge(
    tx: &Transaction<'_>,
    namespace: &Name,
    target: &Scope,
    from_index: Index,
    entry: v1::LogEntry,
) -> Merge {
    let began_index = tx.index();
    let target = target.to_string();
    let status = v1::MergeResponse { began_index, target, from_index, ..Default::default() };
    Merge {
        namespace: namespace.to_string(),
        status: Some(status),
        entry: Some(entry),
        ..Merge::default()
    }
}

/// Checks the preconditions of a merge. Returns the index of `if_unchanged_since`, if that
/// option is set.
fn check_conditions(
    tx: &Transaction<'_>,
    target: &Scope,
    options: &MergeOptions,
) -> Result<Option<Index>, RequestError> {
    if let Some(expected) = options.target.as_ref().filter(|expected| *expected != target) {
        let message = format!("the target is {target}, not {expected}");
        let hint = "a clone is merged into what it was cloned from";
        return Err(Failure::new(Code::ConditionFailed, message).hint(hint).into());
    }
    let Some(revision) = &options.if_unchanged_since else { return Ok(None) };
    let index = past_index(tx, retention::revision_index(tx, target, revision)?)?;
    require_unchanged(tx, target, index).map(|()| Some(index))
}

fn require_unchanged(
    tx: &Transaction<'_>,
    target: &Scope,
    since: Index,
) -> Result<(), RequestError> {
    require_same_names(tx, target, since)?;
    for (member, _) in members(tx, target, Index::MAX)? {
        if is_changed_since(tx, member.id, since)? {
            return Err(target_has_changed(member.name).into());
        }
    }
    Ok(())
}

/// Fails unless the index is this entry, or an earlier one of this cluster.
fn past_index(tx: &Transaction<'_>, index: Index) -> Result<Index, RequestError> {
    if index > tx.index() {
        return Err(
            Failure::new(Code::InvalidArgument, format!("index {index} is in the future")).into()
        );
    }
    gaps::require_kept(tx, index).map(|()| index)
}

/// The content of a collection at an index. A review can take longer than the history reaches
/// back. So if the index is below the GC horizon, and the collection was not written since,
/// this returns its current content.
fn content_at(
    tx: &Transaction<'_>,
    member: &Member,
    index: Index,
) -> Result<ReadView, RequestError> {
    if past_index(tx, index)? == tx.index() {
        return Ok(retention::current_read_view(tx, member.id)?);
    }
    match retention::own_revision(tx, &member.name, &Revision::Index(index)) {
        Err(RequestError::Refused(Failure { code: Code::BelowGcHorizon, .. }))
            if !is_changed_since(tx, member.id, index)? =>
        {
            Ok(retention::current_read_view(tx, member.id)?)
        }
        found => found.map(|(_, read_view)| read_view),
    }
}

fn new_part(
    tx: &mut Transaction<'_>,
    pair: &Pair,
    direction: Direction,
    from_index: Index,
) -> Result<MergePart, RequestError> {
    let [target, from] = direction.sides(&pair.clone, &pair.source);
    let layer = writable_layer(tx, &target.name)?;
    refuse_opposite_merge(tx, from, target)?;
    let theirs = content_at(tx, from, from_index)?;
    let clone_index = if direction == Direction::Merge { theirs.index } else { tx.index() };
    let base = pair.base(tx, clone_index)?;
    for side in [&theirs].into_iter().chain(&base) {
        retain_side(tx, side)?;
    }
    let base = base.as_ref().map(ReadView::top);
    Ok(MergePart { base, ..MergePart::new(&target.name, layer, &from.name, &theirs) })
}

fn writable_layer(tx: &Transaction<'_>, name: &CollectionName) -> Result<LayerId, RequestError> {
    let id = tx.collection(name)?.layer;
    let layer = tx.layer(id)?;
    require_idle(name, &layer)?;
    write::require_writable(tx, name, &layer)?;
    Ok(id)
}

/// Fails if a merge in the opposite direction is running between the two collections. A
/// concurrent merge and update of one pair would leave the pair with two bases.
fn refuse_opposite_merge(
    tx: &Transaction<'_>,
    from: &Member,
    target: &Member,
) -> Result<(), RequestError> {
    let layer_id = tx.collection(&from.name)?.layer;
    let layer = tx.layer(layer_id)?;
    if layer.staging.is_none() {
        return Ok(());
    }
    for row in MERGES.scan().rows(tx) {
        let (_, row) = row?;
        tx.count_metadata((ROW_COST_BYTES + row.encoded_len()) as u64);
        let parts = row.parts;
        if let Some(part) = parts.iter().find(|part| part.target_layer() == layer_id)
            && let Some(theirs) = part.theirs
            && tx.layer(theirs.layer())?.collection_id == target.id
        {
            require_idle(&from.name, &layer)?;
        }
    }
    Ok(())
}

fn retain_side(tx: &mut Transaction<'_>, side: &ReadView) -> Result<(), StateError> {
    let top = side.top();
    let at = Commit { index: top.index, time: side.time };
    retention::retain_readable(tx, top.layer(), at, RetainedBy::Merge(tx.index()))
}

/// Writes the whole difference if it fits this entry. Otherwise the staging begins.
fn begin_merge(
    tx: &mut Transaction<'_>,
    mut merge: Merge,
) -> Result<v1::MergeResponse, RequestError> {
    tx.allow_overdraft(merge.overdraft_bytes());

    let mut budget = merge.budget();
    let mut all = Vec::new();
    let mut choices = Vec::new();
    let mut is_complete = true;
    for part in &merge.parts {
        let (values, next_key) =
            compare_page(tx, &merge, part, &Bytes::new(), &mut budget, &mut choices)?;
        all.push(values);
        is_complete = next_key.is_none() && (all.len() == merge.parts.len() || !budget.is_spent());
        if !is_complete {
            break;
        }
    }

    if is_complete {
        merge.count(choices);
        publish_merge(tx, &mut merge, all)?;
        return Ok(v1::MergeResponse { index: tx.index(), ..merge.status_mut().clone() });
    }

    let first = all
        .iter()
        .flatten()
        .filter_map(|(key, value)| Some(key.len() + value.as_ref()?.bytes.len()));
    if let bytes @ 1.. = first.sum::<usize>() {
        let target: Scope = merge.status_mut().target.parse()?;
        hooks::check(tx, Proposal::Grow { namespace: &target.namespace, bytes: bytes as u64 })?;
    }

    merge.kept_collections = merge.status_mut().kept_conflicts;
    begin_attempt(tx, &mut merge, false)?;
    require_merge_capacity(tx, &merge)?;
    merge.enlarge_steps();
    MERGES.put(tx, &tx.index(), &merge);
    tx.starts_work = true;
    Ok(merge.status_mut().clone())
}

fn require_merge_capacity(tx: &Transaction<'_>, new: &Merge) -> Result<(), RequestError> {
    let mut own_bytes = ROW_COST_BYTES + new.encoded_len();
    for row in MERGES.scan().rows(tx) {
        let (_, row) = row?;
        let bytes = ROW_COST_BYTES + row.encoded_len();
        tx.count_metadata(bytes as u64);
        if row.is_of(tx.client_name()) {
            own_bytes += bytes;
        }
    }
    if own_bytes > MERGES_OF_CLIENT_BYTES_MAX {
        let message = format!(
            "the running merges of the client would exceed {MERGES_OF_CLIENT_BYTES_MAX} bytes"
        );
        let hint = "wait until one has ended, or resolve fewer keys individually";
        return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
    }
    Ok(())
}

/// The sides of a part, with the target as it is now.
fn comparison(
    tx: &Transaction<'_>,
    merge: &Merge,
    part: &MergePart,
    target: &Layer,
) -> Result<Comparison, StateError> {
    // All sides are read at the same time, so that a record expires on all of them alike.
    let time = tx.time();
    let side = |at: LayerAt| {
        ReadView::of_earlier(
            tx,
            at.layer(),
            &tx.layer(at.layer())?,
            Commit { index: at.index, time },
        )
    };
    let base = match part.base {
        Some(base) => Some(side(base)?),
        None if merge.kind() == Kind::Restore => None,
        None => Some(ReadView { index: 0, time, layers: Vec::new(), hiding: None }),
    };
    let ours = ReadView::of_layer(part.target_layer(), target, tx.index(), time);
    let theirs = side(part.theirs.unwrap_or_default())?;
    let mut shown = None;
    if let Some(base) = &base
        && tx.state.has(Capability::ExpiryByTimeOfDay)
    {
        let show = |side: &ReadView| side.clone().shown_after(tx, RunningTime::default());
        shown = Some([show(base)?, show(&ours)?, show(&theirs)?]);
    }

    let name = part.target.as_ref().map_or("", |target| &target.name);
    let resolver = merge.rules.as_ref().map(|rules| Resolver::new(rules, name)).unwrap_or_default();
    Ok(Comparison { ours, theirs, base, resolver, shown })
}

/// The values to write from a key on, and the key at which the next page begins. That key is None
/// after the last page. Adds the resolved conflicts to `choices`.
fn compare_page(
    tx: &Transaction<'_>,
    merge: &Merge,
    part: &MergePart,
    from: &Bytes,
    budget: &mut ScanBudget,
    choices: &mut Vec<Choice>,
) -> Result<(Values, Option<Bytes>), RequestError> {
    let target = tx.layer(part.target_layer())?;
    let page = comparison(tx, merge, part, &target)?.page(tx, &merge.bounds_from(from), *budget)?;
    // Even a merge that is refused has read this much.
    tx.work_bytes.add(page.spent.bytes as usize + page.spent.rows * ROW_COST_BYTES);
    *budget = budget.minus(page.spent).minus_bytes(tx.count_metadata(page.range_bytes));
    choices.extend(page.choices);
    let values = page.differences.into_iter().map(|difference| part.accept(&target, difference));
    Ok((values.collect::<Result<_, _>>()?, page.next_key))
}
